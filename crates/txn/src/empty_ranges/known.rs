//! The segments and exceptions of [`EmptyRanges`](super::EmptyRanges), within a memory budget.

use std::{
    collections::BTreeMap,
    ops::Bound::{self, Excluded, Included, Unbounded},
};

use engine::past_versions;
use types::{Bytes, KeyRange, TimeStamp};

use super::{Absence, Skip};
use crate::{Read, Write, WriteKind, layout};

/// The memory budget. With keys of 32 bytes, it allows 50,000 exceptions or 25,000 segments.
const BYTES_MAX: usize = 8 << 20;

/// The memory that a stored key needs besides its bytes. A segment stores two keys.
const KEY_OVERHEAD_BYTES: usize = 128;

/// Absences are combined once they are this old. The result has the later timestamp, which would be too
/// high for the transactions that are still running.
const JOIN_AGE_MS: u64 = 2000;

/// What scans have reported, and what the applier has written there since.
#[derive(Debug, Default)]
pub(super) struct Known {
    /// Disjoint segments, by their first key. No bound is between two versions of a key.
    segments: BTreeMap<Bytes, Segment>,
    /// By encoded key. Each exception is inside a segment.
    exceptions: Exceptions,
    segment_bytes: usize,
    /// The highest timestamp of any read, report or record so far.
    now: TimeStamp,
    /// The number of lookups and reports so far.
    uses: u64,
}

#[derive(Clone, Debug)]
struct Segment {
    end: Bytes,
    state: State,
    /// The highest commit timestamp of the records that were added to the segment.
    newest_ts: TimeStamp,
    /// The value of [`Known::uses`] at the last use.
    used: u64,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// The keys of all puts after this batch are exceptions.
    WatchedAfter(u64),
    /// The absence holds for all keys but the exceptions.
    Empty(Absence),
}

#[derive(Debug, Default)]
struct Exceptions {
    by_key: BTreeMap<Box<[u8]>, Exception>,
    bytes: usize,
}

/// A key that was put into a segment.
#[derive(Debug, Default)]
struct Exception {
    /// The highest commit timestamp and the last batch of its puts.
    put_ts: TimeStamp,
    put_batch: u64,
    /// The reads that see none of those puts, if there are any such reads.
    absence: Option<Absence>,
}

impl Known {
    /// Notes a write record of the applier's `batch`.
    pub(super) fn add_record(&mut self, stored_key: &[u8], record: &[u8], batch: u64) {
        let Some((_, segment)) = containing(&mut self.segments, stored_key) else { return };
        let (Some((key, commit_ts)), Ok(write)) =
            (layout::split_version(stored_key), Write::view(record))
        else {
            // Scans must find the record, and report it as corrupt.
            let key = Bytes::copy_from_slice(stored_key);
            return self.forget(&KeyRange::new(key, past_versions(stored_key)));
        };
        segment.newest_ts = segment.newest_ts.max(commit_ts);
        self.now = self.now.max(commit_ts);

        match write.kind {
            WriteKind::Put => {
                let end = write.deadline.map(|deadline| deadline.ts().max(commit_ts));
                let absence = end.map(|since| Absence { since, batch, has_expired: true });
                self.exceptions.add_put(key, commit_ts, batch, absence);
                self.evict();
            }
            WriteKind::Delete => {
                if let Some(exception) = self.exceptions.by_key.get_mut(key)
                    && commit_ts >= exception.put_ts
                {
                    exception.absence =
                        Some(Absence { since: commit_ts, batch, has_expired: false });
                }
            }
            WriteKind::Lock | WriteKind::Rollback => {}
        }
    }

