//! Tests for ingest, duplicate detection, and ingested keys in incremental backups.

use std::collections::BTreeMap;

use engine::ColumnFamily;
use proptest::prelude::*;
use txn::{
    DuplicateScan, KeyError, LastChange, Lock, LockKind, Write, WriteKind, commands::Ingest,
    shared::Sharing, write::INGEST_MARGIN, written,
};
use types::KeyRange;

use crate::{
    support::{Store, bytes, key_error, list, put_record, ts},
    written::no_summaries,
};

fn ingest(commit_ts: u64, received_ts: u64, pairs: &[(&str, Option<&str>)]) -> Ingest {
    let pairs = pairs.iter().map(|(key, value)| (bytes(key), value.map(bytes))).collect();
    Ingest { pairs, commit_ts: ts(commit_ts), received_ts: ts(received_ts) }
}

/// Returns all duplicates as `key@commit_ts=value`, scanning two keys per page.
fn duplicates(store: &Store, since: u64, key_only: bool) -> Vec<String> {
    let mut scan =
        DuplicateScan { range: KeyRange::all(), since: ts(since), key_only, keys_max: 2 };
    let mut all = Vec::new();
    loop {
        let (found, next) = scan.page(&*store.snapshot()).unwrap();
        all.extend(found.iter().map(|version| {
            let key = version.key.escape_ascii();
            let value = version.value.escape_ascii();
            format!("{key}@{}={value}", version.commit_ts.0)
        }));
        match next {
            Some(next) => scan.range.start = next,
            None => return all,
        }
    }
}

#[test]
fn versions_appear_at_their_commit_timestamp() {
    let mut store = Store::new();
    let long = "v".repeat(300);
    store.put_write("gone", 5, &put_record(4, "old"));
    store.put_write("newer", 30, &put_record(29, "new"));
    let pairs = [("gone", None), ("long", Some(&*long)), ("newer", Some("x")), ("s", Some(""))];
    store.run(&ingest(20, 40, &pairs)).unwrap();
    let once = store.all();
    store.run(&ingest(20, 40, &pairs)).unwrap();
    assert_eq!(store.all(), once, "a repeated ingest should change nothing");
    for (key, value) in pairs {
        assert_eq!(store.must_get(key, 20), value.map(bytes), "{key}");
    }
    assert_eq!(store.must_get("gone", 19), Some(bytes("old")));
    assert_eq!(store.must_get("long", 19), None);
    assert_eq!(store.must_get("newer", 30), Some(bytes("new")));

    store.run(&ingest(20, 40, &[("long", Some("short"))])).unwrap();
    assert_eq!(store.len(ColumnFamily::Default), 0, "the replaced value should be removed");
}

#[test]
fn records_of_other_transactions_survive() {
    let mut store = Store::new();
    store.put_write("committed", 20, &put_record(19, "txn"));
    store.put_write("rolled back", 20, &Write::rollback(ts(20), true));
    store.run(&ingest(20, 40, &[("committed", Some("x")), ("rolled back", Some("x"))])).unwrap();
    assert_eq!(store.write("committed", 20), Some(put_record(19, "txn")));
    assert!(store.write("rolled back", 20).unwrap().has_rollback());
    assert_eq!(store.must_get("rolled back", 20), Some(bytes("x")));
}

#[test]
fn later_lock_records_do_not_hide_the_version() {
    let mut store = Store::new();
    let locked = Write { last_change: LastChange::None, ..Write::new(WriteKind::Lock, ts(25)) };
    store.put_write("k", 26, &locked);
    let lock = Lock::new(LockKind::Pessimistic, "k", ts(30), 1);
    store.put_lock("k", &Lock { last_change: LastChange::None, ..lock.clone() });
    store.run(&ingest(20, 40, &[("k", Some("v"))])).unwrap();
    assert_eq!(store.must_get("k", 50), Some(bytes("v")));
    assert_eq!(store.lock("k"), Some(lock));
}

#[test]
fn no_holder_of_a_shared_lock_hides_the_version() {
    let shared = |pointers: [LastChange; 2]| {
        let [first, second] = [0, 1].map(|n| Lock {
            last_change: pointers[n],
            ..Lock::new(LockKind::Pessimistic, "k", ts(30 + n as u64), 1)
        });
        Lock {
            sharing: Some(Box::new(Sharing { others: vec![second], is_closed: false })),
            ..first
        }
    };

    let mut store = Store::new();
    store.put_lock("k", &shared([LastChange::Unknown, LastChange::None]));
    store.run(&ingest(20, 40, &[("k", Some("v"))])).unwrap();
    assert_eq!(store.lock("k"), Some(shared([LastChange::Unknown; 2])));
}

