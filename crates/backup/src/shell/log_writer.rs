//! Appends a cluster's changes to one log.
//!
//! Each round writes a segment, then the head, and then advances the GC barrier. The head commits
//! the feeds' cursors. After a crash, the feeds therefore resume exactly after the last committed
//! segment, and GC has kept the versions that they need.

use std::{mem, time::Duration};

use client::Client;
use tokio::time::{Instant, timeout_at};
use types::{Code, KeyMode, TimeStamp, barrier::BarrierName, key::RangeSet};

use super::{
    Repository,
    barrier::{Barrier, LOG_SAFE_POINT_TTL, Scope},
    cursors::{self, CursorFiles},
    feeds::Feeds,
    log::SegmentReader,
    retry::with_retries,
};
use crate::{
    Error, Head, Header, KeyForm, KeySet, Manifest, Result, Section, clock::Offsets, log::Record,
};

/// The size of the buffered records at which a segment is written early.
const SEGMENT_BYTES: usize = 16 << 20;

/// Unchanged clock offsets are stored again after this many segments, in case their file was lost.
const OFFSETS_REWRITE_SEGMENTS: u64 = 30;

/// The writer of a log. It must not be used after an error or a cancelled call.
pub(super) struct LogWriter<'a> {
    client: &'a Client,
    repository: &'a Repository,
    pub(super) head: Head,
    pub(super) feeds: Feeds,
    cursor_files: CursorFiles,
    records: Vec<Record>,
    record_bytes: usize,
    has_txn_reset: bool,
    /// The keyspaces and policies that this writer has last written.
    metadata: Option<Manifest>,
    offsets: Offsets,
    /// The timestamp at which the clock offset was last measured.
    measured_ts: TimeStamp,
}

impl<'a> LogWriter<'a> {
    /// Starts a new log, at a timestamp after that of `now`.
    pub(super) async fn create(
        client: &'a Client,
        repository: &'a Repository,
        now: Header,
        poll_interval: Duration,
    ) -> Result<LogWriter<'a>> {
        // An open snapshot holds GC back until the log has its barrier.
        let _snapshot = client.txn().snapshot(now.backup_ts);
        let feeds = Feeds::start(client, now, poll_interval).await?;

