//! The clock by which raw keys expire.
//!
//! An expiry cannot be undone once a lease has changed hands or the sweep has run, so one machine's
//! wall clock must not decide it. A store polls the scheduler for the [`ClusterTime`], and continues
//! that time on its monotonic clock, also while the scheduler is unreachable.

use std::{sync::Arc, time::Duration};

use runtime::Clock;
use types::{RegionError, limits, marks::mutant, sync::Mutex, timestamp::ClusterTime};

use super::clock_offset::ClockOffset;

/// How far an unconfirmed time may differ from the store's wall clock for a write with a TTL.
const DISAGREEMENT_MAX_MS: u64 = 4000;

/// A store's view of the cluster's time.
#[derive(Debug)]
pub struct ClusterClock {
    local: Arc<dyn Clock>,
    /// `None` until a scheduler reports the time, which those of 0.5.0 do not.
    reading: Mutex<Option<Reading>>,
}

#[derive(Clone, Copy, Debug)]
struct Reading {
    offset: ClockOffset,
    is_confirmed: bool,
}

impl ClusterClock {
    /// Creates a clock that follows the wall clock of `local` until it has observed a time.
    pub fn new(local: Arc<dyn Clock>) -> ClusterClock {
        ClusterClock { local, reading: Mutex::default() }
    }

    /// Returns the monotonic time to pass to [`observe`](ClusterClock::observe). Call this method
    /// before sending the request.
    pub fn start_poll(&self) -> Duration {
        self.local.monotonic()
    }

    /// Adopts the `time` from the response to a request that was sent at `sent_at`.
    pub fn observe(&self, time: ClusterTime, sent_at: Duration) {
        let round_trip = sent_at..self.local.monotonic();
        let by_wall_clock = ClockOffset::new(self.local.wall_ms(), round_trip.end);

        let mut reading = self.reading.lock();
        let known = match *reading {
            // The monotonic clock is a better source than a scheduler that lacks a majority.
            Some(known) if known.is_confirmed && !time.is_confirmed => return,
            Some(known) => known.offset,
            None => by_wall_clock,
        };
        let offset = known.corrected(time.unix_ms, &round_trip);
        *reading = Some(Reading { offset, is_confirmed: time.is_confirmed });
    }

    /// Returns the time in Unix milliseconds. Before a majority has confirmed it, a key expires
    /// only if both the scheduler and the wall clock have passed its deadline.
    pub fn now_ms(&self) -> u64 {
        let reading = *self.reading.lock();
        let Some(reading) = reading.filter(|_| !mutant!("expiry_follows_wall_clock")) else {
            return self.local.wall_ms();
        };
        let time_ms = reading.offset.time_ms(self.local.monotonic());
        if reading.is_confirmed { time_ms } else { time_ms.min(self.local.wall_ms()) }
    }

    /// Checks that [`now_ms`](ClusterClock::now_ms) is accurate enough to compute a deadline.
    ///
    /// # Errors
    ///
    /// Returns `ServerIsBusy` if no majority has confirmed the time since the store started, and the
    /// scheduler's time differs from the wall clock.
    pub fn check_accurate(&self) -> Result<(), RegionError> {
        let reading = *self.reading.lock();
        let Some(reading) = reading.filter(|reading| !reading.is_confirmed) else { return Ok(()) };
        let time_ms = reading.offset.time_ms(self.local.monotonic());
        let difference_ms = time_ms.abs_diff(self.local.wall_ms());
        if difference_ms <= DISAGREEMENT_MAX_MS {
            return Ok(());
        }

        let reason = format!(
            "cannot compute an expiry time: the store's clock is {} s off the scheduler's, and no \
             majority of the machines agrees on the time; correct the clocks, or start the nodes \
             that are down",
            difference_ms / 1000
        );
        Err(RegionError::ServerIsBusy { reason, retry_after: limits::RETRY_STOPPED_AFTER })
    }
}

#[cfg(test)]
mod tests {
    use runtime::sim::SimClock;

    use super::*;

    const NOW_MS: u64 = 1_000_000_000;
    const HOUR_MS: u64 = 3_600_000;

    fn clocks(wall_ms: u64) -> (Arc<SimClock>, ClusterClock) {
        let local = Arc::new(SimClock::new(Duration::from_millis(wall_ms)));
        (Arc::clone(&local), ClusterClock::new(local))
    }

    fn observe(clock: &ClusterClock, unix_ms: u64, is_confirmed: bool) {
        clock.observe(ClusterTime { unix_ms, is_confirmed }, clock.start_poll());
    }

    #[test]
    fn delayed_response_does_not_set_the_clock_back() {
        let (local, clock) = clocks(NOW_MS + HOUR_MS);
        observe(&clock, NOW_MS, true);

        let sent_at = clock.start_poll();
        local.advance(Duration::from_secs(30));
        clock.observe(ClusterTime { unix_ms: NOW_MS, is_confirmed: true }, sent_at);
        assert_eq!(clock.now_ms(), NOW_MS + 30_000);
    }

    #[test]
    fn only_a_majority_moves_a_confirmed_clock() {
        let (_, clock) = clocks(NOW_MS);
        observe(&clock, NOW_MS, true);
        for unix_ms in [NOW_MS + HOUR_MS, NOW_MS - HOUR_MS] {
            let before_ms = clock.now_ms();
            observe(&clock, unix_ms, false);
            assert_eq!((clock.now_ms(), clock.check_accurate()), (before_ms, Ok(())));
            observe(&clock, unix_ms, true);
            assert_eq!(clock.now_ms(), unix_ms);
        }
    }

    #[test]
    fn disputed_time_expires_nothing_early_and_sets_no_deadline() {
        for (wall_ms, unix_ms) in [(NOW_MS + HOUR_MS, NOW_MS), (NOW_MS, NOW_MS + HOUR_MS)] {
            let (_, clock) = clocks(wall_ms);
            observe(&clock, unix_ms, false);
            assert_eq!(clock.now_ms(), NOW_MS);
            assert!(clock.check_accurate().is_err());

            observe(&clock, wall_ms, false);
            assert_eq!(clock.check_accurate(), Ok(()));
        }
    }
}
