//! The single-group Raft scenario. A run has three phases:
//!
//! 1. **Chaos**: faults are injected while clients write and read and an admin changes the
//!    membership.
//! 2. **Quorum**: faults stop, but only a quorum of machines is guaranteed to be reachable. A write
//!    and a read must complete within the liveness bound.
//! 3. **All**: all machines recover and the clients stop. All members must reach the same state
//!    within the liveness bound.
//!
//! The safety checkers run throughout all phases.

use std::collections::BTreeSet;

use raft::{ConfState, Storage};
use runtime::Rng;

use super::{
    checkers::Checkers,
    command::Command,
    events::{Input, Report, Request},
    log::DiskLog,
    members::{random_change, random_quorum, survives_loss},
    node::{self, RaftNode, has_conf_change, peer_id},
    options::Options,
};
use crate::{
    checker::{Verdict, Violation},
    nemesis::{FaultKind, FollowUp, Nemesis, NemesisAction, NodeEvent, Timeouts, View},
    required::{REQUIRED, REQUIRED_COUNTS, Required},
    rng::{Seed, index, pick},
    runner::{self, Run, Scenario, Settings, Simulation},
    swarm::{Fault, SECOND, Swarm},
    world::{MachineId, Side, Time, World, network::exponential},
};

/// Clients stop writing to a node that has more than this many unapplied entries.
const BACKLOG_MAX: u64 = 200;

/// A scenario event that occurs outside the machines.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    /// The nemesis injects or heals a fault.
    Fault(NemesisAction),
    /// A client sends a write.
    Write,
    /// A client sends a read.
    Read,
    /// The admin proposes a conf change.
    ConfChange,
    /// The admin requests a leader transfer.
    TransferLeader,
    /// Checks whether the current phase has reached its goal.
    CheckPhase,
}

impl From<NemesisAction> for Action {
    fn from(nemesis_action: NemesisAction) -> Action {
        Action::Fault(nemesis_action)
    }
}

/// The scenario's bookkeeping for one machine.
#[derive(Clone, Copy, Debug, Default)]
struct MachineState {
    /// The disk generation, which is incremented each time the disk is wiped.
    disk_generation: u64,
    /// Whether the machine must stay down for now.
    dead: bool,
    /// Whether the machine's current peer has ever been a member of the group.
    was_member: bool,
    /// The term in which the machine's peer believes that it is the leader, if any.
    leader_term: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    Chaos,
    /// One write and one read with IDs above `after_id` must succeed. `written` and `read` record
    /// which of the two has succeeded so far.
    Quorum {
        after_id: u64,
        written: bool,
        read: bool,
    },
    All,
    Done,
}

/// A scenario with one Raft group, its clients and an admin.
pub struct RaftGroup {
    swarm: Swarm,
    options: Options,
    world: World<RaftNode>,
    nemesis: Nemesis,
    /// The random stream for the clients and the admin.
    rng: Rng,
    checkers: Checkers,
    machines: Vec<MachineState>,
    /// Peers whose disks were wiped.
    lost: BTreeSet<u64>,
    phase: Phase,
    /// The time by which the current phase must reach its goal.
    deadline: u64,
    /// The ID of the most recent write or read.
    last_operation_id: u64,
}

impl Simulation for RaftGroup {
    const COMMAND: &'static str = "";
    const DEFAULT_SETTINGS: Settings = Settings::with_chaos(20 * SECOND);
    const REQUIRED: &'static [Required] =
        &[Required { min_seeds: 400, probes: REQUIRED, counts: REQUIRED_COUNTS }];
    #[cfg(feature = "marks")]
    const MUTANTS: &'static [&'static [runner::Mutant]] = &[raft::MUTANTS];

    fn run(seed: u64, settings: Settings) -> Run {
        runner::run_scenario::<RaftGroup>(seed, settings)
    }
}

