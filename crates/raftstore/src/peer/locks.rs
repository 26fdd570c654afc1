//! Manages a leader's [`LockTable`].
//!
//! Before a leader transfer, a split or a merge, the leader closes the table and appends its locks
//! to the log as an ordinary write. The change follows that entry in the log, so the leader does not
//! wait for the entry. New locks use the log until the change has completed or failed.

use std::sync::Arc;

use raft::ProposeError;
use types::{Bytes, PeerRole, marks::sometimes};

use super::Peer;
use crate::{command::Payload, lock_table::LockTable, request::Admission};

/// A lock table, with the term and the epoch version in which it is valid.
#[derive(Debug)]
pub(super) struct LeaderLocks {
    pub(super) table: Arc<LockTable>,
    term: u64,
    version: u64,
    /// A copy of the table's flag, which saves taking its mutex.
    pub(super) is_open: bool,
}

impl Peer {
    /// Drops an outdated table, and gives a leader an open one as soon as no change is pending. Must
    /// be called before the view is published.
    #[inline]
    pub(crate) fn update_locks(&mut self, is_merging: impl FnOnce() -> bool) {
        if !self.has_current_locks() {
            self.replace_locks();
        }

        let can_open = self.locks.as_ref().is_some_and(|locks| !locks.is_open)
            && !self.has_pending_change()
            && !is_merging();
        if can_open && let Some(locks) = &mut self.locks {
            locks.is_open = true;
            locks.table.open();
        }
    }

    /// Closes the table, and appends its unlogged locks to the log.
    pub(crate) fn flush_locks(&mut self) -> Result<(), ProposeError> {
        if !self.has_current_locks() {
            return Ok(());
        }
        let Some(locks) = &mut self.locks else { return Ok(()) };

        locks.is_open = false;
        locks.table.close();
        locks.table.flush(|command| {
            let data = Payload::Write { version: locks.version, command }.encode();
            let bytes = data.len();
            self.node.propose(data)?;
            self.unapplied_bytes = self.unapplied_bytes.saturating_add(bytes);
            Ok(())
        })
    }

    /// Calls `propose` for a write that replaces the locks on `keys`, which were unlogged when the
    /// write was prepared.
    pub(super) fn replace_unlogged_locks(
        &mut self,
        keys: &[Bytes],
        propose: impl FnOnce(&mut Peer) -> Admission,
    ) -> Admission {
        if keys.is_empty() {
            return propose(self);
        }

        // The write has no tombstones for these locks, so it must not follow their flush.
        let is_flushed = self.locks.as_ref().is_none_or(|locks| locks.table.is_any_logged(keys));
        if is_flushed {
            sometimes!("locks: flush overtakes a write");
            return Err(self.not_leader().into());
        }

        propose(self)?;
        if let Some(locks) = &self.locks {
            locks.table.mark_logged(keys);
        }
        Ok(())
    }

    /// Checks the invariants of the lock table, if the peer has one.
    pub(crate) fn check_lock_table(&self) -> Result<(), String> {
        self.locks.as_ref().map_or(Ok(()), |locks| locks.table.check_invariants())
    }

    fn has_current_locks(&self) -> bool {
        let Some(locks) = &self.locks else { return false };
        let is_same_term = locks.term == self.node.term() && self.is_up_to_date();
        locks.version == self.region.epoch.version && is_same_term
    }

    fn replace_locks(&mut self) {
        if let Some(old) = self.locks.take() {
            old.table.close();
        }
        self.locks = self.is_up_to_date().then(|| {
            Box::new(LeaderLocks {
                table: Arc::default(),
                term: self.node.term(),
                version: self.region.epoch.version,
                is_open: false,
            })
        });
    }

    /// Returns whether the leader is about to split its region or to step down.
    fn has_pending_change(&self) -> bool {
        self.node.is_transferring_leader()
            || self.applied.index < self.proposed_admin.split_index
            || self.applied.index < self.proposed_admin.step_down_index
            || self.member().role == PeerRole::DemotingVoter
    }
}
