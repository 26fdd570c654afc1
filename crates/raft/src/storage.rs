//! The [`Storage`] trait, through which the core reads its log and state, and an in-memory
//! implementation.
//!
//! The core never writes to storage. The driver writes the contents of each
//! [`Ready`](crate::Ready), in order. Written data must be readable immediately, even before it is
//! durable.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::{
    entry::{Entry, HardState, Snapshot, SnapshotMeta},
    error::StorageError,
    membership::ConfState,
};

/// Read access to a node's stored log and state.
///
/// The stored log covers `first_index..=last_index`. The term of the entry at `first_index - 1` is
/// also retained. An empty log has `first_index == last_index + 1`.
pub trait Storage {
    /// Returns the hard state and the configuration. The configuration must be the one in effect at
    /// index [`Config::applied`](crate::Config). Any other configuration would cause a conf change
    /// to be skipped or applied twice.
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError>;

    /// Returns the entries in `low..high`, limited to a total [`Entry::cost`] of `max_bytes`.
    /// Always returns at least one entry. Requires `low < high <= last_index + 1`.
    ///
    /// # Errors
    /// Returns `Compacted` if `low < first_index`, and `Unavailable` if the range extends past the
    /// end of the log.
    fn entries(&self, low: u64, high: u64, max_bytes: usize) -> Result<Vec<Entry>, StorageError>;

    /// Like [`entries`](Storage::entries), which the core only calls at startup. Returns `None`
    /// instead of waiting for the disk. The driver must then fetch the entries, and call
    /// [`Node::retry_entries`](crate::Node::retry_entries).
    fn try_entries(
        &self,
        low: u64,
        high: u64,
        max_bytes: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        self.entries(low, high, max_bytes).map(Some)
    }

    /// Returns the term of the entry at `index`, which must be in `first_index - 1..=last_index`.
    ///
    /// # Errors
    /// Returns `Compacted` if `index` is below that range, and `Unavailable` if it is above.
    fn term(&self, index: u64) -> Result<u64, StorageError>;

    /// Returns the index of the first entry that has not been compacted.
    fn first_index(&self) -> u64;

    /// Returns the index of the last entry.
    fn last_index(&self) -> u64;

    /// Returns a snapshot for node `to` that covers at least `request_index`.
    ///
    /// # Errors
    /// Returns `Unavailable` while the snapshot is being generated. The core retries when `to`
    /// responds to a heartbeat.
    fn snapshot(&self, request_index: u64, to: u64) -> Result<Snapshot, StorageError>;
}

/// An in-memory [`Storage`] for tests, the simulator and benchmarks. Writes take effect
/// immediately. To simulate data loss, a test keeps an earlier clone.
#[derive(Clone, Debug, Default)]
pub struct MemStorage {
    hard_state: HardState,
    /// The configuration returned by `initial_state`.
    conf: ConfState,
    /// The latest snapshot, returned by `Storage::snapshot`.
    snapshot: Snapshot,
    /// The index and term of the entry just before the first stored entry.
    base: (u64, u64),
    entries: VecDeque<Entry>,
}

impl MemStorage {
    /// Creates an empty storage for a new group with the given voters.
    pub fn new(voters: impl IntoIterator<Item = u64>) -> MemStorage {
        MemStorage { conf: ConfState::of_voters(voters), ..MemStorage::default() }
    }

    /// Appends entries, replacing all stored entries from `entries[0].index` onwards. Entries that
    /// are already compacted are skipped.
    ///
    /// # Panics
    /// Panics if the entries would leave a gap in the log. A gap means that the driver has dropped
    /// a Ready.
    pub fn append(&mut self, entries: &[Entry]) {
        let first = self.first_index();
        let Some(start) = entries.iter().position(|entry| entry.index >= first) else { return };
        let entries = &entries[start..];
        let at = entries[0].index;
        assert!(at <= self.last_index() + 1, "log gap before index {at}");
        self.entries.truncate((at - first) as usize);
        self.entries.extend(entries.iter().cloned());
    }

    /// Like [`MemStorage::append`], but takes ownership of the entries to avoid cloning them.
    ///
    /// # Panics
    /// Panics if this would leave a gap in the log.
    pub fn append_owned(&mut self, entries: Vec<Entry>) {
        let Some(at) = entries.first().map(|entry| entry.index) else { return };
        let first = self.first_index();
        if at < first {
            return self.append(&entries);
        }
        assert!(at <= self.last_index() + 1, "log gap before index {at}");
        self.entries.truncate((at - first) as usize);
        self.entries.extend(entries);
    }

    /// Replaces the entire log with `snapshot`. Entries after the snapshot's index are discarded
    /// too.
    ///
    /// # Errors
    /// Returns `Compacted` and changes nothing if `snapshot` is not newer than the current
    /// snapshot.
    pub fn apply_snapshot(&mut self, snapshot: Snapshot) -> Result<(), StorageError> {
        let SnapshotMeta { index, term, .. } = snapshot.meta;
        if index <= self.snapshot.meta.index {
            return Err(StorageError::Compacted);
        }

        self.base = (index, term);
        self.entries.clear();
        self.conf = snapshot.meta.conf.clone();
        self.hard_state.commit = self.hard_state.commit.max(index);
        self.hard_state.term = self.hard_state.term.max(term);
        self.snapshot = snapshot;
        Ok(())
    }

