//! Tests incremental scans on the real engine: they find what a full scan finds, and read little.

use std::{path::Path, sync::Arc, time::Duration};

use engine::{ManualEngine, Options, Work, WriteBatch};
use runtime::{
    Rng,
    sim::{SimClock, SimFs},
};
use txn::{
    Concurrency, Write, WriteKind,
    commands::{Command, Gc},
    layout::Key,
};
use types::{key, marks::set_mutant, timestamp::LOGICAL_BITS};

use super::*;

const EXPIRED: Garbage = Garbage::Expired(Cf::Write);
const SEEDS: u64 = 40;

/// All times are whole milliseconds, as deadlines are.
const MS: u64 = 1 << LOGICAL_BITS;

/// An engine and its marks. Both kinds of garbage use encoded keys in the `write` column family.
struct World {
    garbage: Garbage,
    fs: SimFs,
    manual: ManualEngine,
    marks: Marks,
}

impl World {
    fn open(garbage: Garbage, fs: SimFs) -> World {
        let options = Options {
            memtable_bytes: 16 << 10,
            sst_bytes: 4 << 10,
            block_bytes: 64,
            ..Options::default()
        };
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let manual =
            ManualEngine::open(Arc::new(fs.clone()), clock, Path::new("/db"), &options).unwrap();
        let marks = Marks::load(&*manual.engine().snapshot().unwrap()).unwrap();
        World { garbage, fs, manual, marks }
    }

    fn crash(&mut self, rng: &mut Rng) {
        *self = World::open(self.garbage, self.fs.crash(rng));
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        self.manual.engine().snapshot().unwrap()
    }

    fn checkpoint(&mut self) {
        self.manual.engine().write(self.marks.take_changes()).unwrap();
        self.manual.engine().sync().unwrap();
    }

    /// Returns a record that commits at `time`, or a raw pair that expires at `time`.
    fn pair(&self, number: u64, time: u64, write: &Write) -> (Bytes, Bytes) {
        match self.garbage {
            Garbage::Versions => (name(number).at(TimeStamp(time)), write.encode()),
            Garbage::Expired(_) => {
                (name(number).encoded().clone(), value::encode(ApiMode::V2, "v".into(), Some(time)))
            }
        }
    }

    fn write(&self, number: u64, time: u64, write: &Write) {
        let (key, value) = self.pair(number, time, write);
        let mut batch = WriteBatch::new();
        batch.put(Cf::Write, key, value);
        self.manual.engine().write(batch).unwrap();
    }

    /// Replaces ten keys with a bulk load, as a Raft snapshot does.
    fn install(&self, first: u64, time: u64, rng: &mut Rng) {
        let engine = self.manual.engine();
        engine.delete_range(Cf::Write.into(), &range(first, first + 10)).unwrap();
        let mut pairs = (first..first + 10).map(|n| self.pair(n, time, &random_write(time, rng)));
        engine.load(Cf::Write.into(), &mut pairs).unwrap();
    }

    /// Deletes the garbage of `keys` with up to `limit` changes.
    fn delete(&self, keys: &[Bytes], now: u64, limit: usize) {
        let mut batch = WriteBatch::new();
        if self.garbage == Garbage::Versions {
            let keys = keys.iter().map(|key| key::decode_exact(key).unwrap().into()).collect();
            let gc = Gc { keys, safe_point: TimeStamp(now), limit };
            for change in gc.run(&*self.snapshot(), &Concurrency::default()).unwrap().changes {
                let types::Modify::Delete { cf, key } = change else { panic!("GC only deletes") };
                batch.delete(cf, key);
            }
        } else {
            for key in keys.iter().take(limit) {
                batch.delete(Cf::Write, key.clone());
            }
        }
        self.manual.engine().write(batch).unwrap();
    }

