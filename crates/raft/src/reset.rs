//! Repairs a *reset* node, which has lost its term, its vote or entries that it had acknowledged.
//!
//! Earlier quorums have counted on that state. If the node took part in a new quorum, it could elect
//! a leader without the committed entries, vote twice in a term, or follow a deposed leader. A reset
//! node therefore neither votes, campaigns nor acknowledges entries until it is repaired:
//!
//! 1. The node asks the leader for a **barrier**, which is an empty entry.
//! 2. The other voters commit the barrier without the node, and the leader reports its index.
//! 3. The node installs a snapshot at or after that index.
//!
//! The barrier is newer than everything that the node has forgotten, so the snapshot covers every
//! committed entry that the node had acknowledged. The barrier also voids the forgotten votes. A
//! candidate that received one lacks the barrier, so the quorum that has it rejects that candidate.
//! A read index would give neither guarantee.
//!
//! The mark is [`HardState::VOTE_LOST`]. It is replaced in the write that installs the snapshot, so
//! the repair is complete only when that write is durable.

use bytes::Bytes;
use types::marks::{mutant, sometimes};

use crate::{
    entry::{HardState, Snapshot},
    error::Error,
    message::{Message, MessageBody, RejectHint},
    node::{Node, Rng},
    role::Role,
    storage::Storage,
};

/// The entry that a leader has appended for the request `id` of the reset node `from`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Barrier {
    from: u64,
    id: u64,
    index: u64,
}

impl<S: Storage, R: Rng> Node<S, R> {
    /// Resets a running node, once its driver has learned that the storage has lost state.
    pub fn reset(&mut self) {
        if self.is_reset() {
            return;
        }

        self.become_follower(self.term, 0);
        self.vote = HardState::VOTE_LOST;
        self.log.needs_snapshot = true;
        self.peer_commit = 0;
        self.messages_after_persist.clear();

        // The node may have forgotten a promise on which a lease depends.
        self.ticks_since_leader = 0;
        self.check_invariants();
    }

    /// Returns whether this node is reset, or would be after a crash. The group cannot count on it.
    pub fn awaits_repair(&self) -> bool {
        self.is_reset() || self.log.has_unpersisted_repair
    }

    /// Returns whether this node has lost state, and has not accepted a snapshot yet.
    pub fn is_reset(&self) -> bool {
        self.vote == HardState::VOTE_LOST
    }

    /// Handles a message to a reset node, which listens only to leaders.
    pub(crate) fn dispatch_while_reset(&mut self, message: Message) -> Result<(), Error> {
        if mutant!("reset_replica_votes") {
            self.vote_while_reset(&message)?;
        }
        if !message.body.is_from_leader() || !self.check_message_term(&message) {
            return Ok(());
        }

        let Message { from, body, .. } = message;
        self.record_leader_contact(from)?;

        // A reset node forwards no reads, so its next read ID is free to identify the barrier.
        let id = self.next_read_id;
        if let MessageBody::ReadIndexResponse { id: responded, index: Some(index) } = body
            && responded == id
        {
            self.peer_commit = self.peer_commit.max(index);
        }
        let barrier_index = self.peer_commit;

        // The sender may be a deposed leader, so the node confirms nothing before the barrier.
        if barrier_index == 0 {
            self.send(from, MessageBody::Barrier { id });
            return Ok(());
        }

        match body {
            MessageBody::Snapshot(snapshot) if snapshot.meta.index >= barrier_index => {
                return self.finish_repair(from, *snapshot);
            }
            // The heartbeat's commit index may refer to lost entries.
            MessageBody::Heartbeat { round, .. } => {
                self.send(from, MessageBody::HeartbeatResponse { round });
            }
            _ => {}
        }

        // The leader sends a snapshot that reaches the commit index in the request.
        let request = MessageBody::AppendResponse {
            index: self.log.last_index(),
            commit: barrier_index,
            reject: Some(RejectHint::NEEDS_SNAPSHOT),
        };
        self.send(from, request);
        Ok(())
    }

    /// Replaces the log with a snapshot that covers the barrier, and removes the mark.
    fn finish_repair(&mut self, leader: u64, snapshot: Snapshot) -> Result<(), Error> {
        if !self.restore(snapshot)? {
            // The barrier is newer than the local log, unless an unsafe recovery rewound the group.
            return Err(Error::Malformed("snapshot for a reset node is behind that node's log"));
        }
        sometimes!("raft: reset node is repaired");

        // The term has a leader, so a vote for that leader changes no election.
        self.vote = leader;
        self.log.has_unpersisted_repair = true;
        self.next_read_id += 1;
        self.send_append_response(leader, self.log.committed(), None)
    }

    /// Handles a request for a barrier. The reset node repeats it until the barrier is committed.
    /// The request does not count as activity, because its sender cannot be part of a quorum.
    pub(crate) fn on_barrier(&mut self, from: u64, id: u64) -> Result<(), Error> {
        let Role::Leader(leader) = &self.role else { return Ok(()) };
        if leader.get(from).is_none() {
            return Err(Error::UnknownPeer { from });
        }

        let known = leader.barriers.iter().find(|known| known.from == from && known.id == id);
        if let Some(&Barrier { index, .. }) = known {
            if index <= self.log.committed() {
                self.send(from, MessageBody::ReadIndexResponse { id, index: Some(index) });
            }
            return Ok(());
        }

        // A leader transfer or a full log rejects the proposal, and the next request retries it.
        if let Ok((indexes, _)) = self.propose_normal([Bytes::new()])
            && let Role::Leader(leader) = &mut self.role
        {
            leader.barriers.retain(|known| known.from != from);
            leader.barriers.push(Barrier { from, id, index: indexes.start });
        }
        Ok(())
    }

    /// Returns whether this node is the leader, and waits for a member to install its barrier.
    pub(crate) fn is_member_reset(&self, id: u64) -> bool {
        let Some(leader) = self.role.leader() else { return false };
        let matched = leader.get(id).map_or(0, |progress| progress.matched);
        leader.barriers.iter().any(|barrier| barrier.from == id && barrier.index > matched)
    }

    /// Injects the mutant `reset_replica_votes`.
    fn vote_while_reset(&mut self, request: &Message) -> Result<(), Error> {
        let body = match request.body {
            MessageBody::PreVote { last_index, last_term, .. } => {
                let granted = self.log.is_up_to_date(last_index, last_term)?;
                MessageBody::PreVoteResponse { granted }
            }
            MessageBody::Vote { last_index, last_term, .. } => {
                let granted = self.log.is_up_to_date(last_index, last_term)?;
                MessageBody::VoteResponse { granted }
            }
            _ => return Ok(()),
        };
        self.messages.push(Message { from: request.to, to: request.from, body, ..*request });
        Ok(())
    }
}
