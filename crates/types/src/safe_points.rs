//! The GC safe points that apply to the keys of a cluster.
//!
//! In API mode v2, a keyspace can have a GC safe point of its own. That safe point applies to the
//! keyspace's transactional keys, which start with `x` and the three-byte keyspace ID. The
//! cluster's safe point applies to all other keys.

use std::collections::BTreeMap;

use crate::{
    Bytes, KeyRange, TimeStamp,
    codec::{DecodeError, Reader, Writer},
};

/// The maximum number of keyspaces with their own safe points. Every GC command in the Raft log
/// carries all of them, at 12 bytes each.
pub const KEYSPACES_MAX: usize = 4096;

/// The highest keyspace ID.
pub const KEYSPACE_ID_MAX: u32 = (1 << 24) - 1;

/// The first four bytes of the transactional keys of keyspace 0, as a big-endian number.
const FIRST_PREFIX: u32 = (b'x' as u32) << 24;

/// The GC safe points of the keyspaces that have their own, by keyspace ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceSafePoints(BTreeMap<u32, TimeStamp>);

/// All GC safe points.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SafePoints {
    /// The safe point of all keys outside of `keyspaces`.
    pub cluster: TimeStamp,
    /// The keyspaces that the cluster's safe point does not apply to.
    pub keyspaces: KeyspaceSafePoints,
}

/// The keyspaces that a request may access. It holds the first four bytes of the request's lowest
/// and highest user keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeySpan {
    first: u32,
    last: u32,
}

impl KeyspaceSafePoints {
    /// Returns whether no keyspace has its own safe point.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the keyspace IDs in ascending order, with their safe points.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (u32, TimeStamp)> {
        self.0.iter().map(|(id, safe_point)| (*id, *safe_point))
    }

    /// Adds the keyspaces of `other`, and keeps the higher safe point of each. Returns whether
    /// anything changed.
    pub fn raise(&mut self, other: &KeyspaceSafePoints) -> bool {
        let mut has_changed = false;
        for (id, safe_point) in other.iter() {
            if self.0.get(&id).is_none_or(|known| *known < safe_point) {
                self.0.insert(id, safe_point);
                has_changed = true;
            }
        }
        has_changed
    }

    /// Appends `count u32 | (keyspace ID u32 | safe point u64)*` to `out`.
    pub fn encode_into(&self, out: &mut Writer) {
        out.u32(u32::try_from(self.0.len()).expect("keyspace IDs should have three bytes"));
        for (id, safe_point) in self.iter() {
            out.u32(id).u64(safe_point.0);
        }
    }

    /// Decodes the output of [`Self::encode_into`].
    ///
    /// # Errors
    /// Returns an error if the input is truncated, or if an ID is too large or out of order.
    pub fn decode(bytes: &mut Reader<'_>) -> Result<KeyspaceSafePoints, DecodeError> {
        let mut safe_points = BTreeMap::new();
        for _ in 0..bytes.u32()? {
            let id = bytes.u32()?;
            if id > KEYSPACE_ID_MAX || safe_points.range(id..).next().is_some() {
                return Err(DecodeError::Invalid("keyspace ID"));
            }
            safe_points.insert(id, TimeStamp(bytes.u64()?));
        }
        Ok(KeyspaceSafePoints(safe_points))
    }
}

/// Skips IDs that no keyspace can have.
impl FromIterator<(u32, TimeStamp)> for KeyspaceSafePoints {
    fn from_iter<I: IntoIterator<Item = (u32, TimeStamp)>>(pairs: I) -> KeyspaceSafePoints {
        let mut safe_points = BTreeMap::new();
        safe_points.extend(pairs.into_iter().filter(|(id, _)| *id <= KEYSPACE_ID_MAX));
        KeyspaceSafePoints(safe_points)
    }
}

impl SafePoints {
    /// Raises each safe point to at least its value in `other`.
    pub fn raise(&mut self, other: &SafePoints) {
        self.cluster = self.cluster.max(other.cluster);
        self.keyspaces.raise(&other.keyspaces);
    }

    /// Returns the highest safe point that applies to any key of `span`.
    pub fn highest(&self, span: KeySpan) -> TimeStamp {
        let KeySpan { first, last } = span;
        let mut highest = TimeStamp::ZERO;
        let mut count = 0;
        for (id, safe_point) in self.keyspaces.0.range(first.saturating_sub(FIRST_PREFIX)..) {
            if last < FIRST_PREFIX + id {
                break;
            }
            highest = highest.max(*safe_point);
            count += 1;
        }
        let has_other_keys = count <= last - first;
        if has_other_keys { highest.max(self.cluster) } else { highest }
    }

    /// Returns the longest leading part of the user key range `range` that lies within one keyspace
    /// with its own safe point, or outside of all of them. Also returns that keyspace, if any.
    pub fn first_part(&self, range: &KeyRange) -> (KeyRange, Option<u32>) {
        let from = prefix_of(&range.start).saturating_sub(FIRST_PREFIX);
        let Some((&id, _)) = self.keyspaces.0.range(from..).next() else {
            return (range.clone(), None);
        };
        let bound = |prefix: u32| Bytes::copy_from_slice(&prefix.to_be_bytes());
        let start = bound(FIRST_PREFIX + id);
        let end = bound(FIRST_PREFIX + id + 1);
        let (end, keyspace) = if range.start < start { (start, None) } else { (end, Some(id)) };
        (range.intersect(&KeyRange { start: Bytes::new(), end }), keyspace)
    }

