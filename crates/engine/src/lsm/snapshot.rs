//! Reads from a version of the LSM tree.

use std::{fmt, sync::Arc};

use types::{Bytes, KeyRange, key::successor};

use super::{
    Core, Version,
    merge::Merge,
    table::{Entry, ScanOptions},
};
use crate::{
    ColumnFamily, Direction, Error, Iter, Result, Snapshot, TOMBSTONES_MAX, Visitor, is_before,
    pacer::Class,
};

/// A forward seek first tries to reach its target with up to this many steps. Opening the runs at a
/// new position costs about as much as this many steps.
const SEEK_STEPS_MAX: usize = 8;

/// A snapshot. SSTs are immutable, so a snapshot is just a reference to the version that was
/// current when it was taken.
#[derive(Clone)]
pub(super) struct LsmSnapshot {
    version: Arc<Version>,
    core: Arc<Core>,
    sequence: u64,
    /// Iterators skip the entries with a lower sequence number.
    since: u64,
    class: Class,
}

impl LsmSnapshot {
    pub(super) fn new(core: Arc<Core>) -> LsmSnapshot {
        // The number is read before the version, so that no commit can fall between the two.
        let sequence = core.files.uncommitted_sequence();
        LsmSnapshot { version: core.version(), core, sequence, since: 0, class: Class::Request }
    }

    fn open(&self, cf: ColumnFamily, range: &KeyRange, skip_max: usize) -> Result<Box<dyn Iter>> {
        self.core.poison.check()?;
        let snapshot = self.clone();
        let range = range.clone();
        Ok(Box::new(LsmIter { snapshot, cf, range, skip_max, merge: None }))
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
        self.open(cf, range, usize::MAX)
    }

    fn iter_bounded(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.open(cf, range, TOMBSTONES_MAX)
    }

    fn scan(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        LsmSnapshot { class: Class::Background, ..self.clone() }.iter(cf, range)
    }
}

impl fmt::Debug for LsmSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LsmSnapshot").field("dir", &self.core.dir).finish_non_exhaustive()
    }
}

/// An iterator over the live pairs of a column family. A seek or a change of direction opens a new
/// [`Merge`].
struct LsmIter {
    snapshot: LsmSnapshot,
    cf: ColumnFamily,
    range: KeyRange,
    /// The maximum number of tombstones that one move may skip.
    skip_max: usize,
    /// The cursor, positioned at a live pair. `None` if the iterator is invalid.
    merge: Option<Merge>,
}

impl LsmIter {
    /// Moves to the first live pair in `direction` that is in both `range` and the iterator's range.
    fn open(&mut self, range: &KeyRange, direction: Direction) -> Result<bool> {
        self.merge = None;
        let LsmSnapshot { version, core, since, class, .. } = &self.snapshot;
        let options = ScanOptions { direction, class: *class, since: *since };
        let runs = version[self.cf as usize].all();
        let range = self.range.intersect(range);
        self.merge = Some(core.checked(|| Merge::new(runs, &range, options))?);
        self.skip_tombstones()
    }

    fn step(&mut self) -> Result<bool> {
        self.advance()?;
        self.skip_tombstones()
    }

    fn advance(&mut self) -> Result<()> {
        let Some(merge) = &mut self.merge else { return Ok(()) };
        let advanced = self.snapshot.core.checked(|| merge.advance().map(drop));
        advanced.inspect_err(|_| self.merge = None)
    }

    fn skip_tombstones(&mut self) -> Result<bool> {
        for _ in 0..=self.skip_max {
            match self.merge.as_ref().and_then(Merge::entry) {
                Some(entry) if entry.is_tombstone() => self.advance()?,
                Some(_) => return Ok(true),
                None => {
                    self.merge = None;
                    return Ok(false);
                }
            }
        }
        self.merge = None;
        Err(Error::Interrupted)
    }

    fn direction(&self) -> Option<Direction> {
        self.merge.as_ref().map(Merge::direction)
    }

    fn entry(&self) -> &Entry {
        self.merge.as_ref().and_then(Merge::entry).expect("iterator must be valid")
    }
}

impl Iter for LsmIter {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        if self.direction() == Some(Direction::Forward) && self.key() <= key {
            for _ in 0..SEEK_STEPS_MAX {
                if key <= self.key() || !self.step()? {
                    return Ok(self.valid());
                }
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
            Some(Direction::Forward) => self.step(),
            Some(Direction::Backward) => {
                self.open(&KeyRange::new(successor(self.key()), ""), Direction::Forward)
            }
        }
    }

    fn prev(&mut self) -> Result<bool> {
        match self.direction() {
            None => Ok(false),
            Some(Direction::Backward) => self.step(),
            Some(Direction::Forward) => {
                self.open(&KeyRange::new("", self.key_bytes()), Direction::Backward)
            }
        }
    }

    fn visit(&mut self, end: Option<&[u8]>, visitor: &mut Visitor<'_>) -> Result<bool> {
        while self.valid() && is_before(self.key(), end) && visitor(self.key(), self.value()) {
            let merge = self.merge.as_mut().expect("iterator must be valid");
            let visited = self.snapshot.core.checked(|| merge.visit_following(end, visitor));
            visited.inspect_err(|_| self.merge = None)?;
            self.next()?;
        }
        Ok(self.valid())
    }

    fn valid(&self) -> bool {
        self.merge.is_some()
    }

    fn key(&self) -> &[u8] {
        &self.entry().key.user_key
    }

    fn value(&self) -> &[u8] {
        &self.entry().value
    }

    fn sequence(&self) -> u64 {
        self.entry().key.seqno
    }

    fn key_bytes(&self) -> Bytes {
        self.entry().key.user_key.clone().into()
    }

    fn value_bytes(&self) -> Bytes {
        self.entry().value.clone().into()
    }
}
