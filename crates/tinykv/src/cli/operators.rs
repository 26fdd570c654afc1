//! `tinykv operators`: what is being done to regions, and what somebody wants done to them.

use std::io::{self, Write as _};

use bytes::Bytes;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use types::{ApiMode, KeyMode};

use super::{
    CliError, Format, Global,
    data::{Key, SpaceArgs, block_on, parse_key},
    pd::{self, Method},
};

/// Arguments of `tinykv operators`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:\n  \
    tinykv operators                          what is being done\n  \
    tinykv operators transfer-leader 42 3     store 3 leads region 42\n  \
    tinykv operators split 42 user/5000       a region begins at that key")]
pub(super) struct OperatorsArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// What is being done to a region, or was done in the last minutes.
    Show {
        /// The region's id.
        region: u64,
    },
    /// Give up what is being done to a region.
    Cancel {
        /// The region's id.
        region: u64,
    },
    /// Have a store lead a region.
    TransferLeader {
        /// The region's id.
        region: u64,
        /// The store that leads it then.
        to: u64,
    },
    /// Move a replica.
    TransferPeer {
        /// The region's id.
        region: u64,
        /// The store that has it.
        from: u64,
        /// The store that gets it.
        to: u64,
    },
    /// Add a replica.
    AddPeer {
        /// The region's id.
        region: u64,
        /// The store that gets it.
        store: u64,
    },
    /// Remove a replica.
    RemovePeer {
        /// The region's id.
        region: u64,
        /// The store that has it.
        store: u64,
    },
    /// Cut a region: at keys, or in the middle.
    Split {
        /// The region's id.
        region: u64,
        /// Where new regions begin.
        #[arg(value_parser = parse_key)]
        keys: Vec<Key>,
        #[command(flatten)]
        space: SpaceArgs,
    },
}

/// Runs `tinykv operators`.
pub(super) fn run(global: &Global, args: OperatorsArgs) -> Result<(), CliError> {
    let answer = block_on(async {
        let (method, path) = match args.action {
            None => (Method::Get, "operators".to_owned()),
            Some(Action::Show { region }) => (Method::Get, format!("operators/{region}")),
            Some(Action::Cancel { region }) => (Method::Delete, format!("operators/{region}")),
            Some(action) => (Method::Post(wanted(global, action).await?), "operators".to_owned()),
        };
        let remedy =
            "`tinykv regions` lists regions and their stores, `tinykv operators` what is under way";
        pd::ask(global, method, &path).await.map_err(|error| error.listed_by(remedy))
    })?;
    let text = match (global.output, &answer) {
        (Format::Json, _) => format!("{answer}\n"),
        (_, Value::Array(lines)) => lines.iter().map(line).collect(),
        (_, answer) => line(answer),
    };
    Ok(io::stdout().lock().write_all(text.as_bytes())?)
}

fn line(value: &Value) -> String {
    value.as_str().map_or_else(|| format!("{value}\n"), |text| format!("{text}\n"))
}

/// What PD's path takes.
async fn wanted(global: &Global, action: Action) -> Result<Value, CliError> {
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
        Action::Split { region, keys, .. } if keys.is_empty() => {
            json!({ "name": "split-region", "region_id": region, "policy": "approximate" })
        }
        Action::Split { region, keys, space } => {
            let client = space.connect(global).await?;
            let state = client.cluster_state().await?;
            let is_known = space.raw || space.txn || state.key_mode.is_some();
            if state.api_mode == ApiMode::V1 && !is_known {
                let message = "nothing is written yet, so nobody knows what kind of keys these are";
                return Err(CliError::usage(message)
                    .with_remedy("say --raw or --txn: the cluster takes no others then"));
            }
            let layout = match space.mode(&client).await? {
                KeyMode::Raw => client.layout(),
                KeyMode::Txn => client.txn_layout(),
            };
            let stored = |Key(key): Key| hex(&layout.region_key(&layout.request_key(key)));
            let keys: Vec<String> = keys.into_iter().map(stored).collect();
            json!({ "name": "split-region", "region_id": region, "policy": "usekey", "keys": keys })
        }
        Action::Show { .. } | Action::Cancel { .. } => Value::Null,
    })
}

fn hex(key: &Bytes) -> String {
    key.iter().map(|byte| format!("{byte:02X}")).collect()
}
