//! Key ranges and the memcomparable key encoding.
//!
//! The memcomparable encoding (`mce`) preserves the order of byte strings even when a suffix, such
//! as a timestamp, is appended. The key is split into groups of eight bytes, each followed by a
//! marker. The marker is `0xFF` if another group follows. The last group is padded with zeros, and
//! its marker is `0xFF` minus the number of padding bytes.
//!
//! TiKV and MyRocks use the same format. Transactional keys and all API V2 keys are stored in this
//! format. In clusters that hold these keys, region bounds always consist of complete groups.

mod bounds;
mod range_set;
pub mod structure;

pub use range_set::RangeSet;

use std::sync::atomic::{AtomicBool, Ordering};

use crate::Bytes;

/// The number of key bytes in a group.
const GROUP: usize = 8;
/// The size of a group including its marker.
const ENCODED_GROUP: usize = GROUP + 1;
/// The marker of a group without padding.
const MARKER: u8 = 0xFF;

/// The half-open key range `[start, end)`. An empty `start` or `end` is unbounded.
///
/// Every Rust range of owned or borrowed byte strings converts to it, as in
/// `KeyRange::from("a"..="m")` or `KeyRange::from(&key..)`. [`KeyRange::prefix`] selects a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeyRange {
    /// The inclusive lower bound.
    pub start: Bytes,
    /// The exclusive upper bound, or empty if there is none.
    pub end: Bytes,
}

impl KeyRange {
    /// Creates the range `[start, end)`.
    pub fn new(start: impl Into<Bytes>, end: impl Into<Bytes>) -> KeyRange {
        KeyRange { start: start.into(), end: end.into() }
    }

    /// Returns the range that contains all keys.
    #[inline]
    pub fn all() -> KeyRange {
        KeyRange::default()
    }

    /// Returns the range of the keys that start with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> KeyRange {
        let prefix = prefix.as_ref();
        KeyRange::new(Bytes::copy_from_slice(prefix), prefix_end(prefix))
    }

    /// Returns the range that contains only `key`.
    pub fn point(key: &[u8]) -> KeyRange {
        let end = successor(key);
        KeyRange { start: end.slice(..key.len()), end }
    }

    /// Returns true if the range contains `key`.
    #[inline]
    pub fn contains(&self, key: &[u8]) -> bool {
        // An empty `Bytes` has a dangling pointer. glibc's AVX-512 `memcmp` takes 40 times as long for
        // such a pointer, because its masked load must suppress a page fault.
        (self.start.is_empty() || &self.start[..] <= key)
            && (self.end.is_empty() || key < &self.end[..])
    }

    /// Returns true if the range contains no keys.
    pub fn is_empty(&self) -> bool {
        !self.end.is_empty() && self.end <= self.start
    }

    /// Returns true if the range contains every key in `other`.
    pub fn covers(&self, other: &KeyRange) -> bool {
        self.start <= other.start
            && (self.end.is_empty() || (!other.end.is_empty() && other.end <= self.end))
    }

    /// Returns true if the two ranges share a key.
    pub fn overlaps(&self, other: &KeyRange) -> bool {
        let start = (&self.start).max(&other.start);
        self.contains(start) && other.contains(start)
    }

    /// Returns the non-empty parts of the range that none of `holes` covers, in key order.
    pub fn subtract(&self, mut holes: Vec<KeyRange>) -> Vec<KeyRange> {
        holes.retain(|hole| hole.overlaps(self));
        RangeSet::from_iter(holes).gaps(self)
    }

    /// Returns the intersection of the two ranges. If they are disjoint, the result has
    /// `end <= start`.
    pub fn intersect(&self, other: &KeyRange) -> KeyRange {
        let start = self.start.clone().max(other.start.clone());
        let end = match (self.end.is_empty(), other.end.is_empty()) {
            (true, _) => other.end.clone(),
            (_, true) => self.end.clone(),
            _ => self.end.clone().min(other.end.clone()),
        };
        KeyRange { start, end }
    }
}

/// Returns the length of the memcomparable encoding of a key of `len` bytes.
pub const fn encoded_len(len: usize) -> usize {
    (len / GROUP + 1) * ENCODED_GROUP
}

