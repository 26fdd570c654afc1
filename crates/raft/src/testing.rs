//! A deterministic in-memory Raft group for golden scripts and tests. Each node has a simulated
//! disk and state machine, and the test controls the network. The simulator has its own harness and
//! does not use this one.
//!
//! Each node has two copies of its storage. The node reads from the volatile copy, where writes are
//! visible immediately. The durable copy is updated only by a simulated fsync, and only that copy
//! survives a crash. Applied state always survives a crash.

pub mod course;
pub mod render;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::{
    ConfChange, ConfState, Config, Entry, EntryKind, Error, HardState, MemStorage, Message, Node,
    ReadState, Ready, Rng, RoleState, Snapshot, SnapshotMeta, Storage,
};

/// An [`Rng`] that always returns the same offset, so that a script controls when each node times
/// out.
#[derive(Clone, Copy, Debug)]
pub struct FixedRng(pub u32);

impl Rng for FixedRng {
    fn range(&mut self, low: u32, high: u32) -> u32 {
        low + self.0 % (high - low)
    }
}

/// The node type used in a [`Group`].
pub type TestNode = Node<MemStorage, FixedRng>;

/// A simulated machine in a [`Group`]: a Raft node with its disk and state machine.
#[derive(Debug)]
pub struct Machine {
    /// The settings used to start the node.
    pub config: Config,
    /// The Raft node, or `None` while the machine is down.
    pub node: Option<TestNode>,
    /// The durable storage, which survives a crash.
    pub disk: MemStorage,
    /// Whether fsyncs are stalled.
    pub is_stalled: bool,
    /// Whether applying entries is paused.
    pub is_apply_paused: bool,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The term of the last applied entry.
    applied_term: u64,
    /// The configuration as of `applied`.
    pub conf: ConfState,
    /// The state machine: the payloads of the applied entries, as strings. Snapshots contain this
    /// list.
    pub state: Vec<String>,
    writes: VecDeque<PendingWrite>,
    to_apply: VecDeque<Entry>,
    reads: Vec<ReadState>,
}

#[derive(Debug)]
struct PendingWrite {
    number: u64,
    hard_state: Option<HardState>,
    entries: Vec<Entry>,
    snapshot: Option<Snapshot>,
    messages: Vec<Message>,
}

/// An event in a [`Group`], formatted by [`render`].
#[derive(Clone, Debug)]
pub enum Event {
    /// A message was delivered.
    Delivered(Message),
    /// A message was dropped.
    Dropped(Message),
    /// The given node rejected a message.
    Rejected(u64, Error),
    /// The given node applied an entry.
    Applied(u64, Entry),
    /// The given node restored its state machine from a snapshot.
    Restored(u64, SnapshotMeta),
    /// The given node served a read after applying its read index.
    Read(u64, ReadState),
    /// A read failed. Contains the node ID and the read context.
    ReadRejected(u64, u64),
    /// A node's role or leader changed. Contains the node ID, its term and its new state.
    Role(u64, u64, RoleState),
}

/// A set of simulated machines and the network between them.
#[derive(Debug, Default)]
pub struct Group {
    /// The machines, keyed by node ID.
    pub machines: BTreeMap<u64, Machine>,
    /// The in-flight messages, in send order.
    pub network: VecDeque<Message>,
    /// The `(from, to)` links on which all messages are dropped.
    pub blocked_links: BTreeSet<(u64, u64)>,
    /// The names of the message types that are dropped.
    pub dropped_kinds: BTreeSet<String>,
    /// The events recorded since the test last drained this list.
    pub events: Vec<Event>,
}

impl Machine {
    /// Returns the Raft node.
    ///
    /// # Panics
    /// Panics if the machine is down.
    pub fn node(&mut self) -> &mut TestNode {
        self.node.as_mut().expect("node should be running")
    }
}

impl Group {
    /// Creates and starts a machine for each member of `conf`. `config` returns the settings for a
    /// node ID.
    pub fn new(conf: &ConfState, config: impl Fn(u64) -> Config) -> Group {
        let mut group = Group::default();
        for id in conf.members() {
            group.add(config(id), conf.clone());
        }
        group
    }

    /// Adds and starts a machine with configuration `conf`. If `conf` is empty, the node waits for
    /// a snapshot.
    pub fn add(&mut self, config: Config, conf: ConfState) {
        let mut disk = MemStorage::new([]);
        disk.set_conf_state(conf.clone());
        let machine = Machine {
            node: None,
            disk,
            is_stalled: false,
            is_apply_paused: false,
            applied: 0,
            applied_term: 0,
            conf,
            state: Vec::new(),
            writes: VecDeque::new(),
            to_apply: VecDeque::new(),
            reads: Vec::new(),
            config,
        };

        let id = machine.config.id;
        self.machines.insert(id, machine);
        self.start(id);
    }

