//! The states of a lane.
//!
//! ```text
//! Idle <-> Loaded <-> Congested -> Shedding <-> Recovering -> Loaded
//! ```

use std::time::Duration;

/// How long a lane stays loaded or shedding after the last sign of that.
const LINGER: Duration = Duration::from_secs(1);

/// How long a lane stays congested or recovering. Its clients can suffer for that long.
const RECOVERY: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// No request waits, and the lane needs no ticks.
    Idle,
    /// The window adapts, and waiting requests start in the order of their age.
    Loaded { until: Duration },
    /// Requests have had long waits, so deadlines may be expiring.
    Congested { until: Duration },
    /// The lane is rejecting requests. It orders new operations by a hash.
    Shedding { until: Duration },
    /// The lane orders by age again, and has a wider window. The store still postpones optional work.
    Recovering { until: Duration },
}

impl State {
    pub(super) fn is_shedding(self) -> bool {
        matches!(self, State::Shedding { .. })
    }

    pub(super) fn has_shed(self) -> bool {
        matches!(self, State::Shedding { .. } | State::Recovering { .. })
    }

    pub(super) fn is_congested(self) -> bool {
        !matches!(self, State::Idle | State::Loaded { .. })
    }

    pub(super) fn on_load(&mut self, now: Duration) {
        if !self.is_congested() {
            *self = State::Loaded { until: now + LINGER };
        }
    }

    pub(super) fn on_long_wait(&mut self, now: Duration) {
        if !self.has_shed() {
            *self = State::Congested { until: now + RECOVERY };
        }
    }

    pub(super) fn on_rejection(&mut self, now: Duration) {
        *self = State::Shedding { until: now + LINGER };
    }

    pub(super) fn tick(&mut self, now: Duration, has_waiters: bool) {
        *self = match *self {
            State::Shedding { until } if now >= until => {
                State::Recovering { until: now + RECOVERY }
            }
            State::Congested { until } | State::Recovering { until } if now >= until => {
                State::Loaded { until: now + LINGER }
            }
            State::Loaded { until } if now >= until && !has_waiters => State::Idle,
            state => state,
        };
        assert!(!has_waiters || *self != State::Idle, "requests wait in an idle lane");
    }
}
