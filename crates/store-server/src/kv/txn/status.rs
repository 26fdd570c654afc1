//! Determines a transaction's status from its primary key, using the same protocol as a
//! well-behaved client.
//!
//! These functions resolve a transaction only if its TTL has expired as of `now`. Callers must not
//! use an unverified client timestamp for `now`.

use std::collections::BTreeSet;

use proto::kvrpcpb::{
    Action, CheckSecondaryLocksRequest, CheckTxnStatusRequest, LockInfo, Op,
    PessimisticRollbackRequest, ResolveLockRequest,
};
use types::{Bytes, TimeStamp};

use super::peers::Failure;
use crate::kv::KvService;

/// The state of a transaction at one key.
#[derive(Clone, Debug)]
pub(crate) enum Status {
    /// The transaction committed at this timestamp.
    Committed(TimeStamp),
    /// The transaction was rolled back. The action indicates whether this check rolled it back.
    RolledBack(Action),
    /// The key holds the primary lock. The action indicates whether the reader may ignore the
    /// transaction's locks.
    Live { lock: Box<LockInfo>, action: Action },
    /// The key holds neither a lock nor a record of the transaction.
    Missing,
    /// The key held an expired pessimistic primary lock. This check removed the lock without
    /// writing a rollback record.
    Released,
    /// The key holds a lock of the transaction that points to a different primary.
    NotPrimary(Box<LockInfo>),
}

impl Status {
    /// Returns true if the key has not been prewritten. The transaction's outcome is then still
    /// undecided.
    pub(crate) fn is_unwritten(&self) -> bool {
        match self {
            Status::Missing | Status::Released => true,
            Status::NotPrimary(lock) => is_pessimistic(lock),
            Status::Committed(_) | Status::RolledBack(_) | Status::Live { .. } => false,
        }
    }

    /// Returns true if the pessimistic `lock` may be released. `self` must be the status of the
    /// lock's primary.
    pub(crate) fn allows_release(&self, lock: &LockInfo, now: TimeStamp) -> bool {
        match self {
            Status::Live { .. } => false,
            // The request that locks the primary may still be in flight, so wait until `lock` has
            // expired.
            Status::Missing => is_expired(lock, now),
            _ => true,
        }
    }
}

pub(crate) fn is_pessimistic(lock: &LockInfo) -> bool {
    lock.lock_type() == Op::PessimisticLock
}

pub(crate) fn is_expired(lock: &LockInfo, now: TimeStamp) -> bool {
    TimeStamp(lock.lock_version).physical_ms().saturating_add(lock.lock_ttl) < now.physical_ms()
}

/// Builds a CheckTxnStatus request that writes no rollback record for a missing lock and does not
/// modify secondary locks.
fn status_request(key: &Bytes, start_ts: TimeStamp, now: TimeStamp) -> CheckTxnStatusRequest {
    CheckTxnStatusRequest {
        primary_key: key.clone(),
        lock_ts: start_ts.0,
        current_ts: now.0,
        verify_is_primary: true,
        resolving_pessimistic_lock: true,
        ..CheckTxnStatusRequest::default()
    }
}

impl KvService {
    /// Reads the transaction's status at `key` without resolving the transaction.
    pub(crate) async fn peek_status(
        &self,
        key: &Bytes,
        start_ts: TimeStamp,
    ) -> Result<Status, Failure> {
        self.send_status_request(status_request(key, start_ts, TimeStamp::ZERO)).await
    }

    /// Returns the transaction's status at `primary`. If the primary lock has expired, resolves the
    /// transaction first. If `reader_ts` is non-zero, pushes a live transaction's `min_commit_ts`
    /// above `reader_ts`.
    pub(crate) async fn status_at(
        &self,
        primary: &Bytes,
        start_ts: TimeStamp,
        reader_ts: TimeStamp,
        now: TimeStamp,
    ) -> Result<Status, Failure> {
        let request = status_request(primary, start_ts, now);
        match self
            .send_status_request(CheckTxnStatusRequest { caller_start_ts: reader_ts.0, ..request })
            .await?
        {
            Status::Live { lock, .. } if lock.use_async_commit && is_expired(&lock, now) => {
                self.recover_async_commit(&lock, now).await
            }
            status => Ok(status),
        }
    }

    /// Returns the status of the transaction that holds `lock`, as [`status_at`](Self::status_at)
    /// does for the lock's primary. In addition, rolls the transaction back if `lock` is an expired
    /// prewrite lock and the primary has not been prewritten.
    pub(crate) async fn status_of(
        &self,
        lock: &LockInfo,
        reader_ts: TimeStamp,
        now: TimeStamp,
    ) -> Result<Status, Failure> {
        let primary = &lock.primary_lock;
        let start_ts = TimeStamp(lock.lock_version);
        let status = self.status_at(primary, start_ts, reader_ts, now).await?;
        if !status.is_unwritten() || is_pessimistic(lock) || !is_expired(lock, now) {
            return Ok(status);
        }
        self.send_status_request(CheckTxnStatusRequest {
            rollback_if_not_exist: true,
            resolving_pessimistic_lock: false,
            ..status_request(primary, start_ts, now)
        })
        .await
    }

