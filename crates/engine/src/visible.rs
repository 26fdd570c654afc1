//! Turns the entries of a snapshot into its pairs, by skipping the tombstones.
//!
//! The layers of the engine merge their entries with the tombstones included
//! ([`Snapshot::entries`](crate::Snapshot::entries)), so every move of theirs is short. This
//! iterator is the only one that sees a whole run of *dead* entries: tombstones and expired values.
//! It can therefore give up on a long run, or record the run as a gap and jump over it next time
//! (`write_buffer/gaps.rs`).
//!
//! The iterator still stops at an expired value outside a gap, so that the caller can meter and
//! cancel a long scan. A run can therefore span several calls.

use types::{Bytes, KeyRange, key::successor, marks::HAS_TEST_HOOKS};

use crate::{
    Direction, Error, Expiry, Iter, Result, TOMBSTONES_MAX, Visitor, is_before,
    write_buffer::gaps::{Gaps, Jump, Run},
};

/// The number of dead entries between two searches for a gap. A jump costs about as much as this
/// many steps. Tests and the simulator have few keys.
const LOOKUP_STEPS: usize = if cfg!(test) || HAS_TEST_HOOKS { 2 } else { 8 };

/// An iterator over the pairs among `entries`.
pub(crate) struct Visible {
    entries: Box<dyn Iter>,
    /// False after an error, or a jump to the end of the range. `entries` may then still be valid.
    is_valid: bool,
    /// The maximum number of tombstones that one move may step over.
    tombstones_max: usize,
    gaps: Option<Gaps>,
    expiry: Option<Expiry>,
    /// The number of dead entries that the iterator has met since the last live pair or seek.
    steps: usize,
    /// The current run. It starts at an expired value, a jump or a search for a gap, so that a few
    /// tombstones cost no allocation.
    run: Option<Run>,
}

/// The place at which a move starts.
#[derive(Clone, Copy)]
enum Origin<'a> {
    /// The first or the last key of the range.
    Edge,
    /// The key of a seek.
    Key(&'a [u8]),
    /// The current entry.
    Current,
}

impl Visible {
    /// Creates an iterator that skips any number of tombstones.
    pub(crate) fn new(entries: Box<dyn Iter>) -> Visible {
        Visible {
            entries,
            is_valid: false,
            tombstones_max: usize::MAX,
            gaps: None,
            expiry: None,
            steps: 0,
            run: None,
        }
    }

    /// Creates an iterator for [`Snapshot::iter_bounded`](crate::Snapshot::iter_bounded).
    pub(crate) fn bounded(entries: Box<dyn Iter>) -> Visible {
        let mut iter = Visible::new(entries);
        iter.tombstones_max = TOMBSTONES_MAX;
        iter
    }

    /// Makes the iterator use and record `gaps`, which must belong to the same snapshot and range.
    pub(crate) fn with_gaps(mut self, gaps: Option<Gaps>) -> Visible {
        self.gaps = gaps;
        self
    }

    /// Calls `seek` unless `origin` is in a gap, and then moves to the first pair.
    fn seek_with(
        &mut self,
        direction: Direction,
        origin: Origin<'_>,
        seek: impl FnOnce(&mut dyn Iter) -> Result<bool>,
    ) -> Result<bool> {
        self.end_run();
        if !self.jump(direction, origin)? {
            self.move_entries(seek)?;
        }
        self.settle(direction, origin)
    }

    fn advance(&mut self, direction: Direction) -> Result<bool> {
        if !self.is_valid {
            return Ok(false);
        }
        if self.run.as_ref().is_some_and(|run| run.direction != direction) {
            self.end_run();
        }
        self.step(direction)?;
        self.settle(direction, Origin::Current)
    }

    /// Moves on until the current entry is a pair. All entries from `origin` up to the current one
    /// must be dead.
    #[inline]
    fn settle(&mut self, direction: Direction, origin: Origin<'_>) -> Result<bool> {
        let mut tombstones = 0;
        while self.is_valid {
            let is_tombstone = self.entries.is_tombstone();
            let expired_at = if is_tombstone { Some(0) } else { self.expired_at() };
            let Some(expired_at) = expired_at else { break };

            #[cfg(test)]
            work::add(1);
            self.steps += 1;
            let is_lookup_due = self.steps.is_multiple_of(LOOKUP_STEPS);
            if self.run.is_none() && (is_lookup_due || !is_tombstone) {
                self.run = self.remainder(direction, origin).map(|rest| Run::new(rest, direction));
            }
            if let Some(run) = &mut self.run {
                run.expired_at = run.expired_at.max(expired_at);
            }

            if is_lookup_due && self.jump(direction, Origin::Current)? {
                continue;
            }
            if !is_tombstone {
                return Ok(true);
            }
            if tombstones == self.tombstones_max {
                // Record the progress, so that a retry gets further.
                self.end_run();
                self.is_valid = false;
                return Err(Error::Interrupted);
            }
            tombstones += 1;
            self.step(direction)?;
        }

        self.end_run();
        Ok(self.is_valid)
    }

    /// Returns the expiry time of the current value, if it has expired. The time is never 0, which
    /// is the time of an iterator that must return all values.
    fn expired_at(&self) -> Option<u64> {
        let Expiry { now, of } = self.expiry?;
        of(self.entries.value()).map(|at| at.max(1)).filter(|at| *at <= now)
    }

