//! The health of stores and peers at a point in time. All scheduling decisions use these
//! definitions.
//!
//! A peer is *healthy* if it currently counts towards a quorum, and *lost* if it is not expected to
//! come back. A peer can also be neither. For example, a peer whose store has been disconnected for
//! a minute cannot be relied on, but it is too early to replace that peer.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use types::{
    DiskLevel, Peer, PeerRole, StoreId,
    integrity::{Integrity, may_keep_only},
    limits,
    marks::mutant,
    region::has_quorum,
};

use super::{KnownStore, eviction::Evictions, faults::reports_corrupt, store::StoreState};
use crate::{RegionInfo, ScheduleConfig};

/// A store's liveness, derived from its heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// The store sent a heartbeat recently.
    Serving,
    /// The store has missed heartbeats, closed its region heartbeat stream, or not sent a heartbeat
    /// yet. It receives no new peers or leaders, but its existing peers are not replaced.
    Disconnected,
    /// The store has sent no heartbeat for `max_store_down_time`. Its peers are replaced, although
    /// the store may still come back.
    Down,
}

/// Evaluates the health of stores and peers at a point in time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Health<'a> {
    pub(crate) stores: &'a BTreeMap<StoreId, KnownStore>,
    pub(crate) purged: &'a BTreeSet<StoreId>,
    pub(crate) evictions: &'a Evictions,
    /// When this scheduler started. Liveness timeouts of unregistered stores are measured from this
    /// time.
    pub(crate) started_at: Duration,
    pub(crate) config: &'a ScheduleConfig,
    pub(crate) now: Duration,
}

