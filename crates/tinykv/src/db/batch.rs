//! Writes that are buffered in memory and committed atomically.

use std::{collections::BTreeMap, fmt, sync::Arc};

use storage::RawChange;
use types::{ApiMode, Bytes, Code, KeyRange, key::RangeSet};

use super::{
    Ttl, bounds,
    history::Written,
    overlay::Overlay,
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

/// The size that each range deletion adds to a batch, besides its bounds. It is a Raft entry of its
/// own, and leaves a record in the engine, so a batch holds fewer of them than of keys.
const RANGE_OVERHEAD_BYTES: usize = 1 << 10;

const KEYSPACE_HELP: &str =
    "start each key with `r` and a three-byte keyspace ID, such as b\"r\\0\\0\\0key\"";

/// A set of writes that take effect atomically. Created by [`Db::batch`](super::Db::batch).
///
/// No reader sees a part of a batch, and a crash keeps all of it or none. The last write to a key
/// wins. A batch never conflicts with other writes. Dropping a batch discards it.
///
/// A batch holds up to 48 MiB, where each key counts 32 bytes more than its key and value, and a
/// range deletion counts 1 KiB more than its bounds. A method that returns an error leaves the
/// batch unchanged.
#[must_use = "a batch writes nothing until it is committed"]
pub struct Batch {
    store: Arc<Store>,
    /// The ranges to delete before `changes` are applied.
    deleted: RangeSet,
    changes: BTreeMap<Bytes, RawChange>,
    bytes: usize,
}

impl Batch {
    pub(super) fn new(store: Arc<Store>) -> Batch {
        Batch { store, deleted: RangeSet::default(), changes: BTreeMap::new(), bytes: 0 }
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    /// Returns an error if the key is empty, or if the key, the value or the batch is too large.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.put_with_ttl(key, value, Ttl::NONE)
    }

    /// Sets `key` to `value` with a [TTL](Ttl), counted from the commit.
    ///
    /// # Errors
    /// Also returns an error if the TTL is invalid, or if the database has no TTLs.
    pub fn put_with_ttl(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: impl Into<Ttl>,
    ) -> Result<()> {
        let ttl_s = ttl.into().checked_seconds()?;
        let value = Bytes::copy_from_slice(value.as_ref());
        self.add(key.as_ref(), RawChange::Put { value, ttl_s })
    }

    /// Deletes `key`. Does nothing if the key does not exist.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<()> {
        self.add(key.as_ref(), RawChange::Delete)
    }

    /// Deletes all keys in `range`, including those that the batch has written so far. The range
    /// may hold any number of keys, because none of them is read. In API mode v2, the deletion stays
    /// in the keyspace of the range's start.
    ///
    /// # Errors
    /// Returns an error if the range starts after its end, or if a bound is too long.
    pub fn delete_range(&mut self, range: impl Into<KeyRange>) -> Result<()> {
        let range = self.deleted_range(range.into())?;
        range.map_or(Ok(()), |range| self.add_range(range))
    }

    /// Returns the number of keys that the batch writes, apart from its range deletions.
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Returns whether the batch has no writes.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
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
        let bytes = std::mem::take(&mut self.bytes);
        let ranges = std::mem::take(&mut self.deleted).into_ranges();
        let changes = std::mem::take(&mut self.changes);
        let written = Written::new(changes.keys(), ranges.clone());
        self.store.write(written, bytes, transaction, async |storage| {
            storage.local_write(&ranges, changes).await
        })
    }

    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the effect of the batch on `key`, if it has one.
    pub(super) fn change(&self, key: &[u8]) -> Option<&RawChange> {
        const DELETE: &RawChange = &RawChange::Delete;
        self.changes.get(key).or(self.deleted.contains(key).then_some(DELETE))
    }

    /// Returns the keys and the ranges that the batch writes.
    pub(super) fn written(&self) -> impl Iterator<Item = KeyRange> {
        let keys = self.changes.keys().map(|key| KeyRange::point(key));
        keys.chain(self.deleted.clone().into_ranges())
    }

    pub(super) fn to_overlay(&self) -> Overlay {
        let mut overlay = Overlay::default();
        for range in self.deleted.clone().into_ranges() {
            overlay.delete_range(range);
        }
        for (key, change) in &self.changes {
            overlay.write(key, change.value());
        }
        overlay
    }

    /// Checks the range of a deletion. Returns the keys to delete, or `None` for an empty range.
    pub(super) fn deleted_range(&self, range: KeyRange) -> Result<Option<KeyRange>> {
        let api = self.store.api();
        if api == ApiMode::V2 && bounds::keyspace(&range.start).is_none() {
            let message = "cannot delete range: the start key has no keyspace prefix";
            return Err(Error::new(Code::KeyspacePrefix, message).with_help(KEYSPACE_HELP));
        }

        let range = bounds::checked(api, bounds::within_keyspace(api, range))?;
        self.store.with_storage(|storage| Ok(storage.view()?.check_range(&range)?))?;
        Ok((!range.is_empty()).then_some(range))
    }

    /// Adds a range that [`Batch::deleted_range`] has returned.
    pub(super) fn add_range(&mut self, range: KeyRange) -> Result<()> {
        let replaced = self.changes.range(bounds::of(&range));
        let freed: usize = replaced.map(|(key, change)| change_bytes(key, change)).sum();
        let is_new = self.deleted.first_gap(&range).is_some();
        let added =
            if is_new { RANGE_OVERHEAD_BYTES + range.start.len() + range.end.len() } else { 0 };
        self.resize(self.bytes + added - freed)?;

        self.changes.extract_if(bounds::of(&range), |_, _| true).for_each(drop);
        self.deleted.add(range);
        Ok(())
    }

    fn add(&mut self, key: &[u8], change: RawChange) -> Result<()> {
        self.store.check_open()?;
        change.check(self.store.api(), key).map_err(Batch::explain)?;

        let freed = self.changes.get(key).map_or(0, |old| change_bytes(key, old));
        self.resize(self.bytes + change_bytes(key, &change) - freed)?;
        self.changes.insert(Bytes::copy_from_slice(key), change);
        Ok(())
    }

    fn resize(&mut self, bytes: usize) -> Result<()> {
        if bytes > BATCH_BYTES_MAX {
            let message = format!(
                "batch or transaction is too large: {bytes} bytes, the limit is {BATCH_BYTES_MAX}"
            );
            return Err(Error::new(Code::BatchTooLarge, message));
        }
        self.bytes = bytes;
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
            Code::KeyspacePrefix => error.with_help(KEYSPACE_HELP),
            _ => error,
        }
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batch").field("keys", &self.len()).field("bytes", &self.bytes).finish()
    }
}

fn change_bytes(key: &[u8], change: &RawChange) -> usize {
    CHANGE_OVERHEAD_BYTES + key.len() + change.value().map_or(0, Bytes::len)
}
