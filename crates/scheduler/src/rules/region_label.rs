//! Region label rules, which attach labels to key ranges.
//!
//! Two labels affect scheduling. `merge_option=deny` keeps the merge checker away from a range.
//! `schedule=deny` also keeps the balancers away. Neither label stops repairs or the operators that
//! a client requests. All other labels are only stored, for example TiDB's table attributes.
//!
//! A label with a TTL is removed by a log record, so a clock jump or a new leader cannot revive it.

mod denied;
mod rule;

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use types::KeyRange;

use crate::{Error, Record, Result};
use denied::DeniedRanges;
pub use rule::{Label, LabelRule, LabelTtl};

/// The limits of all rules together. A TiDB table rule takes about 150 bytes, plus 44 bytes for
/// each partition.
const RULES_MAX: usize = 32 * 1024;
const BYTES_MAX: usize = 8 << 20;

/// The label keys that affect scheduling, and their values.
const MERGE_OPTION: &str = "merge_option";
const SCHEDULE: &str = "schedule";
const ALLOW: &str = "allow";
const DENY: &str = "deny";

/// All label rules.
#[derive(Clone, Debug, Default)]
pub(crate) struct RegionLabels {
    rules: BTreeMap<String, Arc<LabelRule>>,
    /// Computed on first use after a change, so that replaying a log takes linear time.
    summary: OnceCell<Summary>,
}

#[derive(Clone, Debug)]
struct Summary {
    unmergeable: DeniedRanges,
    unschedulable: DeniedRanges,
    /// The earliest expiry time of any label, in Unix seconds.
    next_expiry: Option<u64>,
}

impl RegionLabels {
    /// Returns whether any key of `range` has the label `schedule=deny`.
    pub(crate) fn denies_scheduling(&self, range: &KeyRange) -> bool {
        self.summary().unschedulable.overlaps(range)
    }

    /// Returns whether a label keeps the merge checker away from any key of `range`.
    pub(crate) fn denies_merge(&self, range: &KeyRange) -> bool {
        self.summary().unmergeable.overlaps(range) || self.denies_scheduling(range)
    }

    pub(crate) fn rules(&self) -> impl Iterator<Item = &Arc<LabelRule>> + Clone {
        self.rules.values()
    }

    pub(crate) fn put(&mut self, rule: &LabelRule) {
        self.rules.insert(rule.id.clone(), Arc::new(rule.clone()));
        self.summary.take();
    }

    pub(crate) fn remove(&mut self, id: &str) {
        self.rules.remove(id);
        self.summary.take();
    }

    fn summary(&self) -> &Summary {
        self.summary.get_or_init(|| {
            let rules = self.rules().map(|rule| &**rule);
            let labels = rules.clone().flat_map(|rule| &rule.labels);
            Summary {
                unmergeable: DeniedRanges::new(rules.clone(), MERGE_OPTION),
                unschedulable: DeniedRanges::new(rules, SCHEDULE),
                next_expiry: labels.filter_map(Label::expires_at).min(),
            }
        })
    }

    /// Returns the rules with the given IDs, ordered by ID.
    pub(crate) fn by_id(&self, ids: &BTreeSet<String>) -> Vec<Arc<LabelRule>> {
        let found = ids.iter().filter_map(|id| self.rules.get(id));
        found.cloned().collect()
    }

    /// Returns the records that delete `deletes`, and then store the prepared rules `added`.
    pub(crate) fn patch(
        &self,
        added: BTreeMap<String, LabelRule>,
        deletes: BTreeSet<String>,
    ) -> Result<Vec<Record>> {
        if !added.is_empty() {
            let is_kept = |id| !deletes.contains(id) && !added.contains_key(id);
            let kept = self.rules().filter(|rule| is_kept(&rule.id));
            check_limits(kept.map(|rule| &**rule).chain(added.values()))?;
        }

        let mut records = Vec::new();
        for id in deletes {
            if self.rules.contains_key(&id) && !added.contains_key(&id) {
                records.push(Record::LabelRuleRemoved { id });
            }
        }
        for (id, rule) in added {
            if self.rules.get(&id).is_none_or(|stored| **stored != rule) {
                records.push(Record::LabelRulePut(rule));
            }
        }
        Ok(records)
    }

    /// Returns the earliest expiry time of any label, in Unix seconds.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        self.summary().next_expiry
    }

    /// Removes expired labels, and the rules that have no labels left.
    pub(crate) fn expire(&self, now_seconds: u64) -> Vec<Record> {
        let is_expired = |label: &Label| label.is_expired(now_seconds);
        let rules = self.rules().filter(|rule| rule.labels.iter().any(is_expired));
        let changed: Vec<LabelRule> = rules.map(|rule| LabelRule::clone(rule)).collect();
        let mut records = Vec::new();
        for mut rule in changed {
            rule.labels.retain(|label| !is_expired(label));
            records.push(if rule.labels.is_empty() {
                Record::LabelRuleRemoved { id: rule.id }
            } else {
                Record::LabelRulePut(rule)
            });
        }
        records
    }
}

fn check_limits<'a>(rules: impl Iterator<Item = &'a LabelRule>) -> Result<()> {
    let mut count = 0;
    let mut bytes = 0;
    for rule in rules {
        count += 1;
        bytes += rule.encoded_len();
    }

    if count > RULES_MAX || bytes > BYTES_MAX {
        return Err(Error::invalid(format!(
            "cannot set a region label rule: there would be {count} rules with {bytes} bytes, but \
             the limits are {RULES_MAX} and {BYTES_MAX}; delete some rules"
        )));
    }
    Ok(())
}
