//! Implicit type conversions, following MySQL's rules.
//!
//! A SQL layer that does not insert casts may pass an integer to a floating-point function, or a
//! string where a number is expected. A string converts to its numeric prefix, and any trailing
//! characters raise a truncation warning.
//!
//! TiDB inserts casts, with three exceptions. It uses ENUM, SET and BIT values as numbers and as
//! strings, it sums values of any type, and it accepts any type as a condition.

use std::borrow::Cow;
use std::fmt::Write;

use mysql_types::{Json, JsonValue, bit_bytes, enum_name, set_name};

use super::RowError;
use super::vector::{Items, Vector};
use crate::context::{Context, Dialect};
use crate::value::{FieldType, Kind, Type};
use crate::{Error, Result};

/// Returns whether values of type `from` have an implicit conversion to kind `to`.
pub(super) fn can_convert(from: Type, to: Kind) -> bool {
    let is_basic = |kind| matches!(kind, Kind::Int | Kind::Real | Kind::Bytes);
    (is_basic(from.kind()) && is_basic(to)) || (to == Kind::Real && from != Type::Vector)
}

/// Converts the values to kind `to`. The conversion must [exist](can_convert).
///
/// # Errors
/// Fails if a value is not a valid number and the statement treats truncation as an error.
pub(super) fn convert<'a>(
    vector: Vector<'a>,
    from: &FieldType,
    to: Kind,
    cx: &mut Context<'_>,
) -> Result<Vector<'a>, RowError> {
    if to == Kind::Bytes && from.is_hybrid() {
        return Ok(vector.names(from, cx)?);
    }
    match (&vector, to) {
        (Vector::Bytes(items), Kind::Real) if cx.dialect() == Dialect::Tidb => {
            return Ok(Vector::Real(try_map(items, |text| cast_to_real(cx, text))?));
        }
        (Vector::Json(items), Kind::Real) => {
            return Ok(Vector::Real(try_map(items, |json| json_to_real(cx, json.get()))?));
        }
        _ => {}
    }

    // The callback cannot stop the conversion, so keep its first error.
    let mut result = Ok(());
    let converted = convert_with(vector, from.ty, to, &mut |nth, ty, text| {
        if result.is_ok() {
            result = cx.truncated(ty, text).map_err(|error| RowError { position: nth, error });
        }
    });
    result.map(|()| converted)
}

/// Like [`convert`], but returns `None` if the conversion could raise a warning or an error.
pub(super) fn convert_exactly<'a>(
    vector: &Vector<'a>,
    from: &FieldType,
    to: Kind,
) -> Option<Vector<'a>> {
    if (to == Kind::Bytes && from.is_hybrid()) || from.ty == Type::Json {
        return None;
    }
    let mut is_exact = true;
    let converted = convert_with(vector.clone(), from.ty, to, &mut |_, _, _| is_exact = false);
    is_exact.then_some(converted)
}

/// Returns whether each value is true in a condition of TiDB, which means that it is not zero.
///
/// # Errors
/// Fails like [`convert`] for a string that is not a valid number.
pub(super) fn truth<'a>(
    vector: Vector<'a>,
    cx: &mut Context<'_>,
) -> Result<Items<'a, i64>, RowError> {
    Ok(match vector {
        Vector::Int(items) => items,
        Vector::Real(items) => map(items, |value| (value != 0.0).into()),
        Vector::Bytes(items) => try_map(&items, |text| Ok(is_true(cx, text)?.into()))?,
        Vector::Decimal(items) => map(items, |value| (!value.is_zero()).into()),
        Vector::Time(items) => map(items, |value| (!value.is_zero()).into()),
        Vector::Duration(items) => map(items, |value| (value.to_nanos() != 0).into()),
        Vector::Floats(items) => map(items, |value| (!value.get().is_empty()).into()),
        Vector::Json(items) => {
            const ZERO: [u8; 9] = [9, 0, 0, 0, 0, 0, 0, 0, 0];
            let zero = Json::decode(&mut &ZERO[..]).expect("JSON integer 0 must decode");
            map(items, |value| value.get().sql_cmp(&zero).is_ne().into())
        }
    })
}

fn is_true(cx: &mut Context<'_>, text: &[u8]) -> Result<bool> {
    match parse_real(cx, text) {
        Err(error) if text.is_empty() => cx.downgrade(error).map(|()| false),
        value => Ok(value? != 0.0),
    }
}

