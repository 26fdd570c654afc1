//! The default on-disk engine. It is built on fjall, an LSM tree written in Rust.
//!
//! Each directory holds one database with one fjall keyspace per column family. All keyspaces share
//! one WAL, which fjall calls the journal. Each write is appended to the journal and handed to the
//! OS, so a process crash loses nothing. [`Engine::sync`] fsyncs the journal.
//!
//! This module works around several limitations of fjall:
//!
//! - **Snapshots are taken by writers.** fjall advances its visible sequence number whenever a
//!   background thread installs SSTs, even in the middle of a batch. A snapshot taken by a reader
//!   could therefore see a partially applied batch. Instead, the engine takes and publishes a
//!   snapshot after each write, while no batch is in flight. All readers share that snapshot until
//!   the next write. A reader only increments a reference count, and never waits for a manifest
//!   write (`view.rs`).
//! - **Write stalls happen outside fjall.** When fjall stalls a write, it does not notice if its
//!   background threads have died, for example on a full disk. The write would hang forever. This
//!   module therefore stalls writes before fjall would, and checks for dead threads while it waits.
//! - **Flushed memtables are released promptly.** fjall keeps a flushed memtable in memory until
//!   the next memtable fills up. [`Engine::flush`] therefore ends by making a no-op write and
//!   flushing again. If a reader is still using the old memtable, the memtable is only released by
//!   a later flush.
//! - **Old journals are deleted.** fjall keeps a journal file until every column family with writes
//!   in that file has an SST with newer data. If compaction removes all SSTs of a rarely written
//!   column family, this condition is never met and journal files pile up. The engine therefore
//!   gives every column family a new SST by flushing a no-op write. It does so when there are too
//!   many journal files, and at the end of a flush.
//! - **Compactions are throttled** to leave disk space and bandwidth for other writers
//!   (`throttle.rs`).
//! - **A failed fsync is never reported as a success**, either while running (`syncs.rs`) or after
//!   a restart (`journal.rs`, `startup.rs`, `manifest_repair.rs`).
//! - **Corruption is returned as a typed error**, and poisons the engine.
//!
//! The input SSTs of a background compaction stay on disk until the next write or flush, because
//! the published snapshot still references them.

mod iter;
mod journal;
mod manifest;
mod manifest_repair;
mod memtables;
mod size;
mod startup;
mod syncs;
mod throttle;
mod tombstones;
mod view;
mod writeback;

