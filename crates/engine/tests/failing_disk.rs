//! Injects a single fsync failure at various points in an engine's workload. The failure is
//! followed by a power failure, or by a restart and then a power failure. Every write that the
//! engine reported as durable must survive.
//!
//! This is a separate test binary because it overrides libc functions.
#![cfg(any(feature = "fjall", feature = "rocksdb"))]
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::{
    fs::{self, File},
    path::Path,
    sync::Arc,
};

use engine::{
    Engine, Kind, Options, Result,
    contract::disk::{count_numbered, write_numbered},
};
use runtime::testing::FailingDisk;

runtime::intercept_disk_io!();

/// The number of fsync calls between the failure points of consecutive test runs. Each run fails
/// one fsync, and the next run injects its failure `STEP` calls later.
const STEP: usize = 3;

fn open(kind: Kind, dir: &Path) -> Result<Arc<dyn Engine>> {
    engine::open(kind, dir, &Options::default())
}

/// Runs `work` with an fsync failure injected after `successes` successful fsyncs, then kills the
/// simulated process. Checks that no durable batch is lost in two scenarios: an immediate power
/// failure, and a restart followed by a power failure. Returns true if the injected failure
/// occurred.
///
/// Whenever the engine acknowledges batches as durable, `work` must store the total number of
/// durable batches in its `&mut u32` argument.
fn run_with_fsync_failure(
    kind: Kind,
    successes: u64,
    work: impl FnOnce(&dyn Engine, &mut u32) -> Result<()>,
) -> bool {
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
    let first = open(kind, &dir);
    if let Ok(engine) = &first {
        // Ignore the injected error. The workload stops at the error, and `durable` then holds the
        // number of batches that were acknowledged before it.
        drop(work(&**engine, &mut durable));
    }
    let has_failed = disk.has_failed();
    disk.kill();
    drop(first);

    let case = format!("{kind}, after {successes} syncs");
    let open = |dir: &Path, when: &str| {
        let engine = open(kind, &dir.join("engine"));
        let engine = engine.unwrap_or_else(|error| panic!("{case}, {when}: {error}"));
        let found = count_numbered(&*engine).unwrap();
        assert!(
            durable <= found,
            "{case}, {when}: recovered {found} batches, expected at least {durable}"
        );
        (engine, found)
    };
    disk.cut_power(&crash_before_restart).unwrap();
    drop(open(&crash_before_restart, "after a power failure"));

    disk.restart();
    let (engine, found) = open(&live, "after a restart");
    write_numbered(&*engine, found).unwrap();
    engine.sync().unwrap();
    disk.cut_power(&crash_after_restart).unwrap();
    drop(engine);
    assert_eq!(
        open(&crash_after_restart, "after a restart and a power failure").1,
        found + 1,
        "{case}"
    );
    has_failed
}

/// Runs a workload that includes syncs, flushes and a compaction.
fn workload(engine: &dyn Engine, durable: &mut u32) -> Result<()> {
    for number in 0..12 {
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

fn check_fsync_failures(kind: Kind) {
    let (mut failed, mut losses) = (0, 0);
    for syncs in (0..).step_by(STEP) {
        // Continue after a failing case, so that every case prints its error.
        match std::panic::catch_unwind(|| run_with_fsync_failure(kind, syncs, workload)) {
            Ok(false) => break,
            Ok(true) => {}
            Err(_) => losses += 1,
        }
        assert!(losses < 20);
        failed += 1;
    }
    println!("injected {failed} fsync failures into {kind}");
    assert!(10 < failed, "only {failed} fsync failures were injected");
    assert_eq!(losses, 0);
}

#[cfg(feature = "fjall")]
#[test]
fn fjall_never_hides_fsync_failure() {
    check_fsync_failures(Kind::Fjall);
}

#[cfg(feature = "rocksdb")]
#[test]
fn rocksdb_never_hides_fsync_failure() {
    check_fsync_failures(Kind::RocksDb);
}
