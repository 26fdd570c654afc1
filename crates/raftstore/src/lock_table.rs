//! The pessimistic locks that a leader keeps in memory instead of in its Raft log.
//!
//! A [`LockTable`] belongs to one region in one term and at one epoch version. The peer publishes it
//! in its [view](crate::PeerView), and starts an empty table when the term or the version changes.
//! Before a planned change, the peer *flushes* the table to its log (`peer/locks.rs`).
//!
//! Invariants:
//!
//! 1. A key's entry is added, changed or removed only by the holder of the key's latch. Destroying
//!    a key range is the only exception.
//! 2. While a lock is *unlogged*, neither the engine nor a pending entry has a lock on its key.
//! 3. A lock becomes *logged* when the peer appends an entry that writes or replaces it. The peer's
//!    thread does that, so a flush knows exactly which writes precede it in the log.
//! 4. A logged lock changes only through the log.

use std::{
    collections::BTreeMap,
    fmt,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};

use types::{
    Bytes, Cf, KeyRange, Modify,
    marks::{mutant, sometimes},
    sync::Mutex,
};

/// The memory that a lock needs besides its key and record: a slot of 72 bytes in a B-tree node that
/// may be half empty, and two reference counts.
const LOCK_OVERHEAD_BYTES: usize = 192;

/// The highest limit for a region. Its locks must fit in one Raft entry.
const REGION_BYTES_MAX: usize = 4 << 20;

/// The limits and counters that all lock tables of a store share.
#[derive(Debug)]
pub struct LockPool {
    region_bytes_max: usize,
    store_bytes_max: usize,
    encode: fn(Vec<Modify>) -> Bytes,
    bytes: AtomicUsize,
    inserted: AtomicU64,
    overflowed: AtomicU64,
    flushed: AtomicU64,
    lost: AtomicU64,
}

/// Statistics of a store's lock tables. All values except `bytes` count locks since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockStatistics {
    /// The memory in use.
    pub bytes: usize,
    /// The locks that were granted in memory.
    pub inserted: u64,
    /// The locks that exceeded a memory limit.
    pub overflowed: u64,
    /// The locks that were written to the log before a leader transfer, a split or a merge.
    pub flushed: u64,
    /// The unlogged locks that were dropped because their leader stepped down.
    pub lost: u64,
}

/// The in-memory locks of a region, by stored key. A new table is closed.
#[derive(Default)]
pub struct LockTable(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// Copied on write while a [`LockSnapshot`] shares it.
    locks: Arc<BTreeMap<Bytes, Entry>>,
    /// Whether the table accepts new locks.
    is_open: bool,
    bytes: usize,
    /// The pool that `bytes` is charged to. It is set by the first insert.
    pool: Option<Arc<LockPool>>,
}

#[derive(Clone, Debug)]
struct Entry {
    record: Bytes,
    is_logged: bool,
}

/// The keys whose in-memory locks a write replaces or deletes.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ReplacedLocks {
    /// The keys to [remove](LockTable::remove) once the write is applied.
    pub all: Vec<Bytes>,
    /// The keys to list in the [write request](crate::store::RequestKind::Write).
    pub unlogged: Vec<Bytes>,
}

/// A point-in-time copy of some lock tables.
#[derive(Clone, Debug, Default)]
pub struct LockSnapshot(Vec<Arc<BTreeMap<Bytes, Entry>>>);

impl LockPool {
    /// Creates a pool. `encode` builds the state machine's command for a flush.
    pub fn new(
        region_bytes_max: usize,
        store_bytes_max: usize,
        encode: fn(Vec<Modify>) -> Bytes,
    ) -> LockPool {
        LockPool {
            region_bytes_max: region_bytes_max.min(REGION_BYTES_MAX),
            store_bytes_max,
            encode,
            bytes: AtomicUsize::new(0),
            inserted: AtomicU64::new(0),
            overflowed: AtomicU64::new(0),
            flushed: AtomicU64::new(0),
            lost: AtomicU64::new(0),
        }
    }

