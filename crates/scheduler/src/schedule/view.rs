//! The cluster view that scheduling decisions are based on: the cached metadata plus the influence
//! of running operators.
//!
//! A decision is a pure function of the view and of a random number generator used to break ties.
//! It returns a [`Plan`](crate::schedule::operator::Plan) and changes nothing.
//!
//! Running operators are counted as if they had finished, so a new peer adds to its store's load as
//! soon as the operator starts. Without this rule, every decision would pick the same empty store.

use std::{
    cell::{OnceCell, RefCell},
    collections::BTreeMap,
    time::Duration,
};

use types::{Peer, PeerRole, RegionId, StoreId, marks::mutant};

use super::{
    budget::Budget,
    filter::Readiness,
    fit::Fit,
    operator::{Operator, Operators},
    space::Disks,
    state::Schedule,
};
use crate::{
    RegionInfo, ScheduleConfig, StoreState,
    cluster::{Cluster, Heat, History, Meters, RegionTree},
    rules::{Policies, Policy, RegionLabels},
    stores::{Health, Liveness, Stores, is_pending},
};

/// A read-only view of the cluster for making scheduling decisions.
#[derive(Debug)]
pub(crate) struct ClusterView<'a> {
    pub(crate) health: Health<'a>,
    pub(crate) regions: &'a RegionTree,
    pub(crate) config: &'a ScheduleConfig,
    pub(crate) policies: &'a Policies,
    /// When this scheduler started or became the leader.
    pub(crate) started_at: Duration,
    pub(crate) meters: &'a Meters,
    pub(crate) history: &'a History,
    pub(crate) labels: &'a RegionLabels,
    pub(crate) operators: &'a Operators,
    pub(crate) budget: &'a Budget,
    shared_loads: Option<&'a OnceCell<BTreeMap<StoreId, Load>>>,
    // The other fields are computed on first use, so that creating a view costs nothing.
    loads: OnceCell<BTreeMap<StoreId, Load>>,
    pub(super) disks: OnceCell<Disks>,
    pub(super) mean_fill: OnceCell<f64>,
    candidates: OnceCell<Vec<(StoreId, Readiness)>>,
    /// Whether a move can improve the isolation of the regions with a given shape.
    pub(crate) improvable: RefCell<BTreeMap<u64, bool>>,
}

/// What the views of one tick share.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) budget: Budget,
    /// The store loads, or `None` between ticks. Within a tick, only new operators change them.
    pub(crate) loads: Option<OnceCell<BTreeMap<StoreId, Load>>>,
}

impl Batch {
    /// Adds an operator that has just started to the loads.
    pub(crate) fn add(&mut self, operator: &Operator, cluster: &Cluster) {
        if let Some(loads) = self.loads.as_mut().and_then(OnceCell::get_mut)
            && let Some(region) = cluster.regions.get(operator.region)
            && !mutant!("balancers_ignore_running_operators")
        {
            operator.add_influence(region, cluster.meters.heat(operator.region), loads);
        }
    }
}

/// A store's load after all running operators have finished.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Load {
    /// The total weight of the store's regions.
    pub(crate) weight: i64,
    /// The number of leaders on the store.
    pub(crate) leaders: i64,
    /// The heat of the store's leaders and peers.
    pub(crate) heat: Heat,
    /// The number of peers being added to the store.
    pub(crate) adding: usize,
    /// The total weight of the peers that were added to the store and still need their snapshot.
    pub(crate) receiving: i64,
    /// The number of peers being removed from the store.
    pub(crate) removing: usize,
    /// The number of hot-region operators that take traffic to or from the store.
    pub(crate) hot_moves: usize,
}

