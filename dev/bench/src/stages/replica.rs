//! Measures how fast a region is replicated to a new store, and write latency during the transfer.

use std::time::Duration;

use anyhow::{Context, ensure};
use bench::{args::LoadArgs, clock, keys::KEY_BYTES, workload::Workload};
use serde_json::json;
use types::KeyRange;

use super::{Figures, LARGE_REGIONS, STORES, Setup, figures, mb_per_s};
use crate::{disturbance::Baseline, pd::Pd};

/// How long to wait for the new replica to become a voter.
const MOVE_TIMEOUT: Duration = Duration::from_secs(600);

/// The poll interval while waiting for the new replica.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn run(setup: &Setup) -> anyhow::Result<Figures> {
    let cluster = setup.cluster(STORES + 1, &LARGE_REGIONS).await?;
    let load = setup.load(&format!("--value-size 4096 --keys {}", 262_144 / setup.scale_down));
    let load = LoadArgs { seconds: 3 * setup.seconds, ..load };
    let target = cluster.open(Workload::RawGet, &load).await?;

    let regions = cluster.client().await?.regions(KeyRange::all(), 2).await?;
    ensure!(regions.len() == 1, "the dataset is not in a single region");

    let baseline = Baseline::measure(&target, Workload::RawPut, &load).await?;
    let moving = async {
        tokio::time::sleep(load.warmup).await;
        move_replica(&cluster.pd(), regions[0].region.id.0).await
    };
    let (puts, took) = baseline.measure_during(moving).await?;

    let bytes = load.keys * (KEY_BYTES + load.value_size) as u64;
    Ok(figures([
        ("replica.mb_per_s", Some(mb_per_s(bytes, took))),
        ("replica.p99_ratio", Some(puts.p99_ratio)),
    ]))
}

/// Moves a follower to a store that has no replica of the region. Returns how long the new peer
/// took to catch up and become a voter.
async fn move_replica(pd: &Pd, region: u64) -> anyhow::Result<Duration> {
    let before = pd.region(region).await?;
    let leader = before.leader.unwrap_or_default();
    let follower = before.peers.iter().find(|peer| peer.id != leader.id);
    let from = follower.context("the region has no follower")?.store_id;
    let lacks_replica = |store: &u64| before.peers.iter().all(|peer| peer.store_id != *store);
    let to = pd.stores().await?.into_iter().find(lacks_replica);
    let to = to.context("every store has a replica of the region")?;

    let started = clock::now();
    let name = "transfer-peer";
    let operator =
        json!({ "name": name, "region_id": region, "from_store_id": from, "to_store_id": to });
    pd.add_operator(operator).await?;

    // Wait until the new replica is a voter and has caught up.
    loop {
        let now = pd.region(region).await?;
        let took = clock::now() - started;
        let new = now.peers.iter().find(|peer| peer.store_id == to && !peer.is_learner);
        if new.is_some_and(|new| !now.pending_peers.contains(new)) {
            return Ok(took);
        }
        ensure!(took < MOVE_TIMEOUT, "the new replica has not caught up: {now:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
