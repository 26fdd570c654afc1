//! Records store heartbeats, and responds to queries about the faults that they show.

use std::collections::BTreeSet;

use types::{Peer, RegionId, StoreId};

use super::faults::Symptoms;
use crate::{Fault, Now, Response, Result, Scheduler, StoreState, StoreStats};

impl Scheduler {
    /// Handles a store heartbeat, updating the store's liveness, statistics and eviction.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `StoreNotFound` or `StoreTombstone` if the
    /// store is unknown or removed.
    pub fn store_heartbeat(&mut self, now: Now, stats: StoreStats) -> Result<Response<()>> {
        let id = stats.store_id;
        self.cluster.check_reporting_store(id)?;
        self.review_absence(id, stats.start_time, now);
        self.cluster.meters.on_store_heartbeat(&stats, now.monotonic);

        let weight = self.store_weight(id);
        let known = self.cluster.check_reporting_store(id)?;
        if known.stats.as_ref().is_some_and(|old| old.start_time != stats.start_time) {
            known.symptoms = Symptoms::default();
        }
        known.stats = Some(stats.clone());
        known.weight_at_heartbeat = weight;
        // The heartbeat's age is measured in TSO time. `time_ms` also initializes TSO time if this
        // is its first use since startup.
        let wall_ms = self.oracle.time_ms(now);
        known.last_heartbeat = Some(Now { wall_ms, ..now });
        known.last_seen = Some(now.monotonic);
        known.is_stream_closed = false;

        // The diagnosis compares the new statistics with those of the other stores.
        let health = self.cluster.health(self.schedule_config(), now.monotonic);
        let symptoms = health.diagnose(&self.cluster.stores[&id], &stats.health);
        let is_short_of_space = health.is_short_of_space(id);
        let is_pending =
            self.cluster.regions.store_counts(id).pending >= health.config.max_pending_peer_count;
        let known = self.cluster.check_reporting_store(id)?;
        known.symptoms = symptoms;
        known.pending_since = is_pending.then(|| known.pending_since.unwrap_or(now.monotonic));
        if is_short_of_space {
            known.short_of_space_at = Some(now.monotonic);
        }

        self.review_eviction(id, now.monotonic);
        if self.health().is_unfit_to_lead(id) || stats.health.corrupt_count > 0 {
            self.placement.withdraw_transfers_to(id);
        }
        Ok(self.cluster_response(()))
    }

    /// Returns a store's faults as of its last heartbeat. A removed store has none.
    pub fn store_faults(&self, id: StoreId) -> Vec<Fault> {
        let health = self.health();
        if health.state(id) == Some(StoreState::Tombstone) {
            return Vec::new();
        }
        Fault::ALL.into_iter().filter(|&fault| health.has_fault(id, fault)).collect()
    }

    /// Returns the running stores that store `id` has been unable to reach for a while.
    pub fn broken_links(&self, id: StoreId) -> Vec<StoreId> {
        self.health().broken_links(id).collect()
    }

    /// Returns the regions whose remaining replicas are all reported as corrupt. A replica on a
    /// store that is only down may be intact.
    pub fn regions_without_intact_replica(&self) -> BTreeSet<RegionId> {
        let health = self.health();
        let is_unusable = |region: &RegionId, peer: &Peer| {
            let report = health.report(peer.store_id);
            health.state(peer.store_id) == Some(StoreState::Tombstone)
                || report.is_some_and(|report| report.corrupt_regions.contains(region))
        };
        let has_none = |id: &RegionId| {
            let info = self.cluster.regions.get(*id);
            info.is_some_and(|info| info.region.peers.iter().all(|peer| is_unusable(id, peer)))
        };

        let reports = self.cluster.stores.keys().filter_map(|&id| health.report(id));
        reports.flat_map(|report| &report.corrupt_regions).copied().filter(has_none).collect()
    }
}
