//! Store registration. A store registers at every start, before it serves requests, and renews the
//! registration while it runs.
//!
//! PD's calls ([`Scheduler::bootstrap`], [`Scheduler::put_store`]) carry only the store's metadata.
//! tinykv stores also report their supported feature level and the incarnation of their data
//! directory ([`types::standing`]). Before registering a store, the caller probes its address and
//! passes in the [`ProbeResult`]. This lets the scheduler verify that:
//!
//! - The store is reachable at its advertised address.
//! - Any other store registered at that address no longer runs there. If the joining store has a
//!   new id, the machine's disk was replaced. The old store is then decommissioned and its replicas
//!   are moved immediately.
//! - The store is not running twice, and its data directory is not a stale copy that lacks votes or
//!   writes it has acknowledged.

use types::{
    ApiMode, FeatureLevel, Incarnation, Region, Standing, StoreId, marks::mutant, standing::Verdict,
};

use crate::{
    Answer, ClusterConfig, Error, Record, Result, Scheduler, Store, StoreState, cluster::Claim,
};

/// A store's registration request.
#[derive(Clone, Debug)]
pub struct Joining {
    /// The store's metadata.
    pub store: Store,
    /// The initial regions that the store prepared in case it bootstraps the cluster.
    pub first_regions: Vec<Region>,
    /// The highest feature level that the store supports.
    pub knows: FeatureLevel,
    /// The registration state persisted in the store's data directory. `None` if it has none yet,
    /// or the cluster's feature level does not support it.
    pub standing: Option<Standing>,
    /// The result of probing the store's address.
    pub found: Found,
}

/// The result of probing a store's advertised address and its previously registered address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The process that responded at the advertised address.
    pub there: There,
    /// Whether another process with the same store id responded at the previously registered
    /// address.
    pub runs_elsewhere: bool,
}

/// The process that responded to a probe of a store's advertised address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum There {
    /// The registering process itself responded. Also used for stores without a listener, which are
    /// never dialled.
    Itself,
    /// A different store responded.
    Other(StoreId),
    /// No store identified itself at the address. Contains the reason.
    Nobody(String),
}

/// The outcome of a registration request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joined {
    /// The store is registered.
    Taken,
    /// Another store bootstrapped the cluster first. This store must durably delete the initial
    /// regions it prepared, then retry.
    MustForgetRegions,
}

impl Scheduler {
    /// Returns whether the API mode can still be chosen, i.e. the cluster is not bootstrapped and
    /// has the default mode.
    pub fn is_api_mode_open(&self) -> bool {
        !self.cluster.bootstrapped && self.api_mode() == ApiMode::V1
    }

    /// Returns the API mode as a response that is held until the mode is committed.
    pub fn api_mode_answer(&self) -> Answer<ApiMode> {
        self.cluster_answer(self.api_mode())
    }

    /// Sets the API mode to `requested` if it can still be chosen and no other store has chosen
    /// first. Returns the cluster's API mode.
    pub fn choose_api_mode(&mut self, wanted: ApiMode) -> Answer<ApiMode> {
        if self.is_api_mode_open() && !self.cluster.is_v1_reserved {
            match wanted {
                ApiMode::V1 => self.cluster.is_v1_reserved = true,
                other => self.commit(Record::ApiModeChosen(other)),
            }
        }
        self.api_mode_answer()
    }

