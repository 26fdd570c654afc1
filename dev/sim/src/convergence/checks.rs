//! Invariants of the scheduler, checked for each operator step, on each tick and at the end of a
//! run.

use std::{collections::BTreeMap, time::Duration};

use scheduler::{
    DispatchedStep, Instruction, OperatorInfo, PeerChange, PeerChangeKind, RegionInfo, Status,
    Step, StoreState, testing,
};
use types::{KeyRange, Peer, PeerRole, RegionId, StoreId};

use super::{
    cluster::{Cluster, Event, MAX_STORE_DOWN_TIME, SECOND},
    group::Group,
};

/// How long the scheduler may be unaware of a fault: two heartbeat intervals plus the network
/// delay.
const GRACE_PERIOD: Duration = Duration::from_secs(25);

impl Cluster {
    /// Records what `id` is used for, and asserts that it is not used for anything else.
    pub(crate) fn use_id(&mut self, id: u64, usage: String) {
        if let Some(other) = self.used_ids.insert(id, usage.clone()) {
            assert_eq!(other, usage, "ID {id} was allocated twice");
        }
    }

    /// Records the IDs in an outgoing scheduler response.
    pub(crate) fn record_ids(&mut self, event: &Event) {
        match event {
            Event::OperatorStep(step) => {
                if let Instruction::ChangePeer(PeerChange { peer, .. }) = step.instruction {
                    let DispatchedStep { region, .. } = **step;
                    let usage = format!("a peer of region {region} on store {}", peer.store_id);
                    self.use_id(peer.id.0, usage);
                }
            }
            Event::Split(region, ids, _) => {
                self.use_id(ids.region.0, format!("region {}", ids.region));
                for (old, id) in region.peers.iter().zip(&ids.peers) {
                    let store = old.store_id;
                    let usage = format!("a peer of region {} on store {store}", ids.region);
                    self.use_id(id.0, usage);
                }
            }
            _ => {}
        }
    }

    /// Asserts that an operator step would be safe if it were executed now.
    pub(crate) fn check_step(&mut self, step: &DispatchedStep) {
        if let Instruction::TransferLeader { to } = &step.instruction {
            let is_dead = self.machines[&to.store_id].stream_closed;
            assert!(!is_dead, "leader transfer to a dead store: {step:?}");
        }

        let Some(group) = self.groups.get(&step.region) else { return };
        if group.info.region.epoch != step.epoch {
            return; // The leader ignores steps with a stale epoch.
        }

        // Execute the step on a copy of the group, and check the result.
        let mut changed = group.clone();
        if testing::execute(&mut changed.info, &step.instruction, false).is_err() {
            if let Instruction::ChangePeer(PeerChange { kind, peer }) = step.instruction {
                let is_leader = step.leader.id == peer.id;
                assert!(
                    !is_leader || kind != PeerChangeKind::Remove,
                    "step removes the leader: {step:?}"
                );
            }
            return;
        }

        for peer in changed.peers() {
            let is_voter = peer.role != PeerRole::Learner;
            let was_voter =
                group.peers().iter().any(|old| old.id == peer.id && old.role != PeerRole::Learner);
            let has_data = group.had_data.contains(&peer.id);
            assert!(
                !is_voter || was_voter || has_data,
                "step promotes a peer that has no data: {step:?}, {group:?}"
            );
        }

        let voters = |group: &Group| {
            group.peers().iter().filter(|peer| peer.role != PeerRole::Learner).count()
        };
        if voters(&changed) < voters(group) && !group.is_joint() {
            assert!(
                self.fewest_replicas(&group.info.region.range) < voters(group),
                "step leaves too few voters: {step:?}{}",
                self.describe(&group.info)
            );
        }

        let seems_available = |peer: &Peer| {
            let recently = |since: Duration| self.now - since < GRACE_PERIOD;
            let alive = self.machines[&peer.store_id].died_at.is_none_or(recently);
            let lag = changed.lagging.get(&peer.id);
            alive && changed.had_data.contains(&peer.id) && lag.is_none_or(|&since| recently(since))
        };
        let had_quorum = group.has_majority(seems_available);
        let has_quorum = changed.has_majority(seems_available);
        assert!(!had_quorum || has_quorum, "step causes quorum loss: {step:?}, {group:?}");
    }

