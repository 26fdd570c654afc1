//! The requests that the recovery commands send to a running scheduler.

use std::time::Duration;

use client::scheduler::Scheduler;
use futures_util::future::join_all;
use proto::{
    internal::{ShowRecovery, StoresLost},
    pdpb,
};
use tls::Security;
use types::{ClusterId, StoreId};

use super::{
    plan_wire,
    quorum_loss::{Assessment, Progress},
};

/// Minimum RPC timeout. Building a plan can be slow because the scheduler waits for stores that may
/// be down.
const TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// The time within which a scheduler with a quorum responds. It allows for one election.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns one of `endpoints` through which a scheduler leader of `cluster` responds, if any.
pub async fn find_leader(
    endpoints: &[String],
    cluster: ClusterId,
    security: &Security,
) -> Option<String> {
    // Each endpoint gets its own client, because some may belong to another cluster.
    let probes = endpoints.iter().map(|endpoint| async move {
        let scheduler = Scheduler::with_security([endpoint], PROBE_TIMEOUT, security.clone());
        let scheduler = scheduler.ok()?.of_cluster(cluster);
        scheduler.get_all_stores(pdpb::GetAllStoresRequest::default()).await.ok()?;
        Some(endpoint.clone())
    });
    join_all(probes).await.into_iter().flatten().next()
}

/// A client that asks the scheduler to recover regions that have lost quorum.
#[derive(Debug)]
pub struct RegionsRecovery(Scheduler);

impl RegionsRecovery {
    /// Creates a client for the scheduler at `endpoints`. Connects lazily.
    ///
    /// # Errors
    /// Fails if an endpoint is not a valid address.
    pub fn new(
        endpoints: &[String],
        timeout: Duration,
        security: Security,
    ) -> client::Result<RegionsRecovery> {
        let timeout = timeout.max(TIMEOUT_MIN);
        Ok(RegionsRecovery(Scheduler::with_security(endpoints, timeout, security)?))
    }

    /// Returns the plan that would be executed if the given stores were declared failed. Changes
    /// nothing.
    ///
    /// # Errors
    /// Fails if the scheduler is unreachable, or if it rejects the request because a store is
    /// unknown or still alive.
    pub async fn plan(&self, failed_stores: &[StoreId]) -> client::Result<Assessment> {
        Ok(plan_wire::assessment_from_proto(self.0.plan_recovery(to_request(failed_stores)).await?))
    }

    /// Permanently declares the given stores failed, and starts recovering regions.
    ///
    /// # Errors
    /// Fails in the same cases as [`plan`](RegionsRecovery::plan).
    pub async fn start(&self, failed_stores: &[StoreId]) -> client::Result<()> {
        self.0.begin_recovery(to_request(failed_stores)).await.map(drop)
    }

    /// Returns the recovery progress.
    ///
    /// # Errors
    /// Fails if the scheduler is unreachable.
    pub async fn progress(&self) -> client::Result<Progress> {
        Ok(plan_wire::progress_from_proto(self.0.show_recovery(ShowRecovery {}).await?))
    }
}

fn to_request(failed_stores: &[StoreId]) -> StoresLost {
    StoresLost { stores: failed_stores.iter().map(|id| id.0).collect() }
}
