//! Tests reads of long histories and corrupt records. The scripts in `golden/read` cover locks.

use txn::{
    Error, KeyError, KvPair, LastChange, Lock, LockKind, Read, ScanOptions, Write, WriteKind,
};

use crate::support::{Store, bytes, list, put_record, ts};

/// Returns a store where `k` was committed at 5 and is locked by a put of transaction 10.
fn locked_store() -> Store {
    let store = Store::new();
    store.put_write("k", 5, &put_record(4, "old"));
    store.put_lock("k", &lock());
    store
}

fn lock() -> Lock {
    Lock { short_value: Some(bytes("new")), ..Lock::new(LockKind::Put, "p", ts(10), 3) }
}

fn format_keys(items: Vec<Result<KvPair, KeyError>>) -> String {
    let name = |item| match item {
        Ok(KvPair { key, .. }) => String::from_utf8(key.to_vec()).unwrap(),
        Err(KeyError::Locked(lock)) => format!("{}!", String::from_utf8_lossy(&lock.key)),
        Err(error) => error.to_string(),
    };
    items.into_iter().map(name).collect::<Vec<_>>().join(" ")
}

#[test]
fn batch_get_continues_past_locked_key() {
    let store = locked_store();
    store.put_write("a", 5, &put_record(4, "va"));
    let snapshot = store.snapshot();
    let keys = list(["k", "none", "a"]);
    let found = Read::at(ts(20)).batch_get(snapshot.as_ref(), &keys).unwrap();
    assert_eq!(found.len(), 2);
    assert!(matches!(&found[0], (key, Err(KeyError::Locked(_))) if key == "k"));
    let version = txn::Version { value: bytes("va"), commit_ts: ts(5), deadline: None };
    assert_eq!(found[1], (bytes("a"), Ok(version)));
}

#[test]
fn paged_scan_ends_at_its_size_limit_and_count_when_it_is_due() {
    let store = Store::new();
    for number in 0..5000 {
        store.put_committed(format!("{number:04}"), 4, 5, [7; 1020]);
    }
    let snapshot = store.snapshot();
    let read = Read::at(ts(9));
    let all = types::KeyRange::all();

    for (reverse, resume_key) in [(false, "4096"), (true, "0903")] {
        let options = ScanOptions { reverse, ..ScanOptions::limit(9000) };
        let page = read.scan_page(&*snapshot, &all, &options, Some(&|| false)).unwrap();
        assert_eq!((page.found.len(), page.resume_key), (4096, Some(bytes(resume_key))));
        assert_eq!(read.scan(&*snapshot, &all, &options).unwrap().len(), 5000);

        let count = |is_due| read.count(&*snapshot, &all, &options, Some(&|| is_due)).unwrap();
        assert_eq!((count(true).count, count(true).resume_key), (4096, Some(bytes(resume_key))));
        assert_eq!((count(false).count, count(false).resume_key), (5000, None));
    }
}

#[test]
fn reads_skip_rollback_and_lock_records() {
    let store = Store::new();
    store.put_write("k", 5, &put_record(4, "v"));
    for at in 10..40 {
        store.put_write("k", at, &Write::rollback(ts(at), at % 2 == 0));
    }
    assert_eq!(store.must_get("k", 100), Some(bytes("v")));
    let jump = Write { last_change: LastChange::At(ts(5)), ..Write::new(WriteKind::Lock, ts(50)) };
    store.put_write("k", 51, &jump);
    assert_eq!(store.must_get("k", 100), Some(bytes("v")));
    let never_changed =
        Write { last_change: LastChange::None, ..Write::new(WriteKind::Lock, ts(50)) };
    store.put_write("l", 51, &never_changed);
    assert_eq!(store.must_get("l", 100), None);
    for reverse in [false, true] {
        let options = ScanOptions { reverse, ..ScanOptions::limit(9) };
        assert_eq!(format_keys(store.scan("", "", 100, &options)), "k");
    }
}

/// Returns a store with keys `a` to `h`. `b` is deleted, `d` has only a lock, `f` has a lock and an
/// older version, and `h` has many versions.
fn mixed_store() -> Store {
    let store = Store::new();
    for key in ["a", "b", "c", "e", "f", "g"] {
        store.put_write(key, 5, &put_record(4, key));
    }
    store.put_write("b", 7, &Write::new(WriteKind::Delete, ts(6)));
    store.put_lock("d", &lock());
    store.put_lock("f", &lock());
    for at in 1..60 {
        store.put_write("h", at * 2, &put_record(at * 2 - 1, at.to_string()));
    }
    store
}

#[test]
fn scans_merge_locks_and_records_in_both_directions() {
    let store = mixed_store();
    let forward = ScanOptions::limit(100);
    let backward = ScanOptions { reverse: true, ..forward };

    assert_eq!(format_keys(store.scan("", "", 20, &forward)), "a c d! e f! g h");
    assert_eq!(format_keys(store.scan("", "", 20, &backward)), "h g f! e d! c a");
    assert_eq!(format_keys(store.scan("b", "g", 20, &forward)), "c d! e f!");
    assert_eq!(format_keys(store.scan("b", "g", 20, &backward)), "f! e d! c");
    assert_eq!(format_keys(store.scan("", "", 6, &forward)), "a b c e f g h");
    assert_eq!(format_keys(store.scan("", "", 6, &backward)), "h g f e c b a");
    assert_eq!(
        format_keys(store.scan("g", "b", 20, &forward)),
        "",
        "an inverted range should be empty"
    );

    for options in [forward, backward] {
        let items = store.scan("h", "", 41, &options);
        assert_eq!(items[0].as_ref().unwrap().value, bytes("20"));
    }
}

#[test]
fn errors_count_towards_limit_but_not_sampling() {
    let store = mixed_store();
    assert_eq!(format_keys(store.scan("", "", 20, &ScanOptions::limit(3))), "a c d!");
    let sample = ScanOptions { sample_step: 2, ..ScanOptions::limit(4) };
    assert_eq!(format_keys(store.scan("", "", 20, &sample)), "a d! e f!");
}

#[test]
fn key_only_scan_skips_values_but_checks_locks() {
    let store = mixed_store();
    store.put_write("i", 5, &Write::new(WriteKind::Put, ts(4)));
    let options = ScanOptions { key_only: true, ..ScanOptions::limit(100) };
    let items = store.scan("f", "", 20, &options);
    assert!(items.iter().flatten().all(|pair| pair.value.is_empty()));
    assert_eq!(format_keys(items), "f! g h i");
}

#[test]
fn missing_value_is_an_error() {
    let store = Store::new();
    store.put_write("k", 5, &Write::new(WriteKind::Put, ts(4)));
    assert!(matches!(store.get("k", 9), Err(Error::ValueMissing { .. })));

    // The same holds for a read through the lock of a committed transaction.
    let store = locked_store();
    store.put_lock("k", &Lock { short_value: None, ..lock() });
    let committed = Read { committed: &[10], ..Read::at(ts(20)) };
    let found = committed.get(&*store.snapshot(), &bytes("k"));
    assert!(matches!(found, Err(Error::ValueMissing { .. })));
}

#[test]
fn corrupt_record_error_includes_cf_and_key() {
    let store = Store::new();
    let key = txn::Key::new("k").at(ts(5));
    store.apply(&[types::Modify::Put {
        cf: types::Cf::Write,
        key: key.clone(),
        value: bytes("?"),
    }]);
    let Err(Error::Corrupt { cf, key: found, .. }) = store.get("k", 9) else { panic!() };
    assert_eq!((cf, found), (types::Cf::Write, key));
}
