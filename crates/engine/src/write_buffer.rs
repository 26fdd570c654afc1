//! An in-memory write buffer in front of an on-disk engine.
//!
//! A store can replay everything since the last sync from its Raft log, so it does not need each
//! write to go through the engine's WAL. Writes therefore go to in-memory trees (`tree.rs`). Once a
//! few MiB have accumulated, the buffer is drained: its net changes are written to the backing
//! engine as one sorted batch with each key at most once. This is cheaper than appending each write
//! to the WAL and inserting it into the memtable. It also keeps overwritten and short-lived keys
//! out of the SSTs.
//!
//! New writes go to a [`Layer`] on top of a snapshot of the backing engine. While a layer is being
//! drained, a new layer on top of it takes the writes. Each drain is one atomic batch, so a crash
//! preserves a prefix of all writes (contract point 2). Unlike with an unbuffered engine, a process
//! crash also loses unsynced writes.
//!
//! When writes stop, everything is flushed to SSTs to release the memory.

mod below;
mod change;
mod known;
mod layer;
mod window;

use std::{
    borrow::Cow,
    fmt,
    path::{Path, PathBuf},
    sync::{
        Arc, Condvar, Mutex, MutexGuard,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use arc_swap::{ArcSwap, Guard};
use runtime::{
    Clock as _,
    real::{RealClock, disk_space},
};
use types::{Bytes, KeyRange, limits};

use self::{
    below::{Below, Shortlived},
    change::{Change, SHORTLIVED},
    layer::Layer,
};
use crate::{
    Engine, Error, Family, Iter, Op, Options, Pairs, Result, Snapshot, Stalls, Statistics,
    WriteBatch,
    batch::owned,
    families::Families,
    load,
    row_cache::RowCache,
    tree::{Cursor, Entry, Tree},
};

/// The memory used by a buffered change in addition to its key and value: the entry, its slot in a
/// tree node and allocator overhead.
const CHANGE_OVERHEAD: usize = 128;

/// The buffer is flushed to SSTs after this long without a write.
const QUIET: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 5_000 });

/// An idle flush only happens if at least this many bytes were written since the last flush.
const QUIET_BYTES_MIN: usize = 1 << 20;

/// How long to wait for readers to release a drained layer, in milliseconds. Most reads finish
/// within this time.
const READERS_GONE_AFTER: u32 = 50;

/// After a snapshot is requested, this many writes publish a new snapshot eagerly. Later writes
/// leave publishing to the next reader, because an unshared tree can be updated in place.
const WRITES_SHOWN: u32 = 64;

/// A batch with more operations than this first publishes all earlier writes, so that readers do
/// not block while it is applied.
const CHANGES_MANY: usize = 1_000;

/// A batch larger than both this and the buffer's capacity is drained before the write returns.
/// Draining holds three copies of it in memory, which leaves a small store no memory for another
/// such batch.
const WRITE_THROUGH_BYTES: usize = 16 << 20;

/// An [`Engine`] that buffers writes in memory before applying them to a backing engine.
pub(crate) struct WriteBuffer {
    core: Arc<Core>,
    drainer: Option<JoinHandle<()>>,
}

/// State shared by the write buffer and its drain thread.
struct Core {
    engine: Arc<dyn Engine>,
    dir: PathBuf,
    /// The buffer size in bytes that triggers a drain.
    limit: usize,
    rows: Arc<RowCache>,
    writer: Mutex<Writer>,
    /// Notified when there is data to drain, when capacity becomes available and on shutdown.
    bell: Condvar,
    /// The lock keys in the backing engine. The mutex also serializes drains and reloads of the
    /// backing snapshot.
    shortlived: Mutex<Shortlived>,
    published: ArcSwap<View>,
    /// The sequence number of the last batch.
    written: AtomicU64,
    /// The number of upcoming writes that will publish a snapshot eagerly.
    shown: AtomicU32,
    batches: AtomicU64,
    batch_bytes: AtomicU64,
}

/// State protected by the writer lock.
struct Writer {
    newest: Layer,
    /// The changes of the layer that is currently being drained, if any.
    drained: Option<Families<Change>>,
    /// Incremented whenever a drain or bulk load changes the data beneath the newest layer.
    layers: u64,
    /// The size of all writes to the newest layer. Overwritten values count too, because they are
    /// replayed after a crash.
    bytes: usize,
    /// The size of all writes since the last flush to SSTs, counted like `bytes`.
    unflushed: usize,
    number: u64,
    stalls: Stalls,
    is_closed: bool,
}

