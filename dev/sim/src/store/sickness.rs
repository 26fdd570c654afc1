//! Chooses and injects the lasting faults of the liveness mode. `liveness` checks their effects.

use clap::ValueEnum;
use engine::Engine;
use raftstore::store::Input;
use runtime::Rng;
use store_control::SpaceLimits;
use types::{KeyRange, limits};

use super::{clients::name, machine::Disks, process::Event, world::World};
use crate::{
    counts::count,
    rng::{Seed, pick},
    runner::{Mode, Scope, Settings, Sickness},
    swarm::SECOND,
    world::{MachineId, Side, Time},
};

/// The share of seeds that run in liveness mode.
const LIVENESS_PROBABILITY: f64 = 0.2;

/// The fewest stores of which a minority can be sick.
pub(super) const STORES_MIN: usize = 3;

/// The number of zones. Machine `n` is in zone `n % ZONES`.
pub(super) const ZONES: usize = 3;

/// The number of real bytes that one byte of a simulated disk stands for.
pub(super) const DISK_SCALE: u64 = 512;

/// The production thresholds for free space, at the simulation's scale.
pub(super) const SPACE_LIMITS: SpaceLimits = SpaceLimits {
    low_bytes: limits::DISK_RESERVE_BYTES / DISK_SCALE,
    full_bytes: limits::DISK_LAST_RESERVE_BYTES / DISK_SCALE,
};

/// The defects of a store's machine. They outlast restarts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Condition {
    /// Whether the requests of clients are lost.
    pub(super) drops_requests: bool,
    /// Whether outgoing Raft entries with data are lost.
    pub(super) drops_data: bool,
    /// The time that another member takes to relay a request to the scheduler leader.
    pub(super) relay_delay: Time,
    /// The additional latency of each engine sync and each apply batch.
    pub(super) engine_delay: Time,
    /// The size of a small disk in bytes.
    pub(super) capacity: Option<u64>,
}

/// The lasting fault of a run in liveness mode.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastingFault {
    pub(super) kind: Sickness,
    pub(super) scope: Scope,
    /// From 0 for the mildest form of the fault to 1 for the most severe.
    strength: f64,
    /// Whether the fault begins after the regions have hibernated, and meets only reads at first.
    pub(super) starts_idle: bool,
    /// See [`Settings::drill`].
    pub(super) is_drill: bool,
}

/// What the cluster must provide during a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    /// The healthy machines take over.
    Full,
    /// All requests succeed, but slowly.
    Slow,
    /// Reads, deletes and timestamps succeed.
    NoNewData,
    /// Requests may fail until the fault ends.
    Suspended,
}

impl LastingFault {
    /// Returns the lasting fault for `seed`, or `None` if the seed runs in safety mode.
    pub(super) fn sample(seed: Seed, settings: Settings) -> Option<LastingFault> {
        let rng = &mut seed.stream("sickness");
        let has_minority = settings.machines.is_none_or(|machines| machines >= STORES_MIN);
        let is_liveness = match settings.mode {
            Some(mode) => mode == Mode::Liveness,
            None => has_minority && rng.chance(LIVENESS_PROBABILITY),
        };
        if !is_liveness && !settings.selects_fault() {
            return None;
        }

        let mut choices = Vec::new();
        for &kind in Sickness::value_variants() {
            choices.extend(kind.scopes().iter().map(|&scope| (kind, scope)));
        }
        // A sick minority is the most common case, so it counts twice.
        choices.extend(choices.clone().into_iter().filter(|&(_, scope)| scope == Scope::Minority));
        choices.retain(|&(kind, _)| settings.sickness.is_none_or(|chosen| chosen == kind));
        choices.retain(|&(_, scope)| settings.scope.is_none_or(|chosen| chosen == scope));
        let (mut kind, scope) = *pick(rng, &choices);

        // A saturated cluster runs only its own workload.
        let has_workload =
            settings.has_feeds || settings.has_serializable_txns || settings.has_idle_periods;
        if kind == Sickness::ThrottledDisk && has_workload {
            kind = Sickness::SlowDisk;
        }

        let strength = settings.drill.map_or(rng.f64(), |percent| f64::from(percent) / 100.0);
        let starts_idle = kind == Sickness::Deaf || rng.chance(0.3);
        Some(LastingFault {
            kind,
            scope,
            strength,
            starts_idle,
            is_drill: settings.drill.is_some(),
        })
    }

    pub(super) fn service(self) -> Service {
        match self.kind {
            _ if !matches!(self.scope, Scope::Majority | Scope::All) => Service::Full,
            Sickness::SlowDisk | Sickness::ThrottledDisk | Sickness::SlowNetwork => Service::Slow,
            Sickness::Full => Service::NoNewData,
            _ => Service::Suspended,
        }
    }

    /// Returns how long the fault lasts at least. A wrong healthy verdict shows after 30 s, and a
    /// false alarm after 60 s.
    pub(super) fn duration(self) -> Time {
        SECOND
            * match (self.service(), self.kind, self.scope) {
                (_, Sickness::HungDisk, Scope::Zone | Scope::All) => self.scale(35, 150),
                _ if self.is_harmless() => 62,
                _ if self.is_zone_drill() => self.scale(5, 120),
                (Service::Suspended | Service::NoNewData, ..) => self.scale(35, 50),
                (Service::Slow, ..) => 25,
                (Service::Full, ..) => 5,
            }
    }

    /// Returns true if the cluster must count as healthy, because its sites are just far apart.
    pub(super) fn is_harmless(self) -> bool {
        (self.kind, self.scope) == (Sickness::SlowNetwork, Scope::All)
    }

    /// Returns true if a zone is cut off under the production timeouts.
    pub(super) fn is_zone_drill(self) -> bool {
        self.is_drill && (self.kind, self.scope) == (Sickness::Isolated, Scope::Zone)
    }

