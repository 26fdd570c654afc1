//! The caches that all SSTs of an engine share. Their total size is bounded. The block cache
//! borrows the memory that the row cache and the indexes have not needed yet.

use std::{io, path::Path, sync::Arc};

use encryption::Keyring;
use quick_cache::{OptionsBuilder, Weighter, sync::DefaultLifecycle};
use runtime::{Clock, File, Fs};
use rustc_hash::FxBuildHasher;
use types::{Bytes, sync::Mutex};

use super::{damage::Damage, summary::Summary};
use crate::{CacheStatistics, Options, Pacer, Result};

/// The memory that a cached item needs besides its contents.
const ITEM_OVERHEAD_BYTES: u64 = 160;

/// The typical size of a cached block or summary.
const ITEM_BYTES: u64 = 4 << 10;

/// A cache has one shard per this many items. A shard cannot hold an item larger than itself.
const SHARD_ITEMS: u64 = 1024;
const SHARDS_MAX: u64 = 64;

/// The part of a cache for items that were used more than once. With large values, these are the
/// blocks of commit records, and each of their misses costs a get a second disk read. The rest must
/// hold prefetched blocks until they are used.
const HOT_SHARE: f64 = 0.92;

/// Compactions need a few summaries at a time, however small the memory for indexes is.
const SUMMARY_BYTES_MIN: u64 = 1 << 20;

/// The indexes take back lent memory in about this many steps.
const INDEX_LOAN_STEPS: u64 = 32;

/// The number of SSTs to close when the process runs out of descriptors.
const DESCRIPTORS_TO_FREE: usize = 4;

pub(super) type BlockCache = Cache<Bytes>;

pub(super) struct Caches {
    /// Uncompressed data blocks, by SST ID and offset.
    pub(super) blocks: BlockCache,
    /// Indexes and Bloom filters, by SST ID and offset. Data blocks cannot evict them.
    pub(super) indexes: BlockCache,
    /// Summaries, by SST ID and column family.
    pub(super) summaries: Cache<Arc<Summary>>,
    pub(super) descriptors: Descriptors,
    pub(super) damage: Damage,
    pub(super) keyring: Keyring,
    pub(super) pacer: Arc<Pacer>,
    /// See [`Options::nowait_reads`].
    pub(super) nowait_reads: bool,
    /// The capacity of the block cache without its loans.
    block_bytes: u64,
    /// The capacity of the index cache.
    index_bytes: u64,
    loans: Mutex<Loans>,
}

/// The memory that other caches lend to the block cache.
struct Loans {
    row_bytes: u64,
    index_bytes: u64,
}

impl Caches {
    pub(super) fn new(fs: Arc<dyn Fs>, clock: Arc<dyn Clock>, options: &Options) -> Caches {
        let summary_bytes = options.index_bytes / 4;
        let index_bytes = options.index_bytes - summary_bytes;
        Caches {
            blocks: Cache::new(options.cache_bytes, ITEM_BYTES),
            indexes: Cache::new(index_bytes, ITEM_BYTES),
            summaries: Cache::new(summary_bytes.max(SUMMARY_BYTES_MIN), ITEM_BYTES),
            descriptors: Descriptors { fs, open: Cache::new(options.open_files.into(), 1) },
            damage: Damage::default(),
            keyring: options.keyring.clone(),
            pacer: options.pacer.clone().unwrap_or_else(|| Arc::new(Pacer::new(clock))),
            nowait_reads: options.nowait_reads,
            block_bytes: options.cache_bytes,
            index_bytes,
            loans: Mutex::new(Loans { row_bytes: 0, index_bytes }),
        }
    }

    pub(super) fn set_spare_row_bytes(&self, bytes: u64) {
        let mut loans = self.loans.lock();
        loans.row_bytes = bytes;
        self.resize_blocks(&loans);
    }

    /// Takes back lent memory, so that the indexes can grow by at least one step.
    pub(super) fn reclaim_for_indexes(&self) {
        let mut loans = self.loans.lock();
        if loans.index_bytes == 0 {
            return;
        }

        let step = self.index_bytes / INDEX_LOAN_STEPS;
        let spare = self.index_bytes.saturating_sub(self.indexes.0.weight() + step);
        if spare < loans.index_bytes {
            loans.index_bytes = spare.saturating_sub(step);
            self.resize_blocks(&loans);
        }
    }

    fn resize_blocks(&self, loans: &Loans) {
        if self.block_bytes > 0 {
            self.blocks.0.set_capacity(self.block_bytes + loans.row_bytes + loans.index_bytes);
        }
    }

    /// Returns the memory that all caches use.
    pub(super) fn bytes(&self) -> u64 {
        self.blocks.0.weight() + self.indexes.0.weight() + self.summaries.0.weight()
    }
}

/// A value that can be cached.
pub(super) trait Item: Clone {
    /// Returns the part of a cache's capacity that the item uses.
    fn weight(&self) -> u64;
}

impl Item for Bytes {
    fn weight(&self) -> u64 {
        self.len() as u64 + ITEM_OVERHEAD_BYTES
    }
}

impl Item for Arc<Summary> {
    fn weight(&self) -> u64 {
        self.memory_bytes() + ITEM_OVERHEAD_BYTES
    }
}

