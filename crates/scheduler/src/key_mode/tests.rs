//! Runs releases against modelled stores, with concurrent writers, crashes and elections.

use runtime::Rng;
use types::{ClusterId, KeyMode, Seen, TimeStamp, marks::set_mutant};

use super::*;
use crate::{Record, Scheduler, Store};

const STORES: u64 = 2;
const NOW: Now = Now { monotonic: Duration::ZERO, wall_ms: 1 };

fn store(id: u64) -> Store {
    Store { id: StoreId(id), address: format!("host:{id}"), ..Store::default() }
}

fn raw_cluster() -> Scheduler {
    let mut scheduler = Scheduler::new(ClusterId(7), ApiMode::V1);
    let _ = scheduler.bootstrap(store(1), Vec::new(), ApiMode::V1).unwrap();
    let _ = scheduler.put_store(store(2)).unwrap();
    let _ = scheduler.pin_key_mode(KeyMode::Raw).unwrap();
    scheduler
}

fn restart(scheduler: &Scheduler) -> Scheduler {
    Scheduler::recover(scheduler.snapshot(), scheduler.position()).unwrap()
}

#[derive(Default)]
struct ModelStore {
    cached: Option<KeyMode>,
    persisted: Option<KeyMode>,
    /// A response of the scheduler that is in flight. Its request holds a guard.
    response: Option<KeyMode>,
    /// An admitted write that is not in a Raft log yet. It holds a guard.
    write: Option<KeyMode>,
}

#[derive(Default)]
struct ModelRegion {
    leader: Option<StoreId>,
    /// A write with an undetermined outcome.
    logged: Option<KeyMode>,
    data: Option<KeyMode>,
}

impl ModelRegion {
    fn apply(&mut self) {
        self.data = self.logged.take().or(self.data);
    }
}

struct Model {
    rng: Rng,
    scheduler: Scheduler,
    stores: BTreeMap<StoreId, ModelStore>,
    regions: [ModelRegion; 2],
    attempts: Vec<KeyModeRelease>,
    now: Now,
    releases: usize,
}

impl Model {
    fn new(seed: u64) -> Model {
        Model {
            rng: Rng::new(seed),
            scheduler: raw_cluster(),
            stores: BTreeMap::new(),
            regions: Default::default(),
            attempts: Vec::new(),
            now: NOW,
            releases: 0,
        }
    }

    fn step(&mut self) {
        let id = StoreId(self.rng.range(1..=STORES));
        let store = self.stores.entry(id).or_default();
        let region = &mut self.regions[usize::from(self.rng.chance(0.5))];
        let mode = if self.rng.chance(0.5) { KeyMode::Raw } else { KeyMode::Txn };

        match self.rng.range(0..100) {
            0..4 if store.cached.is_some() => {
                store.write = store.cached;
                store.persisted = store.cached;
            }
            0..4 => store.response = Some(self.scheduler.pin_key_mode(mode).unwrap().value),
            4..8 if !self.scheduler.is_releasing_key_mode(self.now) => {
                store.response = self.scheduler.key_mode().unwrap().value;
            }
            8..18 => store.cached = store.cached.or(store.response.take()),
            18..28 => region.logged = store.write.take().or(region.logged),
            28..30 => region.apply(),
            30..38 => region.data = None,
            38..42 => region.leader = self.rng.chance(0.8).then_some(id),
            42 => {
                let persisted = store.persisted;
                *store = ModelStore { cached: persisted, persisted, ..ModelStore::default() };
            }
            43 => self.scheduler = restart(&self.scheduler),
            44 => self.now.monotonic += ATTEMPT_TIMEOUT,
            45 => self.attempts.clear(),
            46..50 => {
                let started = self.scheduler.start_key_mode_release(self.now, self.rng.u64());
                self.attempts.push(started.unwrap().value);
            }
            _ => self.advance_attempt(id),
        }
    }

