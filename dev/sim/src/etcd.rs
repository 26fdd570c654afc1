//! Tests the scheduler's etcd API under crashes, partitions, pauses and leader changes.
//!
//! Each machine runs a real scheduler member. The clients in `clients.rs` send their requests to
//! random members, and report what they observe to the checker in `checker.rs`. After the faults,
//! every client must make progress. Then the writers stop, all leases must expire, and the watchers
//! and all members must converge on the leader's keys.

mod checker;
mod clients;

use runtime::Rng;
use scheduler::{LogPosition, Record, ScheduleConfig, Scheduler, etcd::Change};
use types::{ApiMode, ClusterId, FeatureLevel};

use self::{
    checker::Checker,
    clients::{Client, EtcdResponse, Session},
};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
    nemesis::{FaultKind, Nemesis, NemesisAction, Timeouts, View},
    required::Required,
    rng::{Seed, index},
    runner::{self, Run, Scenario, Settings, Simulation},
    scheduler::{self as machine, Envelope, Input, Respond, SchedulerEnv, SchedulerProcess},
    swarm::{Fault, SECOND, Swarm},
    world::{Context, Files, MachineId, Node, Time, World},
};

/// How long a client waits for a response before it sends its next request.
const REQUEST_TIMEOUT: Time = SECOND / 2;

/// The time limit for each phase after the faults.
const LIVENESS_BOUND: Time = 60 * SECOND;

/// A scheduler member.
pub(crate) struct Member(SchedulerProcess<Member>);

/// The output of the members since the scenario last looked.
#[derive(Default)]
pub(crate) struct Harness {
    responses: Vec<(Call, EtcdResponse)>,
    elected: Vec<MachineId>,
    failure: Option<String>,
    faults_ended: bool,
}

/// Identifies one request of one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Call {
    client: usize,
    number: u64,
}

/// An event outside the machines.
#[derive(Debug)]
pub(crate) enum Action {
    Fault(NemesisAction),
    /// The client sends its next request, unless it has sent another one since `Call`.
    Wake(Call),
    TransferLeader,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Chaos,
    /// The faults have ended, and every client must make progress.
    Progress,
    /// Only the watchers still run.
    Converging,
    Done,
}

/// The etcd scenario.
pub struct Etcd {
    world: World<Member>,
    swarm: Swarm,
    nemesis: Nemesis,
    rng: Rng,
    sessions: Vec<Session>,
    checker: Checker,
    phase: Phase,
    deadline: Time,
}

impl From<NemesisAction> for Action {
    fn from(action: NemesisAction) -> Action {
        Action::Fault(action)
    }
}

impl Node for Member {
    type Input = Input<Member>;
    type Message = Envelope;
    type Disk = Files;
    type Harness = Harness;
    type Action = Action;

    fn handle(&mut self, input: Input<Member>, context: &mut Context<'_, Member>) {
        let result = self.0.handle(input, context);
        stop_on_error(result, context);
    }
}

impl SchedulerEnv for Member {
    fn faults_ended(harness: &Harness) -> bool {
        harness.faults_ended
    }

    fn on_leader_ready(context: &mut Context<'_, Member>) {
        let machine = context.machine();
        context.harness.elected.push(machine);
    }
}

/// Stops a process that has failed. The error is a violation unless a disk fault was injected.
fn stop_on_error(result: scheduler::Result<()>, context: &mut Context<'_, Member>) {
    let Err(error) = result else { return };
    if !context.disk.is_faulty() {
        context.harness.failure = Some(format!("m{}: {error}", context.machine()));
    }
    context.stop();
}

impl Simulation for Etcd {
    const COMMAND: &'static str = "etcd ";
    const DEFAULT_SETTINGS: Settings = Settings::with_chaos(30 * SECOND);
    const REQUIRED: &'static [Required] = &[Required {
        min_seeds: 64,
        probes: &[
            "etcd: a compaction cancels a watcher",
            "etcd: a lease expires",
            "group: a member installs a snapshot",
            "group: the leader is deposed",
        ],
        counts: &["crashes", "partitions", "elections_won", "events_watched", "increments"],
    }];
    #[cfg(feature = "marks")]
    const MUTANTS: &'static [&'static [runner::Mutant]] = &[scheduler::etcd::MUTANTS];

    fn run(seed: u64, settings: Settings) -> Run {
        runner::run_scenario::<Etcd>(seed, settings)
    }
}