    /// Returns the current statistics.
    pub fn statistics(&self) -> LockStatistics {
        LockStatistics {
            bytes: self.bytes.load(Relaxed),
            inserted: self.inserted.load(Relaxed),
            overflowed: self.overflowed.load(Relaxed),
            flushed: self.flushed.load(Relaxed),
            lost: self.lost.load(Relaxed),
        }
    }

    fn try_reserve(&self, bytes: usize) -> bool {
        let fits = self.bytes.fetch_add(bytes, Relaxed) + bytes <= self.store_bytes_max;
        if !fits {
            self.bytes.fetch_sub(bytes, Relaxed);
        }
        fits
    }
}

impl LockTable {
    /// Returns true if the table has no locks.
    pub fn is_empty(&self) -> bool {
        self.0.lock().locks.is_empty()
    }

    /// Returns the lock record of `key`.
    pub fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.0.lock().locks.get(key).map(|entry| entry.record.clone())
    }

    /// Applies `changes` in memory if they only put locks. The engine must have no lock on their
    /// keys. Returns false, and changes nothing, if the caller must use the log instead.
    pub fn try_insert(&self, pool: &Arc<LockPool>, changes: &[Modify]) -> bool {
        let mut table = self.0.lock();
        let is_allowed = |change: &Modify| matches!(change, Modify::Put { cf: Cf::Lock, key, .. } if !table.is_logged(key));
        if !table.is_open || !changes.iter().all(is_allowed) {
            return false;
        }

        let bytes: usize = changes.iter().map(|change| change.size() + LOCK_OVERHEAD_BYTES).sum();
        if table.bytes + bytes > pool.region_bytes_max || !pool.try_reserve(bytes) {
            sometimes!("locks: lock exceeds a memory limit");
            pool.overflowed.fetch_add(changes.len() as u64, Relaxed);
            return false;
        }
        table.bytes += bytes;
        table.pool.get_or_insert_with(|| Arc::clone(pool));
        pool.inserted.fetch_add(changes.len() as u64, Relaxed);

        for change in changes {
            if let Modify::Put { key, value, .. } = change {
                let entry = Entry { record: value.clone(), is_logged: false };
                if let Some(old) = Arc::make_mut(&mut table.locks).insert(key.clone(), entry) {
                    table.refund(key, &old);
                }
            }
        }
        true
    }

    /// Applies `changes` in memory if they only delete unlogged locks. Returns false, and changes
    /// nothing, if the caller must use the log instead.
    pub fn try_release(&self, changes: &[Modify]) -> bool {
        let mut table = self.0.lock();
        if !changes.iter().all(|change| table.deletes_unlogged(change)) {
            return false;
        }

        for key in changes.iter().filter_map(lock_key) {
            table.remove(key);
        }
        true
    }

    /// Prepares `changes` for the log, and returns the locks that they replace. Drops the deletions
    /// of unlogged locks, which need no tombstone.
    pub fn prepare_write(&self, changes: &mut Vec<Modify>) -> ReplacedLocks {
        let table = self.0.lock();
        let mut replaced = ReplacedLocks::default();
        for key in changes.iter().filter_map(lock_key) {
            let Some((key, entry)) = table.locks.get_key_value(key) else { continue };
            replaced.all.push(key.clone());
            if !entry.is_logged {
                replaced.unlogged.push(key.clone());
            }
        }

        if !replaced.unlogged.is_empty() {
            changes.retain(|change| !table.deletes_unlogged(change));
        }
        replaced
    }

    /// Removes the locks that an applied write has replaced.
    pub fn remove(&self, keys: &[Bytes]) {
        let mut table = self.0.lock();
        for key in keys {
            table.remove(key);
        }
    }

    /// Removes the locks in a range that is being destroyed.
    pub fn remove_range(&self, range: &KeyRange) {
        let mut table = self.0.lock();
        let keys: Vec<_> = table.locks.keys().filter(|key| range.contains(key)).cloned().collect();
        for key in keys {
            table.remove(&key);
        }
    }

    /// Checks that the table and its pool account for the memory of all locks, within the limit.
    pub(crate) fn check_invariants(&self) -> Result<(), String> {
        let table = self.0.lock();
        let bytes: usize = table.locks.iter().map(|(key, entry)| entry.bytes(key)).sum();
        if table.bytes != bytes {
            return Err(format!("locks take {bytes} bytes, but the table counts {}", table.bytes));
        }

        // The pool also counts the locks of other regions.
        let pool_bytes = table.pool.as_ref().map_or(0, |pool| pool.bytes.load(Relaxed));
        if bytes > pool_bytes {
            return Err(format!("locks take {bytes} bytes, but the pool counts {pool_bytes}"));
        }
        if table.pool.as_ref().is_some_and(|pool| bytes > pool.region_bytes_max) {
            return Err(format!("locks take {bytes} bytes, which exceeds the region's limit"));
        }
        Ok(())
    }

    pub(crate) fn open(&self) {
        self.0.lock().is_open = true;
    }

    pub(crate) fn close(&self) {
        self.0.lock().is_open = false;
    }

    pub(crate) fn is_any_logged(&self, keys: &[Bytes]) -> bool {
        let table = self.0.lock();
        keys.iter().any(|key| table.is_logged(key))
    }

    pub(crate) fn mark_logged(&self, keys: &[Bytes]) {
        let mut table = self.0.lock();
        let locks = Arc::make_mut(&mut table.locks);
        for key in keys {
            if let Some(entry) = locks.get_mut(key) {
                entry.is_logged = true;
            }
        }
    }

    /// Calls `propose` with a command that writes the unlogged locks, if there are any. The locks
    /// stay in the table, because the engine has them only after the command is applied.
    pub(crate) fn flush<E>(&self, propose: impl FnOnce(Bytes) -> Result<(), E>) -> Result<(), E> {
        // Hold the mutex throughout, so that no lock is released in memory and also flushed.
        let table = &mut *self.0.lock();
        let mut puts = Vec::new();
        for (key, entry) in table.locks.iter() {
            if !entry.is_logged || mutant!("flush_includes_replaced_locks") {
                let value = entry.record.clone();
                puts.push(Modify::Put { cf: Cf::Lock, key: key.clone(), value });
            }
        }
        let Some(pool) = table.pool.as_ref().filter(|_| !puts.is_empty()) else { return Ok(()) };

        let count = puts.len() as u64;
        propose((pool.encode)(puts))?;
        sometimes!("locks: leader flushes its locks");
        pool.flushed.fetch_add(count, Relaxed);
        for entry in Arc::make_mut(&mut table.locks).values_mut() {
            entry.is_logged = true;
        }
        Ok(())
    }
}

