//! Casts to strings.

use mysql_types::{Decimal, Duration, Json, Rounding, Time, float};
use proto::tipb::ScalarFuncSig as Sig;

use super::{DATA_TRUNCATED, as_declared, is_binary_string};
use crate::Result;
use crate::context::{Context, sql_error};
use crate::expr::convert::print_json;
use crate::expr::kernel::{CallSite, Floats, Kernel, kernel};
use crate::value::{FieldType, SqlType};

const DATA_TOO_LONG: i32 = 1406;

/// A string, or NULL if its padding would exceed `max_allowed_packet`.
type Padded = Result<Option<Vec<u8>>>;

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::CastIntAsString => kernel!(from_int),
        Sig::CastRealAsString => kernel!(from_real),
        Sig::CastDecimalAsString => kernel!(from_decimal),
        Sig::CastStringAsString => kernel!(from_string),
        Sig::CastTimeAsString => kernel!(from_printed::<Time>),
        Sig::CastDurationAsString => kernel!(from_duration),
        Sig::CastJsonAsString => kernel!(from_json),
        Sig::CastVectorFloat32AsString => kernel!(from_vector),
        _ => return None,
    })
}

fn from_int(cx: &mut Context<'_>, site: &CallSite, value: i128) -> Padded {
    match (value, site.operands[0].sql_type) {
        (0, SqlType::Year) => from_printed(cx, site, "0000"),
        _ => from_printed(cx, site, value),
    }
}

fn from_real(cx: &mut Context<'_>, site: &CallSite, value: f64) -> Padded {
    let text = match site.operands[0].sql_type {
        SqlType::Float => float::positional(value as f32),
        _ => float::positional(value),
    };
    fit(cx, site, text.into_bytes())
}

fn from_string(cx: &mut Context<'_>, site: &CallSite, text: &[u8]) -> Padded {
    fit(cx, site, text.to_vec())
}

fn from_duration(cx: &mut Context<'_>, site: &CallSite, value: Duration) -> Padded {
    from_printed(cx, site, as_declared(site, value))
}

/// A product computes with up to 36 fractional digits, but TiDB prints only 31 of them.
fn from_decimal(cx: &mut Context<'_>, site: &CallSite, mut value: Decimal) -> Padded {
    const PRODUCT_DIGITS_MAX: u8 = 31;
    if value.scale() > PRODUCT_DIGITS_MAX && !site.origins[0].is_quotient {
        value = value.round(PRODUCT_DIGITS_MAX.into(), Rounding::Truncate).value();
    }
    from_printed(cx, site, value)
}

fn from_printed<T: ToString>(cx: &mut Context<'_>, site: &CallSite, value: T) -> Padded {
    fit(cx, site, value.to_string().into_bytes())
}

fn from_json(cx: &mut Context<'_>, site: &CallSite, json: Json<'_>) -> Result<Vec<u8>> {
    let text = print_json(cx, json)?;
    truncate(cx, &site.result, text)
}

fn from_vector(cx: &mut Context<'_>, site: &CallSite, vector: Floats<'_>) -> Result<Vec<u8>> {
    // The smallest float has 45 fractional digits, after a sign, `0.` and a comma.
    cx.reserve(vector.len().saturating_mul(49))?;
    truncate(cx, &site.result, vector.to_string().into_bytes())
}

/// Truncates a string to the result type, and pads a BINARY with zero bytes.
fn fit(cx: &mut Context<'_>, site: &CallSite, text: Vec<u8>) -> Padded {
    let mut text = truncate(cx, &site.result, text)?;
    let len = usize::try_from(site.result.flen).unwrap_or(0);
    if site.result.sql_type == SqlType::Char && is_binary_string(&site.result) && text.len() < len {
        if !cx.reserve_result("cast_as_binary", len)? {
            return Ok(None);
        }
        text.resize(len, 0);
    }
    Ok(Some(text))
}

/// Applies the length of a type. It counts bytes for binary strings and TEXT, and else characters.
fn truncate(cx: &mut Context<'_>, target: &FieldType, mut text: Vec<u8>) -> Result<Vec<u8>> {
    let Some(limit) = usize::try_from(target.flen).ok().filter(|&limit| text.len() > limit) else {
        return Ok(text);
    };

    // The limit counts bytes for binary strings and TEXT types, and characters otherwise.
    let is_binary = is_binary_string(target);
    let (end, len) = if is_binary {
        (limit, text.len())
    } else if target.sql_type.is_blob() {
        // Cut after the last complete character.
        let ends = text[..limit].utf8_chunks().scan(0, |start, chunk| {
            let end = *start + chunk.valid().len();
            *start = end + chunk.invalid().len();
            Some(if chunk.valid().is_empty() { 0 } else { end })
        });
        (ends.max().unwrap_or(0), text.len())
    } else {
        (character_widths(&text).take(limit).sum(), character_widths(&text).count())
    };
    if end == text.len() {
        return Ok(text);
    }

    let is_padding = !is_binary && text[end..].iter().all(|byte| b" \t\n\r".contains(byte));
    let lengths = format_args!("field len {limit}, data len {len}");
    match target.sql_type {
        SqlType::Char if is_padding => {}
        SqlType::Varchar if is_padding => {
            cx.warn(DATA_TRUNCATED, format_args!("Data truncated, {lengths}"));
        }
        _ => cx.tolerate(sql_error(DATA_TOO_LONG, format_args!("Data Too Long, {lengths}")))?,
    }

    text.truncate(end);
    text.shrink_to_fit();
    Ok(text)
}

/// Returns the bytes in each character. An invalid byte counts as a character.
fn character_widths(text: &[u8]) -> impl Iterator<Item = usize> {
    text.utf8_chunks().flat_map(|chunk| {
        chunk.valid().chars().map(char::len_utf8).chain(chunk.invalid().iter().map(|_| 1))
    })
}
