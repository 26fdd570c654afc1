//! The cursors of a feed, indexed by state, so that a step visits only the cursors that it affects.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Included, Unbounded},
    time::Duration,
};

use types::{
    Bytes, KeyRange, StoreId, TimeStamp,
    changes::{Audit, LogEnd, Page, Position},
    marks::mutant,
};

use super::division::Division;
use crate::{backoff::Backoff, changes::Cursor, request::Target};

/// The number of pages with deletions above which a scan resets its whole range.
const DELETED_PAGES_MAX: usize = 64;

/// A cursor and the state of its next poll.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    pub(super) cursor: Cursor,
    pub(super) state: State,
    pub(super) needs_scan: bool,
    /// Whether the resolved timestamp is too old, so that the next poll must be fresh.
    pub(super) is_lagging: bool,
    /// The request ID at which the cursor last advanced. Lower values are served first.
    pub(super) turn: u64,
    /// The number of consecutive polls that locks have blocked.
    pub(super) blocked_polls: u32,
    /// A timestamp, and live transactions that cannot commit at or below it.
    pub(super) pushed: Option<(TimeStamp, Vec<TimeStamp>)>,
    pub(super) backoff: Option<Backoff>,
    pub(super) audit: Option<Box<AuditedScan>>,
    pub(super) division: Option<Box<Division>>,
    /// Whether a division has failed since the cursor last advanced.
    pub(super) is_indivisible: bool,
    /// Whether a request has failed since then. A large page may be too much for a slow link.
    pub(super) has_failed: bool,
}

/// An unfinished scan whose pages the store has compared with its log. It is not saved, so a
/// resumed scan resets its whole range.
#[derive(Clone, Debug)]
pub(super) struct AuditedScan {
    pub(super) from: Position,
    /// The pages with deletions. All other pages are intact.
    pub(super) deleted: Vec<KeyRange>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The cursor needs a poll in the next round.
    Idle,
    /// The cursor has read its region's whole log on this store, so a check can advance it.
    Quiet(StoreId, LogEnd),
    /// The cursor needs a route from this time on.
    Due(Duration),
    /// The cursor waits for its store, with its request keys in the first region.
    Queued(Box<(Target, KeyRange)>),
    /// The request or lock resolution with this ID is in flight.
    Busy(u64),
}

/// A store, and whether requests may scan. A lane has at most one request in flight.
pub(super) type Lane = (StoreId, bool);

/// The slots by start key.
#[derive(Debug, Default)]
pub(super) struct Slots {
    by_start: BTreeMap<Bytes, Slot>,
    index: Index,
}

/// The start keys of the slots. No map has an empty group.
#[derive(Debug, Default)]
pub(super) struct Index {
    pub(super) idle: BTreeSet<Bytes>,
    pub(super) due: BTreeSet<(Duration, Bytes)>,
    /// Each group is ordered by `turn`.
    pub(super) queued: BTreeMap<Lane, BTreeSet<(u64, Bytes)>>,
    /// Each group is ordered by `since`.
    pub(super) quiet: BTreeMap<StoreId, BTreeSet<(TimeStamp, Bytes)>>,
    /// The slots that are not quiet, ordered by `since`.
    polled: BTreeSet<(TimeStamp, Bytes)>,
    /// The slots that have a horizon, ordered by it.
    pub(super) horizons: BTreeSet<(TimeStamp, Bytes)>,
    /// The unfinished scans, by the keys at which their resets would start or end.
    by_reset_bound: BTreeMap<Bytes, BTreeSet<Bytes>>,
}

#[derive(Clone, Copy)]
enum Edit {
    Insert,
    Remove,
}

impl Slot {
    pub(super) fn new(cursor: Cursor) -> Slot {
        Slot {
            cursor,
            state: State::Idle,
            needs_scan: false,
            is_lagging: false,
            turn: 0,
            blocked_polls: 0,
            pushed: None,
            backoff: None,
            audit: None,
            division: None,
            is_indivisible: false,
            has_failed: false,
        }
    }

    /// Adds `page` to the audit of the slot's scan. Returns `None` if any page had no audit.
    pub(super) fn audit_with(&self, page: &Page) -> Option<Box<AuditedScan>> {
        let cursor = &self.cursor;
        let mut audit = match cursor.digest().and(cursor.position) {
            _ if page.audit == Audit::None => return None,
            Some(from) => Box::new(AuditedScan { from, deleted: Vec::new() }),
            None => self.audit.clone()?,
        };
        if page.audit == Audit::Deleted {
            let end = page.next_key.as_ref().unwrap_or(&cursor.range.end);
            audit.deleted.push(KeyRange::new(cursor.range.start.clone(), end.clone()));
        }
        (audit.deleted.len() <= DELETED_PAGES_MAX).then_some(audit)
    }

    /// Returns the last entry that the cursor has seen, if the consumer has all changes up to it.
    pub(super) fn log_end(&self) -> Option<LogEnd> {
        let at = self.cursor.digest().and(self.cursor.position)?;
        let has_all = at.index == at.applied_index && self.cursor.since >= at.floor;
        (has_all || mutant!("feed_check_ignores_omitted_commits")).then_some(LogEnd {
            region_id: at.region_id,
            version: at.version,
            term: at.applied_term,
            index: at.applied_index,
        })
    }
}

impl Slots {
    pub(super) fn len(&self) -> usize {
        self.by_start.len()
    }

    pub(super) fn starts(&self) -> &Index {
        &self.index
    }

