//! A common interface for nodes of both implementations. A node's Ready is returned as [`Work`],
//! which uses our types for everything except messages.

use raft::{
    ConfChange, ConfState, Config, Entry, EntryKind, Error, HardState, MemStorage, Message, Node,
    RoleKind, Snapshot, SnapshotStatus,
};
use raft_rs::{
    Config as TheirConfig, INVALID_ID, RawNode, SnapshotStatus as TheirSnapshotStatus, StateRole,
    eraftpb as pb,
};
use runtime::Rng;
use slog::{Discard, Logger, o};

use super::{
    disk::Disk,
    values::{
        bytes_to_number, change_to_theirs, change_to_theirs_v1, conf_to_ours, entry_to_ours,
        hard_state_to_ours, number_to_bytes, snapshot_to_ours,
    },
};

/// The Raft implementation that a node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Ours,
    Theirs,
}

/// The settings shared by all nodes in a group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) pre_vote: bool,
    pub(crate) check_quorum: bool,
    /// The maximum size of the entries in one append message, in bytes.
    pub(crate) max_message_bytes: usize,
    /// The maximum number of in-flight appends per follower.
    pub(crate) max_inflight: usize,
    /// Enables `batch_append` and `skip_bcast_commit` in raft-rs.
    pub(crate) is_lazy: bool,
}

/// The minimum election timeout in ticks.
pub(crate) const ELECTION_TICKS: u32 = 10;
/// The heartbeat interval in ticks.
pub(crate) const HEARTBEAT_TICKS: u32 = 2;

/// A message in the format of either implementation.
#[derive(Clone, Debug)]
pub(crate) enum AnyMessage {
    Ours(Message),
    Theirs(pb::Message),
}

/// A Ready from either implementation. The Ready's writes are already visible in the node's
/// storage, but not yet durable.
#[derive(Debug, Default)]
pub(crate) struct Work {
    pub(crate) number: u64,
    pub(crate) hard_state: Option<HardState>,
    pub(crate) entries: Vec<Entry>,
    pub(crate) snapshot: Option<Snapshot>,
    pub(crate) must_sync: bool,
    pub(crate) messages: Vec<AnyMessage>,
    pub(crate) messages_after_sync: Vec<AnyMessage>,
    pub(crate) committed: Vec<Entry>,
    /// The context and read index of each completed read.
    pub(crate) reads: Vec<(u64, u64)>,
    /// Whether the new entries replace existing ones.
    pub(crate) has_replaced: bool,
}

/// The node status that is checked after every event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) is_leader: bool,
    pub(crate) leader: u64,
    pub(crate) term: u64,
    pub(crate) committed: u64,
    pub(crate) last: u64,
}

/// A node of either implementation.
pub(crate) enum AnyNode {
    Ours(Box<Node<Disk, CoreRng>>),
    Theirs(Box<TheirNode>),
}

/// A raft-rs node whose random election timeout is replaced by a deterministic one.
pub(crate) struct TheirNode {
    raw: RawNode<Disk>,
    rng: Rng,
    election_timeout: usize,
}

/// The random number generator for our core.
#[derive(Debug)]
pub(crate) struct CoreRng(Rng);

impl raft::Rng for CoreRng {
    fn range(&mut self, low: u32, high: u32) -> u32 {
        self.0.range(u64::from(low)..u64::from(high)) as u32
    }
}

impl AnyNode {
    /// Starts a node from `log`, with entries up to `applied` already applied.
    pub(crate) fn start(
        kind: Kind,
        id: u64,
        settings: Settings,
        log: MemStorage,
        applied: u64,
        rng: Rng,
    ) -> AnyNode {
        match kind {
            Kind::Ours => {
                let config = Config {
                    election_ticks: ELECTION_TICKS,
                    heartbeat_ticks: HEARTBEAT_TICKS,
                    applied,
                    max_message_bytes: settings.max_message_bytes,
                    max_inflight_messages: settings.max_inflight,
                    pre_vote: settings.pre_vote,
                    check_quorum: settings.check_quorum,
                    snapshot_ticks: 2 * ELECTION_TICKS,
                    ..Config::new(id)
                };
                let node =
                    Node::new(config, Disk::new(log), CoreRng(rng)).expect("our node should start");
                AnyNode::Ours(Box::new(node))
            }
            Kind::Theirs => {
                AnyNode::Theirs(Box::new(TheirNode::start(id, settings, log, applied, rng)))
            }
        }
    }

