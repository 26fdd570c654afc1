//! PD's placement rules, as far as they set the number of voters in a key range.
//!
//! Rules belong to groups. Groups apply in the order of their index and ID, and so do the rules of
//! a group. The counts of all rules that cover a key add up. An overriding group disables the
//! earlier groups for the keys that it covers, and an overriding rule disables the earlier rules of
//! its group. The cluster's `max-replicas` is the only rule of [`DEFAULT_RULE_GROUP`].

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use types::{
    Bytes, KeyRange, ReplicaOverrides, ReplicaSegment,
    codec::{DecodeError, Reader, Writer},
    key,
    limits::REPLICAS_MAX,
};

use crate::{Error, MetadataChange, Record, RegionInfo, Response, Result, Scheduler};

/// The group that holds the cluster's `max-replicas`.
pub const DEFAULT_RULE_GROUP: &str = "pd";

/// The limits of all bundles together. TiDB has a group for each table with a placement policy, and
/// a rule of about 100 bytes for each partition.
const ITEMS_MAX: usize = 32 * 1024;
const BYTES_MAX: usize = 4 << 20;
const ID_BYTES_MAX: usize = 256;

/// The settings of a placement rule group. They order the group's rules relative to other groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RuleGroup {
    /// Groups apply in ascending order of their index.
    pub index: i64,
    /// Whether the group's rules disable those of earlier groups.
    pub overrides: bool,
}

/// A number of voters for a key range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementRule {
    /// The rule's ID, which is unique in its group.
    pub id: String,
    /// The rules of a group apply in ascending order of their index.
    pub index: i64,
    /// Whether the rule disables the earlier rules of its group.
    pub overrides: bool,
    /// The keys, encoded like region boundaries.
    pub range: KeyRange,
    /// The number of voters.
    pub count: u32,
}

/// A group with its rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleBundle {
    /// The group's settings.
    pub group: RuleGroup,
    /// The rules. Stored rules are ordered by index and ID.
    pub rules: Arc<[PlacementRule]>,
}

/// All bundles that have rules or settings, by group ID.
#[derive(Debug, Default)]
pub(crate) struct PlacementRules {
    bundles: BTreeMap<String, RuleBundle>,
    /// Computed on first use after a change, so that replaying a log takes linear time.
    overrides: OnceCell<ReplicaOverrides>,
}

impl Scheduler {
    /// Returns the bundles that have rules or settings, by group ID.
    pub fn rule_bundles(&self) -> Response<&BTreeMap<String, RuleBundle>> {
        self.metadata_response(&self.metadata.rules.bundles)
    }

    /// Returns the key ranges in which placement rules change the number of replicas.
    pub fn replica_overrides(&self) -> &ReplicaOverrides {
        let rules = &self.metadata.rules;
        rules.overrides.get_or_init(|| flatten(&rules.bundles))
    }

    /// Returns the number of voters that a region should have.
    pub fn desired_replicas(&self, info: &RegionInfo) -> usize {
        let default = self.cluster.config.max_peer_count as usize;
        self.replica_overrides().replicas(&info.region.range, default)
    }

    /// Atomically replaces bundles. A default bundle deletes its group. A request that changes
    /// nothing succeeds at every feature level.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap. Returns `Invalid` if a bundle is invalid, the
    /// bundles would exceed their limits, or the feature level is too low.
    pub fn put_rule_bundles(
        &mut self,
        bundles: BTreeMap<String, RuleBundle>,
    ) -> Result<Response<()>> {
        // Validate all bundles before committing any of them.
        let stored = &self.metadata.rules.bundles;
        let mut changed = BTreeMap::new();
        for (id, mut bundle) in bundles {
            self.prepare_bundle(&id, &mut bundle)?;
            let old = stored.get(&id).cloned().unwrap_or_default();
            if old != bundle {
                self.check_metadata_level("change placement rules")?;
                changed.insert(id, (old, bundle));
            }
        }

        if !changed.is_empty() {
            let kept = stored.iter().filter(|(id, _)| !changed.contains_key(*id));
            let added = changed.iter().map(|(id, (_, new))| (id, new));
            check_limits(kept.chain(added.filter(|(_, new)| **new != RuleBundle::default())))?;
        }

        for (id, (old, RuleBundle { group, rules })) in changed {
            if old.group != group {
                self.commit(Record::Metadata(MetadataChange::RuleGroupPut {
                    id: id.clone(),
                    group,
                }));
            }
            if old.rules != rules {
                self.commit(Record::Metadata(MetadataChange::RulesPut { id, rules }));
            }
        }
        Ok(self.metadata_response(()))
    }

