//! Formats records, changes and responses for golden script output.

use std::fmt::Write as _;

use txn::{
    KeyError, KvPair, LastChange, Lock, LockInfo, LockKind, Write, WriteKind,
    commands::{LockedKey, PrewriteResponse, SecondaryLocks, TxnAction, TxnStatus},
    layout::split_version,
};
use types::{Bytes, Cf, Deadline, Modify, TimeStamp, key};

use super::arguments::Fallible;

/// Formats a timestamp as `12`, `5ms`, `5ms+1` or `max`.
pub(crate) fn ts(ts: TimeStamp) -> String {
    match (ts.physical_ms(), ts.logical()) {
        _ if ts == TimeStamp::MAX => "max".to_owned(),
        (0, logical) => logical.to_string(),
        (ms, 0) => format!("{ms}ms"),
        (ms, logical) => format!("{ms}ms+{logical}"),
    }
}

/// Formats a key or value. Anything longer than 64 bytes is shown as `size/N`.
pub(crate) fn text(bytes: &[u8]) -> String {
    if bytes.len() > 64 { format!("size/{}", bytes.len()) } else { key::display(bytes) }
}

/// Formats a deadline as a suffix of its value.
pub(crate) fn until(deadline: Option<Deadline>) -> String {
    deadline.map_or(String::new(), |deadline| format!(" until {}", ts(deadline.ts())))
}

pub(crate) fn text_list(texts: &[Bytes]) -> String {
    texts.iter().map(|item| text(item)).collect::<Vec<_>>().join(" ")
}

/// Formats a list of changes, one per line.
pub(crate) fn changes(changes: &[Modify]) -> Fallible<String> {
    let mut out = String::new();
    for change in changes {
        let (cf, stored, value) = match change {
            Modify::Put { cf, key, value } => (*cf, key, Some(value)),
            Modify::Delete { cf, key } => (*cf, key, None),
            Modify::DeleteRange { .. } => return Err("commands should never delete ranges".into()),
        };
        writeln!(out, "  {}", record(cf, stored, value)?)?;
    }
    Ok(out)
}

/// Formats a put of a record, or its deletion if `value` is `None`.
pub(crate) fn record(cf: Cf, stored: &[u8], value: Option<&Bytes>) -> Fallible<String> {
    let (encoded, at) = match cf {
        Cf::Lock => (stored, None),
        Cf::Default | Cf::Write => {
            let (encoded, at) = split_version(stored).ok_or("key has no timestamp suffix")?;
            (encoded, Some(at))
        }
    };
    let user = text(&key::decode_exact(encoded).ok_or("invalid memcomparable key")?);
    let at = at.map_or(String::new(), |at| format!("@{}", ts(at)));

    let name = match cf {
        Cf::Lock => "lock",
        Cf::Write => "write",
        Cf::Default => "value",
    };
    let formatted = match (cf, value) {
        (_, None) => "removed".to_owned(),
        (Cf::Lock, Some(value)) => lock(&Lock::decode(value)?),
        (Cf::Write, Some(value)) => write(&Write::decode(value)?),
        (Cf::Default, Some(value)) => text(value),
    };
    Ok(format!("{name} {user}{at}: {formatted}"))
}

pub(crate) fn lock(lock: &Lock) -> String {
    let Some(sharing) = &lock.sharing else { return holder(lock) };
    let holders: Vec<_> = lock.clone().into_holders().map(|lock| holder(&lock)).collect();
    format!("shared{} [{}]", if sharing.is_closed { ", closed" } else { "" }, holders.join("; "))
}

fn holder(lock: &Lock) -> String {
    let value =
        lock.short_value.as_ref().map_or(String::new(), |value| format!(" {}", text(value)));
    let value = value + &until(lock.deadline);
    let mut out = format!("{}{value} by {}", lock_kind(lock.kind), ts(lock.start_ts));
    out += &lock_details(&lock.info(&txn::Key::new(Bytes::new())));
    if lock.is_pipelined() {
        out += &format!(", generation {}", lock.generation);
    }
    if lock.is_locked_with_conflict {
        out += ", locked with conflict";
    }
    if !lock.rollback_ts.is_empty() {
        let rolled_back: Vec<_> = lock.rollback_ts.iter().map(|at| ts(*at)).collect();
        out += &format!(", rollback-ts {}", rolled_back.join(" "));
    }
    out + &last_change(lock.last_change)
}

/// Formats a lock as it is reported to clients.
pub(crate) fn lock_info(info: &LockInfo) -> String {
    let key = text(&info.key);
    let kind = lock_kind(info.kind);
    let start_ts = ts(info.start_ts);
    format!("{key}: {kind} by {start_ts}{}", lock_details(info))
}

fn lock_kind(kind: LockKind) -> &'static str {
    match kind {
        LockKind::Put => "put",
        LockKind::Delete => "delete",
        LockKind::Lock => "lock",
        LockKind::Pessimistic => "pessimistic",
    }
}

/// Formats a lock's primary key and any optional fields that are set.
fn lock_details(info: &LockInfo) -> String {
    let mut out = format!(", primary {}", text(&info.primary));
    if info.ttl != 0 {
        out += &format!(", ttl {}", info.ttl);
    }
    for (name, at) in [("for-update", info.for_update_ts), ("min-commit", info.min_commit_ts)] {
        if at != TimeStamp::ZERO {
            out += &format!(", {name} {}", ts(at));
        }
    }
    if info.use_async_commit {
        out += ", async";
    }
    // A flashback fence is a delete lock that keeps its end key in this list.
    let may_be_fence = info.kind == LockKind::Delete && !info.use_async_commit;
    if !info.secondaries.is_empty() && !may_be_fence {
        out += &format!(" with {}", text_list(&info.secondaries));
    }
    out
}

