//! The nemesis injects faults at random intervals and later heals them.
//!
//! The nemesis only knows about machines, links, disks and clocks. A [`View`] describes the
//! processes: which machines host leaders, and which disks may be wiped. The view ensures that no
//! fault destroys more replicas than a group is designed to tolerate, so any data loss is a bug.

use std::{collections::BTreeMap, ops::Range};

use runtime::Rng;

use crate::{
    counts::count,
    rng::{index, log_uniform, pick, shuffle},
    swarm::{SECOND, Swarm},
    world::{Disk, FreezeScope, MachineId, Node, Side, Time, World, network::exponential},
};

/// How long in-flight messages can still reach a paused leader, in microseconds.
const PAUSE_DELIVERY_WINDOW: u64 = 4_000;
/// Downtime in microseconds for a restart whose only purpose is to clear in-memory state.
const QUICK_RESTART: u64 = 20;

/// The kinds of faults that the nemesis injects. Message loss, duplication and reordering are
/// configured in the network options instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// One machine loses power.
    Crash,
    /// One machine loses power during one of its next disk operations.
    CutPower,
    /// A process is killed. The machine stays up, so even unsynced writes survive.
    Kill,
    /// Several or all machines lose power at once.
    PowerLoss,
    /// A machine crashes several times, each time shortly after it restarts.
    CrashLoop,
    /// A machine stays down long enough to be considered dead.
    LongOutage,
    /// A scheduler machine loses power. The leader is preferred.
    CrashScheduler,
    /// The disk of a single-member scheduler is copied, or is rolled back to an earlier copy.
    RollBackDisk,
    /// The disk of a running machine is cloned, and the clone is started on another machine.
    CloneDisk,
    /// The network is partitioned, possibly in one direction only.
    Partition,
    /// A leader is isolated in one or both directions.
    IsolateLeader,
    /// A newly elected leader is isolated or loses power, around the time that it replicates the
    /// first entry of its term.
    NewLeader,
    /// One link, or the links into one machine, delay all messages for a while.
    Clog,
    /// A process or one of its threads is paused. It receives all queued input when it resumes.
    Freeze,
    /// A leader is paused while a response is in flight to it, and its inbound links are then cut.
    /// When the leader resumes, it processes the stale response without knowing that it was
    /// replaced.
    PauseLeader,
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
    /// A store's disk has little or no free space.
    LowSpace,
    /// A part of a store's data becomes unreadable.
    Corrupt,
    /// A machine loses its disk and restarts with a new identity.
    Wipe,
    /// One follower stops receiving the leader's messages. When that follower campaigns, the leader
    /// is isolated and all remaining machines restart, which makes them forget the leader's last
    /// heartbeat. This fault tests that restarted voters still honour the leader's lease.
    ForceElection,
}

impl FaultKind {
    /// Returns the name of the counter for this fault.
    fn counter_name(self) -> &'static str {
        match self {
            FaultKind::Crash => "crashes",
            FaultKind::CutPower => "power_cuts",
            FaultKind::Kill => "kills",
            FaultKind::PowerLoss => "power_losses",
            FaultKind::CrashLoop => "crash_loops",
            FaultKind::LongOutage => "long_outages",
            FaultKind::CrashScheduler => "scheduler_crashes",
            FaultKind::RollBackDisk => "disk_rollback_attempts",
            FaultKind::CloneDisk => "disk_clones",
            FaultKind::Partition => "partitions",
            FaultKind::IsolateLeader => "leaders_isolated",
            FaultKind::NewLeader => "new_leaders_deposed",
            FaultKind::Clog => "clogs",
            FaultKind::Freeze => "freezes",
            FaultKind::PauseLeader => "leader_pauses",
            FaultKind::WallJump => "clock_jumps",
            FaultKind::Stall => "disk_stalls",
            FaultKind::StallApplier => "applier_stalls",
            FaultKind::SyncError => "sync_errors",
            FaultKind::FullDisk => "full_disks",
            FaultKind::LowSpace => "disks_low_on_space",
            FaultKind::Corrupt => "corruption_attempts",
            FaultKind::Wipe => "disks_lost",
            FaultKind::ForceElection => "forced_elections",
        }
    }

    /// Returns true if the fault destroys a replica.
    pub fn destroys_replica(self) -> bool {
        matches!(self, FaultKind::Wipe)
    }
}

