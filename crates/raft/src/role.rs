//! Raft roles, their role-specific state, and the transitions between them.
//!
//! ```text
//!               timeout                 wins pre-vote           wins vote
//!   follower ───────────▶ pre-candidate ───────────▶ candidate ────────▶ leader
//!      ▲                        │                        │                  │
//!      └────────────────────────┴────────────────────────┴──────────────────┘
//!           discovers the current leader or a higher term, loses the vote,
//!                       or (as leader) fails the quorum check
//! ```

use types::marks::sometimes;

use crate::{
    appended::AppendTimes,
    entry::EntryKind,
    log::Log,
    node::{Node, Rng},
    progress::{Progress, ProgressState},
    read::Reads,
    ready::RoleKind,
    reset::Barrier,
    slow_disk::FollowerLatency,
    storage::Storage,
    transfer::Transfer,
};

/// A node's role, with the state specific to that role.
#[derive(Debug)]
pub(crate) enum Role {
    Follower,
    PreCandidate(Votes),
    Candidate(Votes),
    Leader(Box<Leader>),
}

/// The votes received in an election, as `(voter, granted)` pairs.
#[derive(Debug, Default)]
pub(crate) struct Votes(pub(crate) Vec<(u64, bool)>);

/// The state that only a leader keeps.
#[derive(Debug)]
pub(crate) struct Leader {
    /// The progress of each member, sorted by ID. Includes the leader even if it has been removed.
    pub(crate) progress: Vec<Progress>,
    /// The index of the no-op entry that starts this leader's term.
    pub(crate) term_start_index: u64,
    /// Whether the next Ready must check if any follower needs an append.
    pub(crate) must_send_appends: bool,
    /// The commit index to send to followers even if there are no entries to send.
    pub(crate) commit_to_send: u64,
    pub(crate) append_times: AppendTimes,
    pub(crate) follower_latency: FollowerLatency,
    pub(crate) heartbeat_elapsed: u32,
    pub(crate) quorum_elapsed: u32,
    pub(crate) transfer: Option<Transfer>,
    /// Whether `TimeoutNow` was sent in this term. The transferee may campaign at any later time,
    /// so the lease is disabled for the rest of the term.
    pub(crate) sent_timeout_now: bool,
    pub(crate) reads: Reads,
    /// The payload bytes proposed in this term that have not yet been delivered as committed.
    pub(crate) uncommitted_bytes: usize,
    /// No conf change may be proposed until this index is applied.
    pub(crate) pending_conf_index: u64,
    /// The commit index at which this leader stopped being a voter. It keeps leading until a quorum
    /// of the remaining voters knows that this index is committed.
    pub(crate) removed_at: Option<u64>,
    /// The latest barrier of each reset member.
    pub(crate) barriers: Vec<Barrier>,
}

impl Role {
    pub(crate) fn kind(&self) -> RoleKind {
        match self {
            Role::Follower => RoleKind::Follower,
            Role::PreCandidate(_) => RoleKind::PreCandidate,
            Role::Candidate(_) => RoleKind::Candidate,
            Role::Leader(_) => RoleKind::Leader,
        }
    }

    #[inline]
    pub(crate) fn leader(&self) -> Option<&Leader> {
        match self {
            Role::Leader(leader) => Some(leader),
            _ => None,
        }
    }

    #[inline]
    pub(crate) fn leader_mut(&mut self) -> Option<&mut Leader> {
        match self {
            Role::Leader(leader) => Some(leader),
            _ => None,
        }
    }
}

impl Votes {
    /// Records a vote. Only the first response from each voter counts.
    pub(crate) fn record(&mut self, id: u64, granted: bool) {
        if self.get(id).is_none() {
            self.0.push((id, granted));
        }
    }

    #[inline]
    pub(crate) fn get(&self, id: u64) -> Option<bool> {
        self.0.iter().find(|(voter, _)| *voter == id).map(|&(_, granted)| granted)
    }
}