/// Appends the memcomparable encoding of `key` to `out`.
pub fn encode_into(key: &[u8], out: &mut Vec<u8>) {
    out.reserve(encoded_len(key.len()));
    let (groups, rest) = key.as_chunks::<GROUP>();
    for group in groups {
        let mut encoded = [MARKER; ENCODED_GROUP];
        encoded[..GROUP].copy_from_slice(group);
        out.extend_from_slice(&encoded);
    }

    let mut last = [0; ENCODED_GROUP];
    last[..rest.len()].copy_from_slice(rest);
    last[GROUP] = MARKER - (GROUP - rest.len()) as u8;
    out.extend_from_slice(&last);
}

/// Returns the memcomparable encoding of `key`.
pub fn encode(key: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(encoded_len(key.len()));
    encode_into(key, &mut out);
    out.into()
}

/// Decodes the memcomparable key at the start of `encoded`. Returns the key and the number of bytes
/// consumed.
///
/// Returns `None` if the input is truncated, has an invalid marker, or has non-zero padding.
pub fn decode(encoded: &[u8]) -> Option<(Vec<u8>, usize)> {
    let mut key = Vec::new();
    decode_into(encoded, &mut key).map(|read| (key, read))
}

/// Like [`decode`], but overwrites `key`, so that callers can reuse its buffer.
pub fn decode_into(encoded: &[u8], key: &mut Vec<u8>) -> Option<usize> {
    key.clear();
    key.reserve(encoded.len() / ENCODED_GROUP * GROUP);
    let (groups, _) = encoded.as_chunks::<ENCODED_GROUP>();
    for (at, group) in groups.iter().enumerate() {
        let padding = usize::from(MARKER - group[GROUP]);
        if padding == 0 {
            key.extend_from_slice(&group[..GROUP]);
            continue;
        }
        if padding > GROUP || group[GROUP - padding..GROUP].iter().any(|&b| b != 0) {
            return None;
        }
        key.extend_from_slice(&group[..GROUP - padding]);
        return Some((at + 1) * ENCODED_GROUP);
    }
    None
}

/// Returns the length of a valid memcomparable key after decoding.
#[inline]
pub fn decoded_len(encoded: &[u8]) -> usize {
    let padding = encoded.last().map_or(0, |marker| MARKER - marker);
    (encoded.len() / ENCODED_GROUP * GROUP).saturating_sub(padding.into())
}

/// Returns the length of the memcomparable key at the start of `encoded`, without copying it.
/// Returns `None` in the same cases as [`decode`].
pub fn encoded_prefix_len(encoded: &[u8]) -> Option<usize> {
    let is_last = |group: &[u8]| group.len() < ENCODED_GROUP || group[GROUP] != MARKER;
    let at = encoded.chunks(ENCODED_GROUP).position(is_last)?;
    let group = &encoded[at * ENCODED_GROUP..];
    let padding = usize::from(MARKER - group.get(GROUP)?);
    let is_padding_valid =
        padding <= GROUP && group[GROUP - padding..GROUP].iter().all(|&byte| byte == 0);
    is_padding_valid.then_some((at + 1) * ENCODED_GROUP)
}

/// Like [`decode`], but returns `None` if any bytes follow the key.
pub fn decode_exact(encoded: &[u8]) -> Option<Vec<u8>> {
    decode(encoded).filter(|(_, read)| *read == encoded.len()).map(|(key, _)| key)
}

/// Returns the smallest key that is greater than `key`.
pub fn successor(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

/// Returns the smallest key that is greater than all keys with `prefix`. If no such key exists,
/// returns an empty key, which stands for an unbounded end.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.last_mut() {
        if *last < u8::MAX {
            *last += 1;
            break;
        }
        end.pop();
    }
    end
}

static IS_REDACTED: AtomicBool = AtomicBool::new(false);

/// Makes all later error messages and logs of this process show `?` in place of a key.
pub fn redact_keys() {
    IS_REDACTED.store(true, Ordering::Relaxed);
}