/// An action that the nemesis has scheduled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NemesisAction {
    /// Injects a fault of this kind and schedules the next one.
    Inject(FaultKind),
    /// Deposes a leader, either by isolating it in the given direction or by cutting its power.
    Depose(MachineId, Side),
    /// Cuts the inbound links of a paused leader.
    BlockInbound(MachineId),
    /// Heals all partitions and clogs.
    Heal,
    /// Reconnects an isolated machine.
    Reconnect(MachineId),
    /// Removes the space limit from a full disk.
    FreeSpace(MachineId),
    /// Crashes a machine again, as part of a crash loop.
    Crash(MachineId),
    /// Restarts a machine. The scenario handles this action.
    Boot(MachineId),
}

/// A fault that is armed and fires when a specific event occurs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trigger {
    /// Isolates or crashes a new leader as soon as it commits an entry.
    FirstCommit(MachineId),
    /// Pauses a leader while a response is in flight to it.
    Response(MachineId),
    /// When the second machine campaigns, isolates the first (the leader) and restarts all others.
    Campaign(MachineId, MachineId),
}

/// An event on a machine that may fire an armed fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeEvent {
    /// The machine has committed an entry.
    Commits(MachineId),
    /// A response that confirms the machine's leadership is in flight to it.
    ResponseInFlight(MachineId),
    /// The machine has started a campaign.
    Campaigns(MachineId),
}

/// The information that the nemesis needs about the processes on the machines.
pub struct View {
    /// Machines that host a leader.
    pub leaders: Vec<MachineId>,
    /// Machines whose disk can currently be wiped without losing data.
    pub wipeable: Vec<MachineId>,
    /// The machines that run scheduler members. If there is only one, it is exempt from long
    /// outages, because no other member can take over.
    pub schedulers: Range<MachineId>,
}

/// Follow-up work that the scenario must do after a fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowUp {
    /// No follow-up is needed.
    Nothing,
    /// The machine's disk was wiped. Its process must restart with a new identity.
    DiskLost(MachineId),
    /// Stall the machine's applier for the given duration.
    ApplierStalls(MachineId, Time),
    /// The machine is down. Copy its disk, or roll the disk back to an earlier copy.
    RollBackDisk(MachineId),
    /// Clone the machine's disk.
    CloneDisk(MachineId),
    /// Leave the store little or no free space for the given duration.
    LowSpace(MachineId, Time),
    /// Corrupt some of the store's data, if other stores have intact copies.
    Corrupt(MachineId),
}

/// Timeouts of the system under test, in microseconds. The nemesis scales its faults to them.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// Time after which an unresponsive leader is replaced.
    pub leader: Time,
    /// Time after which an unresponsive machine is considered dead.
    pub machine: Time,
    /// The largest wall clock jump that the system tolerates.
    pub clock_jump: Time,
}

/// Injects faults while it is active.
#[derive(Debug)]
pub struct Nemesis {
    rng: Rng,
    timeouts: Timeouts,
    mean_intervals: BTreeMap<FaultKind, u64>,
    duration: u64,
    active: bool,
    trigger: Option<Trigger>,
    writes_paused_until: u64,
    victims: Vec<MachineId>,
}

impl Nemesis {
    /// Creates an inactive nemesis for the faults in `swarm`. Call [`start`](Nemesis::start) to
    /// activate it.
    pub fn new(swarm: &Swarm, timeouts: Timeouts, rng: Rng) -> Nemesis {
        Nemesis {
            rng,
            timeouts,
            mean_intervals: swarm.faults.iter().copied().collect(),
            duration: swarm.fault_duration,
            active: false,
            trigger: None,
            writes_paused_until: 0,
            victims: Vec::new(),
        }
    }

    /// Activates the nemesis and schedules the first fault of each kind.
    pub fn start<N: Node<Action: From<NemesisAction>>>(&mut self, world: &mut World<N>) {
        self.active = true;
        let kinds: Vec<FaultKind> = self.mean_intervals.keys().copied().collect();
        for kind in kinds {
            self.schedule_next(world, kind);
        }
    }

