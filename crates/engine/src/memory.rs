//! A non-persistent engine for tests, simulation and `--memory`.
//!
//! Each column family is a copy-on-write tree (`tree.rs`) that is cloned by copying one pointer. A
//! write updates the current trees and then atomically publishes clones of them. A snapshot is the
//! most recently published set of trees. Readers therefore never wait for a writer and never see a
//! partial batch.
//!
//! With a journal ([`MemoryEngine::with_journal`]), the engine also models a disk. The journal
//! keeps the trees as of the last sync and the batches written since. [`MemoryEngine::crash`]
//! returns an engine with the synced data and a random prefix of the unsynced batches, as the
//! engine contract allows. Tests can also inject write, sync and read failures.
//!
//! The engine is deterministic. It has no threads, clocks or randomness of its own.

mod corruption;

use std::{
    fmt, io,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
use runtime::Rng;
use types::{Bytes, KeyRange, key::successor};

use self::corruption::Corruption;
use crate::{
    ColumnFamily, Direction, Engine, Error, Iter, Op, Poison, Progress, Result, Snapshot,
    Statistics, WriteBatch,
    batch::owned,
    cf_trees::CfTrees,
    missing_stage, newest,
    row_cache::RowCache,
    tree::{Cursor, Entry},
};

/// The number of keys that a range deletion removes per batch. The batches are small so that even a
/// small range takes several of them, and a simulated crash can leave the range partially deleted.
const DELETE_RANGE_KEYS: usize = 64;

/// The row cache capacity of an engine that simulates crashes ([`MemoryEngine::with_journal`]). The
/// capacity is small so that tests exercise eviction.
const TEST_ROW_CACHE_BYTES: u64 = 64 << 10;

/// An in-memory [`Engine`]. Clones share the same data.
#[derive(Clone)]
pub struct MemoryEngine {
    shared: Arc<Shared>,
    published: Arc<ArcSwap<MemorySnapshot>>,
}

/// State shared by the engine and its snapshots.
#[derive(Default)]
struct Shared {
    writer: Mutex<Writer>,
    rows: RowCache,
    poison: Poison,
    corrupt_read: AtomicBool,
    batches: AtomicU64,
    batch_bytes: AtomicU64,
    syncs: AtomicU64,
    /// The sequence number of the last durable batch.
    durable: AtomicU64,
}

/// State protected by the writer lock.
#[derive(Default)]
struct Writer {
    trees: CfTrees<Bytes>,
    corruption: Corruption,
    /// The sequence number of the last applied batch. A snapshot carries the sequence number of the
    /// last batch that it includes.
    number: u64,
    journal: Option<Journal>,
    fail_write: Option<io::ErrorKind>,
    fail_sync: Option<io::ErrorKind>,
}

/// A simulated WAL. It tracks which writes have been synced, so that a simulated crash can lose the
/// others.
struct Journal {
    /// The data as of the last sync.
    synced: CfTrees<Bytes>,
    /// The unreadable ranges of `synced`.
    corruption: Corruption,
    /// The batches written since the last sync, in order.
    unsynced: Vec<WriteBatch>,
}

/// A snapshot of a memory engine.
struct MemorySnapshot {
    trees: CfTrees<Bytes>,
    corruption: Corruption,
    number: u64,
    shared: Arc<Shared>,
}

/// An iterator over a snapshot's immutable tree.
struct MemoryIter {
    cursor: Cursor<Bytes>,
    cf: ColumnFamily,
    range: KeyRange,
    corruption: Corruption,
    shared: Arc<Shared>,
}

impl MemoryEngine {
    /// Creates an empty engine that cannot simulate crashes. It keeps no journal of unsynced
    /// batches, so it uses memory only for its data.
    pub fn new() -> MemoryEngine {
        MemoryEngine::with_row_cache(0)
    }

    /// Like [`new`](MemoryEngine::new), but with a row cache of up to `bytes` bytes. A cache hit
    /// avoids a tree lookup, which takes a few microseconds in a large tree.
    pub fn with_row_cache(bytes: u64) -> MemoryEngine {
        MemoryEngine::from_trees(CfTrees::default(), None, RowCache::new(bytes))
    }

    /// Creates an empty engine that can simulate crashes. The engine keeps a journal of the batches
    /// written since the last sync.
    pub fn with_journal() -> MemoryEngine {
        MemoryEngine::restarted(CfTrees::default(), Corruption::default())
    }

    /// Simulates a crash and returns the recovered engine, leaving `self` unchanged. The recovered
    /// engine has all synced data and a random prefix of the unsynced batches. A range deletion may
    /// be only partially applied.
    ///
    /// If `self` was not created with [`with_journal`](MemoryEngine::with_journal), the recovered
    /// engine is empty.
    pub fn crash(&self, rng: &mut Rng) -> MemoryEngine {
        let writer = self.shared.writer();
        let Some(journal) = &writer.journal else { return MemoryEngine::new() };
        let surviving = rng.range(0..=journal.unsynced.len() as u64) as usize;
        let mut trees = journal.synced.clone();
        let mut corruption = journal.corruption.clone();
        for batch in &journal.unsynced[..surviving] {
            apply(&mut trees, batch);
            corruption.apply(batch);
        }
        MemoryEngine::restarted(trees, corruption)
    }

    /// Returns the number of batches that a crash could lose.
    pub fn unsynced(&self) -> usize {
        self.shared.writer().journal.as_ref().map_or(0, |journal| journal.unsynced.len())
    }

    /// Makes the next write fail, which poisons the engine.
    pub fn fail_next_write(&self, kind: io::ErrorKind) {
        self.shared.writer().fail_write = Some(kind);
    }

    /// Makes the next sync fail, which poisons the engine. The unsynced batches may or may not
    /// survive a crash.
    pub fn fail_next_sync(&self, kind: io::ErrorKind) {
        self.shared.writer().fail_sync = Some(kind);
    }

    /// Makes the next point read or iterator move report corruption, which poisons the engine.
    pub fn corrupt_next_read(&self) {
        self.shared.corrupt_read.store(true, Ordering::Relaxed);
    }

    /// Makes `range` unreadable in each data column family until a range deletion covers it there.
    /// [`Engine::corrupt_ranges`] reports it at once. The corruption survives a crash, and does not
    /// affect existing snapshots.
    pub fn corrupt(&self, range: &KeyRange) {
        let mut writer = self.shared.writer();
        writer.corruption.add(range);
        if let Some(journal) = &mut writer.journal {
            journal.corruption.add(range);
        }
        self.publish(&writer);
    }

    fn restarted(trees: CfTrees<Bytes>, corruption: Corruption) -> MemoryEngine {
        let journal = Journal { synced: trees.clone(), corruption, unsynced: Vec::new() };
        // Enable the row cache so that crash tests exercise it too.
        MemoryEngine::from_trees(trees, Some(journal), RowCache::new(TEST_ROW_CACHE_BYTES))
    }

    fn from_trees(trees: CfTrees<Bytes>, journal: Option<Journal>, rows: RowCache) -> MemoryEngine {
        let corruption =
            journal.as_ref().map(|journal| journal.corruption.clone()).unwrap_or_default();
        let writer = Writer {
            trees: trees.clone(),
            corruption: corruption.clone(),
            journal,
            ..Writer::default()
        };
        let shared = Arc::new(Shared { writer: Mutex::new(writer), rows, ..Shared::default() });
        let snapshot = MemorySnapshot { trees, corruption, number: 0, shared: shared.clone() };
        MemoryEngine { shared, published: Arc::new(ArcSwap::from_pointee(snapshot)) }
    }

    fn publish(&self, writer: &Writer) {
        let Writer { trees, number, .. } = writer;
        let trees = trees.clone();
        let number = *number;
        self.published.store(Arc::new(MemorySnapshot {
            trees,
            corruption: writer.corruption.clone(),
            number,
            shared: self.shared.clone(),
        }));
    }

    /// Applies a batch to the trees and the row cache, and appends it to the journal if there is
    /// one. Readers do not see the batch until the caller publishes a snapshot.
    fn apply(&self, writer: &mut Writer, batch: WriteBatch) -> Result<()> {
        if let Some(kind) = writer.fail_write.take() {
            return Err(self.shared.poison.set(injected_error("write", kind)));
        }

        self.shared.batches.fetch_add(1, Ordering::Relaxed);
        self.shared.batch_bytes.fetch_add(batch.bytes() as u64, Ordering::Relaxed);

        apply(&mut writer.trees, &batch);
        writer.corruption.apply(&batch);
        writer.number += 1;
        for op in batch.ops() {
            match op {
                Op::Put(cf, key, value) => {
                    self.shared.rows.write(*cf, key, writer.number, Some(value))
                }
                Op::Delete(cf, key) => self.shared.rows.write(*cf, key, writer.number, None),
                Op::DeleteRange(_, range) => self.shared.rows.purge(range, writer.number),
            }
        }

        match &mut writer.journal {
            Some(journal) => journal.unsynced.push(batch),
            // Without a journal, a sync has no effect, so there is nothing to wait for.
            None => self.shared.durable.store(writer.number, Ordering::Release),
        }
        Ok(())
    }

    /// Makes all batches durable.
    fn persist(&self, writer: &mut Writer) {
        if let Some(journal) = &mut writer.journal {
            *journal = Journal {
                synced: writer.trees.clone(),
                corruption: writer.corruption.clone(),
                unsynced: Vec::new(),
            };
        }
        self.shared.durable.store(writer.number, Ordering::Release);
    }
}

impl Default for MemoryEngine {
    fn default() -> MemoryEngine {
        MemoryEngine::new()
    }
}

impl fmt::Debug for MemoryEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryEngine").field("unsynced", &self.unsynced()).finish_non_exhaustive()
    }
}

