//! A virtual world: machines with a process, a disk and a clock each, a network between them, and one queue of events.
//!
//! The world knows nothing of Raft. What runs on a machine is a [`Node`], a step machine: it gets an input, and through
//! its [`Context`] it sends messages, uses its disk, and says what will happen to it later. What happens outside of machines
//! (people, operators, faults) are *actions* of the world's owner, who schedules them, is handed each when its time
//! has come, and may then do anything to the world. So nodes, stores and schedulers join by implementing `Node`.
//!
//! One thread, one queue, no clock: the same seed gives the same world. A process that has ended leaves things behind that
//! were to happen to it; they are meant for a [`Life`] that is over, and fall on deaf ears.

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

/// The number of a machine, from 0.
pub type MachineId = usize;

/// What runs on a machine.
pub trait Node: Sized {
    /// What may happen to it.
    type Input: Traced + From<(MachineId, Self::Message)>;
    /// What one sends to another.
    type Message: Clone + Traced;
    /// What its machine keeps when it ends.
    type Disk: Disk;
    /// What lies outside of machines and hears of everything: judges, and those who wait for answers.
    type Outside;
    /// What happens outside of machines.
    type Action: Debug;

    /// Something has happened. Effects go through `context`.
    fn handle(&mut self, input: Self::Input, context: &mut Context<'_, Self>);

    /// Something happens while it stands still. What is given back waits until it goes on.
    fn asleep(
        &mut self,
        _rest: Rest,
        input: Self::Input,
        _context: &mut Context<'_, Self>,
    ) -> Option<Self::Input> {
        Some(input)
    }

    /// It goes on, and hears next what has waited.
    fn wake(&mut self, _context: &mut Context<'_, Self>) {}

    /// Something has reached nobody. What is given back is told to the process that sent it, if one did.
    fn unheard(_input: Self::Input, _outside: &mut Self::Outside) -> Option<Self::Input> {
        None
    }
}

/// What of a process stands still.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rest {
    /// All of it, as by SIGSTOP.
    Whole,
    /// One thread; those that only read go on.
    Core,
}

/// A process, from its start to its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Life {
    /// Where it runs.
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

/// What a process may do while it handles an input.
pub struct Context<'a, N: Node> {
    /// The machine's disk.
    pub disk: &'a mut N::Disk,
    /// The machine's random numbers.
    pub rng: &'a mut Rng,
    /// The network.
    pub network: &'a mut Network,
    /// Who hears of everything.
    pub outside: &'a mut N::Outside,
    /// What happened so far.
    pub trace: &'a mut Trace,
    life: Life,
    clock: MachineClock,
    now: Time,
    queue: &'a mut Queue<Event<N>>,
    ends: &'a mut bool,
    rests_for: &'a mut Option<Time>,
}

impl<N: Node> Context<'_, N> {
    /// The process, in this life.
    pub fn life(&self) -> Life {
        self.life
    }

    /// The machine it runs on.
    pub fn machine(&self) -> MachineId {
        self.life.machine
    }

    /// What the machine's monotonic clock shows, in microseconds.
    pub fn monotonic(&self) -> u64 {
        self.clock.monotonic(self.now)
    }

    /// What the machine takes for the date, in microseconds.
    pub fn wall(&self) -> i64 {
        self.clock.wall(self.now)
    }

    /// The world's time. For disks, networks and checkers; a process that decides by it cheats.
    pub fn now(&self) -> Time {
        self.now
    }

    /// Sends a message. It may be lost, late or doubled.
    pub fn send(&mut self, to: MachineId, message: N::Message) {
        self.trace.note(message.number());
        for time in self.network.send(self.now, self.life.machine, to) {
            self.arrives(time, to, message.clone());
        }
    }

    /// A message of this process arrives at `time`, if the network lets it through then.
    pub fn arrives(&mut self, time: Time, to: MachineId, message: N::Message) {
        self.queue.schedule(time, Event::Message { from: self.life, to, message });
    }

    /// Something happens to this process after `delay`.
    pub fn after(&mut self, delay: Time, input: N::Input) {
        self.tell(delay, self.life, input);
    }

    /// Something happens to this process once its own clock has moved on by `delay`.
    pub fn timer(&mut self, delay: Time, input: N::Input) {
        self.after(self.clock.world_duration(delay), input);
    }

    /// Something happens to a process after `delay`, if it still lives.
    pub fn tell(&mut self, delay: Time, life: Life, input: N::Input) {
        let event = Event::Input { to: life.machine, life: Some(life), input };
        self.queue.schedule(self.now + delay, event);
    }

    /// Something reaches a machine after `delay`, whatever runs there.
    pub fn reach(&mut self, delay: Time, to: MachineId, input: N::Input) {
        self.queue.schedule(self.now + delay, Event::Input { to, life: None, input });
    }

    /// The process ends after this input, as after a failed sync. Its owner may start it anew.
    pub fn stop(&mut self) {
        *self.ends = true;
    }

    /// The process stands still for `duration` after this input.
    pub fn stand_still(&mut self, duration: Time) {
        *self.rests_for = Some(duration);
    }

    /// A line of the text trace, if there is one.
    pub fn line(&self, words: impl FnOnce() -> String) {
        self.trace.line(self.now, || format!("  m{} {}", self.life.machine, words()));
    }
}

