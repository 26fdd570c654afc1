//! Turns pages into events and new cursors.
//!
//! Invariant: the cursors partition the feed's ranges, and describe exactly the events delivered so
//! far. Progress belongs to keys and not to regions, so a split or a merge cannot skip a key.
//!
//! A digest cannot be divided. A scan therefore gives each page a new cursor, and subtracts the
//! page's digest from the remaining cursor. If anything is left at the end, history was rewritten.

use types::{
    Bytes, Code, KeyMode, KeyRange, TimeStamp,
    changes::{Digest, Page},
    marks::{mutant, sometimes},
};

use super::{Cursor, Event, FeedOptions, Start, cursor::Contents};
use crate::{Error, Result};

/// The effect of a page on its cursor.
#[derive(Default)]
pub(super) struct Advance {
    /// The cursors that replace all others in their ranges, and need the contents.
    pub(super) resets: Vec<Cursor>,
    /// The cursor for the keys of the page, unless they were reset.
    pub(super) moved: Option<Cursor>,
    /// The cursor for the keys after the page.
    pub(super) rest: Option<Cursor>,
}

/// Checks the ranges and the start of a feed, and sorts both.
pub(super) fn validate(options: &mut FeedOptions, start: &mut Start) -> Result<()> {
    let invalid = |reason: &str| {
        Err(Error::refused(Code::InvalidRequest, format!("cannot follow changes: {reason}")))
    };
    options.ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start));
    let Some(covered) = union(options.ranges.iter()).filter(|ranges| !ranges.is_empty()) else {
        return invalid("the key ranges are empty or overlap");
    };

    match start {
        Start::After { digest: Some(_), .. } if options.ranges.len() > 1 => {
            invalid("a digest was given for several key ranges")
        }
        Start::Resume(cursors) => {
            cursors.sort_unstable_by(|a, b| a.range.start.cmp(&b.range.start));
            let is_start =
                |key: &Bytes| cursors.binary_search_by(|it| it.range.start.cmp(key)).is_ok();
            let is_intact = |cursor: &Cursor| {
                cursor
                    .scan_start
                    .as_ref()
                    .is_none_or(|key| *key < cursor.range.start && is_start(key))
            };
            if union(cursors.iter().map(Cursor::range)) != Some(covered)
                || !cursors.iter().all(is_intact)
            {
                return invalid("the saved cursors do not match the key ranges");
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Returns the first cursors of a feed that starts at the timestamp `now`.
pub(super) fn first_cursors(
    options: &FeedOptions,
    start: Start,
    now: TimeStamp,
    events: &mut Vec<Event>,
) -> Vec<Cursor> {
    let is_raw = options.key_mode == KeyMode::Raw;
    let (since, contents) = match start {
        Start::Resume(cursors) => return cursors,
        Start::Now => (now, Contents::Assumed),
        Start::Snapshot => (now, Contents::Missing),
        Start::After { ts, .. } if is_raw => (ts, Contents::Missing),
        Start::After { ts, digest } => (ts, digest.map_or(Contents::Assumed, Contents::Known)),
    };

    let mut cursors = Vec::new();
    for range in &options.ranges {
        let cursor = Cursor::new(range.clone(), since, contents);
        if contents == Contents::Missing && !is_raw {
            events.push(Event::Reset { range: range.clone(), ts: cursor.reset_ts() });
        }
        cursors.push(cursor);
    }
    cursors
}

/// Applies a page of user keys. `next_key` must be set unless the page covers the whole cursor.
/// If `deleted` is not empty, the other pages of the scan are known to be intact.
pub(super) fn advance(
    key_mode: KeyMode,
    cursor: &Cursor,
    mut page: Page,
    deleted: &[KeyRange],
    events: &mut Vec<Event>,
) -> Advance {
    let mut range = cursor.range.clone();
    let mut rest = page.next_key.map(|key| {
        let end = std::mem::replace(&mut range.end, key.clone());
        Cursor { range: KeyRange { start: key, end }, ..cursor.clone() }
    });

    let mut resets = Vec::new();
    if let (KeyMode::Txn, Contents::Known(expected), Some(scanned)) =
        (key_mode, cursor.contents, page.scanned)
    {
        let scan_start = cursor.scan_start.clone().unwrap_or_else(|| range.start.clone());
        if let Some(rest) = &mut rest {
            rest.contents = Contents::Known(expected - scanned);
            rest.scan_start = Some(scan_start);
            // The store must scan the remaining keys too, even if its log could serve them.
            rest.position = cursor.position.filter(|position| cursor.since < position.floor);
        } else if scanned != expected && !mutant!("feed_ignores_digest") {
            sometimes!("feed: a digest shows that history was rewritten");
            let whole = [KeyRange::new(scan_start, range.end.clone())];
            for range in if deleted.is_empty() { &whole } else { deleted } {
                events.push(Event::Reset { range: range.clone(), ts: cursor.reset_ts() });
                resets.push(Cursor::new(range.clone(), cursor.since, Contents::Missing));
            }
            if resets.last().is_some_and(|last| last.range.covers(&range)) {
                return Advance { resets, ..Advance::default() };
            }
            sometimes!("feed: a reset spares intact pages");
        }
    }

    if key_mode == KeyMode::Txn {
        for change in &mut page.changes {
            change.ts = change.commit_ts.max(cursor.reset_ts());
        }
    } else if page.scanned.is_some() {
        events.push(Event::Reset { range: range.clone(), ts: TimeStamp::ZERO });
    }
    events.extend(page.resets.into_iter().map(|range| Event::Reset { range, ts: TimeStamp::ZERO }));
    events.extend(page.changes.into_iter().map(Event::Change));

    let before: Digest = page.scanned.or(cursor.digest()).unwrap_or_default();
    let mut moved = Cursor::new(range, page.until, Contents::Known(before + page.delta));
    moved.position = Some(page.position);
    moved.horizon = if page.scanned.is_some() { page.horizon } else { cursor.horizon };
    Advance { resets, moved: Some(moved), rest }
}

/// Joins the adjacent ones of sorted ranges. Returns `None` if a range is empty or overlaps another.
fn union<'a>(ranges: impl Iterator<Item = &'a KeyRange>) -> Option<Vec<KeyRange>> {
    let mut joined: Vec<KeyRange> = Vec::new();
    for range in ranges {
        match joined.last_mut() {
            _ if range.is_empty() => return None,
            Some(last) if last.contains(&range.start) => return None,
            Some(last) if last.end == range.start => last.end = range.end.clone(),
            _ => joined.push(range.clone()),
        }
    }
    Some(joined)
}
