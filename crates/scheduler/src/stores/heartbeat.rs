//! Records store heartbeats, and responds to queries about the faults that they show.

use std::collections::BTreeSet;

use types::{Peer, RegionId, StoreId};

use super::{StoreContext, Stores, faults::Symptoms, health::Health};
use crate::{Fault, Now, Record, StoreState, StoreStats, cluster::RegionTree};

impl Stores {
    /// Records the heartbeat of a registered store, with `now.wall_ms` in TSO time. Returns the
    /// record that starts or ends the store's eviction.
    pub(crate) fn on_heartbeat(
        &mut self,
        context: StoreContext<'_>,
        now: Now,
        stats: &StoreStats,
    ) -> Option<Record> {
        let id = stats.store_id;
        let weight = context.cluster.regions.store_weight(id);
        let known = self.registered(id);
        if known.stats.as_ref().is_some_and(|old| old.start_time != stats.start_time) {
            known.symptoms = Symptoms::default();
        }
        known.stats = Some(stats.clone());
        known.weight_at_heartbeat = weight;
        known.last_heartbeat = Some(now);
        known.last_seen = Some(now.monotonic);
        known.is_stream_closed = false;

        // The diagnosis compares the new statistics with those of the other stores.
        let health = self.health(StoreContext { now: now.monotonic, ..context });
        let symptoms = health.diagnose(&self.known[&id], &stats.health);
        let is_short_of_space = health.is_short_of_space(id);
        let is_pending = context.cluster.regions.store_counts(id).pending
            >= health.config.max_pending_peer_count;
        let known = self.registered(id);
        known.symptoms = symptoms;
        known.pending_since = is_pending.then(|| known.pending_since.unwrap_or(now.monotonic));
        if is_short_of_space {
            known.short_of_space_at = Some(now.monotonic);
        }

        self.review_eviction(context, id, now.monotonic)
    }
}

impl Health<'_> {
    /// Returns a store's faults as of its last heartbeat.
    pub(crate) fn store_faults(&self, id: StoreId) -> Vec<Fault> {
        if self.state(id) == Some(StoreState::Tombstone) {
            return Vec::new();
        }
        Fault::ALL.into_iter().filter(|&fault| self.has_fault(id, fault)).collect()
    }

    /// Returns the regions whose remaining replicas are all reported as corrupt.
    pub(crate) fn regions_without_intact_replica(
        &self,
        regions: &RegionTree,
    ) -> BTreeSet<RegionId> {
        let is_unusable = |region: &RegionId, peer: &Peer| {
            let report = self.report(peer.store_id);
            self.state(peer.store_id) == Some(StoreState::Tombstone)
                || report.is_some_and(|report| report.corrupt_regions.contains(region))
        };
        let has_none = |id: &RegionId| {
            let info = regions.get(*id);
            info.is_some_and(|info| info.region.peers.iter().all(|peer| is_unusable(id, peer)))
        };

        let reports = self.stores.keys().filter_map(|&id| self.report(id));
        reports.flat_map(|report| &report.corrupt_regions).copied().filter(has_none).collect()
    }
}
