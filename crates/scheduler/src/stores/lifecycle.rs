//! The store lifecycle: up, offline (being decommissioned), tombstone, and purged.
//!
//! ```text
//!  put_store ──▶ up ──remove_store──▶ offline ──no peers left──▶ tombstone ──purge──▶ only the ID is kept
//!                 ▲                      │
//!                 └──────restore_store───┘
//! ```
//!
//! A store that is permanently lost along with its data can be turned into a tombstone immediately
//! with [`Scheduler::declare_stores_lost`].
//!
//! Store IDs are never reused. A node that comes back with the data of a removed store is rejected
//! with `StoreTombstone`.

use std::collections::BTreeSet;

use types::StoreId;

use super::health::Liveness;
use crate::{
    Error, Record, RegionInfo, Response, Result, Scheduler, Store, StoreState,
    cluster::{KnownStore, StoreRole},
    recovery::needs_recovery,
    rules::Policy,
};

/// Counting the regions that cannot leave a store stops here, because each tries every other store.
const STRANDED_MAX: usize = 100;

impl Scheduler {
    /// Starts decommissioning a store by marking it offline. The store's peers are moved to other
    /// stores as capacity allows, and the store becomes a tombstone once it is empty. Does nothing
    /// if the store is already offline.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `StoreNotFound` or `StoreTombstone` if the
    /// store is unknown or removed.
    pub fn remove_store(&mut self, id: StoreId) -> Result<Response<()>> {
        let response = self.set_state(id, StoreState::Offline)?;
        // The store may already be empty.
        self.placement.request_bury_check();
        Ok(response)
    }

