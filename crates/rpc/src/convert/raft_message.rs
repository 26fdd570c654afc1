//! Converts Raft messages to and from protobuf, for both stores and scheduler members.

use proto::internal::{self as wire, raft_message};
use raft::{ConfState, Entry, EntryKind, Message, MessageBody, RejectHint, Snapshot, SnapshotMeta};
use types::{KeyRange, limits};

/// An error that occurred while decoding a message from another node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The message was corrupted in transit.
    #[error("checksum mismatch: sent {sent:08x}, computed {computed:08x}")]
    Checksum {
        /// The checksum that the sender included.
        sent: u32,
        /// The checksum of the received bytes.
        computed: u32,
    },
    /// The bytes are not a valid protobuf message.
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    /// A field is missing, or has a value that this version never sends. The string describes the
    /// invalid field.
    #[error("invalid {0}")]
    Invalid(&'static str),
}

type Result<T> = std::result::Result<T, WireError>;

/// Encodes a Raft message. `range` is the key range of the message's region.
pub fn raft_to_wire(message: Message, range: KeyRange) -> wire::RaftMessage {
    use raft_message::Body;

    let body = match message.body {
        MessageBody::Append { index, log_term, entries, commit } => {
            let entries = entries.into_iter().map(entry_to_wire).collect();
            Body::Append(wire::Append { index, log_term, entries, commit })
        }
        MessageBody::AppendResponse { index, commit, reject } => {
            let reject = reject.map(|RejectHint { index, term }| wire::RejectHint { index, term });
            Body::AppendResponse(wire::AppendResponse { index, commit, reject })
        }
        MessageBody::Vote { last_index, last_term, commit, commit_term, transfer } => {
            Body::Vote(wire::Vote { last_index, last_term, commit, commit_term, transfer })
        }
        MessageBody::VoteResponse { granted } => {
            Body::VoteResponse(wire::VoteResponse { granted, barrier_id: None })
        }
        MessageBody::Barrier { id } => {
            Body::VoteResponse(wire::VoteResponse { granted: false, barrier_id: Some(id) })
        }
        MessageBody::PreVote { last_index, last_term, commit, commit_term } => {
            Body::PreVote(wire::PreVote { last_index, last_term, commit, commit_term })
        }
        MessageBody::PreVoteResponse { granted } => {
            Body::PreVoteResponse(wire::PreVoteResponse { granted })
        }
        MessageBody::Committed { index, term } => Body::Committed(wire::Committed { index, term }),
        MessageBody::Heartbeat { commit, round } => {
            Body::Heartbeat(wire::Heartbeat { commit, round })
        }
        MessageBody::HeartbeatResponse { round } => {
            Body::HeartbeatResponse(wire::HeartbeatResponse { round })
        }
        MessageBody::Snapshot(snapshot) => Body::Snapshot(snapshot_to_wire(*snapshot)),
        MessageBody::TimeoutNow => Body::TimeoutNow(wire::Nothing {}),
        MessageBody::TransferLeader { target } => {
            Body::TransferLeader(wire::TransferLeader { target })
        }
        MessageBody::ReadIndex { id } => Body::ReadIndex(wire::ReadIndex { id }),
        MessageBody::ReadIndexResponse { id, index } => {
            Body::ReadIndexResponse(wire::ReadIndexResponse { id, index })
        }
    };
    wire::RaftMessage {
        from: message.from,
        to: message.to,
        term: message.term,
        start_key: range.start,
        end_key: range.end,
        body: Some(body),
    }
}

fn entry_to_wire(entry: Entry) -> wire::Entry {
    let Entry { term, index, kind, data } = entry;
    let kind = match kind {
        EntryKind::Normal => wire::EntryKind::Normal,
        EntryKind::ConfChange => wire::EntryKind::ConfChange,
    };
    wire::Entry { term, index, kind: kind.into(), data }
}

