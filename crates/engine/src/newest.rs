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

/// Returns the range that holds all versions of `key`.
pub(crate) fn range(key: &[u8]) -> KeyRange {
    KeyRange::new(versioned(key, 0), past_versions(key))
}

/// Returns the version in `stored_key`, if that is a version of `key`. The [`range`] of `key` can
/// also hold longer keys, if the caller's key encoding is not prefix-free.
pub(crate) fn version_of(key: &[u8], stored_key: &[u8]) -> Option<u64> {
    let (prefix, version) = stored_key.split_last_chunk::<VERSION_BYTES>()?;
    (prefix == key).then(|| u64::from_be_bytes(*version))
}

/// Implements [`Snapshot::newest`](crate::Snapshot::newest) with an iterator created by `open`.
pub(crate) fn find(
    key: &[u8],
    open: impl FnOnce(ColumnFamily, &KeyRange) -> Result<Box<dyn Iter>>,
) -> Result<Option<(u64, Bytes)>> {
    let mut versions = open(ColumnFamily::Write, &range(key))?;
    let mut is_valid = versions.seek_to_first()?;
    while is_valid {
        if let Some(version) = version_of(key, versions.key()) {
            return Ok(Some((version, versions.value_bytes())));
        }
        is_valid = versions.next()?;
    }
    Ok(None)
}
