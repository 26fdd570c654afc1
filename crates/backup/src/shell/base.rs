//! Incremental backup, using the previous backup as a base.
//!
//! The new backup is self-contained, and does not depend on the base manifest. It references the
//! base's chunks for ranges with no writes since the base timestamp. For other ranges, it merges
//! the base's unchanged pairs with the new values. Only the new values are read from the cluster.
//!
//! A store lists a key that has expired since the base like a deleted one, and does not count it as
//! unchanged.

use std::sync::atomic::{AtomicBool, Ordering};

use client::Client;
use tokio::time::sleep;
use types::{Bytes, KeyRange, TimeStamp};

use super::{
    Repository,
    backup::{ChunkWriter, Run},
    barrier::{BASE_SAFE_POINT_TTL, Barrier},
    retry::{RetryBudget, with_retries},
};
use crate::{
    Chunk, Error, Header, KeySet, Result,
    chunk::{encoded_len, expiring},
    pages::{INITIAL_LIMIT, limit_for},
    target::{Step, steps, within},
};

/// Whether a backup read the transactional data in full or incrementally.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupType {
    /// A full read, because there was no usable previous backup.
    Full,
    /// An incremental read of the changes since the named backup.
    Incremental(String),
    /// A full read, because GC has passed the timestamp of the named previous backup.
    BaseExpired(String),
}

/// The base of an incremental backup: the newest earlier backup of the same cluster.
pub(super) struct Base {
    header: Header,
    /// The base's chunks with their key ranges.
    steps: Vec<Step>,
    barrier: Barrier,
    is_expired: AtomicBool,
}

impl Base {
    /// Finds the newest complete backup that precedes `header` and is compatible with it. Corrupt
    /// manifests are skipped.
    pub(super) async fn find(
        client: &Client,
        repository: &Repository,
        header: &Header,
    ) -> Result<Option<Base>> {
        for name in repository.names().await?.iter().rev() {
            let manifest = match repository.manifest(name).await {
                Ok(manifest) => manifest,
                Err(Error::Corrupt { .. }) => continue,
                Err(error) => return Err(error),
            };
            let base_ts = manifest.header.backup_ts;
            let is_complete = manifest.gaps(KeySet::Txn).is_empty();
            if manifest.header.is_compatible(header) && base_ts < header.backup_ts && is_complete {
                let barrier = Barrier::of_backup(client, name, base_ts);
                let is_expired = AtomicBool::new(!barrier.update(BASE_SAFE_POINT_TTL).await?);
                let steps = steps(&manifest);
                return Ok(Some(Base { header: manifest.header, steps, barrier, is_expired }));
            }
        }
        Ok(None)
    }

    /// Releases the base's service safe point, because the next backup will use the new backup as
    /// its base. Returns the type of the new backup.
    pub(super) async fn release(self) -> BackupType {
        self.barrier.release().await;
        let name = self.header.name();
        if self.is_expired.into_inner() {
            BackupType::BaseExpired(name)
        } else {
            BackupType::Incremental(name)
        }
    }

    /// Backs up `range` incrementally. Returns false if GC has passed the base timestamp. The
    /// caller must then discard the current section of `chunks`, and read the rest in full.
    pub(super) async fn read_incremental(
        &self,
        run: &Run<'_>,
        range: &KeyRange,
        chunks: &mut ChunkWriter,
    ) -> Result<bool> {
        if self.is_expired.load(Ordering::Relaxed) {
            return Ok(false);
        }
        for step in within(&self.steps, KeySet::Txn, range) {
            if !self.merge_changes(run, step.chunk.as_ref(), &step.range, chunks).await? {
                run.read_pairs(step.range, chunks).await?;
            }
        }
        self.is_protected().await
    }

    /// Returns true if GC has not passed the base timestamp. The GC safe point only advances, so no
    /// tombstones were then collected during the earlier reads.
    pub(super) async fn is_protected(&self) -> Result<bool> {
        let is_protected = self.barrier.update(BASE_SAFE_POINT_TTL).await?;
        if !is_protected {
            self.is_expired.store(true, Ordering::Relaxed);
        }
        Ok(is_protected)
    }

