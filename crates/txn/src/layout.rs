//! The key layout of MVCC records.
//!
//! All three column families are ordered by the memcomparable encoding of the user key
//! ([`types::key`]), so a region boundary splits them all at the same point. A lock is stored under
//! the encoded key itself. Write records and values are stored under the encoded key followed by an
//! inverted timestamp, so that the newest version of a key sorts first.

use engine::{VERSION_BYTES, past_versions};
use types::{Bytes, KeyRange, TimeStamp, key};

/// A user key together with its encoded form, so that a command encodes each key only once.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    encoded: Bytes,
    user: Bytes,
}

impl Key {
    /// Encodes a user key.
    pub fn new(user: impl Into<Bytes>) -> Key {
        let user = user.into();
        Key { encoded: key::encode(&user), user }
    }

    /// Encodes user keys into one shared buffer, which saves two allocations per key.
    pub(crate) fn each<'a>(
        users: impl Iterator<Item = &'a Bytes> + Clone,
    ) -> impl Iterator<Item = Key> {
        let encoded_len = |user: &Bytes| key::encoded_len(user.len());
        let mut buffer = Vec::with_capacity(users.clone().map(encoded_len).sum());
        for user in users.clone() {
            key::encode_into(user, &mut buffer);
        }

        let mut buffer = Bytes::from(buffer);
        users.map(move |user| Key {
            encoded: buffer.split_to(encoded_len(user)),
            user: user.clone(),
        })
    }

    /// Returns the unencoded user key, as it appears in requests and responses.
    pub fn user(&self) -> &Bytes {
        &self.user
    }

    /// Returns the encoded key. The key's lock is stored under it, and it is the prefix of all the
    /// key's versions.
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// Returns the versioned key for `ts`. Write records use the commit timestamp, and values use
    /// the start timestamp.
    pub fn at(&self, ts: TimeStamp) -> Bytes {
        engine::versioned(&self.encoded, version(ts))
    }

    /// Returns the engine key range that contains all versions of this key.
    pub fn versions(&self) -> KeyRange {
        KeyRange::new(self.encoded.clone(), past_versions(&self.encoded))
    }
}

/// Splits a versioned key into the encoded key and the timestamp. Returns `None` if the key is too
/// short.
#[inline]
pub fn split_version(stored: &[u8]) -> Option<(&[u8], TimeStamp)> {
    let (encoded, version) = stored.split_last_chunk::<VERSION_BYTES>()?;
    Some((encoded, version_ts(u64::from_be_bytes(*version))))
}

/// Converts a timestamp to the version number that is stored as the key suffix.
pub(crate) fn version(ts: TimeStamp) -> u64 {
    !ts.0
}

/// Converts a version number from a key suffix back to a timestamp.
pub(crate) fn version_ts(version: u64) -> TimeStamp {
    TimeStamp(!version)
}

/// Converts a user key range to the engine key range that contains its locks and versions. The same
/// range works for locks and for versions, because the versions of a key sort directly after its
/// encoded key.
pub fn stored_range(range: &KeyRange) -> KeyRange {
    let end = if range.end.is_empty() { Bytes::new() } else { key::encode(&range.end) };
    let start = if range.start.is_empty() { Bytes::new() } else { key::encode(&range.start) };
    KeyRange { start, end }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_sort_by_key_then_newest_first() {
        let a = Key::new("a");
        let b = Key::new("a\0");
        assert!(a.at(TimeStamp(2)) < a.at(TimeStamp(1)));
        assert!(a.at(TimeStamp(0)) < b.at(TimeStamp::MAX));
        assert!(a.encoded() < &a.at(TimeStamp::MAX));
        assert_eq!(split_version(&a.at(TimeStamp(7))), Some((&a.encoded()[..], TimeStamp(7))));
        assert_eq!(split_version(b"short"), None);
    }

    #[test]
    fn keys_in_a_shared_buffer_equal_separate_keys() {
        let users = ["", "a", "12345678", "123456789"].map(Bytes::from);
        assert_eq!(Vec::from_iter(Key::each(users.iter())), users.map(Key::new));
    }

    #[test]
    fn versioned_key_matches_golden_bytes() {
        let golden = [42, 0, 0, 0, 0, 0, 0, 0, 0xf8, 255, 255, 255, 255, 255, 255, 255, 255];
        assert_eq!(&Key::new(&[42][..]).at(TimeStamp(0))[..], golden);
    }

    #[test]
    fn version_range_contains_only_its_own_key() {
        let range = Key::new("k").versions();
        for ts in [TimeStamp::ZERO, TimeStamp(5), TimeStamp::MAX] {
            assert!(range.contains(&Key::new("k").at(ts)));
            assert!(!range.contains(&Key::new("k\0").at(ts)));
            assert!(!range.contains(&Key::new("j").at(ts)));
        }
    }

    #[test]
    fn stored_range_includes_versions_and_excludes_end_key() {
        let range = stored_range(&KeyRange::new("b", "d"));
        for (key, inside) in [("a", false), ("b", true), ("c", true), ("d", false)] {
            assert_eq!(range.contains(Key::new(key).encoded()), inside);
            assert_eq!(range.contains(&Key::new(key).at(TimeStamp(9))), inside);
        }
        assert_eq!(stored_range(&KeyRange::all()), KeyRange::all());
    }
}
