//! Summarizes what the patrol finds, so that a health check does not have to visit every region.

use std::collections::BTreeMap;

use types::{
    RegionId,
    region::{critical_domains, tolerates_one_failure},
};

use super::{explain::Defect, fit::Fit, operator::Plan, view::ClusterView};
use crate::{
    RegionInfo, RuleRole,
    rules::{Domains, MACHINE, Policy},
};

/// The number of unmet rules that a report lists, for replicas and for leaders each.
const UNMET_MAX: usize = 8;

/// The findings of one round of the patrol.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlacementReport {
    /// The failure domains whose loss would stop regions.
    pub exposures: Vec<Exposure>,
    /// The first rules that the scheduler cannot meet. A plain lack of stores is not listed.
    pub unmet: Vec<UnmetRule>,
    /// The number of regions that are on their way to meeting a rule.
    pub moving: u64,
}

/// A rule that some regions cannot meet until the stores change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnmetRule {
    /// What the example region lacks, and why.
    pub reason: String,
    /// The number of regions.
    pub regions: u64,
    /// One of the regions.
    pub example: RegionId,
    /// Whether only the leader is misplaced.
    pub is_leader_only: bool,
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
    /// Whether the report also lists a machine that holds the same replicas.
    pub repeats_machine: bool,
}

/// The counts of a round that is still running.
#[derive(Debug, Default)]
pub(super) struct Census {
    exposures: BTreeMap<Exposure, u64>,
    /// The unmet rules, by policy and defect.
    unmet: BTreeMap<(usize, Defect), UnmetRule>,
    moving: u64,
}

impl Census {
    /// Counts the region for each failure domain that its quorum depends on.
    pub(super) fn add_exposure(
        &mut self,
        view: &ClusterView<'_>,
        region: &RegionInfo,
        policy: &Policy,
    ) {
        let domains = if policy.domains.labels.is_empty() {
            &policy.rules[0].domains
        } else {
            &policy.domains
        };
        let levels =
            policy.survivable.get_or_init(|| survivable_levels(policy, domains, &view.policies.up));

        let peers = &region.region.peers;
        if levels.is_empty() || !tolerates_one_failure(peers) {
            return;
        }

        let locate = |store, level| domains.domain(domains.position(store)?, level);
        let critical = |level| critical_domains(peers, |store| locate(store, level));
        let replicas = |level, domain| {
            peers.iter().filter(move |peer| locate(peer.store_id, level) == Some(domain))
        };
        for (&level, &is_avoidable) in levels {
            for domain in critical(level) {
                let is_same = |machine| replicas(MACHINE, machine).eq(replicas(level, domain));
                let exposure = Exposure {
                    label: domains.labels.get(level).cloned(),
                    domain: domains.name(domain).to_owned(),
                    regions: 0,
                    is_avoidable,
                    // By convention, only the label `host` names a machine.
                    repeats_machine: domains.level("host") == Some(level)
                        && levels.get(&MACHINE) == Some(&is_avoidable)
                        && critical(MACHINE).into_iter().any(is_same),
                };
                *self.exposures.entry(exposure).or_default() += 1;
            }
        }
    }

    /// Counts the region if it differs from its rules. `repair` is its next repair.
    pub(super) fn add_defect(
        &mut self,
        view: &ClusterView<'_>,
        region: &RegionInfo,
        fit: &Fit<'_>,
        repair: Option<&Plan>,
    ) {
        if fit.policy.is_plain && fit.overlap.violations == 0 {
            return;
        }
        let Some(defect) = Defect::find(view, region, fit) else { return };
        let example = region.region.id;
        if view.has_operator(example) || !defect.is_stuck(view, region, fit, repair) {
            self.moving += 1;
            return;
        }

        let key = (fit.policy.id, defect);
        let is_leader_only = defect == Defect::Leader;
        if let Some(unmet) = self.unmet.get_mut(&key) {
            unmet.regions += 1;
        } else if self.unmet.values().filter(|it| it.is_leader_only == is_leader_only).count()
            < UNMET_MAX
        {
            let reason = defect.explain(view, region, fit);
            self.unmet.insert(key, UnmetRule { reason, regions: 1, example, is_leader_only });
        }
    }

    pub(super) fn finish(self) -> PlacementReport {
        let exposures = self.exposures.into_iter().map(|(it, regions)| Exposure { regions, ..it });
        PlacementReport {
            exposures: exposures.collect(),
            unmet: self.unmet.into_values().collect(),
            moving: self.moving,
        }
    }
}

/// Returns for each level whether regions can or must survive the loss of any of its domains. A level
/// with only one domain is left out, unless it is the isolation level.
fn survivable_levels(
    policy: &Policy,
    domains: &Domains,
    stores: &[usize],
) -> BTreeMap<usize, bool> {
    let tolerated = policy.voters.saturating_sub(1) / 2;
    let voting = || policy.rules.iter().filter(|rule| rule.selector.role.votes());
    let mut levels = BTreeMap::new();

    for level in domains.levels() {
        let sizes = |stores: &[usize]| {
            let mut sizes = BTreeMap::<usize, usize>::new();
            for domain in stores.iter().filter_map(|&position| domains.domain(position, level)) {
                *sizes.entry(domain).or_default() += 1;
            }
            sizes.into_values()
        };
        let is_possible =
            policy.subsets(policy.rules_with(RuleRole::votes), stores).all(|(rules, stores)| {
                let needed: usize = rules.into_iter().map(|rule| policy.rules[rule].count).sum();
                sizes(&stores).map(|size| size.min(tolerated)).sum::<usize>() >= needed
            });

        // A rule with its own location labels may not ask for this level at all.
        let label = domains.labels.get(level);
        let is_wanted =
            label.is_none_or(|label| voting().all(|rule| rule.domains.level(label).is_some()));
        let is_required = is_wanted
            && label.is_some_and(|label| {
                voting().all(|rule| rule.required == rule.domains.level(label))
            });
        if is_required || sizes(stores).len() > 1 {
            levels.insert(level, is_required || (is_wanted && is_possible));
        }
    }
    levels
}
