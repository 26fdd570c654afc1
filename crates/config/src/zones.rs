//! `node.zones`, which spreads the stores of one process over simulated zones.

use std::io;

use runtime::{Fs as _, real::RealFs};

use super::{Config, NodeSettings};

/// The file in the data directory that has one zone per line.
const ZONES_FILE: &str = "ZONES";

/// Saves `node.zones` for later starts that do not set it.
///
/// # Errors
/// Returns an error if the file cannot be written.
pub fn save_zones(config: &Config) -> io::Result<()> {
    let zones = &config.node.zones;
    if config.is_in_memory() || zones.is_empty() || saved_zones(config) == *zones {
        return Ok(());
    }
    RealFs.replace(&config.node.data_dir.join(ZONES_FILE), zones.join("\n").as_bytes())
}

/// Returns the zones of an earlier start, unless `node.labels` now names the zone.
pub fn saved_zones(config: &Config) -> Vec<String> {
    if config.is_in_memory() || config.node.labels.contains_key(NodeSettings::ZONE_LABEL) {
        return Vec::new();
    }

    // Most directories have no such file. The start reports a directory that cannot be read.
    let text = std::fs::read_to_string(config.node.data_dir.join(ZONES_FILE)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

impl NodeSettings {
    /// The store label that `node.zones` sets.
    pub const ZONE_LABEL: &str = "zone";

    /// Returns the zone that `node.zones` gives the `nth` (0-based) store in this process.
    pub fn zone_of(&self, nth: usize) -> Option<&String> {
        self.zones.iter().cycle().nth(nth)
    }

    /// Validates `node.zones`.
    ///
    /// # Errors
    /// Returns the reason if a name is invalid or a zone would have no store.
    pub fn check_zones(&self) -> Result<(), String> {
        // `--zones 3` would otherwise start a single zone named "3".
        if let Some(name) = self.zones.iter().find(|name| !name.starts_with(char::is_alphabetic)) {
            return Err(format!("has the entry {name:?}, but expects names such as a,b,c"));
        }
        if self.zones.len() > self.stores {
            return Err(format!("needs {} stores, got {}", self.zones.len(), self.stores));
        }
        Ok(())
    }
}
