//! Tests that split and merge regions underneath a database. `tests/it/db.rs` has the tests that
//! need only the public API.

mod backups;
mod scan_costs;
mod short_runs;

use std::{
    collections::BTreeMap,
    ops::Bound::{self, Excluded, Included, Unbounded},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
};

use raftstore::store::RequestKind;
use runtime::Rng;
use tempfile::TempDir;
use types::ApiMode;

pub(super) use self::scan_costs::count_pairs;
use super::*;

type Model = BTreeMap<Bytes, Bytes>;
type Bounds = (Bound<Bytes>, Bound<Bytes>);

fn open(dir: &TempDir, api: ApiMode) -> Db {
    Db::builder().configure(|config| config.storage.api = api).open(dir).unwrap()
}

/// Starts splits and merges without waiting for them, and counts those that it sees complete.
#[derive(Default)]
struct Churn {
    regions: usize,
    splits: usize,
    merges: usize,
}

impl Churn {
    fn step(&mut self, db: &Db, rng: &mut Rng) {
        let storage = db.store.with_storage(|storage| Ok(storage.clone())).unwrap();
        let regions = storage.regions();
        if self.regions != 0 {
            self.splits += usize::from(self.regions < regions.len());
            self.merges += usize::from(regions.len() < self.regions);
        }
        self.regions = regions.len();

        let at = pick(rng, regions.len());
        let kind = match regions.get(at + 1) {
            Some(source) if regions.len() > 3 && pick(rng, 3) == 0 => {
                RequestKind::Merge { source: source.clone() }
            }
            _ => RequestKind::SplitHalf,
        };
        storage.raft().admin(regions[at].id, regions[at].epoch, kind);
    }

    fn is_enough(&self) -> bool {
        self.splits >= 4 && self.merges >= 2
    }
}

fn pick(rng: &mut Rng, count: usize) -> usize {
    rng.range(0..count as u64) as usize
}

/// Generates keys that are often prefixes of each other, and that contain the extreme bytes.
struct Generator {
    rng: Rng,
    api: ApiMode,
}

impl Generator {
    fn key(&mut self) -> Bytes {
        let mut key = if self.api == ApiMode::V2 { b"r\0\0\0".to_vec() } else { Vec::new() };
        for _ in 0..=pick(&mut self.rng, 4) {
            key.push([0, 1, b'a', 254, 255][pick(&mut self.rng, 5)]);
        }
        key.into()
    }

    fn change(&mut self) -> (Bytes, Option<Bytes>) {
        let value = self.rng.u64().to_be_bytes()[..pick(&mut self.rng, 9)].to_vec();
        (self.key(), (pick(&mut self.rng, 4) > 0).then(|| value.into()))
    }

    fn bounds(&mut self) -> Bounds {
        let mut keys = [self.key(), self.key()];
        keys.sort();
        keys.map(|key| match pick(&mut self.rng, 5) {
            0 => Unbounded,
            1 | 2 => Included(key),
            _ => Excluded(key),
        })
        .into()
    }

    /// Returns a range for a deletion, which in API mode v2 must start in a keyspace.
    fn deleted_range(&mut self) -> KeyRange {
        let start = self.key();
        match pick(&mut self.rng, 8) {
            0 => (start..).into(),
            1 => (start.clone()..=self.key().max(start)).into(),
            _ => KeyRange::prefix(start),
        }
    }

    /// Consumes `iter` from random ends, and compares it with the pairs that `is_wanted` selects.
    fn check(&mut self, mut iter: Iter, model: &Model, is_wanted: impl Fn(&Bytes) -> bool) {
        let mut expected = model.clone().into_iter().filter(|(key, _)| is_wanted(key));
        let backwards = pick(&mut self.rng, 3);
        loop {
            let (found, expected) = if pick(&mut self.rng, 2) < backwards {
                (iter.next_back(), expected.next_back())
            } else {
                (iter.next(), expected.next())
            };
            assert_eq!(found.transpose().unwrap(), expected);
            if expected.is_none() {
                return assert!(iter.next().is_none() && iter.next_back().is_none());
            }
        }
    }
}

fn within(bounds: &Bounds) -> impl Fn(&Bytes) -> bool {
    |key| std::ops::RangeBounds::contains(bounds, key)
}

fn apply(model: &mut Model, (key, value): (Bytes, Option<Bytes>)) {
    match value {
        Some(value) => model.insert(key, value),
        None => model.remove(&key),
    };
}

