//! An in-memory write buffer in front of the LSM tree, which is called the backing engine.
//!
//! A store can replay everything since the last sync from its Raft log, so writes need no other
//! WAL. They go to in-memory trees (`tree.rs`). Once enough writes have accumulated, the buffer is
//! drained. A drain writes the net changes to the backing engine as one sorted batch that contains
//! each key at most once, so overwritten and short-lived keys never reach the SSTs.
//!
//! The buffer is the LSM engine's only memtable, and a drain is that engine's flush.
//!
//! New writes go to a [`Layer`] on top of a snapshot of the backing engine. While that layer is
//! being drained, writes go to a second layer on top of the first. Each drain is one atomic batch,
//! so a crash preserves a prefix of all writes, as the engine contract requires.
//!
//! Iterators remember long runs of tombstones and expired values, and jump over them (`gaps.rs`).
//!
//! The buffer is also flushed to SSTs when writes stop, to release its memory, and soon after a
//! deletion, so that compactions can reclaim the space.

mod backing;
mod change;
mod deleted;
mod drain;
pub(crate) mod gaps;
mod layer;
mod lock_iter;
mod throttle;

use std::{
    borrow::Cow,
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    sync::{
        Arc, Condvar, Mutex, MutexGuard, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use arc_swap::ArcSwapOption;
use types::{Bytes, KeyRange, key::RangeSet};

use self::{
    backing::{BackingSnapshot, LockKeys},
    change::{Change, LOCK_CF},
    drain::{Frozen, unless_disk_full},
    gaps::{Gaps, SharedGaps, ViewGaps},
    layer::Layer,
};
use crate::{
    Caching, ColumnFamily, Engine, Error, Iter, Op, Pairs, PerCf, Poison, Progress, Result,
    SMALL_RANGE_BYTES, SMALL_RANGE_KEYS, Snapshot, Stalls, Statistics, WriteBatch, WriteRate,
    arena::Arena,
    batch::owned,
    load,
    open::Environment,
    or_if_corrupt,
    row_cache::RowCache,
    tree::{PREFETCH_KEYS, Tree},
    visible::Visible,
};

/// The memory used by a buffered put or delete in addition to its key and value. This covers the
/// tree entry, the entry's slot in a tree node and allocator overhead.
pub(crate) const CHANGE_OVERHEAD: usize = 128;

/// The amount of buffer capacity that a range deletion uses. This limits the number of buffered
/// ranges, which every read has to search.
const RANGE_DELETION_OVERHEAD: usize = 64 << 10;

/// An idle write buffer is only flushed to SSTs if at least this many bytes were written since the
/// last flush.
const IDLE_FLUSH_BYTES_MIN: usize = 1 << 20;

/// The number of snapshots between two batches from which reads count as frequent.
const FREQUENT_READS: usize = 32;

/// A range deletion, or a batch with more than this many operations, takes too long for any reader
/// to wait for it.
const LARGE_BATCH_OPS: usize = 256;

/// The size above which a batch may be written through to the backing engine. If a batch exceeds
/// both this size and the write buffer's capacity, the write call drains the buffer before it
/// returns. Draining temporarily holds three copies of the batch in memory. Blocking the caller
/// keeps it from adding another huge batch meanwhile, which could exhaust a small store's memory.
const WRITE_THROUGH_BYTES: usize = 16 << 20;

/// An [`Engine`] that buffers writes in memory before applying them to a backing engine.
pub(crate) struct WriteBuffer {
    core: Arc<Core>,
    drainer: Option<JoinHandle<()>>,
}

/// State shared by the write buffer and its drain thread. The drain thread moves buffered writes to
/// the backing engine in the background.
struct Core {
    env: Environment,
    engine: Arc<dyn Engine>,
    /// Records a panic of the drain thread. The backing engine records all other failures.
    poison: Poison,
    dir: PathBuf,
    /// The number of buffered bytes at which the drain thread writes the buffer to the backing
    /// engine.
    limit: usize,
    rows: Arc<RowCache>,
    shared: Arc<Shared>,
    /// An in-memory index of the keys in the backing engine's lock column family. The mutex is also
    /// held while draining the buffer and while replacing the backing engine snapshot, so that
    /// these operations never overlap.
    lock_keys: Mutex<LockKeys>,
    /// Held during [`Engine::write_through`], so that the buffer and the backing engine agree on
    /// the order of such writes.
    writing_through: Mutex<()>,
    published: ArcSwapOption<View>,
    /// A copy of the writer's state for [`Core::inspect`], while a large batch holds the lock.
    writer_copy: ArcSwapOption<Writer>,
    /// The sequence number of the last written batch. Readers compare it with the published
    /// snapshot's number to tell, without locking, whether that snapshot is up to date.
    last_written: AtomicU64,
    /// The sequence number of the last batch that is known to be durable.
    last_durable: AtomicU64,
    /// The approximate number of snapshots since the last batch, up to [`FREQUENT_READS`].
    reads: AtomicUsize,
    batches: AtomicU64,
    batch_bytes: AtomicU64,
}

/// The part of [`Core`] that the backing engine's compaction threads can reach. It does not include
/// the backing engine, so such a thread never closes its own engine.
struct Shared {
    writer: Mutex<Writer>,
    /// Wakes the drain thread when it has work to do or must shut down. Also wakes stalled writers
    /// when the buffer has room again.
    condvar: Condvar,
}

impl Shared {
    fn writer(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock().expect("writer lock poisoned")
    }
}

/// State protected by the writer lock.
struct Writer {
    newest: Layer,
    /// Locks and metadata are soon replaced, so they must not share chunks with user data.
    arenas: PerCf<Arena>,
    draining: Option<Frozen>,
    /// The gaps that hold for the current contents of the backing engine.
    gaps: SharedGaps,
    /// The time of the next drain, if the last one has found the disk full.
    retry_at: Option<Duration>,
    /// Whether callers wait while the disk is full.
    waits_for_space: bool,
    idle_check: Option<drain::IdleCheck>,
    /// Incremented whenever a drain or bulk load changes the contents of `newest.base`, the
    /// snapshot beneath the newest buffered changes. A writer uses this counter to detect that its
    /// earlier lookups in that snapshot are stale.
    generation: u64,
    /// The total size of the writes buffered since the last drain started. Overwritten values still
    /// count, so that this size also bounds how much the store has to replay after a crash.
    bytes: usize,
    /// The total size of the writes since the last flush to SSTs, including overwritten values.
    unflushed: usize,
    /// Whether user data has been deleted since the last flush to SSTs.
    has_deletions: bool,
    /// How many more times a busy buffer may postpone the flush of those deletions.
    postponements: u32,
    /// Whether the backing engine has replaced SSTs that `newest.base` still reads.
    is_base_outdated: bool,
    number: u64,
    stalls: Stalls,
    is_closed: bool,
}

impl Writer {
    /// Returns a copy that shares the trees and has no arenas.
    fn copy(&self) -> Writer {
        let newest = self.newest.clone();
        let draining = self.draining.clone();
        let gaps = self.gaps.clone();
        Writer { newest, draining, gaps, arenas: Default::default(), ..*self }
    }

    /// Returns true if the unflushed writes are worth a flush before the buffer is full.
    fn wants_flush(&self) -> bool {
        self.unflushed >= IDLE_FLUSH_BYTES_MIN || self.has_deletions
    }

    /// Returns the capacity that the new and the frozen changes use.
    fn undrained_bytes(&self) -> usize {
        self.bytes + self.draining.as_ref().map_or(0, |frozen| frozen.bytes)
    }

    /// Returns the size of the keys and values not yet written to the backing engine.
    fn buffered_bytes(&self) -> u64 {
        self.newest.changes.bytes()
            + self.draining.as_ref().map_or(0, |frozen| frozen.layer.changes.bytes())
    }
}

/// A snapshot of the write buffer and its backing engine.
struct View {
    layer: Layer,
    /// The base of `layer`, if that is still being drained.
    frozen: Option<Arc<Layer>>,
    number: u64,
    rows: Arc<RowCache>,
    gaps: ViewGaps,
    this: Weak<View>,
}

impl View {
    fn new(writer: &Writer, rows: &Arc<RowCache>) -> Arc<View> {
        Arc::new_cyclic(|this| View {
            layer: writer.newest.clone(),
            frozen: writer.draining.as_ref().map(|frozen| Arc::clone(&frozen.layer)),
            number: writer.number,
            rows: Arc::clone(rows),
            gaps: writer.gaps.view(),
            this: this.clone(),
        })
    }

    /// Returns an iterator that uses the gaps. `visible` is a constructor of [`Visible`].
    fn open(
        &self,
        cf: ColumnFamily,
        range: &KeyRange,
        visible: fn(Box<dyn Iter>) -> Visible,
    ) -> Result<Box<dyn Iter>> {
        let this = self.this.upgrade().expect("a borrowed view should be alive");
        let entries = self.layer.entries(cf, range, Caching::Fill)?;
        Ok(Box::new(visible(entries).with_gaps(Gaps::new(this, cf, range))))
    }
}

impl WriteBuffer {
    /// Creates a write buffer of `bytes` bytes in front of `engine`, which stores its files in
    /// `dir`.
    pub(crate) fn new(
        env: Environment,
        engine: Arc<dyn Engine>,
        dir: &Path,
        bytes: u64,
        row_cache_bytes: u64,
    ) -> Result<WriteBuffer> {
        let backing = BackingSnapshot::of(&*engine)?;
        let lock_keys = Mutex::new(backing.lock_keys());
        let newest = Layer::on(backing);
        let rows = Arc::new(RowCache::new(row_cache_bytes).lending_to(engine.block_cache_loan()));

        let writer = Writer {
            newest,
            arenas: Default::default(),
            draining: None,
            gaps: SharedGaps::default(),
            retry_at: None,
            waits_for_space: env.has_threads,
            idle_check: None,
            generation: 0,
            bytes: 0,
            unflushed: 0,
            has_deletions: false,
            postponements: drain::POSTPONEMENTS_MAX,
            // A compaction may finish before the listener below is registered.
            is_base_outdated: true,
            number: 0,
            stalls: Stalls::default(),
            is_closed: false,
        };
        let view = View::new(&writer, &rows);
        let core = Arc::new(Core {
            env,
            engine,
            poison: Poison::default(),
            dir: dir.to_owned(),
            limit: usize::try_from(bytes.max(1)).unwrap_or(usize::MAX),
            rows,
            shared: Arc::new(Shared { writer: Mutex::new(writer), condvar: Condvar::new() }),
            lock_keys,
            writing_through: Mutex::default(),
            published: ArcSwapOption::new(Some(view)),
            writer_copy: ArcSwapOption::empty(),
            last_written: AtomicU64::new(0),
            last_durable: AtomicU64::new(0),
            reads: AtomicUsize::new(0),
            batches: AtomicU64::new(0),
            batch_bytes: AtomicU64::new(0),
        });

        let weak = Arc::downgrade(&core.shared);
        core.engine.on_compaction(Box::new(move || {
            if let Some(shared) = weak.upgrade() {
                shared.writer().is_base_outdated = true;
                shared.condvar.notify_all();
            }
        }));

        if !core.env.has_threads {
            return Ok(WriteBuffer { core, drainer: None });
        }
        let drainer = runtime::task::spawn("write-buffer", {
            let core = core.clone();
            move || {
                // An error poisons the backing engine, which then reports it from every call.
                core.poison.catch_panic("write-buffer", || drop(core.run_drain_loop()));
                // Wake stalled writers, so that they see the error.
                drop(core.shared.writer.lock());
                core.shared.condvar.notify_all();
            }
        });
        let drainer = drainer.map_err(|error| Error::io("thread creation", dir, error))?;
        Ok(WriteBuffer { core, drainer: Some(drainer) })
    }

    /// Runs the next task of the drain thread. Returns false if none is due.
    pub(crate) fn step(&self) -> Result<bool> {
        let task = self.core.next_task(&mut self.core.writer());
        self.core.run_task(task)?;
        Ok(!matches!(task, drain::Task::Wait(_)))
    }
}

impl Drop for WriteBuffer {
    /// Stops the drain thread and writes the remaining buffered changes to the backing engine.
    fn drop(&mut self) {
        let Some(drainer) = self.drainer.take() else { return };
        self.core.writer().is_closed = true;
        self.core.shared.condvar.notify_all();
        // The panic hook has already reported any panic.
        drop(drainer.join());

        // The remaining changes were never synced, so the caller cannot rely on them being durable.
        if let Err(error) = self.core.drain() {
            let dir = self.core.dir.display();
            tracing::warn!(%dir, %error, "cannot drain write buffer on close");
        }
    }
}

impl Core {
    fn writer(&self) -> MutexGuard<'_, Writer> {
        self.shared.writer()
    }

    /// Reads the writer's state without waiting for a large batch, which can hold the lock for over
    /// 100 ms. The Raft poller and the network threads check the engine's status periodically, and
    /// would otherwise stall the requests of all regions.
    ///
    /// A caller that arrives just before the batch publishes its copy can still wait.
    fn inspect<T>(&self, read: impl FnOnce(&Writer) -> T) -> T {
        match self.writer_copy.load_full() {
            Some(copy) => read(&copy),
            None => read(&self.writer()),
        }
    }

    fn check_poison(&self) -> Result<()> {
        self.poison.check()?;
        self.engine.check_poison()
    }

    /// Takes the drain lock. Fails if the drain thread has panicked, possibly with the lock held.
    fn lock_keys(&self) -> Result<MutexGuard<'_, LockKeys>> {
        self.poison.check()?;
        Ok(self.lock_keys.lock().expect("drain lock poisoned"))
    }

    /// Returns true if a batch of this size is written through to the backing engine.
    fn is_oversized(&self, bytes: usize) -> bool {
        bytes > WRITE_THROUGH_BYTES.max(2 * self.limit)
    }

    fn write(&self, batch: WriteBatch) -> Result<()> {
        self.check_poison()?;
        batch.check()?;
        if batch.is_empty() {
            return Ok(());
        }

        let count = batch.len();
        let bytes = batch.bytes();
        let charged = bytes + count * CHANGE_OVERHEAD;
        let (generation, mut in_base_flags) = self.find_locks_in_base(&batch)?;
        let mut writer = self.wait_for_capacity(&batch)?;

        // A published snapshot lets readers continue during the batch, but the batch must then copy
        // every tree node that it changes. While writes outnumber reads, a reader waits instead.
        let favours_reads = self.reads.swap(0, Ordering::Relaxed) >= count.min(FREQUENT_READS);
        let is_large = count > LARGE_BATCH_OPS || matches!(batch.ops(), [Op::DeleteRange(..)]);
        if is_large {
            self.publish(&writer);
        } else if !favours_reads && self.published.load().is_some() {
            self.published.store(None);
        }

        writer.number += 1;
        writer.bytes += charged;
        let wanted_flush = writer.wants_flush();
        writer.unflushed += charged;

        // The copy already counts the batch's size, so that `would_block` accounts for it.
        if is_large {
            self.writer_copy.store(Some(Arc::new(writer.copy())));
        }
        if writer.generation != generation {
            in_base_flags.clear(); // stale: a drain or bulk load ran after the lookups
        }
        self.buffer_batch(&mut writer, &batch, in_base_flags);

        self.last_written.store(writer.number, Ordering::Release);
        if favours_reads || is_large {
            self.publish(&writer);
        }

        // Dropping the copy frees the replaced tree nodes, so release the lock first.
        let copy = if is_large { self.writer_copy.swap(None) } else { None };
        let needs_drainer = writer.bytes >= self.limit || (!wanted_flush && writer.wants_flush());
        drop(writer);
        drop(copy);
        if needs_drainer {
            self.shared.condvar.notify_all();
        }

        self.batches.fetch_add(1, Ordering::Relaxed);
        self.batch_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if self.is_oversized(charged) {
            drop(batch);
            unless_disk_full(self.drain())?;
        }
        Ok(())
    }

    /// Applies `batch` to the newest layer and the row cache. `in_base_flags` comes from
    /// [`Core::find_locks_in_base`]. A lock without a flag is assumed to exist in the base.
    fn buffer_batch(&self, writer: &mut Writer, batch: &WriteBatch, in_base_flags: Vec<bool>) {
        let number = writer.number;
        let mut in_base_flags = in_base_flags.into_iter();
        for (index, op) in batch.ops().iter().enumerate() {
            if index.is_multiple_of(PREFETCH_KEYS) {
                self.prefetch(&writer.newest, &batch.ops()[index..]);
            }

            let (cf, key, value) = match op {
                Op::Put(cf, key, value) => (*cf, key, Some(value)),
                Op::Delete(cf, key) => (*cf, key, None),
                Op::DeleteRange(cf, range) => {
                    self.buffer_range_deletion(writer, *cf, range);
                    continue;
                }
            };

            writer.has_deletions |= value.is_none() && holds_values(cf);
            let arena = &mut writer.arenas[cf as usize];
            let value = value.map(|value| arena.owned(value));
            let changes = &mut writer.newest.changes[cf];
            if cf == LOCK_CF {
                let in_base = value.is_none() || in_base_flags.next().unwrap_or(true);
                change::write_lock(changes, key, value, number, in_base, arena);
            } else {
                self.rows.write(cf, key, number, value.as_deref());
                let change = value.map_or(Change::Removed, |value| Change::Put(value, number));
                changes.insert_with(key, || arena.owned(key), |_| change);
            }
        }
    }

    /// Prefetches the memory that the first [`PREFETCH_KEYS`] of `ops` will change. Locks and
    /// metadata are few, so their nodes are usually in the CPU cache.
    fn prefetch(&self, layer: &Layer, ops: &[Op]) {
        for cf in [ColumnFamily::Default, ColumnFamily::Write] {
            let keys = ops.iter().take(PREFETCH_KEYS).filter_map(|op| match op {
                Op::Put(of, key, _) | Op::Delete(of, key) if *of == cf => Some(&key[..]),
                _ => None,
            });
            for key in keys.clone() {
                self.rows.prefetch_write(cf, key);
            }
            layer.changes[cf].prefetch(keys);
        }
    }

    fn buffer_range_deletion(&self, writer: &mut Writer, cf: ColumnFamily, range: &KeyRange) {
        writer.newest.changes[cf].remove_range(range);
        // Copy the bounds, because they may be slices of a large network buffer.
        writer.newest.deleted.insert(cf, KeyRange::new(owned(&range.start), owned(&range.end)));
        writer.bytes += RANGE_DELETION_OVERHEAD;
        writer.has_deletions = true;
        writer.postponements = 0;
        if cf != LOCK_CF {
            self.rows.purge(range, writer.number);
        }
    }

    /// For each put to the lock column family in `batch`, looks up whether the key already exists
    /// in the snapshot beneath the newest buffered changes. Returns one flag per put, along with
    /// the current `Writer::generation`. The lookups run without the writer lock, so the caller
    /// must discard the flags if the generation has changed since.
    fn find_locks_in_base(&self, batch: &WriteBatch) -> Result<(u64, Vec<bool>)> {
        let puts = batch.ops().iter().filter_map(|op| match op {
            Op::Put(LOCK_CF, key, _) => Some(key),
            _ => None,
        });
        let mut puts = puts.peekable();
        if puts.peek().is_none() {
            return Ok((0, Vec::new()));
        }
        let (generation, base) = {
            let writer = self.writer();
            (writer.generation, writer.newest.base.clone())
        };

        let mut in_base_flags = Vec::with_capacity(batch.len());
        for key in puts {
            // A wrong `true` only costs a tombstone, which is cheaper than a wait for the disk.
            in_base_flags.push(match runtime::blocking::in_memory(|| base.get(LOCK_CF, key)) {
                Err(Error::NotInMemory) => true,
                lock => or_if_corrupt(lock.map(|lock| lock.is_some()), true)?,
            });
        }
        Ok((generation, in_base_flags))
    }

    /// Implements [`Engine::write_through`].
    fn write_through(&self, batch: &WriteBatch) -> Result<()> {
        const META: ColumnFamily = ColumnFamily::Meta;
        self.check_poison()?;
        batch.check()?;

        let put = |op| match op {
            &Op::Put(META, ref key, ref value) => (owned(key), owned(value)),
            _ => panic!("only metadata puts can be written through"),
        };
        let pairs: BTreeMap<Bytes, Bytes> = batch.ops().iter().map(put).collect();
        let mut sorted = WriteBatch::new();
        for (key, value) in &pairs {
            sorted.put(META, key.clone(), value.clone());
        }

        let _guard = self.writing_through.lock().expect("write-through lock poisoned");
        self.engine.write_through(sorted)?;

        // Only a drain could replace the snapshot of the backing engine, so readers need a copy.
        let mut writer = self.writer();
        writer.number += 1;
        let number = writer.number;
        for (key, value) in pairs {
            self.rows.write(META, &key, number, Some(&value));
            writer.newest.changes[META].insert_with(
                &key,
                || key.clone(),
                |_| Change::Durable(value),
            );
        }
        self.last_written.store(number, Ordering::Release);
        self.publish(&writer);

        // The batch must not make a fully durable engine look as if it needed a sync.
        let follows_durable = |durable| (durable + 1 == number).then_some(number);
        let _ = self.last_durable.try_update(Ordering::Release, Ordering::Acquire, follows_durable);
        Ok(())
    }

    /// Bulk-loads pairs directly into the backing engine.
    fn load(&self, cf: ColumnFamily, pairs: &mut Pairs<'_>) -> Result<()> {
        // Drain the buffer first, because an older buffered deletion would hide a loaded pair.
        self.wait_for_space(|| self.drain())?;
        self.engine.load(cf, pairs)?;
        self.reload_backing(&mut *self.lock_keys()?, &[(cf, KeyRange::all())])
    }

    /// Replaces `ranges` with a stage of the backing engine.
    fn ingest(&self, name: &str, ranges: &[(ColumnFamily, KeyRange)]) -> Result<()> {
        // Drain the buffer first, because older buffered changes would hide the stage. Keep the
        // drain lock, or a later drain could publish the stage along with stale cached rows.
        let mut lock_keys = self.lock_keys()?;
        self.freeze(&mut lock_keys)?;
        self.write_frozen(&mut lock_keys)?;
        self.engine.ingest(name, ranges)?;
        self.reload_backing(&mut lock_keys, ranges)
    }

    /// Takes a new snapshot of the backing engine and drops the old one, so that the backing engine
    /// can delete replaced SSTs.
    fn refresh_backing(&self) -> Result<()> {
        self.reload_backing(&mut *self.lock_keys()?, &[])
    }

    /// Replaces the write buffer's snapshot of the backing engine, and publishes the result.
    /// `changed` lists the ranges that were written without a drain. The drain lock keeps an older
    /// snapshot from overwriting a newer one.
    fn reload_backing(
        &self,
        lock_keys: &mut LockKeys,
        changed: &[(ColumnFamily, KeyRange)],
    ) -> Result<()> {
        unless_disk_full(self.write_frozen(lock_keys).map(drop))?;
        let snapshot = self.engine.snapshot()?;
        if changed.iter().any(|(cf, _)| *cf == LOCK_CF) || !lock_keys.is_enabled() {
            *lock_keys = LockKeys::build(&*snapshot)?;
        }

        let mut writer = self.writer();
        writer.newest.base = BackingSnapshot::new(snapshot, lock_keys.clone());
        if !changed.is_empty() {
            writer.gaps = writer.gaps.without(changed);
            writer.generation += 1;
            writer.number += 1;
            for (_, range) in changed.iter().filter(|(cf, _)| holds_values(*cf)) {
                self.rows.purge(range, writer.number);
            }
            self.last_written.store(writer.number, Ordering::Release);
        }
        self.publish(&writer);
        Ok(())
    }

    /// Takes a snapshot of all writes so far, publishes it to readers and returns it.
    fn publish(&self, writer: &Writer) -> Arc<View> {
        let view = View::new(writer, &self.rows);
        self.published.store(Some(view.clone()));
        view
    }

    /// Returns a snapshot that includes all earlier writes. Reuses the published snapshot if it is
    /// up to date, and publishes a new snapshot if it is not.
    fn view(&self) -> Arc<View> {
        let reads = self.reads.load(Ordering::Relaxed);
        if reads < FREQUENT_READS {
            self.reads.store(reads + 1, Ordering::Relaxed);
        }

        match self.published.load_full() {
            Some(view) if view.number == self.last_written.load(Ordering::Acquire) => view,
            _ => self.publish(&self.writer()),
        }
    }
}

