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

/// A forward seek first tries to reach its target by stepping the open fjall iterator up to this
/// many times. If that fails, it opens a new fjall iterator, which costs about as much as this many
/// steps.
const SEEK_STEPS_MAX: usize = 8;

/// An [`Iter`] over a fjall snapshot.
pub(super) struct FjallIter {
    view: Arc<View>,
    core: Arc<Core>,
    cf: ColumnFamily,
    range: KeyRange,
    /// The underlying fjall iterator and the direction in which it is being read. Its next item is
    /// the pair that comes after `current` in that direction.
    source: Option<(Direction, Pairs)>,
    current: Option<(Slice, Slice)>,
    /// The number of steps until the iterator next looks ahead for a long run of tombstones. `None`
    /// for a regular iterator, which skips any number of tombstones.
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

    /// Turns this into a bounded iterator, which returns `Interrupted` instead of skipping a long
    /// run of tombstones.
    pub(super) fn bounded(self) -> FjallIter {
        FjallIter { steps_until_check: Some(0), ..self }
    }

    /// Returns `Interrupted` if a long run of tombstones may follow `key` in `direction`. The
    /// lookahead only runs about once every [`CHECK_STEPS`] calls. Does nothing unless the iterator
    /// was created with [`bounded`](FjallIter::bounded).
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

    /// Opens a fjall iterator over the keys between `low` and `high`, and moves to its first pair
    /// in `direction`.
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

/// Returns a lower bound that selects the keys at or after `key`. fjall panics on oversized keys,
/// so an oversized `key` is truncated to the maximum key length and the bound is made exclusive.
/// The adjusted bound selects the same keys, because no stored key exceeds that length.
fn at_or_after(key: &[u8]) -> Bound<Bytes> {
    match key {
        [] => Bound::Unbounded,
        key if KEY_BYTES_MAX < key.len() => {
            Bound::Excluded(Bytes::copy_from_slice(&key[..KEY_BYTES_MAX]))
        }
        key => Bound::Included(Bytes::copy_from_slice(key)),
    }
}

/// Returns an upper bound that selects the keys before `key`. If `key` is empty, there is no upper
/// bound.
fn before(key: &[u8]) -> Bound<Bytes> {
    match key {
        [] => Bound::Unbounded,
        key if KEY_BYTES_MAX < key.len() => {
            Bound::Included(Bytes::copy_from_slice(&key[..KEY_BYTES_MAX]))
        }
        key => Bound::Excluded(Bytes::copy_from_slice(key)),
    }
}

/// Returns true if the range from `low` to `high` is empty or inverted. fjall must not be given an
/// inverted range.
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
