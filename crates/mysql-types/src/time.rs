//! DATE, DATETIME and TIMESTAMP.
//!
//! A [`Time`] is a set of calendar fields without a zone. MySQL stores zero dates, zero months and
//! days, and dates such as February 31, so this module checks only the range of each field.
//! [`TimeZone`](crate::TimeZone) converts a TIMESTAMP from and to UTC.

mod number;
pub(crate) mod parse;
mod rules;

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};

pub use self::rules::DateRules;
use crate::{Decimal, Error, Result};

/// The precision that marks a DATE in [`Time::to_bits`].
const DATE_PRECISION: u8 = 7;

/// A date with an optional time of day.
///
/// Equality, order and hash depend only on the calendar fields, so a DATE equals the DATETIME at
/// its midnight.
#[derive(Clone, Copy)]
pub struct Time {
    packed: u64,
    kind: TimeKind,
    fsp: Fsp,
}

/// The SQL type of a [`Time`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TimeKind {
    /// DATE.
    Date,
    /// DATETIME.
    DateTime,
    /// TIMESTAMP, which is stored in UTC and computed in the session's time zone.
    Timestamp,
}

/// The calendar fields of a [`Time`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimeParts {
    /// 0 to 9999 in a column. TiDB's expressions can yield up to [`Time::YEAR_MAX`].
    pub year: u16,
    /// 0 to 12.
    pub month: u8,
    /// 0 to 31.
    pub day: u8,
    /// 0 to 23.
    pub hour: u8,
    /// 0 to 59.
    pub minute: u8,
    /// 0 to 59.
    pub second: u8,
    /// 0 to 999,999.
    pub microsecond: u32,
}

/// Fractional seconds precision: the number of digits, 0 to 6, that are printed after the seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fsp(u8);

impl Time {
    /// The largest year that TiDB's in-memory form holds. Rounding can carry into the year 10000.
    pub const YEAR_MAX: u16 = (1 << 14) - 1;

    /// Builds a time. Fails if a field is out of range.
    #[inline]
    pub fn new(parts: TimeParts, kind: TimeKind, fsp: Fsp) -> Result<Self> {
        if !parts.is_in_range() {
            return Err(Error::corrupt(kind.name(), "a date or time field is out of range"));
        }
        let months = u64::from(parts.year) * 13 + u64::from(parts.month);
        let fields = [(parts.day, 5), (parts.hour, 5), (parts.minute, 6), (parts.second, 6)];
        let seconds =
            fields.into_iter().fold(months, |high, (field, bits)| high << bits | u64::from(field));
        Ok(Self { packed: seconds << 24 | u64::from(parts.microsecond), kind, fsp })
    }

    /// Returns `0000-00-00 00:00:00`.
    pub fn zero(kind: TimeKind, fsp: Fsp) -> Self {
        Self { packed: 0, kind, fsp }
    }

    /// Decodes TiDB's stored form. Fails if a field is out of range.
    #[inline]
    pub fn from_packed(packed: u64, kind: TimeKind, fsp: Fsp) -> Result<Self> {
        let time = Self { packed, kind, fsp };
        if !time.parts().is_in_range() {
            return Err(Error::corrupt(kind.name(), "a date or time field is out of range"));
        }
        Ok(time)
    }

    /// Returns TiDB's stored form, which sorts like the time.
    ///
    /// From the top, it has `year * 13 + month` in 18 bits, the day in 5, the hour in 5, the minute
    /// in 6, the second in 6 and the microsecond in 24.
    #[inline]
    pub fn to_packed(self) -> u64 {
        self.packed
    }

    /// Returns the calendar fields.
    #[inline]
    pub fn parts(self) -> TimeParts {
        let months = self.packed >> 46;
        TimeParts {
            year: (months / 13) as u16,
            month: (months % 13) as u8,
            day: bits(self.packed, 41, 5) as u8,
            hour: bits(self.packed, 36, 5) as u8,
            minute: bits(self.packed, 30, 6) as u8,
            second: bits(self.packed, 24, 6) as u8,
            microsecond: bits(self.packed, 0, 24),
        }
    }

    /// Returns the SQL type.
    pub fn kind(self) -> TimeKind {
        self.kind
    }

    /// Returns the fractional seconds precision.
    pub fn fsp(self) -> Fsp {
        self.fsp
    }

    /// Returns whether every field is zero.
    pub fn is_zero(self) -> bool {
        self.packed == 0
    }

