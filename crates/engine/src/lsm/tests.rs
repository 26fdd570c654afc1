//! Tests for flushes and compactions. Most run without compaction threads, and execute each
//! compaction step explicitly.

mod cold;
mod corruption;
mod encrypted;
mod faults;
mod full_disk;
mod rate;
mod scale;
mod staging;
mod violations;

use std::{collections::BTreeMap, fs, ops::Range};

use runtime::Rng;
use testkit::eventually_blocking;

use super::{compactor::Step, *};
use crate::{
    Compression,
    contract::{disk::files, keys, pairs},
};

const CF: ColumnFamily = ColumnFamily::Default;
const VALUE_BYTES: usize = 1_000;
const PAIR_BYTES: u64 = VALUE_BYTES as u64 + 8;

/// The number of pairs in a full write buffer.
const FLUSH_PAIRS: u64 = 60;

fn options() -> Options {
    Options {
        memtable_bytes: 64 << 10,
        sst_bytes: 80 << 10,
        worker_threads: 0,
        // Many tests compare file sizes with the size of the data.
        compression: Compression::None,
        ..Options::default()
    }
}

fn key(number: u64) -> Bytes {
    number.to_be_bytes().to_vec().into()
}

fn range(numbers: Range<u64>) -> KeyRange {
    KeyRange::new(key(numbers.start), key(numbers.end))
}

/// An engine, and the pairs that it must hold.
struct Fixture {
    lsm: Lsm,
    dir: tempfile::TempDir,
    model: BTreeMap<Bytes, Bytes>,
    rng: Rng,
    /// The size of every SST that the engine has had, by ID.
    written: BTreeMap<u64, u64>,
}

impl Fixture {
    fn new(options: &Options) -> Fixture {
        Fixture::in_environment(&Environment::real(), options)
    }

