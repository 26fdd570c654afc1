//! The PessimisticLock command. A transaction uses it to lock keys before it knows which values it
//! will write.
//!
//! The command never waits. It returns [`KeyError::Locked`] or [`KeyError::SharedLocked`] if a
//! lock blocks it. The executor then uses [`WaitTimeout`] to decide whether to wait and run the
//! command again.

use engine::Snapshot;
use types::{Bytes, Deadline, TimeStamp, key, limits, marks::mutant};

use super::{Command, Outcome};
use crate::{
    Concurrency, Read,
    changes::Changes,
    error::{ConflictReason, KeyError, Result},
    layout::Key,
    lock::{Lock, LockKind},
    reader::Reader,
    shared::Sharing,
};

/// A key to lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PessimisticKey {
    /// The user key.
    pub key: Bytes,
    /// Fails the request if the key exists.
    pub should_not_exist: bool,
}

/// Whether other transactions can lock a key at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LockMode {
    /// The transaction is the only holder, and may write the key.
    #[default]
    Exclusive,
    /// The lock is [`shared`](crate::shared). As in TiKV, a holder cannot upgrade it: the holder's
    /// own exclusive request is blocked like any other.
    Shared,
}

/// How long to wait for a key that another transaction has locked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WaitTimeout {
    /// Waits for the store's default timeout.
    #[default]
    Default,
    /// Fails immediately.
    NoWait,
    /// Waits for this many milliseconds, capped by the store's limit.
    Millis(u64),
}

/// How a lock request handles a version newer than its `for_update_ts`, typically after a lock
/// wait.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WakeUpMode {
    /// Returns a write conflict.
    #[default]
    Normal,
    /// Acquires the lock anyway and returns the newer value. Allowed only for single-key requests.
    ForceLock,
    /// The executor's repetition of a `Normal` request after a wait. As in TiKV, it returns a write
    /// conflict even if the holder has written nothing.
    Woken {
        /// The start timestamp of the transaction that the request has waited for.
        holder: TimeStamp,
        /// The position of the holder's key in the request.
        key_index: usize,
    },
}

/// Acquires pessimistic locks at `for_update_ts`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PessimisticLock {
    /// The keys to lock.
    pub keys: Vec<PessimisticKey>,
    /// The mode in which to lock the keys.
    pub mode: LockMode,
    /// The transaction's primary key.
    pub primary: Bytes,
    /// The transaction's start timestamp.
    pub start_ts: TimeStamp,
    /// The timestamp at which the statement reads. A newer version is a write conflict.
    pub for_update_ts: TimeStamp,
    /// The lock's TTL, in milliseconds after `start_ts`. Once the TTL expires, other clients may
    /// roll the transaction back.
    pub ttl: u64,
    /// The lowest timestamp at which the transaction may commit, or zero if there is no bound.
    pub min_commit_ts: TimeStamp,
    /// True if the transaction holds no other locks yet, so the executor can skip deadlock
    /// detection.
    pub is_first_lock: bool,
    /// How long the executor waits for a conflicting lock.
    pub wait_timeout: WaitTimeout,
    /// How to handle a version newer than `for_update_ts`.
    pub wake_up_mode: WakeUpMode,
    /// Returns each key's value at `for_update_ts`.
    pub return_values: bool,
    /// Returns whether each key exists.
    pub check_existence: bool,
    /// Locks only the keys that exist. Requires `return_values`.
    pub lock_only_if_exists: bool,
}

/// The result of locking one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockedKey {
    /// The key's value. Set only if the request asked for values, or if the key was locked with a
    /// conflict.
    pub value: Option<Bytes>,
    /// Whether the key exists. Set only if the request asked for values or an existence check, or
    /// if the key was locked with a conflict.
    pub exists: bool,
    /// The commit timestamp of the key's version if `exists` is set, and zero otherwise.
    pub commit_ts: TimeStamp,
    /// The deadline of that version.
    pub deadline: Option<Deadline>,
    /// The timestamp at which the key was actually locked, if it is above the requested
    /// `for_update_ts`. Zero otherwise.
    pub locked_with_conflict_ts: TimeStamp,
}

