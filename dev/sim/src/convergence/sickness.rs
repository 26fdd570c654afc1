//! Lasting faults in the modelled cluster: one store with a slow disk, and one that is short of
//! space. The cluster must converge and stay idle while they last, and again after they end.

use std::time::Duration;

use scheduler::StoreStats;
use types::{StoreId, limits};

use super::cluster::{Cluster, Event, MIB};
use crate::counts::count;

/// The capacity of the small disk, and the free space that the scheduler must restore on it.
const SMALL_DISK_BYTES: u64 = 400 * MIB;
const FLOOR_BYTES: u64 = 96 * MIB;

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
        }
        true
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
        stats.health.disk_latency = Duration::from_millis(2);
        let Sickness::Active { slow, small, space_bytes } = self.sickness else { return };
        if stats.store_id == slow {
            stats.health.disk_latency = Duration::from_millis(250);
        }
        if stats.store_id == small {
            stats.capacity = SMALL_DISK_BYTES;
            stats.available = space_bytes.saturating_sub(self.used_bytes(small));
        }
    }

    pub(super) fn is_sick(&self, store: StoreId) -> bool {
        matches!(self.sickness, Sickness::Active { slow, small, .. } if [slow, small].contains(&store))
    }

    /// Describes what the scheduler still has to do about the faults, if anything.
    pub(super) fn sickness_blocker(&self, in_service: &[StoreId]) -> Option<String> {
        let is_slow = |id| matches!(self.sickness, Sickness::Active { slow, .. } if slow == id);
        if let Some(id) =
            in_service.iter().find(|&&id| self.scheduler().is_evicted(id) != is_slow(id))
        {
            return Some(format!("store {id} should be evicted if and only if it is slow"));
        }

        let Sickness::Active { slow, small, space_bytes } = self.sickness else { return None };
        let is_short = space_bytes < FLOOR_BYTES + self.used_bytes(small);
        let healthy = || in_service.iter().filter(|&&store| !self.is_sick(store));
        for (id, group) in &self.groups {
            let has_peer = |store: &StoreId| group.info.region.peer_on(*store).is_some();
            let is_led_by_slow = group.info.leader.is_some_and(|leader| leader.store_id == slow);
            if is_led_by_slow && healthy().any(has_peer) {
                return Some(format!("slow store {slow} still leads region {id}"));
            }
            if is_short && has_peer(&small) && !healthy().all(has_peer) {
                return Some(format!("region {id} should leave store {small}, which lacks space"));
            }
        }
        None
    }

    fn used_bytes(&self, store: StoreId) -> u64 {
        let held = self.groups.values().filter(|group| group.info.region.peer_on(store).is_some());
        held.map(|group| group.info.approximate_size.max(limits::REGION_WEIGHT_MIN)).sum()
    }
}
