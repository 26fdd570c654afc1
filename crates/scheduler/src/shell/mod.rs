//! The scheduler of a process: the core of a member behind a mutex, its disk behind a thread.
//!
//! A request takes the mutex for the call alone, never over I/O; its records join the batch that the log writer takes
//! next. If its answer rests on something that is not committed yet it waits, outside of the mutex.
//!
//! Whoever gives the member an input, under the mutex, also looks at what has come of it before he lets go
//! ([`Shared::let_go`]): messages leave, the log writer wakes up, answers are released.
//!
//! Invariant: the order of records in the batch is the order of the calls, since both happen under the same mutex.

mod create;
mod log_writer;
mod progress;

use std::{
    fmt,
    path::Path,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread::JoinHandle,
};

use engine::data_dir::{DataDir, Expected, LockedDir, Owner, Role};
use runtime::{Clock, Fs, Rng, task};
use tokio::sync::watch;
use types::{ApiMode, ClusterId, TimeStamp, limits::SCHEDULER_LOG_BYTES};

use crate::{
    Answer, Error, Lesson, LogPosition, Member, Now, Order, Result, ScheduleConfig, Scheduler,
    group::{Past, Replicated, Restore, Settings},
    storage::{Recovered, Storage},
};
pub use create::{create, create_joining, exists};
use progress::{Progress, Wait};

/// Takes messages to other members, each to the one that it names. Called under the scheduler's mutex: it must not
/// wait. What it can't take may be lost.
pub type Carrier = Arc<dyn Fn(Vec<raft::Message>) + Send + Sync>;

/// How a scheduler is started.
#[derive(Clone)]
pub struct Options {
    /// The API mode of a new cluster.
    pub api_mode: ApiMode,
    /// Whether an existing directory may have another API mode than `api_mode`.
    pub adopts_api_mode: bool,
    /// Who this member is. Its id is fixed by the first start; not 0, which clients take for "none".
    pub member: Member,
    /// Draws the cluster id at the first start, and then what placement chooses among equals.
    pub rng: Rng,
    /// Bytes of the log from which on it is replaced by a snapshot.
    pub log_bytes: u64,
    /// The settings of placement.
    pub schedule: ScheduleConfig,
    /// Puts those that are remembered in their place.
    pub restore: Restore,
    /// Whether the stores are asked which ids and timestamps are in use, before any is handed out.
    pub learns: bool,
    /// The way to other members.
    pub carrier: Carrier,
}

impl Options {
    /// The usual id of the first member.
    const MEMBER_ID: u64 = 1;

    /// The usual ones, for a scheduler that is alone and knows that its log is good.
    pub fn new(api_mode: ApiMode, rng: Rng) -> Options {
        let member =
            Member { id: Options::MEMBER_ID, name: "tinykv".to_owned(), address: String::new() };
        Options {
            api_mode,
            adopts_api_mode: false,
            member,
            rng,
            log_bytes: SCHEDULER_LOG_BYTES,
            schedule: ScheduleConfig::default(),
            restore: |_, _| {},
            learns: false,
            carrier: Arc::new(|_| {}),
        }
    }

    fn settings(&self, member_id: u64) -> Settings {
        Settings {
            member: Member { id: member_id, ..self.member.clone() },
            schedule: self.schedule.clone(),
            restore: self.restore,
            learns: self.learns,
            rng: self.rng.clone(),
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Options({}, {:?})", self.api_mode, self.member)
    }
}

/// Who leads, as a member knows it, for those who wait for a change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// Whether it carries out requests.
    pub serves: bool,
    /// Who leads, as far as is known here.
    pub leader: Option<u64>,
    /// Whether it is also known where the leader is. A new member learns that after who leads.
    pub is_located: bool,
}

/// The scheduler of a process. Clones are handles to the same one; when the last is dropped it shuts down.
#[derive(Clone, Debug)]
pub struct SchedulerHandle {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Arc<Shared>,
    cluster_id: ClusterId,
    member_id: u64,
    log_writer: Mutex<Option<JoinHandle<()>>>,
    /// Locked until the log writer is gone.
    _dir: Arc<Directory>,
}