    /// Checks that decommissioning a store can finish, i.e. that enough other stores remain to hold
    /// its replicas.
    ///
    /// # Errors
    /// Returns `NotEnoughStores` if too few stores or failure domains remain, and `Invalid` if
    /// those stores cannot meet a placement rule.
    pub fn check_removal(&self, id: StoreId) -> Result<()> {
        let positions =
            self.replacement_stores(id).filter_map(|it| self.domains().position(it.store.id));
        let others: Vec<usize> = positions.collect();
        let regions = self.cluster.regions.store_counts(id).regions;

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

    /// Returns the policies of the regions on store `id` that the stores at `positions` cannot meet,
    /// with the most voters first. Usually they can meet all, and no region is visited.
    fn unmet_policies_on(&self, id: StoreId, positions: &[usize]) -> Vec<&Policy> {
        let policies = self.policies();
        let unmet = policies.all.iter().filter(|policy| policy.check_capacity(positions).is_err());
        let mut unseen: BTreeSet<usize> = unmet.map(|policy| policy.id).collect();
        let mut ids = BTreeSet::new();
        let mut regions = self.regions_on(id);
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

    pub(crate) fn regions_on(&self, id: StoreId) -> impl Iterator<Item = &RegionInfo> {
        let regions = &self.cluster.regions;
        let roles = [StoreRole::Leader, StoreRole::Follower, StoreRole::Learner].into_iter();
        roles
            .flat_map(move |role| regions.on_store(id, role))
            .filter_map(|id| Some(&**regions.get(*id)?))
    }

    /// Returns a message that explains why decommissioning an offline store is blocked and how to
    /// unblock it. Returns `None` if there is no known blocker.
    pub fn decommission_blocker(&self, id: StoreId) -> Option<String> {
        let regions = self.cluster.regions.store_counts(id).regions;
        if regions == 0 || self.health().state(id) != Some(StoreState::Offline) {
            return None;
        }

        if let Err(error) = self.check_removal(id) {
            let Error::NotEnoughStores { replicas, .. } = error else {
                return Some(error.to_string());
            };
            let is_ruled = replicas != self.cluster.config.max_peer_count;
            let place = if is_ruled { " in the placement rule" } else { "" };
            return Some(format!("{error}; add a store or lower max-replicas{place}"));
        }
        if self.schedule_config().replica_schedule_limit == 0 {
            return Some(format!(
                "cannot decommission store {id}: it still holds {regions} region(s), and no \
                 replicas are moved while replica-schedule-limit is 0; raise the limit"
            ));
        }

        let corrupt = self.regions_without_intact_replica();
        let mut corrupt = corrupt.iter().filter_map(|region| self.cluster.regions.get(*region));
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

    /// Returns the stores that could take over the replicas of store `id`. Disconnected stores are
    /// included, but down stores are not.
    fn replacement_stores(&self, id: StoreId) -> impl Iterator<Item = &KnownStore> {
        let health = self.health();
        self.cluster.stores.values().filter(move |KnownStore { store, .. }| {
            store.id != id
                && store.state == StoreState::Up
                && health.liveness(store.id) != Liveness::Down
        })
    }

    /// Counts the regions on store `id` that need a replacement replica but have no target store
    /// with enough free space.
    fn regions_without_space(&self, id: StoreId) -> usize {
        let is_low = |stats| self.schedule_config().is_low_on_space(stats);
        let with_space =
            self.replacement_stores(id).filter(|known| !known.stats.as_ref().is_some_and(is_low));
        let with_space: Vec<StoreId> = with_space.map(|known| known.store.id).collect();
        let positions: Vec<usize> =
            with_space.iter().filter_map(|&id| self.domains().position(id)).collect();
        if self.unmet_policies_on(id, &positions).is_empty() {
            return 0;
        }

        let view = self.view();
        let is_stranded = |info: &&RegionInfo| {
            let fit = view.fit(info);
            let fills_slot = |&store: &StoreId| {
                let after = fit.with(store);
                after.filled() > fit.filled() && after.keeps_rules_of(&fit)
            };
            fit.has_empty_slot() && !with_space.iter().any(fills_slot)
        };
        self.regions_on(id).filter(is_stranded).take(STRANDED_MAX).count()
    }

    /// Cancels the decommissioning of a store. Peers that were already moved away come back only
    /// through normal balancing.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, `StoreNotFound` if the store is unknown, and
    /// `StoreTombstone` if it has already been removed.
    pub fn restore_store(&mut self, id: StoreId) -> Result<Response<()>> {
        self.set_state(id, StoreState::Up)
    }

    /// Checks that the given stores can be declared lost. They must all be registered and
    /// disconnected, and at least one other store must remain.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, `StoreNotFound` for an unknown store, and
    /// `StoreAlive` for a store that may still be running. Returns `Invalid` if `ids` is empty or
    /// no store would remain.
    pub fn check_declare_lost(&self, ids: &[StoreId]) -> Result<Response<()>> {
        self.cluster.check_bootstrapped()?;
        if ids.is_empty() {
            return Err(Error::invalid("no store specified"));
        }

        let health = self.health();
        for &id in ids {
            match health.state(id) {
                None => return Err(Error::StoreNotFound { id }),
                Some(StoreState::Tombstone) => {}
                Some(StoreState::Up | StoreState::Offline) if health.is_heartbeat_overdue(id) => {}
                Some(StoreState::Up | StoreState::Offline) => return Err(Error::StoreAlive { id }),
            }
        }

        let remains =
            |store: &Store| store.state != StoreState::Tombstone && !ids.contains(&store.id);
        if !self.cluster.stores.values().any(|known| remains(&known.store)) {
            let ids: Vec<u64> = ids.iter().map(|id| id.0).collect();
            return Err(Error::invalid(format!(
                "cannot declare stores {ids:?} lost: no store would be left"
            )));
        }
        Ok(self.cluster_response(()))
    }

    /// Declares stores permanently lost along with their data, making them tombstones immediately.
    /// Regions that lose their quorum must be repaired separately by [`recovery`](crate::recovery).
    ///
    /// # Errors
    /// Returns the same errors as [`check_declare_lost`](Scheduler::check_declare_lost).
    pub fn declare_stores_lost(&mut self, ids: &[StoreId]) -> Result<Response<()>> {
        let _ = self.check_declare_lost(ids)?;
        let stores = ids.iter().filter_map(|id| self.cluster.stores.get(id));
        let lost: Vec<Store> = stores.map(|known| known.store.clone()).collect();
        for store in lost.into_iter().filter(|store| store.state != StoreState::Tombstone) {
            self.commit(Record::StorePut(Store { state: StoreState::Tombstone, ..store }));
        }
        Ok(self.cluster_response(()))
    }

    /// Returns the IDs of all tombstone stores, including purged ones.
    pub fn removed_stores(&self) -> BTreeSet<StoreId> {
        let stores = self.cluster.stores.values().map(|known| &known.store);
        let removed = stores.filter(|store| store.state == StoreState::Tombstone);
        removed.map(|store| store.id).chain(self.cluster.purged.iter().copied()).collect()
    }

    /// Returns whether any region has lost its quorum because its stores were removed, and has not
    /// been recovered yet.
    pub fn has_lost_regions(&self) -> bool {
        let removed = self.removed_stores();
        let regions = &self.cluster.regions;
        if regions.is_complete() && removed.iter().all(|&id| regions.store_counts(id).regions == 0)
        {
            return false;
        }
        let known = regions.iter().map(|info| &info.region);
        self.cluster.bootstrapped && !removed.is_empty() && needs_recovery(&removed, known)
    }

    /// Records that a store's region heartbeat stream has closed and no newer stream has replaced
    /// it. A closed stream signals a failure long before the heartbeat timeout expires. The store
    /// receives no new leaders or peers until its next heartbeat or
    /// [`store_stream_opened`](Scheduler::store_stream_opened). Its existing peers are not moved.
    pub fn store_stream_closed(&mut self, id: StoreId) {
        self.set_stream_closed(id, true);
        self.placement.withdraw_transfers_to(id);
    }

    /// Records that a store has opened a new region heartbeat stream.
    pub fn store_stream_opened(&mut self, id: StoreId) {
        self.set_stream_closed(id, false);
    }

    fn set_stream_closed(&mut self, id: StoreId, is_stream_closed: bool) {
        if let Some(known) = self.cluster.stores.get_mut(&id) {
            known.is_stream_closed = is_stream_closed;
        }
    }

    /// Purges the metadata of all tombstone stores and returns their IDs. The IDs remain reserved.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn purge_tombstones(&mut self) -> Result<Response<Vec<StoreId>>> {
        self.cluster.check_bootstrapped()?;
        let removed = self.cluster.stores.values().map(|known| &known.store);
        let removed: Vec<StoreId> = removed
            .filter(|store| store.state == StoreState::Tombstone)
            .map(|store| store.id)
            .collect();
        for &store in &removed {
            self.commit(Record::StorePurged { store });
        }
        Ok(self.cluster_response(removed))
    }

    /// Returns the cluster version, i.e. the lowest version among the non-tombstone stores. Returns
    /// `None` if there are no stores or any store reports no version.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn min_store_version(&self) -> Result<Response<Option<String>>> {
        self.cluster.check_bootstrapped()?;
        let stores = self.cluster.stores.values().map(|known| &known.store);
        let stores = stores.filter(|store| store.state != StoreState::Tombstone);
        let lowest =
            stores.map(|store| &store.version).min_by_key(|version| parse_version(version));
        Ok(self.cluster_response(lowest.filter(|version| !version.is_empty()).cloned()))
    }

    fn set_state(&mut self, id: StoreId, state: StoreState) -> Result<Response<()>> {
        let store = &self.cluster.check_reporting_store(id)?.store;
        if store.state != state {
            let store = Store { state, ..store.clone() };
            self.commit(Record::StorePut(store));
        }
        Ok(self.cluster_response(()))
    }
}

/// Parses a version into its numeric components, so that 8.10 sorts after 8.9. Ignores a leading
/// `v` and any non-numeric suffix.
fn parse_version(version: &str) -> Vec<u64> {
    let text = version.strip_prefix('v').unwrap_or(version);
    let end = text.find(|c: char| c != '.' && !c.is_ascii_digit()).unwrap_or(text.len());
    text[..end].split('.').map(|number| number.parse().unwrap_or(0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_numerically() {
        let mut versions = ["8.5.10", "v8.5.2", "7.1.0-alpha.3", "10.0.0", ""];
        versions.sort_by_key(|version| parse_version(version));
        assert_eq!(versions, ["", "7.1.0-alpha.3", "v8.5.2", "8.5.10", "10.0.0"]);
    }

    #[test]
    fn remove_store_fails_before_bootstrap() {
        let mut scheduler = Scheduler::new(types::ClusterId(7), types::ApiMode::V1);
        let error = scheduler.remove_store(StoreId(1)).unwrap_err();
        assert!(matches!(error, Error::NotBootstrapped));
    }
}
