//! Compares the scheduler with a simple list-based reference model under random requests.
//!
//! Every response and error is compared. At random points, the scheduler is restarted from a
//! snapshot and the records written since. Apart from skipped IDs and timestamps and lost heartbeat
//! statistics and evictions, the restart must not be observable.

use std::{collections::BTreeMap, time::Duration};

use runtime::Rng;
use scheduler::{
    ClusterConfig, Error, Now, Record, RegionInfo, Response, Result, Scheduler, Store, StoreFilter,
    StoreState, StoreStats,
};
use types::{
    ApiMode, ClusterId, KeyMode, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId,
    StoreId, TimeStamp,
};

#[test]
fn random_requests_match_the_model() {
    let mut errors = BTreeMap::new();
    for seed in 0..300 {
        let mut pair = Pair::new(seed);
        for _ in 0..150 {
            pair.request(&mut errors);
        }
    }

    println!("{errors:?}");
    for kind in [
        "NotBootstrapped",
        "AlreadyBootstrapped",
        "StoreNotFound",
        "StoreTombstone",
        "AddressTaken",
    ] {
        assert!(
            errors.get(kind).is_some_and(|&count| count > 20),
            "too few {kind} errors occurred: {errors:?}"
        );
    }
    assert!(errors["StaleRegion"] > 500 && errors["Invalid"] > 100);
}

/// The scheduler under test and its reference model.
struct Pair {
    rng: Rng,
    now: Now,
    scheduler: Scheduler,
    /// The durable state: an earlier snapshot followed by the records written since.
    stored: Vec<Record>,
    model: Model,
}

#[derive(Default)]
struct Model {
    bootstrapped: bool,
    config: u32,
    key_mode: Option<KeyMode>,
    stores: Vec<Store>,
    regions: Vec<RegionInfo>,
    /// The regions that a newer region has replaced only in part. They still reject older reports.
    evicted: Vec<Region>,
    /// The evictions since the last snapshot, which a restart replays.
    logged_evictions: Vec<Region>,
    gc: u64,
    /// The service safe points, each as a service ID, a timestamp and an expiry time in Unix
    /// seconds.
    services: Vec<(Vec<u8>, u64, u64)>,
    id: u64,
    timestamp: TimeStamp,
}

const REJECTED: &str = "rejected";

fn name(error: &Error) -> &'static str {
    match error {
        Error::NotBootstrapped => "NotBootstrapped",
        Error::AlreadyBootstrapped => "AlreadyBootstrapped",
        Error::StoreNotFound { .. } => "StoreNotFound",
        Error::StoreTombstone { .. } => "StoreTombstone",
        Error::AddressTaken { .. } => "AddressTaken",
        Error::StaleRegion { .. } => "StaleRegion",
        Error::Invalid { .. } => "Invalid",
        other => panic!("{other}"),
    }
}

impl Pair {
    fn new(seed: u64) -> Pair {
        let scheduler = Scheduler::new(ClusterId(7), ApiMode::V1);
        let never = i64::MAX as u64;
        Pair {
            rng: Rng::new(seed),
            now: Now { monotonic: Duration::ZERO, wall_ms: 1_000_000 },
            stored: scheduler.snapshot(),
            scheduler,
            model: Model {
                config: 3,
                services: vec![(b"gc_worker".to_vec(), 0, never)],
                ..Model::default()
            },
        }
    }

    fn request(&mut self, errors: &mut BTreeMap<&'static str, u64>) {
        let elapsed_ms = self.rng.range(0..500);
        self.now = Now {
            monotonic: self.now.monotonic + Duration::from_millis(elapsed_ms),
            wall_ms: self.now.wall_ms + elapsed_ms,
        };

        let (actual, expected) = match self.rng.range(0..16) {
            0 => self.bootstrap(),
            1..=3 => self.put_store(),
            4 => self.store_heartbeat(),
            5..=9 => self.region_heartbeat(),
            10 => self.config(),
            11 => self.key_mode(),
            12 => self.gc_safe_point(),
            13 => self.service_safe_point(),
            14 => self.allocate_ids_and_timestamps(),
            _ => self.restart(),
        };

        let text = |result: Result<String, &'static str>| {
            result.unwrap_or_else(|kind| format!("{REJECTED}: {kind}"))
        };
        if let Err(kind) = &actual {
            *errors.entry(*kind).or_default() += 1;
        }
        assert_eq!(text(actual), text(expected));

