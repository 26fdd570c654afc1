//! Writes that wait in memory in front of an engine, until there are enough of them.
//!
//! A store whose own log can repeat everything since the last sync needs no second log for it. So writes change trees in
//! memory (`tree.rs`), and once there are some mebibytes, one batch below takes what they have come to: sorted, each key
//! once. That is cheaper than the same writes one by one, which are each written to the engine's journal and looked up
//! in its memtable, and it takes overwritten and short-lived keys from the tables.
//!
//! The newest writes are in one [`Layer`] above the engine. While a batch of them is on its way down it is a layer of its
//! own, with a new one above. The batch takes effect as a whole, so that a crash leaves a prefix of all writes (contract
//! point 2), but here the death of the process is such a crash, too.
//!
//! When nobody writes any more, everything becomes tables: that gives the memory back.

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

/// What a change takes beside its key and value: its entry, its place in a node, what the allocator adds.
const CHANGE_OVERHEAD: usize = 128;

/// After so long without a write everything becomes tables, ...
const QUIET: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 5_000 });

/// ... if this much was written since it was last so.
const QUIET_BYTES_MIN: usize = 1 << 20;

/// Most reads have ended after so many milliseconds.
const READERS_GONE_AFTER: u32 = 50;

/// So many writes after a read show the next reader what they did. Otherwise he finds out himself: a tree that nobody looks
/// at is changed in place.
const WRITES_SHOWN: u32 = 64;

/// A batch of more changes shows readers first what there was before it: nobody waits until it is in the trees.
const CHANGES_MANY: usize = 1_000;

/// A batch that takes more than this, and more than the whole buffer, goes down before its writer returns. It is in memory three
/// times on that way, and a small store has no room for the next one meanwhile.
const WRITE_THROUGH_BYTES: usize = 16 << 20;

/// An engine behind a buffer.
pub(crate) struct WriteBuffer {
    core: Arc<Core>,
    drainer: Option<JoinHandle<()>>,
}

/// What the engine and its thread share.
struct Core {
    engine: Arc<dyn Engine>,
    dir: PathBuf,
    /// Bytes of writes at which they go down.
    limit: usize,
    rows: Arc<RowCache>,
    writer: Mutex<Writer>,
    /// Rings when there is something to drain, when there is room again, and at the end.
    bell: Condvar,
    /// Which short-lived keys are in the engine. Held by whoever changes what is there.
    shortlived: Mutex<Shortlived>,
    published: ArcSwap<View>,
    /// The number of the last batch.
    written: AtomicU64,
    /// How many of the next writes are published at once.
    shown: AtomicU32,
    batches: AtomicU64,
    batch_bytes: AtomicU64,
}

/// What writers take turns on.
struct Writer {
    newest: Layer,
    /// What is on its way down: the changes of the layer below the newest.
    drained: Option<Families<Change>>,
    /// Counts how often something came below the newest layer.
    layers: u64,
    /// What the writes into the newest layer took, overwritten ones included: so much is repeated after a crash.
    bytes: usize,
    /// Likewise, since everything was in tables.
    unflushed: usize,
    number: u64,
    stalls: Stalls,
    is_closed: bool,
}

impl Writer {
    /// Bytes of keys and values that the engine below does not have yet.
    fn waiting(&self) -> u64 {
        self.newest.changes.bytes() + self.drained.as_ref().map_or(0, Families::bytes)
    }
}

/// A snapshot.
struct View {
    layer: Layer,
    number: u64,
    rows: Arc<RowCache>,
}

impl WriteBuffer {
    /// Puts a buffer in front of `engine`, whose folder is `dir`.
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
            operation: "start of a thread",
            path: dir.to_owned(),
            source: Arc::new(error),
        })?;
        Ok(WriteBuffer { core, drainer: Some(drainer) })
    }
}

impl Drop for WriteBuffer {
    /// Leaves everything with the engine.
    fn drop(&mut self) {
        self.core.writer().is_closed = true;
        self.core.bell.notify_all();
        if let Some(drainer) = self.drainer.take() {
            drop(drainer.join());
        }
        // Whoever needed it to be durable has synced.
        drop(self.core.drain());
    }
}

impl Core {
    fn writer(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock().expect("no writer panics")
    }

