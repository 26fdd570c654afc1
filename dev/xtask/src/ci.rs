//! `cargo xtask ci`: runs the mandatory suites, and then optional suites until the time is up.
//!
//! The git tree hash selects the seeds and the order of the optional suites, so each change is
//! tested differently, and a run can be repeated. A skip is counted, but does not fail the run.

use std::{path::Path, sync::mpsc, thread, time::Duration};

use anyhow::{Context, anyhow};
use clap::Args;

use crate::{
    programs::Harness,
    run::{now, seed},
    suites::{self, Budget, Outcome, SUITES, Suite, Summary, TEST, Trigger},
};

/// The time limit for a simulation. A slow machine reports its remaining seeds as skipped.
const SEEDS_MINUTES: f64 = 4.0;

/// Arguments of `cargo xtask ci`.
#[derive(Debug, Args)]
pub(crate) struct CiArgs {
    /// Skip `cargo test --workspace`, for example because it has already been run.
    #[arg(long)]
    no_test: bool,
    /// Run only this suite. The time limit does not apply. May be repeated.
    #[arg(long, value_name = "SUITE")]
    only: Vec<String>,
    /// List the suites, showing how long each one takes, when it runs and what it does.
    #[arg(long)]
    list: bool,
    /// Continue after a suite fails.
    #[arg(long)]
    keep_going: bool,
    /// The time limit for the whole run, in minutes. An optional suite is omitted if it is not
    /// expected to finish within the limit. Mandatory suites always run.
    #[arg(long, value_name = "N", default_value_t = 55)]
    minutes: u64,
}

/// Runs the suites selected by `args`.
pub(crate) fn run(root: &Path, args: &CiArgs) -> anyhow::Result<()> {
    if args.list {
        for Suite { name, description, short, trigger, .. } in SUITES {
            let trigger = format!("{trigger:?}");
            println!("{name:18} {:2} min  {trigger:10}  {description}", short.minutes);
        }
        return Ok(());
    }

    let mut run =
        Run { root, keep_going: args.keep_going, begin: now(), summary: Summary::default() };
    if args.only.is_empty() {
        let mandatory = SUITES
            .iter()
            .filter(|suite| matches!(suite.trigger, Trigger::Always | Trigger::Background));
        run.all(mandatory.filter(|suite| !(args.no_test && suite.name == TEST)))?;
        run.optional(Duration::from_mins(args.minutes));
    } else {
        run.all(suites::named(&args.only)?.into_iter())?;
    }

    println!("\n{}", run.summary);
    run.summary.check_failures()
}

struct Run<'a> {
    root: &'a Path,
    keep_going: bool,
    begin: Duration,
    summary: Summary,
}

impl Run<'_> {
    /// Returns true if a suite has failed and `--keep-going` is not set.
    fn should_stop(&self) -> bool {
        self.summary.check_failures().is_err() && !self.keep_going
    }

    /// Runs `suites` in order. A second thread runs the background suites, one at a time.
    fn all(&mut self, suites: impl Iterator<Item = &'static Suite>) -> anyhow::Result<()> {
        let root = self.root;
        thread::scope(|scope| {
            let (queue, queued) = mpsc::channel();
            let background = scope.spawn(move || {
                lower_priority();
                queued.into_iter().map(|suite| execute(root, suite)).collect::<Vec<_>>()
            });

            for suite in suites {
                if self.should_stop() {
                    break;
                }
                if suite.trigger == Trigger::Background {
                    queue.send(suite).ok().context("a background suite panicked")?;
                } else {
                    self.summary.push(execute(root, suite));
                }
            }

            drop(queue);
            let outcomes = background.join().map_err(|_| anyhow!("a background suite panicked"))?;
            for outcome in outcomes {
                self.summary.push(outcome);
            }
            Ok(())
        })
    }

    /// Runs the optional suites that fit in `limit`, which is the time limit for the whole CI run.
    fn optional(&mut self, limit: Duration) {
        let first = SUITES.iter().filter(|suite| suite.trigger == Trigger::First);
        for suite in first.chain(rotation(seed(self.root))) {
            if self.should_stop() {
                break;
            }

            let remaining = limit.saturating_sub(now().saturating_sub(self.begin));
            let spare = remaining.saturating_sub(Duration::from_mins(suite.short.minutes));
            if spare.as_secs() == 0 {
                let reason = format!(
                    "needs about {} min, but only {} min remain",
                    suite.short.minutes,
                    remaining.as_secs() / 60
                );
                self.summary.push(Outcome::omitted(suite.name, reason));
                continue;
            }

            self.summary.push(execute(self.root, suite));
        }
    }
}

/// Returns the rotating suites, starting at the one that the git tree hash `tree` selects.
fn rotation(tree: u64) -> Vec<&'static Suite> {
    let mut suites: Vec<&Suite> =
        SUITES.iter().filter(|suite| suite.trigger == Trigger::Rotation).collect();
    let first = tree % suites.len() as u64;
    suites.rotate_left(first as usize);
    suites
}

fn execute(root: &Path, suite: &Suite) -> Outcome {
    let budget = Budget {
        amount: suite.short.amount,
        minutes: Some(SEEDS_MINUTES),
        // Drop the low 16 bits, so that `from + amount` cannot overflow.
        from: seed(root) >> 16,
        harness: Harness::Debug,
    };
    suite.execute(root, budget)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rotating_suite_comes_first_for_some_tree() {
        let long: Vec<&Suite> =
            SUITES.iter().filter(|suite| suite.trigger == Trigger::Rotation).collect();
        for (tree, suite) in (0..).zip(&long) {
            let order = rotation(tree);
            assert_eq!(order[0].name, suite.name);
            assert_eq!(order.len(), long.len());
        }
    }
}