impl Item for Arc<dyn File> {
    fn weight(&self) -> u64 {
        1
    }
}

/// An SST ID, and a number that tells the items of that SST apart.
type Key = (u64, u64);

#[derive(Clone)]
struct ItemWeighter;

impl<T: Item> Weighter<Key, T> for ItemWeighter {
    fn weight(&self, _: &Key, item: &T) -> u64 {
        item.weight()
    }
}

/// A scan-resistant cache. Its hasher and its shard count do not depend on the machine, so a
/// simulation evicts the same items in every run.
pub(super) struct Cache<T>(quick_cache::sync::Cache<Key, T, ItemWeighter, FxBuildHasher>);

impl<T: Item> Cache<T> {
    fn new(capacity: u64, item_weight: u64) -> Cache<T> {
        let items = (capacity / item_weight).clamp(1, u32::MAX.into());
        let options = OptionsBuilder::new()
            .weight_capacity(capacity)
            .estimated_items_capacity(items as usize)
            .shards(1 << (items / SHARD_ITEMS).clamp(1, SHARDS_MAX).ilog2())
            .hot_allocation(HOT_SHARE)
            .build()
            .expect("cache options must be complete");
        let lifecycle = DefaultLifecycle::default();
        Cache(quick_cache::sync::Cache::with_options(
            options,
            ItemWeighter,
            FxBuildHasher,
            lifecycle,
        ))
    }

    /// Returns the cached item, or calls `read` and caches its result.
    pub(super) fn get_or_read<E>(
        &self,
        key: Key,
        read: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        if let Some(item) = self.0.get(&key) {
            return Ok(item);
        }
        let item = read()?;
        self.insert(key, item.clone());
        Ok(item)
    }

    pub(super) fn insert(&self, key: Key, item: T) {
        self.0.insert(key, item);
    }

    pub(super) fn remove(&self, key: Key) -> Option<T> {
        self.0.remove(&key).map(|(_, item)| item)
    }

    pub(super) fn statistics(&self) -> CacheStatistics {
        CacheStatistics { hits: self.0.hits(), misses: self.0.misses() }
    }
}

/// The file system, and the SSTs that are open on it.
pub(super) struct Descriptors {
    pub(super) fs: Arc<dyn Fs>,
    open: Cache<Arc<dyn File>>,
}

impl Descriptors {
    /// Returns the file of SST `id`, opening it if necessary.
    pub(super) fn get(&self, id: u64, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open.get_or_read((id, 0), || {
            // The kernel's readahead would bypass the pacer, and only works in one direction.
            self.with_spare(|fs| fs.open_existing(path)).inspect(|file| file.disable_readahead())
        })
    }

    /// Returns the file of SST `id` if it is open.
    pub(super) fn get_if_open(&self, id: u64) -> Option<Arc<dyn File>> {
        self.open.0.get(&(id, 0))
    }

    /// Like [`get_if_open`](Descriptors::get_if_open), but does not count as a use.
    pub(super) fn peek(&self, id: u64) -> Option<Arc<dyn File>> {
        self.open.0.peek(&(id, 0))
    }

    /// Returns true if opening another SST is unlikely to close one, although shards fill unevenly.
    pub(super) fn has_room(&self) -> bool {
        self.open.0.weight() < self.open.0.capacity() / 4 * 3
    }

    pub(super) fn close(&self, id: u64) {
        self.open.remove((id, 0));
    }

    /// Deletes a file that no manifest lists. If this fails, the next open deletes the file.
    pub(super) fn remove_unused(&self, path: &Path) {
        if let Err(error) = self.fs.remove(path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "cannot delete unused engine file");
        }
    }

    /// Runs an idempotent `operation` that opens a file. While the process has no descriptor left,
    /// closes some SSTs and tries again. Waits if no SST is open.
    pub(super) fn with_spare<T>(
        &self,
        operation: impl Fn(&dyn Fs) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut has_warned = false;
        loop {
            match operation(&*self.fs) {
                Err(error) if runtime::fs::is_out_of_descriptors(&error) => {
                    let open: Vec<_> = self.open.0.iter().take(DESCRIPTORS_TO_FREE).collect();
                    if open.is_empty() {
                        if !std::mem::replace(&mut has_warned, true) {
                            tracing::warn!(%error, "engine is waiting for a file descriptor");
                        }
                        runtime::fs::pause_for_descriptor();
                    }
                    for (key, _) in open {
                        self.open.remove(key);
                    }
                }
                result => return result,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use runtime::Rng;

    use super::*;

    #[test]
    fn blocks_that_are_read_once_leave_room_for_commit_records() {
        let block = Bytes::from_static(&[0; 100]);
        let cache = Cache::new(1000 * block.weight(), block.weight());
        let mut rng = Rng::new(1);
        let mut misses = 0;
        for get in 0..30_000 {
            let commit_records = (1, rng.range(0..900));
            misses += u32::from(get >= 20_000 && !cache.0.contains_key(&commit_records));
            for key in [commit_records, (2, get)] {
                cache.get_or_read(key, || Ok::<_, ()>(block.clone())).unwrap();
            }
        }
        assert!(misses < 100, "{misses} of 10,000 gets needed a second read");
    }
}
