//! An open SST. The `lsm-tree` crate provides the file format, with its checksummed blocks, block
//! index and Bloom filter.

use std::{
    fs, io,
    ops::Bound,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwapOption;
use lsm_tree::{Cache, Checksum, DescriptorTable, InternalValue, SeqNo, UserKey};
use types::{Bytes, KeyRange};

use super::summary::{Sampler, Size, Summary};
use crate::{ColumnFamily, Direction, Error, Options, Result, successor};

/// An SST smaller than this many bytes has no summary file, because scanning the SST is as cheap.
const SUMMARY_FILE_BYTES_MIN: u64 = 256 << 10;

/// A key with its value or tombstone.
pub(super) type Entry = InternalValue;

/// An iterator over the entries of an SST.
pub(super) type Entries = Box<dyn Iterator<Item = lsm_tree::Result<Entry>> + Send>;

/// The facts about an SST that a manifest records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TableRecord {
    /// The file name. It is unique within a column family.
    pub(crate) id: u64,
    /// The XXH3 hash of the file.
    pub(crate) checksum: u128,
    /// The number to add to the sequence number of each entry. Only fjall uses sequence numbers.
    pub(crate) seqno_base: u64,
    /// The total size of the keys and values. For an SST that fjall wrote, this is the file size.
    pub(crate) bytes: u64,
}

/// The caches that all SSTs of an engine share.
pub(super) struct Caches {
    pub(super) blocks: Arc<Cache>,
    /// A block cache without capacity, for reads that must not evict other blocks.
    bypass: Arc<Cache>,
    descriptors: Arc<DescriptorTable>,
    /// The memory used by the loaded summaries.
    pub(super) summary_bytes: AtomicU64,
    /// Counts the uses of summaries, in order to find the least recently used ones.
    summary_uses: AtomicU64,
}

impl Caches {
    pub(super) fn new(options: &Options) -> Caches {
        Caches {
            blocks: Arc::new(Cache::with_capacity_bytes(options.cache_bytes)),
            bypass: Arc::new(Cache::with_capacity_bytes(0)),
            descriptors: Arc::new(DescriptorTable::new(options.open_files.into())),
            summary_bytes: AtomicU64::new(0),
            summary_uses: AtomicU64::new(0),
        }
    }
}

/// An immutable file of entries in key order. An SST that fjall wrote can hold several entries per
/// key, newest first.
pub(super) struct Table {
    pub(super) record: TableRecord,
    /// The smallest range that contains all keys of the SST.
    pub(super) range: KeyRange,
    pub(super) file_bytes: u64,
    reader: lsm_tree::Table,
    caches: Arc<Caches>,
    summary: ArcSwapOption<Summary>,
    /// The value of `Caches::summary_uses` at the last use of `summary`.
    summary_used_at: AtomicU64,
    /// The size of the largest entry. It stays in memory when the summary is evicted.
    largest_entry: OnceLock<u64>,
    /// The file that caches `summary` across restarts. It is never fsynced. If it is missing or
    /// corrupt, the summary is rebuilt by scanning the SST.
    summary_path: PathBuf,
}

