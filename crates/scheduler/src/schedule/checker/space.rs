//! Moves replicas off stores that are running out of disk space.

use types::{Peer, marks::mutant};

use super::Repair;
use crate::{
    RegionInfo,
    schedule::{fit::Fit, operator::Change, view::ClusterView},
};

/// Plans a move for a region that has all its voters.
pub(super) fn check(view: &ClusterView<'_>, region: &RegionInfo, fit: &Fit<'_>) -> Option<Repair> {
    let health = &view.health;
    let peers = &region.region.peers;
    let is_short = |peer: &&Peer| health.is_short_of_space(peer.store_id);
    let mut sources: Vec<&Peer> = peers.iter().filter(is_short).collect();
    if sources.is_empty() || mutant!("low_space_store_keeps_its_replicas") {
        return None;
    }

    // A region that rejects writes does not wait for the moves of other regions to free up space.
    let rejects_writes = !region.region.has_quorum(|peer| !health.is_full(peer.store_id));
    sources.retain(|peer| {
        let store = peer.store_id;
        (view.needs_space(store) || (rejects_writes && health.is_full(store)))
            && view.filter_peer_source(store).is_none()
            && fit.role(store).is_some()
            && has_quorum_after_move(view, region, peer)
    });

    // Lagging peers contribute the least. The leader goes last, because it sends the snapshots.
    sources.sort_by_key(|peer| {
        let store = peer.store_id;
        (health.is_healthy(region, peer), !health.is_full(store), region.is_led_by(store))
    });
    sources.into_iter().find_map(|peer| {
        let from = peer.store_id;
        let to = view
            .targets()
            .find(|&to| view.has_room(to, region) && view.can_replace(region, fit, from, to))?;
        Some(("move-off-low-space-store", Change::Replace { from, to }))
    })
}

/// Returns whether a majority is healthy once a new peer has replaced `source`.
fn has_quorum_after_move(view: &ClusterView<'_>, region: &RegionInfo, source: &Peer) -> bool {
    region.region.has_quorum(|peer| peer.id == source.id || view.health.is_healthy(region, peer))
}
