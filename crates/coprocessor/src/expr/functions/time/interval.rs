//! The intervals of DATE_ADD and DATE_SUB: their units, and how an operand becomes an interval.
//!
//! An interval with a simple unit, such as DAY, is a number. An interval with a compound unit, such
//! as DAY_MINUTE, is a text with one group of digits for each field. TiDB computes with 64-bit
//! integers that wrap around, so this module does too.

use std::num::IntErrorKind;

use mysql_types::{Decimal, Duration, Outcome, Rounding, float};

use super::calendar::{MICROS_PER_DAY, MICROS_PER_SECOND};
use super::incorrect;
use crate::context::{Context, TRUNCATED, sql_error};
use crate::expr::kernel::Value;
use crate::{Error, Result};

/// A field of a date and time, in descending order of size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Field {
    Year,
    Month,
    Day,
    Hour,
    Minute,
    Second,
    Microsecond,
}

/// The unit of an interval. It spans the fields from `first` to `last`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unit {
    pub(super) first: Field,
    pub(super) last: Field,
    /// 3 for QUARTER, 7 for WEEK, and otherwise 1.
    pub(super) multiple: i64,
}

/// A signed amount of time. It has either years and months, or days and nanoseconds.
#[derive(Debug, Default)]
pub(super) struct Interval {
    pub(super) years: i64,
    pub(super) months: i64,
    pub(super) days: i64,
    pub(super) nanos: i64,
    /// Whether TiDB considers the interval too long to be added to a TIME.
    pub(super) exceeds_time: bool,
    /// The error to raise if the interval is applied. The amount is then a best effort.
    pub(super) flaw: Option<Error>,
}

impl Field {
    const ALL: [Field; 7] = {
        use Field::*;
        [Year, Month, Day, Hour, Minute, Second, Microsecond]
    };

    /// Returns the length of the field in microseconds, unless the length varies.
    pub(super) fn micros(self) -> Option<i64> {
        match self {
            Field::Year | Field::Month => None,
            Field::Day => Some(MICROS_PER_DAY),
            Field::Hour => Some(3600 * MICROS_PER_SECOND),
            Field::Minute => Some(60 * MICROS_PER_SECOND),
            Field::Second => Some(MICROS_PER_SECOND),
            Field::Microsecond => Some(1),
        }
    }

    /// Returns the field with this name, which TiDB always sends in upper case.
    fn named(name: &[u8]) -> Option<Field> {
        Some(match name {
            b"YEAR" => Field::Year,
            b"MONTH" => Field::Month,
            b"DAY" => Field::Day,
            b"HOUR" => Field::Hour,
            b"MINUTE" => Field::Minute,
            b"SECOND" => Field::Second,
            b"MICROSECOND" => Field::Microsecond,
            _ => return None,
        })
    }

    /// Returns the punctuation that follows the field in a time.
    fn separator(self) -> &'static str {
        match self {
            Field::Year | Field::Month => "-",
            Field::Day => " ",
            Field::Hour | Field::Minute => ":",
            Field::Second | Field::Microsecond => ".",
        }
    }
}

impl Unit {
    pub(super) fn simple(field: Field, multiple: i64) -> Unit {
        Unit { first: field, last: field, multiple }
    }

    /// Returns the unit with this name, or `Unsupported`.
    pub(super) fn named(name: &[u8]) -> Result<Unit> {
        let compound = || {
            let underscore = name.iter().position(|&byte| byte == b'_')?;
            let first = Field::named(&name[..underscore])?;
            let last = Field::named(&name[underscore + 1..])?;
            let is_valid = first < last && (first < Field::Day) == (last < Field::Day);
            is_valid.then_some(Unit { first, last, multiple: 1 })
        };
        let unit = match name {
            b"QUARTER" => Some(Unit::simple(Field::Month, 3)),
            b"WEEK" => Some(Unit::simple(Field::Day, 7)),
            _ => Field::named(name).map(|field| Unit::simple(field, 1)).or_else(compound),
        };
        unit.ok_or_else(|| {
            let name = String::from_utf8_lossy(&name[..name.len().min(64)]);
            Error::Unsupported(format!("interval unit '{name}'"))
        })
    }

