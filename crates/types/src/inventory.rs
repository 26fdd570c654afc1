//! A store's report of its replicas. Recovery uses these reports to rebuild a lost scheduler, or to
//! repair a region that has lost its quorum.

use crate::{ApiMode, ClusterId, FeatureLevel, KeyRange, PeerId, Region, Seen, StoreId};

/// A position in a region's Raft log, ordered by term and then by index. Raft elections use the
/// same order: of two logs, the log with the greater last position is more up to date. It contains
/// all committed entries if the other log does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPoint {
    /// The entry's term.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

/// How much of a region's data a replica contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplicaContents {
    /// The complete data, as of the applied index.
    #[default]
    Data,
    /// Partial data, because a snapshot is being applied.
    Part,
    /// No data, because the peer was destroyed. Only the last known region metadata remains.
    Nothing,
}

/// The persisted state of one peer on a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replica {
    /// The region metadata as of the applied index.
    pub region: Region,
    /// The peer's ID.
    pub peer: PeerId,
    /// How much of the region's data is present.
    pub holds: ReplicaContents,
    /// The last applied log entry.
    pub applied: LogPoint,
    /// The last entry in the peer's Raft log.
    pub last: LogPoint,
    /// The right neighbour that the region waits to absorb in a merge, if any.
    pub absorbing: Option<Region>,
    /// The range that spans all keys known to be unreadable, including those of `absorbing`.
    pub corrupt: Option<KeyRange>,
    /// Whether the peer has lost its Raft log, and cannot vote until it is repaired.
    pub is_reset: bool,
}

/// The information about the cluster that a store has persisted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inventory {
    /// The cluster that the store belongs to.
    pub cluster_id: ClusterId,
    /// The store's ID.
    pub store_id: StoreId,
    /// The cluster's API mode.
    pub api_mode: ApiMode,
    /// The cluster's feature level, or the default if the store has persisted none.
    pub level: FeatureLevel,
    /// The highest IDs and timestamps that the store has seen. The scheduler must not allocate them
    /// again.
    pub seen: Seen,
    /// The store's peers, one per region.
    pub replicas: Vec<Replica>,
    /// If the store has lost a Raft log, a bound on the IDs of the peers that it had then. Such a
    /// peer is reset even if it is missing from `replicas`.
    pub forgotten_id_max: PeerId,
}
