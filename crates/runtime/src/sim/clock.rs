//! A simulated clock that only advances when the caller advances it.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use crate::Clock;

/// A manually driven clock. Its wall-clock time can be set freely, but its monotonic time only
/// moves forward.
#[derive(Debug)]
pub struct SimClock {
    hands: Mutex<Hands>,
}

#[derive(Debug)]
struct Hands {
    monotonic: Duration,
    wall: Duration,
}

impl SimClock {
    /// Creates a clock with a monotonic time of zero and the wall-clock time `wall`, measured from
    /// the Unix epoch.
    pub fn new(wall: Duration) -> SimClock {
        SimClock { hands: Mutex::new(Hands { monotonic: Duration::ZERO, wall }) }
    }

    /// Advances both the monotonic and the wall-clock time by `time`.
    pub fn advance(&self, time: Duration) {
        let mut hands = self.hands();
        hands.monotonic += time;
        hands.wall += time;
    }

    /// Sets the wall-clock time, forwards or backwards, without changing the monotonic time.
    pub fn set_wall(&self, wall: Duration) {
        self.hands().wall = wall;
    }

    fn hands(&self) -> MutexGuard<'_, Hands> {
        self.hands.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Clock for SimClock {
    fn monotonic(&self) -> Duration {
        self.hands().monotonic
    }

    fn wall(&self) -> Duration {
        self.hands().wall
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_date_jumps_alone() {
        let clock = SimClock::new(Duration::from_secs(1000));
        clock.advance(Duration::from_secs(5));
        clock.set_wall(Duration::from_secs(10));
        assert_eq!((clock.monotonic(), clock.wall_ms()), (Duration::from_secs(5), 10_000));
        clock.advance(Duration::from_millis(1));
        assert_eq!((clock.monotonic(), clock.wall_ms()), (Duration::from_millis(5001), 10_001));
    }
}
