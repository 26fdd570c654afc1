//! Sends one transactional command to a store, converting the command to protobuf and the response
//! back.

use proto::kvrpcpb as pb;
use types::{Bytes, Code, Deadline, KeyRange, RequestContext, TimeStamp, key::successor, limits};

use super::{commands::Connection, send::SendError, wire};
use crate::{
    Direction, Response, VersionedPair,
    request::StoreError,
    txn::command::{
        Action, CheckStatus, Command, CommitMode, Count, KeyError, Lock, LockKeys, Op, Prewrite,
        ReadAt, Reply, TxnResponse,
    },
};

/// The phrase with which TiKV and stores of 0.5.0 reject a timestamp below the GC safe point.
const BELOW_SAFE_POINT: &str = "GC life time is shorter than transaction duration";

/// Sends `command` and converts the protobuf response.
pub(super) async fn exchange(
    store: &Connection,
    context: pb::Context,
    command: Command,
    request_context: &RequestContext,
) -> Result<Response, SendError> {
    let rpc = TxnRpc { store, context, request_context };
    let response = match command {
        Command::Get { key, at } => rpc.get(key, at).await,
        Command::BatchGet { keys, at } => rpc.batch_get(keys, at).await,
        Command::Scan { range, limit, keys_only, direction, at } => {
            rpc.scan(range, limit, keys_only, direction, at).await
        }
        Command::Count { range, at } => rpc.count(range, at).await,
        Command::Prewrite(prewrite) => rpc.prewrite(prewrite).await,
        Command::Commit { keys, start_ts, commit_ts, .. } => {
            rpc.commit(keys, start_ts, commit_ts).await
        }
        Command::Rollback { keys, start_ts } => rpc.rollback(keys, start_ts).await,
        Command::Lock(lock) => rpc.lock(lock).await,
        Command::Unlock { keys, start_ts, for_update_ts } => {
            rpc.unlock(keys, start_ts, for_update_ts).await
        }
        Command::CheckStatus(check) => rpc.check_status(check).await,
        Command::CheckSecondaries { keys, start_ts } => rpc.check_secondaries(keys, start_ts).await,
        Command::Resolve { keys, start_ts, commit_ts } => {
            rpc.resolve(keys, start_ts, commit_ts).await
        }
        Command::HeartBeat { primary, start_ts, ttl_ms } => {
            rpc.heartbeat(primary, start_ts, ttl_ms).await
        }
    };

    Ok(Response::Txn(Box::new(response?)))
}

/// One RPC to a store, with a method for each transactional command.
struct TxnRpc<'a> {
    store: &'a Connection,
    /// The context that is sent with the request.
    context: pb::Context,
    /// The context that region errors refer to.
    request_context: &'a RequestContext,
}

