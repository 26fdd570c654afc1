//! The hot-region balancer, which spreads traffic across stores.
//!
//! It balances three [`Kind`]s of load. Regions with the most heat per byte move first, so that a
//! new store takes over its share of the load long before it has its share of the data.
//!
//! Balancing starts if the heat of two stores differs by more than twice the heat of a region.
//! Every move narrows the gap between its two stores, so no region is moved back. The leader and
//! region balancers never widen such a gap ([`keeps_traffic_balanced`]), so they do not undo moves
//! either.
//!
//! A store is compared only with the stores that could take the region's traffic. Each pool of
//! stores that placement rules form is thus balanced by itself.

use std::{cmp::Reverse, collections::BTreeMap};

use runtime::Rng;
use types::{RegionId, StoreId, marks::mutant};

use super::region::is_leader_at_snapshot_limit;
use crate::{
    Direction, FilterReason, RegionInfo,
    cluster::{HOT, Heat, WARM},
    schedule::{
        filter::Readiness,
        operator::{Cause, Change, Plan, Priority, next_leader},
        view::ClusterView,
    },
};

/// The number of consecutive hot measurements before a region is moved. A short burst is not worth
/// a move, and the first measurement includes the time before the traffic began.
const DEGREE_MIN: u32 = 2;

/// The heat from which a store is busy. Only such a store moves replicas for its reads, leaders for
/// its writes, and regions that are merely warm.
const BUSY: i64 = 8 * HOT;

/// The number of candidates that are sorted at a time. A step can try only a few hundred.
const SORT_BATCH: usize = 256;

/// The number of active regions that one search checks for warm ones.
const WARM_SAMPLE: usize = 512;

/// A load that is balanced by itself. Writes come first, because a peer move may also move the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// The writes of all peers. They move with a replica.
    Write,
    /// The reads of leaders. They move with the leadership, if necessary to a new replica.
    Read,
    /// The writes of leaders, which cost several times the CPU time of a follower's. They move with
    /// the leadership.
    Lead,
}

/// A hot peer that may be worth moving. The hottest stores sort first, and within a store the
/// regions with the most heat per byte.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    kind: Kind,
    load: Reverse<i64>,
    density: Reverse<i64>,
    /// Among equals, the leader moves first, because it has the most work with each write.
    is_follower: bool,
    source: StoreId,
    region: RegionId,
}

impl Kind {
    fn of(self, heat: Heat) -> i64 {
        match self {
            Kind::Write => heat.write,
            Kind::Read => heat.read,
            Kind::Lead => heat.led,
        }
    }

    fn load(self, view: &ClusterView<'_>, store: StoreId) -> i64 {
        self.of(view.load(store).heat)
    }

    /// Returns the largest gap to a store with this load that is left alone. A fifth may be noise.
    /// Leaders tolerate more, because their transfer does not relieve a disk.
    fn tolerance(self, load: i64) -> i64 {
        if self == Kind::Lead { load / 2 } else { load / 5 }
    }
}

/// Returns a move that improves the balance of traffic, if one is found. The search resumes in the
/// next step, so candidates that cannot move do not hide the others.
pub(crate) fn balance(view: &ClusterView<'_>, rng: &mut Rng) -> Option<Plan> {
    let mut moves = Vec::new();
    for kind in [Kind::Write, Kind::Read, Kind::Lead] {
        add_candidates(view, kind, rng, &mut moves);
    }
    view.budget.charge(2 * moves.len().min(2 * SORT_BATCH));

    let mut sorted_end = 0;
    view.budget.search(moves.len(), |index| {
        if index >= sorted_end {
            sorted_end = moves.len().min(index + SORT_BATCH);
            moves.select_nth_unstable(sorted_end - 1);
            moves[..sorted_end].select_nth_unstable(index);
            moves[index..sorted_end].sort_unstable();
        }

        // Looking up the region misses the CPU caches.
        view.budget.charge(8);
        plan_move(view, moves[index])
    })
}

