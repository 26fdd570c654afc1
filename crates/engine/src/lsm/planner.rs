//! Decides what to compact next in one column family.
//!
//! There are two kinds of compaction. A *tier compaction* combines upper runs, to bound the number
//! of runs that a read has to search. A *cleanup* rewrites one key range to reclaim space. A range
//! needs a cleanup if:
//!
//! - it has many tombstones relative to values,
//! - it is the next range in a sweep that moves the upper runs into the bottom run,
//! - it is what remains of an SST whose other keys were deleted or moved, or
//! - it consists of many small slices.
//!
//! The thresholds depend on the [`Load`]. A busy engine tolerates more garbage, in order to write
//! less.

use std::{
    collections::{BTreeMap, HashSet},
    ops::RangeInclusive,
};

use types::{Bytes, KeyRange};

use super::{
    run::{Run, Slice},
    runs::{self, BOTTOM, Runs},
};
use crate::{ColumnFamily, Options, Result};

/// The upper runs are swept into the bottom run while they exceed its size divided by this number.
/// The ratio bounds the space that overwritten values occupy.
const SWEEP_RATIO: u64 = 5;

/// The number of new runs that may interrupt a tier compaction, and the number of small runs that
/// start one.
const TIER_RUNS_MIN: usize = 4;

/// The number of adjacent small slices in the bottom run that are rewritten as one.
const SMALL_SLICES_MIN: usize = 8;

const ALL_RUNS: RangeInclusive<u64> = BOTTOM..=u64::MAX;

/// Whether the engine has recently flushed a full write buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Load {
    Busy,
    Quiet,
}

/// A compaction: the merge of adjacent runs within a key range. It is executed in steps, and each
/// step advances the start of the range.
#[derive(Clone, Debug)]
pub(super) struct Job {
    /// The IDs of the runs to merge.
    pub(super) runs: RangeInclusive<u64>,
    /// The keys that remain to be merged.
    pub(super) range: KeyRange,
}

impl Job {
    /// Returns a job that merges all runs in `range`, or `None` if the range has no data.
    pub(super) fn all_runs(runs: &Runs, range: &KeyRange) -> Option<Job> {
        runs::span(runs.all(), range).map(|range| Job { runs: ALL_RUNS, range })
    }

    fn single_run(run: &Run, slices: &[Slice]) -> Option<Job> {
        let (start, end) = (slices.first()?.range.start.clone(), slices.last()?.range.end.clone());
        Some(Job { runs: run.id..=run.id, range: KeyRange::new(start, end) })
    }

    pub(super) fn is_done(&self, runs: &Runs) -> bool {
        runs::span(runs.select(&self.runs), &self.range).is_none()
    }
}

/// The compaction policy of one column family, and its unfinished jobs.
#[derive(Debug)]
pub(super) struct Planner {
    cf: ColumnFamily,
    options: Options,
    /// The unfinished tier compactions. Each one covers newer runs than its predecessor, and runs
    /// first.
    tiers: Vec<Job>,
    cleanup: Option<Job>,
    /// Whether the last step belonged to a tier compaction. The two kinds of job take turns.
    was_tier: bool,
    /// The key at which the sweep continues.
    sweep_from: Bytes,
    /// Ranges that had many tombstones when they were last checked.
    suspects: Vec<KeyRange>,
    /// The SSTs whose tombstones have been checked, and the load at the time of the check.
    checked: (HashSet<u64>, Load),
}

impl Planner {
    pub(super) fn new(cf: ColumnFamily, options: &Options) -> Planner {
        Planner {
            cf,
            options: options.clone(),
            tiers: Vec::new(),
            cleanup: None,
            was_tier: false,
            sweep_from: Bytes::new(),
            suspects: Vec::new(),
            checked: (HashSet::new(), Load::Busy),
        }
    }

