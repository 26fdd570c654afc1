//! A low-priority thread pool for jobs that may run for a long time, or wait for the disk.
//!
//! A few CPU slots limit the jobs that compute. A job leaves its slot while it waits for the disk,
//! and the pool then starts another thread. Spare threads exit when they are idle.
//!
//! Short jobs never wait behind long jobs, because one slot is always kept free of long jobs. A
//! job counts as long once it has run for one time slice (`TIME_SLICE`). If the maximum number of
//! long jobs is already running at that point, the job must stop, and its owner submits it again as
//! a long job. No job has to be suspended midway, and a restart wastes only one time slice.
//!
//! The pool does not bound or order its queues. The store's admission controller keeps them short.
//!
//! The priority is only moderately low, so that a busy process on the same CPU cannot starve the
//! jobs. To keep the latency of other threads low anyway, a job lets the kernel preempt it whenever
//! it calls [`Permit::may_continue`].

mod permit;

use std::{
    collections::VecDeque,
    fmt, io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle, Thread},
    time::Duration,
};

use types::{
    Histogram,
    sync::{Mutex, MutexGuard},
};

pub use self::permit::{Permit, wait_for_disk};
use crate::{Clock, task};

/// A job that has run for this long counts as a long job.
const TIME_SLICE: Duration = Duration::from_millis(20);

/// A spare thread exits after this long without a job.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// What the owner of a job knows about its duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Length {
    /// The job has not run yet.
    Unknown,
    /// The job was stopped after its time slice. It waits until it may run to its end.
    Long,
    /// The job needs the disk, and so little CPU time that it takes no slot.
    Cold,
}

/// A job for the pool. It must call [`Permit::may_continue`] periodically.
type Job = Box<dyn FnOnce(&Arc<Permit>) + Send>;

/// A handle to a thread pool. Clones share the pool. Dropping the last handle stops the pool
/// without waiting for running jobs.
#[derive(Clone)]
pub struct Pool(Arc<Handle>);

struct Handle {
    shared: Arc<Shared>,
}

struct Shared {
    name: String,
    clock: Arc<dyn Clock>,
    /// The number of CPU slots.
    slots: usize,
    /// The maximum number of cold jobs that run at once.
    cold_max: usize,
    /// The maximum number of other jobs that may leave their slots.
    spares_max: usize,
    state: Mutex<State>,
    is_stopped: AtomicBool,
}

#[derive(Default)]
struct State {
    /// The jobs that have not started yet, indexed by [`Length`].
    queues: [VecDeque<QueuedJob>; 3],
    /// The number of running jobs, indexed by [`Length`]. It omits jobs that have left their slots.
    running: [usize; 3],
    /// The number of jobs that may leave their slots.
    spares: usize,
    threads: Vec<JoinHandle<()>>,
    /// The parked threads. The last one is woken first, so that the others can exit.
    idle: Vec<Thread>,
    statistics: Statistics,
}

impl State {
    fn leave_slot(&mut self, length: Length) {
        assert!(self.running[length as usize] > 0, "no running job has the length {length:?}");
        self.running[length as usize] -= 1;
    }
}

struct QueuedJob {
    queued_at: Duration,
    work: Job,
}

/// A pool's current load and cumulative counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// The number of CPU slots.
    pub threads: usize,
    /// The number of running jobs.
    pub running: usize,
    /// The number of queued jobs.
    pub waiting: usize,
    /// The number of times that a long job was requeued.
    pub requeued: u64,
    /// The number of cold jobs since the start.
    pub cold: u64,
    /// The number of times that the OS could not create a thread.
    pub spawn_failures: u64,
    /// The time that new jobs waited for a thread, in microseconds.
    pub waited: Histogram<27>,
}

impl Pool {
    /// Starts a pool with `slots` CPU slots (minimum 2). Up to `disk_threads` cold jobs and half as
    /// many other jobs can wait for the disk.
    ///
    /// # Errors
    /// Returns an error if the OS cannot create a thread.
    pub fn start(
        name: &str,
        slots: usize,
        disk_threads: usize,
        clock: Arc<dyn Clock>,
    ) -> io::Result<Pool> {
        let shared = Arc::new(Shared {
            name: name.to_owned(),
            clock,
            slots: slots.max(2),
            cold_max: disk_threads,
            spares_max: disk_threads / 2,
            state: Mutex::default(),
            is_stopped: AtomicBool::new(false),
        });

        let pool = Pool(Arc::new(Handle { shared: Arc::clone(&shared) }));
        for _ in 0..shared.slots {
            shared.spawn(&mut shared.state.lock())?;
        }
        Ok(pool)
    }

    /// Queues the job `work`. The job must call [`Permit::may_continue`] periodically, and return
    /// promptly if the result is false. The job is dropped when it finishes, when it panics or when
    /// the pool stops. `queued_at` is the time since which it has been waiting.
    pub fn run(
        &self,
        length: Length,
        queued_at: Duration,
        work: impl FnOnce(&Arc<Permit>) + Send + 'static,
    ) {
        let shared = &self.0.shared;
        let job = QueuedJob { queued_at, work: Box::new(work) };
        let mut state = shared.state.lock();
        if shared.is_stopped() {
            return;
        }

        state.statistics.requeued += u64::from(length == Length::Long);
        state.statistics.cold += u64::from(length == Length::Cold);
        state.queues[length as usize].push_back(job);
        shared.wake(state);
    }

