//! A small, low-priority thread pool for jobs that may run for a long time.
//!
//! Short jobs never wait behind long jobs, because one thread is always kept free of long jobs. A
//! job counts as long once it has run for one time slice (`TIME_SLICE`). If the maximum number of
//! long jobs is already running at that point, the job must stop, and its owner submits it again as
//! a long job. No job has to be suspended midway, and a restart wastes only one time slice.
//!
//! The pool does not bound or order its queues. The store's admission controller keeps them short.
//!
//! The priority is only moderately low, so that a busy process on the same CPU cannot starve the
//! jobs. To keep the latency of other threads low anyway, a job lets the kernel preempt it whenever
//! it calls [`Permit::may_continue`].

use std::{
    collections::VecDeque,
    fmt, io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use types::{
    Histogram,
    sync::{Condvar, Mutex},
};

use crate::{Clock, task};

/// A job that has run for this long counts as a long job.
const TIME_SLICE: Duration = Duration::from_millis(20);

/// What the owner of a job knows about its duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Length {
    /// The job has not run yet.
    Unknown,
    /// The job was stopped after its time slice. It waits until it may run to its end.
    Long,
}

/// A job for the pool. It must call [`Permit::may_continue`] periodically.
type Job = Box<dyn FnOnce(&Arc<Permit>) + Send>;

/// A handle to a thread pool. Clones share the pool. Dropping the last handle stops the pool
/// without waiting for running jobs.
#[derive(Clone)]
pub struct Pool(Arc<Handle>);

struct Handle {
    shared: Arc<Shared>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

struct Shared {
    clock: Arc<dyn Clock>,
    /// The maximum number of long jobs that may run at once.
    long_max: usize,
    state: Mutex<State>,
    /// Notified when a job is queued or the pool stops.
    wake: Condvar,
    is_stopped: AtomicBool,
}

#[derive(Default)]
struct State {
    /// Jobs that have not started yet.
    new: VecDeque<QueuedJob>,
    /// Long jobs that were requeued.
    long: VecDeque<QueuedJob>,
    /// The number of running jobs, including the long jobs that `running_long` counts.
    running: usize,
    running_long: usize,
    statistics: Statistics,
}

struct QueuedJob {
    queued_at: Duration,
    work: Job,
}

/// A pool's current load and cumulative counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// The number of threads.
    pub threads: usize,
    /// The number of running jobs.
    pub running: usize,
    /// The number of queued jobs.
    pub waiting: usize,
    /// The number of times that a long job was requeued.
    pub requeued: u64,
    /// The time that new jobs waited for a thread, in microseconds.
    pub waited: Histogram<27>,
}

