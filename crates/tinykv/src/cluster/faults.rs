//! Fault injection: crashes, pauses, partitions, leader transfers and splits.

use std::{future::ready, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use server::isolated::State;
use tokio::time::Instant;
use types::{Code, PeerRole, Region};

use super::{
    Key, Node, Placement,
    observe::{Check, Wait},
    topology::{Topology, cluster_stopped, list, node_state},
};
use crate::{Error, Result};

/// The interval at which a transfer or a split is requested again. A node drops such a request
/// silently, for example during an election or a conf change.
const REQUEST_INTERVAL: Duration = Duration::from_millis(200);

/// A handle that injects faults into a [`Cluster`](crate::Cluster). Clones refer to the same
/// cluster, and can be moved to other tasks.
///
/// Each call returns once its effect holds. If that takes longer than the
/// [timeout](Faults::with_timeout), the call fails with TK2003, and the message says what the call
/// was waiting for. A call that makes no sense, such as restarting a running node, fails with
/// TK4108 and changes nothing. A call continues in the background if its future is dropped.
///
/// A new cluster starts with one replica of each region. The first crash, pause, partition or
/// leader transfer therefore [waits for replication](Faults::wait_for_replication).
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> tinykv::Result<()> {
/// let cluster = tinykv::Cluster::builder().stores(3).start().await?;
/// let raw = cluster.client().await?.raw();
/// raw.put("k", "v").await?;
/// cluster.faults().crash(cluster.leader_of("k").await?).await?;
/// assert_eq!(raw.get("k").await?, Some("v".into()));
/// # cluster.shutdown().await
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Faults {
    topology: Arc<Topology>,
    timeout: Duration,
}

impl Faults {
    pub(super) fn new(topology: Arc<Topology>, timeout: Duration) -> Faults {
        Faults { topology, timeout }
    }

    /// Returns a handle whose calls wait for at most `timeout`. The default is 30 seconds.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Faults {
        Faults { timeout, ..self.clone() }
    }

    /// Crashes a running or paused node, like `kill -9`. The node closes its sockets and stops its
    /// threads without transferring any leadership. The call does not wait for elections.
    pub async fn crash(&self, node: Node) -> Result<()> {
        self.run(move |faults| async move {
            let found = faults.topology.get(node)?;
            let wait = faults.wait_to_inject(format!("crash {node}")).await?;
            let crashed = wait.limit(found.crash(), "its threads have not stopped").await?;
            crashed.map_err(|state| wrong_state(&wait, state))
        })
        .await
    }

    /// Crashes the stores of a [zone](crate::ClusterBuilder::zones) that have not crashed yet.
    /// [`Faults::recover`] restarts them.
    pub async fn crash_zone(&self, zone: &str) -> Result<()> {
        let stores = self.topology.zone_stores(zone)?;
        self.run(move |faults| async move {
            for store in stores {
                if !faults.topology.is_in(store, State::Crashed) {
                    faults.crash(store).await?;
                }
            }
            Ok(())
        })
        .await
    }

    /// Restarts a crashed node with its ID, its addresses and its data, even if the cluster is in
    /// memory. Returns when the node accepts requests. The node may still be catching up.
    ///
    /// A store must register with the scheduler leader, so restart the schedulers first. If the
    /// call fails, the node stays crashed.
    pub async fn restart(&self, node: Node) -> Result<()> {
        self.run(move |faults| async move {
            faults.restart_node(node, &faults.wait(format!("restart {node}"))).await
        })
        .await
    }

    /// Pauses a running node, like `SIGSTOP`. The node keeps its sockets open, and the kernel still
    /// accepts connections, but the node responds to nothing.
    pub async fn pause(&self, node: Node) -> Result<()> {
        self.run(move |faults| async move {
            let found = faults.topology.get(node)?;
            let wait = faults.wait_to_inject(format!("pause {node}")).await?;
            let paused = wait.limit(found.pause(), "its thread is busy").await?;
            paused.map_err(|state| wrong_state(&wait, state))
        })
        .await
    }

    /// Resumes a paused node, like `SIGCONT`. The node then handles the requests that it received
    /// during the pause.
    pub async fn resume(&self, node: Node) -> Result<()> {
        self.run(move |faults| async move {
            faults.resume_node(node, &faults.wait(format!("resume {node}"))).await
        })
        .await
    }

    /// Cuts all traffic between the nodes in `left` and the nodes in `right`, in both directions
    /// and on existing connections too. The connections stall, as if packets were dropped.
    ///
    /// Clients can still reach every node, and so can nodes that are in neither group. Partitions
    /// accumulate, and survive restarts, until [`Faults::heal`] ends them.
    pub async fn partition(
        &self,
        left: impl IntoIterator<Item = Node>,
        right: impl IntoIterator<Item = Node>,
    ) -> Result<()> {
        let (left, right) = (Vec::from_iter(left), Vec::from_iter(right));
        self.run(move |faults| async move {
            let action = "create the partition";
            for node in left.iter().chain(&right) {
                faults.topology.get(*node)?;
            }
            if left.is_empty() || right.is_empty() {
                return Err(faults.wait(action).invalid("one side has no nodes"));
            }
            if let Some(node) = left.iter().find(|node| right.contains(node)) {
                return Err(faults.wait(action).invalid(&format!("{node} is on both sides")));
            }

            faults.wait_to_inject(action).await?;
            faults.topology.cut(&left, &right);
            Ok(())
        })
        .await
    }

    /// Partitions `node` from all other stores and schedulers. Clients can still reach the node.
    pub async fn isolate(&self, node: Node) -> Result<()> {
        self.partition([node], self.topology.nodes().filter(|other| *other != node)).await
    }

    /// Ends all partitions. Stalled connections continue, unless they have timed out.
    pub async fn heal(&self) -> Result<()> {
        self.run(|faults| async move {
            faults.topology.heal();
            Ok(())
        })
        .await
    }

    /// Ends all faults: heals partitions, resumes paused nodes and restarts crashed nodes. Then
    /// waits for replication.
    pub async fn recover(&self) -> Result<()> {
        self.run(|faults| async move {
            let topology = &faults.topology;
            let wait = faults.wait("recover the cluster");
            topology.heal();
            // The schedulers come first, so that the stores can register.
            for node in topology.nodes() {
                if topology.is_in(node, State::Paused) {
                    faults.resume_node(node, &wait).await?;
                } else if topology.is_in(node, State::Crashed) {
                    faults.restart_node(node, &wait).await?;
                }
            }
            topology.wait_for_replication(&wait).await
        })
        .await
    }

    /// Moves the leadership of the region that contains `key` to `store`, which must hold a replica
    /// of the region. If the store can reach a scheduler leader, the call also waits until the
    /// scheduler directs clients to the store.
    ///
    /// The scheduler may later move the leader again to balance the stores.
    pub async fn transfer_leader(&self, key: impl Into<Key>, store: Node) -> Result<()> {
        let key = key.into();
        self.run(move |faults| async move {
            let topology = &faults.topology;
            let action = format!("move the leader of key {key} to {store}");
            faults.check_transferee(store, topology.stores(), "a store", &action)?;
            let wait = faults.wait_to_inject(action).await?;
            let key = topology.region_key(&key, &wait).await?;

            let mut requests = Requests::default();
            loop {
                let (region, leader) = wait.until(|| topology.region_leader(&key)).await?;
                if leader == store {
                    match faults.check_reported(&key, store).await {
                        Ok(()) => return Ok(()),
                        Err(reason) => wait.retry(reason).await?,
                    }
                    continue;
                }

                let is_transferee = |id| topology.store_by_id(id) == Some(store);
                let Some(&peer) = region.peers.iter().find(|peer| is_transferee(peer.store_id))
                else {
                    let replicas = list(faults.placement(&region, leader).replicas);
                    return Err(wait.invalid(&format!("the region's replicas are on {replicas}")));
                };

                if requests.is_due() {
                    let request = topology.ask_store(leader, move |leader| {
                        leader.request_leader_transfer(&region, peer.id);
                        ready(())
                    });
                    // If the leader has just failed, the next iteration finds its successor.
                    let _ = request.await;
                }
                wait.retry(format!("{leader} is still the leader")).await?;
            }
        })
        .await
    }

    /// Makes `scheduler` the scheduler leader.
    pub async fn transfer_scheduler_leader(&self, scheduler: Node) -> Result<()> {
        self.run(move |faults| async move {
            let topology = &faults.topology;
            let action = format!("move the scheduler leader to {scheduler}");
            faults.check_transferee(scheduler, topology.schedulers(), "a scheduler", &action)?;
            let wait = faults.wait_to_inject(action).await?;
            let id = topology.get(scheduler)?.identity().id;

            let mut requests = Requests::default();
            loop {
                let leader = wait.until(|| topology.scheduler_leader()).await?;
                if leader == scheduler {
                    return Ok(());
                }

                if requests.is_due() {
                    let request = topology
                        .ask_scheduler(leader, move |it| ready(it.request_leader_transfer(id)));
                    requests.record(request.await);
                }
                wait.retry(requests.reason(format!("{leader} is still the leader"))).await?;
            }
        })
        .await
    }

    /// Splits the region that contains `key`, so that a region starts at `key`. Returns when that
    /// region has a leader and the scheduler knows it. Does nothing if a region already starts at
    /// `key`.
    ///
    /// In API mode v1, a split at a raw key commits an empty cluster to raw data. Use [`Key::txn`]
    /// to split such a cluster for transactions.
    pub async fn split(&self, key: impl Into<Key>) -> Result<()> {
        let key = key.into();
        self.run(move |faults| async move {
            let topology = &faults.topology;
            let wait = faults.wait(format!("split at key {key}"));
            if key.is_empty() {
                return Err(wait.invalid("the key is empty"));
            }
            let key = topology.region_key(&key, &wait).await?;

            let mut requests = Requests::default();
            loop {
                let (region, _) = wait.until(|| topology.region_leader(&key)).await?;
                if region.range.start == key {
                    return wait.until(|| topology.route_is_current(&key)).await;
                }

                let scheduler = wait.until(|| topology.scheduler_leader()).await?;
                let reason = format!("region {} has not split", region.id);
                if requests.is_due() {
                    let key = key.clone();
                    let request =
                        topology.ask_scheduler(scheduler, move |it| it.request_split(&region, key));
                    requests.record(request.await);
                }
                wait.retry(requests.reason(reason)).await?;
            }
        })
        .await
    }

    /// Returns the leader and the replicas of the region that contains `key`. Waits until the
    /// region has a leader that a majority of its replicas can reach and follow. A crashed, paused
    /// or isolated leader is therefore never returned. The call also waits until an isolated leader
    /// has stepped down. It does not need the scheduler, unless the key names a keyspace.
    pub async fn region_of(&self, key: impl Into<Key>) -> Result<Placement> {
        let key = key.into();
        self.run(move |faults| async move {
            let wait = faults.wait(format!("find the leader of key {key}"));
            let key = faults.topology.region_key(&key, &wait).await?;
            let (region, leader) = wait.until(|| faults.topology.region_leader(&key)).await?;
            Ok(faults.placement(&region, leader))
        })
        .await
    }

    /// Returns the scheduler leader. Waits until there is a leader that a majority of the members
    /// can reach and follow.
    pub async fn scheduler_leader(&self) -> Result<Node> {
        self.run(|faults| async move {
            let wait = faults.wait("find the scheduler leader");
            wait.until(|| faults.topology.scheduler_leader()).await
        })
        .await
    }

    /// Waits until the scheduler group has formed and every region is fully replicated. A region is
    /// fully replicated if it has the voters of its placement, or one on each store, and each
    /// voter has applied all writes that were acknowledged before the call.
    pub async fn wait_for_replication(&self) -> Result<()> {
        self.run(|faults| async move {
            faults.topology.wait_for_replication(&faults.wait("replicate all regions")).await
        })
        .await
    }

    /// Runs `call` on the control runtime.
    async fn run<T, F>(&self, call: impl FnOnce(Faults) -> F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        if self.topology.is_in(Node::Scheduler(1), State::Closed) {
            return Err(cluster_stopped());
        }

        // With the box, all calls with the same result type share tokio's task code.
        let call: Pin<Box<dyn Future<Output = Result<T>> + Send>> = Box::pin(call(self.clone()));
        match self.topology.runtime.spawn(call).await {
            Ok(result) => result,
            Err(error) if error.is_cancelled() => Err(cluster_stopped()),
            Err(error) => Err(Error::new(Code::Bug, error.to_string())),
        }
    }

    fn wait(&self, action: impl Into<String>) -> Wait<'_> {
        self.topology.wait(action.into(), self.timeout)
    }

    /// Starts the time limit for a fault. Before the cluster's first fault, waits for replication,
    /// because the cluster could not survive the loss of its first store or scheduler otherwise.
    ///
    /// The wait happens only once even if it fails, so that a cluster that cannot replicate its
    /// regions still accepts faults.
    async fn wait_to_inject(&self, action: impl Into<String>) -> Result<Wait<'_>> {
        let wait = self.wait(action);
        if self.topology.cluster.ready().schedulers.is_empty() {
            return Err(wait.invalid("scheduler.addr is empty, so the nodes share no network"));
        }

        let reason = "another call is waiting for the regions to be replicated";
        let mut has_formed = wait.limit(self.topology.has_formed.lock(), reason).await?;
        if !std::mem::replace(&mut *has_formed, true) {
            self.topology.wait_for_replication(&wait).await?;
        }
        Ok(wait)
    }

    async fn restart_node(&self, node: Node, wait: &Wait<'_>) -> Result<()> {
        let reason = match node {
            Node::Scheduler(_) => format!("{node} has not started"),
            Node::Store(_) => format!("{node} has not registered with a scheduler leader"),
        };
        let restarted = wait.limit(self.topology.get(node)?.restart(), &reason).await?;
        restarted
            .map_err(|state| wrong_state(wait, state))?
            .map_err(|error| Error::new(error.code(), format!("cannot restart {node}: {error}")))
    }

    async fn resume_node(&self, node: Node, wait: &Wait<'_>) -> Result<()> {
        let resumed = wait.limit(self.topology.get(node)?.resume(), "its thread is busy").await?;
        resumed.map_err(|state| wrong_state(wait, state))
    }

    /// Checks that `node` is running and is one of `eligible`, the nodes that `kind` describes.
    fn check_transferee(
        &self,
        node: Node,
        mut eligible: impl Iterator<Item = Node>,
        kind: &str,
        action: &str,
    ) -> Result<()> {
        let state = self.topology.get(node)?.state();
        let wait = self.wait(action);
        if !eligible.any(|other| other == node) {
            return Err(wait.invalid(&format!("{node} is not {kind}")));
        }
        if state == State::Running { Ok(()) } else { Err(wrong_state(&wait, state)) }
    }

    /// Checks that the scheduler knows the leader of `key`. Passes if `store`, which is that
    /// leader, has no scheduler leader to report to.
    async fn check_reported(&self, key: &Bytes, store: Node) -> Check<()> {
        match self.topology.scheduler_leader().await {
            Ok(scheduler) if self.topology.are_connected(scheduler, store) => {
                self.topology.route_is_current(key).await
            }
            _ => Ok(()),
        }
    }

    fn placement(&self, region: &Region, leader: Node) -> Placement {
        let voters = region.peers.iter().filter(|peer| peer.role != PeerRole::Learner);
        let mut replicas: Vec<Node> =
            voters.filter_map(|peer| self.topology.store_by_id(peer.store_id)).collect();
        replicas.sort_unstable();
        Placement { id: region.id.0, leader, replicas }
    }
}

