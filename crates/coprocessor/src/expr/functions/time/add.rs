//! DATE_ADD and DATE_SUB.
//!
//! The 56 signatures differ in the kinds of the date, the interval and the result. One function
//! evaluates them all. The arithmetic is on the calendar fields, so it ignores clock changes.

use mysql_types::{Duration, Fsp, Time, TimeKind, TimeParts};
use proto::tipb::ScalarFuncSig as Sig;

use super::calendar::{self, Date, MICROS_PER_DAY};
use super::date::{has_zero_in_date, reject};
use super::interval::{Field, Interval, Unit};
use super::{incorrect, null};
use crate::context::{Context, NO_ZERO_DATE, out_of_range, sql_error};
use crate::expr::Vector;
use crate::expr::functions::cast::is_row_wise;
use crate::expr::functions::cast::temporal::{on_today, parse_time, rules, valid};
use crate::expr::kernel::{CallSite, Input, Kernel, Shape, Value, kernel};
use crate::value::{Kind, Type};
use crate::{Error, Result};

const FUNCTION_OVERFLOW: i32 = 1441;
/// TiDB rejects an interval with more years, months or days than this.
const COUNT_MAX: u64 = 3_650_000;

/// The kinds of interval, in the order of the signatures in [`FORMS`].
const AMOUNTS: [Kind; 4] = [Kind::Bytes, Kind::Int, Kind::Real, Kind::Decimal];

/// The kinds of the date and of the result, with four signatures that add and four that subtract.
#[rustfmt::skip]
const FORMS: [(Kind, Kind, [Sig; 8]); 7] = {
    use Sig::*;
    [
        (Kind::Bytes, Kind::Bytes, [
            AddDateStringString, AddDateStringInt, AddDateStringReal, AddDateStringDecimal,
            SubDateStringString, SubDateStringInt, SubDateStringReal, SubDateStringDecimal,
        ]),
        (Kind::Int, Kind::Bytes, [
            AddDateIntString, AddDateIntInt, AddDateIntReal, AddDateIntDecimal,
            SubDateIntString, SubDateIntInt, SubDateIntReal, SubDateIntDecimal,
        ]),
        (Kind::Real, Kind::Bytes, [
            AddDateRealString, AddDateRealInt, AddDateRealReal, AddDateRealDecimal,
            SubDateRealString, SubDateRealInt, SubDateRealReal, SubDateRealDecimal,
        ]),
        (Kind::Decimal, Kind::Bytes, [
            AddDateDecimalString, AddDateDecimalInt, AddDateDecimalReal, AddDateDecimalDecimal,
            SubDateDecimalString, SubDateDecimalInt, SubDateDecimalReal, SubDateDecimalDecimal,
        ]),
        (Kind::Time, Kind::Time, [
            AddDateDatetimeString, AddDateDatetimeInt, AddDateDatetimeReal, AddDateDatetimeDecimal,
            SubDateDatetimeString, SubDateDatetimeInt, SubDateDatetimeReal, SubDateDatetimeDecimal,
        ]),
        (Kind::Duration, Kind::Duration, [
            AddDateDurationString, AddDateDurationInt, AddDateDurationReal, AddDateDurationDecimal,
            SubDateDurationString, SubDateDurationInt, SubDateDurationReal, SubDateDurationDecimal,
        ]),
        (Kind::Duration, Kind::Time, [
            AddDateDurationStringDatetime, AddDateDurationIntDatetime,
            AddDateDurationRealDatetime, AddDateDurationDecimalDatetime,
            SubDateDurationStringDatetime, SubDateDurationIntDatetime,
            SubDateDurationRealDatetime, SubDateDurationDecimalDatetime,
        ]),
    ]
};

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    let (date, result, nth) = FORMS.iter().find_map(|(date, result, signatures)| {
        Some((*date, *result, signatures.iter().position(|&other| other == sig)?))
    })?;
    let kernel = if nth < AMOUNTS.len() { returning::<1>(result) } else { returning::<-1>(result) };
    let operands = [date, AMOUNTS[nth % AMOUNTS.len()], Kind::Bytes].map(Input::Of);
    Some(Kernel { shape: Shape::of(&operands, &[]), ..kernel }.stopping(0, is_valid_date))
}

