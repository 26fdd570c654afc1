//! The client-side state of a transaction: its write buffer and its pessimistic locks.
//!
//! Writes are buffered until the commit. Reads overlay the buffer on a snapshot. A pessimistic
//! transaction must lock a key before writing it. The driver runs the lock plan and reports the
//! result with [`Transaction::on_locked`].
//!
//! This module does no I/O. It only produces plans for the state machines and commands for the
//! stores.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use types::{Bytes, KeyRange, TimeStamp, limits, marks::mutant, sync::Mutex};

use super::{
    HeartBeat,
    command::{Command, CommitMode, Mutation, Op},
    commit,
    lock::{self, LockIntent, Locked},
    read,
    read_keys::ReadKeys,
    read_set::ReadSet,
};
use crate::{
    Error, Result,
    request::{Direction, Pair},
    scan::{Cursor, ScanOptions, writes_in},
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

/// A buffered operation on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    Put(Bytes),
    Insert(Bytes),
    Delete,
    Lock,
    /// The key was inserted and then deleted, so only the existence check remains.
    CheckNotExists,
}

impl Entry {
    pub(crate) fn is_deletion(&self) -> bool {
        matches!(self, Entry::Delete | Entry::CheckNotExists)
    }
}

/// A write buffer. The map is persistent, so a scan takes its own version in constant time.
pub(crate) type Buffer = rpds::RedBlackTreeMapSync<Bytes, Entry>;

/// The result of looking up a key in the write buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The transaction wrote the key. `None` means that it deleted the key.
    Known(Option<Bytes>),
    /// The key is not buffered. Run this command to read the key from the snapshot.
    Ask(Command),
}

/// The recorded reads of a transaction.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    /// The reads that the commit validates, or `None` unless the transaction is serializable.
    results: Mutex<Option<ReadSet>>,
    /// The keys that a lock request compares, or `None` unless the transaction is pessimistic.
    keys: Option<Mutex<ReadKeys>>,
}

impl Reads {
    /// Records a read whose result the application sees.
    pub(crate) fn record(&self, command: &Command, pairs: &[Pair]) {
        self.record_hidden(command, pairs);
        if let Some(keys) = &self.keys {
            keys.lock().record(command, pairs);
        }
    }

