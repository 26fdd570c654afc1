//! Tells a store's periodic work whether any client uses the cluster. Each probe, timestamp and
//! record costs an fsync, which wears out flash cards. The scheduler decides when the cluster is idle.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

/// Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Activity(Arc<Flags>);

#[derive(Debug, Default)]
struct Flags {
    /// Whether a request has arrived since the last report to the scheduler.
    has_clients: AtomicBool,
    is_cluster_idle: AtomicBool,
}

impl Activity {
    /// Records a client's request. It ends the idle time on this store at once.
    #[inline]
    pub(crate) fn on_request(&self) {
        // Most requests only read the shared cache line.
        if !self.0.has_clients.load(Relaxed) {
            self.0.has_clients.store(true, Relaxed);
            self.set_cluster_idle(false);
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.0.is_cluster_idle.load(Relaxed) && !self.0.has_clients.load(Relaxed)
    }

    pub(super) fn take_has_clients(&self) -> bool {
        self.0.has_clients.swap(false, Relaxed)
    }

    pub(super) fn set_cluster_idle(&self, is_idle: bool) {
        self.0.is_cluster_idle.store(is_idle, Relaxed);
    }
}
