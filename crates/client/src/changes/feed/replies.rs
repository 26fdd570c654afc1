//! Handles the outcomes of polls, and resolves the locks that block them.

use std::time::Duration;

use types::{
    KeyMode, TimeStamp,
    changes::{BlockingLock, Outcome, Page, Poll},
    marks::sometimes,
};

use super::{Context, Feed, Output, Sent, Slot, State};
use crate::{
    Error, Result,
    backoff::BackoffReason,
    changes::{
        Cursor,
        ranges::{self, Advance},
    },
    raw,
    request::{Failure, StoreError, Target},
    txn::{ResolveLocks, command::Lock},
};

/// The number of blocked polls that only back off. Most locks end within milliseconds, and a status
/// check can make their transaction retry its commit.
const LOCK_WAITS: u32 = 2;

/// The number of lock resolutions in flight. An abandoned transaction can block every region.
const RESOLUTIONS_MAX: usize = 16;

impl Feed {
    pub(super) fn on_reply(
        &mut self,
        id: u64,
        reply: Result<Vec<Result<Outcome, StoreError>>, Failure>,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        let Some(sent) = self.requests.remove(&id) else { return Ok(()) };
        let outcomes = match reply {
            Ok(outcomes) if outcomes.len() == sent.polls.len() => outcomes,
            Ok(_) => return Err(invalid(&sent.polls[0].1, "wrong number of outcomes".to_owned())),
            Err(failure) => return self.on_failure(id, &sent, &failure, cx),
        };

        for ((start, target, poll), outcome) in sent.polls.iter().zip(outcomes) {
            // A reset may have replaced the cursor.
            let index = self.index_of(start).filter(|at| self.slots[*at].state == State::Busy(id));
            match (index, outcome) {
                (Some(index), Ok(outcome)) => self.on_outcome(index, target, poll, outcome, cx)?,
                (Some(index), Err(error)) => self.on_store_error(index, target, error, cx)?,
                (None, _) => {}
            }
        }
        self.join_cursors();
        self.advance_checkpoint(cx);
        Ok(())
    }

    pub(super) fn on_resolved(&mut self, id: u64, result: Result<Vec<TimeStamp>>, now: Duration) {
        self.resolutions = self.resolutions.saturating_sub(1);
        let Some(index) = self.slots.iter().position(|slot| slot.state == State::Busy(id)) else {
            return;
        };

        match result {
            Ok(transactions) => {
                let slot = &mut self.slots[index];
                slot.state = State::Due(now);
                if let Some((_, pushed)) = &mut slot.pushed {
                    pushed.extend(transactions);
                    pushed.sort_unstable();
                    pushed.dedup();
                }
            }
            // No error is final, because the transaction or another client can still end the locks.
            Err(error) => {
                self.last_error = Some(error);
                self.back_off(index, BackoffReason::Lock, now);
            }
        }
    }

    fn on_outcome(
        &mut self,
        index: usize,
        target: &Target,
        poll: &Poll,
        outcome: Outcome,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        cx.cache.confirm(target.context.region_id, target.store);
        match outcome {
            Outcome::Page(page) => {
                let page = self.user_page(&self.slots[index].cursor, poll, page);
                self.on_page(index, poll, page.map_err(|what| invalid(target, what))?, cx);
            }
            Outcome::NotReady if poll.is_fresh => self.back_off(index, BackoffReason::Lock, cx.now),
            Outcome::NotReady => self.await_resolved_ts(index, cx.now),
            Outcome::Locked(locks) => {
                let locks: Result<_, _> = locks.iter().map(|lock| self.user_lock(lock)).collect();
                self.on_locked(index, poll, locks.map_err(|what| invalid(target, what))?, cx);
            }
            Outcome::NeedsScan => {
                self.slots[index].needs_scan = true;
                self.slots[index].state = State::Due(cx.now);
            }
            Outcome::Deferred => self.slots[index].state = State::Due(cx.now),
            Outcome::BelowSafePoint(safe_point) => {
                return Err(crate::changes::below_safe_point(poll.since, safe_point));
            }
        }
        Ok(())
    }

    fn on_page(&mut self, index: usize, poll: &Poll, page: Page, cx: &mut Context<'_>) {
        let has_more = page.has_more;
        let old = self.slots[index].clone();
        let scan = |cursor| Slot {
            cursor,
            state: State::Due(cx.now),
            needs_scan: true,
            backoff: None,
            ..old.clone()
        };

        match ranges::advance(self.options.key_mode, &old.cursor, page, &mut cx.events) {
            Advance::Reset(cursor) => {
                let first =
                    self.slots.partition_point(|it| it.cursor.range.start < cursor.range.start);
                self.slots.splice(first..=index, [scan(cursor)]);
            }
            Advance::Moved(cursor, rest) => {
                let mut moved = Slot { turn: self.last_id, ..Slot::new(cursor) };
                if has_more {
                    moved.state = State::Due(cx.now);
                    moved.is_lagging = old.is_lagging;
                    moved.pushed = old.pushed.clone();
                }
                let rest = rest.map(|rest| scan(*rest));
                self.slots.splice(index..=index, [moved].into_iter().chain(rest));

                if !has_more && self.slots[index].cursor.since < poll.until_max {
                    self.await_resolved_ts(index, cx.now);
                }
            }
        }
    }

