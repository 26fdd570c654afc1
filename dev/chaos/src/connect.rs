//! Connects clients to a cluster and waits until the cluster is ready for load.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use tokio::time::{Instant, sleep};

use crate::{
    cluster::Cluster,
    dial::{Tinykv, TinykvDial},
    direct::{Direct, Regions},
    kv::Answer,
};

/// How soon a cluster without faults must acknowledge a write.
pub(crate) const SERVES_WITHIN: Duration = Duration::from_secs(30);

/// How many stores a cluster has.
pub(crate) const STORES: usize = 3;

/// How often something is asked for again while it is not there yet.
pub(crate) const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// How often the scheduler is asked for its regions.
const WATCH_EVERY: Duration = Duration::from_millis(250);

/// A client that gives a write up when its store does not answer for seconds.
pub(crate) fn patient(seed: u64) -> TinykvDial {
    TinykvDial { seed, timeout: Duration::from_secs(10), attempt: Duration::from_secs(2) }
}

/// A client that soon tries again: what it can't write at once is not available.
pub(crate) fn impatient(seed: u64) -> TinykvDial {
    let soon = Duration::from_millis(250);
    TinykvDial { seed, timeout: soon, attempt: soon }
}

pub(crate) async fn dial_all(
    endpoints: &str,
    seed: u64,
    count: u64,
    dial: fn(u64) -> TinykvDial,
) -> anyhow::Result<Vec<Tinykv>> {
    let mut clients = Vec::new();
    for number in 0..count {
        let client = dial(seed.wrapping_add(number)).dial(endpoints).await;
        clients.push(client.map_err(|failure| anyhow!("cannot connect: {failure}"))?);
    }
    Ok(clients)
}

pub(crate) async fn dial_stores(cluster: &Cluster, client: &Tinykv) -> anyhow::Result<Vec<Direct>> {
    let known = until(async || {
        let stores = client.stores().await?;
        Ok((stores.len() == cluster.stores().len()).then_some(stores))
    })
    .await
    .context("the scheduler does not know the stores")?;
    let mut direct = Vec::new();
    for node_id in cluster.stores() {
        let node = cluster.node(node_id);
        let info = known.iter().find(|store| store.address == node.advertised);
        let info = info.with_context(|| format!("the scheduler does not know {node_id}"))?;
        direct.push(Direct::new(node_id, info.id.0, &node.addr)?);
    }
    Ok(direct)
}

/// Waits until every region has a replica on every store.
pub(crate) async fn replicated(client: &Tinykv, regions: &Regions) -> anyhow::Result<()> {
    let found = until(async || {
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
    .context("the regions do not get their replicas")?;
    regions.set(found.into_iter().map(|info| info.region).collect());
    Ok(())
}

pub(crate) async fn watch_regions(client: Tinykv, regions: Regions) {
    loop {
        sleep(WATCH_EVERY).await;
        // Without the scheduler, what was known before is all there is.
        if let Ok(found) = client.regions().await {
            regions.set(found.into_iter().map(|info| info.region).collect());
        }
    }
}

/// Asks again and again, for as long as a cluster may take to serve.
pub(crate) async fn until<T>(mut ask: impl AsyncFnMut() -> Answer<Option<T>>) -> anyhow::Result<T> {
    let begin = Instant::now();
    let mut last = "not yet".to_owned();
    while begin.elapsed() < SERVES_WITHIN {
        match ask().await {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => {}
            Err(failure) => last = failure.to_string(),
        }
        sleep(LOOK_AGAIN).await;
    }
    bail!("after {SERVES_WITHIN:?}: {last}")
}
