//! Lists the keys that were written between two timestamps, for incremental backups.
//!
//! Only keys are listed. The caller fetches their values with a read at the later timestamp, which
//! checks locks. An expiry counts as a deletion at the deadline. The [summaries](crate::Summaries) of
//! earlier scans supply the number of keys in unchanged segments.

use engine::{ColumnFamily, Iter, Snapshot};
use types::{Bytes, Cf, Deadline, KeyRange, TimeStamp, key::successor};

use crate::{
    cursor::{is_at, pass_non_changes, replace, skip_versions, split_write_key, view},
    error::Result,
    layout,
    lock::LockKind,
    reader::{decode_key, decode_lock},
    summaries::{SEGMENT_KEYS, Summary, SummaryView, Walk},
};

/// A page ends after this many keys, even if none of them has changed. A run of skipped segments
/// counts as one key.
const PAGE_KEYS_MAX: usize = 16_384;

/// One page of the keys that changed between two timestamps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Written {
    /// The user keys that were put, deleted, ingested or expired in the interval, or whose lock may
    /// still commit in the interval. Sorted in ascending order.
    pub keys: Vec<Bytes>,
    /// The number of scanned keys that exist and did not change.
    pub others: u64,
    /// The key at which to resume, or `None` at the end of the range.
    pub next: Option<Bytes>,
}

/// Lists up to `limit` user keys in `range` that were written after `since` and at or before
/// `until`. `limit` must not be zero. The GC safe point must not have passed `since`, because GC
/// removes delete records.
///
/// # Errors
/// Returns an error if the engine fails or a record is corrupt.
pub fn written(
    snapshot: &dyn Snapshot,
    summaries: &SummaryView,
    range: &KeyRange,
    since: TimeStamp,
    until: TimeStamp,
    limit: usize,
) -> Result<Written> {
    let mut found = Written::default();
    let stored = layout::stored_range(range);
    let mut locks = snapshot.scan(ColumnFamily::Lock, &stored)?;
    let mut records = snapshot.scan(ColumnFamily::Write, &stored)?;
    if range.is_empty() {
        return Ok(found);
    }

    locks.seek_to_first()?;
    records.seek_to_first()?;
    let can_skip = |summary: &Summary| {
        summary.is_unchanged(since, until) && summary.ingested_by.is_none_or(|ts| ts < since)
    };
    let mut walk = Walk::new(summaries, until, SEGMENT_KEYS);
    let mut key = Vec::new();
    let mut visited = 0;
    while locks.valid() || records.valid() {
        // Visit the smaller key of the two iterators.
        let is_lock_next =
            locks.valid() && (!records.valid() || locks.key() <= split_write_key(records.key())?.0);
        if is_lock_next {
            replace(&mut key, locks.key());
        } else {
            replace(&mut key, split_write_key(records.key())?.0);
        }

        visited += 1;
        if visited > PAGE_KEYS_MAX {
            found.next = Some(decode_key(Cf::Write, &key)?);
            break;
        }

        // Summaries say nothing about locks, so the walk stops at each locked key.
        if is_at(&*records, &key) {
            let end = if locks.valid() { locks.key() } else { &stored.end[..] };
            let skipped = walk.skip(&mut *records, end, |it| !is_lock_next && can_skip(it))?;
            if let Some(summary) = skipped {
                found.others += summary.live_keys;
                continue;
            }
        }

        // A key counts as written if its lock may commit by `until`, or if it changed after
        // `since`.
        let mut is_written = false;
        if is_lock_next {
            let lock = decode_lock(&key, locks.value())?;
            is_written =
                matches!(lock.kind, LockKind::Put | LockKind::Delete) && lock.start_ts <= until;
            locks.next()?;
        }
        let mut exists = false;
        if let Some((visible_at, is_live)) = latest_change(&mut *records, &key, until)? {
            is_written |= visible_at > since;
            exists = is_live;
        }
        skip_versions(&mut *records, &key)?;
        if !is_written {
            found.others += u64::from(exists);
            continue;
        }

        let key = decode_key(Cf::Write, &key)?;
        snapshot.add_response_bytes(key.len())?;
        let next = successor(&key);
        found.keys.push(key);
        if found.keys.len() == limit {
            found.next = Some(next).filter(|next| range.contains(next));
            break;
        }
    }
    Ok(found)
}

/// Finds the newest put or delete of `key` at or below `until`. Returns the lowest timestamp from
/// which every read has had the same result, and whether the key exists. If the key has write
/// records, the iterator must not have passed a put or a delete among them.
fn latest_change(
    records: &mut dyn Iter,
    key: &[u8],
    until: TimeStamp,
) -> Result<Option<(TimeStamp, bool)>> {
    while let Some(commit_ts) = pass_non_changes(records, key)? {
        if commit_ts > until {
            records.seek(&engine::versioned(key, layout::version(until)))?;
            continue;
        }

        let write = view(records)?;
        let ingested = write.ingested_by.map(|ts| TimeStamp(ts.0.saturating_add(1)));
        let expired = write.deadline.map(Deadline::ts).filter(|ts| *ts <= until);
        let visible_at = commit_ts.max(ingested.max(expired).unwrap_or_default());
        return Ok(Some((visible_at, write.is_live_at(until))));
    }
    Ok(None)
}