    /// Notes that a scan whose snapshot has `batches` batches has found the `absence` in `range`.
    pub(super) fn add_report(&mut self, range: &KeyRange, absence: Absence, batches: u64) {
        self.now = self.now.max(absence.since);
        self.uses += 1;

        // A key can also disappear without a record, for example in a range deletion.
        for (_, exception) in self.exceptions.by_key.range_mut::<[u8], _>(bounds(range)) {
            let is_known = exception.absence.is_some_and(|known| known.since <= absence.since);
            if exception.put_batch <= batches && !is_known {
                exception.absence = Some(absence);
            }
        }

        self.split_at(&range.start);
        self.split_at(&range.end);
        let mut start = range.start.clone();
        while start < range.end {
            let mut segment = self.remove(&start).unwrap_or_else(|| {
                let next = self.segments.range(start.clone()..range.end.clone()).next();
                let end = next.map_or(&range.end, |(next, _)| next).clone();
                let state = State::WatchedAfter(absence.batch);
                Segment { end, state, newest_ts: TimeStamp::ZERO, used: 0 }
            });
            segment.used = self.uses;
            if matches!(segment.state, State::WatchedAfter(batch) if batch <= batches) {
                segment.state = State::Empty(absence);
            }

            let end = segment.end.clone();
            self.insert_or_join(start, segment);
            start = end;
        }
        self.evict();
    }

    /// Returns the first part of `range`, in scan order, that `read` may skip. Its snapshot has `batches`
    /// batches.
    pub(super) fn next(
        &mut self,
        range: &KeyRange,
        read: &Read<'_>,
        batches: u64,
        reverse: bool,
    ) -> Option<Skip> {
        let ts = read.version;
        if ts != TimeStamp::MAX {
            self.now = self.now.max(ts);
        }
        self.uses += 1;
        let old = ago(self.now, JOIN_AGE_MS);

        let mut found: Option<Skip> = None;
        for (start, segment) in directed(overlapping(&mut self.segments, range), reverse) {
            let mut part = range.intersect(&KeyRange::new(start.clone(), segment.end.clone()));
            let is_adjacent =
                |skip: &Skip| skip.range.end == part.start || skip.range.start == part.end;
            if !found.as_ref().is_none_or(is_adjacent) {
                break;
            }

            // A newer deletion is a conflict for some reads, which must therefore see it.
            let may_conflict = read.checks_for_newer() && segment.newest_ts > ts;
            let mut absence = match segment.state {
                State::Empty(absence) if absence.holds(ts, batches) && !may_conflict => absence,
                _ => {
                    let edge = if reverse { part.start } else { part.end };
                    let range = KeyRange::new(edge.clone(), edge);
                    return found.or(Some(Skip { range, ..Skip::default() }));
                }
            };
            segment.used = self.uses;

            // The part ends at the first exception that may exist.
            let mut has_old = false;
            let mut is_cut = false;
            let exceptions = self.exceptions.by_key.range::<[u8], _>(bounds(&part));
            for (key, exception) in directed(exceptions, reverse) {
                if let Some(ended) = exception.absence.filter(|it| it.holds(ts, batches)) {
                    absence = absence.and(ended);
                    has_old |= ended.since <= old;
                    continue;
                }

                if reverse {
                    part.start = past_versions(key);
                } else {
                    part.end = Bytes::copy_from_slice(key);
                }
                is_cut = true;
                break;
            }
            if has_old {
                self.exceptions.fold(&part, segment, old);
            }

            let skip = Skip { range: part, absence, newest_ts: segment.newest_ts };
            found = Some(match found {
                Some(earlier) => join(earlier, skip),
                None => skip,
            });
            if is_cut {
                break;
            }
        }
        found
    }

    /// Drops the segments that overlap `range`.
    pub(super) fn forget(&mut self, range: &KeyRange) {
        if range.is_empty() {
            return;
        }
        let starts = overlapping(&mut self.segments, range).map(|(start, _)| start.clone());
        for start in starts.collect::<Vec<_>>() {
            self.drop_segment(start);
        }
    }

    /// Frees at least a quarter of the budget if it is exceeded.
    fn evict(&mut self) {
        if self.bytes() <= BYTES_MAX {
            return;
        }

        // Folding costs only the running transactions their hints, so try that first.
        for age_ms in [JOIN_AGE_MS, 0] {
            for (start, segment) in &mut self.segments {
                let range = KeyRange::new(start.clone(), segment.end.clone());
                self.exceptions.fold(&range, segment, ago(self.now, age_ms));
            }
            if self.bytes() <= BYTES_MAX / 4 * 3 {
                return;
            }
        }

        // A segment that has filled up with keys goes first, and then the least recently used ones.
        let rank = |(start, segment): (&Bytes, &Segment)| {
            let range = KeyRange::new(start.clone(), segment.end.clone());
            let exceptions = self.exceptions.by_key.range::<[u8], _>(bounds(&range));
            let bytes: usize = exceptions.map(|(key, _)| key_bytes(key)).sum();
            (bytes < BYTES_MAX / 4, segment.used, range.start)
        };
        let mut ranks: Vec<_> = self.segments.iter().map(rank).collect();
        ranks.sort_unstable();
        for (_, _, start) in ranks {
            if self.bytes() <= BYTES_MAX / 4 * 3 {
                break;
            }
            self.drop_segment(start);
        }
    }