impl Engine for MemoryEngine {
    fn inner(&self) -> Option<&dyn Engine> {
        None
    }

    fn snapshot(&self) -> Result<Arc<dyn Snapshot>> {
        self.shared.poison.check()?;
        Ok(self.published.load_full())
    }

    fn write(&self, batch: WriteBatch) -> Result<()> {
        let mut writer = self.shared.writer();
        self.shared.poison.check()?;
        batch.check()?;
        if batch.is_empty() {
            return Ok(());
        }
        self.apply(&mut writer, batch)?;
        self.publish(&writer);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let mut writer = self.shared.writer();
        self.shared.poison.check()?;
        if let Some(kind) = writer.fail_sync.take() {
            return Err(self.shared.poison.set(injected_error("sync", kind)));
        }
        self.shared.syncs.fetch_add(1, Ordering::Relaxed);
        self.persist(&mut writer);
        Ok(())
    }

    fn ingest(&self, name: &str, _: &[(ColumnFamily, KeyRange)]) -> Result<()> {
        Err(missing_stage(name.into()))
    }

    fn durable_snapshot(&self) -> Result<Option<Arc<dyn Snapshot>>> {
        let writer = self.shared.writer();
        let Some(Journal { synced, corruption, .. }) = &writer.journal else { return Ok(None) };
        MemoryEngine::restarted(synced.clone(), corruption.clone()).snapshot().map(Some)
    }

