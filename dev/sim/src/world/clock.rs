//! A simulated machine clock, with its own starting offset, drift rate and wall clock error.

use super::queue::Time;

/// Converts global virtual time to one machine's clock readings.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MachineClock {
    /// The monotonic reading at the start of the run, in microseconds.
    offset: u64,
    /// The drift in parts per million. A positive value makes the clock run fast.
    rate_ppm: i32,
    /// The wall clock reading minus the monotonic reading, in microseconds.
    wall_offset: i64,
}

impl MachineClock {
    /// Creates a clock that reads `offset` at the start of the run and gains `rate_ppm`
    /// microseconds per second.
    pub fn new(offset: u64, rate_ppm: i32, wall_offset: i64) -> MachineClock {
        assert!(
            (-500_000..=500_000).contains(&rate_ppm),
            "clock drift out of range: {rate_ppm} ppm"
        );
        MachineClock { offset, rate_ppm, wall_offset }
    }

    /// Returns the monotonic reading at `now`. The reading never decreases.
    pub fn monotonic(&self, now: Time) -> u64 {
        let gained = i128::from(now) * i128::from(self.rate_ppm) / 1_000_000;
        let elapsed = i128::from(now) + gained;
        self.offset + u64::try_from(elapsed).expect("elapsed time should not be negative")
    }

    /// Returns the wall clock reading at `now`, in microseconds. The reading may jump in either
    /// direction.
    pub fn wall(&self, now: Time) -> i64 {
        let monotonic =
            i64::try_from(self.monotonic(now)).expect("clock reading should fit in i64");
        monotonic + self.wall_offset
    }

    /// Returns how much virtual time passes while this clock advances by `local` microseconds. The
    /// result is rounded up, so that timers never fire early.
    pub fn world_duration(&self, local: u64) -> Time {
        let rate = u128::try_from(1_000_000 + i64::from(self.rate_ppm))
            .expect("clock rate should be positive");
        let world = (u128::from(local) * 1_000_000).div_ceil(rate);
        u64::try_from(world).expect("timer duration should fit in u64") + 1
    }

    /// Moves the wall clock by `by` microseconds. The monotonic clock is unaffected.
    pub fn jump_wall(&mut self, by: i64) {
        self.wall_offset += by;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_drifts_at_its_rate() {
        let fast = MachineClock::new(100, 50_000, 0);
        let slow = MachineClock::new(0, -50_000, 0);
        assert_eq!(fast.monotonic(1_000_000), 100 + 1_050_000);
        assert_eq!(slow.monotonic(1_000_000), 950_000);
    }

    #[test]
    fn timer_never_fires_early() {
        for rate in [-50_000, -1, 0, 1, 33_333, 50_000] {
            let clock = MachineClock::new(7, rate, 0);
            for local in [1, 10, 999, 100_000, 12_345_678] {
                for start in [0, 1, 12_345] {
                    let end = start + clock.world_duration(local);
                    let elapsed = clock.monotonic(end) - clock.monotonic(start);
                    assert!(
                        local <= elapsed && elapsed <= local + 4,
                        "timer of {local} us fired after {elapsed} us at a drift of {rate} ppm"
                    );
                }
            }
        }
    }

    #[test]
    fn wall_clock_jump_leaves_monotonic_clock_unchanged() {
        let mut clock = MachineClock::new(0, 0, 5);
        let before = clock.monotonic(10);
        clock.jump_wall(-3_600_000_000);
        assert_eq!((clock.monotonic(10), clock.wall(10)), (before, 15 - 3_600_000_000));
    }
}
