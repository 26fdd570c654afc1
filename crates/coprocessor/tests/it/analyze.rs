//! Tests that ANALYZE results match TinySQL's own statistics, and that requests stay within their
//! memory budget.

mod tidb;

use coprocessor::{
    Error, Result, Unlimited,
    codec::{datum::Datum, key, row::RowWriter},
};
use prost::Message;
use proto::tipb::{
    AnalyzeColumnsReq, AnalyzeColumnsResp, AnalyzeIndexReq, AnalyzeIndexResp, AnalyzeReq,
    AnalyzeType, ColumnInfo,
};
use types::{Bytes, KeyRange};

use crate::{
    codec::hex,
    stored::{Pairs, Quota},
};

const TINYSQL: &str = include_str!("analyze/tinysql.txt");
const TABLE: i64 = 45;
const INDEX: i64 = 2;
const ROWS: i64 = 300;

/// Builds the table from which the TinySQL fixtures were computed: `id` (the handle), `a INT`,
/// `b VARCHAR`, `c DOUBLE` and `u BIGINT UNSIGNED`, with an index on `(a, b)`.
fn table() -> Pairs {
    let mut pairs = Pairs::default();
    for number in 0..ROWS {
        let handle = number * 3 - 100;
        let a = number * number % 17 - 5;
        let b = format!("name {}", number % 13);
        let u = if number % 2 == 0 { u64::MAX - number as u64 % 4 } else { number as u64 };

        let mut row = RowWriter::new();
        row.int(2, a).bytes(3, b.as_bytes()).real(4, (number % 5) as f64 / 2.0).uint(5, u);
        let mut a = Datum::Int(a);
        if number % 7 == 0 {
            row.null(2);
            a = Datum::Null;
        }
        pairs.all.insert(key::record_key(TABLE, handle), row.finish());

        let entry =
            key::index_key(TABLE, INDEX, &[a, Datum::Bytes(b.as_bytes().into())], Some(handle));
        pairs.all.insert(entry, b"0".to_vec());
    }
    pairs
}

fn records(from: i64) -> KeyRange {
    KeyRange::new(key::record_key(TABLE, from), key::record_key(TABLE, i64::MAX))
}

fn entries() -> KeyRange {
    let start = key::index_key(TABLE, INDEX, &[], None);
    KeyRange::new(start.clone(), types::key::prefix_end(&start))
}

pub(crate) fn column(id: i64, tp: i32, flag: i32) -> ColumnInfo {
    ColumnInfo { column_id: Some(id), tp: Some(tp), flag: Some(flag), ..Default::default() }
}

fn columns() -> Vec<ColumnInfo> {
    let handle = ColumnInfo { pk_handle: Some(true), ..column(1, 8, 3) };
    vec![handle, column(2, 3, 0), column(3, 15, 0), column(4, 5, 0), column(5, 8, 32)]
}

pub(crate) fn columns_request(request: AnalyzeColumnsReq) -> Bytes {
    let tp = Some(AnalyzeType::TypeColumn.into());
    AnalyzeReq { tp, col_req: Some(request), ..Default::default() }.encode_to_vec().into()
}

pub(crate) fn index_request(request: AnalyzeIndexReq) -> Bytes {
    let tp = Some(AnalyzeType::TypeIndex.into());
    AnalyzeReq { tp, idx_req: Some(request), ..Default::default() }.encode_to_vec().into()
}

fn analyze(request: Bytes, ranges: &[KeyRange], pairs: &mut Pairs) -> Result<Vec<u8>> {
    coprocessor::analyze(request, ranges, pairs, &mut Quota(1 << 20))
}

fn analyze_columns(request: AnalyzeColumnsReq, pairs: &mut Pairs) -> AnalyzeColumnsResp {
    let response = analyze(columns_request(request), &[records(i64::MIN)], pairs).unwrap();
    AnalyzeColumnsResp::decode(&response[..]).unwrap()
}

