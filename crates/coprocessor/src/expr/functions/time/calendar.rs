//! Calendar arithmetic: day numbers, weekdays and weeks.
//!
//! TiDB uses two calendars. Date arithmetic and weekdays follow the proleptic Gregorian calendar.
//! Differences and week numbers follow MySQL's, in which the year 0 has no leap day. The day
//! numbers of the two agree from 0000-03-01 on. In both, a day beyond the end of its month, such as
//! February 31, counts on into the next month.

use mysql_types::TimeParts;

pub(super) const MICROS_PER_SECOND: i64 = 1_000_000;
pub(super) const MICROS_PER_DAY: i64 = 86_400 * MICROS_PER_SECOND;
/// 1970-01-01 00:00:00, in the scale of [`to_micros`].
pub(super) const UNIX_EPOCH_MICROS: i64 = 719_528 * MICROS_PER_DAY;

/// A date whose year may be outside SQL's range. The month is 1 to 12.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Date {
    pub(super) year: i64,
    pub(super) month: i64,
    pub(super) day: i64,
}

/// The rules for numbering weeks that the second argument of WEEK selects.
#[derive(Clone, Copy)]
pub(super) struct WeekMode(pub(super) i64);

impl Date {
    pub(super) fn of(parts: TimeParts) -> Date {
        Date { year: parts.year.into(), month: parts.month.into(), day: parts.day.into() }
    }

    pub(super) fn new_year(year: i64) -> Date {
        Date { year, month: 1, day: 1 }
    }

    /// The inverse of [`Date::to_days`].
    pub(super) fn from_days(days: i64) -> Date {
        // The mean length of a year gives the year or its successor.
        let mut year = ((days + 1) * 400).div_euclid(146_097);
        year -= i64::from(days < Date::new_year(year).to_days());
        // No month is longer than 31 days, so this gives the month or its predecessor.
        let mut month = (days - Date::new_year(year).to_days()) / 31 + 1;
        month += i64::from(month < 12 && Date { year, month: month + 1, day: 1 }.to_days() <= days);
        Date { year, month, day: days - Date { year, month, day: 0 }.to_days() }
    }

    /// Returns the days since 0000-01-01 in the Gregorian calendar.
    pub(super) fn to_days(self) -> i64 {
        // A year that starts in March ends with its leap day, and its months repeat their lengths
        // every five months, or 153 days.
        let (year, month) = match self.month {
            ..=2 => (self.year - 1, self.month + 9),
            _ => (self.year, self.month - 3),
        };
        let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
        59 + year * 365 + leap_days + (month * 153 + 2) / 5 + self.day
    }

    /// Returns the day number in MySQL's calendar, as TO_DAYS does.
    pub(super) fn day_number(self) -> i64 {
        self.to_days() + i64::from((self.year, self.month) < (0, 3))
    }

    pub(super) fn day_of_year(self) -> i64 {
        self.day_number() - Date::new_year(self.year).day_number() + 1
    }

    /// Returns the days since the last Sunday.
    pub(super) fn weekday(self) -> i64 {
        days_since_sunday(self.to_days())
    }

    /// Returns whether the month has this day.
    pub(super) fn exists(self) -> bool {
        self.month != 0 && self.day != 0 && self.day <= self.days_in_month()
    }

    /// Moves by whole months. A day that the target month lacks becomes its last day.
    pub(super) fn add_months(self, months: i64) -> Date {
        let months = self.year * 12 + self.month - 1 + months;
        let moved = Date { year: months.div_euclid(12), month: months.rem_euclid(12) + 1, ..self };
        Date { day: self.day.min(moved.days_in_month()), ..moved }
    }

    /// Returns the week number, and the year that the week belongs to.
    pub(super) fn week(self, mode: WeekMode) -> (i64, i64) {
        let day = self.day_number();
        let mut year = self.year;
        if !mode.has_week_zero() {
            year += i64::from(mode.first_day(year + 1) <= day);
            year -= i64::from(day < mode.first_day(year));
        }
        ((day - mode.first_day(year)).div_euclid(7) + 1, year)
    }

    /// Returns midnight of this date, whose year must fit in a time.
    pub(super) fn to_parts(self) -> TimeParts {
        let Date { year, month, day } = self;
        TimeParts { year: year as u16, month: month as u8, day: day as u8, ..Default::default() }
    }

    fn days_in_month(self) -> i64 {
        let is_leap = self.year % 4 == 0 && (self.year % 100 != 0 || self.year % 400 == 0);
        match self.month {
            2 => 28 + i64::from(is_leap),
            4 | 6 | 9 | 11 => 30,
            _ => 31,
        }
    }
}

impl WeekMode {
    /// Returns whether every day stays in its own year, so that the days before week 1 are week 0.
    fn has_week_zero(self) -> bool {
        self.0 & 2 == 0
    }

    /// Returns the day number on which week 1 of `year` starts.
    fn first_day(self, year: i64) -> i64 {
        let starts_on_monday = self.0 & 1 != 0;
        // Week 1 is either the first week with four days in the year, or the first full week.
        let needs_four_days = starts_on_monday != (self.0 & 4 != 0);
        let member = Date { year, month: 1, day: if needs_four_days { 4 } else { 7 } }.day_number();
        member - days_since_sunday(member - i64::from(starts_on_monday))
    }
}

/// Returns the microseconds since 0000-01-01 00:00:00 in the Gregorian calendar.
pub(super) fn to_micros(parts: TimeParts) -> i64 {
    Date::of(parts).to_days() * MICROS_PER_DAY + micros_of_day(parts)
}

/// The inverse of [`to_micros`]. Returns `None` if the year is outside 0 to 9999.
pub(super) fn from_micros(micros: i64) -> Option<TimeParts> {
    let date = Date::from_days(micros.div_euclid(MICROS_PER_DAY));
    let date = (0..=9999).contains(&date.year).then(|| date.to_parts())?;
    let micros = micros.rem_euclid(MICROS_PER_DAY);
    let seconds = micros / MICROS_PER_SECOND;
    Some(TimeParts {
        hour: (seconds / 3600) as u8,
        minute: (seconds / 60 % 60) as u8,
        second: (seconds % 60) as u8,
        microsecond: (micros % MICROS_PER_SECOND) as u32,
        ..date
    })
}

/// Returns the microseconds since midnight.
pub(super) fn micros_of_day(parts: TimeParts) -> i64 {
    let minutes = i64::from(parts.hour) * 60 + i64::from(parts.minute);
    (minutes * 60 + i64::from(parts.second)) * MICROS_PER_SECOND + i64::from(parts.microsecond)
}

/// Day 0 is a Saturday.
fn days_since_sunday(day: i64) -> i64 {
    (day + 6).rem_euclid(7)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The calendar repeats every 400 years.
    #[test]
    fn consecutive_day_numbers_are_consecutive_dates() {
        let mut date = Date::new_year(-1);
        for days in -365..147_000 {
            assert_eq!((Date::from_days(days), date.to_days()), (date, days));
            date.day += 1;
            if !date.exists() {
                date = Date { day: 1, ..date }.add_months(1);
            }
        }
    }
}
