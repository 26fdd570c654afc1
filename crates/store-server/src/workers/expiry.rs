//! Removes expired keys.

use std::time::Duration;

use rpc::{net::listen, process::Process, timer};
use storage::Storage;

/// Keys that one step of the search for expired keys looks at, between which it makes room for others.
const SWEEP_KEYS: usize = 4096;

/// Looks for expired keys every `interval` and removes them, a few at a time.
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
                    tracing::warn!(%error, code = %error.code(), "expired keys could not be removed");
                    break;
                }
            }
            if *process.phase().borrow() != listen::Phase::Running {
                return;
            }
        }
    }
}
