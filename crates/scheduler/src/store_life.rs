//! The store lifecycle: up, offline (being decommissioned), tombstone, and purged.
//!
//! ```text
//!  put_store ──▶ up ──remove_store──▶ offline ──no peers left──▶ tombstone ──purge──▶ only the id is kept
//!                 ▲                      │
//!                 └──────restore_store───┘
//! ```
//!
//! A store that is permanently lost along with its data can be turned into a tombstone immediately
//! with [`Scheduler::declare_stores_lost`].
//!
//! Store ids are never reused. A node that comes back with the data of a removed store is rejected
//! with `StoreTombstone`.

use std::collections::BTreeSet;

use types::StoreId;

use crate::{
    Answer, Error, Record, Result, Scheduler, Store, StoreState,
    cluster::{KnownStore, Liveness},
    recovery::is_anything_lost,
};

impl Scheduler {
    /// Starts decommissioning a store by marking it offline. Its peers are moved to other stores as
    /// capacity allows, and it becomes a tombstone once it is empty. Does nothing if the store is
    /// already offline.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `StoreNotFound` or `StoreTombstone` if the
    /// store is unknown or removed.
    pub fn remove_store(&mut self, id: StoreId) -> Result<Answer<()>> {
        let answer = self.set_state(id, StoreState::Offline)?;
        // The store may already be empty.
        self.placement.look_for_empty_stores();
        Ok(answer)
    }

    /// Checks that decommissioning a store can finish, i.e. that enough other stores remain to hold
    /// its replicas.
    ///
    /// # Errors
    /// Returns `NotEnoughStores` if too few stores or failure domains remain.
    pub fn check_removal(&self, id: StoreId) -> Result<()> {
        let others = self.schedule_config().places(self.heirs(id).map(|known| &known.store));
        let replicas = self.cluster.config.max_peer_count;
        let regions = self.cluster.regions.of_store(id).regions;
        match regions == 0 || usize::try_from(replicas).is_ok_and(|wanted| wanted <= others) {
            true => Ok(()),
            false => Err(Error::NoRoomElsewhere { id, regions, replicas, others }),
        }
    }

    /// Returns a message that explains why decommissioning an offline store is blocked and how to
    /// unblock it. Returns `None` if there is no known blocker.
    pub fn removal_obstacle(&self, id: StoreId) -> Option<String> {
        let regions = self.cluster.regions.of_store(id).regions;
        if regions == 0 || self.health().state(id) != Some(StoreState::Offline) {
            return None;
        }
        if let Err(error) = self.check_removal(id) {
            return Some(format!("{error}; add a store or lower max-replicas"));
        }
        if self.schedule_config().replica_schedule_limit == 0 {
            return Some(format!(
                "cannot decommission store {id}: its regions ({regions}) are not moved while replica-schedule-limit is 0; raise the limit"
            ));
        }
        let stranded = self.regions_without_space(id);
        (0 < stranded).then(|| {
            format!(
                "cannot decommission store {id}: every store that could take its regions ({stranded}) is low on space; free up disk space or add a store"
            )
        })
    }

    /// Returns the stores that could take over the replicas of store `id`. Includes disconnected
    /// stores, but not down ones.
    fn heirs(&self, id: StoreId) -> impl Iterator<Item = &KnownStore> {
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
        let roomy = self.heirs(id).filter(|known| !known.stats.as_ref().is_some_and(is_low));
        let roomy: Vec<StoreId> = roomy.map(|known| known.store.id).collect();
        let replicas = self.cluster.config.max_peer_count as usize;
        if replicas <= roomy.len() {
            return 0;
        }
        let regions = self.cluster.regions.iter().map(|info| &info.region);
        regions
            .filter(|region| region.peer_on(id).is_some() && region.peers.len() <= replicas)
            .filter(|region| roomy.iter().all(|store| region.peer_on(*store).is_some()))
            .count()
    }

    /// Cancels the decommissioning of a store. Peers that were already moved away come back only
    /// through normal balancing.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, `StoreNotFound` if the store is unknown, and
    /// `StoreTombstone` if it has already been removed.
    pub fn restore_store(&mut self, id: StoreId) -> Result<Answer<()>> {
        self.set_state(id, StoreState::Up)
    }

    /// Checks that the stores can be declared lost. They must all be registered and disconnected,
    /// and at least one other store must remain.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, `StoreNotFound` for an unknown store, and
    /// `StoreAlive` for one that may still be running. Returns `Invalid` if `ids` is empty or no
    /// store would remain.
    pub fn check_give_up(&self, ids: &[StoreId]) -> Result<Answer<()>> {
        self.cluster.check_bootstrapped()?;
        if ids.is_empty() {
            return Err(Error::invalid("no store specified"));
        }
        let health = self.health();
        for &id in ids {
            match health.state(id) {
                None => return Err(Error::StoreNotFound { id }),
                Some(StoreState::Tombstone) => {}
                Some(StoreState::Up | StoreState::Offline) if health.is_silent(id) => {}
                Some(StoreState::Up | StoreState::Offline) => return Err(Error::StoreAlive { id }),
            }
        }
        let is_left =
            |known: &&Store| known.state != StoreState::Tombstone && !ids.contains(&known.id);
        match self.cluster.stores.values().map(|known| &known.store).any(|store| is_left(&store)) {
            true => Ok(self.cluster_answer(())),
            false => Err(Error::invalid(format!(
                "cannot declare stores {:?} lost: no store would be left",
                ids.iter().map(|id| id.0).collect::<Vec<_>>()
            ))),
        }
    }

