//! The timers and recipients of the pings between stores.
//!
//! | message | interval | recipients |
//! |---|---|---|
//! | `Renew` | `ping_ticks` | the stores that share a hibernated region |
//! | `Status` | `ping_ticks`, while impaired or busy | the stores with recent contact |
//! | `Echo` | [`ECHO_TICKS`] | the stores that share any region |
//!
//! The messages stay separate because their recipients differ.

use std::collections::BTreeSet;

use types::StoreId;

use super::links::other_stores;
use crate::{
    message::{MessageBody, StoreStatus},
    store::Store,
};

const ECHO_TICKS: u64 = 10;

/// A round trip is reported for this long, which bridges a lost echo.
const ECHO_EXPIRY_TICKS: u64 = 2 * ECHO_TICKS;

impl<A> Store<A> {
    /// Sends the pings that replace the heartbeats of hibernated regions, if they are due. Call it
    /// after this tick's followers have hibernated, so that their pledges need not wait an
    /// interval.
    pub(crate) fn send_renewals(&mut self) {
        assert_eq!(self.cx.peer_ticks, self.cx.ticks, "the peers must be ticked first");
        if !self.is_ping_due() {
            return;
        }

        // A former partner must still learn that its last pledges were withdrawn.
        let outdated = self.hibernator.leases.outdated_stores();
        let stores: BTreeSet<StoreId> = self.hibernator.partner_stores().chain(outdated).collect();
        for store in stores {
            let renewal = self.hibernator.leases.next_ping(store, self.cx.ticks);
            self.cx.send_to_store(store, MessageBody::Renew(renewal));
        }
    }

    /// Sets this store's status, and sends it if it has changed or is due to be repeated. A
    /// recovery is sent only once, because the previous status expires even if that message is
    /// lost.
    pub(crate) fn send_status(&mut self, status: StoreStatus) {
        let is_notable = status != StoreStatus::default();
        if (is_notable && self.is_ping_due()) || status != self.local_status {
            for store in self.cx.links.recent_contacts(self.cx.ticks) {
                self.cx.send_to_store(store, MessageBody::Status(status.clone()));
            }
        }
        self.local_status = status;
    }

    /// Measures the round trips, if that is due. Raft's own messages cannot do so, because
    /// followers do not talk to each other and hibernated regions send nothing. An echo waits for
    /// no fsync, and wakes no region. The first tick sends one, so that a store learns of a rollback
    /// before its first election.
    pub(crate) fn send_echoes(&mut self) {
        let cx = &mut self.cx;
        if cx.ticks % ECHO_TICKS != 1 {
            return;
        }
        cx.links.expire_echoes(cx.ticks, ECHO_EXPIRY_TICKS);

        let mut stores: BTreeSet<StoreId> = self.hibernator.partner_stores().collect();
        for peer in cx.awake.iter().filter_map(|region| cx.peers.get(region)) {
            stores.extend(other_stores(peer, cx.config.store_id));
        }
        for store in stores {
            let echo = self.marks.echo(cx, store, cx.ticks);
            cx.send_to_store(store, MessageBody::Echo(echo));
        }
    }

    pub(crate) fn on_ping(&mut self, from: StoreId) {
        // The sender may wait for this store to return, although it has no peer here yet. Respond
        // with a status, because two stores would return each other's pings forever.
        if !self.hibernator.is_partner(from) {
            self.cx.send_to_store(from, MessageBody::Status(self.local_status.clone()));
        }
    }

    fn is_ping_due(&self) -> bool {
        self.cx.ticks.is_multiple_of(self.cx.config.ping_ticks.max(1))
    }
}
