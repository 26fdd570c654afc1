//! Arithmetic operators. Overflow is usually an error, and division by zero yields NULL.
//!
//! The sum, difference and product of integers and floats use the loops in [`arithmetic`].

use mysql_types::{Decimal, FieldFlags, Outcome, Rounding};
use proto::tipb::ScalarFuncSig as Sig;

use super::exact;
use crate::context::{Context, Dialect, TRUNCATE_AS_WARNING, out_of_range};
use crate::expr::Vector;
use crate::expr::arithmetic::{self, Operation};
use crate::expr::kernel::{CallSite, Input, Kernel, apply, borrow, describe, kernel};
use crate::value::{FieldType, Kind, Type};
use crate::{Error, Result};

/// Builds a kernel from one of the loops in [`arithmetic`].
macro_rules! vectorised {
    ($kind:ident, $function:ident, $operation:ident) => {
        Kernel::vectorised(&[Input::Of(Kind::$kind); 2], Type::$kind, |operands, _, site, cx| {
            let [Vector::$kind(a), Vector::$kind(b)] = &operands[..] else {
                unreachable!("compiler must convert both operands")
            };
            arithmetic::$function(Operation::$operation, a, b, site, cx).map(Vector::$kind)
        })
        .fallible()
    };
}

/// Builds a kernel of two decimals that first tries to compute the whole batch in machine words.
macro_rules! decimals {
    ($words:path, $general:expr) => {
        describe($general, |operands, rows, site, cx| {
            if let [Vector::Decimal(a), Vector::Decimal(b)] = &operands[..]
                && let Ok(results) = arithmetic::checked(a, b, $words)
            {
                return Ok(Vector::Decimal(results));
            }
            apply($general, &borrow(&operands, site), rows, site, cx)
        })
    };
}

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::PlusInt => vectorised!(Int, ints, Plus).typed(unsigned_if_any),
        Sig::MinusInt => vectorised!(Int, ints, Minus).typed(unsigned_if_any),
        Sig::MultiplyInt | Sig::MultiplyIntUnsigned => {
            vectorised!(Int, ints, Multiply).typed(unsigned_if_any)
        }
        Sig::IntDivideInt => kernel!(int_divide).typed(unsigned_if_any),
        Sig::ModIntSignedSigned | Sig::ModIntSignedUnsigned => kernel!(int_modulo),
        Sig::ModIntUnsignedSigned | Sig::ModIntUnsignedUnsigned => {
            kernel!(int_modulo).typed(|_| FieldType::of(Type::Uint))
        }
        Sig::UnaryMinusInt => kernel!(int_negate),

        Sig::PlusReal => vectorised!(Real, reals, Plus),
        Sig::MinusReal => vectorised!(Real, reals, Minus),
        Sig::MultiplyReal => vectorised!(Real, reals, Multiply),
        Sig::DivideReal => kernel!(real_divide),
        Sig::ModReal => kernel!(real_modulo),
        Sig::UnaryMinusReal => kernel!(|x: f64| -x),

        Sig::PlusDecimal => {
            decimals!(Decimal::add_words, |a: Decimal, b: Decimal| exact_sum(a + b, a, "+", b))
        }
        Sig::MinusDecimal => {
            decimals!(Decimal::sub_words, |a: Decimal, b: Decimal| exact_sum(a - b, a, "-", b))
        }
        Sig::MultiplyDecimal => decimals!(Decimal::mul_words, decimal_multiply),
        Sig::DivideDecimal => kernel!(decimal_divide),
        Sig::IntDivideDecimal => kernel!(decimal_int_divide).typed(unsigned_if_any),
        Sig::ModDecimal => kernel!(decimal_modulo),
        Sig::UnaryMinusDecimal => kernel!(|x: Decimal| -x),
        _ => return None,
    })
}

fn unsigned_if_any(operands: &[FieldType]) -> FieldType {
    let is_unsigned = operands.iter().any(|operand| match operand.ty {
        Type::Decimal => operand.flags.contains(FieldFlags::UNSIGNED),
        ty => ty == Type::Uint,
    });
    FieldType::of(Kind::Int.with_signedness(is_unsigned))
}

fn int_divide(cx: &mut Context<'_>, site: &CallSite, a: i128, b: i128) -> Result<Option<i64>> {
    let Some(quotient) = a.checked_div(b) else { return by_zero(cx) };
    let is_unsigned = site.types().contains(&Type::Uint);
    let overflow = || out_of_range(arithmetic::int_name(is_unsigned), &format!("({a}, {b})"));
    arithmetic::narrow(quotient, is_unsigned).map(Some).ok_or_else(overflow)
}

/// The remainder has the sign of the dividend, so it always fits the dividend's type.
fn int_modulo(cx: &mut Context<'_>, a: i128, b: i128) -> Result<Option<i64>> {
    if b == 0 { by_zero(cx) } else { Ok(Some((a % b) as i64)) }
}

