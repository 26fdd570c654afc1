//! The sorted runs of one column family, and the edits that change them.

use std::ops::RangeInclusive;

use runtime::blocking::is_probing;
use rustc_hash::FxHashSet;
use types::{Bytes, KeyRange, key::successor};

use super::{
    damage::Hole,
    merge::Merge,
    planner::SWEEP_RATIO,
    run::{Run, Slice},
    sst::{Cursor, filter_hash},
    summary::Size,
    table::ScanOptions,
};
use crate::{
    ColumnFamily, Direction, Result, TableStatistics, middle::Chunk, newest, or_if_corrupt,
    should_prefetch,
};

/// The ID of the bottom run.
pub(super) const BOTTOM: u64 = 0;

/// The sorted runs of a column family, oldest first. If several runs hold a key, the entry in the
/// newest run applies.
///
/// The first run is the bottom run. It holds most of the data, and is the only run that may be
/// empty. The other runs are the upper runs.
#[derive(Clone, Debug)]
pub(super) struct Runs {
    runs: Vec<Run>,
    next_id: u64,
    /// Changes whenever the runs change.
    pub(super) revision: u64,
}

impl Runs {
    /// Creates the runs from their slices, oldest run first.
    pub(super) fn new(runs: Vec<Vec<Slice>>) -> Runs {
        let mut runs = runs.into_iter();
        let bottom = Run::new(BOTTOM, runs.next().unwrap_or_default());
        let mut all = Runs { runs: vec![bottom], next_id: BOTTOM + 1, revision: 0 };
        for slices in runs {
            all.push(slices);
        }
        all
    }

    /// Checks the order of the runs, which decides between entries for the same key, and each run.
    pub(super) fn check_invariants(&self) -> Result<(), String> {
        if self.runs.first().is_none_or(|run| run.id != BOTTOM) {
            return Err("the bottom run is missing".to_owned());
        }
        for [older, newer] in self.runs.array_windows() {
            if newer.id <= older.id || newer.id >= self.next_id {
                return Err(format!("run {} is out of order", newer.id));
            }
            if newer.slices.is_empty() {
                return Err(format!("upper run {} is empty", newer.id));
            }
        }

        for run in &self.runs {
            run.check_invariants().map_err(|violation| format!("run {}: {violation}", run.id))?;
        }
        Ok(())
    }

    pub(super) fn all(&self) -> &[Run] {
        &self.runs
    }

    pub(super) fn bottom(&self) -> &Run {
        &self.runs[0]
    }

    pub(super) fn upper(&self) -> &[Run] {
        &self.runs[1..]
    }

    /// Returns the runs whose IDs are in `ids`.
    pub(super) fn select(&self, ids: &RangeInclusive<u64>) -> &[Run] {
        let start = self.runs.partition_point(|run| run.id < *ids.start());
        &self.runs[start..self.runs.partition_point(|run| run.id <= *ids.end())]
    }

    /// Returns the key range of the partitions from the one that contains `first` to the one that
    /// contains `last`. Each slice of the bottom run starts a partition, which extends to the next
    /// slice. The partitions cover the whole key space.
    pub(super) fn partitions_around(&self, first: &[u8], last: &[u8]) -> KeyRange {
        let boundaries = self.bottom().slices.get(1..).unwrap_or_default();
        let after = |key: &[u8]| boundaries.partition_point(|slice| &slice.range.start[..] <= key);
        let start = boundaries[..after(first)].last().map(|slice| slice.range.start.clone());
        let end = boundaries.get(after(last)).map(|slice| slice.range.start.clone());
        KeyRange::new(start.unwrap_or_default(), end.unwrap_or_default())
    }

    pub(super) fn slices(&self) -> impl Iterator<Item = &Slice> {
        self.runs.iter().flat_map(|run| run.slices.iter())
    }

