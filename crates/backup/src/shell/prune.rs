//! Removes old backups.

use std::time::Duration;

use runtime::{Clock as _, real::RealClock};
use types::ClusterId;

use super::Repository;
use crate::{
    Manifest, Result,
    retention::{expired, unreferenced},
};

/// What was removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// Backups, by name.
    pub backups: Vec<String>,
    /// How many pieces.
    pub pieces: usize,
    /// How many backups are left.
    pub left: usize,
    /// The expired backups that were kept because a restore or verify is reading them.
    pub in_use: Vec<String>,
    /// The clusters that still have a backup, starting with the one that has the newest.
    pub clusters: Vec<ClusterId>,
}

/// Removes the backups older than `keep`, and the pieces that only they need. The newest backup of each cluster stays,
/// unless the cluster is in `forgotten`.
///
/// # Errors
/// A backup can't be read: then nobody knows which pieces it needs, and nothing is removed.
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
    // First the backups, then their pieces: a kill in between leaves no backup without its pieces.
    let mut pruned = Pruned::default();
    for backup in expired(&backups, oldest_ms, forgotten) {
        let name = backup.head.name();
        if repository.remove_manifest(&name).await? {
            pruned.backups.push(name);
        } else {
            pruned.in_use.push(name);
        }
    }
    // The names are sorted, as the backups are.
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
