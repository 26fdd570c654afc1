//! The default engine on disk: fjall, an LSM tree in pure Rust.
//!
//! One database per folder, one keyspace per family, one journal for all of them. A write goes to the journal and
//! the operating system, so that the death of the process loses nothing; [`Engine::sync`] makes the journal
//! durable.
//!
//! fjall is young. What this file does beyond calling it:
//!
//! - **Snapshots are published, not taken.** fjall's visible sequence number also advances when a background
//!   thread installs tables, and can then pass a batch that is half applied. So the snapshot that readers get is
//!   taken once after every write, while no batch is under way, and handed out until the next one. It costs a
//!   reader one reference count, and no read waits for a list of tables that is being saved (`view.rs`).
//! - **Writers wait here, not inside.** fjall waits for its background threads without noticing that they died
//!   (say, of a full disk). A write that would have to wait does so before it enters fjall, where it sees that.
//! - **What was flushed leaves the memory**, which fjall puts off until the next memtable is full: a flush ends with one
//!   of a key that is written again as it is. Who has read meanwhile holds it back until the flush after that.
//! - **Journals are freed.** fjall keeps one until the tables of each family that it concerns have something newer. Those of
//!   a family that is written rarely may have merged away to nothing: then there is nothing newer, and all journals stay. So
//!   above a number of them, and at the end of a flush, every family gets a new table with a key that is written again as it
//!   is.
//! - **Merges leave the disk to others**: room on it, and its time (`merges.rs`).
//! - **A sync that has failed is never taken for a good one** (`syncs.rs`), nor after a restart (`journal.rs`,
//!   `start.rs`, `rewritten.rs`).
//! - **Damage is a typed error**, and the first one poisons the engine.
//!
//! Versions that a compaction has merged away stay on disk while the published snapshot is older, that is until
//! the next write or flush.

mod growing;
mod iter;
mod journal;
mod manifest;
mod memtables;
mod merges;
mod removed;
mod rewritten;
mod size;
mod start;
mod syncs;
mod view;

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
    merges::{Filters, Merges},
    size::Samples,
    syncs::Syncs,
    view::View,
};
use crate::{
    Engine, Error, Family, Iter, KEY_BYTES_MAX, Op, Options, Pairs, Result, Snapshot, Statistics,
    WriteBatch, error::is_disk_full, load, poison::Poison,
};

/// fjall's own bound is four memtables that wait to become tables; there it stops without looking at its threads.
const SEALED_MEMTABLES_MAX: usize = 2;

/// Likewise: fjall stops at thirty runs of tables that overlap.
const RUNS_MAX: usize = 26;

/// fjall merges runs from four on.
const RUNS_MIN: usize = 4;

/// A key of which is written again what is there, for a new table.
const REPEATED: &[u8] = &[0];

/// With more journals than this one of the families holds them back: above 512 MiB fjall itself makes tables of what is in
/// memory and still needs the oldest.
const JOURNALS_MAX: usize = if cfg!(test) { 1 } else { 10 };

/// Bytes of writes between two looks at what merges will need.
const LOOK_BYTES: u64 = 8 << 20;

/// How often a writer looks whether the background threads have caught up: fjall tells nobody.
const POLL: Duration = Duration::from_millis(1);

/// After so many polls in a row without a merge, a writer concludes that none is about to start.
const IDLE_POLLS: u32 = 200;

/// Workers beyond those that may merge at once. fjall's first worker only flushes: it puts requests to merge back into the
/// queue, and spins on them for as long as all other workers are busy. Spare workers take the requests, and sleep (`merges.rs`).
const SPARE_WORKERS: usize = 3;

/// The engine.
pub struct FjallEngine {
    core: Arc<Core>,
    /// Writers take turns: publishing needs a moment at which no batch is under way.
    writing: Mutex<()>,
    published: ArcSwap<FjallSnapshot>,
    samples: Samples,
    /// With more journals than this they are freed again.
    journals_allowed: AtomicUsize,
    /// Bytes of the largest merge that was due when somebody looked.
    largest_merge: AtomicU64,
    batches: AtomicU64,
    batch_bytes: AtomicU64,
    syncs: AtomicU64,
}