use std::{
    fmt, fs, io,
    os::unix::fs::MetadataExt,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use ::fjall::{
    CompressionType, Database, Keyspace, KeyspaceCreateOptions, LsmError, OwnedWriteBatch,
    PersistMode,
    compaction::{Leveled, filter::Factory},
    config::{CompressionPolicy, HashRatioPolicy, PinningPolicy},
};
use arc_swap::ArcSwap;
use types::{Bytes, KeyRange};

use self::{
    iter::FjallIter,
    size::Samples,
    syncs::JournalSyncer,
    throttle::{Throttle, ThrottleFilterFactory},
    view::View,
};
use crate::{
    ColumnFamily, Engine, Error, Iter, KEY_BYTES_MAX, Op, Options, Pairs, Result, Snapshot,
    Statistics, WriteBatch, error::is_disk_full, load, poison::Poison,
};

/// Writes stall while a column family has more than this many sealed memtables waiting to be
/// flushed. The engine must stall before fjall does, at four sealed memtables. fjall's stall would
/// hang forever if its background threads had died.
const SEALED_MEMTABLES_MAX: usize = 2;

/// Writes stall while a column family has more than this many sorted runs in L0. The engine must
/// stall before fjall blocks writes, at 30 runs. fjall's stall would hang forever if its background
/// threads had died.
const L0_RUNS_MAX: usize = 26;

/// The number of L0 runs at which fjall starts a compaction.
const L0_COMPACTION_TRIGGER: usize = 4;

/// The key used for no-op writes, which rewrite the key's current value. fjall does not flush an
/// empty memtable, so the engine makes a no-op write when it needs a flush to produce an SST.
const NOOP_KEY: &[u8] = &[0];

/// The maximum number of journals (WAL files) in normal operation. fjall keeps their total size
/// near 512 MiB by flushing memtables and deleting the oldest journal. More journals only
/// accumulate if a column family without SSTs prevents fjall from deleting the old ones.
const JOURNALS_MAX: usize = if cfg!(test) { 1 } else { 10 };

/// The engine re-estimates the size of the largest pending compaction each time this many bytes
/// have been written.
const ESTIMATE_INTERVAL_BYTES: u64 = 8 << 20;

/// How often a stalled writer checks whether flushes and compactions have caught up. The writer has
/// to poll, because fjall's background threads send no notifications.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A writer that is stalled on too many L0 runs resumes after this many consecutive polls find no
/// running compaction. Without a compaction, L0 would never shrink.
const IDLE_POLLS: u32 = 200;

/// The number of spare fjall worker threads. The engine also starts one worker for flushes and one
/// worker per concurrent compaction.
///
/// fjall's first worker never runs a compaction. When it dequeues a compaction request, it puts the
/// request back in the queue. It therefore busy-loops if no other worker is free to take the
/// request. A spare worker takes the request and sleeps until the throttle lets the compaction run
/// (`throttle.rs`).
const SPARE_WORKERS: usize = 3;

/// An [`Engine`] backed by fjall.
pub struct FjallEngine {
    core: Arc<Core>,
    /// Serializes writes. A writer publishes a snapshot after its batch, and that snapshot must not
    /// include part of another writer's batch.
    write_lock: Mutex<()>,
    published: ArcSwap<FjallSnapshot>,
    samples: Samples,
    /// When the number of journals (WAL files) exceeds this threshold, the engine forces a flush so
    /// that fjall can delete the old journals. The threshold is normally `JOURNALS_MAX`. A forced
    /// flush temporarily raises it to the current count, so that the following writes do not each
    /// force another flush.
    journal_threshold: AtomicUsize,
    /// The estimated size in bytes of the largest pending compaction. The value is cached for
    /// [`Engine::headroom`] and refreshed periodically.
    largest_compaction: AtomicU64,
    batches: AtomicU64,
    batch_bytes: AtomicU64,
    syncs: AtomicU64,
}

/// State shared by the engine, its snapshots and its iterators. The database closes once the engine
/// and all snapshots and iterators have been dropped.
struct Core {
    path: PathBuf,
    database: Database,
    keyspaces: [Keyspace; ColumnFamily::ALL.len()],
    journals: JournalSyncer,
    throttle: Arc<Throttle>,
    poison: Poison,
    /// The memory limit for all memtables combined.
    memtables_bytes: u64,
}

impl Drop for Core {
    /// Cancels compactions that are waiting for disk space. fjall joins its background threads when
    /// the database closes, so a waiting compaction would block the close forever.
    fn drop(&mut self) {
        self.throttle.close();
    }
}

/// A snapshot of the database.
struct FjallSnapshot {
    view: Arc<View>,
    core: Arc<Core>,
}

impl FjallEngine {
    /// Opens the database in `dir`, creating it if it is missing.
    ///
    /// Opening replays the journal (fjall's WAL). Replay stops at the first record that is
    /// truncated or has unwritten sectors. Such a record was never fsynced, so neither it nor any
    /// later record was acknowledged as durable. Any other corruption is an error, provided that
    /// fjall can distinguish it from a torn write.
    pub fn open(dir: &Path, options: &Options) -> Result<FjallEngine> {
        startup::prepare(dir)?;
        // fjall does not validate everything it reads, and can panic on corrupt files.
        let core = catch_unwind(|| Core::open(dir, options)).unwrap_or_else(|_| {
            Err(Error::Corrupt {
                path: dir.to_owned(),
                detail: "fjall panicked while reading its files".to_owned(),
            })
        })?;
        let core = Arc::new(core);
        let snapshot = FjallSnapshot { view: Arc::new(View::of(&core, None)), core: core.clone() };
        let engine = FjallEngine {
            core,
            write_lock: Mutex::default(),
            published: ArcSwap::from_pointee(snapshot),
            samples: Samples::default(),
            journal_threshold: AtomicUsize::new(JOURNALS_MAX),
            largest_compaction: AtomicU64::new(0),
            batches: AtomicU64::new(0),
            batch_bytes: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
        };
        engine.refresh_compaction_estimate();
        Ok(engine)
    }

    fn write_lock(&self) -> MutexGuard<'_, ()> {
        self.write_lock.lock().expect("write lock poisoned")
    }

    /// Takes a snapshot of all writes so far and publishes it to readers. The caller must hold
    /// `write_lock`.
    fn publish(&self) {
        let view = Arc::new(View::of(&self.core, Some(&self.published.load().view)));
        self.published.store(Arc::new(FjallSnapshot { view, core: self.core.clone() }));
    }

    /// Blocks until flushes and compactions have caught up far enough for fjall to apply `batch`
    /// without stalling.
    fn wait_for_background(&self, batch: &WriteBatch) -> Result<()> {
        let mut touched = [false; ColumnFamily::ALL.len()];
        for op in batch.ops() {
            let (Op::Put(cf, ..) | Op::Delete(cf, _)) = op;
            touched[*cf as usize] = true;
        }
        let mut touched = ColumnFamily::ALL.into_iter().filter(|cf| touched[*cf as usize]);
        touched.try_for_each(|cf| self.core.wait_for_background(cf))
    }

    /// Seals the memtables of the given column families and starts flushing them in the background.
    /// The caller must hold `write_lock`.
    fn rotate_memtables(&self, cfs: &[ColumnFamily]) -> Result<()> {
        // Sync the journal before flushing. A flush makes one column family's part of each batch
        // durable. If the rest of the batch were not durable in the journal, a crash could leave a
        // partial batch.
        self.sync()?;
        cfs.iter().try_for_each(|cf| {
            let rotated = self.core.keyspace(*cf).rotate_memtable();
            rotated.map(drop).map_err(|error| self.core.fail("memtable rotation", error))
        })
    }

    /// Makes fjall create a new SST in each given column family, even if its memtable is empty.
    /// Makes a no-op write to each column family and starts a background flush. The caller must
    /// hold `write_lock`.
    fn force_flush(&self, cfs: &[ColumnFamily]) -> Result<()> {
        let core = &*self.core;
        for &cf in cfs {
            core.wait_for_background(cf)?;
            let keyspace = core.keyspace(cf);
            let written = match self.published.load().get(cf, NOOP_KEY)? {
                Some(value) => keyspace.insert(NOOP_KEY, value),
                None => keyspace.remove(NOOP_KEY),
            };
            written.map_err(|error| core.fail("WAL write", error))?;
        }
        core.track_new_journals()?;
        self.publish();
        self.rotate_memtables(cfs)
    }

    /// Recomputes the cached size estimate of the largest pending compaction. Computing the
    /// estimate can block while fjall installs new SSTs, so [`Engine::headroom`] only reads the
    /// cached value.
    fn refresh_compaction_estimate(&self) {
        let largest = self.core.keyspaces.iter().map(|keyspace| {
            let version = ::fjall::AbstractTree::current_version(&keyspace.tree);
            let levels: Vec<u64> = version.iter_levels().map(|level| level.size()).collect();
            crate::compaction::largest(&levels)
        });
        self.largest_compaction.store(largest.max().unwrap_or(0), Ordering::Relaxed);
    }

    /// Forces a flush of all column families if too many journals (WAL files) have accumulated.
    /// After the flush, fjall can delete the old journals. The caller must hold `write_lock`.
    fn free_journals(&self) -> Result<()> {
        let journals = self.core.database.journal_count();
        if journals <= JOURNALS_MAX {
            self.journal_threshold.store(JOURNALS_MAX, Ordering::Relaxed);
        } else if self.journal_threshold.load(Ordering::Relaxed) < journals {
            self.journal_threshold.store(journals, Ordering::Relaxed);
            self.force_flush(&ColumnFamily::ALL)?;
        }
        Ok(())
    }
}