/// Converts a string to a float as TiDB's casts do. An empty string is a valid zero.
///
/// # Errors
/// Fails like [`convert`].
pub(super) fn cast_to_real(cx: &mut Context<'_>, text: &[u8]) -> Result<f64> {
    if trim_space(text).is_empty() { Ok(0.0) } else { parse_real(cx, text) }
}

/// Converts a JSON scalar to a float. Any other document is truncated to 0.
///
/// # Errors
/// Fails like [`convert`].
pub(super) fn json_to_real(cx: &mut Context<'_>, json: Json<'_>) -> Result<f64> {
    Ok(match json.value() {
        JsonValue::Bool(value) => u8::from(value).into(),
        JsonValue::Int(value) => value as f64,
        JsonValue::Uint(value) => value as f64,
        JsonValue::Double(value) => value,
        JsonValue::String(text) => parse_real(cx, text)?,
        _ => truncated_json(cx, "FLOAT", json).map(|()| 0.0)?,
    })
}

/// Handles a document that has no value of type `ty`, like [`Context::truncated`].
pub(super) fn truncated_json(cx: &mut Context<'_>, ty: &str, json: Json<'_>) -> Result<()> {
    let text = print_json(cx, json)?;
    cx.truncated(ty, &text)
}

/// Returns the text of a document, if the budget allows it.
pub(super) fn print_json(cx: &mut Context<'_>, json: Json<'_>) -> Result<Vec<u8>> {
    // The escape of a control character has six bytes.
    cx.reserve(json.size().saturating_mul(6))?;
    // Most texts are a little longer than the stored form, and then need only one allocation.
    let mut text = String::with_capacity(json.size() + 8);
    write!(text, "{json}").expect("writing to a string cannot fail");
    Ok(text.into_bytes())
}

/// Converts a string to a float as TiDB does. A number that is too large saturates.
fn parse_real(cx: &mut Context<'_>, text: &[u8]) -> Result<f64> {
    let value: f64 = float_prefix(cx, text)?.parse().unwrap_or(0.0);
    if value.is_infinite() {
        cx.truncated("DOUBLE", trim_space(text))?;
    }
    Ok(value.clamp(f64::MIN, f64::MAX))
}

/// Returns the number at the start of a string, and reports any other text as TiDB does.
///
/// # Errors
/// Fails like [`convert`].
pub(super) fn float_prefix<'t>(cx: &mut Context<'_>, text: &'t [u8]) -> Result<&'t str> {
    let text = trim_space(text);
    let (number, _) = leading_number(text);
    // TiDB accepts a bare `e` at the end. It also ends the text at a zero byte.
    let (is_valid, quoted) = match text.strip_prefix(number.as_bytes()) {
        None if matches!(text, [0, ..] | [b'+' | b'-' | b'.', 0, ..]) => (false, &[][..]),
        None => (false, text),
        Some([] | [0, ..]) => (true, text),
        Some([b'e' | b'E'] | [b'e' | b'E', 0, ..] | [b'e' | b'E', b'+' | b'-', 0, ..]) => {
            (!number.contains(['e', 'E']), text)
        }
        Some(_) => (false, text),
    };
    if !is_valid {
        cx.truncated("DOUBLE", quoted)?;
    }
    Ok(number)
}

/// Removes white space from both ends. Like TiDB, this includes Unicode's spaces.
pub(super) fn trim_space(text: &[u8]) -> &[u8] {
    str::from_utf8(text).map_or(text.trim_ascii(), |text| text.trim().as_bytes())
}

impl Vector<'_> {
    /// Returns the string forms of the ENUM, SET or BIT values of type `field_type`.
    ///
    /// # Errors
    /// Fails if the plan does not list the element of a value.
    pub(crate) fn names<'b>(
        &self,
        field_type: &FieldType,
        cx: &mut Context<'_>,
    ) -> Result<Vector<'b>> {
        let Vector::Int(numbers) = self else { unreachable!("hybrid values must be integers") };
        let elements = field_type.elements.as_deref().unwrap_or_default();
        let mut name = |number: &i64| -> Result<Cow<'b, [u8]>> {
            let name = match field_type.ty {
                Type::Enum => enum_name(elements, *number as u64).map(<[u8]>::to_vec),
                Type::Set => set_name(elements, *number as u64),
                _ => Ok(bit_bytes(*number as u64, field_type.flen)),
            };
            let name =
                name.map_err(|error| Error::Invalid(format!("{error} for the plan's elements")))?;
            cx.grow(name.len())?;
            Ok(Cow::Owned(name))
        };
        let names = numbers.iter().map(|number| number.map(&mut name).transpose());
        Ok(Vector::Bytes(Items::collect(names.collect::<Result<Vec<_>>>()?.into_iter())))
    }
}

