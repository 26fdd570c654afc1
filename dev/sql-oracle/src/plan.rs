//! Helpers that build plans the way TinySQL does.

use proto::tipb::{
    Aggregation, ByItem, ColumnInfo, DagRequest, ExecType, Executor, Expr, ExprType, FieldType,
    IndexScan, Limit, Projection, ScalarFuncSig, Selection, TableScan, TopN,
};

use super::{
    table::{Column, Index, Table},
    value::{Kind, UNSIGNED, Value, comparable, flipped},
};

/// The statement flags of a SELECT, in which truncation is a warning rather than an error.
pub const SELECT: u64 = 226;

/// Returns the field type of a computed value of the given kind.
pub fn field_type(kind: Kind) -> FieldType {
    let (tp, flag) = match kind {
        Kind::Int => (8, 128),
        Kind::Uint => (8, 128 | UNSIGNED),
        Kind::Real => (5, 128),
        Kind::Text => (253, 0),
    };
    FieldType { tp: Some(tp), flag: Some(flag), ..FieldType::default() }
}

/// Returns the kind of an expression's declared type.
pub fn kind_of(expr: &Expr) -> Option<Kind> {
    let field_type = expr.field_type.as_ref()?;
    Kind::of(field_type.tp(), field_type.flag())
}

/// Builds a reference to the input column at offset `at`.
pub fn column(at: usize, field_type: FieldType) -> Expr {
    leaf(ExprType::ColumnRef, &flipped(at as i64), field_type)
}

pub fn constant(value: &Value, kind: Kind) -> Expr {
    let field_type = field_type(kind);
    match value {
        Value::Null => leaf(ExprType::Null, b"", field_type),
        Value::Int(int) if kind == Kind::Uint => {
            leaf(ExprType::Uint64, &(*int as u64).to_be_bytes(), field_type)
        }
        Value::Int(int) => leaf(ExprType::Int64, &flipped(*int as i64), field_type),
        Value::Real(real) => leaf(ExprType::Float64, &comparable(*real).to_be_bytes(), field_type),
        Value::Text(text) => leaf(ExprType::String, text, field_type),
    }
}

pub fn int(int: i64) -> Expr {
    constant(&Value::Int(int.into()), Kind::Int)
}

fn leaf(tp: ExprType, val: &[u8], field_type: FieldType) -> Expr {
    Expr {
        tp: Some(tp.into()),
        val: Some(val.to_vec().into()),
        sig: Some(0),
        field_type: Some(field_type),
        ..Expr::default()
    }
}

/// Builds a scalar function call.
pub fn call(sig: ScalarFuncSig, kind: Kind, children: Vec<Expr>) -> Expr {
    Expr {
        tp: Some(ExprType::ScalarFunc.into()),
        children,
        sig: Some(sig.into()),
        field_type: Some(field_type(kind)),
        ..Expr::default()
    }
}

/// Builds an aggregate function call.
pub fn aggregate(tp: ExprType, field_type: FieldType, children: Vec<Expr>) -> Expr {
    Expr { tp: Some(tp.into()), children, field_type: Some(field_type), ..Expr::default() }
}

/// Builds `COUNT(1)`.
pub fn count() -> Expr {
    aggregate(ExprType::Count, field_type(Kind::Int), vec![int(1)])
}

fn executor(tp: ExecType) -> Executor {
    Executor { tp: Some(tp.into()), ..Executor::default() }
}

pub fn table_scan(table: i64, columns: Vec<ColumnInfo>, desc: bool) -> Executor {
    let scan =
        TableScan { table_id: Some(table), columns, desc: Some(desc), ..TableScan::default() };
    Executor { tbl_scan: Some(scan), ..executor(ExecType::TypeTableScan) }
}

/// Builds an index scan. If `with_handle` is set, the handle is the last column.
pub fn index_scan(table: &Table, index: &Index, with_handle: bool, desc: bool) -> Executor {
    let mut columns: Vec<_> =
        index.columns.iter().map(|&at| table.columns[at].info(false)).collect();
    if with_handle {
        columns.push(table.handle_column().info(true));
    }
    let scan = IndexScan {
        table_id: Some(table.id),
        index_id: Some(index.id),
        columns,
        desc: Some(desc),
        unique: Some(index.unique),
        ..IndexScan::default()
    };
    Executor { idx_scan: Some(scan), ..executor(ExecType::TypeIndexScan) }
}

pub fn selection(conditions: Vec<Expr>) -> Executor {
    Executor { selection: Some(Selection { conditions }), ..executor(ExecType::TypeSelection) }
}

pub fn projection(exprs: Vec<Expr>) -> Executor {
    Executor { projection: Some(Projection { exprs }), ..executor(ExecType::TypeProjection) }
}

/// Builds an aggregation. If `streamed` is set, the rows of each group must be adjacent in the
/// input.
pub fn aggregation(agg_func: Vec<Expr>, group_by: Vec<Expr>, streamed: bool) -> Executor {
    let tp = if streamed { ExecType::TypeStreamAgg } else { ExecType::TypeAggregation };
    let aggregation = Aggregation { group_by, agg_func, streamed: Some(streamed) };
    Executor { aggregation: Some(aggregation), ..executor(tp) }
}

pub fn top_n(order_by: Vec<(Expr, bool)>, limit: u64) -> Executor {
    let by = |(expr, desc)| ByItem { expr: Some(expr), desc: Some(desc) };
    let top_n = TopN {
        order_by: order_by.into_iter().map(by).collect(),
        limit: Some(limit),
        ..TopN::default()
    };
    Executor { top_n: Some(top_n), ..executor(ExecType::TypeTopN) }
}

pub fn limit(limit: u64) -> Executor {
    Executor {
        limit: Some(Limit { limit: Some(limit), ..Limit::default() }),
        ..executor(ExecType::TypeLimit)
    }
}

/// Builds a DAG request that returns the columns at `offsets` from its last executor.
pub fn plan(executors: Vec<Executor>, offsets: impl IntoIterator<Item = usize>) -> DagRequest {
    DagRequest {
        executors,
        flags: Some(SELECT),
        output_offsets: offsets.into_iter().map(|at| at as u32).collect(),
        // Raise the warning limit so that responses list all warnings.
        max_warning_count: Some(65_535),
        ..DagRequest::default()
    }
}

/// Returns the `ColumnInfo` of every column, for a table scan.
pub fn infos(table: &Table) -> Vec<ColumnInfo> {
    let info = |(at, column): (usize, &Column)| column.info(table.handle == Some(at));
    table.columns.iter().enumerate().map(info).collect()
}