impl<'a> ClusterView<'a> {
    pub(crate) fn new(
        cluster: &'a Cluster,
        stores: &'a Stores,
        policies: &'a Policies,
        labels: &'a RegionLabels,
        schedule: &'a Schedule,
    ) -> ClusterView<'a> {
        let health = stores.health(schedule.store_context(cluster));
        let batch = &schedule.batch;
        ClusterView {
            health,
            regions: &cluster.regions,
            config: health.config,
            policies,
            started_at: health.started_at,
            meters: &cluster.meters,
            history: &cluster.history,
            labels,
            operators: schedule.operators(),
            budget: &batch.budget,
            shared_loads: batch.loads.as_ref(),
            loads: OnceCell::new(),
            disks: OnceCell::new(),
            mean_fill: OnceCell::new(),
            candidates: OnceCell::new(),
            improvable: RefCell::default(),
        }
    }

    fn loads(&self) -> &BTreeMap<StoreId, Load> {
        self.shared_loads.unwrap_or(&self.loads).get_or_init(|| {
            let mut loads = BTreeMap::new();
            for (&id, known) in self.health.stores {
                let leaders =
                    i64::try_from(self.regions.store_counts(id).leaders).unwrap_or(i64::MAX);
                let weight = self.regions.store_weight(id);
                let heat = self.meters.store_heat(id);
                if known.store.state != StoreState::Tombstone {
                    loads.insert(id, Load { weight, leaders, heat, ..Load::default() });
                }
            }

            // Count the running operators as if they had finished.
            for operator in self.operators.running() {
                if mutant!("balancers_ignore_running_operators") {
                    break;
                }
                if let Some(region) = self.regions.get(operator.region) {
                    operator.add_influence(region, self.meters.heat(operator.region), &mut loads);
                }
            }
            loads
        })
    }

    /// Overrides the store loads, so that tests can describe a cluster without creating all of its
    /// regions.
    #[cfg(feature = "testing")]
    pub(crate) fn override_loads(&mut self, overrides: &BTreeMap<StoreId, Load>) {
        let mut loads = self.loads().clone();
        for (id, replacement) in overrides {
            if let Some(load) = loads.get_mut(id) {
                load.weight = replacement.weight;
                load.leaders = replacement.leaders;
            }
        }
        self.loads = loads.into();
    }

    /// Returns the load of `store` after all running operators have finished.
    pub(crate) fn load(&self, store: StoreId) -> Load {
        self.loads().get(&store).copied().unwrap_or_default()
    }

    /// Returns whether `store` has a leader now, and after all running operators have finished.
    pub(crate) fn keeps_leaders(&self, store: StoreId) -> bool {
        let leaders = self.regions.store_counts(store).leaders;
        // Computing the loads visits every operator, and each takes at most one leader.
        leaders > self.operators.running().len() as u64
            || (leaders > 0 && self.load(store).leaders > 0)
    }

    /// Returns the stores that can receive a new peer now or later, emptiest first.
    pub(crate) fn candidates(&self) -> &[(StoreId, Readiness)] {
        self.candidates.get_or_init(|| {
            self.budget.charge(self.loads().len());
            let stores = self.stores().filter_map(|store| Some((store, self.readiness(store)?)));
            let mut candidates: Vec<_> = stores.collect();
            candidates.sort_by_cached_key(|&(store, _)| self.fill(store, 0));
            candidates
        })
    }

    /// Returns the stores that can receive a new peer now, emptiest first.
    pub(crate) fn targets(&self) -> impl Iterator<Item = StoreId> {
        let ready = self.candidates().iter().filter(|(_, readiness)| *readiness == Readiness::Now);
        ready.map(|(store, _)| *store)
    }

    /// Returns the IDs of all non-tombstone stores in ascending order.
    pub(crate) fn stores(&self) -> impl Iterator<Item = StoreId> {
        self.loads().keys().copied()
    }

    /// Returns the rules that apply to the region.
    pub(crate) fn policy(&self, region: &RegionInfo) -> &'a Policy {
        self.policies.of(&region.region.range)
    }

    /// Returns whether the region has a running operator.
    pub(crate) fn has_operator(&self, region: RegionId) -> bool {
        !mutant!("several_operators_for_a_region") && self.operators.get(region).is_some()
    }

    /// Returns whether a region can be scheduled. The region needs a healthy quorum, and a live
    /// leader that sent a recent heartbeat. If a peer is on an unregistered store, the region is
    /// not scheduled until that store registers or the peer is considered lost.
    pub(crate) fn is_schedulable(&self, region: &RegionInfo) -> bool {
        self.is_schedulable_with_heartbeat(region, self.regions.reported_at(region.region.id))
    }

    /// Returns whether a balancer may move the region's peers or leader.
    pub(crate) fn is_balanceable(&self, region: &RegionInfo) -> bool {
        self.is_schedulable(region) && !self.labels.denies_scheduling(&region.region.range)
    }

    /// Like `is_schedulable`, but takes the time of the region's last heartbeat instead of looking
    /// it up.
    pub(crate) fn is_schedulable_with_heartbeat(
        &self,
        region: &RegionInfo,
        reported_at: Option<Duration>,
    ) -> bool {
        let (Some(leader), Some(reported_at)) = (region.leader, reported_at) else { return false };
        let peers = &region.region.peers;
        let heartbeat_age = self.health.now.saturating_sub(reported_at);
        let is_accounted_for = |peer: &Peer| {
            self.health.state(peer.store_id).is_some() || self.health.is_lost(region, peer)
        };

        heartbeat_age <= self.config.region_heartbeat_timeout
            && self.health.liveness(leader.store_id) == Liveness::Serving
            && peers.iter().all(is_accounted_for)
            && self.health.can_commit(region)
    }

    /// Returns whether the region is stable enough to move its peer off store `source`. Its peers
    /// must meet the rules, and all voters must be healthy. As an exception, the peer on `source` may
    /// be pending.
    pub(crate) fn is_stable(&self, region: &RegionInfo, fit: &Fit<'_>, source: StoreId) -> bool {
        fit.is_settled(region)
            && !self.policies.is_mixed(&region.region.range)
            && region.region.peers.iter().all(|peer| {
                let is_excused = if peer.store_id == source {
                    is_pending(region, peer) && self.health.is_serving(source)
                } else {
                    peer.role == PeerRole::Learner
                };
                is_excused || self.health.is_healthy(region, peer)
            })
    }
}
