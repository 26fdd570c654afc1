//! One seed, from the first event to the verdict.
//!
//! 1. **Chaos**: faults strike while clients write and read and an operator changes the members.
//! 2. **A quorum**: faults end, but only machines that make a quorum are there. A write must be committed and a read
//!    answered before a bound.
//! 3. **All**: every machine comes back, clients fall silent. All members must come to the same state before a bound.
//!
//! Checkers listen all the time.

use std::collections::BTreeSet;

use raft::{ConfState, Storage};
use runtime::Rng;

use super::{
    command::Command,
    judge::Judge,
    log::DiskLog,
    members::{draw_change, draw_core, survives_loss},
    node::{self, RaftNode, has_change, peer_id},
    options::Options,
    words::{Input, Report, Request},
};
use crate::{
    checker::{Verdict, Violation},
    nemesis::{Blow, FaultKind, Moment, Nemesis, Patience, Plan, View},
    required::{REQUIRED, REQUIRED_COUNTS, Required},
    rng::{Seed, index, pick},
    runner::{self, Mutant, Play, Run, Settings, Simulation},
    swarm::{Fault, SECOND, Swarm},
    world::{MachineId, Side, Time, World, network::exponential},
};

/// Entries that are not applied yet where clients add no more.
const BACKLOG_MAX: u64 = 200;

/// What happens outside of machines.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    /// A fault strikes, or ends.
    Fault(Plan),
    /// A client writes.
    Write,
    /// A client reads.
    Read,
    /// The operator changes the members.
    Change,
    /// The operator has the leadership handed over.
    Transfer,
    /// Whether the aim of the phase is reached is looked at.
    Look,
}

impl From<Plan> for Action {
    fn from(plan: Plan) -> Action {
        Action::Fault(plan)
    }
}

/// What a machine is to its group.
#[derive(Clone, Copy, Debug, Default)]
struct Home {
    /// Counts the disks that it had.
    disk: u64,
    /// It stays off for now.
    dead: bool,
    /// Its peer has been in the group.
    was_member: bool,
    /// The term in which it leads.
    leads_in: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    Chaos,
    /// From which write and read on one has to succeed; whether one has.
    Quorum {
        from: u64,
        written: bool,
        read: bool,
    },
    All,
    Done,
}

/// One Raft group, its clients and its operator.
pub struct RaftGroup {
    swarm: Swarm,
    options: Options,
    world: World<RaftNode>,
    nemesis: Nemesis,
    /// Of clients and operators.
    rng: Rng,
    judge: Judge,
    homes: Vec<Home>,
    /// Peers whose disks are gone.
    lost: BTreeSet<u64>,
    phase: Phase,
    /// When the phase must have reached its aim.
    deadline: u64,
    /// Names writes and reads.
    operations: u64,
}

impl Simulation for RaftGroup {
    const COMMAND: &'static str = "";
    const USUAL: Settings = Settings::of(20 * SECOND);
    const REQUIRED: &'static [Required] =
        &[Required { from_seeds: 400, marks: REQUIRED, counts: REQUIRED_COUNTS }];
    const MUTANTS: &'static [&'static [Mutant]] = &[raft::MUTANTS];

    fn run(seed: u64, settings: Settings) -> Run {
        runner::play::<RaftGroup>(seed, settings)
    }
}

