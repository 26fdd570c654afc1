//! Buffered range deletions, and an iterator that hides the deleted ranges.

use std::sync::Arc;

use types::{Bytes, KeyRange};

use crate::{Caching, ColumnFamily, Iter, PerCf, Result, Snapshot};

/// The deleted key ranges of each column family, sorted and disjoint. Cloning copies one pointer.
#[derive(Clone, Debug, Default)]
pub(super) struct DeletedRanges(Option<Arc<PerCf<Vec<KeyRange>>>>);

impl DeletedRanges {
    pub(super) fn of(&self, cf: ColumnFamily) -> &[KeyRange] {
        self.0.as_ref().map_or(&[], |ranges| &ranges[cf as usize])
    }

    /// Adds a non-empty range, merging it with the ranges that it overlaps.
    pub(super) fn insert(&mut self, cf: ColumnFamily, mut range: KeyRange) {
        let ranges = &mut Arc::make_mut(self.0.get_or_insert_default())[cf as usize];
        let deleted = range.clone();
        for other in ranges.extract_if(.., |other| other.overlaps(&deleted)) {
            range.start = range.start.min(other.start);
            let is_unbounded = range.end.is_empty() || other.end.is_empty();
            range.end = if is_unbounded { Bytes::new() } else { range.end.max(other.end) };
        }
        ranges.insert(ranges.partition_point(|other| other.start < range.start), range);
    }

    /// Returns the parts of `range` that are not deleted, in key order.
    pub(super) fn remainder(&self, cf: ColumnFamily, range: &KeyRange) -> Vec<KeyRange> {
        let all = self.of(cf);
        let first = all.partition_point(|other| !other.end.is_empty() && other.end <= range.start);
        let overlapping =
            all[first..].iter().take_while(|other| range.end.is_empty() || other.start < range.end);
        range.subtract(overlapping.cloned().collect())
    }

    /// Returns the deleted range that contains `key`.
    pub(super) fn find(&self, cf: ColumnFamily, key: &[u8]) -> Option<&KeyRange> {
        let ranges = self.of(cf);
        let after = ranges.partition_point(|range| &range.start[..] <= key);
        ranges[..after].last().filter(|range| range.contains(key))
    }

    /// Returns the entries of `base` in `range`, without the deleted ranges.
    pub(super) fn entries(
        &self,
        base: &Arc<dyn Snapshot>,
        cf: ColumnFamily,
        range: &KeyRange,
        caching: Caching,
    ) -> Result<Box<dyn Iter>> {
        if self.of(cf).is_empty() {
            return base.entries(cf, range, caching);
        }
        let parts = self.remainder(cf, range);
        if let [only] = &parts[..] {
            return base.entries(cf, only, caching);
        }
        Ok(Box::new(MaskedIter { base: Arc::clone(base), caching, cf, parts, current: None }))
    }
}

/// An iterator over the parts of a range that are not deleted. It never reads a deleted range,
/// which may be corrupt.
struct MaskedIter {
    base: Arc<dyn Snapshot>,
    caching: Caching,
    cf: ColumnFamily,
    parts: Vec<KeyRange>,
    /// The position of the current part, and its valid iterator.
    current: Option<(usize, Box<dyn Iter>)>,
}

impl MaskedIter {
    /// Moves to the first of the parts at `positions` in which `seek` finds a pair.
    fn find(
        &mut self,
        positions: impl Iterator<Item = usize>,
        seek: impl Fn(&mut dyn Iter) -> Result<bool>,
    ) -> Result<bool> {
        let mut previous = self.current.take();
        for position in positions {
            let mut iter = match previous.take() {
                Some((open, iter)) if open == position => iter,
                _ => self.base.entries(self.cf, &self.parts[position], self.caching)?,
            };
            if seek(&mut *iter)? {
                self.current = Some((position, iter));
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn current(&self) -> &dyn Iter {
        &*self.current.as_ref().expect("iterator must be valid").1
    }
}

impl Iter for MaskedIter {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        let first = self.parts.partition_point(|part| !part.end.is_empty() && part.end <= key);
        self.find(first..self.parts.len(), |iter| iter.seek(key))
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        let end = self.parts.partition_point(|part| part.start <= key);
        self.find((0..end).rev(), |iter| iter.seek_for_prev(key))
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.find(0..self.parts.len(), |iter| iter.seek_to_first())
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.find((0..self.parts.len()).rev(), |iter| iter.seek_to_last())
    }

    fn next(&mut self) -> Result<bool> {
        let Some((position, _)) = self.current else { return Ok(false) };
        Ok(self.find(position..=position, |iter| iter.next())?
            || self.find(position + 1..self.parts.len(), |iter| iter.seek_to_first())?)
    }

    fn prev(&mut self) -> Result<bool> {
        let Some((position, _)) = self.current else { return Ok(false) };
        Ok(self.find(position..=position, |iter| iter.prev())?
            || self.find((0..position).rev(), |iter| iter.seek_to_last())?)
    }

    fn visit(&mut self, end: Option<&[u8]>, visitor: &mut crate::Visitor<'_>) -> Result<bool> {
        while let Some((position, mut iter)) = self.current.take() {
            if iter.visit(end, visitor)? {
                self.current = Some((position, iter));
                break;
            }
            self.find(position + 1..self.parts.len(), |iter| iter.seek_to_first())?;
        }
        Ok(self.valid())
    }

    fn valid(&self) -> bool {
        self.current.is_some()
    }

    fn is_tombstone(&self) -> bool {
        self.current().is_tombstone()
    }

    fn key(&self) -> &[u8] {
        self.current().key()
    }

    fn value(&self) -> &[u8] {
        self.current().value()
    }

    fn sequence(&self) -> u64 {
        self.current().sequence()
    }

    fn key_bytes(&self) -> Bytes {
        self.current().key_bytes()
    }

    fn value_bytes(&self) -> Bytes {
        self.current().value_bytes()
    }
}
