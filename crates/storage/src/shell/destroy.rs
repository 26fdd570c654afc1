//! `UnsafeDestroyRange`, which deletes a key range from one store without Raft.
//!
//! Feeds read the log, so each leader then proposes a *marker* entry with the range. A follower, or a
//! leader whose proposal fails, proposes a marker for the whole region before it next serves a feed.

use std::{
    sync::Arc,
    task::{Context, Poll, Waker},
};

use engine::{Engine, Snapshot};
use raftstore::PeerView;
use types::{Bytes, Cf, KeyRange, Region, key::RangeSet, sync::Mutex};

use super::{
    Proposal, Storage,
    proposal::{Slot, undetermined},
};
use crate::{
    Error, Result,
    command::{Command, CommandResult},
    feed::DESTROY_MARKER,
    raw::Routed,
};

/// A region of this size is measured again after any destruction, which takes a few milliseconds.
const SMALL_REGION_BYTES: u64 = 4 << 20;

/// The range destructions of a store.
#[derive(Debug, Default)]
pub(super) struct Destroys(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    running: Vec<KeyRange>,
    finished: u64,
    /// The markers in flight, each with the range of its region.
    markers: Vec<(KeyRange, Arc<Slot>)>,
    /// The ranges of the regions that still need a marker.
    unmarked: RangeSet,
}

/// Counts a range destruction as running until the guard is dropped.
struct Running(Arc<Destroys>, KeyRange);

impl Storage {
    /// Deletes all keys in `[start, end)` from every column family of this store, regardless of
    /// regions and key mode. An empty bound means unbounded. Does not pin the key mode.
    pub fn unsafe_destroy_range(&self, start: Bytes, end: Bytes) -> Proposal<()> {
        let range = match self.prepare_destroy(&start, &end) {
            Ok(range) => range,
            Err(error) => return Proposal::rejected(error),
        };

        let storage = self.clone();
        let (slot, ticket) = Slot::new();
        let running = self.destroys().start(&range);
        let spawned = runtime::task::spawn("destroy-range", move || {
            let is_negligible = storage.is_negligible(&range);
            let deleted = delete(storage.inner().replicated().engine(), &range);
            storage.inner().replicated().summaries.on_replaced(&range);
            storage.mark_destroyed(&range);
            drop(running);
            if !is_negligible {
                storage.raft().0.range_destroyed(range);
            }

            // Part of the range may already be deleted, so the outcome is undetermined.
            let result = deleted.map(|()| CommandResult::Done).map_err(|error| {
                storage.inner().on_engine_error(&error);
                undetermined(error)
            });
            drop(storage);
            if let Some(waker) = ticket.complete(result) {
                waker.wake();
            }
        });

        match spawned {
            Ok(_) => Proposal::proposed(slot),
            Err(error) => {
                let reason = format!("cannot destroy range: failed to spawn thread: {error}");
                Proposal::rejected(Error::InvalidRequest(reason))
            }
        }
    }

    /// Completes [`unsafe_destroy_range`](Storage::unsafe_destroy_range) without any write if the
    /// range has no keys, and then returns true. SurrealDB destroys such a range for each deleted record.
    pub async fn destroy_if_empty(&self, start: &Bytes, end: &Bytes) -> bool {
        let Ok(range) = self.prepare_destroy(start, end) else { return false };
        let is_empty = self.read_or_move(move |storage| {
            let is_empty = is_empty(&*storage.inner().replicated().snapshot()?, &range)?;
            // The deletions of a running destruction are not durable yet.
            let state = storage.destroys().0.lock();
            Ok(is_empty && !state.running.iter().any(|running| running.overlaps(&range)))
        });

        // The full destruction needs no read, and reports any lasting error.
        is_empty.await.unwrap_or(false) && self.inner().replicated().stopped().is_none()
    }

    /// Returns true once the region's log has a marker for all that this store has destroyed there.
    pub(super) async fn await_markers(&self, region: &Arc<Region>) -> Result<bool> {
        if self.destroys().is_marked(&region.range) {
            return Ok(true);
        }

        {
            let mut state = self.destroys().0.lock();
            if state.unmarked.overlaps(&region.range) {
                state.unmarked.remove(&region.range);
                self.propose_marker(&mut state, region, DESTROY_MARKER);
            }
        }
        self.write_barrier(Arc::clone(region)).await?;
        Ok(self.destroys().is_marked(&region.range))
    }

    pub(super) fn destroys(&self) -> &Arc<Destroys> {
        &self.inner().replicated().destroys
    }

    /// Returns the range in stored keys, after removing its in-memory locks.
    fn prepare_destroy(&self, start: &Bytes, end: &Bytes) -> Result<KeyRange> {
        let range = self.inner().checks().layout.destroyed_range(start, end, self.key_mode())?;
        self.inner().replicated().consistency.before_destroy(&range);
        for locks in self.views_in(&range).filter_map(|view| view.locks) {
            locks.remove_range(&range);
        }
        Ok(range)
    }

