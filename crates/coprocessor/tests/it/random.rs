//! Differential test of random plans over random tables. Rows, errors and warnings must all match
//! the oracle.
//!
//! `COPROCESSOR_PLANS` sets the number of plans, and `COPROCESSOR_SEED` runs a single seed. A
//! failing case is shrunk before it is printed.

mod expressions;
mod generator;
mod plans;
mod show;
mod shrink;
mod tables;

use std::{collections::BTreeSet, env, panic};

use proto::tipb::DagRequest;
use sql_oracle::{
    Expected,
    eval::SIGNATURES,
    expect,
    table::{Row, Table},
};
use types::KeyRange;

pub(crate) use generator::Generator;

use crate::rows::{Meter, outcome, pairs};

/// The default number of plans.
const PLANS: u64 = 4_000;

/// A test case: a table with its rows and locks, and a request to run against it.
#[derive(Clone, Debug)]
pub(crate) struct Case {
    pub(crate) table: Table,
    pub(crate) rows: Vec<Row>,
    pub(crate) locked: Vec<Vec<u8>>,
    pub(crate) plan: DagRequest,
    pub(crate) ranges: Vec<KeyRange>,
}

impl Case {
    /// Runs the plan. Returns the oracle's expectation, and an error describing any mismatch.
    pub(crate) fn run(&self) -> (Expected, Result<(), String>) {
        let mut entries = self.table.entries(&self.rows);
        entries.retain(|entry| !self.locked.contains(&entry.key));
        let expected = expect(&self.plan, &self.ranges, &entries, &self.locked);
        let pairs = pairs(&entries, &self.locked);
        let actual = panic::catch_unwind(|| {
            outcome(&self.plan, &self.ranges, &pairs, &Meter::new(usize::MAX))
        });
        let actual = actual.unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Err(format!("coprocessor panicked: {}", text.unwrap_or_default()))
        });
        let verdict = actual.and_then(|actual| expected.check(&actual));
        (expected, verdict)
    }
}

fn env_number(name: &str) -> Option<u64> {
    env::var(name).ok().map(|text| text.parse().expect("environment variable must be a number"))
}

#[test]
fn random_plans_match_oracle() {
    let seeds = match env_number("COPROCESSOR_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..env_number("COPROCESSOR_PLANS").unwrap_or(PLANS),
    };
    let plans = seeds.end - seeds.start;

    let mut seen = BTreeSet::new();
    let mut unspecified = 0;
    let mut succeeded = 0;
    for seed in seeds {
        let case = Generator::new(seed).case();
        let (expected, verdict) = case.run();
        if let Err(mismatch) = verdict {
            let (shrunk, mismatch) = shrink::smallest(case, mismatch);
            panic!(
                "{mismatch}\n\
                 {}\n\
                 COPROCESSOR_SEED={seed} cargo test -p coprocessor --test it random::",
                show::case(&shrunk)
            );
        }

        unspecified += u64::from(expected.is_unspecified());
        succeeded += u64::from(expected.failure.is_none());
        seen.extend(expected.side_effects.covered_functions);
    }

    // Check the generator's coverage, if the run was long enough to judge it.
    if plans >= 1_000 {
        let names: BTreeSet<_> = seen.iter().map(|sig| sig.as_str_name()).collect();
        let missing: Vec<_> =
            SIGNATURES.split_whitespace().filter(|name| !names.contains(name)).collect();
        assert!(missing.is_empty(), "functions not covered by any plan: {missing:?}");
        assert!(
            unspecified < plans / 10,
            "{unspecified} of {plans} plans have an unspecified result"
        );
        assert!(
            succeeded > plans / 2,
            "the oracle predicts success for only {succeeded} of {plans} plans"
        );
    }
}
