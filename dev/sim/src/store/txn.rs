//! Transactions in the cluster simulation, from the client's state machines to the request path of
//! `storage`.
//!
//! The client and the request path are both production code, connected by the simulated network.
//! The simulator polls all `async` code (`tasks.rs`), and futures only wait for simulated events
//! (`port.rs`).
//!
//! | file | purpose |
//! |---|---|
//! | `port.rs`, `tasks.rs` | Run futures in virtual time. |
//! | `server.rs` | Translates client commands into [`storage::Storage`] calls on a store. |
//! | `admission.rs`, `lock_cleanup.rs` | Drive a store's admission control and its lock cleanup. |
//! | `client.rs` | Drives the state machines of `client::txn`, and may crash between any two steps. |
//! | `extension.rs` | Expresses flushes and shared locks, which `client::txn` does not send. |
//! | `session.rs` | Provides the API of one transaction and records its reads and writes. |
//! | `workload/` | Defines the workloads. |
//! | `jobs.rs` | Runs and checks long transactions, ingests, backups and flashbacks. |
//! | `feed.rs` | Runs and checks change feeds. |
//! | `gc.rs` | Advances the safe point and collects MVCC garbage. |
//! | `idle.rs` | Reports the stores' activity, and checks their persisted timestamp bounds. |
//! | `wrong_clocks.rs` | Sets a machine's and a client's clock wrong, and checks key expiry. |
//! | `history.rs` | Records every committed version. |
//! | `isolation.rs` | Checks atomicity and snapshot isolation. |
//! | `serializability.rs` | Checks the reads of serializable transactions. |
//! | `deadlines.rs` | Checks the deadlines that transactions read and write. |

mod admission;
mod client;
mod deadlines;
mod extension;
mod feed;
mod gc;
mod history;
mod idle;
mod isolation;
mod jobs;
mod lock_cleanup;
pub(super) mod port;
mod serializability;
mod server;
mod session;
pub(super) mod tasks;
mod workload;
mod wrong_clocks;

use std::{cell::RefCell, collections::BTreeSet, fmt, rc::Rc};

use ::client::{
    request::{RouteQuery, RouteReply},
    txn::{Command, TxnResponse},
};
use runtime::Rng;
use scheduler::Response;
use store_control::admission::{Caller, Work};
use txn::{KeyError, WaitFor, deadlock::Deadlocks};
use types::{Bytes, KeyMode, RequestContext, StoreId, TimeStamp};

pub(super) use self::{
    admission::{Admission, OverloadOptions, Ticket, client},
    feed::{FeedCall, FeedRecorder, FeedWorkload, serve_feed},
    gc::{GcOptions, record_seen, run_gc},
    history::SharedHistory,
    idle::{IdleMode, report_activity},
    jobs::JobMix,
    lock_cleanup::clean_up_locks,
    server::{PinKeyMode, StoreTimestamps, resolve, serve},
    wrong_clocks::WrongClocks,
};
use self::{
    client::{Client, SpawnQueue},
    extension::Extension,
    gc::Barriers,
    jobs::Job,
    port::{Port, ScheduledCallback, Sender},
    session::{Recorder, TxnOutcome},
    tasks::Tasks,
};
use super::{
    invariants::Pairs, machine::ProcessContext, options::Options, process::Event, world::World,
};
use crate::{
    checker::Verdict,
    counts::count,
    rng::{Seed, pick},
    switches,
    world::{MachineId, Time, network::exponential},
};

/// The channel through which futures request effects from the simulation.
pub(super) type TxnPort = Port<Effect>;

/// An effect that a future requests from the simulation.
#[derive(Debug)]
pub(super) enum Effect {
    /// Runs a callback at a later time.
    RunAt(ScheduledCallback),
    /// Fetches a timestamp from the scheduler.
    Timestamp(Sender<TimeStamp>),
    /// Fetches a timestamp for a store, unless it is cut off from all scheduler members.
    StoreTimestamp(StoreId, Sender<TimeStamp>),
    /// Advances the scheduler's safe point to at least the given timestamp, and responds with the
    /// resulting safe point.
    SafePoint(TimeStamp, Sender<TimeStamp>),
    /// Looks up a region or store in the scheduler.
    Lookup(RouteQuery, Sender<RouteReply>),
    /// Delivers a request to a store after the given delay.
    Send(Time, StoreId, Box<TxnCall>),
    /// Delivers the request of a change feed to a store.
    PollFeed(StoreId, Box<FeedCall>),
    /// Writes a line to the trace for the client with this number.
    Trace(usize, Box<dyn fmt::Debug + Send>),
    /// Adds an edge to the wait-for graph, and responds only if the edge creates a deadlock.
    AddWaitEdge(WaitFor, Sender<KeyError>),
    /// Removes an edge from the wait-for graph.
    RemoveWaitEdge(WaitFor),
    /// Records the timestamp that a store has just persisted, as (time of the request, timestamp).
    TimestampPersisted(StoreId, (Time, TimeStamp)),
    /// Records that a store has acknowledged the rollback of these keys.
    RolledBack(TimeStamp, Vec<Bytes>),
    /// Records that a store has read or committed at this timestamp.
    Served(StoreId, TimeStamp),
    /// Reports a store's activity to the scheduler, and responds whether the cluster is idle.
    ReportActivity { store: StoreId, has_clients: bool, reply: Sender<bool> },
    /// Crashes a client immediately.
    CrashClient(usize),
}

