//! Stores and finds the heads and segments of logs.
//!
//! A month has 260,000 segments. Appending, following and listing intervals therefore use only the
//! heads. A restore bisects the segment numbers, and lists segments only if files may be lost.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, VecDeque},
    ops::RangeInclusive,
};

use futures_util::future::join_all;
use tokio::task::spawn_blocking;
use types::TimeStamp;

use super::{
    Repository, cursors,
    repository::{LOGS, SEGMENTS, is_backup_name},
};
use crate::{
    BaseInfo, Error, Head, Header, Position, Result, Timeline, clock::Offsets, log::Segment,
};

/// The number of segments that a reader fetches at once. Each takes about 16 MiB at most.
const READ_AHEAD: usize = 4;

/// Reads the segments of a log in order, and checks that they form a chain.
#[derive(Debug)]
pub(super) struct SegmentReader<'a> {
    repository: &'a Repository,
    log: String,
    last: Position,
    unfetched: RangeInclusive<u64>,
    fetched: VecDeque<Result<(Segment, Position)>>,
    /// The previous segment, if it was read and is intact.
    previous: Option<Position>,
}

impl<'a> SegmentReader<'a> {
    pub(super) fn new(
        repository: &'a Repository,
        head: &Head,
        first_number: u64,
    ) -> SegmentReader<'a> {
        SegmentReader {
            repository,
            log: head.header.name(),
            last: head.last,
            unfetched: first_number..=head.last.number,
            fetched: VecDeque::new(),
            previous: None,
        }
    }

    /// Returns the next segment, or `None` after the head's last segment.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if the segment is missing or corrupt, or breaks the chain. After
    /// any error, the next call continues with the following segment.
    pub(super) async fn next(&mut self) -> Result<Option<Segment>> {
        if self.fetched.is_empty() {
            let mut reads = Vec::new();
            for number in self.unfetched.by_ref().take(READ_AHEAD) {
                reads.push(self.repository.segment(&self.log, number));
            }
            self.fetched = join_all(reads).await.into();
        }

        let previous = self.previous.take();
        let Some((segment, position)) = self.fetched.pop_front().transpose()? else {
            return Ok(None);
        };
        let path = segment_path(&self.log, segment.number);
        if previous.is_some_and(|previous| previous.hash != segment.previous_hash) {
            return Err(corrupt(path, "the segment does not continue the previous segment"));
        }
        if segment.number == self.last.number && position != self.last {
            return Err(corrupt(path, "the segment does not match the log's head"));
        }

        self.previous = Some(position);
        Ok(Some(segment))
    }
}

