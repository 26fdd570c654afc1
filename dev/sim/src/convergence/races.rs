//! Rare races in which the scheduler once failed. Each has a counter that a pinned seed must reach.
//!
//! Random faults reach two of them only once in thousands of seeds, and any change of the scheduler
//! leads such a seed elsewhere. Those two are staged at the end of a run.

use scheduler::{Change, DispatchedStep, Status, Step, StoreState, StoreStats};
use types::{RegionId, StoreId};

use super::{
    cluster::{Cluster, Event, MINUTE, SECOND},
    group::Group,
};
use crate::counts::count;

impl Cluster {
    /// Stages the races with leaving stores. No store sends a heartbeat from now on.
    pub(super) fn stage_races(&mut self) {
        let store = self.add_store();
        for machine in self.machines.values_mut() {
            machine.partitioned_until = self.now + MINUTE;
        }
        self.decommission_with_unreported_peer(store);
        self.disconnect_transferee();
    }

    /// Decommissions an empty store just after a region has added a peer to it.
    fn decommission_with_unreported_peer(&mut self, store: StoreId) {
        let stats = StoreStats {
            store_id: store,
            capacity: 1 << 40,
            available: 1 << 39,
            ..StoreStats::default()
        };
        self.handle(Event::StoreHeartbeat(Box::new(stats)));
        let Some((region, _)) = self.start_operator(|from| Change::Replace { from, to: store })
        else {
            return;
        };

        self.make_durable();
        for step in self.call(|core, _| core.take_dispatched_steps()).value {
            self.handle(Event::OperatorStep(Box::new(step)));
        }
        let _ = self.call(|core, _| core.remove_store(store)).unwrap();
        self.run_for(5 * SECOND);

        // The decommissioning cancels the operator, which was the only sign of the new peer.
        let operator = self.scheduler().operator(region).unwrap().value;
        let has_peer = self.groups.values().any(|it| it.info.region.peer_on(store).is_some());
        if has_peer && matches!(operator.status, Status::Canceled(_)) {
            count("race_unreported_peer_on_offline_store");
            let state = self.store_state(store);
            assert_eq!(state, Some(StoreState::Offline), "store {store} still has a peer");
        }
    }

    /// Closes a store's stream while a leader transfer to it waits for the next tick.
    /// [`Cluster::check_step`] fails unless the scheduler withdraws the step.
    fn disconnect_transferee(&mut self) {
        let Some((_, store)) = self.start_operator(|to| Change::TransferLeader { to }) else {
            return;
        };

        count("race_queued_transfer_loses_target");
        self.machines.get_mut(&store).unwrap().stream_closed = true;
        self.call(|core, _| core.store_stream_closed(store));
        self.run_for(SECOND);
    }

    /// Starts an operator for the first connected follower whose `change` the scheduler accepts.
    fn start_operator(
        &mut self,
        change: impl Fn(StoreId) -> Change,
    ) -> Option<(RegionId, StoreId)> {
        let mut followers = Vec::new();
        for (&region, group) in &self.groups {
            let leader = group.info.leader.map(|leader| leader.store_id);
            let stores = group.peers().iter().map(|peer| peer.store_id);
            followers.extend(stores.filter(|&it| Some(it) != leader).map(|it| (region, it)));
        }
        followers.into_iter().find(|&(region, store)| {
            self.is_in_service(store)
                && !self.is_heartbeat_overdue(store)
                && self.call(|core, _| core.add_operator(region, change(store))).is_ok()
        })
    }

    /// Counts the steps that demote a dead surplus voter.
    pub(super) fn observe_step(&self, step: &DispatchedStep) {
        if let Ok(operator) = self.scheduler().operator(step.region)
            && let [Step::DemoteVoter { peer }] = operator.value.steps[..]
            && !self.machines[&peer.store_id].is_alive()
        {
            count("race_dead_voter_demoted");
        }
    }

    /// Notes a transfer that is about to take the last leader from a connected store.
    pub(super) fn observe_transfer(&mut self, source: StoreId) {
        if self.leaders_on(source) == 1 && !self.is_heartbeat_overdue(source) {
            self.drained.insert(source);
        }
    }

    /// Counts the stores that seem to have lost their leaders because they were disconnected.
    pub(super) fn observe_store_heartbeat(&mut self, store: StoreId) {
        let machine = &self.machines[&store];
        if self.drained.remove(&store)
            && self.is_heartbeat_overdue(store)
            && machine.missed_since(self.now) == self.now
            && self.is_in_service(store)
            && self.leaders_on(store) == 0
        {
            count("race_drained_store_misses_heartbeats");
        }
    }

    fn leaders_on(&self, store: StoreId) -> usize {
        let is_led = |group: &&Group| group.info.leader.is_some_and(|it| it.store_id == store);
        self.groups.values().filter(is_led).count()
    }

    fn is_heartbeat_overdue(&self, store: StoreId) -> bool {
        self.now > self.machines[&store].last_heartbeat + self.config.store_disconnect_time
    }
}
