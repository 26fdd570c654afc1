//! Development tasks, run with `cargo xtask`.
//!
//! - `ci` runs the checks that every change must pass.
//! - `release-run` runs the suites before a release.
//! - `tidy` checks repository conventions that the compiler does not.
//! - `clients` runs third-party TiKV clients against tinykv.
//! - `figures` runs the benchmarks, and generates the manual's tables from the results.
//! - `package` builds the release packages.
//! - `exercise` prepares an exercise of the course.
//!
//! This crate links only `testkit`. It runs the product through cargo and the binaries, as a user
//! would.
#![forbid(unsafe_code)]

mod bank;
mod browser;
mod checks;
mod ci;
mod clients;
mod cluster;
mod course;
mod differential;
mod downstream;
mod examples;
mod faults;
mod figures;
mod fuzz;
mod git;
mod go_clients;
mod licences;
mod lint;
mod macos;
mod package;
mod programs;
mod release_run;
mod releases;
mod run;
mod simulator;
mod suites;
mod tidb;
mod tidy;

use std::{path::PathBuf, process::ExitCode};

use clap::{Parser, Subcommand};

#[derive(Debug, Parser)]
#[command(name = "cargo xtask", about = "Development tasks for tinykv")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the checks that every change must pass.
    Ci(ci::CiArgs),
    /// Run the suites on release builds, with new seeds. Fails if one is skipped.
    ReleaseRun(release_run::ReleaseRunArgs),
    /// Check repository conventions, for example that crate dependencies and on-disk formats match
    /// the documentation.
    Tidy,
    /// Test the release build against third-party TiKV clients, which are downloaded from their
    /// package registries.
    Clients,
    /// Run the benchmarks, record their results, and generate the manual's tables.
    Figures(figures::FiguresArgs),
    /// Build the Debian package, the tarball and the Python wheel.
    Package(package::PackageArgs),
    /// Copy the sources without the body of one function, for you to write again.
    Exercise(course::ExerciseArgs),
}

fn main() -> ExitCode {
    let root = root();
    let result = match Cli::parse().command {
        Command::Ci(args) => ci::run(&root, &args),
        Command::ReleaseRun(args) => release_run::run(&root, &args),
        Command::Tidy => tidy::run(&root).map(|executed| println!("{executed}")),
        Command::Figures(args) => figures::run(&root, &args),
        Command::Package(args) => package::run(&root, &args),
        Command::Exercise(args) => course::run(&root, &args),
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

/// Returns the workspace root.
///
/// The root is derived from `CARGO_MANIFEST_DIR`. The variable is read at run time, and its
/// compile-time value is only a fallback. Checkouts that share a target directory also share the
/// xtask binary, so the compile-time value may point to another checkout.
fn root() -> PathBuf {
    let built_in = || env!("CARGO_MANIFEST_DIR").into();
    let mut root = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(built_in));
    // Go up from dev/xtask to the workspace root.
    root.pop();
    root.pop();
    root
}
