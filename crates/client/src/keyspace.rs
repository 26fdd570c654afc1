//! Keyspaces, and the key ranges that hold data in API mode v2.
//!
//! A v2 cluster stores raw keys under the prefix `r` and transactional keys under the prefix `x`. A
//! three-byte keyspace ID follows the prefix. Stores do not check that the ID is registered. When
//! TiDB and TinySQL run without a keyspace, they write keys that start with `m` or `t`, and send
//! API version V1.

use std::collections::BTreeMap;

use types::{Code, KeyMode, KeyRange, KeyspaceState, keyspace::DEFAULT_KEY_MODE};

use crate::{Error, Result};

/// The name of keyspace 0, which exists in every cluster.
pub const DEFAULT_NAME: &str = "DEFAULT";

/// The largest keyspace ID. The ID is stored in three bytes of each key.
pub const ID_MAX: u32 = (1 << 24) - 1;

/// The metadata of a keyspace that is registered with the scheduler.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Keyspace {
    /// The ID that prefixes the keyspace's keys.
    pub id: u32,
    /// The unique name.
    pub name: String,
    /// Whether clients may use the keyspace.
    pub state: KeyspaceState,
    /// Settings that the scheduler stores for clients.
    pub config: BTreeMap<String, String>,
}

impl Keyspace {
    /// Creates the metadata for an enabled keyspace with no settings.
    pub fn new(id: u32, name: impl Into<String>) -> Keyspace {
        Keyspace { id, name: name.into(), state: KeyspaceState::Enabled, config: BTreeMap::new() }
    }

    /// Returns the kind of key that requests to this keyspace use unless they name one.
    ///
    /// # Errors
    /// Returns [`Code::InvalidRequest`] if the config has an unknown value, which only an earlier
    /// release or PD can have stored.
    pub fn default_key_mode(&self) -> Result<KeyMode> {
        let Some(value) = self.config.get(DEFAULT_KEY_MODE) else { return Ok(KeyMode::Raw) };
        KeyMode::from_short_name(value).ok_or_else(|| {
            let name = &self.name;
            let message = format!(
                "keyspace {name} has the invalid {DEFAULT_KEY_MODE} {value:?}; set it to txn or \
                 raw with `tinykv keyspaces update {name} {DEFAULT_KEY_MODE}=txn`"
            );
            Error::refused(Code::InvalidRequest, message)
        })
    }

    /// Returns the metadata with which to create this keyspace in another cluster. It states the
    /// default key mode, because the new keyspace would otherwise default to transactional keys.
    #[must_use]
    pub fn for_copy(&self) -> Keyspace {
        let mut copy = self.clone();
        let mode = self.default_key_mode().unwrap_or(KeyMode::Raw);
        copy.config.insert(DEFAULT_KEY_MODE.to_owned(), mode.short_name().to_owned());
        copy
    }
}

/// Returns the ranges in which a v2 cluster accepts data of the given key mode. The ranges are
/// sorted and consist of request keys.
pub fn data_ranges(key_mode: KeyMode) -> Vec<KeyRange> {
    let first_bytes: &[u8] = match key_mode {
        KeyMode::Raw => b"r",
        KeyMode::Txn => b"mtx",
    };
    first_bytes.iter().map(|&first| KeyRange::new(vec![first], vec![first + 1])).collect()
}

/// Returns the API version that a v2 cluster requires in a request for `key`.
#[cfg(feature = "driver")]
pub(crate) fn api_version(key: &[u8]) -> types::ApiVersion {
    match key.first() {
        Some(b'm' | b't') => types::ApiVersion::V1,
        _ => types::ApiVersion::V2,
    }
}
