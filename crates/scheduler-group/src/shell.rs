//! The scheduler's shell: it holds the member's core behind a mutex and performs disk I/O on a
//! dedicated thread.
//!
//! A request holds the mutex only while it calls the core, never during I/O. The request's records
//! are added to the batch that the log writer will write next. If the response depends on
//! uncommitted records, the request waits for them after releasing the mutex.
//!
//! Any thread that feeds the core an input also processes the core's output when releasing the
//! mutex ([`Shared::flush_and_unlock`]). It sends Raft messages, wakes the log writer and releases
//! waiting responses.
//!
//! Invariant: records appear in the batch in the order of the calls that produced them, because a
//! call and the appending of its records happen under the same mutex.

mod create;
mod disk_timer;
mod log_writer;
mod open;
mod operator_log;
mod progress;

use std::{
    fmt,
    path::Path,
    sync::{
        Arc, Condvar, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use disk::data_dir::{DataDir, Owner};
use encryption::{Keyring, MasterKeys};
use runtime::{Clock, Fs, Rng, task};
use scheduler::{
    DispatchedStep, Error, Events, LogPosition, Member, Now, RecoveryOutcome, Response, Result,
    ScheduleConfig, Scheduler, etcd::Revision,
};
use tokio::sync::watch;
use types::health::network::Latency;
use types::{ApiMode, ClusterId, Histogram, TimeStamp, limits::SCHEDULER_LOG_BYTES, sync::Mutex};

use crate::{
    ApplySettings, PersistedState, Replicated, Settings,
    storage::{Recovered, Storage},
};
pub use create::{create, create_joining, exists};
use disk_timer::DiskTimer;
pub use open::read_state;
use open::{Opened, open_directory};
use operator_log::OperatorLog;
use progress::{Progress, Wait};

const CALLED_ONCE: &str = "the closure should be called only once";
const HAS_VALUE: &str = "a successful call should have stored its value";

/// A callback that sends Raft messages to other members. It is called with the scheduler's mutex
/// held, so it must not block. It may drop messages.
pub type Transport = Arc<dyn Fn(Vec<raft::Message>) + Send + Sync>;

/// Startup options for a scheduler.
#[derive(Clone)]
pub struct Options {
    /// The API mode to use when creating a new cluster.
    pub api_mode: ApiMode,
    /// Whether to accept an existing data directory whose API mode differs from `api_mode`.
    pub adopts_api_mode: bool,
    /// This member's identity. The ID is fixed at the first start. It must not be 0, because
    /// clients treat 0 as "no member".
    pub member: Member,
    /// The random number generator for the cluster ID at the first start, for election timeouts,
    /// and for scheduling tie-breaks.
    pub rng: Rng,
    /// The log size in bytes above which the log is compacted into a snapshot.
    pub log_bytes: u64,
    /// The scheduling configuration.
    pub schedule: ScheduleConfig,
    /// The function that overrides `schedule` with the persisted settings that were changed at
    /// runtime.
    pub apply_settings: ApplySettings,
    /// Whether to run ID and TSO recovery against the stores before allocating IDs or timestamps.
    pub recover_from_stores: bool,
    /// Sends Raft messages to the other members.
    pub transport: Transport,
    /// The keys that encrypt the data directory.
    pub master_keys: MasterKeys,
}

impl Options {
    /// The default ID of the first member.
    const MEMBER_ID: u64 = 1;

    /// Returns default options for a standalone scheduler that skips ID and TSO recovery.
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
            apply_settings: |_, _| {},
            recover_from_stores: false,
            transport: Arc::new(|_| {}),
            master_keys: MasterKeys::default(),
        }
    }

    fn settings(&self, member_id: u64) -> Settings {
        Settings {
            member: Member { id: member_id, ..self.member.clone() },
            schedule: self.schedule.clone(),
            apply_settings: self.apply_settings,
            recover_from_stores: self.recover_from_stores,
            rng: self.rng.clone(),
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Options({}, {:?})", self.api_mode, self.member)
    }
}

/// A member's view of the scheduler leadership, published to watchers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// Whether this member is the leader and is serving requests.
    pub is_serving: bool,
    /// The ID of the current leader, if known.
    pub leader: Option<u64>,
    /// Whether the leader's address is known. A new member learns the leader's ID before it learns
    /// the leader's address.
    pub has_leader_address: bool,
}

