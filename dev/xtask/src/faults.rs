//! Proofs by `chaos`: kills, stops, cuts and full disks against the product as processes.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use anyhow::{Context, ensure};
use serde::{Deserialize, de::DeserializeOwned};

use crate::{
    programs::{self, Engine, Harness},
    run::{Executed, limited, stream},
    sources::seed,
};

/// A store that runs alone, and what happens to it again and again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scenario {
    Kill,
    Pause,
    PowerCut,
    DiskFull,
}

impl Scenario {
    fn name(self) -> &'static str {
        match self {
            Scenario::Kill => "kill",
            Scenario::Pause => "pause",
            Scenario::PowerCut => "power-cut",
            Scenario::DiskFull => "disk-full",
        }
    }
}

/// How long a round may take on a slow machine, start and end of a run included.
const ROUND_LIMIT: Duration = Duration::from_secs(60);

/// The part of the report about one store that counts here.
#[derive(Debug, Deserialize)]
struct StoreReport {
    rounds_executed: u64,
    acknowledged_writes: u64,
    lost: u64,
    skipped: Vec<String>,
}

/// Runs `rounds` of a scenario.
pub(crate) fn store(
    root: &Path,
    scenario: Scenario,
    engine: Engine,
    harness: Harness,
    rounds: u64,
) -> anyhow::Result<Executed> {
    let rounds = u32::try_from(rounds)?;
    let name = format!("{}-{}", scenario.name(), engine.name());
    let mut arguments =
        vec![format!("--one-store={}", scenario.name()), format!("--rounds={rounds}")];
    if engine == Engine::RocksDb {
        arguments.push("--engine=rocksdb".to_owned());
    }
    let limit = ROUND_LIMIT * rounds.max(5);
    let report: StoreReport = chaos(root, engine, harness, &name, &arguments, limit)?;
    let what =
        format!("rounds, {} writes acknowledged, {} lost", report.acknowledged_writes, report.lost);
    let skipped = report.skipped.into_iter().next();
    Ok(Executed { skipped, ..Executed::new(report.rounds_executed, what) })
}

/// The part of the report about a cluster that counts here.
#[derive(Debug, Deserialize)]
struct ClusterReport {
    kills: u64,
    acknowledged_writes: u64,
    lost: u64,
    linearizable: bool,
    transactions: u64,
    lost_commits: u64,
    anomalies: u64,
    unavailable_p50_ms: u64,
    unavailable_p99_ms: u64,
    skipped: Vec<String>,
    nemeses: BTreeMap<String, u64>,
}

/// Faults of every kind against a cluster: stores are killed `kills` times, everything else in proportion, and nothing
/// is left out.
pub(crate) fn cluster(root: &Path, harness: Harness, kills: u64) -> anyhow::Result<Executed> {
    let limit = ROUND_LIMIT * u32::try_from(kills)?.max(15);
    let arguments = [format!("--kills={kills}")];
    let report: ClusterReport =
        chaos(root, Engine::Default, harness, "cluster", &arguments, limit)?;
    let missing: Vec<_> = report
        .nemeses
        .iter()
        .filter(|(name, count)| {
            **count == 0 && !report.skipped.iter().any(|skipped| skipped.starts_with(*name))
        })
        .collect();
    ensure!(kills <= report.kills, "{} of {kills} kills were executed", report.kills);
    ensure!(missing.is_empty(), "never executed: {missing:?}");
    // What needs root may be missing; the rest is a proof without it.
    for why in &report.skipped {
        println!("SKIPPED: {why}");
    }
    let others = report.nemeses.values().sum::<u64>() - report.kills;
    let what = format!(
        "kills, {others} other faults, {} kinds skipped, {} writes acknowledged, {} lost, linearizable: {}, \
         {} transactions committed, {} lost, {} anomalies, unavailable p50 {} ms, p99 {} ms",
        report.skipped.len(),
        report.acknowledged_writes,
        report.lost,
        report.linearizable,
        report.transactions,
        report.lost_commits,
        report.anomalies,
        report.unavailable_p50_ms,
        report.unavailable_p99_ms
    );
    Ok(Executed::new(report.kills, what))
}

