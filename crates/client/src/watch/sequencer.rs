//! Turns the events of an aligned change feed into the events of a watch, in bounded memory.
//!
//! A *window* is the span of timestamps between two checkpoints. The feed delivers a window in key
//! order, so the sequencer buffers and sorts it. If the buffer overflows, the driver sorts the
//! window on disk. If that fails, it rewinds the feed to the last checkpoint and reads a shorter
//! window. A window of a single timestamp bypasses the buffer, so it can have any size.
//!
//! Invariant: a window is rewound only if none of its events was delivered, or a reset voids them.

use std::{collections::VecDeque, mem};

use types::{Cf, KeyMode, KeyRange, TimeStamp};

use super::{ResumeToken, WatchEvent, WatchOptions, WatchStart};
use crate::changes::{Change, Digest, Event};

/// The minimum distance between checkpoints that have no event between them.
const IDLE_CHECKPOINT_MS: u64 = 1000;

/// What the driver must do after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum Action {
    /// Pass the next event.
    Continue,
    /// Save the feed's cursors.
    Save,
    /// Drop the feed, and restart it from the saved cursors.
    Rewind,
}

#[derive(Debug)]
pub(crate) struct Sequencer {
    range: KeyRange,
    cf: Cf,
    /// The last checkpoint, or the start of the watch before the first one.
    position: WatchStart,
    until_max: TimeStamp,
    /// The watch ends with the first checkpoint at or above this timestamp.
    end_ts: TimeStamp,
    buffer: Vec<Change>,
    buffer_bytes: usize,
    buffer_bytes_max: usize,
    ready: VecDeque<WatchEvent>,
    /// The position that covers all events that the consumer has not taken.
    token: ResumeToken,
    /// Whether the current window has a reset of transactional keys.
    has_reset: bool,
    /// The checkpoint that ends a reset, until the next event. It precedes the deletion, so a
    /// consumer that resumed from it would get the reset again. It only separates two resets.
    omitted: Option<ResumeToken>,
    /// The timestamp of the last delivered event, if that event was a checkpoint.
    idle_since: Option<TimeStamp>,
    /// Whether the consumer is known to hold no keys, so that it needs no reset.
    is_consumer_empty: bool,
    has_ended: bool,
}

impl Sequencer {
    /// Creates the sequencer for a watch that is opened at `now`.
    pub(crate) fn new(options: &WatchOptions, now: TimeStamp) -> Sequencer {
        Sequencer {
            range: options.range.clone(),
            cf: options.cf,
            position: options.start,
            until_max: match options.start {
                WatchStart::Now => TimeStamp(now.0 + 1),
                WatchStart::Snapshot | WatchStart::After(_) => TimeStamp::MAX,
            },
            end_ts: if options.once { now } else { TimeStamp::MAX },
            buffer: Vec::new(),
            buffer_bytes: 0,
            buffer_bytes_max: options.buffer_bytes,
            ready: VecDeque::new(),
            token: match options.start {
                WatchStart::Now => now.into(),
                WatchStart::Snapshot => ResumeToken::SNAPSHOT,
                WatchStart::After(token) => token,
            },
            has_reset: false,
            omitted: None,
            idle_since: None,
            is_consumer_empty: false,
            has_ended: false,
        }
    }

    /// Returns the last checkpoint, or the start of the watch before the first one.
    pub(crate) fn position(&self) -> WatchStart {
        self.position
    }

    /// Returns the highest timestamp that a transactional feed may read from now on.
    pub(crate) fn until_max(&self) -> TimeStamp {
        self.until_max
    }

    /// Returns whether the sequencer needs no more input.
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns the next event. The driver must take all events before it polls the feed again.
    pub(crate) fn pop(&mut self) -> Option<WatchEvent> {
        let event = self.ready.pop_front()?;
        if let WatchEvent::Checkpoint(token) = event {
            self.token = token;
        }
        Some(event)
    }

    /// Returns the position from which another watch delivers all events that were not taken.
    pub(crate) fn token(&self) -> ResumeToken {
        self.token
    }

    /// Starts the watch on a cluster that had no key mode, and thus no keys, at `now`.
    pub(crate) fn on_empty_cluster(&mut self, now: TimeStamp) {
        let digest = Some(Digest::default());
        let needs_reset = match self.position {
            WatchStart::Now => false,
            WatchStart::Snapshot => true,
            WatchStart::After(token) => token.digest != digest,
        };
        if needs_reset {
            self.deliver(WatchEvent::Reset(self.range.clone()));
        }

        self.on_checkpoint(ResumeToken { ts: now, digest });
        self.is_consumer_empty = true;
    }