    /// Validates a requested bundle and sorts its rules.
    fn prepare_bundle(&self, group: &str, bundle: &mut RuleBundle) -> Result<()> {
        let is_valid_id = |id: &str| (1..=ID_BYTES_MAX).contains(&id.len());
        if !is_valid_id(group) || !bundle.rules.iter().all(|rule| is_valid_id(&rule.id)) {
            return Err(Error::invalid(format!(
                "invalid rule or rule group id: must be 1 to {ID_BYTES_MAX} bytes long"
            )));
        }

        let mut ids = BTreeSet::new();
        for PlacementRule { id, range, count, .. } in bundle.rules.iter() {
            let bounds = [&range.start, &range.end].into_iter().filter(|key| !key.is_empty());
            let reason = if group == DEFAULT_RULE_GROUP {
                "that group is reserved; set replication.max-replicas or use another group".into()
            } else if !ids.insert(id) {
                "the group has two rules with that id".into()
            } else if !(1..=REPLICAS_MAX).contains(&(*count as usize)) {
                format!("the count must be between 1 and {REPLICAS_MAX}")
            } else if let Err(error) = self.check_split_keys(bounds) {
                error.to_string()
            } else if range.is_empty() {
                let start = key::display(&range.start);
                let end = key::display(&range.end);
                format!("the end key {end} is not above the start key {start}")
            } else {
                continue;
            };
            return Err(Error::invalid(format!("invalid placement rule {group}/{id}: {reason}")));
        }

        let rules = Arc::make_mut(&mut bundle.rules);
        rules.sort_by(|left, right| (left.index, &left.id).cmp(&(right.index, &right.id)));
        Ok(())
    }
}

impl PlacementRules {
    /// Changes one bundle, and removes it if that leaves the default.
    pub(crate) fn update(&mut self, id: &str, change: impl FnOnce(&mut RuleBundle)) {
        let mut bundle = self.bundles.remove(id).unwrap_or_default();
        change(&mut bundle);
        if bundle != RuleBundle::default() {
            self.bundles.insert(id.to_owned(), bundle);
        }
        self.overrides.take();
    }

    /// Returns the changes that reproduce this state.
    pub(crate) fn snapshot(&self) -> impl Iterator<Item = MetadataChange> + use<> {
        self.bundles.clone().into_iter().flat_map(|(id, RuleBundle { group, rules })| {
            let settings = (group != RuleGroup::default())
                .then(|| MetadataChange::RuleGroupPut { id: id.clone(), group });
            let rules = (!rules.is_empty()).then(|| MetadataChange::RulesPut { id, rules });
            settings.into_iter().chain(rules)
        })
    }
}

fn check_limits<'a>(bundles: impl Iterator<Item = (&'a String, &'a RuleBundle)>) -> Result<()> {
    let mut items = 0;
    let mut bytes = 0;
    for (id, RuleBundle { rules, .. }) in bundles {
        items += rules.len().max(1);
        bytes += id.len() + rules.iter().map(PlacementRule::encoded_len).sum::<usize>();
    }
    if items > ITEMS_MAX || bytes > BYTES_MAX {
        return Err(Error::invalid(format!(
            "cannot change placement rules: there would be {items} rules and empty groups with \
             {bytes} bytes, but the limits are {ITEMS_MAX} and {BYTES_MAX}; delete some rules"
        )));
    }
    Ok(())
}

/// A rule's place in the order of all rules.
struct Ranked<'a> {
    /// The rule, or `None` for the cluster's `max-replicas`.
    rule: Option<&'a PlacementRule>,
    /// The rank of the first rule of its group.
    group_start: usize,
    group_overrides: bool,
}