    /// Returns true if some keys lose all their replicas, so that the cluster cannot recover.
    pub(super) fn loses_data(self) -> bool {
        (self.kind, self.scope) == (Sickness::Corrupt, Scope::All)
    }

    /// Returns true if a process can start with this fault.
    pub(super) fn allows_restart(self) -> bool {
        use Sickness::{CutScheduler, Deaf, Down, HungDisk, Isolated, Stopped};
        !matches!(self.kind, Down | Stopped | HungDisk | CutScheduler | Isolated | Deaf)
    }

    /// Returns true if a store with this fault must end up without leaders. A corrupt store only
    /// gives up the affected regions, and both ends of a cut link still reach a quorum.
    pub(super) fn loses_leaders(self) -> bool {
        use Sickness::{Corrupt, CorruptSeveral, CutLink};
        self.service() == Service::Full && !matches!(self.kind, Corrupt | CorruptSeveral | CutLink)
    }

    /// Interpolates geometrically by the strength.
    pub(super) fn scale(self, mild: u64, severe: u64) -> u64 {
        (mild as f64 * (severe as f64 / mild as f64).powf(self.strength)).round() as u64
    }
}

impl Sickness {
    /// Returns the scopes in which the fault is simulated.
    pub fn scopes(self) -> &'static [Scope] {
        use Scope::{All, Majority, Minority, SchedulerLeader, Zone};
        match self {
            Sickness::Down | Sickness::Isolated => &[Minority, Zone, SchedulerLeader, Majority],
            Sickness::Full | Sickness::SlowDisk => &[Minority, Zone, Majority, All],
            Sickness::ThrottledDisk => &[Minority, Majority, All],
            Sickness::HungDisk | Sickness::SlowNetwork => &[Minority, Zone, SchedulerLeader, All],
            Sickness::Corrupt => &[Minority, All],
            Sickness::BlackHole => &[All],
            _ => &[Minority],
        }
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
    /// Makes `machine` sick. The caller injects recurring corruption.
    pub(super) fn make_sick(&mut self, machine: MachineId, fault: LastingFault, rng: &mut Rng) {
        count("sick_stores");
        let now = self.now();
        self.trace.line(now, || format!("m{machine} becomes sick: {fault:?}"));
        let is_scheduler = self.harness.schedulers().contains(&machine);
        let others: Vec<_> = (0..self.harness.stores.len()).filter(|&it| it != machine).collect();
        let is_tolerated = fault.service() == Service::Full;
        let SpaceLimits { low_bytes: low, full_bytes: full } = SPACE_LIMITS;

        let disk = self.disk_mut(machine);
        match fault.kind {
            Sickness::Down => self.crash(machine),
            Sickness::Stopped => {
                let drain = Input::DrainLeaders { stopping: Vec::new() };
                self.input(machine, Event::Store(Box::new(drain)).into());
            }
            Sickness::Full if is_scheduler => disk.files.set_free_space(Some(0)),
            Sickness::Full if is_tolerated => {
                disk.set_free_space(fault.scale(full * 3 / 2, full * 3 / 4))
            }
            // A real store releases its reserve file to keep this much space for deletes.
            Sickness::Full => disk.set_free_space(fault.scale(low * 3 / 4, 2 * full)),
            Sickness::SlowDisk => disk.files.delay = fault.scale(250_000, 3 * SECOND),
            Sickness::ThrottledDisk => unreachable!("`saturation` injects this fault"),
            Sickness::HungDisk if is_tolerated => disk.files.stall(now + 1_000 * SECOND),
            Sickness::HungDisk => disk.files.stall(now + fault.duration()),
            Sickness::SlowEngine => {
                disk.condition.engine_delay = fault.scale(2 * SECOND, 5 * SECOND)
            }
            Sickness::Corrupt if fault.loses_data() => {
                let keys = KeyRange::new(name(0), name(fault.scale(1, 8) as usize));
                disk.memory_engine().expect("run should use the memory engine").corrupt(&keys);
            }
            Sickness::Corrupt | Sickness::CorruptSeveral => {}
            Sickness::CutLink => {
                let side = [Side::In, Side::Out, Side::Both][fault.scale(1, 3) as usize - 1];
                self.cut(machine, [*pick(rng, &others)], side);
            }
            Sickness::CutOneWay => self.cut(machine, others, *pick(rng, &[Side::In, Side::Out])),
            Sickness::CutScheduler => self.cut(machine, self.harness.schedulers(), Side::Both),
            Sickness::Relayed => disk.condition.relay_delay = fault.scale(1_000, 300_000),
            Sickness::Isolated | Sickness::Deaf => {
                disk.condition.drops_requests = true;
                let side = if fault.kind == Sickness::Deaf { Side::In } else { Side::Both };
                self.network.set_isolated(machine, side, true);
            }
            Sickness::SlowNetwork if is_tolerated => {
                self.network.set_lag(machine, fault.scale(200_000, 2 * SECOND))
            }
            Sickness::SlowNetwork => self.network.set_lag(machine, fault.scale(15_000, 150_000)),
            Sickness::BlackHole => disk.condition.drops_data = true,
        }
    }

    /// Ends the lasting faults, and boots the machines that are down.
    pub(super) fn cure(&mut self) {
        self.network.heal();
        for machine in 0..self.len() {
            let disk = self.disk_mut(machine);
            disk.condition = Condition::default();
            disk.files.delay = 0;
            disk.files.set_free_space(None);

            // I/O that is queued on a hung disk would not complete in time.
            if self.disk(machine).files.free_at(self.now()) > self.now() + 60 * SECOND {
                self.crash(machine);
            }
            self.boot(machine);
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
