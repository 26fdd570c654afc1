//! Converts commands to and from the types of the `txn` crate, for in-process stores in the
//! simulator and in this crate's tests.
//!
//! Over gRPC a command is converted twice, by `shell/send_txn.rs` and then by the server. This
//! module does both conversions in one step, field by field, and contains no protocol logic.

use engine::Snapshot;
use txn::{
    KvPair, LockInfo, LockKind, ScanOptions,
    commands::{
        CheckTxnStatus, LockedKey, MutationOp, PessimisticAction, PessimisticKey, PessimisticLock,
        PessimisticLockResponse, PrewriteResponse, SecondaryLocks, TxnAction, TxnStatus,
        WaitTimeout, WakeUpMode,
    },
};
use types::{Bytes, Code, KeyRange, TimeStamp};

use super::command::{
    Action, CheckStatus, CommitMode, Count, KeyError, Lock, LockKeys, Op, Prewrite, ReadAt, Reply,
    TxnResponse,
};
use crate::request::{Direction, VersionedPair};

/// Returns the start timestamps of the locks that a read may ignore, in the form that [`txn::Read`]
/// expects.
pub fn resolved(at: &ReadAt) -> Vec<u64> {
    at.resolved.iter().map(|ts| ts.0).collect()
}

/// Reads one key.
///
/// # Errors
/// Returns any engine error.
pub fn read_key(
    read: &txn::Read<'_>,
    snapshot: &dyn Snapshot,
    key: &Bytes,
) -> txn::Result<TxnResponse> {
    Ok(match read.find(snapshot, key) {
        Ok(version) => {
            let pair = version.map(|version| pair_of(key.clone(), version));
            TxnResponse::ok(Reply::Pairs(pair.into_iter().collect()))
        }
        Err(txn::Error::Key(error)) => TxnResponse::rejected(vec![key_error(error)]),
        Err(error) => return Err(error),
    })
}

/// Reads several keys. Locked keys are omitted from the pairs and reported as key errors.
///
/// # Errors
/// Returns any engine error.
pub fn read_keys(
    read: &txn::Read<'_>,
    snapshot: &dyn Snapshot,
    keys: &[Bytes],
) -> txn::Result<TxnResponse> {
    let mut pairs = Vec::new();
    let mut errors = Vec::new();
    for (key, found) in read.batch_get(snapshot, keys)? {
        match found {
            Ok(version) => pairs.push(pair_of(key, version)),
            Err(error) => errors.push(key_error(error)),
        }
    }
    Ok(TxnResponse { errors, ..TxnResponse::ok(Reply::Pairs(pairs)) })
}

/// Scans a range. Returns the pairs before the first lock, and reports all locks as key errors.
///
/// # Errors
/// Returns any engine error.
pub fn scan(
    read: &txn::Read<'_>,
    snapshot: &dyn Snapshot,
    range: &KeyRange,
    limit: usize,
    keys_only: bool,
    direction: Direction,
) -> txn::Result<TxnResponse> {
    let options = ScanOptions {
        reverse: direction == Direction::Reverse,
        key_only: keys_only,
        ..ScanOptions::limit(limit)
    };
    let mut pairs = Vec::new();
    let mut errors = Vec::new();
    for found in read.scan(snapshot, range, &options)? {
        match found {
            Ok(pair) if errors.is_empty() => pairs.push(versioned(pair)),
            Ok(_) => {}
            Err(error) => errors.push(key_error(error)),
        }
    }
    Ok(TxnResponse { errors, ..TxnResponse::ok(Reply::Pairs(pairs)) })
}

/// Counts the keys of a range before the first lock, and reports locks as key errors.
///
/// # Errors
/// Returns any engine error.
pub fn count(
    read: &txn::Read<'_>,
    snapshot: &dyn Snapshot,
    range: &KeyRange,
) -> txn::Result<TxnResponse> {
    let options = ScanOptions { key_only: true, ..ScanOptions::limit(usize::MAX) };
    let page = read.count(snapshot, range, &options, None)?;
    let errors = page.found.into_iter().filter_map(Result::err).map(key_error).collect();
    let count = Count { keys: page.count, deadline: page.count_deadline };
    Ok(TxnResponse { errors, ..TxnResponse::ok(Reply::Counted(count)) })
}

