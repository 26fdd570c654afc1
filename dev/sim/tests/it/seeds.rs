//! Runs a few seeds of each simulation in a debug build, to check that the simulations pass and are
//! deterministic.
//!
//! For long runs, use `cargo run --release -p sim -- run`, as described in
//! docs/internals/simulator.md.

use std::collections::BTreeSet;

use clap::ValueEnum;
use sim::{
    convergence::Clusters,
    etcd::Etcd,
    mutants,
    raft::RaftGroup,
    runner::{self, EngineKind, Mode, Scope, Seeds, Settings, Sickness, Simulation},
    store::{Expiry, Feeds, Idle, LIVENESS_MUTANTS, Serializable, Stores},
    swarm::SECOND,
};

const SHORT: Settings = Settings::with_chaos(2 * SECOND);

/// Asserts that a seed always produces the same run, and that different seeds produce different
/// runs.
fn assert_deterministic<S: Simulation>(count: u64, settings: Settings) {
    let mut hashes = BTreeSet::new();
    for seed in 1000..1000 + count {
        let one = S::run(seed, settings);
        let two = S::run(seed, settings);
        assert_eq!((one.hash, one.counts), (two.hash, two.counts), "seed {seed}");
        assert_eq!(one.probes, two.probes, "seed {seed}");
        hashes.insert(one.hash);
    }
    assert_eq!(hashes.len() as u64, count, "different seeds should give different trace hashes");
}

fn assert_no_violations<S: Simulation>(seeds: u64) {
    for seed in 1..=seeds {
        let run = S::run(seed, SHORT);
        assert!(run.violation.is_none(), "seed {seed}: {:?}", run.violation);
        assert!(run.counts["events"] > 100, "seed {seed} ran too few events");
    }
}

fn assert_mutant_caught<S: Simulation>(mutant: &'static str) {
    let settings = S::mutant_settings(mutant);
    let caught = (1..=20).find_map(|seed| S::run(seed, settings).violation);
    assert!(caught.is_some(), "mutant {mutant} was not caught in 20 seeds");
}

fn assert_all_mutants_caught<S: Simulation>(mutants_min: usize, max_seeds: u64) {
    let all = S::MUTANTS.concat();
    let results = mutants::test::<S>(&all, 1, max_seeds, runner::cores());
    let missed: Vec<_> = results.filter(|mutant| mutant.caught_by.is_none()).collect();
    assert!(missed.is_empty() && all.len() >= mutants_min, "{missed:#?}");
}

#[test]
fn raft_simulation_is_deterministic() {
    assert_deterministic::<RaftGroup>(20, SHORT);
}

#[test]
fn raft_simulation_has_no_violations() {
    assert_no_violations::<RaftGroup>(40);
}

#[test]
fn run_stops_after_given_event() {
    let full = RaftGroup::run(7, SHORT);
    let partial = RaftGroup::run(7, Settings { until: Some(500), ..SHORT });
    assert!(partial.counts["events"] < full.counts["events"] && partial.violation.is_none());
    assert!(partial.counts["events"] >= 500);
}

#[test]
fn raft_simulation_catches_mutant() {
    assert_mutant_caught::<RaftGroup>("conf_change_applied_twice");
}

#[test]
fn stale_append_responses_do_not_restart_replication() {
    let seed = 1;
    let run = RaftGroup::run(seed, RaftGroup::DEFAULT_SETTINGS);
    assert!(run.violation.is_none(), "{:?}", run.violation);
    assert!(run.probes.contains_key("raft: stale rejection ignored"));

    let settings = RaftGroup::mutant_settings("stale_response_restarts_replication");
    let (violation, _) = RaftGroup::run(seed, settings).violation.expect("mutant should fail");
    assert!(violation.details.contains("restarts replication"), "{violation}");
}

