//! Proofs by the deterministic simulator: seeds, and known bugs that it must see.

use std::{path::Path, process::Command, time::Duration};

use anyhow::{bail, ensure};
use serde::Deserialize;

use crate::{
    programs::{self, BUILD_LIMIT, Harness},
    run::{Executed, limited, stream},
    sources::seed,
};

/// What is simulated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum World {
    /// One Raft group.
    Group,
    /// Stores with regions and transactions.
    Stores,
}

/// Which seeds are run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Seeds {
    /// The first one.
    pub from: u64,
    /// How many.
    pub count: u64,
    /// No seed begins after so many minutes.
    pub minutes: Option<f64>,
}

/// For what is bounded by its seeds: a run that takes longer hangs.
const LIMIT: Duration = Duration::from_secs(20 * 60);

/// The part of the simulator's report that counts here.
#[derive(Debug, Deserialize)]
struct SeedsReport {
    seeds: u64,
    violations: u64,
    virtual_hours: f64,
}

/// The part of the report about mutants that counts here.
#[derive(Debug, Deserialize)]
struct MutantsReport {
    caught: u64,
    total: u64,
}

fn simulator(
    root: &Path,
    world: World,
    harness: Harness,
    limit: Duration,
) -> anyhow::Result<Command> {
    let mut command = limited(limit, programs::harness(root, harness)?.join("sim"));
    if world == World::Stores {
        command.arg("store");
    }
    Ok(command)
}

/// What a large cluster costs its schedulers, as far as it counts here.
#[derive(Debug, Deserialize)]
struct SchedulersReport {
    regions: u64,
    bytes: f64,
    idle_micros: f64,
    change_micros: f64,
    rests_after: f64,
}

/// Has the schedulers of a large cluster lose their leader. Prints what docs/PERFORMANCE.md says of it.
pub(crate) fn schedulers(root: &Path) -> anyhow::Result<Executed> {
    // It builds itself once more, without marks.
    let mut command = simulator(root, World::Group, Harness::Fast, BUILD_LIMIT)?;
    command.args(["bench-schedulers", "-o", "json"]).current_dir(root);
    let report: SchedulersReport = serde_json::from_str(&stream(&mut command)?)?;
    let what = format!(
        "regions: all in order {:.0} s after the loss of the scheduler that led; {:.0} bytes, {:.1} us a minute and {:.1} us \
         for the change each",
        report.rests_after, report.bytes, report.idle_micros, report.change_micros
    );
    Ok(Executed::new(report.regions, what))
}

/// Runs seeds under every fault.
pub(crate) fn seeds(
    root: &Path,
    world: World,
    harness: Harness,
    seeds: Seeds,
) -> anyhow::Result<Executed> {
    let minutes = seeds.minutes.map(|minutes| Duration::from_secs_f64(60.0 * minutes));
    let by_count = if harness == Harness::Fast { 24 * LIMIT } else { LIMIT };
    let limit = minutes.map_or(by_count, |minutes| minutes + LIMIT);
    let mut command = simulator(root, world, harness, limit)?;
    let (from, count) = (seeds.from.to_string(), seeds.count.to_string());
    command.args(["run", "--seeds", &count, "--from", &from, "-o", "json"]);
    if let Some(minutes) = seeds.minutes {
        command.args(["--minutes", &minutes.to_string()]);
    }
    let report: SeedsReport = serde_json::from_str(&stream(&mut command)?)?;
    ensure!(
        report.violations == 0,
        "{} violations; each was printed with what replays it",
        report.violations
    );
    let what =
        format!("seeds from {from}, {:.1} virtual hours, no violation", report.virtual_hours);
    let late = seeds.count.saturating_sub(report.seeds);
    let skipped = (0 < late).then(|| format!("there was no time for {late} more"));
    Ok(Executed { skipped, ..Executed::new(report.seeds, what) })
}

/// Switches known bugs on, one after the other: each must be caught by a seed that holds without it. With `some`, only so
/// many, other ones with each tree.
pub(crate) fn mutants(root: &Path, world: World, some: Option<u64>) -> anyhow::Result<Executed> {
    let mut command = simulator(root, world, Harness::Fast, 6 * LIMIT)?;
    command.args(["mutants", "-o", "json"]);
    if let Some(count) = some {
        let first = (seed(root) >> 16).to_string();
        command.args(["--first", &first, "--count", &count.to_string()]);
    }
    let report: MutantsReport = serde_json::from_str(&stream(&mut command)?)?;
    if report.caught != report.total || some.is_some_and(|count| report.total != count) {
        bail!("{} mutants of {} were caught", report.caught, report.total)
    }
    Ok(Executed::new(report.total, "mutants, all of them caught"))
}
