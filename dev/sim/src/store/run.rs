//! The cluster scenario: the state of a run, and the actions of its clients, admin and nemesis.
//! [`phases`] moves the run from chaos to its final checks.

pub(super) mod idle;
pub(super) mod lost_logs;
mod phases;
mod rollbacks;

use std::collections::{BTreeMap, BTreeSet};

use raft_log::RaftLog;
use runtime::Rng;
use scheduler::{Error, RuleBundle};
use types::{RegionId, StoreId};

use self::{idle::IdlePeriod, phases::Phase};
use super::{
    Action,
    clients::Clients,
    harness::{Harness, Outcome},
    liveness::Liveness,
    machine::Process,
    options::Options,
    placement::Placement,
    recovery::Recovery,
    registration::{Clones, Registrant},
    rules::Rules,
    saturation::Saturation,
    sickness::SPACE_LIMITS,
    simulation::sample,
    status::Status,
    txn::{Txns, WrongClocks},
    world::World,
};
use crate::{
    checker::{Verdict, Violation},
    counts::{count, count_by},
    nemesis::{FaultKind, FollowUp, Nemesis, NemesisAction, Timeouts, View},
    rng::{Seed, index, log_uniform, pick},
    runner::{Scenario, Settings},
    swarm::{Fault, SECOND, Swarm},
    world::{MachineClock, MachineId, Side, Time, network::exponential},
};

/// The mean interval of store heartbeats and of phase checks, in microseconds.
const CHECK_INTERVAL: u64 = 200_000;

/// The on-disk engine makes a run about this many times slower, so its chaos phase is that much
/// shorter.
const LSM_SLOWDOWN: u64 = 3;

/// The liveness mode shortens the chaos phase by this factor.
const LIVENESS_CHAOS_DIVISOR: u64 = 12;

/// The maximum wall clock jump, which is one hour.
const CLOCK_JUMP_MAX: Time = 3_600 * SECOND;

