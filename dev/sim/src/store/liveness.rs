//! Checks that the cluster provides the promised [`Service`] while machines stay sick.
//!
//! Random faults heal, and so hide any outage that lasts only as long as its fault. Here nothing
//! heals until the checks have passed. The idea is that of TigerBeetle's liveness mode.
//!
//! The clients work in rounds, each of which writes and reads a key in every region and fetches a
//! timestamp. The checks use responses, files, Raft state and the driver's queues, and ignore the
//! stores' health reports.

use std::{collections::BTreeMap, path::Path, time::Duration};

use runtime::Rng;
use types::{Bytes, KeyRange, RegionId, StoreId};

use super::{
    clients::{Access, Clients, Target},
    options::Options,
    sickness::{LastingFault, SPACE_LIMITS, Service},
    txn::Txns,
    world::World,
};
use crate::{
    checker::{Verdict, Violation},
    counts::{count, count_by},
    rng::{index, pick},
    runner::{Scope, Sickness},
    swarm::SECOND,
    world::{MachineId, Time},
};

/// The stores' limit for the Raft log on disk.
pub(super) const LOG_BYTES_MAX: u64 = 64 << 10;

/// The stores' limit for entries that wait for the applier.
pub(super) const APPLY_BYTES_MAX: u64 = 16 << 10;

/// The bound on a store's files, apart from its log. The live data takes less than 64 KiB, or up to
/// 300 KiB in a run with a full disk. It may also exist in snapshots and in SSTs that await compaction.
const DATA_BOUND: u64 = 512 << 10;

/// The space that a store must leave on a small disk, so that it can still vote and delete.
const FREE_BYTES_MIN: u64 = 4 << 10;

/// The number of writes that the cluster must serve. Their entries are twice as large as a log may be.
const WRITES_MIN: u64 = 280;

/// The interval between rounds once those writes are done.
const QUIET_ROUND_INTERVAL: Time = SECOND;

/// The time within which a round must finish. It allows for evicting a slow leader.
const ROUND_TIMEOUT: Time = 30 * SECOND;

/// The same limit once the cluster has settled. It allows for several failed elections.
const SETTLED_ROUND_TIMEOUT: Time = 15 * SECOND;

/// The same limit if a majority is slow. Two elections and a transaction take about 30 fsyncs.
const SLOW_ROUND_TIMEOUT: Time = 90 * SECOND;

/// The same limit in a drill that cuts off a zone.
const ZONE_ROUND_TIMEOUT: Time = 5 * SECOND;

/// The time within which sick stores must lose their leaders, and corrupt replicas be rebuilt.
const REACTION_TIMEOUT: Time = 60 * SECOND;

/// The bound on the lag of resolved timestamps between distant sites.
const RESOLVED_LAG_MAX: Time = 10 * SECOND;

/// How long the cluster must stay settled, which shows that leaders do not flap.
const SETTLED_MIN: Time = 4 * SECOND;

/// Corruption recurs for this long, with this probability per check.
const CORRUPTION_PERIOD: Time = 6 * SECOND;
const CORRUPTION_PROBABILITY: f64 = 0.3;

/// The state of the phase with sick stores.
pub(super) struct Liveness {
    fault: LastingFault,
    sick: Vec<MachineId>,
    rng: Rng,
    started_at: Time,
    restart_at: Option<Time>,
    /// The number of acknowledged writes at which the phase may end.
    writes_goal: u64,
    round_started_at: Time,
    longest_round: Time,
    /// The number of elections before the fault.
    elections: u64,
    /// The last time at which a sick store led a region, or a replica was corrupt.
    unsettled_at: Time,
    /// The start of the round of transactions, which runs once the cluster has settled.
    txns_started_at: Option<Time>,
    /// The time at which a check first saw each leader wait for its hung disk.
    stalled_since: BTreeMap<StalledLeader, Time>,
    /// The stores whose eviction may have begun before the fault.
    evicted_before: Vec<StoreId>,
}

/// A leader that has entries after the index `persisted`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct StalledLeader {
    region: RegionId,
    term: u64,
    persisted: u64,
}