impl Leader {
    #[inline]
    pub(crate) fn get(&self, id: u64) -> Option<&Progress> {
        self.progress.iter().find(|progress| progress.id == id)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut Progress> {
        self.progress.iter_mut().find(|progress| progress.id == id)
    }

    /// Returns whether the leader has committed an entry in its term. Only then is its commit index
    /// known to be current.
    pub(crate) fn has_committed_in_term<S: Storage>(&self, log: &Log<S>) -> bool {
        log.committed() >= self.term_start_index
    }
}

impl<S: Storage, R: Rng> Node<S, R> {
    /// Becomes a follower of `leader` (0 if unknown) in `term`. `term` must not be lower than the
    /// current term. The vote is kept if the term is unchanged.
    ///
    /// A follower that learns of a newer term but not of a leader keeps its election timer running
    /// (Raft paper 5.2). If the timer were reset, a candidate that cannot win could keep nodes with
    /// longer timeouts from ever campaigning.
    pub(crate) fn become_follower(&mut self, term: u64, leader: u64) {
        assert!(term >= self.term, "term must not decrease");
        let keeps_election_timer = leader == 0 && matches!(self.role, Role::Follower);

        if term > self.term {
            self.term = term;
            self.log.is_term_durable = false;
            if !self.is_reset() {
                self.vote = 0;
            }
        }

        self.reject_pending_reads();
        self.role = Role::Follower;
        self.leader = leader;
        if !keeps_election_timer {
            self.reset_election_timeout();
        }
    }

    pub(crate) fn become_pre_candidate(&mut self) {
        assert!(
            !matches!(self.role, Role::Leader(_)),
            "invalid transition from leader to pre-candidate"
        );

        self.reject_pending_reads();

        let mut votes = Votes::default();
        // A pre-vote needs no durable state, so the node's own pre-vote counts immediately.
        votes.record(self.config.id, true);
        self.role = Role::PreCandidate(votes);
        self.leader = 0;
        self.reset_election_timeout();
    }

    /// Becomes a candidate: increments the term and casts this node's vote for itself. The vote is
    /// counted once it is durable.
    pub(crate) fn become_candidate(&mut self) {
        assert!(
            !matches!(self.role, Role::Leader(_)),
            "invalid transition from leader to candidate"
        );

        self.reject_pending_reads();
        self.term += 1;
        self.log.is_term_durable = false;
        self.vote = self.config.id;
        self.role = Role::Candidate(Votes::default());
        self.leader = 0;
        self.reset_election_timeout();
    }

    /// Becomes leader and appends a no-op entry. Committing that entry commits all entries from
    /// earlier terms and brings the leader's commit index up to date (thesis 3.6.2 and 6.4).
    pub(crate) fn become_leader(&mut self) {
        assert!(matches!(self.role, Role::Candidate(_)), "only a candidate can become leader");
        sometimes!("raft: leader elected");

        let id = self.config.id;
        let last = self.log.last_index();
        let now = self.now;
        let new_progress = |member| Progress::new(member, last, now);
        let mut progress: Vec<Progress> =
            self.conf.members().into_iter().map(new_progress).collect();
        if !self.conf.contains(id) {
            progress.push(new_progress(id));
            progress.sort_unstable_by_key(|progress| progress.id);
        }

        let term_start_index = last + 1;
        self.role = Role::Leader(Box::new(Leader {
            progress,
            term_start_index,
            must_send_appends: true,
            commit_to_send: 0,
            append_times: AppendTimes::default(),
            follower_latency: FollowerLatency::default(),
            heartbeat_elapsed: 0,
            quorum_elapsed: 0,
            transfer: None,
            sent_timeout_now: false,
            reads: Reads::default(),
            uncommitted_bytes: 0,
            // An earlier leader may have left a pending conf change. Block new conf changes until
            // this term's no-op entry is applied.
            pending_conf_index: term_start_index,
            removed_at: None,
            barriers: Vec::new(),
        }));
        self.leader = id;
        self.election_backoff = 0;
        self.reset_election_timeout();

        let index = self.append_entry(EntryKind::Normal, bytes::Bytes::new());
        debug_assert_eq!(index, term_start_index, "no-op must be the first entry of the term");
        self.update_own_progress();
    }

    /// Sets the leader's own match index to its persisted index, so that the leader counts towards
    /// the quorum like a follower.
    pub(crate) fn update_own_progress(&mut self) {
        let last = self.log.last_index();
        let id = self.config.id;
        let now = self.now;
        let durable = self.log.persisted();
        let Some(own_progress) = self.role.leader_mut().and_then(|leader| leader.get_mut(id))
        else {
            return;
        };

        own_progress.matched = durable;
        own_progress.next = last + 1;
        own_progress.mark_active(now);
        if !matches!(own_progress.state, ProgressState::Replicate { .. }) {
            own_progress.become_replicate();
            own_progress.next = last + 1;
        }
    }
}
