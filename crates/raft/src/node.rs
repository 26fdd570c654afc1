//! The [`Node`] type and its main entry points. Operations that change the node end with an
//! invariant check.
//!
//! This module dispatches inputs. The protocol logic is in the topic modules, such as `election.rs`
//! and `replication.rs`.

use bytes::Bytes;
use types::marks::sometimes;

use crate::{
    config::{Config, ReadMode},
    entry::{Entry, EntryKind, HardState},
    error::{Error, ProposeError},
    invariants::InvariantState,
    log::{self, Log},
    membership::{ConfChange, ConfState},
    message::{Message, MessageBody, RejectHint},
    quorum,
    read::Lease,
    ready::{ReadState, RoleKind, RoleState, SnapshotStatus},
    role::Role,
    storage::Storage,
    transfer::Transfer,
};

/// A source of random numbers for election timeouts. It is injected so that runs are reproducible.
pub trait Rng {
    /// Returns a random number in `low..high`. Requires `low < high`.
    fn range(&mut self, low: u32, high: u32) -> u32;
}

/// A node in a Raft group. It is passive: the driver feeds it inputs and carries out the work
/// returned by [`Node::ready`].
#[derive(Debug)]
pub struct Node<S, R> {
    pub(crate) config: Config,
    pub(crate) rng: R,
    pub(crate) log: Log<S>,
    pub(crate) conf: ConfState,
    pub(crate) term: u64,
    /// The candidate that this node voted for in `term`, or 0 if none.
    pub(crate) vote: u64,
    /// The leader of `term`, or 0 if unknown.
    pub(crate) leader: u64,
    pub(crate) role: Role,

    /// The number of ticks since the node was created.
    pub(crate) now: u64,
    /// Ticks since the election timer was last reset.
    pub(crate) election_elapsed: u32,
    /// The randomized election timeout. The node campaigns when `election_elapsed` reaches it.
    pub(crate) election_timeout: u32,
    /// The additional ticks for which this node awaits the result of an election that it voted in.
    pub(crate) election_backoff: u32,
    /// Ticks since the last message from any leader. While this is below `election_ticks`, the node
    /// has promised not to vote. Leases depend on that promise, so a term change does not reset
    /// this counter.
    pub(crate) ticks_since_leader: u32,

    /// The highest commit index reported by another node. A reset node accepts only the index of
    /// its barrier.
    pub(crate) peer_commit: u64,

    /// Read index requests that were forwarded to the leader and await a response.
    pub(crate) forwarded_reads: Vec<ForwardedRead>,
    /// The ID for the next forwarded read index request.
    pub(crate) next_read_id: u64,

    pub(crate) messages: Vec<Message>,
    pub(crate) messages_after_persist: Vec<Message>,
    pub(crate) reads: Vec<ReadState>,
    pub(crate) reads_rejected: Vec<u64>,
    /// The sequence number of the last Ready.
    pub(crate) ready_number: u64,
    /// The hard state and role most recently returned in a Ready.
    pub(crate) prev_hard_state: HardState,
    pub(crate) prev_role: RoleState,
    #[cfg_attr(
        not(any(debug_assertions, feature = "sim")),
        expect(dead_code, reason = "only read when invariant checks are compiled in")
    )]
    pub(crate) invariant_state: InvariantState,
}

/// A read index request that a follower has forwarded to the leader.
#[derive(Debug)]
pub(crate) struct ForwardedRead {
    pub(crate) id: u64,
    pub(crate) context: u64,
    pub(crate) sent_at: u64,
}

/// A point-in-time view of a node's state, for diagnostics, metrics and scheduling.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The node ID.
    pub id: u64,
    /// The current term.
    pub term: u64,
    /// The candidate that the node voted for in `term`, or 0 if none.
    pub vote: u64,
    /// The current role.
    pub role: RoleKind,
    /// The current leader, or 0 if unknown.
    pub leader: u64,
    /// The index of the first entry that has not been compacted.
    pub first_index: u64,
    /// The index of the last log entry.
    pub last_index: u64,
    /// The highest index that is durable on this node.
    pub persisted: u64,
    /// The commit index.
    pub committed: u64,
    /// The highest index that the driver has applied.
    pub applied: u64,
    /// The current configuration.
    pub conf: ConfState,
    /// The replication progress of each member, including the leader, sorted by ID. Empty unless
    /// this node is the leader.
    pub peers: Vec<PeerStatus>,
    /// The target of the pending leader transfer, or 0 if none.
    pub transferee: u64,
    /// Whether this node is the leader and holds a valid lease.
    pub has_lease: bool,
}

