//! The phases of a cluster run, and the goal that ends each one:
//!
//! 1. **Chaos**: faults are injected while clients write and read, regions split and merge, and
//!    peers move.
//! 2. **Survivors**: faults stop, but one store may stay down if every region tolerates that.
//!    Within the liveness bound, a sample of keys from every region must be written and read, and
//!    the scheduler must restore the replica count of every region.
//! 3. **Sick** (only in liveness mode): some or all machines have a lasting fault, and the
//!    cluster must keep serving with bounded resources.
//! 4. **All**: all machines recover and the clients stop. Replicas must converge, stale peers must
//!    be destroyed, and the regions must cover the key space exactly once.
//! 5. **Loss** (only in some runs): at least half of the stores or their logs are lost, and the
//!    cluster is recovered from the surviving stores. The cluster must converge again, and a region
//!    that had a surviving replica must not lose any data. The loss may interrupt merges, and one
//!    survivor may be corrupt.
//! 6. **Last copy** (in some runs without a loss): all but one replica of some regions are corrupt,
//!    while machines restart and replicas are removed. An intact replica must survive.
//!
//! The safety checkers and the check of the health verdict run throughout all phases. Phases 4 and
//! 5 end only when the verdict is healthy.

use std::collections::{BTreeMap, BTreeSet};

use raftstore::store::Input;
use types::{PeerRole, Region, RegionId};

use super::{Cluster, has_conf_change};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
    nemesis::NemesisAction,
    rng::{index, log_uniform, pick, shuffle},
    runner::{Scope, Sickness},
    store::{
        Action,
        clients::{Access, is_voter},
        liveness::Liveness,
        process::Event,
        recovery::Recovery,
        rules::Rules,
        saturation::{self, Saturation},
        sickness::{Condition, LastingFault, Service, ZONES},
    },
    swarm::SECOND,
    world::{MachineId, Side, Time},
};

/// The maximum number of random keys that the liveness check writes and reads.
const LIVENESS_KEYS: usize = 60;

/// The time within which a cluster with sick stores must serve the required writes. A healthy
/// cluster needs about 15 s.
const SICK_TIMEOUT: Time = 120 * SECOND;

/// The time without requests after which all regions have hibernated.
const HIBERNATION_TIME: Time = 4 * SECOND;

/// The share of runs in which a snapshot after the last fault outlasts every timeout.
const LONG_TRANSFER_PROBABILITY: f64 = 0.05;

/// The duration of the faults in the last copy phase.
const LAST_COPY_FAULTS: Time = 8 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Chaos,
    Survivors,
    Sick,
    All,
    Loss,
    LastCopy { faults_until: Time },
    Done,
}

impl Cluster {
    /// Ends the chaos phase, or reports that a later phase has missed its goal.
    pub(super) fn on_phase_deadline(&mut self) -> Verdict {
        let seconds = self.options.liveness_bound() / SECOND;
        match self.phase {
            Phase::Chaos => {
                self.enter_survivors_phase();
                Ok(())
            }
            Phase::Survivors => {
                if self.is_serving()
                    && let Some(details) = self.txns.lagging_feed()
                {
                    return Err(Violation::new("feeds catch up", details + &self.world.describe()));
                }
                let details = format!(
                    "{seconds} s after healing, {} keys are still unavailable (for example {:?}); \
                     pending transactional workloads: {:?}; fully replicated: {}; dead machines: \
                     {:?}{}",
                    self.clients.outstanding_keys(),
                    self.clients.first_outstanding_key(),
                    self.txns.outstanding_keys(),
                    self.placement.is_fully_replicated(&self.world),
                    self.dead,
                    self.world.describe()
                );
                Err(Violation::new("surviving stores serve all keys and restore replicas", details))
            }
            Phase::Sick => {
                let details = format!("too few writes{}", self.world.describe());
                Err(Violation::new("requests finish in time", details))
            }
            Phase::All | Phase::Loss | Phase::LastCopy { .. } => {
                if self.options.ends_with_corruption && self.phase != Phase::All {
                    self.world.check_intact_copies()?;
                }
                let reason = self.world.find_divergence().unwrap_or_default();
                let details = format!(
                    "phase {:?}, not converged after {seconds} s without faults: {reason}; dead \
                     machines: {:?}{}",
                    self.phase,
                    self.dead,
                    self.world.describe()
                );
                Err(Violation::new("replicas converge", details))
            }
            Phase::Done => Ok(()),
        }
    }

