//! Single-core coprocessor benchmark over an in-memory table. Reports scan throughput in rows per
//! second, and point query latency. The benchmark measures thread CPU time, so other load on the
//! machine has little effect.
//!
//! ```text
//! cargo run --release -p coprocessor --example rates [plan name filter]
//! ```
#![expect(clippy::unwrap_used, reason = "a benchmark may panic")]

use std::hint::black_box;
use std::time::Duration;

use coprocessor::codec::{datum::Datum, key, row::RowWriter};
use coprocessor::{Direction, Result, Source, Unlimited};
use prost::Message;
use proto::tipb::{
    Aggregation, ByItem, ColumnInfo, DagRequest, ExecType, Executor, Expr, ExprType, IndexScan,
    Limit, ScalarFuncSig as Sig, Selection, TableScan, TopN,
};
use rustix::time::{ClockId, clock_gettime};
use types::{Bytes, KeyRange};

const ROWS: i64 = 1 << 20;
const TABLE: i64 = 1;
const INDEX: i64 = 1;
/// Number of rounds per plan. The fastest round is reported.
const ROUNDS: usize = 10;
/// Number of point lookups per round.
const POINTS: u32 = 100_000;

/// The MySQL type codes of the columns, ordered by column ID. The table is
/// `id BIGINT PRIMARY KEY, a INT, b VARCHAR(32), c DOUBLE, g INT, KEY ia (a)`.
const TYPES: [i32; 5] = [8, 3, 15, 5, 3];
const ID: usize = 0;
const A: usize = 1;
const B: usize = 2;
const C: usize = 3;
const G: usize = 4;

/// Sorted key-value pairs stored contiguously, as in an SST block, with a cursor over the current
/// range.
struct Rows {
    data: Vec<u8>,
    /// The start and end offset of each key. A value ends where the next key starts.
    keys: Vec<(usize, usize)>,
    next: usize,
    end: usize,
}

impl Rows {
    fn new() -> Rows {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut pairs = Vec::new();
        for handle in 0..ROWS {
            let a = rng.i64(0..1_000_000);
            let value = RowWriter::new()
                .int(2, a)
                .bytes(3, format!("customer-{:08}", rng.u32(..10_000_000)).as_bytes())
                .real(4, rng.f64() * 1e6)
                .int(5, rng.i64(0..1000))
                .finish();
            pairs.push((key::record_key(TABLE, handle), value));
            pairs.push((key::index_key(TABLE, INDEX, &[Datum::Int(a)], Some(handle)), vec![b'0']));
        }
        pairs.sort();

        let mut data = Vec::new();
        let mut keys = Vec::new();
        for (key, value) in pairs {
            keys.push((data.len(), data.len() + key.len()));
            data.extend_from_slice(&key);
            data.extend_from_slice(&value);
        }
        keys.push((data.len(), data.len()));
        Rows { data, keys, next: 0, end: 0 }
    }

    fn pair(&self, at: usize) -> (&[u8], &[u8]) {
        let (start, end) = self.keys[at];
        (&self.data[start..end], &self.data[end..self.keys[at + 1].0])
    }

    fn offset(&self, key: &[u8]) -> usize {
        self.keys.partition_point(|&(start, end)| start < end && &self.data[start..end] < key)
    }
}

impl Source for Rows {
    fn seek(&mut self, range: &KeyRange, _: Direction, _: bool) -> Result<()> {
        self.next = self.offset(&range.start);
        self.end = self.offset(&range.end);
        Ok(())
    }

    fn next(&mut self) -> Result<Option<(&[u8], &[u8])>> {
        if self.next == self.end {
            return Ok(None);
        }
        self.next += 1;
        Ok(Some(self.pair(self.next - 1)))
    }

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>> {
        let (found, value) = self.pair(self.offset(key));
        Ok((found == key).then(|| Bytes::copy_from_slice(value)))
    }
}

