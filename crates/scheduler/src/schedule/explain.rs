//! Says whether a region meets its placement rules, and if not, why.

use types::{KeyRange, Peer, StoreId};

use super::{checker, filter::Readiness, fit::Fit, operator::Plan, view::ClusterView};
use crate::{PlacementRule, RegionInfo, RuleRole, rules::RuleView, stores::Liveness};

/// Whether a region meets its placement rules, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplicationState {
    /// The region's peers and its leader meet the rules.
    Replicated,
    /// A repair is running, or can start soon.
    InProgress,
    /// No repair can start, for example because there are too few stores.
    Pending,
}

/// A region's difference from its placement rules.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Misplacement {
    /// Whether the scheduler can correct the difference.
    pub state: ReplicationState,
    /// The difference, and what prevents its correction. It contains no keys.
    pub reason: String,
}

/// A rule with the peers of a region that fill its slots.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RuleFit {
    /// The rule's group.
    pub group: String,
    /// The rule.
    pub rule: PlacementRule,
    /// The peers.
    pub peers: Vec<Peer>,
    /// Those of the peers that lack the rule's role.
    pub wrong_role: Vec<Peer>,
}

/// The first way in which a region differs from its rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Defect {
    Unsplit,
    EmptySlot {
        rule: usize,
    },
    /// The peer on this store must leave or change its role.
    Stray(StoreId),
    Overlap,
    Leader,
}

impl ClusterView<'_> {
    /// Returns whether a write to the region's keys in `range` can reach a store that their rules
    /// exclude.
    pub(crate) fn has_excluded_replica(&self, info: &RegionInfo, range: &KeyRange) -> bool {
        let health = self.health;
        let peers = info.region.peers.iter().filter(|peer| !health.is_lost(info, peer));
        let mut policies = self.policies.within(&info.region.range.intersect(range));
        policies.any(|policy| peers.clone().any(|peer| policy.rules_of(peer.store_id) == Some(0)))
    }

    /// Returns the rules at a region's start key with their peers, and the remaining peers.
    pub(crate) fn rule_fits(
        &self,
        rules: RuleView<'_>,
        info: &RegionInfo,
    ) -> (Vec<RuleFit>, Vec<Peer>) {
        let mut fit = self.fit(info);
        if let Some(Peer { store_id, .. }) = info.leader
            && let Some(pinned) = fit.pinned(store_id, fit.best_role(store_id))
        {
            fit = pinned;
        }
        let selector_of =
            |peer: &Peer| Some(&fit.policy.rules[fit.member(peer.store_id)?.rule?].selector);

        // A policy merges and reorders its rules, but rules with equal selectors are interchangeable.
        let mut orphans = info.region.peers.clone();
        let mut fits = Vec::new();
        for (group, rule) in rules.rules_at(&info.region.range.start) {
            let matching = orphans.extract_if(.., |peer| selector_of(peer) == Some(&rule.selector));
            let peers: Vec<Peer> = matching.take(rule.count as usize).collect();
            let has_role = |peer: &Peer| {
                let leads = info.leader.is_some_and(|leader| leader.id == peer.id);
                match rule.selector.role {
                    RuleRole::Leader => leads,
                    RuleRole::Follower if leads => false,
                    _ => fit.member(peer.store_id).is_some_and(|member| fit.is_placed(member)),
                }
            };
            let wrong_role = peers.iter().copied().filter(|peer| !has_role(peer)).collect();
            fits.push(RuleFit { group, rule, peers, wrong_role });
        }
        (fits, orphans)
    }

    /// Reports a region whose quorum is on stores that have stopped responding.
    pub(crate) fn quorum_loss(&self, info: &RegionInfo) -> Option<Misplacement> {
        // A new scheduler leader has not heard from any store yet.
        let may_serve = |peer: &Peer| match self.health.liveness(peer.store_id) {
            Liveness::Serving => true,
            Liveness::Disconnected => {
                self.health.stores.get(&peer.store_id).is_some_and(|known| known.stats.is_none())
            }
            Liveness::Down => false,
        };
        (!info.region.has_quorum(may_serve)).then(|| Misplacement {
            state: ReplicationState::Pending,
            reason: "the region has no quorum, because its stores are down".to_owned(),
        })
    }

    /// Returns how the region differs from its placement rules, if it does.
    pub(crate) fn misplacement(&self, info: &RegionInfo) -> Option<Misplacement> {
        let fit = self.fit(info);
        let defect = Defect::find(self, info, &fit)?;

        let id = info.region.id;
        let repair = || checker::plan_repair(self, info, &fit);
        let is_stuck = !self.has_operator(id)
            && (!self.is_schedulable(info) || defect.is_stuck(self, info, &fit, repair().as_ref()));

        Some(if is_stuck {
            Misplacement {
                state: ReplicationState::Pending,
                reason: defect.explain(self, info, &fit),
            }
        } else {
            Misplacement { state: ReplicationState::InProgress, reason: defect.describe(&fit) }
        })
    }
}

