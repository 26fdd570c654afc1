//! Tests the chunk encoding against the default encoding, and against the bytes that TiDB expects.

mod decode;

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use coprocessor::codec::{key, row::RowWriter};
use coprocessor::{Budget, Error, Page, Result, Unlimited};
use prost::Message;
use proto::tipb::{
    Chunk, ColumnInfo, DagRequest, EncodeType, Expr, ExprType, FieldType, ScalarFuncSig,
    SelectResponse,
};
use sql_oracle::{plan, value::Kind};
use types::KeyRange;

use crate::codec::hex;
use crate::recording::exchanges;
use crate::stored::{Pairs, Quota};
use crate::tidb::{BIGINT, VARCHAR, column, input, request};

/// Encoded fields of a `DAGRequest`. A field that is appended to a plan overrides an earlier one.
pub(crate) const BIG_ENDIAN: &[u8] = &[0x72, 2, 8, 1];
const FORCE_ENCODING: &[u8] = &[0x90, 1, 1];

fn chunk_request(columns: Vec<ColumnInfo>) -> DagRequest {
    let width = columns.len();
    let plan = request(vec![plan::table_scan(1, columns, false)], width);
    DagRequest { encode_type: Some(EncodeType::TypeChunk.into()), ..plan }
}

/// Runs a plan with the `extra` fields over a table of `rows`.
fn run(
    (plan, extra): (&DagRequest, &[u8]),
    rows: &[Vec<u8>],
    page_rows: u64,
    budget: &mut dyn Budget,
) -> Result<Page> {
    let mut source = Pairs::default();
    source.all.extend((0..).map(|handle| key::record_key(1, handle)).zip(rows.to_vec()));
    let plan = [&plan.encode_to_vec(), extra].concat();
    let ranges = [KeyRange::new("t", "u")];
    coprocessor::select_page(plan.into(), &ranges, NonZeroU64::new(page_rows), &mut source, budget)
}

fn response(plan: &DagRequest, extra: &[u8], rows: &[Vec<u8>]) -> SelectResponse {
    SelectResponse::decode(&run((plan, extra), rows, 0, &mut Unlimited).unwrap().data[..]).unwrap()
}

/// Returns a row whose column 1 has the given stored bytes.
fn row(cell: &str) -> Vec<u8> {
    RowWriter::new().bytes(1, &hex(cell)).finish()
}

#[test]
fn recorded_requests_get_the_recorded_rows_as_chunks() {
    let mut type_codes = BTreeSet::new();
    let mut intermediate_rows = 0;
    for exchange in exchanges() {
        let statement = exchange.statement;
        let plan = DagRequest::decode(exchange.plan.clone());
        let plan = plan.unwrap();
        let page = exchange.run(&mut Unlimited).unwrap();
        let [actual, recorded] =
            [&page, &exchange.response].map(|page| SelectResponse::decode(&page.data[..]).unwrap());

        assert_eq!(page.covered, exchange.response.covered, "{statement}");
        assert_eq!((&actual.error, &actual.warnings), (&recorded.error, &recorded.warnings));
        if actual.error.is_some() {
            continue;
        }

        let encodings = [actual.encode_type(), recorded.encode_type()];
        assert_eq!(encodings, [plan.encode_type(), EncodeType::TypeDefault], "{statement}");
        let rows = decode::rows(&plan, &actual);
        assert_eq!(rows, decode::rows(&plan, &recorded), "{statement}");
        if actual.encode_type() == EncodeType::TypeChunk && !rows.is_empty() {
            type_codes.extend(decode::output_types(&plan).iter().map(FieldType::tp));
            intermediate_rows += actual.intermediate_outputs.len() * rows.len();
        }
    }

    let expected = [1, 3, 4, 5, 7, 8, 10, 11, 12, 13, 15, 16, 225, 245, 246, 247, 248, 252, 254];
    assert!(type_codes.is_superset(&expected.into()), "{type_codes:?}");
    assert!(intermediate_rows > 0);
}

