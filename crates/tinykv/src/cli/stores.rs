//! `tinykv stores`: lists, labels and decommissions stores, and evicts their leaders.

use std::{
    io::{self, Write as _},
    time::Duration,
};

use clap::{Args, Subcommand};
use client::admin::AdminError;
use health::Faults;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{
    CliError, Exit, Global,
    connection::{block_on, connect},
    output::{parse_assignment, parse_duration, warn},
    pd::{self, Method},
    status,
};

/// The delays between two checks of `stores wait`, and between two of its progress lines.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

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
    /// Decommission stores: move their replicas to other stores, then remove them permanently.
    Remove {
        /// IDs of the stores to decommission. Name them together, so that data moves only once.
        #[arg(required = true, value_name = "STORE", value_delimiter = ',')]
        stores: Vec<u64>,
        /// Start the decommission even if the remaining stores cannot take over the replicas yet.
        #[arg(long)]
        force: bool,
    },
    /// Wait until no replicas are moving, and all decommissions have ended.
    ///
    /// Exits with 0 once the scheduler has found nothing to move for ten seconds, and with 8 if
    /// that has not happened in time. It does not check the cluster's health.
    Wait {
        /// Give up after this long [default: no limit].
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        up_to: Option<Duration>,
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
        Some(Action::Remove { stores, force }) => return block_on(remove(global, &stores, force)),
        Some(Action::Wait { up_to }) => return block_on(wait(global, up_to)),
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

    block_on(change(global, method, &path, &message))
}

/// Sends a request, and prints `message` if it succeeds.
async fn change(
    global: &Global,
    method: Method,
    path: &str,
    message: &str,
) -> Result<(), CliError> {
    pd::request(global, method, path).await.map_err(|error| {
        error.with_remedy_if_invalid("run `tinykv stores` to list the stores and their IDs")
    })?;
    if !global.quiet {
        io::stderr().lock().write_all(message.as_bytes())?;
    }
    Ok(())
}

async fn remove(global: &Global, stores: &[u64], is_forced: bool) -> Result<(), CliError> {
    let with: String = stores[1..].iter().map(|other| format!("&with={other}")).collect();
    change(global, Method::Delete, &format!("store/{}?force={is_forced}{with}", stores[0]), "")
        .await?;

    for store in stores.iter().filter(|_| !global.quiet) {
        let hint = "run `tinykv status` to follow the progress";
        writeln!(io::stderr(), "decommissioning store {store}; {hint}")?;
    }
    Ok(())
}

async fn wait(global: &Global, limit: Option<Duration>) -> Result<(), CliError> {
    let admin = pd::admin(global)?;
    let started_at = Instant::now();
    let mut report_at = started_at;
    let mut has_responded = false;

    loop {
        let state =
            match admin.get::<Faults>("/pd/api/v1/faults").await {
                Ok(Faults { is_settled: Some(true), .. }) => return Ok(()),
                Ok(Faults { rebalancing, .. }) => rebalancing
                    .map_or("the scheduler is looking for data to move".into(), |it| it.describe()),
                // The scheduler may fail over during a long wait.
                Err(
                    error @ (AdminError::Failed(_) | AdminError::Rejected { status: 500.., .. }),
                ) if has_responded => error.to_string(),
                Err(error) => return Err(error.into()),
            };
        has_responded = true;

        if limit.is_some_and(|limit| started_at.elapsed() >= limit) {
            writeln!(io::stderr(), "not finished: {state}")?;
            return Err(CliError::silent(Exit::Unhealthy));
        }
        if Instant::now() >= report_at && !global.quiet {
            report_at += REPORT_INTERVAL;
            writeln!(io::stderr(), "{state}")?;
        }
        sleep(POLL_INTERVAL).await;
    }
}
