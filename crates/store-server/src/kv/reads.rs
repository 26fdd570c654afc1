//! Read scheduling. Short reads run inline on their connection's thread, and long reads run in the
//! read pool.
//!
//! The cost of a read is not known in advance: a scan for ten keys may have to skip a million
//! tombstones. Switching threads costs about as much as reading fifty pairs, so a read starts
//! inline with a small budget. A read that exhausts the budget restarts in the pool. A read that is
//! known to exceed the budget starts in the pool.
//!
//! The size of a response is not known in advance either. All responses share one [`MemoryQuota`].
//! A read that cannot reserve enough memory releases its reservation, waits for a larger
//! reservation and restarts.
//!
//! Admission control decides the order in which reads enter the pool. A read in the pool is aborted
//! when the client cancels the request or the deadline passes.

use std::{
    any::Any,
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use engine::Meter;
use rpc::admission::memory_quota::{self, MemoryQuota, Reservation, SharedReservation};
use runtime::{
    Clock, Pool,
    pool::{Length, Permit, Statistics},
    wait::{self, Wait},
};
use storage::Error;
use store_control::admission::{Kind, Lane, Rejection, Work};
use tokio::sync::oneshot;
use types::{RegionError, catalogue::Subcode, limits};

use super::{
    admission::{Admission, WORK},
    coprocessor::cache::CacheValidator,
};

/// The number of cursor steps between checks for cancellation and timeout. This many steps take
/// about 250 µs.
const STEPS_PER_CHECK: u64 = 1024;

/// Responses of at least this many bytes are sent from the large-request pool, so that they do not
/// delay other requests.
const LARGE_RESPONSE_BYTES: usize = 64 << 10;

/// Schedules the reads of one store. Clones share the pool and the memory quota.
#[derive(Clone, Debug)]
pub(crate) struct Reads {
    pool: Pool,
    admission: Admission,
    clock: Arc<dyn Clock>,
    timeout: Duration,
    memory: MemoryQuota,
    cache_validator: Arc<CacheValidator>,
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

/// Decides whether a read in the pool may continue.
#[derive(Clone, Debug)]
struct PoolReadControl {
    permit: Arc<Permit>,
    client: Weak<()>,
    clock: Arc<dyn Clock>,
    deadline: Duration,
}

impl PoolReadControl {
    /// Runs `read` on this thread of the pool. Returns its outcome and its duration.
    fn run(
        &self,
        mut read: PoolRead,
        reservation: &SharedReservation,
        timeout: Duration,
    ) -> (PoolOutcome, Duration) {
        let control = self.clone();
        let refill = move || if control.may_continue() { STEPS_PER_CHECK } else { 0 };
        let meter = Meter::refillable(refill, reservation.grow_fn());
        let may_continue = || self.may_continue();

        let start = self.clock.monotonic();
        let result = read(&ReadBudget { meter: &meter, may_continue: &may_continue, reservation });
        let work_time = self.clock.monotonic().saturating_sub(start);

        let outcome = if !matches!(result, Err(Error::Engine(engine::Error::Interrupted))) {
            PoolOutcome::Done(result)
        } else if self.is_timed_out() {
            PoolOutcome::Done(Err(timeout_error(timeout)))
        } else if reservation.denied_bytes().is_some() {
            PoolOutcome::OutOfQuota(read)
        } else {
            PoolOutcome::Preempted(read)
        };
        (outcome, work_time)
    }

    fn may_continue(&self) -> bool {
        !self.is_cancelled() && !self.is_timed_out() && self.permit.may_continue()
    }

    /// Returns true if the client is no longer waiting for the response.
    fn is_cancelled(&self) -> bool {
        self.client.strong_count() == 0
    }

    fn is_timed_out(&self) -> bool {
        self.clock.monotonic() >= self.deadline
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
    /// The read used up its time slice while the pool was running too many long reads.
    Preempted(PoolRead),
}

impl Reads {
    /// Creates a read scheduler that runs long reads in `pool` and limits each read to `timeout`.
    pub(crate) fn new(
        pool: Pool,
        admission: Admission,
        clock: Arc<dyn Clock>,
        timeout: Duration,
        memory: MemoryQuota,
    ) -> Reads {
        let cache_validator = Arc::new(CacheValidator::new(runtime::Rng::from_entropy().u64()));
        Reads { pool, admission, clock, timeout, memory, cache_validator }
    }

    /// Returns the store's admission control.
    pub(crate) fn admission(&self) -> &Admission {
        &self.admission
    }

    /// Returns the maximum duration of a read.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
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
    /// Returns any error from `read`. Also fails if the read exceeds `timeout`, if no memory
    /// becomes available within `timeout`, or if the store is overloaded.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        steps: usize,
        timeout: Duration,
        mut read: impl FnMut(&ReadBudget<'_>) -> Result<T, Error> + Send + 'static,
    ) -> Result<(T, Reservation), Error> {
        let reservation = SharedReservation::new(self.memory.empty_reservation());

        // Try the read inline, unless it is known to exceed the inline budget.
        let mut result = Err(Error::Engine(engine::Error::Interrupted));
        if steps as u64 <= limits::READ_STEPS_INLINE {
            self.run_inline(&reservation, &mut |budget| result = read(budget));
        }

        let (found, reservation) = match result {
            Err(Error::Engine(engine::Error::Interrupted)) => {
                let read: PoolRead = Box::new(move |budget| Ok(Box::new(read(budget)?)));
                let (found, reservation) = self.run_in_pool(timeout, reservation, read).await?;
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
        read(&ReadBudget { meter: &meter, may_continue: &may_continue, reservation });
    }

    /// Runs `read` in the pool, and restarts it with more memory each time that it runs out.
    async fn run_in_pool(
        &self,
        timeout: Duration,
        mut reservation: SharedReservation,
        mut read: PoolRead,
    ) -> Result<(PoolValue, Reservation), Error> {
        let deadline = self.deadline_after(timeout);
        let mut length = Length::Unknown;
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
                    length = Length::Long;
                }
            }
        }
    }

    /// Returns the deadline of a read that starts now with the given `timeout`.
    pub(crate) fn deadline_after(&self, timeout: Duration) -> Duration {
        self.clock.monotonic() + timeout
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
        timeout: Duration,
        reservation: &SharedReservation,
        read: PoolRead,
    ) -> Result<PoolOutcome, Error> {
        // The pool keeps a weak reference to this token. If this future is dropped, the pool sees
        // that the token is gone and treats the request as cancelled.
        let client_alive = Arc::new(());
        let client = Arc::downgrade(&client_alive);

        let lane = if length == Length::Long { Lane::LongRead } else { Lane::Read };
        let work = self.current_work();
        let pool = self.pool.clone();
        let clock = Arc::clone(&self.clock);
        let reservation = reservation.clone();

        // Sending fails if the request has been cancelled, and the outcome is then discarded.
        let (result_tx, result_rx) = oneshot::channel();
        let submit = move |ticket: Result<_, Rejection>| match ticket {
            Err(rejection) => drop(result_tx.send(Err(Error::from(rejection)))),
            Ok(ticket) => pool.run(length, work.arrival, move |permit| {
                drop(ticket);

                // A timeout is a final error, so the wait behind other clients must not count.
                let deadline = clock.monotonic() + timeout;
                let control =
                    PoolReadControl { permit: Arc::clone(permit), client, clock, deadline };
                drop(result_tx.send(Ok(control.run(read, &reservation, timeout))));
            }),
        };
        self.admission.submit(lane, work, Box::new(submit));

        let result = Wait::ReadPool.on(result_rx).await;
        drop(client_alive);
        let (outcome, work_time) = result.map_err(|_| self.dropped_error())??;
        wait::note_work(work_time);
        self.admission.charge(lane, &work, work_time);
        Ok(outcome)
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

/// Moves the task to the large-request pool if `bytes` is at least [`LARGE_RESPONSE_BYTES`].
pub(crate) async fn offload_if_large(bytes: usize) {
    if bytes >= LARGE_RESPONSE_BYTES {
        runtime::offload::enter_heavy().await;
    }
}

fn timeout_error(timeout: Duration) -> Error {
    let message = format!("request took longer than {timeout:?}: request less data at a time");
    Error::InvalidRequest(Subcode::ReadTimeout.tag(&message))
}
