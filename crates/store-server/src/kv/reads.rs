//! Where reads run: on the thread of their connection while they are short, else in the read pool.
//!
//! How long a read takes nobody knows before: a scan of ten keys may have to pass a million removed ones. So every read begins
//! where its request arrived, and may do little there: a change of threads costs as much as some fifty pairs. What uses that up
//! begins anew in the pool.
//!
//! Nor does anybody know how large its answer gets. All answers share one memory ([`MemoryQuota`]): a read that finds
//! no room there gives up what it has, waits, and begins anew with room for more.
//!
//! In the pool a read ends when nobody waits for its answer any more, and when it has taken too long.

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

/// Steps of cursors between two questions whether to go on: about a quarter of a millisecond.
const STEPS_AT_ONCE: u64 = 1024;

/// Answers of so many bytes are written out where they hold up nobody.
const LARGE_ANSWER: usize = 64 << 10;

/// The reads of one store. Clones are the same.
#[derive(Clone, Debug)]
pub(crate) struct Reads {
    pool: Pool,
    clock: Arc<dyn Clock>,
    time_max: Duration,
    memory: MemoryQuota,
}

/// What a read may do.
pub(crate) struct Allowed<'a> {
    /// Counts what it does with the data, and what it keeps of them.
    pub(crate) meter: &'a Arc<Meter>,
    goes_on: &'a dyn Fn() -> bool,
    growth: &'a Growth,
}

impl Allowed<'_> {
    /// Whether it may go on, and hold `bytes` in all. For work that is none with the data.
    ///
    /// # Errors
    /// It may not, and returns this error.
    pub(crate) fn check(&self, bytes: usize) -> Result<(), engine::Error> {
        if (self.goes_on)() && self.growth.grow(bytes) {
            Ok(())
        } else {
            Err(engine::Error::Interrupted)
        }
    }

    /// What is held for the answer, once that is complete.
    pub(crate) fn held(&self) -> Held {
        self.growth.end()
    }
}

/// Who is asked in the pool whether a read may go on.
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

    /// Whether nobody waits for the answer any more.
    fn is_alone(&self) -> bool {
        self.client.strong_count() == 0
    }

    fn is_over(&self) -> bool {
        self.ends <= self.clock.monotonic()
    }
}

/// How a read in the pool ended.
enum Ran<T, R> {
    /// It is over.
    Done(Result<T, Error>),
    /// It had no room for its answer; here it is, to begin anew.
    Lacks(R),
}

impl Reads {
    /// Reads that take `time_max` at most, in `pool` if they are long.
    pub(crate) fn new(
        pool: Pool,
        clock: Arc<dyn Clock>,
        time_max: Duration,
        memory: MemoryQuota,
    ) -> Reads {
        Reads { pool, clock, time_max, memory }
    }

    /// How long a read may take.
    pub(crate) fn time_max(&self) -> Duration {
        self.time_max
    }

    /// The memory that answers share.
    pub(crate) fn memory(&self) -> &MemoryQuota {
        &self.memory
    }

    pub(crate) fn statistics(&self) -> Statistics {
        self.pool.statistics()
    }

    /// Ends all reads. Blocks.
    pub(crate) fn stop(&self) {
        self.pool.stop();
    }

    /// Carries out `read`, which takes `steps` of cursors at least, and returns what is held for the answer. It may be called
    /// several times.
    ///
    /// # Errors
    /// Those of `read`; it takes longer than `time_max`, or finds no room in that time; too many others wait.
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
                // Whoever waits holds nothing.
                drop(growth.end());
                growth = Growth::new(self.room_for(bytes, ends).await?);
            }
            match self.run_in_pool((time_max, ends), &growth, read).await? {
                Ran::Done(result) => return ended(result, growth.end()).await,
                Ran::Lacks(again) => read = again,
            }
        }
    }

    /// Until when a read may go on that takes `time_max` at most and begins now.
    pub(crate) fn ends_after(&self, time_max: Duration) -> Duration {
        self.clock.monotonic() + time_max
    }

    /// Waits for the memory of an answer that had come to `bytes` and was given up ([`MemoryQuota::wait`]).
    ///
    /// # Errors
    /// There was none until the read had to end, or there never will be.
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
        // Dropped together with this future.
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
            // Nobody may want it any more.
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
                let what = "a bug ended the request; the store's log has its message";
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
        RegionError::ServerIsBusy { reason: format!("reads: {why}"), retry_after }.into()
    }
}

/// What was read, with what is held for it. To make a large answer of it takes long.
async fn ended<T>(result: Result<T, Error>, held: Held) -> Result<(T, Held), Error> {
    turn_for(held.bytes()).await;
    result.map(|found| (found, held))
}

/// Waits until there is time to send so many bytes.
pub(crate) async fn turn_for(bytes: usize) {
    if LARGE_ANSWER <= bytes {
        runtime::aside::turn().await;
    }
}

fn took_too_long(time_max: Duration) -> Error {
    Error::InvalidRequest(format!(
        "the request took longer than {time_max:?}: ask for less at once"
    ))
}
