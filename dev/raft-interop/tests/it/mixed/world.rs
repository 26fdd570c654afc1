//! Runs a mixed group in virtual time. Events are processed in order, each to completion, and the
//! seed determines the entire run.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use raft::{ConfChange, ConfState, EntryKind};
use raft_interop::{
    hash::{fingerprint, mix},
    rng::{Seed, pick},
};
use runtime::Rng;

use super::{
    checker::{Checker, Coverage, state_after},
    machine::Machine,
    network::Envelope,
    node::{Kind, View, Work},
    plan::{Plan, Scenario, TICK},
    translate::Translator,
    workload::Liveness,
};

/// A scheduled event.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    Tick(u64),
    Deliver(Envelope),
    /// A machine's oldest write becomes durable. This variant and `Apply` hold the node ID and the
    /// incarnation that the event is meant for.
    Synced(u64, u64),
    Apply(u64, u64),
    /// Tells a node that a message to a peer was not delivered, as (node, peer). `SnapshotSent`
    /// below also holds whether the snapshot arrived.
    Unreachable(u64, u64),
    SnapshotSent(u64, u64, bool),
    Start(u64),
    Act,
}

/// How the trace of a run is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trace {
    /// No trace is recorded, which is fastest.
    Off,
    /// The trace is hashed.
    Hash,
    /// The trace is printed.
    Print,
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub(crate) coverage: Coverage,
    pub(crate) trace: u64,
    /// The number of ticks between the end of the faults and convergence.
    pub(crate) recovery_ticks: u64,
}

/// A mixed Raft group with its network and workload.
pub(crate) struct World {
    pub(crate) scenario: Scenario,
    pub(crate) plan: Plan,
    pub(crate) rng: Rng,
    pub(crate) now: u64,
    queue: BTreeMap<(u64, u64), Event>,
    events: u64,
    pub(crate) machines: BTreeMap<u64, Machine>,
    pub(crate) translator: Translator,
    pub(crate) checker: Checker,
    /// The blocked links, as (from, to).
    pub(crate) blocked_links: BTreeSet<(u64, u64)>,
    /// Whether fault injection has ended.
    pub(crate) faults_ended: bool,
    /// Pending reads by context, each with the requesting node and the minimum valid read index.
    pub(crate) reads: BTreeMap<u64, (u64, u64)>,
    /// The last number that was used as a proposal or a read context.
    pub(crate) last_number: u64,
    pub(crate) liveness: Liveness,
    trace: Trace,
    trace_hash: u64,
}

impl World {
    pub(crate) fn new(scenario: Scenario, seed: u64, trace: Trace) -> World {
        let mut rng = Seed(seed).stream(scenario.stream);
        let plan = Plan::sample(&scenario, seed, &mut rng);

        let conf = ConfState::of_voters(1..=plan.members.len() as u64);
        let mut machines = BTreeMap::new();
        let members = plan.members.iter().map(|&kind| (kind, conf.clone()));
        let spares = plan.spares.iter().map(|&kind| (kind, ConfState::default()));
        for ((kind, conf), id) in members.chain(spares).zip(1..) {
            machines.insert(id, Machine::new(id, kind, plan.settings, &conf));
        }

        let mut world = World {
            scenario,
            plan,
            rng,
            now: 0,
            queue: BTreeMap::new(),
            events: 0,
            machines,
            translator: Translator::default(),
            checker: Checker::new(conf),
            blocked_links: BTreeSet::new(),
            faults_ended: false,
            reads: BTreeMap::new(),
            last_number: 0,
            liveness: Liveness::default(),
            trace,
            trace_hash: 0,
        };

        for id in world.ids() {
            world.start(id);
            let phase = world.up_to(TICK);
            world.after(phase, Event::Tick(id));
        }
        world.after(0, Event::Act);
        world
    }

    /// Injects faults for `fault_ticks`, then heals the group and runs until it converges.
    pub(crate) fn run(mut self, fault_ticks: u64) -> Outcome {
        let recovery_ticks_max = self.plan.recovery_ticks_max();
        while self.now < fault_ticks * TICK {
            self.next();
        }

        self.heal();
        let healed_at = self.now;
        while !self.has_converged() {
            let ticks = (self.now - healed_at) / TICK;
            assert!(
                ticks < recovery_ticks_max,
                "group did not converge after {ticks} ticks:\n{}",
                self.describe()
            );
            self.next();
        }

        let leader = self.newest_leader().expect("converged group should have a leader");
        self.checker.check_final_log(self.machines[&leader].applied);
        let recovery_ticks = (self.now - healed_at) / TICK;
        Outcome { coverage: self.checker.coverage, trace: self.trace_hash, recovery_ticks }
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.machines.keys().copied().collect()
    }

    /// Returns a random number in `0..=max`.
    pub(crate) fn up_to(&mut self, max: u64) -> u64 {
        self.rng.range(0..=max)
    }

    pub(crate) fn chance(&mut self, probability: f64) -> bool {
        self.rng.chance(probability)
    }

