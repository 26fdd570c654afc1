//! A cluster of real processes: schedulers and stores, each with its folder, log and ports, over all starts.
//!
//! Ports are chosen once, outside of the range from which the kernel takes the ports of outgoing connections, so that
//! nobody takes one while its process is down. Everybody dials a node by its advertised address, which belongs to
//! [`crate::network`].
//!
//! Invariant: a dropped cluster has no process left.

use std::{
    collections::BTreeSet,
    fmt,
    net::TcpListener,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, bail, ensure};

use crate::process::{Process, log_tail};

/// How long a node may take to start.
const READY_WITHIN: Duration = Duration::from_secs(30);

/// How long a node may take to exit after SIGTERM.
const ENDED_WITHIN: Duration = Duration::from_secs(15);

/// Identifies a node, or the clients as one end of a network link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeId {
    /// The member of the scheduler that is counted so.
    Scheduler(usize),
    /// The store that is counted so.
    Store(usize),
    /// Everybody else.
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

/// Which program a node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// An older version of the product.
    Older,
    /// The one that is tried.
    Newer,
}

/// How the product is started.
#[derive(Clone, Debug)]
pub struct ClusterLaunch {
    /// Its executable.
    pub binary: PathBuf,
    /// That of an older version, with which all nodes begin.
    pub older: Option<PathBuf>,
    /// Where folders and logs lie.
    pub dir: PathBuf,
    /// The number of scheduler nodes. With 0, the only store runs the scheduler in its own process, as `tinykv dev`.
    pub schedulers: usize,
    /// How many stores.
    pub stores: usize,
    /// Whether there is one more store, which takes the place of one that leaves.
    pub has_spare: bool,
    /// Settings of all nodes, as `KEY=VALUE`.
    pub settings: Vec<String>,
}

/// A node: what stays of it over its starts, and its process if it runs.
#[derive(Debug)]
pub struct Node {
    /// Which one it is.
    pub node_id: NodeId,
    /// Where it listens.
    pub addr: String,
    /// What others dial.
    pub advertised: String,
    /// What it runs from its next start on.
    pub version: Version,
    /// Its data; may be moved before the first start.
    pub data: PathBuf,
    /// Whether it is one of the cluster, running or not.
    pub takes_part: bool,
    status_addr: String,
    log: PathBuf,
    ready_file: PathBuf,
    process: Option<Process>,
}

/// The nodes.
#[derive(Debug)]
pub struct Cluster {
    launch: ClusterLaunch,
    /// The schedulers first, then the stores.
    nodes: Vec<Node>,
}

/// Ports are taken from here: below those of outgoing connections.
const PORTS: std::ops::Range<u16> = 20_000..32_000;

impl Cluster {
    /// Chooses ports and makes folders. Nothing runs yet.
    ///
    /// # Errors
    /// There are not enough free ports, or the folder can't be used.
    pub fn new(launch: ClusterLaunch) -> anyhow::Result<Cluster> {
        let stores = launch.stores + usize::from(launch.has_spare);
        let schedulers = (1..=launch.schedulers).map(NodeId::Scheduler);
        let node_ids = schedulers.chain((1..=stores).map(NodeId::Store));
        let mut taken = BTreeSet::new();
        let mut port = || -> anyhow::Result<String> {
            for _ in 0..1000 {
                // Ports do not depend on the seed, so that runs with equal seeds can overlap.
                let port = fastrand::u16(PORTS);
                if taken.insert(port) && TcpListener::bind(("127.0.0.1", port)).is_ok() {
                    return Ok(format!("127.0.0.1:{port}"));
                }
            }
            bail!("no free port in {PORTS:?}")
        };
        let version = if launch.older.is_some() { Version::Older } else { Version::Newer };
        let mut nodes = Vec::new();
        for node_id in node_ids {
            let folder = launch.dir.join(node_id.to_string());
            std::fs::create_dir_all(&folder)
                .with_context(|| format!("cannot create {}", folder.display()))?;
            nodes.push(Node {
                node_id,
                addr: port()?,
                advertised: port()?,
                status_addr: port()?,
                version,
                data: folder.join("data"),
                takes_part: node_id != NodeId::Store(launch.stores + 1),
                log: launch.dir.join(format!("{node_id}.log")),
                ready_file: folder.join("ready.json"),
                process: None,
            });
        }
        Ok(Cluster { launch, nodes })
    }

