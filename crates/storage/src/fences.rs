//! An in-memory index of the store's flashback fences ([`txn::flashback`]).
//!
//! Every transactional request must know whether a fence covers its keys. A fence is stored at the
//! first key of its range, so finding it in the engine takes a scan. The index lists the keys that
//! may hold a fence, and the request reads those keys from its own snapshot. The index is almost
//! always empty.
//!
//! Only the applier changes the index. It adds a key before the fence reaches the engine, and
//! removes the key after the fence has left the engine.
//!
//! A region whose locks are corrupt cannot be indexed. Its requests scan the engine instead, and
//! fail until the replica has been rebuilt.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
};

use engine::{ColumnFamily, Engine, Result, Snapshot};
use raftstore::apply::Changes;
use txn::flashback::Fence;
use types::{
    ApiMode, Bytes, Cf, KeyRange, Modify, Region,
    marks::{mutant, sometimes},
    sync::RwLock,
};

use crate::{layout::RAW_PREFIX, txn_only::TxnOnly, user_range};

/// The stored keys that may hold a fence. Clones share the index.
#[derive(Clone, Debug)]
pub(crate) struct FenceIndex(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    api: ApiMode,
    keys: RwLock<BTreeSet<Bytes>>,
    /// Lets requests skip the lock.
    is_empty: AtomicBool,
    removals: AtomicU64,
    /// The ranges whose fences are unknown, because their locks are corrupt.
    unindexed: RwLock<Vec<KeyRange>>,
    /// Whether `unindexed` has ever had a range. Lets requests skip the lock.
    has_unindexed: AtomicBool,
}

/// A request's search for fences. It must start before the request takes its snapshot.
#[derive(Clone, Copy)]
pub(crate) struct FenceSearch {
    removals: u64,
}

/// Keeps the fences and their index in step with the applied entries.
#[derive(Debug)]
pub(crate) struct FenceTracker {
    index: FenceIndex,
    /// The indexed keys whose fences may have been removed since the last engine write.
    doubtful: Vec<Bytes>,
}

impl FenceIndex {
    pub(crate) fn new(api: ApiMode) -> FenceIndex {
        FenceIndex(Arc::new(Shared {
            api,
            keys: RwLock::default(),
            is_empty: AtomicBool::new(true),
            removals: AtomicU64::new(0),
            unindexed: RwLock::default(),
            has_unindexed: AtomicBool::new(false),
        }))
    }

    /// Adds the fences that `snapshot` has in the stored key range `range`.
    pub(crate) fn load(&self, snapshot: &dyn Snapshot, range: &KeyRange) -> Result<()> {
        for key in self.scan(snapshot, range)? {
            self.insert(key);
        }
        Ok(())
    }

    /// Like [`load`](Self::load), but records the range as unindexed if its locks are corrupt.
    pub(crate) fn load_or_defer(&self, snapshot: &dyn Snapshot, range: &KeyRange) -> Result<()> {
        let is_corrupt = match self.load(snapshot, range) {
            Ok(()) => false,
            Err(error) if error.is_corrupt_data() => true,
            Err(error) => return Err(error),
        };

        let mut unindexed = self.0.unindexed.write();
        unindexed.retain(|known| known != range);
        if is_corrupt {
            unindexed.push(range.clone());
            self.0.has_unindexed.store(true, SeqCst);
        }
        Ok(())
    }

    /// Returns the unindexed ranges that overlap `range`.
    fn unindexed_in(&self, range: &KeyRange) -> Vec<KeyRange> {
        if !self.0.has_unindexed.load(SeqCst) {
            return Vec::new();
        }
        let unindexed = self.0.unindexed.read();
        unindexed.iter().filter(|known| known.overlaps(range)).cloned().collect()
    }

    pub(crate) fn search(&self) -> FenceSearch {
        FenceSearch { removals: self.0.removals.load(SeqCst) }
    }

    /// Scans the locks in `range` for the keys of fences.
    fn scan(&self, snapshot: &dyn Snapshot, range: &KeyRange) -> Result<Vec<Bytes>> {
        let mut locks = match self.0.api {
            ApiMode::V1 => snapshot.iter(ColumnFamily::Lock, range)?,
            ApiMode::V2 => TxnOnly(snapshot).iter(ColumnFamily::Lock, range)?,
            ApiMode::V1Ttl => return Ok(Vec::new()),
        };

        let mut keys = Vec::new();
        locks.seek_to_first()?;
        while locks.valid() {
            keys.extend(self.decode(locks.key(), locks.value()).map(|fence| fence.stored_key()));
            locks.next()?;
        }
        Ok(keys)
    }

    /// Returns the fence in a pair of the `lock` column family, which raw pairs can use too.
    fn decode(&self, key: &[u8], record: &[u8]) -> Option<Fence> {
        let is_raw = match self.0.api {
            ApiMode::V1 => false,
            ApiMode::V1Ttl => true,
            ApiMode::V2 => key.first() == Some(&RAW_PREFIX),
        };
        Fence::decode(record).filter(|fence| !is_raw && fence.stored_key() == key)
    }

