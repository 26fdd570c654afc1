//! The region balancer, which moves peers from heavily loaded stores to lightly loaded ones. It
//! follows the rules of the TinyKV course:
//!
//! 1. Only stores that are in state `Up` and not down are considered. At least two are required.
//! 2. Source stores are tried in descending order of total region size.
//! 3. On the source, pending peers are tried first, then followers, then leaders.
//! 4. The region must be fully replicated, and all peers other than the one being moved must be
//!    healthy.
//! 5. The target is the least loaded store that has no peer of the region and does not reduce its
//!    isolation.
//! 6. The stores must differ by more than twice the region's size. The source then remains larger
//!    than the target, so the peer is never moved back.

use std::cmp::Reverse;

use runtime::Rng;
use types::{StoreId, limits, marks::mutant};

use super::{draw, plan};
use crate::{
    cluster::{Liveness, Part, Picture, RegionInfo, StoreState},
    operator::{Change, Plan},
};

/// Returns a peer move that improves the balance, if one is found among the sampled regions.
pub(crate) fn balance(picture: &Picture<'_>, rng: &mut Rng) -> Option<Plan> {
    let weight = |store: StoreId| picture.load(store).weight;
    let takes_part = |store: &StoreId| {
        picture.health.state(*store) == Some(StoreState::Up)
            && picture.health.liveness(*store) != Liveness::Down
    };
    let mut sources: Vec<StoreId> = picture.stores().filter(takes_part).collect();
    if sources.len() < 2 {
        return None;
    }
    sources.sort_by_key(|&store| Reverse(weight(store)));
    let lightest = weight(*picture.targets().first()?);
    for source in sources {
        // The gap is too small to move even the smallest region, and the remaining sources are
        // smaller still.
        if weight(source) - lightest <= least_difference(limits::REGION_WEIGHT_MIN.cast_signed()) {
            return None;
        }
        if picture.refuses_removal(source).is_some() {
            continue;
        }
        for part in [Part::Pending, Part::Follower, Part::Leader] {
            for id in draw(picture, source, part, rng) {
                let Some(region) = picture.regions.get(id) else { continue };
                if let Some(to) = target(picture, region, source) {
                    let change = Change::Replace { from: source, to };
                    return Some(plan(region, "balance-region", change));
                }
            }
        }
    }
    None
}

/// Returns the difference in store weights that must be exceeded to move a region of the given
/// weight.
fn least_difference(weight: i64) -> i64 {
    if mutant!("balance_without_tolerance") { 0 } else { 2 * weight }
}

/// Returns the store that the region's peer on `source` should move to, if any.
fn target(picture: &Picture<'_>, region: &RegionInfo, source: StoreId) -> Option<StoreId> {
    let target = picture.lightest_target(region, source)?;
    let difference = picture.load(source).weight - picture.load(target).weight;
    let may_move = least_difference(region.weight()) < difference
        && picture.is_settled(region, source)
        && picture.is_workable(region)
        && !picture.has_operator(region.region.id)
        && !snapshots_wait(picture, region);
    may_move.then_some(target)
}

/// Returns whether the leader's store, which would send the new peer's snapshot, is at its snapshot
/// limit.
fn snapshots_wait(picture: &Picture<'_>, region: &RegionInfo) -> bool {
    let Some(leader) = region.leader else { return true };
    let stats = picture.health.store(leader.store_id).and_then(|known| known.stats.as_ref());
    stats.is_some_and(|stats| picture.config.max_snapshot_count <= stats.sending_snapshots)
}
