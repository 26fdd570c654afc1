//! The transactional API.
//!
//! | file | contents |
//! |---|---|
//! | `txn.rs` | [`TxnClient`], which begins transactions and drives their state machines |
//! | `transaction.rs` | [`Transaction`] |
//! | `snapshot.rs` | [`Snapshot`] |
//! | `single.rs` | the calls that are a whole transaction |
//! | `bulk.rs` | [`BulkWrite`], which writes many keys without atomicity |
//! | `counter.rs` | additions that share a transaction |
//! | `cancel.rs` | releasing the locks of cancelled calls |

mod bulk;
mod cancel;
mod counter;
mod single;
mod snapshot;
mod transaction;

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use proto::pdpb;
use tokio::{runtime::Handle, task::JoinHandle};
use types::{TimeStamp, barrier::BarrierName, sync::Mutex};

use super::Client;
use crate::{
    CallOptions, Error, Request, Response, Result, VersionedPair,
    backoff::{Backoff, BackoffReason},
    txn::{
        Command, CommitMode, Counting, Input, Locking, Machine, Output, Read, Transaction as Core,
        TxnResponse, command::Count,
    },
};

pub use bulk::{BulkChange, BulkWrite, Existing};
pub(super) use counter::Counters;
pub use counter::Sum;
pub use snapshot::Snapshot;
pub use transaction::Transaction;

/// A client for running transactions. Clones are cheap.
///
/// Transactions are atomic, and read the data as of their start timestamp. [`begin`](TxnClient::begin)
/// starts a serializable transaction. The [optimistic](TxnClient::begin_optimistic) and
/// [pessimistic](TxnClient::begin_pessimistic) ones use snapshot isolation, which permits write skew.
/// Calls such as [`put`](TxnClient::put) and [`add`](TxnClient::add) are a transaction of their own.
///
/// After an error of kind [`Conflict`](crate::Kind::Conflict), retrying in a new transaction may succeed. After
/// [`Error::Undetermined`], the transaction may have committed. After any other error, the
/// transaction has not committed.
#[derive(Clone, Debug)]
pub struct TxnClient {
    client: Client,
    options: CallOptions,
    mode: CommitMode,
    background: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

impl TxnClient {
    pub(super) fn new(client: Client, options: CallOptions) -> TxnClient {
        TxnClient { client, options, mode: CommitMode::default(), background: Arc::default() }
    }

    /// Returns a client with the given timeout for each operation. A commit may take up to twice as
    /// long, because after a timeout the client tries to determine the outcome.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> TxnClient {
        self.options.timeout = timeout;
        self
    }

    /// Returns a client that attempts commits in `mode`. If a transaction does not qualify for that
    /// mode, the commit falls back from one-phase commit to async commit, and then to two-phase
    /// commit.
    #[must_use]
    pub fn with_commit_mode(mut self, mode: CommitMode) -> TxnClient {
        self.mode = mode;
        self
    }

