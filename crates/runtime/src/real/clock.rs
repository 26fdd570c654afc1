//! The system clock.
//!
//! Monotonic time keeps advancing during suspend. When a VM or a laptop resumes, a leader on it
//! must see that its lease has expired. A clock that pauses would let the old leader serve stale
//! reads after a new leader has been elected.

use std::time::{Duration, SystemTime};

use crate::{Clock, platform};

/// The system clock. Its monotonic time is measured from the clock's creation.
#[derive(Debug)]
pub struct RealClock {
    start: Duration,
}

impl RealClock {
    /// Creates a clock whose monotonic time starts at zero.
    pub fn new() -> RealClock {
        RealClock { start: platform::since_boot() }
    }
}

impl Default for RealClock {
    fn default() -> RealClock {
        RealClock::new()
    }
}

impl Clock for RealClock {
    fn monotonic(&self) -> Duration {
        platform::since_boot().saturating_sub(self.start)
    }

    fn wall(&self) -> Duration {
        #[expect(
            clippy::disallowed_methods,
            reason = "this is the only permitted source of wall-clock time"
        )]
        let now = SystemTime::now();
        // A time before 1970 means that the system clock is not set, so report zero.
        now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn monotonic_time_never_decreases() {
        let clock = RealClock::new();
        let mut last = Duration::ZERO;
        for _ in 0..10_000 {
            let now = clock.monotonic();
            assert!(now >= last);
            last = now;
        }
    }

    #[test]
    fn wall_clock_is_plausible() {
        assert!(RealClock::new().wall_ms() > 1_750_000_000_000, "the system clock is not set");
    }
}
