//! The CheckTxnStatus command, which looks up a transaction's status at its primary key. It rolls
//! the transaction back if the primary lock's TTL has expired.

use engine::Snapshot;
use types::{Bytes, TimeStamp};

use super::{Command, Outcome, actions};
use crate::{
    Concurrency,
    changes::Changes,
    error::{KeyError, LockInfo, Result},
    layout::Key,
    lock::Lock,
    reader::{Reader, TxnRecord},
};

/// Defines exactly when a lock's TTL expires. The current time is the client's `current_ts`, not
/// the store's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TtlRule {
    /// TiKV's rule: a lock expires once the current time is greater than its start time plus its
    /// TTL.
    #[default]
    Tikv,
    /// The TinyKV course's rule: a lock expires once the current time reaches its start time plus
    /// its TTL.
    TinyKv,
}

impl TtlRule {
    /// Returns true if `lock` has expired at `now`. Every lock is expired at `TimeStamp::MAX`.
    pub fn is_expired(self, lock: &Lock, now: TimeStamp) -> bool {
        let expiry_ms = lock.start_ts.physical_ms().saturating_add(lock.ttl);
        match self {
            _ if now == TimeStamp::MAX => true,
            TtlRule::Tikv => now.physical_ms() > expiry_ms,
            TtlRule::TinyKv => now.physical_ms() >= expiry_ms,
        }
    }
}

/// Checks the status of a transaction at its primary key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckTxnStatus {
    /// The primary key, taken from the lock that the client encountered.
    pub primary: Bytes,
    /// The start timestamp of the transaction to check.
    pub lock_ts: TimeStamp,
    /// The caller's start timestamp. The command pushes the lock's `min_commit_ts` above it. Zero
    /// disables the push, and `TimeStamp::MAX` denotes a read of the latest version.
    pub caller_start_ts: TimeStamp,
    /// The client's current time. `TimeStamp::MAX` forces the lock to expire regardless of its TTL.
    pub current_ts: TimeStamp,
    /// Whether to roll the transaction back if it has neither a lock nor a write record. If false,
    /// the command returns `TxnNotFound` in that case.
    pub rollback_if_not_exist: bool,
    /// Treats an async-commit lock as an ordinary lock. The client sets this flag when it knows
    /// that the transaction fell back to 2PC.
    pub force_sync_commit: bool,
    /// True if the client is resolving a pessimistic lock. Such a lock only needs to be removed, so
    /// the command writes no rollback record for it.
    pub resolving_pessimistic_lock: bool,
    /// Rejects the request if the lock on the key points to a different primary.
    pub verify_is_primary: bool,
    /// The rule that decides whether the lock has expired.
    pub ttl_rule: TtlRule,
}

/// The action that a status check took.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TxnAction {
    /// No action was taken.
    #[default]
    None,
    /// The lock had expired, so the transaction was rolled back.
    TtlExpireRollback,
    /// The transaction was not found, so a rollback record was written.
    LockNotExistRollback,
    /// The transaction will commit above the caller's read timestamp, so the caller can ignore its
    /// locks.
    MinCommitTsPushed,
    /// The pessimistic lock had expired and was removed without writing a rollback record.
    TtlExpirePessimisticRollback,
    /// The transaction was not found, and nothing was written.
    LockNotExistDoNothing,
}

/// The status of a transaction. If both `lock_ttl` and `commit_ts` are zero, the transaction was
/// rolled back or not found, and `action` tells which.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnStatus {
    /// The lock's TTL in milliseconds, if the transaction is still in flight.
    pub lock_ttl: u64,
    /// The commit timestamp, if the transaction has committed.
    pub commit_ts: TimeStamp,
    /// The action that the status check took.
    pub action: TxnAction,
    /// The primary lock, including its secondaries, if the transaction is still in flight.
    pub lock: Option<LockInfo>,
}

impl TxnStatus {
    fn without_lock(action: TxnAction) -> TxnStatus {
        TxnStatus { action, ..TxnStatus::default() }
    }

    fn in_flight(key: &Key, lock: &Lock, action: TxnAction) -> TxnStatus {
        let lock_ttl = lock.ttl;
        TxnStatus { lock_ttl, action, lock: Some(lock.info(key)), ..TxnStatus::default() }
    }
}

impl Command for CheckTxnStatus {
    type Response = TxnStatus;

    fn keys(&self) -> Vec<Bytes> {
        vec![self.primary.clone()]
    }

    fn raises_max_ts(&self) -> Option<TimeStamp> {
        super::highest_ts(&[self.lock_ts, self.current_ts, self.caller_start_ts])
    }

    fn run(&self, snapshot: &dyn Snapshot, _: &Concurrency) -> Result<Outcome<TxnStatus>> {
        let mut reader = Reader::new(snapshot);
        let mut changes = Changes::new();
        let key = Key::new(self.primary.clone());

        let status = match reader.load_lock_for(&key, self.lock_ts)? {
            Some(lock) if lock.start_ts == self.lock_ts => {
                self.check_locked(&mut changes, &mut reader, &key, lock)?
            }
            other_lock => self.check_missing_lock(&mut changes, &mut reader, &key, other_lock)?,
        };
        Ok(Outcome::new(changes, status))
    }
}