impl Play for RaftGroup {
    // A usual run has 20,000 to 100,000 events.
    const EVENTS_MAX: u64 = 3_000_000;
    const FAULTS: &'static [Fault] = &[
        (FaultKind::Crash, 0.4, 8.0),
        (FaultKind::PowerLoss, 2.0, 20.0),
        (FaultKind::Partition, 0.6, 8.0),
        (FaultKind::IsolateLeader, 0.8, 8.0),
        (FaultKind::NewLeader, 0.2, 3.0),
        (FaultKind::Clog, 0.3, 5.0),
        (FaultKind::Freeze, 0.8, 10.0),
        (FaultKind::Doze, 1.0, 15.0),
        (FaultKind::WallJump, 1.0, 8.0),
        (FaultKind::Stall, 0.5, 8.0),
        (FaultKind::SyncError, 1.0, 10.0),
        (FaultKind::FullDisk, 2.0, 15.0),
        (FaultKind::CutPower, 1.5, 10.0),
        (FaultKind::Wipe, 2.0, 12.0),
        (FaultKind::Usurp, 1.0, 10.0),
    ];
    type Node = RaftNode;

    fn new(root: Seed, swarm: Swarm, settings: Settings) -> RaftGroup {
        let options = Options::draw(root, &swarm);
        let first = ConfState::of_voters((0..options.voters).map(|machine| peer_id(machine, 0)));
        let world = World::new(root, swarm.world_options(settings.text), Vec::new());
        world.trace.line(0, || format!("{swarm:#?}\n{options:#?}"));
        let leader = options.election_min();
        // Nobody here gives a machine up, or minds the date.
        let patience = Patience { leader, machine: 0, date: 3_600 * SECOND };
        RaftGroup {
            world,
            nemesis: Nemesis::new(&swarm, patience, root.stream("faults")),
            rng: root.stream("workload"),
            judge: Judge::new(first),
            homes: (0..swarm.machines)
                .map(|machine| Home { was_member: machine < options.voters, ..Home::default() })
                .collect(),
            lost: BTreeSet::new(),
            phase: Phase::Chaos,
            deadline: settings.chaos,
            operations: 0,
            swarm,
            options,
        }
    }

    fn world(&mut self) -> &mut World<RaftNode> {
        &mut self.world
    }

    fn begin(&mut self) -> Verdict {
        for machine in 0..self.swarm.machines {
            self.boot(machine)?;
        }
        self.nemesis.begin(&mut self.world);
        for action in [Action::Write, Action::Read, Action::Change, Action::Transfer, Action::Look]
        {
            self.again(action);
        }
        Ok(())
    }

    fn act(&mut self, action: Action) -> Verdict {
        // Planned before the phase ended.
        if self.pause_before(&action).is_none() && !matches!(action, Action::Fault(_)) {
            return Ok(());
        }
        match &action {
            Action::Fault(Plan::Boot(machine)) => {
                let machine = *machine;
                if !self.homes[machine].dead && self.world.process(machine).is_none() {
                    self.boot(machine)?;
                }
            }
            Action::Fault(plan) => self.strike(*plan),
            Action::Write => self.write(),
            Action::Read => self.read(),
            Action::Change => self.change(),
            Action::Transfer => self.transfer(),
            Action::Look => self.look()?,
        }
        if !matches!(action, Action::Fault(_)) {
            self.again(action);
        }
        Ok(())
    }

    /// Processes have their say, and those that ended themselves are started again.
    fn listen(&mut self) -> Verdict {
        for (machine, report) in std::mem::take(&mut self.world.outside) {
            match &report {
                Report::Leads { term, .. } => {
                    self.homes[machine].leads_in = Some(*term);
                    self.nemesis.elected(&mut self.world, machine);
                }
                Report::Committed { .. } => {
                    self.nemesis.notice(&mut self.world, Moment::Commits(machine));
                }
                Report::Confirms { leader } => {
                    self.nemesis
                        .notice(&mut self.world, Moment::IsAnswered(node::machine_of(*leader)));
                }
                Report::Campaigns => {
                    self.homes[machine].leads_in = None;
                    self.nemesis.notice(&mut self.world, Moment::Campaigns(machine));
                }
                Report::Started { .. } | Report::Follows => {
                    self.homes[machine].leads_in = None;
                }
                Report::Members { conf, .. } => {
                    for (machine, home) in self.homes.iter_mut().enumerate() {
                        home.was_member |= conf.contains(peer_id(machine, home.disk));
                    }
                }
                Report::Written { value, .. } => self.succeeded(*value, true),
                Report::Read { id, .. } => self.succeeded(*id, false),
                _ => {}
            }
            let log = self.world.process(machine).map(RaftNode::log);
            self.judge.hear(report, log)?;
        }
        for machine in self.world.take_stopped() {
            let delay = self.rng.range(1_000..2 * SECOND);
            self.world.schedule(delay, Action::Fault(Plan::Boot(machine)));
        }
        Ok(())
    }

    fn deadline(&self) -> Option<Time> {
        (self.phase != Phase::Done).then_some(self.deadline)
    }

    fn deadline_passed(&mut self) -> Verdict {
        match self.phase {
            Phase::Chaos => self.heal_quorum(),
            Phase::Quorum { written, read, .. } => {
                let details = format!(
                    "with a healthy quorum for {} s: a write was committed: {written}, a read answered: \
                     {read}; {}",
                    self.options.liveness_bound() / SECOND,
                    self.describe()
                );
                Err(Violation::new("a healthy quorum makes progress", details))
            }
            Phase::All => {
                let details = format!(
                    "all healthy for {} s; {}",
                    self.options.liveness_bound() / SECOND,
                    self.describe()
                );
                Err(Violation::new("all replicas become equal", details))
            }
            Phase::Done => Ok(()),
        }
    }

    fn finish(&mut self) -> Verdict {
        self.judge.finish()
    }

    fn describe(&self) -> String {
        let (index, conf) = self.judge.members();
        let mut words = format!("; members at {index}: {conf:?}; lost: {:?}", self.lost);
        for (machine, process) in self.world.processes() {
            let status = process.status();
            let differs = if process.conf() == conf { "" } else { " (other members)" };
            words += &format!(
                "; m{machine}{differs} peer {} {:?} term {} leader {} applied {} committed {} last {}",
                status.id,
                status.role,
                status.term,
                status.leader,
                process.state().applied,
                status.committed,
                status.last_index
            );
        }
        words
    }

    fn counts(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("elections", self.judge.elections()),
            ("entries_committed", self.judge.last_committed()),
            ("operations_checked", self.judge.answers()),
        ]
    }
}

