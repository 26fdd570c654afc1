//! The schedulers of this world: one, or a group of three, on the machines behind those of the stores.
//!
//! Stores and operators ask the one that leads, as soon as there is a new one. Clients ask anybody now and then, also one who
//! only believes that he leads; whoever knows better passes the question on.

use scheduler::{Order, Scheduler};
use types::Region;

use super::{
    machine::{Hands, Process, goes_on},
    operators,
    outside::Outside,
    world::World,
};
use crate::{
    scheduler::{self as machine, Input, Question, SchedulerProcess, Surroundings},
    world::{Disk, MachineId},
};

impl Surroundings for Process {
    fn deliver(order: Order, hands: &mut Hands<'_>) {
        operators::deliver(order, hands);
    }

    fn home_of(member: u64, outside: &Outside) -> MachineId {
        outside.members.home_of(member)
    }

    fn is_calm(outside: &Outside) -> bool {
        outside.is_calm
    }

    fn is_led(hands: &mut Hands<'_>) {
        hands.line(|| "leads the schedulers".to_owned());
        let machine = hands.machine();
        hands.outside.is_led_by(machine);
    }
}

impl World {
    /// What a start makes of the disk of a scheduler.
    pub(super) fn open_scheduler(&mut self, machine: MachineId) -> scheduler::Result<Process> {
        let rng = self.fork_rng(machine);
        let schedule = self.outside.options.schedule.clone();
        let member = self.outside.members.on(machine).expect("a member lives there");
        // Its data may be older than what it has handed out.
        let settings = machine::settings(member, schedule, true, rng);
        let now = machine::now(self.monotonic(machine), self.wall(machine));
        let opened = SchedulerProcess::open(self.disk(machine).files(), settings, now);
        opened.map(|scheduler| Process::Scheduler(Box::new(scheduler)))
    }

    fn schedulers(&self) -> impl Iterator<Item = Option<&SchedulerProcess<Process>>> {
        self.outside.schedulers().map(|machine| match self.process(machine)? {
            Process::Scheduler(scheduler) => Some(&**scheduler),
            Process::Store(_) => None,
        })
    }

    /// The scheduler that leads, if one does.
    pub(super) fn leading_scheduler(&self) -> Option<&SchedulerProcess<Process>> {
        match self.process(self.outside.scheduler())? {
            Process::Scheduler(scheduler) if scheduler.serves() => Some(scheduler),
            _ => None,
        }
    }

    /// What it knows.
    pub(super) fn scheduler(&self) -> Option<&Scheduler> {
        self.leading_scheduler().map(SchedulerProcess::core)
    }

    /// Somebody asks the scheduler that leads.
    pub(super) fn ask(&mut self, question: Question<Process>) {
        self.reach(0, self.outside.scheduler(), Input::ForLeader(question).into());
    }

    /// Somebody asks any scheduler.
    pub(super) fn ask_any(&mut self, question: Question<Process>) {
        let scheduler = self.outside.some_scheduler();
        self.reach(0, scheduler, Input::Question(question).into());
    }

    /// The scheduler that leads has another one lead.
    pub(super) fn hand_scheduler_over(&mut self) {
        self.with(self.outside.scheduler(), |process, hands| {
            if let Process::Scheduler(scheduler) = process {
                let done = scheduler.hand_over(hands);
                goes_on(done, hands);
            }
        });
    }

    /// Whether no scheduler holds an answer back.
    pub(super) fn have_schedulers_said_all(&self) -> bool {
        self.schedulers().flatten().all(SchedulerProcess::has_said_all)
    }

    /// What schedulers do not know yet of the regions as they are, or of each other's state.
    pub(super) fn what_schedulers_miss<'a>(
        &self,
        regions: impl Iterator<Item = &'a Region>,
    ) -> Option<String> {
        let Some(leading) = self.scheduler() else { return Some("no scheduler leads".to_owned()) };
        if let Some(machine) = self.outside.members.replaced() {
            return Some(format!("the scheduler of m{machine} is not replaced yet"));
        }
        let known = self.regions_known();
        if !known.iter().map(|known| &known.region).eq(regions) {
            return Some(format!("the scheduler knows other regions: {known:?}"));
        }
        for (scheduler, machine) in self.schedulers().zip(self.outside.schedulers()) {
            let Some(scheduler) = scheduler else { return Some(format!("m{machine} is off")) };
            let core = scheduler.core();
            if core.position() != leading.position() || core.snapshot() != leading.snapshot() {
                return Some(format!("the scheduler of m{machine} has another state"));
            }
        }
        None
    }
}