    /// Returns the cursors in key order.
    pub(super) fn cursors(&self) -> impl Iterator<Item = &Cursor> {
        self.by_start.values().map(|slot| &slot.cursor)
    }

    pub(super) fn state(&self, start: &Bytes) -> Option<&State> {
        self.by_start.get(start).map(|slot| &slot.state)
    }

    pub(super) fn lowest_since(&self) -> TimeStamp {
        let groups = self.index.quiet.values().chain([&self.index.polled]);
        groups.filter_map(BTreeSet::first).map(|(since, _)| *since).min().unwrap_or_default()
    }

    pub(super) fn insert(&mut self, slot: Slot) {
        self.index.edit(Edit::Insert, &slot);
        let old = self.by_start.insert(slot.cursor.range.start.clone(), slot);
        assert!(old.is_none(), "cursors should not overlap");
    }

    pub(super) fn remove(&mut self, start: &Bytes) -> Slot {
        let slot = self.by_start.remove(start).expect("the cursor should exist");
        self.index.edit(Edit::Remove, &slot);
        slot
    }

    /// Replaces all slots in the range of `slot`.
    pub(super) fn replace(&mut self, slot: Slot) {
        let range = &slot.cursor.range;
        while let Some((start, _)) = self.by_start.range::<Bytes, _>(&range.start..).next()
            && range.contains(start)
        {
            self.remove(&start.clone());
        }
        self.insert(slot);
    }

    /// Modifies a slot. `change` must keep its start key.
    pub(super) fn update<T>(&mut self, start: &Bytes, change: impl FnOnce(&mut Slot) -> T) -> T {
        let slot = self.by_start.get_mut(start).expect("the cursor should exist");
        self.index.edit(Edit::Remove, slot);
        let result = change(slot);
        self.index.edit(Edit::Insert, slot);
        result
    }

    /// Notes that the feed does not know a deadline of `key` at `ts`.
    pub(super) fn lower_horizon(&mut self, key: &[u8], ts: TimeStamp) {
        let owner = self.by_start.range::<[u8], _>((Unbounded, Included(key))).next_back();
        let (start, slot) = owner.expect("the cursors should cover every key of the feed");
        if ts < slot.cursor.horizon {
            self.update(&start.clone(), |slot| slot.cursor.horizon = ts);
        }
    }

    pub(super) fn set_state(&mut self, start: &Bytes, state: State) {
        self.update(start, |slot| slot.state = state);
    }

    /// Extends a removed cursor by its idle neighbours, so that a region ends up with one cursor.
    pub(super) fn join(&mut self, cursor: &mut Cursor) {
        let is_idle = |slot: &Slot| matches!(slot.state, State::Idle | State::Quiet(..));
        while let Some((_, left)) =
            self.by_start.range::<Bytes, _>(..&cursor.range.start).next_back()
            && is_idle(left)
            && let Some(joined) = self.joined(&left.cursor, cursor)
        {
            self.remove(&joined.range.start);
            *cursor = joined;
        }
        while let Some((_, right)) = self.by_start.range::<Bytes, _>(&cursor.range.start..).next()
            && is_idle(right)
            && let Some(joined) = self.joined(cursor, &right.cursor)
        {
            self.remove(&cursor.range.end);
            *cursor = joined;
        }
    }

    fn joined(&self, left: &Cursor, right: &Cursor) -> Option<Cursor> {
        // A reset must be able to replace whole cursors.
        let is_bound = self.index.by_reset_bound.contains_key(&right.range.start);
        let mut joined = left.clone();
        (!is_bound && joined.absorb(right)).then_some(joined)
    }
}

impl std::ops::Index<&Bytes> for Slots {
    type Output = Slot;

    fn index(&self, start: &Bytes) -> &Slot {
        &self.by_start[start]
    }
}

impl Index {
    fn edit(&mut self, edit: Edit, slot: &Slot) {
        let start = || slot.cursor.range.start.clone();
        let since = slot.cursor.since;
        let deleted = slot.audit.iter().flat_map(|audit| &audit.deleted);
        let bounds = deleted.flat_map(|range| [&range.start, &range.end]);
        for key in BTreeSet::from_iter(bounds.chain(&slot.cursor.scan_start)) {
            edit.group(&mut self.by_reset_bound, key.clone(), start());
        }
        if !matches!(slot.state, State::Quiet(..)) {
            edit.set(&mut self.polled, (since, start()));
        }
        if slot.cursor.horizon != TimeStamp::MAX {
            edit.set(&mut self.horizons, (slot.cursor.horizon, start()));
        }
        match &slot.state {
            State::Idle => edit.set(&mut self.idle, start()),
            State::Quiet(store, _) => edit.group(&mut self.quiet, *store, (since, start())),
            State::Due(at) => edit.set(&mut self.due, (*at, start())),
            State::Queued(route) => {
                edit.group(
                    &mut self.queued,
                    (route.0.store, slot.needs_scan),
                    (slot.turn, start()),
                );
            }
            State::Busy(_) => {}
        }
    }
}

impl Edit {
    fn set<T: Ord>(self, set: &mut BTreeSet<T>, item: T) {
        let has_changed = match self {
            Edit::Insert => set.insert(item),
            Edit::Remove => set.remove(&item),
        };
        assert!(has_changed, "the index should match the cursors");
    }

    fn group<K: Clone + Ord, T: Ord>(self, groups: &mut BTreeMap<K, BTreeSet<T>>, key: K, item: T) {
        let group = groups.entry(key.clone()).or_default();
        self.set(group, item);
        if group.is_empty() {
            groups.remove(&key);
        }
    }
}
