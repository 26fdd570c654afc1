//! The test suites that CI and the release run share. [`SUITES`] lists them.
//!
//! A suite passes only if it executed something and skipped nothing. [`Summary`] counts every other
//! suite as skipped or failed.

mod prerequisite;
mod summary;
mod table;

use std::path::Path;

use anyhow::ensure;

use self::prerequisite::Prerequisite;
pub(crate) use self::{
    summary::{Outcome, Summary},
    table::{SUITES, TEST},
};
use crate::{
    programs::Harness,
    run::{Executed, now},
};

/// A test suite.
pub(crate) struct Suite {
    /// The name used on the command line and in the summary.
    pub name: &'static str,
    pub description: &'static str,
    /// When CI runs the suite.
    pub trigger: Trigger,
    /// The suite's length in CI. The duration of an optional suite includes the builds that no
    /// mandatory suite needs, except for RocksDB's C++ code.
    pub short: Length,
    /// The suite's length in a release run without a time limit.
    pub full: Length,
    needs: &'static [Prerequisite],
    run: Runner,
}

/// Runs a suite, given the workspace root.
type Runner = fn(&Path, Budget) -> anyhow::Result<Executed>;

/// The condition under which CI runs a suite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// In every run.
    Always,
    /// In every run, at a low priority and beside the suites that follow. The suite must only
    /// compile. A suite that needs the same build directory waits for it.
    Background,
    /// If time remains, before the rotation.
    First,
    /// If time remains when the suite's turn comes.
    Rotation,
    /// Only with `--only`.
    Never,
}

/// The size of one run of a suite.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Length {
    /// The number of rounds, kills or seeds. It is 1 for a suite of fixed size.
    pub amount: u64,
    /// The approximate duration on a machine with two CPU cores.
    pub minutes: u64,
}

/// The parameters for one run of a suite.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Budget {
    /// The number of rounds, kills or seeds to run.
    pub amount: u64,
    /// The time after which a simulation starts no new seed.
    pub minutes: Option<f64>,
    /// The first simulator seed.
    pub from: u64,
    /// CI uses the debug harnesses, and the release run uses the optimised ones.
    pub harness: Harness,
}

impl Suite {
    /// Creates a suite of fixed size, which takes about `minutes`.
    pub(crate) const fn new(
        name: &'static str,
        trigger: Trigger,
        minutes: u64,
        description: &'static str,
        run: Runner,
    ) -> Suite {
        let length = Length { amount: 1, minutes };
        Suite { name, description, trigger, short: length, full: length, needs: &[], run }
    }

    /// Sets the amount for CI, which is also the minimum for a release run, and the full length.
    pub(crate) const fn scaled(self, short: u64, full: u64, full_minutes: u64) -> Suite {
        Suite {
            short: Length { amount: short, ..self.short },
            full: Length { amount: full, minutes: full_minutes },
            ..self
        }
    }

    const fn needs(self, needs: &'static [Prerequisite]) -> Suite {
        Suite { needs, ..self }
    }

    /// Returns true if the suite runs consecutive simulator seeds.
    pub(crate) fn is_simulation(&self) -> bool {
        self.name.starts_with("sim")
    }

    /// Returns the reason to skip the suite, if a prerequisite is missing. Builds nothing.
    pub(crate) fn skip_reason(&self, root: &Path) -> Option<String> {
        let errors = self.needs.iter().filter_map(|need| need.check(root).err());
        let reasons: Vec<_> = errors.map(|error| error.to_string()).collect();
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }

    /// Runs the suite, unless a prerequisite is missing.
    pub(crate) fn execute(&self, root: &Path, budget: Budget) -> Outcome {
        println!("\n=== {}: {}", self.name, self.description);
        let begin = now();
        let result = match self.skip_reason(root) {
            Some(reason) => Ok(Executed::skipped(reason)),
            None => (self.run)(root, budget),
        };

        let outcome = Outcome::new(self.name, result, now().saturating_sub(begin));
        println!("=== {outcome}");
        outcome
    }
}

/// Returns the suites with the given names, in the order of [`SUITES`].
pub(crate) fn named(names: &[String]) -> anyhow::Result<Vec<&'static Suite>> {
    for name in names {
        let is_known = SUITES.iter().any(|suite| suite.name == name);
        ensure!(is_known, "unknown suite {name}; see cargo xtask ci --list");
    }
    Ok(SUITES.iter().filter(|suite| names.iter().any(|name| name == suite.name)).collect())
}
