//! The leader balancer, which transfers leaders from stores with many leaders to stores with few.
//! It follows the rules of PingCAP's TinyKV course:
//!
//! 1. Any store with a recent heartbeat can be a source. A target must also be in state `Up`, and
//!    must not be busy, full, sick or evicted.
//! 2. The balancer first tries to move a leader off the store with the most leaders, and then onto
//!    the store with the fewest. It then tries the store with the second most, the store with the
//!    second fewest, and so on.
//! 3. A region is eligible only if all of its voters are healthy.
//! 4. The leader counts must differ by at least twice the tolerance, so the source never ends up
//!    with fewer leaders than the target.
//!
//! In addition, a transfer must not work against a placement rule or the hot-region balancer. The
//! tolerance is 1 for a target that has just recovered, so that it gets its leaders back even in a
//! small cluster.

use std::cmp::Reverse;

use runtime::Rng;
use types::{PeerRole, StoreId, health::HARMFUL_FSYNC, marks::mutant};

use super::{hot::keeps_traffic_balanced, plan, sample_regions};
use crate::{
    RegionInfo,
    cluster::StoreRole,
    schedule::{
        operator::{Change, Plan},
        view::ClusterView,
    },
    stores::Liveness,
};

/// Returns a leader transfer that improves the balance, if one is found among the sampled regions.
pub(crate) fn balance(view: &ClusterView<'_>, rng: &mut Rng) -> Option<Plan> {
    let mut sources: Vec<StoreId> =
        view.stores().filter(|&store| can_be_source(view, store)).collect();
    let mut targets: Vec<StoreId> =
        view.stores().filter(|&store| view.filter_leader_target(store).is_none()).collect();
    view.budget.charge(sources.len() / 2);
    sources.sort_by_cached_key(|&store| (Reverse(view.load(store).leaders), store));
    targets.sort_by_cached_key(|&store| (view.load(store).leaders, store));

    let &first_source = sources.first()?;
    let most = view.load(first_source).leaders;
    if targets.iter().all(|&store| most - view.load(store).leaders < min_difference(view, store)) {
        return None;
    }

    view.budget.search(sources.len().max(targets.len()), |index| {
        let plan = sources.get(index).and_then(|&source| transfer_out(view, source, rng));
        plan.or_else(|| transfer_in(view, *targets.get(index)?, rng))
    })
}

fn can_be_source(view: &ClusterView<'_>, store: StoreId) -> bool {
    view.health.liveness(store) == Liveness::Serving
}

/// Returns the minimum difference in leader counts that justifies a transfer to `target`.
fn min_difference(view: &ClusterView<'_>, target: StoreId) -> i64 {
    if mutant!("balance_without_tolerance") {
        return 1;
    }
    if view.health.is_returning(target) {
        return 2;
    }
    i64::try_from(view.config.leader_tolerance.max(1)).unwrap_or(i64::MAX).saturating_mul(2)
}

fn transfer_out(view: &ClusterView<'_>, source: StoreId, rng: &mut Rng) -> Option<Plan> {
    sample_regions(view, source, StoreRole::Leader, rng).into_iter().find_map(|id| {
        let region = view.regions.get(id)?;
        let target = view.best_leader(region, source)?;
        transfer(view, region, source, target)
    })
}

fn transfer_in(view: &ClusterView<'_>, target: StoreId, rng: &mut Rng) -> Option<Plan> {
    sample_regions(view, target, StoreRole::Follower, rng).into_iter().find_map(|id| {
        let region = view.regions.get(id)?;
        let source = region.leader?.store_id;
        if !can_be_source(view, source) {
            return None;
        }
        transfer(view, region, source, target)
    })
}

fn transfer(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    source: StoreId,
    target: StoreId,
) -> Option<Plan> {
    let difference = view.load(source).leaders - view.load(target).leaders;
    if difference < min_difference(view, target) {
        return None;
    }

    let mut voters = region.region.peers.iter().filter(|peer| peer.role != PeerRole::Learner);
    let may_move = view.is_balanceable(region)
        && !region.is_joint()
        && voters.all(|peer| view.health.is_healthy(region, peer))
        && view.health.report(target).is_none_or(|it| it.disk_latency < HARMFUL_FSYNC)
        && !view.has_operator(region.region.id)
        && view.filter_leader_target(target).is_none()
        && view.may_lead(region, target);

    let change = Change::TransferLeader { to: target };
    (may_move && keeps_traffic_balanced(view, region, &change))
        .then(|| plan(region, "balance-leader", change))
}