#[test]
fn values_have_the_layout_of_tidb() {
    let typed = |tp, flen, decimal| ColumnInfo {
        column_len: Some(flen),
        decimal: Some(decimal),
        elems: vec!["x".into(), "yz".into()],
        ..column(1, tp)
    };
    // 2021-10-31 01:15:00.125 as a stored time.
    let time = "48e801c013feaa19";
    let words = |header: &str| format!("{header:0<80}");

    // Fixed-size values.
    for (column, cell, expected) in [
        (typed(1, 4, 0), "fe", "feffffffffffffff".into()),
        (typed(4, 12, -1), "bff8000000000000", "0000c03f".into()),
        (typed(5, 22, -1), "bff8000000000000", "000000000000f83f".into()),
        // -1234567890.5, 0.05 and 0 as DECIMAL(14, 4) or DECIMAL(1, 0).
        (typed(246, 14, 4), "0e047ef204c72dec77", words("0a04040101000000d238fb0d0065cd1d")),
        (typed(246, 14, 4), "0e04800000000001f4", words("0004040080f0fa02")),
        (typed(246, 1, 0), "010080", words("")),
        // 0.335 keeps its last digit, although the type shows only two.
        (typed(246, 3, 2), "0303814f", words("00030200c0b1f713")),
        (typed(10, 10, 0), "0000000000feaa19", "0e00000000be961f".into()),
        (typed(12, 23, 3), time, "86841ec013be961f".into()),
        // The clocks in Berlin were one hour ahead of UTC.
        (typed(7, 23, 3), time, "87841ec023be961f".into()),
        (typed(7, 19, 0), "00", "0100000000000000".into()),
    ] {
        let zone = Some("Europe/Berlin".into());
        let plan = DagRequest { time_zone_name: zone, ..chunk_request(vec![column]) };
        let chunks = response(&plan, &[], &[row(cell)]).chunks;
        assert_eq!(chunks[0].rows_data(), hex(&format!("0100000000000000{expected}")), "{cell}");
    }

    // Variable-size values, each after a NULL.
    for (column, cell, expected) in [
        (typed(16, 12, 0), "05", "0005"),
        (typed(247, 2, 0), "02", "0200000000000000797a"),
        (typed(247, 2, 0), "03", "0000000000000000"),
        (typed(248, 4, 0), "03", "0300000000000000782c797a"),
        (typed(245, 0, 0), "0401", "0401"),
    ] {
        let rows = [RowWriter::new().null(1).finish(), row(cell)];
        let chunks = response(&chunk_request(vec![column]), &[], &rows).chunks;
        let offsets = [0, 0, expected.len() as u64 / 2].map(u64::to_le_bytes).concat();
        assert_eq!(
            chunks[0].rows_data(),
            [hex("020000000100000002"), offsets, hex(expected)].concat()
        );
    }
}

#[test]
fn large_results_are_split_into_chunks_and_pages() {
    let plan = chunk_request(vec![column(-1, BIGINT), column(1, VARCHAR), column(2, BIGINT)]);
    let table = |rows: i64, text_bytes: i64| -> Vec<Vec<u8>> {
        let row = |n: i64| match n % 7 {
            0 => RowWriter::new().int(2, -n).finish(),
            _ => RowWriter::new().bytes(1, &vec![b'a'; (text_bytes + n % 5) as usize]).finish(),
        };
        (0..rows).map(row).collect()
    };
    for (rows, chunks) in [(table(0, 0), 0), (table(2500, 0), 3), (table(30, 100_000), 3)] {
        let actual = response(&plan, &[], &rows);
        let default = response(&plan, BIG_ENDIAN, &rows);
        assert_eq!((actual.encode_type(), actual.chunks.len()), (EncodeType::TypeChunk, chunks));
        assert!(decode::rows(&plan, &actual) == decode::rows(&plan, &default));
    }
    let page = run((&plan, &[]), &table(200, 100_000), 1000, &mut Unlimited).unwrap();
    assert!(page.covered.is_some() && page.data.len() < 10 << 20, "{} bytes", page.data.len());
}

