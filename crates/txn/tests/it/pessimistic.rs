//! Tests for pessimistic transactions: acquiring, extending, releasing and prewriting pessimistic
//! locks.

use txn::{
    Assertion, ConflictReason, KeyError, LastChange, Lock, LockKind, Write, WriteKind,
    commands::{
        AssertionLevel, CheckSecondaryLocks, CheckTxnStatus, Commit, LockedKey, MutationOp,
        PessimisticAction, PessimisticKey, PessimisticLock, PessimisticRollback, Prewrite,
        ResolveLocks, TxnAction, TxnHeartBeat, WakeUpMode,
    },
};
use types::TimeStamp;

use crate::support::{Store, bytes, key_error, list, mutation, prewrite, put, put_record, ts};

fn lock(start_ts: u64, for_update_ts: u64, keys: &[&str]) -> PessimisticLock {
    let to_key = |key: &&str| PessimisticKey { key: bytes(key), should_not_exist: false };
    PessimisticLock {
        keys: keys.iter().map(to_key).collect(),
        primary: bytes(keys[0]),
        start_ts: ts(start_ts),
        for_update_ts: ts(for_update_ts),
        ttl: 1000,
        ..PessimisticLock::default()
    }
}

fn force(request: PessimisticLock) -> PessimisticLock {
    PessimisticLock { wake_up_mode: WakeUpMode::ForceLock, ..request }
}

fn prewrite_locked(start_ts: u64, for_update_ts: u64, key: &str) -> Prewrite {
    let mut request = prewrite(start_ts, vec![put(key, "v")]);
    request.for_update_ts = ts(for_update_ts);
    request.mutations[0].pessimistic = PessimisticAction::DoPessimisticCheck;
    request
}

fn conflict_of(error: KeyError) -> (ConflictReason, TimeStamp) {
    match error {
        KeyError::WriteConflict { reason, conflict_commit_ts, .. } => (reason, conflict_commit_ts),
        error => panic!("{error}"),
    }
}

#[test]
fn lock_prewrite_and_commit() {
    let mut store = Store::new();
    store.put_write("k", 5, &put_record(4, "old"));

    store.run(&lock(10, 12, &["k"])).unwrap();
    let acquired = store.lock("k").unwrap();
    assert_eq!((acquired.kind, acquired.for_update_ts), (LockKind::Pessimistic, ts(12)));
    assert_eq!(acquired.last_change, LastChange::At(ts(5)));
    assert_eq!(
        store.must_get("k", 20),
        Some(bytes("old")),
        "a pessimistic lock should not block reads"
    );

    store.must_prewrite(&prewrite_locked(10, 12, "k"));
    assert_eq!(store.lock("k").unwrap().kind, LockKind::Put);

    let keys = list(["k"]);
    let start_ts = ts(10);
    let commit_ts = ts(20);
    store.run(&Commit { keys, start_ts, commit_ts, missing_is_success: false }).unwrap();
    assert_eq!(store.must_get("k", 20), Some(bytes("v")));
}

#[test]
fn lock_fails_on_foreign_lock_or_newer_version() {
    let mut store = Store::new();
    store.run(&lock(10, 12, &["k"])).unwrap();
    let error = key_error(store.run(&lock(11, 13, &["a", "k"])));
    assert!(matches!(error, KeyError::Locked(info) if info.key == "k"));
    assert_eq!(store.lock("a"), None, "a failed request should lock no keys");
    store.put_write("b", 30, &put_record(25, "v"));
    let error = key_error(store.run(&lock(10, 12, &["b"])));
    assert_eq!(conflict_of(error), (ConflictReason::PessimisticRetry, ts(30)));
    store.run(&lock(10, 30, &["b"])).unwrap();
}

#[test]
fn relocking_never_lowers_for_update_ts() {
    let mut store = Store::new();
    store.run(&lock(10, 20, &["k"])).unwrap();
    for (for_update_ts, expected) in [(20, 20), (15, 20), (25, 25)] {
        store.run(&lock(10, for_update_ts, &["k"])).unwrap();
        assert_eq!(store.lock("k").unwrap().for_update_ts, ts(expected));
    }
}

