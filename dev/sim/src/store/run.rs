//! The cluster scenario. A run has up to four phases:
//!
//! 1. **Chaos**: faults are injected while clients write and read, regions split and peers move.
//! 2. **Survivors**: faults stop, but one store may stay down if every region tolerates that.
//!    Within the liveness bound, a sample of keys from every region must be written and read, and
//!    the scheduler must restore the replica count of every region.
//! 3. **All**: all machines recover and the clients stop. Replicas must converge, stale peers must
//!    be destroyed, and the regions must cover the key space exactly once.
//! 4. **Loss** (only in some runs): at least half of the stores are lost permanently, and the
//!    cluster is recovered from the surviving stores. The cluster must converge again, and a region
//!    that had a surviving replica must not lose any data.
//!
//! The safety checkers run throughout all phases.

use std::collections::{BTreeMap, BTreeSet};

use raft_log::RaftLog;
use raftstore::store::Input;
use runtime::Rng;
use scheduler::Error;
use types::{PeerRole, Region, RegionId};

use super::{
    Action,
    clients::{Clients, votes},
    harness::{Harness, Outcome},
    machine::Process,
    options::Options,
    placement::Placement,
    process::Event,
    recovery::Recovery,
    registration::{Copies, Registrant},
    required::REQUIRED,
    txn::Txns,
    world::World,
};
use crate::{
    checker::{Verdict, Violation},
    counts::{count, count_all},
    nemesis::{FaultKind, FollowUp, Nemesis, Plan, Timeouts, View},
    required::Required,
    rng::{Seed, index, pick, shuffle},
    runner::{self, Mutant, Run, Scenario, Settings, Simulation},
    swarm::{Fault, SECOND, Swarm},
    world::{MachineClock, MachineId, Side, Time, network::exponential},
};

/// The maximum number of random keys that the liveness check writes and reads.
const LIVENESS_KEYS: usize = 60;

/// The mean interval of store heartbeats and of phase checks, in microseconds.
const CHECK_INTERVAL: u64 = 200_000;

/// The maximum wall clock jump, which is one hour.
const CLOCK_JUMP_MAX: Time = 3_600 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Chaos,
    Survivors,
    All,
    Loss,
    Done,
}

/// The cluster simulation, with stores, a scheduler and clients.
#[derive(Clone, Copy, Debug)]
pub struct Stores;

/// The state of one run.
struct Cluster {
    swarm: Swarm,
    options: Options,
    world: World,
    clients: Clients,
    txns: Txns,
    placement: Placement,
    nemesis: Nemesis,
    rng: Rng,
    phase: Phase,
    deadline: u64,
    /// Machines that stay down in the current phase.
    dead: BTreeSet<MachineId>,
    /// The machine to take down as soon as every region tolerates its loss.
    leaving: Option<MachineId>,
    copies: Copies,
    recovery: Recovery,
    /// Whether the final history checks have already run.
    is_checked: bool,
}

impl Simulation for Stores {
    const COMMAND: &'static str = "store ";
    const DEFAULT_SETTINGS: Settings = Settings::of(60 * SECOND);
    const REQUIRED: &'static [Required] = REQUIRED;
    const MUTANTS: &'static [&'static [Mutant]] =
        &[raftstore::MUTANTS, txn::MUTANTS, client::MUTANTS, scheduler::MUTANTS_WITH_STORES];

    fn run(seed: u64, settings: Settings) -> Run {
        runner::run_scenario::<Cluster>(seed, settings)
    }
}

