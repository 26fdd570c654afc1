//! Command-line options of the load generator.
//!
//! `-e` and `-o` are options of the whole command line and come in beside these. Every rule about how options go
//! together is checked in one place, [`LoadArgs::check`], before anything is started.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use clap::{Args, Parser, ValueEnum};
use client::Security;
use types::{
    ApiMode, limits,
    typed::{self, ByteSize},
};

use super::{
    checksum::CHECKSUM_BYTES,
    keys::Choice,
    txn_args::{Api, TxnArgs},
    window::{Arrivals, Pace, Plan},
    workload::{Distribution, Workload},
};
use crate::error::Error;

/// Most keys: 2 GiB of them.
const KEYS_MAX: u64 = 50_000_000;

/// Arguments of one run.
#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// What to measure: the cluster at -e, a bare gRPC echo server, or etcd; the latter two are started here.
    #[arg(long, value_enum, default_value_t = TargetName::Tinykv)]
    pub(crate) target: TargetName,
    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

/// Arguments of a comparison.
#[derive(Debug, Args)]
pub(crate) struct CompareArgs {
    /// The mix of operations.
    #[arg(value_enum)]
    pub(crate) workload: Workload,
    /// What the cluster at -e is compared with.
    #[arg(long, value_enum, value_name = "PEER")]
    pub(crate) with: PeerName,
    /// How often both are measured.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) rounds: u32,
    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

/// What load is put on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum TargetName {
    /// The cluster at -e.
    Tinykv,
    /// A bare gRPC server that stores nothing: the floor.
    Echo,
    /// etcd, started from PATH.
    Etcd,
}

/// What a cluster is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum PeerName {
    /// A bare gRPC server that stores nothing: the floor.
    Echo,
    /// etcd, started from PATH.
    Etcd,
    /// Writes of single keys, without transactions, on the same cluster (storage.api v2).
    RawPut,
    /// KvGet of the same keys on the same cluster.
    TxnRead,
}

impl PeerName {
    /// The same as a target.
    pub(crate) fn target(self) -> TargetName {
        match self {
            PeerName::Echo => TargetName::Echo,
            PeerName::Etcd => TargetName::Etcd,
            PeerName::RawPut | PeerName::TxnRead => TargetName::Tinykv,
        }
    }
}

/// How much load of which kind, and for how long.
#[derive(Clone, Debug, Args)]
pub(crate) struct LoadArgs {
    /// Requests in flight, over all connections.
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = parse_count)]
    pub(crate) clients: usize,
    /// Connections to each store (never more than clients).
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = parse_count)]
    pub(crate) connections: usize,
    /// Requests per BatchCommands message; unary requests without it. Clients must be a multiple. Messages of
    /// transactions carry what there is to send, at most so many requests.
    #[arg(long, value_name = "N", value_parser = parse_count)]
    pub(crate) batch: Option<usize>,
    /// How long to measure.
    #[arg(long, default_value = "10", value_name = "S", value_parser = parse_seconds)]
    pub(crate) seconds: Duration,
    /// Load before that, which is not measured.
    #[arg(long, default_value = "1", value_name = "S", value_parser = parse_seconds)]
    pub(crate) warmup: Duration,
    /// Begin so many requests per second, whatever the target does (open loop), instead of keeping clients busy.
    #[arg(long, value_name = "R", value_parser = parse_rate)]
    pub(crate) rate: Option<f64>,
    /// How the times of an open loop are drawn.
    #[arg(long, value_enum, default_value_t = Arrivals::Poisson)]
    pub(crate) arrivals: Arrivals,
    /// Unanswered requests at which an open loop begins no more (counted as shed).
    #[arg(long, default_value_t = 4096, value_name = "N", value_parser = parse_count)]
    pub(crate) outstanding: usize,
    /// Number of keys.
    #[arg(long, default_value_t = 100_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=KEYS_MAX))]
    pub(crate) keys: u64,
    /// Which keys are asked for [default: uniform; zipfian in ycsb-*, latest in ycsb-d].
    #[arg(long, value_enum)]
    pub(crate) distribution: Option<Distribution>,
    /// Bytes of a value, its checksum included.
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = parse_value_size)]
    pub(crate) value_size: usize,
    /// Share of reads in raw-mixed and txn-mixed.
    #[arg(long, default_value_t = 50, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) read_percent: u8,
    /// Pairs of one scan in raw-scan; at most so many in ycsb-e.
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) scan_limit: u32,
    /// Everything random starts from it.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub(crate) seed: u64,
    /// Do not write the keys before reads are measured.
    #[arg(long)]
    pub(crate) no_load: bool,
    /// The cluster's storage.api: v1, v1ttl or v2.
    #[arg(long, default_value = "v1", value_name = "MODE")]
    pub(crate) api: ApiMode,
    /// Process of the server, for its costs; found by itself on the same machine. May be repeated.
    #[arg(long, value_name = "PID")]
    pub(crate) server_pid: Vec<u32>,
    /// Where the server offers /metrics; the scheduler usually knows. May be repeated.
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) status: Vec<String>,
    /// Members of the etcd cluster.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=9))]
    pub(crate) members: u8,
    /// Let etcd answer gets from what the leader has, without asking the others.
    #[arg(long)]
    pub(crate) stale_reads: bool,
    /// Where etcd keeps its data meanwhile: the disk that the cluster uses. Default: the system's temporary folder.
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Worker threads of the echo server. Default: one per processor, as the product has.
    #[arg(long, value_name = "N", value_parser = parse_count)]
    pub(crate) echo_workers: Option<usize>,
    #[command(flatten)]
    pub(crate) txns: TxnArgs,
    /// How the cluster is spoken with.
    #[arg(skip)]
    pub(crate) security: Security,
}

