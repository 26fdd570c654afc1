//! Prewrites a key whose conflicts were ruled out earlier, usually by a pessimistic lock. With
//! `skip_constraint_check`, an optimistic client vouches for that instead.

use types::{TimeStamp, key, marks::mutant};

use super::{Attempt, Mode, Mutation, MutationOp, PessimisticAction, Prewrite};
use crate::{
    LastChange,
    error::{ConflictReason, KeyError, Result},
    layout::Key,
    lock::Lock,
    reader::TxnRecord,
    write::{Write, WriteKind},
};

impl Attempt<'_> {
    /// Locks a key, and repeats only the checks that its mutation still needs.
    pub(super) fn prewrite_prechecked(
        &mut self,
        index: usize,
        mutation: &Mutation,
        key: &Key,
    ) -> Result<()> {
        let request = self.request;
        if mutation.op == MutationOp::CheckNotExists && request.is_pessimistic() {
            return Err(KeyError::InvalidRequest(
                "cannot prewrite a CheckNotExists mutation in a pessimistic transaction".into(),
            )
            .into());
        }

        let must_be_locked = request.is_pessimistic()
            && mutation.pessimistic == PessimisticAction::DoPessimisticCheck;
        let pessimistic = match self.reader.load_lock_for(key, request.start_ts)? {
            Some(lock) if lock.start_ts == request.start_ts => {
                if !lock.is_pessimistic() || !request.is_pessimistic() {
                    return self.repeat(mutation, key, lock);
                }
                self.check_own_lock(index, mutation, key, &lock)?;
                Some(lock)
            }
            Some(_) if must_be_locked => return Err(request.lock_not_found(key).into()),
            Some(lock) => return Err(request.blocked_by(key, lock).into()),
            None => None,
        };
        let was_locked = pessimistic.is_some();
        let is_lost = must_be_locked && !was_locked;
        if is_lost {
            self.check_lost_lock(key)?;
        }

        let skips_check = request.skips_check(mutation);
        let mut newest = None;
        if !skips_check {
            newest = self.check_newer(mutation, key)?;
        } else if !was_locked {
            self.check_not_ended(key)?;
        }
        // `check_lost_lock` has read the newest record, and has ruled out a conflict.
        self.check_assertion(mutation, key, skips_check && !is_lost)?;

        let Some(kind) = mutation.op.lock_kind() else { return Ok(()) };
        let mut lock = self.build_lock(key, kind, pessimistic, newest)?;
        if !was_locked
            && let Some((ts, write)) = self.reader.seek_write(key, TimeStamp::MAX)?
            && ts > request.start_ts
            && write.has_rollback()
        {
            // No check has excluded a commit below this rollback.
            lock.rollback_ts.push(ts);
        }
        self.write(key, mutation, lock, was_locked)
    }

    /// Handles a lost pessimistic lock. The prewrite can still proceed (TiKV calls this amending the
    /// lock) if the key has had no writes since the transaction started.
    fn check_lost_lock(&mut self, key: &Key) -> Result<()> {
        let request = self.request;
        let newest = self.reader.seek_write(key, TimeStamp::MAX)?;
        let was_written = newest.is_some_and(|(commit_ts, _)| commit_ts >= request.start_ts);
        if was_written && !mutant!("txn_prewrite_ignores_lost_lock") {
            return Err(request.lock_not_found(key).into());
        }
        types::marks::sometimes!("locks: prewrite amends a lost lock");
        Ok(())
    }

    /// Checks that the transaction's pessimistic `lock` permits the mutation.
    fn check_own_lock(
        &self,
        index: usize,
        mutation: &Mutation,
        key: &Key,
        lock: &Lock,
    ) -> Result<()> {
        let request = self.request;
        self.check_shared(mutation, key, lock)?;

        let constraint = request
            .for_update_ts_constraints
            .iter()
            .find(|(mutation_index, _)| *mutation_index == index);
        let is_stale = match constraint {
            Some((_, ts)) => lock.for_update_ts != *ts,
            // The client gave up on this forced request, and then chose another primary.
            None => lock.is_locked_with_conflict && lock.primary != request.primary,
        };
        if is_stale {
            // The original lock was lost, and a stale request locked the key again. Other
            // transactions may have written the key in between.
            return Err(request.lock_not_found(key).into());
        }
        Ok(())
    }

    /// Checks the limits that apply if the transaction's own `lock` is shared.
    pub(super) fn check_shared(&self, mutation: &Mutation, key: &Key, lock: &Lock) -> Result<()> {
        if lock.is_shared() && mutation.op != MutationOp::Lock {
            return Err(KeyError::InvalidRequest(format!(
                "cannot write key {}: transaction {} holds only a shared lock on the key",
                key::display(key.user()),
                lock.start_ts
            ))
            .into());
        }
        if lock.is_shared() && self.mode != Mode::TwoPhase {
            // Only the TSO can give the holders distinct timestamps for their commit records.
            return Err(self.commit_ts_too_large(lock.min_commit_ts));
        }
        Ok(())
    }

    /// Checks that the transaction has not already committed or rolled back on `key`, so that a
    /// delayed request cannot revive the transaction. Used instead of `check_newer` when the
    /// conflict check is skipped.
    fn check_not_ended(&mut self, key: &Key) -> Result<()> {
        let start_ts = self.request.start_ts;
        let record = self.reader.txn_record(key, start_ts)?;
        if matches!(record, TxnRecord::None { .. }) {
            return Ok(());
        }
        let ended_at = record.commit_ts().unwrap_or(start_ts);
        let reason = ConflictReason::SelfRolledBack;
        Err(self.request.conflict(key, (start_ts, ended_at), reason).into())
    }

    /// Checks that the key has no write conflict and that this transaction was not rolled back. For
    /// `Insert` and `CheckNotExists`, also checks that the key does not exist. Returns the newest
    /// write record.
    pub(super) fn check_newer(
        &mut self,
        mutation: &Mutation,
        key: &Key,
    ) -> Result<Option<(TimeStamp, Write)>> {
        let newest = if self.request.is_pessimistic() {
            self.check_pessimistic_conflict(mutation, key)?
        } else {
            self.check_write_conflict(key)?
        };
        self.check_absence(mutation, key)?;
        Ok(newest)
    }

    /// Checks for a conflicting write and for this transaction's own rollback. Returns the write
    /// record at which the check stopped.
    fn check_pessimistic_conflict(
        &mut self,
        mutation: &Mutation,
        key: &Key,
    ) -> Result<Option<(TimeStamp, Write)>> {
        let request = self.request;
        let start_ts = request.start_ts;

        let mut newest = self.reader.seek_write(key, TimeStamp::MAX)?;
        while let Some((commit_ts, write)) = &newest {
            let commit_ts = *commit_ts;
            let conflict = |reason| request.conflict(key, (write.start_ts, commit_ts), reason);
            if commit_ts == start_ts && write.has_rollback() {
                return Err(conflict(ConflictReason::SelfRolledBack).into());
            }
            if commit_ts <= start_ts {
                break;
            }

            // The record is newer than `start_ts`.
            if mutation.pessimistic == PessimisticAction::DoConstraintCheck {
                return Err(conflict(ConflictReason::LazyUniquenessCheck).into());
            }

            // Any other pessimistic mutation conflicts only with records above `for_update_ts`.
            if commit_ts > request.for_update_ts {
                if write.kind == WriteKind::Rollback {
                    // Other transactions can write rollback records even while this transaction
                    // holds the lock, so skip the record.
                    newest = self.reader.seek_write(key, TimeStamp(commit_ts.0 - 1))?;
                    continue;
                }
                return Err(request.lock_not_found(key).into());
            }

            // The record is between `start_ts` and `for_update_ts`, so it is not a conflict.
            // However, this transaction's own rollback record may be below it.
            if self.reader.is_rolled_back(key, start_ts)? {
                return Err(conflict(ConflictReason::SelfRolledBack).into());
            }
            break;
        }
        Ok(newest)
    }
}

