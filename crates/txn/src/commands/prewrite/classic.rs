//! Percolator's prewrite of one key: check for a lock, check for a newer write, and write the lock.

use types::{TimeStamp, marks::mutant};

use super::{Attempt, Mode, Mutation, pessimistic::inherit};
use crate::{
    LastChange,
    error::{ConflictReason, KeyError, Result},
    layout::Key,
    lock::{Lock, LockKind},
    write::{SHORT_VALUE_MAX, Write},
};

impl Attempt<'_> {
    /// Locks a key, unless another transaction has locked it or has written it since `start_ts`.
    pub(super) fn prewrite_optimistic(&mut self, mutation: &Mutation, key: &Key) -> Result<()> {
        let start_ts = self.request.start_ts;
        match self.reader.load_lock_for(key, start_ts)? {
            Some(lock) if lock.start_ts == start_ts => return self.repeat(mutation, key, lock),
            Some(lock) => return Err(KeyError::blocked_by(key, lock).into()),
            None => {}
        }

        let newest = self.check_write_conflict(key)?;
        self.check_constraints(mutation, key)?;

        let Some(kind) = mutation.op.lock_kind() else { return Ok(()) };
        let lock = self.build_lock(key, kind, None, newest)?;
        self.write(key, mutation, lock, false)
    }

    /// Checks for a newer write, and for this transaction's own rollback. Returns the newest record.
    pub(super) fn check_write_conflict(&mut self, key: &Key) -> Result<Option<(TimeStamp, Write)>> {
        let request = self.request;
        let Some((commit_ts, write)) = self.reader.seek_write(key, TimeStamp::MAX)? else {
            return Ok(None);
        };

        let conflict = |reason| request.conflict(key, (write.start_ts, commit_ts), reason);
        if commit_ts > request.start_ts && !mutant!("txn_prewrite_ignores_write_conflict") {
            return Err(conflict(ConflictReason::Optimistic).into());
        }
        if commit_ts == request.start_ts && write.has_rollback() {
            return Err(conflict(ConflictReason::SelfRolledBack).into());
        }
        Ok(Some((commit_ts, write)))
    }

    /// Builds the lock for `key`. `newest` is the key's newest write record, if the conflict check
    /// has read it.
    pub(super) fn build_lock(
        &mut self,
        key: &Key,
        kind: LockKind,
        pessimistic: Option<Lock>,
        newest: Option<(TimeStamp, Write)>,
    ) -> Result<Lock> {
        let request = self.request;
        let mut lock = Lock {
            for_update_ts: request.for_update_ts,
            txn_size: request.txn_size,
            min_commit_ts: request.min_commit_ts,
            generation: request.generation,
            ..Lock::new(kind, request.primary.clone(), request.start_ts, request.lock_ttl)
        };

        let last_change = pessimistic.map_or(LastChange::Unknown, |old| inherit(&mut lock, old));

        // A lock that leaves the value unchanged points readers to the last put or delete.
        if kind == LockKind::Lock {
            lock.last_change = match (last_change, newest) {
                (LastChange::Unknown, Some((at, write))) if write.is_change() => LastChange::At(at),
                (LastChange::Unknown, _) => self.reader.last_change(key)?,
                (known, _) => known,
            };
        }
        Ok(lock)
    }

    /// Writes the lock and the value. A short value is stored in the lock, which saves a lookup.
    pub(super) fn write(
        &mut self,
        key: &Key,
        mutation: &Mutation,
        mut lock: Lock,
        was_locked: bool,
    ) -> Result<()> {
        if lock.kind == LockKind::Put {
            lock.deadline = mutation.deadline;
            if mutation.value.len() <= SHORT_VALUE_MAX {
                lock.short_value = Some(mutation.value.clone());
            } else {
                self.changes.put_value(key, lock.start_ts, mutation.value.clone());
            }
        }

        if self.mode != Mode::TwoPhase {
            return self.write_fast(key, lock, was_locked);
        }
        self.changes.put_lock(key, &lock);
        Ok(())
    }
}