    fn scan_at(&self, now: u64) -> Scan {
        Scan {
            garbage: self.garbage,
            api: ApiMode::V2,
            collect_at: now,
            revisit_at: now,
            records_max: usize::MAX,
            keys_max: usize::MAX,
        }
    }

    /// Returns the keys that have garbage, without using the marks.
    fn full_scan(&self, range: &KeyRange, now: u64) -> Vec<Bytes> {
        self.scan_at(now).page(&*self.snapshot(), range.clone(), Mark::default()).unwrap().keys
    }

    /// Collects `range`. Returns the keys that had garbage, and the number of examined records.
    fn round(&mut self, scan: Scan, mut range: KeyRange) -> (Vec<Bytes>, usize) {
        let mut keys = Vec::new();
        let mut records = 0;
        loop {
            let (part, mark) = self.marks.first_part(self.garbage, &range);
            let page = scan.page(&*self.snapshot(), part, mark).unwrap();
            self.delete(&page.keys, scan.collect_at, usize::MAX);
            self.marks.record(self.garbage, &page);

            keys.extend(page.keys);
            records += page.records;
            if page.range.end == range.end {
                return (keys, records);
            }
            range.start = page.range.end;
        }
    }

    /// Runs a round over all keys. Returns the numbers of collected keys and examined records.
    fn count_round(&mut self, now: u64) -> (usize, usize) {
        self.checkpoint();
        let (keys, records) =
            self.round(Scan { records_max: 500, ..self.scan_at(now) }, KeyRange::all());
        (keys.len(), records)
    }
}

fn name(number: u64) -> Key {
    Key::new(format!("k{number:04}"))
}

fn range(start: u64, end: u64) -> KeyRange {
    KeyRange::new(name(start).encoded().clone(), name(end).encoded().clone())
}

fn put() -> Write {
    Write { short_value: Some("v".into()), ..Write::new(WriteKind::Put, TimeStamp(1)) }
}

fn random_write(time: u64, rng: &mut Rng) -> Write {
    match rng.range(0..12) {
        0 => Write::new(WriteKind::Delete, TimeStamp(1)),
        1 => Write::new(WriteKind::Lock, TimeStamp(1)),
        2 => Write::rollback(TimeStamp(time), true),
        3 => Write { has_overlapped_rollback: true, ..put() },
        4 => Write { ingested_by: Some(TimeStamp(time + rng.range(0..80) * MS)), ..put() },
        5..8 => {
            Write { deadline: Deadline::from_wire(time + rng.range(0..80) * MS - 9 * MS), ..put() }
        }
        _ => put(),
    }
}

/// Runs a random history, and returns whether every round found the same keys as a full scan.
fn matches_full_scans(garbage: Garbage, seed: u64) -> bool {
    let rng = &mut Rng::new(seed);
    let mut world = World::open(garbage, SimFs::new());
    let keys = rng.range(5..120);
    let mut now = 100 * MS;

    for _ in 0..600 {
        // Writes may be older than earlier rounds, and region boundaries differ in every round.
        let time = now - 20 * MS + rng.range(0..80) * MS;
        let first = rng.range(0..keys);
        let region = if rng.chance(0.5) { KeyRange::all() } else { range(first, first + 30) };
        let scan = Scan { records_max: rng.range(1..80) as usize, ..world.scan_at(now) };

        match rng.range(0..100) {
            0..45 => world.write(first, time, &random_write(time, rng)),
            45..47 => world.install(first, time, rng),
            47..55 => now += rng.range(1..10) * MS,
            55..63 => world.checkpoint(),
            63..65 => world.manual.engine().write(world.marks.take_changes()).unwrap(),
            65..70 => drop(world.manual.step(Work::Flush).unwrap()),
            70..77 => drop(world.manual.step(Work::Compact).unwrap()),
            77 => world.manual.engine().compact().unwrap(),
            78..80 => world.crash(rng),
            // Another leader, or a pass that fails, deletes a part of the garbage.
            80..83 => world.delete(&world.full_scan(&region, now), now, rng.range(1..5) as usize),
            // The store is a follower.
            83..86 => drop(world.round(Scan { collect_at: 0, ..scan }, region)),
            86..88 => drop(world.round(Scan { collect_at: 0, revisit_at: 0, ..scan }, region)),
            _ => {
                if world.full_scan(&region, now) != world.round(scan, region).0 {
                    return false;
                }
            }
        }
    }
    true
}

