//! Requests for operators, placement reports and events.

use std::time::Duration;

use runtime::Rng;
use types::{KeyRange, Peer, RegionId};

use crate::{
    Change, DispatchedStep, Error, Events, LogPosition, Misplacement, OperatorInfo,
    PlacementReport, RegionInfo, ReplicationState, Response, Result, RuleFit, ScheduleConfig,
    Scheduler,
    schedule::{ClusterView, Coordinator},
};

impl Scheduler {
    /// Replaces the scheduling configuration.
    pub fn set_schedule_config(&mut self, config: ScheduleConfig) {
        self.schedule.set_config(config);
        self.rules.invalidate();
    }

    /// Returns the scheduling configuration.
    pub fn schedule_config(&self) -> &ScheduleConfig {
        self.schedule.config()
    }

    /// Sets the random number generator used to break ties. The default generator is seeded with
    /// the cluster ID.
    pub fn set_rng(&mut self, rng: Rng) {
        self.schedule.set_rng(rng);
    }

    /// Takes the queued operator steps, which are pushed to region leaders instead of being sent in
    /// heartbeat responses. The caller must call this after each [`tick`](Scheduler::tick) and send
    /// each step to the leader's store. A failed delivery is harmless, because unfinished steps are
    /// sent again.
    pub fn take_dispatched_steps(&mut self) -> Response<Vec<DispatchedStep>> {
        self.schedule.take_steps()
    }

    /// Returns the region's running operator, or else an operator that finished within the last
    /// [`OPERATOR_RECORD_TTL`](types::limits::OPERATOR_RECORD_TTL).
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `OperatorNotFound` if there is no such
    /// operator.
    pub fn operator(&self, region: RegionId) -> Result<Response<OperatorInfo>> {
        self.cluster.check_bootstrapped()?;
        let info = self.schedule.operators().info(region);
        let value = info.ok_or(Error::OperatorNotFound { region })?;
        Ok(Response { value, after: LogPosition::default() })
    }

    /// Returns all running operators, ordered by region ID.
    pub fn operators(&self) -> Response<Vec<OperatorInfo>> {
        let running = self.schedule.operators().running();
        let value = running.filter_map(|operator| self.schedule.operators().info(operator.region));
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
        self.coordinate(|coordinator| coordinator.add_operator(region, change))
    }

    /// Cancels the region's running operator. Finished steps are not rolled back. The checkers
    /// clean up any intermediate state.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `OperatorNotFound` if the region has no
    /// running operator.
    pub fn cancel_operator(&mut self, region: RegionId) -> Result<Response<()>> {
        self.cluster.check_bootstrapped()?;
        if self.schedule.cancel_operator(region, "requested by an administrator") {
            Ok(Response { value: (), after: LogPosition::default() })
        } else {
            Err(Error::OperatorNotFound { region })
        }
    }

    /// Starts a `scatter-region` operator that moves a region to the stores that `group` has used
    /// least. Starts no operator if the region is already there or is already being scattered.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `Invalid` if the region does not exist.
    /// Returns `Busy` if the region cannot be moved yet or too many regions are being scattered.
    pub fn scatter_region(&mut self, id: RegionId, group: &str) -> Result<Response<()>> {
        self.coordinate(|coordinator| coordinator.scatter_region(id, group))
    }

    /// Returns whether the region meets its placement rules, or is on its way there.
    pub fn replication_state(&self, info: &RegionInfo) -> ReplicationState {
        self.misplacement(info).map_or(ReplicationState::Replicated, |found| found.state)
    }

    /// Returns whether a write to the region's keys in `range` can reach a store that their rules
    /// exclude. A lost replica does not count.
    pub fn has_excluded_replica(&self, info: &RegionInfo, range: &KeyRange) -> bool {
        self.view().has_excluded_replica(info, range)
    }

