//! Finds the leaders and the replication progress by querying the running nodes directly.
//!
//! A node's claim to be the leader is not enough. An isolated or resumed leader keeps its claim
//! until it learns of its successor. A leader therefore counts only if a majority of the voters are
//! running, can reach it and name it as their leader.
//!
//! Each check reports why its condition does not hold yet. [`Wait`] repeats a check, and puts the
//! last reason into the timeout error.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use server::isolated::{MemberView, Replica, SchedulerNode, StoreNode};
use tokio::time::{Instant, sleep, timeout};
use types::{Code, PeerRole, Region, RegionId};

use super::{Key, Node, topology::Topology};
use crate::{Error, Result};

/// The interval between two checks. A check costs a few handoffs between threads.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a check waits for one node. The node may be paused after it has received the question.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a check. The error is the reason why the condition does not hold yet.
pub(super) type Check<T> = Result<T, String>;

/// The time limit of one call.
#[derive(Debug)]
pub(super) struct Wait<'a> {
    topology: &'a Topology,
    /// What the call does, as it follows "cannot" in an error message.
    action: String,
    start: Instant,
    timeout: Duration,
}

impl Wait<'_> {
    /// Pauses before the next check. Fails with `reason` if the time is up.
    pub(super) async fn retry(&self, reason: String) -> Result<()> {
        if self.start.elapsed() >= self.timeout {
            return Err(self.timed_out(&reason));
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }

    /// Repeats `check` until its condition holds.
    pub(super) async fn until<T, F>(&self, check: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Check<T>>,
    {
        loop {
            match check().await {
                Ok(value) => return Ok(value),
                Err(reason) => self.retry(reason).await?,
            }
        }
    }

    /// Awaits `future` for the remaining time. Fails with `reason` if the time is up.
    pub(super) async fn limit<F: Future>(&self, future: F, reason: &str) -> Result<F::Output> {
        let remaining = self.timeout.saturating_sub(self.start.elapsed());
        timeout(remaining, future).await.map_err(|_| self.timed_out(reason))
    }

    /// Returns the error for a call that cannot succeed.
    pub(super) fn invalid(&self, reason: &str) -> Error {
        Error::new(Code::InvalidRequest, format!("cannot {}: {reason}", self.action))
    }

    fn timed_out(&self, reason: &str) -> Error {
        let Wait { action, timeout, .. } = self;
        let faults = self.topology.describe_faults();
        Error::new(Code::Timeout, format!("cannot {action} within {timeout:?}: {reason}{faults}"))
    }
}

impl Topology {
    /// Starts the time limit for `action`.
    pub(super) fn wait(&self, action: String, timeout: Duration) -> Wait<'_> {
        Wait { topology: self, action, start: Instant::now(), timeout }
    }

    /// Converts `key` to the encoding of region boundaries.
    pub(super) async fn region_key(&self, key: &Key, wait: &Wait<'_>) -> Result<Bytes> {
        let api = self.cluster.stores().first().and_then(|store| store.identity().api);
        let api = api.ok_or_else(|| wait.invalid("the cluster has no stores"))?;

        // Any node that knows the key mode is right, because the mode never changes once it is set.
        let mut pinned = None;
        for node in self.nodes() {
            let found = match node {
                Node::Scheduler(_) => self.ask_scheduler(node, |it| ready(it.key_mode())).await,
                Node::Store(_) => self.ask_store(node, |it| ready(it.storage().key_mode())).await,
            };
            pinned = pinned.or(found.ok().flatten());
        }

        let in_default_keyspace = key.region_key(api, pinned, 0)?;
        let Some(name) = &key.keyspace else { return Ok(in_default_keyspace) };
        let id = wait.until(|| self.keyspace_id(name)).await?;
        let id = id.ok_or_else(|| wait.invalid(&format!("keyspace {name} does not exist")))?;
        key.region_key(api, pinned, id)
    }

    /// Returns the region that contains `key`, and the store that leads the region.
    pub(super) async fn region_leader(&self, key: &Bytes) -> Check<(Arc<Region>, Node)> {
        let mut replicas = BTreeMap::new();
        for store in self.stores() {
            let key = key.clone();
            let found = self.ask_store(store, move |store| ready(store.replica_at(&key))).await;
            // A store that is down or paused does not count towards a majority.
            if let Ok(Some(replica)) = found {
                replicas.insert(store, replica);
            }
        }

        for (&leader, claim) in replicas.iter().filter(|(_, replica)| replica.is_serving) {
            let follows = |store: Node| {
                self.are_connected(store, leader)
                    && replicas.get(&store).is_some_and(|replica| {
                        replica.region.id == claim.region.id && replica.leader == claim.leader
                    })
            };

            if claim.region.has_quorum(|peer| self.store_by_id(peer.store_id).is_none_or(follows)) {
                self.check_no_rival(leader, &replicas).await?;
                return Ok((Arc::clone(&claim.region), leader));
            }
        }
        Err("the region has no leader that a majority of its replicas follow".to_owned())
    }

    /// Returns the scheduler leader.
    pub(super) async fn scheduler_leader(&self) -> Check<Node> {
        let mut views = BTreeMap::new();
        for member in self.schedulers() {
            let found = self.ask_scheduler(member, |member| ready(member.member_view().ok())).await;
            // A member that is down or paused does not count towards a majority.
            if let Ok(Some(view)) = found {
                views.insert(member, view);
            }
        }

        for (&leader, claim) in views.iter().filter(|(_, view)| view.is_serving) {
            let follows = |member: Node| {
                self.are_connected(member, leader)
                    && views.get(&member).is_some_and(|view| view.leader == claim.leader)
            };
            let member = |id: &u64| self.schedulers().find(|member| self.id(*member) == Some(*id));
            if is_majority(claim.voters.iter().map(|id| member(id).is_none_or(follows))) {
                return Ok(leader);
            }
        }
        Err("the scheduler has no leader that a majority of its members follow".to_owned())
    }

    /// Checks that the scheduler directs clients to the current leader of the region of `key`, and
    /// knows the region's current range.
    pub(super) async fn route_is_current(&self, key: &Bytes) -> Check<()> {
        let (region, leader) = self.region_leader(key).await?;
        let scheduler = self.scheduler_leader().await?;
        let key = key.clone();
        match self.ask_scheduler(scheduler, move |it| ready(it.route(&key))).await? {
            Some((known, Some(store)))
                if known.range == region.range && self.store_by_id(store) == Some(leader) =>
            {
                Ok(())
            }
            _ => Err(format!("{leader} has not reported region {} to {scheduler}", region.id)),
        }
    }

    /// Waits until the scheduler group has its voters, and all regions have caught-up voters on as
    /// many stores as the scheduler wants.
    pub(super) async fn wait_for_replication(&self, wait: &Wait<'_>) -> Result<()> {
        // Check each region only until it passes. The balancers keep changing regions, so a large
        // cluster may never have all of them at rest at once.
        let mut replicated = BTreeSet::new();
        while let Err(reason) = self.check_replication(&mut replicated).await {
            wait.retry(reason).await?;
        }
        Ok(())
    }

    /// Runs `call` on the running store `node`.
    pub(super) async fn ask_store<F>(
        &self,
        node: Node,
        call: impl FnOnce(&StoreNode) -> F + Send + 'static,
    ) -> Check<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        probe(node, self.get(node).map_err(|error| error.to_string())?.on_store(call)).await
    }

    /// Runs `call` on the running scheduler member `node`.
    pub(super) async fn ask_scheduler<F>(
        &self,
        node: Node,
        call: impl FnOnce(&SchedulerNode) -> F + Send + 'static,
    ) -> Check<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        probe(node, self.get(node).map_err(|error| error.to_string())?.on_scheduler(call)).await
    }

    /// Checks that no store other than `leader` still acts as the leader. A deposed leader that is
    /// partitioned accepts writes, and holds them until the partition heals.
    async fn check_no_rival(&self, leader: Node, replicas: &BTreeMap<Node, Replica>) -> Check<()> {
        let rival =
            replicas.iter().find(|(store, replica)| replica.is_serving && **store != leader);
        let Some((&rival, replica)) = rival else { return Ok(()) };
        // The read wakes a hibernated leader, which would not notice the loss of its quorum.
        let region = Arc::clone(&replica.region);
        let _ = self.ask_store(rival, move |store| store.catch_up(&region)).await;
        Err(format!("{rival} has not stepped down in favour of {leader}"))
    }

    async fn keyspace_id(&self, name: &str) -> Check<Option<u32>> {
        let scheduler = self.scheduler_leader().await?;
        let name = name.to_owned();
        self.ask_scheduler(scheduler, move |it| ready(it.keyspace_id(&name))).await
    }

    async fn check_replication(&self, replicated: &mut BTreeSet<RegionId>) -> Check<()> {
        let scheduler = self.scheduler_leader().await?;
        let members = self.ask_scheduler(scheduler, |it| ready(it.member_view())).await?;
        let MemberView { voters, learners, .. } = members.map_err(|error| error.to_string())?;
        // The last of an even number of members stays a learner, because its vote would add no
        // fault tolerance.
        let members = voters.len() + learners.len();
        let voters = voters.len();
        if voters + usize::from(members.is_multiple_of(2)) < members {
            return Err(format!("only {voters} of {members} scheduler members vote"));
        }

        if self.cluster.stores().is_empty() {
            return Ok(());
        }
        let view = self.ask_scheduler(scheduler, |it| ready(it.regions_view())).await?;
        let view = view.map_err(|error| error.to_string())?;
        if view.regions.is_empty() {
            return Err("the scheduler knows no region yet".to_owned());
        }

        for (region, replicas) in &view.regions {
            if !replicated.contains(&region.id) {
                self.check_region(region, *replicas).await?;
                replicated.insert(region.id);
            }
        }
        Ok(())
    }

    async fn check_region(&self, region: &Region, replicas: usize) -> Check<()> {
        let id = region.id;
        let voters = region.peers.iter().filter(|peer| peer.role == PeerRole::Voter);
        let voters: Vec<_> = voters.map(|peer| peer.store_id).collect();
        if voters.len() < replicas {
            return Err(format!("region {id} has {} of {replicas} replicas", voters.len()));
        }

        for store in voters.into_iter().filter_map(|id| self.store_by_id(id)).collect::<Vec<_>>() {
            let region = region.clone();
            let caught_up = self.ask_store(store, move |store| store.catch_up(&region)).await;
            let caught_up = caught_up.and_then(|result| result.map_err(|error| error.to_string()));
            caught_up.map_err(|why| format!("region {id} has not caught up on {store}: {why}"))?;
        }
        Ok(())
    }
}

async fn probe<T>(node: Node, response: impl Future<Output = Option<T>>) -> Check<T> {
    match timeout(PROBE_TIMEOUT, response).await {
        Ok(Some(response)) => Ok(response),
        Ok(None) => Err(format!("{node} is not running")),
        Err(_) => Err(format!("{node} did not respond")),
    }
}

fn is_majority(votes: impl Iterator<Item = bool>) -> bool {
    votes.map(|vote| if vote { 1 } else { -1 }).sum::<i64>() > 0
}
