//! A bidirectional cursor over a key range of an immutable tree.

use std::sync::Arc;

use types::KeyRange;

use super::{Entry, Position, Tree, Value};
use crate::is_before;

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
        let position = self.position.take().and_then(|position| position.next(&self.tree));
        self.move_to(position);
    }

    /// Moves forward past the entries before `end` that `visitor` accepts.
    pub(crate) fn visit(&mut self, end: Option<&[u8]>, mut visitor: impl FnMut(&Entry<V>) -> bool) {
        let range_end = Some(&self.range.end[..]).filter(|end| !end.is_empty());
        let end = end.into_iter().chain(range_end).min();

        let mut position = self.position.take();
        while let Some(Position { leaf, index }) = &mut position {
            let entries = &leaf.entries()[*index..];
            let last_key = &entries.last().expect("a position must point to an entry").key[..];
            let end_in_leaf = end.filter(|end| last_key >= *end);
            let stops = |entry: &Entry<V>| !is_before(&entry.key, end_in_leaf) || !visitor(entry);
            if let Some(accepted) = entries.iter().map(Arc::as_ref).position(stops) {
                *index += accepted;
                break;
            }
            position = self.tree.after(last_key);
        }
        self.move_to(position);
    }

    /// Moves to the previous entry. An invalid cursor stays invalid.
    pub(crate) fn prev(&mut self) {
        let position = self.position.take().and_then(|position| position.prev(&self.tree));
        self.move_to(position);
    }

    /// Invalidates the cursor.
    pub(crate) fn invalidate(&mut self) {
        self.position = None;
    }

    fn move_to(&mut self, position: Option<Position<V>>) {
        self.position = position.filter(|position| self.range.contains(&position.entry().key));
    }
}
