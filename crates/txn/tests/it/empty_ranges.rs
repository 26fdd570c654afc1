//! Tests scans that skip runs of deleted or expired keys.

use std::sync::Arc;

use engine::{ColumnFamily, Engine, MemoryEngine, Meter, Snapshot, WriteBatch};
use runtime::Rng;
use txn::{EmptyRanges, Error, Key, Read, ScanOptions, Write, WriteKind};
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
        self.ranges.before_put(&key);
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

/// Records arrive at any timestamp, as from late commits and ingests, and also during scans.
/// In every second run, half of the deletes are puts that expire.
#[test]
fn hints_never_change_a_result() {
    use WriteKind::*;

    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let mut store = Store::default();
        let mut view = store.view();
        for now in (1..400).map(|step| 5000 + 100 * step) {
            let kind = [Put, Delete, Delete, Delete, Lock, Rollback][rng.range(0..6) as usize];
            let expires = seed % 2 == 1 && kind == Delete && rng.chance(0.5);
            let deadline_ms = expires.then(|| now - 3000 + rng.range(0..4000));
            let kind = if expires { Put } else { kind };
            store.add_until(rng.range(0..16), kind, now - rng.range(0..3000), deadline_ms);
            if rng.chance(0.5) {
                store.write();
            }
            if rng.chance(0.7) {
                view = store.view();
            }

            let start = rng.range(0..8);
            let range = KeyRange::new(name(start), name(start + rng.range(1..16)));
            let limit = rng.range(1..5) as usize;
            let options = ScanOptions { reverse: rng.chance(0.5), ..ScanOptions::limit(limit) };
            let ts = if rng.chance(0.3) { TimeStamp::MAX } else { at(now - rng.range(0..3000)) };
            let plain = Read::at(ts);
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
