//! Helpers that commit or roll back a transaction on a single key, shared by several commands.

use types::{TimeStamp, marks::mutant};

use crate::{
    changes::Changes,
    error::{KeyError, Result},
    flashback::Fence,
    last_change::{self, LastChange},
    layout::Key,
    lock::{Lock, LockKind},
    read::changes_value,
    reader::{Reader, TxnRecord},
    write::Write,
};

/// Rejects a commit timestamp that is not greater than the start timestamp.
pub(super) fn check_commit_ts(start_ts: TimeStamp, commit_ts: TimeStamp) -> Result<(), KeyError> {
    if start_ts < commit_ts {
        return Ok(());
    }
    Err(KeyError::InvalidRequest(format!(
        "cannot commit transaction {start_ts} at {commit_ts}: commit_ts must be greater than \
         start_ts"
    )))
}

/// Commits and releases `lock`, which the caller has loaded from `key`.
pub(super) fn commit_lock(
    changes: &mut Changes,
    reader: &mut Reader<'_>,
    key: &Key,
    lock: Lock,
    commit_ts: TimeStamp,
) -> Result<()> {
    // Cleanup takes `commit_ts` from the stored lock, so no check of the request has covered it.
    check_commit_ts(lock.start_ts, commit_ts)?;

    // The record and the release share one atomic batch. A reader that found neither the lock nor
    // the record would miss a committed write.
    let remainder = lock.remainder();
    commit_holder(changes, reader, key, lock, commit_ts)?;
    changes.replace_lock(key, remainder);
    Ok(())
}

/// Commits `lock`, and updates the rollback records above its commit. The caller must release the lock.
pub(super) fn commit_holder(
    changes: &mut Changes,
    reader: &mut Reader<'_>,
    key: &Key,
    lock: Lock,
    commit_ts: TimeStamp,
) -> Result<()> {
    // Lookups of a transaction's record stop at its start timestamp. They would miss a commit below
    // it, and the transaction could then be rolled back as well.
    assert!(lock.start_ts < commit_ts, "a transaction must commit after it starts");

    // Rollback records may exist above this commit. A reader that followed their pointers to the
    // previous change would skip this one.
    if !lock.rollback_ts.is_empty() && changes_value(&lock) {
        last_change::point_to_change(changes, reader, key, commit_ts)?;
    }
    record_commit(changes, key, lock, commit_ts)
}

/// Writes the commit record for `lock`.
///
/// A leftover pessimistic lock means that the transaction never prewrote the key. Such a lock gets
/// no record.
fn record_commit(changes: &mut Changes, key: &Key, lock: Lock, commit_ts: TimeStamp) -> Result<()> {
    // A reader may have ignored this lock because it could only commit above the reader's
    // timestamp. A lower commit would change a snapshot that has already been read.
    if commit_ts < lock.min_commit_ts && !mutant!("txn_commits_below_min_commit_ts") {
        return Err(KeyError::CommitTsExpired {
            start_ts: lock.start_ts,
            attempted_commit_ts: commit_ts,
            key: key.user().clone(),
            min_commit_ts: lock.min_commit_ts,
        }
        .into());
    }

    // A lock that changes no value needs a record too. Concurrent writers must conflict with it,
    // and the record of a primary is the only proof that its transaction has committed.
    let skips_record = lock.kind == LockKind::Lock && mutant!("txn_lock_leaves_no_record");
    if let Some(kind) = lock.write_kind()
        && !skips_record
    {
        let write = Write {
            short_value: lock.short_value,
            deadline: lock.deadline,
            // This record overwrites the rollback record of any transaction that started at
            // `commit_ts`, so preserve that rollback as a flag.
            has_overlapped_rollback: lock.rollback_ts.contains(&commit_ts),
            last_change: lock.last_change,
            ..Write::new(kind, lock.start_ts)
        };
        changes.put_write(key, commit_ts, &write);
    }
    Ok(())
}

/// Rolls back and releases `lock`, which the caller has loaded from `key`.
pub(super) fn rollback_lock(
    changes: &mut Changes,
    reader: &mut Reader<'_>,
    key: &Key,
    lock: &Lock,
    is_protected: bool,
) -> Result<()> {
    record_rollback(changes, reader, key, lock, is_protected)?;
    changes.release_lock(key, lock);
    Ok(())
}

