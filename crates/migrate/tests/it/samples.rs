//! Migrates directories that released binaries wrote. The crate `tinykv` compares their scans with
//! those of the releases.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use disk::{Error, Kind, data_dir::LockedDir};
use encryption::MasterKeys;
use engine::{Options, contract::disk::write_numbered};
use runtime::{
    file_guard::{self, FileGuard},
    real::{AnchoredFs, RealFs},
};

use crate::{
    faulty_fs::{Change, FaultyFs},
    fjall_files::read_with_fjall,
    store::Store,
};

/// The archives and stores that have old engine files, and the versions of their `FORMAT` files.
pub(crate) const OUTDATED: [(&str, &str, u32); 8] = [
    ("72e65b4", "v2x3/store-1", 2),
    ("fd39366", "v1/store-1", 2),
    ("a31448f", "v2x3/store-1", 3),
    ("engines/format2", "data/store-1", 2),
    ("engines/rollback", "data/store-1", 2),
    ("engines/format3", "data/store-1", 3),
    ("engines/format4", "data/store-1", 4),
    ("engines/format5", "data/store-1", 5),
];

fn is_legacy_sst(path: &Path) -> bool {
    fs::read(path).unwrap().starts_with(b"LSM\x03")
}

#[test]
fn only_current_files_remain() {
    for (sample, dir, format) in OUTDATED {
        let store = Store::sample(sample, dir);
        assert!(store.ssts().iter().any(|path| is_legacy_sst(path)) || sample == "72e65b4");
        let needs_migration = || migrate::needs_migration(&RealFs, store.path()).unwrap();
        assert_eq!((store.format(), needs_migration()), (format, format < 4), "{sample}");

        assert!(!store.open().unwrap().is_empty(), "{sample}");
        assert_eq!((store.format(), needs_migration()), (format.max(4), false), "{sample}");

        let ssts = store.ssts();
        assert!(!ssts.iter().any(|path| is_legacy_sst(path)), "{sample}");
        let names =
            ["FORMAT", "LOCK", "KEYS", "KEYS-COPY", "MANIFEST", "engine.lock", "BALLAST", "SCRUB"];
        for path in store.files().iter().filter(|path| !ssts.contains(path)) {
            assert!(names.iter().any(|name| path.ends_with(name)), "{sample}: {path:?}");
        }
    }
}

#[test]
fn result_equals_what_fjall_reads() {
    for (sample, dir, _) in OUTDATED.into_iter().filter(|(_, _, format)| *format == 2) {
        let store = Store::sample(sample, dir);
        assert!(read_with_fjall(&store.copy()) == store.open().unwrap(), "{sample}");
    }
}

#[test]
fn new_ssts_are_encrypted_with_a_new_key() {
    for (sample, dir, _) in OUTDATED {
        let mut store = Store::sample(sample, dir);
        let expected = store.copy().digest().unwrap();
        let old_ssts = store.ssts();

        store.masters = MasterKeys::default().with_new_key().followed_by(store.masters.clone());
        store.migrate().unwrap();
        let mut new_ssts = store.ssts();
        new_ssts.retain(|path| !old_ssts.contains(path));
        assert!(!new_ssts.is_empty(), "{sample}");
        for path in new_ssts {
            let has_magic = fs::read(path).unwrap().windows(8).any(|bytes| bytes == b"tinySST1");
            assert!(!has_magic, "{sample}");
        }
        assert_eq!((store.format(), store.digest().unwrap()), (5, expected), "{sample}");
    }
}

#[test]
fn current_directory_is_not_written() {
    let store = Store::sample("bc2055b", "v2x3/store-1");
    let before = store.contents();
    let fs = FaultyFs { free_bytes: Some(0), ..FaultyFs::default() };
    store.migrate_on(&fs).unwrap();
    assert_eq!(*fs.changes.lock(), [Change::Sync], "only taking the lock syncs the directory");
    assert!(store.contents() == before);
}

#[test]
fn file_guard_sees_one_manifest_in_a_directory_with_a_relative_path() {
    let store = Store::sample("a31448f", "v1/store-1");
    let depth = std::env::current_dir().unwrap().components().count() - 1;
    let dir = PathBuf::from_iter(vec![".."; depth]).join(store.path().strip_prefix("/").unwrap());

    let dirs = Arc::new(AnchoredFs::default());
    let guard = FileGuard::new(dirs.clone(), dirs.clone());
    let fs =
        guard.wrap(dirs, |path| path.ends_with("MANIFEST").then_some(file_guard::Kind::Metadata));
    let mut locked = LockedDir::lock(Arc::clone(&fs), &dir).unwrap();
    migrate::run(&fs, &mut locked, &Options::default()).unwrap();

    let engine = engine::open_on(&fs, Kind::Lsm, &dir.join("engine"), &Options::default()).unwrap();
    write_numbered(&*engine, 0).unwrap();
    engine.sync().unwrap();
    let damaged = guard.check();
    assert!(damaged.is_empty(), "{damaged:?}");
}