    /// Notifies the nemesis that `machine` was elected leader. The nemesis may depose the new
    /// leader right away.
    pub fn on_elected<N: Node<Action: From<NemesisAction>>>(
        &mut self,
        world: &mut World<N>,
        machine: MachineId,
    ) {
        // This fault is triggered by elections, so its mean interval is converted to a probability
        // per election. An interval of up to 0.5 s gives probability 1, and 3 s gives 1/6.
        let Some(mean_interval) =
            self.mean_intervals.get(&FaultKind::NewLeader).filter(|_| self.active)
        else {
            return;
        };

        if self.rng.chance(0.5 * SECOND as f64 / *mean_interval as f64) {
            let delay = match self.rng.range(0..3) {
                // Depose the leader before its first entry is replicated.
                0 => 1,
                // Depose the leader before the followers learn of its first commit.
                1 => {
                    self.trigger = Some(Trigger::FirstCommit(machine));
                    return;
                }
                _ => log_uniform(&mut self.rng, 50.0, 20_000.0) as u64,
            };
            world.schedule(delay, NemesisAction::Depose(machine, Side::Both).into());
        }
    }

    /// Fires the armed fault if it is waiting for `event`.
    pub fn on_event<N: Node<Action: From<NemesisAction>>>(
        &mut self,
        world: &mut World<N>,
        event: NodeEvent,
    ) {
        let Some(trigger) = self.trigger.filter(|_| self.active) else { return };
        match (trigger, event) {
            (Trigger::FirstCommit(target), NodeEvent::Commits(machine)) if target == machine => {
                world.schedule(1, NemesisAction::Depose(machine, Side::Both).into());
            }
            (Trigger::Response(leader), NodeEvent::ResponseInFlight(machine))
                if leader == machine =>
            {
                self.pause_leader(world, machine);
            }
            (Trigger::Campaign(leader, candidate), NodeEvent::Campaigns(machine))
                if candidate == machine =>
            {
                self.writes_paused_until = 0;
                world.network.set_isolated(leader, Side::Both, true);
                world.schedule(2 * self.timeouts.leader, NemesisAction::Heal.into());
                for machine in
                    (0..world.len()).filter(|&other| other != leader && other != candidate)
                {
                    if world.process(machine).is_some() {
                        crash_and_restart(world, machine, QUICK_RESTART);
                    }
                }
                count(FaultKind::ForceElection.counter_name());
            }
            _ => return,
        }
        self.trigger = None;
    }

    /// Notifies the nemesis of a leader transfer. The nemesis may cut the old leader's inbound
    /// links, so that the old leader does not learn the outcome of the transfer.
    pub fn on_transfer_leader<N: Node<Action: From<NemesisAction>>>(
        &mut self,
        world: &mut World<N>,
        machine: MachineId,
    ) {
        if self.mean_intervals.contains_key(&FaultKind::IsolateLeader) && self.rng.chance(0.3) {
            let delay = log_uniform(&mut self.rng, 50.0, 10_000.0) as u64;
            world.schedule(delay, NemesisAction::Depose(machine, Side::In).into());
        }
    }

    /// Stops injecting faults and heals all active faults. Machines that are down are not
    /// restarted.
    pub fn stop<N: Node>(&mut self, world: &mut World<N>, swarm: &Swarm) {
        self.active = false;
        world.network.heal();
        world.network.set_options(swarm.healthy_network.clone());
        for machine in 0..world.len() {
            let files = world.disk_mut(machine).files_mut();
            files.set_free_space(None);
            files.set_options(swarm.healthy_disk.clone());
            files.stall(0);
            world.thaw(machine);
        }
    }

    /// Returns true if clients should pause writes. During [`FaultKind::ForceElection`], the
    /// candidate receives no entries from the leader. New writes would make the candidate's log
    /// stale, and it could not win the election.
    pub fn pauses_writes(&self, now: u64) -> bool {
        now < self.writes_paused_until
    }

    /// Returns the machines that the last [action](Nemesis::act) has impaired. These include at least
    /// one end of each impaired link.
    pub fn victims(&self) -> &[MachineId] {
        &self.victims
    }

