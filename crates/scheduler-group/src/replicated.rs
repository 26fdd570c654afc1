//! Replicates the scheduler with Raft, so that it survives the loss of a machine. Every member has
//! a full copy of the state, and the leader serves requests.
//!
//! [`Replicated`] is the core of one member. It combines a [`Scheduler`] with a [`raft::Node`] that
//! replicates the scheduler's records. The shell feeds the core ticks, Raft messages, requests and
//! the completion of each disk [`Task`]. In return, the shell takes the outbound messages and the
//! next task.
//!
//! ```text
//!  requests ──▶ Scheduler ──records──▶ batch ──propose──▶ raft::Node ──▶ Task: write, fsync
//!                   ▲                                       │    ▲
//!                   └── leader's records ◀── committed ◀────┘    └──▶ Raft messages
//! ```
//!
//! # The protocol
//!
//! The leader applies a request immediately, but holds the response until all records that the
//! response depends on are committed. [`Response::after`] is a position in the replicated log.
//! Records that accumulate while the disk is busy are proposed as a single entry.
//!
//! - **Linearizability.** A leader starts serving once it has applied an entry from its own term,
//!   because it then has every record that any client has observed. A response that depends only on
//!   committed records requires a leader lease ([`Replicated::may_respond`]). The lease is checked
//!   *after* the response is computed. A valid lease proves that no newer leader had served a
//!   request up to that point. A response that depends on an entry in flight requires a lease too
//!   ([`Replicated::may_be_stale`]). Timestamps and revisions therefore increase in real-time order
//!   across leader changes. Without a lease, a response waits for a new entry to commit.
//! - **Timestamps and IDs** resume after the last committed windows. A new leader continues the
//!   previous leader's TSO time, unless the clocks of most machines are ahead of it.
//! - **A deposed leader** may have applied records that will never commit. It discards its
//!   in-memory state and reloads from disk, as it would after a crash
//!   ([`Replicated::needs_reload`]). A follower's state therefore contains only committed records.
//! - **Followers** have region metadata but no statistics. Stores report all of their regions to a
//!   new leader.
//!
//! # Standalone mode
//!
//! A standalone scheduler is a group of one and uses the same code path. Its log has no Raft terms.
//! No other member can have a conflicting term, so the term is reset at every start without a disk
//! write. When a second member is added, the log is converted to a Raft log by writing a snapshot
//! (see `task.rs`).

mod leadership;
mod log;
mod members;
mod network;
mod priority;
mod ready;
mod task;
mod time;

use std::{collections::VecDeque, time::Duration};

use raft::{
    ConfState, Config, HardState, Message, MessageBody, Node, SnapshotMeta, SnapshotStatus,
};
use runtime::Rng;
use scheduler::{
    ClockSource, Error, Events, LogPosition, Member, Now, Record, RecoveryOutcome, Response,
    Result, ScheduleConfig, Scheduler,
};
use types::{
    ClusterId,
    limits::{SCHEDULER_ELECTION_TICKS, SCHEDULER_LOG_BYTES_WAITING_MAX},
};

use crate::storage::{Batch, GroupLog};
pub use leadership::ApplySettings;
use log::Log;
use members::Promotion;
use task::{Checkpoint, CheckpointReasons, InFlight, Unpersisted};
pub use task::{SnapshotTask, Task, TaskResult};
use time::Ticks;

/// The startup configuration of a scheduler member.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This member's identity. If the address has changed, the new address is replicated to the
    /// group. If the member already has a registered name, the name given here is ignored.
    pub member: Member,
    /// The scheduling configuration to use when this member becomes the leader.
    pub schedule: ScheduleConfig,
    /// The function that overrides `schedule` with the persisted settings that were changed at
    /// runtime.
    pub apply_settings: ApplySettings,
    /// Whether to run ID and TSO recovery before allocating, in case the log was restored from an
    /// old backup.
    pub recover_from_stores: bool,
    /// The random number generator for election timeouts and scheduling tie-breaks.
    pub rng: Rng,
}

/// A member's state as recovered from disk.
#[derive(Debug)]
pub struct PersistedState {
    /// The recovered scheduler state.
    pub scheduler: Scheduler,
    /// The Raft log that follows the state in `scheduler`. `None` if the member has always been
    /// standalone.
    pub group: Option<GroupLog>,
}

/// A member's current role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// The member is a follower or candidate.
    Follower,
    /// The member has won an election, but may not have applied all committed entries yet.
    Elected,
    /// The member is the leader and serves requests.
    Serving,
}

