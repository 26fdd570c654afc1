//! Store registration. A store registers at every start, before it serves requests, and renews the
//! registration while it runs.
//!
//! PD's calls ([`Scheduler::bootstrap`], [`Scheduler::put_store`]) carry only the store's metadata.
//! tinykv stores also report their supported feature level and the incarnation of their data
//! directory ([`types::incarnation`]). Before registering a store, the caller probes the store's
//! address and passes in the [`ProbeResult`]. With this information, the scheduler verifies that:
//!
//! - The store is reachable at its advertised address.
//! - Any other store registered at that address no longer runs there. If the joining store has a
//!   new ID, the machine's disk was replaced. The old store is then decommissioned and its replicas
//!   are moved immediately. If the old store returns, the two change places again.
//! - An empty store does not replace the last replica of a region. A wrong directory or a missing
//!   mount is then more likely than a lost disk, so an operator must decommission the old store.
//! - The store is not running twice.
//! - The store's data directory is not a stale copy. A stale copy may lack votes or writes that the
//!   store has acknowledged.

use std::collections::BTreeSet;

use types::{
    ApiMode, FeatureLevel, Incarnation, Peer, PeerRole, Region, RegistrationState, StoreId,
    incarnation::Verdict, marks::mutant,
};

use crate::{
    ClusterConfig, Error, Record, Response, Result, Scheduler, Store, StoreState,
    cluster::AddressClaim,
};

/// A store's registration request.
#[derive(Clone, Debug)]
pub struct JoinRequest {
    /// The store's metadata.
    pub store: Store,
    /// The initial regions that the store prepared in case it bootstraps the cluster.
    pub first_regions: Vec<Region>,
    /// The highest feature level that the store supports.
    pub supported_level: FeatureLevel,
    /// The registration state persisted in the store's data directory. `None` if the directory has
    /// no such state yet, or if the cluster's feature level is too low to persist it.
    pub registration: Option<RegistrationState>,
    /// The result of probing the store's address.
    pub probe: ProbeResult,
}

/// The result of probing a store's advertised address and its previously registered address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeResult {
    /// The process that responded at the advertised address.
    pub responder: Responder,
    /// Whether another process with the same store ID responded at the previously registered
    /// address.
    pub is_duplicate: bool,
}

/// The process that responded to a probe of a store's advertised address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Responder {
    /// The registering process itself responded. This variant also applies to stores without a
    /// listener, because they are never dialled.
    SameProcess,
    /// A different store responded.
    Other(StoreId),
    /// No store identified itself at the address. Contains the reason.
    Unreachable(String),
}

/// The outcome of a registration request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinOutcome {
    /// The store is registered.
    Registered,
    /// Another store bootstrapped the cluster first. The joining store must durably delete the
    /// initial regions that it prepared, then retry.
    MustDiscardRegions,
}

impl Scheduler {
    /// Returns whether the API mode can still be chosen, i.e. the cluster is not bootstrapped and
    /// has the default mode.
    pub fn can_choose_api_mode(&self) -> bool {
        !self.cluster.bootstrapped && self.api_mode() == ApiMode::V1
    }

    /// Returns the API mode in a response that must not be sent until the mode is durable.
    pub fn api_mode_response(&self) -> Response<ApiMode> {
        self.cluster_response(self.api_mode())
    }

    /// Sets the API mode to `requested`, unless the mode is already fixed or another store has
    /// chosen it first. Returns the cluster's API mode.
    pub fn choose_api_mode(&mut self, requested: ApiMode) -> Response<ApiMode> {
        if self.can_choose_api_mode() && !self.cluster.is_v1_reserved {
            match requested {
                ApiMode::V1 => self.cluster.is_v1_reserved = true,
                other => self.commit(Record::ApiModeChosen(other)),
            }
        }
        self.api_mode_response()
    }

