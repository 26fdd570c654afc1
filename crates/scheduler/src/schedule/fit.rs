//! Assigns a region's peers to the slots of its policy.
//!
//! The assignment is a maximum-weight bipartite matching. A greedy one fails when constraints
//! overlap: it may spend the only peer in a zone on a rule that any peer could meet. The *fit* shows
//! the empty slots, the peers with a wrong role and the unassigned peers. To judge a move, the
//! scheduler fits the peers as they would be afterwards.

#[cfg(test)]
mod tests;

use types::{Peer, PeerRole, StoreId, marks::mutant};

use super::view::ClusterView;
use crate::{
    RegionInfo, RuleRole,
    rules::{Overlap, Policy, RULES_MAX, RuleSet},
};

/// The weights of an assigned peer. Each outweighs the sum of the lower ones over all slots.
const FILLED: i64 = 1 << 24;
const RIGHT_ROLE: i64 = 1 << 16;
const VOTER_SLOT: i64 = 1 << 8;
const HEALTHY: i64 = 1;

/// The number of partial assignments that a search for the best isolated one may try.
const ATTEMPTS_MAX: usize = 2048;

/// The best assignment of a region's peers. Lost peers and those on offline stores are left out.
#[derive(Clone, Debug)]
pub(crate) struct Fit<'a> {
    pub(crate) policy: &'a Policy,
    pub(crate) members: Vec<Member>,
    /// The overlap of the assigned peers.
    pub(crate) overlap: Overlap,
}

/// A peer in a fit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Member {
    pub(crate) store: StoreId,
    pub(crate) position: usize,
    matches: RuleSet,
    /// `None` for a planned peer, which gets the role of its slot.
    pub(crate) is_voter: Option<bool>,
    pub(crate) is_healthy: bool,
    /// The index of the rule whose slot the peer fills.
    pub(crate) rule: Option<usize>,
}

impl<'a> ClusterView<'a> {
    /// Fits a region's peers to its policy.
    pub(crate) fn fit(&self, region: &RegionInfo) -> Fit<'a> {
        let health = &self.health;
        let policy = self.policy(region);
        // The checks that follow a fit compare each pair of peers.
        let peers = region.region.peers.len();
        self.budget.charge((peers * peers.saturating_sub(1) / 2).max(1));
        let member = |peer: &Peer| {
            let store = peer.store_id;
            let position = policy.domains.position(store)?;
            let is_voter = matches!(peer.role, PeerRole::Voter | PeerRole::IncomingVoter);
            let is_healthy = health.is_healthy(region, peer);
            if health.is_offline(peer) || (!is_healthy && health.is_lost(region, peer)) {
                return None;
            }

            // A learner that cannot catch up must not hold a voter's slot.
            let mut matches = policy.matches[position];
            if !is_voter && !is_healthy && (!health.is_serving(store) || health.is_full(store)) {
                matches &= policy.rules_with(|role| !role.votes());
            }
            Some(Member {
                store,
                position,
                matches,
                is_voter: Some(is_voter),
                is_healthy,
                rule: None,
            })
        };
        Fit::new(policy, region.region.peers.iter().filter_map(member).collect())
    }
}

impl<'a> Fit<'a> {
    fn new(policy: &'a Policy, mut members: Vec<Member>) -> Fit<'a> {
        // Ties must not depend on the order of the peers, or a move could undo the previous one.
        members.sort_unstable_by_key(|member| member.store);
        let mut fit = Fit { policy, members, overlap: Overlap::default() };

        if let [rule] = &policy.rules[..]
            && fit.members.len() <= rule.count
        {
            for member in &mut fit.members {
                member.rule = (member.matches != 0).then_some(0);
            }
            fit.overlap = fit.measure_overlap();
            return fit;
        }

        for index in 0..fit.members.len() {
            fit.assign(index);
        }
        fit.overlap = fit.measure_overlap();
        if fit.overlap.violations > 0 || !fit.members.iter().all(|member| fit.is_placed(member)) {
            while fit.swap_for_isolation() {}
        }
        if fit.overlap != Overlap::default() && policy.has_mixed_isolation() {
            let mut partial = Fit { policy, members: Vec::new(), overlap: Overlap::default() };
            fit.break_ties(&mut partial, &mut 0);
        }
        fit
    }

    /// Returns the fit without the peer on `store`.
    pub(crate) fn without(&self, store: StoreId) -> Fit<'a> {
        self.changed(store, None)
    }

