//! The cluster simulation with idle periods, in which the stores pause their probes, their resolved
//! timestamps and their persisted timestamp bound.
//!
//! The chaos phase alternates between active and idle periods. Soon after some idle periods, all
//! machines lose power and the scheduler starts from an old copy of its disk. All clocks are set
//! back too, so only the stores' bounds keep timestamps from repeating.

use std::ops::Range;

use check::health::HealthChecker;
use runtime::Rng;

use super::{Cluster, Phase};
use crate::{
    counts::count,
    nemesis::{FaultKind, NemesisAction},
    required::Required,
    rng::{Seed, log_uniform, pick},
    runner::{EngineKind, Mode, Mutant, Run, Settings, Simulation},
    store::{Action, Stores, machine::Disks, options::Options, txn::JobMix},
    swarm::{SECOND, Swarm},
    world::{Disk, Time},
};

/// The faults of the simulation. Those that lose or fill a disk would excuse a missing bound.
const FAULTS: &[FaultKind] = &[
    FaultKind::Crash,
    FaultKind::CutPower,
    FaultKind::Kill,
    FaultKind::PowerLoss,
    FaultKind::CrashScheduler,
    FaultKind::Partition,
    FaultKind::IsolateLeader,
    FaultKind::Clog,
    FaultKind::Freeze,
    FaultKind::Stall,
];

/// The length of an active period in seconds. It can include a store's periodic persisting.
const ACTIVE_SECONDS: Range<u64> = 3..25;

/// The lengths of idle periods in seconds. A store's bound lasts for a minute after it was
/// persisted, and an idle cluster runs its checks every three minutes.
const IDLE_SECONDS: [Range<u64>; 5] = [6..45, 45..65, 45..65, 65..120, 190..250];

/// The share of idle periods in which faults continue. A restart makes a store persist a new bound.
const FAULTS_PROBABILITY: f64 = 0.2;

/// The share of idle periods after which a standalone scheduler loses its recent state.
const ROLLBACK_PROBABILITY: f64 = 0.5;

/// How far the clocks are set back in a rollback. It exceeds the duration of a run.
const CLOCK_STEP: Time = 3_600 * SECOND;

/// Recovery allows for timestamps that no store has served only within one TSO window of 3 s.
const UNSERVED_MS_MAX: u64 = 2_000;

/// The cluster simulation with idle periods.
#[derive(Clone, Copy, Debug)]
pub struct Idle;

impl Simulation for Idle {
    const COMMAND: &'static str = "idle ";
    const DEFAULT_SETTINGS: Settings =
        Settings { mode: Some(Mode::Safety), ..Settings::with_chaos(40 * SECOND) };
    const REQUIRED: &'static [Required] = &[Required {
        min_seeds: 50,
        probes: &[
            "idle: scan repeats its timestamp",
            "idle: timestamp is not persisted",
            "storage: bound is raised without the TSO",
        ],
        counts: &["idle_periods", "rollbacks_after_idle_period", "served_timestamps_checked"],
    }];
    const MUTANTS: &'static [&'static [Mutant]] = &[store_control::IDLE_MUTANTS];

    fn run(seed: u64, settings: Settings) -> Run {
        let Settings { chaos, text, until, mutant, machines, engine, .. } = settings;
        let settings =
            Settings { chaos, text, until, mutant, machines, engine, ..Self::DEFAULT_SETTINGS };
        Stores::run(seed, Settings { has_idle_periods: true, ..settings })
    }

    fn mutant_settings(name: &'static str) -> Settings {
        Settings { mutant: Some(name), engine: Some(EngineKind::Memory), ..Self::DEFAULT_SETTINGS }
    }
}

/// A step of the idle periods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IdleAction {
    /// The clients and the admin stop.
    Begin,
    /// The clients and the admin return.
    End,
    /// The scheduler starts from the copy that was made at the beginning.
    RollBack,
}

/// The current or the last idle period.
pub(super) struct IdlePeriod {
    rng: Rng,
    until: Time,
    has_faults: bool,
    scheduler_copy: Option<Disks>,
}

impl IdlePeriod {
    pub(super) fn new(root: Seed) -> IdlePeriod {
        let rng = root.stream("idle periods");
        IdlePeriod { rng, until: 0, has_faults: false, scheduler_copy: None }
    }
}

