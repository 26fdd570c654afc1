//! Power failure tests. They check that acknowledged writes survive, IDs are never reused, and
//! timestamps never regress.
//!
//! The core and storage run as in production, with one fsync per batch of requests, on a simulated
//! disk. The first test cuts the power after a random number of disk operations. The second test
//! tries a power cut after each disk operation. In a crash, each unsynced sector and directory
//! entry survives or is lost at random. The wall clock keeps jumping in both directions.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use runtime::{Fs, Rng, sim::SimFs};
use scheduler::{ClusterConfig, LogPosition, Now, RegionInfo, Response, Scheduler, Store};
use scheduler_group::storage::{Batch, Recovered, Storage};
use types::{
    ApiMode, ClusterId, KeyMode, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId,
    StoreId, TimeStamp,
};

const ROUNDS: u64 = 2000;
const CRASHES_PER_ROUND: u64 = 3;

#[test]
fn acknowledged_writes_survive_random_power_failures() {
    let mut coverage = Coverage::default();
    for seed in 0..ROUNDS {
        let mut rng = Rng::new(seed);
        let log_bytes = [300, 1500, 1 << 20][rng.range(0..3) as usize];
        let mut member = Member::create(log_bytes);
        for _ in 0..CRASHES_PER_ROUND {
            member.disk.cut_power_after(rng.range(0..60));
            while member.run_batch(&mut rng, &mut coverage) {}
            member = member.power_cut(&mut rng, &mut coverage);
        }
    }

    println!("{ROUNDS} rounds: {coverage:?}");
    assert_eq!(coverage.power_cuts, ROUNDS * CRASHES_PER_ROUND);
    assert!(
        coverage.acknowledged > 30 * ROUNDS && coverage.immediate > 20 * ROUNDS,
        "too few requests were acknowledged"
    );
    assert!(
        coverage.torn > ROUNDS / 10 && coverage.snapshots > ROUNDS,
        "too few torn writes or snapshots occurred"
    );
}

#[test]
fn acknowledged_writes_survive_power_failure_at_every_operation() {
    let mut coverage = Coverage::default();
    for seed in 0..5 {
        for operations in 0..180 {
            let mut rng = Rng::new(seed);
            let mut member = Member::create(700);
            member.disk.cut_power_after(operations);
            while member.run_batch(&mut rng, &mut coverage) {}

            // The same disk state can have many different crash outcomes.
            for crash_seed in 0..4 {
                let mut after = member.copy().power_cut(&mut Rng::new(crash_seed), &mut coverage);
                assert!(
                    after.run_batch(&mut Rng::new(crash_seed), &mut coverage),
                    "the member should serve requests after recovery"
                );
            }
        }
    }
    println!("every operation: {coverage:?}");
}

/// Coverage counters, used to check that the test exercised enough cases.
#[derive(Debug, Default)]
struct Coverage {
    power_cuts: u64,
    acknowledged: u64,
    immediate: u64,
    torn: u64,
    snapshots: u64,
}

/// A scheduler member, its disk, and the state that its clients have observed.
struct Member {
    disk: SimFs,
    scheduler: Scheduler,
    storage: Storage,
    durable: LogPosition,
    log_bytes: u64,
    now: Now,
    observed: Observed,
    /// A counter used for written values, so that later writes always have larger values.
    write_counter: u64,
}

/// The values that clients have observed. These values only increase, so each recovered value must
/// be at least as large as the observed one.
#[derive(Clone, Debug, Default)]
struct Observed {
    timestamp: TimeStamp,
    id: u64,
    bootstrapped: bool,
    key_mode: Option<KeyMode>,
    config: u32,
    safe_point: TimeStamp,
    service_safe_point: TimeStamp,
    /// The counter value embedded in each store's address.
    stores: BTreeMap<u64, u64>,
    region_version: u64,
}

/// A callback that updates the observed state when a response is released to its client.
type Observation = Box<dyn FnOnce(&mut Observed)>;

/// Returns the log position that `response` waits for, and the callback to run at its release.
fn on_release<T>(
    response: Response<T>,
    observe: impl FnOnce(T, &mut Observed) + 'static,
) -> Option<(LogPosition, Observation)>
where
    T: 'static,
{
    let Response { value, after } = response;
    Some((after, Box::new(move |observed| observe(value, observed))))
}

