//! A small, low-priority thread pool for jobs that may run for a long time.
//!
//! Short jobs never wait behind long ones, because one thread is always kept free of long jobs. A
//! job counts as long once it has run for a time slice (`SLICE`). If no slot for a long job is free
//! at that point, the job is requeued and restarted when one becomes free. No job has to be
//! suspended midway, and a restart wastes only one time slice.

use std::{
    collections::VecDeque,
    fmt, io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use types::Histogram;

use crate::{Clock, task};

/// A job that has run for this long counts as a long job.
const SLICE: Duration = Duration::from_millis(20);

/// The result of running a job once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The job has finished.
    Done,
    /// The job was told to stop and must be restarted later.
    Again,
}

/// A job for the pool. It must call [`Permit::may_continue`] periodically.
type Work = Box<dyn FnMut(&Arc<Turn>) -> Outcome + Send>;

/// A handle to a thread pool. Clones share the pool. Dropping the last handle stops it without
/// waiting for running jobs.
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
    /// The maximum number of new jobs in the queue.
    waiting_max: usize,
    state: Mutex<State>,
    /// Notified when a job is queued or the pool stops.
    wake: Condvar,
    is_stopped: AtomicBool,
}

#[derive(Default)]
struct State {
    /// Jobs that have not started yet.
    new: VecDeque<Waiting>,
    /// Long jobs that were requeued.
    long: VecDeque<Waiting>,
    /// The number of running jobs. `running_long` counts the long ones among them.
    running: usize,
    running_long: usize,
    statistics: Statistics,
}

struct Waiting {
    since: Duration,
    work: Work,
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
    /// The number of jobs rejected because the queue was full or the pool had stopped.
    pub refused: u64,
    /// The number of times that a long job was requeued.
    pub put_back: u64,
    /// The time that new jobs waited for a thread, in microseconds.
    pub waited: Histogram<27>,
}

impl Pool {
    /// Starts a pool with `threads` threads, or two if that is more. At most `waiting_max` new jobs
    /// can be queued.
    ///
    /// # Errors
    /// Returns an error if the OS cannot create a thread.
    pub fn start(
        name: &str,
        threads: usize,
        waiting_max: usize,
        clock: Arc<dyn Clock>,
    ) -> io::Result<Pool> {
        let threads = threads.max(2);
        let shared = Arc::new(Shared {
            clock,
            long_max: threads - 1,
            waiting_max,
            state: Mutex::default(),
            wake: Condvar::new(),
            is_stopped: AtomicBool::new(false),
        });
        let pool = Pool(Arc::new(Handle { shared, threads: Mutex::default() }));
        for number in 0..threads {
            let shared = Arc::clone(&pool.0.shared);
            let thread = task::spawn(&format!("{name}-{number}"), move || {
                task::give_way();
                shared.work();
            })?;
            pool.0.threads().push(thread);
        }
        Ok(pool)
    }

    /// Queues `work`. The job must call [`Permit::may_continue`] periodically, and return promptly
    /// if the result is false. The job is dropped when it finishes, when it panics or when the pool
    /// stops.
    ///
    /// # Errors
    /// Returns [`Full`] if the queue is full or the pool has stopped.
    pub fn run(
        &self,
        work: impl FnMut(&Arc<Turn>) -> Outcome + Send + 'static,
    ) -> Result<(), Full> {
        let shared = &*self.0.shared;
        let since = shared.clock.monotonic();
        let mut state = shared.state();
        if shared.is_stopped() || shared.waiting_max <= state.new.len() {
            state.statistics.refused += 1;
            return Err(Full);
        }
        state.new.push_back(Waiting { since, work: Box::new(work) });
        drop(state);
        shared.wake.notify_one();
        Ok(())
    }

    /// Returns true if the pool has stopped accepting jobs.
    pub fn is_stopped(&self) -> bool {
        self.0.shared.is_stopped()
    }

    /// Returns the pool's current load and cumulative counters.
    pub fn statistics(&self) -> Statistics {
        let threads = self.0.shared.long_max + 1;
        let state = self.0.shared.state();
        let (running, waiting) = (state.running, state.new.len() + state.long.len());
        Statistics { threads, running, waiting, ..state.statistics }
    }

