//! Chooses the regions and the slow disks of a saturated cluster, and derives the expected throughput.

use std::time::Duration;

use runtime::Rng;

use super::{SCALE, WRITE_BYTES, tree::AMPLIFICATION, writers::WRITERS};
use crate::{
    rng::{Seed, pick},
    runner::Scope,
    store::{options::Options, process::VolumeSpeed, sickness::LastingFault},
    swarm::SECOND,
    world::{MachineId, Time},
};

/// The real bytes per second of a healthy disk.
pub(super) const BANDWIDTH: f64 = (10 << 20) as f64;

/// Equal disks differ in their bandwidth by up to this fraction.
const VARIATION: f64 = 0.04;

/// The fsync latency of a healthy disk that has nothing else to do.
const LATENCY: f64 = 1_000.0;

/// The fsync latency of a disk with a deep queue, at its limit.
const QUEUE_DELAY: Time = SECOND / 4;

/// The fraction of its throughput that a cluster keeps if it can leave a slow follower behind. See
/// [`types::health::SLOW_THROUGHPUT_PERCENT`].
pub(super) const FLOOR: f64 = 0.7;

/// The setup of one run.
#[derive(Clone, Debug)]
pub(in crate::store) struct Plan {
    /// The machines of each region, in key order.
    pub(in crate::store) regions: Vec<[MachineId; 3]>,
    /// The number of regions that the clients write to. They come first.
    pub(super) hot_regions: usize,
    /// The machines below this number have those regions.
    pub(super) hot_stores: usize,
    /// The machines below this number get slow disks.
    pub(super) slow_stores: usize,
    pub(super) slowdown: f64,
    /// Whether the slow disk queues deeply at its limit, which costs it no bandwidth.
    has_deep_queue: bool,
    pub(super) is_eviction_off: bool,
    /// The bandwidth of each disk before the fault.
    bandwidths: Vec<u64>,
}

impl Plan {
    fn sample(rng: &mut Rng, stores: usize, fault: LastingFault) -> Plan {
        // Either each store has an equal load, or two stores have only idle regions.
        let is_skewed = stores == 5 && rng.chance(0.4);
        let hot_stores = if is_skewed { 3 } else { stores };
        let ring = |first| [0, 1, 2].map(|offset| (first + offset) % hot_stores);

        // Regions cost events, but a store must lead both regions with and without the slow store.
        let has_other_regions = hot_stores > 3 && fault.scope == Scope::Minority;
        let copies = if has_other_regions { 2 } else { 1 };
        let mut regions: Vec<_> = (0..copies * hot_stores).map(ring).collect();
        let hot_regions = regions.len();
        if is_skewed {
            regions.extend([[3, 4, 0], [4, 3, 1], [3, 4, 2]]);
        }

        Plan {
            regions,
            hot_regions,
            hot_stores,
            slow_stores: match fault.scope {
                Scope::All => stores,
                Scope::Majority => 2,
                _ => 1,
            },
            slowdown: fault.scale(100, 10_000) as f64 / 100.0,
            has_deep_queue: fault.scope == Scope::Minority && rng.chance(0.4),
            is_eviction_off: rng.chance(0.3),
            bandwidths: (0..stores)
                .map(|_| (BANDWIDTH * (1.0 + VARIATION * rng.f64())) as u64)
                .collect(),
        }
    }

    pub(super) fn is_slow(&self, machine: MachineId) -> bool {
        machine < self.slow_stores
    }

    /// Returns whether the leaders wait even for a slow follower that no quorum needs. A disk that cannot
    /// write its log at the old rate gets a backlog, and is then left behind whatever the settings.
    pub(super) fn has_no_floor(&self) -> bool {
        self.is_eviction_off && self.slowdown < AMPLIFICATION
    }

    /// Returns the fraction of its throughput that the cluster should keep.
    pub(super) fn expected_throughput(&self) -> f64 {
        let floor = if self.slow_stores > 1 || self.is_eviction_off { 0.0 } else { FLOOR };
        self.slowdown.recip().max(floor)
    }

    /// Returns how long an entry can wait for a slow disk. It waits for the fsync in flight and then for its
    /// own, and each can have a write of every client.
    pub(super) fn longest_write(&self) -> Duration {
        let VolumeSpeed { bandwidth, latency, queue_delay } = self.slow_speed(0);
        let transfer = WRITERS as u64 * WRITE_BYTES * SCALE * SECOND / bandwidth;
        2 * Duration::from_micros(transfer + latency + queue_delay)
    }

    pub(super) fn healthy_speed(&self, machine: MachineId) -> VolumeSpeed {
        let bandwidth = self.bandwidths[machine];
        VolumeSpeed { bandwidth, latency: LATENCY as Time, queue_delay: 0 }
    }

    pub(super) fn slow_speed(&self, machine: MachineId) -> VolumeSpeed {
        VolumeSpeed {
            bandwidth: (self.bandwidths[machine] as f64 / self.slowdown) as u64,
            latency: (LATENCY * self.slowdown) as Time,
            queue_delay: if self.has_deep_queue { QUEUE_DELAY } else { 0 },
        }
    }
}

impl Options {
    /// Adapts the options of a drill to a saturated cluster. The limits are those of a store with 256 MiB
    /// of memory, at the simulation's scale.
    pub(in crate::store) fn set_saturation(
        &mut self,
        seed: Seed,
        stores: usize,
        fault: LastingFault,
    ) {
        let rng = &mut seed.stream("saturation");
        let plan = Plan::sample(rng, stores, fault);
        self.replicas = 3;
        self.schedulers = 1;
        self.keys = plan.regions.len();
        self.schedule.enable_evict_slow_store = !plan.is_eviction_off;
        self.schedule.leader_tolerance = 1;
        self.saturation = Some(plan);

        // Only the writers use the disks.
        self.clients = 1;
        self.think_time = SECOND;
        self.txn_clients = 0;
        self.background_requests = 0;
        self.overload = None;
        self.gc = None;
        self.store.resolve_ticks = 0;
        self.lsm = None;
        self.flush_probability = 0.0;

        // A follower that falls behind fills the smaller log within a run.
        let scaled = |mib: u64| (mib << 20) / SCALE;
        self.store.log_bytes_max = scaled(*pick(rng, &[64, 4 << 10]));
        self.store.log_gc_bytes /= SCALE;
        self.store.log_idle_bytes /= SCALE;
        self.store.apply_bytes_max = scaled(16) as usize;
        self.segment_bytes = scaled(4) as u32;
        self.purge_segments = 8;
        self.log_cache_bytes = scaled(8) as usize;

        let core = &mut self.store.core;
        core.max_message_bytes /= SCALE as usize;
        core.max_apply_bytes /= SCALE as usize;
        core.max_inflight_bytes /= SCALE as usize;
        core.max_uncommitted_bytes /= SCALE as usize;
    }
}
