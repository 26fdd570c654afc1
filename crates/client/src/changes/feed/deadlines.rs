//! Tracks the earliest deadlines of a feed's keys, because an expiry has no entry in the Raft log.
//!
//! Puts and scans report the deadlines, and each poll names the keys that are due. The table is
//! bounded, and drops its latest deadlines first. A cursor's *horizon* is the earliest deadline that
//! the table may lack for it. The cursor needs one scan to pass its horizon, which refills the table.
//!
//! Other scans list deadlines only if the table has some for their range. A feed thus starts with just
//! its horizons, which a store knows without reading the unchanged keys.
//!
//! Invariant: if a key is live at its cursor's `since`, and its deadline is below that cursor's
//! horizon, the table has that deadline. Any other entry only costs the store a lookup.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Included, Unbounded},
    sync::Arc,
    time::Duration,
};

use types::{
    Bytes, KeyRange, TimeStamp,
    changes::{Expiry, Poll},
    marks::{mutant, sometimes},
};

use super::{Cursor, Event, Feed};

/// The approximate memory of an entry besides its key, including the slack in two B-trees.
const ENTRY_BYTES: usize = 128;

/// A copy of a user key, which keeps no response in memory.
type Key = Arc<[u8]>;

/// The table of deadlines. It is not divided by cursor, so splits and merges do not affect it.
#[derive(Debug, Default)]
pub(super) struct Deadlines {
    /// The deadlines up to `now`.
    due: BTreeMap<Key, TimeStamp>,
    /// The other deadlines, by key and by time.
    pending: BTreeMap<Key, TimeStamp>,
    queue: BTreeSet<(TimeStamp, Key)>,
    /// The feed's newest timestamp.
    now: TimeStamp,
    bytes: usize,
    bytes_max: usize,
}

impl Feed {
    /// Returns whether a key of `cursor` may expire up to `until`, so that only a poll can advance it.
    pub(super) fn may_expire(&self, cursor: &Cursor, until: TimeStamp) -> bool {
        cursor.horizon <= until || self.deadlines.due_in(&cursor.range, until).next().is_some()
    }

    /// Returns the time from the newest timestamp until a key may expire.
    pub(super) fn time_to_deadline(&self) -> Duration {
        let horizon = self.slots.starts().horizons.first().map_or(TimeStamp::MAX, |(ts, _)| *ts);
        let earliest = horizon.min(self.deadlines.earliest());
        Duration::from_millis(earliest.physical_ms().saturating_sub(self.newest_ts.physical_ms()))
    }

    /// Adds a cursor's due keys to its poll. Makes the poll a scan if the keys are unknown or too many.
    pub(super) fn add_deadlines(&mut self, start: &Bytes, poll: &mut Poll) {
        // A division delivers no changes.
        if self.slots[start].division.is_some() {
            return;
        }

        let cursor = &self.slots[start].cursor;
        if cursor.horizon <= poll.until_max || self.deadlines.has_any(&cursor.range) {
            poll.list_below = self.deadlines.admits_below();
        }
        if let Some(due) = self.due_keys(cursor, poll.until_max) {
            poll.due = due;
            return;
        }

        sometimes!("feed: a cursor scans for its deadlines");
        self.slots.update(start, |slot| slot.cursor.require_scan());
        poll.position = self.slots[start].cursor.position;
    }

    /// Brings the table back to its size after a page. All cursors must be in their slots.
    pub(super) fn evict_deadlines(&mut self) {
        while let Some((key, ts)) = self.deadlines.evict() {
            sometimes!("feed: a deadline is evicted");
            self.slots.lower_horizon(&key, ts);
        }
    }

    /// Returns a cursor that can continue without the table. It starts with a scan if its range has
    /// deadlines, so a saved cursor needs no field for them.
    pub(super) fn without_deadlines(&self, cursor: &Cursor) -> Cursor {
        let mut saved = Cursor { horizon: TimeStamp::MAX, ..cursor.clone() };
        if cursor.horizon != TimeStamp::MAX || self.deadlines.has_any(&cursor.range) {
            saved.require_scan();
        }
        saved
    }

    /// Returns the request keys of `cursor` that are due up to `until`, or `None` if it needs a scan.
    fn due_keys(&self, cursor: &Cursor, until: TimeStamp) -> Option<Vec<Expiry>> {
        if cursor.horizon <= until {
            return None;
        }
        if mutant!("feed_omits_expiry") {
            return Some(Vec::new());
        }

        let mut bytes = 0;
        let due = self.deadlines.due_in(&cursor.range, until).map(|(key, ts)| {
            let due = Expiry { key: self.layout.request_key(Bytes::copy_from_slice(key)), ts };
            bytes += due.size();
            (bytes <= self.options.limits.due_bytes()).then_some(due)
        });
        due.collect()
    }
}

