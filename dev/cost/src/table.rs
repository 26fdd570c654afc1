//! A table like TPC-H's `lineitem`, and the plans of three queries.

use coprocessor::codec::{key::record_key, row::RowWriter};
use mysql_types::Decimal;
use prost::Message;
use proto::{
    coprocessor::{KeyRange, Request},
    kvrpcpb::Context,
    tipb::{
        Aggregation, ColumnInfo, DagRequest, ExecType, Executor, Expr, ExprType, FieldType,
        ScalarFuncSig as Sig, Selection, TableScan,
    },
};
use runtime::Rng;
use types::Bytes;

const TABLE: i64 = 100;
const DAG_REQUEST: i64 = 103;
const UTF8MB4_BIN: i32 = -46;

// MySQL's type codes.
const BIGINT: i32 = 8;
const DATE: i32 = 10;
const DECIMAL: i32 = 246;
const CHAR: i32 = 254;

/// The ID and the type of a column.
type Column = (i64, i32);

const ID: Column = (1, BIGINT);
const QUANTITY: Column = (3, DECIMAL);
const PRICE: Column = (4, DECIMAL);
const DISCOUNT: Column = (5, DECIMAL);
const TAX: Column = (6, DECIMAL);
const FLAG: Column = (7, CHAR);
const STATE: Column = (8, CHAR);
const SHIPPED: Column = (9, DATE);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Query {
    Count,
    Filter,
    Group,
}

/// Returns the key and the value of a random row.
pub(crate) fn row(id: usize, rng: &mut Rng) -> (Bytes, Bytes) {
    let mut note = [0; 20];
    rng.fill(&mut note);
    let value = RowWriter::new()
        .int(2, rng.range(0..200_000) as i64)
        .bytes(3, &decimal(100 * rng.range(1..=50)))
        .bytes(4, &decimal(rng.range(0..10_000_000)))
        .bytes(5, &decimal(rng.range(0..=10)))
        .bytes(6, &decimal(rng.range(0..=8)))
        .bytes(7, &[b"ANR"[rng.range(0..3) as usize]])
        .bytes(8, &[b"FO"[rng.range(0..2) as usize]])
        .int(9, date(rng.range(1992..=1998), rng.range(1..=12), rng.range(1..=28)) as i64)
        .bytes(10, hex::encode(note).as_bytes())
        .finish();
    (record_key(TABLE, id as i64).into(), value.into())
}

impl Query {
    pub(crate) fn request(self, context: Option<Context>, start_ts: u64) -> Request {
        let start = record_key(TABLE, 0).into();
        let end = record_key(TABLE, i64::MAX).into();
        let data = self.plan().encode_to_vec().into();
        let ranges = vec![KeyRange { start, end }];
        Request { context, tp: DAG_REQUEST, data, start_ts, ranges, ..Request::default() }
    }