    /// Returns TiDB's in-memory form, which also holds the kind and the precision.
    ///
    /// From the top, it has the year in 14 bits, the month in 4, the day in 5, the hour in 5, the
    /// minute in 6, the second in 6, the microsecond in 20, the precision in 3 and a bit that marks
    /// a TIMESTAMP. A precision of 7 marks a DATE.
    #[inline]
    pub fn to_bits(self) -> u64 {
        let TimeParts { year, month, microsecond, .. } = self.parts();
        let precision = if self.kind == TimeKind::Date { DATE_PRECISION } else { self.fsp.0 };
        u64::from(year) << 50
            | u64::from(month) << 46
            | u64::from(bits(self.packed, 24, 22)) << 24
            | u64::from(microsecond) << 4
            | u64::from(precision << 1 | u8::from(self.kind == TimeKind::Timestamp))
    }

    /// The inverse of [`Self::to_bits`]. Fails if a field is out of range.
    pub fn from_bits(word: u64) -> Result<Self> {
        let (kind, fsp) = match (bits(word, 1, 3) as u8, word & 1) {
            (DATE_PRECISION, _) => (TimeKind::Date, Fsp::MIN),
            (digits, 0) => (TimeKind::DateTime, Fsp(digits)),
            (digits, _) => (TimeKind::Timestamp, Fsp(digits)),
        };
        Ok(Self { fsp, ..Self::from_bit_fields(word, kind)? })
    }

    /// Like [`Self::from_bits`], but ignores the lowest four bits, which binary JSON does not use.
    pub(crate) fn from_bit_fields(fields: u64, kind: TimeKind) -> Result<Self> {
        let parts = TimeParts {
            year: bits(fields, 50, 14) as u16,
            month: bits(fields, 46, 4) as u8,
            microsecond: bits(fields, 4, 20),
            ..Self { packed: fields, kind, fsp: Fsp::MAX }.parts()
        };
        Self::new(parts, kind, Fsp::MAX)
    }
}

impl TimeKind {
    /// Returns the SQL name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Date => "DATE",
            Self::DateTime => "DATETIME",
            Self::Timestamp => "TIMESTAMP",
        }
    }
}

impl TimeParts {
    #[inline]
    fn is_in_range(self) -> bool {
        self.year <= Time::YEAR_MAX
            && self.month <= 12
            && self.day <= 31
            && self.hour < 24
            && self.minute < 60
            && self.second < 60
            && self.microsecond < 1_000_000
    }
}

impl Fsp {
    /// Whole seconds.
    pub const MIN: Self = Self(0);
    /// Microseconds.
    pub const MAX: Self = Self(6);

    /// Converts the `decimal` attribute of a column. As in TiDB, an unspecified precision (-1)
    /// becomes 0, and a precision above 6 becomes 6.
    #[inline]
    pub fn new(decimal: i32) -> Self {
        Self(decimal.clamp(0, Self::MAX.0.into()) as u8)
    }

    /// Returns the number of digits.
    pub fn digits(self) -> u8 {
        self.0
    }

    /// Returns the microseconds that the last printed digit counts.
    pub(crate) fn unit_micros(self) -> u32 {
        10u32.pow((Self::MAX.0 - self.0).into())
    }

    /// Appends the leading digits of `microsecond` to a non-negative number, without rounding.
    pub(crate) fn join(self, whole: i64, microsecond: u32) -> Decimal {
        let fraction = i128::from(microsecond / self.unit_micros());
        Decimal::from_small(i128::from(whole) * 10i128.pow(self.0.into()) + fraction, self.0)
    }

    /// Prints the point and the leading digits of `microsecond`, without rounding.
    pub(crate) fn write_fraction(
        self,
        microsecond: u32,
        f: &mut fmt::Formatter<'_>,
    ) -> fmt::Result {
        if self == Self::MIN {
            return Ok(());
        }
        let fraction = microsecond / self.unit_micros();
        write!(f, ".{fraction:0width$}", width = self.0.into())
    }
}

impl Ord for Time {
    fn cmp(&self, other: &Self) -> Ordering {
        self.packed.cmp(&other.packed)
    }
}

impl PartialOrd for Time {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Time {
    fn eq(&self, other: &Self) -> bool {
        self.packed == other.packed
    }
}

impl Eq for Time {}

impl Hash for Time {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.packed.hash(state);
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TimeParts { year, month, day, hour, minute, second, microsecond } = self.parts();
        write!(f, "{year:04}-{month:02}-{day:02}")?;
        if self.kind == TimeKind::Date {
            return Ok(());
        }
        write!(f, " {hour:02}:{minute:02}:{second:02}")?;
        self.fsp.write_fraction(microsecond, f)
    }
}

impl fmt::Debug for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} '{self}'", self.kind.name())
    }
}

#[inline]
fn bits(word: u64, offset: u32, width: u32) -> u32 {
    (word >> offset & ((1 << width) - 1)) as u32
}
