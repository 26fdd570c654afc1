//! Carries the default kind of key of each keyspace to the target of a restore or a copy, so that
//! commands without `--raw` or `--txn` find the data as they did in the source.
//!
//! The default changes before the first key is written, so an interrupted run leaves no keys under
//! the wrong one.

use client::{Client, KeyLayout, Keyspace, KeyspaceState, keyspace::DEFAULT_NAME};
use types::{KeyMode, KeyRange, keyspace::DEFAULT_KEY_MODE};

use super::retry::{is_final, with_retries};
use crate::{Error, Result};

/// The part of a keyspace that a restore or a copy makes equal to its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extent {
    /// All keys of both kinds.
    AllKeys,
    /// A prefix, one kind of key, or the missing keys. Applications may rely on the other keys.
    SomeKeys,
}

/// Returns the wanted default of each target keyspace, or only of the `selected` one. A source
/// without `keyspaces` has the default `key_mode`.
pub(super) fn of_source<'a>(
    keyspaces: &'a [Keyspace],
    selected: Option<&'a str>,
    key_mode: KeyMode,
) -> Vec<(&'a str, KeyMode)> {
    if keyspaces.is_empty() {
        return vec![(selected.unwrap_or(DEFAULT_NAME), key_mode)];
    }
    let keyspaces = keyspaces.iter().filter(|it| selected.is_none_or(|name| name == it.name));
    keyspaces.map(|it| (&*it.name, default_of(it))).collect()
}

/// Sets the `wanted` defaults in a v2 cluster. `client` must use full keys. Returns a warning for
/// each keyspace that keeps another default.
pub(super) async fn adopt(
    client: &Client,
    wanted: &[(&str, KeyMode)],
    extent: Extent,
) -> Result<Vec<String>> {
    let mut existing = with_retries(async || client.keyspaces().await).await?;
    existing.retain(|keyspace| keyspace.state < KeyspaceState::Archived);
    existing.sort_unstable_by(|a, b| a.name.cmp(&b.name));

    let mut warnings = Vec::new();
    for &(name, mode) in wanted {
        let Ok(index) = existing.binary_search_by(|it| it.name.as_str().cmp(name)) else {
            continue;
        };
        let keyspace = &existing[index];
        let current = default_of(keyspace);
        if current == mode {
            continue;
        }

        let reason = if extent == Extent::SomeKeys && has_keys(client, keyspace.id, current).await?
        {
            "it already has such keys".to_owned()
        } else {
            match with_retries(async || client.set_default_key_mode(name, mode).await).await {
                Ok(()) => continue,
                // Writing the keys does not need the role `admin`.
                Err(Error::Cluster(error)) if is_final(&error) => error.to_string(),
                Err(error) => return Err(error),
            }
        };
        let flag = mode.short_name();
        warnings.push(format!(
            "keyspace {name} still defaults to {current} keys, unlike its source: {reason}; use \
             --{flag}, or run `tinykv keyspaces update {name} {DEFAULT_KEY_MODE}={flag}`"
        ));
    }
    Ok(warnings)
}

/// Only an earlier release or PD can have stored an unknown value, and their default is raw.
fn default_of(keyspace: &Keyspace) -> KeyMode {
    keyspace.default_key_mode().unwrap_or(KeyMode::Raw)
}

async fn has_keys(client: &Client, keyspace: u32, key_mode: KeyMode) -> Result<bool> {
    let range = KeyLayout::in_keyspace(key_mode, keyspace).request_range(KeyRange::all());
    Ok(with_retries(async || client.first_key(key_mode, range.clone()).await).await?.is_some())
}
