//! Tests scalar functions on the edge cases where MySQL semantics differ from native arithmetic.

use std::borrow::Cow;
use std::rc::Rc;

use prost::Message;
use proto::tipb::{Expr, ExprType, FieldType, ScalarFuncSig as Sig};

use super::*;
use crate::Unlimited;
use crate::codec::datum::{Datum, Datum::Null};
use crate::context::Settings;
use crate::rows::{RowSource, Schema};

const MAX: i64 = i64::MAX;
const MIN: i64 = i64::MIN;
/// The settings of a SELECT statement, in which truncation is a warning.
fn select() -> Settings {
    Settings { flags: 2, ..Settings::default() }
}

fn leaf(tp: ExprType, val: impl AsRef<[u8]>) -> Expr {
    Expr { tp: Some(tp.into()), val: Some(val.as_ref().to_vec().into()), ..Expr::default() }
}

fn int(value: i64) -> Expr {
    leaf(ExprType::Int64, (value ^ MIN).to_be_bytes())
}

fn uint(value: u64) -> Expr {
    leaf(ExprType::Uint64, value.to_be_bytes())
}

fn real(value: f64) -> Expr {
    let mut datum = Vec::new();
    Datum::Real(value).write_key(&mut datum);
    leaf(ExprType::Float64, &datum[1..])
}

fn text(value: &str) -> Expr {
    leaf(ExprType::String, value)
}

fn null() -> Expr {
    leaf(ExprType::Null, "")
}

fn call<const N: usize>(signature: Sig, operands: [Expr; N]) -> Expr {
    Expr {
        tp: Some(ExprType::ScalarFunc.into()),
        sig: Some(signature.into()),
        children: operands.into(),
        ..Expr::default()
    }
}

/// Evaluates an expression. Returns its value or MySQL error code, and the warning count.
fn run(expression: &Expr, settings: Settings) -> (Result<Datum<'static>, i32>, i64) {
    let mut budget = Unlimited;
    let mut cx = Context::new(&mut budget, settings);
    let schema = Rc::new(Schema { source: RowSource::Computed, columns: Vec::new() });
    let mut batch = Batch::new(&schema);
    batch.push_empty_row();

    let encoded = expression.encode_to_vec();
    let program = Program::compile(&encoded, &schema, &mut cx).unwrap();
    let value = match program.run(&batch, &mut cx) {
        Ok(vector) if vector.is_null(0) => Ok(Null),
        Ok(Vector::Int(items)) if program.ty() == Type::Uint => {
            Ok(Datum::Uint(items.values[0] as u64))
        }
        Ok(Vector::Int(items)) => Ok(Datum::Int(items.values[0])),
        Ok(Vector::Real(items)) => Ok(Datum::Real(items.values[0])),
        Ok(Vector::Bytes(items)) => Ok(Datum::Bytes(Cow::Owned(items.values[0].to_vec()))),
        Ok(other) => panic!("unexpected result {other:?}"),
        Err(RowError { error: Error::Value { code, .. }, .. }) => Err(code),
        Err(row_error) => panic!("{row_error:?}"),
    };
    (value, cx.take_warnings().warning_count.unwrap_or(0))
}

fn value(expression: Expr) -> Result<Datum<'static>, i32> {
    run(&expression, select()).0
}

fn truth(is_true: bool) -> Result<Datum<'static>, i32> {
    Ok(Datum::Int(is_true.into()))
}

fn bytes(text: &str) -> Result<Datum<'static>, i32> {
    Ok(Datum::Bytes(Cow::Owned(text.as_bytes().to_vec())))
}

