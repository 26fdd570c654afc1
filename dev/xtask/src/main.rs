//! The project's chores. `cargo xtask ci` is what a change must pass; `cargo xtask campaign` runs every proof at length;
//! `cargo xtask tidy` are the facts about the repository that no compiler checks; `cargo xtask clients` runs other people's
//! clients; `cargo xtask package` makes what users install.
//!
//! This crate knows nothing of the others: it runs them as a user would, through cargo and their binaries.
#![forbid(unsafe_code)]

mod bank;
mod campaign;
mod checks;
mod ci;
mod clients;
mod cluster;
mod faults;
mod package;
mod programs;
mod run;
mod simulator;
mod sources;
mod tidy;

use std::{path::PathBuf, process::ExitCode};

use clap::{Parser, Subcommand};

#[derive(Debug, Parser)]
#[command(name = "cargo xtask", about = "The project's chores")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// What a change must pass, in named steps.
    Ci(ci::CiArgs),
    /// Every proof at length, with a table of what was executed.
    Campaign(campaign::CampaignArgs),
    /// Facts about the repository: the crate graph, purity of cores, formats that are written down, and the like.
    Tidy,
    /// TiKV clients by other people, from the package registries, against the release build.
    Clients,
    /// What users install: a Debian package, an archive, a Python wheel.
    Package(package::PackageArgs),
}

fn main() -> ExitCode {
    let root = root();
    let result = match Cli::parse().command {
        Command::Ci(args) => ci::run(&root, &args),
        Command::Campaign(args) => campaign::run(&root, &args),
        Command::Tidy => tidy::run(&root).map(|executed| println!("{executed}")),
        Command::Package(args) => package::run(&root, &args),
        Command::Clients => clients::run(&root).map(|executed| println!("{executed}")),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// The folder of the workspace, as Cargo says when it starts this: a build that several checkouts share was made in
/// another one, perhaps.
fn root() -> PathBuf {
    let built_in = || env!("CARGO_MANIFEST_DIR").into();
    let mut root = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(built_in));
    // The package is dev/xtask.
    root.pop();
    root.pop();
    root
}
