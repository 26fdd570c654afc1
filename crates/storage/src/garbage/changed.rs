//! Visits the keys that have a record at or above an engine sequence number.
//!
//! [`Snapshot::since`] only points at such keys. It may omit their older versions, so all records
//! come from the full snapshot. Some unchanged keys are visited too.

use engine::{Iter, Result, Snapshot};
use types::{Cf, KeyRange};

/// The number of adjacent changed keys that make a range dense. It exceeds the keys of a typical
/// block, which the engine may report together.
const DENSE_KEYS: usize = if cfg!(test) { 16 } else { 256 };

/// The number of iterator steps that cost about as much as a seek.
const STEPS_BEFORE_SEEK: usize = 8;

/// A cursor over the changed keys of a range.
pub(super) struct ChangedKeys {
    /// All records, or `None` if nothing has changed.
    records: Option<Box<dyn Iter>>,
    /// The changed records, or `None` if every key must be visited.
    changes: Option<Box<dyn Iter>>,
    /// The length of the version suffix of a stored key.
    version_bytes: usize,
    /// The number of keys visited since the cursor last skipped a key.
    adjacent: usize,
    key: Vec<u8>,
}

impl ChangedKeys {
    pub(super) fn new(
        snapshot: &dyn Snapshot,
        cf: Cf,
        range: &KeyRange,
        since: u64,
        version_bytes: usize,
    ) -> Result<ChangedKeys> {
        let mut keys = ChangedKeys {
            records: None,
            changes: None,
            version_bytes,
            adjacent: 0,
            key: Vec::new(),
        };

        let mut first = &range.start[..];
        if since > 0
            && let Some(view) = snapshot.since(since)
        {
            let changes = keys.changes.insert(view.iter(cf.into(), range)?);
            if !changes.seek_to_first()? {
                return Ok(keys);
            }
            first = unversioned(changes.key(), version_bytes);
        }

        keys.records.insert(snapshot.iter(cf.into(), range)?).seek(first)?;
        Ok(keys)
    }

    /// Returns the next key without its version, and an iterator at the key's first record. The
    /// caller must move the iterator past the key's records before the next call.
    pub(super) fn next_key(&mut self) -> Result<Option<(&[u8], &mut dyn Iter)>> {
        let Some(records) = self.records.as_deref_mut().filter(|records| records.valid()) else {
            return Ok(None);
        };

        // In a dense range, following both iterators would double the cost. Check for the end of
        // such a range at doubling distances, which at most doubles the number of visited keys.
        self.adjacent += 1;
        let should_check = self.adjacent < DENSE_KEYS || self.adjacent.is_power_of_two();
        if should_check && let Some(changes) = self.changes.as_deref_mut() {
            if !advance(changes, unversioned(records.key(), self.version_bytes))? {
                return Ok(None);
            }
            let changed_key = unversioned(changes.key(), self.version_bytes);
            if changed_key > records.key() {
                self.adjacent = 0;
            }
            if !advance(records, changed_key)? {
                return Ok(None);
            }
        }

        self.key.clear();
        self.key.extend_from_slice(unversioned(records.key(), self.version_bytes));
        Ok(Some((&self.key, records)))
    }
}

fn unversioned(stored: &[u8], version_bytes: usize) -> &[u8] {
    &stored[..stored.len().saturating_sub(version_bytes)]
}

/// Moves `iter` forward until it is at or after `key`. Returns whether it is still valid.
fn advance(iter: &mut dyn Iter, key: &[u8]) -> Result<bool> {
    for _ in 0..STEPS_BEFORE_SEEK {
        if !iter.valid() || iter.key() >= key {
            return Ok(iter.valid());
        }
        iter.next()?;
    }
    iter.seek(key)
}
