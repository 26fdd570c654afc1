//! Measures what a history of overwrites, rollbacks, deletions and expiry adds to a store's CPU time
//! per operation.
//!
//! Two stores hold the same live keys, and only one has had the history. The workloads alternate
//! between them. Each round has a new fresh store, because the workloads age it too.
//!
//! The history must still be there when it is measured. Each round therefore adds deleted keys just
//! before the workload that meets them. Both stores also receive a trickle of other writes, because
//! an idle store soon compacts its tombstones. GC has its default life time, so it removes nothing.

mod keys;
mod workloads;

use std::time::Duration;

use anyhow::{Context, ensure};
use bench::{
    clock,
    process::{self, ResourceUsage},
};
use futures_util::future::try_join_all;
use types::KeyMode;

use self::{
    keys::Keys,
    workloads::{CLIENTS, Sizes, WORKLOADS, Worker, Workload},
};
use super::{Figures, Setup};
use crate::cluster::Cluster;

/// A window lasts this fraction of `--seconds`, because a round has over 50 windows in all.
const WINDOWS_PER_MEASUREMENT: u32 = 12;

/// A window is repeated until the store has used this much CPU time, which the kernel reports in
/// steps of 10 ms.
const CPU_MIN: Duration = Duration::from_millis(50);

/// The operations of each client before a window. They pay for the deletions since the last read.
const WARMUP_OPERATIONS: usize = 3;

/// The trickle of other writes is several times what keeps a write buffer from being flushed early.
const TRICKLE_BYTES: usize = 4 << 10;
const TRICKLE_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn run(setup: &Setup) -> anyhow::Result<Figures> {
    let mut figures = Figures::new();
    for (mode, column) in [(KeyMode::Raw, "raw"), (KeyMode::Txn, "txn")] {
        for ((name, _), mut rounds) in WORKLOADS.iter().zip(compare(setup, mode).await?) {
            rounds.sort_by(|a, b| a.ratio().total_cmp(&b.ratio()));
            let median = rounds[rounds.len() / 2];
            let Round { fresh_us, aged_us } = median;
            eprintln!("{name}.{column}: {fresh_us:.0} µs fresh, {aged_us:.0} µs aged");
            figures.insert(format!("{name}.{column}"), Some(median.ratio()));
        }
    }
    Ok(figures)
}

/// Returns the rounds of each workload.
async fn compare(setup: &Setup, mode: KeyMode) -> anyhow::Result<Vec<Vec<Round>>> {
    let sizes = Sizes::scaled_down(setup.scale_down);
    let window = setup.seconds / WINDOWS_PER_MEASUREMENT;
    let mut results = vec![Vec::new(); WORKLOADS.len()];

    let mut aged = Side::start(setup, mode, sizes).await?;
    let aged_keys = aged.keys.clone();
    let rounds = async {
        try_join_all(aged.workers.iter_mut().map(Worker::overwrite_and_roll_back)).await?;
        for _ in 0..setup.rounds {
            try_join_all(aged.workers.iter_mut().map(Worker::add_expiring_keys)).await?;
            let mut fresh = Side::start(setup, mode, sizes).await?;
            let fresh_keys = fresh.keys.clone();
            let round = beside_trickle(&fresh_keys, run_round(&mut fresh, &mut aged, window));
            for (rounds, round) in results.iter_mut().zip(round.await?) {
                rounds.push(round);
            }
        }
        Ok(())
    };
    beside_trickle(&aged_keys, rounds).await?;

    // A split is a cost of the history, so it is no error.
    eprintln!("regions of the aged store: {}", aged.cluster.pd().region_count().await?);
    Ok(results)
}

/// Measures each workload on both stores.
async fn run_round(
    fresh: &mut Side,
    aged: &mut Side,
    window: Duration,
) -> anyhow::Result<Vec<Round>> {
    let mut rounds = Vec::new();
    for (name, workload) in WORKLOADS {
        let fresh_us = fresh.measure(workload, window).await.context(name)?;
        try_join_all(aged.workers.iter_mut().map(|it| it.age_for(workload))).await.context(name)?;
        let aged_us = aged.measure(workload, window).await.context(name)?;
        rounds.push(Round { fresh_us, aged_us });
    }

    let regions = fresh.cluster.pd().region_count().await?;
    ensure!(regions == 1, "the fresh store has split into {regions} regions");
    Ok(rounds)
}

/// Runs `work`, and keeps the store busy with other writes meanwhile.
async fn beside_trickle<T>(
    keys: &Keys,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let trickle = async {
        loop {
            if let Err(error) = keys.put(["trickle".to_owned()], TRICKLE_BYTES, None).await {
                return error;
            }
            tokio::time::sleep(TRICKLE_INTERVAL).await;
        }
    };
    tokio::select! {
        result = work => result,
        error = trickle => Err(error),
    }
}

/// The CPU time of each store per operation of one workload.
#[derive(Clone, Copy, Debug)]
struct Round {
    fresh_us: f64,
    aged_us: f64,
}

impl Round {
    fn ratio(self) -> f64 {
        self.aged_us / self.fresh_us
    }
}

/// A cluster of one store, and its clients.
struct Side {
    keys: Keys,
    workers: Vec<Worker>,
    cluster: Cluster,
}

impl Side {
    /// Starts a cluster, and loads the live keys.
    async fn start(setup: &Setup, mode: KeyMode, sizes: Sizes) -> anyhow::Result<Side> {
        let api = if mode == KeyMode::Raw { "storage.api=v1ttl" } else { "storage.key-mode=txn" };
        let cluster = setup.cluster(1, &[api, "replication.max-replicas=1"]).await?;
        let keys = Keys::open(cluster.client().await?, mode).await?;

        let workers = (0..CLIENTS).map(|number| Worker::new(keys.clone(), number, sizes));
        let mut workers = Vec::from_iter(workers);
        try_join_all(workers.iter_mut().map(Worker::load)).await?;
        Ok(Side { keys, workers, cluster })
    }

    /// Runs `workload` for `window`. Returns the store's CPU microseconds per operation.
    async fn measure(&mut self, workload: Workload, window: Duration) -> anyhow::Result<f64> {
        for _ in 0..WARMUP_OPERATIONS {
            try_join_all(self.workers.iter_mut().map(|worker| worker.run(workload))).await?;
        }

        let pids = self.cluster.store_pids();
        let before = process::usage(&pids);
        let mut operations = 0;
        loop {
            let end = clock::now() + window;
            let runs = self.workers.iter_mut().map(|worker| worker.run_until(workload, end));
            operations += try_join_all(runs).await?.iter().sum::<u64>();

            let usage = ResourceUsage::between(before, process::usage(&pids));
            let cpu = usage.context("cannot read the store's CPU time")?.cpu;
            if cpu >= CPU_MIN && operations > 0 {
                return Ok(1e6 * cpu.as_secs_f64() / operations as f64);
            }
        }
    }
}