#[test]
fn statistics_match_tinysql_byte_for_byte() {
    let mut pairs = table();
    let mut cases = 0;
    for line in TINYSQL.lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<&str> = line.split(' ').collect();
        let [target, sizes @ .., expected] = &words[..] else { panic!("{line}") };
        let sizes: Vec<i32> = sizes.iter().map(|size| size.parse().unwrap()).collect();
        let expected = hex(expected);

        if *target == "index" {
            let request = AnalyzeIndexReq {
                bucket_size: Some(sizes[0].into()),
                num_columns: Some(2),
                cmsketch_depth: Some(sizes[1]),
                cmsketch_width: Some(sizes[2]),
                ..Default::default()
            };
            let response = analyze(index_request(request), &[entries()], &mut pairs).unwrap();
            let read = |bytes: &[u8]| AnalyzeIndexResp::decode(bytes).unwrap();
            assert_eq!(read(&response), read(&expected));
            assert_eq!(response, expected);
        } else {
            let request = AnalyzeColumnsReq {
                bucket_size: Some(sizes[0].into()),
                sample_size: Some(0),
                sketch_size: Some(sizes[1].into()),
                columns_info: columns(),
                cmsketch_depth: Some(sizes[2]),
                cmsketch_width: Some(sizes[3]),
                ..Default::default()
            };
            let response = analyze_columns(request, &mut pairs);
            assert_eq!(response, AnalyzeColumnsResp::decode(&expected[..]).unwrap());
            assert_eq!(response.encode_to_vec(), expected);
        }
        cases += 1;
    }

    assert_eq!(cases, 3);
}

#[test]
fn split_ranges_give_the_same_statistics() {
    let mut pairs = table();
    let request = columns_request(AnalyzeColumnsReq {
        bucket_size: Some(4),
        sketch_size: Some(10),
        columns_info: columns(),
        ..Default::default()
    });
    let at = |handle| Bytes::from(key::record_key(TABLE, handle));
    let split = [KeyRange::new(at(i64::MIN), at(50)), KeyRange::new(at(50), at(i64::MAX))];
    assert_eq!(
        analyze(request.clone(), &split, &mut pairs).unwrap(),
        analyze(request, &[records(i64::MIN)], &mut pairs).unwrap()
    );
}

#[test]
fn sample_is_uniform_ordered_and_deterministic() {
    let mut pairs = Pairs::default();
    for handle in 0..10_000 {
        pairs.all.insert(key::record_key(TABLE, handle), RowWriter::new().int(2, handle).finish());
    }

    let request = AnalyzeColumnsReq {
        sample_size: Some(400),
        columns_info: vec![column(2, 8, 0)],
        ..Default::default()
    };
    let mut sample = |from| {
        let request = columns_request(request.clone());
        let response = analyze(request, &[records(from)], &mut pairs).unwrap();
        let [column] = &AnalyzeColumnsResp::decode(&response[..]).unwrap().collectors[..] else {
            panic!("expected exactly one column collector");
        };
        let value = |sampled: &Bytes| match Datum::read(&mut &sampled[..]) {
            Ok(Datum::Int(value)) => value,
            other => panic!("{other:?}"),
        };
        column.samples.iter().map(value).collect::<Vec<i64>>()
    };

    let first = sample(0);
    assert_eq!(first.len(), 400);
    assert!(first.is_sorted_by(|a, b| a < b), "{first:?}");
    for quarter in 0..4 {
        let sampled_rows = first.iter().filter(|value| *value / 2_500 == quarter).count();
        assert!(
            (60..140).contains(&sampled_rows),
            "sample is skewed: {sampled_rows} rows from quarter {quarter}"
        );
    }

    assert_eq!(sample(0), first, "the same request must sample the same rows");
    assert_ne!(sample(-1), first, "a different start key must sample different rows");
}

#[test]
fn oversized_values_are_counted_but_not_sampled() {
    let mut pairs = Pairs::default();
    for (handle, len) in [(1, 10), (2, 32_763), (3, 32_764), (4, 100_000)] {
        let row = RowWriter::new().bytes(2, &vec![b'x'; len]).finish();
        pairs.all.insert(key::record_key(TABLE, handle), row);
    }

    let response = analyze_columns(
        AnalyzeColumnsReq {
            sample_size: Some(9),
            columns_info: vec![column(2, 252, 0)],
            ..Default::default()
        },
        &mut pairs,
    );

    let [column] = &response.collectors[..] else {
        panic!("expected exactly one column collector")
    };
    assert_eq!(column.count, Some(4));
    assert_eq!(column.samples.iter().map(Bytes::len).collect::<Vec<_>>(), [12, 32_767]);
}

