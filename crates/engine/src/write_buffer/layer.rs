//! A snapshot that overlays buffered in-memory changes on an underlying snapshot, called the base
//! snapshot.

use std::{cmp::Ordering, sync::Arc};

use types::{Bytes, KeyRange};

use super::{
    change::{self, Change, LOCK_CF},
    deleted::DeletedRanges,
};
use crate::{
    Caching, ColumnFamily, Direction, Error, Iter, Result, Snapshot, Visitor,
    arena::Arena,
    cf_trees::CfTrees,
    is_before, newest,
    tree::{Cursor, Entry, Position, Value},
    visible::Visible,
};

/// A set of buffered puts and deletes on top of the `base` snapshot. Reads check the buffered
/// changes first and fall back to `base`.
#[derive(Clone, Debug)]
pub(super) struct Layer {
    pub(super) changes: CfTrees<Change>,
    /// The ranges that are deleted from `base`. All of `changes` is newer than these deletions.
    pub(super) deleted: DeletedRanges,
    pub(super) base: Arc<dyn Snapshot>,
}

impl Snapshot for Layer {
    fn get(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        self.buffered(cf, key).map_or_else(|| self.base.get(cf, key), Ok)
    }

    fn get_existing(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        self.buffered(cf, key).map_or_else(|| self.base.get_existing(cf, key), Ok)
    }

    /// Avoids an iterator over the base where possible, because only `newest` uses Bloom filters.
    fn newest(&self, key: &[u8]) -> Result<Option<(u64, Bytes)>> {
        let search = || newest::find(key, |cf, range| self.iter(cf, range));
        let stored = match self.base.newest(key) {
            // A range deletion in this layer may hide the corrupt data.
            Err(Error::CorruptData { .. }) => return search(),
            stored => stored?,
        };
        if let Some((version, _)) = &stored
            && !self.deleted.of(ColumnFamily::Write).is_empty()
            && self.deleted.find(ColumnFamily::Write, &newest::versioned(key, *version)).is_some()
        {
            return search();
        }

        let position = self.changes[ColumnFamily::Write].at_or_after(key);
        let first = position.as_ref().map(Position::entry);
        let Some(first) = first.filter(|first| first.key.starts_with(key)) else {
            return Ok(stored);
        };
        let Some(version) = newest::version_of(key, &first.key) else { return search() };
        match (stored, first.value.value()) {
            (Some(stored), _) if stored.0 < version => Ok(Some(stored)),
            (_, Some(value)) => Ok(Some((version, value.clone()))),
            (_, None) => search(),
        }
    }

    fn corrupt_ranges(&self, cf: ColumnFamily) -> Vec<KeyRange> {
        let in_base = self.base.corrupt_ranges(cf);
        in_base.iter().flat_map(|range| self.deleted.remainder(cf, range)).collect()
    }

    fn sequence(&self) -> u64 {
        self.base.sequence()
    }

    fn since(&self, sequence: u64) -> Option<Arc<dyn Snapshot>> {
        Some(Arc::new(Layer { base: self.base.since(sequence)?, ..self.clone() }))
    }

    fn iter(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(Box::new(Visible::new(self.entries(cf, range, Caching::Fill)?)))
    }

    fn iter_bounded(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(Box::new(Visible::bounded(self.entries(cf, range, Caching::Fill)?)))
    }

    fn scan(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(Box::new(Visible::new(self.entries(cf, range, Caching::Bypass)?)))
    }

    fn entries(
        &self,
        cf: ColumnFamily,
        range: &KeyRange,
        caching: Caching,
    ) -> Result<Box<dyn Iter>> {
        let base = self.deleted.entries(&self.base, cf, range, caching)?;
        let changes = &self.changes[cf];
        if changes.first_in(range).is_none() {
            return Ok(base);
        }

        let changes = Cursor::new(changes, range);
        Ok(Box::new(LayerIter { changes, base, direction: Direction::Forward, current: None }))
    }
}