    /// Returns the machine with the given ID.
    ///
    /// # Panics
    /// Panics if the machine does not exist.
    pub fn machine(&mut self, id: u64) -> &mut Machine {
        self.machines.get_mut(&id).expect("machine should exist")
    }

    /// Returns the Raft node with the given ID.
    ///
    /// # Panics
    /// Panics if the machine does not exist or is down.
    pub fn node(&mut self, id: u64) -> &mut TestNode {
        self.machine(id).node()
    }

    /// Starts node `id` from its durable state.
    ///
    /// # Panics
    /// Panics if the durable state is invalid.
    pub fn start(&mut self, id: u64) {
        let machine = self.machine(id);
        let mut storage = machine.disk.clone();
        storage.set_conf_state(machine.conf.clone());
        let config = Config { applied: machine.applied, ..machine.config.clone() };

        // Stagger the election timeouts: each node times out one tick later than the node with the
        // previous ID.
        let rng = FixedRng(id as u32 - 1);
        let node = Node::new(config, storage, rng).expect("durable state should be valid");
        let event = Event::Role(id, node.term(), node.role());
        machine.node = Some(node);
        self.events.push(event);
    }

    /// Crashes node `id`, discarding its unsynced writes and unsent messages.
    pub fn crash(&mut self, id: u64) {
        let machine = self.machine(id);
        machine.node = None;
        machine.writes.clear();
        machine.to_apply.clear();
        machine.reads.clear();
    }

    /// Takes one Ready from node `id`, if it has one. Writes the Ready to the node's storage
    /// without an fsync, and sends `Ready::messages`. Returns the Ready for rendering.
    pub fn take_ready(&mut self, id: u64) -> Option<Ready> {
        let machine = self.machines.get_mut(&id)?;
        let node = machine.node.as_mut()?;
        if !node.has_ready() {
            return None;
        }

        let ready = node.ready();
        write(node.storage_mut(), ready.hard_state, &ready.entries, ready.snapshot.as_ref());
        machine.to_apply.extend(ready.committed.iter().cloned());
        machine.reads.extend(ready.reads.iter().copied());
        machine.writes.push_back(PendingWrite {
            number: ready.number,
            hard_state: ready.hard_state,
            entries: ready.entries.clone(),
            snapshot: ready.snapshot.clone(),
            messages: ready.messages_after_persist.clone(),
        });

        self.network.extend(ready.messages.iter().cloned());
        self.events.extend(ready.reads_rejected.iter().map(|&read| Event::ReadRejected(id, read)));
        if let Some(role) = ready.role {
            self.events.push(Event::Role(id, node.term(), role));
        }
        Some(ready)
    }

    /// Makes the machine's oldest pending write durable and sends the messages that were waiting
    /// for that write. Returns whether there was a pending write.
    pub fn persist_one(&mut self, id: u64) -> bool {
        let Some(machine) = self.machines.get_mut(&id) else { return false };
        let (Some(node), Some(pending)) = (&mut machine.node, machine.writes.pop_front()) else {
            return false;
        };

        write(&mut machine.disk, pending.hard_state, &pending.entries, pending.snapshot.as_ref());
        node.persisted(pending.number);

        if let Some(snapshot) = pending.snapshot {
            machine.applied = snapshot.meta.index;
            machine.applied_term = snapshot.meta.term;
            machine.conf = snapshot.meta.conf.clone();
            machine.state = String::from_utf8_lossy(&snapshot.data)
                .split_terminator(' ')
                .map(str::to_owned)
                .collect();
            machine.to_apply.clear();
            self.events.push(Event::Restored(id, snapshot.meta));
        }

        self.network.extend(pending.messages);
        true
    }

    /// Crashes node `id` with torn writes: the entries of pending writes reach the disk, but the
    /// hard states do not.
    pub fn crash_with_torn_writes(&mut self, id: u64) {
        let machine = self.machine(id);
        for pending in std::mem::take(&mut machine.writes) {
            write(&mut machine.disk, None, &pending.entries, None);
        }
        self.crash(id);
    }

    /// Applies the delivered entries, then serves the reads whose read index has been applied.
    pub fn apply(&mut self, id: u64) {
        let Some(machine) = self.machines.get_mut(&id) else { return };
        let Some(node) = &mut machine.node else { return };
        for entry in std::mem::take(&mut machine.to_apply) {
            if entry.index <= machine.applied {
                continue; // A snapshot already covered this entry.
            }

            assert_eq!(entry.index, machine.applied + 1, "entries must be applied in order");
            machine.applied = entry.index;
            machine.applied_term = entry.term;
            match entry.kind {
                EntryKind::Normal if entry.data.is_empty() => {}
                EntryKind::Normal => {
                    machine.state.push(String::from_utf8_lossy(&entry.data).into_owned());
                }
                EntryKind::ConfChange => {
                    let change =
                        ConfChange::decode(&entry.data).expect("conf change entry should decode");
                    machine.conf = node.apply_conf_change(&change);
                }
            }

            node.applied(entry.index);
            self.events.push(Event::Applied(id, entry));
        }

        let applied = machine.applied;
        let (served, waiting): (Vec<ReadState>, _) =
            std::mem::take(&mut machine.reads).into_iter().partition(|read| read.index <= applied);
        machine.reads = waiting;
        self.events.extend(served.into_iter().map(|read| Event::Read(id, read)));
    }

