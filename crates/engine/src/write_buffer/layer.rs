//! A snapshot that overlays in-memory changes on a base snapshot.

use std::{cmp::Ordering, sync::Arc};

use types::{Bytes, KeyRange};

use super::{
    change::Change,
    window::{Direction, Open, Window},
};
use crate::{
    Error, Family, Iter, REMOVED_MAX, Result, Snapshot,
    families::Families,
    tree::{Cursor, Entry, Position},
};

/// A set of puts and deletes on top of the `base` snapshot.
#[derive(Clone, Debug)]
pub(super) struct Layer {
    pub(super) changes: Families<Change>,
    pub(super) below: Arc<dyn Snapshot>,
}

impl Snapshot for Layer {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        match self.changes[family].get(key) {
            Some(change) => Ok(change.value().cloned()),
            None => self.below.get(family, key),
        }
    }

    fn iter(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.over(|below, family, range| below.iter(family, range), family, range, usize::MAX)
    }

    fn iter_briefly(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
        let open: Open = |below, family, range| below.iter_briefly(family, range);
        self.over(open, family, range, REMOVED_MAX)
    }

    fn scan(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.over(|below, family, range| below.scan(family, range), family, range, usize::MAX)
    }
}

impl Layer {
    /// Returns an iterator that merges the changes with the base. It skips at most `tombstones_max`
    /// buffered deletes in one move.
    fn over(
        &self,
        open: Open,
        family: Family,
        range: &KeyRange,
        removed_max: usize,
    ) -> Result<Box<dyn Iter>> {
        let changes = &self.changes[family];
        if changes.first_in(range).is_none() {
            return open(&*self.below, family, range);
        }
        let changes = Cursor::new(changes, range);
        let below = Window::new(Arc::clone(&self.below), open, family, range);
        let (direction, reach) = (Direction::Forward, 1);
        Ok(Box::new(LayerIter { changes, below, removed_max, direction, reach, current: None }))
    }
}

/// A merging iterator over a layer's changes and its base.
///
/// While it is valid, each source is positioned at the current key or at its own next key in the
/// direction of the last move. A change shadows a base pair with the same key.
struct LayerIter {
    changes: Cursor<Change>,
    below: Window,
    removed_max: usize,
    direction: Direction,
    /// The number of changes that the next window of the base will span.
    reach: usize,
    current: Option<Part>,
}

/// The source of the iterator's current pair.
#[derive(Clone, Copy, Debug)]
enum Part {
    Changes,
    Below,
}

impl LayerIter {
    /// Repositions both sources, then moves to the first visible pair in `direction`.
    fn seek_with(
        &mut self,
        direction: Direction,
        changes: impl FnOnce(&mut Cursor<Change>),
        below: impl FnOnce(&mut Window) -> Result<()>,
    ) -> Result<bool> {
        (self.direction, self.reach) = (direction, 1);
        self.current = None;
        changes(&mut self.changes);
        below(&mut self.below)?;
        self.settle()
    }

    /// Moves to the first pair of the range in `direction`.
    fn seek_to_start(
        &mut self,
        direction: Direction,
        changes: fn(&mut Cursor<Change>),
    ) -> Result<bool> {
        self.seek_with(direction, changes, |below| {
            below.seek_to_first(direction);
            Ok(())
        })
    }

    /// Opens the next window of the base, unless the base has already been searched up to the next
    /// change. Each window spans twice as many changes as the previous one. After the last change,
    /// the window covers the rest of the range.
    fn look_below(&mut self) -> Result<()> {
        let until = match self.changes.entry() {
            Some(change) if self.below.has_seen(&change.key) => return Ok(()),
            Some(_) => self.changes.ahead(
                self.reach,
                match self.direction {
                    Direction::Forward => Position::next,
                    Direction::Backward => Position::prev,
                },
            ),
            None => None,
        };
        self.reach = self.reach.saturating_mul(2);
        self.below.look(until.as_deref())
    }

    /// Moves to the first visible pair in the current direction, skipping deleted keys.
    fn settle(&mut self) -> Result<bool> {
        self.current = None;
        let mut removed = 0;
        loop {
            if self.below.pair().is_none() {
                self.look_below()?;
            }
            let below = self.below.pair();
            let Some(change) = self.changes.entry() else {
                self.current = below.map(|_| Part::Below);
                return Ok(self.current.is_some());
            };
            let order = match (below, self.direction) {
                (None, _) => Ordering::Less,
                (Some(below), Direction::Forward) => change.key[..].cmp(below.key()),
                (Some(below), Direction::Backward) => below.key().cmp(&change.key),
            };
            if order == Ordering::Greater {
                self.current = Some(Part::Below);
                return Ok(true);
            }
            if change.value.value().is_some() {
                self.current = Some(Part::Changes);
                return Ok(true);
            }
            if removed == self.removed_max {
                return Err(Error::Interrupted);
            }
            self.pass_change()?;
            removed += 1;
        }
    }

