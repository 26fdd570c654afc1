//! A snapshot of the write buffer's backing engine, with an in-memory index of the keys in its lock
//! column family.
//!
//! Every transactional read checks for a lock first, and usually finds none. The backing engine
//! holds few locks: only those of transactions that were in flight when the buffer was last
//! drained. With these keys indexed in memory, a lookup of an unlocked key does not have to search
//! the SSTs. If a very large transaction creates too many locks to index, the index
//! is disabled until a compaction has removed most of them.

use std::{collections::BTreeSet, sync::Arc};

use rustc_hash::FxHashSet;
use types::{Bytes, KeyRange};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    change::{Change, LOCK_CF},
    deleted::DeletedRanges,
    lock_iter::LockIter,
};
use crate::{
    Caching, ColumnFamily, Engine, Error, Iter, Result, Snapshot,
    tree::{Cursor, Entry, Tree},
};

/// The maximum number of keys in the in-memory index of the lock column family. If the backing
/// engine holds more locks, the index is disabled.
const KEYS_MAX: usize = 1024;

/// A sorted in-memory index of the keys in the backing engine's lock column family. Holds `None` if
/// the index is disabled because there are too many keys.
#[derive(Clone, Debug)]
pub(super) struct LockKeys(Option<Arc<[Bytes]>>);

impl LockKeys {
    /// Builds the lock key index by scanning the lock column family of `snapshot`. The index stays
    /// disabled if the scan would have to skip many tombstones, or hits corrupt data.
    pub(super) fn build(snapshot: &dyn Snapshot) -> Result<LockKeys> {
        match LockKeys::scan(snapshot) {
            Err(Error::Interrupted | Error::CorruptData { .. }) => Ok(LockKeys(None)),
            scanned => scanned,
        }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    fn scan(snapshot: &dyn Snapshot) -> Result<LockKeys> {
        let mut iter = snapshot.iter_bounded(LOCK_CF, &KeyRange::all())?;
        let mut keys = Vec::new();
        let mut is_valid = iter.seek_to_first()?;
        while is_valid {
            if keys.len() == KEYS_MAX {
                return Ok(LockKeys(None));
            }
            keys.push(Bytes::copy_from_slice(iter.key()));
            is_valid = iter.next()?;
        }
        Ok(LockKeys(Some(keys.into())))
    }

    /// Returns a copy of the lock key index with `deleted` and then `changes` applied. The copy
    /// describes the backing engine after those changes have been written to it.
    pub(super) fn with_changes(&self, deleted: &DeletedRanges, changes: &Tree<Change>) -> LockKeys {
        let Some(keys) = &self.0 else { return LockKeys(None) };
        let mut keys: BTreeSet<Bytes> = keys.iter().cloned().collect();
        keys.retain(|key| deleted.find(LOCK_CF, key).is_none());
        let mut cursor = Cursor::new(changes, &KeyRange::all());
        cursor.seek_to_first();
        while let Some(Entry { key, value: change }) = cursor.entry() {
            match change.value() {
                Some(_) => keys.insert(Bytes::copy_from_slice(key)),
                None => keys.remove(key),
            };
            if keys.len() > KEYS_MAX {
                return LockKeys(None);
            }
            cursor.next();
        }
        LockKeys(Some(keys.into_iter().collect()))
    }
}

/// A snapshot of the engine behind the write buffer. It keeps an in-memory index of the keys in the
/// lock column family, so that lookups of unlocked keys do not touch the engine.
#[derive(Debug)]
pub(super) struct BackingSnapshot {
    snapshot: Arc<dyn Snapshot>,
    lock_keys: LockKeys,
    /// The hashes of `lock_keys`, which are faster to search.
    lock_hashes: Option<FxHashSet<u64>>,
}

impl BackingSnapshot {
    /// Wraps `snapshot`. `lock_keys` must be the index of the snapshot's lock column family.
    pub(super) fn new(snapshot: Arc<dyn Snapshot>, lock_keys: LockKeys) -> Arc<BackingSnapshot> {
        let hashes = |keys: &[Bytes]| keys.iter().map(|key| xxh3_64(key)).collect();
        let lock_hashes = lock_keys.0.as_deref().map(hashes);
        Arc::new(BackingSnapshot { snapshot, lock_keys, lock_hashes })
    }

    /// Takes a snapshot of `engine` and builds an in-memory index of the keys in its lock column
    /// family.
    pub(super) fn of(engine: &dyn Engine) -> Result<Arc<BackingSnapshot>> {
        let snapshot = engine.snapshot()?;
        let lock_keys = LockKeys::build(&*snapshot)?;
        Ok(BackingSnapshot::new(snapshot, lock_keys))
    }