    fn enter_survivors_phase(&mut self) {
        self.heal();
        self.boot_all();

        // A scheduler group tolerates the loss of one member.
        let needs_all = self.options.sickness.is_some_and(|fault| fault.scope != Scope::Minority);
        if self.world.harness.has_scheduler_group() && !needs_all && self.rng.chance(0.5) {
            let random_member =
                self.world.harness.stores.len() + index(&mut self.rng, self.options.schedulers);
            // If a member is being replaced, take down that member. The group may already be
            // running without it, and could not tolerate losing a second member.
            let machine =
                self.world.harness.members.machine_being_replaced().unwrap_or(random_member);
            self.world.crash(machine);
            self.dead.insert(machine);
        }

        // Pick a store to take down later, once the cluster can tolerate its loss.
        if self.options.sickness.is_none() && self.rng.chance(0.6) {
            self.to_take_down = Some(index(&mut self.rng, self.world.harness.stores.len()));
        }

        for machine in 0..self.world.harness.stores.len() {
            self.world.input(machine, Event::Store(Box::new(Input::ReportAll)).into());
        }
        self.world.harness.executes_operators = true;
        self.world.harness.faults_ended = true;

        self.require_progress();
        self.phase = Phase::Survivors;
        self.deadline = self.world.now() + self.options.liveness_bound();
    }

    /// Picks the keys that the liveness check must write and read.
    fn require_progress(&mut self) {
        let mut keys: Vec<usize> = (0..self.options.keys).collect();
        shuffle(&mut self.rng, &mut keys);
        keys.truncate(if self.options.sickness.is_some() { 1 } else { LIVENESS_KEYS });
        // Include at least one key from each region.
        let names = self.clients.names();
        let one_per_region: Vec<usize> = self
            .world
            .scheduler_regions()
            .iter()
            .filter_map(|known| names.iter().position(|name| known.region.range.contains(name)))
            .collect();
        self.clients.require_keys(
            keys.into_iter().chain(one_per_region),
            Access::Put,
            self.world.now(),
        );
        self.txns.require_progress(&mut self.world);
    }

    /// Takes a machine out of service by crashing it, isolating it or stalling its disk.
    fn take_down(&mut self, machine: MachineId) {
        self.record_fault_on(machine);
        self.dead.insert(machine);
        match self.rng.range(0..3) {
            0 => self.world.crash(machine),
            1 => self.world.network.set_isolated(machine, Side::Both, true),
            _ => {
                let until = self.world.now() + 1_000 * SECOND;
                self.world.disk_mut(machine).files.stall(until);
            }
        }
    }

    fn heal(&mut self) {
        self.nemesis.stop(&mut self.world, &self.swarm);
        for machine in 0..self.world.len() {
            self.world.with(machine, |process, _| process.stall_applier(0));
            self.world.disk_mut(machine).condition = Condition::default();
            if self.world.disk(machine).files.is_faulty() {
                self.world.crash(machine);
            }
        }
    }

    /// Injects the lasting fault. Does nothing while replicas are moving.
    fn try_enter_sick_phase(&mut self, fault: LastingFault) {
        let now = self.world.now();
        if let Some(plan) = self.options.saturation.clone() {
            self.saturation = Some(Saturation::start(&mut self.world, plan, self.rng.fork()));
            self.phase = Phase::Sick;
            self.deadline = now + saturation::DURATION + SICK_TIMEOUT;
            return;
        }

        self.clients.is_quiet = fault.starts_idle;
        if fault.starts_idle && now < *self.idle_since.get_or_insert(now) + HIBERNATION_TIME {
            return;
        }
        let Some(sick) = self.pick_sick_machines(fault) else { return };

        if matches!(fault.kind, Sickness::Down | Sickness::Stopped)
            && fault.service() == Service::Full
        {
            self.dead.extend(&sick);
        }
        let rng = self.rng.fork();
        self.liveness = Some(Liveness::start(&mut self.world, &mut self.clients, fault, sick, rng));
        self.phase = Phase::Sick;
        let timeout =
            if fault.service() == Service::Slow { 2 * SICK_TIMEOUT } else { SICK_TIMEOUT };
        self.deadline = now + fault.duration() + timeout;
    }

