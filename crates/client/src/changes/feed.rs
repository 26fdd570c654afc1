//! The state machine that polls the cursors of a feed.
//!
//! Each round fetches a timestamp, polls the idle cursors and checks the quiet ones. A store has at
//! most two requests with polls in flight: one that reads the log, and one that may scan. Transient
//! errors are retried forever.

mod checks;
mod deadlines;
mod division;
mod replies;
mod requests;
mod slots;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use types::{
    Bytes, KeyMode, KeyRange, Region, StoreId, TimeStamp,
    changes::{Check, Checked, Digest, Outcome, Poll, Request},
};

use self::{
    deadlines::Deadlines,
    slots::{Lane, Slot, Slots, State},
};
use super::{Cursor, Event, FeedOptions, Start, ranges};
use crate::{
    Error, KeyLayout, RegionCache, Result,
    backoff::{Backoff, BackoffReason, splitmix64},
    request::{Failure, RouteQuery, RouteReply, StoreError, Target},
    txn::ResolveLocks,
};

/// An event that the driver passes to [`Feed::step`].
#[derive(Clone, Debug)]
pub enum Input {
    /// The time of [`Feed::wake_at`] has come. Additional ticks are harmless.
    Tick,
    /// The result of [`Output::Send`], with one outcome per poll.
    Reply(u64, Result<Vec<Result<Outcome, StoreError>>, Failure>),
    /// The result of [`Output::Ask`].
    Route(RouteReply),
    /// The result of [`Output::ScanRoutes`]: regions in key order, with their leaders.
    Routes(Result<Vec<(Region, Option<StoreId>)>>),
    /// The result of [`Output::Check`]. It is `None` if the store declines to wait.
    Checked(StoreId, u64, Result<Option<Checked>, Failure>),
    /// The result of [`Output::Timestamp`].
    Timestamp(Result<TimeStamp>),
    /// The result of [`Output::Resolve`].
    Resolved(u64, Result<Vec<TimeStamp>>),
}

/// An action for the driver of a [`Feed`]. The driver applies the timeouts.
#[derive(Debug)]
pub enum Output {
    /// Send a request to a store.
    Send {
        /// The ID for [`Input::Reply`].
        id: u64,
        /// The store. Each poll has its own context.
        target: Target,
        /// The request to send.
        request: Request,
    },
    /// Query the scheduler for a route.
    Ask(RouteQuery),
    /// Query the scheduler for the first page of routes in a range of region keys.
    ScanRoutes(KeyRange),
    /// Send a check to a store. The driver sets the cluster ID, and adds the store's delay to the
    /// timeout.
    Check {
        /// The ID for [`Input::Checked`].
        id: u64,
        /// The store.
        target: Target,
        /// The check to send.
        check: Check,
    },
    /// Fetch a timestamp from the TSO.
    Timestamp,
    /// Resolve locks.
    Resolve {
        /// The ID for [`Input::Resolved`].
        id: u64,
        /// The state machine to run.
        machine: Box<ResolveLocks>,
    },
    /// Deliver an event to the consumer.
    Event(Event),
    /// The feed has ended with an error, and ignores further inputs.
    Failed(Error),
}

/// The state machine of a change feed.
#[derive(Debug)]
pub struct Feed {
    options: FeedOptions,
    layout: KeyLayout,
    /// A start that waits for the first timestamp.
    start: Option<Start>,
    slots: Slots,
    deadlines: Deadlines,
    stores: BTreeMap<StoreId, checks::Store>,
    requests: BTreeMap<u64, Sent>,
    /// The route query in flight, and the start key of the cursor that needs it.
    query: Option<(RouteQuery, Bytes)>,
    /// The lock resolutions in flight, each with its cursor's start key.
    resolutions: BTreeMap<u64, Bytes>,
    /// `None` if the next round must start at once.
    round_started_at: Option<Duration>,
    /// Whether a store has a change that the current round may not include.
    has_news: bool,
    is_fetching_ts: bool,
    /// The newest timestamp from the TSO.
    newest_ts: TimeStamp,
    /// The timestamp that the cursors advance to, unless `until_max` is lower.
    round_ts: TimeStamp,
    until_max: TimeStamp,
    checkpoint: TimeStamp,
    last_error: Option<Error>,
    has_failed: bool,
    scanned_pages: u64,
    last_id: u64,
    random: u64,
}

/// A request in flight.
#[derive(Debug)]
struct Sent {
    lane: Lane,
    /// The polls, each with its cursor's start key.
    polls: Vec<(Bytes, Target, Poll)>,
}

/// The current time and the external state that one step can modify.
struct Context<'a> {
    now: Duration,
    cache: &'a mut RegionCache,
    outputs: &'a mut Vec<Output>,
    events: Vec<Event>,
}

impl Feed {
    /// Creates a feed of user keys in `layout`. `seed` only affects backoff jitter.
    ///
    /// # Errors
    /// Returns an error if the ranges are empty, overlap or do not match `start`.
    pub fn new(
        mut options: FeedOptions,
        mut start: Start,
        layout: KeyLayout,
        seed: u64,
    ) -> Result<Feed> {
        ranges::validate(&mut options, &mut start)?;
        options.limits = options.limits.clamped();
        options.low_latency &= options.aligned;

        let needs_ts = matches!(start, Start::Now | Start::Snapshot);
        let mut feed = Feed {
            deadlines: Deadlines::new(options.deadline_bytes),
            options,
            layout,
            start: Some(start),
            slots: Slots::default(),
            stores: BTreeMap::new(),
            requests: BTreeMap::new(),
            query: None,
            resolutions: BTreeMap::new(),
            round_started_at: None,
            has_news: false,
            is_fetching_ts: false,
            newest_ts: TimeStamp::ZERO,
            round_ts: TimeStamp::ZERO,
            until_max: TimeStamp::MAX,
            checkpoint: TimeStamp::ZERO,
            last_error: None,
            has_failed: false,
            scanned_pages: 0,
            last_id: 0,
            random: seed,
        };
        if !needs_ts {
            feed.create_cursors(&mut Vec::new());
        }
        Ok(feed)
    }

