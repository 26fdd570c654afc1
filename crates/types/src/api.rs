//! API modes (TiKV's "API version"), which determine the commands that a cluster accepts and its
//! on-disk key format.

use std::{fmt, str::FromStr};

/// The value of the `storage.api` setting. The mode is fixed when the cluster is bootstrapped, and
/// every store persists it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ApiMode {
    /// Either raw or transactional data, as decided permanently by the first write. TTLs are not
    /// supported.
    #[default]
    V1,
    /// Raw data with TTLs. Transactions are not supported.
    V1Ttl,
    /// Both raw data (key prefix `r`, with TTLs) and transactional data (key prefix `x`), in
    /// keyspaces.
    V2,
}

impl ApiMode {
    /// Returns the mode's name in `storage.api`.
    pub fn name(self) -> &'static str {
        match self {
            ApiMode::V1 => "v1",
            ApiMode::V1Ttl => "v1ttl",
            ApiMode::V2 => "v2",
        }
    }

    /// Returns the on-disk encoding.
    pub fn to_byte(self) -> u8 {
        match self {
            ApiMode::V1 => 0,
            ApiMode::V1Ttl => 1,
            ApiMode::V2 => 2,
        }
    }

    /// Decodes the on-disk encoding, or returns `None` if it is unknown.
    pub fn from_byte(byte: u8) -> Option<ApiMode> {
        [ApiMode::V1, ApiMode::V1Ttl, ApiMode::V2].into_iter().find(|mode| mode.to_byte() == byte)
    }

    /// Returns true if raw values have an expiry trailer on disk (docs/internals/formats.md).
    pub fn has_ttl(self) -> bool {
        self != ApiMode::V1
    }
}

impl fmt::Display for ApiMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for ApiMode {
    type Err = String;

    fn from_str(name: &str) -> Result<ApiMode, String> {
        match name {
            "v1" | "1" => Ok(ApiMode::V1),
            "v1ttl" => Ok(ApiMode::V1Ttl),
            "v2" | "2" => Ok(ApiMode::V2),
            other => Err(format!("unknown API mode \"{other}\": expected v1, v1ttl or v2")),
        }
    }
}

/// The `api_version` field of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ApiVersion {
    /// The request does not use keyspaces.
    #[default]
    V1,
    /// A raw request with TTL support.
    V1Ttl,
    /// The request's keys start with a keyspace prefix.
    V2,
}

/// The kind of data in a V1 cluster. The first write pins the key mode, because raw and
/// transactional keys would be indistinguishable if a cluster held both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyMode {
    /// Keys and values are stored exactly as the user wrote them.
    Raw,
    /// Keys are stored in memcomparable encoding with MVCC versions.
    Txn,
}

impl KeyMode {
    /// Returns the name used in messages.
    pub fn name(self) -> &'static str {
        match self {
            KeyMode::Raw => "raw",
            KeyMode::Txn => "transactional",
        }
    }

    /// Returns the name used in options and settings.
    pub fn short_name(self) -> &'static str {
        match self {
            KeyMode::Raw => "raw",
            KeyMode::Txn => "txn",
        }
    }

    /// Returns the other kind of key.
    #[must_use]
    pub fn other(self) -> KeyMode {
        match self {
            KeyMode::Raw => KeyMode::Txn,
            KeyMode::Txn => KeyMode::Raw,
        }
    }

    /// Reverses [`KeyMode::short_name`].
    pub fn from_short_name(name: &str) -> Option<KeyMode> {
        [KeyMode::Raw, KeyMode::Txn].into_iter().find(|mode| mode.short_name() == name)
    }
}

impl fmt::Display for KeyMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