fn infos(columns: &[usize]) -> Vec<ColumnInfo> {
    let info = |&column: &usize| ColumnInfo {
        column_id: Some(column as i64 + 1),
        tp: Some(TYPES[column]),
        pk_handle: Some(column == ID),
        ..ColumnInfo::default()
    };
    columns.iter().map(info).collect()
}

fn table(columns: &[usize]) -> Executor {
    let scan = TableScan {
        table_id: Some(TABLE),
        columns: infos(columns),
        desc: None,
        ..TableScan::default()
    };
    Executor { tp: Some(0), tbl_scan: Some(scan), ..Executor::default() }
}

fn index(columns: &[usize]) -> Executor {
    let scan = IndexScan {
        table_id: Some(TABLE),
        index_id: Some(INDEX),
        columns: infos(columns),
        ..IndexScan::default()
    };
    Executor {
        tp: Some(ExecType::TypeIndexScan.into()),
        idx_scan: Some(scan),
        ..Executor::default()
    }
}

fn comparable_int(value: i64) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(&(value ^ i64::MIN).to_be_bytes()))
}

/// Returns a reference to the scan column at `offset`.
fn column(offset: i64) -> Expr {
    Expr { tp: Some(ExprType::ColumnRef.into()), val: comparable_int(offset), ..Expr::default() }
}

fn int(value: i64) -> Expr {
    Expr { tp: Some(ExprType::Int64.into()), val: comparable_int(value), ..Expr::default() }
}

fn call(signature: Sig, children: Vec<Expr>) -> Expr {
    let tp = Some(ExprType::ScalarFunc.into());
    let sig = Some(signature.into());
    Expr { tp, sig, children, ..Expr::default() }
}

fn less_than(offset: i64, limit: i64) -> Executor {
    let conditions = vec![call(Sig::LtInt, vec![column(offset), int(limit)])];
    let selection = Some(Selection { conditions });
    Executor { tp: Some(ExecType::TypeSelection.into()), selection, ..Executor::default() }
}

fn group(functions: &[(ExprType, Expr)], group_by: Vec<Expr>) -> Executor {
    let function = |(tp, argument): &(ExprType, Expr)| Expr {
        tp: Some((*tp).into()),
        children: vec![argument.clone()],
        ..Expr::default()
    };
    let agg_func = functions.iter().map(function).collect();
    let aggregation = Some(Aggregation { group_by, agg_func, streamed: None });
    Executor { tp: Some(ExecType::TypeAggregation.into()), aggregation, ..Executor::default() }
}

fn top(limit: u64, expr: Expr) -> Executor {
    let order_by = vec![ByItem { expr: Some(expr), desc: Some(true) }];
    let top_n = Some(TopN { order_by, limit: Some(limit), ..TopN::default() });
    Executor { tp: Some(ExecType::TypeTopN.into()), top_n, ..Executor::default() }
}

fn limit(limit: u64) -> Executor {
    let limit = Some(Limit { limit: Some(limit), ..Limit::default() });
    Executor { tp: Some(ExecType::TypeLimit.into()), limit, ..Executor::default() }
}

fn plan(executors: Vec<Executor>, output_columns: u32) -> Bytes {
    let output_offsets = (0..output_columns).collect();
    DagRequest { executors, output_offsets, ..DagRequest::default() }.encode_to_vec().into()
}

/// Returns the CPU time used by the current thread.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.try_into().unwrap(), time.tv_nsec.try_into().unwrap())
}

/// Returns the fastest run time of a plan and the size of its response in bytes.
fn fastest_run(
    rows: &mut Rows,
    plan: &Bytes,
    ranges: &[KeyRange],
    times: u32,
) -> (Duration, usize) {
    let rounds = (0..ROUNDS).map(|_| {
        let start = cpu_time();
        let mut len = 0;
        for _ in 0..times {
            let response = coprocessor::select(plan.clone(), ranges, rows, &mut Unlimited).unwrap();
            len = black_box(response).len();
        }
        ((cpu_time() - start) / times, len)
    });
    rounds.min().unwrap()
}