    pub(super) fn lock_keys(&self) -> LockKeys {
        self.lock_keys.clone()
    }

    fn may_be_locked(&self, key: &[u8]) -> bool {
        self.lock_hashes.as_ref().is_none_or(|hashes| hashes.contains(&xxh3_64(key)))
    }

    /// Returns an iterator over the lock column family that takes its keys from the in-memory
    /// index. Unlike an engine iterator, it does not have to skip the tombstones of deleted locks.
    /// Returns `None` if `cf` is another column family or if the index is disabled.
    fn lock_iter(&self, cf: ColumnFamily, range: &KeyRange) -> Option<Box<dyn Iter>> {
        let keys = self.lock_keys.0.as_ref().filter(|_| cf == LOCK_CF)?;
        Some(Box::new(LockIter::new(Arc::clone(&self.snapshot), Arc::clone(keys), range)))
    }
}

impl Snapshot for BackingSnapshot {
    fn get(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        if cf == LOCK_CF && !self.may_be_locked(key) {
            Ok(None)
        } else {
            self.snapshot.get(cf, key)
        }
    }

    fn newest(&self, key: &[u8]) -> Result<Option<(u64, Bytes)>> {
        self.snapshot.newest(key)
    }

    fn get_existing(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        self.snapshot.get_existing(cf, key)
    }

    fn sequence(&self) -> u64 {
        self.snapshot.sequence()
    }

    fn since(&self, sequence: u64) -> Option<Arc<dyn Snapshot>> {
        self.snapshot.since(sequence)
    }

    fn corrupt_ranges(&self, cf: ColumnFamily) -> Vec<KeyRange> {
        self.snapshot.corrupt_ranges(cf)
    }

    fn iter(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.snapshot.iter(cf, range)
    }

    fn entries(
        &self,
        cf: ColumnFamily,
        range: &KeyRange,
        caching: Caching,
    ) -> Result<Box<dyn Iter>> {
        if caching == Caching::Fill
            && let Some(iter) = self.lock_iter(cf, range)
        {
            return Ok(iter);
        }
        self.snapshot.entries(cf, range, caching)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MemoryEngine, WriteBatch};

    fn key(i: usize) -> Bytes {
        Bytes::from(i.to_be_bytes().to_vec())
    }

    #[test]
    fn index_is_disabled_above_key_limit() {
        let engine = MemoryEngine::new();
        let mut index = BackingSnapshot::of(&engine).unwrap().lock_keys();
        assert!(!index.may_contain(&key(0)));

        // Each round adds new locks and deletes the previous round's locks. The third round adds
        // more than `KEYS_MAX` locks, which disables the index.
        for (round, count) in [1, 500, KEYS_MAX + 1].into_iter().enumerate() {
            let mut changes = Tree::default();
            for i in 0..count {
                changes.insert(&key(10 * i + round), Change::Put(Bytes::from("lock"), 1));
                if round > 0 {
                    changes.insert(&key(10 * i + round - 1), Change::Removed);
                }
            }

            index = index.with_changes(&DeletedRanges::default(), &changes);
            let is_enabled = count <= KEYS_MAX;
            assert_eq!(index.0.as_ref().map(|keys| keys.len()), is_enabled.then_some(count));
            assert!(index.may_contain(&key(round)));
            assert_eq!(index.may_contain(&key(round + 1)), !is_enabled);
        }
        assert!(
            index.with_changes(&DeletedRanges::default(), &Tree::default()).may_contain(&key(0)),
            "the index must stay disabled until it is rebuilt"
        );

        let mut batch = WriteBatch::new();
        batch.put(LOCK_CF, key(7), "lock");
        engine.write(batch).unwrap();
        let backing = BackingSnapshot::of(&engine).unwrap();
        assert_eq!(backing.get(LOCK_CF, &key(7)).unwrap(), Some(Bytes::from("lock")));
        assert_eq!(backing.get(LOCK_CF, &key(8)).unwrap(), None);
        assert!(backing.lock_keys.may_contain(&key(7)) && !backing.lock_keys.may_contain(&key(8)));
    }

    impl LockKeys {
        fn may_contain(&self, key: &[u8]) -> bool {
            let empty = MemoryEngine::default().snapshot().unwrap();
            BackingSnapshot::new(empty, self.clone()).may_be_locked(key)
        }
    }
}