impl Liveness {
    /// Makes the machines in `sick` sick.
    pub(super) fn start(
        world: &mut World,
        clients: &mut Clients,
        fault: LastingFault,
        sick: Vec<MachineId>,
        mut rng: Rng,
    ) -> Liveness {
        let writes = match fault.scope {
            _ if fault.is_drill => 0,
            Scope::Minority | Scope::Zone => WRITES_MIN,
            _ => 0,
        };
        let now = world.now();
        // Only a restart makes a slow cluster hold elections.
        let wants_restart = fault.service() == Service::Slow || rng.chance(0.4);
        let restarts = wants_restart && fault.allows_restart() && !fault.is_drill;
        let mut liveness = Liveness {
            fault,
            sick,
            restart_at: restarts.then(|| now + rng.range(0..15 * SECOND)),
            rng,
            started_at: now,
            writes_goal: clients.acknowledged_writes() + writes,
            round_started_at: now,
            longest_round: 0,
            elections: world.harness.checker.elections(),
            unsettled_at: now,
            txns_started_at: None,
            stalled_since: BTreeMap::new(),
            evicted_before: world
                .harness
                .stores
                .iter()
                .copied()
                .filter(|&store| world.scheduler().is_none_or(|core| core.is_evicted(store)))
                .collect(),
        };

        clients.is_quiet = true;
        if fault.service() != Service::Suspended {
            liveness.start_round(world, clients);
        }
        if fault.is_harmless() {
            world.harness.health.on_repaired(Duration::from_micros(now));
        }
        for &machine in &liveness.sick {
            world.make_sick(machine, fault, &mut liveness.rng);
        }
        liveness
    }

    /// Runs all checks, and starts the next round if it is due. Returns true if the phase is over.
    pub(super) fn step(
        &mut self,
        world: &mut World,
        clients: &mut Clients,
        txns: &mut Txns,
    ) -> Result<bool, Violation> {
        let now = world.now();
        self.corrupt(world);
        self.restart(world);
        self.refill_disks(world);
        for machine in 0..world.harness.stores.len() {
            self.check_resources(world, machine)?;
        }

        // The canary tries what the fault prevents, which puts the health verdict to the test.
        let service = self.fault.service();
        if matches!(service, Service::Suspended | Service::NoNewData) {
            let access = if self.fault.loses_data() { Access::Read } else { Access::Put };
            clients.suspect.get_or_insert(Target { key: 0, access });
        }
        let ends_at = self.started_at + self.fault.duration();
        if service == Service::Suspended && self.round_started_at < ends_at {
            if now >= ends_at {
                world.cure();
                self.start_round(world, clients);
                self.unsettled_at = now;
            }
            return Ok(now >= ends_at && self.fault.loses_data());
        }

        if self.fault.kind == Sickness::HungDisk && service == Service::Full {
            for machine in self.sick.clone() {
                self.check_stalled_leaders(world, machine)?;
            }
        }
        if self.fault.is_harmless() && self.fault.is_drill {
            self.check_distant_stores(world)?;
        }
        if service == Service::Slow && self.fault.scope == Scope::All {
            self.check_equal_stores(world)?;
        }
        self.check_requests(world, clients, txns)?;
        if let Some((property, details)) = self.find_unsettled(world, clients.names()) {
            self.unsettled_at = now;
            if now > self.started_at + REACTION_TIMEOUT {
                return Err(self.violation(world, property, &details));
            }
        }
        let awaits_timestamp = world.harness.timestamp_served_at < self.round_started_at;
        if awaits_timestamp {
            world.probe_timestamp();
        }
        if awaits_timestamp || clients.outstanding_keys() > 0 {
            self.longest_round = self.longest_round.max(now - self.round_started_at);
            return Ok(false);
        }

        let has_written = clients.acknowledged_writes() >= self.writes_goal;
        if now >= self.unsettled_at + SETTLED_MIN {
            if self.txns_started_at.is_none() && service != Service::NoNewData {
                if service == Service::Slow {
                    txns.extend_timeouts(10 * SECOND);
                }
                self.txns_started_at = Some(now);
                txns.require_progress(world);
            }
            if has_written
                && self.round_started_at >= ends_at
                && txns.outstanding_keys().is_empty()
                && txns.lagging_feed().is_none()
            {
                count_by("sick_pause_ms", self.longest_round / 1_000);
                count_by("sick_reaction_ms", (self.unsettled_at - self.started_at) / 1_000);
                count_by("sick_elections", world.harness.checker.elections() - self.elections);
                return Ok(true);
            }
        }

        clients.is_quiet = has_written;
        if !has_written || now >= self.round_started_at + QUIET_ROUND_INTERVAL {
            self.start_round(world, clients);
        }
        Ok(false)
    }

