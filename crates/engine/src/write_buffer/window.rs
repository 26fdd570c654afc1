//! A lazy iterator over the snapshot beneath a layer of buffered changes. It reads one bounded key
//! range, called a window, at a time.
//!
//! To find its first pair, an engine iterator may have to skip a million tombstones. A reader
//! should not pay that cost if it only needs buffered changes that sort before the tombstones. The
//! iterator's range is therefore divided into consecutive windows, and each window is opened only
//! when the reader reaches it.

use std::sync::Arc;

use types::{Bytes, KeyRange, key::successor};

use crate::{ColumnFamily, Direction, Iter, Result, Snapshot, Visitor};

/// A function that opens an iterator on a snapshot, such as [`Snapshot::iter`] or
/// [`Snapshot::scan`].
pub(super) type Open = fn(&dyn Snapshot, ColumnFamily, &KeyRange) -> Result<Box<dyn Iter>>;

/// An iterator that reads a snapshot lazily, one sub-range (window) at a time. Each window gets its
/// own bounded engine iterator, so the engine never skips tombstones beyond the end of the window.
pub(super) struct Window {
    base: Arc<dyn Snapshot>,
    open: Open,
    cf: ColumnFamily,
    range: KeyRange,
    direction: Direction,
    /// The engine iterator over the sub-range (window) that is currently being read. `None` if no
    /// window has been opened since the last seek.
    iter: Option<Box<dyn Iter>>,
    /// The part of `range` that is still to be opened in the direction of iteration, or `None` if
    /// nothing remains.
    remaining: Option<KeyRange>,
}

impl Window {
    pub(super) fn new(
        base: Arc<dyn Snapshot>,
        open: Open,
        cf: ColumnFamily,
        range: &KeyRange,
    ) -> Window {
        let range = range.clone();
        let direction = Direction::Forward;
        Window { base, open, cf, range, direction, iter: None, remaining: None }
    }

    /// Starts a forward scan at the first key at or after `key`.
    pub(super) fn seek(&mut self, key: &[u8]) -> Result<()> {
        // Reuse the open engine iterator if `key` is within that iterator's bounds and is not
        // before its current position.
        if self.direction == Direction::Forward
            && self.has_reached(key)
            && let Some(iter) = &mut self.iter
            && iter.valid()
            && iter.key() <= key
        {
            return iter.seek(key).map(drop);
        }
        let start = Bytes::copy_from_slice(key.max(&self.range.start));
        self.reset(Direction::Forward, KeyRange { start, end: self.range.end.clone() });
        Ok(())
    }

    /// Starts a reverse scan at the last key at or before `key`.
    pub(super) fn seek_for_prev(&mut self, key: &[u8]) {
        let end = match &self.range.end {
            end if !end.is_empty() && end <= key => end.clone(),
            _ => successor(key),
        };
        self.reset(Direction::Backward, KeyRange { start: self.range.start.clone(), end });
    }

    /// Starts a scan of the whole range in `direction`.
    pub(super) fn seek_to_first(&mut self, direction: Direction) {
        self.reset(direction, self.range.clone());
    }

    fn reset(&mut self, direction: Direction, range: KeyRange) {
        self.direction = direction;
        self.iter = None;
        self.remaining = Some(range).filter(|range| !range.is_empty());
    }

    /// Returns true if the sub-ranges opened so far extend at least to `key` in the direction of
    /// iteration.
    pub(super) fn has_reached(&self, key: &[u8]) -> bool {
        self.remaining.as_ref().is_none_or(|remaining| match self.direction {
            Direction::Forward => key < &remaining.start[..],
            Direction::Backward => !remaining.end.is_empty() && &remaining.end[..] <= key,
        })
    }

    /// Opens an engine iterator over the next sub-range (window) of the remaining keys. The window
    /// extends up to and including the key `until`, or covers all remaining keys if `until` is
    /// `None`. The previous window must have been read to its end.
    pub(super) fn open_next(&mut self, until: Option<&[u8]>) -> Result<()> {
        let Some(remaining) = self.remaining.take() else { return Ok(()) };

        let split = until.map(|until| match self.direction {
            Direction::Forward => successor(until),
            Direction::Backward => Bytes::copy_from_slice(until),
        });
        let is_inside = |split: &Bytes| {
            remaining.start < split && (remaining.end.is_empty() || split < &remaining.end)
        };
        let window = match (split.filter(is_inside), self.direction) {
            (None, _) => remaining,
            (Some(split), Direction::Forward) => {
                self.remaining = Some(KeyRange { start: split.clone(), end: remaining.end });
                KeyRange { start: remaining.start, end: split }
            }
            (Some(split), Direction::Backward) => {
                self.remaining = Some(KeyRange { start: remaining.start, end: split.clone() });
                KeyRange { start: split, end: remaining.end }
            }
        };

        let mut iter = (self.open)(&*self.base, self.cf, &window)?;
        match self.direction {
            Direction::Forward => iter.seek_to_first()?,
            Direction::Backward => iter.seek_to_last()?,
        };
        self.iter = Some(iter);
        Ok(())
    }

    /// Advances to the next pair within the open sub-range (window). Does not open the next window.
    pub(super) fn step(&mut self) -> Result<()> {
        if let Some(iter) = &mut self.iter {
            match self.direction {
                Direction::Forward => iter.next()?,
                Direction::Backward => iter.prev()?,
            };
        }
        Ok(())
    }

    /// Calls [`Iter::visit`] within the open window.
    pub(super) fn visit(&mut self, end: Option<&[u8]>, visitor: &mut Visitor<'_>) -> Result<bool> {
        self.iter.as_mut().map_or(Ok(false), |iter| iter.visit(end, visitor))
    }

    /// Returns the engine iterator, positioned at the current pair. Returns `None` if no sub-range
    /// (window) is open, or if the open one has been read to its end.
    pub(super) fn pair(&self) -> Option<&dyn Iter> {
        self.iter.as_deref().filter(|iter| iter.valid())
    }
}