/// The core of one scheduler member.
#[derive(Debug)]
pub struct Replicated {
    settings: Settings,
    scheduler: Scheduler,
    node: Node<Log, RaftRng>,
    role: Role,
    /// Whether the member is standalone and uses the log format without Raft terms.
    is_standalone: bool,
    /// Whether the member lost leadership while serving and must reload from disk.
    needs_reload: bool,
    /// The last vote request that the reload would otherwise lose.
    deferred_vote: Option<Message>,
    /// Records that have been applied but not yet proposed.
    batch: Batch,
    /// The entries that this leader has proposed but not yet committed. Each is given by its Raft
    /// index and the log position after its last record.
    proposed: VecDeque<(u64, LogPosition)>,
    /// The log position up to which records are committed and applied.
    committed: LogPosition,
    /// The index and term of the last applied entry.
    applied: (u64, u64),
    /// The last promotion that this member applied as the leader, until it is confirmed.
    promotion: Option<Promotion>,
    unpersisted: Option<Unpersisted>,
    in_flight: Option<InFlight>,
    checkpoint: Option<Checkpoint>,
    checkpoint_reasons: CheckpointReasons,
    messages: Vec<Message>,
    ticks: Ticks,
    network: network::Network,
    candidates: priority::Candidates,
    process_state: ProcessState,
}

/// In-memory state that survives a reload from disk but not a process restart.
#[derive(Clone, Copy, Debug, Default)]
struct ProcessState {
    /// Whether the log is known not to be a stale backup. This is established once any leader has
    /// allocated IDs or timestamps from the log since this process started.
    is_log_current: bool,
    /// The last Raft log index when the process started.
    last_index_at_start: u64,
    /// Whether this member records events while it is the leader.
    records_events: bool,
    /// Whether this member queues operator events for the shell's log while it is the leader.
    logs_operators: bool,
}

/// Adapts [`Rng`] to the Raft node's random number generator trait.
#[derive(Debug)]
struct RaftRng(Rng);

impl raft::Rng for RaftRng {
    fn range(&mut self, low: u32, high: u32) -> u32 {
        u32::try_from(self.0.range(u64::from(low)..u64::from(high))).unwrap_or(low)
    }
}

/// The hard state that a standalone member assumes at every start.
const STANDALONE: HardState = HardState { term: 1, vote: 0, commit: 1 };

impl Replicated {
    /// Creates a member from its persisted state. A standalone member is already the leader when
    /// this returns.
    ///
    /// # Errors
    /// Returns an error if the persisted Raft log is inconsistent or cannot be decoded.
    pub fn new(persisted: PersistedState, settings: Settings, now: Now) -> Result<Replicated> {
        Replicated::init(persisted, settings, now, None)
    }

    fn init(
        persisted: PersistedState,
        mut settings: Settings,
        now: Now,
        process_state: Option<ProcessState>,
    ) -> Result<Replicated> {
        let PersistedState { scheduler, group } = persisted;
        let id = settings.member.id;
        let is_standalone = group.is_none();
        let group = group.unwrap_or_else(|| GroupLog {
            base: SnapshotMeta {
                index: STANDALONE.commit,
                term: STANDALONE.term,
                conf: ConfState::of_voters([id]),
            },
            hard_state: HardState { vote: id, ..STANDALONE },
            entries: Vec::new(),
        });

        let config = Config {
            election_ticks: SCHEDULER_ELECTION_TICKS,
            applied: group.base.index,
            first_term: STANDALONE.term,
            // Records are applied before they are proposed, so Raft must never reject a proposal
            // for its size. `check_admission` limits the backlog instead, before a request is
            // applied.
            max_entry_bytes: usize::MAX,
            max_uncommitted_bytes: usize::MAX,
            read_mode: time::READ_MODE,
            ..Config::new(id)
        };

        let applied = (group.base.index, group.base.term);
        let log = Log::new(group);
        let last_index_at_start = raft::Storage::last_index(&log);
        let node = Node::new(config, log, RaftRng(settings.rng.fork()))
            .map_err(ready::fatal_raft_error)?;

        let position = scheduler.position();
        let mut member = Replicated {
            settings,
            scheduler,
            node,
            role: Role::Follower,
            is_standalone,
            needs_reload: false,
            deferred_vote: None,
            batch: Batch::new(position),
            proposed: VecDeque::new(),
            committed: position,
            applied,
            promotion: None,
            unpersisted: None,
            in_flight: None,
            checkpoint: None,
            checkpoint_reasons: CheckpointReasons::default(),
            messages: Vec::new(),
            network: network::Network::default(),
            candidates: priority::Candidates::default(),
            ticks: Ticks::new(now.monotonic),
            process_state: process_state
                .unwrap_or(ProcessState { last_index_at_start, ..ProcessState::default() }),
        };

        // A sole voter need not wait for an election timeout.
        if member.node.is_quorum(|voter| voter == id) {
            member.node.campaign();
        }
        member.drain_ready(now)?;
        Ok(member)
    }

