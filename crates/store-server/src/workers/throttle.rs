//! Paces the rounds of MVCC GC and of the TTL sweep. It limits their I/O, keeps their scans from
//! blocking other tasks, and persists their progress.

use std::{future::poll_fn, pin::pin, sync::Arc, time::Duration};

use config::Config;
use runtime::{Clock, RateLimiter};
use storage::{Result, ScanCost, Storage};
use tokio::runtime::{Handle, RuntimeFlavor};

/// How often a long round persists its progress. A crash repeats at most this much work.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

/// The unused time that a job may catch up on. It covers the duration of a step and timer delays.
const BURST: Duration = Duration::from_millis(100);

/// The rate limits of one job.
pub(crate) struct Throttle {
    clock: Arc<dyn Clock>,
    scans: RateLimiter,
    writes: RateLimiter,
    last_checkpoint: Duration,
}

impl Throttle {
    pub(crate) fn new(config: &Config, clock: Arc<dyn Clock>) -> Throttle {
        Throttle {
            scans: RateLimiter::new(config.gc.max_scan_bytes_per_sec.0).with_burst(BURST),
            writes: RateLimiter::new(config.gc.max_write_bytes_per_sec.0).with_burst(BURST),
            last_checkpoint: clock.monotonic(),
            clock,
        }
    }

    /// Persists the progress of scans. Call this method before and after a round.
    pub(super) fn checkpoint(&mut self, storage: &Storage) -> Result<()> {
        self.last_checkpoint = self.clock.monotonic();
        allow_blocking(|| storage.checkpoint_scans())
    }

    /// Accounts for a step, and waits until the limits allow the next one.
    pub(super) async fn after_step(&mut self, storage: &Storage, cost: ScanCost) -> Result<()> {
        if self.clock.monotonic() >= self.last_checkpoint + CHECKPOINT_INTERVAL {
            self.checkpoint(storage)?;
        }

        match self.delay(cost) {
            Duration::ZERO => tokio::task::yield_now().await,
            delay => tokio::time::sleep(delay).await,
        }
        Ok(())
    }

    fn delay(&mut self, cost: ScanCost) -> Duration {
        let now = self.clock.monotonic();
        self.scans
            .consume(now, cost.scanned_bytes)
            .max(self.writes.consume(now, cost.written_bytes))
    }
}

/// Runs a future that reads the disk when it is polled.
pub(super) async fn scanning<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    poll_fn(|cx| allow_blocking(|| future.as_mut().poll(cx))).await
}

/// Moves this thread's other tasks to another thread during `work`, if the runtime can do that.
/// Unlike a spawned job, `work` cannot keep the store open after its task has been stopped.
pub(crate) fn allow_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}

#[cfg(test)]
mod tests {
    use runtime::sim::SimClock;

    use super::*;

    #[test]
    fn stricter_limit_applies_and_idle_time_earns_one_burst() {
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let mut cost = ScanCost::default();
        cost.scanned_bytes = 6000;
        cost.written_bytes = 200;

        for (scan_limit, write_limit, seconds) in [(1000, 100, 6), (6000, 100, 2), (0, 0, 0)] {
            let mut config = Config::default();
            config.gc.max_scan_bytes_per_sec.0 = scan_limit;
            config.gc.max_write_bytes_per_sec.0 = write_limit;
            let mut throttle = Throttle::new(&config, clock.clone());
            let expected = Duration::from_secs(seconds);

            clock.advance(Duration::from_secs(3600));
            let delay = throttle.delay(cost);
            assert_eq!(delay, expected.saturating_sub(BURST));
            clock.advance(delay);
            assert_eq!(throttle.delay(cost), expected);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_a_scan() {
        let scan = scanning(async {
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            receiver.recv_timeout(Duration::from_secs(120))
        });
        assert_eq!(tokio::spawn(scan).await.unwrap(), Ok(()));
    }
}
