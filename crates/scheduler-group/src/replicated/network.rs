//! Moves the leadership off a member that is far from the others, because every transaction waits
//! for the leader's timestamps. The shell measures the round trips between all members.

use std::{collections::BTreeMap, time::Duration};

use scheduler::Now;
use types::{
    health::network::{LINK_EXPIRY, Latency, RoundTrips},
    marks::mutant,
};

use super::Replicated;

/// The minimum time between two transfers. Each one pauses timestamps, and may fail.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Network {
    round_trips: RoundTrips,
    /// The latency of each member, including this one, and when it was reported.
    latencies: BTreeMap<u64, (Latency, Duration)>,
    /// When each far member became far.
    far_since: BTreeMap<u64, Duration>,
    /// The members that have been far for `sick_store_time`.
    far: BTreeMap<u64, Latency>,
    next_transfer_at: Duration,
}

impl Replicated {
    /// Records a round trip to `member`, and the [latency](Replicated::network_latency) in its
    /// response. The shell must probe each other member about once a second.
    pub fn report_round_trip(
        &mut self,
        now: Now,
        member: u64,
        round_trip: Duration,
        latency: Option<Latency>,
    ) {
        self.network.round_trips.record(now.monotonic, member, round_trip);
        for (id, latency) in [(member, latency), (self.node.id(), self.network_latency(now))] {
            self.network.latencies.extend(latency.map(|latency| (id, (latency, now.monotonic))));
        }
    }

    /// Returns this member's round-trip time to its nearest peers, if it is known.
    pub fn network_latency(&self, now: Now) -> Option<Latency> {
        self.network.round_trips.latency(now.monotonic)
    }

    /// Returns the round-trip time of each member whose network has become slow.
    pub fn slow_members(&self) -> BTreeMap<u64, Duration> {
        let slow = self.network.far.iter().filter(|(_, latency)| latency.has_risen());
        slow.map(|(id, latency)| (*id, latency.current)).collect()
    }

    /// Returns whether member `id` would give up the leadership because of its network.
    pub(super) fn is_too_far_to_lead(&self, id: u64) -> bool {
        self.network.far_since.contains_key(&id)
            && self.scheduler.schedule_config().enable_evict_slow_store
    }

    /// Finds the far members, and starts a leader transfer if this leader is one of them.
    pub(super) fn review_network(&mut self, now: Duration) {
        let Network { latencies, far_since, far, .. } = &mut self.network;
        latencies.retain(|_, (_, reported_at)| now < *reported_at + LINK_EXPIRY);
        far_since.retain(|id, _| latencies.contains_key(id));
        far.clear();
        for (&id, &(latency, _)) in latencies.iter() {
            if !latency.is_far(latencies.values().map(|(other, _)| *other)) {
                far_since.remove(&id);
            } else if now
                >= *far_since.entry(id).or_insert(now) + self.settings.schedule.sick_store_time
            {
                far.insert(id, latency);
            }
        }

        if self.is_serving()
            && self.network.far.contains_key(&self.node.id())
            && now >= self.network.next_transfer_at
            && self.scheduler.schedule_config().enable_evict_slow_store
            && !mutant!("distant_scheduler_keeps_leading")
        {
            self.network.next_transfer_at = now + TRANSFER_INTERVAL;
            self.node.transfer_leader_to_any(self.network.far_since.keys().copied().collect());
        }
    }
}
