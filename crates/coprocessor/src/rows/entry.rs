//! Index entries. An entry becomes a row of datums: the indexed values, the handle, and the ID of
//! the partition that holds the table row.
//!
//! The key of an entry holds the sort keys of collated strings. The original strings are restored
//! from the entry's value (see [`index`]).

use super::record::parse_row;
use super::{
    ColumnInfo, Origin, PARTITION_ID, PHYSICAL_TABLE_ID, RowFailure, RowSource, Schema,
    unsupported_special_column,
};
use crate::codec::{
    DecodeError,
    datum::{self, Datum},
    index::{self, IndexValue, IndexValueError, Restored},
    key,
    row::{self, Cell, Row},
};
use crate::context::Context;
use crate::value::{FieldType, Type};
use crate::{Error, Result};

/// Describes how the columns of an index scan map to the parts of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryLayout {
    /// The table ID in the plan. The keys of a partition have another ID.
    pub(super) table: i64,
    pub(crate) index: i64,
    /// The number of indexed columns, which come first.
    pub(crate) indexed: usize,
    /// The number of handle columns, which follow. The remaining columns hold the partition ID.
    handle: usize,
    /// Whether a last column holds the key of the table row. No plan declares that column.
    has_record_key: bool,
}

/// The restored data of one entry.
struct Restorer<'a> {
    row: Row<'a>,
    is_compact: bool,
}

impl Schema {
    /// Returns the schema of an index's entries. `key_columns` is the number of columns in the
    /// table's clustered key, or 0 if the table has integer handles.
    ///
    /// # Errors
    /// Fails if the special columns are unknown or out of order.
    pub(crate) fn of_index(
        table: i64,
        index: i64,
        mut columns: Vec<ColumnInfo>,
        key_columns: usize,
    ) -> Result<Schema> {
        // The indexed columns come first, then the handle, and then any table ID columns.
        let is_table_id =
            |column: &&ColumnInfo| matches!(column.id, PARTITION_ID | PHYSICAL_TABLE_ID);
        let stored = columns.len() - columns.iter().rev().take_while(is_table_id).count();
        let has_int_handle = columns[..stored].last().is_some_and(ColumnInfo::is_handle);
        if has_int_handle && key_columns != 0 {
            let message = "index scan has both an integer handle and a clustered key";
            return Err(Error::Invalid(message.into()));
        }

        let handle = key_columns + usize::from(has_int_handle);
        let indexed = stored.checked_sub(handle).ok_or_else(|| {
            Error::Invalid(format!(
                "index scan has {stored} columns, but the clustered key alone has {key_columns}"
            ))
        })?;

        for (at, column) in columns.iter_mut().enumerate() {
            // An indexed column is read from the indexed values, even if it is the primary key.
            column.origin = match column.id {
                _ if at >= stored => Origin::TableId,
                _ if at >= indexed && has_int_handle => Origin::Handle,
                id @ ..0 => return Err(unsupported_special_column(id, "an index key")),
                _ if at >= indexed => Origin::Key(at - indexed),
                _ => Origin::Cell,
            };
        }

        let layout = EntryLayout { table, index, indexed, handle, has_record_key: false };
        Ok(Schema { source: RowSource::Entry(layout), columns })
    }

    /// Appends a column with the record key that each entry points to, and returns its offset.
    /// Returns `None` unless the rows are index entries with a handle.
    pub(crate) fn add_record_key(&mut self) -> Option<usize> {
        let RowSource::Entry(layout @ EntryLayout { handle: 1.., .. }) = &mut self.source else {
            return None;
        };
        layout.has_record_key = true;
        let column = ColumnInfo::computed(FieldType::of(Type::Bytes));
        self.columns.push(ColumnInfo { origin: Origin::RecordKey, ..column });
        Some(self.columns.len() - 1)
    }
}

impl ColumnInfo {
    /// Returns whether reading this column of an index entry may require the entry's value.
    pub(crate) fn needs_index_value(&self) -> bool {
        self.origin != Origin::Cell || self.collated_type().is_some()
    }

    /// Returns the type of a column for which keys hold sort keys.
    fn collated_type(&self) -> Option<&FieldType> {
        self.field_type.as_ref().ok().filter(|field_type| !field_type.is_verbatim_in_keys())
    }
}

impl EntryLayout {
    /// Appends the indexed values of an entry to `out`, for a plan that needs no index values.
    #[inline(always)]
    pub(crate) fn write_key(&self, key: &[u8], out: &mut Vec<u8>) -> Result<()> {
        let split = key::split_index_key(self.index, key);
        let (_, datums) = split.map_err(|error| RowFailure::from(error).at(key))?;
        out.extend_from_slice(datums);
        Ok(())
    }

    /// Appends all `columns` of an entry to `out`.
    #[inline]
    pub(crate) fn write_entry(
        &self,
        columns: &[ColumnInfo],
        (key, value): (&[u8], &[u8]),
        out: &mut Vec<u8>,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        self.write_columns(columns, key, value, out, cx).map_err(|failure| failure.at(key))
    }

