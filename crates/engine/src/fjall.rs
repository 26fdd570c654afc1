//! Migration from fjall, the storage library of earlier releases.
//!
//! The current engine reads fjall's SSTs (`lsm/legacy.rs`), so no SST is rewritten at first. The
//! migration lets fjall replay its journal (WAL) and flush the result. It then empties the journal
//! and adopts the SSTs. Each step leaves a valid fjall database with the same contents, so a crash
//! at any point loses nothing.
//!
//! Until the upgrade is finalized, the engine records its SSTs in fjall's manifests (`rollback.rs`),
//! and an earlier release can open the directory at any time. Such a directory is migrated again on
//! every start. This is quick, because its journal is empty.

mod journal;
mod manifest;
mod manifest_repair;
#[cfg(feature = "testing")]
mod old_release;
mod rollback;
mod startup;

use std::{
    fs::{self, File},
    io,
    panic::catch_unwind,
    path::Path,
    sync::Arc,
};

use ::fjall::{
    AbstractTree, CompressionType, Database, Keyspace, KeyspaceCreateOptions,
    compaction::Leveled,
    config::{CompressionPolicy, HashRatioPolicy, PinningPolicy},
};
use runtime::{Fs, real::disk_space};
use types::{KeyRange, limits};

#[cfg(feature = "testing")]
pub use self::old_release::OldRelease;
pub(crate) use self::rollback::Manifests;
use crate::{
    ColumnFamily, Error, Options, Result,
    lsm::{self, CfManifest, Manifest, TableRecord},
};

/// Returns true if `dir` holds a fjall database, or the start of one.
pub(crate) fn exists(fs: &dyn Fs, dir: &Path) -> Result<bool> {
    let exists = fs.exists(&dir.join(startup::KEYSPACES));
    exists.map_err(|error| Error::io("engine open", dir, error))
}

/// Moves all data of the fjall database in `dir` to SSTs, creating the database if it is missing.
/// Returns the list of SSTs, and the writer that keeps fjall's manifests up to date.
pub(crate) fn migrate(dir: &Path, options: &Options) -> Result<(Manifest, Manifests)> {
    let failed = |error| Error::io("engine migration", dir, error);
    rollback::detach(dir).map_err(failed)?;
    startup::prepare(dir)?;
    // fjall does not validate everything it reads, and can panic on corrupt files.
    let manifest =
        catch_unwind(|| flush_journal(dir, options, disk_space(dir))).unwrap_or_else(|_| {
            let detail = "fjall panicked while reading its files".to_owned();
            Err(Error::Corrupt { path: dir.to_owned(), detail })
        })?;
    empty_journal(dir).map_err(failed)?;
    let manifests = Manifests::attach(dir, &manifest).map_err(failed)?;
    tracing::info!(
        dir = %dir.display(),
        ssts = manifest.0.iter().flat_map(|cf| &cf.runs).map(Vec::len).sum::<usize>(),
        "storage engine opened in rollback mode; raising the feature level completes the migration"
    );
    Ok((manifest, manifests))
}

/// Opens the database, and flushes the writes in its journal. `space` is the
/// disk's capacity and free space.
fn flush_journal(dir: &Path, options: &Options, space: (u64, u64)) -> Result<Manifest> {
    let (database, keyspaces) = open(dir, options).map_err(|error| convert_error(dir, error))?;

    let unflushed = database.write_buffer_size();
    let (capacity, available) = space;
    let needed = unflushed + limits::DISK_LAST_RESERVE_BYTES / 2;
    if unflushed > 0 && capacity > 0 && available < needed {
        return Err(Error::NoSpaceToMigrate { path: dir.to_owned(), needed, available });
    }

    let mut manifest = Manifest::default();
    for (cf, keyspace) in ColumnFamily::ALL.into_iter().zip(keyspaces) {
        if unflushed > 0 {
            tracing::info!(
                dir = %dir.display(), cf = cf.name(), journal_bytes = unflushed,
                "migrating storage engine: flushing column family {} of {}",
                cf as usize + 1, ColumnFamily::ALL.len()
            );
        }
        let flushed = keyspace.tree.flush_active_memtable(0);
        flushed.map_err(|error| lsm::convert_error("engine migration", dir, error))?;
        manifest.0[cf as usize] = list_tables(&keyspace);
    }

    // fjall has fsynced the files in each keyspace directory, but not their parent.
    startup::sync_keyspaces(dir).map_err(|error| Error::io("directory fsync", dir, error))?;
    Ok(manifest)
}

