//! `tinykv key-mode`, and the notice of a command that pins raw keys.

use std::{
    io::{self, Write as _},
    time::Duration,
};

use clap::{Args, Subcommand};
use client::{Client, ClusterState};
use serde_json::json;
use types::{ApiMode, Code, KeyMode};

use super::{
    CliError, Format, Global,
    connection::{block_on, connect},
    output,
};

/// Arguments for `tinykv key-mode`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "In API mode v1, the first write pins the cluster to transactional or raw \
        keys. Requests of the other kind then fail with TK4101. TiDB needs transactional keys. \
        The setting storage.key-mode chooses the mode in advance.\n\nTo start over, delete ALL \
        keys and release the mode:\n  tinykv delete --prefix ''\n  tinykv key-mode release"
)]
pub(super) struct KeyModeArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Release the key mode of a cluster without keys, so that the next write pins it again.
    ///
    /// The command deletes no keys. It removes the old versions of deleted transactional keys, and
    /// merges regions that were split at raw keys. It needs all stores and the admin role.
    Release {
        /// How long to wait for stores, writers, GC and merges.
        #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = output::parse_duration)]
        wait: Duration,
    },
}

/// Tells the user when a command has pinned the key mode to raw keys, which rules out most features.
#[derive(Clone, Copy, Default)]
pub(super) struct PinNotice {
    is_unpinned: bool,
}

impl PinNotice {
    /// Must be called before the command's first write.
    pub(super) async fn new(client: &Client) -> Result<PinNotice, CliError> {
        if client.is_tikv() {
            return Ok(PinNotice::default());
        }
        let state = client.cluster_state().await?;
        Ok(PinNotice { is_unpinned: state.api_mode == ApiMode::V1 && state.key_mode.is_none() })
    }

    /// Returns the mode if it is newly pinned, and prints the notice if it is raw. A failed write can
    /// also pin the mode.
    pub(super) async fn check(&mut self, global: &Global, client: &Client) -> Option<KeyMode> {
        if !self.is_unpinned {
            return None;
        }
        let state = client.cluster_state().await;
        let state = state.inspect_err(|error| tracing::debug!(%error, "cannot fetch the key mode"));
        let mode = state.ok()?.key_mode?;

        self.is_unpinned = false;
        if mode == KeyMode::Raw {
            note(global, &format!("the key mode is now raw, so {}", consequence(mode)));
        }
        Some(mode)
    }
}

/// Runs `tinykv key-mode`.
pub(super) fn run(global: &Global, args: KeyModeArgs) -> Result<(), CliError> {
    let state = block_on(async {
        let client = connect(global).await?;
        if let Some(Action::Release { wait }) = args.action {
            client.release_key_mode(wait).await.map_err(release_error)?;
        }
        Ok(client.cluster_state().await?)
    })?;
    Ok(writeln!(io::stdout().lock(), "{}", show(state, global.output))?)
}

/// Prints an informational message to stderr, unless `--quiet` is set.
pub(super) fn note(global: &Global, message: &str) {
    if !global.quiet {
        eprintln!("{}: {message}", global.color.stderr().label("note"));
    }
}

fn show(state: ClusterState, format: Format) -> String {
    let name = state.key_mode.map(KeyMode::name);
    match (format, state.api_mode, state.key_mode) {
        (Format::Json, api, _) => json!({ "api_mode": api.name(), "key_mode": name }).to_string(),
        (Format::Plain, ..) => name.unwrap_or("none").to_owned(),
        (_, _, Some(mode)) => format!("key mode {mode} · {}", consequence(mode)),
        (_, ApiMode::V1, None) => "key mode not pinned · the next write decides".to_owned(),
        (_, ApiMode::V1Ttl, None) => "no key mode · API mode v1ttl holds only raw keys".to_owned(),
        (_, ApiMode::V2, None) => "no key mode · API mode v2 holds both kinds of keys".to_owned(),
    }
}

fn consequence(mode: KeyMode) -> &'static str {
    match mode {
        KeyMode::Raw => "this cluster rejects transactions and TiDB",
        KeyMode::Txn => "this cluster rejects raw writes",
    }
}

fn release_error(error: client::Error) -> CliError {
    let (cause, remedy) = match error.code() {
        Code::KeyModeConflict => (
            "The existing keys would be unreadable in the other key mode.",
            "list the keys with `tinykv scan`; `tinykv delete --prefix ''` deletes them all",
        ),
        Code::Timeout => (
            "A release needs every store, no writers, and no GC barrier on old versions.",
            "check `tinykv status` and `tinykv barriers`, then run the command again",
        ),
        Code::InvalidRequest => (
            "The cluster's API mode or settings rule out a release.",
            "run `tinykv key-mode` to see the cluster's state",
        ),
        _ => return error.into(),
    };
    CliError::from(error).with_cause(cause).with_remedy(remedy)
}