#[test]
fn lock_returns_value_and_existence_per_key() {
    let mut store = Store::new();
    store.put_write("a", 5, &put_record(4, ""));
    store.put_write("b", 5, &Write::new(WriteKind::Delete, ts(4)));
    let request = PessimisticLock { return_values: true, ..lock(10, 12, &["a", "b"]) };
    let existing = LockedKey { value: Some(bytes("")), exists: true, ..LockedKey::default() };
    for _ in 0..2 {
        let response = store.run(&request).unwrap();
        assert_eq!(
            response.results,
            [existing.clone(), LockedKey::default()],
            "an empty value should count as existing"
        );
    }
    let request = PessimisticLock { check_existence: true, ..lock(10, 12, &["a", "b"]) };
    let exist: Vec<_> = store.run(&request).unwrap().results.iter().map(|key| key.exists).collect();
    assert_eq!(exist, [true, false]);
}

#[test]
fn lock_only_if_exists_skips_missing_keys() {
    let mut store = Store::new();
    store.put_write("a", 5, &put_record(4, "v"));
    let mut request = PessimisticLock { lock_only_if_exists: true, ..lock(10, 12, &["a", "b"]) };
    assert!(matches!(key_error(store.run(&request)), KeyError::InvalidRequest(_)));
    request.return_values = true;
    store.run(&request).unwrap();
    assert!(store.lock("a").is_some() && store.lock("b").is_none());
    let mut request = lock(10, 12, &["a"]);
    request.keys[0].should_not_exist = true;
    assert_eq!(key_error(store.run(&request)), KeyError::AlreadyExist { key: bytes("a") });
}

#[test]
fn force_lock_returns_conflict_ts_and_value() {
    let mut store = Store::new();
    store.put_write("k", 30, &put_record(25, "newer"));
    let request = force(lock(10, 12, &["k"]));
    let found =
        LockedKey { value: Some(bytes("newer")), exists: true, locked_with_conflict_ts: ts(30) };
    for _ in 0..2 {
        assert_eq!(store.run(&request).unwrap().results, std::slice::from_ref(&found));
    }
    let acquired = store.lock("k").unwrap();
    assert_eq!((acquired.for_update_ts, acquired.is_locked_with_conflict), (ts(30), true));
    let error = key_error(store.run(&lock(10, 12, &["k"])));
    assert_eq!(conflict_of(error).0, ConflictReason::PessimisticRetry);
    store.run(&lock(10, 31, &["k"])).unwrap();
    assert!(!store.lock("k").unwrap().is_locked_with_conflict);
    let two = force(lock(10, 12, &["k", "l"]));
    assert!(matches!(key_error(store.run(&two)), KeyError::InvalidRequest(_)));
}

#[test]
fn pessimistic_rollback_writes_no_record() {
    let mut store = Store::new();
    store.run(&lock(10, 20, &["a", "b"])).unwrap();
    store.must_prewrite(&prewrite_locked(10, 20, "b"));
    store.run(&lock(11, 20, &["c"])).unwrap();
    let keys = list(["a", "b", "c", "d"]);
    let mut request = PessimisticRollback { keys, start_ts: ts(10), for_update_ts: ts(19) };
    assert_eq!(
        store.evaluate(&request).unwrap().changes,
        [],
        "locks with a higher for_update_ts should be kept"
    );
    request.for_update_ts = ts(20);
    store.run(&request).unwrap();
    assert_eq!(store.lock("a"), None);
    assert!(store.lock("b").is_some() && store.lock("c").is_some());
    assert_eq!(store.all().len(), 2);
}

#[test]
fn prewrite_amends_lost_lock_only_without_newer_writes() {
    let mut store = Store::new();
    store.put_write("a", 5, &put_record(4, "v"));
    store.must_prewrite(&prewrite_locked(10, 12, "a"));
    store.put_write("b", 11, &put_record(9, "v"));
    let lost = |key: &str| KeyError::PessimisticLockNotFound { start_ts: ts(10), key: bytes(key) };
    assert_eq!(store.must_fail_prewrite(&prewrite_locked(10, 12, "b")), lost("b"));
    store.run(&lock(11, 12, &["c"])).unwrap();
    assert_eq!(store.must_fail_prewrite(&prewrite_locked(10, 12, "c")), lost("c"));
}

