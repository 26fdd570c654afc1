//! Casts to integers. A result is the 64 bits of a signed or an unsigned number.

use mysql_types::{Decimal, Duration, Fsp, Json, JsonValue, Outcome, Rounding, Time, TimeKind};
use proto::tipb::ScalarFuncSig as Sig;

use super::{
    clamps_negatives, decimal_overflow, is_unsigned, overflow, overflowed, quoted, temporal,
};
use crate::Result;
use crate::context::{Context, IN_INSERT, out_of_range};
use crate::expr::convert::{float_prefix, trim_space, truncated_json};
use crate::expr::kernel::{CallSite, Kernel, kernel};
use crate::value::SqlType;

const SIGNED_OVERFLOW: i32 = 8030;
const NEGATIVE_AS_UNSIGNED: i32 = 8031;

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::CastIntAsInt => kernel!(from_int),
        Sig::CastRealAsInt => kernel!(from_real),
        Sig::CastDecimalAsInt => kernel!(from_decimal),
        Sig::CastStringAsInt => kernel!(from_string),
        Sig::CastTimeAsInt => kernel!(from_time),
        Sig::CastDurationAsInt => kernel!(from_duration),
        Sig::CastJsonAsInt => kernel!(from_json),
        _ => return None,
    })
}

fn from_int(site: &CallSite, value: i64) -> i64 {
    if clamps_negatives(site) { value.max(0) } else { value }
}

fn from_real(cx: &mut Context<'_>, site: &CallSite, value: f64) -> Result<i64> {
    if value < 0.0 && clamps_negatives(site) { Ok(0) } else { round(cx, site, value) }
}

/// Rounds to the nearest even integer, and saturates.
fn round(cx: &mut Context<'_>, site: &CallSite, value: f64) -> Result<i64> {
    let rounded = value.round_ties_even();
    // TiDB compares with the bounds as floats, so 2^63 is in the signed range.
    let (result, is_in_range) = match rounded as i128 {
        whole if !is_unsigned(site) => (rounded as i64, whole.unsigned_abs() <= 1 << 63),
        ..0 => (negative_as_unsigned(cx, rounded as i64), false),
        whole => (rounded as u64 as i64, whole <= u64::MAX.into()),
    };
    if !is_in_range {
        cx.tolerate(overflow(quoted(rounded), "bigint"))?;
    }
    Ok(result)
}

/// An INSERT clamps a negative number. Other statements keep its bits.
fn negative_as_unsigned(cx: &Context<'_>, value: i64) -> i64 {
    if cx.has_flag(IN_INSERT) { 0 } else { value }
}

fn from_decimal(cx: &mut Context<'_>, site: &CallSite, value: Decimal) -> Result<i64> {
    let rounded = value.round(0, Rounding::HalfUp).value();
    if rounded.is_negative() && clamps_negatives(site) {
        return Ok(0);
    }
    let result =
        if is_unsigned(site) { rounded.to_u64().map(|bits| bits as i64) } else { rounded.to_i64() };
    if let Outcome::Overflow(_) = result {
        let text = value.to_result_scale().to_string();
        overflowed(cx, decimal_overflow(), "DECIMAL", text.as_bytes())?;
    }
    Ok(result.value())
}

