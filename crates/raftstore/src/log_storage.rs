//! Implements `raft::Storage` for one region, on top of the store's shared Raft log.

use std::cell::RefCell;

use raft::{ConfState, Entry, EntryKind, HardState, Snapshot, StorageError};
use raft_log::{LogEntry, RaftLog};
use types::RegionId;

use crate::{
    command::Payload,
    error::Error,
    state::{ApplyState, FIRST_TERM},
    store::hard_state,
};

/// The entry kind tags stored in the log.
const NORMAL: u8 = 0;
const CONF_CHANGE: u8 = 1;

/// The Raft storage of one region.
#[derive(Debug)]
pub(crate) struct LogStorage {
    region: RegionId,
    log: RaftLog,
    /// `None` while nothing is pending, to save memory on a store with many peers.
    pending: RefCell<Option<Box<Pending>>>,
}

/// What the store and Raft have yet to take from each other.
#[derive(Debug, Default, PartialEq)]
struct Pending {
    /// The initial hard state and configuration.
    initial: Option<(HardState, ConfState)>,
    /// The generated snapshot that Raft sends with its next Ready.
    snapshot: Option<Snapshot>,
    /// The IDs of the peers for which Raft has requested a snapshot in vain.
    requests: Vec<u64>,
    /// The uncached entries that Raft has asked for.
    missed: Vec<EntryRange>,
    /// Runs of entries that the driver has read from disk for the next Ready.
    fetched: Vec<Vec<LogEntry>>,
}

/// The arguments of a read of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryRange {
    pub(crate) low: u64,
    pub(crate) high: u64,
    pub(crate) max_bytes: usize,
}

impl LogStorage {
    /// Opens the storage of `region`. `conf` is the region's configuration at the applied index
    /// `applied`.
    pub(crate) fn open(
        log: RaftLog,
        region: RegionId,
        conf: ConfState,
        applied: u64,
    ) -> Result<LogStorage, Error> {
        let mut hard_state = hard_state(&log, region)?.unwrap_or_default();
        if conf != ConfState::default() {
            hard_state.term = hard_state.term.max(FIRST_TERM);
        }
        // Applied entries are committed. The stored commit index can be lower than the applied
        // index, because a hard state update that only changes the commit index is never fsynced.
        hard_state.commit = hard_state.commit.max(applied);

        let pending = Pending { initial: Some((hard_state, conf)), ..Pending::default() };
        Ok(LogStorage { region, log, pending: RefCell::new(Some(Box::new(pending))) })
    }

    /// Takes one part of the pending state, and frees that state if nothing is left.
    #[inline]
    fn take<T: Default>(&self, part: impl FnOnce(&mut Pending) -> &mut T) -> T {
        let mut slot = self.pending.borrow_mut();
        let Some(pending) = slot.as_deref_mut() else { return T::default() };
        let taken = std::mem::take(part(pending));
        if *pending == Pending::default() {
            *slot = None;
        }
        taken
    }

    /// Returns and clears the IDs of the peers for which Raft has requested a snapshot.
    #[inline]
    pub(crate) fn take_requests(&self) -> Vec<u64> {
        self.take(|pending| &mut pending.requests)
    }

    /// Drops the fetched entries, and returns the uncached entries that Raft has asked for.
    #[inline]
    pub(crate) fn take_missed(&self) -> Vec<EntryRange> {
        self.take(|pending| {
            pending.fetched = Vec::new();
            &mut pending.missed
        })
    }

    /// Provides entries to Raft until the next call to [`LogStorage::take_missed`].
    pub(crate) fn set_fetched(&self, fetched: Vec<Vec<LogEntry>>) {
        self.pending.borrow_mut().get_or_insert_default().fetched = fetched;
    }

    /// Returns whether a run of fetched entries starts at `index`.
    pub(crate) fn has_fetched(&self, index: u64) -> bool {
        self.pending
            .borrow()
            .iter()
            .flat_map(|pending| &pending.fetched)
            .any(|run| run[0].index == index)
    }

