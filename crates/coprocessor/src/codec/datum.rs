//! Datum encoding: a flag byte followed by one value.
//!
//! | Flag | Payload | Used in |
//! |---|---|---|
//! | 0 | none (NULL) | everywhere |
//! | 1 | memcomparable byte string ([`types::key`]) | keys |
//! | 2 | zigzag varint length, then the bytes | values, responses |
//! | 3 | signed integer: 8 bytes, big-endian, sign bit flipped | keys |
//! | 4 | unsigned integer: 8 bytes, big-endian | keys |
//! | 5 | float: 8 bytes, memcomparable | everywhere |
//! | 6 | decimal: precision, scale and memcomparable digits | everywhere |
//! | 7 | duration: nanoseconds, encoded as for flag 3 | keys |
//! | 8 | signed integer: zigzag varint | values, responses |
//! | 9 | unsigned integer: varint | values, responses |
//! | 10 | JSON: a type code and a binary document | values, responses |
//! | 20 | vector: a count and the floats | values, responses |
//!
//! The key encodings are memcomparable, meaning that encoded bytes sort in the same order as the
//! values. Dates and times, ENUM, SET and BIT are unsigned integers. Outside keys, a duration is a
//! signed integer.

use std::borrow::Cow;

use mysql_types::{Decimal, Json, Vector};

use super::{DecodeError, value_error};

const NULL: u8 = 0;
const ORDERED_BYTES: u8 = 1;
const BYTES: u8 = 2;
const ORDERED_INT: u8 = 3;
const ORDERED_UINT: u8 = 4;
const REAL: u8 = 5;
const DECIMAL: u8 = 6;
const DURATION: u8 = 7;
const INT: u8 = 8;
const UINT: u8 = 9;
const JSON: u8 = 10;
const VECTOR: u8 = 20;

/// The encoded length of a memcomparable byte string with a single 8-byte group. A single group
/// contains no markers between its bytes, so it can be decoded without copying.
const ONE_GROUP: usize = types::key::encoded_len(0);
/// The maximum length of a 64-bit varint, at 7 bits per byte.
const LONGEST_VARINT: usize = 10;

const SIGN: u64 = 1 << 63;