impl Options {
    /// Adapts the options and the faults to a run with idle periods.
    pub(super) fn add_idle_periods(&mut self, seed: Seed, swarm: &mut Swarm) {
        swarm.faults.retain(|(kind, _)| FAULTS.contains(kind));
        self.has_idle_periods = true;
        self.persist_timestamp_interval = storage::PERSIST_INTERVAL.as_micros() as u64;
        self.ends_with_quorum_loss = false;
        self.ends_with_corruption = false;
        self.replace_interval = 0;
        self.round_trip_interval = 0;

        // Jobs and lock cleanup would fetch timestamps as clients.
        self.jobs = JobMix::None;
        self.overload = None;

        let rng = &mut seed.stream("idle options");
        self.store.resolve_ticks = *pick(rng, &[10, 10, 50]);
        self.keys = self.keys.min(16);
        self.clients = 1;
        self.txn_clients = 2;
        self.think_time = log_uniform(rng, 50_000.0, 250_000.0) as u64;
        self.regions_max = self.regions_max.min(rng.range(3..=6) as usize);
    }
}

impl Cluster {
    /// Schedules the next idle period.
    pub(super) fn schedule_idle_period(&mut self) {
        let delay = self.idle_period.rng.range(ACTIVE_SECONDS) * SECOND;
        self.world.schedule(delay, Action::Idle(IdleAction::Begin));
    }

    /// Moves `action` beyond the idle period if it would disturb that period. Returns true if so.
    pub(super) fn postpone(&mut self, action: Action) -> bool {
        let IdlePeriod { rng, until, has_faults, .. } = &mut self.idle_period;
        let remaining = until.saturating_sub(self.world.now());
        let delay = match action {
            _ if remaining == 0 => return false,
            Action::Client(_) => remaining,
            Action::MovePeer | Action::Split | Action::Merge | Action::TransferLeader => {
                remaining + rng.range(0..SECOND)
            }
            Action::Fault(NemesisAction::Inject(_)) if !*has_faults => {
                remaining + rng.range(0..2 * SECOND)
            }
            // `status` would fetch a timestamp.
            Action::CheckStatus => {
                self.world.update_tso_lag_max();
                self.world.measure_scheduler_round_trips();
                SECOND
            }
            _ => return false,
        };
        self.world.schedule(delay, action);
        true
    }

    pub(super) fn on_idle_action(&mut self, action: IdleAction) {
        if self.phase != Phase::Chaos {
            return;
        }
        match action {
            IdleAction::Begin => self.begin_idle_period(),
            IdleAction::End => self.end_idle_period(),
            IdleAction::RollBack => self.roll_back_after_idle_period(),
        }
    }

    fn begin_idle_period(&mut self) {
        count("idle_periods");
        self.txns.stop();

        let period = &mut self.idle_period;
        let seconds = pick(&mut period.rng, &IDLE_SECONDS).clone();
        let duration = period.rng.range(seconds.start * SECOND..seconds.end * SECOND);
        period.until = self.world.now() + duration;
        period.has_faults = period.rng.chance(FAULTS_PROBABILITY);
        self.deadline += duration;
        self.world.schedule(duration, Action::Idle(IdleAction::End));

        let harness = &self.world.harness;
        let scheduler = harness.scheduler();
        let can_roll_back = !harness.has_scheduler_group() && !harness.is_rolled_back;
        period.scheduler_copy = (can_roll_back && period.rng.chance(ROLLBACK_PROBABILITY))
            .then(|| self.world.disk_mut(scheduler).copy());
    }

    fn end_idle_period(&mut self) {
        // Failures before and after the period are not one outage.
        self.world.harness.health = HealthChecker::default();
        self.txns.start(&mut self.world);
        self.schedule_idle_period();

        // The rollback precedes the next idle period.
        let delay = self.idle_period.rng.range(0..ACTIVE_SECONDS.start * SECOND);
        self.world.schedule(delay, Action::Idle(IdleAction::RollBack));
    }

    fn roll_back_after_idle_period(&mut self) {
        let Some(copy) = self.idle_period.scheduler_copy.take() else { return };
        let issued_ms = self.world.harness.checker.latest_timestamp().physical_ms();
        if issued_ms > self.world.harness.idle_mode.served_ts.physical_ms() + UNSERVED_MS_MAX {
            return;
        }

        count("rollbacks_after_idle_period");
        self.record_fault_at_suspect();
        for machine in 0..self.world.len() {
            self.world.crash(machine);
            self.world.clock_mut(machine).jump_wall(-(CLOCK_STEP as i64));
            let delay = self.idle_period.rng.range(1..SECOND);
            self.world.schedule(delay, NemesisAction::Boot(machine).into());
        }

        let scheduler = self.world.harness.scheduler();
        *self.world.disk_mut(scheduler) = copy;
        self.world.harness.is_rolled_back = true;
        self.world.harness.checker.on_scheduler_rollback();
    }
}
