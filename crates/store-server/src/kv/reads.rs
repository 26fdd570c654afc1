//! Read scheduling. Short reads run inline on their connection's thread, and long reads run in the
//! read pool.
//!
//! The cost of a read is not known in advance: a scan for ten keys may have to skip a million
//! tombstones. Switching threads costs about as much as reading fifty pairs, so a read starts
//! inline with a small budget. A read that exhausts the budget restarts in the pool. A read that is
//! known to exceed the budget starts in the pool.
//!
//! An inline read only uses data in memory. After a cache miss, it restarts in the pool as a cold
//! job, which keeps a small budget and takes no CPU slot.
//!
//! The size of a response is not known in advance either. All responses share one [`MemoryQuota`].
//! A read that cannot reserve enough memory releases its reservation, waits for a larger
//! reservation and restarts.
//!
//! Admission control decides the order in which reads enter the pool. A read in the pool is aborted
//! when the client cancels the request, or at one of two time limits:
//!
//! - The client's timeout limits one attempt by the wall clock. The error is retryable.
//! - The server's limit bounds the read's own work, which is its CPU time and its waits for the
//!   disk. The error is final, so a lack of CPU time must not cause it.

use std::{
    any::Any,
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use engine::Meter;
use futures_util::future::BoxFuture;
use rpc::admission::memory_quota::{self, MemoryQuota, Reservation, SharedReservation};
use runtime::{
    Clock, Pool, blocking,
    pool::{Length, Permit, Statistics},
    task::thread_cpu_time,
    wait::{self, Wait},
};
use storage::{DiskJob, DiskThreads, Error};
use store_control::admission::{Kind, Lane, Rejection, Work};
use tokio::sync::oneshot;
use types::{RegionError, limits};

use super::{
    admission::{Admission, WORK},
    coprocessor::cache::CacheValidator,
};

/// The number of cursor steps between checks for cancellation and timeout. This many steps take
/// about 250 µs.
const STEPS_PER_CHECK: u64 = 1024;

/// The budget of a cold read, in cursor steps. It covers every batch that starts inline.
const COLD_STEPS: u64 = 4 * limits::READ_STEPS_INLINE;

/// A wait for the disk counts as this much work towards its client's share.
const DISK_WAIT_COST: Duration = Duration::from_micros(200);

/// Responses of at least this many bytes are sent from the large-request pool, so that they do not
/// delay other requests.
const LARGE_RESPONSE_BYTES: usize = 64 << 10;

/// Schedules the reads of one store. Clones share the pool and the memory quota.
#[derive(Clone, Debug)]
pub(crate) struct Reads {
    pool: Pool,
    admission: Admission,
    clock: Arc<dyn Clock>,
    /// The server's limit for the work of one read.
    work_max: Duration,
    memory: MemoryQuota,
    cache_validator: Arc<CacheValidator>,
    /// The counters of the regions, which tell the scheduler whose reads need the disk.
    pub(super) views: Option<Arc<raftstore::shell::Views>>,
}

/// The time and memory budget of one read attempt.
pub(crate) struct ReadBudget<'a> {
    /// Counts the read's cursor steps and the bytes that it retains.
    pub(crate) meter: &'a Arc<Meter>,
    may_continue: &'a dyn Fn() -> bool,
    reservation: &'a SharedReservation,
}

impl ReadBudget<'_> {
    /// Checks that the read may continue, and grows its memory reservation to a total of `bytes`.
    /// Call this method during computation that the meter does not track.
    ///
    /// # Errors
    /// Returns `Interrupted` if the read must stop. The read must propagate this error.
    pub(crate) fn check(&self, bytes: usize) -> Result<(), engine::Error> {
        if (self.may_continue)() && self.reservation.grow(bytes) {
            Ok(())
        } else {
            Err(engine::Error::Interrupted)
        }
    }

    /// Takes the memory reservation of the completed response.
    pub(crate) fn take_reservation(&self) -> Reservation {
        self.reservation.take()
    }
}

