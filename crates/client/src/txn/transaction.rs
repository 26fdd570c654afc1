//! The client-side state of a transaction: its write buffer and its pessimistic locks.
//!
//! Writes are buffered until the commit. Reads overlay the buffer on a snapshot. A pessimistic
//! transaction must lock a key before writing it. The driver runs the lock plan and reports the
//! result with [`Transaction::on_locked`]. An optimistic transaction locks only its counters.
//!
//! This module does no I/O. It only produces plans for the state machines and commands for the
//! stores.

mod counter;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use types::{Bytes, KeyRange, TimeStamp, limits, marks::mutant};

use super::{
    HeartBeat,
    buffer::{Buffer, Entry, Expiry, Value, writes_in},
    command::{Command, CommitMode, Count, Mutation, Op},
    commit,
    lock::{self, LockIntent, Locked},
    read,
    read_set::ReadSet,
    reads::{CommitBound, Detail, Reads},
};
use crate::{
    Error, Result,
    request::{Direction, VersionedPair},
    scan::{Cursor, ScanOptions},
};

/// The locking mode of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Locking {
    /// Keys are locked at commit. On a conflict, the first transaction to commit wins, and the
    /// other transaction must be retried.
    #[default]
    Optimistic,
    /// Keys are locked when they are written or read for update. Other writers wait for the lock.
    Pessimistic,
}

/// The result of looking up a key in the write buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The transaction wrote the key. `None` means that it deleted the key.
    Known(Option<VersionedPair>),
    /// The key is not buffered. Run this command to read the key from the snapshot.
    Ask(Command),
}

/// The write buffer and locks of an active transaction.
#[derive(Debug)]
pub struct Transaction {
    start_ts: TimeStamp,
    locking: Locking,
    mode: CommitMode,
    started_at: Duration,
    buffer: Buffer,
    /// The pessimistically locked keys. The value is `None` if the key has not been read, and
    /// `Some(None)` if the key does not exist.
    locked: BTreeMap<Bytes, Option<Option<VersionedPair>>>,
    /// The locked keys that are known to be the same as in the snapshot, in this detail.
    unchanged: BTreeMap<Bytes, Detail>,
    /// The keys whose buffered values `add` has computed under a lock.
    counters: BTreeSet<Bytes>,
    lock_ttl: Duration,
    /// The primary key, which is the first key that was pessimistically locked.
    primary: Option<Bytes>,
    /// The timestamp at which the primary key was locked.
    for_update_ts: TimeStamp,
    /// The transaction's scans share its reads.
    reads: Arc<Reads>,
}

impl Transaction {
    /// Creates a transaction that reads at `start_ts`. `now` is the time at which that timestamp
    /// was fetched. The driver must report every read with [`Self::on_read`].
    pub fn new(
        start_ts: TimeStamp,
        locking: Locking,
        mode: CommitMode,
        now: Duration,
    ) -> Transaction {
        Transaction {
            start_ts,
            locking,
            mode,
            started_at: now,
            buffer: Buffer::default(),
            locked: BTreeMap::new(),
            unchanged: BTreeMap::new(),
            counters: BTreeSet::new(),
            lock_ttl: match locking {
                Locking::Optimistic => limits::CLIENT_LOCK_TTL,
                Locking::Pessimistic => limits::CLIENT_LOCK_TTL_PROLONGED,
            },
            primary: None,
            for_update_ts: TimeStamp::ZERO,
            reads: Arc::default(),
        }
    }

    /// Creates a serializable transaction, which is optimistic. The driver must pass
    /// [`Self::read_set`] to the commit.
    pub fn serializable(start_ts: TimeStamp, mode: CommitMode, now: Duration) -> Transaction {
        let mut txn = Transaction::new(start_ts, Locking::Optimistic, mode, now);
        txn.make_serializable();
        txn
    }

    /// Gives pessimistic locks the short TTL of optimistic ones, so that a crash of the client blocks
    /// a busy key only briefly.
    #[must_use]
    pub fn with_short_lock_ttl(self) -> Transaction {
        Transaction { lock_ttl: limits::CLIENT_LOCK_TTL, ..self }
    }

    /// Starts to record reads, in either locking mode.
    pub fn make_serializable(&mut self) {
        self.reads.results.lock().get_or_insert_default();
    }