impl Scenario for Cluster {
    // A typical run has 100,000 to 500,000 events.
    const EVENTS_MAX: u64 = 6_000_000;
    const FAULTS: &'static [Fault] = &[
        (FaultKind::Crash, 1.5, 20.0),
        (FaultKind::CutPower, 1.5, 20.0),
        (FaultKind::Kill, 1.5, 20.0),
        (FaultKind::PowerLoss, 5.0, 40.0),
        (FaultKind::CrashLoop, 5.0, 40.0),
        (FaultKind::CrashScheduler, 2.0, 30.0),
        (FaultKind::OldDisk, 5.0, 20.0),
        (FaultKind::Copy, 5.0, 30.0),
        (FaultKind::Partition, 2.0, 20.0),
        (FaultKind::IsolateLeader, 2.0, 20.0),
        (FaultKind::Clog, 1.0, 10.0),
        (FaultKind::Freeze, 2.0, 20.0),
        (FaultKind::WallJump, 1.0, 10.0),
        (FaultKind::Stall, 2.0, 20.0),
        (FaultKind::StallApplier, 0.5, 10.0),
        (FaultKind::SyncError, 3.0, 20.0),
        (FaultKind::LongOutage, 10.0, 30.0),
        (FaultKind::Wipe, 8.0, 30.0),
    ];
    type Node = Process;

    fn new(root: Seed, swarm: Swarm, settings: Settings) -> Cluster {
        let options = Options::sample(root, &swarm);
        let stores = swarm.machines;
        let mut world_options = swarm.world_options(settings.text);
        // Scheduler machines start with the correct wall clock time.
        let rng = &mut root.stream("clocks of schedulers");
        for _ in 0..options.schedulers {
            let drift =
                if 1 < options.schedulers { swarm.drift_percent as i32 * 10_000 } else { 0 };
            world_options.clocks.push(MachineClock::new(0, *pick(rng, &[0, drift]), 0));
        }
        let world = World::new(root, world_options, Harness::new(root, &options, stores));
        world.trace.line(0, || format!("{swarm:#?}\n{options:#?}"));
        let (leader, machine) = (options.election_max(), options.down_after);
        let timeouts = Timeouts { leader, machine, clock_jump: CLOCK_JUMP_MAX };
        Cluster {
            world,
            clients: Clients::new(&options, root.stream("clients")),
            txns: Txns::new(root, &options),
            placement: Placement::new(&options, stores as u64, root.stream("placement")),
            nemesis: Nemesis::new(&swarm, timeouts, root.stream("faults")),
            rng: root.stream("run"),
            phase: Phase::Chaos,
            deadline: settings.chaos,
            dead: BTreeSet::new(),
            leaving: None,
            copies: Copies::default(),
            recovery: Recovery::default(),
            is_checked: false,
            swarm,
            options,
        }
    }

    fn world(&mut self) -> &mut World {
        &mut self.world
    }

    fn begin(&mut self) -> Verdict {
        self.placement.bootstrap(&mut self.world);
        self.boot_all();
        self.nemesis.begin(&mut self.world);
        self.clients.begin(&mut self.world);
        self.txns.begin(&mut self.world);
        for action in
            [Action::Report, Action::MovePeer, Action::Split, Action::Transfer, Action::CheckPhase]
        {
            self.reschedule(action);
        }
        if 0 < self.options.round_trip_every {
            self.world.schedule(self.options.round_trip_every, Action::RoundTrip);
        }
        if 0 < self.options.replace_every {
            self.reschedule(Action::Members);
        }
        Ok(())
    }

    /// Delivers responses to the clients, schedules restarts for processes that exited, and polls
    /// the async tasks.
    fn observe(&mut self) -> Verdict {
        for (token, outcome) in self.world.harness.take_responses() {
            count_all("orders_done", u64::from(matches!(outcome, Outcome::Done(_))));
            self.clients.on_response(&mut self.world, token, &outcome);
        }
        for (registrant, joined) in std::mem::take(&mut self.world.harness.joined) {
            self.on_registration_response(registrant, joined)?;
        }
        for machine in self.world.take_stopped() {
            let delay = 1 + self.rng.range(0..SECOND);
            self.world.schedule(delay, Plan::Boot(machine).into());
        }
        self.txns.run_until_idle(&mut self.world);
        self.world.harness.checker.verdict()
    }

    fn act(&mut self, action: Action) -> Verdict {
        match action {
            Action::Client(thread) => self.clients.act(&mut self.world, thread),
            Action::Timeout(thread, token) => {
                self.clients.on_timeout(&mut self.world, thread, token);
            }
            Action::Report => {
                self.placement.send_heartbeats(&mut self.world, &self.dead);
                self.copies.start(&mut self.world, &mut self.rng);
            }
            Action::MovePeer if self.phase == Phase::Chaos => {
                self.placement.move_peer(&mut self.world)
            }
            Action::Split if self.phase == Phase::Chaos => {
                self.placement.split(&mut self.world, self.clients.names());
            }
            Action::Transfer if self.phase == Phase::Chaos => {
                self.placement.transfer(&mut self.world);
                if self.world.harness.has_group() && self.rng.chance(0.2) {
                    self.world.transfer_scheduler_leader();
                }
            }
            Action::SplitOf(region) if self.phase == Phase::Chaos => {
                self.placement.split_of(&mut self.world, self.clients.names(), region);
            }
            Action::RoundTrip if self.phase == Phase::Chaos => {
                self.placement.drive_round_trip(&mut self.world, self.clients.names());
            }
            Action::SplitOf(_) | Action::RoundTrip => {}
            Action::Members => self.replace_scheduler(),
            Action::MovePeer | Action::Split | Action::Transfer => return Ok(()),
            Action::Fault(Plan::Boot(machine)) => {
                if !self.dead.contains(&machine) {
                    self.world.boot(machine);
                }
            }
            Action::Fault(_) if self.phase != Phase::Chaos => {}
            Action::Fault(plan) => self.run_nemesis(plan),
            Action::CheckPhase => self.check_phase()?,
        }
        self.reschedule(action);
        Ok(())
    }

    fn deadline(&self) -> Option<Time> {
        (self.phase != Phase::Done).then_some(self.deadline)
    }

    fn deadline_passed(&mut self) -> Verdict {
        let seconds = self.options.liveness_bound() / SECOND;
        match self.phase {
            Phase::Chaos => {
                self.begin_survivors();
                Ok(())
            }
            Phase::Survivors => {
                let details = format!(
                    "{seconds} s after healing, {} keys are still unavailable (for example {:?}); \
                     pending transactional workloads: {:?}; fully replicated: {}; dead machines: \
                     {:?}{}",
                    self.clients.unserved(),
                    self.clients.first_unserved(),
                    self.txns.unserved(),
                    self.placement.is_fully_replicated(&self.world),
                    self.dead,
                    self.world.describe()
                );
                Err(Violation::new("surviving stores serve all keys and restore replicas", details))
            }
            Phase::All | Phase::Loss => {
                let why = self.world.find_divergence().unwrap_or_default();
                let details = format!(
                    "phase {:?}, not converged after {seconds} s without faults: {why}; dead \
                     machines: {:?}{}",
                    self.phase,
                    self.dead,
                    self.world.describe()
                );
                Err(Violation::new("replicas converge", details))
            }
            Phase::Done => Ok(()),
        }
    }

    fn finish(&mut self) -> Verdict {
        if std::mem::replace(&mut self.is_checked, true) {
            return Ok(());
        }
        let mut values = BTreeMap::new();
        for (machine, region) in self.world.regions().values() {
            values.extend(self.world.content(*machine, &region.range));
        }
        self.clients.finish(&values)?;
        let mut stored = Vec::new();
        for (machine, region) in self.world.regions().values() {
            stored.extend(self.world.stored(*machine, &region.range));
        }
        self.txns.check(&self.world, &stored)
    }

    fn describe(&self) -> String {
        self.world.describe()
    }

    fn counts(&self) -> Vec<(&'static str, u64)> {
        let (operations, open) = self.clients.operations();
        let checker = &self.world.harness.checker;
        let mut counts = vec![
            ("elections", checker.elections()),
            ("entries_committed", checker.committed()),
            ("regions", checker.regions()),
            ("operations_checked", operations),
            ("operations_open", open),
        ];
        counts.extend(self.txns.counts());
        counts
    }
}

