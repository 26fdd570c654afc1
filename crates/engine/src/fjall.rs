//! The default on-disk engine. It is built on fjall, an LSM tree written in Rust.
//!
//! Each directory holds one database with one fjall keyspace per column family. All keyspaces share
//! one WAL, which fjall calls the journal. Each write is appended to the journal and handed to the
//! OS, so a process crash loses nothing. [`Engine::sync`] fsyncs the journal.
//!
//! This module works around several limitations of fjall:
//!
//! - **Writers publish snapshots.** fjall advances its visible sequence number whenever a
//!   background thread installs SSTs, so a snapshot taken by a reader could see a partially applied
//!   batch. The engine therefore takes a snapshot after each write, while no batch is in flight.
//!   All readers share that snapshot until the next write. A reader only increments a reference
//!   count, and never waits for a manifest write (`view.rs`).
//! - **Write stalls happen outside fjall.** fjall waits for its background threads without noticing
//!   if they have died, for example on a full disk. A write that would stall in fjall waits in this
//!   module instead, so that dead threads are detected.
//! - **Flushed memtables are released promptly.** fjall keeps a flushed memtable until the next
//!   memtable fills up. Each flush therefore ends with a second, tiny flush of a no-op write. A
//!   concurrent reader delays the release until the following flush.
//! - **Old journals are deleted.** fjall keeps a journal until every column family with writes in
//!   that journal has an SST with newer data. If compaction removes all SSTs of a rarely written
//!   column family, this condition is never met and journals pile up. The engine therefore gives
//!   every column family a new SST by flushing a no-op write. It does so when there are too many
//!   journals, and at the end of a flush.
//! - **Compactions are throttled** to leave disk space and bandwidth for other writers
//!   (`throttle.rs`).
//! - **A failed fsync is never reported as a success**, either while running (`syncs.rs`) or after
//!   a restart (`journal.rs`, `startup.rs`, `manifest_repair.rs`).
//! - **Corruption is returned as a typed error**, and poisons the engine.
//!
//! Versions dropped by a compaction stay on disk until the next write or flush, because the
//! published snapshot still references them.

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

/// Writes stall while a column family has more sealed memtables than this. The value is below
/// fjall's own limit of four, because fjall blocks at that limit without checking that its threads
/// are alive.
const SEALED_MEMTABLES_MAX: usize = 2;

/// Writes stall while a column family has more L0 runs than this. The value is below fjall's own
/// limit of 30, because fjall blocks at that limit without checking that its threads are alive.
const L0_RUNS_MAX: usize = 26;

/// The number of L0 runs at which fjall starts a compaction.
const L0_COMPACTION_TRIGGER: usize = 4;

/// The key used for no-op writes. Rewriting its current value makes a memtable non-empty, so that a
/// flush produces an SST.
const NOOP_KEY: &[u8] = &[0];

/// The maximum number of journals in normal operation. Once the journals exceed 512 MiB, fjall
/// flushes the memtables that depend on the oldest journal and deletes that journal. A higher count
/// therefore means that a column family without SSTs is pinning old journals.
const JOURNALS_MAX: usize = if cfg!(test) { 1 } else { 10 };

/// The compaction size estimate is refreshed each time this many bytes have been written.
const ESTIMATE_INTERVAL_BYTES: u64 = 8 << 20;

/// How often a stalled writer polls the background threads' progress. fjall offers no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A stalled writer stops waiting for L0 to shrink after this many consecutive polls find no
/// running compaction.
const IDLE_POLLS: u32 = 200;

/// The number of extra worker threads, in addition to the flush worker and one worker per
/// concurrent compaction.
///
/// fjall's first worker only runs flushes. It puts compaction requests back in the queue, so it
/// busy-loops while all other workers are occupied. The spare workers dequeue those requests and
/// sleep until the compaction may run (`throttle.rs`).
const SPARE_WORKERS: usize = 3;

/// An [`Engine`] backed by fjall.
pub struct FjallEngine {
    core: Arc<Core>,
    /// Serializes writers, because a snapshot can only be published while no batch is in flight.
    write_lock: Mutex<()>,
    published: ArcSwap<FjallSnapshot>,
    samples: Samples,
    /// The engine next tries to free journals when the journal count exceeds this threshold.
    journal_threshold: AtomicUsize,
    /// The estimated size of the largest pending compaction, as of the last refresh.
    largest_compaction: AtomicU64,
    batches: AtomicU64,
    batch_bytes: AtomicU64,
    syncs: AtomicU64,
}

