//! The simulator's command line. Run `cargo run --release -p sim -- help` to list the commands.

#![forbid(unsafe_code)]

mod cli;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use cli::Output;
// Replaces `malloc`, in which a simulation would spend a sixth of its time.
use allocator as _;
use sim::{
    convergence::Clusters,
    etcd::Etcd,
    raft::RaftGroup,
    store::{Expiry, Feeds, Idle, Serializable, Stores},
};

/// Runs tinykv's cores in a deterministic simulation with fault injection.
#[derive(Parser)]
#[command(name = "sim")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Simulates a single Raft group.
    #[command(flatten)]
    Raft(cli::Command),
    /// Simulates a cluster of stores with multiple regions.
    Store {
        /// The command to run.
        #[command(subcommand)]
        command: cli::Command,
    },
    /// Simulates a cluster of stores with consumers of change feeds.
    Feed {
        /// The command to run.
        #[command(subcommand)]
        command: cli::Command,
    },
    /// Simulates a cluster of stores with serializable transactions.
    Serializable {
        /// The command to run.
        #[command(subcommand)]
        command: cli::Command,
    },
    /// Simulates a cluster of stores with expiring keys and counters.
    Expiry {
        /// The command to run.
        #[command(subcommand)]
        command: cli::Command,
    },
    /// Simulates a cluster with the real scheduler and modelled stores.
    Scheduler {
        /// The command to run.
        #[command(subcommand)]
        command: cli::Command,
    },
    /// Simulates a scheduler group with clients of its etcd API.
    Etcd {
        /// The command to run.
        #[command(subcommand)]
        command: cli::Command,
    },
    /// Simulates a cluster of stores with idle periods.
    Idle {
        /// The command to run.
        #[command(subcommand)]
        command: cli::Command,
    },
    /// Measures the resource usage and failover time of a three-member scheduler group in a large
    /// cluster.
    BenchSchedulers {
        /// Number of stores. The stores are stubs that only send heartbeats.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(3..=1_000))]
        stores: u64,
        /// Number of regions. There must be at least one per store.
        #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1_000..=10_000_000))]
        regions: u64,
        /// Instead, measure the scheduling steps with five replicas, unequal zones, a lost zone and
        /// a failover. Uses at least ten stores, and prints JSON.
        #[arg(long)]
        steps: bool,
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: Output,
    },
}

fn main() -> ExitCode {
    let succeeded = match Arguments::parse().command {
        Command::Raft(command) => command.execute::<RaftGroup>(),
        Command::Store { command } => command.execute::<Stores>(),
        Command::Feed { command } => command.execute::<Feeds>(),
        Command::Serializable { command } => command.execute::<Serializable>(),
        Command::Expiry { command } => command.execute::<Expiry>(),
        Command::Scheduler { command } => command.execute::<Clusters>(),
        Command::Etcd { command } => command.execute::<Etcd>(),
        Command::Idle { command } => command.execute::<Idle>(),
        Command::BenchSchedulers { stores, regions, steps: true, .. } => {
            let stages = sim::large::steps::measure(stores.max(10), regions);
            println!("{:#}", serde_json::json!(stages));
            true
        }
        Command::BenchSchedulers { stores, regions, output, .. } => {
            bench_schedulers(stores, regions, output)
        }
    };
    if succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[cfg(feature = "marks")]
fn bench_schedulers(stores: u64, regions: u64, output: Output) -> bool {
    let stores = stores.to_string();
    let regions = regions.to_string();
    run_without_probes(&["bench-schedulers", "--stores", &stores, "--regions", &regions], output)
}

/// Rebuilds the simulator without the `marks` feature and runs `command` with it. Release binaries
/// contain no coverage probes, so benchmarks must not include their overhead.
#[cfg(feature = "marks")]
fn run_without_probes(command: &[&str], output: Output) -> bool {
    let output = if output == Output::Json { "json" } else { "table" };
    let status = cargo()
        .args(["run", "-q", "--release", "-p", "sim", "--no-default-features", "--"])
        .args(command)
        .args(["-o", output])
        .status();
    match status {
        Ok(status) => status.success(),
        Err(error) => {
            eprintln!("cannot run cargo to rebuild sim without the `marks` feature: {error}");
            false
        }
    }
}

/// Returns a Cargo command without the variables that describe this package. The build script of
/// `ring` reruns when they change, and Cargo would then rebuild every crate that depends on it.
#[cfg(feature = "marks")]
fn cargo() -> std::process::Command {
    let program = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = std::process::Command::new(program);
    for (variable, _) in std::env::vars_os() {
        let name = variable.to_string_lossy();
        if name.starts_with("CARGO_MANIFEST_") || name.starts_with("CARGO_PKG_") {
            command.env_remove(&variable);
        }
    }
    command
}

/// Runs the scheduler benchmark and prints the results.
#[cfg(not(feature = "marks"))]
fn bench_schedulers(stores: u64, regions: u64, output: Output) -> bool {
    let found = sim::large::measure(stores, regions);
    match output {
        Output::Json => println!("{:#}", serde_json::json!(found)),
        Output::Table => {
            println!("scheduler failover with {stores} stores, {regions} regions and 3 members");
            println!("leader memory:                     {:.0} bytes per region", found.bytes);
            println!("idle CPU per minute, all members:  {:.1} us per region", found.idle_micros);
            println!("CPU from crash to convergence:     {:.1} us per region", found.change_micros);
            println!("new leader elected after:          {:.1} s", found.leads_after);
            println!("all regions reported after:        {:.1} s", found.knows_after);
            println!("cluster converged after:           {:.1} s", found.rests_after);
            println!("patrol CPU with placement rules:   {:.2} of that without", found.policy_cost);
        }
    }
    true
}
