//! The failure detector: the last contact, status and round trip of each other store.
//!
//! [`Links`] only records observations, and `pings.rs` sends the messages. Neither needs the
//! scheduler. A lost or stale observation costs only time.
//!
//! A store is *unreachable* after [`StoreConfig::store_timeout_ticks`] without a message. That
//! alone is no fault, because stores that share no region exchange nothing. A store is *down* if it
//! should be sending messages, and has sent none for [`StoreConfig::down_ticks`].
//!
//! Leases keep their own ping times. Any message counts as contact here, but only a ping renews a
//! pledge.

use std::collections::{BTreeMap, BTreeSet};

use types::StoreId;

use crate::{config::StoreConfig, message::StoreStatus, peer::Peer, store::DiskSpace};

/// The number of ticks for which a store must avoid or accept leaders before leaders move. Stores
/// notice a common cause, such as a scheduler outage, at slightly different times.
pub(crate) const SETTLE_TICKS: u64 = 50;

/// A status expires once its store has been reachable for this many ticks without repeating it.
/// An unreachable store keeps its status, because its disk is still full after a restart.
const EXPIRY_TICKS: u64 = SETTLE_TICKS;

/// The number of ticks without a message after which a store leaves the exchange of statuses.
const FORGET_TICKS: u64 = 6000;

/// This store's view of the other stores. The tick `now` must never decrease between calls.
#[derive(Debug, Default)]
pub(crate) struct Links {
    links: BTreeMap<StoreId, Link>,
    /// The recent statuses. An idle and healthy store sends none.
    statuses: BTreeMap<StoreId, ReceivedStatus>,
    /// Whether any status lacks capacity. Every Ready needs to know that.
    has_full_store: bool,
}

#[derive(Debug, Default)]
struct Link {
    /// The tick of the store's last message.
    last_contact: Option<u64>,
    /// The last tick at which an awake leader had a down member on the store.
    seen_down: Option<u64>,
    last_echo: Option<Echo>,
}

#[derive(Clone, Copy, Debug)]
struct Echo {
    returned_at: u64,
    round_trip_ticks: u64,
}

#[derive(Debug, Default)]
struct ReceivedStatus {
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

impl Links {
    /// Restarts the timeout of `store`.
    pub(crate) fn record_contact(&mut self, store: StoreId, now: u64) {
        let previous = self.links.entry(store).or_default().last_contact.replace(now);
        assert!(previous <= Some(now), "tick {now} precedes the last contact with store {store}");
    }

    /// Returns `u64::MAX` for a store that has had no contact.
    pub(super) fn ticks_since_contact(&self, store: StoreId, now: u64) -> u64 {
        self.links.get(&store).map_or(u64::MAX, |link| link.ticks_since_contact(now))
    }

    /// Returns whether `store` has sent a message within the store timeout.
    pub(crate) fn is_reachable(&self, config: &StoreConfig, now: u64, store: StoreId) -> bool {
        self.ticks_since_contact(store, now) < config.store_timeout_ticks
    }

    /// Returns whether the stores of all other members of the peer's region are reachable.
    pub(crate) fn are_all_reachable(&self, config: &StoreConfig, now: u64, peer: &Peer) -> bool {
        other_stores(peer, config.store_id).all(|store| self.is_reachable(config, now, store))
    }

    /// Returns the stores that have sent a message within the store timeout.
    pub(crate) fn reachable_stores(
        &self,
        config: &StoreConfig,
        now: u64,
    ) -> impl Iterator<Item = StoreId> {
        self.links.keys().copied().filter(move |store| self.is_reachable(config, now, *store))
    }

    /// Returns the stores that have sent a message within [`FORGET_TICKS`].
    pub(super) fn recent_contacts(&self, now: u64) -> Vec<StoreId> {
        let recent =
            self.links.iter().filter(|(_, it)| it.ticks_since_contact(now) <= FORGET_TICKS);
        recent.map(|(store, _)| *store).collect()
    }

    /// Records the stores on which a follower of an awake leader is down.
    pub(crate) fn observe_followers(&mut self, config: &StoreConfig, now: u64, peer: &Peer) {
        assert!(!peer.hibernation.is_hibernated(), "a hibernated peer has stale contact times");
        let down = peer.node.peers().filter(|it| it.ticks_since_contact >= config.down_ticks);
        for member in down.filter_map(|follower| peer.find(follower.id)) {
            self.links.entry(member.store_id).or_default().seen_down = Some(now);
        }
    }

