//! The nemesis injects faults at random intervals and later heals them.
//!
//! It only knows about machines, links, disks and clocks. A [`View`] tells it about the processes:
//! which machines host leaders, and which disks may be wiped. The view ensures that no fault
//! destroys more replicas than a group is designed to tolerate, so any data loss is a bug.

use std::{collections::BTreeMap, ops::Range};

use runtime::Rng;

use crate::{
    counts::count,
    rng::{index, log_uniform, pick, shuffle},
    swarm::{SECOND, Swarm},
    world::{Disk, MachineId, Node, Rest, Side, Time, World, network::exponential},
};

/// How long in-flight messages can still reach a paused leader, in microseconds.
const DOZE_HEARS: u64 = 4_000;
/// Downtime in microseconds for a restart whose only purpose is to clear in-memory state.
const BLINK: u64 = 20;

/// The kinds of faults that the nemesis injects. Message loss, duplication and reordering are
/// configured in the network options instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// One machine loses power.
    Crash,
    /// One machine loses power during one of its next disk operations.
    CutPower,
    /// A process is killed. Its writes survive, even without fsync.
    Kill,
    /// Several or all machines lose power at once.
    PowerLoss,
    /// A machine crashes several times, each time shortly after it restarts.
    CrashLoop,
    /// A machine stays down long enough to be considered dead.
    Death,
    /// A scheduler machine loses power. The leader is preferred.
    CrashScheduler,
    /// The disk of a single-member scheduler is copied, or is rolled back to an earlier copy.
    OldDisk,
    /// The disk of a running machine is cloned, and the clone is started on another machine.
    Copy,
    /// The network is partitioned, possibly in one direction only.
    Partition,
    /// A leader is isolated in one or both directions.
    IsolateLeader,
    /// A newly elected leader is isolated or loses power. This targets the first entry of its term.
    NewLeader,
    /// One link, or the links into one machine, delay all messages for a while.
    Clog,
    /// A process or one of its threads is paused. It receives all queued input when it resumes.
    Freeze,
    /// A leader is paused while a response is in flight to it, and its inbound links are then cut.
    /// It resumes with stale responses and does not know what happened in the meantime.
    Doze,
    /// A machine's wall clock jumps.
    WallJump,
    /// A disk stalls.
    Stall,
    /// An applier stalls.
    StallApplier,
    /// An fsync fails.
    SyncError,
    /// A disk runs out of space.
    FullDisk,
    /// A machine loses its disk and restarts with a new identity.
    Wipe,
    /// One machine stops receiving the leader's messages. When it campaigns, the leader is isolated
    /// and all other machines restart, so that they forget that the leader was alive. This tests
    /// that they still honour the leader's lease.
    Usurp,
}

impl FaultKind {
    /// Returns the name of the counter for this fault.
    fn plural(self) -> &'static str {
        match self {
            FaultKind::Crash => "crashes",
            FaultKind::CutPower => "power_cuts",
            FaultKind::Kill => "kills",
            FaultKind::PowerLoss => "power_losses",
            FaultKind::CrashLoop => "crash_loops",
            FaultKind::Death => "deaths",
            FaultKind::CrashScheduler => "scheduler_crashes",
            FaultKind::OldDisk => "old_disks",
            FaultKind::Copy => "copies",
            FaultKind::Partition => "partitions",
            FaultKind::IsolateLeader => "leaders_isolated",
            FaultKind::NewLeader => "new_leaders_struck",
            FaultKind::Clog => "clogs",
            FaultKind::Freeze => "freezes",
            FaultKind::Doze => "dozes",
            FaultKind::WallJump => "clock_jumps",
            FaultKind::Stall => "disk_stalls",
            FaultKind::StallApplier => "applier_stalls",
            FaultKind::SyncError => "sync_errors",
            FaultKind::FullDisk => "full_disks",
            FaultKind::Wipe => "disks_lost",
            FaultKind::Usurp => "usurpations",
        }
    }

    /// Returns true if the fault destroys a replica.
    pub fn destroys(self) -> bool {
        matches!(self, FaultKind::Wipe)
    }
}

/// An action that the nemesis has scheduled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// Injects a fault of this kind and schedules the next one.
    Strike(FaultKind),
    /// Isolates a leader in the given direction, or cuts its power.
    Depose(MachineId, Side),
    /// Cuts the inbound links of a paused leader.
    Deafen(MachineId),
    /// Heals all partitions and clogs.
    Join,
    /// Reconnects an isolated machine.
    Rejoin(MachineId),
    /// Removes the space limit from a full disk.
    Room(MachineId),
    /// Crashes a machine again, as part of a crash loop.
    Crash(MachineId),
    /// Restarts a machine. The scenario handles this action.
    Boot(MachineId),
}