#[test]
fn store_simulation_is_deterministic() {
    assert_deterministic::<Stores>(6, Settings { engine: Some(EngineKind::Memory), ..SHORT });
    assert_deterministic::<Stores>(3, Settings { engine: Some(EngineKind::Lsm), ..SHORT });
    assert_deterministic::<Stores>(1, Settings { mode: Some(Mode::Liveness), ..SHORT });
    assert_deterministic::<Stores>(
        1,
        Settings { sickness: Some(Sickness::ThrottledDisk), ..SHORT },
    );
}

#[test]
fn store_simulation_has_no_violations() {
    assert_no_violations::<Stores>(12);
}

#[test]
fn store_simulation_catches_mutant() {
    assert_mutant_caught::<Stores>("read_before_applied");
    assert_mutant_caught::<Stores>("read_skips_writes");
}

#[test]
fn store_simulation_catches_trust_in_wrong_clocks() {
    let results = Vec::from_iter(mutants::test::<Stores>(txn::CLOCK_MUTANTS, 1, 100, 1));
    assert_eq!(results[0].property.as_deref(), Some("no key expires early"), "{results:#?}");
    assert!(results[1].caught_by.is_some(), "{results:#?}");
}

#[test]
fn store_simulation_catches_harmful_admission() {
    let names = [("admission_fails_patient_callers", ""), ("admission_skips_rollback_record", "")];
    let results = Vec::from_iter(mutants::test::<Stores>(&names, 1, 40, 1));
    assert_eq!(results.len(), 2);
    for (result, expected) in results.iter().zip(["got a final error", "has no rollback record"]) {
        assert!(result.details.as_ref().is_some_and(|it| it.contains(expected)), "{result:?}");
    }
}

#[test]
fn cluster_serves_with_each_kind_of_sick_store() {
    for (seed, &sickness) in (1..).zip(Sickness::value_variants()) {
        let scope = Some(sickness.scopes()[0]);
        let settings = Settings { sickness: Some(sickness), scope, ..Stores::DEFAULT_SETTINGS };
        let run = Stores::run(seed, settings);
        assert!(run.violation.is_none(), "seed {seed}, {sickness:?}: {:?}", run.violation);
        if sickness == Sickness::ThrottledDisk {
            assert!(
                run.counts["admission_waits"] > 1_000,
                "seed {seed} did not saturate the disks"
            );
        } else {
            assert!(run.counts["liveness_rounds"] > 1, "seed {seed} ran too few rounds");
        }
    }
}

#[test]
fn saturated_cluster_copes_with_slow_disks() {
    // The strengths give slowdowns of 1.2, 3.5, 63, 7.9 and 5.
    for (scope, strength, stores) in [
        (Scope::Minority, 4, 3),
        (Scope::Minority, 27, 4),
        (Scope::Minority, 90, 3),
        (Scope::Majority, 45, 5),
        (Scope::All, 35, 3),
    ] {
        let settings = Settings {
            machines: Some(stores),
            sickness: Some(Sickness::ThrottledDisk),
            scope: Some(scope),
            drill: Some(strength),
            ..Stores::DEFAULT_SETTINGS
        };
        let run = Stores::run(1, settings);
        assert_eq!(run.violation, None, "{settings:?}");
        assert_eq!(run.counts["saturations"], 1);
    }
}

/// In this seed, a slow follower returns from a long suspension, and half of its peers are idle.
#[test]
fn suspended_follower_returns_with_its_floor() {
    let run =
        Stores::run(1777, Settings { mode: Some(Mode::Liveness), ..Stores::DEFAULT_SETTINGS });
    assert_eq!(run.violation, None);
    assert_eq!(run.counts["saturations"], 1);
}

/// In these seeds, a store that has just started notices the slowdown before the others. In the
/// last one, an fsync takes almost three seconds.
#[test]
fn equally_slow_stores_keep_leading_and_serving() {
    let sickness = Some(Sickness::SlowDisk);
    let settings = Settings { sickness, scope: Some(Scope::All), ..Stores::DEFAULT_SETTINGS };
    for seed in [90, 174, 273_244_501_833_884, 2110] {
        let run = Stores::run(seed, settings);
        assert!(run.violation.is_none(), "seed {seed}: {:?}", run.violation);
    }
}

