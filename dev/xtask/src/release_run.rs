//! `cargo xtask release-run`: runs the suites on release builds, and records each result in a
//! [`Log`]. A failed suite does not stop the others. A skip fails the run, unless `--allow-skip`
//! names the suite.
//!
//! The run fixes every suite's length and seeds when it starts. A resumed run therefore repeats a
//! failed suite with the seeds that failed. The log holds the plan and the finished suites, so
//! another machine can resume the run.

mod log;
#[cfg(test)]
mod tests;

use std::{
    path::{Path, PathBuf},
    sync::Mutex,
    time::Duration,
};

use anyhow::{Context, ensure};
use clap::Args;

use self::log::{Entry, Log, Plan, Record};
use crate::{
    git, programs,
    run::{Executed, now},
    suites::{self, Budget, Lane, Length, Outcome, Suite, Summary},
};

/// Arguments of `cargo xtask release-run`.
#[derive(Debug, Default, Args)]
pub(crate) struct ReleaseRunArgs {
    /// Shorten the suites to about this time. 0 gives the minimum length [default: full length].
    #[arg(long, value_name = "N")]
    minutes: Option<u64>,
    /// The first simulator seed. A run ends by printing the first unused one [default: 1].
    #[arg(long, value_name = "SEED")]
    from: Option<u64>,
    /// Run only this suite. May be repeated.
    #[arg(long, value_name = "SUITE", value_delimiter = ',')]
    only: Vec<String>,
    /// Run only this suite now, and leave the others for --resume. May be repeated.
    #[arg(long, value_name = "SUITE", value_delimiter = ',')]
    part: Vec<String>,
    /// Accept that this suite is skipped, fully or partly. May be repeated.
    #[arg(long, value_name = "SUITE", value_delimiter = ',')]
    allow_skip: Vec<String>,
    /// Continue the last run in the log with its options. Runs the suites that have not passed.
    #[arg(long)]
    resume: bool,
    /// With --resume, run this suite again although it has passed. May be repeated.
    #[arg(long, value_name = "SUITE", value_delimiter = ',', requires = "resume")]
    repeat: Vec<String>,
    /// Append the results to this file [default: release-run.jsonl in the checkout].
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
}

/// Starts or resumes a release run.
pub(crate) fn run(root: &Path, args: &ReleaseRunArgs) -> anyhow::Result<()> {
    run_with(root, args, |suite, budget| suite.execute(root, budget))
}

fn run_with(
    root: &Path,
    args: &ReleaseRunArgs,
    execute: impl Fn(&Suite, Budget) -> Outcome + Sync,
) -> anyhow::Result<()> {
    let commit = git::clean_commit(root)?;
    let path = args.log.clone().unwrap_or_else(|| root.join("release-run.jsonl"));
    let mut log = Log::open(&path)?;
    let plan = choose_plan(root, args, &log).with_context(|| path.display().to_string())?;
    let allowed = [&plan.allow_skip[..], &args.allow_skip].concat();

    let chosen = plan.suites()?;
    let mut pending = chosen.clone();
    if args.resume {
        pending.retain(|suite| {
            let last = log.records(suite).last();
            let is_finished = last.is_some_and(|record| record.outcome.is_accepted(&allowed));
            !is_finished || args.repeat.iter().any(|name| name == suite.name)
        });
    }
    let remaining = pending.len();
    if !args.part.is_empty() {
        pending.retain(|suite| args.part.iter().chain(&args.repeat).any(|name| name == suite.name));
    }

    // Report a misspelled name or a missing prerequisite now, and not after hours.
    suites::named(&allowed)?;
    for name in args.part.iter().chain(&args.repeat) {
        ensure!(chosen.iter().any(|suite| suite.name == name), "this run has no suite {name}");
    }
    check_prerequisites(root, &pending, &allowed)?;
    let mut prebuilt = Vec::from_iter(programs::given(programs::TINYKV_VARIABLE)?);
    prebuilt.extend(programs::given(programs::HARNESS_VARIABLE)?);

    if !args.resume {
        log.append(Entry::Plan(plan.clone()))?;
    }
    println!("{remaining} of {} suites remain; the log is {}", chosen.len(), path.display());
    let log = Mutex::new(log);
    let log = || log.lock().expect("no suite runs under this lock");
    suites::schedule(&pending, |suite| {
        let budget = suite.budget(plan.scale, plan.from, plan.seed);
        let outcome = execute(suite, budget);
        git::check_unchanged(root, &commit)
            .with_context(|| format!("cannot record {}", suite.name))?;
        log().append(Entry::Result(Record {
            outcome: outcome.without_local_paths(),
            commit: commit.clone(),
            budget,
            prebuilt: prebuilt.clone(),
            finished_at_s: now().as_secs(),
        }))
    })?;

    let log = log();
    let (summary, notes) = summarize(root, &log, &chosen);
    println!("\n{summary}\n{notes}");
    summary.check_failures()?;
    summary.check_skips(&allowed)?;

    let missing = log.missing_suites()?.join(", ");
    ensure!(missing.is_empty(), "these suites have not run: {missing}; continue with --resume");
    Ok(())
}