impl Scenario for RaftGroup {
    // A typical run has 20,000 to 100,000 events.
    const EVENTS_MAX: u64 = 3_000_000;
    const FAULTS: &'static [Fault] = &[
        (FaultKind::Crash, 0.4, 8.0),
        (FaultKind::PowerLoss, 2.0, 20.0),
        (FaultKind::Partition, 0.6, 8.0),
        (FaultKind::IsolateLeader, 0.8, 8.0),
        (FaultKind::NewLeader, 0.2, 3.0),
        (FaultKind::Clog, 0.3, 5.0),
        (FaultKind::Freeze, 0.8, 10.0),
        (FaultKind::PauseLeader, 1.0, 15.0),
        (FaultKind::WallJump, 1.0, 8.0),
        (FaultKind::Stall, 0.5, 8.0),
        (FaultKind::SyncError, 1.0, 10.0),
        (FaultKind::FullDisk, 2.0, 15.0),
        (FaultKind::CutPower, 1.5, 10.0),
        (FaultKind::Wipe, 2.0, 12.0),
        (FaultKind::ForceElection, 1.0, 10.0),
    ];
    type Node = RaftNode;

    fn new(root: Seed, swarm: Swarm, settings: Settings) -> RaftGroup {
        let options = Options::sample(root, &swarm);
        let initial_conf =
            ConfState::of_voters((0..options.voters).map(|machine| peer_id(machine, 0)));
        let world = World::new(root, swarm.world_options(settings.text), Vec::new());
        world.trace.line(0, || format!("{swarm:#?}\n{options:#?}"));

        let leader = options.election_min();
        // This scenario has no timeout for dead machines and does not depend on the wall clock.
        let timeouts = Timeouts { leader, machine: 0, clock_jump: 3_600 * SECOND };
        RaftGroup {
            world,
            nemesis: Nemesis::new(&swarm, timeouts, root.stream("faults")),
            rng: root.stream("workload"),
            checkers: Checkers::new(initial_conf),
            machines: (0..swarm.machines)
                .map(|machine| MachineState {
                    was_member: machine < options.voters,
                    ..MachineState::default()
                })
                .collect(),
            lost: BTreeSet::new(),
            phase: Phase::Chaos,
            deadline: settings.chaos,
            last_operation_id: 0,
            swarm,
            options,
        }
    }

    fn world(&mut self) -> &mut World<RaftNode> {
        &mut self.world
    }

    fn start(&mut self) -> Verdict {
        for machine in 0..self.swarm.machines {
            self.boot(machine)?;
        }
        self.nemesis.start(&mut self.world);
        for action in [
            Action::Write,
            Action::Read,
            Action::ConfChange,
            Action::TransferLeader,
            Action::CheckPhase,
        ] {
            self.reschedule(action);
        }
        Ok(())
    }

    fn act(&mut self, action: Action) -> Verdict {
        // Drop actions that were scheduled in an earlier phase and no longer apply.
        if self.mean_interval(&action).is_none() && !matches!(action, Action::Fault(_)) {
            return Ok(());
        }

        match &action {
            Action::Fault(NemesisAction::Boot(machine)) => {
                let machine = *machine;
                if !self.machines[machine].dead && self.world.process(machine).is_none() {
                    self.boot(machine)?;
                }
            }
            Action::Fault(nemesis_action) => self.run_nemesis(*nemesis_action),
            Action::Write => self.write(),
            Action::Read => self.read(),
            Action::ConfChange => self.propose_conf_change(),
            Action::TransferLeader => self.transfer_leader(),
            Action::CheckPhase => self.check_phase()?,
        }

        if !matches!(action, Action::Fault(_)) {
            self.reschedule(action);
        }
        Ok(())
    }

    /// Passes the nodes' reports to the nemesis and the checkers, and schedules restarts for
    /// processes that exited.
    fn observe(&mut self) -> Verdict {
        for (machine, report) in std::mem::take(&mut self.world.harness) {
            match &report {
                Report::BecameLeader { term, .. } => {
                    self.machines[machine].leader_term = Some(*term);
                    self.nemesis.on_elected(&mut self.world, machine);
                }
                Report::Committed { .. } => {
                    self.nemesis.on_event(&mut self.world, NodeEvent::Commits(machine));
                }
                Report::ConfirmedLeader { leader } => {
                    self.nemesis.on_event(
                        &mut self.world,
                        NodeEvent::ResponseInFlight(node::machine_of(*leader)),
                    );
                }
                Report::BecameCandidate => {
                    self.machines[machine].leader_term = None;
                    self.nemesis.on_event(&mut self.world, NodeEvent::Campaigns(machine));
                }
                Report::Started { .. } | Report::BecameFollower => {
                    self.machines[machine].leader_term = None;
                }
                Report::Members { conf, .. } => {
                    for (machine, slot) in self.machines.iter_mut().enumerate() {
                        slot.was_member |= conf.contains(peer_id(machine, slot.disk_generation));
                    }
                }
                Report::Written { value, .. } => self.on_success(*value, true),
                Report::Read { id, .. } => self.on_success(*id, false),
                _ => {}
            }

            let log = self.world.process(machine).map(RaftNode::log);
            self.checkers.observe(report, log)?;
        }

        for machine in self.world.take_stopped() {
            let delay = self.rng.range(1_000..2 * SECOND);
            self.world.schedule(delay, Action::Fault(NemesisAction::Boot(machine)));
        }
        Ok(())
    }

    fn deadline(&self) -> Option<Time> {
        (self.phase != Phase::Done).then_some(self.deadline)
    }

    fn on_deadline(&mut self) -> Verdict {
        match self.phase {
            Phase::Chaos => self.heal_quorum(),
            Phase::Quorum { written, read, .. } => {
                let details = format!(
                    "no progress after {} s with a healthy quorum (write committed: {written}, \
                     read completed: {read}); {}",
                    self.options.liveness_bound() / SECOND,
                    self.describe()
                );
                Err(Violation::new("healthy quorum makes progress", details))
            }
            Phase::All => {
                let details = format!(
                    "replicas still differ after {} s without faults; {}",
                    self.options.liveness_bound() / SECOND,
                    self.describe()
                );
                Err(Violation::new("replicas converge", details))
            }
            Phase::Done => Ok(()),
        }
    }

    fn finish(&mut self) -> Verdict {
        self.checkers.finish()
    }

    fn describe(&self) -> String {
        let (index, conf) = self.checkers.members();
        let mut text =
            format!("; configuration at index {index}: {conf:?}; lost peers: {:?}", self.lost);

        for (machine, process) in self.world.processes() {
            let status = process.status();
            let differs = if process.conf() == conf { "" } else { " (different configuration)" };
            text += &format!(
                "; m{machine}{differs} peer {} {:?} term {} leader {} applied {} committed {} \
                 last {}",
                status.id,
                status.role,
                status.term,
                status.leader,
                process.state().applied,
                status.committed,
                status.last_index
            );
        }
        text
    }

    fn counts(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("elections", self.checkers.elections()),
            ("entries_committed", self.checkers.last_committed()),
            ("operations_checked", self.checkers.responses()),
        ]
    }
}

