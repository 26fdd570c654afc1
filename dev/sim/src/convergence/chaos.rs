//! Faults and admin operations for the modelled cluster.
//!
//! No fault causes quorum loss, because a machine is only killed if every region keeps its quorum
//! without that machine. A region that loses its quorum therefore indicates a scheduler bug.

use std::time::Duration;

use scheduler::{
    Change, ClusterConfig, JoinRequest, ProbeResult, Responder, Response, Store, StoreFilter,
    StoreState,
};
use types::{Bytes, FeatureLevel, Peer, PeerId, PeerRole, Region, RegionId, StoreId};

use super::{
    cluster::{Cluster, Event, MAX_STORE_DOWN_TIME, MINUTE, SECOND},
    group::Group,
    topology::DISKS,
};
use crate::counts::{count, count_by};

const MACHINES_MAX: usize = 7;
const REGIONS_MAX: usize = 24;

impl Cluster {
    /// Injects one random fault or admin operation.
    pub(crate) fn chaos(&mut self) {
        match self.rng.range(0..33) {
            0..=3 => self.join(),
            4..=9 => self.ask_split(),
            10..=12 => self.kill_one(),
            13 => self.partition_one(),
            14..=15 => self.decommission(),
            16 => self.cancel_decommission(),
            17..=18 => self.change_replicas(),
            19..=20 | 28..=29 => self.external_conf_change(),
            30..=31 => self.crash_with_new_ids(),
            21..=23 => self.crash_scheduler(),
            24..=25 => self.consume_ids(),
            26 => self.purge_tombstones(),
            27 | 32 => self.stress_replica_removal(),
            other => unreachable!("random choice {other} is out of range"),
        }
    }

    /// Makes one random change that leads to merges, hot-region moves or scattering.
    pub(crate) fn maintenance(&mut self) {
        let region = self.pick_region();
        match self.rng.range(0..8) {
            0..=2 => self.enable_merges(),
            3 => self.forget_size(region),
            4..=5 => self.heat_range(region),
            6 => self.scatter(),
            _ => self.ask_split_of(region),
        }
    }

    /// In a labelled cluster, relabels a store or evicts one that the first rule prefers.
    pub(super) fn change_store(&mut self) {
        let range = self.rules.first().map(|rule| rule.range.clone()).unwrap_or_default();
        let Some(policy) = self.policy(&range) else { return };
        let mut stores = self.in_service();
        stores.retain(|&store| policy.matches(0, store));
        let Some(id) = self.pick(&stores) else { return };

        if let Some(former) = self.evicted.take() {
            let _ = self.call(|core, _| core.allow_leaders(former));
        }
        if self.rng.chance(0.6) {
            let _ = self.call(|core, _| core.evict_leaders(id)).unwrap();
            self.evicted = Some(id);
        } else {
            let disk = self.pick(&DISKS).unwrap();
            let labels = [("disk".to_owned(), disk.to_owned())].into();
            let _ = self.call(|core, _| core.label_store(id, &labels)).unwrap();
            self.sites.get_mut(&id).unwrap().disk = disk;
        }
        self.make_durable();
    }

    /// Ends the chaos phase. Heals partitions, and adds stores until every replica can be placed.
    /// Permanently failed machines stay down.
    pub(crate) fn end_chaos(&mut self) {
        self.has_faults = false;
        self.last_activity = self.now;
        for machine in self.machines.values_mut() {
            machine.partitioned_until = self.now;
        }
        let stores_min = if self.topology.is_some() { 6 } else { 3 };
        while self.in_service().len() < self.most_replicas().max(stores_min) {
            self.add_store();
        }
        count_by("regions", self.groups.len() as u64);
    }

    pub(crate) fn store_state(&self, id: StoreId) -> Option<StoreState> {
        self.scheduler().get_store(id).ok().map(|response| response.value.store.state)
    }

    /// Returns the stores that are in the `Up` state and whose machine is alive.
    pub(crate) fn in_service(&self) -> Vec<StoreId> {
        self.machines.keys().copied().filter(|&id| self.is_in_service(id)).collect()
    }

