//! Tests that gaps hide no live pair, and that scans do not pay twice for a dead entry.

use std::{collections::BTreeMap, ops::Range, path::Path, time::Duration};

use runtime::{
    Rng,
    sim::{SimClock, SimFs},
};

use super::*;
use crate::{
    Engine, Error, Expiry, Iter, ManualEngine, Options, Snapshot, TOMBSTONES_MAX, Work, WriteBatch,
    visible::work,
};

const CF: ColumnFamily = ColumnFamily::Default;
const DIRECTIONS: [Direction; 2] = [Direction::Forward, Direction::Backward];

/// The expiry time of a value that stays.
const NEVER: u64 = u64::MAX;

/// The expiry time of each key. A value is its expiry time.
type Model = BTreeMap<Bytes, u64>;

struct Fixture {
    fs: SimFs,
    clock: Arc<SimClock>,
    manual: ManualEngine,
    engine: Arc<dyn Engine>,
    cf: ColumnFamily,
    model: Model,
}

impl Fixture {
    fn new(cf: ColumnFamily, memtable_bytes: u64) -> Fixture {
        let fs = SimFs::new();
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let options = Options { memtable_bytes, row_cache_bytes: 0, ..Options::default() };
        let manual =
            ManualEngine::open(Arc::new(fs.clone()), clock.clone(), Path::new("/db"), &options);
        let manual = manual.unwrap();
        Fixture { fs, clock, engine: manual.engine(), manual, cf, model: Model::new() }
    }

    /// Returns an engine that flushes only on demand, and never compacts.
    fn large() -> Fixture {
        Fixture::new(CF, 1 << 30)
    }

    /// Puts keys with the expiry time `at`, or deletes them, in one batch.
    fn write(&mut self, numbers: impl IntoIterator<Item = u64>, at: Option<u64>) {
        let mut batch = WriteBatch::new();
        for key in numbers.into_iter().map(key) {
            if let Some(at) = at {
                batch.put(self.cf, key.clone(), value(at));
                self.model.insert(key, at);
            } else {
                batch.delete(self.cf, key.clone());
                self.model.remove(&key);
            }
        }
        self.engine.write(batch).unwrap();
    }

    fn ingest(&mut self, numbers: Range<u64>, step: usize) {
        let range = KeyRange::new(key(numbers.start), key(numbers.end));
        self.model.retain(|key, _| !range.contains(key));
        let mut stager = self.engine.stage("s").unwrap().unwrap();
        for key in numbers.step_by(step).map(key) {
            stager.put(self.cf, key.clone(), value(NEVER)).unwrap();
            self.model.insert(key, NEVER);
        }
        stager.finish().unwrap();
        self.engine.ingest("s", &[(self.cf, range)]).unwrap();
    }

    /// Makes a drain fail, so that its changes return to the buffer.
    fn drain_on_full_disk(&self) {
        self.fs.set_capacity(Some(self.fs.used_bytes()));
        self.manual.step(Work::Flush).unwrap();
        self.fs.set_capacity(None);
        self.clock.advance(Duration::from_secs(1));
    }

    /// Returns the first `limit` live keys, and the work of finding them.
    fn scan(&self, direction: Direction, limit: usize, now: u64) -> (Vec<Bytes>, usize) {
        let snapshot = self.engine.snapshot().unwrap();
        scan(&*snapshot, direction, limit, now)
    }

    /// Checks the first `limit` live keys, and returns the work of finding them.
    fn checked_scan(&self, direction: Direction, limit: usize, now: u64) -> usize {
        let (found, work) = self.scan(direction, limit, now);
        let live = self.model.iter().filter(|(_, at)| **at > now).map(|(key, _)| key);
        match direction {
            Direction::Forward => assert!(found.iter().eq(live.take(limit))),
            Direction::Backward => assert!(found.iter().eq(live.rev().take(limit))),
        }
        work
    }
}

fn key(number: u64) -> Bytes {
    format!("{number:07}").into()
}

fn value(at: u64) -> Bytes {
    at.to_be_bytes().to_vec().into()
}

fn expiry_of(value: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(value.try_into().unwrap()))
}

fn scan(snapshot: &dyn Snapshot, way: Direction, limit: usize, now: u64) -> (Vec<Bytes>, usize) {
    work::take();
    let mut iter = snapshot.iter(CF, &KeyRange::all()).unwrap();
    iter.may_skip_expired(Expiry { now, of: expiry_of });

    let is_forward = way == Direction::Forward;
    let mut found = Vec::new();
    let mut moved = if is_forward { iter.seek_to_first() } else { iter.seek_to_last() };
    while moved.unwrap() {
        if expiry_of(iter.value()) > Some(now) {
            found.push(iter.key_bytes());
        }
        if found.len() == limit {
            break;
        }
        moved = if is_forward { iter.next() } else { iter.prev() };
    }
    (found, work::take())
}

/// An iterator with the contents that it must show.
struct Reader<'a> {
    iter: Box<dyn Iter>,
    /// The pairs in the iterator's range, including the expired ones.
    pairs: Vec<(&'a Bytes, u64)>,
    /// `None` if the iterator must return expired values too.
    now: Option<u64>,
    position: Option<usize>,
}

