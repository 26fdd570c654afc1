//! Comparisons, logical and bit operators, and control flow.

use std::borrow::Cow;

use mysql_types::{Decimal, Duration, Fsp, Json, Time, TimeKind};
use proto::tipb::ScalarFuncSig as Sig;

use crate::expr::compare::{self, Comparison};
use crate::expr::kernel::{CallSite, Form, Input, Kernel, Run, Shape, When, kernel};
use crate::expr::{Items, Vector};
use crate::value::{FieldType, Kind, Type};

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    use Comparison::{Eq, Ge, Gt, Le, Lt, Ne, NullEq};

    Some(match sig {
        Sig::LtInt => comparison(Lt, Kind::Int),
        Sig::LtReal => comparison(Lt, Kind::Real),
        Sig::LtString => comparison(Lt, Kind::Bytes),
        Sig::LtDecimal => comparison(Lt, Kind::Decimal),
        Sig::LtTime => comparison(Lt, Kind::Time),
        Sig::LtDuration => comparison(Lt, Kind::Duration),
        Sig::LtJson => comparison(Lt, Kind::Json),
        Sig::LtVectorFloat32 => comparison(Lt, Kind::Vector),

        Sig::LeInt => comparison(Le, Kind::Int),
        Sig::LeReal => comparison(Le, Kind::Real),
        Sig::LeString => comparison(Le, Kind::Bytes),
        Sig::LeDecimal => comparison(Le, Kind::Decimal),
        Sig::LeTime => comparison(Le, Kind::Time),
        Sig::LeDuration => comparison(Le, Kind::Duration),
        Sig::LeJson => comparison(Le, Kind::Json),
        Sig::LeVectorFloat32 => comparison(Le, Kind::Vector),

        Sig::GtInt => comparison(Gt, Kind::Int),
        Sig::GtReal => comparison(Gt, Kind::Real),
        Sig::GtString => comparison(Gt, Kind::Bytes),
        Sig::GtDecimal => comparison(Gt, Kind::Decimal),
        Sig::GtTime => comparison(Gt, Kind::Time),
        Sig::GtDuration => comparison(Gt, Kind::Duration),
        Sig::GtJson => comparison(Gt, Kind::Json),
        Sig::GtVectorFloat32 => comparison(Gt, Kind::Vector),

        Sig::GeInt => comparison(Ge, Kind::Int),
        Sig::GeReal => comparison(Ge, Kind::Real),
        Sig::GeString => comparison(Ge, Kind::Bytes),
        Sig::GeDecimal => comparison(Ge, Kind::Decimal),
        Sig::GeTime => comparison(Ge, Kind::Time),
        Sig::GeDuration => comparison(Ge, Kind::Duration),
        Sig::GeJson => comparison(Ge, Kind::Json),
        Sig::GeVectorFloat32 => comparison(Ge, Kind::Vector),

        Sig::EqInt => comparison(Eq, Kind::Int),
        Sig::EqReal => comparison(Eq, Kind::Real),
        Sig::EqString => comparison(Eq, Kind::Bytes),
        Sig::EqDecimal => comparison(Eq, Kind::Decimal),
        Sig::EqTime => comparison(Eq, Kind::Time),
        Sig::EqDuration => comparison(Eq, Kind::Duration),
        Sig::EqJson => comparison(Eq, Kind::Json),
        Sig::EqVectorFloat32 => comparison(Eq, Kind::Vector),

        Sig::NeInt => comparison(Ne, Kind::Int),
        Sig::NeReal => comparison(Ne, Kind::Real),
        Sig::NeString => comparison(Ne, Kind::Bytes),
        Sig::NeDecimal => comparison(Ne, Kind::Decimal),
        Sig::NeTime => comparison(Ne, Kind::Time),
        Sig::NeDuration => comparison(Ne, Kind::Duration),
        Sig::NeJson => comparison(Ne, Kind::Json),
        Sig::NeVectorFloat32 => comparison(Ne, Kind::Vector),

        Sig::NullEqInt => comparison(NullEq, Kind::Int),
        Sig::NullEqReal => comparison(NullEq, Kind::Real),
        Sig::NullEqString => comparison(NullEq, Kind::Bytes),
        Sig::NullEqDecimal => comparison(NullEq, Kind::Decimal),
        Sig::NullEqTime => comparison(NullEq, Kind::Time),
        Sig::NullEqDuration => comparison(NullEq, Kind::Duration),
        Sig::NullEqJson => comparison(NullEq, Kind::Json),
        Sig::NullEqVectorFloat32 => comparison(NullEq, Kind::Vector),

        Sig::InInt => is_in(Kind::Int),
        Sig::InReal => is_in(Kind::Real),
        Sig::InString => is_in(Kind::Bytes),
        Sig::InDecimal => is_in(Kind::Decimal),
        Sig::InTime => is_in(Kind::Time),
        Sig::InDuration => is_in(Kind::Duration),
        Sig::InJson => is_in(Kind::Json),

        Sig::IntIsNull => is_null(Kind::Int),
        Sig::RealIsNull => is_null(Kind::Real),
        Sig::StringIsNull => is_null(Kind::Bytes),
        Sig::DecimalIsNull => is_null(Kind::Decimal),
        Sig::TimeIsNull => is_null(Kind::Time),
        Sig::DurationIsNull => is_null(Kind::Duration),
        Sig::JsonIsNull => is_null(Kind::Json),
        Sig::VectorFloat32IsNull => is_null(Kind::Vector),

        Sig::IfInt => if_else(Kind::Int),
        Sig::IfReal => if_else(Kind::Real),
        Sig::IfString => if_else(Kind::Bytes),
        Sig::IfDecimal => if_else(Kind::Decimal),
        Sig::IfTime => if_else(Kind::Time),
        Sig::IfDuration => if_else(Kind::Duration),
        Sig::IfJson => if_else(Kind::Json),
        Sig::IfVectorFloat32 => if_else(Kind::Vector),

        Sig::IfNullInt => if_null(Kind::Int),
        Sig::IfNullReal => if_null(Kind::Real),
        Sig::IfNullString => if_null(Kind::Bytes),
        Sig::IfNullDecimal => if_null(Kind::Decimal),
        Sig::IfNullTime => if_null(Kind::Time),
        Sig::IfNullDuration => if_null(Kind::Duration),
        Sig::IfNullJson => if_null(Kind::Json),
        Sig::IfNullVectorFloat32 => if_null(Kind::Vector),

        Sig::CoalesceInt => coalesce(Kind::Int),
        Sig::CoalesceReal => coalesce(Kind::Real),
        Sig::CoalesceString => coalesce(Kind::Bytes),
        Sig::CoalesceDecimal => coalesce(Kind::Decimal),
        Sig::CoalesceTime => coalesce(Kind::Time).then(kernel!(as_result_time)),
        Sig::CoalesceDuration => coalesce(Kind::Duration).then(kernel!(as_result_duration)),
        Sig::CoalesceJson => coalesce(Kind::Json),
        Sig::CoalesceVectorFloat32 => coalesce(Kind::Vector),

        Sig::CaseWhenInt => case(Kind::Int),
        Sig::CaseWhenReal => case(Kind::Real),
        Sig::CaseWhenString => case(Kind::Bytes),
        Sig::CaseWhenDecimal => case(Kind::Decimal),
        Sig::CaseWhenTime => case(Kind::Time),
        Sig::CaseWhenDuration => case(Kind::Duration),
        Sig::CaseWhenJson => case(Kind::Json),
        Sig::CaseWhenVectorFloat32 => case(Kind::Vector),

        Sig::LogicalAnd => logic(When::NotFalse, |operands, _, _, _| {
            let [a, b] = ints(operands);
            Ok(Vector::Int(compare::and(&a, &b)))
        }),
        Sig::LogicalOr => logic(When::NotTrue, |operands, _, _, _| {
            let [a, b] = ints(operands);
            Ok(Vector::Int(compare::or(&a, &b)))
        }),
        Sig::LogicalXor => kernel!(|a: bool, b: bool| a != b),
        Sig::UnaryNotInt => Kernel::vectorised(&[Input::Of(Kind::Int)], Type::Int, |a, _, _, _| {
            let [Items { values, nulls }] = ints(a);
            let values = Cow::Owned(values.iter().map(|value| i64::from(*value == 0)).collect());
            Ok(Vector::Int(Items { values, nulls }))
        }),
        Sig::UnaryNotReal => kernel!(|a: f64| a == 0.0),
        Sig::UnaryNotDecimal => kernel!(|a: Decimal| a.is_zero()),
        Sig::UnaryNotJson => kernel!(is_json_zero),

        Sig::BitAndSig => kernel!(|a: u64, b: u64| a & b),
        Sig::BitOrSig => kernel!(|a: u64, b: u64| a | b),
        Sig::BitXorSig => kernel!(|a: u64, b: u64| a ^ b),
        Sig::BitNegSig => kernel!(|a: u64| !a),
        Sig::LeftShift => kernel!(|a: u64, bits: u64| if bits < 64 { a << bits } else { 0 }),
        Sig::RightShift => kernel!(|a: u64, bits: u64| if bits < 64 { a >> bits } else { 0 }),

        Sig::IntIsTrue => kernel!(|a: Option<i64>| a.is_some_and(|a| a != 0)),
        Sig::RealIsTrue => kernel!(|a: Option<f64>| a.is_some_and(|a| a != 0.0)),
        Sig::DecimalIsTrue => kernel!(|a: Option<Decimal>| a.is_some_and(|a| !a.is_zero())),
        Sig::IntIsFalse => kernel!(|a: Option<i64>| a == Some(0)),
        Sig::RealIsFalse => kernel!(|a: Option<f64>| a == Some(0.0)),
        Sig::DecimalIsFalse => kernel!(|a: Option<Decimal>| a.is_some_and(|a| a.is_zero())),
        Sig::IntIsTrueWithNull => kernel!(|a: i64| a != 0),
        Sig::RealIsTrueWithNull => kernel!(|a: f64| a != 0.0),
        Sig::DecimalIsTrueWithNull => kernel!(|a: Decimal| !a.is_zero()),
        Sig::IntIsFalseWithNull => kernel!(|a: i64| a == 0),
        Sig::RealIsFalseWithNull => kernel!(|a: f64| a == 0.0),
        Sig::DecimalIsFalseWithNull => kernel!(|a: Decimal| a.is_zero()),
        _ => return None,
    })
}

