//! A scheduler as a machine: the real core of a member and its real log, on a disk that crashes and under a clock that jumps.
//! It is alone, or one of a group.
//!
//! Whoever wants something of it sends a [`Question`]: what is asked of the core, and what becomes of the answer. The answer
//! is held back until everything is committed that it rests on. If the machine loses its power before, or if the member is
//! deposed, nobody hears of it.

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

/// Bytes of the log from which on it is replaced by a snapshot.
const LOG_BYTES: u64 = 4 << 10;

/// Microseconds since 1970 when a world begins, so that clocks can be behind.
pub(crate) const EPOCH: i64 = 1_000_000_000_000;

/// How often a member of a group stands still between an answer and the look whether it may be given.
const PAUSES: f64 = 0.002;

/// Microseconds until a member learns that a state did not arrive.
const STATE_LOST: Time = 500_000;

/// What becomes of an answer once it may be known.
pub(crate) type Then<N> = Box<dyn FnOnce(&mut Context<'_, N>)>;

/// Asks the core something: what the answer rests on, and what becomes of it. `None`: nobody is told anything.
pub(crate) type Question<N> =
    Box<dyn FnOnce(&mut Scheduler, Now) -> Option<(LogPosition, Then<N>)>>;

/// Asks the member that leads to have others take part, or fewer: what the answer rests on, and what becomes of it. `None`: it
/// refuses.
pub(crate) type Change<N> = Box<dyn FnOnce(&mut Replicated, Now) -> Option<(LogPosition, Then<N>)>>;

/// What happens to a scheduler.
pub(crate) enum Input<N: Node> {
    /// Time passes. The first one begins with the process.
    Tick,
    /// What was being written is durable.
    Synced,
    /// Somebody asks. A member that does not lead passes that on.
    Question(Question<N>),
    /// Somebody asks the one that leads. Any other says nothing.
    ForLeader(Question<N>),
    /// Somebody wants other members.
    Change(Change<N>),
    /// An answer of this reign that was found before may leave, unless somebody else leads now.
    Leave { reign: u64, after: LogPosition, then: Then<N> },
    /// Another member has sent something.
    Letter(Letter),
    /// A message to another member has not arrived.
    Unheard(Box<Message>),
    /// A state has reached this member.
    StateSent(u64),
    /// Others say that this is no member any more.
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

/// What one member sends to another.
#[derive(Clone, Debug)]
pub(crate) struct Letter {
    message: Box<Message>,
    /// Who hears whether a state has arrived.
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
    /// It has reached nobody. What is given back is for who sent it.
    pub(crate) fn unheard(self) -> Option<Input<N>> {
        match self {
            Input::Letter(letter) => Some(Input::Unheard(letter.message)),
            _ => None,
        }
    }
}

/// What surrounds a scheduler.
pub(crate) trait Surroundings: Node {
    /// Brings an order to the leader of a region that it is for.
    fn deliver(_order: Order, _context: &mut Context<'_, Self>) {}

    /// The machine on which a member of the group lives.
    fn home_of(member: u64, _outside: &Self::Outside) -> MachineId {
        member as MachineId - 1
    }

    /// Whether nothing goes wrong any more: no member stands still.
    fn is_calm(_outside: &Self::Outside) -> bool {
        false
    }

    /// The member on this machine carries out requests from now on.
    fn is_led(_context: &mut Context<'_, Self>) {}
}

/// A scheduler that runs.
pub(crate) struct SchedulerProcess<N: Node> {
    id: u64,
    member: Replicated,
    storage: Storage,
    under_way: Option<UnderWay>,
    /// Answers that rest on more than what is committed.
    held: Vec<(LogPosition, Then<N>)>,
    /// Whether it served when that was looked at last.
    serves: bool,
    /// How often it has begun again, since it was deposed.
    reign: u64,
}

/// A task of the disk. It may be done long before anybody hears of it.
enum UnderWay {
    Begun(Task),
    Done(Done),
}

fn folder() -> &'static Path {
    Path::new("/scheduler")
}

/// Puts the state of a scheduler on a disk that has none. `members` are those of its group; one alone has none.
pub(crate) fn found(files: &Files, core: &Scheduler, members: &[u64]) {
    let fs = files.fs();
    let made = fs.create_dir_all(folder()).and_then(|()| fs.sync_dir(Path::new("/")));
    made.expect("an empty disk takes a folder");
    let (mut records, position) = (core.snapshot(), core.position());
    records.extend(members.iter().map(|&id| Record::MemberPut(first_member(id))));
    let created = Storage::create(Arc::new(fs.clone()), folder(), &records, position, LOG_BYTES);
    let mut storage = created.expect("an empty disk takes a log");
    if !members.is_empty() {
        let conf = ConfState::of_voters(members.iter().copied());
        let meta = SnapshotMeta { index: 1, term: 1, conf };
        let hard_state = HardState { term: 1, vote: 0, commit: 1 };
        let rest = Write { hard_state, entries: Vec::new() };
        let put = storage.put_group_snapshot(&meta, &records, position, &rest);
        put.expect("a new disk works");
    }
}

/// Makes an empty disk that of a member which its group has taken in.
pub(crate) fn join(files: &Files, cluster_id: ClusterId, api_mode: ApiMode) {
    let fs = files.fs();
    let made = fs.create_dir_all(folder()).and_then(|()| fs.sync_dir(Path::new("/")));
    made.expect("an empty disk takes a folder");
    let records = [Record::Created { cluster_id, api_mode }];
    let created = Storage::create_joining(Arc::new(fs.clone()), folder(), &records, LOG_BYTES);
    let _ = created.expect("an empty disk takes a log");
}

/// What time it is for a process.
pub(crate) fn now(monotonic: u64, wall: i64) -> Now {
    let wall_ms = u64::try_from((EPOCH + wall) / 1_000).unwrap_or(0);
    Now { monotonic: Duration::from_micros(monotonic), wall_ms }
}

fn now_of<N: Node>(context: &Context<'_, N>) -> Now {
    now(context.monotonic(), context.wall())
}

/// One of the first members.
pub(crate) fn first_member(id: u64) -> Member {
    Member { id, name: format!("s{id}"), address: format!("scheduler-{id}") }
}

/// The usual settings of a member.
pub(crate) fn settings(
    member: Member,
    schedule: ScheduleConfig,
    learns: bool,
    rng: Rng,
) -> Settings {
    Settings { member, schedule, restore: |_, _| {}, learns, rng }
}

/// What lies on a disk.
fn read(files: &Files) -> Result<(Storage, Past)> {
    let fs: Arc<dyn Fs> = Arc::new(files.fs().clone());
    let found = Storage::open(fs, folder(), LOG_BYTES)?;
    let Recovered { storage, records, position, group, .. } = found;
    let scheduler = Scheduler::recover(records, position).expect("its own records fit together");
    Ok((storage, Past { scheduler, group }))
}

impl<N> SchedulerProcess<N>
where
    N: Surroundings<Input: From<Input<N>>, Message: From<Letter>> + 'static,
{
    /// What a start makes of what lies on a disk.
    ///
    /// # Errors
    /// The disk fails, or has damage.
    pub(crate) fn open(files: &Files, settings: Settings, now: Now) -> Result<SchedulerProcess<N>> {
        let (storage, past) = read(files)?;
        let id = settings.member.id;
        let member = Replicated::new(past, settings, now)?;
        let (under_way, held) = (None, Vec::new());
        Ok(SchedulerProcess { id, member, storage, under_way, held, serves: false, reign: 0 })
    }

    /// What it knows, for whoever looks and changes nothing.
    pub(crate) fn core(&self) -> &Scheduler {
        self.member.state()
    }

    /// Whether it carries out requests.
    pub(crate) fn serves(&self) -> bool {
        self.member.serves()
    }

    /// The members that vote, as far as this one knows.
    pub(crate) fn voters(&self) -> &[u64] {
        self.member.voters()
    }

    /// Whether no answer is held back.
    pub(crate) fn has_said_all(&self) -> bool {
        self.held.is_empty()
    }

    /// Whether everything is committed up to there.
    pub(crate) fn is_durable(&self, after: LogPosition) -> bool {
        after <= self.member.committed()
    }

    /// Something happens. An error: the disk has failed, and the process must end.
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
            // Its machine is somebody else's by now.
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

    /// Does something with the core of a member that leads, and begins to write what that brings about.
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
        // What the answer rests on the caller knows.
        let after = LogPosition::default();
        self.member.ask(now, |core, now| Ok(Answer { value: ask(core, now), after }))?.0
    }

    /// Does something once everything is committed up to `after`.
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

    /// Has another member lead, if there is one.
    pub(crate) fn hand_over(&mut self, context: &mut Context<'_, N>) -> Result<()> {
        // Refused: it does not lead.
        let _ = self.member.transfer_leader(now_of(context), None);
        self.go_on(context)
    }

    /// Waits for the disk.
    pub(crate) fn flush(&mut self, context: &mut Context<'_, N>) -> Result<()> {
        while self.under_way.is_some() {
            self.finish_task(now_of(context))?;
            self.go_on(context)?;
        }
        Ok(())
    }

    /// Does what the member wants.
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
            // Who waits does not get his answer.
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

    /// Gives the disk the next task, if there is one.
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

/// When something arrives that is sent to a machine now, if it does.
fn arrival<N: Node>(to: MachineId, context: &mut Context<'_, N>) -> Option<Time> {
    context.network.send(context.now(), context.machine(), to).first().copied()
}

/// Brings a message to another member.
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
    // Whoever brings a state knows what has become of it.
    match arrival(to, context) {
        None => context.after(STATE_LOST, Input::Unheard(letter.message).into()),
        Some(time) => context.arrives(time, to, letter.into()),
    }
}

fn micros(duration: Duration) -> Time {
    u64::try_from(duration.as_micros()).expect("intervals are short")
}
