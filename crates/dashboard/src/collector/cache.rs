//! A value that is computed on demand and shared by all requests.
//!
//! One worker computes the value, so any number of open pages cause one computation at a time. The
//! worker runs in the scheduler's task set and not in a request, so a slow computation neither
//! delays a response nor is cancelled with it. A request may therefore get an old value, and
//! always gets the value's age.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};

/// A value is reused for at least this long.
const FRESH_MIN: Duration = Duration::from_secs(1);

/// A value stays fresh for this multiple of its cost, so a worker is busy a fifth of the time at
/// most.
const FRESH_PER_COST: u32 = 4;

/// How long a request waits for a new value. It waits less if the old value was still fresh at the
/// page's previous update, two seconds ago.
const WAIT_MAX: Duration = Duration::from_millis(1800);
const WAIT_IF_RECENT: Duration = Duration::from_millis(500);
const RECENT: Duration = Duration::from_millis(2500);

/// A value is dropped after this long without a request.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// The side of a cache that requests use.
pub(crate) struct Cache<T> {
    entry: watch::Receiver<Option<Entry<T>>>,
    demand: Arc<Notify>,
}

/// The side of a cache that computes the value.
pub(crate) struct Worker<T> {
    entry: watch::Sender<Option<Entry<T>>>,
    demand: Arc<Notify>,
}

/// A value from a cache.
#[derive(Debug, PartialEq)]
pub(crate) struct Aged<T> {
    pub(crate) value: Arc<T>,
    /// The time since the computation started.
    pub(crate) age_ms: u64,
}

struct Entry<T> {
    value: Arc<T>,
    started_at: Instant,
    computed_at: Instant,
    fresh_for: Duration,
}

impl<T> Entry<T> {
    fn is_fresh(&self) -> bool {
        self.computed_at.elapsed() < self.fresh_for
    }

    fn aged(&self) -> Aged<T> {
        let age_ms = u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        Aged { value: Arc::clone(&self.value), age_ms }
    }
}

/// Creates an empty cache and its worker.
pub(crate) fn new<T>() -> (Cache<T>, Worker<T>) {
    let (sender, receiver) = watch::channel(None);
    let demand = Arc::<Notify>::default();
    (Cache { entry: receiver, demand: Arc::clone(&demand) }, Worker { entry: sender, demand })
}

impl<T> Cache<T> {
    /// Returns a fresh value, or the previous value if the worker takes too long or has stopped.
    /// Returns `None` if there is neither.
    pub(crate) async fn get(&self) -> Option<Aged<T>> {
        let mut receiver = self.entry.clone();
        let wait = match &*receiver.borrow_and_update() {
            Some(entry) if entry.is_fresh() => return Some(entry.aged()),
            Some(entry) if entry.computed_at.elapsed() < entry.fresh_for + RECENT => WAIT_IF_RECENT,
            _ => WAIT_MAX,
        };
        self.demand.notify_one();
        let computed =
            async { while receiver.changed().await.is_ok() && receiver.borrow().is_none() {} };
        let _ = timeout(wait, computed).await;
        self.entry.borrow().as_ref().map(Entry::aged)
    }
}

impl<T> Worker<T> {
    /// Computes the value whenever a request needs it, and never returns. `compute` returns the
    /// value and its cost, which should exclude the time spent waiting for unresponsive nodes. If
    /// `compute` returns `None`, the previous value stays.
    pub(crate) async fn run<F>(self, compute: impl Fn() -> F)
    where
        F: Future<Output = Option<(T, Duration)>>,
    {
        loop {
            if timeout(IDLE_MAX, self.demand.notified()).await.is_err() {
                self.entry.send_replace(None);
                self.demand.notified().await;
            }
            if self.entry.borrow().as_ref().is_some_and(Entry::is_fresh) {
                continue;
            }

            let started_at = Instant::now();
            if let Some((value, cost)) = compute().await {
                let value = Arc::new(value);
                let fresh_for = FRESH_MIN.max(cost * FRESH_PER_COST);
                let entry = Entry { value, started_at, computed_at: Instant::now(), fresh_for };
                self.entry.send_replace(Some(entry));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Returns a cache whose nth computation takes `delay` and returns n.
    fn counting(delay: Duration) -> (Cache<u32>, Arc<AtomicU32>) {
        let (cache, worker) = new();
        let runs = Arc::<AtomicU32>::default();
        let counter = Arc::clone(&runs);
        tokio::spawn(worker.run(move || {
            let nth = counter.fetch_add(1, Relaxed) + 1;
            async move {
                sleep(delay).await;
                Some((nth, Duration::ZERO))
            }
        }));
        (cache, runs)
    }

    #[tokio::test(start_paused = true)]
    async fn many_requests_share_one_computation_and_none_causes_none() {
        let (cache, runs) = counting(Duration::from_millis(100));
        for round in 1..=3 {
            sleep(Duration::from_secs(3600)).await;
            let values = join_all((0..50).map(|_| cache.get())).await;
            assert!(values.iter().all(|value| value.as_ref().is_some_and(|it| *it.value == round)));
            assert_eq!(cache.get().await, Some(Aged { value: Arc::new(round), age_ms: 100 }));
            assert_eq!(runs.load(Relaxed), round);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_computation_does_not_delay_requests() {
        let (cache, _) = counting(Duration::from_secs(5));
        let start = Instant::now();
        assert_eq!((cache.get().await, start.elapsed()), (None, WAIT_MAX));
        sleep(Duration::from_secs(5)).await;
        let start = Instant::now();
        // The age includes the computation and both waits.
        let old = Aged { value: Arc::new(1), age_ms: 7300 };
        assert_eq!((cache.get().await, start.elapsed()), (Some(old), WAIT_IF_RECENT));
    }
}
