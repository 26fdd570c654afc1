//! Atomic replacement of files outside a data directory, such as certificates and key files.
//!
//! Other users may read these files, and no lock protects them. Files in a data directory use
//! [`Fs::replace`] instead, which the simulator can interrupt.

use std::{
    fs::{self, File, Metadata},
    io::{self, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt, fchown},
    path::{Path, PathBuf},
    process,
    sync::atomic::{AtomicU64, Ordering},
};

use super::RealFs;
use crate::{Fs, fs::is_dir_sync_unavailable};

/// The owner and permissions of a new file.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Access<'a> {
    /// The current user owns the file. The umask applies to the mode.
    Mode(u32),
    /// The file gets the owner, the group and the exact mode of another file.
    Like(&'a Metadata),
}

/// Creates or replaces the file at `path`. A reader sees either the old or the new contents, even
/// after a crash. The change is durable on return, unless the directory does not allow an fsync.
pub fn replace_file(path: &Path, contents: &[u8], access: Access<'_>) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let mode = match access {
        Access::Mode(mode) => mode,
        // The file stays private until it has the right group.
        Access::Like(_) => 0o600,
    };

    let (temporary, file) = create_temporary(path, mode)?;
    if let Err(error) = fill(file, contents, access).and_then(|()| fs::rename(&temporary, path)) {
        fs::remove_file(&temporary)?;
        return Err(error);
    }

    match RealFs.sync_dir(dir) {
        Err(error) if is_dir_sync_unavailable(&error) => Ok(()),
        synced => synced,
    }
}

/// Creates a file beside `path`. It never reuses a file, which could have wider permissions or
/// belong to a concurrent writer.
fn create_temporary(path: &Path, mode: u32) -> io::Result<(PathBuf, File)> {
    static NEXT_ID: AtomicU64 = AtomicU64::new(0);
    loop {
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let mut name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_owned();
        name.push(format!(".{}-{id}.tmp", process::id()));
        let temporary = path.with_file_name(name);

        match File::options().write(true).create_new(true).mode(mode).open(&temporary) {
            // Process IDs repeat, above all in containers.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => return Ok((temporary, created?)),
        }
    }
}

fn fill(mut file: File, contents: &[u8], access: Access<'_>) -> io::Result<()> {
    if let Access::Like(other) = access {
        fchown(&file, Some(other.uid()), Some(other.gid()))?;
        file.set_permissions(other.permissions())?;
    }
    file.write_all(contents)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn open_reader_keeps_the_old_contents() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        replace_file(&path, b"old", Access::Mode(0o644)).unwrap();
        let reader = File::open(&path).unwrap();

        replace_file(&path, b"new", Access::Mode(0o600)).unwrap();
        assert_eq!(io::read_to_string(reader).unwrap(), "old");
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(RealFs.list(dir.path()).unwrap(), [path]);
    }

    #[test]
    fn copied_mode_ignores_the_umask() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o662)).unwrap();

        replace_file(&path, b"new", Access::Like(&path.metadata().unwrap())).unwrap();
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o662);
    }

    #[test]
    fn failure_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("directory");
        fs::create_dir(&path).unwrap();

        replace_file(&path, b"new", Access::Mode(0o600)).unwrap_err();
        assert_eq!(RealFs.list(dir.path()).unwrap(), [path]);
    }
}
