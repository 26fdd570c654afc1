//! Checks the ranges that callers pass, and divides them while an iterator advances.

use std::ops::Bound::{self, Excluded, Included, Unbounded};

use types::{
    ApiMode, Bytes, Code, KeyRange,
    key::{self, structure::KEYSPACE_PREFIX_BYTES, successor},
};

use crate::{Error, Result};

/// The end of all raw keys in API mode v2. The store accepts it only as the end of a range.
const V2_RAW_END: &[u8] = b"s";

/// The end of a range at which an iterator reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Front,
    Back,
}

impl End {
    /// Returns the part of `range` from this end up to and including `key`.
    pub(super) fn through(self, range: &KeyRange, key: &[u8]) -> KeyRange {
        match self {
            End::Front => KeyRange::new(range.start.clone(), successor(key)),
            End::Back => KeyRange::new(Bytes::copy_from_slice(key), range.end.clone()),
        }
    }

    /// Returns the part of `range` that [`End::through`] leaves, unless it is empty.
    pub(super) fn beyond(self, range: &KeyRange, key: &[u8]) -> Option<KeyRange> {
        let rest = match self {
            End::Front => KeyRange::new(successor(key), range.end.clone()),
            End::Back => KeyRange::new(range.start.clone(), Bytes::copy_from_slice(key)),
        };
        (!rest.is_empty()).then_some(rest)
    }
}

/// Returns the range `[start, end)`, where an empty `end` is unbounded.
pub(super) fn between(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> KeyRange {
    KeyRange::new(Bytes::copy_from_slice(start.as_ref()), Bytes::copy_from_slice(end.as_ref()))
}

/// Rejects a range that starts after its end. The end of the result can start another range.
pub(super) fn checked(api: ApiMode, mut range: KeyRange) -> Result<KeyRange> {
    if range.is_empty() && range.start != range.end {
        let (start, end) = (key::display(&range.start), key::display(&range.end));
        let message = format!("invalid range: the start {start} is greater than the end {end}");
        return Err(Error::new(Code::InvalidRequest, message)
            .with_help("pass the smaller key first, and call rev() to iterate backwards"));
    }

    if api == ApiMode::V2 && range.end == V2_RAW_END {
        range.end = Bytes::new();
    }
    Ok(range)
}

/// Returns the bounds of `range` for a lookup in a map, which panics if they are reversed.
pub(super) fn of(range: &KeyRange) -> (Bound<Bytes>, Bound<Bytes>) {
    let end = if range.end.is_empty() { Unbounded } else { Excluded(range.end.clone()) };
    (Included(range.start.clone()), end)
}

/// Returns the keyspace prefix of a key in API mode v2, if the key is long enough.
pub(super) fn keyspace(key: &[u8]) -> Option<&[u8]> {
    key.get(..KEYSPACE_PREFIX_BYTES)
}

/// Limits `range` to the keyspace of its start key in API mode v2.
pub(super) fn within_keyspace(api: ApiMode, range: KeyRange) -> KeyRange {
    match keyspace(&range.start) {
        Some(prefix) if api == ApiMode::V2 => range.intersect(&KeyRange::prefix(prefix)),
        _ => range,
    }
}
