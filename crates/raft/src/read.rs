//! Linearizable reads that bypass the log (thesis 6.4).
//!
//! # ReadIndex
//!
//! A **read index** is the commit index of a leader that has confirmed its leadership after the
//! read arrived. The leader starts a heartbeat round. Once a quorum acknowledges the round in the
//! same term, no other leader can have been elected before the round started. The round's reads can
//! then be served at their read index. All queued reads share the next round. Rounds are numbered,
//! because a response to an earlier round proves nothing about a later read.
//!
//! # Lease reads
//!
//! A **lease** avoids the heartbeat round. A follower that has heard from its leader grants no
//! votes until an election timeout has elapsed. Once a quorum acknowledges a round, no other leader
//! can be elected until an election timeout after the round was *sent*. The lease is shortened to
//! allow for clock drift: with `drift_percent` d, it is valid while
//! `elapsed × (100 + d) ≤ 100 × ticks`. When a quorum acknowledges an entry, the lease is also
//! extended, starting from the tick at which the entry was appended (see `appended.rs`).
//!
//! Ticks are coarse. The current tick is already partly over, and a follower's promise may start
//! just before a tick ends. The leader therefore adds one tick to `elapsed`, and `ticks` must be
//! less than the election timeout.
//!
//! Sending `TimeoutNow` ends the lease, because voters do not wait in a transfer election. That
//! message can be delayed arbitrarily, so the leader has no lease for the rest of its term.
//!
//! Both kinds of read require the leader to have committed an entry in its term. Until then, its
//! commit index may be behind writes that an earlier leader acknowledged.

use std::collections::VecDeque;

use types::marks::{mutant, sometimes};

use crate::{
    appended::AppendTimes,
    config::{Config, ReadMode},
    error::{Error, ReadError},
    message::MessageBody,
    node::{ForwardedRead, Node, Rng},
    progress::ProgressState,
    quorum,
    ready::ReadState,
    role::Role,
    storage::Storage,
};

/// The maximum number of pending reads per node. Further reads are rejected. A driver with this
/// many concurrent reads should batch them into one read index request.
const PENDING_READS_MAX: usize = 1 << 16;

/// The maximum number of unconfirmed heartbeat rounds whose send tick is tracked. Older rounds do
/// not extend the lease, because a lease based on them would already have expired.
const ROUNDS_MAX: usize = 64;

/// A leader's permission to serve reads locally, without contacting other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lease {
    /// There is no lease.
    #[default]
    None,
    /// A quorum has acknowledged a heartbeat round or entry that was sent this many ticks ago. 0
    /// means the current tick.
    Ticks(u64),
    /// This node is the only voter, so it forms a quorum by itself.
    SoleVoter,
}

/// A leader's pending reads and lease state.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    /// The most recently started heartbeat round.
    round: u64,
    /// The latest round that a quorum has acknowledged.
    confirmed: u64,
    /// The unconfirmed rounds, each with the tick at which it started. Tracked only in lease mode.
    unconfirmed_rounds: VecDeque<(u64, u64)>,
    /// The tick at which the lease starts. A quorum has promised not to vote from this tick
    /// onwards.
    lease_start: Option<u64>,
    /// Reads waiting for their round to be confirmed, in round order.
    waiting: VecDeque<PendingRead>,
    /// Reads queued for the next round.
    queued: Vec<Origin>,
    /// Whether a follower has requested a read index in this term.
    pub(crate) serves_followers: bool,
}

#[derive(Debug)]
struct PendingRead {
    round: u64,
    index: u64,
    origin: Origin,
}

/// The source of a read index request.
#[derive(Clone, Copy, Debug)]
enum Origin {
    /// The local driver.
    Local { context: u64 },
    /// A follower that forwarded the request.
    Peer { from: u64, id: u64 },
}

impl Reads {
    pub(crate) fn confirmed_round(&self) -> u64 {
        self.confirmed
    }

    pub(crate) fn last_round(&self) -> u64 {
        self.round
    }

