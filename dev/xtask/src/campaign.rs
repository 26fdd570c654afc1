//! `cargo xtask campaign`: the release run, a soak run of all test suites. A failed suite does not
//! stop the others. A skip fails the run, unless `--allow-skip` names the suite.
//!
//! Without a time limit, every suite runs at full length. With a limit, suites are shortened to
//! fit, for example by running fewer seeds. Some suites cannot be shortened and always run in full.
//! The budget is recomputed before each suite, so a slow machine runs fewer tests. No suite drops
//! below its minimum, even if the soak run then exceeds the limit.

use std::{path::Path, time::Duration};

use clap::Args;

use crate::{
    programs::Harness,
    run::{Executed, now},
    suites::{self, Budget, Length, Outcome, SUITES, Suite, Summary},
};

/// Arguments of `cargo xtask campaign`.
#[derive(Debug, Args)]
pub(crate) struct CampaignArgs {
    /// The approximate time limit for the soak run, in minutes. Suites are shortened to fit
    /// [default: run every suite at full length].
    #[arg(long, value_name = "N")]
    minutes: Option<u64>,
    /// The first seed for the simulator suites. A soak run prints the first unused seed when it
    /// ends. Pass that seed here to continue with new seeds.
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    from: u64,
    /// Run only this suite. May be repeated.
    #[arg(long, value_name = "SUITE")]
    only: Vec<String>,
    /// Accept that this suite is skipped, fully or partly. May be repeated, or list several suites
    /// with commas.
    #[arg(long, value_name = "SUITE", value_delimiter = ',')]
    allow_skip: Vec<String>,
}

/// Runs the suites selected by `args`.
pub(crate) fn run(root: &Path, args: &CampaignArgs) -> anyhow::Result<()> {
    let mut chosen =
        if args.only.is_empty() { SUITES.iter().collect() } else { suites::named(&args.only)? };
    // The simulations come last, because they can stop at a deadline if other suites overrun.
    chosen.sort_by_key(|suite| suite.is_simulation());
    // Reject a misspelled name now, and not after hours.
    suites::named(&args.allow_skip)?;

    let mut summary = Summary::default();
    let mut runnable = Vec::new();
    for suite in chosen {
        match suite.skip_reason(root).map(Executed::skipped) {
            Some(skip) => summary.push(Outcome::new(suite.name, Ok(skip), Duration::ZERO)),
            None => runnable.push(suite),
        }
    }
    summary.check_skips(&args.allow_skip).inspect_err(|_| println!("{summary}"))?;

    let begin = now();
    let mut next = args.from;
    for (index, suite) in runnable.iter().enumerate() {
        let elapsed = now().saturating_sub(begin).as_secs_f64() / 60.0;
        let remaining = args.minutes.map(|minutes| minutes as f64 - elapsed);
        let outcome =
            suite.execute(root, allocate_budget(&runnable[index..], remaining, args.from));
        if suite.is_simulation() {
            next = next.max(args.from.saturating_add(outcome.count));
        }
        summary.push(outcome);
    }

    println!("\n{summary}\nStart the next soak run with `--from {next}`.");
    summary.check_failures()?;
    summary.check_skips(&args.allow_skip)
}

/// Returns the budget for the next suite. `suites` lists the suites that have not run yet, starting
/// with the next one. `remaining` is the number of minutes left in the soak run, or `None` if there
/// is no time limit.
///
/// First reserves time for the suites that cannot be shortened. Then shortens all other suites by
/// the same factor, so that they fit in the rest of the time.
fn allocate_budget(suites: &[&Suite], remaining: Option<f64>, from: u64) -> Budget {
    let Length { amount: full, minutes } = suites[0].full;
    let min = suites[0].short.amount;
    let unlimited = Budget { amount: full, minutes: None, from, harness: Harness::Release };
    let Some(remaining) = remaining else { return unlimited };

    let sum = |is_fixed: bool| {
        let matching = suites.iter().filter(|suite| (suite.full.amount == 1) == is_fixed);
        matching.map(|suite| suite.full.minutes as f64).sum::<f64>()
    };
    let fraction = ((remaining - sum(true)).max(0.0) / sum(false)).min(1.0);
    // A suite that cannot be shortened always runs in full. If all remaining suites are of this
    // kind, the line above divides by zero, but its result is ignored here.
    let fraction = if full == 1 { 1.0 } else { fraction };
    let amount = ((full as f64 * fraction) as u64).max(min);
    // Allow at least one minute, because a suite with no time at all would run nothing. A suite at
    // its minimum has no time limit.
    let minutes = (amount > min).then(|| (minutes as f64 * fraction).max(1.0));
    Budget { amount, minutes, ..unlimited }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn suite(full: u64, minutes: u64) -> Suite {
        Suite::new("", suites::Trigger::Never, 1, "", |_, _| Ok(Executed::new(1, "")))
            .scaled(1, full, minutes)
    }

    #[test]
    fn missing_history_fails_the_run_before_any_suite_starts() {
        let root = tempfile::tempdir().unwrap();
        let page = "docs/reference/releases.md";
        std::fs::create_dir_all(root.path().join("docs/reference")).unwrap();
        std::fs::copy(crate::root().join(page), root.path().join(page)).unwrap();

        let only = ["release", "public-api", "upgrade"].map(String::from).into();
        let args =
            CampaignArgs { minutes: None, from: 1, only, allow_skip: vec!["upgrade".into()] };
        let error = run(root.path(), &args).unwrap_err().to_string();
        assert!(error.starts_with("skipped suites: public-api;"), "{error}");
    }

    #[test]
    fn suites_run_in_full_without_time_limit() {
        let kills = suite(1000, 100);
        let builds = suite(1, 20);
        let full = |amount| Budget { amount, minutes: None, from: 7, harness: Harness::Release };
        assert_eq!(allocate_budget(&[&kills, &builds], None, 7), full(1000));
        assert_eq!(allocate_budget(&[&builds], None, 7), full(1));
    }

    #[test]
    fn scalable_suites_share_remaining_time() {
        let builds = suite(1, 20);
        let kills = suite(1000, 100);
        let seeds = suite(50_000, 50);
        let amount =
            |suites: &[&Suite], remaining| allocate_budget(suites, Some(remaining), 1).amount;
        assert_eq!(amount(&[&builds, &kills, &seeds], 50.0), 1);
        // `builds` takes 20 of the 50 minutes. The other two suites need 150 minutes but get only
        // 30, so the `kills` suite runs a fifth of its 1000 kills.
        assert_eq!(amount(&[&kills, &builds, &seeds], 50.0), 200);
        assert_eq!(
            allocate_budget(&[&seeds], Some(5.0), 1),
            Budget { amount: 5000, minutes: Some(5.0), from: 1, harness: Harness::Release }
        );
        assert_eq!(amount(&[&seeds], 600.0), 50_000, "a suite should not exceed its full length");
        assert_eq!(amount(&[&kills, &seeds], -3.0), 1, "every suite should run at least once");
    }

    #[test]
    fn suites_run_their_minimum_when_no_time_is_left() {
        let kills = suite(1000, 100).scaled(8, 1000, 100);
        let minimum = Budget { amount: 8, minutes: None, from: 1, harness: Harness::Release };
        assert_eq!(allocate_budget(&[&kills], Some(-3.0), 1), minimum);
        assert_eq!(allocate_budget(&[&kills], Some(50.0), 1).amount, 500);
    }
}
