//! Differential test of random plans over random tables. Rows, errors and warnings must all match
//! the oracle.
//!
//! `COPROCESSOR_PLANS` sets the number of plans, and `COPROCESSOR_SEED` runs a single seed. A
//! failing case is shrunk before it is printed.

mod draw;
mod expressions;
mod plans;
mod show;
mod smaller;
mod tables;

use std::{collections::BTreeSet, env, panic};

use proto::tipb::DagRequest;
use types::KeyRange;

pub(crate) use draw::Draw;

use crate::{
    oracle::{
        Expected,
        eval::SIGNATURES,
        expect,
        table::{Row, Table},
    },
    rows::{Meter, outcome, pairs},
};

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
        let answer = panic::catch_unwind(|| {
            outcome(&self.plan, &self.ranges, &pairs, &Meter::new(usize::MAX))
        });
        let answer = answer.unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Err(format!("coprocessor panicked: {}", text.unwrap_or_default()))
        });
        let verdict = answer.and_then(|answer| expected.judge(&answer));
        (expected, verdict)
    }
}

fn number(name: &str) -> Option<u64> {
    env::var(name).ok().map(|text| text.parse().expect("environment variable must be a number"))
}

#[test]
fn every_plan_answers_what_a_reader_of_single_rows_finds() {
    let seeds = match number("COPROCESSOR_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("COPROCESSOR_PLANS").unwrap_or(PLANS),
    };
    let plans = seeds.end - seeds.start;
    let mut seen = BTreeSet::new();
    let (mut undecided, mut answered) = (0, 0);
    for seed in seeds {
        let case = Draw::new(seed).case();
        let (expected, verdict) = case.run();
        if let Err(wrong) = verdict {
            let (smaller, wrong) = smaller::smallest(case, wrong);
            panic!(
                "{wrong}\n{}\nCOPROCESSOR_SEED={seed} cargo test -p coprocessor --test it random::",
                show::case(&smaller)
            );
        }
        undecided += u64::from(expected.is_undecided());
        answered += u64::from(expected.trouble.is_none());
        seen.extend(expected.notes.seen);
    }
    if 1_000 <= plans {
        let names: BTreeSet<_> = seen.iter().map(|sig| sig.as_str_name()).collect();
        let missing: Vec<_> =
            SIGNATURES.split_whitespace().filter(|name| !names.contains(name)).collect();
        assert!(missing.is_empty(), "functions not covered by any plan: {missing:?}");
        assert!(undecided < plans / 10, "{undecided} of {plans} plans have an unspecified result");
        assert!(plans / 2 < answered, "only {answered} of {plans} plans are expected to return rows");
    }
}
