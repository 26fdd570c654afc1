//! The scheduling loop, equivalent to PD's coordinator.
//!
//! Every [`PATROL_INTERVAL`](types::limits::PATROL_INTERVAL), a tick updates the running operators, checks
//! the next batch of regions for repairs and merges, runs the balancers, and turns empty offline
//! stores into tombstones. The work per tick is bounded, and each decision is a function of the
//! current cluster view.
//!
//! After a restart, scheduling waits until most regions have sent a heartbeat, because the log
//! contains their peers but not their health or size.

mod balance;
mod budget;
pub(crate) mod checker;
mod config;
mod explain;
mod filter;
mod fit;
mod guard;
mod merge;
mod operator;
mod patrol;
mod queue;
mod report;
mod scatter;
mod space;
mod state;
mod view;

use std::{cell::OnceCell, time::Duration};

use runtime::Rng;
use types::{PeerId, RegionId, marks::mutant};

use crate::{
    Error, LogPosition, Record, Response, Result, Scheduler, Store, StoreState,
    cluster::KnownStore, stores::Health,
};
use balance::balance_hot;
pub(crate) use balance::{balance_leader, balance_region};
pub use budget::STEP_BUDGET;
pub use checker::merge::is_merge_barrier;
pub use config::{ChangeStyle, ScheduleConfig, SplitThresholds};
pub use explain::{Misplacement, ReplicationState, RuleFit};
pub use filter::FilterReason;
pub(crate) use operator::{Cause, Class, Draft, Operator, Plan, Priority, build, peer_moves};
pub use operator::{
    Change, DispatchedStep, Instruction, OperatorInfo, PeerChange, PeerChangeKind, Status, Step,
};
pub use report::{Exposure, PlacementReport, UnmetRule};
use state::Balancer;
pub(crate) use state::Placement;
pub(crate) use view::{ClusterView, Load};

/// The number of running operators above which computing the store loads is a step of its own.
const MANY_OPERATORS: usize = 256;

impl Scheduler {
    /// Replaces the scheduling configuration.
    pub fn set_schedule_config(&mut self, config: ScheduleConfig) {
        self.placement.set_config(config);
        self.policies.take();
    }

    /// Returns the scheduling configuration.
    pub fn schedule_config(&self) -> &ScheduleConfig {
        self.placement.config()
    }

    /// Sets the random number generator used to break ties. The default generator is seeded with
    /// the cluster ID.
    pub fn set_rng(&mut self, rng: Rng) {
        self.placement.set_rng(rng);
    }

    /// Takes the queued operator steps, which are pushed to region leaders instead of being sent in
    /// heartbeat responses. The caller must call this after each [`tick`](Scheduler::tick) and send
    /// each step to the leader's store. A failed delivery is harmless, because unfinished steps are
    /// sent again.
    pub fn take_dispatched_steps(&mut self) -> Response<Vec<DispatchedStep>> {
        self.placement.take_steps()
    }

    /// Returns the region's running operator, or else an operator that finished within the last
    /// [`OPERATOR_RECORD_TTL`](types::limits::OPERATOR_RECORD_TTL).
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `OperatorNotFound` if there is no such
    /// operator.
    pub fn operator(&self, region: RegionId) -> Result<Response<OperatorInfo>> {
        self.cluster.check_bootstrapped()?;
        let info = self.placement.operators().info(region);
        let value = info.ok_or(Error::OperatorNotFound { region })?;
        Ok(Response { value, after: LogPosition::default() })
    }

    /// Returns all running operators, ordered by region ID.
    pub fn operators(&self) -> Response<Vec<OperatorInfo>> {
        let running = self.placement.operators().running();
        let value = running.filter_map(|operator| self.placement.operators().info(operator.region));
        Response { value: value.collect(), after: LogPosition::default() }
    }

