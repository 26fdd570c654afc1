//! Notices a connection that ignores its redirects.
//!
//! When a deadline expires during a request, client-go distrusts that store. It then tries the
//! followers and the scheduler in a tight loop, until more deadlines expire. Another redirect would
//! feed that loop, but a backoff takes the request out of it.

use std::{collections::BTreeMap, net::SocketAddr, ops::Range, time::Duration};

use types::PeerId;

use super::{Now, Work};

/// The age of a redirect that the client should be following. It may not have seen a younger one.
const KNOWN_AGE: Range<Duration> = Duration::from_millis(500)..Duration::from_secs(10);

/// Stores ask for a backoff only in the first `BACKOFF_MS` of each `CYCLE_MS`, by their wall clocks.
/// Deadlines also expire during a backoff, so a permanent one would sustain the loop by itself.
const BACKOFF_MS: u64 = 2_000;
const CYCLE_MS: u64 = 8_000;

/// The number of remembered redirects.
const REDIRECTS_MAX: usize = 1 << 15;

/// The time of each recent redirect, by connection, region and leader.
#[derive(Debug, Default)]
pub(super) struct Redirects(BTreeMap<(SocketAddr, u64, PeerId), Duration>);

impl Redirects {
    /// Records a request that needs `leader`. Returns true if the request should back off, because
    /// its connection has already been sent to that leader.
    pub(super) fn must_back_off(&mut self, now: Now, work: &Work, leader: PeerId) -> bool {
        let key = (work.client.addr, work.region, leader);
        if self.0.len() < REDIRECTS_MAX {
            self.0.entry(key).or_insert(now.monotonic);
        }

        let age = self.0.get(&key).map(|at| work.arrival.saturating_sub(*at));
        age.is_some_and(|age| KNOWN_AGE.contains(&age)) && now.wall_ms % CYCLE_MS < BACKOFF_MS
    }

    pub(super) fn forget_old(&mut self, now: Duration) {
        self.0.retain(|_, at| now < *at + KNOWN_AGE.end);
    }
}
