//! Tests that the engine's I/O follows the work that it does, not the data that it holds.

use std::io;

use runtime::{
    File, Fs,
    sim::{SimClock, SimFs},
};

use super::*;
use crate::{ManualEngine, Work, versioned};

const WRITE: ColumnFamily = ColumnFamily::Write;

/// A file system that counts I/O and has an open-file limit.
#[derive(Debug, Default)]
struct CountingFs {
    fs: SimFs,
    /// Each open file holds a clone.
    counts: Arc<Counts>,
    open_files_max: Option<usize>,
}

#[derive(Debug, Default)]
struct Counts {
    reads: AtomicU64,
    written_bytes: AtomicU64,
    /// The reads that a miss of the page cache has started.
    unpaced_reads: AtomicU64,
}

#[derive(Debug)]
struct CountingFile(Arc<dyn File>, Arc<Counts>);

impl CountingFs {
    fn take_reads(&self) -> u64 {
        self.counts.reads.swap(0, Ordering::Relaxed)
    }
}

impl Fs for CountingFs {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        const EMFILE: i32 = 24;
        if self.open_files_max.is_some_and(|max| Arc::strong_count(&self.counts) > max) {
            return Err(io::Error::from_raw_os_error(EMFILE));
        }
        Ok(Arc::new(CountingFile(self.fs.open(path)?, self.counts.clone())))
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.fs.create_dir_all(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.fs.exists(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.fs.list(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.fs.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.fs.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.fs.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>> {
        self.fs.lock(path)
    }
}

impl File for CountingFile {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.1.reads.fetch_add(1, Ordering::Relaxed);
        self.0.read_exact_at(bytes, offset)
    }

    fn read_cached(&self, _: &mut [u8], _: u64) -> runtime::fs::Cached {
        self.1.unpaced_reads.fetch_add(1, Ordering::Relaxed);
        runtime::fs::Cached::Unknown
    }

    fn miss_starts_read(&self) -> bool {
        true
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.1.written_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.0.write_all_at(bytes, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }
}

fn open(fs: &Arc<CountingFs>, sst_bytes: u64) -> ManualEngine {
    let options =
        Options { sst_bytes, block_bytes: 256, cache_bytes: 0, row_cache_bytes: 0, ..options() };
    let clock = Arc::new(SimClock::new(Duration::ZERO));
    ManualEngine::open(fs.clone(), clock, Path::new("/engine"), &options).unwrap()
}

/// Flushes one version of each key to a new run.
fn flush_versions(engine: &dyn Engine, numbers: impl IntoIterator<Item = u64>, version: u64) {
    let mut batch = WriteBatch::new();
    for number in numbers {
        batch.put(WRITE, versioned(&key(number), version), vec![7; 100]);
    }
    engine.write(batch).unwrap();
    engine.sync().unwrap();
}

#[test]
fn background_reads_skip_a_probe_that_starts_disk_io() {
    let fs = Arc::new(CountingFs::default());
    let manual = open(&fs, 1 << 20);
    let engine = manual.engine();
    flush_versions(&*engine, 0..100, 1);
    let scan = || {
        let mut iter = engine.snapshot().unwrap().iter(ColumnFamily::Write, &KeyRange::all());
        assert!(iter.as_mut().unwrap().seek_to_first().unwrap());
        fs.counts.unpaced_reads.swap(0, Ordering::Relaxed)
    };

    assert_eq!(runtime::blocking::in_background(scan), 0);
    assert!(scan() > 0, "requests should probe while memory suffices");
}

#[test]
fn startup_and_commits_do_not_grow_with_the_ssts() {
    let fs = Arc::default();
    flush_versions(&*open(&fs, 256).engine(), 0..10_000, 9);
    fs.take_reads();
    let engine = open(&fs, 256).engine();
    assert_eq!(fs.take_reads(), 2, "the manifest and its checkpoint");
    assert_eq!(engine.statistics().tables.unwrap()[WRITE as usize].ssts, 2_000);

    // A complete manifest has 260 KB.
    fs.counts.written_bytes.store(0, Ordering::Relaxed);
    for number in 10_000..10_200 {
        flush_versions(&*engine, [number], 9);
    }
    let per_commit = fs.counts.written_bytes.load(Ordering::Relaxed) / 200;
    assert!(per_commit < 12_000, "{per_commit}");

    drop(engine);
    let snapshot = open(&fs, 256).engine().snapshot().unwrap();
    assert_eq!(keys(&*snapshot, WRITE, &KeyRange::all()).len(), 10_200);
    let names = format!("{:?}", fs.list(Path::new("/engine")).unwrap());
    assert_eq!(names.matches("MANIFEST-").count(), 1, "{names}");
}

#[test]
fn newest_version_of_a_missing_key_reads_no_data_block() {
    let engine = open(&Arc::default(), 1 << 20).engine();
    for run in 0..4 {
        flush_versions(&*engine, (run..5_000).step_by(5), 9);
    }
    let snapshot = engine.snapshot().unwrap();
    let before = engine.statistics().block_cache.misses;
    for number in (4..5_000).step_by(5) {
        assert_eq!(snapshot.newest(&key(number)).unwrap(), None);
    }
    let blocks = engine.statistics().block_cache.misses - before;
    assert!(blocks < 100, "1,000 lookups in 4 runs read {blocks} blocks");
}

#[test]
fn changes_are_found_without_reading_other_blocks() {
    let fs = Arc::default();
    let engine = open(&fs, 256 << 10).engine();
    flush_versions(&*engine, 0..20_000, 9);
    let sequence = engine.snapshot().unwrap().sequence();
    flush_versions(&*engine, [5, 12_345], 8);
    engine.compact().unwrap();
    drop(engine);

    let snapshot = open(&fs, 256 << 10).engine().snapshot().unwrap();
    fs.take_reads();
    let changed = |since| keys(&*snapshot.since(since).unwrap(), WRITE, &KeyRange::all());
    assert_eq!(changed(sequence), [5, 12_345].map(|number| versioned(&key(number), 8)));
    assert_eq!(fs.take_reads(), 8, "a footer, two indexes and a data block per change");
    assert_eq!((changed(snapshot.sequence()).len(), fs.take_reads()), (0, 0));
}

#[test]
fn sequence_waits_for_a_bulk_load_in_flight() {
    let fixture = Fixture::new(&options());
    let lsm = &fixture.lsm;
    let mut sequence = 0;
    let mut loaded = std::iter::once_with(|| {
        write_one(lsm, 1, Some(1));
        sequence = lsm.snapshot().unwrap().sequence();
        (key(2), Bytes::new())
    });
    lsm.load(CF, &mut loaded).unwrap();

    let changes = lsm.snapshot().unwrap().since(sequence).unwrap();
    assert_eq!(keys(&*changes, CF, &range(2..3)), [key(2)]);
}

#[test]
fn engine_closes_ssts_when_the_process_runs_out_of_descriptors() {
    let fs = Arc::new(CountingFs { open_files_max: Some(6), ..CountingFs::default() });
    let engine = open(&fs, 256).engine();
    for version in 1..=3 {
        flush_versions(&*engine, 0..200, version);
        let found = keys(&*engine.snapshot().unwrap(), WRITE, &KeyRange::all());
        assert_eq!(found.len() as u64, 200 * version);
    }
    engine.compact().unwrap();
}

#[test]
fn newest_matches_a_scan_between_all_steps() {
    let manual = open(&Arc::default(), 2 << 10);
    let engine = manual.engine();
    let mut rng = Rng::new(1);
    // Short keys are prefixes of longer ones.
    let random_key = |rng: &mut Rng| vec![rng.range(0..3) as u8; rng.range(1..4) as usize];

    for round in 0..5_000 {
        let key = random_key(&mut rng);
        let stored = versioned(&key, rng.range(0..60));
        let mut batch = WriteBatch::new();
        match rng.range(0..100) {
            0..2 => batch.delete_range(WRITE, KeyRange::new(key, stored)),
            2..40 => batch.delete(WRITE, stored),
            _ => batch.put(WRITE, stored, format!("{round:300}")),
        }
        engine.write(batch).unwrap();
        if let Some(work) =
            [Work::Flush, Work::Compact, Work::DeleteFiles].get(rng.range(0..20) as usize)
        {
            manual.step(*work).unwrap();
        }

        let key = random_key(&mut rng);
        let snapshot = engine.snapshot().unwrap();
        let scanned = crate::newest::find(&key, |cf, range| snapshot.iter(cf, range));
        assert_eq!(snapshot.newest(&key).unwrap(), scanned.unwrap(), "round {round}");
    }
}

#[test]
fn scans_use_the_spare_row_cache_and_leave_the_working_set() {
    let options = Options {
        cache_bytes: 256 << 10,
        row_cache_bytes: 2 << 20,
        index_bytes: 512 << 10,
        ..Options::default()
    };
    let fs = Arc::<CountingFs>::default();
    let clock = Arc::new(SimClock::new(Duration::ZERO));
    let engine = ManualEngine::open(fs, clock, Path::new("/engine"), &options).unwrap().engine();
    flush_versions(&*engine, 0..100_000, 9);

    let snapshot = engine.snapshot().unwrap();
    let misses = |numbers: Range<u64>| {
        let before = engine.statistics().block_cache.misses;
        assert_eq!(keys(&*snapshot, WRITE, &range(numbers.clone())).len(), numbers.count());
        engine.statistics().block_cache.misses - before
    };
    assert!(misses(0..10_000) > 0);
    assert_eq!(misses(0..10_000), 0, "a table that fits should be read once");
    misses(10_000..100_000);
    assert_eq!(misses(0..10_000), 0, "a large scan should not evict it");

    // Point reads take the memory back.
    for number in 0..100_000 {
        snapshot.newest(&key(number)).unwrap();
    }
    let bytes = engine.statistics().cache_bytes;
    assert!(bytes < options.cache_bytes + options.row_cache_bytes + options.index_bytes, "{bytes}");
}

#[test]
fn blocks_of_replaced_ssts_leave_the_cache() {
    let mut fixture = Fixture::loaded(1_000);
    fixture.check();
    let before = fixture.lsm.statistics().cache_bytes;
    assert!(before > 1_000 * PAIR_BYTES);

    fixture.flush(Some(KeyRange::all()), BTreeMap::new());
    while fixture.lsm.core.delete_replaced_files() {}
    assert!(fixture.lsm.statistics().cache_bytes < before / 10);
}
