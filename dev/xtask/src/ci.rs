//! `cargo xtask ci`: runs the mandatory suites and one rotating suite. With `--minutes`, further
//! optional suites follow until the time is up.
//!
//! The git tree hash selects the seeds and the order of the optional suites, so each change is
//! tested differently, and a run can be repeated. A skip is counted, but does not fail the run.

use std::{path::Path, sync::Mutex, time::Duration};

use clap::Args;

use crate::{
    git,
    programs::Profile,
    run::now,
    suites::{self, Outcome, SUITES, Suite, Summary, TEST, Trigger},
};

/// Arguments of `cargo xtask ci`.
#[derive(Debug, Args)]
pub(crate) struct CiArgs {
    /// Skip `cargo test --workspace`, for example because it has already been run.
    #[arg(long)]
    no_test: bool,
    /// Run only this suite. May be repeated.
    #[arg(long, value_name = "SUITE")]
    only: Vec<String>,
    /// List the suites, showing how long each one takes, when it runs and what it does.
    #[arg(long)]
    list: bool,
    /// Continue after a suite fails.
    #[arg(long)]
    keep_going: bool,
    /// Also run each optional suite that is expected to finish within this time from the start.
    #[arg(long, value_name = "N", conflicts_with = "only")]
    minutes: Option<u64>,
    /// Test release builds instead of the `quick` binary.
    #[arg(long)]
    release: bool,
    /// Select the seeds and the rotating suite with this number [default: from the git tree].
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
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

    let profile = if args.release { Profile::Release } else { Profile::Quick };
    profile.select();
    let seed = args.seed.unwrap_or_else(|| git::seed(root));
    let (mut chosen, optional) = plan(seed);
    chosen.retain(|suite| !(args.no_test && suite.name == TEST));
    if !args.only.is_empty() {
        chosen = suites::named(&args.only)?;
    }

    let begin = now();
    let summary = Mutex::new(Summary::default());
    let summary = || summary.lock().expect("no suite runs under this lock");
    let execute = |suite: &Suite| {
        if args.keep_going || summary().check_failures().is_ok() {
            let outcome = suite.execute(root, suite.budget(0.0, seed, seed));
            summary().push(outcome);
        }
        Ok(())
    };
    suites::schedule(&chosen, execute)?;

    if let Some(minutes) = args.minutes {
        for suite in optional {
            let needed = suite.short.minutes;
            if now() + Duration::from_mins(needed) < begin + Duration::from_mins(minutes) {
                execute(suite)?;
            } else {
                summary().push(Outcome::omitted(suite.name, format!("needs about {needed} min")));
            }
        }
    }

    println!("\n{}\nRepeat this run with `--seed {seed}`.", summary());
    summary().check_failures()
}

/// Returns the suites of every run with `seed`, and then the optional suites in their order.
fn plan(seed: u64) -> (Vec<&'static Suite>, Vec<&'static Suite>) {
    let with = |trigger| Vec::from_iter(SUITES.iter().filter(|suite| suite.trigger == trigger));

    let mut chosen = with(Trigger::Always);
    let mut optional = with(Trigger::Rotation);
    chosen.push(optional.remove(seed as usize % optional.len()));

    optional.extend(with(Trigger::Nightly));
    let first = seed as usize % optional.len();
    optional.rotate_left(first);
    (chosen, optional)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_run_has_cluster_chaos_and_each_rotating_suite_gets_a_turn() {
        let rotating = SUITES.iter().filter(|suite| suite.trigger == Trigger::Rotation);
        for (seed, suite) in (0..).zip(rotating) {
            let (chosen, optional) = plan(seed);
            for name in ["quick", "chaos-cluster", "chaos-schedulers", suite.name] {
                assert!(chosen.iter().any(|suite| suite.name == name), "{name}");
                assert!(optional.iter().all(|suite| suite.name != name), "{name}");
            }
        }
    }
}