/// Carries the state of the pessimistic lock `old` over to `lock`, and returns its last change.
pub(super) fn inherit(lock: &mut Lock, old: Lock) -> LastChange {
    // The pessimistic lock's TTL and `min_commit_ts` may have been raised since it was acquired.
    lock.ttl = lock.ttl.max(old.ttl);
    lock.min_commit_ts = lock.min_commit_ts.max(old.min_commit_ts);
    lock.for_update_ts = lock.for_update_ts.max(old.for_update_ts);
    lock.sharing = old.sharing;
    lock.rollback_ts = old.rollback_ts;
    old.last_change
}

impl Prewrite {
    fn lock_not_found(&self, key: &Key) -> KeyError {
        KeyError::PessimisticLockNotFound { start_ts: self.start_ts, key: key.user().clone() }
    }

    /// Builds the error for another transaction's `lock` on `key`.
    fn blocked_by(&self, key: &Key, lock: Lock) -> KeyError {
        if lock.is_shared() {
            return KeyError::blocked_by(key, lock);
        }

        let mut info = lock.info(key);
        if self.is_pessimistic() {
            // A pessimistic transaction should not wait again during its prewrite. Report a
            // zero TTL, so that the client resolves this lock immediately.
            info.ttl = 0;
        }
        KeyError::locked(info)
    }

    /// Returns true if the write conflict check can be skipped for `mutation`.
    fn skips_check(&self, mutation: &Mutation) -> bool {
        if !self.is_pessimistic() {
            return self.skip_constraint_check;
        }
        match mutation.pessimistic {
            // A retried request needs the check, because the transaction may have ended since the
            // first attempt.
            PessimisticAction::Skip => !self.is_retry,
            PessimisticAction::DoPessimisticCheck => true,
            PessimisticAction::DoConstraintCheck => false,
        }
    }
}
