//! Manages the directory in which a bulk load stages its SSTs.
//!
//! RocksDB ingests an SST by linking it into the database, and then adding it to the manifest. If
//! the manifest's write or fsync fails, RocksDB deletes the link. The manifest may still hold the
//! new record, and the database would then fail to open with a missing SST.
//!
//! RocksDB reports the failure before it deletes the link. The engine then saves another link under
//! the SST's final number, and restores the SST at the next start. If the manifest lacks the record,
//! RocksDB deletes the SST as unused.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use runtime::{Fs, real::RealFs};

use super::wal::files;

/// The name of the staging directory, which is inside the database's directory.
const STAGING_DIR: &str = "loading";

/// The extension of the links that [`save_ingested`] creates.
const SAVED_EXTENSION: &str = "saved";

/// Returns the path of a staged SST for the database in `dir`.
pub(super) fn sst_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(STAGING_DIR).join(format!("{number}.sst"))
}

/// Saves a link to each SST that RocksDB is ingesting into `dir`.
pub(super) fn save_ingested(dir: &Path) -> io::Result<()> {
    let staging_dir = dir.join(STAGING_DIR);

    for sst in files(dir, "sst")? {
        // An SST keeps its link in the staging directory until its ingestion has succeeded.
        let is_being_ingested = match fs::metadata(&sst) {
            Ok(metadata) => metadata.nlink() > 1,
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(error),
        };
        if is_being_ingested {
            link_into(&sst, &staging_dir, SAVED_EXTENSION)?;
        }
    }
    RealFs::new().sync_dir(&staging_dir)
}

/// Restores the saved SSTs, and then empties the staging directory. An interrupted bulk load may
/// have left SSTs there that were never ingested. The database must be closed.
pub(super) fn prepare(dir: &Path) -> io::Result<()> {
    let staging_dir = dir.join(STAGING_DIR);

    let saved = files(&staging_dir, SAVED_EXTENSION)?;
    for path in &saved {
        tracing::warn!(path = %path.display(), "restoring the SST of a failed ingestion");
        link_into(path, dir, "sst")?;
    }
    if !saved.is_empty() {
        RealFs::new().sync_dir(dir)?;
    }

    match fs::remove_dir_all(&staging_dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => fs::create_dir_all(&staging_dir),
    }
}

/// Links `file` into `dir` with another extension, unless `dir` already has a file of that name.
fn link_into(file: &Path, dir: &Path, extension: &str) -> io::Result<()> {
    let link = dir.join(file.file_name().unwrap_or_default()).with_extension(extension);
    match fs::hard_link(file, link) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}
