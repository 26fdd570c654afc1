//! The state that all components of a store share.

use std::sync::Arc;

use engine::Engine;
use raft_log::RaftLog;
use rustc_hash::FxHashMap;
use types::{Peer as Member, RegionEpoch, RegionId, StoreId};

use super::{liveness::links::Links, worklist::Worklist};
use crate::{
    config::StoreConfig,
    events::Output,
    message::{MessageBody, StoreMessage},
    peer::Peer,
};

/// The peers of a store and their shared resources. Each component of the store keeps its own state
/// private, and borrows the context for each call.
pub(crate) struct Context<A> {
    pub(crate) config: StoreConfig,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) log: RaftLog,
    pub(super) log_hold: super::LogHold,
    /// The state of the other stores. It is shared, because many components consult it.
    pub(super) links: Links,
    /// The peers, by region ID. They are boxed because a peer takes more than a kilobyte and the
    /// map has spare slots.
    pub(crate) peers: FxHashMap<RegionId, Box<Peer>>,
    /// Peers that may have a Ready.
    pub(super) dirty: Worklist,
    /// Peers that receive ticks. A peer that hibernates stays in the list until the next tick.
    pub(super) awake: Worklist,
    pub(super) ticks: u64,
    /// The last tick that the awake peers have received. It trails `ticks` early in a tick.
    pub(super) peer_ticks: u64,
    /// The outputs of the current loop iteration.
    pub(crate) out: Vec<Output<A>>,
}

impl<A> Context<A> {
    /// Sends a store-level message, which is not addressed to any region.
    pub(super) fn send_to_store(&mut self, store: StoreId, body: MessageBody) {
        let member = |store_id| Member { store_id, ..Member::default() };
        self.out.push(Output::Send(StoreMessage {
            region_id: RegionId(0),
            from: member(self.config.store_id),
            to: member(store),
            epoch: RegionEpoch::default(),
            promise_ticks: 0,
            body,
        }));
    }
}
