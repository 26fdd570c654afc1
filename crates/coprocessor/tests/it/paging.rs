//! Tests that pages tile the ranges of a request, and that they end at the requested size.

use std::num::NonZeroU64;

use coprocessor::codec::datum::Datum;
use coprocessor::codec::{key, row::RowWriter};
use coprocessor::{Page, Unlimited};
use fastrand::Rng;
use prost::Message;
use proto::tipb::{ColumnInfo, Executor, ExprType, ScalarFuncSig};
use sql_oracle::{plan, table::all_records, value::Kind};
use types::KeyRange;

use crate::stored::Pairs;
use crate::tidb::{BIGINT, VARCHAR, column, datums, request};

const TABLE: i64 = 1;

/// Returns a table with the given handles. Column 2 is the handle modulo 5.
fn table(handles: impl Iterator<Item = i64>) -> Pairs {
    let mut pairs = Pairs::default();
    let row = |handle| RowWriter::new().int(2, handle % 5).finish();
    pairs.all.extend(handles.map(|handle| (key::record_key(TABLE, handle), row(handle))));
    pairs
}

fn scan(is_reverse: bool) -> Executor {
    let handle = ColumnInfo { pk_handle: Some(true), ..column(1, BIGINT) };
    plan::table_scan(TABLE, vec![handle, column(2, BIGINT)], is_reverse)
}

fn remainder() -> proto::tipb::Expr {
    plan::column(1, plan::field_type(Kind::Int))
}

/// Requests pages as TiDB does, until one covers the rest. Returns the first column of each page.
fn pages(
    executors: Vec<Executor>,
    ranges: &[KeyRange],
    rows: u64,
    pairs: &mut Pairs,
) -> Vec<Vec<Datum<'static>>> {
    let is_reverse = executors[0].tbl_scan.as_ref().unwrap().desc();
    let plan = request(executors, 1).encode_to_vec();

    let mut ranges = ranges.to_vec();
    let mut pages = Vec::new();
    while !ranges.is_empty() {
        let plan = plan.clone().into();
        let rows = NonZeroU64::new(rows);
        let Page { data, covered } =
            coprocessor::select_page(plan, &ranges, rows, pairs, &mut Unlimited).unwrap();
        pages.push(datums(&data));

        // Continue with the part of the ranges that this page did not cover.
        let Some(covered) = covered else { break };
        let rest = if is_reverse {
            assert_eq!(covered.end, ranges[ranges.len() - 1].end);
            KeyRange::new("", covered.start)
        } else {
            assert_eq!(covered.start, ranges[0].start);
            KeyRange::new(covered.end, "")
        };
        ranges = ranges.iter().map(|range| range.intersect(&rest)).collect();
        ranges.retain(|range| !range.is_empty());
    }
    pages
}

#[test]
fn pages_return_each_row_once_and_in_order() {
    for seed in 0..300 {
        let mut rng = Rng::with_seed(seed);
        let mut pairs = table((0..200).filter(|_| rng.u8(..4) != 0));

        // The ranges include points, empty ranges and adjacent ranges.
        let mut ranges = Vec::new();
        let mut end = 0;
        while end < 200 {
            let start = end + rng.i64(0..3);
            end = start + [0, 1, 1, 2, 9, 70][rng.usize(..6)];
            ranges.push(KeyRange::new(key::record_key(TABLE, start), key::record_key(TABLE, end)));
        }

        let mut executors = vec![scan(rng.bool())];
        let rows = rng.u64(1..40);
        let is_filtered = rng.bool();
        if is_filtered {
            let operands = vec![remainder(), plan::int(2)];
            executors.push(plan::selection(vec![plan::call(
                ScalarFuncSig::LtInt,
                Kind::Int,
                operands,
            )]));
        }

        let whole = pages(executors.clone(), &ranges, 0, &mut pairs);
        let pages = pages(executors, &ranges, rows, &mut pairs);
        assert_eq!([pages.concat()], whole[..], "seed {seed}");

        for page in &pages[..pages.len() - 1] {
            let len = page.len() as u64;
            assert!(
                len == rows || (is_filtered && len > rows),
                "seed {seed}: {len} of {rows} rows"
            );
        }
    }
}

#[test]
fn page_of_large_rows_ends_early() {
    let mut pairs = Pairs::default();
    let row = RowWriter::new().bytes(2, &vec![b'x'; 1 << 20]).finish();
    pairs.all.extend((0..12).map(|handle| (key::record_key(TABLE, handle), row.clone())));
    let scan = plan::table_scan(TABLE, vec![column(2, VARCHAR)], false);
    let pages = pages(vec![scan], &[all_records(TABLE)], 50_000, &mut pairs);
    assert_eq!(pages.iter().map(Vec::len).collect::<Vec<_>>(), [8, 4]);
}

#[test]
fn only_results_that_the_client_can_merge_are_paged() {
    let mut pairs = table(0..100);
    let all = [all_records(TABLE)];
    let mut lens = |executors: &[Executor]| -> Vec<usize> {
        let executors = [&[scan(false)], executors].concat();
        pages(executors, &all, 4, &mut pairs).iter().map(Vec::len).collect()
    };
    let count = || vec![plan::aggregate(ExprType::Count, plan::field_type(Kind::Int), vec![])];
    let grouped = plan::aggregation(count(), vec![remainder()], false);
    assert_eq!(lens(std::slice::from_ref(&grouped))[..25], [4; 25]);
    assert_eq!(lens(&[grouped, plan::limit(9)]), [5], "the limit reads complete groups");
    assert_eq!(lens(&[plan::aggregation(count(), vec![], false)]), [1]);
    assert_eq!(lens(&[plan::top_n(vec![(remainder(), true)], 3)]), [3]);
    assert_eq!(lens(&[plan::limit(4)]), [4], "a completed limit needs no further page");
}

#[test]
fn count_that_runs_out_of_time_continues_on_the_next_page() {
    let mut pairs = table(0..100);
    pairs.is_page_due = true;
    for is_reverse in [false, true] {
        let count = plan::aggregate(ExprType::Count, plan::field_type(Kind::Int), vec![]);
        let executors = vec![scan(is_reverse), plan::aggregation(vec![count], vec![], false)];
        let all = [all_records(TABLE)];
        assert_eq!(pages(executors.clone(), &all, 0, &mut pairs).len(), 1);

        let counts = pages(executors, &all, 40, &mut pairs).concat();
        let number = |count: &Datum<'_>| if let Datum::Int(count) = count { *count } else { 0 };
        assert!(counts.len() > 1);
        assert_eq!(counts.iter().map(number).sum::<i64>(), 100);
    }
}

#[test]
fn page_that_is_due_from_the_start_advances_by_one_row() {
    let mut pairs = table(0..10);
    pairs.is_page_due = true;
    pairs.page_batch_rows_max = Some(1);
    let all = [all_records(TABLE)];
    for is_reverse in [false, true] {
        let whole = pages(vec![scan(is_reverse)], &all, 0, &mut pairs);
        let pages = pages(vec![scan(is_reverse)], &all, 40, &mut pairs);
        assert_eq!([pages.concat()], whole[..]);
        assert!(pages[..10].iter().all(|page| page.len() == 1), "{pages:?}");
    }
}
