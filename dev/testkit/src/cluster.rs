//! A cluster of real scheduler and store processes. Each node keeps its directory, log and ports
//! across restarts.
//!
//! A node's advertised address can belong to a proxy, which forwards traffic to the node. See
//! [`Addresses`].
//!
//! Dropping the cluster kills all of its processes.

use std::{
    fmt,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail, ensure};

use crate::{
    address::unused_address,
    process::{Process, log_tail, tinykv_command, unprivileged_command},
};

/// The default time for a node to start or stop, which allows for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// One end of a network link: a node of the cluster, or any client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeId {
    /// A scheduler member, numbered from 1.
    Scheduler(usize),
    /// A store, numbered from 1.
    Store(usize),
    /// Any process that is not a node of the cluster.
    Client,
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NodeId::Scheduler(number) => write!(f, "scheduler-{number}"),
            NodeId::Store(number) => write!(f, "store-{number}"),
            NodeId::Client => f.write_str("client"),
        }
    }
}

/// The tinykv version that a node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// The older binary in an upgrade test.
    Older,
    /// The binary under test.
    Newer,
}

/// How a cluster's nodes are reached. All of them are on 127.0.0.1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Addresses {
    /// Each node advertises the address that it listens on.
    Direct,
    /// Each node advertises a second port, on which the caller runs a proxy.
    Proxied,
}

/// The configuration for starting a cluster.
#[derive(Clone, Debug)]
pub struct ClusterLaunch {
    /// The tinykv binary under test.
    pub binary: PathBuf,
    /// An older binary for upgrade tests. If set, all nodes initially run this binary.
    pub older: Option<PathBuf>,
    /// The directory for the nodes' data and logs.
    pub dir: PathBuf,
    /// The number of scheduler nodes. If 0, a single `tinykv dev` process runs both the scheduler
    /// and the only store, and needs the two ports of [`Addresses::Proxied`].
    pub schedulers: usize,
    /// The number of stores.
    pub stores: usize,
    /// Whether to reserve a spare store that can replace a decommissioned one.
    pub has_spare: bool,
    /// Settings for all nodes, as `KEY=VALUE`.
    pub settings: Vec<String>,
    /// How the nodes are reached.
    pub addresses: Addresses,
    /// Whether each node gets its own process group, so that only the caller receives a Ctrl-C.
    pub is_detached: bool,
    /// How long a node may take to start.
    pub start_timeout: Duration,
    /// How long a node may take to exit after SIGTERM.
    pub shutdown_timeout: Duration,
}

impl ClusterLaunch {
    /// Returns the configuration for one scheduler and one store, without proxies.
    pub fn new(binary: &Path, dir: &Path, settings: &[&str]) -> ClusterLaunch {
        ClusterLaunch {
            binary: binary.to_owned(),
            older: None,
            dir: dir.to_owned(),
            schedulers: 1,
            stores: 1,
            has_spare: false,
            settings: settings.iter().map(ToString::to_string).collect(),
            addresses: Addresses::Direct,
            is_detached: false,
            start_timeout: TIMEOUT,
            shutdown_timeout: TIMEOUT,
        }
    }
}