/// Opens or creates the database, with one fjall keyspace per column family and no background
/// threads. fjall persists the options of a new keyspace, and an earlier release uses them after a
/// rollback.
fn open(dir: &Path, options: &Options) -> ::fjall::Result<(Database, Vec<Keyspace>)> {
    let database = Database::builder(dir)
        .cache_size(0)
        .worker_threads_unchecked(0)
        .journal_compression(CompressionType::None)
        .open()?;

    let create = || {
        let strategy = Leveled::default().with_table_target_size(options.sst_bytes);
        KeyspaceCreateOptions::default()
            .max_memtable_size(options.memtable_bytes)
            .compaction_strategy(Arc::new(strategy))
            .data_block_hash_ratio_policy(HashRatioPolicy::all(1.33))
            .filter_block_pinning_policy(PinningPolicy::all(true))
            .index_block_pinning_policy(PinningPolicy::all(true))
            .data_block_compression_policy(CompressionPolicy::disabled())
    };
    let keyspaces = ColumnFamily::ALL.into_iter().map(|cf| database.keyspace(cf.name(), create));
    let keyspaces = keyspaces.collect::<::fjall::Result<_>>()?;
    Ok((database, keyspaces))
}

fn list_tables(keyspace: &Keyspace) -> CfManifest {
    let version = keyspace.tree.current_version();
    let record = |table: &lsm_tree::Table| TableRecord {
        id: table.id(),
        checksum: table.checksum().into_u128(),
        seqno_base: table.global_seqno(),
        bytes: table.metadata.file_size,
        properties: None,
    };
    let runs = version.iter_levels().flat_map(|level| level.iter());
    let runs = runs.map(|run| run.iter().map(|table| (record(table), KeyRange::all())).collect());
    let mut runs: Vec<_> = runs.collect();
    runs.reverse();
    let number = keyspace.path().file_name().unwrap_or_default().display();
    CfManifest { table_dir: format!("{}/{number}/tables", startup::KEYSPACES), runs }
}

/// Durably discards the flushed journals, oldest first. The newest file is truncated rather than
/// deleted, because fjall restarts its sequence numbers at zero if it finds no journal.
fn empty_journal(dir: &Path) -> io::Result<()> {
    let mut journals = journal::journals(dir)?;
    let Some((_, newest)) = journals.pop() else { return Ok(()) };
    for (_, path) in journals {
        fs::remove_file(path)?;
        startup::sync(dir)?;
    }
    let newest = File::options().write(true).open(newest)?;
    newest.set_len(0)?;
    newest.sync_all()
}

/// Deletes all of fjall's files in `dir`, except for the SST directories that `manifest` uses.
pub(crate) fn remove_metadata(dir: &Path, manifest: &Manifest) -> Result<()> {
    let table_dirs = manifest.0.each_ref().map(|cf| dir.join(&cf.table_dir));
    let remove_all = || -> io::Result<()> {
        let mut paths = vec![dir.join(startup::MARKER), dir.join("lock")];
        paths.extend(journal::journals(dir)?.into_iter().map(|(_, path)| path));
        paths.extend(rollback::paths(dir));
        for keyspace in startup::entries(&dir.join(startup::KEYSPACES))? {
            if table_dirs.iter().any(|table_dir| table_dir.starts_with(&keyspace)) {
                paths.extend(startup::entries(&keyspace)?);
            } else {
                paths.push(keyspace);
            }
        }

        for path in paths.iter().filter(|path| !table_dirs.contains(path)) {
            remove(path)?;
        }
        Ok(())
    };
    remove_all().map_err(|error| Error::io("removal of fjall's files", dir, error))
}

/// Removes a file, symbolic link or directory tree, if it exists.
fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        _ => fs::remove_file(path),
    }
}

fn convert_error(dir: &Path, error: ::fjall::Error) -> Error {
    use ::fjall::Error as E;
    let path = dir.to_owned();
    match error {
        E::Io(source) => lsm::convert_error("engine open", dir, source.into()),
        E::Storage(error) => lsm::convert_error("engine open", dir, error),
        E::Locked => Error::Locked { path, holder: "another process".to_owned() },
        E::InvalidVersion(Some(version)) => Error::Mismatch {
            path,
            detail: format!("was written by an unsupported version of fjall ({version:?})"),
        },
        other => Error::Corrupt { path, detail: format!("engine open: {other}") },
    }
}

#[cfg(test)]
mod tests;
