//! The background task that deletes raw keys whose TTL has expired.

use std::time::Duration;

use rpc::{net::listen, process::Process, timer};
use storage::Storage;

/// The number of keys scanned per step before yielding to other tasks.
const SWEEP_KEYS: usize = 4096;

/// Scans for expired keys every `interval` and deletes them in batches. Runs until the process
/// drains.
pub(crate) async fn run(storage: Storage, interval: Duration, process: Process) {
    let mut tick = timer::ticks(interval);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = listen::until_draining(process.phase()) => return,
        }
        loop {
            match storage.sweep_expired(SWEEP_KEYS).await {
                Ok(step) if step.finished => break,
                Ok(_) => tokio::task::yield_now().await,
                Err(error) => {
                    tracing::warn!(%error, code = %error.code(), "failed to delete expired keys");
                    break;
                }
            }
            if *process.phase().borrow() != listen::Phase::Running {
                return;
            }
        }
    }
}
