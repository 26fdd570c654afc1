//! A token bucket for bytes. The caller supplies the time, so the limiter is deterministic.

use std::time::Duration;

const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// Keeps throughput within a limit.
#[derive(Clone, Copy, Debug)]
pub struct RateLimiter {
    bytes_per_second: u64,
    burst: Duration,
    /// The bytes that may pass, in billionths. Transfers that did not wait make it negative.
    credit: i128,
    refilled_at: Duration,
}

impl RateLimiter {
    /// Creates a limiter. A limit of 0 means no limit.
    pub fn new(bytes_per_second: u64) -> RateLimiter {
        let zero = Duration::ZERO;
        RateLimiter { bytes_per_second, burst: zero, credit: 0, refilled_at: zero }
    }

    /// Lets the caller catch up on at most `burst` of idle time. By default, idle time is lost.
    #[must_use]
    pub fn with_burst(self, burst: Duration) -> RateLimiter {
        RateLimiter { burst, ..self }
    }

    /// Returns the limit, if there is one.
    pub fn rate(&self) -> Option<u64> {
        (self.bytes_per_second > 0).then_some(self.bytes_per_second)
    }

    /// Changes the limit. The new rate also pays for the bytes that were recorded in advance.
    pub fn set_rate(&mut self, bytes_per_second: u64) {
        self.bytes_per_second = bytes_per_second;
    }

    /// Records `bytes` transferred at `now`, and returns the delay before the next transfer.
    pub fn consume(&mut self, now: Duration, bytes: u64) -> Duration {
        self.refill(now);
        self.charge(bytes);

        let nanos = (-self.credit).max(0) / i128::from(self.bytes_per_second.max(1));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Adds the credit for the time since the last refill.
    pub fn refill(&mut self, now: Duration) {
        let earned = self.earned_in(now.saturating_sub(self.refilled_at));
        self.refilled_at = self.refilled_at.max(now);
        self.credit = match self.rate() {
            Some(_) => self.credit.saturating_add(earned).min(self.earned_in(self.burst)),
            None => 0,
        };
    }

    /// Returns whether the credit suffices for `bytes`. A full burst suffices for any transfer, and
    /// the following transfers wait for the rest.
    pub fn covers(&self, bytes: u64) -> bool {
        self.credit >= (i128::from(bytes) * NANOS_PER_SECOND).min(self.earned_in(self.burst))
    }

    /// Records `bytes`, even if the credit does not cover them.
    pub fn charge(&mut self, bytes: u64) {
        if self.bytes_per_second > 0 {
            self.credit = self.credit.saturating_sub(i128::from(bytes) * NANOS_PER_SECOND);
        }
    }

    fn earned_in(&self, time: Duration) -> i128 {
        i128::from(self.bytes_per_second).saturating_mul(time.as_nanos().cast_signed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_throughput_without_burst_credit() {
        let mut rate = RateLimiter::new(1000);
        let s = Duration::from_secs;
        assert_eq!(rate.consume(s(5), 2000), s(2));
        assert_eq!(rate.consume(s(5), 1000), s(3), "concurrent readers should share the limit");
        assert_eq!(rate.consume(s(8), 1000), s(1));
        assert_eq!(rate.consume(s(100), 1000), s(1));
    }
}
