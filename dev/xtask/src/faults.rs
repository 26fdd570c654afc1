//! Test steps that run the `chaos` harness, which injects kills, pauses, partitions and disk faults
//! into real processes. As in Jepsen, each type of fault is called a *nemesis*.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use anyhow::{Context, ensure};
use serde::{Deserialize, de::DeserializeOwned};

use crate::{
    programs::{self, Profile},
    run::{Executed, stream, with_timeout},
    suites::Budget,
};

/// The type of fault to inject repeatedly into a single store.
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

/// The time allowed for one round of fault injection. A chaos run's timeout is a multiple of this
/// value. The value is generous, to allow for slow machines and for the run's setup and teardown.
const ROUND_TIMEOUT: Duration = Duration::from_secs(60);

/// The fields that xtask reads from the `chaos` report after a single-store run.
#[derive(Debug, Default, Deserialize)]
struct StoreReport {
    rounds_executed: u64,
    acknowledged_writes: u64,
    lost: u64,
    skipped: Vec<String>,
}

/// Runs a single store under load, and injects the fault `scenario` into it once per round.
pub(crate) fn store(root: &Path, scenario: Scenario, budget: Budget) -> anyhow::Result<Executed> {
    let file_systems: &[&str] =
        if scenario == Scenario::DiskFull { &["ext4", "xfs"] } else { &["ext4"] };
    let rounds = u32::try_from(budget.amount.div_ceil(file_systems.len() as u64))?;
    let limit = ROUND_TIMEOUT * rounds.max(5);

    let mut total = StoreReport::default();
    for file_system in file_systems {
        let mut name = scenario.name().to_owned();
        if file_systems.len() > 1 {
            name += &format!("-{file_system}");
        }
        let arguments = [
            format!("--one-store={}", scenario.name()),
            format!("--rounds={rounds}"),
            format!("--file-system={file_system}"),
        ];

        let report: StoreReport = chaos(root, budget.seed, &name, &arguments, limit)?;
        total.rounds_executed += report.rounds_executed;
        total.acknowledged_writes += report.acknowledged_writes;
        total.lost += report.lost;
        total.skipped.extend(report.skipped);
    }

    let description =
        format!("rounds, {} writes acknowledged, {} lost", total.acknowledged_writes, total.lost);
    Ok(Executed::new(total.rounds_executed, description).with_skips(&total.skipped))
}

/// The fields that xtask reads from the `chaos` report after a cluster run.
#[derive(Debug, Deserialize)]
struct ClusterReport {
    kills: u64,
    acknowledged_writes: u64,
    lost: u64,
    linearizable: bool,
    transactions: u64,
    lost_commits: u64,
    anomalies: u64,
    raw_merges: u64,
    txn_merges: u64,
    unavailable_p50_ms: u64,
    unavailable_p99_ms: u64,
    skipped: Vec<String>,
    nemeses: BTreeMap<String, u64>,
}

/// The smallest number of store kills with which [`cluster`] passes. The harness derives the counts
/// of all other faults from this number. With fewer kills, it would never kill all stores at once.
pub(crate) const CLUSTER_KILLS_MIN: u64 = 8;

/// Runs a cluster under load and injects every type of fault. The budget sets the number of store
/// kills, and the other faults scale with that number. Fails if any fault type was neither
/// injected nor reported as skipped.
pub(crate) fn cluster(root: &Path, budget: Budget) -> anyhow::Result<Executed> {
    cluster_with(root, budget, None)
}

/// Like [`cluster`], with a further flag for the harness.
pub(crate) fn cluster_with(
    root: &Path,
    budget: Budget,
    flag: Option<&str>,
) -> anyhow::Result<Executed> {
    let kills = budget.amount;
    let limit = ROUND_TIMEOUT * u32::try_from(kills)?.max(15);
    let mut arguments = vec![format!("--kills={kills}")];
    arguments.extend(flag.map(str::to_owned));
    let report: ClusterReport = chaos(root, budget.seed, "cluster", &arguments, limit)?;

    let missing: Vec<_> = report
        .nemeses
        .iter()
        .filter(|(name, count)| {
            **count == 0 && !report.skipped.iter().any(|skipped| skipped.starts_with(*name))
        })
        .collect();
    ensure!(report.kills >= kills, "only {} of {kills} kills were executed", report.kills);
    ensure!(missing.is_empty(), "these fault types were never injected: {missing:?}");

    let others = report.nemeses.values().sum::<u64>() - report.kills;
    let description = format!(
        "kills, {others} other faults, {} region merges, {} writes \
         acknowledged, {} lost, linearizable: {}, {} transactions committed, {} lost, {} \
         anomalies, unavailable for {} ms at p50 and {} ms at p99",
        report.raw_merges + report.txn_merges,
        report.acknowledged_writes,
        report.lost,
        report.linearizable,
        report.transactions,
        report.lost_commits,
        report.anomalies,
        report.unavailable_p50_ms,
        report.unavailable_p99_ms
    );
    Ok(Executed::new(report.kills, description).with_skips(&report.skipped))
}