    fn read(&self, snapshot: &dyn Snapshot, key: &[u8]) -> Result<Option<Fence>> {
        let record = snapshot.get(ColumnFamily::Lock, key)?;
        Ok(record.and_then(|record| self.decode(key, &record)))
    }

    fn contains(&self, key: &[u8]) -> bool {
        !self.0.is_empty.load(SeqCst) && self.0.keys.read().contains(key)
    }

    fn keys_in(&self, range: &KeyRange) -> Vec<Bytes> {
        if self.0.is_empty.load(SeqCst) {
            return Vec::new();
        }
        let keys = self.0.keys.read();
        keys.range(range.start.clone()..).take_while(|key| range.contains(key)).cloned().collect()
    }

    fn insert(&self, key: Bytes) {
        self.0.keys.write().insert(key);
        self.0.is_empty.store(false, SeqCst);
    }

    fn remove(&self, key: &[u8]) {
        self.0.removals.fetch_add(1, SeqCst);
        let mut keys = self.0.keys.write();
        keys.remove(key);
        self.0.is_empty.store(keys.is_empty(), SeqCst);
    }
}

impl FenceSearch {
    /// Returns true if the store has had no fence since the search started, which is the usual case.
    #[inline]
    pub(crate) fn is_needless(self, index: &FenceIndex) -> bool {
        !index.0.has_unindexed.load(SeqCst)
            && index.0.is_empty.load(SeqCst)
            && index.0.removals.load(SeqCst) == self.removals
    }

    /// Returns the fences that `snapshot` has in `region`, in key order.
    pub(crate) fn find(
        self,
        index: &FenceIndex,
        snapshot: &dyn Snapshot,
        region: &Region,
    ) -> Result<Vec<Fence>> {
        let is_indexed = index.unindexed_in(&region.range).is_empty();
        let mut keys = index.keys_in(&region.range);
        if !is_indexed || index.0.removals.load(SeqCst) != self.removals {
            // The snapshot may hold a fence that is not in the index.
            keys = index.scan(snapshot, &region.range)?;
        }
        keys.iter().filter_map(|key| index.read(snapshot, key).transpose()).collect()
    }
}

impl FenceTracker {
    pub(crate) fn new(index: FenceIndex) -> FenceTracker {
        FenceTracker { index, doubtful: Vec::new() }
    }

    /// Observes a change before it reaches the engine.
    pub(crate) fn observe(&mut self, change: &Modify) {
        match change {
            Modify::Put { cf: Cf::Lock, key, value } => {
                if let Some(fence) = self.index.decode(key, value) {
                    self.index.insert(fence.stored_key());
                }
            }
            Modify::Delete { cf: Cf::Lock, key } if self.index.contains(key) => {
                self.doubtful.push(key.clone());
            }
            _ => {}
        }
    }

    /// Splits the fences of a region along with the region, because its parts can move to different
    /// stores.
    pub(crate) fn split(
        &mut self,
        parent: &KeyRange,
        regions: &[Region],
        changes: &mut Changes<'_>,
    ) -> Result<()> {
        if mutant!("txn_split_ignores_fences") {
            return Ok(());
        }

        if !self.index.unindexed_in(parent).is_empty() {
            self.index.load(&*changes.snapshot()?.0, parent)?;
        }

        for key in self.index.keys_in(parent) {
            let record = changes.get(Cf::Lock, &key)?;
            let Some(fence) = record.and_then(|record| self.index.decode(&key, &record)) else {
                continue;
            };

            for region in regions {
                let part = Fence { range: fence.range.intersect(&user_range(region)), ..fence };
                if part.range.is_empty() || part == fence {
                    continue;
                }
                // Another lock means that the prepare phase is unfinished. The split makes that
                // phase fail, and the client then prepares the new region.
                let part_key = part.stored_key();
                if part_key != key && changes.get(Cf::Lock, &part_key)?.is_some() {
                    continue;
                }

                sometimes!("storage: split divides a flashback fence");
                self.index.insert(part_key);
                changes.push(part.to_put());
            }
        }
        Ok(())
    }

    /// Updates the index after the data in `range` was replaced.
    pub(crate) fn reload(&mut self, engine: &dyn Engine, range: &KeyRange) -> Result<()> {
        self.doubtful.extend(self.index.keys_in(range));

        let snapshot = engine.snapshot()?;
        for range in self.index.unindexed_in(range).iter().chain([range]) {
            self.index.load_or_defer(&*snapshot, range)?;
        }
        Ok(())
    }

    /// Removes the keys of lifted fences. All applied changes must be in the engine.
    pub(crate) fn prune(&mut self, engine: &dyn Engine) -> Result<()> {
        for key in std::mem::take(&mut self.doubtful) {
            match runtime::blocking::in_memory(|| self.index.read(&*engine.snapshot()?, &key)) {
                // A request caches the key when it looks for the fence.
                Err(engine::Error::NotInMemory) => self.doubtful.push(key),
                Ok(None) => self.index.remove(&key),
                Err(error) if !error.is_corrupt_data() => return Err(error),
                // An unreadable key may still hold a fence.
                Ok(Some(_)) | Err(_) => {}
            }
        }
        Ok(())
    }
}