#[test]
fn missing_column_uses_default_value() {
    let mut default = Vec::new();
    Datum::Int(7).write_value(&mut default);
    let with_default = ColumnInfo { default_val: Some(default.clone().into()), ..column(99, 8, 0) };
    let request = AnalyzeColumnsReq {
        sample_size: Some(1),
        columns_info: vec![with_default, column(98, 8, 0)],
        ..Default::default()
    };
    let response = analyze_columns(request, &mut table());
    assert_eq!(response.pk_hist, None);
    let [with_default, without] = &response.collectors[..] else { panic!("{response:?}") };
    assert_eq!(
        (with_default.count, &with_default.samples[..]),
        (Some(ROWS), &[default.into()][..])
    );
    assert_eq!((without.count, without.null_count), (Some(0), Some(ROWS)));
}

#[test]
fn empty_region_has_empty_statistics() {
    let request = AnalyzeIndexReq {
        bucket_size: Some(4),
        num_columns: Some(1),
        cmsketch_depth: Some(2),
        cmsketch_width: Some(3),
        ..Default::default()
    };
    let response = analyze(index_request(request), &[entries()], &mut Pairs::default()).unwrap();
    let response = AnalyzeIndexResp::decode(&response[..]).unwrap();
    let histogram = response.hist.unwrap();
    assert_eq!((histogram.ndv, histogram.buckets.len()), (Some(0), 0));
    assert!(response.cms.unwrap().rows.iter().all(|row| row.counters == [0; 3]));
}

#[test]
fn invalid_requests_are_rejected() {
    let mut pairs = table();
    let index = |buckets, columns, depth| AnalyzeIndexReq {
        bucket_size: Some(buckets),
        num_columns: Some(columns),
        cmsketch_depth: Some(depth),
        cmsketch_width: Some(1),
        ..Default::default()
    };

    let oversized = AnalyzeIndexReq { cmsketch_width: Some(i32::MAX), ..index(1, 1, i32::MAX) };
    for request in [index(0, 1, 1), index(-1, 1, 1), index(1, 0, 1), index(1, 1, -1), oversized] {
        let result = analyze(index_request(request), &[entries()], &mut pairs);
        assert!(matches!(result, Err(Error::Invalid(_))), "{result:?}");
    }

    let good = index_request(index(1, 2, 1));
    assert!(analyze(good.clone(), &[entries()], &mut pairs).is_ok());
    for ranges in
        [&[][..], &[records(0)], &[KeyRange::all()], &[entries(), KeyRange::new("b", "a")]]
    {
        let result = analyze(good.clone(), ranges, &mut pairs);
        assert!(matches!(result, Err(Error::Invalid(_))), "{result:?}");
    }

    // The keys hold only three datums: two indexed columns and the handle.
    let result = analyze(index_request(index(1, 4, 1)), &[entries()], &mut pairs);
    assert!(matches!(result, Err(Error::Corrupt { .. })), "{result:?}");
}

#[test]
fn memory_budget_is_checked_before_allocating() {
    let mut pairs = table();
    let sketch = |depth, width| {
        index_request(AnalyzeIndexReq {
            bucket_size: Some(1),
            num_columns: Some(1),
            cmsketch_depth: Some(depth),
            cmsketch_width: Some(width),
            ..Default::default()
        })
    };
    let wide = AnalyzeColumnsReq {
        columns_info: vec![column(2, 8, 0); 1_000],
        cmsketch_depth: Some(5),
        cmsketch_width: Some(2_048),
        ..Default::default()
    };

    for (request, range) in [(sketch(1, i32::MAX), entries()), (columns_request(wide), records(0))]
    {
        let result = analyze(request, &[range], &mut pairs);
        assert!(matches!(result, Err(Error::Aborted(_))), "{result:?}");
    }

    // An unlimited sample size retains every row, which exceeds the budget.
    for handle in 0..100 {
        let row = RowWriter::new().bytes(2, &[handle as u8; 30_000]).finish();
        pairs.all.insert(key::record_key(TABLE, handle), row);
    }
    let all = AnalyzeColumnsReq {
        sample_size: Some(i64::MAX),
        columns_info: vec![column(2, 252, 0)],
        ..Default::default()
    };

    let result = analyze(columns_request(all.clone()), &[records(0)], &mut pairs);
    assert!(matches!(result, Err(Error::Aborted(_))), "{result:?}");
    let response =
        coprocessor::analyze(columns_request(all), &[records(0)], &mut pairs, &mut Unlimited);
    assert!(response.unwrap().len() > 3_000_000);
}
