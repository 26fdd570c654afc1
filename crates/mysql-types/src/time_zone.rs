//! The time zone of a SQL session, and the conversion of times between that zone and UTC.
//!
//! Zones come from the machine's tzdata, which operators keep current. A database that is compiled
//! into the binary supplies any zone that the machine lacks. Only the lookup reads files.

use jiff::civil::DateTime;
use jiff::tz::{self, Offset, TimeZoneDatabase};
use jiff::{SignedDuration, Timestamp};

use crate::{Error, Result, Time, TimeParts};

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// TiDB moves a skipped time by at most four hours. Only a move of the date line skips more.
const GAP_ADJUSTMENT_MAX_S: i64 = 4 * 3600;

/// A named zone or a fixed offset. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct TimeZone(tz::TimeZone);

impl TimeZone {
    /// UTC.
    pub const UTC: Self = Self(tz::TimeZone::UTC);

    /// Looks up the zone of a coprocessor request.
    ///
    /// An empty name selects `offset_s`, in seconds east of UTC. `System` selects the zone of this
    /// process, or UTC if none is configured. Any other name must be in the IANA database.
    pub fn from_request(name: &str, offset_s: i64) -> Result<Self> {
        if name.is_empty() {
            let offset =
                i32::try_from(offset_s).ok().and_then(|seconds| Offset::from_seconds(seconds).ok());
            let offset =
                offset.ok_or_else(|| Error::UnknownTimeZone(format!("{offset_s:+} seconds")))?;
            return Ok(Self(tz::TimeZone::fixed(offset)));
        }
        if name == "UTC" {
            return Ok(Self::UTC);
        }
        if name.eq_ignore_ascii_case("System") {
            return Ok(tz::TimeZone::try_system().map_or(Self::UTC, Self));
        }
        Self::named(tz::db(), name)
    }

    /// Returns whether the zone is known to leave every time unchanged.
    pub fn is_utc(&self) -> bool {
        self.0.to_fixed_offset().is_ok_and(Offset::is_zero)
    }

    /// Converts a time in UTC to this zone. The zero time stays zero.
    ///
    /// Fails if the date is not in the calendar, or if the result is outside the years 0 to 9999.
    pub fn to_local(&self, utc: Time) -> Result<Time> {
        if utc.is_zero() {
            return Ok(utc);
        }
        let utc_s = to_seconds(utc)?;
        with_seconds(utc, utc_s + self.offset_s(utc_s))
    }

    /// Converts a time in this zone to UTC. The zero time stays zero.
    ///
    /// A local time that a clock change repeats resolves as in Go's `time.Date`: to the first
    /// occurrence in zones west of UTC, and to the second in zones east of it. A local time that a
    /// clock change skips becomes the instant of that change, as in TiDB's `CONVERT_TZ`.
    ///
    /// Fails like [`Self::to_local`], and for some times in a gap of more than four hours.
    pub fn to_utc(&self, local: Time) -> Result<Time> {
        if local.is_zero() {
            return Ok(local);
        }
        let local_s = to_seconds(local)?;
        let estimate_s = local_s - self.offset_s(local_s);
        let utc_s = local_s - self.offset_s(estimate_s);
        let corrected_s = local_s - self.offset_s(utc_s);
        if corrected_s == utc_s {
            return with_seconds(local, utc_s);
        }
        // The offsets before and after the gap give one instant on each side of the change.
        let change = self.0.following(to_instant(utc_s.min(corrected_s))).next();
        let change_s = change.map(|change| change.timestamp().as_second());
        let change_s = change_s.filter(|change_s| (change_s - utc_s).abs() <= GAP_ADJUSTMENT_MAX_S);
        let whole =
            Time::new(TimeParts { microsecond: 0, ..local.parts() }, local.kind(), local.fsp())?;
        with_seconds(whole, change_s.ok_or_else(|| incorrect(local))?)
    }

    /// Like [`Self::to_utc`], but also fails if a clock change skips the time. TiDB applies this
    /// check when it encodes a TIMESTAMP.
    pub fn to_utc_strict(&self, local: Time) -> Result<Time> {
        let utc = self.to_utc(local)?;
        if self.to_local(utc)? != local {
            return Err(incorrect(local));
        }
        Ok(utc)
    }

    fn named(installed: &TimeZoneDatabase, name: &str) -> Result<Self> {
        let zone = installed.get(name).or_else(|_| TimeZoneDatabase::bundled().get(name));
        let zone = zone.ok().filter(|zone| !zone.is_unknown());
        zone.map(Self).ok_or_else(|| Error::UnknownTimeZone(name.chars().take(64).collect()))
    }

    fn offset_s(&self, utc_s: i64) -> i64 {
        self.0.to_offset(to_instant(utc_s)).seconds().into()
    }
}

impl Default for TimeZone {
    fn default() -> Self {
        Self::UTC
    }
}

/// jiff's timestamps end a day before the year 9999 does. No zone changes its offset on that day.
fn to_instant(utc_s: i64) -> Timestamp {
    Timestamp::from_second(utc_s).unwrap_or(Timestamp::MAX)
}

/// Returns the whole seconds from 1970-01-01 00:00:00 to `time` on a clock that never changes.
fn to_seconds(time: Time) -> Result<i64> {
    Ok(to_civil(time)?.duration_since(EPOCH).as_secs())
}

/// Drops the microseconds. Fails if the date is not in the calendar.
fn to_civil(time: Time) -> Result<DateTime> {
    let TimeParts { year, month, day, hour, minute, second, .. } = time.parts();
    let civil = DateTime::new(
        year as i16,
        month as i8,
        day as i8,
        hour as i8,
        minute as i8,
        second as i8,
        0,
    );
    civil.map_err(|_| incorrect(time))
}

/// The inverse of [`to_seconds`]. The result keeps the type and the microseconds of `time`.
fn with_seconds(time: Time, seconds: i64) -> Result<Time> {
    let civil =
        EPOCH.checked_add(SignedDuration::from_secs(seconds)).map_err(|_| incorrect(time))?;
    let parts = TimeParts {
        year: civil.year().try_into().map_err(|_| incorrect(time))?,
        month: civil.month() as u8,
        day: civil.day() as u8,
        hour: civil.hour() as u8,
        minute: civil.minute() as u8,
        second: civil.second() as u8,
        microsecond: time.parts().microsecond,
    };
    Time::new(parts, time.kind(), time.fsp())
}

fn incorrect(time: Time) -> Error {
    Error::incorrect(time.kind().name(), time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_resolve_without_installed_tzdata() {
        let zone = TimeZone::named(&TimeZoneDatabase::none(), "Asia/Kathmandu").unwrap();
        assert_eq!(zone.offset_s(1_700_000_000), 5 * 3600 + 45 * 60);
    }
}
