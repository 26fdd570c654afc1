//! What earlier scans know about each key range, and its stored format.
//!
//! Invariant: a key that has garbage at time `t` has a record whose sequence number is at least
//! [`Mark::scan_from`]`(t)`. Lowering any number in a mark preserves the invariant. Marks can
//! therefore be merged to bound their size, and losing an update only costs a longer scan. The
//! one exception is an expired put with a long TTL, which `garbage.rs` may schedule a little late.

use std::{
    collections::BTreeMap,
    mem,
    ops::Bound::{Excluded, Unbounded},
};

use engine::{ColumnFamily, Snapshot, WriteBatch};
use raftstore::state::{meta_key, payload, record};
use types::{
    Bytes, Cf, KeyRange, RegionId,
    codec::{DecodeError, Writer},
    marks::mutant,
};

use super::{Garbage, Page};

/// The kinds of garbage, and the key kinds of their stored marks.
const KINDS: [(Garbage, u8); 4] = [
    (Garbage::Versions, 0x15),
    (Garbage::Expired(Cf::Default), 0x16),
    (Garbage::Expired(Cf::Lock), 0x17),
    (Garbage::Expired(Cf::Write), 0x18),
];

/// The maximum number of pending groups in a mark. Separate groups keep a new key with a short TTL
/// from causing a scan of old keys with long TTLs.
const PENDING_MAX: usize = 4;

/// The maximum encoded size of a range, without its start key.
const RANGE_BYTES: usize = 4 + 8 + 1 + 16 * PENDING_MAX;

/// The maximum encoded size of the marks of one kind: about 2,000 ranges with 50-byte keys.
const MAP_BYTES_MAX: usize = if cfg!(test) { 1 << 10 } else { 256 << 10 };

/// What is known about the garbage of a key range. The default mark requires a full scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mark {
    /// Every record below this sequence number has been examined.
    checked: u64,
    /// The examined keys that will have garbage, by ascending `sequence` and descending `due`.
    pending: Vec<Pending>,
}

/// A group of keys that have no garbage before `due`, and that a scan from `sequence` finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pending {
    sequence: u64,
    due: u64,
}

/// The marks of a store.
#[derive(Debug, Default)]
pub(crate) struct Marks(BTreeMap<Garbage, RangeMap>);

/// The marks for one kind of garbage.
#[derive(Debug, Default)]
struct RangeMap {
    /// Each mark applies from its key up to the next key. Earlier keys have the default mark.
    starts: BTreeMap<Bytes, Mark>,
    /// An upper bound of the encoded size of `starts`.
    bytes: usize,
    /// Whether storing the map would save work after a restart.
    is_dirty: bool,
}

impl Mark {
    /// Returns the sequence number from which a scan finds all garbage at time `now`.
    pub(super) fn scan_from(&self, now: u64) -> u64 {
        let due = self.pending.iter().filter(|pending| pending.due <= now);
        due.map(|pending| pending.sequence).fold(self.checked, u64::min)
    }

    /// Returns the earliest time at which an examined key may have garbage.
    pub(crate) fn next_due(&self) -> Option<u64> {
        self.pending.last().map(|pending| pending.due)
    }

    /// Returns the initial mark for a scan from `since`, in a snapshot with the sequence number
    /// `checked`. It keeps the groups that the scan may not find again.
    pub(super) fn rescanned(mut self, since: u64, checked: u64) -> Mark {
        self.pending
            .retain(|pending| pending.sequence < since && !mutant!("gc_forgets_skipped_keys"));
        Mark { checked, ..self }
    }

