//! A snapshot that overlays buffered in-memory changes on an underlying snapshot, called the base
//! snapshot.

use std::{cmp::Ordering, sync::Arc};

use types::{Bytes, KeyRange};

use super::{
    change::{self, Change, LOCK_CF},
    deleted::{DeletedRanges, Masked},
    window::{Open, Window},
};
use crate::{
    ColumnFamily, Direction, Error, Iter, Result, Snapshot, TOMBSTONES_MAX, Visitor,
    arena::Arena,
    cf_trees::CfTrees,
    is_before, newest,
    tree::{Cursor, Entry, Position},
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
            && self.deleted.find(ColumnFamily::Write, &newest::versioned(key, *version)).is_some()
        {
            return search();
        }

        let mut changes = Cursor::new(&self.changes[ColumnFamily::Write], &newest::range(key));
        changes.seek_to_first();
        let Some(first) = changes.entry() else { return Ok(stored) };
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
        self.merged_iter(|base, cf, range| base.iter(cf, range), cf, range, usize::MAX)
    }

    fn iter_bounded(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        let open: Open = |base, cf, range| base.iter_bounded(cf, range);
        self.merged_iter(open, cf, range, TOMBSTONES_MAX)
    }

    fn scan(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.merged_iter(|base, cf, range| base.scan(cf, range), cf, range, usize::MAX)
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
                    let in_base = !matches!(change, Change::New(_));
                    change::write_lock(changes, key, change.value().cloned(), in_base, &mut arena);
                } else {
                    changes.insert(key, change.clone());
                }
                cursor.next();
            }
        }
    }

    /// Returns an iterator that merges this layer's buffered changes with the pairs of the
    /// underlying snapshot. The iterator returns `Interrupted` if one seek or step would skip more
    /// than `tombstones_max` buffered deletes.
    fn merged_iter(
        &self,
        open: Open,
        cf: ColumnFamily,
        range: &KeyRange,
        tombstones_max: usize,
    ) -> Result<Box<dyn Iter>> {
        // Hide the keys that this layer's range deletions cover.
        let masked: Arc<dyn Snapshot>;
        let mut base = &self.base;
        if !self.deleted.of(cf).is_empty() {
            masked = Arc::new(Masked { base: base.clone(), deleted: self.deleted.clone() });
            base = &masked;
        }

        let changes = &self.changes[cf];
        if changes.first_in(range).is_none() {
            return open(&**base, cf, range);
        }

        Ok(Box::new(LayerIter {
            changes: Cursor::new(changes, range),
            base: Window::new(Arc::clone(base), open, cf, range),
            tombstones_max,
            direction: Direction::Forward,
            lookahead: 1,
            current: None,
        }))
    }
}

/// An iterator that merges two sources: a layer's buffered changes and the snapshot beneath them.
/// If both sources have the same key, the buffered change wins.
///
/// While the iterator is valid, each source is positioned at the current key. A source that does
/// not contain the current key is positioned at its next key in the direction of iteration.
struct LayerIter {
    changes: Cursor<Change>,
    base: Window,
    tombstones_max: usize,
    direction: Direction,
    /// The number of upcoming buffered changes that the next snapshot read covers. The underlying
    /// snapshot is read lazily, one key range at a time. A seek resets `lookahead` to 1, and each
    /// range doubles it.
    lookahead: usize,
    current: Option<Source>,
}

/// Identifies where the iterator's current pair comes from: the buffered changes or the underlying
/// snapshot.
#[derive(Clone, Copy, Debug)]
enum Source {
    Changes,
    Base,
}

impl LayerIter {
    /// Performs a seek. Calls `changes` to position the cursor over the buffered changes, and
    /// `base` to position the iterator over the underlying snapshot. Then moves to the first live
    /// pair in `direction`.
    fn seek_with(
        &mut self,
        direction: Direction,
        changes: impl FnOnce(&mut Cursor<Change>),
        base: impl FnOnce(&mut Window) -> Result<()>,
    ) -> Result<bool> {
        self.direction = direction;
        self.lookahead = 1;
        self.current = None;
        changes(&mut self.changes);
        base(&mut self.base)?;
        self.find_visible()
    }