    fn shortlived(&self) -> MutexGuard<'_, Shortlived> {
        self.shortlived.lock().expect("no drainer panics")
    }

    /// The body of the thread: what is much goes down, and everything when nobody writes. After an error every call says so.
    fn drain_when_due(&self) -> Result<()> {
        let mut writer = self.writer();
        while !writer.is_closed {
            if self.limit <= writer.bytes {
                drop(writer);
                self.free(self.drain()?);
                writer = self.writer();
            } else if writer.unflushed < QUIET_BYTES_MIN {
                writer = self.bell.wait(writer).expect("no writer panics");
            } else {
                let number = writer.number;
                // The bell also rings for others.
                let is_calm = |writer: &mut Writer| writer.number == number && !writer.is_closed;
                let waited = self.bell.wait_timeout_while(writer, QUIET, is_calm);
                let (back, waited) = waited.expect("no writer panics");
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

    /// The failure of the engine, if it has one: it answers nothing else from then on.
    fn check(&self) -> Result<()> {
        self.engine.snapshot().map(drop)
    }

    /// Frees changes that are in the engine below. Who lets go of them last does that, which takes as long as some hundred gets: so
    /// readers that began before come to their end first. Those that take long have threads where it does no harm.
    fn free(&self, drained: Families<Change>) {
        let mut writer = self.writer();
        for _ in 0..READERS_GONE_AFTER {
            if !drained.are_shared() {
                break;
            }
            // The bell rings for others.
            let waited = self.bell.wait_timeout_while(writer, Duration::from_millis(1), |_| true);
            writer = waited.expect("no writer panics").0;
        }
        drop(writer);
    }

    /// Returns when everything that was written before the call is in the engine below: what that was.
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
            // What was published last would keep the old layers.
            self.publish(&writer);
        });
        drop(writer);
        self.bell.notify_all();
        done.map(|()| changes)
    }

    /// Makes tables of everything that was written before the call.
    fn flush(&self) -> Result<()> {
        self.writer().unflushed = 0;
        self.drain()?;
        self.engine.flush()?;
        self.refresh()?;
        // The snapshot of before has held back what the engine would have let go of (`fjall.rs`).
        self.engine.flush()
    }

    /// Whether the disk has room for tables of everything that is in memory, and for the journal before that. A disk that
    /// fills up in the middle stops the engine for good.
    fn has_room_for_tables(&self, writer: &Writer) -> bool {
        let (capacity, available) = disk_space(&self.dir);
        let needed = 2 * writer.waiting() + self.engine.statistics().memory_bytes;
        capacity == 0 || needed + limits::DISK_LAST_RESERVE_BYTES / 2 <= available
    }

    /// Whether as much waits as may: twice the limit, what is on its way down included.
    fn has_no_room(&self, writer: &Writer) -> bool {
        let most = if writer.drained.is_some() { self.limit } else { 2 * self.limit };
        most <= writer.bytes
    }

    /// Waits until the buffer takes another write, and counts the wait.
    fn writer_with_room(&self) -> Result<MutexGuard<'_, Writer>> {
        let mut writer = self.writer();
        if !self.has_no_room(&writer) {
            return Ok(writer);
        }
        let clock = RealClock::new();
        let began = clock.monotonic();
        writer.stalls.count += 1;
        while self.has_no_room(&writer) {
            writer = self.bell.wait(writer).expect("no writer panics");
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
            are_below.clear(); // that was another layer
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

    /// For each put of a short-lived key whether there is one below the newest layer, and which layer that is. Looks
    /// while others write.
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

    /// Shows what has come into the engine below past this buffer.
    fn show_loaded(&self) -> Result<()> {
        self.look_again(|writer| {
            writer.layers += 1;
            writer.number += 1;
            self.rows.clear(writer.number);
            self.written.store(writer.number, Ordering::Release);
        })
    }

    /// Lets go of what the engine has put in other places.
    fn refresh(&self) -> Result<()> {
        self.look_again(|_| ())
    }

    /// Takes another snapshot of the engine, and has `note` say what is new there.
    fn look_again(&self, note: impl FnOnce(&mut Writer)) -> Result<()> {
        // What is on its way down may have been seen there without it.
        let mut shortlived = self.shortlived();
        let below = Below::of(&*self.engine)?;
        *shortlived = below.shortlived();
        let mut writer = self.writer();
        writer.newest.below = below;
        note(&mut writer);
        self.publish(&writer);
        Ok(())
    }

    /// Lets readers see everything that was written.
    fn publish(&self, writer: &Writer) -> Arc<View> {
        let (layer, number) = (writer.newest.clone(), writer.number);
        let view = Arc::new(View { layer, number, rows: self.rows.clone() });
        self.published.store(view.clone());
        view
    }

    /// Everything that was written before the call.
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

/// What has become of the changes, in one batch.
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
        // What was deleted there before must not hide them.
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
        // In the journal, and as tables, which are merged then.
        2 * self.core.writer().waiting() + self.core.engine.headroom()
    }

    fn make_room(&self) {
        self.core.engine.make_room();
        // What merges have left behind is held by the snapshot that lies below, until everything has become tables.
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
            // There are few, and mostly not this one: that is seen at once.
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
