//! The encoded rows of a batch. Cells are either decoded into columns for expressions, or copied
//! into the response.
//!
//! | [`RowSource`] | Row encoding |
//! |---|---|
//! | table record | the 8-byte handle, then the stored value |
//! | index entry | the datums of the index key, then the handle if the plan reads it |
//! | computed | one datum per column |

use crate::codec::{
    DecodeError,
    datum::{self, Datum},
    key,
    row::{self, Cell, Row},
};
use crate::column::Column;
use crate::context::Context;
use crate::value::{self, Type};
use crate::{Error, Result};

/// The schema of the rows in a batch.
#[derive(Debug)]
pub(crate) struct Schema {
    pub(crate) source: RowSource,
    pub(crate) columns: Vec<ColumnInfo>,
}

/// The origin of rows, which determines their encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowSource {
    /// A table record.
    Record { table: i64 },
    /// An index entry.
    Entry { table: i64, index: i64 },
    /// The output of a projection or aggregation.
    Computed,
}

/// Describes one column of a schema.
#[derive(Debug)]
pub(crate) struct ColumnInfo {
    /// The column's evaluation type, or the MySQL type code if the type is unsupported.
    pub(crate) ty: Result<Type, i32>,
    /// The column ID used in encoded records.
    pub(crate) id: i64,
    /// Whether the column holds the row handle.
    pub(crate) is_handle: bool,
    /// The encoded default datum, used for records written before the column was added. `None`
    /// means NULL.
    pub(crate) default: Option<Box<[u8]>>,
}

impl ColumnInfo {
    /// Returns the description of a computed column of type `ty`.
    pub(crate) fn computed(ty: Type) -> ColumnInfo {
        ColumnInfo { ty: Ok(ty), id: 0, is_handle: false, default: None }
    }
}

/// A decoded column of a batch, filled row by row.
#[derive(Debug)]
pub(crate) struct Decoded {
    /// The column's offset in the schema.
    pub(crate) index: usize,
    pub(crate) column: Column,
    /// The position at which this column's cell was found in the previous row. Rows of a table
    /// usually share a layout, so trying this position first avoids a search.
    hint: usize,
}

impl Decoded {
    /// Creates an empty column for the schema column at `index`.
    ///
    /// # Errors
    /// Returns `Unsupported` if the column's type is not supported.
    pub(crate) fn new(schema: &Schema, index: usize, capacity: usize) -> Result<Decoded> {
        let ty = schema.columns[index].ty.map_err(unsupported)?;
        Ok(Decoded { index, column: Column::new(ty, capacity), hint: 0 })
    }
}

/// An error from processing a row. It does not include the row's key, which is added later.
enum RowFailure {
    Decode(DecodeError),
    Other(Error),
}

impl From<DecodeError> for RowFailure {
    fn from(error: DecodeError) -> RowFailure {
        RowFailure::Decode(error)
    }
}

impl From<Error> for RowFailure {
    fn from(error: Error) -> RowFailure {
        RowFailure::Other(error)
    }
}

/// Returns the error for a column with the unsupported MySQL type code `mysql`.
pub(crate) fn unsupported(mysql: i32) -> Error {
    Error::Unsupported(format!("column of {}", value::name(mysql)))
}

impl Schema {
    /// Decodes a row into `columns`, which must be sorted by schema offset.
    pub(crate) fn decode(&self, row: &[u8], columns: &mut [Decoded]) -> Result<()> {
        if let RowSource::Record { .. } = self.source {
            let (handle, value) = record(row);
            return self.decode_record(handle, value, columns);
        }
        let decode = || -> Result<(), DecodeError> {
            let (mut rest, mut at) = (row, 0);
            for Decoded { index, column, .. } in columns {
                while at < *index {
                    datum::take_encoded(&mut rest)?;
                    at += 1;
                }
                column.push_datum(Datum::read(&mut rest)?)?;
                at += 1;
            }
            Ok(())
        };
        decode().map_err(|error| self.row_error(row, error.into()))
    }

    /// Decodes a table record into `columns`, which must be sorted by schema offset.
    #[inline]
    pub(crate) fn decode_record(
        &self,
        handle: i64,
        value: &[u8],
        columns: &mut [Decoded],
    ) -> Result<()> {
        self.decode_cells(handle, value, columns)
            .map_err(|error| self.record_error(handle, error.into()))
    }

    #[inline]
    fn decode_cells(
        &self,
        handle: i64,
        value: &[u8],
        columns: &mut [Decoded],
    ) -> Result<(), DecodeError> {
        let mut row = None;
        for Decoded { index, column, hint } in columns {
            let info = &self.columns[*index];
            if info.is_handle {
                column.push_int(handle)?;
                continue;
            }
            let row = match &row {
                Some(row) => row,
                None => row.insert(Row::parse(value)?),
            };
            match row.cell_with_hint(info.id, hint)? {
                Cell::Raw(raw) => column.push_raw(raw)?,
                Cell::Null => column.push_null(),
                Cell::Datum(datum) => column.push_datum(datum)?,
                Cell::Missing => match &info.default {
                    Some(default) => column.push_datum(Datum::read(&mut &default[..])?)?,
                    None => column.push_null(),
                },
            }
        }
        Ok(())
    }

