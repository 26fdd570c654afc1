//! The probes that need I/O: fetching a timestamp, and reading from the engine. The raftstore
//! probes replication (`raftstore/store/health/prober.rs`).

use std::{sync::Arc, time::Duration};

use engine::ColumnFamily;
use rpc::net::listen;
use storage::TimestampOracle as _;
use tokio::time::{Instant, sleep};
use types::{KeyRange, health::PROBE_INTERVAL, sync::Mutex};

use super::{HealthWatcher, INTERVAL};

/// The start of a probe that has not succeeded yet.
#[derive(Debug, Default)]
pub(super) struct Attempt(Mutex<Option<Instant>>);

impl Attempt {
    pub(super) fn age(&self) -> Duration {
        self.0.lock().map_or(Duration::ZERO, |start| start.elapsed())
    }

    /// Runs a probe, and returns the pause before the next one.
    async fn run(&self, probe: impl Future<Output = Result<(), String>>) -> Duration {
        self.0.lock().get_or_insert_with(Instant::now);
        if let Err(error) = probe.await {
            tracing::debug!(%error, "health probe failed");
            return INTERVAL;
        }
        *self.0.lock() = None;
        PROBE_INTERVAL
    }
}

impl HealthWatcher {
    pub(super) async fn keep_fetching_timestamps(&self) {
        let mut pause = PROBE_INTERVAL;
        loop {
            sleep(pause).await;
            // A timestamp makes the scheduler write. A failed probe is repeated all the same.
            while self.health.admission.activity().is_idle() && pause == PROBE_INTERVAL {
                sleep(INTERVAL).await;
            }

            let fetch = async { self.scheduler.timestamp().await.map(drop) };
            pause = self.health.timestamp.run(fetch).await;
        }
    }

    /// Reads the start key of one region after another. Finishes its I/O before it returns.
    pub(super) async fn keep_reading(&self) {
        let mut pause = PROBE_INTERVAL;
        let mut rest = KeyRange::all();
        loop {
            tokio::select! {
                () = sleep(pause) => {}
                () = listen::until_draining(self.process.phase()) => return,
            }

            let view = self.storage.raft().views().first_in(&rest);
            let range = view.map_or_else(KeyRange::all, |view| view.region.range.clone());
            // The engine has no empty key.
            let key = if range.start.is_empty() { vec![0].into() } else { range.start };
            let engine = Arc::clone(&self.engine);
            let get = move || engine.snapshot()?.get(ColumnFamily::Default, &key);
            let read = async {
                let result = tokio::task::spawn_blocking(get).await.map_err(|e| e.to_string())?;
                // Corruption has its own fault, and leaves the other keys readable.
                if let Err(error) = result
                    && !error.is_corrupt_data()
                {
                    return Err(error.to_string());
                }
                rest.start = range.end;
                Ok(())
            };
            pause = self.health.read.run(read).await;
        }
    }
}