#[test]
fn unlocked_key_is_checked_on_constraint_check_or_retry() {
    let mut store = Store::new();
    store.put_write("k", 30, &put_record(25, "v"));
    let mut request = prewrite_locked(10, 12, "k");
    request.mutations[0].pessimistic = PessimisticAction::DoConstraintCheck;
    let reason = conflict_of(store.must_fail_prewrite(&request)).0;
    assert_eq!(reason, ConflictReason::LazyUniquenessCheck);
    request.mutations[0].pessimistic = PessimisticAction::Skip;
    request.is_retry = true;
    assert!(matches!(store.must_fail_prewrite(&request), KeyError::PessimisticLockNotFound { .. }));
    store.put_write("l", 30, &Write::rollback(ts(30), true));
    request.mutations[0].key = bytes("l");
    store.must_prewrite(&request);
    request.mutations[0] = mutation(MutationOp::CheckNotExists, "m", "");
    assert!(matches!(store.must_fail_prewrite(&request), KeyError::InvalidRequest(_)));
}

#[test]
fn pessimistic_prewrite_reports_foreign_lock_with_zero_ttl() {
    let mut store = Store::new();
    store.must_prewrite(&prewrite(5, vec![put("k", "v")]));
    let mut request = prewrite_locked(10, 12, "k");
    request.mutations[0].pessimistic = PessimisticAction::Skip;
    assert!(matches!(store.must_fail_prewrite(&request), KeyError::Locked(info) if info.ttl == 0));
    let optimistic = prewrite(10, vec![put("k", "v")]);
    assert!(
        matches!(store.must_fail_prewrite(&optimistic), KeyError::Locked(info) if info.ttl == 1000)
    );
}

#[test]
fn prewrite_keeps_pushed_min_commit_ts_and_extended_ttl() {
    let mut store = Store::new();
    store.run(&PessimisticLock { min_commit_ts: ts(13), ..lock(10, 12, &["k"]) }).unwrap();

    let heartbeat = TxnHeartBeat {
        primary: bytes("k"),
        start_ts: ts(10),
        advise_ttl: 9000,
        ..TxnHeartBeat::default()
    };
    assert_eq!(store.run(&heartbeat).unwrap(), 9000);
    assert_eq!(store.run(&TxnHeartBeat { advise_ttl: 5, ..heartbeat.clone() }).unwrap(), 9000);

    let push = CheckTxnStatus {
        primary: bytes("k"),
        lock_ts: ts(10),
        caller_start_ts: ts(50),
        current_ts: ts(20),
        ..CheckTxnStatus::default()
    };
    assert_eq!(store.run(&push).unwrap().action, TxnAction::MinCommitTsPushed);

    store.must_prewrite(&prewrite_locked(10, 12, "k"));
    let lock = store.lock("k").unwrap();
    assert_eq!((lock.ttl, lock.min_commit_ts), (9000, ts(51)));

    let unknown = TxnHeartBeat { start_ts: ts(11), ..heartbeat };
    let missing = KeyError::TxnNotFound { start_ts: ts(11), primary: bytes("k") };
    assert_eq!(key_error(store.run(&unknown)), missing);
}

fn status(start_ts: u64) -> CheckTxnStatus {
    CheckTxnStatus {
        primary: bytes("k"),
        lock_ts: ts(start_ts),
        current_ts: TimeStamp::MAX,
        rollback_if_not_exist: true,
        verify_is_primary: true,
        ..CheckTxnStatus::default()
    }
}

#[test]
fn resolving_pessimistic_lock_writes_no_rollback_record() {
    let mut store = Store::new();
    store.run(&lock(10, 12, &["k"])).unwrap();
    let resolving = CheckTxnStatus { resolving_pessimistic_lock: true, ..status(10) };
    let action = store.run(&resolving).unwrap().action;
    assert_eq!(action, TxnAction::TtlExpirePessimisticRollback);
    assert_eq!(store.all(), []);
    assert_eq!(store.run(&resolving).unwrap().action, TxnAction::LockNotExistDoNothing);
    assert_eq!(store.all(), []);
    store.run(&lock(10, 12, &["k"])).unwrap();
    assert_eq!(store.run(&status(10)).unwrap().action, TxnAction::TtlExpireRollback);
    assert_eq!(store.write("k", 10), Some(Write::rollback(ts(10), true)));
}