    /// Performs a scheduled action. The scenario must handle [`NemesisAction::Boot`] itself.
    pub fn act<N: Node<Action: From<NemesisAction>>>(
        &mut self,
        world: &mut World<N>,
        view: &View,
        action: NemesisAction,
    ) -> FollowUp {
        self.victims.clear();
        match action {
            NemesisAction::Heal => world.network.heal(),
            NemesisAction::Reconnect(machine) if self.active => {
                world.network.set_isolated(machine, Side::Both, false);
            }
            NemesisAction::FreeSpace(machine) => {
                world.disk_mut(machine).files_mut().set_free_space(None)
            }
            NemesisAction::Inject(kind) if self.active => {
                self.schedule_next(world, kind);
                return self.inject(world, view, kind);
            }
            NemesisAction::Depose(machine, side)
                if self.active && world.process(machine).is_some() =>
            {
                // Bring the old leader back soon after it is replaced, so that its unreplicated
                // entries conflict with the new leader's.
                let duration = log_uniform(&mut self.rng, 1.0, 8.0) * self.timeouts.leader as f64;
                let duration = duration as u64 + 1;
                if side == Side::Both && self.rng.chance(0.5) {
                    crash_and_restart(world, machine, duration);
                } else {
                    world.network.set_isolated(machine, side, true);
                    world.schedule(duration, NemesisAction::Reconnect(machine).into());
                }
                self.victims.push(machine);
                count(FaultKind::NewLeader.counter_name());
            }
            NemesisAction::BlockInbound(machine) if self.active => {
                world.network.set_isolated(machine, Side::In, true);
                self.victims.push(machine);
                world.schedule(3 * self.timeouts.leader, NemesisAction::Heal.into());
            }
            NemesisAction::Crash(machine) if self.active && world.process(machine).is_some() => {
                world.crash(machine);
                self.victims.push(machine);
            }
            // Once the nemesis is inactive, only the scenario changes connectivity.
            NemesisAction::Inject(_)
            | NemesisAction::Reconnect(_)
            | NemesisAction::BlockInbound(_)
            | NemesisAction::Depose(..)
            | NemesisAction::Crash(_)
            | NemesisAction::Boot(_) => {}
        }
        FollowUp::Nothing
    }

    fn schedule_next<N: Node<Action: From<NemesisAction>>>(
        &mut self,
        world: &mut World<N>,
        kind: FaultKind,
    ) {
        let delay = exponential(&mut self.rng, self.mean_intervals[&kind]) + 1;
        world.schedule(delay, NemesisAction::Inject(kind).into());
    }

    /// Picks a random fault duration.
    fn pick_duration(&mut self) -> u64 {
        let mean = self.duration as f64;
        log_uniform(&mut self.rng, mean * 0.1, mean * 3.0) as u64 + 1
    }

    fn inject<N: Node<Action: From<NemesisAction>>>(
        &mut self,
        world: &mut World<N>,
        view: &View,
        kind: FaultKind,
    ) -> FollowUp {
        let machines = world.len();
        let random_machine = index(&mut self.rng, machines);
        let leader = (!view.leaders.is_empty()).then(|| *pick(&mut self.rng, &view.leaders));
        // Faults on leaders are more likely to expose bugs.
        let machine = leader.filter(|_| self.rng.chance(0.5)).unwrap_or(random_machine);
        let duration = self.pick_duration();
        if !Self::can_inject(world, view, kind, machine) {
            return FollowUp::Nothing;
        }

        // An arm returns early if it has not injected its fault, so that the fault is not counted.
        let mut follow_up = FollowUp::Nothing;
        let mut victims = vec![machine];
        match kind {
            // This fault is injected by `on_elected`.
            FaultKind::NewLeader => return FollowUp::Nothing,
            FaultKind::Crash => crash_and_restart(world, machine, duration),
            FaultKind::CutPower => {
                let operations = self.rng.range(0..60);
                world.disk_mut(machine).files_mut().cut_power_after(operations);
            }
            FaultKind::Kill => {
                world.kill(machine);
                world.schedule(duration / 10 + 1, NemesisAction::Boot(machine).into());
            }
            FaultKind::PowerLoss => victims = self.power_loss(world, duration),
            FaultKind::CrashLoop => self.crash_loop(world, machine),
            FaultKind::LongOutage => {
                world.kill(machine);
                let duration = self.timeouts.machine + self.rng.range(0..2 * self.timeouts.machine);
                world.schedule(duration, NemesisAction::Boot(machine).into());
            }
            FaultKind::CrashScheduler | FaultKind::RollBackDisk => {
                let mut machines = view.leaders.iter().copied().chain(view.schedulers.clone());
                let is_running = |machine: &MachineId| {
                    view.schedulers.contains(machine) && world.process(*machine).is_some()
                };
                let Some(machine) = machines.find(is_running) else { return FollowUp::Nothing };
                crash_and_restart(world, machine, duration);
                victims = vec![machine];
                if kind == FaultKind::RollBackDisk {
                    follow_up = FollowUp::RollBackDisk(machine);
                }
            }
            FaultKind::CloneDisk => follow_up = FollowUp::CloneDisk(machine),
            FaultKind::LowSpace => follow_up = FollowUp::LowSpace(machine, 3 * duration),
            FaultKind::Corrupt => follow_up = FollowUp::Corrupt(machine),
            FaultKind::Partition => {
                victims = self.partition(world, machine);
                world.schedule(duration, NemesisAction::Heal.into());
            }
            FaultKind::IsolateLeader => {
                let Some(leader) = leader else { return FollowUp::Nothing };
                let side = *pick(&mut self.rng, &[Side::Both, Side::Both, Side::In, Side::Out]);
                world.network.set_isolated(leader, side, true);
                victims = vec![leader];
                world.schedule(duration, NemesisAction::Heal.into());
            }
            FaultKind::Clog => victims = vec![self.clog(world, machine, leader, duration)],
            FaultKind::Freeze => self.freeze(world, machine, duration),
            FaultKind::PauseLeader => {
                self.trigger = leader.map(Trigger::Response).or(self.trigger);
                return FollowUp::Nothing;
            }
            FaultKind::WallJump => {
                let by = self.rng.range(0..=2 * self.timeouts.clock_jump) as i64;
                world.clock_mut(machine).jump_wall(by - self.timeouts.clock_jump as i64);
            }
            FaultKind::Stall => {
                let until = world.now() + duration;
                world.disk_mut(machine).files_mut().stall(until);
            }
            FaultKind::StallApplier => follow_up = FollowUp::ApplierStalls(machine, duration),
            FaultKind::SyncError => {
                let successes = self.rng.range(0..3);
                world.disk_mut(machine).files_mut().fail_sync(successes);
            }
            FaultKind::FullDisk => {
                let free_space = self.rng.range(0..2_000);
                world.disk_mut(machine).files_mut().set_free_space(Some(free_space));
                world.schedule(duration, NemesisAction::FreeSpace(machine).into());
            }
            FaultKind::ForceElection => {
                let Some(leader) = leader.filter(|&leader| leader != random_machine) else {
                    return FollowUp::Nothing;
                };
                world.network.set_blocked(leader, random_machine, true);
                self.victims.push(leader);
                self.trigger = Some(Trigger::Campaign(leader, random_machine));
                self.writes_paused_until = world.now() + 3 * self.timeouts.leader;
                return FollowUp::Nothing;
            }
            FaultKind::Wipe => {
                crash_and_restart(world, machine, duration);
                world.wipe(machine);
                follow_up = FollowUp::DiskLost(machine);
            }
        }

        // Neither a rejected clone nor a wrong wall clock keeps a machine from serving.
        if !matches!(kind, FaultKind::CloneDisk | FaultKind::WallJump) {
            self.victims = victims;
        }
        count(kind.counter_name());
        follow_up
    }

