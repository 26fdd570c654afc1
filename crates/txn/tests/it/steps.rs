//! Tests the cost of reads, measured in engine operations (point gets, iterator steps and seeks).

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use engine::{ColumnFamily, Iter, Snapshot};
use txn::{
    Concurrency, Isolation, Read, ScanOptions, Write, WriteKind,
    commands::{Command, Gc, Mutation, MutationOp, PessimisticKey, PessimisticLock, Prewrite},
};
use types::{Bytes, KeyRange};

use crate::support::{Store, bytes, list, put_record, ts};

/// A snapshot wrapper that counts engine operations.
#[derive(Debug)]
struct CountingSnapshot {
    inner: Arc<dyn Snapshot>,
    steps: Arc<AtomicUsize>,
}

struct CountingIter {
    inner: Box<dyn Iter>,
    steps: Arc<AtomicUsize>,
}

impl Snapshot for CountingSnapshot {
    fn get(&self, cf: ColumnFamily, key: &[u8]) -> engine::Result<Option<Bytes>> {
        self.steps.fetch_add(1, Relaxed);
        self.inner.get(cf, key)
    }

    fn iter(&self, cf: ColumnFamily, range: &KeyRange) -> engine::Result<Box<dyn Iter>> {
        let inner = self.inner.iter(cf, range)?;
        Ok(Box::new(CountingIter { inner, steps: Arc::clone(&self.steps) }))
    }
}

macro_rules! counted {
    ($($step:ident($($key:ident)?);)*) => {$(
        fn $step(&mut self $(, $key: &[u8])?) -> engine::Result<bool> {
            self.steps.fetch_add(1, Relaxed);
            self.inner.$step($($key)?)
        }
    )*};
}

impl Iter for CountingIter {
    counted! {
        seek(key);
        seek_for_prev(key);
        seek_to_first();
        seek_to_last();
        next();
        prev();
    }

    fn valid(&self) -> bool {
        self.inner.valid()
    }

    fn key(&self) -> &[u8] {
        self.inner.key()
    }

    fn value(&self) -> &[u8] {
        self.inner.value()
    }
}

/// An empty snapshot that allows only the lookups that Bloom filters can serve.
#[derive(Debug)]
struct FiltersOnly;

impl Snapshot for FiltersOnly {
    fn get(&self, _: ColumnFamily, _: &[u8]) -> engine::Result<Option<Bytes>> {
        Ok(None)
    }

    fn newest(&self, _: &[u8]) -> engine::Result<Option<(u64, Bytes)>> {
        Ok(None)
    }

    fn iter(&self, cf: ColumnFamily, _: &KeyRange) -> engine::Result<Box<dyn Iter>> {
        panic!("a point read opened an iterator on {cf:?}");
    }
}

/// Returns the number of engine operations that `read` performs.
fn steps(store: &Store, read: impl FnOnce(&dyn Snapshot)) -> usize {
    let steps = Arc::default();
    read(&CountingSnapshot { inner: store.snapshot(), steps: Arc::clone(&steps) });
    steps.load(Relaxed)
}

/// Returns the number of engine operations for a get of `key` at `version`. The key must exist.
fn get(store: &Store, key: &str, version: u64) -> usize {
    steps(store, |snapshot| {
        assert!(Read::at(ts(version)).get(snapshot, &bytes(key)).unwrap().is_some());
    })
}

/// Returns the number of engine operations for a scan of the single key `key`.
fn scan(store: &Store, key: &str, reverse: bool) -> usize {
    steps(store, |snapshot| {
        let range = KeyRange::new(bytes(key), [key.as_bytes(), b"\0"].concat());
        let options = ScanOptions { reverse, ..ScanOptions::limit(10) };
        let found = Read::at(ts(u64::MAX)).scan(snapshot, &range, &options).unwrap();
        assert_eq!(found.len(), 1);
    })
}

/// Returns a store where `one` has a single version and `many` has 1,000 puts, each followed by a
/// lock record.
fn store() -> Store {
    let store = Store::new();
    store.put_write("one", 10, &put_record(9, "value"));
    for version in (10..20_010).step_by(20) {
        store.put_write("many", version, &put_record(version - 1, "value"));
        let lock = Write {
            last_change: txn::LastChange::At(ts(version)),
            ..Write::new(WriteKind::Lock, ts(version + 9))
        };
        store.put_write("many", version + 10, &lock);
    }
    store.put_write("behind", 10, &put_record(9, "value"));
    store
}