impl Leadership {
    fn of(member: &Replicated) -> Leadership {
        let is_serving = member.is_serving();
        let leader = member.leader();
        let members = member.state().members();
        // A member that has always been standalone has no member list.
        let has_leader_address = if members.is_empty() {
            is_serving
        } else {
            leader.is_some_and(|leader| members.contains_key(&leader))
        };
        Leadership { is_serving, leader, has_leader_address }
    }
}

/// A cloneable handle to a running scheduler member. The member shuts down when the last handle is
/// dropped.
#[derive(Clone, Debug)]
pub struct SchedulerHandle {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Arc<Shared>,
    cluster_id: ClusterId,
    member_id: u64,
    master_key: Option<String>,
    log_writer: Mutex<Option<JoinHandle<()>>>,
}

/// The member's data directory. The log writer owns it, and unlocks it when it exits.
struct Directory {
    fs: Arc<dyn Fs>,
    data_dir: DataDir,
}

impl Directory {
    /// Updates the API mode in `FORMAT` after a snapshot with `api_mode` has become durable. The
    /// mode only ever changes from v1 to another mode, never back. A member that joined after the
    /// mode was chosen may still receive an older snapshot that says v1.
    fn update_api_mode(&mut self, api_mode: ApiMode) -> disk::Result<()> {
        if self.data_dir.identity().api_mode == ApiMode::V1 && api_mode != ApiMode::V1 {
            self.data_dir.set_api_mode(&*self.fs, api_mode)
        } else {
            Ok(())
        }
    }
}

/// State shared between requests and the log writer.
struct Shared {
    clock: Arc<dyn Clock>,
    transport: Transport,
    /// This is deliberately the standard mutex. A panic may leave the state half updated, so the
    /// poisoned mutex stops the scheduler before that state is served or persisted.
    locked_state: std::sync::Mutex<LockedState>,
    /// Wakes the log writer when there is work to do or the scheduler is shutting down.
    work: Condvar,
    progress: Progress,
    disk_timer: Mutex<DiskTimer>,
    is_disk_full: AtomicBool,
    operator_log: Mutex<OperatorLog>,
    leadership: watch::Sender<Leadership>,
    api_mode: watch::Sender<ApiMode>,
    etcd_revision: watch::Sender<Revision>,
}

struct LockedState {
    member: Replicated,
    /// Whether shutdown has started. New requests are then rejected.
    closing: bool,
    /// How long each call held the mutex, in microseconds.
    hold_times: Histogram<24>,
}

/// The result of a request, without its value. An error waits for the log too, because it may
/// reveal uncommitted state.
struct Pending {
    wait: Wait,
    result: Result<()>,
}

impl Pending {
    async fn wait(self) -> Result<()> {
        self.wait.wait().await?;
        self.result
    }
}

impl SchedulerHandle {
    /// Opens the scheduler in `dir`, creating a new cluster if the directory is empty. A standalone
    /// scheduler is already serving when this returns.
    ///
    /// # Errors
    /// Returns `Storage` if the directory is locked, does not belong to a scheduler, has a newer
    /// format or is corrupt, or if an I/O operation fails.
    pub fn open(
        fs: Arc<dyn Fs>,
        clock: Arc<dyn Clock>,
        dir: &Path,
        mut options: Options,
    ) -> Result<SchedulerHandle> {
        let Opened { data_dir, persisted, storage } =
            open_directory(Arc::clone(&fs), &*clock, dir, &mut options)?;
        let member_id = match data_dir.identity().owner {
            Owner::Scheduler { id } => id,
            Owner::Store { .. } => options.member.id,
        };

        let shared = Arc::new(Shared::new(clock, persisted, &options, member_id)?);

        let cluster_id = data_dir.identity().cluster_id;
        let mut directory = Directory { fs, data_dir };
        let writer_shared = Arc::clone(&shared);
        let log_writer = task::spawn("scheduler-log", move || {
            log_writer::run(&writer_shared, storage, &mut directory)
        });
        let log_writer = log_writer.map_err(|error| disk::Error::Io {
            operation: "thread spawn",
            path: dir.to_owned(),
            source: Arc::new(error),
        })?;

        let log_writer = Mutex::new(Some(log_writer));
        let master_key = options.master_keys.newest_fingerprint();
        let inner = Inner { shared, cluster_id, member_id, master_key, log_writer };
        Ok(SchedulerHandle { inner: Arc::new(inner) })
    }

