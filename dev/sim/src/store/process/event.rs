//! What may happen to a store.

use std::sync::Arc;

use engine::Snapshot;
use raft::MessageBody as RaftBody;
use raft_log::Ticket;
use raftstore::{
    StoreMessage,
    apply::Applied,
    message::MessageBody,
    shell::Moment,
    split_check::SplitJob,
    store::{Input, Request, RequestKind, Token},
};
use types::{Bytes, Incarnation, PeerId, RegionId};

use crate::{
    hash::mix,
    store::{
        machine::Answer,
        outside::{Fate, Outside},
        txn::{Refusal, TxnCall},
    },
    world::{Life, Traced},
};

/// What one store sends to another.
#[derive(Clone)]
pub(in crate::store) struct Letter {
    pub(super) message: Box<StoreMessage>,
    /// The file of a snapshot, and who waits to hear whether it has arrived.
    pub(super) file: Option<(Bytes, Life)>,
}

/// Something that happens at its time.
pub(in crate::store) enum Event {
    /// It runs now. Always the first one.
    Started,
    Tick,
    Letter(Letter),
    /// A letter has reached nobody.
    Unheard(Letter),
    /// What became of a snapshot.
    Sent {
        region_id: RegionId,
        to: PeerId,
        arrived: bool,
    },
    /// A request of a transaction.
    Txn(Box<TxnCall>),
    /// Something for the store itself: of `storage`, of the scheduler, of people.
    Store(Box<Input<Answer>>),
    /// The sync of the log is over; if it was done when it began, with this result.
    LogSync(Option<Ticket>),
    EngineSync,
    Apply,
    Applied(Vec<Applied<Answer>>),
    MakeSnapshot(RegionId),
    Read {
        token: Token,
        region_id: RegionId,
        version: u64,
        term: u64,
    },
    Request(Box<Request>),
    /// A reader on a thread of its own, which has taken its snapshot, looks at the lease.
    LeaseRead(Box<Request>, Moment, Arc<dyn Snapshot>),
    CheckSplit(SplitJob),
    /// It has read its mail, and does what has come of it.
    Turn,
    /// The scheduler knows the newest incarnation of its data, or refuses them.
    Stays(Result<Option<Incarnation>, scheduler::Error>),
}

impl Event {
    /// Whether it happens on a reader's thread.
    pub(super) fn is_a_readers(&self) -> bool {
        match self {
            Event::LeaseRead(..) | Event::Txn(_) => true,
            Event::Request(request) => is_plain_read(request),
            _ => false,
        }
    }

    /// It has reached nobody. What is given back is for who sent it.
    pub(in crate::store) fn unheard(self, outside: &mut Outside) -> Option<Event> {
        match self {
            Event::Letter(letter) => return Some(Event::Unheard(letter)),
            Event::Request(request) => outside.answer(request.token, Fate::Unheard),
            Event::Txn(call) => call.reply.send(Err(Refusal::Unheard)),
            _ => {}
        }
        None
    }
}

/// Whether a request is a read that a lease may answer.
pub(super) fn is_plain_read(request: &Request) -> bool {
    matches!(request.kind, RequestKind::Read { replica_read: false })
}

impl Traced for Event {
    fn number(&self) -> u64 {
        let (kind, detail) = match self {
            Event::Started => (0, 0),
            Event::Tick => (1, 0),
            Event::Letter(letter) | Event::Unheard(letter) => (2, letter.number()),
            Event::Sent { region_id, to, .. } => (3, region_id.0 ^ to.0 << 32),
            Event::LogSync(_) => (4, 0),
            Event::EngineSync => (5, 0),
            Event::Apply => (6, 0),
            Event::Applied(results) => (7, results.len() as u64),
            Event::MakeSnapshot(region_id) => (8, region_id.0),
            Event::Read { token, .. } => (9, token.0),
            Event::Request(request) => (10, request.token.0),
            Event::Turn => (11, 0),
            Event::LeaseRead(request, ..) => (12, request.token.0),
            Event::CheckSplit(job) => (13, job.region_id.0),
            Event::Txn(call) => (14, call.context.region_id.0),
            Event::Store(_) => (15, 0),
            Event::Stays(_) => (16, 0),
        };
        mix(detail << 5 | kind)
    }
}

impl Traced for Letter {
    fn number(&self) -> u64 {
        let StoreMessage { region_id, from, to, body, .. } = &*self.message;
        let route = mix(region_id.0 ^ from.id.0 << 20 ^ to.id.0 << 40);
        match body {
            MessageBody::Raft { message: raft, .. } => {
                let kind = match &raft.body {
                    RaftBody::Append { .. } => 1,
                    RaftBody::Heartbeat { .. } => 2,
                    RaftBody::Vote { .. } | RaftBody::PreVote { .. } => 3,
                    RaftBody::Snapshot(_) => 4,
                    _ => 5,
                };
                route ^ mix(raft.term << 4 | kind)
            }
            MessageBody::AmIMember => route ^ 6,
            MessageBody::Gone { region } => route ^ mix(region.epoch.conf_ver << 4 | 7),
            #[allow(unreachable_patterns, reason = "messages are added to")]
            _ => route ^ 8,
        }
    }
}
