//! Measures what a history of overwrites, rollbacks, deletions and expiry adds to a store's CPU time
//! per operation.
//!
//! Two stores hold the same live keys, and only one has had the history. The workloads alternate
//! between them. Each round has a new fresh store, because the workloads age it too. Both stores
//! receive a trickle of other writes, because an idle store would compact its history away. GC has
//! its default life time, so it removes nothing.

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

/// A window lasts this fraction of `--seconds`, because a round has over 50 windows.
const WINDOWS_PER_MEASUREMENT: u32 = 12;

/// The kernel reports CPU time in steps of 10 ms.
const WINDOW_MIN: Duration = Duration::from_millis(200);

/// The operations of each client before a window. They pay for the deletions since the last read.
const WARMUP_OPERATIONS: usize = 3;

/// The trickle of other writes is several times what keeps a write buffer from being flushed early.
const TRICKLE_BYTES: usize = 4 << 10;
const TRICKLE_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn run(setup: &Setup) -> anyhow::Result<Figures> {
    let mut figures = Figures::new();
    for (mode, column) in [(KeyMode::Raw, "raw"), (KeyMode::Txn, "txn")] {
        for ((name, _), [fresh, aged]) in WORKLOADS.iter().zip(compare(setup, mode).await?) {
            let fresh_us = fresh.us_per_operation();
            let aged_us = aged.us_per_operation();
            eprintln!("{name}.{column}: {fresh_us:.0} µs fresh, {aged_us:.0} µs aged");
            ensure!(fresh_us > 0.0 && aged_us > 0.0, "{name}.{column} took no measurable CPU time");
            figures.insert(format!("{name}.{column}"), Some(aged_us / fresh_us));
        }
    }
    Ok(figures)
}

/// Returns the fresh and the aged cost of each workload, over all rounds.
async fn compare(setup: &Setup, mode: KeyMode) -> anyhow::Result<Vec<[Cost; 2]>> {
    let sizes = Sizes::scaled_down(setup.scale_down);
    let window = WINDOW_MIN.max(setup.seconds / WINDOWS_PER_MEASUREMENT);
    let mut costs = vec![[Cost::default(); 2]; WORKLOADS.len()];

    let mut aged = Side::start(setup, mode, sizes).await?;
    let aged_keys = aged.keys.clone();
    let rounds = async {
        try_join_all(aged.workers.iter_mut().map(Worker::age)).await?;
        workloads::wait_for_expiry(&aged.keys).await?;

        for _ in 0..setup.rounds {
            let mut fresh = Side::start(setup, mode, sizes).await?;
            let fresh_keys = fresh.keys.clone();
            let round = async {
                for (&(name, workload), [fresh_cost, aged_cost]) in WORKLOADS.iter().zip(&mut costs)
                {
                    fresh.measure(workload, window, fresh_cost).await.context(name)?;
                    aged.measure(workload, window, aged_cost).await.context(name)?;
                }
                anyhow::Ok(())
            };
            beside_trickle(&fresh_keys, round).await?;

            let regions = fresh.cluster.pd().region_count().await?;
            ensure!(regions == 1, "the fresh store has split into {regions} regions");
        }
        anyhow::Ok(())
    };
    beside_trickle(&aged_keys, rounds).await?;

    // A split is a cost of the history, so it is no error.
    eprintln!("the aged store has {} regions", aged.cluster.pd().region_count().await?);
    Ok(costs)
}

/// Runs `work`, and keeps the store busy with other writes meanwhile.
async fn beside_trickle(
    keys: &Keys,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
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

/// The CPU time that a store has spent on a number of operations.
#[derive(Clone, Copy, Debug, Default)]
struct Cost {
    cpu: Duration,
    operations: u64,
}

impl Cost {
    fn us_per_operation(&self) -> f64 {
        1e6 * self.cpu.as_secs_f64() / self.operations as f64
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

    /// Runs `workload` for `window`, and adds its cost to `cost`.
    async fn measure(
        &mut self,
        workload: Workload,
        window: Duration,
        cost: &mut Cost,
    ) -> anyhow::Result<()> {
        for _ in 0..WARMUP_OPERATIONS {
            try_join_all(self.workers.iter_mut().map(|worker| worker.run(workload))).await?;
        }

        let pids = self.cluster.store_pids();
        let before = process::usage(&pids);
        let end = clock::now() + window;
        let repeat = async |worker: &mut Worker| {
            let mut operations = 0_u64;
            while clock::now() < end {
                worker.run(workload).await?;
                operations += 1;
            }
            anyhow::Ok(operations)
        };
        let operations = try_join_all(self.workers.iter_mut().map(repeat)).await?;

        let usage = ResourceUsage::between(before, process::usage(&pids));
        cost.cpu += usage.context("cannot read the store's CPU time")?.cpu;
        cost.operations += operations.iter().sum::<u64>();
        Ok(())
    }
}