impl RaftGroup {
    /// Schedules the next action of this kind, unless the action is disabled in the current phase.
    fn reschedule(&mut self, action: Action) {
        if let Some(mean) = self.mean_interval(&action) {
            let delay = exponential(&mut self.rng, mean) + 1;
            self.world.schedule(delay, action);
        }
    }

    /// Returns the mean interval between actions of this kind in microseconds, or `None` if the
    /// action is disabled in the current phase.
    fn mean_interval(&self, action: &Action) -> Option<u64> {
        match action {
            Action::Fault(_) => None,
            Action::Write => (self.phase != Phase::All).then_some(self.options.write_interval),
            Action::Read => (self.phase != Phase::All).then_some(self.options.read_interval),
            Action::ConfChange => {
                self.options.conf_change_interval.filter(|_| self.phase == Phase::Chaos)
            }
            Action::TransferLeader => {
                self.options.transfer_interval.filter(|_| self.phase == Phase::Chaos)
            }
            Action::CheckPhase => Some(50_000),
        }
    }

    /// Starts a machine's process from the state on its disk.
    fn boot(&mut self, machine: MachineId) -> Verdict {
        let slot = self.machines[machine];
        let initial_voters: Vec<u64> = match slot.disk_generation {
            0 if machine < self.options.voters => {
                (0..self.options.voters).map(|machine| peer_id(machine, 0)).collect()
            }
            _ => Vec::new(),
        };

        let disk = self.world.disk(machine);
        let recovered = match DiskLog::open(disk, &initial_voters) {
            Ok(recovered) => recovered,
            Err(_) if disk.is_space_limited() => {
                self.world.schedule(SECOND / 10, Action::Fault(NemesisAction::Boot(machine)));
                return Ok(());
            }
            Err(error) => {
                let details = format!("machine {machine}: {error}");
                return Err(Violation::new("log recovers after a crash", details));
            }
        };

        let rng = self.world.fork_rng(machine);
        let peer = peer_id(machine, slot.disk_generation);
        let process = RaftNode::new(peer, &self.options, recovered, rng).map_err(|error| {
            Violation::new("node restarts from its log", format!("peer {peer}: {error}"))
        })?;
        self.world.start(machine, process, Input::Started);
        Ok(())
    }

