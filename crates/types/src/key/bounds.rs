//! Converts Rust ranges of any byte strings to half-open key ranges.

use std::ops::{
    Bound::{self, Excluded, Included, Unbounded},
    Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive,
};

use super::{KeyRange, successor};
use crate::Bytes;

// A blanket implementation for `RangeBounds<K>` would make callers annotate the key type.
macro_rules! from_ranges {
    ($($range:ty),*) => {$(
        impl<K: AsRef<[u8]>> From<$range> for KeyRange {
            fn from(range: $range) -> KeyRange {
                let (start, end): (Bound<&K>, Bound<&K>) = (range.start_bound(), range.end_bound());
                half_open(start.map(K::as_ref), end.map(K::as_ref))
            }
        }
    )*};
}

from_ranges!(Range<K>, RangeInclusive<K>, RangeFrom<K>, RangeTo<K>, RangeToInclusive<K>);
from_ranges!((Bound<K>, Bound<K>));

impl From<RangeFull> for KeyRange {
    fn from(_: RangeFull) -> KeyRange {
        KeyRange::all()
    }
}

impl From<&KeyRange> for KeyRange {
    fn from(range: &KeyRange) -> KeyRange {
        range.clone()
    }
}

/// Returns the range between two bounds. Its end is less than its start only if the bounds are
/// reversed.
fn half_open(start: Bound<&[u8]>, end: Bound<&[u8]>) -> KeyRange {
    let start = match start {
        Excluded(key) if start != end => successor(key),
        Included(key) | Excluded(key) => Bytes::copy_from_slice(key),
        Unbounded => Bytes::new(),
    };
    let end = match end {
        // An empty end would mean unbounded. The empty key is never stored, so it can be included.
        Included(key) | Excluded(key @ []) => successor(key),
        Excluded(key) => Bytes::copy_from_slice(key),
        Unbounded => Bytes::new(),
    };
    KeyRange { start, end }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rust_ranges_of_borrowed_keys_become_half_open() {
        let key = String::from("b");
        assert_eq!(KeyRange::from("a"..key.as_str()), KeyRange::new("a", "b"));
        assert_eq!(KeyRange::from(b"a"..=b"b"), KeyRange::new("a", "b\0"));
        assert_eq!(KeyRange::from(&key..), KeyRange::new("b", ""));
        assert_eq!(KeyRange::from(..), KeyRange::all());
        assert_eq!(KeyRange::from((Excluded("a"), Unbounded)), KeyRange::new("a\0", ""));
        assert_eq!(KeyRange::from((Excluded("a"), Excluded("a"))), KeyRange::new("a", "a"));
    }

    #[test]
    fn empty_end_key_is_not_unbounded() {
        assert!(!KeyRange::from(.."").contains(b"\0"));
        assert!(KeyRange::from("a".."").is_empty());
    }
}
