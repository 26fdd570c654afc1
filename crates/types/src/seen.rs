//! High-water marks of the ids and timestamps that a store has seen. The scheduler must never
//! allocate at or below them, even after it loses data.

use crate::{FeatureLevel, KeyMode, TimeStamp};

/// The highest ids and timestamps that a store has seen, and the cluster-wide decisions that it
/// knows of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// The highest store, region or peer id. This includes destroyed peers and commands that are
    /// not applied yet.
    pub id: u64,
    /// The highest timestamp that the store is known to have seen, or zero if there is none.
    pub timestamp: TimeStamp,
    /// An upper bound on all timestamps that the store has seen. It exceeds `timestamp` after a
    /// crash, which loses track of the last few seconds.
    pub timestamp_bound: TimeStamp,
    /// The store's GC safe point, or zero if GC has not run. Versions that no read at or above it
    /// needs may have been deleted.
    pub safe_point: TimeStamp,
    /// Whether the store holds raw or transactional data, if the cluster has pinned a key mode.
    pub key_mode: Option<KeyMode>,
}

impl Seen {
    /// The feature level from which stores persist the timestamps that they have seen.
    pub const RECORDED_SINCE: FeatureLevel = FeatureLevel(2);

    /// Combines the high-water marks of two stores.
    #[must_use]
    pub fn and(self, other: Seen) -> Seen {
        Seen {
            id: self.id.max(other.id),
            timestamp: self.timestamp.max(other.timestamp),
            timestamp_bound: self.timestamp_bound.max(other.timestamp_bound),
            safe_point: self.safe_point.max(other.safe_point),
            key_mode: self.key_mode.or(other.key_mode),
        }
    }
}