    /// Returns the rules at a region's start key with their peers, and the remaining peers.
    pub fn rule_fits(&self, info: &RegionInfo) -> (Vec<RuleFit>, Vec<Peer>) {
        self.view().rule_fits(self.rule_view(), info)
    }

    /// Returns how the region differs from its placement rules, if it does.
    pub fn misplacement(&self, info: &RegionInfo) -> Option<Misplacement> {
        self.view().misplacement(info)
    }

    /// Like [`Scheduler::misplacement`], but a region without a quorum never counts as placed.
    pub fn placement_problem(&self, info: &RegionInfo) -> Option<Misplacement> {
        let view = self.view();
        view.misplacement(info).or_else(|| view.quorum_loss(info))
    }

    /// Returns the findings of the last complete patrol, or `None` before the first.
    pub fn placement_report(&self) -> Option<&PlacementReport> {
        self.schedule.report()
    }

    /// Starts recording events.
    pub fn record_events(&mut self) {
        self.schedule.recorder().record_events();
    }

    /// Takes the events that were recorded since the previous call.
    pub fn take_events(&mut self) -> Events {
        self.schedule.recorder().take_events()
    }

    /// Starts queuing operator events for the shell's log.
    pub fn enable_operator_log(&mut self) {
        self.schedule.recorder().enable_operator_log();
    }

    /// Takes the operator events that were queued for the log since the previous call.
    pub fn take_unlogged_events(&mut self) -> Events {
        self.schedule.recorder().take_unlogged_events()
    }

    /// Takes over the events of a deposed leader's state, so that its reload does not lose them.
    pub fn inherit_events(&mut self, deposed: Scheduler) {
        self.schedule.recorder().inherit_events(deposed.schedule.abandon());
    }

    pub(crate) fn view(&self) -> ClusterView<'_> {
        ClusterView::new(
            &self.cluster,
            &self.stores,
            self.policies(),
            self.rules.labels(),
            &self.schedule,
        )
    }

    /// Sets the current time for scheduling. The first call also starts the liveness timeouts of
    /// all stores and regions that are already known.
    pub(crate) fn set_placement_time(&mut self, now: Duration) {
        self.schedule.set_now(now);
        if self.cluster.started_at.is_none() {
            self.cluster.started_at = Some(now);
            self.cluster.regions.init_heartbeat_times(now);
        }
        self.stores.start_timeouts(now);
    }

    /// Runs one iteration of the scheduling loop, if one is due.
    pub(super) fn tick_placement(&mut self, now: Duration) {
        self.set_placement_time(now);
        if self.cluster.bootstrapped && self.schedule.start_patrol() {
            let tombstones = self.coordinate(|coordinator| coordinator.tick());
            self.commit_all(tombstones);
        }
    }

    /// Cancels the operators that a change of rules or labels has outdated.
    pub(super) fn cancel_forbidden_operators(&mut self) {
        // A rebuild registers all stores, and must not compile the policies for each.
        if self.schedule.operators().running().len() > 0 {
            self.coordinate(|coordinator| coordinator.cancel_forbidden_operators());
        }
    }

    /// Lends the components to the scheduling code, and commits the IDs that it allocates.
    pub(super) fn coordinate<T>(&mut self, run: impl FnOnce(&mut Coordinator<'_>) -> T) -> T {
        let mut ids = self.time.draft_ids(self.position);
        let policies = self.rules.policies(self.rule_view());
        let result = run(&mut Coordinator {
            state: &mut self.schedule,
            cluster: &mut self.cluster,
            stores: &mut self.stores,
            policies,
            labels: self.rules.labels(),
            ids: &mut ids,
        });
        self.commit_ids(ids);
        result
    }

    #[cfg(feature = "testing")]
    pub(crate) fn schedule(&self) -> &crate::schedule::Schedule {
        &self.schedule
    }

    #[cfg(feature = "testing")]
    pub(crate) fn schedule_mut(&mut self) -> &mut crate::schedule::Schedule {
        &mut self.schedule
    }
}
