//! The replica checker, which makes each region's peers fit its policy.
//!
//! Each check plans at most one change, and the next check sees the result of that change. The
//! steps are tried in this order:
//!
//! 1. If there are too many voters, remove or demote the least useful one.
//! 2. Resume a move that a split or another operator has interrupted, or else remove a learner that
//!    no rule needs.
//! 3. Promote a learner that fills a voter's slot.
//! 4. Fill an empty slot for a voter. If a voter is lost, offline or misplaced, the new voter
//!    replaces it.
//! 5. Move a peer off a store that is running out of disk space or stays slow (`drain.rs`).
//! 6. Move peers apart if they needlessly share a failure domain (`isolation.rs`).
//! 7. Fill an empty slot for a learner.
//!
//! Constraints are strict. If no store can fill a slot, the slot stays empty. A misplaced peer stays
//! until its replacement is healthy.

use std::cmp::Reverse;

use types::{Peer, PeerRole, StoreId, marks::mutant};

use super::{Repair, drain, isolation};
use crate::{
    RegionInfo, RuleRole,
    rules::Overlap,
    schedule::{
        filter::Readiness,
        fit::{Fit, Member},
        operator::Change,
        view::ClusterView,
    },
    stores::Liveness,
};

pub(super) fn check(view: &ClusterView<'_>, region: &RegionInfo, fit: &Fit<'_>) -> Option<Repair> {
    let checker = Checker { view, region, fit };
    if region.voter_stores().count() > fit.policy.voters {
        view.budget.charge(2 * region.region.peers.len().pow(2));
        // A failing voter must leave the quorum before a healthy one does.
        let repair = checker
            .demote_voter(|member| !member.is_healthy)
            .or_else(|| checker.remove_voter())
            .or_else(|| checker.demote_voter(|_| true));
        if repair.is_some() || fit.has_all_voters() {
            return repair;
        }
    }

    if let Some(repair) = checker.resume_move().or_else(|| checker.remove_learner()) {
        return Some(repair);
    }
    if !fit.has_all_voters() {
        return checker
            .promote_learner()
            .or_else(|| checker.fill_slot())
            .or_else(|| checker.give_up_learner());
    }
    drain::check(view, region, fit)
        .or_else(|| isolation::check(view, region, fit))
        .or_else(|| checker.fill_slot())
}

struct Checker<'a> {
    view: &'a ClusterView<'a>,
    region: &'a RegionInfo,
    fit: &'a Fit<'a>,
}

/// The voter that a new voter replaces, if any. Less is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Exchange {
    violations: u32,
    /// Lost voters go first. Any other voter still counts towards the quorum.
    is_alive: bool,
    /// The overlap of all voters after the exchange, including those that leave later.
    overlap: Overlap,
    is_healthy: bool,
    is_leader: bool,
    from: Option<StoreId>,
}

impl<'a> Checker<'a> {
    /// Removes a voter that is corrupt or that no slot needs, if a healthy quorum remains. In order of
    /// preference, that voter is lost, corrupt, on an offline store, on a disconnected store, lagging,
    /// short of space or slow, poorly isolated, or on the fullest store.
    fn remove_voter(&self) -> Option<Repair> {
        let Checker { view, region, fit } = *self;
        let health = &view.health;
        let rank = |peer: &&Peer| {
            let store = peer.store_id;
            let others = region.voter_stores().filter(|&other| other != store);
            let isolation = Reverse((
                fit.without(store).overlap,
                fit.policy.rules[0].domains.overlap(others, None),
            ));
            let faults = [
                health.is_lost(region, peer),
                health.is_corrupt(region.region.id, store),
                health.is_offline(peer),
                health.liveness(store) != Liveness::Serving,
                !health.is_healthy(region, peer),
                health.must_drain(store),
            ];
            ((!mutant!("removals_ignore_health")).then_some(faults), isolation, view.fill(store, 0))
        };

        let is_removable = |peer: &&Peer| {
            let after = fit.without(peer.store_id);
            let is_useful = fit.member(peer.store_id).is_some_and(|member| member.is_healthy);
            let remaining = self.voters().filter(|other| other.id != peer.id);
            (after.quality() == fit.quality() || health.is_corrupt(region.region.id, peer.store_id))
                && (!is_useful || has_healthy_voters(&after) || mutant!("removals_ignore_health"))
                && (health.has_quorum_with(region, remaining)
                    || mutant!("removals_ignore_the_majority"))
        };

        let store = self.voters().filter(is_removable).max_by_key(rank)?.store_id;
        Some(("remove-extra-replica", Change::Remove { store }))
    }

