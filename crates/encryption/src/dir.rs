//! The `KEYS` file of a data directory.
//!
//! Invariant: both copies of the file are durable before a new data key encrypts anything.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use runtime::Fs;
use types::sync::Mutex;

use crate::{KeySet, Keyring, MasterKeys, Result};

/// There are two copies, because losing the keys loses all data of the node.
const FILES: [&str; 2] = ["KEYS-COPY", "KEYS"];

/// The data keys of a locked directory.
#[derive(Debug)]
pub struct DirKeys {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    /// `None` if the directory is not encrypted.
    set: Mutex<Option<KeySet>>,
    keyring: Keyring,
}

impl DirKeys {
    /// Reads the keys of `dir` without changing any file. Returns `None` if it has no `KEYS` file.
    pub fn read(fs: &dyn Fs, dir: &Path, masters: &MasterKeys) -> Result<Option<KeySet>> {
        KeySet::decode(&read_copies(fs, dir)?, masters)
    }

    /// Opens the keys of `dir`, which the caller has locked.
    ///
    /// If the newest of `masters` is new to the directory, this adds a data key. That enables
    /// encryption or starts a rotation. The caller must then rewrite all older data, and finally call
    /// [`retire_old_keys`](DirKeys::retire_old_keys).
    pub fn open(fs: Arc<dyn Fs>, dir: &Path, masters: &MasterKeys) -> Result<DirKeys> {
        let copies = read_copies(&*fs, dir)?;
        let is_intact = copies.len() == FILES.len() && copies[0] == copies[1];

        let set = match KeySet::decode(&copies, masters)? {
            None if masters.is_empty() => None,
            None => Some(write(&*fs, dir, KeySet::new(masters))?),
            Some(mut set) => {
                let is_rotating = set.rewrap(masters);
                if is_rotating {
                    set.add_key();
                }
                if is_rotating || !is_intact {
                    set = write(&*fs, dir, set)?;
                } else {
                    // The last process may have been killed before its rename was durable.
                    fs.sync_dir(dir)?;
                }
                Some(set)
            }
        };

        let keyring = set.as_ref().map(KeySet::keyring).unwrap_or_default();
        Ok(DirKeys { fs, dir: dir.to_owned(), set: Mutex::new(set), keyring })
    }

    /// Returns the keyring for the directory's files.
    pub fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Returns the fingerprint of the master key that the directory needs, if it is encrypted.
    pub fn master_key(&self) -> Option<String> {
        self.set.lock().as_ref()?.master().newest_fingerprint()
    }

    /// Returns whether the directory may still hold plaintext or data with an older key.
    pub fn has_old_keys(&self) -> bool {
        self.set.lock().as_ref().is_some_and(KeySet::has_old_keys)
    }

    /// Removes the older data keys from the `KEYS` file. The next process also rejects plaintext.
    /// No file that needs such a key may exist, or may come back in a crash.
    pub fn retire_old_keys(&self) -> Result<()> {
        let Some(mut set) = self.set.lock().clone().filter(KeySet::has_old_keys) else {
            return Ok(());
        };
        set.retire_old_keys();
        let set = write(&*self.fs, &self.dir, set)?;
        *self.set.lock() = Some(set);
        Ok(())
    }
}

/// Returns the copies that exist. An unreadable copy is an error only if it is the last one.
fn read_copies(fs: &dyn Fs, dir: &Path) -> Result<Vec<Vec<u8>>> {
    let mut copies = Vec::new();
    let mut failure = None;
    for name in FILES {
        match fs.read(&dir.join(name)) {
            Ok(copy) => copies.extend(copy),
            Err(error) => failure = Some(error),
        }
    }

    match failure {
        Some(error) if copies.is_empty() => Err(error.into()),
        _ => Ok(copies),
    }
}

fn write(fs: &dyn Fs, dir: &Path, set: KeySet) -> Result<KeySet> {
    let file = set.encode()?;
    for path in FILES.map(|name| dir.join(name)) {
        fs.replace(&path, &file)?;
    }
    Ok(set)
}
