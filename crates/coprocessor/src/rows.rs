//! The encoded rows of a batch. Cells are either decoded into columns for expressions, or copied
//! into the response.
//!
//! | [`RowSource`] | Row encoding |
//! |---|---|
//! | table record | the stored key and value (see [`record`]) |
//! | index entry | one datum per column (see [`entry`]) |
//! | computed | one datum per column |

mod entry;
mod record;

use crate::codec::{
    DecodeError,
    datum::{self, Datum},
    key,
};
use crate::column::Column;
use crate::context::Context;
use crate::value::{self, FieldType, Type};
use crate::{Error, Result};

pub(crate) use entry::EntryLayout;
pub(crate) use record::Record;

/// The IDs of the special columns, which a table does not store as cells. TiDB calls the handle
/// `_tidb_rowid`, and uses it for tables without a clustered key.
pub(crate) const HANDLE_ID: i64 = -1;
/// The older of the two columns that hold the ID of a row's partition.
const PARTITION_ID: i64 = -2;
const PHYSICAL_TABLE_ID: i64 = -3;
const COMMIT_TS_ID: i64 = -5;

/// The schema of the rows in a batch.
#[derive(Debug)]
pub(crate) struct Schema {
    pub(crate) source: RowSource,
    pub(crate) columns: Vec<ColumnInfo>,
}

/// The origin of rows, which determines their encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowSource {
    /// A table record. `key_columns` is the number of columns in the table's clustered key, or 0 if
    /// the table has integer handles.
    Record { key_columns: usize },
    /// An index entry.
    Entry(EntryLayout),
    /// The output of a projection or aggregation.
    Computed,
}

/// Describes one column of a schema.
#[derive(Debug)]
pub(crate) struct ColumnInfo {
    /// The column's type, or the MySQL type code if the type is unsupported.
    pub(crate) field_type: Result<FieldType, i32>,
    /// The column ID used in encoded records.
    pub(crate) id: i64,
    pub(crate) origin: Origin,
    /// The encoded default datum, used for records written before the column was added. `None`
    /// means NULL.
    pub(crate) default: Option<Box<[u8]>>,
}

/// The part of a stored pair that holds a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A cell of the row, or an indexed value.
    Cell,
    /// The integer handle.
    Handle,
    /// The datum at this position of the clustered key.
    Key(usize),
    /// The row's cell if there is one, and otherwise like [`Origin::Key`]. A row repeats a string
    /// if its key might differ from the string.
    CellOrKey(usize),
    /// The ID of the table or partition that holds the row.
    TableId,
    /// The commit timestamp of the row's version.
    CommitTs,
    /// The key of the row that an index entry points to.
    RecordKey,
}

impl ColumnInfo {
    /// Returns the description of a computed column.
    pub(crate) fn computed(field_type: FieldType) -> ColumnInfo {
        ColumnInfo { field_type: Ok(field_type), id: 0, origin: Origin::Cell, default: None }
    }

    /// Returns whether the column holds the integer handle.
    pub(crate) fn is_handle(&self) -> bool {
        self.origin == Origin::Handle
    }

    /// Returns the column's type.
    ///
    /// # Errors
    /// Returns `Unsupported` if the type is not supported.
    #[inline]
    pub(crate) fn supported_type(&self) -> Result<&FieldType> {
        let unsupported =
            |code: &i32| Error::Unsupported(format!("column of {}", value::name(*code)));
        self.field_type.as_ref().map_err(unsupported)
    }

    /// Writes an integer with the signedness of the column. Keys always encode handles as signed
    /// integers.
    fn write_integer(&self, value: i64, out: &mut Vec<u8>) {
        if self.field_type.as_ref().is_ok_and(|field_type| field_type.ty == Type::Uint) {
            datum::write_uint(out, value as u64);
        } else {
            datum::write_int(out, value);
        }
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
    pub(crate) fn new(
        schema: &Schema,
        index: usize,
        capacity: usize,
        cx: &Context<'_>,
    ) -> Result<Decoded> {
        let field_type = schema.columns[index].supported_type()?;
        Ok(Decoded { index, column: Column::new(field_type, capacity, cx.time_zone()), hint: 0 })
    }
}

/// An error from processing a row. It does not include the row's key, which is added later.
enum RowFailure {
    Decode(DecodeError),
    /// The error is boxed, so that the result of decoding a row stays small.
    Other(Box<Error>),
}

impl RowFailure {
    /// Converts the failure into an [`Error`], attaching `key` to a decoding error.
    #[cold]
    fn at(self, key: &[u8]) -> Error {
        match self {
            RowFailure::Decode(error) => {
                Error::Corrupt { key: key.to_vec(), why: error.to_string() }
            }
            RowFailure::Other(error) => *error,
        }
    }
}

impl From<DecodeError> for RowFailure {
    fn from(error: DecodeError) -> RowFailure {
        RowFailure::Decode(error)
    }
}

impl From<Error> for RowFailure {
    fn from(error: Error) -> RowFailure {
        RowFailure::Other(Box::new(error))
    }
}

impl Schema {
    /// Decodes a row into `columns`, which must be sorted by schema offset.
    pub(crate) fn decode(&self, row: &[u8], columns: &mut [Decoded]) -> Result<()> {
        if let RowSource::Record { .. } = self.source {
            return self.decode_record(Record::read(row), columns);
        }
        let decode = || -> Result<(), DecodeError> {
            let mut rest = row;
            let mut at = 0;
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
        decode().map_err(|error| self.datums_error(row, error.into()))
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
        if let RowSource::Record { .. } = self.source {
            return self.write_record(Record::read(row), offsets, out, cx);
        }
        let written = self.write_datums(row, offsets, ends, out, cx);
        written.map_err(|failure| self.datums_error(row, failure))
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

        // Find the datum boundaries, up to the last requested column.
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
            if info.is_handle() {
                match Datum::read(&mut datum)? {
                    Datum::Int(handle) => info.write_integer(handle, out),
                    other => other.write_value(out),
                }
            } else {
                out.extend_from_slice(datum);
            }
            cx.grow(ends[offset + 1] - ends[offset])?;
        }
        Ok(())
    }

    /// Returns the error for a row that has an invalid value.
    #[cold]
    pub(crate) fn corrupt_row(&self, row: &[u8], error: DecodeError) -> Error {
        match self.source {
            RowSource::Record { .. } => RowFailure::from(error).at(Record::read(row).key),
            _ => self.datums_error(row, error.into()),
        }
    }

    /// Returns the error for a row of datums. The batch does not keep the keys of index entries, so
    /// the error has a key that is rebuilt from the datums.
    fn datums_error(&self, row: &[u8], failure: RowFailure) -> Error {
        let RowSource::Entry(EntryLayout { table, index, .. }) = self.source else {
            return failure.at(row);
        };
        failure.at(&[&key::index_key(table, index, &[], None), row].concat())
    }
}

fn unsupported_special_column(id: i64, scan: &str) -> Error {
    Error::Unsupported(format!("special column {id} in {scan}"))
}
