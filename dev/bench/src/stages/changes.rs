//! Measures the checkpoint lag and the throughput cost of a continuous backup.
//!
//! The stage alternates between two clusters, one of which has the backup. One cluster would not do,
//! because its stores keep their logs for minutes after a backup has stopped.

use std::time::Duration;

use anyhow::Context;
use bench::{
    args::LoadArgs,
    compare::{Comparison, Round},
    measure::measure_window,
    report::RunParams,
    workload::Workload,
};
use client::Client;
use tokio::time::{sleep, timeout};
use types::TimeStamp;

use super::{Figures, STORES, Setup, checked, figures};
use crate::cluster::{Cluster, backup_dir};

/// The interval between samples of the backup's checkpoint.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// How long the backup may take to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) async fn run(setup: &Setup) -> anyhow::Result<Figures> {
    let dir = backup_dir()?;
    let settings = ["storage.key-mode=txn"];
    let baseline = setup.cluster(STORES, &settings).await?;
    let mut cluster = setup.cluster(STORES, &settings).await?;
    cluster.spawn(&["backup", &dir.path().display().to_string(), "--follow"])?;
    let mut backup = Backup { client: cluster.client().await?, cluster, lag_max_ms: 0 };

    // By default, a window is longer than the interval between two segments.
    let workload = Workload::TxnWrite;
    let load = setup.load("--clients 64");
    let load = LoadArgs { warmup: setup.seconds, seconds: 4 * setup.seconds, ..load };
    let with_backup = backup.cluster.open(workload, &load).await?;
    let without_backup = baseline.open(workload, &load).await?;
    backup.catch_up().await?;

    let mut rounds = Vec::new();
    for round in 1..=setup.rounds {
        let theirs = measure_window(&without_backup, workload, &load, "no backup").await?;
        let ours = tokio::select! {
            stats = measure_window(&with_backup, workload, &load, "backup") => stats?,
            Err(error) = backup.sample_until(TimeStamp::MAX) => return Err(error),
        };
        // The backup's backlog must not slow down the next baseline.
        backup.catch_up().await?;
        rounds.push(Round::new(round, ours, theirs));
    }

    let params = RunParams::new(workload, &load, &*with_backup);
    let comparison = checked(Comparison::new(params, "no backup", rounds))?;
    Ok(figures([
        ("changes.lag_s", Some(backup.lag_max_ms as f64 / 1e3)),
        ("changes.throughput_ratio", comparison.ratio_median),
    ]))
}

/// A cluster with a continuous backup.
struct Backup {
    cluster: Cluster,
    client: Client,
    lag_max_ms: u64,
}

impl Backup {
    async fn catch_up(&mut self) -> anyhow::Result<()> {
        let now = self.client.timestamp().await?;
        let sampled = timeout(CATCH_UP_TIMEOUT, self.sample_until(now)).await;
        sampled.context("the checkpoint of the continuous backup has not caught up")?
    }

    /// Samples the lag until the checkpoint has reached `target`.
    async fn sample_until(&mut self, target: TimeStamp) -> anyhow::Result<()> {
        loop {
            self.cluster.check_spawned()?;
            if let Some(checkpoint) = self.cluster.pd().backup_checkpoint().await? {
                let now = self.client.timestamp().await?;
                let lag_ms = now.physical_ms().saturating_sub(checkpoint.physical_ms());
                self.lag_max_ms = self.lag_max_ms.max(lag_ms);
                if checkpoint >= target {
                    return Ok(());
                }
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    }
}