/// Returns true if deleting a key from `cf` can free a significant amount of disk space.
fn holds_values(cf: ColumnFamily) -> bool {
    matches!(cf, ColumnFamily::Default | ColumnFamily::Write)
}

/// Returns a batch that deletes each key in `range`, or `None` if the range is large or corrupt.
fn delete_each(
    view: &View,
    cf: ColumnFamily,
    range: &KeyRange,
    keys_max: usize,
) -> Result<Option<WriteBatch>> {
    // The caches may still hold a block that is corrupt on disk.
    if view.layer.corrupt_ranges(cf).iter().any(|corrupt| corrupt.overlaps(range)) {
        return Ok(None);
    }

    let mut iter = view.iter_bounded(cf, range)?;
    let mut batch = WriteBatch::new();
    let mut bytes = 0;
    let mut moved = iter.seek_to_first();
    loop {
        match moved {
            Ok(true) => bytes += iter.key().len() + iter.value().len(),
            Ok(false) => return Ok(Some(batch)),
            Err(Error::Interrupted | Error::CorruptData { .. }) => return Ok(None),
            Err(error) => return Err(error),
        }
        if batch.len() == keys_max || bytes > SMALL_RANGE_BYTES {
            return Ok(None);
        }
        batch.delete(cf, Bytes::copy_from_slice(iter.key()));
        moved = iter.next();
    }
}

