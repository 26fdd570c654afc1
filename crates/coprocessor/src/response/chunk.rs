//! The chunk encoding, which is the in-memory layout of TiDB's columns on a little-endian machine.
//!
//! TiDB uses a chunk without decoding its values. A chunk is a sequence of columns:
//!
//! | Part | Size | Present |
//! |---|---|---|
//! | Number of rows | 4 bytes | Always |
//! | Number of NULLs | 4 bytes | Always |
//! | Bitmap, in which a set bit marks a value | 1 bit per row, lowest first | If there are NULLs |
//! | Offsets of the values, and the end of the last | 8 bytes each | If the width is variable |
//! | Values | See [`Layout`] | Always |
//!
//! Unlike a datum, a column does not describe its own type. The client reads it with the type that
//! the plan declares, so the encoder must use that type too.

use mysql_types::{Time, TimeZone, bit_bytes, enum_name, set_name};

use crate::codec::{DecodeError, datum::Datum, value_error};
use crate::column::{allocated_bytes, local_time};
use crate::value::{FieldType, SqlType, Type};

/// A decimal has a 4-byte header and nine 4-byte words.
const DECIMAL_BYTES: usize = 40;
const WORD_DIGITS: u8 = 9;

const MISMATCH: DecodeError = DecodeError::Invalid("value: datum does not match the column type");

/// Collects the values of one column of a chunk.
#[derive(Debug)]
pub(super) struct ColumnEncoder {
    field_type: FieldType,
    layout: Layout,
    rows: usize,
    nulls: usize,
    bitmap: Vec<u8>,
    /// The encoded end offset of each value. Empty if the width is fixed.
    ends: Vec<u8>,
    values: Vec<u8>,
}

/// The representation of a value. A NULL of a fixed width is zeros, and any other NULL is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    /// 8 bytes: an integer, a YEAR, or the nanoseconds of a TIME.
    Int,
    /// 4 bytes.
    Float,
    /// 8 bytes.
    Double,
    /// [`DECIMAL_BYTES`] bytes: see [`write_decimal`].
    Decimal,
    /// 8 bytes: see [`Time::to_bits`].
    Time,
    /// A string, or the stored form of a JSON document or a vector.
    Bytes,
    /// A big-endian number, in as many bytes as the column's width needs.
    Bit,
    /// An ENUM or SET: an 8-byte number, and then the name.
    Named,
}

impl ColumnEncoder {
    pub(super) fn new(field_type: FieldType) -> ColumnEncoder {
        let layout = match field_type.ty {
            _ if field_type.sql_type == SqlType::Bit => Layout::Bit,
            _ if field_type.sql_type == SqlType::Float => Layout::Float,
            Type::Int | Type::Uint | Type::Duration => Layout::Int,
            Type::Real => Layout::Double,
            Type::Decimal => Layout::Decimal,
            Type::Time => Layout::Time,
            Type::Bytes | Type::Json | Type::Vector => Layout::Bytes,
            Type::Enum | Type::Set => Layout::Named,
        };
        let bitmap = Vec::new();
        let ends = Vec::new();
        let values = Vec::new();
        ColumnEncoder { field_type, layout, rows: 0, nulls: 0, bitmap, ends, values }
    }

    /// Appends a value, and returns the number of bytes that it adds. A TIMESTAMP is converted from
    /// UTC to `time_zone`.
    #[inline]
    pub(super) fn push(
        &mut self,
        datum: &Datum<'_>,
        time_zone: &TimeZone,
    ) -> Result<usize, DecodeError> {
        let before = self.len();
        let width = self.layout.width();
        if self.rows.is_multiple_of(8) {
            self.bitmap.push(0);
        }
        if matches!(datum, Datum::Null) {
            self.nulls += 1;
            self.values.resize(self.values.len() + width.unwrap_or(0), 0);
        } else {
            self.bitmap[self.rows / 8] |= 1 << (self.rows % 8);
            self.write_value(datum, time_zone)?;
        }
        if width.is_none() {
            self.ends.extend_from_slice(&(self.values.len() as u64).to_le_bytes());
        }
        self.rows += 1;
        Ok(self.len() - before)
    }