    fn can_inject<N: Node>(
        world: &World<N>,
        view: &View,
        kind: FaultKind,
        machine: MachineId,
    ) -> bool {
        let is_running = world.process(machine).is_some();
        match kind {
            FaultKind::Partition | FaultKind::IsolateLeader => world.len() >= 2,
            FaultKind::Crash
            | FaultKind::CutPower
            | FaultKind::Kill
            | FaultKind::CrashLoop
            | FaultKind::Freeze
            | FaultKind::SyncError => is_running,
            FaultKind::Wipe => is_running && view.wipeable.contains(&machine),
            FaultKind::CloneDisk | FaultKind::LowSpace | FaultKind::Corrupt => {
                is_running && !view.schedulers.contains(&machine)
            }
            FaultKind::LongOutage => is_running && view.schedulers != (machine..machine + 1),
            FaultKind::RollBackDisk => view.schedulers.len() <= 1,
            _ => true,
        }
    }

    fn freeze<N: Node>(&mut self, world: &mut World<N>, machine: MachineId, duration: u64) {
        // Pause for about one leader timeout, or for the usual fault duration.
        let duration = if self.rng.chance(0.5) {
            self.rng.range(self.timeouts.leader / 2..2 * self.timeouts.leader)
        } else {
            duration
        };
        let scope = if self.rng.chance(0.4) { FreezeScope::Core } else { FreezeScope::Process };
        world.freeze(machine, duration, scope);
    }

    /// Delays the messages on one link from `machine`, or on several links to one machine. Returns
    /// the machine that the links share.
    fn clog<N: Node>(
        &mut self,
        world: &mut World<N>,
        machine: MachineId,
        leader: Option<MachineId>,
        duration: u64,
    ) -> MachineId {
        let machines = world.len();
        let until = world.now() + duration;
        if self.rng.chance(0.4) {
            let other = index(&mut self.rng, machines);
            world.network.clog(machine, other, until);
            machine
        } else {
            // Delay the messages to one machine, usually a leader, so that they arrive in a
            // burst.
            let to = leader.filter(|_| self.rng.chance(0.8)).unwrap_or(machine);
            let probability = if self.rng.chance(0.5) { 1.0 } else { 0.6 };
            for from in 0..machines {
                if self.rng.chance(probability) {
                    world.network.clog(from, to, until);
                }
            }
            to
        }
    }