impl Writer {
    /// Returns the size of the keys and values not yet written to the backing engine.
    fn waiting(&self) -> u64 {
        self.newest.changes.bytes() + self.drained.as_ref().map_or(0, Families::bytes)
    }
}

/// A snapshot of the write buffer and its backing engine.
struct View {
    layer: Layer,
    number: u64,
    rows: Arc<RowCache>,
}

impl WriteBuffer {
    /// Creates a write buffer in front of `engine`, which stores its files in `dir`.
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        dir: &Path,
        options: &Options,
    ) -> Result<WriteBuffer> {
        let below = Below::of(&*engine)?;
        let shortlived = Mutex::new(below.shortlived());
        let newest = Layer { changes: Families::default(), below };
        let rows = Arc::new(RowCache::new(options.row_cache_bytes));
        let view = View { layer: newest.clone(), number: 0, rows: rows.clone() };
        let writer = Writer {
            newest,
            drained: None,
            layers: 0,
            bytes: 0,
            unflushed: 0,
            number: 0,
            stalls: Stalls::default(),
            is_closed: false,
        };
        let core = Arc::new(Core {
            engine,
            dir: dir.to_owned(),
            limit: usize::try_from(options.write_buffer_bytes).unwrap_or(usize::MAX),
            rows,
            writer: Mutex::new(writer),
            bell: Condvar::new(),
            shortlived,
            published: ArcSwap::from_pointee(view),
            written: AtomicU64::new(0),
            shown: AtomicU32::new(0),
            batches: AtomicU64::new(0),
            batch_bytes: AtomicU64::new(0),
        });
        let drainer = runtime::task::spawn("write-buffer", {
            let core = core.clone();
            move || drop(core.drain_when_due())
        });
        let drainer = drainer.map_err(|error| Error::Io {
            operation: "thread creation",
            path: dir.to_owned(),
            source: Arc::new(error),
        })?;
        Ok(WriteBuffer { core, drainer: Some(drainer) })
    }
}

impl Drop for WriteBuffer {
    /// Stops the drain thread and drains the remaining writes to the backing engine.
    fn drop(&mut self) {
        self.core.writer().is_closed = true;
        self.core.bell.notify_all();
        if let Some(drainer) = self.drainer.take() {
            drop(drainer.join());
        }
        // Errors can be ignored, because a caller that needed durability has already called `sync`.
        drop(self.core.drain());
    }
}

impl Core {
    fn writer(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock().expect("writer lock poisoned")
    }