/// What engine, snapshots and iterators share; the database is closed with the last of them.
struct Core {
    path: PathBuf,
    database: Database,
    keyspaces: [Keyspace; Family::ALL.len()],
    journals: Syncs,
    merges: Arc<Merges>,
    poison: Poison,
    /// Memory that all memtables together may take.
    memtables_bytes: u64,
}

impl Drop for Core {
    /// Closing the database waits for its threads, and those may wait for room.
    fn drop(&mut self) {
        self.merges.close();
    }
}

/// A view of the database.
struct FjallSnapshot {
    view: Arc<View>,
    core: Arc<Core>,
}

impl FjallEngine {
    /// Opens the database in `dir`, creating it if it is missing.
    ///
    /// Replays the journal. A record that ends in the middle, or has a hole, is dropped with all that follow: nobody was told
    /// that it is durable. Other damage is refused where fjall can tell it from that.
    pub fn open(dir: &Path, options: &Options) -> Result<FjallEngine> {
        start::prepare(dir)?;
        // fjall trusts parts of what it reads and panics where they are damaged.
        let core = catch_unwind(|| Core::open(dir, options)).unwrap_or_else(|_| {
            Err(Error::Corrupt {
                path: dir.to_owned(),
                detail: "fjall can't make sense of its files".to_owned(),
            })
        })?;
        let core = Arc::new(core);
        let snapshot = FjallSnapshot { view: Arc::new(View::of(&core, None)), core: core.clone() };
        let engine = FjallEngine {
            core,
            writing: Mutex::default(),
            published: ArcSwap::from_pointee(snapshot),
            samples: Samples::default(),
            journals_allowed: AtomicUsize::new(JOURNALS_MAX),
            largest_merge: AtomicU64::new(0),
            batches: AtomicU64::new(0),
            batch_bytes: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
        };
        engine.look_at_levels();
        Ok(engine)
    }