impl TxnRpc<'_> {
    async fn get(mut self, key: Bytes, at: ReadAt) -> Result<TxnResponse, SendError> {
        self.context.resolved_locks = at.resolved.into_iter().map(|ts| ts.0).collect();
        let request = pb::GetRequest {
            context: Some(self.context),
            key: key.clone(),
            version: at.version.0,
            need_commit_ts: true,
        };

        let response = self.store.send(request).await?;
        let errors = response_errors(response.region_error, response.error, self.request_context)?;
        let pair = (!response.not_found)
            .then(|| versioned(key, response.value, response.commit_ts, response.tinykv_deadline));
        Ok(all_or_nothing(errors, Reply::Pairs(pair.into_iter().collect())))
    }

    async fn batch_get(mut self, keys: Vec<Bytes>, at: ReadAt) -> Result<TxnResponse, SendError> {
        self.context.resolved_locks = at.resolved.into_iter().map(|ts| ts.0).collect();
        let request = pb::BatchGetRequest {
            context: Some(self.context),
            keys,
            version: at.version.0,
            need_commit_ts: true,
        };

        let response = self.store.send(request).await?;
        let errors = response_errors(response.region_error, response.error, self.request_context)?;
        if !errors.is_empty() {
            // Ignore the pairs, because they only repeat the response-level error.
            return Ok(TxnResponse::rejected(errors));
        }
        let (pairs, errors) = pairs(response.pairs)?;
        Ok(TxnResponse { reply: Reply::Pairs(pairs), errors, left: None })
    }

    async fn scan(
        mut self,
        range: KeyRange,
        limit: usize,
        keys_only: bool,
        direction: Direction,
        at: ReadAt,
    ) -> Result<TxnResponse, SendError> {
        self.context.resolved_locks = at.resolved.iter().map(|ts| ts.0).collect();
        // In a reverse scan, `start_key` is the upper bound.
        let (start_key, end_key, reverse) = match direction {
            Direction::Forward => (range.start, range.end, false),
            Direction::Reverse => (range.end, range.start, true),
        };
        let request = pb::ScanRequest {
            context: Some(self.context),
            start_key,
            end_key,
            limit: u32::try_from(limit).unwrap_or(u32::MAX),
            version: at.version.0,
            key_only: keys_only,
            reverse,
            tinykv_may_end_early: true,
            tinykv_needs_commit_ts: true,
            ..pb::ScanRequest::default()
        };

        let response = self.store.send(request).await?;
        let errors = response_errors(response.region_error, response.error, self.request_context)?;
        if !errors.is_empty() {
            return Ok(TxnResponse::rejected(errors));
        }

        // `left` names only the first unread key. The call knows the rest of the range.
        let key = response.tinykv_resume_key;
        let left = (!key.is_empty()).then(|| Box::new(Command::Get { key, at }));
        let (pairs, errors) = pairs_before_lock(response.pairs)?;
        Ok(TxnResponse { reply: Reply::Pairs(pairs), errors, left })
    }

    /// A store that cannot count returns keys instead, so the first request has the limit of a scan.
    /// If the store has counted, a second request covers the rest of the region.
    async fn count(mut self, range: KeyRange, at: ReadAt) -> Result<TxnResponse, SendError> {
        self.context.resolved_locks = at.resolved.iter().map(|ts| ts.0).collect();
        let page = limits::CLIENT_SCAN_PAGE as u32;
        let mut count = Count::default();
        let mut start_key = range.start.clone();
        let mut limit = page;
        loop {
            let request = pb::ScanRequest {
                context: Some(self.context.clone()),
                start_key,
                end_key: range.end.clone(),
                limit,
                version: at.version.0,
                key_only: true,
                tinykv_may_end_early: true,
                tinykv_may_count: true,
                ..pb::ScanRequest::default()
            };

            let response = self.store.send(request).await?;
            let errors =
                response_errors(response.region_error, response.error, self.request_context)?;
            if !errors.is_empty() {
                return Ok(TxnResponse::rejected(errors));
            }

            let deadline = Deadline::from_wire(response.tinykv_count_deadline);
            count.add(Count { keys: response.tinykv_count, deadline });
            let (pairs, errors) = pairs_before_lock(response.pairs)?;
            for pair in &pairs {
                count.add(Count { keys: 1, deadline: pair.deadline });
            }

            let resume_key = match pairs.last() {
                Some(last) if pairs.len() == limit as usize => Some(successor(&last.key)),
                _ => Some(response.tinykv_resume_key).filter(|key| !key.is_empty()),
            };
            match resume_key.filter(|key| range.end.is_empty() || *key < range.end) {
                Some(key)
                    if limit == page
                        && response.tinykv_count == u64::from(page)
                        && errors.is_empty() =>
                {
                    start_key = key;
                    limit = u32::MAX;
                }
                resume_key => {
                    let left = resume_key.map(|key| Box::new(Command::Get { key, at }));
                    return Ok(TxnResponse { reply: Reply::Counted(count), errors, left });
                }
            }
        }
    }

    async fn prewrite(self, prewrite: Prewrite) -> Result<TxnResponse, SendError> {
        let response = self.store.send(prewrite_to_proto(prewrite, self.context)).await?;
        check_region_error(response.region_error, self.request_context)?;
        let errors = key_errors(response.errors)?;

        let reply = Reply::Prewritten {
            min_commit_ts: TimeStamp(response.min_commit_ts),
            one_phase_ts: TimeStamp(response.one_pc_commit_ts),
        };
        Ok(all_or_nothing(errors, reply))
    }

    async fn commit(
        self,
        keys: Vec<Bytes>,
        start_ts: TimeStamp,
        commit_ts: TimeStamp,
    ) -> Result<TxnResponse, SendError> {
        let request = pb::CommitRequest {
            context: Some(self.context),
            start_version: start_ts.0,
            keys,
            commit_version: commit_ts.0,
            ..pb::CommitRequest::default()
        };

        let response = self.store.send(request).await?;
        let errors = response_errors(response.region_error, response.error, self.request_context)?;
        Ok(all_or_nothing(errors, Reply::Committed(TimeStamp(response.commit_version))))
    }

    async fn rollback(
        self,
        keys: Vec<Bytes>,
        start_ts: TimeStamp,
    ) -> Result<TxnResponse, SendError> {
        let request = pb::BatchRollbackRequest {
            context: Some(self.context),
            start_version: start_ts.0,
            keys,
            ..pb::BatchRollbackRequest::default()
        };

        let response = self.store.send(request).await?;
        let errors = response_errors(response.region_error, response.error, self.request_context)?;
        Ok(all_or_nothing(errors, Reply::Done))
    }

    async fn lock(self, lock: LockKeys) -> Result<TxnResponse, SendError> {
        let keys = lock.keys.clone();
        let wants_values = lock.wants_values;
        let request = lock_to_proto(lock, self.context);

        let response = self.store.send(request).await?;
        check_region_error(response.region_error, self.request_context)?;
        let errors = key_errors(response.errors)?;
        if let ([key], [result], []) = (&keys[..], &response.results[..], &errors[..]) {
            return Ok(fair_lock_response(key, result)?);
        }
        if !errors.is_empty() || !wants_values {
            return Ok(all_or_nothing(errors, Reply::Pairs(Vec::new())));
        }

        if response.values.len() != keys.len() || response.not_founds.len() != keys.len() {
            let what = format!("got {} values for {} keys", response.values.len(), keys.len());
            return Err(StoreError::Nonsense(what).into());
        }

        // Other servers send neither versions nor deadlines.
        let mut versions = response.tinykv_commit_timestamps.into_iter();
        let mut deadlines = response.tinykv_deadlines.into_iter();
        let mut pairs = Vec::new();
        for ((key, value), not_found) in
            keys.into_iter().zip(response.values).zip(response.not_founds)
        {
            let version = versions.next().unwrap_or(0);
            let deadline = deadlines.next().unwrap_or(0);
            if !not_found {
                pairs.push(versioned(key, value, version, deadline));
            }
        }
        Ok(TxnResponse::ok(Reply::Pairs(pairs)))
    }

    async fn unlock(
        self,
        keys: Vec<Bytes>,
        start_ts: TimeStamp,
        for_update_ts: TimeStamp,
    ) -> Result<TxnResponse, SendError> {
        let request = pb::PessimisticRollbackRequest {
            context: Some(self.context),
            start_version: start_ts.0,
            for_update_ts: for_update_ts.0,
            keys,
        };

        let response = self.store.send(request).await?;
        check_region_error(response.region_error, self.request_context)?;
        let errors = key_errors(response.errors)?;
        Ok(all_or_nothing(errors, Reply::Done))
    }

    async fn check_status(self, check: CheckStatus) -> Result<TxnResponse, SendError> {
        let response = self.store.send(check_to_proto(check, self.context)).await?;
        let action = match response.action() {
            pb::Action::MinCommitTsPushed => Action::Pushed,
            pb::Action::TtlExpirePessimisticRollback | pb::Action::LockNotExistDoNothing => {
                Action::Undecided
            }
            _ => Action::None,
        };
        let errors = response_errors(response.region_error, response.error, self.request_context)?;

        let reply = Reply::Status {
            ttl_ms: response.lock_ttl,
            commit_ts: TimeStamp(response.commit_version),
            action,
            lock: response.lock_info.map(|info| Box::new(lock(*info))),
        };
        Ok(all_or_nothing(errors, reply))
    }

    async fn check_secondaries(
        self,
        keys: Vec<Bytes>,
        start_ts: TimeStamp,
    ) -> Result<TxnResponse, SendError> {
        let context = Some(self.context);
        let request = pb::CheckSecondaryLocksRequest { context, keys, start_version: start_ts.0 };

        let response = self.store.send(request).await?;
        let errors = response_errors(response.region_error, response.error, self.request_context)?;
        let reply = Reply::Secondaries {
            locks: response.locks.into_iter().map(lock).collect(),
            commit_ts: TimeStamp(response.commit_ts),
        };
        Ok(all_or_nothing(errors, reply))
    }

    async fn resolve(
        self,
        keys: Vec<Bytes>,
        start_ts: TimeStamp,
        commit_ts: TimeStamp,
    ) -> Result<TxnResponse, SendError> {
        let request = pb::ResolveLockRequest {
            context: Some(self.context),
            start_version: start_ts.0,
            commit_version: commit_ts.0,
            keys,
            ..pb::ResolveLockRequest::default()
        };

        let response = self.store.send(request).await?;
        let errors = response_errors(response.region_error, response.error, self.request_context)?;
        Ok(all_or_nothing(errors, Reply::Done))
    }

    async fn heartbeat(
        self,
        primary: Bytes,
        start_ts: TimeStamp,
        ttl_ms: u64,
    ) -> Result<TxnResponse, SendError> {
        let request = pb::TxnHeartBeatRequest {
            context: Some(self.context),
            primary_lock: primary,
            start_version: start_ts.0,
            advise_lock_ttl: ttl_ms,
            ..pb::TxnHeartBeatRequest::default()
        };

        let response = self.store.send(request).await?;
        let errors = response_errors(response.region_error, response.error, self.request_context)?;
        Ok(all_or_nothing(errors, Reply::Done))
    }
}

