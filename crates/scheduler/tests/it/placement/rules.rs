//! The script commands for placement rules, and the tests of rules that need no script.

use std::{fmt::Write as _, time::Duration};

use scheduler::{
    LabelConstraint, LabelOp, MetadataChange, PlacementRule, Record, RuleBundle, RuleGroup,
    RuleRole, Scheduler, Selector, StoreCheck,
};
use types::StoreId;

use super::{Fallible, Harness, parse_range};

impl Harness {
    pub(super) fn put_policy(
        &mut self,
        id: &str,
        texts: &[String],
        keys: &str,
        check: StoreCheck,
    ) -> Fallible<String> {
        let range = if keys.is_empty() { Default::default() } else { parse_range(keys) };
        let mut rules = Vec::new();
        for (number, text) in texts.iter().enumerate() {
            let id = if number == 0 { "default".into() } else { number.to_string() };
            rules.push(PlacementRule { id, range: range.clone(), ..parse_rule(text)? });
        }

        let group = RuleGroup { index: i64::from(id != "pd"), overrides: true };
        let bundles = [(id.to_owned(), RuleBundle { group, rules: rules.into() })];
        let result = self.scheduler.put_checked_rule_bundles(bundles.into(), check);
        Ok(result.map_or_else(|error| format!("rejected: {error}"), |_| String::new()))
    }

    pub(super) fn settle(&mut self) -> String {
        let mut out = String::new();
        for _ in 0..20 {
            self.run_for(Duration::from_millis(100));
            let Some(operator) = self.scheduler.operators().value.pop() else { return out };
            write!(out, "{}: {}", operator.desc, self.execute_all_steps()).unwrap();
        }
        panic!("the regions do not settle: {out}");
    }

    pub(super) fn explain(&self) -> String {
        let mut out = String::new();
        for (id, info) in &self.regions {
            if let Some(found) = self.scheduler.misplacement(info) {
                writeln!(out, "region {id}: {:?}: {}", found.state, found.reason).unwrap();
            }
        }

        let report = self.scheduler.placement_report().cloned().unwrap_or_default();
        for exposure in report.exposures {
            writeln!(out, "exposed to {}, avoidable: {}", exposure.domain, exposure.is_avoidable)
                .unwrap();
        }
        for warning in self.scheduler.rule_warnings() {
            let kind = if warning.is_breach { "breach" } else { "warning" };
            writeln!(out, "{kind}: {}", warning.message).unwrap();
        }
        out + &format!("unmet rules: {}", report.unmet.len())
    }
}

fn parse_rule(text: &str) -> Fallible<PlacementRule> {
    let mut words = text.split(' ');
    let name = words.next();
    let role = RuleRole::ALL.into_iter().find(|role| Some(role.name()) == name).ok_or("no role")?;
    let count = words.next().ok_or("no count")?.parse()?;

    let mut selector = Selector::new(role, Vec::new());
    for word in words {
        let Some((key, values)) = word.split_once('=') else {
            selector.isolation_level = word.strip_prefix('/').map(str::to_owned);
            continue;
        };
        let op = if key.ends_with('!') { LabelOp::NotIn } else { LabelOp::In };
        let values = values.split(',').map(str::to_owned).collect();
        selector.constraints.push(LabelConstraint::new(key.replace('!', ""), op, values));
    }
    Ok(PlacementRule { count, selector, ..PlacementRule::default() })
}

#[test]
fn exclusive_label_from_an_earlier_release_has_no_effect_until_it_is_assigned_again() {
    let mut harness = Harness::new();
    harness.put_store(1).unwrap();
    let label = ("exclusive".to_owned(), "yes".to_owned());
    let mut store = harness.store(1);
    store.labels.push(label.clone());

    let records = harness.scheduler.snapshot().into_iter().chain([Record::StorePut(store.clone())]);
    let mut scheduler = Scheduler::recover(records, harness.scheduler.position()).unwrap();
    store.version = "upgraded".into();
    let _ = scheduler.put_store(store).unwrap();
    assert_eq!(scheduler.unenforced_exclusive_stores(), [StoreId(1)]);
    assert!(!scheduler.has_placement_constraints());

    let _ = scheduler.label_store(StoreId(1), &[label].into()).unwrap();
    assert_eq!(scheduler.unenforced_exclusive_stores(), []);
    assert!(scheduler.has_placement_constraints());
}

#[test]
fn keyspace_from_an_earlier_release_ranks_between_the_ranges_and_tables_of_tidb() {
    let mut harness = Harness::new();
    harness.put_store(1).unwrap();
    let mut records = Vec::from_iter(harness.scheduler.snapshot());
    for (id, index, keys) in
        [("tinykv:1", 2, "n-q"), ("other", 2, "q-r"), ("meta", 21, "m-t"), ("table", 40, "o-p")]
    {
        let group = RuleGroup { index, overrides: true };
        let rule = PlacementRule { range: parse_range(keys), ..parse_rule("voter 1").unwrap() };
        let rules = [rule].into();
        records.push(Record::Metadata(MetadataChange::RuleGroupPut { id: id.into(), group }));
        records.push(Record::Metadata(MetadataChange::RulesPut { id: id.into(), rules }));
    }

    let scheduler = Scheduler::recover(records, harness.scheduler.position()).unwrap();
    let groups = [b"n", b"o", b"q"].map(|key| scheduler.rules_at(key).remove(0).0);
    assert_eq!(groups, ["tinykv:1", "table", "meta"]);
}

#[test]
fn busy_pool_does_not_keep_another_pool_from_balancing_its_hot_regions() {
    // The busy pool is either even, or has a cold store to which no region may move.
    for (traffic, busy_stores) in [("reads", 3), ("writes", 3), ("writes", 4)] {
        let mut script = "stores 1-8\nset region_limit=0 leader_limit=0\n".to_owned();
        for id in 1..=8 {
            let pool = if id <= busy_stores { "a" } else { "b" };
            writeln!(script, "store {id} labels=\"pool={pool}\"").unwrap();
        }
        script += "policy \"voter 3 pool=a\" group=a keys=k100-k400\n";
        script += "policy \"voter 3 pool=b\" group=b keys=k400-k412\n";
        script += "label pinned schedule deny keys=k100-k400\n";
        for id in 100..412 {
            let peers = if id < 400 { ["1* 2 3", "1 2* 3", "1 2 3*"][id % 3] } else { "5* 6 7" };
            writeln!(script, "region {id} \"{peers}\" keys=k{id}-k{}", id + 1).unwrap();
            writeln!(script, "traffic {id} {traffic}=1000").unwrap();
        }
        script += "run 1\nadvance 10\nrun 6\n---\n";

        let mut harness = Harness::new();
        goldenscript::generate(&mut harness, &script).unwrap();
        let operators = harness.scheduler.operators().value;
        let is_balancing = operators.iter().any(|it| it.region.0 >= 400 && it.desc.contains("hot"));
        assert!(is_balancing, "{traffic}, {busy_stores} stores: {operators:?}");
    }
}
