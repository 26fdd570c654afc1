//! The functions that take dates apart, compare them and build them.
//!
//! A date can be zero, or have a zero month or day. As in TiKV, a function that needs the
//! calendar returns NULL for such a date in every SQL mode.

use mysql_types::{Fsp, Time, TimeKind};

use super::calendar::{self, Date, MICROS_PER_DAY, WeekMode};
use super::interval::{Field, Unit};
use super::{format, incorrect, null};
use crate::Result;
use crate::context::{Context, sql_error};

const WRONG_ARGUMENTS: i32 = 1210;
/// The day number of 0001-01-01.
const FIRST_DAY: i64 = 366;
/// MySQL's FROM_DAYS returns the zero date from this day number on, which is in the year 10000.
const END_DAY: i64 = 3_652_500;

pub(super) fn date(cx: &mut Context<'_>, time: Time) -> Result<Option<Time>> {
    if has_zero_in_date(time) {
        return reject(cx, time);
    }
    Ok(Some(time.with_kind(TimeKind::Date)))
}

pub(super) fn month_name(cx: &mut Context<'_>, time: Time) -> Result<Option<&'static str>> {
    if time.is_zero() {
        return reject(cx, time);
    }
    Ok(format::month_name(time.parts().month))
}

pub(super) fn day_of_week(cx: &mut Context<'_>, time: Time) -> Result<Option<i64>> {
    Ok(complete(cx, time)?.map(|date| date.weekday() + 1))
}

pub(super) fn day_of_year(cx: &mut Context<'_>, time: Time) -> Result<Option<i64>> {
    Ok(complete(cx, time)?.map(Date::day_of_year))
}

pub(super) fn week_in<const MODE: i64>(cx: &mut Context<'_>, time: Time) -> Result<Option<i64>> {
    week(cx, time, Some(MODE))
}

pub(super) fn week(cx: &mut Context<'_>, time: Time, mode: Option<i64>) -> Result<Option<i64>> {
    let Some(date) = complete(cx, time)? else { return Ok(None) };
    Ok(mode.map(|mode| date.week(WeekMode(mode)).0))
}

pub(super) fn date_format(
    cx: &mut Context<'_>,
    time: Time,
    pattern: &[u8],
) -> Result<Option<String>> {
    // TiDB takes a zero without a fraction for the number 0, which raises no warning.
    let is_number = time.is_zero() && (time.fsp() == Fsp::MIN || time.kind() == TimeKind::Date);
    // Unlike TiKV, TiDB ignores the date if the pattern is "0". Any other zero may come from text,
    // though, for which both return NULL in the default mode.
    let ignores_date = pattern == b"0" && (is_number || !time.is_zero());

    if ignores_date || !has_zero_in_date(time) {
        return format::format(cx, time, pattern).map(Some);
    }
    if is_number { Ok(None) } else { reject(cx, time) }
}

pub(super) fn date_diff(cx: &mut Context<'_>, end: Time, start: Time) -> Result<Option<i64>> {
    let dates = both_complete(cx, end, start)?;
    Ok(dates.map(|(end, start)| end.day_number() - start.day_number()))
}

/// Counts the whole units from `start` to `end`.
pub(super) fn timestamp_diff(
    cx: &mut Context<'_>,
    unit: &[u8],
    start: Time,
    end: Time,
) -> Result<Option<i64>> {
    let unit = Unit::named(unit)?;
    let Some((first, last)) = both_complete(cx, start, end)? else { return Ok(None) };
    let [start, end] = [start, end].map(|time| calendar::micros_of_day(time.parts()));
    let micros = (last.day_number() - first.day_number()) * MICROS_PER_DAY + end - start;
    if let Some(unit_micros) = unit.last.micros() {
        return Ok(Some(micros / (unit_micros * unit.multiple)));
    }
    let months = (last.year - first.year) * 12 + last.month - first.month;
    // The last month counts only if it is complete.
    let months = match micros {
        ..0 => months + i64::from((first.day, start) < (last.day, end)),
        _ => months - i64::from((last.day, end) < (first.day, start)),
    };
    Ok(Some(months / if unit.last == Field::Year { 12 } else { unit.multiple }))
}

pub(super) fn from_days(day_number: i64) -> Option<Time> {
    if !(FIRST_DAY..END_DAY).contains(&day_number) {
        return Some(Time::zero(TimeKind::Date, Fsp::MIN));
    }
    Time::new(Date::from_days(day_number).to_parts(), TimeKind::Date, Fsp::MIN).ok()
}

pub(super) fn make_date(year: i64, day_of_year: i64) -> Option<Time> {
    if !(0..=9999).contains(&year) || day_of_year <= 0 {
        return None;
    }
    let new_year = Date::new_year(full_year(year as u64) as i64).day_number();
    from_days(new_year.checked_add(day_of_year - 1)?)
        .filter(|date| (1..=9999).contains(&date.parts().year))
}

/// A period is a number of the form `YYMM` or `YYYYMM`. As in TiDB, the sum wraps around.
pub(super) fn period_add(period: i64, months: i64) -> Result<i64> {
    Ok(match period_months(period, "period_add")?.wrapping_add(months) as u64 {
        0 => 0,
        sum => full_year(sum / 12).wrapping_mul(100).wrapping_add(sum % 12 + 1) as i64,
    })
}

pub(super) fn period_diff(end: i64, start: i64) -> Result<i64> {
    Ok(period_months(end, "period_diff")? - period_months(start, "period_diff")?)
}

/// Returns the months from the start of the year 0 to the start of the period.
fn period_months(period: i64, function: &str) -> Result<i64> {
    match period % 100 {
        month @ 1..=12 => Ok(full_year(period as u64 / 100) as i64 * 12 + month - 1),
        _ => Err(sql_error(WRONG_ARGUMENTS, format_args!("Incorrect arguments to {function}"))),
    }
}

/// Two-digit years are 1970 to 2069.
fn full_year(year: u64) -> u64 {
    match year {
        ..70 => year + 2000,
        70..100 => year + 1900,
        _ => year,
    }
}

/// Returns the date if it has a month and a day, and rejects it otherwise.
fn complete(cx: &mut Context<'_>, time: Time) -> Result<Option<Date>> {
    if has_zero_in_date(time) { reject(cx, time) } else { Ok(Some(Date::of(time.parts()))) }
}

/// Like [`complete`], for two dates. As in TiDB, the error of the second takes precedence.
fn both_complete(cx: &mut Context<'_>, a: Time, b: Time) -> Result<Option<(Date, Date)>> {
    let (a, b) = (complete(cx, a), complete(cx, b)?);
    Ok(a?.zip(b))
}

pub(super) fn has_zero_in_date(time: Time) -> bool {
    time.parts().month == 0 || time.parts().day == 0
}

pub(super) fn reject<T>(cx: &mut Context<'_>, time: Time) -> Result<Option<T>> {
    null(cx, incorrect("datetime", time))
}
