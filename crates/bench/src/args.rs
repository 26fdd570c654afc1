//! Command-line options of the load generator.
//!
//! `-e` and `-o` are global `tinykv` options and are passed in separately. [`LoadArgs::check_for`]
//! validates combinations of options before anything is started.

use std::time::Duration;

use clap::{Args, ValueEnum};
use client::Security;
use types::{
    ApiMode, limits,
    parse::{self, ByteSize},
};

use crate::error::Error;
use crate::{
    checksum::CHECKSUM_BYTES,
    keys::KeyChooser,
    window::Pace,
    workload::{Distribution, Workload},
};
pub use crate::{
    txn_args::{Api, TxnArgs},
    window::Arrivals,
};

/// The maximum number of keys. At this limit, the key buffer takes about 2 GiB.
const KEYS_MAX: u64 = 50_000_000;

/// Arguments of `bench compare`.
#[derive(Debug, Args)]
pub(crate) struct CompareArgs {
    /// Workload to run.
    #[arg(value_enum)]
    pub(crate) workload: Workload,
    /// Baseline to compare the workload against.
    #[arg(long, value_enum, value_name = "BASELINE")]
    pub(crate) with: Baseline,
    /// Number of rounds. Each round measures the workload once and the baseline once.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) rounds: u32,
    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

/// The baseline that `bench compare` measures a workload against.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Baseline {
    /// Raw single-key writes on the same cluster (needs storage.api v2).
    RawPut,
    /// KvGet reads of the same keys on the same cluster.
    TxnRead,
}

/// Options that define the type, intensity and duration of the load.
#[derive(Clone, Debug, Args)]
pub struct LoadArgs {
    /// Number of concurrent requests, across all connections.
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = parse_count)]
    pub clients: usize,
    /// Number of connections to each store. Capped at --clients unless --rate is set.
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = parse_count)]
    pub connections: usize,
    /// Send up to this many concurrent requests per BatchCommands message, instead of using unary
    /// calls.
    #[arg(long, value_name = "N", value_parser = parse_count)]
    pub batch: Option<usize>,
    /// Duration of the measurement, in seconds.
    #[arg(long, default_value = "10", value_name = "S", value_parser = parse_seconds)]
    pub seconds: Duration,
    /// Duration of the unmeasured warm-up before the measurement, in seconds.
    #[arg(long, default_value = "1", value_name = "S", value_parser = parse_seconds)]
    pub warmup: Duration,
    /// Run an open loop that starts this many requests per second regardless of response times,
    /// instead of a closed loop of --clients.
    #[arg(long, value_name = "R", value_parser = parse_rate)]
    pub rate: Option<f64>,
    /// Distribution of request start times in an open loop (--rate).
    #[arg(long, value_enum, default_value_t = Arrivals::Poisson)]
    pub arrivals: Arrivals,
    /// Maximum number of requests in flight in an open loop (--rate). Requests over the limit are
    /// delayed and reported as "shed".
    #[arg(long, default_value_t = 4096, value_name = "N", value_parser = parse_count)]
    pub outstanding: usize,
    /// Number of keys in the dataset.
    #[arg(long, default_value_t = 100_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=KEYS_MAX))]
    pub keys: u64,
    /// Key access distribution [default: uniform; zipfian in ycsb-*, latest in ycsb-d].
    #[arg(long, value_enum)]
    pub distribution: Option<Distribution>,
    /// Value size in bytes, including a 4-byte checksum.
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = parse_value_size)]
    pub value_size: usize,
    /// Percentage of reads in raw-mixed and txn-mixed.
    #[arg(long, default_value_t = 50, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(0..=100))]
    pub read_percent: u8,
    /// Number of key-value pairs per scan in raw-scan, or the maximum number per scan in ycsb-e.
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub scan_limit: u32,
    /// Random seed for key selection, values and request start times.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub seed: u64,
    /// Do not load the dataset before a read workload.
    #[arg(long)]
    pub no_load: bool,
    /// Leave the benchmark's keys in the cluster, for later or concurrent runs. By default, a
    /// workload deletes its keys, and releases the key mode if it has pinned it.
    #[arg(long)]
    pub keep: bool,
    /// The cluster's storage.api setting: v1, v1ttl or v2. Only needed for TiKV, which does not
    /// report it.
    #[arg(long, default_value = "v1", value_name = "MODE")]
    pub api: ApiMode,
    /// Process ID of a server to include in the reported CPU and memory usage. Local servers are
    /// detected automatically. May be repeated.
    #[arg(long, value_name = "PID")]
    pub server_pid: Vec<u32>,
    /// Status address of a server, used to read /metrics. Defaults to the addresses registered with
    /// the scheduler. May be repeated.
    #[arg(long, value_name = "HOST:PORT")]
    pub status: Vec<String>,
    /// The options of transactions.
    #[command(flatten)]
    pub txns: TxnArgs,
    /// The TLS configuration for connections to the cluster.
    #[arg(skip)]
    pub security: Security,
}

