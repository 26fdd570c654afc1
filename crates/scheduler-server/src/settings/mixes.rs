//! Finds the settings that differ between nodes although they should not.
//!
//! Every rolling change passes through a mix, so no mix may be unsafe. In a mix that lasts, the
//! cluster behaves differently whenever a leader moves. Settings that describe a machine, such as
//! addresses, memory and rates, may differ for good.

use std::collections::BTreeMap;

use config::Config;
use health::Finding;

/// The values of one node's settings, by name.
pub(crate) type Values = BTreeMap<String, String>;

/// The prefixes of the settings that all stores should share.
const OF_STORES: &[&str] = &[
    "compat.",
    "coprocessor.",
    "raftstore.raft-base-tick-interval",
    "raftstore.raft-election-timeout-ticks",
    "raftstore.raft-heartbeat-ticks",
    "raftstore.split-region-check-tick-interval",
    "resolved-ts.",
    "pessimistic-txn.",
    "server.end-point-request-max-handle-duration",
    "split.",
    "storage.engine",
    "storage.sync",
];

/// The prefixes of the settings that all scheduler members should share.
const OF_SCHEDULERS: &[&str] =
    &["gc.life-time", "replication.isolation-level", "replication.location-labels", "schedule."];

/// The maximum number of values per note, and of nodes per value.
const LISTED_MAX: usize = 5;

/// Returns the settings that a scheduler member compares with the other members.
pub(crate) fn member_values(config: &Config) -> Values {
    let shared = config.describe().into_iter().filter(|it| has_prefix(OF_SCHEDULERS, &it.name));
    shared.map(|setting| (setting.name, setting.value)).collect()
}

/// Returns a note for each setting that differs between stores.
pub(super) fn of_stores<'a>(stores: impl Iterator<Item = (u64, &'a Values)>) -> Vec<Finding> {
    find("store", stores, |name| has_prefix(OF_STORES, name))
}

/// Returns a note for each of the [`member_values`] that differs, unless it is overridden.
pub(super) fn of_members<'a>(
    members: impl Iterator<Item = (u64, &'a Values)>,
    overrides: &Values,
) -> Vec<Finding> {
    find("scheduler", members, |name| !overrides.contains_key(name))
}

fn find<'a>(
    role: &str,
    nodes: impl Iterator<Item = (u64, &'a Values)>,
    is_compared: impl Fn(&str) -> bool,
) -> Vec<Finding> {
    let mut settings = BTreeMap::<&str, BTreeMap<&str, Vec<u64>>>::new();
    for (id, values) in nodes {
        for (name, value) in values.iter().filter(|(name, _)| is_compared(name)) {
            settings.entry(name).or_default().entry(value).or_default().push(id);
        }
    }

    let mut notes = Vec::new();
    for (name, values) in settings.into_iter().filter(|(_, values)| values.len() > 1) {
        let groups = values.iter().map(|(value, ids)| {
            let plural = if ids.len() > 1 { "s" } else { "" };
            format!("{value} on {role}{plural} {}", list(ids.iter().map(u64::to_string), ", "))
        });
        notes.push(Finding::new(
            format!("{name} differs between {role}s: {}", list(groups, "; ")),
            format!("finish the rolling change, or give every {role} the same value"),
        ));
    }
    notes
}

fn has_prefix(prefixes: &[&str], name: &str) -> bool {
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

fn list(items: impl ExactSizeIterator<Item = String>, separator: &str) -> String {
    let omitted = items.len().saturating_sub(LISTED_MAX);
    let listed = items.take(LISTED_MAX).collect::<Vec<_>>().join(separator);
    if omitted == 0 { listed } else { format!("{listed} and {omitted} more") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_prefix_matches_a_setting() {
        let settings = Config::default().describe();
        for prefix in OF_STORES.iter().chain(OF_SCHEDULERS) {
            assert!(settings.iter().any(|setting| setting.name.starts_with(prefix)), "{prefix}");
        }
    }

    #[test]
    fn notes_are_bounded_and_omit_settings_of_the_machine() {
        let values = |id: u64| {
            let sync = if id == 3 { "os" } else { "always" };
            Values::from([
                ("storage.sync".to_owned(), sync.to_owned()),
                ("memory.limit".to_owned(), format!("{id}GiB")),
            ])
        };
        let stores: Vec<Values> = (1..=9).map(values).collect();

        let notes: Vec<_> = of_stores((1..).zip(&stores)).into_iter().map(|it| it.line).collect();
        let expected = "storage.sync differs between stores: \
                        always on stores 1, 2, 4, 5, 6 and 3 more; os on store 3";
        assert_eq!(notes, [expected]);
    }
}