impl Engine for WriteBuffer {
    fn inner(&self) -> Option<&dyn Engine> {
        Some(&*self.core.engine)
    }

    fn snapshot(&self) -> Result<Arc<dyn Snapshot>> {
        self.check_poison()?;
        Ok(self.core.view())
    }

    fn write(&self, batch: WriteBatch) -> Result<()> {
        self.core.write(batch)
    }

    fn would_block(&self, bytes: usize) -> bool {
        self.core.would_block(bytes)
    }

    fn write_rate(&self) -> WriteRate {
        self.core.write_rate()
    }

    fn is_waiting_for_space(&self) -> bool {
        self.core.inspect(|writer| writer.retry_at.is_some())
    }

    fn stop_waiting(&self) {
        self.core.writer().waits_for_space = false;
        self.core.shared.condvar.notify_all();
    }

    fn sync(&self) -> Result<()> {
        self.core.wait_for_space(|| self.core.persist(|engine| engine.sync()))
    }

    fn write_through(&self, batch: WriteBatch) -> Result<()> {
        self.core.wait_for_space(|| self.core.write_through(&batch))
    }

    fn progress(&self) -> Progress {
        let durable = self.core.last_durable.load(Ordering::Acquire);
        Progress { written: self.core.last_written.load(Ordering::Acquire), durable }
    }