    /// Begins a serializable transaction. It behaves as if all its reads and writes happened at its
    /// commit timestamp, which also excludes phantoms.
    ///
    /// The transaction is optimistic. Its commit repeats its reads, and fails with
    /// [`Error::WriteConflict`] if a result has changed. A transaction without writes never
    /// conflicts. An invariant is safe only if every writer that depends on it is serializable.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    pub async fn begin(&self) -> Result<Transaction> {
        let start_ts = self.timestamp().await?;
        Ok(Transaction::open(self, Core::serializable(start_ts, self.mode, self.now())))
    }

    /// The same as [`TxnClient::begin`], for code that states its isolation level.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    pub async fn begin_serializable(&self) -> Result<Transaction> {
        self.begin().await
    }

    /// Begins an optimistic transaction with snapshot isolation. Its commit fails with
    /// [`Error::WriteConflict`] only if a key that it writes or locks has changed.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    pub async fn begin_optimistic(&self) -> Result<Transaction> {
        self.begin_with(Locking::Optimistic).await
    }

    /// Begins a pessimistic transaction with snapshot isolation. It locks each key that it writes or
    /// reads for update, and waits for the locks of other transactions.
    ///
    /// Locking a key fails with [`Error::WriteConflict`] if the transaction has read that key from its
    /// snapshot, and the value has changed since. [`Transaction::get_for_update`] in place of that
    /// read avoids the conflict.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    pub async fn begin_pessimistic(&self) -> Result<Transaction> {
        self.begin_with(Locking::Pessimistic).await
    }

    /// Runs `body` in a serializable transaction and commits it. After a conflict in the commit or in
    /// an [`add`](Transaction::add), runs a clone of `body` in a new transaction. `body` should
    /// therefore have no other side effects.
    ///
    /// # Errors
    /// Returns the error of `body`, and writes nothing in that case. Returns the last conflict once
    /// the [timeout](TxnClient::with_timeout) has passed. Returns any other error of
    /// [`Transaction::commit`] immediately, so an undetermined commit is never repeated.
    pub async fn transaction<T>(
        &self,
        body: impl AsyncFnOnce(&mut Transaction) -> Result<T> + Clone,
    ) -> Result<T> {
        self.try_transaction(body).await
    }

    /// Like [`TxnClient::transaction`], but `body` can abort with the application's own error type.
    pub async fn try_transaction<T, E: From<Error>>(
        &self,
        // With `AsyncFnMut`, the compiler cannot prove that the future is `Send` if `body` borrows.
        body: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<T, E> {
        Ok(self.run_with_retries(body).await?.0)
    }

    /// Like [`TxnClient::transaction`], but also returns the commit timestamp, which is the version
    /// of the written keys. It is `None` if nothing was written or locked.
    pub async fn transaction_with_ts<T>(
        &self,
        body: impl AsyncFnOnce(&mut Transaction) -> Result<T> + Clone,
    ) -> Result<(T, Option<TimeStamp>)> {
        self.run_with_retries(body).await
    }

    async fn run_with_retries<T, E: From<Error>>(
        &self,
        body: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<(T, Option<TimeStamp>), E> {
        let mut retries = Retries::new(self);
        loop {
            let mut txn = self.begin().await?;

            // The error type of `body` is opaque, so the transaction remembers a conflict. The error
            // itself must not outlive this statement, or the future would need `E: Send`.
            let value = match body.clone()(&mut txn).await {
                Ok(value) => Some(value),
                Err(_) if txn.has_lock_conflict && retries.has_time() => None,
                Err(error) => return Err(error),
            };

            if let Some(value) = value {
                match txn.commit().await {
                    Ok(commit_ts) => return Ok((value, commit_ts)),
                    Err(error) if error.is_conflict() && retries.has_time() => {}
                    Err(error) => return Err(error.into()),
                }
            } else {
                txn.rollback();
            }
            retries.back_off().await;
        }
    }

    /// Sets the service safe point of `service` to the timestamp `at`, replacing the service's
    /// previous safe point. Until `ttl` expires, GC keeps the versions that a read at that
    /// timestamp needs. If the client's keyspace has its own safe points, the service safe point
    /// applies only to that keyspace. Otherwise it applies to all keyspaces without their own.
    ///
    /// Returns false if GC may already have removed some of these versions.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable or has too many service safe points.
    pub async fn set_service_safe_point(
        &self,
        service: &str,
        at: TimeStamp,
        ttl: Duration,
    ) -> Result<bool> {
        let scheduler = &self.client.inner.scheduler;
        let (service_id, is_keyspace_level) = self.client.barrier_id(service).await?;
        let min_safe_point = scheduler
            .update_service_gc_safe_point(pdpb::UpdateServiceGcSafePointRequest {
                header: None,
                service_id,
                ttl: i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX),
                safe_point: at.0,
            })
            .await?
            .min_safe_point;
        if is_keyspace_level {
            return Ok(min_safe_point <= at.0);
        }

        // GC checks the service safe points before advancing the GC safe point. Read the GC safe
        // point only after registering the service safe point, so that no advance is missed.
        let safe_point = scheduler.get_gc_safe_point(pdpb::GetGcSafePointRequest::default());
        Ok(min_safe_point <= at.0 && safe_point.await?.safe_point <= at.0)
    }

    /// Tells the scheduler that the backup with the timestamp `backup_ts` has completed. The
    /// scheduler exports the time of the last report as the metric
    /// `tinykv_backup_last_success_timestamp_seconds`.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    pub async fn report_backup(&self, backup_ts: TimeStamp) -> Result<()> {
        // The scheduler reserves this service ID for backup reports.
        let request = pdpb::UpdateServiceGcSafePointRequest {
            header: None,
            service_id: BarrierName::LastBackup.to_bytes(),
            ttl: 1,
            safe_point: backup_ts.0,
        };
        self.client.inner.scheduler.update_service_gc_safe_point(request).await.map(drop)
    }

    /// Removes the service safe point of `service`.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable. The service safe point then remains until
    /// its TTL expires.
    pub async fn remove_service_safe_point(&self, service: &str) -> Result<()> {
        let (service_id, _) = self.client.barrier_id(service).await?;
        let request = pdpb::UpdateServiceGcSafePointRequest { service_id, ..Default::default() };
        self.client.inner.scheduler.update_service_gc_safe_point(request).await.map(drop)
    }

    async fn begin_with(&self, locking: Locking) -> Result<Transaction> {
        let start_ts = self.timestamp().await?;
        Ok(Transaction::open(self, Core::new(start_ts, locking, self.mode, self.now())))
    }

    /// Returns a read-only snapshot of the data committed at or before `version`.
    ///
    /// Within a second, the snapshot starts to hold garbage collection (GC) back. It does so until
    /// the snapshot and all its clones are dropped.
    ///
    /// If `version` is below the GC safe point, reads fail with
    /// [`BelowSafePoint`](types::Code::BelowSafePoint). If `version` is in the future, a read fails, or
    /// forces later commits to use a timestamp above it. See [`TxnClient::check_not_future`].
    pub fn snapshot(&self, version: TimeStamp) -> Snapshot {
        Snapshot::open(self, version)
    }

    /// Fetches a timestamp from the TSO, for example to take a [`snapshot`](TxnClient::snapshot) of
    /// the current data.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    pub async fn timestamp(&self) -> Result<TimeStamp> {
        self.client.timestamp_within(self.options.timeout).await
    }

    /// Waits for background cleanup to finish, such as committing secondary keys or rolling back
    /// failed transactions. If a program exits without calling this method, the remaining locks are
    /// resolved by the next client that encounters them.
    pub async fn idle(&self) {
        loop {
            let next = self.background.lock().pop();
            match next {
                Some(task) => drop(task.await),
                None => return,
            }
        }
    }

    /// Runs a cleanup command, if any, in a background task.
    fn spawn_cleanup(&self, cleanup: Option<Command>) {
        if let Some(command) = cleanup {
            self.spawn(self.cleanup(command));
        }
    }

    fn cleanup(&self, command: Command) -> BoxFuture<'static, ()> {
        let client = self.client.clone();
        let options = self.options;
        Box::pin(async move {
            if let Err(error) = client.run(Request::Txn(command), options).await {
                tracing::debug!(%error, "cleanup failed, so other clients will resolve the locks");
            }
        })
    }

    /// Starts a task that [`TxnClient::idle`] waits for. A destructor can call this on any thread.
    fn spawn(&self, work: BoxFuture<'static, ()>) {
        let runtime = Handle::try_current().unwrap_or_else(|_| self.client.inner.runtime.clone());
        let task = runtime.spawn(work);

        let mut background = self.background.lock();
        background.retain(|task| !task.is_finished());
        background.push(task);
    }

    fn now(&self) -> Duration {
        self.client.inner.epoch.elapsed()
    }

    fn read(&self, command: Command) -> BoxFuture<'_, Result<Vec<VersionedPair>>> {
        self.read_up_to(command, usize::MAX)
    }

    /// Runs a read. A scan may end before its limit once it has `bytes_max`.
    pub(super) fn read_up_to(
        &self,
        command: Command,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Vec<VersionedPair>>> {
        let read = Read::new(command, self.options.timeout, self.client.next_seed());
        Box::pin(self.drive(read.ending_at(bytes_max)))
    }

    fn read_count(&self, command: Command) -> BoxFuture<'_, Result<Count>> {
        Box::pin(self.drive(Counting::new(command, self.options.timeout, self.client.next_seed())))
    }

    /// Drives a state machine to completion.
    pub(super) async fn drive<M: Machine>(&self, mut machine: M) -> M::Result {
        // Timestamps share the machine's deadline, which each of its commands states.
        let mut deadline = self.now().saturating_add(self.options.timeout);
        let mut input = Input::Start;
        loop {
            input = match machine.step(self.now(), input) {
                Output::Done(result) => return result,
                Output::Run { command, timeout } => {
                    deadline = self.now().saturating_add(timeout);
                    let options = CallOptions { timeout, ..self.options };
                    let response = self.client.run(Request::Txn(command), options).await;
                    Input::Ran(response.and_then(into_txn_response))
                }
                Output::Timestamp => {
                    let remaining = deadline.saturating_sub(self.now());
                    Input::Timestamp(self.client.timestamp_within(remaining).await)
                }
                Output::Wait(duration) => {
                    tokio::time::sleep(duration).await;
                    Input::Timer
                }
            };
        }
    }
}

/// The pauses between the attempts of a transaction that conflicts.
struct Retries<'a> {
    txns: &'a TxnClient,
    deadline: Duration,
    backoff: Backoff,
    next_pause: Duration,
}

impl Retries<'_> {
    fn new(txns: &TxnClient) -> Retries<'_> {
        let deadline = txns.now().saturating_add(txns.options.timeout);
        let mut backoff = Backoff::new(txns.client.next_seed());
        let next_pause = backoff.next(BackoffReason::Conflict);
        Retries { txns, deadline, backoff, next_pause }
    }

    /// Returns whether another attempt would start before the timeout.
    fn has_time(&self) -> bool {
        self.txns.now() + self.next_pause < self.deadline
    }

    async fn back_off(&mut self) {
        tokio::time::sleep(self.next_pause).await;
        self.next_pause = self.backoff.next(BackoffReason::Conflict);
    }
}

/// Extracts the transactional response. Any other response type would be a bug in `raw::Merge`.
fn into_txn_response(response: Response) -> Result<TxnResponse> {
    match response {
        Response::Txn(txn_response) => Ok(*txn_response),
        other => {
            let what = format!("{other:?}");
            Err(Error::BadAnswer { who: "this client".to_owned(), what })
        }
    }
}