    /// Marks the machine's peer as lost and gives the machine a new peer ID.
    fn new_disk(&mut self, machine: MachineId) {
        let slot = &mut self.machines[machine];
        self.lost.insert(peer_id(machine, slot.disk_generation));
        *slot = MachineState {
            disk_generation: slot.disk_generation + 1,
            dead: slot.dead,
            ..MachineState::default()
        };
    }

    fn run_nemesis(&mut self, nemesis_action: NemesisAction) {
        let view = self.view();
        match self.nemesis.act(&mut self.world, &view, nemesis_action) {
            FollowUp::Nothing
            | FollowUp::ApplierStalls(..)
            | FollowUp::RollBackDisk(_)
            | FollowUp::CloneDisk(_)
            | FollowUp::LowSpace(..)
            | FollowUp::Corrupt(_) => {}
            FollowUp::DiskLost(machine) => self.new_disk(machine),
        }
    }

    fn on_success(&mut self, operation: u64, is_write: bool) {
        if let Phase::Quorum { after_id: from, written, read } = &mut self.phase
            && *from < operation
        {
            *(if is_write { written } else { read }) = true;
        }
    }

    // Client workload.

    /// Picks the machine that a client contacts, usually a machine whose peer claims to be the
    /// leader. Several peers may claim leadership at once, and stale leaders are the most likely to
    /// expose bugs.
    fn pick_target(&mut self) -> MachineId {
        if self.rng.chance(self.options.leader_bias) {
            let is_leader = |&machine: &MachineId| {
                self.machines[machine].leader_term.is_some()
                    && self.world.process(machine).is_some()
            };
            let leaders: Vec<MachineId> = (0..self.machines.len()).filter(is_leader).collect();
            if !leaders.is_empty() {
                return *pick(&mut self.rng, &leaders);
            }
        }
        index(&mut self.rng, self.machines.len())
    }

    fn write(&mut self) {
        if self.nemesis.pauses_writes(self.world.now()) {
            return;
        }
        let machine = self.pick_target();
        // A client cannot connect to a machine that is down. Also skip a node with a large backlog,
        // because real clients wait for responses and would not overload a slow group.
        if self.world.process(machine).is_none_or(|process| process.backlog() > BACKLOG_MAX) {
            return;
        }

        let count = self.rng.range(1..=self.options.batch);
        let mut commands = Vec::new();
        for _ in 0..count {
            self.last_operation_id += 1;
            let key = self.rng.range(0..self.options.keys);
            let command = Command { key, value: self.last_operation_id };
            self.checkers.write_started(command);
            commands.push((command, self.rng.range(0..=self.options.padding) as usize));
        }

        let delay = self.rng.range(10..1_000);
        self.world.schedule_input(delay, machine, Input::Request(Request::Write(commands)));
    }

    fn read(&mut self) {
        let machine = self.pick_target();
        if self.world.process(machine).is_none() {
            return;
        }
        self.last_operation_id += 1;
        let id = self.last_operation_id;
        let key = self.rng.range(0..self.options.keys);
        self.checkers.read_started(id, key);
        let delay = self.rng.range(10..1_000);
        self.world.schedule_input(delay, machine, Input::Request(Request::Read { id, key }));
    }

    // Admin operations.

