//! Decides whether a store is ready.
//!
//! A restarted store must first *catch up*: each of its voters must apply a read index. A rolling
//! restart may then stop the next store. The scheduler supplies the list of regions, because the
//! store's own list lacks the splits and removals that happened while it was down.
//!
//! The first probe starts that check, so a store that is never probed does no work. The check wakes
//! each hibernated region once. Later probes send no messages.
//!
//! Afterwards, the store is ready unless all its regions have lost quorum. One unavailable region
//! must not take the stores that serve many others out of service. For the same reason, the
//! problems in the store's health report count only if they stop this store from serving any region.

use std::{sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use rpc::{
    monitoring::probes::{CheckResult, ReplicationCheck},
    net::listen::until_draining,
    process::Process,
};
use storage::Storage;
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};
use types::{
    Bytes, KeyRange, PeerRole, Region, RegionError, StoreId,
    health::{Problem, ProblemKind},
};

use super::{health::Health, replicas};
use crate::scheduler_client::SchedulerClient;

/// The number of regions that are fetched and checked together.
const PAGE_REGIONS: i32 = 256;

/// The time that a probe waits for the catch-up check. It is half of a kubelet's default timeout.
const PROBE_WAIT: Duration = Duration::from_millis(500);

/// The time that a replica has to apply a read index, before it must try with a newer one.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before a lagging replica is checked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The readiness check of one store.
#[derive(Debug)]
pub(super) struct Readiness {
    storage: Storage,
    scheduler: SchedulerClient,
    health: Health,
    probed: Notify,
    /// The reason why the store has not caught up, or `None` once it has.
    lag: watch::Sender<Option<String>>,
}

impl ReplicationCheck for Readiness {
    fn check(&self) -> BoxFuture<'_, CheckResult> {
        Box::pin(async {
            self.probed.notify_one();
            let mut lag = self.lag.subscribe();
            let has_timed_out = timeout(PROBE_WAIT, lag.wait_for(Option::is_none)).await.is_err();
            if has_timed_out && let Some(reason) = &*lag.borrow() {
                return Err(format!("store is catching up: {reason}"));
            }

            if self.has_lost_all_quorums() {
                return Err("no region of this store has a leader and a quorum".to_owned());
            }
            check_problems(&self.health.report().problems.unwrap_or_default())
        })
    }
}

impl Readiness {
    /// Creates the check for a store that has just started. The caller must spawn [`Self::run`].
    pub(super) fn new(
        storage: Storage,
        scheduler: SchedulerClient,
        health: Health,
    ) -> Arc<Readiness> {
        // A store that shares no region with another store cannot have missed any entries.
        let shares_regions =
            storage.raft().views().all().iter().any(|view| view.region.peers.len() > 1);
        let lag = watch::Sender::new(shares_regions.then(|| "checking its replicas".to_owned()));
        Arc::new(Readiness { storage, scheduler, health, probed: Notify::new(), lag })
    }

    /// Runs until the store has caught up or the process shuts down.
    pub(super) async fn run(self: Arc<Self>, process: Process) {
        if self.lag.borrow().is_none() {
            return;
        }
        tokio::select! {
            () = self.wait_for_catch_up() => {}
            () = until_draining(process.phase()) => {}
        }
    }

