//! A store that is about to stop: others are to lead what it leads, while it serves on.
//!
//! Every region goes to whichever of its members is there and can take over (`raft::Node::hand_over`), many at once. What
//! comes back, because somebody is elected or hands over as well, goes again, a few times. It is over when nothing is led
//! here that could be led elsewhere, and whoever has written to it has his answer: that follows from the next leader's
//! first entry.

use std::collections::BTreeMap;

use types::{Peer as Member, PeerRole, RegionId, StoreId};

use super::{Output, Store};
use crate::peer::Peer;

/// How many regions are on their way at once: each needs two rounds of messages and a sync of the next leader, which they
/// share.
const UNDER_WAY_MAX: usize = 1024;

/// How often a region is handed over. More often it would only wander among stores that all stop.
const TRIES: u32 = 3;

/// What a store that is about to stop knows.
#[derive(Debug)]
pub(super) struct HandOver {
    /// The stores that stop with it: nobody there takes over.
    stopping: Vec<StoreId>,
    /// The regions that were handed over.
    tried: BTreeMap<RegionId, Tried>,
    /// It was said that it is over.
    is_said: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Tried {
    times: u32,
    /// The tick of the last time.
    at: u64,
}

impl<A> Store<A> {
    /// Begins to hand over whatever is led here, and goes on with that for good.
    pub(super) fn on_hand_over(&mut self, stopping: Vec<StoreId>) {
        let (tried, is_said) = (BTreeMap::new(), false);
        self.leaving = Some(Box::new(HandOver { stopping, tried, is_said }));
        self.hand_over_some();
    }

    /// Hands over what is led here now, and says when it is over. Called with each tick.
    pub(super) fn hand_over_some(&mut self) {
        let Some(mut leaving) = self.leaving.take() else { return };
        let silence = u64::from(self.config.core.election_ticks);
        let mut under_way = 0;
        let mut next: Vec<RegionId> = Vec::new();
        for (region_id, peer) in &self.peers {
            if peer.node.is_handing_over() {
                under_way += 1;
            } else if peer.leads() && leaving.may_go(peer, self.config.store_id, silence) {
                next.push(*region_id);
            }
        }
        let is_over = under_way == 0 && next.is_empty() && !self.awaits_successors(&leaving);
        next.sort_unstable();
        next.truncate(UNDER_WAY_MAX.saturating_sub(under_way));
        for region_id in next {
            let tried = leaving.tried.entry(region_id).or_default();
            *tried = Tried { times: tried.times + 1, at: self.ticks };
            self.wake(region_id);
            if let Some(peer) = self.peers.get_mut(&region_id) {
                peer.hand_over(&leaving.stopping);
            }
        }
        if is_over && !leaving.is_said {
            leaving.is_said = true;
            let handed = leaving.tried.keys().filter_map(|id| self.peers.get(id));
            let gone = handed.filter(|peer| is_led_elsewhere(peer)).count();
            let stayed = leaving.tried.len() - gone;
            self.out.push(Output::HandedOver { gone, stayed });
        }
        self.leaving = Some(leaving);
    }

    /// Whether a region that was handed over has no new leader yet that this store knows, or owes somebody the answer to a
    /// write. An election that takes longer than others is not waited for.
    fn awaits_successors(&self, leaving: &HandOver) -> bool {
        let patience = 2 * u64::from(self.config.core.election_ticks);
        leaving.tried.iter().any(|(region_id, tried)| {
            let Some(peer) = self.peers.get(region_id).filter(|peer| !peer.leads()) else {
                return false;
            };
            let is_settled = is_led_elsewhere(peer) && !peer.owes_answers();
            !is_settled && self.ticks < tried.at + patience
        })
    }
}

fn is_led_elsewhere(peer: &Peer) -> bool {
    !peer.leads() && peer.node.role().leader != 0
}

impl HandOver {
    /// Whether it is worth trying to have another store lead a region.
    fn may_go(&self, peer: &Peer, own: StoreId, silence: u64) -> bool {
        let times = self.tried.get(&peer.region_id()).map_or(0, |tried| tried.times);
        let is_there = |id: u64| {
            let mut members = peer.node.peers();
            members.any(|member| member.id == id && member.silent_ticks < silence)
        };
        let can_lead = |member: &Member| {
            let is_elsewhere = member.store_id != own && !self.stopping.contains(&member.store_id);
            is_elsewhere && member.role != PeerRole::Learner && is_there(member.id.0)
        };
        times < TRIES && !peer.is_removed && peer.region.peers.iter().any(can_lead)
    }
}
