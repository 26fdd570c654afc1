//! Defines and dispatches the subcommands of `tinykv bench`.

use std::time::Duration;

use clap::{Args, Subcommand};
use client::Security;
use tokio::runtime::{Builder, LocalOptions};

use crate::{
    args::{CompareArgs, LoadArgs, parse_seconds},
    disk::{self, DiskArgs},
    error::Error,
    run::{run_compare, run_single},
    workload::Workload,
};

/// Arguments of `tinykv bench`.
#[derive(Debug, Args)]
pub struct BenchArgs {
    #[command(subcommand)]
    command: BenchCommand,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    // The help text lists the subcommands in this order.
    #[command(flatten)]
    Workload(WorkloadCommand),
    /// Benchmark a workload and a baseline in alternating rounds, and print the ratios.
    Compare(CompareArgs),
    /// Measure a local disk: fsyncs with and without a large concurrent write, and random reads.
    /// Needs no server.
    Disk(DiskArgs),
    /// Run the TinyKV course's competition workload on three in-process stores with tiny regions
    /// that split constantly.
    Competition(CompetitionArgs),
}

#[derive(Debug, Subcommand)]
enum WorkloadCommand {
    /// Benchmark raw point reads of 40-byte keys.
    RawGet(LoadArgs),
    /// Benchmark raw single-key writes.
    RawPut(LoadArgs),
    /// Benchmark a mix of raw point reads and writes.
    RawMixed(LoadArgs),
    /// Benchmark short raw range scans.
    RawScan(LoadArgs),
    /// Benchmark KvGet point reads from one snapshot. To begin a transaction per read, use
    /// txn-mixed --read-percent 100.
    TxnRead(LoadArgs),
    /// Benchmark SQL point queries that fetch a row by primary key.
    SqlPoint(LoadArgs),
    /// Benchmark SQL point queries that look up a row ID in a unique index.
    SqlIndex(LoadArgs),
    /// Benchmark write-only transactions.
    TxnWrite(LoadArgs),
    /// Benchmark read-write transactions.
    TxnMixed(LoadArgs),
    /// Benchmark TPC-B style bank transfers, then verify that the balances add up.
    Tpcb(LoadArgs),
    /// Run YCSB workload A: 50% reads, 50% updates.
    YcsbA(LoadArgs),
    /// Run YCSB workload B: 95% reads, 5% updates.
    YcsbB(LoadArgs),
    /// Run YCSB workload C: 100% reads.
    YcsbC(LoadArgs),
    /// Run YCSB workload D: 95% reads of recent records, 5% inserts.
    YcsbD(LoadArgs),
    /// Run YCSB workload E: 95% short scans, 5% inserts.
    YcsbE(LoadArgs),
    /// Run YCSB workload F: 50% reads, 50% read-modify-writes.
    YcsbF(LoadArgs),
}

impl WorkloadCommand {
    fn parts(&mut self) -> (Workload, &mut LoadArgs) {
        match self {
            Self::RawGet(args) => (Workload::RawGet, args),
            Self::RawPut(args) => (Workload::RawPut, args),
            Self::RawMixed(args) => (Workload::RawMixed, args),
            Self::RawScan(args) => (Workload::RawScan, args),
            Self::TxnRead(args) => (Workload::TxnRead, args),
            Self::SqlPoint(args) => (Workload::SqlPoint, args),
            Self::SqlIndex(args) => (Workload::SqlIndex, args),
            Self::TxnWrite(args) => (Workload::TxnWrite, args),
            Self::TxnMixed(args) => (Workload::TxnMixed, args),
            Self::Tpcb(args) => (Workload::Tpcb, args),
            Self::YcsbA(args) => (Workload::YcsbA, args),
            Self::YcsbB(args) => (Workload::YcsbB, args),
            Self::YcsbC(args) => (Workload::YcsbC, args),
            Self::YcsbD(args) => (Workload::YcsbD, args),
            Self::YcsbE(args) => (Workload::YcsbE, args),
            Self::YcsbF(args) => (Workload::YcsbF, args),
        }
    }
}

impl BenchArgs {
    /// Sets the TLS configuration used to connect to the cluster.
    pub fn with_security(mut self, security: Security) -> BenchArgs {
        match &mut self.command {
            BenchCommand::Workload(command) => command.parts().1.security = security,
            BenchCommand::Compare(args) => args.load.security = security,
            // These subcommands use no cluster, or start their own.
            BenchCommand::Disk(_) | BenchCommand::Competition(_) => {}
        }
        self
    }

    /// Returns the arguments of the `competition` subcommand, or `None` for any other subcommand.
    /// The caller must run the competition itself, because it needs an in-process cluster.
    pub fn competition(&self) -> Option<&CompetitionArgs> {
        match &self.command {
            BenchCommand::Competition(args) => Some(args),
            _ => None,
        }
    }
}

/// Arguments of `tinykv bench competition`.
#[derive(Clone, Copy, Debug, Args)]
pub struct CompetitionArgs {
    /// Number of tasks to run. Each task does a put, and half of the tasks then do a get.
    #[arg(long, default_value_t = 10_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub tasks: u64,
    /// Run for this many seconds instead of a fixed number of tasks.
    #[arg(long, value_name = "S", value_parser = parse_seconds)]
    pub seconds: Option<Duration>,
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 16, value_name = "N", value_parser = clap::value_parser!(u32).range(1..100))]
    pub clients: u32,
}

/// Runs a benchmark and prints its report to standard output, as JSON if `json` is set and as a
/// table otherwise. `endpoints` are the scheduler addresses (host:port) of the cluster under test.
///
/// Blocks until the benchmark finishes. Ctrl-C stops a measurement early and reports the partial
/// results.
///
/// # Errors
/// Returns an [`Error`] if the benchmark cannot run. Failed requests do not cause an error. They
/// are counted in the report.
pub fn run(args: BenchArgs, endpoints: &[String], json: bool) -> Result<(), Error> {
    block_on(async {
        match args.command {
            BenchCommand::Workload(mut command) => {
                let (workload, load) = command.parts();
                run_single(workload, load, endpoints, json).await
            }
            BenchCommand::Compare(args) => run_compare(&args, endpoints, json).await,
            BenchCommand::Disk(args) => disk::run(args, json).await,
            BenchCommand::Competition(_) => Err(Error::Usage(
                "cannot run the competition: it needs an in-process cluster, which the bench \
                 crate cannot start"
                    .to_owned(),
            )),
        }
    })
}

/// Runs `work` on a new single-threaded runtime, as all measurements require.
///
/// # Errors
/// Returns the error of `work`, or `Os` if the runtime cannot be created.
pub fn block_on<T, E: From<Error>>(work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())
        .map_err(|source| Error::Os { what: "create the async runtime", source })?;
    let result = runtime.block_on(work);

    // Do not wait for connections to close gracefully. The server may already have exited.
    runtime.shutdown_timeout(Duration::ZERO);
    result
}

#[cfg(test)]
mod cluster_tests;
#[cfg(test)]
pub(crate) mod parse_tests;