    /// Returns whether the unit has a field that is shorter than a day.
    pub(super) fn has_clock(self) -> bool {
        self.last > Field::Day
    }

    pub(super) fn is_compound(self) -> bool {
        self.first != self.last
    }

    fn fields(self) -> &'static [Field] {
        &Field::ALL[self.first as usize..=self.last as usize]
    }
}

impl Interval {
    /// Converts an integer, float, decimal or string. A float is first rounded to `scale` digits,
    /// unless `scale` is negative.
    ///
    /// # Errors
    /// Returns MySQL error 1292 if the operand is truncated and the statement does not tolerate it.
    pub(super) fn new(
        cx: &mut Context<'_>,
        amount: Value<'_>,
        scale: i32,
        unit: Unit,
    ) -> Result<Interval> {
        let of_number = |text: String| {
            if unit.is_compound() {
                Interval::of_fields(&text, unit)
            } else {
                Interval::of_number(&text, unit)
            }
        };

        Ok(match amount {
            Value::Int(count) => match i64::try_from(count) {
                Ok(count) if !unit.is_compound() => Interval::of_count(count, unit),
                _ => of_number(count.to_string()),
            },
            Value::Real(count) => of_number(match u8::try_from(scale) {
                Ok(scale) => format!("{count:.*}", scale.into()),
                Err(_) => float::positional(count),
            }),
            Value::Decimal(count) => Interval::of_decimal(cx, count, unit)?,
            Value::Bytes(text) => Interval::of_string(cx, text, unit)?,
            _ => unreachable!("compiler must convert an interval to a number or a string"),
        })
    }

    /// Returns the days and the nanoseconds together.
    pub(super) fn total_nanos(&self) -> i64 {
        self.days.wrapping_mul(MICROS_PER_DAY * 1000).wrapping_add(self.nanos)
    }

    fn of_decimal(cx: &mut Context<'_>, count: Decimal, unit: Unit) -> Result<Interval> {
        let text = || count.to_result_scale().to_string();
        if let [padding @ .., before_point, _] = unit.fields() {
            // The point separates the last two fields. An error quotes the text with all fields.
            let mut fields = String::from(if count.is_negative() { "-" } else { "" });
            for field in padding {
                fields += if *field == Field::Day { "0" } else { "00" };
                fields += field.separator();
            }
            fields += &text().trim_start_matches('-').replace('.', before_point.separator());
            return Ok(Interval::of_fields(&fields, unit));
        }
        if unit.last == Field::Second {
            return Ok(Interval::of_number(&text(), unit));
        }

        let rounded = count.round(0, Rounding::HalfUp).value().to_i64();
        if let Outcome::Overflow(_) = rounded {
            cx.truncated("DECIMAL", text().as_bytes())?;
        }
        Ok(Interval::of_count(rounded.value(), unit))
    }

    fn of_string(cx: &mut Context<'_>, bytes: &[u8], unit: Unit) -> Result<Interval> {
        let text = String::from_utf8_lossy(bytes);
        if unit.is_compound() {
            return Ok(Interval::of_fields(&text, unit));
        }

        if unit.last == Field::Second {
            let seconds = Decimal::parse(bytes).unwrap_or(Outcome::Truncated(Decimal::ZERO));
            if seconds.exact().is_none() {
                cx.truncated("DECIMAL", bytes)?;
            }
            return Ok(Interval::of_number(&seconds.value().to_string(), unit));
        }

        // Other units use only the leading integer.
        let text = text.trim();
        let sign = usize::from(text.starts_with(['+', '-']));
        let digits = text[sign..].bytes().take_while(u8::is_ascii_digit).count();
        let integer = if digits == 0 { "0" } else { &text[..sign + digits] };
        if integer != text {
            cx.truncated("DECIMAL", text.as_bytes())?;
        }
        Ok(Interval::of_number(integer, unit))
    }

