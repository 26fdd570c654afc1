//! Paces the rounds of MVCC GC and of the TTL sweep. It limits their I/O, keeps their scans from
//! blocking other tasks, and persists their progress.

use std::{future::poll_fn, pin::pin, sync::Arc, time::Duration};

use config::Config;
use rpc::live_config::LiveConfig;
use runtime::{Clock, RateLimiter};
use storage::{Result, ScanCost, Storage};
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::kv::admission::Admission;

/// How often a long round persists its progress. A crash repeats at most this much work.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

/// The unused time that a job may catch up on. It covers the duration of a step and timer delays.
const BURST: Duration = Duration::from_millis(100);

/// The rate limits of one job.
pub(crate) struct Throttle {
    clock: Arc<dyn Clock>,
    config: LiveConfig,
    admission: Admission,
    /// The rates of `scans` and `writes`.
    rates: [u64; 2],
    scans: RateLimiter,
    writes: RateLimiter,
    last_checkpoint: Duration,
    /// The start of the current round, and the time from which that round is late.
    round: (Duration, Duration),
}

impl Throttle {
    pub(crate) fn new(config: LiveConfig, admission: Admission, clock: Arc<dyn Clock>) -> Throttle {
        let rates = rates(&config.current());
        let [scans, writes] = rates.map(limiter);
        Throttle {
            config,
            admission,
            rates,
            scans,
            writes,
            last_checkpoint: clock.monotonic(),
            round: (clock.monotonic(), Duration::MAX),
            clock,
        }
    }

    /// Starts a round that should end before the next one is due. It is late after half as much time
    /// as has passed since the start of the last one.
    pub(super) fn start_round(&mut self) {
        let now = self.clock.monotonic();
        let (last_start, _) = self.round;
        self.round = (now, now + (now - last_start) / 2);
    }

    /// Returns whether the round must stop yielding to clients, because they would fill the disk.
    pub(super) fn is_late(&self) -> bool {
        self.clock.monotonic() >= self.round.1
    }

    /// Persists the progress of scans. Call this method before and after a round.
    pub(super) fn checkpoint(&mut self, storage: &Storage) -> Result<()> {
        self.last_checkpoint = self.clock.monotonic();
        allow_blocking(|| storage.checkpoint_scans())
    }

    /// Accounts for a step, and waits until the limits and the load allow the next one.
    pub(super) async fn after_step(&mut self, storage: &Storage, cost: ScanCost) -> Result<()> {
        if self.clock.monotonic() >= self.last_checkpoint + CHECKPOINT_INTERVAL {
            self.checkpoint(storage)?;
        }

        self.wait(cost).await;
        if !self.is_late() {
            self.admission.yield_to_clients().await;
        }
        Ok(())
    }

    async fn wait(&mut self, cost: ScanCost) {
        let delay = self.delay(cost);
        if delay.is_zero() {
            return tokio::task::yield_now().await;
        }
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = self.config.wait_for(|config| rates(config) != self.rates) => {}
        }
    }

    fn delay(&mut self, cost: ScanCost) -> Duration {
        let rates = rates(&self.config.current());
        if rates != self.rates {
            self.rates = rates;
            [self.scans, self.writes] = rates.map(limiter);
        }

        let now = self.clock.monotonic();
        self.scans
            .consume(now, cost.scanned_bytes)
            .max(self.writes.consume(now, cost.written_bytes))
    }
}

fn rates(config: &Config) -> [u64; 2] {
    [config.gc.max_scan_bytes_per_sec.0, config.gc.max_write_bytes_per_sec.0]
}

fn limiter(bytes_per_second: u64) -> RateLimiter {
    RateLimiter::new(bytes_per_second).with_burst(BURST)
}

/// Runs a future that reads the disk when it is polled.
pub(crate) async fn scanning<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    poll_fn(|cx| allow_blocking(|| future.as_mut().poll(cx))).await
}

/// Moves this thread's other tasks to another thread during `work`, if the runtime can do that.
/// Unlike a spawned job, `work` cannot keep the store open after its task has been stopped.
pub(crate) fn allow_blocking<T>(work: impl FnOnce() -> T) -> T {
    let work = || runtime::blocking::allow(work);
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
            let config = LiveConfig::new("store", Arc::new(config));
            let mut throttle =
                Throttle::new(config, Admission::for_test(clock.clone()), clock.clone());
            let expected = Duration::from_secs(seconds);

            clock.advance(Duration::from_secs(3600));
            let delay = throttle.delay(cost);
            assert_eq!(delay, expected.saturating_sub(BURST));
            clock.advance(delay);
            assert_eq!(throttle.delay(cost), expected);
        }
    }

    #[test]
    fn round_is_late_after_half_of_the_last_interval() {
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let config = LiveConfig::new("store", Arc::default());
        let mut throttle = Throttle::new(config, Admission::for_test(clock.clone()), clock.clone());
        clock.advance(Duration::from_secs(600));
        assert!(!throttle.is_late());

        throttle.start_round();
        clock.advance(Duration::from_secs(299));
        assert!(!throttle.is_late());
        clock.advance(Duration::from_secs(1));
        assert!(throttle.is_late());
    }

    #[tokio::test(start_paused = true)]
    async fn new_limit_ends_the_wait_and_applies_to_the_next_step() {
        let config = LiveConfig::new("store", Arc::default());
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let mut throttle = Throttle::new(config.clone(), Admission::for_test(clock.clone()), clock);
        let mut cost = ScanCost::default();
        cost.scanned_bytes = 100 << 30;

        let start = tokio::time::Instant::now();
        let raise = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let limit = ("gc.max-scan-bytes-per-sec".to_owned(), "1GiB".to_owned());
            config.apply(config::Overrides([limit].into()));
        };
        tokio::join!(throttle.wait(cost), raise);

        assert_eq!(start.elapsed().as_secs(), 1);
        assert_eq!(throttle.delay(cost).as_secs_f64().round(), 100.0);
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
