//! How a store takes its place in the cluster: at each start, before it serves, and again while it runs.
//!
//! PD's calls ([`Scheduler::bootstrap`], [`Scheduler::put_store`]) say where a store is, and no more. Our own stores say
//! also which feature level their program knows and which incarnation their data are ([`types::standing`]), and whoever
//! owns the scheduler calls them back before: [`Found`] is what came of it. So it is known here that
//!
//! - others will reach the store where it says that it is;
//! - another store that was at that address is gone from there. If the newcomer has a new id, the machine has a new disk:
//!   the old store is sent away, and its replicas move at once;
//! - the store does not run a second time, and its data are not older than what it has promised.

use types::{
    ApiMode, FeatureLevel, Incarnation, Region, Standing, StoreId, marks::mutant, standing::Verdict,
};

use crate::{
    Answer, ClusterConfig, Error, Record, Result, Scheduler, Store, StoreState, cluster::Claim,
};

/// A store that wants its place.
#[derive(Clone, Debug)]
pub struct Joining {
    /// What it says of itself.
    pub store: Store,
    /// The regions that it has made for a new cluster, in case that it is the first store.
    pub first_regions: Vec<Region>,
    /// The newest feature level that its program knows.
    pub knows: FeatureLevel,
    /// What its data say of their past. `None`: nothing yet, or the cluster's level has no such thing.
    pub standing: Option<Standing>,
    /// What came of calling back.
    pub found: Found,
}

/// Who answers where a store says that it is, and where it was.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// At the address that it gives.
    pub there: There,
    /// Where it was known before, another process says that it is this store.
    pub runs_elsewhere: bool,
}

/// Who answers at the address that a store gives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum There {
    /// The very process that asks. Also said of a store without a socket, which nobody dials.
    Itself,
    /// Another store.
    Other(StoreId),
    /// None that says who it is; why.
    Nobody(String),
}

/// What became of a store that wanted its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joined {
    /// It has it.
    Taken,
    /// Another store was the first. This one must forget the first regions that it has made, durably, and ask again.
    MustForgetRegions,
}

impl Scheduler {
    /// Whether the API mode may be a placeholder: the cluster is empty and has the default mode.
    pub fn is_api_mode_open(&self) -> bool {
        !self.cluster.bootstrapped && self.api_mode() == ApiMode::V1
    }

    /// The API mode, as a response that waits until the mode is committed.
    pub fn api_mode_answer(&self) -> Answer<ApiMode> {
        self.cluster_answer(self.api_mode())
    }

    /// Makes `wanted` the API mode if the mode is open and no other store has asked first. Returns the cluster's mode.
    pub fn choose_api_mode(&mut self, wanted: ApiMode) -> Answer<ApiMode> {
        if self.is_api_mode_open() && !self.cluster.is_v1_reserved {
            match wanted {
                ApiMode::V1 => self.cluster.is_v1_reserved = true,
                other => self.commit(Record::ApiModeChosen(other)),
            }
        }
        self.api_mode_answer()
    }

    /// Gives a store its place, or tells what it newly says of itself. The first store begins the cluster, with `config`
    /// and the feature level that its program knows.
    ///
    /// # Errors
    /// `StoreTombstone`, `ProgramTooOld`, `RunsElsewhere`, `OutdatedData`, `NotReached`, `Invalid`.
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
            // It was there before, and nobody else is: that the scheduler can't dial it now must not stop a restart.
            There::Nobody(_) if known_at.as_ref() == Some(&store.address) => Claim::Unproven,
            There::Other(other) => {
                let why = format!("store {other} answers there");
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
            // One whose place was taken may hold nothing.
            self.placement.look_for_empty_stores();
        } else {
            let _ = self.bootstrap(store, first_regions, self.api_mode())?;
            let _ = self.put_cluster_config(config)?;
            self.reach_level(knows);
        }
        self.note(id, knows, standing);
        Ok(self.cluster_answer(Joined::Taken))
    }

    /// A store that has its place says so again, with what is new in its standing.
    ///
    /// # Errors
    /// `StoreTombstone`, `StoreNotFound`; `OutdatedData` if another process has taken its place since.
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

    /// Refuses data that know nothing of the newest incarnation of their store, or more than this program.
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

    /// Takes note of what a store knows, and remembers its newest incarnation.
    fn note(&mut self, id: StoreId, knows: FeatureLevel, standing: Option<Standing>) {
        let Some(known) = self.cluster.stores.get_mut(&id) else { return };
        known.knows = knows;
        let Some(standing) = standing else { return };
        let newest = standing.newest();
        let is_news = known.incarnation != newest;
        // The scheduler's data may be older than the cluster's level.
        self.reach_level(standing.level);
        if let Some(Incarnation { counter, number }) = newest.filter(|_| is_news) {
            self.commit(Record::StoreIncarnation { store: id, counter, number });
        }
    }
}

#[cfg(test)]
mod tests;
