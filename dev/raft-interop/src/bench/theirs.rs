//! A three-node benchmark group that runs raft-rs 0.7.

use raft_rs::{Config, RawNode, StateRole, eraftpb::Message, storage::MemStorage};
use slog::{Discard, Logger, o};

use super::{Group, PROPOSAL_BYTES};

/// Three nodes and the messages in flight between them.
pub(super) struct Theirs {
    nodes: Vec<RawNode<MemStorage>>,
    outbox: Vec<Message>,
    delivering: Vec<Message>,
    leader: usize,
    data: Vec<u8>,
    messages: u64,
    applied: u64,
    applied_since_compaction: Vec<u64>,
}

impl Theirs {
    /// Creates a group and elects the first node as leader.
    pub(super) fn new(batch_append: bool) -> Theirs {
        let logger = Logger::root(Discard, o!());
        let node = |id| {
            let config = Config {
                id,
                election_tick: 10,
                heartbeat_tick: 2,
                max_size_per_msg: 1 << 20,
                max_inflight_msgs: 256,
                check_quorum: true,
                pre_vote: true,
                batch_append,
                ..Config::default()
            };
            let storage = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
            RawNode::new(&config, storage, &logger).expect("node should start")
        };

        let mut group = Theirs {
            nodes: (1..=3).map(node).collect(),
            outbox: Vec::new(),
            delivering: Vec::new(),
            leader: 0,
            data: vec![7; PROPOSAL_BYTES],
            messages: 0,
            applied: 0,
            applied_since_compaction: vec![0; 3],
        };

        group.nodes[0].campaign().expect("follower should be able to campaign");
        group.run_until_idle();
        assert_eq!(group.nodes[0].raft.state, StateRole::Leader);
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
        self.outbox.extend(ready.take_messages());
        let mut committed = ready.take_committed_entries();

        {
            let mut storage = node.store().wl();
            storage.append(ready.entries()).expect("new entries should be contiguous with the log");
            if let Some(hard_state) = ready.hs() {
                storage.set_hardstate(hard_state.clone());
            }
        }
        self.outbox.extend(ready.take_persisted_messages());

        let mut light = node.advance(ready);
        if let Some(commit) = light.commit_index() {
            node.store().wl().mut_hard_state().set_commit(commit);
        }
        self.outbox.extend(light.take_messages());
        committed.extend(light.take_committed_entries());

        if id == self.leader {
            let proposals = committed.iter().filter(|entry| !entry.data.is_empty());
            self.applied += proposals.count() as u64;
        }
        self.applied_since_compaction[id] += committed.len() as u64;
        node.advance_apply();

        // Compact the log periodically, as a store would.
        if self.applied_since_compaction[id] > 3072 {
            self.applied_since_compaction[id] = 0;
            let compact_to = node.raft.raft_log.applied.saturating_sub(1024);
            let _ = node.store().wl().compact(compact_to);
        }
    }
}

impl Group for Theirs {
    fn commit(&mut self, count: usize) {
        for _ in 0..count {
            let data = self.data.clone();
            self.nodes[self.leader]
                .propose(Vec::new(), data)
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
