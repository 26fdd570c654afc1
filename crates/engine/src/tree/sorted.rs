//! A sorted list that speeds up searches with a contiguous array of key hints.
//!
//! Each key is a separate allocation, so comparing a key usually causes a CPU cache miss that costs
//! more than the comparison itself. The list avoids most of these misses by storing a hint for each
//! key. Neighbouring keys usually share a prefix, so the hint is the eight bytes that follow the
//! common prefix. A search compares full keys only when their hints are equal.

use std::{cmp::Ordering, sync::Arc};

use types::Bytes;

use super::{Entry, FANOUT};

/// The maximum number of items. A node has one item too many just before it splits.
const CAPACITY: usize = FANOUT + 1;

/// The number of hints in a cache line.
const LINE_HINTS: usize = 8;

/// A list holds a copy of a common prefix of up to this length.
const INLINE_PREFIX_BYTES: usize = 48;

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
#[derive(Debug)]
pub(crate) struct Sorted<T> {
    /// The length of a prefix that all keys share. This need not be the longest common prefix.
    common: usize,
    /// The common prefix, if it fits. Reading it from a key would cause two cache misses.
    prefix: [u8; INLINE_PREFIX_BYTES],
    /// One search hint per item: the eight bytes of its key that follow the common prefix, as a
    /// big-endian integer. The hints are in non-decreasing order, so a search can compare them
    /// without loading the keys. The unused hints are `u64::MAX`.
    hints: [u64; CAPACITY],
    items: Vec<T>,
}

impl<T> Default for Sorted<T> {
    fn default() -> Sorted<T> {
        Sorted {
            common: 0,
            prefix: [0; INLINE_PREFIX_BYTES],
            hints: [u64::MAX; CAPACITY],
            items: Vec::new(),
        }
    }
}

impl<T: Keyed> Clone for Sorted<T> {
    fn clone(&self) -> Sorted<T> {
        // A list is only copied in order to change it, so leave room for an insertion.
        let mut items = Vec::with_capacity(CAPACITY);
        items.extend_from_slice(&self.items);
        Sorted { items, ..*self }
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
    #[inline(always)]
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        if self.items.is_empty() {
            return Err(0);
        }

        let head = &key[..key.len().min(self.common)];
        match head.cmp(self.common_prefix()) {
            Ordering::Less => return Err(0),
            Ordering::Greater => return Err(self.items.len()),
            Ordering::Equal => {}
        }

        // Find the cache line, and then the hint. Unlike bisecting, counting loads all lines at once.
        debug_assert!(self.items.len() <= FANOUT, "an overfull list must be split first");
        let hint = hint(key, self.common);
        let (lines, _) = self.hints.as_chunks::<LINE_HINTS>();
        let line = lines[1..].iter().filter(|line| line[0] < hint).count();
        let from = line * LINE_HINTS + lines[line].iter().filter(|other| **other < hint).count();
        if self.hints[from] != hint {
            return Err(from);
        }

        let ties = self.hints[from..self.items.len()].iter().take_while(|it| **it == hint).count();
        let found = self.items[from..from + ties].binary_search_by(|item| item.key().cmp(key));
        found.map(|at| from + at).map_err(|at| from + at)
    }

    /// Inserts an item at the insertion point returned by [`find`](Sorted::find).
    pub(super) fn insert(&mut self, at: usize, item: T) {
        let len = self.items.len();
        let has_prefix =
            (1..len).contains(&at) || (len > 0 && item.key().starts_with(self.common_prefix()));
        self.hints.copy_within(at..len, at + 1);
        self.hints[at] = hint(item.key(), self.common);

        self.items.reserve_exact(CAPACITY - len);
        self.items.insert(at, item);
        if !has_prefix {
            self.rebuild_hints();
        }
    }

    /// Removes and returns the item at index `at`.
    pub(super) fn remove(&mut self, at: usize) -> T {
        self.hints.copy_within(at + 1..self.items.len(), at);
        self.hints[self.items.len() - 1] = u64::MAX;
        self.items.remove(at)
    }

    /// Splits the list and returns the items from index `at` onward.
    pub(super) fn split_off(&mut self, at: usize) -> Sorted<T> {
        let mut right = Sorted { items: Vec::with_capacity(CAPACITY), ..*self };
        right.items.extend(self.items.drain(at..));
        right.hints.copy_within(at.., 0);

        // A rebuild loads every key, so keep the hints until half of their bits are useless.
        for half in [&mut *self, &mut right] {
            let (used, unused) = half.hints.split_at_mut(half.items.len());
            unused.fill(u64::MAX);
            if let [first, .., last] = *used
                && (first ^ last).leading_zeros() >= u64::BITS / 2
            {
                half.rebuild_hints();
            }
        }
        right
    }

    /// Appends items whose keys are greater than all keys in the list.
    pub(super) fn extend(&mut self, right: &[T]) {
        self.items.extend_from_slice(right);
        self.rebuild_hints();
    }

    /// Recomputes the length of the keys' common prefix and each key's search hint.
    fn rebuild_hints(&mut self) {
        self.hints.fill(u64::MAX);
        let (Some(first), Some(last)) = (self.items.first(), self.items.last()) else { return };
        let common = first.key().iter().zip(last.key()).take_while(|(a, b)| a == b).count();
        self.common = common;
        if let Some(prefix) = self.prefix.get_mut(..common) {
            prefix.copy_from_slice(&first.key()[..common]);
        }

        for (slot, item) in self.hints.iter_mut().zip(&self.items) {
            *slot = hint(item.key(), common);
        }
    }

    /// Returns the prefix that all keys share. The list must not be empty.
    fn common_prefix(&self) -> &[u8] {
        self.prefix.get(..self.common).unwrap_or_else(|| &self.items[0].key()[..self.common])
    }
}

/// Returns the search hint for `key`: the eight bytes that follow its first `common` bytes, as a
/// big-endian integer. A shorter key is padded with zeros.
fn hint(key: &[u8], common: usize) -> u64 {
    let rest = key.get(common..).unwrap_or_default();
    match rest.first_chunk() {
        Some(bytes) => u64::from_be_bytes(*bytes),
        None => rest.iter().rev().fold(0, |hint, byte| hint >> 8 | u64::from(*byte) << 56),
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
                // Some seeds make the common prefix too long to be inline.
                let key: Bytes = [&vec![7; seed as usize % 60][..], &key(&mut rng)].concat().into();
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
                        } else if rng.chance(0.5) {
                            (list, model) = (right, tail);
                        }
                    }
                }
            }
        }
    }
}
