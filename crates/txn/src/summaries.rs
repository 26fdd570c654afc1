//! Remembers what scans have found in key ranges, so that the change feed and incremental backups
//! read only the parts that have changed since.
//!
//! A *segment* is a range of the `write` column family. Its [`Summary`] describes the newest version
//! of each key, and stays true until a record changes. The applier therefore drops the segment of
//! each such record, before the engine has the change. Segments do not belong to a region, and say
//! nothing about locks. They are only in memory.
//!
//! A record may have changed between a scan's snapshot and its report. A new segment is then only
//! *watched*. A later scan adds the summary if its snapshot has all writes from before the watch began.

mod walk;

use std::{
    collections::BTreeMap,
    mem,
    ops::{
        AddAssign,
        Bound::{Included, Unbounded},
    },
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
};

use types::{
    Bytes, Cf, KeyRange, Modify, TimeStamp,
    changes::Digest,
    marks::{mutant, sometimes},
    sync::Mutex,
};

pub(crate) use self::walk::{SEGMENT_KEYS, Walk};

/// The memory for all segments. It holds about 4 million short keys before segments are joined.
const MEMORY_BYTES_MAX: usize = if cfg!(test) { 16 << 10 } else { 8 << 20 };

/// The approximate memory of a segment besides its bounds, including the slack in a B-tree.
const SEGMENT_BYTES: usize = 192;

/// The number of segments that one lookup adds up. The applier waits for a lookup.
const LOOKUP_SEGMENTS_MAX: usize = 1024;

/// The summaries of a store.
#[derive(Debug, Default)]
pub struct Summaries {
    segments: Mutex<Segments>,
    /// Lets the applier skip the lock on a store without segments.
    has_segments: AtomicBool,
    /// The numbers of the applier's batches that have started, and that are in the engine.
    started: AtomicU64,
    finished: AtomicU64,
    /// The number of ranges that were replaced outside a batch.
    replaced: AtomicU64,
}

/// The access to the summaries for one snapshot.
#[derive(Clone, Debug)]
pub struct SummaryView {
    summaries: Arc<Summaries>,
    /// The snapshot has at least this many batches.
    batches: u64,
    replaced: u64,
}

/// What a read finds in some keys at any timestamp in `from..horizon`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    /// The timestamp of the last change or expiry.
    pub(crate) from: TimeStamp,
    /// The earliest deadline of the live keys, or the maximum timestamp.
    pub(crate) horizon: TimeStamp,
    /// The highest [`Write::ingested_by`](crate::Write::ingested_by).
    pub(crate) ingested_by: Option<TimeStamp>,
    pub(crate) live_keys: u64,
    pub(crate) digest: Digest,
}

/// Disjoint segments, by their first key. No bound is between two versions of a key.
#[derive(Debug, Default)]
struct Segments {
    by_start: BTreeMap<Bytes, Segment>,
    bytes: usize,
}

#[derive(Clone, Debug)]
struct Segment {
    end: Bytes,
    /// No batch after this one has changed the segment.
    batch: u64,
    /// `None` while the segment is only watched.
    summary: Option<Summary>,
    /// The number of reported segments that were joined into this one.
    parts: usize,
}

impl Summaries {
    /// Returns the view for a snapshot that the caller takes afterwards.
    pub fn view(self: &Arc<Summaries>) -> SummaryView {
        SummaryView {
            summaries: Arc::clone(self),
            batches: self.finished.load(SeqCst),
            replaced: self.replaced.load(SeqCst),
        }
    }

    /// Reports changes that the applier is about to write.
    pub fn before_write(&self, changes: &[Modify]) {
        if !changes.iter().any(is_in_write_cf) {
            return;
        }
        if self.started.load(SeqCst) == self.finished.load(SeqCst) {
            self.started.fetch_add(1, SeqCst);
        }
        if !self.has_segments.load(SeqCst) {
            return;
        }

        let mut segments = self.segments.lock();
        for change in changes.iter().filter(|change| is_in_write_cf(change)) {
            match change {
                Modify::Put { .. } if mutant!("feed_summary_outlives_commit") => {}
                Modify::Put { key, .. } | Modify::Delete { key, .. } => {
                    segments.remove_at(key);
                }
                Modify::DeleteRange { range, .. } => segments.remove(range),
            }
        }
        self.has_segments.store(!segments.by_start.is_empty(), SeqCst);
    }

    /// Reports that the engine has all changes that were passed to [`Summaries::before_write`].
    pub fn finish_batch(&self) {
        self.finished.store(self.started.load(SeqCst), SeqCst);
    }