/// Converts the result of a fair lock request that returned no key error.
fn fair_lock_response(
    key: &Bytes,
    result: &pb::PessimisticLockKeyResult,
) -> Result<TxnResponse, StoreError> {
    let errors = match result.r#type() {
        pb::PessimisticLockKeyResultType::LockResultNormal => Vec::new(),
        pb::PessimisticLockKeyResultType::LockResultLockedWithConflict => {
            let commit_ts = TimeStamp(result.locked_with_conflict_ts);
            vec![KeyError::Conflict { key: key.clone(), commit_ts }]
        }
        pb::PessimisticLockKeyResultType::LockResultFailed => {
            return Err(StoreError::Nonsense("lock failed without a key error".to_owned()));
        }
    };
    let pair = result.existence.then(|| {
        versioned(
            key.clone(),
            result.value.clone(),
            result.tinykv_commit_ts,
            result.tinykv_deadline,
        )
    });
    Ok(TxnResponse { errors, ..TxnResponse::ok(Reply::Pairs(pair.into_iter().collect())) })
}

fn prewrite_to_proto(prewrite: Prewrite, mut context: pb::Context) -> pb::PrewriteRequest {
    use pb::prewrite_request::PessimisticAction;
    context.is_retry_request = prewrite.is_retry;

    let action = |is_locked| {
        if is_locked {
            PessimisticAction::DoPessimisticCheck
        } else {
            PessimisticAction::DoConstraintCheck
        }
    };
    let is_pessimistic = prewrite.for_update_ts != TimeStamp::ZERO;
    let pessimistic_actions = if is_pessimistic {
        prewrite.mutations.iter().map(|mutation| action(mutation.is_locked).into()).collect()
    } else {
        Vec::new()
    };

    let use_async_commit = prewrite.allows_async();
    let constraint =
        prewrite.constrained_index().map(|index| pb::prewrite_request::ForUpdateTsConstraint {
            index: index as u32,
            expected_for_update_ts: prewrite.for_update_ts.0,
        });
    let mutations = prewrite.mutations.into_iter().map(|mutation| pb::Mutation {
        op: match mutation.op {
            Op::Put => pb::Op::Put,
            Op::Delete => pb::Op::Del,
            Op::Insert => pb::Op::Insert,
            Op::Lock => pb::Op::Lock,
            Op::CheckNotExists => pb::Op::CheckNotExists,
        }
        .into(),
        key: mutation.key,
        value: mutation.value,
        tinykv_deadline: Deadline::to_wire(mutation.deadline),
        ..pb::Mutation::default()
    });

    pb::PrewriteRequest {
        context: Some(context),
        mutations: mutations.collect(),
        primary_lock: prewrite.primary,
        start_version: prewrite.start_ts.0,
        lock_ttl: prewrite.ttl_ms,
        pessimistic_actions,
        txn_size: prewrite.size,
        for_update_ts: prewrite.for_update_ts.0,
        min_commit_ts: prewrite.min_commit_ts.0,
        max_commit_ts: prewrite.max_commit_ts.0,
        use_async_commit,
        secondaries: prewrite.secondaries,
        try_one_pc: prewrite.mode == CommitMode::OnePhase,
        for_update_ts_constraints: constraint.into_iter().collect(),
        ..pb::PrewriteRequest::default()
    }
}