impl Layer {
    /// Returns a layer without changes on top of `base`.
    pub(super) fn on(base: Arc<dyn Snapshot>) -> Layer {
        Layer { changes: CfTrees::default(), deleted: DeletedRanges::default(), base }
    }

    /// Returns the value or the deletion of `key`, unless the base determines it.
    #[inline]
    fn buffered(&self, cf: ColumnFamily, key: &[u8]) -> Option<Option<Bytes>> {
        match self.changes[cf].get(key) {
            Some(change) => Some(change.value().cloned()),
            None => self.deleted.find(cf, key).map(|_| None),
        }
    }

    /// Applies the changes of `newer`, which must be a layer directly on top of this one.
    pub(super) fn absorb(&mut self, newer: &Layer) {
        let mut arena = Arena::default();
        for cf in ColumnFamily::ALL {
            let changes = &mut self.changes[cf];
            for range in newer.deleted.of(cf) {
                changes.remove_range(range);
                self.deleted.insert(cf, range.clone());
            }

            let mut cursor = Cursor::new(&newer.changes[cf], &KeyRange::all());
            cursor.seek_to_first();
            while let Some(Entry { key, value: change }) = cursor.entry() {
                if cf == LOCK_CF {
                    let in_base = !matches!(change, Change::New(..));
                    let value = change.value().cloned();
                    change::write_lock(changes, key, value, change.batch(), in_base, &mut arena);
                } else {
                    changes.insert(key, change.clone());
                }
                cursor.next();
            }
        }
    }
}

/// An iterator that merges the entries of two sources: a layer's buffered changes and the snapshot
/// beneath them. If both sources have the same key, the buffered change wins.
///
/// While the iterator is valid, each source is positioned at the current key. A source that does
/// not contain the current key is positioned at its next key in the direction of iteration.
struct LayerIter {
    changes: Cursor<Change>,
    base: Box<dyn Iter>,
    direction: Direction,
    current: Option<Source>,
}

/// The sources that have the iterator's current key.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Source {
    Changes,
    Base,
    Both,
}

impl LayerIter {
    /// Performs a seek. Calls `changes` to position the cursor over the buffered changes, and
    /// `base` to position the iterator over the underlying snapshot.
    fn seek_with(
        &mut self,
        direction: Direction,
        changes: impl FnOnce(&mut Cursor<Change>),
        base: impl FnOnce(&mut dyn Iter) -> Result<bool>,
    ) -> Result<bool> {
        self.direction = direction;
        self.current = None;
        changes(&mut self.changes);
        base(&mut *self.base)?;
        Ok(self.select())
    }

    /// Makes the source whose key comes first the current one. Returns false if both have ended.
    fn select(&mut self) -> bool {
        self.current = match (self.changes.entry(), self.base.valid()) {
            (None, has_base) => has_base.then_some(Source::Base),
            (Some(_), false) => Some(Source::Changes),
            (Some(change), true) => {
                let order = match self.direction {
                    Direction::Forward => change.key[..].cmp(self.base.key()),
                    Direction::Backward => self.base.key().cmp(&change.key),
                };
                Some(match order {
                    Ordering::Less => Source::Changes,
                    Ordering::Equal => Source::Both,
                    Ordering::Greater => Source::Base,
                })
            }
        };
        self.current.is_some()
    }

    /// Moves to the next entry in `direction`.
    fn advance(&mut self, direction: Direction) -> Result<bool> {
        if self.direction != direction && self.valid() {
            // The direction is changing. The cursor over the buffered changes or the snapshot
            // iterator may already be past the current key in the old direction. Seek both back to
            // the current key before stepping.
            let key = self.key_bytes();
            match direction {
                Direction::Forward => self.seek(&key)?,
                Direction::Backward => self.seek_for_prev(&key)?,
            };
        }

        let Some(source) = self.current.take() else { return Ok(false) };
        if source != Source::Changes {
            match direction {
                Direction::Forward => self.base.next()?,
                Direction::Backward => self.base.prev()?,
            };
        }
        if source != Source::Base {
            match direction {
                Direction::Forward => self.changes.next(),
                Direction::Backward => self.changes.prev(),
            }
        }
        Ok(self.select())
    }

