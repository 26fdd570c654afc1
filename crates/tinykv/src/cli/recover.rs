//! `tinykv recover`: disaster recovery for failures that a cluster cannot survive on its own.
//!
//! Each subcommand collects the surviving state and prints a plan, including what may be lost. It
//! changes nothing until the user confirms, either at the prompt or with `--yes`.

mod log;
mod lost_state;
mod regions;
mod scheduler;

use clap::{Args, Subcommand};

use super::{CliError, Global};

/// Arguments for `tinykv recover`.
#[derive(Debug, Args)]
pub(super) struct RecoverArgs {
    #[command(subcommand)]
    command: RecoverCommand,
}

#[derive(Debug, Subcommand)]
enum RecoverCommand {
    /// Rebuild a lost scheduler data directory from the metadata on the stores.
    Scheduler(scheduler::SchedulerArgs),
    /// Recover regions that have permanently lost quorum, using their surviving replicas. May lose
    /// data.
    Regions(regions::RegionsArgs),
    /// Reset the replicas of a stopped node whose Raft log is lost, or whose volume was restored from
    /// a snapshot. They do not vote until they are repaired.
    Log(log::LogArgs),
}

/// Runs `tinykv recover`.
pub(super) fn run(global: &Global, args: RecoverArgs) -> Result<(), CliError> {
    match args.command {
        RecoverCommand::Scheduler(args) => scheduler::run(global, args),
        RecoverCommand::Regions(args) => regions::run(global, args),
        RecoverCommand::Log(args) => log::run(global, &args),
    }
}
