//! Converts elapsed time into store ticks.

use std::time::Duration;

/// The maximum number of ticks delivered in one batch to catch up. It is less than the default
/// election timeout, so that a short pause starts no election.
const CATCH_UP_TICKS_MAX: u32 = 4;

/// Schedules a store's ticks.
///
/// Leases and election timeouts are counted in ticks, so the ticker normally catches up by
/// delivering every overdue tick. After a long pause it delivers only a few ticks, because the
/// messages from that period are still unprocessed.
///
/// A store that is persistently late does not catch up at all, so its logical clock slows down to
/// its processing speed. If such a store caught up, its followers would time out and campaign. The
/// elections would add load and prolong the overload indefinitely.
#[derive(Debug)]
pub(super) struct Ticker {
    tick: Duration,
    next: Duration,
    was_late: bool,
}

/// The ticks that are due for delivery.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Due {
    pub(super) ticks: u32,
    /// Whether further ticks were due and have been skipped.
    pub(super) has_missed_ticks: bool,
}

impl Ticker {
    pub(super) fn new(now: Duration, tick: Duration) -> Ticker {
        Ticker { tick, next: now + tick, was_late: false }
    }

    /// Returns the time until the next tick is due.
    pub(super) fn time_to_next_tick(&self, now: Duration) -> Duration {
        self.next.saturating_sub(now)
    }

    /// Returns the ticks that are due at `now`, and schedules the next one.
    pub(super) fn take(&mut self, now: Duration) -> Due {
        let is_late = now >= self.next + self.tick;
        let max_ticks = if is_late && self.was_late { 1 } else { CATCH_UP_TICKS_MAX };

        let mut ticks = 0;
        while now >= self.next && ticks < max_ticks {
            self.next += self.tick;
            ticks += 1;
        }
        if ticks > 0 {
            self.was_late = is_late;
        }

        let has_missed_ticks = now >= self.next;
        if has_missed_ticks {
            self.next = now + self.tick;
        }
        Due { ticks, has_missed_ticks }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overloaded_store_does_not_catch_up_on_ticks() {
        let at = Duration::from_millis;
        let mut ticker = Ticker::new(at(0), at(100));
        let mut take = |now| {
            let Due { ticks, has_missed_ticks } = ticker.take(at(now));
            (ticks, has_missed_ticks)
        };
        assert_eq!([take(99), take(150), take(200)], [(0, false), (1, false), (1, false)]);
        assert_eq!([take(520), take(599), take(600)], [(3, false), (0, false), (1, false)]);
        assert_eq!(take(5_000), (4, true), "catch-up should be limited after a long pause");
        assert_eq!([take(5_300), take(5_310), take(5_600)], [(1, true), (0, false), (1, true)]);
        assert_eq!(
            [take(5_750), take(6_100)],
            [(1, false), (4, false)],
            "catch-up should resume once the store keeps up"
        );
    }
}
