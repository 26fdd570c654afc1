//! Advances the resolved timestamp by scanning the store's locks. The raftstore requests each scan
//! (`raftstore/src/store/read/resolved.rs`). Only one scan runs at a time.

use std::{sync::Arc, time::Duration};

use runtime::Clock;
use storage::Storage;
use store_control::Activity;
use tokio::runtime::Handle;
use types::sync::Mutex;

use super::mvcc_gc::learn_key_mode;
use crate::{scheduler_client::SchedulerClient, task::boxed};

/// The cooldown after a scan, as a multiple of the scan's duration. Scanning a million locks is
/// slow, and the cooldown limits scans to a tenth of one CPU core.
const COOLDOWN_FACTOR: u32 = 9;

/// Runs the resolved-ts lock scans of a store.
#[derive(Clone, Debug)]
pub(crate) struct Resolver {
    storage: Storage,
    scheduler: SchedulerClient,
    runtime: Handle,
    clock: Arc<dyn Clock>,
    queue: Arc<Mutex<Queue>>,
    activity: Activity,
}

#[derive(Debug, Default)]
struct Queue {
    is_busy: bool,
    /// The tick of the newest request whose scan has not started.
    next: Option<u64>,
}

impl Resolver {
    /// Creates a resolver. Must be called on the Tokio runtime that should run the scans.
    pub(crate) fn new(
        storage: Storage,
        scheduler: SchedulerClient,
        clock: Arc<dyn Clock>,
        activity: Activity,
    ) -> Resolver {
        let runtime = Handle::current();
        Resolver { storage, scheduler, runtime, clock, queue: Arc::default(), activity }
    }

    /// Starts a scan that the raftstore requested after tick `since`. The scan waits for the one in
    /// flight and its cooldown, and replaces any other waiting scan.
    pub(crate) fn start_scan(&self, since: u64) {
        let mut queue = self.queue.lock();
        queue.next = Some(since);
        if std::mem::replace(&mut queue.is_busy, true) {
            return;
        }
        drop(queue);

        let this = self.clone();
        self.runtime.spawn(boxed(async move {
            while let Some(since) = this.take_request() {
                let elapsed = this.scan(since).await;
                if elapsed > Duration::from_millis(1) {
                    tokio::time::sleep(elapsed * COOLDOWN_FACTOR).await;
                }
            }
        }));
    }

    fn take_request(&self) -> Option<u64> {
        let mut queue = self.queue.lock();
        queue.is_busy = queue.next.is_some();
        queue.next.take()
    }

    /// Runs one scan and returns its wall-clock duration, an upper bound on the CPU time that it
    /// used.
    async fn scan(&self, since: u64) -> Duration {
        if let Err(error) = learn_key_mode(&self.storage, &self.scheduler).await {
            tracing::debug!(%error, code = %error.code, "failed to fetch key mode from scheduler");
        }
        let Some(ts) = self.activity.ts_to_resolve(&self.storage).await else {
            return Duration::ZERO;
        };
        let storage = self.storage.clone();
        let start = self.clock.monotonic();
        match tokio::task::spawn_blocking(move || storage.resolve(since, ts)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, code = %error.code(), "resolved-ts lock scan failed");
            }
            Err(error) => tracing::warn!(%error, "resolved-ts lock scan panicked or was cancelled"),
        }
        self.clock.monotonic() - start
    }
}
