//! Verifies a restricted caller's claims about a transaction.
//!
//! In Percolator, any client that encounters a lock resolves it. The store normally trusts the
//! client to report the current time, the primary key and the transaction's outcome. For a
//! read-only or prefix-limited caller, the store applies these rules instead:
//!
//! - The current time comes from the scheduler.
//! - A lock is committed or rolled back only if its primary records that outcome. The store checks
//!   the primary itself (`kv/txn/status.rs`).
//! - A missing primary is rolled back only if an expired lock points to it.
//! - The store recovers an expired async-commit transaction itself. Until the transaction expires,
//!   the caller sees an ordinary live lock.
//!
//! A prefix-limited writer is exempt from these rules for a *confined* transaction. A transaction
//! is confined if all of its locked keys, primaries and secondaries are within the writer's prefix.
//! Proving confinement requires a search of all stores. To avoid most searches, each store caches
//! the locks that prefix-limited writers have created.

use std::{
    collections::{BTreeMap, HashSet},
    hash::{BuildHasher, RandomState},
    sync::Arc,
};

use engine::Snapshot;
use proto::kvrpcpb::{
    self, Action, CheckSecondaryLocksRequest, CheckSecondaryLocksResponse, CheckTxnStatusRequest,
    CheckTxnStatusResponse, CleanupRequest, CleanupResponse, LockInfo,
};
use rpc::{
    auth::{KeyScope, Limits, Primary},
    convert::context,
};
use storage::TimestampOracle;
use txn::{
    Key, KeyError, Lock, Reader, TxnRecord,
    commands::{PessimisticRollback, ResolveLocks},
};
use types::{
    Bytes, KeyRange, Region, RequestContext, TimeStamp, key, limits::KEY_BYTES_MAX, sync::Mutex,
};

use super::{
    RESOLVE_BATCH_LOCKS,
    convert_txn::found_lock,
    next_batch_size,
    peers::Failure,
    status::{Status, is_pessimistic},
};
use crate::kv::{GET_STEPS, KvService};

/// The remaining TTL to report for a lock that has disappeared or cannot be found. The client
/// retries its request after this delay.
const RETRY_AFTER_MS: u64 = 20;

/// The maximum number of entries in one generation of [`CreatedLocks`].
const CREATED_LOCKS_MAX: usize = 1 << 17;

/// Verification state that all requests to a store share.
#[derive(Debug, Default)]
pub(crate) struct GuardState {
    created: Mutex<CreatedLocks>,
    hasher: RandomState,
}

/// A cache of the most recent locks created by prefix-limited writers, stored as keyed hashes. A
/// cache miss is safe, because the store then falls back to searching all stores.
#[derive(Debug, Default)]
struct CreatedLocks {
    current: HashSet<u64>,
    previous: HashSet<u64>,
}

impl GuardState {
    fn record_created(&self, scope: &KeyScope, start_ts: TimeStamp, keys: &[Bytes]) {
        for key in keys {
            let hash = self.hasher.hash_one((scope, start_ts.0, key));
            let mut created = self.created.lock();
            if created.current.len() >= CREATED_LOCKS_MAX {
                created.previous = std::mem::take(&mut created.current);
            }
            created.current.insert(hash);
        }
    }

    /// Returns true if the cache shows that the lock `found` was created by a writer limited to
    /// `scope`.
    fn was_created_in(&self, scope: &KeyScope, found: &LockInfo) -> bool {
        let hash = self.hasher.hash_one((scope, found.lock_version, &found.key));
        let created = self.created.lock();
        is_inside(scope, found)
            && (created.current.contains(&hash) || created.previous.contains(&hash))
    }
}

/// Returns true if the key, primary and secondaries of `lock` are all in `scope`.
fn is_inside(scope: &KeyScope, lock: &LockInfo) -> bool {
    scope.contains_all([&lock.key, &lock.primary_lock].into_iter().chain(&lock.secondaries))
}

/// The results of one request's searches of all stores: whether each transaction is confined to
/// the caller's prefix. A request that resolves many batches of locks searches only once.
type Searches = BTreeMap<TimeStamp, bool>;

