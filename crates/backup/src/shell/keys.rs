//! The keys of an encrypted repository.
//!
//! A repository has one data key for its lifetime, because chunk names depend on it. A new master key
//! only encrypts that data key again. A repository never mixes encrypted and plaintext files.

use std::sync::Arc;

use encryption::{KeySet, MasterKeys};

use super::{
    Repository, Storage,
    repository::{BACKUPS, CHUNKS, LOGS, SEGMENTS, UNFINISHED},
};
use crate::{Error, Result};

/// The two copies of the data key, in the order in which they are written. Earlier releases take the
/// first one for a checkpoint of a newer format, and then fail before they write or prune anything.
pub(super) const KEY_FILES: [&str; 2] = ["unfinished/00000000-000000-000.KEYS", "KEYS"];

impl Repository {
    /// Opens the repository in `storage` without changing it. `masters` must be empty unless the
    /// repository is encrypted or has no files.
    ///
    /// # Errors
    /// Returns [`Error::Key`] if the key is missing, wrong or superfluous.
    pub async fn open(storage: Arc<dyn Storage>, masters: &MasterKeys) -> Result<Repository> {
        let keys = read_keys(&*storage, masters).await?.0;
        Ok(Repository::new(storage).with_keys(keys.as_ref()))
    }

    /// Returns the fingerprint of the master key that the repository in `storage` needs, or `None`
    /// if it has no keys.
    ///
    /// # Errors
    /// Returns the errors of [`Repository::open`].
    pub async fn master_key(storage: &dyn Storage, masters: &MasterKeys) -> Result<Option<String>> {
        let keys = read_keys(storage, masters).await?.0;
        Ok(keys.and_then(|keys| keys.master().newest_fingerprint()))
    }

    /// Returns whether the repository is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.keyring().is_enabled()
    }

    /// Opens the repository in order to write backups. With a master key, this encrypts an empty
    /// repository, and switches an encrypted one to the newest master key.
    ///
    /// # Errors
    /// Returns the errors of [`Repository::open`]. Also fails if the keys must change while another
    /// backup or prune is running.
    pub async fn open_for_backup(
        storage: Arc<dyn Storage>,
        masters: &MasterKeys,
    ) -> Result<Repository> {
        let repository = Repository::new(Arc::clone(&storage));
        let (keys, is_current) = read_keys(&*storage, masters).await?;
        if is_current {
            return Ok(repository.with_keys(keys.as_ref()));
        }

        // A continuous backup without a key must not start while the repository becomes encrypted.
        let log_storage = storage.for_log();
        let update = async {
            let log_lock = if keys.is_none() { Some(log_storage.lock().await?) } else { None };
            let written = write_keys(&*storage, masters).await;
            if let Some(lock) = log_lock {
                log_storage.unlock(lock).await;
            }
            written
        };

        let lock = storage.lock().await?;
        let updated = update.await;
        storage.unlock(lock).await;
        Ok(repository.with_keys(Some(&updated?)))
    }
}

/// Returns the repository's keys, and whether the files need no update for `masters`.
pub(super) async fn read_keys(
    storage: &dyn Storage,
    masters: &MasterKeys,
) -> Result<(Option<KeySet>, bool)> {
    let mut copies = Vec::new();
    for name in KEY_FILES {
        copies.extend(storage.get(name).await?.map(Vec::from));
    }
    let is_intact = copies.len() == KEY_FILES.len() && copies[0] == copies[1];

    match KeySet::decode(&copies, masters).map_err(|error| key_error(storage.name(), error))? {
        Some(keys) => {
            let is_current = is_intact && !keys.clone().rewrap(masters);
            Ok((Some(keys), is_current))
        }
        None if masters.is_empty() => Ok((None, true)),
        None => check_empty(storage).await.map(|()| (None, false)),
    }
}

/// Creates or updates the key files. The caller must hold the write lock.
async fn write_keys(storage: &dyn Storage, masters: &MasterKeys) -> Result<KeySet> {
    let mut keys = read_keys(storage, masters).await?.0.unwrap_or_else(|| {
        let mut keys = KeySet::new(masters);
        keys.retire_old_keys();
        keys
    });
    keys.rewrap(masters);

    let file = keys.encode().map_err(|error| key_error(storage.name(), error))?;
    for name in KEY_FILES {
        storage.put(name, file.clone()).await?;
    }
    Ok(keys)
}

async fn check_empty(storage: &dyn Storage) -> Result<()> {
    for dir in [BACKUPS, LOGS, UNFINISHED, SEGMENTS, CHUNKS] {
        if !storage.list(dir).await?.is_empty() {
            let reason = "has backups but no KEYS file, so it is not encrypted or has lost that \
                          file; omit --key-file, or back up to a new location";
            return Err(Error::Key { name: storage.name(), reason: reason.to_owned() });
        }
    }
    Ok(())
}

pub(super) fn key_error(name: String, error: encryption::Error) -> Error {
    Error::Key { name, reason: error.to_string() }
}
