//! Test tables, and an independent implementation of TinySQL's row and index encoding.

use proto::tipb::{ColumnInfo, FieldType};
use types::KeyRange;

use super::value::{Kind, Value, comparable, flipped, write_varint};

/// A column definition, with a MySQL type code and flags.
#[derive(Clone, Debug)]
pub struct Column {
    pub id: i64,
    pub tp: i32,
    pub flag: u32,
    /// The value for rows written before the column was added.
    pub default: Value,
}

#[derive(Clone, Debug)]
pub struct Index {
    pub id: i64,
    pub unique: bool,
    /// The offsets of the indexed columns in the table.
    pub columns: Vec<usize>,
}

#[derive(Clone, Debug)]
pub struct Table {
    pub id: i64,
    pub columns: Vec<Column>,
    /// The offset of the primary key column that serves as the handle. If `None`, rows have a
    /// hidden row ID.
    pub handle: Option<usize>,
    pub indexes: Vec<Index>,
}

/// The row encoding.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Format {
    /// Row format v2, with 4-byte IDs and offsets only when needed.
    V2,
    /// Row format v2, always with 4-byte IDs and offsets.
    V2Large,
    /// Row format v1, written by early TiDB versions.
    V1,
}

#[derive(Clone, Debug)]
pub struct Row {
    pub handle: i64,
    /// The column values. `None` means that the row was written before the column was added.
    pub values: Vec<Option<Value>>,
    pub format: Format,
}

/// An encoded key-value pair together with its decoded contents.
#[derive(Clone, Debug)]
pub struct Entry {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub handle: i64,
    /// The values by column ID. Omits columns added after the row was written.
    pub columns: Vec<(i64, Value)>,
}

impl Column {
    /// Creates a column without a default value.
    pub fn new(id: i64, tp: i32, flag: u32) -> Column {
        Column { id, tp, flag, default: Value::Null }
    }

    pub fn kind(&self) -> Kind {
        Kind::of(self.tp, self.flag).expect("column type must be supported by TinySQL")
    }

    /// Returns the field type for references to this column.
    pub fn field_type(&self) -> FieldType {
        FieldType { tp: Some(self.tp), flag: Some(self.flag), ..FieldType::default() }
    }

    /// Returns the `ColumnInfo` that describes this column in a scan.
    pub fn info(&self, is_handle: bool) -> ColumnInfo {
        let mut default = Vec::new();
        if self.default != Value::Null {
            self.default.write_value(self.kind(), &mut default);
        }
        ColumnInfo {
            column_id: Some(self.id),
            tp: Some(self.tp),
            flag: Some(self.flag as i32),
            default_val: (!default.is_empty()).then(|| default.into()),
            pk_handle: Some(is_handle),
            ..ColumnInfo::default()
        }
    }
}

impl Table {
    /// Returns the handle column: the primary key column or the hidden row ID.
    pub fn handle_column(&self) -> Column {
        match self.handle {
            Some(at) => self.columns[at].clone(),
            None => Column::new(-1, 8, 2),
        }
    }

    /// Returns a row's value in a column. This is the handle for the handle column, and the default
    /// value for a column that was added after the row was written.
    pub fn value(&self, row: &Row, column: usize) -> Value {
        let Column { default, .. } = &self.columns[column];
        if self.handle == Some(column) {
            return handle_value(row.handle, self.columns[column].kind());
        }
        row.values[column].clone().unwrap_or_else(|| default.clone())
    }

    /// Returns the records and index entries of `rows`, in key order.
    pub fn entries(&self, rows: &[Row]) -> Vec<Entry> {
        let records = rows.iter().map(|row| self.record(row));
        let of_index = |index| rows.iter().map(move |row| self.index_entry(index, row));
        let mut entries: Vec<Entry> =
            records.chain(self.indexes.iter().flat_map(of_index)).collect();
        entries.sort_by(|a, b| a.key.cmp(&b.key));
        entries
    }

    /// Encodes the table record of a row.
    pub fn record(&self, row: &Row) -> Entry {
        let mut cells = Vec::new();
        for (at, column) in self.columns.iter().enumerate() {
            if let Some(value) = row.values[at].clone().filter(|_| self.handle != Some(at)) {
                cells.push((column.id, column.kind(), value));
            }
        }
        let value = match row.format {
            Format::V1 => encode_row_v1(&cells),
            format => encode_row_v2(&cells, format == Format::V2Large),
        };
        let columns = cells.into_iter().map(|(id, _, value)| (id, value)).collect();
        Entry { key: record_key(self.id, row.handle), value, handle: row.handle, columns }
    }

