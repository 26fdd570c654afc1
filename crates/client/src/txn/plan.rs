//! Splits a transactional command into per-region commands and merges their responses.
//!
//! This module is the transactional counterpart of `raw.rs`, and is called from there. Keys are
//! sorted, so each region's keys are contiguous. This module also converts user keys to request
//! keys and back, so the layers above see only user keys.

use std::time::Duration;

use types::{Bytes, KeyRange, TimeStamp, key::successor, limits};

use super::command::{
    Command, CommitMode, KeyError, Lock, Mutation, Op, Prewrite, Reply, TxnResponse,
};
use crate::{
    KeyLayout, Result,
    raw::{self, RoutingKey},
    request::{Direction, VersionedPair},
};

/// Validates a command, converts its keys to request keys, and splits it into commands that respect
/// the batch size limits.
pub(crate) fn prepare(command: Command, layout: KeyLayout) -> Result<Vec<Command>> {
    let takes_locks = matches!(command, Command::Prewrite(_) | Command::Lock(_));
    // These keys come from another client's lock, which must be resolved even if they are invalid.
    let resolves_locks = matches!(
        command,
        Command::CheckStatus(_) | Command::CheckSecondaries { .. } | Command::Resolve { .. }
    );
    let to_request_key = |key: Bytes| -> Result<Bytes> {
        if !resolves_locks {
            raw::check_key(&key)?;
        }
        let key = layout.request_key(key);
        if takes_locks {
            check_lockable(&key)?;
        }
        Ok(key)
    };
    let to_request_keys =
        |keys: Vec<Bytes>| keys.into_iter().map(to_request_key).collect::<Result<Vec<Bytes>>>();

    Ok(match command {
        Command::Get { key, at } => vec![Command::Get { key: to_request_key(key)?, at }],
        Command::Scan { range, limit, .. } if range.is_empty() || limit == 0 => Vec::new(),
        Command::Scan { range, limit, keys_only, direction, at } => {
            let range = layout.request_range(range);
            vec![Command::Scan { range, limit, keys_only, direction, at }]
        }
        Command::Count { range, .. } if range.is_empty() => Vec::new(),
        Command::Count { range, at } => {
            vec![Command::Count { range: layout.request_range(range), at }]
        }
        Command::Prewrite(mut prewrite) => {
            // The primary is checked as a mutation. It is empty if the prewrite locks nothing.
            prewrite.primary = layout.request_key(prewrite.primary);
            prewrite.secondaries = to_request_keys(prewrite.secondaries)?;
            let mut mutations = std::mem::take(&mut prewrite.mutations);
            for mutation in &mut mutations {
                mutation.key = to_request_key(std::mem::take(&mut mutation.key))?;
            }

            split_prewrite(prewrite, mutations).into_iter().map(Command::Prewrite).collect()
        }
        Command::CheckStatus(mut check) => {
            check.primary = to_request_key(check.primary)?;
            vec![Command::CheckStatus(check)]
        }
        Command::HeartBeat { primary, start_ts, ttl_ms } => {
            vec![Command::HeartBeat { primary: to_request_key(primary)?, start_ts, ttl_ms }]
        }
        mut keyed => {
            if let Command::Lock(lock) = &mut keyed {
                lock.primary = to_request_key(std::mem::take(&mut lock.primary))?;
            }
            let keys =
                to_request_keys(keys_of(&mut keyed).map(std::mem::take).unwrap_or_default())?;
            raw::chunks(keys, Bytes::len).map(|keys| with_keys(&keyed, keys)).collect()
        }
    })
}