    /// Reports that a range of stored keys was replaced or deleted in another way. The caller must
    /// not let a feed read the new data before this call.
    pub fn on_replaced(&self, range: &KeyRange) {
        let mut segments = self.segments.lock();
        self.replaced.fetch_add(1, SeqCst);
        segments.remove(range);
    }
}

impl SummaryView {
    /// Adds up the adjacent segments from `start` for as long as `accepts` accepts them. Returns
    /// their summary and their end.
    fn lookup(
        &self,
        start: &[u8],
        accepts: impl Fn(&Summary, &[u8]) -> bool,
    ) -> Option<(Summary, Bytes)> {
        let segments = self.summaries.segments.lock();
        if self.is_outdated() {
            return None;
        }

        let mut sum = Summary::EMPTY;
        let mut end: Option<&Bytes> = None;
        let following = segments.by_start.range::<[u8], _>((Included(start), Unbounded));
        for (next, segment) in following.take(LOOKUP_SEGMENTS_MAX) {
            let is_adjacent = next[..] == *end.map_or(start, |end| &end[..]);
            let summary = segment.summary.filter(|_| is_adjacent && segment.batch <= self.batches);
            let Some(summary) = summary.filter(|it| accepts(it, &segment.end)) else { break };
            sum += summary;
            end = Some(&segment.end);
        }
        end.map(|end| (sum, end.clone()))
    }

    /// Records what the snapshot has in the bounded `range`.
    fn report(&self, range: KeyRange, summary: Summary) {
        let mut segments = self.summaries.segments.lock();
        if self.is_outdated() {
            return;
        }

        // Either the applier sees the flag, or this thread sees the applier's batch.
        self.summaries.has_segments.store(true, SeqCst);
        let mut batch = self.summaries.started.load(SeqCst);

        let covering = segments.remove_at(&range.start).filter(|old| old.end >= range.end);
        segments.remove(&range);
        if let Some(old) = covering {
            batch = old.batch;
            if old.end > range.end {
                segments.insert(range.end.clone(), Segment { summary: None, ..old });
            }
        }

        let summary = (batch <= self.batches).then_some(summary);
        if summary.is_none() {
            sometimes!("feed: a write races with a summary");
        }
        segments.insert(range.start, Segment { end: range.end, batch, summary, parts: 1 });
        if segments.bytes > MEMORY_BYTES_MAX {
            segments.shrink();
        }
    }

    /// Returns whether the snapshot may precede a replacement. The caller must hold the lock.
    fn is_outdated(&self) -> bool {
        self.summaries.replaced.load(SeqCst) != self.replaced
    }
}

impl Summary {
    pub(crate) const EMPTY: Summary = Summary {
        from: TimeStamp::ZERO,
        horizon: TimeStamp::MAX,
        ingested_by: None,
        live_keys: 0,
        digest: Digest(0),
    };

    /// Returns whether no key changes or expires in `(since, until]`.
    pub(crate) fn is_unchanged(&self, since: TimeStamp, until: TimeStamp) -> bool {
        self.from <= since && until < self.horizon
    }
}

impl AddAssign for Summary {
    fn add_assign(&mut self, other: Summary) {
        self.from = self.from.max(other.from);
        self.horizon = self.horizon.min(other.horizon);
        self.ingested_by = self.ingested_by.max(other.ingested_by);
        self.live_keys += other.live_keys;
        self.digest = self.digest + other.digest;
    }
}

impl Segments {
    fn insert(&mut self, start: Bytes, segment: Segment) {
        self.bytes += segment.bytes(&start);
        let old = self.by_start.insert(start, segment);
        assert!(old.is_none(), "segments should not overlap");
    }

    /// Removes and returns the segment that contains `key`.
    fn remove_at(&mut self, key: &[u8]) -> Option<Segment> {
        let last = self.by_start.range::<[u8], _>((Unbounded, Included(key))).next_back();
        let start = last.filter(|(_, segment)| *key < segment.end[..])?.0.clone();
        let segment = self.by_start.remove(&start)?;
        self.bytes -= segment.bytes(&start);
        Some(segment)
    }

    /// Removes the segments that overlap `range`.
    fn remove(&mut self, range: &KeyRange) {
        self.remove_at(&range.start);
        while let Some((start, _)) = self.by_start.range::<Bytes, _>(&range.start..).next()
            && range.contains(start)
        {
            self.remove_at(&start.clone());
        }
    }

