//! An iterator over the backing engine's lock column family. It takes the keys from an in-memory
//! index, and fetches each lock's value with a point read.

use std::{ops::Range, sync::Arc};

use types::{Bytes, KeyRange};

use super::change::LOCK_CF;
use crate::{Iter, Result, Snapshot};

pub(super) struct LockIter {
    snapshot: Arc<dyn Snapshot>,
    /// All keys in the snapshot's lock column family, sorted.
    keys: Arc<[Bytes]>,
    /// The positions in `keys` that fall within the iterator's key range.
    in_range: Range<usize>,
    current: Option<(usize, Bytes)>,
}

impl LockIter {
    /// Creates an iterator over the `keys` that are in `range`.
    pub(super) fn new(
        snapshot: Arc<dyn Snapshot>,
        keys: Arc<[Bytes]>,
        range: &KeyRange,
    ) -> LockIter {
        let start = keys.partition_point(|key| *key < range.start);
        let end = if range.end.is_empty() {
            keys.len()
        } else {
            keys.partition_point(|key| *key < range.end)
        };
        LockIter { snapshot, keys, in_range: start..end.max(start), current: None }
    }

    /// Moves to the first key in `keys[index..]` that is within the iterator's range and exists in
    /// the snapshot.
    fn forward(&mut self, index: usize) -> Result<bool> {
        let mut indexes = index.max(self.in_range.start)..self.in_range.end;
        self.find(&mut indexes)
    }

    /// Moves to the last key in `keys[..index]` that is within the iterator's range and exists in
    /// the snapshot.
    fn backward(&mut self, index: usize) -> Result<bool> {
        let mut indexes = (self.in_range.start..index.min(self.in_range.end)).rev();
        self.find(&mut indexes)
    }

    fn find(&mut self, indexes: &mut dyn Iterator<Item = usize>) -> Result<bool> {
        self.current = None;
        for index in indexes {
            if let Some(value) = self.snapshot.get(LOCK_CF, &self.keys[index])? {
                self.current = Some((index, value));
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn current(&self) -> &(usize, Bytes) {
        self.current.as_ref().expect("iterator must be valid")
    }
}

impl Iter for LockIter {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.forward(self.keys.partition_point(|indexed| &indexed[..] < key))
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        self.backward(self.keys.partition_point(|indexed| &indexed[..] <= key))
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.forward(0)
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.backward(usize::MAX)
    }

    fn next(&mut self) -> Result<bool> {
        match self.current {
            Some((index, _)) => self.forward(index + 1),
            None => Ok(false),
        }
    }

    fn prev(&mut self) -> Result<bool> {
        match self.current {
            Some((index, _)) => self.backward(index),
            None => Ok(false),
        }
    }

    fn valid(&self) -> bool {
        self.current.is_some()
    }

    fn key(&self) -> &[u8] {
        &self.keys[self.current().0]
    }

    fn value(&self) -> &[u8] {
        &self.current().1
    }

    fn key_bytes(&self) -> Bytes {
        self.keys[self.current().0].clone()
    }

    fn value_bytes(&self) -> Bytes {
        self.current().1.clone()
    }
}