/// Divides `mutations` among copies of `prewrite`.
fn split_prewrite(mut prewrite: Prewrite, mut mutations: Vec<Mutation>) -> Vec<Prewrite> {
    if prewrite.mode == CommitMode::OnePhase && may_be_one_phase(&mutations) {
        return vec![Prewrite { mutations, ..prewrite }];
    }
    prewrite.give_up_one_phase();

    // A store accepts an existence check only in an optimistic request.
    let checks = mutations.extract_if(.., |mutation| {
        mutation.op == Op::CheckNotExists && prewrite.for_update_ts != TimeStamp::ZERO
    });
    let checks = raw::chunks(checks.collect(), mutation_size).map(|mutations| Prewrite {
        mutations,
        for_update_ts: TimeStamp::ZERO,
        ..prewrite.clone()
    });
    let writes = raw::chunks(mutations, mutation_size);
    writes.map(|mutations| Prewrite { mutations, ..prewrite.clone() }).chain(checks).collect()
}

fn mutation_size(mutation: &Mutation) -> usize {
    mutation.key.len() + mutation.value.len()
}

/// Rejects a request key that no store accepts, before other regions get locks that name it.
fn check_lockable(key: &Bytes) -> Result<()> {
    if key.is_empty() { Err(empty_key()) } else { raw::check_key(key) }
}

pub(super) fn empty_key() -> crate::Error {
    crate::Error::refused(types::Code::InvalidRequest, "key must not be empty")
}

/// Returns the command's list of keys. Returns `None` for commands that have a single key, a range
/// or a list of mutations.
fn keys_of(command: &mut Command) -> Option<&mut Vec<Bytes>> {
    match command {
        Command::BatchGet { keys, .. }
        | Command::Commit { keys, .. }
        | Command::Rollback { keys, .. }
        | Command::Unlock { keys, .. }
        | Command::CheckSecondaries { keys, .. }
        | Command::Resolve { keys, .. } => Some(keys),
        Command::Lock(lock) => Some(&mut lock.keys),
        Command::Get { .. }
        | Command::Scan { .. }
        | Command::Count { .. }
        | Command::Prewrite(_)
        | Command::CheckStatus(_)
        | Command::HeartBeat { .. } => None,
    }
}

fn with_keys(command: &Command, keys: Vec<Bytes>) -> Command {
    let mut command = command.clone();
    if let Some(slot) = keys_of(&mut command) {
        *slot = keys;
    }
    command
}

/// Returns the key used to look up the region for `command`.
pub(crate) fn routing_key(command: &Command) -> RoutingKey {
    let first = |keys: &Vec<Bytes>| RoutingKey::At(keys.first().cloned().unwrap_or_default());
    match command {
        Command::Get { key, .. } => RoutingKey::At(key.clone()),
        Command::Scan { range, direction: Direction::Reverse, .. } => {
            RoutingKey::Before(range.end.clone())
        }
        Command::Scan { range, .. } | Command::Count { range, .. } => {
            RoutingKey::At(range.start.clone())
        }
        Command::Prewrite(prewrite) => {
            let first = prewrite.mutations.first();
            RoutingKey::At(first.map(|mutation| mutation.key.clone()).unwrap_or_default())
        }
        Command::CheckStatus(check) => RoutingKey::At(check.primary.clone()),
        Command::HeartBeat { primary, .. } => RoutingKey::At(primary.clone()),
        Command::BatchGet { keys, .. }
        | Command::Commit { keys, .. }
        | Command::Rollback { keys, .. }
        | Command::Unlock { keys, .. }
        | Command::CheckSecondaries { keys, .. }
        | Command::Resolve { keys, .. } => first(keys),
        Command::Lock(lock) => first(&lock.keys),
    }
}

