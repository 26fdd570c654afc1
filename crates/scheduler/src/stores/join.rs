//! Store registration. A store registers at every start, before it serves requests, and renews the
//! registration while it runs.
//!
//! PD's calls ([`crate::Scheduler::bootstrap`], [`crate::Scheduler::put_store`]) carry only the
//! store's metadata. tinykv stores also report their supported feature level and the incarnation of
//! their data directory ([`types::incarnation`]). Before registering a store, the caller probes the
//! store's address and passes in the [`ProbeResult`]. With this information, the scheduler verifies
//! that:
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
    FeatureLevel, Peer, PeerRole, Region, RegistrationState, StoreId, incarnation::Verdict,
    marks::mutant,
};

use super::{StoreContext, Stores};
use crate::{
    Error, Record, Result, Store, StoreState,
    cluster::{Cluster, RegionTree, check_store_id},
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
    /// no such state yet.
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

/// Whether the address in a store's registration has been verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AddressClaim {
    /// The store responded to a probe at the address, so no other store is running there.
    Verified,
    /// The address has not been verified by a probe.
    Unverified,
}

impl Stores {
    /// Verifies a store's identity and address. Returns `None` if the store must first discard its
    /// initial regions.
    pub(crate) fn check_join(
        &self,
        cluster: &Cluster,
        request: &JoinRequest,
    ) -> Result<Option<AddressClaim>> {
        let JoinRequest { store, first_regions, supported_level, registration, probe } = request;
        let id = store.id;
        let registered_address = self.known.get(&id).map(|known| known.store.address.clone());

        store.check_release()?;
        cluster.check_supported_level(id, *supported_level)?;
        if cluster.bootstrapped {
            if self.is_removed(id) {
                return Err(Error::StoreTombstone { id });
            }
            if registered_address.is_none() && !first_regions.is_empty() {
                return Ok(None);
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

        let address = store.address.clone();
        let claim = match probe.responder.clone() {
            Responder::SameProcess => AddressClaim::Verified,
            // The probe failed, but the store is already registered at this address and no other
            // store responded there. Allow the store to restart.
            Responder::Unreachable(_) if registered_address.as_ref() == Some(&store.address) => {
                AddressClaim::Unverified
            }
            Responder::Other(other) => {
                let reason = format!("store {other} is listening on that address");
                return Err(Error::StoreUnreachable { id, address, reason });
            }
            Responder::Unreachable(reason) => {
                return Err(Error::StoreUnreachable { id, address, reason });
            }
        };

        Ok(Some(claim))
    }

    /// Returns the records that register a store which has passed
    /// [`check_join`](Stores::check_join).
    pub(crate) fn admit(
        &self,
        context: StoreContext<'_>,
        store: Store,
        claim: AddressClaim,
        registration: Option<&RegistrationState>,
    ) -> Result<Vec<Record>> {
        assert!(context.cluster.bootstrapped, "the first store must bootstrap the cluster");
        let id = store.id;
        let changed = self.check_put_store(context, store, claim)?;

        // A scheduler that was restored from a copy does not know the regions of newer stores.
        let is_forgotten = !self.known.contains_key(&id)
            && registration.is_some_and(|state| state.confirmed.is_some());
        if context.cluster.regions.store_counts(id).regions == 0 && !is_forgotten {
            for displaced in changed.iter().filter(|store| store.id != id) {
                self.check_replaceable(context, displaced)?;
            }
        }
        Ok(changed.into_iter().map(Record::StorePut).collect())
    }

    /// Validates a store registration and returns the stores to update. These are `store` itself
    /// and any other store that was registered at the same address and must change state. Returns
    /// no stores if nothing changes.
    pub(crate) fn check_put_store(
        &self,
        context: StoreContext<'_>,
        store: Store,
        claim: AddressClaim,
    ) -> Result<Vec<Store>> {
        let health = self.health(context);
        let regions = &context.cluster.regions;
        context.cluster.check_bootstrapped()?;
        check_store_id(&store)?;
        let known = self.known.get(&store.id).map(|known| &known.store);
        if health.state(store.id) == Some(StoreState::Tombstone) {
            return Err(Error::StoreTombstone { id: store.id });
        }

        let mut changed = Vec::new();
        let mut is_disk_restored = false;
        let others =
            self.known.values().map(|known| &known.store).filter(|other| other.id != store.id);
        for other in others.filter(|other| other.state != StoreState::Tombstone) {
            // Two stores may be swapping addresses. If a known store has moved to this address, the
            // previous holder may come back at another address. Leave the previous holder
            // unchanged, even if it has no regions.
            let has_moved = known.is_some_and(|known| known.address != store.address);
            if other.address != store.address || (has_moved && claim == AddressClaim::Verified) {
                continue;
            }

            // The other store has the same address. This happens when a machine loses its disk and
            // comes back with a new store ID.
            let has_no_regions = regions.store_counts(other.id).regions == 0;
            let is_empty = has_no_regions && health.is_heartbeat_overdue(other.id);
            let is_stand_in = claim == AddressClaim::Verified
                && known.is_some_and(|known| is_stand_in_for(regions, other, known));
            is_disk_restored |= is_stand_in;
            let state = match claim {
                // The previous holder has no data to lose, so remove it immediately.
                _ if is_empty => StoreState::Tombstone,
                // The registering store is already known, so its disk is not a replacement for the
                // previous holder's. The previous holder may come back at another address.
                AddressClaim::Verified if known.is_some() && !is_stand_in => continue,
                // The previous holder's disk was replaced. Move its replicas now instead of waiting
                // until it is declared down.
                AddressClaim::Verified => StoreState::Offline,
                AddressClaim::Unverified => {
                    return Err(Error::AddressTaken { address: store.address, owner: other.id });
                }
            };

            if other.state != state {
                changed.push(Store { state, ..other.clone() });
            }
        }

        // A restarting store always reports itself as up. Keep the recorded state instead, because
        // the store may be in the process of being decommissioned.
        //
        // There is one exception. If a machine was started without its disk, a newer, empty store
        // took over the address and this store was marked offline. The disk is now back, so this
        // store returns to the state that it reports.
        let state = match known {
            Some(known) if !is_disk_restored => known.state,
            _ => store.state,
        };
        let store = Store { state, ..store };
        if known != Some(&store) {
            changed.push(store);
        }
        Ok(changed)
    }

    /// Rejects a store of another program if the cluster has tinykv's stores. The two would share
    /// regions, but no Raft protocol.
    pub(crate) fn check_same_program(&self, store: &Store) -> Result<()> {
        let mut others = self.known.values().map(|known| &known.store);
        let is_tinykv =
            |other: &Store| other.state != StoreState::Tombstone && other.binary().is_some();
        if store.binary().is_none() && others.any(is_tinykv) {
            return Err(Error::invalid(format!(
                "cannot register store {}: it does not run tinykv, but this cluster's stores do",
                store.id
            )));
        }
        Ok(())
    }

    /// Rejects a data directory that predates the store's latest incarnation. Also rejects a
    /// directory that has recorded a feature level that this scheduler does not support.
    pub(crate) fn check_registration(
        &self,
        id: StoreId,
        registration: Option<&RegistrationState>,
    ) -> Result<()> {
        if let Some(RegistrationState { level, .. }) = registration
            && *level > FeatureLevel::NEWEST
        {
            return Err(Error::SchedulerTooOld { level: *level });
        }

        let known = self.known.get(&id).and_then(|known| known.incarnation);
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

    /// Updates a registered store's supported feature level. Returns the record of its incarnation
    /// if that has changed.
    pub(crate) fn update_registration(
        &mut self,
        id: StoreId,
        supported_level: FeatureLevel,
        registration: Option<&RegistrationState>,
    ) -> Option<Record> {
        let known = self.registered(id);
        known.supported_level = Some(supported_level);

        let newest = registration?.newest().filter(|newest| known.incarnation != Some(*newest))?;
        Some(Record::StoreIncarnation { store: id, counter: newest.counter, number: newest.number })
    }

    /// Checks that each region of `owner` has another voter that is neither corrupt nor lost. A
    /// store that is merely down counts, so that the stores of a cluster can start in any order.
    fn check_replaceable(&self, context: StoreContext<'_>, owner: &Store) -> Result<()> {
        let stores = || self.known.values().map(|known| &known.store);
        let in_service = stores().filter(|store| store.state == StoreState::Up);
        let taken: BTreeSet<&str> = in_service.map(|store| store.address.as_str()).collect();
        let displaced = stores()
            .filter(|store| store.state == StoreState::Offline && taken.contains(&*store.address));
        let mut lost = self.removed_stores();
        lost.extend(displaced.map(|store| store.id));
        lost.insert(owner.id);

        let health = self.health(context);
        for region in context.cluster.regions.regions_on(owner.id).map(|info| &info.region) {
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
}

/// Returns whether `other` has run in place of `store`, which is registered at the same address.
fn is_stand_in_for(regions: &RegionTree, other: &Store, store: &Store) -> bool {
    // If `store` has started later, it has moved here, and `other` is about to move elsewhere.
    let has_displaced = store.state == StoreState::Offline
        && other.state == StoreState::Up
        && other.start_timestamp >= store.start_timestamp;
    has_displaced || (other.id > store.id && regions.store_counts(other.id).regions == 0)
}

#[cfg(test)]
mod tests;
