//! A simulated machine with a Raft node, the durable copy of the node's log, and a state machine.
//! Updates to the state machine are durable immediately.

use std::collections::VecDeque;

use raft::{ConfState, Entry, HardState, MemStorage, Snapshot, SnapshotMeta};
use runtime::Rng;

use super::{
    checker::{BASE_INDEX, BASE_TERM},
    node::{AnyMessage, AnyNode, Kind, Settings, Work},
    values::{bytes_to_number, number_to_bytes},
};

/// A machine, which may be running or stopped.
pub(crate) struct Machine {
    pub(crate) id: u64,
    pub(crate) kind: Kind,
    settings: Settings,
    pub(crate) node: Option<AnyNode>,
    /// Incremented on every start and stop, to invalidate events that were scheduled earlier.
    pub(crate) incarnation: u64,
    durable: MemStorage,
    /// The applied index. `conf` and `state` hold the configuration and state at that index.
    pub(crate) applied: u64,
    pub(crate) conf: ConfState,
    pub(crate) state: u64,
    pub(crate) writes: VecDeque<Write>,
    pub(crate) to_apply: VecDeque<Entry>,
    /// The implementation that sent the latest snapshot to this node.
    pub(crate) snapshot_from: Option<Kind>,
    /// The implementation and term of the leader that last sent `TimeoutNow` to this node.
    pub(crate) transfer_from: Option<(Kind, u64)>,
}

/// A write that is not yet durable.
pub(crate) struct Write {
    pub(crate) due: u64,
    work: Work,
}

/// The effects of a write that has become durable.
pub(crate) struct Synced {
    pub(crate) hard_state: Option<HardState>,
    pub(crate) restored: Option<SnapshotMeta>,
    pub(crate) messages: Vec<AnyMessage>,
}

impl Machine {
    /// Creates a machine for an initial member of the group. If `conf` is empty, the node starts
    /// uninitialised instead.
    pub(crate) fn new(id: u64, kind: Kind, settings: Settings, conf: &ConfState) -> Machine {
        let mut durable = MemStorage::default();
        let mut applied = 0;
        if !conf.voters.is_empty() {
            applied = BASE_INDEX;
            let meta = SnapshotMeta { index: BASE_INDEX, term: BASE_TERM, conf: conf.clone() };
            let snapshot = Snapshot { meta, data: number_to_bytes(0) };
            durable.apply_snapshot(snapshot).expect("empty storage should accept a snapshot");
        }

        Machine {
            id,
            kind,
            settings,
            node: None,
            incarnation: 0,
            durable,
            applied,
            conf: conf.clone(),
            state: 0,
            writes: VecDeque::new(),
            to_apply: VecDeque::new(),
            snapshot_from: None,
            transfer_from: None,
        }
    }

    /// Starts the node from its durable state.
    pub(crate) fn start(&mut self, rng: Rng) {
        assert!(self.node.is_none(), "node is already running");
        self.incarnation += 1;
        let mut log = self.durable.clone();
        log.set_conf_state(self.conf.clone());
        self.node = Some(AnyNode::start(self.kind, self.id, self.settings, log, self.applied, rng));
        self.refresh_snapshot();
    }

    /// Crashes the node, discarding all state that is not durable.
    pub(crate) fn stop(&mut self) {
        self.node = None;
        self.incarnation += 1;
        self.writes.clear();
        self.to_apply.clear();
        self.transfer_from = None;
    }

    /// Queues a write that becomes durable at `due`.
    pub(crate) fn queue_write(&mut self, due: u64, work: Work) {
        self.writes.push_back(Write { due, work });
    }

    /// Makes the oldest pending write durable and notifies the node.
    pub(crate) fn synced(&mut self) -> Synced {
        let Write { work, .. } = self.writes.pop_front().expect("a write should be pending");
        work.write(&mut self.durable);
        let mut restored = None;
        if let Some(snapshot) = &work.snapshot {
            self.applied = snapshot.meta.index;
            self.conf = snapshot.meta.conf.clone();
            self.state = bytes_to_number(&snapshot.data);
            restored = Some(snapshot.meta.clone());
        }
        let index = restored.as_ref().map_or(0, |meta| meta.index);
        if let Some(node) = &mut self.node {
            node.persisted(work.number, index);
        }
        Synced { hard_state: work.hard_state, restored, messages: work.messages_after_sync }
    }

    /// Records an applied entry. `conf` is the new configuration if the entry was a conf change.
    pub(crate) fn record_applied(&mut self, entry: &Entry, state: u64, conf: Option<ConfState>) {
        assert_eq!(entry.index, self.applied + 1, "node {} should apply entries in order", self.id);
        self.applied = entry.index;
        self.state = state;
        self.conf = conf.unwrap_or_else(|| self.conf.clone());
    }

    /// Updates the snapshot that the node serves to the current applied state.
    pub(crate) fn refresh_snapshot(&mut self) {
        let conf = self.conf.clone();
        let data = number_to_bytes(self.state);
        if let Some(node) = &mut self.node
            && self.applied > 0
        {
            // Ignore the error that is returned if the snapshot is already current.
            let _ = node.disk_mut().log.create_snapshot(self.applied, conf, data);
        }
    }

    /// Compacts the log down to the last `keep` applied entries. Does nothing unless that would
    /// remove more than `keep` entries.
    pub(crate) fn compact(&mut self, keep: u64) {
        let Some(node) = &mut self.node else { return };
        let index = self.applied.saturating_sub(keep);
        let first = raft::Storage::first_index(node.disk());
        if first + keep < index {
            node.disk_mut().log.compact(index).expect("applied entries should be in the log");
            // Ignore errors, because a snapshot may already have truncated the durable log further.
            let _ = self.durable.compact(index);
        }
    }
}
