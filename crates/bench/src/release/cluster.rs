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
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use client::{CertificateFiles, Security};

use super::{delay, pd::Pd};
use crate::{
    error::Error,
    generator::{
        children::{free_ports, last_line, warn_if_in_memory},
        clock,
    },
};

const PROGRAM: &str = "tinykv";

/// How long to wait for a node to become ready. The timeout is generous because a store reads all
/// of its data after a crash.
const READY_SECONDS: u64 = 120;

/// The poll interval while waiting for a node to become ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A counter that makes directory names unique within this process.
static CLUSTER_COUNTER: AtomicU32 = AtomicU32::new(0);

/// A running temporary cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    directory: PathBuf,
    security: Security,
    scheduler: Node,
    stores: Vec<Node>,
    /// The long-running commands that use the cluster, with their log files.
    commands: Vec<(Child, PathBuf)>,
}

#[derive(Debug)]
struct Node {
    name: String,
    /// The node's command-line arguments.
    arguments: Vec<String>,
    /// The listen address (host:port).
    address: String,
    log: PathBuf,
    ready_file: PathBuf,
    process: Option<Child>,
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

        let settings = &settings;
        let parent = data_dir.map_or_else(std::env::temp_dir, Path::to_path_buf);
        let number = CLUSTER_COUNTER.fetch_add(1, Ordering::Relaxed);
        let directory = parent.join(format!("tinykv-bench-{}-{number}", std::process::id()));
        fs::create_dir_all(&directory)
            .map_err(|source| Error::File { path: directory.clone(), source })?;
        let ports = free_ports(1 + 2 * stores)
            .map_err(|source| Error::Os { what: "allocate ports", source })?;
        let mut addresses = ports.into_iter().map(|port| format!("127.0.0.1:{port}"));
        let mut address = || addresses.next().expect("enough ports should have been allocated");

        let listen_address = address();
        let roles = ["--roles", "scheduler", "--scheduler-addr", &listen_address];
        let scheduler = Node::new(&directory, "scheduler", &listen_address, &roles, settings);
        let endpoint = listen_address.clone();
        let stores = (1..=stores).map(|number| {
            let listen_address = address();
            let status = address();
            let roles =
                ["--roles", "store", "-e", &endpoint, "--addr", &listen_address, "--status-addr"];
            let roles = [&roles[..], &[&status]].concat();
            Node::new(&directory, &format!("store-{number}"), &listen_address, &roles, settings)
        });
        let stores = stores.collect();

