//! `tinykv bench competition`: runs the TinyKV course's competition workload against an in-process
//! cluster.
//!
//! The workload uses three stores and sixteen clients. A Raft log is compacted when it exceeds 100
//! entries, and a region splits when it exceeds 300 bytes. Task `j` writes the value `x j y`. The
//! key is the two-digit client number followed by `j` as eight digits. Half of the tasks then read
//! the key back.
//!
//! Each client writes increasing keys, so its last region keeps splitting. A run creates thousands
//! of regions. The score is the throughput in tasks per second.

use std::{
    io::Write,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bench::CompetitionArgs;
use client::{Client, RawClient};
use runtime::{Clock, real::RealClock};
use server::config::ByteSize;
use types::{Bytes, KeyRange, PeerRole, limits};

use super::{CliError, Global, output::Format};
use crate::Cluster;

/// The number of stores in the cluster.
const STORES: usize = 3;

/// The maximum number of regions to fetch when listing them.
const REGIONS_MAX: usize = 1_000_000;

/// The results of a benchmark run.
#[derive(Debug, serde::Serialize)]
struct Report {
    tasks: u64,
    gets: u64,
    seconds: f64,
    tasks_per_second: f64,
    put_p50_ms: f64,
    put_p99_ms: f64,
    regions: usize,
    resident_bytes: u64,
}

/// Runs the competition and prints its score.
pub(super) fn run(global: &Global, args: CompetitionArgs) -> Result<(), CliError> {
    let runtime = crate::runtime(1)?;
    let report = runtime.block_on(run_workload(args))?;
    let mut stdout = std::io::stdout().lock();
    if global.output == Format::Json {
        let json = serde_json::to_string_pretty(&report).unwrap_or_default();
        writeln!(stdout, "{json}")?;
        return Ok(());
    }

    let Report { tasks, gets, seconds, tasks_per_second, put_p50_ms, put_p99_ms, .. } = report;
    writeln!(
        stdout,
        "{tasks} tasks ({gets} gets) in {seconds:.2} s: {tasks_per_second:.0} tasks/s\n\
         put p50 {put_p50_ms:.2} ms, p99 {put_p99_ms:.2} ms\n\
         {} regions, {} MiB resident",
        report.regions,
        report.resident_bytes >> 20,
    )?;
    Ok(())
}

async fn run_workload(args: CompetitionArgs) -> Result<Report, CliError> {
    let dir = tempfile::tempdir()?;
    let cluster = Cluster::builder()
        .data_dir(dir.path())
        .stores(STORES)
        .configure(|config| {
            config.raftstore.raft_log_gc_count_limit = 100;
            config.raftstore.split_region_check_tick_interval = Duration::from_millis(100);
            config.coprocessor.region_max_size = ByteSize(300);
            config.coprocessor.region_split_size = ByteSize(200);
        })
        .start()
        .await?;
    let client = cluster.client().await?;
    wait_until_replicated(&client).await?;

    let clock = Arc::new(RealClock::new());
    let shared = Arc::new(Shared {
        next_task: AtomicU64::new(0),
        tasks: if args.seconds.is_some() { u64::MAX } else { args.tasks },
        deadline: args.seconds.map(|seconds| clock.monotonic() + seconds),
        clock: Arc::clone(&clock),
    });
    let start = clock.monotonic();
    let mut clients = tokio::task::JoinSet::new();
    for number in 0..args.clients {
        clients.spawn(run_client(client.raw(), number, Arc::clone(&shared)));
    }

    let mut gets = 0;
    let mut puts = Vec::new();
    while let Some(stats) = clients.join_next().await {
        let stats = stats.map_err(|error| CliError::new(types::Code::Bug, error.to_string()))??;
        gets += stats.gets;
        puts.extend(stats.puts);
    }
    let seconds = (clock.monotonic() - start).as_secs_f64();

    puts.sort_unstable();
    let percentile_ms = |quantile: f64| {
        let index = ((puts.len() as f64 * quantile) as usize).min(puts.len().saturating_sub(1));
        puts.get(index).map_or(0.0, |latency: &Duration| latency.as_secs_f64() * 1e3)
    };
    let regions = client.regions(KeyRange::all(), REGIONS_MAX).await?.len();
    let report = Report {
        tasks: puts.len() as u64,
        gets,
        seconds,
        tasks_per_second: puts.len() as f64 / seconds,
        put_p50_ms: percentile_ms(0.5),
        put_p99_ms: percentile_ms(0.99),
        regions,
        resident_bytes: server::resident_bytes().unwrap_or(0),
    };

    cluster.shutdown().await?;
    Ok(report)
}

/// State shared by all client tasks.
struct Shared {
    next_task: AtomicU64,
    tasks: u64,
    deadline: Option<Duration>,
    clock: Arc<RealClock>,
}

/// The put latencies and get count of one client.
#[derive(Default)]
struct ClientStats {
    puts: Vec<Duration>,
    gets: u64,
}

async fn run_client(
    raw: RawClient,
    number: u32,
    shared: Arc<Shared>,
) -> Result<ClientStats, CliError> {
    let raw = raw.with_timeout(limits::DRAIN_TIMEOUT);
    let mut stats = ClientStats::default();
    loop {
        let start = shared.clock.monotonic();
        let task = shared.next_task.fetch_add(1, Ordering::Relaxed);
        if task >= shared.tasks || shared.deadline.is_some_and(|deadline| start >= deadline) {
            return Ok(stats);
        }

        let key = Bytes::from(format!("{number:02}{task:08}"));
        raw.put(key.clone(), format!("x {task} y")).await?;
        stats.puts.push(shared.clock.monotonic() - start);

        // Read back every second key. The workload requires reading half of the keys, but does not
        // specify which half.
        if task.is_multiple_of(2) {
            stats.gets += 1;
            if raw.get(key.clone()).await?.is_none() {
                let message =
                    format!("key {} not found after a successful put", types::key::display(&key));
                return Err(CliError::new(types::Code::Bug, message));
            }
        }
    }
}

/// Waits until every region has a voter on every store.
async fn wait_until_replicated(client: &Client) -> Result<(), CliError> {
    loop {
        let regions = client.regions(KeyRange::all(), REGIONS_MAX).await?;
        let is_replicated = |peers: &[types::Peer]| {
            peers.len() == STORES && peers.iter().all(|peer| peer.role == PeerRole::Voter)
        };
        if regions.iter().all(|region| is_replicated(&region.region.peers)) {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
