//! The region balancer, which moves peers from heavily loaded stores to lightly loaded ones. It
//! follows the rules of PingCAP's TinyKV course:
//!
//! 1. Only stores that are in state `Up` and not down are considered. At least two are required.
//! 2. Source stores are tried in descending order of total region size.
//! 3. On the source, pending peers are tried first, then learners, then followers, then leaders.
//! 4. The region must be fully replicated, and all peers other than the one being moved must be
//!    healthy.
//! 5. The target is the least loaded store that has no peer of the region and does not reduce the
//!    region's isolation.
//! 6. The loads of the two stores must differ by more than twice the region's size. The source is
//!    then still more loaded than the target after the move, so the peer is never moved back.
//!
//! Loads are relative to the capacity of the disks, so a disk of twice the size gets twice the data.
//! In addition, a move must not work against the hot-region balancer or a backlog of merges. The
//! target must also have room for the region. While the least loaded store is busy, only stores that
//! are nearly as empty take its place, because data on any other store would have to move again.

use std::cmp::Reverse;

use runtime::Rng;
use types::{StoreId, limits, marks::mutant};

use super::{hot::keeps_traffic_balanced, plan, sample_regions};
use crate::{
    RegionInfo, StoreState,
    cluster::StoreRole,
    schedule::{
        checker::merge,
        filter::Readiness,
        operator::{Change, Class, Plan},
        view::ClusterView,
    },
    stores::Liveness,
};

/// Returns a peer move that improves the balance, if one is found among the sampled regions.
pub(crate) fn balance(view: &ClusterView<'_>, rng: &mut Rng) -> Option<Plan> {
    let is_eligible = |store: &StoreId| {
        view.health.state(*store) == Some(StoreState::Up)
            && view.health.liveness(*store) != Liveness::Down
    };
    let mut sources: Vec<StoreId> = view.stores().filter(is_eligible).collect();
    if sources.len() < 2 || view.history.is_spreading_disk_reads(view.health.now) {
        return None;
    }

    sources.sort_by_cached_key(|&store| Reverse(view.fill(store, 0)));
    let smallest = margin(limits::REGION_WEIGHT_MIN.cast_signed());
    let fill_min = view.targets().map(|store| view.fill(store, smallest)).min()?;
    // Skip a source whose load is too close to the minimum for even the smallest region.
    sources.retain(|&source| {
        view.fill(source, -smallest) > fill_min && view.filter_peer_source(source).is_none()
    });

    // The replicas of a leaving or slow store will fill the empty stores.
    if view.stores().any(|store| view.is_emptying(store)) {
        sources.retain(|&source| view.load(source).weight > view.share(source));
    }

    let roles = [StoreRole::Pending, StoreRole::Learner, StoreRole::Follower, StoreRole::Leader];
    view.budget.search(sources.len() * roles.len(), |index| {
        let from = sources[index / roles.len()];
        sample_regions(view, from, roles[index % roles.len()], rng).into_iter().find_map(|id| {
            let region = view.regions.get(id)?;
            let to = target(view, region, from)?;
            Some(plan(region, "balance-region", Change::Replace { from, to }))
        })
    })
}

/// Returns the weight that a source must be able to give to a target, and still be fuller.
fn margin(weight: i64) -> i64 {
    if mutant!("balance_without_tolerance") { 0 } else { weight }
}

/// Returns the store that the region's peer on `source` should move to, if any.
fn target(view: &ClusterView<'_>, region: &RegionInfo, source: StoreId) -> Option<StoreId> {
    let fit = view.fit(region);
    let may_move = view.is_stable(region, &fit, source)
        && fit.role(source).is_some()
        && view.is_balanceable(region)
        && !view.has_operator(region.region.id)
        && !is_leader_at_snapshot_limit(view, region)
        // Traffic moves before cold data, which would compete for the same disks.
        && region.leader.is_some_and(|leader| view.load(leader.store_id).hot_moves == 0)
        && !is_awaiting_merge(view, region);
    if !may_move {
        return None;
    }

    // If traffic rules out the least loaded store, try the next. Otherwise that move would wait
    // until the least loaded store happens to miss its heartbeats.
    let margin = margin(region.weight());
    let remaining = view.fill(source, -margin);
    let mut targets = (view.candidates().iter().copied())
        .take_while(|&(to, _)| view.fill(to, 0) < remaining)
        .filter(|&(to, readiness)| {
            readiness <= Readiness::Soon
                && view.fill(to, margin) < remaining
                && view.can_replace(region, &fit, source, to)
                && view.has_spare_room(to, region)
                && keeps_traffic_balanced(view, region, &Change::Replace { from: source, to })
        })
        .peekable();

    let midpoint = view.fill(targets.peek()?.0, 0).midpoint(remaining);
    let mut targets = targets.take_while(|&(to, _)| view.fill(to, 0) <= midpoint);
    let is_ready = |to, readiness| readiness == Readiness::Now && view.load(to).hot_moves == 0;
    targets.find(|&(to, readiness)| is_ready(to, readiness)).map(|(to, _)| to)
}

/// Returns whether the region is probably waiting for a merge slot. Moving such a region would be
/// wasted work, and would use up the per-store limits that the merges need.
fn is_awaiting_merge(view: &ClusterView<'_>, region: &RegionInfo) -> bool {
    merge::is_enabled(view)
        && merge::is_small(view, region)
        && !view.operators.has_capacity_for(Class::Merge, view.config)
}

/// Returns whether the leader's store is already sending `max_snapshot_count` snapshots. That store
/// would also have to send a snapshot to the new peer.
pub(super) fn is_leader_at_snapshot_limit(view: &ClusterView<'_>, region: &RegionInfo) -> bool {
    let Some(leader) = region.leader else { return true };
    let stats = view.foreign_stats(leader.store_id);
    stats.is_some_and(|stats| stats.sending_snapshots >= view.config.max_snapshot_count)
}
