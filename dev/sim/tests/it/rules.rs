//! Runs the store simulation with placement rules.

use sim::{
    runner::{EngineKind, RuleKind, Run, Settings, Simulation},
    store::Stores,
    swarm::SECOND,
};

fn must_pass(seed: u64, rules: RuleKind) -> Run {
    // A drill uses only a small part of this time, and must split its first region in it.
    let seconds = if rules == RuleKind::LeaderZone { 120 } else { 10 };
    let timed = Settings::with_chaos(seconds * SECOND);
    let settings = Settings { rules: Some(rules), engine: Some(EngineKind::Memory), ..timed };
    let run = Stores::run(seed, settings);
    assert_eq!(run.violation, None, "seed {seed}");
    run
}

#[test]
fn preferred_zone_fails_over_and_regains_its_leaders() {
    for seed in 1..=4 {
        assert!(must_pass(seed, RuleKind::LeaderZone).counts["sick_elections"] > 0, "seed {seed}");
    }
}

#[test]
fn learners_merge_and_serve_stale_reads() {
    for event in ["merges_with_learners", "stale_reads_on_learners"] {
        let mut runs = (1..=40).map(|seed| must_pass(seed, RuleKind::Learners));
        assert!(runs.any(|run| run.counts.contains_key(event)), "no {event}");
    }
}
