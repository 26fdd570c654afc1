//! Feature levels, which keep data formats compatible during rolling upgrades.
//!
//! A binary supports all levels up to [`FeatureLevel::NEWEST`] and can read the formats of each
//! level. It never sends or persists a format above the cluster's current level. Nodes can
//! therefore be upgraded or downgraded one at a time until an operator raises the level. Raising
//! the level is irreversible, and the cluster rejects older binaries afterwards.
//!
//! | Level | Adds |
//! |---|---|
//! | 1 | all features of the first release |
//! | 2 | store incarnations ([`crate::RegistrationState`]), persisted timestamp high-water marks ([`crate::Seen`]), clock correction |
//! | 3 | multiple scheduler members, keyspaces |
//! | 4 | the default engine's own manifest (data directory format 3) |
//! | 5 | region merge, the etcd API, GC per keyspace, pipelined transactions, shared locks, ingest |
//! | 6 | compressed SSTs on both engines (data directory format 4), replica consistency checks, standby clusters |
//! | 7 | placement rules with label constraints, roles and their own isolation, cursor files of continuous backups |
//!
//! Add a format change to the newest level if that level has not been released yet. If it has been
//! released, create a new level.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

/// A feature level. A binary that supports a level also supports all lower levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The level of the first release. A node that does not report a level is assumed to have this
    /// level.
    pub const FIRST: FeatureLevel = FeatureLevel(1);

    /// The level from which stores persist their registration state.
    pub const INCARNATIONS: FeatureLevel = FeatureLevel(2);

    /// The level from which stores persist the timestamps that they have seen.
    pub const SEEN_TIMESTAMPS: FeatureLevel = FeatureLevel(2);

    /// The level from which the scheduler persists clock corrections.
    pub const CLOCK_CORRECTION: FeatureLevel = FeatureLevel(2);

    /// The level that allows more than one scheduler member.
    pub const SCHEDULER_MEMBERS: FeatureLevel = FeatureLevel(3);

    /// The level that allows keyspaces other than DEFAULT.
    pub const KEYSPACES: FeatureLevel = FeatureLevel(3);

    /// The level from which the default engine has its own manifest.
    pub const ENGINE_MANIFEST: FeatureLevel = FeatureLevel(4);

    /// The level that adds the log entries, messages and region states of a region merge.
    pub const REGION_MERGE: FeatureLevel = FeatureLevel(5);

    /// The level that adds the scheduler records for the etcd API, cluster metadata and GC per
    /// keyspace.
    pub const SCHEDULER_METADATA: FeatureLevel = FeatureLevel(5);

    /// The level that adds the lock formats of pipelined transactions and shared locks.
    pub const EXTENDED_LOCKS: FeatureLevel = FeatureLevel(5);

    /// The level that adds ingested MVCC versions.
    pub const INGEST: FeatureLevel = FeatureLevel(5);

    /// The level that adds compression, and the default engine's own SST format.
    pub const COMPRESSION: FeatureLevel = FeatureLevel(6);

    /// The level that adds the log entry of a replica consistency check.
    pub const CONSISTENCY_CHECK: FeatureLevel = FeatureLevel(6);

    /// The level at which a region snapshot may have an estimated size, and may be offered first.
    pub const STREAMED_SNAPSHOTS: FeatureLevel = FeatureLevel(6);

    /// The level that adds the state of a standby, and the write fence in stores.
    pub const STANDBY: FeatureLevel = FeatureLevel(6);

    /// The level of the first release with the change feed.
    pub const CHANGE_FEED: FeatureLevel = FeatureLevel(6);

    /// The level from which the scheduler records the level at which its cluster was created.
    pub const INITIAL_LEVEL: FeatureLevel = FeatureLevel(6);

    /// A cluster that is created at this level or above keeps pessimistic locks in memory by default.
    pub const IN_MEMORY_LOCKS: FeatureLevel = FeatureLevel(6);

    /// The level at which the key mode of an emptied cluster can be released.
    pub const KEY_MODE_RELEASE: FeatureLevel = FeatureLevel(6);

    /// The level that adds label constraints, roles and isolation to placement rules.
    pub const PLACEMENT_RULES: FeatureLevel = FeatureLevel(7);

    /// The level at which a continuous backup may keep its cursors outside the log's head.
    pub const CURSOR_FILES: FeatureLevel = FeatureLevel(7);

    /// The level that adds the log entry with the bounds of a destroyed range.
    pub const DESTROYED_RANGES: FeatureLevel = FeatureLevel(8);

    /// The lowest level at which this binary runs.
    pub const OLDEST: FeatureLevel = FeatureLevel(8);

    /// The highest level that this binary supports.
    pub const NEWEST: FeatureLevel = FeatureLevel(8);

    /// Converts a level from the wire, where 0 means that the sender did not report one.
    pub fn from_wire(number: u32) -> FeatureLevel {
        FeatureLevel(number).max(FeatureLevel::FIRST)
    }
}

impl Default for FeatureLevel {
    fn default() -> FeatureLevel {
        FeatureLevel::FIRST
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The cluster's feature level, as last reported to this store. It never decreases, and clones
/// share the same value.
#[derive(Clone, Debug)]
pub struct ClusterLevel(Arc<AtomicU32>);

impl ClusterLevel {
    /// Creates a shared level with the given initial value.
    pub fn new(level: FeatureLevel) -> ClusterLevel {
        ClusterLevel(Arc::new(AtomicU32::new(level.0)))
    }

    /// Returns the current level, i.e. the highest level whose formats may be written.
    pub fn get(&self) -> FeatureLevel {
        FeatureLevel(self.0.load(Ordering::Relaxed))
    }

    /// Raises the current level to at least `level`. Returns true if the current level increased.
    pub fn raise(&self, level: FeatureLevel) -> bool {
        self.0.fetch_max(level.0, Ordering::Relaxed) < level.0
    }
}

impl Default for ClusterLevel {
    fn default() -> ClusterLevel {
        ClusterLevel::new(FeatureLevel::FIRST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreported_level_defaults_to_first() {
        assert_eq!(FeatureLevel::from_wire(0), FeatureLevel::FIRST);
        assert_eq!(FeatureLevel::from_wire(7), FeatureLevel(7));
    }

    #[test]
    fn cluster_level_never_decreases() {
        let level = ClusterLevel::default();
        assert!(level.clone().raise(FeatureLevel(3)));
        assert!(!level.raise(FeatureLevel(3)) && !level.raise(FeatureLevel(2)));
        assert_eq!(level.get(), FeatureLevel(3));
    }
}