    pub(crate) fn view(&self) -> View {
        match self {
            AnyNode::Ours(node) => {
                let status = node.status();
                let role = node.role();
                View {
                    is_leader: role.role == RoleKind::Leader,
                    leader: role.leader,
                    term: node.term(),
                    committed: status.committed,
                    last: status.last_index,
                }
            }
            AnyNode::Theirs(node) => {
                let raft = &node.raw.raft;
                View {
                    is_leader: raft.state == StateRole::Leader,
                    leader: raft.leader_id,
                    term: raft.term,
                    committed: raft.raft_log.committed,
                    last: raft.raft_log.last_index(),
                }
            }
        }
    }

    pub(crate) fn disk(&self) -> &Disk {
        match self {
            AnyNode::Ours(node) => node.storage(),
            AnyNode::Theirs(node) => node.raw.store(),
        }
    }

    pub(crate) fn disk_mut(&mut self) -> &mut Disk {
        match self {
            AnyNode::Ours(node) => node.storage_mut(),
            AnyNode::Theirs(node) => node.raw.mut_store(),
        }
    }

    pub(crate) fn tick(&mut self) {
        match self {
            AnyNode::Ours(node) => node.tick(),
            AnyNode::Theirs(node) => {
                node.raw.tick();
                node.replace_timeout();
            }
        }
    }

    /// Steps the node with a message. The node must accept every valid message, except for
    /// responses from peers that are no longer in its configuration.
    pub(crate) fn step(&mut self, any_message: AnyMessage) {
        match (self, any_message) {
            (AnyNode::Ours(node), AnyMessage::Ours(message)) => match node.step(message) {
                Ok(()) | Err(Error::UnknownPeer { .. }) => {}
                Err(error) => panic!("our node {} rejected a message: {error}", node.id()),
            },
            (AnyNode::Theirs(node), AnyMessage::Theirs(message)) => {
                match node.raw.step(message) {
                    Ok(()) | Err(raft_rs::Error::StepPeerNotFound) => {}
                    Err(error) => panic!("raft-rs node rejected a message: {error}"),
                }
                node.replace_timeout();
            }
            _ => unreachable!("message should be in the recipient's format"),
        }
    }

    /// Proposes a number. Returns the entry's index and term if the proposal was accepted.
    pub(crate) fn propose(&mut self, number: u64) -> Option<(u64, u64)> {
        match self {
            AnyNode::Ours(node) => node.propose(number_to_bytes(number)).ok(),
            AnyNode::Theirs(node) => {
                let data = number_to_bytes(number).to_vec();
                node.raw.propose(Vec::new(), data).ok()?;
                Some((node.raw.raft.raft_log.last_index(), node.raw.raft.term))
            }
        }
    }

    /// Proposes a conf change. Returns the entry's index and term if the proposal was accepted.
    pub(crate) fn propose_change(
        &mut self,
        change: &ConfChange,
        use_v1: bool,
    ) -> Option<(u64, u64)> {
        match self {
            AnyNode::Ours(node) => node.propose_conf_change(change.clone()).ok(),
            AnyNode::Theirs(node) => node.propose_change(change, use_v1),
        }
    }

    pub(crate) fn transfer_leader(&mut self, target: u64) {
        match self {
            AnyNode::Ours(node) => {
                // Ignore the error that is returned if there is no leader or the target is not a
                // voter.
                let _ = node.transfer_leader(target);
            }
            AnyNode::Theirs(node) => node.raw.transfer_leader(target),
        }
    }

    pub(crate) fn read_index(&mut self, context: u64) {
        match self {
            AnyNode::Ours(node) => {
                // Ignore the error that is returned if there is no leader or the leader cannot
                // serve reads yet.
                let _ = node.read_index(context);
            }
            AnyNode::Theirs(node) => node.raw.read_index(number_to_bytes(context).to_vec()),
        }
    }

