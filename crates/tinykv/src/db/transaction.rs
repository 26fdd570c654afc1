//! Optimistic transactions, and the loop that retries them.
//!
//! A transaction reads from a snapshot, buffers its writes in a batch and records the keys that it
//! has read. `rounds.rs` validates those keys when the transaction commits.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use client::TimeToLive;
use storage::RawChange;
use types::{Bytes, KeyRange, key::RangeSet, sync::Mutex};

use super::{
    Batch, Iter, Snapshot, Ttl,
    overlay::{Overlay, OverlayCopy},
    rounds::{Priority, Reads},
    store::Store,
    ttl,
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
    /// The writes in the form that iterators need. A transaction without scans does not build it.
    overlay: OnceLock<Arc<Mutex<Overlay>>>,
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
        Ok(Transaction { snapshot, round, reads, writes, overlay: OnceLock::new(), priority })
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

    /// Returns the time that `key` had left when the transaction began, or the TTL that the
    /// transaction has given it.
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> Result<TimeToLive> {
        let key = key.as_ref();
        if let Some(change) = self.writes.change(key) {
            let ttl_s = match change {
                RawChange::Put { ttl_s, .. } => Some(*ttl_s),
                RawChange::Delete => None,
            };
            return self.snapshot.read(|_| Ok(ttl::remaining(ttl_s)));
        }
        let ttl = self.snapshot.ttl(key)?;
        self.reads.add(KeyRange::point(key));
        Ok(ttl)
    }

    /// Returns the number of keys in `range`. A concurrent write to the range causes a conflict.
    ///
    /// # Errors
    /// Returns the same errors as [`Transaction::range`].
    pub fn count(&self, range: impl Into<KeyRange>) -> Result<u64> {
        self.range(range)?.map(|pair| pair.map(|_| 1)).sum()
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
    pub fn range(&self, range: impl Into<KeyRange>) -> Result<Iter> {
        let iter = self.snapshot.range(range)?;
        let overlay = self.overlay.get_or_init(|| Arc::new(Mutex::new(self.writes.to_overlay())));
        Ok(iter.in_transaction(OverlayCopy::of(overlay), self.reads.clone()))
    }

    /// Returns an iterator over the pairs whose keys start with `prefix`. See
    /// [`Transaction::range`].
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Iter> {
        self.range(KeyRange::prefix(prefix))
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    /// Returns the same errors as [`Batch::put`], and leaves the transaction unchanged.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.put_with_ttl(key, value, Ttl::NONE)
    }

    /// Sets `key` to `value` with a [TTL](Ttl), counted from the commit.
    pub fn put_with_ttl(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: impl Into<Ttl>,
    ) -> Result<()> {
        self.writes.put_with_ttl(&key, value, ttl)?;
        self.show_write(key.as_ref());
        Ok(())
    }

    /// Deletes `key`. Does nothing if the key does not exist.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<()> {
        self.writes.delete(&key)?;
        self.show_write(key.as_ref());
        Ok(())
    }

    /// Deletes all keys in `range`, as [`Batch::delete_range`] does. A concurrent write to the range
    /// causes a conflict, also if it creates a key.
    pub fn delete_range(&mut self, range: impl Into<KeyRange>) -> Result<()> {
        let Some(range) = self.writes.deleted_range(range.into())? else { return Ok(()) };
        self.writes.add_range(range.clone())?;
        if let Some(overlay) = self.overlay.get() {
            overlay.lock().delete_range(range);
        }
        Ok(())
    }

    /// Applies the writes atomically, and returns once they are durable. A transaction without
    /// writes never conflicts.
    ///
    /// # Errors
    /// After a conflict, [`Error::is_conflict`] returns true and nothing was written. Other errors
    /// are as for [`Batch::commit`].
    pub fn commit(mut self) -> Result<()> {
        let mut keys = self.reads.take();
        for range in self.writes.written() {
            keys.add(range);
        }
        self.writes.write(Some((Reads { keys: &keys, since: self.round }, self.priority.as_ref())))
    }

    /// Discards the writes, as dropping the transaction does.
    pub fn rollback(self) {}

    /// Makes later iterators see the last write to `key`.
    fn show_write(&self, key: &[u8]) {
        if let Some(overlay) = self.overlay.get() {
            let value = self.writes.change(key).and_then(RawChange::value);
            overlay.lock().write(&Bytes::copy_from_slice(key), value);
        }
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
