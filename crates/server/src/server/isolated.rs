//! A cluster in one process whose nodes can fail independently, for tests.
//!
//! Each scheduler member and each store is a [`Server`](super::Server) of its own, on a thread of
//! its own (`isolated/thread.rs`). The nodes talk to each other only through sockets, as separate
//! processes would. They share only their certificates, their roles and the channel for fatal
//! errors.
//!
//! | fault | mechanism |
//! |---|---|
//! | crash | The node drops its runtime, which closes all sockets, and then stops its threads. |
//! | restart | A new thread starts the node on the same addresses and the same data. |
//! | pause | The node stops driving its runtime, and its clock blocks the other threads. |
//! | partition | The node's [`tls::Firewall`] stalls its connections to the other side. |

mod clock;
mod machine;
mod node;
mod thread;

use config::{ApiModeSource, Config, StartError, StopCause, as_configured};
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, join_all},
};
use rpc::{monitoring::certificates, net::acceptor::Access};
use store_server::SchedulerClient;
use tls::Security;
use tokio::{sync::watch, task::JoinSet};
use types::Code;

use self::machine::{Role, SchedulerLink, Shared};
use super::{Ready, START_RETRY, check_data_dir, wait_for_failure};

pub use node::{Identity, IsolatedNode, State};
pub use scheduler_server::{MemberView, RegionsView, SchedulerNode};
pub use store_server::{Replica, StoreNode};

/// A running cluster of isolated nodes. Dropping the value crashes all nodes.
#[derive(Debug)]
pub struct IsolatedCluster {
    ready: Ready,
    shared: Shared,
    stores: Vec<IsolatedNode>,
    schedulers: Vec<IsolatedNode>,
    /// The task that reloads certificates and logs warnings about them.
    _monitor: JoinSet<()>,
}

impl IsolatedCluster {
    /// Starts the scheduler members and the stores that `config` describes, with the same addresses
    /// and directories as [`Server::start_with`](super::Server::start_with). Must be called on a
    /// Tokio runtime.
    ///
    /// # Errors
    /// Fails in the same cases as [`Server::start`](super::Server::start).
    pub fn start(
        config: &Config,
        api_source: ApiModeSource,
    ) -> BoxFuture<'_, Result<IsolatedCluster, StartError>> {
        // Boxing keeps the startup code from being compiled again in every calling crate.
        IsolatedCluster::start_nodes(config, api_source).boxed()
    }

    async fn start_nodes(
        config: &Config,
        api_source: ApiModeSource,
    ) -> Result<IsolatedCluster, StartError> {
        config.check_exposure(crate::Roles::ALL)?;
        check_data_dir(config)?;
        crate::check_master_keys(config, crate::Roles::ALL)?;
        let access = Access::open(&config.security, config.storage.api)?;
        let mut monitor = JoinSet::new();
        monitor.spawn(certificates::monitor(access.security.clone()).boxed());
        let shared = Shared { access, api_source, stopped: watch::Sender::new(None) };

        let schedulers = start_schedulers(config, &shared).await?;
        let link = link_to(config, &schedulers).await?;
        let mut stores = Vec::new();
        for nth in 0..config.node.stores {
            let role = Role::store(link.clone());
            stores.push(IsolatedNode::start(role, config.of_store(nth), nth, &shared).await?);
        }

        super::save_zones(config);

        let mut ready = schedulers[0].identity().ready.clone();
        for node in schedulers[1..].iter().chain(&stores) {
            let other = node.identity().ready.clone();
            ready.schedulers.extend(other.schedulers);
            ready.stores.extend(other.stores);
            ready.store_addresses.extend(other.store_addresses);
            ready.statuses.extend(other.statuses);
        }

        Ok(IsolatedCluster { ready, shared, stores, schedulers, _monitor: monitor })
    }

    /// Returns the cluster ID and the listening addresses. Faults do not change them.
    pub fn ready(&self) -> &Ready {
        &self.ready
    }

    /// Returns the nodes' TLS settings, without any node's firewall.
    pub fn security(&self) -> &Security {
        &self.shared.access.security
    }

    /// Returns the scheduler members.
    pub fn schedulers(&self) -> &[IsolatedNode] {
        &self.schedulers
    }

    /// Returns the stores.
    pub fn stores(&self) -> &[IsolatedNode] {
        &self.stores
    }

    /// Resolves when a node has failed fatally. An injected fault is not such a failure.
    pub fn stopped(&self) -> impl Future<Output = StopCause> + Send + use<> {
        wait_for_failure(self.shared.stopped.subscribe())
    }

    /// Ends all pauses and partitions, and shuts the nodes down gracefully, stores first. Leaders
    /// are not transferred, because no node stays up.
    pub async fn shutdown(&self) {
        for node in self.stores.iter().chain(&self.schedulers) {
            node.separate_from([]);
            // Only a paused node can be resumed, and the other nodes need no action.
            let _ = node.resume().await;
        }
        join_all(self.stores.iter().map(IsolatedNode::shutdown)).await;
        join_all(self.schedulers.iter().map(IsolatedNode::shutdown)).await;
    }

    /// Crashes all nodes permanently, and blocks until their threads have exited. Releases their
    /// ports, their directories and their in-memory data.
    pub fn close(&self) {
        let nodes = self.stores.iter().chain(&self.schedulers);
        let threads: Vec<_> = nodes.filter_map(IsolatedNode::close).collect();
        for thread in threads {
            thread.join();
        }
    }
}

/// Starts the scheduler members. If the cluster has stores, also waits for a scheduler leader.
async fn start_schedulers(
    config: &Config,
    shared: &Shared,
) -> Result<Vec<IsolatedNode>, StartError> {
    let first = IsolatedNode::start(Role::scheduler(), config.clone(), 0, shared).await?;
    let address = first.identity().address.clone();
    let mut members = vec![first];
    for nth in 1..config.node.schedulers {
        let config = config.of_scheduler(nth, &address);
        members.push(IsolatedNode::start(Role::scheduler(), config, nth, shared).await?);
    }

    for member in &members {
        for other in &members {
            let Identity { id, address, .. } = other.identity().clone();
            let added = member.on_scheduler(move |member| {
                member.add_route(id, &address);
                std::future::ready(())
            });
            added.await;
        }
    }

    if config.node.stores != 0 {
        members[0].on_scheduler(SchedulerNode::wait_for_leader).await;
    }
    Ok(members)
}

/// Returns the path on which the stores reach `schedulers`.
async fn link_to(
    config: &Config,
    schedulers: &[IsolatedNode],
) -> Result<SchedulerLink, StartError> {
    let mut endpoints = Vec::new();
    for Identity { address, ready, .. } in schedulers.iter().map(IsolatedNode::identity) {
        // The advertised address may belong to a proxy that has not started yet.
        if let Some(bound) = ready.scheduler {
            endpoints.extend([address.clone(), as_configured(&config.scheduler.addr, bound)]);
        }
    }
    if !endpoints.is_empty() {
        return Ok(SchedulerLink::Endpoints(endpoints));
    }
    let local = schedulers[0].on_scheduler(|member| std::future::ready(member.local())).await;
    let local =
        local.ok_or_else(|| StartError::new(Code::Bug, "the scheduler's thread panicked"))?;
    Ok(SchedulerLink::Direct(SchedulerClient::Local(local)))
}