/// Restricts `command` to `region`, and limits a scan to `page_size` pairs. The region must contain
/// the command's routing key.
///
/// Returns the command to send. If any keys belong to other regions, also returns a second command
/// for those keys.
pub(crate) fn fit(
    command: &Command,
    region: &KeyRange,
    page_size: usize,
    layout: KeyLayout,
) -> Result<(Command, Option<Command>)> {
    let in_region = |key: &Bytes| region.contains(&layout.region_key(key));
    let mut part = command.clone();
    let rest = match &mut part {
        Command::Scan { range, limit, .. } => {
            *limit = (*limit).min(page_size);
            *range = raw::clamp(range, region, layout)?;
            None
        }
        Command::Count { range, .. } => {
            *range = raw::clamp(range, region, layout)?;
            None
        }
        Command::Prewrite(prewrite) => {
            let rest = raw::split(&mut prewrite.mutations, |mutation| in_region(&mutation.key));
            if rest.is_some() {
                // 1PC cannot span regions. If an earlier attempt has already committed with 1PC, the
                // stores report that commit in response to an async prewrite or a commit request.
                prewrite.give_up_one_phase();
            }
            rest.map(|mutations| Command::Prewrite(Prewrite { mutations, ..prewrite.clone() }))
        }
        keyed => keys_of(keyed)
            .and_then(|keys| raw::split(keys, in_region))
            .map(|keys| with_keys(keyed, keys)),
    };
    Ok((part, rest))
}

/// Caps a lock request's wait time at `max_wait`. The store then responds before the request times
/// out, and the client learns which transaction holds the lock. The minimum is 1 ms, because zero
/// selects the store's default.
pub(crate) fn limit_wait(command: &mut Command, max_wait: Duration) {
    if let Command::Lock(lock) = command {
        let max_wait = u64::try_from(max_wait.as_millis()).unwrap_or(u64::MAX).max(1);
        lock.wait_ms = lock.wait_ms.min(max_wait);
    }
}

/// Marks a prewrite as a retry, meaning that a store may have received it before.
pub(crate) fn mark_retry(command: &mut Command) {
    if let Command::Prewrite(prewrite) = command {
        prewrite.is_retry = true;
    }
}

/// Merges the response to `sent`, which is the single-region part of `command`. For an unfinished
/// scan, returns the command for the remaining range.
///
/// # Errors
/// Returns the reason if the response is invalid.
pub(crate) fn absorb(
    merged: &mut Option<TxnResponse>,
    command: &Command,
    sent: &Command,
    response: TxnResponse,
    layout: KeyLayout,
) -> Result<Option<Command>, String> {
    let errors = response.errors;
    let mut unfinished = None;
    let mut next = None;

    let reply = match (sent, response.reply) {
        (_, Reply::Refused) => {
            if errors.is_empty() {
                return Err("command rejected without a key error".to_owned());
            }
            // A scan must retry its whole remaining range, not only this region's part.
            unfinished = Some(match sent {
                Command::Scan { .. } | Command::Count { .. } => command.clone(),
                _ => sent.clone(),
            });
            Reply::Refused
        }
        (Command::Get { .. }, Reply::Pairs(pairs)) if errors.is_empty() => {
            Reply::Pairs(user_pairs(pairs, layout)?)
        }
        (Command::BatchGet { .. }, Reply::Pairs(pairs)) => {
            let keys: Vec<Bytes> = errors.iter().filter_map(key_of).collect();
            if !errors.is_empty() {
                unfinished = Some(with_keys(sent, keys));
            }
            Reply::Pairs(user_pairs(pairs, layout)?)
        }
        (Command::Scan { range, limit, .. }, Reply::Pairs(pairs)) => {
            let mut rest = command.clone();
            let unread = first_unread(range, &errors, response.left.as_deref())?;
            let has_more = advance_scan(&mut rest, range, *limit, &pairs, unread.as_ref())?;
            if has_more && unread.is_some() {
                unfinished = Some(rest);
            } else if has_more {
                next = Some(rest);
            }
            Reply::Pairs(user_pairs(pairs, layout)?)
        }
        (Command::Count { range: counted, .. }, reply @ Reply::Counted(_)) => {
            let Command::Count { range, at } = command else {
                return Err("got a count for another command".to_owned());
            };
            let rest = |start| Command::Count {
                range: KeyRange { start, ..range.clone() },
                at: at.clone(),
            };
            match first_unread(counted, &errors, response.left.as_deref())? {
                Some(unread) => unfinished = Some(rest(unread)),
                None if counted.end != range.end => next = Some(rest(counted.end.clone())),
                None => {}
            }
            reply
        }
        (Command::Lock(_), Reply::Pairs(pairs)) => Reply::Pairs(user_pairs(pairs, layout)?),
        (Command::Prewrite(_), reply @ Reply::Prewritten { .. })
        | (Command::Commit { .. }, reply @ Reply::Committed(_))
        | (
            Command::Rollback { .. }
            | Command::Unlock { .. }
            | Command::Resolve { .. }
            | Command::HeartBeat { .. },
            reply @ Reply::Done,
        ) => reply,
        (Command::CheckStatus(_), Reply::Status { ttl_ms, commit_ts, action, lock }) => {
            let lock = lock.map(|lock| user_lock(*lock, layout)).transpose()?.map(Box::new);
            Reply::Status { ttl_ms, commit_ts, action, lock }
        }
        (Command::CheckSecondaries { .. }, Reply::Secondaries { locks, commit_ts }) => {
            let locks = locks
                .into_iter()
                .map(|lock| user_lock(lock, layout))
                .collect::<Result<Vec<Lock>, String>>()?;
            Reply::Secondaries { locks, commit_ts }
        }
        (sent, _) => return Err(format!("unexpected response type for {}", sent.name())),
    };

    // Convert the remaining request keys to user keys.
    let errors =
        errors.into_iter().map(|error| user_error(error, layout)).collect::<Result<Vec<_>, _>>()?;
    let unfinished =
        unfinished.map(|unfinished| user_command(unfinished, layout)).transpose()?.map(Box::new);
    let response = TxnResponse { reply, errors, left: unfinished };

    *merged = Some(match merged.take() {
        None => response,
        Some(before) => join(before, response),
    });
    Ok(next)
}

