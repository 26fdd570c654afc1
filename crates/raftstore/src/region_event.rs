//! The changes in a region's life that an operator wants to see in the log.
//!
//! Events are only informational. A store records them only if its driver has asked for them
//! ([`Store::record_region_events`](crate::Store::record_region_events)).

use types::{PeerId, Region, RegionId};

/// A change to one of a store's peers. Every replica reports its own events. A store that replays
/// its log after a crash reports the replayed changes again.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegionEvent {
    /// The region after the change, or the last state that a removed peer knew.
    pub region: Region,
    /// This store's peer of the region.
    pub peer_id: PeerId,
    /// What has happened.
    pub kind: RegionEventKind,
}

/// The kind of a [`RegionEvent`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RegionEventKind {
    /// The region has split.
    Split {
        /// The new regions, in key order.
        children: Vec<RegionId>,
    },
    /// The region has started to absorb its right neighbour.
    MergePrepared {
        /// The neighbour.
        source: RegionId,
    },
    /// The region has agreed to be absorbed, and no longer serves requests.
    MergeSealed {
        /// The left neighbour, which absorbs the region.
        target: RegionId,
    },
    /// The region has declined to be absorbed.
    MergeDeclined,
    /// The region has absorbed its right neighbour, by a log entry or by a snapshot.
    MergeCommitted {
        /// The neighbour, which no longer exists.
        source: RegionId,
    },
    /// The region has abandoned a merge.
    MergeCancelled {
        /// The neighbour that the region did not absorb.
        source: RegionId,
    },
    /// The region's members or their roles have changed.
    ConfChanged,
    /// A split has created the peer.
    CreatedBySplit {
        /// The region that has split.
        parent: RegionId,
    },
    /// The peer has installed its first snapshot, and now has the region's data.
    CreatedBySnapshot,
    /// A snapshot has replaced the peer's data.
    SnapshotInstalled {
        /// The snapshot's log index.
        index: u64,
    },
    /// The peer has left the region, or a merge has absorbed the region. An uninitialized peer
    /// disappears without an event.
    Removed,
    /// Unsafe recovery has made the peer the region's only member.
    Recovered,
    /// The engine cannot read some of the peer's data.
    Corrupt,
    /// A snapshot has replaced the peer's corrupt data.
    Rebuilt,
    /// The peer has dropped an invalid Raft message.
    MessageDropped {
        /// Why the message is invalid.
        reason: String,
    },
}
