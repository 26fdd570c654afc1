//! Injects a single fsync failure at each step of an engine's workload, and then kills the
//! simulated process. The kill is followed by a power failure, or by a restart and then a power
//! failure. Every write that the engine reported as durable must survive.
//!
//! This is a separate test binary because it overrides libc functions.
#![cfg(target_os = "linux")]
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

/// A workload, and the way to open its directory.
#[derive(Clone, Copy)]
struct Scenario {
    open: Open,
    /// The workload. Whenever the engine acknowledges batches as durable, it must store the total
    /// number of durable batches in its `&mut u32` argument.
    work: fn(&dyn Engine, &mut u32) -> Result<()>,
}

impl Scenario {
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

        let mut durable = 0;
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

        let recover = |dir: &Path, when: &str| {
            let case = format!("after {successes} syncs and {when}");
            let engine =
                (self.open)(&dir.join("engine")).unwrap_or_else(|error| panic!("{case}: {error}"));
            check_and_remove_bulk_keys(&*engine);
            let found = count_numbered(&*engine).unwrap();
            assert!(durable <= found, "{case}: recovered {found} of {durable} batches");
            (engine, found)
        };
        disk.cut_power(&crash_before_restart).unwrap();
        drop(recover(&crash_before_restart, "a power failure"));

        disk.restart();
        let (engine, found) = recover(&live, "a restart");
        write_numbered(&*engine, found).unwrap();
        engine.sync().unwrap();
        // Close the engine first, so that no background thread changes the disk during the copy.
        drop(engine);
        disk.cut_power(&crash_after_restart).unwrap();
        let when = "a restart and a power failure";
        assert_eq!(recover(&crash_after_restart, when).1, found + 1);
        has_failed
    }

    fn check(self) {
        let failed = (0..).take_while(|syncs| self.run(*syncs)).count();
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

#[test]
fn flush_and_compaction_survive_crash() {
    // With small SSTs, a compaction takes several steps.
    let open: Open =
        |dir| engine::open(Kind::Lsm, dir, &Options { sst_bytes: 2 << 10, ..Options::default() });
    Scenario { open, work: flush_and_compact }.check();
}

#[test]
fn ingestion_and_range_deletion_survive_crash() {
    let open: Open =
        |dir| engine::open(Kind::Lsm, dir, &Options { sst_bytes: 1 << 20, ..Options::default() });
    Scenario { open, work: ingest_and_delete }.check();
}