/// Runs one random operation on both the database and the model.
fn step(db: &Db, model: &mut Model, random: &mut Generator) {
    match pick(&mut random.rng, 16) {
        0..3 => {
            let (key, value) = random.change();
            match value.clone() {
                Some(value) => db.put(key.clone(), value).unwrap(),
                None => db.delete(key.clone()).unwrap(),
            }
            apply(model, (key, value));
        }
        3..7 => {
            let mut batch = db.batch();
            for _ in 0..pick(&mut random.rng, 60) {
                if pick(&mut random.rng, 60) == 0 {
                    let range = random.deleted_range();
                    batch.delete_range(&range).unwrap();
                    model.retain(|key, _| !range.contains(key));
                }
                let (key, value) = random.change();
                match value.clone() {
                    Some(value) => batch.put(key.clone(), value).unwrap(),
                    None => batch.delete(key.clone()).unwrap(),
                }
                apply(model, (key, value));
            }
            batch.commit().unwrap();
        }
        7..10 => {
            let mut txn = db.begin().unwrap();
            let mut written = model.clone();
            let mut iterators = Vec::new();
            for _ in 0..pick(&mut random.rng, 40) {
                match pick(&mut random.rng, 20) {
                    0 => {
                        let range = random.deleted_range();
                        txn.delete_range(&range).unwrap();
                        written.retain(|key, _| !range.contains(key));
                    }
                    1 => iterators.push((txn.iter().unwrap(), written.clone())),
                    2 => random.check(txn.iter().unwrap(), &written, |_| true),
                    3..6 => {
                        let Some((first, _)) = written.pop_first() else { continue };
                        assert_eq!(txn.iter().unwrap().next().unwrap().unwrap().0, first);
                        txn.delete(first).unwrap();
                    }
                    6..8 => {
                        let Some((last, _)) = written.pop_last() else { continue };
                        assert_eq!(txn.iter().unwrap().next_back().unwrap().unwrap().0, last);
                        txn.delete(last).unwrap();
                    }
                    _ => {}
                }

                let (key, value) = random.change();
                assert_eq!(txn.get(&key).unwrap().as_ref(), written.get(&key));
                match value.clone() {
                    Some(value) => txn.put(key.clone(), value).unwrap(),
                    None => txn.delete(key.clone()).unwrap(),
                }
                apply(&mut written, (key, value));
            }

            for (iter, earlier) in iterators {
                random.check(iter, &earlier, |_| true);
            }
            assert_eq!(txn.count(..).unwrap(), written.len() as u64);
            let bounds = random.bounds();
            let prefix = random.key();
            random.check(txn.range(bounds.clone()).unwrap(), &written, within(&bounds));
            random.check(txn.prefix(&prefix).unwrap(), &written, |key| key.starts_with(&prefix));

            if pick(&mut random.rng, 4) > 0 {
                txn.commit().unwrap();
                *model = written;
            }
        }
        10 => {
            let (start, end) = (random.key(), random.key());
            assert_eq!(db.delete_range(start.clone(), end.clone()).is_ok(), start < end);
            model.retain(|key, _| *key < start || end <= *key);
        }
        11 => {
            let (key, new) = random.change();
            let previous = model.get(&key).cloned();
            let expected = previous.clone().filter(|_| pick(&mut random.rng, 2) == 0);
            let swapped = db.compare_and_swap(key.clone(), expected.clone(), new.clone()).unwrap();
            assert_eq!(swapped, (expected == previous, Previous(previous)));
            if swapped.0 {
                apply(model, (key, new));
            }
        }
        12 => {
            let start = random.key();
            let end = random.key();
            let limit = pick(&mut random.rng, 50);
            let expected = model.clone().into_iter().filter(|(key, _)| start <= key && *key < end);
            let expected: Vec<_> = expected.take(limit).collect();
            assert_eq!(db.scan(start, end, limit).unwrap(), expected);
        }
        13 => {
            let prefix = random.key();
            assert_eq!(db.get(&prefix).unwrap().as_ref(), model.get(&prefix));
            random.check(db.prefix(&prefix).unwrap(), model, |key| key.starts_with(&prefix));
        }
        _ => {
            let bounds = random.bounds();
            random.check(db.range(bounds.clone()).unwrap(), model, within(&bounds));
            let count = model.keys().filter(|key| within(&bounds)(key)).count();
            assert_eq!(db.count(bounds).unwrap(), count as u64);
        }
    }
}

#[test]
fn database_matches_a_btree_map_while_regions_split_and_merge() {
    for (seed, api) in [(1, ApiMode::V1), (2, ApiMode::V1Ttl), (3, ApiMode::V2)] {
        let dir = TempDir::new().unwrap();
        let db = open(&dir, api);
        let mut model = Model::new();
        let mut churn = Churn::default();
        let mut random = Generator { rng: Rng::new(seed), api };
        let mut readers = Vec::new();

        // Keep snapshots and iterators open while later steps change the data and the regions.
        for number in 0.. {
            assert!(number < 20_000, "{} splits and {} merges", churn.splits, churn.merges);
            if number >= 200 && churn.is_enough() {
                break;
            }
            step(&db, &mut model, &mut random);
            if number % 4 == 0 {
                churn.step(&db, &mut random.rng);
            }
            if number % 50 == 25 {
                let mut iter = db.iter().unwrap();
                let first = iter.next().transpose().unwrap().map(|(key, _)| key);
                readers.push((db.snapshot().unwrap(), iter, first, model.clone()));
            }
        }

        for (snapshot, iter, first, model) in readers {
            random.check(snapshot.iter().unwrap(), &model, |_| true);
            random.check(iter, &model, |key| Some(key) != first.as_ref());
        }

        db.close().unwrap();
        random.check(open(&dir, api).iter().unwrap(), &model, |_| true);
    }
}