/// A read in the pool. Its types are erased, so that the pool's code is compiled only once.
/// The two allocations cost little beside the switch of threads.
type PoolRead = Box<dyn FnMut(&ReadBudget<'_>) -> Result<PoolValue, Error> + Send>;

/// The result of a successful [`PoolRead`].
type PoolValue = Box<dyn Any + Send>;

/// The outcome of running a read in the pool.
enum PoolOutcome {
    /// The read succeeded or failed.
    Done(Result<PoolValue, Error>),
    /// The read could not grow its memory reservation. Contains the read's closure, so that the
    /// caller can restart the read.
    OutOfQuota(PoolRead),
    /// The read used up the budget of a cold read, or its time slice while the pool was running too
    /// many long reads.
    Preempted(PoolRead),
}

/// Measures one attempt in the pool. The wait in the pool's queue does not count. Only the attempt's
/// own thread may use the timer, because it reads that thread's CPU clock.
#[derive(Clone)]
struct ReadTimer {
    clock: Arc<dyn Clock>,
    /// The permit owns a copy of the timer.
    permit: Weak<Permit>,
    started_at: Duration,
    cpu_time_before: Option<Duration>,
    timeout: Option<Duration>,
    work_max: Duration,
}

impl ReadTimer {
    fn start(
        clock: Arc<dyn Clock>,
        permit: &Arc<Permit>,
        timeout: Option<Duration>,
        work_max: Duration,
    ) -> ReadTimer {
        ReadTimer {
            started_at: clock.monotonic(),
            cpu_time_before: thread_cpu_time(),
            permit: Arc::downgrade(permit),
            clock,
            timeout,
            work_max,
        }
    }

    /// Returns the error for the limit that the attempt has reached, if any.
    fn check(&self) -> Result<(), Error> {
        let elapsed = self.clock.monotonic().saturating_sub(self.started_at);
        if let Some(timeout) = self.timeout.filter(|timeout| elapsed >= *timeout) {
            // client-go matches on the first phrase, and then tries another replica at once.
            let reason = format!("deadline is exceeded: the read took longer than {timeout:?}");
            return Err(RegionError::ServerIsBusy { reason, retry_after: Duration::ZERO }.into());
        }

        // The work cannot exceed the elapsed time, which is cheaper to read.
        let work_max = self.work_max;
        if elapsed >= work_max && self.work().is_none_or(|work| work >= work_max) {
            let message =
                format!("request took longer than {work_max:?}: request less data at a time");
            return Err(Error::ReadTimeout(message));
        }
        Ok(())
    }

    /// Returns `None` if the system has no CPU clock.
    fn work(&self) -> Option<Duration> {
        let disk_time = self.permit.upgrade().map_or(Duration::ZERO, |permit| permit.disk_time());
        Some(thread_cpu_time()?.saturating_sub(self.cpu_time_before?) + disk_time)
    }
}

impl Reads {
    /// Creates a read scheduler that runs long reads in `pool` and limits each read to `work_max`.
    pub(crate) fn new(
        pool: Pool,
        admission: Admission,
        clock: Arc<dyn Clock>,
        work_max: Duration,
        memory: MemoryQuota,
    ) -> Reads {
        let cache_validator = Arc::new(CacheValidator::new(runtime::Rng::from_entropy().u64()));
        Reads { pool, admission, clock, work_max, memory, cache_validator, views: None }
    }

    /// Returns the store's admission control.
    pub(crate) fn admission(&self) -> &Admission {
        &self.admission
    }

    /// Returns the smaller of the server's limit and the client's `timeout`.
    pub(crate) fn time_limit(&self, timeout: Option<Duration>) -> Duration {
        timeout.map_or(self.work_max, |timeout| timeout.min(self.work_max))
    }

    /// Returns the clock that times the reads.
    pub(crate) fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// Returns the memory quota that all responses share.
    pub(crate) fn memory(&self) -> &MemoryQuota {
        &self.memory
    }

    /// Returns the validator for the coprocessor responses that clients have cached.
    pub(crate) fn cache_validator(&self) -> &CacheValidator {
        &self.cache_validator
    }

    pub(crate) fn statistics(&self) -> Statistics {
        self.pool.statistics()
    }

    /// Stops the read pool and aborts its reads. Blocks until the pool has stopped.
    pub(crate) fn stop(&self) {
        self.pool.stop();
    }

    /// Runs `read` and returns its result with the response's memory reservation. `steps` is a
    /// lower bound on the cost in cursor steps. `read` may be called several times.
    ///
    /// # Errors
    /// Returns any error from `read`. Also fails if the read exceeds the client's `timeout` or the
    /// server's limit, if no memory becomes available in time, or if the store is overloaded.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        steps: usize,
        timeout: Option<Duration>,
        mut read: impl FnMut(&ReadBudget<'_>) -> Result<T, Error> + Send + 'static,
    ) -> Result<(T, Reservation), Error> {
        let reservation = SharedReservation::new(self.memory.empty_reservation());

        // Try the read inline, unless it is known to exceed the inline budget.
        let mut result = Err(Error::Engine(engine::Error::Interrupted));
        if steps as u64 <= limits::READ_STEPS_INLINE {
            self.run_inline(&reservation, &mut |budget| result = read(budget));
        }

        let (found, reservation) = match result {
            Err(error @ Error::Engine(engine::Error::Interrupted | engine::Error::NotInMemory)) => {
                let length = if error.is_cache_miss() { Length::Cold } else { Length::Unknown };
                let read: PoolRead = Box::new(move |budget| Ok(Box::new(read(budget)?)));
                let (found, reservation) =
                    self.run_in_pool(length, timeout, reservation, read).await?;
                (
                    *found.downcast::<T>().expect("the pool should return the read's result"),
                    reservation,
                )
            }
            result => (result?, reservation.take()),
        };

        // Encoding a large response is slow, and must not delay other requests.
        offload_if_large(reservation.bytes()).await;
        Ok((found, reservation))
    }

    /// Calls `read` with the budget of an inline read.
    fn run_inline(&self, reservation: &SharedReservation, read: &mut dyn FnMut(&ReadBudget<'_>)) {
        let deadline = self.clock.monotonic() + limits::READ_TIME_INLINE;
        let meter = Meter::bounded(limits::READ_STEPS_INLINE, reservation.grow_fn());
        let may_continue = || self.clock.monotonic() < deadline;
        let budget = ReadBudget { meter: &meter, may_continue: &may_continue, reservation };
        blocking::in_memory(|| read(&budget));
    }

    /// Runs `read` in the pool, and restarts it with more memory each time that it runs out.
    async fn run_in_pool(
        &self,
        mut length: Length,
        timeout: Option<Duration>,
        mut reservation: SharedReservation,
        mut read: PoolRead,
    ) -> Result<(PoolValue, Reservation), Error> {
        let deadline = self.deadline_after(timeout);
        if self.current_work().kind == Kind::Background {
            // The pacer can delay such a read for long, so it must not take the place of a cold one.
            length = Length::Unknown;
        }

        loop {
            if let Some(bytes) = reservation.denied_bytes() {
                // Release the reservation before waiting, so that waiting reads cannot block each
                // other.
                drop(reservation.take());
                reservation = SharedReservation::new(self.wait_for_memory(bytes, deadline).await?);
            }
            match self.attempt_in_pool(length, timeout, &reservation, read).await? {
                PoolOutcome::Done(result) => {
                    let reservation = reservation.take();
                    return Ok((result?, reservation));
                }
                PoolOutcome::OutOfQuota(returned_read) => read = returned_read,
                PoolOutcome::Preempted(returned_read) => {
                    read = returned_read;
                    length = if length == Length::Cold { Length::Unknown } else { Length::Long };
                }
            }
        }
    }

    /// Returns the deadline of a read that starts now with the given `timeout`.
    pub(crate) fn deadline_after(&self, timeout: Option<Duration>) -> Duration {
        self.clock.monotonic() + self.time_limit(timeout)
    }

    /// Waits for a new reservation after a read ran out of quota. `bytes` is the size that the read
    /// failed to reserve (see [`MemoryQuota::wait`]).
    ///
    /// # Errors
    /// Returns an error if the deadline passes first, or if the response can never fit in the
    /// quota.
    pub(crate) async fn wait_for_memory(
        &self,
        bytes: usize,
        deadline: Duration,
    ) -> Result<Reservation, Error> {
        let remaining = deadline.saturating_sub(self.clock.monotonic());
        let reservation = pin!(tokio::time::timeout(remaining, self.memory.wait(bytes)));
        Wait::Memory.on(reservation).await.unwrap_or_else(|_| Err(memory_quota::busy()))
    }

    async fn attempt_in_pool(
        &self,
        length: Length,
        timeout: Option<Duration>,
        reservation: &SharedReservation,
        mut read: PoolRead,
    ) -> Result<PoolOutcome, Error> {
        // The pool keeps a weak reference to this token. If this future is dropped, the pool sees
        // that the token is gone and treats the request as cancelled.
        let client_alive = Arc::new(());
        let client = Arc::downgrade(&client_alive);

        let clock = Arc::clone(&self.clock);
        let work_max = self.work_max;
        let reservation = reservation.clone();
        let work = self.current_work();
        let views = self.views.clone().filter(|_| work.kind != Kind::Background);
        let attempt = move |permit: &Arc<Permit>| {
            let timer = ReadTimer::start(clock, permit, timeout, work_max);
            let watchdog = timer.clone();
            permit.cancel_if(move || client.strong_count() == 0 || watchdog.check().is_err());

            let meter = if length == Length::Cold {
                Meter::bounded(COLD_STEPS, reservation.grow_fn())
            } else {
                let permit = Arc::clone(permit);
                let refill = move || if permit.may_continue() { STEPS_PER_CHECK } else { 0 };
                Meter::refillable(refill, reservation.grow_fn())
            };

            let may_continue = || permit.may_continue();
            let result = read(&ReadBudget {
                meter: &meter,
                may_continue: &may_continue,
                reservation: &reservation,
            });
            if let Some(views) = views.filter(|_| permit.disk_waits() > 0) {
                views.count_disk_reads(types::RegionId(work.region), permit.disk_waits());
            }

            if !matches!(result, Err(Error::Engine(engine::Error::Interrupted))) {
                PoolOutcome::Done(result)
            } else if let Err(error) = timer.check() {
                PoolOutcome::Done(Err(error))
            } else if reservation.denied_bytes().is_some() {
                PoolOutcome::OutOfQuota(read)
            } else {
                PoolOutcome::Preempted(read)
            }
        };

        let outcome = self.submit(length, work, attempt).await;
        drop(client_alive);
        outcome
    }

    /// Runs `job` in the pool once it is admitted.
    async fn submit<T: Send + 'static>(
        &self,
        length: Length,
        work: Work,
        job: impl FnOnce(&Arc<Permit>) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let clock = Arc::clone(&self.clock);
        let timed_job = move |permit: &Arc<Permit>| {
            let start = clock.monotonic();
            let result = match work.kind {
                Kind::Background => blocking::in_background(|| job(permit)),
                _ => job(permit),
            };
            (result, clock.monotonic() - start, Arc::clone(permit))
        };

        let (lane, wait) = match length {
            Length::Unknown => (Lane::Read, Wait::ReadPool),
            Length::Long => (Lane::LongRead, Wait::ReadPool),
            Length::Cold => (Lane::Disk, Wait::Disk),
        };

        // Sending fails if the request has been cancelled, and the outcome is then discarded.
        let pool = self.pool.clone();
        let (result_tx, result_rx) = oneshot::channel();
        let start_job = move |ticket: Result<_, Rejection>| match ticket {
            Err(rejection) => drop(result_tx.send(Err(Error::from(rejection)))),
            Ok(_) if result_tx.is_closed() => {}
            Ok(ticket) => pool.run(length, work.arrival, move |permit| {
                let _ticket = (lane == Lane::Disk).then_some(ticket);
                drop(result_tx.send(Ok(timed_job(permit))));
            }),
        };
        self.admission.submit(lane, work, Box::new(start_job));

        let result = wait.on(result_rx).await;
        let (result, elapsed, permit) = result.map_err(|_| self.dropped_error())??;

        let work_time = elapsed.saturating_sub(permit.disk_time());
        wait::note_work(work_time, permit.disk_time());
        self.admission.charge(lane, &work, work_time + DISK_WAIT_COST * permit.disk_waits());
        Ok(result)
    }

    /// Describes a read that starts to wait for the pool now. Its cost is charged afterwards.
    fn current_work(&self) -> Work {
        let Ok(work) = WORK.try_get() else { return self.admission.work(Kind::Patient) };
        Work { cost: 1, arrival: self.clock.monotonic(), ..work }
    }

    /// Returns the error for a read that the pool has dropped.
    fn dropped_error(&self) -> Error {
        if !self.pool.is_stopped() {
            let message = "internal error: the read panicked, see the store's log for details";
            return Error::InvalidRequest(message.to_owned());
        }

        let reason = "read pool: the store is stopping".to_owned();
        RegionError::ServerIsBusy { reason, retry_after: limits::RETRY_STOPPED_AFTER }.into()
    }
}

impl DiskThreads for Reads {
    fn run(&self, job: DiskJob) -> BoxFuture<'_, Result<(), Error>> {
        // The command may hold latches for which clients wait, so it is never background work. It
        // has been admitted, so it must not fail fast either: an earlier attempt may have committed.
        let mut work = self.current_work();
        if matches!(work.kind, Kind::New | Kind::Background) {
            work.kind = Kind::Patient;
        }
        Box::pin(async move {
            // As for a read, the pool stops the job once this future is dropped.
            let caller_alive = Arc::new(());
            let caller = Arc::downgrade(&caller_alive);
            let job = move |permit: &Arc<Permit>| {
                permit.cancel_if(move || caller.strong_count() == 0);
                job();
            };
            self.submit(Length::Cold, work, job).await
        })
    }
}

/// Moves the task to the large-request pool if `bytes` is at least [`LARGE_RESPONSE_BYTES`].
pub(crate) async fn offload_if_large(bytes: usize) {
    if bytes >= LARGE_RESPONSE_BYTES {
        runtime::offload::enter_heavy().await;
    }
}

#[cfg(test)]
mod tests {
    use runtime::sim::SimClock;

    use super::*;

    #[tokio::test]
    async fn time_without_a_cpu_counts_only_towards_the_retryable_limit() {
        let minute = Duration::from_secs(60);
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let pool = Pool::start("reads", 2, 2, clock.clone()).unwrap();
        let admission = Admission::for_test(clock.clone());
        let reads = Reads::new(pool, admission, clock.clone(), minute, MemoryQuota::new(1 << 20));

        let starved = move |budget: &ReadBudget<'_>| {
            clock.advance(2 * minute);
            Ok(budget.check(0)?)
        };
        reads.run(usize::MAX, None, starved.clone()).await.unwrap();
        let error = reads.run(usize::MAX, Some(minute), starved).await.unwrap_err();
        assert!(matches!(error, Error::Region(RegionError::ServerIsBusy { .. })), "{error}");
        reads.stop();
    }
}
