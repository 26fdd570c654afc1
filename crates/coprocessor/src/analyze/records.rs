//! Reads table records as the cells that statistics are computed from.

use std::ops::Range;

use mysql_types::collation::Collation;
use rustc_hash::FxHashMap;

use super::{corrupt, request::Table};
use crate::{
    Result,
    codec::datum::{self, Datum},
    context::Context,
    rows::{Record, Schema},
    value::SqlType,
};

/// Holds the cells of one record at a time.
pub(super) struct Records {
    schema: Schema,
    /// The schema offset of each requested column. A request may repeat a column.
    offsets: Vec<usize>,
    /// The equality of each requested column.
    equalities: Vec<Equality>,
    /// The datums of the current record.
    datums: Vec<u8>,
    /// The sort keys of the current record's strings and years, as datums.
    sort_keys: Vec<u8>,
    /// The position of each cell in `datums`, and in `sort_keys` if the cell has a sort key.
    positions: Vec<(Range<usize>, Option<Range<usize>>)>,
    sort_key: Vec<u8>,
}

/// Describes which different datums of a column are the same value.
#[derive(Clone, Copy)]
enum Equality {
    Bytewise,
    Collated(Collation),
    /// TiDB encodes a YEAR as a signed datum, although the column is unsigned. A scan therefore
    /// returns signed datums for row format v1, and unsigned datums for v2.
    Year,
}

/// One column of a record.
#[derive(Clone, Copy)]
pub(super) struct Cell<'r> {
    /// The value, as an encoded datum.
    pub(super) datum: &'r [u8],
    /// The datum with a string replaced by its sort key, so that equal values have equal bytes.
    pub(super) collated: &'r [u8],
}

impl Records {
    /// Creates a reader. Fails if a column has an unsupported type or collation.
    pub(super) fn new(table: Table) -> Result<Records> {
        let mut columns = Vec::new();
        let mut offsets = Vec::new();
        let mut equalities = Vec::new();
        let mut offset_by_id = FxHashMap::default();

        for column in table.columns {
            let field_type = column.supported_type()?;
            equalities.push(match field_type.collation()? {
                _ if field_type.sql_type == SqlType::Year => Equality::Year,
                Collation::Binary => Equality::Bytewise,
                collation => Equality::Collated(collation),
            });

            // A request may repeat a column, but the schema lists it once.
            offsets.push(*offset_by_id.entry(column.id).or_insert_with(|| {
                columns.push(column);
                columns.len() - 1
            }));
        }

        Ok(Records {
            schema: Schema::of_table(columns, &table.key_ids, &table.key_prefix_ids)?,
            offsets,
            equalities,
            datums: Vec::new(),
            sort_keys: Vec::new(),
            positions: Vec::new(),
            sort_key: Vec::new(),
        })
    }

    /// Makes a stored pair the current record.
    pub(super) fn read(&mut self, key: &[u8], value: &[u8], cx: &mut Context<'_>) -> Result<()> {
        self.datums.clear();
        self.sort_keys.clear();
        self.positions.clear();
        self.schema.write_record(Record::new(key, value), &self.offsets, &mut self.datums, cx)?;

        let mut rest = &self.datums[..];
        for equality in &self.equalities {
            let start = self.datums.len() - rest.len();
            let mut cell = datum::take_encoded(&mut rest).map_err(corrupt(key))?;
            let position = start..start + cell.len();

            let key_start = self.sort_keys.len();
            match equality {
                Equality::Bytewise => {}
                Equality::Collated(collation) => {
                    let is_compact = datum::is_compact_bytes(cell);
                    if let Datum::Bytes(text) = Datum::read(&mut cell).map_err(corrupt(key))?
                        && !(is_compact && collation.is_own_sort_key(&text))
                    {
                        self.sort_key.clear();
                        collation.write_sort_key(&text, &mut self.sort_key);
                        cx.grow(self.sort_key.len())?;
                        datum::write_bytes(&mut self.sort_keys, &self.sort_key);
                    }
                }
                Equality::Year => {
                    if let Datum::Uint(year) = Datum::read(&mut cell).map_err(corrupt(key))? {
                        datum::write_int(&mut self.sort_keys, year as i64);
                    }
                }
            }

            let collated = Some(key_start..self.sort_keys.len()).filter(|key| !key.is_empty());
            self.positions.push((position, collated));
        }
        Ok(())
    }

    /// Returns the cells of the current record, in the order of the request's columns.
    pub(super) fn cells(&self) -> impl Iterator<Item = Cell<'_>> {
        self.positions.iter().cloned().map(|(datum, sort_key)| {
            let datum = &self.datums[datum];
            Cell { datum, collated: sort_key.map_or(datum, |sort_key| &self.sort_keys[sort_key]) }
        })
    }

    pub(super) fn memory(&self) -> usize {
        let columns = size_of_val(&self.schema.columns[..]) + size_of_val(&self.positions[..]);
        columns + self.datums.capacity() + self.sort_keys.capacity() + self.sort_key.capacity()
    }
}

impl Cell<'_> {
    /// Returns the size of the value in bytes, without its datum flag. Only NULL has size zero.
    pub(super) fn size(&self) -> i64 {
        self.datum.len() as i64 - 1
    }

    pub(super) fn is_null(&self) -> bool {
        self.size() == 0
    }
}