/// The locks that a request may resolve after verification.
#[derive(Debug, Default)]
struct Verified {
    /// The keys to which the claimed outcome may be applied.
    decided: Vec<Bytes>,
    /// Pessimistic locks that their transaction no longer uses, and that may therefore be released.
    abandoned: Vec<LockInfo>,
}

impl KvService {
    pub(crate) async fn scheduler_time(&self) -> Result<TimeStamp, Failure> {
        self.scheduler().timestamp().await.map_err(Failure::busy)
    }

    /// Authorizes a prewrite or pessimistic lock request. Fails if the request would modify an
    /// existing lock whose transaction is not confined to the caller's prefix.
    pub(crate) async fn admit_locks(
        &self,
        limits: &Limits,
        context: &RequestContext,
        start_ts: TimeStamp,
        keys: Vec<Bytes>,
    ) -> Result<(), Failure> {
        self.require_confined(limits, context, start_ts, &keys).await?;
        if let Some(scope) = limits.writable_scope() {
            self.guard().record_created(scope, start_ts, &keys);
        }
        Ok(())
    }

    /// Fails if the transaction `start_ts` has a lock on any of `keys`, unless the transaction is
    /// confined to the caller's prefix.
    pub(crate) async fn require_confined(
        &self,
        limits: &Limits,
        context: &RequestContext,
        start_ts: TimeStamp,
        keys: &[Bytes],
    ) -> Result<(), Failure> {
        let locks = self.locks_on(context, keys, move |lock| lock.start_ts == start_ts).await?;
        if locks.is_empty() || self.is_trusted(limits, start_ts, &locks).await? {
            return Ok(());
        }
        let operation =
            format!("modify the locks of transaction {start_ts}, which also covers other keys");
        Err(Failure::abort(limits.reject(&operation)))
    }

    /// Authorizes a commit at `commit_ts`, or a rollback if `commit_ts` is zero.
    pub(crate) async fn admit_commit_or_rollback(
        &self,
        limits: &Limits,
        context: &RequestContext,
        keys: &[Bytes],
        start_ts: TimeStamp,
        commit_ts: TimeStamp,
    ) -> Result<(), Failure> {
        let locks = self.locks_on(context, keys, move |lock| lock.start_ts == start_ts).await?;
        let count = locks.len();
        let verified =
            self.verify(limits, locks, start_ts, Some(commit_ts), &mut Searches::new()).await?;
        if verified.decided.len() == count {
            Ok(())
        } else {
            Err(unverified_claim_error(limits, start_ts, Some(commit_ts)))
        }
    }

    /// Verifies and executes a ResolveLock request. An empty key list means the whole region.
    pub(crate) async fn guarded_resolve(
        &self,
        limits: &Limits,
        context: &RequestContext,
        command: ResolveLocks,
    ) -> Result<(), Failure> {
        let claims = command
            .txns
            .into_iter()
            .map(|(start_ts, commit_ts)| (start_ts, Some(commit_ts)))
            .collect();
        self.resolve_verified(limits, context, &command.keys, claims, |_| true).await
    }

    /// Verifies and executes a PessimisticRollback request. An empty key list means the whole
    /// region.
    pub(crate) async fn guarded_pessimistic_rollback(
        &self,
        limits: &Limits,
        context: &RequestContext,
        mut command: PessimisticRollback,
    ) -> Result<(), Failure> {
        let keys = std::mem::take(&mut command.keys);
        let claims = [(command.start_ts, None)].into();
        self.resolve_verified(limits, context, &keys, claims, move |lock| command.matches(lock))
            .await
    }

