//! Finds valid rules and settings that probably do not do what their authors meant.
//!
//! These are warnings, not errors. A rule may exclude a zone before its first store joins, and PD's
//! clients may rank their groups as they like. No warning contains a key.

use std::collections::{BTreeMap, BTreeSet};

use types::{KeyRange, StoreId, replicas::GROUP_PREFIX};

use super::{
    DEFAULT_RULE_GROUP, RuleView,
    order::{Contest, Order, Ranked},
    policy::Policy,
    selector::Selector,
};
use crate::stores::labels::ExclusiveStores;

/// The number of labels or stores that a warning lists.
const LISTED_MAX: usize = 8;

/// A likely mistake in the placement rules.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct RuleWarning {
    /// The group whose rules do not work as written.
    pub group: String,
    /// The group that interferes with them, if any.
    pub rival: Option<String>,
    /// The mistake.
    pub message: String,
    /// The way to correct the mistake.
    pub remedy: &'static str,
    /// Whether replicas can go to stores that the group excludes.
    pub is_breach: bool,
}

/// The state of one pass over all rules.
struct Review<'a> {
    view: RuleView<'a>,
    labels: Labels<'a>,
    /// The stores of each selector. Thousands of TiDB's rules share a few selectors.
    matching: BTreeMap<&'a Selector, Vec<StoreId>>,
    warnings: BTreeSet<RuleWarning>,
}

/// The label values of the stores that are up, by lowercase key.
struct Labels<'a>(BTreeMap<String, BTreeSet<&'a str>>);

impl<'a> RuleView<'a> {
    /// Returns the warnings about the stored rules, with the breaches first.
    pub(crate) fn rule_warnings(&self) -> &'a [RuleWarning] {
        self.policies().warnings.get_or_init(|| {
            let default = self.rule_bundle(DEFAULT_RULE_GROUP);
            let order = Order::new(&self.rules.bundles, &default);
            let mut review = Review {
                view: *self,
                labels: Labels::of(self),
                matching: BTreeMap::new(),
                warnings: BTreeSet::new(),
            };
            order.visit_contests(|contest| {
                review.check_rivals(&contest);
                if !contest.is_disabled {
                    review.check_labels(contest.ranked);
                    review.check_isolation(contest.ranked);
                }
            });

            let mut warnings = Vec::from_iter(review.warnings);
            warnings.sort_by_key(|warning| !warning.is_breach);
            warnings
        })
    }

    /// Returns the full names of the replication settings that placement rules override, each with
    /// a warning.
    pub(crate) fn setting_warnings(&self) -> Vec<(&'static str, String)> {
        let policies = self.policies().within(&KeyRange::all());
        let mut warnings = Vec::new();
        let mut check = |name, applies: fn(&Policy) -> bool| {
            if !policies.clone().all(applies) {
                let keys = if policies.clone().any(applies) { " on some keys" } else { "" };
                warnings.push((name, format!(
                    "{name} has no effect{keys}, because placement rules override it; list them \
                     with `tinykv placement`, and set them again with the new value"
                )));
            }
        };
        check("replication.max-replicas", |policy| policy.includes_default);
        check("replication.location-labels", |policy| {
            policy.rules.iter().any(|rule| rule.selector.location_labels.is_empty())
        });
        check("replication.isolation-level", |policy| {
            let mut rules = policy.rules.iter().enumerate();
            rules.any(|(at, rule)| {
                rule.selector.inherits_isolation() && policy.exempt & (1 << at) == 0
            })
        });
        warnings
    }

    /// Returns a warning for each of the cluster's location labels that no store has.
    pub(crate) fn location_label_warnings(&self) -> Vec<String> {
        let labels = Labels::of(self);
        self.health.config.location_labels.iter().filter_map(|key| labels.check(key, &[])).collect()
    }

    /// Returns the stores that may hold the replicas of a rule, including those that are down.
    pub(crate) fn matching_stores(&self, selector: &Selector) -> Vec<StoreId> {
        let exclusive = ExclusiveStores::load(self.settings);
        let admits = |id: &StoreId| exclusive.admits(selector, &self.health.stores[id].store);
        self.health.up_stores().filter(admits).collect()
    }

    /// Returns the location labels that some stores lack, each with those stores.
    pub(crate) fn missing_labels(&self) -> Vec<(String, Vec<StoreId>)> {
        let health = self.health;
        let mut missing = Vec::new();
        for label in &self.policies().labels {
            let lacks = |id: &StoreId| self.health.stores[id].store.label(label).is_none();
            missing.push((label.clone(), health.up_stores().filter(lacks).collect::<Vec<_>>()));
        }
        missing.retain(|(_, stores)| !stores.is_empty());
        missing
    }
}