/// A version or lock that is newer than the request's `for_update_ts`.
#[derive(Clone, Copy, Debug)]
struct NewerVersion {
    /// The start timestamp of the writer, or zero if unknown.
    start_ts: TimeStamp,
    /// The version's commit timestamp, or the existing lock's `for_update_ts`.
    commit_ts: TimeStamp,
}

/// The response to [`PessimisticLock`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PessimisticLockResponse {
    /// One result per key, in request order.
    pub results: Vec<LockedKey>,
}

impl Command for PessimisticLock {
    type Response = PessimisticLockResponse;

    fn keys(&self) -> Vec<Bytes> {
        self.keys.iter().map(|requested| requested.key.clone()).collect()
    }

    fn bytes(&self) -> usize {
        let lock = Lock::new(LockKind::Pessimistic, self.primary.clone(), self.start_ts, self.ttl);
        let lock = lock.holder_len();
        self.keys.iter().map(|requested| key::encoded_len(requested.key.len()) + lock).sum()
    }

    /// A lock is small and temporary. TiDB needs locks to drop a table or to delete rows.
    fn adds_data(&self) -> bool {
        false
    }

    /// The request reads at `for_update_ts`, and that read must stay valid even if the lock is
    /// lost. If `max_ts` were not raised, another transaction could remove the lock and commit at
    /// exactly `for_update_ts`. A duplicate of this request would then lock the key again without a
    /// conflict, and the transaction would continue with a stale value.
    fn raises_max_ts(&self) -> Option<TimeStamp> {
        super::highest_ts(&[self.for_update_ts])
    }

    fn grants_exclusive_locks(&self) -> bool {
        self.mode == LockMode::Exclusive
    }

    fn start_ts_to_check(&self) -> Option<TimeStamp> {
        Some(self.start_ts)
    }

    fn latest_ts(&self) -> Option<TimeStamp> {
        super::highest_persisted_ts([self.start_ts, self.for_update_ts, self.min_commit_ts])
    }

    fn touch(&self, snapshot: &dyn Snapshot, key: &Bytes) -> Result<()> {
        let key = Key::new(key.clone());
        let mut reader = Reader::new(snapshot);
        reader.load_lock(&key)?;
        if reader.change_at(&key, TimeStamp::MAX)?.is_some() && self.return_values {
            reader.get(&key, self.for_update_ts)?;
        }
        Ok(())
    }

    fn run(
        &self,
        snapshot: &dyn Snapshot,
        _: &Concurrency,
    ) -> Result<Outcome<PessimisticLockResponse>> {
        self.check_options()?;

        let mut reader = Reader::new(snapshot);
        let mut changes = Changes::new();
        let mut results = Vec::with_capacity(self.keys.len());
        let mut bytes = 0;
        for requested in &self.keys {
            let locked = self.lock(&mut changes, &mut reader, requested)?;
            bytes += locked.value.as_ref().map_or(0, Bytes::len);
            results.push(locked);
            if results.len() > 1 && bytes > limits::COMMAND_RESPONSE_BYTES_MAX {
                let message = "the values of these keys exceed the response size limit: lock \
                               fewer keys per request";
                return Err(KeyError::InvalidRequest(message.to_owned()).into());
            }
        }

        if let WakeUpMode::Woken { holder, key_index } = self.wake_up_mode {
            // TiKV reports a commit timestamp of zero, which our released clients do not retry.
            let rollback = NewerVersion { start_ts: holder, commit_ts: holder };
            let key = Key::new(self.keys[key_index].key.clone());
            return Err(self.conflict(&key, rollback).into());
        }

        Ok(Outcome::new(changes, PessimisticLockResponse { results }))
    }
}

