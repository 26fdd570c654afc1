//! The store's handling of incoming snapshots that it cannot use.
//!
//! A peer acknowledges a snapshot before it installs it. If the snapshot then turns out to be
//! unreadable, the peer has a log but no data. The store deletes the replica's records, and the
//! leader's next message recreates the peer as an uninitialized one. That peer has the same log and
//! vote, and requests another snapshot.

use engine::{Engine, WriteBatch};
use raft_log::RaftLog;
use types::{KeyRange, RegionId};

use crate::{
    admin::merge::supersedes,
    error::Result,
    snapshot::{Descriptor, Rejection, Snapshots},
    state::{self, ApplyState},
    store::{AfterSync, Output, Store},
};

impl<A> Store<A> {
    /// Checks whether a snapshot is worth receiving. This reserves nothing, so the store may still
    /// drop the snapshot when it has arrived.
    ///
    /// # Errors
    /// Returns the reason why the store would drop the snapshot now.
    pub fn check_snapshot(&self, descriptor: &Descriptor) -> Result<(), Rejection> {
        let region = &descriptor.region;
        let to = region.peer_on(self.cx.config.store_id).ok_or(Rejection::PeerRemoved)?;
        let peer = self.cx.peers.get(&region.id);
        if self.regions.destroying(region.id).is_some() || peer.is_some_and(|peer| peer.id > to.id)
        {
            return Err(Rejection::PeerRemoved);
        }
        if peer.is_some_and(|peer| peer.lifecycle.installing().is_some()) {
            return Err(Rejection::Duplicate);
        }

        // The snapshot's message removes the replicas that a merge has absorbed.
        let others = self.regions.overlapping(&region.range).filter(|id| *id != region.id);
        let mut others = others.filter_map(|id| self.cx.peers.get(&id)).peekable();
        if others.peek().is_some() && !others.any(|other| supersedes(region, &other.region)) {
            return Err(Rejection::Overlap);
        }

        if self.regions.installing_count() >= self.cx.config.snapshots_receiving_max {
            return Err(Rejection::Busy);
        }
        Ok(())
    }

    /// Deletes the snapshots that have arrived in this loop iteration but are not being installed.
    pub(crate) fn delete_dropped_snapshots(&mut self) {
        for Descriptor { region, applied, .. } in std::mem::take(&mut self.arrived_snapshots) {
            if !self.needs_snapshot_file(region.id, applied) {
                self.cx.out.push(Output::DeleteReceivedSnapshot { region_id: region.id, applied });
            }
        }
    }

    /// Deletes the snapshots that no resumed installation needs, at startup.
    pub(crate) fn delete_unused_snapshots(&self, snapshots: &Snapshots) {
        for (region_id, applied) in snapshots.received() {
            if !self.needs_snapshot_file(region_id, applied) {
                delete_or_log(snapshots, region_id, applied);
            }
        }
    }

    /// Stops a peer whose snapshot at `applied` could not be installed. The snapshot's file and
    /// `ranges` are kept until a crash can no longer restore the replica's records.
    pub(crate) fn on_discarded(
        &mut self,
        region_id: RegionId,
        applied: ApplyState,
        ranges: Vec<KeyRange>,
    ) {
        if self.cx.peers.get(&region_id).is_some_and(|peer| peer.lifecycle.is_removed()) {
            return self.destroy(region_id);
        }
        if let Some(peer) = self.stop_peer(region_id) {
            if let Some(snapshot) = peer.lifecycle.installing() {
                self.regions.record_discarded(snapshot.region.clone());
            }
            self.regions.reserve_destroying(region_id, ranges, applied);
            self.after_sync.push(AfterSync::FinishDiscard(region_id));
            self.after_sync.push(AfterSync::DeleteSnapshot(region_id, applied));
        }
    }

    /// Returns whether a peer is installing the snapshot, or was installing it when it stopped.
    fn needs_snapshot_file(&self, region_id: RegionId, applied: ApplyState) -> bool {
        let installing = self.cx.peers.get(&region_id).and_then(|peer| peer.lifecycle.installing());
        installing.is_some_and(|snapshot| snapshot.applied == applied)
            || self.regions.destroying(region_id) == Some(applied)
    }
}

/// Deletes the received snapshots whose header is unreadable at startup, and the records of the
/// replicas that were installing them.
pub(crate) fn discard_unreadable(
    engine: &dyn Engine,
    log: &RaftLog,
    snapshots: &Snapshots,
) -> Result<()> {
    for (region_id, position) in snapshots.received() {
        let Err(error) = snapshots.find_received(region_id, position) else { continue };
        tracing::warn!(region = region_id.0, %error, "discarding unreadable snapshot");

        let applied = state::apply_state(&*engine.snapshot()?, region_id)?.unwrap_or_default();
        let base_index = log.bounds(region_id.0).map(|bounds| bounds.base_index);
        if base_index == Some(position.index) && applied.index < position.index {
            let mut batch = WriteBatch::new();
            state::delete_region_state(&mut batch, region_id);
            state::delete_peer_records(&mut batch, region_id);
            engine.write(batch)?;
            engine.sync()?;
        }
        delete_or_log(snapshots, region_id, position);
    }
    Ok(())
}

fn delete_or_log(snapshots: &Snapshots, region_id: RegionId, applied: ApplyState) {
    if let Err(error) = snapshots.delete_received(region_id, applied) {
        tracing::warn!(region = region_id.0, %error, "failed to delete snapshot");
    }
}