impl RaftGroup {
    /// Plans the next one of a kind of action, unless its time is over.
    fn again(&mut self, action: Action) {
        if let Some(mean) = self.pause_before(&action) {
            let delay = exponential(&mut self.rng, mean) + 1;
            self.world.schedule(delay, action);
        }
    }

    /// Microseconds between two actions of a kind, on average; none if there are none in this phase.
    fn pause_before(&self, action: &Action) -> Option<u64> {
        match action {
            Action::Fault(_) => None,
            Action::Write => Some(self.options.write_every).filter(|_| self.phase != Phase::All),
            Action::Read => Some(self.options.read_every).filter(|_| self.phase != Phase::All),
            Action::Change => self.options.change_every.filter(|_| self.phase == Phase::Chaos),
            Action::Transfer => self.options.transfer_every.filter(|_| self.phase == Phase::Chaos),
            Action::Look => Some(50_000),
        }
    }

    /// Starts the process of a machine from what its disk has.
    fn boot(&mut self, machine: MachineId) -> Verdict {
        let home = self.homes[machine];
        let first: Vec<u64> = match home.disk {
            0 if machine < self.options.voters => {
                (0..self.options.voters).map(|machine| peer_id(machine, 0)).collect()
            }
            _ => Vec::new(),
        };
        let disk = self.world.disk(machine);
        let found = match DiskLog::open(disk, &first) {
            Ok(found) => found,
            Err(_) if disk.is_short() => {
                self.world.schedule(SECOND / 10, Action::Fault(Plan::Boot(machine)));
                return Ok(());
            }
            Err(error) => {
                let details = format!("machine {machine}: {error}");
                return Err(Violation::new("a crash damages nothing durable", details));
            }
        };
        let rng = self.world.fork_rng(machine);
        let peer = peer_id(machine, home.disk);
        let process = RaftNode::new(peer, &self.options, found, rng)
            .map_err(|error| Violation::new("a node starts", format!("{peer}: {error}")))?;
        self.world.start(machine, process, Input::Started);
        Ok(())
    }

    /// What lives on the machine from now on is somebody new.
    fn new_disk(&mut self, machine: MachineId) {
        let home = &mut self.homes[machine];
        self.lost.insert(peer_id(machine, home.disk));
        *home = Home { disk: home.disk + 1, dead: home.dead, ..Home::default() };
    }

    fn strike(&mut self, plan: Plan) {
        let view = self.view();
        match self.nemesis.act(&mut self.world, &view, plan) {
            Blow::Nothing | Blow::ApplierStalls(..) | Blow::GoesBack(_) | Blow::Copied(_) => {}
            Blow::DiskLost(machine) => self.new_disk(machine),
        }
    }

    fn succeeded(&mut self, operation: u64, is_write: bool) {
        if let Phase::Quorum { from, written, read } = &mut self.phase
            && *from < operation
        {
            *(if is_write { written } else { read }) = true;
        }
    }

    // Clients.

    /// The machine that a client asks: one that believes to lead, mostly. There may be several, and those who are
    /// wrong are the interesting ones.
    fn ask(&mut self) -> MachineId {
        if self.rng.chance(self.options.ask_leader) {
            let leads = |&machine: &MachineId| {
                self.homes[machine].leads_in.is_some() && self.world.process(machine).is_some()
            };
            let leaders: Vec<MachineId> = (0..self.homes.len()).filter(leads).collect();
            if !leaders.is_empty() {
                return *pick(&mut self.rng, &leaders);
            }
        }
        index(&mut self.rng, self.homes.len())
    }