fn lock_to_proto(lock: LockKeys, context: pb::Context) -> pb::PessimisticLockRequest {
    let assertion = if lock.must_not_exist { pb::Assertion::NotExist } else { pb::Assertion::None };
    let wake_up_mode = if lock.is_fair() {
        pb::PessimisticLockWakeUpMode::WakeUpModeForceLock
    } else {
        pb::PessimisticLockWakeUpMode::WakeUpModeNormal
    };
    let mutations = lock.keys.into_iter().map(|key| pb::Mutation {
        op: pb::Op::PessimisticLock.into(),
        key,
        assertion: assertion.into(),
        ..pb::Mutation::default()
    });

    pb::PessimisticLockRequest {
        context: Some(context),
        mutations: mutations.collect(),
        primary_lock: lock.primary,
        start_version: lock.start_ts.0,
        lock_ttl: lock.ttl_ms,
        for_update_ts: lock.for_update_ts.0,
        is_first_lock: lock.is_first,
        wait_timeout: i64::try_from(lock.wait_ms).unwrap_or(i64::MAX),
        return_values: lock.wants_values,
        min_commit_ts: lock.for_update_ts.0 + 1,
        wake_up_mode: wake_up_mode.into(),
        ..pb::PessimisticLockRequest::default()
    }
}