impl Cluster {
    /// Schedules the next occurrence of a recurring action.
    fn reschedule(&mut self, action: Action) {
        let mean = match action {
            Action::Report | Action::CheckPhase | Action::Members => CHECK_INTERVAL,
            Action::MovePeer => self.options.move_every,
            Action::Split => self.options.split_every,
            Action::Transfer => self.options.transfer_every,
            _ => return,
        };
        let delay = exponential(&mut self.rng, mean) + 1;
        self.world.schedule(delay, action);
    }

    fn run_nemesis(&mut self, plan: Plan) {
        let wipes = matches!(plan, Plan::Inject(kind) if kind.destroys());
        let stores = 0..self.world.harness.stores.len();
        let mut leaders: Vec<MachineId> =
            stores.clone().filter(|&machine| self.leads(machine)).collect();
        if self.world.harness.has_group() && self.world.scheduler().is_some() {
            leaders.push(self.world.harness.scheduler());
        }
        let view = View {
            leaders,
            spare: stores.filter(|&machine| wipes && self.tolerates_loss_of(machine)).collect(),
            schedulers: self.world.harness.schedulers(),
        };
        match self.nemesis.act(&mut self.world, &view, plan) {
            FollowUp::Nothing => {}
            FollowUp::RollBackDisk(machine) => self.world.roll_back_scheduler(machine),
            FollowUp::CloneDisk(machine) => self.copies.make(&mut self.world, machine),
            FollowUp::DiskLost(machine) => {
                let (old, now) = (self.world.harness.stores[machine], self.world.now());
                self.world.harness.stores[machine] = self.placement.replace(old, now);
            }
            FollowUp::ApplierStalls(machine, lasts) => {
                let until = self.world.now() + lasts;
                self.world.with(machine, |process, _| process.stall_applier(until));
            }
        }
    }

