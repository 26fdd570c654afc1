//! Finds the amount of I/O that a disk serves in parallel.
//!
//! Up to that amount, the latency stays near that of the idle disk. Further I/O only queues. The
//! depth therefore grows while the latency meets a goal, and shrinks otherwise. If the disk itself
//! slows down, the depth falls to its minimum, where it learns the new latency and grows again.
//!
//! Some volumes instead refill a budget in time slices, as Linux's `io.max` does every 100 ms. They
//! respond at once until the budget is spent, and then *stall* all I/O. Even one slot can spend a
//! slice, so background work also has a ceiling, which can fall below one slot.

use std::time::Duration;

/// An operation has stalled if it took this much longer than twice the recent average.
const STALL: Duration = Duration::from_millis(15);

/// The ceiling falls by a factor of e during stalls of this total length.
const FALL: Duration = Duration::from_millis(200);

/// The ceiling rises by a factor of e in this much other time. It therefore settles where stalls
/// take a tenth of the time, and rarer stalls have no effect.
const RISE: Duration = Duration::from_secs(2);

/// Together with [`PAUSE_MAX`], this leaves background work at least 2 MB/s on a fast disk.
const CEILING_MIN: f64 = 1.0 / 64.0;
const PAUSE_MAX: Duration = Duration::from_millis(25);

#[derive(Clone, Copy, Debug)]
pub(super) struct Depth {
    slots: f64,
    /// An upper bound for `slots`. A fraction is the share of the time for which one slot is in use.
    ceiling: f64,
    min: f64,
    max: f64,
    /// The growth per completed slot that has met the goal.
    growth: f64,
    /// The goal is 1.5 times `base`, plus this delay.
    delay: Duration,
    /// The latency of the idle disk.
    base: Duration,
    /// The moving average of all latencies.
    recent: Duration,
}

impl Depth {
    /// Requests fill the disk. An fsync behind them still takes much less than on a sick disk.
    pub(super) const REQUESTS: Depth =
        Depth::new(64.0, 4.0, 128.0, 0.25, Duration::from_millis(10));

    /// Background work grows slowly, because each overshoot adds to the tail latency of requests.
    pub(super) const BACKGROUND: Depth = Depth::new(8.0, 1.0, 32.0, 0.05, Duration::from_millis(1));

    const fn new(slots: f64, min: f64, max: f64, growth: f64, delay: Duration) -> Depth {
        let zero = Duration::ZERO;
        Depth { slots, ceiling: max, min, max, growth, delay, base: zero, recent: zero }
    }

    pub(super) fn slots(&self) -> u64 {
        self.slots.min(self.ceiling).max(1.0) as u64
    }

    /// Returns whether so little I/O shows the latency of the idle disk.
    pub(super) fn is_unloaded(&self, in_flight: u64) -> bool {
        in_flight as f64 <= self.min
    }

    /// Adapts the ceiling to an operation, before [`observe`](Depth::observe) sees it. Returns the
    /// pause before the next operation.
    pub(super) fn avoid_stalls(&mut self, slots: u64, latency: Duration) -> Duration {
        let is_stall = latency > 2 * self.recent + STALL;
        let pause = if is_stall {
            Duration::ZERO
        } else {
            latency.mul_f64((1.0 / self.ceiling - 1.0).max(0.0)).min(PAUSE_MAX)
        };

        // Concurrent operations share the time. One long freeze says little about the disk's limits.
        let share = (slots as f64 / self.slots() as f64).min(1.0);
        let time = (latency + pause).min(FALL).mul_f64(share);
        let exponent =
            if is_stall { -time.div_duration_f64(FALL) } else { time.div_duration_f64(RISE) };
        self.ceiling = (self.ceiling * exponent.exp()).clamp(CEILING_MIN, self.max);
        pause
    }

    /// Adapts to an operation that has held `slots` for `latency`.
    pub(super) fn observe(&mut self, slots: u64, latency: Duration, was_unloaded: bool) {
        self.recent = (7 * self.recent + latency) / 8;
        if was_unloaded {
            self.base = (7 * self.base + latency) / 8;
        }
        self.base = self.base.min(self.recent);

        let is_late = latency > self.base * 3 / 2 + self.delay;
        let change = if is_late { -0.25 } else { self.growth };
        self.slots = (self.slots + change * slots as f64).clamp(self.min, self.max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Saturates a disk that serves `parallel` slots in `millis`, and returns the final depth.
    fn saturate(depth: &mut Depth, millis: u64, parallel: u64) -> u64 {
        for _ in 0..5_000 {
            let slots = depth.slots();
            let latency = Duration::from_millis(millis * slots.max(parallel)) / parallel as u32;
            depth.observe(1, latency, depth.is_unloaded(slots));
        }
        depth.slots()
    }

    /// Runs background work for 20 s on a volume that serves `budget` slots per 100 ms, each in 2 ms.
    /// Returns the percentage of the budget that was used, and of the time without any budget.
    fn run_in_slices(budget: u64) -> (u64, u64) {
        const SLICE: Duration = Duration::from_millis(100);
        const SLICES: u32 = 200;
        let mut depth = Depth::BACKGROUND;
        let mut now = Duration::ZERO;
        let mut slice_end = SLICE;
        let mut spent = 0;
        let mut total = 0;
        let mut stalled = Duration::ZERO;

        while slice_end < SLICES * SLICE {
            let wait = if spent >= budget { slice_end.saturating_sub(now) } else { Duration::ZERO };
            if now + wait >= slice_end {
                slice_end += SLICE;
                spent = spent.saturating_sub(budget);
            }

            let slots = depth.slots();
            let latency = wait + Duration::from_millis(2);
            now += latency + depth.avoid_stalls(slots, latency);
            depth.observe(slots, latency, depth.is_unloaded(slots));
            spent += slots;
            total += slots;
            stalled += wait;
        }
        (100 * total / (budget * u64::from(SLICES)), (100.0 * stalled.div_duration_f64(now)) as u64)
    }

    #[test]
    fn background_work_leaves_budget_in_most_of_each_time_slice() {
        for budget in [12, 50, 190] {
            let (used, stalled) = run_in_slices(budget);
            assert!(used >= 80 && stalled <= 30, "{budget}: {used}% used, {stalled}% stalled");
        }
    }

    #[test]
    fn depth_follows_a_changing_disk() {
        let mut requests = Depth::REQUESTS;
        assert_eq!(saturate(&mut requests, 1, 1000), 128);
        assert!((30..40).contains(&saturate(&mut requests, 1, 3)), "3,000 IOPS");
        assert_eq!(saturate(&mut requests, 50, 1000), 128, "latency alone is no saturation");
        assert!(saturate(&mut requests, 10, 1) < 10, "100 IOPS");

        let mut background = Depth::BACKGROUND;
        assert_eq!(saturate(&mut background, 1, 1000), 32);
        assert!((2..=4).contains(&saturate(&mut background, 8, 2)));
    }
}