    /// Returns the job whose next step should run, or `None` if no compaction is due.
    pub(super) fn next(&mut self, runs: &Runs, load: Load) -> Result<Option<&mut Job>> {
        self.tiers.retain(|job| !job.is_done(runs));
        self.tiers.extend(self.plan_tier(runs, load)?);
        self.cleanup.take_if(|job| job.is_done(runs));
        if self.cleanup.is_none() {
            self.cleanup = self.plan_cleanup(runs, load)?;
        }
        self.was_tier = !self.tiers.is_empty() && (!self.was_tier || self.cleanup.is_none());
        Ok(if self.was_tier { self.tiers.last_mut() } else { self.cleanup.as_mut() })
    }

    fn plan_tier(&self, runs: &Runs, load: Load) -> Result<Option<Job>> {
        let newest_taken = self.tiers.last().map_or(BOTTOM, |job| *job.runs.end());
        let free = runs.select(&(newest_taken + 1..=u64::MAX));
        let sizes = free.iter().map(|run| Ok(run.size(&KeyRange::all())?.bytes));
        let sizes = sizes.collect::<Result<Vec<u64>>>()?;
        let being_merged = |job: &Job| runs.select(&job.runs).len() - 1;
        let count = runs.upper().len() - self.tiers.iter().map(being_merged).sum::<usize>();
        let has_too_many = upper_runs_max(self.cf, runs, load, &self.options) < count
            && (self.tiers.is_empty() || TIER_RUNS_MIN <= free.len());
        // Frequent syncs create small runs, which are cheap to merge early.
        let small = count_fitting(sizes.iter().rev().copied(), self.options.sst_bytes / 8);
        let skipped = match has_too_many {
            true => 0,
            false if TIER_RUNS_MIN <= small => free.len() - small,
            false => return Ok(None),
        };
        let window = best_window(&sizes[skipped..]);
        let window = &free[skipped..][window];
        let ids = window[0].id..=window[window.len() - 1].id;
        Ok(runs::span(window, &KeyRange::all()).map(|range| Job { runs: ids, range }))
    }

    fn plan_cleanup(&mut self, runs: &Runs, load: Load) -> Result<Option<Job>> {
        if let Some(job) = self.plan_tombstones(runs, load)? {
            return Ok(Some(job));
        }
        if let Some(job) = self.plan_sweep(runs, load)? {
            return Ok(Some(job));
        }
        // A tier compaction is about to free its partly read inputs, so do not rewrite them.
        if !self.tiers.is_empty() {
            return Ok(None);
        }
        match self.plan_remnant(runs, load)? {
            None => self.plan_small_slices(runs),
            job => Ok(job),
        }
    }

    /// Returns the amount of garbage that is too small to be worth a cleanup.
    fn slack(&self, load: Load) -> u64 {
        match load {
            Load::Busy => 4 * self.options.memtable_bytes,
            Load::Quiet => self.options.sst_bytes / 128,
        }
    }

    /// Finds a range in which tombstones delete a large share of the values. Only new tombstones
    /// can create such a range, so each SST is checked once per change of load.
    fn plan_tombstones(&mut self, runs: &Runs, load: Load) -> Result<Option<Job>> {
        if self.suspects.is_empty() {
            let (checked, checked_load) =
                std::mem::replace(&mut self.checked, (HashSet::new(), load));
            for slice in runs.slices().filter(|slice| 0 < slice.table.size().tombstones) {
                let id = slice.table.record.id;
                self.checked.0.insert(id);
                if checked_load == load && checked.contains(&id) {
                    continue;
                }
                let chunks = slice.table.summary()?.chunks(&slice.range);
                for chunk in chunks.filter(|chunk| 0 < chunk.size.tombstones) {
                    let first = chunk.after.max(&slice.range.start);
                    self.suspects.push(partitions_around(runs.bottom(), first, chunk.last));
                }
            }
            // Sort in descending order, so that the ranges are popped in key order.
            self.suspects.sort_by(|a, b| (&b.start, &b.end).cmp(&(&a.start, &a.end)));
            self.suspects.dedup();
        }
        let values_per_tombstone = if load == Load::Busy { 2 } else { 10 };
        while let Some(range) = self.suspects.pop() {
            let size = runs::size(runs.all(), &range)?;
            if 0 < size.tombstones && size.values <= values_per_tombstone * size.tombstones {
                return Ok(Job::all_runs(runs, &range));
            }
        }
        Ok(None)
    }

