//! Handlers for transactional requests, with one async function per RPC as in `kv.rs`.
//!
//! The handlers convert requests to commands and results to responses. The command logic is in
//! `txn::commands`, and the executor in `storage` runs the commands. A key error that applies to
//! the whole request is set in the response's `error` field. If the response type has key-value
//! pairs, the error is also returned in a pair, because client-rust checks only the pairs for
//! errors.
//!
//! Requests from read-only or prefix-limited callers are first verified by `kv/txn/guard.rs`.

pub(crate) mod convert_txn;
mod deadlines;
mod flashback;
mod found_locks;
pub(crate) mod guard;
mod lock_waits;
mod mvcc;
pub(crate) mod peers;
mod pipelined;
pub(crate) mod status;
mod unlockable;

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use engine::Snapshot;
use proto::kvrpcpb::{
    Assertion, BatchGetRequest, BatchGetResponse, BatchRollbackRequest, BatchRollbackResponse,
    CheckSecondaryLocksRequest, CheckSecondaryLocksResponse, CheckTxnStatusRequest,
    CheckTxnStatusResponse, CleanupRequest, CleanupResponse, CommitRequest, CommitResponse,
    Context, GetRequest, GetResponse, Op, PessimisticLockKeyResult, PessimisticLockKeyResultType,
    PessimisticLockRequest, PessimisticLockResponse, PessimisticLockWakeUpMode,
    PessimisticRollbackRequest, PessimisticRollbackResponse, PrewriteRequest, PrewriteResponse,
    ResolveLockRequest, ResolveLockResponse, ScanLockRequest, ScanLockResponse, ScanRequest,
    ScanResponse, TxnHeartBeatRequest, TxnHeartBeatResponse,
};
use raftstore::traffic::{Query, Served};
use rpc::{
    admission::memory_quota::{self, Reservation},
    convert::{self, context},
};
use runtime::{blocking, offload};
use storage::{ReadTarget, TxnWrite, sample_batch};
use txn::{
    FoundKey, KeyError, Lock, Read, ScanOptions, Version,
    commands::{
        BatchRollback, CheckSecondaryLocks, CheckTxnStatus, Cleanup, Command, Commit, LockMode,
        LockedKey, MutationOp, PessimisticKey, PessimisticLock, PessimisticRollback, Prewrite,
        ResolveLocks, TtlRule, TxnAction, TxnHeartBeat, WaitTimeout, WakeUpMode,
    },
};
use types::{Bytes, Deadline, KeyRange, Region, RegionId, RequestContext, TimeStamp, limits};

use super::{
    GET_STEPS, KvService, attach_reservation, client_timeout,
    details::{details, wants_details},
    errors::{ErrorResponse, KeyErrorResponse},
    reads::{ReadBudget, offload_if_large},
    txn::{
        convert_txn::{
            SharedLockForm, failed_pair, key_error, lock_to_proto, pair, versioned_pair,
        },
        deadlines::{deadline_dropped, would_drop_deadlines},
        lock_waits::LockWaiter,
        peers::Failure,
    },
    without_oversized,
};

/// The result of a transactional read or command. The inner error is a key error, such as a lock.
type TxnResult<T> = Result<Result<T, KeyError>, storage::Error>;

/// The version of an existing key, or the error of a record that blocks its read.
type KeyResult = Option<Result<Version, KeyError>>;

/// How to respond to a commit of a key that was never prewritten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnMissing {
    /// Report that the lock was not found. TiKV clients rely on this error to detect a lost
    /// prewrite.
    Fail,
    /// Report success without writing anything, as the TinyKV course tests expect.
    Succeed,
}

/// The number of locks resolved per batch when a request lists no keys.
pub(crate) const RESOLVE_BATCH_LOCKS: usize = 256;
/// The batch size for the locks of a pipelined transaction. A region can hold a million of them,
/// and each batch waits for a Raft write.
const RESOLVE_BATCH_PIPELINED_LOCKS: usize = 2048;
/// The number of locks scanned from one snapshot before yielding to other requests.
const SCAN_BATCH_LOCKS: usize = 4096;
/// Reads that cost more cursor steps than this start in the read pool.
const STEPS_INLINE: usize = limits::READ_STEPS_INLINE as usize;

impl KvService {
    pub(crate) async fn kv_get(&self, mut request: GetRequest) -> GetResponse {
        if request.need_commit_ts {
            clear_committed_locks(&mut request.context);
        }

        let found = self.find_value(request.context.as_ref(), request.version, &request.key).await;
        let found = match found.map(|found| found.and_then(Option::transpose)) {
            Ok(Ok(found)) => found,
            Ok(Err(error)) => return GetResponse::from_key_error(error),
            Err(storage::Error::KeyTooLarge { .. }) => None,
            Err(error) => return GetResponse::failed(&error),
        };

        let mut response = GetResponse { not_found: found.is_none(), ..GetResponse::default() };
        if let Some(Version { value, commit_ts, deadline }) = found {
            if deadline.is_some() && would_drop_deadlines(request.context.as_ref()) {
                return GetResponse::failed(&deadline_dropped());
            }
            response.value = value;
            response.tinykv_deadline = Deadline::to_wire(deadline);
            if request.need_commit_ts {
                response.commit_ts = commit_ts.0;
            }
        }

        let key = &request.key;
        let context = request.context.as_ref();
        let served = Served { query: Query::Get, keys: 1, bytes: key.len() + response.value.len() };
        if wants_details(context) {
            response.exec_details_v2 = Some(details(&served, 1, Duration::ZERO).into());
        }
        self.storage().count_txn_read(region_of(context), served, |_| Some((key, key)));
        response
    }