    /// All nodes, the schedulers first, one that takes no part included.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// The nodes that are members of the cluster.
    pub fn node_ids(&self) -> Vec<NodeId> {
        self.nodes.iter().filter(|node| node.takes_part).map(|node| node.node_id).collect()
    }

    /// The store nodes.
    pub fn stores(&self) -> Vec<NodeId> {
        let mut node_ids = self.node_ids();
        node_ids.retain(|node_id| matches!(node_id, NodeId::Store(_)));
        node_ids
    }

    /// The scheduler nodes.
    pub fn schedulers(&self) -> Vec<NodeId> {
        let mut node_ids = self.node_ids();
        node_ids.retain(|node_id| matches!(node_id, NodeId::Scheduler(_)));
        node_ids
    }

    /// Whether one process runs both the scheduler and the only store.
    pub fn is_one_store(&self) -> bool {
        self.launch.schedulers == 0
    }

    /// What clients and stores dial to find the scheduler.
    pub fn endpoints(&self) -> String {
        if self.is_one_store() {
            return self.nodes[0].advertised.clone();
        }
        let schedulers = self.schedulers();
        let urls = schedulers.iter().map(|node_id| &self.node(*node_id).advertised[..]);
        Vec::from_iter(urls).join(",")
    }

    /// The node at `node_id`, which is none of the clients.
    pub fn node(&self, node_id: NodeId) -> &Node {
        self.nodes.iter().find(|node| node.node_id == node_id).expect("a node of this cluster")
    }

    /// Like [`Cluster::node`].
    pub fn node_mut(&mut self, node_id: NodeId) -> &mut Node {
        self.nodes.iter_mut().find(|node| node.node_id == node_id).expect("a node of this cluster")
    }

    /// Starts a node that is down. It is not ready yet.
    ///
    /// # Errors
    /// The executable or the folder can't be used.
    pub fn start(&mut self, node_id: NodeId) -> anyhow::Result<()> {
        let schedulers = self.endpoints();
        let launch = self.launch.clone();
        let node = self.node_mut(node_id);
        let binary = match (node.version, &launch.older) {
            (Version::Older, Some(older)) => older,
            _ => &launch.binary,
        };
        let mut command = product(binary);
        command
            .arg(if launch.schedulers == 0 { "dev" } else { "start" })
            .arg("--data")
            .arg(&node.data)
            .arg("--ready-file")
            .arg(&node.ready_file);
        match node_id {
            // There is no proxy in this mode, so the scheduler takes the advertised port.
            _ if launch.schedulers == 0 => {
                command.args(["--scheduler-addr", &node.advertised]);
                command.args(["--config", &format!("server.addr={}", node.addr)]);
                command.args(["--config", &format!("server.status-addr={}", node.status_addr)]);
            }
            NodeId::Scheduler(_) => {
                command.args(["--roles", "scheduler", "--scheduler-addr", &node.addr]);
                command.args(["--advertise-scheduler-addr", &node.advertised]);
                // Older versions have one, and no such option.
                if 1 < launch.schedulers {
                    command.args(["--initial-cluster", &schedulers]);
                }
            }
            _ => {
                command.args(["--roles", "store", "--endpoints", &schedulers]);
                command.args(["--addr", &node.addr, "--advertise-addr", &node.advertised]);
                command.args(["--status-addr", &node.status_addr]);
            }
        }
        for setting in &launch.settings {
            command.args(["--config", setting]);
        }
        node.process = Some(Process::spawn(command, node.ready_file.clone(), node.log.clone())?);
        Ok(())
    }

