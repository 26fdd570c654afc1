//! Coordinates reads with async commit and 1PC, like TiKV's concurrency manager.
//!
//! For an async-commit transaction, the store computes the commit timestamp, which must be above
//! every earlier read. `max_ts` tracks the highest read timestamp for this purpose. After the
//! commit timestamp is chosen, the transaction's locks must be replicated and applied before they
//! appear in an engine snapshot. Until then, readers find the locks in an in-memory lock table.
//!
//! A reader raises `max_ts`, then checks the lock table, then takes its snapshot. A prewrite
//! chooses a timestamp above `max_ts` and inserts its lock into the table in one atomic step.
//! Therefore, either the chosen timestamp is above the read timestamp, or the reader sees the lock
//! in the table or in the snapshot.
//!
//! The keys of a large 1PC share one lock, which is published once all keys have been checked.
//!
//! An ingest chooses its ingest timestamp in the same way. It has thousands of keys, so it locks
//! their range instead. Only reads that depend on the ingest timestamp check such locks.

use std::{collections::BTreeMap, ops::Bound};

use types::{Bytes, KeyRange, TimeStamp, key::successor, marks::mutant, sync::Mutex};

use crate::{
    Isolation,
    error::KeyError,
    latches::Latches,
    layout::Key,
    lock::{Lock, LockKind},
    read::{LockVerdict, Read},
    resolved::not_committed_until,
};

/// Tracks `max_ts` and the in-memory locks of prewrites that are not yet applied.
///
/// Each store has one instance, shared by all threads. Every method is atomic and blocks only on
/// the internal mutex.
#[derive(Debug, Default)]
pub struct Concurrency {
    shared: Mutex<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    max_ts: TimeStamp,
    locks: BTreeMap<Bytes, (Key, Box<Lock>)>,
    /// The sorted keys of each large 1PC and their lock, by their first encoded key.
    batches: BTreeMap<Bytes, (Vec<Key>, Lock)>,
    /// The ingests that are not yet applied, by their first encoded key.
    ingests: BTreeMap<Bytes, PendingIngest>,
}

#[derive(Debug)]
struct PendingIngest {
    /// The user keys from the ingest's first key to its last.
    range: KeyRange,
    /// A timestamp that no transaction owns. A client may try to roll the reported lock back.
    lock_ts: TimeStamp,
    ingest_ts: TimeStamp,
}

impl Concurrency {
    /// Creates an instance with a zero `max_ts` and no locks.
    pub fn new() -> Concurrency {
        Concurrency::default()
    }

    /// Returns the highest read timestamp seen so far.
    pub fn max_ts(&self) -> TimeStamp {
        self.shared.lock().max_ts
    }

    /// Raises `max_ts` for a read at `ts`, so that all commit timestamps chosen later are above
    /// `ts`. Ignores `TimeStamp::MAX`, which means "read the latest version".
    pub fn raise_max_ts(&self, ts: TimeStamp) {
        if ts != TimeStamp::MAX {
            let mut shared = self.shared.lock();
            shared.max_ts = shared.max_ts.max(ts);
        }
    }

    /// Checks whether `read` may read the user key `key`. Returns a [`KeyError`] if an in-memory
    /// lock blocks the read.
    pub fn check_key(&self, key: &Bytes, read: &Read<'_>) -> Result<(), KeyError> {
        let shared = self.shared.lock();
        shared.check_ingests(read, |ingested| ingested.contains(key))?;

        for (keys, lock) in shared.batches.values() {
            if let Ok(index) = keys.binary_search_by(|locked| locked.user().cmp(key)) {
                check_memory_lock(&keys[index], lock, read)?;
            }
        }
        if shared.locks.is_empty() {
            return Ok(());
        }
        match shared.locks.get(Key::new(key.clone()).encoded()) {
            None => Ok(()),
            Some((key, lock)) => check_memory_lock(key, lock, read),
        }
    }

