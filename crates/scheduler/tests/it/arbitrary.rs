//! Fuzzes the scheduler with random heartbeats and admin requests. Checks that the scheduler never
//! panics and sends only valid operator steps.
//!
//! `SCHEDULER_ARBITRARY_STEPS` sets the number of requests.

use std::{collections::BTreeMap, time::Duration};

use runtime::Rng;
use scheduler::{
    Change, ChangeStyle, ClusterConfig, DispatchedStep, Instruction, Now, RegionInfo,
    ScheduleConfig, Scheduler, Store, StoreStats,
};
use types::{
    ApiMode, ClusterId, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId,
};

const STORES: u64 = 6;
const STEPS_PER_SEED: u64 = 400;

#[test]
fn random_requests_produce_only_valid_steps() {
    let steps = std::env::var("SCHEDULER_ARBITRARY_STEPS");
    let steps = steps.map_or(60_000, |steps| steps.parse::<u64>().unwrap());
    let mut counts = BTreeMap::new();
    for seed in 0..steps / STEPS_PER_SEED {
        let mut world = World::new(seed);
        for _ in 0..STEPS_PER_SEED {
            world.step(&mut counts);
        }
    }
    println!("{counts:?}");
    for kind in ["reports", "steps", "admin operators", "ticks", "splits", "restarts"] {
        assert!(counts.get(kind).is_some_and(|&count| count > 100), "{kind}: {counts:?}");
    }
}

struct World {
    rng: Rng,
    now: Duration,
    scheduler: Scheduler,
}

impl World {
    fn new(seed: u64) -> World {
        let mut scheduler = Scheduler::new(ClusterId(7), ApiMode::V1);
        let store =
            |id: u64| Store { id: StoreId(id), address: id.to_string(), ..Store::default() };
        let _ = scheduler.bootstrap(store(1), Vec::new(), ApiMode::V1).unwrap();
        for id in 2..=STORES {
            let _ = scheduler.put_store(store(id)).unwrap();
        }
        World { rng: Rng::new(seed), now: Duration::from_secs(1), scheduler }
    }

    fn step(&mut self, counts: &mut BTreeMap<&'static str, u64>) {
        let mut count = |kind, times: usize| *counts.entry(kind).or_default() += times as u64;
        match self.rng.range(0..20) {
            0..=5 => {
                let report = self.report();
                if let Ok(response) = self.scheduler.region_heartbeat(report) {
                    count("reports", 1);
                    count("steps", usize::from(response.value.is_some()));
                    if let Some(step) = &response.value {
                        self.check(step);
                    }
                }
            }
            6..=9 => self.store_heartbeat(),
            10..=13 => {
                self.now += Duration::from_millis(self.rng.range(0..3000));
                if self.rng.chance(0.02) {
                    self.now += Duration::from_secs(self.rng.range(0..2000));
                }
                let now = self.clock();
                self.scheduler.tick(now);
                let steps = self.scheduler.take_dispatched_steps().value;
                count("ticks", 1);
                count("steps", steps.len());
                for step in &steps {
                    self.check(step);
                }
            }
            14..=15 => {
                let region = RegionId(self.rng.range(0..8));
                let change = self.change();
                count(
                    "admin operators",
                    usize::from(self.scheduler.add_operator(region, change).is_ok()),
                );
            }
            16 => {
                self.settings();
                let _ = self.scheduler.scatter_region(RegionId(self.rng.range(0..8)), "");
            }
            17 => {
                let id = StoreId(self.rng.range(0..=STORES));
                // Errors are expected for random store IDs.
                let _ = match self.rng.range(0..8) {
                    0 => self.scheduler.remove_store(id).map(drop),
                    1..=3 => self.scheduler.restore_store(id).map(drop),
                    4 => self.scheduler.purge_tombstones().map(drop),
                    _ => self.scheduler.min_store_version().map(drop),
                };
            }
            18 => {
                let report = self.report().region;
                let split_ids =
                    self.scheduler.ask_batch_split(&report, self.rng.range(0..4) as u32);
                count("splits", usize::from(split_ids.is_ok()));
                let halves = vec![self.report().region, report];
                let _ = self.scheduler.report_batch_split(halves);
            }
            _ => {
                let records = self.scheduler.snapshot();
                let position = self.scheduler.position();
                if self.rng.chance(0.1) {
                    self.scheduler = Scheduler::recover(records, position).unwrap();
                    count("restarts", 1);
                }
            }
        }

        self.scheduler.take_outbox();
    }

    fn clock(&self) -> Now {
        Now { monotonic: self.now, wall_ms: self.now.as_millis() as u64 }
    }

