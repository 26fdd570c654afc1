//! A temporary cluster. The scheduler and the stores are child processes, which listen on loopback
//! and keep their data in a temporary directory.
//!
//! Addresses are allocated once, so a killed store restarts on the same address.
//!
//! Invariant: dropping the cluster leaves no processes or files behind.

use std::{
    fs::{self, File},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    rc::Rc,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use bench::{args::LoadArgs, clock, compare::Side, target::Target, workload::Workload};
use bytes::Bytes;
use client::{CallOptions, CertificateFiles, Client, Options, Security};
use tempfile::TempDir;
use testkit::{
    cluster::{self, ClusterLaunch, NodeId},
    process::tinykv_command,
};

use crate::pd::Pd;

/// The timeout of [`Cluster::client`]. It covers a restart, and a range deletion on a slow disk.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(600);

/// How long thousands of splits may take.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The number of splits that the scheduler is asked for at a time.
const SPLITS_PER_REQUEST: usize = 500;

/// The programs under test, and the place for their data.
#[derive(Debug)]
pub(crate) struct Launcher {
    pub(crate) tinykv: PathBuf,
    pub(crate) etcd: PathBuf,
    pub(crate) data_dir: PathBuf,
}

/// A running temporary cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    nodes: cluster::Cluster,
    security: Security,
    /// The long-running commands that use the cluster, with their log files.
    commands: Vec<(Child, PathBuf)>,
    /// This field comes last, so that the nodes are killed before their files are deleted.
    directory: TempDir,
}

impl Launcher {
    /// Starts a scheduler and `stores` stores with the given settings (`KEY=VALUE`), and waits
    /// until every region is fully replicated.
    pub(crate) async fn start(&self, stores: usize, settings: &[&str]) -> anyhow::Result<Cluster> {
        self.start_with(stores, settings, Security::default()).await
    }

    /// Starts a cluster that uses TLS.
    pub(crate) async fn start_with_tls(
        &self,
        stores: usize,
        files: CertificateFiles,
    ) -> anyhow::Result<Cluster> {
        let paths = [("ca", &files.ca), ("cert", &files.cert), ("key", &files.key)];
        let settings = paths.map(|(name, path)| format!("security.{name}-path={}", path.display()));
        let settings = settings.each_ref().map(String::as_str);
        self.start_with(stores, &settings, Security::open(files)?).await
    }

    async fn start_with(
        &self,
        stores: usize,
        settings: &[&str],
        security: Security,
    ) -> anyhow::Result<Cluster> {
        // The benchmarks compare fixed region layouts, so regions must not split under load.
        let settings = [&["split.qps-threshold=0", "split.byte-threshold=0"], settings].concat();
        let directory = self.temp_dir()?;
        let nodes = cluster::Cluster::new(ClusterLaunch {
            stores,
            is_detached: true,
            ..ClusterLaunch::new(&self.tinykv, directory.path(), &settings)
        })?;

        let mut cluster = Cluster { nodes, security, commands: Vec::new(), directory };
        cluster.nodes.start(NodeId::Scheduler(1))?;
        cluster.wait_until_ready().await?;
        cluster.start_stores()?;
        cluster.wait_until_ready().await?;
        cluster.pd().wait_until_replicated().await?;
        Ok(cluster)
    }

    /// Creates a directory for the data of one cluster.
    pub(crate) fn temp_dir(&self) -> anyhow::Result<TempDir> {
        let directory = temp_dir_in(&self.data_dir)?;
        bench::disk::warn_if_in_memory(directory.path());
        Ok(directory)
    }
}

/// Creates a directory for a backup. It is on tmpfs, so that the backup does not compete with the
/// stores for the disk.
pub(crate) fn backup_dir() -> anyhow::Result<TempDir> {
    temp_dir_in(Path::new("/dev/shm"))
}

fn temp_dir_in(parent: &Path) -> anyhow::Result<TempDir> {
    fs::create_dir_all(parent)
        .and_then(|()| TempDir::with_prefix_in("tinykv-bench-", parent))
        .with_context(|| format!("cannot create a directory in {}", parent.display()))
}

impl Cluster {
    /// Returns the scheduler's address.
    pub(crate) fn endpoint(&self) -> String {
        self.nodes.endpoints()
    }

    /// Returns a client for the scheduler's HTTP API.
    pub(crate) fn pd(&self) -> Pd {
        Pd::new(self.endpoint(), self.security.clone())
    }

    /// Connects a new client, whose operations may take minutes.
    pub(crate) async fn client(&self) -> client::Result<Client> {
        let call = CallOptions {
            timeout: CLIENT_TIMEOUT,
            attempt: CLIENT_TIMEOUT,
            ..CallOptions::default()
        };
        let options = Options { call, ..Options::default() };
        Client::with_security([self.endpoint()], options, self.security.clone()).await
    }

    /// Opens the cluster for `workload`, and loads the dataset if the workload reads it.
    pub(crate) async fn open(
        &self,
        workload: Workload,
        load: &LoadArgs,
    ) -> anyhow::Result<Rc<dyn Target>> {
        let load = LoadArgs { security: self.security.clone(), ..load.clone() };
        Ok(bench::open::open(workload, &load, &[self.endpoint()]).await?)
    }

