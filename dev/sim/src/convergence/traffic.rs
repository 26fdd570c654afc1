//! Traffic and scattering in the modelled cluster, and the checks that both end up spread out.

use std::{collections::BTreeMap, time::Duration};

use scheduler::{Direction, OperatorInfo, RegionInfo, Step, testing};
use types::{RegionId, StoreId};

use super::{
    cluster::{Cluster, MINUTE},
    group::Group,
    sickness::Sickness,
};
use crate::counts::count;

/// The indexes of the read rate and the write rate in [`Group::rates`].
const READ: usize = 0;
const WRITE: usize = 1;

/// The requests per second above which a region is certainly hot, in either direction.
const HOT_RATE: u64 = 150;

/// How long the balancers may leave a hot region alone after it was first moved.
const HOT_REST: Duration = Duration::from_secs(12 * 60 + 30);

impl Cluster {
    /// Makes a few adjacent regions read-hot or write-hot, and ends all other traffic of that kind.
    pub(super) fn heat_range(&mut self, first: RegionId) {
        count("hot_ranges");
        let direction = if self.rng.chance(0.5) { READ } else { WRITE };
        let start = self.groups[&first].info.region.range.start.clone();
        let mut groups: Vec<&mut Group> = self.groups.values_mut().collect();
        groups.sort_unstable_by_key(|group| group.info.region.range.start.clone());
        let mut remaining = self.rng.range(1..8);
        for group in groups {
            let is_hot = start <= group.info.region.range.start && remaining > 0;
            remaining -= u64::from(is_hot);
            group.rates[direction] = if is_hot { self.rng.range(200..1400) } else { 0 };
        }
    }

    /// Adds the traffic since the region's last heartbeat to `report`.
    pub(super) fn count_traffic(&mut self, report: &mut RegionInfo) {
        let group = self.groups.get_mut(&report.region.id).unwrap();
        let seconds = self.now.as_secs() - group.reported_at.as_secs();
        group.reported_at = self.now;
        report.interval = Duration::from_secs(seconds);
        [report.queries_read, report.queries_written] = group.rates.map(|rate| rate * seconds);
    }

    /// Asserts that a new operator of the leader or region balancer does not move a hot region to a
    /// hotter store. The check is skipped while other traffic is being moved.
    pub(super) fn check_balancers(&mut self, running: &[OperatorInfo]) {
        let earlier = std::mem::replace(&mut self.last_running, running.to_vec());
        let scheduler = self.scheduler();
        for direction in Direction::ALL {
            let rate = |id| scheduler.region_traffic(id).rate(direction).queries;
            let mut moving = running.iter().filter(|operator| rate(operator.region) > 0.0);
            let (Some(operator), None) = (moving.next(), moving.next()) else { continue };

            let is_new = earlier.iter().all(|old| old.steps != operator.steps);
            if !is_new || !scheduler.region_traffic(operator.region).is_hot(direction) {
                continue;
            }
            let (from, to) = match (direction, operator.desc, &operator.steps[..]) {
                (Direction::Read, "balance-leader", &[Step::TransferLeader { from, to }]) => {
                    (from, to)
                }
                (
                    Direction::Write,
                    "balance-region",
                    [Step::AddLearner { peer: new }, .., Step::RemovePeer { peer: old }],
                ) => (old.store_id, new.store_id),
                _ => continue,
            };

            let known = self.groups.keys().map(|id| scheduler.get_region_by_id(*id).unwrap().value);
            let Some(known) = known.collect::<Option<Vec<_>>>() else { continue };
            let load = |store| -> f64 {
                let carried = known.iter().filter(|info| match direction {
                    Direction::Read => info.leader.is_some_and(|leader| leader.store_id == store),
                    Direction::Write => info.region.peer_on(store).is_some(),
                });
                carried.map(|info| rate(info.region.id)).sum()
            };
            let gap = load(from) - load(to);
            assert!(rate(operator.region) / 2.0 < gap, "balancer unbalances traffic: {operator:?}");
        }
    }

