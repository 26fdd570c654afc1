//! Messages between stores.

use raft::Message;
use types::{KeyRange, Peer, PeerId, Region, RegionEpoch, RegionId, TimeStamp};

use crate::merge_state::MergePoint;

/// A message from a peer on one store to a peer on another store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreMessage {
    /// The region of both peers, or 0 for a store-level message.
    pub region_id: RegionId,
    /// The sending peer.
    pub from: Peer,
    /// The receiving peer, as known to the sender.
    pub to: Peer,
    /// The sender's region epoch, or 0/0 if the sender is uninitialized.
    pub epoch: RegionEpoch,
    /// The number of ticks for which the sender's peers grant no vote after they have heard from a
    /// leader. The store fills it in when it emits the message.
    pub promise_ticks: u32,
    /// The message payload.
    pub body: MessageBody,
}

/// The payload of a [`StoreMessage`]. Store-level messages are addressed to a store rather than to
/// a region or peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MessageBody {
    /// A Raft message for the region's Raft group.
    Raft {
        /// The Raft message.
        message: Message,
        /// The region's key range as known to the sender. A store that does not have the region
        /// uses the range to detect that an unapplied split will create the region. Messages that
        /// cannot create a peer carry an unbounded range instead.
        range: KeyRange,
    },
    /// Asks whether the sender, which has no leader, is still a member of the region. If the
    /// receiver knows that the sender was removed, it responds with [`MessageBody::PeerRemoved`].
    CheckStalePeer,
    /// A store-level notice that the sender's leaders of these regions are hibernating, and that
    /// the followers should hibernate too. It implies that each region's log is fully replicated
    /// and committed.
    Hibernate {
        /// One notice for each affected peer on the receiving store.
        regions: Vec<HibernateNotice>,
    },
    /// Wakes the receiving peer, because the sender cannot hibernate.
    Wake,
    /// A store-level liveness signal. It replaces the Raft heartbeats of all hibernated regions.
    Ping,
    /// A ping that also renews the leases of hibernated leaders.
    Renew(Renewal),
    /// A store-level report that the sender is impaired or has recovered.
    Status(StoreStatus),
    /// A store-level request to return a tick count, which measures the round trip.
    Echo(Echo),
    /// The response to [`MessageBody::Echo`].
    EchoResponse(Echo),
    /// Notifies the receiver that it was removed from the region and must destroy itself.
    PeerRemoved {
        /// A newer state of the region that does not include the receiver.
        region: Region,
    },
    /// A follower's ReadIndex request for transactional reads. Before the leader responds, it
    /// ensures that no transaction can still choose a commit timestamp at or below `ts`.
    ReadAt {
        /// The Raft ReadIndex message.
        message: Message,
        /// The follower's highest read timestamp.
        ts: TimeStamp,
    },
    /// Asks a replica of a merge's source to acknowledge the merge. The replica responds once its
    /// store has durably applied the source's log up to this point and the target's `Begin` entry.
    CheckMerge(MergePoint),
    /// The response to [`MessageBody::CheckMerge`].
    CheckMergeResponse(MergePoint),
    /// A store-level request to confirm that the sender still leads these regions. Each region's
    /// resolved timestamp becomes valid once a quorum has confirmed the leader.
    CheckLeader {
        /// Identifies the round. A store never uses the same timestamp twice.
        ts: TimeStamp,
        /// The regions and their proposed resolved timestamps.
        regions: Vec<ResolvedRegion>,
    },
    /// The store-level response to [`MessageBody::CheckLeader`]. It confirms that the sender's
    /// peers have not seen a later term.
    CheckLeaderResponse {
        /// The timestamp that identifies the round.
        ts: TimeStamp,
        /// The regions whose leader the sender does not confirm.
        except: Vec<RegionId>,
    },
    /// Notifies a store that a quorum confirmed a [`MessageBody::CheckLeader`] round. The resolved
    /// timestamps sent in that round are now valid.
    Resolved {
        /// The timestamp that identifies the round.
        ts: TimeStamp,
        /// The regions that did not reach a quorum.
        except: Vec<RegionId>,
    },
}

/// The contents of an echo or its response. A mark is 0 if it is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Echo {
    /// The tick count of the store that measures the round trip.
    pub tick: u64,
    /// The sender's durable log mark (`store/rollback.rs`).
    pub log_mark: u64,
    /// The highest log mark of the receiver that the sender has seen.
    pub witnessed_mark: u64,
}

/// What the other stores need to know about a store's health. The default is a healthy store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreStatus {
    /// The free disk space level.
    pub disk_space: crate::store::DiskSpace,
    /// Whether the store must persist or apply its log before it takes more entries.
    pub is_backlogged: bool,
    /// Whether the store should lead only the regions that no other store can lead.
    pub avoids_leaders: bool,
    /// The regions whose replica is corrupt. The list is truncated if it is long.
    pub corrupt_regions: Vec<RegionId>,
    /// Whether the store serves light clients beside heavy ones. Their writes also wait in the
    /// other stores, which should therefore admit less at a time.
    pub has_light_clients: bool,
    /// Whether the store is so far behind its logs that a new leader there could not serve.
    pub is_applier_behind: bool,
    /// The bytes per second that each other store should write to this one at most.
    pub write_share: Option<u64>,
    /// The share that a leader may use if `write_share` is lower, unless its quorum needs this store.
    pub write_floor: Option<u64>,
    /// The bytes that the store has recently appended to its log, while any store is limited.
    pub write_load: Option<u64>,
    /// See [`engine::WriteRate::disk_speed`].
    pub disk_speed: Option<u64>,
    /// The median fsync latency, or zero if it is short.
    pub fsync_latency: std::time::Duration,
}

/// The part of a ping that renews leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewal {
    /// Grows by one with each ping to the same store.
    pub sequence: u64,
    /// The sender's tick, plus a random offset that identifies its process.
    pub tick: u64,
    /// The last `tick` that the sender has received from the receiver.
    pub returned_tick: Option<u64>,
    /// The changes since the previous ping. Each has the term in which a follower has
    /// hibernated, or `None` if the follower has woken.
    pub pledges: Vec<(RegionId, Option<u64>)>,
}

/// A leader's notice to one follower that the region is hibernating.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HibernateNotice {
    /// The hibernating region.
    pub region_id: RegionId,
    /// The leader's peer ID.
    pub from: PeerId,
    /// The follower's peer ID.
    pub to: PeerId,
    /// The leader's term.
    pub term: u64,
    /// The leader's last log index, which is also its commit index.
    pub index: u64,
}

/// A region's resolved timestamp. A replica that has applied `index` has every write that will ever
/// commit at or below `ts`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResolvedRegion {
    /// The region ID.
    pub region_id: RegionId,
    /// The term of the leader that computed the timestamp.
    pub term: u64,
    /// The log index that a replica must apply before it can use the timestamp.
    pub index: u64,
    /// The resolved timestamp.
    pub ts: TimeStamp,
}