impl Table {
    /// Opens the SST at `path`. Its summary is cached in the directory `summaries`.
    pub(super) fn open(
        path: PathBuf,
        summaries: &Path,
        cf: ColumnFamily,
        record: TableRecord,
        caches: &Arc<Caches>,
    ) -> Result<Table> {
        let file_bytes = guard(&path, || Ok(fs::metadata(&path)?.len()))?;
        let reader = guard(&path, || {
            let checksum = Checksum::from_raw(record.checksum);
            let base = record.seqno_base;
            let blocks = caches.blocks.clone();
            let files = Some(caches.descriptors.clone());
            let path = path.clone();
            lsm_tree::Table::recover(path, checksum, base, cf as u64, blocks, files, true, true)
        })?;
        if reader.id() != record.id {
            return Err(Error::Corrupt { detail: format!("it holds SST {}", reader.id()), path });
        }

        let keys = &reader.metadata.key_range;
        Ok(Table {
            range: KeyRange::new(Bytes::copy_from_slice(keys.min()), successor(keys.max())),
            summary_path: summaries.join(format!("{:032x}", record.checksum)),
            caches: caches.clone(),
            summary: ArcSwapOption::empty(),
            summary_used_at: AtomicU64::new(0),
            largest_entry: OnceLock::new(),
            record,
            file_bytes,
            reader,
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.reader.path
    }

    pub(super) fn summary_path(&self) -> &Path {
        &self.summary_path
    }

    /// Returns the size of all entries, without reading the summary.
    pub(super) fn size(&self) -> Size {
        let entries = self.reader.metadata.item_count;
        let tombstones = self.reader.tombstone_count();
        Size { bytes: self.record.bytes, values: entries - tombstones, tombstones }
    }

    /// Returns the average size of a data block. An open iterator holds one block in memory.
    pub(super) fn block_bytes(&self) -> u64 {
        self.file_bytes / self.reader.metadata.data_block_count.max(1)
    }

    /// Returns the memory that the SST's index and filter use outside the block cache.
    pub(super) fn index_bytes(&self) -> u64 {
        (self.reader.pinned_block_index_size() + self.reader.pinned_filter_size()) as u64
    }

    pub(super) fn highest_seqno(&self) -> u64 {
        self.reader.get_highest_seqno()
    }

    /// Returns the newest entry for `key`, whose Bloom filter hash is `hash`.
    pub(super) fn get(&self, key: &[u8], hash: u64) -> Result<Option<Entry>> {
        guard(self.path(), || self.reader.get(key, SeqNo::MAX, hash))
    }

    /// Returns an iterator that starts at one end of `range`. The iterator does not stop at the
    /// other end, because a bound would cost a second index lookup.
    pub(super) fn entries(
        &self,
        range: &KeyRange,
        direction: Direction,
        use_cache: bool,
    ) -> Result<Entries> {
        let reader = if use_cache { &self.reader } else { &self.uncached_reader()? };
        let mut low = Bound::<UserKey>::Unbounded;
        let mut high = Bound::Unbounded;
        Ok(match direction {
            Direction::Forward => {
                if self.range.start < range.start {
                    low = Bound::Included(range.start.clone().into());
                }
                Box::new(reader.range((low, high)))
            }
            Direction::Backward => {
                if range.end < self.range.end {
                    high = Bound::Excluded(range.end.clone().into());
                }
                Box::new(reader.range((low, high)).rev())
            }
        })
    }

    fn uncached_reader(&self) -> Result<lsm_tree::Table> {
        let path = self.path().to_owned();
        let checksum = self.reader.checksum();
        let base = self.record.seqno_base;
        let cache = self.caches.bypass.clone();
        guard(self.path(), || {
            lsm_tree::Table::recover(path, checksum, base, 0, cache, None, false, true)
        })
    }

    /// Returns the summary, reading it from disk if it is not in memory.
    pub(super) fn summary(&self) -> Result<Arc<Summary>> {
        let now = self.caches.summary_uses.fetch_add(1, Ordering::Relaxed) + 1;
        self.summary_used_at.store(now, Ordering::Relaxed);

        match self.stored_summary() {
            Some(summary) => Ok(summary),
            None => Ok(self.set_summary(guard(self.path(), || self.scan_summary())?)),
        }
    }

    /// Returns a number that is higher for a more recently used summary, or `None` if the summary is
    /// not in memory.
    pub(super) fn summary_used_at(&self) -> Option<u64> {
        self.summary.load().is_some().then(|| self.summary_used_at.load(Ordering::Relaxed))
    }

    /// Returns the size of the largest entry, unless that needs a scan of a large SST.
    pub(super) fn largest_entry(&self) -> Result<Option<u64>> {
        if let Some(bytes) = self.largest_entry.get() {
            return Ok(Some(*bytes));
        }
        if self.lacks_summary() {
            return Ok(None);
        }
        Ok(Some(self.summary()?.largest_entry))
    }

    /// Returns true if [`summary`](Table::summary) would have to scan a large SST.
    pub(super) fn lacks_summary(&self) -> bool {
        self.file_bytes >= SUMMARY_FILE_BYTES_MIN && self.stored_summary().is_none()
    }

    fn stored_summary(&self) -> Option<Arc<Summary>> {
        self.summary.load_full().or_else(|| {
            // The file is only a cache, so an unreadable file counts as missing.
            let summary = Arc::new(Summary::decode(&fs::read(&self.summary_path).ok()?).ok()?);
            self.keep_summary(Some(summary.clone()));
            Some(summary)
        })
    }

    /// Replaces the summary in memory. `None` frees its memory.
    pub(super) fn keep_summary(&self, summary: Option<Arc<Summary>>) {
        if let Some(summary) = &summary {
            self.largest_entry.get_or_init(|| summary.largest_entry);
        }

        let bytes =
            |summary: &Option<Arc<Summary>>| summary.as_ref().map_or(0, |s| s.memory_bytes());
        self.caches.summary_bytes.fetch_add(bytes(&summary), Ordering::Relaxed);
        self.caches.summary_bytes.fetch_sub(bytes(&self.summary.swap(summary)), Ordering::Relaxed);
    }

    fn scan_summary(&self) -> lsm_tree::Result<Summary> {
        let mut sampler = Sampler::default();
        for entry in self.reader.scan()? {
            let entry = entry?;
            sampler.add(&entry.key.user_key, (!entry.is_tombstone()).then(|| entry.value.len()));
        }
        Ok(sampler.finish(self.reader.metadata.key_range.max()))
    }

    pub(super) fn set_summary(&self, summary: Summary) -> Arc<Summary> {
        if self.file_bytes >= SUMMARY_FILE_BYTES_MIN {
            // The file is only a cache, so a failed write is harmless.
            let _ = fs::write(&self.summary_path, summary.encode());
        }
        let summary = Arc::new(summary);
        self.keep_summary(Some(summary.clone()));
        summary
    }

    /// Closes the SST and deletes its files. A file that cannot be deleted now is deleted as an
    /// orphan when the engine is next opened.
    pub(super) fn delete(self) {
        self.keep_summary(None);
        let _ = fs::remove_file(&self.summary_path);
        // `lsm-tree` deletes a marked file and closes its descriptor when the reader is dropped.
        self.reader.is_deleted.store(true, Ordering::Release);
    }
}

impl std::fmt::Debug for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SST {}", self.record.id)
    }
}

