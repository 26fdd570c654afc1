//! The background task that deletes raw keys whose TTL has expired.

use std::time::Duration;

use rpc::{live_config::Ticks, net::listen, process::Process, timer};
use runtime::Clock;
use storage::Storage;

use super::throttle::{Throttle, scanning};
use crate::node::upkeep::is_unreplicated;

/// The number of keys scanned per step before yielding to other tasks.
const SWEEP_KEYS: usize = 4096;

/// How often to check whether a known key has expired.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A sweep that starts early waits this many times as long as the previous sweep took. Early sweeps
/// then use at most 2% of a core, however much data the store has.
const REST_FACTOR: u32 = 50;

/// How long the stop of an unreplicated store waits for a sweep. Its process may never live longer.
const STOP_GRACE: Duration = Duration::from_secs(1);

/// Scans for expired keys and deletes them in batches, until the process drains. A sweep starts on
/// each tick, or earlier once a key is known to have expired.
///
/// A store does not know what has expired while it was down, so it also sweeps after its start.
pub(crate) async fn run(
    storage: Storage,
    mut ticks: Ticks,
    mut throttle: Throttle,
    process: Process,
) {
    let mut check = timer::ticks(CHECK_INTERVAL);
    // Only leaders delete keys, and a replicated store starts without any.
    let mut is_due = is_unreplicated(&storage);
    let mut rest_until = None;

    loop {
        while !is_due {
            is_due = tokio::select! {
                () = ticks.tick() => true,
                _ = check.tick() => rest_until.is_none_or(|until| {
                    process.clock.monotonic() >= until && storage.has_expired_keys()
                }),
                () = listen::until_draining(process.phase()) => return,
            };
        }

        let stopping = async {
            listen::until_draining(process.phase()).await;
            if is_unreplicated(&storage) {
                tokio::time::sleep(STOP_GRACE).await;
            }
        };
        let mut busy = Duration::ZERO;
        let finished = tokio::select! {
            result = sweep(&storage, &mut throttle, &*process.clock, &mut busy) => Some(result),
            () = stopping => None,
        };

        // The next process skips the ranges that an interrupted sweep has covered.
        let is_interrupted = finished.is_none();
        if let Err(error) = finished.unwrap_or_else(|| throttle.checkpoint(&storage)) {
            tracing::warn!(%error, code = %error.code(), "failed to delete expired keys");
        }
        if is_interrupted {
            return;
        }
        is_due = false;
        rest_until = Some(process.clock.monotonic() + REST_FACTOR * busy);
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