    /// Asserts that a running operator is cancelled when a heartbeat shows that its region was
    /// split, or had a conf change that the scheduler did not request.
    pub(crate) fn check_operator_after(
        &self,
        before: Option<OperatorInfo>,
        known: Option<&RegionInfo>,
        report: &RegionInfo,
    ) {
        let (Some(before), Some(known)) = (before, known) else { return };
        let range_changed = known.region.epoch.version < report.region.epoch.version;
        let is_new = |peer: &&Peer| !known.region.peers.iter().any(|old| old.id == peer.id);
        let changed_externally = report
            .region
            .peers
            .iter()
            .filter(is_new)
            .any(|peer| self.external_peers.contains(&peer.id));
        if before.status != Status::Running || !(range_changed || changed_externally) {
            return;
        }
        let after = self.scheduler().operator(report.region.id).unwrap().value;
        let is_still_running = after.status == Status::Running && after.steps == before.steps;
        assert!(!is_still_running, "operator kept running after its region changed: {after:?}");
    }

    pub(crate) fn check_every_tick(&mut self) {
        self.check_region_tree();
        self.check_operators();
        self.check_stores();
    }

    /// Asserts that the scheduler's regions do not overlap and that their epochs never regress.
    fn check_region_tree(&mut self) {
        let regions = self.scheduler().scan_regions(&KeyRange::all(), 0).unwrap().value;
        for pair in regions.windows(2) {
            let KeyRange { end, .. } = &pair[0].region.range;
            let KeyRange { start, .. } = &pair[1].region.range;
            assert!(!end.is_empty() && end <= start, "regions overlap: {pair:?}");
        }

        for info in regions {
            let epoch = info.region.epoch;
            let known = self.known_epochs.entry(info.region.id).or_insert(epoch);
            let is_monotonic = known.version <= epoch.version && known.conf_ver <= epoch.conf_ver;
            assert!(
                is_monotonic,
                "epoch of region {} regressed from {known} to {epoch}",
                info.region.id
            );
            *known = epoch;
        }

        // Splits and merges both raise the version of the region that contains a given key. The
        // start keys of regions that were merged away are still checked.
        for group in self.groups.values() {
            self.known_versions.entry(group.info.region.range.start.clone()).or_default();
        }
        for key in &self.known_versions.keys().cloned().collect::<Vec<_>>() {
            let contains_key = |group: &&Group| group.info.region.range.contains(key);
            let group = self.groups.values().find(contains_key).unwrap();
            let Some(found) = self.scheduler().get_region(key).unwrap().value else { continue };
            let version = found.region.epoch.version;
            assert!(
                version <= group.info.region.epoch.version,
                "scheduler has a newer region version than the region itself: {found:?}"
            );

            let known = self.known_versions.entry(key.clone()).or_insert(version);
            assert!(
                *known <= version,
                "region version for a key regressed from {known} to {found:?}"
            );
            *known = version;
        }
    }

    fn check_operators(&mut self) {
        let running = self.scheduler().operators().value;
        let mut adding: BTreeMap<StoreId, usize> = BTreeMap::new();
        // Scatter operators are checked when they are requested.
        for operator in running.iter().filter(|operator| !operator.kinds.contains(&"admin")) {
            let is_same = |old: &OperatorInfo| {
                old.region == operator.region && old.started == operator.started
            };
            if !self.last_running.iter().any(is_same) {
                self.check_plan(operator);
            }
        }
        self.check_merges(&running);
        self.check_balancers(&running);

        if let Some(operator) = running.first() {
            self.last_operator = Some(operator.clone());
            self.last_activity = self.last_activity.max(self.now);
        }
        if running.iter().any(|operator| operator.kinds.contains(&"hot-region")) {
            self.last_hot_move = Some(self.now);
        }

        // Scatter operators may be waiting for their turn.
        for operator in running.iter().filter(|operator| operator.desc != "scatter-region") {
            if let (0, Some(Step::AddLearner { peer })) =
                (operator.finished_steps, operator.steps.first())
            {
                *adding.entry(peer.store_id).or_default() += 1;
            }
        }

        for operator in running.iter().filter(|operator| operator.desc == "replace-down-replica") {
            self.check_replacement(operator);
        }
        for operator in running.iter().filter(|operator| operator.desc == "remove-extra-replica") {
            self.check_removal(operator);
        }

        for (store, count) in adding {
            let limit = self.config.store_add_limit;
            assert!(
                count <= limit,
                "add limit exceeded: {count} peers are being added to store {store}"
            );
        }
    }

