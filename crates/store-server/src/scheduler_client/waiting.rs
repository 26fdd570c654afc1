//! Waits for an unavailable scheduler at store startup. There is no time limit, because machines
//! can boot in any order after a power outage.
//!
//! A waiting store serves only its inventory (see `service/waiting.rs`). Its status port reports
//! that the store is starting. The reason for the wait is logged after one second, and then at
//! increasing intervals.

use std::{sync::Arc, time::Duration};

use config::{Config, PersistedNodes, StartError};
use rpc::{
    monitoring::probes,
    net::{
        acceptor::Access,
        listen::{self, Protocol},
        mux::HttpMux,
    },
    process::Process,
};
use runtime::{Backoff, Clock};
use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
};
use types::Code;

use super::SchedulerClient;
use crate::{service::waiting::WaitingStore, task::boxed};

/// The initial and maximum backoff between attempts.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// The delay before the first "waiting for the scheduler" log message, and the maximum interval
/// between later messages.
const REMINDERS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10 * 60));

/// Returns true if a startup error may go away without any change to this store. An error is
/// transient if the scheduler is unreachable, or has not bootstrapped a cluster yet.
///
/// If the store uses TLS, handshake failures are also transient, for two reasons. The store and the
/// scheduler reload renewed certificates at runtime. Also, a scheduler that stops during the
/// handshake is indistinguishable from a scheduler without TLS.
pub fn is_transient(error: &StartError, has_tls: bool) -> bool {
    match error.code() {
        Code::SchedulerUnreachable | Code::NotBootstrapped => true,
        Code::CertificateRefused | Code::TlsMismatch => has_tls,
        _ => false,
    }
}

/// The backoff and logging state of a store that is waiting for its scheduler.
#[derive(Debug)]
pub struct Waiting {
    clock: Arc<dyn Clock>,
    start: Duration,
    backoff: Backoff,
    reminders: Reminders,
}

impl Waiting {
    /// Starts the wait at the current time.
    pub fn start(clock: Arc<dyn Clock>) -> Waiting {
        let start = clock.monotonic();
        let backoff = Backoff::new(BACKOFF.0, BACKOFF.1);
        Waiting { clock, start, backoff, reminders: Reminders { next: REMINDERS.0 } }
    }

    /// Waits until the scheduler responds, after startup failed with `error`. The caller should
    /// then retry the startup.
    ///
    /// # Errors
    /// Returns an error if a scheduler endpoint is invalid, which waiting cannot fix.
    pub async fn for_scheduler(
        &mut self,
        config: &Config,
        access: &Access,
        error: StartError,
    ) -> Result<(), StartError> {
        let reason = watch::Sender::new(error.to_string());
        let process = Process::new(access.clone());
        let reads = Arc::new(Semaphore::new(1));
        let mut ports = serve_probes(config, access, &reason).await;
        serve_inventories(config, &process, &reads, &mut ports).await;

        let waited = self.wait_for_response(config, access, error, &reason).await;

        // Release the ports and the directories, because the next startup attempt needs them.
        ports.shutdown().await;
        let _last_permit = reads.acquire().await;
        reads.close();
        waited
    }

    /// Polls the scheduler, and publishes the latest error in `reason`.
    async fn wait_for_response(
        &mut self,
        config: &Config,
        access: &Access,
        mut error: StartError,
        reason: &watch::Sender<String>,
    ) -> Result<(), StartError> {
        loop {
            let waited = self.clock.monotonic().saturating_sub(self.start);
            if self.reminders.is_due(waited) {
                let waited = waited.as_secs();
                let code = error.code();
                let remedy = remedy(config, code);
                tracing::warn!(waited_s = waited, %code, remedy, "waiting for the scheduler: {error}");
            }

            tokio::time::sleep(self.backoff.next_delay()).await;

            // Use a new client for each attempt, because a host name may now resolve to a different
            // address.
            let scheduler = SchedulerClient::remote(&config.scheduler.endpoints, &access.security)?;
            let result = scheduler.cluster_state().await;
            match result.map_err(StartError::from) {
                Err(other) if is_transient(&other, access.security.has_tls()) => error = other,
                // Stop waiting on success or on a permanent error. The next startup attempt hits a
                // permanent error again and reports it in more detail.
                _ => return Ok(()),
            }
            reason.send_replace(error.to_string());
        }
    }
}

