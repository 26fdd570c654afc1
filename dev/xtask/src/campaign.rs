//! `cargo xtask campaign`: the pre-release soak run of all test suites, with a table of the
//! results.
//!
//! Without a time limit, every suite runs at full length. With a limit, the scalable suites share
//! the remaining time in proportion to their full length. The shares are recomputed before each
//! suite, so a slow machine does less work instead of overrunning. A failed suite does not stop the
//! others.

use std::{path::Path, time::Duration};

use anyhow::bail;
use clap::Args;
use serde::Deserialize;

use crate::{
    bank, checks, clients,
    faults::{self, Scenario},
    package::trial,
    programs::{self, BUILD_LIMIT, Engine, Harness},
    run::{Executed, limited, now, stream},
    simulator::{self, Seeds, World},
};

/// Arguments of `cargo xtask campaign`.
#[derive(Debug, Args)]
pub(crate) struct CampaignArgs {
    /// Scale the suites to finish in about this many minutes [default: run every suite at full
    /// length].
    #[arg(long, value_name = "N")]
    minutes: Option<u64>,
    /// The first simulator seed. Each campaign prints the value to use for the next one.
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    from: u64,
    /// Run only this suite. May be repeated.
    #[arg(long, value_name = "SUITE")]
    only: Vec<String>,
}

/// A test suite of the campaign.
struct Proof {
    name: &'static str,
    /// The full amount of work in rounds, kills or seeds. A value of 1 means that the suite cannot
    /// be scaled down.
    whole: u64,
    /// The approximate duration at full length on two cores.
    minutes: u64,
    run: Runner,
}

type Runner = fn(&Path, Share) -> anyhow::Result<Executed>;

impl Proof {
    const fn new(name: &'static str, whole: u64, minutes: u64, run: Runner) -> Proof {
        Proof { name, whole, minutes, run }
    }
}

/// The work and time allotted to a suite in one campaign.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Share {
    /// The number of rounds, kills or seeds to run.
    amount: u64,
    /// The time budget, or `None` if the campaign has no time limit.
    minutes: Option<f64>,
    /// The first simulator seed.
    from: u64,
}

/// The interval between scheduler leader faults.
const LOSS_EVERY: Duration = Duration::from_secs(20);

/// All suites, in execution order. The simulator suites come last because they can stop at a
/// deadline.
const PROOFS: &[Proof] = &[
    Proof::new("builds", 1, 30, |root, _| builds(root)),
    Proof::new("test", 10, 50, |root, share| checks::test_at_length(root, share.amount)),
    Proof::new("rocksdb", 1, 3, |root, _| checks::rocksdb(root)),
    Proof::new("mutants", 1, 3, |root, _| simulator::mutants(root, World::Group, None)),
    Proof::new("mutants-store", 1, 30, |root, _| simulator::mutants(root, World::Stores, None)),
    Proof::new("large", 1, 6, |root, _| simulator::schedulers(root)),
    Proof::new("package", 1, 1, |root, _| trial::run(root)),
    Proof::new("clients", 1, 4, |root, _| clients::run(root)),
    Proof::new("s3", 1, 1, |root, _| clients::s3(root)),
    Proof::new("juicefs", 1, 2, |root, _| clients::juicefs(root)),
    Proof::new("bank", 1, 2, |root, _| bank::run(root)),
    Proof::new("kill", 200, 8, |root, share| store(root, Scenario::Kill, Engine::Default, share)),
    Proof::new("kill-rocksdb", 200, 8, |root, share| {
        store(root, Scenario::Kill, Engine::RocksDb, share)
    }),
    Proof::new("pause", 100, 5, |root, share| store(root, Scenario::Pause, Engine::Default, share)),
    Proof::new("power-cut", 100, 5, |root, share| {
        store(root, Scenario::PowerCut, Engine::Default, share)
    }),
    Proof::new("power-cut-rocksdb", 100, 5, |root, share| {
        store(root, Scenario::PowerCut, Engine::RocksDb, share)
    }),
    Proof::new("disk-full", 100, 12, |root, share| {
        store(root, Scenario::DiskFull, Engine::Default, share)
    }),
    Proof::new("chaos-cluster", 1000, 115, |root, share| {
        faults::cluster(root, Harness::Fast, share.amount)
    }),
    Proof::new("chaos-schedulers", 100, 36, |root, share| {
        faults::schedulers(root, Harness::Fast, share.amount, LOSS_EVERY)
    }),
    Proof::new("upgrade", 30, 15, |root, share| faults::upgrade(root, Harness::Fast, share.amount)),
    Proof::new("gates", GATES.len() as u64, 45, gates),
    Proof::new("sim", 100_000, 36, |root, share| seeds(root, World::Group, share)),
    Proof::new("sim-store", 20_000, 100, |root, share| seeds(root, World::Stores, share)),
];