    fn writing(&self) -> MutexGuard<'_, ()> {
        self.writing.lock().expect("no writer panics")
    }

    /// Lets new readers see what was written. The caller holds `writing`.
    fn publish(&self) {
        let view = Arc::new(View::of(&self.core, Some(&self.published.load().view)));
        self.published.store(Arc::new(FjallSnapshot { view, core: self.core.clone() }));
    }

    /// Returns when fjall will take the batch without waiting for its threads.
    fn wait_for_background(&self, batch: &WriteBatch) -> Result<()> {
        let mut touched = [false; Family::ALL.len()];
        for op in batch.ops() {
            let (Op::Put(family, ..) | Op::Delete(family, _)) = op;
            touched[*family as usize] = true;
        }
        let mut touched = Family::ALL.into_iter().filter(|family| touched[*family as usize]);
        touched.try_for_each(|family| self.core.wait_for_background(family))
    }

    /// Has the memtables of these families become tables, in the background. The caller holds `writing`.
    fn rotate(&self, families: &[Family]) -> Result<()> {
        // Tables are durable at once, and so have to be all batches of which they have something.
        self.sync()?;
        families.iter().try_for_each(|family| {
            let rotated = self.core.keyspace(*family).rotate_memtable();
            rotated.map(drop).map_err(|error| self.core.fail("rotation of a memtable", error))
        })
    }

    /// Gives each of these families a new table, in the background. The caller holds `writing`.
    fn renew(&self, families: &[Family]) -> Result<()> {
        let core = &*self.core;
        for &family in families {
            core.wait_for_background(family)?;
            let keyspace = core.keyspace(family);
            let repeated = match self.published.load().get(family, REPEATED)? {
                Some(value) => keyspace.insert(REPEATED, value),
                None => keyspace.remove(REPEATED),
            };
            repeated.map_err(|error| core.fail("write of the journal", error))?;
        }
        core.follow_journal()?;
        self.publish();
        self.rotate(families)
    }

    /// Finds out what merges will need. Waits while tables are taken in, which a caller of [`Engine::headroom`] should not.
    fn look_at_levels(&self) {
        let largest = self.core.keyspaces.iter().map(|keyspace| {
            let version = ::fjall::AbstractTree::current_version(&keyspace.tree);
            let levels: Vec<u64> = version.iter_levels().map(|level| level.size()).collect();
            crate::merges::largest(&levels)
        });
        self.largest_merge.store(largest.max().unwrap_or(0), Ordering::Relaxed);
    }

    /// Sees to it that journals do not pile up. The caller holds `writing`.
    fn free_journals(&self) -> Result<()> {
        let journals = self.core.database.journal_count();
        if journals <= JOURNALS_MAX {
            self.journals_allowed.store(JOURNALS_MAX, Ordering::Relaxed);
        } else if self.journals_allowed.load(Ordering::Relaxed) < journals {
            self.journals_allowed.store(journals, Ordering::Relaxed);
            self.renew(&Family::ALL)?;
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
        let _turn = self.writing();
        let core = &*self.core;
        core.poison.check()?;
        batch.check()?;
        if batch.is_empty() {
            return Ok(());
        }
        self.wait_for_background(&batch)?;
        self.bound_memtables()?;

        // `Buffer`: handed to the operating system, so that only the machine's death can lose it.
        let mut out = OwnedWriteBatch::with_capacity(core.database.clone(), batch.len())
            .durability(Some(PersistMode::Buffer));
        let (bytes, own) = (batch.bytes() as u64, batch.owner());
        for op in batch.into_ops() {
            match op {
                Op::Put(family, key, value) => {
                    out.insert(core.keyspace(family), own(key), own(value))
                }
                Op::Delete(family, key) => out.remove(core.keyspace(family), own(key)),
            }
        }
        out.commit().map_err(|error| core.fail("write of the journal", error))?;
        core.follow_journal()?;
        self.publish();
        self.batches.fetch_add(1, Ordering::Relaxed);
        let before = self.batch_bytes.fetch_add(bytes, Ordering::Relaxed);
        if before / LOOK_BYTES < (before + bytes) / LOOK_BYTES {
            self.look_at_levels();
        }
        self.free_journals()
    }

    fn sync(&self) -> Result<()> {
        let core = &*self.core;
        core.poison.check()?;
        core.check_background()?;
        core.journals
            .sync()
            .map_err(|error| core.fail("sync of the journal", ::fjall::Error::Io(error)))?;
        self.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn load(&self, family: Family, pairs: &mut Pairs<'_>) -> Result<()> {
        if load::write(self, family, pairs, load::TABLE_BYTES_MIN)? {
            return Ok(());
        }
        let core = &*self.core;
        let failed = |error| core.fail("making of a table", error);
        let mut tables = core.keyspace(family).start_ingestion().map_err(failed)?;
        for (key, value) in pairs {
            tables.write(key, value).map_err(failed)?;
        }
        let _turn = self.writing();
        // The tables are durable at once, and what came before them has to be.
        self.sync()?;
        tables.finish().map_err(failed)?;
        self.publish();
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        let core = &*self.core;
        core.poison.check()?;
        let turn = self.writing();
        self.rotate(&Family::ALL)?;
        drop(turn);
        for family in Family::ALL {
            core.wait_until(|| core.keyspace(family).sealed_memtable_count() == 0)?;
        }
        // The published snapshot holds the memtables that have just become tables.
        let _turn = self.writing();
        self.look_at_levels();
        match core.database.journal_count() {
            1 => self.renew(&[Family::Meta]),
            _ => self.renew(&Family::ALL),
        }
    }

    fn compact(&self) -> Result<()> {
        self.flush()?;
        let core = &*self.core;
        for family in Family::ALL {
            crate::merges::check_room(&core.path, core.keyspace(family).disk_space())?;
            core.keyspace(family)
                .major_compact()
                .map_err(|error| core.fail("merging of the tables", error))?;
        }
        // The published snapshot holds the tables from before.
        let _turn = self.writing();
        self.publish();
        Ok(())
    }

    fn approximate_size(&self, family: Family, range: &KeyRange) -> Result<u64> {
        self.core.poison.check()?;
        self.samples.bytes(&self.core, family, range)
    }

    fn middle_key(&self, family: Family, range: &KeyRange) -> Result<Option<Bytes>> {
        self.core.poison.check()?;
        let snapshot = self.published.load_full();
        self.samples.middle_key(&snapshot, family, range)
    }

    fn headroom(&self) -> u64 {
        // What is in memory will be merged with the rest.
        self.core.database.write_buffer_size() + self.largest_merge.load(Ordering::Relaxed)
    }

    fn statistics(&self) -> Statistics {
        let database = &self.core.database;
        let tables: u64 = self.core.keyspaces.iter().map(Keyspace::disk_space).sum();
        let journal_bytes = journal_bytes(&self.core.path);
        Statistics {
            batches: self.batches.load(Ordering::Relaxed),
            batch_bytes: self.batch_bytes.load(Ordering::Relaxed),
            syncs: self.syncs.load(Ordering::Relaxed),
            disk_bytes: tables + journal_bytes,
            journal_bytes,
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
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.core.poison.check()?;
        if KEY_BYTES_MAX < key.len() {
            return Ok(None); // never stored, and fjall panics
        }
        let found = self.core.read(|| Ok(self.view.get(family, key)?))?;
        Ok(found.map(Bytes::from))
    }

    fn iter(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.core.poison.check()?;
        Ok(Box::new(FjallIter::new(self, family, range)))
    }

    fn iter_briefly(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.core.poison.check()?;
        Ok(Box::new(FjallIter::new(self, family, range).brief()))
    }
}

impl fmt::Debug for FjallSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallSnapshot").field("path", &self.core.path).finish_non_exhaustive()
    }
}

