//! Tests for on-disk engines: process kills, torn WALs, file corruption and background thread
//! failures.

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

/// Returns a temporary directory and a function that opens an engine of the given kind.
fn setup(kind: Kind) -> (tempfile::TempDir, impl Fn(&Path) -> Result<Arc<dyn Engine>>) {
    (tempfile::tempdir().unwrap(), move |dir: &Path| engine::open(kind, dir, &Options::default()))
}

/// Returns each WAL file in `dir` with the offset at which its records end.
fn wal_files(dir: &Path, extension: &str) -> Vec<(PathBuf, usize)> {
    let is_wal = |path: &PathBuf| path.extension().is_some_and(|found| found == extension);
    let end = |path: &Path| disk::content_end(&fs::read(path).unwrap());
    files(dir).into_iter().filter(is_wal).map(|path| (path.clone(), end(&path))).collect()
}

fn change(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    if path.extension().is_some_and(|name| name == "jnl") {
        // fjall preallocates each WAL file to 64 MiB. Drop the trailing zeros, so that the test
        // does not have to write them to disk.
        bytes.truncate(disk::content_end(&bytes));
    }
    fs::write(path, bytes).unwrap();
}

/// Writes `count` numbered batches, then simulates a process kill by copying the running engine's
/// directory. Returns the path of the copy.
fn killed_after(count: u32, flush: bool, dir: &Path, open: &disk::Open) -> PathBuf {
    let live = dir.join("live");
    let copy = dir.join("copy");
    let engine = open(&live).unwrap();
    for number in 0..count {
        write_numbered(&*engine, number).unwrap();
    }
    if flush {
        engine.flush().unwrap();
    }
    copy_dir(&live, &copy).unwrap();
    copy
}

macro_rules! wal_tests {
    ($module:ident, $open:expr, $wal:literal) => {
        mod $module {
            use super::*;

            #[test]
            fn process_kill_loses_no_writes() {
                let dir = tempfile::tempdir().unwrap();
                let open = $open;
                disk::process_kill_loses_no_writes(dir.path(), &open);
            }

            #[test]
            fn torn_wal_tail_is_dropped() {
                let dir = tempfile::tempdir().unwrap();
                let open = $open;
                let engine = open(&dir.path().join("live")).unwrap();
                let mut ends = Vec::new();
                for number in 0..20 {
                    write_numbered(&*engine, number).unwrap();
                    ends.push(wal_files(&dir.path().join("live"), $wal).last().unwrap().1);
                }

                for torn in [1, 10, 200, 1300, 3000] {
                    let copy = dir.path().join(format!("torn-{torn}"));
                    copy_dir(&dir.path().join("live"), &copy).unwrap();
                    let (wal, end) = wal_files(&copy, $wal).pop().unwrap();
                    change(&wal, |bytes| bytes.truncate(end - torn));

                    let complete = ends.iter().filter(|at| **at <= end - torn).count() as u32;
                    for round in 0..2 {
                        let found =
                            open(&copy).unwrap_or_else(|error| panic!("{torn} bytes: {error}"));
                        let count = count_numbered(&*found).unwrap();
                        assert_eq!(count, complete + round, "{torn} bytes");
                        write_numbered(&*found, complete + round).unwrap();
                    }
                }
            }

            #[test]
            fn bit_flip_in_wal_is_rejected() {
                for fraction in [0.3, 0.5, 0.8] {
                    let dir = tempfile::tempdir().unwrap();
                    let open = $open;
                    let copy = killed_after(100, false, dir.path(), &open);
                    let (wal, end) = wal_files(&copy, $wal).pop().unwrap();
                    // Flip a bit inside a value. Each value repeats a single byte, so a value can
                    // be found without parsing the WAL format.
                    change(&wal, |bytes| {
                        let from = (end as f64 * fraction) as usize;
                        let at = (from..end)
                            .find(|&i| bytes[i - 40..i + 40].iter().all(|b| *b == bytes[i]))
                            .unwrap();
                        bytes[at] ^= 0x10;
                    });
                    let error = open(&copy).unwrap_err();
                    assert!(matches!(error, Error::Corrupt { .. }), "{error}");
                    assert_eq!(error.class(), ErrorClass::Fatal);
                    assert!(error.to_string().contains(copy.to_str().unwrap()), "{error}");
                }
            }

            /// Simulates a WAL page that never reached the disk although later pages did. Recovery
            /// must yield a prefix of the batches. A store can tolerate losing the later batches,
            /// because its applied index is lost along with them and it reapplies the entries from
            /// its Raft log.
            #[test]
            fn hole_in_wal_leaves_a_prefix() {
                let dir = tempfile::tempdir().unwrap();
                let open = $open;
                let copy = killed_after(100, false, dir.path(), &open);
                let (wal, end) = wal_files(&copy, $wal).pop().unwrap();
                change(&wal, |bytes| bytes[end / 2 / 4096 * 4096..][..4096].fill(0));
                for round in 0..2 {
                    let engine = open(&copy).unwrap();
                    let count = count_numbered(&*engine).unwrap();
                    assert!(
                        (20..60).contains(&count),
                        "recovered {count} batches in round {round}"
                    );
                    write_numbered(&*engine, count).unwrap();
                }
            }
        }
    };
}

