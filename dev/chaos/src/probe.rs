//! Availability probes, which send requests continuously and record when they succeed.
//!
//! One probe writes a key with a short timeout, and another probe fetches timestamps. The *gap* of
//! a fault is the longest interval between two consecutive successes, counting from the last
//! success before the fault. The gap is measured at the client, so it includes reconnects and
//! leader discovery.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{sync::watch, task::JoinSet, time::Instant};
use types::sync::Mutex;

use crate::{
    kv::{CallResult, Kv},
    monitor::Monitor,
};

/// The key that the write probe uses. It sorts after all raw workload keys, so it belongs to the
/// last region of the raw workload.
pub const PROBE_KEY: Bytes = Bytes::from_static(b"chaos/probe");

/// A set of probe tasks and their measurements. Dropping this value aborts the tasks.
#[derive(Debug)]
pub struct Probe {
    /// The delay between a client's requests.
    interval: Duration,
    /// The times of successful responses in the current window. The first entry is the last success
    /// before the window.
    successes: Arc<Mutex<Vec<Instant>>>,
    /// The latest start time of any successful request.
    started: watch::Sender<Option<Instant>>,
    tasks: JoinSet<()>,
}

impl Probe {
    /// Creates a probe without tasks. Its clients will wait for `interval` after each request.
    pub fn new(interval: Duration) -> Probe {
        Probe {
            interval,
            successes: Arc::default(),
            started: watch::Sender::default(),
            tasks: JoinSet::new(),
        }
    }

    /// Starts writing the probe key from each client. The clients should have a short timeout.
    pub fn start_writes<K: Kv>(&mut self, clients: &[K]) {
        self.start(clients, |client| async move {
            client.put(PROBE_KEY, Bytes::from_static(b"probe")).await
        });
    }

    /// Starts fetching timestamps from each client. `monitor` checks the timestamps for uniqueness
    /// and order.
    pub fn start_timestamps<K: Kv>(&mut self, clients: &[K], monitor: &Monitor) {
        let monitor = monitor.clone();
        self.start(clients, move |client| {
            let monitor = monitor.clone();
            async move { monitor.timestamp(client.timestamp()).await.map(drop) }
        });
    }

    /// Stops the probe tasks. The measurement window stays open.
    pub async fn stop(&mut self) {
        self.tasks.shutdown().await;
    }

    fn start<K: Kv, F>(
        &mut self,
        clients: &[K],
        request: impl Fn(K) -> F + Clone + Send + Sync + 'static,
    ) where
        F: Future<Output = CallResult<()>> + Send + 'static,
    {
        for client in clients {
            let client = client.clone();
            let successes = Arc::clone(&self.successes);
            let change = self.started.clone();
            let request = request.clone();
            let interval = self.interval;
            self.tasks.spawn(async move {
                loop {
                    let started = Instant::now();
                    if request(client.clone()).await.is_ok() {
                        successes.lock().push(Instant::now());
                        change.send_modify(|last| *last = (*last).max(Some(started)));
                    }
                    tokio::time::sleep(interval).await;
                }
            });
        }
    }

    /// Starts a new measurement window, discarding all successes except the latest.
    pub fn open_window(&self) {
        let mut successes = self.successes.lock();
        let old = successes.len().saturating_sub(1);
        successes.drain(..old);
    }

    /// Returns the longest interval without a success in the current window, up to now.
    pub fn longest_gap(&self) -> Duration {
        let successes = self.successes.lock();
        longest(&successes, Instant::now())
    }

    /// Waits until a request succeeds. Only requests that start after this call count. Returns
    /// false if no such request succeeds within `limit`.
    pub async fn succeeds_within(&self, limit: Duration) -> bool {
        let now = Instant::now();
        let mut started = self.started.subscribe();
        let succeeded = started.wait_for(|started| started.is_some_and(|started| now < started));
        matches!(tokio::time::timeout(limit, succeeded).await, Ok(Ok(_)))
    }
}

fn longest(successes: &[Instant], now: Instant) -> Duration {
    let ends = successes.iter().skip(1).chain(std::iter::once(&now));
    successes
        .iter()
        .zip(ends)
        .map(|(from, to)| to.saturating_duration_since(*from))
        .max()
        .unwrap_or_default()
}

/// Returns the nearest-rank percentile of `sorted`, or 0 if it is empty.
pub fn percentile(sorted: &[u64], percent: usize) -> u64 {
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_gap_includes_time_since_last_success() {
        let begin = Instant::now();
        let at = |millis| begin + Duration::from_millis(millis);
        assert_eq!(
            longest(&[at(0), at(10), at(700), at(720)], at(730)),
            Duration::from_millis(690)
        );
        assert_eq!(longest(&[at(5)], at(30)), Duration::from_millis(25));
        assert_eq!(longest(&[], at(30)), Duration::ZERO);
    }

    #[test]
    fn percentile_uses_nearest_rank() {
        let values: Vec<u64> = (1..=30).collect();
        assert_eq!((percentile(&values, 50), percentile(&values, 99)), (15, 30));
        assert_eq!((percentile(&[7], 50), percentile(&[], 99)), (7, 0));
    }
}
