//! The exchange of [`StoreStatus`] between stores.
//!
//! An impaired store repeats its status to the stores that it hears from. After a recovery, it
//! sends the status once more. The exchange needs no scheduler. Safety never depends on it, so a
//! lost or stale status costs only time.

use std::collections::BTreeMap;

use types::StoreId;

use super::hibernate::Hibernator;
use crate::{
    message::{MessageBody, StoreStatus},
    store::{Context, DiskSpace},
};

/// The number of ticks for which a store must avoid or accept leaders before leaders move. Stores
/// notice a common cause, such as a scheduler outage, at slightly different times.
pub(crate) const SETTLE_TICKS: u64 = 50;

/// A status expires once its store has been reachable for this many ticks without repeating it.
/// An unreachable store keeps its status, because its disk is still full after a restart.
const EXPIRY_TICKS: u64 = SETTLE_TICKS;

/// The number of ticks without a message after which a store leaves the exchange.
const FORGET_TICKS: u64 = 6000;

/// The status of this store and of the other impaired stores.
#[derive(Debug, Default)]
pub(crate) struct Statuses {
    local: StoreStatus,
    remote: BTreeMap<StoreId, Remote>,
}

#[derive(Debug, Default)]
struct Remote {
    status: StoreStatus,
    /// The number of ticks for which the store has been reachable since it sent the status.
    age: u64,
    /// The first tick at which the store counts as accepting leaders.
    accepts_leaders_at: u64,
}

impl StoreStatus {
    /// Returns the highest space level that a write may require for the store to take it.
    pub(crate) fn capacity(&self) -> DiskSpace {
        if self.is_backlogged { DiskSpace::None } else { self.disk_space }
    }
}

impl Statuses {
    pub(crate) fn local(&self) -> &StoreStatus {
        &self.local
    }

    /// Returns the status of another store, or `None` if that store is not known to be impaired.
    pub(crate) fn get(&self, store: StoreId) -> Option<&StoreStatus> {
        self.remote.get(&store).map(|remote| &remote.status)
    }

    /// Returns the [`StoreStatus::capacity`] of another store.
    pub(crate) fn capacity(&self, store: StoreId) -> DiskSpace {
        self.get(store).map_or(DiskSpace::Sufficient, StoreStatus::capacity)
    }

    /// Returns whether every other store takes all writes.
    pub(crate) fn all_have_capacity(&self) -> bool {
        self.remote.values().all(|remote| remote.status.capacity() == DiskSpace::Sufficient)
    }

    /// Returns whether another store avoids leaders, or did so within [`SETTLE_TICKS`].
    pub(crate) fn avoids_leaders(&self, store: StoreId, now: u64) -> bool {
        self.remote.get(&store).is_some_and(|remote| now < remote.accepts_leaders_at)
    }

    pub(crate) fn receive(&mut self, from: StoreId, status: StoreStatus, now: u64) {
        let remote = self.remote.entry(from).or_default();
        if status.avoids_leaders {
            remote.accepts_leaders_at = now + SETTLE_TICKS;
        }
        remote.status = status;
        remote.age = 0;
    }

    /// Sets this store's status, and sends it if it has changed or is due to be repeated.
    pub(crate) fn publish<A>(
        &mut self,
        cx: &mut Context<A>,
        hibernator: &Hibernator,
        status: StoreStatus,
    ) {
        let is_impaired = status != StoreStatus::default();
        let is_due = is_impaired && cx.ticks.is_multiple_of(cx.config.ping_ticks.max(1));
        if is_due || status != self.local {
            for store in hibernator.contacts_since(cx.ticks.saturating_sub(FORGET_TICKS)) {
                cx.send_to_store(store, MessageBody::Status(status.clone()));
            }
        }
        self.local = status;
    }

    /// Expires the statuses of other stores.
    pub(crate) fn tick<A>(&mut self, cx: &Context<A>, hibernator: &Hibernator) {
        self.remote.retain(|store, remote| {
            if hibernator.is_reachable(&cx.config, cx.ticks, *store) {
                remote.age += 1;
            }
            remote.age < EXPIRY_TICKS
                && hibernator.ticks_since_contact(*store, cx.ticks) < FORGET_TICKS
        });
    }
}
