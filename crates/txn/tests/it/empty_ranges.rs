//! Tests scans that skip runs of deleted or expired keys.

use std::sync::Arc;

use engine::{ColumnFamily, Engine, MemoryEngine, Meter, Snapshot, WriteBatch};
use runtime::Rng;
use txn::{CursorOptions, EmptyRanges, Error, Isolation, Key, Read, ScanOptions, Write, WriteKind};
use types::{Bytes, Deadline, KeyRange, TimeStamp};

#[derive(Default)]
struct Store {
    engine: MemoryEngine,
    ranges: EmptyRanges,
    batch: WriteBatch,
}

impl Store {
    fn add(&mut self, number: u64, kind: WriteKind, ms: u64) {
        self.add_until(number, kind, ms, None);
    }

    fn add_until(&mut self, number: u64, kind: WriteKind, ms: u64, deadline_ms: Option<u64>) {
        let mut write = Write::new(kind, at(ms));
        if kind == WriteKind::Put {
            write.short_value = Some(ms.to_string().into());
            write.deadline = deadline_ms.map(|ms| Deadline::at_unix_ms(ms).unwrap());
        }
        let key = Key::new(name(number)).at(at(ms));
        self.ranges.before_put(&key, &write.encode());
        self.batch.put(ColumnFamily::Write, key, write.encode());
    }

    fn write(&mut self) {
        self.engine.write(std::mem::take(&mut self.batch)).unwrap();
        self.ranges.finish_batch();
    }

    fn view(&self) -> (u64, Arc<dyn Snapshot>) {
        (self.ranges.batches(), self.engine.snapshot().unwrap())
    }
}

fn name(number: u64) -> Bytes {
    format!("job/{number:05}").into()
}

fn at(ms: u64) -> TimeStamp {
    TimeStamp::compose(ms, 0)
}

#[test]
fn taking_a_job_does_not_step_over_finished_jobs() {
    for reverse in [false, true] {
        let job = |nth: u64| if reverse { 5000 - nth } else { nth };
        let mut store = Store::default();
        for nth in 0..2000 {
            store.add(job(nth), WriteKind::Put, 1);
        }

        // The first job never finishes, and the applier is never idle.
        for nth in 1..2000 {
            store.write();
            let (batches, snapshot) = store.view();
            store.add(job(nth), WriteKind::Delete, 10 * nth + 5);

            let read = Read { hints: Some(store.ranges.hints(batches)), ..Read::at(at(10 * nth)) };
            let snapshot = Meter::bounded(200, |_| true).wrap(snapshot);
            let options = ScanOptions { reverse, ..ScanOptions::limit(2) };
            let found = read.scan(&*snapshot, &KeyRange::all(), &options).unwrap();
            assert_eq!(found[1].as_ref().unwrap().key, name(job(nth)));
        }
    }
}

/// Each round ends 300 scattered keys. Three keys exist throughout.
#[test]
fn listing_pays_only_for_the_keys_since_the_last_one() {
    let ends: [fn(&mut Store, u64, u64); 3] = [
        |store, key, ms| store.add(key, WriteKind::Delete, ms),
        |store, key, ms| {
            store.add(key, WriteKind::Put, ms - 2);
            store.add(key, WriteKind::Delete, ms);
        },
        |store, key, ms| store.add_until(key, WriteKind::Put, ms - 2, Some(ms)),
    ];
    for (end, reverse) in ends.into_iter().flat_map(|end| [(end, false), (end, true)]) {
        let mut store = Store::default();
        let mut scattered = (0..).map(|nth| nth * 7919 % 99_991);
        for key in scattered.by_ref().take(3) {
            store.add(key, WriteKind::Put, 1);
        }

        for round in 1..=30 {
            for key in scattered.by_ref().take(300) {
                end(&mut store, key, 500 * round);
            }
            store.write();

            let (batches, snapshot) = store.view();
            let read =
                Read { hints: Some(store.ranges.hints(batches)), ..Read::at(at(500 * round)) };
            let meter = Meter::bounded(u64::MAX, |_| true);
            let options = ScanOptions { reverse, ..ScanOptions::limit(10) };
            let found = read.scan(&*meter.wrap(snapshot), &KeyRange::all(), &options).unwrap();
            assert_eq!(found.len(), 3);
            assert!(round <= 2 || meter.versions() < 300, "round {round}: {}", meter.versions());
        }
    }
}

#[test]
fn skipped_deletion_counts_as_newer_data() {
    let mut store = mostly_deleted();
    let has_met_newer_data = |store: &Store, ms| {
        let (batches, snapshot) = store.view();
        let read = Read { hints: Some(store.ranges.hints(batches)), ..Read::at(at(ms)) };
        let mut cursor =
            read.cursor(&*snapshot, &KeyRange::all(), CursorOptions::default()).unwrap();
        while cursor.next().unwrap().is_some() {}
        cursor.has_met_newer_data()
    };
    assert!(!has_met_newer_data(&store, 5));

    store.add(500, WriteKind::Delete, 9);
    store.write();
    assert!(has_met_newer_data(&store, 5));
    assert!(!has_met_newer_data(&store, 9));
}

