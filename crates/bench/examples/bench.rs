//! Builds `tinykv bench` as a standalone binary, for working on the load generator itself.
//!
//! `cargo run --release -p bench --example bench -- bench raw-get --target echo`

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Debug, Parser)]
struct Cli {
    /// Comma-separated scheduler addresses.
    #[arg(
        short = 'e',
        long,
        global = true,
        value_delimiter = ',',
        default_value = "127.0.0.1:2379"
    )]
    endpoints: Vec<String>,
    /// Output format: `json` or `table`.
    #[arg(short = 'o', long, global = true, default_value = "table")]
    output: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Generate load and report throughput and latency.
    Bench(bench::BenchArgs),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let Command::Bench(args) = cli.command;
    match bench::run(args, &cli.endpoints, cli.output == "json") {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{}: {error}", error.code());
            ExitCode::FAILURE
        }
    }
}
