//! A store that is asked to stop first has others lead what it leads, so that nobody waits for an election.
//!
//! Which regions go, and to whom, is decided by the store (`raftstore/store/drain.rs`). Here is what is around it: the
//! scheduler is told that the store wants to be left alone, or it would give back what goes; and it ends after a while.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use storage::RaftHandle;
use tokio::sync::watch;
use types::StoreId;

use crate::scheduler_client::heartbeats::Heartbeats;

/// What became of the regions that a store has led.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    /// Others lead them.
    pub(crate) gone: usize,
    /// Nobody could take them over.
    pub(crate) stayed: usize,
}

/// The way out of a store.
#[derive(Debug)]
pub(crate) struct LeaderTransfer {
    /// Tell the scheduler that the store wants to be left alone, once this is set.
    pub(crate) heartbeats: Heartbeats,
    pub(crate) is_leaving: Arc<AtomicBool>,
    /// What the store says when it is through.
    pub(crate) outcome: watch::Receiver<Option<Outcome>>,
    /// How long it may take.
    pub(crate) within: Duration,
}

impl LeaderTransfer {
    /// Hands over what is led here, while the store serves on; `stopping` are the stores that stop, this one among them.
    /// Without another store there is nothing to do.
    pub(crate) async fn run(&self, raft: &RaftHandle, stopping: Vec<StoreId>) {
        let views = raft.views().all();
        let led = views.iter().filter(|view| view.leads());
        let is_elsewhere = |peer: &types::Peer| !stopping.contains(&peer.store_id);
        let regions = led.filter(|view| view.region.peers.iter().any(is_elsewhere)).count();
        if regions == 0 || self.within.is_zero() {
            return;
        }
        tracing::info!(regions, "handing over what this store leads");
        self.is_leaving.store(true, Ordering::Relaxed);
        self.heartbeats.report_store();
        raft.hand_over(stopping);
        let mut outcome = self.outcome.clone();
        let said = tokio::time::timeout(self.within, outcome.wait_for(Option::is_some)).await;
        match said.ok().and_then(Result::ok).and_then(|outcome| *outcome) {
            Some(Outcome { gone, stayed: 0 }) => tracing::info!(gone, "others lead now"),
            Some(Outcome { gone, stayed }) => {
                tracing::warn!(gone, stayed, "nobody could take over some regions");
            }
            None => {
                let led = raft.views().all().iter().filter(|view| view.leads()).count();
                let within = self.within;
                tracing::warn!(regions, stayed = led, ?within, "not everything was handed over");
            }
        }
    }
}
