//! TiDB's row format v2, used for record values. A row holds all columns except the handle, which
//! is stored in the key.
//!
//! ```text
//! 128 | flags u8 | non-NULL count u16 | NULL count u16 | non-NULL IDs, NULL IDs | end offsets | values
//! ```
//!
//! Integers are little-endian, and both lists of column IDs are sorted. An ID takes 1 byte and an
//! end offset takes 2 bytes. If the large flag is set, IDs and end offsets take 4 bytes each.
//!
//! Values have no datum flag. Integers take 1, 2, 4 or 8 bytes, floats take 8 bytes as in a
//! [`Datum`], and byte strings are stored verbatim. A column added after the row was written
//! appears in neither ID list. Dates and times, ENUM, SET and BIT are unsigned integers, and a
//! duration is a signed one. Decimals, JSON documents and vectors have the same form as in a datum.
//!
//! If the checksum flag is set, a checksum follows the values. It is meant for change data capture,
//! and this module does not verify it.
//!
//! Early TiDB versions wrote row format v1, a sequence of (column ID, value) datum pairs. This
//! module reads v1 but does not write it.

use std::collections::BTreeMap;

use mysql_types::{Decimal, Json, Vector};

use super::{
    DecodeError,
    datum::{Datum, ordered_real, real_of_ordered},
    value_error,
};

/// The first byte of a v2 row. A v1 row starts with a datum flag instead.
const VERSION: u8 = 128;
/// The row flag that selects 4-byte IDs and end offsets.
const LARGE: u8 = 1;
/// The row flag that announces a checksum.
const CHECKSUM: u8 = 2;

/// The content of one column in a row.
#[derive(Clone, Debug, PartialEq)]
pub enum Cell<'a> {
    /// The column was added after the row was written, so its default value applies.
    Missing,
    /// SQL NULL.
    Null,
    /// A v2 value. Depending on the column type, decode it with [`int`], [`uint`] or [`real`], or
    /// use it as a byte string.
    Raw(&'a [u8]),
    /// A self-describing value from a v1 row.
    Datum(Datum<'a>),
}

/// A zero-copy view of an encoded row. Cells are decoded on demand.
#[derive(Clone, Copy, Debug)]
pub struct Row<'a>(Format<'a>);

#[derive(Clone, Copy, Debug)]
enum Format<'a> {
    V2(RowV2<'a>),
    V1(&'a [u8]),
}

impl<'a> Row<'a> {
    /// Parses the header of a record value.
    #[inline(always)]
    pub fn parse(value: &'a [u8]) -> Result<Row<'a>, DecodeError> {
        match value {
            [VERSION, rest @ ..] => RowV2::parse(rest).map(|row| Row(Format::V2(row))),
            // A row without cells is encoded as a single NULL datum, because a stored value cannot
            // be empty.
            [0] => Ok(Row(Format::V1(&[]))),
            [] => Err(DecodeError::Truncated),
            pairs => Ok(Row(Format::V1(pairs))),
        }
    }

    /// Returns the cell of the given column.
    #[inline]
    pub fn cell(&self, column_id: i64) -> Result<Cell<'a>, DecodeError> {
        self.cell_with_hint(column_id, &mut 0)
    }

    /// Like [`cell`](Row::cell), but first tries positions `hint` and `hint + 1`. Updates `hint` to
    /// the position where the cell was found.
    ///
    /// There are two ways to use hints to avoid the binary search:
    ///
    /// - Keep one hint per row, and request column IDs in ascending order.
    /// - Keep one hint per column, and reuse it across rows. This works because rows usually share
    ///   a layout.
    // Inlining lets a caller that needs raw bytes skip constructing a `Cell`. This halves the time
    // to read a nine-column row.
    #[inline(always)]
    pub fn cell_with_hint(
        &self,
        column_id: i64,
        hint: &mut usize,
    ) -> Result<Cell<'a>, DecodeError> {
        match &self.0 {
            Format::V2(row) => row.cell(column_id, hint),
            Format::V1(pairs) => find_v1_cell(pairs, column_id),
        }
    }
}

/// The sections of a v2 row that follow the version byte.
#[derive(Clone, Copy, Debug)]
struct RowV2<'a> {
    is_large: bool,
    values: usize,
    ids: &'a [u8],
    ends: &'a [u8],
    data: &'a [u8],
}

impl<'a> RowV2<'a> {
    #[inline(always)]
    fn parse(bytes: &'a [u8]) -> Result<RowV2<'a>, DecodeError> {
        let (&[flags, v0, v1, n0, n1], rest) =
            bytes.split_first_chunk().ok_or(DecodeError::Truncated)?;
        let is_large = flags & LARGE != 0;
        let values = usize::from(u16::from_le_bytes([v0, v1]));
        let nulls = usize::from(u16::from_le_bytes([n0, n1]));
        let (id_len, end_len) = if is_large { (4, 4) } else { (1, 2) };
        let (ids, rest) =
            rest.split_at_checked((values + nulls) * id_len).ok_or(DecodeError::Truncated)?;
        let (ends, data) = rest.split_at_checked(values * end_len).ok_or(DecodeError::Truncated)?;
        Ok(RowV2 { is_large, values, ids, ends, data })
    }

    #[inline(always)]
    fn cell(&self, column_id: i64, hint: &mut usize) -> Result<Cell<'a>, DecodeError> {
        // Branch on the large flag once, rather than for every ID and offset.
        if self.is_large {
            self.cell_of::<true>(column_id, hint)
        } else {
            self.cell_of::<false>(column_id, hint)
        }
    }