    fn in_environment(env: &Environment, options: &Options) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let lsm = Lsm::open(env, dir.path(), options).unwrap();
        Fixture { lsm, dir, model: BTreeMap::new(), rng: Rng::new(1), written: BTreeMap::new() }
    }

    /// Returns an engine that holds the keys `0..count`, written in ascending order.
    fn loaded(count: u64) -> Fixture {
        let mut fixture = Fixture::new(&options());
        for start in (0..count).step_by(FLUSH_PAIRS as usize) {
            fixture.put(start..count.min(start + FLUSH_PAIRS));
            fixture.settle(Load::Busy);
        }
        fixture
    }

    fn reopen(self) -> Fixture {
        let options = self.lsm.core.files.options.clone();
        drop(self.lsm);
        Fixture { lsm: Lsm::open(&Environment::real(), self.dir.path(), &options).unwrap(), ..self }
    }

    /// Flushes a batch that deletes `deleted`, and then puts or deletes each key in `changes`.
    fn flush(&mut self, deleted: Option<KeyRange>, changes: BTreeMap<u64, bool>) {
        let mut batch = WriteBatch::new();
        if let Some(deleted) = deleted {
            self.model.retain(|key, _| !deleted.contains(key));
            batch.delete_range(CF, deleted);
        }
        for (number, is_put) in changes {
            if is_put {
                let value = Bytes::from(self.rng.u64().to_be_bytes().repeat(VALUE_BYTES / 8));
                self.model.insert(key(number), value.clone());
                batch.put(CF, key(number), value);
            } else {
                self.model.remove(&key(number));
                batch.delete(CF, key(number));
            }
        }
        self.lsm.write(batch).unwrap();
        self.record_tables();
    }

    fn put(&mut self, numbers: impl IntoIterator<Item = u64>) {
        self.flush(None, numbers.into_iter().map(|number| (number, true)).collect());
    }

    fn delete(&mut self, numbers: impl IntoIterator<Item = u64>) {
        self.flush(None, numbers.into_iter().map(|number| (number, false)).collect());
    }

    fn put_random(&mut self, keys: u64) {
        let numbers: Vec<u64> = (0..FLUSH_PAIRS).map(|_| self.rng.range(0..keys)).collect();
        self.put(numbers);
    }

    fn runs(&self) -> Runs {
        self.lsm.core.version()[CF as usize].clone()
    }

    fn record_tables(&mut self) {
        let runs = self.runs();
        self.written
            .extend(runs.slices().map(|slice| (slice.table.record.id, slice.table.file_bytes())));
    }

    fn written_bytes(&self) -> u64 {
        self.written.values().sum()
    }

    fn step(&mut self, load: Load) -> Step {
        let step = self.lsm.core.compact_each_cf(load).unwrap();
        self.record_tables();
        // Each call deletes a limited number of files.
        for _ in 0..4 {
            self.lsm.flush().unwrap();
        }
        step
    }

    /// Runs compactions until none is due.
    fn settle(&mut self, load: Load) {
        let steps = (0..10_000).take_while(|_| self.step(load) == Step::Done).count();
        assert!(steps < 10_000, "compactions must terminate");
    }

    /// Returns the size of the SST files, after checking that the engine reports the same size.
    fn disk_bytes(&self) -> u64 {
        let ssts = files(&self.dir.path().join("tables"));
        let bytes = ssts.iter().map(|path| fs::metadata(path).unwrap().len()).sum();
        assert_eq!(self.lsm.statistics().disk_bytes, bytes);
        bytes
    }

    fn space_amplification(&self) -> f64 {
        self.disk_bytes() as f64 / (self.model.len() as u64 * PAIR_BYTES) as f64
    }

    fn check(&mut self) {
        self.lsm.check_invariants().unwrap();
        let snapshot = self.lsm.snapshot().unwrap();
        let expected = || self.model.iter().map(|(key, value)| (key.to_vec(), value.to_vec()));
        assert!(pairs(&*snapshot, CF).into_iter().eq(expected()), "forward scan");
        let mut iter = snapshot.iter(CF, &KeyRange::all()).unwrap();
        let mut is_valid = iter.seek_to_last().unwrap();
        for (key, value) in expected().rev() {
            assert!(is_valid && iter.key() == key && iter.value() == value, "reverse scan");
            is_valid = iter.prev().unwrap();
        }
        assert!(!is_valid);
        for key in (0..100).map(|_| key(self.rng.range(0..2_000))) {
            assert_eq!(snapshot.get(CF, &key).unwrap().as_ref(), self.model.get(&key));
        }
    }

    /// Flushes a random mix of puts, deletes and a range deletion.
    fn flush_random(&mut self) {
        let start = self.rng.range(0..2_000);
        let width = [20, 100, 2_000][self.rng.range(0..3) as usize];
        let put_share = [0.0, 0.9, 1.0][self.rng.range(0..3) as usize];
        let changes = (0..self.rng.range(0..=FLUSH_PAIRS))
            .map(|_| ((start + self.rng.range(0..width)) % 2_000, self.rng.chance(put_share)))
            .collect();
        let start = self.rng.range(0..2_000);
        let deleted = self.rng.chance(0.3).then(|| range(start..start + self.rng.range(1..400)));
        // Without compaction threads, a flush that stalls would never resume.
        if self.runs().upper().len() > 8 {
            self.settle(Load::Quiet);
        }
        self.flush(deleted, changes);
    }
}

#[test]
fn random_flushes_and_steps_match_model() {
    for seed in 1..=3 {
        let mut fixture = Fixture::new(&options());
        fixture.rng = Rng::new(seed);
        for _ in 0..200 {
            match fixture.rng.range(0..20) {
                0..12 => fixture.flush_random(),
                12..16 => drop(fixture.step(Load::Busy)),
                16..19 => drop(fixture.step(Load::Quiet)),
                _ => fixture = fixture.reopen(),
            }
            fixture.check();
        }
    }
}

/// Commits flushes between the start and the commit of a step, as the drain thread does.
#[test]
fn step_keeps_concurrent_changes() {
    for seed in 1..=2 {
        let mut fixture = Fixture::new(&options());
        fixture.rng = Rng::new(seed);
        for _ in 0..60 {
            fixture.settle(Load::Busy);
            for _ in 0..2 {
                fixture.flush_random();
            }
            if fixture.runs().upper().len() > 5 {
                fixture.settle(Load::Quiet);
            }

            let core = fixture.lsm.core.clone();
            let version = core.begin_step(CF, &[]);
            let runs = version[CF as usize].all();
            let inputs = &runs[fixture.rng.range(0..runs.len() as u64) as usize..];
            let start = fixture.rng.range(0..2_000);
            let Some(span) = runs::span(inputs, &KeyRange::new(key(start), "")) else { continue };
            let merged = core.merge_start(CF, inputs, span, Purpose::Compaction).unwrap();

            // Delete part of the merged range, and fill the resulting gap in the bottom run.
            let refill = (start + 20..start + 30).map(|number| (number, true)).collect();
            fixture.flush(Some(range(start + 10..start + 40)), refill);
            fixture.flush_random();

            core.commit_step(CF, &[merged]).unwrap();
            fixture.check();
        }
    }
}

