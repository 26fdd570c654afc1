//! The simulated world: a set of machines, the network between them, and a single event queue. Each
//! machine has a process, a disk and a clock.
//!
//! The world is independent of Raft. A process is a state machine that implements [`Node`]. It
//! receives inputs and uses its [`Context`] to send messages, access its disk and set timers. Raft
//! nodes, stores and schedulers are all simulated this way.
//!
//! Anything that happens outside the machines, such as a client request, an admin operation or a
//! fault, is an *action*. The scenario that owns the world schedules actions. When an action is
//! due, [`World::step`] returns it to the scenario, which may then modify the world freely.
//!
//! There is one thread, one queue and no real clock, so the same seed always produces the same run.
//! Timers and other local events are addressed to a [`ProcessId`], and are dropped if that process
//! has exited.

pub mod clock;
pub mod disk;
pub mod keys;
pub mod network;
pub mod queue;
pub mod trace;

#[cfg(test)]
mod tests;

use std::fmt::Debug;

use runtime::Rng;

pub use self::{
    clock::MachineClock,
    disk::{Disk, DiskOptions, Files},
    network::{Network, NetworkCounters, NetworkOptions, Side},
    queue::{Queue, TieBreak, Time},
    trace::{Trace, TraceText, Traced},
};
use crate::{
    hash::{fingerprint, mix},
    rng::Seed,
};

/// A zero-based machine index.
pub type MachineId = usize;

/// A process that runs on a simulated machine.
pub trait Node: Sized {
    /// The events that the process handles.
    type Input: Traced + From<(MachineId, Self::Message)>;
    /// The messages that processes send to each other.
    type Message: Clone + Traced;
    /// The machine's persistent state, which outlives the process.
    type Disk: Disk;
    /// State outside the machines that every process can report to, such as checkers and waiting
    /// clients.
    type Harness;
    /// An event that the scenario handles, outside any machine.
    type Action: Debug;

    /// Handles an input. All side effects go through `context`.
    fn handle(&mut self, input: Self::Input, context: &mut Context<'_, Self>);

    /// Handles an input while the process is frozen. Returns the input to queue until the process
    /// resumes, if any.
    fn handle_frozen(
        &mut self,
        _scope: FreezeScope,
        input: Self::Input,
        _context: &mut Context<'_, Self>,
    ) -> Option<Self::Input> {
        Some(input)
    }

    /// Called when the process resumes, before its queued inputs are delivered.
    fn wake(&mut self, _context: &mut Context<'_, Self>) {}

    /// Called when an input cannot be delivered. Returns an optional notification, which is passed
    /// to the sending process if that process is still running.
    fn undelivered(_input: Self::Input, _harness: &mut Self::Harness) -> Option<Self::Input> {
        None
    }
}

/// The part of a process that is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FreezeScope {
    /// The entire process, as with SIGSTOP.
    Process,
    /// Only the core's thread. Reader threads keep running.
    Core,
}

/// Identifies one process from start to exit. A restarted process gets a new ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessId {
    /// The machine that the process runs on.
    pub machine: MachineId,
    number: u64,
}

enum Event<N: Node> {
    Input { to: MachineId, pid: Option<ProcessId>, input: N::Input },
    Message { from: ProcessId, to: MachineId, message: N::Message },
    Thaw(ProcessId),
    Callback(Box<dyn FnOnce()>),
    Action(N::Action),
}

/// The environment of a process while it handles an input.
pub struct Context<'a, N: Node> {
    /// The machine's disk.
    pub disk: &'a mut N::Disk,
    /// The machine's random number generator.
    pub rng: &'a mut Rng,
    /// The simulated network.
    pub network: &'a mut Network,
    /// The shared state outside the machines.
    pub harness: &'a mut N::Harness,
    /// The event trace.
    pub trace: &'a mut Trace,
    pid: ProcessId,
    clock: MachineClock,
    now: Time,
    queue: &'a mut Queue<Event<N>>,
    stop_requested: &'a mut bool,
    freeze_for: &'a mut Option<Time>,
}

