//! Restores a point in time from a base backup and a log.
//!
//! The log is replayed into an [`Overlay`], not into the cluster. An ordinary restore then writes
//! the base as modified by the overlay. A lost segment therefore fails the restore before any
//! write, each key is written at most once, and all restore options apply.
//!
//! A range deletion has no timestamp. It came after its reset's timestamp, and before the end of the
//! reset's segment. A restore to a time in between is *inexact*.
//!
//! A deletion that erased only unsaved versions may cause no reset. Manifests and segments therefore
//! mark all deleted ranges. A mark only causes a warning, because the range may have been empty.

use client::Client;
use futures_util::future::LocalBoxFuture;
use types::{
    KeyMode, KeyRange, TimeStamp,
    key::{RangeSet, display},
    timestamp::LOGICAL_END,
};

use super::{
    Progress, Repository, RestoreOptions, RestoreSummary,
    log::SegmentReader,
    overlay::{BUFFER_BYTES, Overlay},
    restore::restore_pinned,
};
use crate::{
    Error, KeySet, Manifest, OnInexact, RestorePoint, Result, Section, clock::Offsets, format_time,
    log::Segment, routes::Routes,
};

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
            let replay = Replay::read(repository, point, progress).await?;
            restore_pinned(client, repository, replay, options, progress).await
        };
        // A prune keeps the segments after every backup that it keeps.
        repository.with_pin(&point.base.name(), Box::pin(work)).await
    })
}

/// A base backup, and the changes from there to a timestamp.
#[derive(Debug)]
pub(super) struct Replay {
    pub(super) ts: TimeStamp,
    /// The timestamp up to which raw records apply. Unknown until one is later than `ts`.
    raw_ts: Option<TimeStamp>,
    /// The base, with the keyspaces and policies at `ts`.
    pub(super) manifest: Manifest,
    pub(super) overlay: Overlay,
    /// Whether the base or the overlay may have a transactional key that expires.
    pub(super) has_deadlines: bool,
    /// The last checkpoint that was recorded before `ts`.
    complete_ts: TimeStamp,
    /// Whether a raw change was skipped. It may have been written any time after `complete_ts`.
    has_later_raw_changes: bool,
    on_inexact: OnInexact,
    /// The ranges whose state at `ts` is unknown, each with the period in which it is unknown.
    inexact: Vec<(KeyRange, [TimeStamp; 2])>,
    /// The ranges in which a deletion may have erased unsaved versions from before `ts`.
    erased: RangeSet,
    /// The ranges in which the base may have deleted keys that the log has never seen.
    stale: RangeSet,
    /// The ranges in which the log has replaced the base.
    resets: RangeSet,
    /// The checkpoint of the last added segment.
    checkpoint: TimeStamp,
    offsets: Offsets,
}

impl Replay {
    /// Returns a backup without later changes.
    pub(super) fn of_backup(manifest: Manifest) -> Replay {
        Replay {
            ts: manifest.header.backup_ts,
            raw_ts: None,
            complete_ts: manifest.header.backup_ts,
            has_deadlines: manifest.has_deadlines(),
            manifest,
            overlay: Overlay::new(BUFFER_BYTES),
            has_later_raw_changes: false,
            on_inexact: OnInexact::Fail,
            inexact: Vec::new(),
            erased: RangeSet::default(),
            stale: RangeSet::default(),
            resets: RangeSet::default(),
            checkpoint: TimeStamp::ZERO,
            offsets: Offsets::default(),
        }
    }

    pub(super) async fn read(
        repository: &Repository,
        point: &RestorePoint,
        progress: &Progress,
    ) -> Result<Replay> {
        let mut replay = Replay {
            ts: point.ts,
            on_inexact: point.on_inexact,
            offsets: repository.offsets(&point.head.header.name()).await?,
            ..Replay::of_backup(repository.manifest(&point.base.name()).await?)
        };

        let first = repository.seek(&point.head, point.base.backup_ts).await?;
        let mut reader = SegmentReader::new(repository, &point.head, first);
        while let Some(segment) = reader.next().await? {
            let is_last = segment.checkpoint >= point.ts;
            progress.add_bytes(segment.records.iter().map(|record| record.bytes() as u64).sum());
            if replay.raw_ts.is_none()
                && segment.records.iter().any(|it| it.key_set != KeySet::Txn && it.ts > point.ts)
            {
                replay.raw_ts = Some(raw_ts(repository, point, &segment).await?);
            }
            replay.add(segment)?;
            if is_last {
                break;
            }
        }

        replay.overlay.flush()?;
        replay.add_raw_sections();
        Ok(replay)
    }