    /// Reads the version of a key, and charges its value to the memory quota.
    async fn find_value(
        &self,
        context: Option<&Context>,
        version: u64,
        key: &Bytes,
    ) -> TxnResult<KeyResult> {
        let route = convert::context(context);
        let read = convert_txn::read(context, version);
        let target = ReadTarget::Keys(std::slice::from_ref(key));
        let result = self.storage().txn_read(&route, target, &read, |read, snapshot, _| {
            blocking::in_memory(|| find_key(read, snapshot, key))
        });
        let find_waiting = || Box::pin(self.find_value_waiting(context, version, key));
        let mut found = match self.await_split_reports(pin!(result)).await {
            Err(error) if error.is_cache_miss() => return find_waiting().await,
            found => found?,
        };

        if let Ok(Some(Ok(Version { value, .. }))) = &mut found {
            let Some(charged) = self.charge_memory(std::mem::take(value)) else {
                return find_waiting().await;
            };
            *value = charged;
            offload_if_large(value.len()).await;
        }
        Ok(found)
    }

    /// Reads a value again, and waits for the disk or the memory quota.
    async fn find_value_waiting(
        &self,
        context: Option<&Context>,
        version: u64,
        key: &Bytes,
    ) -> TxnResult<KeyResult> {
        let target = ReadTarget::Keys(std::slice::from_ref(key));
        let key = key.clone();
        let result =
            self.read_as_of(context.cloned(), version, target, move |_, read, snapshot, _| {
                find_key(read, snapshot, &key)
            });
        let (mut found, reservation) = self.await_split_reports(pin!(result)).await?;

        if let Ok(Some(Ok(Version { value, .. }))) = &mut found {
            *value = reservation.resize_and_attach(std::mem::take(value));
        }
        Ok(found)
    }

    /// Reads `keys`. The caller must attach the reservation, if there is one, to its response.
    async fn find_values(
        &self,
        context: Option<Context>,
        version: u64,
        keys: &Arc<Vec<Bytes>>,
    ) -> TxnResult<(Vec<FoundKey>, Option<Reservation>)> {
        // Clients divide a batch by region, so most batches of scattered keys have one key. Like a
        // get, such a batch needs no budget.
        if let [key] = &keys[..] {
            let with_key = |found: KeyResult| found.map(|it| vec![(key.clone(), it)]);
            let found = self.find_value(context.as_ref(), version, key).await?;
            return Ok(found.map(|found| (with_key(found).unwrap_or_default(), None)));
        }

        let target = ReadTarget::Keys(keys);
        let keys = Arc::clone(keys);
        let result = self.read_as_of(context, version, target, move |_, read, snapshot, _| {
            read.batch_get(snapshot, &keys)
        });
        let (found, reservation) = self.await_split_reports(pin!(result)).await?;
        Ok(found.map(|found| (found, Some(reservation))))
    }

    pub(crate) async fn kv_batch_get(&self, mut request: BatchGetRequest) -> BatchGetResponse {
        if request.need_commit_ts {
            clear_committed_locks(&mut request.context);
        }

        let keys = Arc::new(without_oversized(request.keys));
        let region_id = region_of(request.context.as_ref());
        let wants_details = wants_details(request.context.as_ref());
        let drops_deadlines = would_drop_deadlines(request.context.as_ref());
        let found = self.find_values(request.context, request.version, &keys).await;
        let (found, reservation) = match found {
            Ok(Ok(found)) => found,
            Ok(Err(error)) => return BatchGetResponse::from_key_error(error),
            Err(error) => return BatchGetResponse::failed(&error),
        };

        let pair_of = |(key, found): FoundKey| match found {
            Ok(version) if request.need_commit_ts => versioned_pair(version.into_pair(key)),
            Ok(version) => pair(version.into_pair(key)),
            Err(error) => failed_pair(key, error),
        };
        let mut pairs: Vec<_> = found.into_iter().map(pair_of).collect();
        if drops_deadlines && has_deadline(&pairs) {
            return BatchGetResponse::failed(&deadline_dropped());
        }

        let served = Served { query: Query::Get, keys: keys.len(), bytes: size_of_pairs(&pairs) };
        let exec_details_v2 =
            wants_details.then(|| details(&served, keys.len() as u64, Duration::ZERO).into());
        let sample = |random| sample_batch(keys.iter(), served, random);
        self.storage().count_txn_read(region_id, served, sample);

        if let Some(reservation) = reservation {
            attach_reservation(&mut pairs, reservation);
        }
        BatchGetResponse { pairs, exec_details_v2, ..BatchGetResponse::default() }
    }

