//! Command-line options of `bench gates`, and helpers that build clusters and loads from them.

use std::{path::PathBuf, time::Duration};

use clap::{Args, ValueEnum};
use client::CertificateFiles;

use crate::{
    error::Error,
    generator::args::{LoadArgs, parse_seconds},
    release::cluster::Cluster,
};

/// Arguments of `bench gates`.
#[derive(Clone, Debug, Args)]
pub(crate) struct GatesArgs {
    /// Stages to run [default: all].
    #[arg(value_enum)]
    pub(crate) stages: Vec<Stage>,
    /// Storage engine for the stores: lsm, or rocksdb if it is compiled in [default: lsm].
    // "fjall" is the former name of lsm. It stays the default because the JSON report includes it.
    #[arg(long, default_value = "fjall", hide_default_value = true, value_name = "ENGINE")]
    pub(crate) engine: String,
    /// Number of alternating rounds in each comparison.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) rounds: u32,
    /// Duration of one measurement, in seconds. Some stages measure for a multiple of this
    /// duration.
    #[arg(long, default_value = "3", value_name = "S", value_parser = parse_seconds)]
    pub(crate) seconds: Duration,
    /// Divide region counts and data sizes by this factor for a quick trial run. The release
    /// targets do not apply to a scaled-down run.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub(crate) scale_down: u64,
    /// Directory for the clusters' temporary data, which takes several GiB. Defaults to the
    /// system's temporary directory.
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
}

/// A group of gates that are measured together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Stage {
    /// Get throughput relative to etcd.
    Gets,
    /// Put throughput, CPU cost and latency relative to etcd.
    Puts,
    /// Fsyncs per put, and put performance with 1,000 and 10,000 regions relative to a single
    /// region.
    Regions,
    /// Resource usage and restart time with 10,000 idle regions.
    Idle,
    /// Put latency while compacting 1 GiB, and restart time with that data.
    Data,
    /// Speed of moving a 1 GiB replica to a new store.
    Replica,
    /// The same move at a round-trip time of 100 ms.
    Distance,
    /// Transactions compared with etcd, raw puts and the echo server.
    Txns,
    /// CPU cost of SQL point queries relative to KvGet, and KvGet latency during aggregates.
    Sql,
    /// One client's latency while 64 others send maximum-size requests to a store with 1 GiB of
    /// memory.
    Neighbors,
    /// Put latency while eight clients write maximum-size values to other regions.
    Fairness,
    /// Put performance with 2 ms added to every fsync, relative to the normal disk.
    SlowDisk,
    /// Disk writes of a cluster without clients.
    IdleWrites,
    /// Throughput with TLS relative to plaintext.
    Tls,
    /// Throughput with encryption at rest relative to plaintext.
    Encryption,
    /// Throughput of serializable transactions relative to snapshot isolation.
    Serializable,
    /// Put latency during a 2 GiB backup, and restore throughput.
    Backup,
    /// Latency, start cost and idle cost of watches of up to 10,000 regions.
    Watches,
    /// Latency of a watch, and checkpoint lag and throughput cost of a continuous backup.
    Changes,
    /// Memory and latency of a scheduler with 10,000 HTTP watchers.
    Watchers,
    /// Write amplification and disk usage while one store loads, overwrites and deletes 3 GB.
    Storage,
}

impl GatesArgs {
    /// Starts a cluster of `stores` stores with the selected engine and the given settings.
    pub(super) async fn cluster(&self, stores: usize, settings: &[&str]) -> Result<Cluster, Error> {
        self.cluster_with(stores, settings, None).await
    }

    /// Like [`GatesArgs::cluster`], but enables TLS if `certificates` is given.
    pub(super) async fn cluster_with(
        &self,
        stores: usize,
        settings: &[&str],
        certificates: Option<CertificateFiles>,
    ) -> Result<Cluster, Error> {
        let mut all = vec![format!("storage.engine={}", self.engine)];
        // The gates compare fixed region layouts, so regions must not split under load.
        all.extend(["split.qps-threshold=0", "split.byte-threshold=0"].map(str::to_owned));
        all.extend(settings.iter().map(|setting| (*setting).to_owned()));
        Cluster::start(stores, all, self.data_dir.as_deref(), certificates).await
    }

    /// Parses load options from a command-line string, and applies this run's duration and data
    /// directory.
    pub(super) fn load(&self, line: &str) -> LoadArgs {
        let seconds = self.seconds;
        let data_dir = self.data_dir.clone();
        LoadArgs { seconds, data_dir, ..LoadArgs::from_line(line) }
    }
}
