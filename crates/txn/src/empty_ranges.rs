//! Remembers runs of deleted or expired keys, so that scans can skip them until GC removes them. A queue
//! would otherwise step over every finished job to find the next one.
//!
//! A *segment* is a range of the `write` column family that a scan has found empty: every record is at
//! or below the scan's timestamp, and no key exists. That stays true at later timestamps until a record
//! is added. The applier therefore cuts each written key out of its segment, before the engine has the
//! record. That covers late commits, ingests and flashbacks. A snapshot clears its whole range.
//!
//! Segments say nothing about locks, which a scan always checks. They do not belong to a region, and a
//! split or a merge changes no record.
//!
//! A record may have been added between a scan's snapshot and its report. A new segment is therefore
//! only *watched*. A scan confirms it if its snapshot has all writes from before the watch began.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Included, Unbounded},
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
};

use types::{Bytes, KeyRange, TimeStamp, marks::mutant, sync::Mutex};

use crate::layout;

/// The limits on the number of segments and on their bounds. Together they allow about 4 MiB.
const SEGMENTS_MAX: usize = 2048;
const KEY_BYTES_MAX: usize = 1024;

/// Adjacent segments are joined once they are this old. A joined segment has the later timestamp, which
/// would be too high for the transactions that are still running.
const JOIN_AGE_MS: u64 = 2000;

/// The empty ranges of a store.
#[derive(Debug, Default)]
pub struct EmptyRanges {
    segments: Mutex<Segments>,
    /// Lets the applier skip the lock on a store without segments.
    has_segments: AtomicBool,
    /// The numbers of the applier's batches that have started, and that are in the engine.
    started: AtomicU64,
    finished: AtomicU64,
    /// The highest timestamp of any report.
    newest_ts: AtomicU64,
    /// Whether any report has had an expired key.
    has_expired: AtomicBool,
}

/// A read's access to the empty ranges.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Hints<'a> {
    ranges: &'a EmptyRanges,
    batches: u64,
}

/// Disjoint segments, by their first key. No bound is between two versions of a key.
#[derive(Debug, Default)]
struct Segments(BTreeMap<Bytes, Segment>);

#[derive(Clone, Debug)]
struct Segment {
    end: Bytes,
    state: State,
    /// The timestamp of the last read that needed the segment.
    used_at: TimeStamp,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// No batch after this one has written to the segment.
    WatchedAfter(u64),
    /// Reads at this timestamp or a later one find no key.
    EmptySince(TimeStamp),
}

impl EmptyRanges {
    /// Returns the number of batches that every later snapshot contains.
    pub fn batches(&self) -> u64 {
        self.finished.load(SeqCst)
    }

    /// Returns the hints for a read that has called [`EmptyRanges::batches`] before its snapshot.
    pub fn hints(&self, batches: u64) -> Hints<'_> {
        Hints { ranges: self, batches }
    }

    /// Reports a write record that is about to be added.
    pub fn before_put(&self, stored_key: &[u8]) {
        self.start_batch();
        if !self.has_segments.load(SeqCst) || mutant!("txn_scan_skips_rewritten_keys") {
            return;
        }

        let mut segments = self.segments.lock();
        if segments.containing(stored_key).is_some() {
            let key = layout::split_version(stored_key).map_or(stored_key, |(key, _)| key);
            segments
                .remove(&KeyRange::new(Bytes::copy_from_slice(key), engine::past_versions(key)));
        }
    }

    /// Reports that a range of stored keys was replaced, before any read uses the new data.
    pub fn on_replaced(&self, range: &KeyRange) {
        self.start_batch();
        let is_outside = |start: &Bytes, segment: &mut Segment| {
            !range.overlaps(&KeyRange::new(start.clone(), segment.end.clone()))
        };
        self.segments.lock().0.retain(is_outside);
    }

    /// Reports that the engine has all changes that were reported so far.
    pub fn finish_batch(&self) {
        self.finished.store(self.started.load(SeqCst), SeqCst);
    }

    fn start_batch(&self) {
        if self.started.load(SeqCst) == self.finished.load(SeqCst) {
            self.started.fetch_add(1, SeqCst);
        }
    }
}

