//! The background task that deletes raw keys whose TTL has expired.

use std::time::Duration;

use rpc::{live_config::Ticks, net::listen, process::Process, timer};
use runtime::Clock;
use storage::Storage;

use super::throttle::{Throttle, scanning};

/// The number of keys scanned per step before yielding to other tasks.
const SWEEP_KEYS: usize = 4096;

/// How often to check whether a known key has expired.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A sweep that starts early waits this many times as long as the previous sweep took. Early sweeps
/// then use at most 2% of a core, however much data the store has.
const REST_FACTOR: u32 = 50;

/// Scans for expired keys and deletes them in batches. A sweep starts on each tick, or earlier
/// once a key is known to have expired. Runs until the process drains.
pub(crate) async fn run(
    storage: Storage,
    mut ticks: Ticks,
    mut throttle: Throttle,
    process: Process,
) {
    let mut check = timer::ticks(CHECK_INTERVAL);
    let mut rest_until = Duration::ZERO;

    loop {
        tokio::select! {
            () = ticks.tick() => {}
            _ = check.tick() => {
                if process.clock.monotonic() < rest_until || !storage.has_expired_keys() {
                    continue;
                }
            }
            () = listen::until_draining(process.phase()) => return,
        }

        let mut busy = Duration::ZERO;
        let result = tokio::select! {
            result = sweep(&storage, &mut throttle, &*process.clock, &mut busy) => result,
            () = listen::until_draining(process.phase()) => return,
        };
        if let Err(error) = result {
            tracing::warn!(%error, code = %error.code(), "failed to delete expired keys");
        }
        rest_until = process.clock.monotonic() + REST_FACTOR * busy;
    }
}

/// Runs one sweep, and adds the duration of its steps to `busy`.
async fn sweep(
    storage: &Storage,
    throttle: &mut Throttle,
    clock: &dyn Clock,
    busy: &mut Duration,
) -> storage::Result<()> {
    throttle.checkpoint(storage)?;
    loop {
        let started_at = clock.monotonic();
        let step = scanning(storage.sweep_expired(SWEEP_KEYS)).await?;
        *busy += clock.monotonic().saturating_sub(started_at);

        throttle.after_step(storage, step.cost).await?;
        if step.finished {
            return throttle.checkpoint(storage);
        }
    }
}
