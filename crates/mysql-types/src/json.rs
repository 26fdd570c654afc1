//! TiDB's binary JSON, read in place.
//!
//! A document is a type code and a body. All integers are little-endian.
//!
//! | Type | Body |
//! |---|---|
//! | Literal | One byte: 0 for `null`, 1 for `true` and 2 for `false` |
//! | Number, date, datetime, timestamp | Eight bytes |
//! | Time | Nanoseconds in eight bytes, and the fractional seconds precision in four |
//! | String | A varint length and the bytes |
//! | Opaque | A MySQL type code, a varint length and the bytes |
//! | Array | A header, value entries and bodies |
//! | Object | A header, key entries, value entries, keys and bodies |
//!
//! A header is the member count and the size of the body, in four bytes each. A key entry is a
//! four-byte offset and a two-byte length. A value entry is a type code and a four-byte offset, and
//! a literal replaces the offset. Offsets count from the start of the container's body.
//!
//! [`Json::decode`] validates the whole document, so no later access can fail. Operations that
//! can inflate a document or run long take a [`JsonBudget`].

mod body;
mod budget;
mod build;
mod combine;
mod edit;
mod error;
mod escape;
mod list;
mod order;
mod parse;
mod path;
mod search;
mod text;

use std::cmp::Ordering;

pub use budget::JsonBudget;
pub use edit::JsonWrite;
pub use error::JsonError;
pub use list::JsonList;
pub use path::JsonPath;

use self::body::Body;
use crate::{Duration, Error, Fsp, Result, Time, TimeKind};

const OBJECT: u8 = 0x01;
const ARRAY: u8 = 0x03;
const LITERAL: u8 = 0x04;
const INT: u8 = 0x09;
const UINT: u8 = 0x0a;
const DOUBLE: u8 = 0x0b;
const STRING: u8 = 0x0c;
const OPAQUE: u8 = 0x0d;
const DATE: u8 = 0x0e;
const DATETIME: u8 = 0x0f;
const TIMESTAMP: u8 = 0x10;
const DURATION: u8 = 0x11;

const HEADER_BYTES: usize = 8;
const KEY_ENTRY_BYTES: usize = 6;
const VALUE_ENTRY_BYTES: usize = 5;

/// The most containers that TiDB allows around a value when it parses or modifies a document.
const ENCLOSURES_MAX: usize = 100;

/// The most containers that may enclose one another, which bounds all recursion in this module.
/// TiDB parses 100 levels. The rest is a margin for functions that wrap a document unchecked.
const DEPTH_MAX: usize = 200;

const VALIDATED: &str = "decoding validated the document";

/// A borrowed, valid JSON value.
///
/// `Ord` is the order for sorting, and [`Json::sql_cmp`] is the order of the comparison operators.
/// `Display` prints TiDB's text form.
#[derive(Clone, Copy)]
pub struct Json<'a> {
    code: u8,
    body: &'a [u8],
}

/// An owned, valid JSON value.
#[derive(Clone)]
pub struct JsonBuf {
    code: u8,
    body: Body,
}

/// The top level of a JSON value.
#[derive(Clone, Copy, Debug)]
pub enum JsonValue<'a> {
    /// `null`, which differs from SQL's NULL.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A signed integer.
    Int(i64),
    /// An unsigned integer.
    Uint(u64),
    /// A finite float.
    Double(f64),
    /// A string. TiDB does not guarantee that it is valid UTF-8.
    String(&'a [u8]),
    /// An array.
    Array(JsonArray<'a>),
    /// An object.
    Object(JsonObject<'a>),
    /// A SQL value that has no JSON type, such as a binary string.
    Opaque {
        /// The [code](crate::FieldType::code) of the SQL type.
        type_code: u8,
        /// The value.
        bytes: &'a [u8],
    },
    /// A DATE, DATETIME or TIMESTAMP. A TIMESTAMP in a document has no time zone.
    Time(Time),
    /// A TIME.
    Duration(Duration),
}

/// The elements of a JSON array.
#[derive(Clone, Copy, Debug)]
pub struct JsonArray<'a> {
    body: &'a [u8],
    len: usize,
    /// The offset of the first value entry.
    entries: usize,
}

/// The members of a JSON object. TiDB stores them in the byte order of their keys.
#[derive(Clone, Copy, Debug)]
pub struct JsonObject<'a> {
    values: JsonArray<'a>,
}