    pub(crate) async fn kv_scan(&self, mut request: ScanRequest) -> ScanResponse {
        if request.tinykv_needs_commit_ts {
            clear_committed_locks(&mut request.context);
        }

        // In a reverse scan, `start_key` is the upper bound.
        let range = if request.reverse {
            KeyRange { start: request.end_key, end: request.start_key }
        } else {
            KeyRange { start: request.start_key, end: request.end_key }
        };
        let options = ScanOptions {
            limit: request.limit as usize,
            reverse: request.reverse,
            key_only: request.key_only,
            sample_step: request.sample_step as usize,
        };

        let target = ReadTarget::Range(&range);
        let range_to_read = range.clone();
        let may_end_early = request.tinykv_may_end_early;
        let is_count = request.tinykv_may_count && options.key_only && options.sample_step <= 1;
        let page_time = self.page_time(request.context.as_ref());
        let clock = self.reads().clock().clone();
        let read =
            move |_: &ReadBudget<'_>, read: &Read<'_>, snapshot: &dyn Snapshot, region: &Region| {
                let range = range_to_read.intersect(&storage::user_range(region));
                let page_end = clock.monotonic() + page_time;
                let is_page_due = || clock.monotonic() > page_end;
                if is_count {
                    return read.count(snapshot, &range, &options, Some(&is_page_due));
                }
                read.scan_page(snapshot, &range, &options, may_end_early.then_some(&is_page_due))
            };
        let region_id = region_of(request.context.as_ref());
        let drops_deadlines = would_drop_deadlines(request.context.as_ref());
        let scanned = self.read_as_of(request.context, request.version, target, read);
        let (page, reservation) = match self.await_split_reports(pin!(scanned)).await {
            Ok((Ok(page), reservation)) => (page, reservation),
            Ok((Err(error), _)) => return ScanResponse::from_key_error(error),
            Err(error) => return ScanResponse::failed(&error),
        };

        // A client can resolve a lock and keep the other pairs, but a conflict fails the scan.
        let mut errors = page.found.iter().filter_map(|found| found.as_ref().err());
        if let Some(error) = errors.find(|error| matches!(error, KeyError::WriteConflict { .. })) {
            return ScanResponse::from_key_error(error.clone());
        }

        let found = page.found.into_iter().map(|found| match found {
            Ok(found) if request.tinykv_needs_commit_ts => versioned_pair(found),
            Ok(found) => pair(found),
            Err(error) => failed_pair(convert_txn::key_of(&error), error),
        });
        let mut pairs: Vec<_> = found.collect();
        if drops_deadlines && has_deadline(&pairs) {
            return ScanResponse::failed(&deadline_dropped());
        }

        let keys = pairs.len() + page.count as usize;
        let served = Served { query: Query::Scan, keys, bytes: size_of_pairs(&pairs) };
        self.storage().count_txn_read(region_id, served, |_| {
            let first = &pairs.first()?.key;
            let last = &pairs.last()?.key;
            Some((first.min(last), first.max(last)))
        });

        attach_reservation(&mut pairs, reservation);
        ScanResponse {
            pairs,
            tinykv_resume_key: page.resume_key.unwrap_or_default(),
            tinykv_count: page.count,
            tinykv_count_deadline: Deadline::to_wire(page.count_deadline),
            ..ScanResponse::default()
        }
    }