impl From<ScheduledCallback> for Effect {
    fn from(callback: ScheduledCallback) -> Effect {
        Effect::RunAt(callback)
    }
}

/// An in-flight transactional request.
pub(super) struct TxnCall {
    pub(super) context: RequestContext,
    pub(super) command: Command,
    pub(super) extension: Extension,
    /// The sender and its timeout, for admission control.
    pub(super) work: Work,
    pub(super) reply: Sender<Result<TxnResponse, CallError>>,
    /// Whether the store cancels the request if the client stops waiting for the response.
    pub(super) is_cancellable: bool,
}

impl fmt::Debug for TxnCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RequestContext { region_id, epoch, .. } = &self.context;
        write!(f, "region {region_id} {:?} {:?}", epoch.unwrap_or_default(), self.command)?;
        match self.extension {
            Extension::None => Ok(()),
            extension => write!(f, " as {extension:?}"),
        }
    }
}

/// The reason why a store did not execute a command.
#[derive(Debug)]
pub(super) enum CallError {
    /// The request never reached the store.
    Undelivered,
    /// The store returned an error.
    Store(storage::Error),
}

/// The transactional clients and their recorded results.
pub(super) struct Txns {
    options: Options,
    rng: Rng,
    keys: Rc<workload::Keys>,
    spawn_queue: SpawnQueue,
    recorder: Rc<RefCell<Recorder>>,
    /// The number of clients created so far.
    clients: usize,
    /// The number of the client that advances the safe point.
    gc_client: usize,
    barriers: Rc<Barriers>,
    outstanding_keys: Rc<RefCell<BTreeSet<Bytes>>>,
    feeds: Vec<Rc<feed::Progress>>,
    futures: Tasks,
    /// The machine that hosts the first region's leader, and that machine's wait-for graph.
    deadlock_detector: (Option<MachineId>, Deadlocks),
    is_stopped: bool,
}

impl Txns {
    pub(super) fn new(root: Seed, options: &Options) -> Txns {
        let mut rng = root.stream("transactions");
        let keys = workload::Keys::sample(&mut rng, options);
        Txns {
            options: options.clone(),
            recorder: Rc::new(RefCell::new(Recorder::new(keys.registers.len()))),
            keys: Rc::new(keys),
            rng,
            spawn_queue: SpawnQueue::default(),
            clients: 0,
            gc_client: 0,
            barriers: Rc::default(),
            outstanding_keys: Rc::default(),
            feeds: Vec::new(),
            futures: Tasks::default(),
            deadlock_detector: (None, Deadlocks::new()),
            is_stopped: false,
        }
    }

    /// Starts all clients, also after [`Txns::stop`].
    pub(super) fn start(&mut self, world: &mut World) {
        self.is_stopped = false;
        for _ in 0..self.options.txn_clients {
            self.spawn_client(world);
        }
        self.spawn_gc_client(world);

        for &kind in self.options.jobs.kinds() {
            // TiDB persists its jobs, so a crash only makes it repeat requests.
            let job = Job {
                client: Rc::new(self.client(world).without_crashes()),
                keys: Rc::clone(&self.keys),
                recorder: Rc::clone(&self.recorder),
                barriers: Rc::clone(&self.barriers),
                gc: self.options.gc,
            };
            self.futures.spawn(self.clients, Box::pin(job.repeat(kind)));
        }
        self.start_feeds(world);
    }

    /// Starts the client that advances the safe point, if GC is enabled.
    fn spawn_gc_client(&mut self, world: &mut World) {
        let Some(options) = self.options.gc else { return };
        let client = Rc::new(self.client(world));
        self.gc_client = self.clients;
        let body = Box::pin(gc::advance_safe_point(client, options, Rc::clone(&self.barriers)));
        self.futures.spawn(self.clients, body);
    }