    fn shortlived(&self) -> MutexGuard<'_, Shortlived> {
        self.shortlived.lock().expect("drain lock poisoned")
    }

    /// Runs the drain thread. It drains the buffer when it reaches the limit, and flushes
    /// everything when writes stop. An error ends the thread, and the poisoned backing engine
    /// reports it on every later call.
    fn drain_when_due(&self) -> Result<()> {
        let mut writer = self.writer();
        while !writer.is_closed {
            if self.limit <= writer.bytes {
                drop(writer);
                self.free(self.drain()?);
                writer = self.writer();
            } else if writer.unflushed < QUIET_BYTES_MIN {
                writer = self.bell.wait(writer).expect("writer lock poisoned");
            } else {
                let number = writer.number;
                // The condvar is shared with other events, so keep waiting until a write or
                // shutdown.
                let is_calm = |writer: &mut Writer| writer.number == number && !writer.is_closed;
                let waited = self.bell.wait_timeout_while(writer, QUIET, is_calm);
                let (back, waited) = waited.expect("writer lock poisoned");
                writer = back;
                if waited.timed_out() && self.has_room_for_tables(&writer) {
                    drop(writer);
                    self.flush()?;
                    writer = self.writer();
                }
            }
        }
        Ok(())
    }

    /// Returns an error if the backing engine is poisoned.
    fn check(&self) -> Result<()> {
        self.engine.snapshot().map(drop)
    }

    /// Frees a drained layer, after waiting briefly for readers to release it.
    ///
    /// The last holder of a layer pays for freeing it, which takes as long as a few hundred point
    /// reads. Waiting spares short reads that cost. Long reads run on threads where the cost does
    /// not matter.
    fn free(&self, drained: Families<Change>) {
        let mut writer = self.writer();
        for _ in 0..READERS_GONE_AFTER {
            if !drained.are_shared() {
                break;
            }
            // Use the condvar as a 1 ms sleep that releases the lock, and ignore notifications.
            let waited = self.bell.wait_timeout_while(writer, Duration::from_millis(1), |_| true);
            writer = waited.expect("writer lock poisoned").0;
        }
        drop(writer);
    }

    /// Writes all earlier changes to the backing engine and returns the drained changes.
    fn drain(&self) -> Result<Families<Change>> {
        let mut shortlived = self.shortlived();
        self.check()?;
        let changes = {
            let mut writer = self.writer();
            if writer.bytes == 0 {
                return Ok(Families::default());
            }
            let writer = &mut *writer;
            let changes = std::mem::take(&mut writer.newest.changes);
            let below = Layer { changes: changes.clone(), below: writer.newest.below.clone() };
            writer.newest.below = Arc::new(below);
            writer.drained = Some(changes.clone());
            writer.layers += 1;
            writer.bytes = 0;
            changes
        };
        self.bell.notify_all();
        let done = self.engine.write(batch_of(&changes)).and_then(|()| self.engine.snapshot());
        *shortlived = shortlived.after(&changes[SHORTLIVED]);
        let mut writer = self.writer();
        let done = done.map(|snapshot| {
            writer.newest.below = Below::new(snapshot, shortlived.clone());
            writer.drained = None;
            // Republish, because the previous snapshot would pin the old layers.
            self.publish(&writer);
        });
        drop(writer);
        self.bell.notify_all();
        done.map(|()| changes)
    }

    /// Flushes all earlier writes to SSTs.
    fn flush(&self) -> Result<()> {
        self.writer().unflushed = 0;
        self.drain()?;
        self.engine.flush()?;
        self.refresh()?;
        // Flush again, because the previous snapshot kept the engine from releasing the flushed
        // memtables (see `fjall.rs`).
        self.engine.flush()
    }

    /// Returns true if the disk has enough space to write all in-memory data to the WAL and then to
    /// SSTs. Running out of space during a flush would poison the engine.
    fn has_room_for_tables(&self, writer: &Writer) -> bool {
        let (capacity, available) = disk_space(&self.dir);
        let needed = 2 * writer.waiting() + self.engine.statistics().memory_bytes;
        capacity == 0 || needed + limits::DISK_LAST_RESERVE_BYTES / 2 <= available
    }

    /// Returns true if the buffer is at capacity. The capacity is twice the limit, and a layer
    /// being drained counts as half of it.
    fn has_no_room(&self, writer: &Writer) -> bool {
        let most = if writer.drained.is_some() { self.limit } else { 2 * self.limit };
        most <= writer.bytes
    }

    /// Blocks until the buffer can take another write and returns the writer lock. A wait is
    /// recorded as a write stall.
    fn writer_with_room(&self) -> Result<MutexGuard<'_, Writer>> {
        let mut writer = self.writer();
        if !self.has_no_room(&writer) {
            return Ok(writer);
        }
        let clock = RealClock::new();
        let began = clock.monotonic();
        writer.stalls.count += 1;
        while self.has_no_room(&writer) {
            writer = self.bell.wait(writer).expect("writer lock poisoned");
            self.check()?;
        }
        let waited = clock.monotonic().saturating_sub(began);
        writer.stalls.total += waited;
        writer.stalls.longest = waited.max(writer.stalls.longest);
        Ok(writer)
    }

    fn write(&self, batch: WriteBatch) -> Result<()> {
        self.check()?;
        batch.check()?;
        if batch.is_empty() {
            return Ok(());
        }
        let (count, bytes) = (batch.len(), batch.bytes());
        let (layers, mut are_below) = self.look_below(&batch)?;
        let mut writer = self.writer_with_room()?;
        if CHANGES_MANY < count {
            self.publish(&writer);
        }
        writer.number += 1;
        let taken = bytes + count * CHANGE_OVERHEAD;
        writer.bytes += taken;
        let was_little = writer.unflushed < QUIET_BYTES_MIN;
        writer.unflushed += taken;
        let is_worth_it = was_little && QUIET_BYTES_MIN <= writer.unflushed;
        let number = writer.number;
        if writer.layers != layers {
            are_below.clear(); // the base changed since the lookup
        }
        let mut are_below = are_below.into_iter();
        for op in batch.into_ops() {
            let (family, key, value) = match op {
                Op::Put(family, key, value) => (family, key, Some(value)),
                Op::Delete(family, key) => (family, key, None),
            };
            let value = value.as_ref().map(owned);
            let changes = &mut writer.newest.changes[family];
            if family == SHORTLIVED {
                let is_below = value.is_none() || are_below.next().unwrap_or(true);
                change::write_shortlived(changes, &key, value, is_below);
            } else {
                self.rows.write(family, &key, number, value.as_deref());
                changes.insert(&key, value.map_or(Change::Removed, Change::Put));
            }
        }
        self.written.store(number, Ordering::Release);
        let shown = self.shown.load(Ordering::Relaxed);
        if 0 < shown {
            self.shown.store(shown - 1, Ordering::Relaxed);
            self.publish(&writer);
        }
        let is_full = self.limit <= writer.bytes;
        drop(writer);
        if is_full || is_worth_it {
            self.bell.notify_all();
        }
        self.batches.fetch_add(1, Ordering::Relaxed);
        self.batch_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if WRITE_THROUGH_BYTES.max(2 * self.limit) < taken {
            self.drain()?;
        }
        Ok(())
    }

    /// For each lock that `batch` puts, checks whether the key exists beneath the newest layer.
    /// Also returns the generation for which the results are valid. The lookups do not hold the
    /// writer lock.
    fn look_below(&self, batch: &WriteBatch) -> Result<(u64, Vec<bool>)> {
        let puts = batch.ops().iter().filter_map(|op| match op {
            Op::Put(SHORTLIVED, key, _) => Some(key),
            _ => None,
        });
        let mut puts = puts.peekable();
        if puts.peek().is_none() {
            return Ok((0, Vec::new()));
        }
        let (layers, below) = {
            let writer = self.writer();
            (writer.layers, writer.newest.below.clone())
        };
        let are_below = puts.map(|key| Ok(below.get(SHORTLIVED, key)?.is_some()));
        Ok((layers, are_below.collect::<Result<_>>()?))
    }

    /// Publishes data that was bulk-loaded directly into the backing engine.
    fn show_loaded(&self) -> Result<()> {
        self.look_again(|writer| {
            writer.layers += 1;
            writer.number += 1;
            self.rows.clear(writer.number);
            self.written.store(writer.number, Ordering::Release);
        })
    }

    /// Replaces the backing snapshot, which releases the memtables and SSTs that the old one
    /// pinned.
    fn refresh(&self) -> Result<()> {
        self.look_again(|_| ())
    }

    /// Takes a new snapshot of the backing engine, calls `update` on the writer state and publishes
    /// the result.
    fn look_again(&self, note: impl FnOnce(&mut Writer)) -> Result<()> {
        // Exclude concurrent drains, which could otherwise install a snapshot that predates this
        // one.
        let mut shortlived = self.shortlived();
        let below = Below::of(&*self.engine)?;
        *shortlived = below.shortlived();
        let mut writer = self.writer();
        writer.newest.below = below;
        note(&mut writer);
        self.publish(&writer);
        Ok(())
    }

    /// Publishes a snapshot of all writes so far.
    fn publish(&self, writer: &Writer) -> Arc<View> {
        let (layer, number) = (writer.newest.clone(), writer.number);
        let view = Arc::new(View { layer, number, rows: self.rows.clone() });
        self.published.store(view.clone());
        view
    }

    /// Returns a snapshot that includes all earlier writes, publishing a new one if necessary.
    fn view(&self) -> Arc<View> {
        if self.shown.load(Ordering::Relaxed) < WRITES_SHOWN {
            self.shown.store(WRITES_SHOWN, Ordering::Relaxed);
        }
        let published = self.published.load();
        if published.number == self.written.load(Ordering::Acquire) {
            return Guard::into_inner(published);
        }
        drop(published);
        self.publish(&self.writer())
    }
}

