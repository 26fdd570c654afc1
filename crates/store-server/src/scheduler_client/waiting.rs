//! A store whose scheduler is not there waits for it, for as long as it takes: after a power cut machines boot in any order.
//!
//! While it waits it has no folder open and takes no requests; its status port says that it is starting. The log says for
//! what it waits, first after a second and then ever less often.

use std::{sync::Arc, time::Duration};

use config::{Config, StartError};
use rpc::{
    monitoring::probes,
    net::{
        acceptor::Access,
        listen::{self, Protocol},
        mux::HttpMux,
    },
    process::Process,
};
use runtime::Clock;
use tokio::task::JoinSet;
use types::Code;

use super::SchedulerClient;

/// The time between two attempts: at first, and at most.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// When it is first said that something is waited for, and the longest time between two reminders.
const REMINDERS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10 * 60));

/// Whether a start that has failed like this may succeed later, without anybody changing it: the scheduler is not there, has no
/// cluster yet, or is to be replaced by a newer version that has what was asked for.
///
/// A store that has certificates also waits after a failed handshake. Both sides reload renewed certificates while they run,
/// and a scheduler that stops during the handshake looks like one without TLS.
pub fn may_pass(error: &StartError, has_tls: bool) -> bool {
    match error.code() {
        Code::SchedulerUnreachable | Code::NotBootstrapped | Code::Unsupported => true,
        Code::CertificateRefused | Code::TlsMismatch => has_tls,
        _ => false,
    }
}

/// A store that waits for its scheduler.
#[derive(Debug)]
pub struct Waiting {
    clock: Arc<dyn Clock>,
    began: Duration,
    pause: Duration,
    reminders: Reminders,
}

impl Waiting {
    /// Starts to wait now.
    pub fn begin(clock: Arc<dyn Clock>) -> Waiting {
        let (began, pause) = (clock.monotonic(), PAUSE.0);
        Waiting { clock, began, pause, reminders: Reminders { next: REMINDERS.0 } }
    }

    /// Returns when it is worth to try the start again that failed with `error`: the scheduler answers.
    ///
    /// # Errors
    /// What waiting does not help.
    pub async fn for_scheduler(
        &mut self,
        config: &Config,
        access: &Access,
        error: StartError,
    ) -> Result<(), StartError> {
        let mut probes = serve_probes(config, access, &error).await;
        let waited = self.until_it_answers(config, access, error).await;
        // The start needs their ports.
        probes.shutdown().await;
        waited
    }

    async fn until_it_answers(
        &mut self,
        config: &Config,
        access: &Access,
        mut error: StartError,
    ) -> Result<(), StartError> {
        loop {
            let waited = self.clock.monotonic().saturating_sub(self.began);
            if self.reminders.is_due(waited) {
                let (waited, code) = (waited.as_secs(), error.code());
                tracing::warn!(waited_s = waited, %code, "waiting for the scheduler: {error}");
            }
            tokio::time::sleep(self.pause).await;
            self.pause = (2 * self.pause).min(PAUSE.1);
            // Connections of their own: a name may lead elsewhere by now.
            let placement = SchedulerClient::remote(&config.scheduler.endpoints, &access.security)?;
            let asked = placement.cluster_state().await;
            match asked.map_err(StartError::from) {
                Err(other) if may_pass(&other, access.security.has_tls()) => error = other,
                // Anything else the start finds out again, and says with more words.
                _ => return Ok(()),
            }
        }
    }
}

/// Answers probes on the status ports of the stores, until it is dropped.
async fn serve_probes(config: &Config, access: &Access, error: &StartError) -> JoinSet<()> {
    let (mut tasks, process) = (JoinSet::new(), Process::new(access.clone()));
    for nth in 0..config.node.stores {
        let addr = config.of_store(nth).server.status_addr;
        // The start itself says if a port is taken.
        if let Ok(listener) = listen::bind(&addr).await {
            let router = HttpMux(probes::starting(&error.to_string()));
            let process = process.clone();
            tasks.spawn(async move {
                listen::serve(listener, Protocol::Any, router, process.acceptor()).await;
            });
        }
    }
    tasks
}

/// When to say again that something is waited for.
#[derive(Debug)]
struct Reminders {
    /// After so much waiting.
    next: Duration,
}

impl Reminders {
    fn is_due(&mut self, waited: Duration) -> bool {
        let is_due = self.next <= waited;
        if is_due {
            self.next = waited + waited.min(REMINDERS.1);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reminders_come_ever_less_often() {
        let mut reminders = Reminders { next: REMINDERS.0 };
        let said: Vec<u64> =
            (0..3000).filter(|&seconds| reminders.is_due(Duration::from_secs(seconds))).collect();
        assert_eq!(said, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 1624, 2224, 2824]);
    }

    #[test]
    fn only_what_may_pass_is_waited_for() {
        assert!(!may_pass(&StartError::new(Code::TlsMismatch, ""), false));
        let may_pass = |code| may_pass(&StartError::new(code, ""), true);
        assert!(may_pass(Code::CertificateRefused) && may_pass(Code::TlsMismatch));
        assert!(may_pass(Code::SchedulerUnreachable) && may_pass(Code::NotBootstrapped));
        for code in [
            Code::AddressInUse,
            Code::AddressTaken,
            Code::ClusterMismatch,
            Code::DataDirMismatch,
            Code::StoreRemoved,
        ] {
            assert!(!may_pass(code), "{code}");
        }
    }
}
