//! Ports of the TinyKV course's project 4C tests for KvBatchRollback, KvCheckTxnStatus,
//! KvResolveLock and KvScan. A command may only modify keys that it has latched. `Store::evaluate`
//! checks this rule.

use engine::ColumnFamily;
use txn::{
    Error, KeyError, LastChange, Lock, LockKind, ScanOptions, Write, WriteKind,
    commands::{BatchRollback, CheckTxnStatus, ResolveLocks, TtlRule, TxnAction, TxnStatus},
    find_locks,
};
use types::{KeyRange, TimeStamp};

use crate::{
    golden::check_rules,
    support::{Store, bytes, key_error, list, ms, ts},
};

fn rollback(store: &mut Store, start_ts: u64, keys: &[u8]) -> Result<(), Error> {
    let keys = list(keys.iter().map(|key| [*key]));
    store.run(&BatchRollback { keys, start_ts: ts(start_ts) })
}

/// Returns the rollback record of a key that has never had a value.
fn rollback_record(start_ts: TimeStamp, is_protected: bool) -> Write {
    Write { last_change: LastChange::None, ..Write::rollback(start_ts, is_protected) }
}

fn check_txn_status(store: &mut Store, lock_ts: TimeStamp, current_ts: TimeStamp) -> TxnStatus {
    let status = CheckTxnStatus {
        primary: bytes([3]),
        lock_ts,
        current_ts,
        rollback_if_not_exist: true,
        ttl_rule: TtlRule::TinyKv,
        ..CheckTxnStatus::default()
    };
    store.run(&status).unwrap()
}

/// Resolves a transaction as the executor does: scans for its locks, then runs `ResolveLocks` on
/// their keys.
fn resolve(store: &mut Store, start_ts: u64, commit_ts: u64) {
    let start_ts = ts(start_ts);
    let commit_ts = ts(commit_ts);
    let snapshot = store.snapshot();
    let filter = |lock: &Lock| lock.start_ts == start_ts;
    let (found, rest) = find_locks(snapshot.as_ref(), &KeyRange::all(), filter, 16).unwrap();
    assert_eq!(rest, None);
    let keys = found.into_iter().map(|(key, _)| key).collect();
    store.run(&ResolveLocks { keys, txns: [(start_ts, commit_ts)].into() }).unwrap();
}

/// A rollback without keys succeeds and writes nothing. Ports TinyKV's `TestEmptyRollback4C`.
#[test]
fn test_empty_rollback_4c() {
    let mut store = Store::new();
    rollback(&mut store, 0, &[]).unwrap();
    assert_eq!(store.records(), [""; 0]);
}

/// A rollback removes the lock and the value, and writes a rollback record. Ports TinyKV's
/// `TestRollback4C`.
#[test]
fn test_rollback_4c() {
    let mut store = Store::new();
    store.put_prewritten([3], 100, [42]);
    rollback(&mut store, 100, &[3]).unwrap();
    assert_eq!((store.value([3], 100), store.lock([3])), (None, None));
    assert_eq!(store.write([3], 100), Some(rollback_record(ts(100), false)));
    assert_eq!(store.records().len(), 1);
}

/// A rollback that lists a key twice writes one record per distinct key. Ports TinyKV's
/// `TestRollbackDuplicateKeys4C`.
#[test]
fn test_rollback_duplicate_keys_4c() {
    let mut store = Store::new();
    store.put_prewritten([3], 100, [42]);
    store.put_prewritten([15], 100, [51]);
    rollback(&mut store, 100, &[3, 15, 3]).unwrap();
    for key in [3, 15] {
        assert_eq!(store.write([key], 100), Some(rollback_record(ts(100), false)));
    }
    assert_eq!(store.records().len(), 2);
}

/// A rollback writes a rollback record even if the key was never prewritten. Ports TinyKV's
/// `TestRollbackMissingPrewrite4C`.
#[test]
fn test_rollback_missing_prewrite_4c() {
    let mut store = Store::new();
    rollback(&mut store, 100, &[3]).unwrap();
    assert_eq!(store.write([3], 100), Some(rollback_record(ts(100), false)));
    assert_eq!(store.records().len(), 1);
}