    fn bytes(&self) -> usize {
        self.segment_bytes + self.exceptions.bytes
    }

    /// Ensures that no segment spans `key`.
    fn split_at(&mut self, key: &Bytes) {
        let spanning = containing(&mut self.segments, key).map(|(start, _)| start.clone());
        if let Some(start) = spanning.filter(|start| start != key)
            && let Some(right) = self.remove(&start)
        {
            self.insert(start, Segment { end: key.clone(), ..right.clone() });
            self.insert(key.clone(), right);
        }
    }

    /// Adds a segment, or joins it to the previous one if both are old.
    fn insert_or_join(&mut self, mut start: Bytes, mut segment: Segment) {
        if let Some((left_start, left)) = self.segments.range(..start.clone()).next_back()
            && left.end == start
            && let (State::Empty(one), State::Empty(other)) = (left.state, segment.state)
            && one.and(other).since <= ago(self.now, JOIN_AGE_MS)
        {
            segment.state = State::Empty(one.and(other));
            segment.newest_ts = segment.newest_ts.max(left.newest_ts);
            start = left_start.clone();
            self.remove(&start);
        }
        self.insert(start, segment);
    }

    fn insert(&mut self, start: Bytes, segment: Segment) {
        self.segment_bytes += key_bytes(&start) + key_bytes(&segment.end);
        let replaced = self.segments.insert(start, segment);
        assert!(replaced.is_none(), "segments should be disjoint");
    }

    /// Removes a segment, but not its exceptions.
    fn remove(&mut self, start: &Bytes) -> Option<Segment> {
        let segment = self.segments.remove(start)?;
        self.segment_bytes -= key_bytes(start) + key_bytes(&segment.end);
        Some(segment)
    }

    fn drop_segment(&mut self, start: Bytes) {
        if let Some(segment) = self.remove(&start) {
            self.exceptions.remove_if(&KeyRange::new(start, segment.end), |_| true);
        }
    }
}

impl Exceptions {
    /// Notes a put at `commit_ts`. `absence` describes its expiry.
    fn add_put(&mut self, key: &[u8], commit_ts: TimeStamp, batch: u64, absence: Option<Absence>) {
        let exception = self.by_key.entry(key.into()).or_insert_with(|| {
            self.bytes += key_bytes(key);
            Exception::default()
        });

        // A put below a newer record is not necessarily hidden, because a range deletion may have
        // removed that record.
        exception.absence = if commit_ts >= exception.put_ts {
            absence
        } else {
            exception.absence.zip(absence).map(|(one, other)| one.and(other))
        };
        exception.put_ts = exception.put_ts.max(commit_ts);
        exception.put_batch = batch;
    }

    /// Folds the exceptions in `range` that have ended by `ts` into their `segment`.
    fn fold(&mut self, range: &KeyRange, segment: &mut Segment, ts: TimeStamp) {
        let State::Empty(absence) = &mut segment.state else { return };
        self.remove_if(range, |exception| {
            let ended = exception.absence.filter(|ended| ended.since <= ts);
            *absence = ended.map_or(*absence, |ended| absence.and(ended));
            ended.is_some()
        });
    }

    fn remove_if(&mut self, range: &KeyRange, mut is_removed: impl FnMut(&Exception) -> bool) {
        let keys = Box::<[u8]>::from(&range.start[..])..Box::from(&range.end[..]);
        for (key, _) in self.by_key.extract_if(keys, |_, exception| is_removed(exception)) {
            self.bytes -= key_bytes(&key);
        }
    }
}

