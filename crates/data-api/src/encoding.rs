//! The representation of keys, values and versions in JSON.
//!
//! Timestamps are decimal strings, because they exceed the integers that JavaScript can represent.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use client::{Deadline, VersionedPair};
use serde::Deserialize;
use serde_json::{Map, Value};
use types::{Bytes, Code, TimeStamp, limits};

use crate::error::{self, Result};

/// The encoding of all keys and values in a request and in its response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Encoding {
    /// A string stands for its UTF-8 bytes.
    #[default]
    Utf8,
    /// A string is base64, with the standard alphabet and padding.
    Base64,
}

/// The form of the pairs in a response.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Format {
    pub(crate) encoding: Encoding,
    /// Whether pairs have their version and their expiry, and the response has its timestamp.
    pub(crate) has_versions: bool,
}

impl Encoding {
    pub(crate) fn key(self, text: String) -> Result<Bytes> {
        check_key(self.decode("key", text)?)
    }

    pub(crate) fn value(self, text: String) -> Result<Bytes> {
        let value = self.decode("value", text)?;
        if value.len() > limits::VALUE_BYTES_MAX {
            return Err(value_too_large());
        }
        Ok(value)
    }

    pub(crate) fn optional_value(self, text: Option<String>) -> Result<Option<Bytes>> {
        text.map(|text| self.value(text)).transpose()
    }

    /// Decodes a bound of a scan. `name` is its field.
    pub(crate) fn bound(self, name: &str, text: String) -> Result<Bytes> {
        let bound = self.decode(name, text)?;
        if bound.len() > limits::BOUND_BYTES_MAX {
            return Err(error::too_large(Code::KeyTooLarge, name, limits::BOUND_BYTES_MAX));
        }
        Ok(bound)
    }

    fn decode(self, name: &str, text: String) -> Result<Bytes> {
        match self {
            Encoding::Utf8 => Ok(text.into()),
            Encoding::Base64 => BASE64_STANDARD
                .decode(text)
                .map(Bytes::from)
                .map_err(|error| error::invalid(format!("{name} is not valid base64: {error}"))),
        }
    }

    /// Sets the field `name` of `object` to `bytes`, or to null. If this encoding cannot represent
    /// the bytes, sets `NAME_base64` instead.
    pub(crate) fn set(self, object: &mut Map<String, Value>, name: &str, bytes: Option<&[u8]>) {
        let (name, value) = match (self, bytes.map(|bytes| (bytes, str::from_utf8(bytes)))) {
            (_, None) => (name.to_owned(), Value::Null),
            (Encoding::Utf8, Some((_, Ok(text)))) => (name.to_owned(), text.into()),
            (Encoding::Utf8, Some((bytes, Err(_)))) => {
                (format!("{name}_base64"), BASE64_STANDARD.encode(bytes).into())
            }
            (Encoding::Base64, Some((bytes, _))) => {
                (name.to_owned(), BASE64_STANDARD.encode(bytes).into())
            }
        };
        object.insert(name, value);
    }

    /// Estimates the memory that `bytes` take while a response is built: once as a JSON value, and
    /// once serialized. JSON escapes a control character with up to six bytes.
    pub(crate) fn memory(self, bytes: &[u8]) -> usize {
        const FIELD_BYTES: usize = 256;
        let escaped = match self {
            Encoding::Utf8 => bytes.iter().filter(|byte| **byte < b' ').count(),
            Encoding::Base64 => 0,
        };
        FIELD_BYTES + 3 * bytes.len() + 5 * escaped
    }
}

impl Format {
    /// Describes a key without its value. `found` is `None` if the key does not exist. `ts` is the
    /// timestamp of the response.
    pub(crate) fn key(
        self,
        key: &[u8],
        found: Option<&VersionedPair>,
        ts: TimeStamp,
    ) -> Map<String, Value> {
        let mut object = Map::new();
        self.encoding.set(&mut object, "key", Some(key));
        if !self.has_versions {
            return object;
        }

        // A transaction's own writes get their version from the commit.
        let version =
            found.map(|pair| if pair.version == TimeStamp::ZERO { ts } else { pair.version });
        object.insert("version".to_owned(), version.map(|ts| ts.to_string()).into());
        if let Some(deadline) = found.and_then(|pair| pair.deadline) {
            object.insert("expire_at_ms".to_owned(), deadline.unix_ms().into());
            object.insert("ttl".to_owned(), seconds_until(deadline, ts).into());
        }
        object
    }

    /// Like [`Format::key`], but includes the value.
    pub(crate) fn pair(
        self,
        key: &[u8],
        found: Option<&VersionedPair>,
        ts: TimeStamp,
    ) -> Map<String, Value> {
        let mut object = self.key(key, found, ts);
        self.encoding.set(&mut object, "value", found.map(|pair| &pair.value[..]));
        object
    }

    /// Like [`Encoding::memory`], for a whole pair.
    pub(crate) fn memory(self, key: &[u8], value: &[u8]) -> usize {
        const VERSION_BYTES: usize = 512;
        let version = if self.has_versions { VERSION_BYTES } else { 0 };
        self.encoding.memory(key) + self.encoding.memory(value) + version
    }
}

/// Returns the remaining TTL at `ts`, rounded up as for raw keys.
pub(crate) fn seconds_until(deadline: Deadline, ts: TimeStamp) -> u64 {
    deadline.unix_ms().saturating_sub(ts.physical_ms()).div_ceil(1000)
}

/// Returns `key` if its size is valid.
pub(crate) fn check_key(key: Bytes) -> Result<Bytes> {
    match key.len() {
        0 => Err(error::invalid("key is empty")),
        1..=limits::KEY_BYTES_MAX => Ok(key),
        _ => Err(error::too_large(Code::KeyTooLarge, "key", limits::KEY_BYTES_MAX)),
    }
}

pub(crate) fn value_too_large() -> rpc::net::web_guard::Problem {
    error::too_large(Code::ValueTooLarge, "value", limits::VALUE_BYTES_MAX)
}
