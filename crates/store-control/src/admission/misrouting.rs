//! Detects clients that have lost their routes.
//!
//! When a deadline expires during a request, client-go ignores redirects to that store. It then tries
//! the followers and the scheduler in a tight loop, until more deadlines expire. That storm can outlast
//! the overload that started it. A rejection takes a request out of the loop, which a redirect does not.

use std::time::Duration;

/// A storm misroutes more than this share of the requests. One expired deadline misroutes two thirds
/// of them for a second, which must not count, because their operations still succeed.
const STORM_SHARE: f64 = 0.55;

/// The same limit while the store is shedding, and therefore has no capacity for redirects.
const SHEDDING_STORM_SHARE: f64 = 0.15;

/// The number of recent misrouted retries that show a storm. A moved leader causes none.
const RETRIES_MIN: f64 = 16.0;

/// How long a storm is rejected. Earlier requests expire within about a second, and client-go then
/// distrusts the store for another one.
const REJECTION_TIME: Duration = Duration::from_millis(2500);

/// How long requests are redirected after that, so that clients can repair their routes.
const REPAIR_TIME: Duration = Duration::from_millis(500);

/// How long requests are redirected after another store has failed. All clients search for leaders then.
const FAILOVER_TIME: Duration = Duration::from_secs(10);

/// The weight that earlier requests keep at each tick.
const DECAY: f64 = 0.97;

#[derive(Debug, Default)]
pub(super) struct Misrouting {
    /// The decaying numbers of requests, of redirected ones, and of redirected retries.
    requests: f64,
    redirected: f64,
    redirected_retries: f64,
    last_storm: Option<Duration>,
    rejects_until: Duration,
    /// The earliest start of the next period of rejections.
    may_reject_at: Duration,
}

impl Misrouting {
    pub(super) fn on_request(&mut self) {
        self.requests += 1.0;
    }

    /// Counts a request that needs another store, and returns true if it is part of a storm.
    pub(super) fn on_misrouted(&mut self, now: Duration, is_retry: bool) -> bool {
        if now < self.rejects_until && !is_retry {
            return true;
        }

        self.redirected += 1.0;
        self.redirected_retries += f64::from(is_retry);
        false
    }

    pub(super) fn on_failover(&mut self, now: Duration) {
        self.rejects_until = now;
        self.may_reject_at = now + FAILOVER_TIME;
    }

    pub(super) fn last_storm(&self) -> Option<Duration> {
        self.last_storm
    }

    /// Returns whether the store has redirected a request within the last few seconds.
    pub(super) fn has_redirects(&self) -> bool {
        self.redirected > 0.1
    }

    pub(super) fn tick(&mut self, now: Duration, is_shedding: bool) {
        let share = if is_shedding { SHEDDING_STORM_SHARE } else { STORM_SHARE };
        let is_storm =
            self.redirected > share * self.requests && self.redirected_retries > RETRIES_MIN;
        if is_storm && now >= self.may_reject_at {
            self.last_storm = Some(now);
            self.rejects_until = now + REJECTION_TIME;
            self.may_reject_at = self.rejects_until + REPAIR_TIME;
        }

        self.requests *= DECAY;
        self.redirected *= DECAY;
        self.redirected_retries *= DECAY;
    }
}