    /// Runs `read` at the timestamp `version`. A short read runs inline, and a long read runs in
    /// the read pool. `read` may be called several times, and must start from scratch each time.
    /// A read at `TimeStamp::MAX` that finds a deadline runs again at a current timestamp.
    ///
    /// Returns the result and its memory reservation. The inner error is a key error, such as a
    /// lock.
    pub(crate) async fn read_as_of<T: Send + 'static>(
        &self,
        context: Option<Context>,
        version: u64,
        target: ReadTarget<'_>,
        read: impl Fn(&ReadBudget<'_>, &Read<'_>, &dyn Snapshot, &Region) -> Result<T, txn::Error>
        + Send
        + Sync
        + 'static,
    ) -> Result<(Result<T, KeyError>, Reservation), storage::Error> {
        let route = convert::context(context.as_ref());
        let steps = match target {
            ReadTarget::Keys(keys) => GET_STEPS * keys.len(),
            ReadTarget::Range(_) => 0,
            ReadTarget::Ranges(ranges) => GET_STEPS * ranges.len(),
        };
        let timeout = client_timeout(context.as_ref());
        let context = Arc::new(context);
        let read = Arc::new(read);
        let span = target.span();

        let mut use_read_index = false;
        let mut now = None;
        loop {
            let read_options = read_at((*context).as_ref(), version, now);
            let view = match self.storage().txn_view(&route, target, &read_options).await? {
                Ok(view) => view,
                Err(error) => return Ok((Err(error), self.reads().memory().empty_reservation())),
            };

            let keep_view = use_read_index || !view.is_leased();
            // If the read must queue for the read pool, drop the view now and take a new one under
            // the leader lease later. A snapshot held while waiting would keep all concurrent
            // writes in memory. A view that required a ReadIndex cannot be retaken, so it is kept.
            let mut retained_view = (keep_view || steps <= STEPS_INLINE).then_some(view);

            let context = Arc::clone(&context);
            let read = Arc::clone(&read);
            let storage = self.storage().clone();
            let attempt = move |budget: &ReadBudget<'_>| {
                let read_options = read_at((*context).as_ref(), version, now);
                let view = match retained_view.take() {
                    Some(view) => view,
                    None => match storage.txn_view_again(&route, span, read_options.version)? {
                        Ok(view) => view,
                        Err(error) => return Ok(Err(error)),
                    },
                };
                if keep_view {
                    retained_view = Some(view.clone());
                }
                let view = view.metered(budget.meter);
                view.read(&read_options, |read_options, snapshot, region| {
                    read(budget, read_options, snapshot, region)
                })
            };

            match self.reads().run(steps, timeout, attempt).await {
                Err(storage::Error::LeaseExpired) if !keep_view => use_read_index = true,
                Err(storage::Error::NeedsTimestamp) if now.is_none() => {
                    now = Some(Box::pin(self.storage().current_ts()).await?);
                }
                result => return result,
            }
        }
    }

    pub(crate) async fn kv_prewrite(&self, request: PrewriteRequest) -> PrewriteResponse {
        let context = context(request.context.as_ref());
        let is_retry = request.context.as_ref().is_some_and(|context| context.is_retry_request);
        let form = SharedLockForm::for_request(request.context.as_ref());
        let command = match prewrite(request, is_retry) {
            Ok(command) => command,
            Err(reason) => {
                return PrewriteResponse::from_key_error(KeyError::InvalidRequest(reason));
            }
        };

        if let Err(failure) = self.admit_prewrite(&context, &command).await {
            return failure.into_response();
        }

        self.run(&context, command, |result, response: &mut PrewriteResponse| {
            response.errors = result.errors.into_iter().map(key_error).collect();
            form.apply(&mut response.errors);
            response.min_commit_ts = result.min_commit_ts.0;
            response.one_pc_commit_ts = result.one_pc_commit_ts.0;
        })
        .await
    }

    /// Validates a prewrite or a flush, and authorizes that of a restricted caller.
    async fn admit_prewrite(
        &self,
        context: &RequestContext,
        command: &Prewrite,
    ) -> Result<(), Failure> {
        let locked = command.mutations.iter().filter(|it| it.op != MutationOp::CheckNotExists);
        let secondaries = if command.use_async_commit { &command.secondaries[..] } else { &[] };
        self.check_resolvable(locked.map(|it| &it.key), &command.primary, secondaries)?;
        if command.mutations.iter().any(|mutation| mutation.deadline.is_some()) {
            self.check_deadlines_enabled().await?;
        }

        let Some(limits) = self.limits() else { return Ok(()) };
        Box::pin(self.admit_locks(limits, context, command.start_ts, command.keys())).await
    }

    pub(crate) async fn kv_commit(&self, request: CommitRequest) -> CommitResponse {
        self.commit(request, OnMissing::Fail).await
    }

    pub(crate) async fn commit(
        &self,
        request: CommitRequest,
        on_missing: OnMissing,
    ) -> CommitResponse {
        let context = context(request.context.as_ref());
        let command = Commit {
            keys: request.keys,
            start_ts: TimeStamp(request.start_version),
            commit_ts: TimeStamp(request.commit_version),
            missing_is_success: on_missing == OnMissing::Succeed,
        };

        if let Some(limits) = self.limits() {
            let keys = &command.keys;
            let start_ts = command.start_ts;
            let commit_ts = command.commit_ts;
            let admitted =
                self.admit_commit_or_rollback(limits, &context, keys, start_ts, commit_ts);
            if let Err(failure) = Box::pin(admitted).await {
                return failure.into_response();
            }
        }

        self.run(&context, command, |commit_ts, response: &mut CommitResponse| {
            response.commit_version = commit_ts.0;
        })
        .await
    }

    pub(crate) async fn kv_batch_rollback(
        &self,
        request: BatchRollbackRequest,
    ) -> BatchRollbackResponse {
        let context = context(request.context.as_ref());
        let start_ts = TimeStamp(request.start_version);
        if let Some(limits) = self.limits() {
            let admitted = self.admit_commit_or_rollback(
                limits,
                &context,
                &request.keys,
                start_ts,
                TimeStamp::ZERO,
            );
            if let Err(failure) = Box::pin(admitted).await {
                return failure.into_response();
            }
        }

        self.run(&context, BatchRollback { keys: request.keys, start_ts }, |(), _| {}).await
    }

    pub(crate) async fn kv_cleanup(&self, request: CleanupRequest) -> CleanupResponse {
        if !self.is_lockable(&request.key) {
            return self.if_routed_here(request.context.as_ref(), CleanupResponse::default());
        }
        if let Some(limits) = self.limits() {
            match Box::pin(self.guard_cleanup(limits, &request)).await {
                Ok(Some(response)) => return response,
                Ok(None) => {}
                Err(failure) => return failure.into_response(),
            }
        }

        let context = context(request.context.as_ref());
        let command = Cleanup {
            key: request.key,
            start_ts: TimeStamp(request.start_version),
            current_ts: TimeStamp(request.current_ts),
        };
        self.run(&context, command, |commit_ts, response: &mut CleanupResponse| {
            response.commit_version = commit_ts.map_or(0, |ts| ts.0);
        })
        .await
    }

    pub(crate) async fn kv_check_txn_status(
        &self,
        request: CheckTxnStatusRequest,
    ) -> CheckTxnStatusResponse {
        self.check_txn_status(request, TtlRule::Tikv).await
    }

    pub(crate) async fn check_txn_status(
        &self,
        request: CheckTxnStatusRequest,
        ttl_rule: TtlRule,
    ) -> CheckTxnStatusResponse {
        if let Some(limits) = self.limits()
            && self.is_lockable(&request.primary_key)
        {
            match Box::pin(self.guard_status(limits, &request)).await {
                Ok(Some(response)) => return response,
                Ok(None) => {}
                Err(failure) => return failure.into_response(),
            }
        }
        self.check_txn_status_unguarded(request, ttl_rule).await
    }

    /// Executes a CheckTxnStatus request directly, bypassing the checks for restricted callers in
    /// `guard.rs`.
    pub(crate) async fn check_txn_status_unguarded(
        &self,
        request: CheckTxnStatusRequest,
        ttl_rule: TtlRule,
    ) -> CheckTxnStatusResponse {
        if !self.is_lockable(&request.primary_key) {
            return self.unlockable_status(request);
        }

        let context = context(request.context.as_ref());
        let command = CheckTxnStatus {
            primary: request.primary_key,
            lock_ts: TimeStamp(request.lock_ts),
            caller_start_ts: TimeStamp(request.caller_start_ts),
            current_ts: TimeStamp(request.current_ts),
            rollback_if_not_exist: request.rollback_if_not_exist,
            force_sync_commit: request.force_sync_commit,
            resolving_pessimistic_lock: request.resolving_pessimistic_lock,
            verify_is_primary: request.verify_is_primary,
            ttl_rule,
        };

        self.run(&context, command, |status, response: &mut CheckTxnStatusResponse| {
            response.lock_ttl = status.lock_ttl;
            response.commit_version = status.commit_ts.0;
            response.action = action(status.action).into();
            response.lock_info = status.lock.map(|lock| lock_to_proto(lock).into());
        })
        .await
    }

    pub(crate) async fn kv_txn_heart_beat(
        &self,
        request: TxnHeartBeatRequest,
    ) -> TxnHeartBeatResponse {
        let context = context(request.context.as_ref());
        let command = TxnHeartBeat {
            primary: request.primary_lock,
            start_ts: TimeStamp(request.start_version),
            advise_ttl: request.advise_lock_ttl,
            min_commit_ts: TimeStamp(request.min_commit_ts),
        };

        if let Some(limits) = self.limits()
            && let Err(failure) =
                Box::pin(self.require_confined(limits, &context, command.start_ts, &command.keys()))
                    .await
        {
            return failure.into_response();
        }

        self.run(&context, command, |ttl, response: &mut TxnHeartBeatResponse| {
            response.lock_ttl = ttl;
        })
        .await
    }

    pub(crate) async fn kv_check_secondary_locks(
        &self,
        request: CheckSecondaryLocksRequest,
    ) -> CheckSecondaryLocksResponse {
        if let Some(limits) = self.limits()
            && request.keys.iter().all(|key| self.is_lockable(key))
        {
            match Box::pin(self.guard_secondaries(limits, &request)).await {
                Ok(Some(response)) => return response,
                Ok(None) => {}
                Err(failure) => return failure.into_response(),
            }
        }
        self.check_secondary_locks_unguarded(request).await
    }

    /// Executes a CheckSecondaryLocks request directly, bypassing the checks for restricted callers
    /// in `guard.rs`.
    pub(crate) async fn check_secondary_locks_unguarded(
        &self,
        request: CheckSecondaryLocksRequest,
    ) -> CheckSecondaryLocksResponse {
        if !request.keys.iter().all(|key| self.is_lockable(key)) {
            let rolled_back = CheckSecondaryLocksResponse::default();
            return self.if_routed_here(request.context.as_ref(), rolled_back);
        }

        let context = context(request.context.as_ref());
        let start_ts = TimeStamp(request.start_version);
        let command = CheckSecondaryLocks { keys: request.keys, start_ts };
        self.run(&context, command, |found, response: &mut CheckSecondaryLocksResponse| {
            response.locks = found.locks.into_iter().map(lock_to_proto).collect();
            response.commit_ts = found.commit_ts.0;
        })
        .await
    }

    /// Acquires pessimistic locks, waiting for keys that other transactions have locked (see
    /// `lock_waits.rs`).
    pub(crate) async fn kv_pessimistic_lock(
        &self,
        mut request: PessimisticLockRequest,
    ) -> PessimisticLockResponse {
        let context = context(request.context.as_ref());
        if let Some(reason) =
            request.mutations.iter().find_map(|it| convert_txn::deadline(it).err())
        {
            return PessimisticLockResponse::from_key_error(KeyError::InvalidRequest(reason));
        }

        let knows_deadlines = request.context.as_ref().is_some_and(|it| it.tinykv_knows_deadlines);
        let is_forced = request.wake_up_mode() == PessimisticLockWakeUpMode::WakeUpModeForceLock;
        let with_values = request.return_values;
        let with_existence = request.check_existence;
        let form = SharedLockForm::for_request(request.context.as_ref());
        let timeout = self.reads().time_limit(client_timeout(request.context.as_ref()));
        let tag =
            request.context.take().map(|context| context.resource_group_tag).unwrap_or_default();
        let command = pessimistic_lock(request);

        let locked = command.keys.iter().map(|it| &it.key);
        if let Err(error) = self.check_resolvable(locked, &command.primary, &[]) {
            return PessimisticLockResponse::from_key_error(error);
        }
        if let Some(limits) = self.limits() {
            let admitted = self.admit_locks(limits, &context, command.start_ts, command.keys());
            if let Err(failure) = Box::pin(admitted).await {
                return failure.into_response();
            }
        }

        let waiter = LockWaiter { kv: self, tag };
        let result = if with_values && command.keys.len() > 1 {
            Box::pin(self.lock_with_values(&context, &command, &waiter, timeout)).await
        } else {
            self.await_split_reports(pin!(self.storage().txn_lock(&context, command, &waiter)))
                .await
        };

        let mut response =
            into_response(result, |result, response: &mut PessimisticLockResponse| {
                if is_forced {
                    response.results = result.results.into_iter().map(force_lock_result).collect();
                    return;
                }
                let with_versions =
                    knows_deadlines || result.results.iter().any(|it| it.deadline.is_some());
                for locked in result.results {
                    if with_values || with_existence {
                        response.not_founds.push(!locked.exists);
                        if with_versions {
                            response.tinykv_commit_timestamps.push(locked.commit_ts.0);
                            response.tinykv_deadlines.push(Deadline::to_wire(locked.deadline));
                        }
                    }
                    if with_values {
                        response.values.push(locked.value.unwrap_or_default());
                    }
                }
            });

        form.apply(&mut response.errors);
        let has_waited =
            response.errors.iter().any(|it| it.locked.is_some() || it.deadlock.is_some());
        if is_forced && has_waited {
            // A ForceLock client expects a per-key result even if the lock wait failed.
            let kind = PessimisticLockKeyResultType::LockResultFailed;
            let failed = PessimisticLockKeyResult { r#type: kind.into(), ..Default::default() };
            response.results = vec![failed];
        }
        response
    }

    /// Locks keys, and charges their values to the memory quota. If the values do not fit, waits
    /// for memory and repeats the command, as a client does after a lost response.
    async fn lock_with_values(
        &self,
        context: &RequestContext,
        command: &PessimisticLock,
        waiter: &LockWaiter<'_>,
        timeout: Duration,
    ) -> TxnResult<txn::commands::PessimisticLockResponse> {
        let mut reservation = self.reads().memory().empty_reservation();
        loop {
            let lock = pin!(self.storage().txn_lock(context, command.clone(), waiter));
            let mut locked = match self.await_split_reports(lock).await? {
                Ok(locked) => locked,
                Err(error) => return Ok(Err(error)),
            };

            let bytes = locked.results.iter().flat_map(|key| &key.value).map(Bytes::len).sum();
            if reservation.grow(bytes) {
                if let Some(value) = locked.results.iter_mut().find_map(|key| key.value.as_mut()) {
                    *value = reservation.attach_to(std::mem::take(value));
                }
                offload_if_large(bytes).await;
                return Ok(Ok(locked));
            }

            drop((locked, reservation));
            let acquired = tokio::time::timeout(timeout, self.reads().memory().acquire(bytes));
            reservation = acquired.await.map_err(|_| memory_quota::busy())?;
        }
    }

    pub(crate) async fn kv_pessimistic_rollback(
        &self,
        request: PessimisticRollbackRequest,
    ) -> PessimisticRollbackResponse {
        let context = context(request.context.as_ref());
        let command = PessimisticRollback {
            keys: request.keys,
            start_ts: TimeStamp(request.start_version),
            for_update_ts: TimeStamp(request.for_update_ts),
        };

        if let Some(limits) = self.limits() {
            let result =
                Box::pin(self.guarded_pessimistic_rollback(limits, &context, command)).await;
            return result.map_or_else(Failure::into_response, |()| Default::default());
        }
        if !command.keys.is_empty() {
            return self.run(&context, command, |(), _| {}).await;
        }

        // Without keys, the request applies to all matching locks in the region.
        let matcher = command.clone();
        let make_command = |keys| PessimisticRollback { keys, ..command.clone() };
        self.resolve_region_locks(&context, move |lock| matcher.matches(lock), make_command).await
    }

    pub(crate) async fn kv_resolve_lock(
        &self,
        mut request: ResolveLockRequest,
    ) -> ResolveLockResponse {
        // A client resolves every secondary that an async commit lists. An empty list would stand
        // for the whole region.
        let has_keys = !request.keys.is_empty();
        request.keys.retain(|key| self.is_lockable(key));
        if has_keys && request.keys.is_empty() {
            return self.if_routed_here(request.context.as_ref(), ResolveLockResponse::default());
        }

        let context = context(request.context.as_ref());
        let txns: BTreeMap<TimeStamp, TimeStamp> = if request.txn_infos.is_empty() {
            [(TimeStamp(request.start_version), TimeStamp(request.commit_version))].into()
        } else {
            let to_entry =
                |txn: &proto::kvrpcpb::TxnInfo| (TimeStamp(txn.txn), TimeStamp(txn.status));
            request.txn_infos.iter().map(to_entry).collect()
        };

        if let Some(limits) = self.limits() {
            let command = ResolveLocks { keys: request.keys, txns };
            let result = Box::pin(self.guarded_resolve(limits, &context, command)).await;
            return result.map_or_else(Failure::into_response, |()| Default::default());
        }
        if !request.keys.is_empty() {
            let command = ResolveLocks { keys: request.keys, txns };
            return self.run(&context, command, |_, _| {}).await;
        }

        // Without keys, the request applies to all locks of the transactions in the region.
        let txns = Arc::new(txns);
        let target_txns = Arc::clone(&txns);
        let filter = move |lock: &Lock| target_txns.contains_key(&lock.start_ts);
        let make_command = |keys| ResolveLocks { keys, txns: (*txns).clone() };
        self.resolve_region_locks(&context, filter, make_command).await
    }

    /// Runs `command` on all locks in the region that match `filter`, one batch at a time.
    async fn resolve_region_locks<C: TxnWrite, A: KeyErrorResponse>(
        &self,
        context: &RequestContext,
        filter: impl Fn(&Lock) -> bool + Send + Sync + 'static,
        command: impl Fn(Vec<Bytes>) -> C,
    ) -> A {
        let mut from = KeyRange::all();
        let filter = Arc::new(filter);
        let mut batch_size = RESOLVE_BATCH_LOCKS;

        loop {
            let page_filter = Arc::clone(&filter);
            let found =
                self.scan_locks(context, from.clone(), batch_size, move |lock| page_filter(lock));
            let (locks, next) = match found.await {
                Ok(found) => found,
                Err(error) => return A::failed(&error),
            };
            batch_size = next_batch_size(&locks);

            let mut keys: Vec<_> = locks.into_iter().map(|(key, _)| key).collect();
            keys.dedup();
            if !keys.is_empty() {
                let write = pin!(self.storage().txn_write(context, command(keys)));
                match self.await_split_reports(write).await {
                    Ok(Ok(_)) => {}
                    Ok(Err(error)) => return A::from_key_error(error),
                    Err(error) => return A::failed(&error),
                }
            }

            match next {
                Some(next) => from.start = next,
                None => return A::default(),
            }
            offload::enter_heavy().await;
        }
    }

    pub(crate) async fn kv_scan_lock(&self, request: ScanLockRequest) -> ScanLockResponse {
        let context = context(request.context.as_ref());
        let version = TimeStamp(request.max_version);
        let range = KeyRange { start: request.start_key, end: request.end_key };

        match self.storage().txn_raise_max_ts(&range, version).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return ScanLockResponse::from_key_error(error),
            Err(error) => return ScanLockResponse::failed(&error),
        }

        let timeout = client_timeout(request.context.as_ref());
        let context = &context;
        let form = SharedLockForm::for_request(request.context.as_ref());
        let scan_page = |rest: KeyRange, remaining: usize| {
            let remaining = remaining.min(SCAN_BATCH_LOCKS);
            self.scan_locks(context, rest, remaining, move |lock| lock.start_ts <= version)
        };
        match found_locks::list(self.reads(), timeout, range, request.limit, form, scan_page).await
        {
            Ok(locks) => ScanLockResponse { locks, ..ScanLockResponse::default() },
            Err(error) => ScanLockResponse::failed(&error),
        }
    }

    /// Executes a write command and calls `fill` to copy its result into the response.
    pub(crate) async fn run<C: TxnWrite, A: KeyErrorResponse>(
        &self,
        context: &RequestContext,
        command: C,
        fill: impl FnOnce(C::Response, &mut A),
    ) -> A {
        let write = pin!(self.storage().txn_write(context, command));
        into_response(self.await_split_reports(write).await, fill)
    }
}

