//! The members of the scheduler: how the one that leads is lost, how all are replaced, and how a store leaves.
//!
//! Clients have nothing to do about any of it, so that a run of only these must show them no error.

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

/// How long a store may take to give all its regions away.
const DRAINED_WITHIN: Duration = Duration::from_secs(90);

impl Stage {
    /// Takes the scheduler that leads away, in the way of `nemesis`, and gives it back a while after another one leads.
    pub(crate) async fn lose_leading_scheduler(
        &mut self,
        nemesis: Nemesis,
    ) -> anyhow::Result<String> {
        // The first loss comes when the cluster has just begun, and of two members none can be missed.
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
            bail!("no scheduler gives timestamps for {SERVES_WITHIN:?} without {leader}");
        }
        sleep(self.moment(200, 2000)).await;
        match nemesis {
            Nemesis::KillLeadingScheduler => self.start(&[leader])?,
            Nemesis::PauseLeadingScheduler => self.cluster.process(leader)?.resume()?,
            _ => self.network.heal(),
        }
        Ok(leader.to_string())
    }

    /// Waits until every scheduler is a member that votes.
    async fn all_schedulers_vote(&self) -> anyhow::Result<()> {
        let count = self.cluster.schedulers().len();
        let all_vote = until(async || {
            let members = self.client.members().await?;
            let are_learning = !self.client.learning_members().await?.is_empty();
            Ok((members.len() == count && !are_learning).then_some(()))
        });
        all_vote.await.context("a scheduler has no vote")
    }

    async fn leading_scheduler(&self) -> anyhow::Result<NodeId> {
        let leader = until(async || {
            let members = self.client.members().await?;
            let leader = members.into_iter().find(|member| member.is_leader);
            Ok(leader.and_then(|leader| leader.client_urls.into_iter().next()))
        });
        let url = leader.await.context("no scheduler leads")?;
        let schedulers = self.cluster.schedulers();
        let is_there = |node_id: &NodeId| url.ends_with(&self.cluster.node(*node_id).advertised);
        schedulers.into_iter().find(is_there).with_context(|| format!("{url} is nobody's address"))
    }

    /// Sends each scheduler away and has it come back without data, one after the other.
    pub(crate) async fn replace_schedulers(&mut self) -> anyhow::Result<String> {
        let schedulers = self.cluster.schedulers();
        for node_id in &schedulers {
            let url = format!("http://{}", self.cluster.node(*node_id).advertised);
            let members = self.client.members().await;
            let members = members.map_err(|failure| anyhow!("who are the members? {failure}"))?;
            let member = members.into_iter().find(|member| member.client_urls.contains(&url));
            let id = member.with_context(|| format!("{node_id} is no member"))?.id;
            let removed = self.client.remove_member(id).await;
            removed.map_err(|failure| anyhow!("{node_id} can't be sent away: {failure}"))?;
            self.has_ended(*node_id, STOPS_WITHIN).await?;
            self.start(&[*node_id])?;
            self.serves().await.with_context(|| format!("{node_id} was replaced"))?;
            // The next one is missed only after this one has a vote.
            self.all_schedulers_vote().await.with_context(|| format!("{node_id} was replaced"))?;
        }
        Ok(format!("all {}", schedulers.len()))
    }

    /// Has a store come, and sends another one away.
    pub(crate) async fn drain_store(&mut self) -> anyhow::Result<String> {
        let leaver = self.any_store();
        let spare = self.cluster.nodes().iter().find(|node| !node.takes_part);
        let spare = spare.context("there is no store that could come")?.node_id;
        self.cluster.node_mut(spare).takes_part = true;
        self.start(&[spare])?;
        self.serves().await.with_context(|| format!("{spare} came"))?;
        let leaving = self.direct.iter().find(|store| store.node_id == leaver);
        let id = leaving.context("a store without a connection")?.id.to_string();
        // It is refused until the new one has said how much room it has.
        let cluster = &self.cluster;
        until(async || {
            let asked = cluster.ask(&["stores", "remove", &id]).map(Some);
            asked.map_err(|error| Failure::Refused(format!("{error:#}")))
        })
        .await
        .with_context(|| format!("{leaver} can't be sent away"))?;
        self.has_ended(leaver, DRAINED_WITHIN).await?;
        self.cluster.node_mut(leaver).takes_part = false;
        self.direct = dial_stores(&self.cluster, &self.client).await?;
        replicated(&self.client, &self.regions).await?;
        Ok(format!("{leaver}, for {spare}"))
    }

    /// Waits for the end of a node that was sent away, and removes its data, which are of no use any more.
    async fn has_ended(&mut self, node_id: NodeId, within: Duration) -> anyhow::Result<()> {
        let status = self.cluster.process(node_id)?.ended(within).await?;
        let status = status.with_context(|| format!("{node_id} still runs after {within:?}"))?;
        ensure!(!status.success(), "{node_id} does not say that it was sent away: {status}");
        self.cluster.forget(node_id);
        self.cluster.wipe(node_id)
    }
}
