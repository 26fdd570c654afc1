//! A SQL table in TiDB's storage encoding, and the coprocessor plans that query it.
//!
//! The table is `(id BIGINT PRIMARY KEY, c INT, p VARCHAR, u BIGINT UNIQUE)`. Its table ID is large
//! enough not to collide with user tables. The dataset is stored either in the rows or in the
//! entries of the unique index. In a row, `c` holds the value's checksum and `p` holds the payload.
//! In an index entry, the value is stored as the row handle. Both KvGet responses and query results
//! can therefore be verified against their key.
//!
//! The plans are the same as TinySQL's plans for these queries.

use std::sync::LazyLock;

use bytes::{BufMut, Bytes};
use prost::{DecodeError, Message, encoding::decode_varint};
use proto::tipb::{
    ColumnInfo, DagRequest, ExecType, Executor, IndexScan, SelectResponse, TableScan,
};

use crate::checksum::CHECKSUM_BYTES;

/// The `coprocessor::Request.tp` value for a DAG request.
pub(crate) const REQ_TYPE_DAG: i64 = 103;

const TABLE: i64 = i64::from_be_bytes(*b"tkvbench");
const INDEX: i64 = 1;

/// The sign bit. Flipping it makes signed integers sort correctly as unsigned bytes.
const SIGN: u64 = 1 << 63;

/// Datum type flags. Keys use `ORDERED_INT`, and responses use `INT` and `BYTES`.
const ORDERED_INT: u8 = 3;
const INT: u8 = 8;
const BYTES: u8 = 2;

/// The columns, as (column ID, MySQL type code).
const ID: (i64, i32) = (1, 8);
const C: (i64, i32) = (2, 3);
const P: (i64, i32) = (3, 15);
const U: (i64, i32) = (4, 8);

/// The part of the table that holds the dataset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TablePart {
    /// The table's rows.
    Rows,
    /// The entries of the table's unique index.
    IndexEntries,
}

impl TablePart {
    /// Appends dataset key number `index` to `out`, encoded as a row key or an index key.
    pub(crate) fn write_key(self, index: u64, out: &mut Vec<u8>) {
        out.push(b't');
        out.put_u64(TABLE as u64 ^ SIGN);
        match self {
            TablePart::Rows => out.extend_from_slice(b"_r"),
            TablePart::IndexEntries => {
                out.extend_from_slice(b"_i");
                out.put_u64(INDEX as u64 ^ SIGN);
                out.push(ORDERED_INT);
            }
        }
        out.put_u64(index ^ SIGN);
    }

    /// Returns the header that precedes a value of `value_bytes` bytes. A row header lists the
    /// column IDs and their end offsets. Index entries have no header.
    pub(crate) fn header(self, value_bytes: usize) -> Bytes {
        let mut header = Vec::new();
        if self == TablePart::Rows {
            // Use the large row format, whose 32-bit offsets support any row size.
            const VERSION: u8 = 128;
            const WIDE: u8 = 1;
            header.extend_from_slice(&[VERSION, WIDE]);
            let columns = 2;
            let nulls = 0;
            header.put_u16_le(columns);
            header.put_u16_le(nulls);
            for number in [C.0 as u32, P.0 as u32, CHECKSUM_BYTES as u32, value_bytes as u32] {
                header.put_u32_le(number);
            }
        }
        header.into()
    }

    /// Returns the encoded plan for a point query: `SELECT id, c, p WHERE id = ?` for rows, or
    /// `SELECT id WHERE u = ?` for index entries.
    pub(crate) fn point_plan(self) -> &'static [u8] {
        static ROW: LazyLock<Vec<u8>> =
            LazyLock::new(|| plan(vec![table(&[ID, C, P])], &[0, 1, 2]));
        static ENTRY: LazyLock<Vec<u8>> = LazyLock::new(|| plan(vec![index(&[U, ID])], &[1]));
        match self {
            TablePart::Rows => &ROW,
            TablePart::IndexEntries => &ENTRY,
        }
    }

    /// Decodes the value from a point query response. Returns `None` if no row was found.
    pub(crate) fn decode_value(self, response: Bytes) -> Result<Option<Vec<u8>>, DecodeError> {
        let Some(rows) = rows(response)? else { return Ok(None) };
        let mut rest = &rows[..];
        let id = number(&mut rest, INT)?;
        if self == TablePart::IndexEntries {
            return Ok(Some(id.to_be_bytes().to_vec()));
        }
        let mut value = (number(&mut rest, INT)? as i32).to_le_bytes().to_vec();
        number(&mut rest, BYTES)?;
        value.extend_from_slice(rest);
        Ok(Some(value))
    }
}

fn plan(executors: Vec<Executor>, output_columns: &[u32]) -> Vec<u8> {
    /// The DAG request flags that TinySQL derives from its MySQL session settings.
    const FLAGS: u64 = 226;
    let output_offsets = output_columns.to_vec();
    let flags = Some(FLAGS);
    DagRequest { executors, output_offsets, flags, ..DagRequest::default() }.encode_to_vec()
}

fn table(columns: &[(i64, i32)]) -> Executor {
    let scan = TableScan {
        table_id: Some(TABLE),
        columns: infos(columns),
        desc: Some(false),
        ..TableScan::default()
    };
    let tp = Some(ExecType::TypeTableScan.into());
    Executor { tp, tbl_scan: Some(scan), ..Executor::default() }
}

fn index(columns: &[(i64, i32)]) -> Executor {
    let scan = IndexScan {
        table_id: Some(TABLE),
        index_id: Some(INDEX),
        columns: infos(columns),
        desc: Some(false),
        unique: Some(true),
        ..IndexScan::default()
    };
    let tp = Some(ExecType::TypeIndexScan.into());
    Executor { tp, idx_scan: Some(scan), ..Executor::default() }
}

fn infos(columns: &[(i64, i32)]) -> Vec<ColumnInfo> {
    let info = |column: &(i64, i32)| ColumnInfo {
        column_id: Some(column.0),
        tp: Some(column.1),
        pk_handle: Some(*column == ID),
        ..ColumnInfo::default()
    };
    columns.iter().map(info).collect()
}

/// Returns the encoded datums of the response's first chunk, if any.
fn rows(response: Bytes) -> Result<Option<Bytes>, DecodeError> {
    let response = SelectResponse::decode(response)?;
    Ok(response.chunks.into_iter().next().and_then(|chunk| chunk.rows_data))
}

/// Consumes a datum's type flag and the following varint, and returns the varint. The type flag
/// must equal `flag`. The varint is the value of an integer datum, or the length of a bytes datum.
fn number(rest: &mut &[u8], flag: u8) -> Result<i64, DecodeError> {
    *rest = rest.strip_prefix(&[flag]).unwrap_or_default();
    let zigzag = decode_varint(rest)?;
    Ok((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
}
