//! Conversions between protobuf messages and the internal types for transactional requests and
//! errors.

use proto::{deadlock, kvrpcpb};
use rpc::convert::with_remedy;
use txn::{
    Assertion, ConflictReason, Isolation, KeyError, KvPair, Lock, LockInfo, LockKind, Read,
    WaitFor,
    commands::{AssertionLevel, Mutation, MutationOp, PessimisticAction},
};
use types::{Bytes, Code, Deadline, TimeStamp};

/// Returns the read options for a request that reads at `version`.
pub(crate) fn read(context: Option<&kvrpcpb::Context>, version: u64) -> Read<'_> {
    let Some(context) = context else { return Read::at(TimeStamp(version)) };
    let isolation = match context.isolation_level() {
        kvrpcpb::IsolationLevel::Si => Isolation::Snapshot,
        kvrpcpb::IsolationLevel::Rc => Isolation::ReadCommitted,
        kvrpcpb::IsolationLevel::RcCheckTs => Isolation::ReadCommittedCheckTs,
    };
    Read {
        version: TimeStamp(version),
        isolation,
        resolved: &context.resolved_locks,
        committed: &context.committed_locks,
        ignores_later_ingests: context.request_source == client::wire::BACKUP_SOURCE,
        hints: None,
    }
}

/// Converts a prewrite mutation from protobuf.
///
/// # Errors
/// Returns an error if the mutation's operation or deadline is not valid in a prewrite.
pub(crate) fn mutation(
    mutation: kvrpcpb::Mutation,
    action: kvrpcpb::prewrite_request::PessimisticAction,
) -> Result<Mutation, String> {
    use kvrpcpb::prewrite_request::PessimisticAction as Wire;
    let op = match mutation.op() {
        kvrpcpb::Op::Put => MutationOp::Put,
        kvrpcpb::Op::Del => MutationOp::Del,
        // The lock keeps the mode in which the transaction acquired it.
        kvrpcpb::Op::Lock | kvrpcpb::Op::SharedLock => MutationOp::Lock,
        kvrpcpb::Op::Insert => MutationOp::Insert,
        kvrpcpb::Op::CheckNotExists => MutationOp::CheckNotExists,
        other => return Err(format!("invalid mutation type {} in prewrite", other.as_str_name())),
    };
    let assertion = assertion(mutation.assertion());
    let pessimistic = match action {
        Wire::SkipPessimisticCheck => PessimisticAction::Skip,
        Wire::DoPessimisticCheck => PessimisticAction::DoPessimisticCheck,
        Wire::DoConstraintCheck => PessimisticAction::DoConstraintCheck,
    };
    let deadline = deadline(&mutation)?;
    Ok(Mutation { op, key: mutation.key, value: mutation.value, deadline, assertion, pessimistic })
}

/// Returns the deadline of a mutation.
///
/// # Errors
/// Returns an error if the operation writes no value, or if the number is not a deadline.
pub(crate) fn deadline(mutation: &kvrpcpb::Mutation) -> Result<Option<Deadline>, String> {
    let number = mutation.tinykv_deadline;
    let deadline = Deadline::from_wire(number);
    let problem = match mutation.op() {
        _ if number == 0 => return Ok(None),
        _ if Deadline::to_wire(deadline) != number => "its logical part must be 0",
        kvrpcpb::Op::Put | kvrpcpb::Op::Insert => return Ok(deadline),
        _ => "only a Put or an Insert can have a deadline",
    };
    Err(format!("invalid deadline {number}: {problem}"))
}

pub(crate) fn assertion(assertion: kvrpcpb::Assertion) -> Assertion {
    match assertion {
        kvrpcpb::Assertion::None => Assertion::None,
        kvrpcpb::Assertion::Exist => Assertion::Exist,
        kvrpcpb::Assertion::NotExist => Assertion::NotExist,
    }
}

pub(crate) fn assertion_level(level: kvrpcpb::AssertionLevel) -> AssertionLevel {
    match level {
        kvrpcpb::AssertionLevel::Off => AssertionLevel::Off,
        kvrpcpb::AssertionLevel::Fast => AssertionLevel::Fast,
        kvrpcpb::AssertionLevel::Strict => AssertionLevel::Strict,
    }
}

