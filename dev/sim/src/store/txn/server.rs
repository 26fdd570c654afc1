//! Translates client commands into [`Storage`] calls, like the server's gRPC services.

use std::{rc::Rc, time::Duration};

use client::txn::{
    Command, TxnResponse,
    command::{LockKeys, Mutation, Op, Prewrite, ReadAt, Reply},
    direct,
};
use engine::Snapshot;
use storage::{
    KeyModePinner, LockWaitEnv, PinKeyModeFuture, ReadTarget, Storage, TimestampFuture,
    TimestampOracle, WaitFuture, user_range,
};
use store_control::Activity;
use txn::{KeyError, Lock, Read, WaitFor, commands, pipelined::read_flushed};
use types::{Bytes, KeyMode, KeyRange, Region, RegionError, RequestContext, StoreId, TimeStamp};

use super::{
    Admission, CallError, Effect, Extension, TxnCall, TxnPort, feed::scratch::raw_key, idle, port,
};
use crate::{counts::count, world::Time};

/// The number of locks that a region-wide resolve handles per batch. The number is small, so that
/// splits, merges and leader changes happen between batches.
const RESOLVE_BATCH_LOCKS: usize = 2;

/// The number of changes after which a range deletion stops, as if its client had crashed.
const DELETE_BATCH_CHANGES: usize = 24;

/// Fetches timestamps for a store from the simulated scheduler.
#[derive(Debug)]
pub(in crate::store) struct StoreTimestamps(
    pub(in crate::store) TxnPort,
    pub(in crate::store) StoreId,
);

impl TimestampOracle for StoreTimestamps {
    fn timestamp(&self) -> TimestampFuture {
        let (reply, response) = port::oneshot();
        self.0.emit(Effect::StoreTimestamp(self.1, reply));
        Box::pin(async move { response.await.ok_or_else(|| "scheduler is unavailable".to_owned()) })
    }
}

/// Always pins the run's key mode. The writes of the non-transactional clients bypass that check.
#[derive(Debug)]
pub(in crate::store) struct PinKeyMode(pub(in crate::store) KeyMode);

impl KeyModePinner for PinKeyMode {
    fn pin_key_mode(&self, _: KeyMode) -> PinKeyModeFuture {
        Box::pin(std::future::ready(Ok(self.0)))
    }
}

/// Executes a request and sends the response. If the client abandons a cancellable request, the
/// request is dropped at its current await point, like a gRPC handler whose connection closes.
pub(in crate::store) async fn serve(
    storage: Storage,
    admission: Rc<Admission>,
    port: TxnPort,
    call: TxnCall,
) {
    let TxnCall { context, command, extension, work, reply, is_cancellable } = call;
    let store = Store {
        storage: &storage,
        port: &port,
        context: &context,
        is_backup: extension == Extension::Backup,
    };
    let handler = store.execute_as(command.clone(), extension);
    let response = admission.serve(&storage, (context, &command), work, handler);
    let response = if is_cancellable {
        port::either(response, reply.closed()).await
    } else {
        Ok(response.await)
    };
    let Ok(response) = response else { return };

    if extension == Extension::None && response.as_ref().is_ok_and(|it| it.errors.is_empty()) {
        if let Some(ts) = idle::served_ts(&context, &command) {
            port.emit(Effect::Served(storage.ident().store_id, ts));
        }
        if let Command::Rollback { keys, start_ts } = command {
            port.emit(Effect::RolledBack(start_ts, keys));
        }
    }
    reply.send(response.map_err(CallError::Store));
}

/// Fetches a timestamp and runs the lock scan that advances the store's resolved timestamps.
/// `since` is the tick at which the store core requested the scan.
pub(in crate::store) async fn resolve(storage: Storage, activity: Activity, since: u64) {
    if let Some(ts) = activity.ts_to_resolve(&storage).await {
        match storage.resolve(since, ts) {
            // The driver stops the store, and checks that a fault explains the failure.
            Err(storage::Error::Engine(_)) => {}
            result => result.expect("only the engine should fail"),
        }
    }
}

/// A store's request path, along with the context of one request.
struct Store<'a> {
    storage: &'a Storage,
    port: &'a TxnPort,
    context: &'a RequestContext,
    is_backup: bool,
}

