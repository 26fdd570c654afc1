//! Finds key ranges in which tombstones or small new values hide a large share of the data.
//!
//! The size of the upper runs does not reveal such garbage, because the entries that hide it are
//! small. Only new entries can create it, so each SST is checked at most once per [`Load`].

use rustc_hash::FxHashMap;
use types::{KeyRange, key::successor};

use super::{
    planner::Load,
    runs::{self, BOTTOM, Runs},
    summary::{Chunk, Summary},
};
use crate::{Result, TOMBSTONES_MAX};

/// The number of keys to look up in order to estimate the hidden data in a range.
const PROBES_MAX: usize = 8;

/// A range of at most this many bytes is rewritten even to remove a few tombstones.
const CHEAP_RANGE_BYTES: u64 = 64 << 10;

/// Tracks the key ranges of one column family that may have a lot of garbage.
#[derive(Debug, Default)]
pub(super) struct GarbageFinder {
    /// The ranges to examine, in descending order.
    suspects: Vec<KeyRange>,
    /// The SSTs whose ranges have been added to `suspects`, with the load at that time.
    checked: FxHashMap<u64, Load>,
    /// Whether `suspects` is left over from a check under [`Load::Quiet`].
    has_quiet_suspects: bool,
    /// Whether some SSTs may be unchecked, because they are newer than the last check.
    is_behind: bool,
}

impl GarbageFinder {
    /// Returns the next range with enough garbage, or `None` if there is none.
    pub(super) fn next(&mut self, runs: &Runs, load: Load) -> Result<Option<KeyRange>> {
        if load == Load::Busy && self.has_quiet_suspects {
            // The remaining suspects only get the weaker check, so their SSTs need another one.
            self.checked.retain(|_, checked_under| *checked_under == Load::Busy);
            self.has_quiet_suspects = false;
        }

        // After leftover suspects, the SSTs that were added in the meantime still need their check.
        if self.suspects.is_empty() {
            self.check_new_tables(runs, load)?;
        } else {
            self.is_behind = true;
        }
        while let Some(range) = self.suspects.pop() {
            if has_garbage(runs, &range, load)? {
                self.has_quiet_suspects = load == Load::Quiet && self.has_suspects();
                return Ok(Some(range));
            }
        }
        self.has_quiet_suspects = false;
        Ok(None)
    }

    /// Returns true if some ranges of the last check have not been examined yet.
    pub(super) fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// Returns true if calling [`next`](GarbageFinder::next) again may find more ranges.
    pub(super) fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Makes the finder check all SSTs again, because a range that it returned was not compacted.
    pub(super) fn forget(&mut self) {
        self.checked.clear();
    }

    fn check_new_tables(&mut self, runs: &Runs, load: Load) -> Result<()> {
        let checked = std::mem::take(&mut self.checked);
        for run in runs.all() {
            for slice in run.slices.iter() {
                let table = &slice.table;
                let id = table.record.id;
                if run.id == BOTTOM && table.size().tombstones == 0 {
                    continue;
                }

                // A quiet engine tolerates less garbage, so its check also holds for a busy one.
                if let Some(&earlier) = checked.get(&id)
                    && (earlier == Load::Quiet || load == Load::Busy)
                {
                    self.checked.insert(id, earlier);
                    continue;
                }
                self.checked.insert(id, load);

                let summary = table.summary()?;
                if load == Load::Quiet {
                    self.suspects.extend(tombstone_stretches(&summary, &slice.range));
                }
                for chunk in summary.chunks(&slice.range) {
                    let first = chunk.after.max(&slice.range.start);
                    self.suspects.push(runs.partitions_around(first, chunk.last));
                }
            }
        }

        self.is_behind = false;
        self.suspects.sort_unstable_by(|a, b| (&b.start, &b.end).cmp(&(&a.start, &a.end)));
        self.suspects.dedup();
        Ok(())
    }
}

/// Returns the parts of `range` in which an SST consists mostly of tombstones.
///
/// Such a stretch may be a small share of its partition, but a reader of an emptied queue has to
/// skip all of it. The first chunk of a stretch may reach far back, so it is also left out once.
fn tombstone_stretches(summary: &Summary, range: &KeyRange) -> Vec<KeyRange> {
    let is_dense = |chunk: &Chunk<'_>| chunk.size.tombstones > chunk.size.values;
    let chunks: Vec<_> = summary.chunks(range).collect();

    let mut stretches = Vec::new();
    for stretch in chunks.chunk_by(|a, b| is_dense(a) && is_dense(b)) {
        let tombstones: u64 = stretch.iter().map(|chunk| chunk.size.tombstones).sum();
        if tombstones >= TOMBSTONES_MAX as u64 {
            let end = successor(stretch[stretch.len() - 1].last);
            for first in stretch.iter().take(2) {
                stretches.push(KeyRange::new(successor(first.after), end.clone()).intersect(range));
            }
        }
    }
    stretches
}

/// Returns true if compacting `range` would remove at least half of its data, or a tenth if the
/// engine is quiet.
fn has_garbage(runs: &Runs, range: &KeyRange, load: Load) -> Result<bool> {
    let factor = if load == Load::Busy { 2 } else { 10 };
    let all = runs::size(runs.all(), range)?;
    let upper = runs::size(runs.upper(), range)?;

    // Many tombstones slow down scans, even if they hide little data.
    let is_worthwhile = all.tombstones >= TOMBSTONES_MAX as u64 || all.bytes <= CHEAP_RANGE_BYTES;
    if is_worthwhile && all.tombstones > 0 && all.values <= factor * all.tombstones {
        return Ok(true);
    }

    // Rule out most ranges without reading them: each upper entry hides at most one entry.
    let slices = runs.all().iter().flat_map(|run| run.slices_in(range));
    let largest_entry = slices.map(|slice| slice.table.properties.largest_entry).max().unwrap_or(0);

    let is_enough = |hidden: u64| hidden > 0 && all.bytes <= factor.saturating_mul(hidden);
    let hidden_max = upper.entries().saturating_mul(largest_entry).saturating_sub(upper.bytes);
    Ok(is_enough(hidden_max) && is_enough(hidden_bytes(runs, range)?.saturating_sub(upper.bytes)))
}

/// Estimates the total size of the entries that the upper runs hide in `range`, by looking up a few
/// of their keys in older runs.
pub(super) fn hidden_bytes(runs: &Runs, range: &KeyRange) -> Result<u64> {
    let mut samples = Vec::new();
    for (age, run) in runs.all().iter().enumerate().skip(1) {
        for slice in run.slices_in(range) {
            let summary = slice.table.summary()?;
            let chunks = summary.chunks(&slice.range.intersect(range));
            samples.extend(chunks.map(|chunk| (age, chunk.last.clone(), chunk.size.entries())));
        }
    }

    // Probe evenly spaced samples, and weight each by the number of entries in its chunk.
    let mut hidden = 0_u128;
    let mut probed = 0_u128;
    for (age, key, entries) in samples.iter().step_by(samples.len().div_ceil(PROBES_MAX).max(1)) {
        let older = runs::newest_entry(&runs.all()[..*age], key)?;
        let bytes = older.map_or(0, |older| key.len() + older.value().len());
        hidden += bytes as u128 * u128::from(*entries);
        probed += u128::from(*entries);
    }

    // Extrapolate from the probed chunks to all chunks.
    let total: u128 = samples.iter().map(|(_, _, entries)| u128::from(*entries)).sum();
    Ok(u64::try_from(hidden * total / probed.max(1)).unwrap_or(u64::MAX))
}
