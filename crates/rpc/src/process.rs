//! The state that the schedulers and stores of one process share.

use std::sync::Arc;

use config::{ApiModeSource, StartError, StopCause};
use runtime::{
    Clock, Fs,
    real::{RealClock, RealFs},
};
use tokio::sync::watch;
use types::Code;

use crate::{
    admission::{large_requests::Aside, memory_quota::MemoryQuota},
    net::{
        acceptor::{Acceptor, Access},
        listen::Phase,
    },
};

/// What the parts of a process share: time, files, how it speaks with others, phases, and a way to say that it is over.
#[derive(Clone, Debug)]
pub struct Process {
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The file system.
    pub fs: Arc<dyn Fs>,
    /// The certificates and roles.
    pub access: Access,
    /// Whether the process is running, draining or stopped.
    pub phase: watch::Sender<Phase>,
    /// The first fatal failure, if any.
    pub stopped: watch::Sender<Option<StopCause>>,
    /// The pool for connections with large requests.
    pub aside: Aside,
    /// Memory of answers. Several stores of a process share it: each alone could not answer what one store of its size can.
    pub answers: MemoryQuota,
    /// Whether `storage.api` is required or only a default.
    pub api_source: ApiModeSource,
}

impl Process {
    /// Creates a running process with the real clock and file system.
    pub fn new(access: Access) -> Process {
        Process {
            clock: Arc::new(RealClock::new()),
            fs: Arc::new(RealFs::new()),
            access,
            phase: watch::Sender::new(Phase::Running),
            stopped: watch::Sender::new(None),
            aside: Aside::default(),
            answers: MemoryQuota::new(0),
            api_source: ApiModeSource::Setting,
        }
    }

    /// The phase, to wait for.
    pub fn phase(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }

    /// What its ports do with those who come.
    pub fn acceptor(&self) -> Acceptor {
        Acceptor::new(self.access.clone(), self.phase(), self.aside.clone())
    }

    /// Says that a part has failed for good. The first cause stays.
    pub fn stop(&self, cause: StopCause) {
        self.stopped.send_if_modified(|stopped| {
            let first = stopped.is_none();
            stopped.get_or_insert(cause);
            first
        });
    }
}

/// Runs something that blocks where it holds up nobody.
pub async fn blocking<T: Send + 'static, E: Into<StartError> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, StartError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result.map_err(Into::into),
        Err(error) => {
            Err(StartError::new(Code::Bug, format!("a start-up step did not end: {error}")))
        }
    }
}
