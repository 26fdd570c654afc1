//! A copy-on-write B+ tree, used as an ordered map with O(1) snapshots.
//!
//! Cloning a [`Tree`] copies one pointer. A write visits the nodes on the path from the root to the
//! leaf. It copies a node that is shared with another tree, and updates an unshared node in place.
//! Snapshots are therefore immutable, and writes take O(log n) time whether or not snapshots exist.
//!
//! Invariant: only the root may be empty, and the separator keys of an inner node partition the
//! keys of its children.
//!
//! Each child pointer stores the total size of its subtree, so the size and the middle of a range
//! can also be found in O(log n) time. It also stores a bound for the subtree's batch numbers, so a
//! search for recent values skips the old subtrees. Column families, atomicity and durability are
//! left to the tree's users.

mod cursor;
mod inner;
mod sorted;

use std::{cmp::Ordering, sync::Arc};

use types::{Bytes, KeyRange};

pub(crate) use cursor::Cursor;
use inner::{Child, Inner, Right};
use sorted::Sorted;

use crate::{Direction, batch::owned, cpu_cache::prefetch};

/// The maximum number of entries in a leaf and of children in an inner node. At this size, nodes
/// are cheap to copy and a million keys still fit in four levels.
const FANOUT: usize = 32;

/// A node with fewer than this many entries or children is merged with a sibling, provided that the
/// merged node would not exceed [`FANOUT`].
const MERGE_THRESHOLD: usize = FANOUT / 4;

/// The number of keys that [`Tree::prefetch`] handles. Their nodes fit in the CPU's first-level cache.
pub(crate) const PREFETCH_KEYS: usize = 32;

/// A value that can be stored in a tree.
pub(crate) trait Value: Clone {
    /// Returns the size of the value in bytes.
    fn len(&self) -> usize;

    /// Returns the number of the batch that wrote the value, or 0 if [`Tree::first_after_batch`]
    /// should never find it.
    fn batch(&self) -> u64 {
        0
    }
}

impl Value for Bytes {
    fn len(&self) -> usize {
        Bytes::len(self)
    }
}

/// A key and its value.
#[derive(Debug)]
pub(crate) struct Entry<V> {
    pub(crate) key: Bytes,
    pub(crate) value: V,
}

impl<V: Value> Entry<V> {
    fn bytes(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64
    }
}

/// The entries of a leaf. Entries are reference-counted so that copying a leaf does not clone keys
/// or values.
type Leaf<V> = Sorted<Arc<Entry<V>>>;

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly all nodes are leaves")]
pub(crate) enum Node<V> {
    Leaf(Leaf<V>),
    Inner(Inner<V>),
}

/// A copy-on-write ordered map from byte keys to values.
#[derive(Clone, Debug)]
pub(crate) struct Tree<V> {
    root: Arc<Node<V>>,
    bytes: u64,
}

/// The position of an entry, given as a leaf and the entry's index in that leaf.
#[derive(Clone, Debug)]
pub(crate) struct Position<V> {
    leaf: Arc<Node<V>>,
    index: usize,
}

impl<V> Default for Tree<V> {
    fn default() -> Tree<V> {
        Tree { root: Arc::new(Node::Leaf(Leaf::default())), bytes: 0 }
    }
}