impl PessimisticLock {
    /// Rejects options that cannot be combined.
    fn check_options(&self) -> Result<(), KeyError> {
        if self.wake_up_mode == WakeUpMode::ForceLock && self.keys.len() > 1 {
            let message = "cannot lock more than one key per request in ForceLock mode";
            return Err(KeyError::InvalidRequest(message.into()));
        }
        if self.lock_only_if_exists && !self.return_values {
            let message = "cannot use lock_only_if_exists without return_values";
            return Err(KeyError::InvalidRequest(message.into()));
        }
        Ok(())
    }

    /// Locks one key.
    fn lock(
        &self,
        changes: &mut Changes,
        reader: &mut Reader<'_>,
        requested: &PessimisticKey,
    ) -> Result<LockedKey> {
        let key = Key::new(requested.key.clone());
        let is_shared = self.mode == LockMode::Shared;

        match reader.load_lock_for(&key, self.start_ts)? {
            Some(lock) if lock.start_ts != self.start_ts => {
                if is_shared && lock.admits_holder() {
                    return self.acquire(changes, reader, requested, &key, Some(lock));
                }
                Err(KeyError::blocked_by(&key, lock).into())
            }
            // A holder cannot upgrade its shared lock.
            Some(lock) if lock.is_shared() && !is_shared => {
                Err(KeyError::blocked_by(&key, lock).into())
            }
            Some(lock) if !lock.is_pessimistic() => Err(KeyError::InvalidRequest(format!(
                "cannot acquire pessimistic lock: transaction {} has already prewritten the key",
                self.start_ts
            ))
            .into()),
            Some(lock) => self.lock_again(changes, reader, requested, &key, lock),
            None => self.acquire(changes, reader, requested, &key, None),
        }
    }

    /// Handles a key that the transaction has already locked. The request is either a retry, or a
    /// new request with a different `for_update_ts`. An exclusive lock also satisfies a shared
    /// request, and stays exclusive.
    fn lock_again(
        &self,
        changes: &mut Changes,
        reader: &mut Reader<'_>,
        requested: &PessimisticKey,
        key: &Key,
        mut lock: Lock,
    ) -> Result<LockedKey> {
        let mut newer = None;
        if lock.for_update_ts < self.for_update_ts {
            lock.for_update_ts = self.for_update_ts;
            lock.is_locked_with_conflict = false;
            // The transaction may have switched to a different primary since it took the lock.
            lock.primary = self.primary.clone();
            lock.ttl = lock.ttl.max(self.ttl);
            lock.min_commit_ts = lock.min_commit_ts.max(self.min_commit_ts);
            changes.put_lock(key, &lock);
        } else if self.for_update_ts < lock.for_update_ts {
            let found = NewerVersion { start_ts: TimeStamp::ZERO, commit_ts: lock.for_update_ts };
            match self.wake_up_mode {
                // Report the lock's actual `for_update_ts`, which the client must pass to its
                // prewrite.
                WakeUpMode::ForceLock => newer = Some(found),
                _ if lock.is_locked_with_conflict => {
                    return Err(self.conflict(key, found).into());
                }
                _ => {}
            }
        }

        self.build_result(reader, requested, key, newer)
    }

    /// Handles a key that is not locked, or that has the shared lock `joined`.
    fn acquire(
        &self,
        changes: &mut Changes,
        reader: &mut Reader<'_>,
        requested: &PessimisticKey,
        key: &Key,
        joined: Option<Lock>,
    ) -> Result<LockedKey> {
        let newer = self.check_newer(reader, key)?;

        let result = self.build_result(reader, requested, key, newer)?;
        if self.lock_only_if_exists && !result.exists {
            return match newer {
                // No lock is taken, so the response cannot report "locked with conflict".
                Some(newer) => Err(self.conflict(key, newer).into()),
                None => Ok(result),
            };
        }

        let as_of = newer.map_or(self.for_update_ts, |newer| newer.commit_ts);
        let lock = Lock {
            for_update_ts: as_of,
            min_commit_ts: self.min_commit_ts,
            last_change: reader.last_change_at(key, as_of)?,
            is_locked_with_conflict: newer.is_some(),
            sharing: (self.mode == LockMode::Shared).then(|| Sharing::joining(joined)),
            ..Lock::new(LockKind::Pessimistic, self.primary.clone(), self.start_ts, self.ttl)
        };
        changes.put_lock(key, &lock);
        Ok(result)
    }

