//! The engine for heavy duty: RocksDB, a C++ library.
//!
//! One database per folder, one column family per family, one journal ("WAL") for all of them. A write goes to the
//! journal and the operating system; [`Engine::sync`] makes the journal durable. Flushing one column family and not
//! the others keeps contract point 2, since RocksDB syncs the journal that the memtable was written to first.
//!
//! A start goes back to the point up to which the journals are whole: what was never synced may have holes, which
//! `wal.rs` has RocksDB see, and a journal may lack its end, which RocksDB sees by what the next one says of it. Other
//! damage is refused. What a start finds becomes tables before anybody relies on it, so that it does not matter which
//! syncs have failed before. A background error is final: it poisons the engine, and RocksDB's own attempts to go on
//! are not waited for.
//!
//! Merges leave room on the disk for others (`room.rs`).
//!
//! As with fjall, one snapshot is taken after every write and handed out until the next: taking one enters a lock
//! of the database.

mod iter;
mod room;
mod size;

use std::{
    fmt, fs,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use ::rust_rocksdb::{
    BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, CompactOptions, DB,
    DBCompressionType, DBRecoveryMode, ErrorKind, FlushOptions, IngestExternalFileOptions,
    LogLevel, Options as RocksOptions, ReadOptions, Snapshot as RocksSnapshot, SstFileWriter,
    WriteBatch as RocksBatch,
    event_listener::{
        CompactionJobInfo, DBBackgroundErrorReason, EventListener, FlushJobInfo, MutableStatus,
    },
    properties::{self, PropName},
};
use arc_swap::ArcSwap;
use types::{Bytes, KeyRange};

use self::{iter::RocksIter, room::Room};
use crate::{
    Engine, Error, Family, Iter, Op, Options, Pairs, Result, Snapshot, Statistics, WriteBatch,
    load, merges, poison::Poison, wal,
};

/// The journals of all memtables together; more makes RocksDB flush the oldest.
const JOURNAL_BYTES_MAX: u64 = 512 << 20;

/// Tables that are open at once; others are opened again when they are read.
const OPEN_FILES_MAX: i32 = 800;

/// Tables that are made beside the database lie in this folder until it takes them.
const LOADING: &str = "loading";

/// Their size.
const LOADED_TABLE_BYTES: u64 = 64 << 20;

/// How often what may be written to tables is given out: in small portions.
const REFILL_MICROS: i64 = 20_000;

/// Of so many portions, merges get one at least when memtables want all.
const FAIRNESS: i32 = 10;

/// The engine.
pub struct RocksEngine {
    core: Arc<Core>,
    /// Writers take turns: publishing needs a moment at which no batch is under way.
    writing: Mutex<()>,
    published: ArcSwap<View>,
    /// Numbers the tables that are made beside the database.
    loaded: AtomicU64,
    batches: AtomicU64,
    batch_bytes: AtomicU64,
    syncs: AtomicU64,
}

/// What engine, snapshots and iterators share; the database is closed with the last of them.
struct Core {
    path: PathBuf,
    database: DB,
    /// How tables are made.
    tables: RocksOptions,
    cache: Cache,
    room: Room,
    poison: Arc<Poison>,
}

/// A view of the database.
struct View(Arc<ViewInner>);

struct ViewInner {
    /// Reads through `snapshot`.
    options: ReadOptions,
    /// Borrows from `core`: see [`View::new`]. Declared, and so released, before it.
    snapshot: RocksSnapshot<'static>,
    core: Arc<Core>,
}

/// Stops the engine when a thread of RocksDB fails.
struct Listener {
    path: PathBuf,
    room: Room,
    poison: Arc<Poison>,
}

impl RocksEngine {
    /// Opens the database in `dir`, creating it if it is missing.
    pub fn open(dir: &Path, options: &Options) -> Result<RocksEngine> {
        let core = Arc::new(Core::open(dir, options)?);
        Ok(RocksEngine {
            published: ArcSwap::from_pointee(View::new(core.clone())),
            core,
            writing: Mutex::default(),
            loaded: AtomicU64::new(0),
            batches: AtomicU64::new(0),
            batch_bytes: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
        })
    }

    fn writing(&self) -> MutexGuard<'_, ()> {
        self.writing.lock().expect("no writer panics")
    }

    /// Makes tables of pairs, beside the database.
    fn make_tables(&self, pairs: &mut Pairs<'_>) -> Result<Vec<PathBuf>> {
        let core = &*self.core;
        let failed = |error| core.fail("making of a table", error);
        let mut paths = Vec::new();
        let mut pairs = pairs.peekable();
        while pairs.peek().is_some() {
            let number = self.loaded.fetch_add(1, Ordering::Relaxed);
            let path = core.path.join(LOADING).join(format!("{number}.sst"));
            let mut table = SstFileWriter::create(&core.tables);
            table.open(&path).map_err(failed)?;
            while table.file_size() < LOADED_TABLE_BYTES
                && let Some((key, value)) = pairs.next()
            {
                table.put(key, value).map_err(failed)?;
            }
            table.finish().map_err(failed)?;
            paths.push(path);
        }
        Ok(paths)
    }

    /// Lets new readers see what was written. The caller holds `writing`.
    fn publish(&self) {
        self.published.store(Arc::new(View::new(self.core.clone())));
    }
}