    /// Runs the latest attempt's step on a store, or ends the attempt.
    fn advance_attempt(&mut self, id: StoreId) {
        let Some(mut attempt) = self.attempts.pop() else { return };
        if let Some(ranges) = attempt.step().and_then(|step| self.run_on_store(step, id)) {
            attempt.on_completed(id, ranges);
            self.attempts.push(attempt);
            return;
        }

        let was_pinned = self.scheduler.key_mode().unwrap().value.is_some();
        if self.scheduler.finish_key_mode_release(self.now, &attempt).is_ok() && was_pinned {
            self.releases += 1;
        }
    }

    fn run_on_store(&mut self, step: ReleaseStep, id: StoreId) -> Option<Vec<KeyRange>> {
        if step == ReleaseStep::Forget {
            let store = &self.stores[&id];
            if store.response.is_some() || store.write.is_some() {
                return None;
            }
            self.stores.remove(&id);
            return Some(Vec::new());
        }

        let middle = key::encode(b"m");
        let ranges = [KeyRange::new("", middle.clone()), KeyRange::new(middle, "")];
        let regions = self.regions.iter_mut().zip(ranges);
        let mut empty = Vec::new();
        for (region, range) in regions.filter(|(region, _)| region.leader == Some(id)) {
            region.apply();
            empty.push(region.data.is_none().then_some(range)?);
        }
        Some(empty)
    }

    /// Returns whether all copies, writes and data have the scheduler's key mode.
    fn is_consistent(&self) -> bool {
        let stores = self.stores.values();
        let copies =
            stores.flat_map(|store| [store.cached, store.persisted, store.response, store.write]);
        let data = self.regions.iter().flat_map(|region| [region.logged, region.data]);
        copies
            .chain(data)
            .flatten()
            .all(|mode| Some(mode) == self.scheduler.key_mode().unwrap().value)
    }
}

/// Returns the number of releases, or the first seed that violates the invariant.
fn simulate() -> Result<usize, u64> {
    let mut releases = 0;
    for seed in 0..200 {
        let mut model = Model::new(seed);
        for _ in 0..1000 {
            model.step();
            if !model.is_consistent() {
                return Err(seed);
            }
        }
        releases += model.releases;
    }
    Ok(releases)
}

#[test]
fn releases_never_mix_key_modes() {
    let releases = simulate().unwrap();
    assert!(releases > 100, "only {releases} releases succeeded");
}

#[test]
fn simulation_detects_mutants() {
    for name in ["key_mode_release_ignores_writers", "key_mode_release_skips_leaderless_regions"] {
        set_mutant(Some(name));
        assert!(simulate().is_err(), "{name} survived");
    }
    set_mutant(None);
}

#[test]
fn new_store_or_new_term_cancels_the_attempt() {
    let changes: [fn(&mut Scheduler); 2] =
        [Scheduler::become_leader, |scheduler| scheduler.commit(Record::StorePut(store(3)))];
    for change in changes {
        let mut scheduler = raw_cluster();
        let mut release = scheduler.start_key_mode_release(NOW, 1).unwrap().value;
        while release.step().is_some() {
            release.on_completed(StoreId(1), vec![KeyRange::all()]);
            release.on_completed(StoreId(2), Vec::new());
        }

        change(&mut scheduler);
        assert!(scheduler.finish_key_mode_release(NOW, &release).is_err());
    }
}

#[test]
fn log_from_before_a_release_adopts_the_mode_of_the_stores() {
    let newer = TimeStamp::compose(1_000_000, 0);
    for (timestamp, expected) in [(newer, KeyMode::Txn), (TimeStamp::ZERO, KeyMode::Raw)] {
        let mut scheduler = restart(&raw_cluster());
        scheduler.start_id_tso_recovery(NOW);
        let seen = Seen { timestamp, key_mode: Some(KeyMode::Txn), ..Seen::default() };
        let _ = scheduler.report_seen(NOW, StoreId(1), seen).unwrap();
        assert_eq!(scheduler.key_mode().unwrap().value, Some(expected));
    }
}