#[test]
fn check_txn_status_verifies_primary() {
    let mut store = Store::new();
    let lock_of = |kind| Lock::new(kind, "other", ts(10), 5);
    store.put_lock("k", &lock_of(LockKind::Put));
    assert!(matches!(key_error(store.run(&status(10))), KeyError::PrimaryMismatch(_)));
    store.put_lock("k", &lock_of(LockKind::Pessimistic));
    let resolving = CheckTxnStatus { resolving_pessimistic_lock: true, ..status(10) };
    assert!(matches!(key_error(store.run(&resolving)), KeyError::PrimaryMismatch(_)));
    assert_eq!(store.run(&status(10)).unwrap().action, TxnAction::LockNotExistRollback);
    assert_eq!(store.lock("k"), None);
    let mut unknown = status(11);
    unknown.rollback_if_not_exist = false;
    assert!(matches!(key_error(store.run(&unknown)), KeyError::TxnNotFound { .. }));
}

#[test]
fn check_txn_status_removes_stale_forced_lock() {
    let mut store = Store::new();
    let stale =
        Lock { is_locked_with_conflict: true, ..Lock::new(LockKind::Pessimistic, "k", ts(10), 5) };
    store.put_write("k", 20, &put_record(10, "v"));
    store.put_lock("k", &stale);
    assert_eq!(store.run(&status(10)).unwrap().commit_ts, ts(20));
    assert_eq!(store.lock("k"), None);
}

#[test]
fn commit_removes_leftover_pessimistic_lock_without_record() {
    let mut store = Store::new();
    store.run(&lock(10, 12, &["a", "b", "c"])).unwrap();

    let keys = list(["a"]);
    let start_ts = ts(10);
    let commit_ts = ts(20);
    store.run(&Commit { keys, start_ts, commit_ts, missing_is_success: false }).unwrap();

    let keys = list(["b", "none"]);
    let resolved = store.run(&ResolveLocks { keys, txns: [(start_ts, commit_ts)].into() });
    assert_eq!(resolved.unwrap(), 1);
    assert_eq!((store.lock("a"), store.lock("b")), (None, None));
    assert_eq!(store.all().len(), 1);

    // CheckSecondaryLocks rolls back a key that is locked but not prewritten.
    let check = CheckSecondaryLocks { keys: list(["c"]), start_ts };
    assert_eq!(store.run(&check).unwrap(), Default::default());
    assert_eq!(
        (store.lock("c"), store.write("c", 10)),
        (None, Some(Write::rollback(ts(10), true)))
    );
}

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
    let reason = conflict_of(store.must_fail_prewrite(&request(AssertionLevel::Strict, true))).0;
    assert_eq!(reason, ConflictReason::SelfRolledBack);
    let unchecked = request(AssertionLevel::Fast, true);
    assert_eq!(conflict_of(store.must_fail_prewrite(&unchecked)).0, ConflictReason::SelfRolledBack);
    store.must_prewrite(&Prewrite { start_ts: ts(11), ..unchecked });
}

#[test]
fn insert_and_check_not_exists_reject_existing_key() {
    let mut store = Store::new();
    store.put_write("a", 5, &put_record(4, "v"));
    store.put_write("b", 5, &Write::new(WriteKind::Delete, ts(4)));
    store.put_write("b", 6, &Write::new(WriteKind::Lock, ts(5)));
    for op in [MutationOp::Insert, MutationOp::CheckNotExists] {
        let error = store.must_fail_prewrite(&prewrite(10, vec![mutation(op, "a", "w")]));
        assert_eq!(error, KeyError::AlreadyExist { key: bytes("a") });
    }
    store.must_prewrite(&prewrite(10, vec![mutation(MutationOp::CheckNotExists, "b", "")]));
    assert_eq!(store.lock("b"), None);
    store.must_prewrite(&prewrite(10, vec![mutation(MutationOp::Insert, "b", "w")]));
    assert_eq!(store.lock("b").unwrap().kind, LockKind::Put);
}

#[test]
fn prewrite_reports_all_conflicting_locks() {
    let mut store = Store::new();
    store.must_prewrite(&prewrite(10, vec![put("a", "v"), put("b", "v")]));
    let mut request = prewrite(20, vec![put("a", "w"), put("b", "w"), put("c", "w")]);
    request.use_async_commit = true;
    let response = store.prewrite(&request);
    assert_eq!(response.errors.len(), 2);
    assert!(store.concurrency.is_empty());
    assert_eq!(store.lock("c"), None);
}
