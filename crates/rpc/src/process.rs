//! Process-wide state shared by all scheduler members and stores in a process.

use std::sync::Arc;

use config::{ApiModeSource, StartError, StopCause};
use runtime::{
    Clock, Fs,
    file_guard::FileGuard,
    real::{RealClock, RealFs},
    retry_fs::Retrying,
};
use tokio::{net::TcpListener, sync::watch};
use types::{Code, sync::Mutex};

use crate::{
    admission::{large_requests::LargeRequestPool, memory_quota::MemoryQuota},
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

/// Returns false for the files that a node recreates, or that an operator may delete to free space.
fn is_needed_to_start(path: &std::path::Path) -> bool {
    let is_reserve = path.file_name().is_some_and(|name| name.eq_ignore_ascii_case("RESERVE"));
    !is_reserve && !path.parent().is_some_and(|dir| dir.ends_with("snapshots"))
}

impl Process {
    /// Creates a running process with the real clock and file system.
    pub fn new(access: Access) -> Process {
        let files =
            FileGuard::new(Retrying::<dyn Fs>::new(Arc::new(RealFs), Arc::new(DescriptorSupplier)));
        Process {
            clock: Arc::new(RealClock::new()),
            fs: files.wrap_logs(is_needed_to_start),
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

    /// Keeps restoring or reporting deleted files, for the last time when the process drains.
    pub async fn guard_files(self, config: Arc<config::Config>) {
        const INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);

        let mut is_draining = false;
        while !is_draining {
            let draining = crate::net::listen::until_draining(self.phase());
            is_draining = tokio::time::timeout(INTERVAL, draining).await.is_ok();

            let files = Arc::clone(&self.files);
            let external = config.security.files();
            let checked = tokio::task::spawn_blocking(move || files.check(&external));
            for (path, outcome) in checked.await.unwrap_or_default() {
                let path = path.display();
                match outcome {
                    Ok(()) => {
                        tracing::error!(%path, "restored a file that another program has deleted")
                    }
                    Err(error) => {
                        tracing::error!(%path, %error, "a file is missing, so this node cannot restart")
                    }
                }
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
