//! Atomic creation of export files. An existing file is replaced only after the new file is
//! complete.

use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use tempfile::{Builder, TempPath};

/// A temporary file that `commit` renames to the destination. Dropping it without a commit deletes
/// the file.
pub(super) struct PendingFile {
    file: File,
    temp_path: TempPath,
    path: PathBuf,
}

/// Creates a temporary file that will replace `path`. Opens `path` directly instead if it is a pipe
/// or a device, or if the temporary file cannot be created.
pub(super) fn create(path: &Path) -> io::Result<(File, Option<PendingFile>)> {
    // Resolve symlinks, so that the export replaces the link's target instead of the link.
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let permissions = match fs::metadata(&path) {
        Ok(metadata) if !metadata.is_file() => return Ok((File::create(&path)?, None)),
        Ok(metadata) => metadata.permissions(),
        // An export contains user data, so make a new file readable only by its owner.
        Err(_) => Permissions::from_mode(0o600),
    };

    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or(Path::new("."));
    match Builder::new().permissions(permissions).tempfile_in(dir) {
        Ok(file) => {
            let (file, temp_path) = file.into_parts();
            Ok((file.try_clone()?, Some(PendingFile { file, temp_path, path })))
        }
        Err(_) => Ok((File::create(&path)?, None)),
    }
}

impl PendingFile {
    /// Renames the temporary file to the destination. Call this after all data has been written.
    pub(super) fn commit(self) -> io::Result<()> {
        // Otherwise a crash could replace the previous export with an empty file.
        self.file.sync_all()?;
        Ok(self.temp_path.persist(self.path)?)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn file_is_replaced_only_on_commit() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        let link = dir.path().join("link");
        fs::write(&file, "old").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let (mut out, replaced) = create(&link).unwrap();
        out.write_all(b"half").unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"old");
        drop(replaced);
        assert_eq!(
            fs::read_dir(&dir).unwrap().count(),
            2,
            "the temporary file should have been deleted"
        );

        let (mut out, replaced) = create(&link).unwrap();
        out.write_all(b"new").unwrap();
        replaced.unwrap().commit().unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"new");
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert!(create(dir.path()).is_err(), "a directory should be rejected");
        assert!(create(Path::new("/dev/null")).unwrap().1.is_none());
    }
}