    /// Registers a store or updates its metadata. The first store bootstraps the cluster, using
    /// `config` and the highest feature level that the store supports.
    ///
    /// # Errors
    /// Returns `StoreTombstone` if the store was removed, and `StoreTooOld` or `SchedulerTooOld` on
    /// a feature level mismatch. Returns `DuplicateStore` if the store is already running,
    /// `OutdatedData` if its data directory is stale, `StoreUnreachable` if the probe failed, and
    /// `Invalid` if the request is malformed. Returns `LastReplica` if the store is empty and would
    /// replace the only copy of a region.
    pub fn join(
        &mut self,
        request: JoinRequest,
        config: ClusterConfig,
    ) -> Result<Response<JoinOutcome>> {
        let JoinRequest { store, first_regions, supported_level, registration, probe } = request;
        let id = store.id;
        let registered_address =
            self.cluster.stores.get(&id).map(|known| known.store.address.clone());

        if self.cluster.bootstrapped {
            if self.health().state(id) == Some(StoreState::Tombstone) {
                return Err(Error::StoreTombstone { id });
            }
            self.check_supported_level(id, supported_level)?;
            if registered_address.is_none() && !first_regions.is_empty() {
                return Ok(self.cluster_response(JoinOutcome::MustDiscardRegions));
            }
        }

        // Reject a copy of the store's data directory.
        if probe.is_duplicate && !mutant!("copied_directory_registers") {
            return Err(Error::DuplicateStore {
                id,
                address: registered_address.unwrap_or_default(),
            });
        }
        self.check_registration(id, registration.as_ref())?;

        let claim = match probe.responder {
            Responder::SameProcess => AddressClaim::Verified,
            // The probe failed, but the store is already registered at this address and no other
            // store responded there. Allow the store to restart.
            Responder::Unreachable(_) if registered_address.as_ref() == Some(&store.address) => {
                AddressClaim::Unverified
            }
            Responder::Other(other) => {
                let reason = format!("store {other} is listening on that address");
                return Err(Error::StoreUnreachable { id, address: store.address, reason });
            }
            Responder::Unreachable(reason) => {
                return Err(Error::StoreUnreachable { id, address: store.address, reason });
            }
        };

        if self.cluster.bootstrapped {
            let store = self.with_assigned_labels(store);
            let changed = self.cluster.check_put_store(store, &self.health(), claim)?;

            // A scheduler that was restored from a copy does not know the regions of newer stores.
            let is_forgotten = registered_address.is_none()
                && registration.as_ref().is_some_and(|state| state.confirmed.is_some());
            if self.cluster.regions.store_counts(id).regions == 0 && !is_forgotten {
                for displaced in changed.iter().filter(|store| store.id != id) {
                    self.check_replaceable(displaced)?;
                }
            }

            for store in changed {
                self.commit(Record::StorePut(store));
            }
            // The joining store may have displaced an empty store from its address. Check right
            // away whether the displaced store can become a tombstone.
            self.placement.request_bury_check();
        } else {
            // The response below waits for the records of both calls.
            let _ = self.bootstrap(store, first_regions, self.api_mode())?;
            let _ = self.put_cluster_config(config)?;
            self.set_initial_level(supported_level);
        }

        self.update_registration(id, supported_level, registration);
        Ok(self.cluster_response(JoinOutcome::Registered))
    }

    /// Renews a store's registration, updating its supported feature level and registration state.
    ///
    /// # Errors
    /// Returns `StoreNotFound` or `StoreTombstone` if the store is unknown or removed, and
    /// `OutdatedData` if another process has since registered as this store.
    pub fn renew_registration(
        &mut self,
        id: StoreId,
        supported_level: FeatureLevel,
        registration: Option<RegistrationState>,
    ) -> Result<Response<()>> {
        self.cluster.check_reporting_store(id)?;
        self.check_registration(id, registration.as_ref())?;
        self.update_registration(id, supported_level, registration);
        Ok(self.cluster_response(()))
    }

    /// Checks that each region of `owner` has another voter that is neither corrupt nor lost. A
    /// store that is merely down counts, so that the stores of a cluster can start in any order.
    fn check_replaceable(&self, owner: &Store) -> Result<()> {
        let stores = || self.cluster.stores.values().map(|known| &known.store);
        let in_service = stores().filter(|store| store.state == StoreState::Up);
        let taken: BTreeSet<&str> = in_service.map(|store| store.address.as_str()).collect();
        let displaced = stores()
            .filter(|store| store.state == StoreState::Offline && taken.contains(&*store.address));
        let mut lost = self.removed_stores();
        lost.extend(displaced.map(|store| store.id));
        lost.insert(owner.id);

        let health = self.health();
        for region in self.regions_on(owner.id).map(|info| &info.region) {
            let is_usable = |peer: &Peer| {
                peer.role != PeerRole::Learner
                    && !lost.contains(&peer.store_id)
                    && !health.is_corrupt(region.id, peer.store_id)
            };
            if !region.peers.iter().any(is_usable) {
                let address = owner.address.clone();
                return Err(Error::LastReplica { address, owner: owner.id, region: region.id });
            }
        }
        Ok(())
    }

    /// Rejects a data directory that predates the store's latest incarnation. Also rejects a
    /// directory that has recorded a feature level that this scheduler does not support.
    fn check_registration(
        &self,
        id: StoreId,
        registration: Option<&RegistrationState>,
    ) -> Result<()> {
        if let Some(RegistrationState { level, .. }) = registration
            && *level > FeatureLevel::NEWEST
        {
            return Err(Error::SchedulerTooOld { level: *level });
        }

        let known = self.cluster.stores.get(&id).and_then(|known| known.incarnation);
        let Some(known) = known else { return Ok(()) };
        let verdict =
            registration.map_or(Verdict::Outdated, |registration| registration.verdict(known));
        match verdict {
            Verdict::Outdated if !mutant!("stale_directory_registers") => {
                Err(Error::OutdatedData { id })
            }
            Verdict::Newest | Verdict::Ahead | Verdict::Outdated => Ok(()),
        }
    }

    /// Updates the store's supported feature level and persists its latest incarnation.
    fn update_registration(
        &mut self,
        id: StoreId,
        supported_level: FeatureLevel,
        registration: Option<RegistrationState>,
    ) {
        let Some(known) = self.cluster.stores.get_mut(&id) else { return };
        known.supported_level = supported_level;

        let Some(registration) = registration else { return };
        let newest = registration.newest();
        let has_changed = known.incarnation != newest;
        // Adopt the store's feature level if it is higher. The scheduler may have been restored
        // from a backup taken before the level was raised.
        if self.level() < registration.level {
            self.etcd.mark_stale();
        }
        self.advance_level(registration.level);
        if let Some(Incarnation { counter, number }) = newest.filter(|_| has_changed) {
            self.commit(Record::StoreIncarnation { store: id, counter, number });
        }
    }
}

#[cfg(test)]
mod tests;
