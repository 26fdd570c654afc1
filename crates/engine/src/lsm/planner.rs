//! Decides what to compact next in one column family.
//!
//! There are two kinds of compaction. A *tier compaction* combines upper runs, to bound the number
//! of runs that a read has to search. A *cleanup* rewrites one key range to reclaim space. A range
//! needs a cleanup if:
//!
//! - tombstones or small values hide a large share of its data (`garbage.rs`),
//! - it is the next range in a sweep that moves the upper runs into the bottom run,
//! - it is what remains of an SST whose other keys were deleted or moved,
//! - it consists of many small slices, or
//! - it is stored in an SST that is damaged or has a stale encryption key.
//!
//! These compactions leave out the *holes*, in which some run is unreadable (`damage.rs`). Within a
//! hole, the runs above the damage are merged with each other, and keep their tombstones.
//!
//! The thresholds depend on the [`Load`]. A busy engine tolerates more garbage, in order to write
//! less.

use std::{collections::BTreeMap, ops::RangeInclusive};

use types::{Bytes, KeyRange};

use super::{
    Version,
    damage::Hole,
    garbage::{GarbageFinder, hidden_bytes},
    run::{Run, Slice},
    runs::{self, BOTTOM, Runs},
    space::Purpose,
    table::Table,
};
use crate::{ColumnFamily, Compression, Options, Result};

/// The upper runs are swept into the bottom run while they exceed its size divided by this number.
/// The ratio bounds the space that overwritten values occupy.
pub(super) const SWEEP_RATIO: u64 = 5;

/// The number of new runs that may interrupt a tier compaction, and the number of small runs that
/// start one.
pub(super) const TIER_RUNS_MIN: usize = 4;

/// The number of adjacent small slices in the bottom run that are rewritten as one.
const SMALL_SLICES_MIN: usize = 8;

/// The factor by which a slice that shares its SST counts as larger than it is.
const SHARED_SLICE_FACTOR: u64 = 16;

/// The maximum number of runs that a tier compaction chooses from.
const TIER_RUNS_MAX: usize = 32;

/// The number of upper runs that transactional values may have while their sweep is behind. The sweep
/// removes runs too, so a tier compaction would only take the disk from it.
const SWEEPING_RUNS_MAX: u32 = 48;

/// A job that writes at most this many bytes may use the reserved disk space. Small runs and fully
/// deleted ranges can then be compacted on a nearly full disk.
pub(super) const SMALL_OUTPUT_BYTES: u64 = 1 << 20;

const ALL_RUNS: RangeInclusive<u64> = BOTTOM..=u64::MAX;

/// Whether the engine has recently flushed a full write buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// It has, or it is still in debt.
    Busy,
    /// It has not.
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
    pub(super) purpose: Purpose,
}

impl Job {
    fn new(runs: RangeInclusive<u64>, range: KeyRange) -> Job {
        Job { runs, range, purpose: Purpose::Compaction }
    }

    fn reclaiming(self) -> Job {
        Job { purpose: Purpose::Reclamation, ..self }
    }

    /// Returns a job that merges all runs in `range`, or `None` if the range has no data.
    pub(super) fn all_runs(runs: &Runs, range: &KeyRange) -> Option<Job> {
        runs::span(runs.all(), range).map(|range| Job::new(ALL_RUNS, range))
    }

    fn single_run(run: &Run, slices: &[Slice]) -> Option<Job> {
        let start = slices.first()?.range.start.clone();
        let end = slices.last()?.range.end.clone();
        Some(Job::new(run.id..=run.id, KeyRange::new(start, end)))
    }

    pub(super) fn is_done(&self, runs: &Runs) -> bool {
        runs::span(runs.select(&self.runs), &self.range).is_none()
    }
}