fn comparison(comparison: Comparison, kind: Kind) -> Kernel {
    macro_rules! run {
        ($($name:ident)*) => {
            match comparison {
                $(Comparison::$name => |operands, _, site, _| {
                    let (a, b) = (&operands[0], &operands[1]);
                    let types = site.types();
                    let result = compare::vectors(Comparison::$name, a, b, types, site.collation);
                    Ok(Vector::Int(result))
                },)*
            }
        };
    }
    let run: Run = run!(Lt Le Gt Ge Eq Ne NullEq);
    let kernel = Kernel::vectorised(&[Input::Of(kind); 2], Type::Int, run);
    Kernel { is_collated: kind == Kind::Bytes, ..kernel }
}

fn is_in(kind: Kind) -> Kernel {
    let shape = Shape::of(&[Input::Of(kind); 2], &[Input::Of(kind)]);
    Kernel { is_collated: kind == Kind::Bytes, ..Kernel::new(Form::In, shape, Type::Int) }
}

fn is_null(kind: Kind) -> Kernel {
    Kernel::vectorised(&[Input::Of(kind)], Type::Int, |operands, _, _, _| {
        Ok(Vector::Int(compare::is_null(&operands[0])))
    })
}

fn if_else(kind: Kind) -> Kernel {
    let shape = Shape::of(&[Input::Truth, Input::Of(kind), Input::Of(kind)], &[]);
    Kernel { shape, ..case(kind) }
}