/// Returns what to do if the scheduler stays unreachable. Standalone mode is suggested only for a
/// store that shows no sign of belonging to a cluster.
fn remedy(config: &Config, code: Code) -> Option<&'static str> {
    if code != Code::SchedulerUnreachable {
        return None;
    }
    let nodes = PersistedNodes::of(config);
    let has_cluster = config.scheduler.endpoints != Config::default().scheduler.endpoints
        || (nodes.stores > 0 && nodes.schedulers == 0);

    Some(if has_cluster {
        "start this cluster's scheduler, or check its address and the network"
    } else {
        "start `tinyscheduler-server` in another terminal; to serve from a single process, run \
         `tinykv-server -standalone` or `tinykv dev` instead"
    })
}

/// Serves health probes on the stores' status ports until the returned tasks are dropped.
pub async fn serve_probes(
    config: &Config,
    access: &Access,
    reason: &watch::Sender<String>,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    let process = Process::new(access.clone());
    for nth in 0..config.node.stores {
        let addr = config.of_store(nth).server.status_addr;
        // Ignore bind errors here. Startup itself reports a port that is in use.
        if let Ok(listener) = listen::bind(&addr).await {
            let reason = reason.subscribe();
            let router = HttpMux(probes::starting(move || reason.borrow().clone()));
            let process = process.clone();
            tasks.spawn(boxed(async move {
                listen::serve(listener, Protocol::Any, router, process.acceptor()).await;
            }));
        }
    }
    tasks
}

/// Serves the inventory of each store that has data, on the store's gRPC port.
async fn serve_inventories(
    config: &Config,
    process: &Process,
    reads: &Arc<Semaphore>,
    tasks: &mut JoinSet<()>,
) {
    for nth in 0..PersistedNodes::of(config).stores.min(config.node.stores) {
        let config = Arc::new(config.of_store(nth));
        // Startup itself reports a port that is in use.
        if let Ok(listener) = listen::bind(&config.server.addr).await
            && let Ok(addr) = listener.local_addr()
        {
            let dir = config::store_dir(&config.node.data_dir, nth);
            let store = WaitingStore { config, dir, addr, reads: Arc::clone(reads) };
            tasks.spawn(listen::serve(listener, Protocol::Http2, store, process.acceptor()));
        }
    }
}

/// The schedule for the "waiting for the scheduler" log message.
#[derive(Debug)]
struct Reminders {
    /// The elapsed wait time at which the next message is due.
    next: Duration,
}

impl Reminders {
    fn is_due(&mut self, waited: Duration) -> bool {
        let is_due = waited >= self.next;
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
    fn reminder_interval_doubles_up_to_limit() {
        let mut reminders = Reminders { next: REMINDERS.0 };
        let logged_at: Vec<u64> =
            (0..3000).filter(|&seconds| reminders.is_due(Duration::from_secs(seconds))).collect();
        assert_eq!(logged_at, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 1624, 2224, 2824]);
    }

    #[test]
    fn only_a_store_without_a_cluster_is_told_to_run_standalone() {
        let mut config = Config::default();
        config.storage.engine = config::EngineKind::Memory;
        assert!(remedy(&config, Code::SchedulerUnreachable).unwrap().contains("-standalone"));
        assert_eq!(remedy(&config, Code::TlsMismatch), None);

        config.scheduler.endpoints = vec!["scheduler:2379".to_owned()];
        assert!(!remedy(&config, Code::SchedulerUnreachable).unwrap().contains("-standalone"));
    }

    #[test]
    fn only_transient_errors_are_retried() {
        assert!(!is_transient(&StartError::new(Code::TlsMismatch, ""), false));
        let transient_with_tls = |code| is_transient(&StartError::new(code, ""), true);
        assert!(
            transient_with_tls(Code::CertificateRefused) && transient_with_tls(Code::TlsMismatch)
        );
        assert!(
            transient_with_tls(Code::SchedulerUnreachable)
                && transient_with_tls(Code::NotBootstrapped)
        );

        for code in [
            Code::AddressInUse,
            Code::AddressTaken,
            Code::ClusterMismatch,
            Code::DataDirMismatch,
            Code::StoreRemoved,
        ] {
            assert!(!transient_with_tls(code), "{code}");
        }
    }
}