    /// Returns the machines in the fault's scope, or `None` if the cluster is not ready for it.
    fn pick_sick_machines(&mut self, fault: LastingFault) -> Option<Vec<MachineId>> {
        let mut stores: Vec<MachineId> = (0..self.world.harness.stores.len()).collect();
        shuffle(&mut self.rng, &mut stores);
        if fault.is_drill || self.rng.chance(0.7) {
            stores.sort_by_key(|&machine| !self.hosts_leader(machine));
        }

        let minority = self.options.replicas / 2;
        let sick: Vec<MachineId> = match fault.scope {
            Scope::Minority => stores[..minority].to_vec(),
            Scope::Zone => (stores[0] % ZONES..self.world.len()).step_by(ZONES).collect(),
            Scope::SchedulerLeader => vec![self.world.harness.scheduler()],
            Scope::Majority => stores[..stores.len() - minority].to_vec(),
            Scope::All => (0..self.world.len()).collect(),
        };

        stores.retain(|machine| sick.contains(machine));
        let is_spread = |(_, region): &(MachineId, Region)| {
            let peers =
                stores.iter().filter_map(|&it| region.peer_on(self.world.harness.stores[it]));
            peers.count() <= minority
        };
        let is_ready = stores.iter().all(|&machine| self.tolerates_loss_of(machine))
            && self.rules.as_ref().is_none_or(|rules| rules.are_met(&self.world))
            && (fault.scope == Scope::Minority || self.all_running())
            && (fault.scope != Scope::Zone || self.world.regions().values().all(is_spread));
        is_ready.then_some(sick)
    }

    fn leave_sick_phase(&mut self) -> Verdict {
        if self.options.sickness.is_some_and(LastingFault::loses_data) {
            self.phase = Phase::Done;
            self.is_checked = true;
            return self.clients.check_histories();
        }
        self.enter_all_phase();
        self.world.cure();
        Ok(())
    }

    fn enter_all_phase(&mut self) {
        self.clients.stop();
        self.txns.stop();
        self.world.network.heal();
        // Restart the machines that were taken down, because I/O queued on a stalled disk would not
        // complete in time.
        for machine in std::mem::take(&mut self.dead) {
            self.world.crash(machine);
        }
        self.boot_all();
        if let Some(rules) = &mut self.rules {
            rules.on_healed(&self.world);
        }
        self.world.harness.is_next_transfer_long =
            self.rules.is_none() && self.rng.chance(LONG_TRANSFER_PROBABILITY);
        self.phase = Phase::All;
        self.deadline = self.world.now() + self.options.liveness_bound();
    }

    /// Chooses at least half of the stores to be lost, so that most regions lose their quorum.
    /// Starts some merges first, and schedules the loss to interrupt them.
    fn enter_loss_phase(&mut self) -> Verdict {
        let mut machines: Vec<MachineId> = (0..self.world.harness.stores.len()).collect();
        shuffle(&mut self.rng, &mut machines);
        machines.truncate(machines.len().div_ceil(2).max(index(&mut self.rng, machines.len())));
        self.to_lose = machines;
        if self.would_lose_data() {
            // Some data is about to be lost, so check the client histories now.
            self.check_histories()?;
        }

        self.phase = Phase::Loss;
        self.deadline = self.world.now() + self.options.liveness_bound();
        if self.options.merge_interval == 0 {
            self.lose_quorum();
            return Ok(());
        }

        // Start merges, so that the loss can interrupt them.
        self.world.harness.executes_operators = false;
        for _ in 0..4 {
            self.placement.merge(&mut self.world);
        }
        let delay = log_uniform(&mut self.rng, 2e3, 2e6) as u64;
        self.world.schedule(delay, Action::LoseQuorum);
        Ok(())
    }

    /// Returns true if some region has peers only on the machines that are about to be lost.
    fn would_lose_data(&self) -> bool {
        let survives = |peer: &types::Peer| {
            let machine = self.world.harness.machine_of(peer.store_id);
            machine.is_some_and(|machine| !self.to_lose.contains(&machine))
        };
        !self.world.regions().values().all(|(_, region)| region.peers.iter().any(survives))
    }