impl Engine for FjallEngine {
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
        self.wait_for_background(&batch)?;
        self.bound_memtables()?;

        // `PersistMode::Buffer` hands the journal data to the OS without an fsync. The batch then
        // survives a process crash, but not necessarily a machine crash.
        let mut out = OwnedWriteBatch::with_capacity(core.database.clone(), batch.len())
            .durability(Some(PersistMode::Buffer));
        let (bytes, to_owned) = (batch.bytes() as u64, batch.to_owned_fn());
        for op in batch.into_ops() {
            match op {
                Op::Put(cf, key, value) => {
                    out.insert(core.keyspace(cf), to_owned(key), to_owned(value))
                }
                Op::Delete(cf, key) => out.remove(core.keyspace(cf), to_owned(key)),
            }
        }
        out.commit().map_err(|error| core.fail("WAL write", error))?;
        core.track_new_journals()?;
        self.publish();
        self.batches.fetch_add(1, Ordering::Relaxed);
        let before = self.batch_bytes.fetch_add(bytes, Ordering::Relaxed);
        if before / ESTIMATE_INTERVAL_BYTES < (before + bytes) / ESTIMATE_INTERVAL_BYTES {
            self.refresh_compaction_estimate();
        }
        self.free_journals()
    }

    fn sync(&self) -> Result<()> {
        let core = &*self.core;
        core.poison.check()?;
        core.check_background()?;
        core.journals.sync().map_err(|error| core.fail("WAL fsync", ::fjall::Error::Io(error)))?;
        self.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn load(&self, cf: ColumnFamily, pairs: &mut Pairs<'_>) -> Result<()> {
        if load::write(self, cf, pairs, load::INGEST_THRESHOLD_BYTES)? {
            return Ok(());
        }
        let core = &*self.core;
        let failed = |error| core.fail("SST ingestion", error);
        let mut ingestion = core.keyspace(cf).start_ingestion().map_err(failed)?;
        for (key, value) in pairs {
            ingestion.write(key, value).map_err(failed)?;
        }
        let _guard = self.write_lock();
        // Ingested SSTs are durable immediately. Sync earlier writes first, so that a crash cannot
        // keep the loaded pairs and lose those writes.
        self.sync()?;
        ingestion.finish().map_err(failed)?;
        self.publish();
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        let core = &*self.core;
        core.poison.check()?;
        let guard = self.write_lock();
        self.rotate_memtables(&ColumnFamily::ALL)?;
        drop(guard);
        for cf in ColumnFamily::ALL {
            core.wait_until(|| core.keyspace(cf).sealed_memtable_count() == 0)?;
        }
        // The published snapshot still keeps the flushed memtables in memory. `force_flush`
        // replaces that snapshot. If old journals remain, flushing every column family also lets
        // fjall delete them.
        let _guard = self.write_lock();
        self.refresh_compaction_estimate();
        match core.database.journal_count() {
            1 => self.force_flush(&[ColumnFamily::Meta]),
            _ => self.force_flush(&ColumnFamily::ALL),
        }
    }

    fn compact(&self) -> Result<()> {
        self.flush()?;
        let core = &*self.core;
        for cf in ColumnFamily::ALL {
            crate::compaction::check_disk_space(&core.path, core.keyspace(cf).disk_space())?;
            core.keyspace(cf).major_compact().map_err(|error| core.fail("compaction", error))?;
        }
        // Replace the published snapshot, because it references the compaction's input SSTs and so
        // prevents their deletion.
        let _guard = self.write_lock();
        self.publish();
        Ok(())
    }

    fn approximate_size(&self, cf: ColumnFamily, range: &KeyRange) -> Result<u64> {
        self.core.poison.check()?;
        self.samples.bytes(&self.core, cf, range)
    }

    fn middle_key(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Option<Bytes>> {
        self.core.poison.check()?;
        let snapshot = self.published.load_full();
        self.samples.middle_key(&snapshot, cf, range)
    }

    fn headroom(&self) -> u64 {
        // Include the memtables, because flushing them also takes disk space.
        self.core.database.write_buffer_size() + self.largest_compaction.load(Ordering::Relaxed)
    }

    fn statistics(&self) -> Statistics {
        let database = &self.core.database;
        let sst_bytes: u64 = self.core.keyspaces.iter().map(Keyspace::disk_space).sum();
        let wal_bytes = wal_bytes(&self.core.path);
        Statistics {
            batches: self.batches.load(Ordering::Relaxed),
            batch_bytes: self.batch_bytes.load(Ordering::Relaxed),
            syncs: self.syncs.load(Ordering::Relaxed),
            disk_bytes: sst_bytes + wal_bytes,
            wal_bytes,
            memory_bytes: database.write_buffer_size(),
            cache_bytes: database.cache_size(),
            ..Statistics::default()
        }
    }
}

impl fmt::Debug for FjallEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallEngine").field("path", &self.core.path).finish_non_exhaustive()
    }
}

