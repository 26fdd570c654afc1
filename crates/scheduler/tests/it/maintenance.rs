//! Tests of how fast merges and hot-region balancing finish, on five healthy stores that execute
//! each operator step after a fixed delay. The `sim scheduler` simulation adds faults.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use runtime::Rng;
use scheduler::{
    DispatchedStep, Instruction, Now, RegionInfo, ScheduleConfig, Scheduler, Store, StoreStats,
    testing,
};
use types::{
    ApiMode, ClusterId, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId,
};

const STORES: u64 = 5;
const TICK: Duration = Duration::from_millis(100);
const STEP_DELAY: Duration = Duration::from_millis(200);

#[test]
fn a_thousand_empty_regions_merge_within_five_minutes() {
    let mut rng = Rng::new(1);
    let mut cluster = Cluster::new(1, 1000, 1, |_| rng.range(0..STORES));
    // An evenly spread load must not stop the merges.
    cluster.rates = cluster.regions.keys().map(|id| (*id, [2, 1])).collect();
    cluster.run(5 * 60);
    let count = cluster.scheduler.region_count().unwrap().value;
    assert!(count <= 8 && count == cluster.regions.len(), "{count} regions are left");
}

#[test]
fn hot_ranges_spread_and_then_stop_moving() {
    for seed in 0..5 {
        // The first regions all start out on the same three stores, with the same leader.
        let hot = 2 + seed % 5;
        let mut cluster = Cluster::new(seed, 30, 50 << 20, |n| if n <= 2 * hot { 0 } else { n });
        let reads = 1..=hot;
        let writes = hot + 1..=2 * hot;
        cluster.rates.extend(reads.clone().map(|id| (RegionId(id), [2000, 0])));
        cluster.rates.extend(writes.clone().map(|id| (RegionId(id), [0, 2000])));
        cluster.run(2 * 60);
        let region = |id| &cluster.regions[&RegionId(id)];
        let leaders: BTreeSet<_> = reads.map(|id| region(id).leader.unwrap().store_id).collect();
        let peers = writes.flat_map(|id| &region(id).region.peers);
        let stores: BTreeSet<_> = peers.map(|peer| peer.store_id).collect();
        assert!(hot.min(3) <= leaders.len() as u64, "seed {seed}: reads are on {leaders:?}");
        assert_eq!(stores.len() as u64, STORES, "seed {seed}: writes are on {stores:?}");
        assert_eq!(cluster.run(25 * 60), [], "seed {seed}: regions moved again");
    }
}

struct Cluster {
    scheduler: Scheduler,
    regions: BTreeMap<RegionId, RegionInfo>,
    /// The read and write requests per second of each region.
    rates: BTreeMap<RegionId, [u64; 2]>,
    in_flight: VecDeque<(Duration, DispatchedStep)>,
    now: Duration,
    rng: Rng,
}

impl Cluster {
    /// Creates `count` regions of `size` bytes. Each region is on three consecutive stores, of
    /// which `first_store` picks the first.
    fn new(seed: u64, count: u64, size: u64, mut first_store: impl FnMut(u64) -> u64) -> Cluster {
        let mut scheduler = Scheduler::new(ClusterId(seed + 1), ApiMode::V1);
        let store = |id| Store { id: StoreId(id), address: format!("{id}:1"), ..Store::default() };
        let _ = scheduler.bootstrap(store(1), Vec::new(), ApiMode::V1).unwrap();
        for id in 2..=STORES {
            let _ = scheduler.put_store(store(id)).unwrap();
        }
        let _ = scheduler.alloc_id(100_000).unwrap();

        let split_merge_interval = Duration::from_secs(1);
        scheduler
            .set_schedule_config(ScheduleConfig { split_merge_interval, ..Default::default() });

        let key =
            |n: u64| if n.is_multiple_of(count) { Vec::new() } else { n.to_be_bytes().to_vec() };
        let region = |n: u64| {
            let first = first_store(n);
            let peer = |nth| Peer {
                id: PeerId(10 * n + nth),
                store_id: StoreId(1 + (first + nth) % STORES),
                role: PeerRole::Voter,
            };
            let id = RegionId(n);
            let peers = (0..3).map(peer).collect();
            let range = KeyRange::new(key(n - 1), key(n));
            let region = Region { id, range, epoch: RegionEpoch::FIRST, peers };
            (
                id,
                RegionInfo {
                    region,
                    leader: Some(peer(0)),
                    approximate_size: size,
                    ..Default::default()
                },
            )
        };

        let regions = (1..=count).map(region).collect();
        let (rates, in_flight) = Default::default();
        Cluster { scheduler, regions, rates, in_flight, now: Duration::ZERO, rng: Rng::new(seed) }
    }

    /// Runs the cluster, and returns the steps that were executed.
    fn run(&mut self, seconds: u64) -> Vec<(Duration, DispatchedStep)> {
        let end = self.now + Duration::from_secs(seconds);
        let mut executed = Vec::new();

        while self.now < end {
            let now = Now { monotonic: self.now, wall_ms: 1_000_000 + self.now.as_millis() as u64 };
            if self.now.as_millis().is_multiple_of(10_000) {
                for store_id in (1..=STORES).map(StoreId) {
                    let stats = StoreStats { store_id, ..StoreStats::default() };
                    let _ = self.scheduler.store_heartbeat(now, stats).unwrap();
                }
                for id in self.regions.keys().copied().collect::<Vec<_>>() {
                    self.report(id, 10);
                }
            }

            self.scheduler.tick(now);
            let steps = self.scheduler.take_dispatched_steps().value;
            self.in_flight.extend(steps.into_iter().map(|step| (self.now + STEP_DELAY, step)));
            while let Some((at, step)) = self.in_flight.pop_front_if(|(at, _)| self.now >= *at) {
                self.execute(&step);
                executed.push((at, step));
            }

            self.now += TICK;
        }
        executed
    }

    /// Sends a heartbeat that covers `seconds`. The counts are off by up to a tenth.
    fn report(&mut self, id: RegionId, seconds: u64) {
        let rates = self.rates.get(&id).copied().unwrap_or_default();
        let [queries_read, queries_written] =
            rates.map(|rate| rate * seconds * self.rng.range(90..111) / 100);
        let interval = Duration::from_secs(seconds);
        let report =
            RegionInfo { queries_read, queries_written, interval, ..self.regions[&id].clone() };
        let step = self.scheduler.region_heartbeat(report).unwrap().value;
        self.in_flight.extend(step.map(|step| (self.now + STEP_DELAY, step)));
    }

    fn execute(&mut self, step: &DispatchedStep) {
        let info = self.regions.get(&step.region).filter(|info| info.region.epoch == step.epoch);
        let Some(mut info) = info.cloned() else { return };
        if let Instruction::Merge { source } = &step.instruction {
            testing::merge(&mut info, &self.regions.remove(&source.id).unwrap()).unwrap();
            let [reads, writes] = self.rates.remove(&source.id).unwrap_or_default();
            let rates = self.rates.entry(step.region).or_default();
            *rates = [rates[0] + reads, rates[1] + writes];
        } else {
            testing::execute(&mut info, &step.instruction, false).unwrap();
        }
        self.regions.insert(step.region, info);
        self.report(step.region, 0);
    }
}