/// A node's configuration, which persists across restarts, and its current process.
#[derive(Debug)]
pub struct Node {
    /// The node's role and number.
    pub node_id: NodeId,
    /// The address that the process listens on.
    pub addr: String,
    /// The address that clients and other nodes connect to.
    pub advertised: String,
    /// The version to run on the next start.
    pub version: Version,
    /// The data directory. Callers may change this path before the node first starts.
    pub data: PathBuf,
    /// Whether the node belongs to the cluster. True even while the node is down, and false for a
    /// spare or decommissioned store.
    pub is_member: bool,
    /// The address of a store's status server.
    pub status_addr: String,
    /// Additional environment variables for the next start.
    pub environment: Vec<(&'static str, PathBuf)>,
    /// Whether the next start drops from root to an ordinary user, like the packaged service.
    pub is_unprivileged: bool,
    log: PathBuf,
    ready_file: PathBuf,
    process: Option<Process>,
}

/// The nodes of a cluster.
#[derive(Debug)]
pub struct Cluster {
    launch: ClusterLaunch,
    /// The scheduler members, followed by the stores.
    nodes: Vec<Node>,
}

impl Cluster {
    /// Allocates ports and creates the node directories, without starting any process.
    ///
    /// # Errors
    /// Returns an error if there are not enough free ports or a directory cannot be created.
    pub fn new(launch: ClusterLaunch) -> anyhow::Result<Cluster> {
        let stores = launch.stores + usize::from(launch.has_spare);
        let schedulers = (1..=launch.schedulers).map(NodeId::Scheduler);
        let node_ids = schedulers.chain((1..=stores).map(NodeId::Store));

        let version = if launch.older.is_some() { Version::Older } else { Version::Newer };
        let mut nodes = Vec::new();
        for node_id in node_ids {
            let node_dir = launch.dir.join(node_id.to_string());
            std::fs::create_dir_all(&node_dir)
                .with_context(|| format!("cannot create {}", node_dir.display()))?;

            let addr = unused_address()?.to_string();
            let status_addr = unused_address()?.to_string();
            let is_proxied = launch.addresses == Addresses::Proxied;
            let advertised = if is_proxied { unused_address()?.to_string() } else { addr.clone() };

            nodes.push(Node {
                node_id,
                addr,
                advertised,
                status_addr,
                environment: Vec::new(),
                is_unprivileged: false,
                version,
                data: node_dir.join("data"),
                is_member: node_id != NodeId::Store(launch.stores + 1),
                log: launch.dir.join(format!("{node_id}.log")),
                ready_file: node_dir.join("ready.json"),
                process: None,
            });
        }
        Ok(Cluster { launch, nodes })
    }

    /// Starts a single `tinykv dev` process, and waits until it is ready. Its stores use ephemeral
    /// ports, so `settings` may ask for several of them.
    pub async fn dev(binary: &Path, dir: &Path, settings: &[&str]) -> anyhow::Result<Cluster> {
        let launch = ClusterLaunch { schedulers: 0, ..ClusterLaunch::new(binary, dir, settings) };
        let mut cluster = Cluster::new(launch)?;

        let node = cluster.node_mut(NodeId::Store(1));
        node.addr = "127.0.0.1:0".to_owned();
        node.status_addr = "127.0.0.1:0".to_owned();
        cluster.start_and_wait(&[NodeId::Store(1)]).await?;
        Ok(cluster)
    }

    /// Returns all nodes, including a spare store. Scheduler members come first.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the nodes that belong to the cluster.
    pub fn node_ids(&self) -> Vec<NodeId> {
        self.nodes.iter().filter(|node| node.is_member).map(|node| node.node_id).collect()
    }

    /// Returns the stores that belong to the cluster.
    pub fn stores(&self) -> Vec<NodeId> {
        let mut node_ids = self.node_ids();
        node_ids.retain(|node_id| matches!(node_id, NodeId::Store(_)));
        node_ids
    }

    /// Returns the scheduler members.
    pub fn schedulers(&self) -> Vec<NodeId> {
        let mut node_ids = self.node_ids();
        node_ids.retain(|node_id| matches!(node_id, NodeId::Scheduler(_)));
        node_ids
    }

    /// Returns true if one process runs both the scheduler and the only store.
    pub fn is_one_store(&self) -> bool {
        self.launch.schedulers == 0
    }

    /// Returns the comma-separated scheduler endpoints for clients and stores.
    pub fn endpoints(&self) -> String {
        if self.is_one_store() {
            return self.nodes[0].advertised.clone();
        }
        let schedulers = self.schedulers();
        let urls = schedulers.iter().map(|node_id| &self.node(*node_id).advertised[..]);
        Vec::from_iter(urls).join(",")
    }

    /// Returns the node `node_id`. Panics for [`NodeId::Client`] or an unknown node.
    pub fn node(&self, node_id: NodeId) -> &Node {
        self.nodes
            .iter()
            .find(|node| node.node_id == node_id)
            .expect("node should exist in the cluster")
    }

    /// Like [`Cluster::node`], but returns a mutable reference.
    pub fn node_mut(&mut self, node_id: NodeId) -> &mut Node {
        self.nodes
            .iter_mut()
            .find(|node| node.node_id == node_id)
            .expect("node should exist in the cluster")
    }