    /// Drops all queued jobs, tells running jobs to stop and waits for them. This is idempotent.
    pub fn stop(&self) {
        self.0.shared.stop();
        let threads = std::mem::take(&mut *self.0.threads());
        for thread in threads {
            // The panic hook has already reported any panic.
            let _ = thread.join();
        }
    }
}

/// The error returned when the pool's queue is full or the pool has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the thread pool queue is full")]
pub struct Full;

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").field("statistics", &self.statistics()).finish()
    }
}

impl Handle {
    fn threads(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        self.threads.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Handle {
    /// Stops the pool without joining its threads, because this may run on one of them.
    fn drop(&mut self) {
        self.shared.stop();
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        // Poisoning can be ignored, because no code panics while the state is inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    fn stop(&self) {
        let dropped = {
            let mut state = self.state();
            self.is_stopped.store(true, Ordering::Relaxed);
            (std::mem::take(&mut state.new), std::mem::take(&mut state.long))
        };
        self.wake.notify_all();
        drop(dropped);
    }

    /// Runs a worker thread until the pool stops.
    fn work(self: &Arc<Shared>) {
        while let Some((mut waiting, is_long)) = self.next() {
            let turn = Arc::new(Turn {
                shared: Arc::clone(self),
                began: self.clock.monotonic(),
                is_long: AtomicBool::new(is_long),
            });
            let outcome = catch_unwind(AssertUnwindSafe(|| (waiting.work)(&turn)));
            let mut state = self.state();
            state.running -= 1;
            if turn.is_long() {
                state.running_long -= 1;
            }
            if matches!(outcome, Ok(Outcome::Again)) && !self.is_stopped() {
                state.statistics.put_back += 1;
                state.long.push_back(waiting);
                continue;
            }
            drop(state);
            // Drop the job outside the lock. This signals its completion to any waiter.
            drop(waiting);
        }
    }

    /// Blocks until a job can run, and returns it along with whether it is a long job. Returns
    /// `None` if the pool has stopped.
    fn next(&self) -> Option<(Waiting, bool)> {
        let mut state = self.state();
        loop {
            if self.is_stopped() {
                return None;
            }
            if let Some((waiting, is_long)) = state.take(self.long_max) {
                state.running += 1;
                state.running_long += usize::from(is_long);
                if !is_long {
                    let waited = self.clock.monotonic().saturating_sub(waiting.since).as_micros();
                    state.statistics.waited.add(u64::try_from(waited).unwrap_or(u64::MAX));
                }
                return Some((waiting, is_long));
            }
            state = self.wake.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl State {
    /// Dequeues the runnable job that has waited longest, and returns whether it is a long job.
    fn take(&mut self, long_max: usize) -> Option<(Waiting, bool)> {
        let new = self.new.front().map(|waiting| waiting.since);
        let long = self.long.front().map(|waiting| waiting.since);
        match (new, long.filter(|_| self.running_long < long_max)) {
            (Some(new), Some(long)) if new < long => Some((self.new.pop_front()?, false)),
            (_, Some(_)) => Some((self.long.pop_front()?, true)),
            (_, None) => Some((self.new.pop_front()?, false)),
        }
    }
}

/// A running job's permission to use a pool thread.
pub struct Turn {
    shared: Arc<Shared>,
    began: Duration,
    is_long: AtomicBool,
}

impl Turn {
    /// Returns true if the job may keep running. Each call reads the clock, until the job has been
    /// admitted as a long job.
    pub fn goes_on(&self) -> bool {
        let shared = &*self.shared;
        if shared.is_stopped() {
            return false;
        }
        if self.is_long() || shared.clock.monotonic().saturating_sub(self.began) < SLICE {
            return true;
        }
        let mut state = shared.state();
        let has_place = state.running_long < shared.long_max;
        if has_place {
            state.running_long += 1;
            self.is_long.store(true, Ordering::Relaxed);
        }
        has_place
    }

    fn is_long(&self) -> bool {
        self.is_long.load(Ordering::Relaxed)
    }
}

impl fmt::Debug for Turn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Turn").field("is_long", &self.is_long()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;
    use crate::sim::SimClock;

    /// Returns a job that the test controls, with its two channels. The job sends `name` when it
    /// starts. For each step that the test sends, it calls `may_continue` and sends back the
    /// result. It finishes when the step channel is closed.
    fn obedient(
        began: Sender<&'static str>,
        name: &'static str,
    ) -> (Sender<()>, Receiver<bool>, impl FnMut(&Arc<Turn>) -> Outcome + Send + 'static) {
        let ((order, orders), (answer, answers)) = (channel(), channel());
        let work = move |turn: &Arc<Turn>| {
            began.send(name).unwrap();
            while orders.recv().is_ok() {
                let goes_on = turn.goes_on();
                answer.send(goes_on).unwrap();
                if !goes_on {
                    return Outcome::Again;
                }
            }
            Outcome::Done
        };
        (order, answers, work)
    }

    #[test]
    fn short_work_does_not_wait_for_long_work() {
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let pool = Pool::start("pool", 2, 100, clock.clone()).unwrap();
        let (began, begins) = channel();
        let (order_one, answer_one, one) = obedient(began.clone(), "one");
        let (order_other, answer_other, other) = obedient(began.clone(), "other");
        pool.run(one).unwrap();
        assert_eq!(begins.recv(), Ok("one"));
        pool.run(other).unwrap();
        assert_eq!(begins.recv(), Ok("other"));
        let ask = |order: &Sender<()>, answer: &Receiver<bool>| {
            order.send(()).unwrap();
            answer.recv().unwrap()
        };
        assert!(ask(&order_one, &answer_one) && ask(&order_other, &answer_other));
        clock.advance(SLICE);
        // With two threads, only one long job may run.
        assert!(ask(&order_one, &answer_one) && !ask(&order_other, &answer_other));
        for _ in 0..3 {
            let began = began.clone();
            let short = move |_: &Arc<Turn>| {
                began.send("short").unwrap();
                Outcome::Done
            };
            pool.run(short).unwrap();
            assert_eq!(begins.recv(), Ok("short"));
        }
        let Statistics { running, waiting, put_back, .. } = pool.statistics();
        assert!((1..=2).contains(&running), "only the long job and the last short job may still be running");
        assert_eq!((waiting, put_back), (1, 1));
        drop(order_one);
        assert_eq!(begins.recv(), Ok("other"), "the requeued job must restart once a slot is free");
        clock.advance(SLICE);
        assert!(ask(&order_other, &answer_other));
        drop(order_other);
        pool.stop();
    }

    #[test]
    fn what_waits_is_bounded_and_ends_with_the_pool() {
        let pool = Pool::start("pool", 2, 1, Arc::new(SimClock::new(Duration::ZERO))).unwrap();
        let (began, begins) = channel();
        let at_work: Vec<_> = (0..2)
            .map(|_| {
                let (order, answer, work) = obedient(began.clone(), "at work");
                pool.run(work).unwrap();
                begins.recv().unwrap();
                (order, answer)
            })
            .collect();
        let (_order, waiting_ends, waiting) = obedient(began.clone(), "never");
        pool.run(waiting).unwrap();
        assert_eq!(pool.run(|_: &Arc<Turn>| Outcome::Done), Err(Full));
        assert_eq!((pool.statistics().waiting, pool.statistics().refused), (1, 1));
        let stopping = task::spawn("stopping", {
            let pool = pool.clone();
            move || pool.stop()
        });
        // Stopping the pool drops the queued job without running it.
        assert!(waiting_ends.recv().is_err());
        for (order, answer) in &at_work {
            order.send(()).unwrap();
            assert_eq!(answer.recv(), Ok(false));
        }
        stopping.unwrap().join().unwrap();
        assert!(begins.try_recv().is_err());
        assert_eq!(pool.run(|_: &Arc<Turn>| Outcome::Done), Err(Full));
    }

    #[test]
    fn a_panic_ends_its_own_work_and_no_thread() {
        let pool = Pool::start("pool", 2, 9, Arc::new(SimClock::new(Duration::ZERO))).unwrap();
        let (done, ends) = channel::<()>();
        for _ in 0..4 {
            let held = done.clone();
            let panics = move |_: &Arc<Turn>| -> Outcome {
                let _held = &held;
                panic!("a bug")
            };
            pool.run(panics).unwrap();
        }
        let last = move |_: &Arc<Turn>| done.send(()).map_or(Outcome::Again, |()| Outcome::Done);
        pool.run(last).unwrap();
        assert_eq!(ends.recv(), Ok(()));
        assert!(ends.recv().is_err(), "all jobs should have been dropped");
    }
}
