//! An iterator over one column family of a fjall snapshot.
//!
//! fjall's iterators cannot seek, so a seek opens a new fjall iterator. fjall's iterators are
//! double-ended, but an item consumed from one end is not visible from the other. A change of
//! direction therefore also opens a new iterator.

use std::ops::Bound;

use ::fjall::Slice;
use types::{Bytes, KeyRange};

use super::{
    Core, FjallSnapshot,
    tombstones::{self, CHECK_STEPS},
    view::{Pairs, View},
};
use crate::{ColumnFamily, Error, Iter, KEY_BYTES_MAX, Result};

use std::sync::Arc;

/// A forward seek steps the current iterator up to this many times before it opens a new fjall
/// iterator. Opening an iterator costs about as much as this many steps.
const SEEK_STEPS_MAX: usize = 8;

/// An [`Iter`] over a fjall snapshot.
pub(super) struct FjallIter {
    view: Arc<View>,
    core: Arc<Core>,
    cf: ColumnFamily,
    range: KeyRange,
    /// The underlying fjall iterator and its direction. The iterator yields the pairs that follow
    /// the current pair in that direction.
    source: Option<(Direction, Pairs)>,
    current: Option<(Slice, Slice)>,
    /// The number of steps until the next check for a tombstone run. `None` unless the iterator is
    /// bounded.
    steps_until_check: Option<usize>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Direction {
    Forward,
    Backward,
}

impl FjallIter {
    pub(super) fn new(snapshot: &FjallSnapshot, cf: ColumnFamily, range: &KeyRange) -> FjallIter {
        FjallIter {
            view: Arc::clone(&snapshot.view),
            core: snapshot.core.clone(),
            cf,
            range: range.clone(),
            source: None,
            current: None,
            steps_until_check: None,
        }
    }

    /// Makes the iterator bounded, so that it fails instead of skipping a long run of tombstones.
    pub(super) fn bounded(self) -> FjallIter {
        FjallIter { steps_until_check: Some(0), ..self }
    }

    /// Checks for tombstones in the range beyond `key`, once every [`CHECK_STEPS`] steps. Returns
    /// `Interrupted` if a long run of tombstones may follow. Does nothing unless the iterator is
    /// bounded.
    fn check_tombstones(&mut self, direction: Direction, key: Option<Bytes>) -> Result<()> {
        let Some(steps_until_check) = &mut self.steps_until_check else { return Ok(()) };
        if 0 < *steps_until_check {
            *steps_until_check -= 1;
            return Ok(());
        }
        *steps_until_check = CHECK_STEPS;
        let mut ahead = self.range.clone();
        match (direction, key) {
            (_, None) => {}
            (Direction::Forward, Some(key)) => ahead.start = key,
            (Direction::Backward, Some(key)) => ahead.end = key,
        }
        match tombstones::may_have_long_run(&self.view, self.cf, &ahead, direction) {
            true => Err(Error::Interrupted),
            false => Ok(()),
        }
    }

    /// Opens a fjall iterator over the bounds and moves to its first pair in `direction`.
    fn open(
        &mut self,
        direction: Direction,
        low: Bound<Bytes>,
        high: Bound<Bytes>,
    ) -> Result<bool> {
        self.core.poison.check()?;
        (self.source, self.current) = (None, None);
        if is_empty(&low, &high) {
            return Ok(false);
        }
        if self.steps_until_check.is_some() {
            self.steps_until_check = Some(0);
            let from = if direction == Direction::Forward { &low } else { &high };
            let key = match from {
                Bound::Included(key) | Bound::Excluded(key) => Some(key.clone()),
                Bound::Unbounded => None,
            };
            self.check_tombstones(direction, key)?;
        }
        let bounds = (low.map(Slice::from), high.map(Slice::from));
        let source = self.core.read(|| Ok(self.view.range(self.cf, &bounds)))?;
        self.source = Some((direction, source));
        self.step()
    }

    /// Moves to the next pair of the underlying iterator.
    fn step(&mut self) -> Result<bool> {
        let last = self.current.take();
        if self.steps_until_check.is_some()
            && let (Some((direction, _)), Some((key, _))) = (&self.source, last)
        {
            self.check_tombstones(*direction, Some(key.into()))?;
        }
        let Some((direction, source)) = &mut self.source else { return Ok(false) };
        let next = self.core.read(|| {
            let next = match direction {
                Direction::Forward => source.next(),
                Direction::Backward => source.next_back(),
            };
            Ok(next.transpose()?.map(|found| (found.key.user_key, found.value)))
        });
        self.current = next.inspect_err(|_| self.source = None)?;
        Ok(self.current.is_some())
    }

