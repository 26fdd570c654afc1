//! Date and time functions.
//!
//! An invalid date usually makes the result NULL and raises a warning.

mod add;
mod calendar;
mod clock;
mod date;
mod format;
mod interval;

use std::fmt::Display;

use mysql_types::{DateRules, Duration, Fsp, Time, TimeZone};
use proto::tipb::ScalarFuncSig as Sig;

use crate::context::{Context, TRUNCATED, sql_error};
use crate::expr::Vector;
use crate::expr::kernel::{CallSite, Kernel, kernel};
use crate::{Error, Result};

const NANOS_PER_SECOND: i64 = 1_000_000_000;

pub(super) fn lookup(sig: Sig) -> Option<Kernel> {
    Some(match sig {
        Sig::Date => kernel!(date::date),
        Sig::Year => kernel!(|time: Time| i64::from(time.parts().year)),
        Sig::Month => kernel!(|time: Time| i64::from(time.parts().month)),
        Sig::MonthName => kernel!(date::month_name),
        Sig::DayOfMonth => kernel!(|time: Time| i64::from(time.parts().day)),
        Sig::DayOfWeek => kernel!(date::day_of_week),
        Sig::DayOfYear => kernel!(date::day_of_year),
        Sig::WeekWithMode => kernel!(date::week).stopping(0, |_, times, nth| {
            matches!(times, Vector::Time(times) if !times.values[nth].is_zero())
        }),
        // TiDB does not send `default_week_format`, whose default is 0.
        Sig::WeekWithoutMode => kernel!(date::week_in::<0>),
        Sig::WeekOfYear => kernel!(date::week_in::<3>),
        Sig::DateFormatSig => kernel!(date::date_format),
        Sig::DateDiff => kernel!(date::date_diff),
        Sig::TimestampDiff => kernel!(date::timestamp_diff),
        Sig::FromDays => kernel!(date::from_days),
        Sig::MakeDate => kernel!(date::make_date),
        Sig::PeriodAdd => kernel!(date::period_add),
        Sig::PeriodDiff => kernel!(date::period_diff),

        Sig::Hour => kernel!(|span: Duration| seconds(span).abs() / 3600),
        Sig::Minute => kernel!(|span: Duration| seconds(span).abs() / 60 % 60),
        Sig::Second => kernel!(|span: Duration| seconds(span).abs() % 60),
        Sig::MicroSecond => {
            kernel!(|span: Duration| (span.to_nanos() % NANOS_PER_SECOND).abs() / 1000)
        }
        Sig::TimeToSec => kernel!(seconds),
        Sig::MakeTime => kernel!(make_time).stopping(1, |_, minutes, nth| {
            matches!(minutes, Vector::Int(minutes) if (0..60).contains(&minutes.values[nth]))
        }),

        Sig::FromUnixTime1Arg => kernel!(clock::from_unixtime),
        Sig::FromUnixTime2Arg => kernel!(clock::format_unixtime),
        Sig::UnixTimestampInt => kernel!(clock::unix_timestamp),
        Sig::UnixTimestampDec => kernel!(clock::unix_timestamp_decimal),
        Sig::SysDateWithFsp => kernel!(clock::sysdate),
        Sig::SysDateWithoutFsp => kernel!(|cx: &mut Context<'_>| clock::sysdate(cx, 0)),
        _ => return add::lookup(sig),
    })
}

fn seconds(span: Duration) -> i64 {
    span.to_nanos() / NANOS_PER_SECOND
}

/// Clamps the result to the range of TIME without a warning.
fn make_time(site: &CallSite, hour: i128, minute: i64, second: f64) -> Result<Option<Duration>> {
    if !(0..60).contains(&minute) || !(0.0..60.0).contains(&second) {
        return Ok(None);
    }
    let fsp = Fsp::new(site.result.decimal);
    if (838, 59, 59.0) < (hour.abs(), minute, second) {
        return Ok(Some(Duration::from_nanos(hour.signum() as i64 * Duration::NANOS_MAX, fsp)));
    }

    let text = format!("{hour:02}:{minute:02}:{second}");
    let zone = &TimeZone::UTC;
    let rules = DateRules { zone, allows_zero_in_date: false, allows_invalid_dates: false };
    let span = Duration::parse(text.as_bytes(), fsp, rules).ok().and_then(|span| span.exact());
    let error = || sql_error(TRUNCATED, format_args!("Truncated incorrect time value: '{text}'"));
    span.map(Some).ok_or_else(error)
}

/// Returns NULL if the statement tolerates `error`.
fn null<T>(cx: &mut Context<'_>, error: Error) -> Result<Option<T>> {
    cx.invalid_time(error).map(|()| None)
}

fn incorrect(type_name: &str, value: impl Display) -> Error {
    sql_error(TRUNCATED, format_args!("Incorrect {type_name} value: '{:.128}'", value.to_string()))
}