    /// Like [`check_key`](Concurrency::check_key), but for a range of user keys. Reports one
    /// blocking lock.
    pub fn check_range(&self, range: &KeyRange, read: &Read<'_>) -> Result<(), KeyError> {
        self.check_ranges(std::slice::from_ref(range), read)
    }

    /// Like [`check_range`](Concurrency::check_range), but for several ranges. Iterates over the
    /// locks rather than the ranges, because there may be thousands of ranges.
    pub fn check_ranges(&self, ranges: &[KeyRange], read: &Read<'_>) -> Result<(), KeyError> {
        let shared = self.shared.lock();
        shared
            .check_ingests(read, |ingested| ranges.iter().any(|range| range.overlaps(ingested)))?;
        if shared.len() == 0 {
            return Ok(());
        }
        drop(shared);

        // Sorted, disjoint ranges allow a narrower scan and a binary search for each lock.
        let precedes =
            |one: &KeyRange, next: &KeyRange| !one.end.is_empty() && one.end <= next.start;
        let is_sorted = ranges.is_sorted_by(precedes);
        let bounding_range = match ranges {
            [only] => only.clone(),
            [first, .., last] if is_sorted => {
                KeyRange { start: first.start.clone(), end: last.end.clone() }
            }
            _ => KeyRange::all(),
        };
        let is_inside = |key: &Bytes| {
            if is_sorted {
                let idx = ranges.partition_point(|range| range.start <= *key);
                ranges[..idx].last().is_some_and(|range| range.contains(key))
            } else {
                ranges.iter().any(|range| range.contains(key))
            }
        };

        let shared = self.shared.lock();
        for (key, lock) in shared.in_range(&bounding_range) {
            if is_inside(key.user()) {
                check_memory_lock(key, lock, read)?;
            }
        }
        Ok(())
    }

    /// Returns a `Locked` error for an in-memory lock in the user key range `range` whose
    /// start timestamp is at most `max_version`. A lock scan uses this check to avoid missing locks
    /// that are not yet applied.
    pub fn check_no_lock(&self, range: &KeyRange, max_version: TimeStamp) -> Result<(), KeyError> {
        match self.shared.lock().in_range(range).find(|(_, lock)| lock.start_ts <= max_version) {
            None => Ok(()),
            Some((key, lock)) => Err(KeyError::locked(lock.info(key))),
        }
    }

    /// Returns the stored key ranges that overlap `range`, and whose in-memory locks or ingests may
    /// take effect at or below `ts`. Each range is paired with the timestamp up to which it is
    /// guaranteed not to change. If `max_ts` was already raised to `ts`, any later lock or ingest
    /// takes effect above `ts`.
    pub fn pending_locks(&self, range: &KeyRange, ts: TimeStamp) -> Vec<(KeyRange, TimeStamp)> {
        let shared = self.shared.lock();
        let mut pending = Vec::new();

        let from = (Bound::Included(range.start.clone()), Bound::Unbounded);
        let inside = shared.locks.range(from).take_while(|(key, _)| range.contains(key));
        for (key, (_, lock)) in inside.filter(|(_, (_, lock))| lock.min_commit_ts <= ts) {
            let until = not_committed_until(lock.start_ts, lock.min_commit_ts);
            pending.push((KeyRange::point(key), until));
        }

        for (keys, lock) in shared.batches.values().filter(|(_, lock)| lock.min_commit_ts <= ts) {
            let until = not_committed_until(lock.start_ts, lock.min_commit_ts);
            let inside = keys.iter().map(Key::encoded).filter(|key| range.contains(key));
            pending.extend(inside.map(|key| (KeyRange::point(key), until)));
        }

        for ingest in shared.ingests.values().filter(|ingest| ingest.ingest_ts <= ts) {
            let stored = crate::layout::stored_range(&ingest.range);
            if stored.overlaps(range) {
                pending.push((stored, TimeStamp(ingest.ingest_ts.0 - 1)));
            }
        }
        pending
    }

