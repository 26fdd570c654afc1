//! Reports the loss of whole zones as one finding, which includes its consequences.

use std::collections::{BTreeMap, BTreeSet};

use client::StoreState;
use types::StoreId;

use crate::{ClusterSnapshot, Finding, faults::list, format::count};

/// The zones in which no store is available, while other stores are.
#[derive(Debug, Default)]
pub(crate) struct LostZones {
    /// The zones, as in `zone eu-b`.
    names: Vec<String>,
    stores: BTreeSet<u64>,
    consequences: Vec<String>,
    /// The advice for regions that have lost their quorum.
    recovery: Option<String>,
}

impl LostZones {
    pub(crate) fn of(snapshot: &ClusterSnapshot) -> LostZones {
        let mut zones = BTreeMap::<String, Vec<StoreId>>::new();
        for (store, _) in &snapshot.stores {
            if store.state != StoreState::Tombstone
                && let Some(zone) = snapshot.zone_of(store)
            {
                zones.entry(zone.replacen('=', " ", 1)).or_default().push(store.id);
            }
        }

        let available = snapshot.available_stores();
        let mut lost = LostZones::default();
        for (name, stores) in zones {
            // Another label, such as `host`, often names a single store.
            let is_zone = stores.len() > 1 || name.to_lowercase().starts_with("zone ");
            if is_zone && !available.is_empty() && !stores.iter().any(|id| available.contains(id)) {
                lost.names.push(name);
                lost.stores.extend(stores.iter().map(|id| id.0));
            }
        }
        lost
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    pub(crate) fn contains(&self, store: StoreId) -> bool {
        self.stores.contains(&store.0)
    }

    /// Takes over a store's problem if its zone is lost, and otherwise returns the problem.
    pub(crate) fn absorb_store(&mut self, store: StoreId, problem: Finding) -> Option<Finding> {
        if !self.contains(store) {
            return Some(problem);
        }

        // The fault of a single store may well be its own, so keep the details.
        if self.stores.len() == 1 {
            self.consequences.push(problem.message);
            self.recovery = problem.remedy;
        }
        None
    }

    /// Takes over a problem of regions if a zone is lost, and otherwise returns the problem.
    pub(crate) fn absorb(&mut self, problem: Finding) -> Option<Finding> {
        if self.is_empty() {
            return Some(problem);
        }
        self.consequences.push(problem.message);
        None
    }

    /// Like [`LostZones::absorb`], but keeps the remedy.
    pub(crate) fn absorb_quorum_loss(&mut self, problem: Finding) -> Option<Finding> {
        self.recovery.clone_from(&problem.remedy);
        self.absorb(problem)
    }

    /// Returns whether `finding` warns of a failure that has already happened. The scheduler sends
    /// these findings only as text.
    pub(crate) fn outdates(&self, finding: &Finding) -> bool {
        self.names.iter().any(|name| finding.message.ends_with(&format!(" if {name} failed")))
    }

    pub(crate) fn finding(mut self) -> Option<Finding> {
        let verb = match self.names.len() {
            0 => return None,
            1 => "is",
            _ => "are",
        };
        if self.stores.len() > 1 || self.consequences.is_empty() {
            let ids = Vec::from_iter(self.stores);
            let stores = format!("{} unavailable ({})", count(ids.len(), "store"), list(&ids));
            self.consequences.insert(0, stores);
        }

        let names = self.names.join(" and ");
        let next_step = self.recovery.as_deref().unwrap_or("start the stores, and stop no others");
        Some(Finding::new(
            format!("{names} {verb} down: {}", self.consequences.join("; ")),
            format!("check the power and the network of {names}; {next_step}"),
        ))
    }
}
