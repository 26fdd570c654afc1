//! Makes an application's calls to the scheduler last until their deadline, and no longer.

use std::time::Duration;

use super::Scheduler;
use crate::{Error, Result, error::EndpointFailure};

/// The pause after all members have failed.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Scheduler {
    pub(in crate::shell) fn with_call_timeout(mut self, timeout: Duration) -> Scheduler {
        self.call_timeout = Some(timeout);
        self
    }

    /// Repeats `attempt` after each retryable error, for up to `timeout`.
    pub(in crate::shell) async fn retry<T, F: Future<Output = Result<T>>>(
        &self,
        timeout: Duration,
        attempt: impl Fn() -> F,
    ) -> Result<T> {
        let mut last_error = None;
        let attempts = async {
            loop {
                match attempt().await {
                    Err(error) if error.is_retryable() => last_error = Some(error),
                    result => return result,
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };

        let result = tokio::time::timeout(timeout, attempts).await;
        result.unwrap_or_else(|_| Err(last_error.unwrap_or_else(|| self.timeout_error(timeout))))
    }

    /// Awaits `call` for up to `timeout`.
    pub(in crate::shell) async fn within<T>(
        &self,
        timeout: Duration,
        call: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let result = tokio::time::timeout(timeout, call).await;
        result.unwrap_or_else(|_| Err(self.timeout_error(timeout)))
    }

    /// Remembers a failure for the calls that time out in the middle of a failover.
    pub(in crate::shell) fn record_failure(&self, failure: EndpointFailure) {
        let failures = &mut self.members.lock().failures;
        failures.retain(|old| old.endpoint != failure.endpoint);
        failures.push(failure);
    }

    fn timeout_error(&self, after: Duration) -> Error {
        let failures = self.members.lock().failures.clone();
        if failures.is_empty() {
            let operation = "request to the scheduler".to_owned();
            return Error::Timeout { operation, after, cause: None };
        }
        Error::SchedulerUnreachable { failures }
    }
}
