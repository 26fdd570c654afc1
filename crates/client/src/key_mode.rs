//! Conversion between user keys, request keys and region keys.
//!
//! - The **user key** is the key that the application sees.
//! - The **request key** is sent to the store. In API V1 it is the user key. In API V2 the user key
//!   is prefixed with `r` (raw) or `x` (transactional) and a three-byte keyspace ID.
//! - The **region key** is the form used in region boundaries. In raw API V1 it is the request key.
//!   Otherwise it is the memcomparable encoding of the request key.
//!
//! All three forms sort in the same order.

use types::{ApiMode, ApiVersion, Bytes, KeyMode, KeyRange, key};

/// The first byte of raw keys in API V2.
const RAW_PREFIX: u8 = b'r';

/// The first byte of transactional keys in API V2.
const TXN_PREFIX: u8 = b'x';

/// The ID of the default keyspace, which exists in every cluster.
pub const DEFAULT_KEYSPACE: u32 = 0;

/// The exclusive upper bound of keyspace IDs, which are three bytes long.
const KEYSPACE_END: u32 = 1 << 24;

/// The encoding of user keys in requests and region boundaries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyLayout {
    /// Raw keys in API V1, with or without TTL. Request keys and region keys are identical to user
    /// keys.
    #[default]
    RawV1,
    /// Raw keys in an API V2 keyspace.
    RawV2 {
        /// The keyspace ID. Must be less than 2^24.
        keyspace: u32,
    },
    /// Transactional keys in API V1. Requests contain user keys, and region boundaries are
    /// memcomparable-encoded.
    TxnV1,
    /// Transactional keys in an API V2 keyspace.
    TxnV2 {
        /// The keyspace ID. Must be less than 2^24.
        keyspace: u32,
    },
}

impl KeyLayout {
    /// Returns the raw key layout for a cluster in API mode `mode`. In V2, the layout uses the
    /// `DEFAULT` keyspace.
    pub fn raw(mode: ApiMode) -> KeyLayout {
        match mode {
            ApiMode::V1 | ApiMode::V1Ttl => KeyLayout::RawV1,
            ApiMode::V2 => KeyLayout::RawV2 { keyspace: DEFAULT_KEYSPACE },
        }
    }

    /// Returns the transactional key layout for a cluster in API mode `mode`. In V2, the layout
    /// uses the `DEFAULT` keyspace. A cluster in mode v1ttl does not support transactions and
    /// rejects transactional requests.
    pub fn txn(mode: ApiMode) -> KeyLayout {
        match mode {
            ApiMode::V1 | ApiMode::V1Ttl => KeyLayout::TxnV1,
            ApiMode::V2 => KeyLayout::TxnV2 { keyspace: DEFAULT_KEYSPACE },
        }
    }

    /// Returns the layout of raw or transactional keys in the given keyspace of a V2 cluster.
    pub fn in_keyspace(key_mode: KeyMode, keyspace: u32) -> KeyLayout {
        match key_mode {
            KeyMode::Raw => KeyLayout::RawV2 { keyspace },
            KeyMode::Txn => KeyLayout::TxnV2 { keyspace },
        }
    }

    /// Returns the API version to set in the request context.
    pub fn api_version(self) -> ApiVersion {
        match self {
            // Requests use API version V1 even in mode v1ttl. TTL support is a store setting, and
            // TiKV accepts only V1 requests in that mode.
            KeyLayout::RawV1 | KeyLayout::TxnV1 => ApiVersion::V1,
            KeyLayout::RawV2 { .. } | KeyLayout::TxnV2 { .. } => ApiVersion::V2,
        }
    }

    /// Returns the keyspace ID, or `None` in API V1.
    pub fn keyspace(self) -> Option<u32> {
        match self {
            KeyLayout::RawV1 | KeyLayout::TxnV1 => None,
            KeyLayout::RawV2 { keyspace } | KeyLayout::TxnV2 { keyspace } => Some(keyspace),
        }
    }

    /// Returns the prefix that is prepended to user keys in requests, if any.
    fn prefix(self) -> Option<[u8; 4]> {
        match self {
            KeyLayout::RawV1 | KeyLayout::TxnV1 => None,
            KeyLayout::RawV2 { keyspace } => Some(prefix(RAW_PREFIX, keyspace)),
            KeyLayout::TxnV2 { keyspace } => Some(prefix(TXN_PREFIX, keyspace)),
        }
    }

    /// Converts a user key to a request key.
    pub fn request_key(self, user: Bytes) -> Bytes {
        match self.prefix() {
            None => user,
            Some(prefix) => [&prefix[..], &user].concat().into(),
        }
    }

    /// Converts a request key to a user key. Returns `None` if the key lacks this layout's prefix.
    pub fn user_key(self, request: &Bytes) -> Option<Bytes> {
        match self.prefix() {
            None => Some(request.clone()),
            Some(prefix) => request.starts_with(&prefix).then(|| request.slice(prefix.len()..)),
        }
    }

