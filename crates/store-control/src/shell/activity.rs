//! Decides which periodic work a store pauses while no client uses the cluster. Each probe,
//! timestamp and record costs an fsync, which wears out flash cards.
//!
//! The scheduler decides when the cluster is idle (`scheduler::ClusterActivity`). Once a second, the
//! driver sends it [`Activity::take_has_clients`], and calls [`Activity::on_response`].

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use storage::Storage;
use types::{TimeStamp, health::SLOW_FSYNC, marks::sometimes, sync::Mutex};

/// A store's view of the clients' activity. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct Activity(Arc<State>);

#[derive(Debug, Default)]
struct State {
    /// Whether a request has arrived since the last report to the scheduler.
    has_clients: AtomicBool,
    is_cluster_idle: AtomicBool,
    /// The last value that the raftstore has received.
    is_raftstore_idle: AtomicBool,
    /// Whether this process has persisted a timestamp.
    has_persisted: AtomicBool,
    /// The timestamp of the last resolved-ts scan.
    last_scan_ts: Mutex<Option<TimeStamp>>,
}

impl Activity {
    /// Records a client's request. It ends the idle time on this store at once.
    #[inline]
    pub fn on_request(&self) {
        // Most requests only read the shared cache line.
        if !self.0.has_clients.load(Relaxed) {
            self.0.has_clients.store(true, Relaxed);
            self.0.is_cluster_idle.store(false, Relaxed);
        }
    }

    /// Returns whether no client uses the cluster.
    pub fn is_idle(&self) -> bool {
        self.0.is_cluster_idle.load(Relaxed) && !self.0.has_clients.load(Relaxed)
    }

    /// Returns whether a request has arrived since the last call.
    pub fn take_has_clients(&self) -> bool {
        self.0.has_clients.swap(false, Relaxed)
    }

    /// Applies the scheduler's response to a report, or `None` if the report has failed.
    pub fn on_response(&self, storage: &Storage, is_idle: Option<bool>) {
        // Without a response, the checks run and report the cause.
        let is_idle = is_idle.unwrap_or(false);
        self.0.is_cluster_idle.store(is_idle, Relaxed);
        if self.0.is_raftstore_idle.swap(is_idle, Relaxed) != is_idle {
            storage.raft().set_idle(is_idle);
        }
    }

    /// Returns whether to probe a disk with this fsync `latency`. Without clients, probes only
    /// continue until a slow disk has proved fast again.
    pub fn needs_disk_probe(&self, latency: Duration) -> bool {
        latency >= SLOW_FSYNC || !self.is_idle()
    }

    /// Returns the timestamp for a resolved-ts scan. An idle cluster repeats the last one, because a
    /// new one makes the scheduler write. A scan proves for an older timestamp all that it proves
    /// for a new one.
    pub async fn ts_to_resolve(&self, storage: &Storage) -> Option<TimeStamp> {
        let last = *self.0.last_scan_ts.lock();
        if last.is_some() && self.is_idle() {
            sometimes!("idle: scan repeats its timestamp");
            return last;
        }

        let ts = storage.ts_to_resolve().await;
        *self.0.last_scan_ts.lock() = ts;
        ts
    }

    /// Returns a timestamp for [`Storage::persist_seen`], if the store needs and gets one. An idle
    /// store needs none, because `storage` raises the persisted bound before a request exceeds it.
    pub async fn ts_to_persist(&self, storage: &Storage) -> Option<TimeStamp> {
        if !storage.has_transactions() {
            return None;
        }
        if self.0.has_persisted.load(Relaxed) && self.is_idle() {
            sometimes!("idle: timestamp is not persisted");
            return None;
        }
        storage.ts_to_resolve().await
    }

    /// Records that the store has persisted the result of [`Activity::ts_to_persist`].
    pub fn on_persisted(&self) {
        self.0.has_persisted.store(true, Relaxed);
    }
}