    /// Asserts that a `replace-down-replica` operator is only created after the replica's store has
    /// missed heartbeats for `MAX_STORE_DOWN_TIME`. Each operator is checked once, when it first
    /// appears.
    fn check_replacement(&mut self, operator: &OperatorInfo) {
        let (Some(Step::AddLearner { peer: new }), Some(Step::RemovePeer { peer: removed })) =
            (operator.steps.first(), operator.steps.last())
        else {
            return;
        };
        if !self.checked.insert(new.id) {
            return;
        }
        let machine = &self.machines[&removed.store_id];
        let time_without_heartbeat =
            self.now - machine.missed_since(self.now).min(machine.last_heartbeat);
        let is_tombstone = self.store_state(removed.store_id) == Some(StoreState::Tombstone);
        assert!(
            is_tombstone || time_without_heartbeat + SECOND >= MAX_STORE_DOWN_TIME,
            "replica replaced after only {time_without_heartbeat:?} without heartbeats: \
             {operator:?}"
        );
    }

    /// Asserts that dead peers are removed first when a region has too many replicas. Each operator
    /// is checked once, when it first appears.
    fn check_removal(&mut self, operator: &OperatorInfo) {
        let Some(&Step::RemovePeer { peer: removed }) = operator.steps.last() else { return };
        if !self.checked.insert(removed.id) {
            return;
        }

        let known = self.scheduler().get_region_by_id(operator.region).unwrap().value.unwrap();
        let voters = known.region.peers.iter().filter(|peer| peer.role == PeerRole::Voter);
        let dead: Vec<&Peer> = voters
            .filter(|peer| {
                let machine = &self.machines[&peer.store_id];
                machine
                    .died_at
                    .is_some_and(|died| self.now - died.max(machine.last_heartbeat) > GRACE_PERIOD)
            })
            .collect();

        let machine = &self.machines[&removed.store_id];
        let was_healthy = machine.is_alive()
            && self.now - machine.last_heartbeat < 15 * SECOND
            && self.store_state(removed.store_id) == Some(StoreState::Up);
        assert!(
            dead.is_empty() || !was_healthy,
            "healthy peer removed while {dead:?} are dead: {}",
            self.describe_operator(operator)
        );
    }

    /// Asserts that tombstone stores have no peers.
    fn check_stores(&mut self) {
        for id in self.scheduler().removed_stores() {
            for group in self.groups.values() {
                let Some(peer) = group.info.region.peer_on(id) else { continue };
                let age = self.now - group.added_at[&peer.id];
                assert!(age < GRACE_PERIOD, "tombstone store {id} still has {peer:?} in {group:?}");
            }
        }
    }

    /// Returns the reason why the cluster has not converged, or `None` if it has.
    pub(crate) fn convergence_blocker(&self) -> Option<String> {
        if let Some(operator) = self.scheduler().operators().value.first() {
            return Some(format!("{operator:?} is still running"));
        }
        if self.now < self.last_activity + self.merge_delay().max(self.sampling_delay()) {
            return Some("the scheduler was active recently".to_owned());
        }

        let in_service = self.in_service();
        for group in self.groups.values() {
            if let Some(blocker) = self.region_blocker(group, &in_service) {
                return Some(blocker);
            }
        }

        // A replica stays on an offline store if its rules allow no other store.
        let is_empty =
            |id| self.groups.values().all(|group| group.info.region.peer_on(id).is_none());
        let is_offline = |id| self.store_state(id) == Some(StoreState::Offline);
        if let Some(id) = self.machines.keys().find(|&&id| is_offline(id) && is_empty(id)) {
            return Some(format!("store {id} is still being decommissioned"));
        }

        let blocker = self.missing_merge().or_else(|| self.traffic_blocker(&in_service));
        let blocker = blocker.or_else(|| self.sickness_blocker(&in_service));
        blocker.or_else(|| self.imbalance(&in_service))
    }

