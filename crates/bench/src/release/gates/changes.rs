//! Measures the consumers of the change feed: the latency of a watch, and the lag and the cost of a
//! continuous backup.

use std::{collections::HashMap, time::Duration};

use client::{Client, WatchEvent, WatchOptions};
use tokio::time::{sleep, timeout};
use types::{Bytes, KeyMode, TimeStamp};

use super::{
    args::GatesArgs,
    costs::TmpfsDir,
    gate::{Gate, Threshold},
    stages::{Measured, STORES, summary, throughput_gate},
};
use crate::{
    error::Error,
    generator::{
        args::{LoadArgs, TargetName},
        clock,
        compare::Round,
        interrupt::unless_signalled,
        measure::measure,
        open::open,
        progress::Progress,
        report::WindowStats,
        run::generator,
        target::Target,
        workload::Workload,
    },
    release::{cluster::Cluster, disturbance::stats_unless_interrupted},
};

/// The pause between the commits that the watch observes.
const COMMIT_PAUSE: Duration = Duration::from_millis(5);

/// The interval between samples of the backup's checkpoint.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// How long the watch or the backup may take to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) async fn run(args: &GatesArgs) -> Measured {
    let mut gates = vec![unless_signalled(watch_latency(args)).await?];
    gates.extend(unless_signalled(continuous_backup(args)).await?);
    Ok(gates)
}

async fn start_cluster(args: &GatesArgs) -> Result<(Cluster, Client), Error> {
    let cluster = args.cluster(STORES, &["storage.key-mode=txn"]).await?;
    let client = Client::connect(cluster.endpoints(), client::Options::default()).await?;
    Ok((cluster, client))
}

/// Measures the time from the start of a commit until a watch delivers it.
async fn watch_latency(args: &GatesArgs) -> Result<Gate, Error> {
    let (_cluster, client) = start_cluster(args).await?;
    let commits = (2 * args.seconds).div_duration_f64(COMMIT_PAUSE) as usize + 1;
    let mut options = WatchOptions::prefix("watched/");
    options.key_mode = Some(KeyMode::Txn);
    let mut watch = client.watch(options).await?;

    let write = async {
        let mut sent = Vec::new();
        for n in 0..commits {
            let key = Bytes::from(format!("watched/{n}"));
            let mut txn = client.txn().begin().await?;
            txn.put(key.clone(), "value").await?;
            sent.push((key, clock::now()));
            txn.commit().await?;
            sleep(COMMIT_PAUSE).await;
        }
        Ok::<_, Error>(sent)
    };
    let read = async {
        let mut received = HashMap::new();
        let mut last_put = clock::now();
        while received.len() < commits {
            if let Some(WatchEvent::Put { key, .. }) = watch.next().await? {
                last_put = clock::now();
                received.insert(key, last_put);
            } else if clock::now() > last_put + CATCH_UP_TIMEOUT {
                return Err(Error::Audit("the watch has missed a commit".to_owned()));
            }
        }
        Ok(received)
    };
    let (sent, received) = tokio::try_join!(write, read)?;

    let mut latencies: Vec<Duration> = sent.iter().map(|(key, at)| received[key] - *at).collect();
    latencies.sort_unstable();
    let percentile_ms = |percent: usize| latencies[commits * percent / 100].as_secs_f64() * 1e3;
    let note = format!("p50 {:.0} ms; {commits} commits", percentile_ms(50));
    let what = "commit to watcher: p99 in ms";
    Ok(Gate::new("", what, Threshold::AtMost(200.0), percentile_ms(99)).with_note(note))
}

/// Alternates between two clusters, one of which has a continuous backup. One cluster would not do,
/// because its stores keep their logs for minutes after a backup has stopped.
async fn continuous_backup(args: &GatesArgs) -> Measured {
    let dir = TmpfsDir::create()?;
    let (baseline, _) = start_cluster(args).await?;
    let (mut cluster, client) = start_cluster(args).await?;
    cluster.spawn(&["backup", &dir.0.display().to_string(), "--follow"])?;
    let mut backup = Backup { cluster, client, lag_max_ms: 0 };

    // By default, a window is longer than the interval between two segments.
    let load = args.load("--clients 64");
    let load = LoadArgs { warmup: args.seconds, seconds: 4 * args.seconds, ..load };
    let target = async |cluster: &Cluster| {
        open(TargetName::Tinykv, Workload::TxnWrite, &load, &cluster.endpoints()).await
    };
    let with_backup = target(&backup.cluster).await?;
    let without_backup = target(&baseline).await?;
    backup.catch_up().await?;

    let mut rounds = Vec::new();
    for round in 1..=args.rounds {
        let theirs = measure_writes(&*without_backup, &load).await?;
        let ours = tokio::select! {
            stats = measure_writes(&*with_backup, &load) => stats?,
            Err(error) = backup.sample_until(TimeStamp::MAX) => return Err(error),
        };
        // The backup's backlog must not slow down the next baseline.
        backup.catch_up().await?;
        rounds.push(Round::new(round, ours, theirs));
    }

    let lag = "continuous backup: largest checkpoint lag in seconds";
    let cost = "transactions, continuous backup: throughput relative to baseline";
    Ok(vec![
        Gate::new("", lag, Threshold::AtMost(20.0), backup.lag_max_ms as f64 / 1e3),
        throughput_gate("", cost, Threshold::AtLeast(0.9), &summary(&load, rounds)),
    ])
}

async fn measure_writes(target: &dyn Target, load: &LoadArgs) -> Result<WindowStats, Error> {
    let generator = generator(Workload::TxnWrite, load, target);
    let progress = Progress::new("transactions");
    stats_unless_interrupted(measure(target, generator, &load.plan(load.warmup), &progress).await?)
}

/// A cluster with a continuous backup.
struct Backup {
    cluster: Cluster,
    client: Client,
    lag_max_ms: u64,
}

impl Backup {
    async fn catch_up(&mut self) -> Result<(), Error> {
        let now = self.client.timestamp().await?;
        timeout(CATCH_UP_TIMEOUT, self.sample_until(now)).await.map_err(|_| Error::NotReady {
            program: "the continuous backup",
            seconds: CATCH_UP_TIMEOUT.as_secs(),
            reason: "its checkpoint has not caught up".to_owned(),
        })?
    }

    /// Samples the lag until the checkpoint has reached `target`.
    async fn sample_until(&mut self, target: TimeStamp) -> Result<(), Error> {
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
