//! Measures put throughput a minute after one of three stores turns slow or full, relative to the
//! healthy cluster.
//!
//! The cluster has default settings and no proxies. The load comes from `tinykv bench`, and also
//! runs during that minute. The measurement needs no recent feature, so it can compare releases.

use std::{fmt, path::PathBuf, time::Duration};

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use testkit::cluster::{Cluster, ClusterLaunch, NodeId};
use tokio::time::sleep;

use crate::{
    admin::Admin,
    connect::{STORES, retry, wait_for, wait_for_replication, workload_dialer},
    dial::Tinykv,
    direct::Regions,
    disk::FileSystem,
    disks::Disks,
    fsync_delay::{self, Files},
    sick::{NEARLY_FULL_BYTES, REACTION_TIMEOUT},
};

/// The number of regions. Each store leads a third of them.
const REGIONS: usize = 12;

/// The default number of keys of `tinykv bench`.
const BENCHMARK_KEYS: usize = 100_000;

/// The size of each store's disk in MiB, if the fault needs loop disks.
const DISK_MIB: u64 = 4096;

/// The time that each fsync of the slow store takes.
const FSYNC_DELAY: Duration = Duration::from_millis(250);

/// How often the harness takes the space that the full store has freed.
const REFILL_INTERVAL: Duration = Duration::from_secs(1);

/// The benchmarks before and after the fault.
const HEALTHY_BENCHMARK: &str = "bench raw-put --keep --warmup 10 --seconds 20";
const SICK_BENCHMARK: &str = "bench raw-put --keep --warmup 60 --seconds 20";

const SICK_STORE: NodeId = NodeId::Store(1);

/// The fault of the sick store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Fault {
    /// Each fsync takes 250 ms.
    Slow,
    /// The disk has 40 MiB of free space. Needs root and loop devices.
    Full,
}

/// The result of a measurement.
#[derive(Debug, Serialize)]
pub struct Throughput {
    healthy: Window,
    sick: Window,
    /// The throughput with the sick store, relative to the healthy cluster.
    ratio: f64,
    /// A message for each node that exited.
    exits: Vec<String>,
}

/// The fields of a `tinykv bench` report.
#[derive(Debug, Deserialize, Serialize)]
struct Window {
    ops_per_s: f64,
    p99_us: u64,
    errors: u64,
}

/// Starts a cluster of `binary` in `dir`, and measures it without and with `fault`.
///
/// # Errors
/// Returns an error if the cluster, the fault or a benchmark cannot be started.
pub async fn measure(
    fault: Fault,
    binary: PathBuf,
    dir: PathBuf,
    settings: Vec<String>,
) -> anyhow::Result<Throughput> {
    // The disks are declared first, so that they outlive the processes.
    let mut disks = None;
    let mut cluster = Cluster::new(ClusterLaunch {
        stores: STORES,
        settings,
        ..ClusterLaunch::new(&binary, &dir, &[])
    })?;
    match fault {
        Fault::Slow => {
            cluster.ignore_disk_usage();
            fsync_delay::install(&mut cluster)?;
        }
        Fault::Full => {
            let created = Disks::create(&mut cluster, FileSystem::Ext4, DISK_MIB);
            disks = Some(created.map_err(|reason| anyhow!(reason))?);
        }
    }
    start(&mut cluster).await?;

    let admin = Admin::of(&cluster);
    let healthy: Window = admin.json(HEALTHY_BENCHMARK).await?;
    ensure!(healthy.errors == 0, "{} requests failed before the fault", healthy.errors);

    let injection = async {
        let Some(disks) = &mut disks else {
            fsync_delay::set(&mut cluster, SICK_STORE, Files::All, FSYNC_DELAY)?;
            return std::future::pending().await;
        };
        loop {
            disks.leave_free(SICK_STORE, NEARLY_FULL_BYTES)?;
            sleep(REFILL_INTERVAL).await;
        }
    };
    let sick: Window = tokio::select! {
        window = admin.json(SICK_BENCHMARK) => window,
        error = injection => error,
    }?;

    let ratio = sick.ops_per_s / healthy.ops_per_s;
    Ok(Throughput { healthy, sick, ratio, exits: cluster.reap_unexpected_exits().await? })
}

/// Starts the nodes, splits the benchmark's keys, and gives each store a third of the leaders.
async fn start(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.start_and_wait(&cluster.node_ids()).await?;
    let client = workload_dialer(0).dial(&cluster.endpoints()).await?;
    wait_for_replication(&client, &Regions::default()).await?;

    // The first write chooses the key mode, which decides how the split keys are encoded.
    let key = |part: usize| format!("tinykv-bench:{:027}", part * BENCHMARK_KEYS / REGIONS).into();
    let keys: Vec<Bytes> = (1..REGIONS).map(key).collect();
    wait_for(async || {
        client.put_all(keys.clone(), "value".into()).await?;
        Ok(client.split(&keys).await?.then_some(()))
    })
    .await?;

    let admin = Admin::of(cluster);
    retry(REACTION_TIMEOUT, async || spread_leaders(&admin, &client).await).await
}

/// Requests the transfers that spread the leaders evenly. Fails if any transfer was necessary.
async fn spread_leaders(admin: &Admin, client: &Tinykv) -> anyhow::Result<()> {
    let regions = client.regions().await?;
    ensure!(regions.len() >= REGIONS, "only {} regions exist", regions.len());

    let stores = client.stores().await?;
    let mut misplaced = 0;
    for (info, store) in regions.iter().zip(stores.iter().cycle()) {
        if info.leader != Some(store.id) {
            admin.transfer_leader(info.region.id, store.id.0).await?;
            misplaced += 1;
        }
    }
    ensure!(misplaced == 0, "{misplaced} leaders have not moved");
    Ok(())
}

impl fmt::Display for Throughput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for exit in &self.exits {
            writeln!(f, "{exit}")?;
        }
        for (name, window) in [("healthy", &self.healthy), ("one sick store", &self.sick)] {
            let Window { ops_per_s, p99_us, errors } = window;
            let p99_ms = *p99_us as f64 / 1e3;
            writeln!(f, "{name}: {ops_per_s:.0} puts/s, p99 {p99_ms:.1} ms, {errors} errors")?;
        }
        writeln!(f, "relative throughput: {:.2}", self.ratio)
    }
}