    /// Resolves the locks on `keys`, or in the whole region if `keys` is empty. `claims` maps each
    /// transaction's start timestamp to its claimed outcome. Each outcome is verified before it is
    /// applied.
    async fn resolve_verified(
        &self,
        limits: &Limits,
        context: &RequestContext,
        keys: &[Bytes],
        claims: BTreeMap<TimeStamp, Option<TimeStamp>>,
        filter: impl Fn(&Lock) -> bool + Clone + Send + Sync + 'static,
    ) -> Result<(), Failure> {
        let claims = Arc::new(claims);
        let claimed = Arc::clone(&claims);
        let filter = move |lock: &Lock| claimed.contains_key(&lock.start_ts) && filter(lock);
        let mut searches = Searches::new();

        if !keys.is_empty() {
            let locks = self.locks_on(context, keys, filter).await?;
            return self.resolve_page(limits, context, locks, &claims, &mut searches).await;
        }

        // Without keys, resolve the region's locks that the caller may access.
        let mut rest = KeyRange::all();
        let mut batch_size = RESOLVE_BATCH_LOCKS;
        loop {
            let (page, next) =
                self.scan_locks(context, rest.clone(), batch_size, filter.clone()).await?;
            batch_size = next_batch_size(&page);
            let locks =
                page.into_iter().filter(|(key, _)| self.may_access(key)).map(found_lock).collect();
            self.resolve_page(limits, context, locks, &claims, &mut searches).await?;

            let Some(next) = next else { return Ok(()) };
            rest.start = next;
            runtime::offload::enter_heavy().await;
        }
    }

    async fn resolve_page(
        &self,
        limits: &Limits,
        context: &RequestContext,
        locks: Vec<LockInfo>,
        claims: &BTreeMap<TimeStamp, Option<TimeStamp>>,
        searches: &mut Searches,
    ) -> Result<(), Failure> {
        let mut by_txn: BTreeMap<TimeStamp, Vec<LockInfo>> = BTreeMap::new();
        for lock in locks {
            by_txn.entry(TimeStamp(lock.lock_version)).or_default().push(lock);
        }

        for (start_ts, locks) in by_txn {
            let claim = claims.get(&start_ts).copied().flatten();
            let Verified { decided, abandoned } =
                self.verify(limits, locks, start_ts, claim, searches).await?;

            if let Some(commit_ts) = claim
                && !decided.is_empty()
            {
                let txns = [(start_ts, commit_ts)].into();
                self.write(context, ResolveLocks { keys: decided, txns }).await?;
            }

            // The transaction may have locked or prewritten these keys again since they were read.
            // PessimisticRollback is still safe, because it leaves newer locks in place.
            if let Some(latest) = abandoned.iter().map(|lock| lock.lock_for_update_ts).max() {
                let keys = abandoned.into_iter().map(|lock| lock.key).collect();
                let for_update_ts = TimeStamp(latest);
                self.write(context, PessimisticRollback { keys, start_ts, for_update_ts }).await?;
            }
        }
        Ok(())
    }

    async fn write(
        &self,
        context: &RequestContext,
        command: impl storage::TxnWrite,
    ) -> Result<(), Failure> {
        self.await_split_reports(std::pin::pin!(self.storage().txn_write(context, command)))
            .await??;
        Ok(())
    }

    /// Verifies the outcome that the caller claims for `locks`. The locks belong to the transaction
    /// `start_ts`. `claim` is a commit timestamp, zero for a rollback, or `None` to release
    /// pessimistic locks.
    async fn verify(
        &self,
        limits: &Limits,
        locks: Vec<LockInfo>,
        start_ts: TimeStamp,
        claim: Option<TimeStamp>,
        searches: &mut Searches,
    ) -> Result<Verified, Failure> {
        let mut verified = Verified::default();
        if locks.is_empty() || self.is_trusted_with(limits, start_ts, &locks, searches).await? {
            match claim {
                Some(_) => verified.decided = locks.into_iter().map(|lock| lock.key).collect(),
                None => verified.abandoned = locks,
            }
            return Ok(verified);
        }

        let now = self.scheduler_time().await?;
        // The pessimistic locks of one transaction may point to different primaries.
        let mut statuses: BTreeMap<(Bytes, bool), Status> = BTreeMap::new();
        for lock in locks {
            let group = (lock.primary_lock.clone(), is_pessimistic(&lock));
            if !statuses.contains_key(&group) {
                statuses.insert(group.clone(), self.status_of(&lock, TimeStamp::ZERO, now).await?);
            }

            match &statuses[&group] {
                Status::Committed(commit_ts) if claim == Some(*commit_ts) => {
                    verified.decided.push(lock.key)
                }
                Status::RolledBack(_) if claim == Some(TimeStamp::ZERO) => {
                    verified.decided.push(lock.key)
                }
                status if is_pessimistic(&lock) && status.allows_release(&lock, now) => {
                    verified.abandoned.push(lock)
                }
                // The client may have seen the primary lock expire, so the request is not an error.
                // This lock is left in place until its own TTL expires.
                Status::Missing if is_pessimistic(&lock) => {}
                _ => return Err(unverified_claim_error(limits, start_ts, claim)),
            }
        }
        Ok(verified)
    }

