//! A model of a region's Raft group: its peers and their replication progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use scheduler::RegionInfo;
use types::{Peer, PeerId, PeerRole, StoreId};

/// The true state of a region. The region's heartbeats are generated from this state.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub(crate) info: RegionInfo,
    /// Peers that have been fully caught up at some point.
    pub(crate) had_data: BTreeSet<PeerId>,
    /// Lagging peers, each with the time at which it started lagging.
    pub(crate) lagging: BTreeMap<PeerId, Duration>,
    /// The time at which each peer was added.
    pub(crate) added_at: BTreeMap<PeerId, Duration>,
    /// The time of the last split that involved the region.
    pub(crate) split_at: Duration,
    /// Whether the report of the region's next split is lost, which leaves the scheduler a gap.
    pub(crate) loses_split_report: bool,
    /// Heartbeats report an unknown size until this time.
    pub(crate) size_unknown_until: Duration,
    /// The read and write requests per second.
    pub(crate) rates: [u64; 2],
    /// The time up to which heartbeats have counted the traffic.
    pub(crate) reported_at: Duration,
}

impl Group {
    pub(crate) fn new(info: RegionInfo, now: Duration) -> Group {
        let ids = || info.region.peers.iter().map(|peer| peer.id);
        let had_data = ids().collect();
        let added_at = ids().map(|id| (id, now)).collect();
        Group {
            had_data,
            added_at,
            lagging: BTreeMap::new(),
            split_at: now,
            loses_split_report: false,
            size_unknown_until: now,
            rates: [0; 2],
            reported_at: now,
            info,
        }
    }

    pub(crate) fn peers(&self) -> &[Peer] {
        &self.info.region.peers
    }

    pub(crate) fn has_data(&self, peer: PeerId) -> bool {
        self.had_data.contains(&peer) && !self.lagging.contains_key(&peer)
    }

    /// Returns true if the voters that satisfy `is_available` form a quorum. A joint configuration
    /// needs a majority of both the old and the new voters.
    pub(crate) fn has_majority(&self, is_available: impl Fn(&Peer) -> bool) -> bool {
        let majority = |other: PeerRole| {
            let voters = || {
                self.peers()
                    .iter()
                    .filter(|peer| peer.role == PeerRole::Voter || peer.role == other)
            };
            voters().count() < 2 * voters().filter(|peer| is_available(peer)).count()
        };
        majority(PeerRole::IncomingVoter) && majority(PeerRole::DemotingVoter)
    }

    pub(crate) fn voters(&self) -> usize {
        self.peers().iter().filter(|peer| peer.role == PeerRole::Voter).count()
    }

    pub(crate) fn is_joint(&self) -> bool {
        let joint = [PeerRole::IncomingVoter, PeerRole::DemotingVoter];
        self.peers().iter().any(|peer| joint.contains(&peer.role))
    }

    /// Builds the region heartbeat at `now`. `died_at` returns the time at which a store died, or
    /// `None` if the store is alive.
    pub(crate) fn heartbeat(
        &self,
        now: Duration,
        died_at: impl Fn(StoreId) -> Option<Duration>,
    ) -> RegionInfo {
        let mut report = self.info.clone();
        if now < self.size_unknown_until {
            report.approximate_size = 0;
        }
        report.pending_peers =
            self.peers().iter().filter(|peer| !self.has_data(peer.id)).copied().collect();
        let down = |peer: &Peer| {
            let seconds = (now - died_at(peer.store_id)?).as_secs();
            (seconds >= 20).then_some((*peer, seconds))
        };
        report.down_peers = self.peers().iter().filter_map(down).collect();
        report
    }

    /// Updates the per-peer state after a conf change, and returns the added peers.
    pub(crate) fn track_conf_change(&mut self, now: Duration) -> Vec<PeerId> {
        let current: BTreeSet<PeerId> = self.peers().iter().map(|peer| peer.id).collect();
        self.added_at.retain(|id, _| current.contains(id));
        self.lagging.retain(|id, _| current.contains(id));
        self.had_data.retain(|id| current.contains(id));
        let new: Vec<PeerId> =
            current.into_iter().filter(|id| !self.added_at.contains_key(id)).collect();
        for &id in &new {
            self.added_at.insert(id, now);
            self.lagging.insert(id, now);
        }
        new
    }
}
