//! A snapshot of the write buffer's backing engine, with an in-memory index of its lock keys.
//!
//! Every transactional read checks for a lock first, and usually finds none. The backing engine
//! only holds the locks of transactions that were in flight at the last drain. Keeping those keys
//! in memory avoids searching the memtables and SSTs for all other keys. A very large transaction
//! disables the index until the next flush.

use std::{collections::BTreeSet, sync::Arc};

use types::{Bytes, KeyRange};

use super::{
    change::{Change, SHORTLIVED},
    known::KnownIter,
};
use crate::{
    Engine, Family, Iter, Result, Snapshot,
    tree::{Cursor, Entry, Tree},
};

/// The maximum number of lock keys to index.
const KEYS_MAX: usize = 1024;

/// The sorted [`LOCK_CF`] keys in the backing engine, or `None` if there are too many to index.
#[derive(Clone, Debug)]
pub(super) struct Shortlived(Option<Arc<[Bytes]>>);

impl Shortlived {
    /// Builds the index by scanning `snapshot`.
    fn find(snapshot: &dyn Snapshot) -> Result<Shortlived> {
        let mut iter = snapshot.iter(SHORTLIVED, &KeyRange::all())?;
        let mut keys = Vec::new();
        let mut is_there = iter.seek_to_first()?;
        while is_there {
            if keys.len() == KEYS_MAX {
                return Ok(Shortlived(None));
            }
            keys.push(Bytes::copy_from_slice(iter.key()));
            is_there = iter.next()?;
        }
        Ok(Shortlived(Some(keys.into())))
    }

    /// Returns the index as it will be after `changes` has been drained to the backing engine.
    pub(super) fn after(&self, changes: &Tree<Change>) -> Shortlived {
        let Some(keys) = &self.0 else { return Shortlived(None) };
        let mut keys: BTreeSet<Bytes> = keys.iter().cloned().collect();
        let mut cursor = Cursor::new(changes, &KeyRange::all());
        cursor.seek_to_first();
        while let Some(Entry { key, value: change }) = cursor.entry() {
            match change.value() {
                Some(_) => keys.insert(Bytes::copy_from_slice(key)),
                None => keys.remove(key),
            };
            if KEYS_MAX < keys.len() {
                return Shortlived(None);
            }
            cursor.next();
        }
        Shortlived(Some(keys.into_iter().collect()))
    }

    fn may_have(&self, key: &[u8]) -> bool {
        self.0.as_ref().is_none_or(|keys| keys.binary_search_by(|known| known[..].cmp(key)).is_ok())
    }
}

/// A snapshot of the backing engine that uses the lock key index to speed up lock lookups.
#[derive(Debug)]
pub(super) struct Below {
    snapshot: Arc<dyn Snapshot>,
    shortlived: Shortlived,
}

impl Below {
    /// Wraps `snapshot`, whose lock keys are `lock_keys`.
    pub(super) fn new(snapshot: Arc<dyn Snapshot>, shortlived: Shortlived) -> Arc<Below> {
        Arc::new(Below { snapshot, shortlived })
    }

    /// Takes a snapshot of `engine` and indexes its lock keys.
    pub(super) fn of(engine: &dyn Engine) -> Result<Arc<Below>> {
        let snapshot = engine.snapshot()?;
        let shortlived = Shortlived::find(&*snapshot)?;
        Ok(Below::new(snapshot, shortlived))
    }

    pub(super) fn shortlived(&self) -> Shortlived {
        self.shortlived.clone()
    }

    /// Returns an iterator over the indexed lock keys, which avoids skipping lock tombstones in the
    /// engine. Returns `None` for other column families or if the index is disabled.
    fn known(&self, family: Family, range: &KeyRange) -> Option<Box<dyn Iter>> {
        let keys = self.shortlived.0.as_ref().filter(|_| family == SHORTLIVED)?;
        Some(Box::new(KnownIter::new(Arc::clone(&self.snapshot), Arc::clone(keys), range)))
    }
}

impl Snapshot for Below {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        match family == SHORTLIVED && !self.shortlived.may_have(key) {
            true => Ok(None),
            false => self.snapshot.get(family, key),
        }
    }

    fn iter(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
        match self.known(family, range) {
            Some(known) => Ok(known),
            None => self.snapshot.iter(family, range),
        }
    }

    fn iter_briefly(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
        match self.known(family, range) {
            Some(known) => Ok(known),
            None => self.snapshot.iter_briefly(family, range),
        }
    }

    fn scan(&self, family: Family, range: &KeyRange) -> Result<Box<dyn Iter>> {
        self.snapshot.scan(family, range)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MemoryEngine, WriteBatch};

    fn key(i: usize) -> Bytes {
        Bytes::from(i.to_be_bytes().to_vec())
    }

    #[test]
    fn few_keys_are_known_and_of_many_none() {
        let engine = MemoryEngine::new();
        let mut known = Below::of(&engine).unwrap().shortlived();
        assert!(!known.may_have(&key(0)));
        // Each round adds locks and deletes those of the previous round. The third round exceeds
        // the limit.
        for (round, count) in [1, 500, KEYS_MAX + 1].into_iter().enumerate() {
            let mut changes = Tree::default();
            for i in 0..count {
                changes.insert(&key(10 * i + round), Change::Put(Bytes::from("lock")));
                if 0 < round {
                    changes.insert(&key(10 * i + round - 1), Change::Removed);
                }
            }
            known = known.after(&changes);
            let is_known = count <= KEYS_MAX;
            assert_eq!(known.0.as_ref().map(|keys| keys.len()), is_known.then_some(count));
            assert!(known.may_have(&key(round)));
            assert_eq!(known.may_have(&key(round + 1)), !is_known);
        }
        assert!(known.after(&Tree::default()).may_have(&key(0)), "the index must stay disabled until it is rebuilt");
        let mut batch = WriteBatch::new();
        batch.put(SHORTLIVED, key(7), "lock");
        engine.write(batch).unwrap();
        let below = Below::of(&engine).unwrap();
        assert_eq!(below.get(SHORTLIVED, &key(7)).unwrap(), Some(Bytes::from("lock")));
        assert_eq!(below.get(SHORTLIVED, &key(8)).unwrap(), None);
        assert!(below.shortlived.may_have(&key(7)) && !below.shortlived.may_have(&key(8)));
    }
}
