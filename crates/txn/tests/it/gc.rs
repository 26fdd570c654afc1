//! Tests which versions GC removes and keeps, and the paged scans for garbage and locks.

use engine::ColumnFamily;
use txn::{Lock, LockKind, Write, WriteKind, commands::Gc, find_locks, gc::find_garbage};
use types::{Bytes, KeyRange};

use crate::support::{Store, bytes, list, put_record, ts};

fn gc(store: &mut Store, keys: &[&str], safe_point: u64, limit: usize) -> Vec<Bytes> {
    store.run(&Gc { keys: list(keys), safe_point: ts(safe_point), limit }).unwrap()
}

/// Returns a store with three versions of `k`. The oldest version has its value in the `default`
/// column family. A rollback record and a lock record are stored between the two newer versions.
fn store_with_versions() -> Store {
    let store = Store::new();
    store.put_committed("k", 4, 5, "oldest");
    store.put_write("k", 10, &put_record(9, "old"));
    store.put_write("k", 12, &Write::rollback(ts(12), true));
    store.put_write("k", 15, &Write::new(WriteKind::Lock, ts(14)));
    store.put_write("k", 20, &put_record(19, "new"));
    store
}

#[test]
fn keeps_newest_version_below_safe_point() {
    let mut store = store_with_versions();
    assert_eq!(gc(&mut store, &["k"], 16, 100), list::<&str>([]));
    assert_eq!(
        (store.must_get("k", 16), store.must_get("k", 20)),
        (Some(bytes("old")), Some(bytes("new")))
    );
    assert_eq!((store.len(ColumnFamily::Write), store.len(ColumnFamily::Default)), (2, 0));
    assert_eq!(gc(&mut store, &["k"], 20, 100), list::<&str>([]));
    assert_eq!(store.all().len(), 1);
}

#[test]
fn keeps_versions_above_safe_point() {
    let mut store = store_with_versions();
    let before = store.all();
    gc(&mut store, &["k"], 4, 100);
    assert_eq!(store.all(), before);
    gc(&mut store, &["k"], 5, 100);
    assert_eq!(store.all(), before, "the only version at or below the safe point must be kept");
}

#[test]
fn removes_delete_record_after_older_versions() {
    for limit in 1..8 {
        let mut store = store_with_versions();
        store.put_write("k", 30, &Write::new(WriteKind::Delete, ts(29)));
        loop {
            let remaining = gc(&mut store, &["k"], 40, limit);
            assert_eq!(
                store.must_get("k", 40),
                None,
                "deleted key became visible with limit {limit}"
            );
            if remaining.is_empty() {
                break;
            }
            assert_eq!(remaining, list(["k"]));
        }
        assert_eq!(store.all(), []);
    }
}

#[test]
fn find_garbage_paginates() {
    let store = store_with_versions();
    store.put_write("a", 5, &put_record(4, "only"));
    store.put_write("b", 5, &Write::new(WriteKind::Delete, ts(4)));
    store.put_write("m", 5, &Write::rollback(ts(5), false));
    store.put_write("z", 50, &Write::rollback(ts(50), false));

    let snapshot = store.snapshot();
    let mut range = KeyRange::all();
    let mut found = Vec::new();
    for _ in 0..10 {
        let (keys, remaining) = find_garbage(snapshot.as_ref(), &range, ts(16), 1, 100).unwrap();
        found.extend(keys);
        let Some(next) = remaining else { break };
        range.start = next;
    }
    assert_eq!(found, list(["b", "k", "m"]));

    let (keys, remaining) =
        find_garbage(snapshot.as_ref(), &KeyRange::all(), ts(16), 10, 1).unwrap();
    assert_eq!(
        (keys, remaining),
        (list::<&str>([]), Some(bytes("b"))),
        "the page should end at the scan limit"
    );
}

#[test]
fn find_locks_paginates() {
    let store = Store::new();
    for (key, start_ts) in [("a", 5), ("b", 6), ("c", 5), ("d", 50)] {
        store.put_lock(key, &Lock::new(LockKind::Put, key, ts(start_ts), 1));
    }

    let snapshot = store.snapshot();
    let old = |lock: &Lock| lock.start_ts <= ts(10);
    let find = |range: &KeyRange, limit| {
        let (found, remaining) = find_locks(snapshot.as_ref(), range, old, limit).unwrap();
        (found.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), remaining)
    };

    assert_eq!(find(&KeyRange::all(), 2), (list(["a", "b"]), Some(bytes("c"))));
    assert_eq!(find(&KeyRange::new("c", ""), 2), (list(["c"]), None));
    assert_eq!(
        find(&KeyRange::new("a", "b"), 2),
        (list(["a"]), None),
        "the end key should be excluded"
    );
    assert_eq!(find(&KeyRange::new("c", "a"), 2), (list::<&str>([]), None));
}