/// What a column family needs next.
#[derive(Debug)]
pub(super) enum Plan<'a> {
    /// The next step of these jobs should run. They share no data.
    Run(&'a mut [Job]),
    /// The next step of this job should run. It merges intact runs within a hole.
    RunInHole(&'a mut Job),
    /// The planner has not finished examining the SSTs, and should be called again.
    Incomplete,
    /// Compactions are due, but the disk has too little space for any of them.
    NoSpace,
    NothingDue,
}

/// The state of the engine that a planner considers.
#[derive(Clone, Copy)]
pub(super) struct Conditions<'a> {
    pub(super) runs: &'a Runs,
    pub(super) holes: &'a [Hole],
    pub(super) load: Load,
    /// See [`sweeping_runs_max`].
    pub(super) sweeping_runs_max: usize,
    /// See [`is_read_by_key`].
    pub(super) is_read_by_key: bool,
    /// The disk space that compactions may use.
    pub(super) spare_bytes: u64,
    /// The larger space that compactions may use in order to remove garbage.
    pub(super) reclamation_bytes: u64,
    /// [`SMALL_OUTPUT_BYTES`], or less on a small disk.
    pub(super) small_output_bytes: u64,
    /// Whether an SST may be rewritten only to change its encryption key.
    pub(super) may_convert: bool,
    /// The number of SSTs that the next step may write.
    pub(super) step_ssts: usize,
}

/// The compaction policy of one column family, and its unfinished jobs.
#[derive(Debug)]
pub(super) struct Planner {
    cf: ColumnFamily,
    options: Options,
    /// The unfinished tier compactions. Each one covers newer runs than its predecessor, and runs
    /// first.
    tiers: Vec<Job>,
    /// The unfinished cleanups, which run together.
    cleanups: Vec<Job>,
    /// The unfinished compaction within a hole.
    in_hole: Option<Job>,
    /// Whether the last step belonged to a tier compaction. The two kinds of job take turns.
    was_tier: bool,
    /// The key at which the sweep continues.
    sweep_from: Bytes,
    garbage: GarbageFinder,
    /// Whether the current call to `next` has rejected a job for lack of disk space.
    lacks_space: bool,
    /// The revision of the runs and the load for which nothing was due.
    idle_at: Option<(u64, Load)>,
}

impl Planner {
    pub(super) fn new(cf: ColumnFamily, options: &Options) -> Planner {
        Planner {
            cf,
            options: options.clone(),
            tiers: Vec::new(),
            cleanups: Vec::new(),
            in_hole: None,
            was_tier: false,
            sweep_from: Bytes::new(),
            garbage: GarbageFinder::default(),
            lacks_space: false,
            idle_at: None,
        }
    }

