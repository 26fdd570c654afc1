//! How fast a region comes to a store that has none of it, and what writers notice meanwhile.

use std::{fmt, time::Duration};

use clap::Args;
use serde::Serialize;
use serde_json::json;

use super::{
    disturbance::{Disturbance, open_loaded, while_disturbed},
    pd::Pd,
};
use crate::{
    error::Error,
    generator::{
        args::LoadArgs,
        clock,
        keys::KEY_BYTES,
        report::print,
        target::{Target, tikv::TikvTarget},
        workload::Workload,
    },
};

/// How long a replica may take.
const PATIENCE: Duration = Duration::from_secs(600);

/// How often it is looked at.
const PAUSE: Duration = Duration::from_millis(20);

/// Arguments of `bench replica`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ReplicaArgs {
    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

/// The report of `bench replica`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ReplicaReport {
    #[serde(flatten)]
    pub(crate) disturbance: Disturbance,
    /// Keys and values of the region.
    pub(crate) bytes: u64,
    /// From the order to the vote of the new replica.
    pub(crate) replica_seconds: f64,
    /// The region's bytes by that time, in millions.
    pub(crate) mb_per_s: f64,
}

/// `tinykv bench replica`.
pub(crate) async fn run(args: ReplicaArgs, endpoints: &[String], json: bool) -> Result<(), Error> {
    let target = open_loaded(&args.load, endpoints).await?;
    let pd = Pd::new(&endpoints[0], &args.load.security);
    print(&measure_replica(&target, &pd, &args.load).await?, json)
}

/// Moves a replica of the region that has all keys to a store that has none, during the second window.
///
/// # Errors
/// The keys are in several regions; every store has a replica; the scheduler refuses.
pub(crate) async fn measure_replica(
    target: &TikvTarget,
    pd: &Pd,
    load: &LoadArgs,
) -> Result<ReplicaReport, Error> {
    let dataset = target.dataset();
    let count = target.routes().count();
    if count != 1 {
        let message = format!(
            "the keys are in {count} regions: raise coprocessor.region-max-size and region-max-keys of the stores"
        );
        return Err(Error::Usage(message));
    }
    let route = target.routes().find(&dataset.key(0));
    let region = route.map_or(0, |route| route.context.region_id);
    let bytes = dataset.count() * (KEY_BYTES + dataset.value_bytes()) as u64;
    let moving = async {
        tokio::time::sleep(load.warmup).await;
        move_replica(pd, region).await
    };
    let (disturbance, took) = while_disturbed(target, Workload::RawPut, load, moving).await?;
    let replica_seconds = took.as_secs_f64();
    let mb_per_s = bytes as f64 / 1e6 / replica_seconds;
    Ok(ReplicaReport { disturbance, bytes, replica_seconds, mb_per_s })
}

/// Moves a follower's replica; returns how long it took until the new one votes.
async fn move_replica(pd: &Pd, region: u64) -> Result<Duration, Error> {
    let before = pd.region(region).await?;
    let leader = before.leader.unwrap_or_default();
    let from = before.peers.iter().find(|peer| peer.id != leader.id);
    let has_none = |store: &u64| before.peers.iter().all(|peer| peer.store_id != *store);
    let to = pd.stores().await?.into_iter().find(has_none);
    let (Some(from), Some(to)) = (from, to) else {
        let message = "a replica needs somewhere to go: a store more than replicas";
        return Err(Error::Usage(message.to_owned()));
    };
    let began = clock::now();
    let (from, name) = (from.store_id, "transfer-peer");
    let operator =
        json!({ "name": name, "region_id": region, "from_store_id": from, "to_store_id": to });
    pd.operate(&operator).await?;
    loop {
        let now = pd.region(region).await?;
        let new = now.peers.iter().find(|peer| peer.store_id == to && !peer.is_learner);
        if new.is_some_and(|new| !now.pending_peers.contains(new)) {
            return Ok(clock::now() - began);
        }
        if PATIENCE < clock::now() - began {
            let (program, seconds) = ("the new replica", PATIENCE.as_secs());
            return Err(Error::NotReady { program, seconds, reason: format!("{now:?}") });
        }
        tokio::time::sleep(PAUSE).await;
    }
}

impl fmt::Display for ReplicaReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}\n  new replica  {:.0} MB in {:.2} s: {:.0} MB/s",
            self.disturbance,
            self.bytes as f64 / 1e6,
            self.replica_seconds,
            self.mb_per_s
        )
    }
}
