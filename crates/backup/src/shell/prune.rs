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
pub struct PruneSummary {
    /// The names of the removed backups.
    pub backups: Vec<String>,
    /// The number of removed chunks.
    pub chunks: usize,
    /// The number of remaining backups.
    pub remaining: usize,
    /// The expired backups that were kept because a restore or verify is reading them.
    pub in_use: Vec<String>,
    /// The clusters that still have a backup, ordered by their latest backup, newest first.
    pub clusters: Vec<ClusterId>,
}

/// Removes the backups older than `keep`, and the chunks that no remaining backup references. The
/// newest backup of each cluster is retained, unless the cluster is in `forgotten`.
///
/// # Errors
/// Returns an error if the repository is locked or the storage fails. If a manifest is unreadable,
/// the prune fails without removing anything, because it cannot tell which chunks that manifest
/// references.
pub async fn prune(
    repository: &Repository,
    keep: Duration,
    forgotten: &[ClusterId],
) -> Result<PruneSummary> {
    repository.with_lock(prune_locked(repository, keep, forgotten)).await
}

async fn prune_locked(
    repository: &Repository,
    keep: Duration,
    forgotten: &[ClusterId],
) -> Result<PruneSummary> {
    let oldest = RealClock::new().wall().saturating_sub(keep);
    let oldest_ms = u64::try_from(oldest.as_millis()).unwrap_or(u64::MAX);
    let mut backups: Vec<Manifest> = Vec::new();
    for name in repository.names().await? {
        backups.push(repository.manifest(&name).await?);
    }

    let mut resumable = Vec::new();
    let mut abandoned = Vec::new();
    for checkpoint in repository.checkpoints(None).await? {
        if checkpoint.manifest.header.backup_ts.physical_ms() >= oldest_ms {
            resumable.push(checkpoint.manifest);
        } else {
            abandoned.push(checkpoint.manifest.header.name());
        }
    }
    abandoned.dedup();
    for name in &abandoned {
        repository.remove_checkpoints(name).await?;
    }

    // Remove manifests before chunks, so that a crash in between cannot leave a backup with missing
    // chunks.
    let mut pruned = PruneSummary::default();
    for backup in expired(&backups, oldest_ms, forgotten) {
        let name = backup.header.name();
        if repository.remove_manifest(&name).await? {
            pruned.backups.push(name);
        } else {
            pruned.in_use.push(name);
        }
    }

    // Binary search is valid here: `pruned.backups` has the same order as `backups`, which is
    // sorted by name.
    backups.retain(|backup| pruned.backups.binary_search(&backup.header.name()).is_err());
    for id in unreferenced(repository.chunks().await?, backups.iter().chain(&resumable)) {
        repository.remove_chunk(id).await?;
        pruned.chunks += 1;
    }

    for cluster in backups.iter().rev().map(|backup| backup.header.cluster) {
        if !pruned.clusters.contains(&cluster) {
            pruned.clusters.push(cluster);
        }
    }
    Ok(PruneSummary { remaining: backups.len(), ..pruned })
}