    /// Encodes a row's entry in `index`.
    pub fn index_entry(&self, index: &Index, row: &Row) -> Entry {
        let mut key = index_prefix(self.id, index.id);
        let mut columns = Vec::new();
        for &at in &index.columns {
            let value = self.value(row, at);
            value.write_key(self.columns[at].kind(), &mut key);
            columns.push((self.columns[at].id, value));
        }
        let value = if index.unique && columns.iter().all(|(_, value)| *value != Value::Null) {
            row.handle.to_be_bytes().to_vec()
        } else {
            Value::Int(row.handle.into()).write_key(Kind::Int, &mut key);
            b"0".to_vec()
        };
        Entry { key, value, handle: row.handle, columns }
    }
}

/// Converts a handle to a value with the signedness of its column.
pub fn handle_value(handle: i64, kind: Kind) -> Value {
    Value::Int(if kind == Kind::Uint { i128::from(handle as u64) } else { handle.into() })
}

/// Returns the common prefix of a table's record keys.
pub fn record_prefix(table: i64) -> Vec<u8> {
    [b"t", &flipped(table)[..], b"_r"].concat()
}

pub fn record_key(table: i64, handle: i64) -> Vec<u8> {
    [&record_prefix(table)[..], &flipped(handle)].concat()
}

/// Returns the common prefix of an index's keys.
pub fn index_prefix(table: i64, index: i64) -> Vec<u8> {
    [b"t", &flipped(table)[..], b"_i", &flipped(index)].concat()
}

/// Returns the range that TinySQL uses for a full table scan.
pub fn all_records(table: i64) -> KeyRange {
    KeyRange::new(record_key(table, i64::MIN), [&record_key(table, i64::MAX)[..], b"\0"].concat())
}

/// Returns the range that TinySQL uses for a full index scan.
pub fn all_entries(table: i64, index: i64) -> KeyRange {
    let prefix = index_prefix(table, index);
    KeyRange::new([&prefix[..], b"\0"].concat(), [&prefix[..], b"\xfb"].concat())
}

/// Returns TinySQL's point range for `key`. The range covers all keys that start with `key`.
pub fn point(key: Vec<u8>) -> KeyRange {
    let mut end = key.clone();
    for byte in end.iter_mut().rev() {
        *byte = byte.wrapping_add(1);
        if *byte != 0 {
            break;
        }
    }
    KeyRange::new(key, end)
}

fn encode_row_v1(cells: &[(i64, Kind, Value)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (id, kind, value) in cells {
        out.push(8);
        write_varint(*id, &mut out);
        value.write_value(*kind, &mut out);
    }
    // A row without columns is encoded as a single NULL.
    if out.is_empty() { vec![0] } else { out }
}

fn encode_row_v2(cells: &[(i64, Kind, Value)], large: bool) -> Vec<u8> {
    let (mut null, mut non_null): (Vec<_>, Vec<_>) =
        cells.iter().partition(|(_, _, value)| *value == Value::Null);
    null.sort_by_key(|(id, ..)| *id);
    non_null.sort_by_key(|(id, ..)| *id);

    let mut data = Vec::new();
    let mut ends = Vec::new();
    for (_, kind, value) in &non_null {
        match value {
            Value::Null => {}
            Value::Int(int) if *kind == Kind::Uint => shortest(*int as u64, 0, &mut data),
            Value::Int(int) => shortest(*int as u64, 1, &mut data),
            Value::Real(real) => data.extend(comparable(*real).to_be_bytes()),
            Value::Text(text) => data.extend(text),
        }
        ends.push(data.len());
    }

    // The row is a header, the column IDs, the end offsets of the values, and the values.
    let large = large || data.len() > 65_535 || cells.iter().any(|(id, ..)| *id > 255);
    let mut out = vec![128, u8::from(large)];
    out.extend((non_null.len() as u16).to_le_bytes());
    out.extend((null.len() as u16).to_le_bytes());
    for (id, ..) in non_null.iter().chain(&null) {
        out.extend(&(*id as u32).to_le_bytes()[..if large { 4 } else { 1 }]);
    }
    for end in ends {
        out.extend(&(end as u32).to_le_bytes()[..if large { 4 } else { 2 }]);
    }
    out.extend(data);
    out
}

/// Appends an integer using the shortest sufficient width: 1, 2, 4 or 8 bytes. `sign` is 1 for
/// signed integers and 0 for unsigned integers.
fn shortest(int: u64, sign: u32, out: &mut Vec<u8>) {
    let fits = |bytes: &usize| {
        let unused = 64 - 8 * *bytes as u32;
        let back = if sign == 1 {
            ((int << unused) as i64 >> unused) as u64
        } else {
            int << unused >> unused
        };
        back == int
    };
    let bytes = [1, 2, 4, 8].into_iter().find(fits).expect("every integer must fit in 8 bytes");
    out.extend(&int.to_le_bytes()[..bytes]);
}