    /// Processes all Readies of node `id`. Skips the fsync if the machine's disk is stalled, and
    /// skips applying entries if `is_apply_paused` is set. Returns whether there was any Ready.
    pub fn process(&mut self, id: u64) -> bool {
        let mut made_progress = false;
        while self.take_ready(id).is_some() {
            made_progress = true;
            if !self.machine(id).is_stalled {
                while self.persist_one(id) {}
            }
            if !self.machine(id).is_apply_paused {
                self.apply(id);
            }
        }
        made_progress
    }

    /// Delivers the in-flight messages addressed to the nodes in `to`, or to all nodes if `to` is
    /// empty. Does not process the resulting Readies. Returns the number of messages, including
    /// dropped ones.
    pub fn deliver(&mut self, to: &[u64]) -> usize {
        let (selected, remaining): (VecDeque<Message>, VecDeque<Message>) =
            std::mem::take(&mut self.network)
                .into_iter()
                .partition(|message| to.is_empty() || to.contains(&message.to));
        self.network = remaining;
        let count = selected.len();

        for message in selected {
            let is_up = self.machines.get(&message.to).is_some_and(|m| m.node.is_some());
            let is_dropped = !is_up
                || self.blocked_links.contains(&(message.from, message.to))
                || self.dropped_kinds.contains(message.body.name());
            if is_dropped {
                self.events.push(Event::Dropped(message));
                continue;
            }

            let id = message.to;
            self.events.push(Event::Delivered(message.clone()));
            if let Err(error) = self.node(id).step(message) {
                self.events.push(Event::Rejected(id, error));
            }
        }
        count
    }

    /// Processes Readies and delivers messages until the nodes in `ids` are idle. An empty `ids`
    /// selects all nodes.
    ///
    /// # Panics
    /// Panics if the nodes are still busy after 1,000 rounds.
    pub fn stabilize(&mut self, ids: &[u64]) {
        let all: Vec<u64> = self.machines.keys().copied().collect();
        let ids = if ids.is_empty() { &all[..] } else { ids };
        for _ in 0..1000 {
            let mut made_progress = false;
            for &id in ids {
                made_progress |= self.process(id);
            }
            made_progress |= self.deliver(ids) > 0;
            if !made_progress {
                return;
            }
        }
        panic!("group did not stabilize");
    }

    /// Partitions the network into `groups`, replacing any previously blocked links. A node that is
    /// in no group is isolated.
    pub fn partition(&mut self, groups: &[Vec<u64>]) {
        self.blocked_links.clear();
        let side = |id: u64| groups.iter().position(|group| group.contains(&id));
        let ids: Vec<u64> = self.machines.keys().copied().collect();
        for &from in &ids {
            for &to in &ids {
                if from != to && (side(from).is_none() || side(from) != side(to)) {
                    self.blocked_links.insert((from, to));
                }
            }
        }
    }

    /// Takes a snapshot at the machine's applied index and compacts the log up to that index.
    ///
    /// # Panics
    /// Panics if nothing has been applied since the last snapshot.
    pub fn snapshot(&mut self, id: u64) {
        let machine = self.machine(id);
        let index = machine.applied;
        let conf = machine.conf.clone();
        let mut data = machine.state.join(" ");
        data.push(' ');

        for storage in [
            &mut machine.disk,
            machine.node.as_mut().expect("node should be running").storage_mut(),
        ] {
            storage
                .create_snapshot(index, conf.clone(), data.clone().into())
                .expect("applied index should be past the last snapshot");
            storage.compact(index).expect("applied entry should be in the log");
        }
    }

    /// Returns the ID of the leader with the highest term, if there is one.
    pub fn leader(&self) -> Option<u64> {
        let nodes = self.machines.values().filter_map(|machine| machine.node.as_ref());
        nodes
            .filter(|node| node.role().leader == node.id())
            .max_by_key(|node| node.term())
            .map(Node::id)
    }
}

fn write(
    storage: &mut MemStorage,
    hard_state: Option<HardState>,
    entries: &[Entry],
    snapshot: Option<&Snapshot>,
) {
    if let Some(snapshot) = snapshot {
        storage
            .apply_snapshot(snapshot.clone())
            .expect("snapshot in a Ready should be newer than the stored one");
    }
    if let Some(hard_state) = hard_state {
        storage.set_hard_state(hard_state);
    }
    storage.append(entries);
    debug_assert!(storage.first_index() <= storage.last_index() + 1);
}