#[test]
fn mixed_sign_integers_compare_by_value() {
    let big = MAX as u64 + 1;
    for (less, more) in [
        (int(-1), int(0)),
        (int(-1), uint(0)),
        (int(MIN), uint(big)),
        (int(MAX), uint(big)),
        (uint(MAX as u64), uint(big)),
        (uint(1), int(2)),
    ] {
        assert_eq!(value(call(Sig::LtInt, [less.clone(), more.clone()])), truth(true));
        assert_eq!(value(call(Sig::GeInt, [less.clone(), more.clone()])), truth(false));
        assert_eq!(value(call(Sig::GtInt, [more.clone(), less.clone()])), truth(true));
        assert_eq!(value(call(Sig::NeInt, [less.clone(), more.clone()])), truth(true));
        assert_eq!(value(call(Sig::InInt, [less, more])), truth(false));
    }

    // These values have the same bit pattern but are not equal.
    assert_eq!(value(call(Sig::EqInt, [int(-1), uint(u64::MAX)])), truth(false));
    assert_eq!(value(call(Sig::LeInt, [int(7), uint(7)])), truth(true));
    assert_eq!(value(call(Sig::LtInt, [null(), int(1)])), Ok(Null));
}

#[test]
fn strings_compare_bytewise() {
    assert_eq!(value(call(Sig::EqString, [text("a"), text("A")])), truth(false));
    assert_eq!(value(call(Sig::EqString, [text("a"), text("a ")])), truth(false));
    assert_eq!(value(call(Sig::LtString, [text("Z"), text("a")])), truth(true));
    assert_eq!(value(call(Sig::Strcmp, [text("b"), text("ab")])), Ok(Datum::Int(1)));
    assert_eq!(value(call(Sig::Strcmp, [text(""), text("a")])), Ok(Datum::Int(-1)));
    assert_eq!(value(call(Sig::Length, [text("é")])), Ok(Datum::Int(2)));
}

#[test]
fn arithmetic_overflow_is_an_error() {
    let out_of_range = [
        call(Sig::PlusInt, [int(MAX), int(1)]),
        call(Sig::PlusInt, [int(MIN), int(-1)]),
        call(Sig::PlusInt, [uint(u64::MAX), int(1)]),
        call(Sig::PlusInt, [int(-2), uint(1)]),
        call(Sig::MinusInt, [int(0), int(MIN)]),
        call(Sig::MinusInt, [uint(1), uint(2)]),
        call(Sig::MultiplyInt, [int(MIN), int(-1)]),
        call(Sig::MultiplyIntUnsigned, [int(-1), uint(1)]),
        call(Sig::MultiplyIntUnsigned, [uint(u64::MAX), uint(u64::MAX)]),
        call(Sig::UnaryMinusInt, [int(MIN)]),
        call(Sig::UnaryMinusInt, [uint(MAX as u64 + 2)]),
        call(Sig::PlusReal, [real(f64::MAX), real(f64::MAX)]),
        call(Sig::MinusReal, [real(f64::MIN), real(f64::MAX)]),
        call(Sig::MultiplyReal, [real(1e200), real(1e200)]),
        call(Sig::DivideReal, [real(1e300), real(1e-300)]),
    ];
    for expression in out_of_range {
        assert_eq!(value(expression.clone()), Err(1690), "{expression:?}");
    }

    let uint_of = |value| Ok(Datum::Uint(value));
    assert_eq!(value(call(Sig::PlusInt, [uint(u64::MAX), int(-1)])), uint_of(u64::MAX - 1));
    assert_eq!(value(call(Sig::MinusInt, [int(5), uint(5)])), uint_of(0));
    assert_eq!(value(call(Sig::MinusInt, [uint(0), int(MIN)])), uint_of(1 << 63));
    assert_eq!(value(call(Sig::UnaryMinusInt, [uint(1 << 63)])), Ok(Datum::Int(MIN)));
    assert_eq!(value(call(Sig::MinusInt, [null(), uint(1)])), Ok(Null), "NULL - 1 must be NULL");
}

