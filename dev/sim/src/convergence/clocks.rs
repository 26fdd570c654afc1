//! Checks that timestamps tell the time, and that GC measures its life time in elapsed time.
//!
//! One or three real scheduler members go through restarts, failovers and outages. A minority of
//! the machines has unreliable clocks, and sometimes all clocks step forward. The stores are only
//! modelled, and always report the loose timestamp bound of a store that has lost power.

use runtime::Rng;
use scheduler::{ClockSource, ScheduleConfig, Scheduler, Store};
use types::{ApiMode, ClusterId, Seen, StoreId, TimeStamp, limits::TSO_WINDOW};

use crate::{
    checker::{Verdict, Violation},
    rng::{Seed, log_uniform, pick, shuffle},
    runner::{Scenario, Settings},
    scheduler::{self as machine, Envelope, Input, Respond, SchedulerEnv, SchedulerProcess},
    swarm::{Fault, SECOND, Swarm},
    world::{
        Context, DiskOptions, Files, MachineClock, MachineId, NetworkOptions, Node, Time, World,
        WorldOptions,
    },
};

const STORES: usize = 4;
const FAULTS_END: Time = 240 * SECOND;
const END: Time = FAULTS_END + 150 * SECOND;
const LIFE_TIME_MS: u64 = 30_000;

/// One TSO window, and the 100 ms that a restart adds while timestamps are ahead.
const ERROR_MAX_MS: u64 = TSO_WINDOW.as_millis() as u64 + 100;

pub(super) struct Member(SchedulerProcess<Member>);

#[derive(Default)]
pub(super) struct Harness {
    /// The stores that have not connected to the latest leader.
    disconnected: Vec<MachineId>,
    /// The responses that have not been checked yet.
    rounds: Vec<Round>,
}

/// A timestamp, and the GC round that was based on it.
#[derive(Clone, Copy, Debug)]
struct Round {
    at: Time,
    /// The time on the reliable clocks.
    clock_ms: u64,
    ts: TimeStamp,
    safe_point: TimeStamp,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Poll,
    Fault,
    Boot(MachineId),
}

impl Node for Member {
    type Input = Input<Member>;
    type Message = Envelope;
    type Disk = Files;
    type Harness = Harness;
    type Action = Action;

    fn handle(&mut self, input: Input<Member>, context: &mut Context<'_, Member>) {
        self.0.handle(input, context).expect("disk I/O should succeed");
    }
}

impl SchedulerEnv for Member {
    fn faults_ended(_: &Harness) -> bool {
        true
    }

    fn on_leader_ready(context: &mut Context<'_, Member>) {
        context.harness.disconnected = (0..STORES).collect();
    }
}

/// The scenario. The machines of the stores are numbered after those of the members.
pub(super) struct Clocks {
    world: World<Member>,
    rng: Rng,
    members: usize,
    unreliable: Vec<MachineId>,
    reliable: MachineId,
    /// Timestamps may lag until this time, because all clocks have stepped.
    may_lag_until: Time,
    history: Vec<Round>,
    is_done: bool,
}

impl Scenario for Clocks {
    const EVENTS_MAX: u64 = 1_000_000;
    const FAULTS: &'static [Fault] = &[];
    type Node = Member;

    fn new(root: Seed, swarm: Swarm, settings: Settings) -> Clocks {
        let mut rng = root.stream("clock faults");
        let members = *pick(&mut rng, &[1, 3]);
        let mut machines: Vec<MachineId> = (0..members + STORES).collect();
        shuffle(&mut rng, &mut machines);

        let options = WorldOptions {
            network: NetworkOptions::healthy(100, 200),
            disk: DiskOptions { latency_min: 200, latency_mean: 1_000, slow: 0.0 },
            clocks: vec![MachineClock::new(0, 0, 0); machines.len()],
            ..swarm.world_options(settings.text)
        };
        Clocks {
            world: World::new(root, options, Harness::default()),
            rng,
            members,
            // The other machines are a majority even while a member is down.
            unreliable: machines[..2].to_vec(),
            reliable: machines[2],
            may_lag_until: 0,
            history: Vec::new(),
            is_done: false,
        }
    }

    fn world(&mut self) -> &mut World<Member> {
        &mut self.world
    }

    fn start(&mut self) -> Verdict {
        let store = |id| Store { id: StoreId(id), address: format!("s{id}:1"), ..Store::default() };
        let mut core = Scheduler::new(ClusterId(1), ApiMode::V1);
        let _ = core.bootstrap(store(1), Vec::new(), ApiMode::V1).unwrap();
        for id in 2..=STORES as u64 {
            let _ = core.put_store(store(id)).unwrap();
        }

        let members: Vec<u64> = (1..=self.members as u64).filter(|_| self.members > 1).collect();
        for machine in 0..self.members {
            machine::bootstrap(self.world.disk(machine), &core, &members);
            self.world.schedule(0, Action::Boot(machine));
        }
        self.world.schedule(0, Action::Poll);
        self.world.schedule(10 * SECOND, Action::Fault);
        Ok(())
    }