/// Computes the number of replicas of every key, in one sweep over the bounds of all rules.
fn flatten(bundles: &BTreeMap<String, RuleBundle>) -> ReplicaOverrides {
    let default = RuleBundle::default();
    let mut groups: BTreeMap<&str, &RuleBundle> = [(DEFAULT_RULE_GROUP, &default)].into();
    groups.extend(bundles.iter().map(|(id, bundle)| (id.as_str(), bundle)));
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_unstable_by_key(|(id, bundle)| (bundle.group.index, *id));

    // Rank the rules in the order in which they apply, and collect their bounds.
    let mut ranked = Vec::new();
    let mut active = BTreeSet::new();
    let mut edges: Vec<(&Bytes, usize)> = Vec::new();
    for (id, bundle) in groups {
        let group_start = ranked.len();
        let group_overrides = bundle.group.overrides;
        if id == DEFAULT_RULE_GROUP {
            active.insert(ranked.len());
            ranked.push(Ranked { rule: None, group_start, group_overrides });
        }
        for rule in bundle.rules.iter() {
            let KeyRange { start, end } = &rule.range;
            edges.push((start, ranked.len()));
            edges.extend((!end.is_empty()).then_some((end, ranked.len())));
            ranked.push(Ranked { rule: Some(rule), group_start, group_overrides });
        }
    }
    edges.sort_unstable();

    // A rule becomes active at its start key, and inactive at its end key.
    let mut segments = Vec::new();
    let mut current = (0, true);
    for same_key in edges.chunk_by(|left, right| left.0 == right.0) {
        for (_, rank) in same_key {
            if !active.remove(rank) {
                active.insert(*rank);
            }
        }
        let (ruled, adds_default) = evaluate(&ranked, &active);
        if (ruled, adds_default) != current {
            current = (ruled, adds_default);
            segments.push(ReplicaSegment { start: same_key[0].0.clone(), ruled, adds_default });
        }
    }
    ReplicaOverrides(segments.into())
}

/// Adds up the `active` rules that no other rule disables, from the last to the first. Returns
/// their count, and whether `max-replicas` is among them.
fn evaluate(ranked: &[Ranked<'_>], active: &BTreeSet<usize>) -> (usize, bool) {
    let mut ruled = 0;
    let mut adds_default = false;
    let mut first = 0;
    let mut end = ranked.len();
    while let Some(&rank) = active.range(first..end).next_back() {
        let Ranked { rule, group_start, group_overrides } = ranked[rank];
        ruled += rule.map_or(0, |rule| rule.count as usize);
        adds_default |= rule.is_none();
        if ruled >= REPLICAS_MAX {
            return (REPLICAS_MAX, false);
        }
        end = if rule.is_some_and(|rule| rule.overrides) { group_start } else { rank };
        if group_overrides {
            first = group_start;
        }
    }
    (ruled, adds_default)
}

impl PlacementRule {
    fn encoded_len(&self) -> usize {
        25 + self.id.len() + self.range.start.len() + self.range.end.len()
    }

    pub(crate) fn encode_into(&self, out: &mut Writer) {
        out.bytes(self.id.as_bytes()).u64(self.index.cast_unsigned()).u8(u8::from(self.overrides));
        out.bytes(&self.range.start).bytes(&self.range.end).u32(self.count);
    }

    pub(crate) fn decode(bytes: &mut Reader<'_>) -> Result<PlacementRule, DecodeError> {
        let id = bytes.text()?;
        let index = bytes.u64()?.cast_signed();
        let overrides = decode_override(bytes)?;
        let range = KeyRange::new(bytes.owned()?, bytes.owned()?);
        Ok(PlacementRule { id, index, overrides, range, count: bytes.u32()? })
    }
}

pub(crate) fn decode_override(bytes: &mut Reader<'_>) -> Result<bool, DecodeError> {
    match bytes.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(DecodeError::Invalid("override flag")),
    }
}

#[cfg(test)]
mod tests {
    use runtime::Rng;

    use super::*;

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

            let overrides = flatten(&bundles);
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
