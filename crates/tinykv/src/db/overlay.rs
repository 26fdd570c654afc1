//! Shows a transaction's writes to its iterators.
//!
//! The cost of a scan must follow its result, and not the number of earlier writes:
//!
//! - An iterator keeps the writes as of its creation. The maps are persistent, so that copy is free.
//! - A loop that takes the first job and deletes it would pass over all earlier jobs in each scan.
//!   An iterator therefore records each run of deleted keys as one hidden range, and later
//!   iterators seek past it. The snapshot never changes, and a transaction cannot undo a deletion,
//!   so a hidden range stays valid.

use std::sync::Arc;

use rpds::RedBlackTreeMapSync;
use storage::KvPair;
use types::{Bytes, KeyRange, sync::Mutex};

use super::{
    bounds::{self, End},
    iter::Page,
};
use crate::Result;

/// The writes of a transaction, as puts on top of a partly hidden snapshot.
#[derive(Clone, Default)]
pub(super) struct Overlay {
    puts: RedBlackTreeMapSync<Bytes, Bytes>,
    /// The ranges in which the transaction sees no key of its snapshot, from start to end. They
    /// neither overlap nor touch.
    hidden: RedBlackTreeMapSync<Bytes, Bytes>,
}

/// An iterator's copy of the overlay.
pub(super) struct OverlayCopy {
    own: Overlay,
    /// The transaction's overlay, which receives the runs of deleted keys.
    latest: Arc<Mutex<Overlay>>,
}

impl Overlay {
    /// Sets `key` to `value`, or deletes it.
    pub(super) fn write(&mut self, key: &Bytes, value: Option<&Bytes>) {
        match value {
            Some(value) => self.puts.insert_mut(key.clone(), value.clone()),
            None => {
                self.puts.remove_mut(key);
                self.hide(KeyRange::point(key));
            }
        }
    }

    /// Deletes the keys in `range`, which must not be empty.
    pub(super) fn delete_range(&mut self, range: KeyRange) {
        let keys = self.puts.range(bounds::of(&range)).map(|(key, _)| key.clone());
        for key in Vec::from_iter(keys) {
            self.puts.remove_mut(&key);
        }
        self.hide(range);
    }

    fn hide(&mut self, mut range: KeyRange) {
        // Absorb the ranges that overlap or touch the new one, from the last to the first.
        loop {
            let last = if range.end.is_empty() {
                self.hidden.last().map(to_range)
            } else {
                self.hidden.range(..=range.end.clone()).next_back().map(to_range)
            };
            let Some(last) = last.filter(|last| last.end.is_empty() || last.end >= range.start)
            else {
                break;
            };

            self.hidden.remove_mut(&last.start);
            if !range.end.is_empty() && (last.end.is_empty() || last.end > range.end) {
                range.end = last.end;
            }
            range.start = range.start.min(last.start);
        }
        self.hidden.insert_mut(range.start, range.end);
    }

    /// Returns the hidden range that contains `key`.
    fn hidden_at(&self, key: &Bytes) -> Option<KeyRange> {
        let before = self.hidden.range(..=key.clone()).next_back().map(to_range);
        before.filter(|hidden| hidden.contains(key))
    }

    /// Returns `range` without its hidden ends, or `None` if all of it is hidden.
    fn trim(&self, range: &KeyRange) -> Option<KeyRange> {
        let mut range = range.clone();
        if let Some(first) = self.hidden_at(&range.start) {
            if first.covers(&range) {
                return None;
            }
            range.start = first.end;
        }

        let last = self.hidden.range(bounds::of(&range)).next_back().map(to_range);
        if let Some(last) = last
            && last.covers(&KeyRange::new(last.start.clone(), range.end.clone()))
        {
            range.end = last.start;
        }
        Some(range)
    }
}

impl OverlayCopy {
    pub(super) fn of(latest: &Arc<Mutex<Overlay>>) -> OverlayCopy {
        OverlayCopy { own: latest.lock().clone(), latest: Arc::clone(latest) }
    }

    /// Returns the transaction's pairs at one end of `range`, with at most `puts_max` of its own.
    /// `read` returns the snapshot's pairs at the same end of a range.
    pub(super) fn page(
        &self,
        range: &KeyRange,
        end: End,
        puts_max: usize,
        read: impl FnOnce(&KeyRange) -> Result<Page>,
    ) -> Result<Page> {
        let own = &self.own;
        let mut page = match own.trim(range) {
            Some(trimmed) => read(&trimmed)?,
            None => Page::default(),
        };

        // Drop the pairs that the transaction has deleted or replaced.
        let is_hidden = |pair: &KvPair| own.hidden_at(&pair.key).is_some();
        if let Some(last) = page.pairs.iter().take_while(|pair| is_hidden(pair)).last() {
            self.latest.lock().hide(end.through(range, &last.key));
        }
        page.pairs.retain(|pair| !is_hidden(pair) && !own.puts.contains_key(&pair.key));

        // Add the puts in the part of the range that the page covers.
        let covered = page.last.as_ref().map_or(range.clone(), |last| end.through(range, last));
        let puts = own.puts.range(bounds::of(&covered));
        let puts = puts.map(|(key, value)| KvPair { key: key.clone(), value: value.clone() });
        let puts: Vec<KvPair> = match end {
            End::Front => puts.take(puts_max).collect(),
            End::Back => puts.rev().take(puts_max).collect(),
        };
        if let Some(last) = puts.get(puts_max - 1) {
            let covered = end.through(range, &last.key);
            page.pairs.retain(|pair| covered.contains(&pair.key));
            page.last = Some(last.key.clone());
        }
        page.pairs.extend(puts);
        page.pairs.sort_by(|a, b| match end {
            End::Front => a.key.cmp(&b.key),
            End::Back => b.key.cmp(&a.key),
        });
        Ok(page)
    }
}

fn to_range((start, end): (&Bytes, &Bytes)) -> KeyRange {
    KeyRange::new(start.clone(), end.clone())
}
