//! SSTs in the file format of the `lsm-tree` crate, which earlier releases use.
//!
//! The engine writes them until it is upgraded to [`Format::Compressed`](crate::Format), and
//! compactions then convert them. `lsm-tree` opens its files itself, so these SSTs only exist on
//! the real file system.

use std::{
    fs::{self, File},
    io,
    ops::Bound,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use lsm_tree::{
    Cache, Checksum, DescriptorTable, SeqNo, UserKey,
    table::{Writer, filter::standard_bloom::Builder as Bloom},
};
use runtime::{
    fs::{is_out_of_descriptors, pause_for_descriptor},
    platform::start_writeback,
};
use rustc_hash::FxHashMap;
use types::{Bytes, KeyRange, key::successor, sync::RwLock};

use super::{
    caches::{Budget, Caches},
    sst::HASH_RATIO,
    summary::{Sampler, Summary},
    table::{Entry, Properties, ScanOptions, TableRecord, read_error},
};
use crate::{ColumnFamily, Direction, Error, Result, pacer::CHUNK_BYTES_MAX};

/// The directory of the summary files, relative to the engine's directory.
pub(super) const SUMMARIES_DIR: &str = "summaries";

/// An SST smaller than this many bytes has no summary file, because scanning the SST is as cheap.
pub(super) const SUMMARY_FILE_BYTES_MIN: u64 = 256 << 10;

/// The open legacy SSTs of an engine, and their caches.
pub(super) struct Readers {
    pub(super) budget: Budget,
    blocks: Arc<Cache>,
    /// A block cache without capacity, for reads that must not evict other blocks.
    bypass: Arc<Cache>,
    descriptors: Arc<DescriptorTable>,
    open: RwLock<FxHashMap<(ColumnFamily, u64), lsm_tree::Table>>,
    /// The memory that the indexes and filters of `open` use outside the block cache.
    pinned_bytes: AtomicU64,
}

impl Readers {
    pub(super) fn new(budget: Budget) -> Readers {
        Readers {
            budget,
            blocks: Arc::new(Cache::with_capacity_bytes(budget.block_bytes)),
            bypass: Arc::new(Cache::with_capacity_bytes(0)),
            descriptors: Arc::new(DescriptorTable::new(budget.open_files as usize)),
            open: RwLock::default(),
            pinned_bytes: AtomicU64::new(0),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.blocks.size() + self.pinned_bytes.load(Ordering::Relaxed)
    }

    /// Returns true if another SST may keep its whole index and filter in memory.
    fn has_index_memory(&self) -> bool {
        self.pinned_bytes.load(Ordering::Relaxed) < self.budget.index_bytes
    }
}

fn pinned_bytes(reader: &lsm_tree::Table) -> u64 {
    (reader.pinned_block_index_size() + reader.pinned_filter_size()) as u64
}

/// A legacy SST, which is opened on first use. An SST that fjall wrote can hold several entries per
/// key, newest first.
pub(super) struct LegacySst {
    pub(super) cf: ColumnFamily,
    pub(super) record: TableRecord,
    pub(super) path: PathBuf,
    /// The file that caches the summary across restarts. It is never fsynced. If it is missing or
    /// corrupt, the summary is rebuilt by scanning the SST.
    pub(super) summary_path: PathBuf,
    pub(super) caches: Arc<Caches>,
}

impl LegacySst {
    /// Reads the properties, which the manifests of earlier releases do not record.
    pub(super) fn read_properties(&self) -> Result<Properties> {
        let reader = self.open(&self.caches.legacy.load().bypass, None, false)?;
        let metadata = &reader.metadata;
        let keys = &metadata.key_range;
        Ok(Properties {
            is_legacy: true,
            range: KeyRange::new(Bytes::copy_from_slice(keys.min()), successor(keys.max())),
            file_bytes: guard(&self.path, || Ok(fs::metadata(&self.path)?.len()))?,
            data_blocks: metadata.data_block_count,
            values: metadata.item_count - reader.tombstone_count(),
            tombstones: reader.tombstone_count(),
            largest_entry: 0,
            sequence_max: reader.get_highest_seqno(),
            ..Properties::default()
        })
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Entry>> {
        let reader = self.reader()?;
        guard(&self.path, || reader.get(key, SeqNo::MAX, Bloom::get_hash(key)))
    }

    /// Returns a cursor that starts at one end of `range`. The cursor does not stop at the other
    /// end, because a bound would cost a second index lookup.
    pub(super) fn entries(&self, range: &KeyRange, options: ScanOptions) -> Result<Entries> {
        let reader = if options.uses_cache() {
            self.reader()?
        } else {
            self.open(&self.caches.legacy.load().bypass, None, true)?
        };

        let direction = options.direction;
        Ok(Entries { reader, range: range.clone(), direction, position: 0, entries: None })
    }

    /// Reads the summary file. The file is only a cache, so an unreadable file counts as missing.
    pub(super) fn stored_summary(&self) -> Option<Summary> {
        Summary::decode(&fs::read(&self.summary_path).ok()?).ok()
    }

    pub(super) fn store_summary(&self, summary: &Summary, file_bytes: u64) {
        // A summary has user keys. An encrypted engine soon replaces its legacy SSTs anyway.
        if self.caches.keyring.is_enabled() {
            return;
        }
        if file_bytes >= SUMMARY_FILE_BYTES_MIN
            && let Err(error) = fs::write(&self.summary_path, summary.encode())
        {
            tracing::debug!(path = %self.summary_path.display(), %error, "cannot store SST summary");
        }
    }

    pub(super) fn scan_summary(&self) -> Result<Summary> {
        let reader = self.reader()?;
        guard(&self.path, || {
            let mut sampler = Sampler::default();
            for entry in reader.scan()? {
                let entry = entry?;
                sampler
                    .add(&entry.key.user_key, (!entry.is_tombstone()).then(|| entry.value.len()));
            }
            Ok(sampler.finish(reader.metadata.key_range.max()))
        })
    }

    /// Closes the SST and deletes its summary file.
    pub(super) fn close(&self) {
        let readers = self.caches.legacy.load();
        if let Some(reader) = readers.open.write().remove(&(self.cf, self.record.id)) {
            readers.pinned_bytes.fetch_sub(pinned_bytes(&reader), Ordering::Relaxed);
        }
        readers.descriptors.remove_for_table(&(self.cf as u64, self.record.id).into());

        // A small SST has no summary file.
        if self.summary_path.exists() {
            self.caches.descriptors.remove_unused(&self.summary_path);
        }
    }

    pub(super) fn reader(&self) -> Result<lsm_tree::Table> {
        let readers = self.caches.legacy.load();
        let key = (self.cf, self.record.id);
        if let Some(reader) = readers.open.read().get(&key) {
            return Ok(reader.clone());
        }

        let descriptors = Some(readers.descriptors.clone());
        let reader = self.open(&readers.blocks, descriptors, readers.has_index_memory())?;
        let mut open = readers.open.write();
        let reader = open.entry(key).or_insert_with(|| {
            readers.pinned_bytes.fetch_add(pinned_bytes(&reader), Ordering::Relaxed);
            reader
        });
        Ok(reader.clone())
    }

    fn open(
        &self,
        blocks: &Arc<Cache>,
        descriptors: Option<Arc<DescriptorTable>>,
        pin_index: bool,
    ) -> Result<lsm_tree::Table> {
        // Only shared readers serve point reads, which need the filter.
        let pin_filter = pin_index && descriptors.is_some();
        let reader = guard(&self.path, || {
            lsm_tree::Table::recover(
                self.path.clone(),
                Checksum::from_raw(self.record.checksum),
                self.record.seqno_base,
                self.cf as u64,
                blocks.clone(),
                descriptors.clone(),
                pin_filter,
                pin_index,
            )
        })?;

        if reader.id() != self.record.id {
            let detail = format!("it holds SST {}", reader.id());
            return Err(Error::Corrupt { path: self.path.clone(), detail });
        }
        Ok(reader)
    }
}

/// A cursor over a legacy SST.
pub(super) struct Entries {
    reader: lsm_tree::Table,
    range: KeyRange,
    direction: Direction,
    /// The number of entries that were returned.
    position: usize,
    /// Unset after an error, because the iterator would skip the block that it could not read.
    entries: Option<EntryIter>,
}

type EntryIter = Box<dyn Iterator<Item = lsm_tree::Result<Entry>> + Send>;

impl Entries {
    pub(super) fn next(&mut self) -> Result<Option<Entry>> {
        guard(&self.reader.path, || {
            let mut entries = match self.entries.take() {
                Some(entries) => entries,
                None => seek(&self.reader, &self.range, self.direction, self.position)?,
            };
            let entry = entries.next().transpose()?;
            self.entries = Some(entries);
            self.position += 1;
            Ok(entry)
        })
    }
}

/// Returns an iterator that starts `position` entries away from one end of `range`.
fn seek(
    reader: &lsm_tree::Table,
    range: &KeyRange,
    direction: Direction,
    position: usize,
) -> lsm_tree::Result<EntryIter> {
    let start = Bound::<UserKey>::Included(range.start.clone().into());
    let end = Bound::<UserKey>::Excluded(range.end.clone().into());
    let mut entries: EntryIter = match direction {
        Direction::Forward => Box::new(reader.range((start, Bound::Unbounded))),
        Direction::Backward => Box::new(reader.range((Bound::Unbounded, end)).rev()),
    };

    for entry in entries.by_ref().take(position) {
        entry?;
    }
    Ok(entries)
}

/// A writer of one legacy SST.
pub(super) struct Builder {
    writer: Writer,
    file: File,
    /// The size of the entries since writeback last started.
    dirty_bytes: u64,
}

impl Builder {
    pub(super) fn create(path: &Path, id: u64, readers: &Readers) -> lsm_tree::Result<Builder> {
        let mut writer = Writer::new(path.to_owned(), id, 0)?.use_data_block_hash_ratio(HASH_RATIO);
        if !readers.has_index_memory() {
            // Readers load the partitions through the block cache.
            writer = writer.use_partitioned_index().use_partitioned_filter();
        }
        Ok(Builder { writer, file: File::open(path)?, dirty_bytes: 0 })
    }

    pub(super) fn add(&mut self, mut entry: Entry) -> lsm_tree::Result<()> {
        self.dirty_bytes += (entry.key.user_key.len() + entry.value.len()) as u64;

        // The writer keeps the last key of each block. Copy the key, because it may point into a
        // block of a compaction's input, and would keep that block in memory.
        entry.key.user_key = entry.key.user_key[..].into();
        self.writer.write(entry)?;

        if self.dirty_bytes >= CHUNK_BYTES_MAX {
            self.dirty_bytes = 0;
            start_writeback(&self.file)?;
        }
        Ok(())
    }

    /// Completes the non-empty SST, and fsyncs it and its directory. Returns its checksum.
    pub(super) fn finish(self) -> lsm_tree::Result<u128> {
        let (_, checksum) = self.writer.finish()?.expect("an SST must have an entry");
        Ok(checksum.into_u128())
    }
}

/// Runs a read of the SST at `path`, and converts its error. A panic is reported as corruption,
/// because `lsm-tree` panics on some malformed files. The read is repeated while the process has no
/// file descriptor left.
fn guard<T>(path: &Path, mut read: impl FnMut() -> lsm_tree::Result<T>) -> Result<T> {
    let corrupt = |detail: &str| Error::Corrupt { path: path.to_owned(), detail: detail.into() };
    let mut has_warned = false;
    loop {
        match catch_unwind(AssertUnwindSafe(&mut read)) {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(lsm_tree::Error::Io(error))) if is_out_of_descriptors(&error) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%error, "engine is waiting for a file descriptor");
                }
                pause_for_descriptor();
            }
            Ok(Err(lsm_tree::Error::Io(error))) => return Err(read_error(path, error)),
            Ok(Err(error)) => return Err(convert_error("SST read", path, error)),
            Err(_) => return Err(corrupt("the SST is malformed")),
        }
    }
}

/// Converts the error of a [`Builder`]. A builder cannot continue after a failed open, so a lack of
/// file descriptors counts as a full disk. The engine then writes the whole SST again later.
pub(super) fn write_error(path: &Path, error: lsm_tree::Error) -> Error {
    match error {
        lsm_tree::Error::Io(error) if is_out_of_descriptors(&error) => {
            tracing::warn!(%error, "engine is waiting for a file descriptor");
            Error::DiskFull { path: path.to_owned() }
        }
        error => convert_error("SST write", path, error),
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