impl<N: Node> Context<'_, N> {
    /// Returns the ID of this process.
    pub fn pid(&self) -> ProcessId {
        self.pid
    }

    /// Returns the machine that the process runs on.
    pub fn machine(&self) -> MachineId {
        self.pid.machine
    }

    /// Returns the machine's monotonic clock reading, in microseconds.
    pub fn monotonic(&self) -> u64 {
        self.clock.monotonic(self.now)
    }

    /// Returns the machine's wall clock reading, in microseconds.
    pub fn wall(&self) -> i64 {
        self.clock.wall(self.now)
    }

    /// Returns the global virtual time, for use by disks, the network and checkers. The code under
    /// test must not base decisions on this time.
    pub fn now(&self) -> Time {
        self.now
    }

    /// Sends a message, which may be lost, delayed or duplicated.
    pub fn send(&mut self, to: MachineId, message: N::Message) {
        self.trace.note(message.number());
        for time in self.network.send(self.now, self.pid.machine, to) {
            self.deliver_at(time, to, message.clone());
        }
    }

    /// Schedules a message from this process to arrive at `time`. The message is dropped if the
    /// link is blocked at that time.
    pub fn deliver_at(&mut self, time: Time, to: MachineId, message: N::Message) {
        self.queue.schedule(time, Event::Message { from: self.pid, to, message });
    }

    /// Schedules an input for this process after `delay`.
    pub fn after(&mut self, delay: Time, input: N::Input) {
        self.notify(delay, self.pid, input);
    }

    /// Schedules an input for this process after `delay`, as measured by the machine's own clock.
    pub fn timer(&mut self, delay: Time, input: N::Input) {
        self.after(self.clock.world_duration(delay), input);
    }

    /// Schedules an input for process `pid` after `delay`. The input is dropped if that process has
    /// exited by then.
    pub fn notify(&mut self, delay: Time, pid: ProcessId, input: N::Input) {
        let event = Event::Input { to: pid.machine, pid: Some(pid), input };
        self.queue.schedule(self.now + delay, event);
    }

    /// Schedules an input after `delay` for whichever process is then running on machine `to`.
    pub fn schedule_input(&mut self, delay: Time, to: MachineId, input: N::Input) {
        self.queue.schedule(self.now + delay, Event::Input { to, pid: None, input });
    }

    /// Makes the process exit after the current input, for example because an fsync failed. The
    /// scenario may restart the process.
    pub fn stop(&mut self) {
        *self.stop_requested = true;
    }

    /// Freezes the process for `duration` after the current input.
    pub fn freeze(&mut self, duration: Time) {
        *self.freeze_for = Some(duration);
    }

    /// Writes a line to the text trace, if printing is enabled.
    pub fn line(&self, text: impl FnOnce() -> String) {
        self.trace.line(self.now, || format!("  m{} {}", self.pid.machine, text()));
    }
}

/// A simulated machine.
struct Machine<N: Node> {
    process: Option<N>,
    /// The number of times a process was started on this machine.
    starts: u64,
    disk: N::Disk,
    clock: MachineClock,
    rng: Rng,
    frozen: Option<Frozen<N>>,
}

/// The state of a frozen process. Incoming inputs are queued here along with their senders.
struct Frozen<N: Node> {
    scope: FreezeScope,
    waiting: Vec<(Option<ProcessId>, N::Input)>,
}

/// Options for building a world.
#[derive(Clone, Debug, PartialEq)]
pub struct WorldOptions {
    /// How simultaneous events are ordered.
    pub tie_break: TieBreak,
    /// The network options.
    pub network: NetworkOptions,
    /// The disk options, which apply to all machines.
    pub disk: DiskOptions,
    /// One clock per machine. The number of clocks determines the number of machines.
    pub clocks: Vec<MachineClock>,
    /// Whether to print a trace.
    pub text: TraceText,
}

