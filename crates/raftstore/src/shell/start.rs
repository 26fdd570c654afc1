//! Starts and stops a store's threads.

use std::{fmt, io, sync::Arc, thread::JoinHandle, time::Duration};

use engine::Engine;
use raft::ReadMode;
use raft_log::{RaftLog, RaftLogWriter};
use runtime::{Clock, LogLimiter};

use super::{
    Commits, Events, StoreHandle, Transport, Views, Waiter,
    apply::ApplyWorker,
    busy::BusyMeter,
    inbox::{Capacity, Inbox},
    jobs::{JobContext, JobQueues, JobReceivers, KeyEncodingFn},
    log::LogWriter,
    poll::{Poll, PollState},
    traffic::Monitor,
};
use crate::{
    StoreConfig,
    apply::{Applier, StateMachine},
    error::{Error, Result},
    snapshot::Snapshots,
    store::{DiskSpace, Store},
};

/// The maximum clock rate difference between two stores, in percent.
const DRIFT_PERCENT: u32 = 5;

/// Returns the current free disk space level.
pub type DiskSpaceFn = Arc<dyn Fn() -> DiskSpace + Send + Sync>;

/// A store whose threads have not started.
type Opened<A, M, W> = (StoreHandle<A, W>, Poll<M, W>, JobReceivers, JobContext);

/// The options for starting a store.
#[derive(Clone)]
pub struct Options {
    /// The store's configuration. Its read mode is overridden to use leases.
    pub config: StoreConfig,
    /// The tick interval. All stores of a cluster must use the same one, [`crate::TICK`].
    pub tick: Duration,
    /// Returns the key encoding, which determines the valid split keys.
    pub key_encoding: KeyEncodingFn,
    /// Returns the free disk space level. The store polls the level on every tick, and leaders
    /// reject writes that require a higher level.
    pub disk_space: DiskSpaceFn,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options").field("tick", &self.tick).finish_non_exhaustive()
    }
}

/// The components that a store needs to run.
#[derive(Debug)]
pub struct Parts<M> {
    /// The storage engine.
    pub engine: Arc<dyn Engine>,
    /// The Raft log shared by all regions.
    pub log: RaftLog,
    /// The writer that fsyncs and maintains `log`.
    pub log_writer: RaftLogWriter,
    /// The snapshot directory.
    pub snapshots: Snapshots,
    /// The state machine that applies write commands.
    pub machine: M,
    /// The transport for messages to other stores.
    pub transport: Arc<dyn Transport>,
    /// The receiver of store events.
    pub events: Arc<dyn Events>,
    /// The transaction layer, which checks the timestamps of follower reads.
    pub commits: Arc<dyn Commits>,
    /// The clock for ticks and leases.
    pub clock: Arc<dyn Clock>,
    /// The random number generator for election timeouts.
    pub rng: runtime::Rng,
}

/// A running store and its threads. Call [`stop`](StoreShell::stop) to shut it down.
pub struct StoreShell<A, W> {
    handle: StoreHandle<A, W>,
    threads: Vec<JoinHandle<()>>,
}

impl<A, W> fmt::Debug for StoreShell<A, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreShell").field("handle", &self.handle).finish_non_exhaustive()
    }
}