#[test]
fn division_by_zero_fails_only_strict_writes() {
    let divide = call(Sig::DivideReal, [int(1), real(-0.0)]);
    assert_eq!(run(&divide, select()), (Ok(Null), 1));
    let null_dividend = call(Sig::DivideReal, [null(), int(0)]);
    assert_eq!(run(&null_dividend, select()), (Ok(Null), 0));

    let in_insert = 8;
    let as_warning = 256;
    let strict = 1 << 21;
    let mode = 1 << 26;
    for (flags, sql_mode, outcome) in [
        (in_insert, 0, (Ok(Null), 0)),
        (in_insert, mode, (Ok(Null), 1)),
        (in_insert, strict, (Ok(Null), 0)),
        (in_insert, strict | mode, (Err(1365), 0)),
        (in_insert | as_warning, strict | mode, (Ok(Null), 1)),
        (0, strict | mode, (Ok(Null), 1)),
    ] {
        let settings = Settings { flags, sql_mode, ..Settings::default() };
        assert_eq!(run(&divide, settings), outcome, "flags {flags}, mode {sql_mode}");
    }
}

#[test]
fn logic_is_three_valued() {
    let no = || int(0);
    let yes = || int(-3);
    let unknown = null;
    let none = || Ok(Null);

    for (a, b, and, or) in [
        (yes(), yes(), truth(true), truth(true)),
        (yes(), no(), truth(false), truth(true)),
        (no(), unknown(), truth(false), none()),
        (unknown(), no(), truth(false), none()),
        (yes(), unknown(), none(), truth(true)),
        (unknown(), yes(), none(), truth(true)),
        (unknown(), unknown(), none(), none()),
    ] {
        assert_eq!(value(call(Sig::LogicalAnd, [a.clone(), b.clone()])), and, "{a:?} AND {b:?}");
        assert_eq!(value(call(Sig::LogicalOr, [a.clone(), b.clone()])), or, "{a:?} OR {b:?}");
    }

    assert_eq!(value(call(Sig::UnaryNotInt, [null()])), Ok(Null));
    assert_eq!(value(call(Sig::UnaryNotReal, [real(-0.0)])), truth(true));
    assert_eq!(value(call(Sig::UnaryNotReal, [real(0.1)])), truth(false));
    assert_eq!(value(call(Sig::StringIsNull, [null()])), truth(true));
    assert_eq!(value(call(Sig::IntIsNull, [int(0)])), truth(false));
}

#[test]
fn short_circuited_operand_neither_fails_nor_warns() {
    let fails = || call(Sig::PlusInt, [int(MAX), int(1)]);
    let warns = || call(Sig::DivideReal, [int(1), int(0)]);

    for (expression, expected) in [
        (call(Sig::LogicalAnd, [int(0), fails()]), truth(false)),
        (call(Sig::LogicalOr, [int(1), fails()]), truth(true)),
        (call(Sig::IfInt, [int(1), int(5), fails()]), Ok(Datum::Int(5))),
        (call(Sig::IfInt, [null(), fails(), int(5)]), Ok(Datum::Int(5))),
        (call(Sig::IfNullInt, [int(5), fails()]), Ok(Datum::Int(5))),
        (call(Sig::IfNullReal, [real(0.5), warns()]), Ok(Datum::Real(0.5))),
        (call(Sig::InInt, [int(5), int(5), fails()]), truth(true)),
    ] {
        assert_eq!(run(&expression, select()), (expected, 0), "{expression:?}");
    }

    assert_eq!(value(call(Sig::LogicalAnd, [null(), fails()])), Err(1690));
    assert_eq!(value(call(Sig::IfNullInt, [null(), fails()])), Err(1690));

    // List members before the match are still evaluated.
    assert_eq!(value(call(Sig::InInt, [int(5), fails(), int(5)])), Err(1690));
    let nested = call(Sig::LogicalOr, [int(0), call(Sig::LogicalAnd, [int(0), fails()])]);
    assert_eq!(run(&nested, select()), (truth(false), 0));
}

