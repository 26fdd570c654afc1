//! The file operations that the steps share.
//!
//! Old files are read by name, like the libraries of their formats do. Changes go through [`Fs`],
//! except for those of whole directories, which it does not offer.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use disk::{Error, Result};
use runtime::Fs;

/// Returns the sorted entries of `dir`, or none if there is no such directory.
pub(crate) fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let paths = fs::read_dir(dir).and_then(|dir| dir.map(|entry| Ok(entry?.path())).collect());
    let paths =
        unless_missing(paths).map_err(|error| Error::io("directory listing", dir, error))?;
    let mut paths: Vec<PathBuf> = paths.unwrap_or_default();
    paths.sort_unstable();
    Ok(paths)
}

/// Returns the contents of a file, or `None` if it is missing.
pub(crate) fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    unless_missing(fs::read(path)).map_err(|error| Error::io("read", path, error))
}

pub(crate) fn exists(path: &Path) -> Result<bool> {
    path.try_exists().map_err(|error| Error::io("stat", path, error))
}

/// Returns the last component of `path`, or an empty string if it is not UTF-8.
pub(crate) fn name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

pub(crate) fn sync_dir(fs: &dyn Fs, dir: &Path) -> Result<()> {
    fs.sync_dir(dir).map_err(|error| Error::io("directory fsync", dir, error))
}

/// Removes a file, a symbolic link or a whole directory, if it exists.
pub(crate) fn remove(fs: &dyn Fs, path: &Path) -> Result<()> {
    let removed = fs::symlink_metadata(path)
        .and_then(|found| if found.is_dir() { fs::remove_dir_all(path) } else { fs.remove(path) });
    unless_missing(removed).map(drop).map_err(|error| Error::io("removal", path, error))
}

pub(crate) fn corrupt(path: &Path, detail: impl Into<String>) -> Error {
    Error::Corrupt { path: path.to_owned(), detail: detail.into() }
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    use io::ErrorKind::{NotADirectory, NotFound};
    match result {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}
