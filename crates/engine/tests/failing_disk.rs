//! Injects a single fsync failure at each step of an engine's workload, and then kills the
//! simulated process. The kill is followed by a power failure, or by a restart and then a power
//! failure. Every write that the engine reported as durable must survive.
//!
//! This is a separate test binary because it overrides libc functions.
#![cfg(all(target_os = "linux", any(feature = "fjall", feature = "rocksdb")))]
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::{
    fs::{self, File},
    path::Path,
    sync::Arc,
};

use engine::{
    ColumnFamily, Engine, Kind, Options, Result,
    contract::disk::{count_numbered, write_numbered},
};
use runtime::testing::FailingDisk;
use types::{Bytes, KeyRange};

runtime::intercept_disk_io!();

type Open = fn(&Path) -> Result<Arc<dyn Engine>>;

/// A workload, and the ways to open its directory after a crash.
#[derive(Clone, Copy)]
struct Scenario {
    /// Prepares the directory before any failure is injected. Returns the number of batches.
    prepare: fn(&Path) -> u32,
    /// Opens the engine for the workload, and after the restart.
    open: Open,
    /// Opens the engine after a power failure.
    open_after_power_failure: Open,
    /// The workload. Whenever the engine acknowledges batches as durable, it must store the total
    /// number of durable batches in its `&mut u32` argument.
    work: fn(&dyn Engine, &mut u32) -> Result<()>,
    /// The number of fsync calls between the failure points of consecutive runs.
    step: usize,
}

impl Scenario {
    fn new(open: Open, work: fn(&dyn Engine, &mut u32) -> Result<()>) -> Scenario {
        Scenario { prepare: |_| 0, open, open_after_power_failure: open, work, step: 1 }
    }

    /// Runs the workload with an fsync failure injected after `successes` successful fsyncs.
    /// Returns true if the injected failure occurred.
    fn run(self, successes: u64) -> bool {
        let scratch = tempfile::tempdir().unwrap();
        let [live, crash_before_restart, crash_after_restart] =
            ["live", "at-once", "after"].map(|name| scratch.path().join(name));
        let dir = live.join("engine");
        fs::create_dir_all(&dir).unwrap();
        let disk = FailingDisk::new(&live).unwrap();
        // Fsync the parent of the engine directory. The engine leaves it to its caller to make that
        // directory entry durable.
        File::open(&live).unwrap().sync_all().unwrap();

        let mut durable = (self.prepare)(&dir);
        disk.fail_sync(successes);
        let first = (self.open)(&dir);
        if let Ok(engine) = &first {
            // Ignore the injected error. The workload stops at the error, and `durable` then holds
            // the number of batches that were acknowledged before it.
            drop((self.work)(&**engine, &mut durable));
        }
        let has_failed = disk.has_failed();
        disk.kill();
        drop(first);

        let recover = |open: Open, dir: &Path, when: &str| {
            let case = format!("after {successes} syncs and {when}");
            let engine =
                open(&dir.join("engine")).unwrap_or_else(|error| panic!("{case}: {error}"));
            check_and_remove_bulk_keys(&*engine);
            let found = count_numbered(&*engine).unwrap();
            assert!(durable <= found, "{case}: recovered {found} of {durable} batches");
            (engine, found)
        };
        disk.cut_power(&crash_before_restart).unwrap();
        drop(recover(self.open_after_power_failure, &crash_before_restart, "a power failure"));

        disk.restart();
        let (engine, found) = recover(self.open, &live, "a restart");
        write_numbered(&*engine, found).unwrap();
        engine.sync().unwrap();
        // Close the engine first, so that no background thread changes the disk during the copy.
        drop(engine);
        disk.cut_power(&crash_after_restart).unwrap();
        let when = "a restart and a power failure";
        assert_eq!(recover(self.open_after_power_failure, &crash_after_restart, when).1, found + 1);
        has_failed
    }

    fn check(self) {
        let failed = (0..).step_by(self.step).take_while(|syncs| self.run(*syncs)).count();
        println!("injected {failed} fsync failures");
        assert!(failed > 10, "only {failed} fsync failures were injected");
    }
}

/// Writes twelve batches with syncs and flushes, and then compacts them.
fn flush_and_compact(engine: &dyn Engine, durable: &mut u32) -> Result<()> {
    for number in *durable..12 {
        write_numbered(engine, number)?;
        match number % 4 {
            1 => engine.sync()?,
            3 => engine.flush()?,
            _ => continue,
        }
        *durable = number + 1;
    }
    engine.compact()
}

