//! The transactional API.

mod cancel;

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use proto::pdpb;
use tokio::{runtime::Handle, task::JoinHandle};
use types::{Bytes, KeyRange, TimeStamp, barrier::BarrierName, sync::Mutex};

use super::{Client, Scanner, gc_barrier::Protection, scanner::Source, wire};
use crate::{
    CallOptions, Direction, Error, Kind, Pair, Request, Response, Result, ScanOptions,
    backoff::{Backoff, BackoffReason},
    scan::Cursor,
    txn::{
        Command, Commit, CommitMode, HeartBeat, Input, Locking, Lookup, Machine, Output, Read,
        Transaction as Core, TxnResponse, lock::LockIntent, read, transaction::Reads,
    },
};

/// The time limit for reporting a conflict. [`TxnClient::idle`] waits for the report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A client for running transactions. Clones are cheap.
///
/// Transactions are atomic, and read the data as of their start timestamp. [`begin`](TxnClient::begin)
/// starts a serializable transaction. The [optimistic](TxnClient::begin_optimistic) and
/// [pessimistic](TxnClient::begin_pessimistic) ones use snapshot isolation, which permits write skew.
///
/// After an error of kind [`Kind::Conflict`], retrying in a new transaction may succeed. After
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
        Ok(self.open(Core::serializable(start_ts, self.mode, self.now())))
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

    /// Runs `body` in a serializable transaction and commits it. After a conflict, runs a clone of
    /// `body` in a new transaction. `body` should therefore have no other side effects.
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
        let deadline = self.now().saturating_add(self.options.timeout);
        let mut backoff = Backoff::new(self.client.next_seed());
        loop {
            let mut txn = self.begin().await?;
            let value = body.clone()(&mut txn).await?;
            let Err(error) = txn.commit().await else { return Ok(value) };

            let pause = backoff.next(BackoffReason::Conflict);
            if error.kind() != Kind::Conflict || self.now() + pause >= deadline {
                return Err(error.into());
            }
            tokio::time::sleep(pause).await;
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
        Ok(self.open(Core::new(start_ts, locking, self.mode, self.now())))
    }

    fn open(&self, core: Core) -> Transaction {
        let _protection = self.client.inner.gc_barrier.protect(core.start_ts());
        Transaction {
            txns: self.clone(),
            core,
            heart_beat: None,
            lock_turn: None,
            has_ended: false,
            _protection,
        }
    }

    /// Returns a read-only snapshot of the data committed at or before `version`.
    ///
    /// Within a second, the snapshot starts to hold garbage collection (GC) back. It does so until
    /// the snapshot and all its clones are dropped.
    ///
    /// If `version` is below the GC safe point, reads may fail or miss data. If `version` is in the
    /// future, a read forces later async commits to use a commit timestamp above `version`.
    pub fn snapshot(&self, version: TimeStamp) -> Snapshot {
        let _protection = Arc::new(self.client.inner.gc_barrier.protect(version));
        Snapshot { txns: self.clone(), version, _protection }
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

    pub(super) fn read(&self, command: Command) -> BoxFuture<'_, Result<Vec<Pair>>> {
        let seed = self.client.next_seed();
        Box::pin(self.drive(Read::new(command, self.options.timeout, seed)))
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

/// A read-only view of the data at one timestamp.
#[derive(Clone, Debug)]
pub struct Snapshot {
    txns: TxnClient,
    version: TimeStamp,
    _protection: Arc<Protection>,
}

impl Snapshot {
    /// Returns the snapshot's timestamp.
    pub fn version(&self) -> TimeStamp {
        self.version
    }

    /// Returns the value of `key`, or `None` if the key does not exist in the snapshot.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>> {
        let command = Command::Get { key: key.into(), at: read::at(self.version) };
        Ok(self.txns.read(command).await?.pop().map(|pair| pair.value))
    }

    /// Reads `keys` and returns their pairs, in the order of `keys`. Keys that do not exist in the
    /// snapshot are omitted.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn batch_get<K: Into<Bytes>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Pair>> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        let at = read::at(self.version);
        let found = self.txns.read(Command::BatchGet { keys: sorted_set(&keys), at }).await?;
        Ok(in_order(&keys, found))
    }

    /// Returns the first `limit` pairs in `range`, in ascending key order.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn scan(&self, range: KeyRange, limit: usize) -> Result<Vec<Pair>> {
        self.scan_with(range, limit, Direction::Forward, false).await
    }

    /// Scans like [`Snapshot::scan`], but in the given `direction`. Omits the values if `keys_only`
    /// is set.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn scan_with(
        &self,
        range: KeyRange,
        limit: usize,
        direction: Direction,
        keys_only: bool,
    ) -> Result<Vec<Pair>> {
        let at = read::at(self.version);
        self.txns.read(Command::Scan { range, limit, keys_only, direction, at }).await
    }

    /// Starts a scan in pages. It keeps the snapshot alive until it ends.
    pub fn scanner(&self, options: ScanOptions) -> Scanner {
        let _protection = Arc::clone(&self._protection);
        let source = Source::Snapshot { version: self.version, _protection };
        let cursor = Cursor::new(options, Default::default());
        Scanner::new(&self.txns.client, self.txns.options, source, cursor)
    }
}

