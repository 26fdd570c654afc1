//! The hot-region balancer, which spreads traffic across stores. It transfers the leaders of
//! read-hot regions and moves the peers of write-hot regions.
//!
//! Balancing starts if the heat of two stores differs by more than twice the heat of a region.
//! Every move narrows the gap between its two stores, so no region is moved back. The leader and
//! region balancers never widen such a gap ([`keeps_traffic_balanced`]), so they do not undo moves
//! either.
//!
//! A store is compared only with the stores that could take the region's traffic. Each pool of
//! stores that placement rules form is thus balanced by itself.

use std::{cmp::Reverse, collections::BTreeMap};

use types::{RegionId, StoreId, marks::mutant};

use super::region::is_leader_at_snapshot_limit;
use crate::{
    Direction, FilterReason, RegionInfo,
    cluster::HOT,
    schedule::{
        operator::{Cause, Change, Plan, Priority, next_leader},
        view::ClusterView,
    },
};

/// The number of consecutive hot measurements before a region is moved. A short burst is not worth
/// a move, and the first measurement includes the time before the traffic began.
const DEGREE_MIN: u32 = 2;

/// A gap of up to one in this many parts of the source's heat may be measurement noise.
const NOISE_SHARE: i64 = 5;

/// The number of candidates that are sorted at a time. A step can try only a few hundred.
const SORT_BATCH: usize = 256;

/// A hot peer that may be worth moving. The hottest stores sort first, and within a store the
/// hottest regions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    load: Reverse<i64>,
    heat: Reverse<i64>,
    /// Among equals, the leader moves first, because it has the most work with each write.
    is_follower: bool,
    source: StoreId,
    region: RegionId,
}

/// Returns a move that improves the balance of traffic, if one is found. The search resumes in the
/// next step, so candidates that cannot move do not hide the others.
pub(crate) fn balance(view: &ClusterView<'_>) -> Option<Plan> {
    let mut moves = Vec::new();
    for direction in [Direction::Write, Direction::Read] {
        moves.extend(candidates(view, direction).into_iter().map(|peer| (direction, peer)));
    }
    view.budget.charge(2 * moves.len().min(2 * SORT_BATCH));

    // Writes come first, because a peer move may also move the leader and its reads.
    let order = |&(direction, peer): &(Direction, Candidate)| (direction == Direction::Read, peer);
    let mut sorted_end = 0;
    view.budget.search(moves.len(), |index| {
        if index >= sorted_end {
            sorted_end = moves.len().min(index + SORT_BATCH);
            moves.select_nth_unstable_by_key(sorted_end - 1, order);
            moves[..sorted_end].select_nth_unstable_by_key(index, order);
            moves[index..sorted_end].sort_unstable_by_key(order);
        }

        // Looking up the region misses the CPU caches.
        view.budget.charge(8);
        let (direction, peer) = moves[index];
        plan_move(view, peer.region, peer.source, direction)
    })
}

/// Returns a plan that takes a region's traffic in one direction off store `source`, if possible.
fn plan_move(
    view: &ClusterView<'_>,
    id: RegionId,
    source: StoreId,
    direction: Direction,
) -> Option<Plan> {
    let region = view.regions.get(id)?;
    if !view.is_balanceable(region)
        || !view.is_stable(region, &view.fit(region), StoreId::default())
    {
        return None;
    }

    let (desc, change) = match direction {
        Direction::Read => ("transfer-hot-read-leader", transfer(view, region, source)?),
        Direction::Write => ("move-hot-write-peer", move_peer(view, region, source)?),
    };
    Some(Plan { region: id, desc, cause: Cause::Hot, priority: Priority::Normal, change })
}

/// Returns whether another balancer may make a change without working against this balancer.
pub(super) fn keeps_traffic_balanced(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    change: &Change,
) -> bool {
    if view.config.hot_region_schedule_limit == 0 {
        return true;
    }
    if view.history.is_resting(region.region.id, view.health.now) {
        return false;
    }

    let heat = view.meters.heat(region.region.id);
    let is_harmless = |direction: Direction, from: StoreId, to: StoreId| {
        // If the gap equalled the region's heat, the move would only swap the loads. The margin
        // keeps noise from deciding that case.
        let gap = load(view, from, direction) - load(view, to, direction);
        heat.of(direction) < HOT
            || gap >= heat.of(direction) / 4 * 5
            || mutant!("balancers_ignore_traffic")
    };

    match *change {
        Change::TransferLeader { to } => {
            region.leader.is_none_or(|from| is_harmless(Direction::Read, from.store_id, to))
        }
        Change::Replace { from, to } => {
            let next_leader = || next_leader(view, region, from, to).unwrap_or(to);
            is_harmless(Direction::Write, from, to)
                && (!region.is_led_by(from) || is_harmless(Direction::Read, from, next_leader()))
        }
        _ => true,
    }
}

