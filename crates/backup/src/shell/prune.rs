//! Removes expired backups and the chunks that no backup references.

use std::time::Duration;

use runtime::{Clock as _, real::RealClock};
use types::ClusterId;

use super::Repository;
use crate::{
    Manifest, Result,
    retention::{expired, unreferenced},
};

/// The summary of a prune.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// The names of the removed backups.
    pub backups: Vec<String>,
    /// The number of removed chunks.
    pub pieces: usize,
    /// The number of remaining backups.
    pub left: usize,
    /// The expired backups that were kept because a restore or verify is reading them.
    pub in_use: Vec<String>,
    /// The clusters that still have a backup, ordered by their latest backup, newest first.
    pub clusters: Vec<ClusterId>,
}

/// Removes the backups older than `keep`, and the chunks that only they reference. The newest
/// backup of each cluster is retained, unless the cluster is in `forgotten`.
///
/// # Errors
/// Returns an error if the repository is locked or the storage fails. If a manifest is unreadable,
/// its chunks are unknown, so nothing is removed.
pub async fn prune(
    repository: &Repository,
    keep: Duration,
    forgotten: &[ClusterId],
) -> Result<Pruned> {
    repository.alone(remove(repository, keep, forgotten)).await
}

async fn remove(
    repository: &Repository,
    keep: Duration,
    forgotten: &[ClusterId],
) -> Result<Pruned> {
    let oldest = RealClock::new().wall().saturating_sub(keep);
    let oldest_ms = u64::try_from(oldest.as_millis()).unwrap_or(u64::MAX);
    let mut backups: Vec<Manifest> = Vec::new();
    for name in repository.names().await? {
        backups.push(repository.manifest(&name).await?);
    }
    let (mut begun, mut left_behind) = (Vec::new(), Vec::new());
    for note in repository.unfinished(None).await? {
        match oldest_ms <= note.manifest.head.at.physical_ms() {
            true => begun.push(note.manifest),
            false => left_behind.push(note.manifest.head.name()),
        }
    }
    left_behind.dedup();
    for name in &left_behind {
        repository.remove_unfinished(name).await?;
    }
    // Remove manifests before chunks, so that a crash in between cannot leave a backup with missing
    // chunks.
    let mut pruned = Pruned::default();
    for backup in expired(&backups, oldest_ms, forgotten) {
        let name = backup.head.name();
        if repository.remove_manifest(&name).await? {
            pruned.backups.push(name);
        } else {
            pruned.in_use.push(name);
        }
    }
    // The removed names are sorted, because `backups` is.
    backups.retain(|backup| pruned.backups.binary_search(&backup.head.name()).is_err());
    for id in unreferenced(repository.pieces().await?, backups.iter().chain(&begun)) {
        repository.remove_piece(id).await?;
        pruned.pieces += 1;
    }
    for cluster in backups.iter().rev().map(|backup| backup.head.cluster) {
        if !pruned.clusters.contains(&cluster) {
            pruned.clusters.push(cluster);
        }
    }
    Ok(Pruned { left: backups.len(), ..pruned })
}