    fn propose_conf_change(&mut self) {
        self.recycle_removed_machine();
        let Some(leader) = self.leader() else { return };
        let Some(process) = self.world.process(leader) else { return };
        // Skip a frozen leader. It would process the change later, when the change may no longer be
        // safe.
        if self.world.freeze_scope(leader).is_some() {
            return;
        }

        let conf = process.conf().clone();
        let others: Vec<u64> = self
            .world
            .processes()
            .map(|(_, process)| process.peer())
            .filter(|peer| !conf.contains(*peer) && !self.lost.contains(peer))
            .collect();
        if let Some(change) = random_change(&mut self.rng, &conf, &others, &self.lost) {
            self.world.input(leader, Input::Request(Request::Change(change)));
        }
    }

    /// Occasionally wipes a machine whose peer was removed, so that the machine can rejoin as a new
    /// peer.
    fn recycle_removed_machine(&mut self) {
        let (_, conf) = self.checkers.members();
        let retired: Vec<MachineId> = (0..self.machines.len())
            .filter(|&machine| {
                let slot = &self.machines[machine];
                slot.was_member && !conf.contains(peer_id(machine, slot.disk_generation))
            })
            .collect();
        if retired.is_empty() || self.rng.chance(0.7) || !self.is_membership_stable() {
            return;
        }
        let machine = *pick(&mut self.rng, &retired);
        if self.world.process(machine).is_some() {
            self.world.crash(machine);
            self.world.wipe(machine);
            self.new_disk(machine);
            self.world.schedule(SECOND / 10, Action::Fault(NemesisAction::Boot(machine)));
        }
    }

    fn transfer_leader(&mut self) {
        let (_, conf) = self.checkers.members();
        let target = *pick(&mut self.rng, &conf.members());
        let machine = self.pick_target();
        let request =
            if self.rng.chance(0.15) { Request::Campaign } else { Request::Transfer(target) };
        if let (Request::Transfer(_), Some(leader)) = (&request, self.leader()) {
            self.nemesis.on_transfer_leader(&mut self.world, leader);
        }
        self.world.schedule_input(100, machine, Input::Request(request));
    }

    /// Returns the running machine that claims leadership in the highest term.
    fn leader(&self) -> Option<MachineId> {
        (0..self.machines.len())
            .filter(|&machine| self.world.process(machine).is_some())
            .max_by_key(|&machine| self.machines[machine].leader_term)
            .filter(|&machine| self.machines[machine].leader_term.is_some())
    }

    /// Returns true if any log may contain a conf change that no peer has applied yet.
    fn has_pending_conf_change(&self) -> bool {
        let (applied, _) = self.checkers.members();
        (0..self.machines.len()).any(|machine| match self.world.process(machine) {
            // Entries that the core has not written to the log yet may include a conf change.
            Some(process) => {
                process.log().last_index() < process.status().last_index
                    || has_conf_change(process.log(), applied)
            }
            None => DiskLog::open(self.world.disk(machine), &[])
                .is_ok_and(|(log, _)| has_conf_change(&log, applied)),
        })
    }

    /// Returns true if the membership is stable. That is the case when no conf change is pending,
    /// and every member is running, has applied the current configuration and would recover that
    /// configuration after a restart.
    ///
    /// A removed peer may only be shut down, and a disk may only be wiped, while the membership is
    /// stable. At other times, a member with an older configuration may still need that peer for
    /// its quorum.
    fn is_membership_stable(&self) -> bool {
        let (index, conf) = self.checkers.members();
        let has_durable_conf = |peer: &u64| {
            let process = self.world.processes().find(|(_, process)| process.peer() == *peer);
            process.is_some_and(|(_, process)| {
                process.conf() == conf && index <= self.checkers.durable_commit(*peer)
            })
        };
        conf.members().iter().all(has_durable_conf) && !self.has_pending_conf_change()
    }

    fn view(&self) -> View {
        let (_, conf) = self.checkers.members();
        let has_lost_member = conf.members().iter().any(|peer| self.lost.contains(peer));
        let may_lose = !has_lost_member && self.is_membership_stable();
        let survives = |&machine: &MachineId| {
            may_lose
                && survives_loss(conf, peer_id(machine, self.machines[machine].disk_generation))
        };
        View {
            leaders: self.leader().into_iter().collect(),
            wipeable: (0..self.machines.len()).filter(survives).collect(),
            schedulers: 0..0,
        }
    }