impl LoadArgs {
    /// Rejects the values and option combinations that clap cannot detect.
    ///
    /// # Errors
    /// Returns `Usage` if an option is invalid, or does not apply to `workload`.
    pub fn check_for(&self, workload: Workload) -> Result<(), Error> {
        if self.seconds.is_zero() {
            return Err(Error::Usage("--seconds must be greater than 0".to_owned()));
        }
        self.check_txn_options(workload)
    }

    /// Rejects transaction options that do not apply to `workload`. Ignoring them silently would
    /// mislead the user.
    fn check_txn_options(&self, workload: Workload) -> Result<(), Error> {
        let txns = &self.txns;
        let runs_txns =
            workload.api().or(txns.over) != Some(Api::Raw) && !workload.reads_one_snapshot();
        let has_keys = matches!(workload, Workload::TxnWrite | Workload::TxnMixed);
        for (option, is_given, applies) in [
            ("--pessimistic", txns.pessimistic, runs_txns),
            ("--serializable", txns.serializable, runs_txns),
            ("--writes-per-txn", txns.writes_per_txn.is_some(), workload == Workload::TxnMixed),
            ("--two-phase", txns.two_phase, runs_txns),
            ("--keys-per-txn", txns.keys_per_txn != 1, has_keys),
            ("--across-regions", txns.across_regions.is_some(), has_keys),
            ("--over", txns.over.is_some(), workload.api().is_none()),
        ] {
            if is_given && !applies {
                return Err(Error::Usage(format!("{option} does not apply to {workload}")));
            }
        }
        Ok(())
    }

    /// Returns whether the dataset must be loaded before `workload` runs.
    pub fn loads_keys(&self, workload: Workload) -> bool {
        workload.reads() && !self.no_load
    }

    /// Returns the number of connections to open. A closed loop opens at most one connection per
    /// client, because additional connections would be idle.
    pub fn connections(&self) -> usize {
        if self.rate.is_some() { self.connections } else { self.connections.min(self.clients) }
    }

    /// Returns when requests start.
    pub(crate) fn pace(&self) -> Pace {
        match self.rate {
            None => Pace::Closed { in_flight: self.clients },
            Some(rate) => Pace::Open {
                rate,
                arrivals: self.arrivals,
                outstanding_max: self.outstanding,
                seed: self.seed,
            },
        }
    }

    /// Returns the key distribution: the --distribution option if given, otherwise the default for
    /// `workload`.
    pub(crate) fn distribution(&self, workload: Workload) -> Distribution {
        self.distribution.unwrap_or_else(|| workload.distribution())
    }

    /// Returns a key chooser for the key distribution of `workload`.
    pub(crate) fn key_chooser(&self, workload: Workload) -> KeyChooser {
        match self.distribution(workload) {
            Distribution::Uniform => KeyChooser::uniform(self.keys),
            Distribution::Zipfian => KeyChooser::zipfian(self.keys),
            Distribution::Latest => KeyChooser::latest(self.keys),
        }
    }
}

fn parse_count(text: &str) -> Result<usize, String> {
    match text.parse::<usize>() {
        Ok(count @ 1..=1_000_000) => Ok(count),
        Ok(_) => Err("must be in the range 1 to 1,000,000".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Parses a flag whose unit is seconds, such as `--seconds`.
///
/// # Errors
/// Returns the reason why `text` is not a duration of at most one day.
pub fn parse_seconds(text: &str) -> Result<Duration, String> {
    let unit = if text.parse::<f64>().is_ok() { "s" } else { "" };
    parse::duration(&format!("{text}{unit}")).and_then(|duration| {
        if duration <= Duration::from_secs(86_400) {
            Ok(duration)
        } else {
            Err("must be at most one day".to_owned())
        }
    })
}

fn parse_rate(text: &str) -> Result<f64, String> {
    let rate: f64 =
        text.parse().map_err(|_| "expected a number of requests per second".to_owned())?;
    if (0.001..=10_000_000.0).contains(&rate) {
        Ok(rate)
    } else {
        Err("must be in the range 0.001 to 10,000,000 requests per second".to_owned())
    }
}

fn parse_value_size(text: &str) -> Result<usize, String> {
    let size: ByteSize = text.parse()?;
    match usize::try_from(size.bytes()) {
        Ok(bytes @ CHECKSUM_BYTES..=limits::VALUE_BYTES_MAX) => Ok(bytes),
        _ => Err(format!(
            "must be in the range {CHECKSUM_BYTES} to {} bytes",
            limits::VALUE_BYTES_MAX
        )),
    }
}
