//! Decides whether the replicas of a store can move elsewhere, and when the store is empty.

use std::collections::BTreeSet;

use types::{StoreId, marks::mutant};

use super::view::ClusterView;
use crate::{
    Error, Record, RegionInfo, Result, Store, StoreState,
    rules::Policy,
    stores::{KnownStore, Liveness},
};

/// Counting the regions that cannot leave a store stops here, because each tries every other store.
const STRANDED_MAX: usize = 100;

impl ClusterView<'_> {
    /// Checks that decommissioning a store can finish, i.e. that enough other stores remain to hold
    /// its replicas. The stores in `leaving` do not remain.
    pub(crate) fn check_removal(&self, id: StoreId, leaving: &[StoreId]) -> Result<()> {
        let positions = self
            .replacement_stores(id)
            .filter(|it| !leaving.contains(&it.store.id))
            .filter_map(|it| self.policies.domains().position(it.store.id));
        let others: Vec<usize> = positions.collect();
        let regions = self.regions.store_counts(id).regions;

        for policy in self.unmet_policies_on(id, &others) {
            let Err(reason) = policy.check_capacity(&others) else { continue };
            if !policy.is_plain {
                return Err(Error::invalid(format!(
                    "cannot decommission store {id}: {reason} without it; add a store or change the placement rule"
                )));
            }

            let replica_capacity =
                policy.domains.capacity(others.into_iter(), policy.rules[0].required);
            let replicas = u32::try_from(policy.voters).unwrap_or(u32::MAX);
            return Err(Error::NotEnoughStores { id, regions, replicas, replica_capacity });
        }
        Ok(())
    }

    /// Checks that the remaining disks have space for the data of the stores `ids`, and of those
    /// that are already leaving. Placement rules may leave less room than this estimate.
    pub(crate) fn check_space_for_removal(&self, ids: &[StoreId]) -> Result<()> {
        let is_leaving =
            |id: &StoreId| ids.contains(id) || self.health.state(*id) == Some(StoreState::Offline);
        let (leaving, remaining): (Vec<_>, Vec<_>) = self.stores().partition(is_leaving);

        // Region sizes ignore compression, and the used space includes the log and garbage.
        let region_bytes = |id: &StoreId| self.regions.store_counts(*id).region_bytes;
        let disk_bytes = |id: &StoreId| {
            let stats = self.health.store(*id).and_then(|known| known.stats.as_ref());
            stats.map_or(0, |stats| stats.used.min(region_bytes(id)))
        };
        let needed: u64 = leaving.iter().map(disk_bytes).sum();
        let ratio = needed as f64 / leaving.iter().map(region_bytes).sum::<u64>().max(1) as f64;

        // A store can only take the regions of which it has no replica.
        let all_bytes: u64 =
            self.stores().map(|id| self.regions.store_counts(id).leader_bytes).sum();
        let mut room = 0;
        let mut wanted = 0;
        for id in remaining.iter().filter(|id| self.health.liveness(**id) != Liveness::Down) {
            let missing = (all_bytes.saturating_sub(region_bytes(id)) as f64 * ratio) as u64;
            room += missing.min(self.health.room(*id));
            wanted += missing;
        }

        if room >= needed.min(wanted) {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "cannot decommission: about {} MiB would have to move, but the remaining stores have \
             disk space for {} MiB; add a store or free up disk space first, or force the removal",
            needed.div_ceil(1 << 20),
            room >> 20
        )))
    }

    /// Returns a message that explains why decommissioning an offline store is blocked and how to
    /// unblock it.
    pub(crate) fn decommission_blocker(&self, max_replicas: u32, id: StoreId) -> Option<String> {
        let regions = self.regions.store_counts(id).regions;
        if regions == 0 || self.health.state(id) != Some(StoreState::Offline) {
            return None;
        }

        if let Err(error) = self.check_removal(id, &[]) {
            let Error::NotEnoughStores { replicas, .. } = error else {
                return Some(error.to_string());
            };
            let is_ruled = replicas != max_replicas;
            let place = if is_ruled { " in the placement rule" } else { "" };
            return Some(format!("{error}; add a store or lower max-replicas{place}"));
        }
        if self.config.replica_schedule_limit == 0 {
            return Some(format!(
                "cannot decommission store {id}: it still holds {regions} region(s), and no \
                 replicas are moved while replica-schedule-limit is 0; raise the limit"
            ));
        }

        let corrupt = self.health.regions_without_intact_replica(self.regions);
        let mut corrupt = corrupt.iter().filter_map(|region| self.regions.get(*region));
        if let Some(info) = corrupt.find(|info| info.region.peer_on(id).is_some()) {
            return Some(format!(
                "cannot decommission store {id}: region {} has no intact replica to copy from; \
                 keep the store, or restore a backup into a new cluster",
                info.region.id
            ));
        }

        let stranded = self.regions_without_space(id);
        let more = if stranded == STRANDED_MAX { " or more" } else { "" };
        (stranded > 0).then(|| {
            format!(
                "cannot decommission store {id}: {stranded}{more} region(s) cannot be moved, \
                 because every possible target store is low on space; free up disk space or add a \
                 store"
            )
        })
    }

    /// Turns offline stores that have no peers left into tombstones.
    pub(super) fn bury_empty_stores(&self) -> Vec<Record> {
        let empty_stores: Vec<Store> = self
            .health
            .stores
            .values()
            .filter(|known| known.store.state == StoreState::Offline)
            .filter(|known| is_empty(self, known) || mutant!("store_with_peers_becomes_tombstone"))
            .map(|known| known.store.clone())
            .collect();

        // If the region tree has gaps, an offline store may hold a region that has not been
        // reported yet.
        if empty_stores.is_empty() || !self.regions.is_complete() {
            return Vec::new();
        }
        let mut records = Vec::new();
        for store in empty_stores {
            records.push(Record::StorePut(Store { state: StoreState::Tombstone, ..store }));
        }
        records
    }

    /// Returns the policies of the regions on store `id` that the stores at `positions` cannot meet,
    /// with the most voters first. Usually they can meet all, and no region is visited.
    fn unmet_policies_on(&self, id: StoreId, positions: &[usize]) -> Vec<&Policy> {
        let policies = self.policies;
        let unmet = policies.all.iter().filter(|policy| policy.check_capacity(positions).is_err());
        let mut unseen: BTreeSet<usize> = unmet.map(|policy| policy.id).collect();
        let mut ids = BTreeSet::new();
        let mut regions = self.regions.regions_on(id);
        while !unseen.is_empty()
            && let Some(info) = regions.next()
        {
            let policy = policies.of(&info.region.range);
            if unseen.remove(&policy.id) {
                ids.insert((policy.voters, policy.id));
            }
        }
        ids.into_iter().rev().map(|(_, id)| &policies.all[id]).collect()
    }

    /// Returns the stores that could take over the replicas of store `id`. Disconnected stores are
    /// included, but down stores are not.
    fn replacement_stores(&self, id: StoreId) -> impl Iterator<Item = &KnownStore> {
        let health = self.health;
        self.health.stores.values().filter(move |KnownStore { store, .. }| {
            store.id != id
                && store.state == StoreState::Up
                && health.liveness(store.id) != Liveness::Down
        })
    }

    /// Counts the regions on store `id` that need a replacement replica but have no target store
    /// with enough free space.
    fn regions_without_space(&self, id: StoreId) -> usize {
        let is_low = |stats| self.config.is_low_on_space(stats);
        let with_space =
            self.replacement_stores(id).filter(|known| !known.stats.as_ref().is_some_and(is_low));
        let with_space: Vec<StoreId> = with_space.map(|known| known.store.id).collect();
        let positions: Vec<usize> =
            with_space.iter().filter_map(|&id| self.policies.domains().position(id)).collect();
        if self.unmet_policies_on(id, &positions).is_empty() {
            return 0;
        }

        let is_stranded = |info: &&RegionInfo| {
            let fit = self.fit(info);
            let fills_slot = |&store: &StoreId| {
                let after = fit.with(store);
                after.filled() > fit.filled() && after.keeps_rules_of(&fit)
            };
            fit.has_empty_slot() && !with_space.iter().any(fills_slot)
        };
        self.regions.regions_on(id).filter(is_stranded).take(STRANDED_MAX).count()
    }
}

/// Returns whether a store has no peers and no operator is adding a peer to it. The store's own
/// heartbeat must also report zero regions, unless the store is disconnected.
fn is_empty(view: &ClusterView<'_>, known: &KnownStore) -> bool {
    let id = known.store.id;
    let reports_empty = known.stats.as_ref().is_some_and(|stats| stats.region_count == 0);
    view.regions.store_counts(id).regions == 0
        && view.load(id).adding == 0
        && !view.operators.may_have_added_peer(id, view.health.now)
        && (reports_empty || view.health.is_heartbeat_overdue(id))
}
