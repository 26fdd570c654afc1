//! Buffered range deletions, and a snapshot that hides the deleted ranges.

use std::sync::Arc;

use types::{Bytes, KeyRange};

use crate::{ColumnFamily, Iter, PerCf, Result, Snapshot};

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
        for other in ranges.extract_if(.., |other| !other.intersect(&deleted).is_empty()) {
            range.start = range.start.min(other.start);
            let is_unbounded = range.end.is_empty() || other.end.is_empty();
            range.end = if is_unbounded { Bytes::new() } else { range.end.max(other.end) };
        }
        ranges.insert(ranges.partition_point(|other| other.start < range.start), range);
    }

    /// Returns the deleted range that contains `key`.
    pub(super) fn find(&self, cf: ColumnFamily, key: &[u8]) -> Option<&KeyRange> {
        let ranges = self.of(cf);
        let after = ranges.partition_point(|range| &range.start[..] <= key);
        ranges[..after].last().filter(|range| range.contains(key))
    }
}

/// A view of `base` without the keys in the deleted ranges.
#[derive(Debug)]
pub(super) struct Masked {
    pub(super) base: Arc<dyn Snapshot>,
    pub(super) deleted: DeletedRanges,
}

impl Masked {
    fn mask(&self, cf: ColumnFamily, iter: Box<dyn Iter>) -> Box<dyn Iter> {
        Box::new(MaskedIter { iter, deleted: self.deleted.clone(), cf, is_valid: false })
    }
}

impl Snapshot for Masked {
    fn get(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        if self.deleted.find(cf, key).is_some() { Ok(None) } else { self.base.get(cf, key) }
    }

    fn iter(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(self.mask(cf, self.base.iter(cf, range)?))
    }

    fn iter_bounded(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(self.mask(cf, self.base.iter_bounded(cf, range)?))
    }

    fn scan(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(self.mask(cf, self.base.scan(cf, range)?))
    }
}

/// An iterator that skips each deleted range with one seek.
struct MaskedIter {
    iter: Box<dyn Iter>,
    deleted: DeletedRanges,
    cf: ColumnFamily,
    is_valid: bool,
}

impl MaskedIter {
    /// Runs `start`, and then calls `skip` for as long as the iterator is in a deleted range. Both
    /// functions return whether the iterator is valid.
    fn advance(
        &mut self,
        start: impl FnOnce(&mut dyn Iter) -> Result<bool>,
        skip: fn(&mut dyn Iter, &KeyRange) -> Result<bool>,
    ) -> Result<bool> {
        self.is_valid = false;
        let mut is_valid = start(&mut *self.iter)?;
        while is_valid && let Some(range) = self.deleted.find(self.cf, self.iter.key()) {
            is_valid = skip(&mut *self.iter, range)?;
        }
        self.is_valid = is_valid;
        Ok(is_valid)
    }
}

fn skip_forward(iter: &mut dyn Iter, range: &KeyRange) -> Result<bool> {
    Ok(!range.end.is_empty() && iter.seek(&range.end)?)
}

fn skip_backward(iter: &mut dyn Iter, range: &KeyRange) -> Result<bool> {
    let is_valid = !range.start.is_empty() && iter.seek_for_prev(&range.start)?;
    Ok(is_valid && (iter.key() != range.start || iter.prev()?))
}

impl Iter for MaskedIter {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.advance(|iter| iter.seek(key), skip_forward)
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        self.advance(|iter| iter.seek_for_prev(key), skip_backward)
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.advance(|iter| iter.seek_to_first(), skip_forward)
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.advance(|iter| iter.seek_to_last(), skip_backward)
    }

    fn next(&mut self) -> Result<bool> {
        Ok(self.is_valid && self.advance(|iter| iter.next(), skip_forward)?)
    }

    fn prev(&mut self) -> Result<bool> {
        Ok(self.is_valid && self.advance(|iter| iter.prev(), skip_backward)?)
    }

    fn valid(&self) -> bool {
        self.is_valid
    }

    fn key(&self) -> &[u8] {
        self.iter.key()
    }

    fn value(&self) -> &[u8] {
        self.iter.value()
    }

    fn sequence(&self) -> u64 {
        self.iter.sequence()
    }

    fn key_bytes(&self) -> Bytes {
        self.iter.key_bytes()
    }

    fn value_bytes(&self) -> Bytes {
        self.iter.value_bytes()
    }
}