#[test]
fn ascending_streams_are_written_once() {
    let mut fixture = Fixture::new(&options());
    for round in 0..100 {
        // Two streams, each of which overlaps its previous flush by one key.
        let stream = |base: u64| base + round * 30..=base + round * 30 + 30;
        fixture.put(stream(0).chain(stream(1 << 32)));
        fixture.settle(Load::Busy);
    }
    fixture.check();
    let amplification =
        fixture.written_bytes() as f64 / (fixture.model.len() as u64 * PAIR_BYTES) as f64;
    assert!(amplification < 1.5, "{amplification}");
}

/// A scaled-down version of the storage benchmark.
#[test]
fn random_overwrites_have_bounded_write_and_space_amplification() {
    const KEYS: u64 = 8_000;
    const FLUSHES: u64 = 56;
    let mut fixture = Fixture::loaded(KEYS);
    let before = fixture.written_bytes();

    for _ in 0..FLUSHES {
        fixture.put_random(KEYS);
        fixture.settle(Load::Busy);
        assert!(fixture.runs().upper().len() <= 10);
        assert!(fixture.space_amplification() < 1.45, "{}", fixture.space_amplification());
    }

    fixture.settle(Load::Quiet);
    fixture.check();
    assert!(fixture.runs().upper().len() <= 4);

    let written =
        (fixture.written_bytes() - before) as f64 / (FLUSHES * FLUSH_PAIRS * PAIR_BYTES) as f64;
    let space = fixture.space_amplification();
    println!("write amplification {written:.2}, space amplification {space:.2}");
    assert!(written < 4.8 && space < 1.35, "{written} written, {space} stored");
}

#[test]
fn quiet_engine_merges_a_few_transactional_values_only_to_free_space() {
    let mut fixture = Fixture::new(&options());
    let mut record = WriteBatch::new();
    record.put(ColumnFamily::Write, key(0), key(0));
    fixture.lsm.write(record).unwrap();
    let version = |number: u64| (0..FLUSH_PAIRS / 2).map(move |row| 100 * row + number);

    for number in 0..7 {
        fixture.put(version(number));
        fixture.settle(Load::Quiet);
    }
    assert_eq!(fixture.runs().upper().len(), 6, "new versions replace nothing");

    fixture.put(version(0));
    fixture.settle(Load::Quiet);
    assert!(fixture.space_amplification() < 1.15, "{}", fixture.space_amplification());

    for number in 7..80 {
        fixture.put(version(number));
        fixture.settle(Load::Quiet);
        assert!(fixture.runs().upper().len() <= 10);
    }
    assert!(fixture.runs().bottom().known_bytes() > 30 * FLUSH_PAIRS * PAIR_BYTES);
    fixture.check();
}

#[test]
fn range_deletion_writes_nothing_and_frees_ssts_after_snapshots() {
    let mut fixture = Fixture::loaded(3_000);
    let written = fixture.written_bytes();
    let full = fixture.disk_bytes();
    let before = fixture.lsm.snapshot().unwrap();
    fixture.flush(Some(range(10..2_990)), BTreeMap::new());
    assert_eq!(fixture.written_bytes(), written);
    fixture.settle(Load::Quiet);
    assert!(full <= fixture.disk_bytes());
    assert_eq!(keys(&*before, CF, &KeyRange::all()).len(), 3_000);
    drop(before);
    fixture.settle(Load::Quiet);
    fixture.check();
    assert!(fixture.space_amplification() < 1.2, "{}", fixture.space_amplification());
}