/// State shared by the engine, its snapshots and its iterators. The database closes when the last
/// of them is dropped.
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
    /// Cancels compactions that are waiting for disk space. Closing the database joins the
    /// background threads, and would hang on a waiting compaction.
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
    /// Opening replays the journal. Replay stops at the first record that is truncated or has a
    /// hole, because neither that record nor any later record was acknowledged as durable. Other
    /// corruption is an error, provided that fjall can distinguish it from a torn write.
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

    /// Publishes a snapshot of all writes so far. The caller must hold `write_lock`.
    fn publish(&self) {
        let view = Arc::new(View::of(&self.core, Some(&self.published.load().view)));
        self.published.store(Arc::new(FjallSnapshot { view, core: self.core.clone() }));
    }

    /// Blocks until fjall can apply the batch without stalling.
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
        // An SST is durable as soon as it is installed, but it holds only one column family's part
        // of each batch. Sync the journal first, so that a crash cannot leave a partial batch.
        self.sync()?;
        cfs.iter().try_for_each(|cf| {
            let rotated = self.core.keyspace(*cf).rotate_memtable();
            rotated.map(drop).map_err(|error| self.core.fail("memtable rotation", error))
        })
    }

    /// Forces a new SST in each given column family, by making a no-op write and flushing it in the
    /// background. The caller must hold `write_lock`.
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

    /// Refreshes the cached estimate of the largest pending compaction. [`Engine::headroom`] only
    /// reads the cached value, because computing the estimate blocks while fjall installs SSTs.
    fn refresh_compaction_estimate(&self) {
        let largest = self.core.keyspaces.iter().map(|keyspace| {
            let version = ::fjall::AbstractTree::current_version(&keyspace.tree);
            let levels: Vec<u64> = version.iter_levels().map(|level| level.size()).collect();
            crate::compaction::largest(&levels)
        });
        self.largest_compaction.store(largest.max().unwrap_or(0), Ordering::Relaxed);
    }

    /// Forces a flush if too many journals have accumulated, so that fjall can delete them. The
    /// caller must hold `write_lock`.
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

        // `Buffer` hands the data to the OS, so that only a machine crash can lose it.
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
        // Ingested SSTs are durable immediately, so earlier writes must be made durable first.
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
        // Replace the published snapshot, because it still pins the flushed memtables.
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
        // Replace the published snapshot, because it still pins the compaction's input SSTs.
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
        // Include the memtables, because they will be flushed and then compacted.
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
        // fjall has synced the contents of the keyspaces, but not their directory entries.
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

    /// Starts tracking any new journal that fjall has created. Must be called after each write.
    fn track_new_journals(&self) -> Result<()> {
        let tracked = self.journals.track_new();
        tracked.map_err(|error| self.fail("WAL write", ::fjall::Error::Io(error)))
    }

    /// Blocks until fjall can apply a write to `cf` without stalling.
    fn wait_for_background(&self, cf: ColumnFamily) -> Result<()> {
        let keyspace = self.keyspace(cf);
        let mut idle_polls = 0;
        self.wait_until(|| {
            // fjall only starts compactions after a flush. If no compaction is running, L0 will
            // never shrink, so let the writer continue and trigger the next flush.
            idle_polls = if self.database.active_compactions() == 0 { idle_polls + 1 } else { 0 };
            keyspace.sealed_memtable_count() <= SEALED_MEMTABLES_MAX
                && (self.can_add_l0_run(cf) || IDLE_POLLS < idle_polls)
        })
    }

    /// Returns true if `cf` can take another L0 run. The limit depends on memory use as well as on
    /// the run count. A read or compaction holds one block of each run in memory, and large values
    /// make blocks large.
    ///
    /// The memory limit is ignored while compactions are waiting for disk space, because further
    /// writes may be needed to free that space.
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

    /// Returns an error if fjall's background threads have died. Also hands all buffered writes to
    /// the OS.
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

/// Returns the disk space used by journal files. The size that fjall reports is too high, because
/// it includes unused preallocated space.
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
