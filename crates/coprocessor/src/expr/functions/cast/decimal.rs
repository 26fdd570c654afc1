//! Casts to decimals.

use mysql_types::{Decimal, Duration, Json, JsonValue, Outcome, Time};
use proto::tipb::ScalarFuncSig as Sig;

use super::{
    DATA_TRUNCATED, as_declared, clamps_negatives, decimal_overflow, is_row_wise, is_unsigned,
    overflowed, quoted, with_result_sign,
};
use crate::Result;
use crate::context::{Context, TRUNCATED, out_of_range, sql_error, truncation};
use crate::expr::convert::{trim_space, truncated_json};
use crate::expr::kernel::{CallSite, Kernel, kernel};
use crate::value::FieldType;

const SCALE_EXCEEDS_PRECISION: i32 = 1427;

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::CastIntAsDecimal => kernel!(from_int),
        Sig::CastRealAsDecimal => kernel!(from_real),
        Sig::CastDecimalAsDecimal => kernel!(from_decimal),
        Sig::CastStringAsDecimal => kernel!(from_string),
        Sig::CastTimeAsDecimal => kernel!(from_time),
        Sig::CastDurationAsDecimal => kernel!(from_duration),
        Sig::CastJsonAsDecimal => kernel!(from_json),
        _ => return None,
    })
}

fn from_int(cx: &mut Context<'_>, site: &CallSite, value: i128) -> Result<Decimal> {
    fit(cx, site, with_result_sign(site, value).into())
}

fn from_real(cx: &mut Context<'_>, site: &CallSite, value: f64) -> Result<Decimal> {
    if value.is_infinite() {
        return Err(sql_error(TRUNCATED, truncation("DECIMAL", b"Inf")));
    }
    // TiDB clamps this cast even if the result is signed.
    let result = exact_digits(if value < 0.0 && site.is_in_union { 0.0 } else { value });
    if let Outcome::Overflow(_) = result {
        // TiDB quotes the operand's expression, whose column names a plan does not have.
        overflowed(cx, decimal_overflow(), "DECIMAL", quoted(value).as_bytes())?;
    }
    fit(cx, site, result.value())
}

fn exact_digits(value: f64) -> Outcome<Decimal> {
    Decimal::from_f64(value).unwrap_or(Outcome::Overflow(Decimal::ZERO))
}

fn from_decimal(cx: &mut Context<'_>, site: &CallSite, value: Decimal) -> Result<Decimal> {
    fit(cx, site, if value.is_negative() && clamps_negatives(site) { Decimal::ZERO } else { value })
}

fn from_string(cx: &mut Context<'_>, site: &CallSite, text: &[u8]) -> Result<Decimal> {
    let text = trim_space(text);
    if text.starts_with(b"-") && clamps_negatives(site) {
        return Ok(Decimal::ZERO);
    }
    let value = match Decimal::parse(text) {
        Ok(Outcome::Truncated(value)) if is_row_wise(site) => {
            cx.truncated("DECIMAL", text).map(|()| value)?
        }
        Ok(outcome) => accept(cx, outcome)?,
        Err(_) => {
            not_a_number(cx, text).or_else(|error| cx.downgrade(error))?;
            Decimal::ZERO
        }
    };
    fit(cx, site, value)
}

fn from_time(cx: &mut Context<'_>, site: &CallSite, value: Time) -> Result<Decimal> {
    fit(cx, site, value.to_decimal())
}

fn from_duration(cx: &mut Context<'_>, site: &CallSite, value: Duration) -> Result<Decimal> {
    fit(cx, site, as_declared(site, value).to_decimal())
}

fn from_json(cx: &mut Context<'_>, site: &CallSite, json: Json<'_>) -> Result<Decimal> {
    let value = match json.value() {
        JsonValue::Bool(value) => u64::from(value).into(),
        JsonValue::Int(value) => value.into(),
        JsonValue::Uint(value) => value.into(),
        JsonValue::Double(value) => accept(cx, exact_digits(value))?,
        JsonValue::String(text) => match Decimal::parse(text) {
            Ok(outcome) => accept(cx, outcome)?,
            Err(_) => not_a_number(cx, text).map(|()| Decimal::ZERO)?,
        },
        _ => truncated_json(cx, "DECIMAL", json).map(|()| Decimal::ZERO)?,
    };
    fit(cx, site, value)
}

fn not_a_number(cx: &mut Context<'_>, text: &[u8]) -> Result<()> {
    // TiDB quotes the text after the sign.
    let start = text.iter().position(|byte| !matches!(byte, b' ' | b'\t')).unwrap_or(0);
    let has_sign = matches!(text.get(start), Some(b'+' | b'-'));
    cx.truncated("DECIMAL", &text[start + usize::from(has_sign)..])
}

fn accept(cx: &mut Context<'_>, outcome: Outcome<Decimal>) -> Result<Decimal> {
    match outcome {
        Outcome::Exact(_) => {}
        Outcome::Truncated(_) => {
            cx.tolerate(sql_error(DATA_TRUNCATED, "Data truncated for column '%s' at row %d"))?;
        }
        Outcome::Overflow(_) => cx.tolerate(decimal_overflow())?,
    }
    Ok(outcome.value())
}

/// Rounds and clamps a value to the result type. Rounding is never an error.
fn fit(cx: &mut Context<'_>, site: &CallSite, value: Decimal) -> Result<Decimal> {
    let FieldType { flen, decimal, .. } = site.result;
    let result = if flen < 0 || decimal < 0 {
        Outcome::Exact(value)
    } else if flen < decimal {
        let message = "For float(M,D), double(M,D) or decimal(M,D), M must be >= D (column '').";
        return Err(sql_error(SCALE_EXCEEDS_PRECISION, message));
    } else {
        value.cast(flen.min(255) as u8, decimal.min(255) as u8)
    };

    match result {
        Outcome::Exact(_) => {}
        Outcome::Truncated(_) => {
            let shown = value.to_result_scale();
            cx.warn(TRUNCATED, format_args!("Truncated incorrect DECIMAL value: '{shown}'"));
        }
        Outcome::Overflow(_) => {
            cx.tolerate(out_of_range("DECIMAL", &format!("({flen}, {decimal})")))?;
        }
    }

    let result = result.value();
    Ok(if result.is_negative() && is_unsigned(site) { Decimal::ZERO } else { result })
}