    /// Starts a stopped node, without waiting for it to become ready.
    ///
    /// # Errors
    /// Returns an error if the process cannot be spawned.
    pub fn start(&mut self, node_id: NodeId) -> anyhow::Result<()> {
        let flags = self.default_flags(node_id);
        self.start_with(node_id, &Vec::from_iter(flags.split(' ')))
    }

    /// Like [`Cluster::start`], but `flags` replace the flags for the node's roles and addresses.
    ///
    /// # Errors
    /// Returns an error if the process cannot be spawned.
    pub fn start_with(&mut self, node_id: NodeId, flags: &[&str]) -> anyhow::Result<()> {
        let node = self.node(node_id);
        let binary = match (node.version, &self.launch.older) {
            (Version::Older, Some(older)) => older,
            _ => &self.launch.binary,
        };

        let mut command = if node.is_unprivileged {
            unprivileged_command(binary)
        } else {
            tinykv_command(binary)
        };
        if self.launch.is_detached {
            command.process_group(0);
        }
        command.envs(node.environment.clone());
        command.arg(if self.is_one_store() { "dev" } else { "start" });
        command.arg("--data").arg(&node.data).arg("--ready-file").arg(&node.ready_file).args(flags);
        for setting in &self.launch.settings {
            command.args(["--config", setting]);
        }

        let process = Process::spawn(command, node.ready_file.clone(), node.log.clone())?;
        self.node_mut(node_id).process = Some(process);
        Ok(())
    }

    /// Returns the flags for the node's roles and addresses, separated by spaces.
    fn default_flags(&self, node_id: NodeId) -> String {
        let Node { addr, advertised, status_addr, .. } = self.node(node_id);
        let endpoints = self.endpoints();

        // One-store mode has no proxy, so the scheduler listens on the advertised port.
        if self.is_one_store() {
            return format!(
                "--scheduler-addr {advertised} --config server.addr={addr} \
                 --config server.status-addr={status_addr}"
            );
        }
        if matches!(node_id, NodeId::Store(_)) {
            return format!(
                "--roles store --endpoints {endpoints} --addr {addr} \
                 --advertise-addr {advertised} --status-addr {status_addr}"
            );
        }

        let mut flags = format!(
            "--roles scheduler --scheduler-addr {addr} --advertise-scheduler-addr {advertised}"
        );
        // Older versions support only one scheduler member and lack this option.
        if self.launch.schedulers > 1 {
            flags += &format!(" --initial-cluster {endpoints}");
        }
        flags
    }

    /// Starts all of `node_ids`, and then waits until they are ready. No scheduler member becomes
    /// ready until a majority is running.
    ///
    /// # Errors
    /// Returns an error if a node cannot be spawned, exits or is not ready in time.
    pub async fn start_and_wait(&mut self, node_ids: &[NodeId]) -> anyhow::Result<()> {
        for node_id in node_ids {
            self.start(*node_id)?;
        }
        self.wait_until_ready().await.map(drop)
    }

    /// Lets the stores receive replicas however much of the host's disk other files use. Call this
    /// before the first start. The cluster's own settings take precedence.
    pub fn ignore_disk_usage(&mut self) {
        self.launch.settings.insert(0, "schedule.low-space-ratio=1.0".to_owned());
    }

    /// Returns the tinykv binary under test.
    pub fn binary(&self) -> &Path {
        &self.launch.binary
    }

