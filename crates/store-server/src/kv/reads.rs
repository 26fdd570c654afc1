//! Read scheduling. Short reads run inline on their connection's thread, and long reads run in the
//! read pool.
//!
//! The cost of a read is not known in advance: a scan for ten keys may have to skip a million
//! tombstones. Switching threads costs about as much as reading fifty pairs, so a read starts
//! inline with a small budget unless it is already known to exceed it. A read that exhausts the
//! budget restarts in the pool.
//!
//! The size of a response is not known in advance either. All responses share one [`MemoryQuota`].
//! A read that cannot reserve enough memory releases its reservation, waits for a larger one and
//! restarts.
//!
//! A read in the pool is aborted when its client cancels the request or its deadline passes.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use engine::Meter;
use rpc::admission::memory_quota::{self, Growth, Held, MemoryQuota};
use runtime::{
    Clock, Pool,
    pool::{Outcome, Statistics, Turn},
};
use storage::Error;
use tokio::sync::oneshot;
use types::{RegionError, limits};

/// The number of cursor steps between checks for cancellation and timeout. This takes about 250 µs.
const STEPS_AT_ONCE: u64 = 1024;

/// Responses of at least this many bytes are sent from the large-request pool, so that they do not
/// delay other requests.
const LARGE_ANSWER: usize = 64 << 10;

/// Schedules the reads of one store. Clones share the pool and the memory quota.
#[derive(Clone, Debug)]
pub(crate) struct Reads {
    pool: Pool,
    clock: Arc<dyn Clock>,
    time_max: Duration,
    memory: MemoryQuota,
}

/// The time and memory budget of one read attempt.
pub(crate) struct Allowed<'a> {
    /// Counts the read's cursor steps and the bytes that it retains.
    pub(crate) meter: &'a Arc<Meter>,
    goes_on: &'a dyn Fn() -> bool,
    growth: &'a Growth,
}

impl Allowed<'_> {
    /// Checks that the read may continue and grows its memory reservation to a total of `bytes`.
    /// Used for computation that does not go through the meter.
    ///
    /// # Errors
    /// Returns `Interrupted` if the read must stop. The read must propagate this error.
    pub(crate) fn check(&self, bytes: usize) -> Result<(), engine::Error> {
        if (self.goes_on)() && self.growth.grow(bytes) {
            Ok(())
        } else {
            Err(engine::Error::Interrupted)
        }
    }

    /// Takes the memory reservation of the completed response.
    pub(crate) fn held(&self) -> Held {
        self.growth.end()
    }
}

/// Decides whether a read in the pool may continue.
#[derive(Clone, Debug)]
struct Patience {
    turn: Arc<Turn>,
    client: Weak<()>,
    clock: Arc<dyn Clock>,
    ends: Duration,
}

impl Patience {
    fn goes_on(&self) -> bool {
        !self.is_alone() && !self.is_over() && self.turn.goes_on()
    }

    /// Returns true if the client is no longer waiting for the response.
    fn is_alone(&self) -> bool {
        self.client.strong_count() == 0
    }

    fn is_over(&self) -> bool {
        self.ends <= self.clock.monotonic()
    }
}

/// The outcome of running a read in the pool.
enum Ran<T, R> {
    /// The read succeeded or failed.
    Done(Result<T, Error>),
    /// The read exceeded its memory reservation. The closure is returned so that it can be
    /// restarted.
    Lacks(R),
}

impl Reads {
    /// Creates a read scheduler that runs long reads in `pool` and limits each read to `timeout`.
    pub(crate) fn new(
        pool: Pool,
        clock: Arc<dyn Clock>,
        time_max: Duration,
        memory: MemoryQuota,
    ) -> Reads {
        Reads { pool, clock, time_max, memory }
    }

    /// Returns the maximum duration of a read.
    pub(crate) fn time_max(&self) -> Duration {
        self.time_max
    }

    /// Returns the memory quota that all responses share.
    pub(crate) fn memory(&self) -> &MemoryQuota {
        &self.memory
    }

    pub(crate) fn statistics(&self) -> Statistics {
        self.pool.statistics()
    }

    /// Stops the read pool and aborts its reads. Blocks until the pool has stopped.
    pub(crate) fn stop(&self) {
        self.pool.stop();
    }