    /// Starts the liveness check after faults have ended. For every key, a transaction must lock
    /// the key, read it and release the lock. A region may hold only keys of jobs, so each of
    /// those must accept a write too.
    pub(super) fn require_progress(&mut self, world: &mut World) {
        self.recorder.borrow_mut().jobs.is_closed = true;
        let job_keys = self.keys.of_jobs(self.options.jobs);
        let keys = match self.options.key_mode() {
            KeyMode::Txn => [self.keys.all(), job_keys.clone()].concat(),
            KeyMode::Raw => Vec::new(),
        };

        // Create a new set, so that tasks still running from an earlier check cannot affect this
        // check.
        self.outstanding_keys = Rc::new(RefCell::new(keys.iter().cloned().collect()));
        self.require_feed_progress(world);
        for key in keys {
            let is_job_key = job_keys.contains(&key);
            let client = Rc::new(self.client(world).without_crashes());
            let recorder = Rc::clone(&self.recorder);
            let outstanding_keys = Rc::clone(&self.outstanding_keys);
            let body = Box::pin(async move {
                if is_job_key {
                    workload::roll_back_until_success(&client, &key).await;
                } else {
                    workload::lock_until_success(&client, &key, &recorder).await;
                }
                outstanding_keys.borrow_mut().remove(&key);
            });
            self.futures.spawn(self.clients, body);
        }
    }

    /// Makes new clients wait `extra` longer for each request, including lock heartbeats.
    pub(super) fn extend_timeouts(&mut self, extra: Time) {
        self.options.txn_rpc_timeout += extra;
        self.options.txn_timeout += 4 * extra;
        self.options.extra_lock_ttl = std::time::Duration::from_micros(2 * extra);
    }

    /// Returns the keys for which the liveness check has not completed yet.
    pub(super) fn outstanding_keys(&self) -> Vec<Bytes> {
        if self.recorder.borrow().jobs.has_running_flashback() {
            return self.keys.all();
        }
        self.outstanding_keys.borrow().iter().cloned().collect()
    }

    fn client(&mut self, world: &World) -> Client {
        self.clients += 1;
        let port = world.harness.port.clone();
        let spawn_queue = Rc::clone(&self.spawn_queue);
        Client::new(self.clients, port, spawn_queue, self.rng.fork(), &self.options)
    }

    /// Starts a new workload client with an empty region cache.
    fn spawn_client(&mut self, world: &mut World) {
        let callers = [Caller::Tikv, Caller::FailFast, Caller::Native];
        let caller =
            self.options.overload.map_or(Caller::Native, |_| *pick(&mut self.rng, &callers));
        let client = Rc::new(self.client(world).with_caller(caller));
        let keys = Rc::clone(&self.keys);
        let recorder = Rc::clone(&self.recorder);
        let body = Box::pin(workload::run(client, keys, recorder, self.options.jobs));
        self.futures.spawn(self.clients, body);
    }

    /// Stops all clients, abandoning their in-flight transactions.
    pub(super) fn stop(&mut self) {
        self.is_stopped = true;
        for client in 1..=self.clients {
            self.futures.cancel(client);
        }
    }

    /// Polls futures and performs their effects until every future is waiting for an event.
    pub(super) fn run_until_idle(&mut self, world: &mut World) {
        world.harness.port.set_now(world.now());
        loop {
            let mut ran = self.futures.is_woken();
            self.futures.run();
            for machine in 0..world.harness.stores.len() {
                ran |= world.poll(machine);
            }

            for waker in switches::take_paused() {
                let delay = exponential(&mut self.rng, self.options.read_delay) + 1;
                world.run_after(delay, Box::new(|| waker.wake()));
            }
            for (owner, body) in self.spawn_queue.take() {
                self.futures.spawn(owner, body);
            }

            let effects = world.harness.port.take();
            if !ran && effects.is_empty() {
                return;
            }
            for effect in effects {
                self.perform(world, effect);
            }
        }
    }

