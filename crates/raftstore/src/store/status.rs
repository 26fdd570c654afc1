//! Read-only inspection of a store, for tests, the simulator and diagnostics.

use types::{PeerId, Region, RegionId};

use super::Store;
use crate::{merge_state::MergeState, peer::Peer, state::ApplyState};

impl<A> Store<A> {
    /// Returns the regions of all initialized peers, ordered by region ID.
    pub fn regions(&self) -> impl Iterator<Item = &Region> {
        self.in_order().filter(|peer| peer.lifecycle.is_initialized()).map(|peer| &*peer.region)
    }

    /// Returns all peers including uninitialized ones, ordered by region ID.
    pub fn peers(&self) -> impl Iterator<Item = (RegionId, PeerId)> {
        self.in_order().map(|peer| (peer.region_id(), peer.id))
    }

    fn in_order(&self) -> impl Iterator<Item = &Peer> {
        let mut peers: Vec<&Peer> = self.cx.peers.values().map(|peer| &**peer).collect();
        peers.sort_unstable_by_key(|peer| peer.region_id());
        peers.into_iter()
    }

    /// Returns a human-readable status line for each peer.
    pub fn statuses(&self) -> impl Iterator<Item = String> {
        self.in_order().map(|peer| self.status_line(peer))
    }

    fn status_line(&self, peer: &Peer) -> String {
        let status = peer.node.status();
        let region = &peer.region;
        let members: Vec<String> = region
            .peers
            .iter()
            .map(|member| format!("{}@{}{:?}", member.id, member.store_id, member.role))
            .collect();

        format!(
            "region {} [{}, {}) epoch {} peer {} {:?} of {} term {} log {}..={} commit {} \
             applied {}/{}{}{}{}{} members {members:?}",
            region.id,
            types::key::display(&region.range.start),
            types::key::display(&region.range.end),
            region.epoch,
            peer.id,
            status.role,
            status.leader,
            status.term,
            status.first_index,
            status.last_index,
            status.committed,
            status.applied,
            peer.applied.index,
            if peer.lifecycle.installing().is_some() { " installing" } else { "" },
            if peer.lifecycle.is_removed() { " removed" } else { "" },
            if peer.node.is_reset() { " reset" } else { "" },
            match self.merger.state(region.id) {
                Some(MergeState::Target { source, .. }) => format!(" absorbing {}", source.id),
                Some(MergeState::Sealed(_)) => " sealed".to_owned(),
                None => String::new(),
            },
        )
    }

    /// Returns the number of hibernated regions.
    pub fn hibernated_count(&self) -> usize {
        self.hibernator.count()
    }

    /// Returns a region's part in a pending merge.
    pub fn merge_state(&self, region: RegionId) -> Option<&MergeState> {
        self.merger.state(region)
    }

    /// Returns the Raft status of a region's peer.
    pub fn raft_status(&self, region: RegionId) -> Option<raft::Status> {
        self.cx.peers.get(&region).map(|peer| peer.node.status())
    }

    /// Returns whether a region's peer would take part in an election now.
    pub fn may_vote(&self, region: RegionId) -> bool {
        !self.promises.has_inherited()
            && self.cx.peers.get(&region).is_some_and(|peer| !peer.node.has_promised_not_to_vote())
    }

    /// Returns whether any peer has lost its log, and its repair is not durable yet.
    pub fn has_reset_peers(&self) -> bool {
        self.cx.peers.values().any(|peer| peer.node.awaits_repair())
    }

    /// Returns the apply state of a region's peer.
    pub fn applied(&self, region: RegionId) -> Option<ApplyState> {
        self.cx.peers.get(&region).map(|peer| peer.applied)
    }

    /// Checks that the region map matches the peers, that no regions overlap, and that the lock
    /// tables account for their memory. The cost grows with the number of regions and locks.
    ///
    /// # Errors
    /// Describes the first violation.
    pub fn check_invariants(&self) -> Result<(), String> {
        let regions: Vec<&Region> = self.regions().collect();
        self.regions.check_invariants(&regions)?;

        for (id, peer) in &self.cx.peers {
            peer.check_lock_table().map_err(|violation| format!("region {id}: {violation}"))?;
        }
        Ok(())
    }
}