impl Hints<'_> {
    /// Returns a timestamp at which every skipped segment was empty. It stands in for the timestamp
    /// of a read at `TimeStamp::MAX`.
    pub(crate) fn newest_ts(&self) -> TimeStamp {
        TimeStamp(self.ranges.newest_ts.load(SeqCst))
    }

    /// Announces that the next report has an expired key.
    pub(crate) fn note_expired(&self) {
        self.ranges.has_expired.store(true, SeqCst);
    }

    /// Returns whether a segment may have expired keys. A read at `TimeStamp::MAX` must not skip
    /// those, because it ignores the locks of some renewals that can commit below the deadline.
    pub(crate) fn may_hide_expired(&self) -> bool {
        self.ranges.has_expired.load(SeqCst)
    }

    /// Returns the nearest range in scan order that a read at `ts` may skip. It may contain `key`.
    pub(crate) fn next(&self, key: &[u8], ts: TimeStamp, reverse: bool) -> Option<KeyRange> {
        let mut segments = self.ranges.segments.lock();
        let first = segments.containing(key).map(|(start, _)| start.clone());
        let first = Included(first.as_deref().unwrap_or(key));
        let candidates: &mut dyn Iterator<Item = _> = if reverse {
            &mut segments.0.range_mut::<[u8], _>((Unbounded, first)).rev()
        } else {
            &mut segments.0.range_mut::<[u8], _>((first, Unbounded))
        };

        let mut found: Option<KeyRange> = None;
        for (start, segment) in candidates.filter(|(_, it)| it.is_empty_at(ts)) {
            match &mut found {
                None => found = Some(KeyRange::new(start.clone(), segment.end.clone())),
                Some(range) if range.end == start => range.end = segment.end.clone(),
                Some(range) if range.start == segment.end => range.start = start.clone(),
                Some(_) => break,
            }
            let now = if ts == TimeStamp::MAX { self.newest_ts() } else { ts };
            segment.used_at = segment.used_at.max(now);
        }
        found
    }

    /// Records that a read at `ts` has found no key and no later record in `range`.
    pub(crate) fn report(&self, range: &KeyRange, ts: TimeStamp) {
        if ts == TimeStamp::MAX || range.start.len().max(range.end.len()) > KEY_BYTES_MAX {
            return;
        }

        self.ranges.newest_ts.fetch_max(ts.0, SeqCst);

        // Either the applier sees the flag, or this thread sees the applier's batch.
        let mut segments = self.ranges.segments.lock();
        self.ranges.has_segments.store(true, SeqCst);
        let watched = State::WatchedAfter(self.ranges.started.load(SeqCst));

        let mut known = segments.remove(range).into_iter().peekable();
        let mut start = range.start.clone();
        while start < range.end {
            let mut segment = match known.next_if(|(next, _)| *next == start) {
                Some((_, segment)) => segment,
                None => {
                    let end = known.peek().map_or(&range.end, |(next, _)| next).clone();
                    Segment { end, state: watched, used_at: ts }
                }
            };
            if matches!(segment.state, State::WatchedAfter(batch) if batch <= self.batches) {
                segment.state = State::EmptySince(ts);
            }

            let end = segment.end.clone();
            segments.insert(start, segment, ts);
            start = end;
        }
        segments.evict();
    }
}

impl Segments {
    fn containing(&mut self, key: &[u8]) -> Option<(&Bytes, &mut Segment)> {
        let last = self.0.range_mut::<[u8], _>((Unbounded, Included(key))).next_back();
        last.filter(|(_, segment)| *key < segment.end)
    }

    /// Adds a segment, or joins it to the previous one if both are old at the time `now`.
    fn insert(&mut self, start: Bytes, segment: Segment, now: TimeStamp) {
        let old = TimeStamp::compose(now.physical_ms().saturating_sub(JOIN_AGE_MS), 0);
        if let Some((_, left)) =
            self.0.range_mut::<Bytes, _>((Unbounded, Excluded(&start))).next_back()
            && left.end == start
            && let (State::EmptySince(one), State::EmptySince(other)) = (left.state, segment.state)
            && one.max(other) <= old
        {
            *left = Segment { state: State::EmptySince(one.max(other)), ..segment };
            return;
        }
        self.0.insert(start, segment);
    }

    /// Removes and returns the parts of segments that are in the bounded `range`.
    fn remove(&mut self, range: &KeyRange) -> Vec<(Bytes, Segment)> {
        self.split_at(&range.start);
        self.split_at(&range.end);
        let bounds = range.start.clone()..range.end.clone();
        let removed = self.0.extract_if(bounds, |_, _| true).collect();
        self.evict();
        removed
    }

    /// Ensures that no segment spans `key`.
    fn split_at(&mut self, key: &Bytes) {
        let Some((start, left)) = self.containing(key).filter(|(start, _)| *start != key) else {
            return;
        };
        if key.len() > KEY_BYTES_MAX {
            let start = start.clone();
            self.0.remove(&start);
            return;
        }

        let right = left.clone();
        left.end = key.clone();
        self.0.insert(key.clone(), right);
    }

    /// Drops the less recently used half of the segments if there are too many.
    fn evict(&mut self) {
        if self.0.len() > SEGMENTS_MAX {
            let mut all: Vec<_> = std::mem::take(&mut self.0).into_iter().collect();
            all.sort_by_key(|(_, segment)| segment.used_at);
            self.0 = all.into_iter().rev().take(SEGMENTS_MAX / 2).collect();
        }
    }
}

impl Segment {
    fn is_empty_at(&self, ts: TimeStamp) -> bool {
        matches!(self.state, State::EmptySince(since) if since <= ts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_bounded_and_a_used_segment_stays() {
        let ranges = EmptyRanges::default();
        let hints = ranges.hints(0);
        let queue = KeyRange::new("a", "b");
        hints.report(&queue, TimeStamp(1));

        for ts in (2..5000).map(TimeStamp) {
            hints.report(&KeyRange::new(format!("k{}a", ts.0), format!("k{}b", ts.0)), ts);
            assert_eq!(hints.next(b"a", ts, false), Some(queue.clone()));
            assert!(ranges.segments.lock().0.len() <= SEGMENTS_MAX);
        }

        ranges.on_replaced(&KeyRange::new("a1", ""));
        assert_eq!(hints.next(b"a", TimeStamp::MAX, false), None);
    }
}
