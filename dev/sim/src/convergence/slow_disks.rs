//! Checks when the scheduler evicts a slow store and moves its replicas, and when it must not.
//!
//! Every few minutes, disks become slow or recover, or eviction is switched off or on. Heartbeats
//! and operator steps arrive at once, so the checks know exactly what the scheduler knows.
//! `sickness.rs` covers one slow disk with placement rules, lost messages and failovers.

use std::{collections::BTreeMap, time::Duration};

use runtime::Rng;
use scheduler::{
    DispatchedStep, Instruction, Now, PeerChange, RegionInfo, Scheduler, Store, StoreStats, testing,
};
use types::{
    ApiMode, ClusterId, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId,
};

use super::{
    Event, Member,
    cluster::{MIB, MINUTE, SECOND},
};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
    rng::{Seed, index},
    runner::{Scenario, Settings},
    swarm::{Fault, Swarm},
    world::{Time, World},
};

/// How long a store that has lost replicas for its slow disk must be well before it gets others.
pub(super) const LONGEST_PROBATION: Duration = Duration::from_mins(30);

/// How long a disk must be slow before its replicas move.
const DRAIN_TIME: Duration = Duration::from_mins(10);

/// The time in which the scheduler must complete a reaction. Changes are at least as far apart.
const REACTION_TIME: Duration = Duration::from_mins(2);

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
const RUN_TIME: Duration = Duration::from_mins(90);

/// The true state of a store.
#[derive(Clone, Copy, Debug, Default)]
struct Disk {
    slow_since: Option<Duration>,
    /// When the disk last became slow, other than during a probation.
    first_slow_at: Duration,
    /// Whether the disk is beyond `low_space_ratio`, although it could hold all regions.
    is_low: bool,
    /// Whether the store has lost a replica for its slow disk, and is still on probation for that.
    was_drained: bool,
    recovered_at: Duration,
    /// The last time at which the store was evicted.
    evicted_at: Option<Duration>,
}

pub(super) struct SlowDisks {
    world: World<Member>,
    scheduler: Scheduler,
    rng: Rng,
    disks: BTreeMap<StoreId, Disk>,
    regions: BTreeMap<RegionId, RegionInfo>,
    changed_at: Duration,
    next_change: Duration,
    is_done: bool,
}

impl Scenario for SlowDisks {
    const EVENTS_MAX: u64 = 100_000;
    const FAULTS: &'static [Fault] = &[];
    type Node = Member;

    fn new(root: Seed, swarm: Swarm, settings: Settings) -> SlowDisks {
        let mut scheduler = Scheduler::new(ClusterId(1), ApiMode::V1);
        scheduler.set_rng(root.stream("scheduler"));

        let mut rng = root.stream("slow disks");
        let mut disks = BTreeMap::new();
        for id in 1..=rng.range(3..=7) {
            disks
                .insert(StoreId(id), Disk { is_low: id > 1 && rng.chance(0.2), ..Disk::default() });
        }

        SlowDisks {
            world: World::new(root, swarm.world_options(settings.text), Vec::new()),
            scheduler,
            rng,
            disks,
            regions: BTreeMap::new(),
            changed_at: Duration::ZERO,
            next_change: MINUTE,
            is_done: false,
        }
    }

    fn world(&mut self) -> &mut World<Member> {
        &mut self.world
    }

    fn start(&mut self) -> Verdict {
        let store = |id: StoreId| Store { id, address: format!("s{id}:1"), ..Store::default() };
        let _ = self.scheduler.alloc_id(100_000).unwrap();
        let _ = self.scheduler.bootstrap(store(StoreId(1)), Vec::new(), ApiMode::V1).unwrap();
        for &id in self.disks.keys() {
            let _ = self.scheduler.put_store(store(id)).unwrap();
        }

        let stores = self.disks.len() as u64;
        let count = 3 * stores;
        let key = |n: u64| if n.is_multiple_of(count) { Vec::new() } else { vec![n as u8] };
        for n in 0..count {
            let id = RegionId(1000 + n);
            let peer = |nth| Peer {
                id: PeerId(10_000 + 3 * n + nth),
                store_id: StoreId((n + nth) % stores + 1),
                role: PeerRole::Voter,
            };
            let range = KeyRange::new(key(n), key(n + 1));
            let region =
                Region { id, range, epoch: RegionEpoch::FIRST, peers: (0..3).map(peer).collect() };
            let leader = Some(peer(0));
            let info =
                RegionInfo { region, leader, approximate_size: 64 * MIB, ..Default::default() };
            self.regions.insert(id, info);
        }

        self.world.schedule(0, Event::Tick);
        Ok(())
    }