impl Pool {
    /// Starts a pool with the given number of threads (minimum 2).
    ///
    /// # Errors
    /// Returns an error if the OS cannot create a thread.
    pub fn start(name: &str, threads: usize, clock: Arc<dyn Clock>) -> io::Result<Pool> {
        let threads = threads.max(2);
        let shared = Arc::new(Shared {
            clock,
            long_max: threads - 1,
            state: Mutex::default(),
            wake: Condvar::new(),
            is_stopped: AtomicBool::new(false),
        });

        let pool = Pool(Arc::new(Handle { shared, threads: Mutex::default() }));
        for number in 0..threads {
            let shared = Arc::clone(&pool.0.shared);
            let thread = task::spawn(&format!("{name}-{number}"), move || {
                task::lower_priority();
                shared.work();
            })?;
            pool.0.threads.lock().push(thread);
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
        let shared = &*self.0.shared;
        let job = QueuedJob { queued_at, work: Box::new(work) };
        let mut state = shared.state.lock();
        match length {
            _ if shared.is_stopped() => {}
            Length::Unknown => state.new.push_back(job),
            Length::Long => {
                state.statistics.requeued += 1;
                state.long.push_back(job);
            }
        }
        drop(state);
        shared.wake.notify_one();
    }

    /// Returns true if the pool has stopped accepting jobs.
    pub fn is_stopped(&self) -> bool {
        self.0.shared.is_stopped()
    }

    /// Returns the pool's current load and cumulative counters.
    pub fn statistics(&self) -> Statistics {
        let threads = self.0.shared.long_max + 1;
        let state = self.0.shared.state.lock();
        let running = state.running;
        let waiting = state.new.len() + state.long.len();
        Statistics { threads, running, waiting, ..state.statistics }
    }

    /// Drops all queued jobs, tells running jobs to stop and waits for them to return. Stopping is
    /// idempotent.
    pub fn stop(&self) {
        self.0.shared.stop();
        let threads = std::mem::take(&mut *self.0.threads.lock());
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

    fn stop(&self) {
        let dropped = {
            let mut state = self.state.lock();
            self.is_stopped.store(true, Ordering::Relaxed);
            (std::mem::take(&mut state.new), std::mem::take(&mut state.long))
        };
        self.wake.notify_all();
        drop(dropped);
    }

    /// Runs a worker thread until the pool stops.
    fn work(self: &Arc<Shared>) {
        while let Some((job, is_long)) = self.next() {
            let permit = Arc::new(Permit {
                shared: Arc::clone(self),
                started: self.clock.monotonic(),
                is_long: AtomicBool::new(is_long),
                cpu_slices: AtomicU64::new(0),
            });
            // The panic hook has already reported any panic.
            let _ = catch_unwind(AssertUnwindSafe(|| (job.work)(&permit)));

            let mut state = self.state.lock();
            state.running -= 1;
            if permit.is_long() {
                state.running_long -= 1;
            }
        }
    }

    /// Blocks until a job can run. Returns the job and a flag that is true for a requeued long job.
    /// Returns `None` if the pool has stopped.
    fn next(&self) -> Option<(QueuedJob, bool)> {
        let mut state = self.state.lock();
        loop {
            if self.is_stopped() {
                return None;
            }
            if let Some((job, is_long)) = state.take(self.long_max) {
                state.running += 1;
                state.running_long += usize::from(is_long);
                if !is_long {
                    let waited = self.clock.monotonic().saturating_sub(job.queued_at).as_micros();
                    state.statistics.waited.add(u64::try_from(waited).unwrap_or(u64::MAX));
                }
                return Some((job, is_long));
            }
            state = self.wake.wait(state);
        }
    }
}

impl State {
    /// Dequeues the runnable job that has waited longest. Returns the job and a flag that is true
    /// for a requeued long job.
    fn take(&mut self, long_max: usize) -> Option<(QueuedJob, bool)> {
        let new = self.new.front().map(|job| job.queued_at);
        let long = self.long.front().map(|job| job.queued_at);
        match (new, long.filter(|_| self.running_long < long_max)) {
            (Some(new), Some(long)) if new < long => Some((self.new.pop_front()?, false)),
            (_, Some(_)) => Some((self.long.pop_front()?, true)),
            (_, None) => Some((self.new.pop_front()?, false)),
        }
    }
}

/// A running job's permission to use a pool thread.
pub struct Permit {
    shared: Arc<Shared>,
    started: Duration,
    is_long: AtomicBool,
    /// The job's age when it last allowed preemption, in units of `task::LOW_PRIORITY_SLICE`.
    cpu_slices: AtomicU64,
}

impl Permit {
    /// Returns true if the job may keep running. Returns false if the pool has stopped, or if the
    /// job has used up its time slice and no more long jobs may run. Each call reads the clock.
    pub fn may_continue(&self) -> bool {
        let shared = &*self.shared;
        if shared.is_stopped() {
            return false;
        }

        let age = shared.clock.monotonic().saturating_sub(self.started);
        self.allow_preemption(age);
        if self.is_long() || age < TIME_SLICE {
            return true;
        }

        let mut state = shared.state.lock();
        let has_slot = state.running_long < shared.long_max;
        if has_slot {
            state.running_long += 1;
            self.is_long.store(true, Ordering::Relaxed);
        }
        has_slot
    }

    /// Allows preemption at most once per CPU slice, because it takes a system call.
    fn allow_preemption(&self, age: Duration) {
        let slices = age.as_micros() / task::LOW_PRIORITY_SLICE.as_micros();
        let slices = u64::try_from(slices).unwrap_or(u64::MAX);
        if slices > self.cpu_slices.load(Ordering::Relaxed) {
            self.cpu_slices.store(slices, Ordering::Relaxed);
            task::allow_preemption();
        }
    }

    fn is_long(&self) -> bool {
        self.is_long.load(Ordering::Relaxed)
    }
}

impl fmt::Debug for Permit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Permit").field("is_long", &self.is_long()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;
    use crate::sim::SimClock;

    /// Returns a job that the test controls, along with a step sender and a result receiver. The
    /// job sends `name` to `started` when it starts. For each step that the test sends, the job
    /// calls `may_continue` and sends back the result. The job finishes when the step channel is
    /// closed.
    fn controlled_job(
        started: Sender<&'static str>,
        name: &'static str,
    ) -> (Sender<()>, Receiver<bool>, impl FnOnce(&Arc<Permit>) + Send + 'static) {
        let (step, steps) = channel();
        let (result, results) = channel();
        let work = move |permit: &Arc<Permit>| {
            started.send(name).unwrap();
            while steps.recv().is_ok() {
                let may_continue = permit.may_continue();
                result.send(may_continue).unwrap();
                if !may_continue {
                    return;
                }
            }
        };
        (step, results, work)
    }

    #[test]
    fn short_jobs_do_not_wait_for_long_jobs() {
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let pool = Pool::start("pool", 2, clock.clone()).unwrap();
        let (started, starts) = channel();
        let (step_first, result_first, first) = controlled_job(started.clone(), "one");
        let (step_second, result_second, second) = controlled_job(started.clone(), "other");
        pool.run(Length::Unknown, Duration::ZERO, first);
        assert_eq!(starts.recv(), Ok("one"));
        pool.run(Length::Unknown, Duration::ZERO, second);
        assert_eq!(starts.recv(), Ok("other"));

        let may_continue = |step: &Sender<()>, result: &Receiver<bool>| {
            step.send(()).unwrap();
            result.recv().unwrap()
        };
        assert!(
            may_continue(&step_first, &result_first) && may_continue(&step_second, &result_second)
        );

        clock.advance(TIME_SLICE);
        // With two threads, only one long job may run.
        assert!(
            may_continue(&step_first, &result_first) && !may_continue(&step_second, &result_second)
        );

        let (step_second, result_second, second) = controlled_job(started.clone(), "other");
        pool.run(Length::Long, Duration::ZERO, second);
        for _ in 0..3 {
            let started = started.clone();
            let short = move |_: &Arc<Permit>| {
                started.send("short").unwrap();
            };
            pool.run(Length::Unknown, Duration::ZERO, short);
            assert_eq!(starts.recv(), Ok("short"));
        }
        let Statistics { running, waiting, requeued, .. } = pool.statistics();
        assert!(
            (1..=2).contains(&running),
            "only the long job and the last short job may still be running"
        );
        assert_eq!((waiting, requeued), (1, 1));

        drop(step_first);
        assert_eq!(starts.recv(), Ok("other"), "the requeued job must restart once a slot is free");
        clock.advance(TIME_SLICE);
        assert!(may_continue(&step_second, &result_second));
        drop(step_second);
        pool.stop();
    }

    #[test]
    fn queue_is_dropped_on_stop() {
        let pool = Pool::start("pool", 2, Arc::new(SimClock::new(Duration::ZERO))).unwrap();
        let (started, starts) = channel();
        let running: Vec<_> = (0..2)
            .map(|_| {
                let (step, result, work) = controlled_job(started.clone(), "at work");
                pool.run(Length::Unknown, Duration::ZERO, work);
                starts.recv().unwrap();
                (step, result)
            })
            .collect();

        let (_step, queued_results, queued) = controlled_job(started.clone(), "never");
        pool.run(Length::Unknown, Duration::ZERO, queued);
        assert_eq!(pool.statistics().waiting, 1);

        let stopping = task::spawn("stopping", {
            let pool = pool.clone();
            move || pool.stop()
        });
        // Stopping the pool drops the queued job without running it.
        assert!(queued_results.recv().is_err());
        for (step, result) in &running {
            step.send(()).unwrap();
            assert_eq!(result.recv(), Ok(false));
        }

        stopping.unwrap().join().unwrap();
        assert!(starts.try_recv().is_err());
        let (_step, late_results, late) = controlled_job(started, "late");
        pool.run(Length::Unknown, Duration::ZERO, late);
        assert!(late_results.recv().is_err());
    }

    /// Compares the CPU times of two threads on one CPU, so other load does not affect the result.
    #[cfg(target_os = "linux")]
    #[test]
    fn long_job_gets_a_share_of_a_busy_cpu() {
        use rustix::{
            process::getpriority_process,
            thread::{CpuSet, sched_getcpu, sched_setaffinity},
            time::{ClockId, clock_gettime},
        };

        const BUSY_TIME: Duration = Duration::from_millis(300);
        let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();

        // The pool's threads inherit the affinity.
        let mut cpus = CpuSet::new();
        cpus.set(sched_getcpu());
        sched_setaffinity(None, &cpus).unwrap();
        let pool = Pool::start("pool", 2, Arc::new(crate::real::RealClock::new())).unwrap();

        let (started, starts) = channel();
        let (finished, results) = channel();
        let job = move |permit: &Arc<Permit>| {
            started.send(getpriority_process(None).unwrap()).unwrap();
            while permit.may_continue() {}
            finished.send(cpu_time()).unwrap();
        };
        pool.run(Length::Unknown, Duration::ZERO, job);
        let job_nice = starts.recv().unwrap();

        let end = cpu_time() + BUSY_TIME;
        while cpu_time() < end {}
        pool.stop();

        let job_time = results.recv().unwrap();
        let share = job_time.div_duration_f64(job_time + BUSY_TIME);
        assert!(share > 0.15, "the job got {share} of the CPU time");
        assert_eq!(job_nice, (getpriority_process(None).unwrap() + 5).min(19));
    }

    #[test]
    fn job_panic_does_not_kill_worker() {
        let pool = Pool::start("pool", 2, Arc::new(SimClock::new(Duration::ZERO))).unwrap();
        let (done, completions) = channel::<()>();
        for _ in 0..4 {
            let sender = done.clone();
            let panics = move |_: &Arc<Permit>| {
                let _sender = &sender;
                panic!("a bug")
            };
            pool.run(Length::Unknown, Duration::ZERO, panics);
        }
        let last = move |_: &Arc<Permit>| done.send(()).unwrap();
        pool.run(Length::Unknown, Duration::ZERO, last);
        assert_eq!(completions.recv(), Ok(()));
        assert!(completions.recv().is_err(), "all jobs should have been dropped");
    }
}