    /// Declares stores permanently lost along with their data, making them tombstones immediately.
    /// Regions that lose their quorum must be repaired separately by [`recovery`](crate::recovery).
    ///
    /// # Errors
    /// Returns the same errors as [`check_declare_lost`](Scheduler::check_declare_lost).
    pub fn give_up_stores(&mut self, ids: &[StoreId]) -> Result<Answer<()>> {
        let _ = self.check_give_up(ids)?;
        let stores = ids.iter().filter_map(|id| self.cluster.stores.get(id));
        let lost: Vec<Store> = stores.map(|known| known.store.clone()).collect();
        for store in lost.into_iter().filter(|store| store.state != StoreState::Tombstone) {
            self.commit(Record::StorePut(Store { state: StoreState::Tombstone, ..store }));
        }
        Ok(self.cluster_answer(()))
    }

    /// Returns the ids of all tombstone stores, including purged ones.
    pub fn gone_stores(&self) -> BTreeSet<StoreId> {
        let stores = self.cluster.stores.values().map(|known| &known.store);
        let gone = stores.filter(|store| store.state == StoreState::Tombstone);
        gone.map(|store| store.id).chain(self.cluster.forgotten.iter().copied()).collect()
    }

    /// Returns whether any region lost its quorum to removed stores and has not been recovered yet.
    pub fn has_lost_regions(&self) -> bool {
        let gone = self.gone_stores();
        let known = self.cluster.regions.iter().map(|info| &info.region);
        self.cluster.bootstrapped && !gone.is_empty() && is_anything_lost(&gone, known)
    }

    /// Records that a store's region heartbeat stream closed and was not replaced by a newer one.
    /// This suggests a failure long before the heartbeat timeout would. The store receives no new
    /// leaders or peers until its next heartbeat or
    /// [`store_stream_opened`](Scheduler::store_stream_opened), but nothing is moved off it.
    pub fn store_hung_up(&mut self, id: StoreId) {
        self.set_hung_up(id, true);
    }

    /// Records that a store has opened a new region heartbeat stream.
    pub fn store_is_back(&mut self, id: StoreId) {
        self.set_hung_up(id, false);
    }

    fn set_hung_up(&mut self, id: StoreId, has_hung_up: bool) {
        if let Some(known) = self.cluster.stores.get_mut(&id) {
            known.has_hung_up = has_hung_up;
        }
    }

    /// Purges the metadata of all tombstone stores and returns their ids. The ids remain reserved.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn forget_tombstones(&mut self) -> Result<Answer<Vec<StoreId>>> {
        self.cluster.check_bootstrapped()?;
        let gone = self.cluster.stores.values().map(|known| &known.store);
        let gone: Vec<StoreId> = gone
            .filter(|store| store.state == StoreState::Tombstone)
            .map(|store| store.id)
            .collect();
        for &store in &gone {
            self.commit(Record::StoreForgotten { store });
        }
        Ok(self.cluster_answer(gone))
    }

    /// Returns the cluster version, i.e. the lowest version among the non-tombstone stores. Returns
    /// `None` if there are no stores or any store reports no version.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn oldest_version(&self) -> Result<Answer<Option<String>>> {
        self.cluster.check_bootstrapped()?;
        let stores = self.cluster.stores.values().map(|known| &known.store);
        let stores = stores.filter(|store| store.state != StoreState::Tombstone);
        let oldest = stores.map(|store| &store.version).min_by_key(|version| numbers(version));
        Ok(self.cluster_answer(oldest.filter(|version| !version.is_empty()).cloned()))
    }

    fn set_state(&mut self, id: StoreId, state: StoreState) -> Result<Answer<()>> {
        let store = &self.cluster.check_reporting_store(id)?.store;
        if store.state != state {
            let store = Store { state, ..store.clone() };
            self.commit(Record::StorePut(store));
        }
        Ok(self.cluster_answer(()))
    }
}

/// Parses a version into its numeric components, so that 8.10 sorts after 8.9. Ignores a leading
/// `v` and any non-numeric suffix.
fn numbers(version: &str) -> Vec<u64> {
    let text = version.strip_prefix('v').unwrap_or(version);
    let end = text.find(|c: char| c != '.' && !c.is_ascii_digit()).unwrap_or(text.len());
    text[..end].split('.').map(|number| number.parse().unwrap_or(0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_their_numbers() {
        let mut versions = ["8.5.10", "v8.5.2", "7.1.0-alpha.3", "10.0.0", ""];
        versions.sort_by_key(|version| numbers(version));
        assert_eq!(versions, ["", "7.1.0-alpha.3", "v8.5.2", "8.5.10", "10.0.0"]);
    }

    #[test]
    fn a_state_of_nobody_is_not_set() {
        let mut scheduler = Scheduler::new(types::ClusterId(7), types::ApiMode::V1);
        let refused = scheduler.remove_store(StoreId(1)).unwrap_err();
        assert!(matches!(refused, Error::NotBootstrapped));
    }
}