    /// Returns true if the caller is a prefix-limited writer and the transaction `start_ts` is
    /// confined to the caller's prefix. `locks` are the transaction's locks that have been found so
    /// far.
    async fn is_trusted(
        &self,
        limits: &Limits,
        start_ts: TimeStamp,
        locks: &[LockInfo],
    ) -> Result<bool, Failure> {
        self.is_trusted_with(limits, start_ts, locks, &mut Searches::new()).await
    }

    /// Like [`is_trusted`](Self::is_trusted), but reuses and extends the request's `searches`.
    async fn is_trusted_with(
        &self,
        limits: &Limits,
        start_ts: TimeStamp,
        locks: &[LockInfo],
        searches: &mut Searches,
    ) -> Result<bool, Failure> {
        let Some(scope) = limits.writable_scope() else { return Ok(false) };
        if !locks.iter().all(|lock| is_inside(scope, lock)) {
            return Ok(false);
        }
        if self.are_created_by(limits, locks) {
            return Ok(true);
        }
        if let Some(&is_confined) = searches.get(&start_ts) {
            return Ok(is_confined);
        }
        let is_confined = self.find_lock(start_ts, |lock| !is_inside(scope, lock)).await?.is_none();
        searches.insert(start_ts, is_confined);
        Ok(is_confined)
    }

    /// Returns true if `locks` is not empty and the cache shows that every lock was created by a
    /// writer with the caller's prefix.
    fn are_created_by(&self, limits: &Limits, locks: &[LockInfo]) -> bool {
        let Some(scope) = limits.writable_scope() else { return false };
        !locks.is_empty() && locks.iter().all(|lock| self.guard().was_created_in(scope, lock))
    }

    /// Returns the locks on `keys` that match `filter`.
    async fn locks_on(
        &self,
        context: &RequestContext,
        keys: &[Bytes],
        filter: impl Fn(&Lock) -> bool + Send + Sync + 'static,
    ) -> Result<Vec<LockInfo>, Failure> {
        let steps = GET_STEPS * keys.len();
        let keys = self.checked_keys(context, keys)?;
        let read_fn = move |snapshot: &dyn Snapshot, _: &Region| {
            let reader = Reader::new(snapshot);
            let mut locks = Vec::new();
            for key in &keys {
                let record = reader.load_lock(&Key::new(key.clone()))?;
                let holders = record.into_iter().flat_map(Lock::into_holders).filter(&filter);
                locks.extend(holders.map(|lock| found_lock((key.clone(), lock))));
            }
            Ok(locks)
        };
        Ok(self.read_mvcc(context, steps, read_fn).await?)
    }

    /// Checks that `keys` are valid and in the request's region. Returns the keys in their original
    /// order, without duplicates.
    fn checked_keys(
        &self,
        context: &RequestContext,
        keys: &[Bytes],
    ) -> Result<Vec<Bytes>, Failure> {
        if let Some(key) = keys.iter().find(|key| key.len() > KEY_BYTES_MAX) {
            return Err(storage::Error::KeyTooLarge { size: key.len() }.into());
        }
        if let (Some(first), Some(last)) = (keys.iter().min(), keys.iter().max()) {
            let range = KeyRange { start: first.clone(), end: key::successor(last) };
            match self.storage().check_txn_range(context, &range) {
                // Ignore a stale epoch here. The subsequent `read_mvcc` call returns the same
                // error, but first waits for the scheduler to learn of the split.
                Err(storage::Error::Region(types::RegionError::EpochNotMatch { .. })) => {}
                checked => checked?,
            }
        }
        let mut seen = HashSet::new();
        Ok(keys.iter().filter(|key| seen.insert(*key)).cloned().collect())
    }

