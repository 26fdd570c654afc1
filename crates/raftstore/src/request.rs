//! Requests that clients and the scheduler address to a region, and their results.

use types::{
    Bytes, Peer as Member, PeerId, PeerRole, Region, RegionEpoch, RegionError, RegionId, StoreId,
    TimeStamp,
};

use crate::command::SplitChild;

/// Names a request that waits for its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// A request and where its sender believes the region to be.
#[derive(Clone, Debug)]
pub struct Request {
    /// Its answer comes as [`Output::Reply`](crate::store::Output::Reply),
    /// or [`Output::Read`](crate::store::Output::Read), with this.
    pub token: Token,
    /// The region.
    pub region_id: RegionId,
    /// The region's epoch as the sender knows it.
    pub epoch: RegionEpoch,
    /// The store that is meant; 0: whichever.
    pub store_id: StoreId,
    /// What is wanted.
    pub kind: RequestKind,
}

/// What is wanted.
#[derive(Clone, Debug)]
pub enum RequestKind {
    /// Replicate a command and apply it.
    Write {
        /// The smallest key that the command touches, in stored form.
        first: Bytes,
        /// The largest key that the command touches.
        last: Bytes,
        /// The encoded command.
        command: Bytes,
        /// Set if the caller derived the command from data that it read while this peer led in that term
        /// ([`PeerView::leads_in`](crate::PeerView::leads_in)). In any other term the peer returns `NotLeader`, because
        /// another leader may have written since.
        term: Option<u64>,
        /// Whether the leader accepts the command at [`DiskRoom::Little`]. Deletions and commands that finish a
        /// transaction are urgent.
        is_urgent: bool,
    },
    /// Let a read see everything that was written before.
    Read {
        /// Whether a follower may answer, after it has asked the leader.
        replica_read: bool,
    },
    /// Let a transaction that reads at a timestamp see everything that is ever committed at or below it, at any member. Who
    /// asks the leader itself has seen to it already that nobody commits there any more who has not begun to.
    ReadAt {
        /// The timestamp.
        ts: TimeStamp,
    },
    /// Cut the region.
    Split {
        /// The new regions, in the order of their keys.
        children: Vec<SplitChild>,
    },
    /// Cut the region into halves, at a key that is yet to be found: it comes as
    /// [`Output::AskSplit`](crate::store::Output::AskSplit).
    SplitHalf,
    /// Give these members these roles; none: they leave. One: a single step; several: through a joint state.
    ChangeMembers {
        /// Roles and members.
        changes: Vec<(Option<PeerRole>, Member)>,
    },
    /// Go on as the only voter of the region, since the majority is gone for good (`admin/force_leader.rs`). The request's epoch is
    /// the one before.
    GoOnAlone {
        /// The region as it is to be.
        region: Region,
    },
    /// Begin a region that nobody has any more, without data.
    BeginEmpty {
        /// The region, with one peer.
        region: Region,
    },
    /// Hand the leadership over.
    TransferLeader {
        /// To this peer.
        to: PeerId,
    },
}

/// What a store's disk has room for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskRoom {
    /// Nothing: leaders here take no writes.
    None,
    /// The ends of what is under way, and deletions.
    Little,
    /// Everything.
    #[default]
    Enough,
}

impl RequestKind {
    /// The free space that the leader needs to accept the request.
    pub(crate) fn required_space(&self) -> DiskRoom {
        match self {
            RequestKind::Write { is_urgent: false, .. } => DiskRoom::Enough,
            RequestKind::Write { is_urgent: true, .. } => DiskRoom::Little,
            _ => DiskRoom::None,
        }
    }
}

/// What a request is answered.
#[derive(Debug)]
pub enum Response<A> {
    /// A write was carried out.
    Written(A),
    /// The region was changed; these are the ones that have come of it.
    Changed(Vec<Region>),
    /// It was begun.
    Begun,
}

/// Why a request was rejected before it reached the Raft log.
#[derive(Debug)]
pub(crate) enum Rejection {
    /// The caller gets this error.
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