    /// Crashes a machine, and crashes it again shortly after each of its next few restarts.
    fn crash_loop<N: Node<Action: From<NemesisAction>>>(
        &mut self,
        world: &mut World<N>,
        machine: MachineId,
    ) {
        world.crash(machine);
        let mut at = 1;
        for _ in 0..1 + index(&mut self.rng, 5) {
            world.schedule(at, NemesisAction::Boot(machine).into());
            at += 1 + self.rng.range(0..300_000);
            world.schedule(at, NemesisAction::Crash(machine).into());
            at += 1;
        }
        world.schedule(at, NemesisAction::Boot(machine).into());
    }

    /// Crashes all running machines, or a random subset of them. Returns the crashed machines.
    fn power_loss<N: Node<Action: From<NemesisAction>>>(
        &mut self,
        world: &mut World<N>,
        duration: u64,
    ) -> Vec<MachineId> {
        let mut victims = Vec::new();
        let probability = if self.rng.chance(0.7) { 1.0 } else { 0.6 };
        for machine in 0..world.len() {
            if world.process(machine).is_some() && self.rng.chance(probability) {
                // Restart the machines either at widely spread times or almost
                // simultaneously.
                let max_delay = if self.rng.chance(0.5) { duration } else { duration / 50 + 1 };
                let delay = self.rng.range(0..=max_delay);
                crash_and_restart(world, machine, delay);
                victims.push(machine);
            }
        }
        victims
    }

    fn pause_leader<N: Node<Action: From<NemesisAction>>>(
        &mut self,
        world: &mut World<N>,
        machine: MachineId,
    ) {
        // Pause long enough for the followers to elect a new leader, but not so long that the
        // paused leader steps down as soon as it resumes.
        let timeouts = self.timeouts.leader;
        let duration = timeouts + self.rng.range(timeouts / 10..=timeouts);
        world.freeze(machine, duration, FreezeScope::Process);
        // Messages in flight still arrive. Later messages are dropped until some time after the
        // leader resumes.
        world.schedule(PAUSE_DELIVERY_WINDOW, NemesisAction::BlockInbound(machine).into());
        count(FaultKind::PauseLeader.counter_name());
    }

    /// Cuts some links, and returns one end of each.
    fn partition<N: Node>(&mut self, world: &mut World<N>, machine: MachineId) -> Vec<MachineId> {
        let machines = world.len();
        match self.rng.range(0..5) {
            // Cut one link in one direction.
            0 => {
                let other = (machine + 1 + index(&mut self.rng, machines - 1)) % machines;
                world.network.set_blocked(machine, other, true);
                vec![machine]
            }
            // Isolate one machine.
            1 => {
                let side = *pick(&mut self.rng, &[Side::Both, Side::In, Side::Out]);
                world.network.set_isolated(machine, side, true);
                vec![machine]
            }
            // Form a ring in which each machine only reaches its neighbours.
            2 => {
                for from in 0..machines {
                    for to in 0..machines {
                        let distance = from.abs_diff(to);
                        let neighbours = distance <= 1 || distance == machines - 1;
                        world.network.set_blocked(from, to, !neighbours);
                    }
                }
                (0..machines).collect()
            }
            // Split the machines into two groups, and cut the links between the groups in one or
            // both directions.
            _ => {
                let mut order: Vec<MachineId> = (0..machines).collect();
                shuffle(&mut self.rng, &mut order);
                let split_at = 1 + index(&mut self.rng, machines - 1);
                let is_symmetric = self.rng.chance(0.7);
                for &one in &order[..split_at] {
                    for &other in &order[split_at..] {
                        world.network.set_blocked(one, other, true);
                        world.network.set_blocked(other, one, is_symmetric);
                    }
                }
                order[..split_at].to_vec()
            }
        }
    }
}

fn crash_and_restart<N: Node<Action: From<NemesisAction>>>(
    world: &mut World<N>,
    machine: MachineId,
    duration: u64,
) {
    world.crash(machine);
    world.schedule(duration, NemesisAction::Boot(machine).into());
}