#[test]
fn tombstones_free_space_without_further_writes() {
    let mut fixture = Fixture::loaded(6_000);
    let written = fixture.written_bytes();
    // Delete one range entirely and a fifth of another. The same flush has unrelated puts.
    let deleted = (1_000..1_500).chain((3_000..4_000).step_by(5)).map(|number| (number, false));
    fixture.flush(None, deleted.chain((5_900..5_930).map(|number| (number, true))).collect());
    // The tombstones must also be found after a restart.
    let mut fixture = fixture.reopen();
    fixture.settle(Load::Quiet);
    fixture.check();
    assert!(fixture.space_amplification() < 1.08, "{}", fixture.space_amplification());
    assert!(fixture.written_bytes() - written < 1_500 * PAIR_BYTES, "other ranges were rewritten");
}

#[test]
fn bounded_iterator_stops_at_tombstone_run_until_it_is_compacted() {
    let mut fixture = Fixture::loaded(1_500);
    fixture.delete(0..1_400);
    let first = |lsm: &Lsm| lsm.snapshot()?.iter_bounded(CF, &KeyRange::all())?.seek_to_first();
    assert!(matches!(first(&fixture.lsm), Err(Error::Interrupted)));
    fixture.settle(Load::Busy);
    assert!(first(&fixture.lsm).unwrap());
}

#[test]
fn tombstone_run_is_compacted_although_it_is_a_small_part_of_its_sst() {
    let mut fixture = Fixture::new(&Options { worker_threads: 0, ..Options::default() });
    let mut batch = WriteBatch::new();
    for number in 0..100_000 {
        batch.put(CF, key(number), "value");
    }
    fixture.lsm.write(batch).unwrap();
    fixture.lsm.compact().unwrap();

    fixture.delete(50_000..59_000);
    fixture.settle(Load::Quiet);
    let mut queue =
        fixture.lsm.snapshot().unwrap().iter_bounded(CF, &range(50_000..59_000)).unwrap();
    assert!(!queue.seek_to_first().unwrap());
}

#[test]
fn small_flushes_do_not_accumulate_files() {
    let mut fixture = Fixture::new(&options());
    for round in 0..200 {
        fixture.put(round * 3..round * 3 + 1 + round % 3);
        fixture.settle(Load::Busy);
    }
    fixture.check();
    let count = files(&fixture.dir.path().join("tables")).len();
    assert!(count < 40, "{count} files");
}

#[test]
fn compaction_needs_no_more_than_headroom() {
    let mut fixture = Fixture::loaded(3_000);
    for _ in 0..10 {
        fixture.put_random(3_000);
    }
    let limit = fixture.disk_bytes() + fixture.lsm.headroom();
    assert!(fixture.lsm.headroom() < fixture.disk_bytes() / 3);
    let mut steps = 0;
    while fixture.lsm.core.compact_each_cf(Load::Quiet).unwrap() == Step::Done {
        assert!(fixture.disk_bytes() <= limit);
        fixture.lsm.core.delete_replaced_files();
        steps += 1;
    }
    assert!(steps > 5);
}

#[test]
fn compactions_wait_for_space_without_blocking_flushes() {
    let options = Options { worker_threads: 1, sst_bytes: 1 << 20, ..options() };
    let mut fixture = Fixture::new(&options);
    fixture.lsm.core.space.compaction_reserve.store(u64::MAX, Ordering::Relaxed);
    for _ in 0..30 {
        fixture.put(0..600);
    }
    assert_eq!(fixture.runs().upper().len(), 29);
    assert!(matches!(fixture.lsm.compact(), Err(Error::DiskFull { .. })));
    fixture.lsm.core.space.compaction_reserve.store(0, Ordering::Relaxed);
    eventually_blocking(
        "compactions catch up",
        || fixture.runs().upper().len(),
        |runs| *runs <= 10,
    );
    fixture.check();
}

#[test]
fn full_disk_allows_compactions_that_write_little() {
    let mut fixture = Fixture::new(&Options { sst_bytes: 4 << 20, ..options() });
    for half in 0..2 {
        fixture.put(half * 4_000..(half + 1) * 4_000);
    }
    fixture.lsm.core.space.compaction_reserve.store(u64::MAX, Ordering::Relaxed);
    // The first partition stays half full, so its cleanup does not fit. The second is emptied.
    fixture.delete((0..4_000).step_by(2).chain(4_000..8_000));
    for _ in 0..20 {
        fixture.put([1]);
        fixture.settle(Load::Quiet);
    }
    assert_eq!(fixture.step(Load::Quiet), Step::NoSpace);
    assert!(fixture.disk_bytes() < 4_200 * PAIR_BYTES && fixture.runs().upper().len() < 8);
    fixture.lsm.core.space.compaction_reserve.store(0, Ordering::Relaxed);
    fixture.settle(Load::Quiet);
    assert!(fixture.space_amplification() < 1.1);
    fixture.check();
}