/// A fault that is armed and fires when a specific event occurs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ambush {
    /// Isolates or crashes a new leader as soon as it commits an entry.
    FirstCommit(MachineId),
    /// Pauses a leader while a response is in flight to it.
    Answer(MachineId),
    /// When the second machine campaigns, isolates the first (the leader) and restarts all others.
    Campaign(MachineId, MachineId),
}

/// An event on a machine that may fire an armed fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The machine has committed an entry.
    Commits(MachineId),
    /// A response that confirms the machine's leadership is in flight to it.
    IsAnswered(MachineId),
    /// The machine has started a campaign.
    Campaigns(MachineId),
}

/// What the nemesis needs to know about the processes on the machines.
pub struct View {
    /// Machines that host a leader.
    pub leaders: Vec<MachineId>,
    /// Machines whose disk can currently be wiped without losing data.
    pub spare: Vec<MachineId>,
    /// The scheduler machines. A single-member scheduler cannot be replaced.
    pub schedulers: Range<MachineId>,
}

/// Follow-up work that the scenario must do after a fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blow {
    /// No follow-up is needed.
    Nothing,
    /// The machine's disk was wiped. Its process must restart with a new identity.
    DiskLost(MachineId),
    /// Stall the machine's applier for the given duration.
    ApplierStalls(MachineId, Time),
    /// The machine is down. Copy its disk, or roll the disk back to an earlier copy.
    GoesBack(MachineId),
    /// Clone the machine's disk.
    Copied(MachineId),
}

/// Timeouts of the system under test, in microseconds. The nemesis scales its faults to them.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// Time after which an unresponsive leader is replaced.
    pub leader: Time,
    /// Time after which an unresponsive machine is considered dead.
    pub machine: Time,
    /// The largest wall clock jump that the system tolerates.
    pub date: Time,
}

/// Injects faults while it is active.
#[derive(Debug)]
pub struct Nemesis {
    rng: Rng,
    patience: Patience,
    every: BTreeMap<FaultKind, u64>,
    duration: u64,
    active: bool,
    ambush: Option<Ambush>,
    calm_until: u64,
}

impl Nemesis {
    /// Creates an inactive nemesis for the faults in `swarm`. Call [`begin`](Nemesis::begin) to
    /// start it.
    pub fn new(swarm: &Swarm, patience: Patience, rng: Rng) -> Nemesis {
        Nemesis {
            rng,
            patience,
            every: swarm.faults.iter().copied().collect(),
            duration: swarm.fault_duration,
            active: false,
            ambush: None,
            calm_until: 0,
        }
    }

    /// Activates the nemesis and schedules the first fault of each kind.
    pub fn begin<N: Node<Action: From<Plan>>>(&mut self, world: &mut World<N>) {
        self.active = true;
        let kinds: Vec<FaultKind> = self.every.keys().copied().collect();
        for kind in kinds {
            self.plan_next(world, kind);
        }
    }

    /// Notifies the nemesis that `machine` was elected leader. The nemesis may depose it right
    /// away.
    pub fn elected<N: Node<Action: From<Plan>>>(
        &mut self,
        world: &mut World<N>,
        machine: MachineId,
    ) {
        // The fault's mean interval is reused as a probability: 1 for up to 0.5 s, and 1/6 for 3 s.
        let Some(every) = self.every.get(&FaultKind::NewLeader).filter(|_| self.active) else {
            return;
        };
        if self.rng.chance(0.5 * SECOND as f64 / *every as f64) {
            let delay = match self.rng.range(0..3) {
                // Depose the leader before its first entry is replicated.
                0 => 1,
                // Depose the leader before the followers learn of its first commit.
                1 => {
                    self.ambush = Some(Ambush::FirstCommit(machine));
                    return;
                }
                _ => log_uniform(&mut self.rng, 50.0, 20_000.0) as u64,
            };
            world.schedule(delay, Plan::Depose(machine, Side::Both).into());
        }
    }

