//! The merge checker, which merges a small region into one of its neighbours.
//!
//! The small region's peers move to the neighbour's stores, and the stores then join the two
//! ranges. The checker avoids merges that a store or an administrator would undo. It leaves
//! recently split regions, hot spots and ranges with a `deny` label alone. It also keeps the
//! boundaries of placement rules, and stays below the stores' split thresholds.

use std::time::Duration;

use types::{ApiMode, StoreId, key, marks::mutant};

use crate::{
    Direction, RegionInfo, SplitThresholds,
    schedule::{
        operator::{Cause, Change, Plan, Priority, can_relocate_safely, peer_moves},
        view::ClusterView,
    },
};

/// The boundaries of the initial regions in API mode v2, before encoding. Clients rely on them,
/// because they treat the end of a region as the end of the requested range.
const V2_BARRIERS: [&[u8]; 4] = [b"r\0\0\0", b"r\0\0\x01", b"x\0\0\0", b"x\0\0\x01"];

/// How long a region is left alone after a merge failed.
const FAILED_MERGE_REST: Duration = Duration::from_secs(60);

/// A hot region is a hot spot if it has at least one in this many parts of the cluster's traffic.
/// Being hot is not enough, because an evenly spread load makes every region hot once there are few
/// enough of them.
const HOT_SPOT_SHARE: i64 = 4;

/// Returns whether regions must not be merged across a region boundary.
pub fn is_merge_barrier(api_mode: ApiMode, boundary: &[u8]) -> bool {
    api_mode == ApiMode::V2 && V2_BARRIERS.iter().any(|barrier| key::encode(barrier) == boundary)
}

/// Returns whether the scheduler may merge regions by itself.
pub(crate) fn is_enabled(view: &ClusterView<'_>) -> bool {
    // The history of splits is lost when the scheduler restarts or the leader changes.
    let since_start = view.health.now.saturating_sub(view.started_at);
    view.config.max_merge_region_size > 0
        && view.config.merge_schedule_limit > 0
        && since_start >= view.config.split_merge_interval
}

/// Returns whether the region is known to be small enough to be merged into a neighbour.
pub(crate) fn is_small(view: &ClusterView<'_>, region: &RegionInfo) -> bool {
    is_measured(region)
        && region.approximate_size <= view.config.max_merge_region_size
        && region.approximate_keys <= view.config.merge_keys_max()
}

/// Returns a plan that merges the region into a neighbour, if the region should be merged.
pub(crate) fn check(
    view: &ClusterView<'_>,
    api_mode: ApiMode,
    source: &RegionInfo,
) -> Option<Plan> {
    if !is_small(view, source) || !is_mergeable(view, source) {
        return None;
    }

    let range = &source.region.range;
    let left = view.regions.find_previous(&range.start).map(|left| (left, &range.start));
    let right = view.regions.find(&range.end).filter(|_| !range.end.is_empty());
    let neighbours = left.into_iter().chain(right.map(|right| (right, &range.end)));

    // Prefer the smaller neighbour, and then the one that needs fewer peer moves.
    let candidates = neighbours.filter_map(|(target, boundary)| {
        let moves = peer_moves(source, target)?;
        let is_candidate = can_remove_boundary(view, api_mode, boundary)
            && can_merge_into(view, source, target, &moves);
        is_candidate.then_some((target.weight(), moves.len(), target.region.id))
    });
    let (_, _, target) = candidates.min()?;

    let cause = Cause::Merge;
    let priority = Priority::Normal;
    let change = Change::Merge { target };
    Some(Plan { region: source.region.id, desc: "merge-region", cause, priority, change })
}

/// Returns whether neither the API mode nor a placement rule needs a region boundary.
fn can_remove_boundary(view: &ClusterView<'_>, api_mode: ApiMode, boundary: &[u8]) -> bool {
    !is_merge_barrier(api_mode, boundary) && !view.policies.overrides.is_boundary(boundary)
}

