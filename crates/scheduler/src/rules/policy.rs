//! Compiles the placement rules and the store labels into *policies*.
//!
//! A policy is the list of rules that apply to a key, with the stores that each rule matches. Ranges
//! with equal rules share a policy. The policies are rebuilt after a change of rules or stores, so
//! that checking a region compares no strings.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use types::{KeyRange, ReplicaOverrides, ReplicaSegment, StoreId, marks::mutant};

use super::{
    RuleView, default_bundle,
    location::Domains,
    order::{Demand, Order},
};
use crate::{
    MetadataChange, Record, RuleBundle, RuleRole, RuleWarning, Selector, Store, StoreCheck,
    StoreState,
    extension::Extension,
    stores::{ExclusiveStores, labels::ExclusiveStoreIds},
};

/// A set of a policy's rules, with one bit per rule.
pub(crate) type RuleSet = u8;

/// The maximum number of rules in a policy.
pub(crate) const RULES_MAX: usize = RuleSet::BITS as usize;

/// The policies of all keys.
#[derive(Debug)]
pub(crate) struct Policies {
    /// The keys at which the policy changes.
    pub(crate) overrides: ReplicaOverrides,
    /// The policy before the first of those keys, and then the policy from each key.
    by_segment: Vec<usize>,
    /// The distinct policies. The first one has only `max-replicas`.
    pub(crate) all: Vec<Policy>,
    /// The location labels of the cluster and of all rules.
    pub(crate) labels: BTreeSet<String>,
    /// The positions of the stores that are up.
    pub(crate) up: Vec<usize>,
    /// The result of [`crate::Scheduler::rule_warnings`].
    pub(crate) warnings: OnceCell<Vec<RuleWarning>>,
}

/// The rules that apply to a key.
#[derive(Debug)]
pub(crate) struct Policy {
    pub(crate) id: usize,
    /// The rules, ordered by role. The first rule has voters.
    pub(crate) rules: Vec<Rule>,
    /// The rules that the store at each position matches.
    pub(crate) matches: Vec<RuleSet>,
    pub(crate) voters: usize,
    pub(crate) learners: usize,
    /// Whether the policy only sets a number of voters, which all stores may hold.
    pub(crate) is_plain: bool,
    /// Whether the counts change with `max-replicas`.
    pub(crate) includes_default: bool,
    /// The rules that are exempt from the cluster's isolation level, because it would defeat them.
    pub(crate) exempt: RuleSet,
    /// The failure domains under the cluster's location labels.
    pub(crate) domains: Arc<Domains>,
    /// For each level with several domains, whether regions should survive the loss of one.
    pub(crate) survivable: OnceCell<BTreeMap<usize, bool>>,
}

/// A number of slots for replicas.
#[derive(Debug)]
pub(crate) struct Rule {
    pub(crate) selector: Selector,
    pub(crate) count: usize,
    pub(crate) domains: Arc<Domains>,
    /// The level of `domains` at which the replicas must be isolated.
    pub(crate) required: Option<usize>,
}

impl<'a> RuleView<'a> {
    /// Returns whether any label affects the placement.
    pub(crate) fn has_placement_constraints(&self) -> bool {
        let policies = self.policies();
        !policies.labels.is_empty() || policies.all.iter().any(|policy| !policy.is_plain)
    }

