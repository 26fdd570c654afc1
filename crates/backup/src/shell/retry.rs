//! Retries idempotent cluster requests with backoff, within a time budget.

use std::time::Duration;

use client::{
    backoff::{Backoff, BackoffReason},
    error::Kind,
};
use runtime::Rng;
use tokio::time::{Instant, sleep};
use types::Code;

use crate::Result;

/// How long to keep retrying one operation. Each attempt also includes the client's own retries.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);

/// How long an intact replica gets to take over from a corrupt leader. It usually needs 1 to 2 s.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(15);

/// The retry budget and backoff state of one operation.
#[derive(Debug)]
pub(super) struct RetryBudget {
    started: Instant,
    corrupt_since: Option<Instant>,
    backoff: Backoff,
}

impl RetryBudget {
    /// Creates a budget with the full [`RETRY_TIMEOUT`] remaining.
    pub(super) fn new() -> RetryBudget {
        RetryBudget {
            started: Instant::now(),
            corrupt_since: None,
            backoff: Backoff::new(Rng::from_entropy().u64()),
        }
    }

    /// Resets the budget after a successful operation.
    pub(super) fn reset(&mut self) {
        self.started = Instant::now();
        self.corrupt_since = None;
    }

    /// Backs off after a failed attempt. The caller may retry when this method returns `Ok`.
    ///
    /// # Errors
    /// Returns `error` if the error is not retryable or the budget is exhausted.
    pub(super) async fn wait(&mut self, error: client::Error) -> Result<()> {
        let stays_corrupt = error.code() == Code::Corrupt
            && self.corrupt_since.get_or_insert_with(Instant::now).elapsed() >= TAKEOVER_TIMEOUT;
        if is_final(&error) || stays_corrupt || self.started.elapsed() >= RETRY_TIMEOUT {
            return Err(error.into());
        }
        sleep(self.backoff.next(BackoffReason::Conflict)).await;
        Ok(())
    }
}

/// Returns whether no retry can succeed. After corruption, an intact replica may still take over.
pub(super) fn is_final(error: &client::Error) -> bool {
    matches!(error.kind(), Kind::Refused | Kind::Bug) && error.code() != Code::Corrupt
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn corruption_is_retried_only_until_a_takeover_is_overdue() {
        let started = Instant::now();
        let attempt = async || Err::<(), _>(client::Error::refused(Code::Corrupt, "bad block"));
        assert_eq!(with_retries(attempt).await.unwrap_err().code(), Code::Corrupt);
        assert!((TAKEOVER_TIMEOUT..2 * TAKEOVER_TIMEOUT).contains(&started.elapsed()));
    }
}
