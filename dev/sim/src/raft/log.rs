//! What a simulated node keeps: the log that stores keep, with the state machine beside it.
//!
//! Entries and hard state are those of one group in [`raft_log`]. A *checkpoint*, the state machine at an applied index
//! with the members as of there, lies beside them: batches take effect as a whole, so that it always fits the log. What is
//! handed over is readable at once through [`raft::Storage`]; the node says when the disk has to have it.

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

use super::command::{FOUNDED, State};
use crate::world::Files;

/// The log of the group, with its hard state.
const GROUP: u64 = 1;
/// The checkpoint, as the state of a log without entries.
const CHECKPOINT: u64 = 2;

/// Small segments, so that runs see many of them.
const OPTIONS: raft_log::Options = raft_log::Options {
    segment_bytes: 16 << 10,
    cache_bytes: 4 << 10,
    purge_bytes: 64 << 10,
    spares_max: 1,
    grow_bytes: 4 << 10,
};

/// Bytes of housekeeping after a sync.
const HOUSEKEEPING: u64 = 16 << 10;

/// The log of a node.
#[derive(Debug)]
pub(crate) struct DiskLog {
    memory: MemStorage,
    log: RaftLog,
    writer: RaftLogWriter,
    /// A snapshot of at least this index is wanted by somebody. Set through a shared reference.
    wanted: Cell<u64>,
}

impl DiskLog {
    /// Reads what lies on a disk, and the state machine as of the last checkpoint. On a new disk a group begins with
    /// `first_voters`; without any, the node waits to be told everything.
    ///
    /// # Errors
    /// The disk fails, or something that was durable is damaged.
    pub(crate) fn open(files: &Files, first_voters: &[u64]) -> Result<(DiskLog, State), String> {
        let fs = Arc::new(files.fs().clone());
        let opened = RaftLog::open(fs, Path::new("/raft"), &OPTIONS);
        let (log, writer) = opened.map_err(|error| error.to_string())?;
        let mut found =
            DiskLog { memory: MemStorage::default(), log, writer, wanted: Cell::new(0) };
        let state = match found.log.state(CHECKPOINT) {
            Some(checkpoint) => found.restore(&checkpoint).map_err(|error| error.to_string())?,
            None => found.begin(first_voters),
        };
        Ok((found, state))
    }

    fn begin(&mut self, first_voters: &[u64]) -> State {
        if first_voters.is_empty() {
            self.put_checkpoint(LogBatch::new(), &State::default(), &ConfState::default());
            return State::default();
        }
        let (index, term) = FOUNDED;
        let conf = ConfState::of_voters(first_voters.iter().copied());
        let data = State::founding().encode();
        self.install(&Snapshot { meta: SnapshotMeta { index, term, conf }, data }, None)
    }

    fn restore(&mut self, checkpoint: &Bytes) -> Result<State, DecodeError> {
        let mut checkpoint = Reader::new(checkpoint);
        let meta = SnapshotMeta::decode(&mut checkpoint)?;
        let data = Bytes::copy_from_slice(checkpoint.bytes()?);
        let state = State::decode(&data)?;
        let bounds = self.log.bounds(GROUP).unwrap_or_default();
        let (index, term) = (bounds.base_index, bounds.base_term);
        let memory = &mut self.memory;
        if 0 < index {
            // The place before the log. If the state is not of there, it becomes the snapshot below.
            let meta = SnapshotMeta { index, term, ..meta.clone() };
            let before = memory.apply_snapshot(Snapshot { meta, data: data.clone() });
            before.expect("an empty storage takes every snapshot");
        }
        let entries = self.log.entries(GROUP, index + 1, bounds.last_index + 1, usize::MAX);
        let entries = entries.expect("a simulated disk can be read").into_iter().map(from_log);
        memory.append_owned(entries.collect());
        if index < state.applied {
            let snapshot = memory.create_snapshot(state.applied, meta.conf.clone(), data);
            snapshot.expect("the state lies within the log");
        }
        memory.set_conf_state(meta.conf);
        let hard_state = self.log.state(GROUP).expect("it comes with the first checkpoint");
        memory.set_hard_state(HardState::decode(&hard_state)?);
        Ok(state)
    }

