//! The scrub worker, which has the engine verify its SSTs, to find corruption in cold data.
//!
//! A pass is spread evenly over its interval. The engine persists its position, so the worker needs
//! no state to survive a restart. Each start takes one step at once, because the process may end before
//! its first pause does. The raftstore rebuilds the replicas that turn out to be corrupt.

use std::{sync::Arc, time::Duration};

use config::Config;
use engine::{Engine, Scrubbed};
use rpc::{live_config::LiveConfig, net::listen, process::Process};
use types::StoreId;

use super::throttle::allow_blocking;

/// The bounds of a step, which is otherwise a hundredth of a pass. A step reads sequentially, and
/// must not occupy the disk for long.
const STEP_BYTES_MIN: u64 = 4 << 10;
const STEP_BYTES_MAX: u64 = 1 << 20;

/// How often a long pause is recomputed, because the store may have grown.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The pause after an error that is not corruption, such as a lack of file descriptors.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// The speed of the scrub.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Pace {
    interval: Duration,
    bytes_per_second_max: u64,
}

impl Pace {
    /// Returns the configured pace, or `None` if the scrub is disabled.
    fn new(config: &Config) -> Option<Pace> {
        let interval = config.storage.scrub_interval;
        let bytes_per_second_max = config.storage.scrub_max_bytes_per_sec.0;
        (!interval.is_zero()).then_some(Pace { interval, bytes_per_second_max })
    }

    /// Returns the time that a step of `bytes` should take in a store of `total_bytes`.
    fn duration(&self, bytes: u64, total_bytes: u64) -> Duration {
        let bytes = bytes.max(STEP_BYTES_MIN);
        let share = self.interval.mul_f64(bytes as f64 / total_bytes.max(2 * bytes) as f64);
        match self.bytes_per_second_max {
            0 => share,
            rate => share.max(Duration::from_secs_f64(bytes as f64 / rate as f64)),
        }
    }
}

/// Scrubs `engine` until the process drains.
pub(crate) async fn run(
    store: StoreId,
    engine: Arc<dyn Engine>,
    config: LiveConfig,
    process: Process,
) {
    // A pass over a smaller store would end at every start.
    if Pace::new(&config.current()).is_some() && engine.statistics().disk_bytes > STEP_BYTES_MAX {
        scrub_step(store, &*engine, step_size(&*engine));
    }

    loop {
        let pace = Pace::new(&config.current());
        tokio::select! {
            () = keep_scrubbing(store, &*engine, pace) => {}
            () = config.wait_for(|config| Pace::new(config) != pace) => {}
            () = listen::until_draining(process.phase()) => return,
        }
    }
}

async fn keep_scrubbing(store: StoreId, engine: &dyn Engine, pace: Option<Pace>) {
    let Some(pace) = pace else { return std::future::pending().await };

    let mut step_bytes = STEP_BYTES_MIN;
    let mut pass_bytes = 0;

    loop {
        pause(engine, pace, step_bytes).await;
        step_bytes = step_size(engine);
        let Some(step) = scrub_step(store, engine, step_bytes) else {
            tokio::time::sleep(RETRY_PAUSE).await;
            continue;
        };

        step_bytes = step_bytes.max(step.bytes);
        pass_bytes += step.bytes;
        if step.is_pass_complete && pass_bytes > 0 {
            let corrupt_ranges = engine.corrupt_ranges().len();
            tracing::info!(%store, bytes = pass_bytes, corrupt_ranges, "scrub pass finished");
            pass_bytes = 0;
        }
    }
}

fn step_size(engine: &dyn Engine) -> u64 {
    (engine.statistics().disk_bytes / 100).clamp(STEP_BYTES_MIN, STEP_BYTES_MAX)
}

/// Runs one step, and logs its error.
fn scrub_step(store: StoreId, engine: &dyn Engine, bytes: u64) -> Option<Scrubbed> {
    let step = allow_blocking(|| engine.scrub(bytes));
    step.inspect_err(|error| tracing::warn!(%store, %error, code = %error.code(), "scrub failed"))
        .ok()
}

/// Waits for the time that a step of `bytes` should take.
async fn pause(engine: &dyn Engine, pace: Pace, bytes: u64) {
    let started = tokio::time::Instant::now();
    loop {
        let duration = pace.duration(bytes, engine.statistics().disk_bytes);
        let remaining = duration.saturating_sub(started.elapsed());
        tokio::time::sleep(remaining.min(RECHECK_INTERVAL)).await;
        if remaining <= RECHECK_INTERVAL {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pass_takes_its_interval_unless_the_rate_limit_is_lower() {
        let pace = Pace { interval: Duration::from_secs(1024), bytes_per_second_max: 1 << 20 };
        assert_eq!(pace.duration(1 << 20, 64 << 20), Duration::from_secs(16));
        assert_eq!(pace.duration(1 << 20, 1 << 40), Duration::from_secs(1));
        assert_eq!(pace.duration(0, 0), Duration::from_secs(512), "an empty store must not spin");
    }
}
