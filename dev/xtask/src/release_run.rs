//! `cargo xtask release-run`: runs the suites on release builds, with seeds that CI does not use.
//! A failed suite does not stop the others. A skip fails the run, unless `--allow-skip` names the
//! suite.

use std::{path::Path, time::Duration};

use clap::Args;

use crate::{
    git,
    run::Executed,
    suites::{self, Outcome, SUITES, Suite, Summary},
};

/// Arguments of `cargo xtask release-run`.
#[derive(Debug, Default, Args)]
pub(crate) struct ReleaseRunArgs {
    /// Run only this suite. May be repeated.
    #[arg(long, value_name = "SUITE", value_delimiter = ',')]
    only: Vec<String>,
    /// Run only as many seeds and faults as CI does.
    #[arg(long)]
    short: bool,
    /// The first seed [default: from the git tree].
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Accept that this suite is skipped, fully or partly. May be repeated.
    #[arg(long, value_name = "SUITE", value_delimiter = ',')]
    allow_skip: Vec<String>,
}

/// Runs the suites selected by `args`.
pub(crate) fn run(root: &Path, args: &ReleaseRunArgs) -> anyhow::Result<()> {
    let chosen =
        if args.only.is_empty() { Vec::from_iter(SUITES) } else { suites::named(&args.only)? };

    // Report a misspelled name or a missing prerequisite now, and not after hours.
    suites::named(&args.allow_skip)?;
    check_prerequisites(root, &chosen, &args.allow_skip)?;

    let seed = args.seed.unwrap_or_else(|| git::tree_number(root));
    println!("The first seed is {seed}.");
    let summary = suites::schedule(&chosen, true, |suite| {
        let length = if args.short { suite.short } else { suite.full };
        suite.execute(root, suite.budget(length, seed))
    });

    println!("\n{summary}\nRepeat a suite with `--only SUITE --seed {seed}`.");
    summary.check_failures()?;
    summary.check_skips(&args.allow_skip)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_history_fails_the_run_unless_the_skip_is_allowed() {
        let empty = tempfile::tempdir().unwrap();
        let mut args = ReleaseRunArgs { only: vec!["upgrade".into()], ..Default::default() };
        let error = run(empty.path(), &args).unwrap_err().to_string();
        assert!(error.starts_with("skipped suites: upgrade;"), "{error}");

        args.allow_skip = vec!["upgrade".into()];
        run(empty.path(), &args).unwrap();
    }
}
