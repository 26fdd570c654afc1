//! An engine for heavy workloads, backed by the C++ library RocksDB.
//!
//! Each directory holds one database, whose column families share one WAL. Each write is appended
//! to the WAL and handed to the OS. [`Engine::sync`] fsyncs the WAL. A crash preserves a prefix of
//! the batches even if only one column family was flushed, because RocksDB syncs the WAL before it
//! flushes a memtable.
//!
//! The database is opened with point-in-time recovery, which replays the WAL files up to the first
//! gap. A crash can leave two kinds of gap in unsynced WAL data:
//!
//! - Pages in the middle of a file may be missing. RocksDB would skip such a hole without noticing
//!   it, so `wal.rs` first truncates the file at the hole.
//! - The end of a file may be missing. RocksDB detects this itself, because each WAL file records
//!   the size of the previous file.
//!
//! Any other corruption is an error. An fsync failure in an earlier process cannot cause later data
//! loss, because RocksDB writes all recovered data to new SSTs while it opens the database.
//!
//! An error in a background flush or compaction poisons the engine. The engine does not wait for
//! RocksDB's automatic error recovery.
//!
//! Compactions leave disk space free for other writers (`space_limit.rs`).
//!
//! The engine takes one snapshot after each write, and all readers share that
//! snapshot until the next write. If each read took its own snapshot, readers would contend for
//! RocksDB's DB mutex.

mod compaction;
mod compression;
mod iter;
mod size;
mod space_limit;
mod staging;
mod wal;