    /// Picks a random element of `items`, which must not be empty.
    pub(crate) fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        *pick(&mut self.rng, items)
    }

    pub(crate) fn view(&self, id: u64) -> Option<View> {
        self.machines[&id].node.as_ref().map(|node| node.view())
    }

    /// Returns the nodes that believe they are the leader.
    pub(crate) fn leaders(&self) -> Vec<u64> {
        let is_leader = |id: &u64| self.view(*id).is_some_and(|view| view.is_leader);
        self.ids().into_iter().filter(is_leader).collect()
    }

    pub(crate) fn machine(&mut self, id: u64) -> &mut Machine {
        self.machines.get_mut(&id).expect("machine id should exist")
    }

    pub(crate) fn after(&mut self, delay: u64, event: Event) {
        self.events += 1;
        self.queue.insert((self.now + delay, self.events), event);
    }

    pub(crate) fn start_after(&mut self, delay: u64, id: u64) {
        self.after(delay, Event::Start(id));
    }

    pub(crate) fn next_act_after(&mut self, delay: u64) {
        self.after(delay, Event::Act);
    }

    pub(crate) fn start(&mut self, id: u64) {
        let rng = self.rng.fork();
        let machine = self.machine(id);
        if machine.node.is_none() {
            machine.start(rng);
        }
    }

    fn next(&mut self) {
        let ((now, _), event) =
            self.queue.pop_first().expect("tick events should keep the queue non-empty");
        self.now = now;
        self.record_trace(&event);
        let touched = self.perform(event);
        for id in touched {
            self.drive(id);
        }
    }

    /// Performs an event and returns the nodes that it may have affected.
    fn perform(&mut self, event: Event) -> Vec<u64> {
        match event {
            Event::Tick(id) => {
                let drift = self.up_to(10);
                self.after(TICK - 5 + drift, Event::Tick(id));
                if let Some(node) = &mut self.machine(id).node {
                    node.tick();
                }
                vec![id]
            }
            Event::Deliver(envelope) => {
                let to = envelope.to;
                self.deliver(envelope);
                vec![to]
            }
            Event::Synced(id, incarnation) => {
                self.sync_due_writes(id, incarnation);
                vec![id]
            }
            Event::Apply(id, incarnation) => {
                if self.machine(id).incarnation == incarnation {
                    self.apply(id);
                }
                vec![id]
            }
            Event::Unreachable(id, peer) => {
                if let Some(node) = &mut self.machine(id).node {
                    node.report_unreachable(peer);
                }
                vec![id]
            }
            Event::SnapshotSent(id, peer, has_arrived) => {
                if let Some(node) = &mut self.machine(id).node {
                    node.report_snapshot(peer, has_arrived);
                }
                vec![id]
            }
            Event::Start(id) => {
                // Once faults have ended, `heal` has already started all machines.
                if !self.faults_ended {
                    self.start(id);
                }
                vec![id]
            }
            Event::Act => {
                self.act();
                self.ids()
            }
        }
    }

    /// Processes a node's Readies until there are none, then checks its status.
    fn drive(&mut self, id: u64) {
        while let Some(work) = self.machine(id).node.as_mut().and_then(|node| node.work()) {
            self.process_work(id, work);
        }
        if let Some(view) = self.view(id) {
            let machine = &self.machines[&id];
            let kind = machine.kind;
            let transfer_from = machine.transfer_from;
            if self.checker.observe(id, kind, view)
                && let Some((from, term)) = transfer_from
                && view.term == term + 1
            {
                self.checker.coverage.record(format!("{from:?} transfers leadership to {kind:?}"));
            }
            self.record_trace(&view);
        }
    }

    fn process_work(&mut self, id: u64, mut work: Work) {
        self.send(id, std::mem::take(&mut work.messages));
        for (context, index) in std::mem::take(&mut work.reads) {
            self.complete_read(id, context, index);
        }

        if work.has_replaced
            && let Some(view) = self.view(id)
            && view.leader != 0
        {
            let kind = self.machines[&id].kind;
            let from = self.machines[&view.leader].kind;
            self.checker.coverage.record(format!("{from:?} replaces entries of {kind:?}"));
        }

        let has_snapshot = work.snapshot.is_some();
        let committed = std::mem::take(&mut work.committed);
        let delay = if work.must_sync { self.delay(self.plan.sync_max) } else { 0 };
        let now = self.now;
        let machine = self.machine(id);
        let kind = machine.kind;
        let incarnation = machine.incarnation;
        if has_snapshot {
            machine.to_apply.clear();
        }
        let has_committed = !committed.is_empty();
        machine.to_apply.extend(committed);

        // Writes become durable in order.
        let due = machine.writes.back().map_or(0, |write| write.due).max(now + delay);
        machine.queue_write(due, work);
        if now >= due || (has_snapshot && kind == Kind::Theirs) {
            // raft-rs requires a snapshot to be applied before anything else happens.
            self.sync_all(id);
        } else {
            self.after(due - now, Event::Synced(id, incarnation));
        }

        if has_committed {
            match self.delay(self.plan.apply_max) {
                0 => self.apply(id),
                delay => self.after(delay, Event::Apply(id, incarnation)),
            }
        }
    }

    fn delay(&mut self, max: u64) -> u64 {
        let max = if self.faults_ended { max.min(10) } else { max };
        self.up_to(max)
    }

    fn sync_due_writes(&mut self, id: u64, incarnation: u64) {
        let now = self.now;
        while self.machine(id).incarnation == incarnation
            && self.machine(id).writes.front().is_some_and(|write| now >= write.due)
        {
            self.sync_one(id);
        }
    }

    fn sync_all(&mut self, id: u64) {
        while !self.machine(id).writes.is_empty() {
            self.sync_one(id);
        }
    }

    fn sync_one(&mut self, id: u64) {
        let machine = self.machine(id);
        let synced = machine.synced();
        machine.refresh_snapshot();
        let kind = machine.kind;
        let state = machine.state;
        let from = machine.snapshot_from;

        if let Some(hard_state) = synced.hard_state
            && let Some(candidate) = self.checker.persisted(id, hard_state)
        {
            let candidate = self.machines[&candidate].kind;
            self.checker.coverage.record(format!("{kind:?} votes for {candidate:?}"));
        }
        if let Some(meta) = &synced.restored {
            self.checker.restored(id, meta, state);
            let from = from.expect("snapshot should have a sender");
            self.checker.coverage.record(format!("{from:?} sends a snapshot to {kind:?}"));
        }

        self.send(id, synced.messages);
    }

    /// Applies all committed entries that are queued on a machine.
    fn apply(&mut self, id: u64) {
        let keep = self.plan.keep;
        let checker = &mut self.checker;
        let machine = self.machines.get_mut(&id).expect("machine id should exist");
        while let Some(entry) = machine.to_apply.pop_front() {
            let Some(node) = &mut machine.node else { return };
            let state = state_after(machine.state, &entry);
            checker.applied(id, machine.kind, &entry, state);

            let mut conf = None;
            if entry.kind == EntryKind::ConfChange {
                let change =
                    ConfChange::decode(&entry.data).expect("conf change entry should decode");
                let was_leader = node.view().is_leader;
                let members = node.apply_change(&change);
                if was_leader && !members.is_voter(id) {
                    checker
                        .coverage
                        .record(format!("{:?} loses its vote while it leads", machine.kind));
                }
                checker.check_conf(id, entry.index, &members);
                if !machine.conf.is_joint() && members.is_joint() {
                    checker.coverage.record(format!("{:?} is in a joint state", machine.kind));
                }
                conf = Some(members);
            }

            node.applied(entry.index);
            machine.record_applied(&entry, state, conf);
        }

        machine.refresh_snapshot();
        machine.compact(keep);
    }

    fn complete_read(&mut self, id: u64, context: u64, index: u64) {
        let Some((reader, min_index)) = self.reads.remove(&context) else { return };
        assert_eq!(reader, id, "read should complete on the node that requested it");
        assert!(
            min_index <= index,
            "stale read on node {id}: read index is {index}, but {min_index} was already committed"
        );
        if self.faults_ended {
            self.liveness.readers.insert(id);
        }
        let leader = self.view(id).map_or(0, |view| view.leader);
        if leader != 0 {
            let kind = self.machines[&id].kind;
            let from = self.machines[&leader].kind;
            let role = if leader == id { "itself" } else { "a follower" };
            self.checker.coverage.record(format!("{from:?} serves a read for {kind:?}, {role}"));
        }
    }

    /// Ends fault injection, heals the network and starts all machines.
    fn heal(&mut self) {
        self.faults_ended = true;
        self.blocked_links.clear();
        for id in self.ids() {
            self.start(id);
            self.drive(id);
        }
    }

    /// Crashes a machine, discarding all state that is not durable.
    pub(crate) fn stop(&mut self, id: u64) {
        self.machine(id).stop();
        self.reads.retain(|_, (reader, _)| *reader != id);
    }

    fn record_trace(&mut self, value: &dyn std::fmt::Debug) {
        match self.trace {
            Trace::Off => {}
            Trace::Hash => {
                let mut text = String::new();
                let _ = write!(text, "{} {value:?}", self.now);
                self.trace_hash = mix(self.trace_hash ^ fingerprint(text.as_bytes()));
            }
            Trace::Print => println!("{:>6} {value:?}", self.now),
        }
    }

    /// Describes the state of all nodes, for failure messages.
    pub(crate) fn describe(&self) -> String {
        let mut text = format!("{:?}\n", self.plan);
        for (id, machine) in &self.machines {
            let view = self.view(*id);
            let applied = machine.applied;
            let _ = writeln!(
                text,
                "node {id} {:?}: {view:?}, applied {applied}, {:?}",
                machine.kind, machine.conf
            );
        }
        text
    }
}
