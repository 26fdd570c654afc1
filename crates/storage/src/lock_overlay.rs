//! A snapshot wrapper that shows in-memory pessimistic locks as records of the `lock` column family.
//! Commands and lock scans therefore need not know where a lock is kept.

use std::{
    borrow::Cow,
    ops::Bound::{self, Excluded, Included, Unbounded},
    sync::atomic::{AtomicBool, Ordering},
};

use engine::{ColumnFamily, Iter, Result, Snapshot};
use raftstore::lock_table::{LockSnapshot, LockTable};
use types::{Bytes, KeyRange};

/// An engine snapshot with in-memory locks added.
#[derive(Debug)]
pub(crate) struct LockOverlay<'a> {
    stored: &'a dyn Snapshot,
    source: LockSource<'a>,
    has_read_stored_lock: AtomicBool,
}

/// The in-memory locks that a [`LockOverlay`] shows.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LockSource<'a> {
    /// The live table, for a reader that holds the latches of its keys.
    Latched(&'a LockTable),
    /// A copy from before the engine snapshot. In that order, a lock that moves to the engine is in
    /// at least one of them. The engine's record is the newer one.
    Copied(&'a LockSnapshot),
}

impl<'a> LockOverlay<'a> {
    pub(crate) fn new(stored: &'a dyn Snapshot, source: LockSource<'a>) -> LockOverlay<'a> {
        LockOverlay { stored, source, has_read_stored_lock: AtomicBool::new(false) }
    }

    /// Returns true if a point read has found a lock in the engine.
    pub(crate) fn has_read_stored_lock(&self) -> bool {
        self.has_read_stored_lock.load(Ordering::Relaxed)
    }

    fn stored_lock(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let record = self.stored.get(ColumnFamily::Lock, key)?;
        if record.is_some() {
            self.has_read_stored_lock.store(true, Ordering::Relaxed);
        }
        Ok(record)
    }

    fn merge(&self, cf: ColumnFamily, range: &KeyRange, stored: Box<dyn Iter>) -> Box<dyn Iter> {
        let locks = match self.source {
            _ if cf != ColumnFamily::Lock => return stored,
            LockSource::Latched(table) => LockSnapshot::new([table]),
            LockSource::Copied(locks) => locks.clone(),
        };
        if locks.is_empty() {
            return stored;
        }
        Box::new(MergedLocks {
            stored,
            locks,
            range: range.clone(),
            current: None,
            is_forward: true,
        })
    }
}

impl Snapshot for LockOverlay<'_> {
    fn get(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        match self.source {
            _ if cf != ColumnFamily::Lock => self.stored.get(cf, key),
            LockSource::Latched(table) => match table.get(key) {
                Some(record) => Ok(Some(record)),
                None => self.stored_lock(key),
            },
            LockSource::Copied(locks) => Ok(self.stored_lock(key)?.or_else(|| locks.get(key))),
        }
    }

    fn prefetch(&self, cf: ColumnFamily, keys: &[Cow<'_, [u8]>]) {
        self.stored.prefetch(cf, keys);
    }

    fn newest(&self, key: &[u8]) -> Result<Option<(u64, Bytes)>> {
        self.stored.newest(key)
    }

    fn value_of(&self, key: &[u8], version: u64, value_version: u64) -> Result<Option<Bytes>> {
        self.stored.value_of(key, version, value_version)
    }

    fn iter(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(self.merge(cf, range, self.stored.iter(cf, range)?))
    }

    fn iter_bounded(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(self.merge(cf, range, self.stored.iter_bounded(cf, range)?))
    }

    fn scan(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(self.merge(cf, range, self.stored.scan(cf, range)?))
    }

    fn add_response_bytes(&self, bytes: usize) -> Result<()> {
        self.stored.add_response_bytes(bytes)
    }
}

/// Iterates over stored and in-memory locks. If a key has both, the stored lock wins.
struct MergedLocks {
    /// Is at the current key, or at the nearest stored key in the direction of travel.
    stored: Box<dyn Iter>,
    locks: LockSnapshot,
    range: KeyRange,
    /// The current pair, if it is an in-memory lock.
    current: Option<(Bytes, Bytes)>,
    is_forward: bool,
}

impl MergedLocks {
    /// Moves to the first in-memory lock from `start` on, unless the stored lock comes first.
    fn choose_first(&mut self, start: Bound<&[u8]>) -> bool {
        self.is_forward = true;
        self.current = self.locks.first(start).filter(|(key, _)| {
            self.range.contains(key) && (!self.stored.valid() || &key[..] < self.stored.key())
        });
        self.valid()
    }

    /// Moves to the last in-memory lock up to `end`, unless the stored lock comes last.
    fn choose_last(&mut self, end: Bound<&[u8]>) -> bool {
        self.is_forward = false;
        self.current = self.locks.last(end).filter(|(key, _)| {
            self.range.contains(key) && (!self.stored.valid() || &key[..] > self.stored.key())
        });
        self.valid()
    }
}

impl Iter for MergedLocks {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        let start = self.range.start.clone();
        self.stored.seek(key)?;
        Ok(self.choose_first(Included(key.max(&start[..]))))
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        if !self.range.end.is_empty() && key >= &self.range.end[..] {
            return self.seek_to_last();
        }
        self.stored.seek_for_prev(key)?;
        Ok(self.choose_last(Included(key)))
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.seek(&self.range.start.clone())
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        let end = self.range.end.clone();
        self.stored.seek_to_last()?;
        Ok(self.choose_last(if end.is_empty() { Unbounded } else { Excluded(&end) }))
    }

    fn next(&mut self) -> Result<bool> {
        let key = self.key_bytes();
        if self.current.is_none() {
            self.stored.next()?;
        } else if !self.is_forward {
            self.stored.seek(&key)?;
        }
        Ok(self.choose_first(Excluded(&key)))
    }

    fn prev(&mut self) -> Result<bool> {
        let key = self.key_bytes();
        if self.current.is_none() {
            self.stored.prev()?;
        } else if self.is_forward {
            self.stored.seek_for_prev(&key)?;
        }
        Ok(self.choose_last(Excluded(&key)))
    }

    fn valid(&self) -> bool {
        self.current.is_some() || self.stored.valid()
    }

    fn key(&self) -> &[u8] {
        self.current.as_ref().map_or_else(|| self.stored.key(), |(key, _)| key)
    }

    fn value(&self) -> &[u8] {
        self.current.as_ref().map_or_else(|| self.stored.value(), |(_, record)| record)
    }
}
