//! Tests the parts of TiDB's protocol that the [recording](crate::replay) cannot show, and provides
//! builders for TiDB's plans.

use std::cell::Cell;
use std::time::Duration;

use coprocessor::codec::datum::Datum;
use coprocessor::codec::{key, row::RowWriter};
use coprocessor::{Budget, Result, Unlimited};
use prost::Message;
use proto::tipb::{
    ByItem, Chunk, ColumnInfo, DagRequest, ExecType, Executor, Expr, ExprType, FieldType,
    IndexScan, ScalarFuncSig, SelectResponse,
};
use sql_oracle::{
    plan,
    value::{Kind, Value},
};
use types::KeyRange;

use crate::codec::hex;
use crate::stored::Pairs;

pub(crate) const BIGINT: i32 = 8;
pub(crate) const VARCHAR: i32 = 15;
const DOUBLE: i32 = 5;
const ENUM: i32 = 247;

pub(crate) fn column(id: i64, tp: i32) -> ColumnInfo {
    ColumnInfo { column_id: Some(id), tp: Some(tp), ..ColumnInfo::default() }
}

/// Returns a reference to an input column, which takes its type from the scan.
pub(crate) fn input(offset: usize) -> Expr {
    plan::column(offset, FieldType::default())
}

/// Returns a scan of index 1.
pub(crate) fn index_scan(columns: Vec<ColumnInfo>) -> Executor {
    let idx_scan = Some(IndexScan { index_id: Some(1), columns, ..IndexScan::default() });
    Executor { tp: Some(ExecType::TypeIndexScan.into()), idx_scan, ..Executor::default() }
}

/// Returns a request of TiDB for the first `width` columns.
pub(crate) fn request(executors: Vec<Executor>, width: usize) -> DagRequest {
    DagRequest { time_zone_name: Some("UTC".into()), ..plan::plan(executors, 0..width) }
}

/// Runs an encoded plan over all pairs.
pub(crate) fn run(plan: Vec<u8>, pairs: &[(Vec<u8>, Vec<u8>)]) -> Result<Vec<u8>> {
    let mut source = Pairs::default();
    source.all.extend(pairs.iter().cloned());
    coprocessor::select(plan.into(), &[KeyRange::new("t", "u")], &mut source, &mut Unlimited)
}

/// Returns the numbers and strings in an encoded response.
pub(crate) fn datums(response: &[u8]) -> Vec<Datum<'static>> {
    let response = SelectResponse::decode(response).unwrap();
    assert_eq!(response.error, None);
    let mut datums = Vec::new();
    for mut rest in response.chunks.iter().map(Chunk::rows_data) {
        while !rest.is_empty() {
            datums.push(match Datum::read(&mut rest).unwrap() {
                Datum::Int(value) => Datum::Int(value),
                Datum::Real(value) => Datum::Real(value),
                Datum::Bytes(value) => Datum::Bytes(value.into_owned().into()),
                other => panic!("unexpected datum {other:?}"),
            });
        }
    }
    datums
}

/// Returns records of table 1, with handles from 0 and the given values in column 1.
pub(crate) fn records(values: &[Datum<'_>]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let record = |(handle, value): (i64, &Datum<'_>)| {
        let mut row = vec![8, 2];
        value.write_value(&mut row);
        (key::record_key(1, handle), row)
    };
    (0..).zip(values).map(record).collect()
}

#[test]
fn summaries_and_range_counts_describe_the_work() {
    /// A clock that advances by 1 ns at each reading.
    struct Ticking(Cell<u64>);
    impl Budget for Ticking {
        fn check(&mut self, _: usize) -> Result<()> {
            Ok(())
        }

        fn now(&self) -> Duration {
            Duration::from_nanos(self.0.replace(self.0.get() + 1))
        }
    }

    let mut source = Pairs::default();
    source.all.extend(records(&[1, 0, 1, 0, 0, 1].map(Datum::Int)));
    let executors = vec![
        plan::table_scan(1, vec![column(1, BIGINT)], true),
        plan::selection(vec![input(0)]),
        plan::top_n(vec![(input(0), false)], 2),
    ];
    let plan = DagRequest {
        collect_range_counts: Some(true),
        collect_execution_summaries: Some(true),
        ..request(executors, 1)
    };
    let range = |(start, end)| KeyRange::new(key::record_key(1, start), key::record_key(1, end));
    let ranges = [(0, 1), (1, 1), (2, 9)].map(range);
    let mut clock = Ticking(Cell::new(0));
    let response =
        coprocessor::select(plan.encode_to_vec().into(), &ranges, &mut source, &mut clock);
    let response = SelectResponse::decode(&response.unwrap()[..]).unwrap();
    assert_eq!(response.output_counts, [4, 0, 1], "a reverse scan starts with the last range");
    let summaries = response.execution_summaries.iter();
    let summaries: Vec<_> = summaries
        .map(|one| (one.num_produced_rows(), one.num_iterations(), one.time_processed_ns()))
        .collect();
    assert_eq!(summaries, [(5, 1, 1), (3, 1, 2), (2, 2, 4)]);
}

