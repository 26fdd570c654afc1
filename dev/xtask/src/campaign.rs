//! `cargo xtask campaign`: the pre-release soak run. Runs all test suites and prints a table of the
//! results. A failed suite does not stop the others.
//!
//! Without a time limit, every suite runs at full length. With a limit, suites are shortened to
//! fit, for example by running fewer seeds. Some suites cannot be shortened and always run in full.
//! The budget is recomputed before each suite, so a slow machine runs fewer tests. No suite drops
//! below its minimum, even if the soak run then exceeds the limit.

use std::{path::Path, time::Duration};

use anyhow::bail;
use clap::Args;
use serde::Deserialize;

use crate::{
    bank, browser, checks, clients, downstream,
    faults::{self, Scenario},
    fuzz, go_clients,
    package::{containers, smoke_test},
    programs::{self, BUILD_TIMEOUT, Engine, Harness},
    public_api,
    run::{Executed, now, stream, with_timeout},
    simulator::{self, Seeds, World},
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
}

/// A test suite in the soak run.
struct Suite {
    name: &'static str,
    /// The number of rounds, kills or seeds in a full-length run of the suite. A value of 1 means
    /// that the suite cannot be shortened.
    full: u64,
    /// The number of rounds, kills or seeds below which the suite is never shortened.
    min: u64,
    /// The approximate duration of a full-length run, on a machine with two CPU cores.
    minutes: u64,
    run: Runner,
}

type Runner = fn(&Path, Budget) -> anyhow::Result<Executed>;

impl Suite {
    const fn new(name: &'static str, full: u64, minutes: u64, run: Runner) -> Suite {
        Suite { name, full, min: 1, minutes, run }
    }

    const fn at_least(self, min: u64) -> Suite {
        Suite { min, ..self }
    }
}

/// The limits for one suite in a soak run: how many iterations to run, and for how long.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Budget {
    /// The number of rounds, kills or seeds to run.
    amount: u64,
    /// The suite's time limit in minutes, or `None` if it has none.
    minutes: Option<f64>,
    /// The first simulator seed.
    from: u64,
}

/// The time between two faults on the scheduler leader in the `chaos-schedulers` suite.
const SCHEDULER_FAULT_INTERVAL: Duration = Duration::from_secs(20);

/// All suites, in the order in which they run. The simulator suites come last because they can stop
/// at a deadline. If earlier suites overrun, the simulator runs fewer seeds.
const SUITES: &[Suite] = &[
    Suite::new("builds", 1, 30, |root, _| builds(root)),
    Suite::new("test", 10, 50, |root, share| checks::test_scaled(root, share.amount)),
    Suite::new("rocksdb", 1, 3, |root, _| checks::rocksdb(root)),
    Suite::new("raft-interop", 320, 5, |root, share| checks::raft_interop(root, share.amount))
        .at_least(32),
    Suite::new("mutants", 1, 3, |root, _| simulator::mutants(root, World::Group, None)),
    Suite::new("mutants-store", 1, 30, |root, _| simulator::mutants(root, World::Stores, None)),
    Suite::new("fuzz", 300, 40, |root, share| fuzz::run(root, share.amount)).at_least(10),
    Suite::new("large", 1, 6, |root, _| simulator::schedulers(root)),
    Suite::new("package", 1, 1, |root, _| smoke_test::run(root)),
    Suite::new("containers", 1, 6, |root, _| containers::run(root)),
    Suite::new("clients", 1, 4, |root, _| clients::run(root)),
    Suite::new("dashboard", 1, 1, |root, _| browser::run(root)),
    Suite::new("grafana", 1, 1, |root, _| browser::grafana(root)),
    Suite::new("downstream", 1, 4, |root, _| downstream::run(root)),
    Suite::new("public-api", 1, 15, |root, _| public_api::run(root)),
    Suite::new("s3", 1, 1, |root, _| clients::s3(root)),
    Suite::new("juicefs", 1, 2, |root, _| clients::juicefs(root)),
    Suite::new("bank", 1, 2, |root, _| bank::run(root)),
    Suite::new("go-clients", 1, 1, |root, _| go_clients::run(root)),
    Suite::new("kill", 200, 8, |root, share| store(root, Scenario::Kill, Engine::Default, share))
        .at_least(20),
    Suite::new("kill-rocksdb", 200, 8, |root, share| {
        store(root, Scenario::Kill, Engine::RocksDb, share)
    })
    .at_least(20),
    Suite::new("pause", 100, 5, |root, share| store(root, Scenario::Pause, Engine::Default, share))
        .at_least(10),
    Suite::new("power-cut", 100, 5, |root, share| {
        store(root, Scenario::PowerCut, Engine::Default, share)
    })
    .at_least(20),
    Suite::new("power-cut-rocksdb", 100, 5, |root, share| {
        store(root, Scenario::PowerCut, Engine::RocksDb, share)
    })
    .at_least(20),
    Suite::new("disk-full", 100, 12, |root, share| {
        store(root, Scenario::DiskFull, Engine::Default, share)
    })
    .at_least(6),
    Suite::new("chaos-cluster", 1000, 115, |root, share| {
        faults::cluster(root, Harness::Release, share.amount)
    })
    .at_least(faults::CLUSTER_KILLS_MIN),
    Suite::new("chaos-schedulers", 100, 36, |root, share| {
        faults::schedulers(root, Harness::Release, share.amount, SCHEDULER_FAULT_INTERVAL)
    })
    .at_least(3),
    Suite::new("chaos-sick-stores", 28, 40, |root, share| faults::sick_stores(root, share.amount)),
    Suite::new("chaos-health", 10, 32, |root, share| faults::health(root, share.amount)),
    Suite::new("drills", 1, 10, |root, _| faults::drills(root)),
    Suite::new("upgrade", 30, 15, |root, share| {
        faults::upgrade(root, Harness::Release, programs::PREVIOUS_RELEASE, share.amount)
    }),
    Suite::new("upgrade-first", 30, 15, |root, share| {
        faults::upgrade(root, Harness::Release, programs::FIRST_RELEASE, share.amount)
    }),
    Suite::new("emptied-regions", 1, 5, |root, _| faults::emptied_regions(root)),
    Suite::new("gates", GATES.len() as u64, 60, gates),
    Suite::new("sim", 100_000, 36, |root, share| seeds(root, World::Group, share)).at_least(500),
    Suite::new("sim-etcd", 10_000, 3, |root, share| seeds(root, World::Etcd, share)).at_least(150),
    Suite::new("sim-feed", 5_000, 10, |root, share| seeds(root, World::Feeds, share)).at_least(150),
    Suite::new("sim-serializable", 5_000, 10, |root, share| {
        seeds(root, World::Serializable, share)
    })
    .at_least(150),
    Suite::new("sim-store", 20_000, 100, |root, share| seeds(root, World::Stores, share))
        .at_least(150),
];

