//! Optimistic transactions, and the loop that retries them.
//!
//! A transaction reads from a snapshot, buffers its writes in a batch and records the keys that it
//! has read. `rounds.rs` validates those keys when the transaction commits.

use std::{fmt, sync::Arc};

use types::{Bytes, KeyRange, key::RangeSet, sync::Mutex};

use super::{
    Batch, Iter, KeyBounds, Snapshot, bounds,
    rounds::{Priority, Reads},
    store::Store,
};
use crate::{Error, Result};

/// The number of attempts that run concurrently with other writers. Later attempts take priority.
const OPTIMISTIC_ATTEMPTS: u32 = 3;

/// The total number of attempts. An attempt with priority fails only if it is slow, so the limit
/// mainly bounds how long such a transaction delays other writers.
const ATTEMPTS_MAX: u32 = 10;

/// A serializable transaction. Created by [`Db::begin`](super::Db::begin) or
/// [`Db::transaction`](super::Db::transaction).
///
/// A transaction reads from a snapshot, and sees its own writes. It takes no locks. Its commit
/// fails if a concurrent write has changed a key that it has read or written, or a range that it
/// has iterated over. Dropping a transaction rolls it back.
///
/// The writes have the same limits as a [`Batch`].
#[must_use = "a transaction writes nothing until it is committed"]
pub struct Transaction {
    snapshot: Snapshot,
    /// The first round that the snapshot does not see.
    round: u64,
    reads: ReadSet,
    writes: Batch,
    priority: Option<Priority>,
}

/// The keys that a transaction has read. Its iterators share the set.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadSet(Arc<Mutex<RangeSet>>);

impl ReadSet {
    pub(super) fn add(&self, range: KeyRange) {
        self.0.lock().add(range);
    }

    fn take(&self) -> RangeSet {
        std::mem::take(&mut self.0.lock())
    }
}

impl Transaction {
    pub(super) fn begin(store: &Arc<Store>, priority: Option<Priority>) -> Result<Transaction> {
        let (snapshot, round) = store.begin()?;
        let reads = ReadSet::default();
        let writes = Batch::new(Arc::clone(store));
        Ok(Transaction { snapshot, round, reads, writes, priority })
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        let key = key.as_ref();
        if let Some(change) = self.writes.change(key) {
            return self.snapshot.read(|_| Ok(change.value().cloned()));
        }
        let value = self.snapshot.get(key)?;
        self.reads.add(KeyRange::point(key));
        Ok(value)
    }

    /// Returns an iterator over all key-value pairs. See [`Transaction::range`].
    pub fn iter(&self) -> Result<Iter> {
        self.range(..)
    }

    /// Returns an iterator over the key-value pairs in `range`.
    ///
    /// The iterator includes the transaction's earlier writes. The transaction can keep writing,
    /// but the iterator does not see those writes. Only the part of the range that the caller
    /// consumes can cause a conflict.
    ///
    /// # Errors
    /// Returns an error if the range starts after its end, or if a bound is too long.
    pub fn range(&self, range: impl KeyBounds) -> Result<Iter> {
        self.iterate(bounds::half_open(&range)?)
    }

    /// Returns an iterator over the pairs whose keys start with `prefix`. See
    /// [`Transaction::range`].
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Iter> {
        self.iterate(bounds::prefixed(prefix.as_ref()))
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    /// Returns the same errors as [`Batch::put`], and leaves the transaction unchanged.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<()> {
        self.writes.put(key, value)
    }

    /// Sets `key` to `value` with a TTL of `ttl_s` seconds, counted from the commit. A TTL of 0
    /// means that the key never expires.
    pub fn put_with_ttl(
        &mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl_s: u64,
    ) -> Result<()> {
        self.writes.put_with_ttl(key, value, ttl_s)
    }

    /// Deletes `key`. Does nothing if the key does not exist.
    pub fn delete(&mut self, key: impl Into<Bytes>) -> Result<()> {
        self.writes.delete(key)
    }

    /// Applies the writes atomically, and returns once they are durable. A transaction without
    /// writes never conflicts.
    ///
    /// # Errors
    /// After a conflict, [`Error::is_conflict`] returns true and nothing was written. Other errors
    /// are as for [`Batch::commit`].
    pub fn commit(mut self) -> Result<()> {
        let mut keys = self.reads.take();
        for (key, _) in self.writes.changes(&KeyRange::all()) {
            keys.add(KeyRange::point(key));
        }
        self.writes.write(Some((Reads { keys: &keys, since: self.round }, self.priority.as_ref())))
    }

    /// Discards the writes, as dropping the transaction does.
    pub fn rollback(self) {}

    fn iterate(&self, range: KeyRange) -> Result<Iter> {
        let writes = self.writes.changes(&range);
        let writes = writes.map(|(key, change)| (key.clone(), change.value().cloned())).collect();
        Ok(Iter::new(self.snapshot.clone(), range)?.in_transaction(writes, self.reads.clone()))
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("writes", &self.writes).finish_non_exhaustive()
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        self.writes.store().rounds.end_transaction(self.round);
    }
}

/// Runs `body` in a transaction until the transaction commits without a conflict.
pub(super) fn run_with_retries<T, E: From<Error>>(
    store: &Arc<Store>,
    mut body: impl FnMut(&mut Transaction) -> Result<T, E>,
) -> Result<T, E> {
    let mut attempt = 1;
    loop {
        let priority = (attempt > OPTIMISTIC_ATTEMPTS).then(|| Priority::take(store));
        let mut transaction = Transaction::begin(store, priority)?;
        let output = body(&mut transaction)?;
        match transaction.commit() {
            Ok(()) => return Ok(output),
            Err(error) if error.is_conflict() && attempt < ATTEMPTS_MAX => attempt += 1,
            Err(error) => return Err(error.into()),
        }
    }
}