/// Returns the hot peers that may be worth moving, in no particular order.
fn candidates(view: &ClusterView<'_>, direction: Direction) -> Vec<Candidate> {
    let load = |store| load(view, store, direction);
    // A store whose leaders are evicted can still take the writes of a follower.
    let targets = view.stores().filter(|&store| match view.filter_leader_target(store) {
        None => true,
        Some(reason) => reason == FilterReason::Evicted && direction == Direction::Write,
    });
    let targets: BTreeMap<StoreId, i64> = targets.map(|store| (store, load(store))).collect();
    let Some(&coldest) = targets.values().min() else { return Vec::new() };

    // Skip the scan if no store could shed even a barely hot region.
    if !view.stores().any(|store| is_worth_moving(view, HOT, load(store), coldest)) {
        return Vec::new();
    }

    // A leader can move to the region's other stores, and a peer to the stores that the rules allow.
    let mut coldest_by_policy = BTreeMap::new();
    let mut coldest_allowed = |id: RegionId, stores: &[StoreId]| {
        if direction == Direction::Read {
            return stores.iter().filter_map(|store| targets.get(store).copied()).min();
        }
        let policy = view.policy(view.regions.get(id)?);
        let is_allowed = |store| policy.rules_of(store).is_some_and(|rules| rules != 0);
        *coldest_by_policy.entry(policy.id).or_insert_with(|| {
            targets.iter().filter(|(store, _)| is_allowed(**store)).map(|(_, load)| *load).min()
        })
    };

    let mut candidates = Vec::new();
    for (region, meter) in view.meters.hot(direction) {
        let may_move = meter.degree(direction) >= DEGREE_MIN
            && !view.has_operator(region)
            && !view.history.is_resting(region, view.health.now);
        if !may_move {
            continue;
        }
        let Some(target) = coldest_allowed(region, meter.stores(Direction::Write)) else {
            continue;
        };

        let heat = meter.heat.of(direction);
        for &source in meter.stores(direction) {
            if is_worth_moving(view, heat, load(source), target) {
                let load = Reverse(load(source));
                let is_follower = !meter.stores(Direction::Read).contains(&source);
                candidates.push(Candidate {
                    load,
                    heat: Reverse(heat),
                    is_follower,
                    source,
                    region,
                });
            }
        }
    }
    candidates
}

fn transfer(view: &ClusterView<'_>, region: &RegionInfo, source: StoreId) -> Option<Change> {
    let targets = region.voter_stores().filter(|&store| {
        store != source
            && view.filter_leader_target(store).is_none()
            && view.may_lead(region, store)
    });
    let to = coldest_target(view, region, source, targets, Direction::Read)?;
    region.is_led_by(source).then_some(Change::TransferLeader { to })
}

fn move_peer(view: &ClusterView<'_>, region: &RegionInfo, source: StoreId) -> Option<Change> {
    if view.filter_peer_source(source).is_some() || is_leader_at_snapshot_limit(view, region) {
        return None;
    }

    let fit = view.fit(region);
    fit.role(source)?;
    let targets = view.targets().filter(|&to| {
        view.has_spare_room(to, region) && view.can_replace(region, &fit, source, to)
    });
    let to = coldest_target(view, region, source, targets, Direction::Write)?;
    Some(Change::Replace { from: source, to })
}

/// Returns the coldest of `targets`, if moving the region there from `source` is worth it.
fn coldest_target(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    source: StoreId,
    targets: impl Iterator<Item = StoreId>,
    direction: Direction,
) -> Option<StoreId> {
    let load = |store| load(view, store, direction);
    let target = targets.min_by_key(|&store| load(store))?;
    let heat = view.meters.heat(region.region.id).of(direction);
    is_worth_moving(view, heat, load(source), load(target)).then_some(target)
}

fn is_worth_moving(view: &ClusterView<'_>, heat: i64, source: i64, target: i64) -> bool {
    let gap = source - target;
    if mutant!("hot_balance_without_tolerance") {
        return gap > 0;
    }

    let gap_min = (2 * heat).max(source / NOISE_SHARE);
    // Once regions are moving, also close the gaps that are just below the threshold. Noise would
    // push those gaps over the threshold one by one, long after the load has changed.
    let is_settling = view.history.is_settling(view.health.now);
    let threshold = if is_settling { gap_min / 4 * 3 } else { gap_min };
    gap > threshold
}

fn load(view: &ClusterView<'_>, store: StoreId, direction: Direction) -> i64 {
    view.load(store).heat.of(direction)
}