/// The machines, the network and the queue of pending events.
pub struct World<N: Node> {
    now: Time,
    queue: Queue<Event<N>>,
    machines: Vec<Machine<N>>,
    /// The network, exposed for fault injection.
    pub network: Network,
    /// The event trace.
    pub trace: Trace,
    /// The shared state outside the machines.
    pub harness: N::Harness,
    stopped: Vec<MachineId>,
}

impl<N: Node> World<N> {
    /// Creates a world in which no process is running yet.
    pub fn new(seed: Seed, options: WorldOptions, harness: N::Harness) -> World<N> {
        let machine = |(id, clock): (usize, &MachineClock)| Machine {
            process: None,
            starts: 0,
            disk: N::Disk::new(Files::new(options.disk.clone(), seed.numbered("disk", id as u64))),
            clock: *clock,
            rng: seed.numbered("machine", id as u64),
            frozen: None,
        };
        World {
            now: 0,
            queue: Queue::new(options.tie_break, seed.stream("ties")),
            machines: options.clocks.iter().enumerate().map(machine).collect(),
            network: Network::new(options.clocks.len(), options.network, seed.stream("network")),
            trace: Trace::new(options.text),
            harness,
            stopped: Vec::new(),
        }
    }

    /// Returns the current virtual time.
    pub fn now(&self) -> Time {
        self.now
    }

    /// Returns the number of machines.
    pub fn len(&self) -> usize {
        self.machines.len()
    }

    /// Returns true if there are no machines.
    pub fn is_empty(&self) -> bool {
        self.machines.is_empty()
    }

    /// Returns the process on `machine`, if one is running.
    pub fn process(&self, machine: MachineId) -> Option<&N> {
        self.machines[machine].process.as_ref()
    }

    /// Iterates over the running processes and their machines.
    pub fn processes(&self) -> impl Iterator<Item = (MachineId, &N)> {
        self.machines
            .iter()
            .enumerate()
            .filter_map(|(id, machine)| Some((id, machine.process.as_ref()?)))
    }

    /// Returns the total number of process starts across all machines.
    pub fn starts(&self) -> u64 {
        self.machines.iter().map(|machine| machine.starts).sum()
    }

    /// Returns a machine's disk.
    pub fn disk(&self, machine: MachineId) -> &N::Disk {
        &self.machines[machine].disk
    }

    /// Returns a machine's disk, for injecting faults or for replacing the disk while the machine
    /// is down.
    pub fn disk_mut(&mut self, machine: MachineId) -> &mut N::Disk {
        &mut self.machines[machine].disk
    }

    /// Returns a machine's clock, to inject clock jumps.
    pub fn clock_mut(&mut self, machine: MachineId) -> &mut MachineClock {
        &mut self.machines[machine].clock
    }

    /// Returns a machine's monotonic clock reading, in microseconds.
    pub fn monotonic(&self, machine: MachineId) -> u64 {
        self.machines[machine].clock.monotonic(self.now)
    }

    /// Returns a machine's wall clock reading, in microseconds.
    pub fn wall(&self, machine: MachineId) -> i64 {
        self.machines[machine].clock.wall(self.now)
    }

    /// Returns a random number generator for a process that is about to start on `machine`.
    pub fn fork_rng(&mut self, machine: MachineId) -> Rng {
        self.machines[machine].rng.fork()
    }

    /// Schedules a scenario action after `delay`.
    pub fn schedule(&mut self, delay: Time, action: N::Action) {
        self.queue.schedule(self.now + delay, Event::Action(action));
    }

    /// Runs a callback after `delay`, regardless of which processes are running.
    pub fn run_after(&mut self, delay: Time, callback: Box<dyn FnOnce()>) {
        self.queue.schedule(self.now + delay, Event::Callback(callback));
    }

    /// Schedules an input after `delay` for whichever process is then running on machine `to`.
    pub fn schedule_input(&mut self, delay: Time, to: MachineId, input: N::Input) {
        self.queue.schedule(self.now + delay, Event::Input { to, pid: None, input });
    }