    /// Returns whether the transaction is serializable.
    pub fn is_serializable(&self) -> bool {
        self.reads.results.lock().is_some()
    }

    /// Records that a read command of this transaction has returned `pairs`.
    pub fn on_read(&self, command: &Command, pairs: &[VersionedPair]) {
        self.reads.record(command, pairs, Detail::Values);
    }

    /// Like [`Self::on_read`], if the application also sees the versions or the deadlines.
    pub fn on_versioned_read(&self, command: &Command, pairs: &[VersionedPair]) {
        self.reads.record(command, pairs, Detail::Versions);
    }

    /// Returns the reads that the commit must validate. Under snapshot isolation, there are none.
    pub fn read_set(&self) -> ReadSet {
        let Some(mut reads) = self.reads.results.lock().clone() else { return ReadSet::default() };

        // The prewrite or the pessimistic lock of a written key covers its read.
        for (key, entry) in &self.buffer {
            if *entry != Entry::CheckNotExists {
                reads.remove_key(key);
            } else {
                // The check takes no lock, so it is a read like any other.
                reads.record_key(key, None, Detail::Values);
            }
        }
        reads
    }

    /// Returns the start timestamp, which identifies the transaction. Reads see the data committed
    /// at or before this timestamp.
    pub fn start_ts(&self) -> TimeStamp {
        self.start_ts
    }

    /// Returns the locking mode.
    pub fn locking(&self) -> Locking {
        self.locking
    }

    /// Returns the buffered pair of `key`, `Some(None)` for a buffered delete, or `None` if the key
    /// was not written.
    fn buffered_pair(&self, key: &Bytes) -> Option<Option<VersionedPair>> {
        match self.buffer.get(key)? {
            Entry::Lock => None,
            entry => Some(entry.value().map(|value| value.to_pair(key))),
        }
    }

    /// Returns the buffered value of `key`, or the command that reads it from the snapshot.
    pub fn get(&self, key: &Bytes) -> Lookup {
        match self.buffered_pair(key) {
            Some(pair) => Lookup::Known(pair),
            None => Lookup::Ask(Command::Get { key: key.clone(), at: read::at(self.start_ts) }),
        }
    }

    /// Returns the buffered pairs for `keys`. If some keys are not buffered, also returns a command
    /// that reads them from the snapshot.
    pub fn batch_get(&self, keys: &[Bytes]) -> (Vec<VersionedPair>, Option<Command>) {
        let mut known = Vec::new();
        let mut unknown = Vec::new();
        for key in keys {
            match self.buffered_pair(key) {
                Some(Some(pair)) => known.push(pair),
                Some(None) => {}
                None => unknown.push(key.clone()),
            }
        }
        unknown.sort_unstable();
        unknown.dedup();
        let at = read::at(self.start_ts);
        let command = (!unknown.is_empty()).then_some(Command::BatchGet { keys: unknown, at });
        (known, command)
    }

    /// Starts a scan in pages, which sees the writes up to now.
    pub(crate) fn cursor(&self, options: ScanOptions) -> Cursor {
        Cursor::new(options, self.buffer.clone())
    }

    #[cfg(any(test, feature = "driver"))]
    pub(crate) fn reads(&self) -> &Arc<Reads> {
        &self.reads
    }

    /// Returns the command that scans the snapshot. Pass the command's result to
    /// [`Transaction::merge_scan`].
    ///
    /// Each buffered delete in the range may hide one scanned pair, so the command's limit is
    /// raised by the number of these deletes.
    pub fn scan(
        &self,
        range: &KeyRange,
        limit: usize,
        direction: Direction,
        keys_only: bool,
    ) -> Command {
        let writes = writes_in(&self.buffer, range, direction);
        let hidden = writes.filter(|(_, entry)| entry.is_deletion()).count();
        Command::Scan {
            range: range.clone(),
            limit: limit.saturating_add(hidden),
            keys_only,
            direction,
            at: read::at(self.start_ts),
        }
    }

    /// Overlays the write buffer on `pairs`, the result of the command from [`Transaction::scan`],
    /// and applies `limit`.
    pub fn merge_scan(
        &self,
        pairs: Vec<VersionedPair>,
        range: &KeyRange,
        limit: usize,
        direction: Direction,
        keys_only: bool,
    ) -> Vec<VersionedPair> {
        let mut cursor =
            self.cursor(ScanOptions::at_once(range.clone(), limit, direction, keys_only));
        cursor.on_read(usize::MAX, pairs);
        std::iter::from_fn(|| cursor.take_page(usize::MAX)).flatten().collect()
    }

