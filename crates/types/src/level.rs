//! Feature levels, which keep data formats compatible during rolling upgrades.
//!
//! A binary runs at the levels from [`FeatureLevel::OLDEST`] to [`FeatureLevel::NEWEST`]. It never
//! sends or persists a format above the cluster's current level. Nodes can therefore be upgraded or
//! rolled back one at a time until an operator raises the level. Raising the level is irreversible,
//! and the cluster rejects older binaries afterwards.
//!
//! A format that the previous release cannot read needs a new level, unless the newest level has not
//! been released yet. Lower levels appear only in the data of a stopped cluster, which is migrated at
//! its next start.

use std::fmt;

/// A feature level. Each level includes the formats of all lower levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The lowest level at which this binary runs.
    pub const OLDEST: FeatureLevel = FeatureLevel(8);

    /// Locks and write records can carry a [`Deadline`](crate::Deadline).
    pub const DEADLINES: FeatureLevel = FeatureLevel(9);

    /// A store compresses the large entries of its Raft log.
    pub const COMPRESSED_LOG: FeatureLevel = FeatureLevel(9);

    /// The highest level that this binary supports.
    pub const NEWEST: FeatureLevel = FeatureLevel::DEADLINES;

    /// Converts a level from the wire, where 0 means that the sender did not report one.
    pub fn from_wire(number: u32) -> FeatureLevel {
        FeatureLevel(number).max(FeatureLevel::default())
    }
}

const _: () = assert!(FeatureLevel::OLDEST.0 <= FeatureLevel::NEWEST.0);

/// Level 1 applies wherever no level was reported or persisted.
impl Default for FeatureLevel {
    fn default() -> FeatureLevel {
        FeatureLevel(1)
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreported_level_is_the_first() {
        assert_eq!(FeatureLevel::from_wire(0), FeatureLevel(1));
        assert_eq!(FeatureLevel::from_wire(7), FeatureLevel(7));
    }
}