/// The member's data directory.
struct Directory {
    fs: Arc<dyn Fs>,
    data_dir: Mutex<DataDir>,
}

impl Directory {
    /// Updates `FORMAT` after the state with `api_mode` has become durable. The mode only ever changes from v1 to another one: a
    /// member that joined after the choice may still be sent a snapshot from before it.
    fn follow(&self, api_mode: ApiMode) -> engine::Result<()> {
        let mut data_dir = self.data_dir.lock().unwrap_or_else(PoisonError::into_inner);
        match data_dir.identity().api_mode == ApiMode::V1 && api_mode != ApiMode::V1 {
            true => data_dir.set_api_mode(&*self.fs, api_mode),
            false => Ok(()),
        }
    }
}

/// What requests and the log writer share.
struct Shared {
    clock: Arc<dyn Clock>,
    carrier: Carrier,
    inside: Mutex<Inside>,
    /// There is something to write, or no more will come.
    work: Condvar,
    progress: Progress,
    leadership: watch::Sender<Leadership>,
    api_mode: watch::Sender<ApiMode>,
}

struct Inside {
    member: Replicated,
    /// No more requests are taken.
    closing: bool,
}

impl SchedulerHandle {
    /// Starts the scheduler in its own folder `dir`, a new one or one that an earlier start left. One that is alone
    /// serves when this returns.
    ///
    /// # Errors
    /// `Storage`: the folder is locked, belongs to something else, has a newer format, is damaged; or the machine
    /// refuses an operation.
    pub fn open(
        fs: Arc<dyn Fs>,
        clock: Arc<dyn Clock>,
        dir: &Path,
        mut options: Options,
    ) -> Result<SchedulerHandle> {
        let locked = LockedDir::lock(Arc::clone(&fs), dir)?;
        let (files, mut was_interrupted) = (Arc::clone(&fs), false);
        let (data_dir, past, storage) = if locked.is_new() && Storage::is_begun(&*fs, dir)? {
            // A creation that was cut short just before its last step, or FORMAT was removed: never begin again over
            // what may be a cluster's ids and timestamps.
            let (past, storage) = recover(fs, dir, options.log_bytes)?;
            if past.scheduler.api_mode() != options.api_mode && !options.adopts_api_mode {
                let (cluster, request) = (past.scheduler.api_mode(), options.api_mode);
                return Err(Error::ApiModeMismatch { cluster, request });
            }
            if past.group.is_some() {
                let detail = "has the state of one of several schedulers, and no FORMAT file that says of which: have that member \
                              removed, then this folder, and join anew";
                let (path, detail) = (dir.to_owned(), detail.to_owned());
                return Err(engine::Error::Mismatch { path, detail }.into());
            }
            let identity = create::identity(&past.scheduler, options.member.id);
            let data_dir = locked.create(identity)?;
            (data_dir, past, storage)
        } else if locked.is_new() {
            let cluster_id = draw_cluster_id(&*clock, &mut options.rng);
            let scheduler = Scheduler::new(cluster_id, options.api_mode);
            let (member_id, log_bytes) = (options.member.id, options.log_bytes);
            let (data_dir, storage) = create::begin(fs, locked, &scheduler, member_id, log_bytes)?;
            (data_dir, Past { scheduler, group: None }, storage)
        } else {
            let expected = Expected { role: Role::Scheduler, cluster_id: None, api_mode: None };
            let mut data_dir = locked.open(&expected)?;
            let (past, storage) = recover(fs, data_dir.path(), options.log_bytes)?;
            let (identity, state) = (*data_dir.identity(), &past.scheduler);
            // The process may have stopped after the first store chose the mode and before FORMAT was updated.
            was_interrupted = identity.api_mode == ApiMode::V1 && state.api_mode() != ApiMode::V1;
            let modes_fit = state.api_mode() == identity.api_mode
                || was_interrupted
                || state.is_api_mode_open();
            if state.cluster_id() != identity.cluster_id || !modes_fit {
                let detail = "SNAPSHOT is of another cluster than FORMAT".to_owned();
                return Err(engine::Error::Corrupt { path: dir.to_owned(), detail }.into());
            }
            if was_interrupted {
                data_dir.set_api_mode(&*files, state.api_mode())?;
            }
            let api_mode = (!options.adopts_api_mode).then_some(options.api_mode);
            data_dir.check(&Expected { api_mode, ..expected })?;
            (data_dir, past, storage)
        };
        let member_id = match data_dir.identity().owner {
            Owner::Scheduler { id } => id,
            Owner::Store { .. } => options.member.id,
        };
        let shared = Arc::new(Shared::new(clock, past, &options, member_id)?);
        if was_interrupted {
            shared.input(|member, _| {
                member.shorten_log();
                Ok(())
            });
        }
        let cluster_id = data_dir.identity().cluster_id;
        let directory = Arc::new(Directory { fs: files, data_dir: Mutex::new(data_dir) });
        let (for_writer, written) = (Arc::clone(&shared), Arc::clone(&directory));
        let log_writer =
            task::spawn("scheduler-log", move || log_writer::run(&for_writer, storage, &written));
        let log_writer = log_writer.map_err(|error| engine::Error::Io {
            operation: "start of a thread",
            path: dir.to_owned(),
            source: Arc::new(error),
        })?;
        let log_writer = Mutex::new(Some(log_writer));
        let inner = Inner { shared, cluster_id, member_id, log_writer, _dir: directory };
        Ok(SchedulerHandle { inner: Arc::new(inner) })
    }