    /// Starts a heartbeat round, assigns all queued reads to it, and returns its number.
    pub(crate) fn begin_round(&mut self, now: u64, committed: u64, config: &Config) -> u64 {
        self.round += 1;
        if matches!(config.read_mode, ReadMode::Lease { .. }) {
            if self.unconfirmed_rounds.len() == ROUNDS_MAX {
                self.unconfirmed_rounds.pop_front();
            }
            self.unconfirmed_rounds.push_back((self.round, now));
        }

        for origin in self.queued.drain(..) {
            self.waiting.push_back(PendingRead { round: self.round, index: committed, origin });
        }
        self.round
    }

    /// Extends the lease so that it runs from tick `since`. A quorum must have promised not to vote
    /// from that tick onwards.
    pub(crate) fn extend_lease(&mut self, since: u64) {
        self.lease_start = self.lease_start.max(Some(since));
    }

    /// Frees spare buffer capacity.
    pub(crate) fn shrink(&mut self) {
        self.unconfirmed_rounds.shrink_to_fit();
        self.waiting.shrink_to_fit();
        self.queued.shrink_to_fit();
    }

    /// Returns whether any read is waiting for an in-flight round.
    pub(crate) fn has_inflight(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len() + self.queued.len()
    }
}

impl<S: Storage, R: Rng> Node<S, R> {
    /// Requests a read index. Once that index is applied, the state machine reflects every write
    /// committed before this call. A follower forwards the request to its leader.
    ///
    /// The result appears with `context` in the `reads` or `reads_rejected` field of a later
    /// [`Ready`](crate::Ready). It may never appear if messages are lost. Contexts do not have to
    /// be unique.
    pub fn read_index(&mut self, context: u64) -> Result<(), ReadError> {
        let result = match self.role {
            Role::Leader(_) => self.handle_read(Origin::Local { context }),
            _ => self.forward_read(context),
        };
        self.check_invariants();
        result
    }

    /// Forwards a local read index request to the leader.
    fn forward_read(&mut self, context: u64) -> Result<(), ReadError> {
        if self.leader == 0 || self.is_reset() {
            return Err(ReadError::NoLeader);
        }
        if self.forwarded_reads.len() >= PENDING_READS_MAX {
            return Err(ReadError::Busy);
        }

        let id = self.next_read_id;
        self.next_read_id += 1;
        self.forwarded_reads.push(ForwardedRead { id, context, sent_at: self.now });
        self.send_without_fsync(self.leader, MessageBody::ReadIndex { id });
        Ok(())
    }

    /// Handles a read index request on the leader.
    fn handle_read(&mut self, origin: Origin) -> Result<(), ReadError> {
        let committed = self.log.committed();
        let has_lease = self.has_lease();
        let Role::Leader(leader) = &mut self.role else { return Err(ReadError::NoLeader) };
        if !leader.has_committed_in_term(&self.log) && !mutant!("read_before_first_commit") {
            sometimes!("raft: read rejected before first commit in term");
            return Err(ReadError::NotReady);
        }

        if matches!(origin, Origin::Peer { .. }) {
            leader.reads.serves_followers = true;
        }

        // With a lease, or as the sole voter, the leader needs no confirmation from its peers.
        let id = self.config.id;
        if has_lease || quorum::has_quorum(&self.conf, |member| member == id) {
            if has_lease {
                sometimes!("raft: read served from lease");
            }
            self.respond_to_read(origin, Some(committed));
            return Ok(());
        }

        // Otherwise the read waits for the next heartbeat round.
        if leader.reads.len() >= PENDING_READS_MAX {
            return Err(ReadError::Busy);
        }
        leader.reads.queued.push(origin);
        Ok(())
    }

    fn respond_to_read(&mut self, origin: Origin, index: Option<u64>) {
        match (origin, index) {
            (Origin::Local { context }, Some(index)) => {
                self.reads.push(ReadState { context, index, term: self.term });
            }
            (Origin::Local { context }, None) => self.reads_rejected.push(context),
            (Origin::Peer { from, id }, index) => {
                self.send(from, MessageBody::ReadIndexResponse { id, index });
            }
        }
    }

