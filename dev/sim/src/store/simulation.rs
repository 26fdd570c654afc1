//! Turns a seed and the user's settings into the options of a cluster run, and chooses the settings
//! that expose each mutant.

use super::{
    options::Options,
    required::{REQUIRED, REQUIRED_OF_LIVENESS, REQUIRED_WITHOUT_LSM},
    rules::Rules,
    run::Cluster,
    sickness::{LastingFault, STORES_MIN},
};
use crate::{
    nemesis::FaultKind,
    required::Required,
    rng::{Seed, pick},
    runner::{self, EngineKind, Mode, Run, Scenario, Scope, Settings, Sickness, Simulation},
    swarm::{SECOND, Swarm},
};

/// The mutants that the liveness mode catches, each with the fault that exposes it. Some need a
/// drill at a certain strength. At the highest latencies, for example, Raft deposes a leader by itself.
pub const LIVENESS_MUTANTS: &[(&str, Sickness, Scope, Option<u8>)] = &[
    ("log_limit_is_ignored", Sickness::Down, Scope::Minority, None),
    ("full_follower_accepts_data", Sickness::Full, Scope::Minority, None),
    ("apply_backlog_is_unbounded", Sickness::SlowEngine, Scope::Minority, None),
    ("corrupt_replica_is_not_rebuilt", Sickness::Corrupt, Scope::Minority, None),
    ("sick_store_keeps_leaders", Sickness::CutScheduler, Scope::Minority, None),
    ("leader_ignores_disk_stall", Sickness::HungDisk, Scope::Minority, None),
    ("slow_network_is_ignored", Sickness::SlowNetwork, Scope::Minority, Some(0)),
    ("distant_scheduler_keeps_leading", Sickness::SlowNetwork, Scope::SchedulerLeader, Some(0)),
    ("health_ignores_evidence", Sickness::BlackHole, Scope::All, None),
    ("deaf_leader_stays_hibernated", Sickness::Deaf, Scope::Minority, None),
    ("heartbeat_waits_for_fsync", Sickness::SlowDisk, Scope::All, None),
    ("election_timeout_is_fixed", Sickness::SlowDisk, Scope::All, None),
    ("full_scheduler_has_no_reserve", Sickness::Full, Scope::All, None),
    ("slow_disk_verdict_has_no_delay", Sickness::SlowDisk, Scope::All, None),
    ("fsync_latency_is_not_compared", Sickness::SlowDisk, Scope::All, None),
    ("busy_disk_is_slow", Sickness::ThrottledDisk, Scope::Minority, Some(25)),
    ("saturated_disk_is_judged_by_latency", Sickness::ThrottledDisk, Scope::Minority, Some(3)),
    ("idle_store_is_a_yardstick", Sickness::ThrottledDisk, Scope::Minority, Some(25)),
    ("follower_is_not_paced", Sickness::ThrottledDisk, Scope::Majority, Some(45)),
    ("pacing_has_no_floor", Sickness::ThrottledDisk, Scope::Minority, Some(25)),
    ("quorum_member_falls_behind", Sickness::ThrottledDisk, Scope::Majority, Some(45)),
    ("slow_follower_delays_all_regions", Sickness::ThrottledDisk, Scope::Minority, Some(25)),
];

/// The mutants that need more stores than a region has replicas.
#[cfg(feature = "marks")]
const MUTANTS_OF_FIVE_STORES: &[&str] = &[
    "follower_is_not_paced",
    "idle_store_is_a_yardstick",
    "quorum_member_falls_behind",
    "recovery_ignores_corruption",
    "slow_follower_delays_all_regions",
];

/// The share of the seeds in safety mode in which stores lose their Raft logs, or get their volumes
/// restored.
const LOST_LOGS_PROBABILITY: f64 = 0.2;

/// The cluster simulation, with stores, a scheduler and clients.
#[derive(Clone, Copy, Debug)]
pub struct Stores;

impl Simulation for Stores {
    const COMMAND: &'static str = "store ";
    const DEFAULT_SETTINGS: Settings = Settings::with_chaos(60 * SECOND);
    const REQUIRED: &'static [Required] = REQUIRED;
    #[cfg(feature = "marks")]
    const MUTANTS: &'static [&'static [runner::Mutant]] = &[
        raftstore::MUTANTS,
        txn::MUTANTS,
        txn::CLOCK_MUTANTS,
        client::MUTANTS,
        scheduler::MUTANTS_WITH_STORES,
        engine::MUTANTS,
        store_control::MUTANTS,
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
        let (sickness, scope) = fault.map(|&(_, sickness, scope, _)| (sickness, scope)).unzip();
        let mode = if sickness.is_some() { Mode::Liveness } else { Mode::Safety };
        Settings {
            mutant: Some(name),
            engine: Some(engine),
            mode: Some(mode),
            machines: MUTANTS_OF_FIVE_STORES.contains(&name).then_some(5),
            sickness,
            scope,
            drill: fault.and_then(|&(.., strength)| strength),
            has_stale_leaders: name == "txn_lock_needs_no_lease",
            has_lost_logs: matches!(name, "reset_replica_votes" | "rollback_is_ignored"),
            ..Self::DEFAULT_SETTINGS
        }
    }
}

/// Samples the options of a run. The liveness mode also picks its own number of stores.
pub(super) fn sample(root: Seed, swarm: Swarm, settings: Settings) -> (Swarm, Options) {
    if settings.has_stale_leaders {
        let mut swarm = Swarm::sample(root, settings.machines.or(Some(3)), &[]);
        swarm.faults = vec![(FaultKind::IsolateLeader, 2 * SECOND)];
        swarm.fault_duration = 3 * SECOND;
        let mut options = Options::sample(root, &swarm, settings.engine);
        options.set_stale_leaders(&swarm);
        return (swarm, options);
    }

    if settings.has_lost_logs {
        let sampled = *pick(&mut root.stream("lost log stores"), &[3, 3, 4, 5, 6, 7]);
        let stores = settings.machines.unwrap_or(sampled).max(STORES_MIN);
        let swarm = Swarm::sample(root, Some(stores), Cluster::FAULTS);
        let mut options = Options::sample(root, &swarm, settings.engine);
        options.set_lost_logs();
        return (swarm, options);
    }

    let Some(fault) = LastingFault::sample(root, settings) else {
        let mut options = Options::sample(root, &swarm, settings.engine);
        options.loses_logs = root.stream("loses logs").chance(LOST_LOGS_PROBABILITY);
        return (swarm, options);
    };

    // Three stores are the hardest case, because the replicas of the sick store cannot move.
    // Of four stores, one zone would have half.
    let sizes: &[usize] = if fault.scope == Scope::Zone { &[3, 3, 5] } else { &[3, 3, 3, 4, 5] };
    let sampled = *pick(&mut root.stream("liveness stores"), sizes);
    let stores = settings.machines.unwrap_or(sampled).max(STORES_MIN);
    let is_saturated = fault.kind == Sickness::ThrottledDisk;
    let is_drill = fault.is_drill || is_saturated;
    let faults = if is_drill { &[] } else { Cluster::FAULTS };
    let swarm = Swarm::sample(root, Some(stores), faults);
    let mut options = Options::sample(root, &swarm, settings.engine);
    options.set_sickness(root, fault);
    if is_drill {
        options.set_drill(&swarm);
    }
    if is_saturated {
        options.set_saturation(root, stores, fault);
    }
    (swarm, options)
}
