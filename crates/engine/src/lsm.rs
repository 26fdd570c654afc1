//! The on-disk engine: an LSM tree without a WAL or a memtable of its own.
//!
//! The Raft log is the WAL, and the write buffer (`write_buffer.rs`) is the memtable. Each batch
//! that the write buffer drains is written to new SSTs, and is durable when the write returns.
//!
//! The state of the tree is an immutable [`Version`]. It lists the sorted runs of each column
//! family (`runs.rs`), and a run consists of slices of SSTs (`run.rs`). Flushes, range deletions,
//! bulk loads and compactions all work by committing a new version (`commit.rs`). `planner.rs`
//! decides what to compact, and `compactor.rs` runs the compactions.
//!
//! All I/O goes through [`runtime::Fs`].

mod caches;
mod commit;
mod compactor;
mod damage;
mod files;
mod garbage;
mod invariants;
mod manifest;
mod merge;
mod metadata;
pub mod offline;
mod planner;
pub mod rate;
mod run;
mod runs;
mod scrub;
mod snapshot;
mod space;
mod sst;
mod stage;
mod step;
mod summary;
mod table;
mod writer;

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
    vec,
};

use arc_swap::ArcSwap;
use lsm_tree::ValueType;
use runtime::fs::FileLock;
use types::{Bytes, KeyRange};

pub(crate) use self::sst::Miss;
#[cfg(fuzzing)]
pub use self::sst::fuzz::fuzz_sst;
use self::{
    commit::Committer,
    compactor::{Compactor, LEAD_THREADS_MAX, Step},
    damage::Damage,
    files::Files,
    planner::Load,
    rate::Chunk,
    runs::Runs,
    snapshot::LsmSnapshot,
    space::{Allowance, Purpose, Space},
    stage::{Stage, StageWriter},
    table::Entry,
    writer::{Output, write_tables},
};
use crate::{
    ColumnFamily, Engine, Error, Listener, Op, Options, Pairs, PerCf, Poison, Progress, Result,
    Scrubbed, Snapshot, Stager, Statistics, TableStatistics, WriteBatch, WriteRate, cpu_cache,
    middle::{EXACT_SCAN_BYTES_MAX, chunk_per_pair, middle_of, resolve_guess},
    open::Environment,
    write_buffer::CHANGE_OVERHEAD,
};

/// The runs of all column families at one point in time.
type Version = PerCf<Runs>;

/// The on-disk part of the LSM engine. It must be used behind a write buffer, because it only
/// accepts batches in the order in which a write buffer drains them.
pub(crate) struct Lsm {
    core: Arc<Core>,
    compactors: Vec<JoinHandle<()>>,
    syncs: AtomicU64,
}

/// State shared by the engine, its compaction threads, its snapshots and its iterators.
struct Core {
    dir: PathBuf,
    files: Files,
    current: ArcSwap<Version>,
    committer: Mutex<Committer>,
    compactor: Compactor,
    space: Space,
    stages: types::sync::Mutex<BTreeMap<String, Stage>>,
    scrub_position: types::sync::Mutex<scrub::Position>,
    poison: Poison,
    /// The statistics of the current version.
    tables: ArcSwap<PerCf<TableStatistics>>,
    /// The temporary disk space that a compaction of the current version can need.
    headroom: AtomicU64,
    _lock: FileLock,
    /// Fields are dropped in order, so this one must follow the lock.
    _close_signal: Option<std::sync::mpsc::Sender<()>>,
}

impl Core {
    fn version(&self) -> Arc<Version> {
        self.current.load_full()
    }

    fn damage(&self) -> &Damage {
        &self.files.caches.damage
    }

    /// Runs `operation` unless the engine is poisoned, and poisons the engine if it fails fatally.
    fn checked<T>(&self, operation: impl FnOnce() -> Result<T>) -> Result<T> {
        self.poison.check()?;
        operation().map_err(|error| match error {
            Error::DiskFull { .. } | Error::NotInMemory | Error::Interrupted => error,
            Error::CorruptData { .. } => {
                self.compactor.notify();
                error
            }
            error => self.poison.set(error),
        })
    }

    /// Runs a flush or a bulk load, and deletes its SSTs if they do not all fit on the disk.
    fn checked_write(&self, write: impl FnOnce() -> Result<()>) -> Result<()> {
        let written = runtime::blocking::allow(|| self.checked(write));
        if let Err(Error::DiskFull { .. }) = written {
            self.space.was_full.store(true, Ordering::Relaxed);
            while self.delete_replaced_files() {}
            self.compactor.set_load(Load::Quiet);
        }
        written
    }

