//! Which stores may take part in a change, and why others may not.

use std::cmp::Reverse;

use types::{PeerRole, StoreId, limits};

use crate::{
    ScheduleConfig, StoreStats,
    cluster::{Liveness, Picture, RegionInfo, StoreState},
};

/// Why a store is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It is on its way out, or gone.
    NotUp,
    /// It is silent for long.
    Down,
    /// It is silent.
    Disconnected,
    /// It wants to be left alone.
    Busy,
    /// Its disk is nearly full.
    LowSpace,
    /// It has enough snapshots to deal with.
    Snapshots,
    /// Many of its peers lag behind.
    Pending,
    /// Enough peers are on their way to it, or out of it.
    Limit,
}

impl Refusal {
    /// The word for people.
    pub fn name(self) -> &'static str {
        match self {
            Refusal::NotUp => "not up",
            Refusal::Down => "down",
            Refusal::Disconnected => "disconnected",
            Refusal::Busy => "busy",
            Refusal::LowSpace => "low on space",
            Refusal::Snapshots => "too many snapshots",
            Refusal::Pending => "too many pending peers",
            Refusal::Limit => "limit reached",
        }
    }
}

impl ScheduleConfig {
    /// Whether a store has too little space for new peers.
    pub fn is_low_on_space(&self, stats: &StoreStats) -> bool {
        let used = stats.capacity.saturating_sub(stats.available) as f64;
        stats.available < limits::LOW_SPACE_BYTES
            && stats.capacity > 0
            && self.low_space_ratio * stats.capacity as f64 <= used
    }
}

impl Picture<'_> {
    /// Why `store` may not get a new peer.
    pub(crate) fn refuses_peer(&self, store: StoreId) -> Option<Refusal> {
        if let Some(refusal) = self.refuses_leader(store) {
            return Some(refusal);
        }
        let stats = self.health.store(store).and_then(|known| known.stats.as_ref());
        let Some(stats) = stats else { return Some(Refusal::Disconnected) };
        let receiving = stats.receiving_snapshots.saturating_add(stats.applying_snapshots);
        let pending = self.regions.of_store(store).pending;
        if self.config.is_low_on_space(stats) {
            Some(Refusal::LowSpace)
        } else if self.config.max_snapshot_count <= receiving {
            Some(Refusal::Snapshots)
        } else if self.config.max_pending_peer_count <= pending {
            Some(Refusal::Pending)
        } else {
            (self.config.store_add_limit <= self.load(store).adding).then_some(Refusal::Limit)
        }
    }

    /// Why `store` may not give away a peer though it is well. (What is lost or leaving is not asked.)
    pub(crate) fn refuses_removal(&self, store: StoreId) -> Option<Refusal> {
        let Some(known) = self.health.store(store) else { return Some(Refusal::NotUp) };
        match self.health.liveness(store) {
            Liveness::Down => return Some(Refusal::Down),
            Liveness::Disconnected => return Some(Refusal::Disconnected),
            Liveness::Serving => {}
        }
        if known.stats.as_ref().is_some_and(|stats| stats.is_busy) {
            return Some(Refusal::Busy);
        }
        (self.config.store_remove_limit <= self.load(store).removing).then_some(Refusal::Limit)
    }

    /// Why `store` may not get another leader.
    pub(crate) fn refuses_leader(&self, store: StoreId) -> Option<Refusal> {
        let Some(known) = self.health.store(store) else { return Some(Refusal::NotUp) };
        if known.store.state != StoreState::Up {
            return Some(Refusal::NotUp);
        }
        match self.health.liveness(store) {
            Liveness::Down => Some(Refusal::Down),
            Liveness::Disconnected => Some(Refusal::Disconnected),
            Liveness::Serving => {
                let is_busy = known.stats.as_ref().is_some_and(|stats| stats.is_busy);
                let is_full = self.health.is_full(store);
                is_busy.then_some(Refusal::Busy).or(is_full.then_some(Refusal::LowSpace))
            }
        }
    }

    /// The best store for a new peer of a region, in place of the one on `replaces` if there is one: of those that are
    /// furthest from the others the one that holds least.
    pub(crate) fn best_target(
        &self,
        region: &RegionInfo,
        replaces: Option<StoreId>,
    ) -> Option<StoreId> {
        let except = replaces.unwrap_or_default();
        let targets = self.targets_for(region, except);
        targets.min_by_key(|&store| Reverse(self.isolation(region, store, except)))
    }

    /// The store that holds least, of those to which the peer on `leaving` may move without coming closer to the others.
    pub(crate) fn lightest_target(&self, region: &RegionInfo, leaving: StoreId) -> Option<StoreId> {
        let before = self.isolation(region, leaving, leaving);
        let is_as_good = |store: &StoreId| before <= self.isolation(region, *store, leaving);
        self.targets_for(region, leaving).find(is_as_good)
    }

    /// The stores that may get a new peer of a region, the one that holds least in front.
    fn targets_for(&self, region: &RegionInfo, except: StoreId) -> impl Iterator<Item = StoreId> {
        let targets = self.targets().iter().copied();
        targets.filter(move |&store| {
            region.region.peer_on(store).is_none() && !self.is_too_close(region, store, except)
        })
    }

    /// The best store to lead a region in place of `except`: of those with a healthy voter the one that leads least.
    /// One that is on its way out, or busy, is better than none.
    pub(crate) fn best_leader(&self, region: &RegionInfo, except: StoreId) -> Option<StoreId> {
        let peers = region.region.peers.iter().filter(|peer| peer.store_id != except);
        peers
            .filter(|peer| matches!(peer.role, PeerRole::Voter | PeerRole::IncomingVoter))
            .filter(|peer| self.health.is_healthy(region, peer))
            .map(|peer| peer.store_id)
            .min_by_key(|&store| (self.refuses_leader(store).is_some(), self.load(store).leaders))
    }
}