        let records = self.scheduler.take_outbox();
        self.stored.extend(records);
        self.compare();
    }

    fn bootstrap(&mut self) -> Outcome {
        let store = self.random_store();
        let regions = vec![Region {
            id: RegionId(1),
            range: KeyRange::all(),
            epoch: RegionEpoch::FIRST,
            peers: vec![peer(100, store.id.0)],
        }];
        let actual = self.scheduler.bootstrap(store.clone(), regions.clone(), ApiMode::V1);

        let expected = if self.model.bootstrapped {
            Err("AlreadyBootstrapped")
        } else if store.id.0 == 0 {
            Err("Invalid")
        } else {
            self.model.bootstrapped = true;
            self.model.stores.push(store);
            let region = regions[0].clone();
            let leader = Some(regions[0].peers[0]);
            self.model.regions.push(RegionInfo { region, leader, ..RegionInfo::default() });
            Ok(String::new())
        };
        (format_result(actual), expected)
    }

    fn random_store(&mut self) -> Store {
        let rng = &mut self.rng;
        let state = match rng.range(0..10) {
            0 => StoreState::Tombstone,
            1 => StoreState::Offline,
            _ => StoreState::Up,
        };
        let address = format!("host:{}", rng.range(0..8));
        Store { id: StoreId(rng.range(0..6)), address, state, ..Store::default() }
    }

    fn put_store(&mut self) -> Outcome {
        let store = self.random_store();
        let actual = self.scheduler.put_store(store.clone());

        let stores = &mut self.model.stores;
        let known = stores.iter().position(|known| known.id == store.id);
        let taken = stores.iter().any(|other| {
            other.id != store.id
                && other.address == store.address
                && other.state != StoreState::Tombstone
        });

        let expected = match known {
            _ if !self.model.bootstrapped => Err("NotBootstrapped"),
            _ if store.id.0 == 0 => Err("Invalid"),
            Some(known) if stores[known].state == StoreState::Tombstone => Err("StoreTombstone"),
            _ if taken => Err("AddressTaken"),
            Some(known) => {
                stores[known] = Store { state: stores[known].state, ..store };
                Ok(String::new())
            }
            None => {
                stores.push(store);
                stores.sort_by_key(|store| store.id);
                Ok(String::new())
            }
        };
        (format_result(actual), expected)
    }

    fn store_heartbeat(&mut self) -> Outcome {
        let id = self.rng.range(0..6);
        let stats = StoreStats {
            store_id: StoreId(id),
            available: self.rng.u64(),
            ..StoreStats::default()
        };
        let actual = self.scheduler.store_heartbeat(self.now, stats.clone());
        let expected = self.model.check_reporting_store(id).map(|()| String::new());
        if expected.is_ok() {
            let info = self.scheduler.get_store(StoreId(id)).unwrap().value;
            assert_eq!((info.stats, info.last_heartbeat), (Some(stats), Some(self.now)));
        }
        (format_result(actual), expected)
    }

    fn region_heartbeat(&mut self) -> Outcome {
        let report = self.random_report();
        let actual = self.scheduler.region_heartbeat(report.clone());
        let actual = actual.map(|Response { value, after }| {
            assert_eq!(value, None, "no operator should exist without a tick");
            Response { value: (), after }
        });
        let expected = self.model.region_heartbeat(report).map(|()| String::new());
        (format_result(actual), expected)
    }

    fn random_report(&mut self) -> RegionInfo {
        let rng = &mut self.rng;
        let known = match self.model.regions.len() as u64 {
            0 => None,
            len => self.model.regions.get(rng.range(0..len) as usize).cloned(),
        };
        // Usually mutate a known region, and occasionally generate an unrelated one.
        let mut report = match known {
            Some(known) if rng.chance(0.8) => known,
            _ => RegionInfo::default(),
        };

        if rng.chance(0.5) {
            let mut bounds = [rng.range(0..10), rng.range(0..10)].map(|n| vec![b'a' + n as u8]);
            if rng.chance(0.95) {
                bounds.sort();
            }
            let [start, end] = bounds;
            report.region.range = KeyRange::new(start, if rng.chance(0.2) { vec![] } else { end });
        }

        if rng.chance(0.6) || report.region.id.0 == 0 {
            report.region.id = RegionId(rng.range(0..20).min(9));
            let mut number = || rng.range(0..6);
            report.region.epoch = RegionEpoch { conf_ver: number(), version: number() };
        } else if rng.chance(0.7) {
            report.region.epoch.version += 1;
        }

        report.region.peers = (0..rng.range(0..20).min(3)).map(|n| peer(10 + n, 1 + n)).collect();
        report.leader = rng.chance(0.8).then(|| peer(10, rng.range(1..5)));
        report.approximate_size = rng.range(0..1000);
        report
    }

    fn config(&mut self) -> Outcome {
        let max_peer_count = self.rng.range(0..5) as u32;
        let actual = self.scheduler.put_cluster_config(ClusterConfig { max_peer_count });
        let expected = match max_peer_count {
            _ if !self.model.bootstrapped => Err("NotBootstrapped"),
            0 => Err("Invalid"),
            _ => {
                self.model.config = max_peer_count;
                Ok(String::new())
            }
        };
        (format_result(actual), expected)
    }

    fn key_mode(&mut self) -> Outcome {
        let mode = if self.rng.chance(0.5) { KeyMode::Raw } else { KeyMode::Txn };
        let actual = self.scheduler.pin_key_mode(mode);
        // The test's region boundaries are single letters, which are not valid transactional keys.
        let has_raw_bounds =
            self.model.regions.iter().any(|info| !info.region.range.start.is_empty());
        let first = if has_raw_bounds { KeyMode::Raw } else { mode };
        let expected = if self.model.bootstrapped {
            Ok(format!("{:?}", self.model.key_mode.get_or_insert(first)))
        } else {
            Err("NotBootstrapped")
        };
        (format_result(actual), expected)
    }

    fn gc_safe_point(&mut self) -> Outcome {
        let safe_point = self.rng.range(0..100);
        let actual = self.scheduler.update_gc_safe_point(self.now, TimeStamp(safe_point));
        let expected = if self.model.bootstrapped {
            let allowed = self.model.lowest_barrier(self.now.wall_ms / 1000).min(safe_point);
            self.model.gc = self.model.gc.max(allowed);
            Ok(format!("{:?}", TimeStamp(self.model.gc)))
        } else {
            Err("NotBootstrapped")
        };
        (format_result(actual), expected)
    }

    fn service_safe_point(&mut self) -> Outcome {
        let rng = &mut self.rng;
        let service: &[u8] = [&b"gc_worker"[..], b"backup", b"cdc", b""][rng.range(0..4) as usize];
        let ttl = [i64::MAX, 5, 1, 0, -1][rng.range(0..5) as usize];
        let safe_point = rng.range(0..100);
        let actual =
            self.scheduler.update_service_safe_point(self.now, service, ttl, TimeStamp(safe_point));
        // The wall clock never jumps in this test, so TSO time equals wall-clock time.
        let seconds = self.now.wall_ms / 1000;
        let expected = self.model.service_safe_point(service, ttl, safe_point, seconds);
        (format_result(actual), expected)
    }

    fn allocate_ids_and_timestamps(&mut self) -> Outcome {
        let count = self.rng.range(0..600) as u32;
        let batch = self.scheduler.alloc_id(count).unwrap().value;
        assert!(
            self.model.id < batch.first && batch.last - batch.first + 1 == u64::from(count.max(1))
        );
        self.model.id = batch.last;

        let count = self.rng.range(1..1000) as u32;
        let last = self.scheduler.tso(self.now, count).unwrap().value;
        assert!(self.model.timestamp < TimeStamp(last.0 - u64::from(count) + 1));
        assert!(
            last.physical_ms() < self.now.wall_ms + 3000,
            "timestamps should be at most one window ahead of the clock"
        );
        self.model.timestamp = last;
        (Ok(String::new()), Ok(String::new()))
    }

    fn restart(&mut self) -> Outcome {
        let restarted = Scheduler::recover(self.stored.clone(), self.scheduler.position()).unwrap();
        assert_eq!(restarted.snapshot(), self.scheduler.snapshot());
        assert_eq!(restarted.position(), self.scheduler.position());
        self.scheduler = restarted;
        self.model.evicted.clone_from(&self.model.logged_evictions);
        if self.rng.chance(0.5) {
            self.stored = self.scheduler.snapshot();
            self.model.logged_evictions.clear();
        }

        // Heartbeat statistics are lost on restart. Only the region metadata and leader are
        // persisted.
        for info in &mut self.model.regions {
            let region = info.region.clone();
            let leader = info.leader;
            *info = RegionInfo { region, leader, ..RegionInfo::default() };
        }

        // A restart skips the rest of the TSO window.
        let last = self.scheduler.tso(self.now, 1).unwrap().value;
        assert!(self.model.timestamp < last);
        self.model.timestamp = last;
        (Ok(String::new()), Ok(String::new()))
    }

    /// Compares the results of all read requests with the model.
    fn compare(&mut self) {
        let scheduler = &self.scheduler;
        let model = &self.model;
        assert_eq!(scheduler.is_bootstrapped().value, model.bootstrapped);
        if !model.bootstrapped {
            assert!(matches!(scheduler.get_region(b""), Err(Error::NotBootstrapped)));
            return;
        }

        assert_eq!(scheduler.cluster_config().unwrap().value.max_peer_count, model.config);
        assert_eq!(scheduler.key_mode().unwrap().value, model.key_mode);
        assert_eq!(scheduler.gc_safe_point().unwrap().value.0, model.gc);
        let listed = |filter| -> Vec<Store> {
            scheduler.all_stores(filter).unwrap().value.into_iter().map(|info| info.store).collect()
        };
        assert_eq!(listed(StoreFilter::All), model.stores);
        let alive: Vec<Store> = model
            .stores
            .iter()
            .filter(|store| store.state != StoreState::Tombstone)
            .cloned()
            .collect();
        assert_eq!(listed(StoreFilter::ExceptTombstone), alive);

        let key = vec![b'a' + self.rng.range(0..12) as u8];
        let of_key = model.regions.iter().find(|info| info.region.range.contains(&key));
        assert_eq!(scheduler.get_region(&key).unwrap().value.as_deref(), of_key);
        let previous = of_key.and_then(|found| {
            let start = &found.region.range.start;
            model.regions.iter().find(|info| !start.is_empty() && info.region.range.end == start)
        });
        assert_eq!(scheduler.get_prev_region(&key).unwrap().value.as_deref(), previous);

        let id = RegionId(self.rng.range(0..10));
        let with_id = model.regions.iter().find(|info| info.region.id == id);
        assert_eq!(scheduler.get_region_by_id(id).unwrap().value.as_deref(), with_id);

        let end = vec![b'a' + self.rng.range(0..12) as u8];
        let range = KeyRange::new(key, end);
        let limit = self.rng.range(0..4) as usize;
        let inside = model
            .regions
            .iter()
            .filter(|info| !range.is_empty() && !info.region.range.intersect(&range).is_empty());
        let inside: Vec<&RegionInfo> =
            inside.take(if limit == 0 { usize::MAX } else { limit }).collect();
        let found = scheduler.scan_regions(&range, limit).unwrap().value;
        assert_eq!(found.iter().map(|info| &**info).collect::<Vec<_>>(), inside);
        assert_eq!(scheduler.region_count().unwrap().value, model.regions.len());
    }
}