    /// Returns the cluster ID. It never changes and is never 0.
    pub fn cluster_id(&self) -> ClusterId {
        self.inner.cluster_id
    }

    /// Returns the cluster's API mode as known to this member. It never changes after bootstrap.
    pub fn api_mode(&self) -> ApiMode {
        *self.inner.shared.api_mode.borrow()
    }

    /// Subscribes to changes of the API mode. The mode can change when the first store chooses it
    /// ([`Scheduler::choose_api_mode`]).
    pub fn subscribe_api_mode(&self) -> watch::Receiver<ApiMode> {
        self.inner.shared.api_mode.subscribe()
    }

    /// Subscribes to the newest revision of the etcd API. The revision may not be committed, so it
    /// only tells a watcher when to call [`Scheduler::etcd_changes`].
    pub fn subscribe_etcd_revision(&self) -> watch::Receiver<Revision> {
        self.inner.shared.etcd_revision.subscribe()
    }

    /// Returns this member's ID. It never changes.
    pub fn member_id(&self) -> u64 {
        self.inner.member_id
    }

    /// Returns whether this member's data directory is encrypted. All its files then have the newest
    /// key.
    pub fn is_encrypted(&self) -> bool {
        self.inner.master_key.is_some()
    }

    /// Returns the fingerprint of the master key that this member's data directory needs.
    pub fn master_key(&self) -> Option<String> {
        self.inner.master_key.clone()
    }

    /// Returns how long a write to this member's disk takes, if the disk is slow or hung.
    pub fn disk_delay(&self) -> Option<Duration> {
        let shared = &self.inner.shared;
        shared.disk_timer.lock().delay(shared.clock.monotonic())
    }

    /// Returns whether this member writes to its reserve, or waits for disk space.
    pub fn is_disk_full(&self) -> bool {
        self.inner.shared.is_disk_full.load(Ordering::Relaxed)
    }