/// Writes the rollback record for `lock` and removes its value. The caller must release the lock.
pub(super) fn record_rollback(
    changes: &mut Changes,
    reader: &mut Reader<'_>,
    key: &Key,
    lock: &Lock,
    is_protected: bool,
) -> Result<()> {
    match reader.txn_record(key, lock.start_ts)? {
        TxnRecord::None { overlapped } => {
            // GC finds values through their commit records, so it would never remove this one.
            if lock.kind == LockKind::Put && lock.short_value.is_none() {
                changes.delete_value(key, lock.start_ts);
            }

            // Releasing the lock is not enough. A delayed copy of the prewrite could lock the key
            // again, and the transaction could commit after another client has seen it aborted.
            let last_change = reader.last_change_at(key, lock.start_ts)?;
            put_rollback(changes, key, lock.start_ts, overlapped, is_protected, last_change);

            // Rollbacks above this lock got no pointer while it could still commit below them.
            last_change::point_newest(changes, reader, key, lock.start_ts, LastChange::Unknown)?;
        }
        // The transaction has already ended, so this lock is a stale pessimistic lock. Keep the
        // existing write record.
        TxnRecord::Own { .. } | TxnRecord::OverlappedRollback => {}
    }
    Ok(())
}

/// Returns true if `lock` is the primary lock. Rolling back the primary aborts the whole
/// transaction, so callers write a protected rollback for it.
pub(super) fn is_primary(key: &Key, lock: &Lock) -> bool {
    lock.primary == key.user()
}

/// Rolls back transaction `start_ts` on a key where it has neither a lock nor a write record, so
/// that a late prewrite fails.
///
/// `other_lock` is another transaction's lock on the key. `overlapped` is another transaction's
/// commit record at `start_ts`.
pub(super) fn rollback_missing(
    changes: &mut Changes,
    reader: &mut Reader<'_>,
    key: &Key,
    start_ts: TimeStamp,
    other_lock: Option<Lock>,
    overlapped: Option<Write>,
    is_protected: bool,
) -> Result<()> {
    assert!(
        other_lock.as_ref().is_none_or(|lock| lock.start_ts != start_ts),
        "a rollback must not leave the transaction's own lock, which could still commit"
    );

    // The other transaction may yet commit a change below this record. A pointer to the current
    // last change would then lead readers past it.
    let earlier = other_lock.filter(|lock| overlapped.is_none() && can_commit_by(lock, start_ts));
    let last_change = if earlier.as_ref().is_some_and(changes_value) {
        LastChange::Unknown
    } else {
        reader.last_change_at(key, start_ts)?
    };

    // An async commit may choose exactly `start_ts` and overwrite the rollback record, so its lock must
    // store every rollback. Other locks only need to know that there is one.
    if let Some(mut lock) = earlier
        && (lock.use_async_commit || lock.rollback_ts.is_empty())
        && !lock.rollback_ts.contains(&start_ts)
    {
        lock.rollback_ts.push(start_ts);
        changes.put_lock(key, &lock);
    }

    put_rollback(changes, key, start_ts, overlapped, is_protected, last_change);
    Ok(())
}

/// Returns true if the exclusive `lock` of a transaction can commit at or below `ts`.
fn can_commit_by(lock: &Lock, ts: TimeStamp) -> bool {
    lock.start_ts < ts
        && lock.min_commit_ts <= ts
        && !lock.is_shared()
        && Fence::from_lock(lock).is_none()
}

/// Writes a rollback record. If a commit record already exists at `start_ts`, sets that record's
/// overlapped rollback flag instead.
///
/// The flag is set for unprotected rollbacks too. A client may abort before any of its locks exist,
/// and then relies on the rollback to block its own delayed prewrite.
fn put_rollback(
    changes: &mut Changes,
    key: &Key,
    start_ts: TimeStamp,
    overlapped: Option<Write>,
    is_protected: bool,
    last_change: LastChange,
) {
    assert!(
        overlapped.as_ref().is_none_or(|write| write.start_ts != start_ts),
        "a transaction that already has a record must not be rolled back"
    );
    if mutant!("txn_rollback_leaves_no_record") {
        return;
    }

    // Async commit and 1PC compute their commit timestamps, so one can equal this start timestamp.
    // Both records then have the same key, and overwriting the commit would lose its write.
    let record = match overlapped {
        None => Write { last_change, ..Write::rollback(start_ts, is_protected) },
        Some(write) => Write { has_overlapped_rollback: true, ..write },
    };
    changes.put_write(key, start_ts, &record);
}
