//! The events that a store process handles.

use std::sync::Arc;

use engine::Snapshot;
use raft::MessageBody as RaftBody;
use raft_log::Ticket;
use raftstore::{
    StoreMessage,
    apply::{Applied, Prefetch},
    message::MessageBody,
    shell::ReadStamp,
    split_check::SplitJob,
    store::{Input, Request, RequestKind, Token},
};
use store_control::admission::Work;
use types::{Bytes, Incarnation, PeerId, RegionId};

use crate::{
    hash::mix,
    store::{
        harness::{Harness, Outcome},
        machine::WriteResult,
        txn::{CallError, FeedCall, TxnCall},
    },
    world::{ProcessId, Traced},
};

/// A message between stores, with an optional snapshot file.
#[derive(Clone)]
pub(in crate::store) struct Envelope {
    pub(super) message: Box<StoreMessage>,
    /// The snapshot file, and the sending process. The sender is notified of the delivery status.
    pub(super) file: Option<(Bytes, ProcessId)>,
}

/// An input to a store process.
pub(in crate::store) enum Event {
    /// The process has started. This is always the first event.
    Started,
    Tick,
    Envelope(Envelope),
    /// A message from this store was not delivered.
    Undelivered(Envelope),
    /// The delivery status of a snapshot.
    SnapshotSent {
        region_id: RegionId,
        to: PeerId,
        arrived: bool,
    },
    /// The next part of the long transfer is due.
    SnapshotPart,
    /// A transactional request.
    Txn(Box<TxnCall>),
    /// A request of a change feed.
    Feed(Box<FeedCall>),
    /// A direct input to the store core, from `storage`, the scheduler or the admin.
    Store(Box<Input<WriteResult>>),
    /// A log fsync has completed. Holds the resulting ticket if the driver already performed the
    /// fsync when it was requested. With `None`, the driver performs the fsync now.
    LogSync(Option<Ticket>),
    EngineSync,
    /// A disk with limited bandwidth has finished an operation.
    DiskOperation,
    /// The on-disk engine may run one step of its background work.
    EngineStep,
    Apply,
    Applied(Vec<Applied<WriteResult>>),
    /// The oldest pending installation or deletion of a key range runs.
    RangeJob,
    /// The data that the applier has missed arrives from disk.
    Prefetch(Prefetch),
    GenerateSnapshot(RegionId),
    Read {
        token: Token,
        region_id: RegionId,
        version: u64,
        term: u64,
    },
    Request(Box<Request>),
    /// A raw write that must pass admission control.
    Write(Box<(Request, Work)>),
    /// A reader thread has taken its engine snapshot and now checks the lease.
    LeaseRead(Box<Request>, ReadStamp, Arc<dyn Snapshot>),
    CheckSplit(SplitJob),
    /// The input batch has ended, so the store's outputs can be processed.
    BatchEnd,
    /// Held writes or deferred applies may be due.
    Pace,
    /// The response to a store heartbeat.
    HeartbeatResponse {
        eviction: types::health::Eviction,
    },
    /// The scheduler has accepted the store's newest incarnation, or has rejected the store.
    RegistrationResult(Result<Option<Incarnation>, scheduler::Error>),
}

impl Event {
    /// Returns true if the event is handled on a reader thread.
    pub(super) fn is_reader_event(&self) -> bool {
        match self {
            Event::LeaseRead(..) | Event::Txn(_) | Event::Feed(_) => true,
            Event::Request(request) => is_leader_read(request),
            _ => false,
        }
    }

    /// Handles an event that could not be delivered. Returns a notification for the sender, if the
    /// sender needs one.
    pub(in crate::store) fn undelivered(self, harness: &mut Harness) -> Option<Event> {
        match self {
            Event::Envelope(envelope) => return Some(Event::Undelivered(envelope)),
            Event::Request(request) => harness.respond(request.token, Outcome::Undelivered),
            Event::Txn(call) => call.reply.send(Err(CallError::Undelivered)),
            _ => {}
        }
        None
    }
}

/// Returns true if the request is a leader read, which may be served under the lease.
pub(super) fn is_leader_read(request: &Request) -> bool {
    matches!(request.kind, RequestKind::Read { replica_read: false })
}

impl Traced for Event {
    fn number(&self) -> u64 {
        let (kind, detail) = match self {
            Event::Started => (0, 0),
            Event::Tick => (1, 0),
            Event::Envelope(envelope) | Event::Undelivered(envelope) => (2, envelope.number()),
            Event::SnapshotSent { region_id, to, .. } => (3, region_id.0 ^ to.0 << 32),
            Event::LogSync(_) => (4, 0),
            Event::EngineSync => (5, 0),
            Event::Apply => (6, 0),
            Event::Applied(results) => (7, results.len() as u64),
            Event::GenerateSnapshot(region_id) => (8, region_id.0),
            Event::Read { token, .. } => (9, token.0),
            Event::Request(request) => (10, request.token.0),
            Event::BatchEnd => (11, 0),
            Event::LeaseRead(request, ..) => (12, request.token.0),
            Event::CheckSplit(job) => (13, job.region_id.0),
            Event::Txn(call) => (14, call.context.region_id.0),
            Event::Store(_) => (15, 0),
            Event::RegistrationResult(_) => (16, 0),
            Event::EngineStep => (17, 0),
            Event::HeartbeatResponse { eviction } => (18, u64::from(eviction.is_evicted)),
            Event::RangeJob => (19, 0),
            Event::Pace => (21, 0),
            Event::Prefetch(_) => (22, 0),
            Event::SnapshotPart => (23, 0),
            Event::DiskOperation => (24, 0),
            Event::Write(write) => (25, write.0.token.0),
            Event::Feed(call) => (20, call.regions() as u64),
        };
        mix(detail << 5 | kind)
    }
}

impl Traced for Envelope {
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
            MessageBody::CheckStalePeer => route ^ 6,
            MessageBody::PeerRemoved { region } => route ^ mix(region.epoch.conf_ver << 4 | 7),
            #[allow(unreachable_patterns, reason = "more message types may be added")]
            _ => route ^ 8,
        }
    }
}