impl Snapshot for FjallSnapshot {
    fn get(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        self.core.poison.check()?;
        if KEY_BYTES_MAX < key.len() {
            return Ok(None); // an oversized key cannot exist, and would panic fjall
        }
        let found = self.core.read(|| Ok(self.view.get(cf, key)?))?;
        Ok(found.map(Bytes::from))
    }

    fn iter(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.core.poison.check()?;
        Ok(Box::new(FjallIter::new(self, cf, range)))
    }

    fn iter_bounded(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.core.poison.check()?;
        Ok(Box::new(FjallIter::new(self, cf, range).bounded()))
    }
}

impl fmt::Debug for FjallSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallSnapshot").field("path", &self.core.path).finish_non_exhaustive()
    }
}

impl Core {
    fn open(dir: &Path, options: &Options) -> Result<Core> {
        let failed = |error| convert_error("engine open", dir, error);
        let compactions_max = options.worker_threads.max(1);
        let throttle = Throttle::new(dir, compactions_max);
        let filter_throttle = Arc::clone(&throttle);
        let filters = move |keyspace: &str| -> Option<Arc<dyn Factory>> {
            let (throttle, keyspace) = (Arc::clone(&filter_throttle), keyspace.to_owned());
            Some(Arc::new(ThrottleFilterFactory { throttle, keyspace }))
        };
        let database = Database::builder(dir)
            .cache_size(options.cache_bytes)
            .worker_threads(1 + compactions_max + SPARE_WORKERS)
            .with_compaction_filter_factories(Arc::new(filters))
            .journal_compression(CompressionType::None)
            .open()
            .map_err(failed)?;
        let create = || {
            // Optimize for point reads, the store's most common operation: pin index and filter
            // blocks in memory, and add a hash index to data blocks.
            KeyspaceCreateOptions::default()
                .max_memtable_size(options.memtable_bytes)
                .compaction_strategy(Arc::new(
                    Leveled::default().with_table_target_size(options.sst_bytes),
                ))
                .data_block_hash_ratio_policy(HashRatioPolicy::all(1.33))
                .filter_block_pinning_policy(PinningPolicy::all(true))
                .index_block_pinning_policy(PinningPolicy::all(true))
                .data_block_compression_policy(if options.compression {
                    CompressionPolicy::new([
                        CompressionType::None,
                        CompressionType::None,
                        CompressionType::Lz4,
                    ])
                } else {
                    CompressionPolicy::disabled()
                })
        };
        let mut keyspaces = Vec::with_capacity(ColumnFamily::ALL.len());
        for cf in ColumnFamily::ALL {
            keyspaces.push(database.keyspace(cf.name(), create).map_err(failed)?);
        }
        throttle.register_keyspaces(&keyspaces);
        let keyspaces = keyspaces
            .try_into()
            .unwrap_or_else(|_| unreachable!("expected one keyspace per column family"));
        // fjall has fsynced the files in each keyspace directory, but not the parent directory that
        // lists the keyspaces.
        startup::sync_keyspaces(dir).map_err(|error| failed(::fjall::Error::Io(error)))?;
        let journals =
            JournalSyncer::new(dir).map_err(|error| failed(::fjall::Error::Io(error)))?;
        let (path, poison) = (dir.to_owned(), Poison::default());
        let memtables_bytes = options.memtables_bytes;
        Ok(Core { path, database, keyspaces, journals, throttle, poison, memtables_bytes })
    }

