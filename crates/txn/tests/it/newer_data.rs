//! Tests that reads detect the data that a later read would see. The coprocessor cache relies on it.

use txn::{CursorOptions, Isolation, Lock, LockKind, Read, Write, WriteKind};
use types::{Deadline, KeyRange};

use crate::support::{Store, bytes, put_record, ts};

const READ_TS: u64 = 50;

#[test]
fn every_read_path_detects_exactly_the_newer_data() {
    assert_eq!(first_mistake(), None);
}

#[test]
fn coming_expiry_counts_as_newer_data() {
    let store = store_with(0, None, None);
    let expiring = Write { deadline: Deadline::at_unix_ms(1).ok(), ..put_record(4, "v") };
    store.put_write("k", 5, &expiring);
    assert!(!verdicts(&store).contains(&false));
}

#[test]
fn scan_that_stops_early_reports_only_the_keys_that_it_has_passed() {
    let snapshot = store_with(0, Some(WriteKind::Put), None).snapshot();
    for reverse in [false, true] {
        let options = CursorOptions { reverse, key_only: true };
        let mut cursor =
            Read::at(ts(READ_TS)).cursor(&*snapshot, &KeyRange::all(), options).unwrap();
        for has_passed_newer_key in [false, true] {
            assert!(cursor.next().unwrap().is_some());
            assert_eq!(cursor.has_met_newer_data(), has_passed_newer_key);
        }
    }
}

/// Tries all combinations of records and locks, and describes the first that a read misjudges.
fn first_mistake() -> Option<String> {
    let records = [WriteKind::Put, WriteKind::Delete, WriteKind::Lock, WriteKind::Rollback];
    let locks = [LockKind::Put, LockKind::Delete, LockKind::Lock, LockKind::Pessimistic];
    let locks = locks.into_iter().flat_map(|kind| [Some((kind, 45)), Some((kind, 70))]);

    for lock in locks.chain([None]) {
        for newer in records.into_iter().map(Some).chain([None]) {
            let expected =
                newer.is_some() || matches!(lock, Some((LockKind::Put | LockKind::Delete, _)));
            // A cursor seeks past a key that has many versions.
            for versions in [0, 1, 7, 8, 20] {
                let verdicts = verdicts(&store_with(versions, newer, lock));
                if verdicts.contains(&!expected) {
                    return Some(format!("{versions} versions, {newer:?}, {lock:?}: {verdicts:?}"));
                }
            }
        }
    }
    None
}

/// Returns a store whose key `k`, between two others, has `versions` puts up to the read timestamp.
/// It may also have a newer record, and a lock with the given start timestamp.
fn store_with(versions: u64, newer: Option<WriteKind>, lock: Option<(LockKind, u64)>) -> Store {
    let store = Store::new();
    store.put_write("a", 5, &put_record(4, "v"));
    store.put_write("z", 5, &put_record(4, "v"));
    for commit_ts in (0..versions).map(|age| READ_TS - 2 * age) {
        store.put_write("k", commit_ts, &put_record(commit_ts - 1, "v"));
    }

    if let Some(kind) = newer {
        store.put_write("k", READ_TS + 1, &Write::new(kind, ts(READ_TS)));
    }
    if let Some((kind, start_ts)) = lock {
        store.put_value("k", start_ts, "locked");
        store.put_lock("k", &Lock::new(kind, "p", ts(start_ts), 0));
    }
    store
}

/// Reads `k` in every way, and returns whether each read has met newer data or was blocked by it.
fn verdicts(store: &Store) -> Vec<bool> {
    let snapshot = store.snapshot();
    let plain = Read::at(ts(READ_TS));
    let reads = [
        plain,
        Read { resolved: &[45], ..plain },
        Read { committed: &[45], ..plain },
        Read { isolation: Isolation::ReadCommitted, ..plain },
        Read { isolation: Isolation::ReadCommittedCheckTs, ..plain },
    ];

    let mut verdicts = Vec::new();
    for read in reads {
        let found = read.get_and_detect_newer(&*snapshot, &bytes("k"));
        verdicts.push(!matches!(found, Ok((_, false))));
        assert_eq!(found.ok().map(|(value, _)| value), read.get(&*snapshot, &bytes("k")).ok());

        for reverse in [false, true] {
            let options = CursorOptions { reverse, key_only: false };
            let mut cursor = read.cursor(&*snapshot, &KeyRange::all(), options).unwrap();
            while let Ok(Some(_)) = cursor.next() {}
            verdicts.push(cursor.has_met_newer_data());
        }
    }
    verdicts
}
