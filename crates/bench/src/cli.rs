//! The subcommands of `tinykv bench` and their dispatch.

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
        report::print,
        run::{compared, single},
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
    // Help lists the subcommands in this order. Those for users come first.
    #[command(flatten)]
    Workload(WorkloadCommand),
    /// Measure a cluster and a peer in turns and print the ratios.
    Compare(CompareArgs),
    /// What the disk gives, without any server: syncs of a small log, alone and beside a large file.
    Disk(DiskArgs),
    /// The course's competition: three stores of this process, tiny regions that split all the time.
    Competition(CompetitionArgs),
    // The release measurements follow.
    /// What point reads notice while the stores compute aggregates.
    SqlAggregates(AggregatesArgs),
    /// More and more clients that add to one number, optimistic and pessimistic.
    Contention(ContentionArgs),
    /// The same writes on more and more regions, and what each costs then.
    Regions(RegionsArgs),
    /// What the cluster costs while nothing happens, with a few regions and with many.
    Idle(IdleArgs),
    /// What writers notice while the stores merge all their data.
    Compaction(CompactionArgs),
    /// How fast a new replica comes about, and what writers notice meanwhile.
    Replica(ReplicaArgs),
    /// What one client notices of others that send the largest requests, of every kind (storage.api v2).
    Neighbors(NeighborsArgs),
    /// How many timestamps a second the scheduler gives.
    Timestamps(TimestampsArgs),
    /// Everything that a release must keep to, on clusters that are started for it.
    Gates(GatesArgs),
    /// The bare echo server that `--target echo` starts.
    #[command(hide = true)]
    EchoServer(EchoServerArgs),
}

#[derive(Debug, Subcommand)]
enum WorkloadCommand {
    /// Point reads of 40-byte keys.
    RawGet(RunArgs),
    /// Writes.
    RawPut(RunArgs),
    /// Point reads and writes.
    RawMixed(RunArgs),
    /// Short scans.
    RawScan(RunArgs),
    /// Point reads of one snapshot: KvGet alone. (txn-mixed --read-percent 100 begins a transaction for each.)
    TxnRead(RunArgs),
    /// Point queries of a SQL layer: a row by its primary key.
    SqlPoint(RunArgs),
    /// The same by a unique index: which row has the value.
    SqlIndex(RunArgs),
    /// Transactions that write.
    TxnWrite(RunArgs),
    /// Transactions that read and write.
    TxnMixed(RunArgs),
    /// Transfers of a bank, as in TPC-B, and whether all money is there afterwards.
    Tpcb(RunArgs),
    /// YCSB A: half reads, half updates.
    YcsbA(RunArgs),
    /// YCSB B: reads, 5 % updates.
    YcsbB(RunArgs),
    /// YCSB C: reads.
    YcsbC(RunArgs),
    /// YCSB D: reads of the latest records, 5 % inserts.
    YcsbD(RunArgs),
    /// YCSB E: short scans, 5 % inserts.
    YcsbE(RunArgs),
    /// YCSB F: half reads, half read-modify-write.
    YcsbF(RunArgs),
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
    /// The same, with the certificates that the cluster asks for.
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
            // They have no cluster, or one of their own.
            BenchCommand::Disk(_)
            | BenchCommand::Gates(_)
            | BenchCommand::Competition(_)
            | BenchCommand::EchoServer(_) => {}
        }
        self
    }

    /// What the course's competition was asked for, which starts a cluster of its own; `None`: another workload.
    pub fn competition(&self) -> Option<&CompetitionArgs> {
        match &self.command {
            BenchCommand::Competition(args) => Some(args),
            _ => None,
        }
    }
}

/// Arguments of the competition.
#[derive(Clone, Copy, Debug, Args)]
pub struct CompetitionArgs {
    /// Tasks: a put each, and a get after half of them.
    #[arg(long, default_value_t = 10_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub tasks: u64,
    /// Run for so long instead.
    #[arg(long, value_name = "S", value_parser = parse_seconds)]
    pub seconds: Option<Duration>,
    /// Clients.
    #[arg(long, default_value_t = 16, value_name = "N", value_parser = clap::value_parser!(u32).range(1..100))]
    pub clients: u32,
}

/// Runs a benchmark and prints its report to standard output: JSON if `json`, else a table. `endpoints` are the
/// schedulers of the cluster that is measured (host:port).
///
/// Blocks until the benchmark ends. Ctrl-C ends a measurement early and reports what there is.
///
/// # Errors
/// The benchmark could not run (see [`Error`]). Failed requests are no error; they are in the report.
pub fn run(args: BenchArgs, endpoints: &[String], json: bool) -> Result<(), Error> {
    if let BenchCommand::EchoServer(args) = &args.command {
        return echo_server::run(args);
    }
    let machine = |source| Error::Machine { what: "an event loop", source };
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())
        .map_err(machine)?;
    let result = runtime.block_on(async {
        match args.command {
            BenchCommand::Workload(mut command) => {
                let (workload, args) = command.parts();
                single(workload, args, endpoints, json).await
            }
            BenchCommand::SqlAggregates(args) => aggregates::run(args, endpoints, json).await,
            BenchCommand::Contention(args) => contention::run(args, endpoints, json).await,
            BenchCommand::Compare(args) => print(&compared(&args, endpoints).await?, json),
            BenchCommand::Regions(args) => regions::run(args, endpoints, json).await,
            BenchCommand::Idle(args) => idle::run(args, endpoints, json).await,
            BenchCommand::Compaction(args) => compaction::run(args, endpoints, json).await,
            BenchCommand::Replica(args) => replica::run(args, endpoints, json).await,
            BenchCommand::Neighbors(args) => neighbors::run(args, endpoints, json).await,
            BenchCommand::Timestamps(args) => timestamps::run(args, endpoints, json).await,
            BenchCommand::Disk(args) => disk::run(args, json).await,
            BenchCommand::Gates(args) => gates::run(args, json).await,
            BenchCommand::EchoServer(_) => Ok(()), // above
            BenchCommand::Competition(_) => Err(Error::Usage(
                "the competition has a cluster of its own, which this crate can't start".to_owned(),
            )),
        }
    });
    // Connections of a server that is gone need no farewell.
    runtime.shutdown_timeout(Duration::ZERO);
    result
}

#[cfg(test)]
mod parse_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod txn_tests;