/// Converts a user key and the lock found on it to protobuf.
pub(crate) fn found_lock((key, lock): (Bytes, Lock)) -> kvrpcpb::LockInfo {
    lock_to_proto(lock.into_info(key))
}

/// How a response lists the holders of a shared lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SharedLockForm {
    /// One lock of type `SharedLock` contains the holders, as in TiKV.
    Nested,
    /// Each holder is listed like an exclusive lock.
    Flat,
}

impl SharedLockForm {
    /// Returns the form for a request. API v2 clients get the flat form, because client-go does not
    /// strip the keyspace prefix from nested locks, and would resolve them at the wrong keys.
    pub(crate) fn for_request(context: Option<&kvrpcpb::Context>) -> SharedLockForm {
        match context.map(kvrpcpb::Context::api_version) {
            Some(kvrpcpb::ApiVersion::V2) => SharedLockForm::Flat,
            _ => SharedLockForm::Nested,
        }
    }

    /// Converts the results of [`key_error`], which are nested, to this form.
    pub(crate) fn apply(self, errors: &mut Vec<kvrpcpb::KeyError>) {
        if self == SharedLockForm::Nested {
            return;
        }
        for mut error in std::mem::take(errors) {
            match error.locked.take_if(|lock| !lock.shared_lock_infos.is_empty()) {
                Some(lock) => errors.extend(lock.shared_lock_infos.into_iter().map(|holder| {
                    kvrpcpb::KeyError { locked: Some(holder.into()), ..Default::default() }
                })),
                None => errors.push(error),
            }
        }
    }
}

/// Nests the holders of one shared lock. The outer lock repeats the first holder, so that a client
/// that does not know shared locks can still resolve the holders one at a time.
pub(crate) fn nest_holders(holders: Vec<kvrpcpb::LockInfo>) -> kvrpcpb::LockInfo {
    let first = holders.first().cloned().unwrap_or_default();
    kvrpcpb::LockInfo {
        lock_type: kvrpcpb::Op::SharedLock.into(),
        shared_lock_infos: holders,
        ..first
    }
}

/// Converts a lock to protobuf.
pub(crate) fn lock_to_proto(lock: LockInfo) -> kvrpcpb::LockInfo {
    let kind = lock_kind(lock.kind);
    kvrpcpb::LockInfo {
        primary_lock: lock.primary,
        lock_version: lock.start_ts.0,
        key: lock.key,
        lock_ttl: lock.ttl,
        txn_size: lock.txn_size,
        lock_type: kind.into(),
        lock_for_update_ts: lock.for_update_ts.0,
        use_async_commit: lock.use_async_commit,
        min_commit_ts: lock.min_commit_ts.0,
        secondaries: lock.secondaries,
        duration_to_last_update_ms: lock.unchanged_ms,
        ..kvrpcpb::LockInfo::default()
    }
}

/// Converts a lock type to protobuf.
pub(crate) fn lock_kind(kind: LockKind) -> kvrpcpb::Op {
    match kind {
        LockKind::Put => kvrpcpb::Op::Put,
        LockKind::Delete => kvrpcpb::Op::Del,
        LockKind::Lock => kvrpcpb::Op::Lock,
        LockKind::Pessimistic => kvrpcpb::Op::PessimisticLock,
    }
}

/// Formats a key error as a message. The message includes TiKV's name for the error, because
/// applications match on these names to decide whether to retry the transaction. An error that no
/// retry can fix has its code instead.
pub(crate) fn text(error: &KeyError) -> String {
    let tikv_name = match error {
        KeyError::BelowSafePoint { .. } => {
            return with_remedy(&error.to_string(), Code::BelowSafePoint);
        }
        KeyError::InTheFuture { .. } | KeyError::InvalidRequest(_) => {
            return with_remedy(&error.to_string(), Code::InvalidRequest);
        }
        KeyError::WriteConflict { .. } => "write conflict",
        KeyError::TxnLockNotFound { .. } => "TxnLockNotFound",
        KeyError::PessimisticLockNotFound { .. } => "PessimisticLockNotFound",
        KeyError::PessimisticLockRolledBack { .. } => "PessimisticLockRolledBack",
        KeyError::Committed { .. } => "Committed",
        _ => return error.to_string(),
    };
    format!("{tikv_name}: {error}")
}