fn check_to_proto(check: CheckStatus, context: pb::Context) -> pb::CheckTxnStatusRequest {
    pb::CheckTxnStatusRequest {
        context: Some(context),
        primary_key: check.primary,
        lock_ts: check.lock_ts.0,
        caller_start_ts: check.caller_ts.0,
        current_ts: check.current_ts.0,
        rollback_if_not_exist: check.rollback_if_unknown,
        force_sync_commit: check.force_two_phases,
        resolving_pessimistic_lock: check.met_pessimistic,
        verify_is_primary: true,
        ..pb::CheckTxnStatusRequest::default()
    }
}

/// Builds the response to an all-or-nothing command. The response contains either the key errors
/// or, if there are none, `reply`.
fn all_or_nothing(errors: Vec<KeyError>, reply: Reply) -> TxnResponse {
    if errors.is_empty() { TxnResponse::ok(reply) } else { TxnResponse::rejected(errors) }
}

fn check_region_error(
    error: Option<Box<proto::errorpb::Error>>,
    context: &RequestContext,
) -> Result<(), StoreError> {
    error.map_or(Ok(()), |error| Err(wire::region_error(*error, context)))
}

/// Returns the response-level key error, if any. Fails if there is a region error.
fn response_errors(
    region_error: Option<Box<proto::errorpb::Error>>,
    error: Option<Box<pb::KeyError>>,
    context: &RequestContext,
) -> Result<Vec<KeyError>, StoreError> {
    check_region_error(region_error, context)?;
    key_errors(error.into_iter().map(|error| *error).collect())
}

fn key_errors(errors: Vec<pb::KeyError>) -> Result<Vec<KeyError>, StoreError> {
    let mut converted = Vec::with_capacity(errors.len());
    for mut error in errors {
        match error.locked.take() {
            Some(info) => {
                converted.extend(holders(*info).map(|lock| KeyError::Locked(Box::new(lock))));
            }
            None => converted.push(key_error(error)?),
        }
    }
    Ok(converted)
}

