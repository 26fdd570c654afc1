//! An embedded database that runs in the current process and opens no sockets.
//!
//! Every method reads and writes raw keys, so all methods share one key space in every API mode.
//! Transactions need neither MVCC records nor locks on disk, because one process is the only writer
//! and one store holds every region:
//!
//! - A snapshot is an engine snapshot (`db/snapshot.rs`).
//! - A write to several regions is one append to the Raft log (`storage/shell/local.rs`).
//! - Writes become visible in rounds, which also validate transactions (`db/rounds.rs`).
//!
//! docs/internals/decisions/0012-embedded-transactions-on-raw-keys.md gives the reasons.

mod background;
mod batch;
mod bounds;
mod builder;
mod history;
mod iter;
mod pacing;
mod rounds;
mod snapshot;
mod store;
#[cfg(test)]
mod tests;
mod transaction;

use std::{fmt, path::Path, sync::Arc};

use server::Server;
use types::{ApiMode, Code, KeyRange, limits};

use self::{background::Background, history::Written, store::Store};
use crate::{Error, Result};

pub use self::{
    batch::Batch, bounds::KeyBounds, builder::DbBuilder, iter::Iter, snapshot::Snapshot,
    transaction::Transaction,
};
use types::Bytes;

/// An embedded, ordered key-value database on disk.
///
/// Single operations, [batches](Db::batch), [transactions](Db::transaction),
/// [snapshots](Db::snapshot) and [iterators](Db::range) all work on the same keys. Writes return
/// once they are durable, and concurrent writes from several threads share an fsync.
///
/// The database directory has the same layout as a cluster's data directory, so
/// `tinykv dev --data DIR` can serve the same data later through the raw API.
///
/// In API mode v2, keys must include the raw keyspace prefix, as they do in RPCs.
pub struct Db {
    store: Arc<Store>,
    /// The server and the runtime of its background tasks, until the database is closed.
    server: Option<(Server, Background)>,
}

impl Db {
    /// Returns a builder for opening a database with custom settings.
    pub fn builder() -> DbBuilder {
        DbBuilder::new()
    }

    /// Opens the database in `dir` with default settings, creating the database if it does not
    /// exist.
    ///
    /// # Errors
    /// Returns the same errors as [`DbBuilder::open`].
    pub fn open(dir: impl AsRef<Path>) -> Result<Db> {
        Db::builder().open(dir)
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        self.store.get(key.as_ref())
    }