impl<'a> Health<'a> {
    /// Returns the store, or `None` if it is unregistered or purged.
    pub(crate) fn store(&self, id: StoreId) -> Option<&'a KnownStore> {
        self.stores.get(&id)
    }

    /// Returns the store's lifecycle state, or `None` if it has never registered.
    pub(crate) fn state(&self, id: StoreId) -> Option<StoreState> {
        if self.purged.contains(&id) {
            return Some(StoreState::Tombstone);
        }
        self.store(id).map(|known| known.store.state)
    }

    /// Returns the time since the store's last heartbeat. Before the first heartbeat, returns the
    /// time since the store registered or the scheduler started.
    fn time_since_seen(&self, store: Option<&KnownStore>) -> Duration {
        let last_seen = match store {
            Some(known) => known.last_seen.unwrap_or(self.now),
            None => self.started_at,
        };
        self.now.saturating_sub(last_seen)
    }

    /// Returns whether the store has not been seen for `store_disconnect_time`.
    pub(crate) fn is_heartbeat_overdue(&self, id: StoreId) -> bool {
        self.time_since_seen(self.store(id)) > self.config.store_disconnect_time
    }

    /// Returns the store's liveness. A store that has not sent its first heartbeat is disconnected,
    /// not down, until `max_store_down_time` has passed.
    pub(crate) fn liveness(&self, id: StoreId) -> Liveness {
        self.liveness_of(self.store(id))
    }

    fn liveness_of(&self, store: Option<&KnownStore>) -> Liveness {
        let elapsed = self.time_since_seen(store);
        let has_stats = store.is_some_and(|known| known.stats.is_some());
        let is_stream_closed = store.is_some_and(|known| known.is_stream_closed)
            && !mutant!("leader_transferred_to_failed_store");

        // `max_store_down_time` may be shorter than the interval between a store's heartbeats.
        let is_disconnected = elapsed > self.config.store_disconnect_time || is_stream_closed;
        if is_disconnected && elapsed > self.config.max_store_down_time {
            Liveness::Down
        } else if is_disconnected || !has_stats {
            if mutant!("disconnected_store_is_drained") {
                Liveness::Down
            } else {
                Liveness::Disconnected
            }
        } else {
            Liveness::Serving
        }
    }

    /// Returns whether the store's disk is so full that its leaders reject writes. Other programs'
    /// stores report only their free space. A capacity below `DISK_RESERVE_BYTES` counts as unknown.
    pub(crate) fn is_full(&self, id: StoreId) -> bool {
        let reserve = limits::DISK_RESERVE_BYTES;
        let stats = self.store(id).and_then(|known| known.stats.as_ref());
        stats.is_some_and(|stats| {
            stats.health.disk != DiskLevel::Sufficient
                || (stats.capacity >= reserve && stats.available < reserve)
        })
    }

    /// Returns whether the store is up and has sent a heartbeat recently.
    pub(crate) fn is_serving(&self, id: StoreId) -> bool {
        self.state(id) == Some(StoreState::Up) && self.liveness(id) == Liveness::Serving
    }

    /// Returns whether a peer currently counts towards a quorum, i.e. it is responsive and has
    /// caught up.
    pub(crate) fn is_healthy(&self, region: &RegionInfo, peer: &Peer) -> bool {
        self.is_responsive(region, peer) && !is_pending(region, peer)
    }

    /// Returns whether the region can commit a conf change. A peer on a full store lags on purpose,
    /// and catches up when the leader needs it for a quorum.
    pub(crate) fn can_commit(&self, region: &RegionInfo) -> bool {
        region.region.has_quorum(|peer| {
            self.is_responsive(region, peer)
                && (!is_pending(region, peer) || self.is_full(peer.store_id))
        })
    }

    /// Returns whether any replica of the region may be corrupt.
    pub(crate) fn has_corrupt_replica(&self, region: &RegionInfo) -> bool {
        region.region.peers.iter().any(|peer| self.is_corrupt(region.region.id, peer.store_id))
    }

    /// Returns whether the region may keep only the replicas `kept`, given the known corruption.
    pub(crate) fn may_keep_only<'p>(
        &self,
        region: &RegionInfo,
        kept: impl Iterator<Item = &'p Peer>,
    ) -> bool {
        let integrity = |peer: &Peer| {
            if self.is_corrupt(region.region.id, peer.store_id) {
                Integrity::Corrupt
            } else if self.is_healthy(region, peer) {
                Integrity::Intact
            } else {
                Integrity::Unknown
            }
        };
        may_keep_only(region.region.peers.iter().map(integrity), kept.map(integrity))
    }

    /// Returns for how long the region's leader has been unable to reach a running store. This
    /// comes from store heartbeats, because a hibernated region stops counting its peers' down time.
    pub(crate) fn time_cut_off(&self, region: &RegionInfo, store: StoreId) -> Option<Duration> {
        self.link_down_time(region.leader?.store_id, store)
    }

    /// Returns whether a peer is intact, on a live store, and in contact with its leader.
    fn is_responsive(&self, region: &RegionInfo, peer: &Peer) -> bool {
        // This function runs several times per region check, so look the store up only once.
        let Some(known) = self.store(peer.store_id) else { return false };
        known.store.state != StoreState::Tombstone
            && self.liveness_of(Some(known)) == Liveness::Serving
            && !known.stats.as_ref().is_some_and(|it| reports_corrupt(&it.health, region.region.id))
            && self.time_cut_off(region, peer.store_id).is_none()
            && !region.down_peers.iter().any(|(down, _)| down.id == peer.id)
    }

    /// Returns whether a peer is not expected to come back. A peer on an unregistered store is also
    /// lost after `max_store_down_time`. This matters for a scheduler that was restored from an old
    /// backup: a store that is missing from the backup may have failed and will never register.
    pub(crate) fn is_lost(&self, region: &RegionInfo, peer: &Peer) -> bool {
        match self.state(peer.store_id) {
            Some(StoreState::Tombstone) => true,
            None | Some(StoreState::Up | StoreState::Offline) => {
                let down_seconds_max = self.config.max_store_down_time.as_secs();
                let time_cut_off = self.time_cut_off(region, peer.store_id);
                self.liveness(peer.store_id) == Liveness::Down
                    || time_cut_off.is_some_and(|time| time >= self.config.max_store_down_time)
                    || region
                        .down_peers
                        .iter()
                        .any(|(down, seconds)| down.id == peer.id && *seconds >= down_seconds_max)
            }
        }
    }

    /// Returns whether the peer's store is offline, i.e. being decommissioned.
    pub(crate) fn is_offline(&self, peer: &Peer) -> bool {
        self.state(peer.store_id) == Some(StoreState::Offline)
    }

    /// Returns whether the region has a healthy quorum after a conf change that leaves exactly
    /// these peers as voters, whatever their current roles.
    pub(crate) fn has_quorum_with<'p>(
        &self,
        region: &RegionInfo,
        voters: impl IntoIterator<Item = &'p Peer>,
    ) -> bool {
        let voters = voters.into_iter().map(|peer| Peer { role: PeerRole::Voter, ..*peer });
        has_quorum(&voters.collect::<Vec<_>>(), &|peer| self.is_healthy(region, peer))
    }
}

/// Returns whether the leader reports the peer as pending, i.e. lagging too far to count towards a
/// quorum.
pub(crate) fn is_pending(region: &RegionInfo, peer: &Peer) -> bool {
    if mutant!("pending_learner_is_promoted") {
        return false;
    }
    region.pending_peers.iter().any(|pending| pending.id == peer.id)
}