/// Converts a key error to protobuf. An error without a dedicated protobuf field is sent as
/// `abort`, and the client then aborts the transaction.
pub(crate) fn key_error(error: KeyError) -> kvrpcpb::KeyError {
    let text = text(&error);
    let mut out = kvrpcpb::KeyError::default();
    match error {
        KeyError::Locked(lock) => out.locked = Some(lock_to_proto(*lock).into()),
        KeyError::SharedLocked { holders, .. } => {
            out.locked =
                Some(nest_holders(holders.into_iter().map(lock_to_proto).collect()).into());
        }
        KeyError::WriteConflict {
            start_ts,
            conflict_start_ts,
            conflict_commit_ts,
            key,
            primary,
            reason,
        } => {
            // Clients that do not know the `conflict` field read `retryable` instead.
            out.retryable = text;
            out.conflict = Some(kvrpcpb::WriteConflict {
                start_ts: start_ts.0,
                conflict_ts: conflict_start_ts.0,
                key,
                primary,
                conflict_commit_ts: conflict_commit_ts.0,
                reason: conflict_reason(reason).into(),
            });
        }
        KeyError::AlreadyExist { key } => {
            out.already_exist = Some(kvrpcpb::AlreadyExist { key });
        }
        KeyError::Deadlock { lock_ts, lock_key, deadlock_key_hash, wait_chain } => {
            // The second-to-last edge of the chain has the key that the requester holds and another
            // transaction is waiting for.
            let closing = wait_chain.iter().rev().nth(1);
            out.deadlock = Some(kvrpcpb::Deadlock {
                lock_ts: lock_ts.0,
                lock_key,
                deadlock_key_hash,
                deadlock_key: closing.map(|wait| wait.key.clone()).unwrap_or_default(),
                wait_chain: wait_chain.iter().map(wait_to_proto).collect(),
            });
        }
        KeyError::CommitTsExpired { start_ts, attempted_commit_ts, key, min_commit_ts } => {
            out.commit_ts_expired = Some(kvrpcpb::CommitTsExpired {
                start_ts: start_ts.0,
                attempted_commit_ts: attempted_commit_ts.0,
                key,
                min_commit_ts: min_commit_ts.0,
            });
        }
        KeyError::TxnNotFound { start_ts, primary } => {
            out.txn_not_found =
                Some(kvrpcpb::TxnNotFound { start_ts: start_ts.0, primary_key: primary });
        }
        KeyError::TxnLockNotFound { key, .. } => {
            out.retryable = text;
            out.txn_lock_not_found = Some(kvrpcpb::TxnLockNotFound { key });
        }
        KeyError::CommitTsTooLarge { min_commit_ts, .. } => {
            out.commit_ts_too_large =
                Some(kvrpcpb::CommitTsTooLarge { commit_ts: min_commit_ts.0 });
        }
        KeyError::AssertionFailed {
            start_ts,
            key,
            assertion,
            existing_start_ts,
            existing_commit_ts,
        } => {
            out.assertion_failed = Some(kvrpcpb::AssertionFailed {
                start_ts: start_ts.0,
                key,
                assertion: assertion_to_proto(assertion).into(),
                existing_start_ts: existing_start_ts.0,
                existing_commit_ts: existing_commit_ts.0,
            });
        }
        KeyError::PrimaryMismatch(lock) => {
            out.primary_mismatch =
                Some(kvrpcpb::PrimaryMismatch { lock_info: Some(Box::new(lock_to_proto(*lock))) });
        }
        KeyError::PessimisticLockNotFound { .. }
        | KeyError::PessimisticLockRolledBack { .. }
        | KeyError::Committed { .. }
        | KeyError::RolledBack { .. }
        | KeyError::BelowSafePoint { .. }
        | KeyError::InTheFuture { .. }
        | KeyError::InvalidRequest(_) => out.abort = text,
    }
    out
}

