//! One step of a compaction.
//!
//! A step merges the start of a job's key range into about one SST and commits the result. The
//! commit narrows the input slices, and each input SST is deleted when its last slice is gone. A
//! compaction of any size therefore needs little temporary space, can be interrupted by a more
//! urgent one, and keeps its progress in a crash.
//!
//! A wider step merges several key ranges, possibly in parallel, and commits them together.

use std::{ops::RangeInclusive, panic::resume_unwind, thread};

use types::{KeyRange, key::successor, mutant, sometimes};

use super::{
    Core,
    damage::Hole,
    merge::Merge,
    planner::{Job, SMALL_OUTPUT_BYTES},
    rate::Chunk,
    run::{Run, Slice},
    runs::{self, BOTTOM, Runs},
    space::Purpose,
    sst::Cursor,
    table::{ScanOptions, entry_bytes},
    writer::{Output, write_tables},
};
use crate::{ColumnFamily, Error, Result};

/// The size of a step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Width {
    /// The number of key ranges to merge, each into one SST.
    pub(super) parts: usize,
    /// The number of threads that share the parts, including the caller's.
    pub(super) threads: usize,
}

/// A key range that one thread merges into one SST.
struct Part<'a> {
    /// The position of the part's job in the step.
    job: usize,
    inputs: &'a [Run],
    range: KeyRange,
    purpose: Purpose,
}

/// The uncommitted result of a step in one key range.
pub(super) struct Merged {
    /// The IDs of the merged runs.
    runs: RangeInclusive<u64>,
    /// The merged keys.
    range: KeyRange,
    output: Vec<Slice>,
}

impl Core {
    /// Merges the start of each job's range, and advances the job past it. The jobs must not share
    /// any data. The caller must hold the lane of `cf` until it has committed the result. The result
    /// is empty if the jobs are done. The step neither reads nor changes the `holes`.
    pub(super) fn merge_step(
        &self,
        cf: ColumnFamily,
        jobs: &mut [Job],
        width: Width,
        holes: &[Hole],
    ) -> Result<Vec<Merged>> {
        let runs = self.begin_step(cf, holes)[cf as usize].without(holes);
        let merged = self.merge_jobs(cf, &runs, jobs, width);
        if !matches!(merged.as_deref(), Ok([_, ..])) {
            self.end_step(cf);
        }
        merged
    }

    fn merge_jobs(
        &self,
        cf: ColumnFamily,
        runs: &Runs,
        jobs: &mut [Job],
        width: Width,
    ) -> Result<Vec<Merged>> {
        let parts_per_job = (width.parts / jobs.len()).max(1);
        let mut parts = Vec::new();
        for (index, job) in jobs.iter_mut().enumerate().take(width.parts) {
            let inputs = runs.select(&job.runs);
            let ranges = self.next_parts(inputs, &job.range, parts_per_job)?;
            if let Some(first) = ranges.first() {
                job.range.start = first.start.clone();
            }
            let part = |range| Part { job: index, inputs, range, purpose: job.purpose };
            parts.extend(ranges.into_iter().map(part));
        }

        // If a part was larger than estimated and has stopped early, its job resumes there.
        let merged = self.merge_parts(cf, &parts, width.threads)?;
        for (part, merged) in parts.iter().zip(&merged) {
            let remaining = &mut jobs[part.job].range;
            if remaining.start == merged.range.start {
                remaining.start = merged.range.end.clone();
            }
        }
        Ok(merged)
    }

    /// Returns up to `count` adjacent ranges at the start of `range`.
    fn next_parts(&self, inputs: &[Run], range: &KeyRange, count: usize) -> Result<Vec<KeyRange>> {
        let Some(range) = runs::span(inputs, range) else { return Ok(Vec::new()) };
        if count == 1 {
            // A merge stops by itself after one SST, so a single part needs no sampling.
            return Ok(vec![range]);
        }
        split_start(inputs, range, count, self.files.options.sst_bytes)
    }

