//! Detects clients that have lost their routes.
//!
//! When a deadline expires during a request, client-go ignores redirects to that store. It then tries
//! the followers and the scheduler in a tight loop, until more deadlines expire. That storm can outlast
//! the overload that started it. A rejection makes the client sleep, which a redirect does not.

/// A storm misroutes more than this share of the first attempts. One expired deadline misroutes them
/// for a second, which must not count, because those requests still succeed.
const STORM_SHARE: f64 = 0.8;

/// The weight that earlier requests keep at each tick.
const DECAY: f64 = 0.95;

/// The number of requests per tick that are still redirected, which repairs outdated routes.
const REDIRECTS_PER_TICK: u64 = 2;

#[derive(Debug, Default)]
pub(super) struct Misrouting {
    attempts: f64,
    misrouted: f64,
    misrouted_in_tick: u64,
}

impl Misrouting {
    pub(super) fn on_attempt(&mut self) {
        self.attempts += 1.0;
    }

    /// Counts a first attempt that needs another store, and returns true if it is part of a storm.
    pub(super) fn on_misrouted(&mut self) -> bool {
        self.misrouted += 1.0;
        self.misrouted_in_tick += 1;
        self.misrouted > STORM_SHARE * self.attempts && self.misrouted_in_tick > REDIRECTS_PER_TICK
    }

    pub(super) fn tick(&mut self) {
        self.attempts *= DECAY;
        self.misrouted *= DECAY;
        self.misrouted_in_tick = 0;
    }
}
