//! The watchers of one stream.
//!
//! A watcher is a cursor into the shared history and has no queue. The stream reads a batch of
//! [`Changes`] from the leader, and [`Watchers`] turns the batch into notifications outside the
//! scheduler's mutex. A slow client thus costs one batch of memory. If a compaction overtakes a
//! cursor, the watcher is cancelled.

use std::collections::BTreeMap;

use types::marks::{mutant, sometimes};

use super::{
    Etcd, Event, Keys, Rejection, Revision, SafePointKey,
    limits::{BATCH_BYTES, KEY_BYTES_MAX, STREAM_WATCHERS_MAX},
};

/// All events of some consecutive revisions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The current revision.
    pub revision: Revision,
    compacted: Revision,
    first: Revision,
    last: Revision,
    events: Vec<Event>,
}

/// A subscription to the events of some keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Watcher {
    /// The watched keys.
    pub keys: Keys,
    /// The first revision that has not been delivered.
    pub next: Revision,
    /// Whether to omit puts.
    pub no_put: bool,
    /// Whether to omit deletions.
    pub no_delete: bool,
    /// Whether events include the previous pair.
    pub prev_kv: bool,
}

/// A message for one watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notification {
    /// The watcher's events of one or more whole revisions, oldest first.
    Events(Vec<Event>),
    /// The watcher was cancelled, because the history now starts at this revision.
    Compacted(Revision),
}

/// The watchers of one stream, by ID.
#[derive(Debug, Default)]
pub struct Watchers {
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    changes: Changes,
}

impl Changes {
    /// Returns a batch of events from revision `first` on.
    pub fn read(etcd: &Etcd, first: Revision) -> Changes {
        let revision = etcd.revision;
        let compacted = etcd.compacted;
        let mut events = Vec::<Event>::new();
        let mut bytes = 0;
        let mut last = revision;
        for event in etcd.events_from(first) {
            let previous = events.last().map(Event::revision);
            if bytes >= BATCH_BYTES && previous != Some(event.revision()) {
                last = event.revision() - 1;
                break;
            }
            bytes += event.bytes();
            events.push(event.clone());
        }
        Changes { revision, compacted, first, last, events }
    }

    /// Returns the events, oldest first.
    pub fn events(&self) -> &[Event] {
        &self.events
    }

    /// Keeps the leading revisions that fit in `bytes_max`, but at least one.
    pub fn truncate(&mut self, bytes_max: usize) {
        let mut count = 0;
        let mut bytes = 0;
        for events in self.events.chunk_by(|a, b| a.revision() == b.revision()) {
            bytes += events.iter().map(Event::bytes).sum::<usize>();
            if count > 0 && bytes > bytes_max {
                self.last = events[0].revision() - 1;
                break;
            }
            count += events.len();
        }
        self.events.truncate(count);
        self.events.shrink_to_fit();
    }
}

impl Watcher {
    fn wants(&self, event: &Event) -> bool {
        let is_omitted = if event.is_delete() { self.no_delete } else { self.no_put };
        !is_omitted && self.next <= event.revision() && self.keys.contains(&event.kv.key)
    }
}

impl Watchers {
    /// Adds a watcher and returns its ID. If `id` is `None`, the next free ID is used.
    ///
    /// # Errors
    /// Returns the reason if the watcher is invalid or the stream is full.
    pub fn create(&mut self, id: Option<i64>, watcher: Watcher) -> Result<i64, Rejection> {
        let Keys { start, end } = &watcher.keys;
        // The end of a range over one key is a byte longer than the key.
        let bytes = start.len().max(end.len().saturating_sub(1));
        if bytes > KEY_BYTES_MAX {
            return Err(Rejection::KeyTooLarge { bytes });
        }
        if !watcher.keys.contains(start) {
            return Err(Rejection::EmptyWatchRange);
        }
        if SafePointKey::selected_by(&watcher.keys).is_some() {
            return Err(Rejection::SafePointView);
        }
        if watcher.next < 0 {
            return Err(Rejection::Compacted);
        }

        if id.is_some_and(|id| self.watchers.contains_key(&id)) {
            return Err(Rejection::DuplicateWatchId);
        }
        if self.watchers.len() >= STREAM_WATCHERS_MAX {
            return Err(Rejection::TooManyWatchers);
        }

        let id = id.unwrap_or_else(|| {
            while self.watchers.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            self.next_id += 1;
            self.next_id - 1
        });
        self.watchers.insert(id, watcher);
        Ok(id)
    }

    /// Removes a watcher, and returns whether it existed.
    pub fn cancel(&mut self, id: i64) -> bool {
        self.watchers.remove(&id).is_some()
    }

    /// Returns the watcher with the given ID.
    pub fn get(&self, id: i64) -> Option<&Watcher> {
        self.watchers.get(&id)
    }

    /// Returns the first revision that any watcher needs, or the maximum if there is no watcher.
    pub fn first_needed(&self) -> Revision {
        self.watchers.values().map(|watcher| watcher.next).min().unwrap_or(Revision::MAX)
    }

    /// Returns whether every watcher continues right after `revision`. Only then may a client be
    /// told that the stream has reached `revision`, because the client resumes there.
    pub fn are_all_at(&self, revision: Revision) -> bool {
        self.watchers.values().all(|watcher| watcher.next == revision + 1)
    }

    /// Supplies the batch that [`next_notification`](Watchers::next_notification) delivers.
    pub fn feed(&mut self, changes: Changes) {
        self.changes = changes;
    }

    /// Returns the next notification with its watcher's ID, or `None` if the batch is exhausted.
    pub fn next_notification(&mut self) -> Option<(i64, Notification)> {
        let Changes { compacted, first, last, ref events, .. } = self.changes;
        for (&id, watcher) in &mut self.watchers {
            if watcher.next < compacted && !mutant!("watchers_skip_compacted_events") {
                sometimes!("etcd: a compaction cancels a watcher");
                self.watchers.remove(&id);
                return Some((id, Notification::Compacted(compacted)));
            }
            if !(first..=last).contains(&watcher.next) {
                continue;
            }

            let wanted = events.iter().filter(|event| watcher.wants(event)).map(|event| Event {
                kv: event.kv.clone(),
                prev_kv: event.prev_kv.clone().filter(|_| watcher.prev_kv),
            });
            let wanted: Vec<Event> = wanted.collect();
            watcher.next = last + 1;
            if !wanted.is_empty() {
                return Some((id, Notification::Events(wanted)));
            }
        }

        self.changes = Changes::default();
        None
    }
}