    fn progress(&self) -> Progress {
        let durable = self.shared.durable.load(Ordering::Acquire);
        // Without a journal, a batch counts as durable just before it is published.
        Progress { written: self.published.load().number.max(durable), durable }
    }

    fn delete_range(&self, cf: ColumnFamily, range: &KeyRange) -> Result<()> {
        let mut writer = self.shared.writer();
        self.shared.poison.check()?;
        loop {
            let tree = &writer.trees[cf];
            let mut batch = WriteBatch::new();
            let mut at = tree.first_in(range);
            while let Some(position) = at.filter(|_| batch.len() < DELETE_RANGE_KEYS) {
                batch.delete(cf, position.entry().key.clone());
                at = position.next(tree).filter(|next| range.contains(&next.entry().key));
            }
            if batch.is_empty()
                && writer.corruption.of(cf).iter().any(|corrupt| corrupt.overlaps(range))
            {
                batch.delete_range(cf, range.clone());
            }
            if batch.is_empty() {
                return Ok(());
            }
            self.apply(&mut writer, batch)?;
            self.publish(&writer);
        }
    }

    fn corrupt_ranges(&self) -> Vec<KeyRange> {
        self.published.load().corruption.ranges()
    }

    fn flush(&self) -> Result<()> {
        let mut writer = self.shared.writer();
        self.shared.poison.check()?;
        self.persist(&mut writer);
        Ok(())
    }

