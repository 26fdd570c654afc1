//! Builds scalars and containers in the binary format.

use super::{
    ARRAY, DATE, DATETIME, DOUBLE, DURATION, HEADER_BYTES, INT, Json, JsonBuf, JsonError,
    KEY_ENTRY_BYTES, LITERAL, OBJECT, OPAQUE, STRING, TIMESTAMP, UINT, VALUE_ENTRY_BYTES,
};
use crate::{Duration, Time, TimeKind};

/// Collects the members of a container. It holds about as many bytes as the result.
#[derive(Default)]
pub(super) struct Builder {
    key_lens: Vec<u16>,
    keys: Vec<u8>,
    /// The type code of each value, and its literal or its offset in `bodies`.
    entries: Vec<(u8, [u8; 4])>,
    bodies: Vec<u8>,
}

impl Json<'static> {
    /// `null`, which differs from SQL's NULL.
    pub const NULL: Self = Self { code: LITERAL, body: &[0] };
}

impl JsonBuf {
    /// Returns `null`.
    pub fn null() -> Self {
        Json::NULL.to_buf()
    }

    /// Returns a float, or `None` if `value` is infinite or NaN.
    pub fn double(value: f64) -> Option<Self> {
        value.is_finite().then(|| Self::word(DOUBLE, value.to_bits()))
    }

    /// Returns a string. Like TiDB, this does not check that `bytes` is UTF-8.
    pub fn string(bytes: &[u8]) -> Self {
        Self::sized(STRING, Vec::new(), bytes)
    }

    /// Returns a value of the SQL type with the given [code](crate::FieldType::code).
    pub fn opaque(type_code: u8, bytes: &[u8]) -> Self {
        Self::sized(OPAQUE, vec![type_code], bytes)
    }

    fn word(code: u8, word: u64) -> Self {
        Self { code, body: word.to_le_bytes()[..].into() }
    }

    fn sized(code: u8, mut body: Vec<u8>, bytes: &[u8]) -> Self {
        write_varint(bytes.len(), &mut body);
        body.reserve_exact(bytes.len());
        body.extend(bytes);
        Self { code, body: body.into() }
    }
}

impl From<bool> for JsonBuf {
    fn from(value: bool) -> Self {
        Self { code: LITERAL, body: [if value { 1 } else { 2 }][..].into() }
    }
}

impl From<i64> for JsonBuf {
    fn from(value: i64) -> Self {
        Self::word(INT, value as u64)
    }
}

impl From<u64> for JsonBuf {
    fn from(value: u64) -> Self {
        Self::word(UINT, value)
    }
}

impl From<Time> for JsonBuf {
    /// Keeps the kind and the fields. The format has no room for the precision.
    fn from(time: Time) -> Self {
        let code = match time.kind() {
            TimeKind::Date => DATE,
            TimeKind::DateTime => DATETIME,
            TimeKind::Timestamp => TIMESTAMP,
        };
        Self::word(code, time.to_bits() & !0xf)
    }
}

impl From<Duration> for JsonBuf {
    fn from(value: Duration) -> Self {
        let fsp = u32::from(value.fsp().digits()).to_le_bytes();
        Self { code: DURATION, body: [&value.to_nanos().to_le_bytes()[..], &fsp].concat().into() }
    }
}

impl Builder {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Appends an array element.
    pub(super) fn push(&mut self, value: Json<'_>) {
        if value.code == LITERAL {
            self.entries.push((LITERAL, [value.body[0], 0, 0, 0]));
        } else {
            // `finish` fails if this offset is truncated.
            self.entries.push((value.code, (self.bodies.len() as u32).to_le_bytes()));
            self.bodies.extend(value.body);
        }
    }

    /// Appends an object member. The caller supplies the keys in ascending order.
    pub(super) fn push_member(&mut self, key: &[u8], value: Json<'_>) -> Result<(), JsonError> {
        self.key_lens.push(key.len().try_into().map_err(|_| JsonError::KeyTooLong)?);
        self.keys.extend(key);
        self.push(value);
        Ok(())
    }

    pub(super) fn into_array(self) -> Result<JsonBuf, JsonError> {
        self.finish(ARRAY)
    }

    pub(super) fn into_object(self) -> Result<JsonBuf, JsonError> {
        self.finish(OBJECT)
    }

    fn finish(self, code: u8) -> Result<JsonBuf, JsonError> {
        let mut offset = HEADER_BYTES
            + self.key_lens.len() * KEY_ENTRY_BYTES
            + self.entries.len() * VALUE_ENTRY_BYTES;
        let size = offset + self.keys.len() + self.bodies.len();
        let stored_size = u32::try_from(size).map_err(|_| JsonError::TooLarge)?;

        let mut body = Vec::with_capacity(size);
        body.extend((self.entries.len() as u32).to_le_bytes());
        body.extend(stored_size.to_le_bytes());

        for len in self.key_lens {
            body.extend((offset as u32).to_le_bytes());
            body.extend(len.to_le_bytes());
            offset += usize::from(len);
        }
        for (code, field) in self.entries {
            // A literal is stored in its entry. Other entries hold the offset of their value.
            let base = if code == LITERAL { 0 } else { offset as u32 };
            body.push(code);
            body.extend((base + u32::from_le_bytes(field)).to_le_bytes());
        }

        body.extend(self.keys);
        body.extend(self.bodies);
        Ok(JsonBuf { code, body: body.into() })
    }
}

pub(super) fn write_varint(mut value: usize, output: &mut Vec<u8>) {
    while value >= 0x80 {
        output.push(value as u8 | 0x80);
        value >>= 7;
    }
    output.push(value as u8);
}