/// The requests that one call has sent so far.
#[derive(Debug, Default)]
struct Requests {
    last_sent: Option<Instant>,
    /// Why the last request was rejected, unless some request was accepted.
    rejection: Option<String>,
    was_accepted: bool,
}

impl Requests {
    /// Returns whether the caller should send the request now.
    fn is_due(&mut self) -> bool {
        let is_due = self.last_sent.is_none_or(|sent| sent.elapsed() >= REQUEST_INTERVAL);
        if is_due {
            self.last_sent = Some(Instant::now());
        }
        is_due
    }

    fn record(&mut self, response: Check<Result<(), impl ToString>>) {
        let rejection = response.and_then(|result| result.map_err(|error| error.to_string())).err();
        self.was_accepted |= rejection.is_none();
        // A request that is in progress causes its repetitions to be rejected.
        self.rejection = rejection.filter(|_| !self.was_accepted);
    }

    /// Returns why the requests have had no effect: their rejection, or else `observed`.
    fn reason(&self, observed: String) -> String {
        self.rejection.clone().unwrap_or(observed)
    }
}

fn wrong_state(wait: &Wait<'_>, state: State) -> Error {
    match node_state(state) {
        Ok(state) => wait.invalid(&format!("the node is {state}")),
        Err(stopped) => stopped,
    }
}