/// TiDB checks only a date that it converts from a string or a number.
fn is_valid_date(cx: &mut Context<'_>, dates: &Vector<'_>, nth: usize) -> bool {
    let date = match dates {
        Vector::Int(items) => Value::Int(items.values[nth].into()),
        Vector::Real(items) => Value::Real(items.values[nth]),
        Vector::Decimal(items) => Value::Decimal(items.values[nth]),
        Vector::Bytes(items) => Value::Bytes(&items.values[nth]),
        _ => return true,
    };
    let checkpoint = cx.warnings_checkpoint();
    let day = Unit::simple(Field::Day, 1);
    let time = read_date(cx, Some(date), day);
    cx.rollback_warnings(checkpoint);
    matches!(time, Ok(Some(time)) if !has_zero_in_date(time))
}

fn returning<const SIGN: i64>(result: Kind) -> Kernel {
    match result {
        Kind::Time => kernel!(add_to_time::<SIGN>),
        Kind::Duration => kernel!(add_to_duration::<SIGN>),
        _ => kernel!(add_to_text::<SIGN>),
    }
}

/// A date that came from a string or a number returns as a string. It shows its fraction only if
/// it has one.
fn add_to_text<const SIGN: i64>(
    cx: &mut Context<'_>,
    site: &CallSite,
    date: Option<Value<'_>>,
    amount: Option<Value<'_>>,
    unit: &[u8],
) -> Result<Option<String>> {
    Ok(add_to_time::<SIGN>(cx, site, date, amount, unit)?.map(|time| {
        time.with_fsp(if time.parts().microsecond == 0 { Fsp::MIN } else { Fsp::MAX }).to_string()
    }))
}

fn add_to_time<const SIGN: i64>(
    cx: &mut Context<'_>,
    site: &CallSite,
    date: Option<Value<'_>>,
    amount: Option<Value<'_>>,
    unit: &[u8],
) -> Result<Option<Time>> {
    let unit = Unit::named(unit)?;
    let Some((time, mut interval)) = read_operands(cx, site, date, amount, unit)? else {
        return Ok(None);
    };
    interval.flaw.take().map_or(Ok(()), |flaw| cx.invalid_time(flaw))?;
    let parts = time.parts();
    if !Date::of(parts).exists() {
        let TimeParts { year, month, day, hour, minute, second, microsecond } = parts;
        let fields = format!("{{{year} {month} {day} {hour} {minute} {second} {microsecond}}}");
        return null(cx, incorrect("time", fields));
    }
    let Some(sum) = add(parts, &interval, SIGN) else { return null(cx, overflow("datetime")) };
    Ok(Time::new(sum, time.kind(), Fsp::MIN)
        .ok()
        .map(|sum| sum.with_fsp(Fsp::new(site.result.decimal))))
}

/// As in TiDB, only the interval has a limit. The sum can exceed the range of a TIME column.
fn add_to_duration<const SIGN: i64>(
    cx: &mut Context<'_>,
    site: &CallSite,
    duration: Option<Duration>,
    amount: Option<Value<'_>>,
    unit: &[u8],
) -> Result<Option<Duration>> {
    let amount = amount.filter(|_| duration.is_some() || !is_row_wise(site));
    let interval = match read_interval(cx, site, amount, Unit::named(unit)?) {
        Err(error) if duration.is_none() => return cx.downgrade(error).map(|()| None),
        interval => interval?,
    };
    let (Some(duration), Some(interval)) = (duration, interval) else { return Ok(None) };
    let nanos = duration.to_nanos().checked_add(interval.total_nanos().wrapping_mul(SIGN));
    match (nanos.filter(|_| !interval.exceeds_time), interval.flaw) {
        (None, _) => null(cx, overflow("time")),
        (_, Some(flaw)) => null(cx, flaw),
        (Some(nanos), None) => Ok(Some(Duration::from_nanos(nanos, Fsp::new(site.result.decimal)))),
    }
}

