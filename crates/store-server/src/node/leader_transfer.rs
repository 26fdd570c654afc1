//! Leader transfer during graceful shutdown. A stopping store moves its leaders to other stores
//! first, so that clients do not have to wait for an election.
//!
//! The raftstore picks the regions and the target peers (`raftstore/store/placement/drain.rs`).
//! This module enforces the timeout, and reports the store as busy so that the scheduler does not
//! move the leaders back.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use storage::RaftHandle;
use tokio::sync::watch;
use types::{Peer, PeerRole, StoreId};

use crate::scheduler_client::heartbeats::Heartbeats;

/// The outcome of transferring a store's leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    /// The number of regions whose leader moved to another store.
    pub(crate) transferred: usize,
    /// The number of regions whose leader could not be transferred.
    pub(crate) remaining: usize,
}

/// Transfers a store's leaders before it shuts down.
#[derive(Debug)]
pub(crate) struct LeaderTransfer {
    /// Sends an immediate store heartbeat after `is_stopping` is set, to report the store as busy.
    pub(crate) heartbeats: Heartbeats,
    pub(crate) is_stopping: Arc<AtomicBool>,
    /// Receives the outcome once the raftstore has finished the transfers.
    pub(crate) outcome: watch::Receiver<Option<Outcome>>,
    /// The maximum time to wait for the transfers.
    pub(crate) timeout: Duration,
}

impl LeaderTransfer {
    /// Transfers this store's leaders while the store continues to serve requests. `stopping` lists
    /// the stores that are shutting down, including this store. Does nothing if none of the led
    /// regions has a voter on a store that keeps running.
    pub(crate) async fn run(&self, raft: &RaftHandle, stopping: Vec<StoreId>) {
        let views = raft.views().all();
        let led = views.iter().filter(|view| view.is_leader());
        let can_lead =
            |peer: &Peer| peer.role != PeerRole::Learner && !stopping.contains(&peer.store_id);
        let regions = led.filter(|view| view.region.peers.iter().any(can_lead)).count();
        if regions == 0 || self.timeout.is_zero() {
            return;
        }

        tracing::info!(regions, "transferring leaders before shutdown");
        self.is_stopping.store(true, Ordering::Relaxed);
        self.heartbeats.report_store();
        raft.transfer_leaders(stopping);

        match self.wait_for_outcome().await {
            Some(Outcome { transferred, remaining: 0 }) => {
                tracing::info!(transferred, "transferred all leaders");
            }
            Some(Outcome { transferred, remaining }) => {
                tracing::warn!(transferred, remaining, "some leaders had no transfer target");
            }
            None => {
                let remaining = raft.views().all().iter().filter(|view| view.is_leader()).count();
                let timeout = self.timeout;
                tracing::warn!(regions, remaining, ?timeout, "leader transfer timed out");
            }
        }
    }

    /// Returns `None` if the timeout expires or the store stops first.
    async fn wait_for_outcome(&self) -> Option<Outcome> {
        let mut receiver = self.outcome.clone();
        let finished = receiver.wait_for(Option::is_some);
        let received = tokio::time::timeout(self.timeout, finished).await.ok()?;
        *received.ok()?
    }
}