use std::{
    fmt, fs,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use ::rust_rocksdb::{
    BlockBasedOptions, BottommostLevelCompaction, Cache, ColumnFamily as RocksColumnFamily,
    ColumnFamilyDescriptor, CompactOptions, DB, DBRecoveryMode, ErrorKind, FlushOptions,
    IngestExternalFileOptions, LogLevel, Options as RocksOptions, ReadOptions,
    Snapshot as RocksSnapshot, SstFileWriter, WriteBatch as RocksBatch,
    event_listener::{
        CompactionJobInfo, DBBackgroundErrorReason, EventListener, FlushJobInfo, MutableStatus,
    },
    properties::{self, PropName},
};
use arc_swap::ArcSwap;
use types::{Bytes, KeyRange, key::successor};

use self::{compression::CompressionPolicy, iter::RocksIter, space_limit::SpaceLimit};
use crate::{
    ColumnFamily, Engine, Error, Format, Iter, Op, Options, Pairs, Poison, Progress, Result,
    Snapshot, Statistics, WriteBatch, load, missing_stage,
};

/// The limit on the total size of the WAL files. Above this limit, RocksDB flushes the memtables
/// that have data in the oldest WAL file, so that the file can be deleted.
const WAL_BYTES_MAX: u64 = 512 << 20;

/// The maximum number of open SST files, however high the open-file limit is.
const OPEN_FILES_MAX: i32 = 800;

/// The target size of the SSTs that a bulk load creates.
const STAGED_SST_BYTES: u64 = 64 << 20;

/// The refill period, in microseconds, of the rate limiter for flush and compaction I/O. A short
/// period keeps write bursts small.
const REFILL_MICROS: i64 = 20_000;

/// The fairness setting of the I/O rate limiter. Flushes normally have priority over compactions.
/// Each time the limiter refills, compactions go first with a probability of `1 / FAIRNESS`.
const FAIRNESS: i32 = 10;

/// An SST is compacted if tombstones make up half of any window of this many entries, or this share
/// of the whole SST.
const TOMBSTONE_WINDOW: usize = 2048;
const TOMBSTONE_SHARE: f64 = 0.25;

/// An [`Engine`] backed by RocksDB.
pub struct RocksEngine {
    core: Arc<Core>,
    /// Serializes writes. A writer publishes a snapshot after its batch, and no other batch may be
    /// in flight at that time.
    write_lock: Mutex<()>,
    published: ArcSwap<View>,
    /// The ranges that were deleted since the last flush.
    deleted_ranges: Mutex<Vec<(ColumnFamily, KeyRange)>>,
    /// The file number for the next SST that a bulk load writes to the staging directory.
    next_staged_number: AtomicU64,
    batches: AtomicU64,
    batch_bytes: AtomicU64,
    syncs: AtomicU64,
}

/// State shared by the engine, its snapshots and its iterators. The database closes once the engine
/// and all snapshots and iterators have been dropped.
struct Core {
    path: PathBuf,
    database: DB,
    /// The options for the SSTs that a bulk load creates.
    sst_options: RocksOptions,
    compression: CompressionPolicy,
    cache: Cache,
    space_limit: SpaceLimit,
    poison: Arc<Poison>,
    /// Fields are dropped in order, so this one must follow the database.
    _close_signal: Option<std::sync::mpsc::Sender<()>>,
}

/// A snapshot of the database.
struct View(Arc<ViewInner>);

struct ViewInner {
    /// Read options bound to `snapshot`.
    options: ReadOptions,
    /// The same options for a read that must not wait for the disk.
    cached_options: ReadOptions,
    /// The RocksDB snapshot. It borrows from `core` (see [`View::new`]) and must be dropped first.
    /// Fields are dropped in declaration order, so this field must stay above `core`.
    snapshot: RocksSnapshot<'static>,
    core: Arc<Core>,
}

/// A RocksDB event listener. It poisons the engine on a background error. It also recomputes the
/// limit on the total SST size before and after each flush and compaction.
struct Listener {
    path: PathBuf,
    space_limit: SpaceLimit,
    poison: Arc<Poison>,
}

impl RocksEngine {
    /// Opens the database in `dir`, creating it if it is missing.
    pub fn open(dir: &Path, options: &Options) -> Result<RocksEngine> {
        let core = Arc::new(Core::open(dir, options)?);
        Ok(RocksEngine {
            published: ArcSwap::from_pointee(View::new(core.clone())),
            core,
            write_lock: Mutex::default(),
            deleted_ranges: Mutex::default(),
            next_staged_number: AtomicU64::new(0),
            batches: AtomicU64::new(0),
            batch_bytes: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
        })
    }

    fn write_lock(&self) -> MutexGuard<'_, ()> {
        self.write_lock.lock().expect("write lock poisoned")
    }

    fn deleted_ranges(&self) -> MutexGuard<'_, Vec<(ColumnFamily, KeyRange)>> {
        self.deleted_ranges.lock().expect("deleted range lock poisoned")
    }

    /// Returns an end key for deleting `range`, because RocksDB has no unbounded range tombstones.
    /// `earlier` holds the batch's operations before the deletion. The caller must hold
    /// `write_lock`.
    fn bounded_end(&self, cf: ColumnFamily, range: &KeyRange, earlier: &[Op]) -> Result<Bytes> {
        if !range.end.is_empty() {
            return Ok(range.end.clone());
        }
        let mut stored = self.published.load().iter(cf, range)?;
        let last_stored = stored.seek_to_last()?.then(|| stored.key());
        let batched = earlier.iter().filter_map(|op| match op {
            Op::Put(put_cf, key, _) if *put_cf == cf => Some(&key[..]),
            _ => None,
        });
        Ok(batched.chain(last_stored).max().map(successor).unwrap_or_default())
    }

    fn ingest(&self, cf: ColumnFamily, pairs: &mut Pairs<'_>) -> Result<()> {
        let core = &*self.core;
        let sst_paths = self.write_ssts(pairs)?;
        let _guard = self.write_lock();
        // Ingested SSTs are durable immediately. Sync earlier writes first, so that a crash cannot
        // keep the loaded pairs and lose those writes.
        self.sync()?;
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        core.database
            .ingest_external_file_cf_opts(core.cf_handle(cf), &options, sst_paths)
            .map_err(|error| core.fail("SST ingestion", error))?;
        self.publish();
        Ok(())
    }

    /// Writes `pairs` to SST files in the staging directory and returns their paths.
    fn write_ssts(&self, pairs: &mut Pairs<'_>) -> Result<Vec<PathBuf>> {
        let core = &*self.core;
        let failed = |error| core.fail("SST creation", error);
        let mut options = core.sst_options.clone();
        core.compression.apply(&mut options);
        let mut paths = Vec::new();
        let mut pairs = pairs.peekable();

        while pairs.peek().is_some() {
            let number = self.next_staged_number.fetch_add(1, Ordering::Relaxed);
            let path = staging::sst_path(&core.path, number);
            let mut table = SstFileWriter::create(&options);
            table.open(&path).map_err(failed)?;

            while table.file_size() < STAGED_SST_BYTES
                && let Some((key, value)) = pairs.next()
            {
                table.put(key, value).map_err(failed)?;
            }
            table.finish().map_err(failed)?;
            paths.push(path);
        }
        Ok(paths)
    }

    /// Takes a snapshot of all writes so far and publishes it to readers. The caller must hold
    /// `write_lock`.
    fn publish(&self) {
        self.published.store(Arc::new(View::new(self.core.clone())));
    }
}