    #[inline(always)]
    fn cell_of<const LARGE: bool>(
        &self,
        column_id: i64,
        hint: &mut usize,
    ) -> Result<Cell<'a>, DecodeError> {
        let is_at = |at: usize| self.id::<LARGE>(at).is_some_and(|id| i64::from(id) == column_id);
        if !is_at(*hint) {
            let next = hint.saturating_add(1);
            *hint = if is_at(next) {
                next
            } else {
                let Some(at) = self.find::<LARGE>(column_id) else { return Ok(Cell::Missing) };
                at
            };
        }
        if self.values <= *hint {
            return Ok(Cell::Null);
        }
        self.value::<LARGE>(*hint).map(Cell::Raw).ok_or(INVALID_END_OFFSET)
    }

    #[inline]
    fn id<const LARGE: bool>(&self, at: usize) -> Option<u32> {
        if LARGE { u32_at(self.ids, at) } else { self.ids.get(at).copied().map(u32::from) }
    }

    #[inline(never)]
    fn find<const LARGE: bool>(&self, column_id: i64) -> Option<usize> {
        let all = self.ids.len() / if LARGE { 4 } else { 1 };
        self.find_between::<LARGE>(0, self.values, column_id)
            .or_else(|| self.find_between::<LARGE>(self.values, all, column_id))
    }

    /// Binary-searches the sorted column IDs at positions `low..high`.
    fn find_between<const LARGE: bool>(
        &self,
        mut low: usize,
        mut high: usize,
        column_id: i64,
    ) -> Option<usize> {
        while low < high {
            let middle = low.midpoint(high);
            match i64::from(self.id::<LARGE>(middle)?).cmp(&column_id) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return Some(middle),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        None
    }

    #[inline(always)]
    fn value<const LARGE: bool>(&self, at: usize) -> Option<&'a [u8]> {
        let start = if at == 0 { 0 } else { self.end::<LARGE>(at - 1)? };
        self.data.get(start..self.end::<LARGE>(at)?)
    }

    #[inline]
    fn end<const LARGE: bool>(&self, at: usize) -> Option<usize> {
        if LARGE {
            return u32_at(self.ends, at).map(|end| end as usize);
        }
        let (ends, _) = self.ends.as_chunks();
        ends.get(at).map(|end| u16::from_le_bytes(*end).into())
    }
}

const INVALID_END_OFFSET: DecodeError =
    DecodeError::Invalid("row: value end offset is before its start or past the end of the row");

/// Returns element `at` of a list of little-endian `u32`s.
#[inline]
fn u32_at(list: &[u8], at: usize) -> Option<u32> {
    let (numbers, _) = list.as_chunks();
    numbers.get(at).map(|number| u32::from_le_bytes(*number))
}

fn find_v1_cell<'a>(mut pairs: &'a [u8], column_id: i64) -> Result<Cell<'a>, DecodeError> {
    while !pairs.is_empty() {
        let Datum::Int(id) = Datum::read(&mut pairs)? else {
            return Err(DecodeError::Invalid("row: column id is not a signed integer"));
        };
        if id == column_id {
            return Ok(match Datum::read(&mut pairs)? {
                Datum::Null => Cell::Null,
                datum => Cell::Datum(datum),
            });
        }
        super::datum::take_encoded(&mut pairs)?;
    }
    Ok(Cell::Missing)
}

/// Returns whether a record value is in format v1, or in format v2 without unknown flags.
#[inline(always)]
pub fn is_known_format(value: &[u8]) -> bool {
    match value {
        [VERSION, flags, ..] => flags & !(LARGE | CHECKSUM) == 0,
        [first, ..] => *first <= VERSION,
        [] => true,
    }
}

/// Decodes a raw cell of a signed integer column.
#[inline(always)]
pub fn int(raw: &[u8]) -> Result<i64, DecodeError> {
    Ok(match *raw {
        [a] => i64::from(a as i8),
        [a, b] => i16::from_le_bytes([a, b]).into(),
        [a, b, c, d] => i32::from_le_bytes([a, b, c, d]).into(),
        _ => i64::from_le_bytes(raw.try_into().map_err(|_| INVALID_INT_LENGTH)?),
    })
}

/// Decodes a raw cell of an unsigned integer or BIT column.
#[inline]
pub fn uint(raw: &[u8]) -> Result<u64, DecodeError> {
    Ok(match *raw {
        [a] => a.into(),
        [a, b] => u16::from_le_bytes([a, b]).into(),
        [a, b, c, d] => u32::from_le_bytes([a, b, c, d]).into(),
        _ => u64::from_le_bytes(raw.try_into().map_err(|_| INVALID_INT_LENGTH)?),
    })
}