/// The replication progress of one member, as tracked by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The member's node ID.
    pub id: u64,
    /// The highest index that the member is known to have persisted.
    pub matched: u64,
    /// The index of the next entry to send to the member.
    pub next: u64,
    /// The highest commit index that the member has reported.
    pub committed: u64,
    /// The replication state.
    pub kind: ProgressKind,
    /// Whether the member has requested a snapshot, or is being sent one.
    pub needs_snapshot: bool,
    /// Whether the driver has [suspended](Node::suspend_replication) replication to the member.
    pub is_suspended: bool,
    /// Whether the member has responded since the last quorum check.
    pub is_active: bool,
    /// Ticks since the member's last response. Always 0 for the leader itself.
    pub ticks_since_contact: u64,
}

/// The replication state of a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ProgressKind {
    /// The match index is unknown, so the leader sends one append at a time.
    Probe,
    /// The match index is known, so the leader pipelines appends.
    Replicate,
    /// A snapshot is in flight.
    Snapshot,
}

impl<S: Storage, R: Rng> Node<S, R> {
    /// Creates a follower from the state in `storage`.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if the settings are invalid, [`Error::State`] if the stored state
    /// is inconsistent, and [`Error::Storage`] if it cannot be read.
    pub fn new(config: Config, storage: S, mut rng: R) -> Result<Node<S, R>, Error> {
        config.validate()?;

        let (hard_state, conf) = storage.initial_state()?;
        // A node that has not joined its group yet has an empty configuration.
        if conf != ConfState::default() {
            conf.check().map_err(Error::State)?;
        }

        let mut log = Log::new(storage, hard_state.commit, config.applied).map_err(Error::State)?;
        log.find_conf_changes(config.max_apply_bytes)?;
        log.needs_snapshot = hard_state.vote == HardState::VOTE_LOST;
        if hard_state.term < log.last_term()? {
            return Err(Error::State(
                "hard state term is below the last log term: the hard state was lost",
            ));
        }

        // Read request IDs must not repeat after a restart. They are not persisted, so start from a
        // random epoch.
        let epoch = u64::from(rng.range(0, u32::MAX));
        let prev_hard_state = HardState { commit: log.committed(), ..hard_state };

        // Before the restart, this node may have promised not to vote, and a leader's lease may
        // still depend on that promise. This applies even if the node voted for itself, because
        // another candidate may have won the election. A reset node may have forgotten its term.
        let is_reset = hard_state.vote == HardState::VOTE_LOST;
        let has_promised = matches!(config.read_mode, ReadMode::Lease { .. })
            && (hard_state.term > config.first_term || is_reset);

        let mut node = Node {
            rng,
            log,
            conf,
            term: hard_state.term,
            vote: hard_state.vote,
            leader: 0,
            role: Role::Follower,
            now: 0,
            election_elapsed: 0,
            election_timeout: 0,
            election_backoff: 0,
            ticks_since_leader: if has_promised { 0 } else { config.election_ticks },
            peer_commit: 0,
            forwarded_reads: Vec::new(),
            next_read_id: epoch << 32,
            messages: Vec::new(),
            messages_after_persist: Vec::new(),
            reads: Vec::new(),
            reads_rejected: Vec::new(),
            ready_number: 0,
            prev_hard_state,
            prev_role: RoleState::default(),
            invariant_state: InvariantState::default(),
            config,
        };

        // No other node can hold a lease in a group with a sole voter, so the promise is void.
        if has_promised && node.is_sole_voter() && !is_reset {
            node.ticks_since_leader = node.config.election_ticks;
        }
        node.reset_election_timeout();
        node.check_invariants();
        Ok(node)
    }

    /// Advances the logical clock by one tick. After a pause, the driver must deliver all overdue
    /// ticks before any other input.
    pub fn tick(&mut self) {
        self.now += 1;
        self.ticks_since_leader = self.ticks_since_leader.saturating_add(1);
        match self.role {
            Role::Leader(_) => self.tick_leader(),
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => self.tick_election(),
        }

        // Do housekeeping only once per heartbeat interval, so that an idle tick touches little
        // memory.
        if self.now.is_multiple_of(u64::from(self.config.heartbeat_ticks)) {
            self.expire_forwarded_reads();
            self.log.shrink(log::IDLE_CAPACITY);
        }
        self.check_invariants();
    }

