//! Checks how soon new stores relieve a loaded cluster, and that the growth wastes few moves.
//!
//! The number of stores doubles, up to 100. Each store sends one snapshot at a time, and receives
//! one at a time. A fifth of the regions have nearly all reads or writes. There are no faults.

use std::{collections::BTreeMap, time::Duration};

use scheduler::{DispatchedStep, Now, RegionInfo, Scheduler, Store, StoreStats, testing};
use types::{
    ApiMode, ClusterId, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId,
};

use super::{Event, Member, cluster::MIB};
use crate::{
    checker::{Verdict, Violation},
    counts::count_by,
    rng::{Seed, pick},
    runner::{Scenario, Settings},
    swarm::{Fault, SECOND, Swarm},
    world::{Time, World},
};

const TICK: Time = SECOND / 4;
const HEARTBEAT_INTERVAL: Time = 10 * SECOND;
const JOIN_AT: Time = 30 * SECOND;

/// The regions per old store, and the time that a snapshot of one takes.
const REGIONS_PER_STORE: u64 = 40;
const SNAPSHOT_TIME: Time = 4 * SECOND;

/// The requests per second of a hot region, and the reads of any other.
const HOT_RATE: u64 = 2000;
const COLD_RATE: u64 = 10;

/// The time that the disks need to move half of all replicas.
const COPY_TIME: Time = 3 * REGIONS_PER_STORE / 2 * SNAPSHOT_TIME;

/// By then, no store may have more than three quarters of its old load. A store that got its
/// regions in random order would need half of [`COPY_TIME`].
const RELIEF_TIME: Time = COPY_TIME / 4;

/// By then, the scheduler must have nothing left to move.
const SETTLE_TIME: Time = 2 * COPY_TIME;

pub(super) struct Relief {
    world: World<Member>,
    scheduler: Scheduler,
    old_stores: u64,
    stores: u64,
    has_hot_writes: bool,
    regions: BTreeMap<RegionId, RegionInfo>,
    /// The regions whose new peer waits for its snapshot, oldest first, with the end of the transfer.
    snapshots: Vec<(RegionId, Option<Time>)>,
    moves: u64,
    old_load: u64,
    relieved_at: Option<Time>,
    is_done: bool,
}

impl Scenario for Relief {
    const EVENTS_MAX: u64 = 100_000;
    const FAULTS: &'static [Fault] = &[];
    type Node = Member;

    fn new(root: Seed, swarm: Swarm, settings: Settings) -> Relief {
        let mut rng = root.stream("relief");
        let old_stores = if root.0 % 64 == 2 { 50 } else { *pick(&mut rng, &[3, 3, 3, 4, 6, 10]) };
        let has_hot_writes = rng.chance(0.3);
        let mut scheduler = Scheduler::new(ClusterId(1), ApiMode::V1);
        scheduler.set_rng(rng);

        Relief {
            world: World::new(root, swarm.world_options(settings.text), Vec::new()),
            scheduler,
            old_stores,
            stores: 0,
            has_hot_writes,
            regions: BTreeMap::new(),
            snapshots: Vec::new(),
            moves: 0,
            old_load: 0,
            relieved_at: None,
            is_done: false,
        }
    }

    fn world(&mut self) -> &mut World<Member> {
        &mut self.world
    }

    fn start(&mut self) -> Verdict {
        let _ = self.scheduler.alloc_id(100_000).unwrap();
        let _ = self.scheduler.bootstrap(store(1), Vec::new(), ApiMode::V1).unwrap();
        self.add_stores();

        let count = REGIONS_PER_STORE * self.old_stores;
        let key =
            |n: u64| if n.is_multiple_of(count) { Vec::new() } else { n.to_be_bytes().to_vec() };
        for n in 0..count {
            let id = RegionId(1000 + n);
            let peer = |nth| Peer {
                id: PeerId(10_000 + 3 * n + nth),
                store_id: StoreId((n + nth) % self.old_stores + 1),
                role: PeerRole::Voter,
            };
            let range = KeyRange::new(key(n), key(n + 1));
            let region =
                Region { id, range, epoch: RegionEpoch::FIRST, peers: (0..3).map(peer).collect() };
            let leader = Some(peer(0));
            let info =
                RegionInfo { region, leader, approximate_size: 64 * MIB, ..Default::default() };
            self.regions.insert(id, info);
        }

        self.old_load = self.highest_load();
        self.world.schedule(0, Event::Tick);
        Ok(())
    }

    fn act(&mut self, _: Event) -> Verdict {
        let time = self.world.now();
        self.world.schedule(TICK, Event::Tick);
        if time == JOIN_AT {
            self.add_stores();
        }
        if time.is_multiple_of(HEARTBEAT_INTERVAL) {
            self.send_heartbeats();
        }

        self.scheduler.tick(self.now());
        for step in self.scheduler.take_dispatched_steps().value {
            self.execute(&step);
        }
        self.transfer_snapshots();
        self.scheduler.take_outbox();
        if time > JOIN_AT { self.check(time - JOIN_AT) } else { Ok(()) }
    }

    fn observe(&mut self) -> Verdict {
        Ok(())
    }

    fn deadline(&self) -> Option<Time> {
        (!self.is_done).then_some(JOIN_AT + SETTLE_TIME)
    }

