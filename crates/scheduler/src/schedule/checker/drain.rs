//! Moves replicas off stores that are running out of disk space, or whose disk stays slow.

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
    let mut sources: Vec<&Peer> =
        peers.iter().filter(|it| health.must_drain(it.store_id)).collect();
    if sources.is_empty() {
        return None;
    }

    // A region that rejects writes does not wait for the moves of other regions to free up space.
    let rejects_writes = !region.region.has_quorum(|peer| !health.is_full(peer.store_id));
    let lacks_space = |store| {
        (view.needs_space(store) || (rejects_writes && health.is_full(store)))
            && !mutant!("low_space_store_keeps_its_replicas")
    };
    sources.retain(|peer| {
        let store = peer.store_id;
        (lacks_space(store) || health.stays_slow(store))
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
        let is_urgent = lacks_space(from);
        // A slow disk still works, so its replicas must not use up the space that repairs need.
        let has_room = |to| {
            if is_urgent {
                view.has_room(to, region)
            } else {
                view.has_spare_room(to, region) || mutant!("drain_ignores_free_space")
            }
        };
        let to =
            view.targets().find(|&to| has_room(to) && view.can_replace(region, fit, from, to))?;
        let desc = if is_urgent { "move-off-low-space-store" } else { "move-off-slow-store" };
        Some((desc, Change::Replace { from, to }))
    })
}

/// Returns whether a majority is healthy once a new peer has replaced `source`.
fn has_quorum_after_move(view: &ClusterView<'_>, region: &RegionInfo, source: &Peer) -> bool {
    region.region.has_quorum(|peer| peer.id == source.id || view.health.is_healthy(region, peer))
}
