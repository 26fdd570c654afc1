//! An open transaction. It runs the plans of `txn::Transaction`, which makes the decisions.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;
use types::{Bytes, Code, Deadline, KeyRange, TimeStamp};

use super::{Core, TxnClient, snapshot::in_order};
use crate::{
    CallOptions, Direction, Error, Pair, Request, Result, ScanOptions, TimeToLive, VersionedPair,
    request::copy,
    shell::{
        Client, Scanner,
        gc_barrier::Protection,
        scanner::{ScanQuota, Source, plain},
        wire,
    },
    txn::{
        Command, Commit, Detail, Expiry, HeartBeat, Locking, Lookup, commit,
        lock::{self, LockIntent},
        read,
    },
};

/// The time limit for reporting a conflict. [`TxnClient::idle`] waits for the report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// An active transaction. It holds garbage collection back for as long as it is open.
///
/// A transaction that has read a key with a deadline can commit writes only before that deadline.
/// Later, its commit fails with [`Error::DeadlinePassed`].
///
/// Dropping a transaction rolls it back. Dropping the future of a call that locks keys leaves the
/// transaction unchanged, and releases those keys in the background.
#[derive(Debug)]
pub struct Transaction {
    txns: TxnClient,
    pub(super) core: Core,
    /// The task that extends the TTL of the transaction's locks.
    heart_beat: Option<JoinHandle<()>>,
    /// Held by a pessimistic lock request, which can outlive its caller.
    lock_turn: Option<Arc<tokio::sync::Mutex<()>>>,
    /// Whether a lock request has failed with a conflict, which a new transaction may avoid.
    pub(super) has_lock_conflict: bool,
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
    pub(super) fn open(txns: &TxnClient, core: Core) -> Transaction {
        let _protection = txns.client.inner.gc_barrier.protect(core.start_ts());
        Transaction {
            txns: txns.clone(),
            core,
            heart_beat: None,
            lock_turn: None,
            has_lock_conflict: false,
            has_ended: false,
            _protection,
        }
    }

