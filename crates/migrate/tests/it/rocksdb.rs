//! Converts a RocksDB directory that a released binary wrote.

use std::{
    fs,
    io::{self, Read},
    path::PathBuf,
};

use disk::{
    Error, Kind,
    data_dir::{self, Owner},
};
use encryption::MasterKeys;
use engine::ColumnFamily;
use runtime::real::RealFs;
use rust_rocksdb::{DB, IteratorMode, Options};

use crate::{
    faulty_fs::{Fault, FaultyFs},
    store::{Pairs, Store},
};

fn sample() -> Store {
    Store::sample("engines/rocksdb", "data/store-1")
}

fn files_with_extension(store: &Store, extension: &str) -> Vec<PathBuf> {
    let mut files = store.files();
    files.retain(|path| path.extension() == Some(extension.as_ref()));
    assert!(!files.is_empty(), "the sample has no {extension} file");
    files
}

/// Returns the pairs that RocksDB recovers in a copy of `store`, when it opens that for writing.
fn read_with_rocksdb(store: &Store) -> Pairs {
    let copy = store.copy();
    let names = ColumnFamily::ALL.map(ColumnFamily::name);
    let database = DB::open_cf(&Options::default(), copy.engine_path(""), names).unwrap();

    let mut pairs = Pairs::new();
    for cf in ColumnFamily::ALL {
        for pair in
            database.iterator_cf(database.cf_handle(cf.name()).unwrap(), IteratorMode::Start)
        {
            let (key, value) = pair.unwrap();
            pairs.insert((cf, key.into()), value.into());
        }
    }
    pairs
}

/// Returns the values of the release's own scan of the sample's raw keys.
fn scanned_raw_values() -> Vec<String> {
    let file = fs::File::open("../../tests/compat/engines/rocksdb.tar.zst").unwrap();
    let mut archive = tar::Archive::new(zstd::Decoder::new(file).unwrap());
    let mut entries = archive.entries().unwrap().map(io::Result::unwrap);
    let mut scan = String::new();
    let mut entry = entries.find(|entry| entry.path().unwrap().ends_with("raw.expect")).unwrap();
    entry.read_to_string(&mut scan).unwrap();

    // Each line is `{"key":"KEY","value":"VALUE"}`, without escapes.
    scan.lines().map(|line| line.split('"').nth(7).unwrap().to_owned()).collect()
}

/// Completes the conversion, and checks its result.
fn assert_converts(store: &Store, expected: &Pairs, case: &str) {
    let found = store.open().unwrap_or_else(|error| panic!("{case}: {error}"));
    assert!(found == *expected, "{case}");

    let identity = data_dir::read_identity(&RealFs, store.path()).unwrap().unwrap();
    assert!(matches!(identity.owner, Owner::Store { engine: Kind::Lsm, .. }), "{case}");
    assert!(!migrate::needs_migration(&RealFs, store.path()).unwrap(), "{case}");

    let names = ["FORMAT", "LOCK", "KEYS", "KEYS-COPY", "MANIFEST", "engine.lock", "BALLAST"];
    for path in store.files() {
        let is_current = path.starts_with(store.engine_path("tables"))
            || names.iter().any(|name| path.ends_with(name));
        assert!(is_current, "{case}: {path:?} remains");
    }
}

#[test]
fn result_equals_what_rocksdb_recovers() {
    let store = sample();
    assert!(migrate::needs_migration(&RealFs, store.path()).unwrap());
    assert_converts(&store, &read_with_rocksdb(&store), "uninterrupted");
}

/// The sample's last overwrites, deletions and range deletion are in its WAL, and in no SST.
#[test]
fn result_equals_the_scan_of_the_release() {
    let pairs = sample().open().unwrap();

    // In API mode v2, a raw key starts with `r`, and its value ends with a byte of flags.
    let raw = pairs.iter().filter(|((cf, key), _)| *cf == ColumnFamily::Default && key[0] == b'r');
    let values = raw.map(|(_, value)| str::from_utf8(&value[..value.len() - 1]).unwrap());
    assert_eq!(values.collect::<Vec<_>>(), scanned_raw_values());
}