    fn on_deadline(&mut self) -> Verdict {
        let details = format!("{:?} after {} moves", self.scheduler.rebalancing(), self.moves);
        Err(Violation::new("growth ends in time", details))
    }

    fn finish(&mut self) -> Verdict {
        Ok(())
    }
}

impl Relief {
    fn now(&self) -> Now {
        let monotonic = Duration::from_micros(self.world.now());
        Now { monotonic, wall_ms: 1_000_000 + monotonic.as_millis() as u64 }
    }

    fn add_stores(&mut self) {
        for _ in 0..self.old_stores {
            self.stores += 1;
            let _ = self.scheduler.put_store(store(self.stores)).unwrap();
        }
    }

    fn is_hot(&self, id: RegionId) -> bool {
        id.0 - 1000 < REGIONS_PER_STORE * self.old_stores / 5
    }

    /// Returns the number of hot regions that the busiest store serves.
    fn highest_load(&self) -> u64 {
        let mut loads = BTreeMap::<StoreId, u64>::new();
        for info in self.regions.values().filter(|info| self.is_hot(info.region.id)) {
            for peer in &info.region.peers {
                let has_load = self.has_hot_writes || info.leader == Some(*peer);
                *loads.entry(peer.store_id).or_default() += u64::from(has_load);
            }
        }
        loads.into_values().max().unwrap()
    }

    fn send_heartbeats(&mut self) {
        for id in 1..=self.stores {
            let stats = StoreStats { store_id: StoreId(id), ..StoreStats::default() };
            let _ = self.scheduler.store_heartbeat(self.now(), stats).unwrap();
        }

        let interval = Duration::from_micros(HEARTBEAT_INTERVAL);
        for id in Vec::from_iter(self.regions.keys().copied()) {
            let [reads, writes] = match (self.is_hot(id), self.has_hot_writes) {
                (false, _) => [COLD_RATE, 0],
                (true, false) => [HOT_RATE, 0],
                (true, true) => [0, HOT_RATE],
            };
            self.report(RegionInfo {
                interval,
                queries_read: reads * interval.as_secs(),
                queries_written: writes * interval.as_secs(),
                ..self.regions[&id].clone()
            });
        }
    }

    fn report(&mut self, report: RegionInfo) {
        if let Some(step) = self.scheduler.region_heartbeat(report).unwrap().value {
            self.execute(&step);
        }
    }

    fn execute(&mut self, step: &DispatchedStep) {
        let info = self.regions.get_mut(&step.region).unwrap();
        if info.region.epoch != step.epoch || info.leader != Some(step.leader) {
            return;
        }
        testing::execute(info, &step.instruction, true).unwrap();
        info.leader = info.region.peer_on(info.leader.unwrap().store_id).copied();
        info.term += 1;

        if !info.pending_peers.is_empty() {
            self.snapshots.push((step.region, None));
        }
        let report = info.clone();
        self.report(report);
    }

    /// Ends the transfers that are due, and starts those whose two stores are free.
    fn transfer_snapshots(&mut self) {
        let time = self.world.now();
        let is_due = |(_, end): &mut (RegionId, Option<Time>)| end.is_some_and(|end| time >= end);
        for (id, _) in Vec::from_iter(self.snapshots.extract_if(.., is_due)) {
            self.moves += 1;
            self.regions.get_mut(&id).unwrap().pending_peers.clear();
            self.report(self.regions[&id].clone());
        }

        let stores = |id| {
            let info: &RegionInfo = &self.regions[&id];
            [info.leader.unwrap().store_id, info.pending_peers[0].store_id]
        };
        let running = self.snapshots.iter().filter(|(_, end)| end.is_some());
        let mut busy: Vec<[StoreId; 2]> = running.map(|(id, _)| stores(*id)).collect();
        for (id, end) in self.snapshots.iter_mut().filter(|(_, end)| end.is_none()) {
            let [from, to] = stores(*id);
            if busy.iter().all(|other| other[0] != from && other[1] != to) {
                busy.push([from, to]);
                *end = Some(time + SNAPSHOT_TIME);
            }
        }
    }

    fn check(&mut self, elapsed: Time) -> Verdict {
        if self.relieved_at.is_none() {
            let load = self.highest_load();
            if 4 * load <= 3 * self.old_load {
                self.relieved_at = Some(elapsed);
                count_by("relief_ms", elapsed / 1_000);
            } else if elapsed > RELIEF_TIME {
                let details = format!(
                    "one of {} stores has {load} hot regions of {}",
                    self.stores, self.old_load
                );
                return Err(Violation::new("new stores bring relief in time", details));
            }
        }

        let needed = 3 * self.regions.len() as u64 / 2;
        if self.moves > needed + needed / 5 {
            let details = format!("{} moves, of which {needed} were needed", self.moves);
            return Err(Violation::new("growth wastes few moves", details));
        }

        self.is_done = self.scheduler.is_settled();
        if self.is_done && (self.relieved_at.is_none() || self.moves < needed - needed / 10) {
            let details = format!("after {} of {needed} moves", self.moves);
            return Err(Violation::new("a settled cluster is balanced", details));
        }
        if self.is_done {
            count_by("growth_ms", elapsed / 1_000);
        }
        Ok(())
    }
}

fn store(id: u64) -> Store {
    Store { id: StoreId(id), address: format!("s{id}:1"), ..Store::default() }
}