    /// Checks that the transaction has not ended on `key`, and that the key has no version above
    /// `for_update_ts`. In `ForceLock` mode, returns such a version instead of failing.
    fn check_newer(&self, reader: &mut Reader<'_>, key: &Key) -> Result<Option<NewerVersion>> {
        let Some((commit_ts, write)) = reader.seek_write(key, TimeStamp::MAX)? else {
            return Ok(None);
        };

        // A stale request must not recreate the lock of a transaction that has already ended. A
        // transaction commits above the `for_update_ts` of all its requests.
        let start_ts = self.start_ts;
        if commit_ts >= start_ts {
            let record = reader.txn_record_above(key, start_ts, self.for_update_ts)?;
            let key = key.user().clone();
            if record.is_rollback() {
                return Err(KeyError::PessimisticLockRolledBack { start_ts, key }.into());
            }
            if let Some(commit_ts) = record.commit_ts() {
                return Err(KeyError::Committed { start_ts, commit_ts, key }.into());
            }
        }

        if commit_ts <= self.for_update_ts || mutant!("txn_lock_ignores_write_conflict") {
            return Ok(None);
        }
        let newer = NewerVersion { start_ts: write.start_ts, commit_ts };
        match self.wake_up_mode {
            WakeUpMode::Normal | WakeUpMode::Woken { .. } => Err(self.conflict(key, newer).into()),
            WakeUpMode::ForceLock => Ok(Some(newer)),
        }
    }

    /// Builds the result for one key. Reads the key at the commit timestamp of `newer` if it is
    /// set, or else at `for_update_ts`.
    fn build_result(
        &self,
        reader: &mut Reader<'_>,
        requested: &PessimisticKey,
        key: &Key,
        newer: Option<NewerVersion>,
    ) -> Result<LockedKey> {
        let mut result = LockedKey::default();
        if let Some(newer) = newer {
            result.locked_with_conflict_ts = newer.commit_ts;
        }

        let read = Read::at(newer.map_or(self.for_update_ts, |newer| newer.commit_ts));
        let found = if self.return_values || newer.is_some() {
            reader.find_for(key, &read)?.map(|it| (Some(it.value), it.commit_ts, it.deadline))
        } else if self.check_existence || requested.should_not_exist {
            reader.live_put(key, &read)?.map(|(commit_ts, write)| (None, commit_ts, write.deadline))
        } else {
            None
        };
        if let Some((value, commit_ts, deadline)) = found {
            result = LockedKey { value, exists: true, commit_ts, deadline, ..result };
        }

        if requested.should_not_exist && result.exists {
            return Err(match newer {
                // The key exists in a version that the client has not seen, so report a conflict
                // and let the client retry.
                Some(newer) => self.conflict(key, newer),
                None => KeyError::AlreadyExist { key: key.user().clone() },
            }
            .into());
        }
        Ok(result)
    }

    fn conflict(&self, key: &Key, newer: NewerVersion) -> KeyError {
        KeyError::WriteConflict {
            start_ts: self.start_ts,
            conflict_start_ts: newer.start_ts,
            conflict_commit_ts: newer.commit_ts,
            key: key.user().clone(),
            primary: self.primary.clone(),
            reason: ConflictReason::PessimisticRetry,
        }
    }
}