/// Returns a plan that takes a candidate's traffic off its store, if possible.
fn plan_move(view: &ClusterView<'_>, candidate: Candidate) -> Option<Plan> {
    let Candidate { kind, source, region: id, .. } = candidate;
    let region = view.regions.get(id)?;
    if !view.is_balanceable(region)
        || !view.is_stable(region, &view.fit(region), StoreId::default())
        || (kind != Kind::Write && !region.is_led_by(source))
    {
        return None;
    }

    let (desc, change) = match kind {
        Kind::Write => ("move-hot-write-peer", move_peer(view, region, source)?),
        Kind::Read => match transfer(view, region, source, kind) {
            Some(change) => ("transfer-hot-read-leader", change),
            None => ("move-hot-read-leader", move_leader(view, region, source)?),
        },
        Kind::Lead => ("transfer-hot-write-leader", transfer(view, region, source, kind)?),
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

    let Some(leader) = region.leader.map(|leader| leader.store_id) else { return true };
    let may_lead = |to| {
        let is_harmless = |kind| is_harmless(view, region, kind, leader, to);
        to == leader || (is_harmless(Kind::Read) && is_harmless(Kind::Lead))
    };
    match *change {
        Change::TransferLeader { to } => may_lead(to),
        Change::Replace { from, to } => {
            let next = if from == leader {
                next_leader(view, region, from, to).unwrap_or(to)
            } else {
                leader
            };
            if !is_harmless(view, region, Kind::Write, from, to) || !may_lead(next) {
                return false;
            }
            if !view.policy(region).prefers_leaders() {
                return true;
            }

            // The rules may prefer another leader once the peer has moved.
            let preferred = view.fit(region).moved(from, to).preferred_leaders();
            preferred.contains(&next) || preferred.into_iter().all(may_lead)
        }
        _ => true,
    }
}

/// Returns whether a region's load of one kind may move between two stores for another reason.
fn is_harmless(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    kind: Kind,
    from: StoreId,
    to: StoreId,
) -> bool {
    let heat = kind.of(view.meters.heat(region.region.id));
    if heat < (if kind == Kind::Read { WARM } else { HOT }) {
        return true;
    }
    if view.history.is_resting(region.region.id, view.health.now) {
        return false;
    }

    // If the gap equalled the region's heat, the move would only swap the loads. The margin keeps
    // noise from deciding that case.
    let gap = kind.load(view, from) - kind.load(view, to);
    let narrows_gap = gap >= heat / 4 * 5 || mutant!("balancers_ignore_traffic");

    // A load that only busy stores balance may also open a small gap.
    let after = kind.load(view, to) + heat;
    let is_tolerated = after < BUSY || 2 * heat - gap <= kind.tolerance(after) / 2;
    narrows_gap || (is_tolerated && (kind == Kind::Lead || heat < HOT))
}

/// Adds the hot peers that may be worth moving to `candidates`, in no particular order.
fn add_candidates(
    view: &ClusterView<'_>,
    kind: Kind,
    rng: &mut Rng,
    candidates: &mut Vec<Candidate>,
) {
    let load = |store| kind.load(view, store);
    // A store whose leaders are evicted can still take the writes of a follower.
    let targets = view.stores().filter(|&store| match view.filter_leader_target(store) {
        None => has_slot(view, store),
        Some(FilterReason::Evicted) => kind == Kind::Write && has_slot(view, store),
        Some(_) => false,
    });
    let targets: BTreeMap<StoreId, i64> = targets.map(|store| (store, load(store))).collect();
    let Some(&coldest) = targets.values().min() else { return };

    // Skip the scan if no store could shed even a barely hot region.
    if !view.stores().any(|store| is_worth_moving(view, kind, HOT, load(store), coldest)) {
        return;
    }

    // A leader can move to the region's other stores, and a peer to the stores that the rules allow.
    let coldest_peer = |stores: &[StoreId]| stores.iter().filter_map(|it| targets.get(it)).min();
    let mut coldest_by_policy = BTreeMap::new();
    let mut coldest_allowed = |id: RegionId| {
        let policy = view.policy(view.regions.get(id)?);
        let is_allowed = |store| policy.rules_of(store).is_some_and(|rules| rules != 0);
        *coldest_by_policy.entry(policy.id).or_insert_with(|| {
            targets.iter().filter(|(store, _)| is_allowed(**store)).map(|(_, load)| load).min()
        })
    };

    let direction = if kind == Kind::Read { Direction::Read } else { Direction::Write };
    let warm = (kind == Kind::Read).then(|| view.meters.warm(rng.u64(), WARM_SAMPLE));
    for (region, meter) in view.meters.hot(direction).chain(warm.into_iter().flatten()) {
        let &[leader] = meter.stores(Direction::Read) else { continue };
        let heat = kind.of(meter.heat);
        let is_busy = load(leader) >= BUSY;
        let is_lasting = match meter.degree(direction) {
            degree @ 1.. if heat >= HOT => degree >= DEGREE_MIN,
            _ => kind == Kind::Read && is_busy && meter.warm_degree >= DEGREE_MIN,
        };
        let may_move = is_lasting
            && has_slot(view, leader)
            && !view.has_operator(region)
            && !view.history.is_resting(region, view.health.now);
        if !may_move {
            continue;
        }

        let peers = meter.stores(Direction::Write);
        let (sources, target) = match kind {
            Kind::Write => (peers, coldest_allowed(region)),
            Kind::Read if is_busy => (&[leader][..], coldest_allowed(region)),
            Kind::Lead if !is_busy => continue,
            Kind::Read | Kind::Lead => (&[leader][..], coldest_peer(peers)),
        };
        let Some(&target) = target else { continue };

        // The heat is at most 2^37, and the weight at least 2^20.
        let density = (heat << 24) / meter.weight.max(1);
        let density = Reverse(if mutant!("cold_regions_move_first") { -density } else { density });
        for &source in sources {
            if is_worth_moving(view, kind, heat, load(source), target) {
                let load = Reverse(load(source));
                let is_follower = source != leader;
                candidates.push(Candidate { kind, load, density, is_follower, source, region });
            }
        }
    }
}

/// Plans to transfer the leadership to the coldest of the region's voters.
fn transfer(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    source: StoreId,
    kind: Kind,
) -> Option<Change> {
    let targets = region.voter_stores().filter(|&to| {
        to != source
            && view.filter_leader_target(to).is_none()
            && view.may_lead(region, to)
            && (kind == Kind::Read || is_harmless(view, region, Kind::Read, source, to))
    });
    let targets = targets.map(|to| (to, Readiness::Now));
    let to = coldest_target(view, region, source, targets, kind)?;
    Some(Change::TransferLeader { to })
}

/// Plans to move the peer on `source` to the store with the fewest writes.
fn move_peer(view: &ClusterView<'_>, region: &RegionInfo, source: StoreId) -> Option<Change> {
    let targets = peer_targets(view, region, source)?;
    let to = coldest_target(view, region, source, targets, Kind::Write)?;
    Some(Change::Replace { from: source, to })
}

/// Plans to replace a voter by one on the store with the fewest reads, which then leads.
fn move_leader(view: &ClusterView<'_>, region: &RegionInfo, leader: StoreId) -> Option<Change> {
    if Kind::Read.load(view, leader) < BUSY {
        return None;
    }

    // If the leader's own peer left, the leadership would have to move twice.
    let mut voters: Vec<StoreId> = region.voter_stores().collect();
    voters.sort_by_key(|&store| (store == leader, Reverse(view.fill(store, 0))));

    let fit = view.fit(region);
    let (index, to) = voters.iter().enumerate().find_map(|(index, &from)| {
        let targets = peer_targets(view, region, from)?.filter(|&(to, _)| {
            let is_preferred = || fit.moved(from, to).preferred_leaders().contains(&to);
            view.filter_leader_target(to).is_none()
                && (!fit.policy.prefers_leaders() || is_preferred())
                && is_harmless(view, region, Kind::Write, from, to)
        });
        Some((index, coldest_target(view, region, leader, targets, Kind::Read)?))
    })?;

    voters[index] = to;
    let learners = region.learner_stores().collect();
    Some(Change::Relocate { stores: voters, learners, leader: Some(to) })
}

/// Returns the stores that can take the region's peer from `source`, now or soon.
fn peer_targets(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    source: StoreId,
) -> Option<impl Iterator<Item = (StoreId, Readiness)>> {
    if view.filter_peer_source(source).is_some() || is_leader_at_snapshot_limit(view, region) {
        return None;
    }

    let fit = view.fit(region);
    fit.role(source)?;
    Some(view.candidates().iter().copied().filter(move |&(to, readiness)| {
        readiness <= Readiness::Soon
            && view.has_spare_room(to, region)
            && view.can_replace(region, &fit, source, to)
    }))
}

/// Returns the coldest of `targets`, if moving the region there from `source` is worth it. While
/// that store is at a limit, only a store that is nearly as cold takes its place.
fn coldest_target(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    source: StoreId,
    targets: impl Iterator<Item = (StoreId, Readiness)>,
    kind: Kind,
) -> Option<StoreId> {
    let load = |store| kind.load(view, store);
    let mut targets: Vec<_> = targets.collect();
    targets.sort_by_cached_key(|&(store, _)| load(store));
    let midpoint = load(targets.first()?.0).midpoint(load(source));

    let is_ready = |&&(to, readiness): &&_| readiness == Readiness::Now && has_slot(view, to);
    let &(to, _) = targets.iter().find(is_ready)?;
    let heat = kind.of(view.meters.heat(region.region.id));
    (load(to) <= midpoint && is_worth_moving(view, kind, heat, load(source), load(to)))
        .then_some(to)
}

fn has_slot(view: &ClusterView<'_>, store: StoreId) -> bool {
    view.load(store).hot_moves < view.config.hot_region_schedule_limit
}

fn is_worth_moving(
    view: &ClusterView<'_>,
    kind: Kind,
    heat: i64,
    source: i64,
    target: i64,
) -> bool {
    let gap = source - target;
    if mutant!("hot_balance_without_tolerance") {
        return gap > 0;
    }

    let gap_min = (2 * heat.max(HOT)).max(kind.tolerance(source));
    // Once regions are moving, also close the gaps that are just below the threshold. Noise would
    // push those gaps over the threshold one by one, long after the load has changed.
    let is_settling = view.history.is_settling(view.health.now);
    let threshold = if is_settling { gap_min / 4 * 3 } else { gap_min };
    gap > threshold
}