    /// Flushes the engine. The in-memory trees need no compaction.
    fn compact(&self) -> Result<()> {
        self.flush()
    }

    fn approximate_size(&self, cf: ColumnFamily, range: &KeyRange) -> Result<u64> {
        self.shared.poison.check()?;
        let (start, end) = self.published.load().trees[cf].span(range);
        Ok(end - start)
    }

    fn middle_key(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Option<Bytes>> {
        self.shared.poison.check()?;
        let snapshot = self.published.load_full();
        let tree = &snapshot.trees[cf];
        let Some(first) = tree.first_in(range) else { return Ok(None) };
        let (start, end) = tree.span(range);
        let middle = tree
            .at_byte(start + (end - start) / 2)
            .expect("a non-empty range must have a non-zero size");
        // If the first pair makes up more than half of the range's size, the midpoint falls within
        // that pair. The middle key must be greater than the first key, so use the second key.
        let middle =
            if middle.entry().key == first.entry().key { middle.next(tree) } else { Some(middle) };
        Ok(middle.map(|middle| middle.entry().key.clone()).filter(|key| range.contains(key)))
    }

    fn statistics(&self) -> Statistics {
        Statistics {
            batches: self.shared.batches.load(Ordering::Relaxed),
            batch_bytes: self.shared.batch_bytes.load(Ordering::Relaxed),
            syncs: self.shared.syncs.load(Ordering::Relaxed),
            memory_bytes: self.published.load().trees.bytes(),
            cache_bytes: self.shared.rows.bytes(),
            ..Statistics::default()
        }
    }
}

impl Snapshot for MemorySnapshot {
    fn get(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        self.shared.check_read()?;
        simulate_miss(cf)?;
        self.corruption.check(cf, || KeyRange::point(key))?;
        if let Some(cached) = self.shared.rows.get(cf, key, self.number) {
            return Ok(cached);
        }
        let found = self.trees[cf].get(key);
        self.shared.rows.fill(cf, key, self.number, found.map(|value| &value[..]));
        Ok(found.cloned())
    }

    fn newest(&self, key: &[u8]) -> Result<Option<(u64, Bytes)>> {
        self.shared.check_read()?;
        simulate_miss(ColumnFamily::Write)?;
        self.corruption.check(ColumnFamily::Write, || newest::range(key))?;
        let find = || newest::find(key, |cf, range| self.iter(cf, range));
        self.shared.rows.newest_or(key, self.number, find)
    }

    fn value_of(&self, key: &[u8], version: u64, value_version: u64) -> Result<Option<Bytes>> {
        self.shared.check_read()?;
        simulate_miss(ColumnFamily::Default)?;
        self.corruption.check(ColumnFamily::Default, || newest::range(key))?;
        let find = || {
            let stored = newest::versioned(key, value_version);
            Ok(self.trees[ColumnFamily::Default].get(&stored).cloned())
        };
        self.shared.rows.value_of_or(key, version, self.number, find)
    }

