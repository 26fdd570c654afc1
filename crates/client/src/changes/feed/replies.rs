//! Handles the outcomes of polls, and resolves the locks that block them.

use std::time::Duration;

use types::{
    Bytes, Code, KeyMode, TimeStamp,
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

/// The number of short backoffs that a low-latency feed tries before those.
const SHORT_LOCK_WAITS: u32 = 3;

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
            if self.slots.state(start) != Some(&State::Busy(id)) {
                continue;
            }
            match outcome {
                Ok(outcome) => self.on_outcome(start, target, poll, outcome, cx)?,
                Err(error) => self.on_store_error(start, target, error, cx)?,
            }
        }
        self.advance_checkpoint(cx);
        Ok(())
    }

    pub(super) fn on_resolved(&mut self, id: u64, result: Result<Vec<TimeStamp>>, now: Duration) {
        let Some(start) = self.resolutions.remove(&id) else { return };
        if self.slots.state(&start) != Some(&State::Busy(id)) {
            return;
        }

        match result {
            Ok(transactions) => self.slots.update(&start, |slot| {
                slot.state = State::Due(now);
                if let Some((_, pushed)) = &mut slot.pushed {
                    pushed.extend(transactions);
                    pushed.sort_unstable();
                    pushed.dedup();
                }
            }),
            // No error is final, because the transaction or another client can still end the locks.
            Err(error) => {
                self.last_error = Some(error);
                self.back_off(&start, BackoffReason::Lock, now);
            }
        }
    }

    fn on_outcome(
        &mut self,
        start: &Bytes,
        target: &Target,
        poll: &Poll,
        outcome: Outcome,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        cx.cache.confirm(target.context.region_id, target.store);
        match outcome {
            Outcome::Page(page) => {
                let page = self.user_page(&self.slots[start].cursor, poll, page);
                self.on_page(start, target, poll, page.map_err(|what| invalid(target, what))?, cx);
            }
            Outcome::NotReady if poll.is_fresh => self.back_off(start, BackoffReason::Lock, cx.now),
            Outcome::NotReady => {
                let slot = self.slots.remove(start);
                self.await_resolved_ts(slot, target, cx.now);
            }
            Outcome::Locked(locks) => {
                let locks: Result<_, _> = locks.iter().map(|lock| self.user_lock(lock)).collect();
                self.on_locked(start, poll, locks.map_err(|what| invalid(target, what))?, cx);
            }
            Outcome::NeedsScan => self.slots.update(start, |slot| {
                slot.needs_scan = true;
                slot.state = State::Due(cx.now);
            }),
            Outcome::Deferred => self.slots.set_state(start, State::Due(cx.now)),
            Outcome::BelowSafePoint(safe_point) => {
                return Err(crate::changes::below_safe_point(poll.since, safe_point));
            }
        }
        Ok(())
    }

    fn on_page(
        &mut self,
        start: &Bytes,
        target: &Target,
        poll: &Poll,
        mut page: Page,
        cx: &mut Context<'_>,
    ) {
        let has_more = page.has_more;
        let old = self.slots.remove(start);
        if old.division.is_some() {
            return self.on_division_page(old, page, cx.now);
        }

        let has_new_entries =
            poll.position.is_none_or(|seen| seen.applied_index != page.position.applied_index);
        let scan = |cursor| Slot {
            cursor,
            state: State::Due(cx.now),
            needs_scan: true,
            backoff: None,
            audit: None,
            ..old.clone()
        };

        self.scanned_pages += u64::from(page.scanned.is_some());
        let audit = old.audit_with(&page);
        let deleted = audit.as_ref().map_or(&[][..], |audit| &audit.deleted);
        let listed = std::mem::take(&mut page.expiries);
        let first_event = cx.events.len();
        let Advance { resets, moved, rest } =
            ranges::advance(self.options.key_mode, &old.cursor, page, deleted, &mut cx.events);

        // Insert the scans first, because they limit which cursors can join.
        for cursor in resets {
            self.slots.replace(scan(cursor));
        }
        if let Some(rest) = rest {
            self.slots.insert(Slot { audit, ..scan(rest) });
        }
        let Some(mut cursor) = moved else { return };
        self.deadlines.on_page(&mut cursor, &cx.events[first_event..], &listed);

        let mut moved = Slot { turn: self.last_id, ..Slot::new(cursor) };
        self.has_news |= has_new_entries && moved.log_end().is_none();
        if has_more {
            moved.state = State::Due(cx.now);
            moved.is_lagging = old.is_lagging;
            moved.pushed = old.pushed;
            self.slots.insert(moved);
        } else if moved.cursor.since < poll.until_max {
            self.await_resolved_ts(moved, target, cx.now);
        } else {
            self.park(moved, target);
        }
        self.evict_deadlines();
    }

    /// Handles a cursor that has reached its region's resolved timestamp. An abandoned lock stops
    /// that timestamp, even if the lock is outside the feed's ranges.
    fn await_resolved_ts(&mut self, mut slot: Slot, target: &Target, now: Duration) {
        let awaited = if self.options.aligned { self.round_ts } else { slot.cursor.since };
        let lag_ms = self.newest_ts.physical_ms().saturating_sub(awaited.physical_ms());

        slot.is_lagging = Duration::from_millis(lag_ms) >= self.options.lag_max;
        slot.needs_scan = false;
        slot.backoff = None;
        if slot.is_lagging {
            self.slots.insert(Slot { state: State::Due(now), ..slot });
        } else {
            self.park(slot, target);
        }
    }

    fn on_locked(&mut self, start: &Bytes, poll: &Poll, locks: Vec<Lock>, cx: &mut Context<'_>) {
        let blocked_polls = self.slots[start].blocked_polls.saturating_add(1);
        self.slots.update(start, |slot| slot.blocked_polls = blocked_polls);
        let short_waits = if self.options.low_latency { SHORT_LOCK_WAITS } else { 0 };
        if blocked_polls <= short_waits {
            return self.back_off(start, BackoffReason::Conflict, cx.now);
        }
        if blocked_polls <= short_waits + LOCK_WAITS || self.resolutions.len() >= RESOLUTIONS_MAX {
            return self.back_off(start, BackoffReason::Lock, cx.now);
        }

        sometimes!("feed: locks are resolved");
        let id = self.next_id();
        self.resolutions.insert(id, start.clone());
        self.slots.update(start, |slot| {
            slot.state = State::Busy(id);
            slot.pushed = Some((poll.until_max, poll.pushed.clone()));
        });
        let machine = Box::new(ResolveLocks::new(locks, poll.until_max, self.options.timeout));
        cx.outputs.push(Output::Resolve { id, machine });
    }

    fn on_store_error(
        &mut self,
        start: &Bytes,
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
            StoreError::Refused { code: Code::ClusterMismatch, message } => {
                self.last_error = Some(cx.cache.on_foreign_store(target, message));
            }
            StoreError::Refused { code, message } => {
                self.tolerate(Error::Refused { code, message })?
            }
            StoreError::Nonsense(what) => return Err(invalid(target, what)),
        }

        let (reason, delay) = retry;
        self.back_off(start, reason, cx.now.saturating_add(delay));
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
        for (start, target, _) in &sent.polls {
            cx.cache.on_store_failure(target.context.region_id, store);
            if self.slots.state(start) == Some(&State::Busy(id)) {
                self.slots.update(start, |slot| slot.has_failed = true);
                self.back_off(start, BackoffReason::Store, cx.now);
            }
        }

        let lanes = self.slots.starts().queued.range((store, false)..=(store, true));
        let queued: Vec<_> = lanes.flat_map(|(_, queued)| queued).cloned().collect();
        for (_, start) in queued {
            if let State::Queued(route) = &self.slots[&start].state {
                cx.cache.on_store_failure(route.0.context.region_id, store);
            }
            self.back_off(&start, BackoffReason::Store, cx.now);
        }
        self.on_unreachable(&sent.polls[0].1, failure)
    }

    pub(super) fn on_unreachable(&mut self, target: &Target, failure: &Failure) -> Result<()> {
        self.tolerate(Error::StoreUnreachable {
            store: target.store,
            address: target.address.to_string(),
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
        let cursor_end = self.layout.request_range(cursor.range.clone()).end;
        if covered.end != cursor_end {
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

        for reset in &mut page.resets {
            if reset.is_empty() || !covered.covers(reset) {
                return Err("reset outside the requested range".to_owned());
            }
            reset.start = raw::user_key(&reset.start, self.layout)?;
            // The end of a keyspace is not a key of that keyspace.
            reset.end = if reset.end == cursor_end {
                cursor.range.end.clone()
            } else {
                raw::user_key(&reset.end, self.layout)?
            };
        }
        let changed = page.changes.iter_mut().map(|change| &mut change.key);
        for key in changed.chain(page.expiries.iter_mut().map(|expiry| &mut expiry.key)) {
            if !covered.contains(key) {
                return Err("key outside the requested range".to_owned());
            }
            *key = raw::user_key(key, self.layout)?;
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
