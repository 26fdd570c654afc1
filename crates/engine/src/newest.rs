//! Helpers for versioned keys, including the default lookup of a key's newest version. The lookup
//! uses an iterator, so it works on any snapshot. A row cache hit skips the lookup.

use types::{Bytes, KeyRange};

use crate::{ColumnFamily, Iter, Result, VERSION_BYTES};

/// Returns the smallest key that sorts after every version of `key`.
pub fn past_versions(key: &[u8]) -> Bytes {
    [key, &[u8::MAX; VERSION_BYTES], &[0]].concat().into()
}

/// Returns the key under which the given `version` of `key` is stored: `key` followed by the
/// big-endian version.
pub fn versioned(key: &[u8], version: u64) -> Bytes {
    [key, &version.to_be_bytes()].concat().into()
}

/// Implements [`Snapshot::newest`](crate::Snapshot::newest) with an iterator created by `open`.
pub(crate) fn find(
    key: &[u8],
    open: impl FnOnce(ColumnFamily, &KeyRange) -> Result<Box<dyn Iter>>,
) -> Result<Option<(u64, Bytes)>> {
    let range = KeyRange::new(key.to_vec(), past_versions(key));
    let mut versions = open(ColumnFamily::Write, &range)?;
    let mut is_valid = versions.seek_to_first()?;
    while is_valid {
        // Skip entries that belong to a longer key that starts with `key`. Such entries can fall in
        // this range if the caller's key encoding is not prefix-free.
        if let Some((prefix, version)) = versions.key().split_last_chunk::<VERSION_BYTES>()
            && prefix == key
        {
            return Ok(Some((u64::from_be_bytes(*version), versions.value_bytes())));
        }
        is_valid = versions.next()?;
    }
    Ok(None)
}