    /// Processes `input` at the monotonic time `now`, and appends the resulting actions to `outputs`.
    pub fn step(
        &mut self,
        now: Duration,
        input: Input,
        cache: &mut RegionCache,
        outputs: &mut Vec<Output>,
    ) {
        if self.has_failed {
            return;
        }

        let mut cx = Context { now, cache, outputs, events: Vec::new() };
        let result = match input {
            Input::Tick => Ok(()),
            Input::Reply(id, reply) => self.on_reply(id, reply, &mut cx),
            Input::Route(reply) => self.on_route(reply, &mut cx),
            Input::Routes(reply) => self.on_routes(reply, &mut cx),
            Input::Checked(store, id, reply) => self.on_checked(store, id, reply, &mut cx),
            Input::Timestamp(ts) => self.on_timestamp(ts, &mut cx),
            Input::Resolved(id, pushed) => {
                self.on_resolved(id, pushed, now);
                Ok(())
            }
        };
        let result = result.and_then(|()| self.dispatch(&mut cx));

        cx.outputs.extend(cx.events.into_iter().map(Output::Event));
        if let Err(error) = result {
            self.has_failed = true;
            outputs.push(Output::Failed(error));
        }
    }

    /// Returns the time at which the feed needs [`Input::Tick`].
    pub fn wake_at(&self) -> Option<Duration> {
        // The reply to a route query also serves the cursors that are due by then.
        let retry = self.slots.starts().due.first().filter(|_| self.query.is_none());
        let round = (!self.is_fetching_ts).then(|| self.next_round_at());
        retry.map(|(at, _)| *at).into_iter().chain(round).min().filter(|_| !self.has_failed)
    }

    /// Returns the cursors after all events so far. There are none before the feed has its start
    /// timestamp.
    pub fn cursors(&self) -> Vec<Cursor> {
        self.slots.cursors().map(|cursor| self.without_deadlines(cursor)).collect()
    }

    /// Keeps later requests from reading above `ts`.
    pub fn set_until_max(&mut self, ts: TimeStamp) {
        // A feed that was held back continues without waiting for its interval.
        if ts > self.until_max && self.checkpoint >= self.until_max {
            self.round_started_at = None;
        }
        self.until_max = ts;
    }

    /// Returns the last error that was retried since the last checkpoint.
    pub fn last_error(&self) -> Option<&Error> {
        self.last_error.as_ref()
    }

    /// Returns the number of pages that stores have scanned since the last call.
    pub fn take_scanned_pages(&mut self) -> u64 {
        std::mem::take(&mut self.scanned_pages)
    }

    fn goal(&self) -> TimeStamp {
        self.round_ts.min(self.until_max)
    }

    fn is_small(&self) -> bool {
        self.slots.len() <= self.options.fresh_regions_max
    }

    fn create_cursors(&mut self, events: &mut Vec<Event>) {
        let Some(start) = self.start.take() else { return };
        for cursor in ranges::first_cursors(&self.options, start, self.newest_ts, events) {
            self.slots.insert(Slot::new(cursor));
        }
        self.checkpoint = self.slots.lowest_since();
        self.round_started_at = None;
    }

    /// Starts a round.
    fn on_timestamp(&mut self, ts: Result<TimeStamp>, cx: &mut Context<'_>) -> Result<()> {
        self.is_fetching_ts = false;
        match ts {
            Ok(ts) => self.newest_ts = self.newest_ts.max(ts),
            Err(error) => return self.tolerate(error),
        }

        self.create_cursors(&mut cx.events);
        self.deadlines.advance(self.newest_ts);
        if !self.options.aligned || self.checkpoint >= self.goal() {
            self.round_ts = self.newest_ts;
            self.has_news = false;
        }
        for start in self.slots.starts().idle.clone() {
            self.slots.set_state(&start, State::Due(cx.now));
        }
        self.send_checks(cx);
        Ok(())
    }

    fn advance_checkpoint(&mut self, cx: &mut Context<'_>) {
        let ts = self.slots.lowest_since();
        if ts <= self.checkpoint || (self.options.aligned && ts < self.goal()) {
            return;
        }

        let mut digest = None;
        if self.options.aligned && self.options.key_mode == KeyMode::Txn {
            digest = self.slots.cursors().try_fold(Digest::default(), |sum, cursor| {
                Some(sum + cursor.digest().filter(|_| cursor.since == ts)?)
            });
        }
        cx.events.push(Event::Checkpoint { ts, digest });
        self.checkpoint = ts;
        self.last_error = None;

        // An aligned round has outlasted its interval, so the next one is overdue.
        if self.round_ts < self.newest_ts && !self.options.low_latency {
            self.round_started_at = None;
        }
    }

    /// Records a transient error, and returns any other error.
    fn tolerate(&mut self, error: Error) -> Result<()> {
        if !error.is_retryable() {
            return Err(error);
        }
        self.last_error = Some(error);
        Ok(())
    }

    /// Polls a cursor again after a backoff that starts at the time `from`.
    fn back_off(&mut self, start: &Bytes, reason: BackoffReason, from: Duration) {
        self.slots.update(start, |slot| {
            let backoff =
                slot.backoff.get_or_insert_with(|| Backoff::new(splitmix64(&mut self.random)));
            slot.state = State::Due(from.saturating_add(backoff.next(reason)));
        });
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}