/// One machine.
struct Machine<N: Node> {
    process: Option<N>,
    /// Counts the starts.
    starts: u64,
    disk: N::Disk,
    clock: MachineClock,
    rng: Rng,
    frozen: Option<Frozen<N>>,
}

/// While a process stands still, what would have reached it waits here, with who sent it.
struct Frozen<N: Node> {
    rest: Rest,
    waiting: Vec<(Option<Life>, N::Input)>,
}

/// How a world is built.
#[derive(Clone, Debug, PartialEq)]
pub struct WorldOptions {
    /// The order of events of one moment.
    pub tie_break: TieBreak,
    /// The network.
    pub network: NetworkOptions,
    /// Every machine's disk.
    pub disk: DiskOptions,
    /// Every machine's clock; there are as many machines as clocks.
    pub clocks: Vec<MachineClock>,
    /// Whether a trace is printed.
    pub text: TraceText,
}

/// Machines, what connects them, and what happens next.
pub struct World<N: Node> {
    now: Time,
    queue: Queue<Event<N>>,
    machines: Vec<Machine<N>>,
    /// The network, for whoever plays the villain.
    pub network: Network,
    /// What happened so far.
    pub trace: Trace,
    /// Who hears of everything.
    pub outside: N::Outside,
    stopped: Vec<MachineId>,
}

impl<N: Node> World<N> {
    /// A world of machines without processes.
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

    /// The time.
    pub fn now(&self) -> Time {
        self.now
    }

    /// How many machines there are.
    pub fn len(&self) -> usize {
        self.machines.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.machines.is_empty()
    }

    /// The process of a machine, if it runs.
    pub fn process(&self, machine: MachineId) -> Option<&N> {
        self.machines[machine].process.as_ref()
    }

    /// The running processes with their machines.
    pub fn processes(&self) -> impl Iterator<Item = (MachineId, &N)> {
        self.machines
            .iter()
            .enumerate()
            .filter_map(|(id, machine)| Some((id, machine.process.as_ref()?)))
    }

    /// How often processes were started, on all machines.
    pub fn starts(&self) -> u64 {
        self.machines.iter().map(|machine| machine.starts).sum()
    }

    /// The disk of a machine.
    pub fn disk(&self, machine: MachineId) -> &N::Disk {
        &self.machines[machine].disk
    }

    /// The disk of a machine, to do it harm, or to put another one in its place while nothing runs.
    pub fn disk_mut(&mut self, machine: MachineId) -> &mut N::Disk {
        &mut self.machines[machine].disk
    }

    /// The clock of a machine.
    pub fn clock_mut(&mut self, machine: MachineId) -> &mut MachineClock {
        &mut self.machines[machine].clock
    }

    /// What the monotonic clock of a machine shows.
    pub fn monotonic(&self, machine: MachineId) -> u64 {
        self.machines[machine].clock.monotonic(self.now)
    }

    /// What a machine takes for the date, in microseconds.
    pub fn wall(&self, machine: MachineId) -> i64 {
        self.machines[machine].clock.wall(self.now)
    }

    /// A generator for a process that is about to be started on a machine.
    pub fn fork_rng(&mut self, machine: MachineId) -> Rng {
        self.machines[machine].rng.fork()
    }

    /// Something of the owner's will happen after `delay`.
    pub fn schedule(&mut self, delay: Time, action: N::Action) {
        self.queue.schedule(self.now + delay, Event::Action(action));
    }

