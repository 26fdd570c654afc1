//! Process-wide state shared by all scheduler members and stores in a process.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use config::{ApiModeSource, Config, StartError, StopCause};
use runtime::{
    Clock, Fs,
    file_guard::{FileGuard, Kind, Outcomes},
    real::{AnchoredFs, RealClock},
    retry_fs::Retrying,
};
use tokio::{net::TcpListener, sync::watch};
use types::{Code, sync::Mutex};

use crate::{
    admission::{large_requests::LargeRequestPool, memory_quota::MemoryQuota},
    auth::Authorizer,
    net::{
        acceptor::{Acceptor, Access},
        connections::DescriptorSupplier,
        listen::Phase,
    },
};

/// The resources shared by all components of a process: the clock, the file system, security
/// settings, memory quotas and shutdown signals.
#[derive(Clone, Debug)]
pub struct Process {
    /// The process clock.
    pub clock: Arc<dyn Clock>,
    /// The file system that holds the data directories.
    pub fs: Arc<dyn Fs>,
    /// Guards the files that the next start needs.
    pub files: Arc<FileGuard>,
    /// The TLS certificates and authorization rules.
    pub access: Access,
    /// Whether the process is running, draining or stopped.
    pub phase: watch::Sender<Phase>,
    /// The first fatal error, if one has occurred.
    pub stopped: watch::Sender<Option<StopCause>>,
    /// The thread pool for connections that carry large requests.
    pub large_request_pool: LargeRequestPool,
    /// The memory quota for responses, shared by all stores in the process. If the quota were
    /// divided among the stores, each share could be too small for a large response.
    pub response_quota: MemoryQuota,
    /// Whether the `storage.api` value was set explicitly or is only a default.
    pub api_source: ApiModeSource,
    /// The first store's port, if it was opened before the store and may have waiting clients.
    pub store_listener: Arc<Mutex<Option<TcpListener>>>,
}

/// Returns `None` for the files that a node recreates, or that an operator may delete to free space.
fn kind_of(path: &Path) -> Option<Kind> {
    let dir = path.parent()?.file_name().unwrap_or_default().to_string_lossy();
    if path.file_name()?.eq_ignore_ascii_case("RESERVE") {
        // On a full disk, a scheduler keeps its state in the reserve.
        return dir.starts_with("scheduler").then_some(Kind::Reserve);
    }
    match &*dir {
        "snapshots" => None,
        "raft" if path.extension().is_some_and(|it| it == "log" || it == "spare") => {
            Some(Kind::Log)
        }
        _ => Some(Kind::Metadata),
    }
}

/// Checks the certificates, the roles file and the key files as a start would.
fn check_security_files(
    config: &Config,
    check_keys: impl Fn(&Config) -> Result<(), StartError>,
) -> Outcomes {
    let security = &config.security;
    let files = security.files();
    if let Some(path) = files.iter().find(|path| matches!(path.try_exists(), Ok(false))) {
        return vec![(path.clone(), Err(io::ErrorKind::NotFound.into()))];
    }

    let mut checked: Vec<(&PathBuf, _)> = Vec::new();
    if security.encrypts_data() {
        checked.push((&security.encryption_key_file, check_keys(config)));
    }
    // A pipe can be read only once.
    if [&security.ca_path, &security.cert_path, &security.key_path].iter().all(|it| it.is_file()) {
        checked.push((&security.cert_path, security.open().map(drop)));
    }
    if security.roles_path.is_file() {
        let roles = Authorizer::open(&security.roles_path, config.storage.api);
        checked.push((&security.roles_path, roles.map(drop)));
    }

    let failure = |(path, result): (&PathBuf, Result<(), StartError>)| {
        Some((path.clone(), Err(io::Error::other(result.err()?.to_string()))))
    };
    checked.into_iter().filter_map(failure).collect()
}

/// Logs the outcomes of a check. A cleanup job can damage 100,000 files at once.
fn log_outcomes(outcomes: &Outcomes) {
    const LINES_MAX: usize = 32;
    for (path, outcome) in outcomes.iter().take(LINES_MAX) {
        let path = path.display();
        match outcome {
            Ok(()) => tracing::error!(%path, "restored a file that another program has damaged"),
            Err(error) => {
                tracing::error!(%path, %error, "a file is missing, so this node cannot restart")
            }
        }
    }
    if outcomes.len() > LINES_MAX {
        tracing::error!(count = outcomes.len() - LINES_MAX, "further files were damaged");
    }
}

impl Process {
    /// Creates a running process with the real clock and file system.
    pub fn new(access: Access) -> Process {
        let dirs = Arc::new(AnchoredFs::default());
        let fs = Retrying::<dyn Fs>::new(dirs.clone(), Arc::new(DescriptorSupplier));
        let files = FileGuard::new(dirs, fs.clone());
        Process {
            clock: Arc::new(RealClock::new()),
            fs: files.wrap(fs, kind_of),
            files,
            access,
            phase: watch::Sender::new(Phase::Running),
            stopped: watch::Sender::new(None),
            large_request_pool: LargeRequestPool::default(),
            response_quota: MemoryQuota::new(0),
            api_source: ApiModeSource::Setting,
            store_listener: Arc::default(),
        }
    }

    /// Keeps restoring or reporting damaged files, for the last time when the process drains.
    /// `check_keys` tells whether the key files decrypt the data directory.
    pub async fn guard_files(
        self,
        config: Arc<Config>,
        check_keys: impl Fn(&Config) -> Result<(), StartError> + Send + 'static,
    ) {
        const INTERVAL: Duration = Duration::from_secs(5);

        self.files.add_check(move || check_security_files(&config, &check_keys));

        let mut is_draining = false;
        while !is_draining {
            let draining = crate::net::listen::until_draining(self.phase());
            is_draining = tokio::time::timeout(INTERVAL, draining).await.is_ok();

            // One check restores only some of the SSTs.
            let mut has_work = true;
            while has_work {
                let files = Arc::clone(&self.files);
                let checked = tokio::task::spawn_blocking(move || files.check());
                let outcomes = checked.await.unwrap_or_default();
                log_outcomes(&outcomes);
                has_work = self.files.lacks_files() && outcomes.iter().any(|(_, it)| it.is_ok());
            }
        }
    }

    /// Subscribes to changes of the process phase.
    pub fn phase(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }

    /// Returns an acceptor for connections to this process's ports.
    pub fn acceptor(&self) -> Acceptor {
        Acceptor::new(self.access.clone(), self.phase(), self.large_request_pool.clone())
    }

    /// Reports a fatal error, which stops the process. Only the first cause is recorded.
    pub fn stop(&self, cause: StopCause) {
        self.stopped.send_if_modified(|stopped| {
            let first = stopped.is_none();
            stopped.get_or_insert(cause);
            first
        });
    }
}

/// Runs a blocking startup step on Tokio's blocking thread pool.
pub async fn blocking<T: Send + 'static, E: Into<StartError> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, StartError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result.map_err(Into::into),
        Err(error) => Err(StartError::new(
            Code::Bug,
            format!("startup task panicked or was cancelled: {error}"),
        )),
    }
}
