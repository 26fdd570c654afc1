//! Interrupts the migration of each sample at each of its changes, and then runs it again.

use std::{fs, path::Path};

use runtime::testing::FailingDisk;

use crate::{
    faulty_fs::{Change, Fault, FaultyFs},
    samples::OUTDATED,
    store::Store,
};

/// Calls `interrupt` with a copy of each sample, for each change of its migration that `is_chosen`.
/// The migration must then complete in each directory that `interrupt` returns.
fn check(is_chosen: fn(Change) -> bool, interrupt: fn(Store, usize) -> Vec<Store>) {
    for (sample, dir, _) in OUTDATED {
        let original = Store::sample(sample, dir);
        let uninterrupted = original.copy();
        let fs = FaultyFs::default();
        uninterrupted.migrate_on(&fs).unwrap();
        let expected = uninterrupted.digest().unwrap();

        let changes = fs.changes.lock().clone();
        assert!(changes.len() > 10, "{sample}");
        for successes in (0..changes.len()).filter(|at| is_chosen(changes[*at])) {
            for store in interrupt(original.copy(), successes) {
                let case = format!("{sample} after {successes} changes");
                check_resumed(&store, expected, &case);
            }
        }
    }
}

fn check_resumed(store: &Store, expected: u64, case: &str) {
    let found = store.digest().unwrap_or_else(|error| panic!("{case}: {error}"));
    assert_eq!(found, expected, "{case}");
    assert!(store.format() >= 4, "{case}");
}

fn fail(store: &Store, fault: Fault, successes: usize, has_syncs: bool) {
    let fs = FaultyFs { fault: Some((fault, successes)), has_syncs, ..FaultyFs::default() };
    store.migrate_on(&fs).unwrap_err();
}

#[test]
fn kill_loses_nothing() {
    check(
        |_| true,
        |store, successes| {
            fail(&store, Fault::Kill, successes, false);
            vec![store]
        },
    );
}

#[test]
fn full_disk_loses_nothing() {
    check(
        |change| change != Change::Removal,
        |store, successes| {
            fail(&store, Fault::FullDisk, successes, false);
            vec![store]
        },
    );
}

/// The durable state only changes at an fsync.
#[test]
fn power_failure_loses_nothing() {
    check(
        |change| change == Change::Sync,
        |store, successes| {
            let disk = FailingDisk::new(store.path()).unwrap();
            sync_tree(store.path());
            fail(&store, Fault::Kill, successes, true);

            let synced = store.sibling();
            disk.cut_power(synced.path()).unwrap();

            // The file system may also have made all deletions durable, and nothing else.
            let pruned = synced.copy();
            for path in pruned.files() {
                let live = store.path().join(path.strip_prefix(pruned.path()).unwrap());
                if path.exists() && !live.exists() {
                    fs::remove_file(path).unwrap();
                }
            }
            vec![synced, pruned]
        },
    );
}

#[test]
fn completed_migration_is_durable() {
    for (sample, dir, _) in OUTDATED {
        let store = Store::sample(sample, dir);
        let expected = store.copy().digest().unwrap();
        let disk = FailingDisk::new(store.path()).unwrap();
        sync_tree(store.path());
        store.migrate_on(&FaultyFs { has_syncs: true, ..FaultyFs::default() }).unwrap();

        let synced = store.sibling();
        disk.cut_power(synced.path()).unwrap();
        let manifest = |store: &Store| fs::read(store.engine_path("MANIFEST")).unwrap();
        assert_eq!(
            (synced.format(), manifest(&synced)),
            (store.format(), manifest(&store)),
            "{sample}"
        );
        check_resumed(&synced, expected, sample);
    }
}

pub(crate) fn sync_tree(path: &Path) {
    if path.is_symlink() {
        return;
    }
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            sync_tree(&entry.unwrap().path());
        }
    }
    fs::File::open(path).unwrap().sync_all().unwrap();
}