    fn check_poison(&self) -> Result<()> {
        self.core.check_poison()
    }

    fn delete_range(&self, cf: ColumnFamily, range: &KeyRange) -> Result<()> {
        // The tombstones may take only a small part of the buffer.
        let keys_max = SMALL_RANGE_KEYS.min(self.core.limit / CHANGE_OVERHEAD / 32);

        // The estimate spares a disk read in each run.
        let bytes = or_if_corrupt(self.core.engine.approximate_size(cf, range), u64::MAX)?;
        let is_large = bytes > 2 * SMALL_RANGE_BYTES as u64;
        let batch =
            if is_large { None } else { delete_each(&self.core.view(), cf, range, keys_max)? };
        self.write(batch.unwrap_or_else(|| {
            let mut batch = WriteBatch::new();
            batch.delete_range(cf, range.clone());
            batch
        }))
    }

    fn load(&self, cf: ColumnFamily, pairs: &mut Pairs<'_>) -> Result<()> {
        let bytes_min = load::INGEST_BYTES_MIN.min(2 * self.core.limit);
        load::write_or_ingest(self, cf, pairs, bytes_min, |pairs| self.core.load(cf, pairs))
    }

    fn ingest(&self, name: &str, ranges: &[(ColumnFamily, KeyRange)]) -> Result<()> {
        self.core.wait_for_space(|| self.core.ingest(name, ranges))
    }

