//! Test steps that run the deterministic simulator. A step either runs a range of seeds to look for
//! bugs, or enables mutants (deliberate bugs) to check that the simulator catches them.

use std::{path::Path, time::Duration};

use anyhow::{bail, ensure};
use serde::Deserialize;

use crate::{
    programs,
    run::{Command, Executed, stream, with_timeout},
    suites::Budget,
};

/// The system to simulate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum World {
    /// A single Raft group.
    Group,
    /// A cluster of stores with regions and transactions.
    Stores,
    /// A cluster of stores whose transactions often reach a deposed leader.
    StaleLeaders,
    /// A cluster of stores with consumers of change feeds.
    Feeds,
    /// A cluster of stores with serializable transactions.
    Serializable,
    /// A cluster of stores with expiring keys and counters.
    Expiry,
    /// A scheduler with modelled stores.
    Scheduler,
    /// A scheduler group with clients of its etcd API.
    Etcd,
    /// A cluster of stores with idle periods.
    Idle,
}

/// A simulator run that exceeds this timeout is assumed to be stuck. It is long, because the run may
/// get only idle CPU time.
const TIMEOUT: Duration = Duration::from_hours(8);

/// The fields that xtask reads from the simulator's report.
#[derive(Debug, Deserialize)]
struct SeedsReport {
    seeds: u64,
    violations: u64,
    virtual_hours: f64,
}

/// The fields that xtask reads from the report of `sim mutants`.
#[derive(Debug, Deserialize)]
struct MutantsReport {
    caught: u64,
    total: u64,
}

fn simulator(root: &Path, world: World) -> anyhow::Result<Command> {
    let mut command = with_timeout(TIMEOUT, programs::harness(root)?.join("sim"));
    command.args(match world {
        World::Group => None,
        World::Stores | World::StaleLeaders => Some("store"),
        World::Feeds => Some("feed"),
        World::Serializable => Some("serializable"),
        World::Expiry => Some("expiry"),
        World::Scheduler => Some("scheduler"),
        World::Etcd => Some("etcd"),
        World::Idle => Some("idle"),
    });
    Ok(command)
}

/// The fields that xtask reads from the report of `sim bench-schedulers`.
#[derive(Debug, Deserialize)]
struct SchedulersReport {
    regions: u64,
    bytes: f64,
    idle_micros: f64,
    change_micros: f64,
    rests_after: f64,
}

/// Benchmarks a scheduler leader failover in a large simulated cluster.
pub(crate) fn schedulers(root: &Path) -> anyhow::Result<Executed> {
    let mut command = simulator(root, World::Group)?;
    command.args(["bench-schedulers", "-o", "json"]).current_dir(root);
    let report: SchedulersReport = serde_json::from_str(&stream(&mut command)?)?;
    let description = format!(
        "regions; the cluster converged {:.0} s after the scheduler leader crashed; per region: \
         {:.0} bytes of memory, {:.1} us of CPU per idle minute, {:.1} us of CPU for the failover",
        report.rests_after, report.bytes, report.idle_micros, report.change_micros
    );
    Ok(Executed::new(report.regions, description))
}

/// Runs the simulator once for each seed in `budget`, with all fault types enabled.
pub(crate) fn seeds(root: &Path, world: World, budget: Budget) -> anyhow::Result<Executed> {
    let mut command = simulator(root, world)?;
    let from = budget.seed.to_string();
    let count = budget.amount.to_string();
    command.args(["run", "--seeds", &count, "--from", &from, "-o", "json"]);
    if world == World::StaleLeaders {
        command.arg("--stale-leaders");
    }

    let report: SeedsReport = serde_json::from_str(&stream(&mut command)?)?;
    ensure!(
        report.violations == 0,
        "the simulator found {} violations; the output above has the replay command for each",
        report.violations
    );

    let description = format!(
        "seeds starting at {from}, {:.1} simulated hours, no violations",
        report.virtual_hours
    );
    ensure!(report.seeds == budget.amount, "only {} of {count} seeds ran", report.seeds);
    Ok(Executed::new(report.seeds, description))
}

/// Checks that the simulator catches mutants (deliberate bugs). The mutants are enabled one at a
/// time. A mutant counts as caught if some seed fails with the mutant enabled and passes with it
/// disabled.
///
/// Below its full length, the suite tests a sample of the mutants, which the seed selects.
pub(crate) fn mutants(root: &Path, world: World, budget: Budget) -> anyhow::Result<Executed> {
    let sample = (!budget.is_full).then_some(budget.amount);
    let mut command = simulator(root, world)?;
    command.args(["mutants", "-o", "json"]);
    if let Some(count) = sample {
        let first = budget.seed.to_string();
        command.args(["--first", &first, "--count", &count.to_string()]);
    }
    let report: MutantsReport = serde_json::from_str(&stream(&mut command)?)?;
    if report.caught != report.total || sample.is_some_and(|count| report.total != count) {
        bail!("only {} of {} mutants were caught", report.caught, report.total)
    }
    Ok(Executed::new(report.total, "mutants, all caught"))
}