    fn act(&mut self, _: Event) -> Verdict {
        self.world.schedule(SECOND.as_micros() as Time, Event::Tick);
        let now = self.now().monotonic;
        if now >= self.next_change {
            self.check_reactions()?;
            self.change();
        }
        if now.as_secs().is_multiple_of(HEARTBEAT_INTERVAL.as_secs()) {
            self.send_heartbeats()?;
        }

        self.scheduler.tick(self.now());
        for step in self.scheduler.take_dispatched_steps().value {
            self.execute(&step)?;
        }
        self.scheduler.take_outbox();
        Ok(())
    }

    fn observe(&mut self) -> Verdict {
        Ok(())
    }

    fn deadline(&self) -> Option<Time> {
        (!self.is_done).then_some(RUN_TIME.as_micros() as Time)
    }

    fn on_deadline(&mut self) -> Verdict {
        self.is_done = true;
        Ok(())
    }

    fn finish(&mut self) -> Verdict {
        Ok(())
    }
}

impl SlowDisks {
    fn now(&self) -> Now {
        let monotonic = Duration::from_micros(self.world.now());
        Now { monotonic, wall_ms: 1_000_000 + monotonic.as_millis() as u64 }
    }

    /// Makes a random change, just before a round of heartbeats.
    fn change(&mut self) {
        let now = self.now().monotonic;
        self.changed_at = now;
        self.next_change = now + REACTION_TIME + self.rng.range(0..12) as u32 * MINUTE;

        let is_enabled = self.is_enabled();
        if self.rng.chance(if is_enabled { 0.1 } else { 0.5 }) {
            let mut config = self.scheduler.schedule_config().clone();
            config.enable_evict_slow_store = !is_enabled;
            self.scheduler.set_schedule_config(config);
            return;
        }

        // The first store changes most often, so that it relapses.
        let only = if self.rng.chance(0.5) { 0 } else { index(&mut self.rng, self.disks.len()) };
        let is_widespread = self.rng.chance(0.3);
        for (nth, disk) in self.disks.values_mut().enumerate() {
            let changes = if is_widespread { self.rng.chance(0.5) } else { nth == only };
            if changes && disk.slow_since.take().is_some() {
                disk.recovered_at = now;
            } else if changes {
                disk.slow_since = Some(now);
                if disk.evicted_at.is_none_or(|at| at + 2 * HEARTBEAT_INTERVAL < now) {
                    disk.first_slow_at = now;
                }
            }
        }
    }

    fn is_enabled(&self) -> bool {
        self.scheduler.schedule_config().enable_evict_slow_store
    }

    fn is_majority(&self, predicate: impl Fn(StoreId) -> bool) -> bool {
        2 * self.disks.keys().filter(|&&id| predicate(id)).count() > self.disks.len()
    }

    /// Returns whether the last heartbeat of a store reported a slow disk.
    fn seems_slow(&self, id: StoreId) -> bool {
        let stats = self.scheduler.get_store(id).unwrap().value.stats;
        stats.is_some_and(|stats| stats.health.is_disk_slow)
    }

    fn can_evict(&self) -> bool {
        self.is_enabled()
            && self.is_majority(|id| !self.seems_slow(id) && !self.scheduler.is_evicted(id))
    }

    fn must_end_evictions(&self) -> bool {
        !self.is_enabled() || self.is_majority(|id| self.seems_slow(id))
    }

    fn send_heartbeats(&mut self) -> Verdict {
        let now = self.now();
        for (id, disk) in self.disks.clone() {
            let capacity = 100 << 30;
            let available = if disk.is_low { capacity / 100 * 19 } else { capacity / 10 * 9 };
            let mut stats = StoreStats { store_id: id, capacity, available, ..Default::default() };
            stats.health.is_disk_slow = disk.slow_since.is_some();

            let was_evicted = self.scheduler.is_evicted(id);
            let _ = self.scheduler.store_heartbeat(now, stats).unwrap();
            let must_end = self.must_end_evictions();
            if self.scheduler.is_evicted(id) {
                let is_allowed = !must_end && (was_evicted || self.can_evict());
                self.require(is_allowed, "an eviction needs the setting and a majority", id)?;
                self.disks.get_mut(&id).unwrap().evicted_at = Some(now.monotonic);
            }

            let has_served =
                disk.slow_since.is_none() && now.monotonic >= disk.recovered_at + LONGEST_PROBATION;
            if must_end || has_served {
                self.disks.get_mut(&id).unwrap().was_drained = false;
            }
        }

        for id in Vec::from_iter(self.regions.keys().copied()) {
            self.shed_leader(id);
            self.report(id)?;
        }
        Ok(())
    }

