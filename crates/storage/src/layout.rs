//! Validates request keys for each API mode, and converts them to and from their stored encoding.
//!
//! In v1 and v1ttl, a raw key is stored as is. In v2, a raw key starts with `r` and a 3-byte
//! keyspace ID, and is stored in memcomparable encoding. These keys form the *raw key space*. Raw
//! requests are confined to the raw key space, because the same column families also hold
//! transactional keys.
//!
//! Engines cannot store an empty key, so a write of the empty key fails and a read finds nothing.
//! API mode v2 rejects the read too, because the empty key has no keyspace prefix.

use std::borrow::Cow;

use types::{
    ApiMode, ApiVersion, Bytes, KeyMode, KeyRange,
    key::{self, structure::KEYSPACE_PREFIX_BYTES},
    limits,
};

use crate::{Error, Result};

/// The first byte of a raw key in v2.
pub(crate) const RAW_PREFIX: u8 = b'r';
/// The exclusive upper bound of raw keys in v2.
const RAW_END: &[u8] = b"s";
/// The first byte of a transactional key in v2, except for legacy TiDB keys.
const TXN_PREFIX: u8 = b'x';

/// The key encoding rules of an API mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    api: ApiMode,
}

impl Layout {
    /// Creates the layout for API mode `api`.
    pub(crate) fn new(api: ApiMode) -> Layout {
        Layout { api }
    }

    /// Returns the API mode.
    pub(crate) fn api(self) -> ApiMode {
        self.api
    }

    /// Rejects a raw request whose API version is incompatible with the cluster. As in TiKV, a
    /// v1ttl cluster also accepts V1.
    pub(crate) fn check_version(self, request: ApiVersion) -> Result<()> {
        match (self.api, request) {
            (ApiMode::V1, ApiVersion::V1)
            | (ApiMode::V1Ttl, ApiVersion::V1 | ApiVersion::V1Ttl)
            | (ApiMode::V2, ApiVersion::V2) => Ok(()),
            _ => Err(Error::ApiVersionMismatch { mode: self.api, request }),
        }
    }

    /// Rejects a transactional request with an incompatible API version or with keys outside the
    /// transactional key space. In a v2 cluster, V2 keys must start with `x`. Legacy V1 keys must
    /// start with `m` or `t`, as TiDB's keys do.
    pub(crate) fn check_txn(self, request: ApiVersion, keys: &[Bytes]) -> Result<()> {
        for key in keys {
            check_key_bytes(key)?;
        }

        let prefixes: &[u8] = match (self.api, request) {
            (ApiMode::V1, ApiVersion::V1) => return Ok(()),
            (ApiMode::V2, ApiVersion::V2) => b"x",
            (ApiMode::V2, ApiVersion::V1) => b"mt",
            _ => return Err(Error::ApiVersionMismatch { mode: self.api, request }),
        };

        let is_inside = |key: &&Bytes| key.first().is_some_and(|first| prefixes.contains(first));
        match keys.iter().find(|key| !is_inside(key)) {
            Some(key) => Err(Error::KeyspacePrefix { key: key::display(key), kind: KeyMode::Txn }),
            None => Ok(()),
        }
    }

    /// Like [`check_txn`](Layout::check_txn), for a command that only ends transactions. As in TiKV,
    /// a V1 request may name the keys of keyspaces, because TiDB's GC resolves their locks too.
    pub(crate) fn check_txn_end(self, request: ApiVersion, keys: &[Bytes]) -> Result<()> {
        if (self.api, request) != (ApiMode::V2, ApiVersion::V1) {
            return self.check_txn(request, keys);
        }

        for key in keys {
            let version = if key.first() == Some(&TXN_PREFIX) { ApiVersion::V2 } else { request };
            self.check_txn(version, std::slice::from_ref(key))?;
        }
        Ok(())
    }

    /// Rejects a key that no transactional request can lock, whatever its API version.
    pub(crate) fn check_lockable(self, key: &Bytes) -> Result<()> {
        match self.api {
            ApiMode::V1 | ApiMode::V1Ttl => check_key_bytes(key),
            ApiMode::V2 => self.check_txn_end(ApiVersion::V1, std::slice::from_ref(key)),
        }
    }