/// The state of one run.
pub(super) struct Cluster {
    swarm: Swarm,
    options: Options,
    world: World,
    clients: Clients,
    txns: Txns,
    placement: Placement,
    rules: Option<Rules>,
    nemesis: Nemesis,
    rng: Rng,
    phase: Phase,
    deadline: u64,
    /// Machines that stay down in the current phase.
    dead: BTreeSet<MachineId>,
    /// The machine to take down as soon as every region tolerates its loss.
    to_take_down: Option<MachineId>,
    /// The machines that are about to be lost, while the merges before a quorum loss run.
    to_lose: Vec<MachineId>,
    clones: Clones,
    recovery: Recovery,
    liveness: Option<Liveness>,
    saturation: Option<Saturation>,
    /// The time at which the clients paused, so that the regions hibernate before a lasting fault.
    idle_since: Option<Time>,
    idle_period: IdlePeriod,
    lost_logs_rng: Rng,
    /// The image that the next loss restores.
    image: Option<rollbacks::Image>,
    /// The stores with a restored volume that have not registered since.
    unchecked_volumes: BTreeSet<StoreId>,
    /// The stores that have had a reason to be reset.
    ever_reset: BTreeSet<StoreId>,
    wrong_clocks: Option<WrongClocks>,
    status: Status,
    /// Whether the final history checks have already run.
    is_checked: bool,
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
        (FaultKind::RollBackDisk, 5.0, 20.0),
        (FaultKind::CloneDisk, 5.0, 30.0),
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
        (FaultKind::LowSpace, 2.0, 20.0),
        (FaultKind::Corrupt, 1.0, 10.0),
    ];
    type Node = Process;

    fn new(root: Seed, swarm: Swarm, settings: Settings) -> Cluster {
        let (mut swarm, mut options) = sample(root, swarm, settings);
        if settings.has_feeds {
            options.add_feeds(root, settings);
        }
        if settings.has_serializable_txns {
            options.add_serializable_txns(root);
        }
        if settings.has_expiry {
            options.add_expiry(root);
        }
        if settings.has_idle_periods {
            options.add_idle_periods(root, &mut swarm);
        }
        let wrong_clocks = WrongClocks::sample(root, settings, &mut swarm, &options);
        options.stores_report_clocks = wrong_clocks.is_some();
        let stores = swarm.machines;
        let rules = Rules::sample(root, settings, stores, &mut options);
        let mut world_options = swarm.world_options(settings.text);
        // Scheduler machines start with the correct wall clock time.
        let rng = &mut root.stream("clocks of schedulers");
        for _ in 0..options.schedulers {
            let drift =
                if options.schedulers > 1 { swarm.drift_percent as i32 * 10_000 } else { 0 };
            world_options.clocks.push(MachineClock::new(0, *pick(rng, &[0, drift]), 0));
        }

        let mut world = World::new(root, world_options, Harness::new(root, &options, stores));
        if options.sickness.is_none() {
            world.maybe_encrypt(root, stores + options.schedulers);
        }
        world.trace.line(0, || format!("{swarm:#?}\n{options:#?}"));

        let leader = options.election_max();
        let machine = options.down_after;
        let timeouts = Timeouts { leader, machine, clock_jump: CLOCK_JUMP_MAX };
        let chaos = if options.saturation.is_some() {
            0
        } else if options.sickness.is_some() {
            settings.chaos / LIVENESS_CHAOS_DIVISOR
        } else if options.lsm.is_some() {
            settings.chaos / LSM_SLOWDOWN
        } else {
            settings.chaos
        };
        Cluster {
            world,
            clients: Clients::new(&options, root.stream("clients")),
            txns: Txns::new(root, &options),
            placement: Placement::new(&options, stores as u64, root.stream("placement")),
            rules,
            nemesis: Nemesis::new(&swarm, timeouts, root.stream("faults")),
            rng: root.stream("run"),
            phase: Phase::Chaos,
            deadline: chaos,
            dead: BTreeSet::new(),
            to_take_down: None,
            to_lose: Vec::new(),
            clones: Clones::default(),
            recovery: Recovery::default(),
            liveness: None,
            saturation: None,
            idle_since: None,
            idle_period: IdlePeriod::new(root),
            lost_logs_rng: root.stream("lost logs"),
            image: None,
            unchecked_volumes: BTreeSet::new(),
            ever_reset: BTreeSet::new(),
            status: Status::new(root.stream("status")),
            wrong_clocks,
            is_checked: false,
            swarm,
            options,
        }
    }

    fn world(&mut self) -> &mut World {
        &mut self.world
    }

    fn start(&mut self) -> Verdict {
        for machine in 0..self.world.harness.stores.len() {
            self.world.create_engine(machine);
        }
        self.placement.bootstrap(&mut self.world);
        self.boot_all();
        self.nemesis.start(&mut self.world);
        self.clients.start(&mut self.world);
        self.txns.start(&mut self.world);
        if self.wrong_clocks.is_some() {
            self.txns.start_future_reader(&self.world);
        }

        for action in [
            Action::SendHeartbeats,
            Action::MovePeer,
            Action::Split,
            Action::TransferLeader,
            Action::CheckPhase,
            Action::CheckStatus,
        ] {
            self.reschedule(action);
        }

        if self.options.merge_interval > 0 {
            self.reschedule(Action::Merge);
        }
        if self.options.round_trip_interval > 0 {
            self.world.schedule(self.options.round_trip_interval, Action::RoundTrip);
        }
        if self.options.replace_interval > 0 {
            self.reschedule(Action::ReplaceScheduler);
        }
        if self.options.has_idle_periods {
            self.schedule_idle_period();
        }
        if self.options.loses_logs {
            self.schedule_log_loss();
        }
        Ok(())
    }

    /// Delivers responses to the clients, schedules restarts for processes that exited, and polls
    /// the async tasks.
    fn observe(&mut self) -> Verdict {
        for (token, outcome) in self.world.harness.take_responses() {
            count_by("admin_requests_completed", u64::from(matches!(outcome, Outcome::Done(_))));
            self.clients.on_response(&mut self.world, token, &outcome);
            if let Some(saturation) = &mut self.saturation {
                saturation.on_response(&mut self.world, token, &outcome);
            }
        }
        for (registrant, joined) in std::mem::take(&mut self.world.harness.join_responses) {
            self.on_registration_response(registrant, joined)?;
        }
        for machine in self.world.take_stopped() {
            let delay = 1 + self.rng.range(0..SECOND);
            self.world.schedule(delay, NemesisAction::Boot(machine).into());
        }
        if self.world.harness.checker.merges.take_new_seal() {
            self.interrupt_merge();
        }
        self.world.check_leases();
        self.txns.run_until_idle(&mut self.world);
        self.world.harness.engine_violations.verdict()?;
        self.world.harness.feed_recorder.verdict()?;
        self.world.harness.checker.verdict()
    }

    fn act(&mut self, action: Action) -> Verdict {
        if self.postpone(action) {
            return Ok(());
        }

        match action {
            Action::Client(client) => self.clients.act(&mut self.world, client),
            Action::Timeout(client, token) => {
                self.clients.on_timeout(&mut self.world, client, token);
            }
            Action::Write(writer) => {
                if let Some(saturation) = &mut self.saturation {
                    saturation.send(&mut self.world, writer);
                }
            }
            Action::SendHeartbeats => {
                self.placement.send_heartbeats(&mut self.world, &self.dead);
                self.clones.start(&mut self.world, &mut self.rng);
            }
            Action::MovePeer if self.phase == Phase::Chaos => {
                self.placement.move_peer(&mut self.world)
            }
            Action::Split if self.phase == Phase::Chaos => {
                self.placement.split(&mut self.world, self.clients.names());
            }
            Action::Merge if self.phase == Phase::Chaos => self.placement.merge(&mut self.world),
            Action::LoseQuorum => self.lose_quorum(),
            Action::TransferLeader if self.phase == Phase::Chaos => {
                self.placement.transfer(&mut self.world);
                if self.world.harness.has_scheduler_group() && self.rng.chance(0.2) {
                    self.world.transfer_scheduler_leader();
                }
            }
            Action::SplitRegion(region) if self.phase == Phase::Chaos => {
                self.placement.split_region(&mut self.world, self.clients.names(), region);
            }
            Action::RoundTrip if self.phase == Phase::Chaos => {
                let names = self.clients.names();
                if let Some(machine) = self.placement.drive_round_trip(&mut self.world, names) {
                    self.record_fault_on(machine);
                }
            }
            Action::SplitRegion(_) | Action::RoundTrip => {}
            Action::ReplaceScheduler => self.replace_scheduler(),
            Action::MovePeer | Action::Split | Action::Merge | Action::TransferLeader => {
                return Ok(());
            }
            Action::Fault(NemesisAction::Boot(machine)) => {
                if !self.dead.contains(&machine) {
                    self.world.boot(machine);
                }
            }
            Action::Fault(_) if self.phase != Phase::Chaos => {}
            Action::Fault(nemesis_action) => self.run_nemesis(nemesis_action),
            Action::FreeSpace(_) if self.phase != Phase::Chaos => {}
            Action::FreeSpace(machine) => self.world.disk_mut(machine).condition.capacity = None,
            Action::Idle(action) => self.on_idle_action(action),
            Action::LoseLog(action) => self.on_log_action(action),
            Action::CheckPhase => {
                self.check_resets()?;
                self.check_log_repairs();
                self.check_phase()?;
            }
            Action::CheckStatus => {
                if matches!(self.phase, Phase::Sick | Phase::All) {
                    self.world.decommission_wiped_stores();
                }
                self.drive_rules()?;
                self.world.measure_scheduler_round_trips();
                if let Some(clocks) = &mut self.wrong_clocks {
                    clocks.tick(&mut self.world)?;
                }
                self.status.check(&mut self.world)?;
            }
        }

        self.reschedule(action);
        Ok(())
    }

    fn deadline(&self) -> Option<Time> {
        (self.phase != Phase::Done).then_some(self.deadline)
    }

    fn on_deadline(&mut self) -> Verdict {
        self.on_phase_deadline()
    }

    fn finish(&mut self) -> Verdict {
        self.check_histories()?;
        self.check_engines()
    }

    fn describe(&self) -> String {
        self.world.describe()
    }

    fn counts(&self) -> Vec<(&'static str, u64)> {
        let (operations, indeterminate) = self.clients.operations();
        let checker = &self.world.harness.checker;
        let mut counts = vec![
            ("elections", checker.elections()),
            ("entries_committed", checker.committed()),
            ("regions", checker.regions()),
            ("operations_checked", operations),
            ("operations_open", indeterminate),
        ];
        counts.extend(self.txns.counts());
        counts
    }
}

