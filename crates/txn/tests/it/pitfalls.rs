//! Tests for subtle pitfalls that make an almost correct Percolator implementation lose
//! transactions. The comment on each test states the rule that avoids the pitfall. The golden
//! scripts cover the other rules.

use txn::{
    Assertion, ConflictReason, KeyError, LastChange, Lock, LockKind, ScanOptions, Write, WriteKind,
    commands::{
        AssertionLevel, CheckSecondaryLocks, CheckTxnStatus, Cleanup, Command, Commit, Gc,
        MutationOp, PessimisticKey, PessimisticLock, Prewrite, TxnAction,
    },
};
use types::TimeStamp;

use crate::support::{Store, bytes, key_error, list, ms, mutation, prewrite, put, put_record, ts};

fn commit(start_ts: u64, commit_ts: u64, keys: &[&str]) -> Commit {
    let start_ts = ts(start_ts);
    let commit_ts = ts(commit_ts);
    Commit { keys: list(keys), start_ts, commit_ts, missing_is_success: false }
}

fn status(primary: &str, lock_ts: TimeStamp, current_ts: TimeStamp) -> CheckTxnStatus {
    CheckTxnStatus { primary: bytes(primary), lock_ts, current_ts, ..CheckTxnStatus::default() }
}

fn async_prewrite(start_ts: u64, keys: &[&str]) -> Prewrite {
    let mutations = keys.iter().map(|key| put(key, "v")).collect();
    let secondaries = list(&keys[1..]);
    Prewrite { use_async_commit: true, secondaries, ..prewrite(start_ts, mutations) }
}

fn pessimistic(start_ts: u64, for_update_ts: u64, key: &str) -> PessimisticLock {
    PessimisticLock {
        keys: vec![PessimisticKey { key: bytes(key), should_not_exist: false }],
        primary: bytes(key),
        start_ts: ts(start_ts),
        for_update_ts: ts(for_update_ts),
        ttl: 1000,
        ..PessimisticLock::default()
    }
}

fn is_self_rolled_back(error: &KeyError) -> bool {
    let reason = ConflictReason::SelfRolledBack;
    matches!(error, KeyError::WriteConflict { reason: found, .. } if *found == reason)
}

/// A rollback cannot resurrect a version that GC has removed, because GC is a replicated command
/// that removes the same records on every replica.
#[test]
fn rollback_after_gc_does_not_resurrect_data() {
    let mut store = Store::new();
    store.put_write("k", 20, &put_record(10, "v"));
    store.put_write("k", 30, &Write::new(WriteKind::Delete, ts(29)));
    let gc = Gc { keys: list(["k"]), safe_point: ts(40), limit: 100 };
    assert_eq!(store.run(&gc).unwrap(), Vec::<types::Bytes>::new());
    assert_eq!(store.all(), []);
    store.run(&Cleanup { key: bytes("k"), start_ts: ts(20), current_ts: ts(0) }).unwrap();
    assert_eq!(store.must_get("k", 100), None);
}

/// Cleanup commits a single-key async commit at the timestamp in its lock, which may be corrupt.
#[test]
fn cleanup_rejects_a_lock_that_would_commit_before_its_start() {
    for min_commit_ts in [0, 9, 10] {
        let mut store = Store::new();
        let lock = Lock {
            use_async_commit: true,
            min_commit_ts: ts(min_commit_ts),
            ..Lock::new(LockKind::Delete, bytes("k"), ts(10), 0)
        };
        store.put_lock("k", &lock);

        let cleanup = Cleanup { key: bytes("k"), start_ts: ts(10), current_ts: ts(0) };
        assert!(matches!(key_error(store.run(&cleanup)), KeyError::InvalidRequest(_)));
        assert_eq!(store.lock("k"), Some(lock));
    }
}