    /// Moves to the first pair of the range if `direction` is forward, and to the last pair if it
    /// is backward.
    fn seek_to_start(
        &mut self,
        direction: Direction,
        changes: fn(&mut Cursor<Change>),
    ) -> Result<bool> {
        self.seek_with(direction, changes, |base| {
            base.seek_to_first(direction);
            Ok(())
        })
    }

    /// Opens the next key range of the underlying snapshot, which is read lazily, one range at a
    /// time. Does nothing if the snapshot has already been read up to the key of the next buffered
    /// change.
    ///
    /// The new range ends after the next `lookahead` buffered changes, and `lookahead` then
    /// doubles. If no buffered changes remain, the new range covers all remaining keys.
    fn extend_base(&mut self) -> Result<()> {
        let until = match self.changes.entry() {
            Some(change) if self.base.has_reached(&change.key) => return Ok(()),
            Some(_) => self.changes.peek_ahead(
                self.lookahead,
                match self.direction {
                    Direction::Forward => Position::next,
                    Direction::Backward => Position::prev,
                },
            ),
            None => None,
        };
        self.lookahead = self.lookahead.saturating_mul(2);
        self.base.open_next(until.as_deref())
    }

    /// Moves to the nearest live pair in the current direction, taking it from the buffered changes
    /// or from the underlying snapshot. Skips keys that a buffered delete hides.
    fn find_visible(&mut self) -> Result<bool> {
        self.current = None;
        let mut tombstones = 0;
        loop {
            if self.base.pair().is_none() {
                self.extend_base()?;
            }
            let base = self.base.pair();
            let Some(change) = self.changes.entry() else {
                self.current = base.map(|_| Source::Base);
                return Ok(self.current.is_some());
            };

            // The key that comes first wins. If the keys are equal, the change hides the base.
            let order = match (base, self.direction) {
                (None, _) => Ordering::Less,
                (Some(base), Direction::Forward) => change.key[..].cmp(base.key()),
                (Some(base), Direction::Backward) => base.key().cmp(&change.key),
            };
            if order == Ordering::Greater {
                self.current = Some(Source::Base);
                return Ok(true);
            }
            if change.value.value().is_some() {
                self.current = Some(Source::Changes);
                return Ok(true);
            }

            // The change is a tombstone.
            if tombstones == self.tombstones_max {
                return Err(Error::Interrupted);
            }
            self.skip_change()?;
            tombstones += 1;
        }
    }

    /// Advances past the current buffered change. If the underlying snapshot has a pair with the
    /// same key, skips that pair too, because the change overrides it.
    fn skip_change(&mut self) -> Result<()> {
        let base = self.base.pair();
        let is_shadowing = |entry: &Entry<_>| base.is_some_and(|base| base.key() == entry.key);
        if self.changes.entry().is_some_and(is_shadowing) {
            self.base.step()?;
        }
        match self.direction {
            Direction::Forward => self.changes.next(),
            Direction::Backward => self.changes.prev(),
        }
        Ok(())
    }

    /// Moves to the next live pair in `direction`.
    fn advance(&mut self, direction: Direction) -> Result<bool> {
        if self.direction != direction {
            // The direction is changing. The cursor over the buffered changes or the snapshot
            // iterator may already be past the current key in the old direction. Seek both back to
            // the current key before stepping.
            let key = self.key_bytes();
            match direction {
                Direction::Forward => self.seek(&key)?,
                Direction::Backward => self.seek_for_prev(&key)?,
            };
        }
        match self.current.take() {
            Some(Source::Changes) => self.skip_change()?,
            Some(Source::Base) => self.base.step()?,
            None => return Ok(false),
        }
        self.find_visible()
    }

    fn change(&self) -> &Entry<Change> {
        self.changes.entry().expect("iterator must be valid")
    }

    fn changed_value(&self) -> &Bytes {
        self.change().value.value().expect("iterator must not stop on a deleted key")
    }

    fn base_iter(&self) -> &dyn Iter {
        self.base.pair().expect("iterator must be valid")
    }
}

