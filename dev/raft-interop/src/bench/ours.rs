//! A three-node benchmark group that runs the tinykv Raft core.

use bytes::Bytes;
use raft::{Config, MemStorage, Message, Node, RoleKind, Storage};

use super::{Group, PROPOSAL_BYTES};

/// The core's random number generator, which is only used for election timeouts.
#[derive(Debug)]
pub(super) struct ElectionRng(runtime::Rng);

impl raft::Rng for ElectionRng {
    fn range(&mut self, low: u32, high: u32) -> u32 {
        self.0.range(u64::from(low)..u64::from(high)) as u32
    }
}

/// Three nodes and the messages in flight between them.
pub(super) struct Ours {
    nodes: Vec<Node<MemStorage, ElectionRng>>,
    outbox: Vec<Message>,
    /// The messages being delivered. This buffer is swapped with `outbox` to avoid allocations.
    delivering: Vec<Message>,
    leader: usize,
    data: Bytes,
    messages: u64,
    applied: u64,
}

impl Ours {
    /// Creates a group and elects the first node as leader.
    pub(super) fn new() -> Ours {
        let node = |id| {
            let config = Config { election_ticks: 10, heartbeat_ticks: 2, ..Config::new(id) };
            let rng = ElectionRng(runtime::Rng::new(id));
            Node::new(config, MemStorage::new([1, 2, 3]), rng).expect("node should start")
        };
        let mut group = Ours {
            nodes: (1..=3).map(node).collect(),
            outbox: Vec::new(),
            delivering: Vec::new(),
            leader: 0,
            data: Bytes::from(vec![7; PROPOSAL_BYTES]),
            messages: 0,
            applied: 0,
        };

        group.nodes[0].campaign();
        group.run_until_idle();
        assert_eq!(group.nodes[0].status().role, RoleKind::Leader);
        group
    }

    /// Ticks every node once.
    pub(super) fn tick(&mut self) {
        for node in &mut self.nodes {
            node.tick();
        }
        self.run_until_idle();
    }

    /// Processes Readies and delivers messages until the group is idle.
    pub(super) fn run_until_idle(&mut self) {
        loop {
            for id in 0..self.nodes.len() {
                while self.nodes[id].has_ready() {
                    self.process_ready(id);
                }
            }
            if self.outbox.is_empty() {
                return;
            }
            std::mem::swap(&mut self.outbox, &mut self.delivering);
            for message in self.delivering.drain(..) {
                self.messages += 1;
                let to = (message.to - 1) as usize;
                self.nodes[to].step(message).expect("node should accept a valid message");
            }
        }
    }

    fn process_ready(&mut self, id: usize) {
        let node = &mut self.nodes[id];
        let mut ready = node.ready();
        let storage = node.storage_mut();
        storage.append_owned(ready.entries);
        if let Some(hard_state) = ready.hard_state {
            storage.set_hard_state(hard_state);
        }

        self.outbox.append(&mut ready.messages);
        node.persisted(ready.number);
        self.outbox.append(&mut ready.messages_after_persist);

        if let Some(last) = ready.committed.last() {
            if id == self.leader {
                let proposals = ready.committed.iter().filter(|entry| !entry.data.is_empty());
                self.applied += proposals.count() as u64;
            }
            let applied = last.index;
            node.applied(applied);
            // Compact the log periodically, as a store would.
            if applied - node.storage().first_index() > 4096 {
                node.storage_mut()
                    .compact(applied - 1024)
                    .expect("applied entries should be in the log");
            }
        }
    }
}

impl Group for Ours {
    fn commit(&mut self, count: usize) {
        for _ in 0..count {
            self.nodes[self.leader]
                .propose(self.data.clone())
                .expect("leader should accept proposals");
        }
        self.run_until_idle();
    }

    fn messages(&self) -> u64 {
        self.messages
    }

    fn applied(&self) -> u64 {
        self.applied
    }
}