/// A rollback of a committed transaction fails and changes nothing. Ports TinyKV's
/// `TestRollbackCommitted4C`.
#[test]
fn test_rollback_committed_4c() {
    let mut store = Store::new();
    store.put_committed([3], 100, 110, [42]);
    let before = store.records();
    let error = key_error(rollback(&mut store, 100, &[3]));
    // Clients receive this as an `abort` error.
    let start_ts = ts(100);
    let commit_ts = ts(110);
    assert_eq!(error, KeyError::Committed { start_ts, commit_ts, key: bytes([3]) });
    assert_eq!(store.records(), before);
}

/// A repeated rollback succeeds and changes nothing. Ports TinyKV's `TestRollbackDuplicate4C`.
#[test]
fn test_rollback_duplicate_4c() {
    let mut store = Store::new();
    store.put_write([3], 100, &Write::rollback(ts(100), false));
    let before = store.records();
    rollback(&mut store, 100, &[3]).unwrap();
    assert_eq!(store.records(), before);
}

/// A rollback leaves another transaction's lock and value in place. Ports TinyKV's
/// `TestRollbackOtherTxn4C`.
#[test]
fn test_rollback_other_txn_4c() {
    let mut store = Store::new();
    store.put_prewritten([3], 80, [42]);
    rollback(&mut store, 100, &[3]).unwrap();
    assert_eq!(store.value([3], 80), Some(bytes([42])));
    assert_eq!(store.lock([3]).unwrap().start_ts, ts(80));
    assert_eq!(store.write([3], 100), Some(Write::rollback(ts(100), false)));
}

/// A status check rolls back a transaction whose lock has expired. Ports TinyKV's
/// `TestCheckTxnStatusTtlExpired4C`.
#[test]
fn test_check_txn_status_ttl_expired_4c() {
    let mut store = Store::new();
    let start_ts = ms(100);
    store.put_value([3], start_ts.0, [42]);
    store.put_lock([3], &Lock::new(LockKind::Put, &[3][..], start_ts, 8));
    let status = check_txn_status(&mut store, start_ts, ms(110));
    assert_eq!(status.action, TxnAction::TtlExpireRollback);
    assert_eq!((status.lock_ttl, status.commit_ts), (0, TimeStamp::ZERO));
    assert_eq!((store.len(ColumnFamily::Default), store.len(ColumnFamily::Lock)), (0, 0));
    assert_eq!(store.write([3], start_ts.0), Some(rollback_record(start_ts, true)));
}

/// A status check returns the TTL of an unexpired lock and changes nothing. Ports TinyKV's
/// `TestCheckTxnStatusTtlNotExpired4C`.
#[test]
fn test_check_txn_status_ttl_not_expired_4c() {
    let mut store = Store::new();
    let start_ts = ms(100);
    store.put_value([3], start_ts.0, [42]);
    store.put_lock([3], &Lock::new(LockKind::Put, &[3][..], start_ts, 8));
    let before = store.records();
    let status = check_txn_status(&mut store, start_ts, ms(104));
    assert_eq!(status.action, TxnAction::None);
    assert_eq!((status.lock_ttl, status.commit_ts), (8, TimeStamp::ZERO));
    assert_eq!(store.records(), before);
}

/// A status check reports an earlier rollback, and leaves another transaction's lock in place.
/// Ports TinyKV's `TestCheckTxnStatusRolledBack4C`.
#[test]
fn test_check_txn_status_rolled_back_4c() {
    let mut store = Store::new();
    let start_ts = ms(100);
    let other_ts = ms(110);
    store.put_value([3], other_ts.0, [42]);
    store.put_lock([3], &Lock::new(LockKind::Put, &[3][..], other_ts, 8));
    store.put_write([3], start_ts.0, &Write::rollback(start_ts, false));
    let before = store.records();
    assert_eq!(check_txn_status(&mut store, start_ts, ms(111)), TxnStatus::default());
    assert_eq!(store.records(), before);
}