    /// Writes a drained batch to SSTs and commits them together with its range deletions.
    fn flush(&self, batch: WriteBatch) -> Result<()> {
        let options = &self.files.options;
        let buffered_bytes = (batch.bytes() + batch.len() * CHANGE_OVERHEAD) as u64;
        self.compactor.record(|meter, now, load| {
            meter.start_flush(now, batch.bytes() as u64, buffered_bytes, load)
        });
        if buffered_bytes >= options.memtable_bytes / 2 {
            self.compactor.set_load(Load::Busy);
        }

        let mut chunk = Chunk::default();
        let mut on_progress = |bytes| {
            if let Some(bytes) = chunk.add(bytes) {
                self.compactor.record(|meter, now, _| meter.on_flushed(now, bytes));
            }
        };
        let flushed =
            self.wait_at_run_limit().and_then(|()| self.commit_batch(batch, &mut on_progress));
        self.compactor.record(|meter, now, _| meter.finish_flush(now));
        self.measure_debt(&ColumnFamily::ALL);
        flushed
    }

    /// Writes and commits a sorted batch. `on_progress` receives the size of each written pair.
    fn commit_batch(&self, batch: WriteBatch, on_progress: &mut dyn FnMut(u64)) -> Result<()> {
        self.files.with_sequence(|seqno| self.write_batch(batch, seqno, on_progress))
    }

    /// Returns the size at which a flush starts another SST. An SST keeps its disk space until the
    /// sweep has passed its last key, so a flush writes several while the sweep is behind.
    fn flushed_sst_bytes(&self) -> u64 {
        const PARTS: u64 = 4;
        let Options { sst_bytes, memtable_bytes, .. } = self.files.options;
        let is_behind = self.compactor.write_rate().limit.is_some();
        if is_behind { (memtable_bytes / PARTS).min(sst_bytes) } else { 2 * sst_bytes }
    }

    fn write_batch(
        &self,
        batch: WriteBatch,
        seqno: u64,
        on_progress: &mut dyn FnMut(u64),
    ) -> Result<()> {
        let sst_bytes = self.flushed_sst_bytes();
        let mut allowance = self.space.admit_flush(&batch);
        let mut ops = batch.into_ops().into_iter();
        let mut changes = Vec::new();
        for cf in ColumnFamily::ALL {
            let mut deleted = Vec::new();
            let is_range = |op: &Op| op.cf() == cf && matches!(op, Op::DeleteRange(..));
            while let Some(Op::DeleteRange(_, range)) = next_op_if(&mut ops, is_range) {
                deleted.push(range);
            }

            let entries = std::iter::from_fn(|| next_op_if(&mut ops, |op| op.cf() == cf)).map(
                |op| match op {
                    Op::Put(_, key, value) => put_entry(key, value, seqno),
                    Op::Delete(_, key) => Entry::new_tombstone(key, seqno),
                    Op::DeleteRange(..) => panic!("range deletions must precede point writes"),
                },
            );
            let entries = entries.inspect(|entry| on_progress(table::entry_bytes(entry)));
            let mut entries = entries.map(|entry| allowance.admit(&self.space, entry));
            let slices = write_tables(&self.files, Output::flushed(cf, sst_bytes), &mut entries)?;
            changes.push((cf, deleted, slices));
        }
        assert!(ops.next().is_none(), "a batch must be sorted by column family");

        // Publish the changes to all column families in one commit.
        self.commit(|version, conflicts| {
            for (cf, deleted, slices) in changes {
                let runs = &mut version[cf as usize];
                let conflicts = &mut conflicts[cf as usize];
                for range in &deleted {
                    runs.delete_range(range);
                }
                for ranges in conflicts.iter_mut() {
                    ranges.extend_from_slice(&deleted);
                }
                self.add_tables(runs, conflicts, slices)?;
            }
            Ok(())
        })
    }