    pub(crate) fn report_unreachable(&mut self, peer: u64) {
        match self {
            AnyNode::Ours(node) => node.report_unreachable(peer),
            AnyNode::Theirs(node) => node.raw.report_unreachable(peer),
        }
    }

    pub(crate) fn report_snapshot(&mut self, peer: u64, has_arrived: bool) {
        match (self, has_arrived) {
            (AnyNode::Ours(node), true) => node.report_snapshot(peer, SnapshotStatus::Finished),
            (AnyNode::Ours(node), false) => node.report_snapshot(peer, SnapshotStatus::Failed),
            (AnyNode::Theirs(node), true) => {
                node.raw.report_snapshot(peer, TheirSnapshotStatus::Finish);
            }
            (AnyNode::Theirs(node), false) => {
                node.raw.report_snapshot(peer, TheirSnapshotStatus::Failure);
            }
        }
    }

    /// Takes the node's Ready, if it has one, and applies its writes to the node's storage.
    pub(crate) fn work(&mut self) -> Option<Work> {
        match self {
            AnyNode::Ours(node) => {
                if !node.has_ready() {
                    return None;
                }

                let ready = node.ready();
                let wrap = |messages: Vec<Message>| {
                    messages.into_iter().map(AnyMessage::Ours).collect::<Vec<_>>()
                };
                let work = Work {
                    number: ready.number,
                    hard_state: ready.hard_state,
                    entries: ready.entries,
                    snapshot: ready.snapshot,
                    must_sync: ready.must_sync,
                    messages: wrap(ready.messages),
                    messages_after_sync: wrap(ready.messages_after_persist),
                    committed: ready.committed,
                    reads: ready.reads.iter().map(|read| (read.context, read.index)).collect(),
                    has_replaced: false,
                };
                Some(work.written(&mut node.storage_mut().log))
            }
            AnyNode::Theirs(node) => node.work(),
        }
    }

    /// Notifies the node that Ready `number` and all earlier Readies are durable. `snapshot` is the
    /// index of the snapshot in that Ready, or 0 if there is none.
    pub(crate) fn persisted(&mut self, number: u64, snapshot: u64) {
        match self {
            AnyNode::Ours(node) => node.persisted(number),
            AnyNode::Theirs(node) => {
                node.raw.on_persist_ready(number);
                if snapshot != 0 {
                    node.raw.advance_apply_to(snapshot);
                }
                node.replace_timeout();
            }
        }
    }

    pub(crate) fn applied(&mut self, index: u64) {
        match self {
            AnyNode::Ours(node) => node.applied(index),
            AnyNode::Theirs(node) => node.raw.advance_apply_to(index),
        }
    }

    /// Applies a conf change and returns the new configuration.
    pub(crate) fn apply_change(&mut self, change: &ConfChange) -> ConfState {
        match self {
            AnyNode::Ours(node) => node.apply_conf_change(change),
            AnyNode::Theirs(node) => node.apply_change(change),
        }
    }
}

impl Work {
    /// Applies the writes to `log` and records whether they replaced existing entries.
    fn written(mut self, log: &mut MemStorage) -> Work {
        let first = self.entries.first().map(|entry| entry.index);
        self.has_replaced = first.is_some_and(|first| first <= raft::Storage::last_index(log));
        self.write(log);
        self
    }

    /// Writes the snapshot, the hard state and the entries to `log`, in that order.
    pub(crate) fn write(&self, log: &mut MemStorage) {
        if let Some(snapshot) = &self.snapshot {
            log.apply_snapshot(snapshot.clone()).expect("snapshot should be newer than the log");
        }
        if let Some(hard_state) = self.hard_state {
            log.set_hard_state(hard_state);
        }
        log.append(&self.entries);
    }
}

impl TheirNode {
    fn start(
        id: u64,
        settings: Settings,
        mut log: MemStorage,
        applied: u64,
        rng: Rng,
    ) -> TheirNode {
        // raft-rs requires the stored commit index to be at least the applied index.
        let hard_state = log.hard_state();
        log.set_hard_state(HardState { commit: hard_state.commit.max(applied), ..hard_state });

        let config = TheirConfig {
            id,
            election_tick: ELECTION_TICKS as usize,
            heartbeat_tick: HEARTBEAT_TICKS as usize,
            applied,
            max_size_per_msg: settings.max_message_bytes as u64,
            max_inflight_msgs: settings.max_inflight,
            pre_vote: settings.pre_vote,
            check_quorum: settings.check_quorum,
            batch_append: settings.is_lazy,
            skip_bcast_commit: settings.is_lazy,
            ..TheirConfig::default()
        };

        let logger = Logger::root(Discard, o!());
        let raw =
            RawNode::new(&config, Disk::new(log), &logger).expect("raft-rs node should start");
        let mut node = TheirNode { raw, rng, election_timeout: 0 };
        node.replace_timeout();
        node
    }

