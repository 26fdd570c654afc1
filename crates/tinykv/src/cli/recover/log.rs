//! `tinykv recover log`: makes the engine of a store usable after the loss of its Raft log.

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
    /// Data directory of the stopped store.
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
        "The replicas of a store without its log do not vote until a leader has rebuilt them, or \
         `tinykv recover regions` has chosen them. A region that has no other replica loses the \
         writes since its last flush. Reset the lost logs in {}?",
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
    Ok(())
}
