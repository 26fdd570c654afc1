//! Faults that strike from time to time, and their ends.
//!
//! The nemesis knows machines, links, disks and clocks. Of what runs on them it is told in a [`View`]: who leads, whose disk
//! may be lost. The rule of the *atlas* stands there: no fault destroys more copies than a group promises to survive, so that
//! every loss is a bug.

use std::{collections::BTreeMap, ops::Range};

use runtime::Rng;

use crate::{
    counts::count,
    rng::{index, log_uniform, pick, shuffle},
    swarm::{SECOND, Swarm},
    world::{Disk, MachineId, Node, Rest, Side, Time, World, network::exponential},
};

/// Microseconds in which what is on its way to a machine that dozes still arrives.
const DOZE_HEARS: u64 = 4_000;
/// Microseconds that a machine is off if all that matters is what it forgets.
const BLINK: u64 = 20;

/// The kinds of faults that strike from time to time. (Loss, duplication and the like are in the network's options.)
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// The power of one machine goes.
    Crash,
    /// It goes at one of the next operations of the disk.
    CutPower,
    /// A process is killed; what it wrote is there.
    Kill,
    /// The power of several machines goes at once, or of all.
    PowerLoss,
    /// A process is killed as soon as it is started, several times.
    CrashLoop,
    /// A machine is off for so long that others give it up.
    Death,
    /// The power of a scheduler's machine goes: of the one that leads, if one does.
    CrashScheduler,
    /// The disk of a scheduler that is alone is copied, or an old copy of it put in its place.
    OldDisk,
    /// Somebody copies the disk of a machine that runs, and starts the copy elsewhere.
    Copy,
    /// The network falls into parts, or lets through one direction only.
    Partition,
    /// A machine that leads is cut off, in one direction or in both.
    IsolateLeader,
    /// A machine that was just elected is cut off or loses its power. (What matters is its first entry.)
    NewLeader,
    /// One link holds everything back, or those to one machine.
    Clog,
    /// A process stands still, or one thread of it, and gets everything at once afterwards.
    Freeze,
    /// A machine that leads falls asleep when an answer is on its way to it, and hears nothing more: it wakes up with the
    /// answers of before and does not know what has happened since.
    Doze,
    /// A machine's date jumps.
    WallJump,
    /// A disk stands still.
    Stall,
    /// An applier stands still.
    StallApplier,
    /// A sync fails.
    SyncError,
    /// A disk is full.
    FullDisk,
    /// A machine loses its disk, and comes back as somebody else.
    Wipe,
    /// One machine does not hear the leader. When it has lost patience, the leader is cut off and all others restart,
    /// so that nobody remembers that the leader was alive. (What matters is what they promised it.)
    Usurp,
}

impl FaultKind {
    /// What its strikes are called in reports.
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

    /// Whether it destroys a copy.
    pub fn destroys(self) -> bool {
        matches!(self, FaultKind::Wipe)
    }
}

/// What the nemesis has planned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// A fault of this kind strikes, and the next of its kind is planned.
    Strike(FaultKind),
    /// A machine that leads is cut off on this side, or loses its power.
    Depose(MachineId, Side),
    /// A machine that dozes hears nothing more.
    Deafen(MachineId),
    /// The network is whole again.
    Join,
    /// A machine that was cut off is so no more.
    Rejoin(MachineId),
    /// A disk has room again.
    Room(MachineId),
    /// The power of a machine goes again.
    Crash(MachineId),
    /// A machine is switched on again; its owner does it.
    Boot(MachineId),
}

/// What the nemesis waits for, to strike at that moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ambush {
    /// A machine that was just elected is cut off, or loses its power, as soon as it knows something to be committed.
    FirstCommit(MachineId),
    /// A machine that leads dozes off when an answer is on its way to it.
    Answer(MachineId),
    /// As soon as the second campaigns, the first, which leads, is cut off and all others restart.
    Campaign(MachineId, MachineId),
}

/// What machines do, as far as the nemesis waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// It knows something to be committed.
    Commits(MachineId),
    /// Its question whether it still leads was answered; the answer is on its way.
    IsAnswered(MachineId),
    /// It wants to lead.
    Campaigns(MachineId),
}

/// What the nemesis is told of those that run on the machines.
pub struct View {
    /// Machines that lead somebody.
    pub leaders: Vec<MachineId>,
    /// Machines whose disks may be lost now: everybody survives that.
    pub spare: Vec<MachineId>,
    /// The machines of the schedulers. The place of one that is alone nobody takes.
    pub schedulers: Range<MachineId>,
}