    /// Requires a timestamp, and a write and a read of a random key in each region.
    fn start_round(&mut self, world: &mut World, clients: &mut Clients) {
        count("liveness_rounds");
        let names = clients.names();
        let mut keys = Vec::new();
        // The scheduler may have no leader.
        let replicas = world.stores().flat_map(|(_, _, process)| process.store.regions());
        let regions: BTreeMap<_, _> = replicas.map(|region| (region.id, region)).collect();
        for region in regions.values() {
            let is_inside = |key: &usize| region.range.contains(&names[*key]);
            let inside: Vec<usize> = (0..names.len()).filter(is_inside).collect();
            if !inside.is_empty() {
                keys.push(*pick(&mut self.rng, &inside));
            }
        }

        let first = match self.fault.service() {
            _ if self.fault.starts_idle && world.now() == self.started_at => Access::Read,
            Service::NoNewData => Access::Delete,
            _ => Access::Put,
        };
        clients.require_keys(keys.into_iter(), first, world.now());
        world.probe_timestamp();
        self.round_started_at = world.now();
    }

    fn corrupt(&mut self, world: &mut World) {
        let machine = match self.fault.kind {
            Sickness::Corrupt if !self.fault.loses_data() => *pick(&mut self.rng, &self.sick),
            Sickness::CorruptSeveral => index(&mut self.rng, world.harness.stores.len()),
            _ => return,
        };
        if world.now() < self.started_at + CORRUPTION_PERIOD
            && self.rng.chance(CORRUPTION_PROBABILITY)
        {
            world.corrupt(machine, &mut self.rng);
        }
    }

    /// Keeps full disks full. A store that drops enough data would otherwise recover, and may lead.
    fn refill_disks(&self, world: &mut World) {
        for &machine in &self.sick {
            let disk = world.disk_mut(machine);
            if disk.files.is_space_limited() {
                disk.files.set_free_space(Some(0));
            }
            if disk.free_space().is_some_and(|free| free > SPACE_LIMITS.low_bytes) {
                disk.set_free_space(SPACE_LIMITS.low_bytes * 3 / 4);
            }
        }
    }

    /// Sometimes restarts a sick machine, which must then replay its log within the same bounds.
    fn restart(&mut self, world: &mut World) {
        if self.restart_at.take_if(|time| world.now() >= *time).is_some() {
            count("sick_stores_restarted");
            let machine = *pick(&mut self.rng, &self.sick);
            world.crash(machine);
            world.boot(machine);
        }
    }

    /// Checks that a store is running, and that its files and queues are within their bounds.
    fn check_resources(&self, world: &World, machine: MachineId) -> Verdict {
        let is_starting = world.harness.pending_joins.contains_key(&machine);
        if self.is_down(machine) || (is_starting && self.sick.contains(&machine)) {
            return Ok(());
        }
        if let Err(Violation { property, details, .. }) = check_log(world, machine) {
            return Err(self.violation(world, property, &details));
        }

        let disk = world.disk(machine);
        let bytes = disk.used_bytes();
        let bound = match disk.condition.capacity {
            Some(capacity) => capacity - FREE_BYTES_MIN,
            None => LogBounds::of(&world.harness.options).files + DATA_BOUND,
        };
        if bytes > bound {
            let engine = disk.engine().statistics();
            let details = format!(
                "m{machine} has {bytes} bytes, and the bound is {bound}; its engine has {} bytes \
                 with {:?}",
                engine.disk_bytes, engine.tables
            );
            return Err(self.violation(world, "no disk fills up", &details));
        }
        Ok(())
    }

