//! Creates, stops and destroys peers.

use std::sync::Arc;

use raft_log::LogBatch;
use types::{
    Bytes, KeyRange, PeerId, Region, RegionId,
    marks::{mutant, sometimes},
};

use super::{Output, Store};
use crate::{
    admin::merge::supersedes_range,
    apply::Task,
    error::Result,
    peer::Peer,
    region_event::RegionEventKind,
    state::{ApplyState, FIRST_INDEX, FIRST_TERM},
};

impl<A> Store<A> {
    /// Creates a peer from the state in the log. The peer is uninitialized if `region` has no
    /// members.
    pub(crate) fn create_peer(
        &mut self,
        id: PeerId,
        region: Arc<Region>,
        applied: ApplyState,
    ) -> Result<&mut Peer> {
        let region_id = region.id;
        let peer =
            Peer::new(&self.cx.config, self.cx.log.clone(), id, region, applied, self.rng.fork())?;
        if peer.lifecycle.is_initialized() {
            self.regions.insert(&peer.region);
        }
        self.cx.awake.push(region_id);
        self.cx.dirty.push(region_id);
        Ok(self.cx.peers.entry(region_id).insert_entry(Box::new(peer)).into_mut())
    }

    /// Creates a peer whose data is in the engine up to `applied`, and registers it with the
    /// applier.
    pub(crate) fn restore_peer(
        &mut self,
        region: Arc<Region>,
        local_peer: types::Peer,
        applied: ApplyState,
    ) -> Result<()> {
        let task = Task::Register { region: region.clone(), peer_id: local_peer.id, applied };
        self.cx.out.push(Output::Apply(task));
        let peer = self.create_peer(local_peer.id, region, applied)?;
        if peer.region.has_quorum(|member| member.id == local_peer.id) {
            peer.node.campaign();
        }
        Ok(())
    }

    /// Gives a peer its new range after a split, a merge or a snapshot.
    pub(super) fn replace_region(&mut self, region: &Arc<Region>) {
        let Some(peer) = self.cx.peers.get_mut(&region.id) else { return };
        self.regions.replace(&peer.region, region);
        peer.region = region.clone();
        peer.size.reset();
    }

    /// Stops a peer and deletes its data.
    pub(super) fn destroy(&mut self, region_id: RegionId) {
        let Some(peer) = self.stop_peer(region_id) else { return };
        let local_peer = peer.member();
        let is_initialized = peer.lifecycle.is_initialized();

        if let Some(snapshot) = peer.lifecycle.installing() {
            // The applier may be installing the snapshot. The applier may also still have an
            // earlier split to apply, and that split creates regions in the peer's old range.
            let old_range = is_initialized.then(|| peer.region.range.clone());
            let region = with_local_peer(snapshot.region.clone(), local_peer);
            self.record_event(&region, local_peer.id, RegionEventKind::Removed);
            self.remove_data(region, snapshot.applied, old_range);
        } else if is_initialized {
            let region = with_local_peer(Arc::unwrap_or_clone(peer.region), local_peer);
            self.record_event(&region, local_peer.id, RegionEventKind::Removed);
            self.remove_data(region, peer.applied, None);
        } else {
            // An uninitialized peer has no data to delete. Its votes stay in the log.
            sometimes!("store: uninitialized peer is destroyed");
        }
    }

    /// Destroys the peers whose regions no longer exist, given that the region `id` has had `range`
    /// at `version`. Such a peer missed the merge that absorbed its region.
    pub(super) fn destroy_superseded(&mut self, id: RegionId, range: &KeyRange, version: u64) {
        // Ignore a state that this store knows to be outdated. Unsafe recovery may have undone the
        // merge, and the absorbed region then has the last copy of its keys.
        if self.cx.peers.get(&id).is_some_and(|peer| version < peer.region.epoch.version) {
            return;
        }

        let is_obsolete = |other: &RegionId| {
            let Some(peer) = self.cx.peers.get(other) else { return false };
            let is_pinned = self.merger.is_pinned(&peer.region);
            let is_superseded = supersedes_range(id, range, version, &peer.region);
            is_superseded && !is_pinned && peer.lifecycle.installing().is_none()
        };
        let obsolete: Vec<RegionId> = self.regions.overlapping(range).filter(is_obsolete).collect();

        for other in obsolete {
            sometimes!("store: peer of an absorbed region is destroyed");
            self.destroy(other);
        }
    }

    /// Stops a peer and keeps its data.
    pub(crate) fn stop_peer(&mut self, region_id: RegionId) -> Option<Box<Peer>> {
        self.hibernator.wake(&mut self.cx, region_id);
        let mut peer = self.cx.peers.remove(&region_id)?;
        peer.abort_requests(&mut self.cx.out);
        self.cx.out.push(Output::PeerStopped { region_id });
        self.regions.remove(&peer.region);
        self.repairs.forget(region_id);
        self.full_followers.forget(region_id);
        peer.drop_snapshot(&mut self.cx.out);
        self.snapshots.cancel_sends(region_id);
        Some(peer)
    }

    /// Deletes a region's data and writes a tombstone. The region's range and `old_range` stay
    /// reserved until the removal is durable.
    pub(crate) fn remove_data(
        &mut self,
        region: Region,
        applied: ApplyState,
        old_range: Option<KeyRange>,
    ) {
        let ranges = vec![region.range.clone()];
        self.regions.reserve_destroying(
            region.id,
            ranges.iter().cloned().chain(old_range).collect(),
            applied,
        );
        self.cx.out.push(Output::Apply(Task::Destroy { region, ranges }));
    }
}

/// Adds this store's peer to `region` if it is missing. A tombstone must record the destroyed peer,
/// even if that peer is no longer a member.
fn with_local_peer(mut region: Region, local_peer: types::Peer) -> Region {
    let is_missing = region.peers.iter().all(|peer| peer.id != local_peer.id);
    if is_missing && !mutant!("tombstone_omits_peer_id") {
        region.peers.push(local_peer);
    }
    region
}

/// Returns a batch that initializes the log of a new Raft group. An existing hard state is kept, so
/// that an earlier vote is not lost.
pub(crate) fn initial_log(region: RegionId, state: Option<Bytes>) -> LogBatch {
    let mut batch = LogBatch::new();
    batch.reset(region.0, FIRST_INDEX, FIRST_TERM);
    if state.is_none() {
        let hard_state = raft::HardState { term: FIRST_TERM, vote: 0, commit: FIRST_INDEX };
        batch.put_state(region.0, hard_state.encode());
    }
    batch
}
