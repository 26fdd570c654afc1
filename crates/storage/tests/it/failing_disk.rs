//! Injects a single fsync failure anywhere in a store's engine, Raft log or snapshot files. The
//! failure is followed by a power loss, or by a restart and then a power loss. Every acknowledged
//! write must survive.

use std::{fs::File, path::Path};

use runtime::testing::FailingDisk;

use crate::support::{Store, bytes};

/// The test injects a failure at every `STEP`-th fsync, with a separate run for each failure.
const STEP: usize = 4;

/// The maximum number of writes between restarts.
const WRITES: u32 = 20;

/// Writes until a write fails or `WRITES` writes have succeeded, and flushes the engine to SSTs
/// periodically. Returns the number of acknowledged writes, including the `acknowledged` earlier
/// writes.
fn write(store: &Store, acknowledged: u32) -> u32 {
    let context = store.context(b"");
    for number in acknowledged..acknowledged + WRITES {
        let key = bytes(&format!("{number:04}"));
        let value = bytes(&number.to_string());
        if store.storage.raw_put(&context, "", key, value, 0).wait().is_err()
            || (number % 8 == 7 && store.engine.flush().is_err())
        {
            return number;
        }
    }
    acknowledged + WRITES
}

fn check(dir: &Path, acknowledged: u32, case: &str) -> Store {
    let store = Store::open_on_disk(dir).unwrap_or_else(|error| panic!("{case}: {error}"));
    for number in 0..acknowledged {
        let found = store.get(&format!("{number:04}"));
        assert_eq!(found, Some(bytes(&number.to_string())), "{case}: write {number}");
    }
    store
}

/// Runs one case, in which the first `successes` fsyncs succeed and the next fsync fails. Returns
/// whether the run reached the failing fsync.
fn run_case(successes: u64) -> bool {
    let scratch = tempfile::tempdir().unwrap();
    let [live, after_failure, after_restart] =
        ["live", "at-once", "after"].map(|name| scratch.path().join(name));
    for subdir in ["engine", "raft", "snapshots"] {
        std::fs::create_dir_all(live.join(subdir)).unwrap();
    }
    let disk = FailingDisk::new(&live).unwrap();
    // A real store fsyncs these directories when it creates its data directory.
    File::open(&live).unwrap().sync_all().unwrap();

    disk.fail_sync(successes);
    let first = Store::open_on_disk(&live);
    let acknowledged = first.as_ref().map_or(0, |store| write(store, 0));
    let has_failed = disk.has_failed();
    disk.kill();
    if let Ok(store) = first {
        store.storage.shutdown();
    }
    let case = format!("after {successes} fsyncs");
    disk.cut_power(&after_failure).unwrap();
    drop(check(&after_failure, acknowledged, &format!("{case} and a power loss")));

    disk.restart();
    let store = check(&live, acknowledged, &format!("{case} and a restart"));
    let acknowledged = write(&store, acknowledged);
    disk.cut_power(&after_restart).unwrap();
    drop(store);
    check(&after_restart, acknowledged, &format!("{case}, a restart and a power loss"));
    has_failed
}

#[test]
fn fsync_failure_loses_no_acknowledged_write() {
    let failed = (0..).step_by(STEP).take_while(|&syncs| run_case(syncs)).count();
    println!("injected {failed} fsync failures");
    assert!(failed > 10, "expected more than 10 injected failures, got {failed}");
}