    /// Sets `key` to `value`.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<()> {
        self.put_with_ttl(key, value, 0)
    }

    /// Sets `key` to `value` with a TTL of `ttl_s` seconds. A TTL of 0 means that the key never
    /// expires.
    pub fn put_with_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl_s: u64,
    ) -> Result<()> {
        let mut batch = self.batch();
        batch.put_with_ttl(key, value, ttl_s)?;
        batch.commit()
    }

    /// Deletes `key`. Does nothing if the key does not exist.
    pub fn delete(&self, key: impl Into<Bytes>) -> Result<()> {
        let mut batch = self.batch();
        batch.delete(key)?;
        batch.commit()
    }

    /// Atomically sets `key` to `new` if its current value equals `expected`.
    ///
    /// An `expected` of `None` requires that the key does not exist. A `new` of `None` deletes the
    /// key. Returns whether the swap succeeded, and the previous value.
    pub fn compare_and_swap(
        &self,
        key: impl Into<Bytes>,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> Result<(bool, Option<Bytes>)> {
        let key = key.into();
        let bytes = key.len() + new.as_ref().map_or(0, Bytes::len);
        let swapped = self.store.write(Written::keys([&key]), bytes, None, async |storage| {
            storage.local_compare_and_swap(key, expected, new).await
        })?;
        Ok((swapped.succeeded, swapped.previous))
    }

    /// Returns up to `limit` key-value pairs in the range `[start, end)`, in key order. An empty
    /// `end` means no upper bound. In API mode v2, the scan stays in the keyspace of `start`.
    ///
    /// The whole result is held in memory. [`Db::range`] reads a range of any size.
    pub fn scan(
        &self,
        start: impl Into<Bytes>,
        end: impl Into<Bytes>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>> {
        let range = bounds::within_keyspace(self.store.api(), KeyRange::new(start, end));
        Iter::new(self.snapshot()?, range)?.take(limit).collect()
    }

    /// Atomically deletes all keys in the range `[start, end)`. An empty `end` means no upper
    /// bound. In API mode v2, the deletion stays in the keyspace of `start`.
    pub fn delete_range(&self, start: impl Into<Bytes>, end: impl Into<Bytes>) -> Result<()> {
        let api = self.store.api();
        let range = bounds::within_keyspace(api, KeyRange::new(start, end));
        if api == ApiMode::V2 && bounds::keyspace(&range.start).is_none() {
            let message = "cannot delete range: the start key has no keyspace prefix";
            return Err(Error::new(Code::KeyspacePrefix, message));
        }
        self.store.write(Written::Range(range.clone()), 0, None, async |storage| {
            storage.local_delete_range(&range).await
        })
    }

    /// Returns an iterator over all key-value pairs, as of this call.
    pub fn iter(&self) -> Result<Iter> {
        self.range(..)
    }

    /// Returns an iterator over the key-value pairs in `range`, as of this call.
    ///
    /// # Errors
    /// Returns an error if the range starts after its end, or if a bound is too long.
    pub fn range(&self, range: impl KeyBounds) -> Result<Iter> {
        self.snapshot()?.range(range)
    }

    /// Returns an iterator over the pairs whose keys start with `prefix`, as of this call.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Iter> {
        self.snapshot()?.prefix(prefix)
    }

    /// Returns a read-only view of the database that later writes do not change.
    pub fn snapshot(&self) -> Result<Snapshot> {
        self.store.snapshot()
    }

    /// Returns an empty batch, whose writes take effect atomically when it is committed.
    pub fn batch(&self) -> Batch {
        Batch::new(Arc::clone(&self.store))
    }

    /// Starts a serializable transaction. The caller must retry it after a conflict, which
    /// [`Db::transaction`] does automatically.
    ///
    /// # Errors
    /// Returns an error if the store was configured to listen on a port, because conflicts with
    /// network clients cannot be detected.
    pub fn begin(&self) -> Result<Transaction> {
        Transaction::begin(&self.store, None)
    }

    /// Runs `body` in a serializable transaction and commits it. After a conflict, runs `body`
    /// again in a new transaction. `body` should therefore have no other side effects.
    ///
    /// From the fourth attempt, other writers wait for up to a second while `body` runs. A `body`
    /// that is faster than that cannot conflict again.
    ///
    /// # Errors
    /// Returns the error of `body`, and writes nothing in that case. Returns a conflict error after
    /// ten attempts, and any other error of [`Transaction::commit`] immediately.
    pub fn transaction<T>(&self, body: impl FnMut(&mut Transaction) -> Result<T>) -> Result<T> {
        self.try_transaction(body)
    }

    /// Like [`Db::transaction`], but `body` can abort with the application's own error type.
    pub fn try_transaction<T, E: From<Error>>(
        &self,
        body: impl FnMut(&mut Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        transaction::run_with_retries(&self.store, body)
    }

    /// Waits for writes in flight and closes the database. Its snapshots, iterators, batches and
    /// transactions return errors from then on. Dropping a `Db` also closes it, but only logs an
    /// error.
    pub fn close(mut self) -> Result<()> {
        self.stop()
    }

    fn stop(&mut self) -> Result<()> {
        let Some((server, background)) = self.server.take() else { return Ok(()) };
        self.store.close();
        background.run(server.shutdown(limits::DRAIN_TIMEOUT))
    }
}

impl fmt::Debug for Db {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Db").field("api", &self.store.api()).finish_non_exhaustive()
    }
}

impl Drop for Db {
    fn drop(&mut self) {
        if let Err(error) = self.stop() {
            tracing::warn!(%error, "failed to close the database");
        }
    }
}
