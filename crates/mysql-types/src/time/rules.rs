//! The checks that a statement applies to a date, and rounding of fractional seconds.
//!
//! Errors quote the value as TiDB does, because clients see them as warnings.

use jiff::SignedDuration;
use jiff::civil::DateTime;

use super::{Fsp, Time, TimeKind, TimeParts};
use crate::{Error, Result, TimeZone};

/// The session settings that decide which dates are valid.
#[derive(Clone, Copy, Debug)]
pub struct DateRules<'a> {
    /// The session's time zone.
    pub zone: &'a TimeZone,
    /// Whether the month or the day can be zero. `0000-00-00` is always valid.
    pub allows_zero_in_date: bool,
    /// Whether every month has 31 days, as in `ALLOW_INVALID_DATES`.
    pub allows_invalid_dates: bool,
}

/// Calendar fields that have not been validated: year, month, day, hour, minute and second.
#[derive(Clone, Copy, Default)]
pub(super) struct Fields {
    pub(super) whole: [u64; 6],
    pub(super) microsecond: u32,
}

impl Time {
    /// Checks that the rules allow the date. A TIMESTAMP must also be in the range of its type.
    pub fn validate(self, rules: DateRules<'_>) -> Result<Self> {
        Fields::from(self).validate(self.kind, self.fsp, rules).map(|_| self)
    }

    /// Changes the type without validation. A DATE loses its time of day.
    pub fn with_kind(self, kind: TimeKind) -> Self {
        match kind {
            TimeKind::Date => Self { packed: self.packed >> 41 << 41, kind, fsp: Fsp::MIN },
            _ if self.kind == TimeKind::Date => Self { kind, fsp: Fsp::MIN, ..self },
            _ => Self { kind, ..self },
        }
    }

    /// Changes the printed precision without rounding. A DATE has no precision.
    pub fn with_fsp(self, fsp: Fsp) -> Self {
        if self.kind == TimeKind::Date { self } else { Self { fsp, ..self } }
    }

    /// Rounds half up to `fsp`. A DATE, the zero time and a time of that precision do not change.
    ///
    /// Fails if the carry leaves a day that is not in the calendar.
    pub fn round(self, fsp: Fsp, zone: &TimeZone) -> Result<Self> {
        if self.kind == TimeKind::Date || self.is_zero() || self.fsp == fsp {
            return Ok(self);
        }

        let parts = self.parts();
        let unit = fsp.unit_micros();
        let microsecond = (parts.microsecond + unit / 2) / unit * unit;
        let time = TimeParts { microsecond: microsecond % 1_000_000, ..parts };
        let time = Self::new(time, self.kind, fsp)?;
        if microsecond < 1_000_000 {
            return Ok(time);
        }

        // Carry into the next second. If calendar arithmetic fails, carry only within the day.
        time.next_second(zone).or_else(|_| {
            let seconds = time.second_of_day() + 1;
            let hour = (seconds / 3600) as u8;
            let minute = (seconds / 60 % 60) as u8;
            let second = (seconds % 60) as u8;
            Self::new(TimeParts { hour, minute, second, ..time.parts() }, self.kind, fsp)
                .map_err(|_| Error::incorrect("time", self))
        })
    }

    /// Returns the local time one second later. Fails if the time does not exist in `zone`.
    pub(super) fn next_second(self, zone: &TimeZone) -> Result<Self> {
        // The end of the year 9999 can be out of range in UTC. No zone changes its offset then.
        match Fields::from(self).whole {
            [9999, 12, 31, 23, 59, 59] => {
                let whole = [10_000, 1, 1, 0, 0, 0];
                Fields { whole, microsecond: 0 }.to_time(self.kind, self.fsp)
            }
            [9999, 12, ..] => self.add_micros(1_000_000),
            _ => zone.to_local(zone.to_utc_strict(self)?.add_micros(1_000_000)?),
        }
    }

