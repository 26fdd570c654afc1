//! A harness for the Raft tests ported from the TinyKV course.
//!
//! Those tests step a node one input at a time, without handling Readies, and then inspect its
//! messages and fields. [`CourseNode`] persists every Ready synchronously, so the results are
//! visible immediately, as the tests expect. The core itself has no synchronous mode. The harness
//! also has setters for the internal fields that some tests modify.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::{
    ConfChange, ConfState, Config, Entry, Error, HardState, MemStorage, Message, MessageBody, Node,
    ProposeError, Ready, Rng, RoleKind, Snapshot, Storage, TransferError,
    invariants::InvariantState,
    progress::ProgressState,
    role::{Leader, Role},
};

/// A small seeded random number generator (xorshift64*).
#[derive(Clone, Debug)]
pub struct SeededRng(u64);

impl SeededRng {
    /// Creates a generator. The same seed always yields the same sequence.
    pub fn new(seed: u64) -> SeededRng {
        SeededRng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// Returns 32 random bits.
    pub fn bits(&mut self) -> u32 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 32) as u32
    }
}

impl Rng for SeededRng {
    fn range(&mut self, low: u32, high: u32) -> u32 {
        low + ((u64::from(self.bits()) * u64::from(high - low)) >> 32) as u32
    }
}

/// A node with synchronous storage and the interface that the course tests expect.
#[derive(Debug)]
pub struct CourseNode {
    /// The wrapped Raft node.
    pub node: Node<MemStorage, SeededRng>,
    messages: Vec<Message>,
    /// The entries persisted since the last call to `unstable_entries`.
    persisted: Vec<Entry>,
    /// The committed entries delivered since the last call to `next_entries`.
    committed: Vec<Entry>,
}

/// Returns the settings for course tests. Pre-vote and CheckQuorum are disabled, because the course
/// does not have them.
pub fn config(id: u64, election_ticks: u32, heartbeat_ticks: u32) -> Config {
    Config {
        election_ticks,
        heartbeat_ticks,
        pre_vote: false,
        check_quorum: false,
        ..Config::new(id)
    }
}

impl CourseNode {
    /// Creates a node from `storage`. If `peers` is not empty, it replaces the stored
    /// configuration.
    ///
    /// # Panics
    /// Panics if the stored state is invalid.
    pub fn new(
        id: u64,
        peers: &[u64],
        election_ticks: u32,
        heartbeat_ticks: u32,
        mut storage: MemStorage,
    ) -> CourseNode {
        if !peers.is_empty() {
            storage.set_conf_state(ConfState::of_voters(peers.iter().copied()));
        }
        // The course tests fill the log without setting a term, but a node's term must be at least
        // its last log term.
        let log_term = storage.log().map(|entry| entry.term).max().unwrap_or(0);
        let hard_state = storage.hard_state();
        storage.set_hard_state(HardState { term: hard_state.term.max(log_term), ..hard_state });
        let config = config(id, election_ticks, heartbeat_ticks);
        let node = Node::new(config, storage, SeededRng::new(id))
            .expect("test storage and config should be valid");
        CourseNode { node, messages: Vec::new(), persisted: Vec::new(), committed: Vec::new() }
    }

    /// Processes all pending Readies synchronously.
    pub fn process_readies(&mut self) {
        while self.node.has_ready() {
            let ready = self.node.ready();
            self.write(ready);
        }
    }

    /// Processes all pending Readies and merges them into one. This mimics the course's Ready, in
    /// which an entry can be both unstable and committed.
    pub fn merged_ready(&mut self) -> Ready {
        let mut merged = Ready::default();
        while self.node.has_ready() {
            let ready = self.node.ready();
            merged.number = ready.number;
            merged.hard_state = ready.hard_state.or(merged.hard_state);
            merged.role = ready.role.or(merged.role);
            merged.entries.extend(ready.entries.iter().cloned());
            merged.committed.extend(ready.committed.iter().cloned());
            self.write(ready);
        }
        merged
    }

    fn write(&mut self, ready: Ready) {
        let storage = self.node.storage_mut();
        if let Some(snapshot) = ready.snapshot {
            storage
                .apply_snapshot(snapshot)
                .expect("snapshot in a Ready should be newer than the stored one");
        }
        if let Some(hard_state) = ready.hard_state {
            storage.set_hard_state(hard_state);
        }
        storage.append(&ready.entries);
        self.node.persisted(ready.number);
        self.messages.extend(ready.messages);
        self.messages.extend(ready.messages_after_persist);
        self.persisted.extend(ready.entries);
        self.committed.extend(ready.committed);
    }

    /// Returns the messages sent since the last call, sorted by recipient.
    pub fn read_messages(&mut self) -> Vec<Message> {
        self.process_readies();
        let mut messages = std::mem::take(&mut self.messages);
        messages.sort_by_key(|message| message.to);
        messages
    }