    fn merge_parts(
        &self,
        cf: ColumnFamily,
        parts: &[Part<'_>],
        threads: usize,
    ) -> Result<Vec<Merged>> {
        let merge = |parts: &[Part<'_>]| -> Result<Vec<Merged>> {
            parts
                .iter()
                .map(|part| self.merge_start(cf, part.inputs, part.range.clone(), part.purpose))
                .collect()
        };
        if parts.is_empty() || !self.compactor.has_threads {
            return merge(parts);
        }

        let (own, others) = parts.split_at(parts.len().div_ceil(threads));
        thread::scope(|scope| {
            let mut helpers = Vec::new();
            for parts in others.chunks(own.len()) {
                let thread = thread::Builder::new().name("compaction".to_owned());
                match thread.spawn_scoped(scope, || merge(parts)) {
                    Ok(helper) => helpers.push(helper),
                    Err(error) => {
                        // A later step merges the remaining parts.
                        tracing::warn!(%error, "cannot start a compaction thread");
                        break;
                    }
                }
            }

            let mut merged = merge(own)?;
            for helper in helpers {
                merged.extend(helper.join().unwrap_or_else(|panic| resume_unwind(panic))?);
            }
            Ok(merged)
        })
    }

    /// Merges the start of `range` into new SSTs. Fails with `DiskFull` if they do not fit.
    pub(super) fn merge_start(
        &self,
        cf: ColumnFamily,
        inputs: &[Run],
        range: KeyRange,
        purpose: Purpose,
    ) -> Result<Merged> {
        let sst_bytes = self.files.options.sst_bytes;
        let input_bytes = runs::size(inputs, &range)?.bytes;

        // The merge stops after `step_bytes`, so its one SST needs no limit of its own.
        let step_bytes = if input_bytes <= sst_bytes / 2 * 3 {
            // Write a slightly larger SST, rather than leave a small one at the end. The input size
            // is only an estimate, so the limit has a margin.
            2 * sst_bytes
        } else {
            // Write a full SST. If less than two remain, take half, so that the last is not small.
            sst_bytes.min(input_bytes / 2)
        };

        let started_at = self.compactor.now();
        let mut chunk = Chunk::default();
        let mut on_read = |entry: &Cursor| {
            if let Some(bytes) = chunk.add(entry.bytes()) {
                let is_moving = self.files.caches.pacer.is_moving();
                self.compactor
                    .record(|meter, now, _| meter.on_compacted(now, started_at, bytes, is_moving));
            }
        };

        let mut merge = Merge::new(inputs, &range, ScanOptions::UNCACHED)?;
        // No older entry can exist below the bottom run, so its tombstones have nothing to hide.
        let is_bottom = inputs[0].id == BOTTOM;
        let mut written = 0;
        let mut merged_to = range.end.clone();
        let mut is_full = false;
        let mut check_space_at = SMALL_OUTPUT_BYTES;

        let mut entries = std::iter::from_fn(|| {
            while !is_full {
                if self.compactor.is_closed() {
                    return Some(Err(Error::Interrupted));
                }
                let entry = Some(merge.entry()?).filter(|it| !(it.is_tombstone() && is_bottom));
                let entry = entry.map(Cursor::to_entry);
                if let Err(error) = merge.advance_with(&mut on_read) {
                    return Some(Err(error));
                }
                let Some(entry) = entry else { continue };

                written += entry_bytes(&entry);
                // Flushes and other steps use the same disk, so check it as the output grows.
                if written > check_space_at {
                    check_space_at = written + SMALL_OUTPUT_BYTES;
                    let needed = entry.value.len() as u64 + SMALL_OUTPUT_BYTES;
                    if let Err(error) = self.space.check(purpose, needed) {
                        return Some(Err(error));
                    }
                }
                is_full = written >= step_bytes;
                // If the input has ended too, the step covers the whole range. Stopping at the last
                // key would leave slices without entries, which keep their SSTs on disk.
                if is_full && merge.entry().is_some() {
                    merged_to = successor(&entry.key.user_key);
                }
                return Some(Ok(entry));
            }
            None
        });

        let target = Output { is_bottom, ..Output::upper(cf, u64::MAX) };
        let output = write_tables(&self.files, target, &mut entries)?;
        let runs = inputs[0].id..=inputs[inputs.len() - 1].id;
        Ok(Merged { runs, range: KeyRange::new(range.start, merged_to), output })
    }

    /// Replaces the inputs of a step with its output, except where other commits have changed the
    /// inputs in the meantime.
    pub(super) fn commit_step(&self, cf: ColumnFamily, results: &[Merged]) -> Result<()> {
        self.commit(|version, conflicts| {
            let mut conflicts = conflicts[cf as usize].take().unwrap_or_default();
            if !conflicts.is_empty() {
                sometimes!("engine commits a compaction after a concurrent change");
            }
            if mutant!("engine_compaction_ignores_concurrent_changes") {
                conflicts.clear();
            }

            // In a conflicting range, the output would restore deleted keys or replace newer data.
            for merged in results {
                for range in merged.range.subtract(conflicts.clone()) {
                    version[cf as usize].replace(&merged.runs, &range, &merged.output);
                }
            }
            Ok(())
        })?;
        self.compactor.on_step_committed(cf);
        Ok(())
    }
}

/// Splits the bounded `range` into up to `count` parts of about one SST each. The last part extends
/// to the end of the range.
fn split_start(
    inputs: &[Run],
    mut range: KeyRange,
    count: usize,
    sst_bytes: u64,
) -> Result<Vec<KeyRange>> {
    // Only sample the first slices of each run, because the range may span the whole store.
    let ends = inputs.iter().filter_map(|run| run.slices_in(&range).get(2 * count));
    let end = ends.map(|slice| &slice.range.start).min().unwrap_or(&range.end);
    let samples = runs::samples(inputs, &KeyRange::new(range.start.clone(), end.clone()))?;

    let total: u64 = samples.iter().map(|sample| sample.bytes).sum();
    let count = (total / sst_bytes).clamp(1, count as u64);
    // A part may be somewhat larger than an SST, if that finishes the range in this step. The
    // factor of 1.4 stays below the 1.5 up to which `merge_start` writes a part as one SST.
    let even_share = total / count;
    let part_bytes = if even_share <= sst_bytes / 5 * 7 { even_share } else { sst_bytes };

    let mut parts = Vec::new();
    let mut bytes = 0;
    for sample in samples {
        bytes += sample.bytes;
        if bytes >= part_bytes && sample.last > range.start && parts.len() as u64 + 1 < count {
            parts.push(KeyRange::new(range.start, sample.last.clone()));
            range.start = sample.last;
            bytes = 0;
        }
    }
    parts.push(range);
    Ok(parts)
}