impl Store<'_> {
    async fn execute_as(
        &self,
        command: Command,
        extension: Extension,
    ) -> storage::Result<TxnResponse> {
        match (extension, command) {
            (Extension::Shared, Command::Lock(lock)) => {
                self.lock(lock, commands::LockMode::Shared).await
            }
            (Extension::Flush(generation), Command::Prewrite(prewrite)) => {
                self.write(direct::prewrite(prewrite).into_flush(generation), direct::prewritten)
                    .await
            }
            (Extension::ReadFlushed { min_commit_ts }, Command::BatchGet { keys, at }) => {
                self.storage.commit_bounds().raise(at.version, min_commit_ts);
                let read = |read: &Read<'_>, snapshot: &dyn Snapshot, _: &Region| {
                    let pairs = read_flushed(snapshot, read.version, &keys)?.into_iter();
                    Ok(TxnResponse::ok(Reply::Pairs(pairs.map(direct::versioned).collect())))
                };
                self.read(ReadTarget::Keys(&keys), &at, read).await
            }
            (
                Extension::MinCommitTs(min_commit_ts),
                Command::HeartBeat { primary, start_ts, ttl_ms },
            ) => {
                let heartbeat =
                    commands::TxnHeartBeat { primary, start_ts, advise_ttl: ttl_ms, min_commit_ts };
                self.write(heartbeat, empty_response).await
            }
            (Extension::WholeRegions, Command::Commit { start_ts, commit_ts, .. }) => {
                let resolved = self.resolve_region(start_ts, commit_ts).await?;
                Ok(to_response(resolved, |()| TxnResponse::ok(Reply::Committed(commit_ts))))
            }
            (Extension::WholeRegions, Command::Rollback { start_ts, .. }) => Ok(to_response(
                self.resolve_region(start_ts, TimeStamp::ZERO).await?,
                empty_response,
            )),
            (Extension::Ingest, Command::Prewrite(prewrite)) => self.ingest(prewrite).await,
            (Extension::PrepareFlashback(flashback), Command::Scan { range, .. }) => {
                let locks = self
                    .storage
                    .prepare_flashback(self.context, flashback, &range, &mut Bytes::new())
                    .await?;
                let errors =
                    locks.into_iter().map(|lock| direct::key_error(KeyError::Locked(lock.into())));
                Ok(TxnResponse {
                    errors: errors.collect(),
                    ..TxnResponse::ok(Reply::Pairs(Vec::new()))
                })
            }
            (Extension::FinishFlashback(flashback), Command::Scan { range, at, .. }) => {
                match self
                    .storage
                    .finish_flashback(self.context, flashback, &range, at.version)
                    .await
                {
                    // TiDB skips a region that is not prepared.
                    Ok(()) | Err(storage::Error::FlashbackNotPrepared(_)) => {
                        Ok(TxnResponse::ok(Reply::Pairs(Vec::new())))
                    }
                    Err(error) => Err(error),
                }
            }
            (Extension::Raw, Command::Prewrite(prewrite)) => self.write_raw(prewrite).await,
            (Extension::DeleteRange(key_mode), Command::Scan { range, .. }) => {
                self.delete_range(key_mode, &range).await
            }
            (_, command) => self.execute(command).await,
        }
    }

    async fn execute(&self, command: Command) -> storage::Result<TxnResponse> {
        match command {
            Command::Get { key, at } => {
                let target = ReadTarget::Keys(std::slice::from_ref(&key));
                let read = |read: &Read<'_>, snapshot: &dyn Snapshot, _: &Region| {
                    direct::read_key(read, snapshot, &key)
                };
                self.read(target, &at, read).await
            }
            Command::BatchGet { keys, at } => {
                let read = |read: &Read<'_>, snapshot: &dyn Snapshot, _: &Region| {
                    direct::read_keys(read, snapshot, &keys)
                };
                self.read(ReadTarget::Keys(&keys), &at, read).await
            }
            Command::Scan { range, limit, keys_only, direction, at } => {
                let read = |read: &Read<'_>, snapshot: &dyn Snapshot, region: &Region| {
                    let range = range.intersect(&user_range(region));
                    direct::scan(read, snapshot, &range, limit, keys_only, direction)
                };
                self.read(ReadTarget::Range(&range), &at, read).await
            }
            Command::Count { range, at } => {
                let read = |read: &Read<'_>, snapshot: &dyn Snapshot, region: &Region| {
                    direct::count(read, snapshot, &range.intersect(&user_range(region)))
                };
                self.read(ReadTarget::Range(&range), &at, read).await
            }
            Command::Prewrite(prewrite) => {
                self.write(direct::prewrite(prewrite), direct::prewritten).await
            }
            Command::Commit { keys, start_ts, commit_ts, .. } => {
                let missing_is_success = false;
                let commit = commands::Commit { keys, start_ts, commit_ts, missing_is_success };
                self.write(commit, |commit_ts| TxnResponse::ok(Reply::Committed(commit_ts))).await
            }
            Command::Rollback { keys, start_ts } => {
                self.write(commands::BatchRollback { keys, start_ts }, empty_response).await
            }
            Command::Lock(lock) => self.lock(lock, commands::LockMode::Exclusive).await,
            Command::Unlock { keys, start_ts, for_update_ts } => {
                let rollback = commands::PessimisticRollback { keys, start_ts, for_update_ts };
                self.write(rollback, empty_response).await
            }
            Command::CheckStatus(check) => {
                self.write(direct::check_status(check), direct::status).await
            }
            Command::CheckSecondaries { keys, start_ts } => {
                let check = commands::CheckSecondaryLocks { keys, start_ts };
                self.write(check, direct::secondaries).await
            }
            Command::Resolve { keys, start_ts, commit_ts } => {
                let txns = [(start_ts, commit_ts)].into();
                self.write(commands::ResolveLocks { keys, txns }, empty_response).await
            }
            Command::HeartBeat { primary, start_ts, ttl_ms } => {
                let heartbeat = commands::TxnHeartBeat {
                    primary,
                    start_ts,
                    advise_ttl: ttl_ms,
                    ..Default::default()
                };
                self.write(heartbeat, empty_response).await
            }
        }
    }

    async fn write_raw(&self, prewrite: Prewrite) -> storage::Result<TxnResponse> {
        for (key, value) in prewrite.mutations.into_iter().map(into_pair) {
            match value {
                Some(value) => {
                    self.storage.raw_put(self.context, "", raw_key(key), value, 0).await?
                }
                None => self.storage.raw_delete(self.context, "", raw_key(key)).await?,
            }
        }
        Ok(direct::prewritten(commands::PrewriteResponse::default()))
    }

    async fn delete_range(
        &self,
        key_mode: KeyMode,
        range: &KeyRange,
    ) -> storage::Result<TxnResponse> {
        let done = TxnResponse::ok(Reply::Pairs(Vec::new()));
        if key_mode == KeyMode::Raw {
            let KeyRange { start, end } = txn::layout::stored_range(range);
            self.storage.raw_delete_range(self.context, "", start, end).await?;
            return Ok(done);
        }

        let range = range.clone();
        let find = move |snapshot: &dyn Snapshot, region: &Region| {
            txn::mvcc::find_keys(
                snapshot,
                &range.intersect(&user_range(region)),
                DELETE_BATCH_CHANGES,
            )
        };
        let keys = self.storage.txn_inspect(self.context, find).await?;
        self.write(commands::DeleteKeys { keys, limit: DELETE_BATCH_CHANGES }, |_| done).await
    }

    async fn ingest(&self, prewrite: Prewrite) -> storage::Result<TxnResponse> {
        let received_ts = StoreTimestamps(self.port.clone(), self.storage.ident().store_id)
            .timestamp()
            .await
            .map_err(|reason| RegionError::ServerIsBusy { reason, retry_after: Duration::ZERO })?;

        let pairs = prewrite.mutations.into_iter().map(into_pair).collect();
        let ingest = commands::Ingest { pairs, commit_ts: prewrite.start_ts, received_ts };
        self.write(ingest, |_| direct::prewritten(commands::PrewriteResponse::default())).await
    }

    async fn lock(&self, lock: LockKeys, mode: commands::LockMode) -> storage::Result<TxnResponse> {
        let keys = lock.keys.clone();
        let mut command = commands::PessimisticLock { mode, ..direct::lock(lock) };
        if mode == commands::LockMode::Shared {
            // TiDB does not use fair locking for shared locks.
            command.wake_up_mode = commands::WakeUpMode::Normal;
        }
        let locked = self.storage.txn_lock(self.context, command, self).await?;
        Ok(to_response(locked, |result| direct::locked(keys, result)))
    }

    /// Resolves all locks of a transaction in the request's region, one batch at a time.
    async fn resolve_region(
        &self,
        start_ts: TimeStamp,
        commit_ts: TimeStamp,
    ) -> storage::Result<Result<(), KeyError>> {
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let find = move |snapshot: &dyn Snapshot, region: &Region| {
                let range = KeyRange { start: start.clone(), end: Bytes::new() };
                // The other workloads' raw keys are not MVCC records.
                let range =
                    range.intersect(&KeyRange::new("k", "l")).intersect(&user_range(region));
                txn::find_locks(
                    snapshot,
                    &range,
                    |lock: &Lock| lock.start_ts == start_ts,
                    RESOLVE_BATCH_LOCKS,
                )
            };
            let locks;
            (locks, next) = self.storage.txn_inspect(self.context, find).await?;

            let keys = locks.into_iter().map(|(key, _)| key).collect();
            let resolve = commands::ResolveLocks { keys, txns: [(start_ts, commit_ts)].into() };
            if let Err(error) = self.storage.txn_write(self.context, resolve).await? {
                return Ok(Err(error));
            }
        }

        count("txn_regions_resolved");
        Ok(Ok(()))
    }

    async fn read(
        &self,
        target: ReadTarget<'_>,
        at: &ReadAt,
        read: impl Fn(&Read<'_>, &dyn Snapshot, &Region) -> txn::Result<TxnResponse>,
    ) -> storage::Result<TxnResponse> {
        let resolved = direct::resolved(at);
        let read_options = Read {
            resolved: &resolved,
            ignores_later_ingests: self.is_backup,
            ..Read::at(at.version)
        };
        match self.read_once(target, read_options, &read).await {
            Err(storage::Error::NeedsTimestamp) => {
                count("txn_latest_reads_repeated");
                let now = self.storage.current_ts().await?;
                self.read_once(target, read_options.repeated_at(now), &read).await
            }
            result => result,
        }
    }

    async fn read_once(
        &self,
        target: ReadTarget<'_>,
        read_options: Read<'_>,
        read: impl Fn(&Read<'_>, &dyn Snapshot, &Region) -> txn::Result<TxnResponse>,
    ) -> storage::Result<TxnResponse> {
        let view = match self.storage.txn_view(self.context, target, &read_options).await? {
            Ok(view) => view,
            Err(error) => return Ok(to_response(Err(error), |response| response)),
        };
        match runtime::blocking::in_memory(|| view.read(&read_options, &read)) {
            Err(error) if error.is_cache_miss() => {}
            result => return Ok(to_response(result?, |response| response)),
        }

        // As in the server, a read that moves takes a new snapshot if it has relied on the lease.
        types::marks::pause!("a moved read waits for its thread");
        let again =
            || self.storage.txn_view_again(self.context, target.span(), read_options.version);
        let view = match view.is_leased().then(again) {
            None => Ok(view),
            Some(Err(storage::Error::LeaseExpired)) => {
                self.storage.txn_view(self.context, target, &read_options).await?
            }
            Some(view) => view?,
        };

        types::marks::pause!("a moved read waits for the disk");
        let result = match view {
            Ok(view) => view.read(&read_options, read)?,
            Err(error) => Err(error),
        };
        Ok(to_response(result, |response| response))
    }

    async fn write<C: storage::TxnWrite>(
        &self,
        command: C,
        convert: impl FnOnce(C::Response) -> TxnResponse,
    ) -> storage::Result<TxnResponse> {
        Ok(to_response(self.storage.txn_write(self.context, command).await?, convert))
    }
}

impl LockWaitEnv for Store<'_> {
    fn sleep(&self, duration: Duration) -> WaitFuture<'_, ()> {
        Box::pin(self.port.sleep(micros(duration)))
    }

    fn run_after(&self, after: Duration, callback: Box<dyn FnOnce() + Send>) {
        self.port.run_after(micros(after), callback);
    }

    fn deadlock(&self, edges: Vec<WaitFor>) -> WaitFuture<'_, KeyError> {
        Box::pin(deadlock(self.port, edges))
    }
}

