//! Startup checks and repairs that run before fjall opens its files.
//!
//! **An interrupted database creation is restarted.** fjall creates a lock file, an empty journal
//! and an empty keyspace directory, and then the file `version`. If the process is killed before
//! `version` is complete, the next open fails on the leftover files. The database never held data
//! in that case, so the leftovers are removed. A database that has data but no complete `version`
//! file is corrupt.
//!
//! **Directory entries and the `version` file are made durable.** The previous process may have
//! created a directory entry that never reached the disk, because of a crash or a failed fsync.
//! fjall assumes that the files it finds are durable, and deletes the older files that they
//! supersede. A power failure could then lose both the old and the new files. SST and manifest
//! contents are already durable, because they are fsynced before they are referenced. Journal
//! contents are made durable in `journal.rs`.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{journal, manifest};
use crate::{Error, Result};

/// The name of the marker file. fjall writes this file last when it creates a database, so a
/// complete marker shows that creation finished.
pub(super) const MARKER: &str = "version";

/// The size of the marker file, which holds `FJL` and a format version byte.
const MARKER_BYTES: usize = 4;

pub(super) const KEYSPACES: &str = "keyspaces";

/// Validates and repairs the database in `dir`, if there is one, so that fjall can open it safely.
pub(super) fn prepare(dir: &Path) -> Result<()> {
    let failed = |operation| {
        move |source| Error::Io { operation, path: dir.to_owned(), source: Arc::new(source) }
    };
    let marker = dir.join(MARKER);
    let found = read_or_empty(&marker).map_err(failed("version file read"))?;
    if found.len() < MARKER_BYTES {
        if has_data(dir).map_err(failed("check for existing data"))? {
            let detail = "the file is missing or truncated, but the database has data".to_owned();
            return Err(Error::Corrupt { path: marker, detail });
        }
        return remove_leftovers(dir).map_err(failed("cleanup of an incomplete database"));
    }
    manifest::verify(dir)?;
    journal::make_durable(dir)?;
    rewrite(&marker, &found).and_then(|()| sync_dirs(dir)).map_err(failed("directory fsync"))
}

fn has_data(dir: &Path) -> io::Result<bool> {
    for (_, path) in journal::journals(dir)? {
        if journal::has_batches(&File::open(path)?)? {
            return Ok(true);
        }
    }
    Ok(!entries(&dir.join(KEYSPACES))?.is_empty())
}

fn remove_leftovers(dir: &Path) -> io::Result<()> {
    let journals = journal::journals(dir)?.into_iter().map(|(_, path)| path);
    for path in journals.chain([dir.join(MARKER)]) {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Rewrites a file in place with its current contents, `bytes`, and fsyncs it. This makes the
/// contents durable even if an earlier fsync failed.
pub(super) fn rewrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    file.write_all_at(bytes, 0)?;
    file.sync_all()
}

/// Fsyncs the parent directory of the keyspace directories. fjall already fsyncs the files inside
/// each keyspace directory.
pub(super) fn sync_keyspaces(dir: &Path) -> io::Result<()> {
    sync(&dir.join(KEYSPACES))
}

pub(super) fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

fn sync_dirs(dir: &Path) -> io::Result<()> {
    for keyspace in entries(&dir.join(KEYSPACES))?.into_iter().filter(|path| path.is_dir()) {
        for subdir in entries(&keyspace)?.into_iter().filter(|path| path.is_dir()) {
            sync(&subdir)?;
        }
        sync(&keyspace)?;
    }
    sync_keyspaces(dir)?;
    sync(dir)
}

pub(super) fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

fn read_or_empty(path: &Path) -> io::Result<Vec<u8>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        found => found,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        contract::disk::{count_numbered, write_numbered},
        fjall::OldRelease,
    };

    fn open(dir: &Path) -> Result<OldRelease> {
        OldRelease::open(dir)
    }

    /// The steps that fjall takes to create a database, in order.
    const STEPS: [fn(&Path) -> io::Result<()>; 7] = [
        |_| Ok(()),
        |dir| fs::create_dir_all(dir),
        |dir| fs::write(dir.join("lock"), ""),
        |dir| fs::create_dir(dir.join(KEYSPACES)),
        |dir| fs::write(dir.join("0.jnl"), ""),
        |dir| File::options().write(true).open(dir.join("0.jnl"))?.set_len(64 << 20),
        |dir| fs::write(dir.join(MARKER), "FJL"),
    ];

    #[test]
    fn interrupted_creation_is_restarted() {
        for completed in 1..=STEPS.len() {
            let parent = tempfile::tempdir().unwrap();
            let dir = parent.path().join("engine");
            for step in &STEPS[..completed] {
                step(&dir).unwrap();
            }
            for number in 0..2 {
                let engine =
                    open(&dir).unwrap_or_else(|error| panic!("{completed} steps: {error}"));
                write_numbered(&engine, number).unwrap();
                assert_eq!(count_numbered(&engine).unwrap(), number + 1);
            }
        }
    }

    #[test]
    fn data_without_version_file_is_rejected() {
        for (flush, version) in [(false, None), (true, None), (true, Some("FJ"))] {
            let dir = tempfile::tempdir().unwrap();
            let engine = open(dir.path()).unwrap();
            write_numbered(&engine, 0).unwrap();
            if flush {
                crate::Engine::flush(&engine).unwrap();
            }
            drop(engine);

            let marker = dir.path().join(MARKER);
            match version {
                Some(version) => fs::write(&marker, version).unwrap(),
                None => fs::remove_file(&marker).unwrap(),
            }

            for _ in 0..2 {
                let error = open(dir.path()).unwrap_err();
                assert!(matches!(&error, Error::Corrupt { path, .. } if *path == marker));
            }
        }
    }
}