fn sorted_set(keys: &[Bytes]) -> Vec<Bytes> {
    let mut sorted = keys.to_vec();
    sorted.sort_unstable();
    sorted.dedup();
    sorted
}

/// Arranges the `found` pairs in the order of `keys`.
fn in_order(keys: &[Bytes], mut found: Vec<Pair>) -> Vec<Pair> {
    found.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    let pair = |key: &Bytes| {
        let at = found.binary_search_by(|pair| pair.key.cmp(key)).ok()?;
        found.get(at).cloned()
    };
    keys.iter().filter_map(pair).collect()
}

/// An active transaction. It holds garbage collection back for as long as it is open.
///
/// Dropping a transaction rolls it back. Dropping the future of a call that locks keys leaves the
/// transaction unchanged, and releases those keys in the background.
#[derive(Debug)]
pub struct Transaction {
    txns: TxnClient,
    core: Core,
    /// The task that extends the TTL of the transaction's locks.
    heart_beat: Option<JoinHandle<()>>,
    /// Held by a pessimistic lock request, which can outlive its caller.
    lock_turn: Option<Arc<tokio::sync::Mutex<()>>>,
    /// Whether a commit has taken over the locks.
    has_ended: bool,
    _protection: Protection,
}

impl Drop for Transaction {
    fn drop(&mut self) {
        self.stop_heart_beat();
        if !self.has_ended {
            self.txns.spawn_cleanup(self.core.rollback());
        }
    }
}

impl Transaction {
    /// Returns the start timestamp, which identifies the transaction. Reads see the data committed
    /// at or before this timestamp.
    pub fn start_ts(&self) -> TimeStamp {
        self.core.start_ts()
    }

    /// Makes the commit validate all later reads, as a [serializable](TxnClient::begin)
    /// transaction does. A function that relies on this isolation can then run in any transaction.
    pub fn make_serializable(&mut self) {
        self.core.make_serializable();
    }

