//! Casts to DATE, DATETIME, TIMESTAMP and TIME. An invalid value becomes NULL.

use mysql_types::{
    DateRules, Decimal, Duration, Fsp, Json, JsonValue, Outcome, Time, TimeKind, TimeParts, float,
};
use proto::tipb::ScalarFuncSig as Sig;

use super::is_row_wise;
use crate::context::{
    ALLOW_INVALID_DATES, Context, IGNORE_ZERO_IN_DATE, NO_ZERO_DATE, NO_ZERO_IN_DATE, TRUNCATED,
    out_of_range, sql_error, truncation,
};
use crate::expr::convert::truncated_json;
use crate::expr::kernel::{CallSite, Kernel, Mode, kernel};
use crate::value::SqlType;
use crate::{Error, Result};

const INCORRECT_DATETIME: i32 = 8034;

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::CastIntAsTime => kernel!(int_as_time),
        Sig::CastRealAsTime => kernel!(real_as_time),
        Sig::CastDecimalAsTime => kernel!(decimal_as_time),
        Sig::CastStringAsTime => kernel!(string_as_time),
        Sig::CastTimeAsTime => kernel!(time_as_time),
        Sig::CastDurationAsTime => kernel!(duration_as_time),
        Sig::CastJsonAsTime => kernel!(json_as_time),
        Sig::CastIntAsDuration => kernel!(int_as_duration),
        Sig::CastRealAsDuration => kernel!(real_as_duration),
        Sig::CastDecimalAsDuration => kernel!(decimal_as_duration),
        Sig::CastStringAsDuration => kernel!(string_as_duration),
        Sig::CastTimeAsDuration => {
            kernel!(|site: &CallSite, value: Time| value.to_duration().round(fsp(site)))
        }
        Sig::CastDurationAsDuration => {
            kernel!(|site: &CallSite, value: Duration| value.with_fsp(Fsp::MAX).round(fsp(site)))
        }
        Sig::CastJsonAsDuration => kernel!(json_as_duration),
        _ => return None,
    })
}

fn int_as_time(cx: &mut Context<'_>, site: &CallSite, value: i64) -> Result<Option<Time>> {
    if site.operands[0].sql_type != SqlType::Year {
        let time = Time::from_number(value, kind(site), fsp(site), rules(cx));
        return valid(cx, time);
    }
    // TiDB ignores the result type for a YEAR. A cast to YEAR can yield any number.
    let parts = TimeParts { year: value as u16 & Time::YEAR_MAX, ..TimeParts::default() };
    let kind = if value == 0 { TimeKind::Date } else { TimeKind::DateTime };
    valid(cx, Time::new(parts, kind, Fsp::MIN))
}

fn real_as_time(cx: &mut Context<'_>, site: &CallSite, value: f64) -> Result<Option<Time>> {
    if value == 0.0 && value.is_sign_positive() {
        return Ok(Some(Time::zero(TimeKind::DateTime, Fsp::MIN)));
    }
    let time = Time::from_f64(value, kind(site), fsp(site), rules(cx));
    valid(cx, time)
}

fn decimal_as_time(cx: &mut Context<'_>, site: &CallSite, value: Decimal) -> Result<Option<Time>> {
    let time = Time::from_decimal(value, kind(site), fsp(site), rules(cx));
    valid(cx, time)
}

fn string_as_time(cx: &mut Context<'_>, site: &CallSite, text: &[u8]) -> Result<Option<Time>> {
    match parse_time(cx, text, kind(site), fsp(site)) {
        Ok(zero) if zero.is_zero() && cx.has_mode(NO_ZERO_DATE) => {
            let value = zero.to_string();
            valid(cx, Err(mysql_types::Error::Incorrect { type_name: "datetime", value }))
        }
        time => valid(cx, time),
    }
}

