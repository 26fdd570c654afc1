//! Tests for subtle pitfalls that make an almost correct Percolator implementation lose
//! transactions. The comment on each test states the rule that avoids the pitfall.

use txn::{
    ConflictReason, KeyError, LastChange, Lock, LockKind, Read, ScanOptions, Write, WriteKind,
    commands::{
        BatchRollback, CheckSecondaryLocks, CheckTxnStatus, Cleanup, Command, Commit, Gc,
        MutationOp, PessimisticAction, PessimisticKey, PessimisticLock, Prewrite, SecondaryLocks,
        TxnAction,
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

/// A protected rollback record must survive when other transactions are later rolled back on the
/// same key. Otherwise a late prewrite of the rolled-back transaction would succeed.
#[test]
fn late_prewrite_fails_after_other_rollbacks() {
    let mut store = Store::new();
    let check = CheckSecondaryLocks { keys: list(["k"]), start_ts: ts(10) };
    assert_eq!(store.run(&check).unwrap(), SecondaryLocks::default());
    for start_ts in 11..20 {
        store.run(&BatchRollback { keys: list(["k"]), start_ts: ts(start_ts) }).unwrap();
    }
    assert_eq!(store.write("k", 10), Some(Write::rollback(ts(10), true)));
    store.must_fail_prewrite(&prewrite(10, vec![put("k", "v")]));
    // A pessimistic prewrite skips the rollback records of other transactions, but must still find
    // the rollback record of its own transaction.
    let mut late = prewrite(10, vec![put("k", "v")]);
    late.for_update_ts = ts(10);
    late.is_retry = true;
    assert!(is_self_rolled_back(&store.must_fail_prewrite(&late)));
}

/// A rollback record can have the same timestamp as another transaction's commit record. The commit
/// must not be overwritten, and the rollback must not be lost.
#[test]
fn overlapped_rollback_is_flagged_in_commit_record() {
    let mut store = Store::new();
    store.put_write("k", 20, &put_record(10, "v"));
    store.run(&Cleanup { key: bytes("k"), start_ts: ts(20), current_ts: ts(0) }).unwrap();
    let record = store.write("k", 20).unwrap();
    assert_eq!(record, Write { has_overlapped_rollback: true, ..put_record(10, "v") });
    assert_eq!(store.must_get("k", 20), Some(bytes("v")));
    assert!(is_self_rolled_back(&store.must_fail_prewrite(&prewrite(20, vec![put("k", "w")]))));
    let missing = store.run(&commit(20, 30, &["k"]));
    assert!(matches!(key_error(missing), KeyError::TxnLockNotFound { .. }));
    let again = Cleanup { key: bytes("k"), start_ts: ts(20), current_ts: ts(0) };
    let outcome = store.evaluate(&again).unwrap();
    assert_eq!((outcome.changes, outcome.response), (vec![], None));
}

/// If a client aborts before its prewrite arrives, the rollback must block that prewrite even if it
/// overlaps another transaction's commit record.
#[test]
fn overlapped_batch_rollback_blocks_late_prewrite() {
    let mut store = Store::new();
    store.put_write("k", 20, &put_record(10, "v"));
    let rollback = BatchRollback { keys: list(["k"]), start_ts: ts(20) };
    assert_eq!(rollback.raises_max_ts(), Some(ts(20)));
    store.run(&rollback).unwrap();
    assert_eq!(store.must_get("k", 20), Some(bytes("v")));
    assert!(is_self_rolled_back(&store.must_fail_prewrite(&async_prewrite(20, &["k"]))));
}

/// A commit that replaces a rollback record at its commit timestamp must preserve the rollback as a
/// flag.
#[test]
fn commit_preserves_overlapped_rollback() {
    let mut store = Store::new();
    store.must_prewrite(&async_prewrite(10, &["k"]));
    assert_eq!(store.lock("k").unwrap().min_commit_ts, ts(11));
    // Roll back transaction 20 on the key that transaction 10 has locked.
    let mut check = status("k", ts(20), ts(25));
    check.rollback_if_not_exist = true;
    assert_eq!(store.run(&check).unwrap().action, TxnAction::LockNotExistRollback);
    assert_eq!(store.lock("k").unwrap().rollback_ts, [ts(20)]);
    assert_eq!(store.write("k", 20), Some(Write::rollback(ts(20), true)));
    store.run(&commit(10, 20, &["k"])).unwrap();
    assert!(store.write("k", 20).unwrap().has_overlapped_rollback);
    assert_eq!(store.must_get("k", 20), Some(bytes("v")));
    assert!(is_self_rolled_back(&store.must_fail_prewrite(&prewrite(20, vec![put("k", "w")]))));
}

/// A lock does not need to track rollbacks below its `min_commit_ts`, because its transaction
/// cannot commit at those timestamps.
#[test]
fn lock_ignores_rollback_below_min_commit_ts() {
    let mut store = Store::new();
    store.concurrency.raise_max_ts(ts(30));
    store.must_prewrite(&async_prewrite(10, &["k"]));
    store.run(&Cleanup { key: bytes("k"), start_ts: ts(20), current_ts: ts(0) }).unwrap();
    assert_eq!(store.lock("k").unwrap().rollback_ts, []);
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

/// If an async commit races with a read, either the commit timestamp is above the read timestamp,
/// or the reader encounters the lock.
#[test]
fn async_commit_exceeds_max_ts_and_blocks_later_reads() {
    let mut store = Store::new();
    store.concurrency.raise_max_ts(ts(50));
    let outcome = store.evaluate(&async_prewrite(10, &["k"])).unwrap();
    assert_eq!(outcome.response.min_commit_ts, ts(51));

    // The prewrite is not applied yet, so the lock exists only in the in-memory table.
    assert_eq!(store.must_get("k", 60), None);
    let key = bytes("k");
    assert_eq!(store.concurrency.check_key(&key, &Read::at(ts(50))), Ok(()));
    let blocked = store.concurrency.check_key(&key, &Read::at(ts(51)));
    assert!(matches!(blocked, Err(KeyError::Locked(_))));

    let range = types::KeyRange::new("a", "z");
    assert!(store.concurrency.check_range(&range, &Read::at(ts(51))).is_err());
    assert!(
        store.concurrency.check_range(&types::KeyRange::new("l", ""), &Read::at(ts(51))).is_ok()
    );
    assert!(store.concurrency.check_no_lock(&range, ts(10)).is_err());
    assert!(store.concurrency.check_no_lock(&range, ts(9)).is_ok());

    store.apply(&outcome.changes);
    store.concurrency.release(&outcome.response.memory_locks);
    assert!(store.concurrency.is_empty());
    assert!(matches!(key_error(store.get("k", 51)), KeyError::Locked(_)));
}

/// A new leader must sync `max_ts` before it runs a command that computes a commit timestamp.
#[test]
fn async_commit_and_one_pc_need_synced_max_ts() {
    let async_commit = async_prewrite(10, &["a", "b"]);
    let one_pc = Prewrite { use_async_commit: false, try_one_pc: true, ..async_commit.clone() };
    let plain = Prewrite { use_async_commit: false, ..async_commit.clone() };
    assert!(async_commit.needs_max_ts() && one_pc.needs_max_ts() && !plain.needs_max_ts());
}

/// Only the request flags select the commit protocol. A list of secondaries does not enable async
/// commit.
#[test]
fn prewrite_uses_requested_commit_protocol() {
    let mut store = Store::new();
    let plain = Prewrite { use_async_commit: false, ..async_prewrite(10, &["a", "b"]) };
    assert_eq!(store.must_prewrite(&plain).min_commit_ts, TimeStamp::ZERO);
    assert!(!store.lock("a").unwrap().use_async_commit);
    let response = store.must_prewrite(&async_prewrite(20, &["c", "d"]));
    assert_eq!(response.min_commit_ts, ts(21));
    assert_eq!(store.lock("c").unwrap().secondaries, list(["d"]));
    assert_eq!(store.lock("d").unwrap().secondaries, list::<&str>([]));
    let one_pc = Prewrite { try_one_pc: true, ..async_prewrite(30, &["e", "f"]) };
    let response = store.must_prewrite(&one_pc);
    assert_eq!((response.one_pc_commit_ts, response.min_commit_ts), (ts(31), TimeStamp::ZERO));
    assert_eq!((store.lock("e"), store.write("e", 31)), (None, Some(put_record(30, "v"))));
    assert_eq!(store.must_get("f", 31), Some(bytes("v")));
}

/// If the commit timestamp would exceed `max_commit_ts`, the prewrite reports a fallback and writes
/// ordinary 2PC locks.
#[test]
fn prewrite_falls_back_above_max_commit_ts() {
    for try_one_pc in [false, true] {
        let mut store = Store::new();
        store.concurrency.raise_max_ts(ts(50));
        let request =
            Prewrite { max_commit_ts: ts(40), try_one_pc, ..async_prewrite(10, &["a", "b"]) };
        let response = store.must_prewrite(&request);
        assert_eq!(response, Default::default());
        assert!(store.concurrency.is_empty(), "the fallback should leave no in-memory locks");
        let lock = store.lock("a").unwrap();
        assert!(!lock.use_async_commit && lock.secondaries.is_empty());
        assert_eq!(lock.min_commit_ts, TimeStamp::ZERO);
        // A retry without `max_commit_ts` still uses 2PC, because the existing locks are 2PC locks.
        let again = Prewrite { max_commit_ts: TimeStamp::ZERO, ..request };
        assert_eq!(store.must_prewrite(&again), Default::default());
    }
}

/// A prewrite must be idempotent, because the client resends it if the response is lost.
#[test]
fn retried_prewrite_returns_same_timestamp() {
    let mut store = Store::new();
    let request = async_prewrite(10, &["a", "b"]);
    let first = store.must_prewrite(&request);

    store.concurrency.raise_max_ts(ts(50));
    let before = store.all();
    assert_eq!(store.must_prewrite(&request).min_commit_ts, first.min_commit_ts);
    assert_eq!(store.all(), before);

    // Retry after a lock resolver has committed the transaction.
    store.run(&commit(10, 11, &["a", "b"])).unwrap();
    let before = store.all();
    assert_eq!(store.must_prewrite(&request).min_commit_ts, ts(11));
    let one_pc = Prewrite { try_one_pc: true, ..request };
    assert_eq!(store.must_prewrite(&one_pc).one_pc_commit_ts, ts(11));
    assert_eq!(store.all(), before);
    assert!(store.concurrency.is_empty());

    // Retry after another transaction has locked one of the keys.
    store.must_prewrite(&prewrite(60, vec![put("a", "w")]));
    assert_eq!(store.must_prewrite(&async_prewrite(10, &["a", "b"])).min_commit_ts, ts(11));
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

/// A reader may bypass a lock only if the pushed `min_commit_ts` is persisted.
#[test]
fn pushed_transaction_cannot_commit_below_reader() {
    let mut store = Store::new();
    let request = Prewrite { min_commit_ts: ts(11), ..prewrite(10, vec![put("k", "v")]) };
    store.must_prewrite(&request);
    let mut check = status("k", ts(10), ts(30));
    check.caller_start_ts = ts(50);
    let response = store.run(&check).unwrap();
    assert_eq!(response.action, TxnAction::MinCommitTsPushed);
    assert_eq!(store.lock("k").unwrap().min_commit_ts, ts(51));
    assert_eq!(store.must_get("k", 50), None, "the reader should bypass the pushed lock");
    let error = key_error(store.run(&commit(10, 50, &["k"])));
    let KeyError::CommitTsExpired { key, min_commit_ts, .. } = error else { panic!("{error}") };
    assert_eq!((key, min_commit_ts), (bytes("k"), ts(51)));
    store.run(&commit(10, 51, &["k"])).unwrap();
}

/// A lock with a zero `min_commit_ts` must not be pushed.
#[test]
fn lock_without_min_commit_ts_is_not_pushed() {
    let mut store = Store::new();
    store.must_prewrite(&prewrite(10, vec![put("k", "v")]));
    let mut check = status("k", ts(10), ts(30));
    check.caller_start_ts = ts(50);
    let outcome = store.evaluate(&check).unwrap();
    assert_eq!((outcome.changes, outcome.response.action), (vec![], TxnAction::None));
}

/// A prewrite must verify that the pessimistic lock has the `for_update_ts` that the client
/// expects.
#[test]
fn prewrite_rejects_lock_with_unexpected_for_update_ts() {
    let mut store = Store::new();
    store.run(&pessimistic(10, 20, "k")).unwrap();
    let mut request = prewrite(10, vec![put("k", "v")]);
    request.mutations[0].pessimistic = PessimisticAction::DoPessimisticCheck;
    request.for_update_ts = ts(30);
    request.for_update_ts_constraints = vec![(0, ts(15))];
    let lost = KeyError::PessimisticLockNotFound { start_ts: ts(10), key: bytes("k") };
    assert_eq!(store.must_fail_prewrite(&request), lost);
    request.for_update_ts_constraints = vec![(0, ts(20))];
    store.must_prewrite(&request);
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

/// A scan returns each lock in key order among the pairs, and counts locks towards the limit.
#[test]
fn scan_returns_locks_in_key_order() {
    let mut store = Store::new();
    store.put_write("a", 5, &put_record(4, "v"));
    store.put_write("b", 5, &put_record(4, "v"));
    store.put_write("d", 5, &put_record(4, "v"));
    store.must_prewrite(&prewrite(10, vec![put("b", "w"), put("c", "w")]));
    let items = store.scan("", "", 20, &ScanOptions::limit(3));
    let keys: Vec<_> = items
        .iter()
        .map(|item| match item {
            Ok(pair) => (pair.key.clone(), false),
            Err(KeyError::Locked(lock)) => (lock.key.clone(), true),
            Err(error) => panic!("{error}"),
        })
        .collect();
    assert_eq!(keys, [(bytes("a"), false), (bytes("b"), true), (bytes("c"), true)]);
}

/// A status check must not roll back an expired async-commit lock, because the transaction's
/// outcome depends on its secondaries.
#[test]
fn check_txn_status_does_not_expire_async_commit_lock() {
    let mut store = Store::new();
    store.must_prewrite(&async_prewrite(10, &["a", "b"]));
    let mut check = status("a", ts(10), TimeStamp::MAX);
    let outcome = store.evaluate(&check).unwrap();
    assert_eq!(outcome.changes, []);
    let lock = outcome.response.lock.unwrap();
    assert_eq!((lock.use_async_commit, lock.secondaries), (true, list(["b"])));
    let secondaries = CheckSecondaryLocks { keys: list(["b"]), start_ts: ts(10) };
    assert_eq!(store.run(&secondaries).unwrap().locks.len(), 1);
    check.force_sync_commit = true;
    assert_eq!(store.run(&check).unwrap().action, TxnAction::TtlExpireRollback);
}
