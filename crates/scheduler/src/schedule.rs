//! The scheduling component. Its loop is equivalent to PD's coordinator.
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
mod decommission;
mod evict;
mod explain;
mod filter;
mod fit;
mod guard;
mod merge;
mod operator;
mod patrol;
mod progress;
mod queue;
mod report;
mod scatter;
mod space;
mod state;
mod view;

use std::cell::OnceCell;

use types::{PeerId, RegionId, marks::mutant};

use crate::{
    Error, LogPosition, Record, Response, Result,
    cluster::Cluster,
    rules::{Policies, RegionLabels},
    stores::{Health, Stores},
    time::IdDraft,
};
use balance::balance_hot;
pub(crate) use balance::{balance_leader, balance_region};
pub use budget::STEP_BUDGET;
pub use checker::merge::is_merge_barrier;
pub use config::{ChangeStyle, ScheduleConfig, SplitThresholds};
pub use explain::{Misplacement, ReplicationState, RuleFit};
pub use filter::FilterReason;
use operator::{Cause, Class, Plan, Priority};
pub use operator::{
    Change, DispatchedStep, Instruction, OperatorInfo, PeerChange, PeerChangeKind, Status, Step,
};
pub(crate) use operator::{Draft, Operator, build};
pub use progress::{Rebalancing, StoreProgress};
pub use report::{Exposure, PlacementReport, UnmetRule};
use state::Balancer;
pub(crate) use state::Schedule;
pub(crate) use view::ClusterView;

#[cfg(feature = "testing")]
pub(crate) use {operator::peer_moves, view::Load};

/// The number of running operators above which computing the store loads is a step of its own.
const MANY_OPERATORS: usize = 256;

/// One run of the scheduling loop, or one request that may start operators.
///
/// Each new operator changes the view for the next decision, so a run cannot be planned first and
/// executed later. It therefore updates in-memory state directly, but no persistent state.
pub(crate) struct Coordinator<'a> {
    pub(crate) state: &'a mut Schedule,
    pub(crate) cluster: &'a mut Cluster,
    pub(crate) stores: &'a mut Stores,
    pub(crate) policies: &'a Policies,
    pub(crate) labels: &'a RegionLabels,
    /// The source of new peer IDs.
    pub(crate) ids: &'a mut IdDraft,
}