    /// Stores `data` as the snapshot at `index` with configuration `conf`. The log is not
    /// compacted.
    ///
    /// # Errors
    /// Returns `Compacted` if the current snapshot is at least as new, and `Unavailable` if `index`
    /// is past the end of the log.
    pub fn create_snapshot(
        &mut self,
        index: u64,
        conf: ConfState,
        data: Bytes,
    ) -> Result<(), StorageError> {
        if index <= self.snapshot.meta.index {
            return Err(StorageError::Compacted);
        }
        let term = self.term(index)?;
        self.snapshot = Snapshot { meta: SnapshotMeta { index, term, conf }, data };
        Ok(())
    }

    /// Discards all entries up to and including `index`.
    ///
    /// # Errors
    /// Returns `Compacted` if `index` is already compacted, and `Unavailable` if it is past the end
    /// of the log.
    pub fn compact(&mut self, index: u64) -> Result<(), StorageError> {
        if index < self.first_index() {
            return Err(StorageError::Compacted);
        }
        let term = self.term(index)?;
        self.entries.drain(..=(index - self.first_index()) as usize);
        self.base = (index, term);
        Ok(())
    }

    /// Sets the hard state.
    pub fn set_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = hard_state;
    }

    /// Sets the configuration returned by `initial_state`.
    pub fn set_conf_state(&mut self, conf: ConfState) {
        self.conf = conf;
    }

    /// Returns the hard state.
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// Returns an iterator over the stored entries.
    pub fn log(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter()
    }
}

impl Storage for MemStorage {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        Ok((self.hard_state, self.conf.clone()))
    }

    fn entries(&self, low: u64, high: u64, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        let first = self.first_index();
        if low < first {
            return Err(StorageError::Compacted);
        }
        if high > self.last_index() + 1 || high <= low {
            return Err(StorageError::Unavailable);
        }

        let range = (low - first) as usize..(high - first) as usize;
        let count = count_within(self.entries.range(range.clone()), max_bytes);
        Ok(self.entries.range(range.start..range.start + count).cloned().collect())
    }

    fn term(&self, index: u64) -> Result<u64, StorageError> {
        let (base_index, base_term) = self.base;
        if index < base_index {
            return Err(StorageError::Compacted);
        }
        if index == base_index {
            return Ok(base_term);
        }
        let at = (index - base_index - 1) as usize;
        self.entries.get(at).map(|entry| entry.term).ok_or(StorageError::Unavailable)
    }

    fn first_index(&self) -> u64 {
        self.base.0 + 1
    }

    fn last_index(&self) -> u64 {
        self.base.0 + self.entries.len() as u64
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> Result<Snapshot, StorageError> {
        if self.snapshot.meta.index == 0 || self.snapshot.meta.index < request_index {
            return Err(StorageError::Unavailable);
        }
        Ok(self.snapshot.clone())
    }
}

/// Returns the number of leading entries whose total cost is at most `max_bytes`. The first entry
/// always counts, even if it exceeds the limit.
pub(crate) fn count_within<'a>(
    entries: impl Iterator<Item = &'a Entry>,
    max_bytes: usize,
) -> usize {
    let mut bytes = 0usize;
    let mut count = 0;
    for entry in entries {
        bytes = bytes.saturating_add(entry.cost());
        if count > 0 && bytes > max_bytes {
            break;
        }
        count += 1;
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::EntryKind;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { term, index, kind: EntryKind::Normal, data: Bytes::from_static(b"x") }
    }

    fn terms(storage: &MemStorage) -> Vec<u64> {
        storage.log().map(|entry| entry.term).collect()
    }

    #[test]
    fn append_overwrites_suffix_and_skips_compacted_entries() {
        let mut storage = MemStorage::new([1]);
        storage.append(&[entry(1, 1), entry(2, 1), entry(3, 1)]);
        storage.append(&[entry(2, 2)]);
        assert_eq!(terms(&storage), [1, 2]);
        storage.compact(1).unwrap();
        storage.append_owned(vec![entry(1, 1), entry(2, 2), entry(3, 3)]);
        assert_eq!(terms(&storage), [2, 3]);
        assert_eq!((storage.first_index(), storage.last_index()), (2, 3));
        assert_eq!(storage.term(1), Ok(1));
        assert_eq!(storage.term(0), Err(StorageError::Compacted));
        assert_eq!(storage.term(4), Err(StorageError::Unavailable));
    }

    #[test]
    #[should_panic(expected = "log gap before index 3")]
    fn append_panics_on_log_gap() {
        MemStorage::new([1]).append(&[entry(3, 1)]);
    }

    #[test]
    fn size_limit_allows_at_least_one_entry() {
        let mut storage = MemStorage::new([1]);
        storage.append(&[entry(1, 1), entry(2, 1), entry(3, 1)]);
        let cost = entry(1, 1).cost();
        for (bytes, count) in [(0, 1), (cost, 1), (2 * cost, 2), (2 * cost + 1, 2), (usize::MAX, 3)]
        {
            assert_eq!(storage.entries(1, 4, bytes).unwrap().len(), count, "{bytes} bytes");
        }
        assert_eq!(storage.entries(1, 5, 0), Err(StorageError::Unavailable));
        assert_eq!(storage.entries(0, 2, 0), Err(StorageError::Compacted));
    }

    #[test]
    fn stale_snapshot_is_rejected() {
        let mut storage = MemStorage::new([1]);
        let meta = SnapshotMeta { index: 5, term: 2, conf: ConfState::of_voters([1, 2]) };
        let snapshot = Snapshot { meta, data: Bytes::new() };
        storage.apply_snapshot(snapshot.clone()).unwrap();
        assert_eq!(storage.apply_snapshot(snapshot), Err(StorageError::Compacted));
        assert_eq!((storage.first_index(), storage.last_index(), storage.term(5)), (6, 5, Ok(2)));
        assert_eq!(storage.initial_state().unwrap().1.voters, [1, 2]);
    }
}