/// What the command line has when nobody says anything.
impl Default for LoadArgs {
    fn default() -> LoadArgs {
        LoadArgs::from_line("")
    }
}

impl LoadArgs {
    /// The load that people would type so.
    ///
    /// # Panics
    /// It is a mistake: the line is part of the program.
    pub(crate) fn from_line(line: &str) -> LoadArgs {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            load: LoadArgs,
        }
        let words = std::iter::once("bench").chain(line.split_ascii_whitespace());
        Line::try_parse_from(words).expect("a line of the program's own is right").load
    }

    /// The same as [`LoadArgs::check`], and that `workload` knows what to do with its options.
    pub(crate) fn check_for(&self, workload: Workload) -> Result<(), Error> {
        self.check_txn_options(workload)?;
        match workload {
            // Their messages have no fixed size.
            Workload::TxnWrite | Workload::TxnMixed | Workload::Tpcb => {
                LoadArgs { batch: None, ..self.clone() }.check()
            }
            _ => self.check(),
        }
    }

    /// Refuses options that say nothing to `workload`: who gives one expects it to do something.
    fn check_txn_options(&self, workload: Workload) -> Result<(), Error> {
        let txns = &self.txns;
        let runs_txns = workload.api().or(txns.over) != Some(Api::Raw) && workload.ask().is_none();
        let has_keys = matches!(workload, Workload::TxnWrite | Workload::TxnMixed);
        for (option, is_given, is_known) in [
            ("--pessimistic", txns.pessimistic, runs_txns),
            ("--two-phase", txns.two_phase, runs_txns),
            ("--keys-per-txn", txns.keys_per_txn != 1, has_keys),
            ("--across-regions", txns.across_regions.is_some(), has_keys),
            ("--over", txns.over.is_some(), workload.api().is_none()),
        ] {
            if is_given && !is_known {
                return Err(Error::Usage(format!("{option} says nothing to {workload}")));
            }
        }
        Ok(())
    }

    /// Checks what clap cannot: options that do not go together.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let usage = |text: String| Err(Error::Usage(text));
        if self.seconds.is_zero() {
            return usage("--seconds must be above 0".to_owned());
        }
        if let Some(batch) = self.batch
            && self.rate.is_none()
            && !self.clients.is_multiple_of(batch)
        {
            return usage(format!("--clients {} is no multiple of --batch {batch}", self.clients));
        }
        Ok(())
    }

    /// Connections to open: with fewer clients than connections the rest would be idle.
    pub(crate) fn connections(&self) -> usize {
        if self.rate.is_some() { self.connections } else { self.connections.min(self.clients) }
    }

    /// The window to measure, after `ramp` of load that is not measured.
    pub(crate) fn plan(&self, ramp: Duration) -> Plan {
        let pace = match self.rate {
            None => Pace::Closed { in_flight: self.clients },
            Some(rate) => Pace::Open {
                rate,
                arrivals: self.arrivals,
                outstanding_max: self.outstanding,
                seed: self.seed,
            },
        };
        Plan { pace, ramp, length: self.seconds }
    }

    /// Which keys `workload` asks for.
    pub(crate) fn distribution(&self, workload: Workload) -> Distribution {
        self.distribution.unwrap_or_else(|| workload.distribution())
    }

    /// The same, to draw them.
    pub(crate) fn choice(&self, workload: Workload) -> Choice {
        match self.distribution(workload) {
            Distribution::Uniform => Choice::uniform(self.keys),
            Distribution::Zipfian => Choice::zipfian(self.keys),
            Distribution::Latest => Choice::latest(self.keys),
        }
    }
}

/// Arguments of the echo server.
#[derive(Debug, Args)]
pub(crate) struct EchoServerArgs {
    /// Where to listen; port 0 takes a free one. The address is the first line on standard output.
    #[arg(long, default_value = "127.0.0.1:0", value_name = "HOST:PORT")]
    pub(crate) listen: SocketAddr,
    /// Bytes of the value that every get returns.
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = parse_value_size)]
    pub(crate) value_size: usize,
    /// Worker threads. Default: one per processor.
    #[arg(long, value_name = "N", value_parser = parse_count)]
    pub(crate) workers: Option<usize>,
    /// End when standard input ends, that is, with the process that started this one.
    #[arg(long)]
    pub(crate) until_stdin_ends: bool,
}

pub(crate) fn parse_count(text: &str) -> Result<usize, String> {
    match text.parse::<usize>() {
        Ok(count @ 1..=1_000_000) => Ok(count),
        Ok(_) => Err("must be 1 to 1,000,000".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

pub(crate) fn parse_seconds(text: &str) -> Result<Duration, String> {
    typed::duration(text).and_then(|duration| {
        if duration <= Duration::from_secs(86_400) {
            Ok(duration)
        } else {
            Err("must be at most a day".to_owned())
        }
    })
}

fn parse_rate(text: &str) -> Result<f64, String> {
    let rate: f64 =
        text.parse().map_err(|_| "a number of requests per second is needed".to_owned())?;
    if (0.001..=10_000_000.0).contains(&rate) {
        Ok(rate)
    } else {
        Err("must be 0.001 to 10,000,000 per second".to_owned())
    }
}

fn parse_value_size(text: &str) -> Result<usize, String> {
    let size: ByteSize = text.parse()?;
    match usize::try_from(size.bytes()) {
        Ok(bytes @ CHECKSUM_BYTES..=limits::VALUE_BYTES_MAX) => Ok(bytes),
        _ => Err(format!("must be {CHECKSUM_BYTES} to {} bytes", limits::VALUE_BYTES_MAX)),
    }
}
