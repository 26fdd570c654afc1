//! A bidirectional cursor over a key range of an immutable tree.

use types::KeyRange;

use super::{Entry, Position, Tree, Value};

/// A cursor over a key range of a tree. Seek keys outside the range are clamped to its bounds.
#[derive(Debug)]
pub(crate) struct Cursor<V> {
    tree: Tree<V>,
    range: KeyRange,
    position: Option<Position<V>>,
}

impl<V: Value> Cursor<V> {
    /// Creates a cursor over `range`. It is invalid until the first seek.
    pub(crate) fn new(tree: &Tree<V>, range: &KeyRange) -> Cursor<V> {
        Cursor { tree: tree.clone(), range: range.clone(), position: None }
    }

    /// Returns the current entry, or `None` if the cursor is invalid.
    pub(crate) fn entry(&self) -> Option<&Entry<V>> {
        self.position.as_ref().map(|position| &**position.entry())
    }

    /// Moves to the first entry at or after `key`.
    pub(crate) fn seek(&mut self, key: &[u8]) {
        self.move_to(self.tree.at_or_after(key.max(&self.range.start)));
    }

    /// Moves to the last entry at or before `key`.
    pub(crate) fn seek_for_prev(&mut self, key: &[u8]) {
        if !self.range.end.is_empty() && &self.range.end[..] <= key {
            self.seek_to_last();
        } else {
            self.move_to(self.tree.at_or_before(key));
        }
    }

    /// Moves to the first entry of the range.
    pub(crate) fn seek_to_first(&mut self) {
        self.move_to(self.tree.at_or_after(&self.range.start));
    }

    /// Moves to the last entry of the range.
    pub(crate) fn seek_to_last(&mut self) {
        self.move_to(match &self.range.end[..] {
            [] => self.tree.last(),
            end => self.tree.before(end),
        });
    }

    /// Moves to the next entry. An invalid cursor stays invalid.
    pub(crate) fn next(&mut self) {
        self.move_to(self.position.as_ref().and_then(|position| position.next(&self.tree)));
    }

    /// Moves to the previous entry. An invalid cursor stays invalid.
    pub(crate) fn prev(&mut self) {
        self.move_to(self.position.as_ref().and_then(|position| position.prev(&self.tree)));
    }

    /// Invalidates the cursor.
    pub(crate) fn invalidate(&mut self) {
        self.position = None;
    }

    fn move_to(&mut self, position: Option<Position<V>>) {
        self.position = position.filter(|position| self.range.contains(&position.entry().key));
    }
}