    /// Calls `choose` with the current `max_ts` and atomically inserts the resulting lock into the
    /// lock table. The caller must hold the latch of `key`.
    ///
    /// # Errors
    /// Returns the error from `choose`, in which case no lock is inserted.
    pub(crate) fn publish<E>(
        &self,
        key: &Key,
        choose: impl FnOnce(TimeStamp) -> Result<Lock, E>,
    ) -> Result<Lock, E> {
        let mut shared = self.shared.lock();
        let lock = choose(shared.max_ts)?;
        shared.locks.insert(key.encoded().clone(), (key.clone(), Box::new(lock.clone())));
        Ok(lock)
    }

    /// Like [`publish`](Concurrency::publish), with one lock for all of the sorted `keys`. Releasing
    /// the first key releases all of them.
    pub(crate) fn publish_batch<E>(
        &self,
        keys: Vec<Key>,
        choose: impl FnOnce(TimeStamp) -> Result<Lock, E>,
    ) -> Result<Lock, E> {
        debug_assert!(keys.is_sorted(), "readers search the keys of a batch");
        let first = keys.first().expect("a batch should have a key").encoded().clone();

        let mut shared = self.shared.lock();
        let lock = choose(shared.max_ts)?;
        shared.batches.insert(first, (keys, lock.clone()));
        Ok(lock)
    }

    /// Locks the keys from `first` to the user key `last` for an ingest. Returns the ingest
    /// timestamp, which is at least `min_ts` and above every earlier read. The caller must hold the
    /// latch of `first`, and must later [`release`](Concurrency::release) that key.
    pub(crate) fn publish_ingest(&self, first: &Key, last: &[u8], min_ts: TimeStamp) -> TimeStamp {
        let range = KeyRange::new(first.user().clone(), successor(last));

        let mut shared = self.shared.lock();
        let ingest_ts = min_ts.max(TimeStamp(shared.max_ts.0 + 1));
        if !mutant!("txn_ingest_is_not_published") {
            let ingest = PendingIngest { range, lock_ts: min_ts, ingest_ts };
            shared.ingests.insert(first.encoded().clone(), ingest);
        }
        ingest_ts
    }

    /// Removes in-memory locks once their prewrite has been applied or has failed. `keys` comes
    /// from [`PrewriteResponse::memory_locks`](crate::commands::PrewriteResponse::memory_locks).
    pub fn release(&self, keys: &[Bytes]) {
        let mut shared = self.shared.lock();
        for key in keys {
            shared.locks.remove(key);
            shared.batches.remove(key);
            shared.ingests.remove(key);
        }
    }

    /// Returns the number of in-memory locks.
    pub fn len(&self) -> usize {
        self.shared.lock().len()
    }

    /// Returns true if there are no in-memory locks.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Checks that each in-memory lock is indexed by its key and belongs to a running command.
    /// Returns a description of the first violation.
    pub fn check_invariants(&self, latches: &Latches) -> Result<(), String> {
        let shared = self.shared.lock();
        let locks = shared.locks.iter().map(|(encoded, (key, _))| (encoded, key.user()));
        let batches = shared.batches.iter().map(|(encoded, (keys, _))| (encoded, keys[0].user()));
        let ingests = shared.ingests.iter().map(|(encoded, ingest)| (encoded, &ingest.range.start));

        for (encoded, key) in locks.chain(batches).chain(ingests) {
            if Key::new(key.clone()).encoded() != encoded {
                return Err(format!("in-memory lock {key:?} is indexed by {encoded:?}"));
            }
            // A blocked reader waits for the latch, and no client can resolve an in-memory lock.
            if !latches.is_in_use(key) {
                return Err(format!("in-memory lock {key:?} is not latched"));
            }
        }
        Ok(())
    }
}

impl Shared {
    fn len(&self) -> usize {
        self.locks.len() + self.batches.values().map(|(keys, _)| keys.len()).sum::<usize>()
    }

