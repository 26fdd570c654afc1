//! Access to the simulated scheduler, which has one or three members. Its machines follow the store
//! machines.
//!
//! Stores and the admin always contact the most recent leader. Clients sometimes contact a random
//! member, which may be a stale leader. A follower forwards the request to the leader.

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
        hands.line(|| "becomes scheduler leader".to_owned());
        let machine = hands.machine();
        hands.outside.is_led_by(machine);
    }
}

impl World {
    /// Starts a scheduler process from the state on the machine's disk.
    pub(super) fn open_scheduler(&mut self, machine: MachineId) -> scheduler::Result<Process> {
        let rng = self.fork_rng(machine);
        let schedule = self.outside.options.schedule.clone();
        let member = self.outside.members.on(machine).expect("machine should host a scheduler member");
        // Enable id and TSO recovery, because the disk may have been rolled back.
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

    /// Returns the scheduler leader's process, if there is a leader.
    pub(super) fn leading_scheduler(&self) -> Option<&SchedulerProcess<Process>> {
        match self.process(self.outside.scheduler())? {
            Process::Scheduler(scheduler) if scheduler.serves() => Some(scheduler),
            _ => None,
        }
    }

    /// Returns the scheduler leader's state, if there is a leader.
    pub(super) fn scheduler(&self) -> Option<&Scheduler> {
        self.leading_scheduler().map(SchedulerProcess::core)
    }

    /// Sends a request to the scheduler leader.
    pub(super) fn ask(&mut self, question: Question<Process>) {
        self.reach(0, self.outside.scheduler(), Input::ForLeader(question).into());
    }

    /// Sends a request to a scheduler member that may not be the leader.
    pub(super) fn ask_any(&mut self, question: Question<Process>) {
        let scheduler = self.outside.some_scheduler();
        self.reach(0, scheduler, Input::Question(question).into());
    }

    /// Makes the scheduler leader transfer its leadership to another member.
    pub(super) fn hand_scheduler_over(&mut self) {
        self.with(self.outside.scheduler(), |process, hands| {
            if let Process::Scheduler(scheduler) = process {
                let done = scheduler.hand_over(hands);
                goes_on(done, hands);
            }
        });
    }

    /// Returns true if no scheduler member has deferred responses.
    pub(super) fn have_schedulers_said_all(&self) -> bool {
        self.schedulers().flatten().all(SchedulerProcess::has_said_all)
    }

    /// Returns how the scheduler's view differs from `regions`, or how its members differ from each
    /// other. Returns `None` if they all agree.
    pub(super) fn what_schedulers_miss<'a>(
        &self,
        regions: impl Iterator<Item = &'a Region>,
    ) -> Option<String> {
        let Some(leading) = self.scheduler() else { return Some("no scheduler leader".to_owned()) };
        if let Some(machine) = self.outside.members.replaced() {
            return Some(format!("scheduler member on m{machine} is still being replaced"));
        }
        let known = self.regions_known();
        if !known.iter().map(|known| &known.region).eq(regions) {
            return Some(format!("scheduler's regions differ from the stores': {known:?}"));
        }
        for (scheduler, machine) in self.schedulers().zip(self.outside.schedulers()) {
            let Some(scheduler) = scheduler else { return Some(format!("m{machine} is down")) };
            let core = scheduler.core();
            if core.position() != leading.position() || core.snapshot() != leading.snapshot() {
                return Some(format!("state of the scheduler member on m{machine} differs from the leader's"));
            }
        }
        None
    }
}
