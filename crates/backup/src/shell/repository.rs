//! The files of a place, under their names (docs/backup-format.md).

use std::{collections::BTreeSet, sync::Arc};

use client::LastingPair;
use types::{ClusterId, codec::DecodeError};

use super::Storage;
use crate::{Error, Manifest, Piece, PieceId, Result};

const BACKUPS: &str = "backups";
const PIECES: &str = "pieces";
const UNFINISHED: &str = "unfinished";

/// All folders of a place.
pub(super) const FOLDERS: [&str; 3] = [BACKUPS, PIECES, UNFINISHED];

/// The backups of a place. Clones are the same.
#[derive(Clone, Debug)]
pub struct Repository {
    storage: Arc<dyn Storage>,
}

/// The backups that a restore can choose from.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Candidates {
    /// The newest readable backup of each cluster, newest first.
    pub newest: Vec<Manifest>,
    /// The name and error of the newest backup whose manifest is unreadable. Its cluster is unknown.
    pub unreadable: Option<(String, Error)>,
}

/// Sections of a backup that is under way, or was cut short.
#[derive(Clone, Debug)]
pub(super) struct Unfinished {
    /// The file.
    pub(super) name: String,
    /// What it says.
    pub(super) manifest: Manifest,
}

impl Repository {
    /// The backups in `storage`.
    pub fn new(storage: Arc<dyn Storage>) -> Repository {
        Repository { storage }
    }

