//! Times the log writer's disk writes, to detect a slow or hung disk.

use std::time::Duration;

use types::health::{HUNG_WRITE, SLOW_SCHEDULER_WRITE};

/// The disk is slow once every write has taken `SLOW_SCHEDULER_WRITE` for `SLOW_AFTER`, over at least
/// `SLOW_WRITES_MIN` writes. A loaded machine has single slow writes.
const SLOW_AFTER: Duration = Duration::from_secs(30);
const SLOW_WRITES_MIN: u32 = 5;

/// An idle member writes nothing. Its last write says nothing about the disk after this time.
const EXPIRY: Duration = Duration::from_secs(60);

/// The recent disk writes. All times are monotonic.
#[derive(Debug, Default)]
pub(super) struct DiskTimer {
    in_flight_since: Option<Duration>,
    /// The number of consecutive slow writes, and the start of the first.
    slow_writes: u32,
    slow_since: Duration,
    last_end: Duration,
    last_duration: Duration,
}

impl DiskTimer {
    pub(super) fn start(&mut self, now: Duration) {
        self.in_flight_since = Some(now);
        if self.slow_writes == 0 {
            self.slow_since = now;
        }
    }

    pub(super) fn finish(&mut self, now: Duration) {
        self.last_duration = now.saturating_sub(self.in_flight_since.take().unwrap_or(now));
        self.last_end = now;
        self.slow_writes = if self.last_duration >= SLOW_SCHEDULER_WRITE {
            self.slow_writes.saturating_add(1)
        } else {
            0
        };
    }

    /// Returns how long a write takes, if the disk is slow or hung.
    pub(super) fn delay(&self, now: Duration) -> Option<Duration> {
        let age = now.saturating_sub(self.in_flight_since.unwrap_or(now));
        let is_slow = self.slow_writes >= SLOW_WRITES_MIN
            && self.last_end >= self.slow_since + SLOW_AFTER
            && now < self.last_end + EXPIRY;
        if age >= HUNG_WRITE { Some(age) } else { is_slow.then_some(self.last_duration) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hung_or_lastingly_slow_writes_are_reported() {
        let at = Duration::from_secs;
        let mut timer = DiskTimer::default();
        timer.start(at(0));
        assert_eq!([9, 12].map(|now| timer.delay(at(now))), [None, Some(at(12))]);
        timer.finish(at(12));
        assert_eq!(timer.delay(at(12)), None);

        for second in 12..30 {
            timer.start(at(second));
            timer.finish(at(second + 1));
        }
        assert_eq!([30, 90].map(|now| timer.delay(at(now))), [Some(at(1)), None]);

        timer.start(at(31));
        timer.finish(at(31));
        assert_eq!(timer.delay(at(31)), None);
    }
}
