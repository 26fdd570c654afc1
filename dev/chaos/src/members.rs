//! Nemeses for scheduler failover and membership changes: losing the scheduler leader, replacing
//! all scheduler members, and decommissioning a store.
//!
//! These faults must be transparent to clients, so a run with only these nemeses must produce no
//! client errors.

use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use testkit::{cluster::NodeId, network::Flow};
use tokio::time::sleep;

use crate::{
    connect::{AVAILABILITY_TIMEOUT, dial_stores, wait_for, wait_for_replication},
    kv::Failure,
    nemesis::{Nemesis, isolate},
    stage::{EXIT_TIMEOUT, Stage},
};

/// How long the scheduler may take to move all replicas off a decommissioned store.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(90);

impl Stage {
    /// Kills, pauses or partitions the scheduler leader, depending on `nemesis`. Heals the fault
    /// shortly after a new leader starts serving timestamps.
    pub(crate) async fn lose_scheduler_leader(
        &mut self,
        nemesis: Nemesis,
    ) -> anyhow::Result<String> {
        // The first fault comes right after bootstrap, when a member may still be a learner. Wait
        // for all three voters, because a group of two voters cannot tolerate a failure.
        self.wait_for_voters().await?;
        let leader = self.scheduler_leader().await?;

        match nemesis {
            Nemesis::KillSchedulerLeader => self.cluster.kill(&[leader])?,
            Nemesis::PauseSchedulerLeader => {
                let process = self.cluster.process(leader)?;
                process.pause()?;
                process.wait_stopped(EXIT_TIMEOUT).await?;
            }
            _ => {
                let mut others = self.cluster.node_ids();
                others.retain(|node_id| *node_id != leader);
                others.push(NodeId::Client);
                for (from, to) in isolate(leader, &others) {
                    self.network.set(from, to, Flow::Cut);
                }
            }
        }

        if !self.tso_probe.succeeds_within(AVAILABILITY_TIMEOUT).await {
            bail!("TSO unavailable for {AVAILABILITY_TIMEOUT:?} after losing {leader}");
        }
        sleep(self.random_delay(200, 2000)).await;

        match nemesis {
            Nemesis::KillSchedulerLeader => self.start(&[leader])?,
            Nemesis::PauseSchedulerLeader => self.cluster.process(leader)?.resume()?,
            _ => self.network.heal(),
        }
        Ok(leader.to_string())
    }

    /// Waits until every scheduler member is a voter.
    pub(crate) async fn wait_for_voters(&self) -> anyhow::Result<()> {
        let count = self.cluster.schedulers().len();
        let all_vote = wait_for(async || {
            let members = self.client.members().await?;
            let has_learners = members.iter().any(|member| member.is_learner);
            Ok((members.len() == count && !has_learners).then_some(()))
        });
        all_vote.await.context("not all scheduler members are voters")
    }

    pub(crate) async fn scheduler_leader(&self) -> anyhow::Result<NodeId> {
        let leader = wait_for(async || {
            let members = self.client.members().await?;
            let leader = members.into_iter().find(|member| member.is_leader);
            Ok(leader.and_then(|leader| leader.client_urls.into_iter().next()))
        });
        let url = leader.await.context("no scheduler leader was elected")?;
        let schedulers = self.cluster.schedulers();
        let has_url = |node_id: &NodeId| url.ends_with(&self.cluster.node(*node_id).advertised);
        schedulers
            .into_iter()
            .find(has_url)
            .with_context(|| format!("scheduler leader URL {url} does not match any node"))
    }

    /// Replaces the scheduler members one at a time. Each member is removed and then rejoins with
    /// an empty data directory.
    pub(crate) async fn replace_schedulers(&mut self) -> anyhow::Result<String> {
        let schedulers = self.cluster.schedulers();
        for node_id in &schedulers {
            let url = format!("http://{}", self.cluster.node(*node_id).advertised);
            let members = self.client.members().await;
            let members =
                members.map_err(|failure| anyhow!("cannot list scheduler members: {failure}"))?;
            let member = members.into_iter().find(|member| member.client_urls.contains(&url));
            let id = member.with_context(|| format!("{node_id} is not a scheduler member"))?.id;

            let removed = self.client.remove_member(id).await;
            removed.map_err(|failure| {
                anyhow!("cannot remove scheduler member {node_id}: {failure}")
            })?;
            self.await_removal(*node_id, EXIT_TIMEOUT).await?;

            self.start(&[*node_id])?;
            self.wait_available().await.with_context(|| format!("after replacing {node_id}"))?;
            // Wait until the new member is a voter before removing the next member.
            self.wait_for_voters().await.with_context(|| format!("after replacing {node_id}"))?;
        }
        Ok(format!("all {}", schedulers.len()))
    }

    /// Adds the spare store and decommissions a random existing store.
    pub(crate) async fn drain_store(&mut self) -> anyhow::Result<String> {
        let victim = self.any_store();
        let spare = self.cluster.nodes().iter().find(|node| !node.is_member);
        let spare = spare.context("no spare store is available")?.node_id;

        self.cluster.node_mut(spare).is_member = true;
        self.start(&[spare])?;
        self.wait_available().await.with_context(|| format!("after adding {spare}"))?;

        let connection = self.direct.iter().find(|store| store.node_id == victim);
        let id =
            connection.context("no direct connection to the store to decommission")?.id.to_string();
        // The scheduler rejects the removal until the new store has reported its free space.
        let cluster = &self.cluster;
        wait_for(async || {
            let result = cluster.run_cli(&["stores", "remove", &id]).map(Some);
            result.map_err(|error| Failure::Rejected(format!("{error:#}")))
        })
        .await
        .with_context(|| format!("cannot decommission {victim}"))?;

        self.await_removal(victim, DRAIN_TIMEOUT).await?;
        self.cluster.node_mut(victim).is_member = false;
        self.direct = dial_stores(&self.cluster, &self.client).await?;
        wait_for_replication(&self.client, &self.regions).await?;
        Ok(format!("{victim}, replaced by {spare}"))
    }

    /// Waits for a removed node to exit with an error status, then deletes its obsolete data.
    async fn await_removal(&mut self, node_id: NodeId, limit: Duration) -> anyhow::Result<()> {
        let status = self.cluster.process(node_id)?.wait_exit(limit).await?;
        let status = status
            .with_context(|| format!("{node_id} did not exit within {limit:?} of its removal"))?;
        ensure!(
            !status.success(),
            "{node_id} should exit with an error after its removal, but exited with {status}"
        );
        self.cluster.mark_exited(node_id);
        self.cluster.wipe(node_id)
    }
}
