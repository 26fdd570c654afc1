//! Defines and dispatches the subcommands of `tinykv bench`.

use std::time::Duration;

use clap::{Args, Subcommand};
use client::Security;
use tokio::runtime::{Builder, LocalOptions};

use crate::{
    error::Error,
    generator::{
        args::{CompareArgs, EchoServerArgs, RunArgs, parse_seconds},
        disk::{self, DiskArgs},
        echo_server,
        run::{run_compare, run_single},
        workload::Workload,
    },
    release::{
        aggregates::{self, AggregatesArgs},
        compaction::{self, CompactionArgs},
        contention::{self, ContentionArgs},
        gates::{self, args::GatesArgs},
        idle::{self, IdleArgs},
        neighbors::{self, NeighborsArgs},
        regions::{self, RegionsArgs},
        replica::{self, ReplicaArgs},
        timestamps::{self, TimestampsArgs},
    },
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
    /// Benchmark the cluster and a baseline in alternating rounds, and print the ratios.
    Compare(CompareArgs),
    /// Measure a local disk: fsyncs with and without a large concurrent write, and random reads.
    /// Needs no server.
    Disk(DiskArgs),
    /// Run the TinyKV course's competition workload on three in-process stores with tiny regions
    /// that split constantly.
    Competition(CompetitionArgs),

    // The release benchmarks are for maintainers, so the help text omits them.
    /// Measure point read latency while the stores compute SQL aggregates.
    #[command(hide = true)]
    SqlAggregates(AggregatesArgs),
    /// Measure optimistic and pessimistic transactions as more and more clients increment one
    /// counter.
    #[command(hide = true)]
    Contention(ContentionArgs),
    /// Measure write throughput and CPU cost as the number of regions grows.
    #[command(hide = true)]
    Regions(RegionsArgs),
    /// Measure the CPU and memory usage of an idle cluster, with few regions and with many.
    #[command(hide = true)]
    Idle(IdleArgs),
    /// Measure write latency while the stores run full compactions.
    #[command(hide = true)]
    Compaction(CompactionArgs),
    /// Measure how fast a replica moves to another store, and write latency during the move.
    #[command(hide = true)]
    Replica(ReplicaArgs),
    /// Measure one client's latency while other clients send maximum-size requests of every kind.
    /// Requires storage.api v2.
    #[command(hide = true)]
    Neighbors(NeighborsArgs),
    /// Measure the scheduler's timestamp (TSO) throughput and latency.
    #[command(hide = true)]
    Timestamps(TimestampsArgs),
    /// Start temporary clusters and check them against the performance targets for a release.
    #[command(hide = true)]
    Gates(GatesArgs),

    /// Run the no-op echo server. Used internally by `--target echo`.
    #[command(hide = true)]
    EchoServer(EchoServerArgs),
}

#[derive(Debug, Subcommand)]
enum WorkloadCommand {
    /// Benchmark raw point reads of 40-byte keys.
    RawGet(RunArgs),
    /// Benchmark raw single-key writes.
    RawPut(RunArgs),
    /// Benchmark a mix of raw point reads and writes.
    RawMixed(RunArgs),
    /// Benchmark short raw range scans.
    RawScan(RunArgs),
    /// Benchmark KvGet point reads from one snapshot. To begin a transaction per read, use
    /// txn-mixed --read-percent 100.
    TxnRead(RunArgs),
    /// Benchmark SQL point queries that fetch a row by primary key.
    SqlPoint(RunArgs),
    /// Benchmark SQL point queries that look up a row ID in a unique index.
    SqlIndex(RunArgs),
    /// Benchmark write-only transactions.
    TxnWrite(RunArgs),
    /// Benchmark read-write transactions.
    TxnMixed(RunArgs),
    /// Benchmark TPC-B style bank transfers, then verify that the balances add up.
    Tpcb(RunArgs),
    /// Run YCSB workload A: 50% reads, 50% updates.
    YcsbA(RunArgs),
    /// Run YCSB workload B: 95% reads, 5% updates.
    YcsbB(RunArgs),
    /// Run YCSB workload C: 100% reads.
    YcsbC(RunArgs),
    /// Run YCSB workload D: 95% reads of recent records, 5% inserts.
    YcsbD(RunArgs),
    /// Run YCSB workload E: 95% short scans, 5% inserts.
    YcsbE(RunArgs),
    /// Run YCSB workload F: 50% reads, 50% read-modify-writes.
    YcsbF(RunArgs),
}