/// A status check returns the commit timestamp of a committed transaction. Ports TinyKV's
/// `TestCheckTxnStatusCommitted4C`.
#[test]
fn test_check_txn_status_committed_4c() {
    let mut store = Store::new();
    let start_ts = ms(100);
    store.put_committed([3], start_ts.0, start_ts.0, [42]);
    let before = store.records();
    let status = check_txn_status(&mut store, start_ts, ms(111));
    assert_eq!(status, TxnStatus { commit_ts: start_ts, ..TxnStatus::default() });
    assert_eq!(store.records(), before);
}

/// A status check rolls back a transaction that has neither a lock nor a write record. Ports
/// TinyKV's `TestCheckTxnStatusNoLockNoWrite4C`.
#[test]
fn test_check_txn_status_no_lock_no_write_4c() {
    let mut store = Store::new();
    let start_ts = ms(100);
    let status = check_txn_status(&mut store, start_ts, ms(111));
    assert_eq!(status.action, TxnAction::LockNotExistRollback);
    assert_eq!((status.lock_ttl, status.commit_ts), (0, TimeStamp::ZERO));
    assert_eq!(store.write([3], start_ts.0), Some(rollback_record(start_ts, true)));
    assert_eq!(store.records().len(), 1);
}

/// Resolving locks on an empty store writes nothing. Ports TinyKV's `TestEmptyResolve4C`.
#[test]
fn test_empty_resolve_4c() {
    let mut store = Store::new();
    resolve(&mut store, 0, 0);
    assert_eq!(store.records(), [""; 0]);
}

/// Returns a store where transaction 100 has locked two keys and transaction 110 has locked one.
fn store_with_three_locks() -> Store {
    let store = Store::new();
    store.put_prewritten([3], 100, [42]);
    store.put_prewritten([7], 100, [43]);
    store.put_prewritten([8], 110, [44]);
    store
}

/// Resolving with a commit timestamp commits only the given transaction's locks. Ports TinyKV's
/// `TestResolveCommit4C`.
#[test]
fn test_resolve_commit_4c() {
    let mut store = store_with_three_locks();
    resolve(&mut store, 100, 120);
    for key in [3, 7] {
        assert_eq!(store.write([key], 120), Some(Write::new(WriteKind::Put, ts(100))));
        assert_eq!(store.lock([key]), None);
    }
    assert_eq!(store.lock([8]).unwrap().start_ts, ts(110));
    assert_eq!((store.len(ColumnFamily::Default), store.len(ColumnFamily::Lock)), (3, 1));
}

/// Resolving with a zero commit timestamp rolls back only the given transaction's locks. Ports
/// TinyKV's `TestResolveRollback4C`.
#[test]
fn test_resolve_rollback_4c() {
    let mut store = store_with_three_locks();
    resolve(&mut store, 100, 0);
    for key in [3, 7] {
        assert_eq!(store.write([key], 100), Some(rollback_record(ts(100), false)));
        assert_eq!((store.lock([key]), store.value([key], 100)), (None, None));
    }
    assert_eq!(store.lock([8]).unwrap().start_ts, ts(110));
    assert_eq!((store.len(ColumnFamily::Default), store.len(ColumnFamily::Lock)), (1, 1));
}

/// Returns a store where transaction 100 has finished and left the record `write` at timestamp `at`
/// on two keys. Transaction 110 still holds a lock.
fn store_with_finished_txn(write: &Write, at: u64) -> Store {
    let store = Store::new();
    for key in [3, 7] {
        store.put_value([key], 100, [42]);
        store.put_write([key], at, write);
    }
    store.put_prewritten([8], 110, [44]);
    store
}

/// Resolving a transaction that is already committed changes nothing. Ports TinyKV's
/// `TestResolveCommitWritten4C`.
#[test]
fn test_resolve_commit_written_4c() {
    let mut store = store_with_finished_txn(&Write::new(WriteKind::Put, ts(100)), 120);
    let before = store.records();
    resolve(&mut store, 100, 120);
    assert_eq!(store.records(), before);
}

