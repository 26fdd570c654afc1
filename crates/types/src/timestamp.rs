//! Timestamps allocated by the cluster's timestamp oracle (TSO).

use std::{fmt, time::Duration};

/// A TSO timestamp in the format of TiKV and PD: 46 bits of Unix milliseconds (physical) followed
/// by an 18-bit counter (logical).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TimeStamp(pub u64);

/// The number of bits in the logical part of a [`TimeStamp`].
pub const LOGICAL_BITS: u32 = 18;
/// The exclusive upper bound of the logical part.
pub const LOGICAL_END: u64 = 1 << LOGICAL_BITS;

impl TimeStamp {
    /// The zero timestamp, which means "unset".
    pub const ZERO: TimeStamp = TimeStamp(0);
    /// The largest timestamp. A read at this timestamp returns the latest version.
    pub const MAX: TimeStamp = TimeStamp(u64::MAX);

    /// Builds a timestamp from its parts. `logical` must be less than [`LOGICAL_END`].
    pub fn compose(physical_ms: u64, logical: u64) -> TimeStamp {
        debug_assert!(logical < LOGICAL_END, "logical part overflows into the physical part");
        TimeStamp((physical_ms << LOGICAL_BITS) + logical)
    }

    /// Returns the physical part, in Unix milliseconds.
    pub fn physical_ms(self) -> u64 {
        self.0 >> LOGICAL_BITS
    }

    /// Returns the logical part, a counter within the millisecond.
    pub fn logical(self) -> u64 {
        self.0 & (LOGICAL_END - 1)
    }
}

impl fmt::Display for TimeStamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The time on which the clocks of the cluster's machines agree. It is never ahead of the TSO, and
/// unlike a timestamp it does not skip ahead when a scheduler restarts or is rebuilt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterTime {
    /// The time in Unix milliseconds.
    pub unix_ms: u64,
    /// Whether a majority of the machines agrees. Otherwise the time is the scheduler's estimate.
    pub is_confirmed: bool,
}

/// Formats a time since the Unix epoch as RFC 3339 with second precision, e.g.
/// `2026-01-31T08:15:00Z`.
pub fn utc(since_1970: Duration) -> String {
    let seconds = since_1970.as_secs();
    let hour = seconds / 3600 % 24;
    let minute = seconds / 60 % 60;
    let second = seconds % 60;

    // Count days from 0000-03-01, so that the leap day is the last day of a year. The calendar
    // repeats every 400 years (146,097 days).
    let days = seconds / 86_400 + 719_468;
    let period = days / 146_097;
    let day_of_period = days % 146_097;
    let year_of_period = (day_of_period - day_of_period / 1460 + day_of_period / 36_524
        - day_of_period / 146_096)
        / 365;
    let day_of_year =
        day_of_period - (365 * year_of_period + year_of_period / 4 - year_of_period / 100);

    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = (month_from_march + 2) % 12 + 1;
    let year = period * 400 + year_of_period + u64::from(month <= 2);

    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compose_round_trips() {
        let ts = TimeStamp::compose(1_763_800_000_123, 262_143);
        assert_eq!((ts.physical_ms(), ts.logical()), (1_763_800_000_123, 262_143));
        assert!(ts < TimeStamp::compose(1_763_800_000_124, 0));
    }

    #[test]
    fn utc_formats_rfc_3339() {
        let cases = [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_399, "2000-02-28T23:59:59Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (951_868_800, "2000-03-01T00:00:00Z"),
            (1_767_225_599, "2025-12-31T23:59:59Z"),
            (1_767_225_600, "2026-01-01T00:00:00Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
        ];
        for (seconds, text) in cases {
            assert_eq!(utc(Duration::from_secs(seconds)), text);
        }
    }
}