/// Formats a key for errors and logs. Non-printable bytes are escaped as `\xNN`, and the key is
/// truncated after 64 bytes. Returns `?` after a call of [`redact_keys`].
pub fn display(key: &[u8]) -> String {
    const DISPLAY_BYTES_MAX: usize = 64;
    if IS_REDACTED.load(Ordering::Relaxed) {
        return "?".to_owned();
    }

    let mut out = String::new();
    for &byte in key.iter().take(DISPLAY_BYTES_MAX) {
        match byte {
            b'\\' => out.push_str("\\\\"),
            0x20..=0x7e => out.push(char::from(byte)),
            _ => out.push_str(&format!("\\x{byte:02x}")),
        }
    }
    if key.len() > DISPLAY_BYTES_MAX {
        out.push('…');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_matches_tikv() {
        let cases: [(&[u8], &[u8]); 4] = [
            (b"", &[0, 0, 0, 0, 0, 0, 0, 0, 0xf7]),
            (&[1, 2, 3], &[1, 2, 3, 0, 0, 0, 0, 0, 0xfa]),
            (
                &[1, 2, 3, 4, 5, 6, 7, 8],
                &[1, 2, 3, 4, 5, 6, 7, 8, 0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0xf7],
            ),
            (b"r\0\0\0", &[b'r', 0, 0, 0, 0, 0, 0, 0, 0xfb]),
        ];
        for (key, encoded) in cases {
            assert_eq!(&encode(key)[..], encoded);
            assert_eq!(encoded_len(key.len()), encoded.len());
            assert_eq!(decode(encoded), Some((key.to_vec(), encoded.len())));
        }
    }

    #[test]
    fn encoding_preserves_order_and_round_trips() {
        let mut rng = 0x9e37_79b9_u64;
        let mut next = || {
            rng =
                rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            rng >> 33
        };
        let keys: Vec<Vec<u8>> = (0..400)
            .map(|_| (0..next() % 20).map(|_| [0, 1, 0xfe, 0xff][next() as usize % 4]).collect())
            .collect();
        for a in &keys {
            assert_eq!(decode_exact(&encode(a)).as_ref(), Some(a));
            let versioned = [&encode(a)[..], &[0xff; 8]].concat();
            assert_eq!(encoded_prefix_len(&versioned), Some(encoded_len(a.len())));
            for b in &keys {
                assert_eq!(a.cmp(b), encode(a).cmp(&encode(b)));
            }
        }
    }

    #[test]
    fn rejects_malformed_encodings() {
        for malformed in [
            &[][..],
            &[1, 2, 3],
            &[1, 0, 0, 0, 0, 0, 0, 0, 0xff],
            &[1, 0, 0, 0, 0, 0, 0, 9, 0xf8],
            &[1, 0, 0, 0, 0, 0, 0, 9, 0xf6],
        ] {
            assert_eq!(encoded_prefix_len(malformed), None);
        }

        assert_eq!(decode(&[]), None);
        assert_eq!(decode(&[1, 2, 3]), None);
        assert_eq!(
            decode(&[1, 0, 0, 0, 0, 0, 0, 0, 0xff]),
            None,
            "missing final group should be rejected"
        );
        assert_eq!(
            decode(&[1, 0, 0, 0, 0, 0, 0, 9, 0xf8]),
            None,
            "non-zero padding should be rejected"
        );
        assert_eq!(
            decode(&[0, 0, 0, 0, 0, 0, 0, 0, 0x10]),
            None,
            "invalid marker should be rejected"
        );
        assert_eq!(
            decode_exact(&[0, 0, 0, 0, 0, 0, 0, 0, 0xf7, 1]),
            None,
            "trailing bytes should be rejected"
        );
    }

    #[test]
    fn point_range_ends_at_the_successor() {
        assert_eq!(KeyRange::point(b"a"), KeyRange::new("a", "a\0"));
        assert_eq!(KeyRange::point(b""), KeyRange::new("", "\0"));
        assert_eq!(successor(b"\xff"), b"\xff\0"[..]);
    }

    #[test]
    fn ranges_overlap_if_their_intersection_has_keys() {
        let bounds = ["", "a", "b", "c", "d"];
        let ranges = bounds.map(|start| bounds.map(|end| KeyRange::new(start, end))).concat();
        for a in &ranges {
            for b in &ranges {
                assert_eq!(a.overlaps(b), !a.intersect(b).is_empty(), "{a:?} and {b:?}");
            }
        }
    }

    #[test]
    fn range_containment_intersection_and_prefix_end() {
        let range = KeyRange::new("b", "d");
        assert!(
            !range.contains(b"a")
                && range.contains(b"b")
                && range.contains(b"c\xff")
                && !range.contains(b"d")
        );
        assert!(KeyRange::all().covers(&range) && !range.covers(&KeyRange::all()));
        assert_eq!(range.intersect(&KeyRange::new("c", "")), KeyRange::new("c", "d"));
        assert!(range.intersect(&KeyRange::new("x", "")).is_empty());
        assert_eq!(prefix_end(b"a\xff"), b"b");
        assert_eq!(prefix_end(b"\xff\xff"), b"");
    }
}