/// Returns the region that a request is addressed to.
pub(super) fn region_of(context: Option<&Context>) -> RegionId {
    RegionId(context.map_or(0, |context| context.region_id))
}

/// Reads one key. A batch get reports the key's own error in its pair, apart from the request's.
fn find_key(read: &Read<'_>, snapshot: &dyn Snapshot, key: &Bytes) -> txn::Result<KeyResult> {
    match read.find(snapshot, key) {
        Err(txn::Error::Key(error)) => Ok(Some(Err(error))),
        found => Ok(found?.map(Ok)),
    }
}

/// Returns the options of a read at `version`, or of its repetition at `now`.
fn read_at(context: Option<&Context>, version: u64, now: Option<TimeStamp>) -> Read<'_> {
    let read = convert_txn::read(context, version);
    now.map_or(read, |now| read.repeated_at(now))
}

fn has_deadline(pairs: &[proto::kvrpcpb::KvPair]) -> bool {
    pairs.iter().any(|pair| pair.tinykv_deadline != 0)
}

/// Returns the number of locks to resolve in the batch that follows `batch`.
fn next_batch_size(batch: &[(Bytes, Lock)]) -> usize {
    let is_pipelined = batch.iter().any(|(_, lock)| lock.is_pipelined());
    if is_pipelined { RESOLVE_BATCH_PIPELINED_LOCKS } else { RESOLVE_BATCH_LOCKS }
}

