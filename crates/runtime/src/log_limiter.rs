//! A rate limit for log messages. A restart or a failover can cause thousands of similar events per
//! second, and logging all of them would fill the disk.

use std::time::Duration;

/// Admits the first few messages of each period, and counts the others. Use one limiter per kind of
/// message, so that a frequent kind cannot hide a rare one.
#[derive(Clone, Debug)]
pub struct LogLimiter {
    burst: u32,
    period: Duration,
    period_end: Duration,
    admitted: u32,
    suppressed: u64,
}

impl LogLimiter {
    /// Creates a limiter that admits `burst` messages per `period`.
    pub const fn new(burst: u32, period: Duration) -> Self {
        LogLimiter { burst, period, period_end: Duration::ZERO, admitted: 0, suppressed: 0 }
    }

    /// Returns `None` if the caller must drop its message. Otherwise returns the number of messages
    /// that were dropped since the last admitted one. `now` is a monotonic time.
    pub fn admit(&mut self, now: Duration) -> Option<u64> {
        if now >= self.period_end {
            self.period_end = now + self.period;
            self.admitted = 0;
        }

        if self.admitted >= self.burst {
            self.suppressed += 1;
            return None;
        }
        self.admitted += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

impl Default for LogLimiter {
    /// Admits 100 messages in 10 seconds, which covers a manual split into dozens of regions.
    fn default() -> Self {
        LogLimiter::new(100, Duration::from_secs(10))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admits_a_burst_per_period_and_counts_the_rest() {
        let mut limiter = LogLimiter::new(2, Duration::from_secs(10));
        let results = [5, 5, 6, 14, 15, 15, 16].map(|now| limiter.admit(Duration::from_secs(now)));

        assert_eq!(results, [Some(0), Some(0), None, None, Some(2), Some(0), None]);
    }
}