    /// Describes why traffic is not settled yet, or returns `None` if it is.
    pub(super) fn traffic_blocker(&self, in_service: &[StoreId]) -> Option<String> {
        if self.last_hot_move.is_some_and(|at| self.now < at + HOT_REST) {
            return Some("hot regions are still moving".to_owned());
        }

        for direction in [READ, WRITE] {
            let carries = |group: &Group, store| match direction {
                READ => group.info.leader.is_some_and(|leader| leader.store_id == store),
                _ => group.info.region.peer_on(store).is_some(),
            };
            let load = |store| -> u64 {
                let groups = self.groups.values().filter(|group| carries(group, store));
                groups.map(|group| group.rates[direction]).sum()
            };

            for group in self.groups.values().filter(|group| group.rates[direction] > HOT_RATE) {
                let sources = in_service.iter().filter(|&&store| carries(group, store));
                let Some(&from) = sources.max_by_key(|&&store| load(store)) else { continue };
                let is_target = |to: &&StoreId| match group.info.region.peer_on(**to) {
                    Some(_) => direction == READ && self.may_lead(group, **to),
                    None => direction == WRITE && self.may_move(group, from, **to),
                };
                let coldest = in_service.iter().filter(is_target).map(|&store| load(store)).min();
                let hottest = load(from);
                let gap = hottest.saturating_sub(coldest.unwrap_or(hottest));
                if 21 * group.rates[direction] < 10 * gap && hottest < 4 * gap {
                    let region = self.describe(&group.info);
                    return Some(format!(
                        "traffic {:?} should leave store {from}{region}",
                        group.rates
                    ));
                }
            }
        }
        None
    }

    /// Returns how long a balancer may take to find a move. Balancers sample regions at random, and
    /// [`Cluster::convergence_blocker`] does not predict their moves of regions with traffic, or
    /// to stores that are or were sick, or all moves that rules allow.
    pub(super) fn sampling_delay(&self) -> Duration {
        let has_traffic = self.groups.values().any(|group| group.rates != [0; 2]);
        if has_traffic || self.topology.is_some() || self.sickness != Sickness::NotStarted {
            5 * MINUTE
        } else {
            Duration::ZERO
        }
    }

    /// Scatters all regions as a new group. Asserts that the planned placement is even.
    pub(super) fn scatter(&mut self) {
        let group = format!("{:?}", self.now);
        let mut peers: BTreeMap<StoreId, usize> = BTreeMap::new();
        let running = self.scheduler().operators().value;

        // Scattering ignores the limits on concurrent moves, but not the other filters.
        for &store in self.machines.keys() {
            let [as_peer, _, as_leader] = testing::filter_reasons(self.scheduler(), store);
            // A store learns of the end of its eviction only with its next heartbeat.
            let was_evicted = as_leader == Some(scheduler::FilterReason::Evicted)
                && !self.scheduler().is_evicted(store);
            let is_usable = as_leader.is_none() || was_evicted || self.evicted == Some(store);
            if is_usable && as_peer != Some(scheduler::FilterReason::LowSpace) {
                peers.insert(store, 0);
            }
        }

        // Failure domains and rules come before an even spread.
        let mut is_comparable = self.topology.is_none();
        for id in self.groups.keys().copied().collect::<Vec<_>>() {
            if running.iter().any(|operator| operator.region == id)
                || self.call(|core, _| core.scatter_region(id, &group)).is_err()
            {
                continue;
            }
            count("regions_scattered");

            // Count the region's peers on the stores that will hold them after the operator.
            let known = self.scheduler().get_region_by_id(id).unwrap().value.unwrap();
            let mut stores: Vec<StoreId> =
                known.region.peers.iter().map(|peer| peer.store_id).collect();
            let operators = self.scheduler().operators().value;
            let operator = operators.iter().find(|info| info.region == id);
            if let Some(operator) = operator {
                self.check_plan(operator);
            }
            for step in operator.iter().flat_map(|info| &info.steps) {
                match step {
                    Step::AddLearner { peer } => {
                        assert!(
                            peers.contains_key(&peer.store_id),
                            "scatter to an unusable store: {operator:?}{}",
                            self.describe(&known)
                        );
                        stores.push(peer.store_id);
                    }
                    Step::RemovePeer { peer } => stores.retain(|store| *store != peer.store_id),
                    _ => {}
                }
            }

            for store in stores {
                match peers.get_mut(&store) {
                    Some(count) => *count += 1,
                    // A peer may stay on a store that is being decommissioned.
                    None => is_comparable = false,
                }
            }
        }

        if is_comparable
            && let Some(min) = peers.values().min()
            && let Some(max) = peers.values().max()
        {
            let reasons = peers.keys().map(|&id| testing::filter_reasons(self.scheduler(), id));
            let reasons: Vec<_> = reasons.collect();
            assert!(max - min <= 1, "scattered peers are uneven: {peers:?}, filters {reasons:?}");
        }
    }
}