/// The result is always signed.
fn int_negate(cx: &mut Context<'_>, x: i128) -> Result<i64> {
    i64::try_from(-x).map_err(|_| match cx.dialect() {
        Dialect::TinySql => out_of_range("BIGINT", &format!("-({x})")),
        Dialect::Tidb => out_of_range("BIGINT", &format!("-{x}")),
    })
}

fn real_divide(cx: &mut Context<'_>, a: f64, b: f64) -> Result<Option<f64>> {
    if b == 0.0 {
        return by_zero(cx);
    }
    match a / b {
        quotient if arithmetic::is_valid_product(quotient, cx.dialect()) => Ok(Some(quotient)),
        _ => quotient_overflow(cx, arithmetic::real_overflow(a, '/', b, cx.dialect())),
    }
}

fn real_modulo(cx: &mut Context<'_>, a: f64, b: f64) -> Result<Option<f64>> {
    if b == 0.0 { by_zero(cx) } else { Ok(Some(a % b)) }
}

/// Checks the result of `a + b` or `a - b`, which must not lose digits.
#[inline]
fn exact_sum(sum: Outcome<Decimal>, a: Decimal, operator: &str, b: Decimal) -> Result<Decimal> {
    match sum {
        Outcome::Overflow(_) => Err(overflow("DECIMAL", a, operator, b)),
        sum => exact(sum),
    }
}

/// Unlike a sum, a product may silently lose fractional digits.
fn decimal_multiply(a: Decimal, b: Decimal) -> Result<Decimal> {
    (a * b).in_range().ok_or_else(|| overflow("DECIMAL", a, "*", b))
}

fn decimal_divide(
    cx: &mut Context<'_>,
    site: &CallSite,
    a: Decimal,
    b: Decimal,
) -> Result<Option<Decimal>> {
    let scale = site.result.decimal;
    match a.divide(b, cx.div_precision_increment()) {
        None => by_zero(cx),
        Some(Outcome::Exact(quotient)) if i32::from(quotient.scale()) < scale => {
            exact(quotient.round(scale, Rounding::HalfUp)).map(Some)
        }
        Some(Outcome::Exact(quotient)) => Ok(Some(quotient)),
        Some(Outcome::Truncated(quotient)) => truncated(cx, quotient).map(Some),
        Some(Outcome::Overflow(_)) => quotient_overflow(cx, overflow("DECIMAL", a, "/", b)),
    }
}

fn decimal_int_divide(
    cx: &mut Context<'_>,
    site: &CallSite,
    a: Decimal,
    b: Decimal,
) -> Result<Option<i64>> {
    let quotient = match a.divide(b, cx.div_precision_increment()) {
        None => return by_zero(cx),
        Some(Outcome::Exact(quotient)) => quotient,
        Some(altered) => truncated(cx, altered.value())?,
    };
    let is_unsigned = site.result.ty.is_unsigned();
    // A quotient between -1 and 0 is a valid unsigned zero.
    let signed = quotient.to_i64().in_range().map(i128::from);
    let whole = signed.or_else(|| quotient.to_u64().in_range().map(i128::from));
    let result = whole.and_then(|whole| arithmetic::narrow(whole, is_unsigned));
    result.map(Some).ok_or_else(|| overflow(arithmetic::int_name(is_unsigned), a, "DIV", b))
}

fn decimal_modulo(cx: &mut Context<'_>, a: Decimal, b: Decimal) -> Result<Option<Decimal>> {
    a.modulo(b).map_or_else(|| by_zero(cx), |remainder| exact(remainder).map(Some))
}

fn by_zero<T>(cx: &mut Context<'_>) -> Result<Option<T>> {
    cx.divided_by_zero().map(|()| None)
}

/// As in TiKV, the overflow of `/` fails only a strict write of TiDB. The result is otherwise NULL.
fn quotient_overflow<T>(cx: &mut Context<'_>, error: Error) -> Result<Option<T>> {
    if cx.dialect() == Dialect::Tidb && cx.has_flag(TRUNCATE_AS_WARNING) {
        return cx.downgrade(error).map(|()| None);
    }
    Err(error)
}

/// Reports that a quotient lost digits, and returns the quotient if the statement tolerates that.
fn truncated(cx: &mut Context<'_>, quotient: Decimal) -> Result<Decimal> {
    cx.truncated("DECIMAL", quotient.to_result_scale().to_string().as_bytes())?;
    Ok(quotient)
}

#[cold]
fn overflow(ty: &str, a: Decimal, operator: &str, b: Decimal) -> Error {
    out_of_range(ty, &format!("({} {operator} {})", a.to_result_scale(), b.to_result_scale()))
}
