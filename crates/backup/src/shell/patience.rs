//! Retries idempotent cluster requests with backoff, within a time budget.

use std::time::Duration;

use client::{
    backoff::{Backoff, Obstacle},
    error::Kind,
};
use runtime::Rng;
use tokio::time::{Instant, sleep};

use crate::Result;

/// How long to keep retrying one operation. Each attempt also includes the client's own retries.
const PATIENCE: Duration = Duration::from_secs(120);

/// The retry budget and backoff state of one operation.
#[derive(Debug)]
pub(super) struct Patience {
    began: Instant,
    backoff: Backoff,
}

impl Patience {
    /// Starts a full budget.
    pub(super) fn new() -> Patience {
        Patience { began: Instant::now(), backoff: Backoff::new(Rng::from_entropy().u64()) }
    }

    /// Resets the budget after a successful operation.
    pub(super) fn renew(&mut self) {
        self.began = Instant::now();
    }

    /// Backs off after a failed attempt. The caller may retry when this returns `Ok`.
    ///
    /// # Errors
    /// Returns `error` if it is not retryable or the budget is exhausted.
    pub(super) async fn wait(&mut self, error: client::Error) -> Result<()> {
        let is_hopeless = matches!(error.kind(), Kind::Refused | Kind::Bug);
        if is_hopeless || PATIENCE <= self.began.elapsed() {
            return Err(error.into());
        }
        sleep(self.backoff.next(Obstacle::Conflict)).await;
        Ok(())
    }
}

/// Retries `attempt` until it succeeds.
///
/// # Errors
/// Returns the last error if it is not retryable or the [`RetryBudget`] is exhausted.
pub(super) async fn insist<T>(attempt: impl AsyncFn() -> client::Result<T>) -> Result<T> {
    let mut patience = Patience::new();
    loop {
        match attempt().await {
            Ok(done) => return Ok(done),
            Err(error) => patience.wait(error).await?,
        }
    }
}