/// Converts a layer's net changes into a single write batch.
fn batch_of(changes: &Families<Change>) -> WriteBatch {
    let mut batch = WriteBatch::of_owned();
    for family in Family::ALL {
        let mut cursor = Cursor::new(&changes[family], &KeyRange::all());
        cursor.seek_to_first();
        while let Some(Entry { key, value: change }) = cursor.entry() {
            match change.value() {
                Some(value) => batch.put(family, key.clone(), value.clone()),
                None => batch.delete(family, key.clone()),
            }
            cursor.next();
        }
    }
    batch
}

impl Engine for WriteBuffer {
    fn snapshot(&self) -> Result<Arc<dyn Snapshot>> {
        self.core.check()?;
        Ok(self.core.view())
    }

    fn write(&self, batch: WriteBatch) -> Result<()> {
        self.core.write(batch)
    }

    fn sync(&self) -> Result<()> {
        self.core.drain()?;
        self.core.engine.sync()
    }

    fn load(&self, family: Family, pairs: &mut Pairs<'_>) -> Result<()> {
        if load::write(self, family, pairs, load::TABLE_BYTES_MIN)? {
            return Ok(());
        }
        // Drain first, so that buffered deletes do not hide the loaded pairs.
        self.core.drain()?;
        self.core.engine.load(family, pairs)?;
        self.core.show_loaded()
    }

