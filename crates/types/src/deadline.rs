//! The deadlines of transactional keys.

use std::{fmt, num::NonZeroU64, time::Duration};

use crate::{TimeStamp, timestamp::LOGICAL_BITS};

/// The highest bit of a timestamp's physical part. It marks a suspended deadline.
const SUSPENDED: u64 = 1 << (u64::BITS - LOGICAL_BITS - 1);

/// The timestamp from which a version of a transactional key reads like a deletion.
///
/// A deadline is a whole millisecond. The TSO never allocates such a timestamp, so no transaction
/// starts at a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Deadline(NonZeroU64);

/// A TTL or an expiry time that no deadline can represent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DeadlineError {
    /// The TTL is zero.
    #[error("the TTL must be greater than zero; omit it for a key that never expires")]
    ZeroTtl,
    /// The expiry time is not between the years 1970 and 3084.
    #[error("the expiry time must be between the years 1970 and 3084; use a shorter TTL or none")]
    OutOfRange,
}

impl Deadline {
    /// Returns the deadline that is `ttl` after `ts`, rounded up to a millisecond.
    ///
    /// # Errors
    /// Fails if `ttl` is zero or too long.
    pub fn after(ts: TimeStamp, ttl: Duration) -> Result<Deadline, DeadlineError> {
        if ttl.is_zero() {
            return Err(DeadlineError::ZeroTtl);
        }
        let ttl_ms = u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        Deadline::at_unix_ms(ts.physical_ms().saturating_add(ttl_ms))
    }

    /// Returns the deadline at a Unix time in milliseconds.
    ///
    /// # Errors
    /// Fails if the time is zero or too late.
    pub fn at_unix_ms(unix_ms: u64) -> Result<Deadline, DeadlineError> {
        let ms = NonZeroU64::new(unix_ms).filter(|ms| ms.get() < SUSPENDED);
        ms.map(Deadline).ok_or(DeadlineError::OutOfRange)
    }

    /// Returns the expiry time in Unix milliseconds, also if the deadline is suspended.
    pub fn unix_ms(self) -> u64 {
        self.0.get() & !SUSPENDED
    }

    /// Returns the first timestamp at which the version has expired.
    pub fn ts(self) -> TimeStamp {
        TimeStamp::compose(self.0.get(), 0)
    }

    /// Returns the last timestamp at which the version is live.
    pub fn last_live_ts(self) -> TimeStamp {
        TimeStamp(self.ts().0 - 1)
    }

    /// Returns whether the version reads like a deletion at `ts`.
    pub fn has_passed(self, ts: TimeStamp) -> bool {
        ts >= self.ts()
    }

    /// Returns the time from `ts` until the expiry time, or zero if that time has passed.
    pub fn remaining(self, ts: TimeStamp) -> Duration {
        Duration::from_millis(self.unix_ms().saturating_sub(ts.physical_ms()))
    }

    /// Returns a deadline that keeps this expiry time, but that the TSO never reaches. A standby
    /// stores these, because the renewal of a key may still be on its way.
    #[must_use]
    pub fn suspend(self) -> Deadline {
        Deadline(self.0 | SUSPENDED)
    }

    /// Returns whether the deadline comes from [`Deadline::suspend`].
    pub fn is_suspended(self) -> bool {
        self.0.get() & SUSPENDED != 0
    }

    /// Reverses [`Deadline::suspend`].
    #[must_use]
    pub fn resume(self) -> Deadline {
        Deadline(NonZeroU64::new(self.unix_ms()).unwrap_or(NonZeroU64::MIN))
    }

    /// Converts the number in a message or a record, which is the deadline's timestamp or 0 for none.
    pub fn from_wire(number: u64) -> Option<Deadline> {
        NonZeroU64::new(TimeStamp(number).physical_ms()).map(Deadline)
    }

    /// Reverses [`Deadline::from_wire`].
    pub fn to_wire(deadline: Option<Deadline>) -> u64 {
        deadline.map_or(0, |deadline| deadline.ts().0)
    }
}

/// Formats the expiry time in UTC.
impl fmt::Display for Deadline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&crate::timestamp::utc(Duration::from_millis(self.unix_ms())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_is_the_first_timestamp_of_its_millisecond() {
        let now = TimeStamp::compose(1000, 7);
        let deadline = Deadline::after(now, Duration::from_micros(1500)).unwrap();

        assert_eq!(deadline.ts(), TimeStamp::compose(1002, 0));
        assert!(deadline.has_passed(deadline.ts()));
        assert!(!deadline.has_passed(deadline.last_live_ts()));
        assert_eq!(deadline.remaining(now), Duration::from_millis(2));
        assert_eq!(Deadline::from_wire(Deadline::to_wire(Some(deadline))), Some(deadline));
        assert_eq!(Deadline::from_wire(Deadline::to_wire(None)), None);
    }

    #[test]
    fn zero_and_huge_ttls_are_rejected() {
        let after = |ttl| Deadline::after(TimeStamp::compose(1000, 1), ttl);
        assert_eq!(after(Duration::ZERO), Err(DeadlineError::ZeroTtl));
        assert_eq!(after(Duration::from_millis(SUSPENDED)), Err(DeadlineError::OutOfRange));
        assert_eq!(after(Duration::MAX), Err(DeadlineError::OutOfRange));
    }

    #[test]
    fn suspended_deadline_keeps_its_time_and_does_not_pass() {
        let deadline = Deadline::at_unix_ms(5000).unwrap();
        let suspended = Deadline::from_wire(Deadline::to_wire(Some(deadline.suspend()))).unwrap();

        assert!(suspended.is_suspended() && !deadline.is_suspended());
        assert!(!suspended.has_passed(TimeStamp::compose(SUSPENDED - 1, 1)));
        assert_eq!(suspended.unix_ms(), 5000);
        assert_eq!(suspended.resume(), deadline);
    }
}
