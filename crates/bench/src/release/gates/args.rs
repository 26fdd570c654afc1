//! Options of `bench gates`, and the clusters and loads that they select.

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
    /// What to measure [default: everything].
    #[arg(value_enum)]
    pub(crate) stages: Vec<Stage>,
    /// The engine of the stores: fjall, or rocksdb if it is compiled in.
    #[arg(long, default_value = "fjall", value_name = "ENGINE")]
    pub(crate) engine: String,
    /// How often two sides are measured in turns.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) rounds: u32,
    /// Length of a measurement.
    #[arg(long, default_value = "3", value_name = "S", value_parser = parse_seconds)]
    pub(crate) seconds: Duration,
    /// Divide numbers of regions and bytes by this, to try things out. Figures are no gates then.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub(crate) scale_down: u64,
    /// Where the data are meanwhile: some GiB. Default: the system's temporary folder.
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
}

/// Gates that are measured together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Stage {
    /// Gets beside etcd: G4, G5.
    Gets,
    /// Puts beside etcd: G6 to G10.
    Puts,
    /// Syncs a put, 1,000 and 10,000 regions beside one: G12, G16, G19.
    Regions,
    /// 10,000 idle regions, and a start with them: G17, G18, G26.
    Idle,
    /// Compaction of a GiB, and a start with a GiB of log: G20, G26.
    Data,
    /// A new replica of a GiB: G27.
    Replica,
    /// Transactions beside etcd, beside raw puts and beside a bare server: G23, G24.
    Txns,
    /// Queries of SQL layers beside gets, and gets beside aggregates.
    Sql,
    /// One client beside 64 with the largest requests, on a store that has 1 GiB of memory.
    Neighbors,
    /// A disk whose syncs take 2 ms longer, beside the machine's own.
    SlowDisk,
    /// TLS beside plain text.
    Tls,
    /// A backup of 2 GiB beside puts, and the way back.
    Backup,
}

impl GatesArgs {
    /// A cluster of so many stores with the engine that is asked for.
    pub(super) async fn cluster(&self, stores: usize, settings: &[&str]) -> Result<Cluster, Error> {
        self.cluster_with(stores, settings, None).await
    }

    /// The same; it speaks TLS if there are certificates.
    pub(super) async fn cluster_with(
        &self,
        stores: usize,
        settings: &[&str],
        certificates: Option<CertificateFiles>,
    ) -> Result<Cluster, Error> {
        let mut all = vec![format!("storage.engine={}", self.engine)];
        all.extend(settings.iter().map(|setting| (*setting).to_owned()));
        Cluster::start(stores, all, self.data_dir.as_deref(), certificates).await
    }

    /// The load of a command line, for as long as is wanted here.
    pub(super) fn load(&self, line: &str) -> LoadArgs {
        let (seconds, data_dir) = (self.seconds, self.data_dir.clone());
        LoadArgs { seconds, data_dir, ..LoadArgs::from_line(line) }
    }
}