    pub(super) fn is_in_service(&self, id: StoreId) -> bool {
        self.machines[&id].is_alive() && self.store_state(id) == Some(StoreState::Up)
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> Option<T> {
        if all.is_empty() {
            return None;
        }
        Some(all[self.rng.range(0..all.len() as u64) as usize])
    }

    fn pick_region(&mut self) -> RegionId {
        let all: Vec<RegionId> = self.groups.keys().copied().collect();
        self.pick(&all).unwrap()
    }

    fn join(&mut self) {
        if self.in_service().len() < self.topology.map_or(MACHINES_MAX, |shape| shape.stores) {
            self.add_store();
        }
    }

    pub(super) fn add_store(&mut self) -> StoreId {
        let Response { value, after } = self.call(|core, _| core.alloc_id(1)).unwrap();
        let id = StoreId(value.first);
        // A store cannot start until the allocation of its ID is durable.
        if !self.is_durable(after) {
            self.make_durable();
        }
        self.use_id(id.0, format!("store {id}"));

        let store = self.new_store(id);
        let request = JoinRequest {
            store,
            first_regions: Vec::new(),
            supported_level: FeatureLevel::NEWEST,
            registration: None,
            probe: ProbeResult { responder: Responder::SameProcess, is_duplicate: false },
        };
        let _ = self.call(|core, _| core.join(request, ClusterConfig::default())).unwrap();
        self.make_durable();

        count("stores_joined");
        self.start_machine(id);
        id
    }

    pub(crate) fn ask_split(&mut self) {
        let id = self.pick_region();
        self.ask_split_of(id);
    }

    pub(crate) fn ask_split_of(&mut self, id: RegionId) {
        let Some(group) = self.groups.get(&id) else { return };
        if self.groups.len() < REGIONS_MAX {
            self.ask_split_at(group.info.region.clone(), None);
        }
    }

    pub(crate) fn ask_split_at(&mut self, region: Region, key: Option<Bytes>) {
        if let Ok(Response { value, after }) = self.call(|core, _| core.ask_split(&region)) {
            self.defer(after, Event::Split(Box::new(region), value, key));
        }
    }

    /// Returns true if every region would keep its quorum without `stores`.
    fn can_tolerate_loss_of(&self, stores: &[StoreId]) -> bool {
        self.groups.values().all(|group| {
            group.has_majority(|peer| {
                self.is_available(group, peer) && !stores.contains(&peer.store_id)
            })
        })
    }

    fn kill_one(&mut self) {
        let alive: Vec<StoreId> = self.machines.keys().copied().collect();
        if let Some(id) = self.pick(&alive) {
            self.kill(id);
        }
    }

    fn kill(&mut self, id: StoreId) {
        if !self.machines[&id].is_alive() || !self.can_tolerate_loss_of(&[id]) {
            return;
        }
        self.stop(id);
        let downtime = match self.rng.range(0..3) {
            0 => self.random_seconds(5..60),
            1 => self.random_seconds(
                MAX_STORE_DOWN_TIME.as_secs() / 2..2 * MAX_STORE_DOWN_TIME.as_secs(),
            ),
            _ => return,
        };
        self.schedule_restart(downtime, id);
    }

    fn schedule_restart(&mut self, after: Duration, id: StoreId) {
        self.pending_restarts += 1;
        self.after(after, Event::Restart(id));
    }

    fn stop(&mut self, id: StoreId) {
        count("machines_killed");
        self.stop_machine(id);
        let led = |group: &Group| group.info.leader.is_some_and(|leader| leader.store_id == id);
        let led: Vec<RegionId> =
            self.groups.iter().filter(|(_, group)| led(group)).map(|(id, _)| *id).collect();
        for region in led {
            let delay = self.random_seconds(1..8);
            self.after(delay, Event::Elect(region));
        }
    }

    /// Partitions a healthy machine from the scheduler for a while.
    fn partition_one(&mut self) {
        let all: Vec<StoreId> = self.machines.keys().copied().collect();
        if let Some(id) = self.pick(&all) {
            count("machines_partitioned");
            let seconds = self.random_seconds(20..MAX_STORE_DOWN_TIME.as_secs() - 20);
            self.machines.get_mut(&id).unwrap().partitioned_until = self.now + seconds;
        }
    }

    fn decommission(&mut self) {
        let in_service = self.in_service();
        if in_service.len() <= self.most_replicas().max(3) {
            return;
        }
        if let Some(id) = self.pick(&in_service) {
            count("decommissions_started");
            let _ = self.call(|core, _| core.remove_store(id)).unwrap();
        }
    }

    fn cancel_decommission(&mut self) {
        let all = self.scheduler().all_stores(StoreFilter::All).unwrap().value;
        let offline = all.iter().filter(|info| info.store.state == StoreState::Offline);
        let offline: Vec<StoreId> = offline.map(|info| info.store.id).collect();
        if let Some(id) = self.pick(&offline) {
            count("decommissions_cancelled");
            let _ = self.call(|core, _| core.restore_store(id)).unwrap();
        }
    }

    fn change_replicas(&mut self) {
        let max = [3, 3, 5, 5, 2][self.rng.range(0..5) as usize];
        if self.in_service().len() >= max {
            count("replica_count_changes");
            self.set_max_replicas(max);
            self.make_durable();
        }
    }

    /// Adds a learner to a region without involving the scheduler.
    fn external_conf_change(&mut self) {
        let id = self.pick_region();
        let in_service = self.in_service();
        let now = self.now;
        let Some(store_id) = self.pick(&in_service) else { return };
        let group = &self.groups[&id];
        if group.is_joint() || group.info.region.peer_on(store_id).is_some() {
            return;
        }

        let Response { value, .. } = self.call(|core, _| core.alloc_id(1)).unwrap();
        self.make_durable();
        self.use_id(value.first, format!("a peer of region {id} on store {store_id}"));

        let peer = Peer { id: PeerId(value.first), store_id, role: PeerRole::Learner };
        let group = self.groups.get_mut(&id).unwrap();
        group.info.region.peers.push(peer);
        group.info.region.epoch.conf_ver += 1;
        group.track_conf_change(now);
        self.external_peers.insert(peer.id);
        count("external_conf_changes");

        let seconds = self.random_seconds(2..40);
        self.after(seconds, Event::CatchUp(id, peer.id));
        self.send_region_heartbeat(id);
    }

    fn consume_ids(&mut self) {
        let count = self.rng.range(100..900) as u32;
        let _ = self.call(|core, _| core.alloc_id(count)).unwrap();
    }

    /// Adds a store, exhausts the ID window, stalls the disk and then crashes the scheduler. At the
    /// time of the crash, the IDs allocated for the new store's peers are not yet durable.
    fn crash_with_new_ids(&mut self) {
        self.join();
        let id = self.call(|core, _| core.alloc_id(1)).unwrap().value.last;
        self.make_durable();
        let end = self.id_window_end();
        if id + 1 < end {
            let _ = self.call(|core, _| core.alloc_id((end - 1 - id) as u32)).unwrap();
        }
        let until = self.now + 20 * SECOND;
        self.world.disk_mut(0).stall(until.as_micros() as u64);
        let delay = self.random_seconds(6..18);
        self.after(delay, Event::Crash);
    }

    fn purge_tombstones(&mut self) {
        let purged = self.call(|core, _| core.purge_tombstones()).unwrap().value;
        for id in purged {
            let store = Store { id, address: "again".into(), ..Store::default() };
            assert!(
                matches!(
                    self.call(|core, _| core.put_store(store)),
                    Err(scheduler::Error::StoreTombstone { .. })
                ),
                "tombstone store {id} was able to register again"
            );
        }
    }

    /// Stops one of a region's three voters, and asks the scheduler to remove another.
    /// [`Cluster::check_step`] fails unless the removal waits.
    pub(crate) fn request_unsafe_removal(&mut self) {
        let Some(group) = self.groups.values().find(|group| group.voters() == 3) else { return };
        let Region { id, epoch, .. } = group.info.region;
        let leader = group.info.leader.map(|leader| leader.store_id);
        let stores = group.peers().iter().map(|peer| peer.store_id);
        let followers: Vec<StoreId> = stores.filter(|store| Some(*store) != leader).collect();
        let &[stopped, store] = &followers[..] else { return };
        if !self.can_tolerate_loss_of(&[stopped]) {
            return;
        }

        self.stop(stopped);
        self.run_for(40 * SECOND);
        if self.groups.get(&id).is_some_and(|group| group.info.region.epoch == epoch)
            && self.call(|core, _| core.add_operator(id, Change::Remove { store })).is_ok()
        {
            self.run_for(20 * SECOND);
        }
    }

    /// Sets up the worst case for replica removal. Two of a region's five replicas are
    /// disconnected, and a third is on a store that is being decommissioned. The replica count is
    /// then lowered to three.
    pub(crate) fn stress_replica_removal(&mut self) {
        let has_five_voters = |group: &Group| group.voters() == 5;
        let Some(group) = self.groups.values().find(|group| has_five_voters(group)) else {
            let missing = 7_usize.saturating_sub(self.in_service().len());
            for _ in 0..missing {
                self.add_store();
            }
            self.set_max_replicas(5);
            self.make_durable();
            // Retry later, after the scheduler has had time to give a region five voters.
            self.after(4 * MINUTE, Event::StressReplicaRemoval);
            return;
        };

        let stores: Vec<StoreId> = group.peers().iter().map(|peer| peer.store_id).collect();
        let leader = group.info.leader.map(|leader| leader.store_id);
        let followers: Vec<StoreId> =
            stores.into_iter().filter(|store| Some(*store) != leader).collect();
        let &[a, b, c, ..] = &followers[..] else { return };

        let are_alive = self.machines[&a].is_alive() && self.machines[&b].is_alive();
        if are_alive && self.can_tolerate_loss_of(&[a, b]) {
            count("replica_removals_stressed");
            self.stop(a);
            self.stop(b);
            if self.store_state(c) == Some(StoreState::Up) {
                let _ = self.call(|core, _| core.remove_store(c)).unwrap();
            }

            // Wait until the two stores are considered disconnected, but not yet down.
            self.run_for(40 * SECOND);
            self.set_max_replicas(3);
            self.make_durable();
            self.schedule_restart(2 * MINUTE, a);
        }
    }
}