/// Converts a wait-for edge to protobuf.
pub(crate) fn wait_to_proto(edge: &WaitFor) -> deadlock::WaitForEntry {
    deadlock::WaitForEntry {
        txn: edge.start_ts.0,
        wait_for_txn: edge.wait_for_ts.0,
        key_hash: txn::deadlock::key_hash(&edge.key),
        key: edge.key.clone(),
        resource_group_tag: edge.tag.clone(),
        ..deadlock::WaitForEntry::default()
    }
}

/// Converts a wait-for edge from protobuf. This is the inverse of [`wait_to_proto`].
pub(crate) fn wait_from_proto(entry: deadlock::WaitForEntry) -> WaitFor {
    WaitFor {
        start_ts: TimeStamp(entry.txn),
        wait_for_ts: TimeStamp(entry.wait_for_txn),
        key: entry.key,
        tag: entry.resource_group_tag,
    }
}

/// Converts a pair to protobuf, without its commit timestamp.
pub(crate) fn pair(found: KvPair) -> kvrpcpb::KvPair {
    kvrpcpb::KvPair {
        key: found.key,
        value: found.value,
        tinykv_deadline: Deadline::to_wire(found.deadline),
        ..kvrpcpb::KvPair::default()
    }
}

/// Converts a pair to protobuf, with its commit timestamp.
pub(crate) fn versioned_pair(found: KvPair) -> kvrpcpb::KvPair {
    kvrpcpb::KvPair { commit_ts: found.commit_ts.0, ..pair(found) }
}

/// Builds a protobuf pair that holds the error from reading `key`.
pub(crate) fn failed_pair(key: Bytes, error: KeyError) -> kvrpcpb::KvPair {
    kvrpcpb::KvPair { key, error: Some(Box::new(key_error(error))), ..kvrpcpb::KvPair::default() }
}

/// Returns the key that an error refers to, or an empty key if the error has no key. Scan responses
/// need the key, because they return the error in a key-value pair.
pub(crate) fn key_of(error: &KeyError) -> Bytes {
    match error {
        KeyError::Locked(lock) => lock.key.clone(),
        KeyError::WriteConflict { key, .. } => key.clone(),
        _ => Bytes::new(),
    }
}

fn conflict_reason(reason: ConflictReason) -> kvrpcpb::write_conflict::Reason {
    use kvrpcpb::write_conflict::Reason;
    match reason {
        ConflictReason::Optimistic => Reason::Optimistic,
        ConflictReason::PessimisticRetry => Reason::PessimisticRetry,
        ConflictReason::SelfRolledBack => Reason::SelfRolledBack,
        ConflictReason::RcCheckTs => Reason::RcCheckTs,
        ConflictReason::LazyUniquenessCheck => Reason::LazyUniquenessCheck,
        ConflictReason::NotLockedKeyConflict => Reason::NotLockedKeyConflict,
    }
}

fn assertion_to_proto(assertion: Assertion) -> kvrpcpb::Assertion {
    match assertion {
        Assertion::None => kvrpcpb::Assertion::None,
        Assertion::Exist => kvrpcpb::Assertion::Exist,
        Assertion::NotExist => kvrpcpb::Assertion::NotExist,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_messages_contain_tikv_error_names() {
        let start_ts = TimeStamp(1);
        let key = Bytes::from_static(b"k");
        let missing = key_error(KeyError::TxnLockNotFound { start_ts, key: key.clone() });
        assert!(missing.retryable.contains("TxnLockNotFound"), "{missing:?}");
        let lost = key_error(KeyError::PessimisticLockNotFound { start_ts, key: key.clone() });
        assert!(lost.abort.contains("PessimisticLockNotFound"), "{lost:?}");
        let conflict = key_error(KeyError::WriteConflict {
            start_ts,
            conflict_start_ts: TimeStamp(2),
            conflict_commit_ts: TimeStamp(3),
            key,
            primary: Bytes::new(),
            reason: ConflictReason::Optimistic,
        });
        assert!(conflict.retryable.contains("write conflict") && conflict.conflict.is_some());
        let large = crate::kv::errors::text(&storage::Error::KeyTooLarge { size: 9000 });
        assert!(large.contains("KeyTooLarge"), "{large}");
    }
}
