//! A member's in-memory Raft log, which keeps the entries that followers may still need.

use std::cell::Cell;

use raft::{
    ConfState, Entry, HardState, MemStorage, Snapshot, SnapshotMeta, Storage, StorageError,
};

use crate::storage::{GroupLog, Write};

/// The Raft node's log storage. `task.rs` persists the same data to the member's files.
#[derive(Debug)]
pub(super) struct Log {
    entries: MemStorage,
    /// The total size of the entries in bytes.
    bytes: usize,
    /// A snapshot for followers that need compacted entries.
    snapshot: Option<Snapshot>,
    /// Whether a follower needs a snapshot that is newer than the cached snapshot.
    snapshot_requested: Cell<bool>,
}

impl Log {
    pub(super) fn new(persisted: GroupLog) -> Log {
        let GroupLog { base, hard_state, entries } = persisted;
        let mut log = Log {
            entries: MemStorage::default(),
            bytes: 0,
            snapshot: None,
            snapshot_requested: Cell::new(false),
        };
        if base.index > 0 {
            log.reset_to_snapshot(base);
        }
        log.entries.set_hard_state(hard_state);
        log.append(entries);
        log
    }

    /// Discards all entries and restarts the log after the given snapshot.
    pub(super) fn reset_to_snapshot(&mut self, meta: SnapshotMeta) {
        let applied = self.entries.apply_snapshot(Snapshot { meta, data: Default::default() });
        applied.expect("an installed snapshot should be newer than the log");
        self.bytes = 0;
        self.snapshot = None;
    }

    pub(super) fn set_hard_state(&mut self, hard_state: HardState) {
        self.entries.set_hard_state(hard_state);
    }

    /// Appends entries, replacing all existing entries at or after the index of the first new
    /// entry.
    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first().map(|entry| entry.index) else { return };
        if first <= self.entries.last_index() {
            let replaced = self.entries.log().filter(|entry| entry.index >= first);
            self.bytes -= replaced.map(Entry::cost).sum::<usize>();
        }
        self.bytes += entries.iter().map(Entry::cost).sum::<usize>();
        self.entries.append_owned(entries);
    }

    /// Returns the hard state and all entries after `index`, for writing to disk.
    pub(super) fn after(&self, index: u64) -> Write {
        let entries = self.entries.log().filter(|entry| entry.index > index);
        Write { hard_state: self.entries.hard_state(), entries: entries.cloned().collect() }
    }

    /// Drops the oldest entries until at most `retained_bytes` bytes remain. Entries after `index`
    /// are never dropped.
    pub(super) fn compact(&mut self, index: u64, retained_bytes: usize) {
        if self.bytes <= retained_bytes {
            return;
        }

        let mut remaining = self.bytes;
        let mut last = 0;
        for entry in self.entries.log().take_while(|entry| entry.index <= index) {
            if remaining <= retained_bytes {
                break;
            }
            remaining -= entry.cost();
            last = entry.index;
        }

        if last > 0 {
            self.entries.compact(last).expect("the compaction index should be in the log");
            self.bytes = remaining;
        }
    }

    /// Returns whether a follower needs a snapshot that is not available yet.
    pub(super) fn is_snapshot_requested(&self) -> bool {
        self.snapshot_requested.get()
    }

    /// Returns and clears the pending snapshot request.
    pub(super) fn take_snapshot_request(&self) -> bool {
        self.snapshot_requested.take()
    }

    pub(super) fn cache_snapshot(&mut self, snapshot: Snapshot) {
        self.snapshot = Some(snapshot);
    }

    /// Returns the index of the cached snapshot, if any.
    pub(super) fn snapshot_index(&self) -> Option<u64> {
        self.snapshot.as_ref().map(|snapshot| snapshot.meta.index)
    }

    /// Drops the cached snapshot once no follower needs it.
    pub(super) fn drop_snapshot(&mut self) {
        self.snapshot = None;
    }
}

impl Storage for Log {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        self.entries.initial_state()
    }

    fn entries(&self, low: u64, high: u64, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        self.entries.entries(low, high, max_bytes)
    }

    fn term(&self, index: u64) -> Result<u64, StorageError> {
        self.entries.term(index)
    }

    fn first_index(&self) -> u64 {
        self.entries.first_index()
    }

    fn last_index(&self) -> u64 {
        self.entries.last_index()
    }

    /// Returns the cached snapshot, or requests a new snapshot if the cached one is unusable. A
    /// snapshot taken before member `to` joined is unusable, because its membership does not
    /// include `to`.
    fn snapshot(&self, request_index: u64, to: u64) -> Result<Snapshot, StorageError> {
        let is_usable = |snapshot: &&Snapshot| {
            snapshot.meta.index >= request_index && snapshot.meta.conf.contains(to)
        };
        match self.snapshot.as_ref().filter(is_usable) {
            Some(snapshot) => Ok(snapshot.clone()),
            None => {
                self.snapshot_requested.set(true);
                Err(StorageError::Unavailable)
            }
        }
    }
}