/// Converts a scanned pair.
pub fn versioned(pair: KvPair) -> VersionedPair {
    let KvPair { key, value, commit_ts, deadline } = pair;
    VersionedPair { key, value, version: commit_ts, deadline }
}

fn pair_of(key: Bytes, version: txn::Version) -> VersionedPair {
    let txn::Version { value, commit_ts, deadline } = version;
    VersionedPair { key, value, version: commit_ts, deadline }
}

/// Converts a prewrite request.
pub fn prewrite(prewrite: Prewrite) -> txn::commands::Prewrite {
    let is_pessimistic = prewrite.for_update_ts != TimeStamp::ZERO;
    let use_async_commit = prewrite.allows_async();
    let constraint = prewrite.constrained_index().map(|index| (index, prewrite.for_update_ts));
    let mutations = prewrite.mutations.into_iter().map(|mutation| txn::commands::Mutation {
        op: match mutation.op {
            Op::Put => MutationOp::Put,
            Op::Delete => MutationOp::Del,
            Op::Insert => MutationOp::Insert,
            Op::Lock => MutationOp::Lock,
            Op::CheckNotExists => MutationOp::CheckNotExists,
        },
        key: mutation.key,
        value: mutation.value,
        deadline: mutation.deadline,
        pessimistic: match (is_pessimistic, mutation.is_locked) {
            (false, _) => PessimisticAction::Skip,
            (true, true) => PessimisticAction::DoPessimisticCheck,
            (true, false) => PessimisticAction::DoConstraintCheck,
        },
        ..txn::commands::Mutation::default()
    });

    txn::commands::Prewrite {
        mutations: mutations.collect(),
        primary: prewrite.primary,
        start_ts: prewrite.start_ts,
        lock_ttl: prewrite.ttl_ms,
        txn_size: prewrite.size,
        for_update_ts: prewrite.for_update_ts,
        min_commit_ts: prewrite.min_commit_ts,
        max_commit_ts: prewrite.max_commit_ts,
        use_async_commit,
        try_one_pc: prewrite.mode == CommitMode::OnePhase,
        secondaries: prewrite.secondaries,
        is_retry: prewrite.is_retry,
        for_update_ts_constraints: constraint.into_iter().collect(),
        ..txn::commands::Prewrite::default()
    }
}

/// Converts a prewrite result.
pub fn prewritten(result: PrewriteResponse) -> TxnResponse {
    if result.errors.is_empty() {
        TxnResponse::ok(Reply::Prewritten {
            min_commit_ts: result.min_commit_ts,
            one_phase_ts: result.one_pc_commit_ts,
        })
    } else {
        TxnResponse::rejected(result.errors.into_iter().map(key_error).collect())
    }
}

/// Converts a pessimistic lock request.
pub fn lock(lock: LockKeys) -> PessimisticLock {
    let should_not_exist = lock.must_not_exist;
    let to_pessimistic_key = |key: Bytes| PessimisticKey { key, should_not_exist };
    PessimisticLock {
        wake_up_mode: if lock.is_fair() { WakeUpMode::ForceLock } else { WakeUpMode::Normal },
        keys: lock.keys.into_iter().map(to_pessimistic_key).collect(),
        primary: lock.primary,
        start_ts: lock.start_ts,
        for_update_ts: lock.for_update_ts,
        ttl: lock.ttl_ms,
        min_commit_ts: TimeStamp(lock.for_update_ts.0 + 1),
        is_first_lock: lock.is_first,
        wait_timeout: WaitTimeout::Millis(lock.wait_ms),
        return_values: lock.wants_values,
        ..PessimisticLock::default()
    }
}

/// Converts the result of a pessimistic lock request for `keys`.
pub fn locked(keys: Vec<Bytes>, result: PessimisticLockResponse) -> TxnResponse {
    let mut pairs = Vec::new();
    let mut errors = Vec::new();
    for (key, found) in keys.into_iter().zip(result.results) {
        let LockedKey {
            value,
            locked_with_conflict_ts: commit_ts,
            commit_ts: version,
            deadline,
            ..
        } = found;
        if commit_ts != TimeStamp::ZERO {
            errors.push(KeyError::Conflict { key: key.clone(), commit_ts });
        }
        pairs.extend(value.map(|value| VersionedPair { key, value, version, deadline }));
    }
    TxnResponse { errors, ..TxnResponse::ok(Reply::Pairs(pairs)) }
}

