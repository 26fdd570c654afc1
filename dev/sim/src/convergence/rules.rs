//! Placement rules in the modelled cluster, and the number of replicas that they ask for.

use std::iter;

use scheduler::{PlacementRule, RuleBundle, RuleGroup, RuleRole, Selector, StoreState};
use types::{Bytes, KeyRange};

use super::{
    cluster::{Cluster, OPERATOR_LIFETIME},
    policy::Policy,
};
use crate::{counts::count, rng::pick};

impl Cluster {
    /// Replaces or deletes the cluster's rules. Like TiDB's rules, they override `max-replicas`.
    pub(super) fn change_rule(&mut self) {
        self.enable_merges();
        let bound = |eighths: u64| match eighths {
            0 | 8 => Bytes::new(),
            // The offset keeps these keys apart from most keys at which a range is halved.
            _ => (((eighths as u32) << 29) + 1).to_be_bytes().to_vec().into(),
        };
        let start = self.rng.range(0..8);
        let range = KeyRange::new(bound(start), bound(self.rng.range(start + 1..=8)));
        let voters = [2, 3, 4, 5, 5][self.rng.range(0..5) as usize];
        let rule = PlacementRule { id: "rule".into(), range, count: voters, ..Default::default() };
        let rules = if self.rng.chance(0.8) { self.divide_rule(rule) } else { Vec::new() };

        let group = RuleGroup { index: 1, overrides: true };
        let bundle = RuleBundle { group, rules: rules.clone().into() };
        let bundles = [("table".to_owned(), bundle)].into();
        if let Err(error) = self.call(|core, _| core.put_rule_bundles(bundles)) {
            let policy = self.policy_of(&rules);
            let is_unmatched = |slot| !self.in_service().iter().any(|&id| policy.matches(slot, id));
            assert!((0..policy.slots.len()).any(is_unmatched), "{rules:?} were rejected: {error}");
            return self.change_rule();
        }
        self.make_durable();
        count("placement_rules_changed");
        let former = std::mem::replace(&mut self.rules, rules);
        self.former_rules.push((former, self.now + OPERATOR_LIFETIME));

        // Empty the regions at the rule's bounds, so that only the rule keeps them from merging.
        for key in self.rule_bounds().cloned().collect::<Vec<_>>() {
            let groups = self.groups.values_mut();
            for group in groups.filter(|group| group.info.region.range.contains(&key)) {
                group.info.approximate_size = 1;
            }
        }
    }

    /// In a labelled cluster, divides a rule's voters among random rules, and may add learners.
    fn divide_rule(&mut self, whole: PlacementRule) -> Vec<PlacementRule> {
        let Some(topology) = self.topology else { return vec![whole] };
        let rng = &mut self.rng;
        let mut parts = Vec::new();
        let mut role = *pick(rng, &[RuleRole::Leader, RuleRole::Voter]);
        let mut voters = u64::from(whole.count);
        while voters > 0 {
            let count = if role == RuleRole::Leader { 1 } else { rng.range(1..=4).min(voters) };
            parts.push((role, count));
            voters -= count;
            role = *pick(rng, &[RuleRole::Voter, RuleRole::Follower]);
        }
        parts.extend(rng.chance(0.4).then(|| (RuleRole::Learner, rng.range(1..=2))));

        let rules = parts.into_iter().enumerate().map(|(id, (role, count))| {
            let selector = topology.random_selector(rng, role);
            PlacementRule { id: id.to_string(), count: count as u32, selector, ..whole.clone() }
        });
        rules.collect()
    }

    /// Returns the policy of a range, unless it has several or the cluster is not labelled.
    pub(super) fn policy(&self, range: &KeyRange) -> Option<Policy<'_>> {
        let is_ruled = self.rules.iter().any(|rule| rule.range.contains(&range.start));
        let rules = if is_ruled { &self.rules[..] } else { &[] };
        (self.topology.is_some() && !self.spans_rule_bound(range)).then(|| self.policy_of(rules))
    }

    fn policy_of(&self, rules: &[PlacementRule]) -> Policy<'_> {
        let mut slots = Vec::new();
        for (index, rule) in rules.iter().enumerate() {
            slots.extend(iter::repeat_n((index, rule.selector.clone()), rule.count as usize));
        }
        if slots.is_empty() {
            slots = vec![(0, Selector::default()); self.max_replicas];
        }
        let mut policy = Policy { slots, sites: &self.sites, config: &self.config };
        if !rules.is_empty() {
            policy.exempt_from_isolation(|store| self.store_state(store) == Some(StoreState::Up));
        }
        policy
    }

    pub(super) fn spans_rule_bound(&self, range: &KeyRange) -> bool {
        self.rule_bounds().any(|key| range.contains(key) && range.start != key)
    }

    /// Returns the number of replicas that a region should have.
    pub(super) fn desired_replicas(&self, range: &KeyRange) -> usize {
        replicas(&self.rules, self.max_replicas, range)
    }

    /// Returns the highest number of replicas that any region should have.
    pub(super) fn most_replicas(&self) -> usize {
        self.rules.iter().map(|rule| rule.count as usize).sum::<usize>().max(self.max_replicas)
    }

    /// Returns the lowest number of replicas that a running operator may aim at for a region.
    pub(super) fn fewest_replicas(&self, range: &KeyRange) -> usize {
        let defaults = self.former_replicas.iter().filter(|(_, until)| self.now < *until);
        let default = defaults.map(|(max, _)| *max).fold(self.max_replicas, usize::min);
        let rules = self.former_rules.iter().filter(|(_, until)| self.now < *until);
        let rules = rules.map(|(rule, _)| rule).chain(iter::once(&self.rules));
        rules.map(|rules| replicas(rules, default, range)).min().unwrap()
    }

    /// Returns the keys at which the rule starts and ends, unless it is unbounded there.
    pub(super) fn rule_bounds(&self) -> impl Iterator<Item = &Bytes> {
        let bounds =
            self.rules.iter().take(1).flat_map(|rule| [&rule.range.start, &rule.range.end]);
        bounds.filter(|key| !key.is_empty())
    }
}

/// Returns the number of voters of `range`. The higher number applies to a range that the rule
/// covers in part.
fn replicas(rules: &[PlacementRule], default: usize, range: &KeyRange) -> usize {
    let Some(PlacementRule { range: ruled, .. }) = rules.first() else { return default };
    let voting = rules.iter().filter(|rule| rule.selector.role != RuleRole::Learner);
    let count: usize = voting.map(|rule| rule.count as usize).sum();
    let is_inside = |key: &Bytes| range.contains(key) && range.start != key;
    if is_inside(&ruled.start) || is_inside(&ruled.end) {
        default.max(count)
    } else if ruled.contains(&range.start) {
        count
    } else {
        default
    }
}
