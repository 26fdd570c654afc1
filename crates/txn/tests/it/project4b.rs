//! Ports of the TinyKV course's project 4B tests for KvGet, KvPrewrite and KvCommit. As in the
//! course, a command may only modify keys that it has latched. `Store::evaluate` checks this rule.
//!
//! This crate differs from the course in two ways. Values of up to 255 bytes are stored inline in
//! the lock and the write record, and locks are stored under the memcomparable key.
//!
//! The course also expects a commit to succeed for a key that was never prewritten. TiKV clients
//! expect an error in that case, so these tests set the `missing_is_success` flag.

use engine::ColumnFamily;
use txn::{
    ConflictReason, Error, KeyError, Lock, LockKind, Write, WriteKind,
    commands::{Commit, MutationOp},
};
use types::TimeStamp;

use crate::{
    golden::check_rules,
    support::{Store, bytes, key_error, list, mutation, prewrite, put, put_record, ts},
};

fn commit(store: &mut Store, start_ts: u64, commit_ts: u64, keys: &[&[u8]]) -> Result<(), Error> {
    let start_ts = ts(start_ts);
    let commit_ts = ts(commit_ts);
    let keys = list(keys);
    store.run(&Commit { keys, start_ts, commit_ts, missing_is_success: true }).map(|_| ())
}

/// A read at the maximum timestamp returns the committed value. Ports TinyKV's `TestGetValue4B`.
#[test]
fn test_get_value_4b() {
    let store = Store::new();
    store.put_committed([99], 50, 54, [42]);
    assert_eq!(store.must_get([99], TimeStamp::MAX.0), Some(bytes([42])));
}

/// Repeated reads at the same timestamp return the same value. Ports TinyKV's `TestGetValueTs4B`.
#[test]
fn test_get_value_ts_4b() {
    let store = Store::new();
    store.put_committed([99], 50, 54, [42]);
    for _ in 0..3 {
        assert_eq!(store.must_get([99], 100), Some(bytes([42])));
    }
}

/// A read on an empty store returns `None`. Ports TinyKV's `TestGetEmpty4B`.
#[test]
fn test_get_empty_4b() {
    assert_eq!(Store::new().must_get([100], TimeStamp::MAX.0), None);
}

/// A read of a missing key does not return a neighbouring key. Ports TinyKV's `TestGetNone4B`.
#[test]
fn test_get_none_4b() {
    let store = Store::new();
    store.put_committed([99], 50, 54, [42]);
    store.put_committed([101], 50, 54, [42]);
    assert_eq!(store.must_get([100], TimeStamp::MAX.0), None);
}

/// A read returns the newest version at or below its timestamp. Ports TinyKV's `TestGetVersions4B`.
#[test]
fn test_get_versions_4b() {
    let store = Store::new();
    store.put_committed([99], 50, 54, [42]);
    store.put_committed([99], 60, 66, [43]);
    store.put_committed([99], 120, 122, [44]);

    for (version, value) in [
        (40, None),
        (54, Some(42)),
        (60, Some(42)),
        (66, Some(43)),
        (110, Some(43)),
        (TimeStamp::MAX.0, Some(44)),
    ] {
        assert_eq!(
            store.must_get([99], version),
            value.map(|value| bytes([value])),
            "at {version}"
        );
    }
}

/// A deleted key is absent until it is written again. Ports TinyKV's `TestGetDeleted4B`.
#[test]
fn test_get_deleted_4b() {
    let store = Store::new();
    store.put_committed([99], 50, 54, [42]);
    store.put_write([99], 66, &Write::new(WriteKind::Delete, ts(60)));
    store.put_committed([99], 120, 122, [44]);

    for (version, value) in [
        (54, Some(42)),
        (60, Some(42)),
        (66, None),
        (110, None),
        (122, Some(44)),
        (TimeStamp::MAX.0, Some(44)),
    ] {
        assert_eq!(
            store.must_get([99], version),
            value.map(|value| bytes([value])),
            "at {version}"
        );
    }
}

