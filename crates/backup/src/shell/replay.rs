//! Restores a point in time from a base backup and a log.
//!
//! The log is replayed into an [`Overlay`], not into the cluster. An ordinary restore then writes
//! the base as modified by the overlay. A lost segment therefore fails the restore before any
//! write, each key is written at most once, and all restore options apply.
//!
//! A range deletion has no timestamp. It came after its reset's timestamp, and before the end of the
//! reset's segment. A restore to a time in between is *inexact*.

use client::Client;
use futures_util::future::LocalBoxFuture;
use types::{KeyMode, KeyRange, TimeStamp, key::display, timestamp::LOGICAL_END};

use super::{
    Progress, Repository, RestoreOptions, RestoreSummary,
    log::SegmentReader,
    overlay::{BUFFER_BYTES, Overlay},
    restore::restore_pinned,
};
use crate::{
    Error, Head, KeySet, Manifest, OnInexact, RestorePoint, Result, Section,
    clock::Offsets,
    format_time,
    log::{RESETS_MAX, Segment},
    routes::Routes,
};

/// Stores keep their Raft logs for this long after a poll. Only these logs show the writes that a
/// range deletion erased before the backup could save them.
const RAFT_LOG_HOLD_MS: u64 = 300_000;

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
    /// The timestamp up to which raw records apply.
    raw_ts: TimeStamp,
    /// The base, with the keyspaces and policies at `ts`.
    pub(super) manifest: Manifest,
    pub(super) overlay: Overlay,
    /// The last checkpoint that was recorded before `ts`.
    complete_ts: TimeStamp,
    /// Whether a raw change was skipped. It may have been written any time after `complete_ts`.
    has_later_raw_changes: bool,
    on_inexact: OnInexact,
    /// The ranges whose state at `ts` is unknown, each with the period in which it is unknown.
    inexact: Vec<(KeyRange, [TimeStamp; 2])>,
    /// The period around `ts` or the base in which the backup was stopped, if it was long.
    downtime: Option<[TimeStamp; 2]>,
    offsets: Offsets,
}

impl Replay {
    /// Returns a backup without later changes.
    pub(super) fn of_backup(manifest: Manifest) -> Replay {
        Replay {
            ts: manifest.header.backup_ts,
            raw_ts: manifest.header.backup_ts,
            complete_ts: manifest.header.backup_ts,
            manifest,
            overlay: Overlay::new(BUFFER_BYTES),
            has_later_raw_changes: false,
            on_inexact: OnInexact::Fail,
            inexact: Vec::new(),
            downtime: None,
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
            raw_ts: raw_ts(repository, point).await?,
            on_inexact: point.on_inexact,
            offsets: repository.offsets(&point.head.header.name()).await?,
            ..Replay::of_backup(repository.manifest(&point.base.name()).await?)
        };
        replay.add_deletions_during_base(&point.head);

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
            let has_txn_keys = self.manifest.sections.iter().any(|it| it.key_set == KeySet::Txn);
            return Ok(self.downtime.filter(|_| has_txn_keys).map(|period| {
                format!(
                    "the backup saved nothing {}; if a range deletion erased writes from that \
                     period, the restored state of these keys is wrong",
                    self.describe(period)
                )
            }));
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

    /// Finds the range deletions after `ts` that may have erased keys before the base read them.
    fn add_deletions_during_base(&mut self, head: &Head) {
        let mut later: Vec<_> = head.resets.iter().filter(|it| it.0 > self.ts).cloned().collect();
        if later.len() >= RESETS_MAX {
            // The head may have dropped some.
            later.push((self.ts, KeyRange::all()));
        }

        for section in self.manifest.sections.iter().filter(|it| it.key_set == KeySet::Txn) {
            let read_ts = TimeStamp(section.read_at_ms.saturating_mul(LOGICAL_END));
            if later.iter().any(|(ts, range)| *ts < read_ts && range.overlaps(&section.range)) {
                let period = [self.manifest.header.backup_ts, read_ts];
                self.inexact.push((section.range.clone(), period));
            }
        }
    }

    fn add(&mut self, segment: Segment) -> Result<()> {
        let Segment { opened_ts, written_ts, .. } = segment;
        // The first segment after a restart always has metadata.
        if segment.metadata.is_some()
            && [self.ts, self.manifest.header.backup_ts]
                .iter()
                .any(|ts| (opened_ts..written_ts).contains(ts))
            && written_ts.physical_ms() - opened_ts.physical_ms() > RAFT_LOG_HOLD_MS
        {
            self.downtime = Some([opened_ts, written_ts]);
        }

        for record in segment.records {
            if let Some(range) = record.txn_reset()
                && (record.ts..written_ts).contains(&self.ts)
            {
                self.inexact.push((range.clone(), [record.ts, written_ts]));
                if self.on_inexact == OnInexact::KeepKeys {
                    continue;
                }
            }

            let end_ts = if record.key_set == KeySet::Txn { self.ts } else { self.raw_ts };
            if record.ts <= end_ts {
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
async fn raw_ts(repository: &Repository, point: &RestorePoint) -> Result<TimeStamp> {
    let first = repository.seek(&point.head, point.ts).await?;
    let mut reader = SegmentReader::new(repository, &point.head, first);
    while let Some(segment) = reader.next().await? {
        if segment.checkpoint >= point.ts {
            return Ok(if segment.checkpoint == point.ts { segment.written_ts } else { point.ts });
        }
    }
    Ok(point.ts)
}
