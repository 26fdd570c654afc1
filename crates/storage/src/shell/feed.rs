//! Takes the snapshots for polls of the change feed. `feed.rs` reads their pages.
//!
//! An ordinary poll is a stale read at the region's resolved timestamp, so it does not wake a
//! hibernated region. A fresh poll is a current read.

mod check;

use std::{sync::Arc, time::Duration};

use engine::{Meter, Snapshot};
use raftstore::state;
use txn::{KeyError, Read, SummaryView, history};
use types::{
    ApiMode, KeyMode, KeyRange, Region, TimeStamp,
    changes::{Outcome, Page, Poll, Position},
    marks::mutant,
    sync::Mutex,
};

use super::{ReadTarget, Storage, txn_read::RegionSnapshot};
use crate::{
    ChangeBudget, Error, FeedStatistics, Result,
    feed::{PageReader, cache::LogCache},
    regions,
};

pub use check::ChangeWait;

/// The minimum time between two renewals of the log hold. It bounds the raftstore's inbox.
const HOLD_INTERVAL: Duration = Duration::from_secs(1);

/// The state that all change feeds share on a store.
#[derive(Debug, Default)]
pub(super) struct Feeds {
    statistics: Mutex<FeedStatistics>,
    cache: LogCache,
    /// The estimated memory of all [`ChangeWait`]s.
    wait_bytes: Mutex<usize>,
    next_hold_at: Mutex<Duration>,
}

/// The snapshot for one poll. It can be moved to another thread and read more than once.
#[derive(Clone, Debug)]
pub struct ChangeView {
    storage: Storage,
    key_mode: KeyMode,
    /// The polled range in stored keys.
    stored: KeyRange,
    /// `None` if the replica cannot advance the poll.
    source: Option<Source>,
}

#[derive(Clone, Debug)]
struct Source {
    snapshot: Arc<dyn Snapshot>,
    summaries: SummaryView,
    applied: Position,
    /// The snapshot has each commit up to this timestamp. In a fresh poll, a commit may still be a
    /// lock.
    until: TimeStamp,
}

impl Storage {
    /// Takes the snapshot for `poll`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as a read on the leader. The region must contain the whole range.
    pub async fn change_view(&self, key_mode: KeyMode, poll: &Poll) -> Result<ChangeView> {
        let region = self.inner().checks().regions.check(&poll.context)?;
        let stored = self.polled_range(key_mode, poll, &region)?;
        self.hold_log();

        let summaries = self.summaries();
        let versions = self.data_version_reader(region.id);
        let is_marked = self.await_markers(&region).await?;

        let mut source = None;
        if is_marked
            && let Some(((snapshot, region), until)) = self.feed_snapshot(key_mode, poll).await?
        {
            // Without a data version, the snapshot may not match its applied index.
            let applied = versions
                .read(&*snapshot, &region)
                .and_then(|version| Ok(version.and(applied_position(&*snapshot, &region)?)))
                .inspect_err(|error| self.inner().on_engine_error(error))?;
            source = applied
                .filter(|applied| poll.is_fresh || !is_behind(*applied, poll))
                .map(|applied| Source { snapshot, summaries, applied, until });
        }

        // The cluster's first write can pin the key mode at any time before the snapshot.
        self.check_feed_mode(key_mode)?;
        Ok(ChangeView { storage: self.clone(), key_mode, stored, source })
    }

    /// Returns the summaries of unchanged keys, for a snapshot that the caller takes afterwards.
    pub fn summaries(&self) -> SummaryView {
        self.inner().replicated().summaries.view()
    }

    /// Returns the work done for change feeds since the store was opened.
    pub fn feed_statistics(&self) -> FeedStatistics {
        // The polls also count the entries that they have found in the cache.
        let log_bytes = self.feeds().cache.decoded_bytes();
        FeedStatistics { log_bytes, ..*self.feeds().statistics.lock() }
    }

    fn feeds(&self) -> &Feeds {
        &self.inner().replicated().feeds
    }

