//! Placement rules in the modelled cluster, and the number of replicas that they ask for.

use std::iter;

use scheduler::{PlacementRule, RuleBundle, RuleGroup};
use types::{Bytes, KeyRange};

use super::cluster::{Cluster, OPERATOR_LIFETIME};
use crate::counts::count;

impl Cluster {
    /// Replaces or deletes the cluster's only rule. Like TiDB's rules, it overrides `max-replicas`.
    pub(super) fn change_rule(&mut self) {
        self.raise_level();
        let bound = |eighths: u64| match eighths {
            0 | 8 => Bytes::new(),
            // The offset keeps these keys apart from most keys at which a range is halved.
            _ => (((eighths as u32) << 29) + 1).to_be_bytes().to_vec().into(),
        };
        let start = self.rng.range(0..8);
        let range = KeyRange::new(bound(start), bound(self.rng.range(start + 1..=8)));
        let voters = [2, 3, 4, 5, 5][self.rng.range(0..5) as usize];
        let rule = PlacementRule { id: "rule".into(), range, count: voters, ..Default::default() };
        let rule = self.rng.chance(0.8).then_some(rule);

        let group = RuleGroup { index: 1, overrides: true };
        let bundle = RuleBundle { group, rules: rule.iter().cloned().collect() };
        let bundles = [("table".to_owned(), bundle)].into();
        let _ = self.call(|core, _| core.put_rule_bundles(bundles)).unwrap();
        self.make_durable();
        count("placement_rules_changed");
        let former = std::mem::replace(&mut self.rule, rule);
        self.former_rules.push((former, self.now + OPERATOR_LIFETIME));

        // Empty the regions at the rule's bounds, so that only the rule keeps them from merging.
        for key in self.rule_bounds().cloned().collect::<Vec<_>>() {
            let groups = self.groups.values_mut();
            for group in groups.filter(|group| group.info.region.range.contains(&key)) {
                group.info.approximate_size = 1;
            }
        }
    }

    /// Returns the number of replicas that a region should have.
    pub(super) fn desired_replicas(&self, range: &KeyRange) -> usize {
        replicas(self.rule.as_ref(), self.max_replicas, range)
    }

    /// Returns the highest number of replicas that any region should have.
    pub(super) fn most_replicas(&self) -> usize {
        self.rule.as_ref().map_or(0, |rule| rule.count as usize).max(self.max_replicas)
    }

    /// Returns the lowest number of replicas that a running operator may aim at for a region.
    pub(super) fn fewest_replicas(&self, range: &KeyRange) -> usize {
        let defaults = self.former_replicas.iter().filter(|(_, until)| self.now < *until);
        let default = defaults.map(|(max, _)| *max).fold(self.max_replicas, usize::min);
        let rules = self.former_rules.iter().filter(|(_, until)| self.now < *until);
        let rules = rules.map(|(rule, _)| rule).chain(iter::once(&self.rule));
        rules.map(|rule| replicas(rule.as_ref(), default, range)).min().unwrap()
    }

    /// Returns the keys at which the rule starts and ends, unless it is unbounded there.
    pub(super) fn rule_bounds(&self) -> impl Iterator<Item = &Bytes> {
        let bounds = self.rule.iter().flat_map(|rule| [&rule.range.start, &rule.range.end]);
        bounds.filter(|key| !key.is_empty())
    }
}

/// Returns the number of replicas of `range`. The higher number applies to a range that the rule
/// covers in part.
fn replicas(rule: Option<&PlacementRule>, default: usize, range: &KeyRange) -> usize {
    let Some(PlacementRule { range: ruled, count, .. }) = rule else { return default };
    let is_inside = |key: &Bytes| range.contains(key) && range.start != key;
    if is_inside(&ruled.start) || is_inside(&ruled.end) {
        default.max(*count as usize)
    } else if ruled.contains(&range.start) {
        *count as usize
    } else {
        default
    }
}
