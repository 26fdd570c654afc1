//! Converts Rust ranges and prefixes to half-open key ranges.

use std::ops::{
    Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive,
};

use types::{ApiMode, Bytes, Code, KeyRange, key, key::successor};

use crate::{Error, Result};

/// The length of the key prefix in API mode v2: one mode byte and a three-byte keyspace ID.
const KEYSPACE_PREFIX_BYTES: usize = 4;

/// A range of keys, such as `"a".."m"`, `b"a"..=b"z"`, `key..` or `..`.
///
/// Every standard range type over byte strings implements this trait, and so does a pair of
/// [`Bound`]s. Unlike with [`RangeBounds`], the key type never needs an annotation.
pub trait KeyBounds {
    /// Returns the lower and the upper bound.
    fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>);
}

macro_rules! key_bounds {
    ($($range:ty),*) => {$(
        impl<K: AsRef<[u8]>> KeyBounds for $range {
            fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
                let (start, end): (Bound<&K>, Bound<&K>) = (self.start_bound(), self.end_bound());
                (start.map(K::as_ref), end.map(K::as_ref))
            }
        }
    )*};
}

key_bounds!(Range<K>, RangeInclusive<K>, RangeFrom<K>, RangeTo<K>, RangeToInclusive<K>);
key_bounds!((Bound<K>, Bound<K>));

impl KeyBounds for RangeFull {
    fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (Bound::Unbounded, Bound::Unbounded)
    }
}

/// Returns the half-open form of `range`, or an error if the range starts after its end.
pub(super) fn half_open(range: &impl KeyBounds) -> Result<KeyRange> {
    use Bound::{Excluded, Included, Unbounded};
    let (start, end) = range.bounds();
    if let (Included(start) | Excluded(start), Included(end) | Excluded(end)) = (start, end)
        && end < start
    {
        let (start, end) = (key::display(start), key::display(end));
        let message = format!("invalid range: the start {start} is greater than the end {end}");
        return Err(Error::new(Code::InvalidRequest, message)
            .with_help("pass the smaller key first, and call rev() to iterate backwards"));
    }

    let start = match start {
        Included(key) => Bytes::copy_from_slice(key),
        Excluded(key) => successor(key),
        Unbounded => Bytes::new(),
    };
    let end = match end {
        // An empty end would mean unbounded. The empty key is never stored, so it can be included.
        Included(key) | Excluded(key @ []) => successor(key),
        Excluded(key) => Bytes::copy_from_slice(key),
        Unbounded => Bytes::new(),
    };
    Ok(KeyRange { start, end })
}

/// Returns the range of all keys that start with `prefix`.
pub(super) fn prefixed(prefix: &[u8]) -> KeyRange {
    let end = match prefix.iter().rposition(|byte| *byte != u8::MAX) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat().into(),
        None => Bytes::new(),
    };
    KeyRange { start: Bytes::copy_from_slice(prefix), end }
}

/// Returns the keyspace prefix of a key in API mode v2, if the key is long enough.
pub(super) fn keyspace(key: &[u8]) -> Option<&[u8]> {
    key.get(..KEYSPACE_PREFIX_BYTES)
}

/// Limits `range` to the keyspace of its start key in API mode v2.
pub(super) fn within_keyspace(api: ApiMode, range: KeyRange) -> KeyRange {
    match keyspace(&range.start) {
        Some(prefix) if api == ApiMode::V2 => range.intersect(&prefixed(prefix)),
        _ => range,
    }
}
