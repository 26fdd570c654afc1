//! Merges sorted runs into one sequence that has the newest entry of each key, including
//! tombstones.

use std::{cmp::Ordering, ops::Range, sync::Arc};

use types::KeyRange;

use super::{
    run::{Run, Slice},
    table::{Entries, Entry, ScanOptions},
};
use crate::{Direction, Error, Result, Visitor, prefetch};

/// A cursor that moves in one direction over a key range of several runs.
pub(super) struct Merge {
    direction: Direction,
    /// The next entry of each run that is not exhausted. The order is that of iteration, and the
    /// newest run comes first among equal keys. With so few runs, a sorted list is faster than a
    /// heap.
    heads: Vec<(Entry, Box<RunCursor>)>,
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
                peeked: None,
            });
            match cursor.next() {
                Ok(Some(entry)) => {
                    merge.heads.insert(0, (entry, cursor));
                    merge.sort_first();
                }
                Ok(None) => {}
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
    pub(super) fn entry(&self) -> Option<&Entry> {
        self.heads.first().map(|(entry, _)| entry)
    }

    /// Moves to the next key, and returns the entry that was current before.
    pub(super) fn advance(&mut self) -> Result<Option<Entry>> {
        self.advance_with(|_| {})
    }

    /// Like [`advance`](Merge::advance), and shows `on_read` each entry of the key.
    #[inline]
    pub(super) fn advance_with(
        &mut self,
        mut on_read: impl FnMut(&Entry),
    ) -> Result<Option<Entry>> {
        let Some(entry) = self.pop()? else { return Ok(None) };
        on_read(&entry);
        while let Some(older) = self.entry().filter(|it| it.key.user_key == entry.key.user_key) {
            on_read(older);
            self.pop()?;
        }
        Ok(Some(entry))
    }

    /// Offers `visitor` the values after the current entry, as long as they come from the same SST
    /// and are before `end`. The next [`advance`](Merge::advance) skips those that it accepts.
    pub(super) fn visit_following(
        &mut self,
        end: Option<&[u8]>,
        visitor: &mut Visitor<'_>,
    ) -> Result<()> {
        let [(_, run), others @ ..] = &mut self.heads[..] else { return Ok(()) };
        let Some((range, entries)) = &mut run.open else { return Ok(()) };
        if self.direction == Direction::Backward || run.options.since > 0 {
            return Ok(());
        }

        let next_head = others.first().map(|(entry, _)| &entry.key.user_key[..]);
        let end = end.into_iter().chain(next_head).fold(&range.end[..], Ord::min);
        run.peeked = entries.visit(end, visitor)?.filter(|it| it.key.user_key[..] < range.end[..]);
        if run.peeked.is_none() {
            run.open = None;
        }
        Ok(())
    }

    /// Removes the first head, and replaces it with the next entry of the same run.
    fn pop(&mut self) -> Result<Option<Entry>> {
        let Some((entry, cursor)) = self.heads.first_mut() else { return Ok(None) };
        let Some(next) = cursor.next()? else { return Ok(Some(self.heads.remove(0).0)) };
        let entry = std::mem::replace(entry, next);
        self.sort_first();
        Ok(Some(entry))
    }

    /// Moves the first head to its sorted position.
    fn sort_first(&mut self) {
        for index in 1..self.heads.len() {
            let (a, a_run) = &self.heads[index - 1];
            let (b, b_run) = &self.heads[index];
            let by_key = match self.direction {
                Direction::Forward => a.key.user_key[..].cmp(&b.key.user_key),
                Direction::Backward => b.key.user_key[..].cmp(&a.key.user_key),
            };
            if by_key.then(b_run.run_id.cmp(&a_run.run_id)) == Ordering::Less {
                return;
            }
            self.heads.swap(index - 1, index);
        }
    }
}

/// Reads one run, with at most one SST open at a time.
struct RunCursor {
    run_id: u64,
    slices: Arc<Vec<Slice>>,
    /// The positions of the slices that overlap `range` and have not been opened yet.
    unopened: Range<usize>,
    range: KeyRange,
    options: ScanOptions,
    /// The part of the open slice to read, and its SST's cursor.
    open: Option<(KeyRange, Entries)>,
    /// An entry that has been read but not yet returned.
    peeked: Option<Entry>,
}

impl RunCursor {
    fn next(&mut self) -> Result<Option<Entry>> {
        if self.peeked.is_some() { Ok(self.peeked.take()) } else { self.read() }
    }

    fn read(&mut self) -> Result<Option<Entry>> {
        let ScanOptions { direction, since, .. } = self.options;
        loop {
            if let Some((range, entries)) = &mut self.open {
                let is_inside = |entry: &Entry| match direction {
                    Direction::Forward => entry.key.user_key[..] < range.end[..],
                    Direction::Backward => entry.key.user_key[..] >= range.start[..],
                };
                match entries.next()?.filter(is_inside) {
                    None => self.open = None,
                    Some(entry) if entry.key.seqno < since => continue,
                    entry => return Ok(entry),
                }
            }

            // The open slice is exhausted, or none is open yet. Open the next one.
            let index = match direction {
                Direction::Forward => self.unopened.next(),
                Direction::Backward => self.unopened.next_back(),
            };
            let Some(index) = index else { return Ok(None) };
            let slice = &self.slices[index];
            if slice.table.properties.sequence_max >= since {
                let range = slice.range.intersect(&self.range);
                let entries = slice.table.entries(&range, self.options)?;
                self.open = Some((range, entries));
            }
        }
    }
}
