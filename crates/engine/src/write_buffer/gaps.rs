//! Remembers the key ranges in which iterators have found only tombstones and expired values. A
//! queue would otherwise step over all its finished jobs until a compaction removes them.
//!
//! A *gap* is such a range, with the number of the snapshot that was read. It states:
//!
//! > Every live pair in the range is a buffered put with a higher batch number.
//!
//! No write can make this false. Writes therefore never look at gaps, and a reader can report one
//! however many writes have followed its snapshot. To jump over a gap, an iterator asks the buffer's
//! trees for the first later put in it, which they find without visiting older entries.
//!
//! Only a change of the backing engine can break the statement. Each such change starts a new set of
//! gaps. A drain cuts its puts out of them, and an ingestion or a load its ranges. Older snapshots
//! keep the old set, and a compaction changes nothing.
//!
//! A snapshot copies the set when it is published, and later adds only its own reports. It therefore
//! never meets a gap from a newer snapshot.

use std::{cmp::Reverse, sync::Arc};

use types::{Bytes, KeyRange, key::successor, marks::HAS_TEST_HOOKS, mutant, sync::Mutex};

use super::{View, change::Change, layer::Layer};
use crate::{
    ColumnFamily, Direction,
    batch::owned,
    cf_trees::CfTrees,
    tree::{Cursor, Entry, Tree, Value},
};

/// The memory for the gaps of one column family, which holds about 5,000 with short keys.
const BYTES_MAX: u64 = if cfg!(test) { 16 << 10 } else { 1 << 20 };

/// The memory that a gap uses in addition to its bounds.
const GAP_OVERHEAD: usize = 160;

/// A drain keeps at most this many of the ranges between its puts, per column family. It always keeps
/// the two ends of a gap, which is where a queue has its finished jobs.
const PIECES_MAX: usize = if cfg!(test) { 8 } else { 2048 };

/// A report costs about as much as this many steps, so a cheaper run is not reported. Tests and the
/// simulator have few keys.
const REPORT_STEPS: usize = if cfg!(test) || HAS_TEST_HOOKS { 2 } else { 32 };

/// The cost in steps of finding a gap, and of searching a leaf of the buffer for later puts.
const GAP_STEPS: usize = 4;
const LEAF_STEPS: usize = 2;

/// The gaps of one state of the backing engine. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedGaps(Arc<Mutex<GapSet>>);

/// The gaps of one snapshot.
#[derive(Debug)]
pub(super) struct ViewGaps {
    shared: SharedGaps,
    /// The gaps at the time of the snapshot. They serve a reader for which a later report hides a
    /// value that has not expired yet.
    initial: GapSet,
    /// `initial` with the snapshot's own reports, if it has any.
    latest: Mutex<Option<GapSet>>,
}

/// One iterator's access to the gaps of its snapshot.
pub(crate) struct Gaps {
    view: Arc<View>,
    cf: ColumnFamily,
    range: KeyRange,
    /// A copy of [`ViewGaps::latest`], so that seeks take no lock.
    latest: Option<GapSet>,
    reports: usize,
}

/// Consecutive dead entries that an iterator is passing.
pub(crate) struct Run {
    /// The part of the iterator's range from the start of the run on.
    rest: KeyRange,
    pub(crate) direction: Direction,
    /// The latest expiry time of a value in the run, or 0.
    pub(crate) expired_at: u64,
    /// The cost of the run's jumps, in steps.
    jump_steps: usize,
    /// The largest weight of a gap in the run.
    weight: usize,
}

/// A move over adjacent gaps.
#[derive(Default)]
pub(crate) struct Jump {
    /// The new start of the remaining range, or its new end in a backward scan. `None` if no pair
    /// remains.
    pub(crate) bound: Option<Bytes>,
    expired_at: u64,
    steps: usize,
    weight: usize,
}

/// Disjoint gaps, by their first key. Cloning copies one pointer.
#[derive(Clone, Debug, Default)]
struct GapSet(Arc<CfTrees<Gap>>);

#[derive(Clone, Debug)]
struct Gap {
    /// The exclusive upper bound, or empty if there is none.
    end: Bytes,
    /// The number of the snapshot that has found no live pair.
    number: u64,
    /// The latest expiry time of a value in the gap, or 0. An earlier reader cannot use the gap.
    expired_at: u64,
    /// Roughly the number of steps that the gap saves. The lightest gaps are evicted.
    weight: usize,
}

impl SharedGaps {
    /// Returns the gaps for a snapshot of all writes so far.
    pub(super) fn view(&self) -> ViewGaps {
        ViewGaps { shared: self.clone(), initial: self.0.lock().clone(), latest: Mutex::default() }
    }

    /// Returns the gaps that hold once `layer` is part of the backing engine.
    pub(super) fn after_drain(&self, layer: &Layer) -> SharedGaps {
        self.derive(|gaps| {
            if mutant!("engine_keeps_gaps_over_flushed_puts") {
                return;
            }
            for cf in ColumnFamily::ALL {
                cut_out_puts(&mut gaps[cf], &layer.changes[cf]);
            }
        })
    }