    /// Adds an admin operator for a region, replacing any lower-priority operator that is running
    /// on the region. A merge does the same on its other region.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `KeyTooLarge` if a split key is too large.
    /// Returns `Invalid` if the region does not exist, the change cannot be applied or breaks a
    /// placement rule, or the region already has an operator of equal or higher priority.
    pub fn add_operator(&mut self, region: RegionId, change: Change) -> Result<Response<()>> {
        self.cluster.check_bootstrapped()?;
        let Some(info) = self.cluster.regions.get(region) else {
            return Err(Error::invalid(format!("region {region} not found")));
        };

        let mut held = vec![region];
        match &change {
            Change::Split { keys } => self.check_split_keys(keys)?,
            Change::Merge { target } => {
                self.check_merge_request(info, *target)?;
                held.push(*target);
            }
            _ => {}
        }

        let desc = admin_operator_name(&change);
        guard::check_change(&self.view(), info, &change).map_err(|reason| {
            Error::invalid(format!(
                "cannot add operator {desc} to region {region}: {reason}; change the placement rules first"
            ))
        })?;

        let cause = Cause::Admin;
        let priority = Priority::High;
        let plan = Plan { region, desc, cause, priority, change };
        let is_busy = |region: &RegionId| !self.placement.operators().can_start(*region, priority);
        if let Some(region) = held.into_iter().find(is_busy) {
            return Err(Error::invalid(format!(
                "cannot add operator {desc}: region {region} already has an operator of equal or \
                 higher priority"
            )));
        }

        if !self.start_operator(&plan) {
            return Err(Error::invalid(format!(
                "cannot add operator {desc}: the change cannot be applied to region {region}"
            )));
        }

        // The first step is checked immediately, so the operator may already be cancelled, for
        // example because the target store does not exist.
        match self.placement.operators().info(region).map(|info| info.status) {
            Some(Status::Canceled(reason)) => {
                Err(Error::invalid(format!("operator for region {region} was cancelled: {reason}")))
            }
            _ => Ok(Response { value: (), after: LogPosition::default() }),
        }
    }

    /// Cancels the region's running operator. Finished steps are not rolled back. The checkers
    /// clean up any intermediate state.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `OperatorNotFound` if the region has no
    /// running operator.
    pub fn cancel_operator(&mut self, region: RegionId) -> Result<Response<()>> {
        self.cluster.check_bootstrapped()?;
        if self.placement.cancel_operator(region, "requested by an administrator") {
            Ok(Response { value: (), after: LogPosition::default() })
        } else {
            Err(Error::OperatorNotFound { region })
        }
    }