/// A callback for truncated conversions. Receives the row index, the name of the target type, and
/// the source string.
type OnTruncate<'n> = dyn FnMut(usize, &str, &[u8]) + 'n;

fn convert_with<'a>(
    vector: Vector<'a>,
    from: Type,
    to: Kind,
    on_truncate: &mut OnTruncate<'_>,
) -> Vector<'a> {
    match (vector, to) {
        (Vector::Int(ints), Kind::Real) if from.is_unsigned() => {
            Vector::Real(map(ints, |value| value as u64 as f64))
        }
        (Vector::Int(ints), Kind::Real) => Vector::Real(map(ints, |value| value as f64)),
        (Vector::Int(ints), Kind::Bytes) if from.is_unsigned() => {
            Vector::Bytes(map(ints, |value| text((value as u64).to_string())))
        }
        (Vector::Int(ints), Kind::Bytes) => {
            Vector::Bytes(map(ints, |value| text(value.to_string())))
        }
        (Vector::Real(reals), Kind::Int) => Vector::Int(map(reals, rounded)),
        (Vector::Real(reals), Kind::Bytes) => {
            Vector::Bytes(map(reals, |value| text(text_of_real(value))))
        }
        (Vector::Bytes(strings), Kind::Int) => {
            Vector::Int(parse(strings, int_of_text, "INTEGER", on_truncate))
        }
        (Vector::Bytes(strings), Kind::Real) => {
            Vector::Real(parse(strings, real_of_text, "DOUBLE", on_truncate))
        }
        (Vector::Decimal(items), Kind::Real) => Vector::Real(map(items, |value| value.to_f64())),
        (Vector::Time(items), Kind::Real) => {
            Vector::Real(map(items, |value| value.to_decimal().to_f64()))
        }
        (Vector::Duration(items), Kind::Real) => {
            Vector::Real(map(items, |value| value.to_decimal().to_f64()))
        }
        (same, _) => same,
    }
}

/// Converts each value that is not NULL, and attributes an error to its row.
fn try_map<'a, T: Clone, U: Clone + Default>(
    items: &Items<'a, T>,
    mut f: impl FnMut(&T) -> Result<U>,
) -> Result<Items<'a, U>, RowError> {
    let mut values = Vec::with_capacity(items.len());
    for (position, item) in items.iter().enumerate() {
        let value = item.map_or(Ok(U::default()), &mut f);
        values.push(value.map_err(|error| RowError { position, error })?);
    }
    Ok(Items { values: Cow::Owned(values), nulls: items.nulls.clone() })
}

fn map<'a, T: Clone, U: Clone>(items: Items<'a, T>, f: impl Fn(T) -> U) -> Items<'a, U> {
    let values = items.values.iter().cloned().map(f).collect();
    Items { values: Cow::Owned(values), nulls: items.nulls }
}

fn text<'a>(text: String) -> Cow<'a, [u8]> {
    Cow::Owned(text.into_bytes())
}

/// Parses strings as numbers. `number` returns the parsed value and whether the conversion was
/// exact.
fn parse<'a, T: Clone + Default>(
    strings: Items<'a, Cow<'a, [u8]>>,
    number: impl Fn(&[u8]) -> (T, bool),
    ty: &str,
    on_truncate: &mut OnTruncate<'_>,
) -> Items<'a, T> {
    let mut values = Vec::with_capacity(strings.len());
    for (nth, text) in strings.iter().enumerate() {
        let (value, is_exact) = text.map_or((T::default(), true), |text| number(text));
        if !is_exact && let Some(text) = text {
            on_truncate(nth, ty, text);
        }
        values.push(value);
    }
    Items { values: Cow::Owned(values), nulls: strings.nulls }
}

/// Rounds to the nearest integer, with ties away from zero.
fn rounded(value: f64) -> i64 {
    value.round() as i64
}

fn real_of_text(text: &[u8]) -> (f64, bool) {
    let (number, is_exact) = leading_number(text);
    let value: f64 = number.parse().unwrap_or(0.0);
    (value.clamp(f64::MIN, f64::MAX), is_exact && value.is_finite())
}

