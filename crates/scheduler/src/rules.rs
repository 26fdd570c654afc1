//! The rules component: PD's placement rules, which say where the replicas of a key range live, and
//! the region label rules.
//!
//! Rules belong to groups. The cluster's `max-replicas` is the count of the rule `pd/default`. That
//! rule is implied as long as its group has no stored rules, so that clusters without rules store
//! nothing. `order.rs` decides which rules apply to a key, and `rules/policy.rs` compiles them.

mod location;
mod order;
mod policy;
mod region_label;
mod review;
mod selector;

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use types::{
    KeyRange,
    codec::{DecodeError, Reader, Writer},
    key,
    limits::REPLICAS_MAX,
    replicas::upgrade_group_index,
};

use crate::{
    ClusterConfig, Error, MetadataChange, Record, Result,
    cluster::Cluster,
    extension::Settings,
    stores::{Health, labels::ExclusiveStores},
};
pub(crate) use location::{Domains, MACHINE, Overlap, host};
use order::Order;
pub(crate) use policy::{Policies, Policy, RULES_MAX, RuleSet, affects_policies};
pub(crate) use region_label::RegionLabels;
pub use region_label::{Label, LabelRule, LabelTtl};
pub use review::RuleWarning;
pub use selector::{LabelConstraint, LabelOp, RuleRole, Selector};

#[cfg(test)]
pub(crate) use policy::Rule;

/// The group of the rule that holds the cluster's `max-replicas`.
pub const DEFAULT_RULE_GROUP: &str = "pd";

/// The ID of that rule.
pub const DEFAULT_RULE: &str = "default";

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

/// A number of replicas for a key range.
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
    /// The number of replicas.
    pub count: u32,
    /// The role and the stores of the replicas.
    pub selector: Selector,
}

/// What new rules require of the cluster's current stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoreCheck {
    /// Nothing, because the stores may not have registered yet.
    Skip,
    /// Each rule matches at least one store, as PD requires.
    AnyMatch,
    /// There are enough stores and failure domains for all replicas.
    Satisfiable,
    /// Like `Satisfiable`, but replicas may be missing where the rules exclude no store. Elsewhere,
    /// a replica that cannot be replaced would stay on an excluded store.
    Contained,
}

pub(crate) type Bundles = BTreeMap<String, RuleBundle>;

/// A group with its rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleBundle {
    /// The group's settings.
    pub group: RuleGroup,
    /// The rules. Stored rules are ordered by index and ID.
    pub rules: Arc<[PlacementRule]>,
}

/// The stored rules.
#[derive(Debug, Default)]
pub(crate) struct Rules {
    /// All bundles that have rules or settings, by group ID.
    bundles: Bundles,
    labels: RegionLabels,
    /// Computed on first use after a change, so that replaying a log takes linear time.
    policies: OnceCell<Policies>,
}

/// The rules, with the stores and settings that give them their meaning.
#[derive(Clone, Copy)]
pub(crate) struct RuleView<'a> {
    pub(crate) rules: &'a Rules,
    pub(crate) cluster: &'a Cluster,
    pub(crate) health: Health<'a>,
    pub(crate) settings: &'a Settings,
}

