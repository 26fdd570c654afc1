//! Replaces lost key files, since a running backup may hold the last copy of the data key.

use futures_util::future::try_join_all;
use types::{Bytes, codec, sync::Mutex};

use crate::{Error, Repository, Result, shell::keys::KEY_FILES};

/// The last known contents of a repository's key files. Keeping the bytes preserves a rotation to a
/// master key that this process does not have.
#[derive(Default)]
pub(super) struct KeyFiles(Mutex<Option<Bytes>>);

impl KeyFiles {
    /// Rewrites the missing or corrupt key files, and returns their names. The caller must hold a
    /// write lock.
    ///
    /// # Errors
    /// Returns [`Error::Key`] if the repository no longer has this process's data key.
    pub(super) async fn repair(&self, repository: &Repository) -> Result<Vec<&'static str>> {
        if !repository.keyring().is_enabled() {
            return Ok(Vec::new());
        }
        let storage = repository.storage();
        let replaced = || Error::Key {
            name: storage.name(),
            reason: "no longer has the keys that this backup opened; restart the backup".to_owned(),
        };

        let mut copies = try_join_all(KEY_FILES.map(|name| storage.get(name))).await?;
        for copy in &mut copies {
            copy.take_if(|file| codec::get_record(file).is_err());
        }
        let known = self.0.lock().clone();
        let newest = copies.iter().flatten().next().or(known.as_ref()).ok_or_else(replaced)?;

        // A rotation keeps the data key. Only an empty repository gets a new one, and then has no
        // head that this process can read.
        let has_changed = known.as_ref().is_some_and(|known| known != newest);
        if has_changed && repository.heads().await?.0.is_empty() {
            return Err(replaced());
        }
        *self.0.lock() = Some(newest.clone());

        let mut repaired = Vec::new();
        for (name, copy) in KEY_FILES.into_iter().zip(&copies) {
            if copy.is_none() {
                storage.put(name, newest.to_vec()).await?;
                repaired.push(name);
            }
        }
        Ok(repaired)
    }
}