#[test]
fn liveness_mode_catches_all_its_mutants() {
    let mutants: Vec<_> = LIVENESS_MUTANTS.iter().map(|(name, ..)| (*name, "")).collect();
    let results = Vec::from_iter(mutants::test::<Stores>(&mutants, 1, 20, 1));
    let properties: Vec<_> = results.iter().map(|mutant| mutant.property.as_deref()).collect();
    let expected = [
        "the Raft log is bounded",
        "no disk fills up",
        "the apply queue is bounded",
        "corrupt replicas are rebuilt",
        "sick stores lose their leaders",
        "stalled leaders step down",
        "sick stores lose their leaders",
        "a distant scheduler stops leading",
        "an outage is not healthy",
        "requests finish in time",
        "requests finish in time",
        "requests finish in time",
        "scheduler keeps running",
        "equal stores keep leading",
        "equal stores keep leading",
        "a repaired cluster is healthy",
        "equal stores keep leading",
        "a slow disk is reported",
        "needed followers keep up",
        "a slow disk costs little throughput",
        "needed followers keep up",
        "other regions are not delayed",
    ];
    assert_eq!(properties, expected.map(Some), "{results:#?}");
}

#[test]
fn stale_leaders_cause_no_violations() {
    let settings = Settings { has_stale_leaders: true, ..Settings::with_chaos(20 * SECOND) };
    for seed in 1..=4 {
        let run = Stores::run(seed, settings);
        assert!(run.violation.is_none(), "seed {seed}: {:?}", run.violation);
        assert!(run.counts["leaders_isolated"] > 0, "seed {seed}");
    }
}

#[test]
fn lost_logs_cause_no_violations() {
    let settings = Settings { has_lost_logs: true, ..Settings::with_chaos(20 * SECOND) };
    let mut lost = 0;
    let mut restored = 0;
    for seed in 1..=4 {
        let run = Stores::run(seed, settings);
        assert!(run.violation.is_none(), "seed {seed}: {:?}", run.violation);
        lost += run.counts.get("logs_lost").unwrap_or(&0);
        restored += run.counts.get("volumes_restored").unwrap_or(&0);
    }
    assert!(lost > 0 && restored > 0, "{lost} lost logs and {restored} restored volumes");
}

#[test]
fn store_simulation_catches_all_engine_mutants() {
    for (mutant, _) in engine::MUTANTS {
        let settings = Stores::mutant_settings(mutant);
        let caught = (1..=40).find_map(|seed| Stores::run(seed, settings).violation);
        assert!(caught.is_some(), "mutant {mutant} was not caught in 40 seeds");
    }
}

#[test]
fn feed_simulation_is_deterministic() {
    assert_deterministic::<Feeds>(3, Settings { mode: Some(Mode::Safety), ..SHORT });
}

#[test]
fn feed_simulation_has_no_violations() {
    let seeds = Seeds { from: 1, count: 6, time_limit: None, failures_max: 1 };
    let totals = runner::run::<Feeds>(seeds, Feeds::DEFAULT_SETTINGS, runner::cores());
    assert!(totals.violations.is_empty(), "{:?}", totals.violations);
}

#[test]
fn feed_simulation_catches_all_mutants() {
    assert_all_mutants_caught::<Feeds>(5, 200);
}

#[test]
fn anomalies_appear_only_under_snapshot_isolation() {
    let runs: Vec<_> =
        (1..=8).map(|seed| Serializable::run(seed, Serializable::DEFAULT_SETTINGS)).collect();
    for run in &runs {
        assert!(run.violation.is_none(), "seed {}: {:?}", run.seed, run.violation);
    }

    for event in ["txn_write_skews", "txn_overbookings", "txn_validation_failures"] {
        assert!(runs.iter().any(|run| run.counts.contains_key(event)), "no {event}");
    }
}

#[test]
fn serializable_simulation_catches_all_mutants() {
    assert_all_mutants_caught::<Serializable>(2, 200);
}