fn if_null(kind: Kind) -> Kernel {
    Kernel { shape: Shape::of(&[Input::Of(kind); 2], &[]), ..coalesce(kind) }
}

fn coalesce(kind: Kind) -> Kernel {
    let shape = Shape::of(&[Input::Of(kind)], &[Input::Of(kind)]);
    Kernel::new(Form::Coalesce(None), shape, kind.with_signedness(false))
        .typed(|types| like(&types[0]))
}

impl Kernel {
    /// Makes `COALESCE` pass its result through `finish`, a function of one operand.
    fn then(self, finish: Kernel) -> Kernel {
        let Form::Strict(run) = finish.form else { unreachable!("row functions are strict") };
        Kernel { form: Form::Coalesce(Some(run)), ..self }
    }
}

/// Adapts a time to the result type of `COALESCE`, whose operands TiDB does not cast.
fn as_result_time(site: &CallSite, mut time: Time) -> Time {
    // A response holds a TIMESTAMP in UTC, but TiDB reads a DATETIME result as a local time.
    if time.kind() == TimeKind::Timestamp && site.result.sql_type.time_kind() != Some(time.kind()) {
        time = time.with_kind(TimeKind::DateTime);
    }
    if site.result.decimal < 0 { time } else { time.with_fsp(Fsp::new(site.result.decimal)) }
}

fn as_result_duration(site: &CallSite, duration: Duration) -> Duration {
    match site.result.decimal {
        ..0 => duration,
        digits => Duration::from_nanos(duration.to_nanos(), Fsp::new(digits)),
    }
}

/// The compiler takes every second operand as a condition, so the shape names only the values.
fn case(kind: Kind) -> Kernel {
    let shape = Shape::of(&[Input::Truth, Input::Of(kind)], &[Input::Of(kind)]);
    Kernel::new(Form::Case, shape, kind.with_signedness(false)).typed(|types| like(&types[1]))
}

/// Returns the type of a result that is chosen among operands like `operand`.
fn like(operand: &FieldType) -> FieldType {
    let ty = operand.ty.kind().with_signedness(operand.ty == Type::Uint);
    FieldType { collation_id: operand.collation_id, ..FieldType::of(ty) }
}

fn logic(needs_second: When, run: Run) -> Kernel {
    Kernel::new(Form::Guarded(run, needs_second), Shape::of(&[Input::Truth; 2], &[]), Type::Int)
}

fn ints<const N: usize>(operands: Vec<Vector<'_>>) -> [Items<'_, i64>; N] {
    let operands: [_; N] = operands.try_into().expect("compiler must check the operand count");
    operands.map(Vector::into_ints)
}

fn is_json_zero(json: Json<'_>) -> bool {
    const ZERO: [u8; 9] = [9, 0, 0, 0, 0, 0, 0, 0, 0];
    json.sql_cmp(&Json::decode(&mut &ZERO[..]).expect("JSON integer 0 must decode")).is_eq()
}
