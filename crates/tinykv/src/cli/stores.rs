//! `tinykv stores`: lists, labels and decommissions stores, and evicts their leaders.

use std::io::{self, Write as _};

use clap::{Args, Subcommand};
use serde_json::json;

use super::{
    CliError, Global,
    data::{block_on, connect},
    output::{parse_assignment, warn},
    pd::{self, Method},
    status,
};

/// Arguments for `tinykv stores`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "Examples:\n  tinykv stores             list all stores, as in `tinykv status`\n  tinykv \
         stores remove 3    decommission store 3\n\n\
         A removed store is in the state \"decommissioning\" (PD's Offline) while its replicas move, \
         and in the state \"tombstone\" afterwards. See `tinykv status --help` for all states."
)]
pub(super) struct StoresArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Decommission a store: move its replicas to other stores, then remove the store permanently.
    Remove {
        /// ID of the store to decommission.
        store: u64,
        /// Start the decommission even if the remaining stores cannot take over the replicas yet.
        #[arg(long)]
        force: bool,
    },
    /// Cancel the decommission of a store. A completed decommission cannot be cancelled.
    Restore {
        /// ID of the store to return to service.
        store: u64,
    },
    /// Delete the records of all decommissioned (tombstone) stores.
    Forget,
    /// Set or remove labels of a store, such as its zone. They override the store's node.labels.
    Label {
        /// ID of the store to label.
        store: u64,
        /// Labels to set. An empty value removes the label.
        #[arg(required = true, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse_assignment)]
        labels: Vec<(String, String)>,
    },
    /// Move all leaders off a store and keep them off, for example before maintenance.
    ///
    /// The store keeps its replicas, and keeps leading any region that no other store can lead. The
    /// eviction survives restarts, until `tinykv stores allow-leaders` ends it.
    EvictLeaders {
        /// ID of the store to move leaders off.
        store: u64,
    },
    /// End a manual eviction, so that the store gets its leaders back.
    AllowLeaders {
        /// ID of the evicted store.
        store: u64,
    },
}

/// Runs `tinykv stores`.
pub(super) fn run(global: &Global, args: StoresArgs) -> Result<(), CliError> {
    let (method, path, message) = match args.action {
        None => {
            let snapshot =
                block_on(async { status::snapshot(global, &connect(global).await?).await })?;
            for route in &snapshot.unread_routes {
                warn(global, &route.to_string());
            }
            let text = status::Status::new(&snapshot).stores_as(global.output);
            return Ok(io::stdout().lock().write_all(text.as_bytes())?);
        }
        Some(Action::Remove { store, force }) => {
            let path = format!("store/{store}{}", if force { "?force=true" } else { "" });
            let message = format!(
                "decommissioning store {store}; run `tinykv status` to follow the progress\n"
            );
            (Method::Delete, path, message)
        }
        Some(Action::Restore { store }) => {
            let path = format!("store/{store}/state?state=Up");
            (Method::Post(json!({})), path, format!("store {store} is in service\n"))
        }
        Some(Action::Label { store, labels }) => {
            let message = format!("updated the labels of store {store}\n");
            (Method::Post(labels.into_iter().collect()), format!("store/{store}/label"), message)
        }
        Some(Action::EvictLeaders { store }) => {
            let body = json!({ "name": "evict-leader-scheduler", "store_id": store });
            let message = format!(
                "evicting the leaders of store {store}; run `tinykv stores` to follow the progress\n"
            );
            (Method::Post(body), "schedulers".to_owned(), message)
        }
        Some(Action::AllowLeaders { store }) => {
            let path = format!("schedulers/evict-leader-scheduler-{store}");
            (Method::Delete, path, format!("ended the manual eviction of store {store}\n"))
        }
        Some(Action::Forget) => {
            let path = "stores/remove-tombstone".to_owned();
            (Method::Delete, path, "deleted the records of decommissioned stores\n".to_owned())
        }
    };

    block_on(pd::request(global, method, &path)).map_err(|error| {
        error.with_remedy_if_invalid("run `tinykv stores` to list the stores and their IDs")
    })?;
    if !global.quiet {
        io::stderr().lock().write_all(message.as_bytes())?;
    }
    Ok(())
}