impl<'a> Json<'a> {
    /// Returns the length of the document at the start of `input`, without checking its members.
    pub fn encoded_len(input: &[u8]) -> Result<usize> {
        Json::delimit_document(input).map(|json| 1 + json.body.len())
    }

    /// Validates the document at the start of `input`, and advances `input` past it. The time is
    /// linear in the document's length.
    pub fn decode(input: &mut &'a [u8]) -> Result<Self> {
        let json = Self::delimit_document(input)?;
        json.validate(0)?;
        *input = &input[1 + json.body.len()..];
        Ok(json)
    }

    /// Appends the stored form.
    pub fn encode(&self, output: &mut Vec<u8>) {
        output.push(self.code);
        output.extend(self.body);
    }

    /// Copies the value.
    #[inline]
    pub fn to_buf(self) -> JsonBuf {
        JsonBuf { code: self.code, body: self.body.into() }
    }

    /// Returns the length of the stored form.
    #[inline]
    pub fn size(self) -> usize {
        1 + self.body.len()
    }

    /// Returns the top level of the value.
    #[inline]
    pub fn value(self) -> JsonValue<'a> {
        self.read().expect(VALIDATED)
    }

    /// Returns a bound on the space that the value takes in a container, without its key.
    fn member_size(self) -> usize {
        KEY_ENTRY_BYTES + VALUE_ENTRY_BYTES + self.body.len()
    }

    /// Returns the values in an array or an object.
    fn members(self) -> Option<JsonArray<'a>> {
        match self.value() {
            JsonValue::Array(values) | JsonValue::Object(JsonObject { values }) => Some(values),
            _ => None,
        }
    }

    fn object(self) -> Option<JsonObject<'a>> {
        self.members().filter(|_| self.code == OBJECT).map(|values| JsonObject { values })
    }

    /// Returns the elements of an array. Any other value acts as an array of itself.
    fn elements(self) -> impl Iterator<Item = Json<'a>> {
        let array = self.members().filter(|_| self.code == ARRAY);
        array.into_iter().flat_map(|array| array.iter()).chain(array.is_none().then_some(self))
    }

    /// Returns whether more than `limit` containers enclose some value.
    fn is_deeper_than(self, limit: usize) -> bool {
        // Each enclosing container takes a header and an entry, so a small value needs no walk.
        self.body.len() / (HEADER_BYTES + VALUE_ENTRY_BYTES) > limit
            && self.members().is_some_and(|values| {
                values.iter().any(|value| limit == 0 || value.is_deeper_than(limit - 1))
            })
    }

    fn delimit_document(input: &'a [u8]) -> Result<Self> {
        let (&code, rest) = input.split_first().ok_or_else(incomplete)?;
        Self::delimit(code, rest)
    }

    /// Finds the end of the body at the start of `input`. The result is not yet validated.
    #[inline(always)]
    fn delimit(code: u8, input: &'a [u8]) -> Result<Self> {
        let len = match code {
            LITERAL => 1,
            INT | UINT | DOUBLE | DATE | DATETIME | TIMESTAMP => 8,
            DURATION => 12,
            OBJECT | ARRAY => read_u32(input, 4)?,
            STRING => read_string(input, 0)?.1,
            OPAQUE => read_string(input, 1)?.1,
            _ => return Err(corrupt("a type code is unknown")),
        };
        Ok(Self { code, body: input.get(..len).ok_or_else(incomplete)? })
    }

    #[inline(always)]
    fn read(self) -> Result<JsonValue<'a>> {
        let body = self.body;
        let word = || read_bytes(body, 0).map(u64::from_le_bytes);
        let time = |kind| Time::from_bit_fields(word()?, kind).map(JsonValue::Time);

        Ok(match self.code {
            LITERAL => match body {
                [0] => JsonValue::Null,
                [1] => JsonValue::Bool(true),
                [2] => JsonValue::Bool(false),
                _ => return Err(corrupt("a literal is unknown")),
            },
            INT => JsonValue::Int(word()? as i64),
            UINT => JsonValue::Uint(word()?),
            DOUBLE => match f64::from_bits(word()?) {
                number if number.is_finite() => JsonValue::Double(number),
                _ => return Err(corrupt("a number is not finite")),
            },
            STRING => JsonValue::String(read_string(body, 0)?.0),
            OPAQUE => JsonValue::Opaque { bytes: read_string(body, 1)?.0, type_code: body[0] },
            DATE => time(TimeKind::Date)?,
            DATETIME => time(TimeKind::DateTime)?,
            TIMESTAMP => time(TimeKind::Timestamp)?,
            DURATION => {
                let fsp = Fsp::new(i32::from_le_bytes(read_bytes(body, 8)?));
                JsonValue::Duration(Duration::from_nanos(word()? as i64, fsp))
            }
            ARRAY => JsonValue::Array(JsonArray::new(body, 0)?),
            OBJECT => {
                JsonValue::Object(JsonObject { values: JsonArray::new(body, KEY_ENTRY_BYTES)? })
            }
            _ => return Err(corrupt("a type code is unknown")),
        })
    }

    fn validate(self, depth: usize) -> Result<()> {
        let (values, object) = match self.read()? {
            JsonValue::Array(array) => (array, None),
            JsonValue::Object(object) => (object.values, Some(object)),
            _ => return Ok(()),
        };
        if depth >= DEPTH_MAX {
            return Err(corrupt("the document is nested too deeply"));
        }

        // Members that shared bytes could make a small document exponentially large. The members
        // must therefore fit side by side in the space after the entries.
        let mut space = self.body.len() - values.entries - values.len * VALUE_ENTRY_BYTES;
        for index in 0..values.len {
            let key_len = match object {
                Some(object) => object.read_key(index)?.len(),
                None => 0,
            };
            let value = values.read(index)?;
            let value_len = if value.code == LITERAL { 0 } else { value.body.len() };
            space =
                space.checked_sub(key_len + value_len).ok_or_else(|| corrupt("members overlap"))?;

            // Any bytes of the right length are a valid integer or string.
            if !matches!(value.code, INT | UINT | STRING) {
                value.validate(depth + 1)?;
            }
        }
        Ok(())
    }
}