fn time_as_time(cx: &mut Context<'_>, site: &CallSite, value: Time) -> Result<Option<Time>> {
    let converted = value.with_kind(kind(site));
    let is_checked = value.kind() != converted.kind() && !value.is_zero();

    // A day such as February 31 was stored with ALLOW_INVALID_DATES, in which TiDB's cast keeps it.
    // TiKV keeps it too, unless it has to round the time.
    let mut rules = rules(cx);
    rules.allows_invalid_dates |=
        converted.kind() == TimeKind::Date || fsp(site).digits() > value.fsp().digits();

    let checked = if is_checked { converted.validate(rules) } else { Ok(converted) };
    Ok(valid(cx, checked)?.map(|time| round(cx, time, fsp(site))))
}

fn duration_as_time(
    cx: &mut Context<'_>,
    site: &CallSite,
    value: Duration,
) -> Result<Option<Time>> {
    // The vectorised cast gives the operand the precision of the result, which prevents rounding.
    let time = on_today(cx, as_result(site, value), kind(site));
    Ok(valid(cx, time)?.map(|time| round(cx, time, fsp(site))))
}

fn json_as_time(cx: &mut Context<'_>, site: &CallSite, json: Json<'_>) -> Result<Option<Time>> {
    match json.value() {
        JsonValue::Time(time) => Ok(Some(time.with_fsp(fsp(site)).with_kind(kind(site)))),
        JsonValue::Duration(value) => {
            let time = on_today(cx, value, kind(site));
            Ok(valid(cx, time)?.map(|time| round(cx, time, fsp(site))))
        }
        JsonValue::String(_) => {
            // TiKV treats an invalid JSON string as a truncation, which fails a strict write.
            match parse_time(cx, &unquote(json)?, kind(site), fsp(site)) {
                Ok(time) => Ok(Some(time)),
                Err(error) => cx.tolerate(time_error(error)).map(|()| None),
            }
        }
        _ => truncated_json(cx, &kind(site).name().to_ascii_lowercase(), json).map(|()| None),
    }
}

fn int_as_duration(cx: &mut Context<'_>, site: &CallSite, value: i64) -> Result<Option<Duration>> {
    match Duration::from_number(value, fsp(site)) {
        Ok(Outcome::Exact(duration)) => return Ok(Some(as_result(site, duration))),
        Ok(_) => cx.tolerate(out_of_range("Duration", &value.to_string()))?,
        Err(_) => cx.truncated("time", value.unsigned_abs().to_string().as_bytes())?,
    }
    Ok(None)
}

fn real_as_duration(cx: &mut Context<'_>, site: &CallSite, value: f64) -> Result<Option<Duration>> {
    Ok(parse_duration(cx, site, float::positional(value).as_bytes())?.and_then(Outcome::exact))
}

fn decimal_as_duration(
    cx: &mut Context<'_>,
    site: &CallSite,
    value: Decimal,
) -> Result<Option<Duration>> {
    Ok(parse_duration(cx, site, value.to_string().as_bytes())?.and_then(Outcome::exact))
}

fn string_as_duration(
    cx: &mut Context<'_>,
    site: &CallSite,
    text: &[u8],
) -> Result<Option<Duration>> {
    Ok(parse_duration(cx, site, text)?.map(Outcome::value))
}

/// TiDB does not round a temporal JSON value, and turns an invalid JSON string into zero.
fn json_as_duration(
    cx: &mut Context<'_>,
    site: &CallSite,
    json: Json<'_>,
) -> Result<Option<Duration>> {
    let duration = match json.value() {
        JsonValue::Time(time) => time.to_duration().with_fsp(fsp(site)),
        JsonValue::Duration(duration) => as_result(site, duration),
        JsonValue::String(_) => string_as_duration(cx, site, &unquote(json)?)?.unwrap_or_default(),
        _ => {
            let name = if is_row_wise(site) { "TIME" } else { "time" };
            return truncated_json(cx, name, json).map(|()| None);
        }
    };
    Ok(Some(duration))
}

/// Gives a duration the precision of the result type, as only TiDB's vectorised evaluator does.
fn as_result(site: &CallSite, value: Duration) -> Duration {
    if site.mode == Mode::RowWise { value } else { value.with_fsp(fsp(site)) }
}