    /// Decides the transaction of `lock` as if it had expired. Unlike an expiry, this also leaves a
    /// rollback record for a pessimistic primary lock, so that its client cannot commit later.
    ///
    /// A faulty client may name a primary whose own lock names another. The end of that chain then
    /// decides. A cycle has no end, so the first key that is reached twice stands in for it.
    pub(crate) async fn force_status(&self, lock: &LockInfo) -> Result<Status, Failure> {
        let mut primary = lock.primary_lock.clone();
        let mut visited = BTreeSet::new();
        loop {
            let request = CheckTxnStatusRequest {
                rollback_if_not_exist: true,
                resolving_pessimistic_lock: false,
                verify_is_primary: visited.insert(primary.clone()),
                ..status_request(&primary, TimeStamp(lock.lock_version), TimeStamp::MAX)
            };
            match self.send_status_request(request).await? {
                Status::NotPrimary(next) if !is_pessimistic(lock) => primary = next.primary_lock,
                Status::Live { lock, .. } if lock.use_async_commit => {
                    return self.recover_async_commit(&lock, TimeStamp::MAX).await;
                }
                status => return Ok(status),
            }
        }
    }

    /// Determines the outcome of an expired async-commit transaction from its secondaries, and
    /// records the outcome at the primary.
    async fn recover_async_commit(
        &self,
        primary: &LockInfo,
        now: TimeStamp,
    ) -> Result<Status, Failure> {
        let start_version = primary.lock_version;
        let status = status_request(&primary.key, TimeStamp(start_version), now);
        let mut secondaries = primary.secondaries.clone();
        secondaries.sort_unstable();
        secondaries.dedup();

        // Check the secondaries, one region at a time. If all of them are locked, the transaction
        // commits at the highest `min_commit_ts`.
        let mut rest = &secondaries[..];
        let mut commit_version = primary.min_commit_ts;
        while !rest.is_empty() {
            let (found, count) = self
                .call_leader(rest, |context, keys| CheckSecondaryLocksRequest {
                    context: Some(context),
                    keys: keys.to_vec(),
                    start_version,
                })
                .await?;
            if let Some(error) = found.error {
                return Err(Failure::Key(error));
            }

            if found.locks.len() < count {
                // A secondary has no lock. Either it is already committed, or it has been rolled
                // back and `commit_ts` is zero.
                commit_version = found.commit_ts;
                break;
            }
            if found.locks.iter().any(|lock| !lock.use_async_commit) {
                // The transaction fell back to two-phase commit, so the primary alone determines
                // the outcome.
                let request = CheckTxnStatusRequest { force_sync_commit: true, ..status };
                return self.send_status_request(request).await;
            }

            commit_version =
                found.locks.iter().map(|lock| lock.min_commit_ts).fold(commit_version, u64::max);
            rest = &rest[count..];
        }

        // Record the outcome at the primary, and read it back.
        let keys = std::slice::from_ref(&primary.key);
        self.resolve_keys(primary, keys, TimeStamp(commit_version)).await?;
        self.send_status_request(status).await
    }

    /// Commits the locks on the sorted `keys`, or rolls them back if `commit_ts` is zero. `lock`
    /// stands for all of them. Pessimistic locks are only released, up to its `for_update_ts`,
    /// because their transaction may continue with another primary.
    pub(crate) async fn resolve_keys(
        &self,
        lock: &LockInfo,
        mut keys: &[Bytes],
        commit_ts: TimeStamp,
    ) -> Result<(), Failure> {
        let release = |context, keys: &[Bytes]| PessimisticRollbackRequest {
            context: Some(context),
            keys: keys.to_vec(),
            start_version: lock.lock_version,
            for_update_ts: lock.lock_for_update_ts,
        };
        let resolve = |context, keys: &[Bytes]| ResolveLockRequest {
            context: Some(context),
            keys: keys.to_vec(),
            start_version: lock.lock_version,
            commit_version: commit_ts.0,
            ..ResolveLockRequest::default()
        };

        while !keys.is_empty() {
            let (error, count) = if is_pessimistic(lock) {
                let (mut response, count) = self.call_leader(keys, release).await?;
                (response.errors.pop().map(Box::new), count)
            } else {
                let (response, count) = self.call_leader(keys, resolve).await?;
                (response.error, count)
            };
            if let Some(error) = error {
                return Err(Failure::Key(error));
            }
            keys = &keys[count..];
        }
        Ok(())
    }

    async fn send_status_request(&self, request: CheckTxnStatusRequest) -> Result<Status, Failure> {
        let build = |context, _: &[Bytes]| CheckTxnStatusRequest {
            context: Some(context),
            ..request.clone()
        };
        let (response, _) =
            self.call_leader(std::slice::from_ref(&request.primary_key), build).await?;

        let action = response.action();
        if let Some(mut error) = response.error {
            return match error.primary_mismatch.take().and_then(|mismatch| mismatch.lock_info) {
                Some(lock) => Ok(Status::NotPrimary(lock)),
                None if error.txn_not_found.is_some() => Ok(Status::Missing),
                None => Err(Failure::Key(error)),
            };
        }

        Ok(match (response.lock_info, response.commit_version, action) {
            (Some(lock), ..) => Status::Live { lock, action },
            (None, 0, Action::TtlExpirePessimisticRollback) => Status::Released,
            (None, 0, _) => Status::RolledBack(action),
            (None, commit_version, _) => Status::Committed(TimeStamp(commit_version)),
        })
    }
}