    /// Replaces scheduler members one at a time. New replacements only start during the chaos
    /// phase.
    fn replace_scheduler(&mut self) {
        let is_away = |machine| self.dead.contains(&machine);
        if !self.world.harness.members.replaced().is_some_and(is_away) {
            let share = CHECK_INTERVAL as f64 / self.options.replace_every as f64;
            let may_begin = self.phase == Phase::Chaos && self.rng.chance(share);
            self.world.replace_scheduler(may_begin, &mut self.rng);
        }
    }

    /// Handles the scheduler's response to a registration request.
    fn on_registration_response(
        &mut self,
        registrant: Registrant,
        joined: Result<(), Error>,
    ) -> Verdict {
        let Registrant { store, machine, is_copy } = registrant;
        match joined {
            Err(_) if is_copy => self.copies.on_rejected(registrant),
            Ok(()) if !is_copy => {
                let is_current = self.world.harness.stores[machine] == store;
                let is_off = self.world.process(machine).is_none() && !self.dead.contains(&machine);
                if is_current && is_off {
                    self.world.open(machine);
                }
            }
            joined => {
                let details = format!("{registrant:?}: {joined:?}");
                return Err(Violation::new("stores register and clones are rejected", details));
            }
        }
        Ok(())
    }

    /// Returns true if `machine` hosts the leader of any region.
    fn leads(&self, machine: MachineId) -> bool {
        self.world.store(machine).is_some_and(|process| {
            let mut statuses =
                process.store.regions().filter_map(|region| process.store.raft_status(region.id));
            statuses.any(|status| status.role == raft::RoleKind::Leader)
        })
    }

    fn boot_all(&mut self) {
        (0..self.world.len()).for_each(|machine| self.world.boot(machine));
    }

