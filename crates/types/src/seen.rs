//! High-water marks of the IDs and timestamps that a store has seen. The scheduler must never
//! allocate at or below these marks, even after the scheduler loses data.

use crate::{KeyMode, TimeStamp};

/// The highest IDs and timestamps that a store has seen, together with the store's GC safe point
/// and key mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// The highest store, region or peer ID. This includes the IDs of destroyed peers, and the IDs
    /// in commands that are not applied yet.
    pub id: u64,
    /// The highest timestamp that the store is known to have seen, or zero if there is none.
    pub timestamp: TimeStamp,
    /// An upper bound on all timestamps that the store has seen. The bound exceeds `timestamp`
    /// after a crash, because the store then does not know the exact timestamps of the last few
    /// seconds.
    pub timestamp_bound: TimeStamp,
    /// The store's GC safe point, or zero if GC has not run. GC may have deleted versions that are
    /// only visible to reads below the safe point.
    pub safe_point: TimeStamp,
    /// Whether the store holds raw or transactional data, if the cluster has pinned a key mode.
    pub key_mode: Option<KeyMode>,
}

impl Seen {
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
