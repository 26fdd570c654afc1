//! User keys, and their conversion to the encoding of region boundaries.

use std::fmt;

use bytes::Bytes;
use client::KeyLayout;
use types::{ApiMode, Code, KeyMode, limits};

use crate::{Error, Result};

/// A key as an application writes it, without any prefix or encoding.
///
/// Raw and transactional keys have different positions in the key space. A string or a byte string
/// converts to a transactional key if the cluster is in API mode v1 and already holds transactional
/// data. Otherwise it converts to a raw key. [`Key::raw`] and [`Key::txn`] choose explicitly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    bytes: Bytes,
    mode: Option<KeyMode>,
    pub(super) keyspace: Option<String>,
}

impl Key {
    /// Returns a key of the raw API.
    pub fn raw(key: impl AsRef<[u8]>) -> Key {
        Key { mode: Some(KeyMode::Raw), ..Key::from(key) }
    }

    /// Returns a key of the transactional API.
    pub fn txn(key: impl AsRef<[u8]>) -> Key {
        Key { mode: Some(KeyMode::Txn), ..Key::from(key) }
    }

    /// Places the key in the keyspace `name` instead of `DEFAULT`. Requires API mode v2.
    #[must_use]
    pub fn in_keyspace(self, name: impl Into<String>) -> Key {
        Key { keyspace: Some(name.into()), ..self }
    }

    /// Returns the key in the encoding of region boundaries. `pinned` is the key mode of an API v1
    /// cluster, and `keyspace` is the ID of the key's keyspace in API v2.
    pub(super) fn region_key(
        &self,
        api: ApiMode,
        pinned: Option<KeyMode>,
        keyspace: u32,
    ) -> Result<Bytes> {
        if self.keyspace.is_some() && api != ApiMode::V2 {
            let message =
                format!("cannot use a keyspace: the cluster is in API mode {api}, not v2");
            return Err(Error::new(Code::ApiVersionMismatch, message));
        }

        let held = match api {
            ApiMode::V1 => pinned,
            ApiMode::V1Ttl => Some(KeyMode::Raw),
            ApiMode::V2 => None,
        };
        let mode = self.mode.or(held).unwrap_or(KeyMode::Raw);
        if let Some(held) = held.filter(|held| *held != mode) {
            let mode = mode.name();
            let held = held.name();
            let message =
                format!("cannot use the {mode} key {self}: the cluster holds {held} data");
            return Err(Error::new(Code::KeyModeConflict, message));
        }

        let layout = match (api, mode) {
            (ApiMode::V2, _) => KeyLayout::in_keyspace(mode, keyspace),
            (_, KeyMode::Raw) => KeyLayout::RawV1,
            (_, KeyMode::Txn) => KeyLayout::TxnV1,
        };
        let request_key = layout.request_key(self.bytes.clone());
        let size = request_key.len();
        let max = limits::KEY_BYTES_MAX;
        if size > max {
            let message = format!("the key has {size} bytes, but the limit is {max} bytes");
            return Err(Error::new(Code::KeyTooLarge, message));
        }
        Ok(layout.region_key(&request_key))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }
}

impl<T: AsRef<[u8]>> From<T> for Key {
    fn from(key: T) -> Key {
        Key { bytes: Bytes::copy_from_slice(key.as_ref()), mode: None, keyspace: None }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.bytes.escape_ascii())
    }
}

#[cfg(test)]
mod tests {
    use types::key::encode;

    use super::*;

    #[test]
    fn encoding_follows_the_api_mode_and_the_data() {
        let encoded = |key: Key, api, pinned| key.region_key(api, pinned, 7).map_err(|e| e.code());
        let raw = Some(KeyMode::Raw);
        let txn = Some(KeyMode::Txn);
        assert_eq!(encoded("k".into(), ApiMode::V1, None), Ok("k".into()));
        assert_eq!(encoded("k".into(), ApiMode::V1, txn), Ok(encode(b"k")));
        assert_eq!(encoded(Key::txn("k"), ApiMode::V1, None), Ok(encode(b"k")));
        assert_eq!(encoded("k".into(), ApiMode::V2, None), Ok(encode(b"r\0\0\x07k")));
        assert_eq!(encoded(Key::txn("k"), ApiMode::V2, None), Ok(encode(b"x\0\0\x07k")));

        assert_eq!(encoded(Key::txn("k"), ApiMode::V1, raw), Err(Code::KeyModeConflict));
        assert_eq!(encoded(Key::txn("k"), ApiMode::V1Ttl, None), Err(Code::KeyModeConflict));
        let in_keyspace = Key::raw("k").in_keyspace("app");
        assert_eq!(encoded(in_keyspace, ApiMode::V1, raw), Err(Code::ApiVersionMismatch));
        let large = vec![0; limits::KEY_BYTES_MAX + 1];
        assert_eq!(encoded(large.into(), ApiMode::V1, raw), Err(Code::KeyTooLarge));
    }
}
