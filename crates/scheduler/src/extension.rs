//! The names of the persisted settings.
//!
//! Most settings override the configuration, and the server interprets those. Evictions and
//! assigned store labels are stored as settings too, because older versions replicate and ignore a
//! setting that they do not know.
//!
//! Names are stored on disk, so they must not change. New state belongs in a log record of its own.

use std::fmt;

use types::StoreId;

const MANUAL_EVICTIONS: &str = "evict-leader-stores";
const AUTOMATIC_EVICTIONS: &str = "evict-slow-stores";
const EXCLUSIVE_STORES: &str = "exclusive-stores";
const TIME_STEPS: &str = "tso-steps";
const LEADER_PRIORITIES: &str = "leader-priorities";
const STORE_LABELS_PREFIX: &str = "store-labels-";

/// The parsed name of a persisted setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SettingKey<'a> {
    /// The manually evicted stores, as in `1,4`.
    ManualEvictions,
    /// The automatically evicted stores, each with its probation in seconds, as in `1:30,4:120`.
    AutomaticEvictions,
    /// The labels that were assigned to a store, as in `zone=a,rack=2`.
    StoreLabels(StoreId),
    /// The stores whose exclusive labels are enforced, as in `1,4`.
    ExclusiveStores,
    /// The forward steps of TSO time, each as its end and its size in milliseconds.
    TimeSteps,
    /// The scheduler members that have a leader priority, as in `1:5,4001:-1`.
    LeaderPriorities,
    /// A configuration setting that was changed at run time.
    Config(&'a str),
}

impl<'a> SettingKey<'a> {
    pub(crate) fn parse(name: &'a str) -> SettingKey<'a> {
        match name {
            MANUAL_EVICTIONS => SettingKey::ManualEvictions,
            AUTOMATIC_EVICTIONS => SettingKey::AutomaticEvictions,
            EXCLUSIVE_STORES => SettingKey::ExclusiveStores,
            LEADER_PRIORITIES => SettingKey::LeaderPriorities,
            TIME_STEPS => SettingKey::TimeSteps,
            _ => match name.strip_prefix(STORE_LABELS_PREFIX).map(str::parse) {
                Some(Ok(id)) => SettingKey::StoreLabels(StoreId(id)),
                _ => SettingKey::Config(name),
            },
        }
    }
}

/// Prints the name as it is stored.
impl fmt::Display for SettingKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SettingKey::ManualEvictions => f.write_str(MANUAL_EVICTIONS),
            SettingKey::AutomaticEvictions => f.write_str(AUTOMATIC_EVICTIONS),
            SettingKey::StoreLabels(id) => write!(f, "{STORE_LABELS_PREFIX}{id}"),
            SettingKey::ExclusiveStores => f.write_str(EXCLUSIVE_STORES),
            SettingKey::LeaderPriorities => f.write_str(LEADER_PRIORITIES),
            SettingKey::TimeSteps => f.write_str(TIME_STEPS),
            SettingKey::Config(name) => f.write_str(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_names_are_stable() {
        for (stored, key) in [
            ("evict-leader-stores", SettingKey::ManualEvictions),
            ("evict-slow-stores", SettingKey::AutomaticEvictions),
            ("exclusive-stores", SettingKey::ExclusiveStores),
            ("leader-priorities", SettingKey::LeaderPriorities),
            ("tso-steps", SettingKey::TimeSteps),
            ("store-labels-7", SettingKey::StoreLabels(StoreId(7))),
            ("store-labels-x", SettingKey::Config("store-labels-x")),
            ("location-labels", SettingKey::Config("location-labels")),
        ] {
            assert_eq!(SettingKey::parse(stored), key);
            assert_eq!(key.to_string(), stored);
        }
    }
}