/// A lock blocks reads above its start timestamp, but not reads below it. Ports TinyKV's
/// `TestGetLocked4B`.
#[test]
fn test_get_locked_4b() {
    let store = Store::new();
    store.put_committed([99], 50, 54, [42]);
    store.put_lock([99], &Lock::new(LockKind::Put, &[99][..], ts(200), 0));
    assert_eq!(store.must_get([99], 55), Some(bytes([42])));
    let KeyError::Locked(lock) = key_error(store.get([99], 300)) else {
        panic!("expected a Locked error")
    };
    assert_eq!((&lock.key, &lock.primary), (&bytes([99]), &bytes([99])));
    assert_eq!(lock.start_ts, ts(200));
}

/// A prewrite without mutations succeeds and writes nothing. Ports TinyKV's `TestEmptyPrewrite4B`.
#[test]
fn test_empty_prewrite_4b() {
    let mut store = Store::new();
    store.must_prewrite(&prewrite(100, vec![]));
    assert_eq!(store.len(ColumnFamily::Default), 0);
    assert_eq!(store.records(), [""; 0]);
}

/// A prewrite of one key writes a lock that holds the value. Ports TinyKV's `TestSinglePrewrite4B`.
#[test]
fn test_single_prewrite_4b() {
    let mut store = Store::new();
    let mut request = prewrite(100, vec![put([3], [42])]);
    request.primary = bytes([1]);
    store.must_prewrite(&request);
    let lock = Lock {
        short_value: Some(bytes([42])),
        ..Lock::new(LockKind::Put, &[1][..], ts(100), 1000)
    };
    assert_eq!(store.lock([3]), Some(lock));
    assert_eq!(store.len(ColumnFamily::Lock), 1);
}

/// A prewrite fails on a key that another transaction has locked. Ports TinyKV's
/// `TestPrewriteLocked4B`.
#[test]
fn test_prewrite_locked_4b() {
    let mut store = Store::new();
    store.must_prewrite(&prewrite(100, vec![put([3], [42])]));
    let error = store.must_fail_prewrite(&prewrite(101, vec![put([3], [53])]));
    assert!(matches!(error, KeyError::Locked(lock) if lock.start_ts == ts(100)));
    assert_eq!(store.lock([3]).unwrap().short_value, Some(bytes([42])));
}

/// A prewrite fails with a write conflict if the key has a commit above the start timestamp. Ports
/// TinyKV's `TestPrewriteWritten4B`.
#[test]
fn test_prewrite_written_4b() {
    let mut store = Store::new();
    store.put_committed([3], 80, 101, [5]);
    let error = store.must_fail_prewrite(&prewrite(100, vec![put([3], [42])]));
    assert_eq!(
        error,
        KeyError::WriteConflict {
            start_ts: ts(100),
            conflict_start_ts: ts(80),
            conflict_commit_ts: ts(101),
            key: bytes([3]),
            primary: bytes([3]),
            reason: ConflictReason::Optimistic,
        }
    );
    assert_eq!((store.len(ColumnFamily::Default), store.len(ColumnFamily::Lock)), (1, 0));
}

/// A prewrite succeeds if the key's last commit is below the start timestamp. Ports TinyKV's
/// `TestPrewriteWrittenNoConflict4B`.
#[test]
fn test_prewrite_written_no_conflict_4b() {
    let mut store = Store::new();
    store.put_committed([3], 80, 90, [5]);
    store.must_prewrite(&prewrite(100, vec![put([3], [42])]));
    assert_eq!(store.value([3], 80), Some(bytes([5])));
    assert_eq!(store.lock([3]).unwrap().short_value, Some(bytes([42])));
}

/// Two transactions can prewrite different keys. Ports TinyKV's `TestMultiplePrewrites4B`.
#[test]
fn test_multiple_prewrites_4b() {
    let mut store = Store::new();
    store.must_prewrite(&prewrite(100, vec![put([3], [42])]));
    store.must_prewrite(&prewrite(101, vec![put([4], [53])]));
    let lock = |key: u8, start_ts, value: u8| Lock {
        short_value: Some(bytes([value])),
        ..Lock::new(LockKind::Put, bytes([key]), ts(start_ts), 1000)
    };
    assert_eq!(store.lock([3]), Some(lock(3, 100, 42)));
    assert_eq!(store.lock([4]), Some(lock(4, 101, 53)));
}