/// Resolving a transaction that is already rolled back changes nothing. Ports TinyKV's
/// `TestResolveRollbackWritten4C`.
#[test]
fn test_resolve_rollback_written_4c() {
    let mut store = store_with_finished_txn(&Write::rollback(ts(100), false), 100);
    let before = store.records();
    resolve(&mut store, 100, 0);
    assert_eq!(store.records(), before);
}

/// Returns a store with eleven keys that are visible at timestamp 100, plus some later writes.
fn store_for_scans() -> Store {
    let store = Store::new();
    let visible: [(&[u8], u8); 11] = [
        (&[1], 50),
        (&[1, 23], 55),
        (&[3], 51),
        (&[3, 45], 56),
        (&[3, 46], 57),
        (&[3, 47], 58),
        (&[3, 48], 59),
        (&[4], 52),
        (&[5], 60),
        (&[150], 53),
        (&[199], 54),
    ];
    for (key, value) in visible {
        store.put_committed(key, 80, 99, [value]);
    }

    // These writes commit after timestamp 100, although the first two started before it.
    store.put_committed([4, 45], 99, 101, [61]);
    store.put_committed([3, 45], 99, 101, [62]);
    store.put_committed([2], 101, 102, [63]);
    store.put_committed([200], 101, 102, [64]);

    // A key that is deleted and then written again.
    store.put_write([150], 102, &Write::new(WriteKind::Delete, ts(101)));
    store.put_committed([150], 110, 112, [65]);
    store
}

fn scan(store: &Store, start: &[u8], limit: usize, version: u64) -> Vec<(Vec<u8>, u8)> {
    store
        .scan(start, [], version, &ScanOptions::limit(limit))
        .into_iter()
        .map(|item| item.map(|pair| (pair.key.to_vec(), pair.value[0])).unwrap())
        .collect()
}

/// A scan that starts after the last key returns nothing. Ports TinyKV's `TestScanEmpty4C`.
#[test]
fn test_scan_empty_4c() {
    assert_eq!(scan(&store_for_scans(), &[200, 1], 10_000, 100), []);
}

/// A scan with a limit of zero returns nothing. Ports TinyKV's `TestScanLimitZero4C`.
#[test]
fn test_scan_limit_zero_4c() {
    assert_eq!(scan(&store_for_scans(), &[3], 0, 100), []);
}

/// A full scan returns all visible keys in order. Ports TinyKV's `TestScanAll4C`.
#[test]
fn test_scan_all_4c() {
    let pairs = scan(&store_for_scans(), &[0], 10_000, 100);
    assert_eq!(pairs.len(), 11);
    assert_eq!(pairs.first(), Some(&(vec![1], 50)));
    assert_eq!(pairs.last(), Some(&(vec![199], 54)));
    assert!(pairs.is_sorted());
}

/// A scan stops at its limit. Ports TinyKV's `TestScanLimit4C`.
#[test]
fn test_scan_limit_4c() {
    let pairs = scan(&store_for_scans(), &[2], 6, 100);
    assert_eq!(pairs.len(), 6);
    assert_eq!(pairs.first(), Some(&(vec![3], 51)));
    assert_eq!(pairs.last(), Some(&(vec![4], 52)));
}

/// A scan omits a deleted key until the key is written again. Ports TinyKV's `TestScanDeleted4C`.
#[test]
fn test_scan_deleted_4c() {
    let store = store_for_scans();
    let at = |version| {
        let pairs = scan(&store, &[100], 10_000, version);
        pairs.into_iter().find(|(key, _)| key[..] == [150]).map(|(_, value)| value)
    };
    assert_eq!((at(100), at(105), at(120)), (Some(53), None, Some(65)));
}

#[test]
fn rules_of_txn_status() {
    check_rules(&["status/ended", "status/not_found", "status/other_lock"]);
}