    /// Does `work` while nobody else writes to the place.
    pub(super) async fn alone<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let lock = self.storage.lock().await?;
        let done = work.await;
        self.storage.unlock(lock).await;
        done
    }

    /// Runs `work` while no prune can remove the backup `name`.
    ///
    /// A reader that cannot pin the backup, such as one with read-only S3 credentials, runs unprotected.
    pub(super) async fn pinned<T>(
        &self,
        name: &str,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let path = format!("{BACKUPS}/{name}");
        let pin = self.storage.pin(&path).await.ok();
        let check = async || match self.storage.get(&path).await? {
            Some(_) => Ok(()),
            None => Err(Error::NotFound(format!("backup {name} was pruned"))),
        };
        let done = async {
            check().await?;
            match work.await {
                Err(corrupt @ Error::Damaged { .. }) => check().await.and(Err(corrupt)),
                done => done,
            }
        };
        let done = done.await;
        if let Some(pin) = pin {
            pin.release().await;
        }
        done
    }

    /// The names of all backups, oldest first.
    ///
    /// # Errors
    /// The place can't be read.
    pub async fn names(&self) -> Result<Vec<String>> {
        let mut names = self.storage.list(BACKUPS).await?;
        names.retain(|name| is_backup_name(name));
        names.sort();
        Ok(names)
    }

    /// The name of the newest backup, or of the newest whose name begins with `wanted`.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub async fn find(&self, wanted: Option<&str>) -> Result<String> {
        let found =
            self.names().await?.into_iter().rfind(|name| name.starts_with(wanted.unwrap_or("")));
        found.ok_or_else(|| {
            let storage = self.storage.name();
            Error::NotFound(match wanted {
                Some(wanted) => format!("{storage} has no backup {wanted}"),
                None => format!("{storage} has no backup"),
            })
        })
    }

    /// Finds the newest backup of each cluster, among those whose name starts with `wanted`.
    ///
    /// # Errors
    /// No backup matches, or the storage cannot be read.
    pub async fn candidates(&self, wanted: Option<&str>) -> Result<Candidates> {
        self.find(wanted).await?;
        let mut found = Candidates::default();
        let names = self.names().await?.into_iter().rev();
        for name in names.filter(|name| name.starts_with(wanted.unwrap_or(""))) {
            match self.manifest(&name).await {
                Ok(manifest) => {
                    if found.newest.iter().all(|newer| newer.head.cluster != manifest.head.cluster)
                    {
                        found.newest.push(manifest);
                    }
                }
                // A concurrent prune has removed the backup.
                Err(Error::NotFound(_)) => {}
                Err(error @ (Error::Damaged { .. } | Error::Newer { .. })) => {
                    found.unreadable.get_or_insert((name, error));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// What a backup consists of.
    ///
    /// # Errors
    /// It is not there, or damaged.
    pub async fn manifest(&self, name: &str) -> Result<Manifest> {
        let path = format!("{BACKUPS}/{name}");
        let file = self.storage.get(&path).await?;
        let file = file.ok_or_else(|| Error::NotFound(format!("there is no {path}")))?;
        let manifest =
            Manifest::decode(&file).map_err(|error| Error::undecodable(path.clone(), error))?;
        if manifest.head.name() == name {
            Ok(manifest)
        } else {
            let what = format!("it is that of {}", manifest.head.name());
            Err(Error::Damaged { name: path, what })
        }
    }

    pub(super) async fn put_manifest(&self, manifest: &Manifest) -> Result<()> {
        let name = format!("{BACKUPS}/{}", manifest.head.name());
        self.storage.put(&name, manifest.encode()).await
    }

    /// Removes a manifest unless a reader has pinned it. Returns whether the manifest is gone.
    pub(super) async fn remove_manifest(&self, name: &str) -> Result<bool> {
        self.storage.remove_unless_pinned(&format!("{BACKUPS}/{name}")).await
    }

    /// The pieces that are there, whole or not.
    pub(super) async fn pieces(&self) -> Result<BTreeSet<PieceId>> {
        let names = self.storage.list(PIECES).await?;
        Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// The pairs of a piece.
    ///
    /// # Errors
    /// It is not there, or damaged.
    pub async fn pairs(&self, piece: &Piece) -> Result<Vec<LastingPair>> {
        let name = piece_name(piece.id);
        let Some(file) = self.storage.get(&name).await? else {
            return Err(Error::Damaged { name, what: "it is missing".to_owned() });
        };
        let piece = piece.clone();
        let decoded = tokio::task::spawn_blocking(move || piece.decode(&file)).await;
        let decoded = decoded.unwrap_or(Err(DecodeError::Invalid("piece")));
        decoded.map_err(|error| Error::undecodable(name, error))
    }

    pub(super) async fn put_piece(&self, id: PieceId, file: Vec<u8>) -> Result<()> {
        self.storage.put(&piece_name(id), file).await
    }

    pub(super) async fn remove_piece(&self, id: PieceId) -> Result<()> {
        self.storage.remove(&piece_name(id)).await
    }

    /// What is left of backups that are not finished. A damaged note only costs that its sections are read again.
    pub(super) async fn unfinished(&self, of: Option<ClusterId>) -> Result<Vec<Unfinished>> {
        let mut found = Vec::new();
        let is_note =
            |name: &String| name.split_once('.').is_some_and(|(of, _)| is_backup_name(of));
        for name in self.storage.list(UNFINISHED).await?.into_iter().filter(is_note) {
            let Some(file) = self.storage.get(&format!("{UNFINISHED}/{name}")).await? else {
                continue;
            };
            let manifest = match Manifest::decode(&file) {
                Ok(manifest) => manifest,
                Err(error) if error.is_newer() => return Err(Error::undecodable(name, error)),
                Err(_) => continue,
            };
            if of.is_none_or(|cluster| cluster == manifest.head.cluster) {
                found.push(Unfinished { name, manifest });
            }
        }
        Ok(found)
    }

    /// Notes what is done of a backup; no two notes of it have the same number.
    pub(super) async fn put_unfinished(&self, part: &Manifest, number: usize) -> Result<()> {
        let name = format!("{UNFINISHED}/{}.{number}", part.head.name());
        self.storage.put(&name, part.encode()).await
    }

    pub(super) async fn remove_note(&self, name: &str) -> Result<()> {
        self.storage.remove(&format!("{UNFINISHED}/{name}")).await
    }

    /// Removes all notes of the backup with this name.
    pub(super) async fn remove_unfinished(&self, backup: &str) -> Result<()> {
        for name in self.storage.list(UNFINISHED).await? {
            if name.split_once('.').is_some_and(|(of, _)| of == backup) {
                self.remove_note(&name).await?;
            }
        }
        Ok(())
    }
}

/// Whether `name` has the form `20260131-081500-123`. Users put other files, and other repositories, beside the manifests.
fn is_backup_name(name: &str) -> bool {
    let digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit()).then_some(part.len());
    name.split('-').map(digits).eq([Some(8), Some(6), Some(3)])
}

fn piece_name(id: PieceId) -> String {
    format!("{PIECES}/{id}")
}