    /// Handles a cursor that has reached its region's resolved timestamp. An abandoned lock stops
    /// that timestamp, even if the lock is outside the feed's ranges.
    fn await_resolved_ts(&mut self, index: usize, now: Duration) {
        let slot = &mut self.slots[index];
        let awaited = if self.options.aligned { self.round_ts } else { slot.cursor.since };
        let lag_ms = self.newest_ts.physical_ms().saturating_sub(awaited.physical_ms());

        slot.is_lagging = Duration::from_millis(lag_ms) >= self.options.lag_max;
        slot.state = if slot.is_lagging { State::Due(now) } else { State::Idle };
        slot.needs_scan = false;
        slot.backoff = None;
    }

    fn on_locked(&mut self, index: usize, poll: &Poll, locks: Vec<Lock>, cx: &mut Context<'_>) {
        let id = self.next_id();
        let slot = &mut self.slots[index];
        slot.blocked_polls = slot.blocked_polls.saturating_add(1);
        if slot.blocked_polls <= LOCK_WAITS || self.resolutions >= RESOLUTIONS_MAX {
            return self.back_off(index, BackoffReason::Lock, cx.now);
        }

        sometimes!("feed: locks are resolved");
        self.resolutions += 1;
        slot.state = State::Busy(id);
        slot.pushed = Some((poll.until_max, poll.pushed.clone()));
        let machine = Box::new(ResolveLocks::new(locks, poll.until_max, self.options.timeout));
        cx.outputs.push(Output::Resolve { id, machine });
    }

    fn on_store_error(
        &mut self,
        index: usize,
        target: &Target,
        error: StoreError,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        let mut retry = (BackoffReason::NoLeader, Duration::ZERO);
        match error {
            StoreError::Region(error) => {
                retry = cx.cache.on_region_error(target, &error).unwrap_or(retry);
                self.last_error = Some(error.into());
            }
            StoreError::NotNow(reason) => self.last_error = Some(Error::not_now(reason)),
            StoreError::Refused { code, message } => {
                self.tolerate(Error::Refused { code, message })?
            }
            StoreError::Nonsense(what) => return Err(invalid(target, what)),
        }

        let (reason, delay) = retry;
        self.back_off(index, reason, cx.now.saturating_add(delay));
        Ok(())
    }

    /// Reroutes the polls of a failed request, and the polls that are queued for the same store.
    fn on_failure(
        &mut self,
        id: u64,
        sent: &Sent,
        failure: &Failure,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        let (store, _) = sent.lane;
        for (_, target, _) in &sent.polls {
            cx.cache.on_store_failure(target.context.region_id, store);
        }
        for index in 0..self.slots.len() {
            match &self.slots[index].state {
                State::Busy(request) if *request == id => {}
                State::Queued(route) if route.0.store == store => {
                    cx.cache.on_store_failure(route.0.context.region_id, store);
                }
                _ => continue,
            }
            self.back_off(index, BackoffReason::Store, cx.now);
        }

        let address = sent.polls[0].1.address.to_string();
        self.tolerate(Error::StoreUnreachable {
            store,
            address,
            reason: failure.reason().to_owned(),
        })
    }

    /// Checks a page and converts it to user keys. If the cursor extends beyond the polled region,
    /// the page ends there.
    fn user_page(&self, cursor: &Cursor, poll: &Poll, mut page: Page) -> Result<Page, String> {
        let mut covered = poll.range.clone();
        if let Some(key) = page.next_key.take() {
            if key == covered.start || !covered.contains(&key) {
                return Err("the page ends outside the requested range".to_owned());
            }
            covered.end = key;
        }
        if covered.end != self.layout.request_range(cursor.range.clone()).end {
            page.next_key = Some(raw::user_key(&covered.end, self.layout)?);
        }

        let needs_scan = page.next_key.is_some()
            || (self.options.key_mode == KeyMode::Txn && cursor.digest().is_none());
        if needs_scan && page.scanned.is_none() {
            return Err("the page has no digest".to_owned());
        }
        if page.until < poll.since || page.until > poll.until_max {
            return Err("the page ends outside the requested timestamps".to_owned());
        }

        for change in &mut page.changes {
            if !covered.contains(&change.key) {
                return Err("key outside the requested range".to_owned());
            }
            change.key = raw::user_key(&change.key, self.layout)?;
        }
        Ok(page)
    }

    fn user_lock(&self, lock: &BlockingLock) -> Result<Lock, String> {
        Ok(Lock {
            key: raw::user_key(&lock.key, self.layout)?,
            primary: raw::user_key(&lock.primary, self.layout)?,
            start_ts: lock.start_ts,
            ttl_ms: lock.ttl_ms,
            ..Lock::default()
        })
    }
}

fn invalid(target: &Target, what: String) -> Error {
    Error::BadAnswer { who: format!("store {} at {}", target.store, target.address), what }
}
