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
    ("busy_store_is_evicted", Sickness::ThrottledDisk, Scope::All),
    ("election_timeout_is_fixed", Sickness::SlowDisk, Scope::All),
    ("full_scheduler_has_no_reserve", Sickness::Full, Scope::All),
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
    let faults = if fault.is_drill { &[] } else { Cluster::FAULTS };
    let swarm = Swarm::sample(root, Some(stores), faults);
    let mut options = Options::sample(root, &swarm, settings.engine);
    options.set_sickness(root, fault);
    if fault.is_drill {
        options.set_drill(&swarm);
    }
    (swarm, options)
}