    /// Returns the command that counts `range` in the snapshot. If the transaction has written keys
    /// in the range, also returns the command that reads them from the snapshot. Pass both results
    /// to [`Transaction::on_counted`].
    pub fn count(&self, range: &KeyRange) -> (Command, Option<Command>) {
        let at = || read::at(self.start_ts);
        let keys: Vec<Bytes> = self.writes_in(range).map(|(key, _)| key.clone()).collect();
        let written = (!keys.is_empty()).then(|| Command::BatchGet { keys, at: at() });
        (Command::Count { range: range.clone(), at: at() }, written)
    }

    /// Records a count, and returns the number of keys that the transaction sees in `range`.
    pub fn on_counted(&self, range: &KeyRange, count: Count, written: &[VersionedPair]) -> u64 {
        CommitBound::lower(&mut self.reads.bound.lock(), &range.start, count.deadline);

        if let Some(results) = &mut *self.reads.results.lock() {
            results.record_count(range, count.keys);

            // The result also depends on which of the written keys exist. The prewrite checks that,
            // except under a pessimistic lock.
            let stored: BTreeSet<&Bytes> = written.iter().map(|pair| &pair.key).collect();
            for (key, _) in self.writes_in(range).filter(|(key, _)| self.relies_on_lock(key)) {
                results.record_count(&KeyRange::point(key), u64::from(stored.contains(key)));
            }
        }

        let puts = self.writes_in(range).filter(|(_, entry)| !entry.is_deletion()).count();
        count.keys.saturating_sub(written.len() as u64) + puts as u64
    }