#[test]
fn incremental_scans_find_all_garbage() {
    for garbage in [Garbage::Versions, EXPIRED] {
        for seed in 0..SEEDS {
            assert!(matches_full_scans(garbage, seed), "{garbage:?}, seed {seed}");
        }
    }
}

#[test]
fn forgetting_skipped_keys_is_detected() {
    set_mutant(Some("gc_forgets_skipped_keys"));
    let is_detected = |garbage| (0..SEEDS).any(|seed| !matches_full_scans(garbage, seed));
    let detected = [Garbage::Versions, EXPIRED].map(is_detected);
    set_mutant(None);
    assert_eq!(detected, [true, true]);
}

#[test]
fn long_ttls_cause_few_scans_and_little_delay() {
    const KEYS: u64 = 1000;
    const MINUTE: u64 = 60_000 * MS;
    const TTL: u64 = 1440 * MINUTE;
    let until = |deadline| Write { deadline: Deadline::from_wire(deadline), ..put() };

    // One key expires per minute.
    let mut world = World::open(Garbage::Versions, SimFs::new());
    for number in 0..KEYS {
        world.write(number * 237 % KEYS, number * MINUTE, &until(number * MINUTE + TTL));
    }
    assert_eq!(world.count_round(KEYS * MINUTE), (0, KEYS as usize));

    // The renewal of an old key does not cause a scan of its neighbours.
    world.write(0, 1100 * MINUTE, &until(TTL + MINUTE));
    assert!(matches!(world.count_round(1099 * MINUTE), (0, 2..=20)));
    assert!(matches!(world.count_round(1100 * MINUTE), (1, 2..=20)));
    assert_eq!(world.count_round(1101 * MINUTE), (0, 0));

    let mut collected = 0;
    let mut examined = 0;
    for minutes in (0..KEYS + 100).step_by(10) {
        let (keys, records) = world.count_round(TTL + minutes * MINUTE);
        collected += keys as u64;
        examined += records as u64;
        assert!(collected + 100 >= minutes, "{collected} keys after {minutes} minutes");
    }
    assert_eq!(collected, KEYS);
    assert!(examined <= u64::from(SCANS_PER_TTL) * KEYS, "{examined} records");
}

#[test]
fn rounds_examine_only_changes() {
    const KEYS: u64 = 3000;

    // The loaded keys are committed long ago, or expire in the distant future.
    for (garbage, time) in [(Garbage::Versions, 10), (EXPIRED, 1 << 40)] {
        let mut world = World::open(garbage, SimFs::new());
        for number in 0..KEYS {
            world.write(number * 1237 % KEYS, time, &put());
        }
        assert_eq!(world.count_round(20), (0, KEYS as usize));
        assert_eq!(world.count_round(21), (0, 0));
        assert!(world.marks.take_changes().is_empty(), "an idle round should write nothing");

        // Scattered overwrites are examined when they are new, and again when they are due.
        for number in [7, 900, 1800, 2999] {
            world.write(number, 50, &put());
        }
        world.manual.engine().compact().unwrap();
        assert!(matches!(world.count_round(30), (0, 4..=60)));
        assert_eq!(world.count_round(49), (0, 0));
        world.crash(&mut Rng::new(1));
        assert_eq!(world.count_round(49), (0, 0));
        assert!(matches!(world.count_round(50), (4, 4..=60)));

        world.checkpoint();
        world.crash(&mut Rng::new(1));
        assert_eq!(world.count_round(60), (0, 0));
    }
}
