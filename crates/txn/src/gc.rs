//! MVCC garbage collection: decides which versions can be removed.
//!
//! No transaction reads below the *safe point*. For each key, GC finds the newest put or delete at
//! or below the safe point, and keeps that record if it is a put. GC removes all other records at
//! or below the safe point, including lock and rollback records, with two exceptions:
//!
//! - A transaction that starts exactly at the safe point is still valid, as in TiDB. Its rollback
//!   record stays, so that a delayed prewrite still fails.
//! - A key keeps all records while one of them was ingested after the safe point. A backup may need
//!   the versions beneath that record, and TiDB compares them to find duplicates.
//!
//! A read below the safe point could miss removed versions, so the `storage` crate rejects such
//! reads. Before the safe point advances, all locks with a start timestamp below the new safe point
//! must be resolved in all regions. Otherwise GC could remove the primary key's write record, which
//! is needed to resolve those locks.
//!
//! Versions are removed only by a replicated command that carries the safe point, never by a single
//! replica on its own. All replicas therefore hold the same records at every log index. As a
//! result, rewriting a record to flag an overlapped rollback cannot resurrect a version that
//! another replica has removed. TiKV needs a GC fence to handle that case, because its replicas
//! collect garbage independently during compaction.

use engine::{ColumnFamily, Snapshot};
use types::{Bytes, Cf, KeyRange, TimeStamp, marks::mutant};

use crate::{
    changes::Changes,
    cursor::{is_at, open_iter, split_write_key, view},
    error::Result,
    layout::{Key, stored_range},
    reader::{current_record, user_key},
    write::{Write, WriteKind},
};

/// What GC does with a write record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Keep,
    /// Keep all records of the key, whatever their own verdicts.
    KeepAll,
    Remove,
    /// Remove this delete after the older versions, which would otherwise become visible again.
    RemoveLast,
}

/// Classifies the write records of one key, from the newest to the oldest.
struct Classifier {
    safe_point: TimeStamp,
    /// Whether a newer put or delete at or below the safe point hides the remaining records.
    is_hidden: bool,
}

impl Classifier {
    fn new(safe_point: TimeStamp) -> Classifier {
        Classifier { safe_point, is_hidden: false }
    }

    fn classify<V>(&mut self, commit_ts: TimeStamp, write: &Write<V>) -> Verdict {
        if commit_ts > self.safe_point {
            return Verdict::Keep;
        }
        if write.ingested_by.is_some_and(|ts| ts > self.safe_point)
            && !mutant!("txn_gc_ignores_ingest_ts")
        {
            return Verdict::KeepAll;
        }

        let is_visible = write.is_change() && !self.is_hidden;
        self.is_hidden |= is_visible;
        if commit_ts == self.safe_point
            && write.has_rollback()
            && !mutant!("txn_gc_removes_rollback_at_safe_point")
        {
            return Verdict::Keep;
        }

        match write.kind {
            WriteKind::Put if is_visible && !mutant!("txn_gc_removes_visible_version") => {
                Verdict::Keep
            }
            WriteKind::Delete if is_visible => Verdict::RemoveLast,
            _ => Verdict::Remove,
        }
    }
}

/// Adds deletions to `changes` for the garbage versions of `key`. Stops once `changes` has `limit`
/// entries. Returns true if no garbage remains for the key.
pub(crate) fn collect(
    changes: &mut Changes,
    snapshot: &dyn Snapshot,
    key: &Key,
    safe_point: TimeStamp,
    limit: usize,
) -> Result<bool> {
    if changes.len() >= limit {
        return Ok(false);
    }

    let mut classifier = Classifier::new(safe_point);
    let mut garbage = Vec::new();
    let mut last = None;
    let mut records = snapshot.iter(ColumnFamily::Write, &key.versions())?;
    let mut found = records.seek(&key.at(safe_point))?;
    while let Some((commit_ts, write)) = current_record(records.as_ref(), found)? {
        match classifier.classify(commit_ts, &write) {
            Verdict::Keep => {}
            Verdict::KeepAll => return Ok(true),
            Verdict::Remove => garbage.push((commit_ts, write)),
            Verdict::RemoveLast => last = Some((commit_ts, write)),
        }
        found = records.next()?;
    }

    // Delete the oldest versions first. If the loop stops at the limit, the newest put or delete is
    // still present and hides the remaining older versions.
    for (commit_ts, write) in garbage.iter().rev().chain(&last) {
        if changes.len() >= limit {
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
    let mut keys = Vec::new();
    let mut scanned = 0;
    let mut records = open_iter(snapshot, ColumnFamily::Write, &stored_range(range), false)?;
    while records.valid() {
        let key = user_key(Cf::Write, split_write_key(records.key())?.0)?;
        if keys.len() == limit || scanned >= scan_limit {
            return Ok((keys, Some(key.user().clone())));
        }

        let mut classifier = Classifier::new(safe_point);
        let mut has_garbage = false;
        let mut keeps_all = false;
        while is_at(&*records, key.encoded()) {
            let (_, commit_ts) = split_write_key(records.key())?;
            match classifier.classify(commit_ts, &view(&*records)?) {
                Verdict::Keep => {}
                Verdict::KeepAll => keeps_all = true,
                Verdict::Remove | Verdict::RemoveLast => has_garbage = true,
            }
            scanned += 1;
            records.next()?;
        }

        if has_garbage && !keeps_all {
            keys.push(key.user().clone());
        }
    }
    Ok((keys, None))
}