    /// Records a read from which the application cannot compute a value.
    pub(crate) fn record_hidden(&self, command: &Command, pairs: &[Pair]) {
        if let Some(results) = &mut *self.results.lock() {
            results.record(command, pairs);
        }
    }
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
    locked: BTreeMap<Bytes, Option<Option<Bytes>>>,
    /// The locked keys that are known to have the same value as in the snapshot.
    unchanged: BTreeSet<Bytes>,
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
            unchanged: BTreeSet::new(),
            primary: None,
            for_update_ts: TimeStamp::ZERO,
            reads: Arc::new(Reads {
                results: Mutex::default(),
                keys: (locking == Locking::Pessimistic).then(Mutex::default),
            }),
        }
    }

    /// Creates a serializable transaction, which is optimistic. The driver must pass
    /// [`Self::read_set`] to the commit.
    pub fn serializable(start_ts: TimeStamp, mode: CommitMode, now: Duration) -> Transaction {
        let mut txn = Transaction::new(start_ts, Locking::Optimistic, mode, now);
        txn.make_serializable();
        txn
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
    pub fn on_read(&self, command: &Command, pairs: &[Pair]) {
        self.reads.record(command, pairs);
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
                reads.record_key(key, None);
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

    /// Returns the buffered value of `key`, `Some(None)` for a buffered delete, or `None` if the
    /// key was not written.
    fn buffered_value(&self, key: &Bytes) -> Option<Option<Bytes>> {
        match self.buffer.get(key)? {
            Entry::Put(value) | Entry::Insert(value) => Some(Some(value.clone())),
            Entry::Delete | Entry::CheckNotExists => Some(None),
            Entry::Lock => None,
        }
    }

    /// Returns the buffered value of `key`, or the command that reads it from the snapshot.
    pub fn get(&self, key: &Bytes) -> Lookup {
        match self.buffered_value(key) {
            Some(value) => Lookup::Known(value),
            None => Lookup::Ask(Command::Get { key: key.clone(), at: read::at(self.start_ts) }),
        }
    }

    /// Returns the buffered pairs for `keys`. If some keys are not buffered, also returns a command
    /// that reads them from the snapshot.
    pub fn batch_get(&self, keys: &[Bytes]) -> (Vec<Pair>, Option<Command>) {
        let mut known = Vec::new();
        let mut unknown = Vec::new();
        for key in keys {
            match self.buffered_value(key) {
                Some(Some(value)) => known.push(Pair::new(key.clone(), value)),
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

    #[cfg(feature = "driver")]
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
        pairs: Vec<Pair>,
        range: &KeyRange,
        limit: usize,
        direction: Direction,
        keys_only: bool,
    ) -> Vec<Pair> {
        let mut cursor =
            self.cursor(ScanOptions::at_once(range.clone(), limit, direction, keys_only));
        cursor.on_read(usize::MAX, pairs);
        std::iter::from_fn(|| cursor.take_page()).flatten().collect()
    }

    /// Buffers a put. A pessimistic transaction must have locked the key.
    pub fn put(&mut self, key: Bytes, value: Bytes) {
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
    /// Returns [`Error::KeyExists`] if this transaction has already written a value to the key.
    pub fn insert(&mut self, key: Bytes, value: Bytes) -> Result<()> {
        let entry = match self.buffer.get(&key) {
            Some(Entry::Put(_) | Entry::Insert(_)) => return Err(Error::KeyExists { key }),
            Some(Entry::Delete) => Entry::Put(value),
            Some(Entry::CheckNotExists) => Entry::Insert(value),
            Some(Entry::Lock) | None if self.locked.contains_key(&key) => Entry::Put(value),
            Some(Entry::Lock) | None => Entry::Insert(value),
        };
        self.buffer.insert_mut(key, entry);
        Ok(())
    }

    /// Buffers a delete. A pessimistic transaction must have locked the key.
    pub fn delete(&mut self, key: Bytes) {
        let entry = match self.buffer.get(&key) {
            Some(Entry::Insert(_) | Entry::CheckNotExists) => Entry::CheckNotExists,
            _ => Entry::Delete,
        };
        self.buffer.insert_mut(key, entry);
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
        self.buffered_value(key).or_else(|| self.locked.get(key)?.clone())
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
        let is_needed = |key: &Bytes| is_missing(key) || self.may_be_outdated(key);
        let mut keys: Vec<Bytes> = keys.into_iter().filter(is_needed).collect();
        keys.sort_unstable();
        keys.dedup();

        let first = keys.first()?.clone();
        let held = keys.iter().filter(|key| self.locked.contains_key(*key)).cloned().collect();
        Some(lock::Plan {
            held,
            read: keys.iter().filter(|key| self.may_be_outdated(key)).cloned().collect(),
            wish: intent,
            primary: self.primary.clone().unwrap_or(first),
            start_ts: self.start_ts,
            began: self.started_at,
            ttl: limits::CLIENT_LOCK_TTL_PROLONGED,
            is_first: self.locked.is_empty(),
            keys,
        })
    }

    /// Returns whether a write of `key` may depend on a read that another transaction has outdated.
    fn may_be_outdated(&self, key: &Bytes) -> bool {
        // Once the transaction has written a key, its reads return that write.
        !self.buffer.contains_key(key)
            && !self.unchanged.contains(key)
            && self.reads.keys.as_ref().is_some_and(|keys| keys.lock().contains(key))
            && !mutant!("serializable_trusts_late_locks")
    }

    /// Records that the keys of `plan` have been locked.
    pub fn on_locked(&mut self, plan: lock::Plan, locked: Locked) {
        if self.primary.is_none() {
            self.primary = Some(plan.primary);
            self.for_update_ts = locked.for_update_ts;
        }

        self.unchanged.extend(plan.read);

        let mut values: BTreeMap<Bytes, Bytes> = BTreeMap::new();
        values.extend(locked.pairs.into_iter().map(|pair| (pair.key, pair.value)));
        for key in plan.keys {
            let value = values.remove(&key);
            let known = self.locked.entry(key).or_default();
            if plan.wish != LockIntent::Nothing {
                *known = Some(value);
            }
        }
    }

    /// Returns the heartbeat that must run while the transaction holds pessimistic locks, or `None`
    /// if it holds none.
    pub fn heart_beat(&self) -> Option<HeartBeat> {
        let primary = self.primary.clone()?;
        let ttl = limits::CLIENT_LOCK_TTL_PROLONGED;
        Some(HeartBeat::new(primary, self.start_ts, self.started_at, ttl))
    }

    /// Returns the plan for committing the transaction.
    pub fn commit_plan(&self) -> commit::Plan {
        let mut mutations = Vec::with_capacity(self.buffer.size());
        for (key, entry) in &self.buffer {
            let (op, value) = match entry {
                Entry::Put(value) => (Op::Put, value.clone()),
                Entry::Insert(value) => (Op::Insert, value.clone()),
                Entry::Delete => (Op::Delete, Bytes::new()),
                Entry::Lock => (Op::Lock, Bytes::new()),
                Entry::CheckNotExists => (Op::CheckNotExists, Bytes::new()),
            };
            let is_locked = self.locked.contains_key(key);
            mutations.push(Mutation { op, key: key.clone(), value, is_locked });
        }

        // A locked key without a write needs a mutation too, so that the commit releases it.
        for key in self.locked.keys().filter(|key| !self.buffer.contains_key(*key)) {
            mutations.push(Mutation {
                op: Op::Lock,
                key: key.clone(),
                value: Bytes::new(),
                is_locked: true,
            });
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
            ttl: match self.locking {
                Locking::Optimistic => limits::CLIENT_LOCK_TTL,
                Locking::Pessimistic => limits::CLIENT_LOCK_TTL_PROLONGED,
            },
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