#[test]
fn bad_requests_are_rejected() {
    let mut store = Store::new();
    store.put_lock("locked", &Lock::new(LockKind::Put, "locked", ts(20), 1));
    store.put_write("written", 21, &put_record(20, "v"));
    for (pairs, reason) in [
        (&[("b", None), ("a", None)][..], "ascending"),
        (&[("a", None), ("a", None)], "ascending"),
        (&[("locked", None)], "start timestamp"),
        (&[("written", None)], "start timestamp"),
    ] {
        let error = key_error(store.run(&ingest(20, 40, pairs)));
        assert!(
            matches!(&error, KeyError::InvalidRequest(text) if text.contains(reason)),
            "{error}"
        );
    }
}

#[test]
fn duplicates_are_puts_that_replace_a_put() {
    let mut store = Store::new();
    let long = "v".repeat(300);
    for key in ["deleted", "old", "replaced"] {
        store.put_write(key, 3, &put_record(2, "1"));
        store.put_write(key, 5, &put_record(4, "2"));
    }
    store.put_write("deleted", 7, &Write::new(WriteKind::Delete, ts(6)));
    store.put_write("replaced", 25, &Write::rollback(ts(25), false));

    let first = [("deleted", Some("a")), ("once", Some("a")), ("twice", Some(&*long))];
    store.run(&ingest(20, 40, &first)).unwrap();
    store.run(&ingest(21, 40, &[("replaced", Some("b")), ("twice", Some("b"))])).unwrap();

    let expected = ["replaced@21=b", "replaced@5=2", "twice@21=b", &format!("twice@20={long}")];
    assert_eq!(duplicates(&store, 10, false), expected);
    assert_eq!(
        duplicates(&store, 10, true),
        ["replaced@21=", "replaced@5=", "twice@21=", "twice@20="]
    );
    assert_eq!(duplicates(&store, 21, false), [""; 0]);
}

#[test]
fn ingested_keys_are_listed_until_a_backup_has_seen_them() {
    let mut store = Store::new();
    store.run(&ingest(20, 40, &[("k", Some("v"))])).unwrap();
    let changed = |since| {
        written(&*store.snapshot(), &no_summaries(), &KeyRange::all(), ts(since), ts(u64::MAX), 9)
            .unwrap()
            .keys
    };
    assert_eq!([changed(30), changed(40 + INGEST_MARGIN)], [list(["k"]), list(["k"])]);
    assert!(changed(41 + INGEST_MARGIN).is_empty());
}

#[test]
fn job_that_resumes_after_a_restore_finds_only_real_duplicates() {
    let mut store = Store::new();
    for key in ["other row", "same row"] {
        store.put_write(key, 31, &put_record(30, "1"));
    }
    store.run(&ingest(20, 40, &[("other row", Some("2")), ("same row", Some("1"))])).unwrap();
    assert_eq!(duplicates(&store, 10, false), ["other row@31=1", "other row@20=2"]);
}

/// Exceeds the margin, so that a backup lists only the keys that were ingested since its base.
const TICK: u64 = INGEST_MARGIN + 1;

proptest! {
    /// Each step takes one tick. It ingests a key at an earlier timestamp or takes a backup.
    /// Every incremental backup must equal a full backup.
    #[test]
    fn incremental_backups_equal_full_backups(
        steps in proptest::collection::vec(proptest::option::of((0u8..4, 0u64..20, any::<bool>())), 0..40),
    ) {
        let mut store = Store::new();
        let mut backup = BTreeMap::new();
        let mut backup_ts = 0;
        for (tick, step) in (20u64..).zip(steps) {
            let now = tick * TICK;
            if let Some((key, age, is_put)) = step {
                let key = key.to_string();
                let value = now.to_string();
                store.run(&ingest(now - age * TICK, now, &[(&key, is_put.then_some(&value))])).unwrap();
                continue;
            }
            let changed = written(&*store.snapshot(), &no_summaries(), &KeyRange::all(), ts(backup_ts), ts(now), 9);
            for key in changed.unwrap().keys {
                backup.insert(key.clone(), store.must_get(key, now));
            }
            backup_ts = now;
            for key in (0..4).map(|key| bytes(key.to_string())) {
                prop_assert_eq!(backup.get(&key).cloned().flatten(), store.must_get(&key, now));
            }
        }
    }
}
