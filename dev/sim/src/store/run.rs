//! The cluster scenario. A run has these phases:
//!
//! 1. **Chaos**: faults are injected while clients write and read, regions split and merge, and
//!    peers move.
//! 2. **Survivors**: faults stop, but one store may stay down if every region tolerates that.
//!    Within the liveness bound, a sample of keys from every region must be written and read, and
//!    the scheduler must restore the replica count of every region.
//! 3. **Sick** (only in liveness mode): some or all machines have a lasting fault, and the
//!    cluster must keep serving with bounded resources.
//! 4. **All**: all machines recover and the clients stop. Replicas must converge, stale peers must
//!    be destroyed, and the regions must cover the key space exactly once.
//! 5. **Loss** (only in some runs): at least half of the stores are lost permanently, and the
//!    cluster is recovered from the surviving stores. The cluster must converge again, and a region
//!    that had a surviving replica must not lose any data. The loss may interrupt merges, and one
//!    survivor may be corrupt.
//! 6. **Last copy** (in some runs without a loss): all but one replica of some regions are corrupt,
//!    while machines restart and replicas are removed. An intact replica must survive.
//!
//! The safety checkers and the check of the health verdict run throughout all phases. Phases 4 and
//! 5 end only when the verdict is healthy.

use std::collections::{BTreeMap, BTreeSet};

use raft_log::RaftLog;
use raftstore::store::Input;
use runtime::Rng;
use scheduler::{Error, RuleBundle};
use types::{PeerRole, Region, RegionId};

use super::{
    Action,
    clients::{Access, Clients, is_voter},
    harness::{Harness, Outcome},
    liveness::Liveness,
    machine::Process,
    options::Options,
    placement::Placement,
    process::Event,
    recovery::Recovery,
    registration::{Clones, Registrant},
    required::{REQUIRED, REQUIRED_OF_LIVENESS, REQUIRED_WITHOUT_LSM},
    rules::Rules,
    sickness::{Condition, LastingFault, SPACE_LIMITS, STORES_MIN, Service, ZONES},
    status::Status,
    txn::Txns,
    world::World,
};
use crate::{
    checker::{Verdict, Violation},
    counts::{count, count_by},
    nemesis::{FaultKind, FollowUp, Nemesis, NemesisAction, Timeouts, View},
    required::Required,
    rng::{Seed, index, log_uniform, pick, shuffle},
    runner::{self, EngineKind, Mode, Run, Scenario, Scope, Settings, Sickness, Simulation},
    swarm::{Fault, SECOND, Swarm},
    world::{MachineClock, MachineId, Side, Time, network::exponential},
};

/// The maximum number of random keys that the liveness check writes and reads.
const LIVENESS_KEYS: usize = 60;

/// The mean interval of store heartbeats and of phase checks, in microseconds.
const CHECK_INTERVAL: u64 = 200_000;

/// The on-disk engine makes a run about this many times slower, so its chaos phase is that much
/// shorter.
const LSM_SLOWDOWN: u64 = 3;

/// The liveness mode shortens the chaos phase by this factor.
const LIVENESS_CHAOS_DIVISOR: u64 = 12;

/// The time within which a cluster with sick stores must serve the required writes. A healthy
/// cluster needs about 15 s.
const SICK_TIMEOUT: Time = 120 * SECOND;

/// The time without requests after which all regions have hibernated.
const HIBERNATION_TIME: Time = 4 * SECOND;

/// The duration of the faults in the last copy phase.
const LAST_COPY_FAULTS: Time = 8 * SECOND;

/// The maximum wall clock jump, which is one hour.
const CLOCK_JUMP_MAX: Time = 3_600 * SECOND;