    fn is_moving(&self, direction: Direction) -> bool {
        self.source.as_ref().is_some_and(|(current, _)| *current == direction)
    }

    fn low(&self) -> Bound<Bytes> {
        at_or_after(&self.range.start)
    }

    fn high(&self) -> Bound<Bytes> {
        before(&self.range.end)
    }
}

impl Iter for FjallIter {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        if self.is_moving(Direction::Forward)
            && self.current.as_ref().is_some_and(|(current, _)| &**current <= key)
        {
            for _ in 0..SEEK_STEPS_MAX {
                match &self.current {
                    Some((current, _)) if &**current < key => self.step()?,
                    current => return Ok(current.is_some()),
                };
            }
        }
        let high = self.high();
        self.open(Direction::Forward, at_or_after(key.max(&self.range.start)), high)
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        if !self.range.end.is_empty() && &self.range.end[..] <= key {
            return self.seek_to_last();
        }
        let low = self.low();
        let key = &key[..key.len().min(KEY_BYTES_MAX)];
        self.open(Direction::Backward, low, Bound::Included(Bytes::copy_from_slice(key)))
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        let (low, high) = (self.low(), self.high());
        self.open(Direction::Forward, low, high)
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        let (low, high) = (self.low(), self.high());
        self.open(Direction::Backward, low, high)
    }

    fn next(&mut self) -> Result<bool> {
        let Some((key, _)) = &self.current else { return Ok(false) };
        if self.is_moving(Direction::Forward) {
            return self.step();
        }
        let (low, high) = (Bound::Excluded(key.clone().into()), self.high());
        self.open(Direction::Forward, low, high)
    }

    fn prev(&mut self) -> Result<bool> {
        let Some((key, _)) = &self.current else { return Ok(false) };
        if self.is_moving(Direction::Backward) {
            return self.step();
        }
        let (low, high) = (self.low(), Bound::Excluded(key.clone().into()));
        self.open(Direction::Backward, low, high)
    }

    fn valid(&self) -> bool {
        self.current.is_some()
    }

    fn key(&self) -> &[u8] {
        &self.current.as_ref().expect("iterator must be valid").0
    }

    fn value(&self) -> &[u8] {
        &self.current.as_ref().expect("iterator must be valid").1
    }

    fn key_bytes(&self) -> Bytes {
        self.current.as_ref().expect("iterator must be valid").0.clone().into()
    }

    fn value_bytes(&self) -> Bytes {
        self.current.as_ref().expect("iterator must be valid").1.clone().into()
    }
}

/// Returns the lower bound for keys at or after `key`. fjall panics on oversized keys, so an
/// oversized `key` is truncated to the maximum length and the bound is made exclusive. The adjusted
/// bound selects the same stored keys.
fn at_or_after(key: &[u8]) -> Bound<Bytes> {
    match key {
        [] => Bound::Unbounded,
        key if KEY_BYTES_MAX < key.len() => {
            Bound::Excluded(Bytes::copy_from_slice(&key[..KEY_BYTES_MAX]))
        }
        key => Bound::Included(Bytes::copy_from_slice(key)),
    }
}

/// Returns the upper bound for keys before `key`. An empty key means unbounded.
fn before(key: &[u8]) -> Bound<Bytes> {
    match key {
        [] => Bound::Unbounded,
        key if KEY_BYTES_MAX < key.len() => {
            Bound::Included(Bytes::copy_from_slice(&key[..KEY_BYTES_MAX]))
        }
        key => Bound::Excluded(Bytes::copy_from_slice(key)),
    }
}

/// Returns true if the bounds are inverted or enclose nothing. fjall requires bounds to be in
/// order.
fn is_empty(low: &Bound<Bytes>, high: &Bound<Bytes>) -> bool {
    match (low, high) {
        (Bound::Included(low), Bound::Included(high)) => high < low,
        (
            Bound::Included(low) | Bound::Excluded(low),
            Bound::Included(high) | Bound::Excluded(high),
        ) => high <= low,
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
    }
}
