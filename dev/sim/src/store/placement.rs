//! A simulated admin that splits and merges regions, transfers leaders and moves peers at random, using both
//! simple and joint conf changes.
//!
//! The admin only has the scheduler's view of the cluster. That view may be stale, so the admin's
//! requests may be outdated when they arrive. The scheduler must repair any placement that the
//! admin disturbs.

mod round_trip;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use raftstore::store::RequestKind;
use runtime::Rng;
use scheduler::{ClusterConfig, RegionInfo, Scheduler};
use types::{Bytes, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId};

use self::round_trip::RoundTrip;
use super::{
    Action,
    clients::{is_voter, name},
    machine::{Process, ProcessContext},
    members::CLUSTER,
    operators::{self, RPC_LATENCY_MAX},
    options::Options,
    registration::join_request,
    world::World,
};
use crate::{
    rng::{log_uniform, pick},
    world::{Disk, MachineId},
};

/// The number of IDs reserved for bootstrapping. The scheduler allocates IDs above this range.
const RESERVED_IDS: u32 = 1_000;

/// Replacement stores get IDs above this value.
const REPLACEMENT_STORE_ID_BASE: u64 = 500;

/// The simulated admin. It also drives the store heartbeats.
#[derive(Debug)]
pub(super) struct Placement {
    rng: Rng,
    options: Options,
    /// The time of each store's last heartbeat. Permanently lost stores are not included.
    last_heartbeat: BTreeMap<StoreId, u64>,
    /// The stores that have lost their log, and may still have reset replicas.
    pub(super) reset_stores: BTreeSet<StoreId>,
    last_store: u64,
    round_trip: Option<RoundTrip>,
}

impl Placement {
    pub(super) fn new(options: &Options, stores: u64, rng: Rng) -> Placement {
        Placement {
            rng,
            options: options.clone(),
            last_heartbeat: (1..=stores).map(|store| (StoreId(store), 0)).collect(),
            reset_stores: BTreeSet::new(),
            last_store: REPLACEMENT_STORE_ID_BASE,
            round_trip: None,
        }
    }

    /// Bootstraps the cluster. Creates the first regions, and registers them and the stores with the
    /// scheduler.
    pub(super) fn bootstrap(&self, world: &mut World) {
        let regions = self.first_regions();
        for (machine, &store) in world.harness.stores.iter().enumerate() {
            let mut own = regions.clone();
            own.retain(|region| region.peer_on(store).is_some());
            if !own.is_empty() {
                let written = raftstore::store::bootstrap(&*world.disk(machine).engine(), &own);
                written.expect("bootstrapping an empty engine should succeed");
            }
        }

        let mut core = Scheduler::new(CLUSTER.0, CLUSTER.1);
        let config = ClusterConfig { max_peer_count: self.options.replicas as u32 };
        let initialise = || -> scheduler::Result<()> {
            let _ = core.alloc_id(RESERVED_IDS)?;
            for (machine, store) in world.harness.stores.iter().enumerate() {
                let _ = core.join(
                    join_request(self.options.stores_report_clocks, *store, machine, None),
                    config,
                )?;
            }
            for region in regions {
                let leader = region.peers.first().copied();
                let info = RegionInfo { region, leader, ..RegionInfo::default() };
                let _ = core.region_heartbeat(info)?;
            }
            Ok(())
        };
        initialise().expect("bootstrapping the scheduler should succeed");

        let members: Vec<u64> = if world.harness.has_scheduler_group() {
            (1..=self.options.schedulers as u64).collect()
        } else {
            Vec::new()
        };
        for machine in world.harness.schedulers() {
            crate::scheduler::bootstrap(world.disk(machine).files(), &core, &members);
        }
    }