    // Phase transitions.

    fn heal_quorum(&mut self) -> Verdict {
        self.nemesis.stop(&mut self.world, &self.swarm);
        self.observe()?;
        let (_, conf) = self.checkers.members();
        let conf = conf.clone();

        // If the membership is not stable, a peer may still be using an older configuration, whose
        // quorum can include removed peers. In that case, keep all machines reachable.
        let is_membership_stable = self.is_membership_stable();
        let quorum = random_quorum(&mut self.rng, &conf, &self.lost, !is_membership_stable);

        // Start each reachable machine, and crash or isolate the others.
        for machine in 0..self.machines.len() {
            let peer = peer_id(machine, self.machines[machine].disk_generation);
            let is_reachable = if conf.contains(peer) {
                quorum.contains(&peer)
            } else if is_membership_stable {
                !self.is_disruptive(machine) && self.rng.chance(0.5)
            } else {
                true
            };
            if is_reachable {
                if self.world.process(machine).is_none() {
                    self.boot(machine)?;
                }
            } else if self.rng.chance(0.5) {
                self.machines[machine].dead = true;
                if self.world.process(machine).is_some() {
                    self.world.crash(machine);
                }
            } else {
                self.world.network.set_isolated(machine, Side::Both, true);
            }
        }

        self.phase =
            Phase::Quorum { after_id: self.last_operation_id, written: false, read: false };
        self.deadline = self.world.now() + self.options.liveness_bound();
        Ok(())
    }

    /// Shuts down removed peers that could disrupt the group. A real admin must also shut them
    /// down, unless both pre-vote and check-quorum are enabled.
    fn stop_disruptive_peers(&mut self) {
        for machine in 0..self.machines.len() {
            let is_running = self.world.process(machine).is_some();
            if is_running && self.is_disruptive(machine) && self.is_membership_stable() {
                self.machines[machine].dead = true;
                self.world.crash(machine);
            }
        }
    }

    /// Returns true if the machine hosts a removed peer that could disrupt the group. A peer that
    /// does not know of its removal keeps campaigning. Its campaigns are harmless only if both
    /// pre-vote and check-quorum are enabled.
    fn is_disruptive(&self, machine: MachineId) -> bool {
        let core = &self.options.core;
        let (_, conf) = self.checkers.members();
        let slot = &self.machines[machine];
        let is_removed = slot.was_member && !conf.contains(peer_id(machine, slot.disk_generation));
        is_removed && !(core.pre_vote && core.check_quorum)
    }

    fn heal_all(&mut self) -> Verdict {
        self.world.network.heal();
        for machine in 0..self.machines.len() {
            self.machines[machine].dead = false;
            if self.world.process(machine).is_none() {
                self.boot(machine)?;
            }
        }
        self.phase = Phase::All;
        self.deadline = self.world.now() + self.options.liveness_bound();
        Ok(())
    }

    /// Advances to the next phase if the current phase has reached its goal.
    fn check_phase(&mut self) -> Verdict {
        match self.phase {
            Phase::Quorum { written: true, read: true, .. } => self.heal_all(),
            Phase::All if self.replicas_converged()? => {
                self.phase = Phase::Done;
                Ok(())
            }
            Phase::Quorum { .. } | Phase::All => {
                self.stop_disruptive_peers();
                Ok(())
            }
            Phase::Chaos | Phase::Done => Ok(()),
        }
    }

    /// Returns true if all members have applied the entire log. Returns a violation if a member has
    /// applied the entire log but has the wrong state.
    fn replicas_converged(&self) -> Result<bool, Violation> {
        let (_, conf) = self.checkers.members();
        let last = self.checkers.last_committed();
        for peer in conf.members().into_iter().filter(|peer| !self.lost.contains(peer)) {
            let process = self.world.processes().find(|(_, process)| process.peer() == peer);
            let Some((_, process)) = process else { return Ok(false) };
            if process.state().applied != last || process.conf() != conf {
                return Ok(false);
            }
            let state = process.state().fingerprint();
            if self.checkers.state(last) != Some(state) {
                let details = format!("state of peer {peer} differs at index {last}");
                return Err(Violation::new("replicas converge", details));
            }
        }
        Ok(true)
    }
}