    /// Returns a `Locked` error if `read` must see an ingest that is not yet applied. `is_read` says
    /// whether the read accesses a range. The error names a key that the ingest has latched.
    fn check_ingests(
        &self,
        read: &Read<'_>,
        is_read: impl Fn(&KeyRange) -> bool,
    ) -> Result<(), KeyError> {
        // A watch that starts at a snapshot's timestamp delivers only the later ingests.
        let is_snapshot = read.isolation == Isolation::Snapshot && read.version != TimeStamp::MAX;
        if !is_snapshot && !read.ignores_later_ingests {
            return Ok(());
        }

        for PendingIngest { range, lock_ts, ingest_ts } in self.ingests.values() {
            if *ingest_ts <= read.version && is_read(range) {
                let lock = Lock::new(LockKind::Put, range.start.clone(), *lock_ts, 0);
                return Err(KeyError::locked(lock.into_info(range.start.clone())));
            }
        }
        Ok(())
    }

    /// Returns the locks in the user key range `range`.
    fn in_range<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = (&'a Key, &'a Lock)> {
        let is_inside = |(key, _): &(&Key, &Lock)| range.contains(key.user());
        let start = crate::layout::stored_range(range).start;
        let singles = self.locks.range(start..).map(|(_, (key, lock))| (key, &**lock));
        let batches = self.batches.values().flat_map(move |(keys, lock)| {
            let first = keys.partition_point(|key| *key.user() < range.start);
            keys[first..].iter().map(move |key| (key, lock)).take_while(is_inside)
        });
        singles.take_while(is_inside).chain(batches)
    }
}

fn check_memory_lock(key: &Key, lock: &Lock, read: &Read<'_>) -> Result<(), KeyError> {
    match read.check_lock(key, lock)? {
        LockVerdict::Ignore => Ok(()),
        // The snapshot may not contain this lock or its value yet, so the reader cannot read
        // through the lock and must retry.
        LockVerdict::ReadThrough => Err(KeyError::locked(lock.info(key))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_invariants_finds_planted_violations() {
        #[track_caller]
        fn assert_finds(expected: &str, plant: fn(&mut Shared, &mut Latches)) {
            let mut latches = Latches::new();
            latches.acquire(1, vec!["a".into()]);
            latches.acquire(2, vec!["b".into()]);

            let concurrency = Concurrency::new();
            let lock = Lock::new(LockKind::Put, "a", TimeStamp(10), 0);
            concurrency.publish::<()>(&Key::new("a"), |_| Ok(lock)).unwrap();
            concurrency.publish_ingest(&Key::new("b"), b"c", TimeStamp(20));
            assert_eq!(concurrency.check_invariants(&latches), Ok(()));

            plant(&mut concurrency.shared.lock(), &mut latches);
            let violation = concurrency.check_invariants(&latches).unwrap_err();
            assert!(violation.contains(expected), "{violation}");
        }

        assert_finds("not latched", |_, latches| drop(latches.release(1)));
        assert_finds("not latched", |_, latches| drop(latches.release(2)));
        assert_finds("not latched", |_, latches| {
            // The new holder still waits for `b`, so it cannot own the lock.
            latches.acquire(3, vec!["a".into(), "b".into()]);
            latches.release(1);
        });
        assert_finds("is indexed by", |shared, _| {
            let (_, entry) = shared.locks.pop_first().unwrap();
            shared.locks.insert("z".into(), entry);
        });
    }

    #[test]
    fn pending_ingest_holds_back_replica_reads() {
        let stored = |start, end| crate::layout::stored_range(&KeyRange::new(start, end));
        let concurrency = Concurrency::new();
        concurrency.publish_ingest(&Key::new("b"), b"d", TimeStamp(20));

        let pending = |range, ts| concurrency.pending_locks(&range, TimeStamp(ts));
        assert_eq!(pending(stored("c", "z"), 20), [(stored("b", "d\0"), TimeStamp(19))]);
        assert_eq!(pending(stored("c", "z"), 19), []);
        assert_eq!(pending(stored("e", "z"), 20), []);

        concurrency.release(&[Key::new("b").encoded().clone()]);
        assert_eq!(pending(stored("c", "z"), 20), []);
    }
}