impl Engine for RocksEngine {
    fn inner(&self) -> Option<&dyn Engine> {
        None
    }

    fn snapshot(&self) -> Result<Arc<dyn Snapshot>> {
        self.core.poison.check()?;
        Ok(self.published.load_full())
    }

    fn write(&self, batch: WriteBatch) -> Result<()> {
        let _guard = self.write_lock();
        let core = &*self.core;
        core.poison.check()?;
        batch.check()?;
        if batch.is_empty() {
            return Ok(());
        }

        let mut out = RocksBatch::default();
        for (index, op) in batch.ops().iter().enumerate() {
            match op {
                Op::Put(cf, key, value) => out.put_cf(core.cf_handle(*cf), key, value),
                Op::Delete(cf, key) => out.delete_cf(core.cf_handle(*cf), key),
                Op::DeleteRange(cf, range) => {
                    let end = self.bounded_end(*cf, range, &batch.ops()[..index])?;
                    if range.start < end {
                        out.delete_range_cf(core.cf_handle(*cf), &range.start, &end);
                        self.deleted_ranges().push((*cf, KeyRange::new(range.start.clone(), end)));
                    }
                }
            }
        }

        core.database.write(&out).map_err(|error| core.fail("WAL write", error))?;
        self.publish();
        self.batches.fetch_add(1, Ordering::Relaxed);
        self.batch_bytes.fetch_add(batch.bytes() as u64, Ordering::Relaxed);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let core = &*self.core;
        core.poison.check()?;
        core.database.flush_wal(true).map_err(|error| core.fail("WAL fsync", error))?;
        self.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn progress(&self) -> Progress {
        Progress::UNKNOWN
    }

    fn ingest(&self, name: &str, _: &[(ColumnFamily, KeyRange)]) -> Result<()> {
        Err(missing_stage(name.into()))
    }

    fn load(&self, cf: ColumnFamily, pairs: &mut Pairs<'_>) -> Result<()> {
        load::write_or_ingest(self, cf, pairs, load::INGEST_BYTES_MIN, |pairs| {
            self.ingest(cf, pairs)
        })
    }

    fn flush(&self) -> Result<()> {
        let core = &*self.core;
        core.poison.check()?;
        let cfs = ColumnFamily::ALL.map(|cf| core.cf_handle(cf));
        let deleted_ranges = {
            let _guard = self.write_lock();
            std::mem::take(&mut *self.deleted_ranges())
        };
        core.database
            .flush_cfs_opt(&cfs.each_ref(), &FlushOptions::default())
            .map_err(|error| core.fail("memtable flush", error))?;
        // A range tombstone alone only starts a compaction if it covers a lot of data.
        deleted_ranges.into_iter().try_for_each(|(cf, KeyRange { start, end })| {
            let database = &core.database;
            let suggested =
                database.suggest_compact_range_cf(core.cf_handle(cf), Some(start), Some(end));
            suggested.map_err(|error| core.fail("compaction request", error))
        })
    }

    fn compact(&self) -> Result<()> {
        self.flush()?;
        let core = &*self.core;
        let mut options = CompactOptions::default();
        // Let automatic compactions run during the manual compaction. If they were blocked, L0
        // would fill up and writes would stall.
        options.set_exclusive_manual_compaction(false);
        // Also rewrite the bottom level, so that all data gets the current compression.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        for cf in ColumnFamily::ALL {
            let bytes = core.int_property(cf, properties::LIVE_SST_FILES_SIZE);
            compaction::check_disk_space(&core.path, bytes)?;
            let (start, end) = (None::<&[u8]>, None::<&[u8]>);
            core.database.compact_range_cf_opt(core.cf_handle(cf), start, end, &options);
        }
        // `compact_range_cf_opt` does not return errors. If the compaction failed, the event
        // listener has poisoned the engine.
        core.poison.check()
    }

