//! The test suites that CI and the release run share. [`SUITES`] lists them.
//!
//! A suite passes only if it executed something and skipped nothing. [`Summary`] counts every other
//! suite as skipped or failed.

mod prerequisite;
mod summary;
mod table;

use std::{path::Path, sync::Mutex, thread};

use anyhow::ensure;

use self::prerequisite::Prerequisite;
pub(crate) use self::{
    summary::{Outcome, Summary},
    table::{SUITES, TEST},
};
use crate::run::{Executed, now};

/// A test suite.
pub(crate) struct Suite {
    /// The name used on the command line and in the summary.
    pub name: &'static str,
    pub description: &'static str,
    /// When CI runs the suite.
    pub trigger: Trigger,
    pub lane: Lane,
    /// The suite's length in CI and in a short release run. The duration includes the suite's
    /// own builds, except for those that CI or an earlier release run has cached.
    pub short: Length,
    /// The suite's length in a release run.
    pub full: Length,
    needs: &'static [Prerequisite],
    run: Runner,
}

/// Runs a suite, given the workspace root.
type Runner = fn(&Path, Budget) -> anyhow::Result<Executed>;

/// The condition under which CI runs a suite. The release run includes all suites.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// In every run.
    Always,
    /// When its turn comes. Every run has one of these suites, so each must be short.
    Rotation,
    /// Only with `--only`.
    Never,
}

/// How a suite shares the machine. A run starts the lanes in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// The quick checks, and the builds that later suites need.
    Setup,
    /// Suites with real clusters, which often wait for timers and disks.
    Foreground,
    /// Suites that only compute. They run beside the foreground, in its idle CPU time.
    Background,
    /// Suites that judge speed, or that leave no CPU time idle.
    Alone,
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
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    /// The number of rounds, kills or seeds to run.
    pub amount: u64,
    /// Whether `amount` is the suite's full length.
    pub is_full: bool,
    /// The first simulator seed. It also seeds the chaos harness, and selects samples of mutants
    /// and test files.
    pub seed: u64,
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
        let lane = Lane::Foreground;
        Suite { name, description, trigger, lane, short: length, full: length, needs: &[], run }
    }

    /// Sets the amount for CI, and the full length.
    pub(crate) const fn scaled(self, short: u64, full: u64, full_minutes: u64) -> Suite {
        Suite {
            short: Length { amount: short, ..self.short },
            full: Length { amount: full, minutes: full_minutes },
            ..self
        }
    }

    const fn lane(self, lane: Lane) -> Suite {
        Suite { lane, ..self }
    }

    const fn needs(self, needs: &'static [Prerequisite]) -> Suite {
        Suite { needs, ..self }
    }

    /// Returns the budget for one of this suite's lengths.
    pub(crate) fn budget(&self, Length { amount, .. }: Length, seed: u64) -> Budget {
        Budget { amount, is_full: amount == self.full.amount, seed }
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

/// Calls `run` for each suite in its [`Lane`]. After a failure, starts no further suite unless
/// `keep_going` is set.
pub(crate) fn schedule(
    suites: &[&Suite],
    keep_going: bool,
    run: impl Fn(&Suite) -> Outcome + Sync,
) -> Summary {
    let shared = Mutex::new(Summary::default());
    let summary = || shared.lock().expect("no suite runs under this lock");
    let run_lane = |lane| {
        for suite in suites.iter().filter(|suite| suite.lane == lane) {
            if keep_going || summary().check_failures().is_ok() {
                let outcome = run(suite);
                summary().push(outcome);
            }
        }
    };

    run_lane(Lane::Setup);
    thread::scope(|scope| {
        scope.spawn(|| {
            lower_priority();
            run_lane(Lane::Background);
        });
        run_lane(Lane::Foreground);
    });
    run_lane(Lane::Alone);
    std::mem::take(&mut summary())
}

/// Gives the calling thread and its child processes the lowest CPU priority. Only Linux has a
/// priority per thread.
fn lower_priority() {
    if cfg!(target_os = "linux")
        && let Err(error) = rustix::process::setpriority_process(None, 19)
    {
        println!("cannot lower the priority of the background suites: {error}");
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