    /// Fires the armed fault if it is waiting for `event`.
    pub fn notice<N: Node<Action: From<Plan>>>(&mut self, world: &mut World<N>, moment: Moment) {
        let Some(ambush) = self.ambush.filter(|_| self.active) else { return };
        match (ambush, moment) {
            (Ambush::FirstCommit(doomed), Moment::Commits(machine)) if doomed == machine => {
                world.schedule(1, Plan::Depose(machine, Side::Both).into());
            }
            (Ambush::Answer(leader), Moment::IsAnswered(machine)) if leader == machine => {
                self.doze(world, machine);
            }
            (Ambush::Campaign(leader, usurper), Moment::Campaigns(machine))
                if usurper == machine =>
            {
                self.calm_until = 0;
                world.network.set_isolated(leader, Side::Both, true);
                world.schedule(2 * self.patience.leader, Plan::Join.into());
                for machine in (0..world.len()).filter(|&other| other != leader && other != usurper)
                {
                    if world.process(machine).is_some() {
                        switch_off(world, machine, BLINK);
                    }
                }
                count(FaultKind::Usurp.plural());
            }
            _ => return,
        }
        self.ambush = None;
    }

    /// Notifies the nemesis of a leader transfer. The nemesis may cut the old leader's inbound
    /// links so that it misses the outcome.
    pub fn hands_over<N: Node<Action: From<Plan>>>(
        &mut self,
        world: &mut World<N>,
        machine: MachineId,
    ) {
        if self.every.contains_key(&FaultKind::IsolateLeader) && self.rng.chance(0.3) {
            let delay = log_uniform(&mut self.rng, 50.0, 10_000.0) as u64;
            world.schedule(delay, Plan::Depose(machine, Side::In).into());
        }
    }

    /// Stops injecting faults and heals all active ones. Machines that are down stay down.
    pub fn end<N: Node>(&mut self, world: &mut World<N>, swarm: &Swarm) {
        self.active = false;
        world.network.heal();
        world.network.set_options(swarm.healthy_network.clone());
        for machine in 0..world.len() {
            let files = world.disk_mut(machine).files_mut();
            files.set_room(None);
            files.set_options(swarm.healthy_disk.clone());
            files.stall(0);
            world.thaw(machine);
        }
    }

    /// Returns true if clients should pause writes. [`FaultKind::ForceElection`] needs this,
    /// because its candidate receives no entries from the leader and cannot win with a stale log.
    pub fn is_calm(&self, now: u64) -> bool {
        now < self.calm_until
    }

    /// Performs a scheduled action. The scenario must handle [`Plan::Boot`] itself.
    pub fn act<N: Node<Action: From<Plan>>>(
        &mut self,
        world: &mut World<N>,
        view: &View,
        plan: Plan,
    ) -> Blow {
        match plan {
            Plan::Join => world.network.heal(),
            Plan::Rejoin(machine) if self.active => {
                world.network.set_isolated(machine, Side::Both, false);
            }
            Plan::Room(machine) => world.disk_mut(machine).files_mut().set_room(None),
            Plan::Strike(kind) if self.active => {
                self.plan_next(world, kind);
                return self.strike(world, view, kind);
            }
            Plan::Depose(machine, side) if self.active && world.process(machine).is_some() => {
                // Bring the old leader back soon after it is replaced, so that its unreplicated
                // entries conflict with the new leader's.
                let lasts = log_uniform(&mut self.rng, 1.0, 8.0) * self.patience.leader as f64;
                let lasts = lasts as u64 + 1;
                if side == Side::Both && self.rng.chance(0.5) {
                    switch_off(world, machine, lasts);
                } else {
                    world.network.set_isolated(machine, side, true);
                    world.schedule(lasts, Plan::Rejoin(machine).into());
                }
                count(FaultKind::NewLeader.plural());
            }
            Plan::Deafen(machine) if self.active => {
                world.network.set_isolated(machine, Side::In, true);
                world.schedule(3 * self.patience.leader, Plan::Join.into());
            }
            Plan::Crash(machine) if self.active && world.process(machine).is_some() => {
                world.crash(machine);
            }
            // Once the nemesis is inactive, only the scenario changes connectivity.
            Plan::Strike(_)
            | Plan::Rejoin(_)
            | Plan::Deafen(_)
            | Plan::Depose(..)
            | Plan::Crash(_)
            | Plan::Boot(_) => {}
        }
        Blow::Nothing
    }

    fn plan_next<N: Node<Action: From<Plan>>>(&mut self, world: &mut World<N>, kind: FaultKind) {
        let delay = exponential(&mut self.rng, self.every[&kind]) + 1;
        world.schedule(delay, Plan::Strike(kind).into());
    }