    pub(super) fn next(&mut self, now: Conditions<'_>) -> Result<Plan<'_>> {
        let state = Some((now.runs.revision, now.load));
        if self.idle_at == state && !now.may_convert {
            return Ok(Plan::NothingDue);
        }
        self.idle_at = None;
        self.lacks_space = false;

        if let Some(job) = self.plan_hole(now)? {
            return Ok(Plan::RunInHole(self.in_hole.insert(job)));
        }
        let now = Conditions { runs: &now.runs.without(now.holes), ..now };

        self.tiers.retain(|job| !job.is_done(now.runs));
        let tier = self.plan_tier(now)?;
        self.tiers.extend(tier);
        self.cleanups.retain(|job| !job.is_done(now.runs));
        if self.cleanups.is_empty() {
            self.cleanups = self.plan_cleanups(now)?;
        }

        self.was_tier = !self.tiers.is_empty() && (!self.was_tier || self.cleanups.is_empty());
        Ok(match self.tiers.last_mut().filter(|_| self.was_tier) {
            Some(tier) => Plan::Run(std::slice::from_mut(tier)),
            None if !self.cleanups.is_empty() => Plan::Run(&mut self.cleanups),
            None if self.lacks_space => Plan::NoSpace,
            None if self.garbage.is_behind() => Plan::Incomplete,
            None => {
                self.idle_at = state;
                Plan::NothingDue
            }
        })
    }

    /// Drops the jobs that [`next`](Planner::next) returned last, because they ran out of disk space.
    pub(super) fn abandon(&mut self) {
        if self.in_hole.take().is_some() {
            return;
        }
        if self.was_tier {
            self.tiers.pop();
        } else {
            self.cleanups.clear();
        }
        self.garbage.forget();
    }

    /// Returns `job` if the disk has enough space to run it until it frees its first inputs.
    fn admit(&mut self, job: Option<Job>, now: Conditions<'_>) -> Result<Option<Job>> {
        let Some(job) = job else { return Ok(None) };
        let inputs = now.runs.select(&job.runs);
        let size = runs::size(inputs, &job.range)?;

        // With compression, assume that the new files are as dense as the files that they replace.
        let mut input = size.bytes;
        if self.options.compression != Compression::None {
            let slices = inputs.iter().flat_map(|run| run.slices_in(&job.range));
            input = input.min(slices.map(|slice| slice.table.file_bytes()).sum());
        }
        let live = u128::from(size.values.saturating_sub(size.tombstones));
        let output = (u128::from(input) * live / u128::from(size.values.max(1))) as u64;

        let needed = temporary_bytes(inputs, &job.range, output, &self.options);
        let is_reclaiming = job.purpose == Purpose::Reclamation;
        let spare_bytes = if is_reclaiming { now.reclamation_bytes } else { now.spare_bytes };
        let fits = needed <= spare_bytes.max(now.small_output_bytes);
        self.lacks_space |= !fits;
        Ok(fits.then_some(job))
    }

    /// Returns the load that sets the thresholds of tier compactions and of the sweep.
    ///
    /// A quiet engine merges early, in order to free space and to speed up seeks. New versions of
    /// transactional values replace nothing, and only scans seek among them. A few write buffers of
    /// them are not worth rewriting after every burst, so they keep the thresholds of a busy engine.
    fn merge_load(&self, now: Conditions<'_>) -> Result<Load> {
        if now.load == Load::Busy || !now.is_read_by_key {
            return Ok(now.load);
        }

        let all = KeyRange::all();
        if runs::size(now.runs.upper(), &all)?.bytes > slack(Load::Busy, &self.options) {
            return Ok(Load::Quiet);
        }
        let lower = now.runs.bottom().size(&all)?.bytes;
        let tolerated = sweep_threshold(lower, Load::Quiet, &self.options);
        Ok(if hidden_bytes(now.runs, &all)? > tolerated { Load::Quiet } else { Load::Busy })
    }

    /// Continues or starts a compaction that bounds the number of runs above a hole.
    fn plan_hole(&mut self, now: Conditions<'_>) -> Result<Option<Job>> {
        if let Some(job) = self.in_hole.take().filter(|job| !job.is_done(now.runs)) {
            return Ok(Some(job));
        }

        for Hole { range, run } in now.holes {
            let above = now.runs.select(&(run + 1..=u64::MAX)).iter();
            let above = above.filter(|run| !run.slices_in(range).is_empty());
            let above: Vec<_> = above.take(TIER_RUNS_MAX).collect();
            if above.len() <= TIER_RUNS_MIN {
                continue;
            }

            let sizes = above.iter().map(|run| Ok(run.size(range)?.bytes));
            let (first, last) = best_window(&sizes.collect::<Result<Vec<u64>>>()?).into_inner();
            let job = Job::new(above[first].id..=above[last].id, range.clone());
            if let Some(job) = self.admit(Some(job), now)? {
                return Ok(Some(job));
            }
        }
        Ok(None)
    }

    fn plan_tier(&mut self, now: Conditions<'_>) -> Result<Option<Job>> {
        let runs = now.runs;
        let all = KeyRange::all();

        // Consider only the runs that are newer than the inputs of the pending tier compactions.
        let newest_taken = self.tiers.last().map_or(BOTTOM, |job| *job.runs.end());
        let free = runs.select(&(newest_taken + 1..=u64::MAX));
        let free = &free[free.len().saturating_sub(TIER_RUNS_MAX)..];
        let sizes = free.iter().map(|run| Ok(run.size(&all)?.bytes));
        let sizes = sizes.collect::<Result<Vec<u64>>>()?;
        let best_job = |count: usize| {
            let skipped = free.len() - count;
            let window = &free[skipped..][best_window(&sizes[skipped..])];
            let ids = window[0].id..=window[window.len() - 1].id;
            runs::span(window, &all).map(|range| Job::new(ids, range))
        };

        // Frequent syncs create small runs. A few of them do not count towards the limit, or each
        // one would force a rewrite of large runs. They are merged with each other instead.
        let small_bytes = self.options.sst_bytes / 8;
        let exempt = sizes.iter().filter(|size| **size <= small_bytes).take(TIER_RUNS_MIN - 1);
        let being_merged = self.tiers.iter().map(|job| runs.select(&job.runs).len() - 1);
        let count = runs.upper().len() - being_merged.sum::<usize>() - exempt.count();

        let threshold = sweep_threshold(runs.bottom().size(&all)?.bytes, now.load, &self.options);
        let runs_max =
            if now.load == Load::Busy && runs::size(runs.upper(), &all)?.bytes > threshold {
                now.sweeping_runs_max
            } else {
                upper_runs_max(self.cf, runs, self.merge_load(now)?, &self.options)
            };
        if count > runs_max
            && free.len() >= TIER_RUNS_MIN
            && let Some(job) = self.admit(best_job(free.len()), now)?
        {
            return Ok(Some(job));
        }

        // Otherwise merge the newest runs if enough of them are small.
        let small_bytes = small_bytes.min(now.spare_bytes.max(now.small_output_bytes) / 4);
        match count_fitting(sizes.iter().rev().copied(), small_bytes) {
            small @ TIER_RUNS_MIN.. => self.admit(best_job(small), now),
            _ => Ok(None),
        }
    }

    /// Returns the admitted jobs among as many of `jobs` as one step can run.
    fn admit_step(
        &mut self,
        jobs: impl IntoIterator<Item = Job>,
        now: Conditions<'_>,
    ) -> Result<Vec<Job>> {
        let mut admitted = Vec::new();
        for job in jobs.into_iter().take(now.step_ssts) {
            admitted.extend(self.admit(Some(job), now)?);
        }
        Ok(admitted)
    }

    /// Returns jobs of the most urgent kind of cleanup that is due.
    fn plan_cleanups(&mut self, now: Conditions<'_>) -> Result<Vec<Job>> {
        let mut jobs = self.admit_step(plan_rewrite(now.runs, Table::is_damaged), now)?;
        if jobs.is_empty() {
            jobs = self.plan_garbage(now)?;
        }
        if jobs.is_empty() {
            let sweep = self.plan_sweep(now)?;
            jobs = self.admit_step(sweep, now)?;
        }

        // A tier compaction is about to free its partly read inputs, so do not rewrite them.
        if !self.tiers.is_empty() {
            return Ok(jobs);
        }
        if jobs.is_empty() {
            jobs = self.admit_step(self.plan_remnants(now)?, now)?;
        }
        if jobs.is_empty() {
            jobs = self.admit_step(self.plan_small_slices(now)?, now)?;
        }
        if jobs.is_empty() && now.may_convert {
            let conversion = plan_rewrite(now.runs, Table::has_stale_key);
            jobs = self.admit_step(conversion, now)?;
        }
        Ok(jobs)
    }

    /// Returns admitted jobs for the next ranges with a lot of garbage, in key order.
    fn plan_garbage(&mut self, now: Conditions<'_>) -> Result<Vec<Job>> {
        let mut jobs = Vec::<Job>::new();
        let mut is_rejected = false;
        while let Some(mut range) = self.garbage.next(now.runs, now.load)? {
            // The ranges can overlap, but the jobs must not.
            if let Some(last) = jobs.last() {
                range.start = range.start.max(last.range.end.clone());
            }
            if let Some(job) = Job::all_runs(now.runs, &range) {
                match self.admit(Some(job.reclaiming()), now)? {
                    Some(job) => jobs.push(job),
                    None => is_rejected = true,
                }
            }
            if jobs.len() == now.step_ssts || !self.garbage.has_suspects() {
                break;
            }
        }

        if is_rejected {
            self.garbage.forget();
        }
        Ok(jobs)
    }

    /// Picks the next partition to merge into the bottom run. The sweep cycles through the key
    /// space, so it reaches each partition when that partition has the most upper data. It skips
    /// partitions that have less than half of the average share of upper data.
    fn plan_sweep(&mut self, now: Conditions<'_>) -> Result<Option<Job>> {
        let Conditions { runs, step_ssts, .. } = now;
        let bottom = runs.bottom();
        let all = KeyRange::all();
        let lower = bottom.size(&all)?.bytes;
        let upper = runs::size(runs.upper(), &all)?.bytes;
        if upper <= sweep_threshold(lower, self.merge_load(now)?, &self.options) {
            return Ok(None);
        }

        // Take up to one partition per SST of the step, as long as they are adjacent.
        let mut picked = Vec::new();
        for _ in 0..bottom.slices.len().max(1) {
            let range = runs.partitions_around(&self.sweep_from, &self.sweep_from);
            self.sweep_from = range.end.clone();
            let gain = u128::from(runs::size(runs.upper(), &range)?.bytes);
            let cost = u128::from(bottom.size(&range)?.bytes);
            if gain > 0 && cost * u128::from(upper) <= 2 * gain * u128::from(lower) {
                picked.push(range);
                if picked.len() == step_ssts || self.sweep_from.is_empty() {
                    break;
                }
            } else if !picked.is_empty() {
                break;
            }
        }

        let Some((first, last)) = picked.first().zip(picked.last()) else { return Ok(None) };
        Ok(Job::all_runs(runs, &KeyRange::new(first.start.clone(), last.end.clone())))
    }

    /// Finds SSTs of which at least a quarter is outside their slices, and rewrites the first slices
    /// of each. An SST is deleted once all of its slices have been rewritten.
    fn plan_remnants(&self, now: Conditions<'_>) -> Result<Vec<Job>> {
        /// An SST's first slice, its total size and the size of its entries that no slice covers.
        struct Remnant<'a> {
            first: (&'a Run, &'a Slice),
            total: u64,
            unused: u64,
        }

        let Conditions { runs, load, step_ssts, .. } = now;
        let all = KeyRange::all();
        let mut remnants = BTreeMap::new();
        for run in runs.all() {
            for slice in run.slices.iter().filter(|slice| !slice.is_whole()) {
                let total = slice.table.record.bytes;
                let remnant = Remnant { first: (run, slice), total, unused: total };
                let remnant = remnants.entry(slice.table.record.id).or_insert(remnant);
                remnant.unused = remnant.unused.saturating_sub(slice.total()?.bytes);
            }
        }

        // Under load, tolerate some unused space.
        let unused: u64 = remnants.values().map(|remnant| remnant.unused).sum();
        let tolerated = runs::size(runs.all(), &all)?.bytes / 10 + slack(load, &self.options);
        if load == Load::Busy && unused <= tolerated {
            return Ok(Vec::new());
        }

        // Of the SSTs that are at least a quarter unused, rewrite those with the least live data.
        let mut wasteful: Vec<_> = remnants.into_values().collect();
        wasteful.retain(|remnant| 4 * remnant.unused >= remnant.total);
        wasteful.sort_by_key(|remnant| remnant.total - remnant.unused);

        let mut jobs = Vec::new();
        for Remnant { first: (run, slice), .. } in wasteful.into_iter().take(step_ssts) {
            let from = run.slices_in(&KeyRange::new(slice.range.start.clone(), ""));
            let id = slice.table.record.id;
            let count = from.iter().take_while(|next| next.table.record.id == id).count();
            jobs.extend(Job::single_run(run, &from[..count]).map(Job::reclaiming));
        }
        Ok(jobs)
    }