    fn approximate_size(&self, cf: ColumnFamily, range: &KeyRange) -> Result<u64> {
        self.core.poison.check()?;
        size::bytes(&self.core, cf, range)
    }

    fn middle_key(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Option<Bytes>> {
        self.core.poison.check()?;
        size::middle_key(&self.published.load(), cf, range)
    }

    fn headroom(&self) -> u64 {
        let core = &*self.core;
        let largest = ColumnFamily::ALL.map(|cf| compaction::largest(&core.levels(cf)));
        largest.into_iter().max().unwrap_or(0) + core.sum_property(properties::SIZE_ALL_MEM_TABLES)
    }

    fn reclaim_space(&self) {
        self.core.space_limit.update();
    }

    fn finalize_upgrade(&self, format: Format) -> Result<()> {
        let _guard = self.write_lock();
        let core = &*self.core;
        core.poison.check()?;
        if format < Format::Compressed || core.compression.is_enabled() {
            return Ok(());
        }

        core.compression.enable()?;
        for cf in ColumnFamily::ALL {
            core.database
                .set_options_cf(core.cf_handle(cf), &core.compression.option_strings())
                .map_err(|error| core.fail("format upgrade", error))?;
        }
        Ok(())
    }

    fn statistics(&self) -> Statistics {
        let core = &*self.core;
        let wal_bytes = wal_bytes(&core.path);
        Statistics {
            batches: self.batches.load(Ordering::Relaxed),
            batch_bytes: self.batch_bytes.load(Ordering::Relaxed),
            syncs: self.syncs.load(Ordering::Relaxed),
            disk_bytes: core.sum_property(properties::TOTAL_SST_FILES_SIZE) + wal_bytes,
            wal_bytes,
            memory_bytes: core.sum_property(properties::SIZE_ALL_MEM_TABLES),
            cache_bytes: core.cache.get_usage() as u64,
            ..Statistics::default()
        }
    }
}

impl fmt::Debug for RocksEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RocksEngine").field("path", &self.core.path).finish_non_exhaustive()
    }
}

impl View {
    fn new(core: Arc<Core>) -> View {
        // SAFETY: the transmute only extends the lifetime. The snapshot borrows `core.database`,
        // which neither moves nor is dropped while `core` is alive. The view holds `core` and drops
        // the snapshot first, because fields are dropped in declaration order. The snapshot never
        // escapes the view.
        let snapshot = unsafe {
            std::mem::transmute::<RocksSnapshot<'_>, RocksSnapshot<'static>>(
                core.database.snapshot(),
            )
        };
        let mut options = ReadOptions::default();
        options.set_snapshot(&snapshot);
        let mut cached_options = ReadOptions::default();
        cached_options.set_snapshot(&snapshot);
        cached_options.set_read_tier(::rust_rocksdb::ReadTier::BlockCache);
        View(Arc::new(ViewInner { options, cached_options, snapshot, core }))
    }
}

impl Snapshot for View {
    fn get(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        let ViewInner { options, cached_options, core, .. } = &*self.0;
        let options = if crate::may_wait(cf) { options } else { cached_options };
        core.poison.check()?;
        let found = core
            .database
            .get_pinned_cf_opt(core.cf_handle(cf), key, options)
            .map_err(|error| core.fail_read("point read", error))?;
        Ok(found.as_deref().map(Bytes::copy_from_slice))
    }

    fn iter(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.0.core.poison.check()?;
        Ok(Box::new(RocksIter::new(self, cf, range)))
    }

    fn scan(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.0.core.poison.check()?;
        Ok(Box::new(RocksIter::scan(self, cf, range)))
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RocksSnapshot").field("path", &self.0.core.path).finish_non_exhaustive()
    }
}

impl EventListener for Listener {
    fn on_flush_begin(&self, _: &FlushJobInfo) {
        self.space_limit.update();
    }

