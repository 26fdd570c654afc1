//! Removes expired backups, and the chunks and log segments that no remaining backup needs.

use std::time::Duration;

use futures_util::{future::LocalBoxFuture, future::try_join_all};
use runtime::{Clock as _, real::RealClock};
use types::{ClusterId, TimeStamp};

use super::{Repository, barrier::LOG_SAFE_POINT_TTL, repository::REMOVERS};
use crate::{
    BaseInfo, Error, Head, Header, Manifest, Result, Timeline,
    retention::{expired, newest_complete, unreferenced},
};

/// The summary of a prune.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PruneSummary {
    /// The names of the removed backups.
    pub backups: Vec<String>,
    /// The number of removed chunks.
    pub chunks: usize,
    /// The number of removed log segments.
    pub segments: usize,
    /// The number of remaining backups.
    pub remaining: usize,
    /// The expired backups that were kept because a restore or verify is reading them.
    pub in_use: Vec<String>,
    /// The clusters that still have a backup, ordered by their latest backup, newest first.
    pub clusters: Vec<ClusterId>,
}

/// Removes the backups older than `keep`, and the chunks that no remaining backup references. The
/// newest backup of each cluster and its newest complete one are retained, unless the cluster is in
/// `forgotten`.
/// The base and the segments that restore the times within `keep` are retained too.
///
/// # Errors
/// Returns an error if the repository is locked or the storage fails. If a manifest is unreadable,
/// the prune fails without removing anything, because it cannot tell which chunks that manifest
/// references. The same applies to the head of a log, and to chunks without any manifest.
pub fn prune<'a>(
    repository: &'a Repository,
    keep: Duration,
    forgotten: &'a [ClusterId],
) -> LocalBoxFuture<'a, Result<PruneSummary>> {
    Box::pin(repository.with_lock(prune_locked(repository, keep, forgotten)))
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

    let (heads, mut unreadable) = repository.heads().await?;
    if let Some(error) = unreadable.pop() {
        return Err(error);
    }
    let timeline = Timeline {
        heads,
        bases: backups.iter().map(BaseInfo::of).collect(),
        unreadable,
        ..Timeline::default()
    };
    let chunks = repository.chunks().await?;
    let mut bases = timeline.bases_for_window(TimeStamp::compose(oldest_ms, 0));
    let complete = newest_complete(&backups, &chunks);
    bases.extend(complete.into_iter().filter(|backup| !forgotten.contains(&backup.cluster)));

    // A backup writes a checkpoint before its first chunk. So the manifests were lost, or the
    // repository is still being copied.
    let checkpoints = repository.checkpoints(None).await?;
    if backups.is_empty() && checkpoints.is_empty() && !chunks.is_empty() {
        let detail = "it has chunks but no manifest, so nothing was pruned; put the directory \
                      `backups` back, or take a new backup";
        return Err(Error::Corrupt {
            name: repository.storage().name(),
            detail: detail.to_owned(),
        });
    }

    let mut resumable = Vec::new();
    let mut abandoned = Vec::new();
    for checkpoint in checkpoints {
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
        if bases.contains(&backup.header) {
            continue;
        }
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
    for id in unreferenced(chunks, backups.iter().chain(&resumable)) {
        repository.remove_chunk(id).await?;
        pruned.chunks += 1;
    }

    let retained: Vec<Header> =
        backups.iter().chain(&resumable).map(|backup| backup.header).collect();
    pruned.segments = prune_logs(repository, &timeline.heads, &retained).await?;

    for cluster in backups.iter().rev().map(|backup| backup.header.cluster) {
        if !pruned.clusters.contains(&cluster) {
            pruned.clusters.push(cluster);
        }
    }
    Ok(PruneSummary { remaining: backups.len(), ..pruned })
}

/// Removes the segments that precede all `retained` backups, and the logs that have ended and have
/// no base. Returns the number of removed segments.
async fn prune_logs(repository: &Repository, heads: &[Head], retained: &[Header]) -> Result<usize> {
    let mut stored = repository.segment_numbers().await?;
    let mut removed = 0;
    for (index, head) in heads.iter().enumerate() {
        let log = head.header.name();
        let mut numbers = stored.remove(&log).unwrap_or_default();
        let bases = retained.iter().filter(|backup| head.precedes(backup));
        let base_ts = bases.map(|base| base.backup_ts).min();

        let is_useless =
            has_ended(head, &heads[index + 1..]) && base_ts.is_none_or(|ts| ts > head.checkpoint);
        if !is_useless {
            // Keep the last segment, because the backup checks it before it continues the log.
            let first = repository
                .seek_among(head, &numbers, base_ts.unwrap_or(head.header.backup_ts))
                .await?;
            numbers.retain(|&number| number < first.min(head.last.number));
        }

        for batch in numbers.chunks(REMOVERS) {
            try_join_all(batch.iter().map(|&number| repository.remove_segment(&log, number)))
                .await?;
        }
        removed += numbers.len();
        if is_useless {
            repository.remove_head(&log).await?;
        }
    }
    Ok(removed)
}

/// Returns true if a newer log has replaced this log, or if its GC barrier has expired.
fn has_ended(head: &Head, newer: &[Head]) -> bool {
    let written = Duration::from_millis(head.written_ts.physical_ms());
    newer.iter().any(|newer| newer.header.cluster == head.header.cluster)
        || RealClock::new().wall() > written + LOG_SAFE_POINT_TTL
}