/// Parses a time, and warns of any text that the parser ignores.
pub(crate) fn parse_time(
    cx: &mut Context<'_>,
    text: &[u8],
    kind: TimeKind,
    fsp: Fsp,
) -> mysql_types::Result<Time> {
    let mut truncations = 0;
    let time = Time::parse_with(text, kind, fsp, rules(cx), &mut || truncations += 1);
    warn_of_truncations(cx, text, truncations);
    time
}

fn parse_duration(
    cx: &mut Context<'_>,
    site: &CallSite,
    text: &[u8],
) -> Result<Option<Outcome<Duration>>> {
    let mut truncations = 0;
    let outcome = Duration::parse_with(text, fsp(site), rules(cx), &mut || truncations += 1).ok();
    warn_of_truncations(cx, text.trim_ascii(), truncations);
    match outcome {
        Some(Outcome::Exact(_)) => {}
        Some(Outcome::Truncated(_)) => {
            cx.truncated("time", text).or_else(|error| cx.downgrade(error))?;
        }
        Some(Outcome::Overflow(_)) | None => cx.truncated("time", text)?,
    }
    Ok(outcome.map(|outcome| outcome.map(|duration| duration.with_fsp(fsp(site)))))
}

fn warn_of_truncations(cx: &mut Context<'_>, text: &[u8], count: usize) {
    for _ in 0..count {
        cx.warn(TRUNCATED, truncation("datetime", text));
    }
}

/// Adds a duration to the last midnight in the session's zone. As in TiDB, even a DATE keeps the
/// time of day, which affects comparisons.
pub(crate) fn on_today(
    cx: &Context<'_>,
    value: Duration,
    kind: TimeKind,
) -> mysql_types::Result<Time> {
    let epoch = TimeParts { year: 1970, month: 1, day: 1, ..TimeParts::default() };
    let elapsed = cx.wall_clock().as_nanos().try_into().unwrap_or(i64::MAX);
    let epoch = Time::new(epoch, TimeKind::Date, Fsp::MIN)?;
    let now = cx.time_zone().to_local(Duration::from_nanos(elapsed, Fsp::MIN).to_time(epoch)?)?;
    Time::new(value.to_time(now)?.parts(), kind, value.fsp())?.validate(rules(cx))
}

/// A carry out of a day that is not in the calendar gives the zero time, as in TiKV. TiDB's error
/// could come from a row that the rest of the filter excludes.
pub(super) fn round(cx: &Context<'_>, time: Time, fsp: Fsp) -> Time {
    time.round(fsp, cx.time_zone()).unwrap_or_else(|_| Time::zero(time.kind(), fsp))
}

/// Returns NULL for an invalid time.
pub(crate) fn valid(cx: &mut Context<'_>, time: mysql_types::Result<Time>) -> Result<Option<Time>> {
    match time {
        Ok(time) => Ok(Some(time)),
        Err(error) => cx.invalid_time(time_error(error)).map(|()| None),
    }
}

pub(super) fn time_error(error: mysql_types::Error) -> Error {
    match error {
        mysql_types::Error::Incorrect { type_name, value } => {
            sql_error(TRUNCATED, format_args!("Incorrect {type_name} value: '{value}'"))
        }
        mysql_types::Error::UnparsableTime { text } => {
            sql_error(INCORRECT_DATETIME, format_args!("Incorrect datetime value: '{text}'"))
        }
        other => sql_error(TRUNCATED, other),
    }
}

fn unquote(json: Json<'_>) -> Result<std::borrow::Cow<'_, [u8]>> {
    json.unquote().map_err(|error| sql_error(error.code(), error))
}

pub(crate) fn rules<'c>(cx: &'c Context<'_>) -> DateRules<'c> {
    DateRules {
        zone: cx.time_zone(),
        allows_zero_in_date: cx.has_flag(IGNORE_ZERO_IN_DATE) || !cx.has_mode(NO_ZERO_IN_DATE),
        allows_invalid_dates: cx.has_mode(ALLOW_INVALID_DATES),
    }
}

fn kind(site: &CallSite) -> TimeKind {
    site.result.sql_type.time_kind().unwrap_or(TimeKind::DateTime)
}

fn fsp(site: &CallSite) -> Fsp {
    Fsp::new(site.result.decimal)
}