fn int_of_text(text: &[u8]) -> (i64, bool) {
    let (number, is_exact) = leading_number(text);
    if number.contains(['e', 'E']) {
        let value: f64 = number.parse().unwrap_or(0.0);
        return (rounded(value), is_exact && value.abs() < -(i64::MIN as f64));
    }
    // Parse as an integer, because going through `f64` would lose precision.
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = whole.trim_start_matches(['+', '-']);
    let up = i128::from(fraction.as_bytes().first().is_some_and(|digit| *digit >= b'5'));
    let size = if digits.is_empty() { Ok(0) } else { digits.parse::<i128>() };
    let size = size.unwrap_or(i64::MAX as i128 + 2) + up;
    let value = if number.starts_with('-') { -size } else { size };
    match i64::try_from(value) {
        Ok(value) => (value, is_exact),
        Err(_) => (if value < 0 { i64::MIN } else { i64::MAX }, false),
    }
}

/// Returns the numeric prefix of `text`, and whether the prefix is the entire string, ignoring
/// surrounding whitespace. An empty string is treated as a valid zero.
fn leading_number(text: &[u8]) -> (&str, bool) {
    let text = text.trim_ascii();
    let digits = |from: usize| text[from..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let sign = |at: usize| usize::from(matches!(text.get(at), Some(b'+' | b'-')));

    let start = sign(0);
    let whole = digits(start);
    let mut end = start + whole;
    let mut fraction = 0;
    if text.get(end) == Some(&b'.') {
        fraction = digits(end + 1);
        end += 1 + fraction;
    }
    if whole + fraction == 0 {
        return ("0", text.is_empty());
    }

    // An exponent counts only if it has digits.
    if let Some(b'e' | b'E') = text.get(end) {
        let exponent = end + 1 + sign(end + 1);
        let len = digits(exponent);
        if len > 0 {
            end = exponent + len;
        }
    }
    (str::from_utf8(&text[..end]).unwrap_or("0"), end == text.len())
}

/// Formats a float with the fewest digits that round-trip, using exponent notation where MySQL
/// does.
fn text_of_real(value: f64) -> String {
    const PLAIN: std::ops::Range<f64> = 1e-15..1e15;
    if value == 0.0 {
        "0".into()
    } else if PLAIN.contains(&value.abs()) {
        value.to_string()
    } else {
        format!("{value:e}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numeric_strings_convert_exactly() {
        for (text, real, int) in [
            ("", 0.0, 0),
            (" 12 ", 12.0, 12),
            ("-1.5", -1.5, -2),
            ("+.4", 0.4, 0),
            ("-.5", -0.5, -1),
            ("7.", 7.0, 7),
            ("1e2", 100.0, 100),
            ("25E-1", 2.5, 3),
            ("9223372036854775807", 9223372036854775807.0, i64::MAX),
            ("-9223372036854775808", -9223372036854775808.0, i64::MIN),
        ] {
            assert_eq!(real_of_text(text.as_bytes()), (real, true), "{text:?}");
            assert_eq!(int_of_text(text.as_bytes()), (int, true), "{text:?}");
        }
    }

    #[test]
    fn inexact_conversions_report_truncation() {
        for (text, real, int) in [
            ("a", 0.0, 0),
            ("-", 0.0, 0),
            (".", 0.0, 0),
            ("3 pieces", 3.0, 3),
            ("1e", 1.0, 1),
            ("1e+x", 1.0, 1),
            ("1.2.3", 1.2, 1),
            // Out-of-range values saturate.
            ("1e999", f64::MAX, i64::MAX),
        ] {
            assert_eq!(real_of_text(text.as_bytes()), (real, false), "{text:?}");
            assert_eq!(int_of_text(text.as_bytes()), (int, false), "{text:?}");
        }
        assert_eq!(int_of_text(b"-9223372036854775809"), (i64::MIN, false));
        assert_eq!(int_of_text(b"9223372036854775807.5"), (i64::MAX, false));
        assert_eq!(int_of_text(&[b'9'; 1000]), (i64::MAX, false));
    }

    #[test]
    fn float_formatting_matches_mysql() {
        for (value, text) in [
            (0.0, "0"),
            (-0.0, "0"),
            (1.0, "1"),
            (-2.5, "-2.5"),
            (0.1 + 0.2, "0.30000000000000004"),
            (1e14, "100000000000000"),
            (1e15, "1e15"),
            (-1.5e300, "-1.5e300"),
            (1e-15, "0.000000000000001"),
            (1e-16, "1e-16"),
        ] {
            assert_eq!(text_of_real(value), text);
        }
    }
}
