//! Merges sorted runs into one sequence that has the newest entry of each key, including
//! tombstones.

use std::{cmp::Ordering, ops::Range, sync::Arc};

use types::{Bytes, KeyRange};

use super::{
    run::{Run, Slice},
    sst::Cursor,
    table::{Entries, ScanOptions},
};
use crate::{Direction, Error, Result, Visitor, prefetch};

/// A cursor that moves in one direction over a key range of several runs.
pub(super) struct Merge {
    direction: Direction,
    /// The runs that are not exhausted, sorted by their current entries. The order is that of
    /// iteration, and the newest run comes first among equal keys. With so few runs, a sorted list
    /// is faster than a heap.
    #[expect(clippy::vec_box, reason = "a cursor is large, and sorting moves it")]
    heads: Vec<Box<RunCursor>>,
}

impl Merge {
    /// Creates a cursor at the first entry of `range` in the direction of the scan.
    pub(super) fn new(runs: &[Run], range: &KeyRange, options: ScanOptions) -> Result<Merge> {
        if runs.len() > 1 && options.uses_cache() && prefetch::should_prefetch() {
            // Seek in all runs at once.
            let mut merge = None;
            prefetch(&[runs], |runs| merge = Merge::new(runs, range, options).ok());
            if let Some(merge) = merge {
                return Ok(merge);
            }
        }

        let mut is_complete = true;
        let mut merge =
            Merge { direction: options.direction, heads: Vec::with_capacity(runs.len()) };
        for run in runs {
            let unopened = run.overlapping(range);
            if unopened.is_empty() {
                continue;
            }

            let mut cursor = Box::new(RunCursor {
                run_id: run.id,
                slices: run.slices.clone(),
                unopened,
                range: range.clone(),
                options,
                open: None,
            });
            match cursor.settle(false) {
                Ok(is_valid) => {
                    merge.heads.insert(0, cursor);
                    merge.reorder(0, is_valid);
                }
                Err(Error::NotInMemory) if runtime::blocking::is_probing() => is_complete = false,
                Err(error) => return Err(error),
            }
        }
        if is_complete { Ok(merge) } else { Err(Error::NotInMemory) }
    }

    pub(super) fn direction(&self) -> Direction {
        self.direction
    }

    /// Returns the current entry, or `None` at the end of the range.
    #[inline]
    pub(super) fn entry(&self) -> Option<&Cursor> {
        self.heads.first().map(|run| run.entry())
    }

    /// Moves to the next key. After an error in any move, the cursor must be dropped.
    pub(super) fn advance(&mut self) -> Result<()> {
        self.advance_with(|_| {})
    }

    /// Like [`advance`](Merge::advance), and shows `on_read` each entry of the current key.
    #[inline]
    pub(super) fn advance_with(&mut self, mut on_read: impl FnMut(&Cursor)) -> Result<()> {
        // The first run moves last, because the others compare their keys with its key.
        while let [newest, older, ..] = &mut self.heads[..]
            && older.entry().key() == newest.entry().key()
        {
            on_read(older.entry());
            let is_valid = older.advance()?;
            self.reorder(1, is_valid);
        }

        if let Some(newest) = self.heads.first_mut() {
            on_read(newest.entry());
            let is_valid = newest.advance()?;
            self.reorder(0, is_valid);
        }
        Ok(())
    }

    /// Moves a forward scan ahead to the first key at or after `key`.
    pub(super) fn seek(&mut self, key: &[u8]) -> Result<()> {
        while let Some(run) = self.heads.first_mut().filter(|run| run.entry().key() < key) {
            let is_valid = run.seek(key)?;
            self.reorder(0, is_valid);
        }
        Ok(())
    }

    /// Returns the number of runs in which a [`seek`](Merge::seek) to `key` needs another block.
    pub(super) fn runs_far_from(&self, key: &[u8]) -> usize {
        let open = self.heads.iter().filter_map(|run| run.open.as_ref());
        open.filter(|(_, entries)| !entries.block_reaches(key)).count()
    }