    /// The id of the cluster. Never changes, never 0.
    pub fn cluster_id(&self) -> ClusterId {
        self.inner.cluster_id
    }

    /// Which commands the cluster takes, as far as this member knows. Never changes once the cluster has a store.
    pub fn api_mode(&self) -> ApiMode {
        *self.inner.shared.api_mode.borrow()
    }

    /// The API mode, now and when the first store chooses another one ([`Scheduler::choose_api_mode`]).
    pub fn api_modes(&self) -> watch::Receiver<ApiMode> {
        self.inner.shared.api_mode.subscribe()
    }

    /// The id of this member. Never changes.
    pub fn member_id(&self) -> u64 {
        self.inner.member_id
    }

    /// What this member is, now and whenever that changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.shared.leadership.subscribe()
    }

    /// Refuses what only the leader does.
    ///
    /// # Errors
    /// `NotLeader`, `Panicked`.
    pub fn check_leads(&self) -> Result<()> {
        self.look(|member| if member.serves() { Ok(()) } else { Err(member.not_leader()) })?
    }

    /// Is ready once this member does not lead, with the refusal of one who does not. Does not keep the scheduler
    /// alive.
    pub fn deposed(&self) -> impl Future<Output = Error> + Send + use<> {
        let mut leadership = self.leadership();
        async move {
            let follows = leadership.wait_for(|leadership| !leadership.serves).await;
            Error::NotLeader { leader: follows.ok().and_then(|leadership| leadership.leader) }
        }
    }

    /// Looks at the member without asking the group: what it knows may be old.
    ///
    /// # Errors
    /// `Panicked`.
    pub fn look<T>(&self, look: impl FnOnce(&Replicated) -> T) -> Result<T> {
        Ok(look(&self.inner.shared.lock()?.member))
    }

    /// Takes a message of another member.
    pub fn receive(&self, message: raft::Message) {
        self.inner.shared.input(|member, now| member.step(message, now));
    }

    /// Has another member lead ([`Replicated::transfer_leader`]). That is begun when this returns.
    ///
    /// # Errors
    /// `NotLeader`, `Invalid`, `ShutDown`.
    pub fn transfer_leader(&self, to: Option<u64>) -> Result<()> {
        let mut begun = Err(Error::ShutDown);
        self.inner.shared.input(|member, now| {
            begun = member.transfer_leader(now, to);
            Ok(())
        });
        begun
    }

    /// A member says where it is. Of one that is known the group remembers it.
    pub fn hear_of_address(&self, member_id: u64, address: &str) {
        self.inner.shared.input(|member, _| {
            let known = member.state().members().get(&member_id).cloned();
            if let Some(known) = known.filter(|known| known.address != address)
                && member.serves()
            {
                let _ = member.put_member(Member { address: address.to_owned(), ..known })?;
            }
            Ok(())
        });
    }

    /// A message to this member could not be sent.
    pub fn unreachable(&self, member_id: u64) {
        self.inner.shared.input(|member, now| member.unreachable(member_id, now));
    }

    /// A state was sent to this member; says whether it has arrived.
    pub fn state_sent(&self, member_id: u64, has_arrived: bool) {
        self.inner.shared.input(|member, now| member.state_sent(member_id, has_arrived, now));
    }

    /// Makes a request: calls a method of [`Scheduler`], waits until its answer may be seen, returns it.
    ///
    /// The call happens when the future is first polled; if the answer rests on durable records, which is the rule,
    /// the future is ready there and then. Dropping it later does not undo the call.
    ///
    /// # Errors
    /// Those of the call; `NotLeader`: another member has to be asked, also if this one was deposed before the answer
    /// may be seen; `Busy` while the disk is too slow; `Poisoned`, `Panicked` or `ShutDown` once it has stopped.
    pub async fn run<T>(
        &self,
        call: impl FnOnce(&mut Scheduler, Now) -> Result<Answer<T>>,
    ) -> Result<T> {
        self.submit(call).await
    }

    /// [`run`](SchedulerHandle::run) for whoever makes many requests in a row: the call happens now, in the order of
    /// the submissions, and what is returned waits until the answer may be seen. One sync then serves all of them.
    ///
    /// # Errors
    /// As `run`, when it is waited for.
    pub fn submit<T, F>(&self, call: F) -> impl Future<Output = Result<T>> + use<T, F>
    where
        F: FnOnce(&mut Scheduler, Now) -> Result<Answer<T>>,
    {
        let stepped = self.inner.shared.answer(|member, now| member.ask(now, call));
        async move {
            let (answer, wait) = stepped?;
            wait.over().await?;
            answer
        }
    }

    /// [`run`](SchedulerHandle::run) for threads. Must not be called by a task of a runtime.
    ///
    /// # Errors
    /// As `run`.
    pub fn run_blocking<T>(
        &self,
        call: impl FnOnce(&mut Scheduler, Now) -> Result<Answer<T>>,
    ) -> Result<T> {
        let (answer, wait) = self.inner.shared.answer(|member, now| member.ask(now, call))?;
        wait.over_blocking()?;
        answer
    }

    /// Changes the group: calls a method of [`Replicated`], and waits until what it has done is committed.
    ///
    /// # Errors
    /// As `run`.
    pub async fn change<T>(
        &self,
        call: impl FnOnce(&mut Replicated, Now) -> Result<Answer<T>>,
    ) -> Result<T> {
        let changed = self.inner.shared.answer(|member, now| {
            let Answer { value, after } = call(member, now)?;
            Ok((Ok(value), after))
        });
        let (answer, wait) = changed?;
        wait.over().await?;
        answer
    }

    /// [`run`](SchedulerHandle::run) for calls that hand out ids or timestamps: as long as the scheduler learns which are in
    /// use ([`Scheduler::learn_from_stores`]) they wait, and are made again.
    ///
    /// # Errors
    /// As `run`, but never `Learning`.
    pub async fn run_learned<T>(
        &self,
        mut call: impl FnMut(&mut Scheduler, Now) -> Result<Answer<T>>,
    ) -> Result<T> {
        loop {
            match self.run(&mut call).await {
                Err(Error::Learning { again }) => {
                    self.inner.shared.wait_for(again)?.over().await?;
                }
                answer => return answer,
            }
        }
    }

    /// [`Scheduler::tso`].
    ///
    /// # Errors
    /// As `run_learned` and [`Scheduler::tso`].
    pub async fn tso(&self, count: u32) -> Result<TimeStamp> {
        self.run_learned(|scheduler, now| scheduler.tso(now, count)).await
    }

    /// [`Scheduler::take_orders`]: waits until they may be seen.
    ///
    /// # Errors
    /// As `run`.
    pub async fn take_orders(&self) -> Result<Vec<Order>> {
        self.run(|scheduler, _| Ok(scheduler.take_orders())).await
    }

    /// Lets time pass ([`Replicated::tick`]). Whoever owns the process calls this every
    /// [`TSO_UPDATE_INTERVAL`](types::limits::TSO_UPDATE_INTERVAL), from a timer that it has anyway; it returns at
    /// once. Without it there is no placement, and some requests for timestamps wait for a sync. Returns what the scheduler
    /// has learned from its stores, for the owner to log.
    pub fn tick(&self) -> Option<Lesson> {
        let mut lesson = None;
        self.inner.shared.input(|member, now| {
            lesson = member.take_lesson();
            member.tick(now)
        });
        lesson
    }

    /// Is ready once the scheduler has stopped: with the failure, or `ShutDown`. Does not keep it alive.
    pub fn stopped(&self) -> impl Future<Output = Error> + Send + use<> {
        let shared = Arc::clone(&self.inner.shared);
        async move { shared.progress.stopped().await }
    }

    /// Takes no more requests, writes and syncs what was recorded, and returns when that is done and the thread is
    /// gone. Blocks. The folder stays locked until the last handle is dropped.
    ///
    /// # Errors
    /// The failure by which it had stopped before.
    pub fn shutdown(&self) -> Result<()> {
        self.inner.close();
        match self.inner.shared.progress.check() {
            Ok(()) | Err(Error::ShutDown) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

impl Inner {
    fn close(&self) {
        let shared = &self.shared;
        shared.inside.lock().unwrap_or_else(PoisonError::into_inner).closing = true;
        shared.work.notify_all();
        let mut log_writer = self.log_writer.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(thread) = log_writer.take()
            && thread.join().is_err()
        {
            shared.progress.stop(&Error::Panicked);
        }
        shared.progress.stop(&Error::ShutDown);
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.close();
    }
}

impl Shared {
    fn new(clock: Arc<dyn Clock>, past: Past, options: &Options, member_id: u64) -> Result<Shared> {
        let now = Now { monotonic: clock.monotonic(), wall_ms: clock.wall_ms() };
        let member = Replicated::new(past, options.settings(member_id), now)?;
        let (position, api_mode) = (member.committed(), member.state().api_mode());
        let shared = Shared {
            clock,
            carrier: Arc::clone(&options.carrier),
            inside: Mutex::new(Inside { member, closing: false }),
            work: Condvar::new(),
            progress: Progress::new(position),
            leadership: watch::Sender::default(),
            api_mode: watch::Sender::new(api_mode),
        };
        shared.let_go(shared.lock()?);
        Ok(shared)
    }

    fn now(&self) -> Now {
        Now { monotonic: self.clock.monotonic(), wall_ms: self.clock.wall_ms() }
    }

    /// Makes a call; returns its answer and what to wait for before anybody may see it.
    fn answer<T>(
        &self,
        call: impl FnOnce(&mut Replicated, Now) -> Result<(Result<T>, LogPosition)>,
    ) -> Result<(Result<T>, Wait)> {
        let (mut call, mut answer) = (Some(call), None);
        let wait = self.step(&mut |member, now| {
            let call = call.take().expect("a step is one call");
            let (found, after) = call(member, now)?;
            answer = Some(found);
            Ok(after)
        })?;
        Ok((answer.expect("a call that was made has an answer"), wait))
    }

    /// Makes a call that puts its answer somewhere, and returns what to wait for before anybody may see that. Compiled once:
    /// there are as many kinds of calls as requests.
    fn step(
        &self,
        call: &mut dyn FnMut(&mut Replicated, Now) -> Result<LogPosition>,
    ) -> Result<Wait> {
        let mut inside = self.lock()?;
        self.progress.check()?;
        if inside.closing {
            return Err(Error::ShutDown);
        }
        let called = call(&mut inside.member, self.now()).and_then(|after| {
            // The clock is read again: this process may have stood still meanwhile.
            match inside.member.may_answer(after, self.clock.monotonic()) {
                true => Ok(self.progress.wait_for(after)),
                false => Err(inside.member.not_leader()),
            }
        });
        // Also after a refusal: a change of members may have been prepared.
        self.let_go(inside);
        called
    }

    /// Gives the member something that nobody waits for. One that has stopped takes nothing.
    fn input(&self, input: impl FnOnce(&mut Replicated, Now) -> Result<()>) {
        let Ok(mut inside) = self.lock() else { return };
        if self.progress.check().is_err() || inside.closing {
            return;
        }
        match input(&mut inside.member, self.now()) {
            Ok(()) => self.let_go(inside),
            Err(error) => self.progress.stop(&error),
        }
    }

    /// Waits for a point of the log. Whoever leads gets there.
    fn wait_for(&self, position: LogPosition) -> Result<Wait> {
        let inside = self.lock()?;
        match inside.member.serves() {
            true => Ok(self.progress.wait_for(position)),
            false => Err(inside.member.not_leader()),
        }
    }

    /// Looks at what has come of an input, and lets others in.
    fn let_go(&self, mut inside: MutexGuard<'_, Inside>) {
        let member = &mut inside.member;
        let messages = member.take_messages();
        if !messages.is_empty() {
            (self.carrier)(messages);
        }
        if member.is_over() {
            // What they wait for may be committed or not. Under the mutex: nobody waits yet for what comes after.
            self.progress.fail(&member.not_leader());
        }
        let (serves, leader, members) =
            (member.serves(), member.leader(), member.state().members());
        // A member that has always been alone needs no list.
        let is_located = match members.is_empty() {
            true => serves,
            false => leader.is_some_and(|leader| members.contains_key(&leader)),
        };
        let leadership = Leadership { serves, leader, is_located };
        self.leadership.send_if_modified(|said| std::mem::replace(said, leadership) != leadership);
        let api_mode = member.state().api_mode();
        self.api_mode.send_if_modified(|known| std::mem::replace(known, api_mode) != api_mode);
        if member.has_task() || member.is_over() {
            self.work.notify_one();
        }
        let committed = member.committed();
        drop(inside);
        self.progress.advance(committed);
    }

    /// Fails for good once a call has panicked while it held the mutex: the state is in nobody knows which shape.
    fn lock(&self) -> Result<MutexGuard<'_, Inside>> {
        self.inside.lock().map_err(|_| {
            self.progress.stop(&Error::Panicked);
            Error::Panicked
        })
    }
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Scheduler(cluster {}, {}, member {})",
            self.cluster_id,
            *self.shared.api_mode.borrow(),
            self.member_id
        )
    }
}

/// What an earlier start left in its folder.
fn recover(fs: Arc<dyn Fs>, dir: &Path, log_bytes: u64) -> Result<(Past, Storage)> {
    past(dir, Storage::open(fs, dir, log_bytes)?)
}

/// The state and the log that were found in `dir`.
fn past(dir: &Path, found: Recovered) -> Result<(Past, Storage)> {
    let corrupt =
        |detail: &str| engine::Error::Corrupt { path: dir.to_owned(), detail: detail.to_owned() };
    let Recovered { storage, records, position, group, .. } = found;
    let scheduler = Scheduler::recover(records, position).map_err(corrupt)?;
    Ok((Past { scheduler, group }, storage))
}

/// Seconds since 1970 and 32 random bits, as PD has it: unique without asking anybody, and never 0.
fn draw_cluster_id(clock: &dyn Clock, rng: &mut Rng) -> ClusterId {
    let seconds = clock.wall().as_secs() & u64::from(u32::MAX);
    ClusterId((seconds << 32 | rng.range(0..=u64::from(u32::MAX))).max(1))
}

#[cfg(test)]
mod tests;
