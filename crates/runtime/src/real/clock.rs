//! The system clock.
//!
//! On Linux, monotonic time comes from `CLOCK_BOOTTIME`, which keeps advancing during suspend. When
//! a suspended VM resumes, a leader on that VM must see that its lease has expired.
//! `CLOCK_MONOTONIC` pauses during suspend, so it would let the old leader serve stale reads after
//! a new leader has been elected.

use std::time::{Duration, SystemTime};

use crate::Clock;

/// The system clock. Its monotonic time is measured from the clock's creation.
#[derive(Debug)]
pub struct RealClock {
    start: boot::BootInstant,
}

impl RealClock {
    /// Creates a clock whose monotonic time starts at zero.
    pub fn new() -> RealClock {
        RealClock { start: boot::now() }
    }
}

impl Default for RealClock {
    fn default() -> RealClock {
        RealClock::new()
    }
}

impl Clock for RealClock {
    fn monotonic(&self) -> Duration {
        boot::since(&self.start)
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

#[cfg(any(target_os = "linux", target_os = "android"))]
mod boot {
    use std::time::Duration;

    use rustix::time::{ClockId, clock_gettime};

    /// The time since boot.
    pub(super) type BootInstant = Duration;

    pub(super) fn now() -> BootInstant {
        let time = clock_gettime(ClockId::Boottime);
        let seconds = u64::try_from(time.tv_sec).unwrap_or_default();
        let nanos = u32::try_from(time.tv_nsec).unwrap_or_default();
        Duration::new(seconds, nanos)
    }

    pub(super) fn since(start: &BootInstant) -> Duration {
        now().saturating_sub(*start)
    }
}

#[cfg(not(any(target_os = "linux", target_os = "android")))]
mod boot {
    use std::time::{Duration, Instant};

    pub(super) type BootInstant = Instant;

    pub(super) fn now() -> BootInstant {
        #[expect(
            clippy::disallowed_methods,
            reason = "this is the only permitted source of monotonic time"
        )]
        Instant::now()
    }

    pub(super) fn since(start: &BootInstant) -> Duration {
        start.elapsed()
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
