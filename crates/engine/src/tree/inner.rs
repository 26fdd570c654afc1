//! Inner nodes of the B+ tree, which hold child pointers and separator keys.

use std::sync::Arc;

use types::Bytes;

use super::{Node, sorted::Sorted};

/// An inner node. Its children are in key order.
#[derive(Clone, Debug)]
pub(crate) struct Inner<V> {
    /// The separator keys. Separator `i` is greater than all keys of child `i`, and less than or
    /// equal to all keys of child `i + 1`. Copies of the node share the separators, because
    /// separators only change when a child is added or removed.
    bounds: Arc<Sorted<Bytes>>,
    children: Vec<Child<V>>,
}

#[derive(Clone, Debug)]
pub(crate) struct Child<V> {
    /// The total size of the keys and values in the subtree.
    pub(super) bytes: u64,
    pub(super) node: Arc<Node<V>>,
}

/// The right-hand node of a split or merge.
#[derive(Debug)]
pub(super) struct Right<V> {
    /// The separator key between this node and its left sibling.
    pub(super) bound: Bytes,
    pub(super) child: Child<V>,
}

impl<V: Clone> Inner<V> {
    /// Creates a node with two children.
    pub(super) fn new(left: Child<V>, right: Right<V>) -> Inner<V> {
        let mut bounds = Sorted::default();
        bounds.insert(0, right.bound);
        Inner { bounds: Arc::new(bounds), children: vec![left, right.child] }
    }

    pub(super) fn children(&self) -> &[Child<V>] {
        &self.children
    }

    #[cfg(test)]
    pub(super) fn bounds(&self) -> &[Bytes] {
        self.bounds.items()
    }

    /// Returns a mutable reference to child `at`.
    pub(super) fn child_mut(&mut self, at: usize) -> &mut Child<V> {
        &mut self.children[at]
    }

    /// Returns the index of the child whose key range contains `key`.
    pub(super) fn route(&self, key: &[u8]) -> usize {
        match self.bounds.find(key) {
            Ok(bound) => bound + 1,
            Err(above) => above,
        }
    }

    /// Inserts `right`, the node that was split off child `at`, directly after that child.
    pub(super) fn insert(&mut self, at: usize, right: Right<V>) {
        Arc::make_mut(&mut self.bounds).insert(at, right.bound);
        self.children.insert(at + 1, right.child);
    }

    /// Removes child `at`, which must be empty.
    pub(super) fn remove(&mut self, at: usize) {
        self.children.remove(at);
        if !self.bounds.items().is_empty() {
            Arc::make_mut(&mut self.bounds).remove(at.saturating_sub(1));
        }
    }

    /// Removes and returns the right sibling of child `at`, so that the two can be merged.
    pub(super) fn remove_right(&mut self, at: usize) -> Right<V> {
        let bound = Arc::make_mut(&mut self.bounds).remove(at);
        Right { bound, child: self.children.remove(at + 1) }
    }

    /// Splits the node in half. Returns the separator key and the right half.
    pub(super) fn split(&mut self) -> (Bytes, Inner<V>) {
        let middle = self.children.len() / 2;
        let bounds = Arc::make_mut(&mut self.bounds);
        let right = bounds.split_off(middle);
        let bound = bounds.remove(middle - 1);
        (bound, Inner { bounds: Arc::new(right), children: self.children.split_off(middle) })
    }

    /// Appends the children of the right sibling. `separator` is the separator key between the two
    /// nodes.
    pub(super) fn append(&mut self, bound: Bytes, right: &Inner<V>) {
        let bounds = Arc::make_mut(&mut self.bounds);
        bounds.extend(&[bound]);
        bounds.extend(right.bounds.items());
        self.children.extend(right.children.iter().cloned());
    }
}
