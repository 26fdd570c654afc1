//! The replica checker, which keeps each region at its configured number of healthy replicas.
//!
//! Each check plans at most one change, and the next check sees the result of that change. The
//! rules are applied in this order:
//!
//! 1. If the region is still in a joint configuration, leave the joint configuration.
//! 2. If there are too many voters, remove the least useful one.
//! 3. Remove any leftover learner that is not needed as a future voter.
//! 4. If there are too few voters, promote a leftover learner once it has caught up. If there is no
//!    such learner, add a peer on the least loaded of the best isolated stores.
//! 5. Replace a voter on a down or offline store with a leftover learner or a new peer.
//! 6. Move a voter off a store that is running out of disk space (`space.rs`).
//! 7. Move voters apart if they needlessly share a failure domain, such as a host.

use std::cmp::Reverse;

use types::{Peer, PeerRole, StoreId, marks::mutant};

use super::space;
use crate::{
    cluster::{ClusterView, Liveness, RegionInfo},
    operator::Change,
};

pub(super) fn check(view: &ClusterView<'_>, region: &RegionInfo) -> Option<(&'static str, Change)> {
    let health = &view.health;
    if region.is_joint() {
        return Some(("leave-joint-state", Change::LeaveJoint));
    }

    let desired = view.desired_replicas(region);
    let must_replace = |peer: &Peer| health.is_lost(region, peer) || health.is_offline(peer);
    let (voters, learners): (Vec<&Peer>, Vec<&Peer>) =
        region.region.peers.iter().partition(|peer| peer.role == PeerRole::Voter);
    if voters.len() > desired {
        let store = select_voter_to_remove(view, region, &voters)?;
        return Some(("remove-extra-replica", Change::Remove { store }));
    }

    let retained_voters = voters.iter().filter(|voter| !must_replace(voter)).count();
    // Select the learners to keep for promotion, preferring learners that have caught up.
    let mut candidates: Vec<&Peer> = learners
        .iter()
        .copied()
        .filter(|learner| health.is_serving(learner.store_id) && !health.is_lost(region, learner))
        // A learner on a full store cannot catch up.
        .filter(|learner| !health.is_full(learner.store_id) || health.is_healthy(region, learner))
        .collect();
    candidates.sort_by_key(|candidate| !health.is_healthy(region, candidate));
    candidates.truncate(desired - retained_voters);
    if let Some(extra) = learners.iter().find(|learner| !candidates.contains(learner)) {
        return Some(("remove-learner", Change::Remove { store: extra.store_id }));
    }

    if voters.len() < desired {
        if let Some(candidate) = candidates.first()
            && health.is_healthy(region, candidate)
        {
            return Some(("promote-learner", Change::Promote { store: candidate.store_id }));
        }

        // Wait for the lagging learners if there are enough of them.
        if voters.len() + candidates.len() >= desired {
            return None;
        }
        let store = view.best_target(region, None)?;
        return Some(("make-up-replica", Change::Add { store }));
    }

    // Replace lost voters first. A voter on an offline store is less urgent, because it still
    // counts towards the quorum.
    let to_replace = voters.iter().filter(|voter| must_replace(voter));
    let Some(to_replace) = to_replace.max_by_key(|voter| health.is_lost(region, voter)) else {
        return space::check(view, region).or_else(|| improve_isolation(view, region));
    };

    let desc = if health.is_lost(region, to_replace) {
        "replace-down-replica"
    } else {
        "replace-offline-replica"
    };
    let to = match candidates.first() {
        Some(candidate) => candidate.store_id,
        None => view.best_target(region, Some(to_replace.store_id))?,
    };
    Some((desc, Change::Replace { from: to_replace.store_id, to }))
}

/// Moves a voter to another store if that improves the region's isolation.
fn improve_isolation(
    view: &ClusterView<'_>,
    region: &RegionInfo,
) -> Option<(&'static str, Change)> {
    let overlap = view.overlap(region, StoreId::default(), None);
    let level = overlap.deepest_level()?;
    let mut stores: Vec<StoreId> = region.region.peers.iter().map(|peer| peer.store_id).collect();

    // Regions in the same failure domains share one search.
    let path = |store| view.domains.position(store).map_or(0, |at| view.domains.path(at, level));
    let mut shape: Vec<usize> = stores
        .iter()
        .map(|&store| 2 * path(store) + usize::from(view.is_target_soon(store)))
        .collect();
    shape.sort_unstable();
    shape.push(level);
    let improves = |from, to| {
        view.overlap(region, from, Some(to)).down_to(level) < overlap
            && region.region.peer_on(to).is_none()
            && view.is_target_soon(to)
    };
    let search = || view.stores().any(|to| stores.iter().any(|&from| improves(from, to)));
    if !*view.improvable.borrow_mut().entry(shape).or_insert_with(search) {
        return None;
    }

    // Among equally isolated peers, prefer moving a follower over the leader.
    stores
        .retain(|&store| view.is_stable(region, store) && view.filter_peer_source(store).is_none());
    stores.sort_by_cached_key(|&store| {
        (view.overlap(region, store, None), region.is_led_by(store), Reverse(view.fill(store, 0)))
    });
    stores.into_iter().find_map(|from| {
        let to = view.best_target(region, Some(from)).filter(|&to| improves(from, to))?;
        Some(("move-to-better-location", Change::Replace { from, to }))
    })
}

/// Selects the voter to remove and returns its store. Only removals that leave a healthy quorum are
/// considered. In order of preference, the selected voter is lost, corrupt, on an offline store, on
/// a disconnected store, lagging, short of space, poorly isolated, or on the most loaded store.
fn select_voter_to_remove(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    voters: &[&Peer],
) -> Option<StoreId> {
    let health = &view.health;
    let rank = |peer: &Peer| {
        let weight = view.fill(peer.store_id, 0);
        let isolation = Reverse(view.overlap(region, peer.store_id, None));
        if mutant!("removals_ignore_health") {
            return ([false; 6], isolation, weight);
        }

        let is_disconnected = health.liveness(peer.store_id) != Liveness::Serving;
        let faults = [
            health.is_lost(region, peer),
            health.is_corrupt(region.region.id, peer.store_id),
            health.is_offline(peer),
            is_disconnected,
            !health.is_healthy(region, peer),
            health.is_short_of_space(peer.store_id),
        ];
        (faults, isolation, weight)
    };

    let is_removable = |peer: &Peer| {
        let remaining = voters.iter().copied().filter(|other| other.id != peer.id);
        health.has_quorum_with(region, remaining) || mutant!("removals_ignore_the_majority")
    };
    let selected = voters.iter().filter(|peer| is_removable(peer)).max_by_key(|peer| rank(peer))?;

    // A repair ignores the store's filter. Any other removal waits until the store passes it.
    let store = selected.store_id;
    let must_replace = health.is_lost(region, selected) || health.is_offline(selected);
    (must_replace || view.filter_peer_source(store).is_none()).then_some(store)
}