impl<V: Value> Tree<V> {
    /// Returns the value of `key`, if it exists.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&V> {
        let leaf = self.leaf_of(key);
        leaf.find(key).ok().map(|i| &leaf.items()[i].value)
    }

    /// Prefetches the nodes on the paths to the first [`PREFETCH_KEYS`] of `keys`. The paths advance
    /// one level at a time, so that their cache misses overlap.
    pub(crate) fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        let mut paths = [(&[][..], &*self.root); PREFETCH_KEYS];
        let mut count = 0;
        for (path, key) in paths.iter_mut().zip(keys) {
            path.0 = key;
            count += 1;
        }

        // The keys of a sorted load share their nodes, so a second search would only cost time.
        let paths = &mut paths[..count];
        let [(first, _), (second, _), ..] = *paths else { return };
        if std::ptr::eq(self.leaf_of(first), self.leaf_of(second)) {
            return;
        }

        // All leaves are on the same level.
        while let Node::Inner(_) = paths[0].1 {
            for (key, node) in &mut *paths {
                let Node::Inner(inner) = *node else { unreachable!("the tree must be balanced") };
                *node = &inner.children()[inner.route(key)].node;
                prefetch::<Node<V>>(node);
            }
            for (_, node) in &*paths {
                match node {
                    Node::Inner(inner) => inner.prefetch_separators(),
                    Node::Leaf(leaf) => prefetch(leaf.items()),
                }
            }
        }
    }

    /// Returns the leaf whose key range contains `key`.
    #[inline]
    fn leaf_of(&self, key: &[u8]) -> &Leaf<V> {
        let mut node = &self.root;
        loop {
            match &**node {
                Node::Inner(inner) => node = &inner.children()[inner.route(key)].node,
                Node::Leaf(leaf) => return leaf,
            }
        }
    }

    /// Returns true if the root is shared with a clone of the tree.
    pub(crate) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.root) > 1
    }

    /// Sets `key` to `value`. A small new key is copied, so that it does not keep a larger buffer
    /// alive (see [`owned`]).
    pub(crate) fn insert(&mut self, key: &Bytes, value: V) {
        self.insert_with(key, || owned(key), |_| value);
    }

    /// Sets `key` to a function of its old value. Calls `new_key` only if the key does not exist.
    pub(crate) fn insert_with(
        &mut self,
        key: &[u8],
        new_key: impl FnOnce() -> Bytes,
        value: impl FnOnce(Option<&V>) -> V,
    ) {
        let mut right = None;
        let (delta, _) = insert(&mut self.root, key, new_key, value, &mut right);
        self.bytes = self.bytes.wrapping_add_signed(delta);
        if let Some(right) = right {
            let node = std::mem::replace(&mut self.root, Arc::new(Node::Leaf(Leaf::default())));
            let bytes = self.bytes - right.child.bytes;
            let left = Child { bytes, batch_max: node.batch_max(), node };
            self.root = Arc::new(Node::Inner(Inner::new(left, right)));
        }
    }

    /// Removes `key`, if it exists.
    pub(crate) fn remove(&mut self, key: &[u8]) {
        // Look up the key first. Removal copies every shared node on the path to the leaf, which
        // would be wasted work for a missing key.
        if self.get(key).is_some() {
            self.remove_if(key, |_| true);
        }
    }

    /// Removes `key` and returns true if it exists and its value meets the `condition`.
    pub(crate) fn remove_if(&mut self, key: &[u8], condition: fn(&V) -> bool) -> bool {
        let Some(bytes) = remove(&mut self.root, key, condition) else { return false };
        self.bytes -= bytes;
        while let Node::Inner(inner) = &*self.root
            && let [only] = inner.children()
        {
            self.root = only.node.clone();
        }
        true
    }

    /// Removes all keys in `range`.
    pub(crate) fn remove_range(&mut self, range: &KeyRange) {
        while let Some(key) = self.first_in(range).map(|first| first.entry().key.clone()) {
            self.remove(&key);
        }
    }

    /// Returns the total size of all keys and values.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the total size of the entries whose keys are less than `key`.
    pub(crate) fn bytes_before(&self, key: &[u8]) -> u64 {
        let mut node = &self.root;
        let mut sum = 0;
        loop {
            match &**node {
                Node::Inner(inner) => {
                    let (before, from) = inner.children().split_at(inner.route(key));
                    sum += before.iter().map(|child| child.bytes).sum::<u64>();
                    node = &from[0].node;
                }
                Node::Leaf(leaf) => {
                    let i = leaf.find(key).unwrap_or_else(|i| i);
                    return sum + leaf.items()[..i].iter().map(|entry| entry.bytes()).sum::<u64>();
                }
            }
        }
    }

    /// Returns the byte offsets at which `range` starts and ends, as if all keys and values in the
    /// tree were concatenated in key order. The difference between the offsets is the size of the
    /// range.
    pub(crate) fn span(&self, range: &KeyRange) -> (u64, u64) {
        let start = self.bytes_before(&range.start);
        let end = if range.end.is_empty() { self.bytes() } else { self.bytes_before(&range.end) };
        (start, end.max(start))
    }

    /// Returns the position of the first entry in `range`.
    pub(crate) fn first_in(&self, range: &KeyRange) -> Option<Position<V>> {
        self.at_or_after(&range.start).filter(|first| range.contains(&first.entry().key))
    }

    /// Returns the first key of `range` in `direction` whose value was written after batch `number`.
    /// Adds the number of searched leaves to `leaves`. Only a leaf that has had such a value is
    /// searched, unless it is the root.
    pub(crate) fn first_after_batch(
        &self,
        range: &KeyRange,
        number: u64,
        direction: Direction,
        leaves: &mut usize,
    ) -> Option<&Bytes> {
        first_after_batch(&self.root, range, number, direction, leaves)
    }

    /// Returns the position of the entry that contains byte `offset`, as if all keys and values in
    /// the tree were concatenated in key order. Returns `None` if `offset` is past the end.
    pub(crate) fn at_byte(&self, mut offset: u64) -> Option<Position<V>> {
        let mut node = &self.root;
        loop {
            match &**node {
                Node::Inner(inner) => {
                    let children = inner.children();
                    let i = locate_offset(children.iter().map(|child| child.bytes), &mut offset)?;
                    node = &children[i].node;
                }
                Node::Leaf(leaf) => {
                    let index =
                        locate_offset(leaf.items().iter().map(|entry| entry.bytes()), &mut offset)?;
                    return Some(Position { leaf: node.clone(), index });
                }
            }
        }
    }

    /// Returns the position of the first entry whose key is at or after `key`.
    pub(crate) fn at_or_after(&self, key: &[u8]) -> Option<Position<V>> {
        first_from(&self.root, key, |order| order == Ordering::Less)
    }

    /// Returns the position of the first entry whose key is greater than `key`. A scan calls this
    /// to reach its next leaf, so the leaf's keys are prefetched.
    pub(crate) fn after(&self, key: &[u8]) -> Option<Position<V>> {
        first_from(&self.root, key, |order| order != Ordering::Greater)
            .inspect(|position| position.leaf.prefetch_keys())
    }

    /// Returns the position of the last entry whose key is at or before `key`.
    pub(crate) fn at_or_before(&self, key: &[u8]) -> Option<Position<V>> {
        last_until(&self.root, key, |order| order != Ordering::Greater)
    }

    /// Returns the position of the last entry whose key is less than `key`. Prefetches like
    /// [`Tree::after`].
    pub(crate) fn before(&self, key: &[u8]) -> Option<Position<V>> {
        last_until(&self.root, key, |order| order == Ordering::Less)
            .inspect(|position| position.leaf.prefetch_keys())
    }

    /// Returns the position of the last entry.
    pub(crate) fn last(&self) -> Option<Position<V>> {
        let mut node = &self.root;
        loop {
            match &**node {
                Node::Inner(inner) => {
                    node = &inner.children().last().expect("an inner node must have children").node
                }
                Node::Leaf(leaf) => {
                    let index = leaf.items().len().checked_sub(1)?;
                    return Some(Position { leaf: node.clone(), index });
                }
            }
        }
    }
}

