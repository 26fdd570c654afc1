//! Flattens overlapping label rules into the key ranges in which one label has the value `deny`.

use std::collections::BTreeSet;

use types::{Bytes, KeyRange};

use super::{DENY, rule::LabelRule};

/// The ascending keys at which a label switches between allowed and denied. Keys before the first
/// switch are allowed.
#[derive(Clone, Debug)]
pub(super) struct DeniedRanges(Vec<Bytes>);

impl DeniedRanges {
    /// Evaluates the label `key`. The rule with the highest index wins, and `deny` wins a tie.
    pub(super) fn new<'a>(rules: impl Iterator<Item = &'a LabelRule>, key: &str) -> DeniedRanges {
        // Each range has one edge at its start and, unless it is unbounded, one at its end.
        let mut edges = Vec::new();
        for rule in rules {
            let labels = rule.labels.iter().filter(|label| label.key == key);
            let Some(denies) = labels.map(|label| label.value == DENY).max() else { continue };
            for range in rule.ranges.iter().filter(|range| !range.is_empty()) {
                let claim = (rule.index, denies, edges.len());
                edges.push((&range.start, claim));
                edges.extend((!range.end.is_empty()).then_some((&range.end, claim)));
            }
        }
        edges.sort_unstable();

        // Sweep over the edges. A claim is active between its two edges, and the highest one wins.
        let mut active = BTreeSet::new();
        let mut switches = Vec::new();
        for same_key in edges.chunk_by(|left, right| left.0 == right.0) {
            for (_, claim) in same_key {
                if !active.remove(claim) {
                    active.insert(*claim);
                }
            }
            let is_denied = active.last().is_some_and(|(_, denies, _)| *denies);
            if is_denied != (switches.len() % 2 == 1) {
                switches.push(same_key[0].0.clone());
            }
        }
        DeniedRanges(switches)
    }

    /// Returns whether any key of `range` is denied.
    pub(super) fn overlaps(&self, range: &KeyRange) -> bool {
        let passed = self.0.partition_point(|switch| *switch <= range.start);
        passed % 2 == 1 || self.0.get(passed).is_some_and(|next| range.contains(next))
    }
}

#[cfg(test)]
mod tests {
    use runtime::Rng;

    use super::*;
    use crate::Label;

    #[test]
    fn flattened_ranges_match_a_search_of_all_rules() {
        let mut rng = Rng::new(1);
        let mut below = |limit: u64| rng.range(0..limit) as u8;
        let bound = |byte: u8| if byte == 0 { Vec::new() } else { vec![byte] };

        for _ in 0..500 {
            let rules: Vec<LabelRule> = (0..below(6))
                .map(|_| {
                    let value = if below(2) == 0 { DENY } else { "allow" }.to_owned();
                    let labels = vec![Label { key: "k".into(), value, ttl: None }];
                    let ranges = (0..2).map(|_| KeyRange::new(bound(below(8)), bound(below(8))));
                    let ranges = ranges.collect();
                    LabelRule { id: String::new(), index: below(3).into(), labels, ranges }
                })
                .collect();

            let is_denied = |key: &[u8]| {
                let covering =
                    rules.iter().filter(|rule| rule.ranges.iter().any(|range| range.contains(key)));
                let winner = covering.map(|rule| (rule.index, rule.labels[0].value == DENY)).max();
                winner.is_some_and(|(_, denies)| denies)
            };

            let denied = DeniedRanges::new(rules.iter(), "k");
            for (start, end) in (0..8).flat_map(|start| (0..8).map(move |end| (start, end))) {
                let range = KeyRange::new(bound(start), bound(end));
                let expected = (0..8).map(bound).any(|key| range.contains(&key) && is_denied(&key));
                assert!(range.is_empty() || denied.overlaps(&range) == expected, "{rules:?}");
            }
        }
    }
}