fn main() {
    use ExprType::{Avg, Count, Max, Sum};

    let filter = std::env::args().nth(1).unwrap_or_default();
    let mut rows = Rows::new();
    let record = |handle| Bytes::from(key::record_key(TABLE, handle));
    let records = KeyRange::new(record(0), record(ROWS));
    let entry = |value| Bytes::from(key::index_key(TABLE, INDEX, &[Datum::Int(value)], None));
    let entries = KeyRange::new(entry(0), entry(i64::MAX));
    let half = 500_000;

    println!("{:<52} {:>12} {:>12}", "plan (1M rows)", "rows/s", "response");
    for (name, range, plan) in [
        ("count(*)", &records, plan(vec![table(&[ID]), group(&[(Count, int(1))], vec![])], 1)),
        (
            "count(*) where a < half",
            &records,
            plan(vec![table(&[A]), less_than(0, half), group(&[(Count, int(1))], vec![])], 1),
        ),
        (
            "sum(c) where a < half",
            &records,
            plan(vec![table(&[A, C]), less_than(0, half), group(&[(Sum, column(1))], vec![])], 1),
        ),
        (
            "avg(a), max(b) group by g (1,000 groups)",
            &records,
            plan(
                vec![
                    table(&[A, B, G]),
                    group(&[(Avg, column(0)), (Max, column(1))], vec![column(2)]),
                ],
                4,
            ),
        ),
        (
            "id, a, b, c order by c desc limit 10",
            &records,
            plan(vec![table(&[ID, A, B, C]), top(10, column(3))], 4),
        ),
        (
            "id, a, b, c order by a * 2 desc limit 1000",
            &records,
            plan(
                vec![
                    table(&[ID, A, B, C]),
                    top(1000, call(Sig::MultiplyInt, vec![column(1), int(2)])),
                ],
                4,
            ),
        ),
        (
            "id, a, b, c where a < 1000 (0.1% of rows)",
            &records,
            plan(vec![table(&[ID, A, B, C]), less_than(1, 1000)], 4),
        ),
        ("id, a, b, c, g", &records, plan(vec![table(&[ID, A, B, C, G])], 5)),
        ("a (index scan)", &entries, plan(vec![index(&[A])], 1)),
        (
            "count(*) where a < half (index scan)",
            &entries,
            plan(vec![index(&[A]), less_than(0, half), group(&[(Count, int(1))], vec![])], 1),
        ),
    ] {
        if !name.contains(&filter) {
            continue;
        }
        let (time, len) = fastest_run(&mut rows, &plan, std::slice::from_ref(range), 1);
        let rate = ROWS as f64 / time.as_secs_f64() / 1e6;
        println!("{name:<52} {:>12} {:>12}", format!("{rate:.1} M"), format!("{len} B"));
    }

    println!("\n{:<52} {:>12} {:>12}", "query", "time", "response");
    let point = |handle| KeyRange::new(record(handle), record(handle + 1));
    let all = plan(vec![table(&[ID, A, B, C, G])], 5);
    let points: Vec<KeyRange> = (0..50).map(|nth| point(1 + nth * 1000)).collect();
    for (name, ranges, plan) in [
        ("point get by primary key", &points[..1], &all),
        ("50 point gets by primary key", &points[..], &all),
        ("table scan with limit 1", &[records.clone()][..], &plan(vec![table(&[ID]), limit(1)], 1)),
    ] {
        if !name.contains(&filter) {
            continue;
        }
        let (time, len) = fastest_run(&mut rows, plan, ranges, POINTS / ranges.len() as u32);
        println!("{name:<52} {:>12} {:>12}", format!("{time:.2?}"), format!("{len} B"));
    }
}