/// Reads the leading digits. The sign of the text, and not the result type, selects their range.
fn from_string(cx: &mut Context<'_>, site: &CallSite, text: &[u8]) -> Result<i64> {
    let text = trim_space(text);
    let is_negative = matches!(text, [b'-', _, ..]);
    if is_negative && clamps_negatives(site) {
        return Ok(0);
    }

    // Only the leading digits count. An overflow error takes precedence over a truncation error.
    let unsigned = text.strip_prefix(b"-").or(text.strip_prefix(b"+")).unwrap_or(text);
    let digits = &unsigned[..unsigned.iter().take_while(|byte| byte.is_ascii_digit()).count()];
    let mut checked = Ok(());
    if digits.is_empty() || digits.len() < unsigned.len() {
        checked = cx.truncated("INTEGER", text);
    }

    let append = |sum: u64, digit: &u8| sum.checked_mul(10)?.checked_add((digit - b'0').into());
    let magnitude = digits.iter().try_fold(0, append);
    let Some(magnitude) = magnitude.filter(|&magnitude| !is_negative || magnitude <= 1 << 63)
    else {
        let (name, sign, bound) =
            if is_negative { ("BIGINT", "-", i64::MIN) } else { ("BIGINT UNSIGNED", "", -1) };
        let digits = String::from_utf8_lossy(&digits[..digits.len().min(1024)]);
        overflowed(cx, out_of_range(name, &format!("{sign}{digits}")), "INTEGER", text)?;
        return Ok(bound);
    };
    checked?;

    if is_negative && is_unsigned(site) {
        let message = "Cast to unsigned converted negative integer to it's positive complement";
        cx.warn(NEGATIVE_AS_UNSIGNED, message);
    } else if !is_negative && !is_unsigned(site) && magnitude > i64::MAX as u64 {
        let message =
            "Cast to signed converted positive out-of-range integer to its negative complement";
        cx.warn(SIGNED_OVERFLOW, message);
    }
    Ok(if is_negative { magnitude.wrapping_neg() } else { magnitude } as i64)
}

fn from_time(cx: &mut Context<'_>, value: Time) -> Result<i64> {
    Ok(temporal::round(cx, value, Fsp::MIN).to_i64())
}

fn from_duration(cx: &mut Context<'_>, site: &CallSite, value: Duration) -> Result<i64> {
    if site.result.sql_type == SqlType::Year {
        let time = temporal::on_today(cx, value, TimeKind::DateTime).map_err(temporal::time_error);
        return Ok(time?.parts().year.into());
    }
    let fsp = if site.operands[0].decimal == 0 { Fsp::MIN } else { Fsp::MAX };
    Ok(value.with_fsp(fsp).round(Fsp::MIN).to_i64())
}

fn from_json(cx: &mut Context<'_>, site: &CallSite, json: Json<'_>) -> Result<i64> {
    Ok(match json.value() {
        JsonValue::Bool(value) => value.into(),
        JsonValue::Int(value) if value < 0 && is_unsigned(site) && cx.has_flag(IN_INSERT) => {
            cx.tolerate(overflow(value, "bigint"))?;
            0
        }
        JsonValue::Int(value) => value,
        JsonValue::Uint(value) if !is_unsigned(site) && value > (i64::MAX as u64) => {
            cx.tolerate(overflow(value, "bigint"))?;
            i64::MAX
        }
        JsonValue::Uint(value) => value as i64,
        JsonValue::Double(value) => round(cx, site, value)?,
        JsonValue::String(text) => from_json_string(cx, text)?,
        _ => truncated_json(cx, "INTEGER", json).map(|()| 0)?,
    })
}

/// Unlike a SQL string, a JSON string is read with its fraction and its exponent.
fn from_json_string(cx: &mut Context<'_>, text: &[u8]) -> Result<i64> {
    let number = float_prefix(cx, text)?;
    let value = Decimal::parse(number.as_bytes()).map_or(Decimal::ZERO, Outcome::value);
    let value = value.round(0, Rounding::HalfUp).value();
    let (name, result) = match text {
        [b'-', _, ..] => ("BIGINT", value.to_i64()),
        _ => ("BIGINT UNSIGNED", value.to_u64().map(|bits| bits as i64)),
    };

    if let Outcome::Overflow(_) = result {
        // TiDB expands an exponent to at most 21 characters.
        let digits = value.to_string();
        let error = if digits.len() > 21 && number.contains(['e', 'E']) {
            out_of_range("BIGINT", &String::from_utf8_lossy(trim_space(text)))
        } else {
            out_of_range(name, &digits)
        };
        cx.tolerate(error)?;
    }
    Ok(result.value())
}