impl Cluster {
    /// Schedules the next occurrence of a recurring action.
    fn reschedule(&mut self, action: Action) {
        let mean = match action {
            Action::CheckStatus => return self.world.schedule(SECOND, action),
            // The liveness checks measure durations.
            Action::CheckPhase if self.phase == Phase::Sick => {
                return self.world.schedule(CHECK_INTERVAL, action);
            }
            // Such a run is long, and its scheduler has the production timeouts.
            Action::SendHeartbeats if self.saturation.is_some() => SECOND,
            Action::SendHeartbeats | Action::CheckPhase | Action::ReplaceScheduler => {
                CHECK_INTERVAL
            }
            Action::MovePeer => self.options.move_interval,
            Action::Split => self.options.split_interval,
            Action::Merge => self.options.merge_interval,
            Action::TransferLeader => self.options.transfer_interval,
            _ => return,
        };
        let delay = exponential(&mut self.rng, mean) + 1;
        self.world.schedule(delay, action);
    }

    fn drive_rules(&mut self) -> Verdict {
        let Some(rules) = &mut self.rules else { return Ok(()) };
        if self.phase == Phase::Chaos {
            rules.vary();
        }

        // The survivors of a quorum loss may be unable to meet the rules.
        let has_lost_quorum = self.phase == Phase::Loss && self.to_lose.is_empty();
        self.world.put_rules(if has_lost_quorum { RuleBundle::default() } else { rules.bundle() });
        rules.check(&self.world)
    }

