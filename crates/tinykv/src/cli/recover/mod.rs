//! `tinykv recover`: for the nights on which more is lost than a cluster survives by itself.
//!
//! Each command collects what is left, says what it will do and what may be missing, and does nothing before somebody has
//! said yes: at a terminal, or with `--yes`.

mod hint;
mod regions;
mod scheduler;

use clap::{Args, Subcommand};

use super::{CliError, Global};

pub(super) use hint::{lost_majorities, needed_stores};

/// Arguments of `tinykv recover`.
#[derive(Debug, Args)]
pub(super) struct RecoverArgs {
    #[command(subcommand)]
    command: RecoverCommand,
}

#[derive(Debug, Subcommand)]
enum RecoverCommand {
    /// Make a scheduler anew whose folder is lost, from what the stores know.
    Scheduler(scheduler::SchedulerArgs),
    /// Bring regions back whose majority is lost for good, from what is left.
    Regions(regions::RegionsArgs),
}

/// Runs `tinykv recover`.
pub(super) fn run(global: &Global, args: RecoverArgs) -> Result<(), CliError> {
    match args.command {
        RecoverCommand::Scheduler(args) => scheduler::run(global, args),
        RecoverCommand::Regions(args) => regions::run(global, args),
    }
}
