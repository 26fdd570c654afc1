//! Live settings, which can change while the cluster runs.
//!
//! A changed value is an *override*. The scheduler persists the overrides, and every node lays them
//! over its own configuration. `change.rs` validates requested changes.
//!
//! The scheduler's record of a setting cannot be deleted, so an empty value marks a setting that was
//! reset. A node skips unknown names and invalid values, which makes a rollback safe.

mod change;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::{
    Config, Input, Origin, SETTINGS,
    load::{derive_region_limits, find},
    validate,
};
pub use change::{ChangeError, Changes, setting_name};

/// The live settings. An entry that ends with a dot stands for a whole section.
const LIVE: &[&str] = &[
    "coprocessor.",
    "gc.",
    "log.level",
    "log.slow-threshold",
    "raftstore.split-region-check-tick-interval",
    "replication.",
    "schedule.",
    "server.snap-io-max-bytes-per-sec",
    "split.",
    "storage.scrub-interval",
    "storage.scrub-max-bytes-per-sec",
    "storage.ttl-check-poll-interval",
];

/// The one live setting that the scheduler stores in the cluster's metadata.
pub const MAX_REPLICAS: &str = "replication.max-replicas";

/// The values that override the configuration of every node, by full setting name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overrides(pub BTreeMap<String, String>);

/// Returns whether a setting can change without a restart.
pub fn is_live(name: &str) -> bool {
    LIVE.iter().any(|entry| *entry == name || (entry.ends_with('.') && name.starts_with(entry)))
}

/// Returns whether existing data determines a setting, so that not even a restart can change it.
pub fn is_permanent(name: &str) -> bool {
    matches!(name, "storage.api" | "storage.engine" | "storage.key-mode")
}

impl Overrides {
    /// Extracts the overrides from the scheduler's persisted settings.
    pub fn from_persisted(persisted: &BTreeMap<String, String>) -> Overrides {
        let mut overrides = BTreeMap::new();
        for setting in SETTINGS {
            let name = setting.name;
            let Some(value) = persisted.get(persisted_name(name)) else { continue };
            let is_set = !value.is_empty() || is_replication(name);
            if is_set && is_live(name) {
                overrides.insert(name.to_owned(), value.clone());
            }
        }
        Overrides(overrides)
    }

    /// Returns the settings that the scheduler must persist to replace `previous` with these
    /// overrides. The result excludes [`MAX_REPLICAS`].
    pub fn to_persisted(&self, previous: &Overrides) -> BTreeMap<String, String> {
        let names = previous.0.keys().chain(self.0.keys()).filter(|name| *name != MAX_REPLICAS);
        let mut persisted = BTreeMap::new();
        for name in names {
            let value = self.0.get(name).cloned().unwrap_or_default();
            persisted.insert(persisted_name(name).to_owned(), value);
        }
        persisted
    }
}

impl Config {
    /// Returns this configuration with the cluster's overrides applied.
    ///
    /// The scheduler leader has validated the overrides only against its own configuration. A node
    /// must keep running if they conflict with that node's, so this method resolves the conflict.
    #[must_use]
    pub fn with_overrides(&self, overrides: &Overrides) -> Config {
        let mut config = self.overlay(overrides, self.explicit_origins());
        if !validate::region_limits(&config).is_empty() {
            // Derive the other region limits as if this node had not set them.
            config = self.overlay(overrides, BTreeMap::new());
        }

        if let Err((name, reason)) = config.replication.check() {
            tracing::warn!("ignoring the cluster's location settings: {name} {reason}");
            config.replication.location_labels.clone_from(&self.replication.location_labels);
            config.replication.isolation_level.clone_from(&self.replication.isolation_level);
        }
        config
    }

    /// Applies the overrides, and derives the region limits that are not listed in `explicit`.
    fn overlay(&self, overrides: &Overrides, explicit: BTreeMap<&'static str, Origin>) -> Config {
        let mut config = self.clone();
        let mut origins = explicit;
        for (name, value) in &overrides.0 {
            let Some(setting) = find(name).filter(|_| is_live(name)) else {
                tracing::warn!(name, value, "ignoring a live setting of a newer version");
                continue;
            };
            match (setting.set)(&mut config, &Input::Text(value.clone())) {
                Ok(()) => drop(origins.insert(setting.name, Origin::Cluster)),
                Err(reason) => tracing::warn!(name, reason, "ignoring an invalid live setting"),
            }
        }

        if overrides.0.keys().any(|name| name.starts_with("coprocessor.")) {
            derive_region_limits(&mut config.coprocessor, &mut origins);
        }
        for (name, origin) in origins {
            if matches!(origin, Origin::Cluster | Origin::Detected(_)) {
                config.record_origin(name, origin);
            }
        }
        config
    }
}

/// Returns the name under which the scheduler persists a setting.
fn persisted_name(name: &str) -> &str {
    name.strip_prefix("schedule.").or(name.strip_prefix("replication.")).unwrap_or(name)
}

/// Returns whether a setting is in the `replication` section. An empty value is valid there, so a
/// reset persists the configured value instead.
fn is_replication(name: &str) -> bool {
    name.starts_with("replication.")
}
