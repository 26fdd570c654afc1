//! A throughput limiter. The caller supplies the time, so the limiter is deterministic.

use std::time::Duration;

/// Computes the delays that keep throughput within a limit.
#[derive(Clone, Copy, Debug)]
pub struct RateLimiter {
    bytes_per_second: u64,
    burst: Duration,
    /// The time by which all recorded bytes would have been transferred at the configured rate.
    free_at: Duration,
}

impl RateLimiter {
    /// Creates a limiter. A limit of 0 means no limit.
    pub fn new(bytes_per_second: u64) -> RateLimiter {
        RateLimiter { bytes_per_second, burst: Duration::ZERO, free_at: Duration::ZERO }
    }

    /// Lets the caller catch up on at most `burst` of idle time. By default, idle time is lost.
    #[must_use]
    pub fn with_burst(self, burst: Duration) -> RateLimiter {
        RateLimiter { burst, ..self }
    }

    /// Changes the limit for the bytes that are recorded from now on.
    pub fn set_rate(&mut self, bytes_per_second: u64) {
        self.bytes_per_second = bytes_per_second;
    }

    /// Records `bytes` transferred at `now`, and returns the delay before the next transfer.
    pub fn consume(&mut self, now: Duration, bytes: u64) -> Duration {
        if self.bytes_per_second == 0 {
            return Duration::ZERO;
        }

        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second);
        let cost = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.free_at = self.free_at.max(now.saturating_sub(self.burst)).saturating_add(cost);
        self.free_at.saturating_sub(now)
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