impl<V: Value> Position<V> {
    /// Returns the entry at this position.
    pub(crate) fn entry(&self) -> &Arc<Entry<V>> {
        &self.leaf.entries()[self.index]
    }

    /// Returns the position of the next entry. `tree` must be the tree that this position came
    /// from.
    pub(crate) fn next(self, tree: &Tree<V>) -> Option<Position<V>> {
        if self.index + 1 < self.leaf.entries().len() {
            return Some(Position { index: self.index + 1, ..self });
        }
        tree.after(&self.entry().key)
    }

    /// Returns the position of the previous entry. `tree` must be the tree that this position came
    /// from.
    pub(crate) fn prev(self, tree: &Tree<V>) -> Option<Position<V>> {
        if self.index > 0 {
            return Some(Position { index: self.index - 1, ..self });
        }
        tree.before(&self.entry().key)
    }
}

impl<V> Node<V> {
    /// Prefetches the entries of a leaf, which are scattered in memory.
    fn prefetch_entries(&self) {
        if let Node::Leaf(leaf) = self {
            for entry in leaf.items() {
                prefetch::<Entry<V>>(entry);
            }
        }
    }
}

/// Copying a leaf changes the reference count of each entry.
impl<V: Clone> Clone for Node<V> {
    fn clone(&self) -> Node<V> {
        self.prefetch_entries();
        match self {
            Node::Leaf(leaf) => Node::Leaf(leaf.clone()),
            Node::Inner(inner) => Node::Inner(inner.clone()),
        }
    }
}