    /// Returns whether this node is the leader and holds a lease that lasts at least until the end
    /// of the current tick.
    pub(crate) fn has_lease(&self) -> bool {
        let ReadMode::Lease { ticks, drift_percent } = self.config.read_mode else { return false };
        let Some(from) = self.role.leader().and_then(|leader| leader.reads.lease_start) else {
            return false;
        };

        // Count the current tick in full, and allow for clock drift.
        let elapsed = self.now + 1 - from;
        elapsed * (100 + u64::from(drift_percent)) <= 100 * u64::from(ticks)
            && self.may_hold_lease()
    }

    /// Returns whether this node is the leader, and may rely on its followers' promises not to vote.
    pub fn may_hold_lease(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        if matches!(self.config.read_mode, ReadMode::Index)
            || (leader.sent_timeout_now && !mutant!("lease_kept_on_transfer"))
            || !leader.has_committed_in_term(&self.log)
        {
            return false;
        }

        // A conf change may remove this leader and leave a single voter. A sole voter does not wait
        // for leases to expire after it restarts. Suspend the lease as soon as other nodes can
        // learn that the change is committed.
        let has_unapplied_conf_change = leader.pending_conf_index > leader.term_start_index
            && self.log.applied() < leader.pending_conf_index
            && leader.pending_conf_index <= self.log.committed();
        !has_unapplied_conf_change && leader.removed_at.is_none()
    }

    /// Adapts the heartbeat interval and the lease duration to members with a shorter election
    /// timeout. The duration also applies to the current lease.
    ///
    /// # Panics
    /// Panics if the resulting [`Config`] is invalid.
    pub fn set_timing(&mut self, heartbeat_ticks: u32, read_mode: ReadMode) {
        self.config.heartbeat_ticks = heartbeat_ticks;
        self.config.read_mode = read_mode;
        self.config.validate().expect("timing should fit the election timeout");
    }

    /// Returns the current lease, so that other threads can serve local reads.
    ///
    /// Each reader thread must check expiry with its own clock. The lease runs from the start of
    /// the tick in which the heartbeat round was sent. Its duration must be less than the election
    /// timeout, minus one tick and a margin for clock drift. A leader has no lease until it has
    /// committed an entry in its term.
    pub fn lease(&self) -> Lease {
        let Role::Leader(leader) = &self.role else { return Lease::None };
        let id = self.config.id;
        if self.conf.voters.len() == 1 && quorum::has_quorum(&self.conf, |member| member == id) {
            return if leader.has_committed_in_term(&self.log) {
                Lease::SoleVoter
            } else {
                Lease::None
            };
        }

        match leader.reads.lease_start {
            Some(from) if self.has_lease() => Lease::Ticks(self.now - from),
            Some(_) | None => Lease::None,
        }
    }

    /// Returns whether this node is the leader and a follower has requested a read index in the
    /// current term.
    ///
    /// A follower may have applied more entries than the leader. Once this returns true, the driver
    /// must therefore apply all committed entries before it serves a lease read. Otherwise the
    /// leader could return older data than a follower has already returned.
    ///
    /// A follower whose read index comes from an earlier term must not expose entries of the
    /// current term (see [`ReadState::term`]).
    pub fn serves_followers(&self) -> bool {
        self.role.leader().is_some_and(|leader| leader.reads.serves_followers)
    }

    /// Returns the commit index.
    pub fn committed(&self) -> u64 {
        self.log.committed()
    }

    /// Returns whether reads are queued and no earlier read is waiting for an in-flight round.
    pub(crate) fn needs_read_round(&self) -> bool {
        self.role.leader().is_some_and(|leader| {
            !leader.reads.queued.is_empty() && leader.reads.waiting.is_empty()
        })
    }

    /// Starts a heartbeat round for the queued reads, unless earlier reads are still waiting for an
    /// in-flight round.
    pub(crate) fn send_read_round(&mut self) {
        if self.needs_read_round() {
            self.broadcast_heartbeat();
        }
    }