    fn plan(self) -> DagRequest {
        let columns: &[Column] = match self {
            Query::Count => &[ID],
            Query::Filter => &[QUANTITY, PRICE, DISCOUNT, SHIPPED],
            Query::Group => &[QUANTITY, PRICE, DISCOUNT, TAX, FLAG, STATE, SHIPPED],
        };
        let column = |wanted: Column| {
            let offset = columns.iter().position(|it| *it == wanted).expect("column is scanned");
            leaf(ExprType::ColumnRef, wanted.1, &(offset as i64 ^ i64::MIN).to_be_bytes())
        };
        let cents = |cents| leaf(ExprType::MysqlDecimal, DECIMAL, &decimal(cents));
        let month =
            |year, month| leaf(ExprType::MysqlTime, DATE, &date(year, month, 1).to_be_bytes());
        let compare = |sig, left, right| call(sig, BIGINT, column(left), right);
        let times = |left, right| call(Sig::MultiplyDecimal, DECIMAL, left, right);
        let sum = |argument| node(ExprType::Sum, DECIMAL, vec![argument]);

        let one = leaf(ExprType::Int64, BIGINT, &(1 ^ i64::MIN).to_be_bytes());
        let count = node(ExprType::Count, BIGINT, vec![one]);
        match self {
            Query::Count => aggregate(columns, vec![], vec![count], vec![]),
            Query::Filter => {
                let conditions = vec![
                    compare(Sig::GeDecimal, DISCOUNT, cents(5)),
                    compare(Sig::GeTime, SHIPPED, month(1994, 1)),
                    compare(Sig::LeDecimal, DISCOUNT, cents(7)),
                    compare(Sig::LtDecimal, QUANTITY, cents(2400)),
                    compare(Sig::LtTime, SHIPPED, month(1995, 1)),
                ];
                let revenue = sum(times(column(PRICE), column(DISCOUNT)));
                aggregate(columns, conditions, vec![revenue], vec![])
            }
            Query::Group => {
                let net = times(
                    column(PRICE),
                    call(Sig::MinusDecimal, DECIMAL, cents(100), column(DISCOUNT)),
                );
                let gross =
                    times(net.clone(), call(Sig::PlusDecimal, DECIMAL, cents(100), column(TAX)));
                let functions = vec![sum(column(QUANTITY)), sum(net), sum(gross), count];
                let conditions = vec![compare(Sig::LeTime, SHIPPED, month(1998, 9))];
                aggregate(columns, conditions, functions, vec![column(FLAG), column(STATE)])
            }
        }
    }
}

fn aggregate(
    columns: &[Column],
    conditions: Vec<Expr>,
    agg_func: Vec<Expr>,
    group_by: Vec<Expr>,
) -> DagRequest {
    let executor = |tp: ExecType| Executor { tp: Some(tp.into()), ..Executor::default() };
    let info = |&(id, tp): &Column| ColumnInfo {
        column_id: Some(id),
        tp: Some(tp),
        collation: Some(UTF8MB4_BIN),
        decimal: Some(if tp == DECIMAL { 2 } else { 0 }),
        pk_handle: Some(id == ID.0),
        ..ColumnInfo::default()
    };

    let columns = columns.iter().map(info).collect();
    let tbl_scan = Some(TableScan { table_id: Some(TABLE), columns, ..TableScan::default() });
    let mut executors = vec![Executor { tbl_scan, ..executor(ExecType::TypeTableScan) }];
    if !conditions.is_empty() {
        let selection = Some(Selection { conditions });
        executors.push(Executor { selection, ..executor(ExecType::TypeSelection) });
    }

    let output_offsets = (0..(agg_func.len() + group_by.len()) as u32).collect();
    let tp = if group_by.is_empty() { ExecType::TypeStreamAgg } else { ExecType::TypeAggregation };
    let aggregation = Some(Aggregation { group_by, agg_func, streamed: None });
    executors.push(Executor { aggregation, ..executor(tp) });
    DagRequest { executors, output_offsets, ..DagRequest::default() }
}

fn node(kind: ExprType, tp: i32, children: Vec<Expr>) -> Expr {
    let field_type = FieldType { tp: Some(tp), collate: Some(UTF8MB4_BIN), ..FieldType::default() };
    Expr { tp: Some(kind.into()), field_type: Some(field_type), children, ..Expr::default() }
}

fn leaf(kind: ExprType, tp: i32, value: &[u8]) -> Expr {
    Expr { val: Some(Bytes::copy_from_slice(value)), ..node(kind, tp, Vec::new()) }
}

fn call(sig: Sig, tp: i32, left: Expr, right: Expr) -> Expr {
    Expr { sig: Some(sig.into()), ..node(ExprType::ScalarFunc, tp, vec![left, right]) }
}

/// Encodes a `DECIMAL(15, 2)`.
fn decimal(cents: u64) -> Vec<u8> {
    let text = format!("{}.{:02}", cents / 100, cents % 100);
    let value = Decimal::parse(text.as_bytes()).expect("the text should be a number").value();
    let mut encoded = Vec::new();
    value.encode_as(15, 2, &mut encoded).expect("the value should fit");
    encoded
}

/// Packs a date as TiDB does.
fn date(year: u64, month: u64, day: u64) -> u64 {
    ((year * 13 + month) << 5 | day) << 41
}
