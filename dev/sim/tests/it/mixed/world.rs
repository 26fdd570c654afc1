//! Runs a mixed group in virtual time. Events are processed in order, each to completion, and the
//! seed determines the entire run.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use raft::{ConfChange, ConfState, EntryKind};
use runtime::Rng;
use sim::{
    hash::{fingerprint, mix},
    rng::{Seed, pick},
};

use super::{
    judge::{Judge, Seen, state_after},
    machine::Machine,
    network::Envelope,
    node::{Kind, View, Work},
    people::Rest,
    plan::{Plan, Scenario, TICK},
    translate::Interpreter,
};

/// A scheduled event.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    Tick(u64),
    Arrives(Envelope),
    /// A machine's oldest write becomes durable. Like `Applies`, it holds the node id and the
    /// incarnation that it is meant for.
    Synced(u64, u64),
    Applies(u64, u64),
    /// Tells a node that a message to a peer was not delivered. `SnapshotSent` reports the status
    /// of a snapshot.
    Unreachable(u64, u64),
    SnapshotSent(u64, u64, bool),
    Starts(u64),
    Acts,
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
    pub(crate) seen: Seen,
    pub(crate) trace: u64,
    /// The number of ticks between the end of the faults and convergence.
    pub(crate) calm_ticks: u64,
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
    pub(crate) interpreter: Interpreter,
    pub(crate) judge: Judge,
    /// The blocked links, as (from, to).
    pub(crate) cuts: BTreeSet<(u64, u64)>,
    /// Whether fault injection has ended.
    pub(crate) is_calm: bool,
    /// Pending reads by context, each with its node and its minimum valid read index.
    pub(crate) reads: BTreeMap<u64, (u64, u64)>,
    /// The last number that was used as a proposal or a read context.
    pub(crate) numbers: u64,
    pub(crate) rest: Rest,
    trace: Trace,
    trace_hash: u64,
}

