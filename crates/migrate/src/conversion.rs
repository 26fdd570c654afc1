//! Replaces a store's RocksDB database with an LSM engine that holds the same pairs.
//!
//! 1. Copy all pairs to `engine.tmp`, and read them back.
//! 2. Rename `engine` to `engine.converted`. From here on, the copy is known to be complete.
//! 3. Rename `engine.tmp` to `engine`.
//! 4. Delete `engine.converted`.
//!
//! These directories change their names, so they bypass the caller's file system, which keeps the
//! directories that it has used open.

use std::{
    fs,
    hash::{Hash, Hasher},
    path::Path,
};

use disk::{Error, Kind, Result};
use engine::{ColumnFamily, Options};
use runtime::{Fs, real::RealFs};
use types::{Bytes, KeyRange};
use xxhash_rust::xxh3::Xxh3;

use crate::{
    ENGINE_DIR,
    files::{self, corrupt},
    manifest,
    progress::{self, Progress},
};

const COPY_DIR: &str = "engine.tmp";
const CONVERTED_DIR: &str = "engine.converted";

/// The name of the stage that receives the pairs.
const STAGE: &str = "conversion";

/// Passes each pair of the database in a directory to a callback, in key order per column family.
type Reader = dyn Fn(&Path, &mut dyn FnMut(ColumnFamily, Bytes, Bytes) -> Result<()>) -> Result<()>;

/// Converts the database of the store directory `dir`, or completes an interrupted conversion.
pub(crate) fn run(fs: &dyn Fs, dir: &Path, options: &Options) -> Result<()> {
    run_with(reader(dir)?, fs, dir, options)
}

/// Fails unless this build can convert `dir`.
pub(crate) fn check_built(dir: &Path) -> Result<()> {
    reader(dir).map(drop)
}

/// Returns true if the store directory `dir` has a RocksDB database, or its unfinished conversion.
pub(crate) fn has_rocksdb_files(dir: &Path) -> Result<bool> {
    Ok(files::exists(&dir.join(ENGINE_DIR).join("CURRENT"))?
        || files::exists(&dir.join(CONVERTED_DIR))?)
}

#[cfg(feature = "rocksdb")]
fn reader(_: &Path) -> Result<&'static Reader> {
    Ok(&crate::rocksdb::read)
}

#[cfg(not(feature = "rocksdb"))]
fn reader(dir: &Path) -> Result<&'static Reader> {
    let detail = "holds a RocksDB database, and this binary lacks the converter: build one with \
                  `cargo build --release --features rocksdb`, and start the store with it once";
    Err(Error::Mismatch { path: dir.to_owned(), detail: detail.to_owned() })
}

fn run_with(read: &Reader, fs: &dyn Fs, dir: &Path, options: &Options) -> Result<()> {
    let engine = dir.join(ENGINE_DIR);
    let copy = dir.join(COPY_DIR);
    let converted = dir.join(CONVERTED_DIR);
    let rename = |from: &Path, to: &Path| {
        fs::rename(from, to).map_err(|error| Error::io("rename", from, error))?;
        files::sync_dir(fs, dir)
    };

    // RocksDB's own manifests have a number in their name.
    if !files::exists(&engine.join(manifest::FILE))? {
        if !files::exists(&converted)? {
            files::remove(&RealFs, &copy)?;
            progress::check_space(fs, dir, file_bytes(&engine)?)?;
            if let Err(error) = copy_pairs(read, &engine, &copy, options) {
                files::remove(&RealFs, &copy)?;
                return Err(error);
            }
            files::sync_dir(fs, dir)?;
            rename(&engine, &converted)?;
        }
        rename(&copy, &engine)?;
    }

    // The last process may have renamed the copy without making the rename durable.
    files::sync_dir(fs, dir)?;
    files::remove(&RealFs, &converted)?;
    files::sync_dir(fs, dir)?;
    tracing::info!(dir = %dir.display(), "data directory migrated");
    Ok(())
}