    /// Validates a poll, and returns its range in stored keys.
    fn polled_range(&self, key_mode: KeyMode, poll: &Poll, region: &Region) -> Result<KeyRange> {
        self.check_feed_mode(key_mode)?;
        let layout = self.inner().checks().layout;
        let KeyRange { start, end } = &poll.range;
        let stored = match key_mode {
            KeyMode::Raw => {
                layout.check_version(poll.context.api_version)?;
                layout.stored_range(start, end)?
            }
            KeyMode::Txn => {
                layout.check_txn(poll.context.api_version, &[])?;
                layout.destroyed_range(start, end, Some(key_mode))?
            }
        };

        if stored.is_empty() || poll.until_max == TimeStamp::MAX {
            let reason = "cannot read changes: the key range is empty, or until_max is unbounded";
            return Err(Error::InvalidRequest(reason.to_owned()));
        }
        regions::check_key(region, &stored.start)?;
        if !region.range.covers(&stored) {
            return Err(regions::key_not_in_region(region, &stored.end));
        }
        Ok(stored)
    }

    fn check_feed_mode(&self, requested: KeyMode) -> Result<()> {
        match self.key_mode() {
            Some(pinned) if pinned != requested && self.ident().api == ApiMode::V1 => {
                Err(Error::KeyModeConflict { pinned, requested })
            }
            _ => Ok(()),
        }
    }

    fn hold_log(&self) {
        let now = self.inner().replicated().clock.monotonic();
        let mut next_hold_at = self.feeds().next_hold_at.lock();
        if now >= *next_hold_at {
            *next_hold_at = now + HOLD_INTERVAL;
            self.raft().0.hold_log();
        }
    }

    /// Returns a snapshot and its `until`, if that is above the poll's `since`.
    async fn feed_snapshot(
        &self,
        key_mode: KeyMode,
        poll: &Poll,
    ) -> Result<Option<(RegionSnapshot, TimeStamp)>> {
        let ctx = &poll.context.for_leader();
        let until = if poll.is_fresh { poll.until_max } else { self.resolved_until(poll) };
        if until <= poll.since {
            return Ok(None);
        }

        let snapshot = match key_mode {
            _ if !poll.is_fresh => self.stale_snapshot(ctx, until).await?.ok(),
            KeyMode::Txn => self.fresh_txn_snapshot(poll).await?,
            KeyMode::Raw => match self.view()?.region(ctx) {
                Err(Error::LeaseExpired) => Some(self.view_by_index(ctx).await?.region(ctx)?),
                snapshot => Some(snapshot?),
            },
        };
        Ok(snapshot.map(|snapshot| (snapshot, until)))
    }

    /// Returns the `until` of an ordinary poll. Only a leader that has applied the entries of
    /// earlier terms advances a poll.
    fn resolved_until(&self, poll: &Poll) -> TimeStamp {
        let inner = self.inner();
        let region_id = poll.context.region_id;
        let Some((_, resolved_ts)) = self.raft().views().replica(region_id) else {
            return TimeStamp::ZERO;
        };

        inner.leader_term(region_id).map_or(TimeStamp::ZERO, |_| resolved_ts.min(poll.until_max))
    }

    async fn fresh_txn_snapshot(&self, poll: &Poll) -> Result<Option<RegionSnapshot>> {
        // A backup's read waits for pending ingests, and stops at every flashback fence.
        let read = Read { ignores_later_ingests: true, ..Read::at(poll.until_max) };
        let ctx = poll.context.for_leader();
        match self.txn_view(&ctx, ReadTarget::Range(&poll.range), &read).await? {
            Ok(view) => Ok(Some(view.region_snapshot)),
            // In-memory locks end soon, and `ChangeView::read` reports the safe point.
            Err(KeyError::Locked(_) | KeyError::BelowSafePoint { .. }) => Ok(None),
            Err(error) => Err(Error::InvalidRequest(error.to_string())),
        }
    }
}

impl ChangeView {
    /// Returns a view of the same snapshot whose reads are charged to `meter`.
    #[must_use]
    pub fn metered(&self, meter: &Arc<Meter>) -> ChangeView {
        let mut view = self.clone();
        if let Some(source) = &mut view.source {
            source.snapshot = meter.wrap(Arc::clone(&source.snapshot));
        }
        view
    }