impl Defect {
    pub(super) fn find(
        view: &ClusterView<'_>,
        region: &RegionInfo,
        fit: &Fit<'_>,
    ) -> Option<Defect> {
        let rules = &fit.policy.rules;
        let is_short = |&rule: &usize| fit.assigned(1 << rule).count() < rules[rule].count;
        let mut stores = region.region.peers.iter().map(|peer| peer.store_id);

        if view.policies.is_mixed(&region.region.range) {
            Some(Defect::Unsplit)
        } else if fit.has_empty_slot() {
            (0..rules.len()).find(is_short).map(|rule| Defect::EmptySlot { rule })
        } else if let Some(store) =
            stores.find(|&store| !fit.member(store).is_some_and(|it| fit.is_placed(it)))
        {
            Some(Defect::Stray(store))
        } else if fit.overlap.violations > 0 {
            Some(Defect::Overlap)
        } else {
            (!checker::leader::has_best_role(region, fit)).then_some(Defect::Leader)
        }
    }

    /// Returns whether the defect stays until the stores change. `repair` is the region's next repair.
    pub(super) fn is_stuck(
        self,
        view: &ClusterView<'_>,
        region: &RegionInfo,
        fit: &Fit<'_>,
        repair: Option<&Plan>,
    ) -> bool {
        let is_away = |&store: &StoreId| view.readiness(store) == Some(Readiness::Later);
        match (self, repair) {
            (Defect::Leader, _) => {
                preferred(fit).all(|store| view.filter_leader_target(store).is_some())
            }
            (_, Some(repair)) => repair.new_stores(region, view.regions).iter().any(is_away),
            (Defect::EmptySlot { .. }, None) => true,
            // The other repairs wait for lagging peers.
            (_, None) => {
                !region.pending_peers.iter().any(|peer| view.health.is_serving(peer.store_id))
            }
        }
    }

    fn describe(self, fit: &Fit<'_>) -> String {
        let rules = &fit.policy.rules;
        match self {
            Defect::Unsplit => "needs a split at the boundary of a placement rule".into(),
            Defect::EmptySlot { rule } => {
                format!("needs {}, but has {}", rules[rule], fit.assigned(1 << rule).count())
            }
            Defect::Stray(store) => match fit.role(store) {
                Some(role) => format!("the replica on store {store} must become a {}", role.name()),
                None => format!("no rule needs the replica on store {store}"),
            },
            Defect::Overlap => {
                let level = rules.iter().find_map(|rule| rule.domains.labels.get(rule.required?));
                format!(
                    "two replicas violate the isolation level {}",
                    level.map_or("", String::as_str)
                )
            }
            Defect::Leader => format!("the leader is outside the rule for {}", rules[0]),
        }
    }

    /// Describes a defect that is stuck, with its obstacle.
    pub(super) fn explain(
        self,
        view: &ClusterView<'_>,
        region: &RegionInfo,
        fit: &Fit<'_>,
    ) -> String {
        let free = view.stores().filter(|&store| fit.member(store).is_none());
        let blocked = |store| {
            let reason =
                view.filter_peer_target(store).map_or("unreachable", |reason| reason.name());
            format!("store {store} cannot take a replica ({reason})")
        };

        let obstacle = match self {
            _ if !view.is_schedulable(region) => {
                "the region has no known leader or no healthy quorum".into()
            }
            Defect::EmptySlot { .. } => {
                let fills_slot = fit.slot_filter();
                let matching: Vec<StoreId> = free.filter(|&store| fills_slot(store)).collect();
                match matching.iter().find(|&&store| fit.with(store).keeps_rules_of(fit)) {
                    Some(&store) => blocked(store),
                    None if matching.is_empty() => "no other store matches".into(),
                    None => "every other matching store would violate the isolation level".into(),
                }
            }
            Defect::Leader => {
                let reason = |store| {
                    Some(format!(
                        "store {store} cannot lead ({})",
                        view.filter_leader_target(store)?.name()
                    ))
                };
                preferred(fit).filter_map(reason).collect::<Vec<_>>().join(", ")
            }
            Defect::Overlap if fit.voters().all(|member| member.is_healthy) => {
                "no matching store in another failure domain can take a replica".into()
            }
            _ => "another replica is not healthy".into(),
        };
        format!("{}: {obstacle}", self.describe(fit))
    }
}

/// Returns the stores whose peers have the role that should lead.
fn preferred(fit: &Fit<'_>) -> impl Iterator<Item = StoreId> {
    let best = fit.policy.rules[0].selector.role;
    fit.voters().map(|member| member.store).filter(move |&store| fit.best_role(store) == best)
}
