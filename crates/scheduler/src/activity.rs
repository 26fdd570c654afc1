//! Decides whether the cluster is idle. Stores then pause the periodic checks that write to disk.
//!
//! The scheduler decides for all stores, because a stale read on one store needs the resolved
//! timestamps of the others, and because their timestamps can then share one persisted TSO window.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use types::sync::Mutex;

/// The cluster is idle after this long without a client.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// An idle cluster runs its checks at this interval, for long enough that each store asks once.
const CHECK_INTERVAL: Duration = Duration::from_secs(180);
const CHECK_TIME: Duration = Duration::from_secs(2);

/// The clients' activity, as one scheduler process has seen it. It is not replicated.
#[derive(Debug, Default)]
pub struct ClusterActivity {
    has_clients: AtomicBool,
    active_until: Mutex<Option<Duration>>,
}

impl ClusterActivity {
    /// Records that a client has fetched a timestamp, or has sent a request to a store.
    pub fn on_client(&self) {
        self.has_clients.store(true, Ordering::Relaxed);
    }

    /// Returns whether the stores may pause their checks at the monotonic time `now`.
    pub fn is_idle(&self, now: Duration) -> bool {
        let mut active_until = self.active_until.lock();
        let active_until = active_until.get_or_insert(now + IDLE_AFTER);
        if self.has_clients.swap(false, Ordering::Relaxed) {
            *active_until = now + IDLE_AFTER;
        } else if now >= *active_until + CHECK_INTERVAL {
            *active_until = now + CHECK_TIME;
        }
        now >= *active_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_is_active_after_a_client_and_for_rare_checks() {
        let activity = ClusterActivity::default();
        let is_active = |second: &u64| !activity.is_idle(Duration::from_secs(*second));
        assert_eq!(Vec::from_iter((0..200).filter(is_active)), [0, 1, 2, 3, 4, 185, 186]);

        activity.on_client();
        assert_eq!(Vec::from_iter((200..300).filter(is_active)), [200, 201, 202, 203, 204]);
    }
}