/// Returns the mode of a pessimistic lock request. An exclusive lock is a safe substitute for a
/// shared lock, so it is used if the request mixes both modes.
fn lock_mode(mutations: &[proto::kvrpcpb::Mutation]) -> LockMode {
    let is_shared = mutations.iter().all(|mutation| mutation.op() == Op::SharedPessimisticLock);
    if is_shared { LockMode::Shared } else { LockMode::Exclusive }
}

/// Returns the size of the keys and values of `pairs`.
fn size_of_pairs(pairs: &[proto::kvrpcpb::KvPair]) -> usize {
    pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum()
}

/// Converts the result of a command to a response.
fn into_response<T, A: KeyErrorResponse>(result: TxnResult<T>, fill: impl FnOnce(T, &mut A)) -> A {
    match result {
        Ok(Ok(result)) => {
            let mut response = A::default();
            fill(result, &mut response);
            response
        }
        Ok(Err(error)) => A::from_key_error(error),
        Err(error) => A::failed(&error),
    }
}

/// Clears `committed_locks` for a read that must return commit timestamps. The field lets a read
/// take a value directly from the lock of a committed transaction, but a lock does not record the
/// commit timestamp.
fn clear_committed_locks(context: &mut Option<Context>) {
    if let Some(context) = context {
        context.committed_locks.clear();
    }
}