    /// Finds adjacent slices in the bottom run that are small enough to share one SST.
    fn plan_small_slices(&self, now: Conditions<'_>) -> Result<Vec<Job>> {
        let bottom = now.runs.bottom();
        // A slice of a larger SST costs no file of its own, so it must be much smaller to count.
        let weight = |slice: &Slice| {
            Ok((SHARED_SLICE_FACTOR * slice.total()?.bytes).min(slice.table.size().bytes))
        };
        let sizes = bottom.slices.iter().map(weight).collect::<Result<Vec<u64>>>()?;

        let mut jobs = Vec::new();
        let mut start = 0;
        while start < sizes.len() && jobs.len() < now.step_ssts {
            let count = count_fitting(sizes[start..].iter().copied(), self.options.sst_bytes);
            let count = count_before_hole(&bottom.slices[start..start + count], now.holes);
            if count >= SMALL_SLICES_MIN {
                jobs.extend(Job::single_run(bottom, &bottom.slices[start..start + count]));
                start += count;
            } else {
                start += 1;
            }
        }
        Ok(jobs)
    }
}

/// Returns the amount of garbage that is too small to be worth a cleanup.
fn slack(load: Load, options: &Options) -> u64 {
    match load {
        Load::Busy => 4 * options.memtable_bytes,
        Load::Quiet => options.sst_bytes / 128,
    }
}