    fn write(&mut self) {
        if self.nemesis.is_calm(self.world.now()) {
            return;
        }
        let machine = self.ask();
        // Where nothing runs, a client gets no connection. And clients wait for answers: nobody piles up more than a
        // slow group can take.
        if self.world.process(machine).is_none_or(|process| BACKLOG_MAX < process.backlog()) {
            return;
        }
        let count = self.rng.range(1..=self.options.batch);
        let mut commands = Vec::new();
        for _ in 0..count {
            self.operations += 1;
            let key = self.rng.range(0..self.options.keys);
            let command = Command { key, value: self.operations };
            self.judge.write_begins(command);
            commands.push((command, self.rng.range(0..=self.options.padding) as usize));
        }
        let delay = self.rng.range(10..1_000);
        self.world.reach(delay, machine, Input::Request(Request::Write(commands)));
    }

    fn read(&mut self) {
        let machine = self.ask();
        if self.world.process(machine).is_none() {
            return;
        }
        self.operations += 1;
        let id = self.operations;
        let key = self.rng.range(0..self.options.keys);
        self.judge.read_begins(id, key);
        let delay = self.rng.range(10..1_000);
        self.world.reach(delay, machine, Input::Request(Request::Read { id, key }));
    }

    // The operator.

    fn change(&mut self) {
        self.retire();
        let Some(leader) = self.leader() else { return };
        let Some(process) = self.world.process(leader) else { return };
        // A change that waits somewhere would be made when the world is another one.
        if self.world.rest(leader).is_some() {
            return;
        }
        let conf = process.conf().clone();
        let others: Vec<u64> = self
            .world
            .processes()
            .map(|(_, process)| process.peer())
            .filter(|peer| !conf.contains(*peer) && !self.lost.contains(peer))
            .collect();
        if let Some(change) = draw_change(&mut self.rng, &conf, &others, &self.lost) {
            self.world.input(leader, Input::Request(Request::Change(change)));
        }
    }

    /// Gives a machine whose peer was removed a new disk and a new peer.
    fn retire(&mut self) {
        let (_, conf) = self.judge.members();
        let retired: Vec<MachineId> = (0..self.homes.len())
            .filter(|&machine| {
                let home = &self.homes[machine];
                home.was_member && !conf.contains(peer_id(machine, home.disk))
            })
            .collect();
        if retired.is_empty() || self.rng.chance(0.7) || !self.is_settled() {
            return;
        }
        let machine = *pick(&mut self.rng, &retired);
        if self.world.process(machine).is_some() {
            self.world.crash(machine);
            self.world.wipe(machine);
            self.new_disk(machine);
            self.world.schedule(SECOND / 10, Action::Fault(Plan::Boot(machine)));
        }
    }

    fn transfer(&mut self) {
        let (_, conf) = self.judge.members();
        let target = *pick(&mut self.rng, &conf.members());
        let machine = self.ask();
        let request =
            if self.rng.chance(0.15) { Request::Campaign } else { Request::Transfer(target) };
        if let (Request::Transfer(_), Some(leader)) = (&request, self.leader()) {
            self.nemesis.hands_over(&mut self.world, leader);
        }
        self.world.reach(100, machine, Input::Request(request));
    }

    /// The machine that leads in the highest term.
    fn leader(&self) -> Option<MachineId> {
        (0..self.homes.len())
            .filter(|&machine| self.world.process(machine).is_some())
            .max_by_key(|&machine| self.homes[machine].leads_in)
            .filter(|&machine| self.homes[machine].leads_in.is_some())
    }

    /// Whether any log has a change of the members that nobody has applied.
    fn is_changing(&self) -> bool {
        let (applied, _) = self.judge.members();
        (0..self.homes.len()).any(|machine| match self.world.process(machine) {
            // What the core has not handed over yet may be anything.
            Some(process) => {
                process.log().last_index() < process.status().last_index
                    || has_change(process.log(), applied)
            }
            None => DiskLog::open(self.world.disk(machine), &[])
                .is_ok_and(|(log, _)| has_change(&log, applied)),
        })
    }

    /// Whether every member runs, knows the members, and will know them after a restart; and nothing is changing. Only
    /// then may somebody who was removed really go, or a disk be lost: until then a member may count on him.
    fn is_settled(&self) -> bool {
        let (index, conf) = self.judge.members();
        let knows = |peer: &u64| {
            let process = self.world.processes().find(|(_, process)| process.peer() == *peer);
            process.is_some_and(|(_, process)| {
                process.conf() == conf && index <= self.judge.durable_commit(*peer)
            })
        };
        conf.members().iter().all(knows) && !self.is_changing()
    }