    /// Returns a random region heartbeat. It describes either a mutation of a cached region or an
    /// entirely new region.
    fn report(&mut self) -> RegionInfo {
        let rng = &mut self.rng;
        let id = RegionId(rng.range(0..8));
        let known = self.scheduler.get_region_by_id(id).unwrap().value;
        let mut info = match known {
            Some(known) if rng.chance(0.8) => RegionInfo::clone(&known),
            _ => {
                let mut bound = || vec![b'a' + rng.range(0..6) as u8];
                let range = KeyRange::new(bound(), bound());
                let epoch = RegionEpoch { conf_ver: rng.range(0..9), version: rng.range(0..9) };
                RegionInfo {
                    region: Region { id, range, epoch, peers: Vec::new() },
                    ..RegionInfo::default()
                }
            }
        };

        if info.region.peers.is_empty() || rng.chance(0.3) {
            let peers = (0..rng.range(1..6)).map(|_| random_peer(rng));
            let by_store: BTreeMap<_, _> = peers.map(|peer| (peer.store_id, peer)).collect();
            info.region.peers = by_store.into_values().collect();
            info.region.epoch.conf_ver += rng.range(0..3);
        }

        let peers = info.region.peers.clone();
        let mut sample_peers = |chance| -> Vec<Peer> {
            peers.iter().filter(|_| rng.chance(chance)).copied().collect()
        };
        info.leader = sample_peers(0.5).first().copied();
        info.pending_peers = sample_peers(0.1);
        info.down_peers = sample_peers(0.1).into_iter().map(|peer| (peer, 3000)).collect();

        info.approximate_size = [0, 1 << 20, 1 << 30, u64::MAX][rng.range(0..4) as usize];
        let mut count = || [0, 1, 1 << 20, u64::MAX][rng.range(0..4) as usize];
        info.bytes_read = count();
        info.queries_written = count();
        info.approximate_keys = count();
        info.interval = Duration::from_secs(count());

        if rng.chance(0.05) {
            info.leader = Some(random_peer(rng));
        }
        info
    }

    fn store_heartbeat(&mut self) {
        let now = self.clock();
        let rng = &mut self.rng;
        let stats = StoreStats {
            store_id: StoreId(rng.range(0..=STORES)),
            capacity: [0, 1000, u64::MAX][rng.range(0..3) as usize],
            available: [0, 900, u64::MAX][rng.range(0..3) as usize],
            receiving_snapshots: [0, 0, 0, u32::MAX][rng.range(0..4) as usize],
            applying_snapshots: [0, 0, 0, u32::MAX][rng.range(0..4) as usize],
            is_busy: rng.chance(0.1),
            ..StoreStats::default()
        };
        let _ = self.scheduler.store_heartbeat(now, stats);
    }

    fn change(&mut self) -> Change {
        let mut store = || StoreId(self.rng.range(0..=STORES));
        let a = store();
        let b = store();
        match self.rng.range(0..9) {
            0 => Change::Add { store: a },
            1 => Change::Promote { store: a },
            2 => Change::Remove { store: a },
            3 => Change::Replace { from: a, to: b },
            4 => Change::TransferLeader { to: a },
            5 => Change::LeaveJoint,
            6 => Change::Merge { target: RegionId(a.0) },
            7 => Change::Relocate { stores: vec![a, b], learners: Vec::new(), leader: Some(b) },
            _ => Change::Split { keys: vec![b"b".to_vec().into()] },
        }
    }

    fn settings(&mut self) {
        let rng = &mut self.rng;
        let max_peer_count = rng.range(0..6) as u32;
        let styles = [ChangeStyle::Joint, ChangeStyle::OneByOne, ChangeStyle::Direct];
        let config = ScheduleConfig {
            change_style: styles[rng.range(0..3) as usize],
            leader_tolerance: [0, 1, u64::MAX][rng.range(0..3) as usize],
            store_add_limit: rng.range(0..4) as usize,
            split_merge_interval: [Duration::ZERO, Duration::MAX][rng.range(0..2) as usize],
            max_merge_region_size: [1 << 20, u64::MAX][rng.range(0..2) as usize],
            ..ScheduleConfig::default()
        };
        // Ignore the result, because a replica count of 0 is rejected.
        let _ = self.scheduler.put_cluster_config(ClusterConfig { max_peer_count });
        self.scheduler.set_schedule_config(config);
    }

    /// Checks that a step matches the region's last reported epoch and leader, and does not remove
    /// the leader or a nonexistent peer.
    fn check(&self, step: &DispatchedStep) {
        let region = self.scheduler.get_region_by_id(step.region).unwrap().value.unwrap();
        assert_eq!((step.epoch, Some(step.leader)), (region.region.epoch, region.leader));
        if let Instruction::ChangePeer(change) = &step.instruction {
            let exists = region.region.peers.iter().any(|peer| peer.id == change.peer.id);
            let removes = change.kind == scheduler::PeerChangeKind::Remove;
            assert!(exists || !removes, "step removes an unknown peer: {step:?} for {region:?}");
            assert!(
                !removes || change.peer.id != step.leader.id,
                "step removes the leader: {step:?} for {region:?}"
            );
        }
    }
}

fn random_peer(rng: &mut Rng) -> Peer {
    let roles = [
        PeerRole::Voter,
        PeerRole::Voter,
        PeerRole::Voter,
        PeerRole::Learner,
        PeerRole::IncomingVoter,
        PeerRole::DemotingVoter,
    ];
    let store = rng.range(1..=STORES + 1);
    // Sometimes use a different peer ID on the same store, as after a peer was replaced.
    let id = if rng.chance(0.2) { 20 + store } else { 10 + store };
    Peer { id: PeerId(id), store_id: StoreId(store), role: roles[rng.range(0..6) as usize] }
}
