//! Copies an open database to a new directory, and measures the size of a directory.
//!
//! A backup writes the pairs of one snapshot to a second database. Copying files would be faster,
//! but the engine, the Raft log and the scheduler's log change independently of each other.
//!
//! The second database is built in the subdirectory [`INCOMPLETE_BACKUP_DIR`] of the target. Its
//! contents then move up, and the subdirectory is removed last. No server starts while it exists.
//! Renaming a directory beside the target would not do: after a crash, the target would open as a
//! new, empty database.

use std::{
    fs,
    io::{self, ErrorKind},
    path::Path,
};

use runtime::{Fs, real::RealFs};
use server::INCOMPLETE_BACKUP_DIR;
use storage::PageLimits;
use types::{Bytes, Cf, Code, key::successor};

use super::{Db, DbBuilder, Snapshot};
use crate::{Error, Result};

/// Each page costs an fsync, which is small beside the time to write this much.
const PAGE: PageLimits = PageLimits { pairs: 32 << 10, bytes: 4 << 20 };

/// Writes a backup of `db` to `target`.
pub(super) fn write(db: &Db, target: &Path) -> Result<()> {
    let snapshot = db.snapshot()?;
    if snapshot.read(|view| view.local_has_txn_records())? {
        let message = "cannot back up the database: it also holds transactional keys of clients";
        return Err(Error::new(Code::Unsupported, message).with_help(
            "serve the directory with `tinykv dev --data DIR`, and run `tinykv backup`",
        ));
    }
    check_target(&db.config.node.data_dir, target)?;

    // Of two concurrent backups, only one can create the subdirectory.
    let staging = target.join(INCOMPLETE_BACKUP_DIR);
    let failed = |error| io_error("write a backup to", target, &error);
    let is_new = !target.exists();
    RealFs.create_dir_all(target).and_then(|()| fs::create_dir(&staging)).map_err(failed)?;

    if let Err(error) = copy(&snapshot, DbBuilder::for_backup(&db.config), &staging) {
        // Free the space, and let the caller try again. What remains cannot be opened.
        if fs::remove_dir_all(&staging).is_ok() && is_new {
            let _ = fs::remove_dir(target);
        }
        return Err(error);
    }
    publish(&staging, target).map_err(failed)
}

/// Returns the total size of the files below `dir`.
pub(super) fn directory_bytes(dir: &Path) -> Result<u64> {
    file_bytes(dir).map_err(|error| io_error("measure", dir, &error))
}

fn file_bytes(path: &Path) -> io::Result<u64> {
    let measured = fs::metadata(path).and_then(|metadata| {
        if !metadata.is_dir() {
            return Ok(metadata.len());
        }
        let entries = RealFs.list(path)?;
        entries.iter().filter(|entry| !is_foreign(entry)).map(|entry| file_bytes(entry)).sum()
    });
    match measured {
        // A compaction can delete a file at any time, and a database in memory has no directory.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
        measured => measured,
    }
}

/// Returns whether `path` belongs to the file system. Only root can read that directory.
fn is_foreign(path: &Path) -> bool {
    path.ends_with("lost+found")
}

fn check_target(source: &Path, target: &Path) -> Result<()> {
    let rejected = |reason: &str| {
        let message = format!("cannot write a backup to {}: {reason}", target.display());
        Err(Error::new(Code::InvalidRequest, message)
            .with_help("choose a new or empty directory outside the database"))
    };

    let Ok(target) = std::path::absolute(target) else { return rejected("the path is invalid") };
    let existing = target.ancestors().find_map(|path| path.canonicalize().ok());
    if let (Some(existing), Ok(source)) = (existing, source.canonicalize())
        && existing.starts_with(source)
    {
        return rejected("it is inside the database's directory");
    }

    match RealFs.list(&target) {
        Ok(entries) if entries.iter().all(|entry| is_foreign(entry)) => Ok(()),
        Ok(_) => rejected("the directory is not empty"),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == ErrorKind::NotADirectory => rejected("it is not a directory"),
        Err(error) => Err(io_error("read", &target, &error)),
    }
}

/// Creates a database in `dir` with the pairs of `snapshot`, and closes it.
fn copy(snapshot: &Snapshot, builder: DbBuilder, dir: &Path) -> Result<()> {
    let backup = builder.open(dir)?;
    for cf in Cf::ALL {
        let mut start = Bytes::new();
        loop {
            let pairs = snapshot.read(|view| view.local_export(cf, start, PAGE))?;
            let Some(last) = pairs.last() else { break };
            start = successor(&last.key);
            backup.store.import(cf, pairs)?;
        }
    }
    backup.close()
}

/// Moves the finished database to `target`. Its store and its scheduler have fsynced their own
/// files, and the directories above them.
fn publish(staging: &Path, target: &Path) -> io::Result<()> {
    for entry in fs::read_dir(staging)?.collect::<io::Result<Vec<_>>>()? {
        fs::rename(entry.path(), target.join(entry.file_name()))?;
    }
    RealFs.sync_dir(target)?;
    fs::remove_dir(staging)?;
    RealFs.sync_dir(target)
}

fn io_error(action: &str, path: &Path, error: &io::Error) -> Error {
    let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    let code = if is_full { Code::DiskFull } else { Code::DiskIo };
    Error::new(code, format!("cannot {action} {}: {error}", path.display()))
        .with_help("check the directory's permissions, its free space and its disk")
}
