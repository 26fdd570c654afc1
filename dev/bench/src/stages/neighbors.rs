//! Measures one client's latency while other clients (the neighbors) send maximum-size requests,
//! and checks that the store survives.
//!
//! The client sends gets and puts at a steady rate. The neighbors send every kind of request back
//! to back. They run on a separate thread at the lowest priority, so that their client-side CPU
//! usage is not mistaken for load on the store.

mod kinds;

use std::{
    collections::{BTreeMap, VecDeque},
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use bench::{OpError, args::LoadArgs, clock, process, workload::Workload};
use futures_util::future::join_all;
use tokio::sync::oneshot;

use self::kinds::{Kind, Neighbor};
use super::{Figures, LARGE_REGIONS, MIB, Setup, figures};
use crate::disturbance::Baseline;

const NEIGHBORS: usize = 64;

/// The timeout for a neighbor's request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The delay after a neighbor's request fails.
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) async fn run(setup: &Setup) -> anyhow::Result<Figures> {
    // Every request has to fit in one region, so regions must not split by size.
    let mut settings = vec!["storage.api=v2", "replication.max-replicas=1", "memory.limit=1GiB"];
    settings.extend(LARGE_REGIONS);
    let cluster = setup.cluster(1, &settings).await?;
    let pids = cluster.store_pids();

    // The rate is low enough to add no significant load.
    let load = LoadArgs { seconds: 3 * setup.seconds, ..setup.load("--rate 100") };
    let target = cluster.open(Workload::RawGet, &load).await?;

    // Measure the get and put baselines before any neighbor runs, because the store keeps
    // compacting the neighbors' writes long after the neighbors stop.
    let gets = Baseline::measure(&target, Workload::RawGet, &load).await?;
    let puts = Baseline::measure(&target, Workload::RawPut, &load).await?;

    let endpoint = cluster.endpoint();
    Neighbor::connect(&endpoint, 1).await?[0].load_shared_data().await?;
    reset_peak_memory(pids[0])?;

    let length = load.warmup + load.seconds;
    let (gets, ()) = gets.measure_during(run_neighbors(endpoint.clone(), length)).await?;
    let (puts, ()) = puts.measure_during(run_neighbors(endpoint, length)).await?;
    let peak_bytes = process::peak_bytes(&pids).context("the store has exited")?;

    Ok(figures([
        ("neighbors.gets_p99_ms", Some(gets.p99_ms)),
        ("neighbors.puts_p99_ms", Some(puts.p99_ms)),
        ("neighbors.peak_mib", Some(peak_bytes as f64 / MIB)),
    ]))
}

fn reset_peak_memory(pid: u32) -> anyhow::Result<()> {
    /// The command that resets the peak RSS. See `/proc/pid/clear_refs` in proc(5).
    const PEAK: &str = "5";
    fs::write(format!("/proc/{pid}/clear_refs"), PEAK).context("cannot reset the peak memory")
}

/// Runs the neighbors on their own thread for `length`.
async fn run_neighbors(endpoint: String, length: Duration) -> anyhow::Result<()> {
    let (sender, receiver) = oneshot::channel();
    runtime::task::spawn("neighbors", move || {
        // If the priority cannot be lowered, run at normal priority. Outside Linux, the call would
        // apply to the whole process.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::setpriority_process(None, 19);

        // The receiver is gone only if the benchmark was interrupted.
        let _ = sender.send(bench::block_on(send_requests(&endpoint, length)));
    })?;
    receiver.await.context("the neighbors' thread panicked")?
}

/// Runs all neighbors, and logs the outcomes of their requests.
async fn send_requests(endpoint: &str, length: Duration) -> anyhow::Result<()> {
    let end = clock::now() + length;
    let neighbors = Neighbor::connect(endpoint, NEIGHBORS).await?;
    let outcomes = join_all(neighbors.iter().map(|neighbor| send_until(neighbor, end))).await;

    let mut results = BTreeMap::<Kind, Vec<_>>::new();
    for (kind, result) in outcomes.into_iter().flatten() {
        results.entry(kind).or_default().push(result);
    }

    // On a busy machine, this thread can starve. The window has then had no neighbors.
    ensure!(results.len() == Kind::ALL.len(), "the neighbors had too little CPU time");
    for (kind, results) in results {
        let errors = Vec::from_iter(results.iter().filter_map(|result| result.as_ref().err()));
        let first = errors.first().map_or_else(String::new, |error| format!(" ({error})"));
        eprintln!("{kind:?}: {} requests, {} failed{first}", results.len(), errors.len());
    }
    Ok(())
}

/// Sends the kinds of request in turn, until `end`.
async fn send_until(neighbor: &Neighbor, end: Instant) -> Vec<(Kind, Result<(), OpError>)> {
    // Splits are permanent, so only one neighbor sends them, and only once.
    let is_allowed = |kind: &Kind| neighbor.number == 0 || *kind != Kind::SplitRegion;
    let mut kinds: VecDeque<Kind> = Kind::ALL.into_iter().filter(is_allowed).collect();

    // Start each neighbor with a different kind, so that all kinds are always in flight.
    kinds.rotate_left(neighbor.number % kinds.len());

    let mut outcomes = Vec::new();
    while clock::now() < end
        && let Some(kind) = kinds.pop_front()
    {
        let result = tokio::time::timeout(REQUEST_TIMEOUT, neighbor.send(kind)).await;
        let result = result.unwrap_or(Err(OpError::Unanswered));
        if result.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        outcomes.push((kind, result));
        if kind != Kind::SplitRegion {
            kinds.push_back(kind);
        }
    }
    outcomes
}