    /// Advances the Raft node and the scheduler. The shell must call this every
    /// [`TSO_UPDATE_INTERVAL`](types::limits::TSO_UPDATE_INTERVAL).
    ///
    /// # Errors
    /// Any error is fatal, and the member must stop.
    pub fn tick(&mut self, now: Now) -> Result<()> {
        // A sole member needs no Raft ticks once it is the leader, but it does need them until
        // then. Its campaign at startup fails if its log still lists other members.
        let needs_ticks = self.has_other_members() || self.leader().is_none();
        if needs_ticks && self.ticks.start_if_due(now.monotonic) {
            self.node.tick();
            self.maintain_members();
            self.review_priorities(now.monotonic);
        }

        self.review_network(now.monotonic);
        if self.is_serving() {
            self.scheduler.tick(now);
            self.drain_outbox();
        }
        self.drain_ready(now)
    }

    /// Processes a Raft message from another member. Invalid messages are dropped.
    ///
    /// # Errors
    /// Any error is fatal, and the member must stop. For example, this member's log may conflict
    /// with the sender's log.
    pub fn step(&mut self, message: Message, now: Now) -> Result<()> {
        let vote = matches!(message.body, MessageBody::Vote { .. }).then(|| message.clone());
        if !self.needs_reload {
            match self.node.step(message) {
                Err(error) if error.class() == types::ErrorClass::Fatal => {
                    return Err(ready::fatal_raft_error(error));
                }
                Ok(()) | Err(_) => self.drain_ready(now)?,
            }
        }

        // A deposed leader drops its unpersisted vote. A transferee asks only once, and needs that
        // vote if another member is down or still a learner.
        if self.needs_reload && vote.is_some() {
            self.deferred_vote = vote;
        }
        Ok(())
    }

    /// Records another node's wall clock (see [`Scheduler::report_clock`]).
    pub fn report_clock(&mut self, now: Now, source: ClockSource, clock_ms: u64) {
        self.scheduler.report_clock(now, source, clock_ms);
    }

    /// Reports that a message to member `id` could not be sent.
    ///
    /// # Errors
    /// Any error is fatal, and the member must stop.
    pub fn unreachable(&mut self, id: u64, now: Now) -> Result<()> {
        self.node.report_unreachable(id);
        self.drain_ready(now)
    }

    /// Reports whether a snapshot was delivered to member `id`.
    ///
    /// # Errors
    /// Any error is fatal, and the member must stop.
    pub fn report_snapshot(&mut self, id: u64, is_delivered: bool, now: Now) -> Result<()> {
        let status = if is_delivered { SnapshotStatus::Finished } else { SnapshotStatus::Failed };
        self.node.report_snapshot(id, status);
        self.drain_ready(now)
    }

    /// Applies a request and returns its result together with a log position. The caller must not
    /// send the result until the log is committed up to that position, and must also check
    /// [`may_respond`](Replicated::may_respond).
    ///
    /// # Errors
    /// Returns `NotLeader` if this member is not serving, and `Busy` if too many records are
    /// waiting for the disk. In both cases the request was not applied. Also returns `NotLeader` if
    /// the response [may be stale](Replicated::may_be_stale).
    pub fn handle_request<T>(
        &mut self,
        now: Now,
        call: impl FnOnce(&mut Scheduler, Now) -> Result<Response<T>>,
    ) -> Result<(Result<T>, LogPosition)> {
        self.check_admission()?;
        self.scheduler.report_durable(self.committed);
        let response = call(&mut self.scheduler, now);
        self.drain_outbox();

        let (result, after) = match response {
            Ok(Response { value, after }) => (Ok(value), after),
            // An error depends on all earlier records.
            Err(error) => (Err(error), self.scheduler.position()),
        };
        let after = self.confirm_through_log(after, now.monotonic);
        if self.may_be_stale(after, now.monotonic) {
            Err(self.not_leader())
        } else {
            Ok((result, after))
        }
    }

