//! Snapshot handling (Raft paper, section 7): restoring a snapshot on a follower, and tracking a
//! sent snapshot on the leader.
//!
//! The leader sends a snapshot when a follower needs compacted entries (see `replication.rs`).

use types::marks::{mutant, sometimes};

use crate::{
    entry::Snapshot,
    error::Error,
    node::{Node, Rng},
    progress::ProgressState,
    ready::SnapshotStatus,
    role::Role,
    storage::Storage,
};

impl<S: Storage, R: Rng> Node<S, R> {
    pub(crate) fn on_snapshot(&mut self, from: u64, snapshot: Snapshot) -> Result<(), Error> {
        self.restore(snapshot)?;
        // Acknowledge the commit index whether or not the snapshot was restored. In either case,
        // the local log matches the leader's log up to that index.
        self.send_append_response(from, self.log.committed(), None)
    }

    /// Replaces the log with `snapshot`, unless the snapshot is stale or the log already contains
    /// the last entry that the snapshot covers. Returns whether the log was replaced.
    pub(crate) fn restore(&mut self, snapshot: Snapshot) -> Result<bool, Error> {
        let meta = &snapshot.meta;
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
