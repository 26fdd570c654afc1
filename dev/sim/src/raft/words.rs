//! What happens to a process with a Raft node, what is asked of it, and what it says.

use raft::{ConfChange, ConfState, Entry, HardState, Message, Ready};

use super::command::Command;
use crate::{
    checker::order::Numbers,
    world::{MachineId, Traced},
};

/// What happens to a process.
#[derive(Debug)]
pub(crate) enum Input {
    /// It runs now. Always the first one.
    Started,
    /// A message has arrived.
    Message(Message),
    /// A timer has run off.
    Timer(u64),
    /// The oldest sync is due.
    SyncDue,
    /// It was done, or the disk has failed: nothing more may be expected of it.
    Synced(bool),
    /// Somebody asks something.
    Request(Request),
}

impl Traced for Input {
    fn number(&self) -> u64 {
        match self {
            Input::Started => 1,
            Input::Message(message) => message.number(),
            Input::Timer(token) => 2 + token,
            Input::SyncDue => 10,
            Input::Synced(works) => 12 + u64::from(*works),
            Input::Request(_) => 11,
        }
    }
}

impl From<(MachineId, Message)> for Input {
    fn from((_, message): (MachineId, Message)) -> Input {
        Input::Message(message)
    }
}

/// What clients and operators ask.
#[derive(Clone, Debug)]
pub(crate) enum Request {
    /// Writes; all or none are proposed. Each is answered on its own.
    Write(Vec<(Command, usize)>),
    /// A linearizable read of a register.
    Read {
        /// Names the read; never used twice.
        id: u64,
        /// The register.
        key: u64,
    },
    /// A change of the members.
    Change(ConfChange),
    /// A transfer of the leadership.
    Transfer(u64),
    /// An election, now.
    Campaign,
}

/// What a process tells clients and checkers.
#[derive(Clone, Debug)]
pub(crate) enum Report {
    /// The peer starts with these numbers and this state.
    Started { peer: u64, numbers: Numbers, fingerprint: u64 },
    /// It has told others that it votes for `candidate` in `term`.
    Voted { peer: u64, term: u64, candidate: u64 },
    /// It leads in `term`.
    Leads { peer: u64, term: u64 },
    /// It does not lead (any more).
    Follows,
    /// It does not lead, and wants to.
    Campaigns,
    /// It has told `leader` that it follows.
    Confirms { leader: u64 },
    /// It knows an entry to be committed, in its term `known_in`.
    Committed { peer: u64, known_in: u64, entry: Entry },
    /// It has applied an entry.
    Applied { peer: u64, index: u64, fingerprint: u64 },
    /// It has a state from a snapshot.
    Restored { peer: u64, index: u64, fingerprint: u64 },
    /// Where it is.
    Numbers { peer: u64, numbers: Numbers },
    /// These are durable.
    Durable { peer: u64, numbers: Numbers },
    /// A change of the members has been applied.
    Members { index: u64, conf: ConfState },
    /// The write of `value` is committed and applied, at `index`.
    Written { value: u64, index: u64 },
    /// The write of `value` will never happen: another entry is in its place at `index`.
    Lost { value: u64, index: u64 },
    /// The write of `value` was not taken.
    Refused { value: u64 },
    /// The answer to a read.
    Read { id: u64, value: u64 },
    /// A read that has to be asked again.
    ReadRefused { id: u64 },
    /// The core refused what another one has said.
    Broken { peer: u64, error: String },
}

/// A Ready in a few words.
pub(super) fn words(ready: &Ready) -> String {
    let mut words = format!("{}", ready.number);
    if let Some(HardState { term, vote, commit }) = ready.hard_state {
        words += &format!(" term {term} vote {vote} commit {commit}");
    }
    if let (Some(first), Some(last)) = (ready.entries.first(), ready.entries.last()) {
        words += &format!(" append {}..={}", first.index, last.index);
    }
    if let Some(snapshot) = &ready.snapshot {
        words += &format!(" install {}", snapshot.meta.index);
    }
    if let (Some(first), Some(last)) = (ready.committed.first(), ready.committed.last()) {
        words += &format!(" apply {}..={}", first.index, last.index);
    }
    if let Some(role) = ready.role {
        words += &format!(" {:?}, leader {}", role.role, role.leader);
    }
    if !ready.reads.is_empty() {
        words += &format!(" reads {:?}", ready.reads);
    }
    words
}