#[test]
fn get_cost_is_bounded_with_many_versions() {
    let mut store = store();
    let one = get(&store, "one", u64::MAX);
    for version in [10, 15, 25, 10_000, 10_005, 20_009, u64::MAX] {
        let many = get(&store, "many", version);
        assert!(
            many <= 5 * one,
            "get at {version} took {many} steps, compared with {one} for a key with one version"
        );
    }

    let gc = Gc { keys: list(["many"]), safe_point: ts(20_015), limit: 100 };
    let mut commands = 1;
    while !store.run(&gc).unwrap().is_empty() {
        commands += 1;
        assert!(commands < 10_000, "GC should finish");
    }
    assert!(
        commands >= 1999 / 100,
        "GC should need many bounded commands, but used only {commands}"
    );
    assert_eq!(store.len(ColumnFamily::Write), 3);

    for version in [20_015, u64::MAX] {
        let many = get(&store, "many", version);
        assert!(
            many <= 2 * one,
            "get at {version} took {many} steps, compared with {one} for a key with one version"
        );
    }
}

#[test]
fn scan_seeks_past_many_versions() {
    let mut store = store();
    for reverse in [false, true] {
        let one = scan(&store, "one", reverse);
        let many = scan(&store, "many", reverse);
        // The scan takes a few steps before it falls back to a seek. This happens twice per key: to
        // reach the visible version, and to move past the key.
        assert!(
            many <= one + 20,
            "scan took {many} steps, compared with {one} for a key with one version"
        );
    }

    let gc = Gc { keys: list(["many"]), safe_point: ts(20_015), limit: 100 };
    let is_finished = (0..10_000).any(|_| store.run(&gc).unwrap().is_empty());
    assert!(is_finished, "GC should finish");

    for reverse in [false, true] {
        assert_eq!(scan(&store, "one", reverse), scan(&store, "many", reverse));
    }
}

#[test]
fn scan_walks_over_medium_histories_and_seeks_past_long_ones() {
    // Returns the number of visits and engine operations for 100 keys.
    let cost = |versions: u64| {
        let store = Store::new();
        for key in 0..100_u8 {
            for at in 1..=versions {
                store.put_write([key], 2 * at, &put_record(2 * at - 1, at.to_string()));
            }
        }

        let snapshot = CountingSnapshot { inner: store.snapshot(), steps: Arc::default() };
        let read = Read::at(ts(1000));
        let mut cursor = read.cursor(&snapshot, &KeyRange::all(), Default::default()).unwrap();
        let (mut pairs, mut visits) = (0, 0);
        let is_newest = |value: &[u8]| value == versions.to_string().as_bytes();
        while let Some((_, value)) = cursor.next().unwrap() {
            assert!(is_newest(value));
            pairs += 1 + cursor.visit(true, |_, value| is_newest(value)).unwrap().0;
            visits += 1;
        }
        assert_eq!(pairs, 100);
        (visits, snapshot.steps.load(Relaxed))
    };

    assert_eq!(cost(20).0, 2, "only the first key should need a seek");
    let (_, steps) = cost(200);
    assert!(steps < 100 * 12, "{steps} operations");
}

#[test]
fn point_reads_of_a_missing_key_open_no_iterator() {
    let snapshot = &FiltersOnly;
    for isolation in
        [Isolation::Snapshot, Isolation::ReadCommitted, Isolation::ReadCommittedCheckTs]
    {
        let read = Read { isolation, ..Read::at(ts(10)) };
        assert_eq!(read.get(snapshot, &bytes("k")).unwrap(), None);
        assert_eq!(read.batch_get(snapshot, &list(["k", "l"])).unwrap(), []);
    }

    for op in [MutationOp::Put, MutationOp::Insert, MutationOp::Del, MutationOp::Lock] {
        let prewrite = Prewrite {
            mutations: vec![Mutation { op, key: bytes("k"), ..Mutation::default() }],
            primary: bytes("k"),
            start_ts: ts(10),
            ..Prewrite::default()
        };
        assert_eq!(prewrite.run(snapshot, &Concurrency::default()).unwrap().changes.len(), 1);
    }

    let lock = PessimisticLock {
        keys: vec![PessimisticKey { key: bytes("k"), ..PessimisticKey::default() }],
        primary: bytes("k"),
        start_ts: ts(10),
        for_update_ts: ts(10),
        return_values: true,
        ..PessimisticLock::default()
    };
    assert_eq!(lock.run(snapshot, &Concurrency::default()).unwrap().changes.len(), 1);
}