/// The mutants that the liveness mode catches, each with the fault that exposes it.
pub const LIVENESS_MUTANTS: &[(&str, Sickness, Scope)] = &[
    ("log_limit_is_ignored", Sickness::Down, Scope::Minority),
    ("full_follower_accepts_data", Sickness::Full, Scope::Minority),
    ("apply_backlog_is_unbounded", Sickness::SlowEngine, Scope::Minority),
    ("corrupt_replica_is_not_rebuilt", Sickness::Corrupt, Scope::Minority),
    ("sick_store_keeps_leaders", Sickness::CutScheduler, Scope::Minority),
    ("leader_ignores_disk_stall", Sickness::HungDisk, Scope::Minority),
    ("slow_network_is_ignored", Sickness::SlowNetwork, Scope::Minority),
    ("distant_scheduler_keeps_leading", Sickness::SlowNetwork, Scope::SchedulerLeader),
    ("health_ignores_evidence", Sickness::BlackHole, Scope::All),
    ("deaf_leader_stays_hibernated", Sickness::Deaf, Scope::Minority),
    ("heartbeat_waits_for_fsync", Sickness::SlowDisk, Scope::All),
    ("election_timeout_is_fixed", Sickness::SlowDisk, Scope::All),
    ("full_scheduler_has_no_reserve", Sickness::Full, Scope::All),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Chaos,
    Survivors,
    Sick,
    All,
    Loss,
    LastCopy { faults_until: Time },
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
    /// The time at which the clients paused, so that the regions hibernate before a lasting fault.
    idle_since: Option<Time>,
    status: Status,
    /// Whether the final history checks have already run.
    is_checked: bool,
}

