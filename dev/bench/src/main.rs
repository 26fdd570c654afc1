//! The release benchmarks. They start temporary clusters of a given `tinykv` binary, and load them
//! with the generator of `tinykv bench`.
//!
//! This program only measures. `cargo xtask figures` publishes its figures, and compares them with
//! their floors.
#![forbid(unsafe_code)]

mod cluster;
mod disturbance;
mod etcd;
mod passthrough;
mod pd;
mod stages;

use std::{path::PathBuf, time::Duration};

use bench::{
    args::{LoadArgs, parse_seconds},
    compare::{Side, compare},
    interrupt::unless_signalled,
    report::print,
    workload::Workload,
};
use clap::{Args, Parser, Subcommand, value_parser};
use serde_json::json;

use crate::{
    cluster::Launcher,
    etcd::Reads,
    stages::{Setup, Stage},
};

/// Benchmark temporary clusters of a tinykv binary.
#[derive(Debug, Parser)]
struct Cli {
    /// The tinykv binary to measure.
    #[arg(long, value_name = "PATH")]
    tinykv: PathBuf,
    /// The etcd binary to compare with.
    #[arg(long, default_value = "etcd", value_name = "PATH")]
    etcd: PathBuf,
    /// Directory for the clusters' temporary data, which takes several GiB. Defaults to the
    /// system's temporary directory.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Number of alternating rounds in each comparison.
    #[arg(long, global = true, default_value_t = 5, value_parser = value_parser!(u32).range(1..=1000))]
    rounds: u32,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one stage, and print its figures as JSON.
    Stage(StageArgs),
    /// Run a workload of `tinykv bench` on tinykv and on etcd in alternating rounds, and print the
    /// ratios. etcd always receives unary requests.
    Compare(Box<CompareArgs>),
}

#[derive(Debug, Args)]
struct StageArgs {
    /// Stage to run.
    #[arg(value_enum)]
    stage: Stage,
    /// Duration of one measurement, in seconds. Some stages measure for a multiple of this
    /// duration.
    #[arg(long, default_value = "3", value_name = "S", value_parser = parse_seconds)]
    seconds: Duration,
    /// Divide region counts and data sizes by this factor, for a quick trial.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = value_parser!(u64).range(1..=1000))]
    scale_down: u64,
}

#[derive(Debug, Args)]
struct CompareArgs {
    /// Workload to run.
    #[arg(value_enum)]
    workload: Workload,
    /// Number of etcd members, and of tinykv's stores and replicas.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = value_parser!(u8).range(1..=9))]
    members: u8,
    /// Use etcd's serializable reads, which the leader serves locally without contacting a quorum.
    #[arg(long)]
    stale_reads: bool,
    /// Print the report as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    load: LoadArgs,
}

fn main() -> anyhow::Result<()> {
    let Cli { tinykv, etcd, data_dir, rounds, command } = Cli::parse();
    let data_dir = data_dir.unwrap_or_else(std::env::temp_dir);
    let launcher = Launcher { tinykv, etcd, data_dir };

    // The servers have their own process groups. After Ctrl-C, dropping the clusters stops them.
    bench::block_on(unless_signalled(async {
        match command {
            Command::Stage(StageArgs { stage, seconds, scale_down }) => {
                let figures = stage.run(&Setup { launcher, rounds, seconds, scale_down }).await?;
                println!("{:#}", json!({ "figures": figures }));
                Ok(())
            }
            Command::Compare(args) => compare_with_etcd(&launcher, &args, rounds).await,
        }
    }))
}

async fn compare_with_etcd(
    launcher: &Launcher,
    args: &CompareArgs,
    rounds: u32,
) -> anyhow::Result<()> {
    let CompareArgs { workload, members, stale_reads, json, ref load } = *args;
    load.check_for(workload)?;

    let reads = if stale_reads { Reads::Stale } else { Reads::Linearizable };
    let target = etcd::open(launcher, members.into(), reads, workload, load).await?;
    let theirs = Side { name: "etcd", target, workload };

    let replicas = format!("replication.max-replicas={members}");
    let api = format!("storage.api={}", load.api);
    let cluster = launcher.start(members.into(), &[&replicas, &api]).await?;
    let ours = cluster.side("tinykv", workload, load).await?;

    Ok(print(&compare(&ours, &theirs, load, rounds).await?, json)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_of_both_commands_parse() {
        let parse = |line: &str| Cli::try_parse_from(line.split(' ')).unwrap();

        let cli = parse("release-bench --tinykv t stage idle-writes --rounds 1 --seconds 0.5");
        let Command::Stage(args) = cli.command else { panic!("{cli:?}") };
        assert_eq!((cli.rounds, args.stage), (1, Stage::IdleWrites));

        let cli = parse("release-bench --tinykv t compare raw-get --members 1 --keys 10");
        let Command::Compare(args) = cli.command else { panic!("{cli:?}") };
        assert_eq!((args.workload, args.members, args.load.keys), (Workload::RawGet, 1, 10));
    }
}
