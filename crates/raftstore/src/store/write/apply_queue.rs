//! Limits the committed entries that wait in memory for the applier.
//!
//! Once the applier has [`StoreConfig::apply_bytes_max`](crate::StoreConfig) of work, further
//! entries stay in the Raft log. Their regions then take turns, with one Ready each. The same limit
//! applies to the replay after a restart.

use std::collections::{BTreeSet, VecDeque};

use types::{PeerId, RegionId, marks::mutant};

use crate::{
    config::StoreConfig,
    peer::Peer,
    store::{Context, placement::merger::Merger},
};

/// The entries that the applier has not finished, and the regions that wait to submit more.
#[derive(Debug, Default)]
pub(crate) struct ApplyQueue {
    /// The submitted tasks, oldest first.
    tasks: VecDeque<Submitted>,
    bytes: usize,
    /// The waiting regions, in order of arrival.
    waiting: VecDeque<RegionId>,
    waiting_set: BTreeSet<RegionId>,
    /// The region that has left `waiting`, and may submit its next Ready.
    resumed: Option<RegionId>,
    /// The number of consecutive ticks at which a region was waiting.
    full_ticks: u64,
    /// The number of consecutive ticks at which the applier was idle, but the engine was stalled.
    blocked_ticks: u64,
}

#[derive(Debug)]
struct Submitted {
    region_id: RegionId,
    peer_id: PeerId,
    last_index: u64,
    bytes: usize,
    /// The tick at which the task was submitted, or was last known to wait for another region.
    since: u64,
}

impl ApplyQueue {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the age of the oldest unfinished task, in ticks.
    pub(crate) fn delay(&self, now: u64) -> u64 {
        self.tasks.front().map_or(0, |task| now - task.since)
    }

    /// Returns the number of ticks for which the applier has been stuck or has not kept up.
    pub(crate) fn lag(&self, now: u64) -> u64 {
        self.delay(now).max(self.full_ticks).max(self.blocked_ticks)
    }

    /// Forgets the tasks that have finished out of order. The applier defers the entries of a
    /// merging region while the other region installs a snapshot, which is not a stall.
    pub(crate) fn tick<A>(&mut self, cx: &Context<A>, merger: &Merger, is_installing: bool) {
        self.full_ticks = if self.waiting.is_empty() { 0 } else { self.full_ticks + 1 };
        self.tasks.retain_mut(|task| {
            if task.is_finished(cx) {
                self.bytes -= task.bytes;
                return false;
            }
            if is_installing && merger.involves(task.region_id) {
                task.since = cx.ticks;
            }
            true
        });

        // Followers get no more entries once their leader's store stalls. If their own engines are
        // stalled too, they must not look like better leaders.
        let is_blocked = self.tasks.is_empty() && cx.engine.would_block(0);
        self.blocked_ticks = if is_blocked { self.blocked_ticks + 1 } else { 0 };
    }

    pub(crate) fn is_waiting(&self, region_id: RegionId) -> bool {
        self.waiting_set.contains(&region_id)
    }

    fn is_full(&self, config: &StoreConfig) -> bool {
        self.bytes > config.apply_bytes_max && !mutant!("apply_backlog_is_unbounded")
    }

    /// Decides whether the peer's next Ready may contain committed entries.
    #[inline]
    pub(crate) fn admit(&mut self, config: &StoreConfig, peer: &mut Peer) {
        let region_id = peer.region_id();
        let is_resumed = self.resumed.take_if(|resumed| *resumed == region_id).is_some();

        // The entries that follow a snapshot would use up the limit until it is installed.
        peer.node.pause_delivery(peer.lifecycle.installing().is_some());

        let must_wait = self.is_full(config) || (!is_resumed && !self.waiting.is_empty());

        // Fetched entries have had their turn before the fetch.
        let is_fetched = |index| peer.node.storage().has_fetched(index);
        if must_wait
            && peer.node.has_entries_to_deliver()
            && !peer.node.next_to_deliver().is_some_and(is_fetched)
        {
            peer.node.pause_delivery(true);
            if self.waiting_set.insert(region_id) {
                self.waiting.push_back(region_id);
            }
        }
    }

    /// Records that the peer has submitted `bytes` of entries, up to `last_index`.
    #[inline]
    pub(crate) fn submit(&mut self, peer: &Peer, last_index: u64, bytes: usize, now: u64) {
        self.bytes += bytes;
        self.tasks.push_back(Submitted {
            region_id: peer.region_id(),
            peer_id: peer.id,
            last_index,
            bytes,
            since: now,
        });
    }

    /// Forgets the finished tasks. If there is room, marks the next waiting region as dirty.
    pub(crate) fn advance<A>(&mut self, cx: &mut Context<A>) {
        while let Some(task) = self.tasks.pop_front_if(|task| task.is_finished(cx)) {
            self.bytes -= task.bytes;
        }

        if !self.is_full(&cx.config)
            && let Some(region_id) = self.waiting.pop_front()
        {
            self.waiting_set.remove(&region_id);
            self.resumed = Some(region_id);
            cx.dirty.push(region_id);
        }
    }
}

impl Submitted {
    /// Returns whether the entries are applied, or never will be.
    fn is_finished<A>(&self, cx: &Context<A>) -> bool {
        let Some(peer) = cx.peers.get(&self.region_id) else { return true };
        peer.applied.index >= self.last_index
            || peer.id != self.peer_id
            || peer.lifecycle.is_removed()
            || peer.node.needs_snapshot()
    }
}