    /// Returns true if `range` is too small a part of its region to be worth a new measurement.
    fn is_negligible(&self, range: &KeyRange) -> bool {
        let engine = self.inner().replicated().engine();
        let size = |range| {
            Cf::ALL.iter().map(|cf| engine.approximate_size((*cf).into(), range).ok()).sum()
        };
        let view = self.views_in(range).next().filter(|view| view.region.range.covers(range));
        let sizes: Option<(u64, u64)> =
            view.as_ref().and_then(|view| Option::zip(size(range), size(&view.region.range)));
        sizes.is_some_and(|(destroyed, region)| {
            region > SMALL_REGION_BYTES && destroyed < region / 128
        })
    }

    fn mark_destroyed(&self, range: &KeyRange) {
        let mut state = self.destroys().0.lock();
        state.settle();

        // A split can hide a region from the views for a moment.
        let mut covered = RangeSet::default();
        for view in self.views_in(range) {
            covered.add(view.region.range.clone());
            if view.is_leader() {
                let marker = Command::Destroyed(range.intersect(&view.region.range));
                self.propose_marker(&mut state, &view.region, marker);
            } else {
                state.unmarked.add(view.region.range.clone());
            }
        }
        for gap in covered.gaps(range) {
            state.unmarked.add(gap);
        }
    }

    fn propose_marker(&self, state: &mut State, region: &Arc<Region>, marker: Command) {
        let (slot, ticket) = Slot::new();
        let routed = Routed::new(Arc::clone(region), marker, true);
        self.inner().replicated().propose(&routed, None, Vec::new(), ticket);
        state.markers.push((region.range.clone(), slot));
    }

    /// Returns the local regions that overlap `range`, in key order.
    fn views_in(&self, range: &KeyRange) -> impl Iterator<Item = PeerView> {
        let mut rest = Some(range.clone());
        std::iter::from_fn(move || {
            let range = rest.take().filter(|range| !range.is_empty())?;
            let view = self.raft().views().first_in(&range)?;
            let start = view.region.range.end.clone();
            rest = (!start.is_empty()).then_some(KeyRange { start, ..range });
            Some(view)
        })
    }
}

impl Destroys {
    /// Returns the number of range destructions so far, or `None` if one is running.
    pub(super) fn count_if_idle(&self) -> Option<u64> {
        let state = self.0.lock();
        state.running.is_empty().then_some(state.finished)
    }

    /// Returns whether every finished destruction in `range` has an applied marker.
    pub(super) fn is_marked(&self, range: &KeyRange) -> bool {
        let mut state = self.0.lock();
        state.settle();
        !state.unmarked.overlaps(range) && !state.markers.iter().any(|(it, _)| it.overlaps(range))
    }

    /// Registers a range destruction. Call this before deleting any key.
    fn start(self: &Arc<Destroys>, range: &KeyRange) -> Running {
        self.0.lock().running.push(range.clone());
        Running(Arc::clone(self), range.clone())
    }
}

impl State {
    /// Forgets the markers that have an outcome. A failed marker is repeated when a feed needs it.
    fn settle(&mut self) {
        self.markers.retain(|(range, slot)| {
            let outcome = slot.poll(&Context::from_waker(Waker::noop()));
            if let Poll::Ready(Err(error)) = &outcome {
                tracing::debug!(%error, "cannot log the destruction of a range");
                self.unmarked.add(range.clone());
            }
            outcome.is_pending()
        });
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let Running(destroys, range) = self;
        let mut state = destroys.0.lock();
        let index = state.running.iter().position(|running| running == range);
        state.running.swap_remove(index.expect("a running destruction should be registered"));
        state.finished += 1;
    }
}

fn is_empty(snapshot: &dyn Snapshot, range: &KeyRange) -> engine::Result<bool> {
    for cf in Cf::ALL {
        if !range.is_empty() && snapshot.iter_bounded(cf.into(), range)?.seek_to_first()? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Deletes a range of stored keys from every column family, and fsyncs the engine.
fn delete(engine: &dyn Engine, range: &KeyRange) -> engine::Result<()> {
    if !range.is_empty() {
        for cf in Cf::ALL {
            engine.delete_range(cf.into(), range)?;
        }
    }
    engine.sync()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_is_unknown_while_any_destruction_runs() {
        let destroys = Arc::<Destroys>::default();
        let first = destroys.start(&KeyRange::all());
        drop(destroys.start(&KeyRange::all()));
        assert_eq!(destroys.count_if_idle(), None);

        drop(first);
        assert_eq!(destroys.count_if_idle(), Some(2));
    }

    #[test]
    fn lost_marker_is_needed_by_both_halves_of_a_split_region() {
        let destroys = Destroys::default();
        let (slot, ticket) = Slot::new();
        destroys.0.lock().markers.push((KeyRange::new("a", ""), slot));
        drop(ticket);
        assert!(!destroys.is_marked(&KeyRange::new("a", "m")));

        destroys.0.lock().unmarked.remove(&KeyRange::new("a", "m"));
        assert!(destroys.is_marked(&KeyRange::new("", "m")));
        assert!(!destroys.is_marked(&KeyRange::new("m", "")));
    }
}
