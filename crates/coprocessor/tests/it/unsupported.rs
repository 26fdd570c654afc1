//! Tests that an unsupported part of a plan, or an unknown format of stored data, is rejected by
//! name.

use coprocessor::Error;
use coprocessor::codec::{datum::Datum, key};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use proto::tipb::{
    AggFunctionMode, ColumnInfo, DagRequest, ExecType, Executor, Expr, ExprType, FieldType,
    ScalarFuncSig,
};
use sql_oracle::{plan, value::Kind};

use crate::codec::hex;
use crate::tidb::{BIGINT, VARCHAR, column, index_scan, input, request, run};

const DECIMAL: i32 = 246;
const PINYIN: i32 = -2048;

/// Returns the feature that a plan fails on.
fn missing_feature(plan: Vec<u8>, pairs: &[(Vec<u8>, Vec<u8>)]) -> String {
    match run(plan, pairs) {
        Err(Error::Unsupported(feature)) => feature,
        other => panic!("expected an unsupported feature, got {other:?}"),
    }
}

/// Returns a scan of an integer, a string of an unsupported collation, and a decimal.
fn scan() -> Executor {
    let text = ColumnInfo { collation: Some(PINYIN), ..column(2, VARCHAR) };
    plan::table_scan(1, vec![column(1, BIGINT), text, column(3, DECIMAL)], false)
}

/// Encodes the number 1 in the field with the last tag of `path`. The other tags are those of the
/// enclosing messages.
fn nested(path: &[u32]) -> Vec<u8> {
    let mut field = Vec::new();
    match path {
        [] => unreachable!("path must not be empty"),
        [tag] => {
            encode_key(*tag, WireType::Varint, &mut field);
            encode_varint(1, &mut field);
        }
        [tag, inner @ ..] => prost::encoding::bytes::encode(*tag, &nested(inner), &mut field),
    }
    field
}

#[test]
fn every_message_rejects_unknown_and_unsupported_fields() {
    use ExecType::*;

    for (tp, path, feature) in [
        (TypeTableScan, &[99][..], "unknown field 99 of Executor"),
        (TypeTableScan, &[2, 99], "unknown field 99 of TableScan"),
        (TypeTableScan, &[2, 10], "field TableScan.pushed_down_filter_conditions"),
        (TypeTableScan, &[2, 2, 99], "unknown field 99 of ColumnInfo"),
        (TypeTableScan, &[2, 2, 22], "field ColumnInfo.array"),
        (TypeIndexScan, &[3, 99], "unknown field 99 of IndexScan"),
        (TypeSelection, &[4, 99], "unknown field 99 of Selection"),
        (TypeSelection, &[4, 2], "field Selection.rpn_conditions"),
        (TypeSelection, &[4, 1, 99], "unknown field 99 of Expr"),
        (TypeSelection, &[4, 1, 5, 99], "unknown field 99 of FieldType"),
        (TypeAggregation, &[5, 99], "unknown field 99 of Aggregation"),
        (TypeAggregation, &[5, 2, 8], "field Expr.order_by"),
        (TypeTopN, &[6, 99], "unknown field 99 of TopN"),
        (TypeTopN, &[6, 1, 99], "unknown field 99 of ByItem"),
        (TypeLimit, &[7, 99], "unknown field 99 of Limit"),
        (TypeProjection, &[13, 99], "unknown field 99 of Projection"),
        (TypeJoin, &[9, 1], "executor TypeJoin"),
    ] {
        let is_scan = matches!(tp, TypeTableScan | TypeIndexScan);
        let mut plan = request(if is_scan { vec![] } else { vec![scan()] }, 0).encode_to_vec();
        let executor = Executor { tp: Some(tp.into()), ..Executor::default() }.encode_to_vec();
        prost::encoding::bytes::encode(2, &[executor, nested(path)].concat(), &mut plan);
        assert_eq!(missing_feature(plan, &[]), feature);
    }
    for (path, feature) in [
        (&[99][..], "unknown field 99 of DAGRequest"),
        (&[15], "field DAGRequest.is_rpn_expr"),
        (&[20, 99], "unknown field 99 of IntermediateOutputChannel"),
    ] {
        let plan = [request(vec![scan()], 0).encode_to_vec(), nested(path)].concat();
        assert_eq!(missing_feature(plan, &[]), feature);
    }
}

