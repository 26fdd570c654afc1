//! Casts between types, with one file for each group of target types.
//!
//! A cast converts its operand and then fits the value to the declared result type. The statement
//! flags decide whether a loss is ignored, a warning or an error. Casts to the same type differ in
//! such details from one source type to the next, because TiDB's casts do.

mod decimal;
mod integer;
mod json;
mod real;
mod string;
pub(super) mod temporal;

use mysql_types::collation::Charset;
use mysql_types::{Duration, FieldFlags, Fsp};
use proto::tipb::ScalarFuncSig as Sig;

use crate::context::{Context, OUT_OF_RANGE, out_of_range, sql_error};
use crate::expr::kernel::{CallSite, Kernel, Mode};
use crate::value::FieldType;
use crate::{Error, Result};

const DATA_TRUNCATED: i32 = 1265;

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    [integer::lookup, real::lookup, decimal::lookup, string::lookup, temporal::lookup, json::lookup]
        .iter()
        .find_map(|lookup| lookup(sig))
}

/// Returns whether TiDB raises the warnings and errors of this call in its row-wise evaluator.
pub(super) fn is_row_wise(site: &CallSite) -> bool {
    site.mode != Mode::Vectorised
}

fn is_unsigned(site: &CallSite) -> bool {
    site.result.flags.contains(FieldFlags::UNSIGNED)
}

/// Returns whether a negative operand becomes zero, as in an unsigned column of a `UNION`.
fn clamps_negatives(site: &CallSite) -> bool {
    site.is_in_union && is_unsigned(site)
}

/// Returns an integer operand as the result type reads it.
fn with_result_sign(site: &CallSite, value: i128) -> i128 {
    match value {
        ..0 if clamps_negatives(site) => 0,
        ..0 if is_unsigned(site) => (value as u64).into(),
        _ => value,
    }
}

/// Gives a duration the precision of the operand's type, because TiDB's vectors store no precision.
/// Its row-wise evaluator keeps that of the value.
fn as_declared(site: &CallSite, value: Duration) -> Duration {
    if is_row_wise(site) { value } else { value.with_fsp(Fsp::new(site.operands[0].decimal)) }
}

fn is_binary_string(field_type: &FieldType) -> bool {
    field_type.sql_type.is_string() && field_type.charset() == Charset::Binary
}

/// Returns TiDB's error for a number that does not fit the type `name`.
fn overflow(value: impl std::fmt::Display, name: &str) -> Error {
    sql_error(OUT_OF_RANGE, format_args!("constant {value} overflows {name}"))
}

/// Prints a float as TiDB's errors do, with an exponent from one million on.
fn quoted(value: f64) -> String {
    if value == 0.0 || !value.is_finite() || (1e-4..1e6).contains(&value.abs()) {
        return mysql_types::float::positional(value);
    }
    let text = mysql_types::float::scientific(value);
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    format!("{digits}e{:+03}", exponent.parse().unwrap_or(0))
}

/// Handles an overflow that TiDB reports as `error`, but as a truncation of `text` in a warning.
fn overflowed(cx: &mut Context<'_>, error: Error, name: &str, text: &[u8]) -> Result<()> {
    cx.truncated(name, text).map_err(|_| error)
}

/// Returns the error of a decimal that has too many digits. TiDB leaves its placeholders unfilled.
fn decimal_overflow() -> Error {
    out_of_range("%s", "%s")
}