fn snapshot_to_wire(snapshot: Snapshot) -> wire::RaftSnapshot {
    let Snapshot { meta: SnapshotMeta { index, term, conf }, data } = snapshot;
    let ConfState { voters, voters_outgoing, learners, learners_next, auto_leave } = conf;
    let conf = wire::ConfState { voters, voters_outgoing, learners, learners_next, auto_leave };
    wire::RaftSnapshot { index, term, conf: Some(conf), data }
}

/// Decodes a Raft message and the key range of its region.
pub fn raft_from_wire(message: wire::RaftMessage) -> Result<(Message, KeyRange)> {
    use raft_message::Body;

    let wire::RaftMessage { from, to, term, start_key, end_key, body } = message;
    let body = match body.ok_or(WireError::Invalid("Raft message body"))? {
        Body::Append(wire::Append { index, log_term, entries, commit }) => {
            let entries = entries.into_iter().map(entry_from_wire).collect::<Result<_>>()?;
            MessageBody::Append { index, log_term, entries, commit }
        }
        Body::AppendResponse(wire::AppendResponse { index, commit, reject }) => {
            let reject = reject.map(|wire::RejectHint { index, term }| RejectHint { index, term });
            MessageBody::AppendResponse { index, commit, reject }
        }
        Body::Vote(wire::Vote { last_index, last_term, commit, commit_term, transfer }) => {
            MessageBody::Vote { last_index, last_term, commit, commit_term, transfer }
        }
        Body::VoteResponse(wire::VoteResponse { granted, barrier_id }) => match barrier_id {
            Some(id) => MessageBody::Barrier { id },
            None => MessageBody::VoteResponse { granted },
        },
        Body::PreVote(wire::PreVote { last_index, last_term, commit, commit_term }) => {
            MessageBody::PreVote { last_index, last_term, commit, commit_term }
        }
        Body::PreVoteResponse(wire::PreVoteResponse { granted }) => {
            MessageBody::PreVoteResponse { granted }
        }
        Body::Committed(wire::Committed { index, term }) => MessageBody::Committed { index, term },
        Body::Heartbeat(wire::Heartbeat { commit, round }) => {
            MessageBody::Heartbeat { commit, round }
        }
        Body::HeartbeatResponse(wire::HeartbeatResponse { round }) => {
            MessageBody::HeartbeatResponse { round }
        }
        Body::Snapshot(snapshot) => MessageBody::Snapshot(Box::new(snapshot_from_wire(snapshot)?)),
        Body::TimeoutNow(_) => MessageBody::TimeoutNow,
        Body::TransferLeader(wire::TransferLeader { target }) => {
            MessageBody::TransferLeader { target }
        }
        Body::ReadIndex(wire::ReadIndex { id }) => MessageBody::ReadIndex { id },
        Body::ReadIndexResponse(wire::ReadIndexResponse { id, index }) => {
            MessageBody::ReadIndexResponse { id, index }
        }
    };
    Ok((Message { from, to, term, body }, KeyRange { start: start_key, end: end_key }))
}

fn entry_from_wire(entry: wire::Entry) -> Result<Entry> {
    let kind = match wire::EntryKind::try_from(entry.kind) {
        Ok(wire::EntryKind::Normal) => EntryKind::Normal,
        Ok(wire::EntryKind::ConfChange) => EntryKind::ConfChange,
        Err(_) => return Err(WireError::Invalid("Raft entry kind")),
    };
    // Reject an oversized entry here. Appending it to the Raft log would fail, and a failed append
    // stops the store.
    if entry.data.len() > limits::ENTRY_BYTES_MAX {
        return Err(WireError::Invalid("Raft entry length"));
    }
    Ok(Entry { term: entry.term, index: entry.index, kind, data: entry.data })
}

fn snapshot_from_wire(snapshot: wire::RaftSnapshot) -> Result<Snapshot> {
    let wire::RaftSnapshot { index, term, conf, data } = snapshot;
    let conf = conf.ok_or(WireError::Invalid("snapshot conf state"))?;
    let wire::ConfState { voters, voters_outgoing, learners, learners_next, auto_leave } = conf;
    let conf = ConfState { voters, voters_outgoing, learners, learners_next, auto_leave };
    Ok(Snapshot { meta: SnapshotMeta { index, term, conf }, data })
}