    /// Takes over part 1 of a Ready.
    pub(crate) fn append(&mut self, hard_state: Option<HardState>, entries: Vec<Entry>) {
        let mut batch = LogBatch::new();
        if let Some(hard_state) = hard_state {
            self.memory.set_hard_state(hard_state);
            batch.put_state(GROUP, hard_state.encode());
        }
        batch.append(GROUP, entries.iter().map(to_log).collect());
        self.memory.append_owned(entries);
        self.hand_over(batch);
    }

    fn hand_over(&self, batch: LogBatch) {
        match self.log.append(batch) {
            // After a failed sync the log takes nothing more. Whoever waits for the next one hears of that.
            Ok(_) | Err(raft_log::Error::Failed(_)) => {}
            Err(error) => panic!("a core does not hand over what makes no sense: {error}"),
        }
    }

    /// Makes everything durable that was handed over. Returns whether the disk still works; once it does not, it never does.
    pub(crate) fn sync(&mut self) -> bool {
        self.writer.sync().and_then(|_| self.writer.maintain(HOUSEKEEPING)).is_ok()
    }

    /// Replaces log and state by a snapshot, with the hard state as of then. Returns the state.
    pub(crate) fn install(&mut self, snapshot: &Snapshot, hard_state: Option<HardState>) -> State {
        let SnapshotMeta { index, term, conf } = &snapshot.meta;
        let installed = self.memory.apply_snapshot(snapshot.clone());
        installed.expect("the core installs only what is newer than all it has");
        if let Some(hard_state) = hard_state {
            self.memory.set_hard_state(hard_state);
        }
        let state = State::decode(&snapshot.data).expect("a snapshot is what somebody has encoded");
        let mut batch = LogBatch::new();
        batch.reset(GROUP, *index, *term);
        self.put_checkpoint(batch, &state, conf);
        state
    }

    /// Makes `state` the checkpoint, and forgets the entries up to `compact_to`, which is not beyond it.
    pub(crate) fn checkpoint(&mut self, state: &State, conf: &ConfState, compact_to: u64) {
        self.offer_snapshot(state, conf);
        let mut batch = LogBatch::new();
        if self.memory.first_index() <= compact_to {
            self.memory.compact(compact_to).expect("what is applied is in the log");
            batch.compact_to(GROUP, compact_to);
        }
        self.put_checkpoint(batch, state, conf);
    }

    fn put_checkpoint(&mut self, mut batch: LogBatch, state: &State, conf: &ConfState) {
        let mut hard_state = self.memory.hard_state();
        // What is applied is committed; the state and the hard state become durable together.
        hard_state.commit = hard_state.commit.max(state.applied);
        self.memory.set_hard_state(hard_state);
        self.memory.set_conf_state(conf.clone());
        let meta = SnapshotMeta { index: state.applied, term: state.term, conf: conf.clone() };
        let mut checkpoint = Writer::new();
        meta.encode_into(&mut checkpoint);
        checkpoint.bytes(&state.encode());
        batch.put_state(GROUP, hard_state.encode());
        batch.put_state(CHECKPOINT, checkpoint.finish().into());
        self.hand_over(batch);
    }

    /// Makes `state` the snapshot that followers get, if it is newer.
    pub(crate) fn offer_snapshot(&mut self, state: &State, conf: &ConfState) {
        if self.memory.first_index() <= state.applied {
            // A snapshot at the same index is as good.
            let _ = self.memory.create_snapshot(state.applied, conf.clone(), state.encode());
        }
        self.wanted.set(0);
    }

    /// The index that a wanted snapshot has to cover, if one is wanted.
    pub(crate) fn wanted_snapshot(&self) -> Option<u64> {
        Some(self.wanted.get()).filter(|index| *index > 0)
    }

    /// The hard state as it was handed over last.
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
            self.wanted.set(self.wanted.get().max(request_index).max(1));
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