    /// Moves past the gaps at `origin`. Returns false if the iterator has not moved.
    fn jump(&mut self, direction: Direction, origin: Origin<'_>) -> Result<bool> {
        let Some(gaps) = self.gaps.as_ref().filter(|gaps| !gaps.is_empty()) else {
            return Ok(false);
        };
        let rest = self.remainder(direction, origin).expect("the iterator should have gaps");
        let now = self.expiry.map_or(0, |expiry| expiry.now);
        let Some(jump) = gaps.jump(&rest, direction, now) else { return Ok(false) };

        self.run.get_or_insert_with(|| Run::new(rest, direction)).add(&jump);
        let Jump { bound: Some(bound), .. } = jump else {
            self.is_valid = false;
            return Ok(true);
        };
        self.move_entries(|entries| match direction {
            Direction::Forward => entries.seek(&bound),
            Direction::Backward => {
                Ok(entries.seek_for_prev(&bound)? && (entries.key() != bound || entries.prev()?))
            }
        })?;
        Ok(true)
    }

    /// Returns the part of the range from `origin` on, inclusive, if the iterator has gaps.
    fn remainder(&self, direction: Direction, origin: Origin<'_>) -> Option<KeyRange> {
        let range = self.gaps.as_ref()?.range();
        let key = match origin {
            Origin::Edge => return Some(range.clone()),
            Origin::Key(key) => key,
            Origin::Current => self.entries.key(),
        };
        Some(range.intersect(&match direction {
            Direction::Forward => KeyRange::new(Bytes::copy_from_slice(key), ""),
            Direction::Backward => KeyRange::new("", successor(key)),
        }))
    }

    /// Reports the run, which ends before the current entry.
    #[inline]
    fn end_run(&mut self) {
        let steps = std::mem::take(&mut self.steps);
        if self.run.is_some()
            && let (Some(run), Some(gaps)) = (self.run.take(), &mut self.gaps)
        {
            gaps.report(run, steps, self.is_valid.then(|| self.entries.key()));
        }
    }

    fn step(&mut self, direction: Direction) -> Result<()> {
        self.move_entries(|entries| match direction {
            Direction::Forward => entries.next(),
            Direction::Backward => entries.prev(),
        })
    }

    fn move_entries(&mut self, how: impl FnOnce(&mut dyn Iter) -> Result<bool>) -> Result<()> {
        let moved = how(&mut *self.entries);
        self.is_valid = matches!(moved, Ok(true));
        if moved.is_err() {
            // The run would otherwise seem to reach the end of the range.
            self.run = None;
        }
        moved.map(drop)
    }
}

impl Drop for Visible {
    /// A caller may give up among expired values. Its retry then gets further.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.end_run();
        }
    }
}

impl Iter for Visible {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.seek_with(Direction::Forward, Origin::Key(key), |entries| entries.seek(key))
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        self.seek_with(Direction::Backward, Origin::Key(key), |entries| entries.seek_for_prev(key))
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.seek_with(Direction::Forward, Origin::Edge, |entries| entries.seek_to_first())
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.seek_with(Direction::Backward, Origin::Edge, |entries| entries.seek_to_last())
    }

    fn next(&mut self) -> Result<bool> {
        self.advance(Direction::Forward)
    }

    fn prev(&mut self) -> Result<bool> {
        self.advance(Direction::Backward)
    }

    fn visit(&mut self, end: Option<&[u8]>, visitor: &mut Visitor<'_>) -> Result<bool> {
        while self.is_valid {
            // A run must see each entry, and `entries` would pass live pairs unnoticed.
            if self.run.is_some() {
                if !is_before(self.key(), end) || !visitor(self.key(), self.value()) {
                    break;
                }
                self.next()?;
                continue;
            }

            self.move_entries(|entries| entries.visit(end, visitor))?;
            let has_stopped = !self.is_valid || !self.entries.is_tombstone();
            self.settle(Direction::Forward, Origin::Current)?;
            if has_stopped {
                break;
            }
        }
        Ok(self.is_valid)
    }

    fn may_skip_expired(&mut self, expiry: Expiry) {
        self.end_run();
        self.expiry = self.gaps.is_some().then_some(expiry);
    }

    fn valid(&self) -> bool {
        self.is_valid
    }

    fn key(&self) -> &[u8] {
        self.entries.key()
    }

    fn value(&self) -> &[u8] {
        self.entries.value()
    }

    fn sequence(&self) -> u64 {
        self.entries.sequence()
    }

    fn key_bytes(&self) -> Bytes {
        self.entries.key_bytes()
    }

    fn value_bytes(&self) -> Bytes {
        self.entries.value_bytes()
    }
}

/// Counts the steps over dead entries and the work of jumps, on the current thread.
#[cfg(test)]
pub(crate) mod work {
    use std::cell::Cell;

    thread_local! {
        static WORK: Cell<usize> = const { Cell::new(0) };
    }

    pub(crate) fn add(work: usize) {
        WORK.set(WORK.get() + work);
    }

    /// Returns the work since the last call.
    pub(crate) fn take() -> usize {
        WORK.take()
    }
}