    /// Prepares the node for a period without ticks while its group is idle.
    ///
    /// Leases and promises are measured in ticks, so the driver keeps their time until it calls
    /// [`Node::resume`]. Returns the age of the leader's lease, or of the follower's promise not to
    /// vote. Meanwhile a leader has no lease, and a follower's promise does not expire.
    pub fn hibernate(&mut self) -> Option<u64> {
        let lease = self.lease();
        self.invalidate_lease();
        let Role::Leader(leader) = &mut self.role else {
            return Some(std::mem::take(&mut self.ticks_since_leader).into());
        };
        leader.heartbeat_elapsed = 0;
        if let Lease::Ticks(age) = lease { Some(age) } else { None }
    }

    /// Restores a lease or a promise after [`Node::hibernate`]. It began `age` ticks ago.
    pub fn resume(&mut self, age: u64) {
        let Role::Leader(leader) = &mut self.role else {
            self.ticks_since_leader = u32::try_from(age).unwrap_or(u32::MAX);
            return;
        };
        if let Some(since) = self.now.checked_sub(age) {
            leader.reads.extend_lease(since);
        }
    }

    /// Frees buffers that an idle node does not need.
    pub fn shrink(&mut self) {
        self.log.shrink(0);
        if let Role::Leader(leader) = &mut self.role {
            for progress in &mut leader.progress {
                progress.shrink(0);
            }
            leader.reads.shrink();
        }
    }

    /// Advances the election timer by `ticks`, the time that the node spent hibernating without
    /// contact from the leader. Does nothing on a leader.
    pub fn add_missed_ticks(&mut self, ticks: u32) {
        if !matches!(self.role, Role::Leader(_)) {
            self.election_elapsed = self.election_elapsed.saturating_add(ticks);
        }
    }

    /// Returns whether the node may need ticks to make progress. It needs them while a read, leader
    /// transfer, conf change or election is pending, and while no leader is known.
    pub fn needs_ticks(&self) -> bool {
        let has_pending_leader_work = self.role.leader().is_some_and(|leader| {
            leader.transfer.is_some()
                || leader.removed_at.is_some()
                || self.log.held_removal().is_some()
                || leader.reads.len() > 0
        });
        let is_electing = matches!(self.role, Role::PreCandidate(_) | Role::Candidate(_));
        has_pending_leader_work || is_electing || self.conf.is_joint() || self.leader == 0
    }

    /// Processes a message from a peer. A message that is rejected with an [`Error`] may advance
    /// the term, but it does not change the log.
    pub fn step(&mut self, message: Message) -> Result<(), Error> {
        let result = message.check().and_then(|()| self.dispatch(message));
        self.check_invariants();
        result
    }

    /// Checks the message's recipient and term, then calls its handler.
    pub(crate) fn dispatch(&mut self, message: Message) -> Result<(), Error> {
        if message.to != self.config.id {
            return Err(Error::Misrouted { to: message.to, id: self.config.id });
        }
        if self.is_reset() {
            return self.dispatch_while_reset(message);
        }
        if !self.check_message_term(&message) {
            return Ok(());
        }

        let Message { from, term, body, .. } = message;
        if body.is_from_leader() {
            self.record_leader_contact(from)?;
        }

        match body {
            MessageBody::Append { index, log_term, entries, commit } => {
                self.on_append(from, index, log_term, entries, commit)
            }
            MessageBody::AppendResponse { index, commit, reject } => {
                self.on_append_response(from, index, commit, reject)
            }
            MessageBody::Vote { last_index, last_term, commit, commit_term, transfer } => {
                self.on_vote(from, last_index, last_term, transfer)?;
                self.on_committed(commit, commit_term)
            }
            MessageBody::PreVote { last_index, last_term, commit, commit_term } => {
                self.on_pre_vote(from, term, last_index, last_term)?;
                self.on_committed(commit, commit_term)
            }
            MessageBody::VoteResponse { granted } => self.on_vote_response(from, granted),
            MessageBody::PreVoteResponse { granted } => {
                self.on_pre_vote_response(from, term, granted)
            }
            MessageBody::Committed { index, term } => self.on_committed(index, term),
            MessageBody::Heartbeat { commit, round } => self.on_heartbeat(from, commit, round),
            MessageBody::HeartbeatResponse { round } => self.on_heartbeat_response(from, round),
            MessageBody::Snapshot(snapshot) => self.on_snapshot(from, *snapshot),
            MessageBody::TimeoutNow => self.on_timeout_now(from),
            MessageBody::TransferLeader { target } => self.on_transfer_leader(from, target),
            MessageBody::ReadIndex { id } => self.on_read_index(from, id),
            MessageBody::Barrier { id } => self.on_barrier(from, id),
            MessageBody::ReadIndexResponse { id, index } => self.on_read_index_response(id, index),
        }
    }