    /// Permanently loses the chosen stores, and starts the recovery.
    pub(super) fn lose_quorum(&mut self) {
        self.world.harness.executes_operators = true;
        let is_premature = !self.is_checked && self.would_lose_data();
        let lost = std::mem::take(&mut self.to_lose);
        if is_premature {
            // An operator step that was in flight has moved a peer. Choose the stores again.
            self.phase = Phase::All;
            return;
        }

        let mut survivors: BTreeSet<_> = self.world.harness.stores.iter().copied().collect();
        for machine in lost {
            if self.keeps_engine() {
                self.lose_log(machine);
                continue;
            }
            let store = self.world.harness.stores[machine];
            self.world.crash(machine);
            self.dead.insert(machine);
            self.placement.forget(store);
            survivors.remove(&store);
        }

        // Only one survivor is corrupt, because the pending merges have already passed the guard.
        if self.options.ends_with_corruption {
            let running: Vec<MachineId> = self.world.stores().map(|it| it.0).collect();
            let machine = *pick(&mut self.rng, &running);
            self.world.corrupt_spare_replicas(machine, &mut self.rng);
        }

        count("quorums_lost");
        self.recovery = Recovery::new(survivors);
    }

    fn enter_last_copy_phase(&mut self) -> Verdict {
        // Corrupt data cannot be compared with the client histories.
        self.check_histories()?;
        let mut machines: Vec<MachineId> = (0..self.world.harness.stores.len()).collect();
        shuffle(&mut self.rng, &mut machines);
        for &machine in &machines {
            self.world.corrupt_spare_replicas(machine, &mut self.rng);
        }

        // The last store has the most sole intact replicas. Without it, they rebuild no others.
        if let Some(&last) = machines.last() {
            self.world.crash(last);
            let delay = self.rng.range(1..LAST_COPY_FAULTS);
            self.world.schedule(delay, NemesisAction::Boot(last).into());
        }

        let faults_until = self.world.now() + LAST_COPY_FAULTS;
        self.phase = Phase::LastCopy { faults_until };
        self.deadline = faults_until + self.options.liveness_bound();
        Ok(())
    }

    /// Returns true if a process is running on every machine. A store cannot register and start
    /// until there is a scheduler leader.
    pub(super) fn all_running(&self) -> bool {
        (0..self.world.len()).all(|machine| self.world.process(machine).is_some())
    }

    /// Returns true if the required keys were served, and all regions have their replicas.
    fn is_serving(&self) -> bool {
        // A rule may need a store that is down, so a later phase checks the rules.
        let is_replicated = match self.rules {
            Some(_) => self.placement.has_enough_voters(&self.world),
            None => self.placement.is_fully_replicated(&self.world),
        };
        self.clients.outstanding_keys() == 0
            && self.txns.outstanding_keys().is_empty()
            && is_replicated
    }

    /// Returns true once the replicas have converged, and the verdict has then become healthy.
    fn has_recovered(&mut self) -> bool {
        let has_converged = !self.status.is_repaired() && self.world.find_divergence().is_none();
        if has_converged || self.status.was_repairing(&self.world) {
            self.status.on_repaired(&mut self.world);
            self.deadline = self.world.now() + self.options.liveness_bound();
        }

        // The scheduler may have started to move a replica in the meantime.
        let has_recovered = self.status.is_confirmed() && self.world.find_divergence().is_none();
        if has_recovered {
            self.status.reset(&mut self.world);
        }
        has_recovered
    }

