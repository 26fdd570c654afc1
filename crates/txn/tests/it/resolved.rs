//! Tests how locks hold back the resolved timestamp, and how stale reads treat locks.

use std::num::NonZeroU64;

use txn::{
    Key, Lock, LockKind, Read,
    commands::{Commit, PessimisticKey, PessimisticLock, Prewrite},
    pipelined::CommitBounds,
    resolved::held_back,
};
use types::{KeyRange, TimeStamp};

use crate::support::{Store, bytes, ms, prewrite, put, ts};

fn stored(start: &str, end: &str) -> KeyRange {
    let bound = |key: &str| match key {
        "" => bytes(""),
        key => Key::new(key.to_owned()).encoded().clone(),
    };
    KeyRange { start: bound(start), end: bound(end) }
}

/// Runs `held_back` on two regions that are split at `m`. The second region is scanned only if
/// `scan_second` is set.
fn held_ranges(store: &Store, at: u64, scan_second: bool) -> Vec<(KeyRange, TimeStamp)> {
    let regions = [(stored("", "m"), true), (stored("m", ""), scan_second)];
    let region = |key: &[u8]| regions.iter().find(|(range, _)| range.contains(key)).cloned();
    held_back(&*store.snapshot(), &KeyRange::all(), ts(at), &CommitBounds::default(), region)
        .unwrap()
}

#[test]
fn announced_bound_applies_only_to_flushed_locks() {
    let mut store = Store::new();
    store.must_prewrite(&prewrite(10, vec![put("a", "1")]).into_flush(NonZeroU64::MIN));
    let bounds = CommitBounds::default();
    let until = |store: &Store| {
        let held = held_back(&*store.snapshot(), &KeyRange::all(), ts(100), &bounds, |_| {
            Some((KeyRange::all(), true))
        });
        held.unwrap().pop().map(|(_, until)| until)
    };
    assert_eq!(until(&store), Some(ts(10)));
    bounds.raise(ts(10), ts(60));
    assert_eq!(until(&store), Some(ts(59)));
    bounds.raise(ts(10), ts(101));
    assert_eq!(until(&store), None);
    store.must_prewrite(&prewrite(20, vec![put("b", "1")]));
    bounds.raise(ts(20), ts(101));
    assert_eq!(until(&store), Some(ts(20)));
}

#[test]
fn oldest_lock_holds_back_resolved_ts() {
    let mut store = Store::new();
    assert_eq!(held_ranges(&store, 100, true), []);
    store.run(&prewrite(50, vec![put("a", "1")])).unwrap();
    store.run(&prewrite(40, vec![put("b", "1"), put("z", "1")])).unwrap();
    let first = (stored("", "m"), ts(40));
    assert_eq!(held_ranges(&store, 100, true), [first.clone(), (stored("m", ""), ts(40))]);
    assert_eq!(held_ranges(&store, 100, false), [first]);
    // Transactions that started after timestamp 30 cannot commit at or below it.
    assert_eq!(held_ranges(&store, 30, true), []);
    let keys = vec![bytes("b"), bytes("z")];
    store.run(&Commit { keys, start_ts: ts(40), commit_ts: ts(60), ..Commit::default() }).unwrap();
    assert_eq!(held_ranges(&store, 100, true), [(stored("", "m"), ts(50))]);
}

#[test]
fn min_commit_ts_lets_resolved_ts_advance() {
    let mut store = Store::new();
    store.concurrency.raise_max_ts(ts(70));
    let request = Prewrite { use_async_commit: true, ..prewrite(50, vec![put("a", "1")]) };
    let response = store.run(&request).unwrap();
    assert_eq!(response.min_commit_ts, ts(71));
    // The lock is in the in-memory table until it is released. After that, it is found only in the
    // snapshot.
    let pending = |ts| store.concurrency.pending_locks(&KeyRange::all(), ts);
    assert_eq!(pending(ts(70)), []);
    assert_eq!(pending(ts(71)), [(KeyRange::point(Key::new("a").encoded()), ts(70))]);
    store.concurrency.release(&response.memory_locks);
    assert_eq!(pending(ts(71)), []);
    assert_eq!(held_ranges(&store, 100, true), [(stored("", "m"), ts(70))]);
    assert_eq!(held_ranges(&store, 70, true), []);
}

#[test]
fn non_writing_locks_do_not_hold_back_resolved_ts() {
    let mut store = Store::new();
    let keys = vec![PessimisticKey { key: bytes("a"), should_not_exist: false }];
    let lock = PessimisticLock {
        keys,
        primary: bytes("a"),
        start_ts: ms(5),
        for_update_ts: ms(5),
        ttl: 1000,
        ..PessimisticLock::default()
    };
    store.run(&lock).unwrap();
    assert_eq!(held_ranges(&store, ms(9).0, true), []);
    store.put_lock("b", &Lock::new(LockKind::Lock, "b", ts(1), 1));
    assert_eq!(held_ranges(&store, ms(9).0, true), []);
}

/// A stale read may ignore a lock, because the lock's transaction is known to commit above the read
/// timestamp.
#[test]
fn stale_read_ignores_locks() {
    let mut store = Store::new();
    store.run(&prewrite(10, vec![put("a", "old")])).unwrap();
    let keys = vec![bytes("a")];
    store.run(&Commit { keys, start_ts: ts(10), commit_ts: ts(11), ..Commit::default() }).unwrap();
    store.run(&prewrite(20, vec![put("a", "new")])).unwrap();
    let read = Read::at(ts(20));
    assert!(read.get(&*store.snapshot(), &bytes("a")).is_err());
    let found = read.into_stale_read().get(&*store.snapshot(), &bytes("a")).unwrap();
    assert_eq!(found, Some(bytes("old")));
}
