//! Table records. A column is read from the row in the value, or from the key.
//!
//! The table ID in a key may differ from the one in the plan, because each partition has its own.

use rustc_hash::{FxHashMap, FxHashSet};

use super::{
    COMMIT_TS_ID, ColumnInfo, Decoded, Origin, PARTITION_ID, PHYSICAL_TABLE_ID, RowFailure,
    RowSource, Schema, unsupported_special_column,
};
use crate::codec::{
    DecodeError,
    datum::{self, Datum},
    key,
    row::{self, Cell, Row},
};
use crate::context::Context;
use crate::value::{FieldType, Type};
use crate::{Error, Result};

/// A stored table record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Record<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    /// The commit timestamp of the version. It is 0 unless the plan reads it.
    pub(crate) commit_ts: u64,
}

impl<'a> Record<'a> {
    /// The length of the commit timestamp and the key length, which start a batch row.
    const HEADER_LEN: usize = size_of::<u64>() + size_of::<u32>();

    /// Returns a record without a commit timestamp.
    pub(crate) fn new(key: &'a [u8], value: &'a [u8]) -> Record<'a> {
        Record { key, value, commit_ts: 0 }
    }

    /// Appends the record to `out` in the batch row encoding.
    #[inline(always)]
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        /// The length of a key with an integer handle. A copy of a fixed length needs no call.
        const INT_KEY_LEN: usize = 19;

        out.reserve(Record::HEADER_LEN + self.key.len() + self.value.len());
        out.extend_from_slice(&self.commit_ts.to_ne_bytes());
        out.extend_from_slice(&(self.key.len() as u32).to_ne_bytes());
        match <&[u8; INT_KEY_LEN]>::try_from(self.key) {
            Ok(key) => out.extend_from_slice(key),
            Err(_) => out.extend_from_slice(self.key),
        }
        out.extend_from_slice(self.value);
    }

    /// Inverts [`write`](Record::write).
    #[inline]
    pub(super) fn read(row: &'a [u8]) -> Record<'a> {
        let (commit_ts, row) = row.split_first_chunk().expect("record row must have a header");
        let (key_len, row) = row.split_first_chunk().expect("record row must have a header");
        let (key, value) = row.split_at(u32::from_ne_bytes(*key_len) as usize);
        Record { key, value, commit_ts: u64::from_ne_bytes(*commit_ts) }
    }

    /// Returns the value of a column that is not a cell of the row.
    #[inline(never)]
    fn key_datum(&self, origin: Origin) -> Result<Datum<'a>, DecodeError> {
        match origin {
            Origin::Key(position) | Origin::CellOrKey(position) => {
                let (_, mut datums) = key::split_record_key(self.key)?;
                for _ in 0..position {
                    datum::take_encoded(&mut datums)?;
                }
                Datum::read(&mut datums)
            }
            Origin::TableId => key::table_of(self.key).map(Datum::Int),
            Origin::CommitTs => Ok(Datum::Uint(self.commit_ts)),
            Origin::Handle => key::int_handle(self.key).map(Datum::Int),
            Origin::Cell | Origin::RecordKey => Ok(Datum::Null),
        }
    }
}

impl Schema {
    /// Returns the schema of a table's records. `key_ids` are the IDs of the columns in a clustered
    /// key, and `prefix_ids` are those of which the key holds only a prefix.
    ///
    /// # Errors
    /// Fails for duplicate columns and unknown special columns.
    pub(crate) fn of_table(
        mut columns: Vec<ColumnInfo>,
        key_ids: &[i64],
        prefix_ids: &[i64],
    ) -> Result<Schema> {
        check_ids(&columns)?;

        // A column cannot be read from the key if the key holds only its prefix.
        let prefix_ids: FxHashSet<i64> = prefix_ids.iter().copied().collect();
        let whole = key_ids.iter().copied().zip(0..).filter(|(id, _)| !prefix_ids.contains(id));
        let positions: FxHashMap<i64, usize> = whole.collect();

        for column in &mut columns {
            column.origin = match column.id {
                _ if column.is_handle() && key_ids.is_empty() => Origin::Handle,
                _ if column.is_handle() => {
                    let message = "table scan has both an integer handle and a clustered key";
                    return Err(Error::Invalid(message.into()));
                }
                PARTITION_ID | PHYSICAL_TABLE_ID => Origin::TableId,
                COMMIT_TS_ID => Origin::CommitTs,
                id @ ..0 => return Err(unsupported_special_column(id, "a table scan")),
                id => match (positions.get(&id), &column.field_type) {
                    (Some(&position), Ok(field_type)) => key_origin(position, field_type),
                    _ => Origin::Cell,
                },
            };
        }

        Ok(Schema { source: RowSource::Record { key_columns: key_ids.len() }, columns })
    }

    /// Decodes a table record into `columns`, which must be sorted by schema offset.
    #[inline(always)]
    pub(crate) fn decode_record(&self, record: Record<'_>, columns: &mut [Decoded]) -> Result<()> {
        self.decode_cells(record, columns).map_err(|failure| failure.at(record.key))
    }