impl CheckTxnStatus {
    /// Handles the case where the transaction holds a lock on the key.
    fn check_locked(
        &self,
        changes: &mut Changes,
        reader: &mut Reader<'_>,
        key: &Key,
        lock: Lock,
    ) -> Result<TxnStatus> {
        if self.verify_is_primary && lock.primary != key.user() {
            if lock.is_pessimistic() && !self.resolving_pessimistic_lock {
                // The client found a prewritten lock that names this key as the primary, but the
                // pessimistic lock here names a different primary. The pessimistic lock must
                // therefore be stale, left over from a failed locking attempt.
                changes.release_lock(key, &lock);
                return self.check_missing_lock(changes, reader, key, None);
            }
            return Err(KeyError::PrimaryMismatch(Box::new(lock.info(key))).into());
        }

        if lock.use_async_commit && !self.force_sync_commit {
            // An async-commit transaction may already be committed, so its lock cannot be expired
            // here. The client must check the secondaries to find the outcome.
            return Ok(TxnStatus::in_flight(key, &lock, TxnAction::None));
        }

        if lock.is_pessimistic() && lock.is_locked_with_conflict {
            // A `ForceLock` request may have waited in the queue and acquired this lock after its
            // transaction had ended. If so, remove the stale lock.
            let record = reader.txn_record(key, lock.start_ts)?;
            if record.commit_ts().is_some() || record.is_rollback() {
                changes.release_lock(key, &lock);
                let commit_ts = record.commit_ts().unwrap_or_default();
                return Ok(TxnStatus { commit_ts, ..TxnStatus::default() });
            }
        }

        if self.ttl_rule.is_expired(&lock, self.current_ts) {
            if lock.is_pessimistic() && self.resolving_pessimistic_lock {
                changes.release_lock(key, &lock);
                return Ok(TxnStatus::without_lock(TxnAction::TtlExpirePessimisticRollback));
            }
            let is_protected = lock.is_pessimistic() || actions::is_primary(key, &lock);
            actions::rollback_lock(changes, reader, key, &lock, is_protected)?;
            return Ok(TxnStatus::without_lock(TxnAction::TtlExpireRollback));
        }

        Ok(self.push_min_commit_ts(changes, key, lock))
    }

    /// Handles a transaction whose lock has not expired. If possible, pushes the lock's
    /// `min_commit_ts` above the caller's timestamp, so that the caller can ignore the
    /// transaction's locks.
    fn push_min_commit_ts(&self, changes: &mut Changes, key: &Key, mut lock: Lock) -> TxnStatus {
        let caller_ts = self.caller_start_ts;
        let can_be_pushed = lock.min_commit_ts != TimeStamp::ZERO && caller_ts != TimeStamp::MAX;
        if can_be_pushed && lock.min_commit_ts <= caller_ts {
            lock.min_commit_ts = TimeStamp(caller_ts.0 + 1);
            if self.current_ts != TimeStamp::MAX {
                lock.min_commit_ts = lock.min_commit_ts.max(self.current_ts);
            }

            // The new `min_commit_ts` must be persisted, because the caller will ignore the lock on
            // the assumption that the transaction commits later.
            changes.put_lock(key, &lock);
        }

        let can_bypass = caller_ts == TimeStamp::MAX
            || (caller_ts != TimeStamp::ZERO && caller_ts < lock.min_commit_ts);
        let action = if can_bypass { TxnAction::MinCommitTsPushed } else { TxnAction::None };
        TxnStatus::in_flight(key, &lock, action)
    }

    /// Handles the case where the transaction holds no lock on the key.
    fn check_missing_lock(
        &self,
        changes: &mut Changes,
        reader: &mut Reader<'_>,
        key: &Key,
        other_lock: Option<Lock>,
    ) -> Result<TxnStatus> {
        let record = reader.txn_record(key, self.lock_ts)?;
        if let Some(commit_ts) = record.commit_ts() {
            return Ok(TxnStatus { commit_ts, ..TxnStatus::default() });
        }
        let TxnRecord::None { overlapped } = record else {
            return Ok(TxnStatus::default());
        };

        // The transaction has neither committed nor rolled back, so its prewrite may still arrive.
        let start_ts = self.lock_ts;
        if !self.rollback_if_not_exist {
            let primary = key.user().clone();
            return Err(KeyError::TxnNotFound { start_ts, primary }.into());
        }
        if self.resolving_pessimistic_lock {
            return Ok(TxnStatus::without_lock(TxnAction::LockNotExistDoNothing));
        }

        actions::rollback_missing(changes, reader, key, start_ts, other_lock, overlapped, true)?;
        Ok(TxnStatus::without_lock(TxnAction::LockNotExistRollback))
    }
}