impl Reader<'_> {
    /// Checks that a move has stopped at one of `candidates`, and has passed only expired ones.
    fn check(&mut self, moved: Result<bool, Error>, candidates: impl Iterator<Item = usize>) {
        assert_eq!(moved.unwrap(), self.iter.valid());
        self.position = None;
        for index in candidates {
            let (key, at) = self.pairs[index];
            if self.iter.valid() && self.iter.key() == key {
                assert_eq!(self.iter.value(), value(at));
                self.position = Some(index);
                return;
            }
            assert!(self.now.is_some_and(|now| at <= now), "skipped the live key {key:?}");
        }
        assert!(!self.iter.valid(), "stopped at the wrong key {:?}", self.iter.key_bytes());
    }

    fn move_randomly(&mut self, rng: &mut Rng) {
        let len = self.pairs.len();
        let target = key(rng.range(0..KEYS));
        match (rng.range(0..40), self.position) {
            (4..19, Some(at)) => {
                let moved = self.iter.next();
                self.check(moved, at + 1..len);
            }
            (19..34, Some(at)) => {
                let moved = self.iter.prev();
                self.check(moved, (0..at).rev());
            }
            (34.., Some(at)) => self.visit(at, rng.range(0..6)),
            (choice, _) if choice % 4 == 0 => {
                let moved = self.iter.seek_to_first();
                self.check(moved, 0..len);
            }
            (choice, _) if choice % 4 == 1 => {
                let moved = self.iter.seek_to_last();
                self.check(moved, (0..len).rev());
            }
            (choice, _) if choice % 4 == 2 => {
                let moved = self.iter.seek(&target);
                self.check(moved, self.pairs.partition_point(|it| *it.0 < target)..len);
            }
            _ => {
                let moved = self.iter.seek_for_prev(&target);
                self.check(moved, (0..self.pairs.partition_point(|it| *it.0 <= target)).rev());
            }
        }
    }

    /// Visits up to `count` pairs from the position `next`.
    fn visit(&mut self, mut next: usize, mut count: u64) {
        let moved = self.iter.visit(None, &mut |key, _| {
            if count == 0 {
                return false;
            }
            while self.pairs[next].0 != key {
                assert!(self.now.is_some_and(|now| self.pairs[next].1 <= now), "skipped a pair");
                next += 1;
            }
            next += 1;
            count -= 1;
            true
        });
        self.check(moved, next..self.pairs.len());
    }
}

/// The number of keys in the random test.
const KEYS: u64 = 120;

/// Moves an iterator of `snapshot` at random, and checks each move.
fn read_randomly(snapshot: &dyn Snapshot, cf: ColumnFamily, model: &Model, rng: &mut Rng) {
    let mut bound = || if rng.chance(0.6) { Bytes::new() } else { key(rng.range(0..KEYS)) };
    let range = KeyRange::new(bound(), bound());
    let mut iter = snapshot.iter(cf, &range).unwrap();

    // The readers' clocks disagree, and can go back.
    let now = rng.chance(0.7).then(|| rng.range(0..10));
    if let Some(now) = now {
        iter.may_skip_expired(Expiry { now, of: expiry_of });
    }

    let pairs = model.iter().filter(|it| range.contains(it.0)).map(|(key, at)| (key, *at));
    let mut reader = Reader { iter, pairs: pairs.collect(), now, position: None };
    for _ in 0..rng.range(1..40) {
        reader.move_randomly(rng);
    }
}

#[test]
fn readers_of_any_age_match_the_model() {
    for seed in 0..12 {
        let rng = &mut Rng::new(seed);
        let cf = ColumnFamily::ALL[seed as usize % 3];
        let mut fixture = Fixture::new(cf, [4 << 10, 16 << 10][seed as usize % 2]);
        let mut snapshots: Vec<(Arc<dyn Snapshot>, Model)> = Vec::new();

        for _ in 0..1500 {
            let first = rng.range(0..KEYS);
            let numbers = first..KEYS.min(first + rng.range(1..16));
            match rng.range(0..100) {
                0..10 => fixture.write([first], Some(NEVER)),
                10..18 => fixture.write(numbers, Some(rng.range(0..10))),
                18..36 => fixture.write(numbers, None),
                36..46 => drop(fixture.manual.step(Work::Flush).unwrap()),
                46..48 => drop(fixture.manual.step(Work::Compact).unwrap()),
                48 => fixture.drain_on_full_disk(),
                49 => fixture.ingest(numbers, 5),
                50 => {
                    let range = KeyRange::new(key(numbers.start), key(numbers.end));
                    fixture.engine.delete_range(cf, &range).unwrap();
                    fixture.model.retain(|key, _| !range.contains(key));
                }
                51..56 => {
                    snapshots
                        .insert(0, (fixture.engine.snapshot().unwrap(), fixture.model.clone()));
                    snapshots.truncate(4);
                }
                56..70 => {
                    if let Some((snapshot, model)) = snapshots.get(rng.range(0..4) as usize) {
                        read_randomly(&**snapshot, cf, model, rng);
                    }
                }
                _ => read_randomly(&*fixture.engine.snapshot().unwrap(), cf, &fixture.model, rng),
            }
        }
    }
}

