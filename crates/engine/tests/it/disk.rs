//! Tests of the LSM engine on real files: corruption, cache misses and background thread failures.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use engine::{
    ColumnFamily, Engine, Error, Kind, Options, Result,
    contract::disk::{self, copy_dir, count_numbered, files, write_numbered},
};
use runtime::{Rng, blocking::in_memory};
use types::{ErrorClass, KeyRange};

fn open(dir: &Path) -> Result<Arc<dyn Engine>> {
    engine::open(Kind::Lsm, dir, &Options::default())
}

fn is_sst(path: &Path) -> bool {
    path.ancestors().any(|ancestor| ancestor.ends_with("tables"))
}

fn change(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

/// Flushes `count` numbered batches, then simulates a process kill by copying the running engine's
/// directory. Returns the path of the copy.
fn killed_after(count: u32, dir: &Path) -> PathBuf {
    let live = dir.join("live");
    let copy = dir.join("copy");
    let engine = open(&live).unwrap();
    for number in 0..count {
        write_numbered(&*engine, number).unwrap();
    }
    engine.flush().unwrap();
    copy_dir(&live, &copy).unwrap();
    copy
}

#[test]
fn directory_cannot_be_opened_twice() {
    let dir = tempfile::tempdir().unwrap();
    disk::directory_cannot_be_opened_twice(dir.path(), &open);
}

/// Flips random bits in SSTs and manifests. Each flip must either be harmless or cause
/// an error on open or on read. It must never cause wrong or missing data.
#[test]
fn corrupt_ssts_never_return_wrong_data() {
    let dir = tempfile::tempdir().unwrap();
    let copy = killed_after(60, dir.path());
    let mut rng = Rng::new(11);
    let mut tables = files(&copy);
    tables.retain(|path| is_sst(path) || path.ends_with("MANIFEST"));
    assert!(tables.len() >= 4, "{tables:?}");

    let mut detected = 0;
    let mut harmless = 0;
    for round in 0..60 {
        let corrupted = dir.path().join(format!("corrupted-{round}"));
        copy_dir(&copy, &corrupted).unwrap();
        let table = corrupted.join(tables[round % tables.len()].strip_prefix(&copy).unwrap());
        let mut location = String::new();
        change(&table, |bytes| {
            if !bytes.is_empty() {
                let bit = rng.range(0..bytes.len() as u64 * 8) as usize;
                bytes[bit / 8] ^= 1 << (bit % 8);
                location = format!("bit {bit} of {}", table.display());
            }
        });

        match open(&corrupted)
            .and_then(|engine| count_numbered(&*engine).map(|count| (engine, count)))
        {
            Ok((_, count)) => {
                assert_eq!(count, 60, "{location}: data was silently lost");
                harmless += 1;
            }
            Err(error) => {
                let is_fatal = error.class() == ErrorClass::Fatal;
                assert!(is_fatal || error.is_corrupt_data(), "{location}: {error}");
                detected += 1;
            }
        }
        fs::remove_dir_all(&corrupted).unwrap();
    }

    println!("{detected} bit flips detected, {harmless} harmless");
    assert!(detected > 10, "only {detected} bit flips detected, {harmless} harmless");
}

#[test]
fn corrupt_metadata_block_poisons_engine() {
    let dir = tempfile::tempdir().unwrap();
    let copy = killed_after(60, dir.path());
    for table in files(&copy).into_iter().filter(|path| is_sst(path)) {
        // An SST starts with a data block.
        change(&table, |bytes| bytes[20] ^= 1);
    }

    // The engine reads its metadata into memory when it opens.
    let engine = open(&copy).unwrap();
    let mut old = None;
    let iter = engine
        .snapshot()
        .and_then(|snapshot| old.insert(snapshot).iter(ColumnFamily::Meta, &KeyRange::all()));
    let error = iter.and_then(|mut iter| iter.seek_to_first()).unwrap_err();
    // A compaction thread may read the block first, and poison the engine.
    let cause = if let Error::Poisoned { cause } = &error { cause } else { &error };
    assert!(matches!(cause, Error::Corrupt { .. }), "{error}");
    disk::assert_poisoned(&*engine);
    let read = old.map(|old| old.get(ColumnFamily::Default, b"k"));
    assert!(matches!(read, None | Some(Err(Error::Poisoned { .. }))));
}

#[test]
fn cache_miss_does_not_poison_engine() {
    let dir = tempfile::tempdir().unwrap();
    let copy = killed_after(60, dir.path());
    let options = Options { nowait_reads: false, ..Options::default() };
    let engine = engine::open(Kind::Lsm, &copy, &options).unwrap();
    let snapshot = engine.snapshot().unwrap();
    let seek = || snapshot.iter(ColumnFamily::Default, &KeyRange::all())?.seek_to_last();

    assert!(matches!(in_memory(seek), Err(Error::NotInMemory)));
    assert!(seek().unwrap());
    assert!(in_memory(seek).unwrap());
}

/// A flush that cannot write its SST must poison the engine instead of hanging.
#[test]
fn failed_flush_poisons_engine() {
    let dir = tempfile::tempdir().unwrap();
    let live = dir.path().join("live");
    let engine = open(&live).unwrap();
    write_numbered(&*engine, 0).unwrap();
    engine.flush().unwrap();
    write_numbered(&*engine, 1).unwrap();
    fs::rename(&live, dir.path().join("gone")).unwrap();
    let error = engine.flush().unwrap_err();
    assert_eq!(error.class(), ErrorClass::Fatal, "{error}");
    disk::assert_poisoned(&*engine);
}