#[test]
fn partitions_of_a_limit_need_not_be_adjacent() {
    let pairs = records(&[7, 8, 7, 7, 9, 8, 8].map(Datum::Int));
    let partition_by = vec![ByItem { expr: Some(input(0)), desc: None }];
    let mut limit = plan::limit(2);
    let mut top_n = plan::top_n(vec![(input(1), true)], 2);
    limit.limit.as_mut().unwrap().partition_by.clone_from(&partition_by);
    top_n.top_n.as_mut().unwrap().partition_by = partition_by;
    for (executor, handles) in [(limit, [0, 1, 2, 4, 5]), (top_n, [3, 2, 6, 5, 4])] {
        let scan = plan::table_scan(1, vec![column(1, BIGINT), column(-1, BIGINT)], false);
        let plan = DagRequest { output_offsets: vec![1], ..request(vec![scan, executor], 0) };
        assert_eq!(datums(&run(plan.encode_to_vec(), &pairs).unwrap()), handles.map(Datum::Int));
    }
}

/// Returns a plan that limits a scan, with the first column as `Limit.truncate_key_expr`.
fn limit_with_ties(scan: Executor, limit: u64) -> Vec<u8> {
    use prost::encoding::{bytes, message, uint64};

    let mut fields = Vec::new();
    uint64::encode(1, &limit, &mut fields);
    message::encode(4, &input(0), &mut fields);
    let mut executor = Executor { limit: None, ..plan::limit(0) }.encode_to_vec();
    bytes::encode(7, &fields, &mut executor);
    let mut plan = request(vec![scan], 1).encode_to_vec();
    bytes::encode(2, &executor, &mut plan);
    plan
}

#[test]
fn limit_with_a_truncate_key_returns_all_ties_of_its_last_row() {
    // Runs end at each power of two, as batches do. The last runs span several batches.
    let values: Vec<_> =
        (1..=5000u64).map(|row| Datum::Int(row.next_power_of_two() as i64)).collect();
    let entry = |(handle, value): (i64, &Datum<'_>)| {
        (key::index_key(1, 1, std::slice::from_ref(value), Some(handle)), b"0".to_vec())
    };
    let pairs: Vec<_> = (0..).zip(&values).map(entry).collect();

    for (limit, rows) in
        [(0, 0), (1, 1), (3, 4), (32, 32), (33, 64), (1024, 1024), (2049, 4096), (u64::MAX, 5000)]
    {
        let scan = index_scan(vec![column(1, BIGINT), column(-1, BIGINT)]);
        let response = run(limit_with_ties(scan, limit), &pairs).unwrap();
        assert_eq!(datums(&response), values[..rows], "limit {limit}");
    }
}

#[test]
fn ties_of_a_limit_follow_the_collation() {
    const GENERAL_CI: i32 = -45;
    let values = ["a", "A", "a ", "b", "a"].map(|text| Datum::Bytes(text.as_bytes().into()));
    let text = ColumnInfo { collation: Some(GENERAL_CI), ..column(1, VARCHAR) };

    let plan = limit_with_ties(plan::table_scan(1, vec![text], false), 1);
    assert_eq!(datums(&run(plan, &records(&values)).unwrap()), values[..3]);
}

#[test]
fn partition_id_comes_from_the_key_or_the_value() {
    let entry = |table, value: i64, suffix: &str, stored: &str| {
        let key = [key::index_key(table, 1, &[Datum::Int(value)], None), hex(suffix)].concat();
        (key, hex(stored))
    };
    let pairs = [
        // Global: in the value of a unique entry, and only in the key of another entry.
        entry(3, 1, "", "087e80000000000000040000000000000014"),
        entry(3, 2, "7e8000000000000005038000000000000015", "30"),
        // Local to partition 6.
        entry(6, 3, "038000000000000016", "30"),
    ];
    let scan = index_scan([1, -1, -2, -3].map(|id| column(id, BIGINT)).into());
    let rows = run(request(vec![scan], 4).encode_to_vec(), &pairs).unwrap();
    assert_eq!(datums(&rows), [1, 20, 4, 4, 2, 21, 5, 5, 3, 22, 6, 6].map(Datum::Int));
}

#[test]
fn decimals_of_different_scales_form_separate_groups() {
    const DECIMAL: i32 = 246;
    let count = plan::aggregate(ExprType::Count, plan::field_type(Kind::Int), vec![input(0)]);
    let scan = plan::table_scan(1, vec![column(1, DECIMAL)], false);
    let plan = request(vec![scan, plan::aggregation(vec![count], vec![input(0)], false)], 1);
    // 1.0, 1.00 and 1.0.
    let values = [&[2, 1, 0x81, 0], &[3, 2, 0x81, 0], &[2, 1, 0x81, 0]].map(|d| Datum::Decimal(d));
    let response = run(plan.encode_to_vec(), &records(&values)).unwrap();
    assert_eq!(datums(&response), [2, 1].map(Datum::Int));
}