fn prewrite(request: PrewriteRequest, is_retry: bool) -> Result<Prewrite, String> {
    let actions: Vec<_> = request.pessimistic_actions().collect();
    // client-rust splits a prewrite by region, but copies the full `pessimistic_actions` list into
    // each sub-request. Like TiKV, match actions to mutations by index and ignore any extra
    // actions.
    if !actions.is_empty() && actions.len() < request.mutations.len() {
        return Err(
            "pessimistic_actions must be empty or have an entry for each mutation".to_owned()
        );
    }

    let assertion_level = convert_txn::assertion_level(request.assertion_level());
    let mut mutations = Vec::with_capacity(request.mutations.len());
    for (index, mutation) in request.mutations.into_iter().enumerate() {
        let action = actions.get(index).copied().unwrap_or_default();
        mutations.push(convert_txn::mutation(mutation, action)?);
    }

    let constraints = request.for_update_ts_constraints.into_iter();
    Ok(Prewrite {
        mutations,
        primary: request.primary_lock,
        start_ts: TimeStamp(request.start_version),
        lock_ttl: request.lock_ttl,
        txn_size: request.txn_size,
        for_update_ts: TimeStamp(request.for_update_ts),
        min_commit_ts: TimeStamp(request.min_commit_ts),
        max_commit_ts: TimeStamp(request.max_commit_ts),
        use_async_commit: request.use_async_commit,
        try_one_pc: request.try_one_pc,
        secondaries: request.secondaries,
        assertion_level,
        is_retry,
        for_update_ts_constraints: constraints
            .map(|constraint| {
                (constraint.index as usize, TimeStamp(constraint.expected_for_update_ts))
            })
            .collect(),
        skip_constraint_check: request.skip_constraint_check,
        generation: 0,
    })
}