    pub(super) fn statistics(&self) -> TableStatistics {
        let mut statistics = TableStatistics::default();
        let mut seen = FxHashSet::default();

        // An SST can have slices in several runs, but counts only once.
        for run in self.runs.iter().filter(|run| !run.slices.is_empty()) {
            statistics.runs += 1;
            for slice in run.slices.iter() {
                let table = &slice.table;
                if !slice.is_whole() && !seen.insert(table.record.id) {
                    continue;
                }
                statistics.ssts += 1;
                statistics.stale_key_ssts += u64::from(table.has_stale_key());
                statistics.file_bytes += table.file_bytes();
                statistics.data_bytes += table.record.bytes;
            }
        }

        let upper: u64 = self.upper().iter().map(Run::known_bytes).sum();
        statistics.pending_bytes = upper.saturating_sub(self.bottom().known_bytes() / SWEEP_RATIO);
        statistics
    }

    /// Implements [`Snapshot::newest`](crate::Snapshot::newest) for the write column family. Only
    /// searches the runs whose Bloom filters contain `key`.
    pub(super) fn newest(&self, key: &[u8]) -> Result<Option<(u64, Bytes)>> {
        let range = newest::range(key);
        let hash = filter_hash(ColumnFamily::Write, &range.start);
        let mut candidates = Vec::new();
        for run in self.runs.iter().rev() {
            for slice in run.slices_in(&range) {
                if slice.table.may_contain(hash)? {
                    candidates.push((run, slice));
                }
            }
        }
        let as_version = |entry: &Cursor| {
            let version = newest::version_of(key, entry.key())?;
            (!entry.is_tombstone()).then(|| (version, entry.value_bytes()))
        };

        // The first entry is nearly always the result, and a search for it costs much less than a
        // merge. Only a merge reads the blocks of several runs from disk at once.
        if candidates.len() <= 1 || !(should_prefetch() || is_probing()) {
            let mut first: Option<Cursor> = None;
            for (_, slice) in &candidates {
                let entry = slice.first_in(&range)?;
                // Of two entries for the same key, the earlier one is from the newer run.
                first = first.into_iter().chain(entry).min_by(|a, b| a.key().cmp(b.key()));
            }
            let Some(first) = first else { return Ok(None) };
            if let found @ Some(_) = as_version(&first) {
                return Ok(found);
            }
        }

        let mut runs = Vec::from_iter(candidates.iter().rev().map(|(run, _)| Run::clone(run)));
        runs.dedup_by_key(|run| run.id);
        let mut merge = Merge::new(&runs, &range, ScanOptions::cached(Direction::Forward))?;
        while let Some(entry) = merge.entry() {
            if let found @ Some(_) = as_version(entry) {
                return Ok(found);
            }
            merge.advance()?;
        }
        Ok(None)
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let entry = newest_entry(&self.runs, key)?;
        Ok(entry.filter(|entry| !entry.is_tombstone()).map(|entry| entry.value_bytes()))
    }

    /// Like [`get`](Runs::get), for a key that is expected to exist. It skips the filters of the
    /// bottom run, which would only cost memory and disk reads.
    pub(super) fn get_existing(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let mut entry = newest_entry(self.upper(), key)?;
        if entry.is_none()
            && let Some(slice) = self.bottom().find(key)
        {
            entry = slice.table.get_unfiltered(key)?;
        }
        Ok(entry.filter(|entry| !entry.is_tombstone()).map(|entry| entry.value_bytes()))
    }

    /// Adds a new newest run, unless `slices` is empty.
    pub(super) fn push(&mut self, slices: Vec<Slice>) {
        if !slices.is_empty() {
            self.runs.push(Run::new(self.next_id, slices));
            self.next_id += 1;
            self.revision += 1;
        }
    }