    /// Returns the fit with a new peer on `store`.
    pub(crate) fn with(&self, store: StoreId) -> Fit<'a> {
        self.changed(store, self.planned(store))
    }

    /// Returns the fit after the peer on store `from` has moved to store `to`.
    pub(crate) fn moved(&self, from: StoreId, to: StoreId) -> Fit<'a> {
        let is_voter = self.member(from).and_then(|member| member.is_voter);
        self.changed(from, self.planned(to).map(|member| Member { is_voter, ..member }))
    }

    /// Returns the fit after `learner` has become a voter.
    pub(crate) fn promoted(&self, learner: &Member) -> Fit<'a> {
        self.changed(learner.store, Some(Member { is_voter: Some(true), ..*learner }))
    }

    pub(crate) fn member(&self, store: StoreId) -> Option<&Member> {
        self.members.iter().find(|member| member.store == store)
    }

    /// Returns the role of the slot that the peer on `store` fills.
    pub(crate) fn role(&self, store: StoreId) -> Option<RuleRole> {
        Some(self.policy.rules[self.member(store)?.rule?].selector.role)
    }

    /// Returns the best role that the peer on `store` has in any equally good assignment.
    pub(crate) fn best_role(&self, store: StoreId) -> RuleRole {
        let assigned = self.role(store).unwrap_or(RuleRole::Learner);
        let mut better = RuleRole::ALL.into_iter().filter(|&role| role < assigned);
        better.find(|&role| self.pinned(store, role).is_some()).unwrap_or(assigned)
    }

    /// Returns the stores whose peers have the best role.
    pub(crate) fn preferred_leaders(&self) -> Vec<StoreId> {
        let roles: Vec<_> = self
            .members
            .iter()
            .map(|member| (self.best_role(member.store), member.store))
            .collect();
        let best = roles.iter().map(|&(role, _)| role).min();
        roles.into_iter().filter(|&(role, _)| Some(role) == best).map(|(_, store)| store).collect()
    }

    /// Returns an equally good assignment in which the peer on `store` has `role`, if there is one.
    pub(crate) fn pinned(&self, store: StoreId, role: RuleRole) -> Option<Fit<'a>> {
        let member = self.member(store)?;
        let matches = member.matches & self.policy.rules_with(|other| other == role);
        if matches == 0 {
            return None;
        }
        let mut pinned = self.changed(store, Some(Member { matches, ..*member }));

        // Unassigned peers stay while a slot is empty. Each must then win a tie for the role, or a
        // peer that cannot lead could keep the role from all others.
        if pinned.role(store).is_none() && self.has_empty_slot() {
            let mut members = pinned.members;
            for other in members.iter_mut().filter(|other| other.store != store) {
                other.is_healthy = false;
            }
            pinned = Fit::new(self.policy, members);
            for (other, original) in pinned.members.iter_mut().zip(&self.members) {
                other.is_healthy = original.is_healthy;
            }
        }
        (pinned.role(store).is_some() && pinned.keeps_rules_of(self)).then_some(pinned)
    }

    /// Returns whether `member` fills a slot, and has the role of that slot.
    pub(crate) fn is_placed(&self, member: &Member) -> bool {
        self.weight(member, member.rule).is_some_and(|weight| weight & RIGHT_ROLE != 0)
    }

    /// Returns the peers that fill the slots of `rules`.
    pub(crate) fn assigned(&self, rules: RuleSet) -> impl Iterator<Item = &Member> {
        self.members
            .iter()
            .filter(move |member| member.rule.is_some_and(|rule| rules & (1 << rule) != 0))
    }

    /// Returns the peers in the slots for voters.
    pub(crate) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.assigned(self.policy.rules_with(RuleRole::votes))
    }

    /// Returns the number of filled slots.
    pub(crate) fn filled(&self) -> usize {
        self.assigned(RuleSet::MAX).count()
    }

    pub(crate) fn has_empty_slot(&self) -> bool {
        self.filled() < self.policy.voters + self.policy.learners
    }

    /// Returns a test for whether a new peer on a store fills an empty slot, or frees a peer that
    /// does. It needs no matching, because a region may lack a matching store for hours.
    pub(crate) fn slot_filter(&self) -> impl Fn(StoreId) -> bool {
        let rules = &self.policy.rules;
        let mut open: RuleSet = 0;
        // Each round finds the rules that are one more displaced peer away from an empty slot.
        for _ in rules {
            for (index, rule) in rules.iter().enumerate() {
                let bound = self.assigned(1 << index).filter(|it| it.matches & open == 0).count();
                open |= RuleSet::from(bound < rule.count) << index;
            }
        }
        move |store| {
            self.member(store).is_none()
                && self.planned(store).is_some_and(|member| member.matches & open != 0)
        }
    }

    /// Returns whether every slot for a voter has one.
    pub(crate) fn has_all_voters(&self) -> bool {
        self.voters().filter(|member| self.is_placed(member)).count() == self.policy.voters
    }

    /// Returns whether the region has all its voters, and no peer that must leave or change its role.
    /// Learners may be missing, because their stores can be down for long.
    pub(crate) fn is_settled(&self, region: &RegionInfo) -> bool {
        let is_placed = |peer: &Peer| match self.member(peer.store_id) {
            Some(member) if member.rule.is_some() => self.is_placed(member),
            _ => peer.role == PeerRole::Learner && self.has_empty_slot(),
        };
        self.has_all_voters() && !region.is_joint() && region.region.peers.iter().all(is_placed)
    }

    /// Returns a number that grows with the filled slots, and then with the right roles.
    pub(crate) fn quality(&self) -> i64 {
        self.total_weight() / VOTER_SLOT
    }

    /// Returns whether this fit meets the rules at least as well as `other`.
    pub(crate) fn keeps_rules_of(&self, other: &Fit<'_>) -> bool {
        self.quality() >= other.quality() && self.overlap.violations <= other.overlap.violations
    }

    fn planned(&self, store: StoreId) -> Option<Member> {
        let position = self.policy.domains.position(store)?;
        let mut matches = self.policy.matches[position];
        if mutant!("targets_ignore_constraints") {
            matches = RuleSet::MAX;
        }
        Some(Member { store, position, matches, is_voter: None, is_healthy: false, rule: None })
    }

    fn changed(&self, removed: StoreId, added: Option<Member>) -> Fit<'a> {
        let mut members = Vec::with_capacity(self.members.len() + 1);
        members.extend(self.members.iter().filter(|member| member.store != removed));
        members.extend(added);
        Fit::new(self.policy, members)
    }

    fn total_weight(&self) -> i64 {
        self.members.iter().filter_map(|member| self.weight(member, member.rule)).sum()
    }

    /// Returns the weight of assigning `member` to `rule`, or `None` if its store does not match.
    fn weight(&self, member: &Member, rule: Option<usize>) -> Option<i64> {
        let Some(rule) = rule else { return Some(0) };
        if member.matches & (1 << rule) == 0 {
            return None;
        }

        let votes = self.policy.rules[rule].selector.role.votes();
        let role =
            if member.is_voter.is_none_or(|is_voter| is_voter == votes) { RIGHT_ROLE } else { 0 };
        Some(FILLED + role + VOTER_SLOT * i64::from(votes) + HEALTHY * i64::from(member.is_healthy))
    }

    /// Extends the best assignment of the members before `new` to that member.
    ///
    /// The new member enters a rule and may displace a member, which enters another rule, and so on.
    /// Bellman-Ford finds the chain with the highest gain. It terminates because the assignment so
    /// far is optimal, so no cycle gains anything.
    fn assign(&mut self, new: usize) {
        let rules = &self.policy.rules;
        let options = (0..rules.len()).map(Some).chain([None]);
        let index = |rule: Option<usize>| rule.unwrap_or(RULES_MAX);

        // For each rule, the best gain of a chain that ends there, and the member that enters last.
        let mut best = [None; RULES_MAX + 1];
        for rule in options.clone() {
            best[index(rule)] = self.weight(&self.members[new], rule).map(|gain| (gain, new));
        }

        let mut has_improved = true;
        while std::mem::take(&mut has_improved) {
            for (displaced, member) in self.members[..new].iter().enumerate() {
                let Some((gain, _)) = best[index(member.rule)] else { continue };
                let gain =
                    gain - self.weight(member, member.rule).expect("an assigned peer should match");
                for rule in options.clone() {
                    if let Some(weight) = self.weight(member, rule)
                        && best[index(rule)].is_none_or(|(known, _)| gain + weight > known)
                    {
                        best[index(rule)] = Some((gain + weight, displaced));
                        has_improved = true;
                    }
                }
            }
        }

        // The chain must end at an empty slot, or leave its last member unassigned.
        let used =
            |rule| self.members[..new].iter().filter(|member| member.rule == Some(rule)).count();
        let ends = options.filter(|rule| rule.is_none_or(|rule| used(rule) < rules[rule].count));
        let mut rule = ends.rev().max_by_key(|&rule| best[index(rule)]).flatten();
        loop {
            let (_, entering) = best[index(rule)].expect("the chain should lead to the new member");
            rule = std::mem::replace(&mut self.members[entering].rule, rule);
            if entering == new {
                return;
            }
        }
    }

    /// Swaps the slots of two members, if that keeps the weight and improves the isolation.
    fn swap_for_isolation(&mut self) -> bool {
        for one in 0..self.members.len() {
            for other in 0..one {
                if self.members[one].rule == self.members[other].rule {
                    continue;
                }

                let mut swapped = self.clone();
                swapped.members[one].rule = self.members[other].rule;
                swapped.members[other].rule = self.members[one].rule;
                if swapped.total_weight() < self.total_weight() {
                    continue;
                }

                swapped.overlap = swapped.measure_overlap();
                if swapped.overlap < self.overlap {
                    *self = swapped;
                    return true;
                }
            }
        }
        false
    }

    /// Adopts the best isolated completion of `partial` that has the same weight. If rules differ in
    /// their isolation, it matters which voter fills which slot, and swaps can miss the best choice.
    fn break_ties(&mut self, partial: &mut Fit<'a>, attempts: &mut usize) {
        *attempts += 1;
        let remaining = self.members.len() - partial.members.len();
        let gain_max = remaining as i64 * (FILLED + RIGHT_ROLE + VOTER_SLOT + HEALTHY);
        if *attempts > ATTEMPTS_MAX || partial.total_weight() + gain_max < self.total_weight() {
            return;
        }
        partial.overlap = partial.measure_overlap();
        if partial.overlap >= self.overlap {
            return;
        }
        let Some(&member) = self.members.get(partial.members.len()) else {
            return self.clone_from(partial);
        };

        let rules = &partial.policy.rules;
        for rule in (0..rules.len()).map(Some).chain([None]) {
            let is_free = rule.is_none_or(|it| partial.assigned(1 << it).count() < rules[it].count);
            if is_free && self.weight(&member, rule).is_some() {
                partial.members.push(Member { rule, ..member });
                self.break_ties(partial, attempts);
                partial.members.pop();
            }
        }
    }

    fn measure_overlap(&self) -> Overlap {
        let mut overlap = Overlap::default();
        for (index, one) in self.members.iter().enumerate() {
            for other in &self.members[..index] {
                let rules = one.rule.zip(other.rule);
                if let Some((domains, required)) =
                    rules.and_then(|(a, b)| self.policy.isolation(a, b))
                {
                    domains.add_pair(&mut overlap, [one.position, other.position], required);
                }
            }
        }
        overlap
    }
}