    /// Checks that a leader steps down by itself if it cannot persist its entries. The store's
    /// health checks move the leader too, but only after several seconds without service.
    fn check_stalled_leaders(&mut self, world: &World, machine: MachineId) -> Verdict {
        let Some(process) = world.store(machine) else { return Ok(()) };

        // Raft needs up to two checks of its quorum. The rest allows for clock drift and batching.
        let timeout = world.harness.options.election_max() * 3 / 2;

        for region in process.store.regions().map(|region| region.id) {
            let Some(status) = process.store.raft_status(region) else { continue };
            if status.role != raft::RoleKind::Leader || status.persisted >= status.last_index {
                continue;
            }

            let leader = StalledLeader { region, term: status.term, persisted: status.persisted };

            // A leader steps down only for faster followers, and one may still be catching up.
            let mut healthy = world
                .stores()
                .filter(|it| !self.sick.contains(&it.0))
                .filter_map(|it| it.2.store.raft_status(region));
            let is_lagging = healthy.any(|follower| follower.persisted < status.persisted);
            let grace = if is_lagging { ROUND_TIMEOUT } else { 0 };
            let since = *self.stalled_since.entry(leader).or_insert(world.now() + grace);
            if world.now() > since + timeout {
                let details = format!(
                    "m{machine} leads region {region}, and has not persisted entry {} for {} ms",
                    status.persisted + 1,
                    (world.now() - since) / 1_000
                );
                return Err(self.violation(world, "stalled leaders step down", &details));
            }
        }
        Ok(())
    }

    /// Checks that no store is evicted while all are equally slow. Its work would only overload the rest.
    fn check_equal_stores(&self, world: &World) -> Verdict {
        for (machine, store, _) in world.stores() {
            let is_evicted = world.scheduler().is_some_and(|core| core.is_evicted(store));
            if is_evicted && !self.evicted_before.contains(&store) {
                let details = format!("m{machine} is evicted");
                return Err(self.violation(world, "equal stores keep leading", &details));
            }
        }
        Ok(())
    }

    /// Checks that distance alone does not hold back the resolved timestamp of a store.
    fn check_distant_stores(&self, world: &World) -> Verdict {
        let now_ms = world.scheduler_time(world.harness.scheduler()).wall_ms;
        for (machine, _, process) in world.stores() {
            let resolved_ms = process.storage.resolved_ts(&KeyRange::all()).physical_ms();
            let lag = now_ms.saturating_sub(resolved_ms).saturating_mul(1_000);
            let has_regions = process.store.regions().next().is_some();
            if has_regions && lag.min(world.now() - self.started_at) > RESOLVED_LAG_MAX {
                let details = format!("m{machine} lags by {} ms", lag / 1_000);
                return Err(self.violation(world, "resolved timestamps advance", &details));
            }
        }
        Ok(())
    }

    fn check_requests(&self, world: &World, clients: &Clients, txns: &Txns) -> Verdict {
        let is_slow = self.fault.service() == Service::Slow;
        let timeout = if is_slow {
            SLOW_ROUND_TIMEOUT
        } else if self.fault.is_zone_drill() {
            ZONE_ROUND_TIMEOUT
        } else {
            ROUND_TIMEOUT
        };
        let is_overdue = |started_at| world.now() > started_at + timeout;
        let settled_deadline = self.round_started_at.max(self.unsettled_at) + SETTLED_ROUND_TIMEOUT;
        let is_round_overdue =
            is_overdue(self.round_started_at) || (!is_slow && world.now() > settled_deadline);

        let details = if is_round_overdue && let Some(target) = clients.first_outstanding_key() {
            format!("{target:?} fails")
        } else if is_round_overdue && world.harness.timestamp_served_at < self.round_started_at {
            "the scheduler issues no timestamp".to_owned()
        } else if self.txns_started_at.is_some_and(is_overdue)
            && let Some(key) = txns.outstanding_keys().first()
        {
            format!("no transaction can lock {key:?}")
        } else if self.txns_started_at.is_some_and(is_overdue)
            && let Some(details) = txns.lagging_feed()
        {
            return Err(self.violation(world, "feeds catch up", &details));
        } else {
            return Ok(());
        };
        Err(self.violation(world, "requests finish in time", &details))
    }

