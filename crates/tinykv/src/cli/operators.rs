//! `tinykv operators`: lists, creates and cancels the scheduler's region operators, through PD's
//! HTTP API.

use std::{
    io::{self, Write as _},
    time::Duration,
};

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use types::{ApiMode, Bytes, KeyMode, KeyRange};

use super::{
    CliError, Format, Global,
    connection::{block_on, connect},
    data::{Key, ScopeArgs, parse_key},
    key_mode::note,
    pd::{self, Method},
};

/// How long a split at keys waits for its regions. The operator keeps running afterwards.
const SPLIT_WAIT: Duration = Duration::from_secs(5);

/// Arguments for `tinykv operators`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "An operator is a scheduling task for one region, such as a leader transfer, a replica \
         move or a split.\n\n\
         Examples:\n  tinykv operators                          list the running operators\n  \
         tinykv operators transfer-leader 42 3     make store 3 the leader of region 42\n  tinykv \
         operators split 42 user/5000       split region 42 at the key user/5000"
)]
pub(super) struct OperatorsArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the running or recently finished operator of a region.
    Show {
        /// ID of the region to inspect.
        region: u64,
    },
    /// Cancel the running operator of a region.
    Cancel {
        /// ID of the region whose operator should be cancelled.
        region: u64,
    },
    /// Transfer the leadership of a region to another store.
    TransferLeader {
        /// ID of the region whose leadership should be transferred.
        region: u64,
        /// ID of the store that should become the leader.
        to: u64,
    },
    /// Move a replica of a region from one store to another.
    TransferPeer {
        /// ID of the region whose replica should be moved.
        region: u64,
        /// ID of the store to move the replica from.
        from: u64,
        /// ID of the store to move the replica to.
        to: u64,
    },
    /// Add a replica of a region to a store.
    AddPeer {
        /// ID of the region to add a replica to.
        region: u64,
        /// ID of the store to place the new replica on.
        store: u64,
    },
    /// Remove a replica of a region from a store.
    RemovePeer {
        /// ID of the region to remove a replica from.
        region: u64,
        /// ID of the store to remove the replica from.
        store: u64,
    },
    /// Move the replicas and the leader of a region to the stores that recent scattering has used
    /// least.
    Scatter {
        /// ID of the region to scatter.
        region: u64,
    },
    /// Split a region at the given keys, or approximately in half.
    Split {
        /// ID of the region to split.
        region: u64,
        /// Keys to split at, in any order. Each key becomes the start key of a new region.
        #[arg(value_parser = parse_key)]
        keys: Vec<Key>,
        #[command(flatten)]
        scope: ScopeArgs,
    },
}

/// Runs `tinykv operators`.
pub(super) fn run(global: &Global, args: OperatorsArgs) -> Result<(), CliError> {
    let response = block_on(async {
        let mut last_split_key = None;
        let (method, path) = match args.action {
            None => (Method::Get, "operators".to_owned()),
            Some(Action::Show { region }) => (Method::Get, format!("operators/{region}")),
            Some(Action::Cancel { region }) => (Method::Delete, format!("operators/{region}")),
            Some(action) => {
                let body = request_body(global, action, &mut last_split_key).await?;
                (Method::Post(body), "operators".to_owned())
            }
        };
        let remedy = "run `tinykv regions` to list regions and their stores, or `tinykv operators` to list \
             running operators";
        let response = pd::request(global, method, &path)
            .await
            .map_err(|error| error.with_remedy_if_invalid(remedy))?;

        if let Some(key) = last_split_key {
            let waited =
                tokio::time::timeout(SPLIT_WAIT.min(global.timeout), wait_for_split(global, key))
                    .await;
            if !matches!(waited, Ok(Ok(()))) {
                note(global, "the split has not finished yet; see `tinykv operators`");
            }
        }
        Ok(response)
    })?;

    let text = match (global.output, &response) {
        (Format::Json, _) => format!("{response}\n"),
        (_, Value::Array(lines)) => lines.iter().map(line).collect(),
        (_, response) => line(response),
    };
    Ok(io::stdout().lock().write_all(text.as_bytes())?)
}

/// Waits until the scheduler knows a region that starts at `key`, so that a script can use it.
async fn wait_for_split(global: &Global, key: Bytes) -> Result<(), CliError> {
    let client = connect(global).await?;
    loop {
        let regions = client.regions(KeyRange::point(&key), 1).await?;
        if regions.iter().any(|info| info.region.range.start == key && info.leader.is_some()) {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn line(value: &Value) -> String {
    value.as_str().map_or_else(|| format!("{value}\n"), |text| format!("{text}\n"))
}

/// Builds the JSON body for PD's `POST /operators`. A split at keys also sets `last_split_key`.
async fn request_body(
    global: &Global,
    action: Action,
    last_split_key: &mut Option<Bytes>,
) -> Result<Value, CliError> {
    Ok(match action {
        Action::TransferLeader { region, to } => {
            json!({ "name": "transfer-leader", "region_id": region, "to_store_id": to })
        }
        Action::TransferPeer { region, from, to } => {
            json!({ "name": "transfer-peer", "region_id": region, "from_store_id": from, "to_store_id": to })
        }
        Action::AddPeer { region, store } => {
            json!({ "name": "add-peer", "region_id": region, "store_id": store })
        }
        Action::RemovePeer { region, store } => {
            json!({ "name": "remove-peer", "region_id": region, "store_id": store })
        }
        Action::Scatter { region } => json!({ "name": "scatter-region", "region_id": region }),
        Action::Split { region, keys, .. } if keys.is_empty() => {
            json!({ "name": "split-region", "region_id": region, "policy": "approximate" })
        }
        Action::Split { region, keys, scope } => {
            let client = scope.connect(global).await?;
            let state = client.cluster_state().await?;
            let has_key_mode = scope.named_mode().is_some() || state.key_mode.is_some();
            if state.api_mode == ApiMode::V1 && !has_key_mode {
                let message = "cannot encode the split keys: the cluster has no key mode yet, because \
                     nothing has been written";
                return Err(CliError::usage(message).with_remedy(
                    "pass --raw or --txn; a raw split rules out transactions until `tinykv \
                     key-mode release`",
                ));
            }

            let layout = match scope.mode(&client).await? {
                KeyMode::Raw => client.layout(),
                KeyMode::Txn => client.txn_layout(),
            };
            let encode_key = |Key(key): Key| layout.region_key(&layout.request_key(key));
            let keys: Vec<Bytes> = keys.into_iter().map(encode_key).collect();
            *last_split_key = keys.iter().max().cloned();
            let keys: Vec<String> = keys.iter().map(hex::encode_upper).collect();
            json!({ "name": "split-region", "region_id": region, "policy": "usekey", "keys": keys })
        }
        Action::Show { .. } | Action::Cancel { .. } => Value::Null,
    })
}
