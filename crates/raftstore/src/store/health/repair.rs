//! Rebuilds the replicas whose data the engine cannot read.
//!
//! A corrupt replica stays a member of its region, with the same peer ID, vote and log. It gives up
//! its leadership (`leader_shedding.rs`), and requests a snapshot from the next leader. The old data
//! stays until that snapshot has arrived and has been verified.
//!
//! A replica that waits for a snapshot accepts no entries. It therefore waits only while it hears
//! from a leader with intact data. If no replica is intact, the region keeps running, and only the
//! reads of the corrupt keys fail. The exception is a *halted* replica, whose next entry needs
//! corrupt data. Only a snapshot can help it.

use std::collections::{BTreeMap, BTreeSet};

use types::{KeyRange, RegionId, marks::mutant};

use crate::{
    apply::Task,
    peer::Peer,
    region_event::RegionEventKind,
    store::{Output, Store},
};

/// The number of ticks for which a replica first waits for the next bytes of its snapshot. They may
/// never arrive, for example if the snapshot does not fit. The replica then follows the log for
/// [`PAUSE_FACTOR`] times as long. The wait doubles with each attempt, to allow for a long queue.
const ATTEMPT_TICKS_MIN: u64 = 300;
const ATTEMPT_TICKS_MAX: u64 = 9600;
const PAUSE_FACTOR: u64 = 2;

/// The interval at which the store deletes corrupt keys that belong to no replica, in ticks.
const SWEEP_TICKS: u64 = 50;

/// The corrupt replicas of a store. The engine remembers the corruption across restarts.
#[derive(Debug, Default)]
pub(crate) struct Repairs {
    pub(crate) corrupt: BTreeSet<RegionId>,
    halted: BTreeSet<RegionId>,
    /// The replicas that have requested a snapshot, each with the tick at which it gives up.
    rebuilding: BTreeMap<RegionId, u64>,
    /// The next attempt of each replica that has given up before.
    retries: BTreeMap<RegionId, Retry>,
    /// The ranges of the last sweep, which may still be pending.
    swept: Vec<KeyRange>,
    /// The number of replicas rebuilt since the store started.
    pub(super) rebuilt: u64,
}

#[derive(Clone, Copy, Debug)]
struct Retry {
    earliest_tick: u64,
    attempt_ticks: u64,
}

impl Repairs {
    fn attempt_ticks(&self, region_id: RegionId) -> u64 {
        self.retries.get(&region_id).map_or(ATTEMPT_TICKS_MIN, |retry| retry.attempt_ticks)
    }

    fn back_off(&mut self, region_id: RegionId, now: u64) {
        let waited = self.attempt_ticks(region_id);
        let retry = Retry {
            earliest_tick: now + PAUSE_FACTOR * waited,
            attempt_ticks: (2 * waited).min(ATTEMPT_TICKS_MAX),
        };
        self.retries.insert(region_id, retry);
    }

    /// Extends the attempt of a replica whose snapshot is arriving. A replica that has just given up
    /// asks again, because it would drop the snapshot otherwise.
    pub(crate) fn on_snapshot_progress(&mut self, region_id: RegionId, now: u64) {
        let deadline = now + self.attempt_ticks(region_id);
        self.rebuilding.entry(region_id).and_modify(|it| *it = deadline);
        self.retries.entry(region_id).and_modify(|retry| retry.earliest_tick = now);
    }

    /// Forgets a replica. Returns whether it was corrupt.
    pub(crate) fn forget(&mut self, region_id: RegionId) -> bool {
        self.halted.remove(&region_id);
        self.retries.remove(&region_id);
        self.rebuilding.remove(&region_id);
        self.corrupt.remove(&region_id)
    }
}

impl<A> Store<A> {
    /// Finds the corrupt replicas at startup, so that the store never reports them as intact.
    pub(crate) fn restore_repairs(&mut self) {
        if !mutant!("restart_forgets_corruption") {
            let ranges = self.cx.engine.corrupt_ranges();
            self.find_corrupt_replicas(&ranges);
            self.publish_status();
        }
    }

    pub(super) fn tick_repairs(&mut self) {
        let ranges = self.cx.engine.corrupt_ranges();
        self.find_corrupt_replicas(&ranges);
        if !ranges.is_empty() && self.cx.ticks.is_multiple_of(SWEEP_TICKS) {
            self.sweep_unowned(&ranges);
        }

        self.cancel_rebuilds();
        if !mutant!("corrupt_replica_is_not_rebuilt") {
            self.start_rebuilds();
        }
    }

    /// Takes a replica out of service after [`Effect::Halted`](crate::apply::Effect::Halted).
    pub(crate) fn on_halted(&mut self, region_id: RegionId) {
        let Some(peer) = self.cx.peers.get_mut(&region_id) else { return };
        if peer.lifecycle.installing().is_some() {
            return;
        }

        // Publish the loss of the lease first, because the aborted writes may still commit.
        peer.node.request_snapshot();
        peer.update_locks(|| self.merger.holds_locks_closed(region_id));
        peer.publish(self.cx.ticks, crate::Lease::None, &mut self.cx.out);
        peer.abort_requests(&mut self.cx.out);

        self.repairs.rebuilding.remove(&region_id);
        self.repairs.halted.insert(region_id);
    }

