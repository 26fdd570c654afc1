//! An operator who moves what could stay: he has the scheduler give orders that are his own, in single and in joint changes.
//!
//! What he knows is what the scheduler knows, which is late, and what he wishes may come too late. What he has moved the
//! scheduler has to put in order.

mod journey;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use raftstore::store::RequestKind;
use runtime::Rng;
use scheduler::{ClusterConfig, RegionInfo, Scheduler};
use types::{Bytes, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId};

use self::journey::Journey;
use super::{
    Action,
    clients::votes,
    machine::{Hands, Process},
    members::CLUSTER,
    operators::{self, CALL_TAKES},
    options::Options,
    registration::joining,
    world::World,
};
use crate::{
    rng::pick,
    world::{Disk, MachineId},
};

/// Ids that were used before the scheduler hands any out.
const FIRST_IDS: u32 = 1_000;

/// Stores that come later have ids from here on.
const LATER_STORES: u64 = 500;

/// Who moves peers.
#[derive(Debug)]
pub(super) struct Placement {
    rng: Rng,
    options: Options,
    /// When each store was heard of last. Stores that are gone for good are not in it.
    heard: BTreeMap<StoreId, u64>,
    last_store: u64,
    journey: Option<Journey>,
}

impl Placement {
    pub(super) fn new(options: &Options, stores: u64, rng: Rng) -> Placement {
        Placement {
            rng,
            options: options.clone(),
            heard: (1..=stores).map(|store| (StoreId(store), 0)).collect(),
            last_store: LATER_STORES,
            journey: None,
        }
    }

    /// Begins the cluster: one region with everything, on the first stores, and the scheduler that knows of it.
    pub(super) fn found(&self, world: &mut World) {
        let member =
            |id: u64| Peer { id: PeerId(100 + id), store_id: StoreId(id), role: PeerRole::Voter };
        let region = Region {
            id: RegionId(100),
            range: KeyRange::all(),
            epoch: RegionEpoch::FIRST,
            peers: (1..=self.options.replicas as u64).map(member).collect(),
        };
        for peer in &region.peers {
            let machine = world.outside.machine_of(peer.store_id).expect("the first stores live");
            let engine = &*world.disk(machine).engine;
            let written = raftstore::store::bootstrap(engine, std::slice::from_ref(&region));
            written.expect("an empty engine takes a region");
        }
        let mut core = Scheduler::new(CLUSTER.0, CLUSTER.1);
        let config = ClusterConfig { max_peer_count: self.options.replicas as u32 };
        let leader = region.peers.first().copied();
        let founded = || -> scheduler::Result<()> {
            let _ = core.alloc_id(FIRST_IDS)?;
            for (machine, store) in world.outside.stores.iter().enumerate() {
                let _ = core.join(joining(*store, machine, None), config)?;
            }
            let _ =
                core.region_heartbeat(RegionInfo { region, leader, ..RegionInfo::default() })?;
            Ok(())
        };
        founded().expect("a new scheduler takes a cluster");
        let members: Vec<u64> = match world.outside.has_group() {
            true => (1..=self.options.schedulers as u64).collect(),
            false => Vec::new(),
        };
        for machine in world.outside.schedulers() {
            crate::scheduler::found(world.disk(machine).files(), &core, &members);
        }
    }

    /// Stores that are known, and when they were heard of.
    fn is_up(&self, store: StoreId, now: u64) -> bool {
        self.heard.get(&store).is_some_and(|heard| now <= heard + self.options.down_after)
    }

    /// Whether nobody is about to be removed because he is believed to be away: all stores but `leaving` were heard of not
    /// long ago, and every order has arrived.
    pub(super) fn spares_all_but(&self, world: &World, leaving: StoreId) -> bool {
        let mut others = self.heard.iter().filter(|(store, _)| **store != leaving);
        let (now, patience) = (world.now(), self.options.down_after / 2);
        others.all(|(_, heard)| now <= heard + patience)
            && world.have_schedulers_said_all()
            && world.outside.ordered + CALL_TAKES < now
    }

