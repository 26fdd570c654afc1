//! The functions that convert between Unix time and the session's time zone.

use mysql_types::{Decimal, Fsp, Rounding, Time, TimeKind};

use super::calendar::{self, MICROS_PER_SECOND, UNIX_EPOCH_MICROS};
use super::{format, incorrect};
use crate::Result;
use crate::context::Context;
use crate::expr::kernel::CallSite;

/// 3001-01-18 23:59:59 UTC, the last second that MySQL's functions of Unix time accept.
const UNIX_SECONDS_MAX: i64 = 32_536_771_199;

pub(super) fn sysdate(cx: &mut Context<'_>, digits: i64) -> Result<Time> {
    let now = Decimal::from(cx.wall_clock().as_nanos() as i128).shift(-9).value();
    to_local(cx, now, Fsp::new(digits.clamp(0, 6) as i32)).ok_or_else(|| incorrect("time", now))
}

pub(super) fn from_unixtime(
    cx: &mut Context<'_>,
    site: &CallSite,
    seconds: Decimal,
) -> Option<Time> {
    let digits = site.result.decimal;
    to_local(cx, seconds, if digits < 0 { Fsp::MAX } else { Fsp::new(digits) })
}

pub(super) fn format_unixtime(
    cx: &mut Context<'_>,
    site: &CallSite,
    seconds: Decimal,
    pattern: &[u8],
) -> Result<Option<String>> {
    from_unixtime(cx, site, seconds).map(|time| format::format(cx, time, pattern)).transpose()
}

/// A time that a clock change skips counts as the instant of that change.
pub(super) fn unix_timestamp(cx: &mut Context<'_>, time: Time) -> i64 {
    unix_micros(cx.time_zone().to_utc(time).ok()).map_or(0, |micros| micros / MICROS_PER_SECOND)
}

/// Unlike [`unix_timestamp`], this returns 0 for a time that a clock change skips. So does TiDB.
pub(super) fn unix_timestamp_decimal(cx: &mut Context<'_>, site: &CallSite, time: Time) -> Decimal {
    unix_micros(cx.time_zone().to_utc_strict(time).ok()).map_or(Decimal::ZERO, |micros| {
        let digits = Fsp::new(site.result.decimal).digits();
        Decimal::from(micros).shift(-6).value().round(digits.into(), Rounding::Truncate).value()
    })
}

/// Rounds to `fsp`. Returns `None` if `seconds` is out of range.
fn to_local(cx: &Context<'_>, seconds: Decimal, fsp: Fsp) -> Option<Time> {
    if seconds.is_negative() || seconds.to_i64().value() > UNIX_SECONDS_MAX {
        return None;
    }
    let rounded = seconds.round(fsp.digits().into(), Rounding::HalfUp).value();
    let utc = calendar::from_micros(UNIX_EPOCH_MICROS + rounded.shift(6).value().to_i64().value())?;
    cx.time_zone().to_local(Time::new(utc, TimeKind::DateTime, fsp).ok()?).ok()
}

/// Returns `None` outside the range of UNIX_TIMESTAMP, which starts one second after the epoch.
fn unix_micros(utc: Option<Time>) -> Option<i64> {
    let micros = calendar::to_micros(utc?.parts()) - UNIX_EPOCH_MICROS;
    (1..=UNIX_SECONDS_MAX).contains(&(micros / MICROS_PER_SECOND)).then_some(micros)
}