impl Model {
    fn check_reporting_store(&self, id: u64) -> Result<(), &'static str> {
        if !self.bootstrapped {
            return Err("NotBootstrapped");
        }
        match self.stores.iter().find(|store| store.id.0 == id) {
            None => Err("StoreNotFound"),
            Some(store) if store.state == StoreState::Tombstone => Err("StoreTombstone"),
            Some(_) => Ok(()),
        }
    }

    fn region_heartbeat(&mut self, report: RegionInfo) -> Result<(), &'static str> {
        if !self.bootstrapped {
            return Err("NotBootstrapped");
        }
        let Region { id, range, epoch, peers } = &report.region;
        if id.0 == 0 || range.is_empty() || peers.is_empty() {
            return Err("Invalid");
        }
        if let Some(leader) = &report.leader {
            self.check_reporting_store(leader.store_id.0)?;
        }

        let overlaps = |other: &RegionInfo| !other.region.range.intersect(range).is_empty();
        for known in &self.regions {
            let known_epoch = known.region.epoch;
            let stale = if known.region.id == *id {
                epoch.version < known_epoch.version || epoch.conf_ver < known_epoch.conf_ver
            } else {
                let older = epoch.version < known_epoch.version;
                overlaps(known)
                    && (older
                        || epoch.version == known_epoch.version
                            && epoch.conf_ver < known_epoch.conf_ver)
            };
            if stale {
                return Err("StaleRegion");
            }
        }

        let keeps_range =
            |known: &RegionInfo| known.region.id == *id && known.region.range == *range;
        let is_newer =
            |other: &Region| epoch.version < other.epoch.version && other.range.overlaps(range);
        if !self.regions.iter().any(keeps_range) && self.evicted.iter().any(is_newer) {
            return Err("StaleRegion");
        }

        for known in self.regions.iter().filter(|known| overlaps(known)).map(|known| &known.region)
        {
            if known.epoch.version < epoch.version && known.range.intersect(range) != known.range {
                self.evicted.push(known.clone());
                self.logged_evictions.push(known.clone());
            }
        }
        self.regions.retain(|known| known.region.id != *id && !overlaps(known));
        self.regions.push(report);
        self.regions.sort_by(|a, b| a.region.range.start.cmp(&b.region.range.start));
        Ok(())
    }

    /// Returns the lowest unexpired service safe point, excluding `gc_worker`.
    fn lowest_barrier(&self, seconds: u64) -> u64 {
        let others = self.services.iter().filter(|(service, ..)| service != b"gc_worker");
        let alive = others.filter(|(_, _, expires_at)| seconds <= *expires_at);
        alive.map(|(_, safe_point, _)| *safe_point).min().unwrap_or(u64::MAX)
    }

    fn service_safe_point(
        &mut self,
        service: &[u8],
        ttl: i64,
        safe_point: u64,
        seconds: u64,
    ) -> Expected {
        if !self.bootstrapped {
            return Err("NotBootstrapped");
        }
        if service.is_empty() || service == b"gc_worker" && ttl != i64::MAX {
            return Err("Invalid");
        }

        self.services.retain(|(_, _, expires_at)| seconds <= *expires_at);
        for (service, safe_point, _) in &mut self.services {
            // The txn safe point is never below the GC safe point.
            if service == b"gc_worker" {
                *safe_point = self.gc.max(*safe_point);
            }
        }

        let smallest = |services: &[(Vec<u8>, u64, u64)]| {
            services
                .iter()
                .min_by_key(|(service, safe_point, _)| (*safe_point, service.clone()))
                .cloned()
                .unwrap()
        };

        if ttl <= 0 {
            self.services.retain(|(known, ..)| known != service);
        } else if service == b"gc_worker" {
            // The txn safe point never passes a barrier and never moves backwards.
            let allowed = self.lowest_barrier(seconds).min(safe_point);
            let gc_worker = self.services.iter_mut().find(|(known, ..)| known == service).unwrap();
            gc_worker.1 = gc_worker.1.max(allowed);
        } else if smallest(&self.services).1 <= safe_point {
            self.services.retain(|(known, ..)| known != service);
            let expires_at = (seconds as i64).saturating_add(ttl) as u64;
            self.services.push((service.to_vec(), safe_point, expires_at));
        }

        let (service, safe_point, expires_at) = smallest(&self.services);
        let response = scheduler::ServiceSafePoint {
            service: service.into(),
            safe_point: TimeStamp(safe_point),
            ttl_seconds: (expires_at - seconds) as i64,
        };
        Ok(format!("{response:?}"))
    }
}

type Expected = Result<String, &'static str>;
/// The scheduler's result and the model's expected result.
type Outcome = (Expected, Expected);

fn peer(id: u64, store: u64) -> Peer {
    Peer { id: PeerId(id), store_id: StoreId(store), role: PeerRole::Voter }
}

/// Formats a response for comparison. A `()` value becomes an empty string.
fn format_result<T: std::fmt::Debug>(response: Result<Response<T>>) -> Expected {
    match response {
        Ok(response) => Ok(Some(format!("{:?}", response.value))
            .filter(|text| text != "()")
            .unwrap_or_default()),
        Err(error) => Err(name(&error)),
    }
}