    /// Runs `read`, which costs at least `steps` cursor steps, and returns its result with the
    /// response's memory reservation. `read` may be called several times.
    ///
    /// # Errors
    /// Returns any error from `read`. Also fails if the read exceeds `timeout`, if it cannot
    /// reserve memory within that time, or if the pool's queue is full.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        steps: usize,
        time_max: Duration,
        mut read: impl FnMut(&Allowed<'_>) -> Result<T, Error> + Send + 'static,
    ) -> Result<(T, Held), Error> {
        let now = self.clock.monotonic();
        let mut growth = Growth::new(self.memory.begin());
        if steps as u64 <= limits::READ_STEPS_INLINE {
            let ends = now + limits::READ_TIME_INLINE;
            let meter = Meter::brief(limits::READ_STEPS_INLINE, growth.room());
            let done = {
                let goes_on = || self.clock.monotonic() < ends;
                read(&Allowed { meter: &meter, goes_on: &goes_on, growth: &growth })
            };
            if !matches!(done, Err(Error::Engine(engine::Error::Interrupted))) {
                return ended(done, growth.end()).await;
            }
        }
        let ends = self.ends_after(time_max);
        loop {
            if let Some(bytes) = growth.lacks() {
                // Release the reservation before waiting, so that waiting reads cannot block each
                // other.
                drop(growth.end());
                growth = Growth::new(self.room_for(bytes, ends).await?);
            }
            match self.run_in_pool((time_max, ends), &growth, read).await? {
                Ran::Done(result) => return ended(result, growth.end()).await,
                Ran::Lacks(again) => read = again,
            }
        }
    }

    /// Returns the deadline of a read that starts now with the given `timeout`.
    pub(crate) fn ends_after(&self, time_max: Duration) -> Duration {
        self.clock.monotonic() + time_max
    }

    /// Waits for a new reservation for a response that was abandoned after growing to `bytes` (see
    /// [`MemoryQuota::wait`]).
    ///
    /// # Errors
    /// Returns an error if the deadline passes first, or if the response can never fit in the
    /// quota.
    pub(crate) async fn room_for(&self, bytes: usize, ends: Duration) -> Result<Held, Error> {
        let left = ends.saturating_sub(self.clock.monotonic());
        let waited = tokio::time::timeout(left, self.memory.wait(bytes)).await;
        waited.unwrap_or_else(|_| Err(memory_quota::busy()))
    }

    async fn run_in_pool<T, R>(
        &self,
        (time_max, ends): (Duration, Duration),
        growth: &Growth,
        read: R,
    ) -> Result<Ran<T, R>, Error>
    where
        T: Send + 'static,
        R: FnMut(&Allowed<'_>) -> Result<T, Error> + Send + 'static,
    {
        let (answer, answered) = oneshot::channel();
        let mut begun = Some((read, answer));
        // Dropped together with this future, which tells the pool that the request was cancelled.
        let waits = Arc::new(());
        let (client, clock) = (Arc::downgrade(&waits), Arc::clone(&self.clock));
        let growth = growth.clone();
        let work = move |turn: &Arc<Turn>| {
            let Some((mut read, answer)) = begun.take() else { return Outcome::Done };
            let turn = Arc::clone(turn);
            let patience =
                Patience { turn, client: client.clone(), clock: Arc::clone(&clock), ends };
            let asked = patience.clone();
            let more = move || if asked.goes_on() { STEPS_AT_ONCE } else { 0 };
            let meter = Meter::patient(more, growth.room());
            let goes_on = || patience.goes_on();
            let ran = match read(&Allowed { meter: &meter, goes_on: &goes_on, growth: &growth }) {
                Err(Error::Engine(engine::Error::Interrupted)) => match patience.is_over() {
                    _ if patience.is_alone() => return Outcome::Done,
                    true => Ran::Done(Err(took_too_long(time_max))),
                    false if growth.lacks().is_some() => Ran::Lacks(read),
                    false => {
                        begun = Some((read, answer));
                        return Outcome::Again;
                    }
                },
                result => Ran::Done(result),
            };
            // The request may have been cancelled.
            let _ = answer.send(ran);
            Outcome::Done
        };
        self.pool.run(work).map_err(|full| self.busy(&full.to_string()))?;
        let ran = answered.await;
        drop(waits);
        match ran {
            Ok(ran) => Ok(ran),
            Err(_) if self.pool.is_stopped() => Err(self.busy("the store is stopping")),
            Err(_) => {
                let what = "internal error: the read panicked, see the store's log for details";
                Err(Error::InvalidRequest(what.to_owned()))
            }
        }
    }

    fn busy(&self, why: &str) -> Error {
        let retry_after = if self.pool.is_stopped() {
            limits::RETRY_STOPPED_AFTER
        } else {
            limits::RETRY_READS_AFTER
        };
        RegionError::ServerIsBusy { reason: format!("read pool: {why}"), retry_after }.into()
    }
}

/// Pairs a read's result with its memory reservation. A large result first moves the task to the
/// large-request pool, because encoding it is slow.
async fn ended<T>(result: Result<T, Error>, held: Held) -> Result<(T, Held), Error> {
    turn_for(held.bytes()).await;
    result.map(|found| (found, held))
}

/// Moves the task to the large-request pool if a response of `bytes` bytes counts as large.
pub(crate) async fn turn_for(bytes: usize) {
    if LARGE_ANSWER <= bytes {
        runtime::aside::turn().await;
    }
}

fn took_too_long(time_max: Duration) -> Error {
    Error::InvalidRequest(format!(
        "request took longer than {time_max:?}: request less data at a time"
    ))
}