/// Records arrive at any timestamp, as from late commits and ingests, and also during scans. A scan
/// may have an older snapshot than the one before it.
/// In every second run, half of the deletes are puts that expire.
#[test]
fn hints_never_change_a_result() {
    use WriteKind::*;

    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let mut store = Store::default();
        let mut views = vec![store.view()];
        for now in (1..400).map(|step| 5000 + 100 * step) {
            let kind = [Put, Delete, Delete, Delete, Lock, Rollback][rng.range(0..6) as usize];
            let expires = seed % 2 == 1 && kind == Delete && rng.chance(0.5);
            let deadline_ms = expires.then(|| now - 3000 + rng.range(0..4000));
            let kind = if expires { Put } else { kind };
            // Only a put or a delete can replace another one.
            let ms =
                (now - rng.range(0..3000)) / 2 * 2 + u64::from(matches!(kind, Lock | Rollback));
            store.add_until(rng.range(0..16), kind, ms, deadline_ms);
            if rng.chance(0.5) {
                store.write();
            }
            if rng.chance(0.7) {
                views.push(store.view());
            }
            let view = &views[views.len().saturating_sub(1 + rng.range(0..3) as usize)];

            let start = rng.range(0..8);
            let range = KeyRange::new(name(start), name(start + rng.range(1..16)));
            let limit = rng.range(1..5) as usize;
            let options = ScanOptions { reverse: rng.chance(0.5), ..ScanOptions::limit(limit) };
            let ts = if rng.chance(0.3) { TimeStamp::MAX } else { at(now - rng.range(0..3000)) };
            let isolation =
                if rng.chance(0.2) { Isolation::ReadCommittedCheckTs } else { Isolation::Snapshot };
            let plain = Read { isolation, ..Read::at(ts) };
            let hinted = Read { hints: Some(store.ranges.hints(view.0)), ..plain };
            let scan = |read: Read<'_>| read.scan(&*view.1, &range, &options);
            match scan(hinted) {
                Err(Error::NeedsTimestamp) => assert!(seed % 2 == 1 && ts == TimeStamp::MAX),
                found => assert_eq!(found.unwrap(), scan(plain).unwrap(), "seed {seed} at {now}"),
            }
        }
    }
}

#[test]
fn scans_skip_known_runs_of_expired_keys() {
    for reverse in [false, true] {
        let mut store = Store::default();
        for nth in 0..3000 {
            store.add_until(nth, WriteKind::Put, 1, (nth != 1500).then_some(5));
        }
        store.write();

        let (batches, snapshot) = store.view();
        let scan = |ms, steps| {
            let read = Read { hints: Some(store.ranges.hints(batches)), ..Read::at(at(ms)) };
            let snapshot = Meter::bounded(steps, |_| true).wrap(snapshot.clone());
            let options = ScanOptions { reverse, ..ScanOptions::limit(5000) };
            read.scan(&*snapshot, &KeyRange::all(), &options).unwrap().len()
        };
        assert_eq!([scan(5, 100_000), scan(6, 200), scan(4, 100_000)], [1, 1, 3000]);
    }
}

/// Returns a store in which only every 1,000th of 3,001 keys exists.
fn mostly_deleted() -> Store {
    let mut store = Store::default();
    for nth in 0..=3000 {
        store.add(nth, if nth % 1000 == 0 { WriteKind::Put } else { WriteKind::Delete }, 1);
    }
    store.write();
    store
}

#[test]
fn interrupted_scans_at_the_highest_timestamp_get_further_each_time() {
    let store = mostly_deleted();
    let (batches, snapshot) = store.view();
    let read = Read { hints: Some(store.ranges.hints(batches)), ..Read::at(TimeStamp::MAX) };
    let scan = |_| {
        let snapshot = Meter::bounded(500, |_| true).wrap(snapshot.clone());
        read.scan(&*snapshot, &KeyRange::all(), &ScanOptions::limit(10)).ok()
    };
    assert_eq!(scan(0), None);
    assert_eq!((1..20).find_map(scan).unwrap().len(), 4);
}

#[test]
fn pages_that_end_among_deleted_keys_return_each_pair_once() {
    for (reverse, has_hints, limit) in [(false, false, 10), (false, true, 1000), (true, true, 10)] {
        let store = mostly_deleted();
        let (batches, snapshot) = store.view();
        let read =
            Read { hints: has_hints.then(|| store.ranges.hints(batches)), ..Read::at(at(5)) };
        let options = ScanOptions { reverse, ..ScanOptions::limit(limit) };

        let mut range = KeyRange::all();
        let mut found = Vec::new();
        loop {
            let snapshot = Meter::bounded(700, |_| true).wrap(snapshot.clone());
            let page = read.scan_page(&*snapshot, &range, &options, Some(&|| true)).unwrap();
            found.extend(page.found);
            match page.resume_key {
                Some(key) if reverse => range.end = types::key::successor(&key),
                Some(key) => range.start = key,
                None => break,
            }
        }
        assert_eq!(found, read.scan(&*snapshot, &KeyRange::all(), &options).unwrap());
    }
}