    #[inline]
    fn write_columns(
        &self,
        columns: &[ColumnInfo],
        key: &[u8],
        value: &[u8],
        out: &mut Vec<u8>,
        cx: &mut Context<'_>,
    ) -> Result<(), RowFailure> {
        let (table, mut rest) = key::split_index_key(self.index, key)?;
        let value = IndexValue::parse(value)?;
        let restorer = value.restored.map(Restorer::new).transpose()?;
        let (indexed, others) = columns.split_at(self.indexed);
        let (handle, table_ids) = others.split_at(self.handle);

        write_key_columns(indexed, &mut rest, restorer.as_ref(), out, cx)?;
        let partition = index::take_partition(&mut rest)?.or(value.partition);
        let table = partition.unwrap_or(table);

        let stored_handle = rest;
        match handle {
            [] => {}
            [column] if column.is_handle() => match value.int_handle {
                Some(handle) if rest.is_empty() => datum::write_int(out, handle),
                None if rest.is_empty() => return Err(NO_HANDLE.into()),
                _ => out.extend_from_slice(datum::take_encoded(&mut rest)?),
            },
            _ => {
                // Only the compact layout has restored data for the clustered key.
                let restorer = restorer.as_ref().filter(|restorer| restorer.is_compact);
                let mut datums = value.clustered_key.unwrap_or(rest);
                write_key_columns(handle, &mut datums, restorer, out, cx)?;
            }
        }

        for _ in usize::from(self.has_record_key)..table_ids.len() {
            datum::write_int(out, table);
        }
        if self.has_record_key {
            datum::write_bytes(out, &record_key(table, &handle[0], &value, stored_handle)?);
        }
        Ok(())
    }
}

/// Returns the key of the row that an entry points to. `in_key` is the handle at the end of the
/// entry's key, which is empty for a unique entry.
fn record_key(
    table: i64,
    handle: &ColumnInfo,
    value: &IndexValue<'_>,
    mut in_key: &[u8],
) -> Result<Vec<u8>, DecodeError> {
    if !handle.is_handle() {
        return Ok(key::clustered_record_key(table, value.clustered_key.unwrap_or(in_key)));
    }
    let handle = match value.int_handle {
        Some(handle) if in_key.is_empty() => handle,
        _ => match Datum::read(&mut in_key)? {
            Datum::Int(handle) => handle,
            Datum::Uint(handle) => handle as i64,
            _ => return Err(NO_HANDLE),
        },
    };
    Ok(key::record_key(table, handle))
}

const NO_HANDLE: DecodeError = DecodeError::Invalid("index entry: no handle in key or value");

/// Appends one of the `datums` for each column, and advances `datums` past them.
#[inline]
fn write_key_columns(
    columns: &[ColumnInfo],
    datums: &mut &[u8],
    restorer: Option<&Restorer<'_>>,
    out: &mut Vec<u8>,
    cx: &mut Context<'_>,
) -> Result<(), RowFailure> {
    for column in columns {
        let datum = datum::take_encoded(datums)?;
        if let Some(restorer) = restorer
            && let Some(field_type) = column.collated_type()
        {
            let before = out.len();
            restorer.write(column.id, field_type, datum, out)?;
            cx.grow(out.len() - before)?;
        } else {
            out.extend_from_slice(datum);
        }
    }
    Ok(())
}

impl<'a> Restorer<'a> {
    fn new(restored: Restored<'a>) -> Result<Restorer<'a>, RowFailure> {
        let (Restored::Full(row) | Restored::Compact(row)) = restored;
        Ok(Restorer { row: parse_row(row)?, is_compact: matches!(restored, Restored::Compact(_)) })
    }

    /// Appends the original string of column `id`. `sort_key` is the column's datum in the key.
    fn write(
        &self,
        id: i64,
        field_type: &FieldType,
        mut sort_key: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), DecodeError> {
        let Cell::Raw(cell) = self.row.cell(id)? else {
            out.extend_from_slice(sort_key);
            return Ok(());
        };

        let is_bytewise = field_type.collation().is_ok_and(|collation| collation.is_bytewise());
        match Datum::read(&mut sort_key)? {
            Datum::Bytes(trimmed) if self.is_compact && is_bytewise => {
                // A VARCHAR has at most 65,535 bytes.
                let spaces = u16::try_from(row::uint(cell)?)
                    .map_err(|_| DecodeError::Invalid("index entry: too many trailing spaces"))?;
                let mut text = trimmed.into_owned();
                text.resize(text.len() + usize::from(spaces), b' ');
                datum::write_bytes(out, &text);
            }
            Datum::Bytes(_) => datum::write_bytes(out, cell),
            other => other.write_value(out),
        }
        Ok(())
    }
}

impl From<IndexValueError> for RowFailure {
    fn from(error: IndexValueError) -> RowFailure {
        let unsupported = match error {
            IndexValueError::Truncated => return DecodeError::Truncated.into(),
            IndexValueError::UnknownVersion(version) => format!("index value version {version}"),
            IndexValueError::UnknownSegment(tag) => format!("index value segment {tag}"),
        };
        Error::Unsupported(unsupported).into()
    }
}
