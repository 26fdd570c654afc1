//! Owns an engine's SST files: names them, opens them, and deletes them once nothing reads them.

use std::{
    collections::HashSet,
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use super::table::{Caches, Table, TableRecord};
use crate::{ColumnFamily, Error, Options, PerCf, Result};

const SUMMARIES_DIR: &str = "summaries";

/// The maximum number of SSTs to delete at a time. Deleting thousands of files can take a minute,
/// and must not delay flushes and compactions for that long.
const DELETE_FILES_MAX: usize = 32;

/// Summaries may use this much memory, or a quarter of the memory for indexes if that is more.
const SUMMARY_BYTES_MIN: u64 = 4 << 20;

/// The SSTs of an engine, including replaced SSTs that a snapshot still reads.
pub(super) struct Files {
    pub(super) options: Options,
    caches: Arc<Caches>,
    table_dirs: PerCf<PathBuf>,
    summaries: PathBuf,
    next_number: AtomicU64,
    tables: Mutex<Vec<Arc<Table>>>,
    deleting: Mutex<()>,
    disk_bytes: AtomicU64,
    index_bytes: AtomicU64,
}

impl Files {
    /// Creates an empty set. The directories in `table_dirs` are relative to `dir`.
    pub(super) fn new(dir: &Path, table_dirs: PerCf<&str>, options: &Options) -> Files {
        Files {
            options: options.clone(),
            caches: Arc::new(Caches::new(options)),
            table_dirs: table_dirs.map(|table_dir| dir.join(table_dir)),
            summaries: dir.join(SUMMARIES_DIR),
            next_number: AtomicU64::new(1),
            tables: Mutex::default(),
            deleting: Mutex::default(),
            disk_bytes: AtomicU64::new(0),
            index_bytes: AtomicU64::new(0),
        }
    }

    fn tables(&self) -> MutexGuard<'_, Vec<Arc<Table>>> {
        self.tables.lock().expect("SST list lock poisoned")
    }

    /// Returns a number that is greater than every SST ID and sequence number so far.
    pub(super) fn next_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn path(&self, cf: ColumnFamily, id: u64) -> PathBuf {
        self.table_dirs[cf as usize].join(id.to_string())
    }

    /// Opens an SST. The file is deleted some time after the last clone of the result is dropped.
    pub(super) fn open(&self, cf: ColumnFamily, record: TableRecord) -> Result<Arc<Table>> {
        let path = self.path(cf, record.id);
        let table = Arc::new(Table::open(path, &self.summaries, cf, record, &self.caches)?);
        self.next_number.fetch_max(record.id.max(table.highest_seqno()) + 1, Ordering::Relaxed);
        self.disk_bytes.fetch_add(table.file_bytes, Ordering::Relaxed);
        self.index_bytes.fetch_add(table.index_bytes(), Ordering::Relaxed);
        self.tables().push(table.clone());
        Ok(table)
    }

    /// Deletes the files that belong to no open SST. A crash leaves such files behind.
    pub(super) fn delete_orphans(&self) -> Result<()> {
        let tables = self.tables();
        let paths = tables.iter().flat_map(|table| [table.path(), table.summary_path()]);
        let in_use: HashSet<&Path> = paths.collect();

        for dir in self.table_dirs.iter().chain([&self.summaries]) {
            let delete = || {
                fs::create_dir_all(dir)?;
                for file in fs::read_dir(dir)? {
                    let file = file?;
                    let name = file.file_name();
                    let path = file.path();
                    let is_ours = name.as_encoded_bytes().iter().all(u8::is_ascii_hexdigit);
                    if is_ours && !in_use.contains(&*path) {
                        fs::remove_file(path)?;
                    }
                }
                Ok(())
            };
            delete().map_err(|error| Error::io("cleanup of unused SSTs", dir, error))?;
        }
        Ok(())
    }

    /// Deletes some of the SSTs that no version, iterator or writer refers to. `may_delete` is
    /// called after they have been selected, and cancels the deletion by returning false. Returns
    /// the number of remaining SSTs.
    pub(super) fn delete_unused(&self, may_delete: impl FnOnce() -> bool) -> usize {
        // Wait for a concurrent call, so that this call does not return while files are pending.
        let _deleting = self.deleting.lock().expect("deletion lock poisoned");
        let mut tables = self.tables();
        let unused = tables.extract_if(.., |table| Arc::strong_count(table) == 1);
        let unused: Vec<_> = unused.take(DELETE_FILES_MAX).collect();
        let remaining = tables.len();
        drop(tables);
        if may_delete() {
            for table in unused.into_iter().filter_map(Arc::into_inner) {
                let file_bytes = table.file_bytes;
                let index_bytes = table.index_bytes();
                table.delete();
                self.disk_bytes.fetch_sub(file_bytes, Ordering::Relaxed);
                self.index_bytes.fetch_sub(index_bytes, Ordering::Relaxed);
            }
        }
        remaining
    }

    /// Evicts the least recently used summaries if all of them exceed their share of memory. Each is
    /// read from its file again when it is next needed.
    pub(super) fn trim_summaries(&self) {
        let share = (self.options.index_bytes / 4).max(SUMMARY_BYTES_MIN);
        if self.summary_bytes() > share {
            // Free more than necessary, because each eviction visits every SST.
            self.evict_summaries(share / 4 * 3);
        }
    }

    /// Evicts the least recently used summaries until the others use at most `bytes_max`.
    pub(super) fn evict_summaries(&self, bytes_max: u64) {
        let tables = self.tables();
        let mut loaded: Vec<_> =
            tables.iter().filter_map(|table| Some((table.summary_used_at()?, table))).collect();
        loaded.sort_by_key(|(used_at, _)| *used_at);

        for (_, table) in loaded {
            if self.summary_bytes() <= bytes_max {
                break;
            }
            table.keep_summary(None);
        }
    }

    fn summary_bytes(&self) -> u64 {
        self.caches.summary_bytes.load(Ordering::Relaxed)
    }

    /// Returns the total size of the SST files.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.disk_bytes.load(Ordering::Relaxed)
    }

    /// Returns the memory used by the block cache and by indexes, filters and summaries.
    pub(super) fn cache_bytes(&self) -> u64 {
        self.caches.blocks.size() + self.summary_bytes() + self.index_bytes.load(Ordering::Relaxed)
    }

    /// Returns true if a new SST may keep its whole index and filter in memory. A quarter of the
    /// memory for indexes is set aside for summaries.
    pub(super) fn has_index_memory(&self) -> bool {
        self.index_bytes.load(Ordering::Relaxed) < self.options.index_bytes / 4 * 3
    }
}