    /// Verifies a CheckTxnStatus request and builds its response. Returns `None` if the request may
    /// be executed as sent.
    pub(crate) async fn guard_status(
        &self,
        limits: &Limits,
        request: &CheckTxnStatusRequest,
    ) -> Result<Option<CheckTxnStatusResponse>, Failure> {
        let requested_key = &request.primary_key;
        let start_ts = TimeStamp(request.lock_ts);
        let context = context(request.context.as_ref());
        self.storage().check_cluster(&context)?;
        let primary =
            limits.scope().map_or(Primary::Inside, |scope| scope.classify_primary(requested_key));
        if primary == Primary::Inside {
            let keys = std::slice::from_ref(requested_key);
            let locks =
                self.locks_on(&context, keys, move |lock| lock.start_ts == start_ts).await?;
            // `is_trusted` may search all stores. Do that only if the client requests a rollback
            // regardless of the TTL, as a client does for its own transaction.
            let ignores_ttl = request.current_ts == TimeStamp::MAX.0;
            if self.are_created_by(limits, &locks)
                || (ignores_ttl && self.is_trusted(limits, start_ts, &locks).await?)
            {
                return Ok(None);
            }
        }
        let reader_ts = TimeStamp(request.caller_start_ts);
        let scheduler_time = self.scheduler_time().await?;
        self.storage().check_allocated(start_ts).await??;
        self.storage().check_allocated(reader_ts).await??;
        let now = scheduler_time.min(TimeStamp(request.current_ts));
        let retry = || retry_soon(request, now);
        let is_accessible = |lock: &LockInfo| self.may_access(&lock.key);

        // Find the lock that the caller encountered.
        let encountered = match primary {
            Primary::Inside => {
                let status = self.status_at(requested_key, start_ts, reader_ts, now).await?;
                let needs_proof = status.is_unwritten()
                    && !request.resolving_pessimistic_lock
                    && (request.rollback_if_not_exist || !matches!(status, Status::Missing));
                let is_proof =
                    |lock: &LockInfo| lock.primary_lock == requested_key && !is_pessimistic(lock);
                let encountered =
                    if needs_proof { self.find_lock(start_ts, is_proof).await? } else { None };
                match encountered {
                    Some(encountered) => encountered,
                    None => return direct_response(request, status, now).map(Some),
                }
            }
            Primary::Alias(key) => match self.peek_status(&key, start_ts).await? {
                Status::NotPrimary(encountered) => *encountered,
                status => {
                    return Ok(Some(
                        definite_response(request, status).unwrap_or_else(|_| retry()),
                    ));
                }
            },
            Primary::TruncatedAlias => match self.find_lock(start_ts, is_accessible).await? {
                Some(encountered) => encountered,
                None => return Ok(Some(retry())),
            },
            // Stores redact a primary outside the caller's prefix, but the caller may have learned
            // it elsewhere.
            Primary::Outside => {
                let encountered = self.find_lock(start_ts, |lock| {
                    is_accessible(lock) && lock.primary_lock == requested_key
                });
                encountered.await?.ok_or_else(|| {
                    let operation = format!(
                        "check the status of transaction {start_ts} at key {}",
                        key::display(requested_key)
                    );
                    Failure::abort(limits.reject(&operation))
                })?
            }
        };
        let status = self.status_of(&encountered, reader_ts, now).await?;
        Ok(Some(match definite_response(request, status) {
            Ok(response) => response,
            Err(status)
                if is_pessimistic(&encountered) && status.allows_release(&encountered, now) =>
            {
                finished_response(Action::LockNotExistDoNothing)
            }
            Err(_) => live_response(request, &encountered, Action::NoAction),
        }))
    }

