//! The world of stores: how to look into it, and how to reach who lives there.

use std::sync::Arc;

use raftstore::store::{Request, RequestKind};
use scheduler::RegionInfo;
use types::{Bytes, KeyRange, Peer, Region, RegionEpoch, RegionId, StoreId};

use super::{
    judge::{Pairs, pairs},
    machine::Process,
    operators,
    outside::{Fate, Outside},
    process::{Event, StoreProcess},
};
use crate::{
    counts::count,
    scheduler::Input,
    swarm::SECOND,
    world::{Disk, MachineId, Rest, Time},
};

/// For so long timestamps may come out of the window that a copy of the scheduler's data has.
const COVERED: Time = 4 * SECOND;

/// Timestamps that are so many milliseconds ahead of the last one that was written down come of a clock that was set.
const JUMP: u64 = 30_000;

/// Machines with stores, and those of schedulers, which are the last ones.
pub(super) type World = crate::world::World<Process>;

impl World {
    /// Switches a machine on, if nothing runs there. A store is started once it has its place in the cluster.
    pub(super) fn boot(&mut self, machine: MachineId) {
        match self.process(machine) {
            Some(_) => {}
            None if self.outside.members.on(machine).is_some() => self.open(machine),
            // It is yet to be taken in.
            None if self.outside.schedulers().contains(&machine) => {}
            None => self.want_place(machine),
        }
    }

    /// Starts what lives on a machine from what its disk has.
    pub(super) fn open(&mut self, machine: MachineId) {
        let opened = match self.outside.stores.get(machine) {
            Some(&store_id) => {
                let (now, rng) = (self.monotonic(machine), self.fork_rng(machine));
                StoreProcess::open(store_id, self.disk(machine), &self.outside, now, rng)
                    .map(|store| (Process::Store(Box::new(store)), Event::Started.into()))
                    .map_err(|error| error.to_string())
            }
            None => {
                let scheduler = self.open_scheduler(machine).map_err(|error| error.to_string());
                scheduler.map(|scheduler| (scheduler, Input::Tick.into()))
            }
        };
        match opened {
            Ok((process, begin)) => {
                self.start(machine, process, begin);
                self.outside.waiting.remove(&machine);
            }
            Err(error) => {
                self.outside.judge.fails("a process starts", format!("m{machine}: {error}"));
            }
        }
    }

    /// The scheduler's disk is what it was once, if all stores have written down a timestamp that it does not cover: a power cut
    /// takes the later ones from them. Those that have come since a clock was set must be among them: before a store has written
    /// one down it serves nobody there, and who has one has it for nothing. If nobody has a copy of that time, one is made now.
    pub(super) fn go_back(&mut self, machine: MachineId) {
        let Some((made, mut disks)) = self.outside.old_disk.take() else {
            self.outside.old_disk = Some((self.now(), self.disk_mut(machine).copy()));
            return;
        };
        let Outside { stores, recorded, is_old, is_new_since, .. } = &self.outside;
        let since = made.max(*is_new_since) + COVERED;
        let latest = self.outside.judge.latest_timestamp().physical_ms();
        let is_recorded = |store| {
            let recorded = recorded.get(store);
            recorded.is_some_and(|&(asked, ts)| since < asked && latest <= ts.physical_ms() + JUMP)
        };
        if !is_old && stores.iter().all(is_recorded) {
            *self.disk_mut(machine) = disks.copy();
            self.outside.is_old = true;
            self.outside.judge.forgets_ids();
            count("old_disks_put_back");
        }
        self.outside.old_disk = Some((made, disks));
    }

    /// The store that runs on a machine.
    pub(super) fn store(&self, machine: MachineId) -> Option<&StoreProcess> {
        match self.process(machine)? {
            Process::Store(store) => Some(store),
            Process::Scheduler(_) => None,
        }
    }

    /// The stores that run, with their machines.
    pub(super) fn stores(&self) -> impl Iterator<Item = (MachineId, StoreId, &StoreProcess)> {
        let of = |machine| self.store(machine).map(|store| (machine, store.store_id, store));
        (0..self.len()).filter_map(of)
    }

    /// The regions as the scheduler knows them; none while it is down.
    pub(super) fn regions_known(&self) -> Vec<Arc<RegionInfo>> {
        let regions = self.scheduler().and_then(|core| core.scan_regions(&KeyRange::all(), 0).ok());
        regions.map(|answer| answer.value).unwrap_or_default()
    }

    /// The region with a key and its leader, as the scheduler knows them.
    pub(super) fn route(&self, key: &[u8]) -> Option<(Region, Peer)> {
        let known = self.scheduler()?.get_region(key).ok()?.value?;
        Some((known.region.clone(), known.leader?))
    }

    /// The scheduler's machine has the leader of a region do something, or whoever is left of it.
    pub(super) fn order(
        &mut self,
        store: StoreId,
        region: (RegionId, RegionEpoch),
        kind: RequestKind,
    ) {
        self.with(self.outside.scheduler(), |_, hands| {
            operators::order(store, region, kind, hands)
        });
    }

    /// A request reaches a store after `delay`. `wanted`: what a read wants to see.
    pub(super) fn request(
        &mut self,
        delay: Time,
        store: StoreId,
        request: Request,
        wanted: Option<KeyRange>,
    ) {
        if let Some(range) = wanted {
            self.outside.wanted.insert(request.token, range);
        }
        match self.outside.machine_of(store) {
            Some(machine) => self.reach(delay, machine, Event::Request(Box::new(request)).into()),
            None => self.outside.answer(request.token, Fate::Unheard),
        }
    }

    /// Lets the futures of a store go on that were woken, if it is awake. Whether there were some.
    pub(super) fn poll(&mut self, machine: MachineId) -> bool {
        let is_due = self.store(machine).is_some_and(StoreProcess::is_woken)
            && self.rest(machine) != Some(Rest::Whole);
        if is_due {
            self.with(machine, |process, hands| {
                if let Process::Store(store) = process {
                    store.poll(hands);
                }
            });
        }
        is_due
    }

    /// The region with `key` as the store that leads it in the latest term knows it.
    pub(super) fn leader_of(&self, key: &[u8]) -> Option<(MachineId, Region)> {
        let mut best: Option<((u64, u64), MachineId, &Region)> = None;
        for (machine, _, process) in self.stores() {
            for region in process.store.regions().filter(|region| region.range.contains(key)) {
                let Some(status) = process.store.raft_status(region.id) else { continue };
                let newness = (region.epoch.version, status.term);
                let leads = status.role == raft::RoleKind::Leader;
                if leads && best.as_ref().is_none_or(|best| best.0 < newness) {
                    best = Some((newness, machine, region));
                }
            }
        }
        best.map(|(_, machine, region)| (machine, region.clone()))
    }

    /// The pairs of a range in the engine of a machine.
    pub(super) fn content(&self, machine: MachineId, range: &KeyRange) -> Vec<(Bytes, Bytes)> {
        let stored = self.stored(machine, range);
        stored.into_iter().map(|(_, key, value)| (key, value)).collect()
    }

    /// The same, with their column families.
    pub(super) fn stored(&self, machine: MachineId, range: &KeyRange) -> Pairs {
        let snapshot = engine::Engine::snapshot(&*self.disk(machine).engine);
        pairs(&*snapshot.expect("the memory engine has snapshots"), range)
    }

    /// What each store believes, a line for each peer.
    pub(super) fn describe(&self) -> String {
        let mut text = String::new();
        for (machine, store, process) in self.stores() {
            for status in process.store.statuses() {
                text += &format!("\n  m{machine} store {store}: {status}");
            }
        }
        text
    }
}
