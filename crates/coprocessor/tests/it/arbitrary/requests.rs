//! Fuzz targets for whole requests, seeded with TinySQL's DAG and ANALYZE requests.

use std::cell::RefCell;

use coprocessor::{
    Budget, Result, Source, analyze,
    codec::{datum::Datum, key, row::RowWriter},
    select,
};
use proto::tipb::{AnalyzeColumnsReq, AnalyzeIndexReq};
use types::{Bytes, KeyRange, key::prefix_end};

use super::Target;
use crate::{
    analyze::{column, columns_request, index_request},
    codec::hex,
    stored::{Pairs, Quota},
};

/// The ID of the table that most captured plans scan.
const TABLE: i64 = 24;
const PLANS: &str = include_str!("../captured/tinysql.txt");

/// Builds a small table with an index on `a` and a unique index on `b`.
fn table() -> Pairs {
    let mut pairs = Pairs::default();
    for handle in -2..4 {
        let a = handle * 100;
        let b = format!("x{handle}");
        let mut row = RowWriter::new();
        row.int(2, a).bytes(3, b.as_bytes()).real(4, 0.5).uint(5, u64::MAX).null(6);
        let by_a = key::index_key(TABLE, 1, &[Datum::Int(a)], Some(handle));
        let by_b = key::index_key(TABLE, 2, &[Datum::Bytes(b.as_bytes().into())], None);
        pairs.all.extend([
            (key::record_key(TABLE, handle), row.finish()),
            (by_a, b"0".to_vec()),
            (by_b, handle.to_be_bytes().to_vec()),
        ]);
    }
    pairs
}

/// A request handler: `select` or `analyze`.
type Handler = fn(Bytes, &[KeyRange], &mut dyn Source, &mut dyn Budget) -> Result<Vec<u8>>;

/// Returns a fuzz target that runs requests over all keys with the given prefix.
fn target(name: &'static str, seeds: Vec<Vec<u8>>, prefix: &[u8], handler: Handler) -> Target {
    const QUOTA: usize = 1 << 20;
    let range = [KeyRange::new(prefix.to_vec(), prefix_end(prefix))];
    let pairs = RefCell::new(table());
    let read = move |request: &[u8]| {
        let request = Bytes::copy_from_slice(request);
        let response = handler(request, &range, &mut *pairs.borrow_mut(), &mut Quota(QUOTA));
        assert!(response.map_or(0, |response| response.len()) <= 2 * QUOTA);
    };
    Target { name, seeds, read: Box::new(read) }
}

pub(super) fn targets() -> Vec<Target> {
    let record = key::record_key(TABLE, 0);
    let entries = key::index_key(TABLE, 1, &[], None);
    let records = &record[..record.len() - 8];
    let plans = |prefix: &[u8]| -> Vec<Vec<u8>> {
        let lines = PLANS.lines().filter(|line| !line.starts_with('#'));
        let parts = lines.filter_map(|line| line.split_once(' '));
        let of_range = parts.filter(|(from, _)| hex(from).starts_with(prefix));
        of_range.filter_map(|(_, rest)| rest.split_once(' ')).map(|(_, plan)| hex(plan)).collect()
    };

    let index = AnalyzeIndexReq {
        bucket_size: Some(3),
        num_columns: Some(1),
        cmsketch_depth: Some(2),
        cmsketch_width: Some(8),
        ..Default::default()
    };
    let columns = AnalyzeColumnsReq {
        bucket_size: Some(3),
        sample_size: Some(3),
        sketch_size: Some(3),
        columns_info: vec![column(2, 3, 0), column(3, 15, 0), column(4, 5, 0), column(5, 8, 32)],
        cmsketch_depth: Some(2),
        cmsketch_width: Some(8),
        ..Default::default()
    };
    let columns = columns_request(columns).into();
    let index = index_request(index).into();

    vec![
        target("table scan plans", plans(records), records, select),
        target("index scan plans", plans(&entries), &entries, select),
        target("analyze columns", vec![columns], records, analyze),
        target("analyze index", vec![index], &entries, analyze),
    ]
}