    /// Checks a Cleanup request. Returns `None` if the request may be executed as sent, or else the
    /// response to send instead.
    pub(crate) async fn guard_cleanup(
        &self,
        limits: &Limits,
        request: &CleanupRequest,
    ) -> Result<Option<CleanupResponse>, Failure> {
        let check = CheckTxnStatusRequest {
            context: request.context.clone(),
            primary_key: request.key.clone(),
            lock_ts: request.start_version,
            current_ts: if request.current_ts == 0 { TimeStamp::MAX.0 } else { request.current_ts },
            rollback_if_not_exist: true,
            ..CheckTxnStatusRequest::default()
        };
        Ok(self.guard_status(limits, &check).await?.map(|status| {
            let locked = |lock| kvrpcpb::KeyError { locked: Some(lock), ..Default::default() };
            let error = status.lock_info.map(|lock| Box::new(locked(lock)));
            CleanupResponse { error, commit_version: status.commit_version, ..Default::default() }
        }))
    }

    /// Verifies a CheckSecondaryLocks request and builds its response. Returns `None` if the
    /// request may be executed as sent.
    pub(crate) async fn guard_secondaries(
        &self,
        limits: &Limits,
        request: &CheckSecondaryLocksRequest,
    ) -> Result<Option<CheckSecondaryLocksResponse>, Failure> {
        let context = context(request.context.as_ref());
        let start_ts = TimeStamp(request.start_version);
        let keys = self.checked_keys(&context, &request.keys)?;

        let read_fn = move |snapshot: &dyn Snapshot, _: &Region| {
            first_key_to_roll_back(snapshot, &keys, start_ts)
        };
        let steps = GET_STEPS * request.keys.len();
        let Some(unwritten) = self.read_mvcc(&context, steps, read_fn).await? else {
            return Ok(None);
        };
        if self.is_trusted(limits, start_ts, &[]).await? {
            return Ok(None);
        }

        // The caller is not trusted with the rollback, so only report an outcome that the primary
        // confirms.
        if let Some(primary) =
            self.find_lock(start_ts, |lock| lock.secondaries.contains(&unwritten)).await?
        {
            let now = self.scheduler_time().await?;
            match self.status_at(&primary.key, start_ts, TimeStamp::ZERO, now).await? {
                Status::RolledBack(_) => return Ok(Some(CheckSecondaryLocksResponse::default())),
                Status::Committed(TimeStamp(commit_ts)) => {
                    return Ok(Some(CheckSecondaryLocksResponse {
                        commit_ts,
                        ..Default::default()
                    }));
                }
                _ => {}
            }
        }
        Err(unverified_claim_error(limits, start_ts, Some(TimeStamp::ZERO)))
    }
}

/// Builds the error for a claimed outcome that the transaction's primary does not confirm.
fn unverified_claim_error(
    limits: &Limits,
    start_ts: TimeStamp,
    claim: Option<TimeStamp>,
) -> Failure {
    let operation = match claim {
        None => format!("release the locks of transaction {start_ts}"),
        Some(TimeStamp::ZERO) => format!("roll back transaction {start_ts}"),
        Some(commit_ts) => format!("commit transaction {start_ts} at {commit_ts}"),
    };
    Failure::abort(
        limits.reject(&format!("{operation}: its primary key does not record that outcome")),
    )
}

/// Builds the response for a transaction that is committed, is rolled back or has a live primary
/// lock. Returns any other status as `Err`.
fn definite_response(
    request: &CheckTxnStatusRequest,
    status: Status,
) -> Result<CheckTxnStatusResponse, Status> {
    match status {
        Status::Committed(TimeStamp(commit_version)) => {
            Ok(CheckTxnStatusResponse { commit_version, ..Default::default() })
        }
        Status::RolledBack(action) => Ok(finished_response(action)),
        Status::Live { lock, action } => Ok(live_response(request, &lock, action)),
        other => Err(other),
    }
}