/// Dropping a leaf changes the reference count of each entry.
impl<V> Drop for Node<V> {
    fn drop(&mut self) {
        self.prefetch_entries();
    }
}

impl<V: Value> Node<V> {
    /// Prefetches the entries of a leaf and their keys.
    fn prefetch_keys(&self) {
        self.prefetch_entries();
        for entry in self.entries() {
            prefetch::<[u8]>(&entry.key);
        }
    }

    fn len(&self) -> usize {
        match self {
            Node::Leaf(leaf) => leaf.items().len(),
            Node::Inner(inner) => inner.children().len(),
        }
    }

    fn bytes(&self) -> u64 {
        match self {
            Node::Leaf(leaf) => leaf.items().iter().map(|entry| entry.bytes()).sum(),
            Node::Inner(inner) => inner.children().iter().map(|child| child.bytes).sum(),
        }
    }

    fn batch_max(&self) -> u64 {
        let max = match self {
            Node::Leaf(leaf) => leaf.items().iter().map(|entry| entry.value.batch()).max(),
            Node::Inner(inner) => inner.children().iter().map(|child| child.batch_max).max(),
        };
        max.unwrap_or(0)
    }

    fn entries(&self) -> &[Arc<Entry<V>>] {
        match self {
            Node::Leaf(leaf) => leaf.items(),
            Node::Inner(_) => unreachable!("a position must point to a leaf"),
        }
    }

    /// Splits the node and returns the right half.
    fn split(&mut self) -> Right<V> {
        let (separator, node) = match self {
            Node::Leaf(leaf) => {
                let right = leaf.split_off(leaf.items().len() / 2);
                (right.items()[0].key.clone(), Node::Leaf(right))
            }
            Node::Inner(inner) => {
                let (separator, right) = inner.split();
                (separator, Node::Inner(right))
            }
        };
        let child =
            Child { bytes: node.bytes(), batch_max: node.batch_max(), node: Arc::new(node) };
        Right { separator, child }
    }

    /// Appends the contents of the right sibling. `separator` is the separator key between the two
    /// nodes.
    fn append(&mut self, separator: Bytes, right: &Node<V>) {
        match (self, right) {
            (Node::Leaf(left), Node::Leaf(right)) => left.extend(right.items()),
            (Node::Inner(left), Node::Inner(right)) => left.append(separator, right),
            _ => unreachable!("siblings must be on the same level"),
        }
    }
}

/// Sets the value of an entry and returns the change in its size.
fn set<V: Value>(entry: &mut Arc<Entry<V>>, value: V) -> i64 {
    let delta = value.len() as i64 - entry.value.len() as i64;
    match Arc::get_mut(entry) {
        Some(entry) => entry.value = value,
        None => *entry = Arc::new(Entry { key: entry.key.clone(), value }),
    }
    delta
}

/// Finds the entry or child that contains byte `offset` of a node. `parts` yields the sizes of the
/// node's entries or children, in order. Returns the index of the matching part, and makes `offset`
/// relative to the start of that part.
fn locate_offset(parts: impl Iterator<Item = u64>, offset: &mut u64) -> Option<usize> {
    for (i, part) in parts.enumerate() {
        if *offset < part {
            return Some(i);
        }
        *offset -= part;
    }
    None
}