    /// Records a key that has garbage from time `due`, and that a scan from `sequence` finds.
    pub(super) fn add_pending(&mut self, sequence: u64, due: u64) {
        let new = Pending { sequence: sequence.min(self.checked), due };
        if self.pending.iter().any(|pending| pending.covers(new)) {
            return;
        }
        self.pending.retain(|pending| !new.covers(*pending));
        self.pending.push(new);
        self.pending.sort_unstable_by_key(|pending| pending.sequence);

        // Merge the two groups whose due times are closest.
        let groups = &mut self.pending;
        if groups.len() > PENDING_MAX
            && let Some(at) =
                (1..groups.len()).min_by_key(|&at| groups[at - 1].due - groups[at].due)
        {
            groups[at - 1].due = groups.remove(at).due;
        }
    }

    /// Makes this mark valid for the range of `other` too.
    fn merge(&mut self, other: &Mark) {
        self.checked = self.checked.min(other.checked);
        for pending in &other.pending {
            self.add_pending(pending.sequence, pending.due);
        }
    }
}

impl Pending {
    fn covers(self, other: Pending) -> bool {
        self.sequence <= other.sequence && self.due <= other.due
    }
}

impl Marks {
    /// Loads the stored marks. Unusable marks are dropped, because a full scan rebuilds them.
    pub(crate) fn load(snapshot: &dyn Snapshot) -> engine::Result<Marks> {
        let mut marks = Marks::default();
        for (garbage, kind) in KINDS {
            let key = meta_key(RegionId(0), kind);
            let Some(stored) = snapshot.get(ColumnFamily::Meta, &key)? else { continue };
            let map = RangeMap::decode(&stored, snapshot.sequence()).unwrap_or_else(|error| {
                tracing::warn!(?garbage, %error, "ignoring stored scan marks; scanning all data");
                RangeMap { is_dirty: true, ..RangeMap::default() }
            });
            marks.0.insert(garbage, map);
        }
        Ok(marks)
    }

    /// Returns a batch that stores the marks that have changed since the last call.
    pub(crate) fn take_changes(&mut self) -> WriteBatch {
        let mut batch = WriteBatch::new();
        for (garbage, kind) in KINDS {
            if let Some(map) = self.0.get_mut(&garbage)
                && mem::take(&mut map.is_dirty)
            {
                batch.put(ColumnFamily::Meta, meta_key(RegionId(0), kind), map.encode());
            }
        }
        batch
    }

    /// Returns the first part of `range` that has a single mark, and that mark.
    pub(crate) fn first_part(&self, garbage: Garbage, range: &KeyRange) -> (KeyRange, Mark) {
        let Some(map) = self.0.get(&garbage) else { return (range.clone(), Mark::default()) };
        let end = map.next_start(range).unwrap_or_else(|| range.end.clone());
        (KeyRange { start: range.start.clone(), end }, map.at(&range.start))
    }

    /// Records a page whose garbage has been deleted.
    pub(crate) fn record(&mut self, garbage: Garbage, page: &Page) {
        // An engine that does not track changes always needs a full scan.
        if page.mark.checked == 0 || page.range.is_empty() {
            return;
        }

        // Storing the marks advances the engine's sequence number. If that alone made them dirty,
        // an idle store would never stop writing.
        let map = self.0.entry(garbage).or_default();
        let old = map.at(&page.range.start);
        map.is_dirty |= page.records > 0 || old.checked == 0 || old.pending != page.mark.pending;

        map.set(&page.range, page.mark.clone());
        while map.bytes > MAP_BYTES_MAX && map.starts.len() > 1 {
            map.halve();
        }
    }
}

impl RangeMap {
    fn at(&self, key: &Bytes) -> Mark {
        let entry = self.starts.range::<Bytes, _>(..=key).next_back();
        entry.map(|(_, mark)| mark.clone()).unwrap_or_default()
    }

    /// Returns the first start key strictly inside `range`.
    fn next_start(&self, range: &KeyRange) -> Option<Bytes> {
        let (start, _) =
            self.starts.range::<Bytes, _>((Excluded(&range.start), Unbounded)).next()?;
        range.contains(start).then(|| start.clone())
    }