    /// Handles the next event of a feed of `key_mode`.
    pub(crate) fn on_event(&mut self, key_mode: KeyMode, event: Event) -> Action {
        match (event, self.sorted_since(key_mode)) {
            (Event::Checkpoint { ts, digest }, _) => {
                self.on_checkpoint(ResumeToken { ts, digest });
                return Action::Save;
            }
            // Such a watch begins at its first checkpoint.
            _ if self.position == WatchStart::Now => {}
            (Event::Change(change), Some(_)) => {
                self.buffer_bytes += change.size();
                self.buffer.push(change);
            }
            (Event::Change(change), None) => self.deliver_change(change),
            // A reset can void buffered changes, so it gets a window of its own.
            (Event::Reset { ts, .. }, Some(_)) => {
                self.shorten(ts);
                return Action::Rewind;
            }
            (Event::Reset { range, ts }, None) if key_mode == KeyMode::Txn => self.reset(range, ts),
            (Event::Reset { .. }, None) if self.is_consumer_empty => {}
            (Event::Reset { range, .. }, None) => self.deliver(WatchEvent::Reset(range)),
        }
        Action::Continue
    }

    /// Delivers a reset of transactional keys, and limits the window to its timestamp. If the window
    /// was longer, the driver must rewind the feed.
    pub(crate) fn reset(&mut self, range: KeyRange, ts: TimeStamp) {
        self.until_max = ts;
        self.buffer = Vec::new();
        self.buffer_bytes = 0;
        self.has_reset = self.position != WatchStart::Snapshot;

        self.ready.extend(self.omitted.map(WatchEvent::Checkpoint));
        self.deliver(WatchEvent::Reset(range));
    }

    /// Returns the start of the current window, if that window must be sorted.
    pub(crate) fn sorted_since(&self, key_mode: KeyMode) -> Option<TimeStamp> {
        let WatchStart::After(token) = self.position else { return None };
        (key_mode == KeyMode::Txn && self.until_max.0 > token.ts.0 + 1).then_some(token.ts)
    }

    /// Returns whether the driver must take the buffer before it polls the feed again.
    pub(crate) fn is_full(&self) -> bool {
        self.buffer_bytes > self.buffer_bytes_max
    }

    /// Empties the buffer into a sorted run. The driver must merge the runs of the window into
    /// [`Sequencer::deliver_change`] before it passes the checkpoint, or shorten the window.
    pub(crate) fn take_run(&mut self) -> Vec<Change> {
        self.buffer.sort_by(|a, b| (a.ts, &a.key).cmp(&(b.ts, &b.key)));
        self.buffer_bytes = 0;
        mem::take(&mut self.buffer)
    }

    /// Shortens the window so that it ends before `excluded_ts`, or has a single timestamp. The
    /// driver must rewind the feed.
    pub(crate) fn shorten(&mut self, excluded_ts: TimeStamp) {
        let since = self.sorted_since(KeyMode::Txn).expect("the window should be buffered");
        self.until_max = TimeStamp(excluded_ts.0.saturating_sub(1).max(since.0 + 1));
        self.buffer = Vec::new();
        self.buffer_bytes = 0;
    }

    fn on_checkpoint(&mut self, token: ResumeToken) {
        if token.ts >= self.until_max {
            self.until_max = self.next_until_max(token.ts);
        }
        if self.position == WatchStart::Now {
            self.token = token;
        }
        self.position = WatchStart::After(token);
        self.has_ended = token.ts >= self.end_ts;

        for change in self.take_run() {
            self.deliver_change(change);
        }

        let is_due = self
            .idle_since
            .is_none_or(|last| token.ts.physical_ms() >= last.physical_ms() + IDLE_CHECKPOINT_MS);
        self.omitted = mem::take(&mut self.has_reset).then_some(token);
        if (is_due && self.omitted.is_none()) || self.has_ended {
            self.ready.push_back(WatchEvent::Checkpoint(token));
            self.idle_since = Some(token.ts);
        }
    }

    /// Chooses the end of the window after a shortened one. Reusing a length that has filled the
    /// buffer well avoids an overflow in each window of a long backlog.
    fn next_until_max(&self, checkpoint: TimeStamp) -> TimeStamp {
        match self.position {
            WatchStart::After(last) if self.buffer_bytes > self.buffer_bytes_max / 4 => {
                TimeStamp(checkpoint.0.saturating_add(checkpoint.0 - last.ts.0))
            }
            _ => TimeStamp::MAX,
        }
    }

    /// Delivers a change that needs no further sorting.
    pub(crate) fn deliver_change(&mut self, change: Change) {
        let Change { cf, key, value, commit_ts, expire_at_ms, delta, .. } = change;
        if cf != self.cf {
            return;
        }

        let commit_ts = (commit_ts != TimeStamp::ZERO).then_some(commit_ts);
        self.deliver(match value {
            Some(value) => WatchEvent::Put { key, value, commit_ts, expire_at_ms, delta },
            None => WatchEvent::Delete { key, commit_ts, delta },
        });
    }

    fn deliver(&mut self, event: WatchEvent) {
        self.idle_since = None;
        self.omitted = None;
        self.is_consumer_empty = false;
        self.ready.push_back(event);
    }
}
