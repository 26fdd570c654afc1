//! Chooses and injects the lasting faults of the liveness mode. `liveness` checks their effects.

use clap::ValueEnum;
use engine::Engine;
use runtime::Rng;
use store_control::SpaceLimits;
use types::limits;

use super::{machine::Disks, world::World};
use crate::{
    counts::count,
    rng::{Seed, pick},
    runner::{Mode, Settings, Sickness},
    swarm::SECOND,
    world::{MachineId, Side, Time},
};

/// The share of seeds that run in liveness mode.
const LIVENESS_PROBABILITY: f64 = 0.2;

/// The fewest stores of which a minority can be sick.
pub(super) const STORES_MIN: usize = 3;

/// The number of real bytes that one byte of a simulated disk stands for.
pub(super) const DISK_SCALE: u64 = 512;

/// The production thresholds for free space, at the simulation's scale.
pub(super) const SPACE_LIMITS: SpaceLimits = SpaceLimits {
    low_bytes: limits::DISK_RESERVE_BYTES / DISK_SCALE,
    full_bytes: limits::DISK_LAST_RESERVE_BYTES / DISK_SCALE,
};

/// The defects of a store's disk. They outlast restarts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Condition {
    /// The additional latency of each fsync.
    pub(super) fsync_delay: Time,
    /// The additional latency of each engine sync and each apply batch.
    pub(super) engine_delay: Time,
    /// The size of a small disk in bytes.
    pub(super) capacity: Option<u64>,
}

impl Sickness {
    /// Returns the lasting fault for `seed`, or `None` if the seed runs in safety mode.
    pub(super) fn sample(seed: Seed, settings: Settings) -> Option<Sickness> {
        let rng = &mut seed.stream("sickness");
        let sampled = *pick(rng, Sickness::value_variants());
        let has_minority = settings.machines.is_none_or(|machines| machines >= STORES_MIN);
        let is_liveness = match settings.mode {
            Some(mode) => mode == Mode::Liveness,
            None => has_minority && rng.chance(LIVENESS_PROBABILITY),
        };
        settings.sickness.or(is_liveness.then_some(sampled))
    }

    /// Returns true if a store can start with this fault.
    pub(super) fn allows_restart(self) -> bool {
        !matches!(self, Sickness::Down | Sickness::HungDisk | Sickness::CutScheduler)
    }

    /// Returns true if a store with this fault must end up without leaders. A corrupt store only
    /// gives up the affected regions, and both ends of a cut link still reach a quorum.
    pub(super) fn loses_leaders(self) -> bool {
        !matches!(self, Sickness::Corrupt | Sickness::CorruptSeveral | Sickness::CutLink)
    }
}

impl Disks {
    /// Returns the size of all files. The data of a memory engine counts as a file.
    pub(super) fn used_bytes(&self) -> u64 {
        let memory = self.memory_engine().map_or(0, |engine| engine.statistics().memory_bytes);
        self.files.fs().used_bytes() + memory
    }

    /// Returns the free space, or `None` if the disk is large.
    pub(super) fn free_space(&self) -> Option<u64> {
        Some(self.condition.capacity?.saturating_sub(self.used_bytes()))
    }

    pub(super) fn set_free_space(&mut self, bytes: u64) {
        self.condition.capacity = Some(self.used_bytes() + bytes);
    }

    /// Returns true if a writer would now wait for the engine in production.
    pub(super) fn is_engine_waiting_for_space(&self) -> bool {
        self.condition.capacity.is_some() && self.engine().would_block(1)
    }

    /// Runs `work`, whose writes fail if they exceed the free space. Other writes always succeed.
    /// In production they wait or use the reserve file, and a simulated step cannot wait.
    pub(super) fn with_space_limit<T>(&mut self, work: impl FnOnce(&mut Disks) -> T) -> T {
        let Some(free) = self.free_space() else { return work(self) };
        self.files.set_free_space(Some(free));
        let result = work(self);
        self.files.set_free_space(None);
        result
    }
}

impl World {
    /// Makes the store on `machine` sick. Corruption is not a state, so the caller injects it.
    pub(super) fn make_sick(&mut self, machine: MachineId, sickness: Sickness, rng: &mut Rng) {
        count("sick_stores");
        self.trace.line(self.now(), || format!("m{machine} becomes sick: {sickness:?}"));
        let mut others: Vec<MachineId> = (0..self.harness.stores.len()).collect();
        others.remove(machine);

        match sickness {
            Sickness::Down => self.crash(machine),
            Sickness::Full => {
                let full = SPACE_LIMITS.full_bytes;
                self.disk_mut(machine).set_free_space(rng.range(full * 3 / 4..full * 3 / 2));
            }
            Sickness::SlowDisk => {
                self.disk_mut(machine).condition.fsync_delay = rng.range(250_000..SECOND);
            }
            Sickness::HungDisk => {
                let until = self.now() + 1_000 * SECOND;
                self.disk_mut(machine).files.stall(until);
            }
            Sickness::SlowEngine => {
                self.disk_mut(machine).condition.engine_delay = rng.range(2 * SECOND..5 * SECOND);
            }
            Sickness::Corrupt | Sickness::CorruptSeveral => {}
            Sickness::CutLink => {
                let other = *pick(rng, &others);
                self.cut(machine, [other], *pick(rng, &[Side::Both, Side::In, Side::Out]));
            }
            Sickness::CutOneWay => self.cut(machine, others, *pick(rng, &[Side::In, Side::Out])),
            Sickness::CutScheduler => self.cut(machine, self.harness.schedulers(), Side::Both),
        }
    }

    fn cut(&mut self, machine: MachineId, others: impl IntoIterator<Item = MachineId>, side: Side) {
        for other in others {
            if side != Side::Out {
                self.network.set_blocked(other, machine, true);
            }
            if side != Side::In {
                self.network.set_blocked(machine, other, true);
            }
        }
    }
}