    /// Runs the product's command line against the cluster, and returns what it has printed.
    ///
    /// # Errors
    /// It failed, with what it said.
    pub fn ask(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = product(&self.launch.binary);
        command.args(["--endpoints", &self.endpoints()]).args(arguments);
        let output = command.output().context("cannot run the command line")?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{arguments:?}: {}: {said}", output.status);
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Waits until every node that was started is ready. Returns the longest time since a start.
    ///
    /// # Errors
    /// One ended, or was not ready in time.
    pub async fn ready(&mut self) -> anyhow::Result<Duration> {
        let mut longest = Duration::ZERO;
        for node in &mut self.nodes {
            if let Some(process) = &mut node.process {
                let (_, took) = process
                    .ready(READY_WITHIN)
                    .await
                    .with_context(|| format!("{} does not come up", node.node_id))?;
                longest = longest.max(took);
            }
        }
        Ok(longest)
    }

    /// SIGKILL to all of `node_ids`, and waits for their end.
    ///
    /// # Errors
    /// One of them is down, or can't be waited for.
    pub fn kill(&mut self, node_ids: &[NodeId]) -> anyhow::Result<()> {
        // All get the signal before the first is waited for.
        let mut dying = Vec::new();
        for node_id in node_ids {
            let process = self.node_mut(*node_id).process.take();
            let process = process.with_context(|| format!("{node_id} does not run"))?;
            process.strike()?;
            dying.push(process);
        }
        for process in dying {
            process.kill()?;
        }
        Ok(())
    }

    /// SIGTERM, and waits for the end in order.
    ///
    /// # Errors
    /// It runs on, or ended otherwise.
    pub async fn stop(&mut self, node_id: NodeId) -> anyhow::Result<()> {
        let node = self.node_mut(node_id);
        let mut process = node.process.take().with_context(|| format!("{node_id} does not run"))?;
        process.terminate()?;
        match process.ended(ENDED_WITHIN).await? {
            Some(status) if status.success() => Ok(()),
            Some(status) => {
                bail!("after SIGTERM {node_id} ended with {status}\n{}", log_tail(&node.log))
            }
            None => bail!("after SIGTERM {node_id} still runs after {ENDED_WITHIN:?}"),
        }
    }

    /// The node's process.
    ///
    /// # Errors
    /// It does not run.
    pub fn process(&mut self, node_id: NodeId) -> anyhow::Result<&mut Process> {
        self.node_mut(node_id).process.as_mut().with_context(|| format!("{node_id} does not run"))
    }

    /// Whether the node has a process, as far as is known.
    pub fn runs(&self, node_id: NodeId) -> bool {
        self.node(node_id).process.is_some()
    }

    /// Takes note that the node's process has ended.
    pub fn forget(&mut self, node_id: NodeId) {
        self.node_mut(node_id).process = None;
    }

    /// Removes the data of a node that is down: its next start is that of a new machine.
    ///
    /// # Errors
    /// The folder can't be removed.
    pub fn wipe(&mut self, node_id: NodeId) -> anyhow::Result<()> {
        let data = &self.node(node_id).data;
        std::fs::remove_dir_all(data).with_context(|| format!("cannot remove {}", data.display()))
    }

    /// The process ids of the nodes that run.
    pub fn ids(&self) -> Vec<(NodeId, u32)> {
        self.nodes
            .iter()
            .filter_map(|node| Some((node.node_id, node.process.as_ref()?.id())))
            .collect()
    }

    /// Notices nodes that ended by themselves: returns them with what they said last.
    ///
    /// # Errors
    /// A process can't be asked.
    pub async fn ended_by_themselves(&mut self) -> anyhow::Result<Vec<String>> {
        let mut ended = Vec::new();
        for node in &mut self.nodes {
            let Some(process) = &mut node.process else { continue };
            if let Some(status) = process.ended(Duration::ZERO).await? {
                node.process = None;
                ended.push(format!(
                    "{} ended by itself: {status}\n{}",
                    node.node_id,
                    log_tail(&node.log)
                ));
            }
        }
        Ok(ended)
    }

    /// The ends of all logs.
    pub fn log_tails(&self) -> String {
        self.nodes.iter().map(|node| log_tail(&node.log) + "\n").collect()
    }

    /// Where folders and logs lie.
    pub fn dir(&self) -> &Path {
        &self.launch.dir
    }
}

/// The product, without the variables of whoever runs this program.
fn product(binary: &Path) -> Command {
    let mut command = Command::new(binary);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("TINYKV_") {
            command.env_remove(name);
        }
    }
    command
}