    fn on_flush_completed(&self, _: &FlushJobInfo) {
        self.space_limit.update();
    }

    fn on_compaction_begin(&self, _: &CompactionJobInfo) {
        self.space_limit.update();
    }

    fn on_compaction_completed(&self, _: &CompactionJobInfo) {
        self.space_limit.update();
    }

    fn on_background_error(&self, reason: DBBackgroundErrorReason, status: MutableStatus) {
        // Save the SSTs first, because the process may exit as soon as the engine is poisoned.
        if reason == DBBackgroundErrorReason::KManifestWrite
            && let Err(error) = staging::save_ingested(&self.path)
        {
            let dir = self.path.display();
            tracing::error!(%dir, %error, "cannot save the SSTs of a failed ingestion");
        }

        if let Err(error) = status.result() {
            self.poison.set(convert_error("background work", &self.path, error));
        }
    }
}

impl Core {
    fn open(dir: &Path, options: &Options) -> Result<Core> {
        wal::prepare(dir)?;
        let poison = Arc::new(Poison::default());
        let space_limit = SpaceLimit::new(dir);
        let cache =
            Cache::new_lru_cache(usize::try_from(options.cache_bytes).unwrap_or(usize::MAX));

        let mut database = database_options(options);
        database.set_sst_file_manager(&space_limit.sst_manager);
        database.add_event_listener(Listener {
            path: dir.to_owned(),
            space_limit: space_limit.clone(),
            poison: poison.clone(),
        });

        staging::prepare(dir).map_err(|source| Error::Io {
            operation: "staging directory recovery",
            path: dir.to_owned(),
            source: Arc::new(source),
        })?;

        let compression = CompressionPolicy::open(dir, options)?;
        let cfs = ColumnFamily::ALL.map(|cf| {
            let mut options = cf_options(options, &cache);
            compression.apply(&mut options);
            ColumnFamilyDescriptor::new(cf.name(), options)
        });

        let database = DB::open_cf_descriptors(&database, dir, cfs)
            .map_err(|error| convert_error("engine open", dir, &error))?;
        let mut sst_options = cf_options(options, &cache);
        enable_incremental_sync(&mut sst_options);
        space_limit.update();
        Ok(Core {
            path: dir.to_owned(),
            database,
            sst_options,
            compression,
            cache,
            space_limit,
            poison,
            _close_signal: options.close_signal.clone(),
        })
    }

    fn cf_handle(&self, cf: ColumnFamily) -> &RocksColumnFamily {
        self.database.cf_handle(cf.name()).expect("all column families must be open")
    }

    /// Returns an integer property of a column family, or 0 if it is unavailable.
    fn int_property(&self, cf: ColumnFamily, property: &PropName) -> u64 {
        let found = self.database.property_int_value_cf(self.cf_handle(cf), property);
        found.ok().flatten().unwrap_or(0)
    }

    /// Returns the sum of an integer property over all column families.
    fn sum_property(&self, property: &PropName) -> u64 {
        ColumnFamily::ALL.into_iter().map(|cf| self.int_property(cf, property)).sum()
    }

    /// Returns the approximate size of each level of a column family.
    fn levels(&self, cf: ColumnFamily) -> Vec<u64> {
        let found = self.database.property_value_cf(self.cf_handle(cf), properties::LEVELSTATS);
        let text = found.ok().flatten().unwrap_or_default();
        // The output has two header lines, then one line per level with the level number, file
        // count and size in MiB.
        let mebibytes = |line: &str| line.split_whitespace().nth(2)?.parse::<u64>().ok();
        text.lines().skip(2).filter_map(mebibytes).map(|mebibytes| mebibytes << 20).collect()
    }

    /// Poisons the engine with `error` and returns the error to report to the caller.
    fn fail(&self, operation: &'static str, error: ::rust_rocksdb::Error) -> Error {
        self.poison.set(convert_error(operation, &self.path, &error))
    }

    /// Like [`fail`](Core::fail), except for a miss of a read that only uses the block cache.
    fn fail_read(&self, operation: &'static str, error: ::rust_rocksdb::Error) -> Error {
        match error.kind() {
            ::rust_rocksdb::ErrorKind::Incomplete => Error::NotInMemory,
            _ => self.fail(operation, error),
        }
    }
}