    pub(crate) fn health(&self) -> Health<'_> {
        self.placement.health(&self.cluster)
    }

    pub(crate) fn view(&self) -> ClusterView<'_> {
        ClusterView::new(
            &self.cluster,
            self.policies(),
            self.placement.operators(),
            self.health(),
            &self.placement.batch,
        )
    }

    /// Sets the current time for scheduling. The first call also starts the liveness timeouts of
    /// all stores and regions that are already known.
    pub(crate) fn set_placement_time(&mut self, now: Duration) {
        self.placement.set_now(now);
        if self.cluster.started_at.is_none() {
            self.cluster.started_at = Some(now);
            self.cluster.regions.init_heartbeat_times(now);
        }
        for known in self.cluster.stores.values_mut() {
            known.last_seen.get_or_insert(now);
        }
    }

    /// Runs one iteration of the scheduling loop, if one is due.
    pub(crate) fn tick_placement(&mut self, now: Duration) {
        self.set_placement_time(now);
        if !self.cluster.bootstrapped || !self.placement.start_patrol() {
            return;
        }

        self.cluster.meters.on_tick(now);
        self.cluster.history.on_tick(self.placement.config(), now);
        self.placement.tick_operators(&self.cluster);

        self.placement.batch.loads = Some(OnceCell::new());
        // The loads visit every operator, which would use up the first step that needs them.
        if self.placement.operators().running().len() > MANY_OPERATORS {
            self.step(|scheduler| scheduler.view().stores().count());
        }
        self.step(Scheduler::transfer_evicted_leaders);
        if self.placement.is_prepared(&self.cluster) {
            self.patrol();
            self.step(Scheduler::schedule_merges);
            self.balance();
            if self.placement.start_bury_check() {
                self.bury_empty_stores();
            }
        }
        self.placement.batch.loads = None;
    }

    /// Runs a scheduling step with its own budget, so that no step starves another.
    fn step<T>(&mut self, run: impl FnOnce(&mut Scheduler) -> T) -> T {
        self.placement.batch.budget.start_step();
        let result = run(self);
        self.placement.batch.budget.end_step();
        result
    }

    /// Returns whether the running step may try to start another operator of `class`.
    pub(crate) fn may_schedule(&self, class: Class) -> bool {
        !self.placement.batch.budget.is_spent() && self.has_capacity_for(class)
    }

    fn balance(&mut self) {
        let regions = &self.cluster.regions;
        // Wait until all regions have sent a heartbeat. A region's size is unknown before its first
        // heartbeat, so its stores would appear emptier than they are.
        if regions.reported() < regions.len() && !self.placement.prepare_timed_out(&self.cluster) {
            return;
        }

        for balancer in Balancer::ALL {
            if self.placement.is_balancer_due(balancer) {
                self.step(|scheduler| scheduler.run_balancer(balancer));
            }
        }
    }

    /// Runs a balancer and starts operators for the moves it finds.
    fn run_balancer(&mut self, balancer: Balancer) {
        let mut started = 0;
        let moves_max = balancer.moves_per_tick(self.placement.config());
        self.placement.batch.budget.cursor.set(self.placement.balancer_cursors[balancer as usize]);
        while started < moves_max && self.may_schedule(balancer.class()) {
            // The view borrows the whole scheduler, so the balancer draws from a copy.
            let mut rng = self.placement.rng().clone();
            let plan = match balancer {
                Balancer::Leader => balance_leader(&self.view(), &mut rng),
                Balancer::Region => balance_region(&self.view(), &mut rng),
                Balancer::Hot => balance_hot(&self.view()),
            };
            self.placement.set_rng(rng);

            match plan {
                Some(plan) if self.start_operator(&plan) => started += 1,
                _ => break,
            }
        }

        // An unfinished search is no reason to back off.
        let cursor = self.placement.batch.budget.cursor.take();
        self.placement.balancer_cursors[balancer as usize] = cursor;
        if started > 0 || cursor == 0 {
            self.placement.on_balancer_run(balancer, started);
        }
    }

    pub(crate) fn has_capacity_for(&self, class: Class) -> bool {
        self.placement.operators().has_capacity_for(class, self.placement.config())
    }

    /// Builds an operator from a plan and starts it. Returns whether it was started.
    pub(crate) fn start_operator(&mut self, plan: &Plan) -> bool {
        let Some(region) = self.cluster.regions.get(plan.region).cloned() else { return false };
        if !self.placement.operators().can_start(plan.region, plan.priority) {
            return false;
        }

        // Allocate the IDs of the new peers. This fails while ID recovery is in progress.
        let mut new_peer_id = PeerId(0);
        let mut depends_on = LogPosition::default();
        let new_peers = plan.new_stores(&region, &self.cluster.regions).len();
        if let Ok(count @ 1..) = u32::try_from(new_peers) {
            let Ok(Response { value, after }) = self.alloc_id(count) else { return false };
            new_peer_id = PeerId(value.first);
            depends_on = after;
        }
        if mutant!("ids_issued_before_fsync") {
            depends_on = LogPosition::default();
        }
        let Some(steps) = build(plan, &region, &self.view(), new_peer_id) else { return false };
        self.review_transfers(plan, &steps);

        // The other region of a merge gets an operator that has only the final merge step.
        let now = self.placement.now();
        let mut started = Vec::new();
        if let Change::Merge { target } = plan.change
            && let Some(other) = self.cluster.regions.get(target)
        {
            let draft = Draft { steps: steps[steps.len() - 1..].to_vec(), depends_on };
            let plan = Plan { region: target, ..plan.clone() };
            started.push(Operator::new(&plan, draft, other.region.epoch, now));
        }
        started.push(Operator::new(plan, Draft { steps, depends_on }, region.region.epoch, now));

        if plan.cause == Cause::Hot {
            self.cluster.history.on_hot_move(plan.region, now);
        }
        self.placement.start_operators(started, &self.cluster);
        true
    }

    /// Turns offline stores that have no peers left into tombstones.
    fn bury_empty_stores(&mut self) {
        let view = self.view();
        let empty_stores: Vec<Store> = self
            .cluster
            .stores
            .values()
            .filter(|known| known.store.state == StoreState::Offline)
            .filter(|known| is_empty(&view, known) || mutant!("store_with_peers_becomes_tombstone"))
            .map(|known| known.store.clone())
            .collect();

        // If the region tree has gaps, an offline store may hold a region that has not been
        // reported yet.
        if empty_stores.is_empty() || !self.cluster.regions.is_complete() {
            return;
        }
        for store in empty_stores {
            self.commit(Record::StorePut(Store { state: StoreState::Tombstone, ..store }));
        }
    }
}