impl JsonBuf {
    /// Borrows the value without validating it again.
    #[inline]
    pub fn as_json(&self) -> Json<'_> {
        Json { code: self.code, body: &self.body }
    }

    fn within_tidb_depth(self) -> std::result::Result<Self, JsonError> {
        self.within_depth(ENCLOSURES_MAX)
    }

    /// Keeps the results that TiDB does not check within the depth that [`Json::decode`] accepts.
    fn within_format_depth(self) -> std::result::Result<Self, JsonError> {
        self.within_depth(DEPTH_MAX - 1)
    }

    fn within_depth(self, limit: usize) -> std::result::Result<Self, JsonError> {
        if self.as_json().is_deeper_than(limit) { Err(JsonError::TooDeep) } else { Ok(self) }
    }
}

impl<'a> JsonArray<'a> {
    /// Returns the number of elements.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the array has no elements.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the element at `index`, in constant time.
    pub fn get(&self, index: usize) -> Option<Json<'a>> {
        (index < self.len).then(|| self.read(index).expect(VALIDATED))
    }

    /// Returns the elements in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Json<'a>> + use<'a> {
        let array = *self;
        (0..self.len).map(move |index| array.read(index).expect(VALIDATED))
    }

    /// Reads the header of a container, and checks that its entries are inside `body`.
    #[inline(always)]
    fn new(body: &'a [u8], key_entry_bytes: usize) -> Result<Self> {
        let len = read_u32(body, 0)?;
        let space = body.len().checked_sub(HEADER_BYTES).ok_or_else(incomplete)?;
        if space / (key_entry_bytes + VALUE_ENTRY_BYTES) < len {
            return Err(incomplete());
        }
        Ok(Self { body, len, entries: HEADER_BYTES + len * key_entry_bytes })
    }

    #[inline(always)]
    fn read(&self, index: usize) -> Result<Json<'a>> {
        let entry = self.entries + index * VALUE_ENTRY_BYTES;
        let code = self.body[entry];
        let offset = if code == LITERAL { entry + 1 } else { read_u32(self.body, entry + 1)? };
        Json::delimit(code, self.body.get(offset..).ok_or_else(incomplete)?)
    }
}