/// Converts a protobuf key error. Returns `Err` for errors that concern the request rather than the
/// state of a key.
fn key_error(error: pb::KeyError) -> Result<KeyError, StoreError> {
    Ok(if let Some(locked) = error.locked {
        KeyError::Locked(Box::new(lock(*locked)))
    } else if let Some(conflict) = error.conflict {
        use pb::write_conflict::Reason;
        let commit_ts = match conflict.reason() {
            Reason::SelfRolledBack => TimeStamp::ZERO,
            _ => TimeStamp(conflict.conflict_commit_ts),
        };
        KeyError::Conflict { key: conflict.key, commit_ts }
    } else if let Some(exists) = error.already_exist {
        KeyError::Exists { key: exists.key }
    } else if let Some(deadlock) = error.deadlock {
        KeyError::Deadlock { key: deadlock.lock_key, lock_ts: TimeStamp(deadlock.lock_ts) }
    } else if let Some(expired) = error.commit_ts_expired {
        KeyError::CommitTooEarly { min_commit_ts: TimeStamp(expired.min_commit_ts) }
    } else if error.txn_not_found.is_some() {
        KeyError::Unknown
    } else if let Some(missing) = error.txn_lock_not_found {
        KeyError::LockNotFound { key: missing.key }
    } else if error.primary_mismatch.is_some() {
        KeyError::NotPrimary
    } else if !error.abort.is_empty() {
        // tinykv servers include an error code when the rejection is unrelated to a key.
        match Code::split(&error.abort) {
            (Some(code), message) => return Err(StoreError::Refused { code, message }),
            (None, message) if message.contains(BELOW_SAFE_POINT) => {
                return Err(StoreError::Refused { code: Code::BelowSafePoint, message });
            }
            (None, message) => KeyError::Aborted(message),
        }
    } else if error.retryable.contains("TxnLockNotFound") {
        // TiKV 8.5 and earlier report this error only as text.
        KeyError::LockNotFound { key: Bytes::new() }
    } else if !error.retryable.is_empty() {
        return Err(StoreError::NotNow(error.retryable));
    } else {
        let message = format!("{error:?}");
        return Err(StoreError::Refused { code: Code::InvalidRequest, message });
    })
}

/// Returns the lock of each transaction that holds the lock `info`. A shared lock can have several
/// holders.
pub(super) fn holders(mut info: pb::LockInfo) -> impl Iterator<Item = Lock> {
    let shared = std::mem::take(&mut info.shared_lock_infos);
    shared.is_empty().then_some(info).into_iter().chain(shared).map(lock)
}

fn lock(info: pb::LockInfo) -> Lock {
    Lock {
        is_pessimistic: matches!(
            info.lock_type(),
            pb::Op::PessimisticLock | pb::Op::SharedPessimisticLock
        ),
        key: info.key,
        primary: info.primary_lock,
        start_ts: TimeStamp(info.lock_version),
        ttl_ms: info.lock_ttl,
        for_update_ts: TimeStamp(info.lock_for_update_ts),
        min_commit_ts: TimeStamp(info.min_commit_ts),
        is_async: info.use_async_commit,
        secondaries: info.secondaries,
    }
}

fn versioned(key: Bytes, value: Bytes, commit_ts: u64, deadline: u64) -> VersionedPair {
    let deadline = Deadline::from_wire(deadline);
    VersionedPair { key, value, version: TimeStamp(commit_ts), deadline }
}

/// Separates the pairs of a read response from its per-key errors, such as locks.
fn pairs(pairs: Vec<pb::KvPair>) -> Result<(Vec<VersionedPair>, Vec<KeyError>), StoreError> {
    let mut found = Vec::with_capacity(pairs.len());
    let mut errors = Vec::new();
    for pb::KvPair { error, key, value, commit_ts, tinykv_deadline } in pairs {
        match error {
            None => found.push(versioned(key, value, commit_ts, tinykv_deadline)),
            Some(error) => errors.push(with_key(key_error(*error)?, key)),
        }
    }
    Ok((found, errors))
}

/// Returns the pairs before the first lock, along with all locks. The scan resumes at the first
/// lock.
fn pairs_before_lock(
    all: Vec<pb::KvPair>,
) -> Result<(Vec<VersionedPair>, Vec<KeyError>), StoreError> {
    let before = all.iter().take_while(|pair| pair.error.is_none()).count();
    let (mut found, errors) = pairs(all)?;
    found.truncate(before);
    Ok((found, errors))
}