    fn corrupt_ranges(&self) -> Vec<KeyRange> {
        let (mut corrupt, deleted, draining) = self.core.inspect(|writer| {
            let corrupt = ColumnFamily::ALL.map(|cf| writer.newest.corrupt_ranges(cf)).concat();
            let draining = writer.draining.as_ref().map(|frozen| frozen.layer.deleted.clone());
            (corrupt, writer.newest.deleted.clone(), draining)
        });

        // The scrub and compactions also find damage in SSTs that are newer than the buffer's
        // snapshot. Only a poisoned engine has no snapshot, and every other call reports that.
        if let Ok(current) = self.core.engine.snapshot() {
            for cf in ColumnFamily::ALL {
                let mut ranges = current.corrupt_ranges(cf);
                for deleted in draining.iter().chain([&deleted]) {
                    ranges = ranges.iter().flat_map(|range| deleted.remainder(cf, range)).collect();
                }
                corrupt.extend(ranges);
            }
        }
        RangeSet::from_iter(corrupt).into_ranges()
    }

    fn flush(&self) -> Result<()> {
        self.core.wait_for_space(|| self.core.flush())
    }

    fn compact(&self) -> Result<()> {
        self.core.flush()?;
        self.core.engine.compact()?;
        // Flush again to release the replaced SSTs, so that the caller sees the new disk usage.
        self.core.flush()
    }