impl Iter for LayerIter {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.seek_with(Direction::Forward, |changes| changes.seek(key), |base| base.seek(key))
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        self.seek_with(
            Direction::Backward,
            |changes| changes.seek_for_prev(key),
            |base| {
                base.seek_for_prev(key);
                Ok(())
            },
        )
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.seek_to_start(Direction::Forward, Cursor::seek_to_first)
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.seek_to_start(Direction::Backward, Cursor::seek_to_last)
    }

    fn next(&mut self) -> Result<bool> {
        self.advance(Direction::Forward)
    }

    fn prev(&mut self) -> Result<bool> {
        self.advance(Direction::Backward)
    }

    fn visit(&mut self, end: Option<&[u8]>, visitor: &mut Visitor<'_>) -> Result<bool> {
        while self.valid() && is_before(self.key(), end) && visitor(self.key(), self.value()) {
            self.next()?;

            // The base is unchanged up to the next buffered key.
            if self.current.take_if(|source| matches!(source, Source::Base)).is_some() {
                let next_change = self.changes.entry().map(|change| &change.key[..]);
                self.base.visit(end.into_iter().chain(next_change).min(), visitor)?;
                self.find_visible()?;
            }
        }
        Ok(self.valid())
    }

    fn valid(&self) -> bool {
        self.current.is_some()
    }

    fn key(&self) -> &[u8] {
        match self.current.expect("iterator must be valid") {
            Source::Changes => &self.change().key,
            Source::Base => self.base_iter().key(),
        }
    }

    fn value(&self) -> &[u8] {
        match self.current.expect("iterator must be valid") {
            Source::Changes => self.changed_value(),
            Source::Base => self.base_iter().value(),
        }
    }

    fn sequence(&self) -> u64 {
        match self.current.expect("iterator must be valid") {
            Source::Changes => u64::MAX,
            Source::Base => self.base_iter().sequence(),
        }
    }

    fn key_bytes(&self) -> Bytes {
        match self.current.expect("iterator must be valid") {
            Source::Changes => self.change().key.clone(),
            Source::Base => self.base_iter().key_bytes(),
        }
    }

    fn value_bytes(&self) -> Bytes {
        match self.current.expect("iterator must be valid") {
            Source::Changes => self.changed_value().clone(),
            Source::Base => self.base_iter().value_bytes(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::{Engine, MemoryEngine, WriteBatch};

    /// A snapshot wrapper that records the range of every iterator opened on it.
    #[derive(Debug)]
    struct RecordingSnapshot {
        snapshot: Arc<dyn Snapshot>,
        ranges: Mutex<Vec<KeyRange>>,
    }

    impl Snapshot for RecordingSnapshot {
        fn get(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
            self.snapshot.get(cf, key)
        }

        fn iter(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
            self.ranges.lock().unwrap().push(range.clone());
            self.snapshot.iter(cf, range)
        }
    }

    fn key(number: u8) -> Bytes {
        vec![number].into()
    }

    #[test]
    fn scan_within_changes_does_not_read_base_beyond_them() {
        let engine = MemoryEngine::new();
        let mut batch = WriteBatch::new();
        for at in [0, 5, 55, 200] {
            batch.put(ColumnFamily::Default, key(at), "below");
        }
        engine.write(batch).unwrap();
        let base = Arc::new(RecordingSnapshot {
            snapshot: engine.snapshot().unwrap(),
            ranges: Mutex::default(),
        });
        let mut layer = Layer::on(base.clone());
        for number in 10..60 {
            layer.changes[ColumnFamily::Default].insert(&key(number), Change::Put("above".into()));
        }
        let mut iter = layer.iter(ColumnFamily::Default, &KeyRange::all()).unwrap();
        let mut found = Vec::new();
        let mut is_valid = iter.seek_to_first().unwrap();
        while is_valid && found.len() < 52 {
            found.push(iter.key()[0]);
            is_valid = found.len() == 52 || iter.next().unwrap();
        }
        assert_eq!(found, [0, 5].into_iter().chain(10..60).collect::<Vec<_>>());
        let ranges = std::mem::take(&mut *base.ranges.lock().unwrap());
        assert!(ranges.iter().all(|range| !range.contains(&key(60))), "{ranges:?}");
        assert!(ranges.len() < 10, "{ranges:?}");
        assert!(iter.next().unwrap() && iter.key() == &[200][..]);
        assert!(!iter.next().unwrap());

        assert!(iter.seek_for_prev(&[57]).unwrap() && iter.prev().unwrap());
        assert_eq!(iter.key(), [56]);
        let ranges = std::mem::take(&mut *base.ranges.lock().unwrap());
        assert!(ranges.iter().all(|range| !range.contains(&key(10))), "{ranges:?}");
    }
}