    fn perform(&mut self, world: &mut World, effect: Effect) {
        match effect {
            Effect::RunAt(ScheduledCallback { at, callback: respond }) => {
                world.run_after(at.saturating_sub(world.now()), respond)
            }
            Effect::StoreTimestamp(store, reply) => {
                if let Some(machine) = world.harness.machine_of(store)
                    && !world.harness.schedulers().all(|to| world.network.is_blocked(machine, to))
                {
                    fetch_timestamp(world, reply, |_| {});
                }
            }
            Effect::Timestamp(reply) => fetch_timestamp(world, reply, idle::on_client),
            Effect::SafePoint(target, reply) => {
                let known = world.harness.safe_point;
                world.call_any_scheduler(Box::new(move |core, now| {
                    let Response { value, after } = core.update_gc_safe_point(now, target).ok()?;
                    let respond = move |context: &mut ProcessContext<'_>| {
                        context.harness.on_safe_point(value, known);
                        reply.send(value);
                    };
                    Some((after, Box::new(respond)))
                }));
            }
            Effect::Lookup(query, reply) => world.call_any_scheduler(Box::new(move |core, _| {
                let Response { value, after } = client::route(core, query)?;
                Some((after, Box::new(move |_: &mut ProcessContext<'_>| reply.send(Ok(value)))))
            })),
            Effect::Send(delay, store, call) => {
                if matches!(call.command, Command::Resolve { .. }) {
                    count("txn_locks_resolved");
                }
                match world.harness.machine_of(store) {
                    Some(machine) => world.schedule_input(delay, machine, Event::Txn(call).into()),
                    None => call.reply.send(Err(CallError::Undelivered)),
                }
            }
            Effect::PollFeed(store, call) => {
                if let Some(machine) = world.harness.machine_of(store) {
                    world.schedule_input(0, machine, Event::Feed(call).into());
                }
            }
            Effect::Trace(client, what) => {
                world.trace.line(world.now(), || format!("  client {client}: {what:?}"));
            }
            Effect::AddWaitEdge(edge, reply) => {
                // As in the server, the store that leads the first region holds the wait-for graph.
                // Each new leader starts with an empty graph.
                let leader = world.leader_of(&[]).map(|(machine, _)| machine);
                if leader != self.deadlock_detector.0 {
                    self.deadlock_detector = (leader, Deadlocks::new());
                }
                let cycle = leader
                    .and_then(|_| self.deadlock_detector.1.wait(edge.clone(), world.now() / 1_000));
                if let Some(cycle) = cycle {
                    count("txn_deadlocks");
                    reply.send(cycle.into_error(&edge));
                }
            }
            Effect::RemoveWaitEdge(edge) => self.deadlock_detector.1.remove_edge(&edge),
            Effect::TimestampPersisted(store, recorded) => {
                world.harness.persisted_timestamps.insert(store, recorded);
            }
            Effect::RolledBack(start_ts, keys) => {
                world.harness.history.lock().on_rollback_acknowledged(start_ts, keys)
            }
            Effect::Served(store, ts) => {
                if self.options.has_idle_periods {
                    world.check_served_ts(store, ts);
                }
            }
            Effect::ReportActivity { store, has_clients, reply } => {
                world.report_activity(store, has_clients, reply);
            }
            Effect::CrashClient(client) => {
                self.futures.cancel(client);
                if self.is_stopped {
                    return;
                }
                if client == self.gc_client {
                    self.spawn_gc_client(world);
                } else {
                    self.spawn_client(world);
                }
            }
        }
    }

    /// Returns the number of committed, aborted and indeterminate transactions.
    pub(super) fn counts(&self) -> [(&'static str, u64); 3] {
        let recorder = self.recorder.borrow();
        let count = |predicate: fn(&TxnOutcome) -> bool| {
            recorder.records.iter().filter(|record| predicate(&record.outcome)).count() as u64
        };
        [
            ("txns_committed", count(|end| matches!(end, TxnOutcome::Committed(_)))),
            ("txns_aborted", count(|end| *end == TxnOutcome::Aborted)),
            ("txns_unknown", count(|end| *end == TxnOutcome::Unknown)),
        ]
    }

    /// Checks all transactions against the final contents of the stores.
    pub(super) fn check(&mut self, world: &World, stored: &Pairs) -> Verdict {
        let safe_point = world.harness.safe_point;
        let recorder = &mut *self.recorder.borrow_mut();
        isolation::check_all(&world.harness.history, (stored, safe_point), recorder, &self.keys)
    }
}

/// Fetches and checks a timestamp. `on_issued` runs on the scheduler that has issued it.
fn fetch_timestamp(
    world: &mut World,
    reply: Sender<TimeStamp>,
    on_issued: fn(&mut ProcessContext<'_>),
) {
    if world.harness.is_rolled_back {
        return;
    }

    let known = world.harness.checker.latest_timestamp();
    world.call_any_scheduler(Box::new(move |core, now| {
        let Response { value, after } = core.tso(now, 1).ok()?;
        let respond = move |context: &mut ProcessContext<'_>| {
            context.line(|| format!("issues timestamp {value}"));
            let issued_at = (context.pid(), now.monotonic);
            context.harness.checker.on_timestamp(value, known, issued_at);
            on_issued(context);
            reply.send(value);
        };
        Some((after, Box::new(respond)))
    }));
}