    fn approximate_size(&self, cf: ColumnFamily, range: &KeyRange) -> Result<u64> {
        let backing = self.core.engine.approximate_size(cf, range)?;
        let (newest, drained) = self.core.inspect(|writer| {
            (
                writer.newest.changes[cf].clone(),
                writer.draining.as_ref().map(|frozen| frozen.layer.changes[cf].clone()),
            )
        });
        let bytes = |tree: &Tree<_>| {
            let (start, end) = tree.span(range);
            end - start
        };
        Ok(backing + bytes(&newest) + drained.as_ref().map_or(0, bytes))
    }

    fn middle_key(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Option<Bytes>> {
        unless_disk_full(self.core.drain())?;
        self.core.engine.middle_key(cf, range)
    }

    fn headroom(&self) -> u64 {
        // Count buffered data twice, because a second layer can fill during the flush.
        let buffered = self.core.inspect(Writer::buffered_bytes);
        2 * buffered + self.core.engine.headroom()
    }

    fn has_space_to_flush(&self) -> bool {
        self.core.has_space_to_flush()
    }

    fn statistics(&self) -> Statistics {
        let core = &*self.core;
        let backing = core.engine.statistics();
        let (buffered, stalls) = core.inspect(|writer| (writer.buffered_bytes(), writer.stalls));
        Statistics {
            stalls,
            batches: core.batches.load(Ordering::Relaxed),
            batch_bytes: core.batch_bytes.load(Ordering::Relaxed),
            memory_bytes: backing.memory_bytes + buffered,
            cache_bytes: backing.cache_bytes + core.rows.bytes(),
            ..backing
        }
    }
}

impl fmt::Debug for WriteBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WriteBuffer").field("engine", &self.core.engine).finish_non_exhaustive()
    }
}