fn dir() -> &'static Path {
    Path::new("/s")
}

impl Member {
    fn create(log_bytes: u64) -> Member {
        let disk = SimFs::new();
        disk.create_dir_all(dir()).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();

        let scheduler = Scheduler::new(ClusterId(7), ApiMode::V1);
        let records = scheduler.snapshot();
        let position = scheduler.position();
        let storage =
            Storage::create(Arc::new(disk.clone()), dir(), &records, position, log_bytes).unwrap();

        let now = Now { monotonic: Duration::ZERO, wall_ms: 1_000_000 };
        Member {
            disk,
            scheduler,
            storage,
            durable: position,
            log_bytes,
            now,
            observed: Observed::default(),
            write_counter: 0,
        }
    }

    /// Returns a copy of the member with the same disk and observed state. Each copy can be crashed
    /// with a different random outcome.
    fn copy(&self) -> Member {
        let placeholder = Member::create(self.log_bytes);
        Member { disk: self.disk.clone(), observed: self.observed.clone(), ..placeholder }
    }

    /// Runs a few requests that share one fsync, then releases their responses. Returns `false` if
    /// the disk has failed.
    fn run_batch(&mut self, rng: &mut Rng, coverage: &mut Coverage) -> bool {
        let mut batch = Batch::new(self.scheduler.position());
        let mut waiting: Vec<(LogPosition, Observation)> = Vec::new();
        for _ in 0..rng.range(1..6) {
            self.advance_time(rng);
            match self.request(rng) {
                // The response depends only on durable records, so the client sees it even if this
                // batch is lost.
                Some((after, observe)) if after <= self.durable => {
                    observe(&mut self.observed);
                    coverage.immediate += 1;
                }
                pending => waiting.extend(pending),
            }
            for record in &self.scheduler.take_outbox() {
                batch.push(record);
            }
        }

        let end = batch.end();
        if !batch.is_empty() && self.storage.append(batch).is_err() {
            return false;
        }
        self.durable = end;

        for (after, observe) in waiting {
            assert!(after <= self.durable);
            observe(&mut self.observed);
            coverage.acknowledged += 1;
        }

        if self.storage.needs_snapshot() {
            coverage.snapshots += 1;
            return self
                .storage
                .put_snapshot(&self.scheduler.snapshot(), self.scheduler.position())
                .is_ok();
        }
        true
    }

    fn advance_time(&mut self, rng: &mut Rng) {
        let elapsed_ms = rng.range(0..200);
        self.now.monotonic += Duration::from_millis(elapsed_ms);
        self.now.wall_ms = match rng.range(0..20) {
            0 => self.now.wall_ms + rng.range(0..100_000),
            1 => self.now.wall_ms.saturating_sub(rng.range(0..100_000)),
            _ => self.now.wall_ms + elapsed_ms,
        };
    }