    /// Returns the messages sent since the last call, in send order.
    fn take_messages(&mut self) -> Vec<Message> {
        self.process_readies();
        std::mem::take(&mut self.messages)
    }

    /// Returns the entries submitted for persisting since the last call. The course calls these
    /// unstable entries.
    pub fn unstable_entries(&mut self) -> Vec<Entry> {
        self.process_readies();
        std::mem::take(&mut self.persisted)
    }

    /// Returns the committed but unapplied entries, and marks them as applied.
    pub fn next_entries(&mut self) -> Vec<Entry> {
        self.process_readies();
        let entries = std::mem::take(&mut self.committed);
        if let Some(last) = entries.last() {
            self.node.applied(last.index);
        }
        entries
    }

    /// Starts an election, like `MsgHup` in the course.
    pub fn hup(&mut self) {
        self.node.campaign();
        self.process_readies();
    }

    /// Broadcasts a heartbeat, like `MsgBeat` in the course.
    pub fn beat(&mut self) {
        self.node.broadcast_heartbeat();
        self.process_readies();
    }

    /// Advances the logical clock by one tick.
    pub fn tick(&mut self) {
        self.node.tick();
        self.process_readies();
    }

    /// Proposes a command, like `MsgPropose` in the course.
    pub fn propose(&mut self, data: &'static [u8]) -> Result<(u64, u64), ProposeError> {
        let result = self.node.propose(Bytes::from_static(data));
        self.process_readies();
        result
    }

    /// Proposes a conf change.
    pub fn propose_conf_change(&mut self, change: ConfChange) -> Result<(u64, u64), ProposeError> {
        let result = self.node.propose_conf_change(change);
        self.process_readies();
        result
    }

    /// Requests a leader transfer to `target`, like `MsgTransferLeader` in the course.
    pub fn transfer_leader(&mut self, target: u64) -> Result<(), TransferError> {
        let result = self.node.transfer_leader(target);
        self.process_readies();
        result
    }

    /// Passes a message to the node without validating it, because some course tests send malformed
    /// messages.
    pub fn step(&mut self, from: u64, term: u64, body: MessageBody) -> Result<(), Error> {
        let message = Message { from, to: self.node.id(), term, body };
        let result = self.node.step_unchecked(message);
        self.process_readies();
        result
    }

    /// Becomes a follower of `leader` in `term`.
    pub fn become_follower(&mut self, term: u64, leader: u64) {
        self.node.become_follower(term, leader);
        self.reset_invariant_state();
    }

    /// Becomes a candidate in the next term, without sending vote requests.
    pub fn become_candidate(&mut self) {
        if matches!(self.node.role, Role::Leader(_)) {
            self.node.become_follower(self.node.term, 0);
        }
        self.node.become_candidate();
        self.reset_invariant_state();
    }

    /// Makes this candidate the leader without counting votes.
    pub fn become_leader(&mut self) {
        self.node.become_leader();
        self.reset_invariant_state();
        self.process_readies();
    }

    /// Sets the term.
    pub fn set_term(&mut self, term: u64) {
        self.node.term = term;
        self.reset_invariant_state();
    }

    /// Sets the vote.
    pub fn set_vote(&mut self, vote: u64) {
        self.node.vote = vote;
        self.reset_invariant_state();
    }

    /// Sets the commit index.
    pub fn set_committed(&mut self, index: u64) {
        self.node.log.commit_to(index);
    }

    /// Resets the leader's progress for follower `id` so that it probes at `next`.
    pub fn set_next(&mut self, id: u64, next: u64) {
        if let Some(progress) = self.node.role.leader_mut().and_then(|leader| leader.get_mut(id)) {
            progress.matched = 0;
            progress.next = next;
            progress.state = ProgressState::Probe { is_paused: false };
        }
    }

    /// Returns the leader's `(matched, next)` indexes for member `id`.
    pub fn progress(&self, id: u64) -> Option<(u64, u64)> {
        let progress = self.node.role.leader().and_then(|leader: &Leader| leader.get(id));
        progress.map(|progress| (progress.matched, progress.next))
    }

    /// Restores a snapshot directly, without a message from a leader.
    pub fn handle_snapshot(&mut self, snapshot: Snapshot) {
        // A real snapshot message would have advanced the node's term to at least the snapshot's
        // term.
        self.node.term = self.node.term.max(snapshot.meta.term);
        self.reset_invariant_state();
        self.node.restore(snapshot).expect("in-memory storage should not fail");
        self.process_readies();
    }

    /// Returns the current role.
    pub fn role(&self) -> RoleKind {
        self.node.role().role
    }

    /// Returns the current leader, or 0 if unknown.
    pub fn leader(&self) -> u64 {
        self.node.role().leader
    }

    /// Returns the index of the last log entry.
    pub fn last_index(&self) -> u64 {
        self.node.log.last_index()
    }

    /// Returns the commit index.
    pub fn committed(&self) -> u64 {
        self.node.log.committed()
    }