#[test]
fn copy_is_encrypted_with_the_key() {
    let mut store = sample();
    store.masters = MasterKeys::default().with_new_key();
    assert_converts(&store, &read_with_rocksdb(&store), "encrypted");

    store.masters = MasterKeys::default();
    assert!(matches!(store.open(), Err(Error::Undecryptable { .. })));
}

#[test]
fn lack_of_space_is_reported_before_any_change() {
    let store = sample();
    let before = store.contents();

    let error = store.migrate_on(&FaultyFs { free_bytes: Some(1 << 20), ..FaultyFs::default() });
    assert!(matches!(error, Err(Error::NoSpaceToMigrate { .. })), "{error:?}");
    assert!(store.contents() == before);
}

#[test]
fn damaged_file_stops_the_conversion_and_nothing_changes() {
    let original = sample();
    let mut names = files_with_extension(&original, "sst");
    names.extend(files_with_extension(&original, "log"));

    for name in names {
        let mut flipped = fs::read(&name).unwrap();
        flipped[40] ^= 1;
        let mut damages = vec![Some(flipped)];
        // RocksDB does not record its newest WAL anywhere, so that file's loss is undetectable.
        if name.extension() == Some("sst".as_ref()) {
            damages.push(None);
        }

        for damage in damages {
            let store = original.copy();
            let path = store.path().join(name.strip_prefix(original.path()).unwrap());
            match &damage {
                Some(bytes) => fs::write(&path, bytes).unwrap(),
                None => fs::remove_file(&path).unwrap(),
            }

            let before = store.contents();
            let result = store.migrate();
            assert!(matches!(result, Err(Error::Corrupt { .. })), "{name:?}: {result:?}");
            assert!(store.contents() == before, "{name:?}");
        }
    }
}

#[test]
fn missing_database_is_not_taken_for_an_empty_one() {
    let store = sample();
    fs::remove_dir_all(store.engine_path("")).unwrap();

    // The first attempt may leave an empty directory.
    for _ in 0..2 {
        store.migrate().unwrap_err();
    }
    assert!(migrate::needs_migration(&RealFs, store.path()).unwrap());
}

#[test]
fn sst_of_a_failed_ingestion_is_restored() {
    let store = sample();
    let expected = read_with_rocksdb(&store);

    let sst = files_with_extension(&store, "sst").remove(0);
    let saved = store.engine_path("loading").join(sst.file_name().unwrap());
    fs::rename(&sst, saved.with_extension("saved")).unwrap();
    assert_converts(&store, &expected, "saved SST");
}

#[test]
fn kill_or_full_disk_during_the_switch_loses_nothing() {
    let original = sample();
    let expected = read_with_rocksdb(&original);
    let uninterrupted = FaultyFs::default();
    original.copy().migrate_on(&uninterrupted).unwrap();

    for fault in [Fault::Kill, Fault::FullDisk] {
        for successes in 0..uninterrupted.changes.lock().len() {
            let store = original.copy();
            let fs = FaultyFs { fault: Some((fault, successes)), ..FaultyFs::default() };
            store.migrate_on(&fs).unwrap_err();
            assert_converts(&store, &expected, &format!("{fault:?} after {successes} changes"));
        }
    }
}

/// Unlike [`FaultyFs`], the failing disk also reaches the engine that receives the copy.
#[test]
#[cfg(target_os = "linux")]
fn failed_fsync_and_power_failure_lose_nothing() {
    let original = sample();
    let expected = read_with_rocksdb(&original);

    for successes in 0.. {
        let store = original.copy();
        let disk = runtime::testing::FailingDisk::new(store.path()).unwrap();
        crate::interruptions::sync_tree(store.path());

        disk.fail_sync(successes);
        let result = store.migrate_on(&FaultyFs { has_syncs: true, ..FaultyFs::default() });
        let has_failed = disk.has_failed();
        let synced = Store::empty();
        disk.cut_power(synced.path()).unwrap();
        drop(disk);

        if !has_failed {
            result.unwrap();
            assert!(successes > 10, "only {successes} fsyncs were intercepted");
            assert!(!migrate::needs_migration(&RealFs, synced.path()).unwrap());
        }
        assert_converts(&store, &expected, &format!("restart after {successes} fsyncs"));
        assert_converts(&synced, &expected, &format!("power failure after {successes} fsyncs"));
        if !has_failed {
            break;
        }
    }
}
