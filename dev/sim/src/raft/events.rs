//! The inputs, requests and reports of a simulated Raft node.

use raft::{ConfChange, ConfState, Entry, HardState, Message, Ready};

use super::command::Command;
use crate::{
    checker::order::PeerIndexes,
    world::{MachineId, Traced},
};

/// An input to a Raft node process.
#[derive(Debug)]
pub(crate) enum Input {
    /// The process has started. This is always the first input.
    Started,
    /// A Raft message has arrived.
    Message(Message),
    /// A timer has fired.
    Timer(u64),
    /// The oldest pending fsync is due to complete.
    SyncDue,
    /// The oldest fsync has completed. `false` means that the disk has failed permanently.
    Synced(bool),
    /// A client or admin request.
    Request(Request),
}

impl Traced for Input {
    fn number(&self) -> u64 {
        match self {
            Input::Started => 1,
            Input::Message(message) => message.number(),
            Input::Timer(token) => 2 + token,
            Input::SyncDue => 10,
            Input::Synced(succeeded) => 12 + u64::from(*succeeded),
            Input::Request(_) => 11,
        }
    }
}

impl From<(MachineId, Message)> for Input {
    fn from((_, message): (MachineId, Message)) -> Input {
        Input::Message(message)
    }
}

/// A client or admin request.
#[derive(Clone, Debug)]
pub(crate) enum Request {
    /// A batch of writes, each with its padding length in bytes. The batch is proposed atomically,
    /// but each write gets its own response.
    Write(Vec<(Command, usize)>),
    /// A linearizable read of a register.
    Read {
        /// The unique ID of the read.
        id: u64,
        /// The register to read.
        key: u64,
    },
    /// Proposes a conf change.
    Change(ConfChange),
    /// Transfers leadership to the given peer.
    Transfer(u64),
    /// Starts an election immediately.
    Campaign,
}

/// An event that a node reports to the clients and checkers.
#[derive(Clone, Debug)]
pub(crate) enum Report {
    /// The peer started with the given indexes and state fingerprint.
    Started { peer: u64, indexes: PeerIndexes, fingerprint: u64 },
    /// The peer sent a vote for `candidate` in `term`.
    Voted { peer: u64, term: u64, candidate: u64 },
    /// The peer became the leader in `term`.
    BecameLeader { peer: u64, term: u64 },
    /// The peer became a follower.
    BecameFollower,
    /// The peer became a candidate or pre-candidate.
    BecameCandidate,
    /// The peer sent a heartbeat response to `leader`.
    ConfirmedLeader { leader: u64 },
    /// The peer committed an entry while in term `reported_term`.
    Committed { peer: u64, reported_term: u64, entry: Entry },
    /// The peer applied an entry.
    Applied { peer: u64, index: u64, fingerprint: u64 },
    /// The peer restored its state from a snapshot.
    Restored { peer: u64, index: u64, fingerprint: u64 },
    /// The peer's current term and indexes.
    Indexes { peer: u64, indexes: PeerIndexes },
    /// The peer's hard state became durable.
    Durable { peer: u64, indexes: PeerIndexes },
    /// The peer applied a new configuration.
    Members { index: u64, conf: ConfState },
    /// The write of `value` was committed and applied at `index`.
    Written { value: u64, index: u64 },
    /// The write of `value` definitely failed, because a different entry was committed at `index`.
    Lost { value: u64, index: u64 },
    /// The write of `value` was rejected.
    Rejected { value: u64 },
    /// A read completed.
    Read { id: u64, value: u64 },
    /// A read was rejected and must be retried.
    ReadRejected { id: u64 },
    /// The core broke its contract, for example by rejecting a valid message.
    ContractViolation { peer: u64, error: String },
}

/// Summarises a Ready for the trace.
pub(super) fn describe_ready(ready: &Ready) -> String {
    let mut text = format!("{}", ready.number);
    if let Some(HardState { term, vote, commit }) = ready.hard_state {
        text += &format!(" term {term} vote {vote} commit {commit}");
    }
    if let (Some(first), Some(last)) = (ready.entries.first(), ready.entries.last()) {
        text += &format!(" append {}..={}", first.index, last.index);
    }
    if let Some(snapshot) = &ready.snapshot {
        text += &format!(" install {}", snapshot.meta.index);
    }
    if let (Some(first), Some(last)) = (ready.committed.first(), ready.committed.last()) {
        text += &format!(" apply {}..={}", first.index, last.index);
    }
    if let Some(role) = ready.role {
        text += &format!(" {:?}, leader {}", role.role, role.leader);
    }
    if !ready.reads.is_empty() {
        text += &format!(" reads {:?}", ready.reads);
    }
    text
}