/// Tables are compared by identity.
impl PartialEq for LockTable {
    fn eq(&self, other: &LockTable) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for LockTable {}

impl fmt::Debug for LockTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockTable").finish_non_exhaustive()
    }
}

impl Table {
    fn is_logged(&self, key: &[u8]) -> bool {
        self.locks.get(key).is_some_and(|entry| entry.is_logged)
    }

    fn deletes_unlogged(&self, change: &Modify) -> bool {
        let Modify::Delete { cf: Cf::Lock, key } = change else { return false };
        self.locks.get(key).is_some_and(|entry| !entry.is_logged)
    }

    fn remove(&mut self, key: &[u8]) {
        let locks = Arc::make_mut(&mut self.locks);
        let Some(entry) = locks.remove(key) else { return };
        if locks.is_empty() {
            // An emptied map keeps its root node, which an idle region should not pay for.
            locks.clear();
        }
        self.refund(key, &entry);
    }

    fn refund(&mut self, key: &[u8], entry: &Entry) {
        let bytes = entry.bytes(key);
        self.bytes -= bytes;
        if let Some(pool) = &self.pool {
            pool.bytes.fetch_sub(bytes, Relaxed);
        }
    }
}

impl Entry {
    /// Returns the memory that this lock on `key` is charged for.
    fn bytes(&self, key: &[u8]) -> usize {
        key.len() + self.record.len() + LOCK_OVERHEAD_BYTES
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        let Some(pool) = &self.pool else { return };
        let lost = self.locks.values().filter(|entry| !entry.is_logged).count();
        pool.lost.fetch_add(lost as u64, Relaxed);
        pool.bytes.fetch_sub(self.bytes, Relaxed);
    }
}

