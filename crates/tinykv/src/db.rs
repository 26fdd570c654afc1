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
mod backup;
mod batch;
mod bounds;
mod builder;
mod history;
mod iter;
mod overlay;
mod pacing;
mod rounds;
mod snapshot;
mod store;
#[cfg(test)]
mod tests;
mod transaction;
mod ttl;

use std::{fmt, path::Path, sync::Arc};

use client::{Previous, SwapValue, TimeToLive};
use server::{Config, Server};
use types::{Bytes, Code, KeyRange, limits};

use self::{background::Background, history::Written, store::Store};
use crate::{Error, Result};

pub use self::{
    batch::Batch, builder::DbBuilder, iter::Iter, snapshot::Snapshot, transaction::Transaction,
    ttl::Ttl,
};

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
///
/// ```
/// # fn main() -> tinykv::Result<()> {
/// # let dir = tempfile::tempdir().unwrap();
/// let db = tinykv::Db::open(&dir)?;
/// db.put("hello", "world")?;
/// assert_eq!(db.get("hello")?, Some("world".into()));
/// # Ok(())
/// # }
/// ```
pub struct Db {
    store: Arc<Store>,
    config: Box<Config>,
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

    /// Returns the remaining TTL of `key`.
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> Result<TimeToLive> {
        self.snapshot()?.ttl(key)
    }

    /// Returns the number of keys in `range`. See [`Snapshot::count`].
    pub fn count(&self, range: impl Into<KeyRange>) -> Result<u64> {
        self.snapshot()?.count(range)
    }

    /// Sets `key` to `value`.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.put_with_ttl(key, value, Ttl::NONE)
    }

    /// Sets `key` to `value` with a [TTL](Ttl). The database must have been created
    /// [with TTLs](DbBuilder::with_ttl).
    pub fn put_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: impl Into<Ttl>,
    ) -> Result<()> {
        let mut batch = self.batch();
        batch.put_with_ttl(key, value, ttl)?;
        batch.commit()
    }

    /// Deletes `key`. Does nothing if the key does not exist.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<()> {
        let mut batch = self.batch();
        batch.delete(key)?;
        batch.commit()
    }

    /// Atomically sets `key` to `new` if its current value equals `expected`.
    ///
    /// An `expected` of `None` requires that the key does not exist. A `new` of `None` deletes the
    /// key. Returns whether the swap succeeded, and the previous value. The compiler warns if the
    /// caller ignores both:
    ///
    /// ```compile_fail
    /// #![deny(unused_must_use)]
    /// fn claim(db: &tinykv::Db) -> tinykv::Result<()> {
    ///     db.compare_and_swap("owner", None, "ada")?;
    ///     Ok(())
    /// }
    /// ```
    pub fn compare_and_swap(
        &self,
        key: impl AsRef<[u8]>,
        expected: impl SwapValue,
        new: impl SwapValue,
    ) -> Result<(bool, Previous)> {
        let key = Bytes::copy_from_slice(key.as_ref());
        let expected = expected.into_value();
        let new = new.into_value();

        let bytes = key.len() + new.as_ref().map_or(0, Bytes::len);
        let written = Written::new([&key], Vec::new());
        let swapped = self.store.write(written, bytes, None, async |storage| {
            storage.local_compare_and_swap(key, expected, new).await
        })?;
        Ok((swapped.succeeded, Previous(swapped.previous)))
    }

    /// Returns up to `limit` key-value pairs in the range `[start, end)`, in key order. An empty
    /// `end` means no upper bound. In API mode v2, the scan stays in the keyspace of `start`.
    ///
    /// The whole result is held in memory. [`Db::range`] reads a range of any size.
    pub fn scan(
        &self,
        start: impl AsRef<[u8]>,
        end: impl AsRef<[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>> {
        let range = bounds::within_keyspace(self.store.api(), bounds::between(start, end));
        Iter::new(self.snapshot()?, range)?.take(limit).collect()
    }

    /// Atomically deletes all keys in the range `[start, end)`. An empty `end` means no upper
    /// bound. In API mode v2, the deletion stays in the keyspace of `start`.
    ///
    /// [`Batch::delete_range`] takes a prefix or a Rust range instead.
    ///
    /// # Errors
    /// Returns an error unless `start` is less than `end`.
    pub fn delete_range(&self, start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Result<()> {
        let range = bounds::between(start, end);
        if range.is_empty() {
            let message = "invalid range: the start key must be less than the end key";
            return Err(Error::new(Code::InvalidRequest, message));
        }

        let mut batch = self.batch();
        batch.delete_range(range)?;
        batch.commit()
    }

    /// Returns an iterator over all key-value pairs, as of this call.
    pub fn iter(&self) -> Result<Iter> {
        self.range(..)
    }

    /// Returns an iterator over the key-value pairs in `range`, as of this call. The range is a
    /// [`KeyRange`], or a Rust range such as `"a"..="m"` or `&key..`.
    ///
    /// # Errors
    /// Returns an error if the range starts after its end, or if a bound is too long.
    pub fn range(&self, range: impl Into<KeyRange>) -> Result<Iter> {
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

    /// Returns the total size in bytes of the files in the database's directory. That includes the
    /// Raft log, the reserved space, and deleted data that no compaction has reclaimed yet.
    pub fn disk_usage(&self) -> Result<u64> {
        backup::directory_bytes(&self.config.node.data_dir)
    }

    /// Copies the database, as of this call, to the new or empty directory `dir`. Other threads can
    /// keep reading and writing. Returns once the copy is durable.
    ///
    /// The copy is a database with the same API mode and key file, so open it with the same
    /// options. Its keys keep their expiry times. If the process stops during the call, the copy
    /// fails to open. The call uses a memory budget of its own, of at most 128 MiB.
    ///
    /// # Errors
    /// Returns an error if `dir` is not empty or is inside the database's directory, or if network
    /// clients have stored transactional keys. A failed call removes its partial copy.
    pub fn backup(&self, dir: impl AsRef<Path>) -> Result<()> {
        backup::write(self, dir.as_ref())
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
