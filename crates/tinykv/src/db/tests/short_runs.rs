//! Tests that a database keeps its disk in order although no run lasts until a timer fires.

use std::{fs, path::PathBuf};

use super::*;

const MIB: u64 = 1 << 20;

fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

fn size(dir: &Path, part: &str) -> u64 {
    let files = files(&dir.join("store-1").join(part));
    files.iter().map(|path| path.metadata().unwrap().len()).sum()
}

/// Writes 2 MiB that do not compress, under keys that start with `prefix`.
fn write(db: &Db, prefix: u64, ttl_s: u64) {
    let mut rng = Rng::new(prefix);
    let mut batch = db.batch();
    for key in 0..256 {
        let value = Vec::from_iter((0..1024).flat_map(|_| rng.u64().to_le_bytes()));
        batch.put_with_ttl(format!("{prefix}/{key}"), value, ttl_s).unwrap();
    }
    batch.commit().unwrap();
}

/// Opens and closes the database until its SSTs are small. Each run does a limited amount of work.
fn reopen_until_empty(dir: &TempDir, api: ApiMode) {
    let reopen = || {
        open(dir, api).close().unwrap();
        size(dir.path(), "engine/tables")
    };
    testkit::eventually_blocking("the space is reclaimed", reopen, |bytes| *bytes < MIB);
}

#[test]
fn log_stays_small() {
    let dir = TempDir::new().unwrap();
    for run in 0..8 {
        let db = open(&dir, ApiMode::V1);
        write(&db, run, 0);
        db.close().unwrap();
        assert!(size(dir.path(), "raft") <= 4 * MIB, "run {run}");
    }
    assert_eq!(open(&dir, ApiMode::V1).iter().unwrap().count(), 8 * 256);
}

#[test]
fn log_stays_small_if_the_database_is_never_closed() {
    let mut dir = TempDir::new().unwrap();
    for run in 0..12 {
        let db = open(&dir, ApiMode::V1);
        write(&db, run, 0);

        // A copy of the open directory is what an exit would leave. Compactions may disturb it.
        let copy = || {
            let copy = TempDir::new().unwrap();
            let before = files(dir.path());
            for source in before.iter().filter(|path| !path.ends_with("RESERVE")) {
                let target = copy.path().join(source.strip_prefix(dir.path()).unwrap());
                fs::create_dir_all(target.parent().unwrap()).unwrap();
                fs::copy(source, target).ok()?;
            }
            let manifest =
                |dir: &TempDir| fs::read(dir.path().join("store-1/engine/MANIFEST")).ok();
            (files(dir.path()) == before && manifest(&copy) == manifest(&dir)).then_some(copy)
        };
        let copy = testkit::eventually_blocking("the copy is consistent", copy, Option::is_some);
        drop(db);
        dir = copy.unwrap();
        assert!(size(dir.path(), "raft") <= 16 * MIB, "run {run}");
    }
    assert_eq!(open(&dir, ApiMode::V1).iter().unwrap().count(), 12 * 256);
}

#[test]
fn deleted_keys_are_reclaimed() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir, ApiMode::V1);
    for prefix in 0..4 {
        write(&db, prefix, 0);
    }
    db.close().unwrap();

    let db = open(&dir, ApiMode::V1);
    let mut batch = db.batch();
    for pair in db.iter().unwrap() {
        batch.delete(pair.unwrap().0).unwrap();
    }
    batch.commit().unwrap();
    db.close().unwrap();
    reopen_until_empty(&dir, ApiMode::V1);
}

#[test]
fn expired_keys_are_reclaimed() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir, ApiMode::V1Ttl);
    for prefix in 0..4 {
        write(&db, prefix, 2);
    }
    db.close().unwrap();
    reopen_until_empty(&dir, ApiMode::V1Ttl);
}

#[test]
fn each_run_continues_the_scrub() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir, ApiMode::V1);
    write(&db, 0, 0);
    db.close().unwrap();

    let position = || {
        open(&dir, ApiMode::V1).close().unwrap();
        fs::read(dir.path().join("store-1/engine/SCRUB")).unwrap()
    };
    assert_ne!(position(), position());
}

#[test]
fn old_manifest_costs_no_sst() {
    let dir = TempDir::new().unwrap();
    let engine = dir.path().join("store-1/engine");
    open(&dir, ApiMode::V1).close().unwrap();
    let old = files(&engine).into_iter().map(|path| (fs::read(&path).unwrap(), path));
    let old = Vec::from_iter(old);

    let db = open(&dir, ApiMode::V1);
    for prefix in 0..4 {
        write(&db, prefix, 0);
    }
    db.close().unwrap();
    let manifest = fs::read(engine.join("MANIFEST")).unwrap();
    let ssts = size(dir.path(), "engine/tables/default");

    // An operator unpacks an old copy of the engine over the directory.
    for (bytes, path) in old {
        fs::write(path, bytes).unwrap();
    }
    Db::open(&dir).unwrap_err();
    assert_eq!(size(dir.path(), "engine/tables/default"), ssts);

    fs::write(engine.join("MANIFEST"), manifest).unwrap();
    assert_eq!(open(&dir, ApiMode::V1).iter().unwrap().count(), 4 * 256);
}
