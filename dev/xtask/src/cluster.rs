//! A blocking handle to a temporary `tinykv dev` cluster, for client tests and workloads.

use std::path::Path;

use tempfile::TempDir;
use testkit::cluster::{self, NodeId};

use crate::run::cache;

/// A running cluster. Dropping it kills the process, and then deletes its data.
#[derive(Debug)]
pub(crate) struct Cluster {
    nodes: cluster::Cluster,
    dir: TempDir,
}

impl Cluster {
    /// Starts a cluster with its data in the cache directory, because `/tmp` may be in memory.
    pub(crate) fn start(binary: &Path, settings: &[&str]) -> anyhow::Result<Cluster> {
        let dir = TempDir::new_in(cache("clusters")?)?;
        Ok(Cluster { nodes: block_on(cluster::Cluster::dev(binary, dir.path(), settings))?, dir })
    }

    /// Kills the cluster and restarts it on the same data, with new settings and new ports.
    pub(crate) fn restart(&mut self, binary: &Path, settings: &[&str]) -> anyhow::Result<()> {
        self.nodes.kill(&[NodeId::Store(1)])?;
        self.nodes = block_on(cluster::Cluster::dev(binary, self.dir.path(), settings))?;
        Ok(())
    }

    /// Sends SIGTERM and waits for a graceful shutdown.
    pub(crate) fn stop(mut self) -> anyhow::Result<()> {
        block_on(self.nodes.stop(NodeId::Store(1)))
    }

    /// Returns the address that clients connect to.
    pub(crate) fn scheduler(&self) -> String {
        self.nodes.endpoints()
    }

    pub(crate) fn print_log(&self) {
        println!("{}", self.nodes.log_tails());
    }
}

fn block_on<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(future)
}