/// The fields that xtask reads from the `chaos` report after a scheduler failover run.
#[derive(Debug, Deserialize)]
struct SchedulerReport {
    losses: u64,
    pause_p50_ms: u64,
    pause_p99_ms: u64,
    timestamps: u64,
    ids: u64,
    client_errors: u64,
    skipped: Vec<String>,
    nemeses: BTreeMap<String, u64>,
}

/// The limit on p99 TSO downtime after the scheduler leader fails, in milliseconds. The limit
/// assumes that nothing else is running on the machine. It is enforced only with release builds.
const PAUSE_P99_MAX_MS: u64 = 3000;

/// Tests scheduler failover with three scheduler members. Injects faults into the scheduler
/// leader. Then replaces all scheduler members and decommissions a store.
pub(crate) fn schedulers(root: &Path, budget: Budget) -> anyhow::Result<Executed> {
    let losses = budget.amount;
    let interval = Duration::from_secs(if Profile::selected() == Profile::Quick { 6 } else { 20 });
    let limit = (ROUND_TIMEOUT + interval) * u32::try_from(losses)?.max(10);
    let arguments = [format!("--losses={losses}"), format!("--every={}", interval.as_secs())];
    let report: SchedulerReport = chaos(root, budget.seed, "schedulers", &arguments, limit)?;

    ensure!(
        report.losses >= losses,
        "only {} of {losses} scheduler leader faults were injected",
        report.losses
    );
    let changes = ["replace-schedulers", "drain-store"];
    let is_missing = |name: &&str| report.nemeses.get(*name).is_none_or(|count| *count == 0);
    let missing: Vec<_> = changes.into_iter().filter(is_missing).collect();
    ensure!(missing.is_empty(), "these fault types were never injected: {missing:?}");
    let pause = format!("p50 {} ms, p99 {} ms", report.pause_p50_ms, report.pause_p99_ms);
    ensure!(
        Profile::selected() == Profile::Quick || report.pause_p99_ms < PAUSE_P99_MAX_MS,
        "the TSO was unavailable for too long: {pause}"
    );

    let description = format!(
        "scheduler leader faults, all scheduler members replaced, a store decommissioned, {} \
         timestamps and {} IDs checked for uniqueness, {} client errors, TSO downtime {pause}",
        report.timestamps, report.ids, report.client_errors
    );
    Ok(Executed::new(report.losses, description).with_skips(&report.skipped))
}

/// Tests rolling upgrades under load. Starts a cluster on the release `commit`, upgrades it to
/// the current build, downgrades it, and upgrades it again. Then injects faults into the upgraded
/// cluster. The budget sets the number of store kills among these faults.
pub(crate) fn upgrade(root: &Path, commit: &str, budget: Budget) -> anyhow::Result<Executed> {
    let kills = budget.amount;
    let older = programs::release(root, commit)?;
    let limit = ROUND_TIMEOUT * u32::try_from(kills)?.max(15);
    let arguments = [format!("--kills={kills}"), format!("--older={}", older.display())];
    let report: ClusterReport = chaos(root, budget.seed, "upgrade", &arguments, limit)?;
    let count = |name: &str| report.nemeses.get(name).copied().unwrap_or_default();
    ensure!(count("raise-level") > 0, "the feature level was not raised");

    let description = format!(
        "rolling upgrades and downgrades, {} kills, {} region merges, {} writes acknowledged, {} \
         lost, linearizable: {}, {} transactions committed, {} lost, {} anomalies",
        report.kills,
        report.raw_merges + report.txn_merges,
        report.acknowledged_writes,
        report.lost,
        report.linearizable,
        report.transactions,
        report.lost_commits,
        report.anomalies,
    );
    Ok(Executed::new(count("upgrade") + count("downgrade"), description)
        .with_skips(&report.skipped))
}

/// The fields that xtask reads from the `chaos` report after a run that empties regions.
#[derive(Debug, Deserialize)]
struct EmptiedReport {
    raw_merges: u64,
    merged_after_ms: u64,
    latency_max_ms: u64,
    client_errors: u64,
}

/// The number of regions that [`emptied_regions`] empties.
const EMPTIED_REGIONS: u32 = 1000;

