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

use engine::{ColumnFamily, Iter, Snapshot};
use types::{Bytes, Cf, KeyRange, TimeStamp, marks::mutant};

use crate::{
    changes::Changes,
    cursor::{is_at, open_iter, replace, split_write_key, view},
    error::Result,
    layout::{Key, stored_range},
    reader::{current_record, user_key},
    write::{Write, WriteKind},
};

/// The result of examining all write records of one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Examined {
    /// The number of records.
    pub records: usize,
    /// The size of the records and their keys.
    pub bytes: usize,
    /// The size of the deletions that remove the key's garbage, or 0 if the key has none.
    pub deletion_bytes: usize,
    /// A lower bound of the next safe point at which the remaining records contain garbage. It is
    /// `None` if at most a single put remains.
    pub due: Option<TimeStamp>,
    /// While the remaining records can contain garbage, one of them has at least this engine
    /// sequence number. That stays true if another leader removes some of them.
    pub sequence: u64,
}

/// Examines keys for garbage at a safe point, and reuses its buffers between keys.
#[derive(Debug)]
pub struct Examiner {
    safe_point: TimeStamp,
    encoded_key: Vec<u8>,
}

/// Predicts when the records of one key, added from the newest to the oldest, contain garbage.
#[derive(Default)]
struct Forecast {
    /// The commit timestamp of the previous record.
    previous_ts: Option<TimeStamp>,
    due: Option<TimeStamp>,
    /// The lowest sequence number of a put. A single put is never garbage, so a scan need not find
    /// this one. It is usually much older than the records that overwrite it.
    first_put: Option<u64>,
    /// The lowest sequence number of the other records.
    sequence: Option<u64>,
}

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
        if write.ingested_by.is_some_and(|ts| ts > self.safe_point) {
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

impl Examiner {
    /// Creates an examiner for `safe_point`.
    pub fn new(safe_point: TimeStamp) -> Examiner {
        Examiner { safe_point, encoded_key: Vec::new() }
    }

    /// Examines the key whose newest write record `records` is at, and moves past that key.
    pub fn examine(&mut self, records: &mut dyn Iter) -> Result<Examined> {
        replace(&mut self.encoded_key, split_write_key(records.key())?.0);
        let mut classifier = Classifier::new(self.safe_point);
        let mut examined = Examined::default();
        let mut all = Forecast::default();
        let mut kept = Forecast::default();
        let mut keeps_all_until = None;

        while is_at(records, &self.encoded_key) {
            let (_, commit_ts) = split_write_key(records.key())?;
            let write = view(records)?;
            let sequence = records.sequence();
            all.add(commit_ts, write.kind, sequence);
            match classifier.classify(commit_ts, &write) {
                Verdict::Keep => kept.add(commit_ts, write.kind, sequence),
                Verdict::KeepAll => keeps_all_until = keeps_all_until.max(write.ingested_by),
                Verdict::Remove | Verdict::RemoveLast => {
                    let deletions = 1 + usize::from(has_long_value(&write));
                    examined.deletion_bytes += deletions * records.key().len();
                }
            }

            examined.records += 1;
            examined.bytes += records.key().len() + records.value().len();
            records.next()?;
        }

        if let Some(until) = keeps_all_until {
            examined.deletion_bytes = 0;
            kept = Forecast { due: all.due.map(|due| due.max(until)), ..all };
        }
        Ok(Examined { due: kept.due, sequence: kept.sequence.unwrap_or(0), ..examined })
    }
}

impl Forecast {
    fn add(&mut self, commit_ts: TimeStamp, kind: WriteKind, mut sequence: u64) {
        // A put becomes garbage when the safe point reaches a newer record. Other records become
        // garbage on their own.
        let newer_ts = self.previous_ts.replace(commit_ts);
        self.due = if kind == WriteKind::Put { newer_ts } else { Some(commit_ts) };

        if kind == WriteKind::Put {
            let Some(first_put) = self.first_put.replace(sequence) else { return };
            self.first_put = Some(first_put.min(sequence));
            sequence = first_put.max(sequence);
        }
        self.sequence = Some(self.sequence.map_or(sequence, |lowest| lowest.min(sequence)));
    }
}

/// Returns whether `write` refers to a value in the `default` column family.
fn has_long_value<V>(write: &Write<V>) -> bool {
    write.kind == WriteKind::Put && write.short_value.is_none()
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
        if has_long_value(write) {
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
    let mut examiner = Examiner::new(safe_point);
    let mut records = open_iter(snapshot, ColumnFamily::Write, &stored_range(range), false)?;
    while records.valid() {
        let key = user_key(Cf::Write, split_write_key(records.key())?.0)?;
        if keys.len() == limit || scanned >= scan_limit {
            return Ok((keys, Some(key.user().clone())));
        }

        let examined = examiner.examine(&mut *records)?;
        scanned += examined.records;
        if examined.deletion_bytes > 0 {
            keys.push(key.user().clone());
        }
    }
    Ok((keys, None))
}
