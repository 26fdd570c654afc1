//! `cargo xtask ci`: runs the CI steps. *Mandatory steps* run every time. *Long steps* are slow, so
//! they run until the time is up. A few always come first. The git tree hash selects the next one.
//!
//! Each step prints its duration and a count, such as the number of tests that it ran. A count of
//! zero fails the step, unless the step was skipped. A step is skipped if the machine lacks a
//! prerequisite, such as root privileges or loop devices. The summary lists every step that was
//! skipped or omitted, with the reason.

mod steps;

use std::{path::Path, sync::mpsc, thread, time::Duration};

use anyhow::{Context, anyhow, bail};
use clap::Args;

use self::steps::{STEPS, Step, TEST, Trigger};
use crate::{
    programs,
    run::{Executed, now, seed},
};

/// Arguments of `cargo xtask ci`.
#[derive(Debug, Args)]
pub(crate) struct CiArgs {
    /// Skip `cargo test --workspace`, for example because it has already been run.
    #[arg(long)]
    no_test: bool,
    /// Run only this step. The time limit does not apply. May be repeated.
    #[arg(long, value_name = "STEP")]
    only: Vec<String>,
    /// List the steps, showing how long each one takes, when it runs and what it does.
    #[arg(long)]
    list: bool,
    /// Continue after a step fails.
    #[arg(long)]
    keep_going: bool,
    /// The time limit for the whole run, in minutes. A long step is omitted if it is not expected
    /// to finish within the limit. Mandatory steps always run.
    #[arg(long, value_name = "N", default_value_t = 58)]
    minutes: u64,
}

/// Runs the steps selected by `args`.
pub(crate) fn run(root: &Path, args: &CiArgs) -> anyhow::Result<()> {
    if args.list {
        for Step { name, description, minutes, trigger, .. } in STEPS {
            let when = match trigger {
                Trigger::EveryRun | Trigger::Background => "every run",
                Trigger::BeforeRotation => "given time",
                Trigger::InRotation => "in rotation",
            };
            println!("{name:18} {minutes:2} min  {when:12}  {description}");
        }
        return Ok(());
    }

    if let Some(unknown) =
        args.only.iter().find(|name| STEPS.iter().all(|step| step.name != **name))
    {
        bail!("unknown step {unknown}; see cargo xtask ci --list");
    }

    let mut run = Run {
        root,
        keep_going: args.keep_going,
        begin: now(),
        summary: Vec::new(),
        passed: 0,
        failed: 0,
    };
    if args.only.is_empty() {
        let always = STEPS.iter().filter(|step| !step.is_long());
        run.all(always.filter(|step| !(args.no_test && step.name == TEST)))?;
        run.long_steps(Duration::from_secs(60 * args.minutes));
    } else {
        run.all(STEPS.iter().filter(|step| args.only.iter().any(|name| name == step.name)))?;
    }

    println!("\n{}\n", run.summary.join("\n"));
    println!("steps: {} passed, {} failed", run.passed, run.failed);
    if run.failed == 0 { Ok(()) } else { bail!("{} of the steps failed", run.failed) }
}

struct Run<'a> {
    root: &'a Path,
    keep_going: bool,
    begin: Duration,
    summary: Vec<String>,
    passed: u32,
    failed: u32,
}

