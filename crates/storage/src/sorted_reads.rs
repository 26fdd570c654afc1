//! A snapshot wrapper that finds the locks and the newest versions of many neighbouring keys with one
//! iterator per column family.
//!
//! A command checks each of its keys for a lock and a newer version. A point read searches every run of the
//! engine, and puts a row into the row cache, where a bulk write would displace the rows of readers.
//! An iterator needs about one step per key, and none for new keys. If the keys turn out to be far
//! apart, the wrapper returns to point reads.

use std::fmt;

use engine::{ColumnFamily, Iter, Result, Snapshot, VERSION_BYTES};
use txn::Key;
use types::{Bytes, KeyRange, marks::buggify, sync::Mutex};

/// The number of keys from which an iterator is worth trying. Its seek uses no Bloom filters, and
/// costs as much as about ten point reads.
const KEYS_MIN: usize = 128;

/// The iterator's steps per key, on average. A point read costs about twice as much.
const STEPS_PER_KEY: usize = 8;

/// A snapshot that is faster if locks and newest versions are read in key order. All results are those
/// of the wrapped snapshot, in any order of the keys.
pub(crate) struct SortedReads<'a> {
    stored: &'a dyn Snapshot,
    range: &'a KeyRange,
    locks: Mutex<State>,
    writes: Mutex<State>,
}

#[derive(Default)]
enum State {
    #[default]
    Unopened,
    Open(Walk),
    Abandoned,
}

/// An iterator at the first record of the range that is above `passed`.
struct Walk {
    records: Box<dyn Iter>,
    passed: Vec<u8>,
    /// The steps that the keys so far have not used.
    steps: usize,
}

/// The iterator cannot look up the key, or not cheaply.
struct Abandon;

impl<'a> SortedReads<'a> {
    /// Returns the range with the locks and versions of the user `keys`, if they are many and sorted.
    pub(crate) fn range_of(keys: &[Bytes]) -> Option<KeyRange> {
        let [first, .., last] = keys else { return None };
        let is_large =
            keys.len() >= KEYS_MIN || buggify!("storage: a small command reads in order");
        (is_large && keys.is_sorted()).then(|| KeyRange {
            start: Key::new(first.clone()).versions().start,
            end: Key::new(last.clone()).versions().end,
        })
    }

    /// Wraps `stored` for the keys of a `range` from [`SortedReads::range_of`].
    pub(crate) fn new(stored: &'a dyn Snapshot, range: &'a KeyRange) -> SortedReads<'a> {
        SortedReads { stored, range, locks: Mutex::default(), writes: Mutex::default() }
    }

    /// Passes the first record of `cf` at or above `key` to `read`. Returns `None` if the caller must
    /// use a point read. The iterator also reads other keys, so only that read decides whether an
    /// error matters.
    fn walk_to<T>(
        &self,
        cf: ColumnFamily,
        key: &[u8],
        read: impl FnOnce(&dyn Iter) -> Result<Option<T>, Abandon>,
    ) -> Option<Option<T>> {
        let mut state = if cf == ColumnFamily::Lock { &self.locks } else { &self.writes }.lock();
        if let State::Unopened = *state {
            *state = self.open(cf).map_or(State::Abandoned, State::Open);
        }

        let State::Open(walk) = &mut *state else { return None };
        if !self.range.contains(key) || (!walk.passed.is_empty() && *key <= *walk.passed) {
            return None;
        }

        let found = walk.advance(key).and_then(|records| records.map_or(Ok(None), read));
        if found.is_err() {
            *state = State::Abandoned;
        }
        found.ok()
    }

    fn open(&self, cf: ColumnFamily) -> Result<Walk> {
        let mut records = self.stored.iter_bounded(cf, self.range)?;
        records.seek_to_first()?;
        Ok(Walk { records, passed: Vec::new(), steps: 4 * STEPS_PER_KEY })
    }
}

impl Walk {
    /// Moves to the first record at or above `key`, if there is one. `key` must be above `passed`.
    fn advance(&mut self, key: &[u8]) -> Result<Option<&dyn Iter>, Abandon> {
        self.steps += STEPS_PER_KEY;
        while self.records.valid() && self.records.key() < key {
            self.steps = self.steps.checked_sub(1).ok_or(Abandon)?;
            self.passed.clear();
            self.passed.extend_from_slice(self.records.key());
            self.records.next().map_err(|_| Abandon)?;
        }
        Ok(self.records.valid().then_some(&*self.records))
    }
}