impl Scenario for Etcd {
    const EVENTS_MAX: u64 = 5_000_000;
    const FAULTS: &'static [Fault] = &[
        (FaultKind::Crash, 1.0, 8.0),
        (FaultKind::Kill, 1.0, 8.0),
        (FaultKind::LongOutage, 5.0, 30.0),
        (FaultKind::PowerLoss, 3.0, 20.0),
        (FaultKind::CutPower, 2.0, 10.0),
        (FaultKind::Partition, 1.0, 8.0),
        (FaultKind::IsolateLeader, 1.0, 8.0),
        (FaultKind::NewLeader, 1.0, 5.0),
        (FaultKind::Clog, 0.5, 5.0),
        (FaultKind::Freeze, 1.0, 10.0),
        (FaultKind::WallJump, 1.0, 8.0),
        (FaultKind::Stall, 1.0, 8.0),
    ];
    type Node = Member;

    fn new(root: Seed, swarm: Swarm, settings: Settings) -> Etcd {
        let timeouts =
            Timeouts { leader: 2 * SECOND, machine: 5 * SECOND, clock_jump: 60 * SECOND };
        Etcd {
            world: World::new(root, swarm.world_options(settings.text), Harness::default()),
            nemesis: Nemesis::new(&swarm, timeouts, root.stream("nemesis")),
            rng: root.stream("clients"),
            sessions: Client::all().into_iter().map(Session::new).collect(),
            checker: Checker::default(),
            phase: Phase::Chaos,
            deadline: settings.chaos,
            swarm,
        }
    }

    fn world(&mut self) -> &mut World<Member> {
        &mut self.world
    }

    fn start(&mut self) -> Verdict {
        let records = [
            Record::Created { cluster_id: ClusterId(1), api_mode: ApiMode::V1 },
            Record::Bootstrapped,
            Record::LevelRaised(FeatureLevel::NEWEST),
        ];
        let core = Scheduler::recover(records, LogPosition(3)).expect("the records are consistent");

        let machines = self.world.len();
        let members: Vec<u64> = (1..=machines as u64).filter(|_| machines > 1).collect();
        for machine in 0..machines {
            machine::bootstrap(self.world.disk(machine), &core, &members);
            self.boot(machine)?;
        }

        for client in 0..self.sessions.len() {
            self.world.schedule(0, Action::Wake(Call { client, number: 0 }));
        }
        self.world.schedule(self.rng.range(0..20 * SECOND), Action::TransferLeader);
        self.nemesis.start(&mut self.world);
        Ok(())
    }

    fn act(&mut self, action: Action) -> Verdict {
        match action {
            Action::Fault(NemesisAction::Boot(machine)) => return self.boot(machine),
            Action::Fault(action) => {
                let leaders = self.leaders();
                let schedulers = 0..self.world.len();
                let view = View { leaders, wipeable: Vec::new(), schedulers };
                self.nemesis.act(&mut self.world, &view, action);
            }
            Action::Wake(call) => self.send_next(call),
            Action::TransferLeader if self.phase == Phase::Chaos => {
                for leader in self.leaders() {
                    self.world.with(leader, |member, context| {
                        stop_on_error(member.0.transfer_leader(context), context);
                    });
                }
                self.world.schedule(self.rng.range(0..20 * SECOND), Action::TransferLeader);
            }
            Action::TransferLeader => {}
        }
        Ok(())
    }

    fn observe(&mut self) -> Verdict {
        if let Some(failure) = self.world.harness.failure.take() {
            return Err(Violation::new("scheduler keeps running", failure));
        }

        for machine in std::mem::take(&mut self.world.harness.elected) {
            count("leaders_elected");
            self.nemesis.on_elected(&mut self.world, machine);
        }
        for machine in self.world.take_stopped() {
            let delay = self.rng.range(1_000..2 * SECOND);
            self.world.schedule(delay, NemesisAction::Boot(machine).into());
        }

        for (call, response) in std::mem::take(&mut self.world.harness.responses) {
            let session = &mut self.sessions[call.client];
            let now = self.world.now();
            if session.number == call.number {
                session.receive(response, now, &mut self.checker)?;
                let next = Call { number: session.number, ..call };
                self.world.schedule(session.client.pause(&mut self.rng), Action::Wake(next));
            }
        }

        if self.phase == Phase::Progress && self.sessions.iter().all(|s| s.has_progressed) {
            self.enter(Phase::Converging, SECOND);
        }
        Ok(())
    }

    fn deadline(&self) -> Option<Time> {
        (self.phase != Phase::Done).then_some(self.deadline)
    }

    fn on_deadline(&mut self) -> Verdict {
        match self.phase {
            Phase::Chaos => {
                self.nemesis.stop(&mut self.world, &self.swarm);
                self.world.harness.faults_ended = true;
                for machine in 0..self.world.len() {
                    self.boot(machine)?;
                }
                for session in &mut self.sessions {
                    session.has_progressed = false;
                }
                self.enter(Phase::Progress, LIVENESS_BOUND);
            }
            Phase::Progress => {
                let stuck = self.sessions.iter().position(|session| !session.has_progressed);
                return Err(Violation::new("clients make progress", format!("client {stuck:?}")));
            }
            Phase::Converging => match self.divergence() {
                None => self.phase = Phase::Done,
                Some(_) if self.world.now() < self.checker.last_change + LIVENESS_BOUND => {
                    self.deadline += SECOND;
                }
                Some(details) => return Err(Violation::new("watchers converge", details)),
            },
            Phase::Done => {}
        }
        Ok(())
    }

    fn finish(&mut self) -> Verdict {
        Ok(())
    }
}

