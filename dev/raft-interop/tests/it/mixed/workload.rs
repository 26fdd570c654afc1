//! The client workload, admin operations and fault injection for a mixed group.

use std::collections::BTreeSet;

use raft::{ConfChange, ConfChangeKind, ConfChangeSingle, ConfState, Transition};

use super::{
    node::Kind,
    plan::{Act, TICK},
    values::number_to_bytes,
    world::World,
};

/// The number of sequential proposals that must be acknowledged after faults have ended.
const LIVENESS_PROPOSALS: usize = 3;

/// How long to wait for an acknowledgement before proposing again.
const PROPOSAL_TIMEOUT: u64 = 20 * TICK;

/// The progress of the liveness check that runs after faults have ended.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    acknowledged: usize,
    /// The pending proposal, as ((index, term), time of the proposal).
    proposal: Option<((u64, u64), u64)>,
    /// The nodes that have completed a read.
    pub(crate) readers: BTreeSet<u64>,
}

impl World {
    /// Performs a random action, chosen by the scenario's weights.
    pub(crate) fn act(&mut self) {
        if self.faults_ended {
            self.next_act_after(TICK);
            return self.drive_liveness();
        }
        let pause = 1 + self.up_to(self.scenario.pause_max);
        self.next_act_after(pause);
        let total: u64 = self.scenario.acts.iter().map(|(_, weight)| weight).sum();
        let mut roll = self.up_to(total - 1);
        for &(act, weight) in self.scenario.acts {
            if roll < weight {
                return self.perform_act(act);
            }
            roll -= weight;
        }
    }

    fn perform_act(&mut self, act: Act) {
        match act {
            Act::Propose => {
                for _ in 0..=self.up_to(3) {
                    if let Some(leader) = self.random_leader() {
                        self.propose(leader);
                    }
                }
            }
            Act::Read => {
                let ids = self.ids();
                let reader = self.pick(&ids);
                self.read(reader);
            }
            Act::Transfer => self.transfer(),
            Act::SimpleConfChange => self.change(false),
            Act::JointConfChange => self.change(true),
            Act::Crash => {
                let id = self.pick_victim();
                self.stop(id);
                let pause = TICK * self.up_to(30);
                self.start_after(pause, id);
            }
            Act::Partition => self.partition(),
            Act::Heal => self.blocked_links.clear(),
            Act::LateSnapshot => {
                let ids = self.ids();
                let id = self.pick(&ids);
                if let Some(node) = &mut self.machine(id).node {
                    node.disk_mut().late_snapshots.set(2);
                }
            }
        }
    }

    fn random_leader(&mut self) -> Option<u64> {
        let leaders = self.leaders();
        (!leaders.is_empty()).then(|| self.pick(&leaders))
    }

    /// Picks the target of a fault, preferring a leader half of the time.
    fn pick_victim(&mut self) -> u64 {
        let ids = self.ids();
        match self.random_leader() {
            Some(leader) if self.chance(0.5) => leader,
            _ => self.pick(&ids),
        }
    }

    fn propose(&mut self, leader: u64) -> Option<(u64, u64)> {
        self.last_number += 1;
        let number = self.last_number;
        let position = self.machine(leader).node.as_mut()?.propose(number)?;
        self.checker.proposed(leader, position, &number_to_bytes(number));
        Some(position)
    }

    fn read(&mut self, reader: u64) {
        self.last_number += 1;
        let context = self.last_number;
        let min_index = self.checker.min_read_index();
        if let Some(node) = &mut self.machine(reader).node {
            node.read_index(context);
            self.reads.insert(context, (reader, min_index));
        }
    }

    /// Requests a leader transfer, either on the leader or on a follower that forwards the request.
    fn transfer(&mut self) {
        let ids = self.ids();
        let recipient = match self.random_leader() {
            Some(leader) if self.chance(0.7) => leader,
            _ => self.pick(&ids),
        };
        let members = self.machines[&recipient].conf.voters.clone();
        if members.is_empty() {
            return;
        }
        let target = self.pick(&members);
        if let Some(node) = &mut self.machine(recipient).node {
            node.transfer_leader(target);
        }
    }

    /// Proposes a random conf change that is valid in a leader's current configuration.
    fn change(&mut self, is_joint: bool) {
        let Some(leader) = self.random_leader() else { return };
        let conf = self.machines[&leader].conf.clone();
        if conf.is_joint() {
            if !conf.auto_leave {
                self.propose_change(leader, &ConfChange::leave());
            }
            return;
        }

        let count = if is_joint { 1 + self.up_to(2) } else { 1 };
        let mut changes = Vec::new();
        let mut ids = self.ids();
        for _ in 0..count {
            let id = self.pick(&ids);
            ids.retain(|other| *other != id);
            let kinds: &[ConfChangeKind] = if conf.is_learner(id) {
                &[ConfChangeKind::AddVoter, ConfChangeKind::AddVoter, ConfChangeKind::Remove]
            } else if conf.contains(id) {
                &[ConfChangeKind::AddLearner, ConfChangeKind::Remove]
            } else {
                &[ConfChangeKind::AddVoter, ConfChangeKind::AddLearner]
            };
            let kind = self.pick(kinds);
            changes.push(ConfChangeSingle { kind, id });
        }

        let transition = if is_joint {
            self.pick(&[Transition::Auto, Transition::JointImplicit, Transition::JointExplicit])
        } else {
            Transition::Auto
        };
        let change = ConfChange { transition, changes, context: bytes::Bytes::new() };

        // Never make a raft-rs node the only voter. Such a node would become leader before its vote
        // and log are durable, so after a power loss it could lead the same term again with
        // different entries.
        let is_safe = |voters: &[u64]| match voters {
            [] => false,
            [only] => self.machines[only].kind == Kind::Ours,
            _ => true,
        };
        if conf.after(&change).is_ok_and(|next| is_safe(&next.voters)) {
            self.propose_change(leader, &change);
        }
    }

