//! Access to the simulated scheduler, which has one or three members. The scheduler machines are
//! numbered after the store machines.
//!
//! Stores and the admin always contact the most recent leader. Clients sometimes contact a random
//! member, which may be a follower or a stale leader. A follower forwards the request to the
//! leader.

use std::time::Duration;

use scheduler::{ClockSource, DispatchedStep, Scheduler};
use types::Region;

use super::{
    harness::Harness,
    machine::{Process, ProcessContext, check_scheduler_result},
    operators,
    world::World,
};
use crate::{
    scheduler::{self as machine, CoreRequest, Input, SchedulerEnv, SchedulerProcess},
    swarm::SECOND,
    world::{Disk, MachineId, Time},
};

/// How far timestamps may fall behind while their next window is not durable.
const TSO_LAG_MAX: Duration = Duration::from_secs(10);

/// How long the lag may outlast the fault, because a slow write is still in flight.
const TSO_CATCH_UP_TIME: Time = 15 * SECOND;

/// The faults that can keep the next TSO window from being durable. Nothing else excuses a lag.
#[derive(Debug, Default)]
pub(super) struct TsoFaults {
    /// The last time at which a scheduler's disk was slow.
    slow_disk_at: Option<Time>,
    /// The last time at which the leader was frozen, or lacked a responsive quorum.
    leader_stuck_at: Option<Time>,
}

impl TsoFaults {
    /// Returns how far timestamps may lag, given the start of the last successful probe.
    fn lag_max(&self, now: Time, served_at: Time) -> Duration {
        let is_disk_slow = self.slow_disk_at.is_some_and(|at| now < at + TSO_CATCH_UP_TIME);
        let is_leader_stuck =
            now > served_at + 2 * SECOND && self.leader_stuck_at.is_some_and(|at| at >= served_at);
        if is_disk_slow || is_leader_stuck { TSO_LAG_MAX } else { Duration::ZERO }
    }
}

impl SchedulerEnv for Process {
    const HAS_RESERVE: bool = true;

    fn deliver(step: DispatchedStep, context: &mut ProcessContext<'_>) {
        operators::deliver(step, context);
    }

    fn machine_of(member: u64, harness: &Harness) -> MachineId {
        harness.members.machine_of(member)
    }

    fn faults_ended(harness: &Harness) -> bool {
        harness.faults_ended
    }

    fn on_leader_ready(context: &mut ProcessContext<'_>) {
        context.line(|| "becomes scheduler leader".to_owned());
        let machine = context.machine();
        context.harness.set_scheduler_leader(machine);
    }
}

impl World {
    /// Starts a scheduler process from the state on the machine's disk.
    pub(super) fn open_scheduler(&mut self, machine: MachineId) -> scheduler::Result<Process> {
        let rng = self.fork_rng(machine);
        let schedule = self.harness.options.schedule.clone();
        let member = self
            .harness
            .members
            .member_on(machine)
            .expect("machine should host a scheduler member");
        // Enable ID and TSO recovery, because the disk may have been rolled back.
        let settings = machine::settings(member, schedule, true, rng);
        let now = self.scheduler_time(machine);
        let opened = SchedulerProcess::open(self.disk(machine).files(), settings, now);
        opened.map(|scheduler| Process::Scheduler(Box::new(scheduler)))
    }

    pub(super) fn scheduler_time(&self, machine: MachineId) -> scheduler::Now {
        machine::now(self.monotonic(machine), self.wall(machine))
    }

    fn schedulers(&self) -> impl Iterator<Item = Option<&SchedulerProcess<Process>>> {
        self.harness.schedulers().map(|machine| match self.process(machine)? {
            Process::Scheduler(scheduler) => Some(&**scheduler),
            Process::Store(_) => None,
        })
    }

    /// Returns the scheduler leader's process, if there is a leader.
    pub(super) fn scheduler_leader(&self) -> Option<&SchedulerProcess<Process>> {
        match self.process(self.harness.scheduler())? {
            Process::Scheduler(scheduler) if scheduler.is_serving() => Some(scheduler),
            _ => None,
        }
    }

    /// Returns the scheduler leader's state, if there is a leader.
    pub(super) fn scheduler(&self) -> Option<&Scheduler> {
        self.scheduler_leader().map(SchedulerProcess::core)
    }

    /// Sends a request to the scheduler leader.
    pub(super) fn call_scheduler(&mut self, request: CoreRequest<Process>) {
        self.schedule_input(0, self.harness.scheduler(), Input::ForLeader(request).into());
    }

    /// Sends a request to a scheduler member that may not be the leader.
    pub(super) fn call_any_scheduler(&mut self, request: CoreRequest<Process>) {
        let scheduler = self.harness.pick_scheduler();
        self.schedule_input(0, scheduler, Input::CoreRequest(request).into());
    }