    /// Picks a random fault duration.
    fn lasts(&mut self) -> u64 {
        let mean = self.duration as f64;
        log_uniform(&mut self.rng, mean * 0.1, mean * 3.0) as u64 + 1
    }

    fn strike<N: Node<Action: From<Plan>>>(
        &mut self,
        world: &mut World<N>,
        view: &View,
        kind: FaultKind,
    ) -> Blow {
        let machines = world.len();
        let drawn = index(&mut self.rng, machines);
        let leader = (!view.leaders.is_empty()).then(|| *pick(&mut self.rng, &view.leaders));
        // Faults on leaders are more likely to expose bugs.
        let machine = leader.filter(|_| self.rng.chance(0.5)).unwrap_or(drawn);
        let lasts = self.lasts();
        let runs = world.process(machine).is_some();
        let mut blow = Blow::Nothing;
        match kind {
            FaultKind::Partition | FaultKind::IsolateLeader if machines < 2 => return blow,
            FaultKind::Crash
            | FaultKind::CutPower
            | FaultKind::Kill
            | FaultKind::CrashLoop
            | FaultKind::Death
            | FaultKind::Freeze
            | FaultKind::SyncError
            | FaultKind::Wipe
            | FaultKind::Copy
                if !runs =>
            {
                return blow;
            }
            FaultKind::Wipe if !view.spare.contains(&machine) => return blow,
            FaultKind::Copy if view.schedulers.contains(&machine) => return blow,
            FaultKind::Death if view.schedulers == (machine..machine + 1) => return blow,
            FaultKind::OldDisk if 1 < view.schedulers.len() => return blow,
            // This fault is injected by `elected`.
            FaultKind::NewLeader => return blow,
            FaultKind::Crash => switch_off(world, machine, lasts),
            FaultKind::CutPower => {
                let operations = self.rng.range(0..60);
                world.disk_mut(machine).files_mut().cut_power_after(operations);
            }
            FaultKind::Kill => {
                world.kill(machine);
                world.schedule(lasts / 10 + 1, Plan::Boot(machine).into());
            }
            FaultKind::PowerLoss => {
                let share = if self.rng.chance(0.7) { 1.0 } else { 0.6 };
                for machine in 0..machines {
                    if world.process(machine).is_some() && self.rng.chance(share) {
                        // Restart the machines either spread out or almost simultaneously.
                        let later = if self.rng.chance(0.5) { lasts } else { lasts / 50 + 1 };
                        let delay = self.rng.range(0..=later);
                        switch_off(world, machine, delay);
                    }
                }
            }
            FaultKind::CrashLoop => {
                world.crash(machine);
                let mut at = 1;
                for _ in 0..1 + index(&mut self.rng, 5) {
                    world.schedule(at, Plan::Boot(machine).into());
                    at += 1 + self.rng.range(0..300_000);
                    world.schedule(at, Plan::Crash(machine).into());
                    at += 1;
                }
                world.schedule(at, Plan::Boot(machine).into());
            }
            FaultKind::Death => {
                world.kill(machine);
                let lasts = self.patience.machine + self.rng.range(0..2 * self.patience.machine);
                world.schedule(lasts, Plan::Boot(machine).into());
            }
            FaultKind::CrashScheduler | FaultKind::OldDisk => {
                let mut machines = view.leaders.iter().copied().chain(view.schedulers.clone());
                let runs = |machine: &MachineId| {
                    view.schedulers.contains(machine) && world.process(*machine).is_some()
                };
                let Some(machine) = machines.find(runs) else { return blow };
                switch_off(world, machine, lasts);
                if kind == FaultKind::OldDisk {
                    blow = Blow::GoesBack(machine);
                }
            }
            FaultKind::Copy => blow = Blow::Copied(machine),
            FaultKind::Partition => {
                self.partition(world, machine);
                world.schedule(lasts, Plan::Join.into());
            }
            FaultKind::IsolateLeader => {
                let Some(leader) = leader else { return blow };
                let side = *pick(&mut self.rng, &[Side::Both, Side::Both, Side::In, Side::Out]);
                world.network.set_isolated(leader, side, true);
                world.schedule(lasts, Plan::Join.into());
            }
            FaultKind::Clog => {
                let until = world.now() + lasts;
                if self.rng.chance(0.4) {
                    let other = index(&mut self.rng, machines);
                    world.network.clog(machine, other, until);
                } else {
                    // Delay the messages into one machine, usually a leader, so that they arrive in
                    // a burst.
                    let to = leader.filter(|_| self.rng.chance(0.8)).unwrap_or(machine);
                    let share = if self.rng.chance(0.5) { 1.0 } else { 0.6 };
                    for from in 0..machines {
                        if self.rng.chance(share) {
                            world.network.clog(from, to, until);
                        }
                    }
                }
            }
            FaultKind::Freeze => {
                // Pause for about one leader timeout, or for the usual fault duration.
                let lasts = match self.rng.chance(0.5) {
                    true => self.rng.range(self.patience.leader / 2..2 * self.patience.leader),
                    false => lasts,
                };
                let rest = if self.rng.chance(0.4) { Rest::Core } else { Rest::Whole };
                world.freeze(machine, lasts, rest);
            }
            FaultKind::Doze => {
                self.ambush = leader.map(Ambush::Answer).or(self.ambush);
                return blow;
            }
            FaultKind::WallJump => {
                let by = self.rng.range(0..=2 * self.patience.date) as i64;
                world.clock_mut(machine).jump_wall(by - self.patience.date as i64);
            }
            FaultKind::Stall => {
                let until = world.now() + lasts;
                world.disk_mut(machine).files_mut().stall(until);
            }
            FaultKind::StallApplier => blow = Blow::ApplierStalls(machine, lasts),
            FaultKind::SyncError => {
                let successes = self.rng.range(0..3);
                world.disk_mut(machine).files_mut().fail_sync(successes);
            }
            FaultKind::FullDisk => {
                let room = self.rng.range(0..2_000);
                world.disk_mut(machine).files_mut().set_room(Some(room));
                world.schedule(lasts, Plan::Room(machine).into());
            }
            FaultKind::Usurp => {
                let Some(leader) = leader.filter(|&leader| leader != drawn) else { return blow };
                world.network.set_blocked(leader, drawn, true);
                self.ambush = Some(Ambush::Campaign(leader, drawn));
                self.calm_until = world.now() + 3 * self.patience.leader;
                return blow;
            }
            FaultKind::Wipe => {
                switch_off(world, machine, lasts);
                world.wipe(machine);
                blow = Blow::DiskLost(machine);
            }
        }
        count(kind.plural());
        blow
    }