/// Returns the key at which a lock or a limit of the store has ended a read of `range`. A store
/// names that key as a get in [`TxnResponse::left`].
fn first_unread(
    range: &KeyRange,
    errors: &[KeyError],
    left: Option<&Command>,
) -> Result<Option<Bytes>, String> {
    let resume_key = match left {
        Some(Command::Get { key, .. }) if range.contains(key) => Some(key.clone()),
        Some(_) => return Err("the scan resumes outside its range".to_owned()),
        None => None,
    };
    Ok(errors.iter().find_map(key_of).or(resume_key))
}

/// Advances `scan` past one page of `pairs`, which was read from `page_range`. `unread` is the
/// key at which a lock or the store's time limit has ended the page. Returns whether the scan has
/// more to read.
fn advance_scan(
    scan: &mut Command,
    page_range: &KeyRange,
    page_size: usize,
    pairs: &[VersionedPair],
    unread: Option<&Bytes>,
) -> Result<bool, String> {
    let Command::Scan { range, limit, direction, .. } = scan else { return Ok(false) };
    let keys: Vec<&Bytes> = pairs.iter().map(|pair| &pair.key).collect();
    let Some(unread) = unread else {
        return raw::after_page((range, limit, *direction), page_range, page_size, &keys);
    };

    raw::check_page(page_range, page_size, *direction, &keys)?;
    *limit -= pairs.len();
    match direction {
        Direction::Forward => range.start = unread.clone(),
        Direction::Reverse => range.end = successor(unread),
    }
    Ok(true)
}