    fn iter(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.shared.check_read()?;
        simulate_miss(cf)?;
        let cursor = Cursor::new(&self.trees[cf], range);
        Ok(Box::new(MemoryIter {
            cursor,
            cf,
            range: range.clone(),
            corruption: self.corruption.clone(),
            shared: self.shared.clone(),
        }))
    }
}

/// Treats each read as a possible cache miss, so that tests on this engine check their threads too.
fn simulate_miss(cf: ColumnFamily) -> Result<()> {
    if !crate::may_wait(cf) && types::buggify!("engine: cache miss") {
        return Err(Error::NotInMemory);
    }
    Ok(())
}

impl fmt::Debug for MemorySnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MemorySnapshot")
    }
}

impl MemoryIter {
    /// Moves the cursor with `step`, which starts at the key `from` or at one end of the range.
    fn step(
        &mut self,
        direction: Direction,
        from: Option<&[u8]>,
        step: impl FnOnce(&mut Cursor<Bytes>),
    ) -> Result<bool> {
        self.shared.check_read().inspect_err(|_| self.cursor.invalidate())?;
        step(&mut self.cursor);

        let checked = self.corruption.check(self.cf, || {
            let to = self.cursor.entry().map(|entry| &entry.key[..]);
            let (first, last) =
                if direction == Direction::Forward { (from, to) } else { (to, from) };
            let end = last.map(successor).unwrap_or_default();
            KeyRange::new(first.unwrap_or_default().to_vec(), end).intersect(&self.range)
        });
        checked.inspect_err(|_| self.cursor.invalidate())?;
        Ok(self.valid())
    }

    /// Moves the cursor from its current key.
    fn advance(&mut self, direction: Direction, step: fn(&mut Cursor<Bytes>)) -> Result<bool> {
        let needs_key = self.valid() && !self.corruption.of(self.cf).is_empty();
        let from = needs_key.then(|| self.key_bytes());
        self.step(direction, from.as_deref(), step)
    }

    fn current(&self) -> &Entry<Bytes> {
        self.cursor.entry().expect("iterator must be valid")
    }
}

impl Iter for MemoryIter {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.step(Direction::Forward, Some(key), |cursor| cursor.seek(key))
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        self.step(Direction::Backward, Some(key), |cursor| cursor.seek_for_prev(key))
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.step(Direction::Forward, None, Cursor::seek_to_first)
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.step(Direction::Backward, None, Cursor::seek_to_last)
    }

    fn next(&mut self) -> Result<bool> {
        self.advance(Direction::Forward, Cursor::next)
    }

    fn prev(&mut self) -> Result<bool> {
        self.advance(Direction::Backward, Cursor::prev)
    }

    fn valid(&self) -> bool {
        self.cursor.entry().is_some()
    }

    fn key(&self) -> &[u8] {
        &self.current().key
    }

    fn value(&self) -> &[u8] {
        &self.current().value
    }

    fn key_bytes(&self) -> Bytes {
        self.current().key.clone()
    }

    fn value_bytes(&self) -> Bytes {
        self.current().value.clone()
    }
}

impl Shared {
    fn writer(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock().expect("writer lock poisoned")
    }

    fn check_read(&self) -> Result<()> {
        self.poison.check()?;
        // Read the flag before swapping it. A swap is a write, so swapping on every read would make
        // concurrent readers contend for the flag's cache line.
        if self.corrupt_read.load(Ordering::Relaxed)
            && self.corrupt_read.swap(false, Ordering::Relaxed)
        {
            let corruption = Error::Corrupt {
                path: PathBuf::from("memory"),
                detail: "injected corruption".to_owned(),
            };
            return Err(self.poison.set(corruption));
        }
        Ok(())
    }
}

fn apply(trees: &mut CfTrees<Bytes>, batch: &WriteBatch) {
    for op in batch.ops() {
        match op {
            Op::Put(cf, key, value) => trees[*cf].insert(key, owned(value)),
            Op::Delete(cf, key) => trees[*cf].remove(key),
            Op::DeleteRange(cf, range) => trees[*cf].remove_range(range),
        }
    }
}