    /// A store is gone for good, and another one is there.
    pub(super) fn replace(&mut self, old: StoreId, now: u64) -> StoreId {
        self.last_store += 1;
        let new = StoreId(self.last_store);
        self.heard.remove(&old);
        self.heard.insert(new, now);
        new
    }

    /// A store is gone for good, and nobody takes its place.
    pub(super) fn forget(&mut self, store: StoreId) {
        self.heard.remove(&store);
    }

    /// Stores that run say so, and those that wait for their places ask for them, save for those of machines that stay away.
    /// Of all others the scheduler hears that they have hung up.
    pub(super) fn hears(&mut self, world: &mut World, away: &BTreeSet<MachineId>) {
        for machine in (0..world.outside.stores.len()).filter(|machine| !away.contains(machine)) {
            let store = world.outside.stores[machine];
            if world.process(machine).is_none() {
                world.ask(Box::new(move |core, _| {
                    core.store_hung_up(store);
                    None
                }));
                world.ask_for_place(machine);
            } else if world.rest(machine).is_none() && !self.rng.chance(0.1) {
                self.heard.insert(store, world.now());
                world.with(machine, |process, hands| {
                    if let Process::Store(store) = process {
                        store.beat(hands);
                    }
                });
            }
        }
    }

    fn draw_region(&mut self, world: &World) -> Option<Arc<RegionInfo>> {
        let regions = world.regions_known();
        (!regions.is_empty()).then(|| Arc::clone(pick(&mut self.rng, &regions)))
    }

    /// Has some region split, at names of keys.
    pub(super) fn split(&mut self, world: &mut World, names: &[Bytes]) {
        if let Some(known) = self.draw_region(world) {
            self.split_of(world, names, known.region.id);
        }
    }

    /// Has a region split, at names of keys.
    pub(super) fn split_of(&mut self, world: &mut World, names: &[Bytes], region: RegionId) {
        let regions = world.regions_known();
        if regions.len() < self.options.regions_max
            && let Some(known) = regions.iter().find(|known| known.region.id == region)
        {
            self.split_somewhere(world, names, known);
        }
    }

    /// Has a region split, however many there are, and says where the first new one begins.
    fn split_somewhere(
        &mut self,
        world: &mut World,
        names: &[Bytes],
        known: &RegionInfo,
    ) -> Option<Bytes> {
        let region = known.region.clone();
        // Nobody would write to a region before the first key, and it would miss nothing with its leader.
        let inside: Vec<&Bytes> = names
            .iter()
            .skip(1)
            .filter(|name| region.range.contains(name) && **name != region.range.start)
            .collect();
        if inside.is_empty() {
            return None;
        }
        let count = if self.rng.chance(0.2) { 2 } else { 1 };
        let mut starts: BTreeSet<Bytes> = BTreeSet::new();
        for _ in 0..count {
            starts.insert((*pick(&mut self.rng, &inside)).clone());
        }
        let first = starts.first().cloned();
        let leader = known.leader?.store_id;
        let starts = starts.into_iter().collect();
        world.outside.ordered = world.now();
        world.ask(Box::new(move |core, _| operators::split(core, leader, region, starts)));
        first
    }

    /// Has a leadership handed over.
    pub(super) fn transfer(&mut self, world: &mut World) {
        let Some(known) = self.draw_region(world) else { return };
        let (Some(leader), region) = (known.leader, &known.region) else { return };
        let to = pick(&mut self.rng, &region.peers).id;
        let (kind, region) = (RequestKind::TransferLeader { to }, (region.id, region.epoch));
        world.order(leader.store_id, region, kind);
    }

