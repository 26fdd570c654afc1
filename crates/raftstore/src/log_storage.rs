//! What a region's Raft core reads of its past: the store's log, and what was found in the engine at the start.

use std::cell::{Cell, RefCell};

use raft::{ConfState, Entry, EntryKind, HardState, Snapshot, StorageError};
use raft_log::{LogEntry, RaftLog};
use types::RegionId;

use crate::{
    error::Error,
    state::{ApplyState, FIRST_TERM},
};

/// Kinds of entries in the log.
const NORMAL: u8 = 0;
const CONF_CHANGE: u8 = 1;

/// The log of one region.
#[derive(Debug)]
pub(crate) struct LogStorage {
    region: RegionId,
    log: RaftLog,
    /// The state at the start, until somebody has asked: a store has many of these.
    initial: RefCell<Option<Box<(HardState, ConfState)>>>,
    /// The newest snapshot that was made, until the log is compacted beyond it.
    snapshot: RefCell<Option<Box<Snapshot>>>,
    /// Somebody needs a snapshot that stands at this index or later.
    wanted: Cell<Option<u64>>,
    /// Somebody has taken the snapshot.
    is_used: Cell<bool>,
}

impl LogStorage {
    /// The log of `region`, whose members are `conf` as of the applied entry `applied`.
    pub(crate) fn open(
        log: RaftLog,
        region: RegionId,
        conf: ConfState,
        applied: u64,
    ) -> Result<LogStorage, Error> {
        let mut hard_state = match log.state(region.0) {
            Some(bytes) => {
                HardState::decode(&bytes).map_err(|error| Error::damaged(region, error))?
            }
            None => HardState::default(),
        };
        if conf != ConfState::default() {
            hard_state.term = hard_state.term.max(FIRST_TERM);
        }
        // What was applied was committed, though the log may not have heard of it: that alone is never synced.
        hard_state.commit = hard_state.commit.max(applied);
        let initial = RefCell::new(Some(Box::new((hard_state, conf))));
        let (snapshot, wanted, is_used) = (RefCell::default(), Cell::default(), Cell::default());
        Ok(LogStorage { region, log, initial, snapshot, wanted, is_used })
    }

    /// At which index, at least, a snapshot is wanted. Told once.
    pub(crate) fn take_wanted(&self) -> Option<u64> {
        self.wanted.take()
    }

    /// A snapshot was made. Returns where the one stood that it replaces.
    pub(crate) fn keep_snapshot(&self, snapshot: Snapshot) -> Option<ApplyState> {
        self.snapshot.borrow_mut().replace(Box::new(snapshot)).map(|before| stands_at(&before))
    }

    /// Whether there is one.
    pub(crate) fn has_snapshot(&self) -> bool {
        self.snapshot.borrow().is_some()
    }

    /// Whether somebody has taken it since this was asked.
    pub(crate) fn take_used(&self) -> bool {
        self.is_used.take()
    }

    /// The region has changed: an older snapshot may have keys that are in other regions now, which those who need it
    /// have already. Returns where it stood.
    pub(crate) fn drop_snapshot(&self) -> Option<ApplyState> {
        self.snapshot.borrow_mut().take().map(|before| stands_at(&before))
    }
}

fn stands_at(snapshot: &Snapshot) -> ApplyState {
    ApplyState { index: snapshot.meta.index, term: snapshot.meta.term }
}

/// An entry as it lies in the log.
pub(crate) fn to_log(entry: Entry) -> LogEntry {
    let kind = match entry.kind {
        EntryKind::Normal => NORMAL,
        EntryKind::ConfChange => CONF_CHANGE,
    };
    LogEntry { term: entry.term, index: entry.index, kind, data: entry.data }
}

pub(crate) fn from_log(entry: LogEntry) -> Result<Entry, StorageError> {
    let kind = match entry.kind {
        NORMAL => EntryKind::Normal,
        CONF_CHANGE => EntryKind::ConfChange,
        kind => {
            return Err(StorageError::Failed(format!("entry {} is of kind {kind}", entry.index)));
        }
    };
    Ok(Entry { term: entry.term, index: entry.index, kind, data: entry.data })
}

fn storage_error(error: raft_log::Error) -> StorageError {
    match error {
        raft_log::Error::Compacted { .. } => StorageError::Compacted,
        raft_log::Error::Unavailable { .. } => StorageError::Unavailable,
        other => StorageError::Failed(other.to_string()),
    }
}

impl raft::Storage for LogStorage {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        Ok(*self.initial.take().unwrap_or_default())
    }

    fn entries(&self, low: u64, high: u64, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        let entries =
            self.log.entries(self.region.0, low, high, max_bytes).map_err(storage_error)?;
        entries.into_iter().map(from_log).collect()
    }

    fn term(&self, index: u64) -> Result<u64, StorageError> {
        self.log.term(self.region.0, index).map_err(storage_error)
    }

    fn first_index(&self) -> u64 {
        self.log.bounds(self.region.0).map_or(0, |bounds| bounds.base_index) + 1
    }

    fn last_index(&self) -> u64 {
        self.log.bounds(self.region.0).map_or(0, |bounds| bounds.last_index)
    }

    /// A snapshot from before `to` was a member is of no use to it: it would not know itself.
    fn snapshot(&self, request_index: u64, to: u64) -> Result<Snapshot, StorageError> {
        if let Some(snapshot) = &*self.snapshot.borrow()
            && request_index <= snapshot.meta.index
            && snapshot.meta.conf.contains(to)
        {
            self.is_used.set(true);
            return Ok(Snapshot::clone(snapshot));
        }
        self.wanted.set(Some(request_index));
        Err(StorageError::Unavailable)
    }
}