/// Runs the suites selected by `args`.
pub(crate) fn run(root: &Path, args: &CampaignArgs) -> anyhow::Result<()> {
    let is_known = |name: &String| PROOFS.iter().any(|proof| proof.name == name);
    if let Some(unknown) = args.only.iter().find(|name| !is_known(name)) {
        let names: Vec<_> = PROOFS.iter().map(|proof| proof.name).collect();
        bail!("unknown suite {unknown}: expected one of {}", names.join(", "));
    }
    let is_chosen =
        |proof: &&Proof| args.only.is_empty() || args.only.iter().any(|name| name == proof.name);
    let chosen: Vec<&Proof> = PROOFS.iter().filter(is_chosen).collect();
    let mut table = "| suite | executed | minutes | result |\n|---|---|---|---|\n".to_owned();
    let (begin, mut next, mut failed) = (now(), args.from, 0);
    for (index, proof) in chosen.iter().enumerate() {
        println!("\n=== {}", proof.name);
        let started = now();
        let left =
            args.minutes.map(|minutes| minutes as f64 - (started - begin).as_secs_f64() / 60.0);
        let share = share(&chosen[index..], left, args.from);
        let result = (proof.run)(root, share);
        let minutes = (now() - started).as_secs_f64() / 60.0;
        let (executed, verdict) = match &result {
            Ok(executed) if executed.count == 0 => (executed.to_string(), "**nothing executed**"),
            Ok(executed) => (executed.to_string(), "passed"),
            Err(error) => (format!("{error:#}").replace(['\n', '|'], " "), "**FAILED**"),
        };
        println!("=== {}: {verdict} after {minutes:.1} min: {executed}", proof.name);
        table += &format!("| `{}` | {executed} | {minutes:.0} | {verdict} |\n", proof.name);
        match result {
            Ok(executed) if proof.name.starts_with(SIMULATED) => {
                next = next.max(args.from.saturating_add(executed.count));
            }
            Ok(_) => {}
            Err(_) => failed += 1,
        }
    }
    println!("\n{table}\nStart the next campaign with `--from {next}`.");
    if failed == 0 { Ok(()) } else { bail!("{failed} of the suites failed") }
}

/// The name prefix of the simulator suites, which consume seeds starting at `--from`.
const SIMULATED: &str = "sim";

/// Returns the budget of the first of `suites`, such that all of them finish within `remaining`
/// minutes.
fn share(proofs: &[&Proof], left: Option<f64>, from: u64) -> Share {
    let Proof { whole, minutes, .. } = *proofs[0];
    let Some(left) = left else { return Share { amount: whole, minutes: None, from } };
    let sum = |is_fixed: bool| {
        let some = proofs.iter().filter(|proof| (proof.whole == 1) == is_fixed);
        some.map(|proof| proof.minutes as f64).sum::<f64>()
    };
    let part = ((left - sum(true)).max(0.0) / sum(false)).min(1.0);
    // Fixed suites always run in full. If no suite is scalable, the division above is by zero.
    let part = if whole == 1 { 1.0 } else { part };
    let amount = ((whole as f64 * part) as u64).max(1);
    // Allow at least one minute, because a zero budget would run nothing.
    Share { amount, minutes: Some((minutes as f64 * part).max(1.0)), from }
}