    fn doze<N: Node<Action: From<Plan>>>(&mut self, world: &mut World<N>, machine: MachineId) {
        // Pause long enough for the followers to replace the leader, but not so long that it steps
        // down by itself.
        let patience = self.patience.leader;
        let lasts = patience + self.rng.range(patience / 10..=patience);
        world.freeze(machine, lasts, Rest::Whole);
        // Messages in flight still arrive. Later messages are dropped until some time after the
        // leader resumes.
        world.schedule(DOZE_HEARS, Plan::Deafen(machine).into());
        count(FaultKind::Doze.plural());
    }

    fn partition<N: Node>(&mut self, world: &mut World<N>, machine: MachineId) {
        let machines = world.len();
        match self.rng.range(0..5) {
            // Cut one link in one direction.
            0 => {
                let other = (machine + 1 + index(&mut self.rng, machines - 1)) % machines;
                world.network.set_blocked(machine, other, true);
            }
            // Isolate one machine.
            1 => {
                let side = *pick(&mut self.rng, &[Side::Both, Side::In, Side::Out]);
                world.network.set_isolated(machine, side, true);
            }
            // Form a ring in which each machine only reaches its neighbours.
            2 => {
                for from in 0..machines {
                    for to in 0..machines {
                        let apart = from.abs_diff(to);
                        let neighbours = apart <= 1 || apart == machines - 1;
                        world.network.set_blocked(from, to, !neighbours);
                    }
                }
            }
            // Split the machines into two groups, cut in one or both directions.
            _ => {
                let mut order: Vec<MachineId> = (0..machines).collect();
                shuffle(&mut self.rng, &mut order);
                let cut = 1 + index(&mut self.rng, machines - 1);
                let both = self.rng.chance(0.7);
                for &one in &order[..cut] {
                    for &other in &order[cut..] {
                        world.network.set_blocked(one, other, true);
                        world.network.set_blocked(other, one, both);
                    }
                }
            }
        }
    }
}

fn switch_off<N: Node<Action: From<Plan>>>(world: &mut World<N>, machine: MachineId, lasts: u64) {
    world.crash(machine);
    world.schedule(lasts, Plan::Boot(machine).into());
}
