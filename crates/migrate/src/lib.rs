//! Brings a store's directory from any earlier release to the current format. No other crate knows
//! the engine files of those releases.
//!
//! | Found | Step |
//! |---|---|
//! | A RocksDB database | Copy it into a new engine (`conversion.rs`) |
//! | A fjall database | Write its journal to SSTs, and list all SSTs in a manifest (`fjall.rs`) |
//! | Legacy SSTs | Rewrite them one at a time (`rewrite.rs`) |
//!
//! The files decide which steps run, because even a directory with the current `FORMAT` can hold
//! legacy SSTs. Each step writes new files, switches to them atomically, and only then deletes the
//! files that they replace. After a crash or an error, the next run continues where this one ended.
//! The last step raises `FORMAT`.
//!
//! A scheduler member's files have the same format in all releases.
#![forbid(unsafe_code)]

mod conversion;
mod files;
mod fjall;
mod legacy;
mod manifest;
mod progress;
mod rewrite;
#[cfg(feature = "rocksdb")]
mod rocksdb;

use std::{path::Path, sync::Arc};

use disk::{
    Error, Kind, Result,
    data_dir::{self, Identity, LockedDir, Owner, STORE_FORMAT},
};
use engine::{Options, offline::EngineDir};
use runtime::Fs;

use self::{manifest::Manifest, rewrite::Rewriter};

/// The engine's directory within a store's.
const ENGINE_DIR: &str = "engine";

/// The first format version in which the engine has a `MANIFEST`.
const MANIFEST_FORMAT: u32 = 3;

/// Returns true if [`run`] would change the directory `dir` so that its release cannot open it
/// again. This needs neither the lock nor a key, and changes nothing.
///
/// # Errors
/// Returns `Mismatch` for a RocksDB directory if this build has no converter. Also fails if `FORMAT`
/// is unreadable.
pub fn needs_migration(fs: &dyn Fs, dir: &Path) -> Result<bool> {
    let format = data_dir::read_format(fs, dir)?;
    if is_rocksdb(dir, format)? {
        return conversion::check_built(dir).map(|()| true);
    }
    Ok(is_outdated(format))
}

/// Migrates the store's directory `dir`. New files get the compression and the key of `options`.
/// For a current directory, this only reads the manifest.
///
/// # Errors
/// Returns `NoSpaceToMigrate` before the first change if the disk has too little free space, and
/// `Corrupt` if any live data is unreadable. No error loses data, and the call can be repeated.
pub fn run(fs: &Arc<dyn Fs>, dir: &mut LockedDir, options: &Options) -> Result<()> {
    if is_rocksdb(dir.path(), dir.format())? {
        conversion::run(&**fs, dir.path(), options)?;
    } else {
        // The engine uses absolute paths. A file guard would take another spelling of the manifest's
        // path for a second file, and report the engine's changes as foreign.
        let path = std::path::absolute(dir.path().join(ENGINE_DIR));
        let path = path.map_err(|error| Error::io("migration", dir.path(), error))?;
        migrate_engine(&EngineDir::new(Arc::clone(fs), &path, options), dir, options)?;
    }
    dir.raise_format(STORE_FORMAT)
}

fn migrate_engine(engine: &EngineDir, dir: &mut LockedDir, options: &Options) -> Result<()> {
    let manifest = match Manifest::read(engine)? {
        Some(manifest) => {
            let is_from_fjall = fjall::is_origin_of(&manifest);
            if is_from_fjall && dir.format().is_some_and(|(version, _)| version < MANIFEST_FORMAT) {
                let detail = "is newer than the FORMAT file, so the directory mixes two copies of \
                              a store: restore one copy into an empty directory";
                return Err(Error::Mismatch {
                    path: engine.path().join(manifest::FILE),
                    detail: detail.to_owned(),
                });
            }
            manifest
        }
        None => match fjall::Database::read(engine.path())? {
            Some(database) => adopt_fjall(engine, dir, database, options)?,
            None if is_outdated(dir.format()) => {
                let detail = "the store is initialized, but its engine has no data".to_owned();
                return Err(Error::Corrupt { path: engine.path().to_owned(), detail });
            }
            None => return Ok(()),
        },
    };

    if fjall::is_origin_of(&manifest) {
        fjall::remove_metadata(engine, &manifest)?;
    }
    if manifest.is_outdated() {
        progress::check_space(engine.fs(), engine.path(), manifest.rewrite_bytes())?;
        Rewriter::new(engine, manifest, 0)?.rewrite_all()?;
    }
    legacy::remove_summaries(engine)
}

/// Replaces fjall's manifests and journals with a `MANIFEST`, and returns its contents.
fn adopt_fjall(
    engine: &EngineDir,
    dir: &mut LockedDir,
    database: fjall::Database,
    options: &Options,
) -> Result<Manifest> {
    // The journals are deleted before the first rewrite, which can use their space.
    let bytes = database.manifest.rewrite_bytes().max(database.unflushed_bytes());
    progress::check_space(engine.fs(), engine.path(), bytes)?;
    tracing::info!(
        dir = %engine.path().display(), bytes = database.unflushed_bytes(),
        "migrating data directory: writing the journal to SSTs"
    );

    let sequence_max = database.sequence_max();
    let mut rewriter = Rewriter::new(engine, database.manifest, sequence_max)?;
    rewriter.add_unflushed(database.unflushed, options.sst_bytes)?;

    // Releases that only know fjall would ignore the manifest, and write to a journal that is about
    // to be deleted. This version keeps them out.
    dir.raise_format(MANIFEST_FORMAT)?;
    rewriter.commit()?;
    Ok(rewriter.into_manifest())
}

fn is_outdated(format: Option<(u32, Identity)>) -> bool {
    matches!(format, Some((..STORE_FORMAT, Identity { owner: Owner::Store { .. }, .. })))
}

fn is_rocksdb(dir: &Path, format: Option<(u32, Identity)>) -> Result<bool> {
    match format {
        Some((_, identity)) => {
            Ok(matches!(identity.owner, Owner::Store { engine: Kind::RocksDb, .. }))
        }
        None => conversion::has_rocksdb_files(dir),
    }
}
