//! A simulated scheduler process. It runs the real member core and the real log on a simulated disk
//! and clock, either alone or as part of a group.
//!
//! Callers send a [`CoreRequest`], which calls the core and returns a callback that delivers the
//! response. The callback is deferred until the log position that the response depends on is
//! committed. If the machine crashes or the member loses leadership before then, the response is
//! dropped.

use std::{path::Path, sync::Arc, time::Duration};

use raft::{ConfState, HardState, Message, MessageBody, SnapshotMeta};
use runtime::{Fs, Rng};
use scheduler::{
    Answer, Error, LogPosition, Member, Now, Order, Record, Result, ScheduleConfig, Scheduler,
    group::{Done, Past, Replicated, Settings, Task},
    storage::{Recovered, Storage, Write},
};
use types::{ApiMode, ClusterId, limits::TSO_UPDATE_INTERVAL};

use crate::{
    counts::count,
    rng::log_uniform,
    world::{Context, Disk, Files, Life, MachineId, Node, Time, Traced},
};

/// The log size in bytes at which the log is replaced by a snapshot.
const LOG_BYTES: u64 = 4 << 10;

/// The wall clock time at the start of a run, in microseconds since 1970. It is large enough for
/// clocks to run behind.
pub(crate) const EPOCH: i64 = 1_000_000_000_000;

/// The probability that a group member pauses between computing a response and checking that it may
/// still send it.
const PAUSES: f64 = 0.002;

/// Microseconds until a member learns that its snapshot was not delivered.
const STATE_LOST: Time = 500_000;