/// If a prewrite has two mutations for one key, the last mutation wins. Ports TinyKV's
/// `TestPrewriteOverwrite4B`.
#[test]
fn test_prewrite_overwrite_4b() {
    let mut store = Store::new();
    store.must_prewrite(&prewrite(100, vec![put([3], [42]), put([3], [45])]));
    assert_eq!(store.lock([3]).unwrap().short_value, Some(bytes([45])));
    assert_eq!(store.records().len(), 1);
}

/// A prewrite of several mutations writes one lock per distinct key. Ports TinyKV's
/// `TestPrewriteMultiple4B`.
#[test]
fn test_prewrite_multiple_4b() {
    let mut store = Store::new();
    store.must_prewrite(&prewrite(
        100,
        vec![
            put([3], [42]),
            put([4], [43]),
            put([5], [44]),
            mutation(MutationOp::Del, [4], []),
            put([4], [1, 3, 5]),
            put([255], [45]),
        ],
    ));
    assert_eq!(store.len(ColumnFamily::Lock), 4);
    for (key, value) in [(3, &[42][..]), (4, &[1, 3, 5]), (5, &[44]), (255, &[45])] {
        assert_eq!(store.lock([key]).unwrap().short_value, Some(bytes(value)));
    }
}

/// A commit without keys succeeds and writes nothing. Ports TinyKV's `TestEmptyCommit4B`.
#[test]
fn test_empty_commit_4b() {
    let mut store = Store::new();
    commit(&mut store, 0, 0, &[]).unwrap();
    assert_eq!(store.records(), [""; 0]);
}

/// A commit replaces the key's lock with a write record. Ports TinyKV's `TestSingleCommit4B`.
#[test]
fn test_single_commit_4b() {
    let mut store = Store::new();
    store.put_prewritten([3], 100, [42]);
    commit(&mut store, 100, 110, &[&[3]]).unwrap();
    assert_eq!(store.write([3], 110), Some(Write::new(WriteKind::Put, ts(100))));
    assert_eq!(store.lock([3]), None);
    assert_eq!(store.value([3], 100), Some(bytes([42])));
    assert_eq!(store.records().len(), 2);
}

/// A commit adds a new version and keeps the older version readable. Ports TinyKV's
/// `TestCommitOverwrite4B`.
#[test]
fn test_commit_overwrite_4b() {
    let mut store = Store::new();
    store.put_committed([3], 80, 84, [15]);
    store.put_prewritten([3], 100, [42]);
    commit(&mut store, 100, 110, &[&[3]]).unwrap();
    assert_eq!(store.write([3], 84), Some(Write::new(WriteKind::Put, ts(80))));
    assert_eq!(store.write([3], 110), Some(Write::new(WriteKind::Put, ts(100))));
    assert_eq!(store.must_get([3], 84), Some(bytes([15])));
    assert_eq!(store.must_get([3], 110), Some(bytes([42])));
}

/// A commit of several keys does not touch the records of other transactions. Ports TinyKV's
/// `TestCommitMultipleKeys4B`.
#[test]
fn test_commit_multiple_keys_4b() {
    let mut store = Store::new();
    // The transaction to commit.
    store.put_prewritten([3], 100, [42]);
    store.put_prewritten([7], 100, [43]);
    store.put_prewritten([8], 100, [44]);
    // Other in-flight transactions.
    store.put_prewritten([4], 110, [15]);
    store.put_prewritten([9], 90, [16]);
    // Previously committed data.
    store.put_committed([1], 70, 74, [54]);
    store.put_committed([3], 60, 65, [55]);

    let before: Vec<_> = store.records();
    commit(&mut store, 100, 120, &[&[3], &[7], &[8]]).unwrap();
    for key in [3, 7, 8] {
        assert_eq!(store.lock([key]), None);
        assert_eq!(store.write([key], 120), Some(Write::new(WriteKind::Put, ts(100))));
    }

    let after = store.records();
    let removed: Vec<_> = before.iter().filter(|pair| !after.contains(pair)).collect();
    assert_eq!(removed.len(), 3, "only the three locks should be removed: {removed:?}");
    assert_eq!(after.len(), before.len());
}

