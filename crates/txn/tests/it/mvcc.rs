//! Tests for listing raw MVCC records and for deleting keys entirely.

use txn::{
    Lock, LockKind, Write, WriteKind,
    commands::DeleteKeys,
    mvcc::{find_keys, find_txn, records_of},
};
use types::{Bytes, KeyRange};

use crate::support::{Store, bytes, list, put_record, ts};

/// Returns a store where `a` has two versions (one in the `default` column family), `b` is
/// prewritten and `c` has a rollback record.
fn sample_store() -> Store {
    let store = Store::new();
    store.put_committed("a", 4, 5, "long");
    store.put_write("a", 10, &put_record(9, "short"));
    store.put_prewritten("b", 20, "new");
    store.put_write("c", 30, &Write::rollback(ts(30), true));
    store
}

#[test]
fn records_of_returns_lock_writes_and_values() {
    let store = sample_store();
    let snapshot = store.snapshot();
    let a = records_of(snapshot.as_ref(), &bytes("a")).unwrap();
    assert_eq!(a.lock, None);
    let old = Write::new(WriteKind::Put, ts(4));
    assert_eq!(a.writes, [(ts(10), put_record(9, "short")), (ts(5), old)]);
    assert_eq!(a.values, [(ts(4), bytes("long"))]);
    let b = records_of(snapshot.as_ref(), &bytes("b")).unwrap();
    assert_eq!(b.lock, Some(Lock::new(LockKind::Put, "", ts(20), 0)));
    assert_eq!((b.writes, b.values), (vec![], vec![(ts(20), bytes("new"))]));
    assert_eq!(records_of(snapshot.as_ref(), &bytes("aa")).unwrap(), Default::default());
}

/// Searches for a transaction's key, scanning at most `scan_limit` records per page.
fn find_txn_paged(store: &Store, start_ts: u64, scan_limit: usize) -> Option<Bytes> {
    let snapshot = store.snapshot();
    let mut range = KeyRange::all();
    for _ in 0..20 {
        let (key, next) = find_txn(snapshot.as_ref(), &range, ts(start_ts), scan_limit).unwrap();
        match (key, next) {
            (Some(key), _) => return Some(key),
            (None, Some(next)) => {
                assert!(range.start < next || scan_limit == 1, "the resume key should advance");
                range.start = next;
            }
            (None, None) => return None,
        }
    }
    panic!("the search did not finish within 20 pages");
}

#[test]
fn find_txn_works_with_any_scan_limit() {
    let store = sample_store();
    for scan_limit in [2, 3, 100] {
        for (start_ts, key) in [(4, "a"), (9, "a"), (20, "b"), (30, "c")] {
            assert_eq!(
                find_txn_paged(&store, start_ts, scan_limit),
                Some(bytes(key)),
                "wrong key for transaction {start_ts}"
            );
        }
        assert_eq!(
            find_txn_paged(&store, 10, scan_limit),
            None,
            "a commit timestamp should not match"
        );
    }
}

#[test]
fn find_keys_paginates_in_order() {
    let store = sample_store();
    for version in 100..120 {
        store.put_write("a", version, &put_record(version, "again"));
    }
    let snapshot = store.snapshot();
    let keys = |start: &str, end: &str, limit| {
        let range = KeyRange::new(bytes(start), bytes(end));
        find_keys(snapshot.as_ref(), &range, limit).unwrap()
    };
    assert_eq!(keys("", "", 10), list(["a", "b", "c"]));
    assert_eq!(keys("", "", 2), list(["a", "b"]));
    assert_eq!(keys("b", "c", 2), list(["b"]));
    assert_eq!(keys("d", "", 2), list::<&str>([]));
}

#[test]
fn delete_keys_never_exposes_old_versions() {
    for limit in 1..8 {
        let mut store = sample_store();
        let before = store.must_get("a", 100);
        let mut keys = list(["a", "b"]);
        while !keys.is_empty() {
            keys = store.run(&DeleteKeys { keys, limit }).unwrap();
            let current = store.must_get("a", 100);
            assert!(
                current == before || current.is_none(),
                "an old version became visible with limit {limit}: {current:?}"
            );
        }
        assert_eq!(store.all().len(), 1, "only the rollback record of c should remain");
    }
}