impl World {
    pub(crate) fn new(scenario: Scenario, seed: u64, trace: Trace) -> World {
        let mut rng = Seed(seed).stream(scenario.name);
        let plan = Plan::draw(&scenario, seed, &mut rng);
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
            interpreter: Interpreter::default(),
            judge: Judge::new(conf),
            cuts: BTreeSet::new(),
            is_calm: false,
            reads: BTreeMap::new(),
            numbers: 0,
            rest: Rest::default(),
            trace,
            trace_hash: 0,
        };
        for id in world.ids() {
            world.start(id);
            let phase = world.up_to(TICK);
            world.after(phase, Event::Tick(id));
        }
        world.after(0, Event::Acts);
        world
    }

    /// Injects faults for `fault_ticks`, then heals the group and runs until it converges.
    pub(crate) fn run(mut self, fault_ticks: u64) -> Outcome {
        let calm_ticks_max = self.plan.calm_ticks_max();
        while self.now < fault_ticks * TICK {
            self.next();
        }
        self.calm();
        let calm_since = self.now;
        while !self.is_at_rest() {
            let ticks = (self.now - calm_since) / TICK;
            assert!(ticks < calm_ticks_max, "group did not converge after {ticks} ticks:\n{}", self.describe());
            self.next();
        }
        let leader = self.last_leader().expect("converged group should have a leader");
        self.judge.ended(self.machines[&leader].applied);
        let calm_ticks = (self.now - calm_since) / TICK;
        Outcome { seen: self.judge.seen, trace: self.trace_hash, calm_ticks }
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
        let leads = |id: &u64| self.view(*id).is_some_and(|view| view.is_leader);
        self.ids().into_iter().filter(leads).collect()
    }

    pub(crate) fn machine(&mut self, id: u64) -> &mut Machine {
        self.machines.get_mut(&id).expect("machine id should exist")
    }

    pub(crate) fn after(&mut self, delay: u64, event: Event) {
        self.events += 1;
        self.queue.insert((self.now + delay, self.events), event);
    }

    pub(crate) fn start_after(&mut self, delay: u64, id: u64) {
        self.after(delay, Event::Starts(id));
    }

    pub(crate) fn next_act_after(&mut self, delay: u64) {
        self.after(delay, Event::Acts);
    }

    pub(crate) fn start(&mut self, id: u64) {
        let rng = self.rng.fork();
        let machine = self.machine(id);
        if machine.node.is_none() {
            machine.start(rng);
        }
    }

    fn next(&mut self) {
        let ((now, _), event) = self.queue.pop_first().expect("tick events should keep the queue non-empty");
        self.now = now;
        self.note(&event);
        let touched = self.perform(event);
        for id in touched {
            self.carry_out(id);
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
            Event::Arrives(envelope) => {
                let to = envelope.to;
                self.deliver(envelope);
                vec![to]
            }
            Event::Synced(id, incarnation) => {
                self.sync_what_is_due(id, incarnation);
                vec![id]
            }
            Event::Applies(id, incarnation) => {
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
            Event::Starts(id) => {
                // Once faults have ended, `heal` has already started all machines.
                if !self.is_calm {
                    self.start(id);
                }
                vec![id]
            }
            Event::Acts => {
                self.act();
                self.ids()
            }
        }
    }

    /// Processes a node's Readies until there are none, then checks its status.
    fn carry_out(&mut self, id: u64) {
        while let Some(work) = self.machine(id).node.as_mut().and_then(|node| node.work()) {
            self.carry_out_work(id, work);
        }
        if let Some(view) = self.view(id) {
            let machine = &self.machines[&id];
            let (kind, asked_by) = (machine.kind, machine.asked_by);
            if self.judge.look(id, kind, view)
                && let Some((from, term)) = asked_by
                && view.term == term + 1
            {
                self.judge.seen.note(format!("{from:?} hands over to {kind:?}"));
            }
            self.note(&view);
        }
    }

    fn carry_out_work(&mut self, id: u64, mut work: Work) {
        self.send(id, std::mem::take(&mut work.letters));
        for (context, index) in std::mem::take(&mut work.reads) {
            self.answer_read(id, context, index);
        }
        if work.has_replaced
            && let Some(view) = self.view(id)
            && view.leader != 0
        {
            let (kind, from) = (self.machines[&id].kind, self.machines[&view.leader].kind);
            self.judge.seen.note(format!("{from:?} replaces entries of {kind:?}"));
        }
        let has_snapshot = work.snapshot.is_some();
        let committed = std::mem::take(&mut work.committed);
        let delay = if work.must_sync { self.delay(self.plan.sync_max) } else { 0 };
        let now = self.now;
        let machine = self.machine(id);
        let (kind, incarnation) = (machine.kind, machine.incarnation);
        if has_snapshot {
            machine.to_apply.clear();
        }
        let has_committed = !committed.is_empty();
        machine.to_apply.extend(committed);
        let due = machine.writes.back().map_or(0, |write| write.due).max(now + delay);
        machine.order_write(due, work);
        if due <= now || (has_snapshot && kind == Kind::Theirs) {
            // raft-rs requires a snapshot to be applied before anything else happens.
            self.sync_all(id);
        } else {
            self.after(due - now, Event::Synced(id, incarnation));
        }
        if has_committed {
            match self.delay(self.plan.apply_max) {
                0 => self.apply(id),
                delay => self.after(delay, Event::Applies(id, incarnation)),
            }
        }
    }

    fn delay(&mut self, max: u64) -> u64 {
        let max = if self.is_calm { max.min(10) } else { max };
        self.up_to(max)
    }

    fn sync_what_is_due(&mut self, id: u64, incarnation: u64) {
        let now = self.now;
        while self.machine(id).incarnation == incarnation
            && self.machine(id).writes.front().is_some_and(|write| write.due <= now)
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
        machine.keep_image();
        let (kind, state, from) = (machine.kind, machine.state, machine.snapshot_from);
        if let Some(hard_state) = synced.hard_state
            && let Some(candidate) = self.judge.persisted(id, hard_state)
        {
            let candidate = self.machines[&candidate].kind;
            self.judge.seen.note(format!("{kind:?} votes for {candidate:?}"));
        }
        if let Some(meta) = &synced.restored {
            self.judge.restored(id, meta, state);
            let from = from.expect("snapshot should have a sender");
            self.judge.seen.note(format!("{from:?} gives a snapshot to {kind:?}"));
        }
        self.send(id, synced.letters);
    }

    /// Applies all committed entries that are queued on a machine.
    fn apply(&mut self, id: u64) {
        let keep = self.plan.keep;
        let judge = &mut self.judge;
        let machine = self.machines.get_mut(&id).expect("machine id should exist");
        while let Some(entry) = machine.to_apply.pop_front() {
            let Some(node) = &mut machine.node else { return };
            let state = state_after(machine.state, &entry);
            judge.applied(id, machine.kind, &entry, state);
            let mut conf = None;
            if entry.kind == EntryKind::ConfChange {
                let change = ConfChange::decode(&entry.data).expect("conf change entry should decode");
                let was_leader = node.view().is_leader;
                let members = node.apply_change(&change);
                if was_leader && !members.is_voter(id) {
                    judge.seen.note(format!("{:?} loses its vote while it leads", machine.kind));
                }
                judge.changed(id, entry.index, &members);
                if !machine.conf.is_joint() && members.is_joint() {
                    judge.seen.note(format!("{:?} is in a joint state", machine.kind));
                }
                conf = Some(members);
            }
            node.applied(entry.index);
            machine.note_applied(&entry, state, conf);
        }
        machine.keep_image();
        machine.compact(keep);
    }

    fn answer_read(&mut self, id: u64, context: u64, index: u64) {
        let Some((reader, least)) = self.reads.remove(&context) else { return };
        assert_eq!(reader, id, "read should complete on the node that requested it");
        assert!(least <= index, "stale read on node {id}: read index is {index}, but {least} was already committed");
        if self.is_calm {
            self.rest.readers.insert(id);
        }
        let leader = self.view(id).map_or(0, |view| view.leader);
        if leader != 0 {
            let (kind, from) = (self.machines[&id].kind, self.machines[&leader].kind);
            let own = if leader == id { "itself" } else { "a follower" };
            self.judge.seen.note(format!("{from:?} answers a read of {kind:?}, {own}"));
        }
    }

    /// Ends fault injection, heals the network and starts all machines.
    fn calm(&mut self) {
        self.is_calm = true;
        self.cuts.clear();
        for id in self.ids() {
            self.start(id);
            self.carry_out(id);
        }
    }

    /// Crashes a machine, discarding all state that is not durable.
    pub(crate) fn stop(&mut self, id: u64) {
        self.machine(id).stop();
        self.reads.retain(|_, (reader, _)| *reader != id);
    }

    fn note(&mut self, what: &dyn std::fmt::Debug) {
        match self.trace {
            Trace::Off => {}
            Trace::Hash => {
                let mut text = String::new();
                let _ = write!(text, "{} {what:?}", self.now);
                self.trace_hash = mix(self.trace_hash ^ fingerprint(text.as_bytes()));
            }
            Trace::Print => println!("{:>6} {what:?}", self.now),
        }
    }

    /// Describes the state of all nodes, for failure messages.
    pub(crate) fn describe(&self) -> String {
        let mut text = format!("{:?}\n", self.plan);
        for (id, machine) in &self.machines {
            let (view, applied) = (self.view(*id), machine.applied);
            let _ = writeln!(
                text,
                "node {id} {:?}: {view:?}, applied {applied}, {:?}",
                machine.kind, machine.conf
            );
        }
        text
    }
}