    fn propose_change(&mut self, leader: u64, change: &ConfChange) {
        let use_v1 = self.chance(0.5);
        let machine = self.machine(leader);
        let kind = machine.kind;
        let Some(node) = &mut machine.node else { return };
        let Some(position) = node.propose_change(change, use_v1) else { return };
        self.checker.proposed(leader, position, &change.encode());
        self.checker.coverage.record(match (change.is_joint(), change.changes.is_empty()) {
            (true, _) => format!("{kind:?} proposes a joint change, {:?}", change.transition),
            (false, true) => format!("{kind:?} proposes to leave"),
            (false, false) => {
                format!("{kind:?} proposes a simple change, {:?}", change.changes[0].kind)
            }
        });
    }

    /// Partitions one or two machines from the rest, in one or both directions.
    fn partition(&mut self) {
        let ids = self.ids();
        let mut island = vec![self.pick_victim()];
        if self.chance(0.4) {
            island.push(self.pick(&ids));
        }
        let (outward, inward) =
            self.pick(&[(true, true), (true, true), (true, false), (false, true)]);
        for &a in &island {
            for &b in ids.iter().filter(|id| !island.contains(id)) {
                if outward {
                    self.blocked_links.insert((a, b));
                }
                if inward {
                    self.blocked_links.insert((b, a));
                }
            }
        }
    }

    /// Drives the liveness check after faults have ended. The check commits a few proposals, reads
    /// on every member, and leaves any joint configuration.
    fn drive_liveness(&mut self) {
        let now = self.now;
        if let Some((position, since)) = self.liveness.proposal {
            if self.checker.is_acknowledged(position) {
                self.liveness.acknowledged += 1;
                self.liveness.proposal = None;
            } else if now > since + PROPOSAL_TIMEOUT {
                self.liveness.proposal = None;
            }
        }

        let Some(leader) = self.newest_leader() else { return };
        if self.liveness.proposal.is_none() && self.liveness.acknowledged < LIVENESS_PROPOSALS {
            self.liveness.proposal = self.propose(leader).map(|position| (position, now));
        }

        let conf = self.machines[&leader].conf.clone();
        if !conf.is_joint() {
            self.stop_removed_nodes(leader, &conf);
        } else if !conf.auto_leave {
            self.propose_change(leader, &ConfChange::leave());
        }

        for member in conf.members() {
            let is_pending = self.reads.values().any(|(reader, _)| *reader == member);
            if !self.liveness.readers.contains(&member) && (!is_pending || self.chance(0.5)) {
                self.read(member);
            }
        }
    }

    /// Returns the node that claims leadership in the highest term.
    pub(crate) fn newest_leader(&self) -> Option<u64> {
        let term = |id: &u64| self.view(*id).map_or(0, |view| view.term);
        self.leaders().into_iter().max_by_key(term)
    }

    /// Stops removed nodes once all members have applied the leader's whole log. Until then, a
    /// member may still need the removed nodes' votes, or a pending conf change may add those nodes
    /// back.
    fn stop_removed_nodes(&mut self, leader: u64, conf: &ConfState) {
        let last = self.view(leader).map_or(0, |view| view.last);
        if !conf.members().iter().all(|id| self.machines[id].applied == last) {
            return;
        }
        for id in self.ids() {
            if !conf.contains(id) && self.machines[&id].node.is_some() {
                self.stop(id);
            }
        }
    }

    /// Returns true if the liveness check is complete and all members have the same state.
    pub(crate) fn has_converged(&self) -> bool {
        if self.liveness.acknowledged < LIVENESS_PROPOSALS {
            return false;
        }
        let Some(leader) = self.newest_leader() else { return false };
        let Some(view) = self.view(leader) else { return false };

        let conf = &self.machines[&leader].conf;
        let state = self.machines[&leader].state;
        let is_done = |id: &u64| {
            let machine = &self.machines[id];
            machine.applied == view.last
                && machine.state == state
                && machine.conf == *conf
                && self.liveness.readers.contains(id)
        };

        !conf.is_joint()
            && conf.members().iter().all(is_done)
            && self
                .machines
                .values()
                .all(|machine| conf.contains(machine.id) || machine.node.is_none())
    }
}
