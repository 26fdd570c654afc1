//! Persistent storage for a simulated node, built on the same Raft log that stores use.
//!
//! The entries and hard state are stored as one group in [`raft_log`]. A second group holds the
//! *checkpoint*: the state machine and the configuration at some applied index. Write batches are
//! atomic, so the checkpoint is always consistent with the log. Appended data is readable through
//! [`raft::Storage`] immediately, and the node decides when to fsync it.

use std::{cell::Cell, path::Path, sync::Arc};

use raft::{
    ConfState, Entry, EntryKind, HardState, MemStorage, Snapshot, SnapshotMeta, Storage,
    StorageError,
};
use raft_log::{LogBatch, LogEntry, RaftLog, RaftLogWriter};
use types::{
    Bytes,
    codec::{DecodeError, Reader, Writer},
};

use super::command::{INITIAL_POSITION, State};
use crate::world::Files;

/// The log group that holds the entries and the hard state.
const GROUP: u64 = 1;
/// The log group that holds the checkpoint as its state. It has no entries.
const CHECKPOINT: u64 = 2;

/// Returns log options with small segments, so that a run rotates through many segments.
fn options() -> raft_log::Options {
    raft_log::Options {
        segment_bytes: 16 << 10,
        cache_bytes: 4 << 10,
        purge_bytes: 64 << 10,
        spares_max: 1,
        grow_bytes: 4 << 10,
        ..raft_log::Options::default()
    }
}

/// The byte budget for log maintenance after each fsync.
const MAINTENANCE_BYTES: u64 = 16 << 10;

/// A node's Raft log on disk, with an in-memory copy that serves reads.
#[derive(Debug)]
pub(crate) struct DiskLog {
    memory: MemStorage,
    log: RaftLog,
    writer: RaftLogWriter,
    /// The minimum index of a requested snapshot, or 0 if none is requested. This field is a `Cell`
    /// because `Storage::snapshot` takes `&self`.
    requested_index: Cell<u64>,
}

impl DiskLog {
    /// Opens the log and restores the state machine from the last checkpoint. On an empty disk,
    /// bootstraps a group with `initial_voters`. If `initial_voters` is empty, the node starts
    /// uninitialised and waits for a snapshot.
    ///
    /// # Errors
    /// Returns an error if the disk fails or durable data is corrupt.
    pub(crate) fn open(files: &Files, initial_voters: &[u64]) -> Result<(DiskLog, State), String> {
        let fs = Arc::new(files.fs().clone());
        let opened = RaftLog::open(fs, Path::new("/raft"), &options());
        let (log, writer) = opened.map_err(|error| error.to_string())?;
        let mut disk_log =
            DiskLog { memory: MemStorage::default(), log, writer, requested_index: Cell::new(0) };
        let state = match disk_log.log.state(CHECKPOINT) {
            Some(checkpoint) => disk_log.restore(&checkpoint).map_err(|error| error.to_string())?,
            None => disk_log.bootstrap(initial_voters),
        };
        Ok((disk_log, state))
    }

    fn bootstrap(&mut self, initial_voters: &[u64]) -> State {
        if initial_voters.is_empty() {
            self.put_checkpoint(LogBatch::new(), &State::default(), &ConfState::default());
            return State::default();
        }
        let (index, term) = INITIAL_POSITION;
        let conf = ConfState::of_voters(initial_voters.iter().copied());
        let data = State::initial().encode();
        self.install(&Snapshot { meta: SnapshotMeta { index, term, conf }, data }, None)
    }

    fn restore(&mut self, checkpoint: &Bytes) -> Result<State, DecodeError> {
        let mut checkpoint = Reader::new(checkpoint);
        let meta = SnapshotMeta::decode(&mut checkpoint)?;
        let data = Bytes::copy_from_slice(checkpoint.bytes()?);
        let state = State::decode(&data)?;

        let bounds = self.log.bounds(GROUP).unwrap_or_default();
        let index = bounds.base_index;
        let term = bounds.base_term;
        let memory = &mut self.memory;
        if index > 0 {
            // Apply a placeholder snapshot to set the log's base index and term. If the checkpoint
            // is at a later index, the placeholder is replaced below.
            let meta = SnapshotMeta { index, term, ..meta.clone() };
            let result = memory.apply_snapshot(Snapshot { meta, data: data.clone() });
            result.expect("empty storage should accept any snapshot");
        }

        let entries = self.log.entries(GROUP, index + 1, bounds.last_index + 1, usize::MAX);
        let entries = entries.expect("log entries should be readable").into_iter().map(from_log);
        memory.append_owned(entries.collect());
        if index < state.applied {
            let snapshot = memory.create_snapshot(state.applied, meta.conf.clone(), data);
            snapshot.expect("checkpoint index should be within the log");
        }

        memory.set_conf_state(meta.conf);
        let hard_state =
            self.log.state(GROUP).expect("hard state should exist once there is a checkpoint");
        memory.set_hard_state(HardState::decode(&hard_state)?);
        Ok(state)
    }