/// Returns the plan of the run to resume, or a new plan.
fn choose_plan(root: &Path, args: &ReleaseRunArgs, log: &Log) -> anyhow::Result<Plan> {
    if args.resume {
        let plan = log.plan().context("the log has no run to resume; omit --resume")?;
        let is_same = args.minutes.is_none_or(|minutes| plan.minutes == Some(minutes))
            && args.from.is_none_or(|from| plan.from == from)
            && (args.only.is_empty() || plan.only == args.only);
        ensure!(is_same, "the last run had other options; omit --minutes, --from and --only");
        return Ok(plan.clone());
    }

    let has_ended = log.missing_suites()?.is_empty();
    ensure!(has_ended, "the last run is incomplete; pass --resume, or delete the log");

    let mut plan = Plan {
        only: args.only.clone(),
        allow_skip: args.allow_skip.clone(),
        minutes: args.minutes,
        scale: 1.0,
        from: args.from.unwrap_or(1),
        seed: git::seed(root),
    };
    if let Some(minutes) = args.minutes {
        plan.scale = scale_to_fit(&plan.suites()?, minutes);
    }
    Ok(plan)
}

/// Returns the scale at which `suites` take about `minutes`, or 0 if they cannot be that short.
fn scale_to_fit(suites: &[&Suite], minutes: u64) -> f64 {
    let short = estimate_minutes(suites, |suite| suite.short);
    let full = estimate_minutes(suites, |suite| suite.full);
    (minutes.saturating_sub(short) as f64 / (full - short).max(1) as f64).min(1.0)
}

/// Estimates the duration of `suites`, given the `length` of each.
fn estimate_minutes(suites: &[&Suite], length: impl Fn(&Suite) -> Length) -> u64 {
    let sum = |lane| -> u64 {
        suites.iter().filter(|suite| suite.lane == lane).map(|suite| length(suite).minutes).sum()
    };

    // The foreground leaves about a third of the CPU time to the background.
    let foreground = sum(Lane::Foreground);
    let background = sum(Lane::Background).saturating_sub(foreground / 3);
    sum(Lane::Setup) + foreground + background + sum(Lane::Alone)
}

fn check_prerequisites(root: &Path, suites: &[&Suite], allowed: &[String]) -> anyhow::Result<()> {
    let mut summary = Summary::default();
    for suite in suites {
        if let Some(reason) = suite.skip_reason(root) {
            summary.push(Outcome::new(suite.name, Ok(Executed::skipped(reason)), Duration::ZERO));
        }
    }
    summary.check_skips(allowed).inspect_err(|_| println!("{summary}"))
}

/// Returns the last outcome of each suite that has run, and notes on the limits of that evidence.
fn summarize(root: &Path, log: &Log, suites: &[&Suite]) -> (Summary, String) {
    let mut summary = Summary::default();
    let mut notes = String::new();
    let mut next_seed = None;

    for suite in suites {
        let name = suite.name;
        let mut records = Vec::from_iter(log.records(suite));
        let Some(Record { outcome, commit, budget, prebuilt, .. }) = records.pop() else {
            continue;
        };
        summary.push(outcome.clone());

        if !git::has_same_product(root, commit) {
            notes += &format!("{name} ran at {commit}, before later changes to the product.\n");
        }
        if !prebuilt.is_empty() {
            notes += &format!("{name} ran with the prebuilt programs {prebuilt:?}.\n");
        }
        for earlier in records.iter().filter(|record| record.outcome.is_failure()) {
            notes += &format!("{name} failed in an earlier attempt at {}.\n", earlier.commit);
        }
        if name.starts_with("sim") {
            next_seed = next_seed.max(Some(budget.from.saturating_add(budget.amount)));
        }
    }

    if let Some(seed) = next_seed {
        notes += &format!("Start the next release run with `--from {seed}`.\n");
    }
    (summary, notes)
}