    /// Has members changed. One whose id is 0 gets a new one.
    fn change(
        &mut self,
        world: &mut World,
        known: &RegionInfo,
        mut changes: Vec<(Option<PeerRole>, Peer)>,
    ) {
        let Some(leader) = known.leader else { return };
        let region = (known.region.id, known.region.epoch);
        world.outside.ordered = world.now();
        world.ask(Box::new(move |core, _| {
            let ids = core.alloc_id(1).ok()?;
            for (_, peer) in changes.iter_mut().filter(|(_, peer)| peer.id == PeerId(0)) {
                peer.id = PeerId(ids.value.first);
            }
            let kind = RequestKind::ChangeMembers { changes };
            let then = move |hands: &mut Hands<'_>| {
                hands.outside.judge.hears_ids(vec![ids.value.first]);
                operators::order(leader.store_id, region, kind, hands);
            };
            Some((ids.after, Box::new(then)))
        }));
    }

    /// Moves something that could stay.
    pub(super) fn place(&mut self, world: &mut World) {
        if !self.rng.chance(self.options.mischief) {
            return;
        }
        let Some(known) = self.draw_region(world) else { return };
        let Some(changes) = self.draw_change(world.now(), &known.region) else { return };
        // While the new member waits for its snapshot, its region is cut.
        let adds = changes.iter().any(|(_, peer)| known.region.peer_on(peer.store_id).is_none());
        if adds && self.rng.chance(0.3) {
            let delay = self.rng.range(1_000..500_000);
            world.schedule(delay, Action::SplitOf(known.region.id));
        }
        self.change(world, &known, changes);
    }

    /// A change that nobody needs, of a region whose last one is over.
    fn draw_change(&mut self, now: u64, region: &Region) -> Option<Vec<(Option<PeerRole>, Peer)>> {
        let is_at_rest = |peer: &Peer| matches!(peer.role, PeerRole::Voter | PeerRole::Learner);
        if !region.peers.iter().all(is_at_rest) {
            return None;
        }
        let (voters, learners): (Vec<Peer>, Vec<Peer>) =
            region.peers.iter().copied().partition(votes);
        if !learners.is_empty() {
            let learner = *pick(&mut self.rng, &learners);
            let votes = (Some(PeerRole::Voter), learner);
            return Some(match self.rng.range(0..4) {
                0 => vec![(None, learner)],
                1 => vec![votes],
                _ => vec![votes, (Some(PeerRole::Learner), *pick(&mut self.rng, &voters))],
            });
        }
        if self.options.replicas < voters.len() {
            let leaves = *pick(&mut self.rng, &voters);
            return self.is_spared(region, &leaves, now).then(|| vec![(None, leaves)]);
        }
        let is_free = |store: &StoreId| region.peer_on(*store).is_none() && self.is_up(*store, now);
        let free: Vec<StoreId> = self.heard.keys().copied().filter(is_free).collect();
        let (id, role) = (PeerId(0), PeerRole::Learner);
        let store_id = (!free.is_empty()).then(|| *pick(&mut self.rng, &free))?;
        Some(vec![(Some(role), Peer { id, store_id, role })])
    }

    /// Whether the others who vote can do without a member: most of them are up.
    fn is_spared(&self, region: &Region, peer: &Peer, now: u64) -> bool {
        let others = region.peers.iter().filter(|other| votes(other) && other.id != peer.id);
        let living = others.clone().filter(|other| self.is_up(other.store_id, now)).count();
        others.count() < 2 * living
    }

    /// Whether every region has the replicas that are wanted, as far as there are stores.
    pub(super) fn is_content(&self, world: &World) -> bool {
        let now = world.now();
        let up: Vec<StoreId> =
            self.heard.keys().copied().filter(|store| self.is_up(*store, now)).collect();
        let wanted = self.options.replicas;
        let regions = world.regions_known();
        let is_whole = |known: &Arc<RegionInfo>| {
            let peers = &known.region.peers;
            let alive = peers.iter().filter(|peer| up.contains(&peer.store_id)).count();
            let at_rest = peers.iter().all(|peer| peer.role == PeerRole::Voter);
            // Without a free store those that are down stay.
            let no_store_is_free = up.len() == alive;
            let is_whole = peers.len() == alive && alive == wanted;
            at_rest && (is_whole || (no_store_is_free && peers.len() <= wanted))
        };
        !regions.is_empty() && regions.iter().all(is_whole)
    }
}
