//! Determines the modes of both clusters, and the kinds of keys to copy.
//!
//! PD reports no modes, so the user states them. They are checked against the stores, because a
//! wrong mode would lose TTLs, copy MVCC records as raw pairs, or crash a TiKV store.

use client::Client;
use types::{ApiMode, Cf, Code, KeyMode, KeyRange, TimeStamp, key};

use super::{Error, Options, Result, reader::Cluster};
use crate::{KeySet, shell::whole_cluster};

/// Inspects the source, and checks the stated API mode.
pub(super) async fn source(client: &Client, options: &Options) -> Result<Cluster> {
    let state = match whole_cluster(client).await {
        Ok((state, _)) => Some(state),
        Err(error) if error.code() == Code::Unsupported => None,
        Err(error) => return Err(Error::at("source", error)),
    };
    let api_error = |code, message: &str| {
        Error::new(code, message).with_help(
            "In TiKV, storage.api-version and storage.enable-ttl determine the API mode.",
            "pass the source's mode with --api: v1, v1ttl or v2",
        )
    };

    let api_mode = match (state, options.api_mode) {
        (Some(state), _) => state.api_mode,
        (None, Some(_)) => {
            client.probe_api_mode().await.map_err(|error| Error::at("source", error))?
        }
        (None, None) => {
            return Err(api_error(Code::InvalidRequest, "the source does not report its API mode"));
        }
    };
    if let Some(stated) = options.api_mode.filter(|stated| *stated != api_mode) {
        let message = format!("the source's API mode is {api_mode}, not {stated}");
        return Err(api_error(Code::ApiVersionMismatch, &message));
    }
    Cluster::open("source", client, api_mode, state).await
}

/// Inspects the target, which must be a tinykv cluster.
pub(super) async fn target(client: &Client) -> Result<Cluster> {
    let (state, _) = whole_cluster(client).await.map_err(|error| Error::at("target", error))?;
    Cluster::open("target", client, state.api_mode, Some(state)).await
}

/// Returns the key sets to copy.
pub(super) async fn key_sets(
    source: &Cluster,
    target: &Cluster,
    options: &Options,
) -> Result<Vec<KeySet>> {
    let is_v2 = source.api_mode == ApiMode::V2;
    // In API v2, TiKV has only the default column family.
    let raw = if is_v2 && source.is_foreign {
        vec![KeySet::Raw(Cf::Default)]
    } else {
        KeySet::RAW.to_vec()
    };

    let Some(key_mode) = options.key_mode.or(source.key_mode) else {
        if is_v2 && target.api_mode == ApiMode::V2 {
            return Ok([vec![KeySet::Txn], raw].concat());
        }
        let message = "cannot tell whether to copy raw or transactional keys";
        return Err(Error::new(Code::InvalidRequest, message).with_help(
            "The source reports no key mode.",
            "pass --raw or --txn, according to the API that the applications use",
        ));
    };

    check_key_mode(source, source.key_mode, key_mode)?;
    check_key_mode(target, target.key_mode, key_mode)?;
    if key_mode == KeyMode::Txn {
        return Ok(vec![KeySet::Txn]);
    }

    if source.is_foreign && source.api_mode == ApiMode::V1 {
        let commits = KeySet::Raw(Cf::Write);
        let first = source.first_key(commits, KeyRange::all(), TimeStamp::ZERO).await?;
        let found = first.filter(|key| is_mvcc_key(key)).map(|_| KeyMode::Txn);
        check_key_mode(source, found, key_mode)?;
    }
    Ok(raw)
}

fn check_key_mode(cluster: &Cluster, found: Option<KeyMode>, wanted: KeyMode) -> Result<()> {
    let Some(found) = found.filter(|found| *found != wanted) else { return Ok(()) };
    let message = format!("cannot copy {wanted} keys: the {} holds {found} keys", cluster.name);
    Err(Error::new(Code::KeyModeConflict, message))
}

/// Returns whether `stored` is a memcomparable key followed by a timestamp.
fn is_mvcc_key(stored: &[u8]) -> bool {
    stored.split_last_chunk::<8>().is_some_and(|(encoded, _)| key::decode_exact(encoded).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_records_are_distinguished_from_raw_keys() {
        assert!(is_mvcc_key(&[&key::encode(b"account")[..], &[7; 8]].concat()));
        for raw in ["", "12345678", "a key of 17 bytes"] {
            assert!(!is_mvcc_key(raw.as_bytes()), "{raw}");
        }
    }
}