    /// Ends the rebuild of a replica that has installed a snapshot.
    pub(crate) fn finish_rebuild(&mut self, region_id: RegionId) {
        if self.repairs.forget(region_id) {
            self.repairs.rebuilt += 1;
            self.record_peer_event(region_id, RegionEventKind::Rebuilt);
        }
    }

    /// Maps the engine's corrupt ranges to regions, which may have split or merged.
    fn find_corrupt_replicas(&mut self, ranges: &[KeyRange]) {
        let mut corrupt = self.repairs.halted.clone();
        for range in ranges {
            corrupt.extend(self.regions.overlapping(range));
        }

        // An installation clears the corrupt range before the replica is usable.
        let previous = std::mem::take(&mut self.repairs.corrupt);
        corrupt.extend(previous.iter().filter(|region_id| self.is_installing(**region_id)));

        for region_id in corrupt.difference(&previous) {
            self.record_peer_event(*region_id, RegionEventKind::Corrupt);
        }
        self.repairs.corrupt = corrupt;
    }

    /// Deletes the corrupt keys between replicas. A bad block can span them, and the engine keeps
    /// the block until all of its keys are replaced.
    fn sweep_unowned(&mut self, corrupt: &[KeyRange]) {
        if self.regions.has_incoming() {
            return;
        }

        let mut ranges = Vec::new();
        for gap in self.regions.gaps() {
            ranges.extend(corrupt.iter().map(|it| it.intersect(&gap)).filter(|it| !it.is_empty()));
        }
        ranges.retain(|range| !self.regions.is_reserved(range));
        if !ranges.is_empty() && ranges != self.repairs.swept {
            self.repairs.swept.clone_from(&ranges);
            self.cx.out.push(Output::Apply(Task::Sweep { ranges }));
        }
    }

    /// Lets the replicas that cannot get a snapshot, or no longer need one, follow the log again.
    fn cancel_rebuilds(&mut self) {
        for (region_id, deadline) in self.repairs.rebuilding.clone() {
            let is_overdue = self.cx.ticks > deadline;
            let can_finish = self.repairs.corrupt.contains(&region_id)
                && self.cx.peers.get(&region_id).is_some_and(|peer| self.has_intact_leader(peer));
            if self.is_installing(region_id) || (can_finish && !is_overdue) {
                continue;
            }

            if is_overdue {
                self.repairs.back_off(region_id, self.cx.ticks);
            }
            self.repairs.rebuilding.remove(&region_id);
            if let Some(peer) = self.cx.peers.get_mut(&region_id)
                && peer.lifecycle.is_active()
            {
                peer.node.cancel_snapshot_request();
            }
        }
    }

    /// Requests as many snapshots as the store can receive at a time.
    fn start_rebuilds(&mut self) {
        let Repairs { corrupt, rebuilding, .. } = &self.repairs;
        let slots = self.cx.config.snapshots_receiving_max.saturating_sub(rebuilding.len());
        let candidates = corrupt.iter().copied();
        let chosen: Vec<_> = candidates.filter(|id| self.can_rebuild(*id)).take(slots).collect();

        for region_id in chosen {
            self.hibernator.wake(&mut self.cx, region_id);
            let Some(peer) = self.cx.peers.get_mut(&region_id) else { continue };
            peer.node.request_snapshot();
            peer.leaderless_ticks = 0;

            let deadline = self.cx.ticks + self.repairs.attempt_ticks(region_id);
            self.repairs.rebuilding.insert(region_id, deadline);
        }
    }

    fn can_rebuild(&self, region_id: RegionId) -> bool {
        let Some(peer) = self.cx.peers.get(&region_id) else { return false };

        let retry = self.repairs.retries.get(&region_id);
        if retry.is_some_and(|retry| self.cx.ticks < retry.earliest_tick) {
            return false;
        }

        // A merge needs the data of both regions in place. The merged region is rebuilt afterwards.
        peer.lifecycle.is_active()
            && !peer.node.needs_snapshot()
            && self.has_intact_leader(peer)
            && !self.merger.involves(region_id)
    }

    /// Returns whether the peer follows a live leader that has reported no corruption.
    fn has_intact_leader(&self, peer: &Peer) -> bool {
        let Some(leader) = peer.find(peer.node.role().leader) else { return false };
        let is_alive = peer.hibernation.is_hibernated()
            || peer.leaderless_ticks < self.cx.config.core.election_ticks;
        let status = self.cx.links.status(leader.store_id);
        let is_corrupt = status.is_some_and(|it| it.corrupt_regions.contains(&peer.region_id()));
        !peer.is_leader() && is_alive && !is_corrupt
    }

    fn is_installing(&self, region_id: RegionId) -> bool {
        self.cx.peers.get(&region_id).is_some_and(|peer| peer.lifecycle.installing().is_some())
    }

    fn record_peer_event(&mut self, region_id: RegionId, kind: RegionEventKind) {
        if let Some(peer) = self.cx.peers.get(&region_id) {
            self.record_event(&peer.region.clone(), peer.id, kind);
        }
    }
}