/// Builds all binaries that the other suites need.
fn builds(root: &Path) -> anyhow::Result<Executed> {
    programs::product(root, Engine::Default)?;
    programs::harness(root, Harness::Fast)?;
    programs::product(root, Engine::RocksDb)?;
    Ok(Executed::new(3, "builds: tinykv, tinykv with RocksDB, and the test harnesses"))
}

fn store(
    root: &Path,
    scenario: Scenario,
    engine: Engine,
    share: Share,
) -> anyhow::Result<Executed> {
    faults::store(root, scenario, engine, Harness::Fast, share.amount)
}

fn seeds(root: &Path, world: World, share: Share) -> anyhow::Result<Executed> {
    let Share { amount: count, minutes, from } = share;
    simulator::seeds(root, world, Harness::Fast, Seeds { from, count, minutes })
}

/// The stages of `tinykv bench gates`.
const GATES: [&str; 11] = [
    "gets",
    "puts",
    "txns",
    "sql",
    "tls",
    "slow-disk",
    "regions",
    "idle",
    "data",
    "replica",
    "backup",
];

/// The fields that xtask reads from the `tinykv bench gates` report.
#[derive(Debug, Deserialize)]
struct GatesReport {
    gates: Vec<Gate>,
}

#[derive(Debug, Deserialize)]
struct Gate {
    gate: String,
    holds: Option<bool>,
}

/// Runs the benchmarks against their performance targets. A missed target is reported but does not
/// fail the suite. docs/PERFORMANCE.md lists the known misses.
fn gates(root: &Path, share: Share) -> anyhow::Result<Executed> {
    let stages = GATES.iter().take(usize::try_from(share.amount)?);
    let mut command = limited(BUILD_LIMIT * 2, programs::product(root, Engine::Default)?);
    command.args(["bench", "gates", "-o", "json"]).args(stages);
    let report: GatesReport = serde_json::from_str(&stream(&mut command)?)?;
    let hold = report.gates.iter().filter(|gate| gate.holds == Some(true)).count();
    let missed = report.gates.iter().filter(|gate| gate.holds == Some(false));
    let missed: Vec<_> = missed.map(|gate| gate.gate.as_str()).collect();
    let what = format!("stages: {hold} targets met, missed: {}", missed.join(", "));
    Ok(Executed::new(share.amount, what))
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn proof(whole: u64, minutes: u64) -> Proof {
        Proof { name: "", whole, minutes, run: |_, _| Ok(Executed::new(1, "")) }
    }

    #[test]
    fn without_a_limit_everything_has_its_whole_length() {
        let (kills, builds) = (proof(1000, 100), proof(1, 20));
        let whole = |amount| Share { amount, minutes: None, from: 7 };
        assert_eq!(share(&[&kills, &builds], None, 7), whole(1000));
        assert_eq!(share(&[&builds], None, 7), whole(1));
    }

    #[test]
    fn what_can_be_shortened_shares_what_the_rest_leaves() {
        let (builds, kills, seeds) = (proof(1, 20), proof(1000, 100), proof(50_000, 50));
        let amount = |proofs: &[&Proof], left| share(proofs, Some(left), 1).amount;
        assert_eq!(amount(&[&builds, &kills, &seeds], 50.0), 1);
        // 30 minutes remain for 150 minutes of scalable work.
        assert_eq!(amount(&[&kills, &builds, &seeds], 50.0), 200);
        assert_eq!(
            share(&[&seeds], Some(5.0), 1),
            Share { amount: 5000, minutes: Some(5.0), from: 1 }
        );
        assert_eq!(amount(&[&seeds], 600.0), 50_000, "a suite should not exceed its full length");
        assert_eq!(amount(&[&kills, &seeds], -3.0), 1, "every suite should run at least once");
    }
}