    /// Returns a property that the cluster has yet to restore, with details.
    fn find_unsettled(&self, world: &World, names: &[Bytes]) -> Option<(&'static str, String)> {
        // After a crash, a store's data counts as suspect until the store runs and scrubs it.
        if let Some(machine) = world.corrupt_machines().find(|&machine| !self.is_down(machine)) {
            return Some(("corrupt replicas are rebuilt", format!("m{machine} has corrupt data")));
        }
        if !self.fault.loses_leaders() {
            return None;
        }
        let scheduler = world.harness.scheduler();
        if self.fault.kind == Sickness::SlowNetwork && self.sick.contains(&scheduler) {
            return Some(("a distant scheduler stops leading", format!("m{scheduler} leads")));
        }

        // Outside drills, the phase before this one checks the replacement.
        let stores = &world.harness.stores;
        if self.fault.is_drill
            && (self.fault.kind, self.fault.scope) == (Sickness::Down, Scope::Minority)
            && stores.len() > world.harness.options.replicas
            && let Some((_, region)) =
                world.regions().values().find(|it| it.1.peer_on(stores[self.sick[0]]).is_some())
        {
            return Some(("lost replicas are replaced", format!("{region:?} keeps its replica")));
        }

        // An idle region does not notice that its leader is cut off, until a request arrives.
        let (machine, region) = world.regions().into_values().find(|(machine, region)| {
            self.sick.contains(machine) && names.iter().any(|name| region.range.contains(name))
        })?;
        Some(("sick stores lose their leaders", format!("m{machine} leads region {}", region.id)))
    }

    fn is_down(&self, machine: MachineId) -> bool {
        matches!(self.fault.kind, Sickness::Down | Sickness::Stopped)
            && self.sick.contains(&machine)
    }

    fn violation(&self, world: &World, property: &'static str, details: &str) -> Violation {
        let Liveness { fault, sick, .. } = self;
        let seconds = (world.now() - self.started_at) / SECOND;
        let stores = world.describe();
        Violation::new(
            property,
            format!("{details}, after {seconds} s of {fault:?} on machines {sick:?}{stores}"),
        )
    }
}

/// The bounds on a store's Raft log and its queues, in bytes.
struct LogBounds {
    queue: u64,
    entries: u64,
    files: u64,
}

impl LogBounds {
    fn of(options: &Options) -> LogBounds {
        // A follower accepts an append until twice the applier's limit is unsynced. No append is larger
        // than that limit.
        let queue = 3 * options.store.apply_bytes_max as u64;

        // A store compares its log with the limit once per tick, and may accept a full queue before that.
        let entries = options.store.log_bytes_max + queue;

        // The log rewrites entries only once half of it is garbage, and only between two fsyncs. The next
        // fsync may add a full queue first. The open segment and the spare can both be empty.
        let files = 2 * entries + queue + 2 * u64::from(options.segment_bytes);
        LogBounds { queue, entries, files }
    }
}

/// Checks that a store is running, and that its Raft log and its queues are within their bounds.
pub(super) fn check_log(world: &World, machine: MachineId) -> Verdict {
    let Some(store) = world.store(machine) else {
        return Err(Violation::new("no store exits", format!("m{machine} is down")));
    };

    let LogBounds { queue, entries, files } = LogBounds::of(&world.harness.options);
    let file_bytes = world.disk(machine).files.used(Path::new("/store/raft"));
    for (property, bytes, bound) in [
        ("the Raft log is bounded", store.log.statistics().live_bytes, entries),
        ("the Raft log's files are bounded", file_bytes, files),
        ("the apply queue is bounded", store.unapplied_bytes(), queue),
        ("the log queue is bounded", store.unsynced_bytes(), queue),
    ] {
        if bytes > bound {
            let details = format!("m{machine} has {bytes} bytes, and the bound is {bound}");
            return Err(Violation::new(property, details));
        }
    }
    Ok(())
}