    /// Returns true if the cluster can safely lose `machine`. All of the following must hold:
    ///
    /// - All other machines are running, and no other store is about to be declared down.
    /// - Every region with a peer on the machine keeps its quorum without that peer and without the
    ///   peers on stores that were lost earlier.
    /// - No log contains an unapplied conf change, and all peers agree on their region's epoch.
    /// - The scheduler is not recovering from a disk rollback. That recovery needs a report from
    ///   every store.
    fn tolerates_loss_of(&self, machine: MachineId) -> bool {
        let stores = &self.world.harness.stores;
        let gone = stores[machine];
        // A frozen process may still have an admin request queued.
        let is_awake = |machine| {
            self.world.process(machine).is_some() && self.world.freeze_scope(machine).is_none()
        };
        if !self.placement.others_are_healthy(&self.world, gone)
            || !(0..self.world.len()).filter(|machine| !self.dead.contains(machine)).all(is_awake)
            || self.world.harness.is_rolled_back
        {
            return false;
        }
        let mut known: BTreeMap<RegionId, Region> = BTreeMap::new();
        for (_, store, process) in self.world.stores() {
            for region in process.store.regions() {
                let is_at_rest = region
                    .peers
                    .iter()
                    .all(|peer| matches!(peer.role, PeerRole::Voter | PeerRole::Learner));
                // Count a learner on the store to be lost as a voter, because the learner may be
                // about to be promoted.
                let counts = |peer: &&types::Peer| votes(peer) || peer.store_id == gone;
                let voters = region.peers.iter().filter(counts);
                let staying = voters
                    .clone()
                    .filter(|peer| peer.store_id != gone && stores.contains(&peer.store_id))
                    .count();
                let is_quorum = voters.count() < 2 * staying;
                let is_agreed =
                    known.get(&region.id).is_none_or(|known| known.epoch == region.epoch);
                let applied = process.store.applied(region.id).map_or(0, |applied| applied.index);
                let concerns = region.peer_on(gone).is_some() || store == gone;
                let changes = has_change(&process.log, region.id, applied);
                if (concerns && !is_quorum) || !is_at_rest || !is_agreed || changes {
                    return false;
                }
                known.insert(region.id, region.clone());
            }
        }
        true
    }

    // Phase transitions.

    fn begin_survivors(&mut self) {
        self.heal();
        self.boot_all();
        // A scheduler group tolerates the loss of one member.
        if self.world.harness.has_group() && self.rng.chance(0.5) {
            let any =
                self.world.harness.stores.len() + index(&mut self.rng, self.options.schedulers);
            // If a member is being replaced, take down that member. The group may already be
            // running without it, and could not tolerate losing a second member.
            let machine = self.world.harness.members.replaced().unwrap_or(any);
            self.world.crash(machine);
            self.dead.insert(machine);
        }
        // Pick a store to take down later, once the cluster can tolerate its loss.
        if self.rng.chance(0.6) {
            self.leaving = Some(index(&mut self.rng, self.world.harness.stores.len()));
        }
        for machine in 0..self.world.harness.stores.len() {
            self.world.input(machine, Event::Store(Box::new(Input::ReportAll)).into());
        }
        (self.world.harness.executes_operators, self.world.harness.faults_ended) = (true, true);
        self.require_progress();
        self.phase = Phase::Survivors;
        self.deadline = self.world.now() + self.options.liveness_bound();
    }

    /// Picks the keys that the liveness check must write and read.
    fn require_progress(&mut self) {
        let mut keys: Vec<usize> = (0..self.options.keys).collect();
        shuffle(&mut self.rng, &mut keys);
        keys.truncate(LIVENESS_KEYS);
        // Include at least one key from each region.
        let names = self.clients.names();
        let of_regions: Vec<usize> = self
            .world
            .regions_known()
            .iter()
            .filter_map(|known| names.iter().position(|name| known.region.range.contains(name)))
            .collect();
        self.clients.require_keys(keys.into_iter().chain(of_regions));
        self.txns.require_progress(&mut self.world);
    }

    /// Takes a machine out of service by crashing it, isolating it or stalling its disk.
    fn leave(&mut self, machine: MachineId) {
        self.dead.insert(machine);
        match self.rng.range(0..3) {
            0 => self.world.crash(machine),
            1 => self.world.network.set_isolated(machine, Side::Both, true),
            _ => {
                let until = self.world.now() + 1_000 * SECOND;
                self.world.disk_mut(machine).files.stall(until);
            }
        }
    }