fn database_options(options: &Options) -> RocksOptions {
    let mut out = RocksOptions::default();
    out.create_if_missing(true);
    out.create_missing_column_families(true);
    out.set_paranoid_checks(true);
    out.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    out.set_track_and_verify_wals(true);

    out.set_max_background_jobs(i32::try_from(options.worker_threads).unwrap_or(i32::MAX).max(2));
    out.set_max_total_wal_size(WAL_BYTES_MAX);
    out.set_max_open_files(OPEN_FILES_MAX.min(options.open_files.into()));
    enable_incremental_sync(&mut out);
    if options.sst_bytes_per_second > 0 {
        let rate = i64::try_from(options.sst_bytes_per_second).unwrap_or(i64::MAX);
        // Do not use RocksDB's auto-tuned rate limiter. After a long idle period, it allows only a
        // twentieth of the configured rate.
        out.set_ratelimiter(rate, REFILL_MICROS, FAIRNESS);
    }
    out.set_skip_stats_update_on_db_open(true);

    // Disable RocksDB's periodic statistics dumps. tinykv does not use them, and they would wake up
    // an idle engine.
    out.set_stats_dump_period_sec(0);
    out.set_stats_persist_period_sec(0);
    out.set_log_level(LogLevel::Warn);
    out.set_keep_log_file_num(2);
    out.set_max_log_file_size(1 << 20);
    out
}

/// Makes RocksDB write each file to disk incrementally, instead of all at once when the file is
/// complete. An fsync has to wait for all writes already queued on the disk. Keeping that queue
/// short keeps concurrent fsyncs fast, especially those of the Raft log.
fn enable_incremental_sync(out: &mut RocksOptions) {
    const STEP: u64 = 1 << 20;
    // RocksDB fails a write if `sync_file_range` does not support the flags that it passes.
    if !runtime::platform::can_start_writeback() {
        return;
    }
    out.set_bytes_per_sync(STEP);
    out.set_wal_bytes_per_sync(STEP);
    out.set_strict_bytes_per_sync(true);
}

fn cf_options(options: &Options, cache: &Cache) -> RocksOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_bloom_filter(10.0, false);
    // Charge index and filter blocks to the block cache, so that the cache capacity bounds their
    // memory use too.
    table.set_cache_index_and_filter_blocks(true);
    table.set_cache_index_and_filter_blocks_with_high_priority(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);

    let mut out = RocksOptions::default();
    out.set_block_based_table_factory(&table);
    out.set_write_buffer_size(usize::try_from(options.memtable_bytes).unwrap_or(usize::MAX));
    out.set_max_write_buffer_number(4);
    out.set_level_compaction_dynamic_level_bytes(true);
    // Compact an SST that has many tombstones, even if no level exceeds its target size.
    out.add_compact_on_deletion_collector_factory(
        TOMBSTONE_WINDOW,
        TOMBSTONE_WINDOW / 2,
        TOMBSTONE_SHARE,
    );
    out
}

/// Returns the total size of the WAL files.
fn wal_bytes(dir: &Path) -> u64 {
    let Ok(files) = fs::read_dir(dir) else { return 0 };
    files
        .flatten()
        .filter(|file| Path::new(&file.file_name()).extension().is_some_and(|name| name == "log"))
        .filter_map(|file| file.metadata().ok())
        .map(|metadata| metadata.len())
        .sum()
}