    /// Registers a store or updates its metadata. The first store bootstraps the cluster, using
    /// `config` and the highest feature level that the store supports.
    ///
    /// # Errors
    /// Returns `StoreTombstone` if the store was removed, and `StoreTooOld` or `SchedulerTooOld` on
    /// a feature level mismatch. Returns `DuplicateStore` if the store is already running,
    /// `OutdatedData` if its data directory is stale, `StoreUnreachable` if the probe failed, and
    /// `Invalid` if the request is malformed.
    pub fn join(&mut self, joining: Joining, config: ClusterConfig) -> Result<Answer<Joined>> {
        let Joining { store, first_regions, knows, standing, found } = joining;
        let id = store.id;
        let known_at = self.cluster.stores.get(&id).map(|known| known.store.address.clone());
        if self.cluster.bootstrapped {
            if self.health().state(id) == Some(StoreState::Tombstone) {
                return Err(Error::StoreTombstone { id });
            }
            self.check_program(id, knows)?;
            if known_at.is_none() && !first_regions.is_empty() {
                return Ok(self.cluster_answer(Joined::MustForgetRegions));
            }
        }
        if found.runs_elsewhere && !mutant!("copies_run_beside_their_stores") {
            return Err(Error::RunsElsewhere { id, address: known_at.unwrap_or_default() });
        }
        self.check_standing(id, standing.as_ref())?;
        let claim = match found.there {
            There::Itself => Claim::Proven,
            // The store was already registered at this address and no other store responded there.
            // A failed probe must not prevent it from restarting.
            There::Nobody(_) if known_at.as_ref() == Some(&store.address) => Claim::Unproven,
            There::Other(other) => {
                let why = format!("store {other} is listening on that address");
                return Err(Error::NotReached { id, address: store.address, why });
            }
            There::Nobody(why) => {
                return Err(Error::NotReached { id, address: store.address, why });
            }
        };
        if self.cluster.bootstrapped {
            for changed in self.cluster.check_put_store(store, &self.health(), claim)? {
                self.commit(Record::StorePut(changed));
            }
            // This may have taken an empty store offline, which can become a tombstone right away.
            self.placement.look_for_empty_stores();
        } else {
            let _ = self.bootstrap(store, first_regions, self.api_mode())?;
            let _ = self.put_cluster_config(config)?;
            self.reach_level(knows);
        }
        self.note(id, knows, standing);
        Ok(self.cluster_answer(Joined::Taken))
    }

    /// Renews a store's registration, updating its supported feature level and registration state.
    ///
    /// # Errors
    /// Returns `StoreNotFound` or `StoreTombstone` if the store is unknown or removed, and
    /// `OutdatedData` if another process has since registered as this store.
    pub fn stay(
        &mut self,
        id: StoreId,
        knows: FeatureLevel,
        standing: Option<Standing>,
    ) -> Result<Answer<()>> {
        self.cluster.check_reporting_store(id)?;
        self.check_standing(id, standing.as_ref())?;
        self.note(id, knows, standing);
        Ok(self.cluster_answer(()))
    }

    /// Rejects a data directory that predates the store's latest incarnation, or whose feature
    /// level this scheduler does not support.
    fn check_standing(&self, id: StoreId, standing: Option<&Standing>) -> Result<()> {
        if let Some(Standing { level, .. }) = standing
            && FeatureLevel::NEWEST < *level
        {
            return Err(Error::SchedulerTooOld { level: *level });
        }
        let known = self.cluster.stores.get(&id).and_then(|known| known.incarnation);
        let Some(known) = known else { return Ok(()) };
        let verdict = standing.map_or(Verdict::Outdated, |standing| standing.verdict(known));
        match verdict {
            Verdict::Outdated if !mutant!("old_data_have_a_place") => {
                Err(Error::OutdatedData { id })
            }
            Verdict::Newest | Verdict::Ahead | Verdict::Outdated => Ok(()),
        }
    }

    /// Updates the store's supported feature level and persists its latest incarnation.
    fn note(&mut self, id: StoreId, knows: FeatureLevel, standing: Option<Standing>) {
        let Some(known) = self.cluster.stores.get_mut(&id) else { return };
        known.knows = knows;
        let Some(standing) = standing else { return };
        let newest = standing.newest();
        let is_news = known.incarnation != newest;
        // The scheduler may have been restored from a backup taken before the feature level was
        // raised.
        self.reach_level(standing.level);
        if let Some(Incarnation { counter, number }) = newest.filter(|_| is_news) {
            self.commit(Record::StoreIncarnation { store: id, counter, number });
        }
    }
}

#[cfg(test)]
mod tests;