impl Deadlines {
    pub(super) fn new(bytes_max: usize) -> Deadlines {
        Deadlines { bytes_max, ..Deadlines::default() }
    }

    /// Makes the deadlines up to `now` due. No poll or check may go beyond that timestamp.
    pub(super) fn advance(&mut self, now: TimeStamp) {
        self.now = now;
        while self.queue.first().is_some_and(|(ts, _)| *ts <= now)
            && let Some((ts, key)) = self.queue.pop_first()
        {
            self.pending.remove(&key);
            self.due.insert(key, ts);
        }
    }

    /// Applies a page that has moved `cursor`. The table may then exceed its size by that page.
    pub(super) fn on_page(&mut self, cursor: &mut Cursor, events: &[Event], listed: &[Expiry]) {
        // The store has looked up these keys, also those that did not expire.
        let passed =
            Vec::from_iter(self.due_in(&cursor.range, cursor.since).map(|it| it.0.clone()));
        for key in passed {
            self.remove(&key);
        }

        let changed = events.iter().filter_map(|event| match event {
            Event::Change(change) => Some((&change.key, change.expiry_ts())),
            _ => None,
        });
        let admits_below = self.admits_below();
        for (key, ts) in changed.chain(listed.iter().map(|it| (&it.key, Some(it.ts)))) {
            self.remove(key);

            // If the page has passed a put's deadline, it also has the key's next change.
            match ts.filter(|ts| *ts > cursor.since) {
                Some(ts) if ts < cursor.horizon.min(admits_below) => self.insert(key, ts),
                Some(ts) => cursor.horizon = cursor.horizon.min(ts),
                None => {}
            }
        }
    }

    /// Returns the timestamp from which a new deadline would be evicted at once.
    fn admits_below(&self) -> TimeStamp {
        if self.bytes < self.bytes_max {
            return TimeStamp::MAX;
        }
        self.queue.last().map_or(TimeStamp::ZERO, |(ts, _)| *ts)
    }

    /// Returns the earliest deadline, or `now` if a key is due.
    fn earliest(&self) -> TimeStamp {
        if !self.due.is_empty() {
            return self.now;
        }
        self.queue.first().map_or(TimeStamp::MAX, |(ts, _)| *ts)
    }

    fn due_in<'a>(
        &'a self,
        range: &KeyRange,
        until: TimeStamp,
    ) -> impl Iterator<Item = (&'a Key, TimeStamp)> {
        entries_in(&self.due, range).filter(move |(_, ts)| *ts <= until)
    }

    fn has_any(&self, range: &KeyRange) -> bool {
        entries_in(&self.due, range).chain(entries_in(&self.pending, range)).next().is_some()
    }

    /// Adds a key that the table does not have.
    fn insert(&mut self, key: &[u8], ts: TimeStamp) {
        self.bytes += ENTRY_BYTES + key.len();
        let key = Key::from(key);
        if ts <= self.now {
            self.due.insert(key, ts);
        } else {
            self.pending.insert(Arc::clone(&key), ts);
            self.queue.insert((ts, key));
        }
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some((key, ts)) = self.pending.remove_entry(key) {
            self.queue.remove(&(ts, key));
        } else if self.due.remove(key).is_none() {
            return;
        }
        self.bytes -= ENTRY_BYTES + key.len();
    }

    /// Removes the latest deadline, or any due one, if the table is full without it.
    fn evict(&mut self) -> Option<(Key, TimeStamp)> {
        let latest = self.queue.last().map(|(ts, key)| (key, ts));
        let (key, ts) = latest.or(self.due.last_key_value())?;
        if self.bytes - ENTRY_BYTES - key.len() < self.bytes_max {
            return None;
        }

        let evicted = (Arc::clone(key), *ts);
        self.remove(&evicted.0);
        Some(evicted)
    }
}

fn entries_in<'a>(
    map: &'a BTreeMap<Key, TimeStamp>,
    range: &KeyRange,
) -> impl Iterator<Item = (&'a Key, TimeStamp)> {
    let end = if range.end.is_empty() { Unbounded } else { Excluded(&range.end[..]) };
    map.range::<[u8], _>((Included(&range.start[..]), end)).map(|(key, ts)| (key, *ts))
}
