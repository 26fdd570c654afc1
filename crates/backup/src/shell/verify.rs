//! Verifies backups by reading and validating every file that a restore would need.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, future::LocalBoxFuture, stream};

use super::{Progress, Repository};
use crate::{Chunk, ChunkId, Error, KeySet, Result, chunk::check_storable};

/// The number of chunks read concurrently.
const READERS: usize = 4;

/// A corrupt or missing backup file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    /// The error, which names the file and describes the corruption.
    pub error: Error,
    /// The ID of the corrupt chunk, or `None` if the manifest is corrupt.
    pub chunk: Option<ChunkId>,
    /// The backups that cannot be fully restored because of this file.
    pub backups: Vec<String>,
}

/// The summary of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifySummary {
    /// The number of backups checked.
    pub backups: usize,
    /// The number of distinct chunks checked. A shared chunk is read only once.
    pub chunks: usize,
    /// The uncompressed size of the checked chunks in bytes.
    pub bytes: u64,
    /// The corrupt or missing files.
    pub corrupt: Vec<Corruption>,
}

/// Reads and validates the manifests and chunks of `backups`.
///
/// # Errors
/// Returns an error if the storage cannot be read, a file was written by a newer version, or no
/// cluster would accept a pair.
/// Corruption is reported in the summary, not as an error.
pub fn verify<'a>(
    repository: &'a Repository,
    backups: &'a [String],
    progress: &'a Progress,
) -> LocalBoxFuture<'a, Result<VerifySummary>> {
    Box::pin(async move {
        let mut run =
            Run { repository, progress, verified: VerifySummary::default(), read: BTreeMap::new() };
        for name in backups {
            match repository.with_pin(name, run.verify_backup(name)).await {
                Ok(()) => run.verified.backups += 1,
                // A concurrent prune has removed the backup, which is not corruption.
                Err(Error::NotFound(_)) if backups.len() > 1 => {}
                Err(error) => return Err(error),
            }
        }
        run.verified.chunks = run.read.len();
        Ok(run.verified)
    })
}

struct Run<'a> {
    repository: &'a Repository,
    progress: &'a Progress,
    verified: VerifySummary,
    /// The chunks read so far. A corrupt chunk maps to its index in `verified.corrupt`.
    read: BTreeMap<ChunkId, Option<usize>>,
}

impl Run<'_> {
    /// Verifies a backup's manifest and chunks. Skips chunks that were already verified for another
    /// backup.
    async fn verify_backup(&mut self, name: &str) -> Result<()> {
        let Run { repository, progress, verified, read } = self;
        let corruption =
            |cause, chunk| Corruption { error: cause, chunk, backups: vec![name.to_owned()] };

        let manifest = match repository.manifest(name).await {
            Ok(manifest) => manifest,
            Err(cause @ Error::Corrupt { .. }) => {
                verified.corrupt.push(corruption(cause, None));
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if let Some(defect) = manifest.defect() {
            let cause = Error::Corrupt { name: name.to_owned(), detail: defect.to_owned() };
            verified.corrupt.push(corruption(cause, None));
        }

        // Backups share chunks, so read each chunk only once.
        let mut chunks: BTreeMap<ChunkId, (KeySet, &Chunk)> = BTreeMap::new();
        for section in &manifest.sections {
            chunks.extend(section.chunks.iter().map(|chunk| (chunk.id, (section.key_set, chunk))));
        }
        let mut unread = Vec::new();
        for (id, chunk) in chunks {
            match read.get(&id) {
                Some(Some(index)) => verified.corrupt[*index].backups.push(name.to_owned()),
                Some(None) => {}
                None => unread.push(chunk),
            }
        }

        progress.add_steps(unread.len());
        // A partial backup can have the empty key, which a restore puts into a keyspace.
        let check = async |key_set, chunk| {
            let pairs = repository.pairs(chunk).await?;
            let mut pairs = pairs.iter().filter(|pair| !pair.key.is_empty());
            pairs.try_for_each(|pair| check_storable(key_set, pair))
        };
        let results = stream::iter(unread)
            .map(async |(key_set, chunk)| (chunk, check(key_set, chunk).await.err()));
        let mut results = results.buffer_unordered(READERS);
        while let Some((chunk, error)) = results.next().await {
            progress.finish_step();
            progress.add_bytes(chunk.bytes);
            let index = match error {
                None => None,
                Some(cause @ Error::Corrupt { .. }) => {
                    // If the backup could not be pinned, a concurrent prune may have removed the
                    // chunk. That is not corruption, so check that the manifest still exists.
                    repository.manifest(name).await?;
                    verified.corrupt.push(corruption(cause, Some(chunk.id)));
                    Some(verified.corrupt.len() - 1)
                }
                Some(error) => return Err(error),
            };
            verified.bytes += chunk.bytes;
            read.insert(chunk.id, index);
        }
        Ok(())
    }
}

impl VerifySummary {
    /// Removes the corrupt files and returns how many there were.
    ///
    /// A backup deduplicates chunks by file name without reading them, so a corrupt chunk must be
    /// removed before it can be repaired. The next backup then rewrites the chunk if the cluster
    /// still has the same data. A backup with a corrupt manifest cannot be repaired.
    ///
    /// # Errors
    /// Returns an error if the storage cannot be written or another writer holds the lock.
    pub async fn remove_corrupt(&self, repository: &Repository) -> Result<usize> {
        let removed = repository.with_lock(async {
            for Corruption { chunk, backups, .. } in &self.corrupt {
                match chunk {
                    Some(id) => repository.remove_chunk(*id).await?,
                    None => drop(repository.remove_manifest(&backups[0]).await?),
                }
            }
            Ok(self.corrupt.len())
        });
        removed.await
    }
}
