//! The stages. Each one starts the processes that it needs, all on one disk, and returns the figures
//! of one table in the manual.

mod ageing;
mod backup;
mod changes;
mod costs;
mod idle;
mod idle_writes;
mod neighbors;
mod puts;
mod replica;
mod storage;
mod watchers;
mod watches;

use std::{collections::BTreeMap, time::Duration};

use anyhow::ensure;
use bench::{
    args::LoadArgs,
    compare::{Comparison, Side},
};
use clap::{Parser, ValueEnum};

use crate::cluster::{Cluster, Launcher};

/// The number of stores in most clusters.
const STORES: usize = 3;

const MIB: f64 = (1 << 20) as f64;

/// Settings that prevent splits by size, so that the whole dataset stays in one region.
const LARGE_REGIONS: [&str; 4] = [
    "coprocessor.region-max-size=64GiB",
    "coprocessor.region-split-size=32GiB",
    "coprocessor.region-max-keys=1000000000",
    "coprocessor.region-split-keys=500000000",
];

/// Measured values, under the names that `cargo xtask figures` reads. An unknown value is `None`.
pub(crate) type Figures = BTreeMap<String, Option<f64>>;

/// A group of figures that are measured together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Stage {
    /// Put latency relative to etcd.
    Puts,
    /// Resource usage and restart time with 10,000 idle regions.
    Idle,
    /// Disk writes of a cluster without clients.
    IdleWrites,
    /// Speed of moving a 1 GiB replica to a new store.
    Replica,
    /// One client's latency while 64 others send maximum-size requests to a store with 1 GiB of
    /// memory.
    Neighbors,
    /// Throughput with TLS relative to plaintext.
    Tls,
    /// Throughput with encryption at rest relative to plaintext.
    Encryption,
    /// Throughput of serializable transactions relative to snapshot isolation.
    Serializable,
    /// Put latency during a 2 GiB backup, and restore throughput.
    Backup,
    /// Latency and idle cost of watches of thousands of regions.
    Watches,
    /// Checkpoint lag and throughput cost of a continuous backup.
    Changes,
    /// Memory and latency of a scheduler with 10,000 HTTP watchers.
    Watchers,
    /// Write amplification and disk usage while one store loads, overwrites and deletes 3 GB.
    Storage,
    /// CPU time per operation after a history of overwrites, rollbacks, deletions and expiry,
    /// relative to fresh data.
    Ageing,
}

/// The options that all stages share.
#[derive(Debug)]
pub(crate) struct Setup {
    pub(crate) launcher: Launcher,
    /// The number of rounds in a comparison.
    pub(crate) rounds: u32,
    /// The duration of one measurement.
    pub(crate) seconds: Duration,
    /// The divisor of region counts and data sizes.
    pub(crate) scale_down: u64,
}

impl Stage {
    pub(crate) async fn run(self, setup: &Setup) -> anyhow::Result<Figures> {
        match self {
            Stage::Puts => puts::run(setup).await,
            Stage::Idle => idle::run(setup).await,
            Stage::IdleWrites => idle_writes::run(setup).await,
            Stage::Replica => replica::run(setup).await,
            Stage::Neighbors => neighbors::run(setup).await,
            Stage::Tls => costs::tls(setup).await,
            Stage::Encryption => costs::encryption(setup).await,
            Stage::Serializable => costs::serializable(setup).await,
            Stage::Backup => backup::run(setup).await,
            Stage::Watches => watches::run(setup).await,
            Stage::Changes => changes::run(setup).await,
            Stage::Watchers => watchers::run(setup).await,
            Stage::Storage => storage::run(setup).await,
            Stage::Ageing => ageing::run(setup).await,
        }
    }
}

impl Setup {
    async fn cluster(&self, stores: usize, settings: &[&str]) -> anyhow::Result<Cluster> {
        self.launcher.start(stores, settings).await
    }

    /// Parses options of `tinykv bench`, and applies this run's duration.
    fn load(&self, options: &str) -> LoadArgs {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            load: LoadArgs,
        }

        let words = std::iter::once("bench").chain(options.split_ascii_whitespace());
        let line = Line::try_parse_from(words).expect("a stage's options should be valid");
        LoadArgs { seconds: self.seconds, ..line.load }
    }

    /// Compares two sides in alternating rounds. Fails if any request fails.
    async fn compare(
        &self,
        ours: &Side,
        theirs: &Side,
        load: &LoadArgs,
    ) -> anyhow::Result<Comparison> {
        checked(bench::compare::compare(ours, theirs, load, self.rounds).await?)
    }
}

/// Logs the rounds of a comparison. Fails if any request has failed, which would distort the ratios.
fn checked(comparison: Comparison) -> anyhow::Result<Comparison> {
    eprintln!("{comparison}");
    ensure!(comparison.errors == 0, "{} requests failed", comparison.errors);
    Ok(comparison)
}

fn figures<const N: usize>(values: [(&str, Option<f64>); N]) -> Figures {
    values.map(|(name, value)| (name.to_owned(), value)).into()
}

/// Returns a throughput in units of 10^6 bytes per second.
fn mb_per_s(bytes: u64, took: Duration) -> f64 {
    bytes as f64 / 1e6 / took.as_secs_f64()
}