/// Runs a read of the SST at `path`, and converts its error. A panic is reported as corruption,
/// because `lsm-tree` panics on some malformed files.
pub(super) fn guard<T>(path: &Path, read: impl FnOnce() -> lsm_tree::Result<T>) -> Result<T> {
    let corrupt = |detail: &str| Error::Corrupt { path: path.to_owned(), detail: detail.into() };
    match catch_unwind(AssertUnwindSafe(read)) {
        Ok(Ok(found)) => Ok(found),
        Ok(Err(lsm_tree::Error::Io(error))) if error.kind() == io::ErrorKind::NotFound => {
            Err(corrupt("the SST is missing"))
        }
        Ok(Err(error)) => Err(convert_error("SST read", path, error)),
        Err(_) => Err(corrupt("the SST is malformed")),
    }
}

/// Converts an `lsm-tree` error into an engine error.
pub(crate) fn convert_error(operation: &'static str, path: &Path, error: lsm_tree::Error) -> Error {
    let corrupt = |detail| Error::Corrupt { path: path.to_owned(), detail };
    match error {
        lsm_tree::Error::Io(source) => match source.kind() {
            // A truncated file or a corrupt length field produces these errors.
            io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => {
                corrupt(format!("{operation}: {source}"))
            }
            _ => Error::io(operation, path, source),
        },
        other => corrupt(format!("{operation}: {other}")),
    }
}