#[test]
fn flush_waits_for_one_step_per_excess_run() {
    let mut fixture = Fixture::loaded(3_000);
    while fixture.runs().upper().len() < 29 {
        fixture.put_random(3_000);
    }

    let core = &*fixture.lsm.core;
    let steps_before = core.compactor.steps(CF);
    std::thread::scope(|scope| {
        let flush = scope.spawn(|| {
            core.wait_at_run_limit().unwrap();
            (core.compactor.steps(CF), core.version()[CF as usize].upper().len())
        });

        // A stalled flush counts steps from its own start, so step until it resumes.
        while !flush.is_finished() {
            core.compact_each_cf(Load::Busy).unwrap();
        }

        let (steps, upper_runs) = flush.join().unwrap();
        assert!(steps_before < steps || upper_runs < 29, "the flush did not wait");
    });
}

/// Writes one pair with a value of `bytes` bytes, or deletes the key.
fn write_one(lsm: &Lsm, number: u64, bytes: Option<usize>) {
    let mut batch = WriteBatch::new();
    match bytes {
        Some(bytes) => batch.put(CF, key(number), vec![1; bytes]),
        None => batch.delete(CF, key(number)),
    }
    lsm.write(batch).unwrap();
}

#[test]
fn large_values_are_reclaimed_after_a_few_small_writes() {
    for replacement in [None, Some(10)] {
        // One partition with a thousand small values and five large ones.
        let mut fixture = Fixture::new(&Options { sst_bytes: 4 << 20, ..options() });
        let bytes = |number: u64| if number.is_multiple_of(200) { 500_000 } else { 100 };
        let mut pairs = (0..1_000).map(|number| (key(number), vec![1; bytes(number)].into()));
        fixture.lsm.load(CF, &mut pairs).unwrap();
        for number in (0..1_000).step_by(200) {
            write_one(&fixture.lsm, number, replacement);
            fixture.settle(Load::Quiet);
        }
        assert!(fixture.disk_bytes() < 200_000, "{}", fixture.disk_bytes());
    }
}

#[test]
fn deleting_small_keys_does_not_rewrite_large_neighbours() {
    let mut fixture = Fixture::new(&Options { sst_bytes: 4 << 20, ..options() });
    let mut pairs = (0..5).map(|number| (key(10 * number), vec![1; 500_000].into()));
    fixture.lsm.load(CF, &mut pairs).unwrap();
    for round in 0..40 {
        write_one(&fixture.lsm, 15, (round % 2 == 0).then_some(10));
        fixture.settle(Load::Quiet);
    }
    assert!(fixture.written_bytes() < 2_600_000, "{}", fixture.written_bytes());
}

#[test]
fn index_memory_is_bounded_after_the_limit_is_lowered() {
    let options = Options { cache_bytes: 0, ..options() };
    let mut fixture = Fixture::new(&options);
    fixture.put(0..10_000);
    let Fixture { lsm, dir, .. } = fixture;
    drop(lsm);

    let used_under = |index_bytes| {
        let options = Options { index_bytes, ..options.clone() };
        let lsm = Lsm::open(&Environment::real(), dir.path(), &options).unwrap();
        for number in (0..10_000).step_by(50) {
            assert!(lsm.snapshot().unwrap().get(CF, &key(number)).unwrap().is_some());
        }
        lsm.statistics().cache_bytes
    };
    assert!(used_under(1 << 30) > 40_000);
    assert!(used_under(8_000) <= 8_000);
}

