//! `cargo xtask ci`: what a change can break, in every run; then those of the long proofs whose turn it is.
//!
//! Each step prints what it executed and how long it took. A step that executed nothing fails, unless the machine
//! does not allow it (no root, no loop devices): then it proves nothing, and the summary says so. The summary names what
//! was left out as well, and why.

mod choice;
mod stamps;
mod steps;

use std::{path::Path, time::Duration};

use anyhow::bail;
use clap::Args;

use self::{
    stamps::Stamps,
    steps::{Layer, STEPS, Step, TEST},
};
use crate::{
    programs,
    run::{cache, now},
    sources::{Contents, seed},
};

/// Arguments of `cargo xtask ci`.
#[derive(Debug, Args)]
pub(crate) struct CiArgs {
    /// Leave out `cargo test --workspace`: it was run before.
    #[arg(long)]
    no_test: bool,
    /// Only this step, whether it is its turn or not; may be repeated.
    #[arg(long, value_name = "STEP")]
    only: Vec<String>,
    /// Print the steps: name, minutes, when it runs, what it proves.
    #[arg(long)]
    list: bool,
    /// Go on after a step that failed.
    #[arg(long)]
    keep_going: bool,
    /// Begin no long proof that would end after so many minutes.
    #[arg(long, value_name = "N", default_value_t = 30)]
    minutes: u64,
}

/// Runs the steps that `args` select.
pub(crate) fn run(root: &Path, args: &CiArgs) -> anyhow::Result<()> {
    if args.list {
        for Step { name, what, minutes, layer, .. } in STEPS {
            let when = match layer {
                Layer::EveryRun => "every run",
                Layer::WhenChanged(_) => "when changed",
            };
            println!("{name:18} {minutes:2} min  {when:12}  {what}");
        }
        return Ok(());
    }
    if let Some(unknown) =
        args.only.iter().find(|name| STEPS.iter().all(|step| step.name != **name))
    {
        bail!("no step has the name {unknown}; see cargo xtask ci --list");
    }
    let mut run = Run {
        root,
        keep_going: args.keep_going,
        begin: now(),
        stamps: Stamps::new(cache("stamps")?),
        contents: Contents::read(root)?,
        summary: Vec::new(),
        passed: 0,
        failed: 0,
    };
    if args.only.is_empty() {
        let always = STEPS.iter().filter(|step| step.sources().is_none());
        run.all(always.filter(|step| !(args.no_test && step.name == TEST)))?;
        run.long_proofs(Duration::from_secs(60 * args.minutes))?;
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
    stamps: Stamps,
    contents: Contents,
    summary: Vec<String>,
    passed: u32,
    failed: u32,
}

impl Run<'_> {
    /// Whether a step has failed after which nothing is run.
    fn is_over(&self) -> bool {
        0 < self.failed && !self.keep_going
    }

    /// Runs these steps, one after the other.
    fn all<'s>(&mut self, steps: impl Iterator<Item = &'s Step>) -> anyhow::Result<()> {
        for step in steps {
            if self.is_over() {
                break;
            }
            self.step(step)?;
        }
        Ok(())
    }

    /// Runs those of the long proofs that this run has time for and reason to.
    fn long_proofs(&mut self, limit: Duration) -> anyhow::Result<()> {
        let proofs: Vec<&Step> = STEPS.iter().filter(|step| step.sources().is_some()).collect();
        let mut turn_taken = false;
        for place in choice::queue(proofs.len(), seed(self.root)) {
            if self.is_over() {
                break;
            }
            let proof = proofs[place];
            let hash = self.hash(proof)?.unwrap_or_default();
            let memory = self.stamps.of(proof.name, hash)?;
            let left = limit.saturating_sub(now() - self.begin);
            // The proof itself must still fit after RocksDB's build. Even a cached build needs a moment.
            let spare = left.saturating_sub(Duration::from_mins(proof.minutes));
            let spare = spare.max(Duration::from_mins(1));
            match choice::runs(memory, proof.minutes, left.as_secs() / 60, turn_taken) {
                // An error of its build is the step's to report.
                Ok(())
                    if proof.needs_rocksdb()
                        && matches!(programs::compile_rocksdb(self.root, spare), Ok(false)) =>
                {
                    let why = "RocksDB is not compiled yet, the next run goes on with it";
                    self.summary.push(format!("SKIPPED  {:18} {why}", proof.name));
                }
                Ok(()) => turn_taken |= self.step(proof)?,
                Err(why) => self.summary.push(format!("left out {:18} {why}", proof.name)),
            }
        }
        Ok(())
    }

    /// The number of what the step is about, if that is known.
    fn hash(&self, step: &Step) -> anyhow::Result<Option<u64>> {
        step.sources().map(|sources| self.contents.hash(self.root, sources)).transpose()
    }

    /// Runs a step. Whether it has proved all that it can.
    fn step(&mut self, step: &Step) -> anyhow::Result<bool> {
        let Step { name, what, .. } = step;
        println!("\n=== {name}: {what}");
        let begin = now();
        let result = (step.run)(self.root).and_then(|executed| {
            if executed.count == 0 && executed.skipped.is_none() {
                bail!("executed nothing")
            }
            Ok(executed)
        });
        let seconds = (now() - begin).as_secs_f64();
        match result {
            Ok(executed) => {
                println!("=== {name}: executed {executed} in {seconds:.1} s");
                self.passed += 1;
                self.summary.push(format!("ok       {name:18} {seconds:8.1} s  {executed}"));
                let is_whole = executed.skipped.is_none();
                if is_whole && let Some(hash) = self.hash(step)? {
                    self.stamps.passed(name, hash)?;
                }
                Ok(is_whole)
            }
            Err(error) => {
                println!("=== {name}: FAILED after {seconds:.1} s: {error:#}");
                self.failed += 1;
                self.summary.push(format!("FAILED   {name:18} {seconds:8.1} s  {error:#}"));
                Ok(false)
            }
        }
    }
}
