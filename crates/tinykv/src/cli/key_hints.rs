//! Finds the keys that a read has missed because they were written with another API.

use std::time::Duration;

use bytes::Bytes;
use client::{Client, Direction};
use types::{ApiMode, KeyMode, KeyRange};

use super::CliError;

/// The longest delay that a hint may add to a command.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Where the missed keys are, and how to read them.
pub(super) struct Hint {
    pub(super) kind: &'static str,
    pub(super) remedy: &'static str,
}

const RAW: Hint = Hint { kind: "raw keys", remedy: "use --raw" };
const TXN: Hint = Hint { kind: "transactional keys", remedy: "use --txn" };
const ETCD: Hint = Hint {
    kind: "keys of the etcd API",
    remedy: "read it with etcdctl; the etcd API is only for metadata",
};

/// Searches for a key that a read in `mode` did not find.
pub(super) async fn for_key(client: &Client, mode: KeyMode, key: &Bytes) -> Option<Hint> {
    let range = KeyRange::point(key);
    match for_range(client, mode, range).await {
        Some(hint) => Some(hint),
        None => best_effort(async { Ok(client.has_etcd_key(key).await?.then_some(ETCD)) }).await,
    }
}

/// Searches a range that is empty in `mode`.
pub(super) async fn for_range(client: &Client, mode: KeyMode, range: KeyRange) -> Option<Hint> {
    best_effort(search_other_mode(client, mode, range)).await
}

/// The command's own result stands without a hint, for example if the user's role forbids a search.
async fn best_effort(search: impl Future<Output = Result<Option<Hint>, CliError>>) -> Option<Hint> {
    let result = tokio::time::timeout(SEARCH_TIMEOUT, search).await.ok()?;
    result.inspect_err(|error| tracing::debug!(code = ?error.code(), "key search failed")).ok()?
}

async fn search_other_mode(
    client: &Client,
    mode: KeyMode,
    range: KeyRange,
) -> Result<Option<Hint>, CliError> {
    let state = client.cluster_state().await?;
    if state.api_mode != ApiMode::V2 && state.key_mode.is_none_or(|pinned| pinned == mode) {
        return Ok(None);
    }

    let (hint, keys) = match mode {
        KeyMode::Txn => (RAW, client.raw().scan_with(range, 1, Direction::Forward, true).await?),
        KeyMode::Raw => {
            let txn = client.txn().begin().await?;
            (TXN, txn.scan_with(range, 1, Direction::Forward, true).await?)
        }
    };
    Ok((!keys.is_empty()).then_some(hint))
}