    fn flush(&self) -> Result<()> {
        self.core.flush()
    }

    fn compact(&self) -> Result<()> {
        self.core.flush()?;
        self.core.engine.compact()?;
        self.core.refresh()
    }

    fn approximate_size(&self, family: Family, range: &KeyRange) -> Result<u64> {
        let below = self.core.engine.approximate_size(family, range)?;
        let (newest, drained) = {
            let writer = self.core.writer();
            (
                writer.newest.changes[family].clone(),
                writer.drained.as_ref().map(|drained| drained[family].clone()),
            )
        };
        let bytes = |tree: &Tree<_>| {
            let (start, end) = tree.span(range);
            end - start
        };
        Ok(below + bytes(&newest) + drained.as_ref().map_or(0, bytes))
    }

    fn middle_key(&self, family: Family, range: &KeyRange) -> Result<Option<Bytes>> {
        self.core.drain()?;
        self.core.engine.middle_key(family, range)
    }

    fn headroom(&self) -> u64 {
        // Buffered data is written twice, to the WAL and then to SSTs.
        2 * self.core.writer().waiting() + self.core.engine.headroom()
    }

    fn make_room(&self) {
        self.core.engine.make_room();
        // The backing snapshot pins SSTs that compactions have made obsolete. Schedule an idle
        // flush, which replaces that snapshot.
        let mut writer = self.core.writer();
        if writer.unflushed < QUIET_BYTES_MIN {
            writer.unflushed = QUIET_BYTES_MIN;
            drop(writer);
            self.core.bell.notify_all();
        }
    }

    fn statistics(&self) -> Statistics {
        let core = &*self.core;
        let below = core.engine.statistics();
        let (waiting, stalls) = {
            let writer = core.writer();
            (writer.waiting(), writer.stalls)
        };
        Statistics {
            stalls,
            batches: core.batches.load(Ordering::Relaxed),
            batch_bytes: core.batch_bytes.load(Ordering::Relaxed),
            memory_bytes: below.memory_bytes + waiting,
            cache_bytes: below.cache_bytes + core.rows.bytes(),
            ..below
        }
    }
}

impl fmt::Debug for WriteBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WriteBuffer").field("engine", &self.core.engine).finish_non_exhaustive()
    }
}

impl Snapshot for View {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        if family == SHORTLIVED {
            // Bypass the row cache. Locks are few and the key usually has none, which the layers
            // can tell quickly.
            return self.layer.get(family, key);
        }
        if let Some(known) = self.rows.get(family, key, self.number) {
            return Ok(known);
        }
        let found = self.layer.get(family, key)?;
        self.rows.fill(family, key, self.number, found.as_deref());
        Ok(found)
    }

    fn prefetch(&self, family: Family, keys: &[Cow<'_, [u8]>]) {
        self.rows.prefetch(family, keys);
    }

    fn newest(&self, key: &[u8]) -> Result<Option<(u64, Bytes)>> {
        self.rows.newest_or(key, self.number, || self.layer.newest(key))
    }

    fn value_of(&self, key: &[u8], version: u64, value_version: u64) -> Result<Option<Bytes>> {
        let find = || self.layer.value_of(key, version, value_version);
        self.rows.value_of_or(key, version, self.number, find)
    }

    fn iter(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.layer.iter(family, range)
    }

    fn iter_briefly(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.layer.iter_briefly(family, range)
    }

    fn scan(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.layer.scan(family, range)
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").field("number", &self.number).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