/// Returns whether `source` may be merged into `target` after the given peer moves.
fn can_merge_into(
    view: &ClusterView<'_>,
    source: &RegionInfo,
    target: &RegionInfo,
    moves: &[(StoreId, StoreId)],
) -> bool {
    // If the neighbour is smaller and has to move, its own check plans the merge with less copying.
    let is_cheaper_reversed = !moves.is_empty()
        && target.weight() < source.weight()
        && is_small(view, target)
        && is_placed_as_well(view, source, target);
    let can_move = |&(from, to): &(StoreId, StoreId)| {
        view.filter_peer_source(from).is_none()
            && view.filter_peer_target(to).is_none()
            && view.has_spare_room(to, source)
    };

    !is_cheaper_reversed
        && is_mergeable(view, target)
        && (stays_merged(view, source, target) || mutant!("merges_ignore_the_split_size"))
        && moves.iter().all(can_move)
        && is_placed_as_well(view, target, source)
}

/// Returns whether `other` can move to the stores of `region` without breaking a rule or losing
/// isolation.
fn is_placed_as_well(view: &ClusterView<'_>, region: &RegionInfo, other: &RegionInfo) -> bool {
    let before = view.fit(other);
    let after = view.fit(region);
    let stores = region.region.peers.iter().map(|peer| peer.store_id);
    let mut new = stores.filter(|&store| other.region.peer_on(store).is_none());
    after.overlap <= before.overlap
        && new.all(|store| view.can_hold(other, store, &before, &after))
        && can_relocate_safely(view, other, &region.voter_stores().collect::<Vec<_>>())
}

fn is_measured(region: &RegionInfo) -> bool {
    region.approximate_size > 0
}

/// Returns whether the region may take part in a merge, in either role.
fn is_mergeable(view: &ClusterView<'_>, region: &RegionInfo) -> bool {
    let id = region.region.id;
    let is_within = |at: Duration, time: Duration| view.health.now.saturating_sub(at) < time;
    let was_split = view.history.split_at(id).is_some_and(|at| {
        is_within(at, view.config.split_merge_interval) && !mutant!("fresh_splits_are_merged")
    });

    is_measured(region)
        && !was_split
        && !view.labels.denies_merge(&region.region.range)
        && !view.has_operator(id)
        && !view.operators.merge_failed_at(id).is_some_and(|at| is_within(at, FAILED_MERGE_REST))
        && view.is_schedulable(region)
        && view.is_stable(region, &view.fit(region), StoreId::default())
        && region.region.peers.iter().all(|peer| view.health.is_healthy(region, peer))
        && region.region.peers.iter().all(|peer| view.health.is_serving(peer.store_id))
        && !region.region.peers.iter().any(|peer| view.health.is_impaired(peer.store_id))
        && !is_hot_spot(view, region)
}

fn is_hot_spot(view: &ClusterView<'_>, region: &RegionInfo) -> bool {
    let traffic = view.meters.traffic(region.region.id);
    let heat = traffic.heat();
    let total = view.meters.cluster_heat();
    Direction::ALL.into_iter().any(|direction| {
        traffic.is_hot(direction) && HOT_SPOT_SHARE * heat.of(direction) >= total.of(direction)
    })
}

/// Returns whether the merged region would be clearly below the split thresholds of its stores.
fn stays_merged(view: &ClusterView<'_>, source: &RegionInfo, target: &RegionInfo) -> bool {
    let size = source.approximate_size.saturating_add(target.approximate_size);
    let keys = source.approximate_keys.saturating_add(target.approximate_keys);
    // An empty region adds nothing, so even a full neighbour can absorb it.
    let is_empty = source.approximate_size <= 1 && source.approximate_keys == 0;
    let traffic = view.meters.traffic(source.region.id).plus(view.meters.traffic(target.region.id));

    let is_below = |rate: f64, threshold: u64| threshold == 0 || 2.0 * rate < threshold as f64;
    let fits = |thresholds: SplitThresholds| {
        (is_empty || (size <= thresholds.size && keys <= thresholds.keys))
            && is_below(traffic.read.queries + traffic.write.queries, thresholds.queries_per_second)
            && is_below(traffic.read.bytes + traffic.write.bytes, thresholds.bytes_per_second)
    };

    target.region.peers.iter().all(|peer| {
        let reported = view.health.store(peer.store_id).and_then(|known| known.split_thresholds);
        fits(reported.unwrap_or(view.config.split_thresholds))
    })
}