    /// Returns the gaps that hold once `ranges` of the backing engine have been written directly.
    pub(super) fn without(&self, ranges: &[(ColumnFamily, KeyRange)]) -> SharedGaps {
        self.derive(|gaps| {
            for (cf, range) in ranges {
                remove(&mut gaps[*cf], range);
                evict(&mut gaps[*cf]);
            }
        })
    }

    fn derive(&self, change: impl FnOnce(&mut CfTrees<Gap>)) -> SharedGaps {
        let mut set = self.0.lock().clone();
        change(Arc::make_mut(&mut set.0));
        SharedGaps(Arc::new(Mutex::new(set)))
    }
}

impl Gaps {
    /// Returns `None` for metadata, which can reach the backing engine without a drain.
    pub(super) fn new(view: Arc<View>, cf: ColumnFamily, range: &KeyRange) -> Option<Gaps> {
        if cf == ColumnFamily::Meta {
            return None;
        }
        let latest = view.gaps.latest.lock().clone();
        Some(Gaps { view, cf, range: range.clone(), latest, reports: 0 })
    }

    /// Returns the iterator's range.
    pub(crate) fn range(&self) -> &KeyRange {
        &self.range
    }

    /// Returns true if the column family has no gaps.
    pub(crate) fn is_empty(&self) -> bool {
        self.trees().all(|tree| tree.bytes() == 0)
    }

    /// Returns how far a reader at the time `now` can move into `rest` without missing a live pair,
    /// or `None` if it cannot move.
    pub(crate) fn jump(&self, rest: &KeyRange, direction: Direction, now: u64) -> Option<Jump> {
        let mut next = Some(self.find(rest, direction, now)?);
        let mut jump = Jump::default();
        let mut remaining = rest.clone();
        let mut leaves = 0;
        let mut is_exhausted = false;

        while let Some(entry) = next.take() {
            let gap = &entry.value;
            jump.expired_at = jump.expired_at.max(gap.expired_at);
            jump.weight = jump.weight.max(gap.weight);
            jump.steps += GAP_STEPS;

            let range = range_of(&entry);
            let part = range.intersect(&remaining);
            match (self.later_put(&part, gap.number, direction, &mut leaves), direction) {
                (Some(key), Direction::Forward) => remaining.start = key.clone(),
                (Some(key), Direction::Backward) => remaining.end = successor(key),
                (None, _) if range.covers(&remaining) => is_exhausted = true,
                (None, _) => {
                    match direction {
                        Direction::Forward => remaining.start = range.end,
                        Direction::Backward => remaining.end = range.start,
                    }
                    next = self.find(&remaining, direction, now);
                }
            }
        }

        jump.steps += LEAF_STEPS * leaves;
        #[cfg(test)]
        crate::visible::work::add(jump.steps);
        if is_exhausted {
            return Some(jump);
        }
        if remaining == *rest {
            return None;
        }
        let bound = if direction == Direction::Forward { remaining.start } else { remaining.end };
        Some(Jump { bound: Some(bound), ..jump })
    }

    /// Records `run` as a gap, if that is worth the cost. The iterator has stepped over `steps` of
    /// its entries. The run ends before the key `next`, or at the end of the range.
    pub(crate) fn report(&mut self, run: Run, steps: usize, next: Option<&[u8]>) {
        // The threshold grows, so that a scan over many short runs reports only a few.
        if steps + run.jump_steps < REPORT_STEPS + self.reports {
            return;
        }
        let range = match (next, run.direction) {
            (None, _) => run.rest,
            (Some(key), Direction::Forward) => {
                KeyRange::new(run.rest.start, Bytes::copy_from_slice(key))
            }
            (Some(key), Direction::Backward) => KeyRange::new(successor(key), run.rest.end),
        };
        if range.is_empty() {
            return;
        }

        let gap = Gap {
            end: range.end.clone(),
            number: self.view.number,
            expired_at: run.expired_at,
            weight: run.weight.saturating_add(steps),
        };
        let add = |set: &mut GapSet| {
            let gaps = &mut Arc::make_mut(&mut set.0)[self.cf];
            remove(gaps, &range);
            insert(gaps, &range, &gap);
            evict(gaps);
        };

        let ViewGaps { shared, initial, latest } = &self.view.gaps;
        add(&mut shared.0.lock());
        let mut latest = latest.lock();
        add(latest.get_or_insert_with(|| initial.clone()));
        self.latest.clone_from(&latest);
        self.reports += 1;
    }

    fn trees(&self) -> impl Iterator<Item = &Tree<Gap>> {
        self.latest.iter().chain([&self.view.gaps.initial]).map(|set| &set.0[self.cf])
    }

