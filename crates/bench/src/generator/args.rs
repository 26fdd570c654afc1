//! Command-line options of the load generator.
//!
//! `-e` and `-o` are global `tinykv` options and are passed in separately. [`LoadArgs::check`]
//! validates combinations of options before anything is started.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use clap::{Args, Parser, ValueEnum};
use client::Security;
use types::{
    ApiMode, limits,
    parse::{self, ByteSize},
};

use super::{
    checksum::CHECKSUM_BYTES,
    keys::KeyChooser,
    txn_args::{Api, TxnArgs},
    window::{Arrivals, Pace, Plan},
    workload::{Distribution, Workload},
};
use crate::error::Error;

/// The maximum number of keys. At this limit, the key buffer takes about 2 GiB.
const KEYS_MAX: u64 = 50_000_000;

/// Arguments for benchmarking a single target.
#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// System to benchmark: the cluster given by -e, a no-op gRPC echo server, or etcd. The echo
    /// server and etcd are started automatically.
    #[arg(long, value_enum, default_value_t = TargetName::Tinykv)]
    pub(crate) target: TargetName,
    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

/// Arguments of `bench compare`.
#[derive(Debug, Args)]
pub(crate) struct CompareArgs {
    /// Workload to run.
    #[arg(value_enum)]
    pub(crate) workload: Workload,
    /// Baseline to compare the cluster given by -e against.
    #[arg(long, value_enum, value_name = "BASELINE")]
    pub(crate) with: BaselineName,
    /// Number of rounds. Each round measures the cluster once and the baseline once.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) rounds: u32,
    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

/// The system that receives the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum TargetName {
    /// The tinykv or TiKV cluster given by -e.
    Tinykv,
    /// A gRPC server that stores nothing, which measures RPC overhead alone.
    Echo,
    /// A temporary etcd cluster, started from the etcd binary in PATH.
    Etcd,
}

/// The baseline that `bench compare` measures the cluster against.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum BaselineName {
    /// A gRPC server that stores nothing, which measures RPC overhead alone.
    Echo,
    /// A temporary etcd cluster, started from the etcd binary in PATH.
    Etcd,
    /// Raw single-key writes on the same cluster (needs storage.api v2).
    RawPut,
    /// KvGet reads of the same keys on the same cluster.
    TxnRead,
}

impl BaselineName {
    /// Returns the target that serves this baseline.
    pub(crate) fn target(self) -> TargetName {
        match self {
            BaselineName::Echo => TargetName::Echo,
            BaselineName::Etcd => TargetName::Etcd,
            BaselineName::RawPut | BaselineName::TxnRead => TargetName::Tinykv,
        }
    }
}

/// Options that define the type, intensity and duration of the load.
#[derive(Clone, Debug, Args)]
pub(crate) struct LoadArgs {
    /// Number of concurrent requests, across all connections.
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = parse_count)]
    pub(crate) clients: usize,
    /// Number of connections to each store. Capped at --clients unless --rate is set.
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = parse_count)]
    pub(crate) connections: usize,
    /// Send this many requests per BatchCommands message instead of using unary calls. --clients
    /// must be a multiple of this number. For transactions, this number is the maximum batch size.
    #[arg(long, value_name = "N", value_parser = parse_count)]
    pub(crate) batch: Option<usize>,
    /// Duration of the measurement, in seconds.
    #[arg(long, default_value = "10", value_name = "S", value_parser = parse_seconds)]
    pub(crate) seconds: Duration,
    /// Duration of the unmeasured warm-up before the measurement, in seconds.
    #[arg(long, default_value = "1", value_name = "S", value_parser = parse_seconds)]
    pub(crate) warmup: Duration,
    /// Run an open loop that starts this many requests per second regardless of response times,
    /// instead of a closed loop of --clients.
    #[arg(long, value_name = "R", value_parser = parse_rate)]
    pub(crate) rate: Option<f64>,
    /// Distribution of request start times in an open loop (--rate).
    #[arg(long, value_enum, default_value_t = Arrivals::Poisson)]
    pub(crate) arrivals: Arrivals,
    /// Maximum number of requests in flight in an open loop (--rate). Requests over the limit are
    /// delayed and reported as "shed".
    #[arg(long, default_value_t = 4096, value_name = "N", value_parser = parse_count)]
    pub(crate) outstanding: usize,
    /// Number of keys in the dataset.
    #[arg(long, default_value_t = 100_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=KEYS_MAX))]
    pub(crate) keys: u64,
    /// Key access distribution [default: uniform; zipfian in ycsb-*, latest in ycsb-d].
    #[arg(long, value_enum)]
    pub(crate) distribution: Option<Distribution>,
    /// Value size in bytes, including a 4-byte checksum.
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = parse_value_size)]
    pub(crate) value_size: usize,
    /// Percentage of reads in raw-mixed and txn-mixed.
    #[arg(long, default_value_t = 50, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) read_percent: u8,
    /// Number of key-value pairs per scan in raw-scan, or the maximum number per scan in ycsb-e.
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) scan_limit: u32,
    /// Random seed for key selection, values and request start times.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub(crate) seed: u64,
    /// Do not load the dataset before a read workload.
    #[arg(long)]
    pub(crate) no_load: bool,
    /// Leave the benchmark's keys in the cluster, for later or concurrent runs. By default, a
    /// workload deletes its keys, and releases the key mode if it has pinned it.
    #[arg(long)]
    pub(crate) keep: bool,
    /// The cluster's storage.api setting: v1, v1ttl or v2.
    #[arg(long, default_value = "v1", value_name = "MODE")]
    pub(crate) api: ApiMode,
    /// Process ID of a server to include in the reported CPU and memory usage. Local servers are
    /// detected automatically. May be repeated.
    #[arg(long, value_name = "PID")]
    pub(crate) server_pid: Vec<u32>,
    /// Status address of a server, used to read /metrics. Defaults to the addresses registered with
    /// the scheduler. May be repeated.
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) status: Vec<String>,
    /// Number of members in the etcd cluster.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=9))]
    pub(crate) members: u8,
    /// Use etcd's serializable reads, which the leader serves locally without contacting a quorum.
    #[arg(long)]
    pub(crate) stale_reads: bool,
    /// Directory for etcd's temporary data. For a fair comparison, use the disk that holds the
    /// cluster's data. Defaults to the system's temporary directory.
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Number of worker threads in the echo server. Defaults to one per CPU, like tinykv.
    #[arg(long, value_name = "N", value_parser = parse_count)]
    pub(crate) echo_workers: Option<usize>,
    #[command(flatten)]
    pub(crate) txns: TxnArgs,
    /// The TLS configuration for connections to the cluster.
    #[arg(skip)]
    pub(crate) security: Security,
}