    async fn wait_for_catch_up(&self) {
        self.probed.notified().await;

        let mut cursor = Bytes::new();
        let mut limit = PAGE_REGIONS;
        loop {
            match self.check_page(&mut cursor, limit).await {
                Ok(()) if cursor.is_empty() => break,
                Ok(()) => limit = PAGE_REGIONS.min(2 * limit),
                Err(reason) => {
                    // Poll only the lagging region, so that the following ones can hibernate.
                    limit = 1;
                    self.lag.send_replace(Some(reason));
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }

        self.lag.send_replace(None);
        tracing::info!(store = self.storage.ident().store_id.0, "all replicas have caught up");
    }

    /// Checks up to `limit` regions from the key `cursor`, and advances the cursor to the first one
    /// that lags. After the last region of the cluster, the cursor is empty.
    async fn check_page(&self, cursor: &mut Bytes, limit: i32) -> Result<(), String> {
        let regions = self.scheduler.scan_regions(cursor.clone(), limit).await;
        let regions = regions.map_err(|error| format!("cannot list the regions: {error}"))?;
        if regions.is_empty() {
            return Err("the scheduler does not know all regions yet".to_owned());
        }

        let results = join_all(regions.iter().map(|region| self.check_replica(region))).await;
        for (region, result) in regions.iter().zip(results) {
            result.map_err(|reason| format!("region {} {reason}", region.id))?;
            cursor.clone_from(&region.range.end);
        }
        Ok(())
    }

    /// Checks this store's voter in `region`, if it has one.
    async fn check_replica(&self, region: &Region) -> Result<(), String> {
        let peer = region.peer_on(self.storage.ident().store_id);
        if peer.is_none_or(|peer| peer.role == PeerRole::Learner) {
            return Ok(());
        }

        let view =
            self.storage.raft().views().find(region.id).ok_or("is waiting for a snapshot")?;
        match timeout(READ_TIMEOUT, replicas::catch_up(&self.storage, region)).await {
            Ok(Ok(())) => Ok(()),
            _ if view.leader.is_none() => Err("has no leader".to_owned()),
            Ok(Err(storage::Error::Region(RegionError::NotLeader { .. }))) | Err(_) => {
                Err("lags behind its leader".to_owned())
            }
            Ok(Err(error)) => Err(format!("cannot serve reads yet [{}]", error.code())),
        }
    }

    /// Returns whether the store has regions, and none of them is available. On a healthy store,
    /// the first region decides.
    fn has_lost_all_quorums(&self) -> bool {
        let raft = self.storage.raft();
        let unreachable = raft.health().unreachable_stores;

        let mut rest = KeyRange::all();
        while let Some(view) = raft.views().first_in(&rest) {
            // A hibernated leader does not step down when it loses its followers.
            if view.leader.is_some() && has_quorum(&view.region, &unreachable) {
                return false;
            }
            if view.region.range.end.is_empty() {
                return true;
            }
            rest.start = view.region.range.end.clone();
        }
        rest != KeyRange::all()
    }
}

/// Fails if a problem lies in this store alone, and affects all its regions.
fn check_problems(problems: &[Problem]) -> CheckResult {
    for problem in problems {
        if matches!(problem.kind, ProblemKind::StalledRaftThread | ProblemKind::ReadProbe) {
            return Err(format!("store has the problem {}", problem.kind.name()));
        }
    }
    Ok("store has caught up")
}

/// Returns whether the region's voters on reachable stores form a quorum.
fn has_quorum(region: &Region, unreachable: &[StoreId]) -> bool {
    region.has_quorum(|peer| !unreachable.contains(&peer.store_id))
}

#[cfg(test)]
mod tests {
    use types::{Peer, PeerId, RegionEpoch, RegionId};

    use super::*;

    #[test]
    fn only_problems_of_the_whole_store_make_it_unready() {
        for &(kind, name) in ProblemKind::ALL {
            let is_unready = check_problems(&[Problem::new(kind)]).is_err();
            assert_eq!(is_unready, ["stalled_raft_thread", "read_probe"].contains(&name), "{name}");
        }
    }

    #[test]
    fn joint_configuration_needs_both_majorities() {
        // The voters change from stores {1, 2, 3} to {1, 2, 4}.
        let peer = |id, role| Peer { id: PeerId(id), store_id: StoreId(id), role };
        let peers = vec![
            peer(1, PeerRole::Voter),
            peer(2, PeerRole::Voter),
            peer(3, PeerRole::DemotingVoter),
            peer(4, PeerRole::IncomingVoter),
            peer(5, PeerRole::Learner),
        ];
        let region =
            Region { id: RegionId(1), range: KeyRange::all(), epoch: RegionEpoch::FIRST, peers };

        assert!(has_quorum(&region, &[3, 4].map(StoreId)));
        assert!(has_quorum(&region, &[1, 5].map(StoreId)));
        assert!(!has_quorum(&region, &[1, 3].map(StoreId)), "the old voters have no majority");
        assert!(!has_quorum(&region, &[1, 4].map(StoreId)), "the new voters have no majority");
    }
}
