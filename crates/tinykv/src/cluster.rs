//! An in-process cluster that serves TiKV clients over the network.

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use client::Client;
use server::{
    Config, Ready, Roles, Server,
    config::{EngineKind, as_configured},
};
use tokio::runtime::Runtime;
use types::{ApiMode, Code, limits};

use crate::{Error, Result};

/// Configures and starts a [`Cluster`]. Created by [`Cluster::builder`]. By default, all servers
/// listen on ephemeral ports.
#[derive(Clone, Debug)]
pub struct ClusterBuilder {
    config: Config,
    threads: usize,
}

impl ClusterBuilder {
    fn new() -> ClusterBuilder {
        let mut config = Config::default();
        config.scheduler.addr = "127.0.0.1:0".to_owned();
        config.server.addr = "127.0.0.1:0".to_owned();
        config.server.status_addr = "127.0.0.1:0".to_owned();
        ClusterBuilder { config, threads: 1 }.in_memory()
    }

    /// Sets the number of stores. If the store address has a fixed port, the first store listens on
    /// that port, and the other stores use the following ports.
    pub fn stores(mut self, stores: usize) -> ClusterBuilder {
        self.config.node.stores = stores;
        self
    }

    /// Sets the number of scheduler members. All members run in this process, so more members add
    /// no real fault tolerance.
    pub fn schedulers(mut self, schedulers: usize) -> ClusterBuilder {
        self.config.node.schedulers = schedulers;
        self
    }

    /// Keeps all data in memory. The data is lost when the cluster stops. This is the default.
    pub fn in_memory(mut self) -> ClusterBuilder {
        self.config.storage.engine = EngineKind::Memory;
        self
    }

    /// Persists data in `dir`. The directory is created if it does not exist.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> ClusterBuilder {
        self.config.node.data_dir = dir.into();
        if self.config.storage.engine == EngineKind::Memory {
            self.config.storage.engine = EngineKind::Fjall;
        }
        self
    }

    /// Sets the API mode, which determines the requests that the cluster accepts. The mode cannot
    /// be changed once the data directory has been created.
    pub fn api(mut self, api: ApiMode) -> ClusterBuilder {
        self.config.storage.api = api;
        self
    }

    /// Sets the scheduler's listen address, which is the endpoint for clients. Port 0 selects an
    /// ephemeral port.
    pub fn scheduler_addr(mut self, addr: impl Into<String>) -> ClusterBuilder {
        self.config.scheduler.addr = addr.into();
        self
    }

    /// Modifies the [`Config`] directly, for settings that have no builder method.
    pub fn configure(mut self, change: impl FnOnce(&mut Config)) -> ClusterBuilder {
        change(&mut self.config);
        self
    }

    /// Starts the cluster on a dedicated runtime, and returns once the cluster is ready to serve
    /// clients.
    ///
    /// # Errors
    /// Returns an error if a port is in use, or if the data directory is locked, is corrupt or
    /// contains files that tinykv did not create.
    pub async fn start(self) -> Result<Cluster> {
        let runtime = crate::runtime(self.threads)?;
        let server = runtime
            .spawn(Server::start(self.config.clone(), Roles::ALL))
            .await
            .map_err(|error| Error::new(Code::Bug, error.to_string()))??;
        Ok(Cluster {
            config: Box::new(self.config),
            server: Some(server),
            runtime: Some(Arc::new(runtime)),
        })
    }
}

/// An in-process cluster: a scheduler and stores that any TiKV client can connect to. A process can
/// run several clusters at once.
///
/// Dropping the cluster stops its threads immediately, like a crash. Use [`Cluster::shutdown`] for
/// a graceful shutdown.
#[derive(Debug)]
pub struct Cluster {
    config: Box<Config>,
    server: Option<Server>,
    runtime: Option<Arc<Runtime>>,
}

impl Cluster {
    /// Returns a builder for an in-memory cluster on ephemeral ports.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::new()
    }

    fn ready(&self) -> Ready {
        self.server.as_ref().expect("server should be running until shutdown").ready()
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

    /// Returns the URL of the dashboard, or `None` if `http.dashboard` is off.
    pub fn dashboard_url(&self) -> Option<String> {
        self.ready().dashboard_url(&self.config)
    }

    /// Connects a client to this cluster. If TLS is enabled, the client uses the cluster's own
    /// certificate.
    pub async fn client(&self) -> Result<Client> {
        let server = self.server.as_ref().expect("server should be running until shutdown");
        let security = server.security().clone();
        Ok(Client::with_security(self.endpoints(), client::Options::default(), security).await?)
    }

    /// Waits until a disk failure stops the cluster, and returns the error. Acknowledged writes
    /// remain durable.
    pub async fn stopped(&self) -> Error {
        let cause =
            self.server.as_ref().expect("server should be running until shutdown").stopped().await;
        Error::new(cause.code, cause.message)
    }

    /// Shuts down gracefully: stops accepting requests, drains in-flight requests and flushes all
    /// data to disk.
    pub async fn shutdown(mut self) -> Result<()> {
        let (Some(server), Some(runtime)) = (self.server.take(), self.runtime.take()) else {
            return Ok(());
        };
        let stopped = runtime.spawn(server.shutdown(limits::DRAIN_TIMEOUT)).await;
        stop_runtime(runtime);
        stopped.map_err(|error| Error::new(Code::Bug, error.to_string()))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        drop(self.server.take());
        if let Some(runtime) = self.runtime.take() {
            stop_runtime(runtime);
        }
    }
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
