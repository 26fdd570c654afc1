//! Verifies backups by reading and validating every file that a restore would need.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};

use super::{Progress, Repository};
use crate::{Error, Piece, PieceId, Result};

/// The number of chunks read concurrently.
const READERS: usize = 4;

/// A corrupt or missing backup file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The error, which names the file and describes the corruption.
    pub what: Error,
    /// The id of the corrupt chunk, or `None` if the manifest is corrupt.
    pub piece: Option<PieceId>,
    /// The backups that cannot be fully restored because of this file.
    pub backups: Vec<String>,
}

/// The summary of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// The number of backups checked.
    pub backups: usize,
    /// The number of distinct chunks checked. A shared chunk is read only once.
    pub pieces: usize,
    /// The uncompressed size of the checked chunks in bytes.
    pub bytes: u64,
    /// The corrupt or missing files.
    pub damaged: Vec<Damage>,
}

/// Reads and validates the manifests and chunks of `backups`.
///
/// # Errors
/// Returns an error if the storage cannot be read or a file was written by a newer version.
/// Corruption is reported in the summary, not as an error.
pub async fn verify(
    repository: &Repository,
    backups: &[String],
    progress: &Progress,
) -> Result<Verified> {
    let mut run =
        Run { repository, progress, verified: Verified::default(), read: BTreeMap::new() };
    for name in backups {
        match repository.pinned(name, run.backup(name)).await {
            Ok(()) => run.verified.backups += 1,
            // A concurrent prune has removed the backup, which is not corruption.
            Err(Error::NotFound(_)) if 1 < backups.len() => {}
            Err(error) => return Err(error),
        }
    }
    run.verified.pieces = run.read.len();
    Ok(run.verified)
}

struct Run<'a> {
    repository: &'a Repository,
    progress: &'a Progress,
    verified: Verified,
    /// The chunks read so far. A corrupt chunk maps to its index in `verified.corrupt`.
    read: BTreeMap<PieceId, Option<usize>>,
}

impl Run<'_> {
    /// Verifies a backup's manifest, and its chunks that have not been verified yet.
    async fn backup(&mut self, name: &str) -> Result<()> {
        let Run { repository, progress, verified, read } = self;
        let damage = |what, piece| Damage { what, piece, backups: vec![name.to_owned()] };
        let manifest = match repository.manifest(name).await {
            Ok(manifest) => manifest,
            Err(what @ Error::Damaged { .. }) => {
                verified.damaged.push(damage(what, None));
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if let Some(flaw) = manifest.flaw() {
            let what = Error::Damaged { name: name.to_owned(), what: flaw.to_owned() };
            verified.damaged.push(damage(what, None));
        }
        let pieces: BTreeMap<PieceId, &Piece> = manifest.pieces().map(|p| (p.id, p)).collect();
        let mut unread = Vec::new();
        for (id, piece) in pieces {
            match read.get(&id) {
                Some(Some(index)) => verified.damaged[*index].backups.push(name.to_owned()),
                Some(None) => {}
                None => unread.push(piece),
            }
        }
        progress.expect(unread.len());
        let results =
            stream::iter(unread).map(async |piece| (piece, repository.pairs(piece).await.err()));
        let mut results = results.buffer_unordered(READERS);
        while let Some((piece, error)) = results.next().await {
            progress.step();
            progress.moved(piece.bytes);
            let index = match error {
                None => None,
                Some(what @ Error::Damaged { .. }) => {
                    // Without a pin, the chunk may be missing because its backup was just pruned.
                    // Check that the manifest still exists.
                    repository.manifest(name).await?;
                    verified.damaged.push(damage(what, Some(piece.id)));
                    Some(verified.damaged.len() - 1)
                }
                Some(error) => return Err(error),
            };
            verified.bytes += piece.bytes;
            read.insert(piece.id, index);
        }
        Ok(())
    }
}

impl Verified {
    /// Removes the corrupt files and returns their number.
    ///
    /// A backup deduplicates chunks by file name without reading them, so a corrupt chunk must be
    /// removed before it can be repaired. The next backup then rewrites the chunk if the cluster
    /// still has the same data. A backup with a corrupt manifest is lost.
    ///
    /// # Errors
    /// Returns an error if the storage cannot be written or another writer holds the lock.
    pub async fn remove_damaged(&self, repository: &Repository) -> Result<usize> {
        let removed = repository.alone(async {
            for Damage { piece, backups, .. } in &self.damaged {
                match piece {
                    Some(id) => repository.remove_piece(*id).await?,
                    None => drop(repository.remove_manifest(&backups[0]).await?),
                }
            }
            Ok(self.damaged.len())
        });
        removed.await
    }
}