    /// Returns the reason why a region has not converged, if there is one.
    fn region_blocker(&self, group: &Group, in_service: &[StoreId]) -> Option<String> {
        let region = &group.info.region;
        if self.spans_rule_bound(&region.range) {
            return Some(format!("region {} spans a bound of {:?}", region.id, self.rules));
        }

        let known = self.scheduler().get_region_by_id(region.id).unwrap().value;
        let is_current = |known: &RegionInfo| {
            let size = group.info.approximate_size;
            let leader = group.info.leader;
            (&known.region, known.leader, known.approximate_size) == (region, leader, size)
        };
        if !known.is_some_and(|known| is_current(&known)) {
            return Some(format!("scheduler's view of region {} is stale: {group:?}", region.id));
        }

        // The rules of a labelled cluster may be unsatisfiable. `check_placement` decides that.
        if self.topology.is_some() {
            return None;
        }
        if region.peers.iter().any(|peer| peer.role != PeerRole::Voter) {
            return Some(format!("region {} has non-voter peers: {group:?}", region.id));
        }
        let desired = self.desired_replicas(&region.range);
        if region.peers.len() != desired {
            return Some(format!(
                "region {} does not have {desired} replicas: {group:?}",
                region.id
            ));
        }
        if let Some(peer) = region.peers.iter().find(|peer| !in_service.contains(&peer.store_id)) {
            return Some(format!(
                "region {} has {peer:?} on a store that is not in service",
                region.id
            ));
        }
        if !region.peers.iter().all(|peer| group.has_data(peer.id)) {
            return Some(format!("region {} has lagging peers", region.id));
        }
        None
    }

    /// Describes a peer move or leader transfer that is still needed to balance the stores. Returns
    /// `None` if they are balanced.
    fn imbalance(&self, in_service: &[StoreId]) -> Option<String> {
        const REGION_WEIGHT_MIN: u64 = types::limits::REGION_WEIGHT_MIN;
        let weight = |group: &Group| group.info.approximate_size.max(REGION_WEIGHT_MIN);
        let total_weight = |store: StoreId| -> u64 {
            let is_on_store = |group: &&Group| group.info.region.peer_on(store).is_some();
            self.groups.values().filter(is_on_store).map(weight).sum()
        };
        let leader_count = |store: StoreId| -> u64 {
            let is_led_by_store =
                |group: &&Group| group.info.leader.is_some_and(|l| l.store_id == store);
            self.groups.values().filter(is_led_by_store).count() as u64
        };

        for &from in in_service {
            for &to in in_service.iter().filter(|&&to| !self.is_sick(to)) {
                // A region with traffic stays where it is if moving it would unbalance the traffic.
                for group in self.groups.values().filter(|group| group.rates == [0; 2]) {
                    let region = &group.info.region;
                    let on_from = region.peer_on(from);
                    let on_to = region.peer_on(to);
                    if on_from.is_some()
                        && on_to.is_none()
                        && (total_weight(to) + weight(group)) * self.capacity_tib(from)
                            < (total_weight(from) - weight(group)) * self.capacity_tib(to)
                        && self.may_move(group, from, to)
                    {
                        return Some(format!(
                            "a peer should move from store {from} to store {to}{}",
                            self.describe(&group.info)
                        ));
                    }

                    let is_leader = group.info.leader.is_some_and(|leader| leader.store_id == from);
                    let tolerance = self.config.leader_tolerance;
                    if is_leader
                        && on_to.is_some()
                        && leader_count(to) + 2 * tolerance <= leader_count(from)
                        && self.may_lead(group, to)
                    {
                        return Some(format!(
                            "the leader should move to store {to}{}",
                            self.describe(&group.info)
                        ));
                    }
                }
            }
        }
        None
    }

    /// Asserts that the scheduler's view of the regions matches the model.
    pub(crate) fn check_cluster_view(&self) {
        let known = self.scheduler().scan_regions(&KeyRange::all(), 0).unwrap().value;
        let known: BTreeMap<RegionId, _> =
            known.iter().map(|info| (info.region.id, (info.region.clone(), info.leader))).collect();
        let real: BTreeMap<RegionId, _> = self
            .groups
            .iter()
            .map(|(id, group)| (*id, (group.info.region.clone(), group.info.leader)))
            .collect();
        assert_eq!(known, real, "scheduler's cluster view differs from the model");
    }
}
