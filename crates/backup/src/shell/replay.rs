//! Restores a point in time from a base backup and a log.
//!
//! The log is replayed into an [`Overlay`], not into the cluster. An ordinary restore then writes
//! the base as modified by the overlay. A lost segment therefore fails the restore before any
//! write, each key is written at most once, and all restore options apply.

use client::Client;
use futures_util::future::LocalBoxFuture;
use types::{KeyRange, TimeStamp};

use super::{
    Progress, Repository, RestoreOptions, RestoreSummary,
    log::SegmentReader,
    overlay::{BUFFER_BYTES, Overlay},
    restore::restore_pinned,
};
use crate::{KeySet, Manifest, RestorePoint, Result, Section, log::Segment};

/// Restores the cluster's data as of `point`.
///
/// # Errors
/// Returns the same errors as [`restore`](crate::restore). Returns an error before any write if a
/// required segment is missing or corrupt.
pub fn restore_at<'a>(
    client: &'a Client,
    repository: &'a Repository,
    point: &'a RestorePoint,
    options: &'a RestoreOptions,
    progress: &'a Progress,
) -> LocalBoxFuture<'a, Result<RestoreSummary>> {
    Box::pin(async move {
        let work = async {
            let Replay { manifest, overlay, complete_ts, has_later_raw_changes, .. } =
                Replay::read(repository, point, progress).await?;
            let summary =
                restore_pinned(client, repository, &manifest, overlay, options, progress).await?;
            Ok(RestoreSummary {
                raw_complete_ts: has_later_raw_changes.then_some(complete_ts),
                ..summary
            })
        };
        // A prune keeps the segments after every backup that it keeps.
        repository.with_pin(&point.base.name(), Box::pin(work)).await
    })
}

/// A base backup, and the changes from there to a timestamp.
#[derive(Debug)]
pub(super) struct Replay {
    ts: TimeStamp,
    /// The base, with the keyspaces and policies at `ts`.
    pub(super) manifest: Manifest,
    pub(super) overlay: Overlay,
    /// The last checkpoint that was recorded before `ts`.
    complete_ts: TimeStamp,
    /// Whether a raw change was skipped. It may have been written any time after `complete_ts`.
    has_later_raw_changes: bool,
}

impl Replay {
    pub(super) async fn read(
        repository: &Repository,
        point: &RestorePoint,
        progress: &Progress,
    ) -> Result<Replay> {
        let mut replay = Replay {
            ts: point.ts,
            manifest: repository.manifest(&point.base.name()).await?,
            overlay: Overlay::new(BUFFER_BYTES),
            complete_ts: point.base.backup_ts,
            has_later_raw_changes: false,
        };

        let first = repository.seek(&point.head, point.base.backup_ts).await?;
        let mut reader = SegmentReader::new(repository, &point.head, first);
        while let Some(segment) = reader.next().await? {
            let is_last = segment.checkpoint >= point.ts;
            progress.add_bytes(segment.records.iter().map(|record| record.bytes() as u64).sum());
            replay.add(segment)?;
            if is_last {
                break;
            }
        }

        replay.overlay.flush()?;
        replay.add_raw_sections();
        Ok(replay)
    }

    fn add(&mut self, segment: Segment) -> Result<()> {
        for record in segment.records {
            if record.ts <= self.ts {
                self.overlay.push(record)?;
            } else if record.key_set != KeySet::Txn {
                self.has_later_raw_changes = true;
            }
        }
        if segment.written_ts <= self.ts {
            self.complete_ts = self.complete_ts.max(segment.checkpoint);
        }

        let Some(metadata) = segment.metadata else { return Ok(()) };
        if segment.opened_ts > self.ts {
            return Ok(());
        }

        // A keyspace that was first seen just after `ts` can already have keys at `ts`.
        let is_before = segment.written_ts <= self.ts;
        let keyspaces = &mut self.manifest.keyspaces;
        for keyspace in metadata.keyspaces {
            match keyspaces.binary_search_by_key(&keyspace.id, |known| known.id) {
                Ok(index) if is_before => keyspaces[index] = keyspace,
                Ok(_) => {}
                Err(index) => keyspaces.insert(index, keyspace),
            }
        }
        if is_before {
            self.manifest.policies = metadata.policies;
        }
        Ok(())
    }

    /// Adds empty raw sections to a base that was taken before the cluster's first raw write.
    fn add_raw_sections(&mut self) {
        let needs_sections = KeySet::RAW.iter().any(|&key_set| self.overlay.has_changes(key_set));
        if needs_sections
            && self.manifest.sections.iter().all(|section| section.key_set == KeySet::Txn)
        {
            let empty = |key_set| Section {
                key_set,
                range: KeyRange::all(),
                read_at_ms: 0,
                chunks: Vec::new(),
            };
            self.manifest.extend(KeySet::RAW.map(empty));
        }
    }
}