impl<A: fmt::Debug + Send + 'static, W: Waiter<A>> StoreShell<A, W> {
    /// Opens the store from its persisted state and starts its threads.
    ///
    /// # Errors
    /// Returns an error if the persisted state is inconsistent or a thread cannot be spawned.
    pub fn start<M>(options: Options, parts: Parts<M>) -> Result<StoreShell<A, W>>
    where
        M: StateMachine<Response = A> + 'static,
    {
        let (handle, poll, queues, context) = Self::open(options, parts)?;
        let threads = Self::spawn_threads(&handle, poll, queues, &context)?;
        Ok(StoreShell { handle, threads })
    }

    /// Like [`StoreShell::start`], but the caller runs the threads' loops through the returned function.
    #[cfg(feature = "manual-driver")]
    pub fn stepped<M>(options: Options, parts: Parts<M>) -> Result<(Self, super::StepFn)>
    where
        M: StateMachine<Response = A> + 'static,
    {
        let (handle, mut poll, queues, mut context) = Self::open(options, parts)?;
        poll.cpu_times = || None;

        let mut incoming = Default::default();
        let step = move || {
            poll.inbox.take(&mut incoming, Duration::ZERO, 1);
            poll.iterate(&mut incoming)?;
            poll.log.step(&poll.inbox)?;
            poll.apply.step(&poll.inbox)?;
            for job in queues.iter().flat_map(|(_, queue)| queue.try_iter()) {
                context.run_job(job, &poll.inbox)?;
            }
            Ok(())
        };
        Ok((StoreShell { handle, threads: Vec::new() }, Box::new(step)))
    }

    fn open<M>(options: Options, parts: Parts<M>) -> Result<Opened<A, M, W>>
    where
        M: StateMachine<Response = A> + 'static,
    {
        let Options { mut config, tick, key_encoding, disk_space } = options;
        let Parts {
            engine,
            log,
            log_writer,
            snapshots,
            machine,
            transport,
            events,
            commits,
            clock,
            rng,
        } = parts;

        // A lease must expire before a follower's election timeout, even if their clocks drift.
        let ticks = config.core.election_ticks - 1;
        config.core.read_mode = ReadMode::Lease { ticks, drift_percent: DRIFT_PERCENT };
        let tick_min = tick * (100 - DRIFT_PERCENT) / 100;

        let group_commit_delay_max = config.group_commit_delay_max;
        let capacity = Capacity::from_config(&config);
        let store = Store::open(config, Arc::clone(&engine), log.clone(), &snapshots, rng)?;
        let applier = Applier::new(Arc::clone(&engine), machine);

        let inbox = Arc::new(Inbox::new(capacity));
        let views = Arc::new(Views::new(Arc::clone(&clock), tick_min));
        let log = Arc::new(LogWriter::new(log, log_writer, Arc::clone(&clock)));
        let (jobs, queues) = JobQueues::new();
        let apply = Arc::new(ApplyWorker::new(
            applier,
            snapshots.clone(),
            jobs.clone(),
            Arc::clone(&clock),
        ));
        let now = clock.monotonic();

        let busy = BusyMeter::default();
        let handle = StoreHandle {
            busy_percent: Arc::clone(&busy.percent),
            inbox: Arc::clone(&inbox),
            views: Arc::clone(&views),
            syncs: log.syncs(),
            applies: apply.durations(),
        };
        let traffic = Monitor::new(
            Arc::clone(&views),
            Arc::clone(&clock),
            Arc::clone(&key_encoding),
            store.load_limits(),
        );
        let mut poll = Poll {
            store,
            traffic,
            busy,
            inbox,
            views,
            log,
            apply,
            jobs,
            transport,
            events,
            commits,
            snapshots: snapshots.clone(),
            clock,
            disk_space,
            cpu_times: runtime::task::cpu_times,
            outputs: Vec::new(),
            state: PollState::new(now, tick, group_commit_delay_max),
        };

        // Perform the initial outputs before spawning any thread, so that a failed startup leaves
        // no thread holding the store's files open.
        poll.start()?;

        let events = Arc::clone(&poll.events);
        let clock = Arc::clone(&poll.clock);
        let log_limiter = LogLimiter::default();
        let log = poll.store.cx.log.clone();
        let context = JobContext {
            engine,
            log,
            snapshots,
            key_encoding,
            record_kind: M::record_kind,
            events,
            clock,
            log_limiter,
        };
        Ok((handle, poll, queues, context))
    }

    /// Spawns a thread for each job queue, and then the log, apply and poll threads.
    fn spawn_threads<M>(
        handle: &StoreHandle<A, W>,
        poll: Poll<M, W>,
        queues: JobReceivers,
        context: &JobContext,
    ) -> Result<Vec<JoinHandle<()>>>
    where
        M: StateMachine<Response = A> + 'static,
    {
        let log = Arc::clone(&poll.log);
        let apply = Arc::clone(&poll.apply);
        let mut threads = Vec::new();
        let mut spawn = |name: &str, body: Box<dyn FnOnce() + Send>| {
            let thread = runtime::task::spawn(name, guarded(handle, body)).map_err(|error| {
                // The poll thread will not run, so it cannot stop these threads.
                log.stop();
                apply.stop();
                spawn_error(name, error)
            })?;
            threads.push(thread);
            Ok::<(), Error>(())
        };

        for (name, queue) in queues {
            let context = context.clone();
            let inbox = Arc::clone(&handle.inbox);
            spawn(name, Box::new(move || context.run(&queue, &inbox)))?;
        }

        let inbox = Arc::clone(&handle.inbox);
        let writer = Arc::clone(&log);
        spawn("raft-log", Box::new(move || writer.run(&inbox)))?;

        let inbox = Arc::clone(&handle.inbox);
        let worker = Arc::clone(&apply);
        spawn("raft-apply", Box::new(move || worker.run(&inbox)))?;

        spawn("raft-poll", Box::new(move || poll.run()))?;
        Ok(threads)
    }

    /// Returns the handle for submitting requests.
    pub fn handle(&self) -> &StoreHandle<A, W> {
        &self.handle
    }

    /// Closes the inbox, responds to all pending requests, and blocks until the threads have
    /// exited.
    pub fn stop(self) {
        self.handle.inbox.close();
        for thread in self.threads {
            // A thread that panicked has already recorded the failure.
            let _ = thread.join();
        }
    }
}

/// Wraps a thread body so that a panic stops the store. Without this, pending requests would wait
/// forever after a panic.
fn guarded<A: Send + 'static, W: Waiter<A>>(
    handle: &StoreHandle<A, W>,
    body: impl FnOnce() + Send + 'static,
) -> impl FnOnce() + Send + 'static {
    struct Guard<A: Send + 'static, W: Waiter<A>>(StoreHandle<A, W>);
    impl<A: Send + 'static, W: Waiter<A>> Drop for Guard<A, W> {
        fn drop(&mut self) {
            if std::thread::panicking() {
                self.0.fail(Error::panicked());
            }
        }
    }

    let guard = Guard(handle.clone());
    move || {
        let _guard = guard;
        body();
    }
}

fn spawn_error(name: &str, error: io::Error) -> Error {
    Error::Engine(engine::Error::Io {
        operation: "thread spawn",
        path: name.into(),
        source: Arc::new(error),
    })
}