/// Returns the union of two adjacent ranges to skip.
fn join(one: Skip, other: Skip) -> Skip {
    let start = one.range.start.min(other.range.start);
    Skip {
        range: KeyRange::new(start, one.range.end.max(other.range.end)),
        absence: one.absence.and(other.absence),
        newest_ts: one.newest_ts.max(other.newest_ts),
    }
}

fn containing<'a>(
    segments: &'a mut BTreeMap<Bytes, Segment>,
    key: &[u8],
) -> Option<(&'a Bytes, &'a mut Segment)> {
    let last = segments.range_mut::<[u8], _>((Unbounded, Included(key))).next_back();
    last.filter(|(_, segment)| *key < segment.end)
}

/// Returns the segments that overlap the non-empty `range`.
fn overlapping<'a>(
    segments: &'a mut BTreeMap<Bytes, Segment>,
    range: &KeyRange,
) -> impl DoubleEndedIterator<Item = (&'a Bytes, &'a mut Segment)> + use<'a> {
    let first = containing(segments, &range.start).map_or(&range.start, |(start, _)| start);
    let range = KeyRange::new(first.clone(), range.end.clone());
    segments.range_mut::<[u8], _>(bounds(&range))
}

fn bounds(range: &KeyRange) -> (Bound<&[u8]>, Bound<&[u8]>) {
    let end = if range.end.is_empty() { Unbounded } else { Excluded(&range.end[..]) };
    (Included(&range.start[..]), end)
}

fn directed<T>(
    mut items: impl DoubleEndedIterator<Item = T>,
    reverse: bool,
) -> impl Iterator<Item = T> {
    std::iter::from_fn(move || if reverse { items.next_back() } else { items.next() })
}

fn key_bytes(key: &[u8]) -> usize {
    key.len() + KEY_OVERHEAD_BYTES
}

fn ago(now: TimeStamp, ms: u64) -> TimeStamp {
    match ms {
        0 => now,
        _ => TimeStamp::compose(now.physical_ms().saturating_sub(ms), 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Key;

    fn range(start: &str, end: &str) -> KeyRange {
        layout::stored_range(&KeyRange::new(start.to_owned(), end.to_owned()))
    }

    fn report(known: &mut Known, range: &KeyRange) {
        known.add_report(range, Absence { since: TimeStamp(1), batch: 0, has_expired: false }, 0);
    }

    fn add(known: &mut Known, key: String, kind: WriteKind, ts: u64) {
        let record = Write::new(kind, TimeStamp(ts)).encode();
        known.add_record(&Key::new(key).at(TimeStamp(ts)), &record, 0);
        assert!(known.bytes() <= BYTES_MAX);
    }

    fn first_skip(known: &mut Known, range: &KeyRange) -> Option<KeyRange> {
        known.next(range, &Read::at(TimeStamp::MAX), 0, false).map(|skip| skip.range)
    }

    #[test]
    fn memory_is_bounded_and_a_used_segment_stays() {
        let mut known = Known::default();
        let queue = range("a", "b");
        report(&mut known, &queue);

        for number in 0..40_000 {
            report(&mut known, &range(&format!("k{number}/a"), &format!("k{number}/b")));
            assert_eq!(first_skip(&mut known, &queue), Some(queue.clone()));
            assert!(known.bytes() <= BYTES_MAX);
        }

        known.forget(&range("a1", ""));
        assert_eq!((first_skip(&mut known, &queue), known.bytes()), (None, 0));
    }

    #[test]
    fn finished_keys_never_evict_a_segment_but_live_keys_evict_their_own() {
        let mut known = Known::default();
        let queue = range("a", "b");
        let table = range("t", "u");
        report(&mut known, &queue);
        report(&mut known, &table);

        for number in 1..100_000 {
            add(&mut known, format!("a{number}"), WriteKind::Put, 2 * number);
            add(&mut known, format!("a{number}"), WriteKind::Delete, 2 * number + 1);
        }
        assert_eq!(first_skip(&mut known, &table), Some(table.clone()));

        for number in 0..100_000 {
            add(&mut known, format!("t{number}"), WriteKind::Put, 300_000);
        }
        assert_eq!(first_skip(&mut known, &table), None);
        assert_eq!(first_skip(&mut known, &queue), Some(queue));
    }
}