    pub(crate) fn policies(&self) -> &'a Policies {
        self.rules.policies(*self)
    }

    /// Compiles `bundles` for the current stores.
    pub(crate) fn compile(
        &self,
        bundles: &BTreeMap<String, RuleBundle>,
        max_replicas: u32,
    ) -> Policies {
        let config = self.health.config;
        let stores: Vec<_> = self.health.stores.values().map(|known| &known.store).collect();
        let mut compiler = Compiler {
            up: (0..stores.len()).filter(|&at| stores[at].state == StoreState::Up).collect(),
            stores,
            exclusive: ExclusiveStores::load(self.settings),
            max_replicas: max_replicas as usize,
            labels: &config.location_labels,
            level: config
                .isolation_level
                .as_ref()
                .filter(|level| config.location_labels.contains(level)),
            domains: BTreeMap::new(),
        };

        let default = default_bundle(bundles, max_replicas);
        let plain = Selector::default();
        let unruled =
            Demand { plain: max_replicas as usize, selected: Vec::new(), default: Some(&plain) };
        let mut all = vec![compiler.policy(0, &unruled)];
        let mut ids = BTreeMap::from([(unruled, 0)]);
        let mut by_segment = vec![0];
        let mut segments = Vec::new();

        for (start, demand) in Order::new(bundles, &default).segments() {
            let id = *ids.entry(demand).or_insert_with_key(|demand| {
                all.push(compiler.policy(all.len(), demand));
                all.len() - 1
            });
            if by_segment.last() != Some(&id) {
                by_segment.push(id);
                segments.push(ReplicaSegment { start, replicas: all[id].voters });
            }
        }

        let Compiler { up, domains, .. } = compiler;
        Policies {
            overrides: ReplicaOverrides(segments.into()),
            by_segment,
            all,
            labels: domains.into_keys().flatten().collect(),
            up,
            warnings: OnceCell::new(),
        }
    }
}

/// Returns whether the policies must be compiled again after `record`.
pub(crate) fn affects_policies(record: &Record) -> bool {
    match record {
        Record::StorePut(_) | Record::StorePurged { .. } | Record::ConfigPut(_) => true,
        Record::Metadata(MetadataChange::RulesPut { .. } | MetadataChange::RuleGroupPut { .. }) => {
            true
        }
        Record::SettingPut { name, .. } => name == ExclusiveStoreIds::NAME,
        _ => false,
    }
}

impl Policies {
    /// Returns the failure domains under the cluster's location labels.
    pub(crate) fn domains(&self) -> &Domains {
        &self.all[0].domains
    }

    /// Returns a region's policy. Until a region with several policies is split, the one with the
    /// most voters applies.
    pub(crate) fn of(&self, range: &KeyRange) -> &Policy {
        if mutant!("placement_rules_are_ignored") {
            return &self.all[0];
        }
        self.within(range).max_by_key(|policy| policy.voters).expect("every key has a policy")
    }

    /// Returns whether a range must be split before it moves, because its parts may belong on
    /// different stores.
    pub(crate) fn is_mixed(&self, range: &KeyRange) -> bool {
        let mut policies = self.within(range);
        policies.clone().nth(1).is_some() && policies.any(|policy| !policy.is_plain)
    }

    /// Checks that the stores can meet the policies of `ranges`.
    pub(crate) fn check_satisfiable<'r>(
        &self,
        ranges: impl Iterator<Item = &'r KeyRange>,
        check: StoreCheck,
    ) -> Result<(), String> {
        let ids: BTreeSet<usize> =
            ranges.flat_map(|range| self.within(range)).map(|policy| policy.id).collect();
        for policy in ids.into_iter().map(|id| &self.all[id]) {
            for Rule { domains, required, .. } in &policy.rules {
                if let Some(level) = *required
                    && self.up.iter().all(|&at| domains.domain(at, level).is_none())
                {
                    return Err(format!(
                        "no store has the label {}, which is the isolation level",
                        domains.labels[level]
                    ));
                }
            }
            if check != StoreCheck::Contained || self.up.iter().any(|&at| policy.matches[at] == 0) {
                policy.check_capacity(&self.up)?;
            }
        }
        Ok(())
    }

    /// Returns the policies of the keys in `range`.
    pub(crate) fn within(
        &self,
        range: &KeyRange,
    ) -> impl Iterator<Item = &Policy> + Clone + use<'_> {
        let segments = &self.overrides.0;
        let first = segments.partition_point(|segment| segment.start <= range.start);
        let inside = segments[first..].iter().take_while(|it| range.contains(&it.start)).count();
        self.by_segment[first..=first + inside].iter().map(|&id| &self.all[id])
    }
}

