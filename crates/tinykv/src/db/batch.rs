//! Writes that are buffered in memory and committed atomically.

use std::{
    collections::BTreeMap,
    fmt,
    ops::Bound::{Excluded, Included, Unbounded},
    sync::Arc,
};

use storage::RawChange;
use types::{Bytes, Code, KeyRange};

use super::{
    history::Written,
    rounds::{Priority, Reads},
    store::Store,
};
use crate::{Error, Result};

/// The maximum size of a batch. All of it may go to one region, and Raft accepts 64 MiB of
/// uncommitted entries. The key encoding of API mode v2 adds an eighth, which makes 54 MiB.
const BATCH_BYTES_MAX: usize = 48 << 20;

/// The size that each key adds to a batch, besides the key and its value. It covers the change's
/// header (10 bytes), its expiry time (9) and the key's padding (9).
const CHANGE_OVERHEAD_BYTES: usize = 32;

/// A set of writes that take effect atomically. Created by [`Db::batch`](super::Db::batch).
///
/// No reader sees a part of a batch, and a crash keeps all of it or none. The last write to a key
/// wins. A batch never conflicts with other writes. Dropping a batch discards it.
///
/// A batch holds up to 48 MiB, where each key counts 32 bytes more than its key and value. A method
/// that returns an error leaves the batch unchanged.
#[must_use = "a batch writes nothing until it is committed"]
pub struct Batch {
    store: Arc<Store>,
    changes: BTreeMap<Bytes, RawChange>,
    bytes: usize,
}

impl Batch {
    pub(super) fn new(store: Arc<Store>) -> Batch {
        Batch { store, changes: BTreeMap::new(), bytes: 0 }
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    /// Returns an error if the key is empty, or if the key, the value or the batch is too large.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<()> {
        self.put_with_ttl(key, value, 0)
    }

    /// Sets `key` to `value` with a TTL of `ttl_s` seconds, counted from the commit. A TTL of 0
    /// means that the key never expires.
    pub fn put_with_ttl(
        &mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl_s: u64,
    ) -> Result<()> {
        self.add(key.into(), RawChange::Put { value: value.into(), ttl_s })
    }

    /// Deletes `key`. Does nothing if the key does not exist.
    pub fn delete(&mut self, key: impl Into<Bytes>) -> Result<()> {
        self.add(key.into(), RawChange::Delete)
    }

    /// Returns the number of keys that the batch writes.
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Returns whether the batch has no writes.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Applies the writes, and returns once they are durable.
    ///
    /// # Errors
    /// After an error, nothing was written unless [`Error::is_undetermined`] returns true. In that
    /// case, either all writes or none of them have taken effect.
    pub fn commit(mut self) -> Result<()> {
        self.write(None)
    }

    /// Commits and empties the batch. A transaction passes its reads and its priority.
    pub(super) fn write(
        &mut self,
        transaction: Option<(Reads<'_>, Option<&Priority>)>,
    ) -> Result<()> {
        if self.is_empty() {
            return self.store.check_open();
        }
        let changes = std::mem::take(&mut self.changes);
        self.store.write(Written::keys(changes.keys()), self.bytes, transaction, async |storage| {
            storage.local_write(changes).await
        })
    }

    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    pub(super) fn change(&self, key: &[u8]) -> Option<&RawChange> {
        self.changes.get(key)
    }

    /// Returns the changes to the keys in `range`, in key order.
    pub(super) fn changes(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &RawChange)> {
        let end = if range.end.is_empty() { Unbounded } else { Excluded(&range.end[..]) };
        let bounds = (Included(&range.start[..]), end);
        (!range.is_empty()).then(|| self.changes.range::<[u8], _>(bounds)).into_iter().flatten()
    }

    fn add(&mut self, key: Bytes, change: RawChange) -> Result<()> {
        self.store.check_open()?;
        change.check(self.store.api(), &key).map_err(Batch::explain)?;

        let size = |change: &RawChange| {
            CHANGE_OVERHEAD_BYTES + key.len() + change.value().map_or(0, Bytes::len)
        };
        let bytes = self.bytes + size(&change) - self.changes.get(&key).map_or(0, size);
        if bytes > BATCH_BYTES_MAX {
            let message = format!(
                "batch or transaction is too large: {bytes} bytes, the limit is {BATCH_BYTES_MAX}"
            );
            return Err(Error::new(Code::BatchTooLarge, message));
        }

        self.bytes = bytes;
        self.changes.insert(key, change);
        Ok(())
    }

    /// Replaces remedies that are meant for network clients.
    fn explain(error: storage::Error) -> Error {
        let error = Error::from(error);
        match error.code() {
            Code::TtlNotEnabled => error.with_help(
                "create the database with Db::builder().with_ttl(); an existing database cannot \
                 enable TTLs, so copy its pairs to a new one",
            ),
            Code::KeyspacePrefix => error.with_help(
                "start each key with `r` and a three-byte keyspace ID, such as b\"r\\0\\0\\0key\"",
            ),
            _ => error,
        }
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batch").field("keys", &self.len()).field("bytes", &self.bytes).finish()
    }
}
