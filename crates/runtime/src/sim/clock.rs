//! A simulated clock that is advanced manually.

use std::time::Duration;

use types::sync::Mutex;

use crate::Clock;

/// A manually driven clock. Its wall-clock time can be set freely, but its monotonic time only
/// moves forward.
#[derive(Debug)]
pub struct SimClock {
    readings: Mutex<Readings>,
}

#[derive(Debug)]
struct Readings {
    monotonic: Duration,
    wall: Duration,
}

impl SimClock {
    /// Creates a clock with a monotonic time of zero and the wall-clock time `wall`, measured from
    /// the Unix epoch.
    pub fn new(wall: Duration) -> SimClock {
        SimClock { readings: Mutex::new(Readings { monotonic: Duration::ZERO, wall }) }
    }

    /// Advances both the monotonic and the wall-clock time by `time`.
    pub fn advance(&self, time: Duration) {
        let mut readings = self.readings.lock();
        readings.monotonic += time;
        readings.wall += time;
    }

    /// Sets the wall-clock time, forwards or backwards, without changing the monotonic time.
    pub fn set_wall(&self, wall: Duration) {
        self.readings.lock().wall = wall;
    }
}

impl Clock for SimClock {
    fn monotonic(&self) -> Duration {
        self.readings.lock().monotonic
    }

    fn wall(&self) -> Duration {
        self.readings.lock().wall
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wall_clock_jump_leaves_monotonic_time_unchanged() {
        let clock = SimClock::new(Duration::from_secs(1000));
        clock.advance(Duration::from_secs(5));
        clock.set_wall(Duration::from_secs(10));
        assert_eq!((clock.monotonic(), clock.wall_ms()), (Duration::from_secs(5), 10_000));
        clock.advance(Duration::from_millis(1));
        assert_eq!((clock.monotonic(), clock.wall_ms()), (Duration::from_millis(5001), 10_001));
    }
}