    fn act(&mut self, action: Action) -> Verdict {
        match action {
            Action::Poll => {
                self.poll();
                self.world.schedule(SECOND / 2, action);
            }
            Action::Fault if self.world.now() < FAULTS_END => {
                self.inject_fault();
                self.world.schedule(self.rng.range(SECOND..25 * SECOND), action);
            }
            Action::Boot(id) if self.world.process(id).is_none() => {
                let member = machine::initial_member(id as u64 + 1);
                let rng = self.world.fork_rng(id);
                let settings = machine::settings(member, ScheduleConfig::default(), true, rng);
                let now = machine::now(self.world.monotonic(id), self.world.wall(id));
                let process = SchedulerProcess::open(self.world.disk(id), settings, now).unwrap();
                self.world.start(id, Member(process), Input::Tick);
            }
            Action::Fault | Action::Boot(_) => {}
        }
        Ok(())
    }

    fn observe(&mut self) -> Verdict {
        for round in std::mem::take(&mut self.world.harness.rounds) {
            let fail = |property| Err(Violation::new(property, format!("{round:?}")));
            if self.history.last().is_some_and(|last| round.ts <= last.ts) {
                return fail("timestamps are monotonic");
            }

            let physical_ms = round.ts.physical_ms();
            let may_lag = physical_ms < round.clock_ms && round.at < self.may_lag_until;
            if physical_ms.abs_diff(round.clock_ms) > ERROR_MAX_MS && !may_lag {
                return fail("timestamps tell the time");
            }

            let young_since = round.at.saturating_sub((LIFE_TIME_MS - ERROR_MAX_MS) * 1000);
            let oldest_young = self.history.iter().find(|old| old.at >= young_since);
            if oldest_young.is_some_and(|young| round.safe_point > young.ts) {
                return fail("GC keeps the versions of its life time");
            }
            self.history.push(round);
        }
        Ok(())
    }

    fn deadline(&self) -> Option<Time> {
        (!self.is_done).then_some(END)
    }

    fn on_deadline(&mut self) -> Verdict {
        self.is_done = true;
        Ok(())
    }

    fn finish(&mut self) -> Verdict {
        let due_ms = self.clock_ms(self.reliable) - LIFE_TIME_MS - ERROR_MAX_MS;
        match self.history.last() {
            Some(last) if last.safe_point.physical_ms() >= due_ms => Ok(()),
            last => Err(Violation::new("GC catches up", format!("{last:?}"))),
        }
    }
}

impl Clocks {
    fn leader(&self) -> Option<MachineId> {
        self.world.processes().find(|(_, member)| member.0.is_serving()).map(|(id, _)| id)
    }

    fn clock_ms(&self, id: MachineId) -> u64 {
        machine::now(0, self.world.wall(id)).wall_ms
    }

    fn inject_fault(&mut self) {
        let downtime = log_uniform(&mut self.rng, 1e5, 6e7) as Time;
        let step = log_uniform(&mut self.rng, 1e7, 3e13) as i64;
        let mut crashed = Vec::new();
        match self.rng.range(0..7) {
            0 | 1 => crashed.extend(self.leader()),
            2 | 3 => crashed.extend(self.world.processes().map(|(id, _)| id)),
            4 | 5 => {
                let id = *pick(&mut self.rng, &self.unreliable);
                let error = *pick(&mut self.rng, &[0, step, -3_600_000_000]);
                let jump = self.world.wall(self.reliable) + error - self.world.wall(id);
                self.world.clock_mut(id).jump_wall(jump);
            }
            _ => {
                for id in 0..self.world.len() {
                    self.world.clock_mut(id).jump_wall(step);
                }
                self.may_lag_until = self.world.now() + 60 * SECOND;
            }
        }

        for id in crashed {
            self.world.crash(id);
            self.world.schedule(downtime, Action::Boot(id));
        }
    }

    /// Reports the clocks to the leader, fetches a timestamp and runs a GC round.
    fn poll(&mut self) {
        let Some(leader) = self.leader() else { return };
        let store_id = |store: usize| StoreId(store as u64 + 1);
        let connecting = self.world.harness.disconnected.pop().map(store_id);

        let mut clocks = Vec::new();
        for (id, _) in self.world.processes().filter(|(id, _)| *id != leader) {
            clocks.push((ClockSource::Member(id as u64 + 1), self.clock_ms(id)));
        }
        for store in self.world.harness.disconnected.len()..STORES {
            clocks.push((ClockSource::Store(store_id(store)), self.clock_ms(self.members + store)));
        }

        let mut seen = Seen::default();
        if let Some(last) = self.history.last() {
            seen.timestamp = last.ts;
            seen.timestamp_bound = TimeStamp::compose(last.ts.physical_ms() + 60_000, 0);
        }

        let at = self.world.now();
        let clock_ms = self.clock_ms(self.reliable);
        let request = Input::ForLeader(Box::new(move |core, now| {
            for (source, clock_ms) in clocks {
                core.report_clock(now, source, clock_ms);
            }
            if let Some(store) = connecting {
                let _ = core.report_seen(now, store, seen).unwrap();
            }

            let ts = core.tso(now, 1).ok()?.value;
            let target = TimeStamp::compose(ts.physical_ms() - LIFE_TIME_MS, 0);
            let safe_point = core.update_gc_safe_point(now, target).unwrap().value;
            let round = Round { at, clock_ms, ts, safe_point };
            let respond: Respond<Member> =
                Box::new(move |context| context.harness.rounds.push(round));
            Some((core.position(), respond))
        }));
        self.world.input(leader, request);
    }
}