/// Builds the CheckTxnStatus response for a primary inside the caller's prefix. Used when the
/// response depends only on the primary's `status`, and not on another lock of the transaction.
fn direct_response(
    request: &CheckTxnStatusRequest,
    status: Status,
    now: TimeStamp,
) -> Result<CheckTxnStatusResponse, Failure> {
    match definite_response(request, status) {
        Ok(response) => Ok(response),
        Err(Status::NotPrimary(lock)) => {
            let primary_mismatch = Some(kvrpcpb::PrimaryMismatch { lock_info: Some(lock) });
            Err(Failure::Key(Box::new(kvrpcpb::KeyError {
                primary_mismatch,
                ..Default::default()
            })))
        }
        Err(Status::Released) => Ok(finished_response(Action::TtlExpirePessimisticRollback)),
        Err(_) if !request.rollback_if_not_exist => {
            let start_ts = TimeStamp(request.lock_ts);
            let primary = request.primary_key.clone();
            Err(KeyError::TxnNotFound { start_ts, primary }.into())
        }
        Err(_) if request.resolving_pessimistic_lock => {
            Ok(finished_response(Action::LockNotExistDoNothing))
        }
        // Do not return TxnNotFound, because client-go would retry this request without backing
        // off.
        Err(_) => Ok(retry_soon(request, now)),
    }
}

/// Returns the key that CheckSecondaryLocks would roll back, if any. The command stops at the first
/// key without a prewrite lock. It rolls that key back, unless the key already has a commit or
/// rollback record.
fn first_key_to_roll_back(
    snapshot: &dyn Snapshot,
    keys: &[Bytes],
    start_ts: TimeStamp,
) -> Result<Option<Bytes>, txn::Error> {
    let mut reader = Reader::new(snapshot);
    for user_key in keys {
        let key = Key::new(user_key.clone());
        let lock = reader.load_lock_for(&key, start_ts)?.filter(|lock| lock.start_ts == start_ts);
        let would_roll_back = match lock {
            Some(lock) if !lock.is_pessimistic() => continue,
            Some(_) => true,
            None => matches!(reader.txn_record(&key, start_ts)?, TxnRecord::None { .. }),
        };
        return Ok(would_roll_back.then(|| user_key.clone()));
    }
    Ok(None)
}

fn finished_response(action: Action) -> CheckTxnStatusResponse {
    CheckTxnStatusResponse { action: action.into(), ..Default::default() }
}

/// Builds the response for a live transaction. The returned lock contains no key other than the
/// requested key, so the client cannot learn other keys. The lock is also not marked as async
/// commit, so the client does not try to recover the transaction itself.
fn live_response(
    request: &CheckTxnStatusRequest,
    lock: &LockInfo,
    action: Action,
) -> CheckTxnStatusResponse {
    // Clients treat a TTL of zero as a finished transaction.
    let lock_ttl = lock.lock_ttl.max(1);
    let lock = LockInfo {
        key: request.primary_key.clone(),
        primary_lock: request.primary_key.clone(),
        lock_version: request.lock_ts,
        lock_ttl,
        lock_type: lock.lock_type,
        lock_for_update_ts: lock.lock_for_update_ts,
        min_commit_ts: lock.min_commit_ts,
        txn_size: lock.txn_size,
        ..LockInfo::default()
    };

    CheckTxnStatusResponse {
        lock_ttl,
        lock_info: Some(Box::new(lock)),
        ..finished_response(action)
    }
}

/// Builds a response that reports the transaction as about to expire. The client then backs off
/// only briefly before it retries its original request.
fn retry_soon(request: &CheckTxnStatusRequest, now: TimeStamp) -> CheckTxnStatusResponse {
    let age = now.physical_ms().saturating_sub(TimeStamp(request.lock_ts).physical_ms());
    let lock = LockInfo { lock_ttl: age + RETRY_AFTER_MS, ..LockInfo::default() };
    live_response(request, &lock, Action::NoAction)
}
