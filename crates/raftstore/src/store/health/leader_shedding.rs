//! Moves leaders from an impaired store or replica to a better one. No other component moves a leader
//! for sickness. The scheduler only asks an evicted store to do so, and sends it no leaders.
//!
//! A leader moves only to a replica that is strictly less impaired. Leaders therefore do not move
//! back and forth, and nothing moves if all stores have the same problem. After a recovery, the
//! scheduler's balancer brings the leaders back.

use std::cmp::Reverse;

use types::{Peer as Member, PeerRole, RegionId, StoreId, marks::mutant};

use crate::{
    peer::Peer,
    store::{DiskSpace, Store, liveness::links::SETTLE_TICKS},
};

/// The longest period between two rounds of transfers. A shorter election timeout shortens it.
const PERIOD_TICKS_MAX: u32 = 8;

/// The maximum number of leader transfers that a store starts per period.
const TRANSFERS_MAX: usize = 512;

/// How badly a replica would lead. The fields are in order of importance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Impairment {
    is_corrupt: bool,
    disk_space: Reverse<DiskSpace>,
    avoids_leaders: bool,
}

/// The state that delays leader transfers until a problem has lasted.
#[derive(Debug, Default)]
pub(crate) struct LeaderShedding {
    /// The last value of [`Input::AvoidLeaders`](crate::store::Input::AvoidLeaders).
    pub(crate) is_requested: bool,
    /// The last value of [`Input::EvictionOff`](crate::store::Input::EvictionOff).
    pub(crate) is_eviction_off: bool,
    /// The number of consecutive ticks for which the store has announced that it avoids leaders.
    avoiding_ticks: u64,
}

impl<A> Store<A> {
    /// Starts transfers for the leaders that another replica should take over. Called on each tick.
    pub(super) fn shed_leaders(&mut self) {
        let ticks = &mut self.shedding.avoiding_ticks;
        *ticks = if self.local_status.avoids_leaders { *ticks + 1 } else { 0 };

        // The delay waits for the other stores to notice a common cause. A slow disk has none.
        let has_settled =
            *ticks > SETTLE_TICKS || (self.shedding.is_requested && self.slow_disk.is_slow());
        let store_impairment = Impairment {
            is_corrupt: false,
            disk_space: Reverse(self.disk_space),
            avoids_leaders: has_settled && !mutant!("sick_store_keeps_leaders"),
        };

        // A transfer ends or times out within one period, or else it is left running.
        let period = self.cx.config.core.election_ticks.min(PERIOD_TICKS_MAX);
        if !self.cx.ticks.is_multiple_of(period.into()) {
            return;
        }
        let candidates: Vec<RegionId> = if store_impairment == Impairment::default() {
            self.repairs.corrupt.iter().copied().collect()
        } else {
            self.regions.after(None).map(|(_, region_id)| region_id).collect()
        };

        let mut started = 0;
        for region_id in candidates {
            let is_corrupt = self.repairs.corrupt.contains(&region_id);
            if self.shed_leader(region_id, Impairment { is_corrupt, ..store_impairment }) {
                started += 1;
            }
            if started == TRANSFERS_MAX {
                break;
            }
        }
    }

    /// Starts a transfer to the least impaired followers, if they are better than this replica.
    fn shed_leader(&mut self, region_id: RegionId, own: Impairment) -> bool {
        let Some(peer) = self.cx.peers.get(&region_id) else { return false };
        if !peer.is_leader() || peer.node.is_transferring_leader() {
            return false;
        }

        let members = &peer.region.peers;
        let best = members.iter().filter_map(|member| self.impairment(peer, member)).min();
        if best.is_none_or(|best| best >= own) {
            return false;
        }
        let worse = members.iter().filter(|member| self.impairment(peer, member) != best);
        let excluded: Vec<StoreId> = worse.map(|member| member.store_id).collect();

        self.hibernator.wake(&mut self.cx, region_id);
        if let Some(peer) = self.cx.peers.get_mut(&region_id) {
            peer.transfer_leader_away(&excluded);
        }
        true
    }

    /// Returns whether the followers that can take over from `leader` form a quorum with the space
    /// level `required`.
    pub(super) fn has_successor_with_space(&self, leader: &Peer, required: DiskSpace) -> bool {
        leader.node.is_quorum(|id| {
            let impairment = leader.find(id).and_then(|member| self.impairment(leader, &member));
            impairment.is_some_and(|it| !it.is_corrupt && it.disk_space.0 >= required)
        })
    }

    /// Returns the impairment of a follower, or `None` if it cannot take over from `leader`.
    fn impairment(&self, leader: &Peer, member: &Member) -> Option<Impairment> {
        let config = &self.cx.config;
        let progress = leader.node.peers().find(|progress| progress.id == member.id.0)?;
        let can_lead = member.id != leader.id
            && matches!(member.role, PeerRole::Voter | PeerRole::IncomingVoter)
            && !progress.is_suspended
            && !progress.needs_snapshot
            && progress.matched + 1 >= leader.node.first_index()
            && leader.is_responsive(config, member.id.0)
            && self.cx.links.is_reachable(config, self.cx.ticks, member.store_id);
        if !can_lead {
            return None;
        }

        let Some(status) = self.cx.links.status(member.store_id) else {
            return Some(Impairment::default());
        };
        Some(Impairment {
            is_corrupt: status.corrupt_regions.contains(&leader.region_id()),
            disk_space: Reverse(status.disk_space),
            avoids_leaders: self.cx.links.avoids_leaders(member.store_id, self.cx.ticks),
        })
    }
}
