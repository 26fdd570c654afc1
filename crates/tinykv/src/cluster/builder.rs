//! The settings with which a [`Cluster`] starts.

use std::path::PathBuf;

use server::{
    Config,
    config::{ApiModeSource, EngineKind, NodeSettings, PersistedNodes},
};
use types::{ApiMode, Code};

use super::Cluster;
use crate::{Error, Result};

/// Configures and starts a [`Cluster`]. Created by [`Cluster::builder`]. By default, all servers
/// listen on ephemeral ports.
#[derive(Clone, Debug)]
pub struct ClusterBuilder {
    config: Config,
}

impl ClusterBuilder {
    pub(super) fn new() -> ClusterBuilder {
        let mut config = Config::default();
        config.scheduler.addr = "127.0.0.1:0".to_owned();
        config.server.addr = "127.0.0.1:0".to_owned();
        config.server.status_addr = "127.0.0.1:0".to_owned();
        ClusterBuilder { config }.in_memory()
    }

    /// Sets the number of stores. If the store address has a fixed port, the first store listens on
    /// that port, and the other stores use the following ports.
    pub fn stores(mut self, stores: usize) -> ClusterBuilder {
        self.config.node.stores = stores;
        self
    }

    /// Assigns `zones` to the stores in turn, and spreads replicas over them. If the number of
    /// stores is left at 1, each zone gets one store. Scheduler members belong to no zone.
    pub fn zones(mut self, zones: impl IntoIterator<Item = impl Into<String>>) -> ClusterBuilder {
        self.config.node.zones = zones.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the number of scheduler members. With three members, the scheduler stays available
    /// while a [fault](crate::Faults) affects one of them.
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
    ///
    /// If the number of stores or schedulers is left at 1, the cluster starts all those in `dir`.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> ClusterBuilder {
        self.config.node.data_dir = dir.into();
        if self.config.storage.engine == EngineKind::Memory {
            self.config.storage.engine = EngineKind::Lsm;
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

    /// Starts the cluster on threads of its own, and returns once the cluster is ready to serve
    /// clients.
    ///
    /// # Errors
    /// Returns an error if a port is in use, or if the data directory is locked, is corrupt or
    /// contains files that tinykv did not create.
    pub async fn start(mut self) -> Result<Cluster> {
        // A single node of a replicated cluster would have no quorum.
        let persisted = PersistedNodes::of(&self.config);
        let saved_zones = server::config::saved_zones(&self.config);
        let node = &mut self.config.node;
        if node.stores == 1 {
            node.stores = persisted.stores.max(node.zones.len()).max(1);
        }
        if node.schedulers == 1 {
            node.schedulers = persisted.schedulers.max(1);
        }

        node.check_zones()
            .map_err(|why| Error::new(Code::InvalidSetting, format!("node.zones {why}")))?;
        if node.zones.is_empty() {
            node.zones = saved_zones;
        }

        let location_labels = &mut self.config.replication.location_labels;
        if !node.zones.is_empty() && location_labels.is_empty() {
            location_labels.push(NodeSettings::ZONE_LABEL.to_owned());
        }

        Ok(Cluster::start(self.config, ApiModeSource::Setting).await?)
    }
}
