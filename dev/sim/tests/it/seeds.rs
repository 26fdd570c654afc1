//! A few seeds in a debug build: that they hold, and that a seed is a run.
//!
//! The long runs are `cargo run --release -p sim -- run`; docs/RELIABILITY.md says how.

use std::collections::BTreeSet;

use sim::{
    convergence::Clusters,
    raft::RaftGroup,
    runner::{self, Seeds, Settings, Simulation},
    store::Stores,
    swarm::SECOND,
};

const SHORT: Settings = Settings::of(2 * SECOND);

/// The same seed is the same run, event for event, and another one is another.
fn seeds_are_runs<S: Simulation>(count: u64) {
    let mut hashes = BTreeSet::new();
    for seed in 1000..1000 + count {
        let (one, two) = (S::run(seed, SHORT), S::run(seed, SHORT));
        assert_eq!((one.hash, one.counts), (two.hash, two.counts), "seed {seed}");
        assert_eq!(one.marks, two.marks, "seed {seed}");
        hashes.insert(one.hash);
    }
    assert_eq!(hashes.len() as u64, count, "seeds differ");
}

fn every_property_holds<S: Simulation>(seeds: u64) {
    for seed in 1..=seeds {
        let run = S::run(seed, SHORT);
        assert!(run.violation.is_none(), "seed {seed}: {:?}", run.violation);
        assert!(run.counts["events"] > 100, "seed {seed} did nothing");
    }
}

fn is_caught<S: Simulation>(mutant: &'static str) {
    let settings = Settings { mutant: Some(mutant), ..S::USUAL };
    let caught = (1..=20).find_map(|seed| S::run(seed, settings).violation);
    assert!(caught.is_some(), "twenty seeds do not notice {mutant}");
}

#[test]
fn the_same_seed_is_the_same_run_event_for_event() {
    seeds_are_runs::<RaftGroup>(20);
}

#[test]
fn every_property_holds_in_a_few_seeds() {
    every_property_holds::<RaftGroup>(40);
}

#[test]
fn a_run_can_be_ended_after_any_event() {
    let whole = RaftGroup::run(7, SHORT);
    let part = RaftGroup::run(7, Settings { until: Some(500), ..SHORT });
    assert!(part.counts["events"] < whole.counts["events"] && part.violation.is_none());
    assert!(500 <= part.counts["events"]);
}

#[test]
fn a_known_bug_of_the_core_is_caught() {
    is_caught::<RaftGroup>("conf_change_applied_twice");
}

#[test]
fn the_same_seed_of_stores_is_the_same_run_event_for_event() {
    seeds_are_runs::<Stores>(6);
}

#[test]
fn every_property_of_stores_holds_in_a_few_seeds() {
    every_property_holds::<Stores>(12);
}

#[test]
fn a_known_bug_of_stores_is_caught() {
    is_caught::<Stores>("read_before_applied");
}

/// `CONVERGENCE_SEEDS=1000` runs more of them.
#[test]
fn clusters_converge_whatever_happens() {
    let count = std::env::var("CONVERGENCE_SEEDS").map_or(16, |text| text.parse().unwrap());
    let seeds = Seeds { from: 1, count, time: None, failures_max: 1 };
    let totals = runner::run::<Clusters>(seeds, Clusters::USUAL, runner::cores());
    assert!(totals.violations.is_empty(), "{:?}", totals.violations);
    assert_eq!((totals.seeds, totals.missing()), (count, Vec::new()));
}

#[test]
fn every_known_bug_of_the_scheduler_is_found() {
    let found = runner::mutants::<Clusters>(&Clusters::MUTANTS.concat(), 1, 16, runner::cores());
    let missed: Vec<_> = found.iter().filter(|mutant| mutant.caught_by.is_none()).collect();
    assert!(missed.is_empty() && 15 <= found.len(), "{missed:#?}");
}