/// Decodes a raw cell of a floating-point column.
#[inline]
pub fn real(raw: &[u8]) -> Result<f64, DecodeError> {
    let bytes = raw.try_into().map_err(|_| DecodeError::Invalid("float: expected 8 bytes"))?;
    Ok(real_of_ordered(u64::from_be_bytes(bytes)))
}

/// Returns a raw cell of a DECIMAL column as a datum.
pub fn decimal(raw: &[u8]) -> Result<Datum<'_>, DecodeError> {
    check_len(raw, Decimal::encoded_len(raw)).map(Datum::Decimal)
}

/// Returns a raw cell of a JSON column as a datum.
pub fn json(raw: &[u8]) -> Result<Datum<'_>, DecodeError> {
    check_len(raw, Json::encoded_len(raw)).map(Datum::Json)
}

/// Returns a raw cell of a VECTOR column as a datum.
pub fn vector(raw: &[u8]) -> Result<Datum<'_>, DecodeError> {
    check_len(raw, Vector::encoded_len(raw)).map(Datum::Vector)
}

/// Checks that a value fills its cell. Otherwise a client would misread the datums that follow it.
fn check_len(raw: &[u8], len: mysql_types::Result<usize>) -> Result<&[u8], DecodeError> {
    if len.map_err(value_error)? == raw.len() {
        Ok(raw)
    } else {
        Err(DecodeError::Invalid("row: value is shorter than its cell"))
    }
}

const INVALID_INT_LENGTH: DecodeError =
    DecodeError::Invalid("integer: expected 1, 2, 4 or 8 bytes");

/// Encodes rows in format v2, as a SQL layer would.
#[derive(Clone, Debug, Default)]
pub struct RowWriter {
    cells: BTreeMap<u32, Option<Vec<u8>>>,
}

impl RowWriter {
    /// Creates a writer for an empty row.
    pub fn new() -> RowWriter {
        RowWriter::default()
    }

    /// Sets a column to NULL.
    pub fn null(&mut self, column_id: u32) -> &mut RowWriter {
        self.cells.insert(column_id, None);
        self
    }

    /// Sets a column to a signed integer.
    pub fn int(&mut self, column_id: u32, value: i64) -> &mut RowWriter {
        let len = if i64::from(value as i8) == value {
            1
        } else if i64::from(value as i16) == value {
            2
        } else if i64::from(value as i32) == value {
            4
        } else {
            8
        };
        self.bytes(column_id, &value.to_le_bytes()[..len])
    }

    /// Sets a column to an unsigned integer.
    pub fn uint(&mut self, column_id: u32, value: u64) -> &mut RowWriter {
        let len = match value {
            0..=0xff => 1,
            0x100..=0xffff => 2,
            0x1_0000..=0xffff_ffff => 4,
            _ => 8,
        };
        self.bytes(column_id, &value.to_le_bytes()[..len])
    }

    /// Sets a column to a float.
    pub fn real(&mut self, column_id: u32, value: f64) -> &mut RowWriter {
        self.bytes(column_id, &ordered_real(value).to_be_bytes())
    }

    /// Sets a column to a byte string.
    pub fn bytes(&mut self, column_id: u32, value: &[u8]) -> &mut RowWriter {
        self.cells.insert(column_id, Some(value.to_vec()));
        self
    }

    /// Returns the encoded row.
    ///
    /// # Panics
    /// Panics if the row has more than 65,535 NULL or non-NULL cells, or 4 GiB of data. Real rows
    /// are far smaller, since a table has at most 4,096 columns.
    pub fn finish(&self) -> Vec<u8> {
        let values = || self.cells.iter().filter_map(|(id, cell)| Some((*id, cell.as_ref()?)));
        let nulls = || self.cells.iter().filter(|(_, cell)| cell.is_none()).map(|(id, _)| *id);
        let data: Vec<u8> = values().flat_map(|(_, value)| value).copied().collect();
        let is_large = self.cells.keys().any(|&id| id > u32::from(u8::MAX))
            || data.len() > usize::from(u16::MAX);

        let mut row = vec![VERSION, if is_large { LARGE } else { 0 }];
        for count in [values().count(), nulls().count()] {
            let count = u16::try_from(count).expect("row must have at most 65,535 cells");
            row.extend_from_slice(&count.to_le_bytes());
        }

        // The large format uses four bytes for each column ID and end offset.
        let put = |row: &mut Vec<u8>, number: u32, small_len: usize| {
            let len = if is_large { 4 } else { small_len };
            row.extend_from_slice(&number.to_le_bytes()[..len]);
        };
        for id in values().map(|(id, _)| id).chain(nulls()) {
            put(&mut row, id, 1);
        }
        let mut end = 0;
        for (_, value) in values() {
            end += value.len();
            put(&mut row, u32::try_from(end).expect("row must be smaller than 4 GiB"), 2);
        }

        row.extend_from_slice(&data);
        row
    }
}