    /// Runs a random request. Returns the log position that the response depends on, and a callback
    /// that records what the client observes.
    fn request(&mut self, rng: &mut Rng) -> Option<(LogPosition, Observation)> {
        let now = self.now;
        let scheduler = &mut self.scheduler;
        self.write_counter += 1;
        let write_counter = self.write_counter;

        match rng.range(0..12) {
            0 => {
                let response =
                    scheduler.bootstrap(store(1, 0), vec![region(1)], ApiMode::V1).ok()?;
                on_release(response, |(), observed| observed.bootstrapped = true)
            }
            1 => {
                scheduler.tick(now);
                None
            }
            2 => {
                let id = rng.range(1..5);
                on_release(
                    scheduler.put_store(store(id, write_counter)).ok()?,
                    move |(), observed| {
                        observed.stores.insert(id, write_counter);
                    },
                )
            }
            3 => {
                let report = RegionInfo { region: region(write_counter), ..RegionInfo::default() };
                let response = scheduler.region_heartbeat(report).ok()?;
                on_release(response, move |_, observed| observed.region_version = write_counter)
            }
            4 => {
                let config = ClusterConfig { max_peer_count: write_counter as u32 };
                let response = scheduler.put_cluster_config(config).ok()?;
                on_release(response, move |(), observed| observed.config = write_counter as u32)
            }
            5 => {
                let mode = if rng.chance(0.5) { KeyMode::Raw } else { KeyMode::Txn };
                let response = scheduler.pin_key_mode(mode).ok()?;
                on_release(response, |pinned, observed| {
                    assert_eq!(
                        *observed.key_mode.get_or_insert(pinned),
                        pinned,
                        "the key mode was pinned to two different values"
                    );
                })
            }
            6 => {
                let response =
                    scheduler.update_gc_safe_point(now, TimeStamp(write_counter)).ok()?;
                on_release(response, |safe_point, observed| {
                    observed.safe_point = observed.safe_point.max(safe_point)
                })
            }
            7 => {
                let response = scheduler
                    .update_service_safe_point(
                        now,
                        b"gc_worker",
                        i64::MAX,
                        TimeStamp(write_counter),
                    )
                    .ok()?;
                on_release(response, |min, observed| {
                    assert!(observed.service_safe_point <= min.safe_point);
                    observed.service_safe_point = min.safe_point;
                })
            }
            8 => on_release(
                scheduler.alloc_id(rng.range(0..700) as u32).unwrap(),
                |batch, observed| {
                    assert!(observed.id < batch.first, "an id was allocated twice");
                    observed.id = batch.last;
                },
            ),
            _ => {
                let count = rng.range(1..100) as u32;
                on_release(scheduler.tso(now, count).unwrap(), move |last, observed| {
                    assert!(
                        observed.timestamp.0 < last.0 - u64::from(count) + 1,
                        "a timestamp regressed"
                    );
                    observed.timestamp = last;
                })
            }
        }
    }

    /// Cuts the power, restarts the member, and checks the recovered state against what clients
    /// observed.
    fn power_cut(self, rng: &mut Rng, coverage: &mut Coverage) -> Member {
        coverage.power_cuts += 1;
        let disk = self.disk.crash(rng);
        let fs: Arc<dyn Fs> = Arc::new(disk.clone());
        let Recovered { storage, records, position, truncated_bytes, .. } =
            Storage::open(fs, dir(), self.log_bytes)
                .expect("a power failure should not corrupt the log");
        coverage.torn += u64::from(truncated_bytes > 0);
        let scheduler = Scheduler::recover(records, position).unwrap();
        check(&scheduler, &self.observed);
        Member { disk, scheduler, storage, durable: position, ..self }
    }
}

/// Checks the recovered state against the observed state. IDs and timestamps are checked by later
/// allocations instead.
fn check(scheduler: &Scheduler, observed: &Observed) {
    assert_eq!(scheduler.cluster_id(), ClusterId(7));
    if !scheduler.is_bootstrapped().value {
        assert!(!observed.bootstrapped, "an acknowledged bootstrap was lost");
        return;
    }

    for (&id, &number) in &observed.stores {
        let found = scheduler.get_store(StoreId(id)).unwrap().value.store.address;
        assert!(
            number <= found[1..].parse().unwrap(),
            "store {id} was acknowledged with address h{number} but recovered with {found}"
        );
    }
    assert!(
        scheduler.get_store(StoreId(1)).is_ok(),
        "the first store should be persisted with the bootstrap"
    );

    let region = scheduler
        .get_region(b"k")
        .unwrap()
        .value
        .expect("the first region should be persisted with the bootstrap");
    assert!(observed.region_version <= region.region.epoch.version);

    assert!(observed.config <= scheduler.cluster_config().unwrap().value.max_peer_count);
    assert!(observed.safe_point <= scheduler.gc_safe_point().unwrap().value);
    if observed.key_mode.is_some() {
        assert_eq!(scheduler.key_mode().unwrap().value, observed.key_mode);
    }
}

fn store(id: u64, number: u64) -> Store {
    Store { id: StoreId(id), address: format!("h{number}"), ..Store::default() }
}

fn region(version: u64) -> Region {
    Region {
        id: RegionId(2),
        range: KeyRange::all(),
        epoch: RegionEpoch { conf_ver: 1, version },
        peers: vec![Peer { id: PeerId(3), store_id: StoreId(1), role: PeerRole::Voter }],
    }
}