    /// Returns the stores that are down, in order. `partners` are the stores that should be
    /// pinging.
    pub(crate) fn down_stores(
        &self,
        config: &StoreConfig,
        now: u64,
        partners: impl Iterator<Item = StoreId>,
    ) -> Vec<StoreId> {
        let awaited = self.links.iter().filter(|(_, link)| link.seen_down == Some(now));
        let expected: BTreeSet<StoreId> =
            awaited.map(|(store, _)| *store).chain(partners).collect();

        let is_down = |store: &StoreId| self.ticks_since_contact(*store, now) >= config.down_ticks;
        expected.into_iter().filter(is_down).collect()
    }

    /// Returns the status of another store, or `None` if that store has nothing to report.
    pub(crate) fn status(&self, store: StoreId) -> Option<&StoreStatus> {
        self.statuses.get(&store).map(|remote| &remote.status)
    }

    /// Returns the [`StoreStatus::capacity`] of another store.
    pub(crate) fn capacity(&self, store: StoreId) -> DiskSpace {
        self.status(store).map_or(DiskSpace::Sufficient, StoreStatus::capacity)
    }

    /// Returns whether every other store takes all writes.
    #[inline]
    pub(crate) fn all_have_capacity(&self) -> bool {
        !self.has_full_store
    }

    fn find_full_store(&mut self) {
        let mut capacities = self.statuses.values().map(|remote| remote.status.capacity());
        self.has_full_store = capacities.any(|capacity| capacity < DiskSpace::Sufficient);
    }

    /// Returns whether another store avoids leaders, or did so within [`SETTLE_TICKS`].
    pub(crate) fn avoids_leaders(&self, store: StoreId, now: u64) -> bool {
        self.statuses.get(&store).is_some_and(|remote| now < remote.accepts_leaders_at)
    }

    /// Returns the statuses of the reachable stores.
    pub(crate) fn reachable_statuses(
        &self,
        config: &StoreConfig,
        now: u64,
    ) -> impl Iterator<Item = (StoreId, &StoreStatus)> {
        let statuses = self.statuses.iter().map(|(store, remote)| (*store, &remote.status));
        statuses.filter(move |(store, _)| self.is_reachable(config, now, *store))
    }

    pub(crate) fn record_status(&mut self, from: StoreId, status: StoreStatus, now: u64) {
        let remote = self.statuses.entry(from).or_default();
        if status.avoids_leaders {
            remote.accepts_leaders_at = now + SETTLE_TICKS;
        }
        remote.status = status;
        remote.age = 0;
        self.find_full_store();
    }

    /// Ages and expires the statuses. Call it once per tick.
    pub(crate) fn tick(&mut self, config: &StoreConfig, now: u64) {
        self.statuses.retain(|store, remote| {
            let link = self.links.get(store).expect("a status message counts as contact");
            let ticks_since_contact = link.ticks_since_contact(now);
            if ticks_since_contact < config.store_timeout_ticks {
                remote.age += 1;
            }
            remote.age < EXPIRY_TICKS && ticks_since_contact < FORGET_TICKS
        });
        self.find_full_store();
    }

    /// Records the response to the echo that left at the tick `sent`.
    pub(crate) fn record_echo(&mut self, from: StoreId, sent: u64, now: u64) {
        // A later tick belongs to this store's previous process.
        let Some(round_trip_ticks) = now.checked_sub(sent) else { return };
        let echo = Echo { returned_at: now, round_trip_ticks };
        self.links.entry(from).or_default().last_echo = Some(echo);
    }

    /// Forgets the round trips that were measured at least `expiry_ticks` ago.
    pub(super) fn expire_echoes(&mut self, now: u64, expiry_ticks: u64) {
        for link in self.links.values_mut() {
            link.last_echo.take_if(|echo| now >= echo.returned_at + expiry_ticks);
        }
    }

    /// Returns the last round trip to each store, in whole ticks.
    pub(crate) fn round_trips(&self) -> Vec<(StoreId, u64)> {
        let links = self.links.iter();
        links.filter_map(|(store, link)| Some((*store, link.last_echo?.round_trip_ticks))).collect()
    }
}

impl Link {
    fn ticks_since_contact(&self, now: u64) -> u64 {
        let Some(last_contact) = self.last_contact else { return u64::MAX };
        now.checked_sub(last_contact).expect("ticks never decrease")
    }
}

/// Returns the stores of the region's other members.
pub(super) fn other_stores(peer: &Peer, local_store: StoreId) -> impl Iterator<Item = StoreId> {
    let stores = peer.region.peers.iter().map(|member| member.store_id);
    stores.filter(move |store| *store != local_store)
}
