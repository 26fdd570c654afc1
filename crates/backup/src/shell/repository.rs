//! The layout of manifests, chunks and checkpoints in backup storage. See
//! docs/internals/backup-format.md.

use std::{collections::BTreeSet, sync::Arc};

use client::ExpiringPair;
use encryption::{Context, FileKind, KeySet, Keyring, MasterKeys};
use futures_util::future::try_join_all;
use types::{Bytes, ClusterId, codec::DecodeError};

use super::{
    Storage,
    keys::{KEY_FILES, key_error, read_keys},
};
use crate::{Chunk, ChunkId, Error, Manifest, Result};

pub(super) const BACKUPS: &str = "backups";
pub(super) const CHUNKS: &str = "pieces";
pub(super) const UNFINISHED: &str = "unfinished";
pub(super) const LOGS: &str = "logs";
pub(super) const SEGMENTS: &str = "segments";

/// The number of files removed concurrently. A nightly prune removes at least 8,640 segments, and a
/// backup removes one checkpoint per region.
pub(super) const REMOVERS: usize = 16;

/// A lock file, and the subdirectories in which its owner creates files.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteLock {
    pub(super) name: &'static str,
    pub(super) dirs: &'static [&'static str],
}

impl WriteLock {
    /// The lock of a backup or a prune.
    pub(super) const BACKUP: WriteLock =
        WriteLock { name: "LOCK", dirs: &[BACKUPS, CHUNKS, UNFINISHED] };
    /// The lock of a continuous backup, which must not block backups and prunes.
    pub(super) const LOG: WriteLock = WriteLock { name: "LOG-LOCK", dirs: &[LOGS, SEGMENTS] };
}

/// The backups in one storage location. Clones share the same storage.
#[derive(Clone, Debug)]
pub struct Repository {
    storage: Arc<dyn Storage>,
    keyring: Keyring,
}

/// The backups that a restore can choose from.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Candidates {
    /// The newest readable backup of each cluster, newest first.
    pub newest: Vec<Manifest>,
    /// The name and error of the newest backup whose manifest is unreadable. The cluster of that
    /// backup is unknown.
    pub unreadable: Option<(String, Error)>,
}

/// A checkpoint, which records completed sections of a running or interrupted backup.
#[derive(Clone, Debug)]
pub(super) struct Checkpoint {
    /// The checkpoint's file name.
    pub(super) name: String,
    /// The backup's header and the completed sections.
    pub(super) manifest: Manifest,
}

impl Repository {
    /// Creates a repository without encryption on top of `storage`. See also [`Repository::open`].
    pub fn new(storage: Arc<dyn Storage>) -> Repository {
        Repository { storage, keyring: Keyring::default() }
    }

    /// Returns the repository with another handle to the same files.
    #[must_use]
    pub fn with_storage(self, storage: Arc<dyn Storage>) -> Repository {
        Repository { storage, ..self }
    }

    pub(super) fn with_keys(self, keys: Option<&KeySet>) -> Repository {
        Repository { keyring: keys.map(KeySet::keyring).unwrap_or_default(), ..self }
    }

    pub(super) fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    pub(super) fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Returns the same repository with the write lock of continuous backups.
    pub(super) fn for_log(&self) -> Repository {
        Repository { storage: self.storage.for_log(), keyring: self.keyring.clone() }
    }

    /// Reads and decrypts a file. Every manifest, chunk, head and segment is read here.
    pub(super) async fn read(&self, path: &str) -> Result<Option<Bytes>> {
        let Some(file) = self.storage.get(path).await? else { return Ok(None) };
        let unwrapped =
            self.keyring.unwrap_record(Context::named(FileKind::Backup, path), file.into());
        let (contents, _) = unwrapped.map_err(|error| key_error(path.to_owned(), error))?;
        Ok(Some(contents.into()))
    }

    /// Encrypts and writes a file. Every manifest, chunk, head and segment is written here.
    pub(super) async fn write(&self, path: &str, contents: Vec<u8>) -> Result<()> {
        let file = self.keyring.wrap(Context::named(FileKind::Backup, path), contents);
        self.storage.put(path, file).await
    }

    pub(super) async fn list(&self, dir: &str) -> Result<Vec<String>> {
        self.storage.list(dir).await
    }

    pub(super) async fn remove(&self, path: &str) -> Result<()> {
        self.storage.remove(path).await
    }