impl Coordinator<'_> {
    /// Runs one iteration of the scheduling loop. Returns the records of new tombstones.
    pub(crate) fn tick(&mut self) -> Vec<Record> {
        assert!(self.cluster.bootstrapped, "there is nothing to schedule before the bootstrap");
        let now = self.state.now();

        self.cluster.meters.on_tick(now);
        self.cluster.history.on_tick(self.state.config(), now);
        self.state.tick_operators(self.cluster, self.stores);

        self.state.batch.loads = Some(OnceCell::new());
        // The loads visit every operator, which would use up the first step that needs them.
        if self.state.operators().running().len() > MANY_OPERATORS {
            self.step(|this| this.view().stores().count());
        }
        self.step(Self::transfer_evicted_leaders);

        let mut records = Vec::new();
        if self.state.is_prepared(self.cluster, self.stores) {
            self.patrol();
            self.step(Self::schedule_merges);
            self.balance();
            if self.state.start_bury_check() {
                records = self.view().bury_empty_stores();
            }
        }
        self.state.batch.loads = None;
        records
    }

    /// Adds an admin operator for a region, replacing any lower-priority operator that is running
    /// on the region.
    pub(crate) fn add_operator(
        &mut self,
        region: RegionId,
        change: Change,
    ) -> Result<Response<()>> {
        self.cluster.check_bootstrapped()?;
        let Some(info) = self.cluster.regions.get(region) else {
            return Err(Error::invalid(format!("region {region} not found")));
        };

        let mut held = vec![region];
        match &change {
            Change::Split { keys } => self.cluster.check_split_keys(keys)?,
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
        let is_busy = |region: &RegionId| !self.state.operators().can_start(*region, priority);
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
        match self.state.operators().info(region).map(|info| info.status) {
            Some(Status::Canceled(reason)) => {
                Err(Error::invalid(format!("operator for region {region} was cancelled: {reason}")))
            }
            _ => Ok(Response { value: (), after: LogPosition::default() }),
        }
    }

    fn health(&self) -> Health<'_> {
        self.stores.health(self.state.store_context(self.cluster))
    }

    fn view(&self) -> ClusterView<'_> {
        ClusterView::new(self.cluster, self.stores, self.policies, self.labels, self.state)
    }

    /// Runs a scheduling step with its own budget, so that no step starves another.
    fn step<T>(&mut self, run: impl FnOnce(&mut Self) -> T) -> T {
        self.state.batch.budget.start_step();
        let result = run(self);
        self.state.batch.budget.end_step();
        result
    }

    /// Returns whether the running step may try to start another operator of `class`.
    fn may_schedule(&self, class: Class) -> bool {
        !self.state.batch.budget.is_spent() && self.has_capacity_for(class)
    }

    fn balance(&mut self) {
        if !self.state.is_balancing(self.cluster) {
            return;
        }

        for balancer in Balancer::ALL {
            if self.state.is_balancer_due(balancer) {
                self.step(|this| this.run_balancer(balancer));
            }
        }
    }

    /// Runs a balancer and starts operators for the moves it finds.
    fn run_balancer(&mut self, balancer: Balancer) {
        let mut started = 0;
        let moves_max = balancer.moves_per_tick(self.state.config());
        self.state.batch.budget.cursor.set(self.state.balancer_cursors[balancer as usize]);
        while started < moves_max && self.may_schedule(balancer.class()) {
            // The view borrows the whole state, so the balancer draws from a copy.
            let mut rng = self.state.rng().clone();
            let plan = match balancer {
                Balancer::Leader => balance_leader(&self.view(), &mut rng),
                Balancer::Region => balance_region(&self.view(), &mut rng),
                Balancer::Hot => balance_hot(&self.view(), &mut rng),
            };
            self.state.set_rng(rng);

            match plan {
                Some(plan) if self.start_operator(&plan) => started += 1,
                _ => break,
            }
        }

        // An unfinished search is no reason to back off.
        let cursor = self.state.batch.budget.cursor.take();
        self.state.balancer_cursors[balancer as usize] = cursor;
        if started > 0 || cursor == 0 {
            self.state.on_balancer_run(balancer, started);
        }
    }

    fn has_capacity_for(&self, class: Class) -> bool {
        self.state.operators().has_capacity_for(class, self.state.config())
    }

    /// Builds an operator from a plan and starts it. Returns whether it was started.
    fn start_operator(&mut self, plan: &Plan) -> bool {
        let Some(region) = self.cluster.regions.get(plan.region).cloned() else { return false };
        if !self.state.operators().can_start(plan.region, plan.priority) {
            return false;
        }

        // Allocate the IDs of the new peers. This fails while ID recovery is in progress.
        let mut new_peer_id = PeerId(0);
        let mut depends_on = LogPosition::default();
        let new_peers = plan.new_stores(&region, &self.cluster.regions).len();
        if let Ok(count @ 1..) = u32::try_from(new_peers) {
            let Ok(Response { value, after }) = self.ids.allocate(count) else { return false };
            new_peer_id = PeerId(value.first);
            depends_on = after;
        }
        if mutant!("ids_issued_before_fsync") {
            depends_on = LogPosition::default();
        }
        let Some(steps) = build(plan, &region, &self.view(), new_peer_id) else { return false };
        self.review_transfers(plan, &steps);
        if let Change::Replace { from, .. } = plan.change
            && self.health().stays_slow(from)
        {
            self.stores.note_drain(from, self.state.now());
        }

        // The other region of a merge gets an operator that has only the final merge step.
        let now = self.state.now();
        let mut started = Vec::new();
        if let Change::Merge { target } = plan.change
            && let Some(other) = self.cluster.regions.get(target)
        {
            let draft = Draft { steps: steps[steps.len() - 1..].to_vec(), depends_on };
            let plan = Plan { region: target, ..plan.clone() };
            started.push(Operator::new(&plan, draft, other, now));
        }
        started.push(Operator::new(plan, Draft { steps, depends_on }, &region, now));

        if plan.cause == Cause::Hot {
            let reads_disk = self.cluster.meters.traffic(plan.region).reads_disk();
            self.cluster.history.on_hot_move(plan.region, reads_disk, now);
            if !matches!(plan.change, Change::TransferLeader { .. }) {
                self.cluster.history.on_hot_replica_move(now);
            }
        }
        self.state.start_operators(started, self.cluster, self.stores);
        true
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use types::{ApiMode, ClusterId, KeyRange, Peer, PeerRole, Region, RegionEpoch, StoreId};

    use super::*;
    use crate::{Now, RegionInfo, Scheduler, Store, StoreStats};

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
