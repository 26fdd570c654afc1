//! An ambush: a region is cut, and the new one moves away from a store and comes back before that store has applied the
//! cut.
//!
//! The store's applier stands still meanwhile. It learns from others that its peer of the old region is gone, and then
//! hears of the new region as one that it never had. What the late cut brings must not take the new peer's place.
//! Chance alone arranges this once in some hundred seeds.

use scheduler::RegionInfo;
use types::{Bytes, Peer, PeerId, PeerRole, RegionId, StoreId};

use super::Placement;
use crate::{
    store::{Action, clients::votes, world::World},
    swarm::SECOND,
};

/// Microseconds between two looks at how far it has come.
const LOOK_EVERY: u64 = 150_000;

/// A region under way.
#[derive(Clone, Debug)]
pub(super) struct Journey {
    /// Where the applier stands still.
    store: StoreId,
    /// The region that is cut.
    old: RegionId,
    /// Where the one begins that comes of it, travels, and was not there before.
    new: Bytes,
    has_left: bool,
    /// Then the applier goes on, and it is too late.
    until: u64,
}

impl Placement {
    /// Begins a journey, or has the one under way take its next step.
    pub(in crate::store) fn travel(&mut self, world: &mut World, names: &[Bytes]) {
        self.journey = match self.journey.take() {
            Some(journey) if world.now() < journey.until => self.go_on(world, journey),
            Some(_) => None,
            None => self.depart(world, names),
        };
        let delay = match self.journey {
            Some(_) => LOOK_EVERY,
            None => 1 + self.rng.range(0..2 * self.options.travel_every),
        };
        world.schedule(delay, Action::Travel);
    }

    fn depart(&mut self, world: &mut World, names: &[Bytes]) -> Option<Journey> {
        let known = self.draw_region(world)?;
        let RegionInfo { region, leader, .. } = &*known;
        let leader = (*leader)?;
        let follows = |peer: &&Peer| votes(peer) && peer.id != leader.id;
        let store = region.peers.iter().find(follows)?.store_id;
        let machine = world.outside.machine_of(store)?;
        let new = self.split_somewhere(world, names, &known)?;
        // Long enough for the old peer to miss its leader and to ask others.
        let until = world.now() + self.rng.range(8 * SECOND..20 * SECOND);
        world.with(machine, |process, _| process.stall_applier(until));
        Some(Journey { store, old: region.id, new, has_left: false, until })
    }

    fn go_on(&mut self, world: &mut World, mut journey: Journey) -> Option<Journey> {
        let regions = world.regions_known();
        let Some(new) = regions.iter().find(|known| known.region.range.start == journey.new) else {
            return Some(journey);
        };
        let old = regions.iter().find(|known| known.region.id == journey.old)?;
        if let Some(peer) = old.region.peer_on(journey.store).copied() {
            self.remove(world, old, peer);
        }
        match new.region.peer_on(journey.store).copied() {
            Some(peer) if !journey.has_left => self.remove(world, new, peer),
            Some(_) => return None,
            None => {
                journey.has_left = true;
                let (id, role) = (PeerId(0), PeerRole::Learner);
                let back = Peer { id, store_id: journey.store, role };
                self.change(world, new, vec![(Some(role), back)]);
            }
        }
        Some(journey)
    }

    fn remove(&mut self, world: &mut World, known: &RegionInfo, peer: Peer) {
        if self.is_spared(&known.region, &peer, world.now()) {
            self.change(world, known, vec![(None, peer)]);
        }
    }
}
