//! A table as SQL layers keep it, and the plans with which they ask stores for it.
//!
//! The table is `(id BIGINT PRIMARY KEY, c INT, p VARCHAR, u BIGINT UNIQUE)`, with an id that no table of people has. The
//! data set lies in its rows or in the entries of its index, and what has the value elsewhere has it here too: `c` is its
//! checksum and `p` the rest; of an entry it is the handle. So whoever gets a key, and whoever sends a plan for it, can tell
//! that the answer belongs to it.
//!
//! Plans are those that TinySQL makes.

use std::sync::LazyLock;

use bytes::{BufMut, Bytes};
use prost::{DecodeError, Message, encoding::decode_varint};
use proto::tipb::{
    Aggregation, ColumnInfo, DagRequest, ExecType, Executor, Expr, ExprType, IndexScan,
    ScalarFuncSig, SelectResponse, Selection, TableScan,
};

use super::checksum::CHECKSUM_BYTES;

/// `coprocessor::Request.tp` of a plan.
pub(crate) const PLAN: i64 = 103;

const TABLE: i64 = i64::from_be_bytes(*b"tkvbench");
const INDEX: i64 = 1;

/// The bit by which signed numbers are ordered like unsigned ones.
const SIGN: u64 = 1 << 63;

/// Flags of datums: in keys, and in answers.
const ORDERED_INT: u8 = 3;
const INT: u8 = 8;
const BYTES: u8 = 2;

/// Ids of the columns, and MySQL's numbers of their types.
const ID: (i64, i32) = (1, 8);
const C: (i64, i32) = (2, 3);
const P: (i64, i32) = (3, 15);
const U: (i64, i32) = (4, 8);

/// What the data set lies in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stored {
    /// The rows of the table.
    Rows,
    /// The entries of its unique index.
    Entries,
}

impl Stored {
    /// Appends key number `index`.
    pub(crate) fn write_key(self, index: u64, out: &mut Vec<u8>) {
        out.push(b't');
        out.put_u64(TABLE as u64 ^ SIGN);
        match self {
            Stored::Rows => out.extend_from_slice(b"_r"),
            Stored::Entries => {
                out.extend_from_slice(b"_i");
                out.put_u64(INDEX as u64 ^ SIGN);
                out.push(ORDERED_INT);
            }
        }
        out.put_u64(index ^ SIGN);
    }

    /// What stands before a value of `value_bytes`. Of a row: which columns it has, by id, and where each ends.
    pub(crate) fn head(self, value_bytes: usize) -> Bytes {
        let mut head = Vec::new();
        if self == Stored::Rows {
            // The wide form, which has room for rows of any size.
            const VERSION: u8 = 128;
            const WIDE: u8 = 1;
            head.extend_from_slice(&[VERSION, WIDE]);
            let (columns, nulls) = (2, 0);
            head.put_u16_le(columns);
            head.put_u16_le(nulls);
            for number in [C.0 as u32, P.0 as u32, CHECKSUM_BYTES as u32, value_bytes as u32] {
                head.put_u32_le(number);
            }
        }
        head.into()
    }

    /// The plan of a query for what is under one key: `SELECT id, c, p WHERE id = ?`, or `SELECT id WHERE u = ?`.
    pub(crate) fn point_plan(self) -> &'static [u8] {
        static ROW: LazyLock<Vec<u8>> =
            LazyLock::new(|| plan(vec![table(&[ID, C, P])], &[0, 1, 2]));
        static ENTRY: LazyLock<Vec<u8>> = LazyLock::new(|| plan(vec![index(&[U, ID])], &[1]));
        match self {
            Stored::Rows => &ROW,
            Stored::Entries => &ENTRY,
        }
    }

    /// The value under the key in the answer to such a query; `None` if there is no row.
    pub(crate) fn answered(self, answer: Bytes) -> Result<Option<Vec<u8>>, DecodeError> {
        let Some(rows) = rows(answer)? else { return Ok(None) };
        let mut rest = &rows[..];
        let id = number(&mut rest, INT)?;
        if self == Stored::Entries {
            return Ok(Some(id.to_be_bytes().to_vec()));
        }
        let mut value = (number(&mut rest, INT)? as i32).to_le_bytes().to_vec();
        number(&mut rest, BYTES)?;
        value.extend_from_slice(rest);
        Ok(Some(value))
    }
}

/// `SELECT COUNT(*) WHERE c < 0`, over rows: about half of them.
pub(crate) fn count_plan() -> Vec<u8> {
    // Numbers in plans are ordered as in keys.
    let ordered = |number: u64| Some(Bytes::copy_from_slice(&(number ^ SIGN).to_be_bytes()));
    let number = |tp: ExprType, number| Expr {
        tp: Some(tp.into()),
        val: ordered(number),
        ..Expr::default()
    };
    let is_negative = Expr {
        tp: Some(ExprType::ScalarFunc.into()),
        sig: Some(ScalarFuncSig::LtInt.into()),
        children: vec![number(ExprType::ColumnRef, 0), number(ExprType::Int64, 0)],
        ..Expr::default()
    };
    let count = Expr {
        tp: Some(ExprType::Count.into()),
        children: vec![number(ExprType::Int64, 1)],
        ..Expr::default()
    };
    let selection = Executor {
        tp: Some(ExecType::TypeSelection.into()),
        selection: Some(Selection { conditions: vec![is_negative] }),
        ..Executor::default()
    };
    let aggregation = Aggregation { agg_func: vec![count], ..Aggregation::default() };
    let aggregation = Executor {
        tp: Some(ExecType::TypeAggregation.into()),
        aggregation: Some(aggregation),
        ..Executor::default()
    };
    plan(vec![table(&[C]), selection, aggregation], &[0])
}

/// The number in the answer to it.
pub(crate) fn counted(answer: Bytes) -> Result<u64, DecodeError> {
    let rows = rows(answer)?.unwrap_or_default();
    Ok(number(&mut &rows[..], INT)?.unsigned_abs())
}

fn plan(executors: Vec<Executor>, answered: &[u32]) -> Vec<u8> {
    /// What MySQL's settings come to in TinySQL.
    const FLAGS: u64 = 226;
    let output_offsets = answered.to_vec();
    let flags = Some(FLAGS);
    DagRequest { executors, output_offsets, flags, ..DagRequest::default() }.encode_to_vec()
}

fn table(columns: &[(i64, i32)]) -> Executor {
    let scan = TableScan { table_id: Some(TABLE), columns: infos(columns), desc: Some(false) };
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

/// The datums of the first rows of an answer, if it has any.
fn rows(answer: Bytes) -> Result<Option<Bytes>, DecodeError> {
    let answer = SelectResponse::decode(answer)?;
    Ok(answer.chunks.into_iter().next().and_then(|chunk| chunk.rows_data))
}

/// The number in the datum in front, which has to have this flag: an integer, or the length of what follows.
fn number(rest: &mut &[u8], flag: u8) -> Result<i64, DecodeError> {
    *rest = rest.strip_prefix(&[flag]).unwrap_or_default();
    let zigzag = decode_varint(rest)?;
    Ok((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
}