#[test]
fn expiry_simulation_has_no_violations() {
    let runs: Vec<_> = (1..=6).map(|seed| Expiry::run(seed, Expiry::DEFAULT_SETTINGS)).collect();
    for run in &runs {
        assert!(run.violation.is_none(), "seed {}: {:?}", run.seed, run.violation);
    }

    for event in ["txn_ttl_commits", "txn_deadline_failures", "txn_expired_versions_collected"] {
        assert!(runs.iter().any(|run| run.counts.contains_key(event)), "no {event}");
    }
}

#[test]
fn expiry_simulation_catches_all_mutants() {
    assert_all_mutants_caught::<Expiry>(2, 200);
}

#[test]
fn idle_simulation_is_deterministic() {
    assert_deterministic::<Idle>(1, Idle::DEFAULT_SETTINGS);
}

#[test]
fn idle_simulation_has_no_violations() {
    let runs: Vec<_> = (1..=4).map(|seed| Idle::run(seed, Idle::DEFAULT_SETTINGS)).collect();
    for run in &runs {
        assert!(run.violation.is_none(), "seed {}: {:?}", run.seed, run.violation);
    }

    assert!(runs.iter().any(|run| run.probes.contains_key("idle: timestamp is not persisted")));
    assert!(runs.iter().any(|run| run.counts.contains_key("rollbacks_after_idle_period")));
}

#[test]
fn idle_simulation_catches_a_stale_bound_and_a_skipped_recovery() {
    let names = [("request_exceeds_persisted_bound", ""), ("tso_recovery_is_skipped", "")];
    let results = Vec::from_iter(mutants::test::<Idle>(&names, 1, 40, 1));
    let properties: Vec<_> = results.iter().map(|mutant| mutant.property.as_deref()).collect();
    let expected = ["the persisted bound covers served timestamps", "timestamps are monotonic"];
    assert_eq!(properties, expected.map(Some), "{results:#?}");
}

/// Set `CONVERGENCE_SEEDS=1000` to run more seeds.
#[test]
fn scheduler_converges_under_faults() {
    let count = std::env::var("CONVERGENCE_SEEDS").map_or(16, |text| text.parse().unwrap());
    let seeds = Seeds { from: 1, count, time_limit: None, failures_max: 1 };
    let totals = runner::run::<Clusters>(seeds, Clusters::DEFAULT_SETTINGS, runner::cores());
    assert!(totals.violations.is_empty(), "{:?}", totals.violations);
    assert_eq!((totals.seeds, totals.missing()), (count, Vec::new()));
}

/// If a seed no longer reaches its race, look for the counter in the output of `sim scheduler run`.
#[test]
fn scheduler_passes_the_seeds_of_rare_races() {
    for (seed, race) in [
        (48, "preferred_leaders_unfit"),
        (248, "race_dead_voter_demoted"),
        (48, "race_drained_store_misses_heartbeats"),
        (4939, "race_unreported_peer_on_offline_store"),
        (8147, "race_queued_transfer_loses_target"),
    ] {
        let run = Clusters::run(seed, Clusters::DEFAULT_SETTINGS);
        assert!(run.violation.is_none(), "seed {seed}: {:?}", run.violation);
        assert!(run.counts.contains_key(race), "seed {seed} no longer reaches {race}");
    }
}

#[test]
fn scheduler_simulation_catches_all_mutants() {
    assert_all_mutants_caught::<Clusters>(15, 32);
}

#[test]
fn etcd_simulation_is_deterministic() {
    assert_deterministic::<Etcd>(6, SHORT);
}

#[test]
fn etcd_simulation_has_no_violations() {
    let seeds = Seeds { from: 1, count: 64, time_limit: None, failures_max: 1 };
    let totals = runner::run::<Etcd>(seeds, Etcd::DEFAULT_SETTINGS, runner::cores());
    assert!(totals.violations.is_empty(), "{:?}", totals.violations);
    assert_eq!((totals.seeds, totals.missing()), (64, Vec::new()));
}

#[test]
fn etcd_simulation_catches_all_mutants() {
    assert_all_mutants_caught::<Etcd>(4, 64);
}