    /// Encodes a key for a lookup. API modes v1 and v1ttl allow the empty key, because clients read
    /// it to find the leader of the first region.
    pub(crate) fn stored(self, user_key: &[u8]) -> Result<Cow<'_, [u8]>> {
        if self.api != ApiMode::V2 && user_key.is_empty() {
            return Ok(Cow::Borrowed(user_key));
        }
        self.check_key(user_key)?;
        if self.api != ApiMode::V2 {
            return Ok(Cow::Borrowed(user_key));
        }

        let mut stored = Vec::with_capacity(key::encoded_len(user_key.len()));
        key::encode_into(user_key, &mut stored);
        Ok(Cow::Owned(stored))
    }

    /// Encodes a key for a write.
    pub(crate) fn stored_bytes(self, user_key: Bytes) -> Result<Bytes> {
        self.check_key(&user_key)?;
        Ok(if self.api == ApiMode::V2 { key::encode(&user_key) } else { user_key })
    }

    /// Decodes a stored key to the user key. Returns `None` if the encoding is invalid.
    pub(crate) fn user_key(self, stored: Bytes) -> Option<Bytes> {
        if self.api == ApiMode::V2 {
            key::decode_exact(&stored).map(Bytes::from)
        } else {
            Some(stored)
        }
    }

    /// Encodes the raw key range `[lower, upper)`. An empty bound means unbounded within the raw
    /// key space.
    pub(crate) fn stored_range(self, lower: &[u8], upper: &[u8]) -> Result<KeyRange> {
        check_bound(lower)?;
        check_bound(upper)?;
        if self.api != ApiMode::V2 {
            return Ok(KeyRange::new(Bytes::copy_from_slice(lower), Bytes::copy_from_slice(upper)));
        }

        let inside = |bound: &[u8]| bound.is_empty() || bound[0] == RAW_PREFIX;
        if !inside(lower) {
            return Err(missing_prefix_error(lower));
        }
        if !inside(upper) && upper != RAW_END {
            return Err(missing_prefix_error(upper));
        }

        let lower = if lower.is_empty() { &[RAW_PREFIX][..] } else { lower };
        let upper = if upper.is_empty() { RAW_END } else { upper };
        Ok(KeyRange::new(key::encode(lower), key::encode(upper)))
    }

    /// Encodes the range of an `UnsafeDestroyRange` request, which may cover both raw and
    /// transactional keys. `key_mode` is the pinned key mode of a v1 cluster. It matters because v1
    /// stores transactional keys in memcomparable encoding and raw keys as is.
    pub(crate) fn destroyed_range(
        self,
        start: &Bytes,
        end: &Bytes,
        key_mode: Option<KeyMode>,
    ) -> Result<KeyRange> {
        check_bound(start)?;
        check_bound(end)?;
        if self.api != ApiMode::V2 && key_mode != Some(KeyMode::Txn) {
            return Ok(KeyRange::new(start.clone(), end.clone()));
        }

        let encode =
            |bound: &Bytes| if bound.is_empty() { Bytes::new() } else { key::encode(bound) };
        Ok(KeyRange::new(encode(start), encode(end)))
    }

    /// Returns the range of stored keys that can hold raw data.
    pub(crate) fn raw_key_range(self) -> KeyRange {
        match self.api {
            ApiMode::V1 | ApiMode::V1Ttl => KeyRange::all(),
            ApiMode::V2 => KeyRange::new(key::encode(&[RAW_PREFIX]), key::encode(RAW_END)),
        }
    }

    /// Checks the key of a raw write.
    pub(crate) fn check_key(self, user_key: &[u8]) -> Result<()> {
        if self.api == ApiMode::V2
            && user_key.len() <= limits::KEY_BYTES_MAX
            && (user_key.len() < KEYSPACE_PREFIX_BYTES || user_key[0] != RAW_PREFIX)
        {
            return Err(missing_prefix_error(user_key));
        }
        check_key_bytes(user_key)
    }
}

/// Returns the v2 keyspace prefix of a transactional key, or an empty slice if the key has no
/// prefix. The SQL layer sees only the part of the key after the prefix. A table key cannot be
/// mistaken for a prefixed key, because table keys never start with `x`.
pub fn txn_keyspace(user_key: &[u8]) -> &[u8] {
    match user_key.split_at_checked(KEYSPACE_PREFIX_BYTES) {
        Some((keyspace, _)) if keyspace[0] == TXN_PREFIX => keyspace,
        _ => &[],
    }
}