    fn view(&self) -> View {
        let (_, conf) = self.judge.members();
        let wounded = conf.members().iter().any(|peer| self.lost.contains(peer));
        let may_lose = !wounded && self.is_settled();
        let survives = |&machine: &MachineId| {
            may_lose && survives_loss(conf, peer_id(machine, self.homes[machine].disk))
        };
        View {
            leaders: self.leader().into_iter().collect(),
            spare: (0..self.homes.len()).filter(survives).collect(),
            schedulers: 0..0,
        }
    }

    // Phases.

    fn heal_quorum(&mut self) -> Verdict {
        self.nemesis.end(&mut self.world, &self.swarm);
        self.listen()?;
        let (_, conf) = self.judge.members();
        let conf = conf.clone();
        // While somebody counts on other members than these, all are needed, also those who were removed.
        let is_settled = self.is_settled();
        let core = draw_core(&mut self.rng, &conf, &self.lost, !is_settled);
        for machine in 0..self.homes.len() {
            let peer = peer_id(machine, self.homes[machine].disk);
            let is_there = match conf.contains(peer) {
                true => core.contains(&peer),
                false if !is_settled => true,
                false => !self.disturbs(machine) && self.rng.chance(0.5),
            };
            if is_there {
                if self.world.process(machine).is_none() {
                    self.boot(machine)?;
                }
            } else if self.rng.chance(0.5) {
                self.homes[machine].dead = true;
                if self.world.process(machine).is_some() {
                    self.world.crash(machine);
                }
            } else {
                self.world.network.set_isolated(machine, Side::Both, true);
            }
        }
        self.phase = Phase::Quorum { from: self.operations, written: false, read: false };
        self.deadline = self.world.now() + self.options.liveness_bound();
        Ok(())
    }

    /// Without pre-vote and check-quorum an operator has to switch off those who were removed.
    fn switch_off_disturbers(&mut self) {
        for machine in 0..self.homes.len() {
            let is_on = self.world.process(machine).is_some();
            if is_on && self.disturbs(machine) && self.is_settled() {
                self.homes[machine].dead = true;
                self.world.crash(machine);
            }
        }
    }

    /// Whether what lives there was removed from the group, may not know it, and keeps the others from electing a
    /// leader. With pre-vote and check-quorum it must not; without, an operator has to switch it off.
    fn disturbs(&self, machine: MachineId) -> bool {
        let core = &self.options.core;
        let (_, conf) = self.judge.members();
        let home = &self.homes[machine];
        let is_removed = home.was_member && !conf.contains(peer_id(machine, home.disk));
        is_removed && !(core.pre_vote && core.check_quorum)
    }

    fn heal_all(&mut self) -> Verdict {
        self.world.network.heal();
        for machine in 0..self.homes.len() {
            self.homes[machine].dead = false;
            if self.world.process(machine).is_none() {
                self.boot(machine)?;
            }
        }
        self.phase = Phase::All;
        self.deadline = self.world.now() + self.options.liveness_bound();
        Ok(())
    }

    /// Looks whether the aim of the phase is reached.
    fn look(&mut self) -> Verdict {
        match self.phase {
            Phase::Quorum { written: true, read: true, .. } => self.heal_all(),
            Phase::All if self.are_equal()? => {
                self.phase = Phase::Done;
                Ok(())
            }
            Phase::Quorum { .. } | Phase::All => {
                self.switch_off_disturbers();
                Ok(())
            }
            Phase::Chaos | Phase::Done => Ok(()),
        }
    }

    /// Whether all members are up to date; an error if they are, and differ.
    fn are_equal(&self) -> Result<bool, Violation> {
        let (_, conf) = self.judge.members();
        let last = self.judge.last_committed();
        for peer in conf.members().into_iter().filter(|peer| !self.lost.contains(peer)) {
            let process = self.world.processes().find(|(_, process)| process.peer() == peer);
            let Some((_, process)) = process else { return Ok(false) };
            if process.state().applied != last || process.conf() != conf {
                return Ok(false);
            }
            let state = process.state().fingerprint();
            if self.judge.state(last) != Some(state) {
                let details = format!("peer {peer} differs at {last}");
                return Err(Violation::new("all replicas become equal", details));
            }
        }
        Ok(true)
    }
}
