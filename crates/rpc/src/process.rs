//! Process-wide state shared by all scheduler members and stores in a process.

use std::sync::Arc;

use config::{ApiModeSource, StartError, StopCause};
use runtime::{
    Clock, Fs,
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

impl Process {
    /// Creates a running process with the real clock and file system.
    pub fn new(access: Access) -> Process {
        Process {
            clock: Arc::new(RealClock::new()),
            fs: Retrying::<dyn Fs>::new(Arc::new(RealFs), Arc::new(DescriptorSupplier)),
            access,
            phase: watch::Sender::new(Phase::Running),
            stopped: watch::Sender::new(None),
            large_request_pool: LargeRequestPool::default(),
            response_quota: MemoryQuota::new(0),
            api_source: ApiModeSource::Setting,
            store_listener: Arc::default(),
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