impl Snapshot for View {
    fn get(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        if cf == LOCK_CF {
            // Bypass the row cache for the lock column family. Most keys are not locked, and such a
            // lookup is already fast: it only checks the buffered changes and an in-memory index of
            // the backing engine's lock keys.
            return self.layer.get(cf, key);
        }
        if let Some(cached) = self.rows.get(cf, key, self.number) {
            return Ok(cached);
        }
        let found = self.layer.get(cf, key)?;
        self.rows.fill(cf, key, self.number, found.as_deref());
        Ok(found)
    }

    fn prefetch(&self, cf: ColumnFamily, keys: &[Cow<'_, [u8]>]) {
        self.rows.prefetch(cf, keys);
    }

    fn newest(&self, key: &[u8]) -> Result<Option<(u64, Bytes)>> {
        self.rows.newest_or(key, self.number, || self.layer.newest(key))
    }

    fn value_of(&self, key: &[u8], version: u64, value_version: u64) -> Result<Option<Bytes>> {
        let find = || self.layer.value_of(key, version, value_version);
        self.rows.value_of_or(key, version, self.number, find)
    }

    fn sequence(&self) -> u64 {
        self.layer.sequence()
    }

    fn since(&self, sequence: u64) -> Option<Arc<dyn Snapshot>> {
        self.layer.since(sequence)
    }

    fn iter(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.open(cf, range, Visible::new)
    }

    fn iter_bounded(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.open(cf, range, Visible::bounded)
    }

    /// A one-off scan uses no gaps, so that it does not evict those of requests.
    fn scan(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.layer.scan(cf, range)
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").field("number", &self.number).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