impl Core {
    fn open(dir: &Path, options: &Options) -> Result<Core> {
        let failed = |error| translate("opening of the engine", dir, error);
        let merges_max = options.worker_threads.max(1);
        let merges = Merges::new(dir, merges_max);
        let kept = Arc::clone(&merges);
        let filters = move |keyspace: &str| -> Option<Arc<dyn Factory>> {
            let (merges, keyspace) = (Arc::clone(&kept), keyspace.to_owned());
            Some(Arc::new(Filters { merges, keyspace }))
        };
        let database = Database::builder(dir)
            .cache_size(options.cache_bytes)
            .worker_threads(1 + merges_max + SPARE_WORKERS)
            .with_compaction_filter_factories(Arc::new(filters))
            .journal_compression(CompressionType::None)
            .open()
            .map_err(failed)?;
        let create = || {
            // Block indexes and filters stay in memory, and blocks carry a hash index: a point read is what the
            // store does most.
            KeyspaceCreateOptions::default()
                .max_memtable_size(options.memtable_bytes)
                .compaction_strategy(Arc::new(
                    Leveled::default().with_table_target_size(options.table_bytes),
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
        let mut keyspaces = Vec::with_capacity(Family::ALL.len());
        for family in Family::ALL {
            keyspaces.push(database.keyspace(family.name(), create).map_err(failed)?);
        }
        merges.begin(&keyspaces);
        let keyspaces =
            keyspaces.try_into().unwrap_or_else(|_| unreachable!("one keyspace per family"));
        // They are durable, but for their names.
        start::sync_keyspaces(dir).map_err(|error| failed(::fjall::Error::Io(error)))?;
        let journals = Syncs::new(dir).map_err(|error| failed(::fjall::Error::Io(error)))?;
        let (path, poison) = (dir.to_owned(), Poison::default());
        let memtables_bytes = options.memtables_bytes;
        Ok(Core { path, database, keyspaces, journals, merges, poison, memtables_bytes })
    }

    fn keyspace(&self, family: Family) -> &Keyspace {
        &self.keyspaces[family as usize]
    }

    /// Stops the engine after `error`.
    fn fail(&self, operation: &'static str, error: ::fjall::Error) -> Error {
        self.poison.set(translate(operation, &self.path, error))
    }

    /// Reads from tables. Damaged blocks that pass for sound ones make fjall panic here and there.
    fn read<T>(&self, read: impl FnOnce() -> ::fjall::Result<T>) -> Result<T> {
        match catch_unwind(AssertUnwindSafe(read)) {
            Ok(Ok(found)) => Ok(found),
            Ok(Err(error)) => Err(self.fail("read of a table", error)),
            Err(_) => {
                let detail = "fjall can't make sense of a table".to_owned();
                Err(self.poison.set(Error::Corrupt { path: self.path.clone(), detail }))
            }
        }
    }

    /// Takes note of a journal that fjall has begun, after each write.
    fn follow_journal(&self) -> Result<()> {
        let followed = self.journals.follow();
        followed.map_err(|error| self.fail("write of the journal", ::fjall::Error::Io(error)))
    }

    /// Returns when fjall will take a write to a family without waiting for its threads.
    fn wait_for_background(&self, family: Family) -> Result<()> {
        let keyspace = self.keyspace(family);
        let mut idle_polls = 0;
        self.wait_until(|| {
            // Only a flush starts merges. If none runs, waiting would never end: the writer goes on to the next flush.
            idle_polls = if self.database.active_compactions() == 0 { idle_polls + 1 } else { 0 };
            keyspace.sealed_memtable_count() <= SEALED_MEMTABLES_MAX
                && (self.runs_are_few(family) || IDLE_POLLS < idle_polls)
        })
    }

    /// Whether a family may have one more run of tables that overlap. Who reads them, a merge above all, has a block of each in
    /// memory, and a large value is a block. Nobody waits for merges that wait for room: writes may be what makes some.
    fn runs_are_few(&self, family: Family) -> bool {
        let version = ::fjall::AbstractTree::current_version(&self.keyspace(family).tree);
        let runs = version.l0().run_count();
        if runs <= RUNS_MIN || RUNS_MAX < runs {
            return runs <= RUNS_MIN;
        }
        let blocks = version.l0().iter().flat_map(|run| run.iter()).map(|table| {
            let about = &table.metadata;
            about.file_size / about.data_block_count.max(1)
        });
        blocks.sum::<u64>() <= self.memtables_bytes || !self.merges.have_room()
    }

    /// An error if fjall's threads have died. Everything that was written is handed to the operating system.
    fn check_background(&self) -> Result<()> {
        let checked = self.database.persist(PersistMode::Buffer);
        checked.map_err(|error| self.fail("background work", error))
    }

    /// Waits for fjall's threads to bring about `done`; an error if they have died.
    fn wait_until(&self, mut done: impl FnMut() -> bool) -> Result<()> {
        while !done() {
            self.check_background()?;
            #[expect(
                clippy::disallowed_methods,
                reason = "fjall's threads announce nothing that could be waited for"
            )]
            std::thread::sleep(POLL);
        }
        Ok(())
    }
}

/// Bytes of the journal files on disk. fjall counts the space that it has reserved without using it.
fn journal_bytes(dir: &Path) -> u64 {
    let Ok(files) = fs::read_dir(dir) else {
        return 0;
    };
    files
        .flatten()
        .filter(|file| Path::new(&file.file_name()).extension().is_some_and(|name| name == "jnl"))
        .filter_map(|file| file.metadata().ok())
        .map(|found| found.len().min(found.blocks() * 512))
        .sum()
}

/// Says in our words what fjall says in its.
fn translate(operation: &'static str, dir: &Path, error: ::fjall::Error) -> Error {
    use ::fjall::Error as E;
    let path = dir.to_owned();
    match error {
        E::Io(source) | E::Storage(LsmError::Io(source)) => match source.kind() {
            _ if is_disk_full(&source) => Error::DiskFull { path },
            // What a file that was cut short, or an absurd length in one, looks like to its reader.
            io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => {
                Error::Corrupt { path, detail: format!("{operation}: {source}") }
            }
            _ => Error::Io { operation, path, source: Arc::new(source) },
        },
        E::Locked => Error::Locked { path, holder: "another process".to_owned() },
        E::InvalidVersion(Some(version)) => Error::Mismatch {
            path,
            detail: format!("was written by another version of fjall ({version:?})"),
        },
        // A background thread has failed; it alone knew why, and has logged it.
        E::Poisoned => Error::Io {
            operation: "background work",
            path,
            source: Arc::new(io::Error::other(
                "a thread of the engine stopped; the log has its error",
            )),
        },
        other => Error::Corrupt { path, detail: format!("{operation}: {other}") },
    }
}

#[cfg(test)]
mod tests;
