//! `node.zones`, which spreads the stores of one process over simulated zones.

use super::NodeSettings;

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