    fn keyspace(&self, cf: ColumnFamily) -> &Keyspace {
        &self.keyspaces[cf as usize]
    }

    /// Poisons the engine with `error` and returns the error to report to the caller.
    fn fail(&self, operation: &'static str, error: ::fjall::Error) -> Error {
        self.poison.set(convert_error(operation, &self.path, error))
    }

    /// Runs a read that may access SSTs, and reports a panic as corruption. fjall can panic on a
    /// corrupt block that its own validation does not catch.
    fn read<T>(&self, read: impl FnOnce() -> ::fjall::Result<T>) -> Result<T> {
        match catch_unwind(AssertUnwindSafe(read)) {
            Ok(Ok(found)) => Ok(found),
            Ok(Err(error)) => Err(self.fail("SST read", error)),
            Err(_) => {
                let detail = "fjall panicked while reading an SST".to_owned();
                Err(self.poison.set(Error::Corrupt { path: self.path.clone(), detail }))
            }
        }
    }

    /// Opens any journal (WAL file) that fjall has newly created, so that later syncs include that
    /// journal. Must be called after each write.
    fn track_new_journals(&self) -> Result<()> {
        let tracked = self.journals.track_new();
        tracked.map_err(|error| self.fail("WAL write", ::fjall::Error::Io(error)))
    }