/// Converts a RocksDB error into an engine error. RocksDB has no error codes for a full disk or a
/// locked directory, so these cases are recognized by their message text.
fn convert_error(operation: &'static str, dir: &Path, error: &::rust_rocksdb::Error) -> Error {
    let path = dir.to_owned();
    let text = error.to_string();
    match error.kind() {
        ErrorKind::IOError
            if text.contains("No space left") || text.contains("Disk quota exceeded") =>
        {
            Error::DiskFull { path }
        }
        ErrorKind::IOError
            if text.contains("lock hold by current process")
                || text.contains("While lock file") =>
        {
            Error::Locked { path, holder: "another process".to_owned() }
        }
        ErrorKind::Corruption => Error::Corrupt { path, detail: format!("{operation}: {text}") },
        _ => Error::Io { operation, path, source: Arc::new(std::io::Error::other(text)) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path) -> RocksEngine {
        RocksEngine::open(dir, &Options::default()).unwrap()
    }

    fn flush(engine: &RocksEngine, value: Vec<u8>) {
        let mut batch = WriteBatch::new();
        batch.put(ColumnFamily::Default, "k", value);
        engine.write(batch).unwrap();
        engine.flush().unwrap();
    }

    #[test]
    fn compaction_waits_for_space_without_blocking_writes() {
        let dir = tempfile::tempdir().unwrap();
        let l0_files = |engine: &RocksEngine| {
            let core = &engine.core;
            let name = properties::num_files_at_level(0);
            let found =
                core.database.property_value_cf(core.cf_handle(ColumnFamily::Default), &name);
            found.unwrap().unwrap().parse::<u8>().unwrap()
        };

        let engine = open(dir.path());
        engine.core.space_limit.set_reserve(1 << 60);
        for number in 0..8 {
            flush(&engine, vec![number; 1000]);
            assert_eq!(l0_files(&engine), number + 1, "no compaction should have run");
        }
        drop(engine);

        // Reopening resets the disk space reserve to its default, so the deferred compaction can
        // run.
        let engine = open(dir.path());
        testkit::eventually_blocking("L0 is compacted", || l0_files(&engine), |files| *files != 8);
        let found = engine.snapshot().unwrap().get(ColumnFamily::Default, b"k").unwrap().unwrap();
        assert_eq!(found, vec![7; 1000]);
    }

    fn sst_bytes_after_compaction(engine: &RocksEngine) -> u64 {
        engine.compact().unwrap();
        engine.core.sum_property(properties::LIVE_SST_FILES_SIZE)
    }

    #[test]
    fn compression_waits_for_its_format_across_restarts() {
        const BYTES: u64 = 1 << 20;
        let dir = tempfile::tempdir().unwrap();
        let older = Options { format: Format::Slices, ..Options::default() };
        // Only zstd, which has entropy coding, shrinks random digits to half of their size.
        let mut rng = runtime::Rng::new(1);
        let digits = (0..BYTES).map(|_| rng.range(0..8) as u8).collect();
        flush(&RocksEngine::open(dir.path(), &older).unwrap(), digits);

        let engine = open(dir.path());
        engine.finalize_upgrade(Format::Slices).unwrap();
        assert!(sst_bytes_after_compaction(&engine) > BYTES);
        engine.finalize_upgrade(Format::Compressed).unwrap();
        assert!(sst_bytes_after_compaction(&engine) < BYTES / 2);
        drop(engine);

        let engine = RocksEngine::open(dir.path(), &older).unwrap();
        assert!(sst_bytes_after_compaction(&engine) < BYTES / 2);
    }

    #[test]
    fn sizes_count_uncompressed_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        let mut rng = runtime::Rng::new(1);
        for (prefix, random_bytes) in [("a", 1000), ("b", 100)] {
            let mut pairs = (0..4000).map(|number| {
                let mut value = vec![0; 1000];
                rng.fill(&mut value[..random_bytes]);
                (Bytes::from(format!("{prefix}{number:04}")), Bytes::from(value))
            });
            engine.ingest(ColumnFamily::Default, &mut pairs).unwrap();
        }
        assert!(engine.statistics().disk_bytes < 5_000_000);

        for (start, end, actual) in [("a", "b", 4e6), ("b", "b2000", 2e6), ("", "", 8e6)] {
            let range = KeyRange::new(start, end);
            let size = engine.approximate_size(ColumnFamily::Default, &range).unwrap();
            assert!((0.9..1.1).contains(&(size as f64 / actual)), "{start}..{end}: {size}");
        }
    }

    #[test]
    fn headroom_covers_pending_compaction() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        let before = engine.headroom();
        let mut incompressible = vec![0; 10 << 20];
        runtime::Rng::new(1).fill(&mut incompressible);
        flush(&engine, incompressible);
        assert_eq!(engine.core.levels(ColumnFamily::Default), [10 << 20, 0, 0, 0, 0, 0, 0]);
        assert!(before + (9 << 20) < engine.headroom());
    }
}