impl LockSnapshot {
    /// Takes a snapshot of `tables`, which must be in key order. No lock is copied yet.
    pub fn new<'a>(tables: impl IntoIterator<Item = &'a LockTable>) -> LockSnapshot {
        let maps = tables.into_iter().map(|table| Arc::clone(&table.0.lock().locks));
        LockSnapshot(maps.filter(|locks| !locks.is_empty()).collect())
    }

    /// Returns true if the snapshot has no locks.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the lock record of `key`.
    pub fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.0.iter().find_map(|locks| Some(locks.get(key)?.record.clone()))
    }

    /// Returns the first key from `start` on, with its lock record.
    pub fn first(&self, start: Bound<&[u8]>) -> Option<(Bytes, Bytes)> {
        let first_in = |locks: &BTreeMap<Bytes, Entry>| {
            locks.range::<[u8], _>((start, Bound::Unbounded)).next().map(to_pair)
        };
        first_in(self.0.get(self.0.partition_point(|locks| first_in(locks).is_none()))?)
    }

    /// Returns the last key up to `end`, with its lock record.
    pub fn last(&self, end: Bound<&[u8]>) -> Option<(Bytes, Bytes)> {
        let last_in = |locks: &BTreeMap<Bytes, Entry>| {
            locks.range::<[u8], _>((Bound::Unbounded, end)).next_back().map(to_pair)
        };
        last_in(self.0[..self.0.partition_point(|locks| last_in(locks).is_some())].last()?)
    }
}

fn to_pair((key, entry): (&Bytes, &Entry)) -> (Bytes, Bytes) {
    (key.clone(), entry.record.clone())
}

/// Returns the key of a change that puts or deletes a lock.
fn lock_key(change: &Modify) -> Option<&Bytes> {
    match change {
        Modify::Put { cf: Cf::Lock, key, .. } | Modify::Delete { cf: Cf::Lock, key } => Some(key),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::assert_violation;

    /// Checks a table with one lock after `plant` has changed it.
    fn check_after(plant: fn(&mut Table)) -> Result<(), String> {
        let pool = Arc::new(LockPool::new(1024, 1024, |_| Bytes::new()));
        let table = LockTable::default();
        table.open();
        for record in ["replaced", "lock"] {
            let put = Modify::Put { cf: Cf::Lock, key: "key".into(), value: record.into() };
            assert!(table.try_insert(&pool, &[put]));
        }

        plant(&mut table.0.lock());
        table.check_invariants()
    }

    #[test]
    fn invariants_find_wrong_memory_accounting() {
        assert_eq!(check_after(|_| {}), Ok(()));
        assert_eq!(check_after(|table| table.remove(b"key")), Ok(()));
        assert_violation(check_after(|table| table.locks = Arc::default()), "the table counts");
        assert_violation(check_after(|table| table.pool = None), "the pool counts 0");

        let over_limit = check_after(|table| {
            let pool = LockPool::new(1, 1024, |_| Bytes::new());
            assert!(pool.try_reserve(table.bytes));
            table.pool = Some(Arc::new(pool));
        });
        assert_violation(over_limit, "exceeds the region's limit");
    }
}
