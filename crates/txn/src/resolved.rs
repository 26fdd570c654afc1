//! Finds the locks that hold back the resolved timestamp of a store's regions.
//!
//! A commit timestamp is either fetched from the TSO after the prewrite, or chosen above `max_ts`.
//! So once `max_ts` has been raised to a TSO timestamp, only transactions that already hold locks
//! can still commit at or below that timestamp. To find all of these locks, first check the
//! in-memory locks ([`Concurrency::pending_locks`](crate::Concurrency::pending_locks)), then scan
//! the locks in a snapshot.

use std::collections::BTreeMap;

use engine::{ColumnFamily, Snapshot};
use types::{Bytes, Cf, KeyRange, TimeStamp, codec::DecodeError, marks::mutant};

use crate::{
    error::{Error, Result},
    lock::Lock,
    pipelined::CommitBounds,
};

/// Returns the regions whose locks may commit at or below `ts`. Each entry holds the region's range
/// and the timestamp up to which none of the region's locks can commit. Only the locks in the
/// encoded key range `within` are scanned.
///
/// The callback `region` maps an encoded key to the range of its region, and to a flag that says
/// whether to scan that region. If the callback returns `None`, the key is treated as a single-key
/// range. `bounds` can show that a pipelined transaction commits later than its locks say.
pub fn held_back(
    snapshot: &dyn Snapshot,
    within: &KeyRange,
    ts: TimeStamp,
    bounds: &CommitBounds,
    mut region: impl FnMut(&[u8]) -> Option<(KeyRange, bool)>,
) -> Result<Vec<(KeyRange, TimeStamp)>> {
    let mut held_ranges = Vec::new();
    if mutant!("txn_resolved_ts_ignores_locks") {
        return Ok(held_ranges);
    }

    let bounds = bounds.to_map();
    let mut locks = snapshot.iter(ColumnFamily::Lock, within)?;
    let mut valid = locks.seek_to_first()?;
    while valid {
        let (range, should_scan) =
            region(locks.key()).unwrap_or_else(|| (KeyRange::point(locks.key()), true));
        if !should_scan {
            valid = !range.end.is_empty() && locks.seek(&range.end)?;
            continue;
        }

        // Find the lowest bound among the region's locks.
        let mut until = ts;
        while valid && range.contains(locks.key()) {
            if let Some(bound) = lock_bound(locks.key(), locks.value(), &bounds)? {
                until = until.min(bound);
            }
            valid = locks.next()?;
        }
        if until < ts {
            held_ranges.push((range, until));
        }
    }
    Ok(held_ranges)
}

/// Returns the timestamp up to which an encoded lock cannot commit, or `None` if the lock does not
/// change its key's value.
pub(crate) fn lock_bound(
    key: &[u8],
    lock: &[u8],
    announced: &BTreeMap<TimeStamp, TimeStamp>,
) -> Result<Option<TimeStamp>> {
    let corrupt =
        |source| Error::Corrupt { cf: Cf::Lock, key: Bytes::copy_from_slice(key), source };
    let Some(mut until) = Lock::not_committed_until(lock).map_err(corrupt)? else {
        return Ok(None);
    };

    if let Some(start_ts) = Lock::pipelined_start_ts(lock)
        && let Some(&min_commit_ts) = announced.get(&start_ts)
    {
        until = until.max(not_committed_until(start_ts, min_commit_ts));
    }
    Ok(Some(until))
}

/// Returns the timestamp up to which a lock with the given `start_ts` and `min_commit_ts` is
/// guaranteed not to commit.
pub(crate) fn not_committed_until(start_ts: TimeStamp, min_commit_ts: TimeStamp) -> TimeStamp {
    // A commit timestamp is always above `start_ts` and at least `min_commit_ts`.
    start_ts.max(TimeStamp(min_commit_ts.0.saturating_sub(1)))
}

/// The result of [`Lock::not_committed_until`].
pub(crate) type NotCommittedUntil = std::result::Result<Option<TimeStamp>, DecodeError>;
