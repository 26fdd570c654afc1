//! `cargo xtask ci`: runs the mandatory suites and one rotating suite.
//!
//! The seeds are fixed, so that a run fails only because of a change. The git tree selects the
//! rotating suite. A skip is counted, but does not fail the run.

use std::path::Path;

use clap::Args;

use crate::{
    git,
    programs::Profile,
    suites::{self, SUITES, Suite, TEST, Trigger},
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
    /// Test release builds instead of the `quick` binary.
    #[arg(long)]
    release: bool,
    /// The first seed.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
}

/// Runs the suites selected by `args`.
pub(crate) fn run(root: &Path, args: &CiArgs) -> anyhow::Result<()> {
    if args.list {
        println!("{:18} {:>9} {:>9}  {:8}", "SUITE", "SHORT", "FULL", "IN CI");
        for Suite { name, description, short, full, trigger, .. } in SUITES {
            let trigger = format!("{trigger:?}");
            let lengths = format!("{:5} min {:5} min", short.minutes, full.minutes);
            println!("{name:18} {lengths}  {trigger:8}  {description}");
        }
        return Ok(());
    }

    let profile = if args.release { Profile::Release } else { Profile::Quick };
    profile.select();
    let mut chosen = plan(git::tree_number(root));
    chosen.retain(|suite| !(args.no_test && suite.name == TEST));
    if !args.only.is_empty() {
        chosen = suites::named(&args.only)?;
    }

    let summary = suites::schedule(&chosen, args.keep_going, |suite| {
        suite.execute(root, suite.budget(suite.short, args.seed))
    });
    println!("\n{summary}");
    summary.check_failures()
}

/// Returns the mandatory suites, and the rotating suite that `turn` selects.
fn plan(turn: u64) -> Vec<&'static Suite> {
    let with = |trigger| Vec::from_iter(SUITES.iter().filter(|suite| suite.trigger == trigger));

    let mut chosen = with(Trigger::Always);
    let rotating = with(Trigger::Rotation);
    chosen.push(rotating[turn as usize % rotating.len()]);
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_run_has_cluster_chaos_and_each_rotating_suite_gets_a_turn() {
        let rotating = SUITES.iter().filter(|suite| suite.trigger == Trigger::Rotation);
        for (turn, suite) in (0..).zip(rotating) {
            let chosen = plan(turn);
            for name in ["quick", "chaos-cluster", "chaos-schedulers", suite.name] {
                assert!(chosen.iter().any(|suite| suite.name == name), "{name}");
            }
        }
    }
}