#[test]
fn lack_of_space_is_reported_before_any_change() {
    for (sample, dir, _) in OUTDATED {
        let store = Store::sample(sample, dir);
        let before = store.contents();
        let with_free = |bytes| FaultyFs { free_bytes: Some(bytes), ..FaultyFs::default() };

        let error = store.migrate_on(&with_free(1 << 20)).unwrap_err();
        let message = error.to_string();
        assert!(message.contains("needs 5 MiB of free disk space, but only 1 MiB"), "{message}");
        assert!(store.contents() == before, "{sample}");

        let Error::NoSpaceToMigrate { needed, .. } = error else { panic!("{error}") };
        store.migrate_on(&with_free(needed)).unwrap();
    }
}

#[test]
fn damaged_sst_stops_the_migration_until_it_is_restored() {
    for (sample, dir, _) in OUTDATED {
        let original = Store::sample(sample, dir);
        let expected = original.copy().digest().unwrap();

        for name in original.ssts().iter().filter(|path| is_legacy_sst(path)) {
            let intact = fs::read(name).unwrap();
            let mut flipped = intact.clone();
            flipped[40] ^= 1;

            for damaged in [None, Some(&intact[..intact.len() / 2]), Some(&flipped)] {
                let store = original.copy();
                let path = store.path().join(name.strip_prefix(original.path()).unwrap());
                match damaged {
                    Some(bytes) => fs::write(&path, bytes).unwrap(),
                    None => fs::remove_file(&path).unwrap(),
                }

                // The damage may be in an orphan, or outside the SST's slices.
                if let Err(error) = store.migrate() {
                    assert!(matches!(&error, Error::Corrupt { path: at, .. } if *at == path));
                    assert_eq!(fs::read(&path).ok().as_deref(), damaged, "{error}");
                    fs::write(&path, &intact).unwrap();
                }
                assert_eq!(store.digest().unwrap(), expected, "{sample}: {name:?}");
            }
        }
    }
}

#[test]
fn unknown_files_are_kept() {
    let store = Store::sample("fd39366", "v1/store-1");
    let names = ["notes", "0.jnl.old", "keyspaces/1/copy", "keyspaces/1/tables/900"];
    for name in names {
        fs::write(store.engine_path(name), "theirs").unwrap();
    }
    store.migrate().unwrap();
    for name in names {
        assert_eq!(fs::read(store.engine_path(name)).unwrap(), b"theirs", "{name}");
    }
}

#[test]
fn old_copy_over_a_migrated_directory_is_rejected() {
    let old = Store::sample("fd39366", "v1/store-1");
    let store = old.copy();
    store.migrate().unwrap();
    engine::contract::disk::copy_dir(old.path(), store.path()).unwrap();

    let before = store.contents();
    assert!(matches!(store.migrate(), Err(Error::Mismatch { .. })));
    assert!(store.contents() == before);
}

#[test]
fn lost_manifest_or_engine_is_corruption() {
    let store = Store::sample("fd39366", "v1/store-1");
    let migrated = store.copy();
    migrated.migrate().unwrap();
    fs::remove_file(migrated.engine_path("MANIFEST")).unwrap();
    assert!(matches!(migrated.migrate(), Err(Error::Corrupt { .. })));

    fs::remove_dir_all(store.engine_path("")).unwrap();
    assert!(matches!(store.migrate(), Err(Error::Corrupt { .. })));
    assert_eq!(store.format(), 2);
}

#[cfg(not(feature = "rocksdb"))]
#[test]
fn rocksdb_directory_names_the_converter_and_is_not_changed() {
    let store = Store::sample("engines/rocksdb", "data/store-1");
    for has_format in [true, false] {
        if !has_format {
            fs::remove_file(store.path().join("FORMAT")).unwrap();
        }

        let before = store.contents();
        let checked = migrate::needs_migration(&RealFs, store.path());
        for error in [checked.unwrap_err(), store.migrate().unwrap_err()] {
            assert!(error.to_string().contains("--features rocksdb"), "{error}");
        }
        assert!(store.contents() == before);
    }
}