/// The wrapper ignores [`Snapshot::prefetch`], because its iterators use no row cache.
impl Snapshot for SortedReads<'_> {
    fn newest(&self, key: &[u8]) -> Result<Option<(u64, Bytes)>> {
        let walked = self.walk_to(ColumnFamily::Write, key, |record| {
            let Some(suffix) = record.key().strip_prefix(key) else { return Ok(None) };
            let version = <[u8; VERSION_BYTES]>::try_from(suffix).map_err(|_| Abandon)?;
            Ok(Some((u64::from_be_bytes(version), record.value_bytes())))
        });
        walked.map_or_else(|| self.stored.newest(key), Ok)
    }

    fn get(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        let read = |record: &dyn Iter| Ok((record.key() == key).then(|| record.value_bytes()));
        let walked = if cf == ColumnFamily::Lock { self.walk_to(cf, key, read) } else { None };
        walked.map_or_else(|| self.stored.get(cf, key), Ok)
    }

    fn value_of(&self, key: &[u8], version: u64, value_version: u64) -> Result<Option<Bytes>> {
        self.stored.value_of(key, version, value_version)
    }

    fn iter(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.stored.iter(cf, range)
    }

    fn iter_bounded(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.stored.iter_bounded(cf, range)
    }

    fn scan(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.stored.scan(cf, range)
    }
}

impl fmt::Debug for SortedReads<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SortedReads").field("range", self.range).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use engine::{Engine as _, Error, MemoryEngine, WriteBatch};
    use runtime::Rng;
    use types::TimeStamp;

    use super::*;

    /// Counts point reads. Its bounded iterators can fail to open.
    #[derive(Debug)]
    struct Counting {
        stored: Arc<dyn Snapshot>,
        point_reads: AtomicUsize,
        is_cold: bool,
    }

    impl Snapshot for Counting {
        fn get(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
            self.point_reads.fetch_add(1, Ordering::Relaxed);
            self.stored.get(cf, key)
        }

        fn newest(&self, key: &[u8]) -> Result<Option<(u64, Bytes)>> {
            self.point_reads.fetch_add(1, Ordering::Relaxed);
            self.stored.newest(key)
        }

        fn iter(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
            if self.is_cold { Err(Error::NotInMemory) } else { self.stored.iter(cf, range) }
        }
    }

    fn user_key(n: u64) -> Bytes {
        format!("key{n:05}").into()
    }

    /// Gives each key below 4,000 up to two versions, and locks three of every four keys.
    fn snapshot(is_cold: bool) -> Counting {
        let mut batch = WriteBatch::new();
        for n in 0..4000 {
            if n % 4 != 0 {
                let key = Key::new(user_key(n));
                batch.put(ColumnFamily::Lock, key.encoded().clone(), format!("lock {n}"));
            }
            for ts in 0..n % 3 {
                let record = Key::new(user_key(n)).at(TimeStamp(ts + 1));
                batch.put(ColumnFamily::Write, record, format!("{n}@{ts}"));
            }
        }
        let engine = MemoryEngine::default();
        engine.write(batch).unwrap();
        Counting { stored: engine.snapshot().unwrap(), point_reads: 0.into(), is_cold }
    }

    /// Checks the results of the `reads` of a command with `keys`, and counts its point reads.
    fn point_reads(snapshot: &Counting, keys: &[u64], reads: &[u64]) -> usize {
        let range = SortedReads::range_of(&Vec::from_iter(keys.iter().copied().map(user_key)));
        let sorted = SortedReads::new(snapshot, range.as_ref().unwrap());
        for n in reads {
            let key = Key::new(user_key(*n));
            let expected = snapshot.stored.newest(key.encoded()).unwrap();
            assert_eq!(sorted.newest(key.encoded()).unwrap(), expected, "key {n}");

            let expected = snapshot.stored.get(ColumnFamily::Lock, key.encoded()).unwrap();
            assert_eq!(sorted.get(ColumnFamily::Lock, key.encoded()).unwrap(), expected, "key {n}");
        }
        snapshot.point_reads.swap(0, Ordering::Relaxed)
    }

    #[test]
    fn only_distant_keys_need_point_reads() {
        let warm = snapshot(false);
        let existing = Vec::from_iter(1001..1502);
        let new = Vec::from_iter(3990..9000);
        assert_eq!(point_reads(&warm, &existing, &existing), 0);
        assert_eq!(point_reads(&warm, &new, &new), 0);
        assert_eq!(point_reads(&snapshot(true), &existing, &existing), 2 * existing.len());

        let distant = Vec::from_iter((0..4000).step_by(30));
        assert!(point_reads(&warm, &distant, &distant) > 2 * (distant.len() - 5));
    }

    #[test]
    fn results_do_not_depend_on_the_order_of_the_reads() {
        let rng = &mut Rng::new(1);
        let snapshot = snapshot(false);
        let keys = Vec::from_iter(100..300);
        for _ in 0..20 {
            let reads = Vec::from_iter((90..310).map(|n| n + rng.range(0..6)));
            point_reads(&snapshot, &keys, &reads);
        }
    }
}