    /// Backs up `range` by merging the base's `chunk` with the writes since the base timestamp.
    /// Returns false, without adding to `chunks`, if the range must be read in full.
    async fn merge_changes(
        &self,
        run: &Run<'_>,
        chunk: Option<&Chunk>,
        range: &KeyRange,
        chunks: &mut ChunkWriter,
    ) -> Result<bool> {
        let Some(chunk) = chunk.filter(|chunk| run.has_chunk(chunk.id)) else {
            return Ok(false);
        };
        let found = changed_keys(run, range, self.header.backup_ts, chunk.pairs).await?;
        let Some((keys, unchanged_count)) = found else { return Ok(false) };

        // Reuse the stored chunk if none of its keys has changed or expired.
        if keys.is_empty() && unchanged_count == chunk.pairs {
            let chunk = Chunk { start: range.start.clone(), ..chunk.clone() };
            chunks.append_stored(run, chunk, range.end.clone()).await?;
            return Ok(true);
        }

        let mut unchanged = match run.repository.pairs(chunk).await {
            Ok(pairs) => pairs,
            Err(Error::Corrupt { .. }) => return Ok(false),
            Err(error) => return Err(error),
        };
        unchanged
            .retain(|pair| range.contains(&pair.key) && keys.binary_search(&pair.key).is_err());
        // Destroying a range or losing a region removes keys without leaving MVCC tombstones. The
        // base then has more unchanged keys than the cluster, so compare the counts.
        if unchanged.len() as u64 != unchanged_count {
            return Ok(false);
        }

        // Read the changed keys, and merge them with the unchanged pairs in key order.
        let mut unchanged = unchanged.into_iter().peekable();
        let snapshot = run.client.txn().snapshot(run.header.backup_ts);
        let mut remaining = &keys[..];
        let mut limit = INITIAL_LIMIT;
        while !remaining.is_empty() {
            let (batch, rest) = remaining.split_at(limit.min(remaining.len()));
            sleep(chunks.wait).await;
            let found = with_retries(async || snapshot.batch_get_versioned(batch).await).await?;
            let found: Vec<_> = found.into_iter().map(expiring).collect();
            remaining = rest;
            limit = limit_for(&found);

            let mut bytes = 0;
            for pair in found {
                while let Some(old) = unchanged.next_if(|old| old.key < pair.key) {
                    chunks.push_txn(run, &old).await?;
                }
                bytes += encoded_len(&pair);
                chunks.push_txn(run, &pair).await?;
            }
            chunks.wait = run.throttle(bytes);
        }

        for old in unchanged {
            chunks.push_txn(run, &old).await?;
        }
        Ok(true)
    }
}

/// Returns the keys in `range` that were written after `since`, and the number of unchanged keys.
///
/// Returns `None` if a store does not support the request. Also returns `None` if the scan finds
/// more than `max_keys` changed keys before the end of the range, because a full read is then
/// cheaper.
async fn changed_keys(
    run: &Run<'_>,
    range: &KeyRange,
    since: TimeStamp,
    max_keys: u64,
) -> Result<Option<(Vec<Bytes>, u64)>> {
    let mut keys = Vec::new();
    let mut unchanged_count = 0;
    let mut remaining = range.clone();
    let mut budget = RetryBudget::new();

    while keys.len() as u64 <= max_keys {
        match run.client.written_keys(remaining.clone(), since, run.header.backup_ts).await {
            Ok(part) => {
                budget.reset();
                keys.extend(part.keys);
                unchanged_count += part.others;
                if part.range.end == remaining.end {
                    return Ok(Some((keys, unchanged_count)));
                }
                remaining.start = part.range.end;
            }
            Err(error) => budget.wait(error).await?,
        }
    }
    Ok(None)
}
