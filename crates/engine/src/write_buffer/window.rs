//! A lazy iterator over a layer's base snapshot. It reads one bounded key range, called a window,
//! at a time.
//!
//! To find its first pair, an engine iterator may have to skip a million tombstones. A reader
//! should not pay that cost if it only needs buffered changes that sort before the tombstones. The
//! range is therefore read in consecutive windows, and each window is opened on demand.

use std::sync::Arc;

use types::{Bytes, KeyRange};

use crate::{ColumnFamily, Iter, Result, Snapshot};

/// The direction of iteration.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Direction {
    Forward,
    Backward,
}

/// A function that opens an iterator on a snapshot, such as [`Snapshot::iter`] or
/// [`Snapshot::scan`].
pub(super) type Open = fn(&dyn Snapshot, ColumnFamily, &KeyRange) -> Result<Box<dyn Iter>>;

/// A windowed iterator over a base snapshot.
pub(super) struct Window {
    base: Arc<dyn Snapshot>,
    open: Open,
    cf: ColumnFamily,
    range: KeyRange,
    direction: Direction,
    /// The iterator over the current window.
    iter: Option<Box<dyn Iter>>,
    /// The part of the range that follows the current window in the direction of iteration, or
    /// `None` if nothing remains.
    remaining: Option<KeyRange>,
}

impl Window {
    pub(super) fn new(
        base: Arc<dyn Snapshot>,
        open: Open,
        cf: ColumnFamily,
        range: &KeyRange,
    ) -> Window {
        let (range, direction) = (range.clone(), Direction::Forward);
        Window { base, open, cf, range, direction, iter: None, remaining: None }
    }

    /// Starts a forward scan at the first key at or after `key`.
    pub(super) fn seek(&mut self, key: &[u8]) -> Result<()> {
        // Reuse the open iterator if `key` is in the current window, at or after the iterator's
        // position.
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

    /// Returns true if `key` is in the current window, or precedes that window in the direction of
    /// iteration.
    pub(super) fn has_reached(&self, key: &[u8]) -> bool {
        self.remaining.as_ref().is_none_or(|remaining| match self.direction {
            Direction::Forward => key < &remaining.start[..],
            Direction::Backward => !remaining.end.is_empty() && &remaining.end[..] <= key,
        })
    }

    /// Opens the next window. The window extends up to and including `until`, or to the end of the
    /// range if `until` is `None`. The current window must be exhausted.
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

    /// Advances to the next pair in the current window.
    pub(super) fn step(&mut self) -> Result<()> {
        if let Some(iter) = &mut self.iter {
            match self.direction {
                Direction::Forward => iter.next()?,
                Direction::Backward => iter.prev()?,
            };
        }
        Ok(())
    }

    /// Returns the iterator positioned at the current pair, or `None` if the current window is
    /// exhausted.
    pub(super) fn pair(&self) -> Option<&dyn Iter> {
        self.iter.as_deref().filter(|iter| iter.valid())
    }
}

/// Returns the smallest key greater than `key`.
fn successor(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}