    /// Subscribes to this member's view of the leadership.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.shared.leadership.subscribe()
    }

    /// Checks that this member is the serving leader.
    ///
    /// # Errors
    /// Returns `NotLeader` if this member is not the serving leader, and `Panicked` if an earlier
    /// request panicked.
    pub fn check_leader(&self) -> Result<()> {
        self.inspect(|member| if member.is_serving() { Ok(()) } else { Err(member.not_leader()) })?
    }

    /// Returns a future that resolves to `NotLeader` once this member is not the serving leader.
    /// The future does not keep the scheduler alive.
    pub fn deposed(&self) -> impl Future<Output = Error> + Send + use<> {
        let mut leadership = self.leadership();
        async move {
            let changed = leadership.wait_for(|leadership| !leadership.is_serving).await;
            Error::NotLeader { leader: changed.ok().and_then(|leadership| leadership.leader) }
        }
    }

    /// Reads this member's local state without confirming leadership. The state may be stale.
    ///
    /// # Errors
    /// Returns `Panicked` if an earlier request panicked.
    pub fn inspect<T>(&self, inspect: impl FnOnce(&Replicated) -> T) -> Result<T> {
        let shared = &self.inner.shared;
        Ok(shared.timed(&mut *shared.lock()?, |member, _| inspect(member)))
    }

    /// Returns how long calls have held the scheduler's lock, in microseconds.
    pub fn lock_hold_times(&self) -> Option<Histogram<24>> {
        Some(self.inner.shared.lock().ok()?.hold_times)
    }

    /// Handles a Raft message from another member.
    pub fn receive(&self, message: raft::Message) {
        self.inner.shared.input(|member, now| member.step(message, now));
    }

    /// Starts a leader transfer without waiting for it to complete (see
    /// [`Replicated::transfer_leader`]).
    ///
    /// # Errors
    /// Returns the same errors as [`Replicated::transfer_leader`], and `ShutDown` if the scheduler
    /// has stopped.
    pub fn transfer_leader(&self, to: Option<u64>) -> Result<()> {
        let mut result = Err(Error::ShutDown);
        self.inner.shared.input(|member, now| {
            result = member.transfer_leader(now, to);
            Ok(())
        });
        result
    }

    /// Records the new address that member `member_id` has reported. Does nothing unless this
    /// member is the leader and `member_id` is in the group.
    pub fn update_member_address(&self, member_id: u64, address: &str) {
        self.inner.shared.input(|member, _| {
            let known = member.state().members().get(&member_id).cloned();
            if let Some(known) = known.filter(|known| known.address != address)
                && member.is_serving()
            {
                let _ = member.put_member(Member { address: address.to_owned(), ..known })?;
            }
            Ok(())
        });
    }

    /// Records another node's wall clock (see [`Scheduler::report_clock`]).
    pub fn report_clock(&self, source: scheduler::ClockSource, clock_ms: u64) {
        self.inner.shared.input(|member, now| {
            member.report_clock(now, source, clock_ms);
            Ok(())
        });
    }

    /// Records a round trip to another member (see [`Replicated::report_round_trip`]).
    pub fn report_round_trip(&self, id: u64, round_trip: Duration, latency: Option<Latency>) {
        self.inner.shared.input(|member, now| {
            member.report_round_trip(now, id, round_trip, latency);
            Ok(())
        });
    }

    /// Records the state of another member's disk (see [`Replicated::report_disk_health`]).
    pub fn report_disk_health(&self, id: u64, is_healthy: bool) {
        self.inner.shared.input(|member, now| {
            member.report_disk_health(now, id, is_healthy);
            Ok(())
        });
    }

    /// Returns this member's round-trip time to its nearest peers, if it is known.
    pub fn network_latency(&self) -> Option<Latency> {
        self.inspect(|member| member.network_latency(self.inner.shared.now())).ok()?
    }

    /// Reports that a message to the given member could not be sent.
    pub fn unreachable(&self, member_id: u64) {
        self.inner.shared.input(|member, now| member.unreachable(member_id, now));
    }

    /// Reports whether a snapshot was delivered to the given member.
    pub fn report_snapshot(&self, member_id: u64, has_arrived: bool) {
        self.inner.shared.input(|member, now| member.report_snapshot(member_id, has_arrived, now));
    }

    /// Runs a request against the [`Scheduler`] and returns the response once it is safe to send.
    ///
    /// `call` runs when the future is first polled. Most responses depend only on durable records,
    /// and the future then completes immediately. Dropping the future after the first poll does not
    /// undo the call.
    ///
    /// # Errors
    /// Returns any error from the call. Returns `NotLeader` if this member is not the leader or is
    /// deposed while the response is waiting, and `Busy` if too many writes are waiting for the
    /// disk. Returns `Poisoned`, `Panicked` or `ShutDown` once the scheduler has stopped.
    pub async fn run<T>(
        &self,
        call: impl FnOnce(&mut Scheduler, Now) -> Result<Response<T>>,
    ) -> Result<T> {
        self.submit(call).await
    }

    /// Like [`run`](SchedulerHandle::run), but makes the call immediately, so that requests are
    /// applied in submission order. The returned future waits until the response is safe to send.
    /// Pipelined requests can thus share one fsync.
    ///
    /// # Errors
    /// The future returns the same errors as `run`.
    pub fn submit<T, F>(&self, call: F) -> impl Future<Output = Result<T>> + use<T, F>
    where
        F: FnOnce(&mut Scheduler, Now) -> Result<Response<T>>,
    {
        let (pending, value) = self.inner.shared.request(call);
        async move {
            pending.wait().await?;
            Ok(value.expect(HAS_VALUE))
        }
    }

    /// A blocking version of [`run`](SchedulerHandle::run). Must not be called from an async task.
    ///
    /// # Errors
    /// Returns the same errors as `run`.
    pub fn run_blocking<T>(
        &self,
        call: impl FnOnce(&mut Scheduler, Now) -> Result<Response<T>>,
    ) -> Result<T> {
        let (pending, value) = self.inner.shared.request(call);
        pending.wait.wait_blocking()?;
        pending.result?;
        Ok(value.expect(HAS_VALUE))
    }

    /// Runs a membership change against [`Replicated`] and waits until it is committed.
    ///
    /// # Errors
    /// Returns the same errors as `run`.
    pub async fn change_membership<T>(
        &self,
        call: impl FnOnce(&mut Replicated, Now) -> Result<Response<T>>,
    ) -> Result<T> {
        let mut call = Some(call);
        let mut value = None;
        let wait = self.inner.shared.execute(&mut |member, now| {
            let response = call.take().expect(CALLED_ONCE)(member, now)?;
            value = Some(response.value);
            Ok(response.after)
        })?;
        wait.wait().await?;
        Ok(value.expect(HAS_VALUE))
    }

    /// Like [`run`](SchedulerHandle::run), for calls that allocate IDs or timestamps. If ID and TSO
    /// recovery is in progress ([`Scheduler::start_id_tso_recovery`]), waits for it to finish and
    /// then retries the call.
    ///
    /// # Errors
    /// Returns the same errors as `run`, except `Recovering`.
    pub async fn run_after_recovery<T>(
        &self,
        mut call: impl FnMut(&mut Scheduler, Now) -> Result<Response<T>>,
    ) -> Result<T> {
        loop {
            match self.run(&mut call).await {
                Err(Error::Recovering { retry_after }) => {
                    self.inner.shared.wait_for(retry_after)?.wait().await?;
                }
                response => return response,
            }
        }
    }

    /// Allocates `count` timestamps and returns the last one (see [`Scheduler::tso`]).
    ///
    /// # Errors
    /// Returns the same errors as `run_after_recovery` and [`Scheduler::tso`].
    pub async fn tso(&self, count: u32) -> Result<TimeStamp> {
        self.run_after_recovery(|scheduler, now| scheduler.tso(now, count)).await
    }

    /// Takes the queued operator steps (see [`Scheduler::take_dispatched_steps`]). Waits until the
    /// log records that the steps depend on are durable.
    ///
    /// # Errors
    /// Returns the same errors as `run`.
    pub async fn take_dispatched_steps(&self) -> Result<Vec<DispatchedStep>> {
        self.run(|scheduler, _| Ok(scheduler.take_dispatched_steps())).await
    }

    /// Runs periodic work without waiting for I/O (see [`Replicated::tick`]). The caller must call
    /// this every [`TSO_UPDATE_INTERVAL`](types::limits::TSO_UPDATE_INTERVAL). Without ticks there
    /// is no scheduling, and some TSO requests have to wait for an fsync.
    ///
    /// Logs the operators that have started or ended since the previous tick. Returns any new
    /// outcome of ID and TSO recovery, for the caller to log.
    pub fn tick(&self) -> Option<RecoveryOutcome> {
        let shared = &self.inner.shared;
        let mut outcome = None;
        let mut unlogged = Events::default();
        let mut has_lost_lease = false;
        shared.input(|member, now| {
            outcome = member.take_recovery_outcome();
            let result = member.tick(now);
            has_lost_lease = member.take_lease_warning(now.monotonic);
            unlogged = member.take_unlogged_events();
            result
        });

        // The core's mutex is released, so requests do not wait for the log output.
        shared.operator_log.lock().write(unlogged, shared.clock.monotonic());
        if has_lost_lease {
            tracing::warn!(
                remedy = "check the CPU load of the scheduler members and the network between them",
                "scheduler leader lease has lapsed, so requests wait for a quorum"
            );
        }
        outcome
    }

    /// Makes this member record events whenever it is the leader. The caller must then call
    /// [`take_events`](SchedulerHandle::take_events) about once per second.
    pub fn record_events(&self) {
        self.inner.shared.input(|member, _| {
            member.record_events();
            Ok(())
        });
    }

    /// Takes the events that were recorded since the previous call. They may not be durable yet.
    pub fn take_events(&self) -> Events {
        let mut events = Events::default();
        self.inner.shared.input(|member, _| {
            events = member.take_events();
            Ok(())
        });
        events
    }

    /// Returns a future that resolves once the scheduler has stopped. Its output is the fatal
    /// error, or `ShutDown` after a clean shutdown. The future does not keep the scheduler alive.
    pub fn stopped(&self) -> impl Future<Output = Error> + Send + use<> {
        let shared = Arc::clone(&self.inner.shared);
        async move { shared.progress.stopped().await }
    }

    /// Stops accepting requests, writes and fsyncs all pending records, and blocks until the log
    /// writer has exited. The data directory is then unlocked, even if other handles still exist.
    ///
    /// # Errors
    /// Returns the fatal error if the scheduler had already failed.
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
        shared.locked_state.lock().unwrap_or_else(PoisonError::into_inner).closing = true;
        shared.work.notify_all();

        let mut log_writer = self.log_writer.lock();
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
    fn new(
        clock: Arc<dyn Clock>,
        persisted: PersistedState,
        options: &Options,
        member_id: u64,
    ) -> Result<Shared> {
        let now = Now { monotonic: clock.monotonic(), wall_ms: clock.wall_ms() };
        let mut member = Replicated::new(persisted, options.settings(member_id), now)?;
        member.enable_operator_log();
        let position = member.committed();
        let api_mode = member.state().api_mode();

        let shared = Shared {
            clock,
            transport: Arc::clone(&options.transport),
            locked_state: std::sync::Mutex::new(LockedState {
                member,
                closing: false,
                hold_times: Histogram::default(),
            }),
            work: Condvar::new(),
            progress: Progress::new(position),
            disk_timer: Mutex::default(),
            is_disk_full: AtomicBool::new(false),
            operator_log: Mutex::default(),
            leadership: watch::Sender::default(),
            api_mode: watch::Sender::new(api_mode),
            etcd_revision: watch::Sender::default(),
        };
        shared.flush_and_unlock(shared.lock()?);
        Ok(shared)
    }

    fn now(&self) -> Now {
        Now { monotonic: self.clock.monotonic(), wall_ms: self.clock.wall_ms() }
    }

    /// Calls the core, and records how long the call took.
    fn timed<T>(&self, state: &mut LockedState, call: impl FnOnce(&mut Replicated, Now) -> T) -> T {
        let now = self.now();
        let result = call(&mut state.member, now);
        let elapsed = self.clock.monotonic().saturating_sub(now.monotonic);
        state.hold_times.add(u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX));
        result
    }

    /// Runs a request on the scheduler. The value is set if `call` succeeds, and must not be sent
    /// before the `Pending` has succeeded.
    ///
    /// This function is compiled once per request type, so it only sets the value aside.
    fn request<T>(
        &self,
        call: impl FnOnce(&mut Scheduler, Now) -> Result<Response<T>>,
    ) -> (Pending, Option<T>) {
        let mut call = Some(call);
        let mut value = None;
        let pending = self.request_dyn(&mut |scheduler, now| {
            let response = call.take().expect(CALLED_ONCE)(scheduler, now)?;
            value = Some(response.value);
            Ok(Response { value: (), after: response.after })
        });
        (pending, value)
    }

    fn request_dyn(
        &self,
        call: &mut dyn FnMut(&mut Scheduler, Now) -> Result<Response<()>>,
    ) -> Pending {
        let mut result = Ok(());
        let executed = self.execute(&mut |member, now| {
            let (handled, after) = member.handle_request(now, &mut *call)?;
            result = handled;
            Ok(after)
        });
        match executed {
            Ok(wait) => Pending { wait, result },
            Err(error) => Pending { wait: Wait::Ready, result: Err(error) },
        }
    }

    /// Runs `call` on the core, and returns a `Wait` for the log position that `call` returns.
    fn execute(
        &self,
        call: &mut dyn FnMut(&mut Replicated, Now) -> Result<LogPosition>,
    ) -> Result<Wait> {
        let mut locked_state = self.lock()?;
        self.progress.check()?;
        if locked_state.closing {
            return Err(Error::ShutDown);
        }

        let result = self.timed(&mut locked_state, call).and_then(|after| {
            // Read the clock again for the lease check, since the process may have been paused
            // during the call.
            if locked_state.member.may_respond(after, self.clock.monotonic()) {
                Ok(self.progress.wait_for(after))
            } else {
                Err(locked_state.member.not_leader())
            }
        });

        // Flush even on error. A rejected membership change may have queued preparatory work, such
        // as converting the log to the group format.
        self.flush_and_unlock(locked_state);
        result
    }

    /// Feeds the core an input that has no response. Any error stops the scheduler. Does nothing if
    /// the scheduler has already stopped.
    fn input(&self, input: impl FnOnce(&mut Replicated, Now) -> Result<()>) {
        // If locking fails, `lock` has already stopped the scheduler with the cause.
        let Ok(mut locked_state) = self.lock() else { return };
        if self.progress.check().is_err() || locked_state.closing {
            return;
        }
        match self.timed(&mut locked_state, input) {
            Ok(()) => self.flush_and_unlock(locked_state),
            Err(error) => self.progress.stop(&error),
        }
    }

    /// Returns a `Wait` that completes once the log is committed up to `position`. Returns
    /// `NotLeader` if this member is not serving.
    fn wait_for(&self, position: LogPosition) -> Result<Wait> {
        let locked_state = self.lock()?;
        if locked_state.member.is_serving() {
            Ok(self.progress.wait_for(position))
        } else {
            Err(locked_state.member.not_leader())
        }
    }

    /// Processes the core's output after an input, releases the mutex, and wakes the requests whose
    /// records have committed.
    fn flush_and_unlock(&self, mut locked_state: MutexGuard<'_, LockedState>) {
        let member = &mut locked_state.member;
        let messages = member.take_messages();
        if !messages.is_empty() {
            (self.transport)(messages);
        }

        if member.needs_reload() {
            // The waiting requests may or may not commit, so fail them all. This must happen under
            // the mutex, so that it cannot fail a request that starts waiting after the reload.
            self.progress.fail(&member.not_leader());
        }

        publish(&self.leadership, Leadership::of(member));
        publish(&self.api_mode, member.state().api_mode());
        publish(&self.etcd_revision, member.state().etcd_revision());

        if member.has_task() || member.needs_reload() {
            self.work.notify_one();
        }
        let committed = member.committed();
        drop(locked_state);
        self.progress.advance(committed);
    }

    /// Locks the core. If a call has panicked while holding the mutex, the state may be
    /// inconsistent. In that case this stops the scheduler and returns `Panicked`.
    fn lock(&self) -> Result<MutexGuard<'_, LockedState>> {
        self.locked_state.lock().map_err(|_| {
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

/// Opens the log in `dir` and recovers the persisted state.
fn recover(
    fs: Arc<dyn Fs>,
    dir: &Path,
    log_bytes: u64,
    keyring: &Keyring,
) -> Result<(PersistedState, Storage)> {
    rebuild_state(dir, Storage::open_with_keys(fs, dir, log_bytes, keyring.clone())?)
}

/// Rebuilds the scheduler state from the records recovered from `dir`.
fn rebuild_state(dir: &Path, recovered: Recovered) -> Result<(PersistedState, Storage)> {
    let corrupt = |detail: String| disk::Error::Corrupt { path: dir.to_owned(), detail };
    let Recovered { storage, records, position, group, .. } = recovered;
    let scheduler = Scheduler::recover(records, position).map_err(corrupt)?;
    Ok((PersistedState { scheduler, group }, storage))
}

/// Sets a watched value. The watchers wake up only if the value has changed.
fn publish<T: Copy + PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|published| std::mem::replace(published, value) != value);
}

#[cfg(test)]
mod tests;