    /// Appends the cells at `offsets` to `out` as datums. `ends` is a scratch buffer.
    pub(crate) fn write(
        &self,
        row: &[u8],
        offsets: &[usize],
        ends: &mut Vec<usize>,
        out: &mut Vec<u8>,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        let written = match self.source {
            RowSource::Record { .. } => self.write_record(row, offsets, out, cx),
            _ => self.write_datums(row, offsets, ends, out, cx),
        };
        written.map_err(|failure| self.row_error(row, failure))
    }

    fn write_record(
        &self,
        row: &[u8],
        offsets: &[usize],
        out: &mut Vec<u8>,
        cx: &mut Context<'_>,
    ) -> Result<(), RowFailure> {
        let (handle, value) = record(row);
        let (mut row, mut hint) = (None, 0);
        for &offset in offsets {
            let before = out.len();
            let info = &self.columns[offset];
            if info.is_handle {
                write_integer(info.ty, handle, out);
                continue;
            }
            let row = match &row {
                Some(row) => row,
                None => row.insert(Row::parse(value)?),
            };
            match row.cell_with_hint(info.id, &mut hint)? {
                Cell::Raw(raw) => match info.ty.map_err(unsupported)? {
                    Type::Int => datum::write_int(out, row::int(raw)?),
                    Type::Uint => datum::write_uint(out, row::uint(raw)?),
                    Type::Real => datum::write_real(out, row::real(raw)?),
                    Type::Bytes => datum::write_bytes(out, raw),
                },
                Cell::Null => datum::write_null(out),
                Cell::Datum(datum) => datum.write_value(out),
                Cell::Missing => match &info.default {
                    Some(default) => out.extend_from_slice(default),
                    None => datum::write_null(out),
                },
            }
            cx.grow(out.len() - before)?;
        }
        Ok(())
    }

    fn write_datums(
        &self,
        row: &[u8],
        offsets: &[usize],
        ends: &mut Vec<usize>,
        out: &mut Vec<u8>,
        cx: &mut Context<'_>,
    ) -> Result<(), RowFailure> {
        let Some(last) = offsets.iter().max() else { return Ok(()) };
        ends.clear();
        ends.push(0);
        let mut rest = row;
        for _ in 0..=*last {
            datum::take_encoded(&mut rest)?;
            ends.push(row.len() - rest.len());
        }
        for &offset in offsets {
            let mut datum = &row[ends[offset]..ends[offset + 1]];
            let info = &self.columns[offset];
            match info.is_handle.then(|| Datum::read(&mut datum)).transpose()? {
                Some(Datum::Int(handle)) => write_integer(info.ty, handle, out),
                Some(datum) => datum.write_value(out),
                None => out.extend_from_slice(datum),
            }
            cx.grow(ends[offset + 1] - ends[offset])?;
        }
        Ok(())
    }

    /// Converts a failure into an [`Error`], attaching the row's key to decoding errors.
    fn row_error(&self, row: &[u8], failure: RowFailure) -> Error {
        match self.source {
            RowSource::Record { .. } => self.record_error(record(row).0, failure),
            RowSource::Entry { table, index } => {
                let mut key = key::index_key(table, index, &[], None);
                key.extend_from_slice(row);
                corrupt(key, failure)
            }
            RowSource::Computed => corrupt(row.to_vec(), failure),
        }
    }

    #[cold]
    fn record_error(&self, handle: i64, failure: RowFailure) -> Error {
        match self.source {
            RowSource::Record { table } => corrupt(key::record_key(table, handle), failure),
            _ => corrupt(Vec::new(), failure),
        }
    }
}

fn corrupt(key: Vec<u8>, failure: RowFailure) -> Error {
    match failure {
        RowFailure::Decode(error) => Error::Corrupt { key, why: error.to_string() },
        RowFailure::Other(error) => error,
    }
}

/// Appends a record to `out` in the batch row encoding.
pub(crate) fn put_record(handle: i64, value: &[u8], out: &mut Vec<u8>) {
    out.reserve(size_of::<i64>() + value.len());
    out.extend_from_slice(&handle.to_ne_bytes());
    out.extend_from_slice(value);
}

/// Splits a row written by [`put_record`] into its handle and value.
fn record(row: &[u8]) -> (i64, &[u8]) {
    let (handle, value) =
        row.split_first_chunk().expect("record row must start with an 8-byte handle");
    (i64::from_ne_bytes(*handle), value)
}

/// Writes a handle with the signedness of its column. Keys always encode handles as signed
/// integers.
fn write_integer(ty: Result<Type, i32>, value: i64, out: &mut Vec<u8>) {
    if ty == Ok(Type::Uint) {
        datum::write_uint(out, value as u64);
    } else {
        datum::write_int(out, value);
    }
}