    /// Returns one region on the first stores, unless the run has a plan with one region per key.
    fn first_regions(&self) -> Vec<Region> {
        let layout: Vec<Vec<MachineId>> = match &self.options.saturation {
            Some(plan) => plan.regions.iter().map(Vec::from).collect(),
            None => vec![(0..self.options.replicas).collect()],
        };
        let bound = |index| if index % layout.len() == 0 { Bytes::new() } else { name(index) };

        let region = |(index, machines): (usize, &Vec<MachineId>)| {
            let id = 100 + 10 * index as u64;
            let member = |&machine: &MachineId| {
                let store = machine as u64 + 1;
                Peer { id: PeerId(id + store), store_id: StoreId(store), role: PeerRole::Voter }
            };
            Region {
                id: RegionId(id),
                range: KeyRange::new(bound(index), bound(index + 1)),
                epoch: RegionEpoch::FIRST,
                peers: machines.iter().map(member).collect(),
            }
        };
        layout.iter().enumerate().map(region).collect()
    }

    /// Returns true if `store` has sent a heartbeat within the down timeout.
    fn is_up(&self, store: StoreId, now: u64) -> bool {
        self.last_heartbeat
            .get(&store)
            .is_some_and(|last_heartbeat| now <= last_heartbeat + self.options.down_after)
    }

    /// Returns true if no store other than `leaving` is at risk of being declared down and losing
    /// its peers. All other stores must have sent a recent heartbeat, and no admin request may be
    /// in flight.
    pub(super) fn others_are_healthy(&self, world: &World, leaving: StoreId) -> bool {
        let mut others = self.last_heartbeat.iter().filter(|(store, _)| **store != leaving);
        let now = world.now();
        let timeout = self.options.down_after / 2;
        others.all(|(_, last_heartbeat)| now <= last_heartbeat + timeout)
            && world.schedulers_have_no_deferred()
            && now > world.harness.last_admin_request + RPC_LATENCY_MAX
    }

    /// Replaces a permanently lost store and returns the new store's ID.
    pub(super) fn replace(&mut self, old: StoreId, now: u64) -> StoreId {
        self.last_store += 1;
        let new = StoreId(self.last_store);
        self.last_heartbeat.remove(&old);
        self.last_heartbeat.insert(new, now);
        new
    }

    /// Forgets a permanently lost store without replacing it.
    pub(super) fn forget(&mut self, store: StoreId) {
        self.last_heartbeat.remove(&store);
    }

    /// Sends a round of store heartbeats, skipping the machines in `excluded`. If a store is not
    /// running, reports its heartbeat stream as closed instead, and retries its pending
    /// registration request, if any.
    pub(super) fn send_heartbeats(&mut self, world: &mut World, excluded: &BTreeSet<MachineId>) {
        for machine in (0..world.harness.stores.len()).filter(|machine| !excluded.contains(machine))
        {
            let store = world.harness.stores[machine];
            if world.process(machine).is_none() {
                world.call_scheduler(Box::new(move |core, _| {
                    core.store_stream_closed(store);
                    None
                }));
                world.retry_registration(machine);
            } else if world.freeze_scope(machine).is_none() && !self.rng.chance(0.1) {
                self.last_heartbeat.insert(store, world.now());
                world.with(machine, |process, context| {
                    if let Process::Store(store) = process {
                        store.heartbeat(context);
                    }
                });
            }
        }
    }

    fn pick_region(&mut self, world: &World) -> Option<Arc<RegionInfo>> {
        let regions = world.scheduler_regions();
        (!regions.is_empty()).then(|| Arc::clone(pick(&mut self.rng, &regions)))
    }

    /// Splits a random region at one or two of the keys in `names`.
    pub(super) fn split(&mut self, world: &mut World, names: &[Bytes]) {
        if let Some(known) = self.pick_region(world) {
            self.split_region(world, names, known.region.id);
        }
    }

    /// Splits `region` at one or two of the keys in `names`, unless the region limit has been
    /// reached.
    pub(super) fn split_region(&mut self, world: &mut World, names: &[Bytes], region: RegionId) {
        let regions = world.scheduler_regions();
        if regions.len() < self.options.regions_max
            && let Some(known) = regions.iter().find(|known| known.region.id == region)
        {
            self.split_at_random_keys(world, names, known);
        }
    }