    /// Picks the next partition to merge into the bottom run. The sweep cycles through the key
    /// space, so it reaches each partition when that partition has the most upper data. It skips
    /// partitions that have less than half of the average share of upper data.
    fn plan_sweep(&mut self, runs: &Runs, load: Load) -> Result<Option<Job>> {
        let (bottom, all) = (runs.bottom(), KeyRange::all());
        let (lower, upper) = (bottom.size(&all)?.bytes, runs::size(runs.upper(), &all)?.bytes);
        if upper <= (lower / SWEEP_RATIO).max(self.slack(load)) {
            return Ok(None);
        }
        for _ in 0..bottom.slices.len().max(1) {
            let range = partitions_around(bottom, &self.sweep_from, &self.sweep_from);
            self.sweep_from = range.end.clone();
            let gain = u128::from(runs::size(runs.upper(), &range)?.bytes);
            let cost = u128::from(bottom.size(&range)?.bytes);
            if 0 < gain && cost * u128::from(upper) <= 2 * gain * u128::from(lower) {
                return Ok(Job::all_runs(runs, &range));
            }
        }
        Ok(None)
    }

    /// Finds the SST with the most space outside its slices, and rewrites one of these slices. The
    /// SST is deleted once all of its slices have been rewritten.
    fn plan_remnant(&self, runs: &Runs, load: Load) -> Result<Option<Job>> {
        let (all, mut remnants) = (KeyRange::all(), BTreeMap::new());
        for run in runs.all() {
            for slice in run.slices.iter().filter(|slice| !slice.is_whole()) {
                let total = slice.table.summary()?.total().bytes;
                let (_, _, unused) =
                    remnants.entry(slice.table.record.id).or_insert((run, slice, total));
                *unused -= slice.size(&all)?.bytes;
            }
        }
        let unused: u64 = remnants.values().map(|(_, _, unused)| unused).sum();
        if load == Load::Busy
            && unused <= runs::size(runs.all(), &all)?.bytes / 10 + self.slack(load)
        {
            return Ok(None);
        }
        let wasteful = remnants.into_values().filter(|(_, slice, unused)| {
            slice.table.summary().is_ok_and(|summary| summary.total().bytes <= 4 * unused)
        });
        Ok(wasteful.max_by_key(|(_, _, unused)| *unused).and_then(|(run, slice, _)| {
            let from = run.slices_in(&KeyRange::new(slice.range.start.clone(), ""));
            let id = slice.table.record.id;
            let count = from.iter().take_while(|next| next.table.record.id == id).count();
            Job::single_run(run, &from[..count])
        }))
    }

    /// Finds adjacent slices in the bottom run that are small enough to share one SST.
    fn plan_small_slices(&self, runs: &Runs) -> Result<Option<Job>> {
        let bottom = runs.bottom();
        let sizes = bottom.slices.iter().map(|slice| Ok(slice.size(&KeyRange::all())?.bytes));
        let sizes = sizes.collect::<Result<Vec<u64>>>()?;
        Ok((0..sizes.len()).find_map(|start| {
            let count = count_fitting(sizes[start..].iter().copied(), self.options.sst_bytes);
            let slices = &bottom.slices[start..start + count];
            Job::single_run(bottom, slices).filter(|_| SMALL_SLICES_MIN <= count)
        }))
    }
}