    /// Moves a forward scan past the values before `end` that `visitor` accepts, starting with the
    /// current entry.
    pub(super) fn visit(&mut self, end: Option<&[u8]>, visitor: &mut Visitor<'_>) -> Result<()> {
        while let Some(first) = self.heads.first().filter(|run| run.entry().offer(end, visitor)) {
            let run_id = first.run_id;
            self.advance()?;

            // A run that has had two keys in a row probably has more. Up to the next key of
            // another run, it needs no comparisons with the others.
            if let [run, others @ ..] = &mut self.heads[..]
                && run.run_id == run_id
                && run.options.since == 0
            {
                let next_key = others.first().map(|other| other.entry().key());
                let is_valid = run.visit(end.into_iter().chain(next_key).min(), visitor)?;
                self.reorder(0, is_valid);
            }
        }
        Ok(())
    }

    /// Restores the order after the run at `index` has moved, or removes the run if it has ended.
    #[inline]
    fn reorder(&mut self, index: usize, is_valid: bool) {
        if !is_valid {
            self.heads.remove(index);
            return;
        }

        for next in index + 1..self.heads.len() {
            let (a, b) = (&self.heads[next - 1], &self.heads[next]);
            let by_key = match self.direction {
                Direction::Forward => a.entry().key().cmp(b.entry().key()),
                Direction::Backward => b.entry().key().cmp(a.entry().key()),
            };
            if by_key.then(b.run_id.cmp(&a.run_id)) == Ordering::Less {
                return;
            }
            self.heads.swap(next - 1, next);
        }
    }
}

/// Reads one run, with at most one SST open at a time. Each move returns false if no entry is left.
struct RunCursor {
    run_id: u64,
    slices: Arc<Vec<Slice>>,
    /// The positions of the slices that overlap `range` and have not been opened yet.
    unopened: Range<usize>,
    range: KeyRange,
    options: ScanOptions,
    /// The part of the open slice to read, and its SST's cursor.
    open: Option<(KeyRange, Entries)>,
}

impl RunCursor {
    #[inline]
    fn entry(&self) -> &Cursor {
        self.open.as_ref().expect("the run must be at an entry").1.entry()
    }

    #[inline]
    fn advance(&mut self) -> Result<bool> {
        let (_, entries) = self.open.as_mut().expect("the run must be at an entry");
        let is_valid = entries.advance()?;
        self.settle(is_valid)
    }

    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        let (range, entries) = self.open.as_mut().expect("the run must be at an entry");
        if key < &range.end[..] {
            let is_valid = entries.seek(key)?;
            return self.settle(is_valid);
        }
        if !self.range.contains(key) {
            return Ok(false);
        }

        self.range.start = Bytes::copy_from_slice(key);
        let unopened = &self.slices[self.unopened.clone()];
        self.unopened.start += unopened.partition_point(|slice| &slice.range.end[..] <= key);
        self.settle(false)
    }

    /// Like [`Merge::visit`], but also stops after the open slice.
    fn visit(&mut self, end: Option<&[u8]>, visitor: &mut Visitor<'_>) -> Result<bool> {
        let (range, entries) = self.open.as_mut().expect("the run must be at an entry");
        let is_valid = entries.visit(end.into_iter().fold(&range.end[..], Ord::min), visitor)?;
        self.settle(is_valid)
    }

    /// Moves on until the current entry belongs to the scan. `is_valid` is the result of the last
    /// move in the open slice.
    #[inline]
    fn settle(&mut self, mut is_valid: bool) -> Result<bool> {
        let ScanOptions { direction, since, .. } = self.options;
        loop {
            while is_valid && let Some((range, entries)) = &mut self.open {
                let is_inside = match direction {
                    Direction::Forward => entries.entry().key() < &range.end[..],
                    Direction::Backward => entries.entry().key() >= &range.start[..],
                };
                if is_inside && entries.entry().sequence() >= since {
                    return Ok(true);
                }
                is_valid = is_inside && entries.advance()?;
            }

            // The open slice is exhausted, or none is open yet. Open the next one.
            self.open = None;
            let index = match direction {
                Direction::Forward => self.unopened.next(),
                Direction::Backward => self.unopened.next_back(),
            };
            let Some(index) = index else { return Ok(false) };
            let slice = &self.slices[index];
            if slice.table.properties.sequence_max >= since {
                let range = slice.range.intersect(&self.range);
                let mut entries = slice.table.entries(&range, self.options)?;
                is_valid = entries.advance()?;
                self.open = Some((range, entries));
            }
        }
    }
}