pub(crate) fn write(write: &Write) -> String {
    let by = format!("{} by {}", until(write.deadline), ts(write.start_ts));
    let mut out = match write.kind {
        WriteKind::Put => match &write.short_value {
            Some(value) => format!("put {}{by}", text(value)),
            None => format!("put{by}"),
        },
        WriteKind::Delete => format!("delete{by}"),
        WriteKind::Lock => format!("lock{by}"),
        WriteKind::Rollback => "rollback".to_owned(),
    };
    if write.is_protected {
        out += ", protected";
    }
    if write.has_overlapped_rollback {
        out += ", overlapped rollback";
    }
    // `rollbacks.rs` checks the pointers of rollback records, which would clutter most traces.
    if write.kind != WriteKind::Rollback {
        out += &last_change(write.last_change);
    }
    out
}

fn last_change(last_change: LastChange) -> String {
    match last_change {
        LastChange::Unknown => String::new(),
        LastChange::None => ", never changed".to_owned(),
        LastChange::At(at) => format!(", last changed at {}", ts(at)),
    }
}

pub(crate) fn error(error: &KeyError) -> String {
    match error {
        KeyError::Locked(info) => format!("locked {}", lock_info(info)),
        KeyError::SharedLocked { key, holders, .. } => {
            let holders: Vec<_> = holders.iter().map(|holder| ts(holder.start_ts)).collect();
            format!("locked {}: shared by {}", text(key), holders.join(" "))
        }
        KeyError::PrimaryMismatch(info) => format!("primary mismatch {}", lock_info(info)),
        error => format!("error: {error}"),
    }
}

pub(crate) fn value(value: Option<&Bytes>) -> String {
    value.map_or("none".to_owned(), |value| text(value))
}

pub(crate) fn pairs(items: &[Result<KvPair, KeyError>], key_only: bool) -> String {
    let items: Vec<_> = items
        .iter()
        .map(|item| match item {
            Ok(pair) if key_only && pair.value.is_empty() => text(&pair.key),
            Ok(pair) => {
                format!("{}={}{}", text(&pair.key), text(&pair.value), until(pair.deadline))
            }
            Err(KeyError::Locked(lock)) => {
                format!("{} locked by {}", text(&lock.key), ts(lock.start_ts))
            }
            Err(other) => error(other),
        })
        .collect();
    if items.is_empty() { "none".to_owned() } else { items.join(", ") }
}

pub(crate) fn prewritten(response: &PrewriteResponse) -> String {
    if !response.errors.is_empty() {
        return response.errors.iter().map(error).collect::<Vec<_>>().join("; ");
    }
    match (response.min_commit_ts, response.one_pc_commit_ts) {
        (TimeStamp::ZERO, TimeStamp::ZERO) => "ok".to_owned(),
        (at, TimeStamp::ZERO) => format!("ok, min-commit {}", ts(at)),
        (TimeStamp::ZERO, at) => committed(at),
        (min, at) => format!("{}, min-commit {}", committed(at), ts(min)),
    }
}

pub(crate) fn committed(at: TimeStamp) -> String {
    format!("committed at {}", ts(at))
}

pub(crate) fn status(status: &TxnStatus) -> String {
    let state = match (&status.lock, status.commit_ts) {
        (Some(lock), _) => format!("in flight {}", lock_info(lock)),
        (None, TimeStamp::ZERO) => match status.action {
            TxnAction::LockNotExistDoNothing => "not found".to_owned(),
            TxnAction::TtlExpirePessimisticRollback => "unlocked".to_owned(),
            _ => "rolled back".to_owned(),
        },
        (None, at) => committed(at),
    };
    match status.action {
        TxnAction::None => state,
        action => format!("{state} ({action:?})"),
    }
}

pub(crate) fn secondaries(found: &SecondaryLocks) -> String {
    match (&found.locks[..], found.commit_ts) {
        ([], TimeStamp::ZERO) => "rolled back".to_owned(),
        ([], at) => committed(at),
        (locks, _) => {
            format!("locked {}", locks.iter().map(lock_info).collect::<Vec<_>>().join("; "))
        }
    }
}

/// Formats the results of a pessimistic lock request. `wants_details` is true if the request asked
/// for values or existence.
pub(crate) fn locked_keys(keys: &[Bytes], results: &[LockedKey], wants_details: bool) -> String {
    let formatted: Vec<_> = std::iter::zip(keys, results)
        .filter(|(_, result)| wants_details || result.locked_with_conflict_ts != TimeStamp::ZERO)
        .map(|(key, result)| {
            let state = match (&result.value, result.exists) {
                (Some(value), true) => format!("={}", text(value)),
                (Some(value), false) => format!("={}, but does not exist", text(value)),
                (None, true) => " exists".to_owned(),
                (None, false) => " does not exist".to_owned(),
            };
            let conflict = match result.locked_with_conflict_ts {
                TimeStamp::ZERO => String::new(),
                at => format!(", locked with conflict at {}", ts(at)),
            };
            format!("{}{state}{}{conflict}", text(key), until(result.deadline))
        })
        .collect();
    if formatted.is_empty() { "ok".to_owned() } else { format!("ok: {}", formatted.join("; ")) }
}
