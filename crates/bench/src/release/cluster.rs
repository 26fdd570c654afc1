//! A disposable cluster for benchmarks that are too destructive to run on a user's cluster. The
//! scheduler and stores are child processes of this binary. They listen on loopback and keep their
//! data in a temporary directory.
//!
//! Addresses are allocated once, so a killed store restarts on the same address.
//!
//! Invariant: dropping the cluster leaves no processes or files behind.

use std::{
    fs::{self, File},
    io,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use client::{CertificateFiles, Security};
use tempfile::TempDir;
use testkit::{
    cluster::{self, ClusterLaunch, NodeId},
    process::tinykv_command,
};

use super::{delay, pd::Pd};
use crate::{error::Error, generator::children::warn_if_in_memory};

const PROGRAM: &str = "tinykv";

/// How long to wait for a node to become ready. The timeout is generous because a store reads all
/// of its data after a crash.
const READY_SECONDS: u64 = 120;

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

impl Cluster {
    /// Starts a scheduler and `stores` stores with the given settings (`KEY=VALUE`), and waits
    /// until every region is fully replicated. Data is stored under `data_dir`, or the system's
    /// temporary directory by default. TLS is enabled if `certificates` is given.
    pub(crate) async fn start(
        stores: usize,
        mut settings: Vec<String>,
        data_dir: Option<&Path>,
        certificates: Option<CertificateFiles>,
    ) -> Result<Cluster, Error> {
        let mut security = Security::default();
        if let Some(files) = certificates {
            let paths = [("ca", &files.ca), ("cert", &files.cert), ("key", &files.key)];
            let setting =
                |(name, path): (_, &PathBuf)| format!("security.{name}-path={}", path.display());
            settings.extend(paths.map(setting));
            security = Security::open(files).map_err(failed)?;
        }

        let parent = data_dir.map_or_else(std::env::temp_dir, Path::to_path_buf);
        let directory = fs::create_dir_all(&parent)
            .and_then(|()| TempDir::with_prefix_in("tinykv-bench-", &parent))
            .map_err(|source| Error::File { path: parent, source })?;
        warn_if_in_memory(directory.path());

        let binary = std::env::current_exe().map_err(failed)?;
        let launch = ClusterLaunch {
            stores,
            settings,
            is_detached: true,
            start_timeout: Duration::from_secs(READY_SECONDS),
            ..ClusterLaunch::new(&binary, directory.path(), &[])
        };
        let nodes = cluster::Cluster::new(launch).map_err(failed)?;

        let mut cluster = Cluster { nodes, security, commands: Vec::new(), directory };
        cluster.nodes.start(NodeId::Scheduler(1)).map_err(failed)?;
        cluster.wait_until_ready().await?;
        cluster.start_stores()?;
        cluster.wait_until_ready().await?;
        cluster.pd().wait_until_replicated().await?;
        Ok(cluster)
    }

    /// Returns the scheduler endpoints for clients.
    pub(crate) fn endpoints(&self) -> [String; 1] {
        [self.nodes.endpoints()]
    }

    /// Returns a client for the scheduler's HTTP API.
    pub(crate) fn pd(&self) -> Pd {
        Pd::new(&self.nodes.endpoints(), &self.security)
    }

    /// Returns the TLS configuration that clients need.
    pub(crate) fn security(&self) -> &Security {
        &self.security
    }

    /// Generates TLS certificates for use by another local cluster. The files are deleted when this
    /// cluster is dropped.
    pub(crate) async fn certificates(&self) -> Result<CertificateFiles, Error> {
        let directory = self.directory.path().join("tls");
        let dir = directory.display().to_string();
        tinykv(&["cert", "ca", "--dir", &dir]).await?;
        let node = ["--name", "node", "--role", "peer", "--host", "127.0.0.1"];
        tinykv(&[&["cert", "issue", "--dir", &dir][..], &node].concat()).await?;
        let [ca, cert, key] =
            ["ca.pem", "node.pem", "node-key.pem"].map(|name| directory.join(name));
        Ok(CertificateFiles { ca, cert, key })
    }

    /// Generates a key file for use by another local cluster. The file is deleted when this cluster is
    /// dropped.
    pub(crate) async fn key_file(&self) -> Result<PathBuf, Error> {
        let path = self.directory.path().join("data.key");
        tinykv(&["key", "new", &path.display().to_string()]).await?;
        Ok(path)
    }

    /// Starts all stores without waiting for them to become ready. The stores must not already be
    /// running.
    pub(crate) fn start_stores(&mut self) -> Result<(), Error> {
        for store in self.nodes.stores() {
            self.nodes.start(store).map_err(failed)?;
        }
        Ok(())
    }

    /// Restarts all stores behind proxies, so that connections to them have the round-trip time `rtt`.
    pub(crate) async fn delay_stores(&mut self, rtt: Duration) -> Result<(), Error> {
        self.kill_stores()?;
        for store in self.nodes.stores() {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.map_err(failed)?;
            let store = self.nodes.node_mut(store);
            store.advertised = listener.local_addr().map_err(failed)?.to_string();
            tokio::spawn(delay::proxy(listener, store.addr.clone(), rtt));
        }
        self.start_stores()?;
        self.wait_until_ready().await
    }

    /// Waits until all started nodes are ready.
    pub(crate) async fn wait_until_ready(&mut self) -> Result<(), Error> {
        let Err(error) = self.nodes.wait_until_ready().await else { return Ok(()) };

        let reason = format!("{error:#}");
        if error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::TimedOut) {
            return Err(Error::NotReady { program: PROGRAM, seconds: READY_SECONDS, reason });
        }
        Err(failed(reason))
    }

    /// Sends SIGKILL to all stores at once and waits for them to exit.
    pub(crate) fn kill_stores(&mut self) -> Result<(), Error> {
        self.nodes.kill(&self.nodes.stores()).map_err(failed)
    }

    /// Starts a `tinykv` subcommand that runs until the cluster is dropped.
    pub(crate) fn spawn(&mut self, arguments: &[&str]) -> Result<(), Error> {
        let log = self.directory.path().join(format!("command-{}.log", self.commands.len()));
        let mut command = program().map_err(failed)?;
        command.args(arguments).args(["--endpoints", &self.nodes.endpoints()]);
        command.stdout(Stdio::null()).stderr(File::create(&log).map_err(failed)?);
        self.commands.push((command.spawn().map_err(failed)?, log));
        Ok(())
    }

    /// Fails if a spawned command has exited.
    pub(crate) fn check_spawned(&mut self) -> Result<(), Error> {
        for (process, log) in &mut self.commands {
            if let Some(status) = process.try_wait().map_err(failed)? {
                let log = fs::read_to_string(log).map_err(failed)?;
                return Err(failed(format!("{status}: {}", log.trim())));
            }
        }
        Ok(())
    }

    /// Returns the process IDs of the running stores and the scheduler.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.nodes.pids().into_iter().map(|(_, pid)| pid).collect()
    }

    /// Returns the process IDs of the running stores.
    pub(crate) fn store_pids(&self) -> Vec<u32> {
        let pids = self.nodes.pids().into_iter();
        pids.filter(|(node, _)| matches!(node, NodeId::Store(_))).map(|(_, pid)| pid).collect()
    }

    /// Returns the total size of the cluster's files whose path has a component equal to `name`.
    pub(crate) fn disk_bytes(&self, name: &str) -> u64 {
        fn sum(directory: &Path, name: &str, counts: bool) -> u64 {
            let entries = fs::read_dir(directory).into_iter().flatten().flatten();
            let bytes = entries.map(|entry| {
                let counts = counts || entry.file_name() == name;
                match entry.metadata() {
                    Ok(found) if found.is_dir() => sum(&entry.path(), name, counts),
                    Ok(found) if counts => found.len(),
                    _ => 0,
                }
            });
            bytes.sum()
        }
        sum(self.directory.path(), name, false)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for (process, _) in &mut self.commands {
            let _ = process.kill().and_then(|()| process.wait());
        }
    }
}

/// Returns a command that runs this binary. The user's `TINYKV_*` environment variables are
/// removed, because they would override settings and skew the results.
fn program() -> io::Result<Command> {
    let mut command = tinykv_command(&std::env::current_exe()?);
    command.process_group(0).stdin(Stdio::null());
    Ok(command)
}

/// Runs a `tinykv` subcommand to completion.
pub(crate) async fn tinykv(arguments: &[&str]) -> Result<(), Error> {
    let arguments: Vec<String> = arguments.iter().map(|&word| word.to_owned()).collect();
    let run = move || program()?.args(arguments).output();
    let output = tokio::task::spawn_blocking(run).await.map_err(failed)?.map_err(failed)?;
    if output.status.success() {
        Ok(())
    } else {
        Err(failed(String::from_utf8_lossy(&output.stderr).trim()))
    }
}

fn failed(reason: impl std::fmt::Display) -> Error {
    Error::Program { program: PROGRAM, reason: format!("{reason:#}") }
}