#[test]
fn average_returns_a_count_and_a_sum() {
    let decimal = FieldType { tp: Some(246), decimal: Some(4), ..FieldType::default() };
    let average = plan::aggregate(ExprType::Avg, decimal, vec![input(0)]);
    let mut plan = chunk_request(vec![column(1, BIGINT), column(2, BIGINT)]);
    plan.executors.push(plan::aggregation(vec![average], vec![], false));
    let chunks = response(&plan, &[], &[row("03"), row("04")]).chunks;
    let sum = format!("{:0<80}", "0100000007");
    let expected = format!("010000000000000002000000000000000100000000000000{sum}");
    assert_eq!(chunks.iter().map(Chunk::rows_data).collect::<Vec<_>>(), [hex(&expected)]);
}

#[test]
fn extreme_keeps_the_sign_of_a_zero() {
    let negated = plan::call(ScalarFuncSig::UnaryMinusReal, Kind::Real, vec![input(0)]);
    let max = plan::aggregate(ExprType::Max, plan::field_type(Kind::Real), vec![negated]);
    let mut plan = chunk_request(vec![column(1, 5)]);
    plan.executors.push(plan::aggregation(vec![max], vec![], false));
    for extra in [&[], BIG_ENDIAN] {
        let response = response(&plan, extra, &[RowWriter::new().real(1, 0.0).finish()]);
        assert_eq!(decode::rows(&plan, &response), [["-0"]]);
    }
}

#[test]
fn computed_time_keeps_its_own_precision() {
    let datetime = FieldType { tp: Some(12), decimal: Some(6), ..FieldType::default() };
    let cast = plan::call(ScalarFuncSig::CastIntAsTime, Kind::Int, vec![input(0)]);
    let cast = Expr { field_type: Some(datetime.clone()), ..cast };
    let mut plan = chunk_request(vec![column(1, BIGINT)]);
    let max = plan::aggregate(ExprType::Max, datetime, vec![cast]);
    plan.executors.push(plan::aggregation(vec![max], vec![], false));
    // TiDB gives the zero time no fractional digits.
    for (number, bits) in [(0, "0000000000000000"), (20_211_031, "0c00000000be961f")] {
        let chunks = response(&plan, &[], &[RowWriter::new().int(1, number).finish()]).chunks;
        assert_eq!(chunks[0].rows_data(), hex(&format!("0100000000000000{bits}")));
    }
}

#[test]
fn default_encoding_is_used_if_the_layout_is_unknown() {
    let grouped = |group: Expr| {
        let mut plan = chunk_request(vec![column(1, BIGINT)]);
        plan.executors.push(plan::aggregation(vec![], vec![group], false));
        plan
    };
    let typed = grouped(plan::column(0, plan::field_type(Kind::Int)));
    assert_eq!(response(&typed, FORCE_ENCODING, &[]).encode_type(), EncodeType::TypeChunk);
    for (plan, extra) in [(typed, BIG_ENDIAN), (grouped(input(0)), &[])] {
        let default = response(&plan, extra, &[row("03")]);
        assert_eq!((default.encode_type, default.chunks[0].rows_data()), (Some(0), &[8, 6][..]));
        let forced = run((&plan, &[extra, FORCE_ENCODING].concat()), &[], 0, &mut Unlimited);
        assert!(matches!(forced, Err(Error::Unsupported(_))), "{forced:?}");
    }
}

#[test]
fn long_names_count_towards_the_memory_quota() {
    let named = ColumnInfo { elems: vec!["n".repeat(100_000)], ..column(1, 247) };
    let plan = chunk_request(vec![named]);
    let rows = vec![row("01"); 100];
    run((&plan, BIG_ENDIAN), &rows, 0, &mut Quota(4 << 20)).unwrap();
    assert!(matches!(run((&plan, &[]), &rows, 0, &mut Quota(4 << 20)), Err(Error::Aborted(_))));
}

#[test]
fn invalid_values_are_reported_with_their_key() {
    // A decimal digit of 10, a SET member without an element, and a time after the year 9999.
    for (tp, cell) in [(246, "01008a"), (248, "01"), (12, "00000000000000ff")] {
        let plan = chunk_request(vec![column(1, tp)]);
        let error = run((&plan, &[]), &[row(cell)], 0, &mut Unlimited).unwrap_err();
        assert!(matches!(&error, Error::Corrupt { key, .. } if *key == key::record_key(1, 0)));
    }
}