/// Runs the suites selected by `args`.
pub(crate) fn run(root: &Path, args: &CampaignArgs) -> anyhow::Result<()> {
    let is_known = |name: &String| SUITES.iter().any(|suite| suite.name == name);
    if let Some(unknown) = args.only.iter().find(|name| !is_known(name)) {
        let names: Vec<_> = SUITES.iter().map(|suite| suite.name).collect();
        bail!("unknown suite {unknown}: expected one of {}", names.join(", "));
    }
    let is_chosen =
        |suite: &&Suite| args.only.is_empty() || args.only.iter().any(|name| name == suite.name);
    let chosen: Vec<&Suite> = SUITES.iter().filter(is_chosen).collect();

    let mut table = "| suite | executed | minutes | result |\n|---|---|---|---|\n".to_owned();
    let begin = now();
    let mut next = args.from;
    let mut failed = 0;
    for (index, suite) in chosen.iter().enumerate() {
        println!("\n=== {}", suite.name);
        let started = now();
        let remaining =
            args.minutes.map(|minutes| minutes as f64 - (started - begin).as_secs_f64() / 60.0);
        let share = allocate_budget(&chosen[index..], remaining, args.from);
        let result = (suite.run)(root, share);
        let minutes = (now() - started).as_secs_f64() / 60.0;

        let (executed, verdict) = match &result {
            Ok(executed) if executed.count == 0 => (executed.to_string(), "**nothing executed**"),
            Ok(executed) => (executed.to_string(), "passed"),
            Err(error) => (format!("{error:#}").replace(['\n', '|'], " "), "**FAILED**"),
        };
        println!("=== {}: {verdict} after {minutes:.1} min: {executed}", suite.name);
        table += &format!("| `{}` | {executed} | {minutes:.0} | {verdict} |\n", suite.name);

        match result {
            Ok(executed) if suite.name.starts_with(SIM_PREFIX) => {
                next = next.max(args.from.saturating_add(executed.count));
            }
            Ok(_) => {}
            Err(_) => failed += 1,
        }
    }

    println!("\n{table}\nStart the next soak run with `--from {next}`.");
    if failed == 0 { Ok(()) } else { bail!("{failed} of the suites failed") }
}

/// The name prefix of the simulator suites. These suites run consecutive seeds, starting at the
/// `--from` seed.
const SIM_PREFIX: &str = "sim";