impl<'a> JsonObject<'a> {
    /// Returns the number of members.
    pub fn len(&self) -> usize {
        self.values.len
    }

    /// Returns whether the object has no members.
    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Returns the keys and values in stored order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&'a [u8], Json<'a>)> + use<'a> {
        let object = *self;
        self.values
            .iter()
            .enumerate()
            .map(move |(index, value)| (object.read_key(index).expect(VALIDATED), value))
    }

    /// Returns the value of `key`, in logarithmic time.
    pub fn get(&self, key: &[u8]) -> Option<Json<'a>> {
        self.values.get(self.position(key).ok()?)
    }

    /// Returns the index of `key`, or else the index at which it would be inserted.
    fn position(&self, key: &[u8]) -> std::result::Result<usize, usize> {
        let mut start = 0;
        let mut end = self.len();
        while start < end {
            let middle = start.midpoint(end);
            match self.read_key(middle).expect(VALIDATED).cmp(key) {
                Ordering::Less => start = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => end = middle,
            }
        }
        Err(start)
    }

    #[inline(always)]
    fn read_key(&self, index: usize) -> Result<&'a [u8]> {
        let body = self.values.body;
        let entry = HEADER_BYTES + index * KEY_ENTRY_BYTES;
        let len = u16::from_le_bytes(read_bytes(body, entry + 4)?);
        body.get(read_u32(body, entry)?..)
            .and_then(|rest| rest.get(..len.into()))
            .ok_or_else(incomplete)
    }
}

#[inline(always)]
fn read_bytes<const N: usize>(input: &[u8], offset: usize) -> Result<[u8; N]> {
    input.get(offset..).and_then(<[u8]>::first_chunk).copied().ok_or_else(incomplete)
}

#[inline(always)]
fn read_u32(input: &[u8], offset: usize) -> Result<usize> {
    read_bytes(input, offset).map(|bytes| u32::from_le_bytes(bytes) as usize)
}

/// Reads a varint length and that many bytes. Returns the bytes and the offset after them.
#[inline]
fn read_string(input: &[u8], offset: usize) -> Result<(&[u8], usize)> {
    let mut len = 0;
    // A document is smaller than 4 GiB, so a length takes at most five bytes.
    for (index, byte) in input.iter().skip(offset).take(5).enumerate() {
        len |= u64::from(byte & 0x7f) << (7 * index);
        if byte & 0x80 == 0 {
            let start = offset + index + 1;
            let bytes = usize::try_from(len).ok().and_then(|len| input[start..].get(..len));
            return bytes.map(|bytes| (bytes, start + bytes.len())).ok_or_else(incomplete);
        }
    }
    Err(incomplete())
}

fn incomplete() -> Error {
    corrupt("a length or offset is out of bounds")
}

fn corrupt(reason: &'static str) -> Error {
    Error::corrupt("JSON", reason)
}