    /// Returns the value of `key`, or `None` if the key does not exist. The read sees this
    /// transaction's own writes, and the data committed at or before the start timestamp.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>> {
        match self.core.get(&key.into()) {
            Lookup::Known(value) => Ok(value),
            Lookup::Ask(command) => Ok(self.read(command).await?.pop().map(|pair| pair.value)),
        }
    }

    /// Reads `keys` and returns their pairs, in the order of `keys`. Keys that do not exist are
    /// omitted.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn batch_get<K: Into<Bytes>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Pair>> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        let (mut found, remaining_read) = self.core.batch_get(&keys);
        if let Some(command) = remaining_read {
            found.extend(self.read(command).await?);
        }
        Ok(in_order(&keys, found))
    }

    /// Returns the first `limit` pairs in `range`, in ascending key order.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn scan(&self, range: KeyRange, limit: usize) -> Result<Vec<Pair>> {
        self.scan_with(range, limit, Direction::Forward, false).await
    }

    /// Returns the last `limit` pairs in `range`, in descending key order.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn scan_reverse(&self, range: KeyRange, limit: usize) -> Result<Vec<Pair>> {
        self.scan_with(range, limit, Direction::Reverse, false).await
    }

    /// Scans like [`Transaction::scan`], but in the given `direction`. Omits the values if
    /// `keys_only` is set.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn scan_with(
        &self,
        range: KeyRange,
        limit: usize,
        direction: Direction,
        keys_only: bool,
    ) -> Result<Vec<Pair>> {
        self.scanner(ScanOptions::at_once(range, limit, direction, keys_only)).collect().await
    }

    /// Starts a scan in pages, which sees the transaction as of this call. The transaction can keep
    /// writing, but the scan does not see those writes.
    pub fn scanner(&self, options: ScanOptions) -> Scanner {
        self.recording_scanner(options, Reads::record)
    }

    fn recording_scanner(
        &self,
        options: ScanOptions,
        record: fn(&Reads, &Command, &[Pair]),
    ) -> Scanner {
        let reads = Arc::downgrade(self.core.reads());
        let source = Source::Txn { version: self.start_ts(), reads, record };
        Scanner::new(&self.txns.client, self.txns.options, source, self.core.cursor(options))
    }

    /// Reads from the snapshot. The transaction records the read if its mode needs that.
    async fn read(&self, command: Command) -> Result<Vec<Pair>> {
        let pairs = self.txns.read(command.clone()).await?;
        self.core.on_read(&command, &pairs);
        Ok(pairs)
    }

    /// Sets `key` to `value`. A pessimistic transaction locks the key first.
    ///
    /// # Errors
    /// Returns an error if the key cannot be locked. The transaction is then unchanged.
    pub async fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<()> {
        let key = key.into();
        self.lock([key.clone()], LockIntent::Nothing).await?;
        self.core.put(key, value.into());
        Ok(())
    }

    /// Sets `key` to `value` if the key does not exist yet. A pessimistic transaction checks for
    /// the key immediately. An optimistic transaction checks at commit.
    ///
    /// # Errors
    /// Returns [`Error::KeyExists`] if the key exists, or another error if the key cannot be
    /// locked. The transaction is then unchanged.
    pub async fn insert(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<()> {
        let key = key.into();
        if self.core.locking() == Locking::Pessimistic {
            match self.core.locked_value(&key) {
                Some(None) => self.lock([key.clone()], LockIntent::Nothing).await?,
                Some(Some(_)) => return Err(Error::KeyExists { key }),
                None => self.lock([key.clone()], LockIntent::Absence).await?,
            }
        }
        self.core.insert(key, value.into())
    }

    /// Deletes `key` if it exists. A pessimistic transaction locks the key first.
    ///
    /// # Errors
    /// Returns an error if the key cannot be locked. The transaction is then unchanged.
    pub async fn delete(&mut self, key: impl Into<Bytes>) -> Result<()> {
        let key = key.into();
        self.lock([key.clone()], LockIntent::Nothing).await?;
        self.core.delete(key);
        Ok(())
    }

    /// Deletes the keys that a scan of `range` returns, and returns their number. Only a
    /// serializable transaction conflicts with a concurrent insert into the range.
    ///
    /// # Errors
    /// Returns an error if the keys cannot be read or locked. The transaction is then unchanged.
    pub async fn delete_range(&mut self, range: KeyRange) -> Result<usize> {
        let options = ScanOptions::at_once(range, usize::MAX, Direction::Forward, true);
        let pairs = self.recording_scanner(options, Reads::record_hidden).collect().await?;
        let keys: Vec<Bytes> = pairs.into_iter().map(|pair| pair.key).collect();
        self.lock(keys.clone(), LockIntent::Nothing).await?;

        let count = keys.len();
        for key in keys {
            self.core.delete(key);
        }
        Ok(count)
    }

    /// Protects `keys` against concurrent writes until the commit. A pessimistic transaction locks
    /// the keys immediately. An optimistic transaction fails at commit if another transaction has
    /// written any of the keys.
    ///
    /// # Errors
    /// Returns an error if the keys cannot be locked. The transaction is then unchanged.
    pub async fn lock_keys<K: Into<Bytes>>(
        &mut self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<()> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        match self.core.locking() {
            Locking::Optimistic => self.core.lock_at_commit(keys),
            Locking::Pessimistic => self.lock(keys, LockIntent::Nothing).await?,
        }
        Ok(())
    }

    /// Reads `key` and protects it against concurrent writes until the commit. A pessimistic
    /// transaction reads the latest value. An optimistic transaction reads the value at its start
    /// timestamp.
    ///
    /// # Errors
    /// Returns an error if the key cannot be locked or read. The transaction is then unchanged.
    pub async fn get_for_update(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>> {
        let key = key.into();
        if self.core.locking() == Locking::Optimistic {
            let value = self.get(key.clone()).await?;
            self.core.lock_at_commit([key]);
            return Ok(value);
        }
        if self.core.locked_value(&key).is_none() {
            self.lock([key.clone()], LockIntent::Values).await?;
        }
        Ok(self.core.locked_value(&key).flatten())
    }

    /// Reads and protects `keys` like [`Transaction::get_for_update`]. Returns the pairs that
    /// exist, in the order of `keys`. A pessimistic transaction locks all keys in one batch.
    ///
    /// # Errors
    /// Returns an error if the keys cannot be locked or read. The transaction is then unchanged.
    pub async fn batch_get_for_update<K: Into<Bytes>>(
        &mut self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Pair>> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        if self.core.locking() == Locking::Optimistic {
            let found = self.batch_get(keys.iter().cloned()).await?;
            self.core.lock_at_commit(keys);
            return Ok(found);
        }
        self.lock(keys.iter().cloned(), LockIntent::Values).await?;
        let pair =
            |key: &Bytes| Some(Pair::new(key.clone(), self.core.locked_value(key).flatten()?));
        Ok(keys.iter().filter_map(pair).collect())
    }

    async fn lock(
        &mut self,
        keys: impl IntoIterator<Item = Bytes>,
        intent: LockIntent,
    ) -> Result<()> {
        if self.core.locking() == Locking::Optimistic {
            return Ok(());
        }
        let keys = keys.into_iter().collect();
        self.lock_pessimistically(keys, intent).await
    }

    fn lock_pessimistically(
        &mut self,
        keys: Vec<Bytes>,
        intent: LockIntent,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let Some(plan) = self.core.lock_plan(keys, intent) else {
                return Ok(());
            };
            let turn = Arc::clone(self.lock_turn.get_or_insert_default()).lock_owned().await;
            let locked = self.txns.lock(plan.clone(), turn).await;
            self.report_changed_read(locked.as_ref().err());
            self.core.on_locked(plan, locked?);

            self.start_heart_beat(self.core.heart_beat());
            Ok(())
        })
    }

    fn start_heart_beat(&mut self, machine: Option<HeartBeat>) {
        if self.heart_beat.is_none()
            && let Some(machine) = machine
        {
            let txns = self.txns.clone();
            self.heart_beat = Some(tokio::spawn(async move { txns.drive(machine).await }));
        }
    }

    fn stop_heart_beat(&mut self) {
        if let Some(task) = self.heart_beat.take() {
            task.abort();
        }
    }

    /// Commits the transaction and returns the commit timestamp. The writes are visible to reads at
    /// or after that timestamp. Returns `None` if nothing was written or locked.
    ///
    /// If the future is dropped, the outcome is unknown. The commit then finishes in the
    /// background, so that it leaves no locks.
    ///
    /// # Errors
    /// Returns [`Error::Undetermined`] if the transaction may have committed. After any other
    /// error, the transaction has not committed and never will.
    pub async fn commit(self) -> Result<Option<TimeStamp>> {
        self.txns.clone().run_to_end(|_| self.run_commit()).await
    }

    fn run_commit(mut self) -> BoxFuture<'static, Result<Option<TimeStamp>>> {
        Box::pin(async move {
            self.has_ended = true;
            let timeout = self.txns.options.timeout;
            let seed = self.txns.client.next_seed();
            let commit = Commit::new(self.core.commit_plan(), timeout, seed)
                .validating(self.core.read_set());

            self.start_heart_beat(commit.heart_beat());
            let finished = self.txns.drive(commit).await;
            self.stop_heart_beat();
            self.txns.spawn_cleanup(finished.then);
            self.report_changed_read(finished.result.as_ref().err());
            finished.result
        })
    }

    /// Only a changed read has no conflict timestamp. The stores count the other conflicts.
    fn report_changed_read(&self, error: Option<&Error>) {
        if let Some(Error::WriteConflict { conflict_commit_ts: TimeStamp::ZERO, key, .. }) = error {
            self.report_conflict(key.clone());
        }
    }

    /// Counts a conflict on `key` in `tinykv top`. Call this if you abandon a write because the key
    /// has an unexpected value. The report is sent in the background, and may get lost.
    pub fn report_conflict(&self, key: impl Into<Bytes>) {
        let client = Client { request_source: wire::CONFLICT_SOURCE, ..self.txns.client.clone() };
        let options = CallOptions { timeout: REPORT_TIMEOUT, ..self.txns.options };
        let get = Command::Get { key: key.into(), at: read::at(self.start_ts()) };
        self.txns.spawn(Box::pin(async move {
            if let Err(error) = client.run(Request::Txn(get), options).await {
                tracing::debug!(%error, "cannot report a conflict");
            }
        }));
    }

    /// Rolls back the transaction. Its locks are released in the background.
    pub fn rollback(self) {
        drop(self);
    }

    /// Rolls back the transaction, and waits until its locks are released or the timeout has passed.
    pub async fn rollback_and_wait(mut self) {
        self.has_ended = true;
        if let Some(release) = self.core.rollback() {
            self.txns.run_to_end(|_| self.txns.cleanup(release)).await;
        }
    }
}