/// Converts a transaction status check.
pub fn check_status(check: CheckStatus) -> CheckTxnStatus {
    CheckTxnStatus {
        primary: check.primary,
        lock_ts: check.lock_ts,
        caller_start_ts: check.caller_ts,
        current_ts: check.current_ts,
        rollback_if_not_exist: check.rollback_if_unknown,
        force_sync_commit: check.force_two_phases,
        resolving_pessimistic_lock: check.met_pessimistic,
        verify_is_primary: true,
        ..CheckTxnStatus::default()
    }
}

/// Converts the result of a transaction status check.
pub fn status(status: TxnStatus) -> TxnResponse {
    TxnResponse::ok(Reply::Status {
        ttl_ms: status.lock_ttl,
        commit_ts: status.commit_ts,
        action: match status.action {
            TxnAction::MinCommitTsPushed => Action::Pushed,
            TxnAction::TtlExpirePessimisticRollback | TxnAction::LockNotExistDoNothing => {
                Action::Undecided
            }
            _ => Action::None,
        },
        lock: status.lock.map(|info| Box::new(found_lock(info))),
    })
}

/// Converts the result of a secondary lock check.
pub fn secondaries(found: SecondaryLocks) -> TxnResponse {
    TxnResponse::ok(Reply::Secondaries {
        locks: found.locks.into_iter().map(found_lock).collect(),
        commit_ts: found.commit_ts,
    })
}

/// Converts a lock reported by the store.
pub fn found_lock(info: LockInfo) -> Lock {
    Lock {
        key: info.key,
        primary: info.primary,
        start_ts: info.start_ts,
        ttl_ms: info.ttl,
        is_pessimistic: info.kind == LockKind::Pessimistic,
        for_update_ts: info.for_update_ts,
        min_commit_ts: info.min_commit_ts,
        is_async: info.use_async_commit,
        secondaries: info.secondaries,
    }
}

/// Converts a key error.
pub fn key_error(error: txn::KeyError) -> KeyError {
    use txn::KeyError as StoreKeyError;
    match error {
        StoreKeyError::Locked(info) => KeyError::Locked(Box::new(found_lock(*info))),
        // A writer needs every holder to release the lock, so it can resolve them one at a time.
        StoreKeyError::SharedLocked { mut holders, .. } => {
            KeyError::Locked(Box::new(found_lock(holders.swap_remove(0))))
        }
        StoreKeyError::WriteConflict {
            reason: txn::ConflictReason::SelfRolledBack, key, ..
        } => KeyError::Conflict { key, commit_ts: TimeStamp::ZERO },
        StoreKeyError::WriteConflict { key, conflict_commit_ts, .. } => {
            KeyError::Conflict { key, commit_ts: conflict_commit_ts }
        }
        StoreKeyError::AlreadyExist { key } => KeyError::Exists { key },
        StoreKeyError::Deadlock { lock_ts, lock_key, .. } => {
            KeyError::Deadlock { key: lock_key, lock_ts }
        }
        StoreKeyError::CommitTsExpired { min_commit_ts, .. } => {
            KeyError::CommitTooEarly { min_commit_ts }
        }
        StoreKeyError::TxnNotFound { .. } => KeyError::Unknown,
        StoreKeyError::TxnLockNotFound { key, .. } => KeyError::LockNotFound { key },
        StoreKeyError::PrimaryMismatch(_) => KeyError::NotPrimary,
        StoreKeyError::BelowSafePoint { .. } => {
            KeyError::Refused { code: Code::BelowSafePoint, message: error.to_string() }
        }
        StoreKeyError::InTheFuture { .. } | StoreKeyError::InvalidRequest(_) => {
            KeyError::Refused { code: Code::InvalidRequest, message: error.to_string() }
        }
        other => KeyError::Aborted(other.to_string()),
    }
}