    fn writes_in(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &Entry)> + use<'_> {
        let entries = writes_in(&self.buffer, range, Direction::Forward);
        entries.filter(|(_, entry)| **entry != Entry::Lock)
    }

    /// Buffers a put without a deadline. A pessimistic transaction must have locked the key.
    pub fn put(&mut self, key: Bytes, value: Bytes) {
        self.put_value(key, Value { bytes: value, ..Value::default() });
    }

    /// Like [`Transaction::put`], for a key that may expire. A past deadline deletes the key.
    ///
    /// # Errors
    /// Returns an error if the TTL is zero or too long.
    pub fn put_expiring(&mut self, key: Bytes, value: Bytes, expiry: Expiry) -> Result<()> {
        let value = Value::new(value, expiry, self.start_ts)?;
        if value.deadline.is_some_and(|deadline| deadline.has_passed(self.start_ts)) {
            self.delete(key);
        } else {
            self.put_value(key, value);
        }
        Ok(())
    }

    fn put_value(&mut self, key: Bytes, value: Value) {
        let entry = match self.buffer.get(&key) {
            // Keep the existence check of the earlier insert.
            Some(Entry::Insert(_) | Entry::CheckNotExists) => Entry::Insert(value),
            _ => Entry::Put(value),
        };
        self.buffer.insert_mut(key, entry);
    }

    /// Buffers an insert. An optimistic transaction checks at commit that the key does not exist. A
    /// pessimistic transaction must already have locked the key and checked that it does not exist.
    ///
    /// # Errors
    /// Returns [`Error::KeyExists`] if this transaction has already written a value to the key, or
    /// has found one under its lock.
    pub fn insert(&mut self, key: Bytes, value: Bytes) -> Result<()> {
        self.insert_expiring(key, value, Expiry::Never)
    }

    /// Like [`Transaction::insert`], for a key that may expire.
    ///
    /// # Errors
    /// Also returns an error if the TTL is zero or too long.
    pub fn insert_expiring(&mut self, key: Bytes, value: Bytes, expiry: Expiry) -> Result<()> {
        expiry.deadline(self.start_ts)?;
        match self.locked_pair(&key) {
            Some(Some(_)) => return Err(Error::KeyExists { key }),
            // The transaction has deleted the key, or has found it absent under its lock.
            Some(None) => {}
            None if self.relies_on_lock(&key) => {}
            None => self.buffer.insert_mut(key.clone(), Entry::CheckNotExists),
        }
        self.put_expiring(key, value, expiry)
    }

    /// Buffers a delete. A pessimistic transaction must have locked the key.
    pub fn delete(&mut self, key: Bytes) {
        let entry = match self.buffer.get(&key) {
            Some(Entry::Insert(_) | Entry::CheckNotExists) => Entry::CheckNotExists,
            _ => Entry::Delete,
        };
        self.buffer.insert_mut(key, entry);
    }

    /// Buffers the deletion of `range`. `stored` is the result of an unlimited, keys-only
    /// [`Transaction::scan`] of the range, and `keys` are the keys of its merged result. A pessimistic
    /// transaction must have locked them.
    ///
    /// The application does not see the keys, so they neither count as read nor limit the commit.
    pub fn on_range_deleted(
        &mut self,
        range: &KeyRange,
        stored: Vec<VersionedPair>,
        keys: Vec<Bytes>,
    ) {
        if let Some(results) = &mut *self.reads.results.lock() {
            if stored.iter().any(|pair| self.relies_on_lock(&pair.key)) {
                results.record_locked_deletion(range, stored);
            } else {
                results.record_deletion(range, &stored);
            }
        }
        for key in keys {
            self.delete(key);
        }
    }

    /// Buffers lock mutations, so that the commit fails if another transaction writes one of
    /// `keys`. A pessimistic transaction acquires pessimistic locks instead.
    pub fn lock_at_commit(&mut self, keys: impl IntoIterator<Item = Bytes>) {
        for key in keys {
            if !self.buffer.contains_key(&key) {
                self.buffer.insert_mut(key, Entry::Lock);
            }
        }
    }

    /// Returns the value of a key that this transaction has written, or has locked and read.
    /// `Some(None)` means that the key does not exist. `None` means that the value is unknown, and
    /// the key must first be locked with [`LockIntent::Values`].
    pub fn locked_value(&self, key: &Bytes) -> Option<Option<Bytes>> {
        Some(self.locked_pair(key)?.map(|pair| pair.value))
    }

    /// Like [`Transaction::locked_value`], with the version and the deadline.
    pub fn locked_pair(&self, key: &Bytes) -> Option<Option<VersionedPair>> {
        self.buffered_pair(key).or_else(|| self.locked.get(key)?.clone())
    }

    /// Returns whether a pessimistic lock replaces the prewrite's conflict check of `key`. After a
    /// failed `add`, an optimistic transaction holds a lock, but still writes based on its snapshot.
    fn relies_on_lock(&self, key: &Bytes) -> bool {
        match self.locking {
            Locking::Optimistic => self.counters.contains(key),
            Locking::Pessimistic => self.locked.contains_key(key),
        }
    }

    /// Returns the plan for pessimistically locking `keys`. Returns `None` if all keys are already
    /// locked, any requested values are known, and no read of them needs a comparison.
    pub fn lock_plan(
        &self,
        keys: impl IntoIterator<Item = Bytes>,
        intent: LockIntent,
    ) -> Option<lock::Plan> {
        let is_missing = |key: &Bytes| match self.locked.get(key) {
            None => true,
            Some(value) => intent != LockIntent::Nothing && value.is_none(),
        };
        let is_needed = |key: &Bytes| is_missing(key) || self.unchecked_read(key).is_some();
        let mut keys: Vec<Bytes> = keys.into_iter().filter(is_needed).collect();
        keys.sort_unstable();
        keys.dedup();

        let first = keys.first()?.clone();
        let held = keys.iter().filter(|key| self.locked.contains_key(*key)).cloned().collect();
        let read = |key: &Bytes| self.unchecked_read(key).map(|detail| (key.clone(), detail));
        Some(lock::Plan {
            held,
            read: keys.iter().filter_map(read).collect(),
            wish: intent,
            primary: self.primary.clone().unwrap_or(first),
            start_ts: self.start_ts,
            began: self.started_at,
            ttl: self.lock_ttl,
            is_first: self.locked.is_empty(),
            is_fresh: false,
            keys,
        })
    }

    /// Returns the detail of a read of `key` that another transaction may have outdated, and on which
    /// a write of the key may depend.
    fn unchecked_read(&self, key: &Bytes) -> Option<Detail> {
        let detail = match self.buffer.get(key) {
            None => self.reads.keys.lock().detail_of(key)?,
            // The commit was to fail after any write of the key, and the lock replaces that check.
            Some(Entry::Lock) => Detail::Versions,
            // Once the transaction has written a key, its reads return that write.
            Some(_) => return None,
        };
        let is_checked = self.unchanged.get(key).is_some_and(|checked| *checked >= detail);
        (!is_checked && !mutant!("serializable_trusts_late_locks")).then_some(detail)
    }

    /// Records that the keys of `plan` have been locked.
    pub fn on_locked(&mut self, plan: lock::Plan, locked: Locked) {
        if self.primary.is_none() {
            self.primary = Some(plan.primary);
            self.for_update_ts = locked.for_update_ts;
        }

        self.unchanged.extend(plan.read);

        let mut found: BTreeMap<Bytes, VersionedPair> = BTreeMap::new();
        found.extend(locked.pairs.into_iter().map(|pair| (pair.key.clone(), pair)));
        for key in plan.keys {
            let pair = found.remove(&key);

            // A key can have the value that the transaction has read, but an earlier deadline.
            let is_read = plan.wish == LockIntent::Values || self.unchanged.contains_key(&key);
            if is_read && self.buffered_pair(&key).is_none() {
                let deadline = pair.as_ref().and_then(|pair| pair.deadline);
                CommitBound::lower(&mut self.reads.bound.lock(), &key, deadline);
            }

            let known = self.locked.entry(key).or_default();
            if plan.wish != LockIntent::Nothing {
                *known = Some(pair);
            }
        }
    }

    /// Returns the heartbeat that must run while the transaction holds pessimistic locks, or `None`
    /// if it holds none.
    pub fn heart_beat(&self) -> Option<HeartBeat> {
        let primary = self.primary.clone()?;
        let heart_beat = HeartBeat::new(primary, self.start_ts, self.started_at, self.lock_ttl);
        let is_short = self.lock_ttl == limits::CLIENT_LOCK_TTL;
        Some(if is_short { heart_beat.for_short_ttl() } else { heart_beat })
    }

    /// Returns the plan for committing the transaction.
    pub fn commit_plan(&self) -> commit::Plan {
        // A locked key without a write needs a mutation too, so that the commit releases it.
        let only_locked = self.locked.keys().filter(|key| !self.buffer.contains_key(*key));
        let buffered =
            self.buffer.iter().map(|(key, entry)| (key, entry, self.relies_on_lock(key)));
        let lock = Entry::Lock;
        let entries = buffered.chain(only_locked.map(|key| (key, &lock, true)));

        let mut mutations = Vec::with_capacity(self.buffer.size());
        let mut ttls = BTreeMap::new();
        for (key, entry, is_locked) in entries {
            let op = match entry {
                Entry::Put(_) => Op::Put,
                Entry::Insert(_) => Op::Insert,
                Entry::Delete => Op::Delete,
                Entry::Lock => Op::Lock,
                Entry::CheckNotExists => Op::CheckNotExists,
            };
            let Value { bytes: value, deadline, is_relative } =
                entry.value().cloned().unwrap_or_default();
            if is_relative && let Some(deadline) = deadline {
                ttls.insert(key.clone(), deadline.remaining(self.start_ts));
            }

            mutations.push(Mutation { op, key: key.clone(), value, deadline, is_locked });
        }
        mutations.sort_unstable_by(|a, b| a.key.cmp(&b.key));

        let first = || {
            let gets_lock = |mutation: &&Mutation| mutation.op != Op::CheckNotExists;
            mutations.iter().find(gets_lock).map(|mutation| mutation.key.clone())
        };
        commit::Plan {
            primary: self.primary.clone().or_else(first),
            mutations,
            start_ts: self.start_ts,
            for_update_ts: self.for_update_ts,
            began: self.started_at,
            ttl: self.lock_ttl,
            key_ttls: ttls,
            bound: self.reads.bound.lock().clone(),
            mode: self.mode,
        }
    }

    /// Returns the command that releases the transaction's pessimistic locks, or `None` if it holds
    /// none.
    pub fn rollback(&self) -> Option<Command> {
        let keys: Vec<Bytes> = self.locked.keys().cloned().collect();
        let start_ts = self.start_ts;
        let for_update_ts = TimeStamp::MAX;
        (!keys.is_empty()).then_some(Command::Unlock { keys, start_ts, for_update_ts })
    }
}
