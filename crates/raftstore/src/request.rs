//! Requests that clients and the scheduler address to a region, and their results.

use types::{
    Bytes, Peer as Member, PeerId, PeerRole, Region, RegionEpoch, RegionError, RegionId, StoreId,
    TimeStamp,
};

use crate::command::{SplitChild, WRITE_HEADER_BYTES};

/// Identifies a pending request, so that the driver can match the response to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// A request to a region, with the sender's routing information.
#[derive(Clone, Debug)]
pub struct Request {
    /// Identifies the request in the resulting [`Output::Reply`](crate::store::Output::Reply) or
    /// [`Output::Read`](crate::store::Output::Read).
    pub token: Token,
    /// The target region.
    pub region_id: RegionId,
    /// The region epoch known to the sender.
    pub epoch: RegionEpoch,
    /// The target store, or 0 to skip the store ID check.
    pub store_id: StoreId,
    /// The requested operation.
    pub kind: RequestKind,
}

/// The operation that a request performs.
#[derive(Clone, Debug)]
pub enum RequestKind {
    /// Replicates a command and applies it.
    Write {
        /// The smallest key that the command touches, encoded as in the engine.
        first: Bytes,
        /// The largest key that the command touches.
        last: Bytes,
        /// The encoded command.
        command: Bytes,
        /// The term in which this peer was the leader
        /// ([`PeerView::leader_term`](crate::PeerView::leader_term)) when the caller read the data
        /// that the command depends on, if any. In any other term the peer returns `NotLeader`,
        /// because another leader may have changed that data.
        term: Option<u64>,
        /// The keys of the [unlogged locks](crate::lock_table) that the command replaces. If the peer
        /// has flushed one of these locks in the meantime, it returns `NotLeader`.
        unlogged_locks: Vec<Bytes>,
        /// Whether the leader accepts the command at [`DiskSpace::Low`]. Deletions and commands
        /// that finish a transaction are urgent.
        is_urgent: bool,
    },
    /// Applies commands to several regions, so that a crash keeps all or none of them
    /// (`store/write/atomic_writes.rs`). This store must be the only voter of each region. The
    /// request's own region and epoch are ignored. The response is that of the last applied
    /// command.
    AtomicWrite {
        /// The commands, with one part per region. The caller must have checked their keys against
        /// the region.
        parts: Vec<RegionWrite>,
        /// Whether the store accepts the commands at [`DiskSpace::Low`].
        is_urgent: bool,
    },
    /// Waits until every peer leads its region and has applied the entries of earlier terms. Fails
    /// unless this store is the only voter for every key. The request's region and epoch are
    /// ignored.
    Barrier,
    /// Performs a ReadIndex, so that the read sees all previously acknowledged writes.
    Read {
        /// Whether a follower may serve the read after getting a read index from the leader.
        replica_read: bool,
    },
    /// Performs a ReadIndex on any replica for a transaction that reads at `ts`, so that the
    /// transaction sees every commit at or below `ts`. If the peer is the leader, the caller must
    /// already have raised `max_ts` to `ts`.
    ReadAt {
        /// The transaction's read timestamp.
        ts: TimeStamp,
    },
    /// Splits the region at the given keys.
    Split {
        /// The new regions, in key order.
        children: Vec<SplitChild>,
    },
    /// Splits the region in half. The store finds the middle key and emits it as
    /// [`Output::AskSplit`](crate::store::Output::AskSplit).
    SplitHalf,
    /// Starts to merge the region's right neighbour into the region. The response only confirms
    /// the start, because the neighbour can still decline (`admin/merge.rs`).
    Merge {
        /// The right neighbour, with its current epoch.
        source: Region,
    },
    /// Changes the region's membership. A single change is applied in one step, and multiple
    /// changes use joint consensus.
    ConfChange {
        /// The peers to change, each with its new role. `None` removes the peer.
        changes: Vec<(Option<PeerRole>, Member)>,
    },
    /// Makes this store's peer the only voter of a region that has permanently lost its quorum
    /// (`admin/force_leader.rs`). The request carries the region's current epoch.
    ForceLeader {
        /// The desired state of the region after recovery.
        region: Region,
    },
    /// Creates an empty region for a range that has lost all of its replicas.
    CreateEmpty {
        /// The region to create. It must have exactly one peer.
        region: Region,
    },
    /// Transfers the region's leadership.
    TransferLeader {
        /// The peer that should become leader.
        to: PeerId,
    },
}

/// One region's part of a [`RequestKind::AtomicWrite`].
#[derive(Clone, Debug)]
pub struct RegionWrite {
    /// The target region.
    pub region_id: RegionId,
    /// The epoch version at which the commands' keys are in the region.
    pub version: u64,
    /// The encoded commands. Each command becomes one Raft entry.
    pub commands: Vec<Bytes>,
}

impl RegionWrite {
    /// Returns the total size of the commands.
    pub fn bytes(&self) -> usize {
        self.commands.iter().map(Bytes::len).sum()
    }

    pub(crate) fn largest_entry_bytes(&self) -> usize {
        WRITE_HEADER_BYTES + self.commands.iter().map(Bytes::len).max().unwrap_or(0)
    }
}

/// The free disk space level of a store. The level determines which writes the store's leaders
/// accept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSpace {
    /// The disk is full. Leaders reject all writes.
    None,
    /// The disk is almost full. Leaders accept only deletions and commands that finish a
    /// transaction.
    Low,
    /// Leaders accept all writes.
    #[default]
    Sufficient,
}

impl RequestKind {
    /// Returns whether the request is a read. Only a read may overtake earlier writes.
    pub(crate) fn is_read(&self) -> bool {
        matches!(self, RequestKind::Read { .. } | RequestKind::ReadAt { .. })
    }

    /// Returns the free space level that the leader needs to accept the request.
    pub(crate) fn required_space(&self) -> DiskSpace {
        match self {
            RequestKind::Write { is_urgent, .. } | RequestKind::AtomicWrite { is_urgent, .. } => {
                if *is_urgent {
                    DiskSpace::Low
                } else {
                    DiskSpace::Sufficient
                }
            }
            _ => DiskSpace::None,
        }
    }
}

/// The response to a successful request.
#[derive(Debug)]
pub enum Response<A> {
    /// The write was applied, with this result from the state machine.
    Written(A),
    /// The admin command was applied and resulted in these regions.
    Changed(Vec<Region>),
    /// The operation has started and completes asynchronously.
    Accepted,
}

/// The reason why a request was rejected before it reached the Raft log.
#[derive(Debug)]
pub(crate) enum Rejection {
    /// The request failed with this region error, which is returned to the caller.
    Error(RegionError),
    /// The request's epoch is stale. The store adds the current regions to the error.
    StaleEpoch,
}

impl From<RegionError> for Rejection {
    fn from(error: RegionError) -> Rejection {
        Rejection::Error(error)
    }
}

/// Whether a request was accepted. The response to an accepted request is a separate output.
pub(crate) type Admission = Result<(), Rejection>;
