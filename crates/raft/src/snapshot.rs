//! Snapshot handling (Raft paper, section 7): restoring a snapshot on a follower, and tracking a
//! sent snapshot on the leader.
//!
//! The leader sends a snapshot when a follower needs compacted entries (see `replication.rs`).
//!
//! A follower also requests a snapshot if it has a log, but has lost its state machine. Earlier
//! quorums may have counted on its vote and on the entries that it acknowledged, so it keeps both.
//! It accepts no further entries until the snapshot arrives.

use types::marks::{mutant, sometimes};

use crate::{
    entry::Snapshot,
    error::Error,
    message::RejectHint,
    node::{Node, Rng},
    progress::ProgressState,
    ready::SnapshotStatus,
    role::Role,
    storage::Storage,
};

impl<S: Storage, R: Rng> Node<S, R> {
    /// Reports that the state machine is lost. The node stops leading and delivering entries, and
    /// asks the leader for a snapshot. The driver must support
    /// [`keeps_entries`](crate::Ready::keeps_entries).
    pub fn request_snapshot(&mut self) {
        self.log.needs_snapshot = true;
        if !matches!(self.role, Role::Follower) {
            self.become_follower(self.term, 0);
        }
        self.check_invariants();
    }

    /// Withdraws [`Node::request_snapshot`]. The driver must have applied or queued every entry
    /// that was delivered. A reset node keeps its request.
    pub fn cancel_snapshot_request(&mut self) {
        self.log.needs_snapshot = self.is_reset();
    }

    /// Sends a follower one snapshot instead of the entries that it lacks, even if replication to
    /// it is suspended.
    pub fn send_snapshot(&mut self, peer: u64) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.get_mut(peer) else { return };
        if matches!(progress.state, ProgressState::Snapshot { .. }) {
            return;
        }

        progress.become_probe(progress.matched + 1, false);
        progress.needs_snapshot = true;
        progress.is_snapshot_allowed = true;
        leader.must_send_appends = true;
    }

    /// Returns whether this node waits for a snapshot, because it has lost its state machine or is
    /// [reset](Node::is_reset).
    pub fn needs_snapshot(&self) -> bool {
        self.log.needs_snapshot
    }

    pub(crate) fn send_snapshot_request(&mut self, to: u64) -> Result<(), Error> {
        self.send_append_response(to, self.log.last_index(), Some(RejectHint::NEEDS_SNAPSHOT))
    }

    /// Handles a follower's request for a snapshot. `commit` is the follower's commit index.
    pub(crate) fn on_snapshot_requested(&mut self, from: u64, commit: u64) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.get_mut(from) else { return };

        // A new member's request is stale if the member has since acknowledged a snapshot.
        let is_new_member = commit == 0;
        let is_stale = is_new_member && progress.matched > 0;
        if is_stale || matches!(progress.state, ProgressState::Snapshot { .. }) {
            return;
        }

        // A follower with a log repeats its request, so this one may have crossed the snapshot.
        // Pause until the next heartbeat response, so that an acknowledgement can cancel it.
        if is_new_member || !progress.needs_snapshot {
            progress.become_probe(1, !is_new_member);
        }
        progress.needs_snapshot = true;
        progress.has_requested_snapshot = true;
        progress.committed = progress.committed.max(commit);

        // The snapshot must reach the follower's commit index. A new leader may not know that
        // index yet, and may be unable to commit anything without this follower.
        let commit = progress.committed;
        self.record_peer_commit(commit);
        self.schedule_appends();
    }

    pub(crate) fn on_snapshot(&mut self, from: u64, snapshot: Snapshot) -> Result<(), Error> {
        self.restore(snapshot)?;
        if self.needs_snapshot() {
            return self.send_snapshot_request(from);
        }
        // Acknowledge the commit index whether or not the snapshot was restored. In either case,
        // the local log matches the leader's log up to that index.
        self.send_append_response(from, self.log.committed(), None)
    }

    /// Replaces the log with `snapshot`, unless the snapshot is stale or the log already contains
    /// the last entry that the snapshot covers. Returns whether the log was replaced.
    pub(crate) fn restore(&mut self, snapshot: Snapshot) -> Result<bool, Error> {
        let meta = &snapshot.meta;
        if self.needs_snapshot() && self.log.match_term(meta.index, meta.term)? {
            return Ok(self.restore_state_machine(snapshot));
        }
        if meta.index <= self.log.quorum_committed() {
            return Ok(false);
        }

        if self.log.match_term(meta.index, meta.term)? {
            // The log already has all entries that the snapshot covers, so just commit them.
            sometimes!("raft: snapshot only advances the commit index");
            self.record_peer_commit(meta.index);
            return Ok(false);
        }

        sometimes!("raft: snapshot replaces the log");
        if !mutant!("snapshot_keeps_old_conf") {
            self.conf = meta.conf.clone();
        }
        self.log.restore(snapshot);
        Ok(true)
    }

    /// Replaces a lost state machine with a snapshot that the log already covers. Returns false if
    /// the snapshot would undo applied entries, or if the log is not durable yet.
    fn restore_state_machine(&mut self, snapshot: Snapshot) -> bool {
        let is_durable = self.log.persisted() == self.log.last_index();
        if snapshot.meta.index < self.log.delivered() || !is_durable {
            return false;
        }

        self.conf = snapshot.meta.conf.clone();
        self.log.restore_prefix(snapshot);
        true
    }

    /// Reports that the storage has generated a new snapshot. The next Ready sends the snapshot to
    /// the followers that are waiting for it.
    pub fn report_snapshot_generated(&mut self) {
        let first = self.log.first_index();
        let Role::Leader(leader) = &mut self.role else { return };
        for progress in &mut leader.progress {
            let needs_snapshot = progress.needs_snapshot || progress.next < first;
            if let ProgressState::Probe { is_paused } = &mut progress.state
                && needs_snapshot
            {
                *is_paused = false;
            }
        }
        leader.must_send_appends = true;
        self.check_invariants();
    }

    pub(crate) fn on_snapshot_sent(&mut self, peer: u64, status: SnapshotStatus) {
        let Some(progress) = self.role.leader_mut().and_then(|leader| leader.get_mut(peer)) else {
            return;
        };
        let ProgressState::Snapshot { index, .. } = progress.state else { return };
        // Pause probing in both cases. After a success, the follower's append response is about to
        // arrive. After a failure, the follower may be down, so wait for a heartbeat response.
        match status {
            SnapshotStatus::Finished => progress.become_probe(index + 1, true),
            SnapshotStatus::Failed => progress.become_probe(progress.matched + 1, true),
        }
    }
}
