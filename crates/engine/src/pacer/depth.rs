//! Finds the amount of I/O that a disk serves in parallel.
//!
//! Up to that amount, the latency stays near that of the idle disk. Further I/O only queues. The
//! depth therefore grows while the latency meets a goal, and shrinks otherwise. If the disk itself
//! slows down, the depth falls to its minimum, where it learns the new latency and grows again.

use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub(super) struct Depth {
    slots: f64,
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
        Depth { slots, min, max, growth, delay, base: Duration::ZERO, recent: Duration::ZERO }
    }

    pub(super) fn slots(&self) -> u64 {
        self.slots as u64
    }

    /// Returns whether so little I/O shows the latency of the idle disk.
    pub(super) fn is_unloaded(&self, in_flight: u64) -> bool {
        in_flight as f64 <= self.min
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
