//! Lasting faults in the modelled cluster: one store with a slow disk, and one that is short of
//! space. The cluster must converge and stay idle while they last, and again after they end.

use std::time::Duration;

use scheduler::{Fault, StoreStats};
use types::{PeerRole, StoreId, limits};

use super::{
    cluster::{Cluster, Event, MIB},
    group::Group,
    slow_disks::LONGEST_PROBATION,
};
use crate::counts::count;

/// The free space that the scheduler must restore. The disk keeps its capacity, or else the region
/// balancer would drain it anyway.
const FLOOR_BYTES: u64 = limits::LOW_SPACE_BYTES / 2;

/// How long the scheduler gives no optional replicas to a store that was short of space.
const REFILL_DELAY: Duration = Duration::from_mins(10);

/// The stage of the lasting faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sickness {
    NotStarted,
    Active {
        slow: StoreId,
        small: StoreId,
        /// The free space on the small disk if it held no replicas.
        space_bytes: u64,
    },
    Ended,
}

impl Cluster {
    /// Starts the faults, or ends them. Returns false if they have already ended.
    pub(super) fn advance_sickness(&mut self) -> bool {
        self.sickness = match self.sickness {
            Sickness::NotStarted => self.start_sickness(),
            Sickness::Active { .. } => Sickness::Ended,
            Sickness::Ended => return false,
        };
        self.last_activity = self.now;
        if self.rng.chance(0.5) {
            let delay = self.random_seconds(1..90);
            self.after(delay, Event::Failover);
            self.last_activity += delay;
        }

        // Under random rules, the model cannot predict all moves off the slow store, or back to the
        // store that was full.
        if self.topology.is_some() {
            let has_ended = self.sickness == Sickness::Ended;
            self.last_activity +=
                if has_ended { REFILL_DELAY } else { self.config.slow_store_drain_time };
        }
        true
    }

    /// Returns how long the scheduler waits on purpose before it completes the current stage.
    pub(super) fn sickness_delay(&self) -> Duration {
        match self.sickness {
            Sickness::NotStarted => Duration::ZERO,
            Sickness::Active { .. } => self.config.slow_store_drain_time,
            Sickness::Ended => LONGEST_PROBATION,
        }
    }

    pub(super) fn is_evicted_automatically(&self, store: StoreId) -> bool {
        self.scheduler().store_faults(store).contains(&Fault::Evicted)
    }

    /// Lets a store react to its heartbeat response. Like the stores of other programs, it leaves a
    /// manual eviction to the scheduler.
    pub(super) fn shed_leaders(&mut self, store: StoreId) {
        if !self.is_evicted_automatically(store) {
            return;
        }
        // The balancers return to the store after its probation.
        if self.sickness == Sickness::Ended {
            self.last_activity = self.last_activity.max(self.now);
        }

        let is_led = |group: &Group| group.info.leader.is_some_and(|it| it.store_id == store);
        let led = self.groups.iter().filter(|(_, group)| is_led(group));
        for region in Vec::from_iter(led.map(|(region, _)| *region)) {
            let is_fit = |this: &Cluster, to| !this.is_sick(to) && !this.scheduler().is_evicted(to);
            if self.change_leader(region, is_fit) {
                count("leaders_shed");
            }
        }
    }

    fn start_sickness(&mut self) -> Sickness {
        count("sicknesses");
        let mut stores = self.in_service();
        let slow = stores.swap_remove(self.rng.range(0..stores.len() as u64) as usize);
        let small = stores[self.rng.range(0..stores.len() as u64) as usize];
        self.add_store();

        // Either the store is full, or half of its data has to leave.
        let space_bytes =
            if self.rng.chance(0.3) { 60 * MIB } else { FLOOR_BYTES + self.used_bytes(small) / 2 };
        Sickness::Active { slow, small, space_bytes }
    }

    /// Adds the state of the store's disk to a heartbeat.
    pub(super) fn report_disk(&self, stats: &mut StoreStats) {
        let Sickness::Active { slow, small, space_bytes } = self.sickness else { return };
        stats.health.is_disk_slow = stats.store_id == slow;
        if stats.store_id == small {
            stats.available = space_bytes.saturating_sub(self.used_bytes(small));
        }
    }

    pub(super) fn is_sick(&self, store: StoreId) -> bool {
        matches!(self.sickness, Sickness::Active { slow, small, .. } if [slow, small].contains(&store))
    }

    /// Describes what the scheduler still has to do about the faults, if anything.
    pub(super) fn sickness_blocker(&self, in_service: &[StoreId]) -> Option<String> {
        let is_slow = |id| matches!(self.sickness, Sickness::Active { slow, .. } if slow == id);
        let mut automatic = in_service.iter().filter(|&&id| self.evicted != Some(id));
        if let Some(id) = automatic.find(|&&id| self.scheduler().is_evicted(id) != is_slow(id)) {
            return Some(format!("store {id} should be evicted if and only if it is slow"));
        }

        for Group { info, .. } in self.groups.values() {
            let leader = info.leader.unwrap().store_id;
            let is_fit =
                |id| in_service.contains(&id) && !self.is_sick(id) && self.evicted != Some(id);
            let mut voters = info.region.peers.iter().filter(|peer| peer.role == PeerRole::Voter);
            if self.scheduler().is_evicted(leader) && voters.any(|peer| is_fit(peer.store_id)) {
                return Some(format!("evicted store {leader} still leads{}", self.describe(info)));
            }
        }

        let Sickness::Active { slow, small, space_bytes } = self.sickness else { return None };
        let is_short = space_bytes < FLOOR_BYTES + self.used_bytes(small);
        let healthy = || in_service.iter().filter(|&&store| !self.is_sick(store));
        for group in self.groups.values() {
            let has_peer = |store: &StoreId| group.info.region.peer_on(*store).is_some();
            let can_leave = |from| {
                has_peer(&from)
                    && healthy().any(|to| !has_peer(to) && self.may_move(group, from, *to))
            };
            if is_short && can_leave(small) {
                return Some(format!(
                    "store {small} lacks space for{}",
                    self.describe(&group.info)
                ));
            }
            if can_leave(slow) {
                return Some(format!(
                    "slow store {slow} still holds{}",
                    self.describe(&group.info)
                ));
            }
        }
        None
    }

    fn used_bytes(&self, store: StoreId) -> u64 {
        let held = self.groups.values().filter(|group| group.info.region.peer_on(store).is_some());
        held.map(|group| group.info.approximate_size.max(limits::REGION_WEIGHT_MIN)).sum()
    }
}
