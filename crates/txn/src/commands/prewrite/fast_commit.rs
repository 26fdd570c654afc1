//! Async commit and 1PC. For async commit, the prewrite computes a `min_commit_ts` above every
//! earlier read. For 1PC, it commits the transaction at that timestamp immediately.
//!
//! If the computed timestamp exceeds `max_commit_ts`, the *whole request* falls back to ordinary
//! 2PC locks and returns a zero timestamp. The fallback reruns the request from the start, so one
//! request never mixes async-commit and 2PC locks. However, different requests of the same
//! transaction may write different lock types. A request that prewrites a shared lock also falls
//! back.

use types::{
    TimeStamp,
    marks::{buggify, mutant},
};

use super::{Attempt, Mode, MutationOp};
use crate::{
    error::{Error, KeyError, Result},
    layout::Key,
    lock::{Lock, LockKind},
    write::Write,
};

/// From this many keys, a 1PC has one in-memory lock. Every read searches each such lock, so small
/// transactions, of which many are in flight, have one per key.
const BATCH_KEYS_MIN: usize = 128;

impl Attempt<'_> {
    /// Returns whether the request is a large 1PC whose locks would all block readers alike. Its
    /// conflict checks must also detect a retry after the commit.
    pub(super) fn may_share_memory_lock(&self) -> bool {
        let request = self.request;
        let changes_value =
            |op| matches!(op, MutationOp::Put | MutationOp::Del | MutationOp::Insert);
        self.mode == Mode::OnePhase
            && !request.is_pessimistic()
            && !request.skip_constraint_check
            && (request.mutations.len() >= BATCH_KEYS_MIN
                || buggify!("txn: a small 1PC is a batch"))
            && !request.mutations.is_empty()
            && request.mutations.iter().all(|mutation| changes_value(mutation.op))
    }

    /// Chooses the commit timestamp of all checked keys, and shows their lock to readers in one atomic
    /// step. Returns `None` if the timestamp would be too large.
    pub(super) fn publish_batch(&mut self) -> Option<()> {
        let request = self.request;
        let keys: Vec<Key> = self.one_phase.iter().map(|(key, ..)| key.clone()).collect();
        let first = keys.first()?.encoded().clone();

        let published = self.concurrency.publish_batch(keys, |max_ts| {
            let min_commit_ts = self.earliest_commit_ts(max_ts, TimeStamp::ZERO, TimeStamp::ZERO);
            if self.exceeds_max_commit_ts(min_commit_ts) {
                return Err(());
            }
            let primary = request.primary.clone();
            let lock = Lock::new(LockKind::Put, primary, request.start_ts, request.lock_ttl);
            Ok(Lock { min_commit_ts, txn_size: request.txn_size, use_async_commit: true, ..lock })
        });

        self.commit_ts = published.ok()?.min_commit_ts;
        self.memory_lock_keys.push(first);
        Some(())
    }

    /// Chooses `min_commit_ts` and shows the lock to readers in one atomic step. For 1PC, the lock
    /// is not written, but queued to be committed at the end of the attempt.
    pub(super) fn write_fast(&mut self, key: &Key, mut lock: Lock, was_locked: bool) -> Result<()> {
        if self.is_batch {
            self.one_phase.push((key.clone(), lock, was_locked));
            return Ok(());
        }

        lock.use_async_commit = true;
        if key.user() == &lock.primary {
            lock.secondaries = self.request.secondaries.clone();
        }
        lock = self.concurrency.publish(key, |max_ts| {
            lock.min_commit_ts =
                self.earliest_commit_ts(max_ts, lock.min_commit_ts, lock.for_update_ts);
            if self.exceeds_max_commit_ts(lock.min_commit_ts) {
                Err(self.commit_ts_too_large(lock.min_commit_ts))
            } else {
                Ok(lock)
            }
        })?;
        self.commit_ts = self.commit_ts.max(lock.min_commit_ts);
        self.memory_lock_keys.push(key.encoded().clone());

        if self.mode == Mode::OnePhase {
            self.one_phase.push((key.clone(), lock, was_locked));
        } else {
            self.changes.put_lock(key, &lock);
        }
        Ok(())
    }

    /// Returns the lowest valid commit timestamp. It is above `max_ts`, `start_ts` and
    /// `for_update_ts`, and at least the `min_commit_ts` of both the lock and the request.
    pub(super) fn earliest_commit_ts(
        &self,
        max_ts: TimeStamp,
        lock_min: TimeStamp,
        for_update_ts: TimeStamp,
    ) -> TimeStamp {
        let reads =
            if mutant!("txn_async_commit_ignores_max_ts") { TimeStamp::ZERO } else { max_ts };
        let lower_bound = reads.max(self.request.start_ts).max(for_update_ts);
        TimeStamp(lower_bound.0.saturating_add(1)).max(lock_min).max(self.request.min_commit_ts)
    }

    pub(super) fn exceeds_max_commit_ts(&self, commit_ts: TimeStamp) -> bool {
        let max = self.request.max_commit_ts;
        max != TimeStamp::ZERO && commit_ts > max
    }

    pub(super) fn commit_ts_too_large(&self, min_commit_ts: TimeStamp) -> Error {
        let start_ts = self.request.start_ts;
        KeyError::CommitTsTooLarge { start_ts, min_commit_ts }.into()
    }

    /// Writes the 1PC commit record for `lock`, and removes the pessimistic lock if there is one.
    pub(super) fn commit_one_phase(&mut self, key: &Key, lock: Lock, was_locked: bool) {
        let Some(kind) = lock.write_kind() else { return };
        let write = Write {
            short_value: lock.short_value,
            deadline: lock.deadline,
            last_change: lock.last_change,
            ..Write::new(kind, lock.start_ts)
        };
        self.changes.put_write(key, self.commit_ts, &write);
        if was_locked {
            self.changes.delete_lock(key);
        }
    }
}
