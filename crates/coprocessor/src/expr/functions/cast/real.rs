//! Casts to floats. Only a cast from a string applies the length and the range of the result type.

use mysql_types::{Decimal, Duration, Time};
use proto::tipb::ScalarFuncSig as Sig;

use super::{as_declared, clamps_negatives, is_unsigned, overflow, quoted, with_result_sign};
use crate::Result;
use crate::context::{Context, out_of_range};
use crate::expr::convert::{cast_to_real, json_to_real};
use crate::expr::kernel::{CallSite, Kernel, kernel};
use crate::value::{FieldType, SqlType};

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::CastIntAsReal => kernel!(from_int),
        Sig::CastRealAsReal => kernel!(from_real),
        Sig::CastDecimalAsReal => {
            kernel!(|site: &CallSite, value: Decimal| from_real(site, value.to_f64()))
        }
        Sig::CastStringAsReal => kernel!(from_string),
        Sig::CastTimeAsReal => kernel!(|value: Time| value.to_decimal().to_f64()),
        Sig::CastDurationAsReal => kernel!(from_duration),
        Sig::CastJsonAsReal => kernel!(json_to_real),
        _ => return None,
    })
}

fn from_int(site: &CallSite, value: i128) -> f64 {
    match with_result_sign(site, value) {
        // These conversions are much faster than one from `i128`.
        negative @ ..0 => negative as i64 as f64,
        other => other as u64 as f64,
    }
}

fn from_real(site: &CallSite, value: f64) -> f64 {
    if value < 0.0 && clamps_negatives(site) { 0.0 } else { value }
}

/// A value that does not fit the result type is an error in every statement.
fn from_string(cx: &mut Context<'_>, site: &CallSite, text: &[u8]) -> Result<f64> {
    let mut value = from_real(site, cast_to_real(cx, text)?);
    let FieldType { sql_type, flen, decimal, .. } = site.result;

    // A declared precision and scale round the value and limit its range.
    let mut bound = f64::MAX;
    if flen >= 0 && decimal >= 0 {
        let unit = power_of_ten(decimal);
        if (value * unit).is_finite() {
            value = (value * unit).round_ties_even() / unit;
        }
        bound = power_of_ten(flen - decimal) - power_of_ten(-decimal);
    }

    let is_float = sql_type == SqlType::Float;
    let name = if is_float { "float" } else { "double" };
    if value < 0.0 && is_unsigned(site) {
        Err(overflow(quoted(value.max(-bound)), name))
    } else if value.abs() > bound {
        Err(out_of_range("DOUBLE", ""))
    } else if is_float && value.abs() > f64::from(f32::MAX) {
        Err(overflow(quoted(value), name))
    } else {
        Ok(value)
    }
}

fn power_of_ten(exponent: i32) -> f64 {
    format!("1e{exponent}").parse().expect("an integer exponent makes a valid float")
}

fn from_duration(site: &CallSite, value: Duration) -> f64 {
    as_declared(site, value).to_decimal().to_f64()
}