/// The time within which [`EMPTIED_REGIONS`] must merge on an otherwise idle machine.
const MERGE_TIME_MAX: Duration = Duration::from_secs(5 * 60);

/// Empties many regions of a cluster under load. They must merge into a handful in time, and no
/// request may fail.
pub(crate) fn emptied_regions(root: &Path, budget: Budget) -> anyhow::Result<Executed> {
    let arguments = [format!("--emptied-regions={EMPTIED_REGIONS}")];
    let report: EmptiedReport =
        chaos(root, budget.seed, "emptied", &arguments, 6 * MERGE_TIME_MAX)?;
    let elapsed = Duration::from_millis(report.merged_after_ms);
    ensure!(elapsed <= MERGE_TIME_MAX, "the merges took {elapsed:?}, more than {MERGE_TIME_MAX:?}");
    let description = format!(
        "merges of {EMPTIED_REGIONS} emptied regions in {} s, {} failed requests, longest request \
         {} ms",
        elapsed.as_secs(),
        report.client_errors,
        report.latency_max_ms
    );
    Ok(Executed::new(report.raw_merges, description))
}

/// The fields that xtask reads from the `chaos` report after a run with lasting faults.
#[derive(Debug, Deserialize)]
struct SickStoresReport {
    rounds_executed: u64,
    moves: u64,
    acknowledged_writes: u64,
    transactions: u64,
    skipped: Vec<String>,
}

/// Injects lasting faults into a cluster under load. Every region must keep serving.
pub(crate) fn sick_stores(root: &Path, budget: Budget) -> anyhow::Result<Executed> {
    let faults = budget.amount;
    let limit = 5 * ROUND_TIMEOUT * u32::try_from(faults)?.max(5);
    let arguments = [format!("--sick-stores={faults}")];
    let report: SickStoresReport = chaos(root, budget.seed, "sick-stores", &arguments, limit)?;
    let description = format!(
        "lasting faults, {} replica moves, {} writes acknowledged, {} \
         transactions committed",
        report.moves, report.acknowledged_writes, report.transactions
    );
    Ok(Executed::new(report.rounds_executed, description).with_skips(&report.skipped))
}

/// Judges `tinykv status` for some minutes without faults, and then in as many long outages.
pub(crate) fn health(root: &Path, budget: Budget) -> anyhow::Result<Executed> {
    let rounds = budget.amount;
    let limit = 5 * ROUND_TIMEOUT * u32::try_from(rounds)?.max(2);
    let arguments = [format!("--fault-free={rounds}"), format!("--outages={rounds}")];
    let report: ClusterReport = chaos(root, budget.seed, "health", &arguments, limit)?;
    Ok(Executed::new(report.nemeses.get("outage").copied().unwrap_or(0), "outages")
        .with_skips(&report.skipped))
}

/// The fields that xtask reads from the `chaos` report after the drills.
#[derive(Debug, Deserialize)]
struct DrillsReport {
    passed: BTreeMap<String, String>,
}

/// Carries out the manual's recovery procedures, also from damaged states and with interruptions.
pub(crate) fn drills(root: &Path, budget: Budget) -> anyhow::Result<Executed> {
    let arguments = ["--drills".to_owned()];
    let report: DrillsReport = chaos(root, budget.seed, "drills", &arguments, 60 * ROUND_TIMEOUT)?;
    let objections = report.passed.values().filter(|outcome| *outcome != "completed").count();
    let description = format!("drills, {objections} with a rejected command or a warning");
    Ok(Executed::new(report.passed.len() as u64, description))
}

/// Runs the `chaos` binary against tinykv, and returns its JSON report.
fn chaos<R: DeserializeOwned>(
    root: &Path,
    seed: u64,
    name: &str,
    arguments: &[String],
    limit: Duration,
) -> anyhow::Result<R> {
    let binary = programs::build_tinykv(root)?;
    let harness = programs::harness(root)?.join("chaos");
    let report_file = programs::target_dir(root)?.join("xtask").join(format!("chaos-{name}.json"));
    let mut command = with_timeout(limit, harness);
    command.args(arguments).arg("--seed").arg(seed.to_string());
    command.arg("--binary").arg(binary).arg("--report-file").arg(&report_file);
    // Remove the previous report, so that it cannot be mistaken for the result of this run.
    let _ = fs::remove_file(&report_file);
    stream(&mut command)?;
    let report = fs::read(&report_file)
        .with_context(|| format!("cannot read the chaos report {}", report_file.display()))?;
    Ok(serde_json::from_slice(&report)?)
}
