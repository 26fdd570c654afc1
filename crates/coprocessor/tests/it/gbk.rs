//! Tests that every executor and ANALYZE apply the Chinese collations, and that an unknown collation
//! is rejected only where its weights are needed.

use coprocessor::codec::{datum::Datum, key, row::RowWriter};
use coprocessor::{Error, Result, Unlimited};
use prost::Message;
use proto::tipb::{
    AnalyzeColumnsReq, AnalyzeColumnsResp, AnalyzeReq, AnalyzeType, ColumnInfo, Executor, ExprType,
    FieldType, ScalarFuncSig,
};
use sql_oracle::{plan, value::Kind};
use types::KeyRange;

use crate::codec::hex;
use crate::stored::Pairs;
use crate::tidb::{VARCHAR, column, datums, index_scan, input, request, run};

const GBK_CHINESE: i32 = -28;
const GB18030_CHINESE: i32 = -248;
/// `latin1_swedish_ci`, which TiDB does not offer.
const UNKNOWN: i32 = -8;

/// The values of the table's only column, with their sort keys in `gbk_chinese_ci`.
const ROWS: [(&str, &str); 5] =
    [("中", "d321"), ("a ", "41"), ("啊", "8454"), ("A", "41"), ("吧", "851f")];

fn text(collation: i32) -> Vec<ColumnInfo> {
    vec![ColumnInfo { collation: Some(collation), ..column(1, VARCHAR) }]
}

/// Returns the records and index entries of the table.
fn table() -> Vec<(Vec<u8>, Vec<u8>)> {
    let pairs = (0..).zip(ROWS).flat_map(|(handle, (text, sort_key))| {
        let row = RowWriter::new().bytes(1, text.as_bytes()).finish();
        let entry = key::index_key(1, 1, &[Datum::Bytes(hex(sort_key).into())], Some(handle));
        [(entry, [&[0], &row[..]].concat()), (key::record_key(1, handle), row)]
    });
    pairs.collect()
}

/// Runs executors on the records (`_r`) or index entries (`_i`), and joins the first output column.
fn select(marker: &[u8; 2], executors: Vec<Executor>) -> Result<String> {
    let mut pairs = table();
    pairs.retain(|(key, _)| key[9..].starts_with(marker));
    let response = run(request(executors, 1).encode_to_vec(), &pairs)?;
    let values = datums(&response).into_iter().map(|datum| match datum {
        Datum::Bytes(text) => String::from_utf8(text.into_owned()).unwrap(),
        Datum::Int(number) => number.to_string(),
        other => panic!("unexpected datum {other:?}"),
    });
    Ok(values.collect::<Vec<_>>().join(","))
}

fn on_records(collation: i32, executor: Executor) -> Result<String> {
    select(b"_r", vec![plan::table_scan(1, text(collation), false), executor])
}

fn aggregate(function: ExprType, group_by: &[usize]) -> Executor {
    let function = plan::aggregate(function, FieldType::default(), vec![input(0)]);
    plan::aggregation(vec![function], group_by.iter().copied().map(input).collect(), false)
}

fn assert_rejected<T: std::fmt::Debug>(result: Result<T>) {
    match result {
        Err(Error::Unsupported(feature)) => assert_eq!(feature, "collation with ID 8"),
        other => panic!("expected a rejection, got {other:?}"),
    }
}

#[test]
fn sorting_and_grouping_need_weights() {
    for (executor, expected) in [
        (plan::top_n(vec![(input(0), true)], 3), "中,吧,啊"),
        (aggregate(ExprType::Max, &[]), "中"),
        (aggregate(ExprType::Count, &[0]), "1,2,1,1"),
    ] {
        assert_eq!(on_records(GBK_CHINESE, executor.clone()).unwrap(), expected);
        assert_eq!(on_records(GB18030_CHINESE, executor.clone()).unwrap(), expected);
        assert_rejected(on_records(UNKNOWN, executor));
    }
}

#[test]
fn reading_and_counting_need_no_weights() {
    let is_null = plan::call(ScalarFuncSig::StringIsNull, Kind::Int, vec![input(0)]);
    for collation in [GBK_CHINESE, UNKNOWN] {
        assert_eq!(select(b"_i", vec![index_scan(text(collation))]).unwrap(), "a ,A,啊,吧,中");
        for (executor, expected) in [
            (plan::limit(2), "中,a "),
            (plan::selection(vec![is_null.clone()]), ""),
            (aggregate(ExprType::Count, &[]), "5"),
            (aggregate(ExprType::First, &[]), "中"),
        ] {
            assert_eq!(on_records(collation, executor).unwrap(), expected);
        }
    }
}

#[test]
fn analyze_counts_distinct_sort_keys() {
    let analyze = |collation| {
        let columns = AnalyzeColumnsReq {
            sample_rate: Some(1.0),
            sketch_size: Some(100),
            columns_info: text(collation),
            ..Default::default()
        };
        let tp = Some(AnalyzeType::TypeFullSampling.into());
        let request = AnalyzeReq { tp, col_req: Some(columns), ..Default::default() };

        let records = KeyRange::new(key::record_key(1, 0), key::record_key(1, i64::MAX));
        let mut pairs = Pairs::default();
        pairs.all.extend(table());
        coprocessor::analyze(request.encode_to_vec().into(), &[records], &mut pairs, &mut Unlimited)
    };

    for collation in [GBK_CHINESE, GB18030_CHINESE] {
        let response = AnalyzeColumnsResp::decode(&analyze(collation).unwrap()[..]).unwrap();
        assert_eq!(response.row_collector.unwrap().fm_sketch[0].hashset.len(), 4);
    }
    assert_rejected(analyze(UNKNOWN));
}