    /// Adds the disjoint, sorted `slices` as the newest data. Returns the ranges that were added to
    /// the bottom run.
    ///
    /// At least `bytes_min` bytes of data that overlap no existing key go directly to the bottom
    /// run. An ascending load or a received snapshot is therefore never compacted. This also
    /// applies to parts of a slice.
    pub(super) fn add(&mut self, slices: Vec<Slice>, bytes_min: u64) -> Result<Vec<KeyRange>> {
        let mut upper = Vec::new();
        let mut filled = Vec::new();
        for slice in slices {
            let gaps = if slice.table.size().bytes < bytes_min {
                Vec::new()
            } else if span(&self.runs, &slice.range).is_none() {
                vec![slice.range.clone()]
            } else {
                // An unreadable block may hold any key.
                or_if_corrupt(self.find_gaps(&slice, bytes_min), Vec::new())?
            };

            // The parts that fill gaps go to the bottom run, and the rest to a new upper run.
            for gap in &gaps {
                self.replace(&(BOTTOM..=BOTTOM), gap, std::slice::from_ref(&slice));
            }
            for rest in slice.range.subtract(gaps.clone()) {
                upper.extend(or_if_corrupt(narrow_to_keys(&slice, &rest), slice.clip(&rest))?);
            }
            filled.extend(gaps);
        }

        self.push(upper);
        Ok(filled)
    }

    /// Finds ranges in which the new `slice` has at least `bytes_min` bytes, and no run has a key.
    /// The search costs one seek per `bytes_min` bytes of the slice.
    fn find_gaps(&self, slice: &Slice, bytes_min: u64) -> Result<Vec<KeyRange>> {
        let KeyRange { start: first, end } = &slice.range;
        let mut gaps = Vec::new();
        let mut from = first.clone();
        let mut bytes = 0;

        for chunk in slice.table.summary()?.chunks(&slice.range) {
            if *chunk.last < from {
                continue;
            }
            bytes += chunk.size.bytes;
            if bytes < bytes_min {
                continue;
            }

            // The chunks since `from` form a gap if no existing key lies among them. Widen the gap
            // up to the nearest existing key on each side.
            let before = KeyRange::new(first.clone(), from.clone());
            let after = KeyRange::new(from, end.clone());
            from = successor(chunk.last);
            bytes = 0;
            if has_key(&self.runs, &KeyRange::new(after.start.clone(), from.clone()))? {
                continue;
            }

            let next = first_key(&self.runs, &after, Direction::Forward)?.unwrap_or(after.end);
            let previous = first_key(&self.runs, &before, Direction::Backward)?;
            let start = previous.map_or(before.start, |previous| successor(&previous));
            gaps.push(KeyRange::new(start, next.clone()));
            from = next;
        }
        Ok(gaps)
    }

    /// Replaces the contents of the runs `ids` in `range`. The oldest of these runs receives the
    /// parts of `slices` that are in `range`, and the other runs are left with no data there.
    pub(super) fn replace(
        &mut self,
        ids: &RangeInclusive<u64>,
        range: &KeyRange,
        slices: &[Slice],
    ) {
        let mut slices = Some(slices);
        for run in self.runs.iter_mut().filter(|run| ids.contains(&run.id)) {
            run.replace(range, slices.take().unwrap_or_default());
        }
        self.runs.retain(|run| run.id == BOTTOM || !run.slices.is_empty());
        self.revision += 1;
    }

    /// Returns the data outside `holes`, with the same run IDs and revision.
    pub(super) fn without(&self, holes: &[Hole]) -> Runs {
        let mut runs = self.clone();
        for hole in holes {
            runs.delete_range(&hole.range);
        }
        Runs { revision: self.revision, ..runs }
    }

    /// Deletes all entries in `range`.
    pub(super) fn delete_range(&mut self, range: &KeyRange) {
        self.replace(&(BOTTOM..=u64::MAX), range, &[]);
    }
}

/// Returns the entry for `key` in the newest of `runs` that has one.
pub(super) fn newest_entry(runs: &[Run], key: &[u8]) -> Result<Option<Cursor>> {
    let slices = runs.iter().rev().filter_map(|run| run.find(key));
    slices.map(|slice| slice.table.get(key)).find_map(Result::transpose).transpose()
}