/// The number of pairs in a bulk load. Together they are large enough to be ingested as SSTs.
const BULK_PAIRS: u16 = 300;

fn bulk_key(number: u16) -> Bytes {
    [&b"x"[..], &number.to_be_bytes()].concat().into()
}

fn bulk_value(number: u16) -> Bytes {
    number.to_be_bytes().repeat(4 << 10).into()
}

/// Ingests the bulk keys, deletes all but ten of them with one record, and compacts the rest.
fn ingest_and_delete(engine: &dyn Engine, durable: &mut u32) -> Result<()> {
    write_numbered(engine, 0)?;
    let mut pairs = (0..BULK_PAIRS).map(|number| (bulk_key(number), bulk_value(number)));
    engine.load(ColumnFamily::Default, &mut pairs)?;
    engine.delete_range(ColumnFamily::Default, &KeyRange::new(bulk_key(10), ""))?;
    write_numbered(engine, 1)?;
    engine.sync()?;
    *durable = 2;
    engine.compact()
}

/// Checks that the bulk keys are in a state that `ingest_and_delete` went through, and that the
/// numbered batches are in the same state. Then deletes the bulk keys.
fn check_and_remove_bulk_keys(engine: &dyn Engine) {
    let snapshot = engine.snapshot().unwrap();
    let range = KeyRange::new("x", "");
    let mut iter = snapshot.iter(ColumnFamily::Default, &range).unwrap();
    let mut count = 0;
    let mut is_valid = iter.seek_to_first().unwrap();
    while is_valid {
        assert!(iter.key() == bulk_key(count) && iter.value() == bulk_value(count));
        count += 1;
        is_valid = iter.next().unwrap();
    }
    engine.delete_range(ColumnFamily::Default, &range).unwrap();
    let batches = count_numbered(engine).unwrap();
    assert!(matches!((count, batches), (0, _) | (BULK_PAIRS, 1) | (10, 1..)), "{count}, {batches}");
}

#[cfg(feature = "fjall")]
mod lsm {
    use engine::contract::OldRelease;

    use super::*;

    /// Opens the engine with small SSTs, so that a compaction takes several steps.
    fn open(dir: &Path) -> Result<Arc<dyn Engine>> {
        engine::open(Kind::Lsm, dir, &Options { sst_bytes: 2 << 10, ..Options::default() })
    }

    fn open_for_load(dir: &Path) -> Result<Arc<dyn Engine>> {
        engine::open(Kind::Lsm, dir, &Options { sst_bytes: 1 << 20, ..Options::default() })
    }

    fn open_old(dir: &Path) -> Result<Arc<dyn Engine>> {
        Ok(Arc::new(OldRelease::open(dir)?))
    }

    /// Has an earlier release write four batches to SSTs, and four more to its journal.
    fn write_old_directory(dir: &Path) -> u32 {
        let old = OldRelease::open(dir).unwrap();
        for number in 0..4 {
            write_numbered(&old, number).unwrap();
        }
        old.flush().unwrap();
        for number in 4..8 {
            write_numbered(&old, number).unwrap();
        }
        old.sync().unwrap();
        8
    }

    #[test]
    fn flush_and_compaction_survive_crash() {
        Scenario::new(open, flush_and_compact).check();
    }

    #[test]
    fn ingestion_and_range_deletion_survive_crash() {
        Scenario::new(open_for_load, ingest_and_delete).check();
    }

    #[test]
    fn migration_survives_crash() {
        let finalize = |engine: &dyn Engine, durable: &mut u32| {
            engine.finalize_upgrade(engine::Format::NEWEST)?;
            write_numbered(engine, *durable)?;
            engine.sync().map(|()| *durable += 1)
        };
        Scenario { prepare: write_old_directory, ..Scenario::new(open, finalize) }.check();
    }

    #[test]
    fn earlier_release_opens_directory_after_crash() {
        let scenario = Scenario::new(open, flush_and_compact);
        Scenario { prepare: write_old_directory, open_after_power_failure: open_old, ..scenario }
            .check();
    }
}

#[cfg(feature = "rocksdb")]
#[test]
fn rocksdb_survives_crash() {
    let open: Open = |dir| engine::open(Kind::RocksDb, dir, &Options::default());
    Scenario { step: 3, ..Scenario::new(open, flush_and_compact) }.check();
}

#[cfg(feature = "rocksdb")]
#[test]
fn rocksdb_ingestion_survives_crash() {
    let open: Open = |dir| engine::open(Kind::RocksDb, dir, &Options::default());
    Scenario::new(open, ingest_and_delete).check();
}