    /// Returns a gap that contains the first key of `rest` in `direction`, and holds at `now`.
    fn find(&self, rest: &KeyRange, direction: Direction, now: u64) -> Option<Arc<Entry<Gap>>> {
        self.trees().find_map(|tree| {
            let position = match direction {
                Direction::Forward => tree.at_or_before(&rest.start),
                Direction::Backward if rest.end.is_empty() => tree.last(),
                Direction::Backward => tree.before(&rest.end),
            }?;
            let Gap { end, number, expired_at, .. } = &position.entry().value;
            debug_assert!(*number <= self.view.number, "a gap should not be newer than its reader");

            let reaches = end.is_empty()
                || match direction {
                    Direction::Forward => rest.start < *end,
                    Direction::Backward => !rest.end.is_empty() && rest.end <= *end,
                };
            (reaches && *expired_at <= now).then(|| Arc::clone(position.entry()))
        })
    }

    /// Returns the first key of `range` in `direction` that has a buffered put after batch `number`.
    fn later_put(
        &self,
        range: &KeyRange,
        number: u64,
        direction: Direction,
        leaves: &mut usize,
    ) -> Option<&Bytes> {
        if number == self.view.number {
            return None;
        }
        let layers = self.view.frozen.as_deref().into_iter().chain([&self.view.layer]);
        let keys = layers.filter_map(|layer| {
            layer.changes[self.cf].first_after_batch(range, number, direction, leaves)
        });
        if direction == Direction::Forward { keys.min() } else { keys.max() }
    }
}

impl Run {
    /// Starts a run at the first key of `rest` in `direction`.
    pub(crate) fn new(rest: KeyRange, direction: Direction) -> Run {
        Run { rest, direction, expired_at: 0, jump_steps: 0, weight: 0 }
    }

    /// Extends the run by the gaps that `jump` has passed.
    pub(crate) fn add(&mut self, jump: &Jump) {
        self.expired_at = self.expired_at.max(jump.expired_at);
        self.jump_steps += jump.steps;
        self.weight = self.weight.max(jump.weight);
    }
}

impl Value for Gap {
    fn len(&self) -> usize {
        self.end.len() + GAP_OVERHEAD
    }
}

fn range_of(gap: &Entry<Gap>) -> KeyRange {
    KeyRange::new(gap.key.clone(), gap.value.end.clone())
}

fn list(gaps: &Tree<Gap>) -> Vec<(KeyRange, Gap)> {
    let mut list = Vec::new();
    let mut cursor = Cursor::new(gaps, &KeyRange::all());
    cursor.seek_to_first();
    while let Some(entry) = cursor.entry() {
        list.push((range_of(entry), entry.value.clone()));
        cursor.next();
    }
    list
}

fn insert(gaps: &mut Tree<Gap>, range: &KeyRange, gap: &Gap) {
    if !range.is_empty() {
        gaps.insert(&range.start, Gap { end: owned(&range.end), ..*gap });
    }
}

/// Cuts `range` out of all gaps.
fn remove(gaps: &mut Tree<Gap>, range: &KeyRange) {
    loop {
        let before = gaps.before(&range.start).filter(|it| range_of(it.entry()).overlaps(range));
        let overlapping = before.or_else(|| gaps.first_in(range));
        let Some(entry) = overlapping.map(|it| Arc::clone(it.entry())) else { return };

        gaps.remove(&entry.key);
        for part in range_of(&entry).subtract(vec![range.clone()]) {
            insert(gaps, &part, &entry.value);
        }
    }
}

/// Cuts the key of each put in `changes` out of its gap, if the put is newer than the gap.
fn cut_out_puts(gaps: &mut Tree<Gap>, changes: &Tree<Change>) {
    let mut pieces = 0;
    for (range, gap) in list(gaps) {
        let find = |range: &KeyRange, direction| {
            changes.first_after_batch(range, gap.number, direction, &mut 0)
        };
        let Some(first) = find(&range, Direction::Forward) else { continue };
        let last = find(&range, Direction::Backward).expect("the range should have a put");
        remove(gaps, &KeyRange::new(first.clone(), successor(last)));

        // The pieces between the puts may hide nothing, so they are the first to be evicted.
        let piece = Gap { weight: 0, ..gap.clone() };
        let mut rest = KeyRange::new(successor(first), successor(last));
        while pieces < PIECES_MAX
            && let Some(next) = find(&rest, Direction::Forward)
        {
            insert(gaps, &KeyRange::new(rest.start, next.clone()), &piece);
            rest.start = successor(next);
            pieces += 1;
        }
    }
    evict(gaps);
}

/// Keeps only the heavier half of the gaps if they exceed their memory. Their weights decay, because
/// a compaction may have removed their tombstones.
fn evict(gaps: &mut Tree<Gap>) {
    if gaps.bytes() <= BYTES_MAX {
        return;
    }

    let mut all = list(&std::mem::take(gaps));
    all.sort_by_key(|(_, gap)| Reverse(gap.weight));
    for (range, gap) in all {
        if gaps.bytes() >= BYTES_MAX / 2 {
            break;
        }
        insert(gaps, &range, &Gap { weight: gap.weight / 2, ..gap });
    }
}

#[cfg(test)]
mod tests;