    /// Finds the latest round that a quorum has acknowledged, extends the lease, and completes the
    /// reads up to that round.
    pub(crate) fn confirm_rounds(&mut self) {
        let id = self.config.id;
        let Role::Leader(leader) = &mut self.role else { return };

        // The leader implicitly acknowledges every round that it has started.
        let last = leader.reads.round;
        let confirmed = quorum::quorum_value(&self.conf, |member| match leader.get(member) {
            Some(_) if member == id => last,
            Some(progress) => progress.acked_round,
            None => 0,
        });
        let reads = &mut leader.reads;
        if confirmed <= reads.confirmed {
            return;
        }
        reads.confirmed = confirmed;

        while let Some((_, since)) =
            reads.unconfirmed_rounds.pop_front_if(|(round, _)| *round <= confirmed)
        {
            reads.extend_lease(since);
        }

        while let Role::Leader(leader) = &mut self.role
            && let Some(waiting) = leader.reads.waiting.pop_front_if(|read| read.round <= confirmed)
        {
            self.respond_to_read(waiting.origin, Some(waiting.index));
        }
    }

    /// Handles a read index request from a follower.
    pub(crate) fn on_read_index(&mut self, from: u64, id: u64) -> Result<(), Error> {
        let Role::Leader(leader) = &self.role else {
            return Ok(()); // The follower retries once it knows the new leader.
        };
        if !self.conf.contains(from) {
            return Err(Error::UnknownPeer { from });
        }

        // A snapshot can take minutes, and the follower cannot tell that it is waiting for one.
        let awaits_snapshot = leader.get(from).is_some_and(|progress| {
            matches!(progress.state, ProgressState::Snapshot { .. })
                || progress.needs_snapshot
                || progress.next < self.log.first_index()
        });

        let origin = Origin::Peer { from, id };
        if awaits_snapshot || self.handle_read(origin).is_err() {
            self.respond_to_read(origin, None);
        }
        Ok(())
    }

    /// Handles the leader's response to a forwarded read index request.
    pub(crate) fn on_read_index_response(
        &mut self,
        id: u64,
        index: Option<u64>,
    ) -> Result<(), Error> {
        let Some(at) = self.forwarded_reads.iter().position(|request| request.id == id) else {
            return Ok(()); // The request was already completed or abandoned.
        };
        let context = self.forwarded_reads.remove(at).context;
        self.respond_to_read(Origin::Local { context }, index);
        Ok(())
    }

    /// Rejects forwarded reads that have had no response for an election timeout.
    pub(crate) fn expire_forwarded_reads(&mut self) {
        let limit = u64::from(self.config.election_ticks);
        while let Some(request) = self.forwarded_reads.first()
            && self.now - request.sent_at >= limit
        {
            self.reads_rejected.push(self.forwarded_reads.remove(0).context);
        }
    }

    /// Rejects all pending reads. Called when the role or term changes.
    pub(crate) fn reject_pending_reads(&mut self) {
        for request in self.forwarded_reads.drain(..) {
            self.reads_rejected.push(request.context);
        }

        let Role::Leader(leader) = &mut self.role else { return };
        let waiting = std::mem::take(&mut leader.reads.waiting);
        let queued = std::mem::take(&mut leader.reads.queued);
        let origins = waiting.into_iter().map(|read| read.origin).chain(queued);
        for origin in origins {
            // Followers need no response. They reject their forwarded reads on a term change or
            // timeout.
            if let Origin::Local { context } = origin {
                sometimes!("raft: pending read rejected on leadership loss");
                self.reads_rejected.push(context);
            }
        }
    }

    /// Invalidates the lease until a quorum acknowledges a round or entry sent after this call.
    ///
    /// The driver must call this if it was paused and will not deliver all missed ticks. The lease
    /// is measured in ticks, so missed ticks would make it last too long in real time.
    pub fn invalidate_lease(&mut self) {
        if let Role::Leader(leader) = &mut self.role {
            leader.reads.lease_start = None;
            leader.reads.unconfirmed_rounds.clear();
            leader.append_times = AppendTimes::default();
        }
    }
}