/// A command that reads or rolls back at a timestamp must raise `max_ts` to that timestamp before
/// its snapshot is taken.
#[test]
fn reading_and_rollback_commands_raise_max_ts() {
    let key = bytes("k");
    let raised = |command: &dyn Fn() -> Option<TimeStamp>| command();
    let cleanup = Cleanup { key: key.clone(), start_ts: ts(7), current_ts: ts(9) };
    assert_eq!(raised(&|| cleanup.raises_max_ts()), Some(ts(7)));

    let check = CheckSecondaryLocks { keys: vec![key.clone()], start_ts: ts(7) };
    assert_eq!(check.raises_max_ts(), Some(ts(7)));

    let mut check = status("k", ts(7), ts(9));
    assert_eq!(check.raises_max_ts(), Some(ts(9)));
    check.caller_start_ts = TimeStamp::MAX;
    assert_eq!(check.raises_max_ts(), Some(ts(9)), "TimeStamp::MAX should not raise max_ts");

    for (op, raises) in [
        (MutationOp::Put, None),
        (MutationOp::Insert, Some(ts(7))),
        (MutationOp::CheckNotExists, Some(ts(7))),
    ] {
        assert_eq!(prewrite(7, vec![mutation(op, "k", "")]).raises_max_ts(), raises);
    }

    assert_eq!(pessimistic(7, 8, "k").raises_max_ts(), Some(ts(8)));
}

/// After a pessimistic lock is lost, another transaction must not commit at exactly the lock's
/// `for_update_ts`. A duplicate lock request would not detect such a commit as a conflict.
#[test]
fn relocking_after_lost_lock_detects_async_commit() {
    let mut store = Store::new();
    let request = pessimistic(3, 4, "k");
    store.run(&request).unwrap();
    let mut check = status("k", ts(3), TimeStamp::MAX);
    check.resolving_pessimistic_lock = true;
    store.run(&check).unwrap();
    let commit_ts = store.must_prewrite(&async_prewrite(2, &["k"])).min_commit_ts;
    assert_eq!(commit_ts, ts(5));
    store.run(&commit(2, 5, &["k"])).unwrap();
    let again = store.run(&request);
    assert!(matches!(key_error(again), KeyError::WriteConflict { .. }));
}

/// A new leader must sync `max_ts` before it runs a command that computes a commit timestamp.
#[test]
fn async_commit_and_one_pc_need_synced_max_ts() {
    let async_commit = async_prewrite(10, &["a", "b"]);
    let one_pc = Prewrite { use_async_commit: false, try_one_pc: true, ..async_commit.clone() };
    let plain = Prewrite { use_async_commit: false, ..async_commit.clone() };
    assert!(async_commit.needs_max_ts() && one_pc.needs_max_ts() && !plain.needs_max_ts());
}

/// A transaction that locks a key without changing it must still cause write conflicts for
/// concurrent writers.
#[test]
fn lock_record_conflicts_with_writers_but_not_readers() {
    let mut store = Store::new();
    store.put_write("k", 5, &put_record(4, "v"));
    store.must_prewrite(&prewrite(10, vec![mutation(MutationOp::Lock, "k", "")]));
    assert_eq!(
        store.must_get("k", 15),
        Some(bytes("v")),
        "a lock-only prewrite should not block reads"
    );
    store.run(&commit(10, 20, &["k"])).unwrap();
    let last_change = LastChange::At(ts(5));
    let record = Write { last_change, ..Write::new(WriteKind::Lock, ts(10)) };
    assert_eq!(store.write("k", 20), Some(record));
    store.must_fail_prewrite(&prewrite(15, vec![put("k", "w")]));
    assert_eq!(store.must_get("k", 25), Some(bytes("v")));
    let pairs = store.scan("", "", 25, &ScanOptions::limit(10));
    assert_eq!(pairs[0].as_ref().unwrap().value, bytes("v"));
}

/// A rollback record must block its transaction's late requests, even if the key has newer
/// versions.
#[test]
fn own_rollback_is_found_below_newer_versions() {
    let mut store = Store::new();
    store.put_write("k", 10, &Write::rollback(ts(10), false));
    store.put_write("k", 20, &put_record(15, "v"));
    store.must_fail_prewrite(&prewrite(10, vec![put("k", "w")]));
    let mut retry = prewrite(10, vec![put("k", "w")]);
    retry.for_update_ts = ts(30);
    retry.is_retry = true;
    assert!(is_self_rolled_back(&store.must_fail_prewrite(&retry)));
    let late = store.run(&pessimistic(10, 30, "k"));
    assert!(matches!(key_error(late), KeyError::PessimisticLockRolledBack { .. }));
}

