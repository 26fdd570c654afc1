//! Retries idempotent cluster requests with backoff, within a time budget.

use std::time::Duration;

use client::{
    backoff::{Backoff, BackoffReason},
    error::Kind,
};
use runtime::Rng;
use tokio::time::{Instant, sleep};

use crate::Result;

/// How long to keep retrying one operation. Each attempt also includes the client's own retries.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);

/// The retry budget and backoff state of one operation.
#[derive(Debug)]
pub(super) struct RetryBudget {
    started: Instant,
    backoff: Backoff,
}

impl RetryBudget {
    /// Creates a budget with the full [`RETRY_TIMEOUT`] remaining.
    pub(super) fn new() -> RetryBudget {
        RetryBudget { started: Instant::now(), backoff: Backoff::new(Rng::from_entropy().u64()) }
    }

    /// Resets the budget after a successful operation.
    pub(super) fn reset(&mut self) {
        self.started = Instant::now();
    }

    /// Backs off after a failed attempt. The caller may retry when this method returns `Ok`.
    ///
    /// # Errors
    /// Returns `error` if the error is not retryable or the budget is exhausted.
    pub(super) async fn wait(&mut self, error: client::Error) -> Result<()> {
        let is_permanent = matches!(error.kind(), Kind::Refused | Kind::Bug);
        if is_permanent || self.started.elapsed() >= RETRY_TIMEOUT {
            return Err(error.into());
        }
        sleep(self.backoff.next(BackoffReason::Conflict)).await;
        Ok(())
    }
}

/// Retries `attempt` until it succeeds.
///
/// # Errors
/// Returns the last error if it is not retryable or the [`RetryBudget`] is exhausted.
pub(super) async fn with_retries<T>(attempt: impl AsyncFn() -> client::Result<T>) -> Result<T> {
    let mut budget = RetryBudget::new();
    loop {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) => budget.wait(error).await?,
        }
    }
}