    /// Proposes a command and returns the index and term of its entry. The proposal succeeds if an
    /// entry with that index and term is committed. The proposal is lost if the committed entry at
    /// that index has a different term.
    ///
    /// Nothing is sent until the next [`Node::ready`], so proposals made between two Readies are
    /// batched.
    pub fn propose(&mut self, data: Bytes) -> Result<(u64, u64), ProposeError> {
        self.propose_batch([data]).map(|(indexes, term)| (indexes.start, term))
    }

    /// Proposes several commands, appending either all or none of them. Returns their index range
    /// and term. See [`Node::propose`].
    pub fn propose_batch(
        &mut self,
        data: impl IntoIterator<Item = Bytes>,
    ) -> Result<(std::ops::Range<u64>, u64), ProposeError> {
        let result = self.propose_normal(data);
        self.check_invariants();
        result
    }

    /// Proposes a conf change and returns the index and term of its entry. Any earlier conf change
    /// must have been applied. An empty change leaves a joint configuration.
    pub fn propose_conf_change(&mut self, change: ConfChange) -> Result<(u64, u64), ProposeError> {
        let result = self.propose_change(&change);
        self.check_invariants();
        result
    }

    /// Reports that a message to `peer` could not be sent. The leader stops pipelining and probes
    /// the peer.
    pub fn report_unreachable(&mut self, peer: u64) {
        self.on_unreachable(peer);
        self.check_invariants();
    }

    /// Reports the outcome of sending a snapshot to `peer`. The leader sends no appends to a peer
    /// while its snapshot is in flight.
    pub fn report_snapshot(&mut self, peer: u64, status: SnapshotStatus) {
        self.on_snapshot_sent(peer, status);
        self.check_invariants();
    }

    /// Repeats the reads for which [`Storage::try_entries`] has returned `None`.
    pub fn retry_entries(&mut self) {
        self.log.pause_delivery(false);
        if let Role::Leader(leader) = &mut self.role {
            leader.must_send_appends = true;
        }
    }

    /// Returns the index of the first committed entry in the next Ready, if it has any.
    pub fn next_to_deliver(&self) -> Option<u64> {
        self.log.deliverable().map(|(low, _)| low)
    }

    /// Reports that the driver has applied all entries up to `index`.
    ///
    /// # Panics
    /// Panics if `index` has not been delivered in a Ready.
    pub fn applied(&mut self, index: u64) {
        self.log.apply_to(index);
        self.maybe_leave_joint();
        self.check_invariants();
    }

    /// Returns the node's status. This allocates, so avoid it on hot paths.
    pub fn status(&self) -> Status {
        let leader = self.role.leader();
        Status {
            id: self.config.id,
            term: self.term,
            vote: self.vote,
            role: self.role.kind(),
            leader: self.leader,
            first_index: self.log.first_index(),
            last_index: self.log.last_index(),
            persisted: self.log.persisted(),
            committed: self.log.committed(),
            applied: self.log.applied(),
            conf: self.conf.clone(),
            peers: self.peers().collect(),
            transferee: leader
                .and_then(|leader| leader.transfer.as_ref())
                .map_or(0, Transfer::target),
            has_lease: self.has_lease(),
        }
    }