    /// Returns true if the pool has stopped accepting jobs.
    pub fn is_stopped(&self) -> bool {
        self.0.shared.is_stopped()
    }

    /// Returns the pool's current load and cumulative counters.
    pub fn statistics(&self) -> Statistics {
        let state = self.0.shared.state.lock();
        let waiting = state.queues.iter().map(VecDeque::len).sum();
        Statistics { threads: self.0.shared.slots, waiting, ..state.statistics }
    }

    /// Drops all queued jobs, tells running jobs to stop and waits for them to return. Stopping is
    /// idempotent.
    pub fn stop(&self) {
        self.0.shared.stop();
        let threads = std::mem::take(&mut self.0.shared.state.lock().threads);
        for thread in threads {
            // The panic hook has already reported any panic.
            let _ = thread.join();
        }
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").field("statistics", &self.statistics()).finish()
    }
}

impl Drop for Handle {
    /// Stops the pool without joining its threads, because the last handle may be dropped on a pool
    /// thread.
    fn drop(&mut self) {
        self.shared.stop();
    }
}

impl Shared {
    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    fn long_max(&self) -> usize {
        self.slots - 1
    }

    /// Asserts that each running job holds a slot, or waits for the disk beside a spare thread.
    fn check_counts(&self, state: &State) {
        let jobs = state.statistics.running;
        let in_slots: usize = state.running.iter().sum();
        assert!(in_slots <= jobs && jobs <= in_slots + state.spares, "a job has lost its slot");
        assert!(state.spares <= jobs.min(self.spares_max), "a spare thread has no job");
        assert!(state.running[Length::Cold as usize] <= self.cold_max);
    }

    fn stop(&self) {
        let mut state = self.state.lock();
        self.is_stopped.store(true, Ordering::Relaxed);
        state.idle.iter().for_each(Thread::unpark);
        let dropped = std::mem::take(&mut state.queues);
        drop(state);
        drop(dropped);
    }

    fn spawn(self: &Arc<Shared>, state: &mut State) -> io::Result<()> {
        // A thread inherits the priority of its parent.
        let has_low_priority = permit::is_in_job();
        let shared = Arc::clone(self);
        let thread = task::spawn(&format!("{}-{}", self.name, state.threads.len()), move || {
            if !has_low_priority {
                task::lower_priority();
            }
            shared.work();
        })?;
        state.threads.push(thread);
        Ok(())
    }

    /// Finds a thread for the next job, if a job can start.
    fn wake(self: &Arc<Shared>, mut state: MutexGuard<'_, State>) {
        if self.runnable(&state).is_none() {
            return;
        }
        if let Some(thread) = state.idle.pop() {
            drop(state);
            return thread.unpark();
        }

        // If the OS has no thread left, the job waits for one of the existing threads.
        let cold = state.running[Length::Cold as usize] + state.queues[Length::Cold as usize].len();
        let needed = self.slots + state.spares + cold.min(self.cold_max);
        if state.threads.len() < needed && self.spawn(&mut state).is_err() {
            state.statistics.spawn_failures += 1;
        }
    }

    /// Runs a worker thread until the pool stops or no longer needs the thread.
    fn work(self: &Arc<Shared>) {
        while let Some((job, length)) = self.next() {
            // The panic hook has already reported any panic.
            Permit::scope(self, length, |permit| {
                drop(catch_unwind(AssertUnwindSafe(|| (job.work)(permit))));
            });
        }
    }

    /// Blocks until a job can run. Returns `None` if the thread must exit.
    fn next(&self) -> Option<(QueuedJob, Length)> {
        let current = thread::current();
        let mut state = self.state.lock();
        let mut has_timed_out = false;
        while !self.is_stopped() {
            if let Some(length) = self.runnable(&state) {
                let job = state.queues[length as usize].pop_front()?;
                state.running[length as usize] += 1;
                state.statistics.running += 1;
                self.check_counts(&state);
                if length == Length::Unknown {
                    let waited = self.clock.monotonic().saturating_sub(job.queued_at).as_micros();
                    state.statistics.waited.add(u64::try_from(waited).unwrap_or(u64::MAX));
                }
                return Some((job, length));
            }

            let is_spare = state.threads.len() > self.slots;
            if is_spare && has_timed_out {
                state.threads.retain(|thread| thread.thread().id() != current.id());
                break;
            }

            state.idle.push(current.clone());
            drop(state);
            if is_spare {
                thread::park_timeout(IDLE_TIMEOUT)
            } else {
                thread::park()
            }

            state = self.state.lock();
            let idle_count = state.idle.len();
            state.idle.retain(|thread| thread.id() != current.id());
            has_timed_out = state.idle.len() < idle_count;
        }
        None
    }

    /// Returns the queue whose first job can start and has waited longest.
    fn runnable(&self, state: &State) -> Option<Length> {
        // Jobs that return from the disk can exceed the limits. They do not take the last slot.
        let [short, long, cold] = state.running;
        let has_slot = short + long.min(self.long_max()) < self.slots;
        let candidates = [
            (Length::Cold, cold < self.cold_max),
            (Length::Long, has_slot && long < self.long_max()),
            (Length::Unknown, has_slot),
        ];

        let first_jobs = candidates.into_iter().filter_map(|(length, can_start)| {
            let job = state.queues[length as usize].front().filter(|_| can_start)?;
            Some((length, job.queued_at))
        });
        first_jobs.min_by_key(|(_, queued_at)| *queued_at).map(|(length, _)| length)
    }
}

#[cfg(test)]
mod tests;
