//! Keeps RocksDB's compactions from filling the disk.
//!
//! A compaction writes all of its output before it deletes its input, and running out of space in
//! between poisons the engine. RocksDB does not check the free space itself. However, it defers any
//! compaction that could push the total SST size above a configured limit, and retries a second
//! later. This module updates that limit whenever SSTs are created or deleted. The limit is the
//! current SST size plus the free space, minus the reserve for other writers
//! (`limits::DISK_COMPACTION_RESERVE_BYTES`).

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use ::rust_rocksdb::sst_file_manager::SstFileManager;
use runtime::real::disk_space;
use types::limits;

/// The total SST size is not limited while the disk has at least this much free space, not counting
/// the space reserved for other writers. Any compaction fits in this much space.
const AMPLE_FREE_BYTES: u64 = 4 << 30;

/// Extra bytes added to two RocksDB settings: the limit on the total SST size, and the compaction
/// buffer (the part of that limit that compactions may not use). RocksDB fails permanently if its
/// SSTs reach the limit, so the slack keeps a flush from reaching it. Compactions gain no space
/// from the slack, because both settings grow by the same amount.
const SLACK: u64 = 4 << 30;

/// A value for RocksDB's compaction buffer, the space that compactions must leave unused. The value
/// is larger than any disk, so it blocks all compactions.
const NO_COMPACTIONS: u64 = 1 << 60;

/// Keeps compactions from filling the disk, by adjusting RocksDB's limit on the total SST size to
/// the free disk space.
#[derive(Clone)]
pub(super) struct SpaceLimit {
    dir: PathBuf,
    /// The disk space in bytes that compactions must leave free.
    reserve: Arc<AtomicU64>,
    pub(super) sst_manager: SstFileManager,
}

impl SpaceLimit {
    /// Creates the SST size limit for a database that is about to be opened in `dir`.
    pub(super) fn new(dir: &Path) -> SpaceLimit {
        let reserve = Arc::new(AtomicU64::new(limits::DISK_COMPACTION_RESERVE_BYTES));
        let space_limit =
            SpaceLimit { dir: dir.to_owned(), reserve, sst_manager: SstFileManager::new() };
        if space_limit.low_free_space().is_some() {
            // The SST size limit depends on the size of the existing SSTs, which RocksDB only knows
            // once the database is open. Block all compactions until `update` sets the real limit.
            space_limit.sst_manager.set_compaction_buffer_size(NO_COMPACTIONS);
            space_limit.sst_manager.set_max_allowed_space_usage(NO_COMPACTIONS);
        }
        space_limit
    }

    /// Overrides the disk space reserve.
    #[cfg(test)]
    pub(super) fn set_reserve(&self, bytes: u64) {
        self.reserve.store(bytes, Ordering::Relaxed);
        self.update();
    }

    /// Recomputes RocksDB's limit on the total SST size from the current free disk space. Must be
    /// called after the database is opened, whenever its SSTs change, and periodically while the
    /// disk is nearly full.
    pub(super) fn update(&self) {
        let limit = self
            .low_free_space()
            .map_or(0, |available| self.sst_manager.get_total_size() + available + SLACK);
        self.sst_manager.set_max_allowed_space_usage(limit);
        let reserve = self.reserve.load(Ordering::Relaxed);
        self.sst_manager.set_compaction_buffer_size(reserve + SLACK);
    }

    /// Returns the free disk space in bytes if it is so low that the total SST size must be
    /// limited. Returns `None` if there is ample space.
    fn low_free_space(&self) -> Option<u64> {
        let (capacity, available) = disk_space(&self.dir);
        let enough = self.reserve.load(Ordering::Relaxed) + AMPLE_FREE_BYTES;
        (capacity > 0 && available < enough).then_some(available)
    }
}