/// A callback that delivers a response once it is safe to do so.
pub(crate) type Then<N> = Box<dyn FnOnce(&mut Context<'_, N>)>;

/// A call into the core. It returns the log position that the response depends on and the callback
/// that delivers it, or `None` if there is no response.
pub(crate) type Question<N> =
    Box<dyn FnOnce(&mut Scheduler, Now) -> Option<(LogPosition, Then<N>)>>;

/// A membership change request for the leader. It returns the log position that the response
/// depends on and the callback that delivers it, or `None` if the leader rejects the change.
pub(crate) type Change<N> = Box<dyn FnOnce(&mut Replicated, Now) -> Option<(LogPosition, Then<N>)>>;

/// An input to a scheduler process.
pub(crate) enum Input<N: Node> {
    /// A periodic timer tick. The first one is delivered when the process starts.
    Tick,
    /// The pending disk write is durable.
    Synced,
    /// A request. A follower forwards it to the leader.
    Question(Question<N>),
    /// A request that only the leader handles. A follower drops it.
    ForLeader(Question<N>),
    /// A membership change request.
    Change(Change<N>),
    /// A response that was computed before a pause. It is sent only if the member is still the
    /// leader in the same `generation`.
    Leave { reign: u64, after: LogPosition, then: Then<N> },
    /// A message from another member.
    Letter(Letter),
    /// A message to another member was not delivered.
    Unheard(Box<Message>),
    /// A snapshot was delivered to the member with this id.
    StateSent(u64),
    /// Another member reports that this member was removed from the group.
    Gone,
}

impl<N: Node> Traced for Input<N> {
    fn number(&self) -> u64 {
        match self {
            Input::Tick => 1,
            Input::Synced => 2,
            Input::Question(_) => 3,
            Input::ForLeader(_) => 4,
            Input::Leave { .. } => 5,
            Input::Letter(letter) => letter.number(),
            Input::Unheard(_) => 6,
            Input::StateSent(_) => 7,
            Input::Change(_) => 8,
            Input::Gone => 9,
        }
    }
}

/// A Raft message between scheduler members, along with its sender.
#[derive(Clone, Debug)]
pub(crate) struct Letter {
    message: Box<Message>,
    /// The sending process, which is notified of the delivery status.
    sender: Life,
}

impl Traced for Letter {
    fn number(&self) -> u64 {
        self.message.number()
    }
}

impl<N: Node> From<(MachineId, Letter)> for Input<N> {
    fn from((_, letter): (MachineId, Letter)) -> Input<N> {
        Input::Letter(letter)
    }
}

impl<N: Node> Input<N> {
    /// Returns the input that notifies the sender that this input was not delivered, if the sender
    /// needs one.
    pub(crate) fn unheard(self) -> Option<Input<N>> {
        match self {
            Input::Letter(letter) => Some(Input::Unheard(letter.message)),
            _ => None,
        }
    }
}

/// Hooks that connect a scheduler process to the rest of a simulation.
pub(crate) trait Surroundings: Node {
    /// Delivers an operator step to the leader of its region.
    fn deliver(_order: Order, _context: &mut Context<'_, Self>) {}

    /// Returns the machine that hosts `member`.
    fn home_of(member: u64, _outside: &Self::Outside) -> MachineId {
        member as MachineId - 1
    }

    /// Returns true once fault injection has ended, after which members no longer pause.
    fn is_calm(_outside: &Self::Outside) -> bool {
        false
    }

    /// Called when the member on this machine starts serving requests as the leader.
    fn is_led(_context: &mut Context<'_, Self>) {}
}

/// A running scheduler process.
pub(crate) struct SchedulerProcess<N: Node> {
    id: u64,
    member: Replicated,
    storage: Storage,
    under_way: Option<UnderWay>,
    /// Deferred responses that depend on uncommitted log positions.
    held: Vec<(LogPosition, Then<N>)>,
    /// Whether the member was serving requests at the last check.
    serves: bool,
    /// The number of times the member has reloaded its state after losing leadership.
    reign: u64,
}

/// An in-flight disk task. The write may take effect long before its completion is reported.
enum UnderWay {
    Begun(Task),
    Done(Done),
}

fn folder() -> &'static Path {
    Path::new("/scheduler")
}

/// Writes the initial scheduler state to an empty disk. `members` lists the group's members and is
/// empty for a standalone scheduler.
pub(crate) fn found(files: &Files, core: &Scheduler, members: &[u64]) {
    let fs = files.fs();
    let made = fs.create_dir_all(folder()).and_then(|()| fs.sync_dir(Path::new("/")));
    made.expect("creating a directory on an empty disk should succeed");
    let (mut records, position) = (core.snapshot(), core.position());
    records.extend(members.iter().map(|&id| Record::MemberPut(first_member(id))));
    let created = Storage::create(Arc::new(fs.clone()), folder(), &records, position, LOG_BYTES);
    let mut storage = created.expect("creating a log on an empty disk should succeed");
    if !members.is_empty() {
        let conf = ConfState::of_voters(members.iter().copied());
        let meta = SnapshotMeta { index: 1, term: 1, conf };
        let hard_state = HardState { term: 1, vote: 0, commit: 1 };
        let rest = Write { hard_state, entries: Vec::new() };
        let put = storage.put_group_snapshot(&meta, &records, position, &rest);
        put.expect("writing the initial snapshot should succeed");
    }
}

/// Initialises an empty disk for a member that was added to an existing group.
pub(crate) fn join(files: &Files, cluster_id: ClusterId, api_mode: ApiMode) {
    let fs = files.fs();
    let made = fs.create_dir_all(folder()).and_then(|()| fs.sync_dir(Path::new("/")));
    made.expect("creating a directory on an empty disk should succeed");
    let records = [Record::Created { cluster_id, api_mode }];
    let created = Storage::create_joining(Arc::new(fs.clone()), folder(), &records, LOG_BYTES);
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

/// Returns the descriptor of the initial member with the given id.
pub(crate) fn first_member(id: u64) -> Member {
    Member { id, name: format!("s{id}"), address: format!("scheduler-{id}") }
}

/// Returns the default settings for a member.
pub(crate) fn settings(
    member: Member,
    schedule: ScheduleConfig,
    learns: bool,
    rng: Rng,
) -> Settings {
    Settings { member, schedule, restore: |_, _| {}, learns, rng }
}

/// Recovers the scheduler state from a disk.
fn read(files: &Files) -> Result<(Storage, Past)> {
    let fs: Arc<dyn Fs> = Arc::new(files.fs().clone());
    let found = Storage::open(fs, folder(), LOG_BYTES)?;
    let Recovered { storage, records, position, group, .. } = found;
    let scheduler = Scheduler::recover(records, position).expect("recovered records should be consistent");
    Ok((storage, Past { scheduler, group }))
}

impl<N> SchedulerProcess<N>
where
    N: Surroundings<Input: From<Input<N>>, Message: From<Letter>> + 'static,
{
    /// Starts a scheduler from the state on disk.
    ///
    /// # Errors
    /// Returns an error if the disk fails or its contents are corrupt.
    pub(crate) fn open(files: &Files, settings: Settings, now: Now) -> Result<SchedulerProcess<N>> {
        let (storage, past) = read(files)?;
        let id = settings.member.id;
        let member = Replicated::new(past, settings, now)?;
        let (under_way, held) = (None, Vec::new());
        Ok(SchedulerProcess { id, member, storage, under_way, held, serves: false, reign: 0 })
    }

    /// Returns the scheduler state for read-only inspection.
    pub(crate) fn core(&self) -> &Scheduler {
        self.member.state()
    }

    /// Returns true if this member is serving requests.
    pub(crate) fn serves(&self) -> bool {
        self.member.serves()
    }

    /// Returns the voters as known to this member.
    pub(crate) fn voters(&self) -> &[u64] {
        self.member.voters()
    }

    /// Returns true if there are no deferred responses.
    pub(crate) fn has_said_all(&self) -> bool {
        self.held.is_empty()
    }

    /// Returns true if the log is committed up to `after`.
    pub(crate) fn is_durable(&self, after: LogPosition) -> bool {
        after <= self.member.committed()
    }

    /// Handles an input. An error means that the process must exit, because its disk failed or the
    /// member was removed.
    pub(crate) fn handle(&mut self, input: Input<N>, context: &mut Context<'_, N>) -> Result<()> {
        let now = now_of(context);
        match input {
            Input::Tick => {
                self.member.tick(now)?;
                if self.serves() {
                    let Answer { value: orders, after } =
                        self.ask(now, |core, _| core.take_orders())?;
                    for order in orders {
                        let then = move |context: &mut Context<'_, N>| N::deliver(order, context);
                        self.hold(after, Box::new(then), context);
                    }
                }
                context.timer(micros(TSO_UPDATE_INTERVAL), Input::Tick.into());
            }
            Input::Synced => self.finish_task(now)?,
            Input::Question(question) | Input::ForLeader(question) if self.serves() => {
                if let Some((after, then)) = self.ask(now, question)? {
                    self.hold(after, then, context);
                }
            }
            Input::Question(question) => {
                if let Some(leader) = self.member.leader() {
                    let to = N::home_of(leader, context.outside);
                    if let Some(time) = arrival(to, context) {
                        count("questions_passed_on");
                        context.reach(time - context.now(), to, Input::ForLeader(question).into());
                    }
                }
            }
            Input::ForLeader(_) => {}
            Input::Change(change) => {
                if let Some((after, then)) = change(&mut self.member, now) {
                    self.hold(after, then, context);
                }
            }
            Input::Leave { reign, after, then } => {
                if reign == self.reign && self.member.may_answer(after, now.monotonic) {
                    then(context);
                } else {
                    count("answers_too_late");
                }
            }
            // The recipient's machine now hosts a different member.
            Input::Letter(Letter { message, sender }) if message.to != self.id => {
                context.tell(1, sender, Input::Unheard(message).into());
            }
            Input::Letter(Letter { message, sender }) if self.member.has_left(message.from) => {
                context.tell(1, sender, Input::Gone.into());
            }
            Input::Letter(Letter { message, sender }) => {
                if matches!(message.body, MessageBody::Snapshot(_)) {
                    context.tell(1, sender, Input::StateSent(message.to).into());
                }
                self.member.step(*message, now)?;
            }
            Input::Unheard(message) if matches!(message.body, MessageBody::Snapshot(_)) => {
                self.member.state_sent(message.to, false, now)?;
            }
            Input::Unheard(message) => self.member.unreachable(message.to, now)?,
            Input::StateSent(to) => self.member.state_sent(to, true, now)?,
            Input::Gone => return Err(Error::MemberGone { id: self.id }),
        }
        self.go_on(context)
    }

    /// Runs `act` on the leader's core and starts persisting the resulting changes.
    pub(crate) fn act<T>(
        &mut self,
        context: &mut Context<'_, N>,
        act: impl FnOnce(&mut Scheduler, Now) -> T,
    ) -> Result<T> {
        let answer = self.ask(now_of(context), act)?;
        self.go_on(context)?;
        Ok(answer)
    }

    fn ask<T>(&mut self, now: Now, ask: impl FnOnce(&mut Scheduler, Now) -> T) -> Result<T> {
        // The caller tracks the log position that the response depends on.
        let after = LogPosition::default();
        self.member.ask(now, |core, now| Ok(Answer { value: ask(core, now), after }))?.0
    }

    /// Calls `respond` once the log is committed up to `after`.
    pub(crate) fn hold(&mut self, after: LogPosition, then: Then<N>, context: &mut Context<'_, N>) {
        if !self.is_durable(after) {
            self.held.push((after, then));
        } else if 1 < self.member.voters().len()
            && context.rng.chance(PAUSES)
            && !N::is_calm(context.outside)
        {
            let lasts = log_uniform(context.rng, 1_000.0, 5_000_000.0) as Time;
            context.stand_still(lasts);
            context.after(0, Input::Leave { reign: self.reign, after, then }.into());
        } else if self.member.may_answer(after, now_of(context).monotonic) {
            then(context);
        }
    }

    /// Transfers leadership to another member, if there is one.
    pub(crate) fn hand_over(&mut self, context: &mut Context<'_, N>) -> Result<()> {
        // The transfer is rejected if this member is not the leader.
        let _ = self.member.transfer_leader(now_of(context), None);
        self.go_on(context)
    }

    /// Completes all pending disk tasks synchronously.
    pub(crate) fn flush(&mut self, context: &mut Context<'_, N>) -> Result<()> {
        while self.under_way.is_some() {
            self.finish_task(now_of(context))?;
            self.go_on(context)?;
        }
        Ok(())
    }

    /// Processes the member's pending output: disk tasks, messages and committed responses. Reloads
    /// the state if the member lost leadership.
    fn go_on(&mut self, context: &mut Context<'_, N>) -> Result<()> {
        if self.under_way.is_none() {
            if self.member.is_over() {
                let (storage, past) = read(context.disk.files())?;
                self.storage = storage;
                self.member.begin_again(past, now_of(context))?;
                self.reign += 1;
                self.held.clear();
                count("schedulers_deposed");
            }
            self.begin_task(context)?;
        }
        for message in self.member.take_messages() {
            send(message, context);
        }
        if self.member.is_over() {
            // Leadership was lost, so drop the deferred responses.
            self.held.clear();
        }
        let committed = self.member.committed();
        for (_, then) in self.held.extract_if(.., |(after, _)| *after <= committed) {
            then(context);
        }
        if !std::mem::replace(&mut self.serves, self.member.serves()) && self.serves {
            N::is_led(context);
        }
        Ok(())
    }

    /// Submits the next disk task, if there is one.
    fn begin_task(&mut self, context: &mut Context<'_, N>) -> Result<()> {
        let Some(task) = self.member.next_task(now_of(context))? else { return Ok(()) };
        self.under_way = Some(match context.rng.chance(0.5) {
            true => UnderWay::Begun(task),
            false => UnderWay::Done(self.perform(task)?),
        });
        let now = context.now();
        let files = context.disk.files_mut();
        let done = files.free_at(now) + files.latency();
        context.after(done - now, Input::Synced.into());
        Ok(())
    }

    fn perform(&mut self, task: Task) -> Result<Done> {
        let done = task.perform(&mut self.storage)?;
        if self.storage.needs_snapshot() {
            self.member.shorten_log();
        }
        Ok(done)
    }

    fn finish_task(&mut self, now: Now) -> Result<()> {
        let done = match self.under_way.take() {
            Some(UnderWay::Begun(task)) => self.perform(task)?,
            Some(UnderWay::Done(done)) => done,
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
    N: Surroundings<Input: From<Input<N>>, Message: From<Letter>>,
{
    context.line(|| format!("-> member {} {:?}", message.to, message.body));
    let to = N::home_of(message.to, context.outside);
    let letter = Letter { message: Box::new(message), sender: context.life() };
    if !matches!(letter.message.body, MessageBody::Snapshot(_)) {
        return context.send(to, letter.into());
    }
    // The sender of a snapshot always learns whether it was delivered.
    match arrival(to, context) {
        None => context.after(STATE_LOST, Input::Unheard(letter.message).into()),
        Some(time) => context.arrives(time, to, letter.into()),
    }
}

fn micros(duration: Duration) -> Time {
    u64::try_from(duration.as_micros()).expect("interval should fit in u64 microseconds")
}