/// Uses the command-line default of every option.
impl Default for LoadArgs {
    fn default() -> LoadArgs {
        LoadArgs::from_line("")
    }
}

impl LoadArgs {
    /// Parses load options from a command-line string.
    ///
    /// # Panics
    /// Panics if `line` is invalid. Callers pass hard-coded strings, so an invalid string is a bug.
    pub(crate) fn from_line(line: &str) -> LoadArgs {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            load: LoadArgs,
        }
        let words = std::iter::once("bench").chain(line.split_ascii_whitespace());
        Line::try_parse_from(words).expect("built-in command line should be valid").load
    }

    /// Runs [`LoadArgs::check`] and also checks that the given options apply to `workload`.
    pub(crate) fn check_for(&self, workload: Workload) -> Result<(), Error> {
        self.check_txn_options(workload)?;
        match workload {
            // Transactions use variable-size batches, so --clients need not be a multiple of
            // --batch.
            Workload::TxnWrite | Workload::TxnMixed | Workload::Tpcb => {
                LoadArgs { batch: None, ..self.clone() }.check()
            }
            _ => self.check(),
        }
    }

    /// Rejects transaction options that do not apply to `workload`. Ignoring them silently would
    /// mislead the user.
    fn check_txn_options(&self, workload: Workload) -> Result<(), Error> {
        let txns = &self.txns;
        let runs_txns =
            workload.api().or(txns.over) != Some(Api::Raw) && workload.read_method().is_none();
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

    /// Rejects invalid values and option combinations that clap cannot detect.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let usage = |text: String| Err(Error::Usage(text));
        if self.seconds.is_zero() {
            return usage("--seconds must be greater than 0".to_owned());
        }
        if let Some(batch) = self.batch
            && self.rate.is_none()
            && !self.clients.is_multiple_of(batch)
        {
            return usage(format!(
                "--clients {} is not a multiple of --batch {batch}",
                self.clients
            ));
        }
        Ok(())
    }

    /// Returns the number of connections to open. A closed loop opens at most one connection per
    /// client, because additional connections would be idle.
    pub(crate) fn connections(&self) -> usize {
        if self.rate.is_some() { self.connections } else { self.connections.min(self.clients) }
    }

    /// Returns the plan for one measurement window, preceded by a warm-up of length `warmup`.
    pub(crate) fn plan(&self, warmup: Duration) -> Plan {
        let pace = match self.rate {
            None => Pace::Closed { in_flight: self.clients },
            Some(rate) => Pace::Open {
                rate,
                arrivals: self.arrivals,
                outstanding_max: self.outstanding,
                seed: self.seed,
            },
        };
        Plan { pace, warmup, length: self.seconds }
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

/// Arguments of `bench echo-server`.
#[derive(Debug, Args)]
pub(crate) struct EchoServerArgs {
    /// Address to listen on. Port 0 picks a free port. The bound address is printed as the first
    /// line of standard output.
    #[arg(long, default_value = "127.0.0.1:0", value_name = "HOST:PORT")]
    pub(crate) listen: SocketAddr,
    /// Size in bytes of the value returned for every get.
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = parse_value_size)]
    pub(crate) value_size: usize,
    /// Number of worker threads. Defaults to one per CPU.
    #[arg(long, value_name = "N", value_parser = parse_count)]
    pub(crate) workers: Option<usize>,
    /// Exit when standard input is closed, so that the server stops when its parent process exits.
    #[arg(long)]
    pub(crate) until_stdin_ends: bool,
}

pub(crate) fn parse_count(text: &str) -> Result<usize, String> {
    match text.parse::<usize>() {
        Ok(count @ 1..=1_000_000) => Ok(count),
        Ok(_) => Err("must be in the range 1 to 1,000,000".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Parses a flag whose unit is seconds, such as `--seconds`.
pub(crate) fn parse_seconds(text: &str) -> Result<Duration, String> {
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