impl<'a> Review<'a> {
    /// Warns if a wider rule disables a rule, or adds replicas on the stores that its group excludes.
    fn check_rivals(&mut self, contest: &Contest<'a>) {
        let &Contest { ranked, is_disabled, .. } = contest;
        let &Ranked { group, rule, group_overrides, .. } = ranked;
        // The default rule is meant to be overridden, and a group without `override` to be added to.
        if (ranked.is_default() && rule.selector.is_plain()) || !(is_disabled || group_overrides) {
            return;
        }

        let mut breaches = BTreeMap::<&str, BTreeSet<StoreId>>::new();
        for rival in &contest.rivals {
            // PD's clients replace a rule by overriding the same range, as TiDB does for partitions.
            let is_replacement = rival.rule.range == rule.range
                && (rival.group == group
                    || !(group.starts_with(GROUP_PREFIX) || rule.range == KeyRange::all()));
            if is_replacement {
                continue;
            }

            let mut excluded = self.stores(&rival.rule.selector).to_vec();
            for ally in &contest.allies {
                let allowed = self.stores(ally);
                excluded.retain(|store| allowed.binary_search(store).is_err());
            }
            breaches.entry(rival.group).or_default().extend(excluded);
        }

        for (rival, excluded) in breaches {
            let is_breach = !excluded.is_empty();
            let verb = if is_disabled { "overrides" } else { "adds replicas to" };
            let mut message =
                format!("rule group {rival:?} {verb} the placement of group {group:?}");
            if is_breach {
                message += &format!(", and allows stores that it excludes ({})", list(&excluded));
            } else if !is_disabled {
                continue;
            }
            self.warnings.insert(RuleWarning {
                group: group.to_owned(),
                rival: Some(rival.to_owned()),
                message,
                remedy: "remove one of the placements, or give both the same constraints; `tinykv placement` lists them",
                is_breach,
            });
        }
    }

    /// Warns about each label name or value that no store has.
    fn check_labels(&mut self, &Ranked { group, rule, .. }: &Ranked<'_>) {
        const REMEDY: &str = "correct the rule, or label the stores with `tinykv stores label`";
        let Selector { constraints, location_labels, isolation_level, .. } = &rule.selector;

        let constraints = constraints.iter().filter(|it| !it.only_excludes_tiflash());
        for empty in constraints.clone().filter(|it| it.lacks_values()) {
            self.warn(
                group,
                &format!("the test notIn of label {} has no values", empty.key),
                "list the values to exclude",
            );
        }
        let levels = location_labels.iter().chain(isolation_level).map(|key| (key, &[][..]));
        for (key, values) in constraints.map(|it| (&it.key, &it.values[..])).chain(levels) {
            if let Some(text) = self.labels.check(key, values) {
                self.warn(group, &text, REMEDY);
            }
        }
    }

    /// Warns if the rule is exempt from the cluster's isolation level.
    fn check_isolation(&mut self, ranked: &Ranked<'_>) {
        let Some(level) = &self.view.health.config.isolation_level else { return };
        let policy = self.view.policies().of(&KeyRange::point(&ranked.rule.range.start));
        let mut rules = policy.rules.iter().enumerate();
        if !ranked.is_default()
            && rules.any(|(at, it)| {
                policy.exempt & (1 << at) != 0 && it.selector == ranked.rule.selector
            })
        {
            let text = format!("replicas may share a {level} despite replication.isolation-level");
            self.warn(
                ranked.group,
                &text,
                "to isolate them, add matching stores in other failure domains",
            );
        }
    }

    fn warn(&mut self, group: &str, text: &str, remedy: &'static str) {
        let message = format!("rule group {group:?}: {text}");
        let group = group.to_owned();
        self.warnings.insert(RuleWarning { group, rival: None, message, remedy, is_breach: false });
    }

    /// Returns the matching stores, ordered by ID.
    fn stores(&mut self, selector: &'a Selector) -> &[StoreId] {
        self.matching.entry(selector).or_insert_with(|| self.view.matching_stores(selector))
    }
}

impl<'a> Labels<'a> {
    fn of(view: &RuleView<'a>) -> Labels<'a> {
        let mut labels = BTreeMap::<_, BTreeSet<_>>::new();
        for id in view.health.up_stores() {
            let own = view.health.stores[&id].store.labels.iter();
            for (key, value) in own.filter(|(_, value)| !value.is_empty()) {
                labels.entry(key.to_ascii_lowercase()).or_default().insert(value.as_str());
            }
        }
        Labels(labels)
    }

    /// Returns a warning if no store has the label `key`, or no store has one of the `values`.
    fn check(&self, key: &str, values: &[String]) -> Option<String> {
        let Some(known) = self.0.get(&key.to_ascii_lowercase()) else {
            return Some(format!(
                "no store has the label {key} (known labels: {})",
                list(self.0.keys())
            ));
        };
        let unknown: Vec<_> =
            values.iter().map(String::as_str).filter(|value| !known.contains(value)).collect();
        (!unknown.is_empty()).then(|| {
            format!(
                "no store has the label {key}={} (known values: {})",
                unknown.join(","),
                list(known)
            )
        })
    }
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let mut items = items.into_iter().map(|item| item.to_string());
    let listed: Vec<_> = items.by_ref().take(LISTED_MAX).collect();
    if listed.is_empty() {
        return "none".to_owned();
    }
    listed.join(", ") + if items.next().is_some() { " and others" } else { "" }
}
