//! Moves a standby from one checkpoint to the next.
//!
//! A step verifies its segments before it writes, so a corrupt or missing segment leaves the
//! standby at a checkpoint. If the log cannot continue from there, the follower restores a newer
//! base over the standby's data. That covers gaps, pruned segments and corruption alike.

use types::TimeStamp;

use super::{
    Notice, Report,
    apply::{self, Selector, StepWriter},
    checks,
    claim::Claim,
    newest_log,
};
use crate::{
    Error, Head, KeySet, Manifest, OnConflict, Placement, Progress, Repository, RestoreOptions,
    RestorePoint, Result,
    shell::{
        log::SegmentReader, policies, replay::Replay, restore::restore_pinned, retry::with_retries,
    },
};

/// A step ends at the first checkpoint after this many segments. That limits the work that is
/// repeated after a crash.
const STEP_SEGMENTS: u64 = 32;

/// A step covers several checkpoints only up to this size, so that it fits into one transaction.
const STEP_BYTES: usize = apply::TXN_BYTES_MAX / 4;

/// The number of polls without a new checkpoint after which the follower lists the logs. It is
/// above the default time between segments, because listing costs more than reading a head.
const IDLE_POLLS_MAX: u32 = 15;

/// Replays a continuous backup into a claimed standby.
pub(super) struct Follower<'a> {
    claim: Claim,
    repository: &'a Repository,
    placement: Placement,
    report: Report<'a>,
    /// `None` at the start and after a failure.
    cursor: Option<Cursor>,
    idle_polls: u32,
}

/// The position of the standby's checkpoint in a log.
struct Cursor {
    log: String,
    /// The first segment that may have records above the checkpoint.
    first: u64,
    /// The first segment that no step has replayed.
    unread: u64,
}

/// The end of a step: a checkpoint, and the first segment that has it.
struct StepEnd {
    checkpoint: TimeStamp,
    segment: u64,
    /// Whether a verified segment up to that one has deadlines.
    has_deadlines: bool,
}