    /// Appends the columns of a table record at `offsets` to `out` as datums.
    pub(crate) fn write_record(
        &self,
        record: Record<'_>,
        offsets: &[usize],
        out: &mut Vec<u8>,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        self.write_cells(record, offsets, out, cx).map_err(|failure| failure.at(record.key))
    }

    #[inline(always)]
    fn decode_cells(&self, record: Record<'_>, columns: &mut [Decoded]) -> Result<(), RowFailure> {
        let mut row = None;
        for Decoded { index, column, hint } in columns {
            let info = &self.columns[*index];
            if info.is_handle() {
                column.push_datum(Datum::Int(key::int_handle(record.key)?))?;
                continue;
            } else if !info.origin.is_in_value() {
                column.push_datum(record.key_datum(info.origin)?)?;
                continue;
            }

            // Parse the row's value only once a column needs it.
            let row = match &row {
                Some(row) => row,
                None => row.insert(parse_row(record.value)?),
            };
            match row.cell_with_hint(info.id, hint)? {
                Cell::Raw(raw) => column.push_raw(raw)?,
                Cell::Null => column.push_null(),
                Cell::Datum(datum) => column.push_datum(datum)?,
                Cell::Missing => match &info.default {
                    Some(default) if info.origin == Origin::Cell => {
                        column.push_datum(Datum::read(&mut &default[..])?)?;
                    }
                    _ => column.push_datum(record.key_datum(info.origin)?)?,
                },
            }
        }
        Ok(())
    }

    #[inline]
    fn write_cells(
        &self,
        record: Record<'_>,
        offsets: &[usize],
        out: &mut Vec<u8>,
        cx: &mut Context<'_>,
    ) -> Result<(), RowFailure> {
        let mut row = None;
        let mut hint = 0;

        for &offset in offsets {
            let before = out.len();
            let info = &self.columns[offset];
            if info.is_handle() {
                info.write_integer(key::int_handle(record.key)?, out);
            } else if !info.origin.is_in_value() {
                record.key_datum(info.origin)?.write_value(out);
            } else {
                // Parse the row's value only once a column needs it.
                let row = match &row {
                    Some(row) => row,
                    None => row.insert(parse_row(record.value)?),
                };
                match row.cell_with_hint(info.id, &mut hint)? {
                    Cell::Raw(raw) => write_raw(info.supported_type()?.ty, raw, out)?,
                    Cell::Null => datum::write_null(out),
                    Cell::Datum(datum) => datum.write_value(out),
                    Cell::Missing => match &info.default {
                        Some(default) if info.origin == Origin::Cell => {
                            out.extend_from_slice(default);
                        }
                        _ => record.key_datum(info.origin)?.write_value(out),
                    },
                }
            }

            cx.grow(out.len() - before)?;
        }
        Ok(())
    }
}

impl Origin {
    /// Returns whether reading the column of a record requires the record's value.
    #[inline]
    pub(crate) fn is_in_value(self) -> bool {
        matches!(self, Origin::Cell | Origin::CellOrKey(_))
    }
}

/// Parses a row. A format that is newer than this crate is unsupported, not corrupt.
#[inline(always)]
pub(super) fn parse_row(value: &[u8]) -> Result<Row<'_>, RowFailure> {
    if row::is_known_format(value) { Ok(Row::parse(value)?) } else { Err(unknown_format(value)) }
}

#[cold]
fn unknown_format(value: &[u8]) -> RowFailure {
    let header = &value[..value.len().min(2)];
    Error::Unsupported(format!("row format with version and flags {header:?}")).into()
}

/// Appends a raw cell in row format v2 as a datum.
#[inline(always)]
fn write_raw(ty: Type, raw: &[u8], out: &mut Vec<u8>) -> Result<(), DecodeError> {
    match ty {
        Type::Int | Type::Duration => datum::write_int(out, row::int(raw)?),
        Type::Uint | Type::Time | Type::Enum | Type::Set => datum::write_uint(out, row::uint(raw)?),
        Type::Real => datum::write_real(out, row::real(raw)?),
        Type::Bytes => datum::write_bytes(out, raw),
        Type::Decimal => row::decimal(raw)?.write_value(out),
        Type::Json => row::json(raw)?.write_value(out),
        Type::Vector => row::vector(raw)?.write_value(out),
    }
    Ok(())
}

/// Returns the origin of a column that a clustered key holds in full.
fn key_origin(position: usize, field_type: &FieldType) -> Origin {
    if field_type.needs_restored_data() {
        Origin::Cell
    } else if field_type.ty == Type::Bytes {
        Origin::CellOrKey(position)
    } else {
        Origin::Key(position)
    }
}

/// Rejects a table scan with duplicate column IDs. Duplicates would allow an output row to be
/// arbitrarily larger than the stored row.
fn check_ids(columns: &[ColumnInfo]) -> Result<()> {
    let stored = || columns.iter().filter(|column| !column.is_handle() && column.id >= 0);
    let ids = || stored().map(|column| column.id);
    if ids().is_sorted_by(|a, b| a < b) {
        return Ok(());
    }
    let mut ids: Vec<i64> = ids().collect();
    ids.sort_unstable();
    match ids.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(Error::Invalid(format!("duplicate column id {} in table scan", pair[0]))),
        None => Ok(()),
    }
}