    /// Requests a split regardless of the region limit, and returns the first split key.
    fn split_at_random_keys(
        &mut self,
        world: &mut World,
        names: &[Bytes],
        known: &RegionInfo,
    ) -> Option<Bytes> {
        let region = known.region.clone();
        // Never split at the lowest client key. The region to the left of that key would get no
        // writes, so the loss of its leader would go unnoticed.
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

        world.harness.last_admin_request = world.now();
        world.call_scheduler(Box::new(move |core, _| {
            operators::split(core, leader, region, starts)
        }));
        first
    }

    /// Merges a random region with its right neighbour. The admin usually picks regions that have
    /// the same stores, and leaves it to the stores to reject the others.
    pub(super) fn merge(&mut self, world: &mut World) {
        let regions = world.scheduler_regions();
        let ignores_placement = self.rng.chance(0.1);
        let is_colocated = |pair: &&[Arc<RegionInfo>]| {
            pair[0].region.peers.iter().all(|peer| pair[1].region.peer_on(peer.store_id).is_some())
        };
        let pairs: Vec<_> =
            regions.windows(2).filter(|pair| ignores_placement || is_colocated(pair)).collect();
        if pairs.is_empty() {
            return;
        }

        let [target, source] = pick(&mut self.rng, &pairs) else { return };
        let Some(leader) = target.leader else { return };
        let kind = RequestKind::Merge { source: source.region.clone() };
        world.send_admin_request(leader.store_id, (target.region.id, target.region.epoch), kind);

        // Sometimes split either region during or just after the merge.
        if self.rng.chance(0.3) {
            let delay = log_uniform(&mut self.rng, 1e3, 2e6) as u64;
            let region = pick(&mut self.rng, &[target, target, source]).region.id;
            world.schedule(delay, Action::SplitRegion(region));
        }
    }

    /// Transfers the leadership of a random region to a random peer.
    pub(super) fn transfer(&mut self, world: &mut World) {
        let Some(known) = self.pick_region(world) else { return };
        let (Some(leader), region) = (known.leader, &known.region) else { return };
        let to = pick(&mut self.rng, &region.peers).id;
        let kind = RequestKind::TransferLeader { to };
        let region = (region.id, region.epoch);
        world.send_admin_request(leader.store_id, region, kind);
    }