impl Engine for RocksEngine {
    fn snapshot(&self) -> Result<Arc<dyn Snapshot>> {
        self.core.poison.check()?;
        Ok(self.published.load_full())
    }

    fn write(&self, batch: WriteBatch) -> Result<()> {
        let _turn = self.writing();
        let core = &*self.core;
        core.poison.check()?;
        batch.check()?;
        if batch.is_empty() {
            return Ok(());
        }
        let mut out = RocksBatch::default();
        for op in batch.ops() {
            match op {
                Op::Put(family, key, value) => out.put_cf(core.family(*family), key, value),
                Op::Delete(family, key) => out.delete_cf(core.family(*family), key),
            }
        }
        core.database.write(&out).map_err(|error| core.fail("write of the journal", error))?;
        self.publish();
        self.batches.fetch_add(1, Ordering::Relaxed);
        self.batch_bytes.fetch_add(batch.bytes() as u64, Ordering::Relaxed);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let core = &*self.core;
        core.poison.check()?;
        core.database.flush_wal(true).map_err(|error| core.fail("sync of the journal", error))?;
        self.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn load(&self, family: Family, pairs: &mut Pairs<'_>) -> Result<()> {
        if load::write(self, family, pairs, load::TABLE_BYTES_MIN)? {
            return Ok(());
        }
        let core = &*self.core;
        let tables = self.make_tables(pairs)?;
        let _turn = self.writing();
        // The tables are durable at once, and what came before them has to be.
        self.sync()?;
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        core.database
            .ingest_external_file_cf_opts(core.family(family), &options, tables)
            .map_err(|error| core.fail("taking of a table", error))?;
        self.publish();
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        let core = &*self.core;
        core.poison.check()?;
        let families = Family::ALL.map(|family| core.family(family));
        core.database
            .flush_cfs_opt(&families.each_ref(), &FlushOptions::default())
            .map_err(|error| core.fail("flush of the memtables", error))
    }

    fn compact(&self) -> Result<()> {
        self.flush()?;
        let core = &*self.core;
        let mut options = CompactOptions::default();
        // What has to be merged to take more writes does not wait for this.
        options.set_exclusive_manual_compaction(false);
        for family in Family::ALL {
            let bytes = core.number(family, properties::LIVE_SST_FILES_SIZE);
            merges::check_room(&core.path, bytes)?;
            let (start, end) = (None::<&[u8]>, None::<&[u8]>);
            core.database.compact_range_cf_opt(core.family(family), start, end, &options);
        }
        // It tells no errors; the listener does.
        core.poison.check()
    }

    fn approximate_size(&self, family: Family, range: &KeyRange) -> Result<u64> {
        self.core.poison.check()?;
        size::bytes(&self.core, family, range)
    }

    fn middle_key(&self, family: Family, range: &KeyRange) -> Result<Option<Bytes>> {
        self.core.poison.check()?;
        size::middle_key(&self.published.load(), family, range)
    }

    fn headroom(&self) -> u64 {
        let core = &*self.core;
        let largest = Family::ALL.map(|family| merges::largest(&core.levels(family)));
        largest.into_iter().max().unwrap_or(0) + core.sum(properties::SIZE_ALL_MEM_TABLES)
    }

    fn make_room(&self) {
        self.core.room.look();
    }

    fn statistics(&self) -> Statistics {
        let core = &*self.core;
        let journal_bytes = journal_bytes(&core.path);
        Statistics {
            batches: self.batches.load(Ordering::Relaxed),
            batch_bytes: self.batch_bytes.load(Ordering::Relaxed),
            syncs: self.syncs.load(Ordering::Relaxed),
            disk_bytes: core.sum(properties::TOTAL_SST_FILES_SIZE) + journal_bytes,
            journal_bytes,
            memory_bytes: core.sum(properties::SIZE_ALL_MEM_TABLES),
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
        // SAFETY: only the lifetime changes. The snapshot borrows `core.database`, which stays where it is and
        // alive as long as `core` is; the view holds `core` and releases the snapshot before it (fields are dropped
        // in the order of their declaration), and hands the snapshot to nobody.
        let snapshot = unsafe {
            std::mem::transmute::<RocksSnapshot<'_>, RocksSnapshot<'static>>(
                core.database.snapshot(),
            )
        };
        let mut options = ReadOptions::default();
        options.set_snapshot(&snapshot);
        View(Arc::new(ViewInner { options, snapshot, core }))
    }
}

impl Snapshot for View {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let ViewInner { options, core, .. } = &*self.0;
        core.poison.check()?;
        let found = core
            .database
            .get_pinned_cf_opt(core.family(family), key, options)
            .map_err(|error| core.fail("read of a key", error))?;
        Ok(found.as_deref().map(Bytes::copy_from_slice))
    }

    fn iter(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.0.core.poison.check()?;
        Ok(Box::new(RocksIter::new(self, family, range)))
    }

    fn scan(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.0.core.poison.check()?;
        Ok(Box::new(RocksIter::scan(self, family, range)))
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RocksSnapshot").field("path", &self.0.core.path).finish_non_exhaustive()
    }
}

impl EventListener for Listener {
    fn on_flush_begin(&self, _: &FlushJobInfo) {
        self.room.look();
    }