        // From here on, dropping `cluster` cleans up the processes and files on any error.
        let mut cluster = Cluster { directory, security, scheduler, stores, commands: Vec::new() };
        warn_if_in_memory(&cluster.directory);
        cluster.scheduler.start()?;
        cluster.scheduler.wait_until_ready().await?;
        cluster.start_stores()?;
        cluster.wait_until_ready().await?;
        cluster.pd().wait_until_replicated().await?;
        Ok(cluster)
    }

    /// Returns the scheduler endpoints for clients.
    pub(crate) fn endpoints(&self) -> [String; 1] {
        [self.scheduler.address.clone()]
    }

    /// Returns a client for the scheduler's HTTP API.
    pub(crate) fn pd(&self) -> Pd {
        Pd::new(&self.scheduler.address, &self.security)
    }

    /// Returns the TLS configuration that clients need.
    pub(crate) fn security(&self) -> &Security {
        &self.security
    }

    /// Generates TLS certificates for use by another local cluster. The files are deleted when this
    /// cluster is dropped.
    pub(crate) async fn certificates(&self) -> Result<CertificateFiles, Error> {
        let directory = self.directory.join("tls");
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
        let path = self.directory.join("data.key");
        tinykv(&["key", "new", &path.display().to_string()]).await?;
        Ok(path)
    }

    /// Starts all stores without waiting for them to become ready. The stores must not already be
    /// running.
    pub(crate) fn start_stores(&mut self) -> Result<(), Error> {
        for store in &mut self.stores {
            store.start()?;
        }
        Ok(())
    }

    /// Restarts all stores behind proxies, so that connections to them have the round-trip time `rtt`.
    pub(crate) async fn delay_stores(&mut self, rtt: Duration) -> Result<(), Error> {
        self.kill_stores();
        for store in &mut self.stores {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.map_err(failed)?;
            let address = listener.local_addr().map_err(failed)?;
            store.arguments.extend(["--config".into(), format!("server.advertise-addr={address}")]);
            tokio::spawn(delay::proxy(listener, store.address.clone(), rtt));
        }
        self.start_stores()?;
        self.wait_until_ready().await
    }

    /// Waits until all stores are ready.
    pub(crate) async fn wait_until_ready(&mut self) -> Result<(), Error> {
        for store in &mut self.stores {
            store.wait_until_ready().await?;
        }
        Ok(())
    }

    /// Sends SIGKILL to all stores at once and waits for them to exit.
    pub(crate) fn kill_stores(&mut self) {
        for store in &mut self.stores {
            store.kill();
        }
        for store in &mut self.stores {
            store.reap();
        }
    }

    /// Starts a `tinykv` subcommand that runs until the cluster is dropped.
    pub(crate) fn spawn(&mut self, arguments: &[&str]) -> Result<(), Error> {
        let log = self.directory.join(format!("command-{}.log", self.commands.len()));
        let mut command = program().map_err(failed)?;
        command.args(arguments).args(["--endpoints", &self.scheduler.address]);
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
        self.store_pids()
            .into_iter()
            .chain(self.scheduler.process.as_ref().map(Child::id))
            .collect()
    }

    /// Returns the process IDs of the running stores.
    pub(crate) fn store_pids(&self) -> Vec<u32> {
        self.stores.iter().filter_map(|store| Some(store.process.as_ref()?.id())).collect()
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
        sum(&self.directory, name, false)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for (process, _) in &mut self.commands {
            let _ = process.kill().and_then(|()| process.wait());
        }
        self.kill_stores();
        self.scheduler.kill();
        self.scheduler.reap();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// Returns a command that runs this binary. The user's `TINYKV_*` environment variables are
/// removed, because they would override settings and skew the results.
fn program() -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    let names = std::env::vars_os().map(|(name, _)| name);
    for name in names.filter(|name| name.to_string_lossy().starts_with("TINYKV_")) {
        command.env_remove(name);
    }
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

fn failed(reason: impl ToString) -> Error {
    Error::Program { program: PROGRAM, reason: reason.to_string() }
}

impl Node {
    fn new(
        directory: &Path,
        name: &str,
        listen_address: &str,
        roles: &[&str],
        settings: &[String],
    ) -> Node {
        let data = directory.join(name);
        let ready_file = directory.join(format!("{name}.json"));
        let mut arguments = vec!["start".to_owned()];
        arguments.extend(roles.iter().map(|word| (*word).to_owned()));
        arguments.extend(["--data".to_owned(), data.display().to_string()]);
        arguments.extend(["--ready-file".to_owned(), ready_file.display().to_string()]);
        for setting in settings {
            arguments.extend(["--config".to_owned(), setting.clone()]);
        }
        Node {
            name: name.to_owned(),
            arguments,
            address: listen_address.to_owned(),
            log: directory.join(format!("{name}.log")),
            ready_file,
            process: None,
        }
    }

    fn start(&mut self) -> Result<(), Error> {
        // Remove the ready file left by the previous start.
        let _ = fs::remove_file(&self.ready_file);
        let log = File::options().create(true).append(true).open(&self.log).map_err(failed)?;
        let mut command = program().map_err(failed)?;
        command.args(&self.arguments).stdout(Stdio::null()).stderr(log);
        self.process = Some(command.spawn().map_err(failed)?);
        Ok(())
    }

    async fn wait_until_ready(&mut self) -> Result<(), Error> {
        let deadline = clock::now() + Duration::from_secs(READY_SECONDS);
        while !self.ready_file.exists() {
            let exit_status =
                self.process.as_mut().and_then(|process| process.try_wait().ok()).flatten();
            let reason = || format!("{}: {}", self.name, last_line(&self.log));
            if exit_status.is_some() {
                return Err(Error::Program { program: PROGRAM, reason: reason() });
            }
            if clock::now() > deadline {
                let program = PROGRAM;
                let seconds = READY_SECONDS;
                return Err(Error::NotReady { program, seconds, reason: reason() });
            }
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Sends SIGKILL to the process without waiting for it to exit.
    fn kill(&mut self) {
        // Ignore errors, since the process may already have exited.
        let _ = self.process.as_mut().map(Child::kill);
    }

    fn reap(&mut self) {
        let _ = self.process.take().map(|mut process| process.wait());
    }
}