    /// Advances past the current change and any base pair that it shadows.
    fn pass_change(&mut self) -> Result<()> {
        let below = self.below.pair();
        let hides = |entry: &Entry<_>| below.is_some_and(|below| below.key() == entry.key);
        if self.changes.entry().is_some_and(hides) {
            self.below.step()?;
        }
        match self.direction {
            Direction::Forward => self.changes.next(),
            Direction::Backward => self.changes.prev(),
        }
        Ok(())
    }

    /// Moves to the next visible pair in `direction`.
    fn move_on(&mut self, direction: Direction) -> Result<bool> {
        if self.direction != direction {
            // On a change of direction, the sources may be on either side of the current key. Seek
            // both back to it first.
            let key = self.key_bytes();
            match direction {
                Direction::Forward => self.seek(&key)?,
                Direction::Backward => self.seek_for_prev(&key)?,
            };
        }
        match self.current.take() {
            Some(Part::Changes) => self.pass_change()?,
            Some(Part::Below) => self.below.step()?,
            None => return Ok(false),
        }
        self.settle()
    }

    fn change(&self) -> &Entry<Change> {
        self.changes.entry().expect("iterator must be valid")
    }

    fn changed(&self) -> &Bytes {
        self.change().value.value().expect("iterator must not stop on a deleted key")
    }

    fn unchanged(&self) -> &dyn Iter {
        self.below.pair().expect("iterator must be valid")
    }
}

impl Iter for LayerIter {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.seek_with(Direction::Forward, |changes| changes.seek(key), |below| below.seek(key))
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        self.seek_with(
            Direction::Backward,
            |changes| changes.seek_for_prev(key),
            |below| {
                below.seek_for_prev(key);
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
        self.move_on(Direction::Forward)
    }

    fn prev(&mut self) -> Result<bool> {
        self.move_on(Direction::Backward)
    }

    fn valid(&self) -> bool {
        self.current.is_some()
    }

    fn key(&self) -> &[u8] {
        match self.current.expect("iterator must be valid") {
            Part::Changes => &self.change().key,
            Part::Below => self.unchanged().key(),
        }
    }

    fn value(&self) -> &[u8] {
        match self.current.expect("iterator must be valid") {
            Part::Changes => self.changed(),
            Part::Below => self.unchanged().value(),
        }
    }

    fn key_bytes(&self) -> Bytes {
        match self.current.expect("iterator must be valid") {
            Part::Changes => self.change().key.clone(),
            Part::Below => self.unchanged().key_bytes(),
        }
    }

    fn value_bytes(&self) -> Bytes {
        match self.current.expect("iterator must be valid") {
            Part::Changes => self.changed().clone(),
            Part::Below => self.unchanged().value_bytes(),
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
    struct Asked {
        snapshot: Arc<dyn Snapshot>,
        ranges: Mutex<Vec<KeyRange>>,
    }

    impl Snapshot for Asked {
        fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
            self.snapshot.get(family, key)
        }

        fn iter(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
            self.ranges.lock().unwrap().push(range.clone());
            self.snapshot.iter(family, range)
        }
    }

    fn key(number: u8) -> Bytes {
        vec![number].into()
    }

    #[test]
    fn who_stops_among_the_changes_has_not_looked_at_what_lies_behind_them() {
        let engine = MemoryEngine::new();
        let mut batch = WriteBatch::new();
        [0, 5, 55, 200].into_iter().for_each(|at| batch.put(Family::Default, key(at), "below"));
        engine.write(batch).unwrap();
        let below =
            Arc::new(Asked { snapshot: engine.snapshot().unwrap(), ranges: Mutex::default() });
        let mut layer = Layer { changes: Families::default(), below: below.clone() };
        for number in 10..60 {
            layer.changes[Family::Default].insert(&key(number), Change::Put("above".into()));
        }
        let mut iter = layer.iter(Family::Default, &KeyRange::all()).unwrap();
        let mut found = Vec::new();
        let mut is_there = iter.seek_to_first().unwrap();
        while is_there && found.len() < 52 {
            found.push(iter.key()[0]);
            is_there = found.len() == 52 || iter.next().unwrap();
        }
        assert_eq!(found, [0, 5].into_iter().chain(10..60).collect::<Vec<_>>());
        let asked = std::mem::take(&mut *below.ranges.lock().unwrap());
        assert!(asked.iter().all(|range| !range.contains(&key(60))), "{asked:?}");
        assert!(asked.len() < 10, "{asked:?}");
        assert!(iter.next().unwrap() && iter.key() == &[200][..]);
        assert!(!iter.next().unwrap());

        assert!(iter.seek_for_prev(&[57]).unwrap() && iter.prev().unwrap());
        assert_eq!(iter.key(), [56]);
        let asked = std::mem::take(&mut *below.ranges.lock().unwrap());
        assert!(asked.iter().all(|range| !range.contains(&key(10))), "{asked:?}");
    }
}
