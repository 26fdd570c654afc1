//! Rejects the conf changes and merges that could leave a region without an intact replica.
//!
//! The scheduler decides from heartbeats, which may be stale, so the leader checks again. A status
//! from another store can be lost too. A leader that keeps its vote therefore counts only its own
//! replica as intact. A corrupt leader must first transfer its leadership (`leader_shedding.rs`).

use types::{
    Peer as Member, PeerRole, Region, RegionError,
    integrity::{Integrity, may_keep_only},
    marks::{mutant, sometimes},
};

use super::LISTED_REGIONS_MAX;
use crate::{peer::Peer, request::RequestKind, store::Store};

/// The number of neighbours that a removal checks. A store does not record which are children.
const CHILDREN_MAX: usize = 64;

impl<A> Store<A> {
    /// Checks that an intact voter remains after a request to `peer`.
    pub(crate) fn check_removal(&self, peer: &Peer, kind: &RequestKind) -> Result<(), RegionError> {
        let is_safe = match kind {
            RequestKind::ConfChange { changes } => self.is_safe_conf_change(peer, changes),
            RequestKind::Merge { source } => {
                // A merged replica is intact only if both of its parts are.
                [&*peer.region, source].into_iter().all(|it| self.may_keep(it, &[peer.member()]))
            }
            _ => true,
        };
        if is_safe || !peer.is_leader() || mutant!("removal_ignores_corruption") {
            return Ok(());
        }

        sometimes!("store: leader protects the last intact replica");
        Err(peer.busy("a replica is corrupt, and the change might leave no intact replica"))
    }

    /// A demotion counts as a removal, because a learner cannot lead, and so rebuilds no replica.
    fn is_safe_conf_change(&self, leader: &Peer, changes: &[(Option<PeerRole>, Member)]) -> bool {
        let mut voters = Vec::new();
        let mut has_removal = false;
        for member in &leader.region.peers {
            let change = changes.iter().find(|(_, changed)| changed.id == member.id);
            match change.map_or(Some(member.role), |(role, _)| *role) {
                None | Some(PeerRole::Learner) => has_removal |= change.is_some(),
                Some(_) => voters.push(*member),
            }
        }

        if voters.iter().any(|voter| voter.id == leader.id) {
            voters.retain(|voter| voter.id == leader.id);
        }

        // The leader has applied every split.
        let mut removed = changes.iter().filter(|(role, it)| role.is_none() && it.id != leader.id);
        (!has_removal || self.may_keep(&leader.region, &voters))
            && removed.all(|(_, member)| self.children_can_spare(&leader.region, member))
    }

    /// A peer that has missed a split deletes the keys of the children too. Returns whether the
    /// regions that may have split off `parent` can do without the store of `removed`.
    fn children_can_spare(&self, parent: &Region, removed: &Member) -> bool {
        let next = |last: &&Region| {
            let end = Some(&last.range.end).filter(|end| !end.is_empty())?;
            let id = self.regions.starting_at(end).filter(|id| *id > parent.id)?;
            Some(&*self.cx.peers.get(&id)?.region)
        };

        let children = std::iter::successors(next(&parent), next);
        children.take(CHILDREN_MAX).all(|child| {
            let Some(at_risk) = child.peer_on(removed.store_id) else { return true };
            let is_corrupt = |member: &Member| self.integrity(child, member) == Integrity::Corrupt;
            let mut others = child.peers.iter().filter(|member| member.id != at_risk.id);
            is_corrupt(at_risk) || !others.all(is_corrupt)
        })
    }

    fn may_keep(&self, region: &Region, kept: &[Member]) -> bool {
        let integrity = |member: &Member| self.integrity(region, member);
        may_keep_only(region.peers.iter().map(integrity), kept.iter().map(integrity))
    }

    fn integrity(&self, region: &Region, member: &Member) -> Integrity {
        let store = member.store_id;
        if store == self.cx.config.store_id {
            // Ask the engine, because the region may have split since the last tick.
            let ranges = self.cx.engine.corrupt_ranges();
            let is_corrupt = ranges.iter().any(|range| range.overlaps(&region.range));
            return if is_corrupt { Integrity::Corrupt } else { Integrity::Intact };
        }

        let listed =
            self.cx.links.status(store).map_or(&[][..], |status| &status.corrupt_regions[..]);
        if listed.contains(&region.id) || listed.len() >= LISTED_REGIONS_MAX {
            Integrity::Corrupt
        } else if self.cx.links.is_reachable(&self.cx.config, self.cx.ticks, store) {
            Integrity::Intact
        } else {
            Integrity::Unknown
        }
    }
}