#[test]
fn ssts_with_a_stale_key_are_rewritten_one_at_a_time() {
    let mut fixture = Fixture::new(&options());
    fixture.put(0..1_000);
    fixture.put_random(1_000);
    let tables = |fixture: &Fixture| fixture.lsm.statistics().tables.unwrap()[CF as usize];
    let before = tables(&fixture);

    drop(fixture.lsm);
    let [[_, keyring, _], _] = encryption::testing::rotations();
    let clock = Arc::new(runtime::sim::SimClock::new(Duration::ZERO));
    let env = Environment { clock: clock.clone(), ..Environment::real() };
    fixture.lsm = Lsm::open(&env, fixture.dir.path(), &Options { keyring, ..options() }).unwrap();

    for remaining in (0..before.ssts).rev() {
        fixture.settle(Load::Quiet);
        assert_eq!(tables(&fixture).stale_key_ssts, remaining);
        fixture.check();
        clock.advance(Duration::from_secs(1));
    }
    fixture.reopen().check();
}

#[test]
fn step_with_several_threads_merges_several_ssts() {
    let mut fixture = Fixture::loaded(3_000);
    fixture.put_random(3_000);
    let core = fixture.lsm.core.clone();
    let mut job = planner::Job::all_runs(&fixture.runs(), &KeyRange::all()).unwrap();

    let merged = core
        .merge_step(CF, std::slice::from_mut(&mut job), step::Width { parts: 4, threads: 2 }, &[])
        .unwrap();
    fixture.flush(Some(range(50..150)), BTreeMap::new());
    core.commit_step(CF, &merged).unwrap();

    assert_eq!(merged.len(), 4);
    assert!(range(300..500).contains(&job.range.start), "{job:?}");
    fixture.check();
}

#[test]
fn wide_steps_clean_up_scattered_ranges_together() {
    let steps_with = |worker_threads| {
        let mut fixture = Fixture::loaded(6_000);
        drop(fixture.lsm);
        let env = Environment { has_threads: false, ..Environment::real() };
        fixture.lsm =
            Lsm::open(&env, fixture.dir.path(), &Options { worker_threads, ..options() }).unwrap();

        fixture.delete((0..6_000).filter(|number| number % 300 < 40));
        fixture.settle(Load::Quiet);
        fixture.check();
        assert!(fixture.space_amplification() < 1.1, "{}", fixture.space_amplification());
        fixture.lsm.core.compactor.steps(CF)
    };
    assert!(steps_with(17) < steps_with(1) / 2);
}

#[test]
fn orphans_are_deleted() {
    let fixture = Fixture::loaded(10);
    let orphan = fixture.dir.path().join("tables/default/999");
    fs::write(&orphan, "partial").unwrap();
    let mut fixture = fixture.reopen();
    assert!(!orphan.exists());
    fixture.check();
}

#[test]
fn orphans_survive_until_the_caller_has_evidence() {
    let options = Options { keeps_orphans: true, ..options() };
    let mut fixture = Fixture::new(&options);
    fixture.put(0..10);
    let next = fixture.lsm.core.files.next_number();
    let orphans = Vec::from_iter((next..next + 9).map(|id| fixture.lsm.core.files.path(CF, id)));
    for orphan in &orphans {
        fs::write(orphan, "newer data").unwrap();
    }

    let mut fixture = fixture.reopen();
    fixture.put(10..20);
    assert!(orphans.iter().all(|orphan| fs::read(orphan).unwrap() == b"newer data"));
    fixture.lsm.delete_orphans().unwrap();
    assert!(orphans.iter().all(|orphan| !orphan.exists()));
}

#[test]
fn files_of_other_engines_are_set_aside() {
    let mut fixture = Fixture::new(&options());
    let path = |fixture: &Fixture, id| fixture.lsm.core.files.path(CF, id);
    let count_kept = |fixture: &Fixture| {
        let all = files(fixture.lsm.core.files.table_dir(CF));
        all.iter().filter(|path| fs::read(path).unwrap() == b"theirs").count()
    };

    // They have the names of future SSTs.
    for id in 1..10 {
        fs::write(path(&fixture, id), "theirs").unwrap();
    }
    fixture.put(0..10);
    assert_eq!(count_kept(&fixture), 9);

    // One replaces an open SST, which is then deleted.
    let sst = fixture.runs().slices().next().unwrap().table.path().to_owned();
    assert!(fixture.lsm.check_files().is_empty());
    fs::remove_file(&sst).unwrap();
    fs::write(&sst, "theirs").unwrap();
    assert!(matches!(fixture.lsm.check_files()[..], [(_, Err(_))]));
    fixture.lsm.delete_range(CF, &KeyRange::all()).unwrap();
    fixture.model.clear();
    fixture.lsm.delete_replaced_files();
    assert!(!sst.exists());
    assert_eq!(count_kept(&fixture), 10);

    // Their manifest has been displaced.
    fs::write(fixture.dir.path().join("MANIFEST.displaced"), "").unwrap();
    assert_eq!(count_kept(&fixture.reopen()), 10);
}

