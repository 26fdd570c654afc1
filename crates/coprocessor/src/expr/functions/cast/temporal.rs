//! Casts to DATE, DATETIME, TIMESTAMP and TIME. An invalid value becomes NULL.

use mysql_types::{
    DateRules, Decimal, Duration, Fsp, Json, JsonValue, Outcome, Time, TimeKind, TimeParts, float,
};
use proto::tipb::ScalarFuncSig as Sig;

use crate::context::{Context, IGNORE_ZERO_IN_DATE, TRUNCATED, out_of_range, sql_error};
use crate::expr::kernel::{CallSite, Kernel, kernel};
use crate::value::SqlType;
use crate::{Error, Result};

const INCORRECT_DATETIME: i32 = 8034;
const NO_ZERO_DATE: u64 = 1 << 24;
const ALLOW_INVALID_DATES: u64 = 1 << 25;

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
    // TiDB ignores the result type for a YEAR.
    let parts = TimeParts { year: value.try_into().unwrap_or(u16::MAX), ..TimeParts::default() };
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
    match parse_time(cx, site, text)? {
        Some(zero) if zero.is_zero() && cx.sql_mode() & NO_ZERO_DATE != 0 => {
            let value = zero.to_string();
            valid(cx, Err(mysql_types::Error::Incorrect { type_name: "datetime", value }))
        }
        time => Ok(time),
    }
}

fn time_as_time(cx: &mut Context<'_>, site: &CallSite, value: Time) -> Result<Option<Time>> {
    let converted = value.with_kind(kind(site));
    let is_checked = value.kind() != converted.kind() && !value.is_zero();
    let checked = if is_checked { converted.validate(rules(cx)) } else { Ok(converted) };
    valid(cx, checked)?.map(|time| round(cx, time, fsp(site))).transpose()
}

fn duration_as_time(
    cx: &mut Context<'_>,
    site: &CallSite,
    value: Duration,
) -> Result<Option<Time>> {
    // TiDB labels the operand with the precision of the result, so it does not round.
    let time = on_today(cx, value.with_fsp(fsp(site)), kind(site));
    valid(cx, time)
}

fn json_as_time(cx: &mut Context<'_>, site: &CallSite, json: Json<'_>) -> Result<Option<Time>> {
    match json.value() {
        JsonValue::Time(time) => Ok(Some(time.with_fsp(fsp(site)).with_kind(kind(site)))),
        JsonValue::Duration(value) => {
            let time = on_today(cx, value, kind(site));
            valid(cx, time)?.map(|time| round(cx, time, fsp(site))).transpose()
        }
        JsonValue::String(_) => parse_time(cx, site, &unquote(json)?),
        _ => {
            let name = kind(site).name().to_ascii_lowercase();
            cx.truncated(&name, json.to_string().as_bytes()).map(|()| None)
        }
    }
}

fn int_as_duration(cx: &mut Context<'_>, site: &CallSite, value: i64) -> Result<Option<Duration>> {
    match Duration::from_number(value, fsp(site)) {
        Ok(Outcome::Exact(duration)) => return Ok(Some(duration.with_fsp(fsp(site)))),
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
        JsonValue::Time(time) => time.to_duration(),
        JsonValue::Duration(duration) => duration,
        JsonValue::String(_) => string_as_duration(cx, site, &unquote(json)?)?.unwrap_or_default(),
        _ => return cx.truncated("time", json.to_string().as_bytes()).map(|()| None),
    };
    Ok(Some(duration.with_fsp(fsp(site))))
}

fn parse_time(cx: &mut Context<'_>, site: &CallSite, text: &[u8]) -> Result<Option<Time>> {
    let mut truncations = 0;
    let time = Time::parse_with(text, kind(site), fsp(site), rules(cx), &mut || truncations += 1);
    warn_of_truncations(cx, text, truncations);
    valid(cx, time)
}

fn parse_duration(
    cx: &mut Context<'_>,
    site: &CallSite,
    text: &[u8],
) -> Result<Option<Outcome<Duration>>> {
    let mut truncations = 0;
    let outcome = Duration::parse_with(text, fsp(site), rules(cx), &mut || truncations += 1).ok();
    warn_of_truncations(cx, text.trim_ascii(), truncations);
    if outcome.and_then(Outcome::exact).is_none() {
        cx.truncated("time", text)?;
    }
    Ok(outcome.map(|outcome| outcome.map(|duration| duration.with_fsp(fsp(site)))))
}

pub(crate) fn warn_of_truncations(cx: &mut Context<'_>, text: &[u8], count: usize) {
    for _ in 0..count {
        let text = String::from_utf8_lossy(&text[..text.len().min(512)]);
        cx.warn(TRUNCATED, format_args!("Truncated incorrect datetime value: '{text:.128}'"));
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

/// Rounds to `fsp`. Where TiDB carries into the year 10000, the result is the last second of 9999.
fn round(cx: &Context<'_>, time: Time, fsp: Fsp) -> Result<Time> {
    match time.round(fsp, cx.time_zone()) {
        Err(_) if is_in_last_second(time) => {
            let microsecond = 1_000_000 - 10u32.pow(6 - u32::from(fsp.digits()));
            Time::new(TimeParts { microsecond, ..time.parts() }, time.kind(), fsp)
        }
        rounded => rounded,
    }
    .map_err(time_error)
}

pub(super) fn is_in_last_second(time: Time) -> bool {
    time.to_i64() == 99_991_231_235_959
}

fn valid(cx: &mut Context<'_>, time: mysql_types::Result<Time>) -> Result<Option<Time>> {
    time.map(Some).or_else(|error| cx.tolerate(time_error(error)).map(|()| None))
}

pub(crate) fn time_error(error: mysql_types::Error) -> Error {
    match error {
        mysql_types::Error::Incorrect { type_name, value } => {
            sql_error(TRUNCATED, format_args!("Incorrect {type_name} value: '{value}'"))
        }
        mysql_types::Error::UnparsableTime { text, .. } => {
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
        allows_zero_in_date: cx.has_flag(IGNORE_ZERO_IN_DATE),
        allows_invalid_dates: cx.sql_mode() & ALLOW_INVALID_DATES != 0,
    }
}

fn kind(site: &CallSite) -> TimeKind {
    site.result.sql_type.time_kind().unwrap_or(TimeKind::DateTime)
}

fn fsp(site: &CallSite) -> Fsp {
    Fsp::new(site.result.decimal)
}