    fn on_flush_completed(&self, _: &FlushJobInfo) {
        self.room.look();
    }

    fn on_compaction_begin(&self, _: &CompactionJobInfo) {
        self.room.look();
    }

    fn on_compaction_completed(&self, _: &CompactionJobInfo) {
        self.room.look();
    }

    fn on_background_error(&self, _reason: DBBackgroundErrorReason, status: MutableStatus) {
        if let Err(error) = status.result() {
            self.poison.set(translate("background work", &self.path, error));
        }
    }
}

impl Core {
    fn open(dir: &Path, options: &Options) -> Result<Core> {
        wal::prepare(dir)?;
        let poison = Arc::new(Poison::default());
        let room = Room::new(dir);
        let cache =
            Cache::new_lru_cache(usize::try_from(options.cache_bytes).unwrap_or(usize::MAX));
        let mut database = database_options(options);
        database.set_sst_file_manager(&room.tables);
        database.add_event_listener(Listener {
            path: dir.to_owned(),
            room: room.clone(),
            poison: poison.clone(),
        });
        let families = Family::ALL.map(|family| {
            ColumnFamilyDescriptor::new(family.name(), family_options(options, &cache))
        });
        let loading = dir.join(LOADING);
        // A crash may have left tables that are in no database.
        let emptied = match fs::remove_dir_all(&loading) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
            _ => fs::create_dir_all(&loading),
        };
        emptied.map_err(|source| Error::Io {
            operation: "creation of the folder",
            path: dir.to_owned(),
            source: Arc::new(source),
        })?;
        let database = DB::open_cf_descriptors(&database, dir, families)
            .map_err(|error| translate("opening of the engine", dir, &error))?;
        let mut tables = family_options(options, &cache);
        write_evenly(&mut tables);
        room.look();
        Ok(Core { path: dir.to_owned(), database, tables, cache, room, poison })
    }

    fn family(&self, family: Family) -> &ColumnFamily {
        self.database.cf_handle(family.name()).expect("all families were opened")
    }

    /// What RocksDB says of a family.
    fn number(&self, family: Family, property: &PropName) -> u64 {
        let found = self.database.property_int_value_cf(self.family(family), property);
        found.ok().flatten().unwrap_or(0)
    }

    /// Likewise, of all of them.
    fn sum(&self, property: &PropName) -> u64 {
        Family::ALL.into_iter().map(|family| self.number(family, property)).sum()
    }

    /// About the bytes of the tables in each level of a family.
    fn levels(&self, family: Family) -> Vec<u64> {
        let found = self.database.property_value_cf(self.family(family), properties::LEVELSTATS);
        let text = found.ok().flatten().unwrap_or_default();
        // Below two lines of heading there is one for each level: its number, its tables, their mebibytes.
        let mebibytes = |line: &str| line.split_whitespace().nth(2)?.parse::<u64>().ok();
        text.lines().skip(2).filter_map(mebibytes).map(|mebibytes| mebibytes << 20).collect()
    }