    /// Adds to a calendar date. Fails for other dates, and outside the years 0 to 9999.
    pub(crate) fn add_micros(self, micros: i64) -> Result<Self> {
        let TimeParts { year, month, day, hour, minute, second, microsecond } = self.parts();
        let [month, day, hour, minute, second] =
            [month, day, hour, minute, second].map(|n| n as i8);

        let micros = micros.saturating_add(microsecond.into());
        let start = DateTime::new(year as i16, month, day, hour, minute, second, 0);
        let sum = match start.and_then(|time| time.checked_add(SignedDuration::from_micros(micros)))
        {
            Ok(sum) if sum.year() >= 0 => sum,
            _ => return Err(Fields::from(self).incorrect()),
        };

        let parts = TimeParts {
            year: sum.year() as u16,
            month: sum.month() as u8,
            day: sum.day() as u8,
            hour: sum.hour() as u8,
            minute: sum.minute() as u8,
            second: sum.second() as u8,
            microsecond: sum.subsec_nanosecond() as u32 / 1000,
        };
        Self::new(parts, self.kind, self.fsp)
    }

    pub(super) fn second_of_day(self) -> u32 {
        let TimeParts { hour, minute, second, .. } = self.parts();
        u32::from(hour) * 3600 + u32::from(minute) * 60 + u32::from(second)
    }
}

impl Fields {
    /// Returns whether TiDB's in-memory form holds the fields. If not, its error quotes the input.
    pub(super) fn is_representable(self) -> bool {
        self.whole.iter().zip([14, 4, 5, 5, 6, 6]).all(|(field, bits)| field >> bits == 0)
    }

    pub(super) fn validate(self, kind: TimeKind, fsp: Fsp, rules: DateRules<'_>) -> Result<Time> {
        if kind == TimeKind::Timestamp {
            let time = self.to_time(kind, fsp)?;
            let is_valid = time.is_zero() || rules.zone.to_utc_strict(time).is_ok_and(is_timestamp);
            return if is_valid { Ok(time) } else { Err(self.incorrect()) };
        }

        let [year, month, day, hour, minute, second] = self.whole;
        if [year, month, day] != [0; 3] && (month == 0 || day == 0) && !rules.allows_zero_in_date {
            return Err(Error::incorrect("datetime", format!("{year:04}-{month:02}-{day:02}")));
        }
        if self.whole > [9999, 12, 31, 23, 59, 59] {
            return Err(self.incorrect());
        }

        let is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
        let day_max = match month {
            _ if rules.allows_invalid_dates => 31,
            2 => 28 + u64::from(is_leap),
            4 | 6 | 9 | 11 => 30,
            _ => 31,
        };
        if month > 12 || day > day_max {
            return Err(Error::incorrect("datetime", format!("{year}-{month}-{day}")));
        }

        for (field, end) in [(hour, 24), (minute, 60), (second, 60)] {
            if field >= end {
                return Err(Error::incorrect("time", field));
            }
        }
        Ok(self.to_time(kind, fsp)?.with_kind(kind))
    }

    /// Checks only the range of each field. The fields must be representable.
    pub(super) fn to_time(self, kind: TimeKind, fsp: Fsp) -> Result<Time> {
        let [_, month, day, hour, minute, second] = self.whole.map(|field| field as u8);
        let year = self.whole[0] as u16;
        let microsecond = self.microsecond;
        Time::new(TimeParts { year, month, day, hour, minute, second, microsecond }, kind, fsp)
            .map_err(|_| self.incorrect())
    }

    pub(super) fn incorrect(self) -> Error {
        let Self { whole: [year, month, day, hour, minute, second], microsecond } = self;
        let value = format!("{{{year} {month} {day} {hour} {minute} {second} {microsecond}}}");
        Error::incorrect("time", value)
    }
}

impl From<Time> for Fields {
    fn from(time: Time) -> Self {
        let TimeParts { year, month, day, hour, minute, second, microsecond } = time.parts();
        let mut whole = [0, month, day, hour, minute, second].map(u64::from);
        whole[0] = year.into();
        Self { whole, microsecond }
    }
}

/// Returns whether a time in UTC is a positive 32-bit count of seconds since 1970.
fn is_timestamp(utc: Time) -> bool {
    ([1970, 1, 1, 0, 0, 1]..=[2038, 1, 19, 3, 14, 7]).contains(&Fields::from(utc).whole)
}