    /// Moves a leader off an evicted store, as that store does.
    fn shed_leader(&mut self, id: RegionId) {
        let info = self.regions.get_mut(&id).unwrap();
        let is_fit = |peer: &&Peer| {
            peer.role == PeerRole::Voter && !self.scheduler.eviction(peer.store_id).is_evicted
        };
        if info.leader.iter().find(is_fit).is_none()
            && let Some(&successor) = info.region.peers.iter().find(is_fit)
        {
            info.leader = Some(successor);
            info.term += 1;
        }
    }

    fn report(&mut self, id: RegionId) -> Verdict {
        match self.scheduler.region_heartbeat(self.regions[&id].clone()).unwrap().value {
            Some(step) => self.execute(&step),
            None => Ok(()),
        }
    }

    fn execute(&mut self, step: &DispatchedStep) -> Verdict {
        let before = self.regions[&step.region].clone();
        if before.region.epoch != step.epoch || before.leader != Some(step.leader) {
            return Ok(());
        }
        self.check_step(step, &before)?;

        let info = self.regions.get_mut(&step.region).unwrap();
        testing::execute(info, &step.instruction, false).unwrap();
        info.leader = info.region.peer_on(info.leader.unwrap().store_id).copied();
        info.term += 1;
        self.report(step.region)
    }

    fn check_step(&mut self, step: &DispatchedStep, info: &RegionInfo) -> Verdict {
        let operator = self.scheduler.operator(step.region).unwrap().value;
        match step.instruction {
            // A leader whose replica is removed may have no better successor.
            Instruction::TransferLeader { to } if operator.steps.len() == 1 => {
                let [from, to] = [step.leader.store_id, to.store_id];
                let is_fit = !self.seems_slow(to) && !self.scheduler.is_evicted(to);
                self.require(is_fit, "leaders avoid slow and evicted stores", to)?;
                self.require(operator.desc != "evict-leader", "stores shed their leaders", from)
            }
            Instruction::ChangePeer(PeerChange { peer, .. }) => {
                let id = peer.store_id;
                let disk = self.disks[&id];
                if info.region.peer_on(id).is_none() {
                    self.require(disk.slow_since.is_none(), "replicas avoid slow disks", id)?;
                    self.require(!disk.is_low, "replicas move only to stores with room", id)?;
                    self.require(!disk.was_drained, "a drained store stays on probation", id)
                } else if operator.desc == "move-off-slow-store" {
                    count("slow_disk_moves");
                    self.disks.get_mut(&id).unwrap().was_drained = true;
                    let is_due = disk.slow_since.is_some()
                        && self.now().monotonic >= disk.first_slow_at + DRAIN_TIME
                        && self.scheduler.is_evicted(id);
                    self.require(is_due, "only a disk that stays slow loses replicas", id)
                } else {
                    Ok(())
                }
            }
            _ => Ok(()),
        }
    }

    /// Checks that the scheduler has done all that the last change allows.
    fn check_reactions(&self) -> Verdict {
        let now = self.now().monotonic;
        let is_target = |(id, disk): (&StoreId, &Disk), info: &RegionInfo| {
            disk.slow_since.is_none()
                && !disk.is_low
                && disk.evicted_at.is_none_or(|at| now >= at + REACTION_TIME)
                && info.region.peer_on(*id).is_none()
        };

        for (&id, disk) in &self.disks {
            let Some(slow_since) = disk.slow_since else { continue };
            if !self.scheduler.is_evicted(id) {
                // A probation that has just ended may have completed the majority.
                let is_steady = |disk: &Disk| {
                    disk.evicted_at.is_none_or(|at| at + 3 * HEARTBEAT_INTERVAL < now)
                        || disk.slow_since.is_some()
                };
                let is_overdue = self.can_evict() && self.disks.values().all(is_steady);
                self.require(!is_overdue, "a slow store is evicted", id)?;
            } else if now >= slow_since + DRAIN_TIME + REACTION_TIME {
                let mut held = self.regions.values().filter(|it| it.region.peer_on(id).is_some());
                let can_move = held.any(|info| self.disks.iter().any(|it| is_target(it, info)));
                self.require(!can_move, "a disk that stays slow loses its replicas", id)?;
            }
        }
        Ok(())
    }

    fn require(&self, holds: bool, property: &'static str, store: StoreId) -> Verdict {
        if holds {
            return Ok(());
        }
        let SlowDisks { changed_at, disks, .. } = self;
        let details = format!("store {store}, after a change at {changed_at:?}: {disks:?}");
        Err(Violation::new(property, details))
    }
}