/// Inserts an entry into the subtree at `node`. Returns the change in the subtree's size, and the
/// value's batch number. If `node` is split, `right` receives its right half.
fn insert<V: Value>(
    node: &mut Arc<Node<V>>,
    key: &[u8],
    new_key: impl FnOnce() -> Bytes,
    value: impl FnOnce(Option<&V>) -> V,
    right: &mut Option<Right<V>>,
) -> (i64, u64) {
    let node = Arc::make_mut(node);
    let inserted = match node {
        Node::Leaf(leaf) => match leaf.find(key) {
            Ok(i) => {
                let entry = leaf.item_mut(i);
                let value = value(Some(&entry.value));
                let batch = value.batch();
                (set(entry, value), batch)
            }
            Err(i) => {
                let entry = Entry { key: new_key(), value: value(None) };
                let inserted = (entry.bytes() as i64, entry.value.batch());
                leaf.insert(i, Arc::new(entry));
                inserted
            }
        },
        Node::Inner(inner) => {
            let i = inner.route(key);
            let child = inner.child_mut(i);
            let (delta, batch) = insert(&mut child.node, key, new_key, value, right);
            child.bytes = child.bytes.wrapping_add_signed(delta);
            child.batch_max = child.batch_max.max(batch);

            // If the child was split, add its right half as a new child.
            if let Some(right) = right.take() {
                child.bytes -= right.child.bytes;
                inner.insert(i, right);
            }
            (delta, batch)
        }
    };

    if node.len() > FANOUT {
        *right = Some(node.split());
    }
    inserted
}

/// Removes `key` from the subtree at `node` and returns the number of bytes removed.
fn remove<V: Value>(node: &mut Arc<Node<V>>, key: &[u8], condition: fn(&V) -> bool) -> Option<u64> {
    match Arc::make_mut(node) {
        Node::Leaf(leaf) => {
            let i = leaf.find(key).ok().filter(|i| condition(&leaf.items()[*i].value))?;
            Some(leaf.remove(i).bytes())
        }
        Node::Inner(inner) => {
            let i = inner.route(key);
            let child = inner.child_mut(i);
            let removed = remove(&mut child.node, key, condition)?;
            child.bytes -= removed;
            match child.node.len() {
                0 => inner.remove(i),
                1..MERGE_THRESHOLD if inner.children().len() > 1 => {
                    merge(inner, i.saturating_sub(1))
                }
                _ => {}
            }
            Some(removed)
        }
    }
}

/// Merges children `i` and `i + 1` if they fit in one node.
fn merge<V: Value>(inner: &mut Inner<V>, i: usize) {
    let children = inner.children();
    if children[i].node.len() + children[i + 1].node.len() > FANOUT {
        return;
    }
    let right = inner.remove_right(i);
    let left = inner.child_mut(i);
    Arc::make_mut(&mut left.node).append(right.separator, &right.child.node);
    left.bytes += right.child.bytes;
    left.batch_max = left.batch_max.max(right.child.batch_max);
}

/// Implements [`Tree::first_after_batch`] for the subtree at `node`.
fn first_after_batch<'a, V: Value>(
    node: &'a Node<V>,
    range: &KeyRange,
    number: u64,
    direction: Direction,
    leaves: &mut usize,
) -> Option<&'a Bytes> {
    match node {
        Node::Leaf(leaf) => {
            *leaves += 1;
            let index = |key: &[u8]| leaf.find(key).unwrap_or_else(|index| index);
            let end = if range.end.is_empty() { node.len() } else { index(&range.end) };
            let entries = leaf.items().get(index(&range.start)..end)?;
            find_map(entries, direction, |it| (it.value.batch() > number).then_some(&it.key))
        }
        Node::Inner(inner) => {
            let last = if range.end.is_empty() { node.len() - 1 } else { inner.route(&range.end) };
            let children = inner.children().get(inner.route(&range.start)..=last)?;
            find_map(children, direction, |child| {
                if child.batch_max <= number {
                    return None;
                }
                first_after_batch(&child.node, range, number, direction, leaves)
            })
        }
    }
}

fn find_map<'a, T, R>(
    items: &'a [T],
    direction: Direction,
    find: impl FnMut(&'a T) -> Option<R>,
) -> Option<R> {
    match direction {
        Direction::Forward => items.iter().find_map(find),
        Direction::Backward => items.iter().rev().find_map(find),
    }
}