    /// Opens the cluster as one side of a comparison.
    pub(crate) async fn side(
        &self,
        name: &'static str,
        workload: Workload,
        load: &LoadArgs,
    ) -> anyhow::Result<Side> {
        Ok(Side { name, target: self.open(workload, load).await?, workload })
    }

    /// Splits the regions at `keys`, which are region keys.
    pub(crate) async fn split(&self, keys: &[Bytes]) -> anyhow::Result<()> {
        let client = self.client().await?;
        let deadline = clock::now() + SPLIT_TIMEOUT;
        for batch in keys.chunks(SPLITS_PER_REQUEST) {
            while client.split_regions(batch).await? < 100 {
                ensure!(clock::now() < deadline, "{} splits did not finish in time", keys.len());
            }
        }
        Ok(())
    }

    /// Generates TLS certificates for use by another local cluster. The files are deleted when this
    /// cluster is dropped.
    pub(crate) async fn certificates(&self) -> anyhow::Result<CertificateFiles> {
        let directory = self.directory.path().join("tls");
        let dir = directory.display().to_string();
        self.run(&["cert", "ca", "--dir", &dir]).await?;
        let node = ["--name", "node", "--role", "peer", "--host", "127.0.0.1"];
        self.run(&[&["cert", "issue", "--dir", &dir][..], &node].concat()).await?;

        let [ca, cert, key] =
            ["ca.pem", "node.pem", "node-key.pem"].map(|name| directory.join(name));
        Ok(CertificateFiles { ca, cert, key })
    }

    /// Generates a key file for use by another local cluster. The file is deleted when this cluster is
    /// dropped.
    pub(crate) async fn key_file(&self) -> anyhow::Result<PathBuf> {
        let path = self.directory.path().join("data.key");
        self.run(&["key", "new", &path.display().to_string()]).await?;
        Ok(path)
    }

    /// Starts all stores without waiting for them to become ready. The stores must not already be
    /// running.
    pub(crate) fn start_stores(&mut self) -> anyhow::Result<()> {
        self.nodes.stores().into_iter().try_for_each(|store| self.nodes.start(store))
    }

    /// Waits until all started nodes are ready.
    pub(crate) async fn wait_until_ready(&mut self) -> anyhow::Result<()> {
        self.nodes.wait_until_ready().await.map(drop)
    }

    /// Sends SIGKILL to all stores at once and waits for them to exit.
    pub(crate) fn kill_stores(&mut self) -> anyhow::Result<()> {
        self.nodes.kill(&self.nodes.stores())
    }

    /// Runs a `tinykv` subcommand to completion, and returns its duration.
    pub(crate) async fn run(&self, arguments: &[&str]) -> anyhow::Result<Duration> {
        let mut command = self.command(arguments);
        let started = clock::now();
        let output = tokio::task::spawn_blocking(move || command.output()).await??;

        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "tinykv {} failed: {}", arguments[0], stderr.trim());
        Ok(clock::now() - started)
    }

    /// Starts a `tinykv` subcommand that runs until the cluster is dropped.
    pub(crate) fn spawn(&mut self, arguments: &[&str]) -> anyhow::Result<()> {
        let log = self.directory.path().join(format!("command-{}.log", self.commands.len()));
        let mut command = self.command(arguments);
        command.stdout(Stdio::null()).stderr(File::create(&log)?);
        self.commands.push((command.spawn()?, log));
        Ok(())
    }

    /// Fails if a spawned command has exited.
    pub(crate) fn check_spawned(&mut self) -> anyhow::Result<()> {
        for (process, log) in &mut self.commands {
            if let Some(status) = process.try_wait()? {
                bail!("tinykv exited with {status}: {}", fs::read_to_string(log)?.trim());
            }
        }
        Ok(())
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = tinykv_command(self.nodes.binary());
        command.args(arguments).args(["--endpoints", &self.endpoint()]);
        command.process_group(0).stdin(Stdio::null());
        command
    }

    /// Returns the process IDs of the running stores and the scheduler.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.nodes.pids().into_iter().map(|(_, pid)| pid).collect()
    }

    /// Returns the process IDs of the running stores.
    pub(crate) fn store_pids(&self) -> Vec<u32> {
        self.pids_of(&self.nodes.stores())
    }

    /// Returns the process ID of the scheduler, if it is running.
    pub(crate) fn scheduler_pids(&self) -> Vec<u32> {
        self.pids_of(&self.nodes.schedulers())
    }

    fn pids_of(&self, nodes: &[NodeId]) -> Vec<u32> {
        let pids = self.nodes.pids().into_iter();
        pids.filter(|(node, _)| nodes.contains(node)).map(|(_, pid)| pid).collect()
    }

    /// Returns the total size of the stores' data directories.
    pub(crate) fn store_disk_bytes(&self) -> u64 {
        let stores = self.nodes.stores().into_iter();
        stores.map(|store| directory_bytes(&self.nodes.node(store).data)).sum()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for (process, _) in &mut self.commands {
            let _ = process.kill().and_then(|()| process.wait());
        }
    }
}

/// Returns the total size of the files under `directory`. Skips those that vanish meanwhile.
fn directory_bytes(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let bytes = entries.map(|entry| match entry.metadata() {
        Ok(found) if found.is_dir() => directory_bytes(&entry.path()),
        Ok(found) => found.len(),
        Err(_) => 0,
    });
    bytes.sum()
}