impl<'a> Follower<'a> {
    pub(super) fn new(
        claim: Claim,
        repository: &'a Repository,
        placement: Placement,
        report: Report<'a>,
    ) -> Follower<'a> {
        Follower { claim, repository, placement, report, cursor: None, idle_polls: 0 }
    }

    /// Replays the checkpoints that the backup has now.
    pub(super) async fn poll(&mut self) -> Result<()> {
        self.claim.refresh().await?;
        self.idle_polls += 1;
        if let Some(cursor) = self.cursor.as_ref().filter(|_| self.idle_polls < IDLE_POLLS_MAX) {
            let head = self.repository.head(&cursor.log).await;
            let head = head.inspect_err(|_| self.cursor = None)?;
            return self.catch_up(&head).await;
        }

        self.idle_polls = 0;
        match self.restorable_log().await? {
            Some(head) => self.catch_up(&head).await,
            None => Ok(()),
        }
    }

    /// Replays up to the backup's last checkpoint, and returns the claim.
    pub(super) async fn finish(mut self) -> Result<Claim> {
        let missing = || Error::NotFound("the continuous backup has no base".to_owned());
        let head = self.restorable_log().await?.ok_or_else(missing)?;
        checks::can_promote(&self.claim.state(), &head)?;
        self.catch_up(&head).await?;

        let state = self.claim.state();
        let newest = newest_log(self.repository, Some(state.source)).await?;
        checks::can_reach(self.repository, &state, &newest).await?;
        if newest.header != head.header {
            self.catch_up(&newest).await?;
        }

        // The repository may show that the source kept running after its continuous backup.
        let timeline = self.repository.timeline().await?;
        if let Some(backup) = timeline.bases_at(&newest, TimeStamp::MAX).next_back()
            && backup.header.backup_ts > self.claim.state().checkpoint_ts
        {
            (self.report)(Notice::NewerBackup(backup.header.name()));
        } else if newest.feeds.is_empty() {
            (self.report)(Notice::ClosedLog(newest.header.name()));
        }
        self.replay_tail(&newest).await?;
        Ok(self.claim)
    }

    /// Applies the raw writes that the last checkpoint covers. They are dated after their read, so
    /// a step leaves them to the next checkpoint. Also reports range deletions of uncertain order.
    async fn replay_tail(&self, head: &Head) -> Result<()> {
        let ts = self.claim.state().checkpoint_ts;
        let first = self.repository.seek(head, ts).await?;
        let mut reader = SegmentReader::new(self.repository, head, first);
        let mut is_exact = true;
        while let Some(segment) = reader.next().await? {
            let mut records = segment.records;
            is_exact &=
                !records.iter().any(|record| record.ts <= ts && record.txn_reset().is_some());
            is_exact &= segment.metadata.is_none_or(|it| it.deleted_after(ts).next().is_none());
            // A raw reset is safe to apply, because its segment also has the range's new contents.
            records.retain(|record| record.key_set != KeySet::Txn && record.ts > ts);
            apply::records(self.claim.client(), &head.header, records).await?;
            if segment.checkpoint >= ts {
                break;
            }
        }

        if !is_exact {
            (self.report)(Notice::Inexact);
        }
        Ok(())
    }

    /// Returns the newest log that has a base or contains the standby's checkpoint.
    async fn restorable_log(&self) -> Result<Option<Head>> {
        let source = self.claim.state().source;
        let newest = newest_log(self.repository, Some(source)).await?;
        if self.has_reached(&newest) {
            return Ok(Some(newest));
        }

        let timeline = self.repository.timeline().await?;
        let intervals = timeline.intervals();
        let has_base = |head: &Head| intervals.iter().any(|interval| interval.log == head.header);
        let mut heads = timeline.heads.into_iter().filter(|head| head.header.cluster == source);
        Ok(heads.rfind(|head| has_base(head) || self.has_reached(head)))
    }

    fn has_reached(&self, log: &Head) -> bool {
        self.claim.state().checkpoint_ts >= log.header.backup_ts
    }

    async fn catch_up(&mut self, head: &Head) -> Result<()> {
        if !self.has_reached(head) {
            let missing = || Error::NotFound(format!("log {} has no base", head.header.name()));
            self.load(&self.newer_base(head).await?.ok_or_else(missing)?).await?;
        }

        while self.claim.state().checkpoint_ts < head.checkpoint {
            match self.step(head).await {
                Err(error @ (Error::Corrupt { .. } | Error::NotFound(_))) => {
                    let Some(point) = self.newer_base(head).await? else { return Err(error) };
                    (self.report)(Notice::Gap(error));
                    self.load(&point).await?;
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// Returns the earliest usable point of the log's newest base, if that base is ahead of the
    /// standby.
    async fn newer_base(&self, head: &Head) -> Result<Option<RestorePoint>> {
        let state = self.claim.state();
        let timeline = self.repository.timeline().await?;
        let bases = timeline.bases_at(head, head.checkpoint);
        let newer = bases.filter(|base| base.header.backup_ts > state.checkpoint_ts);
        let end_ts = newer.map(|base| base.end_ts).max();
        end_ts.map(|ts| timeline.point(Some(state.source), ts.max(state.target_ts))).transpose()
    }

    /// Makes the standby equal to `point`, by writing the differences.
    async fn load(&mut self, point: &RestorePoint) -> Result<()> {
        let repository = self.repository;
        repository.with_pin(&point.base.name(), Box::pin(self.load_pinned(point))).await
    }

    async fn load_pinned(&mut self, point: &RestorePoint) -> Result<()> {
        let name = point.base.name();
        let base = self.repository.manifest(&name).await?;
        // A load that fails halfway would leave the standby without a consistent state.
        self.repository.check_chunks(&base).await?;
        (self.report)(Notice::Loading(name));
        let progress = Progress::default();
        let replay = Replay::read(self.repository, point, &progress).await?;
        if replay.has_deadlines {
            self.claim.allow_deadlines().await?;
        }

        self.cursor = None;
        self.claim.close(self.report).await?;
        self.claim.update(|state| state.target_ts = point.ts).await?;
        self.apply_metadata(&base).await?;

        let options = RestoreOptions {
            on_conflict: OnConflict::Overwrite,
            placement: self.placement,
            may_skip_policies: true,
            ..Default::default()
        };
        let client = self.claim.client();
        let restored = restore_pinned(client, self.repository, replay, &options, &progress);
        for warning in restored.await?.warnings {
            (self.report)(Notice::LoadWarning(warning));
        }
        self.save_checkpoint().await
    }

    /// Replays up to a later checkpoint of `head`.
    async fn step(&mut self, head: &Head) -> Result<()> {
        let start_ts = self.claim.state().checkpoint_ts;
        let log = head.header.name();
        let cursor = match self.cursor.take() {
            Some(cursor) if cursor.log == log => cursor,
            _ => {
                let first = self.repository.seek(head, start_ts).await?;
                Cursor { log, first, unread: first }
            }
        };
        let end = self.verify_step(head, cursor.unread).await?;
        if end.has_deadlines {
            self.claim.allow_deadlines().await?;
        }
        self.claim.update(|state| state.target_ts = end.checkpoint).await?;

        let unread = end.segment + 1;
        let mut first = unread;
        let mut metadata = None;
        let mut selector = Selector::new(start_ts, end.checkpoint);
        let mut reader = SegmentReader::new(self.repository, head, cursor.first);
        let mut writer = StepWriter::new(&mut self.claim, &head.header, self.report);
        for number in cursor.first..unread {
            let mut segment = reader.next().await?.ok_or_else(|| ends_early(head))?;
            if segment.records.iter().any(|record| record.ts > end.checkpoint) {
                first = first.min(number);
            }
            if number >= cursor.unread {
                selector.stop_skipping();
                metadata = segment.metadata.or(metadata);
            }
            segment.records.retain(|record| selector.selects(record));
            writer.add(segment.records).await?;
        }
        writer.finish().await?;

        if let Some(metadata) = metadata {
            self.apply_metadata(&metadata).await?;
        }
        self.save_checkpoint().await?;
        self.cursor = Some(Cursor { first, unread, ..cursor });
        Ok(())
    }

    /// Reads the segments from `first` on, and chooses a checkpoint that they reach intact.
    async fn verify_step(&self, head: &Head, first: u64) -> Result<StepEnd> {
        let state = self.claim.state();
        let mut reader = SegmentReader::new(self.repository, head, first);
        let mut end: Option<StepEnd> = None;
        let mut bytes = 0;
        let mut has_deadlines = false;
        while end.as_ref().is_none_or(|end| end.segment < first + STEP_SEGMENTS) {
            let segment = match reader.next().await {
                Ok(Some(segment)) => segment,
                Ok(None) => break,
                // If this step can end earlier, the next one reports the error.
                Err(error) => return end.ok_or(error),
            };

            bytes += segment.records.iter().map(apply::memory_bytes).sum::<usize>();
            if end.is_some() && bytes > STEP_BYTES {
                break;
            }

            has_deadlines |= segment.has_deadlines();
            let reached = end.as_ref().map_or(state.checkpoint_ts, |end| end.checkpoint);
            if segment.checkpoint > reached && segment.checkpoint >= state.target_ts {
                end = Some(StepEnd {
                    checkpoint: segment.checkpoint,
                    segment: segment.number,
                    has_deadlines,
                });
            }
        }
        end.ok_or_else(|| ends_early(head))
    }

    /// Copies the source's keyspaces and policies.
    async fn apply_metadata(&mut self, metadata: &Manifest) -> Result<()> {
        // The scheduler's requests carry no fencing token.
        self.claim.refresh().await?;
        let client = self.claim.client();
        with_retries(async || client.mirror_keyspaces(&metadata.keyspaces).await).await?;

        let outcome =
            policies::restore(client, &metadata.policies, OnConflict::Overwrite, self.placement)
                .await?;
        if let Some(warning) = outcome.unmet {
            (self.report)(Notice::UnmetPlacement(warning));
        }
        if let Some(reason) = outcome.skipped {
            (self.report)(Notice::SkippedPolicies(reason));
        }
        Ok(())
    }

    async fn save_checkpoint(&mut self) -> Result<()> {
        self.claim.reach_target(self.report).await?;
        self.idle_polls = 0;
        (self.report)(Notice::Checkpoint(self.claim.state().checkpoint_ts));
        Ok(())
    }
}

fn ends_early(head: &Head) -> Error {
    Error::NotFound(format!("log {} ends before the standby's next checkpoint", head.header.name()))
}
