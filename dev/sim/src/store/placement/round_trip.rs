//! A targeted fault sequence. A region is split, and the new region's peer is moved off a store and
//! back before that store has applied the split.
//!
//! The store's applier is stalled throughout. The store learns from other peers that its peer of
//! the parent region was removed. It then receives messages for the new region, which it has never
//! seen, and creates a peer for that region. When the store finally applies the split, the split
//! must not replace the newer peer. Random faults alone only produce this sequence once in a few
//! hundred seeds.

use scheduler::RegionInfo;
use types::{Bytes, Peer, PeerId, PeerRole, RegionId, StoreId};

use super::Placement;
use crate::{
    store::{Action, clients::is_voter, world::World},
    swarm::SECOND,
    world::MachineId,
};

/// The interval between progress checks, in microseconds.
const CHECK_INTERVAL: u64 = 150_000;

/// A round trip in progress.
#[derive(Clone, Debug)]
pub(super) struct RoundTrip {
    /// The store whose applier is stalled.
    store: StoreId,
    /// The parent region.
    parent: RegionId,
    /// The start key of the new region. This is the region whose peer moves.
    child_start: Bytes,
    has_left: bool,
    /// The time at which the applier resumes and the sequence is abandoned.
    until: u64,
}

impl Placement {
    /// Starts a round trip, or advances the one in progress. Returns the machine whose applier it has
    /// just stalled, if any.
    pub(in crate::store) fn drive_round_trip(
        &mut self,
        world: &mut World,
        names: &[Bytes],
    ) -> Option<MachineId> {
        let is_new = self.round_trip.is_none();
        self.round_trip = match self.round_trip.take() {
            Some(trip) if world.now() < trip.until => self.advance_round_trip(world, trip),
            Some(_) => None,
            None => self.start_round_trip(world, names),
        };
        let delay = match self.round_trip {
            Some(_) => CHECK_INTERVAL,
            None => 1 + self.rng.range(0..2 * self.options.round_trip_interval),
        };
        world.schedule(delay, Action::RoundTrip);

        let started = self.round_trip.as_ref().filter(|_| is_new)?;
        world.harness.machine_of(started.store)
    }

    fn start_round_trip(&mut self, world: &mut World, names: &[Bytes]) -> Option<RoundTrip> {
        let known = self.pick_region(world)?;
        let RegionInfo { region, leader, .. } = &*known;
        let leader = (*leader)?;
        let is_follower = |peer: &&Peer| is_voter(peer) && peer.id != leader.id;
        let store = region.peers.iter().find(is_follower)?.store_id;
        let machine = world.harness.machine_of(store)?;
        let new = self.split_at_random_keys(world, names, &known)?;
        // Stall long enough for the parent region's peer to lose contact with its leader and ask
        // the other peers whether it is still a member.
        let until = world.now() + self.rng.range(8 * SECOND..20 * SECOND);
        world.with(machine, |process, _| process.stall_applier(until));
        Some(RoundTrip { store, parent: region.id, child_start: new, has_left: false, until })
    }

    fn advance_round_trip(&mut self, world: &mut World, mut trip: RoundTrip) -> Option<RoundTrip> {
        let regions = world.scheduler_regions();
        let Some(new) = regions.iter().find(|known| known.region.range.start == trip.child_start)
        else {
            return Some(trip);
        };

        let old = regions.iter().find(|known| known.region.id == trip.parent)?;
        if let Some(peer) = old.region.peer_on(trip.store).copied() {
            self.remove(world, old, peer);
        }

        match new.region.peer_on(trip.store).copied() {
            Some(peer) if !trip.has_left => self.remove(world, new, peer),
            Some(_) => return None,
            None => {
                trip.has_left = true;
                let id = PeerId(0);
                let role = PeerRole::Learner;
                let new_peer = Peer { id, store_id: trip.store, role };
                self.request_conf_change(world, new, vec![(Some(role), new_peer)]);
            }
        }
        Some(trip)
    }

    fn remove(&mut self, world: &mut World, known: &RegionInfo, peer: Peer) {
        if self.can_remove(&known.region, &peer, world.now()) {
            self.request_conf_change(world, known, vec![(None, peer)]);
        }
    }
}