    /// Stops the engine after `error`.
    fn fail(&self, operation: &'static str, error: ::rust_rocksdb::Error) -> Error {
        self.poison.set(translate(operation, &self.path, &error))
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
    out.set_max_total_wal_size(JOURNAL_BYTES_MAX);
    out.set_max_open_files(OPEN_FILES_MAX);
    write_evenly(&mut out);
    if 0 < options.table_bytes_per_second {
        let rate = i64::try_from(options.table_bytes_per_second).unwrap_or(i64::MAX);
        // Not RocksDB's own tuning: after a quiet night that begins with a twentieth.
        out.set_ratelimiter(rate, REFILL_MICROS, FAIRNESS);
    }
    out.set_skip_stats_update_on_db_open(true);
    // Nobody reads RocksDB's own reports; without them an idle engine does nothing.
    out.set_stats_dump_period_sec(0);
    out.set_stats_persist_period_sec(0);
    out.set_log_level(LogLevel::Warn);
    out.set_keep_log_file_num(2);
    out.set_max_log_file_size(1 << 20);
    out
}

/// Files reach the disk in small steps instead of all at once at their end: whoever syncs meanwhile, above all the log of the
/// store, waits until the disk has written what was given to it before.
fn write_evenly(out: &mut RocksOptions) {
    const STEP: u64 = 1 << 20;
    out.set_bytes_per_sync(STEP);
    out.set_wal_bytes_per_sync(STEP);
    out.set_strict_bytes_per_sync(true);
}

fn family_options(options: &Options, cache: &Cache) -> RocksOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_bloom_filter(10.0, false);
    // Indexes and filters are accounted for in the cache, so that memory stays within it.
    table.set_cache_index_and_filter_blocks(true);
    table.set_cache_index_and_filter_blocks_with_high_priority(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);

    let mut out = RocksOptions::default();
    out.set_block_based_table_factory(&table);
    out.set_write_buffer_size(usize::try_from(options.memtable_bytes).unwrap_or(usize::MAX));
    out.set_max_write_buffer_number(4);
    out.set_level_compaction_dynamic_level_bytes(true);
    if options.compression {
        // What was just written will be merged soon; the rest is most of the data.
        let mut levels = [DBCompressionType::Lz4; 7];
        levels[..2].fill(DBCompressionType::None);
        out.set_compression_per_level(&levels);
    } else {
        out.set_compression_type(DBCompressionType::None);
    }
    out
}

/// Bytes of the journal files.
fn journal_bytes(dir: &Path) -> u64 {
    let Ok(files) = fs::read_dir(dir) else { return 0 };
    files
        .flatten()
        .filter(|file| Path::new(&file.file_name()).extension().is_some_and(|name| name == "log"))
        .filter_map(|file| file.metadata().ok())
        .map(|found| found.len())
        .sum()
}

/// Says in our words what RocksDB says in its. It has text only.
fn translate(operation: &'static str, dir: &Path, error: &::rust_rocksdb::Error) -> Error {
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
        batch.put(Family::Default, "k", value);
        engine.write(batch).unwrap();
        engine.flush().unwrap();
    }

    #[test]
    fn merges_of_rocksdb_wait_for_room_and_nobody_waits_for_them() {
        let dir = tempfile::tempdir().unwrap();
        let flushed = |engine: &RocksEngine| {
            let (core, name) = (&engine.core, properties::num_files_at_level(0));
            let found = core.database.property_value_cf(core.family(Family::Default), &name);
            found.unwrap().unwrap().parse::<u8>().unwrap()
        };
        let engine = open(dir.path());
        engine.core.room.leave(1 << 60);
        for number in 0..8 {
            flush(&engine, vec![number; 1000]);
            assert_eq!(flushed(&engine), number + 1, "nothing was merged");
        }
        drop(engine);
        // The next start has room.
        let engine = open(dir.path());
        while flushed(&engine) == 8 {
            std::thread::yield_now();
        }
        let found = engine.snapshot().unwrap().get(Family::Default, b"k").unwrap().unwrap();
        assert_eq!(found, vec![7; 1000]);
    }

    #[test]
    fn rocksdb_needs_room_for_what_it_will_merge() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        let before = engine.headroom();
        flush(&engine, vec![7; 10 << 20]);
        assert_eq!(engine.core.levels(Family::Default), [10 << 20, 0, 0, 0, 0, 0, 0]);
        assert!(before + (9 << 20) < engine.headroom());
    }
}
