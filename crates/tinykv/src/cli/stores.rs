//! `tinykv stores`: the stores of a cluster, and their way out of it.

use std::io::{self, Write as _};

use clap::{Args, Subcommand};
use serde_json::json;

use super::{
    CliError, Global,
    data::{block_on, connect},
    pd::{self, Method},
    status,
};

/// Arguments of `tinykv stores`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:\n  \
    tinykv stores             all stores, as in `tinykv status`\n  \
    tinykv stores remove 3    its replicas move to others; then it is gone for good")]
pub(super) struct StoresArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Clone, Copy, Debug, Subcommand)]
enum Action {
    /// Send a store away: its replicas move to others, and then it is gone for good.
    Remove {
        /// Its id.
        store: u64,
        /// Also if its replicas have no room on the others yet.
        #[arg(long)]
        force: bool,
    },
    /// Take back that a store was sent away, while it is not gone.
    Restore {
        /// Its id.
        store: u64,
    },
    /// Forget the stores that are gone for good.
    Forget,
}

/// Runs `tinykv stores`.
pub(super) fn run(global: &Global, args: StoresArgs) -> Result<(), CliError> {
    let (method, path, said) = match args.action {
        None => {
            let status = block_on(async { status::gather(global, &connect(global).await?).await })?;
            let text = status.stores_as(global.output);
            return Ok(io::stdout().lock().write_all(text.as_bytes())?);
        }
        Some(Action::Remove { store, force }) => {
            let path = format!("store/{store}{}", if force { "?force=true" } else { "" });
            let said = format!("store {store} is leaving: `tinykv status` says how far it is\n");
            (Method::Delete, path, said)
        }
        Some(Action::Restore { store }) => {
            let path = format!("store/{store}/state?state=Up");
            (Method::Post(json!({})), path, format!("store {store} stays\n"))
        }
        Some(Action::Forget) => {
            let path = "stores/remove-tombstone".to_owned();
            (Method::Delete, path, "stores that were gone are forgotten\n".to_owned())
        }
    };
    block_on(pd::ask(global, method, &path))
        .map_err(|error| error.listed_by("`tinykv stores` lists the stores with their ids"))?;
    if !global.quiet {
        io::stderr().lock().write_all(said.as_bytes())?;
    }
    Ok(())
}
