//! Measures the round trip to each store that shares a region with this store.
//!
//! Raft's own messages cannot do that, because followers do not talk to each other and hibernated
//! regions send nothing. An echo waits for no fsync, and wakes no region.

use std::collections::{BTreeMap, BTreeSet};

use types::StoreId;

use super::hibernate::Hibernator;
use crate::{message::MessageBody, store::Context};

const INTERVAL_TICKS: u64 = 10;

/// A response is reported for this long, which bridges a lost echo.
const EXPIRY_TICKS: u64 = 2 * INTERVAL_TICKS;

#[derive(Debug, Default)]
pub(crate) struct Echoes {
    /// The ticks at which each store's last echo left and returned.
    last: BTreeMap<StoreId, (u64, u64)>,
}

impl Echoes {
    pub(crate) fn tick<A>(&mut self, cx: &mut Context<A>, hibernator: &Hibernator) {
        if !cx.ticks.is_multiple_of(INTERVAL_TICKS) {
            return;
        }
        self.last.retain(|_, (_, returned)| cx.ticks < *returned + EXPIRY_TICKS);

        let mut stores: BTreeSet<StoreId> = hibernator.partner_stores().collect();
        for peer in cx.awake.iter().filter_map(|region| cx.peers.get(region)) {
            stores.extend(peer.region.peers.iter().map(|member| member.store_id));
        }
        stores.remove(&cx.config.store_id);
        for store in stores {
            cx.send_to_store(store, MessageBody::Echo(cx.ticks));
        }
    }

    pub(crate) fn on_response(&mut self, from: StoreId, sent: u64, now: u64) {
        // A later tick belongs to this store's previous process.
        if sent <= now {
            self.last.insert(from, (sent, now));
        }
    }

    /// Returns the last round trip to each store, in whole ticks.
    pub(crate) fn round_trips(&self) -> Vec<(StoreId, u64)> {
        self.last.iter().map(|(store, (sent, returned))| (*store, returned - sent)).collect()
    }
}