/// Adds edges to the wait-for graph, and completes only if one of them creates a cycle. The edges
/// are removed when the future is dropped.
async fn deadlock(port: &TxnPort, edges: Vec<WaitFor>) -> KeyError {
    struct EdgeGuard<'a>(&'a TxnPort, WaitFor);
    impl Drop for EdgeGuard<'_> {
        fn drop(&mut self) {
            self.0.emit(Effect::RemoveWaitEdge(self.1.clone()));
        }
    }

    if edges.len() > 1 {
        count("txn_waits_for_several_holders");
    }

    let mut guards = Vec::new();
    for edge in edges {
        let (reply, response) = port::oneshot();
        port.emit(Effect::AddWaitEdge(edge.clone(), reply));
        guards.push(EdgeGuard(port, edge));
        if let Some(error) = response.await {
            return error;
        }
    }
    std::future::pending().await
}

fn micros(duration: Duration) -> Time {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX / 4)
}

/// Converts the result of a command to the client's response type.
fn to_response<T>(
    result: Result<T, KeyError>,
    convert: impl FnOnce(T) -> TxnResponse,
) -> TxnResponse {
    match result {
        Ok(found) => convert(found),
        Err(error) => TxnResponse::rejected(vec![direct::key_error(error)]),
    }
}

fn into_pair(mutation: Mutation) -> (Bytes, Option<Bytes>) {
    (mutation.key, (mutation.op != Op::Delete).then_some(mutation.value))
}

fn empty_response<T>(_: T) -> TxnResponse {
    TxnResponse::ok(Reply::Done)
}