/// Returns the short name of an operator that an administrator requested.
fn admin_operator_name(change: &Change) -> &'static str {
    match change {
        Change::Add { .. } => "admin-add-peer",
        Change::AddLearner { .. } => "admin-add-learner",
        Change::Demote { .. } => "admin-demote-voter",
        Change::Promote { .. } => "admin-promote-learner",
        Change::Remove { .. } => "admin-remove-peer",
        Change::Replace { .. } => "admin-move-peer",
        Change::TransferLeader { .. } => "admin-transfer-leader",
        Change::LeaveJoint => "admin-leave-joint-state",
        Change::Split { .. } => "admin-split-region",
        Change::Relocate { .. } => "admin-move-region",
        Change::Merge { .. } => "admin-merge-region",
    }
}

/// Returns whether a store has no peers and no operator is adding a peer to it. The store's own
/// heartbeat must also report zero regions, unless the store is disconnected.
fn is_empty(view: &ClusterView<'_>, known: &KnownStore) -> bool {
    let id = known.store.id;
    let reports_empty = known.stats.as_ref().is_some_and(|stats| stats.region_count == 0);
    view.regions.store_counts(id).regions == 0
        && view.load(id).adding == 0
        && !view.operators.may_have_added_peer(id, view.health.now)
        && (reports_empty || view.health.is_heartbeat_overdue(id))
}

#[cfg(test)]
mod tests {
    use types::{ApiMode, ClusterId, KeyRange, Peer, PeerRole, Region, RegionEpoch, StoreId};

    use super::*;
    use crate::{Now, RegionInfo, StoreStats};

    #[test]
    fn patrol_finds_missing_replica_among_many_regions() {
        const REGIONS: u64 = 20_000;
        let mut scheduler = Scheduler::new(ClusterId(1), ApiMode::V1);
        let store = |id| Store { id: StoreId(id), address: format!("{id}:1"), ..Store::default() };
        let _ = scheduler.bootstrap(store(1), Vec::new(), ApiMode::V1).unwrap();
        let now = |ms| Now { monotonic: Duration::from_millis(ms), wall_ms: 1_000_000 + ms };
        for id in 1..=3 {
            let _ = scheduler.put_store(store(id)).unwrap();
            let stats = StoreStats { store_id: StoreId(id), ..StoreStats::default() };
            let _ = scheduler.store_heartbeat(now(0), stats).unwrap();
        }

        let key = |number: u64| number.to_be_bytes().to_vec();
        for number in 1..=REGIONS {
            let peer = |id| Peer {
                id: PeerId(number * 3 + id),
                store_id: StoreId(id),
                role: PeerRole::Voter,
            };
            let replicas = if number == REGIONS { 2 } else { 3 };
            let region = Region {
                id: RegionId(number),
                range: KeyRange::new(key(number), key(number + 1)),
                epoch: RegionEpoch::FIRST,
                peers: (1..=replicas).map(peer).collect(),
            };
            let leader = region.peers.first().copied();
            let report = RegionInfo { region, leader, ..RegionInfo::default() };
            let _ = scheduler.region_heartbeat(report).unwrap();
        }

        let started = (0..=8_200).step_by(100).find(|&ms| {
            scheduler.tick(now(ms));
            let started = scheduler.operator(RegionId(REGIONS));
            started.is_ok_and(|operator| operator.value.desc == "make-up-replica")
        });
        assert!(started.is_some(), "the patrol should reach the last region within eight seconds");
    }
}