/// TiDB's vectorised evaluator converts both operands, even if one is NULL. Its row-wise evaluator
/// stops at an invalid date.
fn read_operands(
    cx: &mut Context<'_>,
    site: &CallSite,
    date: Option<Value<'_>>,
    amount: Option<Value<'_>>,
    unit: Unit,
) -> Result<Option<(Time, Interval)>> {
    if !is_row_wise(site) {
        let interval = read_interval(cx, site, amount, unit);
        return match (interval, read_date(cx, date, unit)) {
            // TiKV does not read the interval of an invalid date.
            (Err(error), Ok(None)) => cx.downgrade(error).map(|()| None),
            (interval, time) => Ok(interval?.zip(time?).map(|(interval, time)| (time, interval))),
        };
    }
    match read_date(cx, date, unit)? {
        Some(time) if has_zero_in_date(time) && site.result.ty == Type::Bytes => reject(cx, time),
        Some(time) => Ok(read_interval(cx, site, amount, unit)?.map(|interval| (time, interval))),
        None => Ok(None),
    }
}

fn read_interval(
    cx: &mut Context<'_>,
    site: &CallSite,
    amount: Option<Value<'_>>,
    unit: Unit,
) -> Result<Option<Interval>> {
    amount.map(|amount| Interval::new(cx, amount, site.operands[1].decimal, unit)).transpose()
}

/// Converts the first operand. The result is a DATE if neither it nor the unit has a time of day.
fn read_date(cx: &mut Context<'_>, date: Option<Value<'_>>, unit: Unit) -> Result<Option<Time>> {
    let Some(date) = date else { return Ok(None) };

    let rules = rules(cx);
    let time = match date {
        Value::Time(time) => Ok(time),
        Value::Bytes(text) => return parse_date(cx, text, unit),
        Value::Int(number) => Time::infer_from_i64(number as i64, rules),
        // On x86, TiDB converts a float beyond the integers to the smallest integer.
        Value::Real(number) if number >= i64::MAX as f64 => Time::infer_from_i64(i64::MIN, rules),
        Value::Real(number) => Time::infer_from_f64(number, rules),
        // TiDB fails here, with unfilled placeholders. To TiKV, this is just an invalid date.
        Value::Decimal(number) if number.to_i64().in_range().is_none() => {
            return null(cx, out_of_range("%s", "%s"));
        }
        Value::Decimal(number) => Time::infer_from_decimal(number, rules),
        // A TIME counts from the start of the current day.
        Value::Duration(duration) => on_today(cx, duration, TimeKind::DateTime),
        _ => unreachable!("compiler must convert a date to a number, a string or a time"),
    };

    let is_date = |time: Time| time.kind() == TimeKind::Date && !unit.has_clock();
    valid(
        cx,
        time.map(|time| if is_date(time) { time } else { time.with_kind(TimeKind::DateTime) }),
    )
}

fn parse_date(cx: &mut Context<'_>, text: &[u8], unit: Unit) -> Result<Option<Time>> {
    let is_date = !unit.has_clock() && Time::is_date_text(text);
    let kind = if is_date { TimeKind::Date } else { TimeKind::DateTime };
    let has_zero = |time: Time| time.parts().year == 0 || has_zero_in_date(time);
    match parse_time(cx, text, kind, Fsp::MAX) {
        Ok(time) if has_zero(time) && cx.has_mode(NO_ZERO_DATE) => {
            null(cx, incorrect("datetime", String::from_utf8_lossy(text)))
        }
        time => valid(cx, time),
    }
}

/// Returns `None` if the sum is outside the years 0 to 9999. In the year 0, the date becomes zero.
fn add(time: TimeParts, interval: &Interval, sign: i64) -> Option<TimeParts> {
    let &Interval { years, months, days, nanos, .. } = interval;
    if [years, months, days].iter().any(|count| count.unsigned_abs() > COUNT_MAX) {
        return None;
    }
    let date = Date::of(time).add_months(sign * (years * 12 + months));
    let midnight = (date.to_days() + sign * days).checked_mul(MICROS_PER_DAY)?;
    // An interval that has wrapped around need not be a whole number of microseconds.
    let rounded = nanos.wrapping_mul(sign).saturating_add(500).div_euclid(1000);
    let micros = calendar::micros_of_day(time) + rounded;
    let sum = calendar::from_micros(midnight.checked_add(micros)?)?;
    Some(if sum.year == 0 { TimeParts { month: 0, day: 0, ..sum } } else { sum })
}

fn overflow(type_name: &str) -> Error {
    sql_error(FUNCTION_OVERFLOW, format_args!("Datetime function: {type_name} field overflow"))
}