#[test]
fn in_list_supports_null_and_computed_members() {
    let two = || call(Sig::PlusInt, [int(1), int(1)]);
    for (expression, expected) in [
        (call(Sig::InInt, [int(2), int(1), null(), int(2)]), truth(true)),
        (call(Sig::InInt, [int(3), int(1), null()]), Ok(Null)),
        (call(Sig::InInt, [null(), int(1)]), Ok(Null)),
        // The only constant is skipped because it is out of range for a signed probe. A NULL probe
        // must still yield NULL.
        (call(Sig::InInt, [null(), uint(u64::MAX)]), Ok(Null)),
        (call(Sig::InInt, [int(2), two(), int(9)]), truth(true)),
        (call(Sig::InInt, [int(9), two(), int(9)]), truth(true)),
        (call(Sig::InInt, [int(3), null(), two()]), Ok(Null)),
        (call(Sig::InInt, [uint(u64::MAX), int(-1), uint(u64::MAX)]), truth(true)),
        (call(Sig::InReal, [real(0.0), real(-0.0)]), truth(true)),
        (call(Sig::InReal, [int(2), text("2.0")]), truth(true)),
        (call(Sig::InString, [text("b"), text("a"), text("b")]), truth(true)),
    ] {
        assert_eq!(value(expression.clone()), expected, "{expression:?}");
    }
}

#[test]
fn operands_are_converted_implicitly() {
    assert_eq!(
        value(call(Sig::EqReal, [uint(u64::MAX), real(18446744073709551615.0)])),
        truth(true)
    );
    assert_eq!(value(call(Sig::LtReal, [int(-1), text("-0.5")])), truth(true));
    assert_eq!(value(call(Sig::Length, [uint(u64::MAX)])), Ok(Datum::Int(20)));
    assert_eq!(value(call(Sig::IfNullString, [null(), real(1e15)])), bytes("1e15"));
    let truncating = call(Sig::EqReal, [int(3), text("3 pieces")]);
    assert_eq!(run(&truncating, select()), (truth(true), 1));
    assert_eq!(run(&truncating, Settings { flags: 1, ..select() }), (truth(true), 0));
    assert_eq!(run(&truncating, Settings { flags: 0, ..select() }), (Err(1292), 0));
}

#[test]
fn declared_result_type_determines_signedness() {
    // `IF(0, 1, u64::MAX)` returns its unsigned branch. If the plan declares the result as signed
    // (flag 128), as TinySQL does, the value is read as -1. If the plan declares it as unsigned
    // (flag 32), the value stays positive.
    let mut choice = call(Sig::IfInt, [int(0), int(1), uint(u64::MAX)]);
    choice.field_type = Some(FieldType { tp: Some(8), flag: Some(128), ..FieldType::default() });
    assert_eq!(value(call(Sig::GtInt, [choice.clone(), int(0)])), truth(false));
    choice.field_type = Some(FieldType { tp: Some(8), flag: Some(32), ..FieldType::default() });
    assert_eq!(value(call(Sig::GtInt, [choice, int(0)])), truth(true));
}

#[test]
fn expression_depth_is_limited() {
    let encode = |depth: usize| {
        // Encode from the inside out, because the generated protobuf types cannot handle this much
        // nesting.
        let mut encoded = int(1).encode_to_vec();
        for _ in 0..depth {
            let not = call(Sig::UnaryNotInt, []);
            let mut outer = not.encode_to_vec();
            prost::encoding::bytes::encode(3, &encoded, &mut outer);
            encoded = outer;
        }
        encoded
    };
    let mut budget = Unlimited;
    let mut cx = Context::new(&mut budget, select());
    let schema = Schema { source: RowSource::Computed, columns: Vec::new() };
    assert!(Program::compile(&encode(1000), &schema, &mut cx).is_ok());
    assert!(matches!(Program::compile(&encode(1001), &schema, &mut cx), Err(Error::Invalid(_))));
}