/// Returns the budget for the next suite. `suites` lists the suites that have not run yet, starting
/// with the next one. `remaining` is the number of minutes left in the soak run, or `None` if there
/// is no time limit.
///
/// First reserves time for the suites that cannot be shortened. Then shortens all other suites by
/// the same factor, so that they fit in the rest of the time.
fn allocate_budget(suites: &[&Suite], remaining: Option<f64>, from: u64) -> Budget {
    let Suite { full, min, minutes, .. } = *suites[0];
    let Some(remaining) = remaining else { return Budget { amount: full, minutes: None, from } };
    let sum = |is_fixed: bool| {
        let matching = suites.iter().filter(|suite| (suite.full == 1) == is_fixed);
        matching.map(|suite| suite.minutes as f64).sum::<f64>()
    };
    let fraction = ((remaining - sum(true)).max(0.0) / sum(false)).min(1.0);
    // A suite that cannot be shortened always runs in full. If all remaining suites are of this
    // kind, the line above divides by zero, but its result is ignored here.
    let fraction = if full == 1 { 1.0 } else { fraction };
    let amount = ((full as f64 * fraction) as u64).max(min);
    // Allow at least one minute, because a suite with no time at all would run nothing. A suite at
    // its minimum has no time limit.
    let minutes = (amount > min).then(|| (minutes as f64 * fraction).max(1.0));
    Budget { amount, minutes, from }
}

/// Builds all binaries that the other suites need.
fn builds(root: &Path) -> anyhow::Result<Executed> {
    programs::build_tinykv(root, Engine::Default)?;
    programs::harness(root, Harness::Release)?;
    programs::build_tinykv(root, Engine::RocksDb)?;
    Ok(Executed::new(3, "builds: tinykv, tinykv with RocksDB, and the test harnesses"))
}

fn store(
    root: &Path,
    scenario: Scenario,
    engine: Engine,
    share: Budget,
) -> anyhow::Result<Executed> {
    faults::store(root, scenario, engine, Harness::Release, share.amount)
}

fn seeds(root: &Path, world: World, share: Budget) -> anyhow::Result<Executed> {
    let Budget { amount: count, minutes, from } = share;
    simulator::seeds(root, world, Harness::Release, Seeds { from, count, minutes })
}

/// The names of the benchmark stages that are passed to `tinykv bench gates`. That command checks
/// the benchmark results against the performance targets.
const GATES: [&str; 15] = [
    "gets",
    "puts",
    "txns",
    "sql",
    "tls",
    "encryption",
    "serializable",
    "slow-disk",
    "regions",
    "idle",
    "data",
    "replica",
    "distance",
    "backup",
    "storage",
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

/// Runs the benchmarks and compares the results with the performance targets. A missed target is
/// reported but does not fail the suite.
fn gates(root: &Path, share: Budget) -> anyhow::Result<Executed> {
    let stages = GATES.iter().take(usize::try_from(share.amount)?);
    let mut command =
        with_timeout(BUILD_TIMEOUT * 2, programs::build_tinykv(root, Engine::Default)?);
    command.args(["bench", "gates", "-o", "json"]).args(stages);
    let report: GatesReport = serde_json::from_str(&stream(&mut command)?)?;
    let met = report.gates.iter().filter(|gate| gate.holds == Some(true)).count();
    let missed = report.gates.iter().filter(|gate| gate.holds == Some(false));
    let missed: Vec<_> = missed.map(|gate| gate.gate.as_str()).collect();
    let description =
        format!("benchmark stages; targets met: {met}, targets missed: [{}]", missed.join(", "));
    Ok(Executed::new(share.amount, description))
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn suite(full: u64, minutes: u64) -> Suite {
        Suite::new("", full, minutes, |_, _| Ok(Executed::new(1, "")))
    }

    #[test]
    fn suites_run_in_full_without_time_limit() {
        let kills = suite(1000, 100);
        let builds = suite(1, 20);
        let full = |amount| Budget { amount, minutes: None, from: 7 };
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
            Budget { amount: 5000, minutes: Some(5.0), from: 1 }
        );
        assert_eq!(amount(&[&seeds], 600.0), 50_000, "a suite should not exceed its full length");
        assert_eq!(amount(&[&kills, &seeds], -3.0), 1, "every suite should run at least once");
    }

    #[test]
    fn suites_run_their_minimum_when_no_time_is_left() {
        let kills = suite(1000, 100).at_least(8);
        let minimum = Budget { amount: 8, minutes: None, from: 1 };
        assert_eq!(allocate_budget(&[&kills], Some(-3.0), 1), minimum);
        assert_eq!(allocate_budget(&[&kills], Some(50.0), 1).amount, 500);
    }
}
