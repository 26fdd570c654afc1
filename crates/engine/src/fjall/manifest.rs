//! Verifies fjall's manifests before fjall opens them.
//!
//! A keyspace's manifest lists its SSTs. fjall stores a checksum of the manifest but does not
//! verify it on open. A flipped bit can make fjall drop SSTs from the list and delete them as
//! orphans, or attempt a huge allocation. This module therefore verifies the checksum. fjall
//! verifies journals and SSTs itself. A checksum mismatch can also result from fjall overwriting a
//! manifest after a failed fsync, and `manifest_repair.rs` repairs that case.
//!
//! The format is that of fjall 3 (lsm-tree 3.1). Each directory in `keyspaces/` has a file
//! `current`, which holds the manifest number (u64, little-endian), the manifest's XXH3 checksum
//! (u128, little-endian) and a zero byte for the checksum type. The manifest is the file
//! `v<number>`.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use xxhash_rust::xxh3::xxh3_128;

use super::manifest_repair;
use crate::{Error, Result};

/// Verifies the checksum of each keyspace's manifest in the database at `dir`, and returns
/// `Corrupt` on a mismatch that cannot be repaired. Missing and partially created keyspaces are
/// accepted, because fjall creates them again.
pub(super) fn verify(dir: &Path) -> Result<()> {
    for keyspace in list(&dir.join("keyspaces"))? {
        verify_keyspace(&keyspace)?;
    }
    Ok(())
}

fn verify_keyspace(keyspace: &Path) -> Result<()> {
    let current = keyspace.join("current");
    let Some(bytes) = read(&current)? else {
        // The `current` file points to the manifest. Without it, fjall considers the keyspace
        // partially created and deletes it. That is harmless if the keyspace has no SSTs. If it has
        // SSTs, `current` has been lost, and the deletion would destroy data.
        if list(&keyspace.join("tables"))?.is_empty() {
            return Ok(());
        }
        return Err(corrupt(&current, "the file is missing, but the keyspace has SSTs"));
    };

    // `current` holds the manifest's number, its checksum and the checksum type.
    let fields = bytes
        .split_first_chunk::<8>()
        .and_then(|(number, rest)| Some((number, rest.split_first_chunk()?)));
    let Some((number, (checksum, [0]))) = fields else {
        return Err(corrupt(&current, "missing checksum or unknown checksum type"));
    };
    let number = u64::from_le_bytes(*number);
    let checksum = u128::from_le_bytes(*checksum);

    let manifest = keyspace.join(format!("v{number}"));
    let Some(bytes) = read(&manifest)? else {
        return Err(corrupt(&current, "the referenced manifest does not exist"));
    };
    if xxh3_128(&bytes) == checksum
        || manifest_repair::repair_current(keyspace, number, checksum, &bytes)
            .map_err(|error| io_error("manifest repair", &manifest, error))?
    {
        return Ok(());
    }
    Err(corrupt(&manifest, "manifest checksum mismatch"))
}

fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            return Ok(Vec::new());
        }
        entries => entries,
    };
    let paths = entries.and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    paths.map_err(|error| io_error("directory listing", dir, error))
}

fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            Ok(None)
        }
        Err(error) => Err(io_error("manifest read", path, error)),
    }
}

fn corrupt(path: &Path, detail: &str) -> Error {
    Error::Corrupt { path: path.to_owned(), detail: detail.to_owned() }
}

fn io_error(operation: &'static str, path: &Path, error: io::Error) -> Error {
    Error::Io { operation, path: path.to_owned(), source: Arc::new(error) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ColumnFamily, Engine, WriteBatch, fjall::OldRelease};

    /// Adds one SST to the database in `dir`.
    fn add_sst(dir: &Path) {
        let engine = OldRelease::open(dir).unwrap();
        let mut batch = WriteBatch::new();
        batch.put(ColumnFamily::Default, "k", "v");
        engine.write(batch).unwrap();
        engine.flush().unwrap();
    }

    fn create_database() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        add_sst(dir.path());
        dir
    }

    #[test]
    fn valid_manifests_are_accepted() {
        let dir = create_database();
        verify(dir.path()).unwrap();
        verify(&dir.path().join("missing")).unwrap();
        verify(&dir.path().join("lock")).unwrap();
    }

    /// Returns the directory of the last keyspace that has SSTs.
    fn keyspace_with_ssts(dir: &Path) -> PathBuf {
        let mut keyspaces = list(&dir.join("keyspaces")).unwrap();
        keyspaces.retain(|keyspace| !list(&keyspace.join("tables")).unwrap().is_empty());
        keyspaces.into_iter().max().unwrap()
    }

    #[test]
    fn every_manifest_bit_flip_is_rejected() {
        let dir = create_database();
        let keyspace = keyspace_with_ssts(dir.path());
        let current = keyspace.join("current");
        let newest = || {
            let number = u64::from_le_bytes(fs::read(&current).unwrap()[..8].try_into().unwrap());
            (number, fs::read(keyspace.join(format!("v{number}"))).unwrap())
        };
        let (_, before) = newest();
        add_sst(dir.path());
        let (number, now) = newest();
        assert_ne!(now, before);

        // Put the previous manifest back on disk, to check that verification reports a bit flip
        // instead of falling back to the previous manifest.
        fs::write(keyspace.join(format!("v{}", number - 1)), before).unwrap();

        for file in [current.clone(), keyspace.join(format!("v{number}"))] {
            let intact = fs::read(&file).unwrap();
            for bit in 0..intact.len() * 8 {
                let mut corrupted = intact.clone();
                corrupted[bit / 8] ^= 1 << (bit % 8);
                fs::write(&file, corrupted).unwrap();
                let result = verify_keyspace(&keyspace);
                assert!(matches!(result, Err(Error::Corrupt { .. })), "bit {bit} of {file:?}");
            }
            fs::write(&file, intact).unwrap();
        }
        verify(dir.path()).unwrap();
    }

    #[test]
    fn missing_current_file_is_rejected() {
        let dir = create_database();
        let keyspace = keyspace_with_ssts(dir.path());
        fs::remove_file(keyspace.join("current")).unwrap();
        assert!(matches!(verify(dir.path()), Err(Error::Corrupt { .. })));
    }
}