/// Returns the position of the first entry at or after `key` in the subtree at `node`. An entry
/// equal to `key` is skipped if `should_skip(Ordering::Equal)` is true.
///
/// `should_skip` takes the ordering of an entry's key relative to `key`. It must return true for
/// `Less` and false for `Greater`.
fn first_from<V: Value>(
    node: &Arc<Node<V>>,
    key: &[u8],
    should_skip: fn(Ordering) -> bool,
) -> Option<Position<V>> {
    match &**node {
        Node::Leaf(leaf) => {
            let index = match leaf.find(key) {
                Ok(index) => index + usize::from(should_skip(Ordering::Equal)),
                Err(index) => index,
            };
            (index < leaf.items().len()).then(|| Position { leaf: node.clone(), index })
        }
        // Start at the child whose range contains `key`. If that child has no match, the next
        // child's first entry matches, so at most two children are searched.
        Node::Inner(inner) => inner.children()[inner.route(key)..]
            .iter()
            .find_map(|child| first_from(&child.node, key, should_skip)),
    }
}

/// Returns the position of the last entry at or before `key` in the subtree at `node`. An entry
/// equal to `key` only matches if `is_match(Ordering::Equal)` is true.
///
/// `is_match` takes the ordering of an entry's key relative to `key`. It must return true for
/// `Less` and false for `Greater`.
fn last_until<V: Value>(
    node: &Arc<Node<V>>,
    key: &[u8],
    is_match: fn(Ordering) -> bool,
) -> Option<Position<V>> {
    match &**node {
        Node::Leaf(leaf) => {
            let index = match leaf.find(key) {
                Ok(index) => index + usize::from(is_match(Ordering::Equal)),
                Err(index) => index,
            };
            let index = index.checked_sub(1)?;
            Some(Position { leaf: node.clone(), index })
        }
        Node::Inner(inner) => inner.children()[..=inner.route(key)]
            .iter()
            .rev()
            .find_map(|child| last_until(&child.node, key, is_match)),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use runtime::Rng;

    use super::*;

    /// Checks the tree invariants for the subtree at `node` and returns its size in bytes.
    fn check(node: &Node<Bytes>, low: Option<&Bytes>, high: Option<&Bytes>, is_root: bool) -> u64 {
        assert!(is_root || node.len() > 0, "only the root may be empty");
        assert!(node.len() <= FANOUT);

        match node {
            Node::Leaf(leaf) => {
                let entries = leaf.items();
                assert!(entries.is_sorted_by(|a, b| a.key < b.key));
                assert!(entries.iter().all(|e| low.is_none_or(|low| low <= &e.key)));
                assert!(entries.iter().all(|e| high.is_none_or(|high| e.key < high)));
                node.bytes()
            }
            Node::Inner(inner) => {
                let children = inner.children();
                let separators = inner.separators();
                assert_eq!(children.len(), separators.len() + 1);
                let mut sum = 0;
                for (i, child) in children.iter().enumerate() {
                    let low = if i == 0 { low } else { Some(&separators[i - 1]) };
                    let high = separators.get(i).or(high);
                    assert_eq!(child.bytes, check(&child.node, low, high, false));
                    sum += child.bytes;
                }
                sum
            }
        }
    }

    fn keys(tree: &Tree<Bytes>) -> Vec<Bytes> {
        let mut out = Vec::new();
        let mut at = tree.at_or_after(b"");
        while let Some(position) = at {
            out.push(position.entry().key.clone());
            at = position.next(tree);
        }
        out
    }

    #[test]
    fn matches_btree_map_and_clones_are_immutable() {
        for seed in 0..6 {
            let mut rng = Rng::new(seed);
            let mut tree = Tree::<Bytes>::default();
            let mut model = BTreeMap::new();
            let mut copies = Vec::new();
            let key_count = [40, 400, 4000][seed as usize % 3];

            for step in 0..3000 {
                let key = Bytes::from(format!("{:05}", rng.range(0..key_count)));
                if rng.chance(if step < 2000 { 0.7 } else { 0.2 }) {
                    let value = Bytes::from(vec![b'v'; rng.range(0..20) as usize]);
                    tree.insert(&key, value.clone());
                    model.insert(key, value);
                } else {
                    tree.remove(&key);
                    model.remove(&key);
                }
                if step % 100 == 0 {
                    tree.prefetch(model.keys().step_by(50).map(|key| &key[..]));
                }
                if step % 500 == 0 {
                    copies.push((tree.clone(), model.clone()));
                }
            }
            copies.push((tree, model));

            for (tree, model) in &copies {
                assert_eq!(tree.bytes(), check(&tree.root, None, None, true));
                assert_eq!(keys(tree), model.keys().cloned().collect::<Vec<_>>());
                for probe in 0..key_count {
                    let key = format!("{probe:05}").into_bytes();
                    let found = |at: Option<Position<Bytes>>| at.map(|p| p.entry().key.clone());
                    assert_eq!(tree.get(&key), model.get(&key[..]));
                    let from = |key: &[u8]| model.range(Bytes::copy_from_slice(key)..);
                    assert_eq!(
                        found(tree.at_or_after(&key)),
                        from(&key).next().map(|(k, _)| k.clone())
                    );
                    let after = from(&key).find(|(k, _)| **k != key).map(|(k, _)| k.clone());
                    assert_eq!(found(tree.after(&key)), after);
                    let until = model.range(..=Bytes::copy_from_slice(&key)).next_back();
                    assert_eq!(found(tree.at_or_before(&key)), until.map(|(k, _)| k.clone()));
                    let before: u64 = model
                        .range(..Bytes::copy_from_slice(&key))
                        .map(|(k, v)| (k.len() + v.len()) as u64)
                        .sum();
                    assert_eq!(tree.bytes_before(&key), before);
                }

                assert_eq!(
                    tree.last().map(|p| p.entry().key.clone()),
                    model.keys().next_back().cloned()
                );
                let mut offset = 0;
                for (key, value) in model {
                    assert_eq!(tree.at_byte(offset).unwrap().entry().key, key);
                    offset += (key.len() + value.len()) as u64;
                    assert_eq!(tree.at_byte(offset - 1).unwrap().entry().key, key);
                }
                assert!(tree.at_byte(offset).is_none());
            }
        }
    }

    impl Value for u64 {
        fn len(&self) -> usize {
            size_of::<u64>()
        }

        fn batch(&self) -> u64 {
            *self
        }
    }

    #[test]
    fn search_for_later_batches_matches_model_and_skips_old_leaves() {
        let mut rng = Rng::new(1);
        let mut tree = Tree::<u64>::default();
        let mut model = BTreeMap::new();
        let random_key = |rng: &mut Rng| Bytes::from(format!("{:04}", rng.range(0..3000)));

        // The tree grows to three levels, and shrinks again.
        for batch in 1..16_000 {
            let key = random_key(&mut rng);
            if rng.chance(if batch < 6000 { 0.9 } else { 0.05 }) {
                tree.insert(&key, batch);
                model.insert(key, batch);
            } else {
                tree.remove(&key);
                model.remove(&key);
            }
            if batch % 10 != 0 {
                continue;
            }

            let mut bound = || if rng.chance(0.2) { Bytes::new() } else { random_key(&mut rng) };
            let range = KeyRange::new(bound(), bound());
            let later = rng.range(0..batch.min(100));
            let is_match = |(key, at): &(&Bytes, &u64)| range.contains(key) && **at > batch - later;
            let expected = || model.iter().filter(is_match).map(|(key, _)| key);

            let mut leaves = 0;
            let mut find = |way| tree.first_after_batch(&range, batch - later, way, &mut leaves);
            assert_eq!(find(Direction::Forward), expected().next());
            assert_eq!(find(Direction::Backward), expected().next_back());
            assert!(leaves as u64 <= 2 + 4 * later, "{leaves} leaves for {later} batches");
        }
    }

    #[test]
    fn removing_all_keys_frees_all_nodes() {
        let mut tree = Tree::<Bytes>::default();
        for i in 0..5_000_u32 {
            tree.insert(&Bytes::copy_from_slice(&i.to_be_bytes()), Bytes::new());
        }
        for i in 0..5_000_u32 {
            tree.remove(&i.to_be_bytes());
        }
        assert_eq!((tree.root.len(), tree.bytes()), (0, 0));
        assert!(matches!(&*tree.root, Node::Leaf(_)));
    }
}