    /// Writes sorted pairs to SSTs and commits them.
    fn load(&self, cf: ColumnFamily, pairs: &mut Pairs<'_>) -> Result<()> {
        self.compactor.set_load(Load::Busy);
        self.wait_at_run_limit()?;

        let output = Output::loaded(cf, self.files.options.sst_bytes);
        self.files.with_sequence(|seqno| {
            let mut allowance = Allowance::new(Purpose::NewData);
            let mut entries = pairs
                .map(|(key, value)| allowance.admit(&self.space, put_entry(key, value, seqno)));
            let slices = write_tables(&self.files, output, &mut entries)?;
            self.commit(|version, conflicts| {
                self.add_tables(&mut version[cf as usize], &mut conflicts[cf as usize], slices)
            })
        })?;
        self.measure_debt(&[cf]);
        Ok(())
    }
}

/// Takes the next operation if it meets the `condition`. Also prefetches a later one, because the
/// write buffer stores keys and values in their order of arrival.
fn next_op_if(ops: &mut vec::IntoIter<Op>, condition: impl FnOnce(&Op) -> bool) -> Option<Op> {
    // Writing this many entries takes longer than a load from memory.
    const DISTANCE: usize = 8;

    match ops.as_slice().get(DISTANCE) {
        Some(Op::Put(_, key, value)) => {
            cpu_cache::prefetch::<[u8]>(key);
            cpu_cache::prefetch::<[u8]>(value);
        }
        Some(Op::Delete(_, key)) => cpu_cache::prefetch::<[u8]>(key),
        Some(Op::DeleteRange(..)) | None => {}
    }
    if ops.as_slice().first().is_some_and(condition) { ops.next() } else { None }
}

/// Returns the SST entry for a put. This engine orders entries by the age of their runs. `seqno`
/// serves [`Snapshot::since`].
fn put_entry(key: Bytes, value: Bytes, seqno: u64) -> Entry {
    Entry::from_components(key, value, seqno, ValueType::Value)
}

impl Lsm {
    /// Opens the engine in `dir`, and starts its compaction threads. Creates the engine if it is
    /// missing.
    pub(crate) fn open(env: &Environment, dir: &Path, options: &Options) -> Result<Lsm> {
        let core = Arc::new(Core::open(env, dir, options)?);
        let mut lsm = Lsm { core, compactors: Vec::new(), syncs: AtomicU64::new(0) };
        if !env.has_threads {
            return Ok(lsm);
        }

        for _ in 0..options.worker_threads.min(LEAD_THREADS_MAX) {
            let core = lsm.core.clone();
            let thread = runtime::task::spawn("compaction", move || {
                core.poison.catch_panic("compaction", || core.run_compactions());
            });
            lsm.compactors.push(thread.map_err(|error| Error::io("thread creation", dir, error))?);
        }
        Ok(lsm)
    }

    /// Describes the first invariant that the current version violates, if any.
    pub(crate) fn check_invariants(&self) -> Result<(), String> {
        invariants::check_invariants(&self.core.version(), &self.core.files)
    }

    /// Merges or commits a compaction step in each column family. Returns false if none is due.
    pub(crate) fn advance_compactions(&self) -> Result<bool> {
        Ok(self.core.checked(|| self.core.advance_each_cf())? == Step::Done)
    }

    /// Deletes some of the replaced SSTs that nothing reads. Returns true if there were any.
    pub(crate) fn delete_replaced_files(&self) -> bool {
        self.core.delete_replaced_files()
    }
}

impl Drop for Lsm {
    fn drop(&mut self) {
        if !self.core.compactor.has_threads {
            return;
        }

        self.core.compactor.close();
        for thread in self.compactors.drain(..) {
            // The panic hook has already reported any panic.
            drop(thread.join());
        }
        while self.core.delete_replaced_files() {}
    }
}

impl Engine for Lsm {
    fn inner(&self) -> Option<&dyn Engine> {
        None
    }

    fn snapshot(&self) -> Result<Arc<dyn Snapshot>> {
        self.core.poison.check()?;
        Ok(Arc::new(LsmSnapshot::new(self.core.clone())))
    }

    /// Durably applies a batch. The operations must be sorted by column family. Within a column
    /// family, the range deletions must come first, followed by distinct keys in ascending order.
    fn write(&self, batch: WriteBatch) -> Result<()> {
        self.core.checked_write(|| if batch.is_empty() { Ok(()) } else { self.core.flush(batch) })
    }

    /// Unlike a flush, this never waits for compactions.
    fn write_through(&self, batch: WriteBatch) -> Result<()> {
        self.core.checked_write(|| self.core.commit_batch(batch, &mut |_| {}))
    }

    fn write_rate(&self) -> WriteRate {
        self.core.compactor.write_rate()
    }