/// Creates an engine in `target` with the pairs of the database in `source`, and verifies it.
fn copy_pairs(read: &Reader, source: &Path, target: &Path, options: &Options) -> Result<()> {
    // Only the engine that the store keeps may signal its end.
    let options = Options { close_signal: None, ..options.clone() };
    let engine = engine::open(Kind::Lsm, target, &options)?;
    engine.stop_waiting();

    let mut progress = Progress::start(source, "copying RocksDB's pairs", None);
    let mut written = ColumnFamily::ALL.map(|_| Xxh3::new());
    let mut stager = engine.stage(STAGE)?.expect("the LSM engine must have stages");
    let mut total_bytes = 0;
    read(source, &mut |cf, key, value| {
        (&key[..], &value[..]).hash(&mut written[cf as usize]);
        total_bytes += (key.len() + value.len()) as u64;
        progress.add((key.len() + value.len()) as u64);
        stager.put(cf, key, value)
    })?;
    stager.finish()?;
    engine.ingest(STAGE, &ColumnFamily::ALL.map(|cf| (cf, KeyRange::all())))?;
    engine.unstage(STAGE)?;

    let mut progress = Progress::start(source, "verifying the copy", Some(total_bytes));
    let snapshot = engine.snapshot()?;
    for (cf, written) in ColumnFamily::ALL.into_iter().zip(written) {
        let mut found = Xxh3::new();
        let mut iter = snapshot.scan(cf, &KeyRange::all())?;
        iter.seek_to_first()?;
        iter.visit(None, &mut |key, value| {
            (key, value).hash(&mut found);
            progress.add((key.len() + value.len()) as u64);
            true
        })?;
        if found.finish() != written.finish() {
            return Err(corrupt(target, format!("the copy of {} differs", cf.name())));
        }
    }
    Ok(())
}

/// Returns the size of the files in `dir`, which estimates the size of the copy.
fn file_bytes(dir: &Path) -> Result<u64> {
    let len = |path: &Path| fs::metadata(path).map_err(|error| Error::io("stat", path, error));
    files::list(dir)?.iter().map(|path| Ok(len(path)?.len())).sum()
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    const KEYS: u8 = 50;

    /// Stands in for RocksDB. Its database is the file `CURRENT`, which holds the keys. The key 0 is
    /// unreadable.
    fn read(
        dir: &Path,
        put: &mut dyn FnMut(ColumnFamily, Bytes, Bytes) -> Result<()>,
    ) -> Result<()> {
        let keys = fs::read(dir.join("CURRENT")).unwrap();
        for cf in ColumnFamily::ALL {
            for &key in &keys {
                if key == 0 {
                    return Err(Error::io("read", dir, io::ErrorKind::InvalidData.into()));
                }
                put(cf, vec![key].into(), vec![cf as u8; 100].into())?;
            }
        }
        Ok(())
    }

    fn store_with(keys: impl IntoIterator<Item = u8>) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(ENGINE_DIR)).unwrap();
        fs::write(dir.path().join("engine/CURRENT"), Vec::from_iter(keys)).unwrap();
        dir
    }

    fn convert(dir: &Path) -> Result<()> {
        run_with(&read, &RealFs, dir, &Options { sst_bytes: 1_000, ..Options::default() })
    }

    #[test]
    fn conversion_resumes_after_each_step() {
        let steps: [fn(&Path); 7] = [
            |dir| drop(engine::open(Kind::Lsm, &dir.join(COPY_DIR), &Options::default()).unwrap()),
            |dir| {
                copy_pairs(&read, &dir.join(ENGINE_DIR), &dir.join(COPY_DIR), &Options::default())
                    .unwrap()
            },
            |dir| fs::rename(dir.join(ENGINE_DIR), dir.join(CONVERTED_DIR)).unwrap(),
            |dir| fs::rename(dir.join(COPY_DIR), dir.join(ENGINE_DIR)).unwrap(),
            |dir| fs::remove_file(dir.join(CONVERTED_DIR).join("CURRENT")).unwrap(),
            |dir| fs::remove_dir(dir.join(CONVERTED_DIR)).unwrap(),
            |dir| convert(dir).unwrap(),
        ];

        for completed in 0..=steps.len() {
            let store = store_with(1..=KEYS);
            let dir = store.path();
            for step in &steps[..completed] {
                step(dir);
            }
            convert(dir).unwrap();

            assert_eq!(files::list(dir).unwrap(), [dir.join(ENGINE_DIR)], "{completed}");
            let engine = engine::open(Kind::Lsm, &dir.join(ENGINE_DIR), &Options::default());
            let snapshot = engine.unwrap().snapshot().unwrap();
            for cf in ColumnFamily::ALL {
                for key in 1..=KEYS {
                    assert_eq!(snapshot.get(cf, &[key]).unwrap().unwrap(), vec![cf as u8; 100]);
                }
            }
        }
    }

    #[test]
    fn failed_copy_leaves_only_the_database() {
        let store = store_with((1..=KEYS).chain([0]));
        convert(store.path()).unwrap_err();

        let engine = store.path().join(ENGINE_DIR);
        assert_eq!(files::list(&engine).unwrap(), [engine.join("CURRENT")]);
        assert_eq!(files::list(store.path()).unwrap(), [engine]);
    }
}