/// Returns the size of the upper runs above which they are swept into a bottom run of `bottom_bytes`.
pub fn sweep_threshold(bottom_bytes: u64, load: Load, options: &Options) -> u64 {
    (bottom_bytes / SWEEP_RATIO).max(slack(load, options))
}

/// Returns a job that rewrites one slice of an SST for which `is_due` holds.
fn plan_rewrite(runs: &Runs, is_due: fn(&Table) -> bool) -> Option<Job> {
    runs.all().iter().find_map(|run| {
        let slice = run.slices.iter().find(|slice| is_due(&slice.table))?;
        Job::single_run(run, std::slice::from_ref(slice))
    })
}

/// Returns the temporary disk space for merging `range` of `inputs` into `output_bytes` bytes.
pub(super) fn temporary_bytes(
    inputs: &[Run],
    range: &KeyRange,
    output_bytes: u64,
    options: &Options,
) -> u64 {
    output_bytes.min(runs::largest_files(inputs, range) + options.sst_bytes)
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
    let least = if cf == ColumnFamily::Default && load == Load::Busy { 10 } else { 4 };
    runs_max(least, runs, options)
}

/// Returns whether `cf` holds the values of transactions, which usually find them by key.
pub(super) fn is_read_by_key(cf: ColumnFamily, version: &Version) -> bool {
    cf == ColumnFamily::Default && version[ColumnFamily::Write as usize].slices().next().is_some()
}