    /// Demotes a surplus voter that fills a learner's slot.
    fn demote_voter(&self, filter: impl Fn(&Member) -> bool) -> Option<Repair> {
        let mut learners = self.fit.assigned(self.fit.policy.rules_with(|role| !role.votes()));
        let store = learners.find(|member| member.is_voter == Some(true) && filter(member))?.store;
        has_healthy_voters(self.fit)
            .then_some(("fix-demote-voter", Change::Demote { store, successor: None }))
    }

    /// Lets the learner of an interrupted move replace a voter, so that its data is not wasted.
    fn resume_move(&self) -> Option<Repair> {
        let Checker { view, region, fit } = *self;
        let to = region.learner_stores().find(|&store| fit.role(store).is_none())?;
        if !has_healthy_voters(fit) || !view.is_target_soon(to) || view.needs_space(to) {
            return None;
        }

        let before = fit.without(to);
        let is_safe = |&from: &StoreId| {
            let after = before.moved(from, to);
            before.role(from).is_some_and(RuleRole::votes)
                && after.role(to) == before.role(from)
                && after.keeps_rules_of(&before)
                && after.overlap <= before.overlap
        };
        let from = view.operators.interrupted_sources(&region.region.range, to).find(is_safe)?;
        Some(("resume-move", Change::Replace { from, to }))
    }

    /// Removes an unassigned learner, unless it still stands in for a learner that is not ready.
    fn remove_learner(&self) -> Option<Repair> {
        let Checker { view, region, fit } = *self;
        let is_unneeded = |peer: &&Peer| {
            let learners = fit.assigned(fit.policy.rules_with(|role| !role.votes()));
            // The leader's report outweighs a few store heartbeats that the scheduler has missed.
            let still_replicates = view.health.liveness(peer.store_id) == Liveness::Disconnected
                && region.pending_peers.iter().all(|pending| pending.id != peer.id)
                && region.down_peers.iter().all(|(down, _)| down.id != peer.id);
            learners.filter(|member| member.is_healthy).count() == fit.policy.learners
                || !(view.health.is_healthy(region, peer) || still_replicates)
        };

        let learners = region.region.peers.iter().filter(|peer| peer.role == PeerRole::Learner);
        let store =
            learners.filter(|peer| fit.role(peer.store_id).is_none()).find(is_unneeded)?.store_id;
        Some(("remove-learner", Change::Remove { store }))
    }

    /// Promotes a learner that fills a voter's slot, such as the leftover of an interrupted move.
    fn promote_learner(&self) -> Option<Repair> {
        let fit = self.fit;
        let learners = fit.voters().filter(|member| member.is_voter == Some(false));
        let learner = learners.min_by_key(|learner| !learner.is_healthy)?;
        let store = learner.store;

        // The learner may have been meant to replace a voter in another zone.
        let others = fit.without(store);
        let is_better = |(_, after): (StoreId, Fit<'_>)| {
            after.overlap < fit.overlap && after.quality() > fit.quality()
        };
        if fit.overlap.violations > others.overlap.violations
            || self.best_target(&others, Readiness::Soon).is_some_and(is_better)
        {
            return Some(("remove-learner", Change::Remove { store }));
        }

        let repair = self.add_voter(fit, store);
        (learner.is_healthy || !matches!(repair.1, Change::Promote { .. })).then_some(repair)
    }

    /// Adds a peer that fills an empty slot, or that frees another peer for it.
    fn fill_slot(&self) -> Option<Repair> {
        let (store, after) = self.best_target(self.fit, Readiness::Later)?;
        if after.role(store) == Some(RuleRole::Learner) {
            return Some(("add-rule-learner", Change::AddLearner { store }));
        }
        Some(self.add_voter(&after, store))
    }

    /// Promotes a learner that a rule asks for, because no other store can hold a missing voter.
    fn give_up_learner(&self) -> Option<Repair> {
        let fit = self.fit;
        let learners =
            fit.members.iter().filter(|member| member.is_voter == Some(false) && member.is_healthy);
        let (store, after) = learners
            .map(|learner| (learner.store, fit.promoted(learner)))
            .filter(|(_, after)| {
                after.voters().count() > fit.voters().count() && after.keeps_rules_of(fit)
            })
            .min_by_key(|(_, after)| after.overlap)?;
        Some(self.add_voter(&after, store))
    }

