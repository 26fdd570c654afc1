//! Handles a key that the transaction has prewritten before, in a retry or in an earlier flush.

use types::{key, marks::mutant};

use super::{Attempt, Mode, Mutation, MutationOp};
use crate::{
    LastChange, Read,
    error::{KeyError, Result},
    layout::Key,
    lock::{Lock, LockKind},
    write::SHORT_VALUE_MAX,
};

impl Attempt<'_> {
    /// Handles the transaction's own `lock`, which should be from an earlier prewrite.
    pub(super) fn repeat(&mut self, mutation: &Mutation, key: &Key, lock: Lock) -> Result<()> {
        let request = self.request;
        self.check_shared(mutation, key, &lock)?;
        if lock.is_pessimistic() {
            return Err(KeyError::InvalidRequest(format!(
                "cannot prewrite optimistically: transaction {} holds a pessimistic lock on the \
                 key",
                request.start_ts
            ))
            .into());
        }

        if request.generation == 0 {
            self.handle_duplicate(&lock)
        } else {
            self.flush_again(mutation, key, lock)
        }
    }

    /// Handles a key that this transaction has already prewritten.
    fn handle_duplicate(&mut self, lock: &Lock) -> Result<()> {
        match self.mode {
            Mode::TwoPhase => Ok(()),
            Mode::Async if lock.use_async_commit => {
                self.commit_ts = self.commit_ts.max(lock.min_commit_ts);
                Ok(())
            }
            // An earlier request fell back to 2PC, so this request must fall back too.
            Mode::Async | Mode::OnePhase => Err(self.commit_ts_too_large(lock.min_commit_ts)),
        }
    }

    /// Handles a flush of a key on which the transaction already holds the lock `old`.
    ///
    /// The first flush checked for conflicts, and the lock has excluded other writers since. Only
    /// the first flush's assertion is checked, because later assertions describe the transaction's
    /// own writes.
    fn flush_again(&mut self, mutation: &Mutation, key: &Key, old: Lock) -> Result<()> {
        let request = self.request;
        if !old.is_pipelined() {
            return Err(KeyError::InvalidRequest(format!(
                "cannot flush key {}: transaction {} has already prewritten the key",
                key::display(key.user()),
                request.start_ts
            ))
            .into());
        }

        // Ignore a repeated or delayed flush.
        if request.generation <= old.generation && !mutant!("txn_flush_ignores_generations") {
            return Ok(());
        }

        // The transaction's own flushed write takes precedence over the committed data.
        if matches!(mutation.op, MutationOp::Insert | MutationOp::CheckNotExists) {
            let exists = match old.kind {
                LockKind::Put => Read::at(request.read_ts()).is_live(old.deadline)?,
                LockKind::Delete => false,
                LockKind::Lock | LockKind::Pessimistic => self.exists(key)?,
            };
            if exists {
                return Err(KeyError::AlreadyExist { key: key.user().clone() }.into());
            }
        }

        let had_long_value = old.kind == LockKind::Put && old.short_value.is_none();
        // Heartbeats and readers may have raised the TTL and `min_commit_ts`.
        let lock = Lock {
            generation: request.generation,
            ttl: old.ttl.max(request.lock_ttl),
            min_commit_ts: old.min_commit_ts.max(request.min_commit_ts),
            ..old
        };
        let Some(kind @ (LockKind::Put | LockKind::Delete)) = mutation.op.lock_kind() else {
            // The mutation writes no value, so the earlier write stays in effect.
            self.changes.put_lock(key, &lock);
            return Ok(());
        };

        // Replace the earlier write. Delete its long value unless a new long value overwrites it.
        if had_long_value && (kind == LockKind::Delete || mutation.value.len() <= SHORT_VALUE_MAX) {
            self.changes.delete_value(key, request.start_ts);
        }
        let last_change = LastChange::Unknown;
        let lock = Lock { kind, short_value: None, deadline: None, last_change, ..lock };
        self.write(key, mutation, lock, false)
    }
}