    /// Returns the machines that serve the canary's target. No other target has an outage.
    fn machines_serving_suspect(&self) -> Vec<MachineId> {
        let Some(suspect) = self.clients.suspect else { return Vec::new() };
        self.world.machines_serving(&self.clients.names()[suspect.key])
    }

    /// Tells the health checker that a new fault affects the canary's target.
    fn record_fault_at_suspect(&mut self) {
        let suspect = self.clients.suspect;
        let now = std::time::Duration::from_micros(self.world.now());
        self.world.harness.health.on_fault(now, |&target| Some(target) == suspect);
    }

    /// Tells the health checker of a new fault on `machine`, which must still be running.
    fn record_fault_on(&mut self, machine: MachineId) {
        if self.machines_serving_suspect().contains(&machine) {
            self.record_fault_at_suspect();
        }
    }

    fn run_nemesis(&mut self, nemesis_action: NemesisAction) {
        let wipes =
            matches!(nemesis_action, NemesisAction::Inject(kind) if kind.destroys_replica());
        let stores = 0..self.world.harness.stores.len();
        let mut leaders: Vec<MachineId> =
            stores.clone().filter(|&machine| self.hosts_leader(machine)).collect();
        if self.world.harness.has_scheduler_group() && self.world.scheduler().is_some() {
            leaders.push(self.world.harness.scheduler());
        }
        let view = View {
            leaders,
            wipeable: stores.filter(|&machine| wipes && self.tolerates_loss_of(machine)).collect(),
            schedulers: self.world.harness.schedulers(),
        };

        // Find the replicas before a crash hides them.
        let serving = self.machines_serving_suspect();
        let follow_up = self.nemesis.act(&mut self.world, &view, nemesis_action);
        if serving.iter().any(|machine| self.nemesis.victims().contains(machine)) {
            self.record_fault_at_suspect();
        }

        match follow_up {
            FollowUp::Nothing => {}
            FollowUp::RollBackDisk(machine) => self.world.roll_back_scheduler(machine),
            FollowUp::CloneDisk(machine) => self.clones.make(&mut self.world, machine),
            FollowUp::LowSpace(machine, duration) => {
                let free_max = *pick(&mut self.rng, &[2_000, SPACE_LIMITS.low_bytes]);
                self.world.disk_mut(machine).set_free_space(self.rng.range(0..free_max));
                self.world.schedule(duration, Action::FreeSpace(machine));
            }
            // Merges could combine the corruption of several stores in one region.
            FollowUp::Corrupt(machine) => {
                if self.world.corrupt_machines().all(|other| other == machine)
                    && self.placement.reset_stores.is_empty()
                {
                    self.world.corrupt(machine, &mut self.rng);
                }
            }
            FollowUp::DiskLost(machine) => {
                self.world.create_engine(machine);
                let old = self.world.harness.stores[machine];
                let now = self.world.now();
                self.world.harness.stores[machine] = self.placement.replace(old, now);
            }
            FollowUp::ApplierStalls(machine, duration) => {
                let until = self.world.now() + duration;
                self.world.with(machine, |process, _| process.stall_applier(until));
            }
        }
    }

