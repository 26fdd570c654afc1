//! `tinykv recover log`: lets a store rejoin after the loss of its Raft log, or after its volume was
//! restored from a snapshot.

use std::{io::Write as _, path::PathBuf};

use clap::Args;
use serde_json::json;
use server::{
    Roles,
    config::{Base, Flag},
    recovery,
};
use types::Code;

use super::scheduler::to_cli_error;
use crate::cli::{CliError, Format, Global, config, confirm::confirm, output::count};

/// Arguments for `tinykv recover log`.
#[derive(Debug, Args)]
pub(super) struct LogArgs {
    /// Data directory of the stopped node.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

/// Runs `tinykv recover log`.
pub(super) fn run(global: &Global, args: &LogArgs) -> Result<(), CliError> {
    let flag = |data: &PathBuf| Flag::new("--data", "node.data-dir", data.display().to_string());
    let roles = Roles { scheduler: false, store: true };
    let config =
        config::load(global, Base::Server, roles, args.data.iter().map(flag).collect())?.config;
    let masters = config.master_keys().map_err(to_cli_error)?;

    let data = &config.node.data_dir;
    let stores = recovery::stores_in(data).map_err(to_cli_error)?;
    if stores.is_empty() {
        return Err(CliError::new(
            Code::DataDirMismatch,
            format!("{} holds no store", data.display()),
        ));
    }

    let question = format!(
        "Reset replicas do not vote until a leader has rebuilt them, or `tinykv recover regions` \
         has chosen them. A region that has no other replica continues without the writes that \
         this directory lacks. Reset all replicas in {}?",
        data.display()
    );
    confirm(args.yes, &question)?;

    let mut out = std::io::stdout().lock();
    for (dir, store) in stores {
        let replicas = recovery::reset_lost_logs(&dir, &masters).map_err(to_cli_error)?;
        if global.output == Format::Json {
            writeln!(out, "{}", json!({ "store": store.0, "reset_replicas": replicas }))?;
        } else {
            writeln!(out, "store {store}: reset the log of {}", count(replicas, "replica"))?;
        }
    }

    let scheduler = server::config::scheduler_dir(data, 0);
    if scheduler.exists() {
        eprintln!(
            "If this volume was restored and the cluster has other scheduler members, move {} \
             away before you start the node. The only scheduler of a cluster must stay.",
            scheduler.display()
        );
    }
    Ok(())
}