/// Merges two responses for disjoint sets of keys.
fn join(a: TxnResponse, b: TxnResponse) -> TxnResponse {
    let reply = match (a.reply, b.reply) {
        (Reply::Refused, reply) | (reply, Reply::Refused) => reply,
        (Reply::Pairs(mut a), Reply::Pairs(b)) => {
            a.extend(b);
            Reply::Pairs(a)
        }
        (
            Reply::Prewritten { min_commit_ts: a, one_phase_ts },
            Reply::Prewritten { min_commit_ts: b, one_phase_ts: other },
        ) => Reply::Prewritten {
            // If any region falls back to 2PC, the whole transaction must use 2PC.
            min_commit_ts: if a.min(b) == TimeStamp::ZERO { TimeStamp::ZERO } else { a.max(b) },
            one_phase_ts: one_phase_ts.max(other),
        },
        (Reply::Counted(mut a), Reply::Counted(b)) => {
            a.add(b);
            Reply::Counted(a)
        }
        (Reply::Committed(a), Reply::Committed(b)) => Reply::Committed(a.max(b)),
        (
            Reply::Secondaries { mut locks, commit_ts: a },
            Reply::Secondaries { locks: other, commit_ts: b },
        ) => {
            locks.extend(other);
            Reply::Secondaries { locks, commit_ts: a.max(b) }
        }
        (a, _) => a,
    };

    let mut errors = a.errors;
    errors.extend(b.errors);

    let unfinished = match (a.left, b.left) {
        (Some(mut a), Some(b)) => {
            extend(&mut a, *b);
            Some(a)
        }
        (a, b) => a.or(b),
    };
    TxnResponse { reply, errors, left: unfinished }
}

/// Merges the command `b` into the command `a`. The two must be parts of the same original command.
fn extend(a: &mut Command, mut b: Command) {
    if let (Command::Prewrite(a), Command::Prewrite(b)) = (&mut *a, &mut b) {
        a.mutations.append(&mut b.mutations);
        a.mutations.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        a.mode = a.mode.min(b.mode);
        a.for_update_ts = a.for_update_ts.max(b.for_update_ts);
        a.is_retry |= b.is_retry;
    } else if let (Some(a), Some(b)) = (keys_of(a), keys_of(&mut b)) {
        a.append(b);
        a.sort_unstable();
    }
}

/// Converts a command back to user keys, reversing [`prepare`].
fn user_command(mut command: Command, layout: KeyLayout) -> Result<Command, String> {
    let to_user_key = |key: &mut Bytes| {
        *key = raw::user_key(key, layout)?;
        Ok::<(), String>(())
    };

    match &mut command {
        Command::Get { key, .. } | Command::HeartBeat { primary: key, .. } => to_user_key(key)?,
        Command::CheckStatus(check) => to_user_key(&mut check.primary)?,
        Command::Scan { range, .. } | Command::Count { range, .. } => {
            to_user_key(&mut range.start)?;
            // The keyspace's end key lacks the keyspace prefix, and maps to an unbounded end.
            range.end = layout.user_key(&range.end).unwrap_or_default();
        }
        Command::Prewrite(prewrite) => {
            to_user_key(&mut prewrite.primary)?;
            for key in &mut prewrite.secondaries {
                to_user_key(key)?;
            }
            for mutation in &mut prewrite.mutations {
                to_user_key(&mut mutation.key)?;
            }
        }
        Command::Lock(lock) => {
            to_user_key(&mut lock.primary)?;
            for key in &mut lock.keys {
                to_user_key(key)?;
            }
        }
        other => {
            if let Some(keys) = keys_of(other) {
                for key in keys {
                    to_user_key(key)?;
                }
            }
        }
    }
    Ok(command)
}

fn user_pairs(
    mut pairs: Vec<VersionedPair>,
    layout: KeyLayout,
) -> Result<Vec<VersionedPair>, String> {
    for pair in &mut pairs {
        pair.key = raw::user_key(&pair.key, layout)?;
    }
    Ok(pairs)
}

fn user_lock(lock: Lock, layout: KeyLayout) -> Result<Lock, String> {
    Ok(Lock {
        key: raw::user_key(&lock.key, layout)?,
        primary: raw::user_key(&lock.primary, layout)?,
        secondaries: lock
            .secondaries
            .iter()
            .map(|key| raw::user_key(key, layout))
            .collect::<Result<_, _>>()?,
        ..lock
    })
}