impl Policy {
    /// Returns the rules whose role passes `filter`.
    pub(crate) fn rules_with(&self, filter: impl Fn(RuleRole) -> bool) -> RuleSet {
        let rules = self.rules.iter().enumerate().filter(|(_, rule)| filter(rule.selector.role));
        rules.map(|(index, _)| 1 << index).sum()
    }

    /// Returns the rules that a store matches, or `None` if it is not registered.
    pub(crate) fn rules_of(&self, store: StoreId) -> Option<RuleSet> {
        self.domains.position(store).map(|position| self.matches[position])
    }

    /// Returns whether some voters should lead rather than others.
    pub(crate) fn prefers_leaders(&self) -> bool {
        self.rules_with(|role| role.votes() && role != self.rules[0].selector.role) != 0
    }

    /// Returns whether the rules differ in their location labels or isolation levels.
    pub(crate) fn has_mixed_isolation(&self) -> bool {
        let Rule { domains, required, .. } = &self.rules[0];
        self.rules.iter().any(|it| !Arc::ptr_eq(&it.domains, domains) || it.required != *required)
    }

    /// Returns the domains that keep the replicas of two rules apart, and the required level. Unlike
    /// in PD, voters of different rules are kept apart too, because they form one quorum.
    pub(crate) fn isolation(&self, one: usize, other: usize) -> Option<(&Domains, Option<usize>)> {
        let is_same_rule = one == other;
        let one = &self.rules[one];
        let other = &self.rules[other];

        if !(is_same_rule || (one.selector.role.votes() && other.selector.role.votes())) {
            None
        } else if Arc::ptr_eq(&one.domains, &other.domains) {
            Some((
                &one.domains,
                one.required.zip(other.required).map(|(one, other)| one.max(other)),
            ))
        } else {
            Some((&self.domains, None))
        }
    }

    /// Returns each non-empty subset of `rules`, with the stores among `positions` that match one of
    /// its rules. By Hall's theorem, all slots can be filled if every subset has enough stores.
    pub(crate) fn subsets(
        &self,
        rules: RuleSet,
        positions: &[usize],
    ) -> impl Iterator<Item = (Vec<usize>, Vec<usize>)> {
        (1..=rules).filter(move |subset| subset & !rules == 0).map(move |subset| {
            let members = (0..self.rules.len()).filter(|index| subset & (1 << index) != 0);
            let stores = positions.iter().copied().filter(|&at| self.matches[at] & subset != 0);
            (members.collect(), stores.collect())
        })
    }

    /// Checks that the stores at `positions` can fill all slots.
    pub(crate) fn check_capacity(&self, positions: &[usize]) -> Result<(), String> {
        self.check_capacity_of(self.rules_with(|_| true), positions)
    }

    fn check_capacity_of(&self, rules: RuleSet, positions: &[usize]) -> Result<(), String> {
        for (subset, stores) in self.subsets(rules, positions) {
            // The weakest isolation level among these rules applies to all their replicas.
            let mut levels = subset.iter().map(|&rule| self.isolation(subset[0], rule)?.1);
            let required = levels.try_fold(0, |weakest, level| Some(level?.max(weakest)));
            let domains = &self.rules[subset[0]].domains;
            let capacity = domains.capacity(stores.into_iter(), required);

            let rules = subset.iter().map(|&rule| &self.rules[rule]);
            if capacity < rules.clone().map(|rule| rule.count).sum() {
                let rules = rules.map(Rule::to_string).collect::<Vec<_>>().join(", and ");
                let unit = required.map_or("store", |level| &domains.labels[level]);
                return Err(format!(
                    "regions need {rules}, one per {unit}, but the matching stores can hold only {capacity}"
                ));
            }
        }
        Ok(())
    }
}

/// Prints the rule, as in `2 voters with zone=a`.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.count == 1 { "" } else { "s" };
        let with = if self.selector.constraints.is_empty() { "" } else { " with " };
        write!(f, "{} {}{plural}{with}{}", self.count, self.selector.role.name(), self.selector)
    }
}