/// A single SQL value.
#[derive(Clone, Debug, PartialEq)]
pub enum Datum<'a> {
    /// SQL NULL.
    Null,
    /// A signed integer.
    Int(i64),
    /// An unsigned integer.
    Uint(u64),
    /// A double-precision float.
    Real(f64),
    /// A binary or text string.
    Bytes(Cow<'a, [u8]>),
    /// The stored form of a [`Decimal`]. As for the next two variants, only its length is checked.
    Decimal(&'a [u8]),
    /// The stored form of a [`Json`] document.
    Json(&'a [u8]),
    /// The stored form of a [`Vector`].
    Vector(&'a [u8]),
}

impl<'a> Datum<'a> {
    /// Decodes one datum in any supported encoding and advances `input` past it. On error, `input`
    /// is unchanged.
    #[inline(always)]
    pub fn read(input: &mut &'a [u8]) -> Result<Datum<'a>, DecodeError> {
        let (&flag, mut rest) = input.split_first().ok_or(DecodeError::Truncated)?;
        let datum = match flag {
            NULL => Datum::Null,
            INT => Datum::Int(unzigzag(take_varint(&mut rest)?)),
            UINT => Datum::Uint(take_varint(&mut rest)?),
            REAL => Datum::Real(real_of_ordered(take_u64(&mut rest)?)),
            BYTES => Datum::Bytes(Cow::Borrowed(take_bytes(&mut rest)?)),
            ORDERED_INT | DURATION => Datum::Int(int_of_ordered(take_u64(&mut rest)?)),
            ORDERED_UINT => Datum::Uint(take_u64(&mut rest)?),
            ORDERED_BYTES => Datum::Bytes(decode_memcomparable(take_memcomparable(&mut rest)?)?),
            DECIMAL => Datum::Decimal(take_stored(flag, &mut rest)?),
            JSON => Datum::Json(take_stored(flag, &mut rest)?),
            _ => Datum::Vector(take_stored(flag, &mut rest)?),
        };
        *input = rest;
        Ok(datum)
    }

    /// Appends the datum in the compact encoding used in values and responses.
    pub fn write_value(&self, out: &mut Vec<u8>) {
        match self {
            Datum::Null => write_null(out),
            Datum::Int(value) => write_int(out, *value),
            Datum::Uint(value) => write_uint(out, *value),
            Datum::Real(value) => write_real(out, *value),
            Datum::Bytes(value) => write_bytes(out, value),
            Datum::Decimal(stored) => write_stored(out, DECIMAL, stored),
            Datum::Json(stored) => write_stored(out, JSON, stored),
            Datum::Vector(stored) => write_stored(out, VECTOR, stored),
        }
    }

    /// Appends the datum in the memcomparable encoding used in keys.
    pub fn write_key(&self, out: &mut Vec<u8>) {
        match self {
            Datum::Int(value) => write_fixed(out, ORDERED_INT, ordered_int(*value)),
            Datum::Uint(value) => write_fixed(out, ORDERED_UINT, *value),
            Datum::Bytes(value) => {
                out.push(ORDERED_BYTES);
                types::key::encode_into(value, out);
            }
            _ => self.write_value(out),
        }
    }
}

/// Appends a NULL datum.
#[inline]
pub fn write_null(out: &mut Vec<u8>) {
    out.push(NULL);
}

/// Appends a signed integer datum in the value encoding.
#[inline]
pub fn write_int(out: &mut Vec<u8>, value: i64) {
    write_varint(out, INT, zigzag(value));
}

/// Appends an unsigned integer datum in the value encoding.
#[inline]
pub fn write_uint(out: &mut Vec<u8>, value: u64) {
    write_varint(out, UINT, value);
}

/// Appends a float datum.
#[inline]
pub fn write_real(out: &mut Vec<u8>, value: f64) {
    write_fixed(out, REAL, ordered_real(value));
}

/// Like [`write_real`], but keeps the sign of a zero. The datum is not suitable for a key.
pub(crate) fn write_signed_real(out: &mut Vec<u8>, value: f64) {
    let bits = value.to_bits();
    write_fixed(out, REAL, if bits == SIGN { !bits } else { ordered_real(value) });
}

/// Appends a byte string datum in the value encoding.
#[inline]
pub fn write_bytes(out: &mut Vec<u8>, value: &[u8]) {
    write_varint(out, BYTES, zigzag(value.len() as i64));
    out.extend_from_slice(value);
}

/// Returns what [`write_bytes`] writes before `value`, if the length takes one byte.
#[inline]
pub(crate) fn short_bytes_header(value: &[u8]) -> Option<[u8; 2]> {
    let len = zigzag(value.len() as i64);
    (len < 0x80).then_some([BYTES, len as u8])
}

/// Returns whether an encoded datum is a byte string in the encoding of [`write_bytes`].
#[inline]
pub(crate) fn is_compact_bytes(encoded: &[u8]) -> bool {
    encoded.first() == Some(&BYTES)
}

/// Appends a decimal datum.
pub fn write_decimal(out: &mut Vec<u8>, value: &Decimal) {
    out.push(DECIMAL);
    value.encode(out);
}

/// Appends a JSON datum.
pub fn write_json(out: &mut Vec<u8>, value: Json<'_>) {
    out.push(JSON);
    value.encode(out);
}

/// Appends a vector datum.
pub fn write_vector(out: &mut Vec<u8>, value: Vector<'_>) {
    out.push(VECTOR);
    value.encode(out);
}

/// Returns the encoded bytes of the next datum, including its flag, and advances `input` past it.
/// On error, `input` is unchanged.
#[inline]
pub fn take_encoded<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let all = *input;
    let (&flag, mut rest) = all.split_first().ok_or(DecodeError::Truncated)?;
    match flag {
        NULL => {}
        INT | UINT => _ = take_varint(&mut rest)?,
        REAL | ORDERED_INT | ORDERED_UINT | DURATION => _ = take_u64(&mut rest)?,
        BYTES => _ = take_bytes(&mut rest)?,
        ORDERED_BYTES => _ = take_memcomparable(&mut rest)?,
        _ => _ = take_stored(flag, &mut rest)?,
    }
    *input = rest;
    Ok(&all[..all.len() - rest.len()])
}

/// Returns the stored form of a decimal, JSON document or vector. Fails for any other flag.
#[inline(never)]
fn take_stored<'a>(flag: u8, input: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let encoded_len = match flag {
        DECIMAL => Decimal::encoded_len,
        JSON => Json::encoded_len,
        VECTOR => Vector::encoded_len,
        _ => return Err(DecodeError::Invalid("datum: unknown flag, expected 0 to 10 or 20")),
    };
    let len = encoded_len(input).map_err(value_error)?;
    let stored = input.split_off(..len).ok_or(DecodeError::Truncated)?;
    // A corrupt JSON document can claim to be shorter than its own header.
    encoded_len(stored).map_err(value_error)?;
    Ok(stored)
}

fn write_stored(out: &mut Vec<u8>, flag: u8, stored: &[u8]) {
    out.push(flag);
    out.extend_from_slice(stored);
}

/// Maps a signed integer to an unsigned integer, preserving order.
pub(super) fn ordered_int(value: i64) -> u64 {
    value as u64 ^ SIGN
}

/// Inverts [`ordered_int`].
pub(super) fn int_of_ordered(ordered: u64) -> i64 {
    (ordered ^ SIGN) as i64
}

/// Maps a float to an unsigned integer, preserving order. Positive and negative zero map to the
/// same integer.
pub(super) fn ordered_real(value: f64) -> u64 {
    let bits = value.to_bits();
    if bits < SIGN || value == 0.0 { bits | SIGN } else { !bits }
}

/// Inverts [`ordered_real`].
pub(super) fn real_of_ordered(ordered: u64) -> f64 {
    f64::from_bits(if ordered >= SIGN { ordered ^ SIGN } else { !ordered })
}

/// Applies zigzag encoding, which maps integers of small magnitude to small unsigned integers.
fn zigzag(value: i64) -> u64 {
    (value << 1 ^ value >> 63) as u64
}

fn unzigzag(value: u64) -> i64 {
    (value >> 1) as i64 ^ -((value & 1) as i64)
}

fn write_fixed(out: &mut Vec<u8>, flag: u8, value: u64) {
    let mut bytes = [flag; 9];
    bytes[1..].copy_from_slice(&value.to_be_bytes());
    out.extend_from_slice(&bytes);
}

#[inline]
fn write_varint(out: &mut Vec<u8>, flag: u8, mut value: u64) {
    if value < 0x80 {
        out.extend_from_slice(&[flag, value as u8]);
        return;
    }
    let mut bytes = [flag; 1 + LONGEST_VARINT];
    let mut last = 1;
    while value >= 0x80 {
        bytes[last] = value as u8 | 0x80;
        value >>= 7;
        last += 1;
    }
    bytes[last] = value as u8;
    out.extend_from_slice(&bytes[..=last]);
}

#[inline]
fn take_u64(input: &mut &[u8]) -> Result<u64, DecodeError> {
    let (bytes, rest) = input.split_first_chunk().ok_or(DecodeError::Truncated)?;
    *input = rest;
    Ok(u64::from_be_bytes(*bytes))
}

#[inline]
fn take_varint(input: &mut &[u8]) -> Result<u64, DecodeError> {
    match input.split_first() {
        Some((&byte, rest)) if byte < 0x80 => {
            *input = rest;
            Ok(byte.into())
        }
        _ => take_long_varint(input),
    }
}

#[inline(never)]
fn take_long_varint(input: &mut &[u8]) -> Result<u64, DecodeError> {
    let mut value = 0;
    for (at, &byte) in input.iter().enumerate().take(LONGEST_VARINT) {
        value |= u64::from(byte & 0x7f) << (7 * at);
        if byte < 0x80 {
            if at == LONGEST_VARINT - 1 && byte > 1 {
                break;
            }
            *input = &input[at + 1..];
            return Ok(value);
        }
    }
    Err(if input.len() < LONGEST_VARINT {
        DecodeError::Truncated
    } else {
        DecodeError::Invalid("varint: overflows 64 bits")
    })
}

#[inline]
fn take_bytes<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let mut rest = *input;
    let len = unzigzag(take_varint(&mut rest)?);
    let len =
        usize::try_from(len).map_err(|_| DecodeError::Invalid("byte string: negative length"))?;
    let (bytes, rest) = rest.split_at_checked(len).ok_or(DecodeError::Truncated)?;
    *input = rest;
    Ok(bytes)
}

#[inline(never)]
fn take_memcomparable<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let len = types::key::encoded_prefix_len(input).ok_or(INVALID_MEMCOMPARABLE)?;
    let (grouped, rest) = input.split_at(len);
    *input = rest;
    Ok(grouped)
}

/// Decodes a memcomparable byte string. The marker of the last group gives the number of padding
/// bytes.
fn decode_memcomparable(groups: &[u8]) -> Result<Cow<'_, [u8]>, DecodeError> {
    match groups {
        [group @ .., marker] if groups.len() == ONE_GROUP => {
            Ok(Cow::Borrowed(&group[..group.len() - usize::from(u8::MAX - marker)]))
        }
        _ => types::key::decode_exact(groups).map(Cow::Owned).ok_or(INVALID_MEMCOMPARABLE),
    }
}

const INVALID_MEMCOMPARABLE: DecodeError = DecodeError::Invalid("memcomparable byte string");