/// Converts the keys in an error to user keys. The keys of a lock are needed to resolve the lock,
/// so failing to convert them is an error. Other keys are only displayed, and stay unchanged if the
/// conversion fails.
fn user_error(mut error: KeyError, layout: KeyLayout) -> Result<KeyError, String> {
    match &mut error {
        KeyError::Locked(lock) => **lock = user_lock(std::mem::take(lock), layout)?,
        KeyError::Conflict { key, .. }
        | KeyError::Exists { key }
        | KeyError::Deadlock { key, .. }
        | KeyError::LockNotFound { key } => {
            if let Some(user) = layout.user_key(key) {
                *key = user;
            }
        }
        KeyError::CommitTooEarly { .. }
        | KeyError::Unknown
        | KeyError::NotPrimary
        | KeyError::Aborted(_)
        | KeyError::Refused { .. } => {}
    }
    Ok(error)
}

/// Returns the key of a lock or write conflict error.
fn key_of(error: &KeyError) -> Option<Bytes> {
    match error {
        KeyError::Locked(lock) => Some(lock.key.clone()),
        KeyError::Conflict { key, .. } => Some(key.clone()),
        _ => None,
    }
}

/// Returns whether `keys` are within the count and size limits for async commit.
pub(crate) fn may_be_async(keys: &[Bytes]) -> bool {
    keys.len() <= limits::CLIENT_ASYNC_COMMIT_KEYS_MAX
        && keys.iter().map(Bytes::len).sum::<usize>() <= limits::CLIENT_ASYNC_COMMIT_BYTES_MAX
}

/// Returns whether `mutations` fit into the single request of a 1PC.
pub(super) fn may_be_one_phase(mutations: &[Mutation]) -> bool {
    let bytes = || mutations.iter().map(mutation_size).sum::<usize>();
    match mutations.len() {
        0 => false,
        1 => true,
        keys => {
            keys <= limits::CLIENT_ONE_PHASE_KEYS_MAX && bytes() <= limits::CLIENT_BATCH_BYTES_MAX
        }
    }
}

/// The keys that a command operates on, for error messages.
pub(crate) enum CommandSubject<'a> {
    Key(&'a Bytes),
    Keys(usize),
    Range(&'a KeyRange),
}

/// Returns the keys that `command` operates on.
pub(crate) fn subject(command: &Command) -> CommandSubject<'_> {
    match command {
        Command::Get { key, .. } | Command::HeartBeat { primary: key, .. } => {
            CommandSubject::Key(key)
        }
        Command::CheckStatus(check) => CommandSubject::Key(&check.primary),
        Command::Scan { range, .. } | Command::Count { range, .. } => CommandSubject::Range(range),
        Command::Prewrite(prewrite) => CommandSubject::Keys(prewrite.mutations.len()),
        Command::Lock(lock) => CommandSubject::Keys(lock.keys.len()),
        Command::BatchGet { keys, .. }
        | Command::Commit { keys, .. }
        | Command::Rollback { keys, .. }
        | Command::Unlock { keys, .. }
        | Command::CheckSecondaries { keys, .. }
        | Command::Resolve { keys, .. } => match &keys[..] {
            [key] => CommandSubject::Key(key),
            keys => CommandSubject::Keys(keys.len()),
        },
    }
}

/// Splits a batch get in half, for use when the response exceeds the store's size limit. Leaves the
/// first half in `command` and returns the second half. Returns `None` if the command cannot be
/// split.
pub(crate) fn halve(command: &mut Command) -> Option<Command> {
    match command {
        Command::BatchGet { keys, at } if keys.len() > 1 => {
            Some(Command::BatchGet { keys: keys.split_off(keys.len() / 2), at: at.clone() })
        }
        _ => None,
    }
}
