//! Tracks the damaged SSTs, and the key ranges in which they are unreadable.
//!
//! This knowledge only guides compactions and repairs. Reads rely on checksums alone, so they stay
//! correct while damage is undiscovered or has been forgotten in a restart.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
};

use types::{KeyRange, key::RangeSet, sync::Mutex};

use super::runs::Runs;
use crate::{ColumnFamily, Error};

/// An SST with more unreadable ranges counts as unreadable from the first to the last. Each range
/// needs compactions of its own.
const RANGES_MAX: usize = 16;

/// The ID and the column family of an SST.
pub(super) type TableKey = (u64, ColumnFamily);

/// The known damage of all SSTs of an engine.
#[derive(Default)]
pub(super) struct Damage {
    /// The unreadable ranges of each damaged SST. An SST without any only needs a rewrite.
    tables: Mutex<BTreeMap<TableKey, Vec<KeyRange>>>,
    discoveries: AtomicU64,
}

/// A key range that is unreadable in at least one run.
#[derive(Debug)]
pub(super) struct Hole {
    pub(super) range: KeyRange,
    /// The ID of the newest run that is unreadable in the range.
    pub(super) run: u64,
}

impl Damage {
    /// Records that `error` makes `range` of an SST unreadable, and returns the reader's error.
    /// Errors other than the corruption of user data are returned unchanged.
    pub(super) fn report(&self, table: TableKey, range: KeyRange, error: Error) -> Error {
        let error = match error {
            Error::Corrupt { path, detail } if table.1 != ColumnFamily::Meta => {
                Error::CorruptData { path, detail }
            }
            error => return error,
        };

        let mut tables = self.tables.lock();
        let known = tables.entry(table).or_default();
        if known.iter().any(|known| known.covers(&range)) {
            return error;
        }
        let is_first = known.is_empty();
        known.push(range);
        *known = RangeSet::from_iter(std::mem::take(known)).into_ranges();
        if known.len() > RANGES_MAX {
            *known = vec![KeyRange::new(known[0].start.clone(), known[RANGES_MAX].end.clone())];
        }
        self.discoveries.fetch_add(1, Ordering::Release);
        drop(tables);

        if is_first {
            tracing::error!(%error, "SST has unreadable data");
        }
        error
    }

    /// Marks an SST for a rewrite. Returns true if it was not marked yet.
    pub(super) fn mark(&self, table: TableKey) -> bool {
        let mut tables = self.tables.lock();
        let is_new = !tables.contains_key(&table);
        if is_new {
            tables.insert(table, Vec::new());
            self.discoveries.fetch_add(1, Ordering::Release);
        }
        is_new
    }

    /// Forgets a deleted SST.
    pub(super) fn forget(&self, table: TableKey) {
        self.tables.lock().remove(&table);
    }

    /// Returns a number that grows whenever new damage is found.
    pub(super) fn discoveries(&self) -> u64 {
        self.discoveries.load(Ordering::Acquire)
    }

    pub(super) fn contains(&self, table: TableKey) -> bool {
        self.discoveries() > 0 && self.tables.lock().contains_key(&table)
    }

    pub(super) fn tables(&self) -> Vec<TableKey> {
        self.tables.lock().keys().copied().collect()
    }

    /// Returns the unreadable ranges of an SST.
    pub(super) fn ranges_of(&self, table: TableKey) -> Vec<KeyRange> {
        self.tables.lock().get(&table).cloned().unwrap_or_default()
    }

    /// Returns the sorted, disjoint and bounded holes in the `runs` of `cf`.
    pub(super) fn holes(&self, cf: ColumnFamily, runs: &Runs) -> Vec<Hole> {
        if self.discoveries() == 0 {
            return Vec::new();
        }

        let mut holes = Vec::new();
        for ((id, _), ranges) in self.tables.lock().iter().filter(|(table, _)| table.1 == cf) {
            for range in ranges {
                holes.extend(holes_of(*id, range, runs));
            }
        }

        holes.sort_unstable_by(|a, b| a.range.start.cmp(&b.range.start));
        holes.dedup_by(|next, hole| {
            let overlaps = next.range.start < hole.range.end;
            if overlaps {
                hole.range.end = hole.range.end.clone().max(next.range.end.clone());
                hole.run = hole.run.max(next.run);
            }
            overlaps
        });
        holes
    }
}

/// Returns the parts of `range` in which `runs` use the SST `id`.
fn holes_of(id: u64, range: &KeyRange, runs: &Runs) -> impl Iterator<Item = Hole> {
    runs.all().iter().flat_map(move |run| {
        let slices = run.slices_in(range).iter().filter(move |slice| slice.table.record.id == id);
        slices.map(move |slice| Hole { range: slice.range.intersect(range), run: run.id })
    })
}
