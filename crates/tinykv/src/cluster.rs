//! An in-process cluster that serves TiKV clients over the network, with fault injection.
//!
//! `server::isolated` runs the nodes. This module names them, keeps track of partitions
//! (`topology.rs`) and waits for the effects of faults (`observe.rs`). All waiting happens on the
//! cluster's own control runtime, so callers may use any executor.

mod builder;
mod faults;
mod key;
mod node;
mod observe;
mod topology;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use server::{
    Config, Ready, StartError, StopCause,
    config::{ApiModeSource, as_configured},
    isolated::IsolatedCluster,
};
use tokio::{
    runtime::{Handle, Runtime},
    task::JoinHandle,
};
use types::Code;

use self::topology::Topology;
use crate::{Error, Result};

pub use builder::ClusterBuilder;
use client::Client;
pub use faults::Faults;
pub use key::Key;
pub use node::{Node, NodeInfo, NodeState, Placement};

/// The default time limit of a call that waits for the cluster. An election takes two seconds, and
/// a store needs up to 13 seconds to notice that its scheduler has stopped responding.
const TIMEOUT: Duration = Duration::from_secs(30);

/// An in-process cluster: a scheduler and stores that any TiKV client can connect to. A process can
/// run several clusters at once.
///
/// Dropping the cluster stops its threads immediately, like a crash. Use [`Cluster::shutdown`] for
/// a graceful shutdown.
#[derive(Debug)]
pub struct Cluster {
    config: Box<Config>,
    topology: Arc<Topology>,
    _runtime: ControlRuntime,
}

/// The runtime on which a cluster starts and on which calls wait. It can be dropped anywhere.
#[derive(Debug)]
struct ControlRuntime(Option<Arc<Runtime>>);

