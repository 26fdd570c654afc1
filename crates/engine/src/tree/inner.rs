//! Inner nodes of the B+ tree, which hold child pointers and separator keys.

use std::sync::Arc;

use types::Bytes;

use super::{Node, sorted::Sorted};
use crate::cpu_cache::prefetch;

/// An inner node. Its children are in key order.
#[derive(Clone, Debug)]
pub(crate) struct Inner<V> {
    /// The separator keys. Separator `i` is greater than all keys of child `i`, and less than or
    /// equal to all keys of child `i + 1`. The list is reference-counted so that copying the node
    /// does not copy the list. Most writes leave the list unchanged, because they do not add or
    /// remove a child.
    separators: Arc<Sorted<Bytes>>,
    children: Vec<Child<V>>,
}

#[derive(Clone, Debug)]
pub(crate) struct Child<V> {
    /// The total size of the keys and values in the subtree.
    pub(super) bytes: u64,
    /// An upper bound for the batch numbers of the subtree's values. It never decreases, because a
    /// removal would have to read all other entries of the leaf.
    pub(super) batch_max: u64,
    pub(super) node: Arc<Node<V>>,
}

/// The right-hand node that a split produces or a merge consumes, along with its separator key.
#[derive(Debug)]
pub(super) struct Right<V> {
    /// The separator key between this node and its left sibling.
    pub(super) separator: Bytes,
    pub(super) child: Child<V>,
}

impl<V: Clone> Inner<V> {
    /// Creates a node with two children.
    pub(super) fn new(left: Child<V>, right: Right<V>) -> Inner<V> {
        let mut separators = Sorted::default();
        separators.insert(0, right.separator);
        Inner { separators: Arc::new(separators), children: vec![left, right.child] }
    }

    pub(super) fn children(&self) -> &[Child<V>] {
        &self.children
    }

    #[cfg(test)]
    pub(super) fn separators(&self) -> &[Bytes] {
        self.separators.items()
    }

    /// Returns a mutable reference to child `at`.
    pub(super) fn child_mut(&mut self, at: usize) -> &mut Child<V> {
        &mut self.children[at]
    }

    /// Prefetches the separators, which [`Inner::route`] searches.
    pub(super) fn prefetch_separators(&self) {
        prefetch::<Sorted<Bytes>>(&self.separators);
    }

    /// Returns the index of the child whose key range contains `key`.
    #[inline]
    pub(super) fn route(&self, key: &[u8]) -> usize {
        match self.separators.find(key) {
            Ok(separator) => separator + 1,
            Err(above) => above,
        }
    }

    /// Inserts `right`, the node that was split off child `at`, directly after that child.
    pub(super) fn insert(&mut self, at: usize, right: Right<V>) {
        Arc::make_mut(&mut self.separators).insert(at, right.separator);
        self.children.insert(at + 1, right.child);
    }

    /// Removes child `at`, which must be empty.
    pub(super) fn remove(&mut self, at: usize) {
        self.children.remove(at);
        if !self.separators.items().is_empty() {
            Arc::make_mut(&mut self.separators).remove(at.saturating_sub(1));
        }
    }

    /// Removes and returns the right sibling of child `at`, so that the two can be merged.
    pub(super) fn remove_right(&mut self, at: usize) -> Right<V> {
        let separator = Arc::make_mut(&mut self.separators).remove(at);
        Right { separator, child: self.children.remove(at + 1) }
    }

    /// Splits the node in half. Returns the separator key and the right half.
    pub(super) fn split(&mut self) -> (Bytes, Inner<V>) {
        let middle = self.children.len() / 2;
        let separators = Arc::make_mut(&mut self.separators);
        let right = separators.split_off(middle);
        let separator = separators.remove(middle - 1);
        (
            separator,
            Inner { separators: Arc::new(right), children: self.children.split_off(middle) },
        )
    }

    /// Appends the children of the right sibling. `separator` is the separator key between the two
    /// nodes.
    pub(super) fn append(&mut self, separator: Bytes, right: &Inner<V>) {
        let separators = Arc::make_mut(&mut self.separators);
        separators.extend(&[separator]);
        separators.extend(right.separators.items());
        self.children.extend(right.children.iter().cloned());
    }
}