        // Only a backup that starts from here on is a base, because the feeds were not ready before.
        let header = Header { backup_ts: client.timestamp().await?, ..now };
        let head = Head { feeds: cursors::encode(&feeds.save()), ..Head::new(header) };
        repository.put_head(&head).await?;
        LogWriter::new(client, repository, head, feeds).await
    }

    /// Continues a log after its last segment, which must be intact.
    pub(super) async fn resume(
        client: &'a Client,
        repository: &'a Repository,
        head: Head,
        poll_interval: Duration,
    ) -> Result<LogWriter<'a>> {
        SegmentReader::new(repository, &head, head.last.number.max(1)).next().await?;
        let (cursor_files, saved) = CursorFiles::load(repository, &head).await?;
        let feeds = Feeds::resume(client, &head, saved, poll_interval).await?;
        Ok(LogWriter { cursor_files, ..LogWriter::new(client, repository, head, feeds).await? })
    }

    async fn new(
        client: &'a Client,
        repository: &'a Repository,
        head: Head,
        feeds: Feeds,
    ) -> Result<LogWriter<'a>> {
        let mut writer = LogWriter {
            offsets: repository.offsets(&head.header.name()).await?,
            measured_ts: head.written_ts,
            client,
            repository,
            head,
            feeds,
            cursor_files: CursorFiles::default(),
            records: Vec::new(),
            record_bytes: 0,
            has_txn_reset: false,
            metadata: None,
        };
        writer.advance_barrier().await?;

        writer.save_offset(client.timestamp().await?).await?;

        // Earlier logs are never continued, so they need no barrier.
        for log in repository.logs().await? {
            if log != writer.head.header.name() {
                barrier(client, &log, TimeStamp::ZERO).release().await;
            }
        }
        Ok(writer)
    }

    /// Buffers changes until `deadline`, or until they fill a segment.
    pub(super) async fn collect(&mut self, deadline: Instant) -> Result<()> {
        while self.record_bytes < SEGMENT_BYTES && Instant::now() < deadline {
            let Ok(batch) = timeout_at(deadline, self.feeds.next()).await else { break };
            let Some(batch) = batch? else { continue };
            let records = batch.into_records(self.client).await?;
            self.record_bytes += records.iter().map(Record::bytes).sum::<usize>();
            self.has_txn_reset |= records.iter().any(|record| record.txn_reset().is_some());
            self.records.extend(records);
        }
        Ok(())
    }

    /// Returns true if the segment should be closed now. The time of a range deletion is only known
    /// to precede the end of its segment.
    pub(super) fn is_full(&self) -> bool {
        self.record_bytes >= SEGMENT_BYTES || self.has_txn_reset
    }

    /// Writes the buffered changes as a segment. Returns their number, or `None` if the feeds have
    /// made no progress.
    pub(super) async fn flush(&mut self) -> Result<Option<usize>> {
        let client = self.client;
        if !self.feeds.match_cluster(with_retries(async || client.cluster_state().await).await?) {
            let message = "the cluster's key mode was released";
            return Err(client::Error::refused(Code::KeyModeConflict, message).into());
        }

        let changes = self.records.len();
        let has_advanced = self.feeds.checkpoint() > self.head.checkpoint;
        if changes == 0 && !has_advanced {
            return Ok(None);
        }

        let written_ts = with_retries(async || client.timestamp().await).await?;
        self.save_offset(written_ts).await?;
        let mut segment = self.head.next_segment(self.feeds.checkpoint(), written_ts);
        segment.metadata = self.changed_metadata(written_ts).await?;
        segment.records = mem::take(&mut self.records);
        self.record_bytes = 0;
        self.has_txn_reset = false;

        let feeds = self.feeds.save();
        self.head.feeds = self.cursor_files.save(self.repository, &self.head, feeds).await?;
        self.head = self.repository.append(self.head.clone(), segment).await?;

        // A stuck backup does not renew its barrier, so that it cannot block GC forever.
        if has_advanced {
            self.advance_barrier().await?;
        }
        Ok(Some(changes))
    }

    /// Measures the clock offset, and stores it if it has changed.
    async fn save_offset(&mut self, now: TimeStamp) -> Result<()> {
        let client = self.client;
        let offset_ms = with_retries(async || client.timestamp_offset_ms().await).await?;
        let Some(offset_ms) = offset_ms else { return Ok(()) };
        if self.offsets.add(self.measured_ts, now, offset_ms)
            || self.head.last.number.is_multiple_of(OFFSETS_REWRITE_SEGMENTS)
        {
            self.repository.put_offsets(&self.head.header.name(), &self.offsets).await?;
        }
        self.measured_ts = now;
        Ok(())
    }

    async fn changed_metadata(&mut self, written_ts: TimeStamp) -> Result<Option<Manifest>> {
        let client = self.client;
        let mut metadata = Manifest::new(self.head.header);
        metadata.policies = with_retries(async || client.policies().await).await?;
        if metadata.header.keys == KeyForm::Full {
            metadata.keyspaces = with_retries(async || client.keyspaces().await).await?;
        }

        // The feeds miss a deletion that has erased only versions that they had not read.
        let since = self.head.checkpoint;
        let deletions = with_retries(async || client.range_deletions(since).await).await?;
        let ranges: RangeSet = deletions.iter().map(|(range, _)| range.clone()).collect();
        let section =
            |range| Section { key_set: KeySet::Txn, range, read_at_ms: 0, chunks: Vec::new() };
        metadata.extend(ranges.into_ranges().into_iter().map(section));
        metadata.mark_deletions(&deletions, written_ts);

        if deletions.is_empty() && self.metadata.as_ref() == Some(&metadata) {
            return Ok(None);
        }
        self.metadata = Some(metadata.clone());
        Ok(Some(metadata))
    }

    /// Moves the barrier to the checkpoint. A raw cluster uses the barrier only for monitoring.
    async fn advance_barrier(&self) -> Result<()> {
        let barrier = barrier(self.client, &self.head.header.name(), self.feeds.checkpoint());
        if !barrier.update(LOG_SAFE_POINT_TTL).await? && self.feeds.has_mode(KeyMode::Txn) {
            return Err(Error::SafePointExceeded);
        }
        Ok(())
    }
}

pub(super) fn barrier(client: &Client, log: &str, ts: TimeStamp) -> Barrier {
    Barrier::new(client, BarrierName::ContinuousBackup(log.as_bytes()), ts, vec![Scope::Cluster])
}