/// Fills in the key of a lock if the store left it empty. Some stores set the key only in the
/// enclosing pair.
fn with_key(mut error: KeyError, key: Bytes) -> KeyError {
    if let KeyError::Locked(lock) = &mut error
        && lock.key.is_empty()
    {
        lock.key = key;
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn locked(key: &'static str) -> pb::KvPair {
        let info = pb::LockInfo { key: key.into(), lock_version: 5, ..pb::LockInfo::default() };
        let error = pb::KeyError { locked: Some(Box::new(info)), ..pb::KeyError::default() };
        pb::KvPair { error: Some(Box::new(error)), ..pb::KvPair::default() }
    }

    fn pair(key: &'static str) -> pb::KvPair {
        pb::KvPair { key: key.into(), value: "v".into(), ..pb::KvPair::default() }
    }

    #[test]
    fn scan_stops_at_first_lock_and_batch_get_skips_locks() {
        let all = || vec![pair("a"), locked("b"), pair("c"), locked("d")];
        let keys = |(pairs, errors): (Vec<VersionedPair>, Vec<KeyError>)| {
            (pairs.into_iter().map(|pair| pair.key).collect::<Vec<_>>(), errors.len())
        };
        assert_eq!(keys(pairs_before_lock(all()).unwrap()), (vec!["a".into()], 2));
        assert_eq!(keys(pairs(all()).unwrap()), (vec!["a".into(), "c".into()], 2));
    }

    #[test]
    fn shared_lock_yields_one_error_per_holder() {
        let holder = |lock_version, kind: pb::Op| pb::LockInfo {
            lock_version,
            lock_type: kind.into(),
            ..pb::LockInfo::default()
        };
        let shared = pb::LockInfo {
            shared_lock_infos: vec![holder(5, pb::Op::PessimisticLock), holder(6, pb::Op::Lock)],
            ..holder(0, pb::Op::SharedLock)
        };
        let error = pb::KeyError { locked: Some(Box::new(shared)), ..pb::KeyError::default() };
        let locked = |start_ts, is_pessimistic| {
            let start_ts = TimeStamp(start_ts);
            KeyError::Locked(Box::new(Lock { start_ts, is_pessimistic, ..Lock::default() }))
        };
        assert_eq!(key_errors(vec![error]), Ok(vec![locked(5, true), locked(6, false)]));
    }

    #[test]
    fn key_errors_are_separated_from_request_errors() {
        let abort = |text: &str| pb::KeyError { abort: text.into(), ..pb::KeyError::default() };
        assert_eq!(
            key_error(abort("this cluster holds raw data [TK4101]; try: another")),
            Err(StoreError::Refused {
                code: Code::KeyModeConflict,
                message: "this cluster holds raw data".into()
            })
        );
        assert_eq!(key_error(abort("txn aborted")), Ok(KeyError::Aborted("txn aborted".into())));
        assert_eq!(
            key_error(abort(BELOW_SAFE_POINT)),
            Err(StoreError::Refused {
                code: Code::BelowSafePoint,
                message: BELOW_SAFE_POINT.into()
            })
        );

        let missing = pb::KeyError {
            retryable: "no lock".into(),
            txn_lock_not_found: Some(pb::TxnLockNotFound { key: "k".into() }),
            ..pb::KeyError::default()
        };
        assert_eq!(key_error(missing), Ok(KeyError::LockNotFound { key: "k".into() }));

        let retryable = "Error(Txn(Error(Mvcc(Error(TxnLockNotFound { start_ts: 5 })))))".into();
        let from_tikv = pb::KeyError { retryable, ..pb::KeyError::default() };
        assert_eq!(key_error(from_tikv), Ok(KeyError::LockNotFound { key: Bytes::new() }));

        let rolled_back = pb::WriteConflict {
            conflict_commit_ts: 7,
            reason: pb::write_conflict::Reason::SelfRolledBack.into(),
            ..pb::WriteConflict::default()
        };
        assert_eq!(
            key_error(pb::KeyError { conflict: Some(rolled_back), ..pb::KeyError::default() }),
            Ok(KeyError::Conflict { key: Bytes::new(), commit_ts: TimeStamp::ZERO })
        );
    }
}