/// Lock expiry depends only on the request's `current_ts`, not on the store's clock.
#[test]
fn lock_expiry_uses_request_timestamp() {
    let mut store = Store::new();
    store.put_lock("k", &Lock::new(LockKind::Put, "k", ms(100), 8));
    let alive = store.run(&status("k", ms(100), ms(108))).unwrap();
    assert_eq!((alive.lock_ttl, alive.action), (8, TxnAction::None));
    let expired = store.run(&status("k", ms(100), ms(109))).unwrap();
    assert_eq!(expired.action, TxnAction::TtlExpireRollback);
    store.put_lock("l", &Lock::new(LockKind::Put, "l", ms(100), u64::MAX));
    let expired = store.run(&status("l", ms(100), TimeStamp::MAX)).unwrap();
    assert_eq!(
        expired.action,
        TxnAction::TtlExpireRollback,
        "TimeStamp::MAX should expire every lock"
    );
}

/// A delayed pessimistic lock request must not lock a key for a transaction that has ended.
#[test]
fn stale_pessimistic_lock_request_is_rejected() {
    let mut store = Store::new();
    store.put_write("k", 20, &put_record(10, "v"));
    let late = store.run(&pessimistic(10, 30, "k"));
    assert!(matches!(key_error(late), KeyError::Committed { .. }));
    store.must_prewrite(&prewrite(40, vec![put("l", "v")]));
    let late = store.run(&pessimistic(40, 40, "l"));
    assert!(
        matches!(key_error(late), KeyError::InvalidRequest(_)),
        "a prewritten lock should not be downgraded"
    );
    assert_eq!(store.lock("l").unwrap().kind, LockKind::Put);
}

/// A delayed prewrite must not lock a key again after its transaction has committed, even if the
/// key skips the conflict check. The new lock could never be resolved, because its `min_commit_ts`
/// would be above the transaction's commit timestamp.
#[test]
fn stale_unchecked_prewrite_does_not_relock() {
    let mut store = Store::new();
    let mut request = async_prewrite(10, &["k"]);
    request.for_update_ts = ts(10);
    store.must_prewrite(&request);
    store.run(&commit(10, 11, &["k"])).unwrap();
    store.concurrency.raise_max_ts(ts(50));
    assert_eq!(store.must_prewrite(&request).min_commit_ts, ts(11));
    assert_eq!(store.lock("k"), None);
}

/// A forced lock can be a replay from after the commit, so it must not decide the status.
#[test]
fn check_txn_status_removes_stale_forced_lock() {
    let mut store = Store::new();
    let stale =
        Lock { is_locked_with_conflict: true, ..Lock::new(LockKind::Pessimistic, "k", ts(10), 5) };
    store.put_write("k", 20, &put_record(10, "v"));
    store.put_lock("k", &stale);
    let check = CheckTxnStatus {
        rollback_if_not_exist: true,
        verify_is_primary: true,
        ..status("k", ts(10), TimeStamp::MAX)
    };
    assert_eq!(store.run(&check).unwrap().commit_ts, ts(20));
    assert_eq!(store.lock("k"), None);
}

/// A failed assertion must name the existing version, and must not hide a rollback.
#[test]
fn assertion_level_controls_checks() {
    let mut store = Store::new();
    store.put_write("k", 5, &put_record(4, "v"));
    let request = |level, skip| {
        let mut request = prewrite(10, vec![put("k", "w")]);
        request.mutations[0].assertion = Assertion::NotExist;
        Prewrite { assertion_level: level, skip_constraint_check: skip, ..request }
    };

    let failed = KeyError::AssertionFailed {
        start_ts: ts(10),
        key: bytes("k"),
        assertion: Assertion::NotExist,
        existing_start_ts: ts(4),
        existing_commit_ts: ts(5),
    };
    assert_eq!(store.must_fail_prewrite(&request(AssertionLevel::Fast, false)), failed);
    assert_eq!(store.must_fail_prewrite(&request(AssertionLevel::Strict, true)), failed);

    let mut exist = request(AssertionLevel::Strict, false);
    exist.mutations[0].assertion = Assertion::Exist;
    exist.mutations[0].key = bytes("none");
    let error = store.must_fail_prewrite(&exist);
    assert!(matches!(error, KeyError::AssertionFailed { existing_commit_ts: TimeStamp(0), .. }));

    // If the transaction was rolled back, the prewrite reports the rollback instead of the failed
    // assertion.
    store.put_write("k", 10, &Write::rollback(ts(10), false));
    assert!(is_self_rolled_back(&store.must_fail_prewrite(&request(AssertionLevel::Strict, true))));
    let unchecked = request(AssertionLevel::Fast, true);
    assert!(is_self_rolled_back(&store.must_fail_prewrite(&unchecked)));
    store.must_prewrite(&Prewrite { start_ts: ts(11), ..unchecked });
}