#[test]
fn sum_of_floats_overflows_to_infinity() {
    let sum = plan::aggregate(ExprType::Sum, plan::field_type(Kind::Real), vec![input(0)]);
    let scan = plan::table_scan(1, vec![column(1, DOUBLE)], false);
    let plan = request(vec![scan, plan::aggregation(vec![sum], vec![], false)], 1);
    let response = run(plan.encode_to_vec(), &records(&[1e308, 1e308].map(Datum::Real))).unwrap();
    assert_eq!(datums(&response), [Datum::Real(f64::INFINITY)]);
}

#[test]
fn cast_to_binary_ignores_the_declared_collation() {
    let charset = Some("binary".into());
    let collate = Some(-45);
    let binary = FieldType { tp: Some(VARCHAR), charset, collate, ..FieldType::default() };
    let cast = plan::call(ScalarFuncSig::CastStringAsString, Kind::Int, vec![input(0)]);
    let cast = Expr { field_type: Some(binary.clone()), ..cast };
    let [a, b] = ["a", "B"].map(|text| Datum::Bytes(text.as_bytes().into()));
    let min = plan::aggregate(ExprType::Min, binary, vec![cast.clone()]);
    for executor in
        [plan::aggregation(vec![min], vec![], false), plan::top_n(vec![(cast, false)], 1)]
    {
        let plan = request(vec![plan::table_scan(1, vec![column(1, VARCHAR)], false), executor], 1);
        let response = run(plan.encode_to_vec(), &records(&[a.clone(), b.clone()])).unwrap();
        assert_eq!(datums(&response), std::slice::from_ref(&b));
    }
}

#[test]
fn each_sql_layer_gets_its_own_truth_of_a_fraction() {
    let scan = plan::table_scan(1, vec![column(-1, BIGINT), column(1, DOUBLE)], false);
    let both = plan::call(ScalarFuncSig::LogicalAnd, Kind::Int, vec![input(1), plan::int(1)]);
    let pairs = records(&[0.0, 0.4, 0.6].map(Datum::Real));
    for condition in [input(1), both] {
        let executors = vec![scan.clone(), plan::selection(vec![condition])];
        let tinysql = run(plan::plan(executors.clone(), [0]).encode_to_vec(), &pairs).unwrap();
        assert_eq!(datums(&tinysql), [Datum::Int(2)]);
        let tidb = run(request(executors, 1).encode_to_vec(), &pairs).unwrap();
        assert_eq!(datums(&tidb), [Datum::Int(1), Datum::Int(2)]);
    }
}

#[test]
fn scan_passes_on_strings_of_an_unsupported_collation() {
    let text = ColumnInfo { collation: Some(-2048), ..column(1, VARCHAR) };
    let row = RowWriter::new().bytes(1, b"Ada").finish();
    let sort_key = Datum::Bytes(b"sort key"[..].into());
    let entry = (key::index_key(1, 1, &[sort_key], Some(1)), [&[0], &row[..]].concat());
    for (scan, pair) in [
        (plan::table_scan(1, vec![text.clone()], false), (key::record_key(1, 1), row)),
        (index_scan(vec![text]), entry),
    ] {
        let rows = run(request(vec![scan], 1).encode_to_vec(), &[pair]).unwrap();
        assert_eq!(datums(&rows), [Datum::Bytes(b"Ada"[..].into())]);
    }
}

#[test]
fn sum_takes_an_enum_branch_as_its_number() {
    use ScalarFuncSig::{CaseWhenString, Elt, IfNullString, IfString};

    let declared = FieldType { tp: Some(ENUM), ..FieldType::default() };
    let second = plan::column(0, declared);
    let one = plan::int(1);
    let seven = plan::constant(&Value::Text(b"7".into()), Kind::Text);
    let call = |sig, operands: &[&Expr]| {
        plan::call(sig, Kind::Text, operands.iter().copied().cloned().collect())
    };
    let inner = call(IfString, &[&one, &second, &seven]);
    for (argument, expected) in [
        (inner.clone(), 2.0),
        (call(IfString, &[&one, &seven, &second]), 7.0),
        (call(CaseWhenString, &[&plan::int(0), &seven, &second]), 2.0),
        (call(Elt, &[&one, &second]), 2.0),
        (call(IfString, &[&one, &inner, &second]), 2.0),
        // TiDB does not look beyond a call without such a branch, or into other functions.
        (call(IfString, &[&one, &inner, &seven]), 50.0),
        (call(IfNullString, &[&second, &seven]), 50.0),
    ] {
        let elements = ColumnInfo { elems: vec!["a".into(), "50".into()], ..column(1, ENUM) };
        let sum = plan::aggregate(ExprType::Sum, plan::field_type(Kind::Real), vec![argument]);
        let executors = vec![
            plan::table_scan(1, vec![elements], false),
            plan::aggregation(vec![sum], vec![], false),
        ];
        let rows = run(request(executors, 1).encode_to_vec(), &records(&[Datum::Uint(2)]));
        assert_eq!(datums(&rows.unwrap()), [Datum::Real(expected)]);
    }
}