    /// Returns the start of `range` if it has been fetched, and otherwise records a miss.
    #[cold]
    fn fetched(&self, range: EntryRange) -> Option<Vec<LogEntry>> {
        let mut pending = self.pending.borrow_mut();
        let pending = pending.get_or_insert_default();

        // Another leader may have replaced entries during the fetch. They then have a new term.
        let is_current = |entry: &LogEntry| {
            self.log.term(self.region.0, entry.index).is_ok_and(|term| term == entry.term)
        };
        let is_usable =
            |run: &&Vec<LogEntry>| run[0].index == range.low && run.last().is_some_and(is_current);
        let Some(run) = pending.fetched.iter().find(is_usable) else {
            if pending.missed.iter().all(|missed| missed.low != range.low) {
                pending.missed.push(range);
            }
            return None;
        };

        let mut bytes = 0;
        let fits = |entry: &&LogEntry| {
            bytes += entry.data.len() + RaftLog::ENTRY_OVERHEAD;
            entry.index == range.low || (entry.index < range.high && bytes <= range.max_bytes)
        };
        Some(run.iter().take_while(fits).cloned().collect())
    }

    /// Provides a generated snapshot to Raft.
    pub(crate) fn set_snapshot(&self, snapshot: Snapshot) {
        self.pending.borrow_mut().get_or_insert_default().snapshot = Some(snapshot);
    }

    /// Returns whether a generated snapshot is available.
    pub(crate) fn has_snapshot(&self) -> bool {
        self.pending.borrow().as_ref().is_some_and(|pending| pending.snapshot.is_some())
    }

    /// Drops the current snapshot and returns its log position. This is required when the region
    /// changes, because the old snapshot may overlap regions that the receiver already has.
    #[inline]
    pub(crate) fn drop_snapshot(&self) -> Option<ApplyState> {
        if !self.has_snapshot() {
            return None;
        }
        self.take(|pending| &mut pending.snapshot).map(|previous| snapshot_position(&previous))
    }
}

fn snapshot_position(snapshot: &Snapshot) -> ApplyState {
    ApplyState { index: snapshot.meta.index, term: snapshot.meta.term }
}

/// Returns the state machine command in a log entry, if it has one. The command may have been
/// rejected when the entry was applied.
pub fn logged_command(entry: &LogEntry) -> Option<types::Bytes> {
    let command = Payload::command_of(&entry.data).filter(|_| entry.kind == NORMAL)?;
    Some(entry.data.slice_ref(command))
}

/// Converts a Raft entry to its representation in the log.
#[inline]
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
            return Err(StorageError::Failed(format!(
                "log entry {} has unknown kind {kind}",
                entry.index
            )));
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
        Ok(self.take(|pending| &mut pending.initial).unwrap_or_default())
    }

    fn entries(&self, low: u64, high: u64, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        // Only a peer that starts with a log gets here. After the store's own start, that takes a
        // failed installation or an unsafe recovery.
        let entries =
            runtime::blocking::allow(|| self.log.entries(self.region.0, low, high, max_bytes));
        entries.map_err(storage_error)?.into_iter().map(from_log).collect()
    }

    fn try_entries(
        &self,
        low: u64,
        high: u64,
        max_bytes: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        let cached =
            self.log.cached_entries(self.region.0, low, high, max_bytes).map_err(storage_error)?;
        let entries = cached.or_else(|| self.fetched(EntryRange { low, high, max_bytes }));
        entries.map(|entries| entries.into_iter().map(from_log).collect()).transpose()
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

    /// Returns the current snapshot, or requests a new one. A snapshot taken before `to` joined the
    /// region is unusable, because its configuration does not include `to`.
    fn snapshot(&self, request_index: u64, to: u64) -> Result<Snapshot, StorageError> {
        let mut pending = self.pending.borrow_mut();
        let pending = pending.get_or_insert_default();
        if let Some(snapshot) = &pending.snapshot
            && request_index <= snapshot.meta.index
            && snapshot.meta.conf.contains(to)
        {
            return Ok(Snapshot::clone(snapshot));
        }
        pending.requests.push(to);
        Err(StorageError::Unavailable)
    }
}
