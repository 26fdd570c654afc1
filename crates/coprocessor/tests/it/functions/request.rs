//! Sends a case to the coprocessor as the projection of a table scan.

use std::fmt::Write;
use std::time::Duration;

use coprocessor::codec::datum::{self, Datum};
use coprocessor::codec::key;
use coprocessor::{Budget, Error, Result};
use mysql_types::FieldType as SqlType;
use prost::Message;
use proto::tipb::{ColumnInfo, DagRequest, Expr, ExprType, FieldType, SelectResponse};
use sql_oracle::{plan, table::all_records};

use super::case::{Call, Case, Operand};
use super::literal;
use crate::stored::{Pairs, Quota};

/// A memory quota with a fixed clock and a fixed seed.
struct Fixed(Quota);

impl Budget for Fixed {
    fn check(&mut self, bytes: usize) -> Result<()> {
        self.0.check(bytes)
    }

    fn wall_clock(&self) -> Duration {
        Duration::from_micros(1_709_210_096_789_012)
    }
}

/// The table that holds the operands which are columns.
#[derive(Default)]
struct Table {
    columns: Vec<ColumnInfo>,
    /// A row in format v1.
    row: Vec<u8>,
}

/// Runs a case and formats its value or error, and its warnings.
pub(super) fn outcome(case: &Case) -> String {
    let response = match run(case, 1, 256 << 20) {
        Ok(response) => response,
        Err(error) => return format!("rejected: {error}"),
    };

    let message = |error: &proto::tipb::Error| {
        format!("{}: {}", error.code(), literal::escape(error.msg().as_bytes()))
    };
    let mut text = match &response.error {
        Some(error) => format!("error {}", message(error)),
        None => {
            let datum = Datum::read(&mut response.chunks[0].rows_data()).unwrap();
            literal::show(&datum, &result_type(case, &datum))
        }
    };

    for warning in &response.warnings {
        write!(text, "; warning {}", message(warning)).unwrap();
    }
    text.trim_end().into()
}

/// Runs a case over `rows` equal rows, with a memory quota of `quota_bytes`.
pub(super) fn run(case: &Case, rows: usize, quota_bytes: usize) -> Result<SelectResponse> {
    let (request, row) = encode(case);
    send(request, &vec![row; rows], quota_bytes)
}

/// Returns the encoded request of a case, and the row that holds its columns.
pub(super) fn encode(case: &Case) -> (Vec<u8>, Vec<u8>) {
    let mut table = Table::default();
    let projection = plan::projection(vec![table.call(&case.call)]);
    let mut scan = plan::table_scan(1, table.columns, false);
    // An executor ID marks the plan as TiDB's, even if its time zone has no name.
    scan.executor_id = Some("scan".into());
    let request = DagRequest {
        executors: vec![scan, projection],
        output_offsets: vec![0],
        ..case.options.clone()
    };
    (request.encode_to_vec(), table.row)
}

/// Runs an encoded request over a table with the given rows.
pub(super) fn send(
    request: Vec<u8>,
    rows: &[Vec<u8>],
    quota_bytes: usize,
) -> Result<SelectResponse> {
    let mut source = Pairs::default();
    source
        .all
        .extend((0..).zip(rows).map(|(handle, row)| (key::record_key(1, handle), row.clone())));
    let request = request.into();
    let mut budget = Fixed(Quota(quota_bytes));
    let response = coprocessor::select(request, &[all_records(1)], &mut source, &mut budget)?;
    Ok(SelectResponse::decode(&response[..]).unwrap())
}

/// Returns the type by which to read a result. Times and durations are encoded as integers, so for
/// an undeclared result this asks whether the function accepts such a declaration.
fn result_type(case: &Case, datum: &Datum<'_>) -> FieldType {
    let of = |tp: SqlType| FieldType { tp: Some(tp.code().into()), ..FieldType::default() };
    let candidate = match (&case.call.result, datum) {
        (Some(declared), _) => return declared.clone(),
        (_, Datum::Int(_)) => of(SqlType::Duration),
        (_, Datum::Uint(_)) => of(SqlType::DateTime),
        _ => return of(SqlType::BigInt),
    };
    let mut declared = case.clone();
    declared.call.result = Some(candidate.clone());
    match run(&declared, 0, usize::MAX) {
        Err(Error::Unsupported(_)) => of(SqlType::BigInt),
        _ => candidate,
    }
}

impl Table {
    fn call(&mut self, call: &Call) -> Expr {
        let is_cast = call.signature.as_str_name().starts_with("Cast");
        Expr {
            tp: Some(ExprType::ScalarFunc.into()),
            sig: Some(call.signature.into()),
            val: is_cast.then(|| vec![8, call.is_in_union.into()].into()),
            children: call.operands.iter().map(|operand| self.operand(operand)).collect(),
            field_type: call.result.clone(),
            ..Expr::default()
        }
    }

    fn operand(&mut self, operand: &Operand) -> Expr {
        let (field_type, value, is_constant) = match operand {
            Operand::Call(call) => return self.call(call),
            Operand::Leaf { field_type, value, is_constant } => (field_type, value, is_constant),
        };
        let value = value.as_deref().unwrap_or(&[0]);
        if *is_constant {
            return constant(field_type, value);
        }

        let offset = self.columns.len();
        datum::write_int(&mut self.row, offset as i64 + 1);
        self.row.extend(value);
        self.columns.push(ColumnInfo {
            column_id: Some(offset as i64 + 1),
            tp: field_type.tp,
            collation: field_type.collate,
            column_len: Some(field_type.flen.unwrap_or(-1)),
            decimal: Some(field_type.decimal.unwrap_or(-1)),
            flag: Some(field_type.flag() as i32),
            elems: field_type.elems.clone(),
            ..ColumnInfo::default()
        });
        plan::column(offset, field_type.clone())
    }
}

fn constant(field_type: &FieldType, mut value: &[u8]) -> Expr {
    let datum = Datum::read(&mut value).unwrap();
    let sql_type = literal::sql_type(field_type);
    let tp = match (&datum, sql_type) {
        (Datum::Null, _) => ExprType::Null,
        (_, SqlType::Duration) => ExprType::MysqlDuration,
        (_, SqlType::Enum) => ExprType::MysqlEnum,
        (_, SqlType::Set) => ExprType::MysqlSet,
        (_, SqlType::Bit) => ExprType::MysqlBit,
        _ if sql_type.time_kind().is_some() => ExprType::MysqlTime,
        (Datum::Int(_), _) => ExprType::Int64,
        (Datum::Uint(_), _) => ExprType::Uint64,
        (Datum::Real(_), _) => ExprType::Float64,
        (Datum::Bytes(_), _) => ExprType::String,
        (Datum::Decimal(_), _) => ExprType::MysqlDecimal,
        (Datum::Json(_), _) => ExprType::MysqlJson,
        (Datum::Vector(_), _) => ExprType::TiDbVectorFloat32,
    };

    let val = match datum {
        Datum::Bytes(bytes) => bytes.into_owned(),
        Datum::Decimal(stored) | Datum::Json(stored) | Datum::Vector(stored) => stored.to_vec(),
        number => {
            let mut key = Vec::new();
            number.write_key(&mut key);
            key.split_off(1)
        }
    };

    let field_type = Some(field_type.clone());
    Expr { tp: Some(tp.into()), val: Some(val.into()), field_type, ..Expr::default() }
}