    /// Returns all entries in the log.
    ///
    /// # Panics
    /// Panics if the storage read fails.
    pub fn log(&self) -> Vec<Entry> {
        let first = self.node.log.first_index();
        let last = self.node.log.last_index();
        if first <= last {
            self.node
                .log
                .entries(first, last + 1, usize::MAX)
                .transpose()
                .expect("entries should be in memory")
                .expect("log entries should be readable")
        } else {
            Vec::new()
        }
    }

    /// Returns the commit index and log in a comparable form, like `ltoa` in the course.
    pub fn log_state(&self) -> (u64, Vec<(u64, u64, Bytes)>) {
        let entries = self.log().into_iter().map(|entry| (entry.term, entry.index, entry.data));
        (self.committed(), entries.collect())
    }

    /// Clears the state saved by the invariant checker. The setters change fields directly, and the
    /// checker would report those changes as invalid transitions.
    fn reset_invariant_state(&mut self) {
        self.node.invariant_state = InvariantState::default();
    }
}

impl<S: Storage, R: Rng> Node<S, R> {
    /// Like [`Node::step`], but does not call [`Message::check`].
    fn step_unchecked(&mut self, message: Message) -> Result<(), Error> {
        let result = self.dispatch(message);
        self.check_invariants();
        result
    }
}

/// A synchronous test network. An ID without a node is a black hole, as in the course: all messages
/// to that ID are dropped.
#[derive(Debug, Default)]
pub struct Network {
    /// The nodes, keyed by ID. Black holes have no entry.
    pub nodes: BTreeMap<u64, CourseNode>,
    blocked_links: BTreeSet<(u64, u64)>,
    dropped_kinds: BTreeSet<&'static str>,
}

impl Network {
    /// Creates a network with IDs from 1 to `is_node.len()`. Each ID gets a new node if its flag in
    /// `is_node` is true, and is a black hole if the flag is false.
    pub fn new(is_node: &[bool]) -> Network {
        let ids: Vec<u64> = (1..=is_node.len() as u64).collect();
        let nodes = ids.iter().zip(is_node).filter(|(_, is_node)| **is_node);
        let node = |id: u64| CourseNode::new(id, &ids, 10, 1, MemStorage::new([]));
        Network { nodes: nodes.map(|(&id, _)| (id, node(id))).collect(), ..Network::default() }
    }

    /// Creates a network from existing nodes.
    pub fn from_nodes(nodes: impl IntoIterator<Item = CourseNode>) -> Network {
        let nodes = nodes.into_iter().map(|node| (node.node.id(), node)).collect();
        Network { nodes, ..Network::default() }
    }

    /// Returns the node with the given ID.
    ///
    /// # Panics
    /// Panics if the node does not exist.
    pub fn node(&mut self, id: u64) -> &mut CourseNode {
        self.nodes.get_mut(&id).expect("node should exist")
    }

    /// Runs `action` on node `id`, then delivers messages until the network is idle.
    pub fn run_on(&mut self, id: u64, action: impl FnOnce(&mut CourseNode)) {
        action(self.node(id));
        self.deliver(&[id]);
    }

    /// Passes a message to node `to`, then delivers messages until the network is idle.
    pub fn send(&mut self, from: u64, to: u64, term: u64, body: MessageBody) {
        if let Some(node) = self.nodes.get_mut(&to) {
            // Rejected messages are dropped.
            let _ = node.step(from, term, body);
        }
        self.deliver(&[to]);
    }

    /// Delivers the pending messages from the nodes in `ids`, and all messages that they trigger.
    pub fn deliver(&mut self, ids: &[u64]) {
        let mut queue = std::collections::VecDeque::new();
        for id in ids {
            if let Some(node) = self.nodes.get_mut(id) {
                queue.extend(node.take_messages());
            }
        }
        while let Some(message) = queue.pop_front() {
            let Message { from, to, .. } = message;
            if self.blocked_links.contains(&(from, to))
                || self.dropped_kinds.contains(message.body.name())
            {
                continue;
            }
            let Some(node) = self.nodes.get_mut(&to) else { continue };
            let _ = node.step(from, message.term, message.body);
            queue.extend(node.take_messages());
        }
    }

    /// Drops all messages between `a` and `b`, in both directions.
    pub fn cut(&mut self, a: u64, b: u64) {
        self.blocked_links.extend([(a, b), (b, a)]);
    }

    /// Drops all messages to and from node `id`.
    pub fn isolate(&mut self, id: u64) {
        for other in (1..=8).filter(|&other| other != id) {
            self.cut(id, other);
        }
    }

    /// Drops all messages of the given type.
    pub fn ignore(&mut self, kind: &'static str) {
        self.dropped_kinds.insert(kind);
    }

    /// Unblocks all links and stops dropping messages by type.
    pub fn recover(&mut self) {
        self.blocked_links.clear();
        self.dropped_kinds.clear();
    }
}
