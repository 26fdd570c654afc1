//! How long something can't be had: clients that ask for it all the time, and the moments of their answers.
//!
//! One probe writes a key with short patience, another one draws timestamps. A gap is the longest time between two answers
//! around a fault, the last one before it included. It is measured as a client sees it, with its connections and its
//! knowledge of leaders.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use tokio::{sync::watch, task::JoinSet, time::Instant};

use crate::{
    kv::{Answer, Kv},
    monitor::Monitor,
};

/// The key. It lies behind all keys of the load, in their last region.
pub const PROBE_KEY: Bytes = Bytes::from_static(b"chaos/probe");

/// How long a client waits between two questions.
const ASK_EVERY: Duration = Duration::from_millis(10);

/// The clients. They end when this is dropped.
#[derive(Debug, Default)]
pub struct Probe {
    /// Moments of answers: the last one before the window was opened, and those since.
    moments: Arc<Mutex<Vec<Instant>>>,
    /// When the latest of the questions that were answered began.
    begun: watch::Sender<Option<Instant>>,
    tasks: JoinSet<()>,
}

impl Probe {
    /// Has each of `clients`, whose calls should have little patience, write the key.
    pub fn start_writes<K: Kv>(&mut self, clients: &[K]) {
        self.start(clients, |client| async move {
            client.put(PROBE_KEY, Bytes::from_static(b"probe")).await
        });
    }

    /// Has each of `clients` draw timestamps, which are held against all others.
    pub fn start_timestamps<K: Kv>(&mut self, clients: &[K], monitor: &Monitor) {
        let monitor = monitor.clone();
        self.start(clients, move |client| {
            let monitor = monitor.clone();
            async move { monitor.timestamp(client.timestamp()).await.map(drop) }
        });
    }

    /// Stops the clients. The measurement window stays open.
    pub async fn stop(&mut self) {
        self.tasks.shutdown().await;
    }

    fn start<K: Kv, F>(
        &mut self,
        clients: &[K],
        ask: impl Fn(K) -> F + Clone + Send + Sync + 'static,
    ) where
        F: Future<Output = Answer<()>> + Send + 'static,
    {
        for client in clients {
            let (client, moments, change) =
                (client.clone(), Arc::clone(&self.moments), self.begun.clone());
            let ask = ask.clone();
            self.tasks.spawn(async move {
                loop {
                    let begun = Instant::now();
                    if ask(client.clone()).await.is_ok() {
                        moments.lock().expect("nobody panics with it").push(Instant::now());
                        change.send_modify(|last| *last = (*last).max(Some(begun)));
                    }
                    tokio::time::sleep(ASK_EVERY).await;
                }
            });
        }
    }

    /// Opens a new window: what was before counts no more, but the last answer.
    pub fn open_window(&self) {
        let mut moments = self.moments.lock().expect("nobody panics with it");
        let old = moments.len().saturating_sub(1);
        moments.drain(..old);
    }

    /// The longest time without an answer since the window was opened, up to now.
    pub fn longest_gap(&self) -> Duration {
        let moments = self.moments.lock().expect("nobody panics with it");
        longest(&moments, Instant::now())
    }

    /// Waits for an answer to a question that is asked after now. Whether there was one in time.
    pub async fn answers_within(&self, limit: Duration) -> bool {
        let now = Instant::now();
        let mut begun = self.begun.subscribe();
        let answered = begun.wait_for(|begun| begun.is_some_and(|begun| now < begun));
        matches!(tokio::time::timeout(limit, answered).await, Ok(Ok(_)))
    }
}

fn longest(seen: &[Instant], now: Instant) -> Duration {
    let ends = seen.iter().skip(1).chain(std::iter::once(&now));
    seen.iter()
        .zip(ends)
        .map(|(from, to)| to.saturating_duration_since(*from))
        .max()
        .unwrap_or_default()
}

/// The value that so many percent of `sorted` do not exceed.
pub fn percentile(sorted: &[u64], percent: usize) -> u64 {
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_gap_counts_the_write_before_and_the_time_since() {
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
    fn percentiles_are_values_that_were_there() {
        let values: Vec<u64> = (1..=30).collect();
        assert_eq!((percentile(&values, 50), percentile(&values, 99)), (15, 30));
        assert_eq!((percentile(&[7], 50), percentile(&[], 99)), (7, 0));
    }
}