impl BenchCommand {
    /// Returns whether the command changes the user's cluster without cleaning up.
    fn leaves_data(&self) -> bool {
        matches!(
            self,
            Self::SqlAggregates(_)
                | Self::Contention(_)
                | Self::Regions(_)
                | Self::Idle(_)
                | Self::Compaction(_)
                | Self::Replica(_)
                | Self::Neighbors(_)
        )
    }
}

impl WorkloadCommand {
    fn parts(&mut self) -> (Workload, &mut RunArgs) {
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
        use BenchCommand::{
            Compaction, Compare, Contention, Idle, Neighbors, Regions, Replica, SqlAggregates,
            Timestamps,
        };
        match &mut self.command {
            BenchCommand::Workload(command) => command.parts().1.load.security = security,
            Contention(args) => args.security = security,
            Compare(args) => args.load.security = security,
            Regions(args) => args.load.security = security,
            Idle(args) => args.security = security,
            Compaction(args) => args.load.security = security,
            SqlAggregates(args) => args.load.security = security,
            Neighbors(args) => args.load.security = security,
            Replica(args) => args.load.security = security,
            Timestamps(args) => args.security = security,
            // These subcommands use no cluster, or start their own.
            BenchCommand::Disk(_)
            | BenchCommand::Gates(_)
            | BenchCommand::Competition(_)
            | BenchCommand::EchoServer(_) => {}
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
    if let BenchCommand::EchoServer(args) = &args.command {
        return echo_server::run(args);
    }
    if args.command.leaves_data() {
        eprintln!(
            "warning: this benchmark can leave keys and regions behind, and can pin the key mode; \
             see `tinykv key-mode --help`"
        );
    }

    let os_error = |source| Error::Os { what: "create the async runtime", source };
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())
        .map_err(os_error)?;

    let result = runtime.block_on(async {
        match args.command {
            BenchCommand::Workload(mut command) => {
                let (workload, args) = command.parts();
                run_single(workload, args, endpoints, json).await
            }
            BenchCommand::SqlAggregates(args) => aggregates::run(args, endpoints, json).await,
            BenchCommand::Contention(args) => contention::run(args, endpoints, json).await,
            BenchCommand::Compare(args) => run_compare(&args, endpoints, json).await,
            BenchCommand::Regions(args) => regions::run(args, endpoints, json).await,
            BenchCommand::Idle(args) => idle::run(args, endpoints, json).await,
            BenchCommand::Compaction(args) => compaction::run(args, endpoints, json).await,
            BenchCommand::Replica(args) => replica::run(args, endpoints, json).await,
            BenchCommand::Neighbors(args) => neighbors::run(args, endpoints, json).await,
            BenchCommand::Timestamps(args) => timestamps::run(args, endpoints, json).await,
            BenchCommand::Disk(args) => disk::run(args, json).await,
            BenchCommand::Gates(args) => gates::run(args, json).await,
            BenchCommand::EchoServer(_) => Ok(()), // Handled above.
            BenchCommand::Competition(_) => Err(Error::Usage(
                "cannot run the competition: it needs an in-process cluster, which the bench \
                 crate cannot start"
                    .to_owned(),
            )),
        }
    });

    // Do not wait for connections to close gracefully. The server may already have exited.
    runtime.shutdown_timeout(Duration::ZERO);
    result
}

#[cfg(test)]
mod parse_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod txn_tests;