    /// Runs a tinykv CLI command against the cluster and returns its stdout.
    ///
    /// # Errors
    /// Returns an error that includes stderr if the command fails.
    pub fn run_cli(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = tinykv_command(&self.launch.binary);
        command.args(["--endpoints", &self.endpoints()]).args(arguments);
        let output = command.output().context("cannot run the tinykv CLI")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "command {arguments:?} failed with {}: {stderr}",
            output.status
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Waits until every started node is ready. Returns the longest time that has elapsed since any
    /// of the nodes was spawned.
    ///
    /// # Errors
    /// Returns an error if a node exits or is not ready in time.
    pub async fn wait_until_ready(&mut self) -> anyhow::Result<Duration> {
        let mut longest = Duration::ZERO;
        for node in &mut self.nodes {
            if let Some(process) = &mut node.process {
                let took = process
                    .ready(self.launch.start_timeout)
                    .await
                    .with_context(|| format!("{} failed to start", node.node_id))?;
                longest = longest.max(took);
            }
        }
        Ok(longest)
    }

    /// Sends SIGKILL to all of `node_ids` and waits for them to exit.
    ///
    /// # Errors
    /// Returns an error if a node is not running or cannot be reaped.
    pub fn kill(&mut self, node_ids: &[NodeId]) -> anyhow::Result<()> {
        // Signal all nodes before waiting for any, so that they die at nearly the same time.
        let mut dying = Vec::new();
        for node_id in node_ids {
            let process = self.node_mut(*node_id).process.take();
            let process = process.with_context(|| format!("{node_id} is not running"))?;
            process.send_kill()?;
            dying.push(process);
        }
        for process in dying {
            process.kill()?;
        }
        Ok(())
    }

    /// Sends SIGTERM to a node and waits for a graceful shutdown.
    ///
    /// # Errors
    /// Returns an error if the node is not running, does not exit in time, or exits with a failure
    /// status.
    pub async fn stop(&mut self, node_id: NodeId) -> anyhow::Result<()> {
        let timeout = self.launch.shutdown_timeout;
        let node = self.node_mut(node_id);
        let mut process =
            node.process.take().with_context(|| format!("{node_id} is not running"))?;
        process.terminate()?;
        match process.wait_exit(timeout).await? {
            Some(status) if status.success() => Ok(()),
            Some(status) => {
                bail!("{node_id} exited with {status} after SIGTERM\n{}", log_tail(&node.log))
            }
            None => bail!("{node_id} did not exit within {timeout:?} of SIGTERM"),
        }
    }

    /// Returns the node's process.
    ///
    /// # Errors
    /// Returns an error if the node is not running.
    pub fn process(&mut self, node_id: NodeId) -> anyhow::Result<&mut Process> {
        self.node_mut(node_id).process.as_mut().with_context(|| format!("{node_id} is not running"))
    }

    /// Returns true if the node was started and has not been observed to exit.
    pub fn is_running(&self, node_id: NodeId) -> bool {
        self.node(node_id).process.is_some()
    }

    /// Records that the node's process has exited.
    pub fn mark_exited(&mut self, node_id: NodeId) {
        self.node_mut(node_id).process = None;
    }

    /// Deletes the data directory of a stopped node, so that the node's next start creates a new
    /// node.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be removed.
    pub fn wipe(&mut self, node_id: NodeId) -> anyhow::Result<()> {
        let data = &self.node(node_id).data;
        std::fs::remove_dir_all(data).with_context(|| format!("cannot remove {}", data.display()))
    }

    /// Returns the process IDs of the running nodes.
    pub fn pids(&self) -> Vec<(NodeId, u32)> {
        self.nodes
            .iter()
            .filter_map(|node| Some((node.node_id, node.process.as_ref()?.id())))
            .collect()
    }

    /// Reaps nodes that exited unexpectedly. Returns one message per node, with its exit status and
    /// log tail.
    ///
    /// # Errors
    /// Returns an error if the status of a process cannot be polled.
    pub async fn reap_unexpected_exits(&mut self) -> anyhow::Result<Vec<String>> {
        let mut exited = Vec::new();
        for node in &mut self.nodes {
            let Some(process) = &mut node.process else { continue };
            if let Some(status) = process.wait_exit(Duration::ZERO).await? {
                node.process = None;
                exited.push(format!(
                    "{} exited unexpectedly: {status}\n{}",
                    node.node_id,
                    log_tail(&node.log)
                ));
            }
        }
        Ok(exited)
    }

    /// Returns the log tails of all nodes.
    pub fn log_tails(&self) -> String {
        self.nodes.iter().map(|node| log_tail(&node.log) + "\n").collect()
    }

    /// Returns the directory for the nodes' data and logs.
    pub fn dir(&self) -> &Path {
        &self.launch.dir
    }
}