/// The part of the report about lost schedulers that counts here.
#[derive(Debug, Deserialize)]
struct LossesReport {
    losses: u64,
    pause_p50_ms: u64,
    pause_p99_ms: u64,
    timestamps: u64,
    ids: u64,
    client_errors: u64,
    nemeses: BTreeMap<String, u64>,
}

/// How long a cluster may be without timestamps after 99 of 100 losses, where nothing else takes the machine's time.
const PAUSE_P99_MAX_MS: u64 = 3000;

/// Of three schedulers the one that leads is lost `losses` times, `every` so often; then members come and go.
pub(crate) fn schedulers(
    root: &Path,
    harness: Harness,
    losses: u64,
    every: Duration,
) -> anyhow::Result<Executed> {
    let limit = (ROUND_LIMIT + every) * u32::try_from(losses)?.max(10);
    let arguments = [format!("--losses={losses}"), format!("--every={}", every.as_secs())];
    let report: LossesReport =
        chaos(root, Engine::Default, harness, "schedulers", &arguments, limit)?;
    ensure!(losses <= report.losses, "{} of {losses} losses were executed", report.losses);
    let changes = ["replace-schedulers", "drain-store"];
    let is_missing = |name: &&str| report.nemeses.get(*name).is_none_or(|count| *count == 0);
    let missing: Vec<_> = changes.into_iter().filter(is_missing).collect();
    ensure!(missing.is_empty(), "never executed: {missing:?}");
    let pause = format!("p50 {} ms, p99 {} ms", report.pause_p50_ms, report.pause_p99_ms);
    ensure!(
        harness == Harness::Tested || report.pause_p99_ms < PAUSE_P99_MAX_MS,
        "without timestamps for {pause}"
    );
    let what = format!(
        "losses of the leading scheduler, all schedulers replaced, a store drained, {} timestamps and {} ids each held \
         against all others, {} errors of clients, without timestamps {pause}",
        report.timestamps, report.ids, report.client_errors
    );
    Ok(Executed::new(report.losses, what))
}

/// Takes a cluster of the first release to this version under load, store by store, and back, and again; `kills` follow.
pub(crate) fn upgrade(root: &Path, harness: Harness, kills: u64) -> anyhow::Result<Executed> {
    let Some(older) = programs::first_release(root)? else {
        let why = "this copy of the repository does not have the first release in its history";
        return Ok(Executed { skipped: Some(why.to_owned()), ..Executed::new(0, "upgrades") });
    };
    let limit = ROUND_LIMIT * u32::try_from(kills)?.max(15);
    let arguments = [format!("--kills={kills}"), format!("--older={}", older.display())];
    let report: ClusterReport =
        chaos(root, Engine::Default, harness, "upgrade", &arguments, limit)?;
    let count = |name: &str| report.nemeses.get(name).copied().unwrap_or_default();
    ensure!(0 < count("raise-level"), "the feature level was not raised");
    let what = format!(
        "exchanges of all programs, {} kills, {} writes acknowledged, {} lost, linearizable: {}, {} transactions committed, \
         {} lost, {} anomalies",
        report.kills,
        report.acknowledged_writes,
        report.lost,
        report.linearizable,
        report.transactions,
        report.lost_commits,
        report.anomalies,
    );
    Ok(Executed::new(count("upgrade") + count("downgrade"), what))
}

/// Runs the harness against the product and returns its report.
fn chaos<R: DeserializeOwned>(
    root: &Path,
    engine: Engine,
    harness: Harness,
    name: &str,
    arguments: &[String],
    limit: Duration,
) -> anyhow::Result<R> {
    let binary = programs::product(root, engine)?;
    let harness = programs::harness(root, harness)?.join("chaos");
    let report_file = programs::target_dir(root)?.join("xtask").join(format!("chaos-{name}.json"));
    let mut command = limited(limit, harness);
    command.args(arguments).arg("--seed").arg(seed(root).to_string());
    command.arg("--binary").arg(binary).arg("--report-file").arg(&report_file);
    // A report of an earlier run must not be taken for this one's.
    let _ = fs::remove_file(&report_file);
    stream(&mut command)?;
    let report = fs::read(&report_file)
        .with_context(|| format!("no report in {}", report_file.display()))?;
    Ok(serde_json::from_slice(&report)?)
}