    /// Returns the best store for filling a slot of `fit`, and the resulting fit. Isolation comes
    /// before readiness, so the repair may have to wait for that store, up to the readiness `latest`.
    fn best_target(&self, fit: &Fit<'a>, latest: Readiness) -> Option<(StoreId, Fit<'a>)> {
        let Checker { view, region, .. } = *self;
        if !fit.has_empty_slot() {
            return None;
        }

        // A region that lacks a voter waits for a busy store, but not for one that may never return.
        let is_urgent = self.voters().filter(|peer| !view.health.is_lost(region, peer)).count()
            < fit.policy.voters;
        let mut best = Vec::new();
        let mut best_rank = None;
        let fills_slot = fit.slot_filter();
        for &(store, readiness) in view.candidates() {
            if readiness > latest || !fills_slot(store) {
                continue;
            }

            view.budget.charge(fit.policy.rules.len());
            let after = fit.with(store);
            if !view.can_hold(region, store, fit, &after) {
                continue;
            }

            let delay = is_urgent.then_some(readiness.max(Readiness::Soon));
            let rank =
                (Reverse(after.voters().count()), delay, after.overlap, Reverse(after.quality()));
            if best_rank.is_none_or(|best_rank| rank < best_rank) {
                best.clear();
                best_rank = Some(rank);
            }
            if best_rank == Some(rank) {
                best.push((store, readiness, after));
            }
        }

        view.budget.charge(2 * best.len());
        let (store, _, after) = best.into_iter().min_by_key(|(store, readiness, after)| {
            let Exchange { violations, is_alive, overlap, .. } = self.exchange(after, *store);
            let rank = view.target_rank(region, *store, *readiness, !is_urgent);
            (violations, is_alive, overlap, rank)
        })?;
        Some((store, after))
    }

    /// Plans a voter on `store`, which results in the fit `after`.
    fn add_voter(&self, after: &Fit<'_>, store: StoreId) -> Repair {
        let Exchange { from, is_alive, .. } = self.exchange(after, store);
        let Some(from) = from else {
            return match self.region.region.peer_on(store) {
                Some(_) => ("promote-learner", Change::Promote { store }),
                None => ("make-up-replica", Change::Add { store }),
            };
        };

        let replace = Change::Replace { from, to: store };
        match after.member(from) {
            None if is_alive => ("replace-offline-replica", replace),
            None => ("replace-down-replica", replace),
            Some(member) if member.rule.is_none() => ("replace-misplaced-replica", replace),
            Some(_) => ("fix-peer-role", Change::Demote { store: from, successor: Some(store) }),
        }
    }

    /// Chooses the voter that a new voter on store `to` replaces. The region must survive the loss of a
    /// zone after each of several exchanges, so a voter in the same zone leaves first.
    fn exchange(&self, after: &Fit<'_>, to: StoreId) -> Exchange {
        let Checker { view, region, .. } = *self;
        let rule =
            after.member(to).and_then(|member| member.rule).map(|rule| &after.policy.rules[rule]);
        let Some(rule) = rule.filter(|rule| rule.selector.role.votes()) else {
            return Exchange::default();
        };

        let exchange = |peer: Option<&Peer>| {
            let from = peer.map(|peer| peer.store_id);
            let voters = region.voter_stores().filter(|&store| Some(store) != from).chain([to]);
            let overlap = rule.domains.overlap(voters, rule.required);
            Exchange {
                violations: overlap.violations,
                is_alive: peer.is_some_and(|peer| !view.health.is_lost(region, peer)),
                overlap,
                is_healthy: peer.is_some_and(|peer| view.health.is_healthy(region, peer)),
                is_leader: from.is_some_and(|from| region.is_led_by(from)),
                from,
            }
        };
        if self.voters().count() < after.policy.voters {
            return exchange(None);
        }

        let leaving =
            self.voters().filter(|peer| !after.role(peer.store_id).is_some_and(RuleRole::votes));
        leaving.map(Some).map(exchange).min().unwrap_or_default()
    }

    fn voters(&self) -> impl Iterator<Item = &'a Peer> + use<'a> {
        self.region.region.peers.iter().filter(|peer| peer.role == PeerRole::Voter)
    }
}

fn has_healthy_voters(fit: &Fit<'_>) -> bool {
    fit.has_all_voters() && fit.voters().all(|member| member.is_healthy)
}
