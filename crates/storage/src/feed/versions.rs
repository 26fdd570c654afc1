//! Finds the new versions of transactional keys in the Raft log.
//!
//! The log is not ordered by commit timestamp, so a poll reads all of its new entries. If their
//! versions exceed a page, the poll returns the oldest ones and lowers `until`.
//!
//! An expiry has no entry. The consumer names the keys that are due, and the snapshot shows whether
//! they have expired or were written in time.

use std::collections::{BTreeMap, BTreeSet};

use txn::{Key, Reader, Write, history, layout::split_version};
use types::{
    Bytes, Cf, Modify, TimeStamp,
    changes::{Change, Page, Position},
    key,
    marks::{mutant, sometimes},
};

use super::{
    PageReader,
    lineage::Path,
    log::{Stop, Visit},
};
use crate::command::Command;

/// A page may grow by this factor to hold one whole transaction. A larger transaction is scanned,
/// which then costs no more than a few times its size in a region of the default size.
const LARGE_PAGE_FACTOR: usize = 8;

/// The oldest commits that the log names after `since`.
struct Commits {
    /// The commits, by the timestamp from which they are visible and by user key.
    entries: BTreeMap<(TimeStamp, Bytes), Source>,
    bytes: usize,
    /// The number of commits that the poll could return, if pages had no limit.
    backlog: usize,
    until: TimeStamp,
    /// The index before the first entry with a commit above `until`.
    done_index: u64,
}

/// The location of a commit in the log and in the snapshot.
struct Source {
    /// The index of the first entry that writes the record.
    index: u64,
    /// The timestamp in the record's key. An ingested version becomes visible later.
    commit_ts: TimeStamp,
}

/// The result of reading a page from the log.
pub(super) enum FromLog {
    Page(Box<Page>),
    NeedsScan,
    /// A range deletion has erased versions that the consumer has not received.
    Erased,
}

impl From<Option<Page>> for FromLog {
    fn from(page: Option<Page>) -> FromLog {
        page.map(Box::new).map_or(FromLog::NeedsScan, FromLog::Page)
    }
}