    /// Appends the encoded column to `out`, and starts an empty column.
    pub(super) fn drain_into(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.rows as u32).to_le_bytes());
        out.extend_from_slice(&(self.nulls as u32).to_le_bytes());
        if self.nulls != 0 {
            out.extend_from_slice(&self.bitmap);
        }
        if self.layout.width().is_none() {
            out.extend_from_slice(&0u64.to_le_bytes());
            out.append(&mut self.ends);
        }
        out.append(&mut self.values);
        self.bitmap.clear();
        self.rows = 0;
        self.nulls = 0;
    }

    /// Returns an upper bound on the length of the encoded column.
    pub(super) fn encoded_len_max(&self) -> usize {
        2 * size_of::<u32>() + self.bitmap.len() + size_of::<u64>() + self.len()
    }

    /// Returns the memory usage in bytes.
    pub(super) fn memory(&self) -> usize {
        let buffers = [&self.bitmap, &self.ends, &self.values];
        size_of::<ColumnEncoder>() + buffers.into_iter().map(allocated_bytes).sum::<usize>()
    }

    fn len(&self) -> usize {
        self.ends.len() + self.values.len()
    }

    #[inline]
    fn write_value(&mut self, datum: &Datum<'_>, time_zone: &TimeZone) -> Result<(), DecodeError> {
        let field_type = &self.field_type;
        let out = &mut self.values;

        match (self.layout, field_type.ty, datum) {
            (Layout::Int, ..) => out.extend_from_slice(&number(datum)?.to_le_bytes()),
            (Layout::Float, _, Datum::Real(value)) => out.extend((*value as f32).to_le_bytes()),
            (Layout::Double, _, Datum::Real(value)) => out.extend(value.to_le_bytes()),
            (Layout::Decimal, _, Datum::Decimal(stored)) => {
                write_decimal(stored, field_type.decimal, out)?;
            }
            (Layout::Time, _, Datum::Uint(packed)) => {
                let time = local_time(*packed, field_type, time_zone).map_err(value_error)?;
                out.extend(time.to_bits().to_le_bytes());
            }
            // See `Context::keeps_time_types`.
            (Layout::Time, _, Datum::Int(bits)) => {
                let time = Time::from_bits(*bits as u64).map_err(value_error)?;
                out.extend(time.to_bits().to_le_bytes());
            }
            (_, Type::Bytes, Datum::Bytes(value)) => out.extend_from_slice(value),
            (_, Type::Json, Datum::Json(stored)) | (_, Type::Vector, Datum::Vector(stored)) => {
                out.extend_from_slice(stored);
            }
            (Layout::Bit, ..) => out.extend(bit_bytes(number(datum)?, field_type.flen)),
            (Layout::Named, ..) => write_named(number(datum)?, field_type, out)?,
            _ => return Err(MISMATCH),
        }
        Ok(())
    }
}

impl Layout {
    /// Returns the size of a value in bytes, or `None` if it is variable.
    #[inline]
    fn width(self) -> Option<usize> {
        match self {
            Layout::Float => Some(4),
            Layout::Int | Layout::Double | Layout::Time => Some(8),
            Layout::Decimal => Some(DECIMAL_BYTES),
            Layout::Bytes | Layout::Bit | Layout::Named => None,
        }
    }
}

#[inline]
fn number(datum: &Datum<'_>) -> Result<u64, DecodeError> {
    match *datum {
        Datum::Int(value) => Ok(value as u64),
        Datum::Uint(value) => Ok(value),
        _ => Err(MISMATCH),
    }
}

fn write_named(number: u64, field_type: &FieldType, out: &mut Vec<u8>) -> Result<(), DecodeError> {
    let elements = field_type.elements.as_deref().unwrap_or_default();
    if field_type.ty == Type::Set {
        out.extend(number.to_le_bytes());
        out.extend(set_name(elements, number).map_err(value_error)?);
    } else {
        // TiDB reads a number without an element as the invalid element.
        let (number, name) =
            enum_name(elements, number).map_or((0, &[][..]), |name| (number, name));
        out.extend(number.to_le_bytes());
        out.extend_from_slice(name);
    }
    Ok(())
}

/// Converts a stored decimal, whose header and length [`Datum::read`] has checked.
///
/// The four header bytes are the number of integer digits, of fractional digits and of displayed
/// fractional digits, and a flag for a negative value. Each word holds nine digits, counted
/// outwards from the decimal point. The stored form has the same groups of digits, so the
/// conversion needs no division.
///
/// A quotient has more digits than the `shown` scale of its type. TiDB's own results keep these
/// digits for later arithmetic, so the chunk keeps them too.
fn write_decimal(stored: &[u8], shown: i32, out: &mut Vec<u8>) -> Result<(), DecodeError> {
    let &[precision, scale, first, ..] = stored else { return Err(DecodeError::Truncated) };
    let is_negative = first < 0x80;
    let negation = if is_negative { u8::MAX } else { 0 };
    let rest = stored[3..].iter().copied();
    let mut bytes = [first ^ 0x80].into_iter().chain(rest).map(|byte| byte ^ negation);
    let mut read_group = |digits: u8| {
        let group = bytes.by_ref().take(digits.div_ceil(2).min(4).into());
        let group = group.fold(0, |high, byte| high << 8 | u32::from(byte));
        let is_valid = group < 10u32.pow(digits.into());
        is_valid.then_some(group).ok_or(DecodeError::Invalid("DECIMAL"))
    };

    let end = out.len() + DECIMAL_BYTES;
    let shown = u8::try_from(shown).map_or(scale, |shown| shown.min(scale));
    out.extend([0, scale, shown, is_negative.into()]);

    // Write the integer part without its leading zero words.
    let mut integer_digits = 0;
    let mut unread = precision - scale;
    while unread != 0 {
        let digits = (unread - 1) % WORD_DIGITS + 1;
        let word = read_group(digits)?;
        if word != 0 || integer_digits != 0 {
            out.extend(word.to_le_bytes());
            integer_digits += digits;
        }
        unread -= digits;
    }
    out[end - DECIMAL_BYTES] = integer_digits;

    // Write the fraction, and pad its last word with zeros on the right.
    for start in (0..scale).step_by(WORD_DIGITS.into()) {
        let digits = WORD_DIGITS.min(scale - start);
        out.extend((read_group(digits)? * 10u32.pow((WORD_DIGITS - digits).into())).to_le_bytes());
    }
    out.resize(end, 0);
    Ok(())
}
