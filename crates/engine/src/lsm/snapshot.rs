//! Reads from a version of the LSM tree.

use std::{fmt, sync::Arc};

use runtime::blocking::is_probing;
use types::{Bytes, KeyRange, key::successor};

use super::{Core, Version, merge::Merge, sst::Cursor, table::ScanOptions};
use crate::{
    Caching, ColumnFamily, Direction, Iter, Result, Snapshot, Visitor, pacer::Class,
    should_prefetch, visible::Visible,
};

/// A snapshot. SSTs are immutable, so a snapshot is just a reference to the version that was
/// current when it was taken.
#[derive(Clone)]
pub(super) struct LsmSnapshot {
    version: Arc<Version>,
    core: Arc<Core>,
    sequence: u64,
    /// Iterators skip the entries with a lower sequence number.
    since: u64,
}

impl LsmSnapshot {
    pub(super) fn new(core: Arc<Core>) -> LsmSnapshot {
        // The number is read before the version, so that no commit can fall between the two.
        let sequence = core.files.uncommitted_sequence();
        LsmSnapshot { version: core.version(), core, sequence, since: 0 }
    }
}

impl Snapshot for LsmSnapshot {
    fn get(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        self.core.checked(|| self.version[cf as usize].get(key))
    }

    fn newest(&self, key: &[u8]) -> Result<Option<(u64, Bytes)>> {
        self.core.checked(|| self.version[ColumnFamily::Write as usize].newest(key))
    }

    fn get_existing(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        self.core.checked(|| self.version[cf as usize].get_existing(key))
    }

    fn sequence(&self) -> u64 {
        self.sequence
    }

    fn since(&self, sequence: u64) -> Option<Arc<dyn Snapshot>> {
        Some(Arc::new(LsmSnapshot { since: sequence, ..self.clone() }))
    }

    fn corrupt_ranges(&self, cf: ColumnFamily) -> Vec<KeyRange> {
        let holes = self.core.damage().holes(cf, &self.version[cf as usize]);
        holes.into_iter().map(|hole| hole.range).collect()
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
        self.core.poison.check()?;
        let class = match caching {
            Caching::Fill => Class::Request,
            Caching::Bypass => Class::Background,
        };
        let snapshot = self.clone();
        Ok(Box::new(LsmIter { snapshot, cf, range: range.clone(), class, merge: None }))
    }
}

impl fmt::Debug for LsmSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LsmSnapshot").field("dir", &self.core.dir).finish_non_exhaustive()
    }
}

/// An iterator over the values and tombstones of a column family. A backward seek or a change of
/// direction opens a new [`Merge`].
struct LsmIter {
    snapshot: LsmSnapshot,
    cf: ColumnFamily,
    range: KeyRange,
    class: Class,
    /// The cursor, positioned at an entry. `None` if the iterator is invalid.
    merge: Option<Merge>,
}

impl LsmIter {
    /// Moves to the first entry in `direction` that is in both `range` and the iterator's range.
    fn open(&mut self, range: &KeyRange, direction: Direction) -> Result<bool> {
        self.merge = None;
        let LsmSnapshot { version, core, since, .. } = &self.snapshot;
        let options = ScanOptions { direction, class: self.class, since: *since };
        let runs = version[self.cf as usize].all();
        let range = self.range.intersect(range);
        self.merge = Some(core.checked(|| Merge::new(runs, &range, options))?);
        Ok(self.check_end())
    }

    fn move_with(&mut self, how: impl FnOnce(&mut Merge) -> Result<()>) -> Result<bool> {
        let Some(merge) = &mut self.merge else { return Ok(false) };
        let moved = self.snapshot.core.checked(|| how(merge));
        moved.inspect_err(|_| self.merge = None)?;
        Ok(self.check_end())
    }

    /// Invalidates the iterator if the cursor has ended. Returns whether it is still valid.
    fn check_end(&mut self) -> bool {
        if self.merge.as_ref().and_then(Merge::entry).is_none() {
            self.merge = None;
        }
        self.valid()
    }

    fn direction(&self) -> Option<Direction> {
        self.merge.as_ref().map(Merge::direction)
    }

    fn entry(&self) -> &Cursor {
        self.merge.as_ref().and_then(Merge::entry).expect("iterator must be valid")
    }
}

impl Iter for LsmIter {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        if let Some(merge) = &self.merge
            && merge.direction() == Direction::Forward
            && self.key() <= key
        {
            // Only a new merge reads the blocks of several runs from disk at once.
            let is_cold = should_prefetch() || is_probing();
            if !is_cold || merge.runs_far_from(key) <= 1 {
                return self.move_with(|merge| merge.seek(key));
            }
        }
        self.open(&KeyRange::new(Bytes::copy_from_slice(key), ""), Direction::Forward)
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        self.open(&KeyRange::new("", successor(key)), Direction::Backward)
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.open(&KeyRange::all(), Direction::Forward)
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.open(&KeyRange::all(), Direction::Backward)
    }

    fn next(&mut self) -> Result<bool> {
        match self.direction() {
            None => Ok(false),
            Some(Direction::Forward) => self.move_with(Merge::advance),
            Some(Direction::Backward) => {
                self.open(&KeyRange::new(successor(self.key()), ""), Direction::Forward)
            }
        }
    }

    fn prev(&mut self) -> Result<bool> {
        match self.direction() {
            None => Ok(false),
            Some(Direction::Backward) => self.move_with(Merge::advance),
            Some(Direction::Forward) => {
                self.open(&KeyRange::new("", self.key_bytes()), Direction::Backward)
            }
        }
    }

    fn visit(&mut self, end: Option<&[u8]>, visitor: &mut Visitor<'_>) -> Result<bool> {
        if self.direction() == Some(Direction::Backward) {
            self.open(&KeyRange::new(self.key_bytes(), ""), Direction::Forward)?;
        }
        self.move_with(|merge| merge.visit(end, visitor))
    }

    fn valid(&self) -> bool {
        self.merge.is_some()
    }

    fn is_tombstone(&self) -> bool {
        self.entry().is_tombstone()
    }

    fn key(&self) -> &[u8] {
        self.entry().key()
    }

    fn value(&self) -> &[u8] {
        self.entry().value()
    }

    fn sequence(&self) -> u64 {
        self.entry().sequence()
    }

    fn value_bytes(&self) -> Bytes {
        self.entry().value_bytes()
    }
}
