//! Reads the pages of the change feed (docs/internals/change-feed.md).
//!
//! The Raft log names the changed keys, and a snapshot supplies their values. An entry that was
//! rejected at apply time therefore only costs a lookup. If the log cannot serve a poll, the store
//! scans the range, except for the parts that have not changed since an earlier scan.

mod audit;
pub(crate) mod cache;
pub(crate) mod lineage;
mod log;
mod raw;
mod versions;

use engine::Snapshot;
use raft_log::RaftLog;
use types::{
    KeyMode, KeyRange, TimeStamp,
    changes::{Digest, Limits, Outcome, Page, Poll, Position, Request},
    marks::sometimes,
};

use self::versions::FromLog;
use crate::{command::Command, layout::Layout};

/// The entry that tells feeds to scan a whole region after `UnsafeDestroyRange`. It changes no key,
/// and the TTL sweep never proposes it.
pub(crate) const DESTROY_MARKER: Command = Command::RemoveExpired { now_ms: 0, keys: Vec::new() };

/// The work that a store has done for change feeds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FeedStatistics {
    /// The number of pages that were read from the Raft log.
    pub log_pages: u64,
    /// The number of pages that needed a scan.
    pub scan_pages: u64,
    /// The size of the Raft entries that were read and decoded.
    pub log_bytes: u64,
    /// The number of records that scans have read.
    pub scanned_records: u64,
    /// The size of the returned changes and locks.
    pub sent_bytes: u64,
}

/// Tracks the polls of one request against its limits. Each poll may use the full limits, so a
/// response has at most about two pages.
#[derive(Clone, Debug)]
pub struct ChangeBudget {
    limits: Limits,
    may_scan: bool,
    pub(crate) used: FeedStatistics,
}

/// Reads one page for a poll.
pub(crate) struct PageReader<'a> {
    pub(crate) snapshot: &'a dyn Snapshot,
    pub(crate) summaries: &'a txn::SummaryView,
    pub(crate) log: &'a RaftLog,
    pub(crate) cache: &'a cache::LogCache,
    pub(crate) lineage: &'a lineage::Lineage,
    pub(crate) layout: Layout,
    pub(crate) poll: &'a Poll,
    /// The polled range in stored keys.
    pub(crate) stored: &'a KeyRange,
    /// The last entry that the snapshot contains.
    pub(crate) applied: Position,
    /// The snapshot has every commit up to this timestamp, which is above `since`.
    pub(crate) until: TimeStamp,
    pub(crate) now_ms: u64,
    pub(crate) budget: &'a mut ChangeBudget,
}

impl std::ops::AddAssign for FeedStatistics {
    fn add_assign(&mut self, other: FeedStatistics) {
        self.log_pages += other.log_pages;
        self.scan_pages += other.scan_pages;
        self.log_bytes += other.log_bytes;
        self.scanned_records += other.scanned_records;
        self.sent_bytes += other.sent_bytes;
    }
}

impl ChangeBudget {
    /// Creates the budget for `request`.
    pub fn new(request: &Request) -> ChangeBudget {
        let limits = request.limits.clamped();
        ChangeBudget { limits, may_scan: request.may_scan, used: FeedStatistics::default() }
    }

    /// Returns an unused budget with the same limits.
    pub(crate) fn for_poll(&self) -> ChangeBudget {
        ChangeBudget { used: FeedStatistics::default(), ..*self }
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.used.sent_bytes >= self.limits.page_bytes as u64
            || self.used.scanned_records >= self.limits.scan_records as u64
            || self.used.log_bytes >= self.limits.log_bytes as u64
    }
}

impl PageReader<'_> {
    pub(crate) fn read(mut self, key_mode: KeyMode) -> txn::Result<Outcome> {
        let position =
            self.poll.position.filter(|it| self.poll.follows_splits || self.is_current(*it));
        let start = position.and_then(|position| Some((position, self.path_from(position)?)));
        let is_below_floor = position.is_some_and(|position| self.poll.since < position.floor);
        let from_log = match (key_mode, &start) {
            (KeyMode::Txn, Some((position, path))) if !is_below_floor => {
                self.versions_from_log(*position, path)?
            }
            (KeyMode::Raw, Some((_, path))) => self.raw_from_log(path)?.into(),
            (KeyMode::Raw, None) if !self.poll.with_contents => {
                FromLog::Page(self.empty_page().into())
            }
            _ => FromLog::NeedsScan,
        };

        let page = match from_log {
            FromLog::Page(page) => {
                sometimes!("feed: page is read from the log");
                self.budget.used.log_pages += 1;
                *page
            }
            // The digest at `since` does not cover the erased versions. Changing it makes consumers
            // reset the range.
            FromLog::Erased => {
                let page = self.scan(key_mode, None)?;
                let scanned = page.scanned.map(|digest| digest + Digest(1));
                Page { scanned, delta: page.delta - Digest(1), ..page }
            }
            FromLog::NeedsScan if self.budget.may_scan => {
                let kept =
                    position.filter(|it| is_below_floor && start.is_some() && self.is_current(*it));
                self.scan(key_mode, kept)?
            }
            FromLog::NeedsScan => return Ok(Outcome::NeedsScan),
        };
        self.budget.used.sent_bytes += page.size() as u64;
        Ok(Outcome::Page(page))
    }

    /// Scans one page. In a busy region, a new position always has a floor above `until`. A poll
    /// that is only below its floor therefore keeps its position, or it would never stop scanning.
    fn scan(&mut self, key_mode: KeyMode, kept: Option<Position>) -> txn::Result<Page> {
        sometimes!("feed: page is scanned");
        let mut page = self.empty_page();
        let records = match key_mode {
            KeyMode::Txn => self.scan_versions(&mut page)?,
            KeyMode::Raw => self.scan_raw(&mut page)?,
        };
        if let Some(Position { index, floor, .. }) = kept {
            page.position = Position { index, floor, ..self.applied };
        }

        self.budget.used.scan_pages += 1;
        self.budget.used.scanned_records += records as u64;
        Ok(page)
    }

    fn empty_page(&self) -> Page {
        Page::new(self.until, self.applied)
    }

    fn overlaps(&self, stored: &KeyRange) -> bool {
        self.stored.overlaps(stored)
    }
}