#[test]
fn unsupported_computations_are_named() {
    let call = |sig, operands| plan::call(sig, Kind::Int, operands);
    let filter = |condition| plan::selection(vec![condition]);
    let max = |offset| plan::aggregate(ExprType::Max, FieldType::default(), vec![input(offset)]);
    let aggregate = |function| plan::aggregation(vec![function], vec![], false);
    let declared = |tp, expr| Expr {
        field_type: Some(FieldType { tp: Some(tp), ..Default::default() }),
        ..expr
    };
    let is_null = || call(ScalarFuncSig::IntIsNull, vec![input(0)]);
    let final_mode = Some(AggFunctionMode::FinalMode.into());
    let pinyin = "collation with ID 2048";

    for (executor, feature) in [
        (filter(call(ScalarFuncSig::EqString, vec![input(1), input(1)])), pinyin),
        (filter(call(ScalarFuncSig::InString, vec![input(1), input(1)])), pinyin),
        (plan::top_n(vec![(input(1), false)], 1), pinyin),
        (plan::aggregation(vec![], vec![input(1)], false), pinyin),
        (aggregate(max(1)), pinyin),
        (
            aggregate(Expr { has_distinct: Some(true), ..max(0) }),
            "aggregate function Max with DISTINCT",
        ),
        (
            aggregate(Expr { agg_func_mode: final_mode, ..max(0) }),
            "aggregate function Max in FinalMode",
        ),
        (
            filter(call(ScalarFuncSig::EqInt, vec![input(2), input(0)])),
            "implicit conversion from DECIMAL to BIGINT",
        ),
        (filter(declared(DECIMAL, is_null())), "function IntIsNull with result type DECIMAL"),
        (filter(declared(255, input(0))), "expression of type GEOMETRY"),
        (
            filter(Expr { val: Some(vec![8, 1].into()), ..is_null() }),
            "function IntIsNull with field Expr.val",
        ),
        (
            Executor { parent_idx: Some(5), ..plan::limit(1) },
            "field Executor.parent_idx without an IndexLookUp",
        ),
    ] {
        assert_eq!(
            missing_feature(request(vec![scan(), executor], 0).encode_to_vec(), &[]),
            feature
        );
    }
}

#[test]
fn unsupported_columns_and_options_are_named() {
    let of_column = |column| request(vec![plan::table_scan(1, vec![column], false)], 0);
    let valid = || request(vec![scan()], 0);
    for (plan, feature) in [
        (of_column(column(1, 255)), "column of type GEOMETRY"),
        (of_column(column(1, 99)), "column of type 99"),
        (of_column(column(-4, BIGINT)), "special column -4 in a table scan"),
        (DagRequest { encode_type: Some(2), ..valid() }, "encode type TypeCHBlock"),
        (DagRequest { flags: Some(1 << 20), ..valid() }, "statement flag 0x100000"),
        (
            DagRequest { time_zone_name: Some("Mars/Gale".into()), ..valid() },
            "time zone 'Mars/Gale'",
        ),
    ] {
        assert_eq!(missing_feature(plan.encode_to_vec(), &[]), feature);
    }
}

#[test]
fn unknown_stored_formats_are_not_reported_as_corrupt() {
    let record = (scan(), key::record_key(1, 1));
    let entry_scan = index_scan(vec![column(1, BIGINT), column(-1, BIGINT)]);
    let entry = (entry_scan, key::index_key(1, 1, &[Datum::Int(1)], Some(1)));
    for ((scan, key), value, feature) in [
        (&record, "810000000000", "row format with version and flags [129, 0]"),
        (&record, "800400000000", "row format with version and flags [128, 4]"),
        (&entry, "007d0200000000000000", "index value version 2"),
        (&entry, "007c0000000000000000", "index value segment 124"),
    ] {
        let plan = request(vec![scan.clone()], 2).encode_to_vec();
        assert_eq!(missing_feature(plan, &[(key.clone(), hex(value))]), feature);
    }
}