fn pessimistic_lock(request: PessimisticLockRequest) -> PessimisticLock {
    let is_forced = request.wake_up_mode() == PessimisticLockWakeUpMode::WakeUpModeForceLock;
    let mode = lock_mode(&request.mutations);
    let keys = request.mutations.into_iter().map(|mutation| PessimisticKey {
        should_not_exist: mutation.assertion() == Assertion::NotExist,
        key: mutation.key,
    });

    PessimisticLock {
        mode,
        keys: keys.collect(),
        primary: request.primary_lock,
        start_ts: TimeStamp(request.start_version),
        for_update_ts: TimeStamp(request.for_update_ts),
        ttl: request.lock_ttl,
        min_commit_ts: TimeStamp(request.min_commit_ts),
        is_first_lock: request.is_first_lock,
        wait_timeout: match request.wait_timeout {
            0 => WaitTimeout::Default,
            millis => u64::try_from(millis).map_or(WaitTimeout::NoWait, WaitTimeout::Millis),
        },
        wake_up_mode: if is_forced { WakeUpMode::ForceLock } else { WakeUpMode::Normal },
        return_values: request.return_values,
        check_existence: request.check_existence,
        lock_only_if_exists: request.lock_only_if_exists,
    }
}

/// Converts the result of locking a key in ForceLock mode to protobuf.
fn force_lock_result(locked: LockedKey) -> PessimisticLockKeyResult {
    let kind = match locked.locked_with_conflict_ts {
        TimeStamp::ZERO => PessimisticLockKeyResultType::LockResultNormal,
        _ => PessimisticLockKeyResultType::LockResultLockedWithConflict,
    };
    PessimisticLockKeyResult {
        r#type: kind.into(),
        value: locked.value.unwrap_or_default(),
        existence: locked.exists,
        locked_with_conflict_ts: locked.locked_with_conflict_ts.0,
        tinykv_commit_ts: locked.commit_ts.0,
        tinykv_deadline: Deadline::to_wire(locked.deadline),
        ..PessimisticLockKeyResult::default()
    }
}

fn action(action: TxnAction) -> proto::kvrpcpb::Action {
    use proto::kvrpcpb::Action;
    match action {
        TxnAction::None => Action::NoAction,
        TxnAction::TtlExpireRollback => Action::TtlExpireRollback,
        TxnAction::LockNotExistRollback => Action::LockNotExistRollback,
        TxnAction::MinCommitTsPushed => Action::MinCommitTsPushed,
        TxnAction::TtlExpirePessimisticRollback => Action::TtlExpirePessimisticRollback,
        TxnAction::LockNotExistDoNothing => Action::LockNotExistDoNothing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locks_are_shared_only_if_every_key_asks_for_it() {
        let mode = |ops: &[Op]| {
            let mutation =
                |op: &Op| proto::kvrpcpb::Mutation { op: (*op).into(), ..Default::default() };
            lock_mode(&ops.iter().map(mutation).collect::<Vec<_>>())
        };
        let shared = Op::SharedPessimisticLock;
        assert_eq!(mode(&[shared, shared]), LockMode::Shared);
        assert_eq!(mode(&[shared, Op::PessimisticLock]), LockMode::Exclusive);
    }

    #[test]
    fn prewrite_accepts_extra_but_not_missing_pessimistic_actions() {
        let request = |actions: usize| PrewriteRequest {
            mutations: vec![proto::kvrpcpb::Mutation::default(); 2],
            pessimistic_actions: vec![1; actions],
            ..PrewriteRequest::default()
        };
        for actions in [0, 2, 5] {
            let prewrite = prewrite(request(actions), false).unwrap();
            assert_eq!(prewrite.mutations.len(), 2);
        }
        assert!(prewrite(request(1), false).is_err());
    }
}
