//! Transfers all leaders away from a store that is shutting down, while the store keeps serving
//! requests.
//!
//! Each region's leadership is transferred to a reachable voter. Transfers run concurrently. If the
//! leadership comes back to this store, the transfer is retried a few times. The drain ends when no
//! transferable leader is left and every pending write has a response. The outcome of those writes
//! is known once the new leader's first entry is applied.

use std::collections::BTreeMap;

use types::{Peer as Member, PeerRole, RegionId, StoreId};

use crate::{
    peer::Peer,
    store::{Context, Output, liveness::hibernate::Hibernator},
};

/// The maximum number of concurrent leader transfers. Each takes two message round trips and an
/// fsync on the new leader, and concurrent transfers share those costs.
const IN_FLIGHT_MAX: usize = 1024;

/// The maximum number of transfer attempts per region. More attempts would only move the leadership
/// between stores that are all shutting down.
const ATTEMPTS_MAX: u32 = 3;

/// The state of a leader drain.
#[derive(Debug)]
pub(crate) struct LeaderDrain {
    /// Other stores that are shutting down too. They are not used as transfer targets.
    stopping: Vec<StoreId>,
    /// The transfer attempts for each region.
    attempts: BTreeMap<RegionId, Attempts>,
    /// Whether [`Output::LeadersDrained`] has been emitted.
    is_reported: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Attempts {
    count: u32,
    /// The tick of the last attempt.
    last_attempt_at: u64,
}

impl LeaderDrain {
    pub(crate) fn new(stopping: Vec<StoreId>) -> LeaderDrain {
        LeaderDrain { stopping, attempts: BTreeMap::new(), is_reported: false }
    }

    /// Starts transfers for the remaining leaders, and reports when the drain is done. Called on
    /// every tick.
    pub(crate) fn tick<A>(&mut self, cx: &mut Context<A>, hibernator: &mut Hibernator) {
        let mut in_flight = 0;
        let mut candidates: Vec<RegionId> = Vec::new();
        for (region_id, peer) in &cx.peers {
            if peer.node.is_transferring_leader() {
                in_flight += 1;
            } else if peer.is_leader() && self.can_transfer(&cx.config, peer) {
                candidates.push(*region_id);
            }
        }
        let is_done = in_flight == 0 && candidates.is_empty() && !self.awaits_new_leaders(cx);

        // Start as many transfers as the limit allows, in a deterministic order.
        candidates.sort_unstable();
        candidates.truncate(IN_FLIGHT_MAX.saturating_sub(in_flight));
        for region_id in candidates {
            let attempts = self.attempts.entry(region_id).or_default();
            *attempts = Attempts { count: attempts.count + 1, last_attempt_at: cx.ticks };
            hibernator.wake(cx, region_id);
            if let Some(peer) = cx.peers.get_mut(&region_id) {
                peer.transfer_leader_away(&self.stopping);
            }
        }

        if is_done && !self.is_reported {
            self.is_reported = true;
            let attempted = self.attempts.keys().filter_map(|id| cx.peers.get(id));
            let transferred = attempted.filter(|peer| is_led_elsewhere(peer)).count();
            let remaining = self.attempts.len() - transferred;
            cx.out.push(Output::LeadersDrained { transferred, remaining });
        }
    }

    /// Returns whether the region has transfer attempts left and has a responsive voter on a store
    /// that is not shutting down.
    fn can_transfer(&self, config: &crate::StoreConfig, peer: &Peer) -> bool {
        let count = self.attempts.get(&peer.region_id()).map_or(0, |attempts| attempts.count);
        let can_lead = |member: &Member| {
            let is_elsewhere =
                member.store_id != config.store_id && !self.stopping.contains(&member.store_id);
            is_elsewhere
                && member.role != PeerRole::Learner
                && peer.is_responsive(config, member.id.0)
        };

        count < ATTEMPTS_MAX
            && !peer.lifecycle.is_removed()
            && peer.region.peers.iter().any(can_lead)
    }

    /// Returns whether any transferred region still has no known leader or has pending proposals.
    /// The drain waits at most two election timeouts for each region.
    fn awaits_new_leaders<A>(&self, cx: &Context<A>) -> bool {
        let timeout = 2 * u64::from(cx.config.core.election_ticks);
        self.attempts.iter().any(|(region_id, attempts)| {
            let Some(peer) = cx.peers.get(region_id).filter(|peer| !peer.is_leader()) else {
                return false;
            };
            let is_transferred = is_led_elsewhere(peer) && !peer.has_proposals();
            !is_transferred && cx.ticks < attempts.last_attempt_at + timeout
        })
    }
}

fn is_led_elsewhere(peer: &Peer) -> bool {
    !peer.is_leader() && peer.node.role().leader != 0
}