    /// Appends a Ready's hard state and entries, without fsync.
    pub(crate) fn append(&mut self, hard_state: Option<HardState>, entries: Vec<Entry>) {
        let mut batch = LogBatch::new();
        if let Some(hard_state) = hard_state {
            self.memory.set_hard_state(hard_state);
            batch.put_state(GROUP, hard_state.encode());
        }
        batch.append(GROUP, entries.iter().map(to_log).collect());
        self.memory.append_owned(entries);
        self.submit(batch);
    }

    fn submit(&self, batch: LogBatch) {
        match self.log.append(batch) {
            // The log rejects all writes after a failed fsync. The next call to `sync` reports the
            // failure.
            Ok(_) | Err(raft_log::Error::Failed(_)) => {}
            Err(error) => panic!("log rejected a write batch from the core: {error}"),
        }
    }

    /// Makes all appended data durable. Returns false if the disk has failed or is full. After a
    /// failure, all later calls also return false.
    pub(crate) fn sync(&mut self) -> bool {
        let synced = self.writer.sync().and_then(|_| self.writer.maintain(MAINTENANCE_BYTES));
        synced.is_ok() && !self.log.statistics().is_waiting_for_space
    }

    /// Replaces the log and the checkpoint with a snapshot, and stores `hard_state` if it is given.
    /// Returns the snapshot's state.
    pub(crate) fn install(&mut self, snapshot: &Snapshot, hard_state: Option<HardState>) -> State {
        let SnapshotMeta { index, term, conf } = &snapshot.meta;
        let installed = self.memory.apply_snapshot(snapshot.clone());
        installed.expect("snapshot should be newer than the log");
        if let Some(hard_state) = hard_state {
            self.memory.set_hard_state(hard_state);
        }
        let state = State::decode(&snapshot.data).expect("snapshot should contain a valid state");
        let mut batch = LogBatch::new();
        batch.reset(GROUP, *index, *term);
        self.put_checkpoint(batch, &state, conf);
        state
    }

    /// Writes `state` as the checkpoint and compacts the log up to `compact_to`. `compact_to` must
    /// not exceed the applied index.
    pub(crate) fn checkpoint(&mut self, state: &State, conf: &ConfState, compact_to: u64) {
        self.offer_snapshot(state, conf);
        let mut batch = LogBatch::new();
        if self.memory.first_index() <= compact_to {
            self.memory.compact(compact_to).expect("applied entries should be in the log");
            batch.compact_to(GROUP, compact_to);
        }
        self.put_checkpoint(batch, state, conf);
    }

    fn put_checkpoint(&mut self, mut batch: LogBatch, state: &State, conf: &ConfState) {
        let mut hard_state = self.memory.hard_state();
        // Applied entries are committed, so raise the commit index to the applied index. The
        // checkpoint and the hard state are persisted atomically.
        hard_state.commit = hard_state.commit.max(state.applied);
        self.memory.set_hard_state(hard_state);
        self.memory.set_conf_state(conf.clone());
        let meta = SnapshotMeta { index: state.applied, term: state.term, conf: conf.clone() };
        let mut checkpoint = Writer::new();
        meta.encode_into(&mut checkpoint);
        checkpoint.bytes(&state.encode());
        batch.put_state(GROUP, hard_state.encode());
        batch.put_state(CHECKPOINT, checkpoint.finish().into());
        self.submit(batch);
    }

    /// Makes `state` the snapshot that is sent to followers, unless the current snapshot is at
    /// least as new.
    pub(crate) fn offer_snapshot(&mut self, state: &State, conf: &ConfState) {
        if self.memory.first_index() <= state.applied {
            // Ignore the error, because an existing snapshot at the same index is equivalent.
            let _ = self.memory.create_snapshot(state.applied, conf.clone(), state.encode());
        }
        self.requested_index.set(0);
    }

    /// Returns the minimum index of the requested snapshot, if there is a request.
    pub(crate) fn requested_snapshot(&self) -> Option<u64> {
        Some(self.requested_index.get()).filter(|index| *index > 0)
    }

    /// Returns the latest hard state, which may not be durable yet.
    pub(crate) fn hard_state(&self) -> HardState {
        self.memory.hard_state()
    }
}

impl Storage for DiskLog {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        self.memory.initial_state()
    }

    fn entries(&self, low: u64, high: u64, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        self.memory.entries(low, high, max_bytes)
    }

    fn term(&self, index: u64) -> Result<u64, StorageError> {
        self.memory.term(index)
    }

    fn first_index(&self) -> u64 {
        self.memory.first_index()
    }

    fn last_index(&self) -> u64 {
        self.memory.last_index()
    }

    fn snapshot(&self, request_index: u64, to: u64) -> Result<Snapshot, StorageError> {
        let snapshot = self.memory.snapshot(request_index, to);
        if snapshot.is_err() {
            self.requested_index.set(self.requested_index.get().max(request_index).max(1));
        }
        snapshot
    }
}

fn to_log(entry: &Entry) -> LogEntry {
    let Entry { term, index, kind, data } = entry.clone();
    LogEntry { term, index, kind: u8::from(kind == EntryKind::ConfChange), data }
}

fn from_log(entry: LogEntry) -> Entry {
    let LogEntry { term, index, kind, data } = entry;
    let kind = if kind == 0 { EntryKind::Normal } else { EntryKind::ConfChange };
    Entry { term, index, kind, data }
}