/// Returns the total size of the largest SST that each of `runs` has in `range`. A compaction can
/// hold this much space in inputs that it has almost finished reading.
pub(super) fn largest_files(runs: &[Run], range: &KeyRange) -> u64 {
    let largest =
        |run: &Run| run.slices_in(range).iter().map(|slice| slice.table.file_bytes()).max();
    runs.iter().filter_map(largest).sum()
}

/// Estimates the total size of the entries that `runs` hold in `range`.
pub(super) fn size(runs: &[Run], range: &KeyRange) -> Result<Size> {
    runs.iter().map(|run| run.size(range)).sum()
}

/// Returns the sampled keys of `runs` in `range`, sorted by key.
pub(super) fn samples(runs: &[Run], range: &KeyRange) -> Result<Vec<Chunk>> {
    let mut samples = Vec::new();
    for slice in runs.iter().flat_map(|run| run.slices_in(range)) {
        for chunk in slice.table.summary()?.chunks(&slice.range.intersect(range)) {
            samples.push(Chunk { last: chunk.last.clone(), bytes: chunk.size.bytes });
        }
    }
    samples.sort_by(|a, b| a.last.cmp(&b.last));
    Ok(samples)
}

/// Returns the smallest range that covers all data of `runs` in `range`, or `None` if there is
/// none. The end of the result is bounded.
pub(super) fn span(runs: &[Run], range: &KeyRange) -> Option<KeyRange> {
    let slices = || runs.iter().map(|run| run.slices_in(range));
    let start = slices().filter_map(<[Slice]>::first).map(|first| &first.range.start).min()?;
    let end = slices().filter_map(<[Slice]>::last).map(|last| &last.range.end).max()?;
    Some(KeyRange::new(start.clone(), end.clone()).intersect(range))
}

/// Returns true if any of `runs` has an entry in `range`.
fn has_key(runs: &[Run], range: &KeyRange) -> Result<bool> {
    for run in runs {
        // The range of a whole SST starts at its first key.
        let starts_inside = |slice: &Slice| slice.is_whole() && slice.range.start >= range.start;
        if run.slices_in(range).iter().any(starts_inside)
            || first_key(std::slice::from_ref(run), range, Direction::Forward)?.is_some()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the first key in `direction` that `runs` hold in `range`. The key may have a tombstone.
fn first_key(runs: &[Run], range: &KeyRange, direction: Direction) -> Result<Option<Bytes>> {
    let merge = Merge::new(runs, range, ScanOptions::cached(direction))?;
    Ok(merge.entry().map(|entry| Bytes::copy_from_slice(entry.key())))
}

/// Returns the part of `slice` from its first key in `range` to its last key in `range`, or `None`
/// if it has no key there. Readers would have to search a wider part more often.
fn narrow_to_keys(slice: &Slice, range: &KeyRange) -> Result<Option<Slice>> {
    if *range == slice.range {
        return Ok(Some(slice.clone()));
    }
    let run = [Run::new(BOTTOM, [slice.clone()])];
    let first = first_key(&run, range, Direction::Forward)?;
    let keys = first.zip(first_key(&run, range, Direction::Backward)?);
    Ok(keys.and_then(|(first, last)| slice.clip(&KeyRange::new(first, successor(&last)))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misplaced_and_empty_runs_violate_invariants() {
        let cases: [(&[u64], &str); 5] = [
            (&[], "the bottom run is missing"),
            (&[1], "the bottom run is missing"),
            (&[0, 0], "run 0 is out of order"),
            (&[0, 2], "run 2 is out of order"),
            (&[0, 1], "upper run 1 is empty"),
        ];
        for (ids, violation) in cases {
            let runs = ids.iter().map(|&id| Run::new(id, Vec::new())).collect();
            let runs = Runs { runs, next_id: 2, revision: 0 };
            assert_eq!(runs.check_invariants().unwrap_err(), violation);
        }
    }
}
