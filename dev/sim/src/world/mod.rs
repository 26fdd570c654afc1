//! The simulated world: a set of machines, the network between them, and a single event queue. Each
//! machine has a process, a disk and a clock.
//!
//! The world is independent of Raft. A process is a state machine that implements [`Node`]. It
//! receives inputs and uses its [`Context`] to send messages, access its disk and set timers. Raft
//! nodes, stores and schedulers are all simulated this way. Anything that happens outside the
//! machines, such as client requests, admin operations and faults, is an *action*. The scenario
//! that owns the world schedules actions, gets each one back when it is due, and may then modify
//! the world freely.
//!
//! There is one thread, one queue and no real clock, so the same seed always produces the same run.
//! Timers and other local events are addressed to a [`ProcessId`], and are dropped if that process
//! has exited.

pub mod clock;
pub mod disk;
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
    type Outside;
    /// An event that the scenario handles, outside any machine.
    type Action: Debug;

    /// Handles an input. All side effects go through `context`.
    fn handle(&mut self, input: Self::Input, context: &mut Context<'_, Self>);

    /// Handles an input while the process is frozen. A returned input is queued until the process
    /// resumes.
    fn asleep(
        &mut self,
        _rest: Rest,
        input: Self::Input,
        _context: &mut Context<'_, Self>,
    ) -> Option<Self::Input> {
        Some(input)
    }

    /// Called when the process resumes, before its queued inputs are delivered.
    fn wake(&mut self, _context: &mut Context<'_, Self>) {}

    /// Called when an input cannot be delivered. A returned input is passed to the sending process,
    /// if there is one.
    fn unheard(_input: Self::Input, _outside: &mut Self::Outside) -> Option<Self::Input> {
        None
    }
}

/// The part of a process that is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rest {
    /// The entire process, as with SIGSTOP.
    Whole,
    /// Only the core's thread. Reader threads keep running.
    Core,
}

/// Identifies one process from start to exit. A restarted process gets a new id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Life {
    /// The machine that the process runs on.
    pub machine: MachineId,
    number: u64,
}

enum Event<N: Node> {
    Input { to: MachineId, life: Option<Life>, input: N::Input },
    Message { from: Life, to: MachineId, message: N::Message },
    Thaw(Life),
    Later(Box<dyn FnOnce()>),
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
    pub outside: &'a mut N::Outside,
    /// The event trace.
    pub trace: &'a mut Trace,
    life: Life,
    clock: MachineClock,
    now: Time,
    queue: &'a mut Queue<Event<N>>,
    ends: &'a mut bool,
    rests_for: &'a mut Option<Time>,
}

