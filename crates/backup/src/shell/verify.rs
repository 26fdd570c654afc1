//! Reads backups as a restore would, and says which are whole.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};

use super::{Progress, Repository};
use crate::{Error, Piece, PieceId, Result};

/// Pieces that are read at once.
const READERS: usize = 4;

/// A file that is not what it should be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// What is wrong, and with which file.
    pub what: Error,
    /// The piece that it is; `None`: it is what says which pieces its backup has.
    pub piece: Option<PieceId>,
    /// The backups that can't be restored whole because of it.
    pub backups: Vec<String>,
}

/// What was read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// How many backups.
    pub backups: usize,
    /// How many pieces; those that several backups have were read once.
    pub pieces: usize,
    /// Bytes of pairs in them.
    pub bytes: u64,
    /// What is not as it should be.
    pub damaged: Vec<Damage>,
}

/// Reads everything that the `backups` consist of.
///
/// # Errors
/// The place can't be read, or has something of a later release. Damage is no error here, but what was looked for.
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
    /// The pieces read so far. A corrupt piece has its index in `verified.damaged`.
    read: BTreeMap<PieceId, Option<usize>>,
}

impl Run<'_> {
    /// Checks a manifest, and those of its pieces that no earlier backup shares.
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
                    // Without a pin, the piece may be missing because its backup was just pruned.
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
    /// Removes damaged files, and returns how many there were. The next backup writes pieces anew if the cluster still has their
    /// data: it looks for names, and does not read what is there. A backup of which nobody can say any more what it had is gone.
    ///
    /// # Errors
    /// The place can't be written to, or somebody else does.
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
