//! Keyspaces, and the key ranges that hold data in API mode v2.
//!
//! A v2 cluster stores raw keys under `r` and transactional keys under `x`, each followed by a three-byte keyspace id. Stores
//! do not check that the id is registered. TiDB and TinySQL without a keyspace write keys that start with `m` or `t`, and
//! they send API version V1.

use std::collections::BTreeMap;

use types::{KeyMode, KeyRange};

/// The name of keyspace 0, which every cluster has.
pub const DEFAULT_NAME: &str = "DEFAULT";

/// The largest keyspace id. An id takes three bytes of each key.
pub const ID_MAX: u32 = (1 << 24) - 1;

/// A keyspace, as the scheduler has registered it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Keyspace {
    /// The id that prefixes the keyspace's keys.
    pub id: u32,
    /// The unique name.
    pub name: String,
    /// Whether clients may use the keyspace.
    pub state: KeyspaceState,
    /// Settings that the scheduler stores for clients.
    pub config: BTreeMap<String, String>,
}

impl Keyspace {
    /// An enabled keyspace without settings.
    pub fn new(id: u32, name: impl Into<String>) -> Keyspace {
        Keyspace { id, name: name.into(), state: KeyspaceState::Enabled, config: BTreeMap::new() }
    }
}

/// The state of a keyspace. A keyspace passes through the states in this order, except that it can be enabled again while
/// it is only disabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum KeyspaceState {
    /// Clients may use the keyspace.
    Enabled,
    /// Clients may not use the keyspace until it is enabled again.
    Disabled,
    /// Clients may never use the keyspace again.
    Archived,
    /// The keyspace's data was removed.
    Tombstone,
}

impl KeyspaceState {
    /// All states, in order.
    pub(crate) const ALL: [KeyspaceState; 4] = [
        KeyspaceState::Enabled,
        KeyspaceState::Disabled,
        KeyspaceState::Archived,
        KeyspaceState::Tombstone,
    ];

    /// The state's number on the wire.
    pub fn to_byte(self) -> u8 {
        self as u8
    }

    /// The state with this number on the wire.
    pub fn from_byte(byte: u8) -> Option<KeyspaceState> {
        KeyspaceState::ALL.get(usize::from(byte)).copied()
    }
}

/// The ranges of request keys in which a v2 cluster accepts data of this kind, in order.
pub fn data_ranges(kind: KeyMode) -> Vec<KeyRange> {
    let first_bytes: &[u8] = match kind {
        KeyMode::Raw => b"r",
        KeyMode::Txn => b"mtx",
    };
    first_bytes.iter().map(|&first| KeyRange::new(vec![first], vec![first + 1])).collect()
}

/// The API version that a v2 cluster requires of a request for `key`.
#[cfg(feature = "grpc")]
pub(crate) fn api_version(key: &[u8]) -> types::ApiVersion {
    match key.first() {
        Some(b'm' | b't') => types::ApiVersion::V1,
        _ => types::ApiVersion::V2,
    }
}