    /// Requests a timestamp, and records its success in the harness.
    pub(super) fn probe_timestamp(&mut self) {
        let sent_at = self.now();
        self.update_tso_lag_max();
        self.call_scheduler(Box::new(move |core, now| {
            let respond = move |context: &mut ProcessContext<'_>| {
                context.harness.timestamp_served_at =
                    sent_at.max(context.harness.timestamp_served_at);
            };
            Some((core.tso(now, 1).ok()?.after, Box::new(respond)))
        }));
    }

    /// Samples the scheduler's faults, and tells the checker how far timestamps may lag.
    pub(super) fn update_tso_lag_max(&mut self) {
        let now = self.now();
        let mut disks = self.harness.schedulers().map(|machine| self.disk(machine).files());
        if disks.any(|files| files.delay > 0 || files.free_at(now) > now) {
            self.harness.tso_faults.slow_disk_at = Some(now);
        }
        if self.is_scheduler_leader_stuck() {
            self.harness.tso_faults.leader_stuck_at = Some(now);
        }

        let Harness { checker, tso_faults, timestamp_served_at, .. } = &mut self.harness;
        checker.tso_lag_max = tso_faults.lag_max(now, *timestamp_served_at);
    }

    /// Returns true if the leader is frozen, or if too few members can respond to it.
    fn is_scheduler_leader_stuck(&self) -> bool {
        let leader = self.harness.scheduler();
        let is_cut = |from, to| {
            self.network.is_blocked(from, to) || self.network.is_clogged(self.now(), from, to)
        };
        let is_responsive = |&member: &MachineId| {
            self.process(member).is_some()
                && self.freeze_scope(member).is_none()
                && self.harness.members.machine_being_replaced() != Some(member)
                && !is_cut(leader, member)
                && !is_cut(member, leader)
        };

        let followers = self.harness.schedulers().filter(|&member| member != leader);
        let quorum = self.harness.options.schedulers / 2 + 1;
        self.freeze_scope(leader).is_some() || 1 + followers.filter(is_responsive).count() < quorum
    }

    /// Tells each member its round trips to the others, as the server does once a second.
    pub(super) fn measure_scheduler_round_trips(&mut self) {
        for to in self.harness.schedulers() {
            let Some(Process::Scheduler(other)) = self.process(to) else { continue };
            let id = other.id;
            let latency = other.member.network_latency(self.scheduler_time(to));
            for from in self.harness.schedulers().filter(|&from| from != to) {
                let now = self.scheduler_time(from);
                let round_trip = Duration::from_micros(2 * self.network.lag(from, to) + 1);
                self.with(from, |process, context| {
                    if let Process::Scheduler(scheduler) = process
                        && !context.network.is_blocked(from, to)
                    {
                        scheduler.member.report_round_trip(now, id, round_trip, latency);
                    }
                });
            }
        }
    }

    /// Tells each member the wall clocks of the others, which the server sends with their messages.
    pub(super) fn report_member_clocks(&mut self) {
        for from in self.harness.schedulers() {
            let Some(Process::Scheduler(other)) = self.process(from) else { continue };
            let source = ClockSource::Member(other.id);
            let clock_ms = self.scheduler_time(from).wall_ms;
            for to in self.harness.schedulers().filter(|&to| to != from) {
                let now = self.scheduler_time(to);
                self.with(to, |process, context| {
                    if let Process::Scheduler(scheduler) = process
                        && !context.network.is_blocked(from, to)
                    {
                        scheduler.member.report_clock(now, source, clock_ms);
                    }
                });
            }
        }
    }

    /// Makes the scheduler leader transfer its leadership to another member.
    pub(super) fn transfer_scheduler_leader(&mut self) {
        self.with(self.harness.scheduler(), |process, context| {
            if let Process::Scheduler(scheduler) = process {
                let result = scheduler.transfer_leader(context);
                check_scheduler_result(result, context);
            }
        });
    }

    /// Returns true if no scheduler member has deferred responses.
    pub(super) fn schedulers_have_no_deferred(&self) -> bool {
        self.schedulers().flatten().all(SchedulerProcess::has_no_deferred)
    }

    /// Describes the first difference between the scheduler's view and `regions`, or between the
    /// scheduler's members. Returns `None` if there is no difference.
    pub(super) fn find_scheduler_divergence<'a>(
        &self,
        regions: impl Iterator<Item = &'a Region>,
    ) -> Option<String> {
        let Some(leader) = self.scheduler() else { return Some("no scheduler leader".to_owned()) };
        if let Some(machine) = self.harness.members.machine_being_replaced() {
            return Some(format!("scheduler member on m{machine} is still being replaced"));
        }

        let known = self.scheduler_regions();
        if !known.iter().map(|known| &known.region).eq(regions) {
            return Some(format!("scheduler's regions differ from the stores': {known:?}"));
        }

        for (scheduler, machine) in self.schedulers().zip(self.harness.schedulers()) {
            let Some(scheduler) = scheduler else { return Some(format!("m{machine} is down")) };
            let core = scheduler.core();
            if core.position() != leader.position() || core.snapshot() != leader.snapshot() {
                return Some(format!(
                    "state of the scheduler member on m{machine} differs from the leader's"
                ));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fault_excuses_lagging_timestamps() {
        // The last probe that has succeeded started at 100 s.
        for (slow_disk_at, leader_stuck_at, now, may_lag) in [
            (None, None, 130, false),
            (None, Some(99), 130, false),
            (None, Some(101), 101, false),
            (None, Some(101), 105, true),
            (Some(90), None, 101, true),
            (Some(90), None, 105, false),
        ] {
            let time = |seconds: u64| seconds * SECOND;
            let faults = TsoFaults {
                slow_disk_at: slow_disk_at.map(time),
                leader_stuck_at: leader_stuck_at.map(time),
            };
            let lag_max = faults.lag_max(time(now), time(100));
            assert_eq!(!lag_max.is_zero(), may_lag, "{faults:?} at {now} s");
        }
    }
}