/// A commit that lists a key twice writes a single record. Ports TinyKV's `TestRecommitKey4B`.
#[test]
fn test_recommit_key_4b() {
    let mut store = Store::new();
    store.put_prewritten([3], 100, [42]);
    commit(&mut store, 100, 110, &[&[3], &[3]]).unwrap();
    assert_eq!((store.len(ColumnFamily::Write), store.len(ColumnFamily::Lock)), (1, 0));
    assert_eq!(store.write([3], 110), Some(Write::new(WriteKind::Put, ts(100))));
}

/// A commit fails if the transaction was rolled back. Ports TinyKV's
/// `TestCommitConflictRollback4B`.
#[test]
fn test_commit_conflict_rollback_4b() {
    let mut store = Store::new();
    store.put_write([3], 110, &Write::rollback(ts(100), false));
    let before = store.records();
    key_error(commit(&mut store, 100, 110, &[&[3]]));
    assert_eq!(store.records(), before);
}

/// A commit fails if another transaction holds the key's lock. Ports TinyKV's
/// `TestCommitConflictRace4B`.
#[test]
fn test_commit_conflict_race_4b() {
    let mut store = Store::new();
    store.put_prewritten([3], 90, [110]);
    let before = store.records();
    let error = key_error(commit(&mut store, 100, 110, &[&[3]]));
    // Clients receive this as a `retryable` error.
    assert_eq!(error, KeyError::TxnLockNotFound { start_ts: ts(100), key: bytes([3]) });
    assert_eq!(store.records(), before);
}

/// A repeated commit succeeds and changes nothing. Ports TinyKV's `TestCommitConflictRepeat4B`.
#[test]
fn test_commit_conflict_repeat_4b() {
    let mut store = Store::new();
    store.put_committed([3], 100, 110, [42]);
    let before = store.records();
    commit(&mut store, 100, 110, &[&[3]]).unwrap();
    assert_eq!(store.records(), before);
}

/// A commit of a key that was never prewritten succeeds only with `missing_is_success`. Ports
/// TinyKV's `TestCommitMissingPrewrite4B`.
#[test]
fn test_commit_missing_prewrite_4b() {
    let mut store = Store::new();
    commit(&mut store, 100, 110, &[&[3]]).unwrap();
    assert_eq!(store.records(), [""; 0]);
    let keys = list([[3]]);
    let start_ts = ts(100);
    let commit_ts = ts(110);
    let strict = Commit { keys, start_ts, commit_ts, missing_is_success: false };
    let missing = KeyError::TxnLockNotFound { start_ts, key: bytes([3]) };
    assert_eq!(key_error(store.run(&strict)), missing, "TiKV clients should get an error");
}

/// A short value is stored inline in the write record, and a long value is stored in the `default`
/// column family.
#[test]
fn committed_short_and_long_values_are_readable() {
    let mut store = Store::new();
    store.must_prewrite(&prewrite(100, vec![put([3], [42]), put([4], vec![7; 256])]));
    commit(&mut store, 100, 110, &[&[3], &[4]]).unwrap();
    assert_eq!(store.write([3], 110), Some(put_record(100, [42])));
    assert_eq!(store.value([4], 100), Some(bytes(vec![7; 256])));
    assert_eq!(store.must_get([3], 110), Some(bytes([42])));
    assert_eq!(store.must_get([4], 110), Some(bytes(vec![7; 256])));
}

#[test]
fn rules_of_prewrite() {
    check_rules(&[
        "prewrite/locks",
        "anomaly/lost_update",
        "anomaly/dirty_write",
        "prewrite/newer_lock",
        "prewrite/retry",
        "prewrite/insert",
    ]);
}

#[test]
fn rules_of_commit() {
    check_rules(&["commit/records", "commit/commit_ts_too_low"]);
}
