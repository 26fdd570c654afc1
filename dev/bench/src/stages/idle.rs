//! Measures the CPU and memory usage of many idle regions, and how soon reads succeed after all
//! stores are killed and restarted.

use std::time::Duration;

use anyhow::{Context, ensure};
use bench::{
    clock,
    keys::Dataset,
    process::{self, ResourceUsage},
    workload::Workload,
};
use futures_util::future::try_join_all;

use super::{Figures, STORES, Setup, figures};
use crate::cluster::Cluster;

const REGIONS: u64 = 10_000;

/// The maximum time to wait for background work to finish after the splits. The scheduler
/// rebalances only a few dozen region leaders per second.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(400);

/// The length of each CPU sample while waiting for the cluster to settle.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(3);

/// The CPU usage, as a fraction of one core, below which the work caused by the splits is
/// considered finished.
const SETTLED_CORES: f64 = 0.1;

/// The number of readers after the restart. They start `STAGGER` apart, because a single reader's
/// exponential backoff would make the measurement too coarse.
const READERS: u64 = 16;
const STAGGER: Duration = Duration::from_millis(30);

/// The resource usage of all stores while idle.
struct Idle {
    regions: usize,
    cores: f64,
    resident_bytes: u64,
}

pub(super) async fn run(setup: &Setup) -> anyhow::Result<Figures> {
    let mut cluster = setup.cluster(STORES, &["storage.key-mode=raw"]).await?;
    let load = setup.load(&format!("--keys {}", REGIONS / setup.scale_down));
    let dataset = Dataset::new(load.keys, load.value_size);

    // Split at every key, and attribute the memory growth to the new replicas.
    let before = settle_and_measure(&cluster, 10 * setup.seconds).await?;
    cluster.split(&Vec::from_iter((1..load.keys).map(|index| dataset.key(index)))).await?;
    let after = settle_and_measure(&cluster, 10 * setup.seconds).await?;
    ensure!(after.regions > before.regions, "the splits have added no region");
    let replicas = (after.regions - before.regions) * STORES;
    let added_kib = (after.resident_bytes as f64 - before.resident_bytes as f64) / 1024.0;

    cluster.open(Workload::RawGet, &load).await?;
    let first_read = first_read_after_kill(&mut cluster, &dataset).await?;

    Ok(figures([
        ("idle.cpu_percent", Some(after.cores * 100.0)),
        ("idle.kib_per_replica", Some(added_kib / replicas as f64)),
        ("idle.first_read_s", Some(first_read.as_secs_f64())),
    ]))
}

/// Waits until CPU usage is low and leader counts are stable, then measures for `length`.
async fn settle_and_measure(cluster: &Cluster, length: Duration) -> anyhow::Result<Idle> {
    let pd = cluster.pd();
    let deadline = clock::now() + SETTLE_TIMEOUT;
    while clock::now() < deadline {
        let leaders = pd.leader_counts().await?;
        let is_busy = measure(cluster, SAMPLE_INTERVAL).await?.cores > SETTLED_CORES;
        if !is_busy && pd.leader_counts().await? == leaders {
            break;
        }
    }
    measure(cluster, length).await
}

async fn measure(cluster: &Cluster, length: Duration) -> anyhow::Result<Idle> {
    let pids = cluster.store_pids();
    let before = process::usage(&pids);
    tokio::time::sleep(length).await;
    let usage = ResourceUsage::between(before, process::usage(&pids));
    let usage = usage.context("cannot read the resource usage of the stores")?;

    Ok(Idle {
        regions: cluster.pd().region_count().await?,
        cores: usage.cpu.div_duration_f64(length),
        resident_bytes: usage.resident_bytes,
    })
}

/// Kills all stores at once, and restarts them. Returns the time until the first read succeeds.
async fn first_read_after_kill(
    cluster: &mut Cluster,
    dataset: &Dataset,
) -> anyhow::Result<Duration> {
    let raw = cluster.client().await?.raw();
    let read = async |reader: u64| {
        let key = dataset.key(reader * dataset.count() / READERS);
        anyhow::Ok(dataset.verify_get(&key, raw.get(key.clone()).await?.as_deref())?)
    };

    // Fetch the routes before the kill, so that only store recovery is measured.
    try_join_all((0..READERS).map(&read)).await?;
    cluster.kill_stores()?;
    let restarted = clock::now();
    cluster.start_stores()?;

    let timed_read = async |reader: u64| {
        tokio::time::sleep(STAGGER * reader as u32).await;
        read(reader).await.map(|()| clock::now() - restarted)
    };
    let times = try_join_all((0..READERS).map(&timed_read)).await?;
    cluster.wait_until_ready().await?;
    Ok(times.into_iter().min().expect("there should be a reader"))
}