    /// Joins the smaller segments with their neighbours, which at least halves a gapless run. Drops
    /// all segments if they are too scattered for that.
    fn shrink(&mut self) {
        let old = mem::take(self).by_start;
        let parts: usize = old.values().map(|segment| segment.parts).sum();
        let parts_max = 4 * parts.div_ceil(old.len());

        let mut joined: Vec<(Bytes, Segment)> = Vec::new();
        for (start, segment) in old {
            match joined.last_mut() {
                Some((_, last))
                    if last.end == start
                        && last.parts + segment.parts <= parts_max
                        && last.summary.is_some() == segment.summary.is_some() =>
                {
                    last.append(segment);
                }
                _ => joined.push((start, segment)),
            }
        }

        let bytes = joined.iter().map(|(start, segment)| segment.bytes(start)).sum();
        if bytes <= MEMORY_BYTES_MAX / 4 * 3 {
            *self = Segments { by_start: joined.into_iter().collect(), bytes };
        }
    }
}

impl Segment {
    fn bytes(&self, start: &[u8]) -> usize {
        SEGMENT_BYTES + start.len() + self.end.len()
    }

    fn append(&mut self, next: Segment) {
        if let Some((sum, next)) = self.summary.as_mut().zip(next.summary) {
            *sum += next;
        }
        self.end = next.end;
        self.batch = self.batch.max(next.batch);
        self.parts += next.parts;
    }
}

fn is_in_write_cf(change: &Modify) -> bool {
    let (Modify::Put { cf, .. } | Modify::Delete { cf, .. } | Modify::DeleteRange { cf, .. }) =
        change;
    *cf == Cf::Write
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE_KEY: Summary = Summary { live_keys: 1, ..Summary::EMPTY };

    fn live_keys(view: &SummaryView, start: &str) -> Option<u64> {
        view.lookup(start.as_bytes(), |_, _| true).map(|(summary, _)| summary.live_keys)
    }

    fn put(key: &'static str) -> Modify {
        Modify::Put { cf: Cf::Write, key: key.into(), value: Bytes::new() }
    }

    #[test]
    fn change_drops_only_its_own_segment() {
        let range = KeyRange::new("b1", "c");
        for change in [
            put("b1"),
            Modify::Delete { cf: Cf::Write, key: "b".into() },
            Modify::DeleteRange { cf: Cf::Write, range },
        ] {
            let summaries = Arc::<Summaries>::default();
            for (start, end) in [("a", "b"), ("b", "c"), ("c", "d")] {
                summaries.view().report(KeyRange::new(start, end), ONE_KEY);
            }
            summaries.before_write(&[Modify::Delete { cf: Cf::Lock, key: "b".into() }]);
            assert_eq!(live_keys(&summaries.view(), "a"), Some(3));

            summaries.before_write(&[change]);
            let found = ["a", "b", "c"].map(|start| live_keys(&summaries.view(), start));
            assert_eq!(found, [Some(1), None, Some(1)]);
        }
    }

    #[test]
    fn summary_needs_a_snapshot_with_all_earlier_batches() {
        let summaries = Arc::<Summaries>::default();
        summaries.before_write(&[put("a1")]);
        let old = summaries.view();
        summaries.finish_batch();
        old.report(KeyRange::new("a", "b"), ONE_KEY);
        assert_eq!(live_keys(&summaries.view(), "a"), None);

        // Writes to other keys do not delay the second report.
        let new = summaries.view();
        summaries.before_write(&[put("z")]);
        new.report(KeyRange::new("a", "b"), ONE_KEY);
        assert_eq!(live_keys(&new, "a"), Some(1));
        assert_eq!(live_keys(&old, "a"), None);
    }

    #[test]
    fn snapshot_from_before_a_replacement_neither_reports_nor_skips() {
        let summaries = Arc::<Summaries>::default();
        let old = summaries.view();
        old.report(KeyRange::new("a", "b"), ONE_KEY);
        summaries.on_replaced(&KeyRange::new("a1", ""));
        old.report(KeyRange::new("a", "b"), ONE_KEY);
        assert_eq!(live_keys(&summaries.view(), "a"), None);

        summaries.view().report(KeyRange::new("a", "b"), ONE_KEY);
        assert_eq!(live_keys(&old, "a"), None);
    }

    #[test]
    fn memory_is_bounded_and_adjacent_segments_keep_their_sum() {
        for (step, expected) in [(1, Some(5000)), (2, None)] {
            let summaries = Arc::<Summaries>::default();
            for number in (0..5000).map(|number| step * number) {
                let range = KeyRange::new(format!("{number:05}"), format!("{:05}", number + 1));
                summaries.view().report(range, ONE_KEY);
                assert!(summaries.segments.lock().bytes <= MEMORY_BYTES_MAX);
            }
            assert_eq!(live_keys(&summaries.view(), "00000"), expected);
        }
    }
}