#[test]
fn directory_can_be_reopened_while_background_work_was_in_flight() {
    let dir = TempDir::new().unwrap();
    let mut churn = Churn::default();
    let mut rng = Rng::new(1);
    for number in 0..10 {
        let db = open(&dir, ApiMode::V1);
        for key in 0..10 {
            db.put(format!("{key}/{number}"), "").unwrap();
            churn.step(&db, &mut rng);
        }
        assert_eq!(db.iter().unwrap().count(), 10 * (number + 1));
    }
}

#[test]
fn readers_never_see_a_part_of_a_write_while_regions_split_and_merge() {
    const ACCOUNTS: usize = 40;
    const RANGE_KEYS: usize = 200;
    let number = |value: Bytes| i64::from_be_bytes(value[..].try_into().unwrap());
    let account = |at: usize| format!("{at:02}");
    let dir = TempDir::new().unwrap();
    let db = open(&dir, ApiMode::V1);
    let set_epoch = |epoch: i64| {
        let mut batch = db.batch();
        for at in 0..ACCOUNTS {
            batch.put(format!("{at:02}/epoch"), epoch.to_be_bytes()).unwrap();
        }
        batch.commit().unwrap();
    };
    set_epoch(0);
    let is_done = AtomicBool::new(false);
    let transfers = AtomicUsize::new(0);
    let is_running = || !is_done.load(Ordering::Relaxed);

    /// Stops the other threads even if the test panics.
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    thread::scope(|scope| {
        // Three threads transfer money, one rewrites all epochs, and one fills and deletes a range.
        for seed in 0..3 {
            let db = &db;
            let transfers = &transfers;
            let is_done = &is_done;
            scope.spawn(move || {
                let _stop = Stop(is_done);
                let mut rng = Rng::new(seed);
                while is_running() {
                    let keys = [(); 2].map(|()| account(pick(&mut rng, ACCOUNTS)));
                    db.transaction(|txn| {
                        for (key, amount) in keys.clone().into_iter().zip([-5, 5]) {
                            let balance = txn.get(&key)?.map_or(0, number) + amount;
                            txn.put(key, balance.to_be_bytes())?;
                        }
                        Ok(())
                    })
                    .unwrap();
                    transfers.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        scope.spawn(|| {
            let _stop = Stop(&is_done);
            for epoch in (1..).take_while(|_| is_running()) {
                set_epoch(epoch);
            }
        });
        scope.spawn(|| {
            let _stop = Stop(&is_done);
            while is_running() {
                let mut batch = db.batch();
                for at in 0..RANGE_KEYS {
                    batch.put(format!("range/{at}"), "").unwrap();
                }
                batch.commit().unwrap();
                db.transaction(|txn| {
                    txn.delete_range("range/"..)?;
                    txn.put("range/0", "replaced")?;
                    txn.put("range/99", "replaced")
                })
                .unwrap();
                db.delete_range("range/", "").unwrap();
            }
        });

        // This thread splits and merges regions, and checks that it sees only complete writes.
        let _stop = Stop(&is_done);
        let mut churn = Churn::default();
        let mut rng = Rng::new(9);
        let mut next_step = 0;
        while is_running() && !(churn.is_enough() && next_step >= 200) {
            assert!(next_step < 50_000, "{} splits and {} merges", churn.splits, churn.merges);
            if next_step <= transfers.load(Ordering::Relaxed) {
                next_step += 8;
                churn.step(&db, &mut rng);
            }

            let pairs = db.range(.."range/").unwrap().map(Result::unwrap);
            let (epochs, balances): (Vec<_>, Vec<_>) = pairs.partition(|(key, _)| key.len() > 2);
            assert_eq!(balances.into_iter().map(|(_, value)| number(value)).sum::<i64>(), 0);
            assert!(epochs.iter().all(|(_, epoch)| *epoch == epochs[0].1), "{epochs:?}");
            for _ in 0..50 {
                let snapshot = db.snapshot().unwrap();
                assert_eq!(snapshot.get("range/0").unwrap(), snapshot.get("range/99").unwrap());
            }

            // Two separate reads must not go back in time either.
            for keys in [["00/epoch", "39/epoch"], ["39/epoch", "00/epoch"]] {
                let [earlier, later] = keys.map(|key| db.get(key).unwrap().map(number));
                assert!(earlier <= later);
            }
        }
    });
}

#[test]
fn no_background_task_keeps_the_engine_open_after_a_shutdown() {
    let dir = TempDir::new().unwrap();
    let mut db = open(&dir, ApiMode::V1);
    db.put("key", "value").unwrap();

    let (server, background) = db.server.take().unwrap();
    db.store.close();
    background.run(server.shutdown(limits::DRAIN_TIMEOUT)).unwrap();

    assert!(open(&dir, ApiMode::V1).get("key").unwrap().is_some());
    drop(background);
}
