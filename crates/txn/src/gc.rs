//! MVCC garbage collection: decides which versions can be removed.
//!
//! No transaction reads below the *safe point*. For each key, GC finds the newest put or delete at
//! or below the safe point, and keeps that record if it is a put. GC removes all other records at
//! or below the safe point, including lock and rollback records.
//!
//! A read below the safe point could miss removed versions, so the `storage` crate rejects such
//! reads. Before the safe point advances, all locks with a start timestamp at or below the new safe
//! point must be resolved in all regions. Otherwise GC could remove the primary key's write record,
//! which is needed to resolve those locks.
//!
//! Versions are removed only by a replicated command that carries the safe point, never by a single
//! replica on its own. All replicas therefore hold the same records at every log index. As a
//! result, rewriting a record to flag an overlapped rollback cannot resurrect a version that
//! another replica has removed. TiKV needs a GC fence to handle that case, because its replicas
//! collect garbage independently during compaction.

use engine::{ColumnFamily, Snapshot};
use types::{Bytes, Cf, KeyRange, TimeStamp, codec::DecodeError, marks::mutant};

use crate::{
    changes::Changes,
    error::{Error, Result},
    layout::{Key, split_version, stored_range},
    reader::{current_record, user_key},
    write::{Write, WriteKind},
};

/// The removable versions of one key.
#[derive(Debug, Default)]
struct Garbage {
    /// The removable write records, newest first.
    records: Vec<(TimeStamp, Write)>,
    /// True if the first record is a delete that hides all older versions. The delete must be
    /// removed last, or the older versions would become visible again.
    starts_with_delete: bool,
}

/// Adds deletions to `changes` for the garbage versions of `key`. A version is garbage if it is not
/// visible to any read at or above `safe_point`. Stops once `changes` has `limit` entries. Returns
/// true if no garbage remains for the key.
pub(crate) fn collect(
    changes: &mut Changes,
    snapshot: &dyn Snapshot,
    key: &Key,
    safe_point: TimeStamp,
    limit: usize,
) -> Result<bool> {
    if limit <= changes.len() {
        return Ok(false);
    }
    let mut iter = snapshot.iter(ColumnFamily::Write, &key.versions())?;
    let mut found = iter.seek(&key.at(safe_point))?;
    let mut garbage = Garbage::default();
    let mut has_change = false;
    while let Some((commit_ts, write)) = current_record(iter.as_ref(), found)? {
        let is_kept =
            !has_change && write.kind == WriteKind::Put && !mutant!("txn_gc_takes_the_newest");
        if !has_change && write.kind == WriteKind::Delete {
            garbage.records.insert(0, (commit_ts, write));
            garbage.starts_with_delete = true;
            has_change = true;
        } else {
            has_change |= is_kept;
            if !is_kept {
                garbage.records.push((commit_ts, write));
            }
        }
        found = iter.next()?;
    }
    // Delete the oldest versions first. If the loop stops at the limit, the newest put or delete is
    // still present and hides the remaining older versions.
    let deletion = garbage.starts_with_delete.then(|| garbage.records.remove(0));
    for (commit_ts, write) in garbage.records.iter().rev().chain(&deletion) {
        if limit <= changes.len() {
            return Ok(false);
        }
        if write.kind == WriteKind::Put && write.short_value.is_none() {
            changes.delete_value(key, write.start_ts);
        }
        changes.delete_write(key, *commit_ts);
    }
    Ok(true)
}

/// Returns up to `limit` user keys in `range` that have garbage at or below `safe_point`. Also
/// returns the key at which to resume, or `None` at the end of the range. After scanning
/// `scan_limit` records, the scan stops at the next key boundary.
pub fn find_garbage(
    snapshot: &dyn Snapshot,
    range: &KeyRange,
    safe_point: TimeStamp,
    limit: usize,
    scan_limit: usize,
) -> Result<(Vec<Bytes>, Option<Bytes>)> {
    let mut iter = snapshot.iter(ColumnFamily::Write, &stored_range(range))?;
    let mut keys: Vec<Bytes> = Vec::new();
    let mut current: Option<Key> = None;
    let mut has_put = false;
    let mut has_garbage = false;
    let mut scanned = 0;
    let mut found = !range.is_empty() && iter.seek_to_first()?;
    while found {
        let (encoded, _) = split_version(iter.key()).ok_or_else(|| Error::Corrupt {
            cf: Cf::Write,
            key: Bytes::copy_from_slice(iter.key()),
            source: DecodeError::Invalid("timestamp suffix of key"),
        })?;
        if current.as_ref().is_none_or(|key| key.encoded() != encoded) {
            let key = user_key(Cf::Write, encoded)?;
            if keys.len() == limit || scan_limit <= scanned {
                return Ok((keys, Some(key.user().clone())));
            }
            current = Some(key);
            (has_put, has_garbage) = (false, false);
        }
        scanned += 1;
        if let Some((commit_ts, write)) = current_record(iter.as_ref(), found)?
            && commit_ts <= safe_point
            && !has_garbage
        {
            has_garbage = has_put || write.kind != WriteKind::Put;
            has_put = true;
            if has_garbage && let Some(key) = &current {
                keys.push(key.user().clone());
            }
        }
        found = iter.next()?;
    }
    Ok((keys, None))
}
