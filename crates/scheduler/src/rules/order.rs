//! Decides which placement rules apply to each key.
//!
//! Groups apply in the order of their index and ID, and so do the rules of a group. The replicas of
//! all rules that cover a key add up. An overriding group disables the earlier groups for the keys
//! that it covers, and an overriding rule disables the earlier rules of its group.

use std::collections::{BTreeMap, BTreeSet};

use types::{Bytes, KeyRange, limits::REPLICAS_MAX};

use super::{
    DEFAULT_RULE, DEFAULT_RULE_GROUP, PlacementRule, RuleBundle,
    policy::RULES_MAX,
    selector::{RuleRole, Selector},
};

/// The number of overlapping rules that each rule is compared with. Real keys have a few dozen.
const RIVALS_MAX: usize = 128;

/// The replicas that a key needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Demand<'a> {
    /// The number of voters that plain rules ask for. These rules act as one.
    pub(crate) plain: usize,
    /// The other rules with their counts, ordered by role.
    pub(crate) selected: Vec<(&'a Selector, usize)>,
    /// The selector of the rule whose count is `max-replicas`, if that rule applies.
    pub(crate) default: Option<&'a Selector>,
}

/// All rules, in the order in which they apply.
pub(crate) struct Order<'a>(Vec<Ranked<'a>>);

/// A rule's place in that order.
pub(super) struct Ranked<'a> {
    pub(super) group: &'a str,
    pub(super) rule: &'a PlacementRule,
    /// The rank of the first rule of its group.
    group_start: usize,
    pub(super) group_overrides: bool,
}

/// A rule, and the rules that cover its whole range.
pub(super) struct Contest<'a> {
    pub(super) ranked: &'a Ranked<'a>,
    /// Whether the rule applies to no key.
    pub(super) is_disabled: bool,
    /// The later rules that apply, apart from the allies.
    pub(super) rivals: Vec<&'a Ranked<'a>>,
    /// The selectors that apply along with the rule if nothing overrides it, including its own.
    pub(super) allies: Vec<&'a Selector>,
}

impl Ranked<'_> {
    pub(super) fn is_default(&self) -> bool {
        self.group == DEFAULT_RULE_GROUP && self.rule.id == DEFAULT_RULE
    }
}

impl<'a> Order<'a> {
    /// Orders the rules of `bundles`. `default` replaces the bundle of the default group.
    pub(crate) fn new(
        bundles: &'a BTreeMap<String, RuleBundle>,
        default: &'a RuleBundle,
    ) -> Order<'a> {
        let mut groups: Vec<_> = bundles.iter().map(|(id, bundle)| (id.as_str(), bundle)).collect();
        groups.retain(|(id, _)| *id != DEFAULT_RULE_GROUP);
        groups.push((DEFAULT_RULE_GROUP, default));
        groups.sort_unstable_by_key(|(id, bundle)| (bundle.group.index, *id));

        let mut ranked = Vec::new();
        for (group, bundle) in groups {
            let group_start = ranked.len();
            let group_overrides = bundle.group.overrides;
            ranked.extend(bundle.rules.iter().map(|rule| Ranked {
                group,
                rule,
                group_start,
                group_overrides,
            }));
        }
        Order(ranked)
    }

    /// Returns the rules that apply to `key`, with their groups.
    pub(super) fn rules_at(&self, key: &[u8]) -> Vec<(String, PlacementRule)> {
        let covering = (0..self.0.len()).filter(|&rank| self.0[rank].rule.range.contains(key));
        let effective = self.effective(&covering.collect());
        effective.iter().rev().map(|it| (it.group.to_owned(), it.rule.clone())).collect()
    }

    /// Returns the demand of the first key, and each key at which the demand changes.
    pub(crate) fn segments(&self) -> Vec<(Bytes, Demand<'a>)> {
        let mut segments = Vec::new();
        if !self.0.iter().any(|ranked| ranked.rule.range.start.is_empty()) {
            segments.push((Bytes::new(), Demand::default()));
        }
        self.sweep(|key, _, active| {
            let demand = self.demand(active);
            if segments.last().is_none_or(|(_, last)| *last != demand) {
                segments.push((key.clone(), demand));
            }
        });
        segments
    }

    /// Calls `visit` once for each rule.
    pub(super) fn visit_contests(&'a self, mut visit: impl FnMut(Contest<'a>)) {
        self.sweep(|_, started, active| {
            for &rank in started {
                visit(self.contest(rank, active));
            }
        });
    }

    /// Compares a rule with the rules that are `active` at its start key.
    fn contest(&'a self, rank: usize, active: &BTreeSet<usize>) -> Contest<'a> {
        let ranked = &self.0[rank];
        let others = active.range(ranked.group_start..).rev().take(RIVALS_MAX).copied();
        let mut covering: BTreeSet<usize> = others.chain([rank]).collect();
        covering.retain(|&other| self.0[other].rule.range.covers(&ranked.rule.range));

        let mut rivals = self.effective(&covering);
        let is_disabled = !rivals.iter().any(|&other| std::ptr::eq(other, ranked));
        rivals.retain(|other| is_disabled || other.group != ranked.group);

        let allies = covering.into_iter().take_while(|&other| {
            other <= rank || (self.0[other].group == ranked.group && !self.0[other].rule.overrides)
        });
        let allies = self.effective(&allies.collect()).iter().map(|it| &it.rule.selector).collect();
        Contest { ranked, is_disabled, rivals, allies }
    }

    /// Visits each bound of a rule in key order, with the ranks of the rules that start there and
    /// of all rules that cover it.
    fn sweep(&self, mut visit: impl FnMut(&Bytes, &[usize], &BTreeSet<usize>)) {
        let mut edges: Vec<(&Bytes, usize)> = Vec::new();
        for (rank, Ranked { rule, .. }) in self.0.iter().enumerate() {
            let KeyRange { start, end } = &rule.range;
            edges.push((start, rank));
            edges.extend((!end.is_empty()).then_some((end, rank)));
        }
        edges.sort_unstable();

        // A rule becomes active at its start key, and inactive at its end key.
        let mut active = BTreeSet::new();
        for same_key in edges.chunk_by(|left, right| left.0 == right.0) {
            let mut started = Vec::new();
            for (_, rank) in same_key {
                if !active.remove(rank) {
                    active.insert(*rank);
                    started.push(*rank);
                }
            }
            visit(same_key[0].0, &started, &active);
        }
    }

    fn demand(&self, active: &BTreeSet<usize>) -> Demand<'a> {
        let mut demand = Demand::default();
        for ranked @ &Ranked { rule, .. } in self.effective(active) {
            if ranked.is_default() {
                demand.default = Some(&rule.selector);
            }
            if rule.selector.is_plain() {
                demand.plain = REPLICAS_MAX.min(demand.plain + rule.count as usize);
            } else {
                demand.selected.push((&rule.selector, rule.count as usize));
            }
        }
        demand.selected.sort_unstable();
        demand
    }

    /// Returns the `active` rules that no other rule disables, from the last to the first. Stops at
    /// the limit of replicas, so that thousands of overlapping rules stay cheap.
    fn effective(&self, active: &BTreeSet<usize>) -> Vec<&Ranked<'a>> {
        let mut effective = Vec::new();
        let mut first = 0;
        let mut end = self.0.len();
        while effective.len() < REPLICAS_MAX
            && let Some(&rank) = active.range(first..end).next_back()
        {
            let ranked = &self.0[rank];
            effective.push(ranked);
            end = if ranked.rule.overrides { ranked.group_start } else { rank };
            if ranked.group_overrides {
                first = ranked.group_start;
            }
        }
        effective
    }
}