    /// Blocks until flushes and compactions have caught up far enough for fjall to apply a write to
    /// `cf` without stalling.
    fn wait_for_background(&self, cf: ColumnFamily) -> Result<()> {
        let keyspace = self.keyspace(cf);
        let mut idle_polls = 0;
        self.wait_until(|| {
            // fjall only starts compactions after a flush. If no compaction is running, L0 cannot
            // shrink until more writes trigger the next flush. Stop waiting for L0 in that case, or
            // the writer would wait forever.
            idle_polls = if self.database.active_compactions() == 0 { idle_polls + 1 } else { 0 };
            keyspace.sealed_memtable_count() <= SEALED_MEMTABLES_MAX
                && (self.can_add_l0_run(cf) || IDLE_POLLS < idle_polls)
        })
    }

    /// Returns true if L0 of `cf` has room for another sorted run. Both the number of runs and
    /// their memory cost are limited. A read or compaction holds one data block of each run in
    /// memory, so runs with large values, and hence large blocks, reach the memory limit early.
    ///
    /// The memory limit is ignored while compactions are paused for lack of disk space. Writes must
    /// continue in that case, because deletes may be needed to free disk space.
    fn can_add_l0_run(&self, cf: ColumnFamily) -> bool {
        let version = ::fjall::AbstractTree::current_version(&self.keyspace(cf).tree);
        let runs = version.l0().run_count();
        if runs <= L0_COMPACTION_TRIGGER || L0_RUNS_MAX < runs {
            return runs <= L0_COMPACTION_TRIGGER;
        }
        let blocks = version.l0().iter().flat_map(|run| run.iter()).map(|table| {
            let metadata = &table.metadata;
            metadata.file_size / metadata.data_block_count.max(1)
        });
        blocks.sum::<u64>() <= self.memtables_bytes || !self.throttle.has_space()
    }

    /// Returns an error if fjall's background threads have died. As a side effect, hands fjall's
    /// buffered journal writes to the OS.
    fn check_background(&self) -> Result<()> {
        let checked = self.database.persist(PersistMode::Buffer);
        checked.map_err(|error| self.fail("background work", error))
    }

    /// Polls until `condition` returns true. Returns an error if fjall's background threads die
    /// first.
    fn wait_until(&self, mut condition: impl FnMut() -> bool) -> Result<()> {
        while !condition() {
            self.check_background()?;
            #[expect(
                clippy::disallowed_methods,
                reason = "fjall's threads send no notification to wait on"
            )]
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

/// Returns the disk space used by the journals (WAL files) in `dir`. fjall's own figure is too
/// high, because it includes space that is preallocated but unused.
fn wal_bytes(dir: &Path) -> u64 {
    let Ok(files) = fs::read_dir(dir) else {
        return 0;
    };
    files
        .flatten()
        .filter(|file| Path::new(&file.file_name()).extension().is_some_and(|name| name == "jnl"))
        .filter_map(|file| file.metadata().ok())
        .map(|metadata| metadata.len().min(metadata.blocks() * 512))
        .sum()
}

/// Converts a fjall error into an engine error.
fn convert_error(operation: &'static str, dir: &Path, error: ::fjall::Error) -> Error {
    use ::fjall::Error as E;
    let path = dir.to_owned();
    match error {
        E::Io(source) | E::Storage(LsmError::Io(source)) => match source.kind() {
            _ if is_disk_full(&source) => Error::DiskFull { path },
            // A truncated file or a corrupt length field produces these errors.
            io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => {
                Error::Corrupt { path, detail: format!("{operation}: {source}") }
            }
            _ => Error::Io { operation, path, source: Arc::new(source) },
        },
        E::Locked => Error::Locked { path, holder: "another process".to_owned() },
        E::InvalidVersion(Some(version)) => Error::Mismatch {
            path,
            detail: format!("was written by an unsupported version of fjall ({version:?})"),
        },
        // A background thread failed. fjall logs the cause but does not return it.
        E::Poisoned => Error::Io {
            operation: "background work",
            path,
            source: Arc::new(io::Error::other(
                "an engine background thread failed; see the log for the cause",
            )),
        },
        other => Error::Corrupt { path, detail: format!("{operation}: {other}") },
    }
}

#[cfg(test)]
mod tests;