macro_rules! disk_tests {
    ($module:ident, $kind:expr, $table:expr) => {
        mod $module {
            use super::*;

            #[test]
            fn directory_cannot_be_opened_twice() {
                let (dir, open) = setup($kind);
                disk::directory_cannot_be_opened_twice(dir.path(), &open);
            }

            /// Flips random bits in SSTs and manifests. Each flip must either be harmless or cause
            /// an error on open or on read. It must never cause wrong or missing data.
            #[test]
            fn corrupt_ssts_never_return_wrong_data() {
                let (dir, open) = setup($kind);
                let copy = killed_after(60, true, dir.path(), &open);
                let mut rng = Rng::new(11);
                let tables: Vec<_> = files(&copy).into_iter().filter($table).collect();
                assert!(tables.len() >= 4, "{tables:?}");

                let mut detected = 0;
                let mut harmless = 0;
                for round in 0..60 {
                    let corrupted = dir.path().join(format!("corrupted-{round}"));
                    copy_dir(&copy, &corrupted).unwrap();
                    let table =
                        corrupted.join(tables[round % tables.len()].strip_prefix(&copy).unwrap());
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
                let (dir, open) = setup($kind);
                let copy = killed_after(60, true, dir.path(), &open);
                let is_manifest = |path: &PathBuf| path.to_string_lossy().contains("MANIFEST");
                for table in files(&copy).into_iter().filter($table).filter(|it| !is_manifest(it)) {
                    // In both engines, an SST starts with a data block.
                    change(&table, |bytes| bytes[20] ^= 1);
                }

                // The default engine reads its metadata into memory when it opens.
                let engine = open(&copy).unwrap();
                let mut old = None;
                let iter = engine.snapshot().and_then(|snapshot| {
                    old.insert(snapshot).iter(ColumnFamily::Meta, &KeyRange::all())
                });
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
                let (dir, open) = setup($kind);
                let copy = killed_after(60, true, dir.path(), &open);
                let options = Options { nowait_reads: false, ..Options::default() };
                let engine = engine::open($kind, &copy, &options).unwrap();
                let snapshot = engine.snapshot().unwrap();
                let seek =
                    || snapshot.iter(ColumnFamily::Default, &KeyRange::all())?.seek_to_last();

                assert!(matches!(in_memory(seek), Err(Error::NotInMemory)));
                assert!(seek().unwrap());
                assert!(in_memory(seek).unwrap());
            }

            /// A flush that cannot write its SST must poison the engine instead of hanging.
            #[test]
            fn failed_flush_poisons_engine() {
                let (dir, open) = setup($kind);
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
        }
    };
}

#[cfg(feature = "fjall")]
disk_tests!(lsm, Kind::Lsm, |path: &PathBuf| path.ends_with("MANIFEST")
    || path.to_str().unwrap().contains("/tables/"));

// The migration from fjall starts with the same recovery as an earlier release.
#[cfg(feature = "fjall")]
wal_tests!(
    fjall_wal,
    |dir: &Path| -> Result<Arc<dyn Engine>> {
        Ok(Arc::new(engine::contract::OldRelease::open(dir)?))
    },
    "jnl"
);

#[cfg(feature = "rocksdb")]
disk_tests!(rocksdb, Kind::RocksDb, |path: &PathBuf| path.extension().is_some_and(|e| e == "sst"));

#[cfg(feature = "rocksdb")]
wal_tests!(rocksdb_wal, |dir: &Path| engine::open(Kind::RocksDb, dir, &Options::default()), "log");