impl Run<'_> {
    /// Returns true if a step has failed and `--keep-going` is not set.
    fn should_stop(&self) -> bool {
        self.failed > 0 && !self.keep_going
    }

    /// Runs `steps` in order. A second thread runs the background steps, one at a time.
    fn all(&mut self, steps: impl Iterator<Item = &'static Step>) -> anyhow::Result<()> {
        let root = self.root;
        thread::scope(|scope| {
            let (queue, queued) = mpsc::channel();
            let background = scope.spawn(move || {
                lower_priority();
                queued.into_iter().map(|step| (step, execute(root, step))).collect::<Vec<_>>()
            });

            for step in steps {
                if self.should_stop() {
                    break;
                }
                if step.is_background() {
                    queue.send(step).ok().context("a background step panicked")?;
                } else {
                    self.record(step, execute(root, step));
                }
            }

            drop(queue);
            let outcomes = background.join().map_err(|_| anyhow!("a background step panicked"))?;
            for (step, outcome) in outcomes {
                self.record(step, outcome);
            }
            Ok(())
        })
    }

    /// Runs the long steps that fit in `limit`, which is the time limit for the whole CI run.
    fn long_steps(&mut self, limit: Duration) {
        let first = STEPS.iter().filter(|step| step.trigger == Trigger::BeforeRotation);
        for step in first.chain(rotation(seed(self.root))) {
            if self.should_stop() {
                break;
            }

            let remaining = limit.saturating_sub(now().saturating_sub(self.begin));
            let spare = remaining.saturating_sub(Duration::from_mins(step.minutes));
            if spare.as_secs() == 0 {
                self.summary.push(format!(
                    "omitted  {:18} needs about {} min, but only {} min remain",
                    step.name,
                    step.minutes,
                    remaining.as_secs() / 60
                ));
                continue;
            }

            // Skip the step only if the RocksDB build timed out. If the build failed, run the step
            // anyway, so that the step reports the build error.
            if step.needs_rocksdb()
                && matches!(programs::compile_rocksdb(self.root, spare), Ok(false))
            {
                let reason = "the RocksDB build did not finish in time; the next run resumes it";
                self.summary.push(format!("SKIPPED  {:18} {reason}", step.name));
                continue;
            }

            self.record(step, execute(self.root, step));
        }
    }

    /// Records the outcome of a step.
    fn record(&mut self, step: &Step, Outcome { result, seconds }: Outcome) {
        let name = step.name;
        match result {
            Ok(executed) => {
                println!("=== {name}: executed {executed} in {seconds:.1} s");
                self.passed += 1;
                self.summary.push(format!("ok       {name:18} {seconds:8.1} s  {executed}"));
            }
            Err(error) => {
                println!("=== {name}: FAILED after {seconds:.1} s: {error:#}");
                self.failed += 1;
                self.summary.push(format!("FAILED   {name:18} {seconds:8.1} s  {error:#}"));
            }
        }
    }
}

/// Returns the rotating steps, starting at the one that the git tree hash `tree` selects.
fn rotation(tree: u64) -> Vec<&'static Step> {
    let mut steps: Vec<&Step> =
        STEPS.iter().filter(|step| step.trigger == Trigger::InRotation).collect();
    let first = tree % steps.len() as u64;
    steps.rotate_left(first as usize);
    steps
}

/// The result and the duration of a step.
struct Outcome {
    result: anyhow::Result<Executed>,
    seconds: f64,
}

fn execute(root: &Path, step: &Step) -> Outcome {
    println!("\n=== {}: {}", step.name, step.description);
    let begin = now();
    let result = (step.run)(root).and_then(|executed| {
        if executed.count == 0 && executed.skipped.is_none() {
            bail!("the step executed nothing")
        }
        Ok(executed)
    });
    Outcome { result, seconds: (now() - begin).as_secs_f64() }
}

/// Gives the calling thread and its child processes the lowest CPU priority. Only Linux has a
/// priority per thread.
fn lower_priority() {
    if cfg!(target_os = "linux")
        && let Err(error) = rustix::process::setpriority_process(None, 19)
    {
        println!("cannot lower the priority of the background steps: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rotating_step_comes_first_for_some_tree() {
        let long: Vec<&Step> =
            STEPS.iter().filter(|step| step.trigger == Trigger::InRotation).collect();
        for (tree, step) in (0..).zip(&long) {
            let order = rotation(tree);
            assert_eq!(order[0].name, step.name);
            assert_eq!(order.len(), long.len());
        }
    }
}
