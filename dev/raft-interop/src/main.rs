//! The benchmark's command line. Run it with
//! `cargo run --release --manifest-path dev/raft-interop/Cargo.toml -- bench`.

#![forbid(unsafe_code)]

use std::{error::Error, process};

use clap::{Parser, ValueEnum};
use raft_interop::bench::{self, Comparison, IdleResult, Kind};

/// Compares tinykv's Raft core with raft-rs 0.7.
#[derive(Parser)]
#[command(name = "raft-interop")]
enum Command {
    /// Benchmarks both implementations.
    Bench {
        /// Number of rounds. Results are medians over the rounds.
        #[arg(long, default_value_t = 7)]
        rounds: usize,
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: Output,
    },
    /// Measures idle Raft groups in this process. Used internally by `bench`.
    #[command(hide = true)]
    BenchIdle {
        /// The Raft implementation to measure.
        kind: Kind,
        /// Number of Raft groups.
        groups: usize,
    },
}

/// The output format for results.
#[derive(Clone, Copy, ValueEnum)]
enum Output {
    Table,
    Json,
}

fn main() {
    match Command::parse() {
        Command::Bench { rounds, output } => {
            let result = bench::compare(rounds, |kind, groups| {
                idle_in_child(kind, groups).expect("idle group benchmark should succeed")
            });
            match output {
                Output::Json => println!("{:#}", serde_json::json!(result)),
                Output::Table => print_comparison(&result),
            }
        }
        Command::BenchIdle { kind, groups } => {
            println!("{}", serde_json::json!(bench::measure_idle(kind, groups)));
        }
    }
}

fn print_comparison(result: &Comparison) {
    println!("{:<20}  batch  proposals/s  messages/proposal", "variant");
    for speed in &result.proposals_per_second {
        println!(
            "{:<20}  {:>5}  {:>11.0}  {:>17.3}",
            speed.name, speed.batch, speed.proposals, speed.messages
        );
    }
    println!();

    println!("batch 1, relative to raft-rs with batch_append:  {:.2}", result.batch1_ratio);
    println!("batch 64, relative to default raft-rs:           {:.2}", result.batch64_ratio);
    println!("batch 64, relative to raft-rs with batch_append: {:.2}", result.batch64_append_ratio);

    for idle in &result.idle {
        println!(
            "{} idle groups: {:.0} ns per group per tick (raft-rs {:.0}, ratio {:.2}), \
             {:.0} bytes per peer (raft-rs {:.0})",
            idle.groups,
            idle.ours.nanoseconds,
            idle.theirs.nanoseconds,
            idle.time_ratio,
            idle.ours.bytes,
            idle.theirs.bytes
        );
    }
}

/// Runs the idle benchmark in a child process, so that the measured memory usage covers only the
/// Raft groups.
fn idle_in_child(kind: Kind, groups: usize) -> Result<IdleResult, Box<dyn Error>> {
    let kind = match kind {
        Kind::Ours => "ours",
        Kind::RaftRs => "raft-rs",
    };
    let output = process::Command::new(std::env::current_exe()?)
        .args(["bench-idle", kind, &groups.to_string()])
        .output()?;
    Ok(serde_json::from_slice(&output.stdout)?)
}
