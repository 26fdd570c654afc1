//! MVCC garbage collection: decides which versions can be removed.
//!
//! No transaction reads below the *safe point*. For each key, GC finds the newest put or delete at
//! or below the safe point, and keeps that record if it is a put that has not expired by then. GC
//! removes all other records at or below the safe point, including lock and rollback records, with
//! two exceptions:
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

use std::time::Duration;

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

/// One proposal reads at most this many garbage records of a key, or as many as it may delete. Reading
/// all of them for each proposal would take quadratic time, while the key's latch is held.
const WINDOW_RECORDS: usize = 4096;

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
    /// `None` if at most a single put remains, whose end `expiry` describes.
    pub due: Option<TimeStamp>,
    /// While the remaining records can contain garbage, one of them has at least this engine
    /// sequence number. That stays true if another leader removes some of them.
    pub sequence: u64,
    /// The expiry of the key's latest change, if that remains and has a deadline. It is separate
    /// from `due`, because the put may be much older than the records that cause other garbage.
    pub expiry: Option<Expiry>,
}

/// A put that becomes garbage without another write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Expiry {
    /// A lower bound of the safe point at which the put is garbage.
    pub due: TimeStamp,
    /// The time from the put's commit to its deadline.
    pub ttl: Duration,
    /// The put's engine sequence number.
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
    /// The lowest sequence number of a put. A single put is not garbage before its `expiry`, so a
    /// scan need not find this one. It is usually much older than the records that overwrite it.
    first_put: Option<u64>,
    /// The lowest sequence number of the other records.
    sequence: Option<u64>,
    has_change: bool,
    expiry: Option<Expiry>,
}

/// What GC does with a write record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Keep,
    /// Keep all records of the key, whatever their own verdicts.
    KeepAll,
    Remove,
    /// Remove this delete or expired put after the older versions, which would otherwise become
    /// visible again.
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

        if !is_visible {
            Verdict::Remove
        } else if !write.is_live_at(self.safe_point) {
            Verdict::RemoveLast
        } else if mutant!("txn_gc_removes_visible_version") {
            Verdict::Remove
        } else {
            Verdict::Keep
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
            all.add(commit_ts, &write, sequence);
            match classifier.classify(commit_ts, &write) {
                Verdict::Keep => kept.add(commit_ts, &write, sequence),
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
            let expiry = all.expiry.map(|it| Expiry { due: it.due.max(until), ..it });
            kept = Forecast { due: all.due.map(|due| due.max(until)), expiry, ..all };
        }
        let sequence = kept.sequence.unwrap_or(0);
        Ok(Examined { due: kept.due, sequence, expiry: kept.expiry, ..examined })
    }
}

impl Forecast {
    fn add<V>(&mut self, commit_ts: TimeStamp, write: &Write<V>, mut sequence: u64) {
        let expiry = write.deadline.map(|deadline| Expiry {
            due: deadline.ts().max(commit_ts),
            ttl: deadline.remaining(commit_ts),
            sequence,
        });
        if write.is_change() && !self.has_change {
            self.has_change = true;
            self.expiry = expiry;
        }

        // A put becomes garbage when the safe point reaches a newer record or the put's deadline.
        // Other records become garbage on their own.
        let newer_ts = self.previous_ts.replace(commit_ts);
        self.due = match write.kind {
            WriteKind::Put => newer_ts.map(|ts| expiry.map_or(ts, |expiry| expiry.due.min(ts))),
            _ => Some(commit_ts),
        };

        if write.kind == WriteKind::Put {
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
    while garbage.len() < WINDOW_RECORDS.max(limit)
        && let Some((commit_ts, write)) = current_record(records.as_ref(), found)?
    {
        match classifier.classify(commit_ts, &write) {
            Verdict::Keep => {}
            Verdict::KeepAll => return Ok(true),
            Verdict::Remove => garbage.push((commit_ts, write)),
            Verdict::RemoveLast => last = Some((commit_ts, write)),
        }
        found = records.next()?;
    }

    // The newest put or delete hides the older versions, so it stays until they are all gone.
    let is_complete = !found;
    for (commit_ts, write) in garbage.iter().rev().chain(last.iter().filter(|_| is_complete)) {
        if changes.len() >= limit {
            return Ok(false);
        }
        if has_long_value(write) {
            changes.delete_value(key, write.start_ts);
        }
        changes.delete_write(key, *commit_ts);
    }
    Ok(is_complete)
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