    fn set(&mut self, range: &KeyRange, mark: Mark) {
        let following = self.at(&range.end);
        while let Some(start) = self.next_start(range) {
            self.remove(&start);
        }

        self.insert(&range.start, mark);
        if !range.end.is_empty() {
            self.insert(&range.end, following);
        }
    }

    /// Starts a range at `start`, or extends the previous range if it has the same mark.
    fn insert(&mut self, start: &Bytes, mark: Mark) {
        self.remove(start);
        if self.at(start) != mark {
            self.bytes += RANGE_BYTES + start.len();
            self.starts.insert(start.clone(), mark);
        }
    }

    fn remove(&mut self, start: &Bytes) -> Option<Mark> {
        let mark = self.starts.remove(start)?;
        self.bytes -= RANGE_BYTES + start.len();
        Some(mark)
    }

    /// Merges half of the ranges into their predecessors. Prefers neighbours whose scans reach
    /// about equally far back, and otherwise takes every second range.
    fn halve(&mut self) {
        let neighbours = self.starts.values().zip(self.starts.iter().skip(1));
        let mut boundaries = Vec::new();
        for (index, (previous, (start, mark))) in neighbours.enumerate() {
            let distance = previous.scan_from(u64::MAX).abs_diff(mark.scan_from(u64::MAX));
            boundaries.push((distance, index % 2, start.clone()));
        }
        boundaries.sort_unstable();
        boundaries.truncate(self.starts.len() / 2);

        for (_, _, start) in boundaries {
            if let Some(mark) = self.remove(&start)
                && let Some((_, previous)) = self.starts.range_mut(..start).next_back()
            {
                previous.merge(&mark);
            }
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::with_capacity(self.bytes);
        for (start, mark) in &self.starts {
            writer.bytes(start).u64(mark.checked).u8(mark.pending.len() as u8);
            for pending in &mark.pending {
                writer.u64(pending.sequence).u64(pending.due);
            }
        }
        record(&writer.finish())
    }

    /// Decodes the map of an engine whose current sequence number is `sequence`.
    fn decode(bytes: &[u8], sequence: u64) -> Result<RangeMap, DecodeError> {
        let mut reader = payload(bytes)?;
        let mut map = RangeMap::default();
        while reader.remaining() > 0 {
            let start = reader.owned()?;
            let mut mark = Mark { checked: reader.u64()?, pending: Vec::new() };
            if mark.checked > sequence {
                return Err(DecodeError::Invalid("scan mark: ahead of the engine"));
            }
            for _ in 0..reader.u8()? {
                mark.add_pending(reader.u64()?, reader.u64()?);
            }
            map.insert(&start, mark);
        }
        Ok(map)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_matches_golden_bytes() {
        let mut map = RangeMap::default();
        let mark = Mark { checked: 7, pending: vec![Pending { sequence: 5, due: 9 }] };
        map.set(&KeyRange::new("k", ""), mark);

        let golden = b"\0\0\0\x01k\0\0\0\0\0\0\0\x07\x01\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x09";
        assert_eq!(map.encode(), record(golden));
        assert_eq!(RangeMap::decode(&map.encode(), 7).unwrap().starts, map.starts);
        assert!(RangeMap::decode(&map.encode(), 6).is_err(), "the mark is ahead of the engine");
    }

    #[test]
    fn merged_marks_are_bounded_and_scan_at_least_as_far_back() {
        let range = |n: u64| KeyRange::new(format!("{n:03}"), format!("{:03}", n + 1));
        let mut marks = Marks::default();
        for n in 0..500 {
            let pending = vec![Pending { sequence: n + 1, due: 1000 - n }];
            marks.record(Garbage::Versions, &Page::new(range(n), Mark { checked: 9000, pending }));
        }

        assert!(marks.0[&Garbage::Versions].encode().len() <= MAP_BYTES_MAX);
        for n in 0..500 {
            let (_, mark) = marks.first_part(Garbage::Versions, &range(n));
            assert!(mark.scan_from(1000 - n) <= n + 1);
        }
    }
}