    /// Returns the timestamp after which raw writes may be missing, if any.
    pub(super) fn raw_complete_ts(&self) -> Option<TimeStamp> {
        self.has_later_raw_changes.then_some(self.complete_ts)
    }

    /// Fails or returns a warning if the keys that `plan` selects may differ from the source's.
    pub(super) fn check_exact(&self, plan: &Routes) -> Result<Option<String>> {
        let routes = plan.routes.iter().filter(|route| route.key_mode == KeyMode::Txn);
        let is_selected = |range: &KeyRange| routes.clone().any(|it| it.source.overlaps(range));
        let mut inexact = self.inexact.iter().filter(|(range, _)| is_selected(range));
        let Some((range, period)) = inexact.next() else {
            let mut ranges = self.erased.clone();
            let stale = self.stale.clone().into_ranges();
            let stale = stale.iter().flat_map(|range| self.resets.gaps(range));
            for range in stale.chain(self.manifest.deleted_after(self.ts).cloned()) {
                ranges.add(range);
            }
            return Ok(deletion_warning(ranges.into_ranges().iter().filter(|it| is_selected(it))));
        };

        let period = inexact
            .fold(*period, |[start, end], (_, other)| [start.min(other[0]), end.max(other[1])]);
        let reason = format!(
            "a range deletion removed keys in [{}, {}) at an unknown time {}",
            display(&range.start),
            display(&range.end),
            self.describe(period)
        );
        match self.on_inexact {
            OnInexact::Fail => Err(Error::Inexact(format!("cannot restore exactly: {reason}"))),
            OnInexact::KeepKeys => Ok(Some(format!("{reason}; they have their last saved state"))),
            OnInexact::DeleteKeys => Ok(Some(format!("{reason}; they were not restored"))),
        }
    }

    /// Formats a period, rounded outwards so that both times are outside it.
    fn describe(&self, [start, end]: [TimeStamp; 2]) -> String {
        let [start, _] = self.offsets.times_at(TimeStamp(start.0.saturating_sub(1)));
        let [_, end] = self.offsets.times_at(TimeStamp(end.0.saturating_add(LOGICAL_END)));
        format!("between {} and {}", format_time(start), format_time(end))
    }

    fn add(&mut self, segment: Segment) -> Result<()> {
        if let Some(metadata) = &segment.metadata {
            metadata.deleted_after(self.ts).for_each(|range| self.erased.add(range.clone()));
            let base_ts = self.manifest.header.backup_ts;
            if self.checkpoint < base_ts {
                metadata.deleted_after(base_ts).for_each(|range| self.stale.add(range.clone()));
            }
        }
        self.checkpoint = segment.checkpoint;
        self.has_deadlines |= segment.has_deadlines();

        let written_ts = segment.written_ts;
        for record in segment.records {
            if let Some(range) = record.txn_reset()
                && (record.ts..written_ts).contains(&self.ts)
            {
                self.inexact.push((range.clone(), [record.ts, written_ts]));
                if self.on_inexact == OnInexact::KeepKeys {
                    continue;
                }
            }

            let end_ts = self.raw_ts.filter(|_| record.key_set != KeySet::Txn).unwrap_or(self.ts);
            if record.ts <= end_ts {
                if let Some(range) = record.txn_reset() {
                    self.resets.add(range.clone());
                }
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

/// Returns the timestamp up to which a restore applies raw records.
///
/// A checkpoint promises every earlier write, but a raw record is dated after its read. A restore of
/// exactly a checkpoint therefore takes all raw records up to the end of that checkpoint's segment.
/// That segment is `current` or a later one.
async fn raw_ts(
    repository: &Repository,
    point: &RestorePoint,
    current: &Segment,
) -> Result<TimeStamp> {
    let Segment { mut checkpoint, mut written_ts, number, .. } = *current;
    let mut reader = SegmentReader::new(repository, &point.head, number + 1);
    while checkpoint < point.ts
        && let Some(segment) = reader.next().await?
    {
        Segment { checkpoint, written_ts, .. } = segment;
    }
    Ok(if checkpoint == point.ts { written_ts } else { point.ts })
}

/// Returns a warning about the sorted `ranges` that a deletion may have affected, if there are any.
pub(super) fn deletion_warning<'a>(
    mut ranges: impl Iterator<Item = &'a KeyRange>,
) -> Option<String> {
    let first = ranges.next()?;
    Some(format!(
        "a range deletion within [{}, {}) overlapped the backup, so the deleted keys may be missing \
         or outdated; this is harmless for tables that TiDB had already dropped",
        display(&first.start),
        display(&ranges.last().unwrap_or(first).end)
    ))
}
