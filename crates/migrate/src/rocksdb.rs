//! Reads the RocksDB database of a store, for its conversion to the default engine.
//!
//! The database is opened read-only, so RocksDB replays its WAL in memory, and needs no disk space.
//! Before that, this module makes the two repairs that the store's own release makes at each start.
//! That release can therefore still open the directory after a failed conversion.

mod wal;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use disk::{Error, Result};
use engine::ColumnFamily;
use runtime::{Fs, real::RealFs};
use rust_rocksdb::{DB, DBRecoveryMode, ErrorKind, Options, ReadOptions};
use types::Bytes;

/// The limit on open SSTs. A scan needs one for each level, and one for each SST of L0. Without a
/// limit, RocksDB opens all SSTs, and keeps their indexes in memory.
const OPEN_FILES_MAX: i32 = 64;

/// Passes each live pair of the database in `dir` to `put`, in key order within each column family.
///
/// # Errors
/// Returns the first error of `put`, and an error if the database is missing or corrupt.
pub(crate) fn read(
    dir: &Path,
    put: &mut dyn FnMut(ColumnFamily, Bytes, Bytes) -> Result<()>,
) -> Result<()> {
    wal::repair(dir)?;
    restore_ingested_ssts(dir).map_err(|error| Error::io("SST recovery", dir, error))?;
    let database = open(dir)?;

    for cf in ColumnFamily::ALL {
        let handle = database.cf_handle(cf.name()).expect("all column families are open");
        let mut options = ReadOptions::default();
        options.fill_cache(false);

        let mut iter = database.raw_iterator_cf_opt(handle, options);
        iter.seek_to_first();
        while let Some((key, value)) = iter.item() {
            put(cf, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))?;
            iter.next();
        }
        // An iterator that fails looks like one that has reached its end.
        iter.status().map_err(|error| convert_error("RocksDB scan", dir, &error))?;
    }
    Ok(())
}

fn open(dir: &Path) -> Result<DB> {
    let mut options = Options::default();
    options.set_max_open_files(OPEN_FILES_MAX);
    // Replay stops at the first gap in the WAL. `wal.rs` has checked that only a crash can have
    // caused it. Each WAL file records the size of the previous one, which reveals a missing end.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_track_and_verify_wals(true);

    let names = ColumnFamily::ALL.map(ColumnFamily::name);
    let error_if_wal_exists = false;
    DB::open_cf_for_read_only(&options, dir, names, error_if_wal_exists)
        .map_err(|error| convert_error("RocksDB open", dir, &error))
}

/// Restores the SSTs of an ingestion whose manifest write failed.
///
/// RocksDB deletes such an SST, although the manifest may hold its record. The store saved a link
/// to the SST as `loading/NUMBER.saved`. If the manifest lacks the record, RocksDB ignores the SST.
fn restore_ingested_ssts(dir: &Path) -> io::Result<()> {
    for saved in numbered_files(&dir.join("loading"), "saved")? {
        let sst = dir.join(saved.file_name().unwrap_or_default()).with_extension("sst");
        if !sst.try_exists()? {
            fs::hard_link(&saved, &sst)?;
            RealFs::new().sync_dir(dir)?;
        }
    }
    Ok(())
}

/// Returns the files in `dir` that are called `NUMBER.extension`, sorted by number.
fn numbered_files(dir: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut files = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let number = path.file_stem().and_then(|name| name.to_str()?.parse::<u64>().ok());
        if let Some(number) = number
            && path.extension().is_some_and(|found| found == extension)
        {
            files.push((number, path));
        }
    }

    files.sort();
    Ok(files.into_iter().map(|(_, path)| path).collect())
}

fn convert_error(operation: &'static str, dir: &Path, error: &rust_rocksdb::Error) -> Error {
    match error.kind() {
        ErrorKind::Corruption => {
            Error::Corrupt { path: dir.to_owned(), detail: format!("{operation}: {error}") }
        }
        _ => Error::io(operation, dir, io::Error::other(error.to_string())),
    }
}