/// What an owner has to do after a strike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blow {
    /// Nothing.
    Nothing,
    /// The machine's disk is gone: what ran there comes back as somebody new.
    DiskLost(MachineId),
    /// The machine's applier stands still for so long.
    ApplierStalls(MachineId, Time),
    /// Nothing runs on the machine, and its disk is to be copied, or replaced by an old copy.
    GoesBack(MachineId),
    /// The machine's disk is to be copied.
    Copied(MachineId),
}

/// How long those who run on machines wait for each other, in microseconds.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// Until a leader that is silent is given up.
    pub leader: Time,
    /// Until a machine that is silent is given up.
    pub machine: Time,
    /// By how much the date may jump without doing harm.
    pub date: Time,
}

/// Strikes while it is active.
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
    /// The nemesis of a swarm. It begins with [`begin`](Nemesis::begin).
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

    /// Plans the first strikes.
    pub fn begin<N: Node<Action: From<Plan>>>(&mut self, world: &mut World<N>) {
        self.active = true;
        let kinds: Vec<FaultKind> = self.every.keys().copied().collect();
        for kind in kinds {
            self.plan_next(world, kind);
        }
    }

    /// A machine was elected. Perhaps it does not enjoy it for long.
    pub fn elected<N: Node<Action: From<Plan>>>(
        &mut self,
        world: &mut World<N>,
        machine: MachineId,
    ) {
        // The mean time between strikes serves as odds here: up to 0.5 s is certain, 3 s is one in six.
        let Some(every) = self.every.get(&FaultKind::NewLeader).filter(|_| self.active) else {
            return;
        };
        if self.rng.chance(0.5 * SECOND as f64 / *every as f64) {
            let delay = match self.rng.range(0..3) {
                // Nobody hears of its first entry.
                0 => 1,
                // Nobody hears that something is committed.
                1 => {
                    self.ambush = Some(Ambush::FirstCommit(machine));
                    return;
                }
                _ => log_uniform(&mut self.rng, 50.0, 20_000.0) as u64,
            };
            world.schedule(delay, Plan::Depose(machine, Side::Both).into());
        }
    }

    /// A machine does something that may have been waited for.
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

    /// A leader is asked to hand over. Perhaps it does not hear what comes of it.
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

    /// No more strikes; what was broken is repaired, save for machines that are off.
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

    /// Whether clients should write nothing now: a machine is to be elected that hears nothing of the leader, and who
    /// misses entries is not.
    pub fn is_calm(&self, now: u64) -> bool {
        now < self.calm_until
    }

    /// Does what was planned. [`Plan::Boot`] is the owner's.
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
                // Back soon after it was given up: what it has kept to itself meets what the others have done since.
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
            // Later the owner alone decides who reaches whom.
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

    /// How long this fault lasts.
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
        // Leaders are the interesting ones.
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
            // Done when somebody is elected.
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
                        // Machines come back one by one, or nearly together.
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
                    // Answers come late, all at once: to a leader, mostly.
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
                // Just long enough for others to give it up, or for as long as anything.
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
        // Long enough for others to give it up, short enough for it not to give itself up.
        let patience = self.patience.leader;
        let lasts = patience + self.rng.range(patience / 10..=patience);
        world.freeze(machine, lasts, Rest::Whole);
        // What is on its way arrives; what others say later does not, until a while after it woke up.
        world.schedule(DOZE_HEARS, Plan::Deafen(machine).into());
        count(FaultKind::Doze.plural());
    }

    fn partition<N: Node>(&mut self, world: &mut World<N>, machine: MachineId) {
        let machines = world.len();
        match self.rng.range(0..5) {
            // One link, one direction.
            0 => {
                let other = (machine + 1 + index(&mut self.rng, machines - 1)) % machines;
                world.network.set_blocked(machine, other, true);
            }
            // One machine.
            1 => {
                let side = *pick(&mut self.rng, &[Side::Both, Side::In, Side::Out]);
                world.network.set_isolated(machine, side, true);
            }
            // A ring: everybody reaches its neighbours only.
            2 => {
                for from in 0..machines {
                    for to in 0..machines {
                        let apart = from.abs_diff(to);
                        let neighbours = apart <= 1 || apart == machines - 1;
                        world.network.set_blocked(from, to, !neighbours);
                    }
                }
            }
            // Two parts, cut in both directions or in one.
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