    /// Returns whether a request at `now` must be rejected because it depends on an entry that is
    /// in flight, and this member has no lease. The followers may have acknowledged that entry long
    /// ago and elected a new leader since, so its commit would not confirm leadership.
    pub fn may_be_stale(&self, after: LogPosition, now: Duration) -> bool {
        let is_in_flight = self.committed < after
            && self.proposed.back().is_some_and(|&(_, proposed)| after <= proposed);
        is_in_flight && !self.holds_lease(now)
    }

    /// Rejects requests if this member is not serving or the log backlog is full.
    fn check_admission(&self) -> Result<()> {
        if !self.is_serving() {
            return Err(self.not_leader());
        }
        if self.batch.len() >= SCHEDULER_LOG_BYTES_WAITING_MAX {
            return Err(Error::Busy { reason: "too many log writes are waiting for the disk" });
        }
        Ok(())
    }

    /// Returns whether a response that was computed before `now` may be sent once `after` is
    /// committed. If `after` is already committed, this member must hold the leader lease to rule
    /// out a newer leader. If `after` is not committed yet, no lease is needed. Either the commit
    /// will confirm leadership, or [`handle_request`](Replicated::handle_request) has checked it.
    pub fn may_respond(&self, after: LogPosition, now: Duration) -> bool {
        self.committed < after || self.holds_lease(now)
    }

    /// Moves new records from the scheduler's outbox into the next batch.
    fn drain_outbox(&mut self) {
        for record in self.scheduler.take_outbox() {
            self.batch.push(&record);
            self.maybe_request_snapshot(&record);
        }
    }

    /// Requests a snapshot if `record` is `ApiModeChosen`. The shell updates the mode in `FORMAT`
    /// once that snapshot is durable.
    fn maybe_request_snapshot(&mut self, record: &Record) {
        if matches!(record, Record::ApiModeChosen(_)) {
            self.request_compaction();
        }
    }

    /// Returns the scheduler state. A follower's state contains only committed records, while the
    /// leader's state may also contain uncommitted records. Region information may be stale.
    pub fn state(&self) -> &Scheduler {
        &self.scheduler
    }

    /// Takes the latest outcome of ID and TSO recovery (see [`Scheduler::take_recovery_outcome`]).
    pub fn take_recovery_outcome(&mut self) -> Option<RecoveryOutcome> {
        self.scheduler.take_recovery_outcome()
    }

    /// Makes this member record events whenever it is the leader.
    pub fn record_events(&mut self) {
        self.process_state.records_events = true;
        self.scheduler.record_events();
    }

    /// Takes the recorded events (see [`Scheduler::take_events`]).
    pub fn take_events(&mut self) -> Events {
        self.scheduler.take_events()
    }

    /// Makes this member queue operator events for the shell's log whenever it is the leader.
    pub(crate) fn enable_operator_log(&mut self) {
        self.process_state.logs_operators = true;
        self.scheduler.enable_operator_log();
    }

    /// Takes the operator events that the shell has not logged yet.
    pub(crate) fn take_unlogged_events(&mut self) -> Events {
        self.scheduler.take_unlogged_events()
    }

    /// Returns the cluster ID.
    pub fn cluster_id(&self) -> ClusterId {
        self.scheduler.cluster_id()
    }

    /// Returns the log position up to which records are committed and applied on this member.
    pub fn committed(&self) -> LogPosition {
        self.committed
    }

    /// Returns whether this member is the leader and is serving requests.
    pub fn is_serving(&self) -> bool {
        self.role == Role::Serving && !self.needs_reload
    }

    /// Returns whether this member lost leadership while serving. A deposed member does no further
    /// work, and its pending responses must not be sent. The shell must reopen the member's files
    /// and call [`reload`](Replicated::reload).
    pub fn needs_reload(&self) -> bool {
        self.needs_reload
    }

    /// Returns the ID of the current leader, if known.
    pub fn leader(&self) -> Option<u64> {
        Some(self.node.role().leader).filter(|&leader| leader != 0)
    }

    /// Returns this member's Raft term.
    pub fn term(&self) -> u64 {
        self.node.term()
    }

    /// Returns the status of this member's Raft node.
    pub fn raft_status(&self) -> raft::Status {
        self.node.status()
    }

    /// Returns a `NotLeader` error with a hint for the current leader, if known.
    pub fn not_leader(&self) -> Error {
        Error::NotLeader { leader: self.leader().filter(|&leader| leader != self.node.id()) }
    }

    /// Takes the outbound Raft messages. Delivery may be unreliable.
    pub fn take_messages(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.messages)
    }

    /// Returns whether the group has any other members.
    fn has_other_members(&self) -> bool {
        let conf = self.node.conf();
        conf.members() != [self.node.id()]
    }
}
