//! Decides whether a scheduler member is ready.
//!
//! A ready member knows a leader, and votes unless it is a spare. It has also applied the entries
//! that were committed while it was down, so a rolling restart may stop the next member.

use std::{sync::OnceLock, time::Duration};

use futures_util::future::BoxFuture;
use proto::etcdserverpb::{StatusRequest, maintenance_client::MaintenanceClient};
use rpc::monitoring::probes::{CheckResult, ReplicationCheck};
use tokio::time::{sleep, timeout};
use types::limits::SCHEDULER_TICK;

use super::{LocalMember, join::connect};

/// The time that a probe waits for the leader's commit index.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// The readiness check of one member.
#[derive(Debug)]
pub(crate) struct Readiness {
    member: LocalMember,
    /// A leader's commit index from after this process started. A follower's own commit index
    /// cannot reveal lag, because it never exceeds the follower's log.
    target_index: OnceLock<u64>,
}

impl ReplicationCheck for Readiness {
    fn check(&self) -> BoxFuture<'_, CheckResult> {
        Box::pin(async {
            let is_empty = self.member.is_cluster_empty();
            self.member.foreign_stores.lock().check(is_empty)?;

            let status = self.raft_status()?;
            if status.leader == 0 {
                return Err(
                    "scheduler has no leader: a quorum of its members must be reachable".to_owned()
                );
            }
            if status.leader != status.id {
                self.check_follower(status.leader).await?;
            }
            Ok("scheduler has a leader, and this member has caught up")
        })
    }
}

impl Readiness {
    pub(crate) fn new(member: LocalMember) -> Readiness {
        Readiness { member, target_index: OnceLock::new() }
    }

    async fn check_follower(&self, leader: u64) -> Result<(), String> {
        let target_index = self.target_index(leader).await?;
        if self.raft_status()?.applied < target_index {
            // Even a current follower learns the commit index only from the next heartbeat.
            sleep(3 * SCHEDULER_TICK).await;
        }

        let raft::Status { id, applied, .. } = self.raft_status()?;
        if applied < target_index {
            return Err(format!(
                "member {id} is catching up: applied index {applied} of {target_index}"
            ));
        }

        // The number of voters stays odd, so a group of even size keeps one learner as a spare.
        let awaits_promotion = self.member.scheduler.inspect(|core| {
            !core.voters().contains(&id) && !core.state().members().len().is_multiple_of(2)
        });
        if awaits_promotion.map_err(|error| error.to_string())? {
            return Err(format!("member {id} is still a learner"));
        }
        Ok(())
    }

    async fn target_index(&self, leader: u64) -> Result<u64, String> {
        if let Some(index) = self.target_index.get() {
            return Ok(*index);
        }

        let fetched = timeout(LEADER_TIMEOUT, self.fetch_commit_index(leader)).await;
        match fetched.unwrap_or_else(|_| Err("timed out".to_owned())) {
            Ok(index) => Ok(*self.target_index.get_or_init(|| index)),
            Err(reason) => Err(format!("cannot reach the scheduler leader {leader}: {reason}")),
        }
    }

    async fn fetch_commit_index(&self, leader: u64) -> Result<u64, String> {
        let address = self.member.address_of(leader).ok_or("its address is unknown")?;
        let channel = connect(&address, &self.member.security).await?;
        match MaintenanceClient::new(channel).status(StatusRequest {}).await {
            Ok(response) => Ok(response.into_inner().raft_index),
            Err(status) => Err(status.message().to_owned()),
        }
    }

    fn raft_status(&self) -> Result<raft::Status, String> {
        self.member.scheduler.inspect(|core| core.raft_status()).map_err(|error| error.to_string())
    }
}
