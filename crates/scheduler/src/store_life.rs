//! The life of a store: up, on its way out, gone for good, forgotten.
//!
//! ```text
//!  put_store ──▶ up ──remove_store──▶ offline ──holds nothing──▶ tombstone ──forget──▶ only its id is kept
//!                 ▲                      │
//!                 └──────restore_store───┘
//! ```
//!
//! A store that is lost with all its data is given up ([`Scheduler::give_up_stores`]), which makes a tombstone of it at once.
//!
//! Its id is never used again: a machine that was away for long, and comes back with the data of a store that is gone,
//! is told so.

use std::collections::BTreeSet;

use types::StoreId;

use crate::{
    Answer, Error, Record, Result, Scheduler, Store, StoreState,
    cluster::{KnownStore, Liveness},
    recovery::is_anything_lost,
};

impl Scheduler {
    /// Sends a store away: its peers move elsewhere, as far as there is room, and then it is gone for good. Nothing
    /// changes if it is on its way already.
    ///
    /// # Errors
    /// `NotBootstrapped`, `StoreNotFound`, `StoreTombstone`.
    pub fn remove_store(&mut self, id: StoreId) -> Result<Answer<()>> {
        let answer = self.set_state(id, StoreState::Offline)?;
        // It may be empty already.
        self.placement.look_for_empty_stores();
        Ok(answer)
    }

    /// Whether a store that is sent away can ever be gone: what it holds has room on the others.
    ///
    /// # Errors
    /// `NoRoomElsewhere`.
    pub fn check_removal(&self, id: StoreId) -> Result<()> {
        let others = self.schedule_config().places(self.heirs(id).map(|known| &known.store));
        let replicas = self.cluster.config.max_peer_count;
        let regions = self.cluster.regions.of_store(id).regions;
        match regions == 0 || usize::try_from(replicas).is_ok_and(|wanted| wanted <= others) {
            true => Ok(()),
            false => Err(Error::NoRoomElsewhere { id, regions, replicas, others }),
        }
    }

    /// Why a store that was sent away stays until an operator acts, and what to do. `None`: nothing is known to keep it.
    pub fn removal_obstacle(&self, id: StoreId) -> Option<String> {
        let regions = self.cluster.regions.of_store(id).regions;
        if regions == 0 || self.health().state(id) != Some(StoreState::Offline) {
            return None;
        }
        if let Err(error) = self.check_removal(id) {
            return Some(format!("{error}; start another one, or lower max-replicas"));
        }
        if self.schedule_config().replica_schedule_limit == 0 {
            return Some(format!(
                "store {id} can't leave: its regions ({regions}) are not moved while replica-schedule-limit is 0; raise it"
            ));
        }
        let stranded = self.regions_without_space(id);
        (0 < stranded).then(|| {
            format!(
                "store {id} can't leave: every store that could take its regions ({stranded}) is low on space; make room, or start another one"
            )
        })
    }

    /// The stores that may take replicas of `id`. A store that is silent for a while still may; one that is down may not.
    fn heirs(&self, id: StoreId) -> impl Iterator<Item = &KnownStore> {
        let health = self.health();
        self.cluster.stores.values().filter(move |KnownStore { store, .. }| {
            store.id != id
                && store.state == StoreState::Up
                && health.liveness(store.id) != Liveness::Down
        })
    }

    /// How many regions of `id` need a new replica for which no store has space.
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

    /// Takes back that a store was sent away. What has moved meanwhile moves back as balance demands.
    ///
    /// # Errors
    /// `NotBootstrapped`, `StoreNotFound`; `StoreTombstone` if it is too late.
    pub fn restore_store(&mut self, id: StoreId) -> Result<Answer<()>> {
        self.set_state(id, StoreState::Up)
    }

    /// Whether stores may be given up: they are known and silent, and others are left.
    ///
    /// # Errors
    /// `NotBootstrapped`, `StoreNotFound`, `StoreAlive`, `Invalid`.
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
            false => Err(Error::invalid("no store would be left")),
        }
    }

    /// Gives stores up that are lost for good, with everything that is there: they are gone at once. Who has lost a majority by
    /// it is brought back by others ([`recovery`](crate::recovery)).
    ///
    /// # Errors
    /// As [`check_give_up`](Scheduler::check_give_up).
    pub fn give_up_stores(&mut self, ids: &[StoreId]) -> Result<Answer<()>> {
        let _ = self.check_give_up(ids)?;
        let stores = ids.iter().filter_map(|id| self.cluster.stores.get(id));
        let lost: Vec<Store> = stores.map(|known| known.store.clone()).collect();
        for store in lost.into_iter().filter(|store| store.state != StoreState::Tombstone) {
            self.commit(Record::StorePut(Store { state: StoreState::Tombstone, ..store }));
        }
        Ok(self.cluster_answer(()))
    }

    /// The stores that are gone for good, also those that are forgotten.
    pub fn gone_stores(&self) -> BTreeSet<StoreId> {
        let stores = self.cluster.stores.values().map(|known| &known.store);
        let gone = stores.filter(|store| store.state == StoreState::Tombstone);
        gone.map(|store| store.id).chain(self.cluster.forgotten.iter().copied()).collect()
    }

    /// Whether stores were given up, and regions that had most of their voters there are not brought back yet.
    pub fn has_lost_regions(&self) -> bool {
        let gone = self.gone_stores();
        let known = self.cluster.regions.iter().map(|info| &info.region);
        self.cluster.bootstrapped && !gone.is_empty() && is_anything_lost(&gone, known)
    }

    /// The stream of a store's reports has ended, and no newer one has taken its place: the store may be gone, which its
    /// silence would show much later. Until its next heartbeat, or [`store_is_back`](Scheduler::store_is_back), it gets no
    /// leader and no peer; nothing is taken from it.
    pub fn store_hung_up(&mut self, id: StoreId) {
        self.set_hung_up(id, true);
    }

    /// A store has a stream of reports again.
    pub fn store_is_back(&mut self, id: StoreId) {
        self.set_hung_up(id, false);
    }

    fn set_hung_up(&mut self, id: StoreId, has_hung_up: bool) {
        if let Some(known) = self.cluster.stores.get_mut(&id) {
            known.has_hung_up = has_hung_up;
        }
    }

    /// Forgets the stores that are gone for good and answers which. Their ids stay in use.
    ///
    /// # Errors
    /// `NotBootstrapped`.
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

    /// The oldest version among the stores that are not gone: what all of them understand. `None` without stores, and
    /// while one of them names none.
    ///
    /// # Errors
    /// `NotBootstrapped`.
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

/// The numbers of a version, so that 8.10 comes after 8.9. What follows the first other letter does not count.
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