    /// Returns the replication progress of each member, including the leader, sorted by ID. Empty
    /// unless this node is the leader.
    pub fn peers(&self) -> impl Iterator<Item = PeerStatus> + '_ {
        let progress = self.role.leader().map_or(&[][..], |leader| &leader.progress);
        progress.iter().map(|progress| PeerStatus {
            id: progress.id,
            matched: progress.matched,
            next: progress.next,
            committed: progress.committed,
            kind: progress.kind(),
            needs_snapshot: progress.needs_snapshot || progress.kind() == ProgressKind::Snapshot,
            is_suspended: progress.is_suspended,
            is_active: progress.is_active,
            ticks_since_contact: if progress.id == self.config.id {
                0
            } else {
                self.now.saturating_sub(progress.last_contact)
            },
        })
    }

    /// Returns the index of the first entry that has not been compacted.
    pub fn first_index(&self) -> u64 {
        self.log.first_index()
    }

    /// Returns the index of the last log entry.
    pub fn last_index(&self) -> u64 {
        self.log.last_index()
    }

    /// Returns the node ID.
    pub fn id(&self) -> u64 {
        self.config.id
    }

    /// Returns the current term.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns the current role and leader.
    pub fn role(&self) -> RoleState {
        RoleState { role: self.role.kind(), leader: self.leader }
    }

    /// Returns the configuration as of the last applied conf change or restored snapshot.
    pub fn conf(&self) -> &ConfState {
        &self.conf
    }

    /// Returns whether the voters for which `agrees` is true form a quorum. A joint configuration
    /// needs a majority of both voter sets.
    pub fn is_quorum(&self, agrees: impl Fn(u64) -> bool) -> bool {
        quorum::has_quorum(&self.conf, agrees)
    }

    /// Returns the term of the entry at `index`, or `None` if it is unavailable.
    pub fn log_term(&self, index: u64) -> Option<u64> {
        self.log.term(index).ok()
    }

    /// Returns the underlying storage.
    pub fn storage(&self) -> &S {
        &self.log.storage
    }

    /// Returns the underlying storage mutably, so that the driver can write a Ready to it.
    pub fn storage_mut(&mut self) -> &mut S {
        &mut self.log.storage
    }

    /// Compares the message's term with the local term, and becomes a follower if the message has a
    /// newer term. Returns whether the message should be processed further.
    pub(crate) fn check_message_term(&mut self, message: &Message) -> bool {
        if message.term == self.term {
            return true;
        }

        if message.term < self.term {
            // Committed entries stay committed, so this message is valid even from a stale term.
            if matches!(message.body, MessageBody::Committed { .. }) {
                return true;
            }
            if matches!(message.body, MessageBody::VoteResponse { granted: true }) {
                self.record_late_vote();
            }
            self.respond_to_stale_term(message);
            return false;
        }

        // The message has a newer term.
        match &message.body {
            MessageBody::Vote { transfer: false, .. } | MessageBody::PreVote { .. }
                if self.has_promised_not_to_vote() =>
            {
                sometimes!("raft: vote request ignored while leader is active");
                false
            }
            // Pre-vote requests and grants carry a future term, which must not be adopted.
            MessageBody::PreVote { .. } => true,
            MessageBody::PreVoteResponse { granted: true } => true,
            body => {
                let leader = if body.is_from_leader() { message.from } else { 0 };
                self.become_follower(message.term, leader);
                true
            }
        }
    }

    /// Responds to a request from a stale term, so that the sender learns the current term. Other
    /// stale messages are ignored.
    fn respond_to_stale_term(&mut self, message: &Message) {
        let body = match message.body {
            MessageBody::Append { .. } => {
                // Respond with index 0 instead of the append's index. The sender may since have
                // become leader of the current term, and a leader ignores a rejection of index 0 as
                // stale.
                let reject = Some(RejectHint { index: 0, term: 0 });
                MessageBody::AppendResponse { index: 0, commit: 0, reject }
            }
            // Do not echo the round number. The sender may since have become leader of the current
            // term. Round numbers restart in each term, so an old number could confirm a new round.
            MessageBody::Heartbeat { .. } => {
                self.report_slow_campaign(message);
                MessageBody::HeartbeatResponse { round: 0 }
            }
            MessageBody::Snapshot(_) => {
                let commit = self.log.committed();
                MessageBody::AppendResponse { index: commit, commit, reject: None }
            }
            MessageBody::Vote { .. } => MessageBody::VoteResponse { granted: false },
            MessageBody::PreVote { .. } => MessageBody::PreVoteResponse { granted: false },
            _ => return,
        };

        self.send(message.from, body);
    }

    /// Queues a message in the current term.
    ///
    /// A leader's messages can be sent before its Ready is persisted, because its term and vote
    /// were durable before it was elected. In other roles, a message may acknowledge a vote or
    /// entries, so it is not sent until the Ready is persisted.
    pub(crate) fn send(&mut self, to: u64, body: MessageBody) {
        let message = Message { from: self.config.id, to, term: self.term, body };
        match self.role {
            Role::Leader(_) => self.messages.push(message),
            _ => self.messages_after_persist.push(message),
        }
    }

    /// Appends an entry in the leader's current term and returns its index.
    pub(crate) fn append_entry(&mut self, kind: EntryKind, data: Bytes) -> u64 {
        let index = self.log.last_index() + 1;
        self.log.push(Entry { term: self.term, index, kind, data });

        // A group may hibernate before its next tick, and keep a sample from long ago.
        self.finish_latency_sample();
        if let Role::Leader(leader) = &mut self.role {
            leader.append_times.record(index, self.now);
            leader.follower_latency.on_append(index, self.now);
        }
        index
    }
}