impl Cluster {
    /// Returns a builder for an in-memory cluster on ephemeral ports.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::new()
    }

    pub(crate) async fn start(
        config: Config,
        api_source: ApiModeSource,
    ) -> Result<Cluster, StartError> {
        let runtime =
            crate::runtime(1).map_err(|error| StartError::new(error.code(), error.to_string()))?;
        let handle = runtime.handle().clone();
        let runtime = ControlRuntime(Some(Arc::new(runtime)));
        let nodes = spawn_start(&handle, config.clone(), api_source)
            .await
            .map_err(|error| StartError::new(Code::Bug, error.to_string()))??;
        let topology = Arc::new(Topology::new(nodes, config.node.clone(), handle));
        Ok(Cluster { config: Box::new(config), topology, _runtime: runtime })
    }

    pub(crate) fn ready(&self) -> &Ready {
        self.topology.cluster.ready()
    }

    /// Returns the addresses of the scheduler members. Pass them to a TiKV client as its PD
    /// endpoints.
    pub fn endpoints(&self) -> Vec<String> {
        addresses(&self.config.scheduler.addr, &self.ready().schedulers)
    }

    /// Returns the gRPC addresses of the stores.
    pub fn stores(&self) -> Vec<String> {
        addresses(&self.config.server.addr, &self.ready().stores)
    }

    /// Returns the addresses of the stores' HTTP status servers.
    pub fn status_addresses(&self) -> Vec<String> {
        addresses(&self.config.server.status_addr, &self.ready().statuses)
    }

    /// Returns the URL of the first scheduler's dashboard, or `None` if `http.dashboard` is off.
    pub fn dashboard_url(&self) -> Option<String> {
        self.ready().dashboard_url(&self.config)
    }

    /// Connects a client to this cluster. If TLS is enabled, the client uses the cluster's own
    /// certificate. Like any other client, it uses the network and is not part of any partition.
    pub async fn client(&self) -> Result<Client> {
        let security = self.topology.cluster.security().clone();
        Ok(Client::with_security(self.endpoints(), client::Options::default(), security).await?)
    }

    /// Returns a handle that injects faults into this cluster.
    pub fn faults(&self) -> Faults {
        Faults::new(Arc::clone(&self.topology), TIMEOUT)
    }

    /// Returns all nodes, schedulers first.
    pub fn nodes(&self) -> Vec<Node> {
        self.topology.nodes().collect()
    }

    /// Returns the stores, in the order of [`Cluster::stores`].
    pub fn store_nodes(&self) -> Vec<Node> {
        self.topology.stores().collect()
    }

    /// Returns the stores in `zone`.
    ///
    /// # Errors
    /// Returns an error if `zone` is not one of the [zones](ClusterBuilder::zones).
    pub fn zone_stores(&self, zone: &str) -> Result<Vec<Node>> {
        self.topology.zone_stores(zone)
    }

    /// Returns the scheduler members, in the order of [`Cluster::endpoints`].
    pub fn scheduler_nodes(&self) -> Vec<Node> {
        self.topology.schedulers().collect()
    }

    /// Returns the ID, the address and the current state of `node`.
    ///
    /// # Errors
    /// Returns an error if the cluster has no such node.
    pub fn node_info(&self, node: Node) -> Result<NodeInfo> {
        self.topology.info(node)
    }

    /// Returns the store that leads the region of `key`. See [`Faults::region_of`].
    pub async fn leader_of(&self, key: impl Into<Key>) -> Result<Node> {
        Ok(self.region_of(key).await?.leader)
    }

    /// Calls [`Faults::region_of`] with the default timeout.
    pub async fn region_of(&self, key: impl Into<Key>) -> Result<Placement> {
        self.faults().region_of(key).await
    }

    /// Calls [`Faults::scheduler_leader`] with the default timeout.
    pub async fn scheduler_leader(&self) -> Result<Node> {
        self.faults().scheduler_leader().await
    }

    /// Calls [`Faults::wait_for_replication`] with the default timeout.
    pub async fn wait_for_replication(&self) -> Result<()> {
        self.faults().wait_for_replication().await
    }

    /// Waits until a disk failure stops the cluster, and returns the error. Acknowledged writes
    /// remain durable. Injected faults do not end the wait.
    pub async fn stopped(&self) -> Error {
        let cause = self.failure().await;
        Error::new(cause.code, cause.message)
    }

    pub(crate) fn failure(&self) -> impl Future<Output = StopCause> + Send + use<> {
        self.topology.cluster.stopped()
    }

    /// Shuts down gracefully: ends all pauses and partitions, stops accepting requests, drains
    /// in-flight requests and flushes all data to disk. Crashed nodes stay down.
    pub async fn shutdown(self) -> Result<()> {
        let stopped = spawn_shutdown(Arc::clone(&self.topology));
        stopped.await.map_err(|error| Error::new(Code::Bug, error.to_string()))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // A `Faults` handle may outlive the cluster, so do not rely on the nodes being dropped.
        self.topology.cluster.close();
    }
}

impl Drop for ControlRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            stop_runtime(runtime);
        }
    }
}

/// Starts the nodes on `runtime`. Inside an `async fn`, the task would be compiled again in every
/// crate that starts a cluster.
fn spawn_start(
    runtime: &Handle,
    config: Config,
    api_source: ApiModeSource,
) -> JoinHandle<Result<IsolatedCluster, StartError>> {
    runtime.spawn(async move { IsolatedCluster::start(&config, api_source).await })
}

fn spawn_shutdown(topology: Arc<Topology>) -> JoinHandle<()> {
    let runtime = topology.runtime.clone();
    runtime.spawn(async move { topology.cluster.shutdown().await })
}

/// Formats the socket addresses in `bound` as strings. If the configured address `listen` has a
/// host name, the strings use that name instead of the IP address.
fn addresses(listen: &str, bound: &[SocketAddr]) -> Vec<String> {
    bound.iter().map(|bound| as_configured(listen, *bound)).collect()
}

/// Shuts down a runtime without blocking. Dropping a runtime panics in an async context, but this
/// function is safe to call there.
pub(crate) fn stop_runtime(runtime: Arc<Runtime>) {
    if let Some(runtime) = Arc::into_inner(runtime) {
        runtime.shutdown_background();
    }
}