    /// Delivers an input to a machine's process immediately.
    pub fn input(&mut self, machine: MachineId, input: N::Input) {
        self.deliver(None, machine, input);
    }

    /// Returns the machines whose process has exited by itself since the last call.
    pub fn take_stopped(&mut self) -> Vec<MachineId> {
        std::mem::take(&mut self.stopped)
    }

    /// Starts a process on an idle machine and delivers `first_input` to it.
    pub fn start(&mut self, machine: MachineId, process: N, first_input: N::Input) {
        let slot = &mut self.machines[machine];
        assert!(slot.process.is_none(), "machine {machine} already runs a process");
        slot.starts += 1;
        slot.process = Some(process);
        self.trace.note(mix(machine as u64));
        self.trace.line(self.now, || format!("m{machine} starts"));
        self.input(machine, first_input);
    }

    /// Cuts a machine's power. The disk keeps all fsynced data and an arbitrary part of the
    /// unsynced data.
    pub fn crash(&mut self, machine: MachineId) {
        self.trace.line(self.now, || format!("m{machine} loses power"));
        self.terminate(machine);
        self.machines[machine].disk.crash();
    }

    /// Kills a machine's process. The machine stays up, so even unsynced writes survive, unless a
    /// disk fault was injected.
    pub fn kill(&mut self, machine: MachineId) {
        self.trace.line(self.now, || format!("m{machine} is killed"));
        self.terminate(machine);
        self.machines[machine].disk.on_process_exit();
    }

    /// Drops all processes and pending events at the end of a run. The disks are not notified.
    pub fn halt(&mut self) {
        for machine in &mut self.machines {
            machine.process = None;
            machine.frozen = None;
        }
        while self.queue.pop().is_some() {}
    }

    /// Replaces a machine's disk with an empty one. The machine must be down.
    pub fn wipe(&mut self, machine: MachineId) {
        self.trace.line(self.now, || format!("m{machine} loses its disk"));
        let slot = &mut self.machines[machine];
        assert!(slot.process.is_none(), "cannot wipe the disk of running machine {machine}");
        slot.disk = N::Disk::new(slot.disk.files_mut().emptied());
    }

    /// Freezes a machine's process, or only its core thread, for `duration`. The clock keeps
    /// running. Incoming inputs are queued and delivered in a burst when the process resumes.
    pub fn freeze(&mut self, machine: MachineId, duration: Time, scope: FreezeScope) {
        let pid = self.pid(machine);
        let slot = &mut self.machines[machine];
        if slot.frozen.is_none() && slot.process.is_some() {
            slot.frozen = Some(Frozen { scope, waiting: Vec::new() });
            self.trace.line(self.now, || format!("m{machine} freezes: {scope:?}"));
            self.queue.schedule(self.now + duration, Event::Thaw(pid));
        }
    }

    /// Resumes a frozen process immediately.
    pub fn thaw(&mut self, machine: MachineId) {
        let Some(frozen) = self.machines[machine].frozen.take() else { return };
        self.trace.line(self.now, || format!("m{machine} resumes"));
        self.with(machine, N::wake);
        for (from, input) in frozen.waiting {
            self.deliver(from, machine, input);
        }
    }

    /// Returns which part of a machine's process is frozen, if any.
    pub fn freeze_scope(&self, machine: MachineId) -> Option<FreezeScope> {
        self.machines[machine].frozen.as_ref().map(|frozen| frozen.scope)
    }

    /// Returns the time of the next event.
    pub fn next_time(&self) -> Option<Time> {
        self.queue.next_time()
    }