impl Demand<'_> {
    /// Returns the reason why no region can have this demand, if there is one.
    pub(crate) fn check(&self) -> Result<(), String> {
        let roles = self.selected.iter().map(|(selector, _)| selector.role);
        let replicas = self.plain + self.selected.iter().map(|(_, count)| count).sum::<usize>();

        if self.plain == 0 && !roles.clone().any(|role| role <= RuleRole::Voter) {
            Err("no rule with the role voter or leader".into())
        } else if roles.filter(|&role| role == RuleRole::Leader).count() > 1 {
            Err("more than one leader rule".into())
        } else if self.selected.len() + usize::from(self.plain > 0) > RULES_MAX {
            Err(format!("more than {RULES_MAX} rules"))
        } else if replicas > REPLICAS_MAX {
            Err(format!("more than {REPLICAS_MAX} replicas"))
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use runtime::Rng;

    use types::{ApiMode, ClusterId};

    use super::*;
    use crate::{RuleGroup, Scheduler};

    const DEFAULT: usize = 3;

    /// Applies the rules that cover `key` one by one.
    fn replicas_of_key(bundles: &BTreeMap<String, RuleBundle>, key: &[u8]) -> usize {
        let rule = PlacementRule { count: DEFAULT as u32, ..PlacementRule::default() };
        let default = RuleBundle { rules: [rule].into(), ..RuleBundle::default() };
        let mut groups: Vec<_> = bundles.iter().map(|(id, bundle)| (&id[..], bundle)).collect();
        groups.push((DEFAULT_RULE_GROUP, &default));
        groups.sort_unstable_by_key(|(id, bundle)| (bundle.group.index, *id));
        groups.iter().fold(0, |total, (_, bundle)| {
            let covering = bundle.rules.iter().filter(|rule| rule.range.contains(key));
            let add = |sum, rule: &PlacementRule| rule.count + if rule.overrides { 0 } else { sum };
            let count = covering.fold(0, add) as usize;
            count + if bundle.group.overrides && count > 0 { 0 } else { total }
        })
    }

    #[test]
    fn segments_match_the_rules_applied_one_by_one() {
        let mut rng = Rng::new(1);
        let mut below = |limit: u64| rng.range(0..limit) as u8;
        let bound = |byte: u8| if byte == 0 { Vec::new() } else { vec![byte] };

        for _ in 0..500 {
            let mut bundles = BTreeMap::new();
            for id in ["a", "b", "x", "y"] {
                let group = RuleGroup { index: i64::from(below(3)) - 1, overrides: below(3) == 0 };
                let rules = (0..below(4)).map(|_| PlacementRule {
                    overrides: below(3) == 0,
                    range: KeyRange::new(bound(below(8)), bound(below(8))),
                    count: u32::from(below(3)) + 1,
                    ..PlacementRule::default()
                });
                let rules = rules.filter(|rule| !rule.range.is_empty()).collect();
                bundles.insert(id.to_owned(), RuleBundle { group, rules });
            }

            let scheduler = Scheduler::new(ClusterId(1), ApiMode::V1);
            let overrides = scheduler.rule_view().compile(&bundles, DEFAULT as u32).overrides;
            for (start, end) in (0..8).flat_map(|start| (0..8).map(move |end| (start, end))) {
                let range = KeyRange::new(bound(start), bound(end));
                let keys = (0..8).map(bound).filter(|key| range.contains(key));
                if let Some(expected) = keys.map(|key| replicas_of_key(&bundles, &key)).max() {
                    assert_eq!(overrides.replicas(&range, DEFAULT), expected, "{bundles:?}");
                }
            }
        }
    }
}