    /// Converts a range of user keys to a range of request keys. In API V2, an unbounded end
    /// becomes the end of the keyspace.
    pub fn request_range(self, user: KeyRange) -> KeyRange {
        match self.prefix() {
            None => user,
            Some(prefix) => KeyRange {
                start: self.request_key(user.start),
                end: if user.end.is_empty() {
                    key::prefix_end(&prefix).into()
                } else {
                    self.request_key(user.end)
                },
            },
        }
    }

    /// Converts a request key to a region key. Do not pass the empty end key of an unbounded range,
    /// because an unbounded end has no region key.
    pub fn region_key(self, request: &Bytes) -> Bytes {
        match self {
            KeyLayout::RawV1 => request.clone(),
            KeyLayout::RawV2 { .. } | KeyLayout::TxnV1 | KeyLayout::TxnV2 { .. } => {
                key::encode(request)
            }
        }
    }

    /// Converts a region boundary to a request key. An empty boundary stays empty. Returns `None`
    /// if the boundary is not validly encoded for this layout.
    pub fn request_bound(self, bound: &Bytes) -> Option<Bytes> {
        match self {
            KeyLayout::RawV1 => Some(bound.clone()),
            _ if bound.is_empty() => Some(bound.clone()),
            _ => key::decode_exact(bound).map(Bytes::from),
        }
    }
}

/// Builds an API V2 key prefix from the key mode byte and the keyspace ID.
fn prefix(mode_byte: u8, keyspace: u32) -> [u8; 4] {
    debug_assert!(keyspace < KEYSPACE_END, "keyspace id must fit in three bytes");
    let [_, a, b, c] = keyspace.to_be_bytes();
    [mode_byte, a, b, c]
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: KeyLayout = KeyLayout::RawV2 { keyspace: 0x010203 };

    #[test]
    fn raw_v1_keys_are_unchanged() {
        let layout = KeyLayout::raw(ApiMode::V1Ttl);
        assert_eq!(layout, KeyLayout::raw(ApiMode::V1));
        let user = Bytes::from_static(b"a\xff");
        assert_eq!(layout.request_key(user.clone()), user);
        assert_eq!(layout.region_key(&user), user);
        assert_eq!(layout.user_key(&user), Some(user.clone()));
        assert_eq!(layout.request_bound(&user), Some(user));
        assert_eq!(layout.request_range(KeyRange::all()), KeyRange::all());
        assert_eq!(layout.keyspace(), None);
    }

    #[test]
    fn v2_prefixes_keys_and_encodes_region_keys() {
        let request = V2.request_key("key".into());
        assert_eq!(&request[..], b"r\x01\x02\x03key");
        assert_eq!(V2.region_key(&request), key::encode(b"r\x01\x02\x03key"));
        assert_eq!(V2.user_key(&request), Some("key".into()));
        assert_eq!(V2.user_key(&Bytes::from_static(b"x\x01\x02\x03key")), None);
        assert_eq!(V2.request_bound(&V2.region_key(&request)), Some(request));
        assert_eq!(V2.request_bound(&Bytes::new()), Some(Bytes::new()));
        assert_eq!(V2.request_bound(&Bytes::from_static(b"not encoded")), None);
    }

    #[test]
    fn v2_ranges_stay_within_keyspace() {
        let all = V2.request_range(KeyRange::all());
        assert_eq!(all, KeyRange::new(&b"r\x01\x02\x03"[..], &b"r\x01\x02\x04"[..]));
        let last =
            KeyLayout::RawV2 { keyspace: KEYSPACE_END - 1 }.request_range(KeyRange::new("a", ""));
        assert_eq!(last, KeyRange::new(&b"r\xff\xff\xffa"[..], &b"s"[..]));
        assert_eq!(V2.request_range(KeyRange::new("a", "b")).end, &b"r\x01\x02\x03b"[..]);
    }

    #[test]
    fn txn_v1_encodes_only_region_keys() {
        let layout = KeyLayout::txn(ApiMode::V1);
        let user = Bytes::from_static(b"a");
        assert_eq!(layout.request_key(user.clone()), user);
        assert_eq!(layout.region_key(&user), key::encode(b"a"));
        assert_eq!(layout.request_bound(&key::encode(b"a")), Some(user));
        assert_eq!(layout.request_bound(&Bytes::new()), Some(Bytes::new()));
        let v2 = KeyLayout::txn(ApiMode::V2);
        assert_eq!(
            v2.request_range(KeyRange::all()),
            KeyRange::new(&b"x\0\0\0"[..], &b"x\0\0\x01"[..])
        );
    }

    #[test]
    fn all_key_forms_preserve_order() {
        let keys: [&[u8]; 7] = [b"", b"\0", b"a", b"a\0", b"aaaaaaaa", b"aaaaaaaa\0", b"\xff"];
        let txn_v2 = KeyLayout::TxnV2 { keyspace: 0x010203 };
        for layout in [KeyLayout::RawV1, V2, KeyLayout::TxnV1, txn_v2] {
            for pair in keys.windows(2) {
                let forms = |user: &'static [u8]| {
                    let request = layout.request_key(Bytes::from_static(user));
                    (layout.region_key(&request), request)
                };
                let (low, high) = (forms(pair[0]), forms(pair[1]));
                assert!(low.0 < high.0 && low.1 < high.1, "{pair:?}");
            }
        }
    }
}
