//! Measures the latency of a watch of 1,000 regions, and the cost of an idle watch of 5,000 regions.

use std::{collections::HashMap, time::Duration};

use anyhow::{Context, bail};
use bench::{
    clock,
    process::{self, ResourceUsage},
};
use client::{Client, Watch, WatchEvent, WatchOptions};
use tokio::time::sleep;
use types::{Bytes, KeyMode};

use super::{Figures, STORES, Setup, figures};
use crate::cluster::Cluster;

/// The pause between the commits that the watch observes.
const COMMIT_PAUSE: Duration = Duration::from_millis(5);

/// The number of distinct region boundaries under the watched prefix.
const BOUNDARIES: u64 = 10_000;

/// How long the watch may take to catch up, or the leaders to stop moving.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) async fn run(setup: &Setup) -> anyhow::Result<Figures> {
    let cluster = setup.cluster(STORES, &["storage.key-mode=txn"]).await?;
    let client = Client::connect([cluster.endpoint()], client::Options::default()).await?;

    split(setup, &cluster, &client, 1_000).await?;
    let latencies = latencies_ms(setup, &client).await?;

    // The baseline comes last, so that leftover work cannot make the watch look cheaper.
    split(setup, &cluster, &client, 5_000).await?;
    let mut watch = open_watch(&client).await?;
    let consume = async {
        while watch.next().await?.is_some() {}
        anyhow::Ok(())
    };
    let watched = tokio::select! {
        cores = idle_cores(setup, &cluster) => cores?,
        Err(error) = consume => return Err(error),
    };
    drop(watch);
    let baseline = idle_cores(setup, &cluster).await?;

    Ok(figures([
        ("watches.p50_ms_1000_regions", Some(latencies[latencies.len() / 2])),
        ("watches.idle_cores", Some(watched - baseline)),
    ]))
}

/// Divides the watched prefix evenly, and lets the new regions settle.
async fn split(
    setup: &Setup,
    cluster: &Cluster,
    client: &Client,
    regions: u64,
) -> anyhow::Result<()> {
    let regions = regions.div_ceil(setup.scale_down);
    let key = |n| Bytes::from(format!("watched/{:04}", n * BOUNDARIES / regions));
    let keys: Vec<_> = (1..regions).map(|n| client.txn_layout().region_key(&key(n))).collect();

    cluster.split(&keys).await?;
    sleep(setup.seconds).await;
    Ok(())
}

async fn open_watch(client: &Client) -> anyhow::Result<Watch> {
    let mut options = WatchOptions::prefix("watched/");
    options.key_mode = Some(KeyMode::Txn);
    Ok(client.watch(options).await?)
}

/// Returns the cores that this process and the cluster use once the leaders have stopped moving.
async fn idle_cores(setup: &Setup, cluster: &Cluster) -> anyhow::Result<f64> {
    let deadline = clock::now() + CATCH_UP_TIMEOUT;
    loop {
        let leaders = cluster.pd().leader_counts().await?;
        sleep(2 * setup.seconds).await;
        if cluster.pd().leader_counts().await? == leaders || clock::now() > deadline {
            break;
        }
    }

    let pids = [cluster.pids(), vec![std::process::id()]].concat();
    let window = 5 * setup.seconds;
    let before = process::usage(&pids);
    sleep(window).await;
    let usage = ResourceUsage::between(before, process::usage(&pids));
    let usage = usage.context("cannot read the CPU times")?;
    Ok(usage.cpu.div_duration_f64(window))
}

/// Returns the sorted times from the start of a commit until a watch delivers it.
async fn latencies_ms(setup: &Setup, client: &Client) -> anyhow::Result<Vec<f64>> {
    let commits = (2 * setup.seconds).div_duration_f64(COMMIT_PAUSE) as usize + 1;
    let mut watch = open_watch(client).await?;

    let write = async {
        let mut sent = Vec::new();
        for n in 0..commits {
            // The prime stride spreads the commits over the regions.
            let key = Bytes::from(format!("watched/{:04}/{n}", n as u64 * 7919 % BOUNDARIES));
            let mut txn = client.txn().begin().await?;
            txn.put(key.clone(), "value").await?;
            sent.push((key, clock::now()));
            txn.commit().await?;
            sleep(COMMIT_PAUSE).await;
        }
        anyhow::Ok(sent)
    };
    let read = async {
        let mut received = HashMap::new();
        let mut last_put = clock::now();
        while received.len() < commits {
            if let Some(WatchEvent::Put { key, .. }) = watch.next().await? {
                last_put = clock::now();
                received.insert(key, last_put);
            } else if clock::now() > last_put + CATCH_UP_TIMEOUT {
                bail!("the watch has missed a commit");
            }
        }
        Ok(received)
    };
    let (sent, received) = tokio::try_join!(write, read)?;

    let mut latencies: Vec<Duration> = sent.iter().map(|(key, at)| received[key] - *at).collect();
    latencies.sort_unstable();
    Ok(latencies.iter().map(|latency| latency.as_secs_f64() * 1e3).collect())
}
