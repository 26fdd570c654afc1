//! A cluster for benchmarks that do to it what nobody wants done to his own: a scheduler and stores, each a process of
//! this executable, on loopback, with its data in a temporary folder.
//!
//! Addresses are chosen once, so that a store that was killed comes back where it was.
//!
//! Invariant: a dropped cluster has left neither processes nor files.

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

use super::pd::Pd;
use crate::{
    error::Error,
    generator::{
        children::{free_ports, last_line, warn_if_in_memory},
        clock,
    },
};

const PROGRAM: &str = "tinykv";

/// How long everything may take to be ready: after a crash stores read all that they have.
const READY_SECONDS: u64 = 120;

/// How often it is looked at meanwhile.
const READY_PAUSE: Duration = Duration::from_millis(10);

/// Tells the folders of one process apart.
static CLUSTERS: AtomicU32 = AtomicU32::new(0);

/// A running cluster.
#[derive(Debug)]
pub(crate) struct Cluster {
    folder: PathBuf,
    security: Security,
    scheduler: Node,
    stores: Vec<Node>,
}

#[derive(Debug)]
struct Node {
    name: String,
    /// What it is started with.
    arguments: Vec<String>,
    /// Where it listens (host:port).
    address: String,
    log: PathBuf,
    ready_file: PathBuf,
    process: Option<Child>,
}

impl Cluster {
    /// Starts a scheduler and so many stores, with these settings (`KEY=VALUE`) and data below `data_dir` (the system's
    /// temporary folder by default). With certificates it speaks TLS. Returns when every region has all its replicas.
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
        let number = CLUSTERS.fetch_add(1, Ordering::Relaxed);
        let folder = parent.join(format!("tinykv-bench-{}-{number}", std::process::id()));
        fs::create_dir_all(&folder)
            .map_err(|source| Error::File { path: folder.clone(), source })?;
        let ports = free_ports(1 + 2 * stores)
            .map_err(|source| Error::Machine { what: "ports", source })?;
        let mut addresses = ports.into_iter().map(|port| format!("127.0.0.1:{port}"));
        let mut address = || addresses.next().expect("as many as are taken");

        let at = address();
        let roles = ["--roles", "scheduler", "--scheduler-addr", &at];
        let scheduler = Node::new(&folder, "scheduler", &at, &roles, settings);
        let endpoint = at.clone();
        let stores = (1..=stores).map(|number| {
            let (at, status) = (address(), address());
            let roles = ["--roles", "store", "-e", &endpoint, "--addr", &at, "--status-addr"];
            let roles = [&roles[..], &[&status]].concat();
            Node::new(&folder, &format!("store-{number}"), &at, &roles, settings)
        });
        let stores = stores.collect();
        // From here on everything goes away whatever happens.
        let mut cluster = Cluster { folder, security, scheduler, stores };
        warn_if_in_memory(&cluster.folder);
        cluster.scheduler.start()?;
        cluster.scheduler.until_ready().await?;
        cluster.start_stores()?;
        cluster.until_ready().await?;
        cluster.pd().until_replicated().await?;
        Ok(cluster)
    }

    /// Where clients find the scheduler.
    pub(crate) fn endpoints(&self) -> [String; 1] {
        [self.scheduler.address.clone()]
    }

    /// The scheduler's other face.
    pub(crate) fn pd(&self) -> Pd {
        Pd::new(&self.scheduler.address, &self.security)
    }

    /// How clients speak with it.
    pub(crate) fn security(&self) -> &Security {
        &self.security
    }

    /// Makes certificates for another cluster on this machine. They go with this one's data.
    pub(crate) async fn certificates(&self) -> Result<CertificateFiles, Error> {
        let folder = self.folder.join("tls");
        let dir = folder.display().to_string();
        tinykv(&["cert", "ca", "--dir", &dir]).await?;
        let node = ["--name", "node", "--role", "peer", "--host", "127.0.0.1"];
        tinykv(&[&["cert", "issue", "--dir", &dir][..], &node].concat()).await?;
        let [ca, cert, key] = ["ca.pem", "node.pem", "node-key.pem"].map(|name| folder.join(name));
        Ok(CertificateFiles { ca, cert, key })
    }

    /// Starts the stores, which do not run, and waits for nothing.
    pub(crate) fn start_stores(&mut self) -> Result<(), Error> {
        self.stores.iter_mut().try_for_each(Node::start)
    }

    /// Waits until all stores say that they are ready.
    pub(crate) async fn until_ready(&mut self) -> Result<(), Error> {
        for store in &mut self.stores {
            store.until_ready().await?;
        }
        Ok(())
    }

    /// SIGKILL to all stores at once; returns when they are gone.
    pub(crate) fn kill_stores(&mut self) {
        self.stores.iter_mut().for_each(Node::strike);
        self.stores.iter_mut().for_each(Node::end);
    }

    /// Bytes of the files of all stores whose path has a part called `name`.
    pub(crate) fn disk_bytes(&self, name: &str) -> u64 {
        fn sum(folder: &Path, name: &str, counts: bool) -> u64 {
            let entries = fs::read_dir(folder).into_iter().flatten().flatten();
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
        sum(&self.folder, name, false)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill_stores();
        self.scheduler.strike();
        self.scheduler.end();
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// This program, without the variables of the caller's own cluster: they would change what is measured.
fn program() -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    let foreign = std::env::vars_os().map(|(name, _)| name);
    for name in foreign.filter(|name| name.to_string_lossy().starts_with("TINYKV_")) {
        command.env_remove(name);
    }
    command.process_group(0).stdin(Stdio::null());
    Ok(command)
}

/// Runs a command of this program to its end.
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
    fn new(folder: &Path, name: &str, at: &str, roles: &[&str], settings: &[String]) -> Node {
        let (data, ready_file) = (folder.join(name), folder.join(format!("{name}.json")));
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
            address: at.to_owned(),
            log: folder.join(format!("{name}.log")),
            ready_file,
            process: None,
        }
    }

    fn start(&mut self) -> Result<(), Error> {
        // Of the start before.
        let _ = fs::remove_file(&self.ready_file);
        let log = File::options().create(true).append(true).open(&self.log).map_err(failed)?;
        let mut command = program().map_err(failed)?;
        command.args(&self.arguments).stdout(Stdio::null()).stderr(log);
        self.process = Some(command.spawn().map_err(failed)?);
        Ok(())
    }

    async fn until_ready(&mut self) -> Result<(), Error> {
        let deadline = clock::now() + Duration::from_secs(READY_SECONDS);
        while !self.ready_file.exists() {
            let ended = self.process.as_mut().and_then(|process| process.try_wait().ok()).flatten();
            let reason = || format!("{}: {}", self.name, last_line(&self.log));
            if ended.is_some() {
                return Err(Error::Program { program: PROGRAM, reason: reason() });
            }
            if deadline < clock::now() {
                let (program, seconds) = (PROGRAM, READY_SECONDS);
                return Err(Error::NotReady { program, seconds, reason: reason() });
            }
            tokio::time::sleep(READY_PAUSE).await;
        }
        Ok(())
    }

    /// SIGKILL.
    fn strike(&mut self) {
        // It may be gone already; then there is nothing to do.
        let _ = self.process.as_mut().map(Child::kill);
    }

    fn end(&mut self) {
        let _ = self.process.take().map(|mut process| process.wait());
    }
}
