//! Measures how fast a region is replicated to a new store, and write latency during the transfer.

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

/// How long to wait for the new replica to become a voter.
const MOVE_TIMEOUT: Duration = Duration::from_secs(600);

/// The poll interval while waiting for the new replica.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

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
    /// The total size of the region's keys and values.
    pub(crate) bytes: u64,
    /// The time from submitting the operator until the new replica has caught up and become a
    /// voter.
    pub(crate) replica_seconds: f64,
    /// The transfer throughput in MB/s (10^6 bytes per second).
    pub(crate) mb_per_s: f64,
}

/// Runs `tinykv bench replica`.
pub(crate) async fn run(args: ReplicaArgs, endpoints: &[String], json: bool) -> Result<(), Error> {
    let target = open_loaded(&args.load, endpoints).await?;
    let pd = Pd::new(&endpoints[0], &args.load.security);
    print(&measure_replica(&target, &pd, &args.load).await?, json)
}

/// Measures writes in a baseline window, and then while one replica of the dataset's region moves
/// to another store.
///
/// # Errors
/// Returns `Usage` if the dataset spans several regions or every store already has a replica.
/// Returns `Scheduler` if the scheduler rejects the operator.
pub(crate) async fn measure_replica(
    target: &TikvTarget,
    pd: &Pd,
    load: &LoadArgs,
) -> Result<ReplicaReport, Error> {
    let dataset = target.dataset();
    let count = target.routes().count();
    if count != 1 {
        let message = format!(
            "the keys must be in one region, but span {count}; raise coprocessor.region-max-size \
             and coprocessor.region-max-keys on the stores"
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

/// Moves a follower to a store that has no replica of the region. Returns how long the new peer
/// took to catch up and become a voter.
pub(crate) async fn move_replica(pd: &Pd, region: u64) -> Result<Duration, Error> {
    let before = pd.region(region).await?;
    let leader = before.leader.unwrap_or_default();
    let from = before.peers.iter().find(|peer| peer.id != leader.id);
    let lacks_replica = |store: &u64| before.peers.iter().all(|peer| peer.store_id != *store);
    let to = pd.stores().await?.into_iter().find(lacks_replica);
    let (Some(from), Some(to)) = (from, to) else {
        let message = "cannot move a replica: the region needs a follower, and the cluster needs more \
             stores than replicas";
        return Err(Error::Usage(message.to_owned()));
    };

    let started = clock::now();
    let from = from.store_id;
    let name = "transfer-peer";
    let operator =
        json!({ "name": name, "region_id": region, "from_store_id": from, "to_store_id": to });
    pd.add_operator(&operator).await?;

    // Wait until the new replica is a voter and has caught up.
    loop {
        let now = pd.region(region).await?;
        let new = now.peers.iter().find(|peer| peer.store_id == to && !peer.is_learner);
        if new.is_some_and(|new| !now.pending_peers.contains(new)) {
            return Ok(clock::now() - started);
        }
        if clock::now() - started > MOVE_TIMEOUT {
            let program = "the new replica";
            let seconds = MOVE_TIMEOUT.as_secs();
            return Err(Error::NotReady { program, seconds, reason: format!("{now:?}") });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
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