impl RuleView<'_> {
    /// Returns a group's bundle, including the implied default rule.
    pub(crate) fn rule_bundle(&self, id: &str) -> RuleBundle {
        let bundles = &self.rules.bundles;
        if id == DEFAULT_RULE_GROUP {
            return default_bundle(bundles, self.cluster.config.max_peer_count);
        }
        bundles.get(id).cloned().unwrap_or_default()
    }

    /// Returns the rules that apply to `key`, with their groups.
    pub(crate) fn rules_at(&self, key: &[u8]) -> Vec<(String, PlacementRule)> {
        Order::new(&self.rules.bundles, &self.rule_bundle(DEFAULT_RULE_GROUP)).rules_at(key)
    }

    /// Evaluates a call of [`crate::Scheduler::put_checked_rule_bundles`].
    pub(crate) fn put_bundles(&self, bundles: Bundles, check: StoreCheck) -> Result<Vec<Record>> {
        let (changed, max_peer_count) = self.prepare_bundles(bundles, check)?;
        let mut records = Vec::new();
        if max_peer_count != self.cluster.config.max_peer_count {
            records.push(Record::ConfigPut(ClusterConfig { max_peer_count }));
        }

        for (id, mut bundle) in changed {
            if id == DEFAULT_RULE_GROUP && is_implied(&bundle.rules) {
                bundle.rules = Arc::default();
            }

            let RuleBundle { group, rules } = bundle;
            let old = self.rules.bundles.get(&id).cloned().unwrap_or_default();
            if old.group != group {
                records
                    .push(Record::Metadata(MetadataChange::RuleGroupPut { id: id.clone(), group }));
            }
            if old.rules != rules {
                records.push(Record::Metadata(MetadataChange::RulesPut { id, rules }));
            }
        }

        Ok(records)
    }

    /// Checks bundles without storing them.
    pub(crate) fn check_rule_bundles(&self, bundles: Bundles, check: StoreCheck) -> Result<()> {
        self.prepare_bundles(bundles, check).map(drop)
    }

    /// Checks that a rule takes its count from `max-replicas`, as PD does before it changes that.
    pub(crate) fn check_default_rule_exists(&self) -> Result<()> {
        if self.rule_bundle(DEFAULT_RULE_GROUP).rules.iter().any(|rule| rule.id == DEFAULT_RULE) {
            return Ok(());
        }
        Err(Error::invalid(
            "cannot change max-replicas: other placement rules have replaced pd/default; change \
             their counts instead",
        ))
    }

    /// Validates a request. Returns the bundles that it changes, and the new `max-replicas`.
    fn prepare_bundles(&self, requested: Bundles, check: StoreCheck) -> Result<(Bundles, u32)> {
        let mut max_replicas = self.cluster.config.max_peer_count;
        let mut changed = Bundles::new();
        for (id, mut bundle) in requested {
            self.prepare_bundle(&id, &mut bundle)?;
            if bundle == self.rule_bundle(&id) {
                continue;
            }

            self.cluster.check_bootstrapped()?;
            if id == DEFAULT_RULE_GROUP
                && let Some(rule) = bundle.rules.iter().find(|rule| rule.id == DEFAULT_RULE)
            {
                max_replicas = rule.count;
            }
            changed.insert(id, bundle);
        }
        if changed.is_empty() {
            return Ok((changed, max_replicas));
        }

        let mut all = self.rules.bundles.clone();
        all.extend(changed.clone());
        check_limits(all.iter().filter(|(_, bundle)| **bundle != RuleBundle::default()))?;
        for (start, demand) in Order::new(&all, &default_bundle(&all, max_replicas)).segments() {
            demand.check().map_err(|reason| {
                let start = if start.is_empty() {
                    "the first key".to_owned()
                } else {
                    key::display(&start).to_string()
                };
                Error::invalid(format!(
                    "cannot change placement rules: the range from {start} would have {reason}; \
                     change or override the other rules of that range"
                ))
            })?;
        }

        // The other checks serve restores, whose rules may name a zone that has been lost.
        if matches!(check, StoreCheck::AnyMatch | StoreCheck::Satisfiable) {
            self.check_values_given(&changed)?;
            self.check_stores_match(&changed)?;
        }
        if matches!(check, StoreCheck::Satisfiable | StoreCheck::Contained) {
            let ranges =
                changed.values().flat_map(|bundle| bundle.rules.iter()).map(|rule| &rule.range);
            self.compile(&all, max_replicas).check_satisfiable(ranges, check).map_err(|reason| {
                Error::invalid(format!("cannot change placement rules: {reason}; add or label stores, or relax the rules"))
            })?;
        }
        Ok((changed, max_replicas))
    }

    /// Rejects a new exclusion without values, which would match every store.
    fn check_values_given(&self, changed: &Bundles) -> Result<()> {
        for (group, bundle) in changed {
            let old = self.rule_bundle(group);
            for rule in bundle.rules.iter() {
                if let Some(empty) = rule.selector.constraints.iter().find(|it| it.lacks_values())
                    && !old.rules.iter().any(|old| old.selector == rule.selector)
                {
                    return Err(Error::invalid(format!(
                        "invalid placement rule {group}/{}: the test notIn of label {} has no \
                         values; list them, or use notExists",
                        rule.id, empty.key
                    )));
                }
            }
        }
        Ok(())
    }

    /// Checks that a store matches each new constraint. TiDB posts a table's old rules again with
    /// each change, and the loss of their stores must not block that.
    fn check_stores_match(&self, changed: &Bundles) -> Result<()> {
        let exclusive = ExclusiveStores::load(self.settings);
        for (group, bundle) in changed {
            let old = self.rule_bundle(group);
            let mut known: BTreeSet<&Selector> =
                old.rules.iter().map(|rule| &rule.selector).collect();

            for PlacementRule { id, selector, .. } in bundle.rules.iter() {
                let accepts = |id| exclusive.admits(selector, &self.health.stores[&id].store);
                if !selector.constraints.is_empty()
                    && known.insert(selector)
                    && !self.health.up_stores().any(accepts)
                {
                    // Users search for PD's wording of this error.
                    return Err(Error::invalid(format!(
                        "placement rule {group}/{id} can not match any store: it needs {selector}, \
                         and no exclusive label that it does not name; `tinykv stores` lists the labels"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Validates a requested bundle and sorts its rules.
    fn prepare_bundle(&self, group: &str, bundle: &mut RuleBundle) -> Result<()> {
        let is_valid_id = |id: &str| (1..=ID_BYTES_MAX).contains(&id.len());
        if !is_valid_id(group) || !bundle.rules.iter().all(|rule| is_valid_id(&rule.id)) {
            return Err(Error::invalid(format!(
                "invalid rule or rule group id: must be 1 to {ID_BYTES_MAX} bytes long"
            )));
        }

        if group == DEFAULT_RULE_GROUP && bundle.rules.is_empty() {
            return Err(Error::invalid(format!(
                "cannot remove the last placement rule of group {group}; replace it, or override it from another group"
            )));
        }

        let mut ids = BTreeSet::new();
        for PlacementRule { id, range, count, selector, .. } in bundle.rules.iter() {
            let bounds = [&range.start, &range.end].into_iter().filter(|key| !key.is_empty());
            let is_default = group == DEFAULT_RULE_GROUP && id == DEFAULT_RULE;
            let reason = if is_default && selector.role != RuleRole::Voter {
                "its count is max-replicas, so its role must be voter".into()
            } else if selector.role == RuleRole::Leader && *count != 1 {
                "the count of a leader rule must be 1".into()
            } else if let Err(reason) = selector.check() {
                reason
            } else if !ids.insert(id) {
                "the group has two rules with that id".into()
            } else if !(1..=REPLICAS_MAX).contains(&(*count as usize)) {
                format!("the count must be between 1 and {REPLICAS_MAX}")
            } else if let Err(error) = self.cluster.check_split_keys(bounds) {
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

        bundle.upgrade_index(group);
        let rules = Arc::make_mut(&mut bundle.rules);
        rules.sort_by(|left, right| (left.index, &left.id).cmp(&(right.index, &right.id)));
        Ok(())
    }
}

impl RuleBundle {
    /// Corrects an index from an older log, backup or command. This needs no record of its own,
    /// because every member corrects the index when it loads the group.
    fn upgrade_index(&mut self, id: &str) {
        if let Some(rule) = self.rules.first() {
            self.group.index = upgrade_group_index(id, self.group.index, &rule.range);
        }
    }
}

impl Rules {
    /// Applies a record about placement rules or label rules.
    pub(crate) fn apply(&mut self, record: &Record) {
        match record {
            Record::Metadata(MetadataChange::RuleGroupPut { id, group }) => {
                self.update(id, |bundle| bundle.group = *group);
            }
            Record::Metadata(MetadataChange::RulesPut { id, rules }) => {
                self.update(id, |bundle| bundle.rules = Arc::clone(rules));
            }
            Record::LabelRulePut(rule) => self.labels.put(rule),
            Record::LabelRuleRemoved { id } => self.labels.remove(id),
            _ => unreachable!("the record belongs to another component"),
        }
    }

    pub(crate) fn bundles(&self) -> &Bundles {
        &self.bundles
    }

    pub(crate) fn labels(&self) -> &RegionLabels {
        &self.labels
    }

    /// Drops the compiled policies, because one of their inputs has changed.
    pub(crate) fn invalidate(&mut self) {
        self.policies.take();
    }

    /// Returns the compiled policies. The result borrows only the rules, so that the scheduling
    /// loop can hold it while it updates the other components.
    pub(crate) fn policies(&self, view: RuleView<'_>) -> &Policies {
        self.policies
            .get_or_init(|| view.compile(&self.bundles, view.cluster.config.max_peer_count))
    }

    /// Changes one bundle, and removes it if that leaves the default.
    fn update(&mut self, id: &str, change: impl FnOnce(&mut RuleBundle)) {
        let mut bundle = self.bundles.remove(id).unwrap_or_default();
        change(&mut bundle);
        bundle.upgrade_index(id);
        if bundle != RuleBundle::default() {
            self.bundles.insert(id.to_owned(), bundle);
        }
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

/// Returns the bundle of the default group, in which the default rule has `max_replicas` voters.
pub(crate) fn default_bundle(bundles: &Bundles, max_replicas: u32) -> RuleBundle {
    let mut bundle = bundles.get(DEFAULT_RULE_GROUP).cloned().unwrap_or_default();
    if bundle.rules.is_empty() {
        bundle.rules = [implied_rule(max_replicas)].into();
    }
    if let Some(rule) =
        Arc::make_mut(&mut bundle.rules).iter_mut().find(|rule| rule.id == DEFAULT_RULE)
    {
        rule.count = max_replicas;
    }
    bundle
}

fn implied_rule(count: u32) -> PlacementRule {
    PlacementRule { id: DEFAULT_RULE.to_owned(), count, ..PlacementRule::default() }
}

/// Returns whether the default group has these rules even if they are not stored.
fn is_implied(rules: &[PlacementRule]) -> bool {
    rules.iter().all(|rule| *rule == implied_rule(rule.count))
}

impl PlacementRule {
    fn encoded_len(&self) -> usize {
        25 + self.id.len()
            + self.range.start.len()
            + self.range.end.len()
            + self.selector.encoded_len()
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
        Ok(PlacementRule {
            id,
            index,
            overrides,
            range,
            count: bytes.u32()?,
            selector: Selector::default(),
        })
    }
}

pub(crate) fn decode_override(bytes: &mut Reader<'_>) -> Result<bool, DecodeError> {
    match bytes.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(DecodeError::Invalid("override flag")),
    }
}
