//! Sorted runs, which consist of slices of SSTs.

use std::{
    ops::Range,
    sync::{Arc, OnceLock},
};

use types::KeyRange;

use super::{sst::Cursor, summary::Size, table::Table};
use crate::Result;

/// The part of an SST that lies in a key range. The SST's other entries are invisible.
///
/// Range deletions and compactions remove data by narrowing slices, so they never have to rewrite
/// the rest of an SST.
#[derive(Clone, Debug)]
pub(super) struct Slice {
    pub(super) table: Arc<Table>,
    /// A non-empty part of the SST's key range. The end is always bounded.
    pub(super) range: KeyRange,
    is_whole: bool,
    /// The estimated size. The planner needs it often, and the summary may not stay cached.
    size: OnceLock<Size>,
}

impl Slice {
    pub(super) fn whole(table: Arc<Table>) -> Slice {
        let range = table.properties.range.clone();
        Slice { range, is_whole: true, size: table.size().into(), table }
    }

    pub(super) fn is_whole(&self) -> bool {
        self.is_whole
    }

    /// Returns the part of the slice that is inside `range`, if any.
    pub(super) fn clip(&self, range: &KeyRange) -> Option<Slice> {
        if range.covers(&self.range) {
            return Some(self.clone());
        }
        let range = self.range.intersect(range);
        if range.is_empty() {
            return None;
        }
        Some(Slice { table: self.table.clone(), range, is_whole: false, size: OnceLock::new() })
    }

    /// Returns the slice's first entry in the bounded `range`, which must overlap the slice.
    pub(super) fn first_in(&self, range: &KeyRange) -> Result<Option<Cursor>> {
        let start = (&range.start).max(&self.range.start);
        let end = (&range.end).min(&self.range.end);
        Ok(self.table.first_from(start)?.filter(|entry| entry.key() < &end[..]))
    }

    /// Estimates the size of all of the slice's entries.
    pub(super) fn total(&self) -> Result<Size> {
        if let Some(size) = self.size.get() {
            return Ok(*size);
        }
        let size = self.table.summary()?.size(&self.range);
        Ok(*self.size.get_or_init(|| size))
    }

    /// Estimates the size of the slice's entries in `range`.
    pub(super) fn size(&self, range: &KeyRange) -> Result<Size> {
        if range.covers(&self.range) {
            return self.total();
        }
        Ok(self.table.summary()?.size(&self.range.intersect(range)))
    }
}

/// A sequence of disjoint slices in key order. Cloning copies one pointer.
#[derive(Clone, Debug, Default)]
pub(super) struct Run {
    /// A newer run has a greater ID. IDs are not persisted.
    pub(super) id: u64,
    pub(super) slices: Arc<Vec<Slice>>,
}

impl Run {
    pub(super) fn new(id: u64, slices: impl Into<Vec<Slice>>) -> Run {
        Run { id, slices: Arc::new(slices.into()) }
    }

    /// Checks that the slices are sorted and disjoint, and that each is a part of its SST.
    pub(super) fn check_invariants(&self) -> Result<(), String> {
        for Slice { table, range, is_whole, .. } in self.slices.iter() {
            // Searches compare the bounds as plain keys, so an unbounded end would sort first.
            if range.start >= range.end {
                return Err(format!("a slice of {table:?} is empty or unbounded"));
            }
            if !table.properties.range.covers(range) {
                return Err(format!("a slice exceeds the keys of {table:?}"));
            }
            // The manifest omits the range of a whole slice, so a restart would undo a deletion.
            if *is_whole && *range != table.properties.range {
                return Err(format!("a narrowed slice of {table:?} is marked as whole"));
            }
        }

        for [left, right] in self.slices.array_windows() {
            if left.range.end > right.range.start {
                return Err(format!("{:?} does not end before {:?}", left.table, right.table));
            }
        }
        Ok(())
    }

    /// Returns the slice whose range contains `key`.
    pub(super) fn find(&self, key: &[u8]) -> Option<&Slice> {
        let index = self.slices.partition_point(|slice| &slice.range.end[..] <= key);
        self.slices.get(index).filter(|slice| &slice.range.start[..] <= key)
    }

    /// Returns the positions of the slices that overlap `range`.
    pub(super) fn overlapping(&self, range: &KeyRange) -> Range<usize> {
        let start = self.slices.partition_point(|slice| slice.range.end <= range.start);
        let is_before_end = |slice: &Slice| range.end.is_empty() || slice.range.start < range.end;
        let count =
            if range.is_empty() { 0 } else { self.slices[start..].partition_point(is_before_end) };
        start..start + count
    }

    /// Returns the slices that overlap `range`.
    pub(super) fn slices_in(&self, range: &KeyRange) -> &[Slice] {
        &self.slices[self.overlapping(range)]
    }

    /// Estimates the size of the run's entries in `range`.
    pub(super) fn size(&self, range: &KeyRange) -> Result<Size> {
        match self.slices_in(range) {
            [] => Ok(Size::default()),
            [only] => only.size(range),
            [first, covered @ .., last] => {
                let covered = covered.iter().map(Slice::total).sum::<Result<Size>>()?;
                Ok(first.size(range)? + covered + last.size(range)?)
            }
        }
    }

    /// Returns the size of the run without any I/O. It omits slices that have just been narrowed.
    pub(super) fn known_bytes(&self) -> u64 {
        self.slices.iter().filter_map(|slice| slice.size.get()).map(|size| size.bytes).sum()
    }

    /// Replaces the run's contents in `range` with the parts of `slices` that are in `range`.
    pub(super) fn replace(&mut self, range: &KeyRange, slices: &[Slice]) {
        let Range { start, end } = self.overlapping(range);
        if start == end && slices.is_empty() {
            return;
        }

        let old = &self.slices[start..end];
        let head = old.first().filter(|first| first.range.start < range.start);
        let head = head.and_then(|first| first.clip(&KeyRange::new("", range.start.clone())));
        let tail = old.last().filter(|_| !range.end.is_empty());
        let tail = tail.and_then(|last| last.clip(&KeyRange::new(range.end.clone(), "")));
        let new = slices.iter().filter_map(|slice| slice.clip(range));

        // Only the first edit of a commit copies the run.
        let middle: Vec<_> = head.into_iter().chain(new).chain(tail).collect();
        Arc::make_mut(&mut self.slices).splice(start..end, middle);
    }
}