#[test]
fn queue_does_not_pay_for_its_finished_jobs() {
    const JOBS: u64 = 3000;
    for direction in DIRECTIONS {
        // With a backlog, the jobs reach the SSTs before their tombstones do.
        for backlog in [1, 700] {
            let mut fixture = Fixture::large();
            let job = |n| if direction == Direction::Forward { n } else { 2 * JOBS - n };
            fixture.write((0..backlog).map(job), Some(NEVER));

            for n in 0..JOBS {
                // Other writes arrive between the snapshot and the scan.
                let snapshot = fixture.engine.snapshot().unwrap();
                fixture.write([job(n + backlog)], Some(NEVER));
                if n % 500 == 499 {
                    fixture.engine.flush().unwrap();
                }

                let (found, work) = scan(&*snapshot, direction, 1, 0);
                assert_eq!(found, [key(job(n))]);
                assert!(work < 30, "job {n} with a backlog of {backlog} took {work} steps");
                fixture.write([job(n)], None);
            }
        }
    }
}

#[test]
fn listing_pays_only_for_the_scattered_writes_since_the_last_one() {
    const JOBS: usize = 300;
    for direction in DIRECTIONS {
        let rng = &mut Rng::new(1);
        let mut fixture = Fixture::large();
        fixture.write([0, 500_001, 1_000_001], Some(NEVER));

        for round in 0..40 {
            let jobs = Vec::from_iter((0..JOBS).map(|_| 2 * rng.range(1..500_000)));
            fixture.write(jobs.clone(), Some(NEVER));
            fixture.write(jobs, None);
            if round % 10 == 9 {
                fixture.engine.flush().unwrap();
            }

            let work = fixture.checked_scan(direction, usize::MAX, 0);
            assert!(work < 3 * JOBS, "round {round} took {work} steps");
            assert!(fixture.checked_scan(direction, usize::MAX, 0) < 30);
        }
    }
}

#[test]
fn expired_values_are_passed_once_and_stay_visible_to_an_earlier_reader() {
    for direction in DIRECTIONS {
        let mut fixture = Fixture::large();
        for now in 1..30 {
            fixture.write((0..100).map(|n| n * 100 + now), Some(now));
            if now % 10 == 0 {
                fixture.engine.flush().unwrap();
            }

            let work = fixture.checked_scan(direction, 1, now);
            assert!(work < 2000, "time {now} took {work} steps");
            assert!(fixture.checked_scan(direction, 1, now) < 10);
        }
        assert_eq!(fixture.scan(direction, usize::MAX, 28).0.len(), 100);
    }
}

#[test]
fn reader_does_not_lose_its_gaps_to_a_newer_reader() {
    let mut fixture = Fixture::large();
    fixture.write(0..1000, None);
    fixture.checked_scan(Direction::Forward, 1, 5);
    fixture.write(1000..1010, Some(6));
    let snapshot = fixture.engine.snapshot().unwrap();

    // The gap grows by a later time in the same snapshot, and by a later snapshot.
    scan(&*snapshot, Direction::Forward, 1, 6);
    fixture.write(1000..1020, None);
    fixture.checked_scan(Direction::Forward, 1, 5);

    let (found, work) = scan(&*snapshot, Direction::Forward, 1, 5);
    assert!(found == [key(1000)] && work < 30, "found {found:?} in {work} steps");
}

#[test]
fn retry_of_an_interrupted_scan_gets_further() {
    let mut fixture = Fixture::large();
    fixture.write(0..5 * TOMBSTONES_MAX as u64 / 2, None);
    let attempt = || {
        let snapshot = fixture.engine.snapshot().unwrap();
        snapshot.iter_bounded(CF, &KeyRange::all()).unwrap().seek_to_first().ok()
    };
    assert_eq!([attempt(), attempt(), attempt()], [None, None, Some(false)]);
}

#[test]
fn load_is_not_hidden_by_a_gap() {
    let mut fixture = Fixture::new(CF, 4 << 10);
    fixture.write(0..20, None);
    fixture.checked_scan(Direction::Forward, 1, 0);

    let pairs = || (10..2000).map(|number| (key(number), value(NEVER)));
    fixture.engine.load(CF, &mut pairs()).unwrap();
    assert_eq!(fixture.scan(Direction::Forward, usize::MAX, 0).0.len(), pairs().count());
}

#[test]
fn memory_is_bounded_and_heavy_gaps_stay() {
    let mut gaps = Tree::default();
    let mut add = |number: u64, weight| {
        let gap = Gap { end: Bytes::new(), number: 0, expired_at: 0, weight };
        insert(&mut gaps, &KeyRange::new(key(2 * number), key(2 * number + 1)), &gap);
        evict(&mut gaps);
        assert!(gaps.bytes() <= BYTES_MAX);
    };

    add(250, 100_000);
    for number in (0..500).filter(|number| *number != 250) {
        add(number, 40);
    }
    assert!(gaps.get(&key(500)).is_some());
}