    /// Runs `work` while holding the repository's write lock.
    pub(super) async fn with_lock<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let lock = self.storage.lock().await?;
        let checked = async {
            if !self.keyring.is_enabled() {
                // Another process may have encrypted the repository since it was opened.
                read_keys(&*self.storage, &MasterKeys::default()).await?;
            }
            work.await
        };
        let result = checked.await;
        self.storage.unlock(lock).await;
        result
    }

    /// Runs `work` with the backup `name` pinned, so that a prune cannot remove the backup.
    ///
    /// If pinning fails, for example with read-only S3 credentials, `work` runs without this
    /// protection.
    pub(super) async fn with_pin<T>(
        &self,
        name: &str,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let path = format!("{BACKUPS}/{name}");
        let pin = self.storage.pin(&path).await.ok();

        let check = async || match self.read(&path).await? {
            Some(_) => Ok(()),
            None => Err(Error::NotFound(format!("backup {name} was pruned"))),
        };
        let result = async {
            check().await?;
            match work.await {
                Err(corrupt @ Error::Corrupt { .. }) => check().await.and(Err(corrupt)),
                result => result,
            }
        };
        let result = result.await;

        if let Some(pin) = pin {
            pin.release().await;
        }
        result
    }

    /// Returns the names of all backups, oldest first.
    ///
    /// # Errors
    /// Returns an error if the storage cannot be listed.
    pub async fn names(&self) -> Result<Vec<String>> {
        let mut names = self.list(BACKUPS).await?;
        names.retain(|name| is_backup_name(name));
        names.sort_unstable();
        Ok(names)
    }

    /// Returns the name of the newest backup. If `prefix` is given, only names with that prefix are
    /// considered.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if no backup matches.
    pub async fn find(&self, prefix: Option<&str>) -> Result<String> {
        let found =
            self.names().await?.into_iter().rfind(|name| name.starts_with(prefix.unwrap_or("")));
        found.ok_or_else(|| {
            let storage = self.storage.name();
            Error::NotFound(match prefix {
                Some(prefix) => format!("no backup matching {prefix} found in {storage}"),
                None => format!("no backup found in {storage}"),
            })
        })
    }

    /// Finds the newest backup of each cluster, among those whose name starts with `prefix`.
    ///
    /// # Errors
    /// Returns an error if no backup matches or the storage cannot be read.
    pub async fn candidates(&self, prefix: Option<&str>) -> Result<Candidates> {
        self.find(prefix).await?;

        let mut found = Candidates::default();
        let names = self.names().await?.into_iter().rev();
        for name in names.filter(|name| name.starts_with(prefix.unwrap_or(""))) {
            match self.manifest(&name).await {
                Ok(manifest) => {
                    let cluster = manifest.header.cluster;
                    if found.newest.iter().all(|newer| newer.header.cluster != cluster) {
                        found.newest.push(manifest);
                    }
                }
                // A concurrent prune has removed the backup.
                Err(Error::NotFound(_)) => {}
                Err(error @ (Error::Corrupt { .. } | Error::Newer { .. })) => {
                    found.unreadable.get_or_insert((name, error));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Reads the manifest of the backup `name`.
    ///
    /// # Errors
    /// Returns an error if the manifest is missing, corrupt, or was written by a newer version.
    pub async fn manifest(&self, name: &str) -> Result<Manifest> {
        let path = format!("{BACKUPS}/{name}");
        let file = self.read(&path).await?;
        let file = file.ok_or_else(|| Error::NotFound(format!("manifest {path} not found")))?;
        let manifest =
            Manifest::decode(&file).map_err(|error| Error::undecodable(path.clone(), error))?;
        if manifest.header.name() == name {
            Ok(manifest)
        } else {
            let detail = format!("the manifest belongs to backup {}", manifest.header.name());
            Err(Error::Corrupt { name: path, detail })
        }
    }

    pub(super) async fn put_manifest(&self, manifest: &Manifest) -> Result<()> {
        let name = format!("{BACKUPS}/{}", manifest.header.name());
        self.write(&name, manifest.encode()).await
    }

    /// Removes a manifest unless a reader has pinned it. Returns true if the manifest no longer
    /// exists.
    pub(super) async fn remove_manifest(&self, name: &str) -> Result<bool> {
        self.storage.remove_unless_pinned(&format!("{BACKUPS}/{name}")).await
    }

    /// Lists the IDs of all stored chunks, without verifying their contents.
    pub(super) async fn chunks(&self) -> Result<BTreeSet<ChunkId>> {
        let names = self.list(CHUNKS).await?;
        Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// Returns [`Error::Corrupt`] if a chunk of `manifest` is missing. Reads no chunk.
    pub(super) async fn check_chunks(&self, manifest: &Manifest) -> Result<()> {
        let stored = self.chunks().await?;
        let Some(lost) = manifest.chunks().find(|chunk| !stored.contains(&chunk.id)) else {
            return Ok(());
        };
        let name = format!("backup {}", manifest.header.name());
        Err(Error::Corrupt { name, detail: format!("{} is missing", chunk_name(lost.id)) })
    }

    /// Reads and verifies a chunk, and returns its pairs.
    ///
    /// # Errors
    /// Returns an error if the chunk is missing, corrupt, or was written by a newer version.
    pub async fn pairs(&self, chunk: &Chunk) -> Result<Vec<ExpiringPair>> {
        let name = chunk_name(chunk.id);
        let Some(file) = self.read(&name).await? else {
            return Err(Error::Corrupt { name, detail: "the file is missing".to_owned() });
        };
        let chunk = chunk.clone();
        let keyring = self.keyring.clone();
        let decoded = tokio::task::spawn_blocking(move || chunk.decode(&keyring, &file)).await;
        let decoded = decoded.unwrap_or(Err(DecodeError::Invalid("chunk")));
        decoded.map_err(|error| Error::undecodable(name, error))
    }

    pub(super) async fn put_chunk(&self, id: ChunkId, file: Vec<u8>) -> Result<()> {
        self.write(&chunk_name(id), file).await
    }

    pub(super) async fn remove_chunk(&self, id: ChunkId) -> Result<()> {
        self.remove(&chunk_name(id)).await
    }

    /// Reads the checkpoints of unfinished backups, optionally for one cluster only. A corrupt
    /// checkpoint is skipped, so its sections are backed up again.
    pub(super) async fn checkpoints(&self, cluster: Option<ClusterId>) -> Result<Vec<Checkpoint>> {
        let mut found = Vec::new();
        let is_checkpoint =
            |name: &String| name.split_once('.').is_some_and(|(stem, _)| is_backup_name(stem));
        for name in self.list(UNFINISHED).await?.into_iter().filter(is_checkpoint) {
            let path = format!("{UNFINISHED}/{name}");
            if KEY_FILES.contains(&path.as_str()) {
                continue;
            }
            let Some(file) = self.read(&path).await? else { continue };
            let manifest = match Manifest::decode(&file) {
                Ok(manifest) => manifest,
                Err(error) if error.is_newer() => return Err(Error::undecodable(name, error)),
                Err(_) => continue,
            };
            if cluster.is_none_or(|cluster| cluster == manifest.header.cluster) {
                found.push(Checkpoint { name, manifest });
            }
        }
        Ok(found)
    }

    /// Writes a checkpoint. `number` must be unique within the backup.
    pub(super) async fn put_checkpoint(&self, checkpoint: &Manifest, number: usize) -> Result<()> {
        let name = format!("{UNFINISHED}/{}.{number}", checkpoint.header.name());
        self.write(&name, checkpoint.encode()).await
    }

    pub(super) async fn remove_checkpoint(&self, name: &str) -> Result<()> {
        self.remove(&format!("{UNFINISHED}/{name}")).await
    }

    /// Removes all checkpoints of the named backup.
    pub(super) async fn remove_checkpoints(&self, backup: &str) -> Result<()> {
        let mut names = self.list(UNFINISHED).await?;
        names.retain(|name| name.split_once('.').is_some_and(|(stem, _)| stem == backup));
        for batch in names.chunks(REMOVERS) {
            try_join_all(batch.iter().map(|name| self.remove_checkpoint(name))).await?;
        }
        Ok(())
    }
}

/// Returns true if `name` has the form `20260131-081500-123`. This check is needed because users
/// may keep other files or nested repositories next to the manifests.
pub(super) fn is_backup_name(name: &str) -> bool {
    let digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit()).then_some(part.len());
    name.split('-').map(digits).eq([Some(8), Some(6), Some(3)])
}

fn chunk_name(id: ChunkId) -> String {
    format!("{CHUNKS}/{id}")
}