    fn heal(&mut self) {
        self.nemesis.end(&mut self.world, &self.swarm);
        for machine in 0..self.world.len() {
            self.world.with(machine, |process, _| process.stall_applier(0));
            if self.world.disk(machine).files.is_faulty() {
                self.world.crash(machine);
            }
        }
    }

    fn begin_all(&mut self) {
        self.clients.stop();
        self.txns.stop();
        self.world.network.heal();
        // Restart the machines that were taken down, because I/O queued on a stalled disk would not
        // complete in time.
        for machine in std::mem::take(&mut self.dead) {
            self.world.crash(machine);
        }
        self.boot_all();
        self.phase = Phase::All;
        self.deadline = self.world.now() + self.options.liveness_bound();
    }

    /// Permanently loses at least half of the stores, so that most regions lose their quorum.
    fn lose_majorities(&mut self) -> Verdict {
        let stores = self.world.harness.stores.clone();
        let mut machines: Vec<MachineId> = (0..stores.len()).collect();
        shuffle(&mut self.rng, &mut machines);
        let lost = machines.len().div_ceil(2).max(index(&mut self.rng, machines.len()));
        let survivors =
            machines.split_off(lost).into_iter().map(|machine| stores[machine]).collect();
        let has_replica = |(_, region): &(MachineId, Region)| {
            region.peers.iter().any(|peer| BTreeSet::contains(&survivors, &peer.store_id))
        };
        if !self.world.regions().values().all(has_replica) {
            // Some data is about to be lost, so check the client histories now.
            self.finish()?;
        }
        for machine in machines {
            self.world.crash(machine);
            self.dead.insert(machine);
            self.placement.forget(stores[machine]);
        }
        count("majorities_lost");
        self.recovery = Recovery::with(survivors);
        self.phase = Phase::Loss;
        self.deadline = self.world.now() + self.options.liveness_bound();
        Ok(())
    }

    /// Returns true if a process is running on every machine. A store cannot register and start
    /// until there is a scheduler leader.
    fn all_running(&self) -> bool {
        (0..self.world.len()).all(|machine| self.world.process(machine).is_some())
    }

    /// Advances to the next phase if the current phase has reached its goal.
    fn check_phase(&mut self) -> Verdict {
        match self.phase {
            Phase::Survivors => {
                // Take the chosen store down as soon as the cluster can tolerate its loss.
                if let Some(machine) = self.leaving
                    && self.tolerates_loss_of(machine)
                {
                    self.leaving = None;
                    self.leave(machine);
                    self.require_progress();
                } else if self.clients.unserved() == 0
                    && self.txns.unserved().is_empty()
                    && self.placement.is_fully_replicated(&self.world)
                {
                    self.begin_all();
                }
            }
            Phase::All if self.all_running() && self.world.find_divergence().is_none() => {
                match self.options.loses_majorities {
                    true => self.lose_majorities()?,
                    false => self.phase = Phase::Done,
                }
            }
            Phase::Loss => {
                let is_over = self.recovery.step(&mut self.world);
                if is_over
                    && self.placement.is_fully_replicated(&self.world)
                    && self.world.find_divergence().is_none()
                {
                    self.phase = Phase::Done;
                } else if self.rng.chance(0.02) {
                    // Crash a machine to check that an interrupted recovery resumes.
                    let machine = index(&mut self.rng, self.world.len());
                    self.world.crash(machine);
                    self.world.schedule(SECOND / 10, Plan::Boot(machine).into());
                }
            }
            Phase::All => {}
            Phase::Chaos | Phase::Done => {}
        }
        Ok(())
    }
}

/// Returns true if the region's log contains a conf change after index `applied`.
fn has_change(log: &RaftLog, region: RegionId, applied: u64) -> bool {
    let Some(bounds) = log.bounds(region.0) else { return false };
    let first = (applied + 1).max(bounds.base_index + 1);
    let entries = log.entries(region.0, first, bounds.last_index + 1, usize::MAX);
    entries.map_or(true, |entries| entries.iter().any(|entry| entry.kind != 0))
}