    /// Runs the next event. If the event is an action, returns it for the scenario to perform.
    pub fn step(&mut self) -> Option<N::Action> {
        let (time, event) = self.queue.pop()?;
        assert!(self.now <= time, "virtual time went backwards");
        self.now = time;

        match event {
            Event::Input { to, pid, input } => {
                self.trace.event(time, 1, [to as u64, input.number()]);
                if pid.is_none_or(|pid| self.is_running(pid)) {
                    self.deliver(None, to, input);
                }
            }
            Event::Message { from, to, message } => {
                let link = (from.machine as u64) << 32 | to as u64;
                self.trace.event(time, 2, [link, message.number()]);
                let is_deliverable = self.network.try_deliver(from.machine, to);
                let input = N::Input::from((from.machine, message));
                if is_deliverable {
                    self.deliver(Some(from), to, input)
                } else {
                    self.bounce(Some(from), input)
                }
            }
            Event::Thaw(pid) => {
                self.trace.event(time, 3, [pid.machine as u64, 0]);
                if self.is_running(pid) {
                    self.thaw(pid.machine);
                }
            }
            Event::Callback(callback) => {
                self.trace.event(time, 4, [0, 0]);
                callback();
            }
            Event::Action(action) => {
                let text = format!("{action:?}");
                self.trace.event(time, 5, [fingerprint(text.as_bytes()), 0]);
                self.trace.line(time, || text);
                return Some(action);
            }
        }
        None
    }

    /// Calls `act` on a machine's process, even if the process is frozen. Returns `None` if no
    /// process is running.
    pub fn with<T>(
        &mut self,
        machine: MachineId,
        act: impl FnOnce(&mut N, &mut Context<'_, N>) -> T,
    ) -> Option<T> {
        let pid = self.pid(machine);
        let slot = &mut self.machines[machine];
        let process = slot.process.as_mut()?;

        let mut stop_requested = false;
        let mut freeze_for = None;
        let mut context = Context {
            disk: &mut slot.disk,
            rng: &mut slot.rng,
            network: &mut self.network,
            harness: &mut self.harness,
            trace: &mut self.trace,
            pid,
            clock: slot.clock,
            now: self.now,
            queue: &mut self.queue,
            stop_requested: &mut stop_requested,
            freeze_for: &mut freeze_for,
        };
        let result = act(process, &mut context);

        if stop_requested {
            self.kill(machine);
            self.stopped.push(machine);
        } else if let Some(duration) = freeze_for {
            self.freeze(machine, duration, FreezeScope::Process);
        }
        Some(result)
    }

    /// Returns the ID of the current or most recent process on `machine`.
    fn pid(&self, machine: MachineId) -> ProcessId {
        ProcessId { machine, number: self.machines[machine].starts }
    }

    fn is_running(&self, pid: ProcessId) -> bool {
        let slot = &self.machines[pid.machine];
        slot.process.is_some() && slot.starts == pid.number
    }

    /// Delivers an input to a machine. The input is queued if the process is frozen, and reported
    /// as undelivered if no process is running.
    fn deliver(&mut self, from: Option<ProcessId>, to: MachineId, input: N::Input) {
        if self.machines[to].process.is_none() {
            return self.bounce(from, input);
        }
        let Some(scope) = self.freeze_scope(to) else {
            self.with(to, |process, context| process.handle(input, context));
            return;
        };
        let to_queue = match from {
            Some(_) => Some(input),
            None => self
                .with(to, |process, context| process.handle_frozen(scope, input, context))
                .flatten(),
        };
        if let Some(frozen) = &mut self.machines[to].frozen {
            frozen.waiting.extend(to_queue.map(|input| (from, input)));
        }
    }

    fn bounce(&mut self, from: Option<ProcessId>, input: N::Input) {
        if let Some(notification) = N::undelivered(input, &mut self.harness)
            && let Some(pid) = from
            && self.is_running(pid)
        {
            self.deliver(None, pid.machine, notification);
        }
    }

    fn terminate(&mut self, machine: MachineId) {
        let slot = &mut self.machines[machine];
        slot.process = None;
        // Notify the senders of queued messages that those messages were not delivered.
        let waiting = slot.frozen.take().map(|frozen| frozen.waiting).unwrap_or_default();
        for (from, input) in waiting.into_iter().filter(|(from, _)| from.is_some()) {
            self.bounce(from, input);
        }
    }
}