struct Compiler<'a> {
    stores: Vec<&'a Store>,
    up: Vec<usize>,
    exclusive: ExclusiveStores,
    max_replicas: usize,
    /// The cluster's location labels and isolation level.
    labels: &'a [String],
    level: Option<&'a String>,
    domains: BTreeMap<Vec<String>, Arc<Domains>>,
}

impl Compiler<'_> {
    fn policy(&mut self, id: usize, demand: &Demand<'_>) -> Policy {
        let mut rules: Vec<Rule> =
            demand.selected.iter().map(|(selector, count)| self.rule(selector, *count)).collect();

        // A request that was cut off between two records can leave any demand behind.
        if demand.plain > 0 || !rules.iter().any(|rule| rule.selector.role.votes()) {
            let count = if demand.plain > 0 { demand.plain } else { self.max_replicas };
            rules.push(self.rule(&Selector::default(), count));
        }
        rules.sort_by_key(|rule| rule.selector.role);
        rules.truncate(RULES_MAX);

        let mut matches = vec![0; self.stores.len()];
        for (index, rule) in rules.iter().enumerate() {
            for (set, store) in matches.iter_mut().zip(&self.stores) {
                *set |= RuleSet::from(self.exclusive.admits(&rule.selector, store)) << index;
            }
        }

        let slots = |votes| {
            rules
                .iter()
                .filter(|rule| rule.selector.role.votes() == votes)
                .map(|rule| rule.count)
                .sum()
        };
        let mut policy = Policy {
            id,
            includes_default: demand.default.is_some(),
            exempt: 0,
            voters: slots(true),
            learners: slots(false),
            is_plain: demand.selected.is_empty() && !matches.contains(&0),
            rules,
            matches,
            domains: self.domains(self.labels.to_vec()),
            survivable: OnceCell::new(),
        };
        if self.level.is_some() {
            self.exempt_from_isolation(&mut policy, demand);
        }
        policy
    }

    /// Drops the inherited isolation level of the rules that the stores cannot meet under it.
    ///
    /// PD applies the level only to the default rule, so TiDB's policies do not expect it. We keep
    /// it wherever it can hold. Stores that are down still count, so an outage weakens no rule.
    fn exempt_from_isolation(&self, policy: &mut Policy, demand: &Demand<'_>) {
        let rules = &policy.rules;
        let is_default =
            |rule: &Rule| demand.default == Some(&rule.selector) && rule.count == self.max_replicas;
        let default: RuleSet = rules.iter().position(is_default).map_or(0, |index| 1 << index);
        let inheriting =
            (0..rules.len()).filter(|&index| rules[index].selector.inherits_isolation());
        let inheriting: RuleSet = inheriting.map(|index| 1 << index).sum();

        // All voters are isolated from each other, but learners only within their rule.
        let voters = policy.rules_with(RuleRole::votes);
        let learners = (0..rules.len()).map(|index| (1 << index) & !voters);
        for isolated in learners.chain([voters]).map(|set| set & inheriting) {
            if policy.check_capacity_of(isolated, &self.up).is_err() {
                policy.exempt |= isolated & !default;
            }
        }

        for (index, rule) in policy.rules.iter_mut().enumerate() {
            if policy.exempt & (1 << index) != 0 {
                rule.required = None;
            }
        }
    }

    fn rule(&mut self, selector: &Selector, count: usize) -> Rule {
        let mut labels = selector.location_labels.clone();
        let mut level = selector.isolation_level.as_ref();
        if labels.is_empty() {
            labels = self.labels.to_vec();
            level = level.or(self.level);
        }

        // The rule's level holds even if the cluster's labels lack it.
        if let Some(level) = level
            && !labels.iter().any(|label| label.eq_ignore_ascii_case(level))
        {
            labels.insert(0, level.clone());
        }

        let domains = self.domains(labels);
        let required = level.and_then(|level| domains.level(level));
        Rule { selector: selector.clone(), count, domains, required }
    }

    fn domains(&mut self, labels: Vec<String>) -> Arc<Domains> {
        let locate = |labels: &Vec<String>| Arc::new(Domains::new(labels, &self.stores));
        Arc::clone(self.domains.entry(labels).or_insert_with_key(locate))
    }
}