/// Like [`upper_runs_max`], for a busy engine whose sweep is behind. Raw keys get no further runs,
/// because each short scan would open all of them.
pub(super) fn sweeping_runs_max(cf: ColumnFamily, version: &Version, options: &Options) -> usize {
    let runs = &version[cf as usize];
    if is_read_by_key(cf, version) {
        runs_max(SWEEPING_RUNS_MAX, runs, options)
    } else {
        upper_runs_max(cf, runs, Load::Busy, options)
    }
}

fn runs_max(least: u32, runs: &Runs, options: &Options) -> usize {
    let slices = || runs.upper().iter().flat_map(|run| run.slices.iter());
    // Allow one run per doubling of the data, to keep write amplification logarithmic.
    let bytes: u64 = slices().map(|slice| slice.table.record.bytes).sum();
    let doublings = (bytes / options.memtable_bytes.max(1)).max(1).ilog2();
    // An iterator holds one block of each run in memory, and a large value makes a large block.
    let block_bytes = slices().map(|slice| slice.table.block_bytes()).max().unwrap_or(0);
    (options.memtable_bytes / block_bytes.max(1)).clamp(4, doublings.max(least).into()) as usize
}

/// Returns how many of the leading `sizes` add up to at most `limit`.
fn count_fitting(sizes: impl Iterator<Item = u64>, limit: u64) -> usize {
    let totals = sizes.scan(0, |total, size| {
        *total += size;
        Some(*total)
    });
    totals.take_while(|total| *total <= limit).count()
}

/// Returns how many of the leading `slices` have no hole between them. A rewrite cannot join the
/// slices on both sides of a hole.
fn count_before_hole(slices: &[Slice], holes: &[Hole]) -> usize {
    let Some(first) = slices.first() else { return 0 };
    match holes.iter().find(|hole| hole.range.start > first.range.start) {
        Some(hole) => slices.partition_point(|slice| slice.range.start < hole.range.start),
        None => slices.len(),
    }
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
            let mut sizes = Vec::new();
            let mut rewritten = 0;
            for _ in 0..flushes {
                sizes.extend([1]);
                if sizes.len() > 10 {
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
