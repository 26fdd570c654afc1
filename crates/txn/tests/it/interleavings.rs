//! An exhaustive model check of three transactions on three keys.
//!
//! The search covers every order in which requests can arrive, including duplicate and delayed
//! requests. Clients can abort or crash between any two steps, and other clients resolve the
//! leftover locks. Each state is visited once and checked for these invariants:
//!
//! - A transaction either commits all its keys at one timestamp or commits none. The outcome
//!   matches the outcome reported to its client and to all lock resolvers.
//! - Every read returns the latest value committed at or before the reader's start timestamp.
//! - No two concurrent transactions commit a write to the same key.
//! - If a client crashes, other clients can remove its locks.
//!
//! The search runs the crate's real commands, and applies their changes immediately. This loses no
//! interleavings: only reads can run between a prewrite's evaluation and its apply, and they see
//! the same lock in memory that they would later see in the snapshot. The `histories` tests cover
//! prewrites that are not yet applied.
//!
//! `TXN_TROUBLE` sets the maximum number of faults per execution. The value `all` removes the
//! limit, and the search then takes a few minutes. Run with `--nocapture` to print statistics.

mod hash;
mod invariants;
mod plan;
mod store;
mod world;

use std::hash::{Hash, Hasher};

use hash::{Map, Mix};
use plan::{Plan, SCENARIOS};
use world::{State, Step, UNBOUNDED, World};

/// The default maximum number of faults per execution.
const DEFAULT_MAX_FAULTS: u8 = 2;

/// The fault limit for scenarios with a pessimistic transaction. A pessimistic lock can be lost and
/// reacquired any number of times without leaving a record, so an unlimited search would never
/// terminate.
const PESSIMISTIC_MAX_FAULTS: u8 = 5;

/// The state of a depth-first search.
struct Search {
    world: World,
    /// Maps the hash of each visited state to the number of executions that continue from it. NaN
    /// marks a state on the current path.
    seen: Map<u64, f64>,
    path: Vec<Step>,
}

impl Search {
    fn new(plans: [Plan; 3]) -> Search {
        Search { world: World::new(plans), seen: Map::default(), path: Vec::new() }
    }

    /// Explores all states reachable from `state`, and returns the number of executions that
    /// continue from it.
    ///
    /// # Errors
    /// Returns the violated invariant and the steps that led to it.
    fn explore(&mut self, state: &State) -> Result<f64, String> {
        let mut hasher = Mix::default();
        state.hash(&mut hasher);
        let hash = hasher.finish();
        if let Some(executions) = self.seen.get(&hash) {
            assert!(!executions.is_nan(), "{}", self.with_trace("the state graph has a cycle"));
            return Ok(*executions);
        }

        // NaN marks a state on the current path.
        self.seen.insert(hash, f64::NAN);
        self.world.check_invariants(state).map_err(|reason| self.with_trace(&reason))?;
        let steps = self.world.steps(state).map_err(|reason| self.with_trace(&reason))?;

        let mut executions = if steps.is_empty() { 1.0 } else { 0.0 };
        for (step, after) in steps {
            self.path.push(step);
            executions += self.explore(&after)?;
            self.path.pop();
        }
        self.seen.insert(hash, executions);
        Ok(executions)
    }

    fn with_trace(&self, reason: &str) -> String {
        let steps = self.path.iter().map(|step| format!("\n  {step}"));
        format!("{reason}, after{}", steps.collect::<String>())
    }
}

fn max_faults(plans: &[Plan; 3]) -> u8 {
    let max_faults = match std::env::var("TXN_TROUBLE").as_deref() {
        Ok("all") => UNBOUNDED,
        Ok(number) => number.parse().expect("TXN_TROUBLE should be a number or `all`"),
        Err(_) => DEFAULT_MAX_FAULTS,
    };
    let has_pessimistic = plans.iter().any(|plan| plan.is_pessimistic);
    if has_pessimistic { max_faults.min(PESSIMISTIC_MAX_FAULTS) } else { max_faults }
}

fn plans(name: &str) -> [Plan; 3] {
    SCENARIOS.iter().find(|(known, _)| *known == name).expect("scenario should exist").1
}

fn search(name: &str) {
    let plans = plans(name);
    let mut search = Search::new(plans);
    let executions = search.explore(&State::new(max_faults(&plans)));
    let executions = executions.unwrap_or_else(|reason| panic!("{name}: {reason}"));
    let states = search.seen.len();
    let commands = search.world.commands();
    println!(
        "{name}: {states} states, {executions:.1e} interleavings, {commands} distinct commands"
    );
}

#[test]
fn two_phase_commit() {
    search("2PC");
}

#[test]
fn async_commit() {
    search("async commit");
}

#[test]
fn one_phase_commit() {
    search("1PC");
}

#[test]
fn mixed_commit_protocols() {
    search("mixed protocols");
    search("mixed protocols, reversed");
}

#[test]
fn fallback_to_two_phase_commit() {
    search("fallback to 2PC");
}

#[test]
fn concurrent_readers() {
    search("readers");
}

#[test]
fn locks_prevent_write_skew() {
    search("write skew");
}

#[test]
fn pessimistic_transactions() {
    search("pessimistic transactions");
}

/// Tests the search itself. For each mutant, the search must find a violation in a scenario that
/// exercises the mutant.
#[test]
fn search_detects_mutants() {
    for (mutant, name, max_faults) in [
        ("txn_async_commit_ignores_max_ts", "readers", 0),
        ("txn_commits_below_min_commit_ts", "readers", 0),
        ("txn_commits_without_its_lock", "2PC", 0),
        ("txn_missing_secondary_is_not_rolled_back", "async commit", 0),
        ("txn_read_ignores_locks", "readers", 0),
        ("txn_retry_commits_again", "1PC", 1),
        ("txn_rollback_leaves_no_record", "2PC", 1),
        ("txn_prewrite_ignores_write_conflict", "2PC", 0),
    ] {
        assert!(
            txn::MUTANTS.iter().any(|(known, _)| *known == mutant),
            "{mutant} is not listed in txn::MUTANTS"
        );

        types::marks::set_mutant(Some(mutant));
        let found = Search::new(plans(name)).explore(&State::new(max_faults));
        types::marks::set_mutant(None);
        let Err(reason) = found else { panic!("mutant {mutant} was not detected") };
        println!("{mutant}: {}", reason.lines().next().unwrap_or_default());
    }
}