fn injected_error(operation: &'static str, kind: io::ErrorKind) -> Error {
    let path = PathBuf::from("memory");
    match kind {
        io::ErrorKind::StorageFull => Error::DiskFull { path },
        kind => Error::Io {
            operation,
            path,
            source: Arc::new(io::Error::new(kind, "injected failure")),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(engine: &MemoryEngine, key: &str, value: &str) {
        let mut batch = WriteBatch::new();
        batch.put(ColumnFamily::Default, key.to_owned(), value.to_owned());
        engine.write(batch).unwrap();
    }

    fn keys(engine: &MemoryEngine) -> Vec<Bytes> {
        let mut iter =
            engine.snapshot().unwrap().iter(ColumnFamily::Default, &KeyRange::all()).unwrap();
        let mut out = Vec::new();
        let mut more = iter.seek_to_first().unwrap();
        while more {
            out.push(iter.key_bytes());
            more = iter.next().unwrap();
        }
        out
    }

    #[test]
    fn crash_can_leave_any_unsynced_prefix() {
        let engine = MemoryEngine::with_journal();
        put(&engine, "a", "1");
        engine.sync().unwrap();
        for key in ["b", "c", "d"] {
            put(&engine, key, "1");
        }
        let mut seen = [0; 5];
        for seed in 0..200 {
            let found = keys(&engine.crash(&mut Rng::new(seed)));
            assert_eq!(found, ["a", "b", "c", "d"][..found.len()]);
            seen[found.len()] += 1;
        }
        assert_eq!(seen[0], 0, "a crash lost synced data");
        assert!(seen[1..].iter().all(|n| *n > 20), "{seen:?}");
    }

    #[test]
    fn crash_can_interrupt_delete_range() {
        let engine = MemoryEngine::with_journal();
        let total = DELETE_RANGE_KEYS * 3;
        for i in 0..total {
            put(&engine, &format!("{i:04}"), "1");
        }
        engine.sync().unwrap();
        engine.delete_range(ColumnFamily::Default, &KeyRange::all()).unwrap();
        let mut remaining: Vec<usize> =
            (0..100).map(|seed| keys(&engine.crash(&mut Rng::new(seed))).len()).collect();
        remaining.sort_unstable();
        remaining.dedup();
        assert_eq!(remaining, [0, DELETE_RANGE_KEYS, DELETE_RANGE_KEYS * 2, total]);
    }

    #[test]
    fn corrupt_range_is_unreadable_until_it_is_deleted() {
        let engine = MemoryEngine::with_journal();
        for key in ["a", "c", "e"] {
            put(&engine, key, "1");
        }
        engine.sync().unwrap();
        let range = KeyRange::new("b", "d");
        engine.corrupt(&range);

        let engine = engine.crash(&mut Rng::new(1));
        let snapshot = engine.snapshot().unwrap();
        assert!(snapshot.get(ColumnFamily::Default, b"c").unwrap_err().is_corrupt_data());
        let mut iter = snapshot.iter(ColumnFamily::Default, &KeyRange::all()).unwrap();
        assert!(iter.seek_to_first().unwrap() && iter.next().is_err());
        assert!(iter.seek(b"d").unwrap() && iter.prev().is_err());
        assert_eq!(engine.corrupt_ranges(), std::slice::from_ref(&range));

        for cf in ColumnFamily::ALL {
            engine.delete_range(cf, &range).unwrap();
        }
        assert_eq!(engine.corrupt_ranges(), []);
        assert_eq!(keys(&engine), ["a", "e"]);
    }

    #[test]
    fn crash_without_journal_loses_everything() {
        let engine = MemoryEngine::new();
        put(&engine, "a", "1");
        engine.sync().unwrap();
        assert_eq!(engine.unsynced(), 0);
        assert!(keys(&engine.crash(&mut Rng::new(1))).is_empty());
    }
}