impl Etcd {
    fn enter(&mut self, phase: Phase, duration: Time) {
        self.phase = phase;
        self.deadline = self.world.now() + duration;
    }

    fn leaders(&self) -> Vec<MachineId> {
        let serving = self.world.processes().filter(|(_, member)| member.0.is_serving());
        serving.map(|(machine, _)| machine).collect()
    }

    /// Starts the member on `machine`, unless it is running.
    fn boot(&mut self, machine: MachineId) -> Verdict {
        if self.world.process(machine).is_some() {
            return Ok(());
        }

        let member = machine::initial_member(machine as u64 + 1);
        let rng = self.world.fork_rng(machine);
        let settings = machine::settings(member, ScheduleConfig::default(), false, rng);
        let now = machine::now(self.world.monotonic(machine), self.world.wall(machine));

        match SchedulerProcess::open(self.world.disk(machine), settings, now) {
            Ok(process) => self.world.start(machine, Member(process), Input::Tick),
            Err(_) if self.world.disk(machine).is_faulty() => {
                self.world.crash(machine);
                self.world.schedule(SECOND / 10, NemesisAction::Boot(machine).into());
            }
            Err(error) => {
                let details = format!("m{machine}: {error}");
                return Err(Violation::new("log recovers after a crash", details));
            }
        }
        Ok(())
    }

    /// Sends a client's next request to a random member. Any earlier request is given up, but may
    /// still take effect.
    fn send_next(&mut self, call: Call) {
        let session = &mut self.sessions[call.client];
        let has_stopped = self.phase == Phase::Converging && session.client.mirror().is_none();
        if session.number != call.number || has_stopped {
            return;
        }
        let request = session.send(self.world.now(), &mut self.checker, &mut self.rng);
        let call = Call { number: session.number, ..call };
        let input = Input::CoreRequest(Box::new(move |core, now| {
            let (after, response) = request.run(core, now)?;
            let respond: Respond<Member> =
                Box::new(move |context| context.harness.responses.push((call, response)));
            Some((after, respond))
        }));
        let member = index(&mut self.rng, self.world.len());
        self.world.schedule_input(self.rng.range(0..2_000), member, input);
        self.world.schedule(REQUEST_TIMEOUT, Action::Wake(call));
    }

    /// Describes what still differs from the leader's state, or which lease has not expired.
    fn divergence(&self) -> Option<String> {
        let state = |machine| self.world.process(machine).map(|member| member.0.core().snapshot());
        let Some(leader) = self.leaders().into_iter().find_map(state) else {
            return Some("no leader".to_owned());
        };
        if let Some(other) = (0..self.world.len()).find(|&m| state(m).as_ref() != Some(&leader)) {
            return Some(format!("the state of m{other} differs from the leader's"));
        }

        let mut keys = Vec::new();
        for record in &leader {
            match record {
                Record::Etcd(Change::Grant { id, .. }) => {
                    return Some(format!("lease {id} remains"));
                }
                Record::Etcd(Change::RestoreKey(kv)) => keys.push(kv),
                _ => {}
            }
        }

        let mut mirrors = self.sessions.iter().filter_map(|session| session.client.mirror());
        let stale = mirrors.find(|mirror| !mirror.matches(&keys));
        stale.map(|mirror| format!("{mirror:?} differs from {keys:?}"))
    }
}