/// Returns the number of upper runs above which a tier compaction starts.
///
/// The default column family holds the large values, so it gains most from fewer rewrites. It is
/// also mostly read with point lookups, which Bloom filters keep cheap. The other column families
/// are read with seeks, which open every run.
pub(super) fn upper_runs_max(
    cf: ColumnFamily,
    runs: &Runs,
    load: Load,
    options: &Options,
) -> usize {
    let wanted = if cf == ColumnFamily::Default && load == Load::Busy { 10 } else { 4 };
    // An iterator holds one block of each run in memory, and a large value makes a large block.
    let slices = runs.upper().iter().flat_map(|run| run.slices.iter());
    let block_bytes = slices.map(|slice| slice.table.block_bytes()).max().unwrap_or(0);
    (options.memtable_bytes / block_bytes.max(1)).clamp(2, wanted) as usize
}

/// Returns the key range of the partitions from the one that contains `first` to the one that
/// contains `last`. Each slice of the bottom run starts a partition, which extends to the next
/// slice. The partitions cover the whole key space.
fn partitions_around(bottom: &Run, first: &[u8], last: &[u8]) -> KeyRange {
    let boundaries = bottom.slices.get(1..).unwrap_or_default();
    let after = |key: &[u8]| boundaries.partition_point(|slice| &slice.range.start[..] <= key);
    let start = boundaries[..after(first)].last().map(|slice| slice.range.start.clone());
    let end = boundaries.get(after(last)).map(|slice| slice.range.start.clone());
    KeyRange::new(start.unwrap_or_default(), end.unwrap_or_default())
}

/// Returns how many of the leading `sizes` add up to at most `limit`.
fn count_fitting(sizes: impl Iterator<Item = u64>, limit: u64) -> usize {
    let totals = sizes.scan(0, |total, size| {
        *total += size;
        Some(*total)
    });
    totals.take_while(|total| *total <= limit).count()
}

/// Picks at least two adjacent runs to merge, given the sizes of the runs.
///
/// The best choice grows the run that an average input byte belongs to by the largest factor,
/// because a byte then needs the fewest rewrites to reach a run of any given size. The logarithm of
/// that factor is the entropy of the sizes. Many runs of similar size have the highest entropy.
fn best_window(sizes: &[u64]) -> RangeInclusive<usize> {
    let entropy = |window: &RangeInclusive<usize>| -> f64 {
        let sizes = || sizes[window.clone()].iter().map(|size| (*size).max(1) as f64);
        let total: f64 = sizes().sum();
        sizes().map(|size| size / total * (total / size).ln()).sum()
    };
    let windows = (1..sizes.len()).flat_map(|last| (0..last).map(move |first| first..=last));
    let best = windows.max_by(|a, b| entropy(a).total_cmp(&entropy(b)));
    best.expect("a tier compaction must have at least two runs")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_prefers_many_runs_of_similar_size() {
        assert_eq!(best_window(&[5, 5]), 0..=1);
        assert_eq!(best_window(&[1, 1, 1, 1]), 0..=3);
        assert_eq!(best_window(&[1_000, 10, 10, 10]), 1..=3);
        assert_eq!(best_window(&[1_000, 10, 9, 8, 7, 500, 1, 1]), 1..=4);
        assert_eq!(best_window(&[1_000, 0, 0]), 1..=2);
    }

    /// Merges runs of one unit each under a limit of ten runs, and counts the rewritten units.
    #[test]
    fn tier_rewrites_grow_logarithmically() {
        for (flushes, amplification_max) in [(30, 1), (1_000, 4), (10_000, 7)] {
            let (mut sizes, mut rewritten) = (Vec::new(), 0);
            for _ in 0..flushes {
                sizes.extend([1]);
                if 10 < sizes.len() {
                    let window = best_window(&sizes);
                    let merged: u64 = sizes[window.clone()].iter().sum();
                    sizes.splice(window, [merged]);
                    rewritten += merged;
                }
            }
            assert!(rewritten <= amplification_max * flushes, "{rewritten} for {flushes}");
        }
    }
}
