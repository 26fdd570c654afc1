//! A simulated scheduler process. It runs the real member core and the real log on a simulated disk
//! and clock, either standalone or as part of a group.
//!
//! Callers send a [`CoreRequest`], which calls the core and returns a callback that delivers the
//! response. Each response depends on a log position, and the callback is deferred until that
//! position is committed. If the machine crashes or the member loses leadership before then, the
//! response is dropped.

use std::{path::Path, sync::Arc, time::Duration};

use raft::{ConfState, HardState, Message, MessageBody, SnapshotMeta};
use runtime::{Fs, Rng};
use scheduler::{
    DispatchedStep, Error, LogPosition, Member, Now, Record, Response, Result, ScheduleConfig,
    Scheduler,
};
use scheduler_group::{
    PersistedState, Replicated, Settings, Task, TaskResult,
    storage::{Recovered, Storage, Write},
};
use types::{ApiMode, ClusterId, limits::TSO_UPDATE_INTERVAL};

use crate::{
    counts::count,
    rng::log_uniform,
    world::{Context, Disk, Files, MachineId, Node, ProcessId, Time, Traced},
};

/// The log size in bytes at which the log is replaced by a snapshot.
const LOG_BYTES: u64 = 4 << 10;

/// The wall clock time at the start of a run, in microseconds since 1970. The value is large enough
/// that a clock that runs behind still reads a positive time.
pub(crate) const EPOCH: i64 = 1_000_000_000_000;

/// The probability that a group member pauses after it computes a response and before it checks
/// that it is still the leader.
const PAUSE_PROBABILITY: f64 = 0.002;

/// Microseconds until a member learns that its snapshot was not delivered.
const SNAPSHOT_TIMEOUT: Time = 500_000;

