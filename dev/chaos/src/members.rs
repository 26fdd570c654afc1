//! Nemeses for scheduler failover and membership changes: losing the scheduler leader, replacing
//! all scheduler members, and decommissioning a store.
//!
//! These faults must be transparent to clients, so a run with only these nemeses must produce no
//! client errors.

use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use tokio::time::sleep;

use crate::{
    cluster::NodeId,
    connect::{SERVES_WITHIN, dial_stores, replicated, until},
    kv::Failure,
    nemesis::{Nemesis, apart},
    network::Flow,
    stage::{STOPS_WITHIN, Stage},
};

/// How long a decommissioned store may take to move its regions away.
const DRAINED_WITHIN: Duration = Duration::from_secs(90);

impl Stage {
    /// Kills, pauses or partitions the scheduler leader, depending on `nemesis`. Heals the fault
    /// shortly after a new leader serves timestamps.
    pub(crate) async fn lose_leading_scheduler(
        &mut self,
        nemesis: Nemesis,
    ) -> anyhow::Result<String> {
        // The first fault comes right after bootstrap, when a member may still be a learner. Two
        // voters cannot tolerate a failure.
        self.all_schedulers_vote().await?;
        let leader = self.leading_scheduler().await?;
        match nemesis {
            Nemesis::KillLeadingScheduler => self.cluster.kill(&[leader])?,
            Nemesis::PauseLeadingScheduler => {
                let process = self.cluster.process(leader)?;
                process.pause()?;
                process.stands_still(STOPS_WITHIN).await?;
            }
            _ => {
                let mut others = self.cluster.node_ids();
                others.retain(|node_id| *node_id != leader);
                others.push(NodeId::Client);
                for (from, to) in apart(leader, &others) {
                    self.network.set(from, to, Flow::Cut);
                }
            }
        }
        if !self.clock.answers_within(SERVES_WITHIN).await {
            bail!("TSO unavailable for {SERVES_WITHIN:?} after losing {leader}");
        }
        sleep(self.moment(200, 2000)).await;
        match nemesis {
            Nemesis::KillLeadingScheduler => self.start(&[leader])?,
            Nemesis::PauseLeadingScheduler => self.cluster.process(leader)?.resume()?,
            _ => self.network.heal(),
        }
        Ok(leader.to_string())
    }

    /// Waits until every scheduler member is a voter.
    async fn all_schedulers_vote(&self) -> anyhow::Result<()> {
        let count = self.cluster.schedulers().len();
        let all_vote = until(async || {
            let members = self.client.members().await?;
            let are_learning = !self.client.learning_members().await?.is_empty();
            Ok((members.len() == count && !are_learning).then_some(()))
        });
        all_vote.await.context("not all scheduler members are voters")
    }

    async fn leading_scheduler(&self) -> anyhow::Result<NodeId> {
        let leader = until(async || {
            let members = self.client.members().await?;
            let leader = members.into_iter().find(|member| member.is_leader);
            Ok(leader.and_then(|leader| leader.client_urls.into_iter().next()))
        });
        let url = leader.await.context("no scheduler leader was elected")?;
        let schedulers = self.cluster.schedulers();
        let is_there = |node_id: &NodeId| url.ends_with(&self.cluster.node(*node_id).advertised);
        schedulers.into_iter().find(is_there).with_context(|| format!("scheduler leader URL {url} does not match any node"))
    }

    /// Replaces the scheduler members one at a time. Each is removed and then rejoins with an empty
    /// data directory.
    pub(crate) async fn replace_schedulers(&mut self) -> anyhow::Result<String> {
        let schedulers = self.cluster.schedulers();
        for node_id in &schedulers {
            let url = format!("http://{}", self.cluster.node(*node_id).advertised);
            let members = self.client.members().await;
            let members = members.map_err(|failure| anyhow!("cannot list scheduler members: {failure}"))?;
            let member = members.into_iter().find(|member| member.client_urls.contains(&url));
            let id = member.with_context(|| format!("{node_id} is not a scheduler member"))?.id;
            let removed = self.client.remove_member(id).await;
            removed.map_err(|failure| anyhow!("cannot remove scheduler member {node_id}: {failure}"))?;
            self.has_ended(*node_id, STOPS_WITHIN).await?;
            self.start(&[*node_id])?;
            self.serves().await.with_context(|| format!("after replacing {node_id}"))?;
            // Wait until the new member is a voter before removing the next one.
            self.all_schedulers_vote().await.with_context(|| format!("after replacing {node_id}"))?;
        }
        Ok(format!("all {}", schedulers.len()))
    }

    /// Adds the spare store and decommissions a random existing store.
    pub(crate) async fn drain_store(&mut self) -> anyhow::Result<String> {
        let leaver = self.any_store();
        let spare = self.cluster.nodes().iter().find(|node| !node.takes_part);
        let spare = spare.context("no spare store is available")?.node_id;
        self.cluster.node_mut(spare).takes_part = true;
        self.start(&[spare])?;
        self.serves().await.with_context(|| format!("after adding {spare}"))?;
        let leaving = self.direct.iter().find(|store| store.node_id == leaver);
        let id = leaving.context("no direct connection to the store to decommission")?.id.to_string();
        // The scheduler rejects the removal until the new store has reported its free space.
        let cluster = &self.cluster;
        until(async || {
            let asked = cluster.ask(&["stores", "remove", &id]).map(Some);
            asked.map_err(|error| Failure::Refused(format!("{error:#}")))
        })
        .await
        .with_context(|| format!("cannot decommission {leaver}"))?;
        self.has_ended(leaver, DRAINED_WITHIN).await?;
        self.cluster.node_mut(leaver).takes_part = false;
        self.direct = dial_stores(&self.cluster, &self.client).await?;
        replicated(&self.client, &self.regions).await?;
        Ok(format!("{leaver}, replaced by {spare}"))
    }

    /// Waits for a removed node to exit with an error status, then deletes its obsolete data.
    async fn has_ended(&mut self, node_id: NodeId, within: Duration) -> anyhow::Result<()> {
        let status = self.cluster.process(node_id)?.ended(within).await?;
        let status = status.with_context(|| format!("{node_id} did not exit within {within:?} of its removal"))?;
        ensure!(!status.success(), "{node_id} should exit with an error after its removal, but exited with {status}");
        self.cluster.forget(node_id);
        self.cluster.wipe(node_id)
    }
}