    /// Advances to the next phase if the current phase has reached its goal.
    pub(super) fn check_phase(&mut self) -> Verdict {
        // The time for the recovery starts when the long transfer ends.
        if let Some(verdict) = self.world.check_long_transfer() {
            self.status.postpone(&mut self.world);
            self.deadline = self.world.now() + self.options.liveness_bound();
            return verdict;
        }

        match self.phase {
            Phase::Survivors => {
                // Take the chosen store down as soon as the cluster can tolerate its loss.
                if let Some(machine) = self.to_take_down
                    && self.tolerates_loss_of(machine)
                {
                    self.to_take_down = None;
                    self.take_down(machine);
                    self.require_progress();
                    self.deadline = self.world.now() + self.options.liveness_bound();
                } else if self.is_serving() && self.txns.lagging_feed().is_none() {
                    match self.options.sickness {
                        Some(fault) => self.try_enter_sick_phase(fault),
                        None => self.enter_all_phase(),
                    }
                }
            }
            Phase::Sick => {
                if let Some(liveness) = &mut self.liveness
                    && liveness.step(&mut self.world, &mut self.clients, &mut self.txns)?
                {
                    self.leave_sick_phase()?;
                }
                if let Some(saturation) = &mut self.saturation
                    && saturation.step(&mut self.world)?
                {
                    self.saturation = None;
                    self.leave_sick_phase()?;
                }
            }
            Phase::All if self.rules.as_ref().is_some_and(Rules::is_pending) => {}
            Phase::All => {
                if !self.all_running() || !self.has_recovered() {
                    return Ok(());
                }
                self.world.harness.is_next_transfer_long = false;
                if self.options.ends_with_quorum_loss {
                    self.enter_loss_phase()?
                } else if self.options.ends_with_corruption {
                    self.enter_last_copy_phase()?
                } else {
                    self.phase = Phase::Done;
                }
            }
            Phase::LastCopy { faults_until } => {
                if self.world.now() < faults_until {
                    self.world.endanger_replicas(&mut self.placement, &mut self.rng);
                } else if self.all_running() && self.world.check_intact_copies().is_ok() {
                    self.phase = Phase::Done;
                }
            }
            Phase::Loss if !self.to_lose.is_empty() => {}
            Phase::Loss => {
                let is_recovered = self.recovery.step(&mut self.world);
                if is_recovered
                    && self.placement.is_fully_replicated(&self.world)
                    && self.has_recovered()
                {
                    self.phase = Phase::Done;
                } else if !self.status.is_repaired() && self.rng.chance(0.02) {
                    // Crash a machine to check that an interrupted recovery resumes.
                    let machine = index(&mut self.rng, self.world.len());
                    self.world.crash(machine);
                    self.world.schedule(SECOND / 10, NemesisAction::Boot(machine).into());
                }
            }
            Phase::Chaos | Phase::Done => {}
        }
        Ok(())
    }

    /// Returns true if the cluster can safely lose `machine`. All of the following must hold:
    ///
    /// - All other machines are running, and no other store is about to be declared down.
    /// - Every region with a peer on the machine keeps its quorum without that peer and without the
    ///   peers on stores that were lost earlier.
    /// - No replica is corrupt or reset.
    /// - No log contains an unapplied conf change, and all peers agree on their region's epoch.
    /// - The scheduler is not recovering from a disk rollback. That recovery needs a report from
    ///   every store.
    pub(super) fn tolerates_loss_of(&self, machine: MachineId) -> bool {
        let stores = &self.world.harness.stores;
        let lost_store = stores[machine];
        // A frozen process may still have an admin request queued.
        let is_responsive = |machine| {
            self.world.process(machine).is_some() && self.world.freeze_scope(machine).is_none()
        };
        if !self.placement.others_are_healthy(&self.world, lost_store)
            || !(0..self.world.len())
                .filter(|machine| !self.dead.contains(machine))
                .all(is_responsive)
            || self.world.harness.is_rolled_back
            || self.world.corrupt_machines().next().is_some()
            || !self.placement.reset_stores.is_empty()
            || self.world.stores().any(|(_, _, process)| process.store.has_reset_peers())
        {
            return false;
        }

        let mut known: BTreeMap<RegionId, Region> = BTreeMap::new();
        for (_, store, process) in self.world.stores() {
            for region in process.store.regions() {
                let is_joint = region
                    .peers
                    .iter()
                    .any(|peer| !matches!(peer.role, PeerRole::Voter | PeerRole::Learner));
                // Count a learner on the store to be lost as a voter, because the learner may be
                // about to be promoted.
                let counts_as_voter =
                    |peer: &&types::Peer| is_voter(peer) || peer.store_id == lost_store;
                let voters = region.peers.iter().filter(counts_as_voter);
                let remaining = voters
                    .clone()
                    .filter(|peer| peer.store_id != lost_store && stores.contains(&peer.store_id))
                    .count();

                // The scheduler may remove surplus voters before it notices the loss.
                let keeps_quorum = 2 * remaining > voters.count() && self.options.replicas >= 3;

                let epochs_agree =
                    known.get(&region.id).is_none_or(|known| known.epoch == region.epoch);
                let applied = process.store.applied(region.id).map_or(0, |applied| applied.index);
                let is_affected = region.peer_on(lost_store).is_some() || store == lost_store;
                let has_pending_change = has_conf_change(&process.log, region.id, applied);
                if (is_affected && !keeps_quorum) || is_joint || !epochs_agree || has_pending_change
                {
                    return false;
                }
                known.insert(region.id, region.clone());
            }
        }
        true
    }
}