impl Simulation for Stores {
    const COMMAND: &'static str = "store ";
    const DEFAULT_SETTINGS: Settings = Settings::with_chaos(60 * SECOND);
    const REQUIRED: &'static [Required] = REQUIRED;
    #[cfg(feature = "marks")]
    const MUTANTS: &'static [&'static [runner::Mutant]] = &[
        raftstore::MUTANTS,
        txn::MUTANTS,
        client::MUTANTS,
        scheduler::MUTANTS_WITH_STORES,
        engine::MUTANTS,
    ];

    fn run(seed: u64, settings: Settings) -> Run {
        runner::run_scenario::<Cluster>(seed, Rules::complete(Seed(seed), settings))
    }

    fn required(settings: Settings) -> &'static [Required] {
        if settings.selects_fault() || settings.rules.is_some() || settings.has_stale_leaders {
            &[]
        } else if settings.mode == Some(Mode::Liveness) {
            REQUIRED_OF_LIVENESS
        } else if settings.engine == Some(EngineKind::Memory) {
            REQUIRED_WITHOUT_LSM
        } else {
            REQUIRED
        }
    }

    /// Only the engine's mutants need the on-disk engine. The others use the faster memory engine.
    #[cfg(feature = "marks")]
    fn mutant_settings(name: &'static str) -> Settings {
        let needs_lsm = engine::MUTANTS.iter().any(|mutant| mutant.0 == name);
        let engine = if needs_lsm { EngineKind::Lsm } else { EngineKind::Memory };
        let fault = LIVENESS_MUTANTS.iter().find(|mutant| mutant.0 == name);
        let (sickness, scope) = fault.map(|&(_, sickness, scope)| (sickness, scope)).unzip();
        let mode = if sickness.is_some() { Mode::Liveness } else { Mode::Safety };
        Settings {
            mutant: Some(name),
            engine: Some(engine),
            mode: Some(mode),
            machines: (name == "recovery_ignores_corruption").then_some(5),
            sickness,
            scope,
            // At the highest latencies, Raft deposes a leader by itself.
            drill: (sickness == Some(Sickness::SlowNetwork)).then_some(0),
            has_stale_leaders: name == "txn_lock_needs_no_lease",
            ..Self::DEFAULT_SETTINGS
        }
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
        let (swarm, mut options) = sample(root, swarm, settings);
        if settings.has_feeds {
            options.add_feeds(root);
        }
        if settings.has_serializable_txns {
            options.add_serializable_txns(root);
        }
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
        let chaos = if options.sickness.is_some() {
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
            idle_since: None,
            status: Status::new(root.stream("status")),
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
        Ok(())
    }

    /// Delivers responses to the clients, schedules restarts for processes that exited, and polls
    /// the async tasks.
    fn observe(&mut self) -> Verdict {
        for (token, outcome) in self.world.harness.take_responses() {
            count_by("admin_requests_completed", u64::from(matches!(outcome, Outcome::Done(_))));
            self.clients.on_response(&mut self.world, token, &outcome);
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
        match action {
            Action::Client(client) => self.clients.act(&mut self.world, client),
            Action::Timeout(client, token) => {
                self.clients.on_timeout(&mut self.world, client, token);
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
                self.placement.drive_round_trip(&mut self.world, self.clients.names());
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
            Action::CheckPhase => self.check_phase()?,
            Action::CheckStatus => {
                if matches!(self.phase, Phase::Sick | Phase::All) {
                    self.world.decommission_wiped_stores();
                }
                self.drive_rules()?;
                self.world.measure_scheduler_round_trips();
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
        let seconds = self.options.liveness_bound() / SECOND;
        match self.phase {
            Phase::Chaos => {
                self.enter_survivors_phase();
                Ok(())
            }
            Phase::Survivors => {
                if self.is_serving()
                    && let Some(details) = self.txns.lagging_feed()
                {
                    return Err(Violation::new("feeds catch up", details + &self.world.describe()));
                }
                let details = format!(
                    "{seconds} s after healing, {} keys are still unavailable (for example {:?}); \
                     pending transactional workloads: {:?}; fully replicated: {}; dead machines: \
                     {:?}{}",
                    self.clients.outstanding_keys(),
                    self.clients.first_outstanding_key(),
                    self.txns.outstanding_keys(),
                    self.placement.is_fully_replicated(&self.world),
                    self.dead,
                    self.world.describe()
                );
                Err(Violation::new("surviving stores serve all keys and restore replicas", details))
            }
            Phase::Sick => {
                let details = format!("too few writes{}", self.world.describe());
                Err(Violation::new("requests finish in time", details))
            }
            Phase::All | Phase::Loss | Phase::LastCopy { .. } => {
                if self.options.ends_with_corruption && self.phase != Phase::All {
                    self.world.check_intact_copies()?;
                }
                let reason = self.world.find_divergence().unwrap_or_default();
                let details = format!(
                    "phase {:?}, not converged after {seconds} s without faults: {reason}; dead \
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

        // Only the canary's target has an outage. Find its replicas before a crash hides them.
        let suspect = self.clients.suspect;
        let serving = suspect.map(|it| self.world.machines_serving(&self.clients.names()[it.key]));
        let follow_up = self.nemesis.act(&mut self.world, &view, nemesis_action);
        if serving.iter().flatten().any(|machine| self.nemesis.victims().contains(machine)) {
            self.world.harness.health.on_fault(|&target| Some(target) == suspect);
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
                if self.world.corrupt_machines().all(|other| other == machine) {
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
            Ok(()) if !is_copy => {
                let is_current = self.world.harness.stores[machine] == store;
                let should_start =
                    self.world.process(machine).is_none() && !self.dead.contains(&machine);
                if is_current && should_start {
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

    /// Returns true if the cluster can safely lose `machine`. All of the following must hold:
    ///
    /// - All other machines are running, and no other store is about to be declared down.
    /// - Every region with a peer on the machine keeps its quorum without that peer and without the
    ///   peers on stores that were lost earlier.
    /// - No replica is corrupt.
    /// - No log contains an unapplied conf change, and all peers agree on their region's epoch.
    /// - The scheduler is not recovering from a disk rollback. That recovery needs a report from
    ///   every store.
    fn tolerates_loss_of(&self, machine: MachineId) -> bool {
        let stores = &self.world.harness.stores;
        let lost_store = stores[machine];
        // A frozen process may still have an admin request queued.
        let is_responsive = |machine| {
            self.world.process(machine).is_some() && self.world.freeze_scope(machine).is_none()
        };
        if !self.placement.others_are_healthy(&self.world, lost_store)
            || !(0..self.world.len())
                .filter(|machine| !self.dead.contains(machine))
                .all(is_responsive)
            || self.world.harness.is_rolled_back
            || self.world.corrupt_machines().next().is_some()
        {
            return false;
        }

        let mut known: BTreeMap<RegionId, Region> = BTreeMap::new();
        for (_, store, process) in self.world.stores() {
            for region in process.store.regions() {
                let is_joint = region
                    .peers
                    .iter()
                    .any(|peer| !matches!(peer.role, PeerRole::Voter | PeerRole::Learner));
                // Count a learner on the store to be lost as a voter, because the learner may be
                // about to be promoted.
                let counts_as_voter =
                    |peer: &&types::Peer| is_voter(peer) || peer.store_id == lost_store;
                let voters = region.peers.iter().filter(counts_as_voter);
                let remaining = voters
                    .clone()
                    .filter(|peer| peer.store_id != lost_store && stores.contains(&peer.store_id))
                    .count();
                let keeps_quorum = 2 * remaining > voters.count();

                let epochs_agree =
                    known.get(&region.id).is_none_or(|known| known.epoch == region.epoch);
                let applied = process.store.applied(region.id).map_or(0, |applied| applied.index);
                let is_affected = region.peer_on(lost_store).is_some() || store == lost_store;
                let has_pending_change = has_conf_change(&process.log, region.id, applied);
                if (is_affected && !keeps_quorum) || is_joint || !epochs_agree || has_pending_change
                {
                    return false;
                }
                known.insert(region.id, region.clone());
            }
        }
        true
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

    // Phase transitions.

    fn enter_survivors_phase(&mut self) {
        self.heal();
        self.boot_all();

        // A scheduler group tolerates the loss of one member.
        let needs_all = self.options.sickness.is_some_and(|fault| fault.scope != Scope::Minority);
        if self.world.harness.has_scheduler_group() && !needs_all && self.rng.chance(0.5) {
            let random_member =
                self.world.harness.stores.len() + index(&mut self.rng, self.options.schedulers);
            // If a member is being replaced, take down that member. The group may already be
            // running without it, and could not tolerate losing a second member.
            let machine =
                self.world.harness.members.machine_being_replaced().unwrap_or(random_member);
            self.world.crash(machine);
            self.dead.insert(machine);
        }

        // Pick a store to take down later, once the cluster can tolerate its loss.
        if self.options.sickness.is_none() && self.rng.chance(0.6) {
            self.to_take_down = Some(index(&mut self.rng, self.world.harness.stores.len()));
        }

        for machine in 0..self.world.harness.stores.len() {
            self.world.input(machine, Event::Store(Box::new(Input::ReportAll)).into());
        }
        self.world.harness.executes_operators = true;
        self.world.harness.faults_ended = true;

        self.require_progress();
        self.phase = Phase::Survivors;
        self.deadline = self.world.now() + self.options.liveness_bound();
    }

    /// Picks the keys that the liveness check must write and read.
    fn require_progress(&mut self) {
        let mut keys: Vec<usize> = (0..self.options.keys).collect();
        shuffle(&mut self.rng, &mut keys);
        keys.truncate(if self.options.sickness.is_some() { 1 } else { LIVENESS_KEYS });
        // Include at least one key from each region.
        let names = self.clients.names();
        let one_per_region: Vec<usize> = self
            .world
            .scheduler_regions()
            .iter()
            .filter_map(|known| names.iter().position(|name| known.region.range.contains(name)))
            .collect();
        self.clients.require_keys(
            keys.into_iter().chain(one_per_region),
            Access::Put,
            self.world.now(),
        );
        self.txns.require_progress(&mut self.world);
    }

    /// Takes a machine out of service by crashing it, isolating it or stalling its disk.
    fn take_down(&mut self, machine: MachineId) {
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
        self.nemesis.stop(&mut self.world, &self.swarm);
        for machine in 0..self.world.len() {
            self.world.with(machine, |process, _| process.stall_applier(0));
            self.world.disk_mut(machine).condition = Condition::default();
            if self.world.disk(machine).files.is_faulty() {
                self.world.crash(machine);
            }
        }
    }

    /// Injects the lasting fault. Does nothing while replicas are moving.
    fn try_enter_sick_phase(&mut self, fault: LastingFault) {
        let now = self.world.now();
        self.clients.is_quiet = fault.starts_idle;
        if fault.starts_idle && now < *self.idle_since.get_or_insert(now) + HIBERNATION_TIME {
            return;
        }
        let Some(sick) = self.pick_sick_machines(fault) else { return };

        if matches!(fault.kind, Sickness::Down | Sickness::Stopped)
            && fault.service() == Service::Full
        {
            self.dead.extend(&sick);
        }
        let rng = self.rng.fork();
        self.liveness = Some(Liveness::start(&mut self.world, &mut self.clients, fault, sick, rng));
        self.phase = Phase::Sick;
        let timeout =
            if fault.service() == Service::Slow { 2 * SICK_TIMEOUT } else { SICK_TIMEOUT };
        self.deadline = now + fault.duration() + timeout;
    }

    /// Returns the machines in the fault's scope, or `None` if the cluster is not ready for it.
    fn pick_sick_machines(&mut self, fault: LastingFault) -> Option<Vec<MachineId>> {
        let mut stores: Vec<MachineId> = (0..self.world.harness.stores.len()).collect();
        shuffle(&mut self.rng, &mut stores);
        if fault.is_drill || self.rng.chance(0.7) {
            stores.sort_by_key(|&machine| !self.hosts_leader(machine));
        }

        let minority = self.options.replicas / 2;
        let sick: Vec<MachineId> = match fault.scope {
            Scope::Minority => stores[..minority].to_vec(),
            Scope::Zone => (stores[0] % ZONES..self.world.len()).step_by(ZONES).collect(),
            Scope::SchedulerLeader => vec![self.world.harness.scheduler()],
            Scope::Majority => stores[..stores.len() - minority].to_vec(),
            Scope::All => (0..self.world.len()).collect(),
        };

        stores.retain(|machine| sick.contains(machine));
        let is_spread = |(_, region): &(MachineId, Region)| {
            let peers =
                stores.iter().filter_map(|&it| region.peer_on(self.world.harness.stores[it]));
            peers.count() <= minority
        };
        let is_ready = stores.iter().all(|&machine| self.tolerates_loss_of(machine))
            && self.rules.as_ref().is_none_or(|rules| rules.are_met(&self.world))
            && (fault.scope == Scope::Minority || self.all_running())
            && (fault.scope != Scope::Zone || self.world.regions().values().all(is_spread));
        is_ready.then_some(sick)
    }

    fn leave_sick_phase(&mut self) -> Verdict {
        if self.options.sickness.is_some_and(LastingFault::loses_data) {
            self.phase = Phase::Done;
            self.is_checked = true;
            return self.clients.check_histories();
        }
        self.enter_all_phase();
        self.world.cure();
        Ok(())
    }

    fn enter_all_phase(&mut self) {
        self.clients.stop();
        self.txns.stop();
        self.world.network.heal();
        // Restart the machines that were taken down, because I/O queued on a stalled disk would not
        // complete in time.
        for machine in std::mem::take(&mut self.dead) {
            self.world.crash(machine);
        }
        self.boot_all();
        if let Some(rules) = &mut self.rules {
            rules.on_healed(&self.world);
        }
        self.phase = Phase::All;
        self.deadline = self.world.now() + self.options.liveness_bound();
    }

    /// Chooses at least half of the stores to be lost, so that most regions lose their quorum.
    /// Starts some merges first, and schedules the loss to interrupt them.
    fn enter_loss_phase(&mut self) -> Verdict {
        let mut machines: Vec<MachineId> = (0..self.world.harness.stores.len()).collect();
        shuffle(&mut self.rng, &mut machines);
        machines.truncate(machines.len().div_ceil(2).max(index(&mut self.rng, machines.len())));
        self.to_lose = machines;
        if self.would_lose_data() {
            // Some data is about to be lost, so check the client histories now.
            self.check_histories()?;
        }

        self.phase = Phase::Loss;
        self.deadline = self.world.now() + self.options.liveness_bound();
        if self.options.merge_interval == 0 {
            self.lose_quorum();
            return Ok(());
        }

        // Start merges, so that the loss can interrupt them.
        self.world.harness.executes_operators = false;
        for _ in 0..4 {
            self.placement.merge(&mut self.world);
        }
        let delay = log_uniform(&mut self.rng, 2e3, 2e6) as u64;
        self.world.schedule(delay, Action::LoseQuorum);
        Ok(())
    }

    /// Returns true if some region has peers only on the machines that are about to be lost.
    fn would_lose_data(&self) -> bool {
        let survives = |peer: &types::Peer| {
            let machine = self.world.harness.machine_of(peer.store_id);
            machine.is_some_and(|machine| !self.to_lose.contains(&machine))
        };
        !self.world.regions().values().all(|(_, region)| region.peers.iter().any(survives))
    }

    /// Permanently loses the chosen stores, and starts the recovery.
    fn lose_quorum(&mut self) {
        self.world.harness.executes_operators = true;
        let is_premature = !self.is_checked && self.would_lose_data();
        let lost = std::mem::take(&mut self.to_lose);
        if is_premature {
            // An operator step that was in flight has moved a peer. Choose the stores again.
            self.phase = Phase::All;
            return;
        }

        let mut survivors: BTreeSet<_> = self.world.harness.stores.iter().copied().collect();
        for machine in lost {
            let store = self.world.harness.stores[machine];
            self.world.crash(machine);
            self.dead.insert(machine);
            self.placement.forget(store);
            survivors.remove(&store);
        }

        // Only one survivor is corrupt, because the pending merges have already passed the guard.
        if self.options.ends_with_corruption {
            let running: Vec<MachineId> = self.world.stores().map(|it| it.0).collect();
            let machine = *pick(&mut self.rng, &running);
            self.world.corrupt_spare_replicas(machine, &mut self.rng);
        }

        count("quorums_lost");
        self.recovery = Recovery::new(survivors);
    }

    fn enter_last_copy_phase(&mut self) -> Verdict {
        // Corrupt data cannot be compared with the client histories.
        self.check_histories()?;
        let mut machines: Vec<MachineId> = (0..self.world.harness.stores.len()).collect();
        shuffle(&mut self.rng, &mut machines);
        for &machine in &machines {
            self.world.corrupt_spare_replicas(machine, &mut self.rng);
        }

        // The last store has the most sole intact replicas. Without it, they rebuild no others.
        if let Some(&last) = machines.last() {
            self.world.crash(last);
            let delay = self.rng.range(1..LAST_COPY_FAULTS);
            self.world.schedule(delay, NemesisAction::Boot(last).into());
        }

        let faults_until = self.world.now() + LAST_COPY_FAULTS;
        self.phase = Phase::LastCopy { faults_until };
        self.deadline = faults_until + self.options.liveness_bound();
        Ok(())
    }

    /// Returns true if a process is running on every machine. A store cannot register and start
    /// until there is a scheduler leader.
    fn all_running(&self) -> bool {
        (0..self.world.len()).all(|machine| self.world.process(machine).is_some())
    }

    /// Returns true if the required keys were served, and all regions have their replicas.
    fn is_serving(&self) -> bool {
        // A rule may need a store that is down, so a later phase checks the rules.
        let is_replicated = match self.rules {
            Some(_) => self.placement.has_enough_voters(&self.world),
            None => self.placement.is_fully_replicated(&self.world),
        };
        self.clients.outstanding_keys() == 0
            && self.txns.outstanding_keys().is_empty()
            && is_replicated
    }

    /// Returns true once the replicas have converged, and the verdict has then become healthy.
    fn has_recovered(&mut self) -> bool {
        if !self.status.is_repaired() && self.world.find_divergence().is_none() {
            self.status.on_repaired(&mut self.world);
            self.deadline = self.world.now() + self.options.liveness_bound();
        }

        // The scheduler may have started to move a replica in the meantime.
        let has_recovered = self.status.is_confirmed() && self.world.find_divergence().is_none();
        if has_recovered {
            self.status.reset(&mut self.world);
        }
        has_recovered
    }

    /// Advances to the next phase if the current phase has reached its goal.
    fn check_phase(&mut self) -> Verdict {
        match self.phase {
            Phase::Survivors => {
                // Take the chosen store down as soon as the cluster can tolerate its loss.
                if let Some(machine) = self.to_take_down
                    && self.tolerates_loss_of(machine)
                {
                    self.to_take_down = None;
                    self.take_down(machine);
                    self.require_progress();
                    self.deadline = self.world.now() + self.options.liveness_bound();
                } else if self.is_serving() && self.txns.lagging_feed().is_none() {
                    match self.options.sickness {
                        Some(fault) => self.try_enter_sick_phase(fault),
                        None => self.enter_all_phase(),
                    }
                }
            }
            Phase::Sick => {
                if let Some(liveness) = &mut self.liveness
                    && liveness.step(&mut self.world, &mut self.clients, &mut self.txns)?
                {
                    self.leave_sick_phase()?;
                }
            }
            Phase::All if self.rules.as_ref().is_some_and(Rules::is_pending) => {}
            Phase::All => {
                if !self.all_running() || !self.has_recovered() {
                    return Ok(());
                }
                if self.options.ends_with_quorum_loss {
                    self.enter_loss_phase()?
                } else if self.options.ends_with_corruption {
                    self.enter_last_copy_phase()?
                } else {
                    self.phase = Phase::Done;
                }
            }
            Phase::LastCopy { faults_until } => {
                if self.world.now() < faults_until {
                    self.world.endanger_replicas(&mut self.placement, &mut self.rng);
                } else if self.all_running() && self.world.check_intact_copies().is_ok() {
                    self.phase = Phase::Done;
                }
            }
            Phase::Loss if !self.to_lose.is_empty() => {}
            Phase::Loss => {
                let is_recovered = self.recovery.step(&mut self.world);
                if is_recovered
                    && self.placement.is_fully_replicated(&self.world)
                    && self.has_recovered()
                {
                    self.phase = Phase::Done;
                } else if !self.status.is_repaired() && self.rng.chance(0.02) {
                    // Crash a machine to check that an interrupted recovery resumes.
                    let machine = index(&mut self.rng, self.world.len());
                    self.world.crash(machine);
                    self.world.schedule(SECOND / 10, NemesisAction::Boot(machine).into());
                }
            }
            Phase::Chaos | Phase::Done => {}
        }
        Ok(())
    }
}

/// Samples the options of a run. The liveness mode also picks its own number of stores.
fn sample(root: Seed, swarm: Swarm, settings: Settings) -> (Swarm, Options) {
    if settings.has_stale_leaders {
        let mut swarm = Swarm::sample(root, settings.machines.or(Some(3)), &[]);
        swarm.faults = vec![(FaultKind::IsolateLeader, 2 * SECOND)];
        swarm.fault_duration = 3 * SECOND;
        let mut options = Options::sample(root, &swarm, settings.engine);
        options.set_stale_leaders(&swarm);
        return (swarm, options);
    }

    let Some(fault) = LastingFault::sample(root, settings) else {
        let options = Options::sample(root, &swarm, settings.engine);
        return (swarm, options);
    };

    // Three stores are the hardest case, because the replicas of the sick store cannot move.
    // Of four stores, one zone would have half.
    let sizes: &[usize] = if fault.scope == Scope::Zone { &[3, 3, 5] } else { &[3, 3, 3, 4, 5] };
    let sampled = *pick(&mut root.stream("liveness stores"), sizes);
    let stores = settings.machines.unwrap_or(sampled).max(STORES_MIN);
    let faults = if fault.is_drill { &[] } else { Cluster::FAULTS };
    let swarm = Swarm::sample(root, Some(stores), faults);
    let mut options = Options::sample(root, &swarm, settings.engine);
    options.set_sickness(root, fault);
    if fault.is_drill {
        options.set_drill(&swarm);
    }
    (swarm, options)
}

/// Returns true if the region's log contains a conf change after index `applied`.
pub(super) fn has_conf_change(log: &RaftLog, region: RegionId, applied: u64) -> bool {
    let Some(bounds) = log.bounds(region.0) else { return false };
    let first = (applied + 1).max(bounds.base_index + 1);
    let entries = log.entries(region.0, first, bounds.last_index + 1, usize::MAX);
    entries.map_or(true, |entries| entries.iter().any(|entry| entry.kind != 0))
}