    /// Overrides the randomized election timeout to keep runs deterministic. raft-rs samples the
    /// timeout from a thread-local generator whenever the election timer resets. This function
    /// resamples the timeout from the seeded generator at each reset. The reset times do not depend
    /// on the value that raft-rs chose.
    fn replace_timeout(&mut self) {
        if self.raw.raft.election_elapsed == 0 {
            let shortest = u64::from(ELECTION_TICKS);
            self.election_timeout = self.rng.range(shortest..2 * shortest) as usize;
        }
        self.raw.raft.set_randomized_election_timeout(self.election_timeout);
    }

    fn propose_change(&mut self, change: &ConfChange, use_v1: bool) -> Option<(u64, u64)> {
        match change_to_theirs_v1(change).filter(|_| use_v1) {
            Some(v1_change) => self.raw.propose_conf_change(Vec::new(), v1_change).ok()?,
            None => self.raw.propose_conf_change(Vec::new(), change_to_theirs(change)).ok()?,
        }
        let raft = &self.raw.raft;
        // raft-rs replaces a rejected conf change with an empty normal entry.
        let entry = raft.raft_log.unstable_entries().last()?;
        let is_accepted = entry.entry_type != pb::EntryType::EntryNormal;
        is_accepted.then_some((raft.raft_log.last_index(), raft.term))
    }

    fn work(&mut self) -> Option<Work> {
        if !self.raw.has_ready() {
            return None;
        }

        let mut ready = self.raw.ready();
        let wrap = |messages: Vec<pb::Message>| {
            messages.into_iter().map(AnyMessage::Theirs).collect::<Vec<_>>()
        };
        let has_snapshot = !ready.snapshot().is_empty();
        let work = Work {
            number: ready.number(),
            hard_state: ready.hs().map(hard_state_to_ours),
            entries: ready.entries().iter().map(entry_to_ours).collect(),
            snapshot: has_snapshot.then(|| snapshot_to_ours(ready.snapshot())),
            must_sync: ready.must_sync(),
            messages: wrap(ready.take_messages()),
            messages_after_sync: wrap(ready.take_persisted_messages()),
            committed: ready.take_committed_entries().iter().map(entry_to_ours).collect(),
            reads: ready
                .take_read_states()
                .iter()
                .map(|read| (bytes_to_number(&read.request_ctx), read.index))
                .collect(),
            has_replaced: false,
        };

        let work = work.written(&mut self.raw.mut_store().log);
        self.raw.advance_append_async(ready);
        Some(work)
    }

    fn apply_change(&mut self, change: &ConfChange) -> ConfState {
        // An invalid change leaves the configuration as it is.
        let conf = match self.raw.apply_conf_change(&change_to_theirs(change)) {
            Ok(conf) => conf_to_ours(&conf),
            Err(_) => self.conf(),
        };
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Leader && !conf.is_voter(raft.id) {
            // Step down, because raft-rs would remain the leader and panic on its next commit. A
            // raft-rs driver must either transfer leadership beforehand or step down here. Our core
            // needs no such help, and keeps leading until the other nodes know of the change.
            let term = raft.term;
            raft.become_follower(term, INVALID_ID);
        }
        self.replace_timeout();
        conf
    }

    fn conf(&self) -> ConfState {
        conf_to_ours(&self.raw.raft.prs().conf().to_conf_state())
    }
}

/// Returns the number proposed in `entry`, or `None` for a no-op or a conf change.
pub(crate) fn number_of(entry: &Entry) -> Option<u64> {
    (entry.kind == EntryKind::Normal && !entry.data.is_empty())
        .then(|| bytes_to_number(&entry.data))
}