    fn sync(&self) -> Result<()> {
        self.core.poison.check()?;
        self.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Reports that no write is pending, because every write is durable when it returns.
    fn progress(&self) -> Progress {
        Progress { written: 0, durable: 0 }
    }

    fn check_poison(&self) -> Result<()> {
        self.core.poison.check()
    }

    fn load(&self, cf: ColumnFamily, pairs: &mut Pairs<'_>) -> Result<()> {
        self.core.checked_write(|| self.core.load(cf, pairs))
    }

    fn stage(&self, name: &str) -> Result<Option<Box<dyn Stager>>> {
        self.core.poison.check()?;
        Ok(Some(Box::new(StageWriter::new(self.core.clone(), name)?)))
    }

    fn staged(&self) -> Vec<String> {
        self.core.stages.lock().keys().cloned().collect()
    }

    fn ingest(&self, name: &str, ranges: &[(ColumnFamily, KeyRange)]) -> Result<()> {
        self.core.ingest(name, ranges)
    }

    fn unstage(&self, name: &str) -> Result<()> {
        self.core.checked(|| self.core.unstage(name))
    }

    fn scrub(&self, bytes_max: u64) -> Result<Scrubbed> {
        self.core.checked(|| self.core.scrub(bytes_max))
    }

    fn check_files(&self) -> runtime::file_guard::Outcomes {
        let discoveries = self.core.damage().discoveries();
        let outcomes = self.core.files.check();
        if self.core.damage().discoveries() > discoveries {
            self.core.compactor.notify();
        }
        outcomes
    }

    fn delete_orphans(&self) -> Result<()> {
        self.core.delete_orphans()
    }

    fn durable_snapshot(&self) -> Result<Option<Arc<dyn Snapshot>>> {
        self.snapshot().map(Some)
    }

    fn finish_compactions(&self, time_limit: Duration) -> Result<()> {
        self.core.checked(|| self.core.finish_compactions(time_limit))
    }

    /// Deletes the replaced SSTs that no snapshot reads. There is no memtable to flush.
    fn flush(&self) -> Result<()> {
        self.core.delete_replaced_files();
        self.core.poison.check()
    }

    fn compact(&self) -> Result<()> {
        self.core.compact_all()
    }

    fn approximate_size(&self, cf: ColumnFamily, range: &KeyRange) -> Result<u64> {
        self.core.checked(|| Ok(runs::size(self.core.version()[cf as usize].all(), range)?.bytes))
    }

    fn middle_key(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Option<Bytes>> {
        let mut iter = self.snapshot()?.iter(cf, range)?;
        let mut chunks =
            self.core.checked(|| runs::samples(self.core.version()[cf as usize].all(), range))?;
        if chunks.iter().map(|chunk| chunk.bytes).sum::<u64>() <= EXACT_SCAN_BYTES_MAX {
            chunks = chunk_per_pair(&mut *iter)?;
        }
        resolve_guess(&mut *iter, &middle_of(&chunks))
    }

    fn headroom(&self) -> u64 {
        self.core.headroom.load(Ordering::Relaxed)
    }

    fn reclaim_space(&self) {
        self.core.compactor.set_load(Load::Quiet);
    }

    fn postpone_compactions(&self) {
        self.core.compactor.postpone();
    }

    fn pacer(&self) -> Option<&Arc<crate::Pacer>> {
        Some(&self.core.files.caches.pacer)
    }

    fn block_cache_loan(&self) -> Option<crate::CacheLoan> {
        let caches = Arc::clone(&self.core.files.caches);
        Some(Box::new(move |bytes| caches.set_spare_row_bytes(bytes)))
    }

    fn on_compaction(&self, listener: Listener) {
        self.core.compactor.listener.get_or_init(|| listener);
    }

    fn statistics(&self) -> Statistics {
        let caches = &self.core.files.caches;
        Statistics {
            syncs: self.syncs.load(Ordering::Relaxed),
            disk_bytes: self.core.files.disk_bytes(),
            stale_key_bytes: self.core.files.stale_key_bytes(),
            cache_bytes: caches.bytes(),
            block_cache: caches.blocks.statistics(),
            index_cache: caches.indexes.statistics(),
            tables: Some(**self.core.tables.load()),
            ..Statistics::default()
        }
    }
}

impl fmt::Debug for Lsm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lsm").field("dir", &self.core.dir).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
