//! Transfers all leaders away from a store that is shutting down, while the store keeps serving.
//!
//! Each region goes to any reachable voter (`raft::Node::hand_over`), many regions at a time. If the leadership returns, the
//! store retries a few times. The drain ends when no transferable leader is left and every pending write has its response,
//! which follows from the new leader's first entry.

use std::collections::BTreeMap;

use types::{Peer as Member, PeerRole, RegionId, StoreId};

use super::{Context, Output, hibernate::Hibernator};
use crate::peer::Peer;

/// How many regions are on their way at once: each needs two rounds of messages and a sync of the next leader, which they
/// share.
const IN_FLIGHT_MAX: usize = 1024;

/// How often a region is handed over. More often it would only wander among stores that all stop.
const TRIES: u32 = 3;

/// What a store that is about to stop knows.
#[derive(Debug)]
pub(super) struct LeaderDrain {
    /// The stores that stop with it: nobody there takes over.
    stopping: Vec<StoreId>,
    /// The regions that were handed over.
    tried: BTreeMap<RegionId, Tried>,
    /// It was said that it is over.
    is_reported: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Tried {
    times: u32,
    /// The tick of the last time.
    at: u64,
}

impl LeaderDrain {
    pub(super) fn new(stopping: Vec<StoreId>) -> LeaderDrain {
        LeaderDrain { stopping, tried: BTreeMap::new(), is_reported: false }
    }

    /// Hands over what is led here now, and says when it is over. Called with each tick.
    pub(super) fn tick<A>(&mut self, cx: &mut Context<A>, hibernator: &mut Hibernator) {
        let silence = u64::from(cx.config.core.election_ticks);
        let mut in_flight = 0;
        let mut next: Vec<RegionId> = Vec::new();
        for (region_id, peer) in &cx.peers {
            if peer.node.is_handing_over() {
                in_flight += 1;
            } else if peer.leads() && self.can_transfer(peer, cx.config.store_id, silence) {
                next.push(*region_id);
            }
        }
        let is_over = in_flight == 0 && next.is_empty() && !self.awaits_successors(cx);
        next.sort_unstable();
        next.truncate(IN_FLIGHT_MAX.saturating_sub(in_flight));
        for region_id in next {
            let tried = self.tried.entry(region_id).or_default();
            *tried = Tried { times: tried.times + 1, at: cx.ticks };
            hibernator.wake(cx, region_id);
            if let Some(peer) = cx.peers.get_mut(&region_id) {
                peer.hand_over(&self.stopping);
            }
        }
        if is_over && !self.is_reported {
            self.is_reported = true;
            let handed = self.tried.keys().filter_map(|id| cx.peers.get(id));
            let gone = handed.filter(|peer| is_led_elsewhere(peer)).count();
            let stayed = self.tried.len() - gone;
            cx.out.push(Output::HandedOver { gone, stayed });
        }
    }

    /// Whether it is worth trying to have another store lead a region.
    fn can_transfer(&self, peer: &Peer, own: StoreId, silence: u64) -> bool {
        let times = self.tried.get(&peer.region_id()).map_or(0, |tried| tried.times);
        let is_there = |id: u64| {
            let mut members = peer.node.peers();
            members.any(|member| member.id == id && member.silent_ticks < silence)
        };
        let can_lead = |member: &Member| {
            let is_elsewhere = member.store_id != own && !self.stopping.contains(&member.store_id);
            is_elsewhere && member.role != PeerRole::Learner && is_there(member.id.0)
        };
        times < TRIES && !peer.lifecycle.is_removed() && peer.region.peers.iter().any(can_lead)
    }

    /// Whether a region that was handed over has no new leader yet that this store knows, or owes somebody the answer to a
    /// write. An election that takes longer than others is not waited for.
    fn awaits_successors<A>(&self, cx: &Context<A>) -> bool {
        let timeout = 2 * u64::from(cx.config.core.election_ticks);
        self.tried.iter().any(|(region_id, tried)| {
            let Some(peer) = cx.peers.get(region_id).filter(|peer| !peer.leads()) else {
                return false;
            };
            let is_settled = is_led_elsewhere(peer) && !peer.has_proposals();
            !is_settled && cx.ticks < tried.at + timeout
        })
    }
}

fn is_led_elsewhere(peer: &Peer) -> bool {
    !peer.leads() && peer.node.role().leader != 0
}