    /// Returns the safe point of a keyspace, or the cluster's safe point for `None` and for a
    /// keyspace without its own.
    pub fn of(&self, keyspace: Option<u32>) -> TimeStamp {
        keyspace.and_then(|id| self.keyspaces.0.get(&id).copied()).unwrap_or(self.cluster)
    }
}

impl From<TimeStamp> for SafePoints {
    fn from(cluster: TimeStamp) -> SafePoints {
        SafePoints { cluster, keyspaces: KeyspaceSafePoints::default() }
    }
}

impl KeySpan {
    /// The span of all keys.
    pub const ALL: KeySpan = KeySpan { first: 0, last: u32::MAX };

    /// Returns the span of some user keys.
    pub fn of_keys(keys: &[Bytes]) -> KeySpan {
        KeySpan::covering(keys.iter().map(|key| (prefix_of(key), prefix_of(key))))
    }

    /// Returns the span of some user key ranges.
    pub fn of_ranges(ranges: &[KeyRange]) -> KeySpan {
        KeySpan::covering(ranges.iter().map(|range| {
            let last = match range.end.len() {
                0 => u32::MAX,
                // The end is exclusive, so a bare prefix ends the previous keyspace.
                1..=4 => prefix_of(&range.end).saturating_sub(1),
                _ => prefix_of(&range.end),
            };
            let first = prefix_of(&range.start);
            (first, last.max(first))
        }))
    }

    fn covering(parts: impl Iterator<Item = (u32, u32)>) -> KeySpan {
        let (first, last) = parts.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1))).unwrap_or_default();
        KeySpan { first, last }
    }
}

/// Returns the first four bytes of `key`, padded with zeros, as a big-endian number.
fn prefix_of(key: &[u8]) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|at| key.get(at).copied().unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn safe_points() -> SafePoints {
        let keyspaces = [(1, 10), (2, 90), (KEYSPACE_ID_MAX, 20)];
        let keyspaces = keyspaces.into_iter().map(|(id, ts)| (id, TimeStamp(ts))).collect();
        SafePoints { cluster: TimeStamp(50), keyspaces }
    }

    fn range(start: &'static [u8], end: &'static [u8]) -> KeyRange {
        KeyRange::new(start, end)
    }

    #[test]
    fn each_key_has_the_safe_point_of_its_keyspace() {
        let of_key = |key: &'static [u8]| safe_points().highest(KeySpan::of_keys(&[key.into()])).0;
        let keys: [&[u8]; 7] = [
            b"t1",
            b"x\0\0\0k",
            b"x\0\0\x01",
            b"x\0\0\x02k",
            b"x\0\0\x03",
            b"x\xff\xff\xffk",
            b"z",
        ];
        assert_eq!(keys.map(of_key), [50, 50, 10, 90, 50, 20, 50]);
    }

    #[test]
    fn range_has_the_highest_safe_point_of_its_keys() {
        let of_range = |range| safe_points().highest(KeySpan::of_ranges(&[range])).0;
        assert_eq!(of_range(range(b"x\0\0\x01", b"x\0\0\x02")), 10);
        assert_eq!(of_range(range(b"x\0\0\x01", b"x\0\0\x02\0")), 90);
        assert_eq!(of_range(range(b"x\0\0\0k", b"x\0\0\x02")), 50);
        assert_eq!(of_range(range(b"x\xff\xff\xff", b"y")), 20);
        assert_eq!(of_range(range(b"t", b"u")), 50);
        assert_eq!(safe_points().highest(KeySpan::ALL).0, 90);
    }

    #[test]
    fn parts_end_at_keyspace_boundaries() {
        let mut rest = range(b"x", b"y");
        let mut parts = Vec::new();
        while !rest.is_empty() {
            let (part, keyspace) = safe_points().first_part(&rest);
            rest.start = part.end.clone();
            parts.push((part, keyspace));
        }
        let expected = [
            (range(b"x", b"x\0\0\x01"), None),
            (range(b"x\0\0\x01", b"x\0\0\x02"), Some(1)),
            (range(b"x\0\0\x02", b"x\0\0\x03"), Some(2)),
            (range(b"x\0\0\x03", b"x\xff\xff\xff"), None),
            (range(b"x\xff\xff\xff", b"y"), Some(KEYSPACE_ID_MAX)),
        ];
        assert_eq!(parts, expected);
    }

    #[test]
    fn encoding_matches_golden_bytes_and_rejects_damage() {
        let decode = |bytes: &[u8]| KeyspaceSafePoints::decode(&mut Reader::new(bytes));
        let keyspaces: KeyspaceSafePoints =
            [(1, TimeStamp(7)), (2, TimeStamp::ZERO)].into_iter().collect();
        let golden = b"\0\0\0\x02\0\0\0\x01\0\0\0\0\0\0\0\x07\0\0\0\x02\0\0\0\0\0\0\0\0";
        let mut out = Writer::new();
        keyspaces.encode_into(&mut out);
        assert_eq!(out.finish(), golden);
        assert_eq!(decode(golden), Ok(keyspaces));
        for len in 0..golden.len() {
            assert!(decode(&golden[..len]).is_err(), "truncated to {len} bytes");
        }
        for (at, byte) in [(0, 0xff), (4, 1), (19, 1), (19, 0)] {
            let mut damaged = *golden;
            damaged[at] = byte;
            assert!(decode(&damaged).is_err(), "byte {at} set to {byte}");
        }
    }
}