    pub(super) fn set_timeout(&mut self, timeout: Duration) {
        self.txns.options.timeout = timeout;
    }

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
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        Ok(self.get_pair(copy(key), Detail::Values).await?.map(|pair| pair.value))
    }

    /// Like [`Transaction::get`], with the key's version and deadline. Where a changed value would be
    /// a conflict, so is a new version with the same value.
    pub async fn get_versioned(&self, key: impl AsRef<[u8]>) -> Result<Option<VersionedPair>> {
        self.get_pair(copy(key), Detail::Versions).await
    }

    /// Returns the TTL that `key` had left at the start timestamp. This read counts as a
    /// [versioned](Transaction::get_versioned) one.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<TimeToLive> {
        Ok(TimeToLive::of(self.get_versioned(key).await?.as_ref(), self.start_ts()))
    }

    async fn get_pair(&self, key: Bytes, detail: Detail) -> Result<Option<VersionedPair>> {
        match self.core.get(&key) {
            Lookup::Known(pair) => Ok(pair),
            Lookup::Ask(command) => Ok(self.read(&self.txns, command, detail).await?.pop()),
        }
    }

    /// Reads `keys` and returns their pairs, in the order of `keys`. Keys that do not exist are
    /// omitted.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn batch_get<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Pair>> {
        let keys = keys.into_iter().map(copy).collect();
        self.get_pairs(&self.txns, keys, Detail::Values).await.map(plain)
    }

    /// Like [`Transaction::batch_get`], with the keys' [versions](Transaction::get_versioned) and
    /// deadlines.
    pub async fn batch_get_versioned<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<VersionedPair>> {
        let keys = keys.into_iter().map(copy).collect();
        self.get_pairs(&self.txns, keys, Detail::Versions).await
    }

    /// Like [`Transaction::batch_get_versioned`], for a server that must bound its memory. Returns
    /// `None`, and has read nothing, if the stored pairs exceed the size of one message.
    #[doc(hidden)]
    pub async fn try_batch_get_versioned<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Option<Vec<VersionedPair>>> {
        let keys = keys.into_iter().map(copy).collect();
        let mut txns = self.txns.clone();
        txns.client.scan_quota = Some(ScanQuota::default());
        match self.get_pairs(&txns, keys, Detail::Versions).await {
            Err(error) if error.code() == Code::EntryTooLarge => Ok(None),
            pairs => pairs.map(Some),
        }
    }

    async fn get_pairs(
        &self,
        txns: &TxnClient,
        keys: Vec<Bytes>,
        detail: Detail,
    ) -> Result<Vec<VersionedPair>> {
        let (mut found, remaining_read) = self.core.batch_get(&keys);
        if let Some(command) = remaining_read {
            found.extend(self.read(txns, command, detail).await?);
        }
        Ok(in_order(&keys, found))
    }

    /// Returns the first `limit` pairs in `range`, in ascending key order.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn scan(&self, range: impl Into<KeyRange>, limit: usize) -> Result<Vec<Pair>> {
        self.scan_with(range, limit, Direction::Forward, false).await
    }

    /// Returns the last `limit` pairs in `range`, in descending key order.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn scan_reverse(
        &self,
        range: impl Into<KeyRange>,
        limit: usize,
    ) -> Result<Vec<Pair>> {
        self.scan_with(range, limit, Direction::Reverse, false).await
    }

    /// Scans like [`Transaction::scan`], but in the given `direction`. Omits the values if
    /// `keys_only` is set.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn scan_with(
        &self,
        range: impl Into<KeyRange>,
        limit: usize,
        direction: Direction,
        keys_only: bool,
    ) -> Result<Vec<Pair>> {
        self.scanner(ScanOptions::at_once(range.into(), limit, direction, keys_only))
            .read_all()
            .await
    }

    /// Starts a scan in pages, which sees the transaction as of this call. The transaction can keep
    /// writing, but the scan does not see those writes.
    pub fn scanner(&self, options: ScanOptions) -> Scanner {
        let reads = Arc::downgrade(self.core.reads());
        let source = Source::Txn { version: self.start_ts(), reads };
        Scanner::new(&self.txns.client, self.txns.options, source, self.core.cursor(options))
    }

    /// Returns the number of keys in `range`, with this transaction's own writes. The stores count
    /// the keys, and do not send them. A serializable commit fails if the number has changed.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn count(&self, range: impl Into<KeyRange>) -> Result<u64> {
        let range = range.into();
        let (count, written) = self.core.count(&range);
        let count = self.txns.read_count(count).await?;
        let written = match written {
            Some(command) => self.txns.read(command).await?,
            None => Vec::new(),
        };
        Ok(self.core.on_counted(&range, count, &written))
    }

    /// Reads from the snapshot through `txns`, and records the read.
    async fn read(
        &self,
        txns: &TxnClient,
        command: Command,
        detail: Detail,
    ) -> Result<Vec<VersionedPair>> {
        let pairs = txns.read(command.clone()).await?;
        self.core.reads().record(&command, &pairs, detail);
        Ok(pairs)
    }

    /// Sets `key` to `value`, and removes its deadline. A pessimistic transaction locks the key first.
    ///
    /// # Errors
    /// Returns an error if the key cannot be locked. The transaction is then unchanged.
    pub async fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.write(copy(key), copy(value), Expiry::Never).await
    }

    /// Like [`Transaction::put`], for a key that expires after `ttl`. The TTL counts from the start
    /// of the commit, so all keys with the same TTL expire together.
    ///
    /// # Errors
    /// Also returns [`Code::InvalidRequest`] if `ttl` is zero or too long,
    /// [`Code::UpgradeUnfinished`] below feature level 9, and [`Code::Unsupported`] on TiKV.
    pub async fn put_with_ttl(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<()> {
        self.write(copy(key), copy(value), Expiry::After(ttl)).await
    }

    /// Like [`Transaction::put_with_ttl`], for a copy of a key that keeps its `deadline`. This
    /// deadline does not limit the commit. Once it has passed, the write acts as a deletion.
    pub async fn put_until(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        deadline: Option<Deadline>,
    ) -> Result<()> {
        self.write(copy(key), copy(value), deadline.map_or(Expiry::Never, Expiry::At)).await
    }

    pub(super) async fn write(&mut self, key: Bytes, value: Bytes, expiry: Expiry) -> Result<()> {
        self.check_expiry(expiry).await?;
        self.lock([key.clone()], LockIntent::Nothing).await?;
        self.core.put_expiring(key, value, expiry)
    }

    /// Fails if `expiry` is invalid, or needs a deadline that the cluster would not store.
    pub(super) async fn check_expiry(&self, expiry: Expiry) -> Result<()> {
        let start_ts = self.start_ts();
        if expiry.deadline(start_ts)?.is_some_and(|deadline| !deadline.has_passed(start_ts)) {
            self.txns.client.require_deadlines_within(self.txns.options.timeout).await?;
        }
        Ok(())
    }

    /// Sets `key` to `value` if the key does not exist yet. A pessimistic transaction checks for
    /// the key immediately. An optimistic transaction checks at commit.
    ///
    /// # Errors
    /// Returns [`Error::KeyExists`] if the key exists, or another error if the key cannot be
    /// locked. The transaction is then unchanged.
    pub async fn insert(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.insert_expiring(copy(key), copy(value), Expiry::Never).await
    }

    /// Like [`Transaction::insert`], for a key that expires as with [`Transaction::put_with_ttl`].
    pub async fn insert_with_ttl(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<()> {
        self.insert_expiring(copy(key), copy(value), Expiry::After(ttl)).await
    }

    async fn insert_expiring(&mut self, key: Bytes, value: Bytes, expiry: Expiry) -> Result<()> {
        self.check_expiry(expiry).await?;
        if self.core.locking() == Locking::Pessimistic {
            match self.core.locked_value(&key) {
                Some(None) => self.lock([key.clone()], LockIntent::Nothing).await?,
                Some(Some(_)) => return Err(Error::KeyExists { key }),
                None => self.lock([key.clone()], LockIntent::Absence).await?,
            }
        }
        self.core.insert_expiring(key, value, expiry)
    }

    /// Makes `key` expire after `ttl`, or never. Returns false if the key does not exist. The call
    /// reads the value and writes it again, so the key gets a new version.
    ///
    /// # Errors
    /// Returns the errors of [`Transaction::get`] and [`Transaction::put_with_ttl`].
    pub async fn set_ttl(&mut self, key: impl AsRef<[u8]>, ttl: Option<Duration>) -> Result<bool> {
        let key = copy(key);
        let expiry = Expiry::from_ttl(ttl);
        self.check_expiry(expiry).await?;

        let value = match self.core.locking() {
            Locking::Optimistic => self.get(&key).await?,
            Locking::Pessimistic => self.get_for_update(&key).await?,
        };
        let Some(value) = value else { return Ok(false) };
        self.write(key, value, expiry).await?;
        Ok(true)
    }

    /// Adds `delta` to the decimal integer at `key`, and returns the sum. A missing key counts as 0,
    /// and an existing key keeps its deadline.
    ///
    /// Every kind of transaction locks the key here, and adds to its latest value. Other writers of
    /// the counter then wait until this transaction ends, so call this late.
    ///
    /// # Errors
    /// Returns [`Code::InvalidCounter`] if the value is not a 64-bit integer, or the sum overflows.
    /// Returns [`Error::WriteConflict`] if the transaction has read the key, and the key has changed
    /// since. Returns another error if the key cannot be locked. The key is then unchanged.
    pub async fn add(&mut self, key: impl AsRef<[u8]>, delta: i64) -> Result<i64> {
        self.add_to(copy(key), delta, None).await
    }

    /// Like [`Transaction::add`]. If this call creates the key, the key expires as with
    /// [`Transaction::put_with_ttl`].
    pub async fn add_with_ttl(
        &mut self,
        key: impl AsRef<[u8]>,
        delta: i64,
        ttl: Duration,
    ) -> Result<i64> {
        self.add_to(copy(key), delta, Some(ttl)).await
    }

    async fn add_to(&mut self, key: Bytes, delta: i64, ttl: Option<Duration>) -> Result<i64> {
        self.check_expiry(Expiry::from_ttl(ttl)).await?;
        if let Some(plan) = self.core.add_plan(&key) {
            self.run_lock(plan).await?;
        }
        self.core.add(key, delta, ttl)
    }

    /// Deletes `key` if it exists. A pessimistic transaction locks the key first.
    ///
    /// # Errors
    /// Returns an error if the key cannot be locked. The transaction is then unchanged.
    pub async fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<()> {
        let key = copy(key);
        self.lock([key.clone()], LockIntent::Nothing).await?;
        self.core.delete(key);
        Ok(())
    }

    /// Deletes the keys that a scan of `range` returns, and returns their number. Only a
    /// serializable transaction conflicts with a concurrent insert into the range.
    ///
    /// # Errors
    /// Returns an error if the keys cannot be read or locked. The transaction is then unchanged.
    pub async fn delete_range(&mut self, range: impl Into<KeyRange>) -> Result<usize> {
        self.delete_all(range.into()).await
    }

    fn delete_all(&mut self, range: KeyRange) -> BoxFuture<'_, Result<usize>> {
        Box::pin(async move {
            let scan = self.core.scan(&range, usize::MAX, Direction::Forward, true);
            let stored = self.txns.read(scan).await?;
            let pairs =
                self.core.merge_scan(stored.clone(), &range, usize::MAX, Direction::Forward, true);
            let keys: Vec<Bytes> = pairs.into_iter().map(|pair| pair.key).collect();
            self.lock(keys.clone(), LockIntent::Nothing).await?;

            let count = keys.len();
            self.core.on_range_deleted(&range, stored, keys);
            Ok(count)
        })
    }

    /// Protects `keys` against concurrent writes until the commit. A pessimistic transaction locks
    /// the keys immediately. An optimistic transaction fails at commit if another transaction has
    /// written any of the keys.
    ///
    /// # Errors
    /// Returns an error if the keys cannot be locked. The transaction is then unchanged.
    pub async fn lock_keys<K: AsRef<[u8]>>(
        &mut self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<()> {
        let keys: Vec<Bytes> = keys.into_iter().map(copy).collect();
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
    pub async fn get_for_update(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        let key = copy(key);
        if self.core.locking() == Locking::Optimistic {
            let value = self.get(&key).await?;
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
    pub async fn batch_get_for_update<K: AsRef<[u8]>>(
        &mut self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Pair>> {
        let keys: Vec<Bytes> = keys.into_iter().map(copy).collect();
        if self.core.locking() == Locking::Optimistic {
            let found = self.get_pairs(&self.txns, keys.clone(), Detail::Values).await?;
            self.core.lock_at_commit(keys);
            return Ok(plain(found));
        }
        self.lock(keys.iter().cloned(), LockIntent::Values).await?;
        let pair = |key: &Bytes| self.core.locked_pair(key).flatten().map(Pair::from);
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
        let Some(plan) = self.core.lock_plan(keys, intent) else { return Ok(()) };
        self.run_lock(plan).await
    }

    pub(super) fn run_lock(&mut self, plan: lock::Plan) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let turn = Arc::clone(self.lock_turn.get_or_insert_default()).lock_owned().await;
            let locked = self.txns.lock(plan.clone(), turn).await;
            self.report_changed_read(locked.as_ref().err());
            self.has_lock_conflict |= locked.as_ref().is_err_and(Error::is_conflict);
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
        let plan = self.core.commit_plan();
        self.commit_with(plan).await
    }

    /// Like [`Transaction::commit`], with the mutations of `plan` instead of the write buffer.
    pub(super) async fn commit_with(self, plan: commit::Plan) -> Result<Option<TimeStamp>> {
        self.txns.clone().run_to_end(|_| self.run_commit(plan)).await
    }

    fn run_commit(mut self, plan: commit::Plan) -> BoxFuture<'static, Result<Option<TimeStamp>>> {
        Box::pin(async move {
            // A cancelled `add` must first release its lock, which an optimistic prewrite rejects.
            if let (Locking::Optimistic, Some(turn)) = (self.core.locking(), &self.lock_turn) {
                drop(turn.lock().await);
            }

            self.has_ended = true;
            let timeout = self.txns.options.timeout;
            let seed = self.txns.client.next_seed();
            let commit = Commit::new(plan, timeout, seed).validating(self.core.read_set());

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
            self.report_conflict(key);
        }
    }

    /// Counts a conflict on `key` in `tinykv top`. Call this if you abandon a write because the key
    /// has an unexpected value. The report is sent in the background, and may get lost.
    pub fn report_conflict(&self, key: impl AsRef<[u8]>) {
        let client = Client { request_source: wire::CONFLICT_SOURCE, ..self.txns.client.clone() };
        let options = CallOptions { timeout: REPORT_TIMEOUT, ..self.txns.options };
        let get = Command::Get { key: copy(key), at: read::at(self.start_ts()) };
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
