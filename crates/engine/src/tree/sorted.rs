//! A sorted list that speeds up searches with a contiguous array of key hints.
//!
//! Each key is a separate allocation, so comparing a key usually causes a CPU cache miss that costs
//! more than the comparison itself. The list avoids most of these misses by storing a hint for each
//! key. Neighbouring keys usually share a prefix, so the hint is the eight bytes that follow the
//! common prefix. A search compares full keys only when their hints are equal.

use std::{cmp::Ordering, sync::Arc};

use types::Bytes;

use super::Entry;

/// An item that can be stored in a [`Sorted`] list.
pub(crate) trait Keyed: Clone {
    /// Returns the item's key, which must be unique within a list.
    fn key(&self) -> &[u8];
}

impl Keyed for Bytes {
    fn key(&self) -> &[u8] {
        self
    }
}

/// Entries are reference-counted so that copying a list does not clone keys or values.
impl<V> Keyed for Arc<Entry<V>> {
    fn key(&self) -> &[u8] {
        &self.key
    }
}

/// A list of items sorted by key.
#[derive(Clone, Debug)]
pub(crate) struct Sorted<T> {
    /// The length of a prefix that all keys share. This need not be the longest common prefix.
    common: usize,
    /// One search hint per item: the eight bytes of its key that follow the common prefix, as a
    /// big-endian integer. The hints are in non-decreasing order, so a search can bisect them
    /// without loading the keys.
    hints: Vec<u64>,
    items: Vec<T>,
}

impl<T> Default for Sorted<T> {
    fn default() -> Sorted<T> {
        Sorted { common: 0, hints: Vec::new(), items: Vec::new() }
    }
}

impl<T: Keyed> Sorted<T> {
    pub(super) fn items(&self) -> &[T] {
        &self.items
    }

    /// Returns a mutable reference to an item. The caller must not change its key.
    pub(super) fn item_mut(&mut self, at: usize) -> &mut T {
        &mut self.items[at]
    }

    /// Searches for `key`. Like `binary_search`, returns `Ok` with the key's index or `Err` with
    /// the insertion point.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let hint = hint(key, self.common);
        let from = self.hints.partition_point(|other| *other < hint);
        let Some(first) = self.items.first() else { return Err(0) };
        // Fast path: the first item whose hint matches usually has the requested key.
        if self.hints.get(from) == Some(&hint) && self.items[from].key() == key {
            return Ok(from);
        }
        let head = &key[..key.len().min(self.common)];
        match head.cmp(&first.key()[..self.common]) {
            Ordering::Less => return Err(0),
            Ordering::Greater => return Err(self.items.len()),
            Ordering::Equal => {}
        }
        let ties = self.hints[from..].partition_point(|other| *other == hint);
        let found = self.items[from..from + ties].binary_search_by(|item| item.key().cmp(key));
        found.map(|at| from + at).map_err(|at| from + at)
    }

    /// Inserts an item at the insertion point returned by [`find`](Sorted::find).
    pub(super) fn insert(&mut self, at: usize, item: T) {
        let first = self.items.first().map(|first| &first.key()[..self.common]);
        let hint = first
            .is_some_and(|common| item.key().starts_with(common))
            .then(|| hint(item.key(), self.common));
        self.items.insert(at, item);
        match hint {
            Some(hint) => self.hints.insert(at, hint),
            None => self.rebuild_hints(),
        }
    }

    /// Removes and returns the item at index `at`.
    pub(super) fn remove(&mut self, at: usize) -> T {
        self.hints.remove(at);
        self.items.remove(at)
    }

    /// Splits the list and returns the items from index `at` onward.
    pub(super) fn split_off(&mut self, at: usize) -> Sorted<T> {
        let mut right = Sorted { items: self.items.split_off(at), ..Sorted::default() };
        self.rebuild_hints();
        right.rebuild_hints();
        right
    }

    /// Appends items whose keys are greater than all keys in the list.
    pub(super) fn extend(&mut self, right: &[T]) {
        self.items.extend_from_slice(right);
        self.rebuild_hints();
    }

    /// Recomputes the length of the keys' common prefix and each key's search hint.
    fn rebuild_hints(&mut self) {
        let [first, .., last] = &self.items[..] else {
            self.common = self.items.first().map_or(0, |only| only.key().len());
            self.hints = vec![0; self.items.len()];
            return;
        };
        let common = first.key().iter().zip(last.key()).take_while(|(a, b)| a == b).count();
        self.common = common;
        self.hints.clear();
        self.hints.extend(self.items.iter().map(|item| hint(item.key(), common)));
    }
}

/// Returns the search hint for `key`: the eight bytes that follow its first `common` bytes, as a
/// big-endian integer. A shorter key is padded with zeros.
fn hint(key: &[u8], common: usize) -> u64 {
    let rest = key.get(common..).unwrap_or_default();
    match rest.first_chunk() {
        Some(bytes) => u64::from_be_bytes(*bytes),
        None => {
            let mut bytes = [0; 8];
            bytes[..rest.len()].copy_from_slice(rest);
            u64::from_be_bytes(bytes)
        }
    }
}

#[cfg(test)]
mod tests {
    use runtime::Rng;

    use super::*;

    /// Generates keys that share prefixes, contain zero bytes and may be prefixes of each other.
    fn key(rng: &mut Rng) -> Bytes {
        let common = [&b""[..], b"common-", b"common-bytes"][rng.range(0..3) as usize];
        let rest = (0..rng.range(0..12)).map(|_| [0, 1, 255][rng.range(0..3) as usize]);
        common.iter().copied().chain(rest).collect()
    }

    #[test]
    fn find_matches_binary_search_on_vec() {
        for seed in 0..300 {
            let mut rng = Rng::new(seed);
            let mut list = Sorted::<Bytes>::default();
            let mut model = Vec::<Bytes>::new();
            for _ in 0..100 {
                let key = key(&mut rng);
                let expected = model.binary_search(&key);
                assert_eq!(list.find(&key), expected, "seed {seed}, {key:?} in {model:?}");

                match expected {
                    Ok(at) => {
                        model.remove(at);
                        assert_eq!(list.remove(at), key);
                    }
                    Err(at) if model.len() < 32 => {
                        model.insert(at, key.clone());
                        list.insert(at, key);
                    }
                    Err(at) => {
                        let right = list.split_off(at);
                        let tail = model.split_off(at);
                        assert_eq!(right.items(), tail);
                        if rng.chance(0.5) {
                            list.extend(right.items());
                            model.extend(tail);
                        }
                    }
                }
            }
        }
    }
}
