//! A store's evidence for `tinykv ok-to-stop`.
//!
//! A replica counts towards a quorum only if it applies a new read index. That proves that it reaches
//! a leader, has caught up, and knows the current configuration. The read wakes a hibernated region.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use client::dial::Dialer;
use futures_util::future::join_all;
use proto::{
    internal::{
        CheckStopRequest, CheckStopResponse, CheckedReplica, WhoIsThereRequest,
        presence_client::PresenceClient,
    },
    metapb,
};
use rpc::{convert, net::listen::Phase, process::Process};
use storage::Storage;
use tokio::time::timeout;
use types::{DiskLevel, KeyRange, Region, health::ProblemKind};

use super::{Context, health::Health, replicas};

/// The time limit for a read index or a test connection. It allows ten round trips of 300 ms.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Checks whether this store can keep its regions available while other stores are stopped.
#[derive(Clone, Debug)]
pub(crate) struct StopCheck {
    storage: Storage,
    health: Health,
    process: Process,
    is_stopping: Arc<AtomicBool>,
}

impl StopCheck {
    pub(super) fn new(context: &Context<'_>, storage: Storage) -> StopCheck {
        StopCheck {
            storage,
            health: context.health.clone(),
            process: context.process.clone(),
            is_stopping: Arc::clone(&context.is_stopping),
        }
    }

    /// Checks the requested replicas and links, or returns why no replica of this store counts.
    pub(crate) async fn run(&self, request: CheckStopRequest) -> Result<CheckStopResponse, &str> {
        let ident = self.storage.ident();
        if (request.cluster_id, request.store_id) != (ident.cluster_id.0, ident.store_id.0) {
            return Err("another store now uses its address");
        }

        let mut checks = Vec::new();
        let mut rest = KeyRange::new(request.start_key, request.end_key);
        while !rest.is_empty()
            && let Some(view) = self.storage.raft().views().first_in(&rest)
        {
            rest.start = view.region.range.end.clone();
            if view.region.peers.iter().any(|peer| request.stopping.contains(&peer.store_id.0)) {
                checks.push(self.check_replica(view.region));
            }
            if rest.start.is_empty() {
                break;
            }
        }

        // Followers exchange no messages, so only a test shows whether they could elect a leader.
        let links = request.links.iter().map(|store| async move {
            let responder = timeout(TIMEOUT, self.identify(store)).await;
            (responder != Ok(Some(store.id))).then_some(store.id)
        });
        let (replicas, links) = tokio::join!(join_all(checks), join_all(links));

        self.check_store()?;
        Ok(CheckStopResponse {
            replicas,
            unreachable_stores: links.into_iter().flatten().collect(),
        })
    }

    /// Finds the faults that block requests, but not a read index.
    fn check_store(&self) -> Result<(), &str> {
        let report = self.health.report();
        if self.is_stopping.load(Ordering::Relaxed)
            || *self.process.phase.borrow() != Phase::Running
        {
            Err("it is shutting down")
        } else if report.is_disk_hung() {
            Err("its disk hangs")
        } else if report.problems.iter().flatten().any(|it| it.kind == ProblemKind::ReadProbe) {
            Err("it cannot read its data")
        } else if self.process.files.lacks_files() {
            Err("it lacks a file that it needs to restart")
        } else if report.disk != DiskLevel::Sufficient {
            Err("its disk is full")
        } else if report.is_backlogged || report.is_stalled() {
            Err("it cannot keep up with writes")
        } else {
            Ok(())
        }
    }

    async fn check_replica(&self, region: Arc<Region>) -> CheckedReplica {
        let read = timeout(TIMEOUT, replicas::catch_up(&self.storage, &region)).await;

        let raft = self.storage.raft();
        let health = raft.health();
        let problem = match read {
            _ if health.corrupt_regions.contains(&region.id) => Some("its replica is corrupt"),
            _ if health.corrupt_count > health.corrupt_regions.len() => {
                Some("many of its replicas are corrupt")
            }
            Ok(Ok(())) => None,
            _ => Some("its replica is catching up, or reaches no leader"),
        };

        // The replica may have applied a conf change while it caught up.
        let region = raft.views().find(region.id).map_or(region, |view| view.region);
        CheckedReplica {
            region: Some(convert::region_to_proto(&region)),
            problem: problem.map(str::to_owned),
        }
    }

    /// Returns the ID of the store that responds at the address of `store`.
    async fn identify(&self, store: &metapb::Store) -> Option<u64> {
        let dialer = Dialer::to(&store.address, TIMEOUT, &self.process.access.security).ok()?;
        let mut client = PresenceClient::new(dialer.connect_lazy());
        Some(client.who_is_there(WhoIsThereRequest {}).await.ok()?.into_inner().store_id)
    }
}
