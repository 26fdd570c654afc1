//! Summarizes what the patrol finds, so that a health check does not have to visit every region.

use std::collections::BTreeMap;

use types::{Peer, PeerRole, StoreId};

use crate::{RegionInfo, Scheduler, cluster::ClusterView};

/// The findings of one round of the patrol.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlacementReport {
    /// The failure domains whose loss would stop regions.
    pub exposures: Vec<Exposure>,
}

/// A failure domain that holds so many voters of some regions that its loss would stop them.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Exposure {
    /// The location label of the domain's level, or `None` for a machine.
    pub label: Option<String>,
    /// The domain's name, including the larger domains, as in `east/rack1`.
    pub domain: String,
    /// The number of regions.
    pub regions: u64,
    /// Whether a safe placement exists, or the isolation level demands one.
    pub is_avoidable: bool,
}

/// The counts of a round that is still running.
#[derive(Debug, Default)]
pub(super) struct Census {
    exposures: BTreeMap<Exposure, u64>,
}

impl Scheduler {
    /// Returns the findings of the last complete patrol, or `None` before the first.
    pub fn placement_report(&self) -> Option<&PlacementReport> {
        self.placement.patrol.report.as_ref()
    }

    /// Returns the location labels that some stores lack, each with those stores.
    pub fn missing_labels(&self) -> Vec<(String, Vec<StoreId>)> {
        let health = self.health();
        let mut missing = Vec::new();
        for label in &self.domains().labels {
            let lacks = |id: &StoreId| self.cluster.stores[id].store.label(label).is_none();
            missing.push((label.clone(), health.up_stores().filter(lacks).collect::<Vec<_>>()));
        }
        missing.retain(|(_, stores)| !stores.is_empty());
        missing
    }
}

impl Census {
    /// Counts the region for each failure domain that its quorum depends on.
    pub(super) fn add_exposure(&mut self, view: &ClusterView<'_>, region: &RegionInfo) {
        let domains = view.domains;
        let peers = &region.region.peers;
        let is_voter =
            |peer: &&Peer| matches!(peer.role, PeerRole::Voter | PeerRole::IncomingVoter);
        let voters: Vec<usize> = peers
            .iter()
            .filter(is_voter)
            .filter_map(|peer| domains.position(peer.store_id))
            .collect();

        // With fewer than three voters, a region depends on every one of its stores.
        let tolerated = voters.len().saturating_sub(1) / 2;
        if tolerated == 0 {
            return;
        }

        for level in domains.levels() {
            let located = voters.iter().filter_map(|&position| domains.domain(position, level));
            for (index, domain) in located.clone().enumerate() {
                // Count each domain once, at the first voter that it has too many.
                if located.clone().take(index).filter(|&other| other == domain).count() == tolerated
                    && let Some(is_avoidable) = is_avoidable(view, level, voters.len())
                {
                    let label = domains.labels.get(level).cloned();
                    let domain = domains.name(domain).to_owned();
                    let exposure = Exposure { label, domain, regions: 0, is_avoidable };
                    *self.exposures.entry(exposure).or_default() += 1;
                }
            }
        }
    }

    pub(super) fn finish(self) -> PlacementReport {
        let exposures = self.exposures.into_iter().map(|(it, regions)| Exposure { regions, ..it });
        PlacementReport { exposures: exposures.collect() }
    }
}

/// Returns whether `voters` can or must survive the loss of any domain at `level`. Returns `None` if
/// the cluster has only one such domain.
fn is_avoidable(view: &ClusterView<'_>, level: usize, voters: usize) -> Option<bool> {
    if view.isolation_level() == Some(level) {
        return Some(true);
    }

    let mut sizes = BTreeMap::<usize, usize>::new();
    let positions = view.health.up_stores().filter_map(|store| view.domains.position(store));
    for domain in positions.filter_map(|position| view.domains.domain(position, level)) {
        *sizes.entry(domain).or_default() += 1;
    }
    let capacity: usize = sizes.values().map(|&size| size.min((voters - 1) / 2)).sum();
    (sizes.len() > 1).then_some(capacity >= voters)
}