fn check_key_bytes(user_key: &[u8]) -> Result<()> {
    if user_key.len() > limits::KEY_BYTES_MAX {
        return Err(Error::KeyTooLarge { size: user_key.len() });
    }
    if user_key.is_empty() {
        return Err(Error::InvalidRequest("key must not be empty".to_owned()));
    }
    Ok(())
}

fn check_bound(bound: &[u8]) -> Result<()> {
    if bound.len() > limits::BOUND_BYTES_MAX {
        Err(Error::KeyTooLarge { size: bound.len() })
    } else {
        Ok(())
    }
}

fn missing_prefix_error(user_key: &[u8]) -> Error {
    Error::KeyspacePrefix { key: key::display(user_key), kind: KeyMode::Raw }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: Layout = Layout { api: ApiMode::V1 };
    const V1_TTL: Layout = Layout { api: ApiMode::V1Ttl };
    const V2: Layout = Layout { api: ApiMode::V2 };

    #[test]
    fn each_mode_accepts_its_api_versions() {
        let accepted = |layout: Layout| {
            [ApiVersion::V1, ApiVersion::V1Ttl, ApiVersion::V2]
                .map(|version| layout.check_version(version).is_ok())
        };
        assert_eq!(accepted(V1), [true, false, false]);
        assert_eq!(accepted(V1_TTL), [true, true, false]);
        assert_eq!(accepted(V2), [false, false, true]);
    }

    #[test]
    fn keys_round_trip_in_each_mode() {
        for layout in [V1, V1_TTL] {
            assert_eq!(&layout.stored(b"k").unwrap()[..], b"k");
            assert_eq!(layout.user_key(Bytes::from_static(b"k")).unwrap(), "k");
        }
        let user_key = Bytes::from_static(b"r\0\0\0key");
        let stored = V2.stored_bytes(user_key.clone()).unwrap();
        assert_eq!(&stored[..], b"r\0\0\0key\0\xfe");
        assert_eq!(&V2.stored(&user_key).unwrap()[..], &stored[..]);
        assert_eq!(V2.user_key(stored.clone()).unwrap(), user_key);
        assert_eq!(V2.user_key(stored.slice(..5)), None);
    }

    #[test]
    fn keys_outside_raw_key_space_are_rejected() {
        for key in [&b""[..], b"r", b"r\0\0", b"x\0\0\0k", b"k"] {
            assert!(matches!(V2.stored(key), Err(Error::KeyspacePrefix { .. })), "{key:?}");
        }
        assert!(matches!(V1.stored_bytes(Bytes::new()), Err(Error::InvalidRequest(_))));
        assert!(V1.stored(b"").is_ok(), "looking up the empty key should be allowed");
        assert!(matches!(
            V1.stored(&[1; limits::KEY_BYTES_MAX + 1]),
            Err(Error::KeyTooLarge { .. })
        ));
        assert!(V1.stored(&[1; limits::KEY_BYTES_MAX]).is_ok());
    }

    #[test]
    fn ranges_stay_within_raw_key_space() {
        assert_eq!(V1.stored_range(b"", b"").unwrap(), KeyRange::all());
        assert_eq!(V2.stored_range(b"", b"").unwrap(), V2.raw_key_range());
        assert_eq!(V2.stored_range(b"r", b"s").unwrap(), V2.raw_key_range());
        for (lower, upper) in
            [(&b"a"[..], &b""[..]), (b"r\0\0\0", b"s\0"), (b"r\0\0\0", b"x"), (b"x", b"y")]
        {
            assert!(matches!(V2.stored_range(lower, upper), Err(Error::KeyspacePrefix { .. })));
        }
        let raw_keys = V2.raw_key_range();
        for (user_key, inside) in
            [(&b"r\0\0\0"[..], true), (b"r\xff\xff\xff\xff", true), (b"s", false), (b"q", false)]
        {
            assert_eq!(raw_keys.contains(&key::encode(user_key)), inside, "{user_key:?}");
        }
    }

    #[test]
    fn destroyed_range_accepts_any_key() {
        let (start, end) = (Bytes::from_static(b"x\0\0\0"), Bytes::new());
        let encoded = KeyRange::new(key::encode(b"x\0\0\0"), "");
        assert_eq!(V2.destroyed_range(&start, &end, None).unwrap(), encoded);
        assert_eq!(V1.destroyed_range(&start, &end, Some(KeyMode::Txn)).unwrap(), encoded);
        assert_eq!(
            V1.destroyed_range(&start, &end, Some(KeyMode::Raw)).unwrap(),
            KeyRange::new(start, end)
        );
    }
}
