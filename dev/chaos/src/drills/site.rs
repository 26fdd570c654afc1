//! One cluster of a drill. It tracks which nodes should run, so that an aborted step can be repeated.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use serde_json::Value;
use testkit::cluster::{Cluster, ClusterLaunch, NodeId};
use types::Region;

use super::{Options, TIMEOUT, model};
use crate::{
    admin::Admin,
    connect::{dial_stores, retry, workload_dialer},
    dial::Tinykv,
    direct::{Direct, TXN, region_key},
};

/// The key file that all nodes of an encrypted site share.
pub(super) const KEY_FILE: &str = "data.key";

/// The short intervals let the nodes notice and report damage within seconds.
const SETTINGS: [&str; 5] = [
    "storage.api=v2",
    "memory.limit=256MiB",
    "storage.scrub-interval=10s",
    "gc.poll-safe-point-interval=1s",
    "raftstore.pd-store-heartbeat-tick-interval=2s",
];

#[derive(Clone, Copy)]
pub(super) struct Topology {
    /// The number of stores, which is also the replica count.
    pub stores: usize,
    pub is_encrypted: bool,
}

pub(super) struct Site {
    pub cluster: Cluster,
    /// The stores with which the cluster was created.
    pub stores: Vec<Direct>,
    /// The nodes that start again after a crash.
    pub enabled: BTreeSet<NodeId>,
    /// Whether the other schedulers join the first one, instead of forming a cluster with it.
    pub is_rebuilt: bool,
}

impl Site {
    /// Allocates a site in the subdirectory `name`, without starting it.
    pub(super) fn new(
        options: &Options,
        name: &str,
        schedulers: usize,
        topology: Topology,
    ) -> anyhow::Result<Site> {
        let mut launch = ClusterLaunch {
            schedulers,
            stores: topology.stores,
            has_spare: true,
            ..ClusterLaunch::new(&options.binary, &options.dir.join(name), &SETTINGS)
        };
        launch.settings.push(format!("replication.max-replicas={}", topology.stores));
        if topology.is_encrypted {
            let file = options.dir.join(KEY_FILE);
            launch.settings.push(format!("security.encryption.key-file={}", file.display()));
        }
        launch.settings.extend(options.settings.clone());

        let mut cluster = Cluster::new(launch)?;
        cluster.ignore_disk_usage();
        Ok(Site { cluster, stores: Vec::new(), enabled: BTreeSet::new(), is_rebuilt: false })
    }

    /// Starts a new cluster. The stores start in order, because recovery breaks ties by store ID.
    pub(super) async fn bootstrap(&mut self) -> anyhow::Result<()> {
        self.start(&self.cluster.schedulers()).await?;
        for store in self.cluster.stores() {
            self.start(&[store]).await?;
        }
        self.stores = dial_stores(&self.cluster, &self.connect().await?).await?;
        self.await_healthy().await
    }

    /// Enables `node_ids`, and starts every enabled node that is not running.
    pub(super) async fn start(&mut self, node_ids: &[NodeId]) -> anyhow::Result<()> {
        self.enabled.extend(node_ids);
        for &node_id in &self.enabled {
            if self.cluster.is_running(node_id) {
                continue;
            }
            if self.is_rebuilt && matches!(node_id, NodeId::Scheduler(2..)) {
                let addr = &self.cluster.node(node_id).addr;
                let first = &self.cluster.node(NodeId::Scheduler(1)).addr;
                let flags = format!("--roles scheduler --scheduler-addr {addr} --join {first}");
                self.cluster.start_with(node_id, &Vec::from_iter(flags.split(' ')))?;
            } else {
                self.cluster.start(node_id)?;
            }
        }

        // A store does not become ready without a scheduler.
        if self.enabled.contains(&NodeId::Scheduler(1)) {
            self.cluster.wait_until_ready().await?;
        }
        Ok(())
    }

    /// Kills those of `node_ids` that are running, and keeps them down.
    pub(super) fn kill(&mut self, node_ids: &[NodeId]) -> anyhow::Result<()> {
        self.enabled.retain(|node_id| !node_ids.contains(node_id));
        let running = node_ids.iter().copied().filter(|node_id| self.cluster.is_running(*node_id));
        self.cluster.kill(&Vec::from_iter(running))
    }

    /// Like [`Site::kill`], but also deletes the nodes' data.
    pub(super) fn destroy(&mut self, node_ids: &[NodeId]) -> anyhow::Result<()> {
        self.kill(node_ids)?;
        for &node_id in node_ids {
            if self.cluster.node(node_id).data.exists() {
                self.cluster.wipe(node_id)?;
            }
        }
        Ok(())
    }

    /// Kills all enabled nodes at once, and starts them again. Fails if one had exited by itself.
    pub(super) async fn crash(&mut self) -> anyhow::Result<()> {
        let exited = self.cluster.reap_unexpected_exits().await?;
        let all_run = self.enabled.iter().all(|node_id| self.cluster.is_running(*node_id));
        ensure!(exited.is_empty() || all_run, "{}", exited.join("\n"));

        let node_ids = Vec::from_iter(self.enabled.iter().copied());
        self.kill(&node_ids)?;
        self.start(&node_ids).await
    }

    pub(super) async fn connect(&self) -> anyhow::Result<Tinykv> {
        let endpoints = self.cluster.endpoints();
        retry(TIMEOUT, async || Ok(workload_dialer(0).dial(&endpoints).await?)).await
    }

    pub(super) async fn timestamp(&self) -> anyhow::Result<u64> {
        let connection = self.connect().await?;
        retry(TIMEOUT, async || Ok(connection.client().timestamp().await?.0)).await
    }

    /// Waits until `tinykv status` reports a healthy cluster, and all scheduler members vote.
    pub(super) async fn await_healthy(&self) -> anyhow::Result<()> {
        let connection = self.connect().await?;
        let is_healthy = async || {
            let members = connection.members().await?;
            let learners = members.iter().filter(|member| member.is_learner).count();
            let members = members.len();
            let is_complete = members == self.cluster.schedulers().len() && learners == 0;
            ensure!(is_complete, "the scheduler has {members} members, with {learners} learners");
            Admin::of(&self.cluster).status().await?.check_recovered()
        };
        retry(TIMEOUT, is_healthy).await
    }

    /// Waits until the checkpoint at the JSON `pointer` in `tinykv status` has reached `ts`.
    pub(super) async fn await_checkpoint(&self, pointer: &str, ts: u64) -> anyhow::Result<()> {
        let has_reached = async || {
            let status: Value = Admin::of(&self.cluster).json("status").await?;
            let checkpoint = status.pointer(pointer).and_then(Value::as_u64);
            ensure!(checkpoint >= Some(ts), "{pointer} has not reached {ts}: {status}");
            Ok(())
        };
        retry(TIMEOUT, has_reached).await
    }

    /// Returns the region of the first transactional key, and its leader.
    pub(super) async fn first_txn_region(&self) -> anyhow::Result<(Region, &Direct)> {
        let key = region_key(TXN, &model::key(0));
        let mut regions = self.connect().await?.regions().await?.into_iter();
        let info = regions.find(|info| info.region.range.contains(&key));
        let info = info.context("the region is not listed")?;
        let leader =
            self.stores.iter().find(|store| info.leader.is_some_and(|id| id.0 == store.id));
        Ok((info.region, leader.context("the region has no leader")?))
    }
}
