//! Connects clients to a cluster and waits until the cluster is ready for load.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use testkit::cluster::Cluster;
use tokio::time::{Instant, sleep};

use crate::{
    dial::{Dialer, Tinykv},
    direct::{Direct, Regions},
    kv::CallResult,
};

/// How long a healthy cluster may take to acknowledge a write.
pub(crate) const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of stores in a test cluster.
pub(crate) const STORES: usize = 3;

/// The polling interval while waiting for a condition.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The pause between two attempts of [`retry`], which may each start a process.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The interval between refreshes of the region list from the scheduler.
const REGION_REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the options for a workload client, which abandons an attempt if the store does not
/// respond within two seconds.
pub(crate) fn workload_dialer(seed: u64) -> Dialer {
    Dialer { seed, timeout: Duration::from_secs(10), attempt: Duration::from_secs(2) }
}

/// Returns the options for a probe client. The timeout is short, because a slow write should count
/// as unavailability.
pub(crate) fn probe_dialer(seed: u64) -> Dialer {
    let short = Duration::from_millis(250);
    Dialer { seed, timeout: short, attempt: short }
}

pub(crate) async fn dial_all(
    endpoints: &str,
    seed: u64,
    count: u64,
    dial: fn(u64) -> Dialer,
) -> anyhow::Result<Vec<Tinykv>> {
    let mut clients = Vec::new();
    for number in 0..count {
        let client = dial(seed.wrapping_add(number)).dial(endpoints).await;
        clients.push(client.map_err(|failure| anyhow!("cannot connect: {failure}"))?);
    }
    Ok(clients)
}

pub(crate) async fn dial_stores(cluster: &Cluster, client: &Tinykv) -> anyhow::Result<Vec<Direct>> {
    let known = wait_for(async || {
        let stores = client.stores().await?;
        Ok((stores.len() == cluster.stores().len()).then_some(stores))
    })
    .await
    .context("not all stores have registered with the scheduler")?;
    let mut direct = Vec::new();
    for node_id in cluster.stores() {
        let node = cluster.node(node_id);
        let info = known.iter().find(|store| store.address == node.advertised);
        let info =
            info.with_context(|| format!("{node_id} is not registered with the scheduler"))?;
        direct.push(Direct::new(node_id, info.id.0, &node.addr)?);
    }
    Ok(direct)
}

/// Waits until every region has a leader and [`STORES`] replicas.
pub(crate) async fn wait_for_replication(client: &Tinykv, regions: &Regions) -> anyhow::Result<()> {
    let found = wait_for(async || {
        let found = client.regions().await?;
        let is_done = !found.is_empty()
            && found.iter().all(|info| {
                info.region.peers.len() == STORES
                    && info.leader.is_some()
                    && info.pending.is_empty()
            });
        Ok(is_done.then_some(found))
    })
    .await
    .context("regions are not fully replicated")?;
    regions.set(found.into_iter().map(|info| info.region).collect());
    Ok(())
}

pub(crate) async fn watch_regions(client: Tinykv, regions: Regions) {
    loop {
        sleep(REGION_REFRESH_INTERVAL).await;
        // Keep the last known regions while the scheduler is unavailable.
        if let Ok(found) = client.regions().await {
            regions.set(found.into_iter().map(|info| info.region).collect());
        }
    }
}

/// Polls until the closure returns a value. After [`AVAILABILITY_TIMEOUT`], returns the last error
/// instead.
pub(crate) async fn wait_for<T>(
    mut poll: impl AsyncFnMut() -> CallResult<Option<T>>,
) -> anyhow::Result<T> {
    let started = Instant::now();
    let mut last = "condition not met".to_owned();
    while started.elapsed() < AVAILABILITY_TIMEOUT {
        match poll().await {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => {}
            Err(failure) => last = failure.to_string(),
        }
        sleep(POLL_INTERVAL).await;
    }
    bail!("timed out after {AVAILABILITY_TIMEOUT:?}: {last}")
}

/// Repeats `attempt` until it succeeds. Returns the error of the first attempt that starts after
/// `limit`, so a stall of the whole machine cannot cause a timeout without another attempt.
pub(crate) async fn retry<T>(
    limit: Duration,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        let is_last = started.elapsed() > limit;
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) if is_last => {
                return Err(error.context(format!("timed out after {limit:?}")));
            }
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}