    /// Returns the current entry if it is a buffered change.
    fn change(&self) -> Option<&Entry<Change>> {
        match self.current.expect("iterator must be valid") {
            Source::Changes | Source::Both => self.changes.entry(),
            Source::Base => None,
        }
    }

    /// Returns the current value if it is a buffered one.
    fn changed_value(&self) -> Option<&Bytes> {
        Some(self.change()?.value.value().expect("a tombstone has no value"))
    }
}

impl Iter for LayerIter {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        // The base stays where it is if a seek ahead does not pass its next key.
        let is_ahead = self.direction == Direction::Forward && self.valid() && self.key() <= key;
        let seek_base = |base: &mut dyn Iter| {
            let is_placed = is_ahead && (!base.valid() || key <= base.key());
            if is_placed { Ok(base.valid()) } else { base.seek(key) }
        };
        self.seek_with(Direction::Forward, |changes| changes.seek(key), seek_base)
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        let is_ahead = self.direction == Direction::Backward && self.valid() && key <= self.key();
        let seek_base = |base: &mut dyn Iter| {
            let is_placed = is_ahead && (!base.valid() || base.key() <= key);
            if is_placed { Ok(base.valid()) } else { base.seek_for_prev(key) }
        };
        self.seek_with(Direction::Backward, |changes| changes.seek_for_prev(key), seek_base)
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.seek_with(Direction::Forward, Cursor::seek_to_first, |base| base.seek_to_first())
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.seek_with(Direction::Backward, Cursor::seek_to_last, |base| base.seek_to_last())
    }

    fn next(&mut self) -> Result<bool> {
        self.advance(Direction::Forward)
    }

    fn prev(&mut self) -> Result<bool> {
        self.advance(Direction::Backward)
    }

    fn visit(&mut self, end: Option<&[u8]>, visitor: &mut Visitor<'_>) -> Result<bool> {
        while self.valid()
            && !self.is_tombstone()
            && is_before(self.key(), end)
            && visitor(self.key(), self.value())
        {
            self.next()?;

            // Each source is the only one up to the next key of the other.
            match self.current.take() {
                Some(Source::Base) => {
                    let next_change = self.changes.entry().map(|change| &change.key[..]);
                    self.base.visit(end.into_iter().chain(next_change).min(), visitor)?;
                }
                Some(Source::Changes) => {
                    let next_stored = self.base.valid().then(|| self.base.key());
                    self.changes.visit(end.into_iter().chain(next_stored).min(), |change| {
                        change.value.value().is_some_and(|value| visitor(&change.key, value))
                    });
                }
                Some(Source::Both) | None => {}
            }
            self.select();
        }
        Ok(self.valid())
    }

    fn valid(&self) -> bool {
        self.current.is_some()
    }

    fn is_tombstone(&self) -> bool {
        self.change().map_or_else(|| self.base.is_tombstone(), |it| it.value.value().is_none())
    }

    fn key(&self) -> &[u8] {
        self.change().map_or_else(|| self.base.key(), |change| &change.key[..])
    }

    fn value(&self) -> &[u8] {
        self.changed_value().map_or_else(|| self.base.value(), |value| &value[..])
    }

    fn sequence(&self) -> u64 {
        self.change().map_or_else(|| self.base.sequence(), |_| u64::MAX)
    }

    fn key_bytes(&self) -> Bytes {
        self.change().map_or_else(|| self.base.key_bytes(), |change| change.key.clone())
    }

    fn value_bytes(&self) -> Bytes {
        self.changed_value().map_or_else(|| self.base.value_bytes(), Bytes::clone)
    }
}
