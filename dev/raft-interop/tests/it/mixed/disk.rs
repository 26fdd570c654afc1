//! Log storage for both implementations. The data is stored in our types and converted when raft-rs
//! reads it.
//!
//! Writes are visible to the node immediately. The machine keeps a separate copy that holds only
//! the durable data.

use std::cell::Cell;

use raft::{ConfState, Entry, HardState, MemStorage, Snapshot, Storage, StorageError};
use raft_rs::{Error as TheirError, StorageError as TheirStorageError, eraftpb as pb};

use super::values::{conf_to_theirs, entry_to_theirs, hard_state_to_theirs, snapshot_to_theirs};

/// A node's log storage.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    pub(crate) log: MemStorage,
    /// The number of upcoming snapshot requests that fail as temporarily unavailable.
    pub(crate) late_snapshots: Cell<u32>,
}

impl Disk {
    pub(crate) fn new(log: MemStorage) -> Disk {
        Disk { log, late_snapshots: Cell::new(0) }
    }
}

impl Storage for Disk {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        self.log.initial_state()
    }

    fn entries(&self, low: u64, high: u64, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        self.log.entries(low, high, max_bytes)
    }

    fn term(&self, index: u64) -> Result<u64, StorageError> {
        self.log.term(index)
    }

    fn first_index(&self) -> u64 {
        self.log.first_index()
    }

    fn last_index(&self) -> u64 {
        self.log.last_index()
    }

    fn snapshot(&self, request_index: u64, to: u64) -> Result<Snapshot, StorageError> {
        if let Some(remaining) = self.late_snapshots.get().checked_sub(1) {
            self.late_snapshots.set(remaining);
            return Err(StorageError::Unavailable);
        }
        self.log.snapshot(request_index, to)
    }
}

impl raft_rs::Storage for Disk {
    fn initial_state(&self) -> raft_rs::Result<raft_rs::RaftState> {
        let (hard_state, conf) = self.log.initial_state().map_err(to_their_error)?;
        Ok(raft_rs::RaftState::new(hard_state_to_theirs(hard_state), conf_to_theirs(&conf)))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: raft_rs::GetEntriesContext,
    ) -> raft_rs::Result<Vec<pb::Entry>> {
        let max_bytes = max_size.into().map_or(usize::MAX, |max| max as usize);
        let entries = self.log.entries(low, high, max_bytes).map_err(to_their_error)?;
        Ok(entries.iter().map(entry_to_theirs).collect())
    }

    fn term(&self, index: u64) -> raft_rs::Result<u64> {
        self.log.term(index).map_err(to_their_error)
    }

    fn first_index(&self) -> raft_rs::Result<u64> {
        Ok(self.log.first_index())
    }

    fn last_index(&self) -> raft_rs::Result<u64> {
        Ok(self.log.last_index())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft_rs::Result<pb::Snapshot> {
        match Storage::snapshot(self, request_index, to) {
            Ok(snapshot) => Ok(snapshot_to_theirs(&snapshot)),
            Err(_) => Err(TheirError::Store(TheirStorageError::SnapshotTemporarilyUnavailable)),
        }
    }
}

fn to_their_error(error: StorageError) -> TheirError {
    TheirError::Store(match error {
        StorageError::Compacted => TheirStorageError::Compacted,
        StorageError::Unavailable => TheirStorageError::Unavailable,
        StorageError::Failed(reason) => TheirStorageError::Other(reason.into()),
    })
}