    /// Converts a number with an optional fraction. Only SECOND keeps the fraction. For the other
    /// units, a fraction is a flaw and is rounded.
    fn of_number(text: &str, unit: Unit) -> Interval {
        let (integer, fraction) = text.split_once('.').unwrap_or((text, ""));
        let sign = if text.starts_with('-') { -1 } else { 1 };
        let count = parse_integer(integer);
        let micros = parse_micros(&fraction[..fraction.len().min(6)]).value();

        let mut interval;
        if unit.last == Field::Second {
            interval = Interval::of_count(count.value(), unit);
            interval.nanos += sign * micros * 1000;
        } else {
            let carry = if micros < MICROS_PER_SECOND / 2 { 0 } else { sign };
            interval = Interval::of_count(count.value().wrapping_add(carry), unit);
            // TiDB fills this message with one argument too few.
            interval.flaw = (!fraction.is_empty()).then(|| {
                sql_error(
                    TRUNCATED,
                    format!("Truncated incorrect {text:.64} value: '%!s(MISSING)'"),
                )
            });
        }

        if count.exact().is_none() {
            interval.flaw = Some(incorrect("datetime", text));
        }
        interval
    }

    fn of_count(count: i64, unit: Unit) -> Interval {
        let count = count.wrapping_mul(unit.multiple);
        let Some(micros) = unit.last.micros() else {
            let (years, months) = if unit.last == Field::Year { (count, 0) } else { (0, count) };
            return Interval { years, months, exceeds_time: true, ..Interval::default() };
        };
        // TiDB's limit on microseconds is the number of milliseconds in the longest TIME.
        let count_max = Duration::NANOS_MAX / 1000 / micros.max(1000);
        let per_day = MICROS_PER_DAY / micros;
        Interval {
            days: count / per_day,
            nanos: count % per_day * micros * 1000,
            exceeds_time: count.wrapping_abs() > count_max,
            ..Interval::default()
        }
    }

    /// Converts groups of digits, with any text between them. The last group is the unit's last
    /// field, so the leading fields are optional. A leading minus sign applies to all fields.
    fn of_fields(text: &str, unit: Unit) -> Interval {
        let flawed = || Some(incorrect("datetime", text));
        let is_negative = text.trim_start().starts_with('-');

        // Match groups of digits to fields from the right, so that missing leading fields are zero.
        let mut groups = text.rsplit(|c: char| !c.is_ascii_digit()).filter(|g| !g.is_empty());
        let mut counts = [0i64; Field::ALL.len()];
        let mut flaw = None;
        for (&field, digits) in unit.fields().iter().rev().zip(&mut groups) {
            let parse = if field == Field::Microsecond { parse_micros } else { parse_integer };
            let count = if is_negative { parse(&format!("-{digits}")) } else { parse(digits) };
            counts[field as usize] = count.value();
            if count.exact().is_none() {
                flaw = flawed();
            }
        }
        if groups.next().is_some() {
            return Interval { flaw: flawed(), ..Interval::default() };
        }

        let [years, months, days, hours, minutes, seconds, micros] = counts.map(i128::from);
        let seconds = (hours * 3600 + minutes * 60 + seconds) as i64;
        let mut interval = Interval {
            years: years as i64,
            months: months as i64,
            days: (days + i128::from(seconds / 86_400)) as i64,
            nanos: ((i128::from(seconds % 86_400 * MICROS_PER_SECOND) + micros) * 1000) as i64,
            exceeds_time: false,
            flaw,
        };

        // For a compound unit, TiDB reports the flaw and does not check the length.
        interval.exceeds_time = interval.flaw.is_none()
            && (unit.first == Field::Year
                || interval.days.wrapping_abs() > Duration::NANOS_MAX / 1000 / MICROS_PER_DAY
                || interval.total_nanos().wrapping_abs() > Duration::NANOS_MAX);
        interval
    }
}

fn parse_integer(text: &str) -> Outcome<i64> {
    text.parse().map_or_else(
        |error: std::num::ParseIntError| match error.kind() {
            IntErrorKind::PosOverflow => Outcome::Overflow(i64::MAX),
            IntErrorKind::NegOverflow => Outcome::Overflow(i64::MIN),
            _ => Outcome::Truncated(0),
        },
        Outcome::Exact,
    )
}

/// Parses the digits after a point. More than six digits still count whole microseconds.
fn parse_micros(text: &str) -> Outcome<i64> {
    let missing = 6usize.saturating_sub(text.trim_start_matches('-').len());
    parse_integer(text).map(|micros| micros * 10i64.pow(missing as u32))
}