/// A callback that delivers a response. It runs once the state behind the response is durable.
pub(crate) type Respond<N> = Box<dyn FnOnce(&mut Context<'_, N>)>;

/// A call into the core. It returns the log position that must commit before responding, and a
/// callback that delivers the response. It returns `None` if there is no response.
pub(crate) type CoreRequest<N> =
    Box<dyn FnOnce(&mut Scheduler, Now) -> Option<(LogPosition, Respond<N>)>>;

/// A membership change request for the leader. It returns the log position that must commit before
/// responding, and a callback that delivers the response. It returns `None` if the leader rejects
/// the change.
pub(crate) type MembershipChange<N> =
    Box<dyn FnOnce(&mut Replicated, Now) -> Option<(LogPosition, Respond<N>)>>;

/// An input to a scheduler process.
pub(crate) enum Input<N: Node> {
    /// A periodic timer tick. The first one is delivered when the process starts.
    Tick,
    /// The pending disk write is durable.
    Synced,
    /// A request. A follower forwards it to the leader.
    CoreRequest(CoreRequest<N>),
    /// A request that only the leader handles. A follower drops it.
    ForLeader(CoreRequest<N>),
    /// A membership change request.
    MembershipChange(MembershipChange<N>),
    /// A response that was computed before a pause. It is sent only if the member is still the
    /// leader in the same `generation`.
    DelayedResponse { generation: u64, after: LogPosition, respond: Respond<N> },
    /// A message from another member.
    Envelope(Envelope),
    /// A message to another member was not delivered.
    Undelivered(Box<Message>),
    /// A snapshot was delivered to the member with this ID.
    SnapshotSent(u64),
    /// Another member reports that this member was removed from the group.
    Removed,
}

impl<N: Node> Traced for Input<N> {
    fn number(&self) -> u64 {
        match self {
            Input::Tick => 1,
            Input::Synced => 2,
            Input::CoreRequest(_) => 3,
            Input::ForLeader(_) => 4,
            Input::DelayedResponse { .. } => 5,
            Input::Envelope(envelope) => envelope.number(),
            Input::Undelivered(_) => 6,
            Input::SnapshotSent(_) => 7,
            Input::MembershipChange(_) => 8,
            Input::Removed => 9,
        }
    }
}

/// A Raft message between scheduler members, along with its sender.
#[derive(Clone, Debug)]
pub(crate) struct Envelope {
    message: Box<Message>,
    /// The sending process, which is notified of the delivery status.
    sender: ProcessId,
}

impl Traced for Envelope {
    fn number(&self) -> u64 {
        self.message.number()
    }
}

impl<N: Node> From<(MachineId, Envelope)> for Input<N> {
    fn from((_, envelope): (MachineId, Envelope)) -> Input<N> {
        Input::Envelope(envelope)
    }
}

impl<N: Node> Input<N> {
    /// Converts an undeliverable input into a failure notification for its sender. Returns `None`
    /// if the sender does not need to be notified.
    pub(crate) fn undelivered(self) -> Option<Input<N>> {
        match self {
            Input::Envelope(envelope) => Some(Input::Undelivered(envelope.message)),
            _ => None,
        }
    }
}

/// Hooks that connect a scheduler process to the rest of a simulation.
pub(crate) trait SchedulerEnv: Node {
    /// Whether the members reserve space for a full disk.
    const HAS_RESERVE: bool = false;

    /// Delivers an operator step to the leader of its region.
    fn deliver(_step: DispatchedStep, _context: &mut Context<'_, Self>) {}

    /// Returns the machine that hosts `member`.
    fn machine_of(member: u64, _harness: &Self::Harness) -> MachineId {
        member as MachineId - 1
    }

    /// Returns true once fault injection has ended. From then on, members no longer pause before
    /// responding.
    fn faults_ended(_harness: &Self::Harness) -> bool {
        false
    }

    /// Called when the member on this machine starts serving requests as the leader.
    fn on_leader_ready(_context: &mut Context<'_, Self>) {}
}

/// A running scheduler process.
pub(crate) struct SchedulerProcess<N: Node> {
    pub(crate) id: u64,
    pub(crate) member: Replicated,
    storage: Storage,
    in_flight: Option<InFlight>,
    /// Responses that wait for their log position to commit.
    deferred: Vec<(LogPosition, Respond<N>)>,
    /// Whether the member was serving requests at the last check.
    is_serving: bool,
    /// The number of times the member has reloaded its state after losing leadership.
    generation: u64,
}

/// An in-flight disk task. The write is performed either when the task starts or when its
/// completion is reported, so that a crash in between can leave it done or not done.
enum InFlight {
    Pending(Task),
    Done(TaskResult),
}

fn data_dir() -> &'static Path {
    Path::new("/scheduler")
}

/// Writes the initial scheduler state to an empty disk. `members` lists the group's members and is
/// empty for a standalone scheduler.
pub(crate) fn bootstrap(files: &Files, core: &Scheduler, members: &[u64]) {
    let fs = files.fs();
    let dir_created = fs.create_dir_all(data_dir()).and_then(|()| fs.sync_dir(Path::new("/")));
    dir_created.expect("creating a directory on an empty disk should succeed");
    let mut records = core.snapshot();
    let position = core.position();
    records.extend(members.iter().map(|&id| Record::MemberPut(initial_member(id))));
    let created = Storage::create(Arc::new(fs.clone()), data_dir(), &records, position, LOG_BYTES);
    let mut storage = created.expect("creating a log on an empty disk should succeed");
    if !members.is_empty() {
        let conf = ConfState::of_voters(members.iter().copied());
        let meta = SnapshotMeta { index: 1, term: 1, conf };
        let hard_state = HardState { term: 1, vote: 0, commit: 1 };
        let write = Write { hard_state, entries: Vec::new() };
        let put = storage.put_group_snapshot(&meta, &records, position, &write);
        put.expect("writing the initial snapshot should succeed");
    }
}

/// Initialises an empty disk for a member that was added to an existing group.
pub(crate) fn join(files: &Files, cluster_id: ClusterId, api_mode: ApiMode) {
    let fs = files.fs();
    let dir_created = fs.create_dir_all(data_dir()).and_then(|()| fs.sync_dir(Path::new("/")));
    dir_created.expect("creating a directory on an empty disk should succeed");
    let records = [Record::Created { cluster_id, api_mode }];
    let created = Storage::create_joining(Arc::new(fs.clone()), data_dir(), &records, LOG_BYTES);
    let _ = created.expect("creating a log on an empty disk should succeed");
}

/// Converts a machine's clock readings to the scheduler's time type.
pub(crate) fn now(monotonic: u64, wall: i64) -> Now {
    let wall_ms = u64::try_from((EPOCH + wall) / 1_000).unwrap_or(0);
    Now { monotonic: Duration::from_micros(monotonic), wall_ms }
}

fn now_of<N: Node>(context: &Context<'_, N>) -> Now {
    now(context.monotonic(), context.wall())
}

/// Returns the descriptor of the initial member with the given ID.
pub(crate) fn initial_member(id: u64) -> Member {
    Member { id, name: format!("s{id}"), address: format!("scheduler-{id}") }
}

/// Returns the default settings for a member.
pub(crate) fn settings(
    member: Member,
    schedule: ScheduleConfig,
    recover_from_stores: bool,
    rng: Rng,
) -> Settings {
    Settings { member, schedule, apply_settings: |_, _| {}, recover_from_stores, rng }
}

/// Recovers the scheduler state from a disk.
fn read_persisted_state(files: &Files) -> Result<(Storage, PersistedState)> {
    let fs: Arc<dyn Fs> = Arc::new(files.fs().clone());
    let keys = files.open_keys(data_dir())?;
    let recovered = Storage::open_with_keys(fs, data_dir(), LOG_BYTES, keys.keyring().clone())?;
    keys.retire_old_keys().map_err(|error| engine::Error::undecryptable(data_dir(), error))?;

    let Recovered { storage, records, position, group, .. } = recovered;
    let scheduler =
        Scheduler::recover(records, position).expect("recovered records should be consistent");
    Ok((storage, PersistedState { scheduler, group }))
}

impl<N> SchedulerProcess<N>
where
    N: SchedulerEnv<Input: From<Input<N>>, Message: From<Envelope>> + 'static,
{
    /// Starts a scheduler from the state on disk.
    ///
    /// # Errors
    /// Returns an error if the disk fails or its contents are corrupt.
    pub(crate) fn open(files: &Files, settings: Settings, now: Now) -> Result<SchedulerProcess<N>> {
        let (storage, persisted) = read_persisted_state(files)?;
        let id = settings.member.id;
        let member = Replicated::new(persisted, settings, now)?;
        let in_flight = None;
        let deferred = Vec::new();
        Ok(SchedulerProcess {
            id,
            member,
            storage,
            in_flight,
            deferred,
            is_serving: false,
            generation: 0,
        })
    }

    /// Returns the scheduler state for read-only inspection.
    pub(crate) fn core(&self) -> &Scheduler {
        self.member.state()
    }

    /// Returns true if this member is serving requests.
    pub(crate) fn is_serving(&self) -> bool {
        self.member.is_serving()
    }

    /// Returns the voters that this member reports to operators.
    pub(crate) fn confirmed_voters(&self) -> Vec<u64> {
        self.member.confirmed_voters()
    }

    /// Returns true if there are no deferred responses.
    pub(crate) fn has_no_deferred(&self) -> bool {
        self.deferred.is_empty()
    }

    /// Returns true if the log is committed up to `after`.
    pub(crate) fn is_durable(&self, after: LogPosition) -> bool {
        after <= self.member.committed()
    }

    /// Handles an input. Returns an error if the process must exit, because its disk failed or the
    /// member was removed.
    pub(crate) fn handle(&mut self, input: Input<N>, context: &mut Context<'_, N>) -> Result<()> {
        let now = now_of(context);
        match input {
            Input::Tick => {
                self.member.tick(now)?;
                if self.is_serving() {
                    let Response { value: steps, after } =
                        self.call(now, |core, _| core.take_dispatched_steps())?;
                    for step in steps {
                        let respond = move |context: &mut Context<'_, N>| N::deliver(step, context);
                        self.defer(after, Box::new(respond), context);
                    }
                }
                context.timer(micros(TSO_UPDATE_INTERVAL), Input::Tick.into());
            }
            Input::Synced => self.finish_task(now)?,
            Input::CoreRequest(request) | Input::ForLeader(request) if self.is_serving() => {
                if let Some((after, respond)) = self.call(now, request)?
                    && let after = self.member.confirm_through_log(after, now.monotonic)
                    && !self.member.may_be_stale(after, now.monotonic)
                {
                    self.defer(after, respond, context);
                }
            }
            Input::CoreRequest(request) => self.forward_to_leader(request, context),
            Input::ForLeader(_) => {}
            Input::MembershipChange(change) => {
                if let Some((after, respond)) = change(&mut self.member, now) {
                    self.defer(after, respond, context);
                }
            }
            Input::DelayedResponse { generation, after, respond } => {
                if generation == self.generation && self.member.may_respond(after, now.monotonic) {
                    respond(context);
                } else {
                    count("stale_responses_dropped");
                }
            }
            // The recipient's machine now hosts a different member.
            Input::Envelope(Envelope { message, sender }) if message.to != self.id => {
                context.notify(1, sender, Input::Undelivered(message).into());
            }
            Input::Envelope(Envelope { message, sender })
                if self.member.is_removed(message.from) =>
            {
                context.notify(1, sender, Input::Removed.into());
            }
            Input::Envelope(Envelope { message, sender }) => {
                if matches!(message.body, MessageBody::Snapshot(_)) {
                    context.notify(1, sender, Input::SnapshotSent(message.to).into());
                }
                self.member.step(*message, now)?;
            }
            Input::Undelivered(message) if matches!(message.body, MessageBody::Snapshot(_)) => {
                self.member.report_snapshot(message.to, false, now)?;
            }
            Input::Undelivered(message) => self.member.unreachable(message.to, now)?,
            Input::SnapshotSent(to) => self.member.report_snapshot(to, true, now)?,
            Input::Removed => return Err(Error::MemberRemoved { id: self.id }),
        }

        self.advance(context)
    }

    /// Forwards a request, or drops it if the leader is unknown or the message is lost.
    fn forward_to_leader(&self, request: CoreRequest<N>, context: &mut Context<'_, N>) {
        let Some(leader) = self.member.leader() else { return };
        let to = N::machine_of(leader, context.harness);
        let Some(time) = arrival(to, context) else { return };

        count("scheduler_requests_forwarded");
        context.schedule_input(time - context.now(), to, Input::ForLeader(request).into());
    }

    /// Runs `act` on the leader's core and starts persisting the resulting changes.
    pub(crate) fn act<T>(
        &mut self,
        context: &mut Context<'_, N>,
        act: impl FnOnce(&mut Scheduler, Now) -> T,
    ) -> Result<T> {
        let result = self.call(now_of(context), act)?;
        self.advance(context)?;
        Ok(result)
    }

    fn call<T>(&mut self, now: Now, call: impl FnOnce(&mut Scheduler, Now) -> T) -> Result<T> {
        // The caller tracks the log position that the response depends on.
        let after = LogPosition::default();
        self.member
            .handle_request(now, |core, now| Ok(Response { value: call(core, now), after }))?
            .0
    }

    /// Calls `respond` once the log is committed up to `after`.
    pub(crate) fn defer(
        &mut self,
        after: LogPosition,
        respond: Respond<N>,
        context: &mut Context<'_, N>,
    ) {
        if !self.is_durable(after) {
            self.deferred.push((after, respond));
        } else if self.member.voters().len() > 1
            && context.rng.chance(PAUSE_PROBABILITY)
            && !N::faults_ended(context.harness)
        {
            let duration = log_uniform(context.rng, 1_000.0, 5_000_000.0) as Time;
            context.freeze(duration);
            context.after(
                0,
                Input::DelayedResponse { generation: self.generation, after, respond }.into(),
            );
        } else if self.member.may_respond(after, now_of(context).monotonic) {
            respond(context);
        }
    }

    /// Transfers leadership to another member, if there is one.
    pub(crate) fn transfer_leader(&mut self, context: &mut Context<'_, N>) -> Result<()> {
        // Ignore the error that is returned if this member is not the leader.
        let _ = self.member.transfer_leader(now_of(context), None);
        self.advance(context)
    }

    /// Completes all pending disk tasks synchronously.
    pub(crate) fn flush(&mut self, context: &mut Context<'_, N>) -> Result<()> {
        while self.in_flight.is_some() {
            self.finish_task(now_of(context))?;
            self.advance(context)?;
        }
        Ok(())
    }

    /// Processes the member's pending output: disk tasks, messages and committed responses. Reloads
    /// the state if the member lost leadership.
    fn advance(&mut self, context: &mut Context<'_, N>) -> Result<()> {
        if self.in_flight.is_none() {
            if self.member.needs_reload() {
                let (storage, persisted) = read_persisted_state(context.disk.files())?;
                self.storage = storage;
                self.member.reload(persisted, now_of(context))?;
                self.generation += 1;
                self.deferred.clear();
                count("schedulers_deposed");
            }
            self.start_task(context)?;
        }

        for message in self.member.take_messages() {
            send(message, context);
        }

        if self.member.needs_reload() {
            // Leadership was lost, so drop the deferred responses.
            self.deferred.clear();
        }
        let committed = self.member.committed();
        for (_, respond) in self.deferred.extract_if(.., |(after, _)| *after <= committed) {
            respond(context);
        }

        let was_serving = self.is_serving;
        self.is_serving = self.member.is_serving();
        if self.is_serving && !was_serving {
            N::on_leader_ready(context);
        }
        Ok(())
    }

    /// Submits the next disk task, if there is one.
    fn start_task(&mut self, context: &mut Context<'_, N>) -> Result<()> {
        let Some(task) = self.member.next_task(now_of(context))? else { return Ok(()) };
        self.in_flight = Some(if context.rng.chance(0.5) {
            InFlight::Pending(task)
        } else {
            InFlight::Done(self.perform(task)?)
        });
        let now = context.now();
        let files = context.disk.files_mut();
        let done = files.free_at(now) + files.latency();
        context.after(done - now, Input::Synced.into());
        Ok(())
    }

    fn perform(&mut self, task: Task) -> Result<TaskResult> {
        let done = task.perform(&mut self.storage)?;
        if N::HAS_RESERVE {
            self.storage.maintain_reserve()?;
        }
        if self.storage.needs_snapshot() {
            self.member.request_compaction();
        }
        Ok(done)
    }

    fn finish_task(&mut self, now: Now) -> Result<()> {
        let done = match self.in_flight.take() {
            Some(InFlight::Pending(task)) => self.perform(task)?,
            Some(InFlight::Done(done)) => done,
            None => return Ok(()),
        };
        self.member.task_done(done, now)
    }
}

/// Returns the arrival time of a message sent to machine `to` now, or `None` if the message is
/// lost.
fn arrival<N: Node>(to: MachineId, context: &mut Context<'_, N>) -> Option<Time> {
    context.network.send(context.now(), context.machine(), to).first().copied()
}

/// Sends a message to another member.
fn send<N>(message: Message, context: &mut Context<'_, N>)
where
    N: SchedulerEnv<Input: From<Input<N>>, Message: From<Envelope>>,
{
    context.line(|| format!("-> member {} {:?}", message.to, message.body));
    let to = N::machine_of(message.to, context.harness);
    let envelope = Envelope { message: Box::new(message), sender: context.pid() };
    if !matches!(envelope.message.body, MessageBody::Snapshot(_)) {
        return context.send(to, envelope.into());
    }
    // The sender of a snapshot always learns whether it was delivered.
    match arrival(to, context) {
        None => context.after(SNAPSHOT_TIMEOUT, Input::Undelivered(envelope.message).into()),
        Some(time) => context.deliver_at(time, to, envelope.into()),
    }
}

fn micros(duration: Duration) -> Time {
    u64::try_from(duration.as_micros()).expect("interval should fit in u64 microseconds")
}