#[test]
fn missing_manifest_is_corruption() {
    let Fixture { lsm, dir, .. } = Fixture::loaded(10);
    drop(lsm);
    let manifest = dir.path().join("MANIFEST");
    fs::remove_file(&manifest).unwrap();
    let error = Lsm::open(&Environment::real(), dir.path(), &options()).unwrap_err();
    assert!(matches!(&error, Error::Corrupt { path, .. } if *path == manifest), "{error}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn open_ssts_stay_within_their_limit() {
    let mut fixture = Fixture::new(&Options { open_files: 32, ..options() });
    for table in 0..100 {
        fixture.put(table * 10..(table + 1) * 10);
    }
    fixture.check();

    let tables_dir = fixture.dir.path().canonicalize().unwrap().join("tables");
    let descriptors = fs::read_dir("/proc/self/fd").unwrap();
    let paths = descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    let open = paths.filter(|path| path.starts_with(&tables_dir)).count();
    assert_eq!(files(&tables_dir).len(), 100);
    assert!(open <= 32, "{open} SSTs are open");
}

#[test]
fn wide_flush_does_not_load_the_summaries_that_it_spans() {
    let mut fixture = Fixture::loaded(3_000).reopen();
    fixture.delete([1, 2_998]);
    fixture.settle(Load::Busy);

    let loaded = fixture.lsm.core.files.caches.summaries.statistics().misses;
    assert!(fixture.runs().slices().count() >= 30 && loaded <= 5, "{loaded} summaries were loaded");
}

#[test]
fn panic_in_a_compaction_poisons_the_engine() {
    let mut fixture = Fixture::new(&Options { worker_threads: 1, ..options() });
    fixture.lsm.on_compaction(Box::new(|| panic!("injected")));
    fixture.put(0..FLUSH_PAIRS);
    fixture.delete(0..FLUSH_PAIRS);

    let check = || fixture.lsm.check_poison();
    let error = eventually_blocking("the engine fails", check, Result::is_err).unwrap_err();
    assert!(error.to_string().ends_with("compaction thread panicked: injected"), "{error}");
}

#[test]
fn statistics_count_runs_and_distinct_ssts() {
    let mut fixture = Fixture::new(&options());
    let tables = |fixture: &Fixture| fixture.lsm.statistics().tables.unwrap()[CF as usize];
    assert_eq!(tables(&fixture), TableStatistics::default());

    // The range deletion splits both SSTs into two slices.
    fixture.put(0..30);
    fixture.put(0..30);
    fixture.flush(Some(range(10..20)), BTreeMap::new());
    let found = tables(&fixture);
    assert_eq!((found.runs, found.ssts), (2, 2));
    assert_eq!((found.data_bytes, found.file_bytes), (60 * PAIR_BYTES, fixture.disk_bytes()));

    fixture.lsm.compact().unwrap();
    let found = tables(&fixture);
    assert_eq!((found.runs, found.ssts, found.pending_bytes), (1, 1, 0));
}

#[test]
fn postponed_compactions_run_if_urgent_or_later() {
    let clock = Arc::new(runtime::sim::SimClock::new(Duration::ZERO));
    let env = Environment { clock: clock.clone(), ..Environment::real() };
    let mut fixture = Fixture::loaded(600);
    drop(fixture.lsm);
    fixture.lsm = Lsm::open(&env, fixture.dir.path(), &options()).unwrap();

    fixture.lsm.postpone_compactions();
    for _ in 0..8 {
        fixture.put_random(600);
    }
    assert_eq!(fixture.step(Load::Quiet), Step::NothingDue);

    fixture.put_random(600);
    fixture.settle(Load::Quiet);
    assert!(fixture.runs().upper().len() <= 8);

    fixture.delete(0..500);
    fixture.settle(Load::Quiet);
    clock.advance(Duration::from_secs(3));
    assert_eq!(fixture.step(Load::Quiet), Step::Done);
}
