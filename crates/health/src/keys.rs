//! Formats the keys of any keyspace and key mode for display.

use std::collections::BTreeMap;

use client::ClusterState;
use types::{ApiMode, KeyMode, key};

use crate::format::escape;

/// The number of bytes of a key that are shown.
const SHOWN_BYTES_MAX: usize = 128;

/// The memcomparable encoding appends a marker to each group of eight bytes. This marker means that
/// more groups follow.
const FULL_GROUP_MARKER: u8 = 0xff;
const GROUP_BYTES: usize = 9;

/// Formats the keys of one cluster. In API mode v2, a key starts with its keyspace and key mode, as
/// in `[DEFAULT txn] user/1`. A long key is cut and ends with an ellipsis.
#[derive(Clone, Debug)]
pub struct KeyFormat {
    /// The cluster's API mode and key mode.
    pub state: ClusterState,
    /// The name of each keyspace, by ID.
    pub keyspaces: BTreeMap<u32, String>,
}

impl KeyFormat {
    /// A caller may cut a key or a boundary to this length without changing how it is formatted.
    pub const SIGNIFICANT_BYTES: usize = 28 * GROUP_BYTES;

    /// Formats a region boundary.
    pub fn boundary(&self, boundary: &[u8]) -> String {
        let is_raw =
            self.state.api_mode == ApiMode::V1Ttl || self.state.key_mode == Some(KeyMode::Raw);
        if !is_raw && let Some(request_key) = decode(boundary) {
            return self.request_key(&request_key);
        }
        shorten(boundary)
    }

    /// Formats a key as it appears in requests and locks.
    pub fn request_key(&self, key: &[u8]) -> String {
        let (mode, id, user_key) = match (self.state.api_mode, key) {
            (ApiMode::V2, [b'r', a, b, c, rest @ ..]) => ("raw", [0, *a, *b, *c], rest),
            (ApiMode::V2, [b'x', a, b, c, rest @ ..]) => ("txn", [0, *a, *b, *c], rest),
            _ => return shorten(key),
        };

        let id = u32::from_be_bytes(id);
        let keyspace = self.keyspaces.get(&id).cloned().unwrap_or(format!("keyspace {id}"));
        let separator = if user_key.is_empty() { "" } else { " " };
        format!("[{keyspace} {mode}]{separator}{}", shorten(user_key))
    }
}

/// Decodes an encoded boundary, even if it was cut to [`KeyFormat::SIGNIFICANT_BYTES`].
fn decode(boundary: &[u8]) -> Option<Vec<u8>> {
    let Some(significant) = boundary.get(..KeyFormat::SIGNIFICANT_BYTES) else {
        return key::decode_exact(boundary);
    };
    let groups = significant.chunks(GROUP_BYTES).map(|group| group.split_at(GROUP_BYTES - 1));
    let full = groups.take_while(|(_, marker)| *marker == [FULL_GROUP_MARKER]);
    let decoded: Vec<u8> = full.flat_map(|(bytes, _)| bytes).copied().collect();
    (decoded.len() > SHOWN_BYTES_MAX).then_some(decoded)
}

fn shorten(key: &[u8]) -> String {
    if key.len() <= SHOWN_BYTES_MAX {
        return escape(key);
    }

    // Do not cut inside a UTF-8 character, which has at most three continuation bytes.
    let is_start = |at: &usize| key[*at] & 0xc0 != 0x80;
    let end = (SHOWN_BYTES_MAX - 3..=SHOWN_BYTES_MAX).rfind(is_start).unwrap_or(SHOWN_BYTES_MAX);
    escape(&key[..end]) + "…"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format(api_mode: ApiMode, key_mode: Option<KeyMode>) -> KeyFormat {
        let keyspaces = [(0, "DEFAULT".to_owned()), (7, "shop".to_owned())].into();
        KeyFormat { state: ClusterState { api_mode, key_mode }, keyspaces }
    }

    #[test]
    fn boundaries_are_decoded_unless_the_cluster_is_raw() {
        let encoded = key::encode(b"user/1");
        assert_eq!(format(ApiMode::V1, Some(KeyMode::Txn)).boundary(&encoded), "user/1");
        assert_eq!(format(ApiMode::V1, None).boundary(&encoded), "user/1");
        assert_eq!(format(ApiMode::V1, None).boundary(b"x\0\0\0a"), r"x\x00\x00\x00a");
        let raw = format(ApiMode::V1, Some(KeyMode::Raw));
        assert_eq!(raw.boundary(&encoded), r"user/1\x00\x00\xfd");
    }

    #[test]
    fn v2_keys_name_their_keyspace_and_mode() {
        let v2 = format(ApiMode::V2, None);
        let shown = |request_key: &[u8]| v2.boundary(&key::encode(request_key));
        assert_eq!(shown(b"r\0\0\0user/1"), "[DEFAULT raw] user/1");
        assert_eq!(shown(b"x\0\0\x07"), "[shop txn]");
        assert_eq!(shown(b"x\0\x01\0a"), "[keyspace 256 txn] a");
        assert_eq!(shown(b"t\x80"), r"t\x80");
    }

    #[test]
    fn long_keys_are_cut_between_characters() {
        let txn = format(ApiMode::V1, Some(KeyMode::Txn));
        let encoded = key::encode("日".repeat(1000).as_bytes());
        let expected = "日".repeat(42) + "…";
        assert_eq!(txn.boundary(&encoded), expected);
        assert_eq!(txn.boundary(&encoded[..KeyFormat::SIGNIFICANT_BYTES]), expected);
    }
}