impl Repository {
    /// Reads the heads of all logs and the manifests of all backups.
    ///
    /// # Errors
    /// Returns an error if the storage cannot be read, or a file was written by a newer version.
    pub async fn timeline(&self) -> Result<Timeline> {
        let (heads, unreadable) = self.heads().await?;
        let mut bases = Vec::new();
        for name in self.names().await? {
            match self.manifest(&name).await {
                Ok(manifest) if manifest.defect().is_none() => bases.push(BaseInfo::of(&manifest)),
                // An older base gives the same result with more segments.
                Ok(_) | Err(Error::Corrupt { .. } | Error::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }

        let mut offsets = BTreeMap::new();
        for log in heads.iter().map(|head| head.header.name()) {
            offsets.insert(log.clone(), self.offsets(&log).await?);
        }
        Ok(Timeline { heads, bases, unreadable, offsets })
    }

    /// Reads the clock offsets of a log. The data does not depend on them, so a missing or corrupt
    /// file only makes them unknown. A restore to a time reports that.
    pub(super) async fn offsets(&self, log: &str) -> Result<Offsets> {
        let path = offsets_path(log);
        let offsets = self.read(&path).await.and_then(|file| match file {
            Some(file) => Offsets::decode(&file).map_err(|error| Error::undecodable(&path, error)),
            None => Ok(Offsets::default()),
        });
        match offsets {
            Err(error @ Error::Corrupt { .. }) => {
                tracing::warn!(%error, "ignoring the clock offsets of a log");
                Ok(Offsets::default())
            }
            offsets => offsets,
        }
    }

    pub(super) async fn put_offsets(&self, log: &str, offsets: &Offsets) -> Result<()> {
        self.write(&offsets_path(log), offsets.encode()).await
    }

    /// Returns the intact heads, oldest first, and the errors of the corrupt heads.
    ///
    /// # Errors
    /// Returns an error if the storage cannot be read, or a head was written by a newer version.
    pub async fn heads(&self) -> Result<(Vec<Head>, Vec<Error>)> {
        let mut heads = Vec::new();
        let mut errors = Vec::new();
        for log in self.logs().await? {
            match self.head(&log).await {
                Ok(head) => heads.push(head),
                Err(error @ Error::Corrupt { .. }) => errors.push(error),
                // A concurrent prune has removed the log.
                Err(Error::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok((heads, errors))
    }

    /// Reads the head of a log.
    ///
    /// # Errors
    /// Returns an error if the head is missing or corrupt, or was written by a newer version.
    pub async fn head(&self, log: &str) -> Result<Head> {
        let path = head_path(log);
        let file = self.read(&path).await?;
        let file = file.ok_or_else(|| Error::NotFound(format!("log {log} not found")))?;
        let head = Head::decode(&file).map_err(|error| Error::undecodable(&path, error))?;
        if head.header.name() != log {
            return Err(corrupt(path, "the head belongs to another log"));
        }
        Ok(head)
    }

    /// Returns the logs whose head is corrupt or missing, with the errors.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::heads`].
    pub async fn lost_heads(&self) -> Result<Vec<(String, Error)>> {
        self.lost_heads_among(self.segment_numbers().await?).await
    }

    /// Checks that no log after `log` has lost its head.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] for such a head, and the errors of [`Repository::head`].
    pub async fn check_newer_heads(&self, log: &str) -> Result<()> {
        // A directory cannot be listed in part, so look for a sign of a newer log first. Its writer
        // closes this log, stores clock offsets, and takes a base.
        let head = self.head(log).await?;
        // This name sorts after all files of the log.
        let after = format!("{log}.z");
        let end = Header { backup_ts: head.written_ts, ..head.header }.name();
        if !head.feeds.is_empty()
            && self.list(LOGS).await?.iter().all(|name| *name < after)
            && self.names().await?.iter().all(|name| *name <= end)
        {
            return Ok(());
        }

        let names = self.storage().list_after(SEGMENTS, &format!("{SEGMENTS}/{after}")).await?;
        match self.lost_heads_among(numbers_by_log(&names)).await?.pop() {
            Some((lost, error)) if lost.as_str() > log => Err(error),
            _ => Ok(()),
        }
    }

    async fn lost_heads_among(
        &self,
        mut logs: BTreeMap<String, Vec<u64>>,
    ) -> Result<Vec<(String, Error)>> {
        for log in self.logs().await? {
            logs.entry(log).or_default();
        }

        let mut lost = Vec::new();
        for (log, numbers) in logs {
            match self.head(&log).await {
                Ok(_) => {}
                Err(error @ Error::Corrupt { .. }) => lost.push((log, error)),
                Err(Error::NotFound(_)) => {
                    // A concurrent prune removes a head only after all of its segments.
                    let Some(&last) = numbers.last() else { continue };
                    if self.read(&segment_path(&log, last)).await?.is_some() {
                        let error = corrupt(head_path(&log), "the file is missing");
                        lost.push((log, error));
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(lost)
    }

    /// Returns the names of the logs that have a head, oldest first.
    pub(super) async fn logs(&self) -> Result<Vec<String>> {
        let mut names = self.list(LOGS).await?;
        names.retain(|name| is_backup_name(name));
        names.sort_unstable();
        Ok(names)
    }

    pub(super) async fn put_head(&self, head: &Head) -> Result<()> {
        self.write(&head_path(&head.header.name()), head.encode()).await
    }

    pub(super) async fn remove_head(&self, log: &str) -> Result<()> {
        for slot in 0..cursors::SLOTS {
            self.remove(&cursors::path(log, slot)).await?;
        }
        self.remove(&offsets_path(log)).await?;
        self.remove(&head_path(log)).await
    }

    /// Writes `segment`, and commits it. Returns the new head.
    pub(super) async fn append(&self, mut head: Head, segment: Segment) -> Result<Head> {
        let path = segment_path(&head.header.name(), segment.number);
        let encoded = spawn_blocking(move || {
            let file = segment.encode();
            head.advance(&segment, Position::of(segment.number, &file));
            (head, file)
        });
        let (head, file) = encoded.await.expect("segment encoding panicked");

        self.write(&path, file).await?;
        self.put_head(&head).await?;
        Ok(head)
    }

    /// Reads and validates one segment.
    pub(super) async fn segment(&self, log: &str, number: u64) -> Result<(Segment, Position)> {
        let path = segment_path(log, number);
        let Some(file) = self.read(&path).await? else {
            return Err(corrupt(path, "the file is missing"));
        };

        let decoded = spawn_blocking(move || (Segment::decode(&file), Position::of(number, &file)));
        let (segment, position) = decoded.await.expect("segment decoding panicked");
        let segment = segment.map_err(|error| Error::undecodable(&path, error))?;
        if segment.number != number || segment.header.name() != log {
            return Err(corrupt(path, "the file holds another segment"));
        }
        Ok((segment, position))
    }

    pub(super) async fn remove_segment(&self, log: &str, number: u64) -> Result<()> {
        self.remove(&segment_path(log, number)).await
    }

    /// Lists the numbers of the stored segments of each log, in ascending order.
    pub(super) async fn segment_numbers(&self) -> Result<BTreeMap<String, Vec<u64>>> {
        Ok(numbers_by_log(&self.list(SEGMENTS).await?))
    }

    /// Lists the numbers of the stored segments of `log`, in order. May omit those below `first`.
    pub(super) async fn segments_from(&self, log: &str, first: u64) -> Result<Vec<u64>> {
        let after = segment_path(log, first.saturating_sub(1));
        let names = self.storage().list_after(SEGMENTS, &after).await?;
        Ok(numbers_by_log(&names).remove(log).unwrap_or_default())
    }

    /// Returns the number of the first segment that can have a change from after `ts`. If that
    /// segment may be lost, returns the number of a lost segment, so that reading it fails.
    pub(super) async fn seek(&self, head: &Head, ts: TimeStamp) -> Result<u64> {
        if head.written_ts <= ts {
            return Ok(head.last.number + 1);
        }

        let log = head.header.name();
        let mut candidates = 1..head.last.number + 1;
        while !candidates.is_empty() {
            let number = candidates.start.midpoint(candidates.end);
            match self.segment(&log, number).await {
                Ok((segment, _)) if segment.opened_ts > ts => candidates.end = number,
                Ok((segment, _)) if segment.written_ts > ts => return Ok(number),
                // A missing segment is usually an old one that was pruned.
                Ok(_) | Err(Error::Corrupt { .. }) => candidates.start = number + 1,
                Err(error) => return Err(error),
            }
        }

        // A lost segment has misled the search, or is the one that it was looking for.
        self.seek_among(head, &self.segments_from(&log, 0).await?, ts).await
    }

    /// Like [`Repository::seek`], given the numbers of the log's stored segments.
    pub(super) async fn seek_among(
        &self,
        head: &Head,
        numbers: &[u64],
        ts: TimeStamp,
    ) -> Result<u64> {
        if head.written_ts <= ts {
            return Ok(head.last.number + 1);
        }

        let log = head.header.name();
        let mut candidates = numbers.to_vec();
        candidates.retain(|number| (1..=head.last.number).contains(number));
        let mut after_older = None;
        let mut before_newer = head.last.number;

        while !candidates.is_empty() {
            let middle = candidates.len() / 2;
            let number = candidates.remove(middle);
            match self.segment(&log, number).await {
                Ok((segment, _)) if segment.written_ts <= ts => {
                    after_older = Some(number + 1);
                    candidates.drain(..middle);
                }
                Ok((segment, _)) if segment.opened_ts > ts => {
                    before_newer = number - 1;
                    candidates.truncate(middle);
                }
                Ok(_) => return Ok(number),
                // If the segment is needed, the caller reports it.
                Err(Error::Corrupt { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(after_older.unwrap_or(before_newer))
    }
}

/// Parses the file names of segments. Returns the numbers of each log in ascending order.
fn numbers_by_log(names: &[String]) -> BTreeMap<String, Vec<u64>> {
    let mut logs: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for name in names {
        if let Some((log, number)) = name.split_once('.')
            && is_backup_name(log)
            && let Ok(number) = number.parse()
        {
            logs.entry(log.to_owned()).or_default().push(number);
        }
    }
    for numbers in logs.values_mut() {
        numbers.sort_unstable();
    }
    logs
}

fn head_path(log: &str) -> String {
    format!("{LOGS}/{log}")
}

fn offsets_path(log: &str) -> String {
    format!("{LOGS}/{log}.clock")
}

fn segment_path(log: &str, number: u64) -> String {
    format!("{SEGMENTS}/{log}.{number:010}")
}

fn corrupt(name: String, detail: &str) -> Error {
    Error::Corrupt { name, detail: detail.to_owned() }
}