impl PageReader<'_> {
    pub(super) fn versions_from_log(
        &mut self,
        position: Position,
        path: &Path,
    ) -> txn::Result<FromLog> {
        let mut commits = Commits {
            entries: BTreeMap::new(),
            bytes: 0,
            backlog: 0,
            until: self.until,
            done_index: self.applied.index,
        };
        let stop = self.visit_log(path, |reader, index, command| {
            // GC removes no version that a poll above the safe point needs.
            let mut changes = command.changes().iter();
            let is_named = !matches!(command, Command::Destroyed(_))
                && changes.all(|change| reader.collect(&mut commits, index, change));
            Ok(if is_named { Visit::Continue } else { Visit::NeedsScan })
        })?;

        if let Stop::AtEnd = stop {
            // The old position stays until the consumer has all commits of the earlier regions.
            let mut page = self.load_versions(commits)?;
            if let Some(page) = page.as_mut().filter(|page| page.position.index < path.index) {
                page.position = position;
            }
            return Ok(page.into());
        }

        // After a split or merge, a version is also missing if the applier has rejected its commit.
        let is_suspect = self.is_current(position) && matches!(stop, Stop::NeedsScan);
        let is_erased = is_suspect && self.budget.may_scan && self.lacks_any(&commits)?;
        Ok(if is_erased { FromLog::Erased } else { FromLog::NeedsScan })
    }

    /// Fills `page` by a scan, and returns the number of records read.
    pub(super) fn scan_versions(&mut self, page: &mut Page) -> txn::Result<usize> {
        (page.audit, page.next_key) = self.audit()?;
        let mut poll = self.poll.clone();
        if let Some(end) = &page.next_key {
            poll.range.end = end.clone();
        }
        history::scan(self.snapshot, self.summaries, &poll, self.budget.limits, page)
    }

    /// Returns true if the snapshot lacks the record of one of `commits`. A read would also miss an
    /// ingested version that a newer one hides, although nothing has erased it.
    fn lacks_any(&self, commits: &Commits) -> txn::Result<bool> {
        let mut reader = Reader::new(self.snapshot);
        for ((ts, key), source) in &commits.entries {
            let record = reader.seek_write(&Key::new(key.clone()), source.commit_ts)?;
            let is_stored = record.is_some_and(|(commit_ts, write)| {
                commit_ts == source.commit_ts
                    && write.is_change()
                    && history::visible_from(commit_ts, &write) == *ts
            });
            if !is_stored {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Adds the commit in `change`, if any. Returns false if the change may rewrite history.
    fn collect(&self, commits: &mut Commits, index: u64, change: &Modify) -> bool {
        let (stored, record) = match change {
            Modify::Put { cf: Cf::Write, key, value } if self.stored.contains(key) => (key, value),
            Modify::Delete { cf: Cf::Write, key } => {
                return !self.stored.contains(key) || mutant!("feed_ignores_range_deletion");
            }
            Modify::DeleteRange { cf: Cf::Write, range } => return !self.overlaps(range),
            _ => return true,
        };

        // Before a release of the key mode, the column family may have held raw pairs.
        let (Some((encoded, commit_ts)), Ok(write)) = (split_version(stored), Write::view(record))
        else {
            return false;
        };
        let ts = history::visible_from(commit_ts, &write);
        if write.ingested_by.is_some() {
            // A log can still hold an ingest that release 0.1.0 applied after a poll had passed its
            // timestamp.
            let is_new = self
                .poll
                .position
                .is_some_and(|it| index > it.applied_index || !self.is_current(it));
            if is_new && ts <= self.poll.since {
                return false;
            }
        }

        if write.is_change() && ts > self.poll.since {
            let Some(key) = key::decode_exact(encoded) else { return false };
            commits.backlog += usize::from(ts <= self.until);
            commits.add(ts, key.into(), Source { index, commit_ts });
            while commits.entries.len() > 1
                && let Some((&(newest_ts, _), _)) = commits.entries.last_key_value()
                && commits.bytes > self.page_bytes(commits.oldest_ts(), newest_ts)
            {
                commits.omit_from(newest_ts);
            }
        }
        true
    }

    /// Returns the size limit of a page whose changes are from `first_ts` to `last_ts`.
    fn page_bytes(&self, first_ts: Option<TimeStamp>, last_ts: TimeStamp) -> usize {
        let is_large = first_ts == Some(last_ts) && self.poll.accepts_large_pages;
        let factor = if is_large { LARGE_PAGE_FACTOR } else { 1 };
        factor * self.budget.limits.page_bytes
    }

    /// Returns the timestamps and keys that may have a change up to the `until` of `commits`.
    fn candidates<'c>(&'c self, commits: &'c Commits) -> BTreeSet<(TimeStamp, &'c Bytes)> {
        let poll = self.poll;

        // The caller is authorized only for the polled range.
        let due = poll.due.iter().filter(|due| {
            poll.since < due.ts && due.ts <= commits.until && poll.range.contains(&due.key)
        });
        let due = due.map(|due| {
            sometimes!("feed: a poll looks up a due key");
            (due.ts, &due.key)
        });
        commits.entries.keys().map(|(ts, key)| (*ts, key)).chain(due).collect()
    }

    /// Looks up the versions of `commits` and the expiries. Returns `None` if a scan must deliver
    /// them.
    fn load_versions(&self, mut commits: Commits) -> txn::Result<Option<Page>> {
        let mut candidates = self.candidates(&commits);
        let mut versions = Vec::new();
        let mut bytes = 0;
        let mut first_ts = None;
        let mut first_omitted = None;
        while let Some((ts, key)) = candidates.pop_first() {
            if bytes >= self.page_bytes(first_ts, ts) {
                first_omitted = Some(ts);
                break;
            }
            let found = history::version_at(self.snapshot, &Key::new(key.clone()), ts)?;
            let Some((change, delta)) = found else { continue };

            // The consumer does not know this deadline yet.
            if let Some(expiry_ts) = change.expiry_ts().filter(|ts| *ts <= commits.until) {
                candidates.insert((expiry_ts, key));
            }
            first_ts.get_or_insert(ts);
            bytes += change.size();
            versions.push((change, delta));
        }
        if let Some(ts) = first_omitted {
            commits.omit_from(ts);
            versions.retain(|(change, _)| change.commit_ts < ts);
        }

        let has_more = commits.until < self.until;
        if has_more && versions.is_empty() {
            sometimes!("feed: one transaction exceeds a page");
            return Ok(None);
        }

        // Each page reads the rest of the log again, while a scan reads a long backlog only once.
        let pages = (commits.backlog / versions.len().max(1)) as u64;
        if has_more && pages * self.budget.used.log_bytes > self.budget.limits.log_bytes as u64 {
            return Ok(None);
        }

        let position = Position { index: commits.done_index, floor: commits.until, ..self.applied };
        let mut page = Page::new(commits.until, position);
        page.has_more = has_more;
        for (change, delta) in versions {
            page.changes.push(change);
            page.delta = page.delta + delta;
        }
        Ok(Some(page))
    }
}

impl Commits {
    fn oldest_ts(&self) -> Option<TimeStamp> {
        self.entries.keys().next().map(|(ts, _)| *ts)
    }

    fn add(&mut self, ts: TimeStamp, key: Bytes, source: Source) {
        if ts > self.until {
            self.done_index = self.done_index.min(source.index - 1);
            return;
        }

        // An overlapped rollback writes a commit record a second time.
        self.entries.entry((ts, key)).or_insert_with_key(|(_, key)| {
            self.bytes += Change::OVERHEAD_BYTES + key.len();
            source
        });
    }

    /// Leaves the commits at and above `ts` to a later poll.
    fn omit_from(&mut self, ts: TimeStamp) {
        self.until = TimeStamp(ts.0 - 1);
        for ((_, key), source) in self.entries.split_off(&(ts, Bytes::new())) {
            self.bytes -= Change::OVERHEAD_BYTES + key.len();
            self.done_index = self.done_index.min(source.index - 1);
        }
    }
}