impl<N: Node> Context<'_, N> {
    /// Returns the id of this process.
    pub fn life(&self) -> Life {
        self.life
    }

    /// Returns the machine that the process runs on.
    pub fn machine(&self) -> MachineId {
        self.life.machine
    }

    /// Returns the machine's monotonic clock reading, in microseconds.
    pub fn monotonic(&self) -> u64 {
        self.clock.monotonic(self.now)
    }

    /// Returns the machine's wall clock reading, in microseconds.
    pub fn wall(&self) -> i64 {
        self.clock.wall(self.now)
    }

    /// Returns the global virtual time. It is meant for disks, the network and checkers. The code
    /// under test must not base decisions on it.
    pub fn now(&self) -> Time {
        self.now
    }

    /// Sends a message, which may be lost, delayed or duplicated.
    pub fn send(&mut self, to: MachineId, message: N::Message) {
        self.trace.note(message.number());
        for time in self.network.send(self.now, self.life.machine, to) {
            self.arrives(time, to, message.clone());
        }
    }

    /// Schedules a message from this process to arrive at `time`. It is dropped if the link is
    /// blocked at that time.
    pub fn arrives(&mut self, time: Time, to: MachineId, message: N::Message) {
        self.queue.schedule(time, Event::Message { from: self.life, to, message });
    }

    /// Schedules an input for this process after `delay`.
    pub fn after(&mut self, delay: Time, input: N::Input) {
        self.tell(delay, self.life, input);
    }

    /// Schedules an input for this process after `delay`, as measured by the machine's own clock.
    pub fn timer(&mut self, delay: Time, input: N::Input) {
        self.after(self.clock.world_duration(delay), input);
    }

    /// Schedules an input for process `pid` after `delay`. The input is dropped if that process has
    /// exited by then.
    pub fn tell(&mut self, delay: Time, life: Life, input: N::Input) {
        let event = Event::Input { to: life.machine, life: Some(life), input };
        self.queue.schedule(self.now + delay, event);
    }

    /// Schedules an input after `delay` for whichever process is then running on machine `to`.
    pub fn reach(&mut self, delay: Time, to: MachineId, input: N::Input) {
        self.queue.schedule(self.now + delay, Event::Input { to, life: None, input });
    }

    /// Makes the process exit after the current input, for example because an fsync failed. The
    /// scenario may restart it.
    pub fn stop(&mut self) {
        *self.ends = true;
    }

    /// Freezes the process for `duration` after the current input.
    pub fn stand_still(&mut self, duration: Time) {
        *self.rests_for = Some(duration);
    }

    /// Writes a line to the text trace, if it is enabled.
    pub fn line(&self, words: impl FnOnce() -> String) {
        self.trace.line(self.now, || format!("  m{} {}", self.life.machine, words()));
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

/// The state of a frozen process, which queues incoming inputs along with their senders.
struct Frozen<N: Node> {
    rest: Rest,
    waiting: Vec<(Option<Life>, N::Input)>,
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
    /// One clock per machine. This also determines the number of machines.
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
    pub outside: N::Outside,
    stopped: Vec<MachineId>,
}

impl<N: Node> World<N> {
    /// Creates a world in which no process is running yet.
    pub fn new(seed: Seed, options: WorldOptions, outside: N::Outside) -> World<N> {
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
            outside,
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

    /// Returns a machine's disk, to inject faults or to replace it while the machine is down.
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
    pub fn later(&mut self, delay: Time, then: Box<dyn FnOnce()>) {
        self.queue.schedule(self.now + delay, Event::Later(then));
    }

    /// Schedules an input after `delay` for whichever process is then running on machine `to`.
    pub fn reach(&mut self, delay: Time, to: MachineId, input: N::Input) {
        self.queue.schedule(self.now + delay, Event::Input { to, life: None, input });
    }

    /// Delivers an input to a machine's process immediately.
    pub fn input(&mut self, machine: MachineId, input: N::Input) {
        self.deliver(None, machine, input);
    }

    /// Returns the machines whose process has exited by itself since the last call.
    pub fn take_stopped(&mut self) -> Vec<MachineId> {
        std::mem::take(&mut self.stopped)
    }

    /// Starts a process on an idle machine and delivers `begin` as its first input.
    pub fn start(&mut self, machine: MachineId, process: N, begin: N::Input) {
        let slot = &mut self.machines[machine];
        assert!(slot.process.is_none(), "machine {machine} already runs a process");
        slot.starts += 1;
        slot.process = Some(process);
        self.trace.note(mix(machine as u64));
        self.trace.line(self.now, || format!("m{machine} starts"));
        self.input(machine, begin);
    }

    /// Cuts a machine's power. Its disk keeps all fsynced data and an arbitrary part of the rest.
    pub fn crash(&mut self, machine: MachineId) {
        self.trace.line(self.now, || format!("m{machine} loses power"));
        self.end(machine);
        self.machines[machine].disk.crash();
    }

    /// Kills a machine's process. Its writes survive, even without fsync.
    pub fn kill(&mut self, machine: MachineId) {
        self.trace.line(self.now, || format!("m{machine} is killed"));
        self.end(machine);
        self.machines[machine].disk.outlive();
    }

    /// Replaces a machine's disk with an empty one. The machine must be down.
    pub fn wipe(&mut self, machine: MachineId) {
        self.trace.line(self.now, || format!("m{machine} loses its disk"));
        let slot = &mut self.machines[machine];
        assert!(slot.process.is_none(), "cannot wipe the disk of running machine {machine}");
        slot.disk = N::Disk::new(slot.disk.files_mut().emptied());
    }

    /// Freezes a machine's process, or part of it, for `duration`. The clock keeps running.
    /// Incoming inputs are queued and delivered in a burst when the process resumes.
    pub fn freeze(&mut self, machine: MachineId, duration: Time, rest: Rest) {
        let life = self.life(machine);
        let slot = &mut self.machines[machine];
        if slot.frozen.is_none() && slot.process.is_some() {
            slot.frozen = Some(Frozen { rest, waiting: Vec::new() });
            self.trace.line(self.now, || format!("m{machine} freezes: {rest:?}"));
            self.queue.schedule(self.now + duration, Event::Thaw(life));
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
    pub fn rest(&self, machine: MachineId) -> Option<Rest> {
        self.machines[machine].frozen.as_ref().map(|frozen| frozen.rest)
    }

    /// Returns the time of the next event.
    pub fn next_time(&self) -> Option<Time> {
        self.queue.next_time()
    }

    /// Runs the next event. If the event is an action, returns it for the scenario to perform.
    pub fn step(&mut self) -> Option<N::Action> {
        let (time, event) = self.queue.pop()?;
        debug_assert!(self.now <= time, "virtual time went backwards");
        self.now = time;
        match event {
            Event::Input { to, life, input } => {
                self.trace.event(time, 1, [to as u64, input.number()]);
                if life.is_none_or(|life| self.lives(life)) {
                    self.deliver(None, to, input);
                }
            }
            Event::Message { from, to, message } => {
                let link = (from.machine as u64) << 32 | to as u64;
                self.trace.event(time, 2, [link, message.number()]);
                let gets_through = self.network.lets_through(from.machine, to);
                let input = N::Input::from((from.machine, message));
                match gets_through {
                    true => self.deliver(Some(from), to, input),
                    false => self.nobody_hears(Some(from), input),
                }
            }
            Event::Thaw(life) => {
                self.trace.event(time, 3, [life.machine as u64, 0]);
                if self.lives(life) {
                    self.thaw(life.machine);
                }
            }
            Event::Later(then) => {
                self.trace.event(time, 4, [0, 0]);
                then();
            }
            Event::Action(action) => {
                let words = format!("{action:?}");
                self.trace.event(time, 5, [fingerprint(words.as_bytes()), 0]);
                self.trace.line(time, || words);
                return Some(action);
            }
        }
        None
    }

    /// Calls `act` on a machine's process, even if it is frozen. Returns `None` if no process is
    /// running.
    pub fn with<T>(
        &mut self,
        machine: MachineId,
        act: impl FnOnce(&mut N, &mut Context<'_, N>) -> T,
    ) -> Option<T> {
        let life = self.life(machine);
        let slot = &mut self.machines[machine];
        let process = slot.process.as_mut()?;
        let (mut ends, mut rests_for) = (false, None);
        let mut context = Context {
            disk: &mut slot.disk,
            rng: &mut slot.rng,
            network: &mut self.network,
            outside: &mut self.outside,
            trace: &mut self.trace,
            life,
            clock: slot.clock,
            now: self.now,
            queue: &mut self.queue,
            ends: &mut ends,
            rests_for: &mut rests_for,
        };
        let result = act(process, &mut context);
        if ends {
            self.kill(machine);
            self.stopped.push(machine);
        } else if let Some(duration) = rests_for {
            self.freeze(machine, duration, Rest::Whole);
        }
        Some(result)
    }

    /// Returns the id of the current or most recent process on `machine`.
    fn life(&self, machine: MachineId) -> Life {
        Life { machine, number: self.machines[machine].starts }
    }

    fn lives(&self, life: Life) -> bool {
        let slot = &self.machines[life.machine];
        slot.process.is_some() && slot.starts == life.number
    }

    /// Delivers an input to a machine. The input is queued if the process is frozen, and bounced if
    /// no process is running.
    fn deliver(&mut self, from: Option<Life>, to: MachineId, input: N::Input) {
        if self.machines[to].process.is_none() {
            return self.nobody_hears(from, input);
        }
        let Some(rest) = self.rest(to) else {
            self.with(to, |process, context| process.handle(input, context));
            return;
        };
        let waits = match from {
            Some(_) => Some(input),
            None => {
                self.with(to, |process, context| process.asleep(rest, input, context)).flatten()
            }
        };
        if let Some(frozen) = &mut self.machines[to].frozen {
            frozen.waiting.extend(waits.map(|input| (from, input)));
        }
    }

    fn nobody_hears(&mut self, from: Option<Life>, input: N::Input) {
        if let Some(answer) = N::unheard(input, &mut self.outside)
            && let Some(life) = from
            && self.lives(life)
        {
            self.deliver(None, life.machine, answer);
        }
    }

    fn end(&mut self, machine: MachineId) {
        let slot = &mut self.machines[machine];
        slot.process = None;
        // Notify the senders of queued messages that they were not delivered.
        let waiting = slot.frozen.take().map(|frozen| frozen.waiting).unwrap_or_default();
        for (from, input) in waiting.into_iter().filter(|(from, _)| from.is_some()) {
            self.nobody_hears(from, input);
        }
    }
}
