//! The queue of log truncations that wait for the engine.
//!
//! The Raft log is the engine's WAL, so an applied entry may be discarded only after its writes are
//! durable in the engine. Syncing the engine can force a memtable flush, which creates small SSTs.
//! A truncation therefore waits for the engine to flush by itself. It forces a sync only when the log
//! is close to its limit, or after [`StoreConfig::log_gc_ticks`](crate::StoreConfig) if the engine is
//! not busy.
//!
//! The entries that an earlier flush has covered wait for nothing. A store on a full disk cannot
//! flush until it has freed them, and a short-lived process may end before its next flush.

use std::collections::{VecDeque, hash_map::Entry};

use raft_log::LogBatch;
use rustc_hash::FxHashMap;
use types::{
    PeerId, RegionId,
    marks::{mutant, sometimes},
};

use crate::{
    error::Result,
    state,
    store::{AfterSync, Context, Output},
};

/// The pending truncations of a store, with at most one queue entry per region.
#[derive(Debug, Default)]
pub(crate) struct Truncations {
    pending: FxHashMap<RegionId, Pending>,
    /// The regions in `pending`, oldest first, each with the tick at which it was queued.
    queue: VecDeque<(u64, RegionId)>,
    /// The truncations that have been requested since the last tick.
    requested: FxHashMap<RegionId, (PeerId, u64)>,
    /// The truncations that wait for a forced engine sync.
    forced: FxHashMap<RegionId, (PeerId, u64)>,
}

/// The pending truncations of one peer. A later request replaces only `latest`, so frequent
/// requests cannot postpone `first`.
#[derive(Clone, Copy, Debug)]
struct Pending {
    peer_id: PeerId,
    first: Truncation,
    latest: Truncation,
}

#[derive(Clone, Copy, Debug)]
struct Truncation {
    /// The index of the last entry to discard.
    index: u64,
    /// The engine sequence number that must be durable first.
    written: u64,
}

impl Truncations {
    /// Returns whether the region has a truncation that has not run yet.
    pub(crate) fn contains(&self, region_id: RegionId) -> bool {
        self.pending.contains_key(&region_id) || self.forced.contains_key(&region_id)
    }

    /// Queues a truncation up to `index`. The peer must have applied that index.
    pub(crate) fn push<A>(
        &mut self,
        cx: &Context<A>,
        region_id: RegionId,
        peer_id: PeerId,
        index: u64,
    ) {
        let Some(index) = cx.log_hold.limit(&cx.log, region_id, index) else { return };
        self.requested.insert(region_id, (peer_id, index));

        let truncation = Truncation { index, written: cx.engine.progress().written };
        let new = Pending { peer_id, first: truncation, latest: truncation };
        match self.pending.entry(region_id) {
            Entry::Vacant(entry) => {
                entry.insert(new);
                self.queue.push_back((cx.ticks, region_id));
            }
            Entry::Occupied(entry) => {
                let pending = entry.into_mut();
                if pending.peer_id != peer_id {
                    *pending = new;
                } else if pending.latest.index < index {
                    pending.latest = truncation;
                }
            }
        }
    }

    /// Runs the truncations that the engine has made safe. Requests an engine sync if the oldest
    /// remaining truncation has waited too long.
    pub(crate) fn tick<A>(
        &mut self,
        cx: &mut Context<A>,
        is_engine_busy: bool,
        after_sync: &mut Vec<AfterSync>,
    ) -> Result<()> {
        if self.queue.is_empty() {
            return Ok(());
        }
        self.truncate_flushed(cx)?;

        let durable = if mutant!("log_truncated_before_engine_flush") {
            u64::MAX
        } else {
            cx.engine.progress().durable
        };

        let mut ready = Vec::new();
        while let Some((_, region_id)) =
            self.queue.pop_front_if(|(_, id)| self.pending[id].first.written <= durable)
        {
            sometimes!("store: log truncation follows an engine flush");
            let Some(pending) = self.pending.remove(&region_id) else { continue };
            let Pending { peer_id, first, latest } = pending;
            if latest.written <= durable {
                ready.push((region_id, (peer_id, latest.index)));
            } else {
                // Only the first truncation is safe so far. Queue the latest one again.
                ready.push((region_id, (peer_id, first.index)));
                self.pending.insert(region_id, Pending { first: latest, ..pending });
                self.queue.push_back((cx.ticks, region_id));
            }
        }

        let timeout = u64::from(cx.config.log_gc_ticks);
        let is_overdue = self.queue.front().is_some_and(|(since, _)| {
            super::gc::is_urgent(cx) || (!is_engine_busy && cx.ticks >= since + timeout)
        });
        if is_overdue && self.forced.is_empty() {
            sometimes!("store: log truncation forces an engine sync");
            // The sync covers all writes so far, so it serves the whole queue.
            self.queue.clear();
            let pending = std::mem::take(&mut self.pending).into_iter();
            self.forced = pending.map(|(id, it)| (id, (it.peer_id, it.latest.index))).collect();
            after_sync.push(AfterSync::TruncateLogs);
        }

        truncate(cx, ready)
    }

    /// Runs the new truncations as far as the engine's files already hold their entries.
    fn truncate_flushed<A>(&mut self, cx: &mut Context<A>) -> Result<()> {
        if self.requested.is_empty() {
            return Ok(());
        }
        let requested = std::mem::take(&mut self.requested);
        let Some(durable) = cx.engine.durable_snapshot()? else { return Ok(()) };

        let mut flushed = Vec::new();
        for (region_id, (peer_id, index)) in requested {
            // The files may still describe an earlier peer of the region.
            let record = state::region_state(&*durable, region_id)?;
            let is_same_peer = record.is_some_and(|it| {
                it.state == state::PeerState::Normal
                    && it.region.peer_on(cx.config.store_id).is_some_and(|peer| peer.id == peer_id)
            });
            if is_same_peer
                && let Some(applied) = state::apply_state(&*durable, region_id)?
                && cx.log.term(region_id.0, applied.index).is_ok_and(|term| term == applied.term)
            {
                flushed.push((region_id, (peer_id, index.min(applied.index))));
            }
        }
        truncate(cx, flushed)
    }

    /// Runs the truncations that requested [`AfterSync::TruncateLogs`].
    pub(crate) fn on_engine_synced<A>(&mut self, cx: &mut Context<A>) -> Result<()> {
        truncate(cx, std::mem::take(&mut self.forced))
    }
}

/// Truncates each peer's log up to the given index, and asks the driver to free the segments.
fn truncate<A>(
    cx: &mut Context<A>,
    truncations: impl IntoIterator<Item = (RegionId, (PeerId, u64))>,
) -> Result<()> {
    let mut batch = LogBatch::new();
    for (region_id, (peer_id, index)) in truncations {
        // The peer may have been replaced, or a snapshot may have reset its log. A sealed region
        // keeps its log, because it cannot send a snapshot to a follower that lacks the seal.
        let can_truncate =
            cx.peers.get(&region_id).is_some_and(|peer| peer.id == peer_id && !peer.is_sealed);
        let bounds = cx.log.bounds(region_id.0).unwrap_or_default();
        if can_truncate && bounds.base_index < index && index <= bounds.last_index {
            batch.compact_to(region_id.0, index);
        }
    }

    if !batch.is_empty() {
        cx.log.append(batch)?;
        cx.out.push(Output::MaintainLog);
    }
    Ok(())
}