    /// Requests a conf change. A peer with ID 0 gets a newly allocated ID.
    fn request_conf_change(
        &mut self,
        world: &mut World,
        known: &RegionInfo,
        mut changes: Vec<(Option<PeerRole>, Peer)>,
    ) {
        let Some(leader) = known.leader else { return };
        let region = (known.region.id, known.region.epoch);
        world.harness.last_admin_request = world.now();
        world.call_scheduler(Box::new(move |core, _| {
            let ids = core.alloc_id(1).ok()?;
            for (_, peer) in changes.iter_mut().filter(|(_, peer)| peer.id == PeerId(0)) {
                peer.id = PeerId(ids.value.first);
            }
            let kind = RequestKind::ConfChange { changes };
            let respond = move |context: &mut ProcessContext<'_>| {
                context.harness.checker.on_ids(vec![ids.value.first]);
                operators::send_admin_request(leader.store_id, region, kind, context);
            };
            Some((ids.after, Box::new(respond)))
        }));
    }

    /// Occasionally makes a random conf change to a random region, even though the region needs
    /// none.
    pub(super) fn move_peer(&mut self, world: &mut World) {
        if !self.rng.chance(self.options.move_probability) {
            return;
        }
        let Some(known) = self.pick_region(world) else { return };
        let Some(changes) = self.random_change(world.now(), &known.region) else { return };
        // Sometimes split the region while the new peer is waiting for its snapshot.
        let adds_peer =
            changes.iter().any(|(_, peer)| known.region.peer_on(peer.store_id).is_none());
        if adds_peer && self.rng.chance(0.3) {
            let delay = self.rng.range(1_000..500_000);
            world.schedule(delay, Action::SplitRegion(known.region.id));
        }
        self.request_conf_change(world, &known, changes);
    }

    /// Generates a random conf change for `region`. Returns `None` if the region is in a joint
    /// state or no change is possible.
    fn random_change(
        &mut self,
        now: u64,
        region: &Region,
    ) -> Option<Vec<(Option<PeerRole>, Peer)>> {
        let is_not_joint = |peer: &Peer| matches!(peer.role, PeerRole::Voter | PeerRole::Learner);
        if !region.peers.iter().all(is_not_joint) {
            return None;
        }

        // Remove or promote an existing learner first.
        let (voters, learners): (Vec<Peer>, Vec<Peer>) =
            region.peers.iter().copied().partition(is_voter);
        if !learners.is_empty() {
            let learner = *pick(&mut self.rng, &learners);
            let promotion = (Some(PeerRole::Voter), learner);

            // A leader notices a lost disk or log only later, and two voters tolerate no loss.
            let has_lost_state = !self.last_heartbeat.contains_key(&learner.store_id)
                || self.reset_stores.contains(&learner.store_id);
            let is_fatal = voters.len() < 3 && has_lost_state;
            return Some(match self.rng.range(0..4) {
                choice if choice == 0 || is_fatal => vec![(None, learner)],
                1 => vec![promotion],
                _ => vec![promotion, (Some(PeerRole::Learner), *pick(&mut self.rng, &voters))],
            });
        }

        if voters.len() > self.options.replicas {
            let removed = *pick(&mut self.rng, &voters);
            return self.can_remove(region, &removed, now).then(|| vec![(None, removed)]);
        }

        // Otherwise add a learner on a store that has no peer of the region.
        let is_free = |store: &StoreId| region.peer_on(*store).is_none() && self.is_up(*store, now);
        let free: Vec<StoreId> = self.last_heartbeat.keys().copied().filter(is_free).collect();
        if free.is_empty() {
            return None;
        }

        let id = PeerId(0);
        let role = PeerRole::Learner;
        let store_id = *pick(&mut self.rng, &free);
        Some(vec![(Some(role), Peer { id, store_id, role })])
    }

    /// Returns true if a majority of the other voters can vote, so that `peer` can be removed.
    fn can_remove(&self, region: &Region, peer: &Peer, now: u64) -> bool {
        let others = region.peers.iter().filter(|other| is_voter(other) && other.id != peer.id);
        let can_vote = |store| self.is_up(store, now) && !self.reset_stores.contains(&store);
        let up_count = others.clone().filter(|other| can_vote(other.store_id)).count();
        others.count() < 2 * up_count
    }

    /// Returns true if every region has at least the target number of voters on live stores.
    pub(super) fn has_enough_voters(&self, world: &World) -> bool {
        let is_live = |peer: &&Peer| is_voter(peer) && self.is_up(peer.store_id, world.now());
        let regions = world.scheduler_regions();
        let voters = regions.iter().map(|known| known.region.peers.iter().filter(is_live).count());
        voters.min() >= Some(self.options.replicas)
    }

    /// Returns true if every region has the target number of replicas, or as many as the live
    /// stores allow.
    pub(super) fn is_fully_replicated(&self, world: &World) -> bool {
        let now = world.now();
        let up: Vec<StoreId> =
            self.last_heartbeat.keys().copied().filter(|store| self.is_up(*store, now)).collect();
        let target = self.options.replicas;
        let regions = world.scheduler_regions();
        let is_replicated = |known: &Arc<RegionInfo>| {
            let peers = &known.region.peers;
            let alive = peers.iter().filter(|peer| up.contains(&peer.store_id)).count();
            let all_voters = peers.iter().all(|peer| peer.role == PeerRole::Voter);
            // Peers on down stores are kept if no other store is available to replace them.
            let no_store_is_free = up.len() == alive;
            let is_replicated = peers.len() == alive && alive == target;
            all_voters && (is_replicated || (no_store_is_free && peers.len() <= target))
        };
        !regions.is_empty() && regions.iter().all(is_replicated)
    }
}