    /// Something is done after `delay`, whatever has become of whom.
    pub fn later(&mut self, delay: Time, then: Box<dyn FnOnce()>) {
        self.queue.schedule(self.now + delay, Event::Later(then));
    }

    /// Something reaches a machine after `delay`.
    pub fn reach(&mut self, delay: Time, to: MachineId, input: N::Input) {
        self.queue.schedule(self.now + delay, Event::Input { to, life: None, input });
    }

    /// Something happens to a process now.
    pub fn input(&mut self, machine: MachineId, input: N::Input) {
        self.deliver(None, machine, input);
    }

    /// Machines whose process has ended itself since the last call.
    pub fn take_stopped(&mut self) -> Vec<MachineId> {
        std::mem::take(&mut self.stopped)
    }

    /// Starts a process on a machine where none runs; `begin` is the first thing that happens to it.
    pub fn start(&mut self, machine: MachineId, process: N, begin: N::Input) {
        let slot = &mut self.machines[machine];
        assert!(slot.process.is_none(), "one process a machine");
        slot.starts += 1;
        slot.process = Some(process);
        self.trace.note(mix(machine as u64));
        self.trace.line(self.now, || format!("m{machine} starts"));
        self.input(machine, begin);
    }

    /// The power of a machine goes. Its disk keeps what was synced and any part of the rest.
    pub fn crash(&mut self, machine: MachineId) {
        self.trace.line(self.now, || format!("m{machine} loses its power"));
        self.end(machine);
        self.machines[machine].disk.crash();
    }

    /// The process of a machine is killed; what it has written is there.
    pub fn kill(&mut self, machine: MachineId) {
        self.trace.line(self.now, || format!("m{machine} is killed"));
        self.end(machine);
        self.machines[machine].disk.outlive();
    }

    /// The disk of a machine without process is replaced by an empty one.
    pub fn wipe(&mut self, machine: MachineId) {
        self.trace.line(self.now, || format!("m{machine} loses its disk"));
        let slot = &mut self.machines[machine];
        assert!(slot.process.is_none(), "a disk is replaced while nothing runs");
        slot.disk = N::Disk::new(slot.disk.files_mut().emptied());
    }

    /// The process of a machine stands still for `duration`, or a part of it. Its clock goes on; what reaches it waits, and
    /// comes all at once afterwards.
    pub fn freeze(&mut self, machine: MachineId, duration: Time, rest: Rest) {
        let life = self.life(machine);
        let slot = &mut self.machines[machine];
        if slot.frozen.is_none() && slot.process.is_some() {
            slot.frozen = Some(Frozen { rest, waiting: Vec::new() });
            self.trace.line(self.now, || format!("m{machine} freezes: {rest:?}"));
            self.queue.schedule(self.now + duration, Event::Thaw(life));
        }
    }

    /// A process that stands still goes on now.
    pub fn thaw(&mut self, machine: MachineId) {
        let Some(frozen) = self.machines[machine].frozen.take() else { return };
        self.trace.line(self.now, || format!("m{machine} goes on"));
        self.with(machine, N::wake);
        for (from, input) in frozen.waiting {
            self.deliver(from, machine, input);
        }
    }

    /// What of the process of a machine stands still, if something does.
    pub fn rest(&self, machine: MachineId) -> Option<Rest> {
        self.machines[machine].frozen.as_ref().map(|frozen| frozen.rest)
    }

    /// When the next event happens.
    pub fn next_time(&self) -> Option<Time> {
        self.queue.next_time()
    }

    /// The next event happens. An action is only given back: it is its owner's to perform.
    pub fn step(&mut self) -> Option<N::Action> {
        let (time, event) = self.queue.pop()?;
        debug_assert!(self.now <= time, "time goes on");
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

    /// Does something with the process of a machine, if one runs, whether it stands still or not.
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

    /// The life that the process of a machine has, or had last.
    fn life(&self, machine: MachineId) -> Life {
        Life { machine, number: self.machines[machine].starts }
    }

    fn lives(&self, life: Life) -> bool {
        let slot = &self.machines[life.machine];
        slot.process.is_some() && slot.starts == life.number
    }

    /// Hands something to the process of a machine, which may be there and awake, or not.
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
        // Who has sent something learns that it did not arrive.
        let waiting = slot.frozen.take().map(|frozen| frozen.waiting).unwrap_or_default();
        for (from, input) in waiting.into_iter().filter(|(from, _)| from.is_some()) {
            self.nobody_hears(from, input);
        }
    }
}