    /// Sometimes makes a store miss the end of a merge that has just been sealed. A merge needs every
    /// store until that moment, so random faults usually prevent it instead of interrupting it.
    fn interrupt_merge(&mut self) {
        if self.phase != Phase::Chaos || !self.rng.chance(self.options.merge_fault_probability) {
            return;
        }
        count("merges_interrupted");
        let machine = index(&mut self.rng, self.world.harness.stores.len());
        if self.rng.chance(0.3) {
            let until = self.world.now() + log_uniform(&mut self.rng, 0.1e6, 10e6) as u64;
            self.world.with(machine, |process, _| process.stall_applier(until));
            self.record_fault_on(machine);
        } else {
            let side = *pick(&mut self.rng, &[Side::Both, Side::Both, Side::In]);
            let delay = log_uniform(&mut self.rng, 1.0, 20_000.0) as u64;
            self.world.schedule(delay, NemesisAction::Depose(machine, side).into());
        }
    }

    /// Replaces scheduler members one at a time. New replacements only start during the chaos
    /// phase.
    fn replace_scheduler(&mut self) {
        let is_dead = |machine| self.dead.contains(&machine);
        if !self.world.harness.members.machine_being_replaced().is_some_and(is_dead) {
            let probability = CHECK_INTERVAL as f64 / self.options.replace_interval as f64;
            let can_start = self.phase == Phase::Chaos && self.rng.chance(probability);
            self.world.replace_scheduler(can_start, &mut self.rng);
        }
    }

    /// Handles the scheduler's response to a registration request.
    fn on_registration_response(
        &mut self,
        registrant: Registrant,
        joined: Result<(), Error>,
    ) -> Verdict {
        let Registrant { store, machine, is_clone: is_copy } = registrant;
        match joined {
            Err(_) if is_copy => self.clones.on_rejected(registrant),
            // The scheduler may not know a region's newer replicas yet. Follow the error's remedy.
            Err(Error::LastReplica { .. }) => self.world.decommission_wiped_stores(),
            // The responses to repeated requests may arrive after the operator has acted.
            Err(Error::OutdatedData { .. }) if self.placement.reset_stores.contains(&store) => {
                self.check_restored_volume(machine, true);
            }
            Ok(()) if !is_copy => {
                let is_current = self.world.harness.stores[machine] == store;
                let should_start =
                    self.world.process(machine).is_none() && !self.dead.contains(&machine);
                if is_current && should_start {
                    self.check_restored_volume(machine, false);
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
    fn hosts_leader(&self, machine: MachineId) -> bool {
        self.world.store(machine).is_some_and(|process| {
            let mut statuses =
                process.store.regions().filter_map(|region| process.store.raft_status(region.id));
            statuses.any(|status| status.role == raft::RoleKind::Leader)
        })
    }

    fn boot_all(&mut self) {
        for machine in 0..self.world.len() {
            self.world.boot(machine);
        }
    }

    /// Checks the client histories against the stored data, unless they were already checked.
    fn check_histories(&mut self) -> Verdict {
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

    /// Runs the final checks of the on-disk engines.
    fn check_engines(&mut self) -> Verdict {
        // Processes and pending reads hold snapshots, which keep replaced SSTs on disk.
        self.world.halt();
        for machine in 0..self.world.len() {
            if let Some((lsm, files)) = self.world.disk_mut(machine).lsm() {
                lsm.finish(files)?;
            }
        }
        self.world.harness.engine_violations.verdict()
    }
}

/// Returns true if the region's log contains a conf change after index `applied`.
pub(super) fn has_conf_change(log: &RaftLog, region: RegionId, applied: u64) -> bool {
    let Some(bounds) = log.bounds(region.0) else { return false };
    let first = (applied + 1).max(bounds.base_index + 1);
    let entries = log.entries(region.0, first, bounds.last_index + 1, usize::MAX);
    entries.map_or(true, |entries| entries.iter().any(|entry| entry.kind != 0))
}