    /// Reads the next page. `poll` must be the poll that the view was taken for.
    ///
    /// # Errors
    ///
    /// Returns an error if the engine or the Raft log fails, or if the page has a deadline that the
    /// consumer would ignore.
    pub fn read(&self, poll: &Poll, budget: &mut ChangeBudget) -> Result<Outcome> {
        let storage = &self.storage;
        if self.key_mode == KeyMode::Txn && !mutant!("feed_ignores_safe_point") {
            let span = ReadTarget::Range(&poll.range).span();
            let checked = storage.inner().executor().safe_point.check_read(span, poll.since);
            if let Err(KeyError::BelowSafePoint { safe_point, .. }) = checked {
                return Ok(Outcome::BelowSafePoint(safe_point));
            }
        }
        let Some(source) = &self.source else { return Ok(Outcome::NotReady) };
        if budget.is_exhausted() {
            return Ok(Outcome::Deferred);
        }

        let mut own = budget.for_poll();
        let mut read = |snapshot: &dyn Snapshot| self.read_from(snapshot, source, poll, &mut own);
        let outcome = match self.key_mode {
            KeyMode::Raw => read(&*source.snapshot),
            KeyMode::Txn => storage.with_txn_records(&*source.snapshot, read),
        };
        budget.used += own.used;
        *storage.feeds().statistics.lock() += own.used;

        match outcome.map_err(|error| storage.txn_error(error))? {
            Outcome::Page(page) if !poll.knows_deadlines && has_deadlines(&page) => {
                let reason = "cannot read changes: the range has transactional keys with a TTL, \
                              which this client does not support; upgrade the client";
                Err(Error::InvalidRequest(reason.to_owned()))
            }
            outcome => Ok(outcome),
        }
    }

    fn read_from(
        &self,
        snapshot: &dyn Snapshot,
        source: &Source,
        poll: &Poll,
        budget: &mut ChangeBudget,
    ) -> txn::Result<Outcome> {
        let mut until = source.until;
        if poll.is_fresh && self.key_mode == KeyMode::Txn && !mutant!("feed_ignores_locks") {
            let (bound, locks) =
                history::check_locks(snapshot, poll, self.storage.commit_bounds())?;
            if bound <= poll.since {
                let bytes = locks.iter().map(|lock| lock.key.len() + lock.primary.len());
                budget.used.sent_bytes += bytes.sum::<usize>() as u64;
                return Ok(Outcome::Locked(locks));
            }
            until = bound;
        }

        let inner = self.storage.inner();
        let reader = PageReader {
            snapshot,
            summaries: &source.summaries,
            log: inner.replicated().log(),
            cache: &self.storage.feeds().cache,
            lineage: &inner.replicated().lineage,
            layout: inner.checks().layout,
            poll,
            stored: &self.stored,
            applied: source.applied,
            until,
            now_ms: inner.now_ms(),
            budget,
        };
        let mut outcome = reader.read(self.key_mode)?;
        if let Outcome::Page(page) = &mut outcome {
            page.has_more |= until < source.until;
        }
        Ok(outcome)
    }
}

/// Returns whether the consumer of `page` gets a deadline, or holds a key that will expire.
fn has_deadlines(page: &Page) -> bool {
    page.horizon != TimeStamp::MAX
        || !page.expiries.is_empty()
        || page.changes.iter().any(|change| change.deadline.is_some())
}

fn applied_position(snapshot: &dyn Snapshot, region: &Region) -> engine::Result<Option<Position>> {
    Ok(state::apply_state(snapshot, region.id)?.map(|applied| Position {
        region_id: region.id,
        version: region.epoch.version,
        index: applied.index,
        applied_index: applied.index,
        applied_term: applied.term,
        floor: TimeStamp::ZERO,
    }))
}

/// Returns whether the consumer has read from a replica that had applied more. This replica could
/// return older raw values. If unsafe recovery has lost the entries, a fresh poll gets past them.
fn is_behind(applied: Position, poll: &Poll) -> bool {
    poll.position
        .is_some_and(|seen| (applied.version, applied.index) < (seen.version, seen.applied_index))
}
