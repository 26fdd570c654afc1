//! Message builders for transport tests.

use bytes::Bytes;
use raft::{Entry, EntryKind, Message, MessageBody};
use raftstore::{StoreMessage, message::MessageBody as StoreBody};
use types::{KeyRange, Peer, PeerId, PeerRole, RegionEpoch, RegionId, StoreId};

/// The ID of the sending store.
pub(crate) const SENDER: StoreId = StoreId(1);

/// Returns the peer of `region` on `store`.
pub(crate) fn peer(region: u64, store: StoreId) -> Peer {
    Peer { id: PeerId(region * 10 + store.0), store_id: store, role: PeerRole::Voter }
}

/// Builds a Raft message for `region` from the store [`SENDER`] to the store `to`.
pub(crate) fn raft(region: u64, to: StoreId, body: MessageBody) -> StoreMessage {
    let (from, to) = (peer(region, SENDER), peer(region, to));
    let message = Message { from: from.id.0, to: to.id.0, term: 1, body };
    let body = StoreBody::Raft { message, range: KeyRange::new("a", "b") };
    StoreMessage {
        region_id: RegionId(region),
        from,
        to,
        epoch: RegionEpoch::FIRST,
        promise_ticks: 8,
        body,
    }
}

/// Builds an append with one entry.
pub(crate) fn append(region: u64, to: StoreId, data: Bytes) -> StoreMessage {
    let entries = vec![Entry { term: 1, index: 6, kind: EntryKind::Normal, data }];
    raft(region, to, MessageBody::Append { index: 5, log_term: 1, entries, commit: 5 })
}

/// Builds an append that has no entries and only advances the commit index.
pub(crate) fn commit(region: u64, to: StoreId) -> StoreMessage {
    let entries = Vec::new();
    raft(region, to, MessageBody::Append { index: 6, log_term: 1, entries, commit: 6 })
}

/// Builds a heartbeat.
pub(crate) fn heartbeat(region: u64, to: StoreId) -> StoreMessage {
    raft(region, to, MessageBody::Heartbeat { commit: 5, round: 1 })
}

/// Builds a heartbeat response that is tagged with `number`. If the transport drops this message,
/// the peer is not reported as unreachable.
pub(crate) fn numbered(region: u64, to: StoreId, number: u64) -> StoreMessage {
    raft(region, to, MessageBody::HeartbeatResponse { round: number })
}

/// Builds a vote response.
pub(crate) fn vote(region: u64, to: StoreId) -> StoreMessage {
    raft(region, to, MessageBody::VoteResponse { granted: true })
}
